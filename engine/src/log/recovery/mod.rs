//! Startup recovery: loads the checkpoints and replays the journals, without scanning segments.
//!
//! An invalid commit group is *corrupt* if something later in the same journal shows that it had been synced, and
//! *torn* otherwise.
//!
//! - Nothing after a torn group was ever acknowledged. It is left in place, and the next file's header invalidates it.
//! - A corrupt group's offsets are known from the following group. They are not reused, and fetches of them get
//!   CORRUPT_MESSAGE.
//! - If two consecutive groups are lost, each partition whose end cannot be verified is suspended: it rejects produce
//!   requests until an operator accepts the loss.
//! - The same applies if the end of the journal is missing. That is detectable because each file's header records its
//!   length and whether another file follows.
//!
//! Everything read is flushed before it is trusted, because after a kill it may exist only in the device's cache.
//!
//! After a truncation (see [`super::truncation`]), earlier entries count only below the truncation offset.
//! Copied-forward entries appear out of order, so an entry's truncation count decides this, not its position in the
//! journal (rule T3 of the `truncation` model).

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

/// Upper limit on the missing journal files to search for; far more than a journal ever has.
const MOST_MISSING_FILES: usize = 1 << 16;

/// The recovered state of one log.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    /// The state from the newest checkpoint, updated with later changes from the journal such as the log start offset.
    pub record: LogRecord,
    /// The steps that restore the log above its drained end, in order.
    pub pieces: Vec<Piece>,
}

/// One step in restoring a log above its drained end.
#[derive(Debug)]
pub(crate) enum Piece {
    /// Truncate the segments to this offset, which is below the checkpointed drained end. If present, this step comes
    /// first.
    Cut(i64),
    /// Append these batches, which were read from the journal.
    Bytes(Entry, Bytes),
    /// Append batches that bypassed the journal and must be read from a segment, starting at the entry's base offset.
    Extent(Entry, Extent),
    /// Mark the offsets up to this one as assigned but lost to corruption.
    Damaged(i64),
}

/// The recovered state of one journal directory.
#[derive(Debug, Clone)]
pub(crate) struct RecoveredJournal {
    /// The journal's number, which names its directory and the shard that wrote it.
    pub number: usize,
    /// The journal's directory.
    pub dir: PathBuf,
    /// The position at which writing resumes.
    pub start: JournalStart,
    /// Names of the files that were replayed. They must not be reused before recovery has finished.
    pub needed: Vec<String>,
    /// Names of the files that hold nothing needed and can be reused.
    pub free: Vec<String>,
    /// The highest checkpoint generation found.
    pub generation: u64,
    /// True if the journal has a checkpoint other than the empty initial one, so that a startup completed recovery into
    /// it.
    pub has_checkpoint: bool,
    /// The number for the name of the next journal file.
    pub next_name: u32,
}

/// The combined result of recovering all journals.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    /// Every partition found in a checkpoint or journal, including those of deleted topics.
    pub logs: BTreeMap<PartitionId, RecoveredLog>,
    /// The journals, sorted by number. A number can occur twice after the data directories have changed.
    pub journals: Vec<RecoveredJournal>,
    /// Total bytes read from journal files.
    pub bytes_read: u64,
    /// The number of corrupt commit groups found.
    pub corrupt_groups: u64,
    /// True if the contents of a corrupt commit group are unknown. It may have held a partition's first records, in
    /// which case that partition is missing from `logs`.
    pub is_unproved: bool,
    /// The last wall clock reading that was trusted, in seconds since the Unix epoch; 0 if unknown.
    pub clock_s: u32,
}

impl Recovered {
    /// Returns true if no journal has a checkpoint. Startup writes one before any topic can be created.
    pub(crate) fn lacks_checkpoints(&self) -> bool {
        self.journals.iter().all(|journal| !journal.has_checkpoint)
    }

    /// Returns true if a journal has data but no checkpoint, and no other checkpoint lists segments for partition `id`.
    /// A lost checkpoint may then have listed some.
    pub(crate) fn may_have_lost_segments_of(&self, id: PartitionId) -> bool {
        let lacks_one = self.journals.iter().any(|journal| !journal.has_checkpoint && !journal.needed.is_empty());
        lacks_one && self.logs.get(&id).is_none_or(|log| log.record.drained_end_offset == 0)
    }
}

