//! Directories of partitions that a start finds and no topic owns any more.
//!
//! The metadata log is the only truth about topics, and a directory says by its `partition.metadata` whose it is. The
//! invariant: what is removed belongs to a topic whose deletion the metadata log names, or holds nothing but a log's files
//! without records. That the log does not know a topic proves nothing: it may be an older copy. Whatever cannot be told or
//! removed stays, the operator is told, and the start goes on.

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

/// Whose a directory is.
enum Owner {
    /// A partition that the metadata knows.
    Known(PartitionId),
    /// A topic that the metadata does not know.
    Gone(Uuid),
    /// Nobody's that is known by what it holds: it says no topic.
    Unsaid,
}

/// What becomes of a directory.
enum Fate {
    Stays,
    /// And the operator is told why.
    StaysFor(String),
    Goes(String),
    /// It has been renamed already.
    GoesOn,
    /// It is this partition's.
    IsOf(PartitionId),
    /// In it grows the copy of this partition, which is to move there.
    IsCopyOf(PartitionId),
    /// It holds records of this partition that a journal or a checkpoint should know of.
    LacksJournal(PartitionId),
}

/// Whether journals, or their checkpoints, may be missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LostJournals {
    None,
    ToBeRestored,
    /// By the operator.
    Accepted,
}

/// One of two directories of a partition. The newer has more of its segments, and else has been moved more often.
struct Rival {
    /// Those that are known, and there. Each has all of them, unless somebody has meddled.
    segments: BTreeSet<SegmentName>,
    moves: u32,
}

/// What a start found out about directories.
#[derive(Debug, Clone, Default)]
pub(super) struct Places {
    /// Where partitions are, but for those in the usual directory of the only place.
    pub found: BTreeMap<PartitionId, Found>,
    /// Those that begin anew, for no journal names what is in their usual directory.
    pub begun_anew: BTreeSet<PartitionId>,
    /// Those that are on their way to the data directory of that number.
    pub moves: Vec<(PartitionId, usize)>,
}

impl Places {
    /// What of that concerns one of the shards.
    pub(super) fn of(&self, shard: usize, shards: usize) -> Places {
        let is_own = |id: &PartitionId| owner(*id, shards) == shard;
        Places {
            found: self.found.iter().filter(|(id, _)| is_own(id)).map(|(id, found)| (*id, *found)).collect(),
            begun_anew: self.begun_anew.iter().copied().filter(is_own).collect(),
            moves: self.moves.iter().copied().filter(|(id, _)| is_own(id)).collect(),
        }
    }
}

/// What the data directories hold.
pub(super) struct Survey<'a> {
    io: &'a Io,
    data_dirs: &'a [PathBuf],
    /// What the journals say.
    pub recovered: &'a Recovered,
    /// What the metadata log says.
    pub image: &'a MetadataImage,
    /// Of each, its directories.
    entries: Vec<Vec<String>>,
    /// Names of directories, in order, whose files a checkpoint or the journal knows.
    known: Vec<(String, PartitionId)>,
}

impl<'a> Survey<'a> {
    /// Looks what there is.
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

    /// How many partitions have files that are in none of the data directories.
    pub(super) fn lost(&self) -> usize {
        self.lost_ids().len()
    }

    /// Which these are.
    pub(super) fn lost_ids(&self) -> BTreeSet<PartitionId> {
        let there: BTreeSet<_> = self.entries.iter().flatten().filter_map(|directory| self.known(directory)).collect();
        self.known.iter().map(|(_, id)| *id).filter(|id| !there.contains(id)).collect()
    }

