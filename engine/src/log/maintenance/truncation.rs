//! Cutting off the end of a log: what a follower has that its leader does not.
//!
//! Rules T1 to T9 of the model `truncation` (`engine/model`). A cut is an entry of the journal with a number of its own,
//! which all later entries of the log carry; at a replay what was written before it counts only below it. Until it is
//! durable nothing of the log is drained, and no checkpoint speaks of it.
//!
//! A cut lies where a run of a segment begins, so that a segment is cut by forgetting runs: none of its bytes is written
//! again, and a start can do it too, by what the checkpoint knows. What this takes too much of the log, less than
//! [`crate::limits::RUN_BYTES`], stands again behind the cut, in the same group of the journal. The log goes on in a new
//! segment.

use std::io;

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::scan::Scan;
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::RUN_BYTES;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::partition::activity::Activity;
use crate::log::partition::open_files::Places;
use crate::log::partition::reader::{self, Found, OpenSegments};
use crate::log::partition::{Below, Log, SharedLog, directory, drain};
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::ProducerStates;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{self, Segment, producer_snapshot, transaction_index};
use crate::record::batch::batches;

/// What a cut uses of its core.
pub(crate) struct Means<'a> {
    /// The core's handle to the world.
    pub io: &'a Io,
    /// The journal that the log is in.
    pub journal: &'a Journal,
    /// Tells when the disk has failed.
    pub failure: &'a DiskFailure,
    /// Places for active segments.
    pub places: &'a Places,
    /// Segments that are open for reading.
    pub opened: &'a OpenSegments,
    /// Whether other replicas could make up for damage. Then none is passed over: what it hides of producers and their transactions
    /// would stay unknown after its repair.
    pub has_others: bool,
}

/// In an error of `InvalidData`: the log is not cut for damage at this offset.
#[derive(Debug, thiserror::Error)]
#[error("what is to stay at {0} is damaged")]
pub(crate) struct DamagedAt(pub i64);

impl From<DamagedAt> for io::Error {
    fn from(damage: DamagedAt) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, damage)
    }
}

/// Cuts off what a log has at and above `at`, and of a batch that lies across it all; gives the log's new end. Meanwhile it
/// takes no batches.
///
/// # Errors
/// `InvalidInput` if the log begins later, or was compacted there; `InvalidData` if what is to stay cannot be read. Then
/// nothing is cut. Others are the disk's.
pub(crate) async fn truncate(means: &Means<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    as_only_cut(means, log, truncate_still(means, log, at)).await
}

/// Empties a log, which goes on at `start` (rule R19 of the model `replication`). No pass of compaction is under way. That is durable
/// with the next checkpoint, and nothing may be appended before.
///
/// # Errors
/// The disk's.
pub(crate) async fn empty(means: &Means<'_>, log: &SharedLog, start: i64) -> io::Result<()> {
    as_only_cut(means, log, empty_still(means, log, start)).await
}

/// Runs `work` when no other cut of the log is under way; meanwhile the log takes no batches.
async fn as_only_cut<T>(means: &Means<'_>, log: &SharedLog, work: impl Future<Output = T>) -> T {
    let guard = means.places.finished().until(|| Log::try_begin(log, Activity::Truncate)).await;
    let result = work.await;
    drain::end(guard, means.places);
    result
}

async fn empty_still(means: &Means<'_>, log: &SharedLog, start: i64) -> io::Result<()> {
    let is_still = || {
        let log = log.borrow();
        log.is_deleted() || log.is_settled() && log.start_to_be() == log.log_start_offset()
    };
    loop {
        until(means, is_still).await?;
        let guard = drain::begin(log, means.places).await;
        let is_done = is_still();
        if is_done && !log.borrow().is_deleted() {
            log.borrow_mut().begin_anew(start);
            means.opened.forget(log.borrow().id);
        }
        drain::end(guard, means.places);
        if is_done {
            return Ok(());
        }
    }
}

async fn truncate_still(means: &Means<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    loop {
        until(means, || log.borrow().is_settled()).await?;
        let guard = drain::begin(log, means.places).await;
        let end = cut(means, log, at).await;
        // After a failure of the journal memory may know of a cut that there never was: no checkpoint is to say so.
        if means.failure.is_set() {
            guard.hold_permanently();
            return end.and(Err(io::Error::other("the disk has failed")));
        }
        drain::end(guard, means.places);
        match end? {
            Cut::Done(end) => return Ok(end),
            Cut::LacksRoom(bytes) => or(means.journal.room(bytes), failed(means)).await,
        }
    }
}

/// What a try to cut a log came to.
enum Cut {
    /// It ends there.
    Done(i64),
    /// There is too little room in the journal: for so many bytes.
    LacksRoom(usize),
}

