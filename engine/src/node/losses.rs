//! Startup checks for missing journals, checkpoints or data directories, and for an outdated metadata log.
//!
//! The checks are read-only, so `corelog log verify` can report the same findings.
//!
//! Invariant: startup proceeds without any of these only if the operator accepts the loss, because the data might still
//! be restorable.

use std::io;
use std::path::{Path, PathBuf};

use super::data_dir::{find_metadata, journals_dir, refuse_older_directories};
use super::meta_properties::Directories;
use super::strays::Survey;
use super::{StartError, identity};
use crate::io::Io;
use crate::log::PartitionId;
use crate::log::recovery::{Recovered, RecoveredLog};
use crate::metadata::MetadataImage;
use crate::quorum::METADATA_DIRECTORY;

/// The result of the startup checks for missing data.
pub(super) struct Losses {
    /// True if a journal may be missing.
    pub lacks_journals: bool,
    /// The error with which startup fails unless `--accept-loss` is given.
    pub refusal: Result<(), StartError>,
}

impl Losses {
    /// Runs the checks for the node whose metadata log is in `data_dir`.
    pub(super) fn of(data_dir: &Path, node_id: i32, directories: &Directories, survey: &Survey<'_>) -> Losses {
        let (recovered, image) = (survey.recovered, survey.image);
        // Expect one journal per shard of the broker's last registration. Older builds did not maintain the count in
        // `meta.properties`, and may have removed journals since it was written.
        let is_alone = image.voters.is_empty();
        let registered = image.brokers.get(&node_id).map_or(0, |broker| broker.shards as usize);
        // In a cluster, the registration may already be that of this startup, and topics may predate the node's first
        // startup.
        let registered = if is_alone { registered } else { directories.journals };
        let is_there =
            |number| recovered.journals.iter().any(|journal| journal.number == number && journal.has_checkpoint);
        let lost_journal = (0..directories.journals.min(registered)).find(|number| !is_there(*number));
        let lacks_journals = lost_journal.is_some() || directories.journals == 0 && !(0..registered).all(is_there);
        let may_lack_journals =
            lacks_journals || directories.is_left_out_too_early() || !(0..directories.journals).all(is_there);
        let refusal = refuse_lost_journals(&journals_dir(data_dir), recovered, is_alone && !image.topics.is_empty())
            .and_then(|()| if is_alone { refuse_older_metadata(data_dir, recovered, image) } else { Ok(()) })
            .and_then(|()| refuse_missing_directory(&directories.missing, survey.lost(), may_lack_journals))
            .and_then(|()| refuse_lost_journal(lost_journal));
        Losses { lacks_journals, refusal }
    }
}

/// Runs the startup checks without modifying anything, and returns one message per problem found.
///
/// # Errors
/// If the data directories cannot be listed.
pub(crate) async fn foresee(
    io: &Io,
    data_dirs: &[PathBuf],
    recovered: &Recovered,
    image: &MetadataImage,
) -> io::Result<Vec<String>> {
    let (mut found, mut node_id) = (Vec::new(), None);
    let damaged = |path: PathBuf| format!("{} is corrupt or missing; the next startup will rewrite it", path.display());
    for data_dir in data_dirs {
        match identity::node_of(io, data_dir).await {
            Some(said) => node_id = Some(said),
            None => found.push(damaged(data_dir.join(identity::NAME))),
        }
    }
    let Some(node_id) = node_id.or(image.brokers.keys().next().copied()) else { return Ok(found) };
    let survey = Survey::new(io, data_dirs, recovered, image).await?;
    let refusal = async {
        let directories = Directories::look(io, data_dirs, &image.cluster_id, node_id).await?;
        found.extend(directories.unsaid(data_dirs).map(damaged));
        refuse_older_directories(io, &directories.older).await?;
        Losses::of(find_metadata(io, data_dirs).await?, node_id, &directories, &survey).refusal
    };
    let refusal = refusal.await.err();
    found.extend(refusal.map(|refusal| format!("startup would fail: {refusal}")));
    Ok(found)
}

/// Fails if topics exist but no journal has a checkpoint, because the topics' latest records were in the journals.
fn refuse_lost_journals(root: &Path, recovered: &Recovered, has_had_topics: bool) -> Result<(), StartError> {
    if recovered.lacks_checkpoints() && has_had_topics {
        let what = "holds no checkpoint although topics exist; restore its latest state, or restore the whole data \
             directory to one point in time. With --accept-loss, partitions that have no segment files yet are \
             recreated empty";
        return Err(StartError(format!("{} {what}", root.display())));
    }
    Ok(())
}

/// Fails if a journal (which holds the undrained records) or its checkpoint (which lists the segments) is missing.
fn refuse_lost_journal(lost: Option<usize>) -> Result<(), StartError> {
    let Some(number) = lost else { return Ok(()) };
    Err(StartError(format!(
        "@journal/{number} is missing or has no checkpoint, so the state of some partitions is unknown; \
         restore it, restore the whole data directory to one point in time, or start with --accept-loss if \
         losing their records is acceptable"
    )))
}

/// Fails if the journals have records of topics unknown to the metadata log, which must then be an older copy. Starting
/// would discard those records.
fn refuse_older_metadata(data_dir: &Path, recovered: &Recovered, image: &MetadataImage) -> Result<(), StartError> {
    let is_unknown = |(id, log): &(&PartitionId, &RecoveredLog)| {
        let holds_records = !log.pieces.is_empty() || !log.record.segments.is_empty();
        holds_records && !image.has_partition(id.topic_id, id.partition) && !image.deleted.contains(&id.topic_id)
    };
    let unknown = recovered.logs.iter().filter(is_unknown).count();
    if unknown == 0 || !image.knows_all_deletions() {
        return Ok(());
    }
    Err(StartError(format!(
        "{} is an older copy: the journals hold records of {unknown} partitions that it does not list; \
         restore the latest metadata log, or start with --accept-loss if losing these records is acceptable",
        data_dir.join(METADATA_DIRECTORY).display()
    )))
}

/// Fails if a previously used data directory was omitted or replaced by another disk, and partitions or journals are
/// missing as a result.
fn refuse_missing_directory(missing: &[String], lost: usize, lacks_journals: bool) -> Result<(), StartError> {
    let Some(first) = missing.first() else { return Ok(()) };
    if lost == 0 && !lacks_journals {
        tracing::info!(missing = missing.join(", "), "previously used data directories are no longer configured; no data is missing");
        return Ok(());
    }
    let what =
        if lost > 0 { format!("the files of at least {lost} partitions are") } else { "a journal may be".to_owned() };
    Err(StartError(format!(
        "the data directory {first} is no longer configured or its disk was replaced, and {what} missing; \
         add it with --data-dir, or start with --accept-loss if its contents are lost"
    )))
}
