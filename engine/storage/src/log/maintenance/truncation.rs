//! Log truncation: removes the records at the end of a follower's log that its leader does not have.
//!
//! A truncation is recorded as an entry in the journal (write-ahead log). Until that entry is durable, the log is
//! neither written to segments nor checkpointed. Every journal entry states how often its log has been truncated.
//! Recovery thereby recognizes entries from before a truncation, and ignores their records from the truncation offset
//! on.
//!
//! In a segment, consecutive batches form runs, each with one index entry and one checksum. Truncation drops only whole
//! runs, and only from the segment's metadata. No segment bytes are rewritten, so recovery can repeat the operation
//! from the checkpoint.
//!
//! The first dropped run may start with batches that must be kept, totalling less than
//! [`engine_runtime::limits::CHECKSUM_RANGE_BYTES`]. They are appended again, in the same journal write as the
//! truncation entry. The log then continues in a new segment.
//!
//! `engine/model/src/truncation.rs` specifies the rules that make this crash-safe, T1 to T9.

use std::io;

use bytes::{Bytes, BytesMut};
use engine_runtime::io::Io;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::limits::CHECKSUM_RANGE_BYTES;
use engine_runtime::stats::DiskWork;
use futures_lite::future::or;
use wire::record::batch::batches;

use super::log_state::LogState;
use super::missed_markers::find_possible_starts;
use super::scan::Scan;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::partition::activity::Activity;
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::partition::reader::{self, OpenSegments, ReadBounds, ReadOutcome};
use crate::log::partition::{Log, RetainedPrefix, SharedLog, directory, drain};
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::ProducerStates;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{self, Segment, producer_snapshot, transaction_index};

/// The per-core resources that a truncation uses.
pub(crate) struct TruncationContext<'a> {
    /// The core's I/O handle.
    pub io: &'a Io,
    /// The journal that the log writes to.
    pub journal: &'a Journal,
    /// Tells whether a fatal disk error has occurred. The truncation then fails instead of waiting for pending writes.
    pub failure: &'a DiskFailure,
    /// The permits for keeping an active segment file open. Each CPU core has a limited number of them.
    pub slots: &'a OpenFileSlots,
    /// The cache of segment files open for reading.
    pub opened: &'a OpenSegments,
    /// True if the partition has other replicas.
    ///
    /// This decides what a truncation does when it reads a corrupt batch while rebuilding producer and transaction
    /// state:
    ///
    /// - Without other replicas, it skips the batch.
    /// - With other replicas, it fails. The batch can be repaired from one of them, but state rebuilt without it would
    ///   stay incomplete.
    pub has_other_replicas: bool,
}

/// The payload of an `InvalidData` error: corruption at this offset prevents the truncation.
#[derive(Debug, thiserror::Error)]
#[error("cannot truncate the log: the part that would remain has corrupt records at offset {0}")]
pub(crate) struct CorruptAt(pub i64);

impl From<CorruptAt> for io::Error {
    fn from(corruption: CorruptAt) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, corruption)
    }
}

/// Removes all records at or above `at`, including the whole of a batch that spans `at`. Returns the new log end
/// offset. The log accepts no appends in the meantime.
///
/// # Errors
/// `InvalidInput` if `at` is below the log start offset or in the compacted part of the log; `InvalidData` if records
/// that must be kept are unreadable. The log is unchanged in both cases. Other errors come from the disk.
pub(crate) async fn truncate(context: &TruncationContext<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    with_truncation_lock(context, log, truncate_locked(context, log, at)).await
}

/// Empties a log and restarts it at offset `start`. A follower does this when its log ends below the leader's log start
/// offset, as specified by rule R19 in `engine/model/src/replication/mod.rs`.
///
/// Compaction must not be running. The reset becomes durable with the next checkpoint, and nothing may be appended
/// before that.
///
/// # Errors
/// If the disk has failed.
pub(crate) async fn reset(
    context: &TruncationContext<'_>,
    log: &SharedLog,
    start: i64,
    state: LogState,
) -> io::Result<()> {
    with_truncation_lock(context, log, reset_locked(context, log, start, state)).await
}

/// Waits for any other truncation of the log to finish, then runs `work` while the log accepts no appends.
async fn with_truncation_lock<T>(context: &TruncationContext<'_>, log: &SharedLog, work: impl Future<Output = T>) -> T {
    let guard = context.slots.finished().wait_until(|| Log::try_begin(log, Activity::Truncate)).await;
    let result = work.await;
    drain::unlock(guard, context.slots);
    result
}

