//! A producer's unsent and unacknowledged records, by partition.
//!
//! These rules keep records in order across retries:
//! - After an error, a partition is detached from its link, and all its batches in flight are retried.
//! - It is attached again only when none is in flight, and it sends the retries first.
//! - It has one batch in flight until the new leader has acknowledged one.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use engine_client::metadata::Topic;
use engine_runtime::io::Instant;

use super::link::Link;
use super::{Batching, Partitioner, ProducerJob};
use crate::load::backpressure::Window;
use crate::load::schedule::Random;

/// A batch from its first send to its acknowledgement. Its allocations are then reused.
#[derive(Default)]
pub(super) struct Batch {
    /// The position of the partition in the producer's list.
    slot: usize,
    pub(crate) partition: i32,
    pub(crate) writer: u64,
    pub(crate) sequence: u64,
    pub(crate) records: usize,
    /// The due time of each arrival, in ascending order. Never empty.
    pub(crate) due: Vec<Instant>,
    pub(crate) buffer: Bytes,
}

/// The time and the first error of a partition's failure.
#[derive(Clone)]
pub(super) struct Outage {
    pub(crate) since: Instant,
    pub(crate) cause: Rc<str>,
}

#[derive(Default)]
struct Partition {
    index: i32,
    /// The producer id in the record values.
    writer: u64,
    /// The sequence number of the next record.
    sequence: u64,
    arrivals: VecDeque<Instant>,
    retries: VecDeque<Batch>,
    in_flight: usize,
    link: Option<Rc<Link>>,
    /// Whether the partition is in its link's `ready` queue.
    is_queued: bool,
    /// Whether the partition is in [`Queues::held`].
    is_held: bool,
    /// Whether only one batch may be in flight.
    is_probing: bool,
    outage: Option<Outage>,
    /// The offset after the last acknowledged batch.
    next_offset: Option<i64>,
}

pub(super) struct Queues {
    partitions: Vec<Partition>,
    /// The number of arrivals that may still be created.
    pub(crate) remaining: u64,
    /// The number of arrivals that are not in a batch yet.
    pub(crate) unsent: usize,
    /// The number of arrivals that are due, but wait in the schedule because the queues are full.
    pub(crate) overdue: u64,
    /// The number of arrivals that were created and not acknowledged, including discarded ones.
    incomplete: u64,
    /// The time at which a producer without a target rate (a closed loop) stops generating records.
    pub(crate) end: Instant,
    /// The number of batches that are in flight or await a retry.
    unacknowledged: usize,
    /// Whether new batches must wait: before the start, and between transactions.
    is_paused: bool,
    window: Option<Arc<Window>>,
    /// The slots of the partitions that wait for space in the window, in the order of their turns.
    held: Vec<usize>,
    is_closed_loop: bool,
    is_idempotent: bool,
    is_exclusive: bool,
    records_per_arrival: usize,
    arrivals_per_batch: usize,
    partitioner: Partitioner,
    /// The number of arrivals so far.
    arrived: usize,
    random: Random,
    free: Vec<Batch>,
}

impl Queues {
    pub(crate) fn new(job: &ProducerJob, writer: u64, max_arrivals: u64, random: Random) -> Queues {
        let settings = &job.settings;
        let partition = |&index| Partition { index, writer, is_probing: settings.retries, ..Partition::default() };
        Queues {
            partitions: job.partitions.iter().map(partition).collect(),
            remaining: max_arrivals,
            unsent: 0,
            overdue: 0,
            incomplete: 0,
            end: Instant(u64::MAX),
            unacknowledged: 0,
            is_paused: true,
            window: job.window.clone(),
            held: Vec::new(),
            is_closed_loop: settings.rate.is_none(),
            is_idempotent: settings.idempotent,
            is_exclusive: job.is_exclusive,
            records_per_arrival: settings.records_per_arrival(),
            arrivals_per_batch: settings.format.max_records / settings.records_per_arrival(),
            partitioner: match settings.batching {
                Batching::Fixed { .. } => Partitioner::RoundRobin,
                Batching::Linger { partitioner, .. } => partitioner,
            },
            arrived: 0,
            random,
            free: Vec::new(),
        }
    }

    pub(crate) fn add_arrival(&mut self, due: Instant) {
        let number = match self.partitioner {
            Partitioner::Sticky => self.arrived / self.arrivals_per_batch,
            Partitioner::RoundRobin => self.arrived,
            Partitioner::Random => self.random.next() as usize,
        };
        let slot = number % self.partitions.len();
        self.partitions[slot].arrivals.push_back(due);
        self.arrived += 1;
        self.unsent += 1;
        self.incomplete += 1;
        self.overdue = self.overdue.saturating_sub(1);
        self.remaining -= 1;
        self.offer(slot);
    }

