//! Walks a journal's files in order and decides which commit groups to accept.
//!
//! An invalid group is *corrupt* if something later in the same journal shows that it had been synced, and *torn*
//! otherwise. Only the payloads of undrained entries are kept in memory, because the rest can be as large as the
//! journal.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::checkpoint::Contents;
use super::journal_file::{JournalFile, evidence};
use super::keep_aside;
use crate::io::Io;
use crate::io::buffer::BLOCK;
use crate::io::fault::DiskFault;
use crate::limits::GROUP_BYTES;
use crate::log::PartitionId;
use crate::log::journal::commit_group::{Entry, EntryKind, FILE_GROUPS_START, Group};

/// Size allowance for a commit group beyond its payload: its own entry directory and the copy of the previous one.
pub(super) const DIRECTORY_BYTES: usize = 64 << 10;

/// Each partition's drained end according to the journal's own checkpoint.
pub(super) struct Drained(BTreeMap<PartitionId, End>);

/// A log's checkpointed drained end offset, with its owner epoch and truncation count.
#[derive(Clone, Copy)]
struct End {
    ownership: u64,
    offset: i64,
    cut: u32,
}

impl Drained {
    /// Collects the drained ends from a journal's checkpoint generations, given newest first.
    pub(super) fn new(contents: &[Contents]) -> Drained {
        let mut ends: BTreeMap<PartitionId, End> = BTreeMap::new();
        for record in contents.iter().flat_map(|contents| contents.logs.values()) {
            let said = End { ownership: record.ownership, offset: record.drained_end_offset, cut: record.cut };
            let end = ends.entry(record.id).or_insert(said);
            if said.ownership > end.ownership {
                *end = said;
            }
        }
        Drained(ends)
    }

    fn state(&self, entry: &Entry) -> State {
        match self.0.get(&entry.id) {
            Some(end) if entry.ownership < end.ownership => State::Void,
            // An entry written after a later truncation is not in any checkpointed segment.
            Some(end) if entry.ownership == end.ownership && entry.end_offset <= end.offset && entry.cut <= end.cut => {
                match entry.kind {
                    EntryKind::LogStart | EntryKind::Cut => State::Needed,
                    EntryKind::Append | EntryKind::Extent => State::InSegment,
                }
            }
            _ => State::Needed,
        }
    }
}

enum State {
    /// The entry is from an earlier owner epoch: the partition has since moved to another journal.
    Void,
    InSegment,
    Needed,
}

/// The accepted and lost commit groups found by walking one journal.
#[derive(Default)]
pub(super) struct Walk {
    /// The accepted commit groups that have entries to replay.
    pub(super) groups: Vec<Accepted>,
    /// Each partition's newest already drained entry, with its commit group's sequence number.
    pub(super) in_segments: BTreeMap<PartitionId, (u64, Entry)>,
    pub(super) lost: Vec<Lost>,
    /// Sequence numbers of corrupt commit groups with unknown contents. Of a consecutive series, only the last ones are
    /// listed.
    pub(super) unknown: Vec<u64>,
    pub(super) corrupt_groups: u64,
    pub(super) last_sequence: u64,
    pub(super) last_crc: u32,
}

impl Walk {
    /// Records that commit groups with unknown contents may have followed the last accepted one.
    pub(super) fn lose_end(&mut self) {
        self.unknown.push(self.last_sequence + 1);
        self.corrupt_groups += 1;
    }
}

/// A valid commit group, reduced to the entries that must be replayed.
pub(super) struct Accepted {
    pub(super) sequence: u64,
    pub(super) entries: Vec<(Entry, Bytes)>,
}

/// An entry of a corrupt commit group, known from the next group's copy of the entry directory.
pub(super) struct Lost {
    pub(super) sequence: u64,
    pub(super) entry: Entry,
    /// The payload, if it is intact because the corruption is elsewhere in the commit group.
    pub(super) bytes: Option<Bytes>,
}

/// The position just after the last accepted commit group in a file.
#[derive(Clone, Copy)]
struct FileEnd<'a> {
    file: &'a JournalFile,
    position: usize,
}

