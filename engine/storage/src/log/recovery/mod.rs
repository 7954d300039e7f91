//! Startup recovery: loads the checkpoints and replays the journals, without scanning segments. A journal is the
//! write-ahead log that a core's partitions share.
//!
//! An invalid journal write is *corrupt* if later data in the same journal shows that it had been flushed. Otherwise it
//! is *torn*: a crash interrupted it.
//!
//! - Nothing after a torn write was ever acknowledged. That data is left in place, and the next file's header
//!   invalidates it.
//! - The offsets in a corrupt write are known, because the following write lists them too. They are not reused, and
//!   fetches of them get CORRUPT_MESSAGE.
//! - If two consecutive writes are lost, each partition whose end cannot be verified is suspended: it rejects produce
//!   requests until an operator accepts the loss.
//! - The same applies if the end of the journal is missing. That is detectable because each file's header records its
//!   length and whether another file follows.
//!
//! A correct checksum with implausible values concerns one log, not the frame that the log shares with others. That
//! partition is suspended, and its files are kept.
//!
//! Everything read is flushed before it is used, because after a process is killed its data may exist only in the
//! device's cache.
//!
//! After a log truncation (see `crate::log::maintenance::truncation`), older journal entries are valid only below the
//! truncation offset. Journal order does not show which entries are older, because entries can be copied into newer
//! files. Each entry therefore records how many times its log had been truncated. The formal `truncation` model states
//! this as rule T3.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use checkpoint::CheckpointContents;
use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, LocalFuture, OpenMode};
use engine_runtime::limits::{COMMIT_GROUP_BYTES, is_plausible_count};
use engine_runtime::memory::MemoryBudget;
use journal_file::{JournalFile, ScanMemory, WindowedReader};
use log_checkpoint::LogCheckpoint;
use walk::{AcceptedGroup, DIRECTORY_BYTES, DrainedEnds, LostEntry, WalkResult};

use crate::log::PartitionId;
use crate::log::journal::commit_group::{
    CommitGroup, CommitGroupPosition, Entry, EntryKind, FILE_GROUPS_START, FileHeader, FileSpan, Lineage,
};
use crate::log::journal::{JournalStart, file_number, lock};
use crate::log::segment::chunk::batches_in;
use crate::log::segment::extent::Extent;

pub(crate) mod append_times;
pub mod checkpoint;
mod journal_file;
pub mod log_checkpoint;
mod walk;

/// The maximum number of missing journal files that recovery searches for when the file sequence numbers have a gap. It
/// is far more files than a journal ever has.
const MAX_MISSING_FILES: usize = 1 << 16;

/// The recovered state of one log.
#[derive(Debug)]
pub struct RecoveredLog {
    /// The log's record from the newest checkpoint, which describes its segments and offsets. Recovery updates it with
    /// later changes found in the journal, such as a new log start offset.
    pub record: LogCheckpoint,
    /// The operations to apply, in order, to bring the log from its checkpointed state up to date with the journal.
    pub steps: Vec<ReplayStep>,
}

impl RecoveredLog {
    /// Returns the log end offset after all steps.
    pub fn end_offset(&self) -> i64 {
        match self.steps.last() {
            None => self.record.drained_end_offset,
            Some(ReplayStep::Bytes(entry, _) | ReplayStep::Extent(entry, _)) => entry.end_offset,
            Some(ReplayStep::Truncate(end) | ReplayStep::Corrupt(end)) => *end,
        }
    }
}

/// One operation that recovery applies to a log on top of its checkpointed state.
#[derive(Debug)]
pub enum ReplayStep {
    /// Truncate the segments to this offset, because the log was truncated after the checkpoint. If present, this
    /// operation comes first.
    Truncate(i64),
    /// Append these batches, which were read from the journal.
    Bytes(Entry, Bytes),
    /// Append the batches in an extent, a byte range of a segment file. They were written directly to that file, and
    /// the journal holds only their location. They must be read back from the file, starting at the journal entry's
    /// base offset.
    Extent(Entry, Extent),
    /// Mark the offsets from the current log end up to this one as lost to corruption. They had been assigned to
    /// records, so they must not be reused.
    Corrupt(i64),
}

