//! Tracks the corruption that the simulator injected, and decides which lost records it explains.
//!
//! A record may be lost only if corruption hit a stored copy: its segment, or the latest journal commit group that
//! holds it. Every start rewrites undrained records under a higher owner epoch, which makes older commit groups
//! irrelevant. The ledger polls for new corruption, and at each crash inspects the journals that the next start will
//! read.
//!
//! The ledger parses as little of the journal format as possible, with its own code, so that it does not repeat the
//! engine's mistakes. A segment's name is its base offset, so a bad file explains only losses in its own partition, up
//! to the next segment.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use checker::Partition;
use engine_runtime::io::sim::{NodeId, World};
use engine_storage::log::PartitionId;
use engine_storage::log::partition::directory::fallback_name;
use wire::protocol::Uuid;
use wire::record::batches;

const BLOCK: usize = 4096;
/// Magic of a commit group. Byte offsets in the header: CRC at 8 (covering everything from 12), total length at 12,
/// incarnation at 40, sequence at 48, last synced sequence at 56, payload length at 68, entry counts of this and the
/// previous group at 72 and 76. The entries follow the payload.
const GROUP_MAGIC: &[u8] = b"CLJG";
const GROUP_HEADER: usize = 80;
/// Size of a commit group entry: kind at byte 0, topic id at 1, partition at 17, owner epoch at 21, base offset at 29,
/// end offset at 37.
const ENTRY: usize = 61;
/// Magic of a journal file. Byte offsets in the header: sequence at 24, incarnation at 32, last preceding commit group
/// at 40.
const FILE_MAGIC: &[u8] = b"CLJF";

/// An offset range that a commit group held under an owner epoch.
struct JournaledRange {
    owner_epoch: u64,
    offsets: Range<i64>,
    /// True if read from the intact commit group itself, false if known only from its successor.
    is_intact: bool,
}

/// The state of the journals at a crash. Recorded only if they contain corruption.
#[derive(Default)]
struct Snapshot {
    held: BTreeMap<Partition, Vec<JournaledRange>>,
    /// Whether corruption hit the end of a journal, where no later commit group proves what was synced.
    ambiguous: bool,
    /// Whether two adjacent commit groups are corrupt, so that the contents of the first are unknown.
    has_unknown_gap: bool,
}

/// The topic id in a directory's `partition.metadata`, if readable. Directory names can be reused.
type Owner = Option<String>;

/// A segment or index file that is or was corrupt.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BadFile {
    is_index: bool,
    directory: String,
    owner: Owner,
    /// Base offset of the segment.
    base_offset: i64,
    /// The first offset of the next segment at that time, if there was one.
    next: Option<i64>,
    /// Number of crashes before the file was corrupted.
    crashes: u64,
}

/// All corruption injected so far.
#[derive(Default)]
pub(crate) struct CorruptionLedger {
    bad_files: BTreeSet<BadFile>,
    /// Base and end offsets of the segments at the end of the test, by directory and topic id.
    segments: BTreeMap<(String, Owner), BTreeMap<i64, i64>>,
    /// Journal snapshots by crash number.
    snapshots: BTreeMap<u64, Snapshot>,
    /// Crashes so far.
    crashes: u64,
}

/// The injected corruption that explains a lost record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LossCause {
    /// The record's segment or one of its indexes is corrupt.
    Segment,
    /// The commit group that held the record is corrupt.
    Journal,
    /// One of a journal's last commit groups is corrupt, which looks like a torn write; or two adjacent groups are, so
    /// the contents of the first are unknown.
    Tail,
}

impl CorruptionLedger {
    /// Records newly corrupted files; cheap if there are none. Rewritten data still counts as corrupt, because
    /// reopening a segment reads the start of its last block from disk.
    pub(crate) fn poll(&mut self, world: &World, broker: NodeId) {
        world.take_corrupted_files(broker).iter().for_each(|path| self.record_bad_file(world, broker, path));
    }

