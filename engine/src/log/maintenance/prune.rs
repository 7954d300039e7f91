//! Removing the files of segments that a log does not have.
//!
//! Order: the log's start is durable, then the log forgets the segments before it, then a checkpoint says so durably, and
//! only then do their files go. A crash between the last two, or between the making of a segment and the checkpoint that
//! names it, leaves files that nobody knows: they go after the next start. It does not decide where a log starts.

use std::io;
use std::path::Path;

use super::truncation;
use crate::io::{Instant, Io};
use crate::log::PartitionId;
use crate::log::partition::activity::Activity;
use crate::log::partition::directory::{self, Label};
use crate::log::partition::{Log, SharedLog};
use crate::log::segment::{Segment, SegmentName};

/// Removes the files of segments that the log does not have. Gives whether all are gone: none goes while the durable
/// checkpoint still names them, or while the log is drained or compacted. Drains and checkpoints wait meanwhile, so it ends with
/// the first file that goes after `until`. The caller tells those who wait when this is over.
///
/// # Errors
/// If the directory cannot be read or a file not be removed.
pub(crate) async fn remove_unknown_files(io: &Io, log: &SharedLog, until: Instant) -> io::Result<bool> {
    directory::check(io, log).await?;
    let may_have_dir = log.borrow().may_have_dir();
    if !may_have_dir || !directory::is_logs_own(io, log).await? {
        return Ok(true);
    }
    if log.borrow().is_deleted() {
        return Ok(true);
    }
    if !log.borrow().is_as_checkpointed() {
        return Ok(false);
    }
    // Nobody makes a segment meanwhile, and whoever deletes the topic waits: its name may be another topic's then.
    let Some(_guard) = Log::try_begin(log, Activity::Prune) else { return Ok(false) };
    let (dir, id, known) = {
        let log = log.borrow();
        let known: Vec<SegmentName> = log.segments().iter().map(Segment::name).collect();
        (log.dir().clone(), log.id, known)
    };
    match remove_all_but(io, &dir, id, &known, until).await {
        Ok(true) => truncation::remove_excess(io, log).await.map(|()| true),
        unfinished => unfinished,
    }
}

async fn remove_all_but(
    io: &Io,
    dir: &Path,
    id: PartitionId,
    known: &[SegmentName],
    until: Instant,
) -> io::Result<bool> {
    let mut unknown = unknown_files(io, dir, id, |name| known.binary_search(&name).is_ok()).await?;
    if unknown.is_empty() {
        return Ok(true);
    }
    while let Some(name) = unknown.pop() {
        io.remove_file(&dir.join(name)).await?;
        if io.now() >= until {
            break;
        }
    }
    io.sync_dir(dir).await.map(|()| unknown.is_empty())
}

/// The names of files in `dir` that are of segments which are not known; none if the directory is another partition's.
pub(super) async fn unknown_files(
    io: &Io,
    dir: &Path,
    id: PartitionId,
    is_known: impl Fn(SegmentName) -> bool,
) -> io::Result<Vec<String>> {
    let names = io.read_dir(dir).await?.into_iter().map(|entry| entry.name);
    let unknown: Vec<_> =
        names.filter(|name| directory::segment_of(name).is_some_and(|name| !is_known(name))).collect();
    if !unknown.is_empty() && Label::of(io, dir).await?.is_of_another(id) {
        tracing::warn!(partition = %id, "{} names another partition in its partition.metadata: no file there is removed until it names this one", dir.display());
        return Ok(Vec::new());
    }
    Ok(unknown)
}
