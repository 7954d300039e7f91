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

pub(crate) mod activity;
pub(crate) mod checkpoint;
pub(crate) mod cleaner;
pub(crate) mod copies;
pub(crate) mod direct;
pub mod directory;
pub(crate) mod drain;
pub mod group;
pub mod journal;
pub(crate) mod leader_epochs;
pub(crate) mod log_record;
pub(crate) mod metadata_log;
pub(crate) mod offset_index;
pub(crate) mod partition_log;
pub(crate) mod places;
pub(crate) mod producer_changes;
pub(crate) mod producer_memory;
pub(crate) mod producer_snapshot;
pub(crate) mod producer_state;
pub(crate) mod prune;
pub(crate) mod reader;
pub(crate) mod recovery;
pub(crate) mod relocation;
pub(crate) mod repair;
pub(crate) mod reserve;
pub(crate) mod retention;
pub(crate) mod scan;
pub(crate) mod scrub;
pub(crate) mod segment;
pub(crate) mod segments;
pub(crate) mod tail;
pub(crate) mod tail_cache;
pub(crate) mod transaction_index;
pub(crate) mod truncation;
pub(crate) mod undrained;

pub use cleaner::Bounds as CompactionBounds;
pub use leader_epochs::LeaderEpochs;
pub use log_record::Committed;
pub use partition_log::Log;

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