    /// Records that a file has been or is about to be corrupted.
    pub(crate) fn record_bad_file(&mut self, world: &World, broker: NodeId, path: &Path) {
        let Some(base_offset) = base_offset(path) else { return };
        let Some((directory, owner)) = dir_and_owner(world, broker, path) else { return };
        tracing::debug!(?path, ?owner, "file corrupted");
        let is_in_same_dir = |other: &PathBuf| other.parent() == path.parent();
        let files = world.files(broker).into_iter().map(|(other, _)| other).filter(is_in_same_dir);
        let next = files.filter_map(|other| self::base_offset(&other)).filter(|other| *other > base_offset).min();
        let is_index = path.extension().is_some_and(|extension| extension != "log");
        self.bad_files.insert(BadFile { is_index, directory, owner, base_offset, next, crashes: self.crashes });
    }

    /// Records the final segments at the end of the test.
    ///
    /// A file whose base offset lies within the previous segment is ignored: the broker crashed before checkpointing
    /// it, and the log continued in the old segment.
    pub(crate) fn close(&mut self, world: &World, broker: NodeId) {
        // Segment ranges are only needed to explain bad files.
        if self.bad_files.is_empty() {
            return;
        }
        for path in world.files(broker).into_iter().map(|(path, _)| path).collect::<BTreeSet<_>>() {
            let (Some(base_offset), Some(key)) = (base_offset(&path), dir_and_owner(world, broker, &path)) else {
                continue;
            };
            let of_log = self.segments.entry(key).or_default();
            let is_within = of_log.range(..base_offset).next_back().is_some_and(|(_, end)| base_offset < *end);
            tracing::debug!(?path, is_within, "final segment");
            if !is_within {
                let content = world.file_content(broker, &path.with_extension("log")).unwrap_or_default();
                of_log.insert(base_offset, end_offset(&content, base_offset));
            }
        }
    }

