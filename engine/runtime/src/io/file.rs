//! An open file: aligned reads and writes that continue after short transfers, and flushes.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, Bytes};

use super::buffer::{self, BLOCK, Buffer};
use super::disk_activity::Operation;
#[cfg(feature = "sim")]
use super::sim;
use super::{DiskActivity, Io, fault, is_transient, linux, retry_transient};

/// An open file. Clones share the descriptor, which is closed when the last clone is dropped.
#[derive(Clone)]
pub struct File(pub(super) FileBackend, pub(super) Option<Rc<DiskActivity>>);

#[derive(Clone)]
pub(super) enum FileBackend {
    Linux(linux::LinuxFile),
    #[cfg(feature = "sim")]
    Sim(sim::SimFile),
}

/// Number of times the read of an unreadable block is retried, `READ_RETRY_PAUSE` apart.
const READ_RETRIES: usize = 3;
const READ_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The largest read whose buffer is allocated without first checking the file's length.
///
/// Larger reads are clamped to the file's length. The requested size may have been taken from corrupt data in another
/// file, and allocating that much could exhaust memory.
const MAX_UNCHECKED_READ_BYTES: usize = 8 << 20;

impl File {
    /// Reads `len` bytes at `position`; both must be block-aligned. Returns fewer bytes only at the end of the file.
    pub async fn read_at(&self, position: u64, len: usize) -> io::Result<Buffer> {
        assert_aligned(position, len);
        let len = if len > MAX_UNCHECKED_READ_BYTES {
            len.min(self.aligned_len_from(position).await?.max(BLOCK))
        } else {
            len
        };
        let mut whole = self.read_blocks(position, len).await?;
        while whole.len() < len {
            // A short read may end inside a block. Direct I/O must resume at the start of that block.
            let done = buffer::round_down(whole.len());
            let more = self.read_blocks(position + done as u64, len - done).await?;
            if done + more.len() <= whole.len() {
                // No progress: the file's end, or a second short read inside the same block.
                if self.len().await? <= position + whole.len() as u64 {
                    break;
                }
                continue;
            }
            whole.set_len(done);
            whole.extend_from_slice(&more);
        }
        Ok(whole)
    }

