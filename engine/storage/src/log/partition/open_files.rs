//! Limits how many active segments a core keeps open, to bound file descriptors and the memory for indexes.
//!
//! A log needs a permit, called a *slot*, to open its active segment, and keeps it between writes. When no slot is
//! free, the least recently written segment is closed, skipping any that is being written or flushed. Its log reopens
//! it for the next write.
//!
//! Invariant: a segment is flushed before it is closed. A checkpoint flushes only open segments, and the kernel reports
//! write errors only to descriptors that are open at the time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::{Instant, Io};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};

use super::activity::Activity;
use super::{Log, SharedLog, drain};

/// Limits how many active segments one core keeps open, by closing the least recently written. Each open segment
/// occupies one *slot*. Clones share the state.
#[derive(Clone)]
pub(crate) struct OpenFileSlots(Rc<Inner>);

struct Inner {
    max_slots: usize,
    memory: MemoryBudget,
    /// The memory reserved for the indexes of the open segments.
    reserved: RefCell<Reservation>,
    /// Notified when a log finishes writing or flushing its segments.
    finished: Notify,
    next_sequence: Cell<u64>,
    /// The logs that count against the core's limit on open active segments, least recently written first.
    occupied: RefCell<BTreeMap<u64, SlotHolder>>,
}

/// A log whose active segment is open, with the time of its last write. Each CPU core has a limited number of slots for
/// open segments, and this log holds one.
struct SlotHolder {
    log: Weak<RefCell<Log>>,
    last_used: Instant,
}

/// The time without writes after which an open active segment counts as idle.
///
/// When memory is short, idle segments are closed to free their in-memory indexes. Recently written segments are closed
/// only under higher memory pressure, because they would soon be reopened.
const IDLE: Duration = Duration::from_secs(10);

/// A permit (slot) for one log to keep its active segment open. Each CPU core has a limited number of them. Dropping
/// the permit makes it available to another log.
pub(crate) struct OpenFileSlot {
    slots: Rc<Inner>,
    sequence: u64,
    index_bytes: usize,
}

impl OpenFileSlot {
    /// Records that the open segment's index now uses `index_bytes` of memory, and updates the total for all open
    /// segments.
    pub(super) fn set_index_bytes(&mut self, index_bytes: usize) {
        let mut reserved = self.slots.reserved.borrow_mut();
        let others = reserved
            .bytes()
            .checked_sub(self.index_bytes)
            .expect("an open segment's index memory must be included in the core's total");
        reserved.force_resize(others + index_bytes);
        self.index_bytes = index_bytes;
    }
}

impl Drop for OpenFileSlot {
    fn drop(&mut self) {
        self.set_index_bytes(0);
        self.slots.occupied.borrow_mut().remove(&self.sequence);
    }
}

impl OpenFileSlots {
    /// Creates a limiter that allows `max_slots` active segments to be open at once. A limit of 0 is treated as 1.
    ///
    /// The limiter waits on `finished` when all open segments are too busy to close. It must be notified whenever a log
    /// finishes writing or flushing its segments.
    pub(crate) fn new(max_slots: usize, memory: &MemoryBudget, finished: Notify) -> OpenFileSlots {
        let (next_sequence, occupied) = (Cell::new(0), RefCell::default());
        let (memory, reserved) = (memory.clone(), RefCell::new(memory.empty_reservation(Class::OpenSegments)));
        OpenFileSlots(Rc::new(Inner {
            max_slots: max_slots.max(1),
            memory,
            reserved,
            finished,
            next_sequence,
            occupied,
        }))
    }

    /// Returns true if there is enough memory to open another active segment without closing one first.
    ///
    /// Each open segment keeps its index in memory. Together, these indexes may use half of the `OpenSegments` memory
    /// limit, which is borrowed from the cache of recent batches. That rises to three quarters if no open segment is
    /// idle, because a closed one would soon be reopened. The allowance is never below the `Indexes` memory limit.
    fn has_memory(&self, now: Instant) -> bool {
        let memory = &self.0.memory;
        let (reserved, min_limit) = (self.0.reserved.borrow().bytes(), memory.limit(Class::Indexes));
        let limit = memory.limit(Class::OpenSegments);
        let is_idle =
            || self.0.occupied.borrow().values().next().is_some_and(|occupied| now.since(occupied.last_used) >= IDLE);
        reserved <= (limit / 2).max(min_limit) || reserved <= (limit / 4 * 3).max(min_limit) && !is_idle()
    }

    /// Returns the number of logs that currently count against the core's limit on open active segments.
    pub(crate) fn occupied(&self) -> usize {
        self.0.occupied.borrow().len()
    }

    /// Returns the notification that fires when a log finishes writing or flushing its segments.
    pub(in crate::log) fn finished(&self) -> &Notify {
        &self.0.finished
    }

    /// Gives `log` a permit to keep its active segment open, and marks the log as most recently used. The caller must
    /// hold the lock on the log's segment files.
    ///
    /// Each CPU core has a limited number of permits. If none is free, this flushes and closes another log's segment.
    /// If all open segments are being written, it waits for a write to finish. That cannot deadlock, because the
    /// writers already have permits.
    ///
    /// # Errors
    /// If flushing the other log's segment fails. The caller gets that error because a failed flush can affect other
    /// files too.
    pub(super) async fn acquire(&self, io: &Io, log: &SharedLog) -> io::Result<()> {
        assert!(
            log.borrow().activities.is_draining(),
            "a log must lock its segment files before opening its active segment"
        );
        drop(log.borrow_mut().segments.slot.take());
        loop {
            if self.occupied() < self.0.max_slots && self.has_memory(io.now()) {
                let slot = self.insert_newest(log, io.now());
                log.borrow_mut().segments.slot = Some(slot);
                return Ok(());
            }
            // A slot holder that is draining or flushing notifies when it finishes.
            let seen = self.0.finished.generation();
            match self.oldest() {
                Some(oldest) => {
                    let closed = drain::close(io, &oldest).await;
                    self.0.finished.notify();
                    closed?;
                }
                None => self.0.finished.notified_since(seen).await,
            }
        }
    }

    fn insert_newest(&self, log: &SharedLog, now: Instant) -> OpenFileSlot {
        let sequence = self.0.next_sequence.get();
        self.0.next_sequence.set(sequence + 1);
        self.0.occupied.borrow_mut().insert(sequence, SlotHolder { log: Rc::downgrade(log), last_used: now });
        let mut slot = OpenFileSlot { slots: self.0.clone(), sequence, index_bytes: 0 };
        slot.set_index_bytes(log.borrow().segments.active.as_ref().map_or(0, |active| active.index_bytes()));
        slot
    }

    /// Picks the log whose active segment to close when too many are open: the least recently written log that is not
    /// busy. Returns `None` if all are busy.
    fn oldest(&self) -> Option<SharedLog> {
        let occupied = self.0.occupied.borrow();
        occupied
            .values()
            .filter_map(|occupied| occupied.log.upgrade())
            .find(|log| log.borrow().activities.may_begin(Activity::Close))
    }
}

#[cfg(test)]
mod tests;
