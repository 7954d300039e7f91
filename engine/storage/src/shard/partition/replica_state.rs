//! The replication state that a partition embeds.
//!
//! A partition reads this state to decide what clients may append and see. Only the services in `replicas` change it.

mod acknowledged;
pub(in crate::shard) mod follower_link;
pub(in crate::shard) mod lease;

use std::rc::Rc;

use acknowledged::AcknowledgedRecords;
use engine_metadata::partitions::IsrChange;
use engine_replication::message::StopStep;
use engine_replication::{BrokerIncarnation, LogView, Replica, ReplicatedEnds, ReplicationTimeouts, WriteMode};
use engine_runtime::io::{Instant, Io};
use follower_link::FollowerLink;
use lease::LeaseState;

use super::link::{LeaderLink, Link};
use crate::log::Log;

/// The replication state of one partition.
pub(in crate::shard) struct Replicated {
    replica: Replica,
    lease: Rc<LeaseState>,
    /// True if the metadata lists this broker as a replica of the partition.
    ///
    /// False after the partition is reassigned to other brokers. This broker then keeps an empty log for it until the
    /// topic is deleted. If the log were removed and later recreated, crash recovery would replay old write-ahead log
    /// entries into the new log. The broker keeps its slot too, so a returning replica finds this log.
    is_assigned: bool,
    /// True while a background task truncates or resets this follower's log, until that change is durable in a
    /// checkpoint. Meanwhile, the replica applies neither appends nor metadata updates.
    is_resetting: bool,
    /// The replication connection to each of the partition's followers. Used only while this replica is the leader.
    followers: Vec<FollowerLink>,
    /// On a leader, the size of the ISR.
    isr_size: Option<u64>,
    /// The connection on which this follower last received an append from the partition's leader, if any.
    leader_link: Option<Rc<LeaderLink>>,
    /// On a follower, the high watermark last reported by the leader.
    leader_high_watermark: i64,
    /// The state that the partition's watchers have seen.
    readability: Option<Readability>,
    /// Since when the producers have been paused, as of the last [`Replicated::update_pause`].
    pub(in crate::shard) paused_since: Option<Instant>,
    pub(in crate::shard) acknowledged: AcknowledgedRecords,
}

/// The parts of a replica's state that decide whether a consumer's read fails.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Readability {
    leader_epoch: i32,
    is_assigned: bool,
    is_readable: bool,
    has_offsets: bool,
}

impl Replicated {
    /// Creates the state of an assigned replica that has no links yet.
    pub(in crate::shard) fn new(replica: Replica, lease: Rc<LeaseState>) -> Replicated {
        Replicated {
            replica,
            lease,
            is_assigned: true,
            is_resetting: false,
            followers: Vec::new(),
            isr_size: None,
            leader_link: None,
            leader_high_watermark: 0,
            readability: None,
            paused_since: None,
            acknowledged: AcknowledgedRecords::default(),
        }
    }

    /// Returns true if this replica is the leader and has had contact with the cluster recently enough to be sure that
    /// it has not been replaced.
    pub(in crate::shard) fn is_active_leader(&self) -> bool {
        self.lease.covers(&self.replica)
    }

    /// Returns true if this follower may serve committed records to consumers (KIP-392). Both of these must hold:
    ///
    /// - It is in the ISR or is an eligible leader replica. Other followers may lag far behind or still hold deleted
    ///   records.
    /// - Its high watermark is past all offsets that compaction has removed. Otherwise, a consumer could read a key's
    ///   old value without the tombstone that deletes it.
    ///
    /// The second condition is rule K7 of the compaction model in `engine/model`.
    pub(super) fn serves_follower_reads(&self, log: &Log) -> bool {
        let is_eligible = self.has_usable_log() && self.replica.is_electable_follower();
        if planted!(ServesBelowHoles) {
            return is_eligible;
        }
        is_eligible && log.committed_end() >= log.bounds().holes
    }

    /// Returns true if this broker is in contact with the controller, meaning that the controller recently acknowledged
    /// its heartbeat. The broker's metadata is then considered current.
    pub(in crate::shard) fn has_controller(&self) -> bool {
        self.lease.has_controller()
    }

    pub(in crate::shard) fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(in crate::shard) fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// Calls [`Replica::advance_handover`] with this broker's lease.
    pub(in crate::shard) fn advance_handover(
        &mut self,
        now: Instant,
        log: &Log,
        timeouts: ReplicationTimeouts,
    ) -> Option<IsrChange> {
        self.replica.advance_handover(now, &self.lease.contacts(), view(log), timeouts)
    }

    /// Calls [`Replica::replicated_ends`] with this broker's lease.
    pub(in crate::shard) fn replicated_ends(&self, now: Instant, log: LogView<'_>) -> Option<ReplicatedEnds> {
        self.replica.replicated_ends(now, &self.lease.contacts(), log)
    }