/// The recovered state of one journal directory.
#[derive(Debug, Clone)]
pub struct RecoveredJournal {
    /// The index of the core that wrote this journal. It is also the name of the journal's directory.
    pub number: usize,
    /// The journal's directory.
    pub dir: PathBuf,
    /// The journal id and sequence numbers with which writing to the journal resumes after recovery.
    pub start: JournalStart,
    /// Names of the journal files that recovery replayed. Journal files are reused for new writes, but these must not
    /// be overwritten until recovery has finished.
    pub needed: Vec<String>,
    /// Names of the journal files that recovery does not need. They can be overwritten with new journal data.
    pub free: Vec<String>,
    /// The lengths in bytes of all journal files, in no particular order.
    pub file_lengths: Vec<u64>,
    /// The highest generation number among this journal's checkpoint files. Each full checkpoint starts a new
    /// generation, whose number is part of its file names.
    pub generation: u64,
    /// True if the journal has a checkpoint, which shows that an earlier startup finished recovery. The empty
    /// placeholder checkpoint written when a journal is created does not count.
    pub has_checkpoint: bool,
    /// The number to use in the file name when the next journal file is created.
    pub next_name: u32,
}

/// The combined result of recovering all journals.
#[derive(Debug, Default)]
pub struct Recovered {
    /// Every partition found in a checkpoint or journal, including those of deleted topics.
    pub logs: BTreeMap<PartitionId, RecoveredLog>,
    /// The recovered journals, sorted by the index of the core that wrote them. Two journals can have the same index if
    /// the broker's set of data directories has changed.
    pub journals: Vec<RecoveredJournal>,
    /// Total bytes read from journal files.
    pub bytes_read: u64,
    /// The number of corrupt commit groups that recovery found. A commit group is a set of journal entries written to
    /// disk together.
    pub corrupt_groups: u64,
    /// True if a journal write is corrupt and recovery cannot tell which partitions it affected. `logs` may then be
    /// incomplete: a partition whose first records were in that write may be missing from it.
    pub has_unknown_loss: bool,
    /// The partitions whose checkpointed state is not plausible. Each is in `logs` as an empty, suspended log, which
    /// must not use the partition's directory.
    pub implausible: BTreeSet<PartitionId>,
    /// The last wall-clock time considered correct before the restart, in seconds since the Unix epoch; 0 if unknown.
    /// Used to detect a wrong system clock at startup.
    pub clock_s: u32,
    /// True if every journal ends with the checkpoint of a clean shutdown.
    pub has_stopped_cleanly: bool,
}

impl Recovered {
    /// Returns true if no journal has a checkpoint. Startup writes a checkpoint before any topic can be created, so
    /// either the broker has never held a topic or its checkpoints were lost.
    pub fn has_no_checkpoints(&self) -> bool {
        self.journals.iter().all(|journal| !journal.has_checkpoint)
    }

    /// Returns true if the list of partition `id`'s segments may have been lost along with a checkpoint file. Each
    /// write-ahead journal has a checkpoint, which lists the segments of its partitions.
    ///
    /// The result is true when both of these hold:
    ///
    /// - Some journal has data, but its checkpoint is missing.
    /// - No remaining checkpoint lists segments for the partition.
    pub fn may_have_lost_segments_of(&self, id: PartitionId) -> bool {
        let is_checkpoint_missing =
            self.journals.iter().any(|journal| !journal.has_checkpoint && !journal.needed.is_empty());
        is_checkpoint_missing && self.logs.get(&id).is_none_or(|log| log.record.drained_end_offset == 0)
    }
}

/// A journal entry found during recovery. `journal` is the number of its journal, and `sequence` is the sequence number
/// of the write that contained it.
struct RecoveredEntry {
    journal: usize,
    sequence: u64,
    entry: Entry,
    payload: Payload,
}

/// The data of a journal entry found during recovery, or the reason why that data is not in memory.
enum Payload {
    Intact(Bytes),
    /// The journal entry's batches need no replay, so they are not kept in memory. The journal's checkpoint shows that
    /// they are already in a segment file.
    InSegment,
    /// The journal entry's data is lost, because that part of the journal is corrupt.
    Corrupt,
}

/// A possible gap in a partition's recovered data. The journal that the partition shares with others has writes so
/// corrupt that recovery cannot tell whose records they held. `last_unknown` is the sequence number of the last such
/// write.
#[derive(Clone, Copy)]
struct Gap {
    journal: usize,
    last_unknown: u64,
    /// The partition's highest owner epoch in the corrupt journal. The owner epoch is a counter that increases whenever
    /// a partition moves to another journal. If a checkpoint has a higher value, the partition has since moved, and the
    /// corruption does not affect it.
    owner_epoch: u64,
}

/// The checkpoints and entries that recovery read from one journal.
pub struct JournalScan {
    journal: RecoveredJournal,
    contents: Vec<CheckpointContents>,
    walk: WalkResult,
    bytes_read: u64,
}

