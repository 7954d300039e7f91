//! Mutual exclusion between the background activities on one log.
//!
//! The tasks of a core share a log and interleave at every `await`. A task that needs part of the log to stay
//! unchanged across an `await` calls [`Log::try_begin`] and keeps the returned [`ActivityGuard`]. The table
//! [`MAY_OVERLAP`] alone decides which activities may run at the same time. Appends and reads are not activities.
//!
//! Dropping a guard wakes no task. The task that ends an activity must notify the tasks that may be waiting for it.

use std::cell::RefCell;

use super::Log;

/// Work on a log that spans an `await` and restricts other work on the same log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// Modifying the log's segment files, which requires exclusive access to them. This covers appending batches,
    /// flushing, releasing preallocated space, repairing and truncating.
    Write,
    /// Flushing and closing the active segment's files, because each CPU core may keep only a limited number of
    /// segments open.
    ///
    /// A drain waits for this activity to end, and for another drain. When anything else blocks a drain, the drain is
    /// skipped instead.
    Close,
    /// Deleting the files of segments that the log no longer lists.
    Prune,
    /// The last step of a move to another log directory: copying the remaining bytes and switching directories.
    Move,
    /// Writing compacted segments, which the log does not list until they are complete.
    Compact,
    /// Truncating or emptying the log. Appends are rejected meanwhile.
    Truncate,
    /// Emptying a follower's log to restart it at a new offset. While this activity runs, any compaction of the log
    /// aborts and no new one starts. The log is emptied once compaction has stopped.
    Reset,
}

const ACTIVITY_COUNT: usize = Activity::Reset as usize + 1;

/// Whether two background operations may run on the same log at the same time. Symmetric, and indexed by [`Activity`].
///
/// - `Write`, `Close`, `Prune` and `Move` each need the segment files to themselves.
/// - `Compact` rewrites only rolled segments, so the active segment may be written or closed meanwhile. `Prune` would
///   delete the unfinished output of compaction, and `Move` would leave that output in the old directory.
/// - `Truncate` excludes only itself, because it waits for pending appends and journal space, and both may require a
///   segment write. It also begins a `Write` when it changes the segments. A log cannot be truncated into the offsets
///   that are being compacted.
/// - `Reset` tells compaction to stop and excludes nothing. It begins a `Truncate` once compaction has stopped.
#[rustfmt::skip]
const MAY_OVERLAP: [[bool; ACTIVITY_COUNT]; ACTIVITY_COUNT] = [
    // Write Close  Prune  Move   Compact Truncate Reset
    [false,  false, false, false, true,   true,    true], // Write
    [false,  false, false, false, true,   true,    true], // Close
    [false,  false, false, false, false,  true,    true], // Prune
    [false,  false, false, false, false,  true,    true], // Move
    [true,   true,  false, false, false,  true,    true], // Compact
    [true,   true,  true,  true,  true,   false,   true], // Truncate
    [true,   true,  true,  true,  true,   true,    true], // Reset
];

/// Counts the background operations running on one log, by kind (segment write, compaction, truncation and so on).
#[derive(Default)]
pub(crate) struct Activities {
    running: [u8; ACTIVITY_COUNT],
    /// True if the last attempt to lock the segment files failed because they were being written.
    are_files_wanted: bool,
    /// True while a drain, or a flush ahead of the checkpoint, holds the segment files. Another drain waits for those.
    pub(super) is_drain_running: bool,
}

impl Activities {
    /// Returns true if another task is waiting for the segment files. A task that writes them continuously must then
    /// release them.
    pub(super) fn are_files_wanted(&self) -> bool {
        self.are_files_wanted
    }

    /// Asks the task that holds the segment files to finish soon.
    pub(super) fn want_files(&mut self) {
        self.are_files_wanted = true;
    }

    /// Returns true if the segment files are locked by an activity that can take much longer than a write or a flush.
    pub(super) fn are_files_locked_for_long(&self) -> bool {
        self.is_running(Activity::Prune) || self.is_running(Activity::Move)
    }

    /// Returns true if no background operation running on this log conflicts with `activity`.
    pub(super) fn may_begin(&self, activity: Activity) -> bool {
        let mut others = self.running.iter().zip(MAY_OVERLAP[activity as usize]);
        others.all(|(running, may_overlap)| may_overlap || *running == 0)
    }

