//! Reads one piece ahead of consumers and followers that read a log sequentially from disk.
//!
//! A read is *sequential* if it starts where a recent read ended. After a sequential read, a task loads and verifies
//! the checksum ranges that the next read will need. That read is still planned from the log's current state, and uses
//! the piece only in place of disk I/O.
//!
//! Invariant: a range of a piece is used only if the segment's name and the range's index entry, including its CRC, are
//! unchanged. A piece that fails to load is discarded, so errors and corruption are reported only by requested reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use super::pacing::Progress;
use super::{OpenSegments, ReadBounds, ReadOutcome};
use crate::io::local::{Receiver, Sender, oneshot};
use crate::io::{Class, Io};
use crate::limits::DISK_READ_BYTES;
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::log::segment::SegmentName;
use crate::log::segment::offset_index::ChecksumRange;
use crate::memory::{self, Loan, MemoryBudget, SpareMemory};
use crate::record::batch::batches;

/// A read position and its piece are dropped after one to two of these intervals.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// Memory charged for remembering one read position, including the task that loads its piece.
const POSITION_BYTES: usize = 2 << 10;

/// Consecutive, verified checksum ranges of one segment.
pub(super) struct Piece {
    segment: SegmentName,
    ranges: Vec<(ChecksumRange, Bytes)>,
    _loan: Loan,
}

impl Piece {
    /// Returns the bytes of the longest prefix of `wanted` that this piece holds.
    pub(super) fn matching(&self, segment: SegmentName, wanted: &[ChecksumRange]) -> impl Iterator<Item = Bytes> {
        let pairs = self.ranges.iter().zip(wanted);
        pairs.map_while(move |((range, bytes), wanted)| {
            (self.segment == segment && range == wanted).then(|| bytes.clone())
        })
    }
}

/// The state kept for the offset at which a recent read ended.
struct Position {
    piece: Receiver<Piece>,
    progress: Progress,
    expires_next: bool,
    _cancel_on_drop: Sender<()>,
    _loan: Loan,
}

/// One core's read positions and pieces.
pub(super) struct ReadAhead {
    memory: SpareMemory,
    positions: RefCell<BTreeMap<(PartitionId, i64), Position>>,
    has_expiry_task: Cell<bool>,
}

impl ReadAhead {
    pub(super) fn new(budget: &MemoryBudget) -> ReadAhead {
        let memory = SpareMemory::new(budget, memory::Class::ReadAhead);
        ReadAhead { memory, positions: RefCell::default(), has_expiry_task: Cell::new(false) }
    }

    /// Drops the positions and pieces of a partition.
    pub(super) fn invalidate(&self, id: PartitionId) {
        let mut positions = self.positions.borrow_mut();
        while let Some((&key, _)) = positions.range((id, i64::MIN)..=(id, i64::MAX)).next() {
            positions.remove(&key);
        }
    }

    async fn expire_until_empty(&self, io: &Io) {
        while !self.positions.borrow().is_empty() {
            io.sleep(EXPIRY_INTERVAL).await;
            self.positions.borrow_mut().retain(|_, position| !std::mem::replace(&mut position.expires_next, true));
        }
        self.has_expiry_task.set(false);
    }
}

/// Returns the same batches as [`super::read`], but paces a sequential read and reads ahead of it.
/// `write_rate` is the rate of the core's durable writes, in bytes per second.
pub(crate) async fn read_sequentially(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
    write_rate: u64,
) -> io::Result<ReadOutcome> {
    let mut position = opened.0.read_ahead.positions.borrow_mut().remove(&(log.borrow().id, bounds.offset));
    let piece = match &mut position {
        Some(position) => {
            if position.progress.may_pause(bounds.offset, log.borrow().log_end_offset()) {
                let delay = opened.disk_of(&log.borrow().dir).pacer.delay(io.now(), write_rate);
                if !delay.is_zero() {
                    io.sleep(delay).await;
                }
            }
            (&mut position.piece).await
        }
        None => None,
    };
    let outcome = super::read_with(io, log, opened, bounds, piece.as_ref()).await?;
    drop(piece);
    if let ReadOutcome::Batches(chunks) = &outcome
        && let Some(last) = chunks.last().and_then(|chunk| batches(chunk).flatten().last())
    {
        expect_read(
            io,
            log,
            opened,
            ReadBounds { offset: last.last_offset() + 1, ..bounds },
            position.map(|position| position.progress),
        );
    }
    Ok(outcome)
}

/// Remembers the position of the read `next`. Starts to load its piece if the reader is sequential, in which
/// case it has a `previous` progress.
fn expect_read(io: &Io, log: &SharedLog, opened: &OpenSegments, next: ReadBounds, previous: Option<Progress>) {
    let (ahead, key) = (&opened.0.read_ahead, (log.borrow().id, next.offset));
    let needs_disk = next.offset < next.end_offset && !super::is_in_memory(&log.borrow(), next.offset);
    if !needs_disk || log.borrow().is_deleted() || ahead.positions.borrow().contains_key(&key) {
        return;
    }
    let Some(loan) = ahead.memory.try_borrow(POSITION_BYTES) else { return };
    let ((loaded, piece), (cancel, cancelled)) = (oneshot(), oneshot());
    let progress = previous.unwrap_or(Progress::new(next.offset, log.borrow().log_end_offset()));
    let position = Position { piece, progress, expires_next: false, _cancel_on_drop: cancel, _loan: loan };
    ahead.positions.borrow_mut().insert(key, position);
    if previous.is_some() {
        let (task_io, log, opened) = (io.clone(), log.clone(), opened.clone());
        io.spawn(Class::CatchUp, async move {
            if let Some(piece) = load(&task_io, &log, &opened, next, cancelled).await {
                loaded.send(piece);
            }
        });
    }
    if !ahead.has_expiry_task.replace(true) {
        let (task_io, opened) = (io.clone(), opened.clone());
        io.spawn(Class::CatchUp, async move { opened.0.read_ahead.expire_until_empty(&task_io).await });
    }
}

/// Loads the piece for a read. Returns `None` on an error, if memory is short, or if `cancelled` resolves early.
async fn load(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
    cancelled: Receiver<()>,
) -> Option<Piece> {
    let disk = opened.disk_of(&log.borrow().dir);
    let prepare = async {
        let permits = (disk.reads.acquire(1).await, opened.permit_for(io, log).await.ok()?);
        let plan = super::plan_read(&log.borrow(), bounds.offset)?;
        let (file, index) = plan.open(io, opened).await.ok()?;
        let ranges = plan.select(&index, bounds)?.to_vec();
        let capacity = super::aligned_span(&ranges).1.next_power_of_two();
        if capacity > 2 * DISK_READ_BYTES {
            return None;
        }
        let loan = opened.0.read_ahead.memory.try_borrow(capacity)?;
        let in_flight = disk.bytes.acquire(super::total_length(&ranges)).await;
        Some((plan.segment.name(), file, ranges, loan, (permits, in_flight)))
    };
    let (segment, file, ranges, loan, _permits) = or(async { cancelled.await.and(None) }, prepare).await?;
    // A submitted read cannot be cancelled, so it keeps its memory and permits until it completes.
    let (start, len) = super::aligned_span(&ranges);
    let began = io.now();
    let bytes = file.read_at(start, len).await.ok()?.freeze();
    disk.pacer.record(len, io.now().since(began));
    let ranges = ranges.iter().map_while(|range| Some((*range, super::verified(&bytes, start, range)?))).collect();
    Some(Piece { segment, ranges, _loan: loan })
}