    /// Removes directories of topics that are gone, and what a deletion or a move left half done. A damaged journal may have
    /// lost the only groups that named a partition: what its directory holds stays as it is, and the log begins anew in another.
    ///
    /// # Errors
    /// If no journal knows of what a directory holds and lost `journals` are to be restored; or if two directories both
    /// could be a partition's.
    pub(super) async fn remove_strays(&self, journals: LostJournals) -> io::Result<Places> {
        let (mut places, lost) = (Places::default(), self.lost());
        if lost > 0 {
            tracing::error!(
                partitions = lost,
                "directories of partitions are missing; `corelog log verify` names them"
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
        let removed = match despite_lacks(io, "the look at a partition's directory", look).await {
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
                    "holds records that the journal, which is damaged, does not name: they are left alone, and the partition \
                     begins anew in {}",
                    other.display()
                );
                places.found.insert(id, Found { data_dir: number, is_other: true });
                places.begun_anew.insert(id);
                return Ok(());
            }
            Ok(Fate::StaysFor(why)) => {
                tracing::warn!(directory, "{why}: it is left alone");
                return Ok(());
            }
            Ok(Fate::Goes(why)) => {
                tracing::info!(directory, "removing a directory that no topic owns: {why}");
                remove_partition_dir(io, data_dir, &dir).await
            }
            Ok(Fate::GoesOn) => finish(io, data_dir, &dir).await,
            Err(error) => {
                tracing::warn!("{} cannot be looked into: {error}", dir.display());
                // By its name it may be a partition's, which must not begin anew on another disk.
                let unknown = Contents { has_foreign: true, ..Contents::default() };
                return match owner_of(directory, &unknown, self.recovered, self.image) {
                    Owner::Known(id) => self.note(places, id, number, directory).await,
                    Owner::Gone(_) | Owner::Unsaid => Ok(()),
                };
            }
        };
        if let Err(error) = removed {
            tracing::warn!(directory, "could not be removed ({error}): the next start tries it again");
        }
        Ok(())
    }

    /// What one of two directories of a partition holds; `None` if it is another partition's.
    async fn rival(&self, id: PartitionId, dir: &Path) -> io::Result<Option<Rival>> {
        let look = async || Ok((self.io.read_dir(dir).await?, Label::of(self.io, dir).await?));
        let (entries, label) = despite_lacks(self.io, "the look at a partition's directory", look).await?;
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

    /// The partition's directory is there. A crash may have left the one that it was moved away from; what is in its usual one
    /// stays where it has another.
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
        // Of two that are other partitions' the first stays in its place: the partition's own may be on a third disk.
        if age(&rivals[0]).is_some() && age(&rivals[0]) == age(&rivals[1]) {
            let (one, other) = (path(before), path(found));
            let what = "both say that they are the newest directory of their partition; move the files of one into the other, \
                        or the wrong one away";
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
            tracing::warn!("{} is of another partition than its name says: it is left alone", left.display());
            return Ok(());
        };
        if !of_older.segments.is_subset(&of_newer.segments) {
            tracing::error!(
                "{} has segments that {} lacks, from which the partition is served; stop the broker and move them there",
                left.display(),
                path(newer).display()
            );
            return Ok(());
        }
        tracing::info!("removing {}, from which the partition was moved away", left.display());
        if let Err(error) = remove_partition_dir(self.io, &self.data_dirs[older.data_dir], &left).await {
            tracing::warn!("{} could not be removed ({error}): the next start tries it again", left.display());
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
            Fate::StaysFor("its partition.metadata names a partition whose directory has another name".to_owned())
        }
        Owner::Known(id) if contents.has_records && is_unknown(id) => Fate::LacksJournal(id),
        Owner::Known(id) => Fate::IsOf(id),
        // Only a deletion gives such a name.
        Owner::Gone(_) if deleted_topic(name).is_some() => Fate::GoesOn,
        Owner::Gone(topic_id) if !image.deleted.contains(&topic_id) => {
            Fate::StaysFor(format!("the metadata log knows neither its topic {topic_id} nor of a deletion of it"))
        }
        Owner::Gone(_)
            if contents.label.partition.zip(partition_of(name)).is_some_and(|(said, named)| said != named) =>
        {
            Fate::StaysFor("a deleted partition's, under a name that somebody else has given it".to_owned())
        }
        _ if contents.has_foreign => Fate::StaysFor("holds what no partition's log has put there".to_owned()),
        Owner::Gone(topic_id) => Fate::Goes(format!("its topic {topic_id} has been deleted")),
        Owner::Unsaid if contents.has_records => {
            Fate::StaysFor("does not say which topic its records belong to".to_owned())
        }
        // It may be anybody's, and takes no room.
        Owner::Unsaid if contents.is_empty => Fate::Stays,
        Owner::Unsaid => Fate::Goes("it holds no records".to_owned()),
    })
}

