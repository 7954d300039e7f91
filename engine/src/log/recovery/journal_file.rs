//! Reads a journal file one window at a time, because a journal can be far larger than the available memory.
//!
//! Invariants: at most one window per file is held in memory. A block that failed to read once stays unreadable, even
//! if a later read succeeds. This module does not interpret journal entries.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::io::buffer::{BLOCK, round_up};
use crate::io::{File, Io, OpenMode};
use crate::limits::JOURNAL_READ_BYTES;
use crate::log::journal::commit_group::{CommitGroup, FILE_GROUPS_START, FileHeader, Lineage};

/// Pads `bytes` with zeros to a block boundary, so that a journal write can still be read if a shortened file has lost
/// only its padding.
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
    /// The sequence number of the latest journal write that this file records as flushed; see [`proven_synced`].
    /// Computed on first use, because it requires a full scan.
    proven_synced: Cell<Option<u64>>,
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
}

impl WindowedReader {
    /// Creates a reader for the file at `path`, which is `len` bytes long.
    pub(super) fn new(io: &Io, path: PathBuf, len: u64) -> WindowedReader {
        WindowedReader {
            io: io.clone(),
            path,
            bytes: usize::try_from(len).expect("a file is no larger than the address space"),
            file: RefCell::default(),
            window: RefCell::default(),
            unreadable: RefCell::default(),
            bytes_read: Cell::new(0),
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

    /// Zeroes the blocks that failed to read earlier, so that a successful retry cannot change recovery's conclusions.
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

    /// Returns the valid journal write (commit group) at `position`, if any. If `lineage` is given, ignores writes from
    /// other uses of the recycled file.
    pub(super) async fn group(&self, position: usize, lineage: Option<Lineage>) -> io::Result<Option<CommitGroup>> {
        let here = self.read_at(position, BLOCK).await?;
        let Some(total) = CommitGroup::declared_size(&here, lineage) else { return Ok(None) };
        let here = if total > here.len() { self.read_at(position, total).await? } else { here };
        Ok(CommitGroup::parse_any(&here).ok())
    }

    /// Calls `visit` for each valid journal write (commit group) at or after `position`, passing its position in the
    /// file.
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

    /// Returns the valid journal write (commit group) at `position`, unless it is left over from before the file was
    /// recycled.
    pub(super) async fn group(&self, position: usize) -> io::Result<Option<CommitGroup>> {
        let mut lineage = Some(self.header.lineage);
        if planted!(NoIncarnationGuard) {
            lineage = None;
        }
        self.reader.group(position, lineage).await
    }

    /// Returns true if the file has been shortened and originally had bytes in `range`. The original length comes from
    /// the header, but is at least enough for one journal write.
    pub(super) fn is_truncated_in(&self, range: Range<usize>) -> bool {
        if planted!(ShortFileIsTornEnd) {
            return false;
        }
        let original_len = self.header.span.bytes.max(FILE_GROUPS_START + BLOCK as u64);
        let end = usize::try_from(original_len).map_or(range.end, |original_len| original_len.min(range.end));
        range.start.max(self.reader.bytes) < end
    }

    /// Counts the valid journal writes in the file, ignoring those left over from before it was recycled.
    pub(super) async fn count_groups(&self) -> io::Result<usize> {
        let mut groups = 0;
        self.reader.each_group(FILE_GROUPS_START as usize, Some(self.header.lineage), |_, _| groups += 1).await?;
        self.reader.release();
        Ok(groups)
    }

    /// Scans the valid journal writes at or after `position`, to see what follows an invalid one. Returns the
    /// lowest-numbered write above `sequence`, and the highest sequence number that any of them records as flushed.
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

/// The result of scanning the rest of a journal file for valid writes (commit groups).
#[derive(Default)]
pub(super) struct Lookahead {
    /// The next valid journal write by sequence number, and its position in the file. It need not be the first one
    /// found, because the disk may have misdirected a later write to an earlier position.
    pub(super) next: Option<(usize, CommitGroup)>,
    /// The highest sequence number that any of the scanned journal writes records as already flushed.
    pub(super) synced_up_to: u64,
}

/// Returns the sequence number up to which the journal writes before `files` are known to have been flushed, according
/// to `files`. An invalid write up to that number is corrupt, not merely interrupted by a crash.
///
/// After a restart, numbering resumes from the last recovered write, so higher numbers are reused for different writes.
/// A file's evidence therefore counts only up to the lowest number from which it or an earlier one of `files`
/// continued.
pub(super) async fn proven_synced(files: &[JournalFile]) -> io::Result<u64> {
    let (mut branch, mut highest) = (u64::MAX, 0);
    for file in files {
        branch = branch.min(file.header.last_sequence);
        highest = highest.max(file.proven_synced().await?.min(branch));
    }
    Ok(highest)
}
