//! Reads ahead of consumers and followers that read a log sequentially from disk.
//!
//! A read is *sequential* if it starts at a *position*, where a recent read ended. After a sequential read, a task loads
//! the checksum ranges that the next reads will need into the [read cache](super::read_cache). Those reads are still
//! planned from the log's current state. Readers at the same offset share the position and the pieces.
//!
//! The *depth* is the number of reads that are loaded in advance. It doubles whenever the reader has had to wait for
//! the disk, while the device's window and the cache have capacity. It halves when they have none, or when the reader
//! is slow.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use engine_runtime::io::local::join_all;
use engine_runtime::io::{Class, Instant, Io};
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;
use wire::record::batch::batches;

use super::checksums::{aligned_span, verified};
use super::disk_read::plan_read;
use super::read_cache::Load;
use super::{OpenSegments, ReadBounds, ReadOutcome};
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::log::segment::offset_index::ChecksumRange;

/// An unused position or piece is dropped after one to two of these intervals.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// Memory charged for remembering one position.
const POSITION_BYTES: usize = 160;
/// Memory charged for a task, for each piece that it may load.
const TASK_BYTES: usize = 2 << 10;
/// The greatest depth. A read has at most [`DISK_READ_BYTES`].
const MAX_DEPTH: usize = 8;
/// A reader that stays away for this long is slow. At the greatest depth, its pieces would expire before their use.
const SLOW_READER_TIME: Duration = Duration::from_millis(200);

/// The state kept for the offset at which a recent read ended.
struct Position {
    /// The depth after that read; 0 if it was not sequential.
    depth: usize,
    reached_at: Instant,
    /// True if a read has started here.
    is_used: bool,
    expires_next: bool,
}

/// One core's read positions.
#[derive(Default)]
pub(super) struct ReadAhead {
    positions: RefCell<BTreeMap<(PartitionId, i64), Position>>,
    has_expiry_task: Cell<bool>,
}

/// Drops the positions and pieces of a partition.
pub(super) fn invalidate(opened: &OpenSegments, id: PartitionId) {
    let mut positions = opened.0.read_ahead.positions.borrow_mut();
    while let Some((&key, _)) = positions.range((id, i64::MIN)..=(id, i64::MAX)).next() {
        positions.remove(&key);
        opened.0.read_cache.release(POSITION_BYTES);
    }
    opened.0.read_cache.invalidate(id);
}

async fn expire_until_empty(io: Io, opened: OpenSegments) {
    let ReadAhead { positions, has_expiry_task } = &opened.0.read_ahead;
    while !positions.borrow().is_empty() || !opened.0.read_cache.is_empty() {
        io.sleep(EXPIRY_INTERVAL).await;
        let before = positions.borrow().len();
        positions.borrow_mut().retain(|_, position| !std::mem::replace(&mut position.expires_next, true));
        opened.0.read_cache.release((before - positions.borrow().len()) * POSITION_BYTES);
        // A reader's positions expire with its own pieces, so an earlier one belongs to a reader that is behind.
        opened.0.read_cache.expire(|id, end| positions.borrow().range((id, i64::MIN)..(id, end)).next().is_some());
    }
    has_expiry_task.set(false);
}

/// Makes sure that the present positions and pieces expire.
pub(super) fn schedule_expiry(io: &Io, opened: &OpenSegments) {
    if !opened.0.read_ahead.has_expiry_task.replace(true) {
        io.spawn(Class::CatchUp, expire_until_empty(io.clone(), opened.clone()));
    }
}