/// The state of a walk through a journal's files.
struct Walker<'a> {
    drained: &'a Drained,
    found: Walk,
    /// The end of the accepted groups in the last file that was read. Later files may have been skipped.
    end: Option<FileEnd<'a>>,
}

/// Walks `files` and collects their valid commit groups. A torn group is copied to `quarantine`, if that is given.
pub(super) async fn walk(
    io: &Io,
    files: &[JournalFile],
    drained: &Drained,
    quarantine: Option<&Path>,
) -> io::Result<Walk> {
    let mut walker = Walker { drained, found: Walk::default(), end: None };
    for (index, file) in files.iter().enumerate() {
        if index == 0 {
            (walker.found.last_sequence, walker.found.last_crc) = (file.header.last_sequence, file.header.last_crc);
        } else if !walker.enters(&files[index..]).await? {
            // This file follows groups that were lost in a power failure. A later run may have written further files.
            tracing::debug!(name = file.name, header = ?file.header, "skipping a journal file that follows an incomplete write");
            continue;
        }
        let torn = walker.read_file(file, &files[index + 1..]).await?;
        let (name, header, last_sequence) = (&file.name, file.header, walker.found.last_sequence);
        tracing::debug!(name, ?header, last_sequence, torn, "read journal file");
        if let (Some(position), Some(quarantine)) = (torn, quarantine) {
            match keep_aside(io, file, position, quarantine).await {
                Err(error) if DiskFault::lack(&error).is_some() => {
                    // The data was never acknowledged, so a full disk must not prevent startup here.
                    tracing::warn!(name = file.name, "cannot save an incomplete journal write to the quarantine directory; continuing without \
                         the copy: {error}");
                }
                result => result?,
            }
        }
        file.pieces.rest();
    }
    if let Some(end) = walker.end
        && walker.may_have_lost(end).await?
    {
        tracing::error!(
            name = end.file.name,
            "the end of the journal is unreadable or truncated; acknowledged records may be lost"
        );
        walker.found.lose_end();
    }
    files.iter().for_each(|file| file.pieces.rest());
    Ok(walker.found)
}

impl<'a> Walker<'a> {
    /// Continues the walk into the first of `files`. Returns false if that file follows a torn commit group, so that
    /// nothing in it was acknowledged.
    async fn enters(&mut self, files: &[JournalFile]) -> io::Result<bool> {
        let header = &files[0].header;
        if header.last_sequence < self.found.last_sequence {
            // An earlier recovery stopped at this group, so discard the later ones.
            self.found.groups.retain(|group| group.sequence <= header.last_sequence);
            self.found.in_segments.retain(|_, (sequence, _)| *sequence <= header.last_sequence);
            self.found.lost.retain(|lost| lost.sequence <= header.last_sequence);
        } else if header.last_sequence > self.found.last_sequence {
            if evidence(files).await?.max(header.synced_up_to) <= self.found.last_sequence {
                return Ok(false);
            }
            // The previous file's last groups are corrupt. This file's first group may list the entries of the very
            // last one.
            let first = files[0].after(FILE_GROUPS_START as usize, header.last_sequence).await?.next;
            let witness = first.map(|(_, group)| group);
            self.lose(self.end, witness.as_ref(), header.last_sequence + 1).await?;
        }
        (self.found.last_sequence, self.found.last_crc) = (header.last_sequence, header.last_crc);
        Ok(true)
    }

