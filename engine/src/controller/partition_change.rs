//! Computes a partition's next ISR, ELR, leader and epochs.
//!
//! A replica is *electable* if it is in the ISR or the ELR (eligible leader replicas). Every partition update goes
//! through a [`PartitionChange`], so that the ELR, leader and epochs are derived from the ISR in the same record. This
//! implements replication R13 to R16 (fencing, registration, ELR, election), R22 (unclean election) and R23 (pending
//! removal).
//!
//! Invariant: except in an unclean election, a replica is electable only if it was electable before or the leader added
//! it to the ISR.

use crate::metadata::MetadataImage;
use crate::metadata::partitions::{NO_LEADER, PartitionState};

/// Returns true if the ISR has both fenced and unfenced members. The fenced ones are removed only once an unfenced one
/// proves to be alive. If all turn out to be down, all thus stay in the ISR and the first to return can lead (rule R23
/// of the replication model).
pub(super) fn has_pending_removal(image: &MetadataImage, state: &PartitionState) -> bool {
    let fenced = state.isr.iter().filter(|member| image.is_fenced(**member)).count();
    0 < fenced && fenced < state.isr.len()
}

/// A builder for a partition's next state.
pub(super) struct PartitionChange<'a> {
    /// The image, including the broker status changes that accompany this change.
    image: &'a MetadataImage,
    min_insync_replicas: Option<usize>,
    before: &'a PartitionState,
    after: PartitionState,
    /// The replicas that have all committed records.
    complete: Vec<i32>,
    /// The replica to elect if the current leader cannot continue.
    successor: Option<i32>,
    is_new_epoch_due: bool,
}

