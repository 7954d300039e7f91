//! Extends a segment's metadata and indexes, at startup, over batches that are already durable in its file.
//!
//! The segment file is never written or truncated here. The index files only get entries after those that the last
//! checkpoint lists, so an interrupted startup can begin again. A full disk or a bad index file stops nothing: the offset
//! index entries then stay in the metadata, and the transaction index is rebuilt when it is needed.

use std::io;
use std::ops::Range;
use std::path::Path;

use engine_runtime::io::buffer::{BLOCK, Buffer, round_down};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, OpenMode};
use engine_runtime::limits::MAX_PENDING_RANGES;
use wire::record::batch::batches;

use super::extent::Extent;
use super::offset_index::{ChecksumRange, ENTRY_BYTES};
use super::transaction_index::{self, IndexWrite};
use super::{Segment, open_exclusive};
use crate::log::producers::aborted::AbortedTransaction;

/// An unsealed segment that recovery is extending.
pub(in crate::log) struct SegmentExtension {
    /// The metadata from which the extension began.
    before: Segment,
    segment: Segment,
    /// The finished index entries that the index file is not known to have.
    pending: Vec<ChecksumRange>,
    /// The transactions that the added batches abort.
    aborted: Vec<AbortedTransaction>,
}

impl SegmentExtension {
    pub(in crate::log) fn new(segment: Segment) -> SegmentExtension {
        assert!(!segment.sealed, "a sealed segment must not be extended");
        SegmentExtension { pending: segment.pending().to_vec(), before: segment.clone(), segment, aborted: Vec::new() }
    }

    /// Returns the metadata so far, except for the indexes.
    pub(in crate::log) fn segment(&self) -> &Segment {
        &self.segment
    }

    /// Adds the verified batches in `bytes`, which are at `position`, and the transactions that they abort.
    pub(in crate::log) fn add(&mut self, position: u64, bytes: &[u8], received_s: u32, aborted: &[AbortedTransaction]) {
        self.skip_to(position);
        for batch in batches(bytes) {
            let batch = batch.expect("a verified extent holds whole batches");
            self.pending.extend(self.segment.add_batch(&batch, received_s));
        }
        if planted!(ExtentAbortsForgotten) {
            return;
        }
        self.aborted.extend_from_slice(aborted);
    }

    /// Adds `extent`, which failed its CRC check, as a checksum range with the journal's CRC. A hole in the index would
    /// later be filled from the disk, which would accept a misdirected write.
    pub(in crate::log) fn add_corrupt(&mut self, offsets: Range<i64>, extent: &Extent, aborted: &[AbortedTransaction]) {
        self.aborted.extend_from_slice(aborted);
        self.skip_to(extent.position);
        self.pending.extend(self.segment.open_range.take());
        let max_timestamp = self.segment.max_timestamp;
        self.pending.push(ChecksumRange { max_timestamp, ..extent.to_range(offsets.clone()) });
        self.segment.size = extent.end_position();
        self.segment.end_offset = offsets.end;
    }

    /// Leaves a hole in the index up to `position`, for extents whose journal entries are lost.
    fn skip_to(&mut self, position: u64) {
        assert!(position >= self.segment.size, "the extents of a segment must not overlap");
        if position > self.segment.size {
            self.pending.extend(self.segment.open_range.take());
            self.segment.size = position;
        }
    }

    /// Writes the indexes as far as possible, and returns the segment's new metadata. `earlier` lists the log's segments
    /// before this one. If `seal` is set, the segment accepts no more batches.
    ///
    /// # Errors
    /// On a disk failure.
    pub(in crate::log) async fn finish(
        mut self,
        io: &Io,
        dir: &Path,
        earlier: &[Segment],
        seal: bool,
    ) -> io::Result<Segment> {
        self.pending.extend(self.segment.open_range.take_if(|_| seal));
        self.segment.sealed = seal;
        self.segment.ranges = (self.before.ranges_in_file() + self.pending.len()) as u32;
        let is_due = self.pending.len() > if seal { 0 } else { MAX_PENDING_RANGES };
        if is_due && tolerate(self.write_offset_index(io, dir).await)? == Some(true) {
            self.pending.clear();
        }
        self.segment.set_pending(&self.pending);
        if !self.aborted.is_empty() {
            self.segment.aborted += self.aborted.len() as u32;
            self.segment.aborted_crc = transaction_index::checksum(self.segment.aborted_crc, &self.aborted);
            tolerate(self.write_transaction_index(io, dir, earlier).await)?;
        }
        Ok(self.segment)
    }

    /// Appends the pending entries to the index file. Returns false if the file ends before them.
    async fn write_offset_index(&self, io: &Io, dir: &Path) -> io::Result<bool> {
        let file = open_exclusive(io, &self.segment.index_path(dir), OpenMode::ReadWrite).await?;
        let end = self.before.ranges_in_file() * ENTRY_BYTES;
        let start = round_down(end);
        let block = file.read_at(start as u64, BLOCK).await?;
        let Some(mut entries) = block.get(..end - start).map(<[u8]>::to_vec) else { return Ok(false) };
        self.segment.encode_index(&self.pending, &mut entries);
        let mut buffer = Buffer::copy_of(&entries);
        buffer.pad_to_block();
        file.write_at(start as u64, buffer.freeze()).await?;
        if self.segment.sealed {
            file.truncate((start + entries.len()) as u64).await?;
        }
        file.sync().await.map(|()| true)
    }

    async fn write_transaction_index(&mut self, io: &Io, dir: &Path, earlier: &[Segment]) -> io::Result<()> {
        let segments = [earlier, std::slice::from_ref(&self.before)].concat();
        let loaded = transaction_index::load_or_rebuild(io, dir, &segments).await?;
        let written = if loaded.in_file { loaded.entries.len() } else { 0 };
        let entries = [&loaded.entries[..], &self.aborted].concat();
        self.segment.aborted = entries.len() as u32;
        self.segment.aborted_crc = transaction_index::checksum(0, &entries);
        let path = self.segment.transaction_index_path(dir);
        IndexWrite::new(io, path, &entries, written, self.segment.sealed).run().await?;
        io.sync_dir(dir).await
    }
}

/// Returns `None` for an error that is confined to one file or is resource exhaustion. Startup continues after those.
pub(in crate::log) fn tolerate<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if DiskFault::is_file_error(&error) || DiskFault::exhausted(&error).is_some() => Ok(None),
        result => result.map(Some),
    }
}
