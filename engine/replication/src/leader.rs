//! A partition leader's decisions within one leader epoch: what to send to each follower, what is committed, and which
//! followers belong in the ISR.
//!
//! Invariant: a record is committed only once every replica that the controller could elect has it. That includes a
//! follower that the leader has only proposed adding to the ISR, because the controller may already have accepted. The
//! proposal counts until the leader sees a newer partition epoch. The ISR plus the proposed followers is the *maximal
//! ISR*.
//!
//! The replication model in `engine/model` states this as S9 and R9.

mod handover;
mod stops;

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use engine_metadata::degraded::MIN_COPIES;
use engine_metadata::handovers::Demotion;
use engine_metadata::partitions::{IsrChange, NO_EPOCH};
use engine_runtime::io::Instant;
use engine_runtime::stats::health::NEGLIGIBLE_DELAY;

use self::handover::{Handover, HandoverKind};
use self::stops::{StopNotice, WriteGuard};
use crate::catch_up::CatchUp;
use crate::joining::{JoinTrial, TRIAL_TIMEOUT};
use crate::lag::LagTracker;
use crate::lease::LeaderLease;
use crate::message::{Append, AppendError, AppendResponse};
use crate::{Backlog, BrokerIncarnation, LogView, Metadata, ReplicationTimeouts, StoredWatermark};

/// Shortens the leader's retry delay when a follower replies that it is not ready for an append. The delay is then
/// [`ReplicationTimeouts::retry`] divided by this value. Such a follower is usually just waiting for newer metadata.
const NOT_READY_RETRY_DIVISOR: u32 = 20;
/// A follower that the ISR can spare gets a trial only if it has all records that are older than this.
const MAX_TRIAL_LAG: Duration = Duration::from_millis(250);
/// A follower outside the ISR has a backlog if it misses records that are older than this.
const MIN_BACKLOG_AGE: Duration = Duration::from_millis(500);

/// A leader's state within one epoch: follower progress, the pending ISR change and the health of its own disk.
#[derive(Debug)]
pub(super) struct Leader {
    own: BrokerIncarnation,
    epoch: i32,
    /// The log end offset when this leadership began. Everything committed in earlier epochs is below it.
    pub epoch_start: i64,
    partition_epoch: i32,
    /// The effective minimum ISR size. Nothing is committed while the ISR is smaller.
    min_isr: usize,
    /// True if the partition allows unclean leader elections. A replica outside the ISR could then become leader
    /// without this leader being told.
    allows_unclean: bool,
    /// False if this broker is fenced, drained or about to stop, or if a reassignment is adding it.
    is_staying: bool,
    followers: Vec<Progress>,
    request: Option<PendingIsrChange>,
    /// Measures how long the leader's own disk takes to flush appends, to detect when it lags behind the followers.
    lag: LagTracker,
    /// Tracks consecutive produce requests that were rejected because the leader's disk is full or failing. `None` if
    /// there are none.
    ///
    /// Holds the time of the first rejection, the time of the latest one, and the log end offset at the latest one.
    storage_errors: Option<(Instant, Instant, i64)>,
    /// The earliest time at which this leader may ask to hand leadership to another replica because its own disk is
    /// slow or failing. `None` until its first periodic check.
    ///
    /// The delay keeps leadership from rotating constantly when every replica's disk is full.
    pub no_handover_until: Option<Instant>,
    /// Since when only this leader's connections have kept the partition from committing.
    isolated_since: Option<Instant>,
    handover: Option<Handover>,
    /// True if a handover has requested its election in this partition epoch. Even after a withdrawal, the controller
    /// may accept that request, or may have accepted it already (handover H8).
    has_requested_election: bool,
    /// True if `acks=all` may be acknowledged on the followers' receipts.
    uses_receipts: bool,
    /// The highest offset up to which the whole maximal ISR has had the records in memory in this epoch. It never
    /// decreases, because producers may have been told (relaxed E2).
    acknowledged_end: i64,
    guard: WriteGuard,
}

/// An ISR change that the leader has proposed to the controller in the current partition epoch, and the time at which
/// to resend it.
#[derive(Debug)]
struct PendingIsrChange {
    change: IsrChange,
    next_at: Instant,
}

