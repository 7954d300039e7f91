//! Becoming the leader of a partition, resigning, and what the current role permits.

use engine_replication::WriteMode;
use wire::protocol::ErrorCode;

use super::Partition;
use super::mirroring::MirrorRole;

impl Partition {
    /// Makes this replica the leader for `epoch`.
    pub(crate) fn become_leader(&mut self, epoch: i32) {
        assert!(epoch >= self.role.epoch, "{}: the leader epoch must not decrease", self.name);
        let is_change = self.epoch_if_leader() != Some(epoch);
        let is_elected = is_change && !self.continues_in(epoch);
        (self.role.epoch, self.role.is_leader) = (epoch, true);
        let mut log = self.log.borrow_mut();
        let end = log.log_end_offset();
        log.epochs().assign(epoch, end);
        if is_elected {
            self.role.first_epoch = epoch;
            self.role.first_offset = end;
        }
        if is_elected && let Some(replicated) = &mut self.replicated {
            self.role.verifications.invalidate_all();
            self.role.rejections.on_elected(end);
            replicated.acknowledged.on_elected(end);
        }
        self.mirror.iter_mut().for_each(|mirror| **mirror = MirrorRole::new(mirror.seal, &log));
        // A mirror copies lost markers from its source again.
        self.has_lost_markers = !self.is_mirroring() && !log.tiers().open_below_remote_end().is_empty();
        if planted!(LostMarkerNotRestored) {
            self.has_lost_markers = false;
        }
        if is_change || self.has_lost_markers {
            log.watchers.mark_all();
        }
    }

    /// Makes the leader of a single node begin again, after its log has got its batches from the journal.
    pub(in crate::shard) fn lead_replayed_log(&mut self) {
        let Some(epoch) = self.epoch_if_leader() else { return };
        self.role.first_offset = self.log.borrow().log_end_offset();
        self.become_leader(epoch);
    }

    /// Returns true if this replica leads the epoch directly before `epoch`, so that no other broker has led in between.
    pub(in crate::shard) fn continues_in(&self, epoch: i32) -> bool {
        self.epoch_if_leader() == Some(epoch - 1)
    }

    /// Returns true if this replica has been the only leader from `epoch` on.
    pub(in crate::shard) fn leads_since(&self, epoch: i32) -> bool {
        self.role.is_leader && self.role.first_epoch <= epoch
    }

    /// Returns the treatment of a produced batch. A handover does not pause `acks=0`: such a producer would not
    /// send the batch to the successor, whereas replication may still deliver it.
    #[inline]
    pub(in crate::shard) fn write_mode(&self, acks: i16) -> WriteMode {
        self.replicated.as_ref().filter(|_| acks != 0).map_or(WriteMode::Normal, |it| it.write_mode(acks))
    }

    /// Ends this replica's leadership and fails waiting requests with `NOT_LEADER_OR_FOLLOWER`.
    ///
    /// Also drops all verification guards, the tokens that let a producer open a transaction (KIP-890). A follower does
    /// not invalidate guards when transactions end. If this replica kept them, it could accept a stale one after
    /// becoming leader again.
    pub(in crate::shard) fn resign(&mut self) {
        if let Some(replicated) = self.replicated.as_mut().filter(|_| self.role.is_leader) {
            let log = self.log.borrow();
            replicated.acknowledged.on_resigned(log.committed_end(), self.role.acknowledged_end(&log));
        }
        self.close(ErrorCode::NotLeaderOrFollower);
        self.role.verifications.invalidate_all();
        self.role.is_leader = false;
    }

    /// Returns the leader epoch if this replica is the leader.
    pub(crate) fn epoch_if_leader(&self) -> Option<i32> {
        self.role.is_leader.then_some(self.role.epoch)
    }

    /// Returns true if this replica is the leader and can be sure that no other leader has been elected in the
    /// meantime.
    pub(crate) fn is_active_leader(&self) -> bool {
        self.role.is_leader && !self.has_lost_markers && self.replicated.as_ref().is_none_or(|it| it.is_active_leader())
    }

    /// Returns the current leader epoch, or `None` if this replica may serve reads neither as leader nor as follower.
    pub(in crate::shard) fn epoch_if_readable(&self) -> Option<i32> {
        let follower = || self.replicated.as_ref().filter(|it| it.serves_follower_reads(&self.log.borrow()));
        self.epoch_if_leader().or_else(|| follower().map(|it| it.replica().epoch()))
    }

    /// Returns true if this replica may tell a consumer that it has reached the end of the log. A replica that has lost
    /// contact with the cluster must not: a new leader may have more records, and the consumer would keep polling this
    /// replica forever.
    pub(in crate::shard) fn can_report_end(&self) -> bool {
        if self.role.is_leader {
            self.is_active_leader()
        } else {
            self.replicated.as_ref().is_some_and(|it| it.has_controller())
        }
    }

    /// Returns true if the ISR satisfies `min.insync.replicas`, so that records can be committed.
    pub(crate) fn has_enough_replicas(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.replica().has_enough_replicas())
    }

    /// Returns true if this broker is an assigned replica; false if the partition was reassigned away.
    pub(crate) fn is_assigned(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.is_assigned())
    }

    /// Returns the epoch in which this replica is, or last was, the leader.
    pub(crate) fn leader_epoch(&self) -> i32 {
        self.role.epoch
    }
}