impl JournalScan {
    /// Returns the checkpoints before the newest one, unless another journal may depend on them. None does if this
    /// journal is intact and its newest checkpoint has every log that the journal mentions.
    fn superseded_checkpoints(&self) -> &[CheckpointContents] {
        let [newest, older @ ..] = &self.contents[..] else { return &[] };
        let in_groups = self.walk.groups.iter().flat_map(|group| &group.entries).map(|(entry, _)| &entry.id);
        let mut mentioned = older.iter().flat_map(|contents| contents.logs.keys()).chain(in_groups);
        let is_intact = self.walk.corrupt_groups == 0 && self.walk.unknown.is_empty() && self.walk.lost.is_empty();
        if !older.is_empty() && is_intact && mentioned.all(|id| newest.logs.contains_key(id)) { older } else { &[] }
    }

    /// Returns the number of commit groups that were flushed to disk but are now corrupt. A commit group is a set of
    /// journal entries written together.
    pub fn corrupt_groups(&self) -> u64 {
        self.walk.corrupt_groups
    }
}

/// Reads every journal under `root` and merges the results. Each core writes its own journal, and all are read even if
/// the broker now has fewer cores.
#[cfg(test)]
pub(crate) async fn recover(io: &Io, root: &Path, quarantine: &Path) -> io::Result<Recovered> {
    let mut scans = Vec::new();
    for number in journals(io, root).await? {
        scans.push(read_journal(io, root, number, Some(quarantine), None).await?);
    }
    Ok(combine(scans))
}

/// Lists the journals under `root` by number. Each journal is a subdirectory with its number as the name.
pub async fn journals(io: &Io, root: &Path) -> io::Result<Vec<usize>> {
    let entries = io.read_dir(root).await?;
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| entry.name.parse().ok()).collect())
}

/// Reads one journal and its checkpoints for recovery. Journals are independent, so any core may read any of them.
///
/// `quarantine` is the directory in which to save a copy of any write that a crash seems to have interrupted. Passing
/// `None` selects read-only mode, in which nothing is locked, flushed or written. Oversized writes are read in
/// turn with the other cores that share the allowance of `budget`.
///
/// A startup that crashes after this journal's first checkpoint leaves the earlier checkpoints and their journal files.
/// Those are released here if possible, because a series of such crashes would use up the startup reserve.
pub fn read_journal<'a>(
    io: &'a Io,
    root: &'a Path,
    number: usize,
    quarantine: Option<&'a Path>,
    budget: Option<&'a MemoryBudget>,
) -> LocalFuture<'a, io::Result<JournalScan>> {
    Box::pin(async move {
        let mut may_delete = quarantine.is_some();
        loop {
            let scan = scan_journal(io, root, number, quarantine, &ScanMemory::new(budget)).await?;
            let superseded = if std::mem::take(&mut may_delete) { scan.superseded_checkpoints() } else { &[] };
            if superseded.is_empty() {
                return Ok(scan);
            }
            match checkpoint::remove_superseded(io, &scan.journal.dir, superseded).await {
                Ok(()) => {}
                Err(error) if matches!(DiskFault::classify(&error), DiskFault::Flush) => return Err(error),
                Err(_) => return Ok(scan),
            }
        }
    })
}

async fn scan_journal(
    io: &Io,
    root: &Path,
    number: usize,
    quarantine: Option<&Path>,
    memory: &Rc<ScanMemory>,
) -> io::Result<JournalScan> {
    let dir = root.join(number.to_string());
    let (contents, generation) = checkpoint::load(io, &dir).await?;
    for contents in &contents {
        let (generation, start) = (contents.generation, contents.start);
        let logs = contents.logs.len();
        tracing::debug!(dir = %dir.display(), generation, ?start, logs, "loaded checkpoint");
    }
    let mut bytes_read = 0;
    let ReplayFiles { files, file_lengths, free, next_name, is_first_lost, is_last_lost } =
        read_files(io, &dir, &contents, quarantine.is_none(), memory, &mut bytes_read).await?;
    let mut walk = walk::walk(io, &files, &DrainedEnds::new(&contents), quarantine).await?;
    bytes_read += files.iter().map(|file| file.reader.bytes_read()).sum::<u64>();
    let start = journal_start(io, &contents, &files, &walk);
    if is_first_lost {
        tracing::error!(
            dir = %dir.display(),
            "startup recovery cannot find the oldest file that it needs from the journal (the broker's write-ahead \
             log); acknowledged records may be lost"
        );
        walk.unknown.push(files.first().map_or(start.last_sequence, |next| next.header.last_sequence));
        walk.corrupt_groups += 1;
    }
    if is_last_lost {
        tracing::error!(
            dir = %dir.display(),
            "the newest file of the journal (the broker's write-ahead log) is missing; acknowledged records may be \
             lost"
        );
        walk.mark_end_lost();
    }
    let needed = files.iter().map(|file| file.name.clone()).collect();
    let has_checkpoint = contents.iter().any(|contents| !contents.start.is_first());
    let journal =
        RecoveredJournal { number, dir, start, needed, free, file_lengths, generation, has_checkpoint, next_name };
    Ok(JournalScan { journal, contents, walk, bytes_read })
}

