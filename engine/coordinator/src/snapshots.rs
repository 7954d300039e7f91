//! Schedules the snapshots of the group and transaction coordinators, which limit how much log must be replayed on
//! load.
//!
//! A coordinator's state is the latest record of each key in its log. A snapshot copies those records to the end of the
//! same log. Once the whole snapshot is durable, the log before it can be deleted.
//!
//! The coordinator supplies the records in chunks and handles requests in between. A key that changes meanwhile needs
//! no copy, because it already has a newer record.
//!
//! Invariants:
//! - Each snapshot record matches the state at the time it is written, so a snapshot interrupted by a crash is
//!   harmless.
//! - A snapshot starts only after the log has grown by at least twice the snapshot's size.

use engine_runtime::limits::{SNAPSHOT_STEP_BYTES, SNAPSHOT_STEP_ITEMS};

use crate::{Record, Step};

/// Pause between two chunks of a coordinator snapshot, in milliseconds. Snapshots are written in chunks so that the
/// coordinator can handle requests in between.
const CHUNK_PAUSE_MS: u64 = 1;
/// Delay in milliseconds before the group coordinator tries again to finish a snapshot of its state. A snapshot may
/// have to wait for open transactions that contain offset commits.
const TRANSACTION_WAIT_MS: u64 = 1_000;
/// The minimum number of chunks for a coordinator snapshot of `after_bytes` bytes, the configured log growth between
/// snapshots.
///
/// Snapshots are written in chunks of at most `after_bytes / MIN_CHUNKS` bytes. Even a small `after_bytes` thus
/// exercises the code for multi-chunk snapshots.
const MIN_CHUNKS: u64 = 4;

/// Decides when a coordinator writes a snapshot, and tracks the snapshot in progress. A snapshot appends the
/// coordinator's whole state to its log, so that older records can be deleted.
#[derive(Debug)]
pub(super) struct SnapshotScheduler {
    /// Minimum number of bytes that must be appended to the coordinator's log before the next snapshot starts.
    after_bytes: u64,
    /// The end offset of the coordinator's log.
    end: i64,
    /// The size of the coordinator's log in bytes, counted from the start of the last complete snapshot. It determines
    /// when the next snapshot is due.
    bytes: u64,
    /// The size in bytes that the coordinator's log must reach before a snapshot is considered again. A snapshot is
    /// worth writing only if it allows enough old records to be deleted.
    check_at_bytes: u64,
    /// When the coordinator should next try to start or continue a snapshot, in monotonic milliseconds. `None` until
    /// the log has grown enough.
    due_at: Option<u64>,
    running: Option<RunningSnapshot>,
}

#[derive(Debug)]
struct RunningSnapshot {
    /// The offset in the coordinator's log at which this snapshot starts. Earlier records can be deleted once the
    /// snapshot is durable.
    first_needed: i64,
    /// The size of the coordinator's log when this snapshot started, in bytes.
    bytes_before: u64,
}

/// Whether a coordinator has finished writing a snapshot of its state. Snapshots are written in chunks, and this is the
/// result of each chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotProgress {
    /// More of the snapshot remains to be written.
    More,
    /// The snapshot cannot be finished yet. It must wait for open transactions to end, because their outcome decides
    /// which consumer offsets are committed.
    Blocked,
    /// The snapshot is finished: the coordinator's whole state has been written.
    Complete,
}

/// The remaining work budget for one chunk of a coordinator snapshot.
///
/// A coordinator writes its state to its log in chunks, and handles requests in between. Each chunk may write a limited
/// number of bytes and scan a limited number of state entries, such as groups or committed offsets.
#[derive(Debug)]
pub(super) struct SnapshotChunk {
    bytes_left: u64,
    visits_left: usize,
}

impl SnapshotChunk {
    pub(super) fn is_full(&self) -> bool {
        self.bytes_left == 0 || self.visits_left == 0
    }