/// A recovered journal entry with the journal and commit group that held it.
struct Said {
    journal: usize,
    sequence: u64,
    entry: Entry,
    payload: Payload,
}

/// The state of a recovered entry's payload.
enum Payload {
    Whole(Bytes),
    /// Not kept in memory, because the journal's own checkpoint shows that the batches are in a segment.
    InSegment,
    /// Lost, because the commit group that held it is corrupt.
    Destroyed,
}

/// Marks that a journal has lost commit groups with unknown contents, the last of them being `last_unknown`.
#[derive(Clone, Copy)]
struct Gap {
    journal: usize,
    last_unknown: u64,
    /// The partition's highest owner epoch found in this journal.
    ownership: u64,
}

/// The checkpoints and commit groups read from one journal.
pub struct Reading {
    journal: RecoveredJournal,
    contents: Vec<Contents>,
    walk: Walk,
    bytes_read: u64,
}

impl Reading {
    /// Returns the number of commit groups that had been synced but are now corrupt.
    pub(crate) fn corrupt_groups(&self) -> u64 {
        self.walk.corrupt_groups
    }
}

/// Reads and combines every journal under `root`, regardless of the current core count.
#[cfg(test)]
pub(crate) async fn recover(io: &Io, root: &Path, quarantine: &Path) -> io::Result<Recovered> {
    let mut readings = Vec::new();
    for number in journals(io, root).await? {
        readings.push(read_journal(io, root, number, Some(quarantine)).await?);
    }
    Ok(combine(readings))
}

/// Returns the numbers of the journal directories under `root`.
pub(crate) async fn journals(io: &Io, root: &Path) -> io::Result<Vec<usize>> {
    let entries = io.read_dir(root).await?;
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| entry.name.parse().ok()).collect())
}

/// Reads one journal and its checkpoints. Journals are independent, so any core may read any of them.
///
/// A possibly torn commit group is copied to `quarantine`. If that is `None`, the journal is only inspected: nothing is
/// locked, flushed or written.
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
        tracing::debug!(dir = %dir.display(), generation, ?start, logs, "loaded checkpoint");
    }
    let mut bytes_read = 0;
    let Files { files, free, next_name, is_first_lost, is_last_lost } =
        read_files(io, &dir, &contents, quarantine.is_none(), &mut bytes_read).await?;
    let mut walk = walk::walk(io, &files, &Drained::new(&contents), quarantine).await?;
    bytes_read += files.iter().map(|file| file.pieces.bytes_read()).sum::<u64>();
    let start = journal_start(io, &contents, &files, &walk);
    if is_first_lost {
        tracing::error!(dir = %dir.display(), "the oldest journal file needed for recovery is missing; acknowledged records may be lost");
        walk.unknown.push(files.first().map_or(start.last_sequence, |next| next.header.last_sequence));
        walk.corrupt_groups += 1;
    }
    if is_last_lost {
        tracing::error!(dir = %dir.display(), "the newest journal file is missing; acknowledged records may be lost");
        walk.lose_end();
    }
    let needed = files.iter().map(|file| file.name.clone()).collect();
    let has_checkpoint = contents.iter().any(|contents| !contents.start.is_first());
    let journal = RecoveredJournal { number, dir, start, needed, free, generation, has_checkpoint, next_name };
    Ok(Reading { journal, contents, walk, bytes_read })
}

/// Merges the contents of all journals. A partition can appear in several, if earlier runs assigned it to other cores.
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

