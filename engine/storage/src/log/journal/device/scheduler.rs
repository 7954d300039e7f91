//! Divides a device's [`Window`] among the background operations of all shards. This module does no I/O.
//!
//! Each [`DiskWork`] has a queue. An operation starts if it fits into the window. Drains come first, because they free
//! the journal. Among the other classes, the one with the least bytes in flight is next.
//!
//! Invariants:
//! - A class with nothing in flight starts one operation even if the window is full. That is its minimum share, so no
//!   class starves. Maintenance first lets [`READS_PER_MAINTENANCE`] waiting reads end, so that consumers gain on their
//!   logs.
//! - Reads may have as many bytes in flight as the writes that the window does not hold back: the durable writes and the
//!   urgent drains. Consumers thus keep up with producers that saturate the device, and no append waits for a read.
//!   Followers that catch up divide that share with the consumers.
//!   Test: `a_backlog_reader_keeps_up_with_saturating_producers`.
//! - An operation that has been in flight for [`MAX_COUNTED_TIME`] no longer counts, so one hung file stops no other.
//!
//! Tests: `each_class_has_one_operation_and_drains_get_the_rest_first` and
//! `a_hung_or_abandoned_operation_blocks_no_other`.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::stats::DiskWork;

use super::recent::RecentSum;
use super::window::{self, Samples, Window};

/// The least bytes that an operation counts as, for the device's limit on operations per second.
/// Test: `small_operations_have_a_minimum_cost`.
const MIN_COST_BYTES: usize = 64 << 10;
const MAX_COUNTED_TIME: Duration = Duration::from_secs(1);
const READS_PER_MAINTENANCE: u8 = 3;
/// The classes whose reads have a common minimum share.
const READS: [DiskWork; 2] = [DiskWork::Read, DiskWork::CatchUp];
/// The time over which the bytes of the writes in flight are averaged.
const SHARE_PERIOD: Duration = Duration::from_millis(500);

/// Returns what a write of `bytes` that has taken `duration` adds to the average of the bytes in flight.
pub(super) fn average_in_flight(bytes: usize, duration: Duration) -> f64 {
    bytes as f64 * duration.min(SHARE_PERIOD).div_duration_f64(SHARE_PERIOD)
}

/// Identifies an operation. The tickets of one class are ordered by arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    work: DiskWork,
    number: u64,
}

struct Running {
    cost: usize,
    began: Instant,
    /// True if the operation has not waited for its turn.
    is_urgent: bool,
}

#[derive(Default)]
pub(super) struct Scheduler {
    pub window: Window,
    /// The cost of each waiting operation, and the task to wake when it starts.
    waiting: BTreeMap<Ticket, (usize, Option<Waker>)>,
    /// The operations that count as in flight.
    running: BTreeMap<Ticket, Running>,
    /// The sum of their costs for each class.
    in_flight: [usize; DiskWork::ALL.len()],
    /// The average bytes in flight of the durable writes and the urgent drains.
    writes_in_flight: RecentSum,
    /// For each class, the reads that must end before its next operation, as long as reads are waiting.
    owed_reads: [u8; DiskWork::ALL.len()],
    next_number: u64,
    last_end: Instant,
    next_expiry: Instant,
}

impl Scheduler {
    /// Queues an operation on `bytes`. It must be passed to [`Scheduler::finish`], whether or not it starts.
    pub(super) fn submit(&mut self, work: DiskWork, bytes: usize) -> Ticket {
        self.next_number += 1;
        let ticket = Ticket { work, number: self.next_number };
        self.waiting.insert(ticket, (bytes.max(MIN_COST_BYTES), None));
        ticket
    }

    pub(super) fn is_waiting(&self, ticket: Ticket) -> bool {
        self.waiting.contains_key(&ticket)
    }

    /// Returns true if the operation has started. Otherwise [`Scheduler::dispatch`] returns `waker` when it starts.
    pub(super) fn poll(&mut self, ticket: Ticket, waker: &Waker) -> bool {
        self.waiting.get_mut(&ticket).map(|(_, stored)| *stored = Some(waker.clone())).is_none()
    }

