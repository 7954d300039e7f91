//! What is missing in data directories as a whole: journals, checkpoints, disks, the newest metadata.
//!
//! The invariant: a start goes on without any of these only if the operator accepts the loss, for it could still be restored.
//! Nothing here writes, so that `corelog log verify` tells the same.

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

/// See the module.
pub(super) struct Losses {
    /// Whether a journal may be missing.
    pub lacks_journals: bool,
    /// What a start says that does not accept them.
    pub refusal: Result<(), StartError>,
}

impl Losses {
    /// Of the node whose metadata log is in `data_dir`.
    pub(super) fn of(data_dir: &Path, node_id: i32, directories: &Directories, survey: &Survey<'_>) -> Losses {
        let (recovered, image) = (survey.recovered, survey.image);
        // As many as the broker had cores when it registered last. An older build did not count them, and may have removed some
        // since they were counted.
        let is_alone = image.voters.is_empty();
        let registered = image.brokers.get(&node_id).map_or(0, |broker| broker.shards as usize);
        // A node of a cluster has just registered. The topics may be older than its first start.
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

/// What a start would say of data directories in which it finds that, a sentence for each thing that is not as it was written.
///
/// # Errors
/// If they cannot be looked through.
pub(crate) async fn foresee(
    io: &Io,
    data_dirs: &[PathBuf],
    recovered: &Recovered,
    image: &MetadataImage,
) -> io::Result<Vec<String>> {
    let (mut found, mut node_id) = (Vec::new(), None);
    let damaged = |path: PathBuf| format!("{} is damaged or missing; the next start writes it anew", path.display());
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
    found.extend(refusal.map(|refusal| format!("a start is refused: {refusal}")));
    Ok(found)
}

/// Topics without any checkpoint: their newest records were in the journals.
fn refuse_lost_journals(root: &Path, recovered: &Recovered, has_had_topics: bool) -> Result<(), StartError> {
    if recovered.lacks_checkpoints() && has_had_topics {
        let what = "holds no checkpoint, but there are topics; restore its newest state, or the whole data directory as it \
                    was at one moment. With --accept-loss those begin anew that have no files yet";
        return Err(StartError(format!("{} {what}", root.display())));
    }
    Ok(())
}

/// One journal is not there, with all that was in no segment yet; or its checkpoint, which says what is in segments.
fn refuse_lost_journal(lost: Option<usize>) -> Result<(), StartError> {
    let Some(number) = lost else { return Ok(()) };
    Err(StartError(format!(
        "@journal/{number} is missing, or its checkpoint is, and with it what is known of some partitions; restore it, or the whole \
         data directory as it was at one moment, or start with --accept-loss if their records may be lost"
    )))
}

/// Records of topics that the metadata log has never heard of: it is an older copy. To start with it would give up what the
/// journals hold of them.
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
        "{} is an older copy: the journals hold records of {unknown} partitions that it does not know; restore the newest \
         one, or start with --accept-loss if these records may be lost",
        data_dir.join(METADATA_DIRECTORY).display()
    )))
}

/// A data directory that is not given, or in whose place is another disk, while partitions or journals are nowhere else.
fn refuse_missing_directory(missing: &[String], lost: usize, lacks_journals: bool) -> Result<(), StartError> {
    let Some(first) = missing.first() else { return Ok(()) };
    if lost == 0 && !lacks_journals {
        tracing::info!(missing = missing.join(", "), "data directories are no longer used, and nothing is missing");
        return Ok(());
    }
    let what =
        if lost > 0 { format!("the files of {lost} partitions or more are") } else { "a journal may be".to_owned() };
    Err(StartError(format!(
        "the data directory {first} is not given, or there is another disk in its place, and {what} nowhere else; give it \
         with a --data-dir of its own, or start with --accept-loss if what it held is lost"
    )))
}
