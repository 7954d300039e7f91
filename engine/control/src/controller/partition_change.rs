//! Computes a partition's next ISR, eligible leader replicas (ELR), leader and epochs.
//!
//! Every partition update goes through a [`PartitionChange`]. It derives the ELR, leader and epochs from the new ISR,
//! so that they all change in one metadata record.
//!
//! A replica is *electable* if it is in the ISR or the ELR. Invariant: a replica becomes electable only when the leader
//! adds it to the ISR, or through an unclean election.
//!
//! `engine/docs/replication.md` specifies this behavior. Its rules R13 to R16 cover fencing, registration, the ELR and
//! elections. R22 covers unclean elections, and R23 the delayed removal of fenced brokers from an ISR. The rules
//! E4 to E6 cover the marks of relaxed partitions, G3 and G4 a stale ELR, and N1 to N5 the comparison of logs.

use engine_metadata::MetadataImage;
use engine_metadata::elections::{Contest, LogEndReport};
use engine_metadata::handovers::Demotion;
use engine_metadata::partitions::{NO_LEADER, PartitionState};

/// Returns true if the ISR has both fenced and unfenced members, which means that the fenced ones are waiting to be
/// removed.
///
/// They are removed only after an unfenced member proves that it is alive. If every member turns out to be down, they
/// all stay in the ISR, so the first to return can lead. See rule R23 in `engine/docs/replication.md`.
pub(super) fn has_pending_removal(image: &MetadataImage, state: &PartitionState) -> bool {
    let fenced = state.isr.iter().filter(|member| image.is_fenced(**member)).count();
    0 < fenced && fenced < state.isr.len()
}

/// Returns true if the partition's leader does not yet reflect which brokers are fenced. Either it has a leader although
/// its whole ISR is fenced, or it has none although an election that is due has a winner.
///
/// This state exists only between the entries of one change. See rule R25 in `engine/docs/replication.md`.
pub(super) fn is_election_overdue(image: &MetadataImage, state: &PartitionState) -> bool {
    match state.leader {
        NO_LEADER => winner(image, state).is_some(),
        _ => state.isr.iter().all(|member| image.is_fenced(*member)),
    }
}

/// Returns the replica that leads next without an operator's choice, or `None` if the partition must wait.
fn winner(image: &MetadataImage, state: &PartitionState) -> Option<i32> {
    match &state.contest {
        None => clean_winner(image, state),
        Some(Contest::Forced(candidates)) => {
            let running = Vec::from_iter(candidates.iter().copied().filter(|it| can_lead_at_once(image, state, *it)));
            match running[..] {
                [] => clean_winner(image, state),
                [only] => Some(only),
                _ => newest_of_all(image, state, &running),
            }
        }
        Some(Contest::Restored(intact)) if intact.is_empty() => None,
        Some(Contest::Restored(_)) if image.absent_former_replicas(state).next().is_some() => None,
        Some(Contest::Restored(_)) => newest_of_all(image, state, &state.replicas),
    }
}

/// Returns true if `replica` is unfenced, and can win a clean election without a comparison.
fn can_lead_at_once(image: &MetadataImage, state: &PartitionState, replica: i32) -> bool {
    !image.is_fenced(replica) && (state.isr.contains(&replica) || state.can_lead_from_elr(replica))
}

/// Returns the candidate with the newest log, if all `candidates` have reported, and a replica with that log is unfenced.
fn newest_of_all(image: &MetadataImage, state: &PartitionState, candidates: &[i32]) -> Option<i32> {
    let newest = image.newest_replica(state, |it| candidates.contains(&it))?;
    let newest_end = image.log_end(state, newest)?;
    candidates.iter().all(|it| image.log_end(state, *it).is_some_and(|end| end <= newest_end)).then_some(newest)
}