    /// Starts an operation whatever the window, if it is still waiting. It then counts like any other.
    pub(super) fn start_urgent(&mut self, now: Instant, ticket: Ticket) -> Option<Waker> {
        self.start(now, ticket, true)
    }

    fn start(&mut self, now: Instant, ticket: Ticket, is_urgent: bool) -> Option<Waker> {
        let (cost, waker) = self.waiting.remove(&ticket)?;
        self.in_flight[ticket.work as usize] += cost;
        if matches!(ticket.work, DiskWork::Compaction | DiskWork::Move | DiskWork::Scrub) {
            self.owed_reads[ticket.work as usize] = READS_PER_MAINTENANCE;
        }
        self.running.insert(ticket, Running { cost, began: now, is_urgent });
        waker
    }

    /// Removes an operation that has completed or has been abandoned.
    pub(super) fn finish(&mut self, now: Instant, ticket: Ticket) {
        self.waiting.remove(&ticket);
        if let Some(Running { cost, began, is_urgent }) = self.running.remove(&ticket) {
            self.in_flight[ticket.work as usize] -= cost;
            if is_urgent && ticket.work == DiskWork::Drain {
                self.writes_in_flight.add(now, average_in_flight(cost, now.since(began)), SHARE_PERIOD);
            }
            if READS.contains(&ticket.work) {
                self.owed_reads = self.owed_reads.map(|reads| reads.saturating_sub(1));
            }
            self.last_end = now;
            self.window.on_operation(now, now.since(began));
        }
    }

    /// Records `samples`, which must have at least one write.
    pub(super) fn on_durable_writes(&mut self, now: Instant, samples: Samples) {
        self.writes_in_flight.add(now, samples.bytes_in_flight, SHARE_PERIOD);
        self.window.on_durable_writes(now, samples);
    }

    pub(super) fn write_bytes_in_flight(&self, now: Instant) -> usize {
        self.writes_in_flight.get(now, SHARE_PERIOD) as usize
    }

    /// Returns the bytes that `work` may have in flight even if the window is full.
    fn min_share(&self, now: Instant, work: DiskWork) -> usize {
        if READS.contains(&work) { self.write_bytes_in_flight(now) } else { 0 }
    }

    /// Returns the size to which the operations of `work` should be cut: a multiple of the block size.
    pub(super) fn operation_bytes(&self, now: Instant, work: DiskWork) -> usize {
        window::operation_bytes(self.window.bytes(now).max(self.min_share(now, work)))
    }

    /// Starts the operations whose turn has come, and returns their wakers. Call this after every change, and regularly
    /// while an operation waits.
    pub(super) fn dispatch(&mut self, now: Instant) -> Vec<Waker> {
        if now >= self.next_expiry {
            self.next_expiry = now + MAX_COUNTED_TIME / 10;
            let hung = self.running.iter().filter(|(_, running)| now.since(running.began) >= MAX_COUNTED_TIME);
            Vec::from_iter(hung.map(|(ticket, _)| *ticket)).into_iter().for_each(|ticket| self.finish(now, ticket));
        }
        let mut started = Vec::new();
        while let Some(ticket) = self.select(now) {
            started.extend(self.start(now, ticket, false));
        }
        started
    }

    fn select(&mut self, now: Instant) -> Option<Ticket> {
        if self.waiting.is_empty() || self.window.is_probing(now) {
            return None;
        }
        let first_of = |work| self.waiting.range(Ticket { work, number: 0 }..=Ticket { work, number: u64::MAX }).next();
        let in_flight = |ticket: &Ticket| self.in_flight[ticket.work as usize];
        let read_bytes: usize = READS.iter().map(|work| self.in_flight[*work as usize]).sum();
        let is_beyond_share = |ticket: &Ticket| {
            in_flight(ticket) > 0 && (!READS.contains(&ticket.work) || read_bytes > self.min_share(now, ticket.work))
        };
        let rank = |ticket: &Ticket| (is_beyond_share(ticket), ticket.work != DiskWork::Drain, in_flight(ticket));
        let has_waiting_reads = || READS.into_iter().any(|work| self.has_waiting(work));
        let is_due = |work: &DiskWork| self.owed_reads[*work as usize] == 0 || !has_waiting_reads();
        let (ticket, (cost, _)) =
            DiskWork::ALL.into_iter().filter(is_due).filter_map(first_of).min_by_key(|(ticket, _)| rank(ticket))?;
        if !is_beyond_share(ticket) || self.in_flight.iter().sum::<usize>() + cost <= self.window.bytes(now) {
            return Some(*ticket);
        }
        self.window.on_full();
        None
    }

