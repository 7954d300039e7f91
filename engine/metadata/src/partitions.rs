//! A partition's replica and leader state, and the ISR changes that its leader can request.
//!
//! A replica is *electable* if it is in the ISR or among the eligible leader replicas (ELR, KIP-966). Invariant: every
//! electable replica has all committed records on stable storage. The formal replication model checks this as property
//! S4.

use engine_runtime::link::field::fields;
use wire::protocol::Uuid;

use crate::elections::{Contest, LogEndReport};
use crate::min_isr::default_min_isr;

/// The leader id of a partition that has no leader.
pub const NO_LEADER: i32 = -1;
/// The epoch value that means "none".
pub const NO_EPOCH: i32 = -1;

/// A partition's replicas, leader, ISR and epochs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionState {
    /// The leader's broker id, or [`NO_LEADER`].
    pub leader: i32,
    /// Increases when the leader changes, also to none, and when a replica is removed. Never decreases for a given
    /// topic id.
    pub leader_epoch: i32,
    /// Increases with every change of this state.
    pub partition_epoch: i32,
    /// The ids of the brokers that host the partition, preferred leader first.
    pub replicas: Vec<i32>,
    /// The broker ids of the in-sync replicas. A record is committed only when all of them have it. If all these
    /// brokers are fenced, they remain listed instead of leaving the ISR empty.
    pub isr: Vec<i32>,
    /// The eligible leader replicas (KIP-966): replicas outside the ISR that can still be elected safely. They have
    /// every committed record, because the ISR has been too small to commit anything ever since they left it.
    pub elr: Vec<i32>,
    /// The replicas being added by a reassignment.
    pub adding: Vec<i32>,
    /// The replicas to remove when the reassignment completes.
    pub removing: Vec<i32>,
    /// The leader epoch of the last unclean election, or [`NO_EPOCH`] if there was none. Such an election can lose
    /// committed records, so high watermarks from earlier epochs are invalid.
    ///
    /// The formal replication model states this as rule R22.
    pub unclean_epoch: i32,
    /// The previous leader while the partition has none, otherwise [`NO_LEADER`]. Informational only.
    pub last_known_leader: i32,
    /// True if the replicas in `adding` do not raise the minimum ISR size, even where `min.insync.replicas` exceeds the
    /// old replication factor. Operations set this.
    pub keeps_min_isr: bool,
    /// The id and the *slot* of every broker that is or has been a replica, or that has a log of the partition for
    /// another reason. The broker's log is on the shard `slot % shards`. An entry never changes, and stays until the
    /// topic is deleted.
    pub slots: Vec<(i32, u32)>,
    /// The ISR member to which the leader should [hand over](super::handovers). The frozen encoding of this type omits
    /// it, so the metadata log has it in a [`Nomination`](super::MetadataRecord::Nomination).
    pub successor: Option<i32>,
    /// The ELR members that have restarted, each with its *mark*: the log end offset that it recovered. Such a replica
    /// has all committed records, but may have lost some that `durability=relaxed` has acknowledged (relaxed E4). The
    /// metadata log has this field in a [`Marks`](super::MetadataRecord::Marks) record.
    pub marks: Vec<(i32, i64)>,
    /// True if the leader may have acknowledged records with `acks=1` that the ELR members miss. They then win no clean
    /// election, so the partition waits for its last ISR member (stopping G4). The metadata log has this field and the
    /// next two in an [`Election`](super::MetadataRecord::Election) record.
    pub has_stale_elr: bool,
    /// Set while the partition has no leader because it waits for `log_ends`.
    pub contest: Option<Contest>,
    /// The reports of the replicas since the partition last had a leader. Read them with
    /// [`MetadataImage::log_end`](super::MetadataImage::log_end), which omits outdated ones.
    pub log_ends: Vec<LogEndReport>,
}
fields!(PartitionState {
    leader,
    leader_epoch,
    partition_epoch,
    replicas,
    isr,
    elr,
    adding,
    removing,
    unclean_epoch,
    last_known_leader,
    keeps_min_isr,
    slots
} omitted { successor, marks, has_stale_elr, contest, log_ends });

