//! Classification of disk errors into four kinds, each handled differently.
//!
//! - *Resource exhaustion* (disk space, file descriptors, memory, threads) is temporary. The operation is retried later.
//! - A failed *flush* invalidates the writes before it, even if a later flush succeeds (Rebello et al., "Can
//!   Applications Recover from fsync Failures?", 2020). Code that relies on those writes must stop and recover from
//!   disk.
//! - An error that describes the accessed *file* affects only that file's data, which counts as damaged.
//! - Any other error is *unknown*. The operation fails, but the error is no evidence of damage.

use std::fmt;
use std::io;
use std::time::Duration;

use super::Io;

/// Delay before retrying an operation that failed from resource exhaustion.
const EXHAUSTION_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of retries between logged warnings while an operation keeps failing from resource exhaustion, such as a full
/// disk. Retries are 100 ms apart, so this gives one warning a minute.
const RETRIES_PER_WARNING: u64 = 600;

/// The codes by which the kernel says that a file is missing, damaged or unusable.
const FILE_ERRORS: [i32; 17] = [
    libc::EIO,
    // A medium error, a failed integrity check of the device, and two forms of a corrupt filesystem.
    libc::ENODATA,
    libc::EILSEQ,
    libc::EBADMSG,
    libc::EUCLEAN,
    libc::ENOENT,
    libc::EEXIST,
    libc::EBUSY,
    libc::EISDIR,
    libc::ENOTDIR,
    libc::ENOTEMPTY,
    libc::ELOOP,
    libc::ENAMETOOLONG,
    libc::EACCES,
    libc::EPERM,
    libc::EROFS,
    libc::EFBIG,
];

/// The kind of a disk error, which determines how the error is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// A resource is temporarily exhausted. No data is affected.
    Exhausted(Exhausted),
    /// A flush failed, so the preceding writes must be considered lost.
    Flush,
    /// An error that affects only one file: it is missing, has unexpectedly shrunk, or cannot be read or written.
    File,
    /// An error that says nothing about the file's data, such as a timeout of a network disk.
    Unknown,
}

/// An operating system resource that has run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exhausted {
    /// Disk space or quota (ENOSPC, EDQUOT).
    Space,
    /// File descriptors (EMFILE, ENFILE).
    Descriptors,
    /// Memory (ENOMEM, ENOBUFS).
    Memory,
    /// Threads. io_uring cancels an operation for which it cannot start a worker (ECANCELED).
    Threads,
}

impl fmt::Display for Exhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Exhausted::Space => "disk space",
            Exhausted::Descriptors => "file descriptors",
            Exhausted::Memory => "memory",
            Exhausted::Threads => "threads",
        })
    }
}

/// Wraps the kernel error of a failed flush.
#[derive(Debug, thiserror::Error)]
#[error("a flush failed on the disk: {0}")]
struct FlushFailed(io::Error);

/// Wraps `error` so that it is classified as a failed flush, which means that the preceding writes must be considered
/// lost. This applies to every error code, even one such as ENOSPC that is otherwise retried.
pub(crate) fn flush_error(error: io::Error) -> io::Error {
    match DiskFault::classify(&error) {
        DiskFault::Flush => error,
        _ => io::Error::new(error.kind(), FlushFailed(error)),
    }
}

/// Wraps the error of a combined write and flush (RWF_DSYNC) so that it is classified as a failed flush.
///
/// Resource exhaustion errors, such as ENOSPC, are returned unchanged. They occur before anything is written, so the
/// write can be retried. A cancellation gives no such assurance.
pub(super) fn durable_write_error(error: io::Error) -> io::Error {
    match DiskFault::classify(&error) {
        DiskFault::Exhausted(exhausted) if exhausted != Exhausted::Threads => error,
        _ => flush_error(error),
    }
}

