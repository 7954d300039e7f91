//! Plans and runs the read of one segment.

use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::memory;
use engine_runtime::stats::DiskWork;
use wire::record::batch::batches;

use super::checksums::{aligned_span, total_length, verified};
use super::open_segments::Key;
use super::{OpenSegments, ReadBounds, ReadOutcome, read_ahead};
use crate::log::PartitionId;
use crate::log::partition::Log;
use crate::log::partition::tail::BatchCollector;
use crate::log::segment::offset_index::{self, ChecksumRange};
use crate::log::segment::{self, Segment};

/// The result of reading one segment.
pub(super) enum SegmentRead {
    Found(ReadOutcome),
    /// The read found nothing, because compaction removed the records at the requested offset. Holds the offset at
    /// which the gap ends.
    Gap(i64),
    /// The first batch is oversized, and the read needs a permit for this many bytes.
    NeedsPermit(usize),
}

/// Everything needed to read one segment without borrowing the log.
pub(in crate::log) struct DiskRead {
    pub(super) id: PartitionId,
    dir: Rc<Path>,
    pub(in crate::log) segment: Segment,
    active: Option<(File, Rc<Vec<ChecksumRange>>)>,
}

/// Prepares a read of the segment that contains `offset`, or else of the next segment. Returns `None` if there is
/// neither.
pub(in crate::log) fn plan(log: &Log, offset: i64) -> Option<DiskRead> {
    plan_with(log, offset, |closed, open| closed.iter().copied().chain(open).collect())
}

/// Like [`plan`], but for reads of up to `max_bytes` from `offset`.
pub(super) fn plan_read(log: &Log, offset: i64, max_bytes: usize) -> Option<DiskRead> {
    plan_with(log, offset, |closed, open| ranges_of_read(closed, open, offset, max_bytes))
}

/// Returns the index entries that such reads can reach, out of a segment's `closed` ranges and `open` range.
fn ranges_of_read(
    closed: &[ChecksumRange],
    open: Option<ChecksumRange>,
    offset: i64,
    max_bytes: usize,
) -> Vec<ChecksumRange> {
    let rest = &closed[closed.partition_point(|range| range.end_offset <= offset)..];
    let limit = rest.first().map_or(u64::MAX, |first| first.end_position() + max_bytes as u64);
    rest.iter().copied().chain(open).take_while(|range| range.position < limit).collect()
}

/// Like [`plan`], but `select` chooses the index entries to copy if the segment is the active one.
fn plan_with(
    log: &Log,
    offset: i64,
    select: impl FnOnce(&[ChecksumRange], Option<ChecksumRange>) -> Vec<ChecksumRange>,
) -> Option<DiskRead> {
    let at = log.segments.partition_point(|segment| segment.end_offset <= offset);
    let segment = log.segments.get(at)?.clone();
    // If the open active segment is unavailable, the read uses the log's segment list instead.
    let active = log.segments.active.as_ref().filter(|active| active.segment.base_offset == segment.base_offset);
    let active =
        active.map(|active| (active.file().clone(), Rc::new(select(&active.ranges, active.segment.open_range))));
    Some(DiskRead { id: log.id, dir: log.dir.clone(), segment, active })
}

impl DiskRead {
    pub(super) async fn open(&self, io: &Io, opened: &OpenSegments) -> io::Result<(File, Rc<Vec<ChecksumRange>>)> {
        if let Some((file, ranges)) = &self.active {
            return Ok((file.clone(), ranges.clone()));
        }
        if let Some(opened) = opened.get(self.id, &self.segment) {
            return Ok((opened.file.clone(), opened.ranges.clone()));
        }
        let invalidations = opened.0.invalidations.get();
        let (file, ranges) = self.files(io).await?;
        let ranges = Rc::new(ranges);
        if opened.0.invalidations.get() == invalidations {
            opened.put(Key::new(self.id, &self.segment), file.clone(), ranges.clone());
        }
        Ok((file, ranges))
    }

