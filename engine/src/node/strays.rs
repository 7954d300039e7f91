//! Scans the data directories at startup, locates each partition's directory, and removes strays: directories that no
//! topic owns.
//!
//! The metadata log is authoritative for topics, and a directory identifies its partition in `partition.metadata`. A
//! topic's absence from the metadata log proves nothing, because the log may be an older copy. A directory that cannot
//! be identified or removed is kept and logged, and startup continues.
//!
//! Invariant: a directory is removed as a stray only if it has a name that the broker has given it, and either the
//! metadata log records its topic's deletion or it contains only log files without records. A replica's directory is
//! also removed if its journal is lost and another broker has all of its committed records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use engine_metadata::image::MetadataImage;
use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::fault::retry_on_exhaustion;
use engine_runtime::io::{Io, OpenMode};
use engine_storage::log::PartitionId;
use engine_storage::log::maintenance::relocation::parse_staging_name;
use engine_storage::log::partition::directory::{
    self, DirContents, PartitionMetadataFile, fallback_name, parse_fallback_name,
};
use engine_storage::log::recovery::{Recovered, RecoveredLog, ReplayStep};
use engine_storage::log::segment::trash::Trash;
use engine_storage::log::segment::{Segment, SegmentName};
use engine_storage::shard::disk::removal::{PENDING_DELETE_PREFIX, delete_renamed, remove_partition_dir};
use engine_storage::shard::partition::data_dirs::FoundDir;
use wire::protocol::Uuid;

use super::data_dir::quarantine_dir;

/// The partition or topic that a directory belongs to.
enum Owner {
    /// A partition that exists in the metadata.
    Known(PartitionId),
    /// The directory belongs to a partition that is not in the cluster metadata. Holds the topic id found for the
    /// directory.
    UnknownTopic(Uuid),
    /// Neither the directory's name nor its contents identify a topic.
    Unidentified,
}

/// The startup action for a subdirectory of a data directory that none of the recovered partition logs refers to.
enum Disposition {
    Keep,
    /// Keep the directory and log this reason.
    KeepAndWarn(String),
    Delete(String),
    /// Delete the directory. An earlier run renamed it for deletion but did not finish.
    FinishDelete,
    /// Keep the directory and use it as the log directory of the given partition.
    Partition(PartitionId),
    /// The directory is a partial copy of the given partition, left by an interrupted move between data directories.
    MoveCopy(PartitionId),
    /// The directory holds records of the given partition that recovery does not know about. The journal (write-ahead
    /// log) or its checkpoint should list them, but neither does.
    NotInJournal(PartitionId),
}

/// Whether startup found that journals (write-ahead logs) or their checkpoints may be missing, and if so, whether the
/// operator accepts the data loss.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LostJournals {
    None,
    ToBeRestored,
    /// Journals may be missing, and the operator has chosen to start anyway with `--accept-loss`.
    Accepted,
    /// Journals may be missing, and the broker `node_id`, which is this one, copies the affected partitions again.
    Replicated {
        node_id: i32,
    },
}

/// One of two directories found for the same partition, for example after a crash during a move between disks.
///
/// The fields decide which of the two is newer: the one with more of the partition's segments or, on a tie, the one
/// with the higher `moves` counter.
struct DuplicateDir {
    /// The segments that recovery expects the partition to have and that are present in this directory. None are
    /// missing unless files were changed outside the broker.
    segments: BTreeSet<SegmentName>,
    moves: u32,
}

/// The partition locations found by the startup scan.
#[derive(Debug, Clone, Default)]
pub(super) struct PartitionLocations {
    /// Where each partition's directory was found. A partition has no entry if its location is implied: there is only
    /// one data directory, and the name is the usual `<topic>-<partition>`.
    pub found: BTreeMap<PartitionId, FoundDir>,
    /// Partitions that start again with an empty log in a new directory. Their old directory still holds records, but
    /// cannot be used, because neither the write-ahead journal nor its checkpoint lists those records.
    pub recreated: BTreeSet<PartitionId>,
    /// Partitions whose move to another data directory was interrupted, each with the index of the destination
    /// directory.
    pub moves: Vec<(PartitionId, usize)>,
}