impl PartitionState {
    /// Creates the state of a new partition, led by the first member of `isr`. Its replicas have no slots yet.
    ///
    /// # Panics
    /// If `isr` is empty.
    pub fn new(replicas: Vec<i32>, isr: Vec<i32>) -> PartitionState {
        PartitionState {
            leader: isr[0],
            leader_epoch: 0,
            partition_epoch: 0,
            replicas,
            isr,
            ..PartitionState::UNASSIGNED
        }
    }

    /// An empty partition state, with no leader, epochs or replicas. Used with struct update syntax to fill in the
    /// remaining fields.
    pub(super) const UNASSIGNED: PartitionState = PartitionState {
        leader: NO_LEADER,
        leader_epoch: NO_EPOCH,
        partition_epoch: NO_EPOCH,
        replicas: Vec::new(),
        isr: Vec::new(),
        elr: Vec::new(),
        adding: Vec::new(),
        removing: Vec::new(),
        unclean_epoch: NO_EPOCH,
        last_known_leader: NO_LEADER,
        keeps_min_isr: false,
        slots: Vec::new(),
        successor: None,
        marks: Vec::new(),
        has_stale_elr: false,
        contest: None,
        log_ends: Vec::new(),
    };

    /// Returns the slot of `broker`, or `None` if the broker has no log of the partition.
    #[inline]
    pub fn slot(&self, broker: i32) -> Option<u32> {
        self.slots.iter().find(|(id, _)| *id == broker).map(|(_, slot)| *slot)
    }

    /// Returns the shard to which requests for the partition go on `broker`, which has `shards` shards. Without a slot
    /// that is shard 0, which rejects them like any shard without the partition.
    #[inline]
    pub fn shard_on(&self, broker: i32, shards: usize) -> usize {
        self.slot(broker).and_then(|slot| slot.checked_rem(shards as u32)).unwrap_or(0) as usize
    }

    /// Returns the replicas that can be elected without data loss: the ISR members, then the ELR members.
    #[inline]
    pub fn electable(&self) -> impl Iterator<Item = i32> {
        self.isr.iter().chain(&self.elr).copied()
    }

    /// Returns the [mark](PartitionState::marks) of `broker`, or `None` if it has none.
    #[inline]
    pub fn mark(&self, broker: i32) -> Option<i64> {
        self.marks.iter().find(|(id, _)| *id == broker).map(|(_, offset)| *offset)
    }

    /// Returns true if `broker` is an ELR member that has every acknowledged record, so that it can lead at once. A
    /// marked replica may have lost some (relaxed E6), and a stale ELR has not received some (stopping G4).
    pub fn can_lead_from_elr(&self, broker: i32) -> bool {
        self.elr.contains(&broker) && self.mark(broker).is_none() && !self.has_stale_elr
    }

    /// Returns true if one of the fields of an [`Election`](super::MetadataRecord::Election) record is set.
    pub fn has_election_record(&self) -> bool {
        self.has_stale_elr || self.contest.is_some() || !self.log_ends.is_empty()
    }

    /// Returns true if a reassignment is in progress.
    #[inline]
    pub fn is_being_reassigned(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }

    /// Returns the number of replicas, without those that a reassignment is adding.
    #[inline]
    pub fn replication_factor(&self) -> usize {
        self.replicas.len().saturating_sub(self.adding.len())
    }

    /// Returns true if a replica is outside the ISR, other than one that a reassignment is adding.
    #[inline]
    pub fn is_under_replicated(&self) -> bool {
        is_under_replicated(&self.replicas, &self.isr, &self.adding)
    }

