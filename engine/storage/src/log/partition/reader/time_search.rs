//! Searches a log by timestamp.

use std::cell::Cell;
use std::io;

use engine_runtime::io::{Io, YieldBudget};
use engine_runtime::limits::CHECKSUM_RANGE_BYTES;
use engine_runtime::memory::MemoryBudget;
use engine_runtime::stats::DiskWork;
use wire::record::batch::{BatchView, batches};
use wire::record::{Scratch, TimestampType};

use super::{OpenSegments, ReadBounds, ReadOutcome, end_of_corruption, find_record, plan, read};
use crate::log::partition::{Log, SharedLog};

/// The result of an offset lookup by timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimedOffset {
    /// The record's timestamp in milliseconds.
    pub timestamp: i64,
    /// The record's offset.
    pub offset: i64,
    /// The leader epoch of the record's batch; -1 if unknown.
    pub leader_epoch: i32,
}

/// Finds the first record below `end_offset` with a timestamp of at least `target`, using the indexes to skip segments
/// and ranges that cannot match.
///
/// If the record may be in a corrupt range, returns that range's offset with the requested timestamp. A fetch at that
/// offset then reports the corruption.
pub(crate) async fn find_by_time(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    target: i64,
    end_offset: i64,
) -> io::Result<Option<TimedOffset>> {
    let _guard = opened.0.searches.lock().await;
    let mut scratch = Scratch::new();
    let start = search_start(&log.borrow());
    let mut offset = start;
    let yield_budget = YieldBudget::new(io);
    loop {
        let Some(from) = next_candidate(io, log, opened, offset, target).await? else {
            return Ok(None);
        };
        // A checksum range is always read in full, so request that much.
        let bounds = ReadBounds::new(from..end_offset, CHECKSUM_RANGE_BYTES, DiskWork::Urgent);
        let ReadOutcome::Batches(chunks) = read(io, log, opened, bounds).await? else {
            return Ok(Some(TimedOffset { timestamp: target, offset: from, leader_epoch: -1 }));
        };
        if chunks.is_empty() {
            return Ok(None);
        }
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)).flatten() {
            if let Some(found) =
                first_in_batch(&batch, target, start, &mut scratch, opened.memory(), &yield_budget).await
            {
                return Ok(Some(found));
            }
            offset = batch.last_offset() + 1;
        }
    }
}

/// Returns the first local offset that clients see. The local start follows a deletion in a tiered log with a delay.
fn search_start(log: &Log) -> i64 {
    log.tiers().local_read_start().max(log.earliest_offset())
}

/// Returns the greatest timestamp of the local records below `end_offset`, or `None` if there are none.
///
/// The greatest timestamp of a segment or a checksum range counts only if all its records do. The ranges at the two
/// ends are read if they may have a greater one. A corrupt range there is left out.
pub(crate) async fn greatest_timestamp(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    end_offset: i64,
) -> io::Result<Option<i64>> {
    let _guard = opened.0.searches.lock().await;
    let start = search_start(&log.borrow());
    let is_within = |from: i64, to: i64| start <= from && to <= end_offset;
    let mut greatest = {
        let log = log.borrow();
        let segments = log.segments.iter().filter(|it| it.size > 0 && is_within(it.base_offset, it.end_offset));
        let tail = log.tail.from(log.drained_end_offset).flat_map(|chunk| batches(&chunk.bytes)).flatten();
        let tail = tail.filter(|batch| is_within(batch.base_offset(), batch.last_offset() + 1));
        segments.map(|segment| segment.max_timestamp).chain(tail.map(|batch| batch.max_timestamp())).max()
    };
    for edge in [start, end_offset - 1] {
        let _permit = opened.permit_for(io, log).await?;
        let disk =
            plan(&log.borrow(), edge).filter(|it| it.segment.size > 0 && Some(it.segment.max_timestamp) > greatest);
        // The search below meets the error again, unless the segment has been removed.
        if let Some(disk) = disk
            && let Ok((_, ranges)) = disk.open(io, opened).await
        {
            let ranges = ranges.iter().filter(|range| is_within(range.base_offset, range.end_offset));
            greatest = greatest.max(ranges.map(|range| range.max_timestamp).max());
        }
    }
    let mut scratch = Scratch::new();
    let yield_budget = YieldBudget::new(io);
    let mut offset = start;
    while offset < end_offset && greatest != Some(i64::MAX) {
        let target = greatest.map_or(i64::MIN, |greatest| greatest + 1);
        let Some(from) = next_candidate(io, log, opened, offset, target).await? else { break };
        let bounds = ReadBounds::new(from..end_offset, CHECKSUM_RANGE_BYTES, DiskWork::Urgent);
        let ReadOutcome::Batches(chunks) = read(io, log, opened, bounds).await? else {
            offset = end_of_corruption(io, log, opened, from).await?.max(from + 1);
            continue;
        };
        offset = end_offset;
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)).flatten() {
            greatest =
                greatest.max(greatest_in_batch(&batch, start, &mut scratch, opened.memory(), &yield_budget).await);
            offset = batch.last_offset() + 1;
        }
    }
    Ok(greatest)
}

