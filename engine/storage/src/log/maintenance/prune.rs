//! Removes orphan segment files: files in a partition directory that the log no longer lists.
//!
//! Deletion order: the new log start offset becomes durable, the log drops the segments below it, a checkpoint records
//! that, and only then are the files removed. A crash before the last step, or between creating a segment and
//! checkpointing it, leaves orphans that are removed after the next startup. This module does not decide where a log
//! starts.
//!
//! The log remembers the names of the segments that it has dropped, so its directory is listed only now and then.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use engine_runtime::io::{Instant, Io};

use super::truncation;
use crate::log::partition::activity::Activity;
use crate::log::partition::directory::{self, PartitionMetadataFile};
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::partition::{Log, SharedLog};
use crate::log::segment::SegmentName;
use crate::log::segment::trash::Trash;

/// Removes orphan files: the files of segments that are no longer part of the log. Returns true if none remain.
///
/// Removes nothing in either of these cases:
///
/// - The last checkpoint, from which the log would be recovered after a crash, still lists those segments.
/// - The log's segments are being drained or compacted.
///
/// Segment writes and checkpoints are blocked while this runs, so it stops early at the deadline `until`. The caller
/// must wake the blocked tasks afterwards.
///
/// # Errors
/// If the directory cannot be listed or a file cannot be removed.
pub(crate) async fn remove_orphan_files(
    io: &Io,
    trash: &Trash,
    log: &SharedLog,
    slots: &OpenFileSlots,
    until: Instant,
) -> io::Result<bool> {
    directory::check_ownership(io, log).await?;
    let may_have_dir = log.borrow().may_have_dir();
    if !may_have_dir || !directory::is_owned_by_log(io, log).await? {
        return Ok(true);
    }
    // Block segment creation, and also topic deletion, after which another topic could reuse the directory name. A log
    // that bypasses the journal is written continuously and releases its files only to a task that waits for them.
    let try_lock = || {
        let guard = Log::try_begin(log, Activity::Prune);
        let will_release = log.borrow().bypass.is_active() && !log.borrow().activities.is_running(Activity::Compact);
        (guard.is_some() || !will_release).then_some(guard)
    };
    let guard = slots.finished().wait_until(try_lock).await;
    if log.borrow().is_deleted() {
        return Ok(true);
    }
    if guard.is_none() || !log.borrow().are_removals_checkpointed() {
        return Ok(false);
    }
    match remove_obsolete(io, trash, log, until).await {
        Ok(true) => truncation::remove_excess(io, log).await.map(|()| true),
        Ok(false) => Ok(false),
        Err(error) => {
            log.borrow_mut().obsolete_segments().request_listing();
            Err(error)
        }
    }
}

/// Removes the files of the segments that the log does not have now. No durable checkpoint may list such a segment.
async fn remove_obsolete(io: &Io, trash: &Trash, log: &SharedLog, until: Instant) -> io::Result<bool> {
    let dir = log.borrow().dir().clone();
    let count = log.borrow().segments().len();
    let names = log.borrow_mut().obsolete_segments().take(count);
    // The names are compared before the first wait, because retention may drop more segments during it.
    let mut orphans = match names {
        Some(mut names) => {
            names.retain(|name| !log.borrow().has_segment(*name));
            let files = names.iter().flat_map(|name| directory::SEGMENT_FILES.map(|extension| name.file(extension)));
            if_owned(io, &dir, log, files.rev().collect()).await?
        }
        None => {
            let known: Vec<SegmentName> = log.borrow().segments().iter().map(|segment| segment.name()).collect();
            orphan_files(io, &dir, log, |name| known.binary_search(&name).is_ok()).await?
        }
    };
    if orphans.is_empty() {
        return Ok(true);
    }
    while let Some(name) = orphans.pop() {
        match trash.remove_file(io, &dir.join(name)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            removed => removed?,
        }
        if io.now() >= until {
            break;
        }
    }
    let left = BTreeSet::from_iter(orphans.iter().filter_map(|name| directory::segment_of(name)));
    log.borrow_mut().obsolete_segments().put_back(left);
    io.sync_dir(&dir).await.map(|()| orphans.is_empty())
}

/// Lists the segment files in `dir` that the log no longer uses: those for which `is_known` returns false. The list is
/// empty if the directory belongs to a partition other than that of `log`.
pub(super) async fn orphan_files(
    io: &Io,
    dir: &Path,
    log: &SharedLog,
    is_known: impl Fn(SegmentName) -> bool,
) -> io::Result<Vec<String>> {
    let names = io.read_dir(dir).await?.into_iter().map(|entry| entry.name);
    let orphans = names.filter(|name| directory::segment_of(name).is_some_and(|name| !is_known(name)));
    if_owned(io, dir, log, orphans.collect()).await
}

/// Returns `orphans`, or nothing if the directory belongs to a partition other than that of `log`.
async fn if_owned(io: &Io, dir: &Path, log: &SharedLog, orphans: Vec<String>) -> io::Result<Vec<String>> {
    let id = log.borrow().id;
    if !orphans.is_empty() && PartitionMetadataFile::read(io, dir).await?.belongs_to_other(id) {
        tracing::warn!(
            partition = %log.borrow().name,
            "not deleting unused segment files in directory {}: its partition.metadata file says that the directory \
             belongs to another partition. Check whether the directory was copied or renamed by hand",
            dir.display()
        );
        return Ok(Vec::new());
    }
    Ok(orphans)
}
