//! Moving a log's bytes from the journal into its segments.
//!
//! Off the path of every acknowledgement. Invariant: at most one drain of a log at a time, and the log's
//! drained end moves only after the write is complete; that it is flushed is the checkpoint's matter.
//!
//! A segment that takes no more writes, or cannot be opened again, costs what it holds and no more: it is left as it
//! is, and the log goes on in a new one. What asks for an operation is cleared when that has succeeded, not before.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use super::activity::{Activity, ActivityGuard};
use super::directory::{self, Claim};
use super::open_files::Places;
use super::{Log, SharedLog};
use crate::io::Io;
use crate::io::fault::DiskFault;
use crate::limits::{EARLY_ROLLS, SEGMENT_WRITE_BYTES};
use crate::log::recovery::log_checkpoint::LogRecord;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::offset_index::ENTRY_BYTES;
use crate::log::segment::{ActiveSegment, Indexes, Segment, SegmentSync, producer_snapshot, time_of};
use crate::record::batch::{BatchView, batches};

/// What one write to a segment takes.
pub(super) struct Piece {
    /// Whole batches, with their offsets.
    pub(super) chunks: Vec<Chunk>,
    pub(super) end_offset: i64,
    /// Whether a new segment begins with it.
    pub(super) rolls: Option<i64>,
}

impl Piece {
    pub(super) fn bytes(&self) -> Vec<Bytes> {
        self.chunks.iter().map(|chunk| chunk.bytes.clone()).collect()
    }
}

/// Drains all that is durable, once a segment that is being closed is. Returns at once if a drain of the log is under way.
pub(crate) async fn drain(io: &Io, log: &SharedLog, places: &Places) -> io::Result<()> {
    places.finished().until(|| (!log.borrow().is_running(Activity::Close)).then_some(())).await;
    let Some(guard) = Log::try_begin(log, Activity::Write) else { return Ok(()) };
    let result = drain_pieces(io, log, places).await;
    end(guard, places);
    result
}

/// Waits until no drain of the log is under way, and begins one.
pub(in crate::log) async fn begin<'a>(log: &'a SharedLog, places: &Places) -> ActivityGuard<'a> {
    places.finished().until(|| Log::try_begin(log, Activity::Write)).await
}

/// Ends an activity and wakes the tasks that are waiting to begin one.
pub(in crate::log) fn end(guard: ActivityGuard<'_>, places: &Places) {
    drop(guard);
    places.finished().ring();
}

/// Drains all that is durable, within a drain that the caller has begun.
pub(super) async fn drain_pieces(io: &Io, log: &SharedLog, places: &Places) -> io::Result<()> {
    let (mut was_left, mut rolls) = (false, 0);
    loop {
        log.borrow_mut().pass_to_start();
        if !log.borrow().has_undrained() {
            return Ok(());
        }
        open_active(io, log, places).await?;
        let piece = {
            let log = log.borrow();
            next_piece(&log, log.tail.from(log.drained_end_offset), rolls < EARLY_ROLLS)
        };
        let Some(piece) = piece else { return Ok(()) };
        if let Some(base_offset) = piece.rolls {
            roll(io, log, base_offset).await?;
            rolls += 1;
        }
        let bytes = piece.bytes();
        let write = log.borrow().segments.active.as_ref().expect("a piece has its segment").prepare_append(&bytes);
        if let Err(error) = write.run().await {
            let may_go_on = DiskFault::is_of_file(&error) && !std::mem::replace(&mut was_left, true);
            if !may_go_on {
                return Err(error);
            }
            leave_active(io, log, &error).await?;
            continue;
        }
        count(io, &bytes);
        log.borrow_mut().on_drained(&piece.chunks, write);
    }
}

/// The active segment takes no more writes: what it holds stays where it is, and the log goes on in a new one.
async fn leave_active(io: &Io, log: &SharedLog, why: &io::Error) -> io::Result<()> {
    let last = log.borrow().segments.active.as_ref().map(|active| (active.file().clone(), active.prepare_last_block()));
    let Some((file, last_block)) = last else { return Ok(()) };
    // The failed write may have left it unreadable, and the journal has what was in it no more.
    if let Some(write) = last_block
        && let Err(error) = write.run().await
    {
        tracing::warn!(partition = %log.borrow().id, "the last block of a segment cannot be written again: {error}");
    }
    // What was written to it is needed no longer in the journal when the next checkpoint says so.
    file.sync().await?;
    let empty = {
        let log = log.borrow();
        log.segments.last().filter(|segment| segment.size == 0).map(|segment| segment.log_path(&log.dir))
    };
    if let Some(path) = empty {
        // The new one has its name, and must not have its blocks.
        let aside = directory::set_aside_name(&path);
        if let Err(error) = io.rename(&path, &aside).await {
            tracing::warn!(path = %path.display(), "a file that takes no writes could not be set aside: {error}");
        }
    }
    log.borrow_mut().leave_segment(why);
    Ok(())
}

