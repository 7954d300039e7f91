//! Measures whether a disk limits its writes per second, for the first start of a node and for `corelog doctor --disk`.
//!
//! A low rate alone is no evidence of a limit, because the latency of the disk or a busy CPU also causes one. At a
//! limit, the rate depends neither on the time nor on the number of writes in flight. So [`WRITERS`] threads each
//! overwrite a block of their own file, durably and one write at a time, as the journals do. A warm-up uses up a
//! volume's allowance for short bursts. The writes are then counted in four intervals, and half of the threads stop
//! after the second. The disk has a limit if the four counts agree, and the threads have mostly waited for the disk.
//!
//! Invariant: the files have no names, so a process that is killed leaves nothing behind.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::linux::{self, DirectIo};

use super::{Host, cpu_times};

const WRITERS: usize = 64;
const WARM_UP: Duration = Duration::from_millis(700);
const INTERVAL: Duration = Duration::from_millis(500);
/// The last write starts after 2.7 seconds, so a disk with more than 110 IOPS is done within three.
const INTERVALS: usize = 4;
/// The highest count of the intervals is at most this multiple of the lowest.
const MAX_SPREAD: f64 = 1.2;
/// The largest share of their time that the threads may spend on a CPU or in its queue.
const MAX_CPU_SHARE: f64 = 0.25;
/// The highest rate that counts as a limit. Every disk has a highest rate, but above this one a write from each of 24
/// shards takes under a millisecond, and fewer shards would cost more than they gain.
const MAX_LIMIT: u64 = 24_000;
/// The measurement ends after this many writes, which no disk with a limit completes in time.
const MAX_WRITES: u64 = 3 * MAX_LIMIT;
/// The space in bytes that each file reserves, so that the blocks are spread over the disks of a striped volume.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// The files together reserve at most the free space divided by this number.
const FREE_SPACE_DIVISOR: u64 = 100;

/// The result of a measurement. All numbers are durable writes of 4 KiB per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskIops {
    /// The disk takes this many writes and no more. At least 1.
    Limit(u64),
    /// The disk takes too many writes for a limit to matter.
    Fast(u64),
    /// The rate has changed with the time or with the number of writes in flight.
    Unsteady { lowest: u64, highest: u64 },
    /// The CPUs were too busy to keep the disk busy.
    CpuBound(u64),
}

impl DiskIops {
    /// Measures the disks of the existing directories `dirs` at the same time, so that directories on one disk each get
    /// their share. Returns a result for each.
    pub(super) fn measure_all(host: &Host, dirs: &[PathBuf], direct_io: DirectIo) -> Vec<io::Result<DiskIops>> {
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for dir in dirs {
                threads.push(thread::Builder::new().spawn_scoped(scope, move || measure(host, dir, direct_io)));
            }
            threads.into_iter().map(|thread| thread?.join().expect("a measurement does not panic")).collect()
        })
    }

    /// Returns a rate that the disk has sustained.
    pub(super) fn sustained(self) -> u64 {
        let (Self::Limit(iops) | Self::Fast(iops) | Self::CpuBound(iops) | Self::Unsteady { lowest: iops, .. }) = self;
        iops
    }

    /// Judges the `counts` of writes in each interval. `cpu_share` is from 0 to 1, or `None` if the kernel does not
    /// report it. The counts alone decide then.
    fn from_counts(counts: [u64; INTERVALS], cpu_share: Option<f64>) -> DiskIops {
        let rates = counts.map(|count| (count as f64 / INTERVAL.as_secs_f64()) as u64);
        let mean = rates.iter().sum::<u64>() / INTERVALS as u64;
        let lowest = rates.into_iter().fold(u64::MAX, u64::min);
        let highest = rates.into_iter().fold(0, u64::max);
        if lowest > MAX_LIMIT {
            DiskIops::Fast(mean)
        } else if cpu_share.is_some_and(|share| share > MAX_CPU_SHARE) {
            DiskIops::CpuBound(mean)
        } else if lowest == 0 || highest as f64 > MAX_SPREAD * lowest as f64 {
            DiskIops::Unsteady { lowest, highest }
        } else {
            DiskIops::Limit(mean)
        }
    }
}