/// Returns the greatest timestamp of the records of `batch` at or above offset `start`, or `None` if there are none.
pub(crate) async fn greatest_in_batch(
    batch: &BatchView<'_>,
    start: i64,
    scratch: &mut Scratch,
    memory: &MemoryBudget,
    yield_budget: &YieldBudget,
) -> Option<i64> {
    if batch.last_offset() < start || batch.record_count() == 0 {
        return None;
    }
    if batch.base_offset() >= start || batch.attributes().timestamp_type() == TimestampType::LogAppendTime {
        return Some(batch.max_timestamp());
    }
    let greatest = Cell::new(None);
    let visit = |timestamp, offset| {
        greatest.set(greatest.get().max((offset >= start).then_some(timestamp)));
        false
    };
    find_record(batch, scratch, memory, yield_budget, visit).await;
    greatest.get()
}

/// Returns the first offset at or above `offset` at which a batch with a timestamp of at least `target` may start.
async fn next_candidate(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    mut offset: i64,
    target: i64,
) -> io::Result<Option<i64>> {
    loop {
        let _permit = opened.permit_for(io, log).await?;
        let disk = {
            let log = log.borrow();
            if offset >= log.drained_end_offset {
                let batches = log.tail.from(offset).flat_map(|chunk| batches(&chunk.bytes)).flatten();
                let mut later =
                    batches.filter(|batch| batch.last_offset() >= offset && batch.max_timestamp() >= target);
                return Ok(later.next().map(|batch| offset.max(batch.base_offset())));
            }
            let segment =
                log.segments.iter().find(|segment| segment.end_offset > offset && segment.max_timestamp >= target);
            match segment {
                Some(segment) => {
                    offset = offset.max(segment.base_offset);
                    plan(&log, offset)
                }
                None => None,
            }
        };
        let Some(disk) = disk else {
            offset = log.borrow().drained_end_offset;
            continue;
        };
        let end = disk.segment.end_offset;
        let (_, ranges) = match disk.open(io, opened).await {
            // Compaction or retention has removed the segment in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !log.borrow().has_segment(disk.segment.name()) => {
                continue;
            }
            opened => opened?,
        };
        let range = ranges.iter().find(|range| range.end_offset > offset && range.max_timestamp >= target);
        match range {
            Some(range) => return Ok(Some(offset.max(range.base_offset))),
            None => offset = end,
        }
    }
}

/// Returns the first record of `batch` at or above offset `start` with a timestamp of at least `target`.
pub(crate) async fn first_in_batch(
    batch: &BatchView<'_>,
    target: i64,
    start: i64,
    scratch: &mut Scratch,
    memory: &MemoryBudget,
    yield_budget: &YieldBudget,
) -> Option<TimedOffset> {
    if batch.max_timestamp() < target {
        return None;
    }
    let leader_epoch = batch.partition_leader_epoch();
    if batch.attributes().timestamp_type() == TimestampType::LogAppendTime {
        return Some(TimedOffset {
            timestamp: batch.max_timestamp(),
            offset: batch.base_offset().max(start),
            leader_epoch,
        });
    }
    let wanted = |timestamp, offset| timestamp >= target && offset >= start;
    let (timestamp, offset) = find_record(batch, scratch, memory, yield_budget, wanted).await?;
    Some(TimedOffset { timestamp, offset, leader_epoch })
}
