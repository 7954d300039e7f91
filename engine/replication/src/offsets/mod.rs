//! The offsets that describe a replica's log. The log stores them in its checkpoints, and replicas exchange them.

pub mod compaction_bounds;
pub mod leader_epochs;

pub use compaction_bounds::Bounds as CompactionBounds;
pub use leader_epochs::LeaderEpochs;

/// A replica's high watermark as saved in a checkpoint. The actual high watermark may have advanced since.
///
/// See rule R12 in `engine/docs/replication.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredWatermark {
    /// All offsets below this one are committed.
    pub high_watermark: i64,
    /// The leader epoch of the latest unclean election known when the high watermark was saved; -1 if none.
    ///
    /// Used to detect a later unclean election. That invalidates the saved high watermark, because it may discard
    /// committed records. See rule R22 in `engine/docs/replication.md`.
    pub unclean_epoch: i32,
}

impl StoredWatermark {
    /// The value for a replica that has not learned a high watermark yet, and for an unreplicated log.
    pub const NONE: StoredWatermark = StoredWatermark { high_watermark: 0, unclean_epoch: -1 };
}
