//! File operations of the production backend. A file uses direct I/O, or else the rules of [`super::buffered`].

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Once;

use bytes::Bytes;

use super::buffered::BufferedFile;
use super::{Core, DirectIo, descriptor};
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
    /// `None` with direct I/O.
    buffered: Option<Rc<BufferedFile>>,
}

/// Opens a file; see [`crate::io::Io::open`].
pub(super) async fn open(core: &Rc<Core>, path: &Path, mode: OpenMode) -> io::Result<LinuxFile> {
    let mut flags = match mode {
        OpenMode::Read => libc::O_RDONLY,
        OpenMode::ReadWrite => libc::O_RDWR,
        OpenMode::Create => libc::O_RDWR | libc::O_CREAT,
        OpenMode::CreateNew => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
    };
    if core.direct_io != DirectIo::Off {
        match open_with(core, path, flags | libc::O_DIRECT).await {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            Ok(file) if !system::allows_direct_io(&file) => {}
            opened => return Ok(LinuxFile { core: core.clone(), file: opened?, buffered: None }),
        }
        if core.direct_io == DirectIo::On {
            return Err(no_direct_io(path));
        }
        // Linux creates the file before it rejects O_DIRECT, and reports an existing file first.
        flags &= !libc::O_EXCL;
    }
    let file = open_with(core, path, flags).await?;
    // Boxed, so that direct I/O does not pay for the size of the future.
    let buffered = Box::pin(BufferedFile::open(core, file.clone())).await?;
    if core.direct_io == DirectIo::Auto {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "the filesystem of {} does not support direct I/O (O_DIRECT) in blocks of 4 KiB; using buffered I/O, \
                 which is as durable but slower, and fills the page cache. Use ext4 or XFS with sectors of at most \
                 4 KiB, or set --direct-io off to omit this warning",
                path.display()
            );
        });
    }
    Ok(LinuxFile { core: core.clone(), file, buffered: Some(Rc::new(buffered)) })
}

async fn open_with(core: &Core, path: &Path, flags: i32) -> io::Result<Rc<fs::File>> {
    let (result, _) = core.start(Op::Open { path: system::path(path)?, flags }).await;
    Ok(Rc::new(fs::File::from(op::opened(result?))))
}

/// Returns the length of a regular file that has one name; see [`crate::io::Io::unshared_len`].
pub(in crate::io) fn unshared_len(path: &Path) -> Option<u64> {
    let metadata = path.symlink_metadata().ok()?;
    (metadata.is_file() && metadata.nlink() == 1).then_some(metadata.len())
}

fn no_direct_io(path: &Path) -> io::Error {
    let message = format!(
        "{}: the filesystem does not support direct I/O (O_DIRECT) in blocks of 4 KiB; put the data directory on ext4 \
         or XFS with sectors of at most 4 KiB, or use --direct-io auto",
        path.display()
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
            _ => unreachable!("the driver completed a file read as a different kind of operation"),
        }
    }

    /// Performs a single write, which may be short. With `durable`, completes only when the data is on stable storage.
    pub(in crate::io) async fn write_once(&self, position: u64, bytes: Bytes, durable: bool) -> io::Result<usize> {
        assert!(bytes.len() <= MAX_IO_BYTES, "a single write must be smaller than 2 GiB");
        let file = descriptor(&self.file);
        let Some(buffered) = &self.buffered else {
            return self.core.start(Op::Write { file, position, bytes, durable }).await.0;
        };
        // RWF_DSYNC would be a flush that runs beside the others, and whose ENOSPC looks like that of the write.
        let written = self.core.start(Op::Write { file, position, bytes, durable: false }).await.0?;
        buffered.mark_dirty();
        if durable {
            buffered.flush().await?;
        }
        Ok(written)
    }

    /// Makes completed writes durable; see [`crate::io::File::sync`].
    pub(crate) async fn sync(&self) -> io::Result<()> {
        match &self.buffered {
            Some(buffered) => buffered.flush().await,
            None => self.core.start(Op::Sync { file: descriptor(&self.file), metadata: false }).await.0.map(drop),
        }
    }

    /// Reserves disk space for a range of the file; see [`crate::io::File::allocate`].
    pub(crate) async fn allocate(&self, position: u64, len: u64) -> io::Result<()> {
        let done = self.core.start(Op::Allocate { file: descriptor(&self.file), position, len }).await.0;
        if done.as_ref().err().and_then(io::Error::raw_os_error) != Some(libc::EOPNOTSUPP) {
            return done.map(drop);
        }
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "a filesystem does not support reserving space (fallocate); if its disk fills up, the broker may be \
                 unable to delete data until you free some space. Use ext4 or XFS"
            );
        });
        self.extend(position + len)
    }

    /// Extends the file to at least `len` bytes, without reserving space. Blocks the core.
    fn extend(&self, len: u64) -> io::Result<()> {
        if self.file.metadata()?.len() < len { self.file.set_len(len) } else { Ok(()) }
    }

    /// Sets the file's length; see [`crate::io::File::truncate`]. With io_uring before Linux 6.9 it blocks the core,
    /// while the filesystem reads the last block and waits for its own journal.
    pub(crate) async fn truncate(&self, len: u64) -> io::Result<()> {
        match self.core.driver.supports_truncate() {
            true => self.core.start(Op::Truncate { file: descriptor(&self.file), len }).await.0.map(drop),
            false => self.file.set_len(len),
        }
    }

    /// Returns true if [`LinuxFile::truncate`] blocks the core.
    pub(in crate::io) fn truncate_blocks(&self) -> bool {
        !self.core.driver.supports_truncate()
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