/// Retries `work` for as long as it fails from resource exhaustion. For idempotent operations that the broker cannot
/// proceed without. `operation` describes the work in log messages.
pub async fn retry_on_exhaustion<T>(
    io: &Io,
    operation: &str,
    mut work: impl AsyncFnMut() -> io::Result<T>,
) -> io::Result<T> {
    for tries in 0u64.. {
        match work().await {
            Err(error) if DiskFault::exhausted(&error).is_some() => {
                if tries.is_multiple_of(RETRIES_PER_WARNING) {
                    tracing::warn!(
                        "{operation} failed because a resource is exhausted ({error}); the operation will be \
                         retried"
                    );
                }
                io.sleep(EXHAUSTION_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
    unreachable!("the retry counter of a disk operation overflowed 64 bits");
}

impl DiskFault {
    /// Classifies `error`.
    pub fn classify(error: &io::Error) -> DiskFault {
        let is_flush = error.get_ref().is_some_and(|inner| inner.is::<FlushFailed>());
        if is_flush {
            return DiskFault::Flush;
        }
        if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return DiskFault::Exhausted(Exhausted::Space);
        }
        match error.raw_os_error() {
            Some(libc::EMFILE | libc::ENFILE) => DiskFault::Exhausted(Exhausted::Descriptors),
            Some(libc::ENOMEM | libc::ENOBUFS) => DiskFault::Exhausted(Exhausted::Memory),
            Some(libc::ECANCELED) => DiskFault::Exhausted(Exhausted::Threads),
            Some(code) if !FILE_ERRORS.contains(&code) => DiskFault::Unknown,
            _ if error.kind() == io::ErrorKind::OutOfMemory => DiskFault::Exhausted(Exhausted::Memory),
            _ => DiskFault::File,
        }
    }

    /// Returns true if `error` affects only the file that was accessed.
    pub fn is_file_error(error: &io::Error) -> bool {
        DiskFault::classify(error) == DiskFault::File
    }

    /// Returns the exhausted resource, or `None` if `error` has another cause.
    pub fn exhausted(error: &io::Error) -> Option<Exhausted> {
        match DiskFault::classify(error) {
            DiskFault::Exhausted(exhausted) => Some(exhausted),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::io::OpenMode;
    use crate::io::sim::{Faults, World};

    #[test]
    fn interrupted_operations_are_retried() {
        let world = World::new(1, Faults { transient: 0.5, ..Faults::none() });
        let node = world.add_node();
        let done = world.block_on(node, |io| async move {
            for number in 0..20 {
                let (old, new) = (format!("/old-{number}"), format!("/new-{number}"));
                io.create_dir(Path::new(&old)).await?;
                io.rename(Path::new(&old), Path::new(&new)).await?;
                let path = format!("{new}/file");
                let file = io.open(Path::new(&path), OpenMode::Create).await?;
                file.allocate(0, 8192).await?;
                file.truncate(4096).await?;
                file.sync().await?;
                io.sync_dir(Path::new(&new)).await?;
                io.read_dir(Path::new(&new)).await?;
                io.remove_file(Path::new(&path)).await?;
                io.remove_dir(Path::new(&new)).await?;
            }
            Ok::<(), io::Error>(())
        });
        done.expect("transient errors must be retried");
    }

    #[test]
    fn classifies_exhaustion_flush_and_file_errors() {
        let classify = |code| DiskFault::classify(&io::Error::from_raw_os_error(code));
        assert_eq!(classify(libc::ENOSPC), DiskFault::Exhausted(Exhausted::Space));
        assert_eq!(classify(libc::EDQUOT), DiskFault::Exhausted(Exhausted::Space));
        assert_eq!(classify(libc::EMFILE), DiskFault::Exhausted(Exhausted::Descriptors));
        assert_eq!(classify(libc::ENFILE), DiskFault::Exhausted(Exhausted::Descriptors));
        assert_eq!(classify(libc::ENOMEM), DiskFault::Exhausted(Exhausted::Memory));
        assert_eq!(classify(libc::ECANCELED), DiskFault::Exhausted(Exhausted::Threads));
        assert_eq!([libc::EINVAL, libc::ETIMEDOUT].map(classify), [DiskFault::Unknown; 2]);
        assert_eq!(classify(libc::EIO), DiskFault::File);
        assert_eq!(classify(libc::ENOENT), DiskFault::File);
        let flush = |code| DiskFault::classify(&flush_error(io::Error::from_raw_os_error(code)));
        assert_eq!(flush(libc::EIO), DiskFault::Flush);
        assert_eq!(flush(libc::ENOSPC), DiskFault::Flush);
        let durable = |code| DiskFault::classify(&durable_write_error(io::Error::from_raw_os_error(code)));
        assert_eq!(durable(libc::ENOSPC), DiskFault::Exhausted(Exhausted::Space));
        assert_eq!(durable(libc::EIO), DiskFault::Flush);
    }
}
