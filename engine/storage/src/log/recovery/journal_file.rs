//! Reads journal files during recovery. Only a part of a file is buffered at a time, because a journal can be far
//! larger than the available memory.
//!
//! Invariants: each file has at most one buffer. A block that failed to read once is treated as unreadable from then
//! on, even if a later read succeeds. This module does not interpret journal entries.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::limits::JOURNAL_READ_BYTES;
use engine_runtime::memory::{MemoryBudget, Permit};

use crate::log::journal::commit_group::{CommitGroup, FILE_GROUPS_START, FileHeader, Lineage};

/// Pads `bytes` with zeros to a multiple of the block size. Journal writes are padded the same way on disk. If a
/// truncated file has lost only that padding, this makes its last write readable again.
fn pad_to_blocks(bytes: Bytes) -> Bytes {
    if bytes.len().is_multiple_of(BLOCK) {
        return bytes;
    }
    let mut padded = bytes.to_vec();
    padded.resize(round_up(padded.len()), 0);
    padded.into()
}

/// A journal file that must be replayed, with its header.
pub(super) struct JournalFile {
    pub(super) name: String,
    pub(super) header: FileHeader,
    pub(super) reader: WindowedReader,
    /// The sequence number of the last journal write that this file proves was flushed. Each write stores the number of
    /// the last one flushed before it; see [`proven_synced`].
    ///
    /// `None` until first needed, because computing it scans the whole file.
    proven_synced: Cell<Option<u64>>,
}

/// Makes the scans of journals with oversized commit groups take turns in the node's allowance. One scan has one
/// permit for all its files, so it never waits while it holds one.
#[derive(Default)]
pub(super) struct ScanMemory {
    /// `None` outside a broker, where journals are read one after another.
    budget: Option<MemoryBudget>,
    /// The largest read that the permit covers, in bytes, and the permit.
    held: RefCell<Option<(usize, Permit)>>,
}

impl ScanMemory {
    pub(super) fn new(budget: Option<&MemoryBudget>) -> Rc<ScanMemory> {
        Rc::new(ScanMemory { budget: budget.cloned(), held: RefCell::default() })
    }

    /// Waits for the memory to read `bytes` and to copy the entries in them.
    async fn reserve(&self, bytes: usize) {
        let is_oversized = |budget: &&MemoryBudget| bytes > budget.oversized_bytes().max(JOURNAL_READ_BYTES);
        let Some(budget) = self.budget.as_ref().filter(is_oversized) else { return };
        if self.held.borrow().as_ref().is_none_or(|(covered, _)| *covered < bytes) {
            self.held.take();
            let permit = budget.allowance().acquire(2 * bytes).await;
            self.held.replace(Some((bytes, permit)));
        }
    }
}

/// A buffered reader for one journal file that tolerates unreadable blocks.
pub(super) struct WindowedReader {
    io: Io,
    path: PathBuf,
    /// The file's length, in bytes.
    bytes: usize,
    /// The open file; `None` until the first read and after `release`.
    file: RefCell<Option<File>>,
    /// The file position and contents of the part of the file that is buffered.
    window: RefCell<(usize, Bytes)>,
    /// Positions of the blocks that failed to read. Reads return zeros for them.
    unreadable: RefCell<BTreeSet<usize>>,
    bytes_read: Cell<u64>,
    memory: Rc<ScanMemory>,
}

impl WindowedReader {
    /// Creates a reader for the file at `path`, which is `len` bytes long.
    pub(super) fn new(io: &Io, path: PathBuf, len: u64, memory: &Rc<ScanMemory>) -> WindowedReader {
        WindowedReader {
            io: io.clone(),
            path,
            bytes: usize::try_from(len).expect("a file is no larger than the address space"),
            file: RefCell::default(),
            window: RefCell::default(),
            unreadable: RefCell::default(),
            bytes_read: Cell::new(0),
            memory: memory.clone(),
        }
    }

    /// Returns the file's length in bytes, rounded up to the block size.
    pub(super) fn len(&self) -> usize {
        round_up(self.bytes)
    }

    /// Returns the name of the journal directory that contains the file.
    pub(super) fn journal(&self) -> String {
        let dir = self.path.parent().and_then(Path::file_name);
        dir.map_or_else(String::new, |name| name.to_string_lossy().into_owned())
    }

