//! The leader's part of a handover (rules H3 to H11 in `engine/docs/replication.md`).
//!
//! The leader pauses its producers, and takes its log end offset as the *target*. It requests the election of its
//! successor once the whole maximal ISR has flushed the target. By then every client batch in the log has been
//! acknowledged, and the successor has all of them. The other batches get an error and are in no log.
//!
//! Invariant: while the controller may still accept a request for the election, no record is acknowledged that the
//! successor misses.

use std::time::Duration;

use engine_metadata::partitions::IsrChange;
use engine_runtime::io::Instant;

use super::{Leader, PendingIsrChange, Progress};
use crate::lease::LeaderLease;
use crate::{LogView, Metadata, ReplicatedEnds, ReplicationTimeouts};

/// The least time between two reports of a handover's progress. The controller waits five times as long for one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The longest time for which a follower counts as receiving without an acknowledgement. A follower acknowledges only
/// whole frames, and one of 1 MiB takes 17 seconds if two followers share a link of 1 Mbit/s.
const MAX_TRANSFER_TIME: Duration = Duration::from_mins(1);

/// The time without progress after which a required handover stops waiting for a follower (H10 and H11). It does not
/// depend on `replica.lag.time.max.ms`, because the producers are paused meanwhile.
const MAX_STALL: Duration = Duration::from_secs(2);
/// The time without an acknowledgement of a follower after which an optional handover is cancelled (H11).
const MAX_OPTIONAL_STALL: Duration = Duration::from_secs(1);

/// The origin of a handover, which decides how long it may keep the producers waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HandoverKind {
    /// The leader is demoted or is being removed. The handover lasts until the election.
    Required,
    /// A preferred election. It is cancelled if a follower stalls, and at the controller's first timeout.
    Optional,
    /// The leader has chosen the successor itself, because its disk is slow.
    SlowDisk,
}

/// A handover in progress.
#[derive(Debug)]
pub(super) struct Handover {
    successor: i32,
    kind: HandoverKind,
    /// The log end offset at which the producers were paused. `None` without the controller's lease, and
    /// while a follower has stalled.
    target: Option<i64>,
    began_at: Instant,
    /// When the handover began, or the controller was last told about it.
    reported_at: Instant,
}

impl Handover {
    pub(super) fn new(now: Instant, successor: i32, kind: HandoverKind) -> Handover {
        Handover { successor, kind, target: None, began_at: now, reported_at: now }
    }
}

impl Leader {
    /// Starts or ends a handover according to new metadata (H6).
    pub(super) fn apply_nomination(&mut self, now: Instant, Metadata { image, state, .. }: Metadata<'_>) {
        let current = self.handover.take();
        let handover = match state.successor {
            Some(successor) => {
                let is_required = image.is_handover_required(state);
                let kind = if is_required { HandoverKind::Required } else { HandoverKind::Optional };
                current
                    .filter(|it| it.kind == kind && it.successor == successor)
                    .or(Some(Handover::new(now, successor, kind)))
            }
            None => current.filter(|it| it.kind == HandoverKind::SlowDisk),
        };
        let can_lead = |successor| self.in_isr().any(|it| it.peer.broker == successor && !it.is_fenced);
        self.handover = handover.filter(|it| can_lead(it.successor));
    }

    pub(crate) fn has_handover(&self) -> bool {
        self.handover.is_some()
    }

    pub(super) fn target(&self) -> Option<i64> {
        self.handover.as_ref()?.target
    }

    /// Returns true if `follower` misses records and has received none for so long that the handover cannot wait.
    fn has_stalled(&self, follower: &Progress, now: Instant) -> bool {
        let (since, limit) = match self.handover.as_ref().map(|it| it.kind) {
            None => return false,
            Some(HandoverKind::Optional) => (follower.progressed_at, MAX_OPTIONAL_STALL),
            Some(_) => (follower.gained_at, MAX_STALL),
        };
        now.since(since).min(follower.lag.wait(now)) >= limit
    }

    /// Returns true if `follower` should leave the ISR, so that a required handover can go on (H10).
    pub(super) fn blocks_handover(&self, follower: &Progress, now: Instant) -> bool {
        self.handover.as_ref().is_some_and(|it| it.kind == HandoverKind::Required) && self.has_stalled(follower, now)
    }

