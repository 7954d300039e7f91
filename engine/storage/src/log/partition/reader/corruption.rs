//! Determines which batches of a segment are corrupt.

use std::io;

use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{File, Io};
use engine_runtime::limits::DISK_READ_BYTES;

use super::checksums::aligned_span;
use super::{OpenSegments, oversized, plan};
use crate::log::partition::SharedLog;
use crate::log::segment::offset_index::ChecksumRange;

/// Reads the consecutive checksum `ranges`, and returns their corrupt parts in order. Each part has the CRC of its
/// original bytes.
///
/// # Errors
/// On resource exhaustion or a disk failure.
pub async fn find_corrupt_parts(io: &Io, file: &File, ranges: &[ChecksumRange]) -> io::Result<Vec<ChecksumRange>> {
    find_corrupt_parts_with(async |start, len| Ok(file.read_skipping_bad_blocks(io, start, len).await?.0), ranges).await
}

/// Like [`find_corrupt_parts`]. `read` returns the blocks at a position, with zeros for unreadable ones.
pub(in crate::log) async fn find_corrupt_parts_with(
    read: impl AsyncFn(u64, usize) -> io::Result<Buffer>,
    ranges: &[ChecksumRange],
) -> io::Result<Vec<ChecksumRange>> {
    let Some(first) = ranges.first() else { return Ok(Vec::new()) };
    if ranges.len() == 1 && first.length as usize > DISK_READ_BYTES {
        return Ok(if oversized::verify_in_pieces(read, first).await? { Vec::new() } else { vec![*first] });
    }
    let (start, len) = aligned_span(ranges);
    let blocks = read(start, len).await?;
    let parts = ranges.iter().flat_map(|range| range.verify(&blocks, start));
    Ok(parts.filter(|part| !part.is_intact).map(|part| part.range).collect())
}

/// Returns the exclusive end of the corrupt offsets that include `offset`.
///
/// # Errors
/// On resource exhaustion or a disk failure.
pub(crate) async fn end_of_corruption(io: &Io, log: &SharedLog, opened: &OpenSegments, offset: i64) -> io::Result<i64> {
    if let Some((_, end)) = log.borrow().corrupt_ranges.at(offset) {
        return Ok(end);
    }
    let _permit = opened.permit_for(io, log).await?;
    let disk = plan(&log.borrow(), offset);
    let Some(disk) = disk else { return Ok(offset + 1) };
    let (file, ranges) = match disk.open(io, opened).await {
        // The whole segment is lost.
        Err(error) if DiskFault::is_file_error(&error) => return Ok(disk.segment.end_offset),
        opened => opened?,
    };
    // Offsets that no range covers are unreadable.
    let Some(range) = ranges.iter().find(|range| range.end_offset > offset) else { return Ok(disk.segment.end_offset) };
    if range.base_offset > offset {
        return Ok(range.base_offset);
    }
    let corrupt = find_corrupt_parts(io, &file, &[*range]).await?;
    Ok(corrupt.iter().find(|part| part.end_offset > offset).unwrap_or(range).end_offset)
}
