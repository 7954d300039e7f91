//! Scans the data directories at startup, locates each partition's directory, and removes strays: directories that no
//! topic owns.
//!
//! The metadata log is authoritative for topics, and a directory identifies its partition in `partition.metadata`. A
//! topic's absence from the metadata log proves nothing, because the log may be an older copy. A directory that cannot
//! be identified or removed is kept and logged, and startup continues.
//!
//! Invariant: a directory is removed as a stray only if the metadata log records its topic's deletion, or if it
//! contains only log files without records.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use crate::io::Io;
use crate::io::fault::despite_lacks;
use crate::log::PartitionId;
use crate::log::maintenance::relocation::partition_of_copy;
use crate::log::partition::directory::{self, Contents, Label, other_name, partition_of_other};
use crate::log::recovery::{Piece, Recovered, RecoveredLog};
use crate::log::segment::{Segment, SegmentName};
use crate::metadata::image::MetadataImage;
use crate::protocol::Uuid;
use crate::shard::message::owner;
use crate::shard::storage::data_dirs::Found;
use crate::shard::storage::removal::{DOOMED, finish, remove_partition_dir};

/// The partition or topic that a directory belongs to.
enum Owner {
    /// A partition that exists in the metadata.
    Known(PartitionId),
    /// A topic, given by id, for which the metadata has no such partition.
    Gone(Uuid),
    /// Neither the directory's name nor its contents identify a topic.
    Unsaid,
}

/// What startup does with a directory that no checkpoint or journal refers to.
enum Fate {
    Stays,
    /// Keep the directory and log this reason.
    StaysFor(String),
    Goes(String),
    /// Finish deleting a directory that has already been renamed.
    GoesOn,
    /// Use the directory for this partition.
    IsOf(PartitionId),
    /// The directory is the partial copy of this partition from an interrupted move.
    IsCopyOf(PartitionId),
    /// The directory has records of this partition, but the journal or checkpoint that should list them does not.
    LacksJournal(PartitionId),
}

/// Whether journals or their checkpoints may be missing, and if so whether that loss is accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LostJournals {
    None,
    ToBeRestored,
    /// The operator has accepted the loss with `--accept-loss`.
    Accepted,
}

/// One of two directories found for the same partition. The newer one has more of the partition's segments or, on a
/// tie, a higher move count.
struct Rival {
    /// The expected segments that are present. Both directories have all of them unless files were changed externally.
    segments: BTreeSet<SegmentName>,
    moves: u32,
}

/// The partition locations found by the startup scan.
#[derive(Debug, Clone, Default)]
pub(super) struct Places {
    /// Each partition's directory. With a single data directory, those that have the default name are omitted.
    pub found: BTreeMap<PartitionId, Found>,
    /// Partitions that are recreated empty, because no journal lists the records in their default directory.
    pub begun_anew: BTreeSet<PartitionId>,
    /// Interrupted moves, each with the index of its destination data directory.
    pub moves: Vec<(PartitionId, usize)>,
}

impl Places {
    /// Returns the subset for the partitions that `shard` owns.
    pub(super) fn of(&self, shard: usize, shards: usize) -> Places {
        let is_own = |id: &PartitionId| owner(*id, shards) == shard;
        Places {
            found: self.found.iter().filter(|(id, _)| is_own(id)).map(|(id, found)| (*id, *found)).collect(),
            begun_anew: self.begun_anew.iter().copied().filter(is_own).collect(),
            moves: self.moves.iter().copied().filter(|(id, _)| is_own(id)).collect(),
        }
    }
}

/// A listing of the data directories, with the recovered state and metadata to check it against.
pub(super) struct Survey<'a> {
    io: &'a Io,
    data_dirs: &'a [PathBuf],
    /// The state recovered from journals and checkpoints.
    pub recovered: &'a Recovered,
    /// The current metadata image.
    pub image: &'a MetadataImage,
    /// The subdirectory names of each data directory.
    entries: Vec<Vec<String>>,
    /// The directories that a checkpoint or journal expects to contain files, sorted by name.
    known: Vec<(String, PartitionId)>,
}

