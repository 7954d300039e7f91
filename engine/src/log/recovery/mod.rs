//! The way back after a crash: checkpoints, then journals; no scan of segments.
//!
//! A group that is bad is *corrupt* if something later of the same journal says that it had been synced, and
//! *torn* otherwise. Nothing after a torn group was ever acknowledged: it is left alone, and the next file's
//! header cuts it off. The offsets of a corrupt group are known from the group after it; they stay taken,
//! and are answered CORRUPT_MESSAGE. Where two neighbours are lost, a partition whose end cannot be proved
//! takes no produce until an operator accepts the loss. So it is where the journal has lost its end: a file's header says how
//! long the file is, and whether another follows it. Everything that was read is flushed before it is
//! believed: after a kill the data may sit in the device's cache alone.
//!
//! Where a log was cut (see [`crate::log::maintenance::truncation`]), what was written before counts only below that place. Copies of what is
//! in no segment stand out of their order in the journal, so that the cut's number decides, and not the order (rule T3 of the
//! model `truncation`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::io::buffer::Buffer;
use crate::io::{Io, OpenMode};
use crate::limits::GROUP_BYTES;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{
    Entry, EntryKind, FILE_GROUPS_START, FileHeader, FileSpan, Group, GroupPlace, Lineage,
};
use crate::log::journal::{JournalStart, file_number, lock};
use crate::log::segment::chunk::batches_in;
use crate::log::segment::extent::Extent;
use checkpoint::Contents;
use log_checkpoint::LogRecord;

use journal_file::{JournalFile, Pieces};
use walk::{Accepted, DIRECTORY_BYTES, Drained, Lost, Walk};

pub(crate) mod checkpoint;
pub(crate) mod compaction_bounds;
mod journal_file;
pub(crate) mod leader_epochs;
pub(crate) mod log_checkpoint;
mod walk;

/// So many lost files of a journal are looked for: far more than it ever has.
const MOST_MISSING_FILES: usize = 1 << 16;

/// A log as it was found.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    /// What the newest checkpoint says, with the journal's news of its start.
    pub record: LogRecord,
    /// What follows the drained end, in order.
    pub pieces: Vec<Piece>,
}

/// A piece of a log above its drained end.
#[derive(Debug)]
pub(crate) enum Piece {
    /// The segments hold too much: the log was cut at this offset, below the drained end. It comes first.
    Cut(i64),
    /// Whole batches.
    Bytes(Entry, Bytes),
    /// Whole batches that lie in a segment; of them those from the entry's base offset on.
    Extent(Entry, Extent),
    /// Offsets up to this one are taken, but their records are destroyed.
    Damaged(i64),
}

/// A journal as it was found.
#[derive(Debug, Clone)]
pub(crate) struct RecoveredJournal {
    /// Whose it was.
    pub number: usize,
    /// Its directory.
    pub dir: PathBuf,
    /// Where it goes on.
    pub start: JournalStart,
    /// Its files that hold something of this start's replay: not to be used before all is taken over.
    pub needed: Vec<String>,
    /// Its files that hold nothing of worth.
    pub free: Vec<String>,
    /// The newest generation of its checkpoint.
    pub generation: u64,
    /// Whether a start has taken over its logs into it, and a checkpoint says so.
    pub has_checkpoint: bool,
    /// The number for the next file.
    pub next_name: u32,
}

/// Everything that was found.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    /// Every partition of the checkpoints and journals, also of topics that are gone.
    pub logs: BTreeMap<PartitionId, RecoveredLog>,
    /// Journals in the order of their numbers. After a change of the data directories there may be two of one.
    pub journals: Vec<RecoveredJournal>,
    /// Bytes read.
    pub bytes_read: u64,
    /// Groups found corrupt.
    pub corrupt_groups: u64,
    /// Whether a corrupt group's contents are unknown. It may have been a partition's first
    /// records, and then nothing here knows of that partition.
    pub is_unproved: bool,
    /// When the wall clock was last taken for right, in seconds since 1970; 0 if nobody knows.
    pub clock_s: u32,
}

impl Recovered {
    /// Whether no journal has ever had a checkpoint: that of a start comes before the first topic.
    pub(crate) fn lacks_checkpoints(&self) -> bool {
        self.journals.iter().all(|journal| !journal.has_checkpoint)
    }