    /// Returns the total bytes read from disk, including repeated reads.
    pub(super) fn bytes_read(&self) -> u64 {
        self.bytes_read.get()
    }

    /// Returns at least `min_len` bytes from `position`, or fewer if the file ends first. May return more if they are
    /// buffered.
    pub(super) async fn read_at(&self, position: usize, min_len: usize) -> io::Result<Bytes> {
        if position >= self.len() {
            return Ok(Bytes::new());
        }
        let end = position.saturating_add(min_len).min(self.len());
        if let Some(cached) = self.cached(position, end) {
            return Ok(cached);
        }
        let file = self.open().await?;
        let wanted = round_up((end - position).max(JOURNAL_READ_BYTES)).min(self.len() - position);
        // Free the previous window before allocating the next.
        *self.window.borrow_mut() = Default::default();
        self.memory.reserve(wanted).await;
        let (bytes, unreadable) = file.read_skipping_bad_blocks(&self.io, position as u64, wanted).await?;
        self.unreadable.borrow_mut().extend(unreadable.into_iter().map(|block| block as usize));
        self.bytes_read.set(self.bytes_read.get() + bytes.len() as u64);
        let bytes = self.zero_unreadable(position, pad_to_blocks(bytes.freeze()));
        *self.window.borrow_mut() = (position, bytes.clone());
        Ok(bytes)
    }

    fn cached(&self, position: usize, end: usize) -> Option<Bytes> {
        let window = self.window.borrow();
        let (start, bytes) = &*window;
        let is_cached = position >= *start && end <= start + bytes.len() && !bytes.is_empty();
        is_cached.then(|| bytes.slice(position - start..))
    }

    async fn open(&self) -> io::Result<File> {
        if let Some(file) = &*self.file.borrow() {
            return Ok(file.clone());
        }
        let file = self.io.open(&self.path, OpenMode::Read).await?;
        *self.file.borrow_mut() = Some(file.clone());
        Ok(file)
    }

    /// Returns `bytes`, read from `position`, with zeros in place of every block that failed an earlier read. Recovery
    /// thus sees the same contents each time, even if a bad block is sometimes readable.
    fn zero_unreadable(&self, position: usize, bytes: Bytes) -> Bytes {
        let unreadable = self.unreadable.borrow();
        let mut blocks = unreadable.range(position..position + bytes.len()).peekable();
        if blocks.peek().is_none() {
            return bytes;
        }
        let mut bytes = bytes.to_vec();
        blocks.for_each(|block| bytes[block - position..][..BLOCK].fill(0));
        bytes.into()
    }

    /// Returns true if a block in `range` has failed to read.
    pub(super) fn has_unreadable(&self, range: Range<usize>) -> bool {
        self.unreadable.borrow().range(range).next().is_some()
    }

    /// Reads the commit group at byte `position`, or returns `None` if there is no valid one. A commit group is a set
    /// of journal entries written together.
    ///
    /// Journal files are reused, so they can contain stale groups. `lineage`, if given, identifies one use of the file,
    /// and groups from any other use are ignored.
    pub(super) async fn group(&self, position: usize, lineage: Option<Lineage>) -> io::Result<Option<CommitGroup>> {
        let here = self.read_at(position, BLOCK).await?;
        let Some(total) = CommitGroup::declared_size(&here, lineage) else { return Ok(None) };
        let here = if total > here.len() { self.read_at(position, total).await? } else { here };
        Ok(CommitGroup::parse_any(&here).ok())
    }

    /// Calls `visit` with the position and contents of each valid commit group, from byte `position` to the end of the
    /// file. A commit group is a set of journal entries written together.
    pub(super) async fn each_group(
        &self,
        position: usize,
        lineage: Option<Lineage>,
        mut visit: impl FnMut(usize, CommitGroup),
    ) -> io::Result<()> {
        for at in (position..self.len()).step_by(BLOCK) {
            if let Some(group) = self.group(at, lineage).await? {
                visit(at, group);
            }
        }
        Ok(())
    }

    /// Closes the file and frees the read buffer.
    pub(super) fn release(&self) {
        self.file.take();
        self.window.take();
    }
}

impl JournalFile {
    pub(super) fn new(name: String, header: FileHeader, reader: WindowedReader) -> JournalFile {
        JournalFile { name, header, reader, proven_synced: Cell::new(None) }
    }