/// The leader's record of one follower's replication progress and ISR membership. The progress is reset when the
/// follower restarts.
#[derive(Debug)]
struct Progress {
    peer: BrokerIncarnation,
    is_fenced: bool,
    is_in_isr: bool,
    is_in_elr: bool,
    /// True if the follower is in the ELR and has every acknowledged record, so that it can succeed this leader.
    can_lead_from_elr: bool,
    /// False if the follower's broker is fenced, drained or about to stop, or if a reassignment is adding it.
    is_staying: bool,
    /// True if a reassignment is adding the follower.
    is_adding: bool,
    /// True if the follower's broker is about to stop. It may have been degraded until then.
    is_stopping: bool,
    /// Set once the follower itself has said that it is stopping. It then joins no ISR.
    stop_notice: Option<StopNotice>,
    /// True if the follower's broker is degraded, so that it belongs only to an ISR that needs it (R27).
    is_unwanted: bool,
    /// True if the follower is unwanted, and the ISR in the metadata can spare it.
    is_excluded: bool,
    /// True while the follower's broker receives a backlog, of any partition.
    is_copying_backlog: bool,
    trial: JoinTrial,
    /// When the follower last acknowledged further records, or all of them.
    progressed_at: Instant,
    /// True if the link has connected again since then.
    has_reconnected: bool,
    /// True if the link to the follower had no connection at the last tick.
    is_link_down: bool,
    /// During a handover, when the follower last acknowledged records or was receiving some.
    gained_at: Instant,
    /// True if the follower is overdue, and no bytes have reached it even on a new connection.
    is_cut_off: bool,
    /// True if the leader has asked the controller to add this follower to the ISR during the current partition epoch.
    is_proposed: bool,
    /// The end offset that the follower has acknowledged as durable. `None` before its first acknowledgement.
    durable_end: Option<i64>,
    /// The end offset of the follower's last receipt, and at least `durable_end`. Lag is not measured by it, because a
    /// follower with a sick disk still sends receipts.
    received_end: i64,
    /// The follower's log start offset, as it last reported it to be durable on its disk.
    durable_start: i64,
    /// The offset of the next record to send to the follower.
    next: i64,
    /// The number of the current attempt (round) to replicate to the follower. It increases whenever the leader
    /// restarts sending from another offset.
    ///
    /// Each append carries the number and error responses repeat it, so that the leader can ignore errors from earlier
    /// attempts.
    round: u32,
    /// The log start offset and high watermark last sent to the follower. `None` if they must be sent again.
    last_sent: Option<(i64, i64)>,
    /// The time until which the leader sends nothing to the follower, for example to back off after a rejected append.
    paused_until: Instant,
    /// True if the follower was not ready for the last append. An acknowledgement of further records then ends the
    /// pause, because the follower may only have been waiting for their write.
    resumes_on_progress: bool,
    /// The follower is not added back to the ISR before this time.
    excluded_until: Instant,
    /// True if the follower has reported that it cannot store the partition.
    has_storage_error: bool,
    lag: LagTracker,
    /// Empty while the follower is in the ISR.
    catch_up: CatchUp,
}

impl Progress {
    fn new(peer: BrokerIncarnation, log_end: i64) -> Progress {
        Progress {
            peer,
            is_fenced: true,
            is_in_isr: false,
            is_in_elr: false,
            can_lead_from_elr: false,
            is_staying: false,
            is_adding: false,
            is_stopping: false,
            stop_notice: None,
            is_unwanted: false,
            is_excluded: false,
            is_copying_backlog: false,
            trial: JoinTrial::default(),
            progressed_at: Instant::default(),
            has_reconnected: false,
            is_link_down: false,
            gained_at: Instant::default(),
            is_cut_off: false,
            is_proposed: false,
            durable_end: None,
            received_end: 0,
            durable_start: 0,
            next: log_end,
            round: 0,
            last_sent: None,
            paused_until: Instant::default(),
            resumes_on_progress: false,
            excluded_until: Instant::default(),
            has_storage_error: false,
            lag: LagTracker::default(),
            catch_up: CatchUp::default(),
        }
    }

    fn restart_from(&mut self, next: i64) {
        (self.next, self.round, self.last_sent) = (next, self.round.wrapping_add(1), None);
    }

    fn update_lag(&mut self, now: Instant, log_end: i64) {
        if planted!(LagByReceipts) {
            return self.lag.update(now, self.received_end, log_end);
        }
        self.lag.update(now, self.durable_end.unwrap_or(0), log_end);
    }

    fn needs_append(&self, high_watermark: i64, log: LogView<'_>) -> bool {
        self.next < log.end || self.last_sent != Some((log.start, high_watermark))
    }

    fn is_lagging(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        self.lag.is_lagging(now, timeouts)
    }

    /// Returns true if the follower stores appends, however slowly.
    fn is_working(&self, now: Instant, timeouts: ReplicationTimeouts) -> bool {
        !self.has_storage_error && !self.lag.is_overdue(now, timeouts)
    }
}

impl Leader {
    /// Creates a leader with no followers. It commits nothing until `apply` provides the metadata.
    pub(super) fn new(own: BrokerIncarnation, epoch: i32, epoch_start: i64) -> Leader {
        let (partition_epoch, min_isr, allows_unclean) = (NO_EPOCH, usize::MAX, true);
        Leader {
            own,
            epoch,
            epoch_start,
            partition_epoch,
            min_isr,
            allows_unclean,
            is_staying: false,
            followers: Vec::new(),
            request: None,
            lag: LagTracker::default(),
            storage_errors: None,
            no_handover_until: None,
            isolated_since: None,
            handover: None,
            has_requested_election: false,
            uses_receipts: false,
            acknowledged_end: 0,
            guard: WriteGuard::default(),
        }
    }