/// Names of the directories, in order, whose files a checkpoint or the journal knows, and whose they are.
fn names_with_files(
    recovered: &Recovered,
    image: &MetadataImage,
    others: &BTreeSet<PartitionId>,
) -> Vec<(String, PartitionId)> {
    // A partition's first batches may have gone past the journal, to a segment of which no checkpoint knows yet.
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
    let what = "holds records, but no journal or checkpoint in @journal knows of it; restore @journal, or move the \
                directory away if its records may be lost";
    io::Error::new(io::ErrorKind::InvalidData, format!("{} {what}", dir.display()))
}

fn owner_of(name: &str, contents: &Contents, recovered: &Recovered, image: &MetadataImage) -> Owner {
    let other = partition_of_other(name);
    let Some(partition) = other.map(|id| id.partition).or_else(|| partition_of(name)) else { return Owner::Unsaid };
    // Of what was being removed the file that says it may be gone.
    let said = other.map(|id| id.topic_id).or_else(|| deleted_topic(name)).or(contents.label.topic_id);
    let Some(topic_id) = said else {
        // The first drain was cut off before it had said. What it drained is in the journal still: records that none knows
        // are of an older topic of that name.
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

/// The topic whose deletion has given a directory this name: `<topic id>-<partition>-delete`.
fn deleted_topic(name: &str) -> Option<Uuid> {
    name.strip_suffix("-delete")?.rsplit_once('-')?.0.parse().ok()
}

/// The partition's index in a directory's name: `<topic>-<partition>`, or `<topic id>-<partition>-delete`.
fn partition_of(name: &str) -> Option<i32> {
    let (topic, partition) = name.strip_suffix("-delete").unwrap_or(name).rsplit_once('-')?;
    partition.parse().ok().filter(|partition| !topic.is_empty() && *partition >= 0)
}

/// Whether a directory has a partition's name.
pub(super) fn looks_like_partition(name: &str) -> bool {
    !name.starts_with('@') && partition_of(name).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::recovery::log_checkpoint::LogRecord;
    use crate::metadata::MetadataRecord;
    use crate::metadata::partitions::PartitionState;

    /// Seed 799 of the simulation: an older topic's first drain was cut off before its directory said whose it is, and the
    /// next topic of that name had no records yet. The broker did not start any more.
    #[test]
    fn records_in_a_directory_that_does_not_say_whose_it_is_are_the_topics_only_if_a_journal_knows_of_some() {
        let id = PartitionId { topic_id: Uuid([1; 16]), partition: 0 };
        let state = PartitionState::new(vec![1], vec![1]);
        let mut image = MetadataImage::default();
        for record in [
            MetadataRecord::Topic { id: id.topic_id, name: "t".to_owned() },
            MetadataRecord::Partition { topic_id: id.topic_id, partition: id.partition, state },
        ] {
            image.apply(&record).expect("a new topic");
        }
        let contents = Contents { has_records: true, ..Contents::default() };
        let mut recovered = Recovered::default();
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Unsaid));
        recovered.logs.insert(id, RecoveredLog { record: LogRecord::new(id), pieces: Vec::new() });
        assert!(matches!(owner_of("t-0", &contents, &recovered, &image), Owner::Known(known) if known == id));
    }
}
