//! Process-wide counts of the operations that dominate the CPU cost of the data path, and of the memory in use.
//!
//! Tests compare the counts with budgets. Without the `costs` feature, which only tests enable, counting compiles to
//! nothing.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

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
    /// Bytes copied into buffers for disk I/O, or out of the TLS library for a send.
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

/// An amount of memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub enum Gauge {
    /// The heap allocations and I/O buffers that are in use.
    AllocatedBytes,
    /// The reservations from the memory budgets.
    ChargedBytes,
}

static GAUGES: [AtomicI64; 2] = [const { AtomicI64::new(0) }; 2];
/// The largest difference between the allocated and the charged bytes since the last report.
static MAX_UNCHARGED_BYTES: AtomicI64 = AtomicI64::new(0);
/// The most CPU time that a task has used without yielding since the last report.
static MAX_POLL_NS: AtomicU64 = AtomicU64::new(0);

impl Gauge {
    /// Records that one allocation or reservation has changed its size from `old` to `new` bytes.
    #[inline]
    pub fn resize(self, old: usize, new: usize) {
        if ARE_COUNTED && old != new {
            GAUGES[self as usize].fetch_add(new as i64 - old as i64, Ordering::Relaxed);
            if matches!(self, Gauge::AllocatedBytes) && new > old {
                let uncharged = Gauge::AllocatedBytes.get() - Gauge::ChargedBytes.get();
                MAX_UNCHARGED_BYTES.fetch_max(uncharged, Ordering::Relaxed);
            }
        }
    }

    fn get(self) -> i64 {
        GAUGES[self as usize].load(Ordering::Relaxed)
    }
}

/// Runs one poll of a task and records its CPU time. `cpu_ns` returns the CPU time of the calling thread.
#[inline]
pub fn time_poll<T>(cpu_ns: impl Fn() -> u64, poll: impl FnOnce() -> T) -> T {
    let start_ns = if ARE_COUNTED { cpu_ns() } else { 0 };
    let result = poll();
    if ARE_COUNTED {
        MAX_POLL_NS.fetch_max(cpu_ns() - start_ns, Ordering::Relaxed);
    }
    result
}

/// Returns one line of the form `Name value` for each [`Cost`] and [`Gauge`], and for the maxima `MaxUnchargedBytes` and
/// `MaxPollNs`. The maxima then start again from zero.
pub fn report() -> String {
    let costs = Cost::ALL.map(|cost| format!("{cost:?} {}\n", COUNTS[cost as usize].load(Ordering::Relaxed)));
    let gauges = [Gauge::AllocatedBytes, Gauge::ChargedBytes].map(|gauge| format!("{gauge:?} {}\n", gauge.get()));
    format!(
        "{}{}MaxUnchargedBytes {}\nMaxPollNs {}\n",
        costs.concat(),
        gauges.concat(),
        MAX_UNCHARGED_BYTES.swap(0, Ordering::Relaxed),
        MAX_POLL_NS.swap(0, Ordering::Relaxed)
    )
}