    /// Applies new cluster metadata to the leader's list of followers and its ISR.
    ///
    /// If a follower has restarted, its replication progress is reset, because it may have a different disk. If the
    /// partition epoch has increased, any ISR change that the leader proposed is no longer pending.
    ///
    /// See rules R8, R9 and R11 in `engine/docs/replication.md`.
    pub(super) fn apply(&mut self, now: Instant, metadata: Metadata<'_>, log: LogView<'_>) {
        let Metadata { image, state, min_insync_replicas, allows_unclean_election, uses_receipts } = metadata;
        assert_eq!(
            (state.leader, state.leader_epoch),
            (self.own.broker, self.epoch),
            "the metadata disagrees with this leader about the partition's leader or leader epoch (model \
             rule: replication S8)"
        );
        assert!(state.partition_epoch >= self.partition_epoch, "the partition epoch must not decrease between images");
        let is_newer = state.partition_epoch > self.partition_epoch;
        if self.partition_epoch != NO_EPOCH {
            // The first follower of a partition must get the records that were acknowledged without one.
            self.acknowledged_end = self.acknowledged_end(log);
        }
        self.uses_receipts = uses_receipts;
        let mut before = std::mem::take(&mut self.followers);
        for &broker in state.replicas.iter().filter(|broker| **broker != self.own.broker) {
            let peer = BrokerIncarnation { broker, incarnation: image.incarnation(broker).unwrap_or_default() };
            let known = before.iter().position(|known| known.peer.broker == broker).map(|at| before.swap_remove(at));
            let is_proposed = !is_newer && known.as_ref().is_some_and(|known| known.is_proposed);
            // A new incarnation may have a different disk, so its progress is reset. It also needs a new round, as its
            // responses in this one were ignored.
            let round = known.as_ref().map_or(0, |known| known.round.wrapping_add(1));
            let known = known.filter(|known| {
                if planted!(AckWithoutIncarnation) {
                    return true;
                }
                known.peer == peer
            });
            let mut follower = Progress {
                peer,
                is_fenced: image.is_fenced(broker),
                is_in_isr: state.isr.contains(&broker),
                is_in_elr: state.elr.contains(&broker),
                can_lead_from_elr: state.can_lead_from_elr(broker),
                is_staying: image.is_staying(state, broker),
                is_adding: state.adding.contains(&broker),
                is_stopping: image.demotion(broker) == Demotion::Stopping,
                is_unwanted: image.is_unwanted_in_isr(state, broker),
                is_excluded: image.is_excluded_from_isr(state, min_insync_replicas, broker),
                is_proposed,
                ..known.unwrap_or_else(|| Progress { round, ..Progress::new(peer, log.end) })
            };
            follower.update_lag(now, log.end);
            follower.trial.check(now, !follower.is_fenced && !follower.is_excluded);
            self.followers.push(follower);
        }
        self.is_staying = image.is_staying(state, self.own.broker);
        self.partition_epoch = state.partition_epoch;
        self.min_isr = state.effective_min_isr(min_insync_replicas);
        self.allows_unclean = allows_unclean_election && state.replicas.len() > 1;
        self.request.take_if(|_| is_newer);
        self.has_requested_election &= !is_newer;
        self.apply_nomination(now, metadata);
        self.guard.is_enabled = image.guards_clean_stops();
        self.guard.has_stale_elr = state.has_stale_elr;
        self.update_guard();
    }

    /// Returns the followers in the ISR as the controller has confirmed it, ignoring proposed changes.
    fn in_isr(&self) -> impl Iterator<Item = &Progress> {
        self.followers.iter().filter(|follower| follower.is_in_isr)
    }

    /// Returns the followers in the maximal ISR: those in the ISR, plus those that the leader has asked the controller
    /// to add, and those in a trial (R28).
    fn in_maximal_isr(&self) -> impl Iterator<Item = &Progress> {
        let is_proposed_out = |it: &Progress| {
            self.request.as_ref().is_some_and(|pending| pending.change.isr.iter().all(|(id, _)| *id != it.peer.broker))
        };
        self.followers.iter().filter(move |follower| {
            if planted!(ShrinkBeforeCommit) && is_proposed_out(follower) {
                return false;
            }
            if planted!(HwSkipsPending) && follower.is_fenced {
                return false;
            }
            if planted!(HwOverCommittedIsr) {
                return follower.is_in_isr;
            }
            follower.is_in_isr || follower.is_proposed || follower.trial.is_running()
        })
    }

    pub(super) fn maximal_isr(&self) -> impl Iterator<Item = i32> {
        self.in_maximal_isr().map(|follower| follower.peer.broker).chain([self.own.broker])
    }

    pub(super) fn has_follower_in_isr(&self) -> bool {
        self.in_isr().next().is_some()
    }

    pub(super) fn has_enough_replicas(&self) -> bool {
        if planted!(HwUnderMinIsr) {
            return true;
        }
        if planted!(MinIsrOverMaximal) {
            return self.in_maximal_isr().count() + 1 >= self.min_isr;
        }
        self.in_isr().count() + 1 >= self.min_isr
    }

    /// Returns how far the high watermark may advance: the offset up to which all current and proposed ISR members have
    /// flushed.
    ///
    /// Returns `None` while the ISR is below its minimum size. Nothing may be committed then, because an eligible
    /// leader replica (ELR) outside the ISR could be elected without the new records. Without an ELR, as after an unclean
    /// election, the leader still commits the records that it has inherited, so that consumers can read them.
    ///
    /// See rule R7 in `engine/docs/replication.md`.
    pub(super) fn committable_end(&self, log: LogView<'_>) -> Option<i64> {
        let ends = self.in_maximal_isr().map(|follower| follower.durable_end.unwrap_or(0));
        if self.has_enough_replicas() {
            return Some(ends.fold(log.durable_end, i64::min));
        }
        let has_elr = self.followers.iter().any(|follower| follower.is_in_elr);
        (!has_elr).then(|| ends.fold(log.durable_end.min(self.epoch_start), i64::min))
    }

