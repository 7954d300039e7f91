//! A transaction index whose file is gone or damaged, made again from the batches of the log.
//!
//! A transaction may have begun in an earlier segment than its marker is in, so that the segment alone does not say
//! all. The log is walked through from ever earlier segments, until what comes out has the checksum that the checkpoint
//! keeps. If nothing has, because earlier records are deleted or damaged too, the whole log is what there is to know.
//! Invariant: what then cannot be known is not left out. Where batches are lost, and from the first transaction that was open
//! there, the index has [`AbortedTransaction::UNKNOWN`], and no reader gets past such an entry.

use std::io;
use std::ops::Range;
use std::path::Path;

use super::{IndexWrite, checksum, is_loss};
use crate::io::buffer::{BLOCK, round_up};
use crate::io::{File, Io, OpenMode};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::producers::state::ProducerStates;
use crate::log::segment::offset_index::Run;
use crate::log::segment::{self, Segment};
use crate::record::batch::batches;

/// The transactions whose abort markers the last of `segments` holds. They are all segments of the log up to it.
///
/// # Errors
/// If the segments cannot be read. Damage in them is no error.
pub(crate) async fn rebuild(io: &Io, dir: &Path, segments: &[Segment]) -> io::Result<Vec<AbortedTransaction>> {
    let Some(last) = segments.last() else { return Ok(Vec::new()) };
    tracing::warn!(
        segment = last.base_offset,
        dir = %dir.display(),
        "the transaction index is missing or damaged; rebuilding it from the batches"
    );
    let mut walked = 1;
    loop {
        let entries = walk(io, dir, &segments[segments.len() - walked..], Gaps::Pass).await?;
        if is_as_recorded(last, &entries) {
            return Ok(entries);
        }
        if walked == segments.len() {
            return walk(io, dir, segments, Gaps::Heed).await;
        }
        walked = (2 * walked + 1).min(segments.len());
    }
}

/// Whether the entries are those that the checkpoint knows of.
pub(crate) fn is_as_recorded(segment: &Segment, entries: &[AbortedTransaction]) -> bool {
    entries.len() == segment.aborted as usize && checksum(0, entries) == segment.aborted_crc
}

/// Puts a sealed segment's entries into its file. Another rebuild is all that a crash in the midst of it costs.
pub(crate) async fn store(io: &Io, dir: &Path, segment: &Segment, entries: &[AbortedTransaction]) -> io::Result<()> {
    IndexWrite::new(io, segment.transaction_index_path(dir), entries, 0, true).run().await?;
    io.sync_dir(dir).await
}

/// What to make of offsets without batches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gaps {
    /// Nothing: whoever wrote the index passed over them too, or the checksum tells.
    Pass,
    /// Whatever was open before them may have ended there.
    Heed,
}

/// A walk through batches.
struct Walk {
    producers: ProducerStates,
    found: Vec<AbortedTransaction>,
    /// Where the next batch is to begin.
    offset: i64,
    gaps: Gaps,
}

/// Walks through the segments; gives what the index of the last one is to hold.
async fn walk(io: &Io, dir: &Path, segments: &[Segment], gaps: Gaps) -> io::Result<Vec<AbortedTransaction>> {
    let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(Vec::new()) };
    let mut walk = Walk { producers: ProducerStates::default(), found: Vec::new(), offset: first.base_offset, gaps };
    let (mut was_compacted, mut previous_end) = (false, first.base_offset);
    for segment in segments {
        let is_compacted = segment.generation > 0;
        if (was_compacted || is_compacted) && walk.offset >= previous_end {
            // Nothing is left of the segments between, and all before them could be read.
            walk.offset = walk.offset.max(segment.base_offset);
        }
        (was_compacted, previous_end) = (is_compacted, segment.end_offset);
        if let Some((file, runs)) = open(io, dir, segment).await? {
            walk.take_segment(io, &file, &runs, is_compacted).await?;
        }
    }
    walk.pass_to(last.end_offset);
    walk.found.retain(|entry| entry.is_unknown() || entry.last_offset >= last.base_offset);
    Ok(walk.found)
}

/// A segment's file and runs; `None` if it is lost.
async fn open(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Option<(File, Vec<Run>)>> {
    let opened = async {
        let file = io.open(&segment.log_path(dir), OpenMode::Read).await?;
        let mut runs = segment::load_index(io, dir, segment).await?;
        runs.extend(segment.open_run);
        Ok((file, runs))
    };
    match opened.await {
        Ok(opened) => Ok(Some(opened)),
        Err(error) if is_loss(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Walk {
    /// Where the segment `has_gaps` of compaction, its runs cover them.
    async fn take_segment(&mut self, io: &Io, file: &File, runs: &[Run], has_gaps: bool) -> io::Result<()> {
        for run in runs {
            let start = run.position - run.position % BLOCK as u64;
            let (from, to) = ((run.position - start) as usize, (run.end_position() - start) as usize);
            let (bytes, _) = file.read_around_faults(io, start, round_up(to)).await?;
            if let Some(bytes) = bytes.get(from..to).filter(|bytes| crc32c::crc32c(bytes) == run.crc) {
                self.take(bytes, has_gaps.then_some(run.base_offset..run.end_offset));
            }
        }
        Ok(())
    }

    fn take(&mut self, run: &[u8], covered: Option<Range<i64>>) {
        covered.iter().for_each(|covered| self.pass_to(covered.start));
        for batch in batches(run).map_while(Result::ok) {
            if covered.is_none() {
                self.pass_to(batch.base_offset());
            }
            self.offset = batch.last_offset() + 1;
            // Of a producer whose last batch it was; whatever it had open is over.
            if batch.record_count() == 0 {
                continue;
            }
            let ended = self.producers.note(&batch, batch.base_offset());
            self.found.extend(ended.and_then(|ended| ended.aborted));
            self.producers.forget_unless_open(batch.producer_id());
        }
        covered.into_iter().for_each(|covered| self.offset = self.offset.max(covered.end));
    }

    /// The next batch begins here; between is a gap, if anything is.
    fn pass_to(&mut self, offset: i64) {
        if offset <= self.offset || self.gaps == Gaps::Pass {
            return;
        }
        // Also if none is open: a repair may fill the gap, with transactions that begin in it.
        let first = self.producers.first_open_offset().unwrap_or(self.offset);
        self.found.push(AbortedTransaction::unknown(first, offset));
        // What they write after the gap counts as a transaction's beginning, and so it is for who reads there.
        self.producers = ProducerStates::default();
        self.offset = offset;
    }
}
