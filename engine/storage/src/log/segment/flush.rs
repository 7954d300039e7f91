//! Flushes and seals the active segment, and writes its indexes.

use std::io;

use bytes::Bytes;
use engine_runtime::io::buffer::{Buffer, round_down};
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{File, Io};

use super::ActiveSegment;
use super::offset_index::ENTRY_BYTES;
use super::transaction_index::IndexWrite;

impl ActiveSegment {
    /// Returns true if a sync is needed before a checkpoint may list the segment with at most `max_pending` index entries.
    pub(crate) fn needs_sync(&self, max_pending: usize) -> bool {
        !self.is_flushed || self.has_unwritten() || self.pending_ranges() > max_pending
    }

    /// Returns true if some aborted transactions have not been written to the transaction index file.
    pub(crate) fn has_unwritten(&self) -> bool {
        self.aborted_written < self.aborted.len()
    }

    /// Prepares a flush of the segment, which the caller then runs. It covers the batches written so far and the index of
    /// aborted transactions. It covers the finished offset index entries if more than `max_pending` are unwritten.
    pub(crate) fn prepare_sync(&self, max_pending: usize) -> SegmentSync {
        let writes_index = self.pending_ranges() > max_pending;
        SegmentSync {
            io: self.io.clone(),
            file: self.file.clone(),
            flushes_batches: !self.is_flushed,
            index: self.index.clone(),
            entries: writes_index.then(|| self.index_write()),
            ranges: if writes_index { self.ranges.len() } else { self.indexed },
            transactions: self.transactions_write(false),
            aborted: self.aborted.len(),
            truncate_to: None,
        }
    }

    /// Like [`Self::prepare_sync`] for the offset index alone. Returns `None` if there is nothing to write.
    pub(crate) fn prepare_index_sync(&self, max_pending: usize) -> Option<SegmentSync> {
        (self.pending_ranges() > max_pending).then(|| SegmentSync {
            flushes_batches: false,
            transactions: None,
            aborted: self.aborted_written,
            ..self.prepare_sync(max_pending)
        })
    }

    fn transactions_write(&self, complete: bool) -> Option<IndexWrite> {
        if self.aborted_written == self.aborted.len() && (!complete || self.aborted.is_empty()) {
            return None;
        }
        let path = self.segment.transaction_index_path(&self.dir);
        Some(IndexWrite::new(&self.io, path, &self.aborted, self.aborted_written, complete))
    }

    fn index_write(&self) -> (u64, Bytes) {
        let position = round_down(self.indexed * ENTRY_BYTES);
        let first = position / ENTRY_BYTES;
        let mut entries = Vec::with_capacity((self.ranges.len() - first) * ENTRY_BYTES);
        self.segment.encode_index(&self.ranges[first..], &mut entries);
        let mut buffer = Buffer::copy_of(&entries[position - first * ENTRY_BYTES..]);
        buffer.pad_to_block();
        (position as u64, buffer.freeze())
    }

    /// Returns true if the next sync creates the transaction index file, so that the directory must be synced too.
    pub(crate) fn creates_transaction_index(&self) -> bool {
        self.aborted_written == 0 && !self.aborted.is_empty()
    }

    /// Records that the flush `sync` has completed with `outcome`. No batch may have been appended since it was prepared.
    pub(crate) fn synced(&mut self, sync: &SegmentSync, outcome: &IndexWriteOutcome) {
        self.is_flushed |= sync.flushes_batches;
        if matches!(outcome, IndexWriteOutcome::Written) {
            self.indexed = sync.ranges;
            self.aborted_written = sync.aborted;
        }
    }

    /// Prepares the last flush of a segment that is being rolled. The flush also truncates the files to their exact
    /// lengths. No batch may be appended afterwards. The roll survives a restart only once a checkpoint records it.
    pub(crate) fn prepare_seal(&mut self) -> SegmentSync {
        self.ranges.extend(self.segment.open_range.take());
        self.segment.ranges = self.ranges.len() as u32;
        let truncate_to = Some((self.segment.size, (self.ranges.len() * ENTRY_BYTES) as u64));
        let transactions = self.transactions_write(true);
        SegmentSync { truncate_to, transactions, flushes_batches: true, ..self.prepare_sync(0) }
    }

    /// Prepares to release the unused, preallocated space at the end of the segment file, which also makes the file
    /// readable by Kafka's tools. Returns the file and the length to truncate it to, or `None` if there is no such
    /// space.
    pub(in crate::log) fn prepare_trim(&mut self) -> Option<(File, u64)> {
        let has_spare = std::mem::replace(&mut self.allocated, self.segment.size) > self.segment.size;
        has_spare.then(|| (self.file.clone(), self.segment.size))
    }
}

/// The outcome of writing a segment's index files during a flush. A failure loses no data: a checkpoint stores the
/// offset index entries, and the transaction index can be rebuilt from the batches.
pub(crate) enum IndexWriteOutcome {
    /// The indexes are up to date on disk.
    Written,
    /// The disk is full, so the indexes are left for the next flush.
    Deferred,
    /// The index files cannot be written because of this error.
    Failed(io::Error),
}

/// A prepared segment flush. It does not borrow the segment, so reads can continue while it runs.
pub(crate) struct SegmentSync {
    io: Io,
    file: File,
    flushes_batches: bool,
    index: File,
    entries: Option<(u64, Bytes)>,
    ranges: usize,
    transactions: Option<IndexWrite>,
    aborted: usize,
    truncate_to: Option<(u64, u64)>,
}

impl SegmentSync {
    /// Writes the pending index entries and flushes the segment's files. A failed flush must not be retried, because
    /// unflushed data may have been discarded.
    ///
    /// # Errors
    /// On an I/O error, or if the disk has no space for the indexes of a segment that is being sealed.
    pub(crate) async fn run(&self) -> io::Result<IndexWriteOutcome> {
        let indexes = match self.write_indexes().await {
            Err(error) if DiskFault::is_file_error(&error) => IndexWriteOutcome::Failed(error),
            Err(error) if self.truncate_to.is_none() && DiskFault::exhausted(&error) == Some(Exhausted::Space) => {
                IndexWriteOutcome::Deferred
            }
            result => result.map(|()| IndexWriteOutcome::Written)?,
        };
        let flushes = &self.io.stats().housekeeping.segment_flushes;
        if self.flushes_batches {
            flushes.add(1);
            self.file.sync().await?;
        }
        if matches!(indexes, IndexWriteOutcome::Written) && (self.entries.is_some() || self.truncate_to.is_some()) {
            flushes.add(1);
            self.index.sync().await?;
        }
        Ok(indexes)
    }

    async fn write_indexes(&self) -> io::Result<()> {
        if let Some((position, entries)) = &self.entries {
            self.index.write_at(*position, entries.clone()).await?;
        }
        if let Some((log_bytes, index_bytes)) = self.truncate_to {
            self.file.truncate(log_bytes).await?;
            self.index.truncate(index_bytes).await?;
        }
        match &self.transactions {
            Some(transactions) => transactions.run().await,
            None => Ok(()),
        }
    }
}