fn count(io: &Io, bytes: &[Bytes]) {
    let stats = &io.stats().housekeeping;
    stats.drains.add(1);
    stats.drained_bytes.add(bytes.iter().map(Bytes::len).sum::<usize>() as u64);
}

/// Gives the log a place, and opens its unsealed segment if that was closed for another or left by an earlier start.
pub(super) async fn open_active(io: &Io, log: &SharedLog, places: &Places) -> io::Result<()> {
    if log.borrow().deleted {
        return Ok(());
    }
    places.take(io, log).await?;
    directory::check(io, log).await?;
    // A file that somebody has removed takes writes as before, and is gone with this process.
    let is_removed = log.borrow().segments.active.as_ref().is_some_and(|active| !active.file().has_name());
    if is_removed {
        log.borrow_mut().leave_segment(&io::Error::new(io::ErrorKind::NotFound, "its file was removed"));
    }
    let (dir, segments) = {
        let log = log.borrow();
        let is_open = log.segments.active.is_some() || log.segments.last().is_none_or(|segment| segment.sealed);
        if is_open || log.deleted {
            return Ok(());
        }
        (log.dir.clone(), log.segments.to_vec())
    };
    let reopened = ActiveSegment::reopen(io, &dir, &segments).await;
    if planted!(BadFileIsDiskFailure)
        && let Err(error) = reopened
    {
        return Err(error);
    }
    let active = match reopened {
        Err(error) if DiskFault::is_of_file(&error) => {
            log.borrow_mut().leave_segment(&error);
            return Ok(());
        }
        active => active?,
    };
    let mut log = log.borrow_mut();
    if active.has_unwritten() {
        (log.directory_dirty, log.dirty) = (true, true);
    }
    log.segments.reopened(active);
    Ok(())
}

/// The next bytes of `chunks` for one segment: up to a write's size, or to where the segment is full.
pub(super) fn next_piece<'a>(
    log: &Log,
    chunks: impl Iterator<Item = &'a Chunk>,
    may_roll_early: bool,
) -> Option<Piece> {
    if log.deleted {
        return None;
    }
    let segment = log.segments.active.as_ref().map(|active| active.segment);
    let mut piece = Piece { chunks: Vec::new(), end_offset: 0, rolls: None };
    let (mut taken, mut size) = (0, segment.map_or(0, |segment| segment.size));
    for chunk in chunks {
        if taken > 0 && taken + chunk.bytes.len() > SEGMENT_WRITE_BYTES {
            break;
        }
        let mut part: Option<(Range<usize>, Range<i64>)> = None;
        let (mut position, mut ends) = (0, false);
        for batch in batches(&chunk.bytes) {
            let batch = batch.expect("a journal entry holds whole batches");
            let start = position;
            position += batch.total_size();
            if batch.base_offset() < log.drained_end_offset {
                continue;
            }
            let full = match segment.filter(|_| piece.rolls.is_none()) {
                None => piece.rolls.is_none(),
                // Records that were given up before they had a segment are in none: what was known of producers then is noted
                // where the next one begins.
                Some(segment) if taken == 0 && batch.base_offset() != segment.end_offset => true,
                Some(segment) => {
                    let is_old = size > 0 && is_old(log, &segment, time_of(&batch, chunk.received_s));
                    is_full(log, &segment, size, &batch) || may_roll_early && (is_old || has_full_index(log, &segment))
                }
            };
            if full && taken > 0 {
                ends = true;
                break;
            }
            if full {
                piece.rolls = Some(batch.base_offset());
                size = 0;
            }
            size += batch.total_size() as u64;
            taken += batch.total_size();
            piece.end_offset = batch.last_offset() + 1;
            let (bytes, offsets) = part.get_or_insert((start..start, batch.base_offset()..batch.base_offset()));
            (bytes.end, offsets.end) = (position, piece.end_offset);
            if piece.rolls.is_some() {
                // A new segment's first timestamp is known only now: the rest is judged against it.
                ends = true;
                break;
            }
        }
        piece.chunks.extend(part.map(|(bytes, offsets)| Chunk {
            base_offset: offsets.start,
            end_offset: offsets.end,
            bytes: chunk.bytes.slice(bytes),
            ..*chunk
        }));
        if ends {
            break;
        }
    }
    (taken > 0).then_some(piece)
}

