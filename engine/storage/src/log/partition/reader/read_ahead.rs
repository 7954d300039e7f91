//! Reads one piece ahead of consumers and followers that read a log sequentially from disk.
//!
//! A read is *sequential* if it starts at a *position*, where a recent read ended. After a sequential read, a task loads
//! the checksum ranges that the next read will need into the [read cache](super::read_cache). That read is still planned
//! from the log's current state.
//!
//! Readers at the same offset share the position. The first of them sets its pause, and the others wait for the same
//! instant. A group of readers thus takes as much of the disk as one reader.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use engine_runtime::io::{Class, Instant, Io};
use wire::record::batch::batches;

use super::pacing::Progress;
use super::{CacheUse, OpenSegments, ReadBounds, ReadOutcome};
use crate::log::PartitionId;
use crate::log::partition::SharedLog;

/// An unused position or piece is dropped after one to two of these intervals.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// Memory charged for remembering one position.
const POSITION_BYTES: usize = 160;
/// Memory charged for a task that loads a piece.
const TASK_BYTES: usize = 2 << 10;

/// The state kept for the offset at which a recent read ended.
struct Position {
    progress: Progress,
    /// When reads at this position may begin, and whether they are fast enough to pause. Set by the first of them.
    pause: Option<(Instant, bool)>,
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

/// Returns the same batches as [`super::read`], but uses the read cache, paces a sequential read and reads ahead of it.
/// `write_rate` is the rate of the core's durable writes, in bytes per second.
pub(crate) async fn read_sequentially(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
    write_rate: u64,
) -> io::Result<ReadOutcome> {
    let id = log.borrow().id;
    let now = io.now();
    let disk = opened.disk_of(&log.borrow().dir);
    let arrive = |position: &mut Position| {
        let (ready_at, may_pause) = *position.pause.get_or_insert_with(|| {
            let may_pause = position.progress.may_pause(bounds.offset, log.borrow().log_end_offset());
            let uses_disk = may_pause && !opened.0.read_cache.has_been_used(id, bounds.offset);
            (if uses_disk { now + disk.pacer.delay(now, write_rate) } else { now }, may_pause)
        });
        let turn = if may_pause { now + disk.pacer.send_delay(now, bounds.max_bytes, write_rate) } else { now };
        (position.progress, ready_at.max(turn))
    };
    let position = opened.0.read_ahead.positions.borrow_mut().get_mut(&(id, bounds.offset)).map(arrive);
    if let Some((_, ready_at)) = position.filter(|(_, ready_at)| *ready_at > now) {
        io.sleep_until(ready_at).await;
    }
    let was_cached = opened.0.read_cache.covers(id, bounds.offset);
    let outcome = super::read_with(io, log, opened, bounds, CacheUse::Shared).await?;
    if let ReadOutcome::Batches(chunks) = &outcome
        && let Some(last) = chunks.last().and_then(|chunk| batches(chunk).flatten().last())
    {
        let next = ReadBounds { offset: last.last_offset() + 1, ..bounds };
        expect_read(io, log, opened, next, position.map(|(progress, _)| progress), was_cached);
    }
    Ok(outcome)
}

/// Remembers the position of the read `next`. Starts to load its piece if the reader is sequential, in which
/// case it has a `previous` progress. `was_cached` is false if the reader has just used the disk.
fn expect_read(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    next: ReadBounds,
    previous: Option<Progress>,
    was_cached: bool,
) {
    let key = (log.borrow().id, next.offset);
    let needs_disk = next.offset < next.end_offset && !super::is_in_memory(&log.borrow(), next.offset);
    if !needs_disk || log.borrow().is_deleted() {
        return;
    }
    let mut positions = opened.0.read_ahead.positions.borrow_mut();
    let cache = &opened.0.read_cache;
    let is_due = match positions.get(&key) {
        // The reader that has used the position is too far ahead for its pieces to be cached.
        Some(position) => position.pause.is_some() && !was_cached && !cache.covers(key.0, key.1),
        None => cache.try_charge(POSITION_BYTES),
    };
    if !is_due {
        return;
    }
    let progress = previous.unwrap_or(Progress::new(next.offset, log.borrow().log_end_offset()));
    positions.insert(key, Position { progress, pause: None, expires_next: false });
    schedule_expiry(io, opened);
    if previous.is_some() && cache.try_charge(TASK_BYTES) {
        let (task_io, log, opened) = (io.clone(), log.clone(), opened.clone());
        io.spawn(Class::CatchUp, async move {
            load(&task_io, &log, &opened, next).await;
            opened.0.read_cache.release(TASK_BYTES);
        });
    }
}

/// Loads the piece for a read into the cache. Returns `None` on an error, or if the piece is not needed or does not fit.
async fn load(io: &Io, log: &SharedLog, opened: &OpenSegments, bounds: ReadBounds) -> Option<()> {
    let disk = opened.disk_of(&log.borrow().dir);
    let _permits = (disk.reads.acquire(1).await, opened.permit_for(io, log).await.ok()?);
    let plan = super::plan_read(&log.borrow(), bounds.offset)?;
    opened.0.read_ahead.positions.borrow().contains_key(&(plan.id, bounds.offset)).then_some(())?;
    let (file, index) = plan.open(io, opened).await.ok()?;
    let cache = &opened.0.read_cache;
    let ranges = Some(cache.missing(plan.id, plan.segment.name(), plan.select(&index, bounds)?));
    let ranges = ranges.filter(|ranges| !ranges.is_empty())?;
    let load = cache.begin_load(plan.id, plan.segment.name(), ranges)?;
    schedule_expiry(io, opened);
    let _in_flight = disk.bytes.acquire(super::total_length(ranges)).await;
    let (start, len) = super::aligned_span(ranges);
    let began = io.now();
    let bytes = file.read_at(start, len).await.ok()?.freeze();
    disk.pacer.record(len, io.now().since(began));
    io.stats().reads.disk_bytes.add(len as u64);
    load.finish(ranges.iter().map_while(|range| super::verified(&bytes, start, range)).collect(), false);
    Some(())
}
