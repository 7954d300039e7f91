//! Startup checks for missing journals, checkpoints or data directories, and for an outdated metadata log.
//!
//! The checks are read-only, so `corelog log verify` can report the same findings.
//!
//! Invariant: startup proceeds without any of these only if other brokers have every affected partition, or if the
//! operator accepts the loss. Otherwise the data might still be restorable.

use std::io;
use std::path::{Path, PathBuf};

use engine_control::quorum::METADATA_DIRECTORY;
use engine_metadata::MetadataImage;
use engine_runtime::io::Io;
use engine_storage::log::PartitionId;
use engine_storage::log::recovery::{Recovered, RecoveredLog};

use super::data_dir::{check_stale_directories, find_metadata, journals_dir};
use super::meta_properties::Directories;
use super::strays::{DirScan, LostJournals};
use super::{NodeConfig, StartError, identity, journal_dir};

/// The result of the startup checks for missing data.
pub(super) struct Losses {
    /// True if one of the shards' journals (write-ahead logs) may be missing from the data directories.
    journals_missing: bool,
    /// Like `journals_missing`, but also true if an interrupted startup may have left a journal in a missing directory.
    journals_may_be_missing: bool,
    /// The outcome of the checks for missing data. An error stops startup unless [`Losses::resolve`] overrides it.
    startup_check: Result<(), StartError>,
}

/// The way in which startup continues after the checks for missing data.
pub(super) struct Resolution {
    /// The handling of partition directories that no journal lists.
    pub journals: LostJournals,
    /// True if any partition that recovery did not find may have lost records.
    pub suspects_unknown_logs: bool,
    /// The number of replicas that are lost and will be copied from other brokers.
    pub replicas_to_copy: usize,
}

impl Losses {
    /// Checks at startup for missing journals, checkpoints or data directories, and for an outdated metadata log.
    /// `data_dir` is the data directory that holds the metadata log.
    pub(super) fn detect(data_dir: &Path, node_id: i32, directories: &Directories, survey: &DirScan<'_>) -> Losses {
        let (recovered, image) = (survey.recovered, survey.image);
        // Expect one journal per shard of the broker's last registration. The count in `meta.properties` is too high
        // if that file is an older copy.
        let is_single_node = image.is_single_node();
        let registered = image.brokers.get(&node_id).map_or(0, |broker| broker.shards as usize);
        // In a cluster, the registration may already be that of this startup, and topics may predate the node's first
        // startup.
        let registered = if is_single_node { registered } else { directories.journals };
        let exists =
            |number| recovered.journals.iter().any(|journal| journal.number == number && journal.has_checkpoint);
        let lost_journal = (0..directories.journals.min(registered)).find(|number| !exists(*number));
        let journals_missing = lost_journal.is_some() || directories.journals == 0 && !(0..registered).all(exists);
        let journals_may_be_missing =
            journals_missing || directories.is_omitted_during_recovery() || !(0..directories.journals).all(exists);
        let startup_check =
            check_any_checkpoint(&journals_dir(data_dir), recovered, is_single_node && !image.topics.is_empty())
                .and_then(|()| if is_single_node { check_stale_metadata(data_dir, recovered, image) } else { Ok(()) })
                .and_then(|()| check_missing_directory(&directories.missing, survey.lost(), journals_may_be_missing))
                .and_then(|()| check_lost_journal(lost_journal));
        Losses { journals_missing, journals_may_be_missing, startup_check }
    }

    /// Decides whether startup may continue.
    ///
    /// In a cluster, a loss needs no consent if every affected partition has an electable replica on another broker. A
    /// directory that is no longer configured does need it, because it was probably left out by mistake. Several
    /// brokers can pass this check at once, so the controller repeats it at registration.
    ///
    /// # Errors
    /// If data is missing, and neither other brokers nor `--accept-loss` make up for it.
    pub(super) fn resolve(
        self,
        config: &NodeConfig,
        directories: &Directories,
        scan: &DirScan<'_>,
    ) -> Result<Resolution, StartError> {
        let if_missing = |journals| if self.journals_missing { journals } else { LostJournals::None };
        let error = match self.startup_check {
            _ if config.accept_loss => {
                let journals = if_missing(LostJournals::Accepted);
                return Ok(Resolution { journals, suspects_unknown_logs: true, replicas_to_copy: 0 });
            }
            Ok(()) => {
                let journals = if_missing(LostJournals::ToBeRestored);
                return Ok(Resolution { journals, suspects_unknown_logs: false, replicas_to_copy: 0 });
            }
            Err(error) => error,
        };
        let is_configured = |path: &String| config.data_dirs.iter().any(|dir| dir == Path::new(path));
        if config.cluster.is_none() || !directories.missing.iter().all(is_configured) {
            return Err(error);
        }
        let (own, without_files, mut replicas_to_copy) = (config.node_id, scan.lost_ids(), 0);
        for topic in scan.image.topics.values() {
            for (partition, state) in (0..).zip(&topic.partitions).filter(|(_, state)| state.replicas.contains(&own)) {
                let id = PartitionId { topic_id: topic.id, partition };
                let is_unknown = !scan.recovered.logs.contains_key(&id) || scan.recovered.may_have_lost_segments_of(id);
                if !(without_files.contains(&id) || self.journals_may_be_missing && is_unknown) {
                    continue;
                }
                if state.electable().all(|replica| replica == own) {
                    return Err(StartError::Failed(format!(
                        "partition {}-{partition} has no in-sync replica on another broker, so this broker cannot copy \
                         its missing data: {error}",
                        topic.name
                    )));
                }
                replicas_to_copy += 1;
            }
        }
        let (journals, suspects_unknown_logs) =
            (LostJournals::Replicated { node_id: own }, self.journals_may_be_missing);
        Ok(Resolution {
            journals: if suspects_unknown_logs { journals } else { LostJournals::None },
            suspects_unknown_logs,
            replicas_to_copy,
        })
    }
}