async fn failed(means: &Means<'_>) {
    means.failure.wait().await;
}

/// Completes when `condition` holds; it is looked at when a group has become durable, and when a drain has ended.
async fn until(means: &Means<'_>, condition: impl Fn() -> bool) -> io::Result<()> {
    let written = means.places.finished().until(|| condition().then_some(()));
    or(means.journal.when_dealt_with(&condition), or(written, failed(means))).await;
    if means.failure.is_set() { Err(io::Error::other("the disk has failed")) } else { Ok(()) }
}

/// Cuts a log that nobody drains or appends to.
async fn cut(means: &Means<'_>, log: &SharedLog, at: i64) -> io::Result<Cut> {
    let end = log.borrow().log_end_offset();
    if log.borrow().is_deleted() || at >= end {
        return Ok(Cut::Done(end));
    }
    let at = log.borrow().batch_boundary(at);
    log.borrow().check_cut(at)?;
    let is_drained = at < log.borrow().drained_end_offset();
    let below = match is_drained {
        true => {
            drain::close_active(means.io, log).await?;
            let from = run_start(means, log, at).await?;
            let rest = rest_of_run(means, log, from..at).await?;
            log.borrow().check_cut(rest.as_ref().map_or(from, |rest| rest.end_offset))?;
            match below(means.io, means.opened, log, from).await? {
                (_, Some(damage)) if means.has_others => return Err(damage.into()),
                (below, _) => Some((below, rest)),
            }
        }
        false => None,
    };
    let new_end = below.as_ref().map_or(at, |(below, rest)| rest.as_ref().map_or(below.at, |rest| rest.end_offset));
    let rest_bytes = below.as_ref().and_then(|below| below.1.as_ref()).map_or(0, |rest| rest.bytes.len());
    if !means.journal.has_room(rest_bytes) {
        return Ok(Cut::LacksRoom(rest_bytes));
    }
    // Meanwhile the topic may have gone, or what is before.
    if log.borrow().is_deleted() {
        return Ok(Cut::Done(end));
    }
    log.borrow().check_cut(new_end)?;
    assert_eq!(log.borrow().log_end_offset(), end, "nothing is appended to a log that is being cut");
    if planted!(SegmentsCutEarly)
        && let Some(last) = below.as_ref().and_then(|below| below.0.last)
    {
        let dir = log.borrow().dir().clone();
        segment::cut_files(means.io, &dir, &last).await?;
    }
    let id = log.borrow().id;
    let new_end = log.borrow_mut().cut_off(means.journal, at, below);
    means.opened.forget(id);
    tracing::info!(partition = %id, end, new_end, "the log's end was cut off");
    let is_durable = || {
        if planted!(CutCountsBeforeDurable) {
            return true;
        }
        log.borrow().is_cut_durable()
    };
    until(means, is_durable).await?;
    if planted!(CutRecycledEarly) {
        log.borrow_mut().skip_next_checkpoint();
    }
    Ok(Cut::Done(new_end))
}

/// Where the run begins that holds the offset; the offset itself if none does.
async fn run_start(means: &Means<'_>, log: &SharedLog, at: i64) -> io::Result<i64> {
    let (dir, segment) = {
        let log = log.borrow();
        let index = log.segments().partition_point(|segment| segment.end_offset <= at);
        (log.dir().to_owned(), log.segments().get(index).copied())
    };
    let Some(segment) = segment else { return Ok(at) };
    let _permit = means.opened.permit_for(means.io, log).await?;
    let mut runs = segment::load_index(means.io, &dir, &segment).await?;
    runs.extend(segment.open_run);
    let run = runs.iter().find(|run| (run.base_offset..run.end_offset).contains(&at));
    Ok(run.map_or(at, |run| run.base_offset))
}