async fn reset_locked(context: &TruncationContext<'_>, log: &SharedLog, start: i64, state: LogState) -> io::Result<()> {
    let is_quiescent = || {
        let log = log.borrow();
        log.is_deleted() || log.is_quiescent() && log.pending_start_offset() == log.log_start_offset()
    };
    loop {
        wait_until(context, is_quiescent).await?;
        let guard = drain::lock(log, context.slots).await;
        let is_done = is_quiescent();
        if is_done && !log.borrow().is_deleted() {
            log.borrow_mut().reset(start, state.epochs.clone(), state.producers.clone(), &state.append_times);
            context.opened.invalidate(log.borrow().id);
        }
        drain::unlock(guard, context.slots);
        if is_done {
            return Ok(());
        }
    }
}

async fn truncate_locked(context: &TruncationContext<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    loop {
        wait_until(context, || log.borrow().is_quiescent()).await?;
        let guard = drain::lock(log, context.slots).await;
        let end = try_truncate(context, log, at).await;
        // Keep the drain lock after a journal failure, so that no checkpoint records a truncation that never became
        // durable.
        if context.failure.is_set() {
            guard.hold_permanently();
            return end.and(Err(io::Error::other("the disk has failed")));
        }
        drain::unlock(guard, context.slots);
        match end? {
            TruncationAttempt::Done(end) => {
                find_possible_starts(context.io, context.opened, log).await;
                return Ok(end);
            }
            TruncationAttempt::JournalFull(bytes) => {
                or(context.journal.wait_for_capacity(bytes), failed(context)).await
            }
        }
    }
}

/// The result of one attempt to truncate a log.
enum TruncationAttempt {
    /// The log now ends at this offset.
    Done(i64),
    /// The truncation could not be recorded because the journal (write-ahead log) is full. Retry once this many bytes
    /// are free.
    JournalFull(usize),
}

async fn failed(context: &TruncationContext<'_>) {
    context.failure.wait().await;
}

/// Waits until `condition` is true, rechecking it whenever a journal write or a segment write finishes. Fails on a
/// fatal disk error.
async fn wait_until(context: &TruncationContext<'_>, condition: impl Fn() -> bool) -> io::Result<()> {
    let written = context.slots.finished().wait_until(|| condition().then_some(()));
    or(context.journal.wait_until(&condition), or(written, failed(context))).await;
    if context.failure.is_set() { Err(io::Error::other("the disk has failed")) } else { Ok(()) }
}

/// Attempts to truncate the log to offset `at`. The caller must hold the lock on the log's segment files and have
/// blocked appends.
async fn try_truncate(context: &TruncationContext<'_>, log: &SharedLog, at: i64) -> io::Result<TruncationAttempt> {
    let end = log.borrow().log_end_offset();
    if log.borrow().is_deleted() || at >= end {
        return Ok(TruncationAttempt::Done(end));
    }
    let at = log.borrow().batch_boundary(at);
    log.borrow().check_truncation_offset(at)?;
    let is_drained = at < log.borrow().drained_end_offset();
    let below = match is_drained {
        true => {
            drain::close_active(context.io, log).await?;
            let from = range_start(context, log, at).await?;
            let rest = read_retained_batches(context, log, from..at).await?;
            log.borrow().check_truncation_offset(rest.as_ref().map_or(from, |rest| rest.end_offset))?;
            match retained_prefix(context.io, context.opened, log, from).await? {
                (_, Some(corruption)) if context.has_other_replicas => return Err(corruption.into()),
                (below, _) => Some((below, rest)),
            }
        }
        false => None,
    };
    let new_end = below.as_ref().map_or(at, |(below, rest)| rest.as_ref().map_or(below.at, |rest| rest.end_offset));
    let rest_bytes = below.as_ref().and_then(|below| below.1.as_ref()).map_or(0, |rest| rest.bytes.len());
    if !context.journal.has_capacity(rest_bytes) {
        return Ok(TruncationAttempt::JournalFull(rest_bytes));
    }
    // In the meantime the topic may have been deleted, or the log start offset may have advanced.
    if log.borrow().is_deleted() {
        return Ok(TruncationAttempt::Done(end));
    }
    log.borrow().check_truncation_offset(new_end)?;
    assert_eq!(log.borrow().log_end_offset(), end, "a log must not be appended to during its truncation");
    if planted!(SegmentsTruncatedEarly)
        && let Some(last) = below.as_ref().and_then(|below| below.0.last.as_ref())
    {
        let dir = log.borrow().dir().clone();
        segment::truncate_files(context.io, &dir, last).await?;
    }
    let id = log.borrow().id;
    let new_end = log.borrow_mut().truncate_to(context.journal, at, below);
    context.opened.invalidate(id);
    tracing::info!(partition = %log.borrow().name, end, new_end, "truncated the log");
    let is_durable = || {
        if planted!(TruncationCountsBeforeDurable) {
            return true;
        }
        log.borrow().is_truncation_durable()
    };
    wait_until(context, is_durable).await?;
    if planted!(TruncationRecycledEarly) {
        log.borrow_mut().skip_next_checkpoint();
    }
    Ok(TruncationAttempt::Done(new_end))
}

