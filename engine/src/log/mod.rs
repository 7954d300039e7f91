//! The log: where acknowledged records live.
//!
//! A core has one [`journal`], shared by all its partitions: appends of many partitions go to stable storage
//! in one write. Behind it each partition's [`Log`] drains its bytes into [`segment`] files, which are
//! Kafka's own format; a [`checkpoint`] says how far that got, and the journal's files are then used again. Large
//! appends may go [`direct`]ly to their segment: then the journal holds where they are.
//! [`recovery`] is the way back: checkpoint, then journal.
//!
//! Invariant: a byte that was acknowledged is in a durable journal group or in a flushed segment that the
//! checkpoint names, at every moment. This module knows no replicas, no leaders and no clients.

// Each folder imports only from the folders before it in this list, which `engine/tests/tidy.rs` enforces:
// journal, producers, segment, recovery, partition, maintenance.
pub mod journal;
pub(crate) mod maintenance;
pub mod partition;
pub(crate) mod producers;
pub(crate) mod recovery;
pub(crate) mod segment;

pub use partition::Log;
pub use recovery::compaction_bounds::Bounds as CompactionBounds;
pub use recovery::leader_epochs::LeaderEpochs;
pub use recovery::log_checkpoint::Committed;

use crate::link::field::fields;
use crate::protocol::Uuid;

/// A partition, bound to the topic's id: a topic made again under the same name is another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The topic's id.
    pub topic_id: Uuid,
    /// The partition's index within its topic.
    pub partition: i32,
}
fields!(PartitionId { topic_id, partition });

impl std::fmt::Display for PartitionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.topic_id, self.partition)
    }
}