    /// Inspects the journals after crash `number`.
    pub(crate) fn crash(&mut self, world: &World, broker: NodeId, number: u64) {
        self.poll(world, broker);
        self.crashes = number + 1;
        let mut corruption: BTreeMap<PathBuf, Vec<Range<u64>>> = BTreeMap::new();
        for found in world.corruption(broker) {
            if let Some(path) = found.path.filter(|path| is_journal(path)) {
                corruption.entry(path).or_default().push(found.range);
            }
        }
        if corruption.is_empty() {
            return;
        }
        let mut snapshot = Snapshot::default();
        let mut sequences: BTreeMap<PathBuf, BTreeSet<(u64, u64)>> = BTreeMap::new();
        for (path, _) in world.files(broker).into_iter().filter(|(path, _)| is_journal(path)) {
            let bytes = world.file_content(broker, &path).expect("a listed file exists");
            let ranges = corruption.get(&path).map_or(&[][..], Vec::as_slice);
            let mut groups = intact_groups(&bytes);
            // Ignore misdirected writes: the commit group is intact, but recovery does not look for it there.
            groups.retain(|group| !ranges.iter().any(|range| range.start < group.end && group.start < range.end));
            tracing::debug!(?path, ?ranges, "journal at crash {number}");
            for group in &groups {
                let held: Vec<_> = entries(&bytes, group)
                    .map(|(p, h)| format!("{p} {:?} o{} {}", h.offsets, h.owner_epoch, h.is_intact))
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
            let journal = path.parent().expect("a journal file has a parent directory").to_owned();
            let FileHeader { file, incarnation, last_sequence } = file_header(&bytes);
            let present = groups.iter().filter(|group| group.incarnation == incarnation);
            let of_file = present.map(|group| (file, group.sequence)).chain([(file, last_sequence)]);
            sequences.entry(journal).or_default().extend(of_file);
            // Without its header, an otherwise empty file looks like a free one.
            snapshot.has_unknown_gap |= ranges.iter().any(|range| range.start == 0 && range.end >= 2 * BLOCK as u64);
            snapshot.ambiguous |= ranges.iter().any(|range| is_at_end(&bytes, &groups, range));
        }
        let misses_two =
            |of: &BTreeSet<(u64, u64)>| of.iter().zip(of.iter().skip(1)).any(|(one, next)| next.1 > one.1 + 2);
        snapshot.has_unknown_gap |= sequences.values().any(misses_two);
        self.snapshots.insert(number, snapshot);
    }

    /// Returns the corruption that explains the loss of the record at `offset`, if any.
    ///
    /// `since` is the crash count when a client first saw the record, and `directory` is the partition's directory
    /// name. Only [`LossCause::Tail`] explains a loss that was not reported to clients.
    pub(crate) fn loss_cause(
        &self,
        partition: Partition,
        directory: &str,
        offset: i64,
        since: u64,
        was_reported: bool,
    ) -> Option<LossCause> {
        let is_in_bad_file = self.is_segment_corrupt(partition, directory, offset)
            || self.was_in_bad_file(partition, directory, offset, since);
        let in_segment = is_in_bad_file.then_some(LossCause::Segment);
        let in_journal =
            self.snapshots.range(since..).filter_map(|(_, snapshot)| snapshot.loss_cause(partition, offset));
        in_segment.into_iter().chain(in_journal).find(|loss_cause| was_reported || *loss_cause == LossCause::Tail)
    }

    /// Returns whether corruption hit any file that may have held this partition's records.
    pub(crate) fn is_affected(&self, directory: &str) -> bool {
        // Directories starting with '@' are named by id and may belong to any partition.
        let may_belong = |bad: &BadFile| bad.directory == directory || bad.directory.starts_with('@');
        !self.snapshots.is_empty() || self.bad_files.iter().any(may_belong)
    }

    /// Returns whether a journal was corrupt at any crash.
    pub(crate) fn is_any_journal_corrupt(&self) -> bool {
        !self.snapshots.is_empty()
    }

    /// Returns whether a log may have resumed from an earlier end offset. That happens if a journal's end was corrupt,
    /// or the operator accepted the loss of commit groups with unknown contents.
    pub(crate) fn was_ambiguous(&self) -> bool {
        self.snapshots.values().any(|snapshot| snapshot.ambiguous || snapshot.has_unknown_gap)
    }

    /// Returns whether the segment for `offset`, or one of its indexes, was ever corrupt, in the partition's regular or
    /// alternative directory.
    pub(crate) fn is_segment_corrupt(&self, partition: Partition, directory: &str, offset: i64) -> bool {
        self.bad_files_at(partition, directory, offset).next().is_some()
    }

    /// Returns whether both the segment for `offset` and one of its indexes were corrupt. A misdirected write leaves
    /// valid batches in the wrong file, which only the index checksums can detect.
    pub(crate) fn may_hold_foreign_records(&self, partition: Partition, directory: &str, offset: i64) -> bool {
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

    /// Returns whether a record first seen after `since` crashes may have been in a file when that file was corrupted.
    ///
    /// The final segment layout is not enough: the log may have continued in a segment with a lower base offset,
    /// because batches that bypassed the journal can lie beyond records that were not yet drained.
    fn was_in_bad_file(&self, partition: Partition, directory: &str, offset: i64, since: u64) -> bool {
        let held = |bad: &BadFile| bad.base_offset <= offset && bad.next.is_none_or(|next| offset < next);
        self.bad_files_of(partition, directory).any(|bad| held(bad) && since <= bad.crashes)
    }

    fn bad_files_of(&self, partition: Partition, directory: &str) -> impl Iterator<Item = &BadFile> {
        let topic_id = Uuid(partition.topic);
        let owner = Some(topic_id.to_string());
        let other = fallback_name(PartitionId { topic_id, partition: partition.number });
        self.bad_files.iter().filter(move |bad| {
            let is_there = bad.directory == directory || bad.directory == other;
            is_there && (bad.owner.is_none() || bad.owner == owner)
        })
    }
}

impl Snapshot {
    fn loss_cause(&self, partition: Partition, offset: i64) -> Option<LossCause> {
        if self.ambiguous {
            return Some(LossCause::Tail);
        }
        let held = self.held.get(&partition).map_or(&[][..], Vec::as_slice);
        let newest = held.iter().map(|held| held.owner_epoch).max();
        let copies = || held.iter().filter(|held| Some(held.owner_epoch) == newest && held.offsets.contains(&offset));
        let is_whole = copies().any(|held| held.is_intact);
        let is_named = copies().next().is_some();
        match self.has_unknown_gap {
            true => Some(LossCause::Tail),
            false => (!is_whole && is_named).then_some(LossCause::Journal),
        }
    }
}

/// Returns the base offset in the name of a segment or index file, or `None` for other files.
fn base_offset(path: &Path) -> Option<i64> {
    let is_of_segment = matches!(path.extension()?.to_str()?, "log" | "index" | "txnindex");
    // A compacted segment's name has a generation suffix.
    path.file_stem()?.to_str()?.split('.').next()?.parse().ok().filter(|_| is_of_segment)
}

/// Returns the offset after the last parsable batch of a segment.
fn end_offset(content: &[u8], base_offset: i64) -> i64 {
    batches(content).map_while(Result::ok).fold(base_offset, |end, batch| end.max(batch.last_offset() + 1))
}

/// Returns the directory name and topic id for a partition's file. The id is `None` if `partition.metadata` is missing
/// or corrupt.
fn dir_and_owner(world: &World, broker: NodeId, path: &Path) -> Option<(String, Owner)> {
    let directory = path.parent()?;
    let metadata_path = directory.join("partition.metadata");
    let is_intact = !world.is_corrupt(broker, &metadata_path, 0..u64::MAX / 2);
    let text = world
        .file_content(broker, &metadata_path)
        .filter(|_| is_intact)
        .and_then(|bytes| String::from_utf8(bytes).ok());
    let owner = text.and_then(|text| Some(text.split_once("topic_id: ")?.1.lines().next()?.to_owned()));
    Some((directory.file_name()?.to_str()?.to_owned(), owner))
}

fn is_journal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "journal")
}