/// Merges the contents of all journals. A partition can appear in several, if earlier runs assigned it to other cores.
pub fn combine(mut scans: Vec<JournalScan>) -> Recovered {
    scans.sort_by(|one, other| {
        let key = |scan: &JournalScan| (scan.journal.number, scan.journal.dir.clone());
        key(one).cmp(&key(other))
    });
    let has_ended = |scan: &JournalScan| scan.journal.has_checkpoint && scan.contents.iter().all(|it| it.start.is_end);
    let has_stopped_cleanly = !scans.is_empty() && scans.iter().all(has_ended);
    let mut recovered = Recovered { has_stopped_cleanly, ..Recovered::default() };
    let mut found: BTreeMap<PartitionId, Vec<RecoveredEntry>> = BTreeMap::new();
    let mut gaps: BTreeMap<PartitionId, Vec<Gap>> = BTreeMap::new();
    let mut records: BTreeMap<PartitionId, LogCheckpoint> = BTreeMap::new();
    for (number, JournalScan { journal, contents, walk, bytes_read }) in scans.into_iter().enumerate() {
        recovered.bytes_read += bytes_read;
        recovered.corrupt_groups += walk.corrupt_groups;
        recovered.has_unknown_loss |= !walk.unknown.is_empty();
        record_gaps(number, &contents, &walk, &mut gaps);
        recovered.clock_s = contents.iter().map(|contents| contents.start.clock_s).fold(recovered.clock_s, u32::max);
        collect_records(contents, &mut records);
        collect_entries(number, walk, &mut found);
        recovered.journals.push(journal);
    }
    for id in found.keys() {
        records.entry(*id).or_insert_with(|| LogCheckpoint::new(*id));
    }
    for (id, mut record) in records {
        let mut entries = found.remove(&id).unwrap_or_default();
        if !record.is_plausible() {
            recovered.implausible.insert(id);
        }
        discard_implausible(&mut record, &mut entries);
        let log = replay(record, entries, &gaps.remove(&id).unwrap_or_default());
        recovered.logs.insert(id, log);
    }
    recovered
}

/// Suspends a log whose checkpointed state or journal entries are not plausible. Drops the implausible entries, or the
/// whole log if its state is implausible.
fn discard_implausible(record: &mut LogCheckpoint, entries: &mut Vec<RecoveredEntry>) {
    let is_usable = |found: &RecoveredEntry| found.entry.is_plausible();
    let is_current = |found: &&RecoveredEntry| found.entry.owner_epoch >= record.owner_epoch;
    if !record.is_plausible() || !entries.iter().filter(is_current).all(is_usable) {
        tracing::error!(
            partition_id = %record.id.to_id_string(),
            "the journal (write-ahead log) or its checkpoint has impossible values for this partition, although the \
             checksum is correct. The partition rejects produce requests, and its files are kept; other partitions \
             are not affected. See server/docs/troubleshooting.md#missing-files before you start the broker with \
             --accept-loss"
        );
        record.suspended = true;
    }
    entries.retain(is_usable);
    if !record.is_plausible() {
        // The new log must outrank the old entries if this startup is interrupted.
        let epochs = entries.drain(..).map(|found| found.entry.owner_epoch).chain([record.owner_epoch]);
        let owner_epoch = epochs.filter(|epoch| is_plausible_count(*epoch)).max().unwrap_or(0);
        *record = LogCheckpoint { owner_epoch, suspended: true, ..LogCheckpoint::new(record.id) };
    }
}

/// The files of one journal, divided into those that recovery must replay and those that it does not need.
struct ReplayFiles {
    /// The journal files that recovery must replay, ordered by sequence number.
    files: Vec<JournalFile>,
    /// Names of the journal files that are free for reuse, because recovery does not need to replay them.
    free: Vec<String>,
    /// The lengths in bytes of all journal files.
    file_lengths: Vec<u64>,
    /// The number to use in the file name when the next journal file is created.
    next_name: u32,
    /// True if the oldest journal file that recovery needs was not found. It is either missing, or so damaged that it
    /// looks like an unused file.
    is_first_lost: bool,
    /// True if the newest journal file is missing. This is detectable because each file's header records whether
    /// another file follows it.
    is_last_lost: bool,
}

