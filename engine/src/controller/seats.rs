//! Who has a seat in a partition, and who leads it: rules R13 to R16, R22 and R23 of the model `replication`.
//!
//! Every change of a partition goes through a [`Change`], so that ELR, leader and epochs follow from the ISR in the same record.
//! The invariant: a seat is only ever given to who had one, or whom the leader has asked for, but by an unclean election.

use crate::metadata::MetadataImage;
use crate::metadata::partitions::{NO_LEADER, PartitionState};

/// Whether a fenced member of the ISR stands beside an unfenced one (R23). Nobody knows yet whether that one lives: if not, both
/// keep their seats, and whoever returns leads.
pub(super) fn is_pending(image: &MetadataImage, state: &PartitionState) -> bool {
    let fenced = state.isr.iter().filter(|member| image.is_fenced(**member)).count();
    0 < fenced && fenced < state.isr.len()
}

/// A partition's next state, while it is being decided.
pub(super) struct Change<'a> {
    /// Has the brokers as they are after it.
    image: &'a MetadataImage,
    min_insync_replicas: Option<usize>,
    before: &'a PartitionState,
    after: PartitionState,
    /// Those that have all that is committed, and keep it.
    complete: Vec<i32>,
    /// Who is to lead if the leader cannot.
    successor: Option<i32>,
    is_new_epoch_due: bool,
}

