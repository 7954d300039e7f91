//! The walk through a journal's files: which of its groups count.
//!
//! A group that is bad is *corrupt* if something later of the same journal says that it had been synced, and *torn*
//! otherwise. Of what counts only that is kept which is in no segment yet: the rest is as large as the journal.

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

/// What a group may have besides its payload: its own directory and the previous one's.
pub(super) const DIRECTORY_BYTES: usize = 64 << 10;

/// What a journal's own checkpoint says of each partition.
pub(super) struct Drained(BTreeMap<PartitionId, End>);

/// A log's drained end, with its ownership and the last cut before it.
#[derive(Clone, Copy)]
struct End {
    ownership: u64,
    offset: i64,
    cut: u32,
}

impl Drained {
    /// Of the generations of a checkpoint, newest first.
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
            // What was written after a later cut is in no segment that the checkpoint knows.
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
    /// The partition has moved to another journal since.
    Void,
    InSegment,
    Needed,
}

/// What the walk found.
#[derive(Default)]
pub(super) struct Walk {
    /// Groups that count, with the entries that are needed and their payloads.
    pub(super) groups: Vec<Accepted>,
    /// Of each partition the newest entry that is in a segment, and its group's sequence.
    pub(super) in_segments: BTreeMap<PartitionId, (u64, Entry)>,
    pub(super) lost: Vec<Lost>,
    /// Sequences of corrupt groups of which nothing is known; of many in a row the last ones.
    pub(super) unknown: Vec<u64>,
    pub(super) corrupt_groups: u64,
    pub(super) last_sequence: u64,
    pub(super) last_crc: u32,
}

impl Walk {
    /// Groups may have followed the last one that counts, and nothing says what they held.
    pub(super) fn lose_end(&mut self) {
        self.unknown.push(self.last_sequence + 1);
        self.corrupt_groups += 1;
    }
}

/// A group that counts.
pub(super) struct Accepted {
    pub(super) sequence: u64,
    pub(super) entries: Vec<(Entry, Bytes)>,
}

/// An entry of a corrupt group.
pub(super) struct Lost {
    pub(super) sequence: u64,
    pub(super) entry: Entry,
    /// Its payload, if that is whole: a fault has hit another part of the group.
    pub(super) bytes: Option<Bytes>,
}

/// Where the last group that was accepted in a file ends.
#[derive(Clone, Copy)]
struct FileEnd<'a> {
    file: &'a JournalFile,
    position: usize,
}

/// Goes through a journal's files in their order.
struct Walker<'a> {
    drained: &'a Drained,
    found: Walk,
    /// In the last file that was read; after it there may be others, which are passed over.
    end: Option<FileEnd<'a>>,
}

/// Accepts what counts of the files' groups; a torn one is kept aside in `quarantine`, if there is one.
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
            // Of a life whose last groups were lost with the power. A later start may have begun files after it.
            tracing::debug!(name = file.name, header = ?file.header, "a journal file is passed over");
            continue;
        }
        let torn = walker.read_file(file, &files[index + 1..]).await?;
        let (name, header, last_sequence) = (&file.name, file.header, walker.found.last_sequence);
        tracing::debug!(name, ?header, last_sequence, torn, "a journal file was read");
        if let (Some(position), Some(quarantine)) = (torn, quarantine) {
            match keep_aside(io, file, position, quarantine).await {
                Err(error) if DiskFault::lack(&error).is_some() => {
                    // Nothing that was acknowledged: a disk that is full is not to keep the broker from starting for it.
                    tracing::warn!(name = file.name, "what may be a torn group could not be kept aside: {error}");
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
            "the journal's end cannot be read, or is cut off: nobody knows what was synced there"
        );
        walker.found.lose_end();
    }
    files.iter().for_each(|file| file.pieces.rest());
    Ok(walker.found)
}

impl<'a> Walker<'a> {
    /// Goes on to the first of these files; false if what lies between shows that it was never acknowledged.
    async fn enters(&mut self, files: &[JournalFile]) -> io::Result<bool> {
        let header = &files[0].header;
        if header.last_sequence < self.found.last_sequence {
            // An earlier recovery accepted no further than this.
            self.found.groups.retain(|group| group.sequence <= header.last_sequence);
            self.found.in_segments.retain(|_, (sequence, _)| *sequence <= header.last_sequence);
            self.found.lost.retain(|lost| lost.sequence <= header.last_sequence);
        } else if header.last_sequence > self.found.last_sequence {
            if evidence(files).await?.max(header.synced_up_to) <= self.found.last_sequence {
                return Ok(false);
            }
            // The last groups of the file before are corrupt: the first group here may know of the last.
            let first = files[0].after(FILE_GROUPS_START as usize, header.last_sequence).await?.next;
            let witness = first.map(|(_, group)| group);
            self.lose(self.end, witness.as_ref(), header.last_sequence + 1).await?;
        }
        (self.found.last_sequence, self.found.last_crc) = (header.last_sequence, header.last_crc);
        Ok(true)
    }

    /// Accepts the groups of a file. Gives the position of a group that was begun and is neither whole nor
    /// proved to have been synced.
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
                // The next file begins with just what was accepted here: this one ends.
                return Ok(None);
            }
            let after = file.after(position + BLOCK, self.found.last_sequence).await?;
            if let Some((at, group)) = after.next.as_ref().filter(|(_, group)| self.follows(group)) {
                // A group's sequence leaves no doubt: where the next one follows, there was none between.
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

    /// Whether a group may have stood at `end`, in blocks that cannot be read or are cut off. A torn one can be read, and is
    /// known by what it says.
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
            // In memory of its own: a partition that is taken over gives it back, whatever else was read with it.
            let entries = needed.into_iter().map(|(entry, bytes)| (entry, Bytes::copy_from_slice(&bytes))).collect();
            self.found.groups.push(Accepted { sequence, entries });
        }
    }

    /// The groups up to `next` are corrupt; `witness` is the first whole one after them, the first of them should be at
    /// `place`.
    async fn lose(&mut self, place: Option<FileEnd<'_>>, witness: Option<&Group>, next: u64) -> io::Result<()> {
        let from = self.found.last_sequence + 1;
        let witness = witness.filter(|group| group.place.sequence == next);
        tracing::error!(from, next, "journal groups that had been synced are corrupt");
        // Of those that are unknown only the last matters, and there may be any number.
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
