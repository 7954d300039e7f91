//! Durable storage of partition logs.
//!
//! Each shard has one [`journal`], a write-ahead log shared by all its partitions. One disk write thus makes the
//! appends of many partitions durable. In the background, the batches of each partition's [`Log`] are copied into
//! `segment` files in Kafka's format, which is called *draining*. A checkpoint records what has been copied, so that
//! the journal files can be reused. At startup, `recovery` loads the checkpoint and replays the journal.
//!
//! Large appends can be written directly to their segment. The journal then stores only their location.
//!
//! [`partition`] holds the write and read paths of a log, `producers` tracks idempotent and transactional producers,
//! and `maintenance` implements retention, compaction, scrubbing, repair, moves and truncation. This module knows
//! nothing about replicas, leaders or clients.
//!
//! Invariant: every acknowledged byte is always durable, either in the journal or in a flushed segment that the
//! checkpoint lists.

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
pub use recovery::log_checkpoint::StoredWatermark;

use crate::link::field::fields;
use crate::protocol::Uuid;

/// Identifies a partition by topic id, so a topic recreated under the same name has different partitions.
///
/// This type deliberately does not implement `Display`, because operators know topics by name. Messages use
/// `Log::name` or `ShardContext::partition_name`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The topic's id.
    pub topic_id: Uuid,
    /// The partition's index within its topic.
    pub partition: i32,
}
fields!(PartitionId { topic_id, partition });

impl PartitionId {
    /// Returns `<topic id>-<partition>`. File names and checksums on disk depend on this format. A message may use it
    /// only if the topic's name is unknown.
    pub fn to_id_string(self) -> String {
        format!("{}-{}", self.topic_id, self.partition)
    }
}
