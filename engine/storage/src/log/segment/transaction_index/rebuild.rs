//! Rebuilds a missing or corrupt transaction index from the log's batches.
//!
//! A transaction can start in an earlier segment than its marker, so scanning one segment may not be enough. The
//! checkpoint stores the checksum of the original index. The scan is repeated from progressively earlier segments until
//! its result matches that checksum. It may never match if earlier records are deleted or corrupt. The result of
//! scanning the whole log is then used.
//!
//! Invariant: a transaction whose outcome is unknown is never silently omitted. Lost batches may have held markers, so
//! the index gets an [`AbortedTransaction::UNKNOWN`] entry for them. It starts at the oldest transaction open at that
//! point. `read_committed` fetches fail on such an entry.

use std::io;
use std::ops::Range;
use std::path::Path;

use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::{File, Io, OpenMode};
use wire::record::batch::batches;

use super::{IndexWrite, checksum, is_loss};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::producers::state::ProducerStates;
use crate::log::segment::offset_index::ChecksumRange;
use crate::log::segment::salvage::RangePart;
use crate::log::segment::{self, Segment};

/// Rebuilds the transaction index of the last of `segments`, which must be all of the log's segments up to that one.
///
/// # Errors
/// If the segments cannot be read. Corruption in them is not an error.
pub(crate) async fn rebuild(io: &Io, dir: &Path, segments: &[Segment]) -> io::Result<Vec<AbortedTransaction>> {
    let Some(last) = segments.last() else { return Ok(Vec::new()) };
    tracing::warn!(
        segment = last.base_offset,
        dir = %dir.display(),
        "the transaction index is missing or corrupt; rebuilding it from the log's batches"
    );
    let mut walked = 1;
    loop {
        let entries = walk(io, dir, &segments[segments.len() - walked..], GapPolicy::Ignore).await?;
        if matches_checkpoint(last, &entries) {
            return Ok(entries);
        }
        if walked == segments.len() {
            return walk(io, dir, segments, GapPolicy::MarkUnknown).await;
        }
        walked = (2 * walked + 1).min(segments.len());
    }
}

/// Returns true if `entries` match the segment's original transaction index, judging by the entry count and checksum
/// saved in the checkpoint.
pub(crate) fn matches_checkpoint(segment: &Segment, entries: &[AbortedTransaction]) -> bool {
    entries.len() == segment.aborted as usize && checksum(0, entries) == segment.aborted_crc
}

/// Writes the rebuilt transaction index of a rolled segment to its file, and flushes it. A crash during the write is
/// harmless, because the index is then rebuilt again.
pub(crate) async fn store(io: &Io, dir: &Path, segment: &Segment, entries: &[AbortedTransaction]) -> io::Result<()> {
    IndexWrite::new(io, segment.transaction_index_path(dir), entries, 0, true).run().await?;
    io.sync_dir(dir).await
}

/// How the rebuild of a transaction index treats offsets whose batches are missing or corrupt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GapPolicy {
    /// Skip unreadable batches while rebuilding the transaction index. This is safe because the result is used only if
    /// it matches the saved checksum of the original index.
    Ignore,
    /// For unreadable batches, add an "outcome unknown" entry to the rebuilt transaction index. Those batches may have
    /// held the commit or abort marker of any open transaction.
    MarkUnknown,
}

/// The state of a scan that collects aborted transactions from batches.
struct TransactionScan {
    producers: ProducerStates,
    found: Vec<AbortedTransaction>,
    /// The expected base offset of the next batch.
    offset: i64,
    gaps: GapPolicy,
}