/// Kafka's rule for time (LogSegment.shouldRoll): `now_ms` is by the records' own clock.
fn is_old(log: &Log, segment: &Segment, now_ms: i64) -> bool {
    let known = segment.first_timestamp >= 0 && now_ms >= 0;
    known
        && now_ms.saturating_sub(segment.first_timestamp) > log.config.segment_ms - jitter_ms(log, segment.base_offset)
}

/// Its rule for the index.
fn has_full_index(log: &Log, segment: &Segment) -> bool {
    segment.size > 0 && (segment.runs as usize + 1) * ENTRY_BYTES > log.config.segment_index_bytes
}

/// Its other rules: bytes, offsets beyond 32 bits. `size` is the segment's with what this piece has taken.
fn is_full(log: &Log, segment: &Segment, size: u64, batch: &BatchView<'_>) -> bool {
    let too_large = size > 0 && size + batch.total_size() as u64 > log.config.segment_bytes;
    let too_far = batch.last_offset() - segment.base_offset > i64::from(i32::MAX);
    too_large || too_far
}

/// What is taken off a segment's greatest age, so that not all partitions of a topic begin new ones at once: the same
/// whenever it is asked.
fn jitter_ms(log: &Log, base_offset: i64) -> i64 {
    let most = log.config.segment_jitter_ms.min(log.config.segment_ms);
    let place = crc32c::crc32c_append(log.id.partition as u32, &log.id.topic_id.0);
    let share = u64::from(crc32c::crc32c_append(place, &base_offset.to_le_bytes()));
    ((u128::from(share) * most as u128) >> 32) as i64
}

/// Seals the active segment, if there is one, and begins the next.
pub(super) async fn roll(io: &Io, log: &SharedLog, base_offset: i64) -> io::Result<()> {
    let (seal, mut dir, id, has_dir) = {
        let mut log = log.borrow_mut();
        let seal = log.segments.active.as_deref_mut().map(ActiveSegment::prepare_seal);
        (seal, log.dir.clone(), log.id, log.claim != Claim::None)
    };
    if let Some(seal) = seal {
        match seal.run().await? {
            Indexes::Lost(error) => log.borrow_mut().leave_segment(&error),
            Indexes::Written | Indexes::Later => log.borrow_mut().segments.seal_active(),
        }
    }
    if !has_dir {
        let mut place = dir.to_path_buf();
        let made = directory::make(io, &mut place, id).await;
        dir = place.into();
        log.borrow_mut().dir = dir.clone();
        made?;
        log.borrow_mut().claim = Claim::Own;
    }
    let mut active = match ActiveSegment::create(io, &dir, Segment::new(base_offset)).await {
        // The directory is gone with all that it held. What the journal has goes into a new one.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            directory::make_at(io, &dir, id).await?;
            ActiveSegment::create(io, &dir, Segment::new(base_offset)).await?
        }
        active => active?,
    };
    let known = log.borrow_mut().producers().at_drained_end();
    active.segment.producers = producer_snapshot::store(io, id, known, &dir, &active.segment).await?;
    let mut log = log.borrow_mut();
    log.segments.begin(active);
    log.directory_dirty = true;
    log.dirty = true;
    Ok(())
}

/// Makes the names of new files durable, before anything relies on what is in them.
pub(super) async fn sync_directory(io: &Io, log: &SharedLog) -> io::Result<()> {
    let directory = log.borrow().directory_dirty.then(|| log.borrow().dir.clone());
    if let Some(directory) = directory {
        sync_names(io, &directory).await?;
        log.borrow_mut().directory_dirty = false;
    }
    Ok(())
}

/// Makes what is drained durable (the active segment, its runs, the directory if it has new files), and
/// gives what a checkpoint may say of the log from now on, which must get into it; of producers all if it is to be
/// `whole`, otherwise what has changed since the last time. `None` if a drain is under way. The caller tells the log
/// when the checkpoint is durable ([`Log::on_checkpoint`]).
pub(crate) async fn flush(io: &Io, log: &SharedLog, whole: bool) -> io::Result<Option<LogRecord>> {
    let Some(guard) = Log::try_begin(log, Activity::Write) else { return Ok(None) };
    let (record, has_news) = {
        let mut log = log.borrow_mut();
        // In a deleted topic's place there may be another one's directory.
        let has_news = has_unflushed(&log) && !log.deleted;
        (say(&mut log, whole), has_news)
    };
    let result = if has_news { flush_drained(io, log).await } else { Ok(()) };
    drop(guard);
    log.borrow_mut().dirty |= result.is_err();
    result?;
    Ok(Some(record))
}