    pub(super) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    pub(super) fn acknowledged_end(&self, log: LogView<'_>) -> i64 {
        if planted!(EarlyAckWithOneMember) && !self.has_follower_in_isr() {
            return log.end;
        }
        if self.has_followers() { self.acknowledged_end } else { log.end }
    }

    /// Raises the acknowledged end to the lowest receipt in the maximal ISR, if the ISR has its minimum size. A leader
    /// that is alone in its ISR waits for its flush, because it has the only copy (relaxed E2).
    pub(super) fn advance_acknowledged_end(&mut self, log: LogView<'_>) {
        if self.uses_receipts && self.has_follower_in_isr() && self.has_enough_replicas() {
            let received_end = self.in_maximal_isr().map(|follower| follower.received_end).fold(log.end, i64::min);
            self.acknowledged_end = self.acknowledged_end.max(received_end);
        }
    }

    /// Returns the partition's low watermark: the lowest durable log start offset among the replicas that could become
    /// leader.
    ///
    /// Eligible leader replicas (ELR) count as well as the ISR. Otherwise, electing one of them could make deleted
    /// records reappear. See rule R19 in `engine/docs/replication.md`.
    pub(super) fn low_watermark(&self, log: LogView<'_>) -> i64 {
        let in_elr = self.followers.iter().filter(|follower| follower.is_in_elr);
        self.in_maximal_isr().chain(in_elr).map(|follower| follower.durable_start).fold(log.start, i64::min)
    }

    /// Returns true if the leader needs its periodic replication check (tick), in any of these cases:
    ///
    /// - An ISR change or a handover is pending, or the leader was isolated at the last check.
    /// - The leader's log has unflushed records.
    /// - A follower in the ISR is not up to date, has reported a storage error, or should leave.
    /// - A follower outside the ISR is not fenced, and could rejoin or is not up to date.
    pub(super) fn needs_tick(&self, high_watermark: i64, log: LogView<'_>) -> bool {
        let is_up_to_date = |it: &Progress| {
            it.durable_end == Some(log.end) && !it.has_storage_error && !it.needs_append(high_watermark, log)
        };
        let is_idle = |it: &Progress| match it.is_in_isr {
            true => is_up_to_date(it) && !it.is_excluded,
            false => it.is_fenced || it.is_excluded && is_up_to_date(it),
        };
        let is_changing = self.request.is_some() || self.has_handover() || self.awaits_flag();
        is_changing || self.is_isolated() || log.durable_end < log.end || !self.followers.iter().all(is_idle)
    }

    /// Returns true if the leader may serve clients, because it is sure that no other leader has been elected. That
    /// requires one of the following:
    ///
    /// - The controller accepted this broker's heartbeat so recently that it cannot have fenced the broker yet.
    /// - The leader is in contact with every follower that could be elected. If one of them had become leader, it would
    ///   have reported that. Keep-alives prove nothing on a path that drops larger messages.
    pub(super) fn may_serve(&self, now: Instant, lease: &LeaderLease) -> bool {
        let mut electable =
            self.followers.iter().filter(|it| it.is_in_isr || it.is_in_elr || it.is_proposed).peekable();
        let is_only_electable = electable.peek().is_none();
        lease.has_controller(now)
            || (electable.all(|follower| lease.is_in_contact(now, follower.peer) && !follower.is_cut_off)
                && !(is_only_electable && self.allows_unclean))
    }

    pub(super) fn lowest_gaining_end(&self, now: Instant) -> Option<i64> {
        let copying = self.followers.iter().filter(|it| !it.is_in_isr && !it.is_fenced);
        copying.filter_map(|it| it.catch_up.end_if_gaining(now)).min()
    }

    /// Returns the brokers for which a commit has waited longer than [`NEGLIGIBLE_DELAY`]. If this broker is one of
    /// them, the result has no other.
    pub(super) fn delaying_brokers(&self, now: Instant) -> impl Iterator<Item = i32> {
        let is_late = self.lag.wait(now) >= NEGLIGIBLE_DELAY;
        let followers = self.in_isr().filter(move |it| !is_late && it.lag.wait(now) >= NEGLIGIBLE_DELAY);
        followers.map(|it| it.peer.broker).chain(is_late.then_some(self.own.broker))
    }

    /// Returns the kind of backlog that the follower on `broker` has, if any.
    pub(super) fn backlog_of(&self, now: Instant, broker: i32) -> Option<Backlog> {
        let follower = self.followers.iter().find(|it| it.peer.broker == broker)?;
        let is_returning = !follower.is_adding && !follower.has_storage_error && follower.catch_up.may_finish(now);
        let kind = if is_returning { Backlog::Returning } else { Backlog::Other };
        (!follower.is_in_isr && !follower.lag.is_within(now, MIN_BACKLOG_AGE)).then_some(kind)
    }