impl<'a> Survey<'a> {
    /// Lists the data directories.
    ///
    /// # Errors
    /// If a data directory cannot be read.
    pub(super) async fn new(
        io: &'a Io,
        data_dirs: &'a [PathBuf],
        recovered: &'a Recovered,
        image: &'a MetadataImage,
    ) -> io::Result<Survey<'a>> {
        let (mut entries, mut others) = (Vec::with_capacity(data_dirs.len()), BTreeSet::new());
        for data_dir in data_dirs {
            let found = io.read_dir(data_dir).await?;
            others.append(&mut directory::others(&found));
            entries.push(found.into_iter().filter(|entry| entry.is_dir).map(|entry| entry.name).collect());
        }
        let known = names_with_files(recovered, image, &others);
        Ok(Survey { io, data_dirs, recovered, image, entries, known })
    }

    fn known(&self, directory: &str) -> Option<PartitionId> {
        let at = self.known.binary_search_by(|(name, _)| name.as_str().cmp(directory));
        at.ok().map(|at| self.known[at].1)
    }

    /// Returns the number of partitions whose expected directory is in none of the data directories.
    pub(super) fn lost(&self) -> usize {
        self.lost_ids().len()
    }

    /// Returns the partitions whose expected directory is in none of the data directories.
    pub(super) fn lost_ids(&self) -> BTreeSet<PartitionId> {
        let there: BTreeSet<_> = self.entries.iter().flatten().filter_map(|directory| self.known(directory)).collect();
        self.known.iter().map(|(_, id)| *id).filter(|id| !there.contains(id)).collect()
    }

    /// Removes the directories of deleted topics and the leftovers of interrupted deletions and moves, and returns the
    /// partition locations. If a corrupt journal has lost all trace of a partition, its directory is kept untouched and
    /// the log is recreated in another one.
    ///
    /// # Errors
    /// If no journal lists a directory's records and the lost `journals` are to be restored, or if it is ambiguous
    /// which of two directories belongs to a partition.
    pub(super) async fn remove_strays(&self, journals: LostJournals) -> io::Result<Places> {
        let (mut places, lost) = (Places::default(), self.lost());
        if lost > 0 {
            tracing::error!(
                partitions = lost,
                "some partition directories are missing; run `corelog log verify` to list them"
            );
        }
        for (number, directories) in self.entries.iter().enumerate() {
            for directory in directories {
                match self.known(directory) {
                    Some(id) => self.note(&mut places, id, number, directory).await?,
                    None => self.judge(&mut places, number, directory, journals).await?,
                }
            }
        }
        Ok(places)
    }

    async fn judge(&self, places: &mut Places, number: usize, directory: &str, lost: LostJournals) -> io::Result<()> {
        let (io, data_dir) = (self.io, &self.data_dirs[number]);
        let dir = data_dir.join(directory);
        let look = async || fate(io, &dir, directory, self.recovered, self.image, lost != LostJournals::None).await;
        let removed = match despite_lacks(io, "the scan of a partition directory", look).await {
            Ok(Fate::Stays) => return Ok(()),
            Ok(Fate::IsOf(id)) => return self.note(places, id, number, directory).await,
            Ok(Fate::IsCopyOf(id)) => {
                places.moves.push((id, number));
                return Ok(());
            }
            Ok(Fate::LacksJournal(id)) => {
                let other = data_dir.join(other_name(id));
                if lost == LostJournals::ToBeRestored || dir == other {
                    return Err(lost_journal(&dir));
                }
                directory::make_at(io, &other, id).await?;
                tracing::error!(
                    directory,
                    "the journal is corrupt and no longer lists this partition; keeping the old directory \
                     and recreating the partition in {}",
                    other.display()
                );
                places.found.insert(id, Found { data_dir: number, is_other: true });
                places.begun_anew.insert(id);
                return Ok(());
            }
            Ok(Fate::StaysFor(why)) => {
                tracing::warn!(directory, "ignoring an unexpected directory: {why}");
                return Ok(());
            }
            Ok(Fate::Goes(why)) => {
                tracing::info!(directory, "removing a stray partition directory: {why}");
                remove_partition_dir(io, data_dir, &dir).await
            }
            Ok(Fate::GoesOn) => finish(io, data_dir, &dir).await,
            Err(error) => {
                tracing::warn!("failed to read the directory {}: {error}", dir.display());
                // Go by the name: if it is a partition's, that partition must not be recreated on another disk.
                let unknown = Contents { has_foreign: true, ..Contents::default() };
                return match owner_of(directory, &unknown, self.recovered, self.image) {
                    Owner::Known(id) => self.note(places, id, number, directory).await,
                    Owner::Gone(_) | Owner::Unsaid => Ok(()),
                };
            }
        };
        if let Err(error) = removed {
            tracing::warn!(directory, "failed to delete a stray partition directory ({error}); will retry at the next startup");
        }
        Ok(())
    }

    /// Inspects one of two directories found for a partition. Returns `None` if it belongs to another partition.
    async fn rival(&self, id: PartitionId, dir: &Path) -> io::Result<Option<Rival>> {
        let look = async || Ok((self.io.read_dir(dir).await?, Label::of(self.io, dir).await?));
        let (entries, label) = despite_lacks(self.io, "the scan of a partition directory", look).await?;
        let is_there = |segment: &Segment| {
            let path = segment.log_path(dir);
            entries.iter().any(|entry| path.file_name().is_some_and(|name| name == entry.name.as_str()))
        };
        let log = self.recovered.logs.get(&id);
        let of_checkpoint = log.into_iter().flat_map(|log| log.record.segments.iter().copied());
        let of_journal = log.into_iter().flat_map(|log| &log.pieces).filter_map(|piece| match piece {
            Piece::Extent(_, extent) => Some(Segment::new(extent.segment)),
            _ => None,
        });
        let segments = of_checkpoint.chain(of_journal).filter(is_there).map(|segment| segment.name()).collect();
        Ok((!label.is_of_another(id)).then_some(Rival { segments, moves: label.moves }))
    }

    /// Records a partition's directory. If a crash during a move left two, keeps the newer and deletes the older. A
    /// directory with the alternate name takes precedence over the default one, which is left untouched.
    async fn note(&self, places: &mut Places, id: PartitionId, number: usize, directory: &str) -> io::Result<()> {
        let found = Found { data_dir: number, is_other: partition_of_other(directory).is_some() };
        let Some(before) = places.found.get(&id).copied() else {
            if self.data_dirs.len() > 1 || found.is_other {
                places.found.insert(id, found);
            }
            return Ok(());
        };
        if before.is_other != found.is_other {
            places.found.insert(id, if found.is_other { found } else { before });
            return Ok(());
        }
        let path = |found: Found| self.data_dirs[found.data_dir].join(directory);
        let mut rivals = [(before, self.rival(id, &path(before)).await?), (found, self.rival(id, &path(found)).await?)];
        let age = |(_, rival): &(Found, Option<Rival>)| rival.as_ref().map(|rival| (rival.segments.len(), rival.moves));
        // If both belong to other partitions, keep the first as a placeholder: the real directory may be on a third
        // disk.
        if age(&rivals[0]).is_some() && age(&rivals[0]) == age(&rivals[1]) {
            let (one, other) = (path(before), path(found));
            let what = "both appear to be the current directory of the same partition; merge their files into one, or \
                 move the wrong one away";
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("{} and {} {what}", one.display(), other.display()),
            ));
        }
        if age(&rivals[0]) < age(&rivals[1]) {
            rivals.reverse();
        }
        if planted!(OlderDirectoryWins) {
            rivals.reverse();
        }
        let [(newer, of_newer), (older, of_older)] = rivals;
        places.found.insert(id, newer);
        let left = path(older);
        let Some((of_newer, of_older)) = of_newer.zip(of_older) else {
            tracing::warn!("ignoring {}: it belongs to a different partition than its name suggests", left.display());
            return Ok(());
        };
        if !of_older.segments.is_subset(&of_newer.segments) {
            tracing::error!(
                "{} has segments that are missing from {}, the partition's current directory; stop the \
                 broker and move them there",
                left.display(),
                path(newer).display()
            );
            return Ok(());
        }
        tracing::info!("removing {}, left over from a log directory move", left.display());
        if let Err(error) = remove_partition_dir(self.io, &self.data_dirs[older.data_dir], &left).await {
            tracing::warn!("failed to delete {} ({error}); will retry at the next startup", left.display());
        }
        Ok(())
    }
}