    /// Returns the treatment of a batch with `acks` of 1 or -1. The result is never [`WriteMode::AwaitsController`].
    #[inline]
    pub(in crate::shard) fn write_mode(&self, acks: i16) -> WriteMode {
        match self.replica.write_mode(acks) {
            WriteMode::AwaitsController if self.has_controller() => WriteMode::Paused,
            WriteMode::AwaitsController => WriteMode::Rejected,
            mode => mode,
        }
    }

    /// Calls [`Replica::on_stop_notice`] with this broker's lease.
    pub(in crate::shard) fn on_stop_notice(
        &mut self,
        now: Instant,
        from: BrokerIncarnation,
        step: StopStep,
        log: LogView<'_>,
    ) -> bool {
        self.replica.on_stop_notice(now, &self.lease.contacts(), from, step, log)
    }

    /// Notes the start or the end of a pause of the producers. Returns true for the end.
    pub(in crate::shard) fn update_pause(&mut self, io: &Io) -> bool {
        if !self.replica.is_pausing() {
            return self.paused_since.take().is_some();
        }
        self.paused_since.get_or_insert_with(|| io.now());
        false
    }

    /// Returns the number of offsets by which this follower trails the leader's high watermark; 0 on a leader.
    pub(in crate::shard) fn lag(&self, log: &Log) -> i64 {
        if self.replica.is_leader() { 0 } else { (self.leader_high_watermark - log.log_end_offset()).max(0) }
    }

    pub(in crate::shard) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    pub(in crate::shard) fn is_assigned(&self) -> bool {
        self.is_assigned
    }

    pub(in crate::shard) fn set_assigned(&mut self, is_assigned: bool) {
        self.is_assigned = is_assigned;
    }

    pub(in crate::shard) fn is_resetting(&self) -> bool {
        self.is_resetting
    }

    pub(in crate::shard) fn set_resetting(&mut self, is_resetting: bool) {
        self.is_resetting = is_resetting;
    }

    /// Returns true if the replica is assigned, and its log is not being truncated or emptied.
    pub(in crate::shard) fn has_usable_log(&self) -> bool {
        self.is_assigned && !self.is_resetting
    }

    pub(in crate::shard) fn followers(&self) -> &[FollowerLink] {
        &self.followers
    }

    /// Returns the follower to which this leader sends the partition over `link`.
    pub(in crate::shard) fn follower_on(&self, link: &Link) -> Option<&FollowerLink> {
        self.followers.iter().find(|follower| std::ptr::eq(&*follower.link, link))
    }

    /// Tells the replica which followers' links are down, and which followers' brokers are receiving a backlog.
    pub(in crate::shard) fn update_links(&mut self, now: Instant) {
        self.replica
            .set_links_down(|broker| self.followers.iter().any(|it| it.link.broker == broker && !it.link.is_up()));
        let is_copying = |link: &Link, broker| link.broker == broker && now < link.copies_backlog_until.get();
        self.replica.set_copying_backlogs(|broker| self.followers.iter().any(|it| is_copying(&it.link, broker)));
    }

    pub(in crate::shard) fn set_followers(&mut self, followers: Vec<FollowerLink>) {
        self.followers = followers;
    }

    /// Notes the size of the ISR. Returns the previous size if this replica was the leader then and still is.
    pub(in crate::shard) fn replace_isr_size(&mut self, size: u64) -> Option<u64> {
        let is_leader = self.replica.is_leader();
        std::mem::replace(&mut self.isr_size, is_leader.then_some(size)).filter(|_| is_leader)
    }

    /// Notes that an append with `high_watermark` has arrived on `link`. Ignores a broker that is not the leader.
    pub(in crate::shard) fn note_append(&mut self, link: &Rc<LeaderLink>, high_watermark: i64) {
        if self.replica.leader() == Some(link.broker()) {
            self.leader_link = Some(link.clone());
            self.leader_high_watermark = high_watermark;
        }
    }

    /// On a follower, reports the durable records of `log` to the leader, unless the leader knows them already.
    pub(in crate::shard) fn acknowledge(&mut self, log: &Log) {
        if let Some(link) = self.leader_link.as_ref().filter(|link| Some(link.broker()) == self.replica.leader())
            && !self.is_resetting
            && let Some((_, response)) = self.replica.acknowledge(view(log))
        {
            link.response(log.id, response);
        }
    }

    /// Records the present [`Readability`], of which the partition supplies two parts. Returns true if it has changed.
    pub(in crate::shard) fn update_readability(&mut self, is_readable: bool, has_offsets: bool) -> bool {
        let leader_epoch = self.replica.epoch();
        let now = Readability { leader_epoch, is_assigned: self.is_assigned, is_readable, has_offsets };
        self.readability.replace(now) != Some(now)
    }
}

/// Returns the offsets and epochs of `log` that the replication state machine needs.
pub(in crate::shard) fn view(log: &Log) -> LogView<'_> {
    LogView {
        start: log.log_start_offset(),
        end: log.log_end_offset(),
        durable_end: log.durable_end_offset(),
        epochs: log.leader_epochs(),
        bounds: log.bounds(),
    }
}