impl PartitionLocations {
    /// Returns the directory locations of only those partitions that pass `is_own`.
    pub(super) fn filtered(&self, is_own: impl Fn(PartitionId) -> bool) -> PartitionLocations {
        let is_own = |id: &PartitionId| is_own(*id);
        PartitionLocations {
            found: self.found.iter().filter(|(id, _)| is_own(id)).map(|(id, found)| (*id, *found)).collect(),
            recreated: self.recreated.iter().copied().filter(is_own).collect(),
            moves: self.moves.iter().copied().filter(|(id, _)| is_own(id)).collect(),
        }
    }
}

/// The startup scan of the data directories. Compares the partition directories found on disk with the recovered logs
/// and the cluster metadata.
pub(super) struct DirScan<'a> {
    io: &'a Io,
    data_dirs: &'a [PathBuf],
    /// The state recovered from journals and checkpoints.
    pub recovered: &'a Recovered,
    /// The current metadata image.
    pub image: &'a MetadataImage,
    /// The subdirectory names of each data directory.
    entries: Vec<Vec<String>>,
    /// The names of the partition directories that should exist, because the recovered logs have segment files in them.
    /// Sorted by name.
    known: Vec<(String, PartitionId)>,
}

impl<'a> DirScan<'a> {
    /// Lists the data directories.
    ///
    /// # Errors
    /// If a data directory cannot be read.
    pub(super) async fn new(
        io: &'a Io,
        data_dirs: &'a [PathBuf],
        recovered: &'a Recovered,
        image: &'a MetadataImage,
    ) -> io::Result<DirScan<'a>> {
        let (mut entries, mut others) = (Vec::with_capacity(data_dirs.len()), BTreeSet::new());
        for data_dir in data_dirs {
            let found = io.read_dir(data_dir).await?;
            others.append(&mut directory::fallback_partitions(&found));
            entries.push(found.into_iter().filter(|entry| entry.is_dir).map(|entry| entry.name).collect());
        }
        let known = names_with_files(recovered, image, &others);
        Ok(DirScan { io, data_dirs, recovered, image, entries, known })
    }

    fn known(&self, directory: &str) -> Option<PartitionId> {
        let at = self.known.binary_search_by(|(name, _)| name.as_str().cmp(directory));
        at.ok().map(|at| self.known[at].1)
    }

    /// Returns the number of partitions that should have a directory on disk, but for which none was found.
    pub(super) fn lost(&self) -> usize {
        self.lost_ids().len()
    }

    /// Returns the partitions that should have a directory on disk, but for which none was found.
    pub(super) fn lost_ids(&self) -> BTreeSet<PartitionId> {
        let present: BTreeSet<_> =
            self.entries.iter().flatten().filter_map(|directory| self.known(directory)).collect();
        self.known.iter().map(|(_, id)| *id).filter(|id| !present.contains(id)).collect()
    }

    /// Removes stray directories at startup, and returns where each partition is stored. Strays are left behind by
    /// deleted topics and by interrupted deletions or moves.
    ///
    /// Journal corruption can leave a directory with records that no journal lists. Such a directory is kept untouched,
    /// and its partition starts a new log in another one.
    ///
    /// # Errors
    /// - A directory holds such unlisted records, and `journals` says that the operator must first restore missing
    ///   journals.
    /// - A partition has two directories, and it is unclear which one to use.
    pub(super) async fn remove_strays(&self, journals: LostJournals) -> io::Result<PartitionLocations> {
        let (mut locations, lost) = (PartitionLocations::default(), self.lost());
        if lost > 0 {
            tracing::error!(
                partitions = lost,
                "some partition directories are missing from the data directories, so their records may be lost on \
                 this broker; run `corelog log verify` to list them"
            );
        }
        let numbered = self.entries.iter().enumerate();
        let all = numbered.flat_map(|(number, names)| names.iter().map(move |name| (number, name)));
        // A directory with the fallback name supersedes the one with the usual name, so it must be settled first.
        let (fallbacks, others): (Vec<_>, Vec<_>) = all.partition(|(_, name)| parse_fallback_name(name).is_some());
        for (number, directory) in fallbacks.into_iter().chain(others) {
            match self.known(directory) {
                Some(id) => self.record_location(&mut locations, id, number, directory).await?,
                None => self.handle_unlisted(&mut locations, number, directory, journals).await?,
            }
        }
        Ok(locations)
    }

    /// Saves the batches that only the journals hold for partitions of which the metadata log has no record, not even a
    /// deletion. Startup is about to recycle the journals, and the metadata log may be an older copy.
    ///
    /// # Errors
    /// If the batches cannot be saved.
    pub(super) async fn quarantine_unknown_logs(&self) -> io::Result<()> {
        let image = self.image;
        let dir = quarantine_dir(&self.data_dirs[0]);
        for (id, log) in &self.recovered.logs {
            if image.has_partition(id.topic_id, id.partition) || image.deleted.contains(&id.topic_id) {
                continue;
            }
            let mut chunks = log.steps.iter().filter_map(|step| match step {
                ReplayStep::Bytes(entry, bytes) => Some((entry.base_offset, bytes)),
                _ => None,
            });
            let Some((base_offset, first)) = chunks.next() else { continue };
            let mut batches = first.to_vec();
            chunks.for_each(|(_, bytes)| batches.extend_from_slice(bytes));
            let path = dir.join(format!("{}-{}-{base_offset:020}.log", id.topic_id, id.partition));
            let mut buffer = Buffer::copy_of(&batches);
            buffer.pad_to_block();
            let file = self.io.open(&path, OpenMode::Create).await?;
            file.write_at(0, buffer.freeze()).await?;
            file.truncate(batches.len() as u64).await?;
            file.sync().await?;
            self.io.sync_dir(&dir).await?;
            tracing::error!(
                path = %path.display(),
                "the journal has records of a partition that the metadata log does not know; the records are saved in \
                 this file and are not served. Delete the file if the topic is no longer needed"
            );
        }
        Ok(())
    }

    /// Returns true if this broker will copy partition `id` from an electable replica, and is not electable itself.
    fn can_copy_again(&self, id: PartitionId, lost: LostJournals) -> bool {
        let LostJournals::Replicated { node_id } = lost else { return false };
        self.image.partition(id.topic_id, id.partition).is_some_and(|state| {
            let is_elsewhere =
                state.electable().next().is_some() && state.electable().all(|replica| replica != node_id);
            state.replicas.contains(&node_id) && is_elsewhere && !self.recovered.logs.contains_key(&id)
        })
    }

    async fn handle_unlisted(
        &self,
        locations: &mut PartitionLocations,
        number: usize,
        directory: &str,
        lost: LostJournals,
    ) -> io::Result<()> {
        let (io, data_dir) = (self.io, &self.data_dirs[number]);
        let dir = data_dir.join(directory);
        let inspect =
            async || classify(io, &dir, directory, self.recovered, self.image, lost != LostJournals::None).await;
        let removed = match retry_on_exhaustion(io, "scanning a partition directory at startup", inspect).await {
            Ok(Disposition::Keep) => return Ok(()),
            Ok(Disposition::Partition(id) | Disposition::NotInJournal(id))
                if self.recovered.implausible.contains(&id) =>
            {
                let kept = self.keep_aside(locations, id, number, directory).await?;
                tracing::error!(
                    "the checkpoint has impossible values for a partition; its files stay in {}, and the partition is \
                     recreated empty in directory {}",
                    kept.display(),
                    fallback_name(id)
                );
                return Ok(());
            }
            Ok(Disposition::Partition(id)) => return self.record_location(locations, id, number, directory).await,
            Ok(Disposition::MoveCopy(id)) => {
                locations.moves.push((id, number));
                return Ok(());
            }
            Ok(Disposition::NotInJournal(id)) if self.can_copy_again(id, lost) => {
                tracing::info!(
                    directory,
                    "removing a replica whose journal is lost; it will be copied from its leader"
                );
                // The directory must be gone, or the new log would find the old segments.
                return remove_partition_dir(io, &Trash::default(), data_dir, &dir).await;
            }
            Ok(Disposition::NotInJournal(id)) => {
                // A crash after the move to the quarantine directory would leave no evidence of the loss.
                let needs_consent = directory == fallback_name(id);
                if lost == LostJournals::ToBeRestored || needs_consent && lost != LostJournals::Accepted {
                    return Err(lost_journal(&dir));
                }
                let kept = self.keep_aside(locations, id, number, directory).await?;
                tracing::error!(
                    directory,
                    "the journal (write-ahead log) is corrupt and has lost the list of this partition's segments; \
                     recreating the partition empty in directory {}. The old files stay in {}, but are not used",
                    fallback_name(id),
                    kept.display()
                );
                locations.recreated.insert(id);
                return Ok(());
            }
            Ok(Disposition::KeepAndWarn(reason)) => {
                tracing::warn!(
                    directory,
                    "startup check for stray partitions: ignoring an unexpected directory: {reason}"
                );
                return Ok(());
            }
            Ok(Disposition::Delete(reason)) => {
                tracing::info!(directory, "removing a stray partition directory: {reason}");
                remove_partition_dir(io, &Trash::default(), data_dir, &dir).await
            }
            Ok(Disposition::FinishDelete) => delete_renamed(io, &Trash::default(), data_dir, &dir).await,
            Err(error) => {
                tracing::warn!(
                    "failed to read the directory {} while checking for stray partitions ({error}); leaving the \
                     directory in place. Check its permissions and the device",
                    dir.display()
                );
                // Go by the name: if it is a partition's, that partition must not be recreated on another disk.
                let unknown = DirContents { has_foreign: true, ..DirContents::default() };
                return match owner_of(directory, &unknown, self.recovered, self.image) {
                    Owner::Known(id) => self.record_location(locations, id, number, directory).await,
                    Owner::UnknownTopic(_) | Owner::Unidentified => Ok(()),
                };
            }
        };
        if let Err(error) = removed {
            tracing::warn!(
                directory,
                "failed to delete a stray partition directory ({error}); will retry at the next startup"
            );
        }
        Ok(())
    }

    /// Keeps the files of a partition that cannot use them, and gives its new log another directory. If the files are
    /// already in that directory, they move to the quarantine directory. Returns the directory that has the files.
    async fn keep_aside(
        &self,
        locations: &mut PartitionLocations,
        id: PartitionId,
        number: usize,
        directory: &str,
    ) -> io::Result<PathBuf> {
        let data_dir = &self.data_dirs[number];
        let other = data_dir.join(fallback_name(id));
        let mut kept = data_dir.join(directory);
        if kept == other {
            kept = quarantine_dir(data_dir).join(format!("{directory}-{:016x}", self.io.random_u64()));
            self.io.rename(&other, &kept).await?;
            self.io.sync_dir(&quarantine_dir(data_dir)).await?;
        }
        if !locations.found.get(&id).is_some_and(|found| found.has_alternate_name) {
            directory::create_at(self.io, &other, id).await?;
            locations.found.insert(id, FoundDir { data_dir: number, has_alternate_name: true });
        }
        Ok(kept)
    }

    /// Inspects `dir`, one of two directories found for partition `id`, so that the caller can pick the newer one.
    /// Returns its segments and its count of the partition's moves between disks. Returns `None` if `dir` belongs to
    /// another partition.
    async fn inspect_duplicate(&self, id: PartitionId, dir: &Path) -> io::Result<Option<DuplicateDir>> {
        let inspect = async || Ok((self.io.read_dir(dir).await?, PartitionMetadataFile::read(self.io, dir).await?));
        let (entries, label) =
            retry_on_exhaustion(self.io, "scanning a partition directory at startup", inspect).await?;
        let exists = |segment: &Segment| {
            let path = segment.log_path(dir);
            entries.iter().any(|entry| path.file_name().is_some_and(|name| name == entry.name.as_str()))
        };
        let log = self.recovered.logs.get(&id);
        let of_checkpoint = log.into_iter().flat_map(|log| log.record.segments.iter().cloned());
        let of_journal = log.into_iter().flat_map(|log| &log.steps).filter_map(|piece| match piece {
            ReplayStep::Extent(_, extent) => Some(Segment::new(extent.segment)),
            _ => None,
        });
        let segments = of_checkpoint.chain(of_journal).filter(exists).map(|segment| segment.name()).collect();
        Ok((!label.belongs_to_other(id)).then_some(DuplicateDir { segments, moves: label.moves }))
    }

    /// Adds a partition's directory to `locations`. If the partition already has one there, chooses between them:
    ///
    /// - If a crash during a move between disks left two copies, the newer is kept and the older is deleted.
    /// - If one has the fallback name `@<topic id>-<partition>`, it is used, and `<topic>-<partition>` is left
    ///   untouched.
    async fn record_location(
        &self,
        locations: &mut PartitionLocations,
        id: PartitionId,
        number: usize,
        directory: &str,
    ) -> io::Result<()> {
        let found = FoundDir { data_dir: number, has_alternate_name: parse_fallback_name(directory).is_some() };
        let Some(before) = locations.found.get(&id).copied() else {
            if self.data_dirs.len() > 1 || found.has_alternate_name {
                locations.found.insert(id, found);
            }
            return Ok(());
        };
        if before.has_alternate_name != found.has_alternate_name {
            locations.found.insert(id, if found.has_alternate_name { found } else { before });
            return Ok(());
        }
        let path = |found: FoundDir| self.data_dirs[found.data_dir].join(directory);
        let mut duplicates = [
            (before, self.inspect_duplicate(id, &path(before)).await?),
            (found, self.inspect_duplicate(id, &path(found)).await?),
        ];
        let recency = |(_, duplicate): &(FoundDir, Option<DuplicateDir>)| {
            duplicate.as_ref().map(|duplicate| (duplicate.segments.len(), duplicate.moves))
        };
        // If both belong to other partitions, keep the first as a placeholder: the real directory may be on a third
        // disk.
        if recency(&duplicates[0]).is_some() && recency(&duplicates[0]) == recency(&duplicates[1]) {
            let (one, other) = (path(before), path(found));
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!(
                    "the directories {} and {} both appear to be the current directory of the same partition; merge \
                     their files into one, or move the wrong one away",
                    one.display(),
                    other.display()
                ),
            ));
        }
        if recency(&duplicates[0]) < recency(&duplicates[1]) {
            duplicates.reverse();
        }
        if planted!(OlderDirectoryWins) {
            duplicates.reverse();
        }
        let [(newer, newer_contents), (older, older_contents)] = duplicates;
        locations.found.insert(id, newer);
        let old_path = path(older);
        let Some((newer_contents, older_contents)) = newer_contents.zip(older_contents) else {
            tracing::warn!(
                "ignoring directory {}: it belongs to a different partition than its name suggests; the directory \
                 and its files stay on disk",
                old_path.display()
            );
            return Ok(());
        };
        if !older_contents.segments.is_subset(&newer_contents.segments) {
            tracing::error!(
                "found two directories for one partition: the unused directory {} has segments that are missing from \
                 {}, the one in use. Stop the broker and move those segments to the directory in use",
                old_path.display(),
                path(newer).display()
            );
            return Ok(());
        }
        if older_contents.moves >= newer_contents.moves {
            tracing::warn!(
                "ignoring directory {}: it is a copy of {} that no log directory move has left behind; the directory \
                 and its files stay on disk. Move it out of the data directory",
                old_path.display(),
                path(newer).display()
            );
            return Ok(());
        }
        tracing::info!("removing directory {}, left over from a log directory move", old_path.display());
        if let Err(error) =
            remove_partition_dir(self.io, &Trash::default(), &self.data_dirs[older.data_dir], &old_path).await
        {
            tracing::warn!(
                "failed to delete the old partition directory {} ({error}); will retry at the next startup",
                old_path.display()
            );
        }
        Ok(())
    }
}

