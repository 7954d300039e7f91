//! Scrubbing: verifies stored segments in the background, to find corruption before the data is needed.
//!
//! Each step checks one part of a log, and no file stays open between steps. Corrupt batches are reported but left in
//! place; readers get an error for them and can read everything else. Corrupt indexes are rebuilt from the batches. The
//! caller decides when and how fast to scrub.

use std::io;
use std::ops::Range;

use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, OpenMode};
use engine_runtime::limits::{DISK_READ_BYTES, SCRUB_BYTES};
use engine_runtime::stats::DiskWork;

use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::segment::offset_index::ChecksumRange;
use crate::log::segment::{self, Segment, transaction_index};

/// The result of checking one stretch of a log for corruption in the background (scrubbing).
#[derive(Debug, Default)]
pub(crate) struct ScrubProgress {
    /// The offset at which the background check for corruption continues.
    pub next_offset: i64,
    /// The number of segment bytes verified.
    pub bytes: u64,
    /// The offset ranges found to be corrupt or missing.
    pub corrupt: Vec<Range<i64>>,
}

/// The index of a partly verified segment. It is kept between steps, because rebuilding it reads the whole segment.
pub(crate) struct KeptIndex {
    segment: Segment,
    /// [`OpenSegments::invalidations`] before the index was loaded.
    invalidations: u64,
    ranges: Vec<ChecksumRange>,
}

/// Checks the next part of a log for corruption: up to about `SCRUB_BYTES` of one segment, starting at `offset`.
/// Returns `None` if no segment has data at or after `offset`. All steps on one log share `kept`.
///
/// # Errors
/// On a disk failure or resource exhaustion.
pub(crate) async fn scrub_step(
    io: &Io,
    opened: &OpenSegments,
    log: &SharedLog,
    offset: i64,
    kept: &mut Option<KeptIndex>,
) -> io::Result<Option<ScrubProgress>> {
    let _permit = opened.permit_for(io, log).await?;
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let segment = disk.segment.clone();
    let device = opened.device_of(log.borrow().dir());
    let (from, end) = (offset.max(segment.base_offset), segment.end_offset);
    let mut progress = ScrubProgress { next_offset: end, ..ScrubProgress::default() };
    let invalidations = opened.invalidations();
    let known = kept.take().filter(|kept| kept.segment == segment && kept.invalidations == invalidations);
    let (file, ranges) = match disk.files_with(io, known.map(|kept| kept.ranges)).await {
        // Either retention or compaction has removed the segment, or its file is lost.
        Err(error) if DiskFault::is_file_error(&error) => {
            progress.corrupt.extend(log.borrow().requires_segment(segment.name()).then_some(from..end));
            return Ok(Some(progress));
        }
        files => files?,
    };
    let (mut next, mut at) = (from, ranges.partition_point(|range| range.end_offset <= from));
    while progress.bytes < SCRUB_BYTES {
        let Some(first) = ranges.get(at) else { break };
        let fits = |range: &&ChecksumRange| range.end_position() - first.position <= DISK_READ_BYTES as u64;
        let count = ranges[at..].iter().take_while(fits).count().max(1);
        let read = async |start, len| device.read(io, &file, DiskWork::Scrub, start, len).await;
        let corrupt = reader::find_corrupt_parts_with(read, &ranges[at..at + count]).await?;
        let mut corrupt = corrupt.into_iter().filter(|part| part.end_offset > from).peekable();
        for range in &ranges[at..at + count] {
            // Offsets that no checksum range covers are corrupt.
            let missing = next..range.base_offset.max(next);
            progress.corrupt.extend((!missing.is_empty()).then_some(missing));
            while let Some(part) = corrupt.next_if(|part| part.position < range.end_position()) {
                log.borrow_mut().on_corruption(part.base_offset);
                progress.corrupt.push(part.base_offset.max(from)..part.end_offset);
            }
            progress.bytes += u64::from(range.length);
            next = range.end_offset;
        }
        at += count;
    }
    if at < ranges.len() {
        progress.next_offset = next;
        *kept = Some(KeptIndex { segment, invalidations, ranges });
    } else {
        progress.corrupt.extend((next < end).then_some(next..end));
        drop(file);
        match repair_offset_index(io, log, &segment, &ranges).await {
            Err(error) if DiskFault::is_file_error(&error) => {
                tracing::warn!(
                    partition = %log.borrow().name,
                    segment = segment.base_offset,
                    "cannot rewrite the segment's corrupt offset index ({error}); the index will be rebuilt in \
                     memory when needed"
                );
            }
            repaired => repaired?,
        }
        repair_transaction_index(io, log, end).await?;
    }
    Ok(Some(progress))
}

/// Rewrites a rolled segment's offset index file if it is corrupt. `ranges` holds the index entries rebuilt from the
/// batches. Does nothing unless they cover the whole segment.
///
/// The file is not flushed, because a crash only causes another rebuild.
async fn repair_offset_index(io: &Io, log: &SharedLog, segment: &Segment, ranges: &[ChecksumRange]) -> io::Result<()> {
    let dir = log.borrow().dir().clone();
    let bytes: u64 = ranges.iter().map(|range| u64::from(range.length)).sum();
    let is_complete =
        segment.sealed && !segment.has_excess && ranges.len() == segment.ranges as usize && bytes == segment.size;
    let is_live = || !log.borrow().is_deleted() && log.borrow().segments().contains(segment);
    if !is_complete || segment::is_index_intact(io, &dir, segment).await? || !is_live() {
        return Ok(());
    }
    let index = segment::open_exclusive(io, &segment.index_path(&dir), OpenMode::Create).await?;
    // The file name may belong to another segment by now. A segment that takes the name later waits for this file's
    // lock.
    if !is_live() {
        return Ok(());
    }
    let mut entries = Vec::new();
    segment.encode_index(ranges, &mut entries);
    let mut blocks = Buffer::copy_of(&entries);
    blocks.pad_to_block();
    index.write_at(0, blocks.freeze()).await?;
    index.truncate(entries.len() as u64).await
}

/// Rebuilds the transaction index of the sealed segment that ends at `end_offset`, if it is corrupt.
async fn repair_transaction_index(io: &Io, log: &SharedLog, end_offset: i64) -> io::Result<()> {
    let (dir, segments) = {
        let log = log.borrow();
        let count = log.segments().partition_point(|segment| segment.end_offset <= end_offset);
        (log.dir().to_owned(), log.segments()[..count].to_vec())
    };
    if let Some(segment) = segments.last().filter(|segment| segment.sealed)
        && !transaction_index::is_intact(io, &dir, segment).await?
    {
        transaction_index::load_or_rebuild(io, &dir, &segments).await?;
    }
    Ok(())
}
