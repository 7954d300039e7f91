//! A leader within one epoch: what each follower is sent, what is durable on all, and who should be in the ISR.
//!
//! The invariant (S9): it waits for everybody whom the controller could elect. So it waits for a follower from the moment that it
//! asks for it, and until metadata says that no such request can be taken any more (R9).

use std::ops::Range;
use std::time::Duration;

use super::contacts::Contacts;
use super::lateness::Lateness;
use super::message::{Answer, Append, Hindrance};
use super::{Committed, LogView, Metadata, Patience, Process};
use crate::io::Instant;
use crate::metadata::partitions::{IsrChange, NO_EPOCH};

/// A follower that only lacks the newest metadata is tried again after this part of [`Patience::retry`].
const SOON: u32 = 20;

/// See the module.
#[derive(Debug)]
pub(super) struct Leader {
    own: Process,
    epoch: i32,
    /// Where its log ended when it began to lead: all that can have been committed before is below.
    pub epoch_start: i64,
    partition_epoch: i32,
    /// With fewer in the ISR nothing is committed.
    min_isr: usize,
    /// Whether one without a seat may be elected, of which no follower would have to tell.
    fears_unclean: bool,
    followers: Vec<Progress>,
    request: Option<Request>,
    /// Of its own disk.
    lateness: Lateness,
    /// Since when it has had to refuse producers, when it last has, and where its log ended then.
    hindered: Option<(Instant, Instant, i64)>,
    /// It asks for no successor before.
    pub stays_until: Option<Instant>,
}

/// What was last asked of the controller in this partition epoch.
#[derive(Debug)]
struct Request {
    change: IsrChange,
    next_at: Instant,
}

/// What a leader knows of one process of a follower.
#[derive(Debug)]
struct Progress {
    process: Process,
    is_fenced: bool,
    is_in_isr: bool,
    is_in_elr: bool,
    /// Whether it was asked into the ISR in this partition epoch.
    is_asked: bool,
    /// Up to where it has this log on stable storage; `None` before it has said so.
    durable_end: Option<i64>,
    /// Where its log begins, likewise.
    durable_start: i64,
    /// Where the next append begins.
    next: i64,
    /// Grows whenever `next` is set anew: a mismatch or a refusal from before says nothing.
    round: u32,
    /// The log start and high watermark that were last sent in this round.
    told: Option<(i64, i64)>,
    /// Nothing is sent to it before.
    rests_until: Instant,
    /// It is not asked into the ISR before.
    out_until: Instant,
    /// Whether it has said that it cannot store the partition.
    is_hindered: bool,
    lateness: Lateness,
}

impl Progress {
    fn new(process: Process, log_end: i64) -> Progress {
        Progress {
            process,
            is_fenced: true,
            is_in_isr: false,
            is_in_elr: false,
            is_asked: false,
            durable_end: None,
            durable_start: 0,
            next: log_end,
            round: 0,
            told: None,
            rests_until: Instant::default(),
            out_until: Instant::default(),
            is_hindered: false,
            lateness: Lateness::default(),
        }
    }

    fn go_on_from(&mut self, next: i64) {
        (self.next, self.round, self.told) = (next, self.round.wrapping_add(1), None);
    }

    fn note_owed(&mut self, now: Instant, log_end: i64) {
        self.lateness.note(now, self.durable_end.unwrap_or(0), log_end);
    }

    fn has_news(&self, high_watermark: i64, log: LogView<'_>) -> bool {
        self.next < log.end || self.told != Some((log.start, high_watermark))
    }

    fn is_late(&self, now: Instant, patience: Patience) -> bool {
        self.lateness.is_late(now, patience)
    }
}

impl Leader {
    /// One that has not been given its metadata yet.
    pub(super) fn new(own: Process, epoch: i32, epoch_start: i64) -> Leader {
        let (partition_epoch, min_isr, fears_unclean) = (NO_EPOCH, usize::MAX, true);
        Leader {
            own,
            epoch,
            epoch_start,
            partition_epoch,
            min_isr,
            fears_unclean,
            followers: Vec::new(),
            request: None,
            lateness: Lateness::default(),
            hindered: None,
            stays_until: None,
        }
    }