async fn read_files(
    io: &Io,
    dir: &Path,
    contents: &[CheckpointContents],
    read_only: bool,
    memory: &Rc<ScanMemory>,
    bytes_read: &mut u64,
) -> io::Result<ReplayFiles> {
    let needed_from = contents.iter().map(|contents| contents.start.file_sequence).min().unwrap_or(0);
    // Ignore files from a startup that was interrupted before its first checkpoint. They hold only copies of older
    // entries.
    let is_own = |lineage: &Lineage| {
        if planted!(InterruptedStartCounts) {
            return true;
        }
        contents.is_empty() || contents.iter().any(|contents| contents.start.journal == lineage.journal)
    };
    let (mut files, mut free, mut file_lengths, mut next_name) = (Vec::new(), Vec::new(), Vec::new(), 0);
    for entry in io.read_dir(dir).await? {
        let Some(number) = file_number(&entry.name) else { continue };
        next_name = next_name.max(number + 1);
        let reader = open_reader(io, dir.join(&entry.name), read_only, memory).await?;
        file_lengths.push(reader.len() as u64);
        let head = reader.read_at(0, FILE_GROUPS_START as usize + COMMIT_GROUP_BYTES).await?;
        reader.release();
        let header = header_of(&head, is_own);
        match header.filter(|header| header.lineage.file_sequence >= needed_from) {
            Some(header) => files.push(JournalFile::new(entry.name, header, reader)),
            None => free.push((entry.name, reader)),
        }
    }
    let (mut files, duplicates) = remove_duplicates(files).await?;
    free.extend(duplicates);
    let lost = missing(&files, contents);
    let candidates = if lost.is_empty() { Vec::new() } else { std::mem::take(&mut free) };
    for (name, reader) in candidates {
        let is_lost = |lineage: &Lineage| is_own(lineage) && lost.contains(&lineage.file_sequence);
        let header = FileHeader::parse(&reader.read_at(0, FILE_GROUPS_START as usize).await?);
        let header = match header.filter(|header| is_lost(&header.lineage)) {
            None => scan_for_header(&reader, is_lost).await?,
            found => found,
        };
        reader.release();
        match header {
            Some(header) => files.push(JournalFile::new(name, header, reader)),
            None => free.push((name, reader)),
        }
    }
    files.sort_by_key(|file| file.header.lineage.file_sequence);
    let is_first_lost = missing(&files, contents).contains(&needed_from);
    let is_last_lost = files.last().is_some_and(|last| last.header.span.has_next_file);
    *bytes_read += free.iter().map(|(_, reader)| reader.bytes_read()).sum::<u64>();
    let free = free.into_iter().map(|(name, _)| name).collect();
    Ok(ReplayFiles { files, file_lengths, free, next_name, is_first_lost, is_last_lost })
}

/// Opens a journal file for recovery to read. Unless `read_only` is set, the file is locked and flushed first. This
/// ensures that the previous process has no write in flight, and that everything read is durable.
async fn open_reader(io: &Io, path: PathBuf, read_only: bool, memory: &Rc<ScanMemory>) -> io::Result<WindowedReader> {
    if read_only {
        let len = io.open(&path, OpenMode::Read).await?.len().await?;
        return Ok(WindowedReader::new(io, path, len, memory));
    }
    let file = io.open(&path, OpenMode::ReadWrite).await?;
    lock(io, &file).await?;
    if planted!(ServeBeforeRecoveryFlush) {
        return Ok(WindowedReader::new(io, path, file.len().await?, memory));
    }
    file.sync().await?;
    Ok(WindowedReader::new(io, path, file.len().await?, memory))
}

/// Discards journal files whose header has the same file sequence number as another file's. Returns the kept files and
/// the discarded ones.
///
/// Duplicates arise if a faulty disk writes one file's data over the start of another. Of the duplicates, the file that
/// holds the most valid journal writes is kept.
async fn remove_duplicates(files: Vec<JournalFile>) -> io::Result<(Vec<JournalFile>, Vec<(String, WindowedReader)>)> {
    let sequence = |file: &JournalFile| file.header.lineage.file_sequence;
    let mut seen = BTreeMap::new();
    files.iter().for_each(|file| *seen.entry(sequence(file)).or_insert(0) += 1);
    let mut counted = Vec::with_capacity(files.len());
    for file in files {
        let groups = if seen[&sequence(&file)] > 1 { file.count_groups().await? } else { 0 };
        counted.push((sequence(&file), std::cmp::Reverse(groups), file));
    }
    counted.sort_by_key(|(sequence, groups, _)| (*sequence, *groups));
    let (mut kept, mut duplicates): (Vec<JournalFile>, _) = (Vec::new(), Vec::new());
    for (_, _, file) in counted {
        match kept.last().is_some_and(|last| sequence(last) == sequence(&file)) {
            true => duplicates.push((file.name, file.reader)),
            false => kept.push(file),
        }
    }
    Ok((kept, duplicates))
}