    /// Like [`File::read_at`], but fills unreadable blocks with zeros and also returns their positions. Errors can be
    /// temporary, so a block counts as unreadable only after several attempts.
    pub async fn read_skipping_bad_blocks(&self, io: &Io, position: u64, len: usize) -> io::Result<(Buffer, Vec<u64>)> {
        let mut unreadable = Vec::new();
        match self.read_at(position, len).await {
            Err(error) if fault::DiskFault::is_file_error(&error) => {}
            result => return result.map(|whole| (whole, unreadable)),
        }
        let len = len.min(self.aligned_len_from(position).await?);
        let mut whole = Buffer::with_capacity(len);
        for block in (position..position + len as u64).step_by(BLOCK) {
            match self.read_block_with_retries(io, block).await {
                Ok(bytes) => whole.extend_from_slice(&bytes),
                Err(error) if fault::DiskFault::is_file_error(&error) => {
                    if unreadable.is_empty() {
                        tracing::error!(
                            first_block = block,
                            "cannot read one or more disk blocks despite retries ({error}); the data in those blocks \
                             is treated as corrupt. Check the device"
                        );
                    }
                    unreadable.push(block);
                    whole.extend_from_slice(&[0; BLOCK]);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((whole, unreadable))
    }

    /// Returns the number of bytes from `position` to the end of the file, rounded up to whole blocks.
    pub async fn aligned_len_from(&self, position: u64) -> io::Result<usize> {
        Ok(buffer::round_up(self.len().await?.saturating_sub(position) as usize))
    }

    async fn read_block_with_retries(&self, io: &Io, block: u64) -> io::Result<Buffer> {
        let mut result = self.read_at(block, BLOCK).await;
        for _ in 0..READ_RETRIES {
            if !result.as_ref().is_err_and(fault::DiskFault::is_file_error) {
                break;
            }
            io.sleep(READ_RETRY_PAUSE).await;
            result = self.read_at(block, BLOCK).await;
        }
        result
    }

    async fn read_blocks(&self, position: u64, len: usize) -> io::Result<Buffer> {
        loop {
            let mut buffer = Buffer::with_capacity(len);
            buffer.set_len(len);
            let (result, mut buffer) = backend!(self, FileBackend, file => file.read_once(position, buffer).await);
            match result {
                Ok(read) => {
                    assert!(read <= len, "a read must not return more bytes than requested");
                    buffer.set_len(read);
                    return Ok(buffer);
                }
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes all of `bytes` at `position`. The position, length and memory address must be block-aligned.
    pub async fn write_at(&self, position: u64, bytes: Bytes) -> io::Result<()> {
        self.write_all(position, bytes, false).await
    }

    /// Like [`File::write_at`], but completes only when the data is on stable storage (RWF_DSYNC).
    pub async fn write_durable_at(&self, position: u64, bytes: Bytes) -> io::Result<()> {
        self.write_all(position, bytes, true).await.map_err(fault::durable_write_error)
    }

    /// Like [`File::write_durable_at`], but retries the whole write and flush for as long as disk space, file
    /// descriptors or memory are exhausted. For writes that the broker cannot proceed without; nothing is acknowledged
    /// in the meantime.
    pub async fn write_durable_retrying(&self, io: &Io, position: u64, bytes: Bytes) -> io::Result<()> {
        fault::retry_on_exhaustion(io, "a durable write", async || self.write_durable_at(position, bytes.clone()).await)
            .await
    }

    async fn write_all(&self, mut position: u64, mut bytes: Bytes, durable: bool) -> io::Result<()> {
        assert_aligned(position, bytes.len());
        assert_eq!(bytes.as_ptr() as usize % BLOCK, 0, "direct I/O requires block-aligned memory");
        let _operation = Operation::on(self.1.as_ref());
        while !bytes.is_empty() {
            match backend!(self, FileBackend, file => file.write_once(position, bytes.clone(), durable).await) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                // Resume at a block boundary, rewriting the partial last block of a short write.
                Ok(written) => {
                    assert!(written <= bytes.len(), "a write must not report more bytes than were submitted");
                    let whole = if written == bytes.len() { written } else { buffer::round_down(written) };
                    position += whole as u64;
                    bytes.advance(whole);
                }
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes all completed writes to the file durable (fdatasync). After an error those writes must be considered lost:
    /// the caller must not retry and trust a later success.
    pub async fn sync(&self) -> io::Result<()> {
        let _operation = Operation::on(self.1.as_ref());
        backend!(self, FileBackend, file => file.sync().await).map_err(fault::flush_error)
    }

    /// Reserves space for `[position, position + len)`; the file grows to cover it. If the filesystem cannot reserve
    /// space, the file only grows. No write beyond the end of the file may be in flight.
    pub async fn allocate(&self, position: u64, len: u64) -> io::Result<()> {
        let _operation = Operation::on(self.1.as_ref());
        retry_transient(async || backend!(self, FileBackend, file => file.allocate(position, len).await)).await
    }

    /// Truncates or extends the file to exactly `len` bytes.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        retry_transient(async || backend!(self, FileBackend, file => file.truncate(len).await)).await
    }

    /// Like [`File::truncate`], but uses a separate thread on kernels where that call blocks the core.
    pub async fn truncate_without_blocking(&self, io: &Io, len: u64) -> io::Result<()> {
        match &self.0 {
            FileBackend::Linux(file) if file.truncate_blocks() => file.truncate_on_thread(io, len).await,
            _ => self.truncate(len).await,
        }
    }

    /// Returns true if any process has opened this file separately and has not closed it. Clones do not count.
    ///
    /// # Errors
    /// If the filesystem does not support leases, or the file belongs to another user.
    #[inline]
    pub fn is_open_elsewhere(&self) -> io::Result<bool> {
        backend!(self, FileBackend, file => file.is_open_elsewhere())
    }

    /// The file's length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        backend!(self, FileBackend, file => file.len().await)
    }

    /// Returns false if the file has been unlinked. Returns true if the check itself fails.
    #[inline]
    pub fn is_linked(&self) -> bool {
        backend!(self, FileBackend, file => file.is_linked())
    }

    /// Tries to take an exclusive lock (flock), which is held until the file is closed. Returns false if the file is
    /// already locked.
    #[inline]
    pub fn try_lock(&self) -> io::Result<bool> {
        backend!(self, FileBackend, file => file.try_lock())
    }
}

fn assert_aligned(position: u64, len: usize) {
    assert_eq!(position % BLOCK as u64, 0, "direct I/O requires a block-aligned position");
    assert_eq!(len % BLOCK, 0, "direct I/O requires a length in whole blocks");
}
