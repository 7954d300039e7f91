//! Limits the reads that one core has in flight in each data directory.

use std::cell::Cell;
use std::rc::Rc;

use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;

use crate::log::journal::device::Device;

/// Maximum bytes of one core's reads in one data directory that the read cache does not pay for. A larger read runs
/// alone.
const MAX_READ_BYTES_IN_FLIGHT: usize = 2 * DISK_READ_BYTES;

/// One core's limits on the reads of one data directory. Each directory has its own, so that reads that are stuck on
/// one disk do not block the other disks.
pub(super) struct DiskLimits {
    pub(super) device: Device,
    /// The limits of the reads that may wait for the device's scheduler.
    background: ReadLimits,
    /// The limits of the [`DiskWork::CatchUp`] reads.
    catch_up: ReadLimits,
    /// The limits of the [`DiskWork::Urgent`] reads, which must not queue behind the others.
    urgent: ReadLimits,
}

pub(super) struct ReadLimits {
    /// Enforces [`MAX_READ_BYTES_IN_FLIGHT`].
    pub(super) bytes: InFlight,
    /// Limits the directory to a part of the core's [permits](super::OpenSegments::permit).
    pub(super) reads: InFlight,
}

impl DiskLimits {
    /// `max_reads` is the core's number of [permits](super::OpenSegments::permit).
    pub(super) fn new(device: Device, max_reads: usize) -> Rc<DiskLimits> {
        let limits = |reads| ReadLimits { bytes: InFlight::new(MAX_READ_BYTES_IN_FLIGHT), reads: InFlight::new(reads) };
        let [background, urgent, catch_up] = [2, 4, 8].map(|divisor| limits(max_reads / divisor));
        Rc::new(DiskLimits { device, background, catch_up, urgent })
    }

    pub(super) fn of(&self, work: DiskWork) -> &ReadLimits {
        match work {
            DiskWork::Urgent => &self.urgent,
            DiskWork::CatchUp => &self.catch_up,
            _ => &self.background,
        }
    }
}

/// Limits an amount in flight. Reads start in arrival order, so small reads cannot starve a large one.
#[derive(Default)]
pub(super) struct InFlight {
    max: usize,
    used: Cell<usize>,
    queue: FifoLock,
    released: Notify,
}

impl InFlight {
    fn new(max: usize) -> InFlight {
        InFlight { max, ..InFlight::default() }
    }

    pub(super) async fn acquire(&self, amount: usize) -> InFlightPermit<'_> {
        let _guard = self.queue.lock().await;
        let fits = || self.used.get() == 0 || self.used.get() + amount <= self.max;
        self.released.wait_until(|| fits().then_some(())).await;
        self.used.update(|all| all + amount);
        InFlightPermit { in_flight: self, amount }
    }
}

/// One read's share of an [`InFlight`] limit. Released on drop.
pub(super) struct InFlightPermit<'a> {
    in_flight: &'a InFlight,
    amount: usize,
}

impl Drop for InFlightPermit<'_> {
    fn drop(&mut self) {
        self.in_flight.used.update(|all| all - self.amount);
        self.in_flight.released.notify();
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn reads_wait_in_order_and_an_oversized_read_runs_alone() {
        let limit = InFlight::new(MAX_READ_BYTES_IN_FLIGHT);
        let [mut first, mut second, mut huge, mut small] =
            [DISK_READ_BYTES, 1, 2 * MAX_READ_BYTES_IN_FLIGHT, 1].map(|bytes| Box::pin(limit.acquire(bytes)));
        let running = [&mut first, &mut second, &mut huge, &mut small].map(|read| block_on(poll_once(read)));
        assert_eq!(running.map(|permit| permit.is_some()), [true, true, false, false]);
        let running = [&mut huge, &mut small].map(|read| block_on(poll_once(read)));
        assert_eq!(running.map(|permit| permit.is_some()), [true, false]);
        assert!(block_on(poll_once(small)).is_some());
    }
}