    /// Accepts the commit groups of `file`. Returns the position of a torn group: one that was started, is invalid, and
    /// is not known to have been synced.
    async fn read_file(&mut self, file: &'a JournalFile, later: &[JournalFile]) -> io::Result<Option<usize>> {
        let mut position = FILE_GROUPS_START as usize;
        while position < file.pieces.len() {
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
            let after = file.after(position + BLOCK, self.found.last_sequence).await?;
            if let Some((at, group)) = after.next.as_ref().filter(|(_, group)| self.follows(group)) {
                // The sequence numbers are consecutive, so no group is missing in between.
                position = at + group.bytes.len();
                self.accept(group);
                continue;
            }
            let proof = after.synced_up_to.max(evidence(later).await?);
            let mut is_corrupt = proof > self.found.last_sequence;
            if planted!(TruncateAtCorruptMiddle) {
                is_corrupt = false;
            }
            let Some((at, group)) = after.next.filter(|_| is_corrupt) else {
                let here = file.pieces.at(position, BLOCK).await?;
                let is_begun = Group::begun(&here, file.header.lineage).is_some();
                return Ok((is_begun && !is_corrupt).then_some(position));
            };
            self.lose(self.end, Some(&group), group.place.sequence).await?;
            position = at + group.bytes.len();
            self.accept(&group);
        }
        self.end = Some(FileEnd { file, position });
        Ok(None)
    }

    /// Returns true if unreadable or truncated blocks at `end` may have held a commit group. A torn group, by contrast,
    /// is readable and can be recognized.
    async fn may_have_lost(&self, end: FileEnd<'_>) -> io::Result<bool> {
        let here = end.file.pieces.at(end.position, BLOCK).await?;
        let begun = Group::begun(&here, end.file.header.lineage);
        let most = begun.map_or(BLOCK, |bytes| bytes.max(GROUP_BYTES + DIRECTORY_BYTES));
        let range = end.position..end.position + most;
        Ok(end.file.pieces.has_unreadable(range.clone()) || end.file.is_cut_off_in(range))
    }

    fn follows(&self, group: &Group) -> bool {
        if planted!(NoIncarnationGuard) {
            return true;
        }
        let is_next = group.place.sequence == self.found.last_sequence + 1;
        is_next && group.place.previous_crc == self.found.last_crc
    }

    fn accept(&mut self, group: &Group) {
        let sequence = group.place.sequence;
        (self.found.last_sequence, self.found.last_crc) = (sequence, group.crc);
        let mut needed = Vec::new();
        for (entry, bytes) in group.payloads() {
            match self.drained.state(entry) {
                State::Void => {}
                State::InSegment => drop(self.found.in_segments.insert(entry.id, (sequence, *entry))),
                State::Needed => needed.push((*entry, bytes)),
            }
        }
        if !needed.is_empty() {
            // Copy each payload, so that its memory is freed when its partition is recovered, independently of the read
            // buffer.
            let entries = needed.into_iter().map(|(entry, bytes)| (entry, Bytes::copy_from_slice(&bytes))).collect();
            self.found.groups.push(Accepted { sequence, entries });
        }
    }

    /// Records the commit groups between the last accepted one and `next` as corrupt. `witness` is the first valid
    /// group after them, and `location` is where the first corrupt one should start.
    async fn lose(&mut self, place: Option<FileEnd<'_>>, witness: Option<&Group>, next: u64) -> io::Result<()> {
        let from = self.found.last_sequence + 1;
        let witness = witness.filter(|group| group.place.sequence == next);
        tracing::error!(from, next, "journal data that had been flushed to disk is corrupt; acknowledged records may be lost");
        // There can be any number of unknown groups, and only the last one matters.
        for sequence in from.max(next.saturating_sub(2))..next {
            let witness = witness.filter(|_| sequence + 1 == next);
            if planted!(IgnorePreviousDirectory) && witness.is_some() {
                continue;
            }
            match witness {
                Some(group) => {
                    let place = match place.filter(|_| sequence == from) {
                        Some(FileEnd { file, position }) => {
                            file.pieces.at(position, Group::bytes_before_directory(&group.previous)).await?
                        }
                        None => Bytes::new(),
                    };
                    let salvaged = Group::salvage(&place, &group.previous);
                    let own = |bytes: Option<Bytes>| bytes.map(|bytes| Bytes::copy_from_slice(&bytes));
                    let lost = |(entry, bytes): (&Entry, _)| Lost { sequence, entry: *entry, bytes: own(bytes) };
                    self.found.lost.extend(group.previous.iter().zip(salvaged).map(lost));
                }
                None => self.found.unknown.push(sequence),
            }
        }
        self.found.corrupt_groups = self.found.corrupt_groups.saturating_add(next - from);
        Ok(())
    }
}