async fn fate(
    io: &Io,
    dir: &Path,
    name: &str,
    recovered: &Recovered,
    image: &MetadataImage,
    lacks_journals: bool,
) -> io::Result<Fate> {
    if name.starts_with(DOOMED) {
        return Ok(Fate::GoesOn);
    }
    if let Some(id) = partition_of_copy(name) {
        let is_known = image.has_partition(id.topic_id, id.partition);
        return Ok(if is_known { Fate::IsCopyOf(id) } else { Fate::GoesOn });
    }
    if !looks_like_partition(name) && partition_of_other(name).is_none() {
        return Ok(Fate::Stays);
    }
    let contents = Contents::of(io, dir).await?;
    let is_named_after =
        |id: PartitionId| name == other_name(id) || usual_name(image, id).is_some_and(|usual| usual == name);
    let is_unknown =
        |id| !recovered.logs.contains_key(&id) || lacks_journals && recovered.may_have_lost_segments_of(id);
    Ok(match owner_of(name, &contents, recovered, image) {
        Owner::Known(id) if !is_named_after(id) || contents.label.is_of_another(id) => {
            Fate::StaysFor("its name does not match the partition in its partition.metadata".to_owned())
        }
        Owner::Known(id) if contents.has_records && is_unknown(id) => Fate::LacksJournal(id),
        Owner::Known(id) => Fate::IsOf(id),
        // Only topic deletion creates such a name.
        Owner::Gone(_) if deleted_topic(name).is_some() => Fate::GoesOn,
        Owner::Gone(topic_id) if !image.deleted.contains(&topic_id) => {
            Fate::StaysFor(format!("the metadata log has no record of its topic {topic_id}, not even a deletion"))
        }
        Owner::Gone(_)
            if contents.label.partition.zip(partition_of(name)).is_some_and(|(said, named)| said != named) =>
        {
            Fate::StaysFor("it belongs to a deleted partition but was renamed externally".to_owned())
        }
        _ if contents.has_foreign => Fate::StaysFor("it contains files that the broker did not create".to_owned()),
        Owner::Gone(topic_id) => Fate::Goes(format!("its topic {topic_id} has been deleted")),
        Owner::Unsaid if contents.has_records => {
            Fate::StaysFor("it holds records but does not identify their topic".to_owned())
        }
        // An empty directory may not be ours, and uses no space.
        Owner::Unsaid if contents.is_empty => Fate::Stays,
        Owner::Unsaid => Fate::Goes("it holds no records".to_owned()),
    })
}

