//! Scrubbing: verifies stored segments in the background, to find corruption before the data is needed.
//!
//! Each step checks one part of a log, and no file stays open between steps. Corrupt batches are reported but left in
//! place; readers get an error for them and can read everything else. Corrupt indexes are rebuilt from the batches. The
//! caller decides when and how fast to scrub.

use std::io;
use std::ops::Range;

use crate::io::buffer::Buffer;
use crate::io::fault::DiskFault;
use crate::io::{Io, OpenMode};
use crate::limits::{DISK_READ_BYTES, SCRUB_BYTES};
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::segment::offset_index::Run;
use crate::log::segment::{self, Segment, transaction_index};

/// The result of scrubbing one part of a log.
#[derive(Debug, Default)]
pub(crate) struct Looked {
    /// The offset at which the next scrub step starts.
    pub next_offset: i64,
    /// The number of segment bytes verified.
    pub bytes: u64,
    /// The offset ranges found to be corrupt or missing.
    pub damaged: Vec<Range<i64>>,
}

/// Verifies up to about `SCRUB_BYTES` of one segment, starting at `offset`. Returns `None` if no segment has data at or
/// after `offset`.
///
/// # Errors
/// On a disk failure or resource exhaustion.
pub(crate) async fn look(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<Option<Looked>> {
    let _permit = opened.permit_for(io, log).await?;
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let segment = disk.segment;
    let (from, end) = (offset.max(segment.base_offset), segment.end_offset);
    let mut looked = Looked { next_offset: end, ..Looked::default() };
    let (file, runs) = match disk.files(io).await {
        // Either retention or compaction has removed the segment, or its file is lost.
        Err(error) if DiskFault::is_of_file(&error) => {
            looked.damaged.extend(log.borrow().misses(segment.name()).then_some(from..end));
            return Ok(Some(looked));
        }
        files => files?,
    };
    let (mut next, mut at) = (from, runs.partition_point(|run| run.end_offset <= from));
    while looked.bytes < SCRUB_BYTES {
        let Some(first) = runs.get(at) else { break };
        let fits = |run: &&Run| run.end_position() - first.position <= DISK_READ_BYTES as u64;
        let count = runs[at..].iter().take_while(fits).count().max(1);
        let whole = reader::check_runs(io, &file, &runs[at..at + count]).await?;
        for (run, is_whole) in runs[at..at + count].iter().zip(whole) {
            // Offsets that no checksum range covers are corrupt.
            let missing = next..run.base_offset.max(next);
            let broken = run.base_offset.max(from)..run.end_offset;
            looked.damaged.extend((!missing.is_empty()).then_some(missing));
            looked.damaged.extend((!is_whole).then_some(broken));
            looked.bytes += u64::from(run.length);
            next = run.end_offset;
        }
        at += count;
    }
    if at < runs.len() {
        looked.next_offset = next;
    } else {
        looked.damaged.extend((next < end).then_some(next..end));
        drop(file);
        match mend_offset_index(io, log, &segment, &runs).await {
            Err(error) if DiskFault::is_of_file(&error) => {
                tracing::warn!(partition = %log.borrow().id, segment = segment.base_offset, "cannot rewrite the segment's corrupt offset index; it will be rebuilt in memory when \
                     needed: {error}");
            }
            mended => mended?,
        }
        mend_transaction_index(io, log, end).await?;
    }
    Ok(Some(looked))
}

/// Rewrites a sealed segment's corrupt index file from `ranges`, provided that all of them could be rebuilt. The file
/// is not flushed, because a crash only causes another rebuild.
async fn mend_offset_index(io: &Io, log: &SharedLog, segment: &Segment, runs: &[Run]) -> io::Result<()> {
    let dir = log.borrow().dir().clone();
    let bytes: u64 = runs.iter().map(|run| u64::from(run.length)).sum();
    let are_all = segment.sealed && !segment.has_excess && runs.len() == segment.runs as usize && bytes == segment.size;
    let is_there = || !log.borrow().is_deleted() && log.borrow().segments().contains(segment);
    if !are_all || segment::is_index_whole(io, &dir, segment).await? || !is_there() {
        return Ok(());
    }
    let index = segment::open_alone(io, &segment.index_path(&dir), OpenMode::Create).await?;
    // The file name may belong to another segment by now. A segment that takes the name later waits for this file's
    // lock.
    if !is_there() {
        return Ok(());
    }
    let mut entries = Vec::new();
    runs.iter().for_each(|run| run.encode(&mut entries));
    let mut blocks = Buffer::copy_of(&entries);
    blocks.pad_to_block();
    index.write_at(0, blocks.freeze()).await?;
    index.truncate(entries.len() as u64).await
}

/// Rebuilds the transaction index of the sealed segment that ends at `end_offset`, if it is corrupt.
async fn mend_transaction_index(io: &Io, log: &SharedLog, end_offset: i64) -> io::Result<()> {
    let (dir, segments) = {
        let log = log.borrow();
        let count = log.segments().partition_point(|segment| segment.end_offset <= end_offset);
        (log.dir().to_owned(), log.segments()[..count].to_vec())
    };
    let is_worth_it = segments.last().is_some_and(|segment| segment.sealed && segment.aborted > 0);
    if is_worth_it {
        transaction_index::load_or_rebuild(io, &dir, &segments).await?;
    }
    Ok(())
}
