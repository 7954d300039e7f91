//! Counters of undrained bytes, which are in the journal but not yet in a segment, per log and per core.

use std::cell::Cell;
use std::rc::Rc;

/// The total bytes of a core's logs that are not yet in a segment. Clones share the counters.
#[derive(Clone, Default)]
pub(crate) struct UndrainedTotal(Rc<[Cell<usize>; 4]>);

impl UndrainedTotal {
    /// Returns the bytes that are in the journal but not yet in a segment, including those of logs whose segments
    /// cannot be written.
    pub(crate) fn bytes(&self) -> usize {
        self.waiting() + self.broken()
    }

    /// Returns the bytes that are waiting to be copied from the write-ahead journal to segments. Logs whose segment
    /// files cannot be written are not counted.
    pub(crate) fn waiting(&self) -> usize {
        self.0[0].get()
    }

    /// Returns the bytes that remain in the journal because their logs' segments cannot be written.
    pub(crate) fn broken(&self) -> usize {
        self.0[1].get()
    }

    /// Returns the bytes waiting to be written directly to segments, bypassing the journal. They are not durable yet
    /// and are not included in `bytes`.
    pub(crate) fn direct(&self) -> usize {
        self.0[2].get()
    }

    /// Returns the bytes that have been drained but that no checkpoint covers. A startup would still have to copy them.
    pub(crate) fn uncheckpointed(&self) -> usize {
        self.0[3].get()
    }

    /// Records a durable checkpoint. `bytes` is the value of [`UndrainedTotal::uncheckpointed`] when it began.
    pub(crate) fn on_checkpoint(&self, bytes: usize) {
        self.0[3].update(|total| total - bytes);
    }
}

/// Counts one log's bytes that are not yet in a segment, and keeps the core's total up to date.
#[derive(Default)]
pub(super) struct Undrained {
    bytes: usize,
    is_broken: bool,
    direct_bytes: usize,
    total: UndrainedTotal,
}

impl Undrained {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets whether the log is broken, meaning that its segment files cannot be written.
    ///
    /// Bytes that wait to be written to segments are totalled separately for healthy and broken logs. This moves the
    /// log's bytes to the matching total.
    pub(super) fn set_broken(&mut self, is_broken: bool) {
        let total = self.total.clone();
        self.count_in(&total, is_broken);
    }

    pub(super) fn add(&mut self, bytes: usize) {
        let total = &self.total.0[usize::from(self.is_broken)];
        self.bytes += bytes;
        total.set(total.get() + bytes);
    }

    pub(super) fn sub(&mut self, bytes: usize) {
        let total = &self.total.0[usize::from(self.is_broken)];
        assert!(
            bytes <= self.bytes && bytes <= total.get(),
            "the count of bytes waiting to be written to segments must not become negative"
        );
        self.bytes -= bytes;
        total.set(total.get() - bytes);
    }

    /// Like [`Undrained::sub`], for bytes that remain in the journal until the next checkpoint.
    pub(super) fn on_drained(&mut self, bytes: usize) {
        self.sub(bytes);
        self.total.0[3].update(|total| total + bytes);
    }

    /// Sets how many bytes of this log are waiting to be written directly to its segment, bypassing the journal.
    pub(super) fn set_direct(&mut self, bytes: usize) {
        let total = &self.total.0[2];
        total.set(total.get() - std::mem::replace(&mut self.direct_bytes, bytes) + bytes);
    }

    /// Makes this log's bytes that are not yet in a segment count towards `total`, and subtracts them from the previous
    /// total. `is_broken` is true if the log's segment files cannot be written; such bytes are counted separately.
    pub(super) fn count_in(&mut self, total: &UndrainedTotal, is_broken: bool) {
        let (bytes, direct_bytes) = (self.bytes, self.direct_bytes);
        self.sub(bytes);
        self.set_direct(0);
        (self.total, self.is_broken) = (total.clone(), is_broken);
        self.add(bytes);
        self.set_direct(direct_bytes);
    }
}

impl Drop for Undrained {
    fn drop(&mut self) {
        self.sub(self.bytes);
        self.set_direct(0);
    }
}