    /// Whether no checkpoint says that the partition has segments, while a journal's files are there without one.
    pub(crate) fn may_have_lost_segments_of(&self, id: PartitionId) -> bool {
        let lacks_one = self.journals.iter().any(|journal| !journal.has_checkpoint && !journal.needed.is_empty());
        lacks_one && self.logs.get(&id).is_none_or(|log| log.record.drained_end_offset == 0)
    }
}

/// One thing that a journal says of a partition, with its place in the order of replay.
struct Said {
    journal: usize,
    sequence: u64,
    entry: Entry,
    payload: Payload,
}

/// What there is of an entry's payload.
enum Payload {
    Whole(Bytes),
    /// It was not kept: the journal's own checkpoint says that it is in a segment.
    InSegment,
    /// The group that held it is corrupt.
    Destroyed,
}

/// Groups of a journal up to this one are corrupt, and nothing says what they held.
#[derive(Clone, Copy)]
struct Gap {
    journal: usize,
    last_unknown: u64,
    /// The partition's greatest ownership that the journal knows of.
    ownership: u64,
}

/// What one journal says: its checkpoint and its groups.
pub struct Reading {
    journal: RecoveredJournal,
    contents: Vec<Contents>,
    walk: Walk,
    bytes_read: u64,
}

impl Reading {
    /// Groups that had been synced and are corrupt.
    pub(crate) fn corrupt_groups(&self) -> u64 {
        self.walk.corrupt_groups
    }
}

/// Reads every journal under `root`, whatever cores there are now.
#[cfg(test)]
pub(crate) async fn recover(io: &Io, root: &Path, quarantine: &Path) -> io::Result<Recovered> {
    let mut readings = Vec::new();
    for number in journals(io, root).await? {
        readings.push(read_journal(io, root, number, Some(quarantine)).await?);
    }
    Ok(combine(readings))
}

/// The numbers of the journals under `root`.
pub(crate) async fn journals(io: &Io, root: &Path) -> io::Result<Vec<usize>> {
    let entries = io.read_dir(root).await?;
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| entry.name.parse().ok()).collect())
}

/// Reads one journal, as any core may: nothing here depends on the others. Without a place for what may be a torn group
/// somebody only looks: nothing is locked, flushed or written.
pub(crate) async fn read_journal(
    io: &Io,
    root: &Path,
    number: usize,
    quarantine: Option<&Path>,
) -> io::Result<Reading> {
    let dir = root.join(number.to_string());
    let (contents, generation) = checkpoint::load(io, &dir).await?;
    for contents in &contents {
        let (generation, start) = (contents.generation, contents.start);
        let logs = contents.logs.len();
        tracing::debug!(dir = %dir.display(), generation, ?start, logs, "a checkpoint was read");
    }
    let mut bytes_read = 0;
    let Files { files, free, next_name, is_first_lost, is_last_lost } =
        read_files(io, &dir, &contents, quarantine.is_none(), &mut bytes_read).await?;
    let mut walk = walk::walk(io, &files, &Drained::new(&contents), quarantine).await?;
    bytes_read += files.iter().map(|file| file.pieces.bytes_read()).sum::<u64>();
    let start = journal_start(io, &contents, &files, &walk);
    if is_first_lost {
        tracing::error!(dir = %dir.display(), "the first file of the journal that is needed is lost: nobody knows what it held");
        walk.unknown.push(files.first().map_or(start.last_sequence, |next| next.header.last_sequence));
        walk.corrupt_groups += 1;
    }
    if is_last_lost {
        tracing::error!(dir = %dir.display(), "the newest file of the journal is lost: nobody knows what it held");
        walk.lose_end();
    }
    let needed = files.iter().map(|file| file.name.clone()).collect();
    let has_checkpoint = contents.iter().any(|contents| !contents.start.is_first());
    let journal = RecoveredJournal { number, dir, start, needed, free, generation, has_checkpoint, next_name };
    Ok(Reading { journal, contents, walk, bytes_read })
}

