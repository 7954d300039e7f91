//! Log truncation: removes the records at the end of a follower's log that its leader does not have.
//!
//! A truncation is recorded as an entry in the write-ahead journal. It increments the log's truncation count, which
//! every journal entry carries. On replay, entries with a lower count are valid only below the truncation offset. Until
//! the truncation entry is durable, the log is neither written to segments nor checkpointed.
//!
//! Each index entry of a segment covers a run of batches with one checksum. A segment is truncated only at the start of
//! such a run, by dropping runs from its metadata. No segment bytes are rewritten, and recovery can repeat the
//! operation from the checkpoint.
//!
//! This can remove batches below the requested offset, though less than [`crate::limits::CHECKSUM_RANGE_BYTES`] of
//! them. They are appended again, in the same journal write as the truncation entry. The log then continues in a new
//! segment.
//!
//! `engine/model/src/truncation.rs` specifies the rules that make this crash-safe, T1 to T9.

use std::io;

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::scan::Scan;
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::CHECKSUM_RANGE_BYTES;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::partition::activity::Activity;
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::partition::reader::{self, OpenSegments, ReadOutcome};
use crate::log::partition::{Log, RetainedPrefix, SharedLog, directory, drain};
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::ProducerStates;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{self, Segment, producer_snapshot, transaction_index};
use crate::record::batch::batches;

/// The per-core resources that a truncation uses.
pub(crate) struct TruncationContext<'a> {
    /// The core's I/O handle.
    pub io: &'a Io,
    /// The journal that the log writes to.
    pub journal: &'a Journal,
    /// The fatal disk error flag, which aborts the truncation's waits.
    pub failure: &'a DiskFailure,
    /// Limits how many active segment files this core keeps open.
    pub slots: &'a OpenFileSlots,
    /// The cache of segment files open for reading.
    pub opened: &'a OpenSegments,
    /// True if the partition has other replicas, from which corrupt batches can be repaired.
    ///
    /// Truncation rereads batches to rebuild producer and transaction state. If this is true, a corrupt batch fails the
    /// truncation instead of being skipped. Skipping it would leave that state incomplete even after the batch was
    /// repaired.
    pub has_other_replicas: bool,
}

/// The payload of an `InvalidData` error: corruption at this offset prevents the truncation.
#[derive(Debug, thiserror::Error)]
#[error("cannot truncate the log: records that must be kept are corrupt at offset {0}")]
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
pub(crate) async fn reset(context: &TruncationContext<'_>, log: &SharedLog, start: i64) -> io::Result<()> {
    with_truncation_lock(context, log, reset_locked(context, log, start)).await
}

/// Waits for any other truncation of the log to finish, then runs `work` while the log accepts no appends.
async fn with_truncation_lock<T>(context: &TruncationContext<'_>, log: &SharedLog, work: impl Future<Output = T>) -> T {
    let guard = context.slots.finished().wait_until(|| Log::try_begin(log, Activity::Truncate)).await;
    let result = work.await;
    drain::unlock(guard, context.slots);
    result
}

async fn reset_locked(context: &TruncationContext<'_>, log: &SharedLog, start: i64) -> io::Result<()> {
    let is_quiescent = || {
        let log = log.borrow();
        log.is_deleted() || log.is_quiescent() && log.pending_start_offset() == log.log_start_offset()
    };
    loop {
        wait_until(context, is_quiescent).await?;
        let guard = drain::lock(log, context.slots).await;
        let is_done = is_quiescent();
        if is_done && !log.borrow().is_deleted() {
            log.borrow_mut().reset(start);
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
            TruncationAttempt::Done(end) => return Ok(end),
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
    /// The attempt must be repeated once the journal has capacity for this many bytes.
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
        && let Some(last) = below.as_ref().and_then(|below| below.0.last)
    {
        let dir = log.borrow().dir().clone();
        segment::truncate_files(context.io, &dir, &last).await?;
    }
    let id = log.borrow().id;
    let new_end = log.borrow_mut().truncate_to(context.journal, at, below);
    context.opened.invalidate(id);
    tracing::info!(partition = %id, end, new_end, "truncated the log");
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

/// Rounds `at` down to an offset at which a segment can be truncated. Each index entry covers a run of batches, and a
/// segment can be cut only at the start of a run. Returns `at` if no run contains it.
async fn range_start(context: &TruncationContext<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    let (dir, segment) = {
        let log = log.borrow();
        let index = log.segments().partition_point(|segment| segment.end_offset <= at);
        (log.dir().to_owned(), log.segments().get(index).copied())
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
/// A segment can be cut only at an index entry boundary. That can also remove batches just below the requested offset,
/// which must be kept.
async fn read_retained_batches(
    context: &TruncationContext<'_>,
    log: &SharedLog,
    offsets: std::ops::Range<i64>,
) -> io::Result<Option<Chunk>> {
    let (mut bytes, mut end_offset) = (BytesMut::new(), offsets.start);
    while end_offset < offsets.end {
        let found =
            reader::read(context.io, log, context.opened, end_offset, offsets.end, CHECKSUM_RANGE_BYTES, true).await?;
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

/// Computes the segment and producer state that remains after truncating the log to offset `at`. `at` must be the first
/// offset of an index entry.
///
/// Missing or unreadable data is skipped, which may leave the producer state incomplete. The second return value is
/// then the first offset skipped.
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
        *segments.last().expect("a truncation that removes records from segments requires at least one segment");
    let (producers, corruption) = producers_at(io, opened, &dir, &segments, at).await?;
    let _permit = opened.permit().await;
    let last = if segment.base_offset < at { Some(shortened(io, &dir, &segments, at).await?) } else { None };
    Ok((RetainedPrefix { at, first_removed: segment.name(), last, producers }, corruption))
}

/// Returns the metadata of the last of `segments`, truncated to offset `at` and sealed.
async fn shortened(io: &Io, dir: &std::path::Path, segments: &[Segment], at: i64) -> io::Result<Segment> {
    let segment = *segments.last().expect("the log has a segment to truncate");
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
async fn producers_at(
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
        let mut scan = match Scan::open(io, opened, dir, segment).await {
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

/// Truncates the log's segments to `at` as [`truncate`] does. Used by recovery for a truncation that is newer than the
/// checkpoint.
///
/// # Errors
/// On a disk failure.
pub(crate) async fn replay_truncation(io: &Io, opened: &OpenSegments, log: &SharedLog, at: i64) -> io::Result<()> {
    directory::check_ownership(io, log).await?;
    let (below, _) = retained_prefix(io, opened, log, at).await?;
    log.borrow_mut().truncate_segments(below);
    Ok(())
}

/// Shortens segment files to the lengths in their metadata. A log truncation changes only the metadata, and leaves the
/// removed bytes on disk until this call. A durable checkpoint must already record the truncation.
///
/// # Errors
/// On a disk failure.
pub(super) async fn remove_excess(io: &Io, log: &SharedLog) -> io::Result<()> {
    loop {
        let next = |log: &Log| log.segments().iter().find(|segment| segment.has_excess).copied();
        let (Some(segment), dir) = (next(&log.borrow()), log.borrow().dir().to_owned()) else { return Ok(()) };
        match segment::truncate_files(io, &dir, &segment).await {
            // A missing or failed file cannot be shortened any further.
            Err(error) if DiskFault::is_file_error(&error) => {}
            result => result?,
        }
        log.borrow_mut().on_excess_removed(segment.name());
    }
}
