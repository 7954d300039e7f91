//! How much of a log, and of all logs of a core, is in no segment yet.

use std::cell::Cell;
use std::rc::Rc;

/// Bytes that are in no segment yet, over the logs of a core. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct UndrainedTotal(Rc<[Cell<usize>; 3]>);

impl UndrainedTotal {
    /// All of them.
    pub(crate) fn bytes(&self) -> usize {
        self.waiting() + self.broken()
    }

    /// Those that the next drains take away.
    pub(crate) fn waiting(&self) -> usize {
        self.0[0].get()
    }

    /// Those of logs whose segment cannot be written.
    pub(crate) fn broken(&self) -> usize {
        self.0[1].get()
    }

    /// Besides these, those on their way past the journal, which are not durable yet.
    pub(crate) fn direct(&self) -> usize {
        self.0[2].get()
    }
}

/// A log's bytes that are in no segment yet.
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

    /// The segment cannot be written, or can again.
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
        assert!(bytes <= self.bytes && bytes <= total.get(), "what is drained was counted");
        self.bytes -= bytes;
        total.set(total.get() - bytes);
    }

    /// So many bytes are on their way past the journal.
    pub(super) fn set_direct(&mut self, bytes: usize) {
        let total = &self.total.0[2];
        total.set(total.get() - std::mem::replace(&mut self.direct_bytes, bytes) + bytes);
    }

    /// Counts them elsewhere from now on.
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
