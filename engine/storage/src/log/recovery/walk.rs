//! Reads a journal's files in order and decides which writes recovery accepts.
//!
//! An invalid write is *corrupt* if later data in the same journal shows that it had been flushed. Otherwise it is
//! *torn*: a crash interrupted it.
//!
//! Batches that are already in a segment file are not kept in memory, because they can make up the whole journal.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use engine_runtime::io::Io;
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::limits::COMMIT_GROUP_BYTES;

use super::checkpoint::CheckpointContents;
use super::journal_file::{JournalFile, proven_synced};
use super::quarantine_tail;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{CommitGroup, Entry, EntryKind, FILE_GROUPS_START};

/// The number of bytes to allow for the directories in one journal write. A directory here is a table of contents that
/// lists a write's entries. Each write holds its own directory and a copy of the previous write's.
pub(super) const DIRECTORY_BYTES: usize = 64 << 10;

/// For each partition, the offset up to which batches have been *drained*: written from the write-ahead journal to
/// segment files. Recovery need not replay batches below it. The offsets come from the journal's checkpoint.
pub(super) struct DrainedEnds(BTreeMap<PartitionId, DrainedEnd>);

/// The offset up to which a partition's batches were *drained* at a checkpoint: written from the write-ahead journal to
/// segment files. Recovery need not replay journal entries below it.
///
/// The offset does not apply to entries written after either of these later events:
/// - The partition moved to another journal, which increases `owner_epoch`.
/// - The log was truncated, which increases `truncations`.
#[derive(Clone, Copy)]
struct DrainedEnd {
    owner_epoch: u64,
    offset: i64,
    truncations: u32,
}

impl DrainedEnds {
    /// Collects, for each partition, the offset up to which batches were drained (written from the journal to segment
    /// files). `contents` holds the journal's checkpoints, newest first.
    pub(super) fn new(contents: &[CheckpointContents]) -> DrainedEnds {
        let mut ends: BTreeMap<PartitionId, DrainedEnd> = BTreeMap::new();
        for record in contents.iter().flat_map(|contents| contents.logs.values()) {
            let candidate = DrainedEnd {
                owner_epoch: record.owner_epoch,
                offset: record.drained_end_offset,
                truncations: record.truncations,
            };
            let end = ends.entry(record.id).or_insert(candidate);
            if candidate.owner_epoch > end.owner_epoch {
                *end = candidate;
            }
        }
        DrainedEnds(ends)
    }

    fn status(&self, entry: &Entry) -> EntryStatus {
        match self.0.get(&entry.id) {
            Some(end) if entry.owner_epoch < end.owner_epoch => EntryStatus::Obsolete,
            // An entry written after a later truncation is not in any checkpointed segment.
            Some(end)
                if entry.owner_epoch == end.owner_epoch
                    && entry.end_offset <= end.offset
                    && entry.truncations <= end.truncations =>
            {
                match entry.kind {
                    EntryKind::LogStart | EntryKind::Truncate => EntryStatus::Needed,
                    EntryKind::Append | EntryKind::Extent => EntryStatus::InSegment,
                }
            }
            _ => EntryStatus::Needed,
        }
    }
}

enum EntryStatus {
    /// The journal entry is left from an earlier run of the broker and must be ignored. A later startup has already
    /// copied the partition's needed data to a new journal file.
    Obsolete,
    InSegment,
    Needed,
}

/// The valid writes and the corrupt writes that recovery found in one journal.
#[derive(Default)]
pub(super) struct WalkResult {
    /// The valid commit groups that have entries to replay. A commit group is a set of entries written to the journal
    /// and flushed together.
    pub(super) groups: Vec<AcceptedGroup>,
    /// For each partition, the newest journal entry that needs no replay because its batches are already in a segment
    /// file. The `u64` is the sequence number of the journal write that contained the entry.
    pub(super) in_segments: BTreeMap<PartitionId, (u64, Entry)>,
    pub(super) lost: Vec<LostEntry>,
    /// Sequence numbers of the corrupt journal writes whose contents are unknown, so that any partition may have lost
    /// records in them. Recovery uses only the highest number, so earlier ones may be omitted.
    pub(super) unknown: Vec<u64>,
    pub(super) corrupt_groups: u64,
    pub(super) last_sequence: u64,
    pub(super) last_crc: u32,
}

impl WalkResult {
    /// Records that the end of the journal is missing or unreadable. More writes may have followed the last valid one,
    /// so this counts as one corrupt write with unknown contents.
    pub(super) fn mark_end_lost(&mut self) {
        self.unknown.push(self.last_sequence + 1);
        self.corrupt_groups += 1;
    }
}

/// A group of entries that were written to the journal together, and that recovery accepted as valid. Only the entries
/// that must be replayed are kept.
pub(super) struct AcceptedGroup {
    pub(super) sequence: u64,
    pub(super) entries: Vec<(Entry, Bytes)>,
}

/// A journal entry that was part of a corrupt write. Its partition and offsets are still known, because each journal
/// write also lists the entries of the previous write.
pub(super) struct LostEntry {
    pub(super) sequence: u64,
    pub(super) entry: Entry,
    /// The entry's data, if it could be salvaged from the corrupt journal write. `None` if the data is lost.
    pub(super) bytes: Option<Bytes>,
}