/// Returns the sequence numbers of the journal files that recovery needs but that are not in `files`. Journal files are
/// numbered consecutively, and the checkpoints in `contents` name the first one needed.
fn missing(files: &[JournalFile], contents: &[CheckpointContents]) -> BTreeSet<u64> {
    let present: BTreeSet<u64> = files.iter().map(|file| file.header.lineage.file_sequence).collect();
    let is_end = present.is_empty() && matches!(contents, [only] if only.start.is_end);
    let needed_from = contents.iter().map(|contents| contents.start.file_sequence).min();
    let Some(needed_from) = needed_from.filter(|_| !is_end) else { return BTreeSet::new() };
    let last_known = |file: &JournalFile| file.header.lineage.file_sequence + u64::from(file.header.span.has_next_file);
    let last = files.iter().map(last_known).max().unwrap_or(needed_from);
    (needed_from..=last).filter(|sequence| !present.contains(sequence)).take(MAX_MISSING_FILES).collect()
}

/// Parses a journal file's header from `head`, the file's first bytes. `is_own` tells whether a header belongs to the
/// journal being recovered. Returns `None` if there is no such header.
///
/// If the stored header is corrupt or outdated, it is reconstructed from the file's first write, which repeats most of
/// its fields.
fn header_of(head: &Bytes, is_own: impl Fn(&Lineage) -> bool) -> Option<FileHeader> {
    let header = FileHeader::parse(head);
    let first = CommitGroup::parse_any(&head.slice(head.len().min(FILE_GROUPS_START as usize)..)).ok();
    let candidates = [first.map(|group| header_from_group(group.position)), header];
    // On a tie the last candidate wins, which is the real header.
    candidates
        .into_iter()
        .flatten()
        .filter(|header| is_own(&header.lineage))
        .max_by_key(|header| header.lineage.file_sequence)
}

/// Reconstructs a journal file's lost header. `first` is the header of the first write in that file, which repeats most
/// of the same information.
fn header_from_group(first: CommitGroupPosition) -> FileHeader {
    FileHeader {
        lineage: first.lineage,
        last_sequence: first.sequence.saturating_sub(1),
        last_crc: first.previous_crc,
        synced_up_to: first.synced_up_to,
        span: FileSpan::default(),
    }
}

/// Reconstructs a journal file's corrupt header by scanning the file for its earliest valid write. Every write repeats
/// most of the header's fields.
///
/// `is_wanted` filters the writes by journal id and file sequence number, because a reused file also holds old writes.
/// Returns `None` if no write qualifies.
async fn scan_for_header(
    reader: &WindowedReader,
    is_wanted: impl Fn(&Lineage) -> bool,
) -> io::Result<Option<FileHeader>> {
    let mut first: Option<CommitGroupPosition> = None;
    let visit = |_, group: CommitGroup| {
        let position = group.position;
        if is_wanted(&position.lineage) && first.is_none_or(|first| position.sequence < first.sequence) {
            first = Some(position);
        }
    };
    reader.each_group(FILE_GROUPS_START as usize, None, visit).await?;
    Ok(first.map(header_from_group))
}

/// Saves a copy of the invalid data at the end of the journal in the `quarantine` directory.
///
/// Recovery discards that data, assuming that a crash interrupted the write before it was acknowledged. The copy is
/// kept because the data could also be an acknowledged write that was corrupted later.
async fn quarantine_tail(io: &Io, file: &JournalFile, position: usize, quarantine: &Path) -> io::Result<()> {
    let max_bytes = COMMIT_GROUP_BYTES + DIRECTORY_BYTES;
    let rest = file.reader.read_at(position, max_bytes).await?;
    let (journal, sequence) = (file.reader.journal(), file.header.lineage.file_sequence);
    let name = format!("{journal}-{sequence}-{}-{position}", file.name);
    let kept = io.open(&quarantine.join(name), OpenMode::Create).await?;
    let mut copy = Buffer::copy_of(&rest[..rest.len().min(max_bytes)]);
    copy.pad_to_block();
    kept.write_at(0, copy.freeze()).await?;
    kept.sync().await?;
    io.sync_dir(quarantine).await
}

