//! Reads a segment's offset index, and rebuilds its damaged entries from the segment's batches.

use std::io;
use std::ops::Range;
use std::path::Path;

use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{File, Io, LocalFuture, OpenMode};
use engine_runtime::limits::{CHECKSUM_RANGE_BYTES, DISK_READ_BYTES};
use wire::record::batch::{BatchError, BatchView, batches};

use super::Segment;
use super::offset_index::{ChecksumRange, ENTRY_BYTES};

/// Returns true if the segment's index file has all its expected entries and they are valid.
///
/// # Errors
/// On resource exhaustion.
pub async fn is_index_intact(io: &Io, dir: &Path, segment: &Segment) -> io::Result<bool> {
    Ok(is_intact(segment, &read_index(io, dir, segment).await?))
}

/// Returns true if a segment's index file is intact: its `entries` are all valid and cover the segment without gaps.
/// The newest batches need not be covered, because their entry is written later.
///
/// A gap where corrupt batches were left out also yields false. The index is then rebuilt, in case those batches have
/// been repaired since.
fn is_intact(segment: &Segment, entries: &[Option<ChecksumRange>]) -> bool {
    let follow = |position, entry: &Option<ChecksumRange>| {
        entry.filter(|range| range.position == position).map(|range| range.end_position())
    };
    entries.iter().try_fold(0, follow) == Some(segment.end_of_closed_ranges())
}

/// Loads the entries of a segment's offset index file. Missing, corrupt or unreadable entries are rebuilt by scanning
/// the segment. The scan indexes only batches that have a valid CRC and are in offset order.
pub fn load_index<'a>(
    io: &'a Io,
    dir: &'a Path,
    segment: &'a Segment,
) -> LocalFuture<'a, io::Result<Vec<ChecksumRange>>> {
    Box::pin(async move { load_or_rebuild_index(io, dir, segment).await.map(|(ranges, _)| ranges) })
}

/// Loads a segment's offset index and rebuilds any damaged entries, like [`load_index`]. The returned flag is true if
/// the index file was intact.
pub(super) async fn load_or_rebuild_index(
    io: &Io,
    dir: &Path,
    segment: &Segment,
) -> io::Result<(Vec<ChecksumRange>, bool)> {
    let ranges = read_index(io, dir, segment).await?;
    if is_intact(segment, &ranges) {
        return Ok((ranges.into_iter().flatten().collect(), true));
    }
    tracing::warn!(segment = segment.base_offset, dir = %dir.display(), "the offset index is missing or corrupt; rebuilding it from the segment's batches");
    let mut ranges = rebuild_index(io, dir, segment, &ranges).await?;
    let end = segment.end_of_closed_ranges();
    if let Some(last) = ranges.last_mut().filter(|last| segment.generation > 0 && last.end_position() == end) {
        last.end_offset = segment.end_offset;
    }
    Ok((ranges, false))
}

/// Reads the entries of a segment's index file and adds its pending ones, with `None` for each corrupt entry.
pub(in crate::log) async fn read_index(
    io: &Io,
    dir: &Path,
    segment: &Segment,
) -> io::Result<Vec<Option<ChecksumRange>>> {
    if segment.ranges == 0 {
        return Ok(Vec::new());
    }
    let wanted = segment.ranges_in_file() * ENTRY_BYTES;
    let read = match io.open(&segment.index_path(dir), OpenMode::Read).await {
        Ok(file) if wanted > 0 => file.read_skipping_bad_blocks(io, 0, round_up(wanted)).await?.0.to_vec(),
        Err(error) if !DiskFault::is_file_error(&error) => return Err(error),
        _ => Vec::new(),
    };
    // A single `None` represents all entries beyond the end of the file.
    let entries = segment.ranges_in_file().min(read.len() / ENTRY_BYTES + 1);
    let tag = segment.index_tag();
    let in_file = (0..entries).map(|index| ChecksumRange::decode_tagged(read.get(index * ENTRY_BYTES..)?, tag));
    let mut ranges = Vec::with_capacity(entries + segment.pending().len());
    let (mut position, mut offset) = (0, segment.base_offset);
    for entry in in_file.chain(segment.pending().iter().copied().map(Some)) {
        // Entries from a misdirected write can have valid checksums, so check that they fit this segment.
        let entry = entry.filter(|range| range.position >= position && range.end_position() <= segment.size);
        let entry = entry.filter(|range| range.base_offset >= offset && range.end_offset <= segment.end_offset);
        (position, offset) = entry.map_or((position, offset), |range| (range.end_position(), range.end_offset));
        ranges.push(entry);
    }
    Ok(ranges)
}

/// Rebuilds a segment's damaged offset index. `known` holds the entries from the index file, with `None` for corrupt
/// ones. The valid entries are kept, and the rest are recreated by scanning the segment's batches.
pub(in crate::log) async fn rebuild_index(
    io: &Io,
    dir: &Path,
    segment: &Segment,
    known: &[Option<ChecksumRange>],
) -> io::Result<Vec<ChecksumRange>> {
    let file = io.open(&segment.log_path(dir), OpenMode::Read).await?;
    let end = segment.end_of_closed_ranges();
    let mut ranges: Vec<ChecksumRange> = Vec::new();
    let (mut position, mut offset) = (0, segment.base_offset);
    let mut known = known.iter().flatten().copied().peekable();
    while position < end {
        while known.peek().is_some_and(|range| range.position < position) {
            known.next();
        }
        if let Some(range) = known.next_if(|range| range.position == position) {
            (position, offset) = (range.end_position(), range.end_offset);
            ranges.push(range);
            continue;
        }
        let hole_end = known.peek().map_or(end, |range| range.position);
        let end_offset = known.peek().map_or(segment.end_offset, |range| range.base_offset);
        walk_hole(io, &file, position..hole_end, offset..end_offset, segment.generation > 0, &mut ranges).await?;
        (position, offset) = (hole_end, end_offset);
    }
    Ok(ranges)
}