/// The end of the valid data that recovery has found in a journal file.
#[derive(Clone, Copy)]
struct FileEnd<'a> {
    file: &'a JournalFile,
    position: usize,
}

/// The state that recovery keeps while it reads a journal's files in order and validates their writes.
struct Walker<'a> {
    drained: &'a DrainedEnds,
    found: WalkResult,
    /// The journal file that recovery read last, and the position just after its last valid write. Files that recovery
    /// skips do not change this. `None` until a file has been read.
    end: Option<FileEnd<'a>>,
}

/// Reads the journal `files` in order and collects their valid writes. If `quarantine` names a directory, a copy of any
/// write that a crash left incomplete is saved there.
pub(super) async fn walk(
    io: &Io,
    files: &[JournalFile],
    drained: &DrainedEnds,
    quarantine: Option<&Path>,
) -> io::Result<WalkResult> {
    let mut walker = Walker { drained, found: WalkResult::default(), end: None };
    for (index, file) in files.iter().enumerate() {
        if index == 0 {
            (walker.found.last_sequence, walker.found.last_crc) = (file.header.last_sequence, file.header.last_crc);
        } else if !walker.enter_file(&files[index..]).await? {
            // This file follows groups that were lost in a power failure. A later run may have written further files.
            tracing::debug!(name = file.name, header = ?file.header, "skipping a journal file that follows an incomplete write");
            continue;
        }
        let torn = walker.read_file(file, &files[index + 1..]).await?;
        let (name, header, last_sequence) = (&file.name, file.header, walker.found.last_sequence);
        tracing::debug!(name, ?header, last_sequence, torn, "read journal file");
        if let (Some(position), Some(quarantine)) = (torn, quarantine) {
            match quarantine_tail(io, file, position, quarantine).await {
                Err(error) if DiskFault::exhausted(&error).is_some() => {
                    // The data was never acknowledged, so a full disk must not prevent startup here.
                    tracing::warn!(
                        name = file.name,
                        "cannot save a diagnostic copy of an incomplete write found in the journal (the broker's \
                         write-ahead log): {error}. The write was never acknowledged, so startup continues"
                    );
                }
                result => result?,
            }
        }
        file.reader.release();
    }
    if let Some(end) = walker.end
        && walker.may_have_lost(end).await?
    {
        tracing::error!(
            name = end.file.name,
            "the end of the journal (the broker's write-ahead log) is unreadable or truncated; acknowledged records \
             may be lost"
        );
        walker.found.mark_end_lost();
    }
    files.iter().for_each(|file| file.reader.release());
    Ok(walker.found)
}

impl<'a> Walker<'a> {
    /// Checks that the next journal file, `files[0]`, continues from the writes recovered so far, and prepares to read
    /// it.
    ///
    /// Returns false if the file must be skipped, because a crash interrupted a write in an earlier file. Writes are
    /// acknowledged in order, so the skipped file holds no acknowledged data.
    async fn enter_file(&mut self, files: &[JournalFile]) -> io::Result<bool> {
        let header = &files[0].header;
        if header.last_sequence < self.found.last_sequence {
            // An earlier recovery stopped at this group, so discard the later ones.
            self.found.groups.retain(|group| group.sequence <= header.last_sequence);
            self.found.in_segments.retain(|_, (sequence, _)| *sequence <= header.last_sequence);
            self.found.lost.retain(|lost| lost.sequence <= header.last_sequence);
        } else if header.last_sequence > self.found.last_sequence {
            if proven_synced(files).await?.max(header.synced_up_to) <= self.found.last_sequence {
                return Ok(false);
            }
            // The previous file's last groups are corrupt. This file's first group may list the entries of the very
            // last one.
            let first = files[0].lookahead(FILE_GROUPS_START as usize, header.last_sequence).await?.next;
            let witness = first.map(|(_, group)| group);
            self.record_corrupt_groups(self.end, witness.as_ref(), header.last_sequence + 1).await?;
        }
        (self.found.last_sequence, self.found.last_crc) = (header.last_sequence, header.last_crc);
        Ok(true)
    }

