//! What the simulator damaged by itself, and which records that excuses.
//!
//! A record may be gone only if its stored copies meet the damage: its partition's segments, or the journal group
//! that was written last of those that hold it (every start writes what no segment holds once more, under a greater
//! ownership number; what older groups still hold is nobody's). The ledger looks for new damage now and then, and at
//! each crash at the journals, from which the next start reads. It knows of the journal's format no more than where
//! a group names what it holds, so that it does not repeat the engine's mistakes. Of a segment it knows that its name is
//! its first offset: a bad file excuses what lies before the next one's, and no other partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use checker::Partition;
use engine::io::sim::{NodeId, World};
use engine::log::PartitionId;
use engine::log::partition::directory::other_name;
use engine::protocol::Uuid;
use engine::record::batches;

const BLOCK: usize = 4096;
/// "CLJG", and the group's header: CRC at 8 over all from 12 on, total length at 12, incarnation at 40, sequence at
/// 48, the last synced one at 56, length of the payload at 68, number of entries and of the previous group's at 72.
/// Entries follow the payload.
const GROUP_MAGIC: &[u8] = b"CLJG";
const GROUP_HEADER: usize = 80;
/// Kind, topic id at 1, partition at 17, ownership at 21, base offset at 29, end offset at 37.
const ENTRY: usize = 61;
/// "CLJF", and the file's header: sequence at 24, incarnation at 32, the last group before it at 40.
const FILE_MAGIC: &[u8] = b"CLJF";

/// That a group of this ownership held these offsets.
struct Held {
    ownership: u64,
    offsets: Range<i64>,
    /// The group itself says so; else only the one after it.
    whole: bool,
}

/// What a crash left in the journals, if anything in them is damaged.
#[derive(Default)]
struct Snapshot {
    held: BTreeMap<Partition, Vec<Held>>,
    /// Whether damage hit the end of a journal, where nothing says what had been synced.
    ambiguous: bool,
    /// Whether two neighbouring groups of a journal are damaged: nothing says what the first of them held.
    unproved: bool,
}

/// Which topic's partition a directory holds, as it says itself: a name may be used again.
type Owner = Option<String>;

/// A segment or an index that is, or was, damaged.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BadFile {
    is_index: bool,
    directory: String,
    owner: Owner,
    /// The first offset that belongs into it.
    base_offset: i64,
    /// The first offset of the next segment at that time, if there was one.
    next: Option<i64>,
    /// Crashes before that.
    crashes: u64,
}

/// All damage so far.
#[derive(Default)]
pub(crate) struct Ledger {
    bad_files: BTreeSet<BadFile>,
    /// Where segments began and ended when all was over, by directory and owner.
    segments: BTreeMap<(String, Owner), BTreeMap<i64, i64>>,
    /// By the number of the crash.
    snapshots: BTreeMap<u64, Snapshot>,
    /// Crashes so far.
    crashes: u64,
}

/// Why a record may be gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    /// A segment or index of its partition is damaged.
    Segment,
    /// The group that held it is damaged.
    Journal,
    /// One of a journal's last groups is damaged, which cannot be told from a torn one; or two neighbours, so that
    /// nobody knows what the first of them held.
    Tail,
}

impl Ledger {
    /// Notes new damage; cheap if there is none. What has been written again since then may still be damaged: a segment that
    /// is opened once more takes the beginning of its last block from the disk.
    pub(crate) fn look(&mut self, world: &World, broker: NodeId) {
        world.take_struck(broker).iter().for_each(|path| self.spoilt(world, broker, path));
    }

    /// The file is about to be harmed, or has been.
    pub(crate) fn spoilt(&mut self, world: &World, broker: NodeId, path: &Path) {
        let Some(base_offset) = base_offset(path) else { return };
        let Some((directory, owner)) = home(world, broker, path) else { return };
        tracing::debug!(?path, ?owner, "a file is spoilt");
        let of_same = |other: &PathBuf| other.parent() == path.parent();
        let files = world.files(broker).into_iter().map(|(other, _)| other).filter(of_same);
        let next = files.filter_map(|other| self::base_offset(&other)).filter(|other| *other > base_offset).min();
        let is_index = path.extension().is_some_and(|extension| extension != "log");
        self.bad_files.insert(BadFile { is_index, directory, owner, base_offset, next, crashes: self.crashes });
    }