    /// Returns the segment's `.log` file and index entries without using or filling the cache.
    pub(in crate::log) async fn files(&self, io: &Io) -> io::Result<(File, Vec<ChecksumRange>)> {
        self.files_with(io, None).await
    }

    /// Like [`DiskRead::files`], but does not load the index if its entries are `known`.
    pub(in crate::log) async fn files_with(
        &self,
        io: &Io,
        known: Option<Vec<ChecksumRange>>,
    ) -> io::Result<(File, Vec<ChecksumRange>)> {
        if let Some((file, ranges)) = &self.active {
            return Ok((file.clone(), ranges.to_vec()));
        }
        let file = io.open(&self.segment.log_path(&self.dir), OpenMode::Read).await?;
        if let Some(ranges) = known {
            return Ok((file, ranges));
        }
        let mut ranges = segment::load_index(io, &self.dir, &self.segment).await?;
        ranges.extend(self.segment.open_range);
        Ok((file, ranges))
    }

    /// Returns the entries of the segment's index that a read needs, or `None` if no entry covers its offset.
    pub(super) fn select<'a>(&self, ranges: &'a [ChecksumRange], bounds: ReadBounds) -> Option<&'a [ChecksumRange]> {
        let offset = bounds.offset.max(self.segment.base_offset);
        let first = offset_index::find(ranges, offset);
        let start = ranges.get(first).filter(|range| range.base_offset <= offset)?.position;
        let wanted = bounds.max_bytes.min(DISK_READ_BYTES) as u64;
        let mut last = first;
        while ranges
            .get(last + 1)
            .filter(|range| range.base_offset == ranges[last].end_offset)
            .is_some_and(|range| range.end_position() - start <= wanted && range.base_offset < bounds.end_offset)
        {
            last += 1;
        }
        Some(&ranges[first..=last])
    }

    pub(super) async fn run(
        self,
        io: &Io,
        opened: &OpenSegments,
        bounds: ReadBounds,
        granted: Option<(memory::Permit, usize)>,
    ) -> io::Result<SegmentRead> {
        let ReadBounds { offset, end_offset, max_bytes, at_least_one, work, .. } = bounds;
        let offset = offset.max(self.segment.base_offset);
        // Compaction has removed whole segments, and this one begins beyond the requested offsets.
        if offset >= end_offset {
            return Ok(SegmentRead::Found(ReadOutcome::Batches(Vec::new())));
        }
        let (file, index) = self.open(io, opened).await?;
        // No range covers the offset: an index rebuild skipped these batches because they are corrupt.
        let Some(ranges) = self.select(&index, bounds) else {
            return Ok(SegmentRead::Found(ReadOutcome::Corrupt));
        };
        let cache = if work == DiskWork::Urgent { None } else { Some(&opened.0.read_cache) };
        // Checksum ranges or their parts, with their bytes unless they are corrupt.
        let mut loaded: Vec<(ChecksumRange, Option<Bytes>)> = Vec::new();
        if let Some(cache) = cache {
            let cached = cache.get(self.id, self.segment.name(), ranges).await;
            loaded.extend(ranges.iter().copied().zip(cached.into_iter().map(Some)));
            io.stats().reads.cached_bytes.add(total_length(&ranges[..loaded.len()]) as u64);
        }
        if let missing @ [first, ..] = &ranges[loaded.len()..] {
            // A range of this size is one batch, and is read alone.
            let length = first.length as usize;
            let permit = match granted {
                _ if length <= opened.memory().oversized_bytes() => None,
                _ if length > max_bytes && !at_least_one => return Ok(SegmentRead::Found(ReadOutcome::TooLarge)),
                Some((permit, bytes)) if bytes >= length => Some(permit),
                _ => return Ok(SegmentRead::NeedsPermit(length)),
            };
            let load = cache.and_then(|cache| cache.begin_load(self.id, self.segment.name(), missing));
            if load.is_some() {
                read_ahead::schedule_expiry(io, opened);
            }
            let disk = opened.disk_of(&self.dir);
            let _in_flight = match load {
                Some(_) => None,
                None => Some(disk.of(work).bytes.acquire(total_length(missing)).await),
            };
            let is_large = first.length as usize > 2 * DISK_READ_BYTES;
            let _guard = if is_large { Some(opened.0.large_reads.lock().await) } else { None };
            let (start, len) = aligned_span(missing);
            // An unreadable block fails its range's checksum, like any other corruption.
            let mut bytes = disk.device.read(io, &file, work, start, len).await?.freeze();
            if let Some(permit) = permit {
                bytes = permit.attach(bytes);
            }
            if cache.is_some() {
                io.stats().reads.disk_bytes.add(len as u64);
            }
            let intact: Vec<Bytes> = missing.iter().map_while(|range| verified(&bytes, start, range)).collect();
            loaded.extend(missing.iter().copied().zip(intact.iter().cloned().map(Some)));
            for part in missing[intact.len()..].iter().flat_map(|range| range.verify(&bytes, start)) {
                if part.range.end_offset > offset && part.range.base_offset < end_offset {
                    let slice = || bytes.slice_ref(part.range.bytes_in(&bytes, start));
                    loaded.push((part.range, part.is_intact.then(slice)));
                }
            }
            if let Some(load) = load {
                load.finish(intact, true);
            }
        }
        let mut taken = BatchCollector::new(max_bytes, at_least_one);
        let is_before = |bytes: &Bytes| batches(bytes).flatten().all(|batch| batch.last_offset() < offset);
        let mut gap = None;
        for (run, range_bytes) in loaded {
            if let Some(range_bytes) = range_bytes {
                if self.segment.generation > 0 && taken.is_empty() && is_before(&range_bytes) {
                    gap = Some(run.end_offset);
                    continue;
                }
                gap = None;
                if !take_bounded(&mut taken, &range_bytes, &run, offset, end_offset) {
                    break;
                }
                continue;
            }
            if planted!(ReaderSkipsCorruption) {
                continue;
            }
            // The caller reports the corruption, once for all ranges and retries.
            tracing::debug!(dir = %self.dir.display(), run.base_offset, "checksum mismatch in a segment file");
            if taken.is_empty() && gap.is_none() {
                return Ok(SegmentRead::Found(ReadOutcome::Corrupt));
            }
            break;
        }
        Ok(match gap {
            Some(end) => SegmentRead::Gap(end),
            None => SegmentRead::Found(ReadOutcome::from_chunks(taken.into_chunks(), at_least_one)),
        })
    }
}

