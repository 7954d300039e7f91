//! A damaged run, written again from another replica's batches.
//!
//! The invariant: only bytes of the run's length and checksum are written. So nobody has to ask in which epoch the other replica is,
//! nor whether it is in sync, and a crash in the midst leaves the run no worse than it was. Where compaction has made the two differ,
//! or the run's entry in the index is damaged too, there is no repair.

use std::io;

use super::drain::{self, SharedLog};
use super::offset_index::{self, Run};
use super::places::Places;
use super::reader::{self, OpenSegments};
use super::segment::{self, ActiveSegment, Segment};
use crate::io::buffer::{Buffer, round_down, round_up};
use crate::io::{File, Io, OpenMode};

/// What a look at the run of an offset has found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// It is as it was written.
    Whole(Run),
    /// It is not.
    Damaged(Run),
    /// Nobody knows what was there.
    NoRun,
}

/// Looks at the run that holds `offset`.
///
/// # Errors
/// If its segment cannot be opened, or there is a lack of something.
pub(crate) async fn examine(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<Finding> {
    let _permit = opened.permit_for(io, log).await?;
    let Some((_, file, run)) = find(io, log, offset).await? else { return Ok(Finding::NoRun) };
    let is_whole = match file {
        Some(file) => reader::check_runs(io, &file, &[run]).await?[0],
        None => false,
    };
    Ok(if is_whole { Finding::Whole(run) } else { Finding::Damaged(run) })
}

/// The run that holds `offset`, with its segment, and the file of that unless it is gone.
async fn find(io: &Io, log: &SharedLog, offset: i64) -> io::Result<Option<(Segment, Option<File>, Run)>> {
    let Some(disk) = reader::plan(&log.borrow(), offset) else { return Ok(None) };
    let (file, runs) = match disk.files(io).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dir = log.borrow().dir().clone();
            let closed = segment::load_index(io, &dir, &disk.segment).await?;
            (None, closed.into_iter().chain(disk.segment.open_run).collect())
        }
        files => files.map(|(file, runs)| (Some(file), runs))?,
    };
    let run = runs.get(offset_index::find(&runs, offset)).filter(|run| run.base_offset <= offset);
    Ok(run.map(|run| (disk.segment, file, *run)))
}

/// Writes `bytes` durably in the place of the run that holds `offset`, if they are what that held. Gives whether they are.
///
/// # Errors
/// If the disk fails, or there is a lack of something.
pub(crate) async fn rewrite(
    io: &Io,
    (opened, places): (&OpenSegments, &Places),
    log: &SharedLog,
    offset: i64,
    bytes: &[u8],
) -> io::Result<bool> {
    // Meanwhile nothing is appended to the segment, and it is neither cut nor moved.
    drain::begin(log, places).await;
    let written = rewrite_still(io, opened, log, offset, bytes).await;
    drain::end(log, places);
    written
}

async fn rewrite_still(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64, bytes: &[u8]) -> io::Result<bool> {
    let _permit = opened.permit_for(io, log).await?;
    let is_this = |run: &Run| run.length as usize == bytes.len() && crc32c::crc32c(bytes) == run.crc;
    let Some((segment, _, run)) = find(io, log, offset).await?.filter(|(.., run)| is_this(run)) else {
        return Ok(false);
    };
    // A deleted topic's names may be those of the next one.
    let is_there = || log.borrow().misses(segment.name());
    let path = segment.log_path(log.borrow().dir());
    let file = match with_active(log, &segment, |active| active.file().clone()) {
        _ if !is_there() => return Ok(false),
        Some(file) => file,
        None => segment::open_alone(io, &path, OpenMode::Create).await?,
    };
    let (start, end) = (round_down(run.position as usize), round_up(run.end_position() as usize));
    let (length, mut blocks) = (file.len().await?, vec![0; end - start]);
    let (around, _) = file.read_around_faults(io, start as u64, end - start).await?;
    if !is_there() {
        return Ok(false);
    }
    blocks[..around.len()].copy_from_slice(&around);
    blocks[run.position as usize - start..][..bytes.len()].copy_from_slice(bytes);
    with_active(log, &segment, |active| active.on_rewritten(run.position, bytes));
    file.write_at(start as u64, Buffer::copy_of(&blocks).freeze()).await?;
    if length < end as u64 {
        file.truncate(length.max(run.end_position())).await?;
    }
    file.sync().await?;
    log.borrow_mut().repairs += 1;
    Ok(true)
}

fn with_active<T>(log: &SharedLog, segment: &Segment, act: impl FnOnce(&mut ActiveSegment) -> T) -> Option<T> {
    log.borrow_mut().segments.active.as_deref_mut().filter(|active| active.segment.name() == segment.name()).map(act)
}
