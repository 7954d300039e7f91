//! A journal's file, read piece by piece: a journal may be far larger than the memory of who reads it.
//!
//! The invariant: at most one piece of a file is held here at a time, and a block that could not be read once counts as
//! unreadable from then on, whatever a later try gives. It does not know what the groups mean.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::io::buffer::{BLOCK, round_up};
use crate::io::{File, Io, OpenMode};
use crate::limits::JOURNAL_READ_BYTES;
use crate::log::journal::commit_group::{FILE_GROUPS_START, FileHeader, Group, Lineage};

/// The bytes, with zeros where a file that was cut has lost the end of a block: a group may be whole without its padding.
fn whole_blocks(bytes: Bytes) -> Bytes {
    if bytes.len().is_multiple_of(BLOCK) {
        return bytes;
    }
    let mut whole = bytes.to_vec();
    whole.resize(round_up(whole.len()), 0);
    whole.into()
}

/// A file that the replay needs.
pub(super) struct JournalFile {
    pub(super) name: String,
    pub(super) header: FileHeader,
    pub(super) pieces: Pieces,
    /// See [`evidence`]; all of the file is looked through for it, once and only if it is asked for.
    evidence: Cell<Option<u64>>,
}

/// What is in a file.
pub(super) struct Pieces {
    io: Io,
    path: PathBuf,
    /// The file's length.
    bytes: usize,
    /// Open while it is being read.
    file: RefCell<Option<File>>,
    /// Where the newest piece begins, and what it holds.
    newest: RefCell<(usize, Bytes)>,
    /// Positions of blocks that could not be read; pieces have zeros there.
    unreadable: RefCell<BTreeSet<usize>>,
    bytes_read: Cell<u64>,
}

impl Pieces {
    /// Of a file of so many bytes.
    pub(super) fn new(io: &Io, path: PathBuf, len: u64) -> Pieces {
        Pieces {
            io: io.clone(),
            path,
            bytes: usize::try_from(len).expect("a file is no larger than the address space"),
            file: RefCell::default(),
            newest: RefCell::default(),
            unreadable: RefCell::default(),
            bytes_read: Cell::new(0),
        }
    }

    /// Its length in whole blocks.
    pub(super) fn len(&self) -> usize {
        round_up(self.bytes)
    }

    /// The name of the journal that the file is of.
    pub(super) fn journal(&self) -> String {
        let dir = self.path.parent().and_then(Path::file_name);
        dir.map_or_else(String::new, |name| name.to_string_lossy().into_owned())
    }

    /// Bytes that were read so far, some of them more than once.
    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read.get()
    }

    /// What the file holds from `position` on: `least` bytes unless it ends before, and what else is at hand.
    pub(super) async fn at(&self, position: usize, least: usize) -> io::Result<Bytes> {
        if position >= self.len() {
            return Ok(Bytes::new());
        }
        let end = position.saturating_add(least).min(self.len());
        if let Some(held) = self.held(position, end) {
            return Ok(held);
        }
        let file = self.open().await?;
        let wanted = round_up((end - position).max(JOURNAL_READ_BYTES)).min(self.len() - position);
        // The piece before gives its memory back first.
        *self.newest.borrow_mut() = Default::default();
        let (bytes, unreadable) = file.read_around_faults(&self.io, position as u64, wanted).await?;
        self.unreadable.borrow_mut().extend(unreadable.into_iter().map(|block| block as usize));
        self.bytes_read.set(self.bytes_read.get() + bytes.len() as u64);
        let bytes = self.without_unreadable(position, whole_blocks(bytes.freeze()));
        *self.newest.borrow_mut() = (position, bytes.clone());
        Ok(bytes)
    }

    fn held(&self, position: usize, end: usize) -> Option<Bytes> {
        let newest = self.newest.borrow();
        let (start, bytes) = &*newest;
        let is_held = position >= *start && end <= start + bytes.len() && !bytes.is_empty();
        is_held.then(|| bytes.slice(position - start..))
    }

    async fn open(&self) -> io::Result<File> {
        if let Some(file) = &*self.file.borrow() {
            return Ok(file.clone());
        }
        let file = self.io.open(&self.path, OpenMode::Read).await?;
        *self.file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    /// A block that a second try could read would change what the first has found.
    fn without_unreadable(&self, position: usize, bytes: Bytes) -> Bytes {
        let unreadable = self.unreadable.borrow();
        let mut blocks = unreadable.range(position..position + bytes.len()).peekable();
        if blocks.peek().is_none() {
            return bytes;
        }
        let mut bytes = bytes.to_vec();
        blocks.for_each(|block| bytes[block - position..][..BLOCK].fill(0));
        bytes.into()
    }

    /// Whether a block in `range` could not be read.
    pub(super) fn has_unreadable(&self, range: Range<usize>) -> bool {
        self.unreadable.borrow().range(range).next().is_some()
    }

    /// The whole group at `position`, of that lineage if one is given.
    pub(super) async fn group(&self, position: usize, lineage: Option<Lineage>) -> io::Result<Option<Group>> {
        let here = self.at(position, BLOCK).await?;
        let Some(total) = Group::announced(&here, lineage) else { return Ok(None) };
        let here = if total > here.len() { self.at(position, total).await? } else { here };
        Ok(Group::parse_any(&here).ok())
    }

    /// Shows each whole group at or after `position`, with where it is.
    pub(super) async fn each_group(
        &self,
        position: usize,
        lineage: Option<Lineage>,
        mut see: impl FnMut(usize, Group),
    ) -> io::Result<()> {
        for at in (position..self.len()).step_by(BLOCK) {
            if let Some(group) = self.group(at, lineage).await? {
                see(at, group);
            }
        }
        Ok(())
    }

    /// Gives back what is held of it.
    pub(super) fn rest(&self) {
        self.file.take();
        self.newest.take();
    }
}

