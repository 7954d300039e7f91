//! Repairs a corrupt part of a segment with batches fetched from another replica.
//!
//! Invariant: only the original bytes are written, so a crash during a repair leaves the segment no worse than before.
//!
//! The fetched bytes are verified, so the other replica need not be in sync:
//!
//! - Normally they must match the length and CRC in the segment's index entry for those batches.
//! - If that entry is lost too, their offsets and leader epochs must match. This suffices because each epoch has a
//!   single leader, but does not work in a compacted part of the log.
//!
//! Where compaction has made the replicas differ, no repair is possible.

use std::io;
use std::ops::Range;

use engine_runtime::io::buffer::{Buffer, round_down, round_up};
use engine_runtime::io::{Io, OpenMode};
use wire::record::batch::batches;
use wire::record::crc;

use crate::log::LeaderEpochs;
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::partition::{Log, SharedLog, drain};
use crate::log::segment::offset_index::{self, ChecksumRange};
use crate::log::segment::{self, ActiveSegment, Segment};

/// The result of checking the stored batches around an offset against the CRC in the segment's index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RangeStatus {
    /// The stored batches match the checksum in the segment's index, so they need no repair.
    Intact,
    /// This part of the segment is corrupt or missing and can be repaired.
    Corrupt(RepairRegion),
    /// This part of the segment cannot be repaired, because there is no way to determine what it originally held.
    Unknown,
}

/// A part of a segment to repair. It is one of these:
///
/// - The corrupt batches of a checksum range, whose original CRC follows from the range's index entry.
/// - Bytes that have no index entry, because they were already corrupt when the index was rebuilt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RepairRegion {
    /// The offsets of the records that this part of the segment held before it became corrupt.
    pub offsets: Range<i64>,
    /// The region's byte range in the segment file.
    pub positions: Range<u64>,
    /// The CRC-32C of the region's original bytes; `None` if the index has no entry for the region.
    pub crc: Option<u32>,
}