/// Adds the batches in `bytes` that fall within `offset..end_offset` to `taken`, the result of a read.
///
/// `bytes` is a piece of a segment whose checksum has been verified, and `range` gives its offsets. Returns true if the
/// read should continue with the next piece.
fn take_bounded(
    taken: &mut BatchCollector,
    bytes: &Bytes,
    range: &ChecksumRange,
    offset: i64,
    end_offset: i64,
) -> bool {
    if range.end_offset <= end_offset {
        return taken.take(bytes, range.base_offset, offset);
    }
    let mut to = 0;
    for batch in batches(bytes) {
        match batch {
            Ok(batch) if batch.last_offset() < end_offset => to += batch.total_size(),
            _ => break,
        }
    }
    taken.take(&bytes.slice(..to), range.base_offset, offset);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_copies_only_the_index_entries_within_reach() {
        let range = |number: i64| ChecksumRange {
            base_offset: 10 * number,
            end_offset: 10 * number + 10,
            position: (number as u64) << 16,
            length: 1 << 16,
            crc: 0,
            max_timestamp: 0,
        };
        let all: Vec<_> = (0..=100).map(range).collect();
        for (offset, expected) in [(0, 0..17), (59, 5..22), (60, 6..23), (990, 99..101), (1_005, 100..101)] {
            assert_eq!(ranges_of_read(&all[..100], Some(all[100]), offset, DISK_READ_BYTES), all[expected]);
        }
    }
}
