//! Who holds a partition, and what its leader may ask to have changed of that.
//!
//! A *seat* is a place in the ISR or the ELR. The invariant (S4 of the model `replication`): whoever has one has every committed
//! record on stable storage.

use super::min_isr::default_min_isr;
use crate::protocol::Uuid;

/// In the place of a broker's id: nobody.
pub const NO_LEADER: i32 = -1;
/// In the place of an epoch: there has been none.
pub const NO_EPOCH: i32 = -1;

/// Who holds a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionState {
    /// The leading broker, or [`NO_LEADER`].
    pub leader: i32,
    /// Grows with each new leader, and when there is none any more; never goes back for one topic id.
    pub leader_epoch: i32,
    /// Grows with each change of this record.
    pub partition_epoch: i32,
    /// The brokers that hold it, the preferred leader first.
    pub replicas: Vec<i32>,
    /// Those of them that are in sync: nothing is committed without them. If all are fenced, they stay.
    pub isr: Vec<i32>,
    /// Eligible leader replicas (KIP-966): those that have left the ISR since nothing can be committed any more.
    pub elr: Vec<i32>,
    /// Replicas that a reassignment brings.
    pub adding: Vec<i32>,
    /// Replicas that it takes away when it is complete.
    pub removing: Vec<i32>,
    /// The last leader epoch that began with a leader without a seat (R22), or [`NO_EPOCH`].
    pub unclean_epoch: i32,
    /// Who led last while nobody does, else [`NO_LEADER`]. It is only shown.
    pub last_known_leader: i32,
}

impl PartitionState {
    /// That of a new partition, which the first of `isr` leads.
    ///
    /// # Panics
    /// If `isr` is empty.
    pub fn new(replicas: Vec<i32>, isr: Vec<i32>) -> PartitionState {
        PartitionState { leader: isr[0], leader_epoch: 0, partition_epoch: 0, replicas, isr, ..PartitionState::NOBODYS }
    }

    /// What is in the fields that say nothing.
    pub(super) const NOBODYS: PartitionState = PartitionState {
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
    };

    /// The members of the ISR, then those of the ELR.
    pub fn seats(&self) -> impl Iterator<Item = i32> {
        self.isr.iter().chain(&self.elr).copied()
    }

    /// Whether a reassignment is under way.
    pub fn is_being_reassigned(&self) -> bool {
        !self.adding.is_empty() || !self.removing.is_empty()
    }

    /// The smallest ISR that can commit records, given the topic's configured `min.insync.replicas`.
    ///
    /// Replicas that a reassignment is still adding do not count towards the default. Otherwise growing from one
    /// replica to three would block writes until a new replica had caught up.
    pub fn effective_min_isr(&self, min_insync_replicas: Option<usize>) -> usize {
        let default = || default_min_isr(self.replicas.len().saturating_sub(self.adding.len()));
        min_insync_replicas.unwrap_or_else(default).min(self.replicas.len())
    }
}

/// What a voter that goes on alone adds to all epochs: more than the lost voters can have given out unseen.
pub(crate) const EPOCH_LEAP: i32 = 1 << 20;

/// The ISR that a leader asks for (AlterPartition, rule R9). If it is the one that there is, it withdraws all earlier requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsrChange {
    /// Who asks.
    pub leader: i32,
    /// The epoch in which it leads.
    pub leader_epoch: i32,
    /// The state that it knows.
    pub partition_epoch: i32,
    /// Each member, with the incarnation that the leader knows to be in sync (KIP-903).
    pub isr: Vec<(i32, Uuid)>,
}

impl IsrChange {
    /// A list without the leader names who is to lead instead, and changes no ISR (rule R24 of the model `replication`).
    pub fn successor(&self) -> Option<i32> {
        self.isr
            .first()
            .map(|(member, _)| *member)
            .filter(|_| self.isr.iter().all(|(member, _)| *member != self.leader))
    }
}
