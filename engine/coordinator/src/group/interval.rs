//! The assignment interval of consumer groups, share groups and streams groups (KIP-1263).
//!
//! A group computes at most one target assignment per interval, so that many members that join or leave together cause
//! few assignments. Until then, members reconcile towards the previous target, and a new member has no partitions.

/// The assignment intervals of the groups that do not override them, in milliseconds. 0 means no delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AssignmentIntervals {
    /// `group.consumer.assignment.interval.ms`.
    pub consumer_ms: u64,
    /// `group.share.assignment.interval.ms`.
    pub share_ms: u64,
    /// `group.streams.assignment.interval.ms`.
    pub streams_ms: u64,
}

/// Measures the time since a group's last target assignment. The time is not stored, so a group that was just loaded
/// may assign at once.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct AssignmentTimer {
    assigned_at_ms: Option<u64>,
}

impl AssignmentTimer {
    pub(super) fn has_expired(self, now_ms: u64, interval_ms: u64) -> bool {
        self.assigned_at_ms.is_none_or(|at_ms| now_ms.saturating_sub(at_ms) >= interval_ms)
    }

    pub(super) fn restart(&mut self, now_ms: u64) {
        self.assigned_at_ms = Some(now_ms);
    }
}
