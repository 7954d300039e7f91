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

use super::activity::Activity;
use super::{Log, SharedLog, drain};
use crate::io::local::Notify;
use crate::io::{Instant, Io};
use crate::memory::{Class, MemoryBudget, Reservation};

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

/// A log that counts against the core's limit on open active segments, and when it was last written.
struct SlotHolder {
    log: Weak<RefCell<Log>>,
    last_used: Instant,
}

/// The time without writes after which an open active segment counts as idle.
///
/// Idle segments are closed first to free the memory of their indexes. Others would soon be reopened, so they are
/// closed only under higher memory pressure.
const IDLE: Duration = Duration::from_secs(10);

/// A log's permit to keep its active segment open. Dropping it frees the slot.
pub(crate) struct OpenFileSlot {
    slots: Rc<Inner>,
    sequence: u64,
    index_bytes: usize,
}

impl OpenFileSlot {
    /// Sets the memory charged for this segment's index to `index_bytes`.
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
    /// Allows up to `max_slots` open active segments, but at least one. `finished` is notified whenever a log finishes
    /// writing or flushing its segments.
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

    /// Returns true if the indexes of the open active segments are within their memory limit. Otherwise a segment must
    /// be closed before another is opened.
    ///
    /// The memory is borrowed from the cache of recent batches. The limit is:
    ///
    /// - normally, half of what that cache can spare;
    /// - three quarters if every open segment was written recently, because a closed one would soon be reopened;
    /// - in any case, at least the memory allowed for indexes that are cached for reads.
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

    /// Gives `log` one of the core's limited permits to keep an active segment open, and marks it as most recently
    /// used. The caller must hold the lock on the log's segment files.
    ///
    /// If no permit is free, flushes and closes another log's segment. If all open segments are being written, waits
    /// for one of them. This cannot deadlock, because those writers already have their permits.
    ///
    /// # Errors
    /// If flushing the other log's segment fails. A failed flush is not confined to one file.
    pub(super) async fn acquire(&self, io: &Io, log: &SharedLog) -> io::Result<()> {
        assert!(log.borrow().is_draining(), "a log must lock its segment files before opening its active segment");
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

    /// Returns the least recently written log whose segment can be closed now.
    fn oldest(&self) -> Option<SharedLog> {
        let occupied = self.0.occupied.borrow();
        occupied
            .values()
            .filter_map(|occupied| occupied.log.upgrade())
            .find(|log| log.borrow().may_begin(Activity::Close))
    }
}

#[cfg(test)]
mod tests;
