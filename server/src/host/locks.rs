//! Waits until no other process uses a data directory, and names that process.
//!
//! The engine takes the lock itself, but cannot see processes. This wait also comes before the broker catches signals,
//! so Ctrl-C ends it at once.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use engine_runtime::io::linux;

use super::Host;

/// A process that has died keeps its locks until the kernel has completed its I/O.
const MAX_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter wait is not logged.
const QUIET_POLLS: u32 = 5;

/// Returns once `dir` is not locked, or does not exist.
///
/// # Errors
/// If it is still locked after 30 seconds.
#[expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]
pub fn wait_until_unlocked(host: &Host, dir: &Path) -> Result<(), String> {
    let path = dir.join(engine::node::LOCK_FILE);
    // Opening a pipe could block.
    let Some(file) = path.is_file().then(|| File::open(&path).ok()).flatten() else { return Ok(()) };
    let began = linux::now();
    let mut polls = 0;
    while let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
        let problem = || format!("the data directory {} is in use by {}", dir.display(), describe_owner(host, &file));
        if linux::now().since(began) >= MAX_WAIT {
            return Err(format!("{}; stop the other broker, or use a different --data-dir", problem()));
        }
        if polls == QUIET_POLLS {
            tracing::warn!("{}; waiting up to {} seconds for it to exit", problem(), MAX_WAIT.as_secs());
        }
        polls += 1;
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Finds the owner of a lock in `/proc/locks`, which omits the processes of other containers.
fn describe_owner(host: &Host, file: &File) -> String {
    let inode = format!(":{}", file.metadata().map_or(0, |it| it.ino()));
    let owner = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, "WRITE", pid, file, ..] if file.ends_with(&inode) => {
            pid.parse::<u32>().ok().filter(|pid| *pid > 0)
        }
        _ => None,
    };
    let pid = host.read("/proc/locks").and_then(|locks| locks.lines().find_map(owner));
    pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
}
