//! Memory for optimizations that are skipped when memory is short.

use std::cell::RefCell;
use std::rc::Rc;

use super::{Class, MemoryBudget, Reservation};

/// An optimization may use the memory that the tail cache can still lend, divided by this number.
const SPARE_DIVISOR: usize = 4;

/// Lends a limited part of the tail cache's memory. A borrower never waits.
pub(crate) struct SpareMemory(Rc<RefCell<Reservation>>);

/// Bytes borrowed from [`SpareMemory`]. Returned on drop.
pub(crate) struct Loan {
    total: Rc<RefCell<Reservation>>,
    bytes: usize,
}

impl SpareMemory {
    /// Creates the lender for `class`, which must be a class that borrows from the tail cache.
    pub(crate) fn new(budget: &MemoryBudget, class: Class) -> SpareMemory {
        SpareMemory(Rc::new(RefCell::new(budget.empty_reservation(class))))
    }

    /// Charges `bytes`, or returns `None` if that would exceed the limit.
    pub(crate) fn try_borrow(&self, bytes: usize) -> Option<Loan> {
        let mut total = self.0.borrow_mut();
        let fits = total.bytes + bytes <= total.budget.limit(total.class) / SPARE_DIVISOR;
        (fits && total.try_grow(bytes)).then(|| Loan { total: self.0.clone(), bytes })
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let mut total = self.total.borrow_mut();
        let rest = total.bytes - self.bytes;
        total.shrink_to(rest);
    }
}
