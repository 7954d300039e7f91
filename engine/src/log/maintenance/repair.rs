//! Repairs a corrupt part of a segment with batches fetched from another replica.
//!
//! Invariant: only the original bytes are written, so a crash during a repair leaves the segment no worse than before.
//!
//! Replacement bytes for a checksum range are verified by its length and CRC. If the index entry is lost too, they are
//! verified by offset and leader epoch, which is sufficient because each epoch has a single leader; this is not
//! possible in a compacted part of the log. The other replica therefore need not be in sync. Where compaction has made
//! the replicas differ, no repair is possible.

use std::io;
use std::ops::Range;

use crate::io::buffer::{Buffer, round_down, round_up};
use crate::io::{File, Io, OpenMode};
use crate::log::LeaderEpochs;
use crate::log::partition::open_files::Places;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::partition::{Log, SharedLog, drain};
use crate::log::segment::offset_index::{self, Run};
use crate::log::segment::{self, ActiveSegment, Segment};
use crate::record::batch::batches;

/// The result of verifying the checksum range that contains an offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The range matches its checksum.
    Whole,
    /// This part of the segment is corrupt or missing and can be repaired.
    Damaged(Extent),
    /// The original contents cannot be determined, so no repair is possible.
    Unknown,
}

/// A part of a segment to repair: a checksum range, or a *hole*, which is a gap in an index that was rebuilt from
/// corrupt batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The offsets that the region held.
    pub offsets: Range<i64>,
    /// The region's byte range in the segment file.
    pub positions: Range<u64>,
    /// The expected CRC-32C of a checksum range; `None` for a hole.
    pub crc: Option<u32>,
}

impl Extent {
    /// Returns the region's length in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// Returns true if `bytes` is the original content: the entire checksum range, or the leading batches of a hole.
    fn has_held(&self, bytes: &[u8], epochs: &LeaderEpochs) -> bool {
        if let Some(crc) = self.crc {
            return self.bytes() == bytes.len() as u64 && crc32c::crc32c(bytes) == crc;
        }
        let end = batches(bytes).try_fold(self.offsets.start, |next, batch| {
            let batch = batch.ok().filter(|batch| batch.crc_ok() && batch.base_offset() == next)?;
            let has_all = i64::from(batch.record_count()) == batch.last_offset() + 1 - next;
            let mut is_own = epochs.epoch_of(next) == Some(batch.partition_leader_epoch());
            if planted!(RepairAnyEpoch) {
                is_own = true;
            }
            (has_all && batch.delete_horizon_ms().is_none() && is_own).then(|| batch.last_offset() + 1)
        });
        // The batches must reach the hole's end offset exactly when they reach its end position.
        let ends_alike = end.is_some_and(|end| end.cmp(&self.offsets.end) == (bytes.len() as u64).cmp(&self.bytes()));
        ends_alike && (1..=self.bytes()).contains(&(bytes.len() as u64))
    }
}

/// A repair region together with its segment and index entry.
struct Located {
    segment: Segment,
    /// The segment's `.log` file; `None` if it is missing.
    file: Option<File>,
    run: Option<Run>,
    extent: Extent,
}

/// Reads and verifies the checksum range that contains `offset`.
///
/// # Errors
/// If the segment cannot be opened, or on resource exhaustion.
pub(crate) async fn examine(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<Finding> {
    let _permit = opened.permit_for(io, log).await?;
    let Some(Located { file, run, extent, .. }) = find(io, log, offset).await? else { return Ok(Finding::Unknown) };
    Ok(match file.zip(run) {
        Some((file, run)) if reader::check_runs(io, &file, &[run]).await?[0] => Finding::Whole,
        _ => Finding::Damaged(extent),
    })
}

async fn find(io: &Io, log: &SharedLog, offset: i64) -> io::Result<Option<Located>> {
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let segment = disk.segment;
    let (file, runs) = match disk.files(io).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dir = log.borrow().dir().clone();
            let closed = segment::read_index(io, &dir, &segment).await?;
            (None, closed.into_iter().flatten().chain(segment.open_run).collect())
        }
        files => files.map(|(file, runs)| (Some(file), runs))?,
    };
    let (before, after) = runs.split_at(offset_index::find(&runs, offset).min(runs.len()));
    let run = after.first().copied().filter(|run| run.base_offset <= offset);
    let extent = match run {
        Some(run) => Some(Extent {
            offsets: run.base_offset..run.end_offset,
            positions: run.position..run.end_position(),
            crc: Some(run.crc),
        }),
        None => hole_between(&log.borrow(), &segment, before.last(), after.first()),
    };
    let extent = extent.filter(|extent| extent.offsets.contains(&offset));
    Ok(extent.map(|extent| Located { segment, file, run, extent }))
}

/// Returns the hole between two index entries. Returns `None` if it is empty or may not have held a record at every
/// offset, because of compaction or journal corruption.
fn hole_between(log: &Log, segment: &Segment, before: Option<&Run>, after: Option<&Run>) -> Option<Extent> {
    let (from, start) = before.map_or((segment.base_offset, 0), |run| (run.end_offset, run.end_position()));
    let (to, end) = after.map_or((segment.end_offset, segment.size), |run| (run.base_offset, run.position));
    let is_compacted = segment.generation > 0 || from < log.bounds().holes;
    let lacks_some = log.damage_at(from).is_some() || log.damage_above(from) < to;
    (start < end && !is_compacted && !lacks_some).then_some(Extent {
        offsets: from..to,
        positions: start..end,
        crc: None,
    })
}