    pub(super) fn set_copying_backlogs(&mut self, is_copying: impl Fn(i32) -> bool) {
        self.followers.iter_mut().for_each(|it| it.is_copying_backlog = is_copying(it.peer.broker));
    }

    pub(super) fn set_links_down(&mut self, is_down: impl Fn(i32) -> bool) {
        self.followers.iter_mut().for_each(|it| it.is_link_down = is_down(it.peer.broker));
    }

    /// Sends every follower a message, even if its log is complete.
    pub(super) fn announce(&mut self) {
        self.followers.iter_mut().for_each(|follower| follower.last_sent = None);
    }

    pub(super) fn durable_end_of(&self, broker: i32) -> Option<i64> {
        self.followers.iter().find(|follower| follower.peer.broker == broker)?.durable_end
    }

    fn follower(&mut self, broker: i32) -> Option<&mut Progress> {
        self.followers.iter_mut().find(|follower| follower.peer.broker == broker)
    }

    /// Returns the range of offsets to send next to the follower on `broker`, or `None` if nothing should be sent now.
    ///
    /// An empty range stands for a message without batches. The follower takes such a message to mark the end of the
    /// leader's log, so an empty range is returned only at the log end. See rule R3 in `engine/docs/replication.md`.
    pub(super) fn to_send(
        &self,
        now: Instant,
        broker: i32,
        high_watermark: i64,
        log: LogView<'_>,
    ) -> Option<Range<i64>> {
        let follower = self.followers.iter().find(|follower| follower.peer.broker == broker)?;
        let next = follower.next.max(log.start);
        let offsets = (follower.needs_append(high_watermark, log) && now >= follower.paused_until)
            .then(|| next..log.end_of_epoch_at(next));
        // Corruption may have destroyed the log's first records along with their epoch, which yields an empty range
        // before the log end.
        offsets.filter(|offsets| !offsets.is_empty() || next == log.end)
    }

    pub(super) fn send(
        &mut self,
        broker: i32,
        offsets: Range<i64>,
        committed: StoredWatermark,
        log: LogView<'_>,
    ) -> Append {
        let leader_epoch = self.epoch;
        let wants_receipt = self.uses_receipts && self.in_maximal_isr().any(|it| it.peer.broker == broker);
        let follower = self.follower(broker).expect("an append must be addressed to a known follower");
        assert_eq!(offsets.start, follower.next.max(log.start), "an append must start at the follower's next offset");
        assert!(offsets.end <= log.end_of_epoch_at(offsets.start), "an append must not span leader epochs");
        assert!(
            offsets.start < offsets.end || offsets.start == log.end,
            "a leader may send an append without batches only at its log end offset (model rule: replication \
             R3)"
        );
        (follower.next, follower.last_sent) = (offsets.end, Some((log.start, committed.high_watermark)));
        Append {
            leader_epoch,
            unclean_epoch: committed.unclean_epoch,
            round: follower.round,
            epoch_before: log.epoch_at(offsets.start - 1),
            epoch: log.epoch_at(offsets.start),
            from: offsets.start,
            first_batch: offsets.start,
            to: offsets.end,
            high_watermark: committed.high_watermark,
            log_start: log.start,
            bounds: log.bounds,
            age_ms: 0,
            append_ages: Vec::new(),
            is_backlog: false,
            wants_receipt,
        }
    }

    /// Restarts replication to the follower on `broker` with a probe: a message with the leader's log end offset but no
    /// batches. The follower's response tells the leader where to resume.
    pub(super) fn probe_again(&mut self, broker: i32, log: LogView<'_>) {
        if let Some(follower) = self.follower(broker) {
            follower.has_reconnected = true;
            follower.restart_from(log.end);
        }
    }

    pub(super) fn pause_follower(&mut self, broker: i32, until: Instant) {
        if let Some(follower) = self.follower(broker) {
            follower.paused_until = until;
            follower.resumes_on_progress = false;
        }
    }

    pub(super) fn resumes_on_progress(&self, broker: i32) -> bool {
        self.followers.iter().any(|follower| follower.peer.broker == broker && follower.resumes_on_progress)
    }