    /// Reads the commit group at byte `position`, or returns `None` if there is no valid one. A commit group is a set
    /// of journal entries written together.
    ///
    /// Journal files are reused, and a group from an earlier use of this file is not valid.
    pub(super) async fn group(&self, position: usize) -> io::Result<Option<CommitGroup>> {
        let mut lineage = Some(self.header.lineage);
        if planted!(NoIncarnationGuard) {
            lineage = None;
        }
        self.reader.group(position, lineage).await
    }

    /// Returns true if some bytes in `range` are missing because the file is shorter than expected.
    ///
    /// The file should be as long as its header states, and at least long enough to hold one journal write.
    pub(super) fn is_truncated_in(&self, range: Range<usize>) -> bool {
        if planted!(ShortFileIsTornEnd) {
            return false;
        }
        let original_len = self.header.span.bytes.max(FILE_GROUPS_START + BLOCK as u64);
        let end = usize::try_from(original_len).map_or(range.end, |original_len| original_len.min(range.end));
        range.start.max(self.reader.bytes) < end
    }

    /// Counts the valid commit groups in this file. A commit group is a set of journal entries written together.
    ///
    /// Journal files are reused, and groups from an earlier use are not counted.
    pub(super) async fn count_groups(&self) -> io::Result<usize> {
        let mut groups = 0;
        self.reader.each_group(FILE_GROUPS_START as usize, Some(self.header.lineage), |_, _| groups += 1).await?;
        self.reader.release();
        Ok(groups)
    }

    /// Looks past an invalid journal write for later valid ones, scanning from byte `position` to the end of the file.
    /// Writes are numbered in order. The result holds:
    ///
    /// - The valid write with the lowest number above `sequence`.
    /// - The highest number known to have been flushed. Each write stores the number of the last one flushed before it.
    pub(super) async fn lookahead(&self, position: usize, sequence: u64) -> io::Result<Lookahead> {
        let mut lookahead = Lookahead::default();
        let visit = |at, group: CommitGroup| {
            lookahead.synced_up_to = lookahead.synced_up_to.max(group.position.synced_up_to);
            let is_next =
                lookahead.next.as_ref().is_none_or(|(_, next)| group.position.sequence < next.position.sequence);
            if group.position.sequence > sequence && is_next {
                lookahead.next = Some((at, group));
            }
        };
        self.reader.each_group(position, Some(self.header.lineage), visit).await?;
        Ok(lookahead)
    }

    async fn proven_synced(&self) -> io::Result<u64> {
        if let Some(known) = self.proven_synced.get() {
            return Ok(known);
        }
        let found =
            self.lookahead(FILE_GROUPS_START as usize, u64::MAX).await?.synced_up_to.max(self.header.synced_up_to);
        self.reader.release();
        self.proven_synced.set(Some(found));
        Ok(found)
    }
}

/// The result of scanning past an invalid write in a journal file: the next valid write, and how far the
/// journal had been flushed.
#[derive(Default)]
pub(super) struct Lookahead {
    /// The byte position and contents of the next valid journal write after an invalid one; `None` if there is none.
    ///
    /// It is chosen by sequence number and not by position, because a faulty disk can store a write in the wrong place.
    pub(super) next: Option<(usize, CommitGroup)>,
    /// The sequence number of the last journal write known to have been flushed. Each write stores the number of the
    /// last one flushed before it, and this is the highest such number found.
    pub(super) synced_up_to: u64,
}

/// Uses the later journal files, `files`, to prove how much of the journal before them was flushed. Returns the
/// sequence number of the last write proven flushed. If a write up to that number is invalid, it was corrupted and not
/// merely interrupted by a crash.
///
/// The proof is that each write stores the number of the last one flushed before it.
///
/// A restart reuses the numbers of writes that it did not recover, so a high number can be ambiguous. Each file's
/// header names the last write before that file. A number found in a file is therefore capped by that file's header,
/// and by the earlier headers in `files`.
pub(super) async fn proven_synced(files: &[JournalFile]) -> io::Result<u64> {
    let (mut branch, mut highest) = (u64::MAX, 0);
    for file in files {
        branch = branch.min(file.header.last_sequence);
        highest = highest.max(file.proven_synced().await?.min(branch));
    }
    Ok(highest)
}