/// Scans `hole`, a byte range of the segment file that is missing from the offset index, and appends index entries for
/// its batches to `ranges`. Stops at the first batch that is corrupt, out of offset order, or outside `offsets`. A
/// batch's CRC does not cover its base offset.
///
/// `has_gaps` is true for a compacted segment. The new entries then also cover the offsets of the removed records.
///
/// Reads `DISK_READ_BYTES` at a time, or one batch if that is larger.
async fn walk_hole(
    io: &Io,
    file: &File,
    hole: Range<u64>,
    mut offsets: Range<i64>,
    has_gaps: bool,
    ranges: &mut Vec<ChecksumRange>,
) -> io::Result<()> {
    let (mut position, mut part, known) = (hole.start, DISK_READ_BYTES as u64, ranges.len());
    // The last batch has skipped offsets, and so has begun the last of `ranges`.
    let mut has_skipped = false;
    while position < hole.end {
        let aligned = position - position % BLOCK as u64;
        let end = hole.end.min(position + part);
        let (bytes, _) = file.read_skipping_bad_blocks(io, aligned, round_up((end - aligned) as usize)).await?;
        let bytes =
            &bytes[((position - aligned) as usize).min(bytes.len())..((end - aligned) as usize).min(bytes.len())];
        let (mut taken, mut wanted) = (0, 0);
        for batch in batches(bytes) {
            let batch = match batch {
                Ok(batch) if batch.crc_ok() && is_within(&batch, &offsets) => batch,
                // This batch contradicts the skip, so the corrupt base offset may be that of the last one.
                Ok(batch) if has_skipped && batch.crc_ok() && batch.base_offset() < offsets.start => {
                    ranges.pop();
                    return Ok(());
                }
                Err(BatchError::Truncated { need, .. }) => {
                    wanted = need as u64;
                    break;
                }
                _ => return Ok(()),
            };
            let base_offset = if has_gaps { offsets.start } else { batch.base_offset() };
            has_skipped = base_offset > offsets.start;
            offsets.start = batch.last_offset() + 1;
            add_to_ranges(ranges, known, position + taken, base_offset, &batch);
            taken += batch.total_size() as u64;
        }
        // A batch that extends beyond the file or the hole ends the scan.
        let is_intact = (bytes.len() as u64) == end - position;
        if !is_intact || (taken == 0 && (wanted <= part || wanted > hole.end - position)) {
            return Ok(());
        }
        position += taken;
        part = wanted.max(DISK_READ_BYTES as u64);
    }
    Ok(())
}

fn is_within(batch: &BatchView<'_>, offsets: &Range<i64>) -> bool {
    offsets.contains(&batch.base_offset()) && offsets.contains(&batch.last_offset())
}

/// Adds `batch`, stored at byte `position`, to the offset index being rebuilt in `ranges`.
///
/// Each index entry covers a range of batches, up to a size limit. The batch extends the last entry if it fits, and
/// starts a new entry otherwise. The first `known` entries are already final and are never extended.
fn add_to_ranges(
    ranges: &mut Vec<ChecksumRange>,
    known: usize,
    position: u64,
    base_offset: i64,
    batch: &BatchView<'_>,
) {
    let last = ranges[known..].last_mut();
    let grows = |range: &&mut ChecksumRange| {
        range.length as usize + batch.total_size() <= CHECKSUM_RANGE_BYTES && range.end_offset == base_offset
    };
    match last.filter(grows) {
        Some(range) => *range = range.extended(batch),
        None => {
            let empty =
                ChecksumRange { base_offset, end_offset: base_offset, position, length: 0, crc: 0, max_timestamp: -1 };
            ranges.push(empty.extended(batch));
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::sim::{Faults, World};
    use wire::record::BatchBuilder;
    use wire::record::batch::set_base_offset;

    use super::*;

    fn batch_at(base_offset: i64) -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        batch.append(1, None, Some(b"value"), &[]);
        let mut bytes = batch.finish();
        set_base_offset(&mut bytes, base_offset);
        bytes
    }

    #[test]
    fn a_rebuilt_index_omits_a_batch_with_a_corrupt_base_offset() {
        let intact = [([0, 1, 2], 3), ([0, 5, 6], 7)];
        let corrupt = [([0, 1, 10], 2), ([0, 1, i64::MAX], 2), ([0, 5, 2], 1), ([0, 1, 0], 2)];
        for (base_offsets, indexed_end) in intact.into_iter().chain(corrupt) {
            let content = base_offsets.map(batch_at).concat();
            let segment = Segment { end_offset: 10, size: content.len() as u64, ranges: 1, ..Segment::new(0) };
            let dir = Path::new("/t-0");
            let world = World::new(1, Faults::none());
            let node = world.add_node();
            world.put_file(node, &segment.log_path(dir), &content);
            let ranges = world.block_on(node, |io| async move { load_index(&io, dir, &segment).await });
            assert_eq!(ranges.expect("no faults").last().map(|range| range.end_offset), Some(indexed_end));
        }
    }
}