    /// R8, R9, R11.
    pub(super) fn apply(&mut self, now: Instant, metadata: Metadata<'_>, log: LogView<'_>) {
        let Metadata { image, state, min_insync_replicas, allows_unclean_election } = metadata;
        assert_eq!((state.leader, state.leader_epoch), (self.own.broker, self.epoch), "S8: an epoch has one leader");
        assert!(state.partition_epoch >= self.partition_epoch, "images come in their order");
        let is_newer = state.partition_epoch > self.partition_epoch;
        let mut before = std::mem::take(&mut self.followers);
        for &broker in state.replicas.iter().filter(|broker| **broker != self.own.broker) {
            let process = Process { broker, incarnation: image.incarnation(broker).unwrap_or_default() };
            let known = before.iter().position(|known| known.process.broker == broker).map(|at| before.swap_remove(at));
            let is_asked = !is_newer && known.as_ref().is_some_and(|known| known.is_asked);
            // Another process may have another disk. It may have answered in this round already, unheard.
            let round = known.as_ref().map_or(0, |known| known.round.wrapping_add(1));
            let known = known.filter(|known| {
                if planted!(AckWithoutIncarnation) {
                    return true;
                }
                known.process == process
            });
            let mut follower = Progress {
                process,
                is_fenced: image.is_fenced(broker),
                is_in_isr: state.isr.contains(&broker),
                is_in_elr: state.elr.contains(&broker),
                is_asked,
                ..known.unwrap_or_else(|| Progress { round, ..Progress::new(process, log.end) })
            };
            follower.note_owed(now, log.end);
            self.followers.push(follower);
        }
        self.partition_epoch = state.partition_epoch;
        self.min_isr = state.effective_min_isr(min_insync_replicas);
        self.fears_unclean = allows_unclean_election && state.replicas.len() > 1;
        self.request.take_if(|_| is_newer);
    }

    /// The ISR as the metadata has it, but for the leader.
    fn in_isr(&self) -> impl Iterator<Item = &Progress> {
        self.followers.iter().filter(|follower| follower.is_in_isr)
    }

    /// The maximal ISR, but for the leader.
    fn waited_for(&self) -> impl Iterator<Item = &Progress> {
        let is_asked_out = |it: &Progress| {
            self.request.as_ref().is_some_and(|asked| asked.change.isr.iter().all(|(id, _)| *id != it.process.broker))
        };
        self.followers.iter().filter(move |follower| {
            if planted!(ShrinkBeforeCommit) && is_asked_out(follower) {
                return false;
            }
            if planted!(HwSkipsPending) && follower.is_fenced {
                return false;
            }
            if planted!(HwOverCommittedIsr) {
                return follower.is_in_isr;
            }
            follower.is_in_isr || follower.is_asked
        })
    }

    pub(super) fn awaited(&self) -> impl Iterator<Item = i32> {
        self.waited_for().map(|follower| follower.process.broker).chain([self.own.broker])
    }

    pub(super) fn has_enough_replicas(&self) -> bool {
        if planted!(HwUnderMinIsr) {
            return true;
        }
        if planted!(MinIsrOverMaximal) {
            return self.waited_for().count() + 1 >= self.min_isr;
        }
        self.in_isr().count() + 1 >= self.min_isr
    }

    /// R7: what may be committed. Nothing while the ISR is too small, for then the ELR could be elected, and is not waited for.
    pub(super) fn durable_on_all(&self, log: LogView<'_>) -> Option<i64> {
        let ends = self.waited_for().map(|follower| follower.durable_end.unwrap_or(0));
        self.has_enough_replicas().then(|| ends.fold(log.durable_end, i64::min))
    }

    /// R19: a member of the ELR may be elected too, and would show again what was deleted.
    pub(super) fn start_on_all(&self, log: LogView<'_>) -> i64 {
        let of_elr = self.followers.iter().filter(|follower| follower.is_in_elr);
        self.waited_for().chain(of_elr).map(|follower| follower.durable_start).fold(log.start, i64::min)
    }

    /// Of a fenced follower outside of the ISR nothing is expected before new metadata.
    pub(super) fn is_restless(&self, high_watermark: i64, log: LogView<'_>) -> bool {
        let is_content = |it: &Progress| match it.is_in_isr {
            true => it.durable_end == Some(log.end) && !it.is_hindered && !it.has_news(high_watermark, log),
            false => it.is_fenced,
        };
        self.request.is_some() || log.durable_end < log.end || !self.followers.iter().all(is_content)
    }

