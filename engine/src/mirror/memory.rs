//! A core's memory for mirrors (M8). It is borrowed from the tail cache.
//!
//! Invariant: a task that holds the memory of a response does not wait for that of another.

use std::cell::Cell;
use std::rc::Rc;

use anyhow::{Result, anyhow, ensure};
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::memory::{Class, Loan, MemoryBudget, Permit, SpareMemory};

/// The most bytes of records that one Fetch asks for.
const MAX_FETCH_BYTES: usize = 8 << 20;
/// The 64ths of a core's memory for connections, and for the data that rounds keep.
const STATE_SHARES: usize = 4;

/// Counts the bytes that are in use within one limit.
#[derive(Default)]
struct Pool {
    used: Cell<usize>,
    released: Notify,
}

pub(super) struct MirrorMemory {
    budget: MemoryBudget,
    lender: SpareMemory,
    responses: Rc<Pool>,
    state: Rc<Pool>,
    /// Serves the responses in their order of arrival.
    turn: FifoLock,
}

/// Memory that is released on drop.
pub(super) struct Charge {
    pool: Rc<Pool>,
    loan: Loan,
    bytes: usize,
    _permit: Option<Permit>,
}

impl Charge {
    fn resize(&mut self, bytes: usize) {
        self.pool.used.set(self.pool.used.get() - self.bytes + bytes);
        self.loan.force_resize(bytes);
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
        self.pool.released.notify();
    }
}

impl MirrorMemory {
    pub(super) fn new(budget: &MemoryBudget) -> MirrorMemory {
        MirrorMemory {
            budget: budget.clone(),
            lender: SpareMemory::new(budget, Class::Mirror),
            responses: Rc::default(),
            state: Rc::default(),
            turn: FifoLock::default(),
        }
    }

    fn charge(&self, pool: &Rc<Pool>, bytes: usize, permit: Option<Permit>) -> Charge {
        let mut charge = Charge { pool: pool.clone(), loan: self.lender.empty_loan(), bytes: 0, _permit: permit };
        charge.resize(bytes);
        charge
    }

    /// Returns the size of a Fetch whose response needs no permit, unless it has a larger batch.
    pub(super) fn fetch_bytes(&self) -> usize {
        (self.budget.oversized_bytes() / 2).min(MAX_FETCH_BYTES)
    }

    /// Waits for the memory of a response. An oversized one also gets memory for the journal's copy of its batch.
    ///
    /// # Errors
    /// If the response can never fit.
    pub(super) async fn for_response(&self, bytes: usize) -> Result<Charge> {
        if bytes > self.budget.oversized_bytes() {
            let allowance = self.budget.allowance();
            ensure!(2 * bytes <= allowance.max_bytes(), "a response of {} MiB needs more --memory", bytes >> 20);
            return Ok(self.charge(&self.responses, 0, Some(allowance.acquire(2 * bytes).await)));
        }
        let _turn = self.turn.lock().await;
        let fits = || (self.responses.used.get() + bytes <= 2 * self.budget.oversized_bytes()).then_some(());
        self.responses.released.wait_until(fits).await;
        Ok(self.charge(&self.responses, bytes, None))
    }

    /// Returns the memory for work that cannot wait, because its task holds a response.
    ///
    /// # Errors
    /// If the amount is oversized and does not fit now.
    pub(super) fn for_work(&self, bytes: usize) -> Result<Charge> {
        if bytes <= self.budget.oversized_bytes() {
            return Ok(self.charge(&self.responses, bytes, None));
        }
        let allowance = self.budget.allowance();
        let permit = allowance.try_acquire_passive(bytes).filter(|_| bytes <= allowance.max_bytes());
        let permit = permit.ok_or_else(|| anyhow!("decoding a response needs {} MiB of --memory", bytes >> 20))?;
        Ok(self.charge(&self.responses, 0, Some(permit)))
    }

    /// Returns an empty charge for state whose size the source controls.
    pub(super) fn empty_state(&self) -> Charge {
        self.charge(&self.state, 0, None)
    }

    /// Adds `bytes` to a charge from [`MirrorMemory::empty_state`]. `what` is a plural noun.
    ///
    /// # Errors
    /// If the core's limit for such state would be exceeded.
    pub(super) fn grow(&self, charge: &mut Charge, bytes: usize, what: &str) -> Result<()> {
        let fits = self.state.used.get() + bytes <= STATE_SHARES * self.budget.share_bytes();
        ensure!(fits, "the source has more {what} than fit into --memory; raise it, or narrow the mirror's patterns");
        charge.resize(charge.bytes + bytes);
        Ok(())
    }

    /// Returns an empty loan for state that the number of local partitions limits.
    pub(super) fn empty_loan(&self) -> Loan {
        self.lender.empty_loan()
    }
}