/// Returns the directories that a checkpoint or journal expects to contain files, with their partitions, sorted by
/// name.
fn names_with_files(
    recovered: &Recovered,
    image: &MetadataImage,
    others: &BTreeSet<PartitionId>,
) -> Vec<(String, PartitionId)> {
    // A partition's first batches may have bypassed the journal, into a segment that no checkpoint lists yet.
    let is_extent = |piece: &Piece| matches!(piece, Piece::Extent(..));
    let has_files = |log: &&RecoveredLog| !log.record.segments.is_empty() || log.pieces.iter().any(is_extent);
    let name = |id: PartitionId| match others.contains(&id) {
        true => Some(other_name(id)),
        false => usual_name(image, id),
    };
    let ids = recovered.logs.values().filter(has_files).map(|log| log.record.id);
    let known = ids.filter(|id| image.has_partition(id.topic_id, id.partition));
    let mut names: Vec<(String, PartitionId)> = known.filter_map(|id| Some((name(id)?, id))).collect();
    names.sort_unstable();
    names
}

fn usual_name(image: &MetadataImage, id: PartitionId) -> Option<String> {
    Some(format!("{}-{}", image.topics.get(&id.topic_id)?.name, id.partition))
}

fn lost_journal(dir: &Path) -> io::Error {
    let what = "holds records, but no journal or checkpoint in @journal lists it; restore @journal, or move the \
         directory away if losing its records is acceptable";
    io::Error::new(io::ErrorKind::InvalidData, format!("{} {what}", dir.display()))
}

fn owner_of(name: &str, contents: &Contents, recovered: &Recovered, image: &MetadataImage) -> Owner {
    let other = partition_of_other(name);
    let Some(partition) = other.map(|id| id.partition).or_else(|| partition_of(name)) else { return Owner::Unsaid };
    // Prefer the name: a partly deleted directory may have lost its `partition.metadata`.
    let said = other.map(|id| id.topic_id).or_else(|| deleted_topic(name)).or(contents.label.topic_id);
    let Some(topic_id) = said else {
        // The first drain was interrupted before it wrote `partition.metadata`. Its records would still be in the
        // journal, so records that no journal lists belong to an older topic of the same name.
        let begun = image.topics.values().find(|topic| name == format!("{}-{partition}", topic.name));
        let id = begun.map(|topic| PartitionId { topic_id: topic.id, partition });
        let is_known = |id: &PartitionId| {
            image.has_partition(id.topic_id, id.partition) && (!contents.has_records || recovered.logs.contains_key(id))
        };
        return id.filter(is_known).map_or(Owner::Unsaid, Owner::Known);
    };
    let id = PartitionId { topic_id, partition };
    if image.has_partition(id.topic_id, id.partition) { Owner::Known(id) } else { Owner::Gone(topic_id) }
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

/// Returns true if `name` has the form of a partition directory's name.
pub(super) fn looks_like_partition(name: &str) -> bool {
    !name.starts_with('@') && partition_of(name).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::recovery::log_checkpoint::LogRecord;
    use crate::metadata::MetadataRecord;
    use crate::metadata::partitions::PartitionState;

    /// Regression test: an older topic's first drain was interrupted before writing `partition.metadata`, and a new
    /// topic of the same name had no records yet. The broker then failed to start.
    #[test]
    fn records_in_a_directory_that_does_not_say_whose_it_is_are_the_topics_only_if_a_journal_knows_of_some() {
        let id = PartitionId { topic_id: Uuid([1; 16]), partition: 0 };
        let state = PartitionState::new(vec![1], vec![1]);
        let mut image = MetadataImage::default();
        for record in [
            MetadataRecord::Topic { id: id.topic_id, name: "t".to_owned() },
            MetadataRecord::Partition { topic_id: id.topic_id, partition: id.partition, state },
        ] {
            image.apply(&record).expect("the records of a new topic must apply");
        }
        let contents = Contents { has_records: true, ..Contents::default() };
        let mut recovered = Recovered::default();
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Unsaid));
        recovered.logs.insert(id, RecoveredLog { record: LogRecord::new(id), pieces: Vec::new() });
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Known(known) if known == id));
    }
}