impl JournalFile {
    pub(super) fn new(name: String, header: FileHeader, pieces: Pieces) -> JournalFile {
        JournalFile { name, header, pieces, evidence: Cell::new(None) }
    }

    /// The whole group at `position`, if it belongs to this use of the file.
    pub(super) async fn group(&self, position: usize) -> io::Result<Option<Group>> {
        let mut lineage = Some(self.header.lineage);
        if planted!(NoIncarnationGuard) {
            lineage = None;
        }
        self.pieces.group(position, lineage).await
    }

    /// Whether the file once had bytes in `range` that it lacks now. Each has room for a group, whatever its header says.
    pub(super) fn is_cut_off_in(&self, range: Range<usize>) -> bool {
        if planted!(ShortFileIsTornEnd) {
            return false;
        }
        let made = self.header.span.bytes.max(FILE_GROUPS_START + BLOCK as u64);
        let end = usize::try_from(made).map_or(range.end, |made| made.min(range.end));
        range.start.max(self.pieces.bytes) < end
    }

    /// How many whole groups of this use of the file there are.
    pub(super) async fn count_groups(&self) -> io::Result<usize> {
        let mut groups = 0;
        self.pieces.each_group(FILE_GROUPS_START as usize, Some(self.header.lineage), |_, _| groups += 1).await?;
        self.pieces.rest();
        Ok(groups)
    }

    /// What the whole groups at or after `position` say of those before them.
    pub(super) async fn after(&self, position: usize, sequence: u64) -> io::Result<After> {
        let mut after = After::default();
        let see = |at, group: Group| {
            after.synced_up_to = after.synced_up_to.max(group.place.synced_up_to);
            let is_next = after.next.as_ref().is_none_or(|(_, next)| group.place.sequence < next.place.sequence);
            if group.place.sequence > sequence && is_next {
                after.next = Some((at, group));
            }
        };
        self.pieces.each_group(position, Some(self.header.lineage), see).await?;
        Ok(after)
    }

    async fn evidence(&self) -> io::Result<u64> {
        if let Some(known) = self.evidence.get() {
            return Ok(known);
        }
        let found = self.after(FILE_GROUPS_START as usize, u64::MAX).await?.synced_up_to.max(self.header.synced_up_to);
        self.pieces.rest();
        self.evidence.set(Some(found));
        Ok(found)
    }
}

/// What stands after a place of a file.
#[derive(Default)]
pub(super) struct After {
    /// Of the groups above a sequence the one that is next to it, and where it is: not the one that comes first, for a
    /// misdirected write may have put a later one before it.
    pub(super) next: Option<(usize, Group)>,
    /// Up to which group they say that the journal was synced.
    pub(super) synced_up_to: u64,
}

/// Up to which group these files say that the journal was synced. A file that goes on from an earlier group than the
/// files before it is of a later start, which found no more than that: the groups that it has synced are others of the
/// same number.
pub(super) async fn evidence(files: &[JournalFile]) -> io::Result<u64> {
    let (mut branch, mut most) = (u64::MAX, 0);
    for file in files {
        branch = branch.min(file.header.last_sequence);
        most = most.max(file.evidence().await?.min(branch));
    }
    Ok(most)
}