impl fmt::Display for DiskIops {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskIops::Limit(iops) => write!(f, "a limit of {iops} IOPS"),
            DiskIops::Fast(iops) => write!(f, "at least {iops} IOPS"),
            DiskIops::Unsteady { lowest, highest } => write!(f, "{lowest} to {highest} IOPS, and no steady limit"),
            DiskIops::CpuBound(iops) => write!(f, "at least {iops} IOPS, but the CPUs were too busy to find a limit"),
        }
    }
}

/// The state that the threads of one measurement share.
struct Measurement<'a> {
    host: &'a Host,
    dir: &'a Path,
    direct_io: DirectIo,
    block: &'a [u8],
    /// The size of each file in blocks, at least 1.
    file_blocks: u64,
    start: Instant,
    /// All completed writes, including those of the warm-up.
    writes: AtomicU64,
    counts: [AtomicU64; INTERVALS],
}

/// A thread that has finished.
struct Writer {
    /// Closing the file frees its space, which would disturb the other threads.
    _file: File,
    lifetime: Duration,
    /// The part of `lifetime` on a CPU or in its queue.
    runnable: Option<Duration>,
}

fn measure(host: &Host, dir: &Path, direct_io: DirectIo) -> io::Result<DiskIops> {
    let share = linux::disk_space(dir)?.bytes_available / FREE_SPACE_DIVISOR / WRITERS as u64;
    let file_blocks = share.min(MAX_FILE_BYTES) / BLOCK as u64;
    if file_blocks == 0 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let memory = random_bytes(2 * BLOCK)?;
    let block = &memory[memory.as_ptr().align_offset(BLOCK)..][..BLOCK];
    let measurement = &Measurement {
        host,
        dir,
        direct_io,
        block,
        file_blocks,
        start: linux::now(),
        writes: AtomicU64::new(0),
        counts: Default::default(),
    };
    let writers = thread::scope(|scope| {
        let spawn = |index| thread::Builder::new().spawn_scoped(scope, move || measurement.write(index));
        let threads = (0..WRITERS).map(spawn).collect::<io::Result<Vec<_>>>()?;
        threads.into_iter().map(|it| it.join().expect("a writer does not panic")).collect::<io::Result<Vec<_>>>()
    })?;
    let writes = measurement.writes.load(Ordering::Relaxed);
    if writes >= MAX_WRITES {
        return Ok(DiskIops::Fast((writes as f64 / linux::now().since(measurement.start).as_secs_f64()) as u64));
    }
    let lifetime: Duration = writers.iter().map(|writer| writer.lifetime).sum();
    let runnable: Option<Duration> = writers.iter().map(|writer| writer.runnable).sum();
    let counts = measurement.counts.each_ref().map(|count| count.load(Ordering::Relaxed));
    Ok(DiskIops::from_counts(counts, runnable.map(|runnable| runnable.div_duration_f64(lifetime))))
}

impl Measurement<'_> {
    /// Runs the thread with `index`, which is below [`WRITERS`].
    fn write(&self, index: usize) -> io::Result<Writer> {
        let file = unnamed_file(self.dir, self.direct_io, libc::O_DSYNC)?;
        reserve(&file, self.file_blocks * BLOCK as u64);
        // A filesystem may align all files alike, so each thread has another position.
        let position = self.file_blocks * index as u64 / WRITERS as u64 * BLOCK as u64;
        let intervals = if index.is_multiple_of(2) { INTERVALS } else { INTERVALS / 2 };
        let mut lifetime = Duration::ZERO;
        while lifetime < WARM_UP + INTERVAL * intervals as u32 && self.writes.load(Ordering::Relaxed) < MAX_WRITES {
            file.write_all_at(self.block, position)?;
            self.writes.fetch_add(1, Ordering::Relaxed);
            lifetime = linux::now().since(self.start);
            let interval = lifetime.checked_sub(WARM_UP).map(|time| time.div_duration_f64(INTERVAL) as usize);
            if let Some(count) = interval.and_then(|interval| self.counts.get(interval)) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(Writer { _file: file, lifetime, runnable: cpu_times::own_runnable_time(self.host) })
    }
}