    /// Without a controller it goes on as long as it hears all who could take its place: each would tell it first.
    pub(super) fn may_serve(&self, now: Instant, contacts: &Contacts) -> bool {
        let mut rivals = self.followers.iter().filter(|it| it.is_in_isr || it.is_in_elr || it.is_asked).peekable();
        let is_sole_seat = rivals.peek().is_none();
        contacts.has_controller(now)
            || (rivals.all(|rival| contacts.hears(now, rival.process)) && !(is_sole_seat && self.fears_unclean))
    }

    pub(super) fn durable_end_of(&self, broker: i32) -> Option<i64> {
        self.followers.iter().find(|follower| follower.process.broker == broker)?.durable_end
    }

    fn follower(&mut self, broker: i32) -> Option<&mut Progress> {
        self.followers.iter_mut().find(|follower| follower.process.broker == broker)
    }

    /// R3: an append is empty only at the log's end.
    pub(super) fn to_send(
        &self,
        now: Instant,
        broker: i32,
        high_watermark: i64,
        log: LogView<'_>,
    ) -> Option<Range<i64>> {
        let follower = self.followers.iter().find(|follower| follower.process.broker == broker)?;
        let next = follower.next.max(log.start);
        let offsets = (follower.has_news(high_watermark, log) && now >= follower.rests_until)
            .then(|| next..log.end_of_epoch_at(next));
        // Damage may have taken a log's first records, and with them their epoch.
        offsets.filter(|offsets| !offsets.is_empty() || next == log.end)
    }

