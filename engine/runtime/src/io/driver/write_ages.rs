//! Tells whether a disk has stalled, from the age of a ring's oldest write.
//!
//! ext4 updates a file's modification time inside `io_uring_enter`, and waits there if its own journal is stuck. The
//! core could then not even redirect its clients. During a stall, writes therefore go straight to a kernel worker.

use std::collections::VecDeque;
use std::time::Duration;

const STALL_TIME: Duration = Duration::from_millis(100);

/// The slot and the start of each unfinished write, oldest first.
#[derive(Default)]
pub(super) struct WriteAges(VecDeque<(usize, Duration)>);

impl WriteAges {
    /// Adds the write in `slot`. Returns true if an earlier write has stalled.
    pub(super) fn start(&mut self, slot: usize, now: Duration) -> bool {
        self.0.push_back((slot, now));
        now >= self.0[0].1 + STALL_TIME
    }

    pub(super) fn finish(&mut self, slot: usize) {
        self.0.retain(|(other, _)| *other != slot);
    }
}

/// Returns the monotonic time of the kernel's last tick, which takes no system call and reads no hardware clock.
pub(super) fn tick_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_COARSE, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_lasts_until_the_old_write_has_finished() {
        let mut ages = WriteAges::default();
        assert!(!ages.start(0, STALL_TIME));
        assert!(ages.start(1, 2 * STALL_TIME));
        ages.finish(1);
        assert!(ages.start(1, 3 * STALL_TIME));
        ages.finish(0);
        assert!(!ages.start(0, 3 * STALL_TIME));
    }
}