fn journal_start(io: &Io, contents: &[CheckpointContents], files: &[JournalFile], walk: &WalkResult) -> JournalStart {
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

/// Records in `gaps` which partitions may have lost data to corruption in this journal.
///
/// Does nothing unless some journal write is so corrupt that recovery cannot tell which partitions it covered. In that
/// case, every partition known to have used the journal is added.
fn record_gaps(
    journal: usize,
    contents: &[CheckpointContents],
    walk: &WalkResult,
    gaps: &mut BTreeMap<PartitionId, Vec<Gap>>,
) {
    let Some(&last_unknown) = walk.unknown.iter().max() else { return };
    let accepted = walk.groups.iter().flat_map(|group| group.entries.iter().map(|(entry, _)| entry));
    let entries = accepted.chain(walk.lost.iter().map(|lost| &lost.entry));
    let records = contents.iter().flat_map(|contents| contents.logs.values());
    let known = records.map(|record| (record.id, record.owner_epoch));
    let mut newest: BTreeMap<PartitionId, u64> = BTreeMap::new();
    for (id, owner_epoch) in known.chain(entries.map(|entry| (entry.id, entry.owner_epoch))) {
        let newest = newest.entry(id).or_default();
        *newest = owner_epoch.max(*newest);
    }
    for (id, owner_epoch) in newest {
        gaps.entry(id).or_default().push(Gap { journal, last_unknown, owner_epoch });
    }
}

/// Collects each partition's most recent saved state from the checkpoints in `contents` into `records`. `contents` must
/// be ordered newest first.
///
/// The most recent state is the one with the highest `owner_epoch`, a counter that increases at every startup. On a
/// tie, the newer checkpoint wins.
fn collect_records(contents: Vec<CheckpointContents>, records: &mut BTreeMap<PartitionId, LogCheckpoint>) {
    for (id, record) in contents.into_iter().flat_map(|contents| contents.logs) {
        match records.get(&id) {
            Some(known) if known.owner_epoch >= record.owner_epoch => {}
            _ => drop(records.insert(id, record)),
        }
    }
}

fn collect_entries(journal: usize, walk: WalkResult, found: &mut BTreeMap<PartitionId, Vec<RecoveredEntry>>) {
    let mut add = |sequence, entry: Entry, payload| {
        found.entry(entry.id).or_default().push(RecoveredEntry { journal, sequence, entry, payload });
    };
    for AcceptedGroup { sequence, entries } in walk.groups {
        entries.into_iter().for_each(|(entry, bytes)| add(sequence, entry, Payload::Intact(bytes)));
    }
    for (sequence, entry) in walk.in_segments.into_values() {
        add(sequence, entry, Payload::InSegment);
    }
    for LostEntry { sequence, entry, bytes } in walk.lost {
        if planted!(LostTruncationIgnored) && entry.kind == EntryKind::Truncate {
            continue;
        }
        add(sequence, entry, bytes.map_or(Payload::Corrupt, Payload::Intact));
    }
}

/// Recovers one partition's log by applying its journal entries, `found`, to its checkpointed state, `record`. Offsets
/// that the log already has are skipped, so duplicate entries are harmless.
fn replay(mut record: LogCheckpoint, mut found: Vec<RecoveredEntry>, gaps: &[Gap]) -> RecoveredLog {
    found.retain(|found| {
        if planted!(OwnerEpochIgnored) {
            return true;
        }
        found.entry.owner_epoch >= record.owner_epoch
    });
    let proves = |gap: &Gap, found: &RecoveredEntry| found.journal == gap.journal && found.sequence > gap.last_unknown;
    let is_open = |gap: &&Gap| gap.owner_epoch >= record.owner_epoch && !found.iter().any(|found| proves(gap, found));
    record.suspended |= gaps.iter().any(|gap| is_open(&gap));
    // Interrupted startups can leave several copies of an offset. Any intact copy is enough, and the offsets of a
    // corrupt one still count as assigned.
    found.sort_by_key(|found| (found.entry.base_offset, std::cmp::Reverse(found.entry.owner_epoch), found.sequence));
    let history = TruncationHistory::of(&found);
    if planted!(OlderTruncationDropped) {
        found.retain(|found| found.entry.truncations >= history.newest());
    }
    if planted!(CheckpointTruncationEnough) {
        found.retain(|found| found.entry.truncations >= record.truncations);
    }
    let mut segments_valid_end = history.segments_valid_end(record.truncations);
    if planted!(NoTruncationAtRecovery) {
        segments_valid_end = i64::MAX;
    }
    let drained_end = record.drained_end_offset;
    let mut end = drained_end.min(segments_valid_end);
    let mut assigned_end = record.corrupt_ranges.last().map_or(0, |range| range.1.min(segments_valid_end));
    record.corrupt_ranges.retain(|range| range.1 <= end);
    record.append_times.truncate(history.entries_valid_end(record.truncations));
    record.truncations = record.truncations.max(history.newest());
    let (mut steps, mut destroyed) = (Vec::new(), 0);
    steps.extend((end < drained_end).then_some(ReplayStep::Truncate(end)));
    for RecoveredEntry { mut entry, payload, .. } in found {
        record.owner_epoch = record.owner_epoch.max(entry.owner_epoch);
        // An extent's data is in a segment, so it is lost from the point where the segments were truncated.
        let is_in_segment = entry.kind == EntryKind::Extent;
        let truncated_at = if is_in_segment {
            history.segments_valid_end(entry.truncations)
        } else {
            history.entries_valid_end(entry.truncations)
        };
        if entry.base_offset >= truncated_at && entry.kind != EntryKind::LogStart {
            continue;
        }
        entry.end_offset = entry.end_offset.min(truncated_at).max(entry.base_offset);
        assigned_end = assigned_end.max(entry.end_offset);
        match payload {
            _ if entry.kind == EntryKind::LogStart => {
                record.log_start_offset = record.log_start_offset.max(entry.base_offset);
            }
            _ if entry.kind == EntryKind::Truncate => {}
            Payload::InSegment => {
                let (drained, entry_end) = (drained_end, entry.end_offset);
                assert!(
                    entry_end <= drained,
                    "{:?}: the segments end at offset {drained}, but a checkpoint recorded that they reach \
                     offset {entry_end}",
                    record.id
                );
            }
            Payload::Intact(bytes) if entry.end_offset > end => {
                if entry.base_offset > end {
                    destroyed += entry.base_offset - end;
                    steps.push(ReplayStep::Corrupt(entry.base_offset));
                    end = entry.base_offset;
                }
                let rest = Entry { base_offset: end, ..entry };
                end = entry.end_offset;
                steps.push(match entry.kind {
                    EntryKind::Extent => {
                        Extent::decode(&bytes).map_or(ReplayStep::Corrupt(end), |at| ReplayStep::Extent(rest, at))
                    }
                    _ => ReplayStep::Bytes(rest, batches_in(&bytes, rest.base_offset..rest.end_offset)),
                });
            }
            _ => {}
        }
    }
    if assigned_end > end {
        destroyed += assigned_end - end;
        steps.push(ReplayStep::Corrupt(assigned_end));
        end = assigned_end;
    }
    record.log_start_offset = record.log_start_offset.min(end);
    let (owner_epoch, truncations, start) = (record.owner_epoch, record.truncations, record.log_start_offset);
    tracing::debug!(
        partition_id = %record.id.to_id_string(),
        owner_epoch,
        truncations,
        start,
        drained_end,
        end,
        destroyed,
        suspended = record.suspended,
        "recovered log"
    );
    RecoveredLog { record, steps }
}

/// The truncations of one partition's log, as the journal entries that recovery found for them.
struct TruncationHistory(Vec<Entry>);

impl TruncationHistory {
    fn of(found: &[RecoveredEntry]) -> TruncationHistory {
        if planted!(TruncationForgottenByReplay) {
            return TruncationHistory(Vec::new());
        }
        let is_truncation = |found: &&RecoveredEntry| found.entry.kind == EntryKind::Truncate;
        TruncationHistory(found.iter().filter(is_truncation).map(|found| found.entry).collect())
    }

    /// Returns the offset from which later log truncations have invalidated a journal entry's records. `truncations` is
    /// the number of times that the log had been truncated when the entry was written.
    ///
    /// The result is the lowest offset that the log was truncated to since then, or `i64::MAX` if it was not truncated
    /// again.
    fn entries_valid_end(&self, mut truncations: u32) -> i64 {
        if planted!(AppendKeepsTruncationCount) {
            truncations = truncations.saturating_sub(1);
        }
        self.0
            .iter()
            .filter(|later| later.truncations > truncations)
            .map(|later| later.end_offset)
            .min()
            .unwrap_or(i64::MAX)
    }

    /// Returns the offset below which data written to the segment files earlier is still valid. This is the lowest
    /// offset that the segments have been truncated to since the write, or `i64::MAX` if there was no truncation.
    ///
    /// `truncations` identifies the time of the write: it is the number of times that the log had been truncated by
    /// then.
    fn segments_valid_end(&self, truncations: u32) -> i64 {
        self.0
            .iter()
            .filter(|later| later.truncations > truncations)
            .map(|later| later.base_offset)
            .min()
            .unwrap_or(i64::MAX)
    }

    fn newest(&self) -> u32 {
        self.0.iter().map(|entry| entry.truncations).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