impl<'a> Change<'a> {
    /// Nothing is changed yet.
    pub(super) fn of(
        image: &'a MetadataImage,
        before: &'a PartitionState,
        min_insync_replicas: Option<usize>,
    ) -> Change<'a> {
        let (after, complete) = (before.clone(), before.seats().collect());
        Change { image, min_insync_replicas, before, after, complete, successor: None, is_new_epoch_due: false }
    }

    /// R13, R23: the fenced leave the ISR, for this member is known to have outlived them.
    pub(super) fn settle(mut self, witness: i32) -> Change<'a> {
        assert!(self.after.isr.contains(&witness) && !self.image.is_fenced(witness), "an unfenced member is left");
        self.after.isr.retain(|member| !self.image.is_fenced(*member));
        self.successor = Some(witness);
        self
    }

    /// R14: the broker may lack what it had. It loses its seat, be it the last one.
    pub(super) fn unseat(mut self, broker: i32) -> Change<'a> {
        self.complete.retain(|member| *member != broker);
        if planted!(BlankLastIsrStays) && self.after.isr == [broker] {
            return self;
        }
        self.after.isr.retain(|member| *member != broker);
        self
    }

    /// An unclean election takes the first replica that it can: this one is to be the last.
    pub(super) fn put_last(mut self, broker: i32) -> Change<'a> {
        self.after.replicas.sort_by_key(|replica| *replica == broker);
        self
    }

    /// R9: the ISR that the leader has asked for.
    pub(super) fn with_isr(mut self, isr: Vec<i32>) -> Change<'a> {
        self.after.isr = isr;
        self.with_new_partition_epoch()
    }

    /// What leaders have asked on the state before is void, also if nothing else changes.
    pub(super) fn with_new_partition_epoch(mut self) -> Change<'a> {
        self.is_new_epoch_due = true;
        self
    }

    /// R16: another member of the ISR leads.
    pub(super) fn led_by(mut self, member: i32) -> Change<'a> {
        assert!(self.after.isr.contains(&member) && !self.image.is_fenced(member), "R16");
        self.after.leader = member;
        self
    }

    /// R22: a replica without a seat leads, and all seats are void.
    pub(super) fn led_uncleanly_by(mut self, replica: i32) -> Change<'a> {
        (self.after.isr, self.after.leader) = (vec![replica], replica);
        self.complete.clear();
        if planted!(UncleanUnmarked) {
            return self;
        }
        self.after.unclean_epoch = self.before.leader_epoch + 1;
        self
    }

    /// The partition is to be on these brokers, in this order. That replaces a reassignment that is under way.
    pub(super) fn reassigned_to(mut self, target: &[i32]) -> Change<'a> {
        let PartitionState { replicas, adding, .. } = self.before;
        let is_new = |replica: &i32| !replicas.contains(replica) || adding.contains(replica);
        self.after.adding = target.iter().copied().filter(is_new).collect();
        self.after.removing = replicas.iter().copied().filter(|replica| !target.contains(replica)).collect();
        self.after.adding.sort_unstable();
        self.after.removing.sort_unstable();
        self.after.replicas = [target, &self.after.removing].concat();
        self
    }

    /// The reassignment is taken back: who was to be added goes.
    pub(super) fn not_reassigned(mut self) -> Change<'a> {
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

    /// Whether all that are added are in sync, and the ISR gets no smaller than it was without them. So a replica that is dead and
    /// stays does not hold it up. Where fewer replicas are left, all of them are needed.
    fn is_reassignment_done(&self) -> bool {
        let PartitionState { replicas, isr, adding, removing, .. } = &self.after;
        let in_isr = |list: &[i32]| list.iter().filter(|replica| isr.contains(replica)).count();
        let staying = isr.len() - in_isr(removing);
        let is_enough = removing.len() <= adding.len() || staying == replicas.len() - removing.len();
        let is_sound = isr.iter().all(|member| !self.image.is_fenced(*member));
        self.after.is_being_reassigned() && in_isr(adding) == adding.len() && is_enough && is_sound
    }

    /// The next state; `None` if it is what it was.
    pub(super) fn conclude(mut self) -> Option<PartitionState> {
        if self.is_reassignment_done() {
            self.end_reassignment(&self.after.removing.clone());
        }
        self.after.elr = self.elr();
        let leader = self.after.leader;
        let may_lead = !self.image.is_fenced(leader) || is_pending(self.image, &self.after);
        if !(self.after.isr.contains(&leader) && may_lead) {
            self.elect();
        }
        let Change { image, before, mut after, is_new_epoch_due, .. } = self;
        let is_clean = after.unclean_epoch == before.unclean_epoch;
        assert!(is_clean || before.seats().all(|seat| image.is_fenced(seat)), "S10: no unclean election beside a seat");
        // A replica that is taken away gives up its log. A leader must not go on by what that has acknowledged, if it is back.
        let has_lost_replica = before.replicas.iter().any(|replica| !after.replicas.contains(replica));
        after.leader_epoch += i32::from(after.leader != before.leader || has_lost_replica);
        if after.leader != before.leader {
            after.last_known_leader = if after.leader == NO_LEADER { before.leader } else { NO_LEADER };
        }
        assert!(after.seats().all(|seat| after.replicas.contains(&seat)), "seats are those of replicas");
        assert!(after.elr.iter().all(|member| !after.isr.contains(member)), "nobody has two seats");
        (is_new_epoch_due || after != *before)
            .then(|| PartitionState { partition_epoch: before.partition_epoch + 1, ..after })
    }

    /// R15: while the ISR is too small nothing is committed, so that who has left it since lacks nothing.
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

    /// R16.
    fn elect(&mut self) {
        let first_unfenced = |seats: &[i32]| {
            let mut replicas = self.after.replicas.iter().copied();
            replicas.find(|replica| seats.contains(replica) && !self.image.is_fenced(*replica))
        };
        let of_isr = self.successor.or_else(|| first_unfenced(&self.after.isr));
        let mut of_elr = first_unfenced(&self.after.elr).filter(|_| of_isr.is_none());
        if planted!(ElrNeverElected) {
            of_elr = None;
        }
        if planted!(UncleanBesideSeat)
            && of_elr.is_some()
            && let Some(replica) = first_unfenced(&self.after.replicas)
            && !self.after.elr.contains(&replica)
        {
            (self.after.isr, self.after.elr, self.after.leader) = (vec![replica], Vec::new(), replica);
            return self.after.unclean_epoch = self.before.leader_epoch + 1;
        }
        self.after.leader = of_isr.or(of_elr).unwrap_or(NO_LEADER);
        if let Some(member) = of_elr {
            self.after.isr = vec![member];
            self.after.elr = self.elr();
        }
    }
}