impl RepairRegion {
    /// Returns the region's length in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// Returns true if `bytes`, fetched from another replica, matches what this corrupt region originally held.
    ///
    /// - If the region's CRC is known, `bytes` must have the same length and CRC.
    /// - Otherwise its batches must have the expected offsets and leader epochs. They may cover just a prefix of the
    ///   region.
    fn matches_original(&self, bytes: &[u8], epochs: &LeaderEpochs) -> bool {
        if let Some(crc) = self.crc {
            return self.bytes() == bytes.len() as u64 && crc::of(bytes) == crc;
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

/// Checks whether the stored batches around `offset` are corrupt. A segment's index holds one CRC per range of batches;
/// this reads and verifies the range that contains `offset`.
///
/// # Errors
/// If the segment cannot be opened, or on resource exhaustion.
pub(crate) async fn examine(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<RangeStatus> {
    let _permit = opened.permit_for(io, log).await?;
    let found = find(io, log, offset).await?;
    Ok(found.map_or(RangeStatus::Unknown, |(_, status)| status))
}

/// Returns the segment that contains `offset`, and the status of the batches there.
async fn find(io: &Io, log: &SharedLog, offset: i64) -> io::Result<Option<(Segment, RangeStatus)>> {
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let segment = disk.segment.clone();
    let (file, ranges) = match disk.files(io).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dir = log.borrow().dir().clone();
            let closed = segment::read_index(io, &dir, &segment).await?;
            (None, closed.into_iter().flatten().chain(segment.open_range).collect())
        }
        files => files.map(|(file, ranges)| (Some(file), ranges))?,
    };
    let (before, after) = ranges.split_at(offset_index::find(&ranges, offset).min(ranges.len()));
    let Some(&range) = after.first().filter(|range| range.base_offset <= offset) else {
        let hole = hole_between(&log.borrow(), &segment, before.last(), after.first());
        let hole = hole.filter(|hole| hole.offsets.contains(&offset));
        return Ok(hole.map(|hole| (segment, RangeStatus::Corrupt(hole))));
    };
    let corrupt = match file {
        Some(file) => reader::find_corrupt_parts(io, &file, &[range]).await?,
        None => vec![range],
    };
    let mut regions = corrupt.iter().map(|part| RepairRegion {
        offsets: part.base_offset..part.end_offset,
        positions: part.position..part.end_position(),
        crc: Some(part.crc),
    });
    let region = regions.find(|region| region.offsets.contains(&offset));
    Ok(Some((segment, region.map_or(RangeStatus::Intact, RangeStatus::Corrupt))))
}

/// Returns the hole between the index entries `before` and `after`, as a region to repair. A hole is a part of
/// `segment` that no index entry covers, so its CRC is unknown.
///
/// Returns `None` in either of these cases:
///
/// - There is no hole.
/// - Compaction or journal corruption may have removed offsets there. Without a CRC, replacement batches can be
///   verified only if their offsets are consecutive.
fn hole_between(
    log: &Log,
    segment: &Segment,
    before: Option<&ChecksumRange>,
    after: Option<&ChecksumRange>,
) -> Option<RepairRegion> {
    let (from, start) = before.map_or((segment.base_offset, 0), |range| (range.end_offset, range.end_position()));
    let (to, end) = after.map_or((segment.end_offset, segment.size), |range| (range.base_offset, range.position));
    let is_compacted = segment.generation > 0 || from < log.bounds().holes;
    let has_lost_offsets = log.corrupt_ranges.at(from).is_some() || log.corrupt_ranges.next_after(from) < to;
    (start < end && !is_compacted && !has_lost_offsets).then_some(RepairRegion {
        offsets: from..to,
        positions: start..end,
        crc: None,
    })
}

/// Repairs the corrupt part of a segment that contains `offset`, by durably writing `bytes` at its start. Writes
/// nothing unless they match its original content. Returns true if the part is intact afterwards.
///
/// # Errors
/// On a disk failure or resource exhaustion.
pub(crate) async fn rewrite(
    io: &Io,
    (opened, slots): (&OpenSegments, &OpenFileSlots),
    log: &SharedLog,
    offset: i64,
    bytes: &[u8],
) -> io::Result<bool> {
    // The drain lock prevents appends to the segment, truncation and directory moves.
    let guard = drain::lock(log, slots).await;
    let written = rewrite_locked(io, opened, log, offset, bytes).await;
    drain::unlock(guard, slots);
    written
}

async fn rewrite_locked(
    io: &Io,
    opened: &OpenSegments,
    log: &SharedLog,
    offset: i64,
    bytes: &[u8],
) -> io::Result<bool> {
    let _permit = opened.permit_for(io, log).await?;
    let (segment, region) = match find(io, log, offset).await? {
        Some((segment, RangeStatus::Corrupt(region))) => (segment, region),
        // An append has rewritten the last block from memory.
        Some((_, RangeStatus::Intact)) => return Ok(true),
        _ => return Ok(false),
    };
    if !region.matches_original(bytes, log.borrow().leader_epochs()) {
        return Ok(false);
    }
    let (position, end_position) = (region.positions.start, region.positions.start + bytes.len() as u64);
    // A deleted topic's file names may already belong to a new topic.
    let is_live = || log.borrow().requires_segment(segment.name());
    let path = segment.log_path(log.borrow().dir());
    let file = match with_active(log, &segment, |active| active.file().clone()) {
        _ if !is_live() => return Ok(false),
        Some(file) => file,
        None => segment::open_exclusive(io, &path, OpenMode::Create).await?,
    };
    let (start, end) = (round_down(position as usize), round_up(end_position as usize));
    let (length, mut blocks) = (file.len().await?, vec![0; end - start]);
    let (around, _) = file.read_skipping_bad_blocks(io, start as u64, end - start).await?;
    if !is_live() {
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
    opened.invalidate(log.borrow().id);
    if region.crc.is_none() {
        reindex_active(io, log, &segment).await?;
    }
    Ok(true)
}

/// Rebuilds the in-memory index after a repair restored batches that had no index entry. Does nothing unless `segment`
/// is the active segment.
async fn reindex_active(io: &Io, log: &SharedLog, segment: &Segment) -> io::Result<()> {
    let known = with_active(log, segment, |active| active.ranges.iter().copied().map(Some).collect::<Vec<_>>());
    let (Some(known), dir) = (known, log.borrow().dir().clone()) else { return Ok(()) };
    let ranges = segment::rebuild_index(io, &dir, segment, &known).await?;
    with_active(log, segment, |active| active.on_hole_filled(ranges));
    Ok(())
}

fn with_active<T>(log: &SharedLog, segment: &Segment, act: impl FnOnce(&mut ActiveSegment) -> T) -> Option<T> {
    log.borrow_mut().active_segment_named(segment.name()).map(act)
}

#[cfg(test)]
mod tests {
    use wire::record::BatchBuilder;
    use wire::record::batch::{set_base_offset, set_leader_epoch};

    use super::*;

    fn batch(base_offset: i64, epoch: i32, value: &[u8]) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        builder.append(0, None, Some(value), &[]);
        let mut bytes = builder.finish();
        set_base_offset(&mut bytes, base_offset);
        set_leader_epoch(&mut bytes, epoch);
        bytes
    }

    #[test]
    fn hole_accepts_only_its_original_batches() {
        let mut epochs = LeaderEpochs::default();
        epochs.assign(3, 0);
        let (first, second) = (batch(5, 3, b"a"), batch(6, 3, b"b"));
        let hole = RepairRegion { offsets: 5..7, positions: 0..2 * first.len() as u64, crc: None };
        let accepts = |batches: &[&[u8]]| hole.matches_original(&batches.concat(), &epochs);
        assert!(accepts(&[&first]) && accepts(&[&first, &second]));
        assert!(!accepts(&[&first, &batch(6, 4, b"b")]), "another epoch");
        assert!(!accepts(&[]) && !accepts(&[&second]) && !accepts(&[&first[1..]]));
        assert!(
            !accepts(&[&first, &batch(6, 3, b"")]) && !accepts(&[&first, &batch(6, 3, b"bb")]),
            "batches of a different length are rejected"
        );
        let mut flipped = first.clone();
        *flipped.last_mut().expect("the batch is not empty") ^= 1;
        assert!(!accepts(&[&flipped]));
    }

    #[cfg(feature = "planted")]
    #[test]
    #[should_panic(expected = "another epoch")]
    fn planted_repair_from_any_epoch_is_found() {
        engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::RepairAnyEpoch));
        hole_accepts_only_its_original_batches();
    }
}