async fn classify(
    io: &Io,
    dir: &Path,
    name: &str,
    recovered: &Recovered,
    image: &MetadataImage,
    journals_missing: bool,
) -> io::Result<Disposition> {
    if name.starts_with(PENDING_DELETE_PREFIX) {
        return Ok(Disposition::FinishDelete);
    }
    if let Some(id) = parse_staging_name(name) {
        let is_known = image.has_partition(id.topic_id, id.partition);
        return Ok(if is_known { Disposition::MoveCopy(id) } else { Disposition::FinishDelete });
    }
    let is_fallback = parse_fallback_name(name).is_some();
    if !looks_like_partition(name) && !is_fallback {
        return Ok(Disposition::Keep);
    }
    // A name such as `orders-00` has no topic, because the broker writes the index without leading zeros.
    let topic_name = partition_of(name).and_then(|index| name.strip_suffix(&format!("-{index}"))).unwrap_or_default();
    let contents = DirContents::read(io, dir).await?;
    let is_named_after =
        |id: PartitionId| name == fallback_name(id) || default_name(image, id).is_some_and(|usual| usual == name);
    let is_unknown =
        |id| !recovered.logs.contains_key(&id) || journals_missing && recovered.may_have_lost_segments_of(id);
    Ok(match owner_of(name, &contents, recovered, image) {
        Owner::Known(id) if !is_named_after(id) || contents.metadata.belongs_to_other(id) => Disposition::KeepAndWarn(
            "the directory's name does not match the partition in its partition.metadata".to_owned(),
        ),
        Owner::Known(id) if contents.has_records && is_unknown(id) => Disposition::NotInJournal(id),
        Owner::Known(id) => Disposition::Partition(id),
        // Only topic deletion creates such a name.
        Owner::UnknownTopic(_) if deleted_topic(name).is_some() => Disposition::FinishDelete,
        Owner::UnknownTopic(topic_id) if !image.deleted.contains(&topic_id) => Disposition::KeepAndWarn(format!(
            "the metadata log has no record of the partition's topic {topic_id}, not even a deletion"
        )),
        Owner::UnknownTopic(_)
            if contents
                .metadata
                .partition
                .zip(partition_of(name))
                .is_some_and(|(labelled, named)| labelled != named) =>
        {
            Disposition::KeepAndWarn(
                "the directory belongs to a deleted partition but was renamed externally".to_owned(),
            )
        }
        _ if contents.has_foreign => {
            Disposition::KeepAndWarn("the directory contains files that the broker did not create".to_owned())
        }
        Owner::UnknownTopic(topic_id) => {
            match if is_fallback { Some(true) } else { image.deleted_names.was_named(topic_id, topic_name) } {
                Some(true) => Disposition::Delete(format!("the partition's topic {topic_id} has been deleted")),
                Some(false) => Disposition::KeepAndWarn(format!(
                    "the directory has files of the deleted topic {topic_id}, but the broker has not given it this name"
                )),
                None => Disposition::KeepAndWarn(format!(
                    "the directory has files of the topic {topic_id}, which was deleted before corelog.version 4, so \
                     its name is unknown. Delete the directory unless it is a copy that you need"
                )),
            }
        }
        Owner::Unidentified if contents.has_records => {
            Disposition::KeepAndWarn("the directory holds records but does not identify their topic".to_owned())
        }
        // An empty directory may not be ours, and uses no space.
        Owner::Unidentified if contents.is_empty => Disposition::Keep,
        Owner::Unidentified if image.deleted_names.contains(topic_name) => {
            Disposition::Delete("the directory has the name of a deleted topic, and holds no records".to_owned())
        }
        Owner::Unidentified => Disposition::KeepAndWarn("the directory's name is not that of a partition".to_owned()),
    })
}

