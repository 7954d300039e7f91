//! Counters of undrained bytes, which are in the journal but not yet in a segment, per log and per core.

use std::cell::Cell;
use std::rc::Rc;

/// The total bytes of a core's logs that are not yet in a segment. Clones share the counters.
#[derive(Clone, Default)]
pub(crate) struct UndrainedTotal(Rc<[Cell<usize>; 3]>);

impl UndrainedTotal {
    /// Returns the bytes that are in the journal but not yet in a segment, including those of logs whose segments
    /// cannot be written.
    pub(crate) fn bytes(&self) -> usize {
        self.waiting() + self.broken()
    }

    /// Returns the bytes in the journal that are waiting to be written to segments, excluding logs whose segments
    /// cannot be written.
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

    /// Sets whether the log's segments are unwritable.
    ///
    /// The core counts bytes that are not yet in a segment separately for writable and unwritable logs. This moves the
    /// log's bytes to the matching counter.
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

    /// Sets how many bytes of this log are waiting to be written directly to its segment, bypassing the journal.
    pub(super) fn set_direct(&mut self, bytes: usize) {
        let total = &self.total.0[2];
        total.set(total.get() - std::mem::replace(&mut self.direct_bytes, bytes) + bytes);
    }

    /// Moves this log's count of bytes not yet in a segment from its current per-core total to `total`.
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