/// What all journals say together: a partition may stand in several, of earlier starts with other cores.
pub(crate) fn combine(mut readings: Vec<Reading>) -> Recovered {
    readings.sort_by(|one, other| {
        let key = |reading: &Reading| (reading.journal.number, reading.journal.dir.clone());
        key(one).cmp(&key(other))
    });
    let mut recovered = Recovered::default();
    let mut said: BTreeMap<PartitionId, Vec<Said>> = BTreeMap::new();
    let mut gaps: BTreeMap<PartitionId, Vec<Gap>> = BTreeMap::new();
    let mut records: BTreeMap<PartitionId, LogRecord> = BTreeMap::new();
    for (number, Reading { journal, contents, walk, bytes_read }) in readings.into_iter().enumerate() {
        recovered.bytes_read += bytes_read;
        recovered.corrupt_groups += walk.corrupt_groups;
        recovered.is_unproved |= !walk.unknown.is_empty();
        note_gaps(number, &contents, &walk, &mut gaps);
        recovered.clock_s = contents.iter().map(|contents| contents.start.clock_s).fold(recovered.clock_s, u32::max);
        collect_records(contents, &mut records);
        collect_entries(number, walk, &mut said);
        recovered.journals.push(journal);
    }
    for id in said.keys() {
        records.entry(*id).or_insert_with(|| LogRecord::new(*id));
    }
    for (id, record) in records {
        let entries = said.remove(&id).unwrap_or_default();
        let log = replay(record, entries, &gaps.remove(&id).unwrap_or_default());
        recovered.logs.insert(id, log);
    }
    recovered
}

/// The files of a journal.
struct Files {
    /// Those that the replay needs, in order.
    files: Vec<JournalFile>,
    /// Names of those that it does not.
    free: Vec<String>,
    /// The number for the next file.
    next_name: u32,
    /// The first that the replay needs is not there, or cannot be told from a free one.
    is_first_lost: bool,
    /// So it is with one that follows the last of `files`.
    is_last_lost: bool,
}

async fn read_files(
    io: &Io,
    dir: &Path,
    contents: &[Contents],
    only_looks: bool,
    bytes_read: &mut u64,
) -> io::Result<Files> {
    let needed_from = contents.iter().map(|contents| contents.start.file_sequence).min().unwrap_or(0);
    // Those of a start that was cut off before its first checkpoint hold nothing but copies of what is in these.
    let is_own = |lineage: &Lineage| {
        if planted!(CutOffStartCounts) {
            return true;
        }
        contents.is_empty() || contents.iter().any(|contents| contents.start.journal == lineage.journal)
    };
    let (mut files, mut free, mut next_name) = (Vec::new(), Vec::new(), 0);
    for entry in io.read_dir(dir).await? {
        let Some(number) = file_number(&entry.name) else { continue };
        next_name = next_name.max(number + 1);
        let pieces = open_pieces(io, dir.join(&entry.name), only_looks).await?;
        let head = pieces.at(0, FILE_GROUPS_START as usize + GROUP_BYTES).await?;
        pieces.rest();
        let header = header_of(&head, is_own);
        match header.filter(|header| header.lineage.file_sequence >= needed_from) {
            Some(header) => files.push(JournalFile::new(entry.name, header, pieces)),
            None => free.push((entry.name, pieces)),
        }
    }
    let (mut files, doubles) = without_doubles(files).await?;
    free.extend(doubles);
    let lost = missing(&files, contents);
    let candidates = if lost.is_empty() { Vec::new() } else { std::mem::take(&mut free) };
    for (name, pieces) in candidates {
        let is_lost = |lineage: &Lineage| is_own(lineage) && lost.contains(&lineage.file_sequence);
        let header = FileHeader::parse(&pieces.at(0, FILE_GROUPS_START as usize).await?);
        let header = match header.filter(|header| is_lost(&header.lineage)) {
            None => any_group(&pieces, is_lost).await?,
            found => found,
        };
        pieces.rest();
        match header {
            Some(header) => files.push(JournalFile::new(name, header, pieces)),
            None => free.push((name, pieces)),
        }
    }
    files.sort_by_key(|file| file.header.lineage.file_sequence);
    let is_first_lost = missing(&files, contents).contains(&needed_from);
    let is_last_lost = files.last().is_some_and(|last| last.header.span.is_followed);
    *bytes_read += free.iter().map(|(_, pieces)| pieces.bytes_read()).sum::<u64>();
    let free = free.into_iter().map(|(name, _)| name).collect();
    Ok(Files { files, free, next_name, is_first_lost, is_last_lost })
}