/// Returns the replica that a clean election chooses (replication R16, relaxed E5). The candidates are, in this order:
///
/// 1. An unfenced member of the ISR.
/// 2. An unfenced member of the ELR without a mark. It has not restarted, so it has every acknowledged record.
/// 3. The replica with the highest mark, once all electable replicas are marked and unfenced. Until then, an absent
///    replica may have the only copy of an acknowledged record.
///
/// A demoted broker comes last among equals. A stale ELR waits for the ISR. If marks have emptied the ISR, the newest
/// log of all ELR members wins, because the last leader may have crashed before a flush (stopping G4).
fn clean_winner(image: &MetadataImage, state: &PartitionState) -> Option<i32> {
    let first_unmarked = |members: &[i32]| {
        let candidates = state.replicas.iter().copied().filter(|it| members.contains(it) && state.mark(*it).is_none());
        candidates.filter(|it| !image.is_fenced(*it)).min_by_key(|it| image.is_demoted(*it))
    };
    if planted!(ElrNeverElected) {
        return first_unmarked(&state.isr);
    }
    if state.has_stale_elr {
        return if state.isr.is_empty() { newest_of_all(image, state, &state.elr) } else { first_unmarked(&state.isr) };
    }
    let mut are_all_present = state.electable().all(|replica| !image.is_fenced(replica));
    if planted!(FirstMarkLeads) {
        are_all_present = true;
    }
    first_unmarked(&state.isr)
        .or_else(|| first_unmarked(&state.elr))
        .or_else(|| image.highest_mark(state).filter(|_| are_all_present))
}

/// Returns true if `replica` stays in the ELR whatever the size of the ISR. That holds for a marked replica while the
/// partition has no leader, because its mark may be the highest (relaxed E6).
pub(super) fn is_kept_for_election(state: &PartitionState, replica: i32) -> bool {
    state.leader == NO_LEADER && state.mark(replica).is_some()
}

/// Returns true if only an unclean election can give the partition a leader now. See rule R22 in
/// `engine/docs/replication.md`.
pub(super) fn needs_unclean_election(image: &MetadataImage, state: &PartitionState) -> bool {
    if planted!(UncleanIfLeaderless) {
        return state.leader == NO_LEADER;
    }
    state.leader == NO_LEADER
        && !is_election_overdue(image, state)
        && !matches!(state.contest, Some(Contest::Forced(_)))
}

/// A builder for a partition's next state: its replicas, ISR, eligible leader replicas, leader and epochs.
pub(super) struct PartitionChange<'a> {
    /// The cluster metadata. It already reflects any fencing or unfencing of brokers that is committed together with
    /// this partition change.
    image: &'a MetadataImage,
    min_insync_replicas: Option<usize>,
    before: &'a PartitionState,
    after: PartitionState,
    /// The replicas that have all committed records.
    complete: Vec<i32>,
    /// The replica to elect if the partition needs a new leader. With `None`, the first eligible replica is elected.
    witness: Option<i32>,
    is_new_epoch_due: bool,
}