/// Returns the first offset of the range that contains offset `at`, or `at` if there is none.
///
/// A range is the consecutive batches that one segment index entry covers. A segment can be truncated only at the start
/// of a range.
async fn range_start(context: &TruncationContext<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    let (dir, segment) = {
        let log = log.borrow();
        let index = log.segments().partition_point(|segment| segment.end_offset <= at);
        (log.dir().to_owned(), log.segments().get(index).cloned())
    };
    let Some(segment) = segment else { return Ok(at) };
    let _permit = context.opened.permit_for(context.io, log).await?;
    let mut ranges = segment::load_index(context.io, &dir, &segment).await?;
    ranges.extend(segment.open_range);
    let range = ranges.iter().find(|range| (range.base_offset..range.end_offset).contains(&at));
    Ok(range.map_or(at, |range| range.base_offset))
}

/// Reads the complete batches within `offsets`, so that they can be appended again after a truncation. Returns `None`
/// if there are none.
///
/// A segment can be cut only at an offset listed in its sparse index. Truncation therefore rounds the requested offset
/// down, and must restore the batches between the two offsets.
async fn read_retained_batches(
    context: &TruncationContext<'_>,
    log: &SharedLog,
    offsets: std::ops::Range<i64>,
) -> io::Result<Option<Chunk>> {
    let (mut bytes, mut end_offset) = (BytesMut::new(), offsets.start);
    while end_offset < offsets.end {
        let bounds = ReadBounds::new(end_offset..offsets.end, CHECKSUM_RANGE_BYTES, DiskWork::Urgent);
        let found = reader::read(context.io, log, context.opened, bounds).await?;
        let ReadOutcome::Batches(chunks) = found else { return Err(CorruptAt(end_offset).into()) };
        let Some(last) = chunks.last().and_then(|chunk| batches(chunk).flatten().last()) else { break };
        end_offset = last.last_offset() + 1;
        chunks.iter().for_each(|chunk| bytes.extend_from_slice(chunk));
    }
    let received_s = {
        let log = log.borrow();
        log.segments().iter().find(|segment| segment.end_offset > offsets.start).map_or(0, |segment| segment.received_s)
    };
    let bytes = bytes.freeze();
    let chunk = Chunk { base_offset: offsets.start, end_offset, bytes, file_sequence: u64::MAX, received_s };
    Ok((!chunk.bytes.is_empty()).then_some(chunk))
}

/// Computes what remains of the log after a truncation to offset `at`: the last segment's metadata and the producer
/// state. `at` must be an offset listed in the segment's sparse index.
///
/// The producer state is rebuilt by reading batches. Missing or unreadable ones are skipped, which may leave it
/// incomplete. The second return value is the first offset skipped, if any.
///
/// # Errors
/// On a disk failure.
async fn retained_prefix(
    io: &Io,
    opened: &OpenSegments,
    log: &SharedLog,
    at: i64,
) -> io::Result<(RetainedPrefix, Option<CorruptAt>)> {
    let (dir, segments) = {
        let log = log.borrow();
        let count = log.segments().partition_point(|segment| segment.end_offset <= at);
        (log.dir().to_owned(), log.segments()[..log.segments().len().min(count + 1)].to_vec())
    };
    let segment =
        segments.last().expect("a truncation that removes records from segments requires at least one segment");
    let (producers, corruption) = producers_at(io, opened, &dir, &segments, at).await?;
    let _permit = opened.permit().await;
    let last = if segment.base_offset < at { Some(shortened(io, &dir, &segments, at).await?) } else { None };
    Ok((RetainedPrefix { at, first_removed: segment.name(), last, producers }, corruption))
}

