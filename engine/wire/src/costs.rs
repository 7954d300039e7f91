//! Process-wide counts of the operations that dominate the CPU cost of the data path.
//!
//! Tests compare the counts with budgets. Without the `costs` feature, which only tests enable, counting compiles to
//! nothing.

use std::sync::atomic::{AtomicU64, Ordering};

/// True if this build counts costs.
pub const ARE_COUNTED: bool = cfg!(feature = "costs");

/// A counted operation.
#[derive(Debug, Clone, Copy)]
pub enum Cost {
    /// Heap allocations and reallocations.
    Allocations,
    /// Readings of the monotonic clock and the wall clock, except those inside the task scheduler.
    ClockReads,
    /// Bytes over which a CRC-32C was computed.
    ChecksummedBytes,
    /// Bytes copied into buffers for disk I/O.
    CopiedBytes,
    /// Mailbox messages between cores.
    Messages,
}

static COUNTS: [AtomicU64; Cost::ALL.len()] = [const { AtomicU64::new(0) }; Cost::ALL.len()];

impl Cost {
    const ALL: [Cost; 5] =
        [Cost::Allocations, Cost::ClockReads, Cost::ChecksummedBytes, Cost::CopiedBytes, Cost::Messages];

    /// Adds `amount` to this count.
    #[inline]
    pub fn add(self, amount: usize) {
        if ARE_COUNTED {
            COUNTS[self as usize].fetch_add(amount as u64, Ordering::Relaxed);
        }
    }
}

/// Returns one line of the form `Name count` for each [`Cost`].
pub fn report() -> String {
    Cost::ALL.map(|cost| format!("{cost:?} {}\n", COUNTS[cost as usize].load(Ordering::Relaxed))).concat()
}
