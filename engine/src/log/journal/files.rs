//! The journal's files: which there are, who may take one, and making them ahead of need.
//!
//! Each is written as a whole once, so that a flush of it later moves no metadata. What cannot be made leaves nothing behind,
//! and is tried again: appends wait meanwhile.
//!
//! A batch that is larger than half of a file gets a *large file*, made for it when it comes, for a group of its own.
//! There is one at a time, which such batches use one after another; only while a start takes over what it found there
//! may be more.
//!
//! Files are used again in their order, so that what finds no segment is copied into newer ones (see
//! `shard::storage::housekeeping`). For these copies there are files beyond the bound that nothing else takes: ordinary ones as
//! [`Journal::keep_for_copies`] says, and a large one whenever it is needed.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use super::commit_group::FILE_GROUPS_START;
use super::{Journal, State, file_name, lock};
use crate::io::buffer::{BLOCK, Buffer};
use crate::io::{Class, File, OpenMode};
use crate::limits::{JOURNAL_FILE_STEP, JOURNAL_FILES, largest_batch};

/// Who wants to append.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum For {
    /// Whoever has something new.
    News,
    /// Who copies what finds no segment.
    Copy,
}

/// A file after the current one.
pub(super) struct Full {
    pub sequence: u64,
    /// None if a start needed more than may be: then it is left for the next one to remove, and not kept open.
    pub file: Option<File>,
    /// If it is a large one.
    pub large: Option<LargeUse>,
}

/// What a large file in use is.
#[derive(Clone, Copy)]
pub(super) struct LargeUse {
    pub bytes: u64,
    /// Whether it holds a copy of what finds no segment.
    pub holds_copy: bool,
}

/// A file that is to be made next.
enum Missing {
    /// One like all others.
    Ordinary,
    /// A large one of so many bytes, which may be as many as an ordinary one has.
    Large(u64),
}

/// A large file that holds nothing of worth.
pub(super) struct Large {
    pub file: File,
    pub bytes: u64,
}

/// The files of a journal, but for the current one.
pub(super) struct Files {
    /// Those after the current one, oldest first: their groups may still be needed.
    pub full: VecDeque<Full>,
    /// Pre-written ones that hold nothing of worth.
    pub free: Vec<File>,
    /// How many there are, the current one too, but for large ones.
    pub count: usize,
    /// How many of them this start has made, the one under way included.
    pub made: usize,
    /// How many of the free ones only copies may take.
    pub kept_for_copies: usize,
    /// Large ones that hold nothing of worth.
    pub larges: Vec<Large>,
    /// The bytes that a large one must have for all who wanted one since one was made: for news, and for copies.
    pub wanted: [u64; 2],
    /// How many wait with a batch that goes into a large one. Once there is one they go first: their group must have no
    /// other entry, and while others append there is always one.
    pub large_waiting: [usize; 2],
    /// Whether there may be more than [`JOURNAL_FILES`]: while a start takes over what it found, which may be of more
    /// journals than there are now, nothing can be drained to make room.
    pub unbounded: bool,
    /// Why the next one could not be made, if the last try has failed.
    pub unmade: Option<(io::ErrorKind, String)>,
    /// The number that names the next one made.
    next_name: u32,
}

impl Files {
    pub(super) fn new(reusable: Vec<File>, next_name: u32) -> Files {
        Files {
            full: VecDeque::new(),
            count: reusable.len(),
            made: 0,
            free: reusable,
            kept_for_copies: 0,
            larges: Vec::new(),
            wanted: [0; 2],
            large_waiting: [0; 2],
            unbounded: true,
            unmade: None,
            next_name,
        }
    }

    /// How many ordinary ones there may be.
    pub(super) fn most(&self) -> usize {
        JOURNAL_FILES + 2 * self.kept_for_copies
    }

    /// The smallest free large one that takes a group of `size` bytes.
    pub(super) fn large_for(&self, size: usize) -> Option<usize> {
        let fit = |large: &Large| large.bytes >= FILE_GROUPS_START + size as u64;
        let fitting = self.larges.iter().enumerate().filter(|(_, large)| fit(large));
        fitting.min_by_key(|(_, large)| large.bytes).map(|(at, _)| at)
    }
}

impl State {
    /// Whether a large file may be used now: one at a time for news.
    pub(super) fn may_take_large(&self, whom: For) -> bool {
        let current = self.current.iter().map(|current| current.large);
        let in_use = self.files.full.iter().map(|full| full.large).chain(current);
        let holds_news = |large: Option<LargeUse>| large.is_some_and(|large| !large.holds_copy);
        whom == For::Copy || self.files.unbounded || !in_use.into_iter().any(holds_news)
    }
}