/// Like [`super::read`], but also reads ahead of a sequential read, unless the read is urgent.
pub(crate) async fn read_sequentially(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
) -> io::Result<ReadOutcome> {
    if bounds.work == DiskWork::Urgent {
        return super::read(io, log, opened, bounds).await;
    }
    let id = log.borrow().id;
    let cache = &opened.0.read_cache;
    let next_depth = |position: &mut Position| {
        position.is_used = true;
        let has_capacity =
            cache.may_read_further_ahead() && opened.device_of(&log.borrow().dir).has_capacity_for(bounds.work);
        let is_slow = io.coarse_now().since(position.reached_at) >= SLOW_READER_TIME;
        match position.depth {
            depth if is_slow || !has_capacity => depth / 2,
            depth if cache.has_loaded(id, bounds.offset) => depth,
            depth => 2 * depth,
        }
        .clamp(1, MAX_DEPTH)
    };
    let depth = opened.0.read_ahead.positions.borrow_mut().get_mut(&(id, bounds.offset)).map_or(0, next_depth);
    let was_cached = cache.covers(id, bounds.offset);
    let outcome = super::read(io, log, opened, bounds).await?;
    if let ReadOutcome::Batches(chunks) = &outcome
        && let Some(last) = chunks.last().and_then(|chunk| batches(chunk).flatten().last())
    {
        expect_read(io, log, opened, ReadBounds { offset: last.last_offset() + 1, ..bounds }, depth, was_cached);
    }
    Ok(outcome)
}

/// Remembers the position of the read `next`, and starts to load the pieces of `depth` reads from there. `was_cached`
/// is false if the reader has just used the disk.
fn expect_read(io: &Io, log: &SharedLog, opened: &OpenSegments, next: ReadBounds, depth: usize, was_cached: bool) {
    let key = (log.borrow().id, next.offset);
    if !needs_disk(log, next) {
        return;
    }
    let mut positions = opened.0.read_ahead.positions.borrow_mut();
    let cache = &opened.0.read_cache;
    let is_due = match positions.get(&key) {
        // The reader that has used the position is too far ahead for its pieces to be cached.
        Some(position) => position.is_used && !was_cached && !cache.covers(key.0, key.1),
        None => cache.try_charge(POSITION_BYTES),
    };
    if !is_due {
        return;
    }
    positions.insert(key, Position { depth, reached_at: io.coarse_now(), is_used: false, expires_next: false });
    schedule_expiry(io, opened);
    if depth > 0 && cache.try_charge(depth * TASK_BYTES) {
        let (task_io, log, opened) = (io.clone(), log.clone(), opened.clone());
        io.spawn(Class::CatchUp, async move {
            load(&task_io, &log, &opened, next, depth).await;
            opened.0.read_cache.release(depth * TASK_BYTES);
        });
    }
}

fn needs_disk(log: &SharedLog, bounds: ReadBounds) -> bool {
    let log = log.borrow();
    bounds.offset < bounds.end_offset && !super::is_in_memory(&log, bounds.offset) && !log.is_deleted()
}

/// Loads the missing pieces of `depth` reads in one segment into the cache, as far as they fit. Returns `None` if the
/// segment cannot be opened, or if the reader has gone.
async fn load(io: &Io, log: &SharedLog, opened: &OpenSegments, mut bounds: ReadBounds, depth: usize) -> Option<()> {
    let disk = opened.disk_of(&log.borrow().dir);
    let _permits = (disk.of(bounds.work).reads.acquire(1).await, opened.permit_for(io, log).await.ok()?);
    let plan = plan_read(&log.borrow(), bounds.offset, depth * DISK_READ_BYTES)?;
    let (file, index) = plan.open(io, opened).await.ok()?;
    opened.0.read_ahead.positions.borrow().contains_key(&(plan.id, bounds.offset)).then_some(())?;
    let cache = &opened.0.read_cache;
    let mut loads = Vec::new();
    for _ in 0..depth {
        let Some(ranges) = plan.select(&index, bounds).filter(|_| needs_disk(log, bounds)) else { break };
        bounds.offset = ranges[ranges.len() - 1].end_offset;
        let missing = cache.missing(plan.id, plan.segment.name(), ranges);
        if !missing.is_empty() {
            let Some(load) = cache.begin_load(plan.id, plan.segment.name(), missing) else { break };
            loads.push((load, missing));
        }
    }
    schedule_expiry(io, opened);
    let read = async |(load, ranges): (Load<'_>, &[ChecksumRange])| {
        let (start, len) = aligned_span(ranges);
        // The reader itself reports an error.
        let Ok(bytes) = disk.device.read(io, &file, bounds.work, start, len).await else { return };
        let bytes = bytes.freeze();
        io.stats().reads.disk_bytes.add(len as u64);
        load.finish(ranges.iter().map_while(|range| verified(&bytes, start, range)).collect(), false);
    };
    join_all(loads.into_iter().map(read)).await;
    Some(())
}