/// A file of the journal, to be read: what it holds is on stable storage from now on, and nobody writes to it any more.
async fn open_pieces(io: &Io, path: PathBuf, only_looks: bool) -> io::Result<Pieces> {
    if only_looks {
        let len = io.open(&path, OpenMode::Read).await?.len().await?;
        return Ok(Pieces::new(io, path, len));
    }
    let file = io.open(&path, OpenMode::ReadWrite).await?;
    lock(io, &file).await?;
    if !planted!(ServeBeforeRecoveryFlush) {
        file.sync().await?;
    }
    Ok(Pieces::new(io, path, file.len().await?))
}

/// Of two files of one sequence the one with more of its groups: a misdirected write has put a group of it where the
/// other's first should be, and so given that another name.
async fn without_doubles(files: Vec<JournalFile>) -> io::Result<(Vec<JournalFile>, Vec<(String, Pieces)>)> {
    let sequence = |file: &JournalFile| file.header.lineage.file_sequence;
    let mut seen = BTreeMap::new();
    files.iter().for_each(|file| *seen.entry(sequence(file)).or_insert(0) += 1);
    let mut counted = Vec::with_capacity(files.len());
    for file in files {
        let groups = if seen[&sequence(&file)] > 1 { file.count_groups().await? } else { 0 };
        counted.push((sequence(&file), std::cmp::Reverse(groups), file));
    }
    counted.sort_by_key(|(sequence, groups, _)| (*sequence, *groups));
    let (mut kept, mut doubles): (Vec<JournalFile>, _) = (Vec::new(), Vec::new());
    for (_, _, file) in counted {
        match kept.last().is_some_and(|last| sequence(last) == sequence(&file)) {
            true => doubles.push((file.name, file.pieces)),
            false => kept.push(file),
        }
    }
    Ok((kept, doubles))
}

/// The files, by their sequence, that are not among these although they must be: they are numbered without a gap.
fn missing(files: &[JournalFile], contents: &[Contents]) -> BTreeSet<u64> {
    let there: BTreeSet<u64> = files.iter().map(|file| file.header.lineage.file_sequence).collect();
    let is_end = there.is_empty() && matches!(contents, [only] if only.start.is_end);
    let needed_from = contents.iter().map(|contents| contents.start.file_sequence).min();
    let Some(needed_from) = needed_from.filter(|_| !is_end) else { return BTreeSet::new() };
    let said = |file: &JournalFile| file.header.lineage.file_sequence + u64::from(file.header.span.is_followed);
    let last = files.iter().map(said).max().unwrap_or(needed_from);
    (needed_from..=last).filter(|sequence| !there.contains(sequence)).take(MOST_MISSING_FILES).collect()
}

/// The file's header; or what its first group says, if both copies are lost, or are those of an earlier use of the
/// file because the write of the newer ones was.
fn header_of(head: &Bytes, is_own: impl Fn(&Lineage) -> bool) -> Option<FileHeader> {
    let header = FileHeader::parse(head);
    let first = Group::parse_any(&head.slice(head.len().min(FILE_GROUPS_START as usize)..)).ok();
    let said = [first.map(|group| header_before(group.place)), header];
    // Of equal ones the last, which is the header itself.
    said.into_iter()
        .flatten()
        .filter(|header| is_own(&header.lineage))
        .max_by_key(|header| header.lineage.file_sequence)
}

/// The header of a file as its first group knows it.
fn header_before(first: GroupPlace) -> FileHeader {
    FileHeader {
        lineage: first.lineage,
        last_sequence: first.sequence.saturating_sub(1),
        last_crc: first.previous_crc,
        synced_up_to: first.synced_up_to,
        span: FileSpan::default(),
    }
}

/// What the first whole group of such a use says of the file's header, which is lost, and of its first groups, which
/// are lost as well.
async fn any_group(pieces: &Pieces, is_wanted: impl Fn(&Lineage) -> bool) -> io::Result<Option<FileHeader>> {
    let mut first: Option<GroupPlace> = None;
    let see = |_, group: Group| {
        let place = group.place;
        if is_wanted(&place.lineage) && first.is_none_or(|first| place.sequence < first.sequence) {
            first = Some(place);
        }
    };
    pieces.each_group(FILE_GROUPS_START as usize, None, see).await?;
    Ok(first.map(header_before))
}