/// Returns the names of the partition directories that should exist, because the recovered logs have segment files in
/// them. Each name comes with its partition, and the list is sorted by name.
fn names_with_files(
    recovered: &Recovered,
    image: &MetadataImage,
    others: &BTreeSet<PartitionId>,
) -> Vec<(String, PartitionId)> {
    // A partition's first batches may have bypassed the journal, into a segment that no checkpoint lists yet.
    let is_extent = |piece: &ReplayStep| matches!(piece, ReplayStep::Extent(..));
    let has_files = |log: &&RecoveredLog| !log.record.segments.is_empty() || log.steps.iter().any(is_extent);
    let name = |id: PartitionId| match others.contains(&id) {
        true => Some(fallback_name(id)),
        false => default_name(image, id),
    };
    let ids = recovered.logs.values().filter(has_files).map(|log| log.record.id);
    let known = ids.filter(|id| image.has_partition(id.topic_id, id.partition));
    let mut names: Vec<(String, PartitionId)> = known.filter_map(|id| Some((name(id)?, id))).collect();
    names.sort_unstable();
    names
}

fn default_name(image: &MetadataImage, id: PartitionId) -> Option<String> {
    Some(format!("{}-{}", image.topics.get(&id.topic_id)?.name, id.partition))
}

fn lost_journal(dir: &Path) -> io::Error {
    let message = format!(
        "the partition directory {} holds records, but no journal or checkpoint in @journal lists this directory; \
         restore @journal, or move the directory away if losing its records is acceptable",
        dir.display()
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn owner_of(name: &str, contents: &DirContents, recovered: &Recovered, image: &MetadataImage) -> Owner {
    let other = parse_fallback_name(name);
    let Some(partition) = other.map(|id| id.partition).or_else(|| partition_of(name)) else {
        return Owner::Unidentified;
    };
    // Prefer the name: a partly deleted directory may have lost its `partition.metadata`.
    let labelled = other.map(|id| id.topic_id).or_else(|| deleted_topic(name)).or(contents.metadata.topic_id);
    let Some(topic_id) = labelled else {
        // The first drain was interrupted before it wrote `partition.metadata`. Its records would still be in the
        // journal, so records that no journal lists belong to an older topic of the same name.
        let by_name = image.topics.values().find(|topic| name == format!("{}-{partition}", topic.name));
        let id = by_name.map(|topic| PartitionId { topic_id: topic.id, partition });
        let is_known = |id: &PartitionId| {
            image.has_partition(id.topic_id, id.partition) && (!contents.has_records || recovered.logs.contains_key(id))
        };
        return id.filter(is_known).map_or(Owner::Unidentified, Owner::Known);
    };
    let id = PartitionId { topic_id, partition };
    if image.has_partition(id.topic_id, id.partition) { Owner::Known(id) } else { Owner::UnknownTopic(topic_id) }
}

/// Parses the topic id from a deleted partition's directory name, `<topic id>-<partition>-delete`.
fn deleted_topic(name: &str) -> Option<Uuid> {
    name.strip_suffix("-delete")?.rsplit_once('-')?.0.parse().ok()
}

/// Parses the partition index from a directory name: `<topic>-<partition>` or `<topic id>-<partition>-delete`.
fn partition_of(name: &str) -> Option<i32> {
    let (topic, partition) = name.strip_suffix("-delete").unwrap_or(name).rsplit_once('-')?;
    partition.parse().ok().filter(|partition| !topic.is_empty() && *partition >= 0)
}

/// Returns true if `name` has the form of a partition directory's name, and a topic could have it.
pub(super) fn looks_like_partition(name: &str) -> bool {
    !name.starts_with('@') && name != super::kafka_storage::METADATA_PARTITION && partition_of(name).is_some()
}

#[cfg(test)]
mod tests {
    use engine_metadata::MetadataRecord;
    use engine_metadata::partitions::PartitionState;
    use engine_storage::log::recovery::log_checkpoint::LogCheckpoint;

    use super::*;

    /// Regression test: an older topic's first drain was interrupted before writing `partition.metadata`, and a new
    /// topic of the same name had no records yet. The broker then failed to start.
    #[test]
    fn unlabelled_records_belong_to_topic_only_if_journal_lists_it() {
        let id = PartitionId { topic_id: Uuid([1; 16]), partition: 0 };
        let state = PartitionState::new(vec![1], vec![1]);
        let mut image = MetadataImage::default();
        for record in [
            MetadataRecord::Topic { id: id.topic_id, name: "t".to_owned() },
            MetadataRecord::Partition { topic_id: id.topic_id, partition: id.partition, state },
        ] {
            image.apply(&record).expect("the records of a new topic must apply");
        }
        let contents = DirContents { has_records: true, ..DirContents::default() };
        let mut recovered = Recovered::default();
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Unidentified));
        recovered.logs.insert(id, RecoveredLog { record: LogCheckpoint::new(id), steps: Vec::new() });
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Known(known) if known == id));
    }
}
