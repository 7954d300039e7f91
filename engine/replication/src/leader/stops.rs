//! The leader's part in the clean stop of a follower, and in `acks=1` below the minimum ISR size (rules G1 to G9 in
//! `engine/docs/replication.md`).
//!
//! The ISR is *short* if it is below its minimum size, or will be once its stopping and fenced followers have left.
//!
//! Invariants:
//! - A stopping follower gets its confirmation only when its departure fails no batch that is in the log.
//! - While the ISR is short, `acks=1` is appended only if the controller knows that the ELR is stale.

use engine_metadata::partitions::IsrChange;
use engine_runtime::io::Instant;

use super::{Leader, PendingIsrChange, Progress};
use crate::lease::LeaderLease;
use crate::message::StopStep;
use crate::{BrokerIncarnation, LogView, ReplicationTimeouts, WriteMode};

/// The progress of a follower's stop.
#[derive(Debug, Clone, Copy)]
pub(super) struct StopNotice {
    step: StopStep,
    /// The offset up to which the maximal ISR must flush before the step is confirmed, once that is known.
    target: Option<i64>,
    is_confirmed: bool,
}

/// The effect of stopping followers and of a small ISR on a leader's producers.
#[derive(Debug, Default)]
pub(super) struct WriteGuard {
    /// True from level 4.
    pub is_enabled: bool,
    /// The partition's flag, as of the latest metadata.
    pub has_stale_elr: bool,
    is_short: bool,
    /// True if a member of the maximal ISR has sent its final notice, or any notice while an expansion is outstanding.
    /// The expansion may have cleared the flag already.
    awaits_isr_change: bool,
    /// True if records with `acks=1` depend on the flag.
    wants_flag: bool,
    /// True if the leader's own broker is stopping.
    is_leader_stopping: bool,
}

impl Progress {
    pub(super) fn has_exited(&self) -> bool {
        self.stop_notice.is_some_and(|it| it.step == StopStep::Exiting && it.is_confirmed)
    }
}

impl Leader {
    /// Derives the guard from the followers (G1). Call it after each change of the ISR or of a notice.
    pub(super) fn update_guard(&mut self) {
        // A stopping broker first waits for a degraded one to rejoin, and stays a full member meanwhile.
        let awaits_rejoin = self.followers.iter().any(|it| it.is_unwanted && !it.is_in_isr && !it.is_fenced);
        let is_stopping = |it: &Progress| it.stop_notice.is_some() || it.is_stopping && !awaits_rejoin;
        let mut staying = self.in_isr().filter(|it| !is_stopping(it) && !it.is_fenced).count();
        if planted!(StoppingFollowerCounts) {
            staying = self.in_isr().count();
        }
        let latest_step = self.in_maximal_isr().filter_map(|it| Some(it.stop_notice?.step)).max();
        let is_expanding = self.followers.iter().any(|it| it.is_proposed);
        self.guard.awaits_isr_change = latest_step.is_some_and(|step| step == StopStep::Exiting || is_expanding);
        self.guard.is_short = self.guard.is_enabled && staying + 1 < self.min_isr;
        self.guard.wants_flag &= self.guard.is_short;
    }

    /// Stores the notice of a follower, unless it has sent that or a later one. Returns the follower's index.
    pub(crate) fn note_stop(&mut self, from: BrokerIncarnation, step: StopStep) -> Option<usize> {
        let at = self.followers.iter().position(|it| it.peer == from)?;
        if self.followers[at].stop_notice.is_none_or(|it| it.step < step) {
            self.followers[at].stop_notice = Some(StopNotice { step, target: None, is_confirmed: false });
            self.update_guard();
        }
        Some(at)
    }

    /// Returns true if `follower` must stay outside the ISR for now (G9). A new member may have missed the notices of
    /// the present ones, and could lead next.
    pub(super) fn is_kept_out_by_stop(&self, follower: &Progress) -> bool {
        self.guard.is_leader_stopping
            || follower.stop_notice.is_some()
            || self.in_maximal_isr().any(|it| it.stop_notice.is_some())
    }

    pub(crate) fn on_shutdown(&mut self) {
        self.guard.is_leader_stopping = true;
    }

    /// Returns how to treat a batch with `acks` of 1 or -1 (handover H3 and H8, stopping G2 and G6).
    pub(crate) fn write_mode(&self, acks: i16) -> WriteMode {
        if self.target().is_some() {
            WriteMode::Paused
        } else if self.guard.is_short && (acks == -1 || self.has_requested_election) {
            WriteMode::Rejected
        } else if self.guard.awaits_isr_change || self.needs_flag() {
            WriteMode::AwaitsController
        } else if self.has_requested_election {
            WriteMode::CommitFirst
        } else {
            WriteMode::Normal
        }
    }

    /// Returns true if batches may be waiting for this leader's state to change.
    pub(crate) fn is_pausing(&self) -> bool {
        self.target().is_some() || self.guard.awaits_isr_change || self.awaits_flag()
    }

    pub(crate) fn needs_flag(&self) -> bool {
        if planted!(AcksOneWithoutFlag) {
            return false;
        }
        self.guard.is_short && !self.guard.has_stale_elr
    }

    pub(super) fn awaits_flag(&self) -> bool {
        self.guard.wants_flag && self.needs_flag()
    }

    /// Implements [`crate::Replica::request_flag`].
    pub(crate) fn request_flag(&mut self, now: Instant, timeouts: ReplicationTimeouts) -> Option<IsrChange> {
        if !self.needs_flag() || std::mem::replace(&mut self.guard.wants_flag, true) || self.request.is_some() {
            return None;
        }
        self.request = Some(PendingIsrChange { change: self.unchanged_isr(), next_at: now });
        self.due_request(now, timeouts)
    }

    /// Implements [`crate::Replica::on_stop_notice`].
    pub(crate) fn on_stop_notice(
        &mut self,
        now: Instant,
        lease: &LeaderLease,
        from: BrokerIncarnation,
        step: StopStep,
        log: LogView<'_>,
    ) -> bool {
        let Some(at) = self.note_stop(from, step) else { return true };
        let mut notice = self.followers[at].stop_notice.expect("the notice has been stored");
        let is_member = self.in_maximal_isr().any(|it| it.peer == from);
        notice.is_confirmed = if is_member && (self.guard.is_short || notice.step == StopStep::Exiting) {
            let target = *notice.target.get_or_insert(log.end);
            let is_running = |it: &&Progress| it.peer == from || !it.has_exited() && lease.is_in_contact(now, it.peer);
            let mut running = self.in_maximal_isr().filter(is_running);
            log.durable_end >= target && running.all(|it| it.durable_end >= Some(target))
        } else {
            true
        };
        self.followers[at].stop_notice = Some(notice);
        notice.is_confirmed
    }
}