/// Runs the startup checks without modifying anything, and returns one message per problem found.
///
/// # Errors
/// If the data directories cannot be listed.
pub(crate) async fn dry_run_startup_checks(
    io: &Io,
    data_dirs: &[PathBuf],
    recovered: &Recovered,
    image: &MetadataImage,
) -> io::Result<Vec<String>> {
    let separate = journal_dir::locate(io, data_dirs).await?;
    let data_dirs: &[PathBuf] =
        &data_dirs.iter().filter(|dir| Some(*dir) != separate.as_ref()).cloned().collect::<Vec<_>>();
    let (mut found, mut node_id) = (Vec::new(), None);
    let corrupt =
        |path: PathBuf| format!("file {} is corrupt or missing; the next startup will rewrite it", path.display());
    for data_dir in data_dirs {
        match identity::node_of(io, data_dir).await {
            Some(owner) => node_id = Some(owner),
            None => found.push(corrupt(data_dir.join(identity::NAME))),
        }
    }
    let Some(node_id) = node_id.or(image.brokers.keys().next().copied()) else { return Ok(found) };
    let survey = DirScan::new(io, data_dirs, recovered, image).await?;
    let startup_check = async {
        let directories = Directories::load(io, data_dirs, &image.instance_id, node_id).await?;
        found.extend(directories.unreadable(data_dirs).map(corrupt));
        check_stale_directories(io, &directories.stale).await?;
        let data_dir = find_metadata(io, data_dirs, None).await?;
        journal_dir::check(io, data_dir, separate.as_deref(), false).await?;
        Losses::detect(data_dir, node_id, &directories, &survey).startup_check
    };
    let startup_check = startup_check.await.err();
    found.extend(startup_check.map(|startup_check| format!("startup would fail: {startup_check}")));
    Ok(found)
}

/// Fails if all journals (write-ahead logs) were lost, and with them any records not yet written to segments. The
/// evidence is that topics exist but no journal checkpoint was found.
fn check_any_checkpoint(root: &Path, recovered: &Recovered, has_had_topics: bool) -> Result<(), StartError> {
    if recovered.has_no_checkpoints() && has_had_topics {
        return Err(StartError::Failed(format!(
            "the journal (write-ahead log) directory {} holds no checkpoint, the file that lists each partition's \
             segments. Topics exist, so this file was lost. Restore the latest state of this directory, or restore \
             the whole data directory to one point in time. If you start with --accept-loss instead, partitions that \
             have no segment files yet are recreated empty",
            root.display()
        )));
    }
    Ok(())
}

/// Fails startup if one of the broker's journals (write-ahead logs) is missing or has no checkpoint. `lost` is that
/// journal's number, or `None` if there is no such journal.
///
/// Recovery needs both: the journal holds the records not yet in segments, and its checkpoint lists the segments.
fn check_lost_journal(lost: Option<usize>) -> Result<(), StartError> {
    let Some(number) = lost else { return Ok(()) };
    Err(StartError::Failed(format!(
        "the write-ahead log directory @journal/{number} is missing or has no checkpoint (the file that lists each \
         partition's segments). Some partitions cannot be recovered without it. Restore that directory, or restore \
         the whole data directory to one point in time. If losing their records is acceptable, start with \
         --accept-loss"
    )))
}

/// Fails if the metadata log is an outdated copy. The evidence is that the journals hold records of topics that the
/// metadata log does not know. Starting would discard those records.
fn check_stale_metadata(data_dir: &Path, recovered: &Recovered, image: &MetadataImage) -> Result<(), StartError> {
    let is_unknown = |(id, log): &(&PartitionId, &RecoveredLog)| {
        let holds_records = !log.steps.is_empty() || !log.record.segments.is_empty();
        holds_records && !image.has_partition(id.topic_id, id.partition) && !image.deleted.contains(&id.topic_id)
    };
    let unknown = recovered.logs.iter().filter(is_unknown).count();
    if unknown == 0 || !image.knows_all_deletions() {
        return Ok(());
    }
    Err(StartError::Failed(format!(
        "the metadata log in {} is an older copy: this broker stores records of {unknown} partitions that the \
         metadata log does not list. Restore the latest metadata log, or start with --accept-loss if losing these \
         records is acceptable",
        data_dir.join(METADATA_DIRECTORY).display()
    )))
}

/// Fails startup if data was lost along with a data directory.
///
/// `missing` lists the directories that are no longer configured or whose disk was replaced. That is an error only if
/// `lost`, the number of missing partitions, is nonzero or `journals_missing` is set.
fn check_missing_directory(missing: &[String], lost: usize, journals_missing: bool) -> Result<(), StartError> {
    let Some(first) = missing.first() else { return Ok(()) };
    if lost == 0 && !journals_missing {
        tracing::info!(
            missing = missing.join(", "),
            "previously used data directories are empty or no longer configured; they held no partition that this \
             broker knows of"
        );
        return Ok(());
    }
    let error = match lost {
        0 => format!(
            "the data directory {first} is no longer configured or its disk was replaced, and a journal may be missing"
        ),
        _ => format!(
            "the data directory {first} is no longer configured or its disk was replaced, and the files of at least \
             {lost} partitions are missing"
        ),
    };
    Err(StartError::Failed(error).with_remedy(
        "mount the disk or add the directory with --data-dir, or start with --accept-loss if its contents are lost",
    ))
}