    /// Updates a follower's replication progress from its response to an append.
    ///
    /// Ignores a response from another leader epoch. Also ignores one whose sender is not the broker's currently
    /// registered process, such as a response sent before a restart. See rule R8 in `engine/docs/replication.md`.
    pub(super) fn on_response(
        &mut self,
        now: Instant,
        from: BrokerIncarnation,
        response: &AppendResponse,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) {
        let epoch = self.epoch;
        let is_registered = |known: &&mut Progress| {
            if planted!(AckWithoutIncarnation) {
                return true;
            }
            known.peer == from
        };
        let Some(follower) = self.follower(from.broker).filter(is_registered) else { return };
        let this_round = (epoch, follower.round);
        match response {
            AppendResponse::Durable(response_epoch, start, end)
            | AppendResponse::Receipt(response_epoch, start, end, _)
                if *response_epoch == epoch =>
            {
                let received_end = if let AppendResponse::Receipt(.., received) = response { *received } else { *end };
                follower.durable_start = *start;
                // Resend the log start offset: a follower can adopt it only once it has the records up to there
                // (replication R19).
                follower.last_sent.take_if(|_| *start < log.start && *end >= log.start);
                assert!(
                    *end <= received_end && received_end <= log.end,
                    "a follower acknowledged the offsets {end} and {received_end}, but the log ends at {}",
                    log.end
                );
                follower.received_end = follower.received_end.max(received_end);
                follower.has_storage_error &= follower.durable_end >= Some(*end) && *end < log.end;
                if follower.durable_end < Some(*end) && std::mem::take(&mut follower.resumes_on_progress) {
                    follower.paused_until = Instant::default();
                }
                if follower.durable_end < Some(*end) || *end == log.end {
                    follower.progressed_at = now;
                    follower.has_reconnected = false;
                    follower.is_cut_off = false;
                }
                follower.durable_end = follower.durable_end.max(Some(*end));
                follower.update_lag(now, log.end);
                match follower.is_in_isr {
                    true => follower.catch_up = CatchUp::default(),
                    false => follower.catch_up.on_acknowledged(now, *end, log.end),
                }
            }
            AppendResponse::Mismatch(round, start, end, epochs) if *round == this_round => {
                follower.restart_from(log.epochs.common_end(log.end, epochs, *end).max(*start).min(log.end));
            }
            AppendResponse::Rejected(round, append_error) if *round == this_round => {
                follower.has_storage_error = *append_error == AppendError::Storage;
                follower.resumes_on_progress = !follower.has_storage_error;
                follower.has_reconnected = false;
                follower.paused_until = now
                    + if follower.has_storage_error {
                        timeouts.retry
                    } else {
                        timeouts.retry / NOT_READY_RETRY_DIVISOR
                    };
                follower.restart_from(log.end);
            }
            _ => {}
        }
    }

    pub(super) fn on_durable(&mut self, now: Instant, log: LogView<'_>) {
        self.lag.update(now, log.durable_end, log.end);
    }

    pub(super) fn on_storage_error(&mut self, now: Instant, log: LogView<'_>) {
        let since = self.storage_errors.filter(|(.., end)| *end == log.end).map_or(now, |(since, ..)| since);
        self.storage_errors = Some((since, now, log.end));
    }

    /// Updates the measurement of how long each replica, including the leader, takes to store appends. To detect a
    /// lagging replica, each is compared with the slowest of the other in-sync replicas.
    pub(super) fn update_all_lag(&mut self, now: Instant, log: LogView<'_>, timeouts: ReplicationTimeouts) {
        self.on_durable(now, log);
        self.followers.iter_mut().for_each(|follower| follower.update_lag(now, log.end));
        let slowest_except = |leader: &Leader, broker: i32| {
            let others = leader.in_isr().filter(|it| it.peer.broker != broker);
            others.map(|it| it.lag.latency()).max().unwrap_or(Duration::ZERO)
        };
        for at in 0..self.followers.len() {
            let slowest_other = slowest_except(self, self.followers[at].peer.broker).max(self.lag.latency());
            self.followers[at].lag.compare(now, slowest_other, timeouts);
        }
        self.lag.compare(now, slowest_except(self, self.own.broker), timeouts);
    }

    /// Queues a request for the controller to move leadership to a healthy in-sync follower, if the leader's own disk
    /// hangs, is slow or rejects writes. A leader whose disk is slow but still flushes in time starts a handover instead.
    /// Returns true in both cases.
    ///
    /// See rule R24 in `engine/docs/replication.md`.
    pub(super) fn request_handover(
        &mut self,
        now: Instant,
        is_disk_hung: bool,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) -> bool {
        let has_storage_error =
            self.storage_errors.is_some_and(|(since, last, end)| end == log.end && last.since(since) >= timeouts.retry);
        let is_failing = is_disk_hung || has_storage_error || self.lag.is_overdue(now, timeouts);
        let is_slow = self.lag.is_lagging(now, timeouts) && !self.has_handover();
        let is_due = (is_failing || is_slow) && self.no_handover_until <= Some(now);
        let is_fit = |it: &&Progress| {
            !it.is_fenced
                && !it.has_storage_error
                && it.durable_end >= Some(log.durable_end)
                && !it.is_lagging(now, timeouts)
        };
        let newest = self.in_isr().filter(is_fit).min_by_key(|it| Reverse(it.received_end));
        let Some(successor) = newest.filter(|_| is_due && self.request.is_none()) else { return false };
        if is_failing {
            self.propose_successors(now, &[successor.peer]);
        } else {
            self.handover = Some(Handover::new(now, successor.peer.broker, HandoverKind::SlowDisk));
        }
        true
    }