    /// Returns true if `broker` is a replica that has yet to join the ISR. A replica that a reassignment is adding
    /// does not count. One that it is removing does, because the partition depends on it until the reassignment ends.
    #[inline]
    pub fn is_catching_up(&self, broker: i32) -> bool {
        self.replicas.contains(&broker) && !self.isr.contains(&broker) && !self.adding.contains(&broker)
    }

    /// Returns the smallest ISR size at which records can be committed, given the topic's configured
    /// `min.insync.replicas`.
    ///
    /// If that config is unset, the minimum is 2 for a partition with three or more replicas, and 1 otherwise. Replicas
    /// that a reassignment is still adding do not count. If they did, growing from one replica to three would block
    /// writes until a new replica had caught up. A configured minimum is capped at the number of replicas; see
    /// [`PartitionState::keeps_min_isr`].
    #[inline]
    pub fn effective_min_isr(&self, min_insync_replicas: Option<usize>) -> usize {
        let old_replicas = self.replication_factor();
        let max = if self.keeps_min_isr { old_replicas } else { self.replicas.len() };
        min_insync_replicas.unwrap_or_else(|| default_min_isr(old_replicas)).min(max)
    }
}

/// [`PartitionState::is_under_replicated`] for a client, which has only the lists of broker ids.
#[inline]
pub fn is_under_replicated(replicas: &[i32], isr: &[i32], adding: &[i32]) -> bool {
    replicas.iter().any(|replica| !isr.contains(replica) && !adding.contains(replica))
}

/// The amount added to all epochs by `force-standalone`, the recovery command for a lost controller quorum. The lost
/// controllers may have issued epochs that the surviving node never saw, and this jump makes the new epochs higher than
/// any of those.
pub const UNSAFE_RECOVERY_EPOCH_BUMP: i32 = 1 << 20;

/// A leader's request for a new ISR, like Kafka's AlterPartition.
///
/// The controller accepts the request only if its leader epoch and partition epoch are current. The formal replication
/// model states this as rule R9.
///
/// A leader can cancel its pending requests by requesting the unchanged ISR. That advances the partition epoch, which
/// makes the other requests stale.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrChange {
    /// The broker id of the requesting leader.
    pub leader: i32,
    /// The leader epoch of the requesting leader.
    pub leader_epoch: i32,
    /// The partition epoch that the request is based on.
    pub partition_epoch: i32,
    /// The proposed ISR, as pairs of broker id and incarnation id. The incarnation id identifies the broker process
    /// that the leader saw in sync. It lets the controller reject a broker that has restarted since (KIP-903).
    pub isr: Vec<(i32, Uuid)>,
    /// True if the controller should set [`PartitionState::has_stale_elr`].
    pub flags_stale_elr: bool,
}
fields!(IsrChange {
    leader,
    leader_epoch,
    partition_epoch,
    isr,
    #[since(V4)]
    flags_stale_elr
});

impl IsrChange {
    /// Returns the broker that the leader wants to hand leadership to, or `None` if this is an ordinary ISR change.
    ///
    /// A leader asks for the election of a successor by omitting itself from `isr`. The first broker listed is the
    /// proposed leader, and the actual ISR stays unchanged unless that broker is in the ELR. The formal replication
    /// model states this as rule R24. A leader that is cut off lists all candidates, and the newest log wins from level 4.
    #[inline]
    pub fn successor(&self) -> Option<i32> {
        self.isr
            .first()
            .map(|(member, _)| *member)
            .filter(|_| self.isr.iter().all(|(member, _)| *member != self.leader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_is_being_removed_must_catch_up() {
        let unchanged = PartitionState::new(vec![1, 2, 4, 3], vec![1, 2]);
        let moving = PartitionState { adding: vec![4], removing: vec![3], ..unchanged };
        // Until broker 3 is back, the stop of broker 1 or 2 would block writes.
        assert_eq!(moving.effective_min_isr(None), moving.isr.len());
        assert_eq!(Vec::from_iter((1..=5).filter(|broker| moving.is_catching_up(*broker))), [3]);
    }
}