/// The batches of a run that end before the end of `offsets`, as they are in its segment.
async fn rest_of_run(means: &Means<'_>, log: &SharedLog, offsets: std::ops::Range<i64>) -> io::Result<Option<Chunk>> {
    let (mut bytes, mut end_offset) = (BytesMut::new(), offsets.start);
    while end_offset < offsets.end {
        let found = reader::read(means.io, log, means.opened, end_offset, offsets.end, RUN_BYTES, true).await?;
        let Found::Batches(chunks) = found else { return Err(DamagedAt(end_offset).into()) };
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

/// What the log has in segments below `at`, where a run begins: neither of its own accord nor by a fault does a file that
/// cannot be read keep it from being cut. With it the first damage that may hide something of producers.
///
/// # Errors
/// If the disk fails.
async fn below(io: &Io, opened: &OpenSegments, log: &SharedLog, at: i64) -> io::Result<(Below, Option<DamagedAt>)> {
    let (dir, segments) = {
        let log = log.borrow();
        let count = log.segments().partition_point(|segment| segment.end_offset <= at);
        (log.dir().to_owned(), log.segments()[..log.segments().len().min(count + 1)].to_vec())
    };
    let segment = *segments.last().expect("what is drained is in a segment");
    let (producers, damage) = producers_at(io, opened, &dir, &segments, at).await?;
    let _permit = opened.permit().await;
    let last = if segment.base_offset < at { Some(shortened(io, &dir, &segments, at).await?) } else { None };
    Ok((Below { at, first_gone: segment.name(), last, producers }, damage))
}

/// The last of `segments` without what it has at and above `at`.
async fn shortened(io: &Io, dir: &std::path::Path, segments: &[Segment], at: i64) -> io::Result<Segment> {
    let segment = *segments.last().expect("there is one to cut");
    let mut runs = match segment::load_index(io, dir, &segment).await {
        Err(error) if DiskFault::is_of_file(&error) => Vec::new(),
        runs => runs?,
    };
    runs.retain(|run| run.end_offset <= at);
    let aborted = match transaction_index::load_or_rebuild(io, dir, segments).await {
        Err(error) if DiskFault::is_of_file(&error) => Vec::new(),
        loaded => loaded?.entries,
    };
    let aborted: Vec<_> = aborted.into_iter().filter(|aborted| aborted.last_offset < at).collect();
    Ok(Segment {
        end_offset: at,
        // Of one whose index is lost nothing can be read.
        size: runs.last().map_or(1, |run| run.end_position()),
        runs: runs.len() as u32,
        open_run: None,
        max_timestamp: runs.iter().map(|run| run.max_timestamp).max().unwrap_or(segment.max_timestamp),
        aborted: aborted.len() as u32,
        aborted_crc: transaction_index::checksum(0, &aborted),
        sealed: true,
        has_excess: true,
        ..segment
    })
}

/// The producers that the log knew at `at`, which the last of `segments` holds: as they were noted where a segment begins,
/// and what the batches say from there on. Damaged ones say nothing: the first of them is named.
async fn producers_at(
    io: &Io,
    opened: &OpenSegments,
    dir: &std::path::Path,
    segments: &[Segment],
    at: i64,
) -> io::Result<(ProducerChanges, Option<DamagedAt>)> {
    let (mut from, mut known) = (0, ProducerChanges::default());
    for (index, segment) in segments.iter().enumerate().rev() {
        if let Some(noted) = producer_snapshot::load(io, dir, segment).await? {
            (from, known) = (index, noted);
            break;
        }
    }
    let (mut producers, mut damage) = (ProducerStates::restore(known), None);
    for segment in segments[from..].iter().filter(|segment| segment.base_offset < at) {
        let mut offset = segment.base_offset;
        let mut scan = match Scan::open(io, opened, dir, segment).await {
            Err(error) if DiskFault::is_of_file(&error) => {
                damage.get_or_insert(DamagedAt(offset));
                continue;
            }
            scan => scan?,
        };
        while offset < at {
            let bytes: Bytes = match scan.next(io).await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(error) if DiskFault::is_of_file(&error) && scan.pass_over() => {
                    damage.get_or_insert(DamagedAt(offset));
                    continue;
                }
                Err(error) => return Err(error),
            };
            for batch in batches(&bytes).flatten() {
                offset = batch.last_offset() + 1;
                if offset <= at {
                    producers.note(&batch, batch.base_offset());
                }
            }
        }
    }
    Ok((producers.at_log_end(), damage))
}

/// A start has found a cut of which the checkpoint did not know: the log's segments end there, as they do after
/// [`truncate`].
///
/// # Errors
/// If the disk fails.
pub(crate) async fn end_segments(io: &Io, opened: &OpenSegments, log: &SharedLog, at: i64) -> io::Result<()> {
    directory::check(io, log).await?;
    let (below, _) = below(io, opened, log, at).await?;
    log.borrow_mut().end_at(below);
    Ok(())
}

/// Cuts the files of segments to what these hold. No checkpoint that names what was behind is the newest any more.
///
/// # Errors
/// If the disk fails.
pub(super) async fn remove_excess(io: &Io, log: &SharedLog) -> io::Result<()> {
    loop {
        let next = |log: &Log| log.segments().iter().find(|segment| segment.has_excess).copied();
        let (Some(segment), dir) = (next(&log.borrow()), log.borrow().dir().to_owned()) else { return Ok(()) };
        match segment::cut_files(io, &dir, &segment).await {
            // It is as short as it can be.
            Err(error) if DiskFault::is_of_file(&error) => {}
            cut => cut?,
        }
        log.borrow_mut().on_excess_removed(segment.name());
    }
}
