//! Schedules coordinator snapshots, which limit how much log must be replayed on load.
//!
//! The state of the group and transaction coordinators is the latest record of each key. A snapshot appends again every
//! such record that predates the snapshot. It does so in chunks, with requests handled in between; a key changed
//! meanwhile already has a newer record. Once the whole snapshot is durable, the log before its start can be deleted.
//! The coordinators supply the records.
//!
//! Invariants:
//! - Each snapshot record matches the state at the time it is written, so a snapshot interrupted by a crash is
//!   harmless.
//! - A snapshot starts only after the log has grown by at least twice the snapshot's size.

use super::{Record, Step};
use crate::limits::{SNAPSHOT_STEP_BYTES, SNAPSHOT_STEP_ITEMS};

/// Pause in milliseconds after each portion of a snapshot is written, so that the coordinator can handle requests in
/// between.
const CHUNK_PAUSE_MS: u64 = 1;
/// Retry interval of a snapshot that is waiting for open transactions, in milliseconds.
const TRANSACTION_WAIT_MS: u64 = 1_000;
/// Limits how much of a snapshot is written at once: at most the log growth that triggers a snapshot, divided by this
/// number. Small snapshots are thus also written in several portions, and exercise the same code as large ones.
const MIN_CHUNKS: u64 = 4;

/// Decides when to snapshot one coordinator log, and tracks the snapshot in progress.
#[derive(Debug)]
pub(super) struct SnapshotScheduler {
    /// Minimum log growth before a snapshot starts, in bytes.
    after_bytes: u64,
    /// The log end offset.
    end: i64,
    /// Bytes of records appended since the last completed snapshot started.
    bytes: u64,
    /// The log growth in bytes at which to check again whether a snapshot would free enough of the log to be worth
    /// writing.
    check_at_bytes: u64,
    /// Monotonic time in milliseconds at which snapshot work is next due.
    due_at: Option<u64>,
    running: Option<RunningSnapshot>,
}

#[derive(Debug)]
struct RunningSnapshot {
    /// The first offset needed for replay once the snapshot is durable.
    first_needed: i64,
    /// Bytes of records in the log before the snapshot started.
    bytes_before: u64,
}

/// The status of a snapshot after one portion of it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotProgress {
    /// More of the snapshot remains to be written.
    More,
    /// The rest of the snapshot cannot be written until open transactions end.
    Blocked,
    /// The whole state has been written.
    Complete,
}

/// Limits how much of a snapshot is written before the coordinator handles requests again: the bytes left to write and
/// the entries left to examine.
#[derive(Debug)]
pub(super) struct SnapshotChunk {
    bytes_left: u64,
    visits_left: usize,
}

impl SnapshotChunk {
    pub(super) fn is_full(&self) -> bool {
        self.bytes_left == 0 || self.visits_left == 0
    }

    /// Counts one examined entry, such as a group or an offset, against the work limit for this portion of the
    /// snapshot.
    pub(super) fn count_visit(&mut self) {
        self.visits_left = self.visits_left.saturating_sub(1);
    }

    pub(super) fn push(&mut self, step: &mut Step, record: Record) {
        self.bytes_left = self.bytes_left.saturating_sub(record.size_bytes() as u64);
        step.records.push(record);
    }
}

impl SnapshotScheduler {
    /// Creates a scheduler for an empty log. A snapshot starts after the log has grown by `after_bytes` or by twice the
    /// state size, whichever is larger.
    pub(super) fn new(after_bytes: u64) -> SnapshotScheduler {
        let after_bytes = after_bytes.max(1);
        SnapshotScheduler { after_bytes, end: 0, bytes: 0, check_at_bytes: after_bytes, due_at: None, running: None }
    }

    /// Counts a record of `size_bytes` that was appended or replayed at `offset`.
    pub(super) fn track_record(&mut self, offset: i64, size_bytes: usize) {
        self.end = offset + 1;
        self.bytes += size_bytes as u64;
        if self.running.is_none() && self.bytes >= self.check_at_bytes {
            self.due_at = Some(0);
        }
    }

    /// Returns when snapshot work is next due.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due_at
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.due_at.is_some_and(|at| at <= now_ms)
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a snapshot of `state_bytes` of state if the log has grown enough. Returns true if it started.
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

    /// Returns the limits on bytes written and entries examined for the next portion of the snapshot.
    pub(super) fn next_chunk(&self) -> SnapshotChunk {
        let bytes_left = (self.after_bytes / MIN_CHUNKS).clamp(1, SNAPSHOT_STEP_BYTES as u64);
        SnapshotChunk { bytes_left, visits_left: SNAPSHOT_STEP_ITEMS }
    }

    /// Schedules the next portion of the snapshot. If the snapshot is complete, instead stores in `step` the offset
    /// before which the log can be deleted.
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