impl<'a> PartitionChange<'a> {
    /// Starts a change from the state `before`.
    pub(super) fn new(
        image: &'a MetadataImage,
        before: &'a PartitionState,
        min_insync_replicas: Option<usize>,
    ) -> PartitionChange<'a> {
        let (after, complete) = (before.clone(), before.electable().collect());
        PartitionChange {
            image,
            min_insync_replicas,
            before,
            after,
            complete,
            successor: None,
            is_new_epoch_due: false,
        }
    }

    /// Removes the fenced members from the ISR. `witness` is a member proven alive after they failed, and becomes
    /// leader if a new one is needed (rules R13 and R23 of the replication model).
    pub(super) fn remove_fenced(mut self, witness: i32) -> PartitionChange<'a> {
        assert!(
            self.after.isr.contains(&witness) && !self.image.is_fenced(witness),
            "removing fenced brokers from an ISR requires an unfenced member that remains"
        );
        self.after.isr.retain(|member| !self.image.is_fenced(*member));
        self.successor = Some(witness);
        self
    }

    /// Removes `broker` from the ISR and ELR, even if it is the last member. A replica that may have lost data must not
    /// win a clean election (rule R14 of the replication model).
    pub(super) fn revoke_eligibility(mut self, broker: i32) -> PartitionChange<'a> {
        self.complete.retain(|member| *member != broker);
        if planted!(EmptyLastIsrStays) && self.after.isr == [broker] {
            return self;
        }
        self.after.isr.retain(|member| *member != broker);
        self
    }

    /// Moves `broker` to the end of the replica list, so that an unclean election picks it last.
    pub(super) fn put_last(mut self, broker: i32) -> PartitionChange<'a> {
        self.after.replicas.sort_by_key(|replica| *replica == broker);
        self
    }

    /// Sets the ISR that the leader requested through AlterPartition (rule R9 of the replication model).
    pub(super) fn with_isr(mut self, isr: Vec<i32>) -> PartitionChange<'a> {
        self.after.isr = isr;
        self.with_new_partition_epoch()
    }

    /// Bumps the partition epoch even if nothing else changes, which invalidates AlterPartition requests in flight.
    pub(super) fn with_new_partition_epoch(mut self) -> PartitionChange<'a> {
        self.is_new_epoch_due = true;
        self
    }

    /// Makes `member`, which must be an unfenced ISR member, the leader (rule R16 of the replication model).
    pub(super) fn with_leader(mut self, member: i32) -> PartitionChange<'a> {
        assert!(self.after.isr.contains(&member) && !self.image.is_fenced(member), "R16");
        self.after.leader = member;
        self
    }

    /// Elects `replica` uncleanly: it becomes the only ISR member and the ELR is cleared (rule R22 of the replication
    /// model).
    pub(super) fn with_unclean_leader(mut self, replica: i32) -> PartitionChange<'a> {
        (self.after.isr, self.after.leader) = (vec![replica], replica);
        self.complete.clear();
        if planted!(UncleanUnmarked) {
            return self;
        }
        self.after.unclean_epoch = self.before.leader_epoch + 1;
        self
    }

    /// Starts a reassignment to the replicas in `target`, in that order. Replaces any reassignment in progress.
    pub(super) fn reassigned_to(mut self, target: &[i32]) -> PartitionChange<'a> {
        let PartitionState { replicas, adding, .. } = self.before;
        let is_new = |replica: &i32| !replicas.contains(replica) || adding.contains(replica);
        self.after.adding = target.iter().copied().filter(is_new).collect();
        self.after.removing = replicas.iter().copied().filter(|replica| !target.contains(replica)).collect();
        self.after.adding.sort_unstable();
        self.after.removing.sort_unstable();
        self.after.replicas = [target, &self.after.removing].concat();
        self
    }

    /// Cancels the reassignment and drops the replicas that it was adding.
    pub(super) fn cancel_reassignment(mut self) -> PartitionChange<'a> {
        self.end_reassignment(&self.before.adding);
        self
    }

    fn end_reassignment(&mut self, leaving: &[i32]) {
        for list in [&mut self.after.replicas, &mut self.after.isr, &mut self.complete] {
            list.retain(|replica| !leaving.contains(replica));
        }
        (self.after.adding, self.after.removing) = (Vec::new(), Vec::new());
        self.successor.take_if(|successor| leaving.contains(successor));
    }

    /// Returns true if the reassignment can complete: all added replicas are in the ISR and no ISR member is fenced. A
    /// failed replica that stays in the assignment does not block this, unless the replication factor shrinks, in which
    /// case all remaining replicas must be in sync.
    fn is_reassignment_done(&self) -> bool {
        let PartitionState { replicas, isr, adding, removing, .. } = &self.after;
        let in_isr = |list: &[i32]| list.iter().filter(|replica| isr.contains(replica)).count();
        let staying = isr.len() - in_isr(removing);
        let is_enough = removing.len() <= adding.len() || staying == replicas.len() - removing.len();
        let all_unfenced = isr.iter().all(|member| !self.image.is_fenced(*member));
        self.after.is_being_reassigned() && in_isr(adding) == adding.len() && is_enough && all_unfenced
    }

    /// Derives the ELR, leader and epochs and returns the new state, or `None` if nothing changed.
    pub(super) fn build(mut self) -> Option<PartitionState> {
        if self.is_reassignment_done() {
            self.end_reassignment(&self.after.removing.clone());
        }
        self.after.elr = self.elr();
        let leader = self.after.leader;
        let may_lead = !self.image.is_fenced(leader) || has_pending_removal(self.image, &self.after);
        if !(self.after.isr.contains(&leader) && may_lead) {
            self.elect();
        }
        let PartitionChange { image, before, mut after, is_new_epoch_due, .. } = self;
        let is_clean = after.unclean_epoch == before.unclean_epoch;
        assert!(
            is_clean || before.electable().all(|electable| image.is_fenced(electable)),
            "an unclean election was held although an ISR or ELR member is unfenced (model rule: replication \
             S10)"
        );
        // A removed replica deletes its log. Bump the leader epoch, so that the leader does not trust the replica's old
        // acknowledgements if it is added back.
        let has_lost_replica = before.replicas.iter().any(|replica| !after.replicas.contains(replica));
        after.leader_epoch += i32::from(after.leader != before.leader || has_lost_replica);
        if after.leader != before.leader {
            after.last_known_leader = if after.leader == NO_LEADER { before.leader } else { NO_LEADER };
        }
        assert!(
            after.electable().all(|electable| after.replicas.contains(&electable)),
            "ISR and ELR members are replicas of the partition"
        );
        assert!(after.elr.iter().all(|member| !after.isr.contains(member)), "the ISR and the ELR are disjoint");
        (is_new_epoch_due || after != *before)
            .then(|| PartitionState { partition_epoch: before.partition_epoch + 1, ..after })
    }

    /// Computes the eligible leader replicas (ELR): those outside the ISR that still have every committed record. They
    /// exist only while the ISR is below its minimum size, because nothing new is committed then (rule R15 of the
    /// replication model).
    fn elr(&self) -> Vec<i32> {
        let is_out = |member: &i32| !self.after.isr.contains(member) && self.complete.contains(member);
        let is_under_min_isr = self.after.isr.len() < self.after.effective_min_isr(self.min_insync_replicas);
        if planted!(StaleElr) && !is_under_min_isr {
            return self.before.elr.iter().copied().filter(is_out).collect();
        }
        match is_under_min_isr {
            true => self.after.replicas.iter().copied().filter(is_out).collect(),
            false => Vec::new(),
        }
    }

    /// Elects a leader: an unfenced ISR member if possible, otherwise an unfenced ELR member (rule R16 of the
    /// replication model).
    fn elect(&mut self) {
        let first_unfenced = |candidates: &[i32]| {
            let mut replicas = self.after.replicas.iter().copied();
            replicas.find(|replica| candidates.contains(replica) && !self.image.is_fenced(*replica))
        };
        let from_isr = self.successor.or_else(|| first_unfenced(&self.after.isr));
        let mut from_elr = first_unfenced(&self.after.elr).filter(|_| from_isr.is_none());
        if planted!(ElrNeverElected) {
            from_elr = None;
        }
        if planted!(UncleanDespiteElr)
            && from_elr.is_some()
            && let Some(replica) = first_unfenced(&self.after.replicas)
            && !self.after.elr.contains(&replica)
        {
            (self.after.isr, self.after.elr, self.after.leader) = (vec![replica], Vec::new(), replica);
            return self.after.unclean_epoch = self.before.leader_epoch + 1;
        }
        self.after.leader = from_isr.or(from_elr).unwrap_or(NO_LEADER);
        if let Some(member) = from_elr {
            self.after.isr = vec![member];
            self.after.elr = self.elr();
        }
    }
}