impl Journal {
    /// Keeps files for copies of so many bytes that find no segment: as much again as they take now.
    pub(crate) fn keep_for_copies(&self, bytes: usize) {
        // A file is used by half at least.
        let files = bytes.div_ceil(largest_batch(self.config.file_bytes));
        let kept = if bytes == 0 { 0 } else { files + 1 };
        if std::mem::replace(&mut self.state.borrow_mut().files.kept_for_copies, kept) != kept {
            self.give_surplus_back();
            self.work_bell.ring();
        }
    }

    /// Gives back the room of free files that there are too many of. Their names are left for the next start to remove.
    fn give_surplus_back(&self) {
        let files = &mut self.state.borrow_mut().files;
        let surplus = if files.unbounded { 0 } else { files.count.saturating_sub(files.most()).min(files.free.len()) };
        files.count -= surplus;
        for file in files.free.drain(..surplus) {
            self.io.spawn(Class::Background, async move {
                if let Err(error) = file.truncate(0).await {
                    tracing::warn!("the room of a journal file that is not needed could not be given back: {error}");
                }
            });
        }
    }

    /// Has a large file made for an entry of `len` bytes, if it needs one.
    pub(super) fn want(&self, whom: For, len: usize) {
        if !self.is_large(len) {
            return;
        }
        if planted!(LargeBatchNotAdopted) && self.state.borrow().files.unbounded {
            return;
        }
        // Its group repeats the directory of the one before it, which is no larger than such a group.
        let most = FILE_GROUPS_START + (len + self.most_group_bytes() + 2 * BLOCK) as u64;
        let wanted = most.next_multiple_of(JOURNAL_FILE_STEP);
        let known = self.state.borrow().files.wanted[whom as usize];
        if wanted > known {
            self.state.borrow_mut().files.wanted[whom as usize] = wanted;
            self.work_bell.ring();
        }
    }

    /// Whether a large file is full: it is used again after the next checkpoint, and others may wait for it.
    pub(crate) fn has_full_large_file(&self) -> bool {
        self.state.borrow().files.full.iter().any(|full| full.large.is_some_and(|large| !large.holds_copy))
    }

    /// Files in use, of [`JOURNAL_FILES`]: full ones and the current one.
    pub(crate) fn files_in_use(&self) -> usize {
        self.state.borrow().files.full.len() + 1
    }

    /// Gives back the files before `file_sequence`. The caller has made durable, elsewhere, all that is
    /// needed of them, and durably said so.
    pub fn release_before(&self, file_sequence: u64) {
        assert!(file_sequence <= self.current_file_sequence(), "the current file is in use");
        let mut state = self.state.borrow_mut();
        while state.files.full.front().is_some_and(|full| full.sequence < file_sequence) {
            let Full { file, large, .. } = state.files.full.pop_front().expect("there is a front");
            match (file, large) {
                (Some(file), Some(LargeUse { bytes, .. })) => state.files.larges.push(Large { file, bytes }),
                (Some(file), None) => state.files.free.push(file),
                (None, _) => {}
            }
        }
        drop(state);
        self.give_surplus_back();
        self.work_bell.ring();
    }

    /// Bytes of the ordinary files that it may still make.
    pub(crate) fn unmade_bytes(&self) -> u64 {
        let count = self.state.borrow().files.count;
        JOURNAL_FILES.saturating_sub(count) as u64 * self.config.file_bytes
    }

    /// How many ordinary files this start has made, the one under way included.
    pub(crate) fn files_made(&self) -> usize {
        self.state.borrow().files.made
    }

    /// The start has taken over what it found: from now on no more files are made than [`JOURNAL_FILES`].
    pub(crate) fn keep_to_bound(&self) {
        self.state.borrow_mut().files.unbounded = false;
    }

    /// Files of an earlier start, or of a journal that has no core any more, that may be used from now on.
    /// Those beyond the bound are left for the next start to remove.
    pub(crate) fn add_free(&self, mut files: Vec<File>) {
        let mut state = self.state.borrow_mut();
        files.truncate(JOURNAL_FILES.saturating_sub(state.files.count));
        state.files.count += files.len();
        state.files.free.extend(files);
        drop(state);
        self.work_bell.ring();
    }

