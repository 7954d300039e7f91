//! The speed of a simulated disk.
//!
//! A disk serves its operations in arrival order. Each takes a share of the IOPS and of the bandwidth, and completes
//! one latency after its turn. The latencies of different operations overlap. A cloud volume enforces its limits with
//! token buckets, so that a short burst after idle time does not queue.

use std::time::Duration;

use super::random::Random;
use crate::io::Instant;

/// The largest transfer that counts as one operation against the IOPS, in bytes.
const MAX_OPERATION_BYTES: u64 = 256 << 10;
/// How many times faster a disk frees space than it writes.
const DISCARD_SPEEDUP: u64 = 16;

/// The latency and the limits of a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskProfile {
    /// The time of one round trip to the idle disk. Each trip varies by up to a tenth.
    pub latency: Duration,
    /// The most operations per second; at least 1.
    pub iops: u64,
    /// The most bytes per second of reads and writes together; at least 1.
    pub bytes_per_second: u64,
    /// The idle time for which the disk keeps its unused IOPS and bandwidth.
    pub burst: Duration,
}

impl DiskProfile {
    /// A local NVMe drive.
    pub const NVME: DiskProfile = DiskProfile {
        latency: Duration::from_micros(100),
        iops: 200_000,
        bytes_per_second: 2_000_000_000,
        burst: Duration::ZERO,
    };
    /// A general-purpose cloud volume.
    pub const CLOUD: DiskProfile = DiskProfile {
        latency: Duration::from_millis(1),
        iops: 3_000,
        bytes_per_second: 125_000_000,
        burst: Duration::from_millis(10),
    };
    /// A cloud volume with provisioned IOPS and bandwidth.
    pub const FAST_CLOUD: DiskProfile = DiskProfile {
        latency: Duration::from_micros(500),
        iops: 16_000,
        bytes_per_second: 1_000_000_000,
        ..DiskProfile::CLOUD
    };
    /// A hard disk that reorders its queue.
    pub const HARD_DISK: DiskProfile = DiskProfile {
        latency: Duration::from_millis(4),
        iops: 250,
        bytes_per_second: 200_000_000,
        burst: Duration::ZERO,
    };
}

/// An operation that reaches the disk.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// A read, a write without a flush, or a durable write to space that has been written before.
    Transfer { bytes: u64 },
    /// A durable write to unwritten space. The filesystem needs two more trips to commit the space as written.
    FirstDurableWrite { bytes: u64 },
    /// The flush of a file or a directory, which is such a commit alone.
    Flush,
    /// The release of a file's space.
    Discard { bytes: u64 },
}

/// The queue of one disk.
pub(super) struct DiskQueue {
    pub(super) profile: DiskProfile,
    /// When the submitted operations will have used up their IOPS, and their bandwidth, in nanoseconds.
    busy_until: [u64; 2],
}

impl DiskQueue {
    pub(super) fn new(profile: DiskProfile) -> DiskQueue {
        DiskQueue { profile, busy_until: [0; 2] }
    }

    /// Queues `access` at `now`, and returns the nanoseconds until it completes.
    pub(super) fn submit(&mut self, now: Instant, access: Access, random: &mut Random) -> u64 {
        let (bytes, commits, trips) = match access {
            Access::Transfer { bytes } => (bytes, 0, 1),
            Access::FirstDurableWrite { bytes } => (bytes, 1, 3),
            Access::Flush => (0, 1, 2),
            Access::Discard { bytes } => (bytes / DISCARD_SPEEDUP, 0, 1),
        };
        let DiskProfile { latency, iops, bytes_per_second, burst } = self.profile;
        let costs = [(bytes.div_ceil(MAX_OPERATION_BYTES) + commits, iops), (bytes, bytes_per_second)];
        let earliest = now.0.saturating_sub(burst.as_nanos() as u64);
        let mut turn = now.0;
        for (busy_until, (amount, per_second)) in self.busy_until.iter_mut().zip(costs) {
            *busy_until = earliest.max(*busy_until) + amount * 1_000_000_000 / per_second;
            turn = turn.max(*busy_until);
        }
        turn - now.0 + trips * latency.as_nanos() as u64 * random.between(90, 110) / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Submits `count` operations at once to an idle cloud volume, and returns the milliseconds until the last ends.
    fn time_ms(access: Access, count: usize) -> f64 {
        let mut queue = DiskQueue::new(DiskProfile::CLOUD);
        let mut random = Random::stream(1, 0);
        let times = (0..count).map(|_| queue.submit(Instant(1 << 40), access, &mut random));
        times.max().expect("there are operations") as f64 / 1e6
    }

    #[test]
    fn a_cloud_volume_has_its_latency_and_its_limits() {
        assert!((0.9..=1.1).contains(&time_ms(Access::Transfer { bytes: 64 << 10 }, 1)));
        assert!((2.7..=3.3).contains(&time_ms(Access::FirstDurableWrite { bytes: 64 << 10 }, 1)));
        assert!((985.0..995.0).contains(&time_ms(Access::Transfer { bytes: 4 << 10 }, 3_000)));
        assert!((985.0..995.0).contains(&time_ms(Access::Transfer { bytes: 1_000_000 }, 125)));
    }
}