/// Returns the metadata that the last of `segments` will have after truncation to offset `at`. The returned segment is
/// marked as closed to further appends.
async fn shortened(io: &Io, dir: &std::path::Path, segments: &[Segment], at: i64) -> io::Result<Segment> {
    let mut segment = segments.last().expect("the log has a segment to truncate").clone();
    let mut ranges = match segment::load_index(io, dir, &segment).await {
        Err(error) if DiskFault::is_file_error(&error) => Vec::new(),
        ranges => ranges?,
    };
    ranges.retain(|range| range.end_offset <= at);
    let aborted = match transaction_index::load_or_rebuild(io, dir, segments).await {
        Err(error) if DiskFault::is_file_error(&error) => Vec::new(),
        loaded => loaded?.entries,
    };
    let aborted: Vec<_> = aborted.into_iter().filter(|aborted| aborted.last_offset < at).collect();
    // A rebuilt index may have another number of entries than the file, so the pending ones are identified by position.
    let pending_from = segment.pending().first().map_or(u64::MAX, |range| range.position);
    segment.set_pending(&ranges[ranges.partition_point(|range| range.position < pending_from)..]);
    Ok(Segment {
        end_offset: at,
        // Without index entries nothing in the segment is readable, so its size is a placeholder.
        size: ranges.last().map_or(1, |range| range.end_position()),
        ranges: ranges.len() as u32,
        open_range: None,
        max_timestamp: ranges.iter().map(|range| range.max_timestamp).max().unwrap_or(segment.max_timestamp),
        aborted: aborted.len() as u32,
        aborted_crc: transaction_index::checksum(0, &aborted),
        sealed: true,
        has_excess: true,
        ..segment
    })
}

/// Rebuilds the producer state as of offset `at`, which lies in the last of `segments`. Loads the latest producer
/// snapshot and replays the batches after it.
///
/// Corrupt batches are skipped. The second return value is the offset of the first corrupt batch, if any.
pub(super) async fn producers_at(
    io: &Io,
    opened: &OpenSegments,
    dir: &std::path::Path,
    segments: &[Segment],
    at: i64,
) -> io::Result<(ProducerChanges, Option<CorruptAt>)> {
    let (mut from, mut known) = (0, ProducerChanges::default());
    for (index, segment) in segments.iter().enumerate().rev() {
        if let Some(snapshot) = producer_snapshot::load(io, dir, segment).await? {
            (from, known) = (index, snapshot);
            break;
        }
    }
    let (mut producers, mut corruption) = (ProducerStates::restore(known), None);
    for segment in segments[from..].iter().filter(|segment| segment.base_offset < at) {
        let mut offset = segment.base_offset;
        let mut scan = match Scan::open(io, opened, dir, segment, DiskWork::Urgent).await {
            Err(error) if DiskFault::is_file_error(&error) => {
                corruption.get_or_insert(CorruptAt(offset));
                continue;
            }
            scan => scan?,
        };
        while offset < at {
            let bytes: Bytes = match scan.next(io).await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(error) if DiskFault::is_file_error(&error) && scan.skip_corrupt() => {
                    corruption.get_or_insert(CorruptAt(offset));
                    continue;
                }
                Err(error) => return Err(error),
            };
            for batch in batches(&bytes).flatten() {
                offset = batch.last_offset() + 1;
                if offset <= at {
                    producers.apply(&batch, batch.base_offset());
                }
            }
        }
    }
    Ok((producers.at_log_end(), corruption))
}

/// Redoes a truncation to offset `at` during crash recovery, cutting the log's segments as [`truncate`] does. Recovery
/// starts from the last checkpoint, so it must redo any later truncation.
///
/// # Errors
/// On a disk failure.
pub(crate) async fn replay_truncation(io: &Io, opened: &OpenSegments, log: &SharedLog, at: i64) -> io::Result<()> {
    directory::check_ownership(io, log).await?;
    let (below, _) = retained_prefix(io, opened, log, at).await?;
    log.borrow_mut().truncate_segments(below);
    Ok(())
}

/// Frees the disk space of truncated records by shortening the log's segment files.
///
/// Truncating a log only lowers the lengths in its segment metadata, and leaves the excess bytes in the files. Call
/// this only once a checkpoint has made the new lengths durable.
///
/// # Errors
/// On a disk failure.
pub(super) async fn remove_excess(io: &Io, log: &SharedLog) -> io::Result<()> {
    loop {
        let next = |log: &Log| log.segments().iter().find(|segment| segment.has_excess).cloned();
        let (Some(segment), dir) = (next(&log.borrow()), log.borrow().dir().to_owned()) else { return Ok(()) };
        match segment::truncate_files(io, &dir, &segment).await {
            // A missing or failed file cannot be shortened any further.
            Err(error) if DiskFault::is_file_error(&error) => {}
            result => result?,
        }
        log.borrow_mut().on_excess_removed(segment.name());
    }
}