    /// Returns true if a background operation of kind `activity`, such as compaction, is running on this log.
    pub(crate) fn is_running(&self, activity: Activity) -> bool {
        self.running[activity as usize] > 0
    }

    /// Returns true if a task has exclusive use of the log's segment files. For example, it may be flushing them, or
    /// draining: copying batches to them from the write-ahead journal.
    pub(crate) fn is_draining(&self) -> bool {
        !self.may_begin(Activity::Write)
    }

    /// Returns true while a truncation is in progress, during which appends are not accepted.
    pub(crate) fn is_truncating(&self) -> bool {
        self.is_running(Activity::Truncate)
    }
}

impl Log {
    /// Marks a background operation, such as compaction, as running on `log` until the guard is dropped. Returns `None`
    /// if a conflicting operation is running.
    ///
    /// # Panics
    /// If `log` is borrowed, now or when the guard is dropped.
    #[must_use = "the activity ends when the guard is dropped"]
    pub(crate) fn try_begin(log: &RefCell<Log>, activity: Activity) -> Option<ActivityGuard<'_>> {
        let mut state = log.borrow_mut();
        if !MAY_OVERLAP[activity as usize][Activity::Write as usize] {
            state.activities.are_files_wanted = state.activities.is_running(Activity::Write);
        }
        if !state.activities.may_begin(activity) {
            return None;
        }
        state.activities.running[activity as usize] += 1;
        Some(ActivityGuard { log, activity })
    }
}

/// A guard that marks a background operation, such as compaction, as running on a log. Conflicting operations cannot
/// start until it is dropped.
///
/// Dropping the guard panics if the log's `RefCell` is borrowed.
#[must_use = "the activity ends when the guard is dropped"]
pub(crate) struct ActivityGuard<'a> {
    log: &'a RefCell<Log>,
    activity: Activity,
}

impl ActivityGuard<'_> {
    /// Leaks the guard, so that conflicting operations on the log stay blocked forever.
    ///
    /// Used after a disk failure, when the log's in-memory state may no longer match the disk. Saving that state in a
    /// checkpoint counts as an [`Activity::Write`]. Leaking a guard that blocks writes therefore keeps the unreliable
    /// state from being saved.
    pub(in crate::log) fn hold_permanently(self) {
        std::mem::forget(self);
    }
}

impl Drop for ActivityGuard<'_> {
    fn drop(&mut self) {
        self.log.borrow_mut().activities.running[self.activity as usize] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use wire::protocol::Uuid;

    use super::Activity::{Close, Compact, Move, Prune, Reset, Truncate, Write};
    use super::*;
    use crate::log::PartitionId;
    use crate::log::partition::config::LogConfig;
    use crate::log::recovery::log_checkpoint::LogCheckpoint;

    const ALL: [Activity; ACTIVITY_COUNT] = [Write, Close, Prune, Move, Compact, Truncate, Reset];

    fn empty_log() -> RefCell<Log> {
        let id = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };
        RefCell::new(Log::restore(LogCheckpoint::new(id), "t", "/t-0".into(), LogConfig::default()))
    }

    #[test]
    fn activities_overlap_unless_they_need_the_same_resource() {
        let (segment_files, unlisted_files, log_end) =
            ([Write, Close, Prune, Move], [Prune, Move, Compact], [Truncate]);
        let resources: [&[Activity]; 3] = [&segment_files, &unlisted_files, &log_end];
        let log = empty_log();
        for first in ALL {
            let _guard = Log::try_begin(&log, first).expect("the log is idle");
            for second in ALL {
                let conflicts = resources.iter().any(|users| users.contains(&first) && users.contains(&second));
                assert_eq!(Log::try_begin(&log, second).is_none(), conflicts, "{second:?} during {first:?}");
                assert!(log.borrow().activities.is_running(first), "{second:?} must not end {first:?}");
            }
        }
    }

    #[test]
    fn an_activity_is_excluded_until_every_conflicting_guard_is_dropped() {
        let log = empty_log();
        let (write, compact) = (Log::try_begin(&log, Write), Log::try_begin(&log, Compact));
        drop(write);
        assert!(Log::try_begin(&log, Prune).is_none());
        drop(compact);
        assert!(Log::try_begin(&log, Prune).is_some());
    }

    #[test]
    fn a_permanently_held_activity_keeps_excluding_others() {
        let log = empty_log();
        Log::try_begin(&log, Move).expect("the log is idle").hold_permanently();
        assert!(Log::try_begin(&log, Write).is_none());
    }
}
