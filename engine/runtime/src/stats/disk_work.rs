//! The classes of the disk operations that an I/O scheduler sees, and their metrics.

use super::Counter;

/// The purpose of a disk operation other than a durable write of new batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskWork {
    /// Writes of batches from the journal to their segments.
    Drain,
    /// Reads for which a commit, a failover or a lookup waits, and compaction that is falling behind its producers.
    /// They never wait for the scheduler.
    Urgent,
    /// The zero-filling of new journal files.
    Fill,
    /// Reads for consumers.
    Read,
    /// Reads for followers that no commit waits for. They must not queue behind the reads of many consumers.
    CatchUp,
    /// Reads for the remote tier.
    Upload,
    /// Reads and writes of compaction.
    Compaction,
    /// Reads and writes of a move to another data directory.
    Move,
    /// Reads of the scrub.
    Scrub,
    /// Steps that free the space of deleted files.
    Deletion,
}

impl DiskWork {
    /// All classes, in the order of their numbers.
    pub const ALL: [DiskWork; 10] = [
        DiskWork::Drain,
        DiskWork::Urgent,
        DiskWork::Fill,
        DiskWork::Read,
        DiskWork::CatchUp,
        DiskWork::Upload,
        DiskWork::Compaction,
        DiskWork::Move,
        DiskWork::Scrub,
        DiskWork::Deletion,
    ];

    /// Returns the value of the metrics' label `class`.
    pub fn name(self) -> &'static str {
        ["drain", "urgent", "fill", "read", "catch_up", "upload", "compaction", "move", "scrub", "deletion"]
            [self as usize]
    }
}

/// Metrics of one core's operations of one [`DiskWork`] on one filesystem.
#[derive(Debug, Default)]
pub struct DiskWorkStats {
    /// The bytes that the operations have read, written or freed.
    pub bytes: Counter,
    /// The sum of the times for which the operations have waited for the scheduler, in nanoseconds.
    pub wait_ns: Counter,
}