/// An ambiguous tail is kept, not used: the very last group, if it had been synced, cannot prove it.
async fn keep_aside(io: &Io, file: &JournalFile, position: usize, quarantine: &Path) -> io::Result<()> {
    let most = GROUP_BYTES + DIRECTORY_BYTES;
    let rest = file.pieces.at(position, most).await?;
    let (journal, sequence) = (file.pieces.journal(), file.header.lineage.file_sequence);
    let name = format!("{journal}-{sequence}-{}-{position}", file.name);
    let kept = io.open(&quarantine.join(name), OpenMode::Create).await?;
    let mut copy = Buffer::copy_of(&rest[..rest.len().min(most)]);
    copy.pad_to_block();
    kept.write_at(0, copy.freeze()).await?;
    kept.sync().await?;
    io.sync_dir(quarantine).await
}

fn journal_start(io: &Io, contents: &[Contents], files: &[JournalFile], walk: &Walk) -> JournalStart {
    let checkpointed = contents.iter().map(|contents| contents.start);
    let newest = files.iter().map(|file| file.header.lineage.file_sequence);
    // A clean stop leaves no file to replay: numbering goes on from what the checkpoint says.
    let next_file = newest
        .map(|sequence| sequence + 1)
        .chain(checkpointed.clone().map(|start| start.file_sequence + u64::from(!start.is_end)))
        .max()
        .unwrap_or(1);
    let checkpointed_sequence = checkpointed.map(|start| start.last_sequence).max().unwrap_or(0);
    let (last_sequence, last_crc) =
        if files.is_empty() { (checkpointed_sequence, 0) } else { (walk.last_sequence, walk.last_crc) };
    JournalStart { file_sequence: next_file, last_sequence, last_crc, ..JournalStart::new(io) }
}

/// Partitions that may have had entries in groups of which nothing is known.
fn note_gaps(journal: usize, contents: &[Contents], walk: &Walk, gaps: &mut BTreeMap<PartitionId, Vec<Gap>>) {
    let Some(&last_unknown) = walk.unknown.iter().max() else { return };
    let accepted = walk.groups.iter().flat_map(|group| group.entries.iter().map(|(entry, _)| entry));
    let entries = accepted.chain(walk.lost.iter().map(|lost| &lost.entry));
    let records = contents.iter().flat_map(|contents| contents.logs.values());
    let known = records.map(|record| (record.id, record.ownership));
    let mut newest: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for (id, ownership) in known.chain(entries.map(|entry| (entry.id, entry.ownership))) {
        let newest = newest.entry(id).or_default();
        *newest = ownership.max(*newest);
    }
    for (id, ownership) in newest {
        gaps.entry(id).or_default().push(Gap { journal, last_unknown, ownership });
    }
}

/// The record with the highest ownership counts; of one ownership, the newest (they come newest first).
fn collect_records(contents: Vec<Contents>, records: &mut BTreeMap<PartitionId, LogRecord>) {
    for (id, record) in contents.into_iter().flat_map(|contents| contents.logs) {
        match records.get(&id) {
            Some(known) if known.ownership >= record.ownership => {}
            _ => drop(records.insert(id, record)),
        }
    }
}

fn collect_entries(journal: usize, walk: Walk, said: &mut BTreeMap<PartitionId, Vec<Said>>) {
    let mut add = |sequence, entry: Entry, payload| {
        said.entry(entry.id).or_default().push(Said { journal, sequence, entry, payload });
    };
    for Accepted { sequence, entries } in walk.groups {
        entries.into_iter().for_each(|(entry, bytes)| add(sequence, entry, Payload::Whole(bytes)));
    }
    for (sequence, entry) in walk.in_segments.into_values() {
        add(sequence, entry, Payload::InSegment);
    }
    for Lost { sequence, entry, bytes } in walk.lost {
        if planted!(LostCutIgnored) && entry.kind == EntryKind::Cut {
            continue;
        }
        add(sequence, entry, bytes.map_or(Payload::Destroyed, Payload::Whole));
    }
}