impl<'a> PartitionChange<'a> {
    /// Creates a builder for a partition's next state, starting from its current state `before`.
    pub(super) fn new(
        image: &'a MetadataImage,
        before: &'a PartitionState,
        min_insync_replicas: Option<usize>,
    ) -> PartitionChange<'a> {
        let (after, complete) = (before.clone(), before.electable().collect());
        PartitionChange { image, min_insync_replicas, before, after, complete, witness: None, is_new_epoch_due: false }
    }

    /// Removes the fenced brokers from the ISR.
    ///
    /// `witness` must be an ISR member that proved to be alive after those brokers failed. It becomes the leader if a
    /// new one is needed. See rules R13 and R23 in `engine/docs/replication.md`.
    pub(super) fn remove_fenced(mut self, witness: i32) -> PartitionChange<'a> {
        assert!(
            self.after.isr.contains(&witness) && !self.image.is_fenced(witness),
            "removing fenced brokers from an ISR requires an unfenced member that remains"
        );
        self.after.isr.retain(|member| !self.image.is_fenced(*member));
        self.witness = Some(witness);
        self
    }

    /// Removes `broker` from the ISR and ELR, even if it is the last member. This keeps a replica that may have lost
    /// data from winning a clean election. See rule R14 in `engine/docs/replication.md`.
    pub(super) fn revoke_eligibility(mut self, broker: i32) -> PartitionChange<'a> {
        self.complete.retain(|member| *member != broker);
        if let Some(Contest::Restored(intact)) = &mut self.after.contest {
            intact.retain(|member| *member != broker);
        }
        if planted!(EmptyLastIsrStays) && self.after.isr == [broker] {
            return self;
        }
        // The records that the ELR misses are gone with the last ISR member, so nothing is left to wait for (stopping G3).
        self.after.has_stale_elr &= self.after.isr != [broker];
        self.after.isr.retain(|member| *member != broker);
        self
    }

    /// Lets `broker`, which has a log but is no replica, take part in the contest of a restored partition. It leaves like
    /// any replica that a reassignment removes, once the others have its records.
    pub(super) fn with_former_replica(mut self, broker: i32) -> PartitionChange<'a> {
        self.after.replicas.push(broker);
        self.after.removing.push(broker);
        self.after.removing.sort_unstable();
        self
    }

    /// Records that the ELR misses records with `acks=1`, unless the ISR has its minimum size (stopping G3).
    pub(super) fn with_stale_elr(mut self) -> PartitionChange<'a> {
        self.after.has_stale_elr = true;
        self
    }

    /// Stores a replica's report, in place of an earlier one of its broker (election N1).
    pub(super) fn with_report(mut self, report: LogEndReport) -> PartitionChange<'a> {
        self.after.log_ends.retain(|it| it.broker != report.broker);
        self.after.log_ends.push(report);
        self.after.log_ends.sort_unstable_by_key(|it| it.broker);
        self
    }

    /// Replaces a running leader without a handover. The newest log wins among the other replicas that can lead at once
    /// and pass `is_allowed` (election N4). `preferred` must be one of them, and wins below level 4.
    pub(super) fn force_election(mut self, preferred: i32, is_allowed: impl Fn(i32) -> bool) -> PartitionChange<'a> {
        let is_candidate =
            |it: &i32| *it != self.before.leader && is_allowed(*it) && can_lead_at_once(self.image, self.before, *it);
        let mut candidates = vec![preferred];
        if self.image.compares_logs() {
            candidates.extend(self.before.replicas.iter().copied().filter(is_candidate).filter(|it| *it != preferred));
        }
        if planted!(ForcedElectionAsksNobody) {
            candidates.truncate(1);
        }
        self.after.leader = NO_LEADER;
        self.after.contest = Some(Contest::Forced(candidates));
        self
    }

    /// Ends the wait of a forced election. The newest log among the reports wins, or else the first candidate.
    pub(super) fn without_silent_candidates(mut self) -> PartitionChange<'a> {
        let PartitionChange { image, before, .. } = self;
        if let Some(Contest::Forced(candidates)) = &mut self.after.contest {
            candidates.retain(|it| can_lead_at_once(image, before, *it));
            let newest = image.newest_replica(before, |it| candidates.contains(&it));
            *candidates = newest.or(candidates.first().copied()).into_iter().collect();
        }
        self
    }

    /// Moves `broker`, which has restarted with a log that ends at `end`, to the ELR with that mark (relaxed E4).
    pub(super) fn with_mark(mut self, broker: i32, end: i64) -> PartitionChange<'a> {
        self.after.isr.retain(|member| *member != broker);
        self.after.marks.retain(|(member, _)| *member != broker);
        self.after.marks.push((broker, end));
        self.after.marks.sort_unstable();
        self
    }

    /// Empties the ELR, ahead of a lower `min.insync.replicas`. See rule R25 in `engine/docs/replication.md`.
    pub(super) fn without_elr(mut self) -> PartitionChange<'a> {
        self.complete.retain(|member| self.before.isr.contains(member) || is_kept_for_election(self.before, *member));
        self
    }

    /// Moves `broker` to the end of the replica list, so that an unclean election picks it last among equals.
    pub(super) fn put_last(mut self, broker: i32) -> PartitionChange<'a> {
        self.after.replicas.sort_by_key(|replica| *replica == broker);
        self
    }

    /// Sets the ISR that the leader requested through AlterPartition. See rule R9 in `engine/docs/replication.md`.
    pub(super) fn with_isr(mut self, isr: Vec<i32>) -> PartitionChange<'a> {
        self.after.isr = isr;
        self.with_new_partition_epoch()
    }

    /// Bumps the partition epoch even if nothing else changes, which invalidates AlterPartition requests in flight.
    pub(super) fn with_new_partition_epoch(mut self) -> PartitionChange<'a> {
        self.is_new_epoch_due = true;
        self
    }

    /// Makes `member` the partition's leader. It must be unfenced and in the ISR. See rule R16 in
    /// `engine/docs/replication.md`.
    pub(super) fn with_leader(mut self, member: i32) -> PartitionChange<'a> {
        assert!(self.after.isr.contains(&member) && !self.image.is_fenced(member), "R16");
        self.after.leader = member;
        self
    }

    /// Moves the leadership to `member` as a planned change (handover H1). It must be unfenced and in the ISR.
    pub(super) fn hand_over_to(mut self, member: i32) -> PartitionChange<'a> {
        if !self.can_hand_over() {
            return self.with_leader(member);
        }
        self.after.successor = Some(member);
        self
    }

    /// Cancels the handover, if there is one.
    pub(super) fn without_successor(mut self) -> PartitionChange<'a> {
        self.after.successor = None;
        self
    }

    /// Returns true if the previous leader still leads, or a contest has chosen the leader.
    fn keeps_leader(&self) -> bool {
        self.after.leader == self.before.leader || self.before.contest.is_some()
    }

    /// Returns true if the leader stays for now, and can take part in a handover.
    fn can_hand_over(&self) -> bool {
        if planted!(PlannedElectionIsDirect) {
            return false;
        }
        let leader = self.after.leader;
        self.keeps_leader() && self.after.isr.contains(&leader) && !self.image.is_fenced(leader)
    }

    /// Holds an unclean election, whose winner becomes the only ISR member. Returns `None` if it has no
    /// [winner](MetadataImage::unclean_winner).
    pub(super) fn with_unclean_leader(mut self) -> Option<PartitionChange<'a>> {
        self.install(self.image.unclean_winner(self.before)?);
        Some(self)
    }

    /// Makes `winner` the leader. A winner from outside the ISR becomes the whole ISR.
    ///
    /// An ELR member has every committed record, so its election is recorded as a clean one (relaxed E5, stopping G4).
    /// Any other winner clears the ELR (replication R22).
    fn install(&mut self, winner: i32) {
        self.after.leader = winner;
        self.after.contest = None;
        if self.after.isr.contains(&winner) {
            return;
        }
        self.after.isr = vec![winner];
        if !self.complete.contains(&winner) {
            self.complete.clear();
            if planted!(UncleanUnmarked) {
                return;
            }
            self.after.unclean_epoch = self.before.leader_epoch + 1;
        }
    }

    /// Starts a reassignment to the replicas in `target`, in that order. Replaces any reassignment in progress.
    ///
    /// An added replica that `target` omits is dropped at once, unless it can be elected (replication R26). In
    /// `removing`, it would count as an old replica, whose copy may make `--max-disk` delete records.
    pub(super) fn reassigned_to(mut self, target: &[i32]) -> PartitionChange<'a> {
        let PartitionState { replicas, adding, .. } = self.before;
        let is_new = |replica: &i32| !replicas.contains(replica) || adding.contains(replica);
        self.after.adding = target.iter().copied().filter(is_new).collect();
        let is_needed = |replica: &i32| !adding.contains(replica) || self.before.electable().any(|it| it == *replica);
        self.after.removing = replicas.iter().copied().filter(|it| !target.contains(it) && is_needed(it)).collect();
        self.after.successor = None;
        self.after.adding.sort_unstable();
        self.after.removing.sort_unstable();
        self.after.replicas = [target, &self.after.removing].concat();
        if planted!(ReturningReplicaChangesSlot) {
            let returning = self.after.slots.iter_mut().filter(|(id, _)| target.contains(id) && !replicas.contains(id));
            returning.for_each(|(_, slot)| *slot += 1);
        }
        self
    }

    /// Gives a slot to `broker`, which has none and is no replica.
    pub(super) fn with_slot(mut self, broker: i32, slot: u32) -> PartitionChange<'a> {
        assert!(self.after.slot(broker).is_none(), "a broker's slot for a partition never changes");
        self.after.slots.push((broker, slot));
        self
    }

    /// Keeps the minimum ISR size from rising before the reassignment is complete.
    pub(super) fn keeping_min_isr(mut self) -> PartitionChange<'a> {
        self.after.keeps_min_isr = true;
        self
    }

    /// Cancels the reassignment and drops the replicas that it was adding. If one of them leads, it stays until it has
    /// handed over, and is meanwhile in both `adding` and `removing`.
    pub(super) fn cancel_reassignment(mut self) -> PartitionChange<'a> {
        let must_hand_over = |replica: &i32| *replica == self.after.leader && self.can_hand_over();
        let (leader, followers): (Vec<i32>, Vec<i32>) = self.before.adding.iter().copied().partition(must_hand_over);
        self.end_reassignment(&followers);
        self.after.adding.clone_from(&leader);
        self.after.removing = leader;
        self.without_successor()
    }

    /// Sorts the replicas by their position in `order`. Replicas that it does not list come last.
    pub(super) fn ordered_like(mut self, order: &[i32]) -> PartitionChange<'a> {
        self.after
            .replicas
            .sort_by_key(|replica| order.iter().position(|other| other == replica).unwrap_or(usize::MAX));
        self
    }

    fn end_reassignment(&mut self, leaving: &[i32]) {
        for list in [&mut self.after.replicas, &mut self.after.isr, &mut self.complete] {
            list.retain(|replica| !leaving.contains(replica));
        }
        (self.after.adding, self.after.removing) = (Vec::new(), Vec::new());
        self.witness.take_if(|witness| leaving.contains(witness));
    }

    /// Returns true if the partition's reassignment can complete. All of these must hold:
    /// - Every replica being added is in the ISR.
    /// - No ISR member is fenced, and at least one is kept.
    /// - If the replication factor shrinks, every replica that is kept is in the ISR. In other reassignments, a kept
    ///   replica may be down.
    fn is_reassignment_done(&self) -> bool {
        let PartitionState { replicas, isr, adding, removing, .. } = &self.after;
        let in_isr = |list: &[i32]| list.iter().filter(|replica| isr.contains(replica)).count();
        let staying = isr.len() - in_isr(removing);
        let is_enough = removing.len() <= adding.len() || staying == replicas.len() - removing.len();
        let all_unfenced = isr.iter().all(|member| !self.image.is_fenced(*member));
        let has_added = adding.iter().all(|replica| isr.contains(replica) || removing.contains(replica));
        self.after.is_being_reassigned() && has_added && staying > 0 && is_enough && all_unfenced
    }

    /// Completes the reassignment, unless it removes a running leader. That leader first gets a successor among the
    /// remaining replicas (handover H2).
    fn complete_reassignment(&mut self) {
        let PartitionState { leader, replicas, isr, removing, successor, .. } = &self.after;
        if !removing.contains(leader) || !self.can_hand_over() {
            return self.end_reassignment(&removing.clone());
        }
        let stays = |replica: &i32| isr.contains(replica) && !removing.contains(replica);
        let best = replicas.iter().copied().filter(stays).min_by_key(|replica| self.image.demotion(*replica));
        self.after.successor = successor.filter(stays).or(best);
    }

    /// Derives the ELR, leader and epochs and returns the new state, or `None` if nothing changed.
    pub(super) fn build(mut self) -> Option<PartitionState> {
        // A contest comes first, because the reassignment may remove the replica with the newest log.
        if self.after.contest.is_some() {
            self.elect();
        }
        if self.after.contest.is_none() && self.is_reassignment_done() {
            self.complete_reassignment();
        }
        self.after.keeps_min_isr &= !self.after.adding.is_empty();
        let leader = self.after.leader;
        let may_lead = !self.image.is_fenced(leader) || has_pending_removal(self.image, &self.after);
        if !(self.after.isr.contains(&leader) && may_lead) {
            self.elect();
        }
        self.after.elr = self.elr();
        self.after.marks.retain(|(member, _)| self.after.elr.contains(member));
        self.after.log_ends.retain(|it| self.after.leader == NO_LEADER && self.after.replicas.contains(&it.broker));
        self.after.has_stale_elr &= self.is_isr_short();
        self.after.successor = self.successor();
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

    /// Returns true if the ISR is below its minimum size, or will be once its stopping members have left.
    fn is_isr_short(&self) -> bool {
        let staying = self.after.isr.iter().filter(|member| self.image.demotion(**member) != Demotion::Stopping);
        staying.count() < self.after.effective_min_isr(self.min_insync_replicas)
    }

    /// Returns the successor in the new state (handover H6). The leader pauses its producers for as long as it has one.
    ///
    /// If the successor of a demoted leader is fenced or leaves the ISR, another member replaces it at once. Producers
    /// that resumed between two nominations would add the backlog of their pause to the next target. A demoted member
    /// may be cut off, so only `move_leaders`, which knows that, can nominate one.
    fn successor(&self) -> Option<i32> {
        let PartitionChange { image, after, .. } = self;
        let successor = after.successor.filter(|_| self.keeps_leader())?;
        if successor != after.leader && after.isr.contains(&successor) && !image.is_fenced(successor) {
            return Some(successor);
        }
        let demotion = image.demotion(after.leader);
        after.replicas.iter().copied().find(|it| !image.is_demoted(*it) && image.can_relieve(after, demotion, *it))
    }

    /// Computes the eligible leader replicas (ELR): the replicas outside the ISR that still have every committed
    /// record.
    ///
    /// The result is empty unless the ISR is smaller than `min.insync.replicas`. Only then does the leader stop
    /// committing records, so that replicas outside the ISR miss none. See rule R15 in `engine/docs/replication.md`. The
    /// exception is [`is_kept_for_election`].
    fn elr(&self) -> Vec<i32> {
        let is_out = |member: &i32| !self.after.isr.contains(member) && self.complete.contains(member);
        let is_under_min_isr = self.after.isr.len() < self.after.effective_min_isr(self.min_insync_replicas);
        if planted!(StaleElr) && !is_under_min_isr {
            return self.before.elr.iter().copied().filter(is_out).collect();
        }
        let is_eligible = |member: &i32| is_under_min_isr || is_kept_for_election(&self.after, *member);
        self.after.replicas.iter().copied().filter(is_out).filter(is_eligible).collect()
    }

    /// Elects the witness, or else the [`winner`]. A contest ignores the witness.
    fn elect(&mut self) {
        self.after.leader = NO_LEADER;
        self.after.elr = self.elr();
        let witness = if self.after.contest.is_none() { self.witness } else { None };
        let Some(mut winner) = witness.or_else(|| winner(self.image, &self.after)) else {
            // A forced election without a running candidate has become an ordinary wait for a replica.
            let is_running = |it: &i32| can_lead_at_once(self.image, &self.after, *it);
            if matches!(&self.after.contest, Some(Contest::Forced(candidates)) if !candidates.iter().any(is_running)) {
                self.after.contest = None;
            }
            return;
        };
        if planted!(UncleanDespiteElr)
            && !self.after.isr.contains(&winner)
            && let Some(replica) = self.after.replicas.iter().copied().find(|it| !self.image.is_fenced(*it))
            && !self.after.elr.contains(&replica)
        {
            winner = replica;
        }
        self.install(winner);
    }
}