    fn can_send(&self, partition: &Partition) -> bool {
        let has_new = !partition.arrivals.is_empty() || self.is_closed_loop && self.remaining > 0;
        let must_wait = self.is_paused || partition.is_held && partition.outage.is_none();
        (has_new && !must_wait || !partition.retries.is_empty()) && !(partition.is_probing && partition.in_flight > 0)
    }

    /// Queues the partition at its link, if it can send a batch.
    fn offer(&mut self, slot: usize) {
        let partition = &self.partitions[slot];
        if !partition.is_queued
            && self.can_send(partition)
            && let Some(link) = &partition.link
        {
            link.push_ready(slot);
            self.partitions[slot].is_queued = true;
        }
    }

    /// Returns the next batch of a partition that its link has just dequeued.
    pub(crate) fn take_batch(&mut self, slot: usize, now: Instant) -> Option<Batch> {
        if self.is_closed_loop && now >= self.end {
            self.remaining = 0;
        }
        self.partitions[slot].is_queued = false;
        if !self.can_send(&self.partitions[slot]) {
            return None;
        }
        let retry = self.partitions[slot].retries.pop_front();
        // Only an acknowledgement ends an outage, so waiting would make it look longer.
        let may_wait = retry.is_none() && self.partitions[slot].outage.is_none();
        if may_wait && self.window.as_ref().is_some_and(|window| window.is_full()) {
            self.partitions[slot].is_held = true;
            self.held.push(slot);
            return None;
        }
        let keeps_sequence = retry.is_some() && self.is_idempotent;
        let mut batch = retry.unwrap_or_else(|| self.new_batch(slot, now));
        let partition = &mut self.partitions[slot];
        if !keeps_sequence {
            (batch.writer, batch.sequence) = (partition.writer, partition.sequence);
            partition.sequence += batch.records as u64;
        }
        partition.in_flight += 1;
        self.offer(slot);
        Some(batch)
    }

    fn new_batch(&mut self, slot: usize, now: Instant) -> Batch {
        let (mut batch, partition) = (self.free.pop().unwrap_or_default(), &mut self.partitions[slot]);
        batch.due.clear();
        if self.is_closed_loop {
            batch.due.resize(self.remaining.min(self.arrivals_per_batch as u64) as usize, now);
            self.remaining -= batch.due.len() as u64;
            self.incomplete += batch.due.len() as u64;
        } else {
            batch.due.extend(partition.arrivals.drain(..self.arrivals_per_batch.min(partition.arrivals.len())));
            self.unsent -= batch.due.len();
        }
        self.unacknowledged += 1;
        Batch { slot, partition: partition.index, records: batch.due.len() * self.records_per_arrival, ..batch }
    }

    /// True if an earlier batch of the same partition has failed, so that `batch` must be retried whatever its result.
    pub(crate) fn follows_failure(&self, batch: &Batch) -> bool {
        self.partitions[batch.slot].link.is_none()
    }

    /// Completes a batch, and returns the outage that this ends. `base_offset` is `None` if the broker gave none.
    pub(crate) fn acknowledge(&mut self, batch: Batch, base_offset: Option<i64>) -> Result<Option<Outage>> {
        let partition = &mut self.partitions[batch.slot];
        let mut outage = partition.outage.take();
        match base_offset {
            Some(offset) => partition.check_offset(offset, self.is_exclusive, batch.records)?,
            None => partition.next_offset = partition.next_offset.map(|offset| offset + batch.records as i64),
        }
        if let Some(outage) = outage.as_mut().filter(|_| !self.is_closed_loop) {
            outage.since = outage.since.max(batch.due[0]);
        }
        partition.in_flight -= 1;
        partition.is_probing = false;
        self.unacknowledged -= 1;
        self.incomplete -= batch.due.len() as u64;
        self.offer(batch.slot);
        self.free.push(batch);
        Ok(outage)
    }

    /// Takes back a batch that may or may not have been written. Batches must come back in the order of their sends.
    pub(crate) fn retry(&mut self, batch: Batch, outage: &Outage) {
        self.detach(batch.slot, outage);
        let partition = &mut self.partitions[batch.slot];
        partition.in_flight -= 1;
        // Retries from an earlier failure may still be waiting behind this batch.
        let position =
            partition.retries.partition_point(|other| other.writer == batch.writer && other.sequence < batch.sequence);
        partition.retries.insert(position, batch);
    }

    fn detach(&mut self, slot: usize, outage: &Outage) {
        let partition = &mut self.partitions[slot];
        let Some(link) = partition.link.take() else { return };
        link.remove_ready(slot);
        (partition.is_queued, partition.is_probing) = (false, true);
        partition.outage.get_or_insert_with(|| outage.clone());
        if !self.is_idempotent {
            // The broker may store a retried batch twice. That is correct, so the retries begin a new sequence.
            (partition.writer, partition.sequence) = (partition.writer.wrapping_add(1), 0);
            self.is_exclusive = false;
        }
    }