    pub(super) fn send(&mut self, broker: i32, offsets: Range<i64>, committed: Committed, log: LogView<'_>) -> Append {
        let leader_epoch = self.epoch;
        let follower = self.follower(broker).expect("it has something to send to it");
        assert_eq!(offsets.start, follower.next.max(log.start), "appends follow each other");
        assert!(offsets.end <= log.end_of_epoch_at(offsets.start), "an append is of one epoch");
        assert!(offsets.start < offsets.end || offsets.start == log.end, "R3: an empty append says that the log ends");
        (follower.next, follower.told) = (offsets.end, Some((log.start, committed.high_watermark)));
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
        }
    }

    /// An empty append costs nothing, and its answer says where to go on.
    pub(super) fn probe_again(&mut self, broker: i32, log: LogView<'_>) {
        self.follower(broker).into_iter().for_each(|follower| follower.go_on_from(log.end));
    }

    pub(super) fn rest(&mut self, broker: i32, until: Instant) {
        self.follower(broker).into_iter().for_each(|follower| follower.rests_until = until);
    }

    /// R8: only what the registered process says in this epoch counts.
    pub(super) fn on_answer(
        &mut self,
        now: Instant,
        from: Process,
        answer: &Answer,
        log: LogView<'_>,
        patience: Patience,
    ) {
        let epoch = self.epoch;
        let is_registered = |known: &&mut Progress| {
            if planted!(AckWithoutIncarnation) {
                return true;
            }
            known.process == from
        };
        let Some(follower) = self.follower(from.broker).filter(is_registered) else { return };
        let this_round = (epoch, follower.round);
        match answer {
            Answer::Durable(of, start, end) if *of == epoch => {
                follower.durable_start = *start;
                // R19: it can follow the start only once it has all up to there.
                follower.told.take_if(|_| *start < log.start && *end >= log.start);
                assert!(*end <= log.end, "a follower has matched {end}, and the log ends at {}", log.end);
                follower.is_hindered &= follower.durable_end >= Some(*end) && *end < log.end;
                follower.durable_end = follower.durable_end.max(Some(*end));
                follower.note_owed(now, log.end);
            }
            Answer::Mismatch(round, start, end, epochs) if *round == this_round => {
                follower.go_on_from(log.epochs.common_end(log.end, epochs, *end).max(*start).min(log.end));
            }
            Answer::Refused(round, hindrance) if *round == this_round => {
                follower.is_hindered = *hindrance == Hindrance::Storage;
                follower.rests_until = now + if follower.is_hindered { patience.retry } else { patience.retry / SOON };
                follower.go_on_from(log.end);
            }
            _ => {}
        }
    }

    pub(super) fn on_durable(&mut self, now: Instant, log: LogView<'_>) {
        self.lateness.note(now, log.durable_end, log.end);
    }

    pub(super) fn on_hindered(&mut self, now: Instant, log: LogView<'_>) {
        let since = self.hindered.filter(|(.., end)| *end == log.end).map_or(now, |(since, ..)| since);
        self.hindered = Some((since, now, log.end));
    }

    /// Lets time pass for all replicas, and holds each against the others that are in sync.
    pub(super) fn judge_lateness(&mut self, now: Instant, log: LogView<'_>, patience: Patience) {
        self.on_durable(now, log);
        self.followers.iter_mut().for_each(|follower| follower.note_owed(now, log.end));
        let slowest_but = |leader: &Leader, broker: i32| {
            let others = leader.in_isr().filter(|it| it.process.broker != broker);
            others.map(|it| it.lateness.took()).max().unwrap_or(Duration::ZERO)
        };
        for at in 0..self.followers.len() {
            let of_others = slowest_but(self, self.followers[at].process.broker).max(self.lateness.took());
            self.followers[at].lateness.compare(now, of_others, patience);
        }
        self.lateness.compare(now, slowest_but(self, self.own.broker), patience);
    }

    /// R24: asks that another member lead, if its own disk takes nothing or holds all up. Gives whether it has.
    pub(super) fn ask_for_successor(&mut self, now: Instant, log: LogView<'_>, patience: Patience) -> bool {
        let is_hindered =
            self.hindered.is_some_and(|(since, last, end)| end == log.end && last.since(since) >= patience.retry);
        let is_due = (is_hindered || self.lateness.is_late(now, patience)) && self.stays_until <= Some(now);
        let is_fit = |it: &&Progress| {
            !it.is_fenced && !it.is_hindered && it.durable_end >= Some(log.durable_end) && !it.is_late(now, patience)
        };
        let Some(successor) = self.in_isr().find(is_fit).filter(|_| is_due && self.request.is_none()) else {
            return false;
        };
        let isr = vec![(successor.process.broker, successor.process.incarnation)];
        self.request = Some(Request { change: IsrChange { isr, ..self.change_to(&[]) }, next_at: now });
        true
    }

    /// One request at a time, again and again until a newer partition epoch is applied.
    pub(super) fn isr_change(
        &mut self,
        now: Instant,
        high_watermark: i64,
        log: LogView<'_>,
        patience: Patience,
    ) -> Option<IsrChange> {
        if self.request.is_none() {
            let isr = self.wanted_isr(now, log.start..high_watermark, patience)?;
            for follower in &mut self.followers {
                let is_wanted = isr.contains(&follower.process.broker);
                follower.is_asked |= is_wanted && !follower.is_in_isr;
                if follower.is_in_isr && !is_wanted {
                    follower.out_until = now + patience.retry;
                }
                if planted!(AlterBeforeCommit) {
                    follower.is_in_isr = is_wanted;
                }
            }
            self.request = Some(Request { change: self.change_to(&isr), next_at: now });
        }
        let request = self.request.as_mut().filter(|request| now >= request.next_at)?;
        request.next_at = now + patience.retry;
        Some(request.change.clone())
    }

    /// The followers that should be in the ISR, if these are others than it has.
    fn wanted_isr(&self, now: Instant, committed: Range<i64>, patience: Patience) -> Option<Vec<i32>> {
        let Range { start, end: high_watermark } = committed;
        // R10. The high watermark that a new leader knows may be behind the true one.
        let mut needed = high_watermark.max(self.epoch_start);
        if planted!(ExpandBehindEpochStart) {
            needed = high_watermark;
        }
        if planted!(ExpandBehindAll) {
            needed = 0;
        }
        let belongs = |it: &&Progress| {
            // R19: as a leader it would show again what was deleted.
            let has_all = it.durable_end >= Some(needed);
            let has_caught_up = it.durable_start >= start && has_all && !it.is_late(now, patience);
            // Producers that waited for it would keep the memory of requests from those of other topics.
            let takes_nothing = it.is_hindered || it.lateness.is_stuck(now, patience);
            !takes_nothing && (it.is_in_isr || (has_caught_up && !it.is_fenced && now >= it.out_until))
        };
        let mut wanted: Vec<&Progress> = self.followers.iter().filter(belongs).collect();
        // Slowness alone does not take the ISR below its minimum: then nothing at all would be committed.
        while wanted.len() >= self.min_isr
            && let Some(late) = wanted.iter().position(|it| it.is_late(now, patience))
        {
            wanted.remove(late);
        }
        let broker = |it: &Progress| it.process.broker;
        let wanted: Vec<i32> = wanted.into_iter().map(broker).collect();
        (!self.in_isr().map(broker).eq(wanted.iter().copied())).then_some(wanted)
    }

    fn change_to(&self, followers: &[i32]) -> IsrChange {
        let members = self.followers.iter().map(|it| it.process).filter(|it| followers.contains(&it.broker));
        IsrChange {
            leader: self.own.broker,
            leader_epoch: self.epoch,
            partition_epoch: self.partition_epoch,
            isr: [self.own].into_iter().chain(members).map(|it| (it.broker, it.incarnation)).collect(),
        }
    }

    /// R9: a copy of a refused request may still be under way, and be taken. Only a newer partition epoch ends that; asking for the
    /// ISR that there is brings one.
    pub(super) fn withdraw(&mut self, refused: &IsrChange) {
        if planted!(NoWithdraw) {
            return;
        }
        let isr: Vec<i32> = self.in_isr().map(|it| it.process.broker).collect();
        let withdrawal = self.change_to(&isr);
        let is_open = |request: &&mut Request| request.change == *refused && *refused != withdrawal;
        let Some(request) = self.request.as_mut().filter(is_open) else { return };
        *request = Request { change: withdrawal, next_at: Instant::default() };
        if planted!(DropPendingOnReject) {
            self.request = None;
            self.followers.iter_mut().for_each(|follower| follower.is_asked = false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LeaderEpochs;
    use crate::protocol::Uuid;

    const FOLLOWER: Process = Process { broker: 2, incarnation: Uuid::ZERO };

    /// Its log has the offsets from 5 to 10; its follower has them from `start` on.
    fn with_follower_from(start: i64, test: impl FnOnce(&mut Leader, LogView<'_>)) {
        let mut epochs = LeaderEpochs::default();
        epochs.assign(0, 0);
        let log = LogView { start: 5, end: 10, durable_end: 10, epochs: &epochs, bounds: Default::default() };
        let mut leader = Leader::new(Process { broker: 1, ..FOLLOWER }, 0, 10);
        leader.followers.push(Progress { is_fenced: false, told: Some((5, 10)), ..Progress::new(FOLLOWER, 10) });
        leader.on_answer(Instant::default(), FOLLOWER, &Answer::Durable(0, start, 10), log, Patience::default());
        test(&mut leader, log);
    }

    #[test]
    fn a_follower_that_has_what_was_deleted_is_told_again_and_not_asked_in() {
        for (start, is_behind) in [(3, true), (5, false)] {
            with_follower_from(start, |leader, log| {
                assert_eq!(leader.to_send(Instant::default(), 2, 10, log).is_some(), is_behind);
                assert_eq!(leader.isr_change(Instant::default(), 10, log, Patience::default()).is_none(), is_behind);
            });
        }
    }

    #[test]
    fn a_leader_that_goes_on_refusing_asks_for_a_successor_that_can_store() {
        for (refuses_for, follower_is_full, asks) in [(2, false, true), (0, false, false), (2, true, false)] {
            with_follower_from(5, |leader, log| {
                (leader.followers[0].is_in_isr, leader.followers[0].is_hindered) = (true, follower_is_full);
                let (first, patience) = (Instant::default(), Patience::default());
                [first, first + Duration::from_secs(refuses_for)]
                    .into_iter()
                    .for_each(|at| leader.on_hindered(at, log));
                assert_eq!(leader.ask_for_successor(first + Duration::from_secs(3), log, patience), asks);
            });
        }
    }

    #[test]
    fn nothing_counts_as_deleted_that_a_member_of_the_elr_has() {
        with_follower_from(3, |leader, log| {
            assert_eq!(leader.start_on_all(log), 5);
            leader.followers[0].is_in_elr = true;
            assert_eq!(leader.start_on_all(log), 3);
        });
    }
}
