//! Checks whether io_uring can submit a journal write from the shard's own thread.
//!
//! io_uring first tries a write with `RWF_NOWAIT`. If the filesystem would block, a kernel worker thread repeats the
//! write. XFS blocks to update the file's modification time, unless it has `lazytime` on Linux 7.0 or later.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use engine_runtime::io::linux::{DirectIo, IoBackend};

use super::checks::{Finding, Verdict, pass, warn};
use super::mounts::{self, Mount};
use super::{Host, kernel};
use crate::config::Settings;

/// Size and alignment in bytes of a test write.
const BLOCK: usize = 4096;
const TEST_WRITES: usize = 5;
/// The pause before each test write. It exceeds a tick of the kernel's clock, so each write changes the file's times.
const PAUSE: Duration = Duration::from_millis(12);

/// Returns false if the settings send every write to another thread anyway.
fn may_submit_directly(settings: &Settings) -> bool {
    settings.io != Some(IoBackend::Epoll) && settings.direct_io != DirectIo::Off
}

fn needs_lazytime(mount: &Mount) -> bool {
    mount.kind == "xfs" && !mount.options.iter().any(|option| option == "lazytime")
}

/// Returns a warning for each journal directory where `lazytime` is missing and would help. Writes no file.
pub fn startup_warnings(host: &Host, settings: &Settings) -> Vec<String> {
    if settings.is_dev || !may_submit_directly(settings) || !kernel::has_nonblocking_lazytime(host) {
        return Vec::new();
    }
    let dirs = mounts::journal_dirs(settings).iter();
    let affected = dirs.filter(|dir| Mount::of(host, dir).is_some_and(|mount| needs_lazytime(&mount)));
    affected.map(|dir| describe_hand_offs(host, dir)).collect()
}

/// Returns the warning and the remedy for a directory whose writes go to a worker thread.
pub(super) fn describe_hand_offs(host: &Host, dir: &Path) -> String {
    let remedy = match Mount::of(host, dir) {
        Some(mount) if mount.kind == "xfs" && !kernel::has_nonblocking_lazytime(host) => {
            "use Linux 7.0 or later with the mount option lazytime, or put --journal-dir on ext4"
        }
        Some(mount) if needs_lazytime(&mount) => "mount it with the option lazytime",
        _ => "put --journal-dir on ext4, without the option data=journal",
    };
    format!(
        "the filesystem of {} hands journal writes to a kernel thread, which costs CPU time and latency; {remedy}",
        dir.display()
    )
}

/// Tests each journal directory with a file that has no name.
pub(super) fn examine(host: &Host, settings: &Settings) -> Vec<Finding> {
    let check = |dir: &Path| match count_blocking_writes(&host.path(host.nearest_existing(dir)?)) {
        Ok(count) if count > TEST_WRITES / 2 => warn(describe_hand_offs(host, dir)),
        Ok(_) => pass(format!("writes to {} need no kernel thread", dir.display())),
        Err(error) => Some((Verdict::Skip, format!("cannot be tested for {}: {error}", dir.display()))),
    };
    let dirs = mounts::journal_dirs(settings).iter().filter(|_| may_submit_directly(settings));
    dirs.map(|dir| Finding::new("journal I/O", check(dir))).collect()
}

/// Overwrites a block [`TEST_WRITES`] times as the journal does. Returns how many of these writes would have blocked.
#[expect(clippy::disallowed_methods, reason = "a subcommand has no Io")]
#[expect(unsafe_code, reason = "the standard library has no pwritev2")]
fn count_blocking_writes(dir: &Path) -> io::Result<usize> {
    let file = File::options().write(true).custom_flags(libc::O_TMPFILE | libc::O_DIRECT).open(dir)?;
    let memory = vec![0_u8; 2 * BLOCK];
    let block = &memory[memory.as_ptr().align_offset(BLOCK)..][..BLOCK];
    file.write_all_at(block, 0)?;
    file.sync_all()?;
    let slice = libc::iovec { iov_base: block.as_ptr().cast_mut().cast(), iov_len: BLOCK };
    let mut count = 0;
    for _ in 0..TEST_WRITES {
        std::thread::sleep(PAUSE);
        // SAFETY: the kernel only reads `slice` and its bytes, and is done when the call returns.
        if unsafe { libc::pwritev2(file.as_raw_fd(), &raw const slice, 1, 0, libc::RWF_NOWAIT | libc::RWF_DSYNC) } < 0 {
            let error = io::Error::last_os_error();
            if error.kind() != io::ErrorKind::WouldBlock {
                return Err(error);
            }
            count += 1;
        }
    }
    Ok(count)
}