    /// Counts one scanned entry of the coordinator's state, such as a group or a committed offset. Each chunk of a
    /// snapshot may scan only a limited number, so that requests do not wait long.
    pub(super) fn count_visit(&mut self) {
        self.visits_left = self.visits_left.saturating_sub(1);
    }

    pub(super) fn push(&mut self, step: &mut Step, record: Record) {
        self.bytes_left = self.bytes_left.saturating_sub(record.size_bytes() as u64);
        step.records.push(record);
    }
}

impl SnapshotScheduler {
    /// Creates a snapshot scheduler for an empty coordinator log. A snapshot starts once the log has grown by
    /// `after_bytes` or by twice the size of the coordinator's state, whichever is larger.
    pub(super) fn new(after_bytes: u64) -> SnapshotScheduler {
        let after_bytes = after_bytes.max(1);
        SnapshotScheduler { after_bytes, end: 0, bytes: 0, check_at_bytes: after_bytes, due_at: None, running: None }
    }

    /// Adds the record at `offset` to the tracked size of the coordinator's log, which determines when the next
    /// snapshot is due. Called for both appended and replayed records.
    pub(super) fn track_record(&mut self, offset: i64, size_bytes: usize) {
        self.end = offset + 1;
        self.bytes += size_bytes as u64;
        if self.running.is_none() && self.bytes >= self.check_at_bytes {
            self.due_at = Some(0);
        }
    }

    /// Returns when the coordinator should next try to start or continue a snapshot, in monotonic milliseconds. Returns
    /// `None` until the log has grown enough.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due_at
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.due_at.is_some_and(|at| at <= now_ms)
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a snapshot if the coordinator's log has grown enough to justify one, and returns true if it did.
    /// `state_bytes` is the size of the state that the snapshot would write.
    pub(super) fn begin(&mut self, state_bytes: u64) -> bool {
        assert!(self.running.is_none(), "only one snapshot runs at a time");
        let threshold = self.after_bytes.max(state_bytes.saturating_mul(2));
        if self.bytes < threshold {
            (self.check_at_bytes, self.due_at) = (threshold, None);
            return false;
        }
        self.running = Some(RunningSnapshot { first_needed: self.end, bytes_before: self.bytes });
        true
    }

    /// Returns the work budget for the next chunk of the snapshot: how many bytes the coordinator may write, and how
    /// many of its state entries it may scan, before it handles requests again.
    pub(super) fn next_chunk(&self) -> SnapshotChunk {
        let bytes_left = (self.after_bytes / MIN_CHUNKS).clamp(1, SNAPSHOT_STEP_BYTES as u64);
        SnapshotChunk { bytes_left, visits_left: SNAPSHOT_STEP_ITEMS }
    }

    /// Schedules the next chunk of a snapshot after one has been written.
    ///
    /// If that was the last chunk, ends the snapshot instead. It then adds to `step`, the coordinator's output, a
    /// request to delete the log records that precede the snapshot.
    pub(super) fn finish_chunk(&mut self, now_ms: u64, progress: SnapshotProgress, step: &mut Step) {
        let running = self.running.as_ref().expect("a snapshot is in progress");
        if planted!(PruneBeforeSnapshotIsWhole) {
            step.first_needed_offset = Some(running.first_needed);
        }
        let pause_ms = match progress {
            SnapshotProgress::More => CHUNK_PAUSE_MS,
            SnapshotProgress::Blocked => TRANSACTION_WAIT_MS,
            SnapshotProgress::Complete => {
                step.first_needed_offset = Some(running.first_needed);
                assert!(
                    running.bytes_before <= self.bytes,
                    "the log's byte count must not shrink while a snapshot is being written"
                );
                self.bytes -= running.bytes_before;
                (self.check_at_bytes, self.due_at, self.running) = (self.after_bytes, None, None);
                return;
            }
        };
        self.due_at = Some(now_ms.saturating_add(pause_ms));
    }
}