    /// Reads one journal file and collects its valid writes. Returns the byte position of a write that a crash
    /// interrupted, or `None` if there is none.
    ///
    /// An invalid write is assumed to have been interrupted. If later writes record that it had been flushed, it is
    /// treated as corrupt instead.
    async fn read_file(&mut self, file: &'a JournalFile, later: &[JournalFile]) -> io::Result<Option<usize>> {
        let mut position = FILE_GROUPS_START as usize;
        while position < file.reader.len() {
            self.end = Some(FileEnd { file, position });
            if let Some(group) = file.group(position).await?.filter(|group| self.follows(group)) {
                position += group.bytes.len();
                self.accept(&group);
                continue;
            }
            if later.first().is_some_and(|next| next.header.last_sequence == self.found.last_sequence) {
                // The next file continues exactly from the last accepted group, so this file is finished.
                return Ok(None);
            }
            let after = file.lookahead(position + BLOCK, self.found.last_sequence).await?;
            if let Some((at, group)) = after.next.as_ref().filter(|(_, group)| self.follows(group)) {
                // The sequence numbers are consecutive, so no group is missing in between.
                position = at + group.bytes.len();
                self.accept(group);
                continue;
            }
            let proof = after.synced_up_to.max(proven_synced(later).await?);
            let mut is_corrupt = proof > self.found.last_sequence;
            if planted!(TruncateAtCorruptMiddle) {
                is_corrupt = false;
            }
            let Some((at, group)) = after.next.filter(|_| is_corrupt) else {
                let here = file.reader.read_at(position, BLOCK).await?;
                let is_begun = CommitGroup::declared_size_unchecked(&here, file.header.lineage).is_some();
                return Ok((is_begun && !is_corrupt).then_some(position));
            };
            self.record_corrupt_groups(self.end, Some(&group), group.position.sequence).await?;
            position = at + group.bytes.len();
            self.accept(&group);
        }
        self.end = Some(FileEnd { file, position });
        Ok(None)
    }

    /// Returns true if acknowledged data may have been lost after `end`, the end of the journal's valid data.
    ///
    /// Loss is suspected if the disk blocks after `end` are unreadable or cut off from the file. A crash alone causes
    /// neither, so those blocks may have held completed writes.
    async fn may_have_lost(&self, end: FileEnd<'_>) -> io::Result<bool> {
        let here = end.file.reader.read_at(end.position, BLOCK).await?;
        let begun = CommitGroup::declared_size_unchecked(&here, end.file.header.lineage);
        let max_bytes = begun.map_or(BLOCK, |bytes| bytes.max(COMMIT_GROUP_BYTES + DIRECTORY_BYTES));
        let range = end.position..end.position + max_bytes;
        Ok(end.file.reader.has_unreadable(range.clone()) || end.file.is_truncated_in(range))
    }

    fn follows(&self, group: &CommitGroup) -> bool {
        if planted!(NoIncarnationGuard) {
            return true;
        }
        let is_next = group.position.sequence == self.found.last_sequence + 1;
        is_next && group.position.previous_crc == self.found.last_crc
    }

    fn accept(&mut self, group: &CommitGroup) {
        let sequence = group.position.sequence;
        (self.found.last_sequence, self.found.last_crc) = (sequence, group.crc);
        let mut needed = Vec::new();
        for (entry, bytes) in group.payloads() {
            match self.drained.status(entry) {
                EntryStatus::Obsolete => {}
                EntryStatus::InSegment => drop(self.found.in_segments.insert(entry.id, (sequence, *entry))),
                EntryStatus::Needed => needed.push((*entry, bytes)),
            }
        }
        if !needed.is_empty() {
            // Copy each payload, so that its memory is freed when its partition is recovered, independently of the read
            // buffer.
            let entries = needed.into_iter().map(|(entry, bytes)| (entry, Bytes::copy_from_slice(&bytes))).collect();
            self.found.groups.push(AcceptedGroup { sequence, entries });
        }
    }

    /// Records consecutive commit groups as corrupt, from just after the last valid one up to sequence number `next`,
    /// exclusive. A commit group is a set of entries written to the journal together.
    ///
    /// - `location` is where the first corrupt group should start, if known.
    /// - `witness` is the next valid group, if any. It reveals what the last corrupt group contained, because every
    ///   group also lists the entries of its predecessor.
    async fn record_corrupt_groups(
        &mut self,
        location: Option<FileEnd<'_>>,
        witness: Option<&CommitGroup>,
        next: u64,
    ) -> io::Result<()> {
        let from = self.found.last_sequence + 1;
        let witness = witness.filter(|group| group.position.sequence == next);
        tracing::error!(
            from,
            next,
            "data already flushed to the journal (the broker's write-ahead log) is corrupt; acknowledged records may \
             be lost"
        );
        // There can be any number of unknown groups, and only the last one matters.
        for sequence in from.max(next.saturating_sub(2))..next {
            let witness = witness.filter(|_| sequence + 1 == next);
            if planted!(IgnorePreviousDirectory) && witness.is_some() {
                continue;
            }
            match witness {
                Some(group) => {
                    let location = match location.filter(|_| sequence == from) {
                        Some(FileEnd { file, position }) => {
                            file.reader.read_at(position, CommitGroup::bytes_before_directory(&group.previous)).await?
                        }
                        None => Bytes::new(),
                    };
                    let salvaged = CommitGroup::salvage(&location, &group.previous);
                    let own = |bytes: Option<Bytes>| bytes.map(|bytes| Bytes::copy_from_slice(&bytes));
                    let lost = |(entry, bytes): (&Entry, _)| LostEntry { sequence, entry: *entry, bytes: own(bytes) };
                    self.found.lost.extend(group.previous.iter().zip(salvaged).map(lost));
                }
                None => self.found.unknown.push(sequence),
            }
        }
        self.found.corrupt_groups = self.found.corrupt_groups.saturating_add(next - from);
        Ok(())
    }
}