    /// All is over: which segments there are. A file is none whose name lies within the segment before it: a crash came
    /// between its creation and the checkpoint that would have named it, and the log went on in the old one (seed 121).
    pub(crate) fn close(&mut self, world: &World, broker: NodeId) {
        // Only what befell a file asks for them.
        if self.bad_files.is_empty() {
            return;
        }
        for path in world.files(broker).into_iter().map(|(path, _)| path).collect::<BTreeSet<_>>() {
            let (Some(base_offset), Some(home)) = (base_offset(&path), home(world, broker, &path)) else { continue };
            let of_log = self.segments.entry(home).or_default();
            let is_within = of_log.range(..base_offset).next_back().is_some_and(|(_, end)| base_offset < *end);
            tracing::debug!(?path, is_within, "a segment at the end");
            if !is_within {
                let content = world.file_content(broker, &path.with_extension("log")).unwrap_or_default();
                of_log.insert(base_offset, end_offset(&content, base_offset));
            }
        }
    }

    /// Looks at what a crash has left.
    pub(crate) fn crash(&mut self, world: &World, broker: NodeId, number: u64) {
        self.look(world, broker);
        self.crashes = number + 1;
        let mut damage: BTreeMap<PathBuf, Vec<Range<u64>>> = BTreeMap::new();
        for found in world.damage(broker) {
            if let Some(path) = found.path.filter(|path| is_journal(path)) {
                damage.entry(path).or_default().push(found.range);
            }
        }
        if damage.is_empty() {
            return;
        }
        let mut snapshot = Snapshot::default();
        let mut sequences: BTreeMap<PathBuf, BTreeSet<(u64, u64)>> = BTreeMap::new();
        for (path, _) in world.files(broker).into_iter().filter(|(path, _)| is_journal(path)) {
            let bytes = world.file_content(broker, &path).expect("it was just listed");
            let ranges = damage.get(&path).map_or(&[][..], Vec::as_slice);
            let mut groups = whole_groups(&bytes);
            // Whole, but in another's place: nobody looks for it there.
            groups.retain(|group| !ranges.iter().any(|range| range.start < group.end && group.start < range.end));
            tracing::debug!(?path, ?ranges, "journal at crash {number}");
            for group in &groups {
                let held: Vec<_> = entries(&bytes, group)
                    .map(|(p, h)| format!("{p} {:?} o{} {}", h.offsets, h.ownership, h.whole))
                    .collect();
                tracing::trace!(
                    start = group.start,
                    incarnation = group.incarnation,
                    seq = group.sequence,
                    synced = group.synced_up_to,
                    ?held
                );
            }
            for (partition, held) in groups.iter().flat_map(|group| entries(&bytes, group)) {
                snapshot.held.entry(partition).or_default().push(held);
            }
            let journal = path.parent().expect("a journal file lies in its journal").to_owned();
            let Use { file, incarnation, last_sequence } = use_of(&bytes);
            let present = groups.iter().filter(|group| group.incarnation == incarnation);
            let of_file = present.map(|group| (file, group.sequence)).chain([(file, last_sequence)]);
            sequences.entry(journal).or_default().extend(of_file);
            // Without its header a file that held nothing else cannot be told from a free one.
            snapshot.unproved |= ranges.iter().any(|range| range.start == 0 && range.end >= 2 * BLOCK as u64);
            snapshot.ambiguous |= ranges.iter().any(|range| is_at_end(&bytes, &groups, range));
        }
        let lacks_two =
            |of: &BTreeSet<(u64, u64)>| of.iter().zip(of.iter().skip(1)).any(|(one, next)| next.1 > one.1 + 2);
        snapshot.unproved |= sequences.values().any(lacks_two);
        self.snapshots.insert(number, snapshot);
    }

    /// Why the record at this offset, of which a client knew after `since` crashes, may be gone; `None` if nothing
    /// excuses it. `directory` is the name of its partition's. Where clients were not `told` only a [`Excuse::Tail`] does.
    pub(crate) fn excuse(
        &self,
        partition: Partition,
        directory: &str,
        offset: i64,
        since: u64,
        told: bool,
    ) -> Option<Excuse> {
        let is_in_bad_file = self.is_segment_damaged(partition, directory, offset)
            || self.was_in_bad_file(partition, directory, offset, since);
        let in_segment = is_in_bad_file.then_some(Excuse::Segment);
        let in_journal = self.snapshots.range(since..).filter_map(|(_, snapshot)| snapshot.excuse(partition, offset));
        in_segment.into_iter().chain(in_journal).find(|excuse| told || *excuse == Excuse::Tail)
    }