struct CommitGroup {
    start: u64,
    end: u64,
    /// File position of the group's entries, which are followed by those of the previous group.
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

/// Returns the commit groups with a valid checksum, including those left from earlier uses of the file.
fn intact_groups(bytes: &[u8]) -> Vec<CommitGroup> {
    let starts = (0..bytes.len()).step_by(BLOCK).filter(|at| bytes[*at..].starts_with(GROUP_MAGIC));
    starts.filter_map(|at| group_at(bytes, at)).collect()
}

fn group_at(bytes: &[u8], start: usize) -> Option<CommitGroup> {
    let header = bytes.get(start..start + GROUP_HEADER)?;
    let checked = bytes.get(start + 12..start + u32_at(header, 12) as usize)?;
    (crc32c::crc32c(checked) == u32_at(header, 8)).then(|| CommitGroup {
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

/// Returns the ranges that an intact commit group lists for itself and for its predecessor.
fn entries<'a>(bytes: &'a [u8], group: &CommitGroup) -> impl Iterator<Item = (Partition, JournaledRange)> + 'a {
    let (from, own, all) = (group.directory, group.entries, group.entries + group.previous);
    (0..all).map(move |index| {
        let entry = &bytes[from + index * ENTRY..from + (index + 1) * ENTRY];
        let topic = entry[1..17].try_into().expect("16 bytes");
        let offsets = u64_at(entry, 29) as i64..u64_at(entry, 37) as i64;
        let held = JournaledRange { owner_epoch: u64_at(entry, 21), offsets, is_intact: index < own };
        (Partition { topic, number: u32_at(entry, 17) as i32 }, held)
    })
}

/// Returns true if no later intact commit group of the file's current incarnation proves that the corrupt range was
/// synced. The last groups are written concurrently. A newer file may still prove it, in which case the loss is
/// reported.
fn is_at_end(bytes: &[u8], groups: &[CommitGroup], corruption: &Range<u64>) -> bool {
    let FileHeader { incarnation, last_sequence, .. } = file_header(bytes);
    let present = || groups.iter().filter(|group| group.incarnation == incarnation);
    let before = present().filter(|group| group.end <= corruption.start).map(|group| group.sequence).max();
    let before = before.unwrap_or(last_sequence);
    let mut after = present().filter(|group| group.start >= corruption.end);
    !after.any(|group| group.synced_up_to > before)
}

/// The header fields that identify the current use of a journal file.
#[derive(Default)]
struct FileHeader {
    file: u64,
    incarnation: u64,
    /// Sequence of the last commit group before this file.
    last_sequence: u64,
}

/// Parses the first header copy that has the magic. Returns zeros if there is none.
fn file_header(bytes: &[u8]) -> FileHeader {
    let copies = [bytes.get(..BLOCK), bytes.get(BLOCK..2 * BLOCK)];
    let header = copies.into_iter().flatten().find(|block| block.starts_with(FILE_MAGIC));
    let read = |block| FileHeader {
        file: u64_at(block, 24),
        incarnation: u64_at(block, 32),
        last_sequence: u64_at(block, 40),
    };
    header.map_or_else(FileHeader::default, read)
}