    /// Detaches all partitions of a link that has failed.
    pub(crate) fn detach_all(&mut self, link: &Link, outage: &Outage) {
        for slot in 0..self.partitions.len() {
            if self.partitions[slot].uses(link) {
                self.detach(slot, outage);
            }
        }
    }

    /// Attaches each detached partition to the link that `link_for` returns for its index.
    pub(crate) fn attach(&mut self, mut link_for: impl FnMut(i32) -> Option<Rc<Link>>) {
        for slot in 0..self.partitions.len() {
            let partition = &mut self.partitions[slot];
            if partition.link.is_none() && partition.in_flight == 0 {
                partition.link = link_for(partition.index);
                self.offer(slot);
            }
        }
    }

    pub(crate) fn needs_leader(&self) -> bool {
        self.partitions.iter().any(|partition| partition.link.is_none())
    }

    /// True if `topic` names another leader for a partition of `link`.
    pub(crate) fn has_moved(&self, link: &Link, topic: &Topic) -> bool {
        self.partitions
            .iter()
            .any(|partition| partition.uses(link) && topic.leader(partition.index) != Some(&link.broker))
    }

    pub(crate) fn pause(&mut self) {
        self.is_paused = true;
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
        (0..self.partitions.len()).for_each(|slot| self.offer(slot));
    }

    pub(crate) fn release(&mut self) {
        for slot in std::mem::take(&mut self.held) {
            self.partitions[slot].is_held = false;
            self.offer(slot);
        }
    }

    pub(crate) fn discard_unsent(&mut self) {
        (self.remaining, self.unsent) = (0, 0);
        self.partitions.iter_mut().for_each(|partition| partition.arrivals.clear());
    }

    pub(crate) fn unacknowledged_records(&self) -> u64 {
        self.incomplete.saturating_add(self.overdue).saturating_mul(self.records_per_arrival as u64)
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.unacknowledged == 0
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.remaining == 0 && self.unsent == 0 && self.is_settled()
    }

    pub(crate) fn oldest_unsent(&self) -> Option<Instant> {
        self.partitions.iter().filter_map(|partition| partition.arrivals.front().copied()).min()
    }

    /// Returns the longest current outage. In an open loop, an outage counts only while records wait for its end.
    pub(crate) fn oldest_outage(&self) -> Option<Outage> {
        let outages = self.partitions.iter().filter_map(|partition| {
            let mut outage = partition.outage.clone()?;
            if !self.is_closed_loop {
                let waiting = partition.retries.front().map(|batch| &batch.due[0]).or(partition.arrivals.front())?;
                outage.since = outage.since.max(*waiting);
            }
            Some(outage)
        });
        outages.min_by_key(|outage| outage.since)
    }

    /// Returns the offset after the last acknowledged record of each partition that has one.
    pub(crate) fn end_offsets(&self) -> impl Iterator<Item = (i32, i64)> {
        self.partitions.iter().filter_map(|partition| Some((partition.index, partition.next_offset?)))
    }
}

impl Partition {
    fn uses(&self, link: &Link) -> bool {
        self.link.as_deref().is_some_and(|own| std::ptr::eq(own, link))
    }

    /// Checks the base offset that the broker returned for a produced batch. The batch's offsets must not overlap those
    /// of the previous batch.
    ///
    /// `is_exclusive` means that this connection is the partition's only writer. In that case there must be no gap
    /// between the two batches either.
    fn check_offset(&mut self, base_offset: i64, is_exclusive: bool, records: usize) -> Result<()> {
        let index = self.index;
        ensure!(base_offset >= 0, "partition {index}: acknowledged at invalid offset {base_offset}");
        if let Some(expected) = self.next_offset {
            ensure!(
                base_offset >= expected,
                "partition {index}: offset {base_offset} was acknowledged before; expected at least {expected}"
            );
            ensure!(
                !is_exclusive || base_offset == expected,
                "partition {index}: acknowledged at offset {base_offset}, expected {expected} (use --shared \
                 if there are other producers)"
            );
        }
        self.next_offset = Some(base_offset + records as i64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_offsets_have_neither_gap_nor_repetition() {
        let partition = Partition::default;
        let mut exclusive = partition();
        assert!(exclusive.check_offset(100, true, 10).is_ok(), "the first batch may have any offset");
        assert!(exclusive.check_offset(110, true, 10).is_ok());
        assert!(exclusive.check_offset(121, true, 10).is_err(), "a gap is rejected");
        assert!(exclusive.check_offset(110, true, 10).is_err(), "a repeated offset is rejected");
        let mut shared = partition();
        assert!(shared.check_offset(0, false, 10).is_ok());
        assert!(shared.check_offset(50, false, 10).is_ok());
        assert!(shared.check_offset(59, false, 10).is_err(), "an overlap with the previous batch is rejected");
        assert!(partition().check_offset(-1, false, 1).is_err());
    }
}
