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

// Each folder imports only from the folders before it in this list, which `engine/tidy/structure.rs` enforces:
// journal, producers, segment, recovery, partition, maintenance.
pub mod journal;
pub mod maintenance;
pub mod partition;
pub mod producers;
pub mod recovery;
pub mod segment;

pub use engine_replication::offsets::StoredWatermark;
pub use engine_replication::offsets::compaction_bounds::Bounds as CompactionBounds;
pub use engine_replication::offsets::leader_epochs::LeaderEpochs;
pub use engine_runtime::ids::PartitionId;
pub use partition::Log;

#[cfg(test)]
mod format_tests;