    /// Keeps one pre-written file ahead of need, up to the journal's bound, and makes a large one when it is wanted.
    pub(super) async fn keep_files_ready(&self) {
        loop {
            let made = match self.work_bell.until(|| self.missing_file()).await {
                Missing::Ordinary => self.prepare_file().await,
                Missing::Large(bytes) => self.prepare_large_file(bytes).await,
            };
            self.state.borrow_mut().files.unmade = made.as_ref().err().map(|error| (error.kind(), error.to_string()));
            self.work_bell.ring();
            if let Err(error) = made {
                // Not a failure of the log: appends wait until files are released, and it is tried again.
                tracing::warn!("no journal file could be made ({error}); appends may have to wait");
                self.io.sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// An ordinary one, or the large one if there is none for whoever wants it.
    fn missing_file(&self) -> Option<Missing> {
        let state = self.state.borrow();
        if state.files.free.len() <= state.files.kept_for_copies
            && (state.files.unbounded || state.files.count < state.files.most())
        {
            return Some(Missing::Ordinary);
        }
        if self.is_large(state.open.payload_bytes()) {
            // One that there is has been promised to the open group.
            return None;
        }
        let wanted = |whom: For| if state.may_take_large(whom) { state.files.wanted[whom as usize] } else { 0 };
        let wanted = wanted(For::News).max(wanted(For::Copy));
        let is_missing = state.files.larges.iter().all(|large| large.bytes < wanted);
        (wanted > 0 && is_missing).then_some(Missing::Large(wanted))
    }

    /// Makes an ordinary file ready.
    pub(super) async fn prepare_file(&self) -> io::Result<()> {
        self.state.borrow_mut().files.made += 1;
        let made = self.make_file(self.config.file_bytes).await;
        let mut state = self.state.borrow_mut();
        let file = made.inspect_err(|_| state.files.made -= 1)?;
        state.files.count += 1;
        state.files.free.push(file);
        Ok(())
    }

    /// Makes the large file ready, or the one that there is larger.
    async fn prepare_large_file(&self, bytes: u64) -> io::Result<()> {
        // If it cannot be made, whoever still waits wants it again.
        self.state.borrow_mut().files.wanted = [0; 2];
        let smaller = self.state.borrow_mut().files.larges.pop();
        let made = match smaller {
            None => Ok(Large { file: self.make_file(bytes).await?, bytes }),
            Some(Large { file, bytes: before }) => match self.fill(&file, before, bytes).await {
                Ok(()) => Ok(Large { file, bytes }),
                Err(error) => Err((Large { file, bytes: before }, error)),
            },
        };
        let (large, result) = made.map_or_else(|(large, error)| (large, Err(error)), |large| (large, Ok(())));
        self.state.borrow_mut().files.larges.push(large);
        result
    }

    /// Makes a file and writes all of it once: a flush of such a file later moves no metadata. One that cannot be made
    /// leaves nothing behind.
    async fn make_file(&self, bytes: u64) -> io::Result<File> {
        let name = self.state.borrow().files.next_name;
        let path = self.config.dir.join(file_name(name));
        let file = match self.write_file(&path, bytes).await {
            Err(error) => {
                if let Err(stays) = self.io.remove_file(&path).await
                    && stays.kind() != io::ErrorKind::NotFound
                {
                    tracing::warn!(path = %path.display(), "an unfinished journal file could not be removed: {stays}");
                }
                return Err(error);
            }
            file => file?,
        };
        self.state.borrow_mut().files.next_name += 1;
        Ok(file)
    }

    async fn write_file(&self, path: &Path, bytes: u64) -> io::Result<File> {
        let file = self.io.open(path, OpenMode::Create).await?;
        lock(&self.io, &file).await?;
        self.fill(&file, 0, bytes).await?;
        self.io.sync_dir(&self.config.dir).await?;
        Ok(file)
    }

    /// Writes zeros to the file from one position to the other, durably.
    async fn fill(&self, file: &File, from: u64, to: u64) -> io::Result<()> {
        file.allocate(from, to - from).await?;
        let zeros = Buffer::zeroed(1 << 20).freeze();
        let mut position = from;
        while position < to {
            let len = zeros.len().min((to - position) as usize);
            file.write_at(position, zeros.slice(..len)).await?;
            position += len as u64;
        }
        file.sync().await
    }
}

/// Somebody waits with a batch that goes into a large file.
pub(super) struct LargeWaiting(Journal, For);

impl LargeWaiting {
    pub(super) fn new(journal: &Journal, whom: For) -> LargeWaiting {
        journal.state.borrow_mut().files.large_waiting[whom as usize] += 1;
        LargeWaiting(journal.clone(), whom)
    }
}

impl Drop for LargeWaiting {
    fn drop(&mut self) {
        self.0.state.borrow_mut().files.large_waiting[self.1 as usize] -= 1;
        self.0.work_bell.ring();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::Io;
    use crate::io::sim::{Faults, World};
    use crate::log::PartitionId;
    use crate::log::journal::commit_group::{Entry, EntryKind};
    use crate::log::journal::{DiskFailure, JournalConfig, JournalStart};
    use crate::protocol::Uuid;

    const FILE_BYTES: u64 = 4 << 20;

    async fn journal(io: Io) -> Journal {
        let dir = Path::new("/journal");
        io.create_dir(dir).await.expect("a disk that works");
        let config = JournalConfig { dir: dir.to_owned(), file_bytes: FILE_BYTES };
        let start = JournalStart::new(&io);
        let journal = Journal::new(io, config, start, Vec::new(), 0, DiskFailure::default());
        journal.begin().await.expect("a disk that works");
        journal.keep_to_bound();
        journal
    }

    fn entry() -> Entry {
        let (kind, id) = (EntryKind::Append, PartitionId { topic_id: Uuid([7; 16]), partition: 0 });
        Entry { kind, id, ownership: 1, base_offset: 0, end_offset: 1, received_s: 1, cut: 0, length: 0, crc: 0 }
    }

    #[test]
    fn a_start_waits_for_the_next_group_where_no_other_file_can_be_made() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let journal = world.block_on(node, |io| async move {
            let dir = Path::new("/journal");
            io.create_dir(dir).await.expect("a disk that works");
            let config = JournalConfig { dir: dir.to_owned(), file_bytes: FILE_BYTES };
            let start = JournalStart::new(&io);
            let journal = Journal::new(io, config, start, Vec::new(), 0, DiskFailure::default());
            journal.begin().await.expect("a disk that works");
            journal
        });
        world.fill_disk(node, 0);
        world.run_until(Duration::from_secs(1), || journal.state.borrow().files.unmade.is_some());
        let taken = world.block_on(node, |_| async move {
            while journal.room_at_start(10_000).await.is_ok() {
                journal.append(entry(), &[1; 10_000], |_| {});
            }
            journal.written_bytes()
        });
        assert!(taken > FILE_BYTES * 3 / 4, "{taken} bytes were taken");
    }

    #[test]
    fn a_journal_that_small_batches_have_filled_takes_the_start_of_a_log() {
        for len in [1, 100, 2_000] {
            let world = World::new(1, Faults::none());
            let node = world.add_node();
            let has_room = world.block_on(node, move |io| async move {
                let journal = journal(io.clone()).await;
                // Each time as many as a group takes, until nothing is taken any more.
                while journal.has_room(len) {
                    while journal.has_room(len) {
                        journal.append(entry(), &vec![1; len], |_| {});
                    }
                    io.sleep(Duration::from_millis(40)).await;
                }
                io.sleep(Duration::from_secs(1)).await;
                (journal.files_in_use(), journal.has_room(0))
            });
            assert_eq!(has_room, (JOURNAL_FILES, true), "batches of {len} bytes");
        }
    }

    #[test]
    fn what_was_needed_for_copies_is_given_back() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let journal = world.block_on(node, journal);
        let bytes = || world.files(node).iter().map(|(_, len)| len).sum::<u64>();
        for _ in 0..3 {
            journal.keep_for_copies(40 << 20);
            let (copies, copying) = (journal.clone(), journal.clone());
            world.block_on(node, |_| async move {
                let before = copies.written_bytes();
                while copies.written_bytes() < before + (60 << 20) {
                    copies.room_for_copy(10_000).await;
                    copies.append_copy(entry(), &[1; 10_000]);
                }
            });
            assert!(bytes() > (JOURNAL_FILES as u64 + 2) * FILE_BYTES);
            copying.keep_for_copies(0);
            copying.release_before(copying.current_file_sequence());
            world.run_for(Duration::from_secs(10));
            assert!(bytes() <= (JOURNAL_FILES as u64 + 1) * FILE_BYTES, "{} bytes are left", bytes());
        }
    }

    #[test]
    fn a_batch_of_any_size_gets_its_file_and_no_more() {
        let smallest = largest_batch(FILE_BYTES) + 1;
        // Among them are those whose large file is as long as an ordinary one.
        for len in (smallest..FILE_BYTES as usize).step_by(JOURNAL_FILE_STEP as usize / 2) {
            let world = World::new(1, Faults::none());
            let node = world.add_node();
            let made = world.block_on(node, move |io| async move {
                let journal = journal(io.clone()).await;
                let room = async {
                    journal.room(len).await;
                    true
                };
                let late = async {
                    io.sleep(Duration::from_secs(10)).await;
                    false
                };
                let has_room = futures_lite::future::or(room, late).await;
                io.sleep(Duration::from_secs(10)).await;
                let state = journal.state.borrow();
                (has_room, state.files.count, state.files.larges.len())
            });
            assert_eq!(made, (true, 2, 1), "a batch of {len} bytes");
        }
    }
}
