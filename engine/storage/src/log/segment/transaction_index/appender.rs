//! Writes the transaction index of a new segment in parts, without holding all its entries.

use std::io;
use std::path::Path;

use engine_runtime::io::Io;
use engine_runtime::io::buffer::BLOCK;

use super::{ENTRY_BYTES, IndexWrite, checksum, write};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::Segment;

/// The entries of each write but the last. They fill whole disk blocks.
const ENTRIES_PER_WRITE: usize = BLOCK;

/// The entries of a new transaction index that are not in its file yet.
#[derive(Default)]
pub(crate) struct IndexAppender {
    waiting: Vec<AbortedTransaction>,
}

impl IndexAppender {
    /// Adds the next entry. Call [`IndexAppender::write_if_full`] before the one after it.
    pub(crate) fn push(&mut self, entry: AbortedTransaction) {
        assert!(self.waiting.len() < ENTRIES_PER_WRITE, "a full part must be written before the next entry");
        self.waiting.push(entry);
    }

    /// Like [`IndexAppender::finish`], but only if the waiting entries fill a write. More entries may follow.
    pub(crate) async fn write_if_full(&mut self, io: &Io, dir: &Path, segment: &mut Segment) -> io::Result<()> {
        if self.waiting.len() == ENTRIES_PER_WRITE { self.finish(io, dir, segment).await } else { Ok(()) }
    }

    /// Durably appends the waiting entries to the index of `segment`, and updates its entry count and checksum. This
    /// may create the file, so the caller must sync the directory.
    ///
    /// # Errors
    /// If the file cannot be opened, written or flushed.
    pub(crate) async fn finish(&mut self, io: &Io, dir: &Path, segment: &mut Segment) -> io::Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let written = segment.aborted as usize;
        let all = written + self.waiting.len();
        let part = IndexWrite {
            io: io.clone(),
            path: segment.transaction_index_path(dir),
            position: (written * ENTRY_BYTES) as u64,
            bytes: write(&self.waiting, 0).1,
            truncate_to: Some((all * ENTRY_BYTES) as u64),
        };
        part.run().await?;
        segment.aborted = all as u32;
        segment.aborted_crc = checksum(segment.aborted_crc, &self.waiting);
        self.waiting.clear();
        Ok(())
    }
}