    /// Returns true if an operation of `work` is waiting.
    pub(super) fn has_waiting(&self, work: DiskWork) -> bool {
        self.waiting.range(Ticket { work, number: 0 }..).next().is_some_and(|(ticket, _)| ticket.work == work)
    }

    /// Returns since when no operation has been in flight, which is the end of time while one is.
    pub(super) fn idle_since(&self) -> Instant {
        if self.running.is_empty() { self.last_end } else { Instant(u64::MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Instant = Instant(0);
    /// An eighth of the initial window without producers.
    const MIB: usize = 1 << 20;

    fn submit(scheduler: &mut Scheduler, work: DiskWork, bytes: usize, count: usize) -> Vec<Ticket> {
        let tickets = Vec::from_iter((0..count).map(|_| scheduler.submit(work, bytes)));
        scheduler.dispatch(NOW);
        tickets
    }

    fn started(scheduler: &mut Scheduler, tickets: &[Ticket]) -> usize {
        tickets.iter().take_while(|ticket| scheduler.poll(**ticket, Waker::noop())).count()
    }

    #[test]
    fn small_operations_have_a_minimum_cost() {
        let mut scheduler = Scheduler::default();
        let reads = submit(&mut scheduler, DiskWork::Read, 4096, 200);
        assert_eq!(started(&mut scheduler, &reads), 8 * MIB / MIN_COST_BYTES);
    }

    #[test]
    fn each_class_has_one_operation_and_drains_get_the_rest_first() {
        let mut scheduler = Scheduler::default();
        let reads = submit(&mut scheduler, DiskWork::Read, MIB, 20);
        let scrub = submit(&mut scheduler, DiskWork::Scrub, MIB, 20);
        let drains = submit(&mut scheduler, DiskWork::Drain, MIB, 4);
        assert_eq!([&reads, &scrub, &drains].map(|tickets| started(&mut scheduler, tickets)), [8, 1, 1]);
        reads[..5].iter().for_each(|ticket| scheduler.finish(NOW, *ticket));
        scheduler.dispatch(NOW);
        assert_eq!([&reads, &scrub, &drains].map(|tickets| started(&mut scheduler, tickets)), [8, 1, 4]);
        drains.iter().for_each(|ticket| scheduler.finish(NOW, *ticket));
        scheduler.dispatch(NOW);
        assert_eq!(
            [&reads, &scrub].map(|tickets| started(&mut scheduler, tickets)),
            [11, 2],
            "the scrub gives way to the reads"
        );
    }

    #[test]
    fn a_follower_does_not_queue_behind_consumers() {
        let mut scheduler = Scheduler::default();
        let reads = submit(&mut scheduler, DiskWork::Read, MIB, 100);
        let follower = submit(&mut scheduler, DiskWork::CatchUp, MIB, 100);
        assert_eq!(started(&mut scheduler, &follower), 1);
        reads[..8].iter().for_each(|ticket| scheduler.finish(NOW, *ticket));
        scheduler.dispatch(NOW);
        assert_eq!([&reads[8..], &follower].map(|tickets| started(&mut scheduler, tickets)), [4, 4]);
    }

    #[test]
    fn a_hung_or_abandoned_operation_blocks_no_other() {
        let mut scheduler = Scheduler::default();
        let reads = submit(&mut scheduler, DiskWork::Read, 100 * MIB, 3);
        assert_eq!(started(&mut scheduler, &reads), 1);
        scheduler.finish(NOW, reads[1]);
        let later = NOW + MAX_COUNTED_TIME;
        scheduler.dispatch(later);
        assert!(scheduler.poll(reads[2], Waker::noop()));
        [reads[0], reads[2]].into_iter().for_each(|ticket| scheduler.finish(later, ticket));
        assert_eq!((scheduler.in_flight, scheduler.idle_since()), ([0; _], later));
    }
}
