//! File operations of the io_uring backend. All files are opened for direct I/O.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;

use super::{Core, descriptor};
use crate::io::buffer::Buffer;
use crate::io::driver::op::{self, Op};
use crate::io::system;
use crate::io::{Io, OpenMode};

/// Maximum number of bytes that Linux transfers in one read or write.
const MAX_IO_BYTES: usize = 0x7fff_f000;

/// An open file; clones share it.
#[derive(Clone)]
pub struct LinuxFile {
    core: Rc<Core>,
    file: Rc<fs::File>,
}

/// Opens a file for direct I/O; see [`crate::io::Io::open`].
pub(super) async fn open(core: &Rc<Core>, path: &Path, mode: OpenMode) -> io::Result<LinuxFile> {
    let flags = match mode {
        OpenMode::Read => libc::O_RDONLY,
        OpenMode::ReadWrite => libc::O_RDWR,
        OpenMode::Create => libc::O_RDWR | libc::O_CREAT,
        OpenMode::CreateNew => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
    };
    let name = system::path(path)?;
    let (result, _) = core.start(Op::Open { path: name, flags: flags | libc::O_DIRECT }).await;
    let opened = op::opened(result.map_err(|error| explain_open_error(error, path))?);
    Ok(LinuxFile { core: core.clone(), file: Rc::new(fs::File::from(opened)) })
}

/// Returns the length of a regular file that has one name; see [`crate::io::Io::unshared_len`].
pub(in crate::io) fn unshared_len(path: &Path) -> Option<u64> {
    let metadata = path.symlink_metadata().ok()?;
    (metadata.is_file() && metadata.nlink() == 1).then_some(metadata.len())
}

/// Replaces EINVAL from `open` with an error explaining that the filesystem does not support direct I/O.
fn explain_open_error(error: io::Error, path: &Path) -> io::Error {
    if error.raw_os_error() != Some(libc::EINVAL) {
        return error;
    }
    let display_path = path.display();
    let message = format!(
        "{display_path}: the filesystem does not support direct I/O (O_DIRECT); put the data directory on ext4 or XFS"
    );
    io::Error::new(io::ErrorKind::Unsupported, message)
}

impl LinuxFile {
    /// Performs a single read into `buffer`. The read may be short.
    pub(in crate::io) async fn read_once(&self, position: u64, buffer: Buffer) -> (io::Result<usize>, Buffer) {
        assert!(buffer.len() <= MAX_IO_BYTES, "a single read must be smaller than 2 GiB");
        let file = descriptor(&self.file);
        match self.core.start(Op::Read { file, position, buffer }).await {
            (result, Op::Read { buffer, .. }) => (result, buffer),
            _ => unreachable!("io_uring completed a file read as a different kind of operation"),
        }
    }

    /// Performs a single write, which may be short. With `durable`, completes only when the data is on stable storage.
    pub(in crate::io) async fn write_once(&self, position: u64, bytes: Bytes, durable: bool) -> io::Result<usize> {
        assert!(bytes.len() <= MAX_IO_BYTES, "a single write must be smaller than 2 GiB");
        let file = descriptor(&self.file);
        self.core.start(Op::Write { file, position, bytes, durable }).await.0
    }

    /// Makes completed writes durable; see [`crate::io::File::sync`].
    pub(crate) async fn sync(&self) -> io::Result<()> {
        self.core.start(Op::Sync { file: descriptor(&self.file), metadata: false }).await.0.map(|_| ())
    }

    /// Reserves disk space for a range of the file; see [`crate::io::File::allocate`].
    pub(crate) async fn allocate(&self, position: u64, len: u64) -> io::Result<()> {
        let done = self.core.start(Op::Allocate { file: descriptor(&self.file), position, len }).await.0;
        done.map(drop).map_err(|error| match error.raw_os_error() {
            Some(libc::EOPNOTSUPP) => io::Error::new(
                error.kind(),
                "the filesystem does not support preallocating files (fallocate), as is the case for ext2 \
                 and ext3; put the data directory on ext4 or XFS",
            ),
            _ => error,
        })
    }

    /// Sets the file's length; see [`crate::io::File::truncate`]. Before Linux 6.9 it blocks the core, while the
    /// filesystem reads the last block and waits for its own journal.
    pub(crate) async fn truncate(&self, len: u64) -> io::Result<()> {
        match self.core.ring.supports_truncate() {
            true => self.core.start(Op::Truncate { file: descriptor(&self.file), len }).await.0.map(drop),
            false => self.file.set_len(len),
        }
    }

    /// Returns true if [`LinuxFile::truncate`] blocks the core.
    pub(in crate::io) fn truncate_blocks(&self) -> bool {
        !self.core.ring.supports_truncate()
    }

    pub(in crate::io) async fn truncate_on_thread(&self, io: &Io, len: u64) -> io::Result<()> {
        let file = self.file.try_clone()?;
        io.spawn_blocking(move || file.set_len(len)).await?
    }

    /// Checks for other descriptors of the file; see [`crate::io::File::is_open_elsewhere`].
    pub(crate) fn is_open_elsewhere(&self) -> io::Result<bool> {
        system::is_open_elsewhere(&self.file)
    }

    /// Returns the file's length in bytes; see [`crate::io::File::len`].
    pub(crate) async fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Returns false if the file has been unlinked; see [`crate::io::File::is_linked`].
    pub(crate) fn is_linked(&self) -> bool {
        self.file.metadata().map_or(true, |metadata| metadata.nlink() > 0)
    }

    /// Tries to lock the file exclusively; see [`crate::io::File::try_lock`].
    pub(crate) fn try_lock(&self) -> io::Result<bool> {
        match self.file.try_lock() {
            Ok(()) => Ok(true),
            Err(fs::TryLockError::WouldBlock) => Ok(false),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

impl std::fmt::Debug for LinuxFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LinuxFile({})", self.file.as_raw_fd())
    }
}