    /// Returns true if the follower on `broker` has yet to flush the target, or has stalled.
    pub(crate) fn is_awaited(&self, now: Instant, broker: i32) -> bool {
        let is_awaited = |it: &Progress| it.durable_end < self.target() || self.has_stalled(it, now);
        self.in_maximal_isr().any(|it| it.peer.broker == broker && is_awaited(it))
    }

    /// Returns true if `follower` is the successor of a required handover and still receives records, and no other
    /// follower is ready to succeed. Such a follower stays in the ISR however far it lags, because the pause lets it
    /// catch up.
    pub(super) fn is_gaining_successor(
        &self,
        follower: &Progress,
        now: Instant,
        timeouts: ReplicationTimeouts,
    ) -> bool {
        self.handover.as_ref().is_some_and(|it| {
            it.kind == HandoverKind::Required && it.target.is_some() && it.successor == follower.peer.broker
        }) && !self.in_isr().any(|it| it.peer != follower.peer && it.is_staying && it.durable_end >= self.target())
            && now.since(follower.gained_at) <= 2 * timeouts.lag
    }

    /// Takes the next step of the handover. Returns a new request for the controller, if that step is one.
    pub(crate) fn advance_handover(
        &mut self,
        now: Instant,
        lease: &LeaderLease,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) -> Option<IsrChange> {
        let handover = self.handover.as_mut()?;
        if !lease.has_controller(now) {
            // H8: a lost quorum must not stop writes.
            handover.target = None;
            let sent = self.request.as_ref().filter(|_| self.has_requested_election)?.change.clone();
            self.withdraw(&sent);
            return None;
        }
        let Handover { successor, kind, target, began_at, reported_at } = *handover;
        for it in &mut self.followers {
            // A connection on which no byte arrives is closed within seconds, so one that stays open delivers bytes.
            let is_connected = lease.is_in_contact(now, it.peer) && !it.is_link_down && !it.has_reconnected;
            let is_refusing = it.has_storage_error || it.resumes_on_progress;
            let is_receiving =
                is_connected && !is_refusing && now.since(it.progressed_at.max(began_at)) < MAX_TRANSFER_TIME;
            it.gained_at = if is_receiving { now } else { it.gained_at.max(it.progressed_at) };
        }
        let target = target.unwrap_or(log.end);
        let missing = || self.in_maximal_isr().filter(|it| it.durable_end < Some(target));
        let awaits_follower = missing().next().is_some();
        let mut is_flushed = log.durable_end >= target && !awaits_follower;
        if planted!(HandoverBeforeFlush) {
            is_flushed = true;
        }
        // H11: the producers do not wait for a follower that has stalled. They are paused again, with a new target, once
        // the follower has made progress or has left the ISR.
        let is_blocked = missing().any(|it| self.has_stalled(it, now));
        self.handover.as_mut()?.target = (!is_blocked).then_some(target);
        if self.request.is_some() {
            return None;
        }
        let is_report_due = match kind {
            // If only its own disk hangs, the leader stays silent. A forced election then loses nothing.
            HandoverKind::Required => awaits_follower && now.since(reported_at) >= PROGRESS_INTERVAL,
            HandoverKind::Optional => is_blocked && now.since(reported_at) >= MAX_OPTIONAL_STALL,
            HandoverKind::SlowDisk => false,
        };
        if is_flushed {
            let successor = self.follower(successor).expect("the successor is a follower").peer;
            self.propose_successors(now, &[successor]);
            self.has_requested_election = true;
        } else if is_report_due {
            self.request = Some(PendingIsrChange { change: self.unchanged_isr(), next_at: now });
            self.handover.as_mut()?.reported_at = now;
        }
        self.due_request(now, timeouts)
    }

    /// Implements [`crate::Replica::replicated_ends`].
    pub(crate) fn replicated_ends(&self, now: Instant, lease: &LeaderLease, log: LogView<'_>) -> ReplicatedEnds {
        let mut ends = ReplicatedEnds { running: log.durable_end, all: log.durable_end };
        let in_elr = self.followers.iter().filter(|it| it.is_in_elr && !self.guard.has_stale_elr);
        for follower in self.in_maximal_isr().chain(in_elr) {
            let end = follower.durable_end.unwrap_or(0);
            ends.all = ends.all.min(end);
            // A stopping follower stores records only while it is in the ISR (stopping G8).
            let has_left = follower.has_exited() || follower.stop_notice.is_some() && !follower.is_in_isr;
            if !has_left && !follower.has_storage_error && lease.is_in_contact(now, follower.peer) {
                ends.running = ends.running.min(end);
            }
        }
        ends
    }
}