    /// Whether anything that this partition's records were ever in was damaged.
    pub(crate) fn is_touched(&self, directory: &str) -> bool {
        // Whose the others are their names say, by an id.
        let is_its = |bad: &BadFile| bad.directory == directory || bad.directory.starts_with('@');
        !self.snapshots.is_empty() || self.bad_files.iter().any(is_its)
    }

    /// Whether a journal was damaged at some crash.
    pub(crate) fn is_any_journal_damaged(&self) -> bool {
        !self.snapshots.is_empty()
    }

    /// Whether a log may have begun anew after an earlier end: a journal's end was damaged at some crash, or groups of
    /// which nothing is known and whose loss the operator has accepted.
    pub(crate) fn was_ambiguous(&self) -> bool {
        self.snapshots.values().any(|snapshot| snapshot.ambiguous || snapshot.unproved)
    }

    /// Whether the segment into which this offset belongs, or an index of it, is or was damaged, in the partition's usual
    /// directory or in its other one.
    pub(crate) fn is_segment_damaged(&self, partition: Partition, directory: &str, offset: i64) -> bool {
        self.bad_files_at(partition, directory, offset).next().is_some()
    }

    /// Whether both that segment and an index of it were damaged. A write that the disk put into the wrong file leaves
    /// batches that are whole; the checksums of the index alone tell whose they are not (seed 1691 of an older engine).
    pub(crate) fn may_hold_others_records(&self, partition: Partition, directory: &str, offset: i64) -> bool {
        let mut kinds: Vec<_> = self.bad_files_at(partition, directory, offset).map(|bad| bad.is_index).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds.len() == 2
    }

    fn bad_files_at(&self, partition: Partition, directory: &str, offset: i64) -> impl Iterator<Item = &BadFile> {
        let owner = Some(Uuid(partition.topic).to_string());
        self.bad_files_of(partition, directory).filter(move |bad| {
            let segments = self.segments.get(&(bad.directory.clone(), owner.clone()));
            let next = segments.and_then(|all| all.range(bad.base_offset + 1..).next());
            bad.base_offset <= offset && next.is_none_or(|(next, _)| offset < *next)
        })
    }

    /// Whether the record, of which a client knew after `since` crashes, may have been in a file when that was damaged. The
    /// log may have gone on in another since then whose name says less: what had gone past the journal to the end of a bad
    /// file lies after what had not been drained yet (seed 711).
    fn was_in_bad_file(&self, partition: Partition, directory: &str, offset: i64, since: u64) -> bool {
        let held = |bad: &BadFile| bad.base_offset <= offset && bad.next.is_none_or(|next| offset < next);
        self.bad_files_of(partition, directory).any(|bad| held(bad) && since <= bad.crashes)
    }

    fn bad_files_of(&self, partition: Partition, directory: &str) -> impl Iterator<Item = &BadFile> {
        let topic_id = Uuid(partition.topic);
        let owner = Some(topic_id.to_string());
        let other = other_name(PartitionId { topic_id, partition: partition.number });
        self.bad_files.iter().filter(move |bad| {
            let is_there = bad.directory == directory || bad.directory == other;
            is_there && (bad.owner.is_none() || bad.owner == owner)
        })
    }
}

impl Snapshot {
    fn excuse(&self, partition: Partition, offset: i64) -> Option<Excuse> {
        if self.ambiguous {
            return Some(Excuse::Tail);
        }
        let held = self.held.get(&partition).map_or(&[][..], Vec::as_slice);
        let newest = held.iter().map(|held| held.ownership).max();
        let copies = || held.iter().filter(|held| Some(held.ownership) == newest && held.offsets.contains(&offset));
        let is_whole = copies().any(|held| held.whole);
        let is_named = copies().next().is_some();
        match self.unproved {
            true => Some(Excuse::Tail),
            false => (!is_whole && is_named).then_some(Excuse::Journal),
        }
    }
}

/// The first offset that belongs into a file of a partition, if it has any.
fn base_offset(path: &Path) -> Option<i64> {
    let is_of_segment = matches!(path.extension()?.to_str()?, "log" | "index" | "txnindex");
    // One that was compacted has its generation behind it.
    path.file_stem()?.to_str()?.split('.').next()?.parse().ok().filter(|_| is_of_segment)
}

