//! Memory for optimizations that are skipped when memory is short.

use std::cell::RefCell;
use std::rc::Rc;

use super::{Class, MemoryBudget, Reservation};

/// An optimization may use the memory that the tail cache can still lend, divided by this number.
const SPARE_DIVISOR: usize = 4;

/// Lends a limited part of the tail cache's memory. A borrower never waits.
pub struct SpareMemory(Rc<RefCell<Reservation>>);

/// Bytes borrowed from [`SpareMemory`]. Returned on drop.
pub struct Loan {
    total: Rc<RefCell<Reservation>>,
    bytes: usize,
}

impl SpareMemory {
    /// Creates the lender for `class`, which must be a class that borrows from the tail cache.
    pub fn new(budget: &MemoryBudget, class: Class) -> SpareMemory {
        SpareMemory(Rc::new(RefCell::new(budget.empty_reservation(class))))
    }

    /// Charges `bytes`, or returns `None` if that would exceed the limit.
    pub fn try_borrow(&self, bytes: usize) -> Option<Loan> {
        let mut loan = self.empty_loan();
        loan.try_resize(bytes).then_some(loan)
    }

    /// Returns a loan of zero bytes, to be resized later.
    pub fn empty_loan(&self) -> Loan {
        Loan { total: self.0.clone(), bytes: 0 }
    }
}

impl Loan {
    /// Changes the loan to `bytes`. Returns false if it would grow beyond the limit.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.bytes || {
            let total = self.total.borrow();
            total.bytes - self.bytes + bytes <= total.budget.limit(total.class) / SPARE_DIVISOR
        };
        if fits {
            self.force_resize(bytes);
        }
        fits
    }

    /// Changes the loan to `bytes`, even beyond the limit. The caller must bound the amount in another way.
    pub fn force_resize(&mut self, bytes: usize) {
        let mut total = self.total.borrow_mut();
        let sum = total.bytes - std::mem::replace(&mut self.bytes, bytes) + bytes;
        total.force_resize(sum);
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.force_resize(0);
    }
}
