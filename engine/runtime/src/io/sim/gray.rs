//! Gray faults: a node keeps running, but its disks, its process or its links are slow.
//!
//! These faults belong to the machine, so they outlast a restart of its process.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::executor::{Event, Sim, nanoseconds};
use super::{LinkFault, NodeId, World};

/// An interruption at the beginning of every period. All values are in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Cycle {
    start: u64,
    length: u64,
    period: u64,
}

impl Cycle {
    fn new(start: u64, length: Duration, period: Duration) -> Cycle {
        assert!(length < period, "an interruption must be shorter than its period");
        Cycle { start, length: nanoseconds(length), period: nanoseconds(period) }
    }

    /// Returns the rest of the interruption at `now`, or zero between two interruptions.
    fn remaining(self, now: u64) -> u64 {
        self.length.saturating_sub((now - self.start) % self.period)
    }
}

/// The gray faults of one machine's disks and process.
#[derive(Default)]
pub(super) struct GrayFaults {
    pauses: Option<Cycle>,
    stalls: Option<Cycle>,
    flush_ns: u64,
    /// When the last requested flush will end, in nanoseconds.
    flushed_at: u64,
}

impl GrayFaults {
    /// Queues a disk operation at `now`, and returns the nanoseconds that the faults add to it.
    pub(super) fn delay_operation(&mut self, now: u64, flushes: bool) -> u64 {
        let start = now + self.stalls.map_or(0, |stalls| stalls.remaining(now));
        if !flushes || self.flush_ns == 0 {
            return start - now;
        }
        // A flush that has not begun yet serves this operation too.
        if self.flushed_at < start + self.flush_ns {
            self.flushed_at = self.flushed_at.max(start) + self.flush_ns;
        }
        self.flushed_at - now
    }
}

impl Sim {
    /// Pauses `node` and schedules its next pause, unless `cycle` has been ended or replaced.
    pub(super) fn repeat_pause(&self, node: usize, cycle: Cycle) {
        let is_current = self.machines.borrow()[node].gray.pauses == Some(cycle);
        if is_current {
            self.pause(node, cycle.length);
            self.schedule(cycle.period, Event::Pause { node, cycle });
        }
    }
}

impl World {
    /// Makes each flush and durable write of the node wait for a device flush of `duration`. The device runs one flush
    /// at a time, and merges the waiting ones.
    pub fn slow_down_flushes(&self, node: NodeId, duration: Duration) {
        self.0.machines.borrow_mut()[node.0].gray.flush_ns = nanoseconds(duration);
    }

    /// Stalls the node's disks for `length` of every `period`, beginning now.
    pub fn stall_disks_periodically(&self, node: NodeId, length: Duration, period: Duration) {
        self.0.machines.borrow_mut()[node.0].gray.stalls = Some(Cycle::new(self.0.now(), length, period));
    }

    /// Pauses the node's process for `length` of every `period`, beginning now.
    pub fn pause_periodically(&self, node: NodeId, length: Duration, period: Duration) {
        let cycle = Cycle::new(self.0.now(), length, period);
        self.0.machines.borrow_mut()[node.0].gray.pauses = Some(cycle);
        self.0.repeat_pause(node.0, cycle);
    }

    /// Replaces the fault of each of `links`, which are (from, to). With [`LinkFault::Narrow`], they share one
    /// bottleneck.
    pub fn impair_links(&self, links: &[(NodeId, NodeId)], fault: LinkFault) {
        self.0.impair_links(links.iter().map(|(from, to)| (from.0, to.0)), fault);
    }

    /// Ends the node's slow flushes, its periodic stalls and pauses, and every [`LinkFault`] from and to it. A current
    /// pause and the submitted disk operations keep their ends.
    pub fn end_gray_faults(&self, node: NodeId) {
        self.0.machines.borrow_mut()[node.0].gray = GrayFaults::default();
        self.0.restore_links(node.0);
    }
}
