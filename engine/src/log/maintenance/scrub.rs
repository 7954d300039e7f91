//! Reading what is at rest, so that damage is known before somebody needs what it has hit.
//!
//! A part of a log at a time: between two of them no file is open. What is damaged stays where it is. A reader is told so and
//! gets all the rest, and what can be made again from the batches, an index, is. It decides neither when nor how fast.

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

/// What a look at a part of a log came to.
#[derive(Debug, Default)]
pub(crate) struct Looked {
    /// Where the next part begins.
    pub next_offset: i64,
    /// Bytes read.
    pub bytes: u64,
    /// Offsets whose records are not what was written.
    pub damaged: Vec<Range<i64>>,
}

/// Looks at the batches in segments from `offset` on; `None` if there are none.
///
/// # Errors
/// If the disk fails, or there is a lack of something.
pub(crate) async fn look(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<Option<Looked>> {
    let _permit = opened.permit_for(io, log).await?;
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let segment = disk.segment;
    let (from, end) = (offset.max(segment.base_offset), segment.end_offset);
    let mut looked = Looked { next_offset: end, ..Looked::default() };
    let (file, runs) = match disk.files(io).await {
        // Retention or compaction was faster; or it is lost.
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
            // Where no run is, there should be one.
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
                tracing::warn!(partition = %log.borrow().id, segment = segment.base_offset, "its index cannot be written: {error}");
            }
            mended => mended?,
        }
        mend_transaction_index(io, log, end).await?;
    }
    Ok(Some(looked))
}

/// Stores the `runs` of a sealed segment if its index is damaged, and all of them could be made again. It is not flushed: another
/// rebuild is all that a crash costs.
async fn mend_offset_index(io: &Io, log: &SharedLog, segment: &Segment, runs: &[Run]) -> io::Result<()> {
    let dir = log.borrow().dir().clone();
    let bytes: u64 = runs.iter().map(|run| u64::from(run.length)).sum();
    let are_all = segment.sealed && !segment.has_excess && runs.len() == segment.runs as usize && bytes == segment.size;
    let is_there = || !log.borrow().is_deleted() && log.borrow().segments().contains(segment);
    if !are_all || segment::is_index_whole(io, &dir, segment).await? || !is_there() {
        return Ok(());
    }
    let index = segment::open_alone(io, &segment.index_path(&dir), OpenMode::Create).await?;
    // The name may be another segment's by now. One that gets it later waits for the file's lock.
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

/// Has the transaction index of the sealed segment that ends there made again if it is damaged.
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