/// Durably writes `bytes` at the start of the region that contains `offset`, if they match its original content.
/// Returns true if they were written.
///
/// # Errors
/// On a disk failure or resource exhaustion.
pub(crate) async fn rewrite(
    io: &Io,
    (opened, places): (&OpenSegments, &Places),
    log: &SharedLog,
    offset: i64,
    bytes: &[u8],
) -> io::Result<bool> {
    // The drain lock prevents appends to the segment, truncation and directory moves.
    let guard = drain::begin(log, places).await;
    let written = rewrite_still(io, opened, log, offset, bytes).await;
    drain::end(guard, places);
    written
}

async fn rewrite_still(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64, bytes: &[u8]) -> io::Result<bool> {
    let _permit = opened.permit_for(io, log).await?;
    let Some(Located { segment, extent, .. }) = find(io, log, offset).await? else { return Ok(false) };
    if !extent.has_held(bytes, log.borrow().leader_epochs()) {
        return Ok(false);
    }
    let (position, end_position) = (extent.positions.start, extent.positions.start + bytes.len() as u64);
    // A deleted topic's file names may already belong to a new topic.
    let is_there = || log.borrow().misses(segment.name());
    let path = segment.log_path(log.borrow().dir());
    let file = match with_active(log, &segment, |active| active.file().clone()) {
        _ if !is_there() => return Ok(false),
        Some(file) => file,
        None => segment::open_alone(io, &path, OpenMode::Create).await?,
    };
    let (start, end) = (round_down(position as usize), round_up(end_position as usize));
    let (length, mut blocks) = (file.len().await?, vec![0; end - start]);
    let (around, _) = file.read_around_faults(io, start as u64, end - start).await?;
    if !is_there() {
        return Ok(false);
    }
    blocks[..around.len()].copy_from_slice(&around);
    blocks[position as usize - start..][..bytes.len()].copy_from_slice(bytes);
    with_active(log, &segment, |active| active.on_rewritten(position, bytes));
    file.write_at(start as u64, Buffer::copy_of(&blocks).freeze()).await?;
    if length < end as u64 {
        file.truncate(length.max(end_position)).await?;
    }
    file.sync().await?;
    log.borrow_mut().on_repaired();
    // Cached indexes may have been rebuilt without these batches.
    opened.forget(log.borrow().id);
    if extent.crc.is_none() {
        forget_hole(io, log, &segment).await?;
    }
    Ok(true)
}

/// Rebuilds the in-memory index after a hole was filled, if `segment` is the active segment.
async fn forget_hole(io: &Io, log: &SharedLog, segment: &Segment) -> io::Result<()> {
    let known = with_active(log, segment, |active| active.runs.iter().copied().map(Some).collect::<Vec<_>>());
    let (Some(known), dir) = (known, log.borrow().dir().clone()) else { return Ok(()) };
    let runs = segment::rebuild_index(io, &dir, segment, &known).await?;
    with_active(log, segment, |active| active.on_hole_filled(runs));
    Ok(())
}

fn with_active<T>(log: &SharedLog, segment: &Segment, act: impl FnOnce(&mut ActiveSegment) -> T) -> Option<T> {
    log.borrow_mut().active_segment_named(segment.name()).map(act)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::BatchBuilder;
    use crate::record::batch::{set_base_offset, set_leader_epoch};

    fn batch(base_offset: i64, epoch: i32, value: &[u8]) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        builder.append(0, None, Some(value), &[]);
        let mut bytes = builder.finish();
        set_base_offset(&mut bytes, base_offset);
        set_leader_epoch(&mut bytes, epoch);
        bytes
    }

    #[test]
    fn a_hole_takes_only_what_it_has_held() {
        let mut epochs = LeaderEpochs::default();
        epochs.assign(3, 0);
        let (first, second) = (batch(5, 3, b"a"), batch(6, 3, b"b"));
        let hole = Extent { offsets: 5..7, positions: 0..2 * first.len() as u64, crc: None };
        let takes = |batches: &[&[u8]]| hole.has_held(&batches.concat(), &epochs);
        assert!(takes(&[&first]) && takes(&[&first, &second]));
        assert!(!takes(&[&first, &batch(6, 4, b"b")]), "another epoch");
        assert!(!takes(&[]) && !takes(&[&second]) && !takes(&[&first[1..]]));
        assert!(!takes(&[&first, &batch(6, 3, b"")]) && !takes(&[&first, &batch(6, 3, b"bb")]), "batches of a different length are rejected");
        let mut flipped = first.clone();
        *flipped.last_mut().expect("the batch is not empty") ^= 1;
        assert!(!takes(&[&flipped]));
    }

    #[cfg(feature = "planted")]
    #[test]
    #[should_panic(expected = "another epoch")]
    fn planted_repair_from_any_epoch_is_found() {
        crate::planted::plant(Some(crate::planted::Bug::RepairAnyEpoch));
        a_hole_takes_only_what_it_has_held();
    }
}