/// As [`flush`], of a log without an open file or a new name: there is nothing to flush, nor to wait for. `None` of any
/// other.
pub(crate) fn flushed(log: &SharedLog, whole: bool) -> Option<LogRecord> {
    let mut log = log.borrow_mut();
    let may_have_news = log.is_draining() || log.segments.active.is_some() || log.directory_dirty;
    (!may_have_news).then(|| say(&mut log, whole))
}

/// What a checkpoint says of the log. What is said of it from now on, while that is under way, is for the next one.
fn say(log: &mut Log, whole: bool) -> LogRecord {
    log.dirty = false;
    log.flushed_extent_bytes = log.extent_bytes;
    log.record(whole)
}

/// Closes the active segment and gives up the log's place; no drain of the log is under way. The caller tells who waits
/// for that when this is over. A checkpoint still has to say what has become durable by it.
pub(super) async fn close(io: &Io, log: &SharedLog) -> io::Result<()> {
    let _guard = Log::try_begin(log, Activity::Close).expect("what is closed is not being written");
    close_active(io, log).await
}

/// Gives back the room that the active segment has for more batches, if nobody writes to it.
pub(crate) async fn trim(log: &SharedLog, places: &Places) -> io::Result<()> {
    let Some(guard) = Log::try_begin(log, Activity::Write) else { return Ok(()) };
    let result = trim_active(log).await;
    end(guard, places);
    result
}

async fn trim_active(log: &SharedLog) -> io::Result<()> {
    let trim = log.borrow_mut().segments.active.as_deref_mut().and_then(ActiveSegment::prepare_trim);
    match trim {
        Some((file, size)) => file.truncate(size).await,
        None => Ok(()),
    }
}

/// Closes the active segment, within a drain that the caller has begun.
pub(in crate::log) async fn close_active(io: &Io, log: &SharedLog) -> io::Result<()> {
    if !log.borrow().deleted {
        trim_active(log).await?;
    }
    let mut needs_flush = {
        let log = log.borrow();
        has_unflushed(&log) && !log.deleted
    };
    if planted!(CloseWithoutFlush) {
        needs_flush = false;
    }
    if needs_flush {
        flush_drained(io, log).await?;
    }
    let mut log = log.borrow_mut();
    log.segments.close();
    Ok(())
}

/// Whether anything may have to be flushed: a log that has only forgotten producers has nothing.
fn has_unflushed(log: &Log) -> bool {
    let makes_file = log.segments.active.as_deref().is_some_and(ActiveSegment::makes_transaction_index);
    log.dirty || log.directory_dirty || makes_file || log.extent_bytes > 0
}

/// Flushes the active segment, its runs, and the directory if it has new files.
async fn flush_drained(io: &Io, log: &SharedLog) -> io::Result<()> {
    let (sync, directory) = {
        let mut log = log.borrow_mut();
        let makes_file = log.segments.active.as_deref().is_some_and(ActiveSegment::makes_transaction_index);
        let directory = (log.directory_dirty || makes_file).then(|| log.dir.clone());
        if planted!(DirectoryForgottenAfterFullDisk) {
            log.directory_dirty = false;
        }
        (log.segments.active.as_deref().map(ActiveSegment::prepare_sync), directory)
    };
    let indexes = flush_files(io, sync.as_ref(), directory.as_deref()).await?;
    let mut log = log.borrow_mut();
    log.directory_dirty &= directory.is_none();
    match (indexes, log.segments.active.as_mut(), &sync) {
        // Its batches are on stable storage, and the index is made again from them.
        (Indexes::Lost(error), ..) => log.leave_segment(&error),
        // The next checkpoint is to look at the log again.
        (Indexes::Later, ..) => log.dirty = true,
        (Indexes::Written, Some(active), Some(sync)) => active.synced(sync),
        _ => {}
    }
    Ok(())
}

async fn flush_files(io: &Io, sync: Option<&SegmentSync>, directory: Option<&Path>) -> io::Result<Indexes> {
    if planted!(CheckpointAheadOfFlush) {
        return Ok(Indexes::Written);
    }
    let indexes = match sync {
        Some(sync) => sync.run().await?,
        None => Indexes::Written,
    };
    match directory {
        Some(dir) => sync_names(io, dir).await.map(|()| indexes),
        None => Ok(indexes),
    }
}

/// Makes a directory's names durable. One that is gone has none.
async fn sync_names(io: &Io, dir: &Path) -> io::Result<()> {
    match io.sync_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tracing::error!(dir = %dir.display(), "a partition's directory is gone, and its segments with it");
            Ok(())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests;