/// Allocates the first `bytes` of `file` without writing them. A failure only leaves the file sparse.
#[expect(unsafe_code, reason = "the standard library has no fallocate")]
fn reserve(file: &File, bytes: u64) {
    // SAFETY: the call takes plain integers, and the descriptor is open.
    unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, bytes as libc::off_t) };
}

/// Returns data for test writes. Some devices compress or skip zeros.
pub(super) fn random_bytes(len: usize) -> io::Result<Vec<u8>> {
    let mut memory = vec![0; len];
    aws_lc_rs::rand::fill(&mut memory).map_err(|_| io::Error::other("no random numbers are available"))?;
    Ok(memory)
}

/// Creates a file without a name on the filesystem of `dir`, for writing with the open `flags`. It uses direct I/O
/// where a node with `direct_io` would, and fails with `Unsupported` where that node would not start.
#[expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]
pub(super) fn unnamed_file(dir: &Path, direct_io: DirectIo, flags: i32) -> io::Result<File> {
    static NAMES: AtomicU64 = AtomicU64::new(0);
    let create = |flags: i32| match File::options().write(true).custom_flags(flags | libc::O_TMPFILE).open(dir) {
        // On such a filesystem, the name exists until just before the first write.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            let number = NAMES.fetch_add(1, Ordering::Relaxed);
            let path = dir.join(format!(".corelog-test-{}-{number}", std::process::id()));
            // A call that rejects O_DIRECT has already created the file.
            let file = File::options().write(true).create_new(true).custom_flags(flags).open(&path);
            let removed = fs::remove_file(&path);
            file.and_then(|file| removed.map(|()| file))
        }
        file => file,
    };
    if direct_io != DirectIo::Off {
        match create(flags | libc::O_DIRECT) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            Ok(file) if !linux::allows_direct_io(&file) => {}
            file => return file,
        }
    }
    if direct_io == DirectIo::On {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "no direct I/O in blocks of 4 KiB"));
    }
    create(flags)
}

#[cfg(test)]
mod tests {
    use super::DiskIops::{CpuBound, Fast, Limit, Unsteady};
    use super::*;

    #[test]
    fn only_a_steady_rate_that_ignores_the_queue_is_a_limit() {
        let judge = |rates: [u64; INTERVALS], cpu_share| DiskIops::from_counts(rates.map(|rate| rate / 2), cpu_share);
        assert_eq!(judge([3_000, 3_100, 2_900, 3_000], Some(0.01)), Limit(3_000));
        assert_eq!(judge([300; 4], None), Limit(300));
        assert_eq!(judge([20_000; 4], Some(0.1)), Limit(20_000));
        assert_eq!(judge([40_000; 4], Some(0.1)), Fast(40_000));
        assert_eq!(judge([3_000; 4], Some(0.6)), CpuBound(3_000));
        for (rates, lowest, highest, cause) in [
            ([12_800, 12_800, 6_400, 6_400], 6_400, 12_800, "a latency of 5 ms"),
            ([9_000, 3_000, 3_000, 3_000], 3_000, 9_000, "the end of a burst"),
            ([3_000, 3_000, 1_000, 3_000], 1_000, 3_000, "another program"),
            ([0; 4], 0, 0, "a stall"),
        ] {
            assert_eq!(judge(rates, Some(0.01)), Unsteady { lowest, highest }, "{cause}");
        }
    }
}