    /// Queues a request to move leadership to an electable follower, if this leader has been isolated for `delay`.
    /// Returns true if a request was queued.
    ///
    /// A leader is isolated if its ISR is too small to commit, while the unfenced followers that it cannot reach would
    /// be enough by themselves. Those followers may still reach each other. If the whole ISR is cut off, the leader is
    /// isolated before it shrinks, because a minimum of 1 leaves no successor afterwards.
    pub(super) fn request_handover_if_isolated(
        &mut self,
        now: Instant,
        lease: &LeaderLease,
        mut delay: Duration,
        timeouts: ReplicationTimeouts,
    ) -> bool {
        for it in &mut self.followers {
            let is_silent = it.has_reconnected && now.since(it.progressed_at) > timeouts.lag;
            it.is_cut_off = is_silent && !it.has_storage_error && it.lag.is_overdue(now, timeouts);
        }
        let is_unreachable = |it: &&Progress| !it.is_fenced && (it.is_cut_off || !lease.is_in_contact(now, it.peer));
        let unreachable = || self.followers.iter().filter(is_unreachable);
        let is_cut_off = self.has_follower_in_isr()
            && self.in_isr().all(|it| it.is_cut_off)
            && unreachable().count() >= self.min_isr.max(MIN_COPIES);
        let has_controller = lease.has_controller(now);
        let has_lost_followers = !self.has_enough_replicas() && has_controller && unreachable().count() >= self.min_isr;
        if is_cut_off {
            // The followers have been overdue for this long already.
            delay = delay.saturating_sub(timeouts.lag);
        } else if !has_lost_followers {
            self.isolated_since = None;
            return false;
        }
        let has_waited = now.since(*self.isolated_since.get_or_insert(now)) >= delay;
        let is_due = has_waited && has_controller && self.request.is_none();
        let candidates =
            Vec::from_iter(unreachable().filter(|it| it.is_in_isr || it.can_lead_from_elr).map(|it| it.peer));
        if !is_due || candidates.is_empty() {
            return false;
        }
        self.propose_successors(now, &candidates);
        true
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.isolated_since.is_some()
    }

    /// Requests the election of one of `candidates`. The controller compares their logs if there are several.
    fn propose_successors(&mut self, now: Instant, candidates: &[BrokerIncarnation]) {
        let isr = candidates.iter().map(|it| (it.broker, it.incarnation)).collect();
        self.request = Some(PendingIsrChange { change: IsrChange { isr, ..self.change_to(&[]) }, next_at: now });
    }

    /// Returns the ISR change that the leader should send to the controller now, if any.
    ///
    /// Only one change is pending at a time. It is returned again after each retry interval, until metadata with a
    /// newer partition epoch arrives.
    pub(super) fn isr_change(
        &mut self,
        now: Instant,
        high_watermark: i64,
        log: LogView<'_>,
        timeouts: ReplicationTimeouts,
    ) -> Option<IsrChange> {
        self.update_trials(now, log, timeouts);
        if self.request.is_none() {
            let desired = self.desired_isr(now, log.start..high_watermark, timeouts);
            let isr =
                desired.or_else(|| self.awaits_flag().then(|| self.in_isr().map(|it| it.peer.broker).collect()))?;
            for follower in &mut self.followers {
                let is_desired = isr.contains(&follower.peer.broker);
                follower.is_proposed |= is_desired && !follower.is_in_isr;
                if follower.is_proposed {
                    follower.trial = JoinTrial::default();
                }
                if follower.is_in_isr && !is_desired && !follower.is_unwanted {
                    follower.excluded_until = now + timeouts.retry;
                }
                if planted!(AlterBeforeCommit) {
                    follower.is_in_isr = is_desired;
                }
            }
            self.request = Some(PendingIsrChange { change: self.change_to(&isr), next_at: now });
        }
        self.due_request(now, timeouts)
    }

    /// Returns the pending request if it should be sent now, and schedules its retry.
    fn due_request(&mut self, now: Instant, timeouts: ReplicationTimeouts) -> Option<IsrChange> {
        let request = self.request.as_mut().filter(|request| now >= request.next_at)?;
        request.next_at = now + timeouts.retry;
        Some(request.change.clone())
    }