/// A journal's files, classified for replay.
struct Files {
    /// The files to replay, in sequence order.
    files: Vec<JournalFile>,
    /// Names of the files that replay does not need.
    free: Vec<String>,
    /// The number for the name of the next journal file.
    next_name: u32,
    /// True if the first file to replay is missing or cannot be distinguished from a free file.
    is_first_lost: bool,
    /// True if the last of `files` records a next file that was not found.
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
    // Ignore files from a startup that was interrupted before its first checkpoint. They hold only copies of older
    // entries.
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

/// Opens a journal file for reading. Unless `read_only`, first locks and flushes it, so that its contents are durable
/// and no write is pending.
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

/// Resolves files that claim the same sequence number by keeping the one with more commit groups of that sequence. A
/// misdirected write over a file's first group can cause this. Returns the kept and the discarded files.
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

/// Returns the sequence numbers that are missing from `files`, which must be numbered consecutively from the
/// checkpoint's replay start.
fn missing(files: &[JournalFile], contents: &[Contents]) -> BTreeSet<u64> {
    let there: BTreeSet<u64> = files.iter().map(|file| file.header.lineage.file_sequence).collect();
    let is_end = there.is_empty() && matches!(contents, [only] if only.start.is_end);
    let needed_from = contents.iter().map(|contents| contents.start.file_sequence).min();
    let Some(needed_from) = needed_from.filter(|_| !is_end) else { return BTreeSet::new() };
    let said = |file: &JournalFile| file.header.lineage.file_sequence + u64::from(file.header.span.is_followed);
    let last = files.iter().map(said).max().unwrap_or(needed_from);
    (needed_from..=last).filter(|sequence| !there.contains(sequence)).take(MOST_MISSING_FILES).collect()
}

/// Returns a journal file's header. Derives it from the first commit group if both copies are corrupt, or are stale
/// because their last write was lost.
fn header_of(head: &Bytes, is_own: impl Fn(&Lineage) -> bool) -> Option<FileHeader> {
    let header = FileHeader::parse(head);
    let first = Group::parse_any(&head.slice(head.len().min(FILE_GROUPS_START as usize)..)).ok();
    let said = [first.map(|group| header_before(group.place)), header];
    // On a tie the last candidate wins, which is the real header.
    said.into_iter()
        .flatten()
        .filter(|header| is_own(&header.lineage))
        .max_by_key(|header| header.lineage.file_sequence)
}

/// Reconstructs a file's header from its `first` commit group.
fn header_before(first: GroupPlace) -> FileHeader {
    FileHeader {
        lineage: first.lineage,
        last_sequence: first.sequence.saturating_sub(1),
        last_crc: first.previous_crc,
        synced_up_to: first.synced_up_to,
        span: FileSpan::default(),
    }
}

/// Scans a file that has lost its header and first commit groups, and reconstructs a header from the earliest valid
/// group whose lineage passes `is_wanted`.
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

/// Copies the invalid data at the end of the journal to the `quarantine` directory. It is not replayed but is
/// preserved, because a corrupt last commit group cannot be distinguished from a torn one.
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
    // A clean shutdown leaves no file to replay, so numbering continues from the checkpoint.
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

/// Records a gap for every partition that may have had entries in commit groups with unknown contents.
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

/// Selects each partition's checkpointed state: the one with the highest owner epoch and, among equals, the newest.
/// `contents` is ordered newest first.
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

/// Applies a partition's journal entries to its checkpointed state. Idempotent: data below the end already reached is
/// skipped.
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
    // Interrupted startups can leave several copies of an offset. Any intact copy is enough, and the offsets of a
    // corrupt one still count as assigned.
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
        // An extent's data is in a segment, so it is lost from the point where the segments were truncated.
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
                assert!(entry_end <= drained, "{}: the drained end {drained} must not be below {entry_end}, which a checkpoint recorded as \
                     drained", record.id);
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
    tracing::debug!(partition = %record.id, ownership, cut, start, drained_end, end, destroyed, suspended = record.suspended, "recovered log");
    RecoveredLog { record, pieces }
}

/// The truncation entries recovered for one log.
struct Cuts(Vec<Entry>);

impl Cuts {
    fn of(said: &[Said]) -> Cuts {
        if planted!(CutForgottenByReplay) {
            return Cuts(Vec::new());
        }
        let is_cut = |said: &&Said| said.entry.kind == EntryKind::Cut;
        Cuts(said.iter().filter(is_cut).map(|said| said.entry).collect())
    }

    /// Returns the offset below which journal entries written with truncation count `truncations` are still valid;
    /// `i64::MAX` if no later truncation exists.
    fn first_after(&self, mut cut: u32) -> i64 {
        if planted!(AppendKeepsCut) {
            cut = cut.saturating_sub(1);
        }
        self.0.iter().filter(|later| later.cut > cut).map(|later| later.end_offset).min().unwrap_or(i64::MAX)
    }

    /// Returns the offset below which segment data written with truncation count `truncations` is still valid;
    /// `i64::MAX` if no later truncation exists.
    fn of_segments(&self, cut: u32) -> i64 {
        self.0.iter().filter(|later| later.cut > cut).map(|later| later.base_offset).min().unwrap_or(i64::MAX)
    }

    fn newest(&self) -> u32 {
        self.0.iter().map(|cut| cut.cut).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