/// Applies what the journals say to what the checkpoint knows. Idempotent: what lies at or below the end
/// already reached is skipped.
fn replay(mut record: LogRecord, mut said: Vec<Said>, gaps: &[Gap]) -> RecoveredLog {
    said.retain(|said| {
        if planted!(OwnershipIgnored) {
            return true;
        }
        said.entry.ownership >= record.ownership
    });
    let proves = |gap: &Gap, said: &Said| said.journal == gap.journal && said.sequence > gap.last_unknown;
    let is_open = |gap: &&Gap| gap.ownership >= record.ownership && !said.iter().any(|said| proves(gap, said));
    record.suspended |= gaps.iter().any(|gap| is_open(&gap));
    // Of one offset there may be several copies, in journals of failed starts. Any that is whole will do: what a
    // corrupt one held is taken all the same.
    said.sort_by_key(|said| (said.entry.base_offset, std::cmp::Reverse(said.entry.ownership), said.sequence));
    let cuts = Cuts::of(&said);
    if planted!(OlderCutDropped) {
        said.retain(|said| said.entry.cut >= cuts.newest());
    }
    if planted!(CheckpointCutEnough) {
        said.retain(|said| said.entry.cut >= record.cut);
    }
    let mut unknown_cut = cuts.of_segments(record.cut);
    if planted!(NoCutAtRecovery) {
        unknown_cut = i64::MAX;
    }
    let drained_end = record.drained_end_offset;
    let mut end = drained_end.min(unknown_cut);
    let mut taken = record.damaged.last().map_or(0, |range| range.1.min(unknown_cut));
    record.damaged.retain(|range| range.1 <= end);
    record.cut = record.cut.max(cuts.newest());
    let (mut pieces, mut destroyed) = (Vec::new(), 0);
    pieces.extend((end < drained_end).then_some(Piece::Cut(end)));
    for Said { mut entry, payload, .. } in said {
        record.ownership = record.ownership.max(entry.ownership);
        // What an extent names may go with the rest of a segment that was cut.
        let is_in_segment = entry.kind == EntryKind::Extent;
        let cut = if is_in_segment { cuts.of_segments(entry.cut) } else { cuts.first_after(entry.cut) };
        if entry.base_offset >= cut && entry.kind != EntryKind::LogStart {
            continue;
        }
        entry.end_offset = entry.end_offset.min(cut).max(entry.base_offset);
        taken = taken.max(entry.end_offset);
        match payload {
            _ if entry.kind == EntryKind::LogStart => {
                record.log_start_offset = record.log_start_offset.max(entry.base_offset);
            }
            _ if entry.kind == EntryKind::Cut => {}
            Payload::InSegment => {
                let (drained, entry_end) = (drained_end, entry.end_offset);
                assert!(entry_end <= drained, "{}: drained to {drained}, and once to {entry_end}", record.id);
            }
            Payload::Whole(bytes) if entry.end_offset > end => {
                if entry.base_offset > end {
                    destroyed += entry.base_offset - end;
                    pieces.push(Piece::Damaged(entry.base_offset));
                    end = entry.base_offset;
                }
                let rest = Entry { base_offset: end, ..entry };
                end = entry.end_offset;
                pieces.push(match entry.kind {
                    EntryKind::Extent => {
                        Extent::decode(&bytes).map_or(Piece::Damaged(end), |at| Piece::Extent(rest, at))
                    }
                    _ => Piece::Bytes(rest, batches_in(&bytes, rest.base_offset..rest.end_offset)),
                });
            }
            _ => {}
        }
    }
    if taken > end {
        destroyed += taken - end;
        pieces.push(Piece::Damaged(taken));
        end = taken;
    }
    record.log_start_offset = record.log_start_offset.min(end);
    let (ownership, cut, start) = (record.ownership, record.cut, record.log_start_offset);
    tracing::debug!(partition = %record.id, ownership, cut, start, drained_end, end, destroyed, suspended = record.suspended, "a log was found");
    RecoveredLog { record, pieces }
}

/// Where a log was cut.
struct Cuts(Vec<Entry>);

impl Cuts {
    fn of(said: &[Said]) -> Cuts {
        if planted!(CutForgottenByReplay) {
            return Cuts(Vec::new());
        }
        let is_cut = |said: &&Said| said.entry.kind == EntryKind::Cut;
        Cuts(said.iter().filter(is_cut).map(|said| said.entry).collect())
    }

    /// Up to where counts what was written after that cut; all of it if there was no later one.
    fn first_after(&self, mut cut: u32) -> i64 {
        if planted!(AppendKeepsCut) {
            cut = cut.saturating_sub(1);
        }
        self.0.iter().filter(|later| later.cut > cut).map(|later| later.end_offset).min().unwrap_or(i64::MAX)
    }

    /// Up to where segments count that are of that cut.
    fn of_segments(&self, cut: u32) -> i64 {
        self.0.iter().filter(|later| later.cut > cut).map(|later| later.base_offset).min().unwrap_or(i64::MAX)
    }

    fn newest(&self) -> u32 {
        self.0.iter().map(|cut| cut.cut).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