    /// Returns true if an ISR of this leader and `members` has enough copies without `follower`: its minimum size and
    /// at least [`MIN_COPIES`], on brokers that are staying and working (R27).
    fn can_spare<'a>(
        &self,
        follower: &Progress,
        members: impl Iterator<Item = &'a Progress>,
        now: Instant,
        timeouts: ReplicationTimeouts,
    ) -> bool {
        let others = members.filter(|it| it.peer != follower.peer && it.is_staying && it.is_working(now, timeouts));
        others.count() + usize::from(self.is_staying) >= self.min_isr.max(MIN_COPIES)
    }

    /// Returns true if `follower`, which is outside the ISR, should join as soon as it has the committed records.
    fn may_join(&self, follower: &Progress, now: Instant, log_start: i64, timeouts: ReplicationTimeouts) -> bool {
        // Replication R19: it must have adopted the log start offset, or deleted records would reappear if it were
        // elected.
        let is_ready = follower.durable_start >= log_start && !follower.is_fenced && now >= follower.excluded_until;
        let delays_commits = follower.is_unwanted
            || follower.is_stopping
            || follower.is_copying_backlog
            || follower.is_lagging(now, timeouts);
        is_ready
            && !self.is_kept_out_by_stop(follower)
            && follower.is_working(now, timeouts)
            && !(delays_commits && self.can_spare(follower, self.in_isr(), now, timeouts))
    }

    /// Makes commits wait for the followers that are about to join, and ends the trials that have failed (R28).
    fn update_trials(&mut self, now: Instant, log: LogView<'_>, timeouts: ReplicationTimeouts) {
        for at in 0..self.followers.len() {
            let follower = &self.followers[at];
            if follower.is_in_isr || follower.is_proposed {
                continue;
            }
            let may_join = self.may_join(follower, now, log.start, timeouts);
            let is_spare = self.can_spare(follower, self.in_isr(), now, timeouts);
            let max_lag = if is_spare { MAX_TRIAL_LAG } else { TRIAL_TIMEOUT };
            let is_close = follower.durable_end.is_some() && follower.lag.is_within(now, max_lag);
            let trial = &mut self.followers[at].trial;
            trial.check(now, may_join);
            if may_join && is_close && self.request.is_none() {
                trial.start(now);
            }
        }
    }

    /// Returns the followers that should be in the ISR, or `None` if that is the current set.
    fn desired_isr(&self, now: Instant, committed: Range<i64>, timeouts: ReplicationTimeouts) -> Option<Vec<i32>> {
        let Range { start, end: high_watermark } = committed;
        // Replication R10: a follower must also reach the epoch start offset, because a new leader's high watermark may
        // be behind the true one.
        let mut needed = high_watermark.max(self.epoch_start);
        // A follower that joined without the target of a handover would prolong the pause.
        if let Some(target) = self.target().filter(|_| self.has_enough_replicas()) {
            needed = needed.max(target);
        }
        if planted!(ExpandBehindEpochStart) {
            needed = high_watermark;
        }
        if planted!(ExpandBehindAll) {
            needed = 0;
        }
        // Relaxed E3: an ISR member can be elected at once, so it must have every acknowledged record.
        let mut acknowledged_end = self.acknowledged_end;
        if planted!(JoinAtHighWatermark) {
            acknowledged_end = 0;
        }
        let may_lag = |it: &Progress| self.is_gaining_successor(it, now, timeouts);
        let belongs = |it: &&Progress| {
            let has_all = it.durable_end >= Some(needed) && it.received_end >= acknowledged_end;
            // Remove a stalled follower even below min ISR: produces waiting for it would tie up request memory that
            // other topics need.
            let is_stalled = it.has_storage_error || it.lag.is_stuck(now, timeouts) && !may_lag(it);
            !is_stalled && (it.is_in_isr || has_all && self.may_join(it, now, start, timeouts))
        };
        let mut desired: Vec<&Progress> = self.followers.iter().filter(belongs).collect();
        // Slowness by itself never shrinks the ISR below its minimum, which would stop all commits. The last follower
        // also stays while it is cut off, because the fault may be this leader's, and the follower its only successor.
        let is_overdue =
            |it: &Progress| it.lag.is_overdue(now, timeouts) && !may_lag(it) || self.blocks_handover(it, now);
        while desired.len() >= self.min_isr
            && let Some(overdue) = desired.iter().position(|it| is_overdue(it))
            && !(desired.len() == 1 && desired[overdue].is_cut_off)
        {
            desired.remove(overdue);
        }
        let delays_commits = |it: &Progress| (it.is_unwanted || it.is_lagging(now, timeouts)) && !may_lag(it);
        while let Some(slow) = desired
            .iter()
            .position(|it| delays_commits(it) && self.can_spare(it, desired.iter().copied(), now, timeouts))
        {
            desired.remove(slow);
        }
        let broker = |it: &Progress| it.peer.broker;
        let desired: Vec<i32> = desired.into_iter().map(broker).collect();
        (!self.in_isr().map(broker).eq(desired.iter().copied())).then_some(desired)
    }

    fn change_to(&self, followers: &[i32]) -> IsrChange {
        let members = self.followers.iter().map(|it| it.peer).filter(|it| followers.contains(&it.broker));
        IsrChange {
            leader: self.own.broker,
            leader_epoch: self.epoch,
            partition_epoch: self.partition_epoch,
            isr: [self.own].into_iter().chain(members).map(|it| (it.broker, it.incarnation)).collect(),
            flags_stale_elr: self.awaits_flag(),
        }
    }

    /// Returns the request that only raises the partition epoch.
    fn unchanged_isr(&self) -> IsrChange {
        self.change_to(&Vec::from_iter(self.in_isr().map(|it| it.peer.broker)))
    }

    /// Withdraws an ISR change that the controller rejected, by proposing the current, unchanged ISR in its place.
    ///
    /// Simply forgetting the change would be unsafe: it may have been sent more than once, and the controller could
    /// still accept a delayed copy. The new proposal bumps the partition epoch, which invalidates all copies. See rule
    /// R9 in `engine/docs/replication.md`.
    pub(super) fn withdraw(&mut self, rejected: &IsrChange) {
        if planted!(NoWithdraw) {
            return;
        }
        let withdrawal = self.unchanged_isr();
        let is_open = |request: &&mut PendingIsrChange| request.change == *rejected && *rejected != withdrawal;
        let Some(request) = self.request.as_mut().filter(is_open) else { return };
        *request = PendingIsrChange { change: withdrawal, next_at: Instant::default() };
        if planted!(DropPendingOnReject) {
            self.request = None;
            self.followers.iter_mut().for_each(|follower| follower.is_proposed = false);
        }
    }
}

#[cfg(test)]
mod tests;