/// One past the last offset of a segment's batches, as far as they can be told apart.
fn end_offset(content: &[u8], base_offset: i64) -> i64 {
    batches(content).map_while(Result::ok).fold(base_offset, |end, batch| end.max(batch.last_offset() + 1))
}

/// The directory of a partition's file, and whose it is; nobody knows if what says so is gone or damaged itself.
fn home(world: &World, broker: NodeId, path: &Path) -> Option<(String, Owner)> {
    let directory = path.parent()?;
    let says = directory.join("partition.metadata");
    let whole = !world.is_damaged(broker, &says, 0..u64::MAX / 2);
    let text = world.file_content(broker, &says).filter(|_| whole).and_then(|bytes| String::from_utf8(bytes).ok());
    let owner = text.and_then(|text| Some(text.split_once("topic_id: ")?.1.lines().next()?.to_owned()));
    Some((directory.file_name()?.to_str()?.to_owned(), owner))
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "journal")
}

struct Group {
    start: u64,
    end: u64,
    /// Where its entries begin, and how many there are; the previous group's follow.
    directory: usize,
    entries: usize,
    previous: usize,
    incarnation: u64,
    sequence: u64,
    synced_up_to: u64,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// The groups whose checksum is right, of any use of the file.
fn whole_groups(bytes: &[u8]) -> Vec<Group> {
    let starts = (0..bytes.len()).step_by(BLOCK).filter(|at| bytes[*at..].starts_with(GROUP_MAGIC));
    starts.filter_map(|at| group_at(bytes, at)).collect()
}

fn group_at(bytes: &[u8], start: usize) -> Option<Group> {
    let header = bytes.get(start..start + GROUP_HEADER)?;
    let checked = bytes.get(start + 12..start + u32_at(header, 12) as usize)?;
    (crc32c::crc32c(checked) == u32_at(header, 8)).then(|| Group {
        start: start as u64,
        end: start as u64 + u64::from(u32_at(header, 12)),
        directory: start + GROUP_HEADER + u32_at(header, 68) as usize,
        entries: u32_at(header, 72) as usize,
        previous: u32_at(header, 76) as usize,
        incarnation: u64_at(header, 40),
        sequence: u64_at(header, 48),
        synced_up_to: u64_at(header, 56),
    })
}

/// What a whole group says that it holds, and the one before it.
fn entries<'a>(bytes: &'a [u8], group: &Group) -> impl Iterator<Item = (Partition, Held)> + 'a {
    let (from, own, all) = (group.directory, group.entries, group.entries + group.previous);
    (0..all).map(move |index| {
        let entry = &bytes[from + index * ENTRY..from + (index + 1) * ENTRY];
        let topic = entry[1..17].try_into().expect("16 bytes");
        let offsets = u64_at(entry, 29) as i64..u64_at(entry, 37) as i64;
        let held = Held { ownership: u64_at(entry, 21), offsets, whole: index < own };
        (Partition { topic, number: u32_at(entry, 17) as i32 }, held)
    })
}

/// Whether no whole group after the damage, of the file's present use, says that what is damaged had been synced: the
/// last groups are written side by side. (A newer file could still prove it: then what was lost is told.)
fn is_at_end(bytes: &[u8], groups: &[Group], damage: &Range<u64>) -> bool {
    let Use { incarnation, last_sequence, .. } = use_of(bytes);
    let present = || groups.iter().filter(|group| group.incarnation == incarnation);
    let before = present().filter(|group| group.end <= damage.start).map(|group| group.sequence).max();
    let before = before.unwrap_or(last_sequence);
    let mut behind = present().filter(|group| group.start >= damage.end);
    !behind.any(|group| group.synced_up_to > before)
}

/// What a file is used for at present.
#[derive(Default)]
struct Use {
    file: u64,
    incarnation: u64,
    /// The last group before it.
    last_sequence: u64,
}

/// As its header says.
fn use_of(bytes: &[u8]) -> Use {
    let copies = [bytes.get(..BLOCK), bytes.get(BLOCK..2 * BLOCK)];
    let header = copies.into_iter().flatten().find(|block| block.starts_with(FILE_MAGIC));
    let read =
        |block| Use { file: u64_at(block, 24), incarnation: u64_at(block, 32), last_sequence: u64_at(block, 40) };
    header.map_or_else(Use::default, read)
}