/// Rebuilds the transaction index entries of the last of `segments` by scanning all of them. The earlier segments are
/// needed because a transaction may have started there.
async fn walk(io: &Io, dir: &Path, segments: &[Segment], gaps: GapPolicy) -> io::Result<Vec<AbortedTransaction>> {
    let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(Vec::new()) };
    let mut walk =
        TransactionScan { producers: ProducerStates::default(), found: Vec::new(), offset: first.base_offset, gaps };
    let (mut was_compacted, mut previous_end) = (false, first.base_offset);
    for segment in segments {
        let is_compacted = segment.generation > 0;
        if (was_compacted || is_compacted) && walk.offset >= previous_end {
            // Not a loss: compaction removed the segments in between, and everything before them was readable.
            walk.offset = walk.offset.max(segment.base_offset);
        }
        (was_compacted, previous_end) = (is_compacted, segment.end_offset);
        if let Some((file, ranges)) = open(io, dir, segment).await? {
            walk.scan_segment(io, &file, &ranges, is_compacted).await?;
        }
    }
    walk.skip_to(last.end_offset);
    walk.found.retain(|entry| entry.is_unknown() || entry.last_offset >= last.base_offset);
    Ok(walk.found)
}

/// Opens a segment and loads its offset index. Returns `None` if its file is missing or unreadable.
async fn open(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Option<(File, Vec<ChecksumRange>)>> {
    let opened = async {
        let file = io.open(&segment.log_path(dir), OpenMode::Read).await?;
        let mut ranges = segment::load_index(io, dir, segment).await?;
        ranges.extend(segment.open_range);
        Ok((file, ranges))
    };
    match opened.await {
        Ok(opened) => Ok(Some(opened)),
        Err(error) if is_loss(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

impl TransactionScan {
    /// Scans a segment file for aborted transactions. `ranges` is its offset index, in which each entry holds the CRC
    /// of a run of batches. Corrupt batches are skipped.
    ///
    /// `has_gaps` is true for a compacted segment. Offsets missing within a run then do not count as lost data.
    async fn scan_segment(&mut self, io: &Io, file: &File, ranges: &[ChecksumRange], has_gaps: bool) -> io::Result<()> {
        for range in ranges {
            let start = range.position - range.position % BLOCK as u64;
            let len = round_up((range.end_position() - start) as usize);
            let (blocks, _) = file.read_skipping_bad_blocks(io, start, len).await?;
            for RangePart { range, .. } in range.verify(&blocks, start).into_iter().filter(|part| part.is_intact) {
                self.scan_range(
                    range.bytes_in(&blocks, start),
                    has_gaps.then_some(range.base_offset..range.end_offset),
                );
            }
        }
        Ok(())
    }

    fn scan_range(&mut self, range: &[u8], covered: Option<Range<i64>>) {
        covered.iter().for_each(|covered| self.skip_to(covered.start));
        for batch in batches(range).map_while(Result::ok) {
            if covered.is_none() {
                self.skip_to(batch.base_offset());
            }
            self.offset = batch.last_offset() + 1;
            // Compaction keeps an empty batch only as a producer's last batch. Its transaction has ended.
            if batch.record_count() == 0 {
                continue;
            }
            let ended = self.producers.apply(&batch, batch.base_offset());
            self.found.extend(ended.and_then(|ended| ended.aborted));
            self.producers.evict_unless_pinned(batch.producer_id());
        }
        covered.into_iter().for_each(|covered| self.offset = self.offset.max(covered.end));
    }

    /// Advances the scan to `offset`, skipping unreadable batches. They may have held commit or abort markers, so an
    /// "outcome unknown" entry for them is added to the rebuilt transaction index.
    ///
    /// Does nothing if the scan has already reached `offset`, or is set to ignore unreadable batches.
    fn skip_to(&mut self, offset: i64) {
        if offset <= self.offset || self.gaps == GapPolicy::Ignore {
            return;
        }
        // Needed even if no transaction is open: a repair may fill the gap with transactions that start in it.
        let first = self.producers.first_open_offset().unwrap_or(self.offset);
        self.found.push(AbortedTransaction::unknown(first, offset));
        // A producer's first batch after the gap counts as the start of a transaction, which is also how a consumer
        // reading there sees it.
        self.producers = ProducerStates::default();
        self.offset = offset;
    }
}
