//! The metadata log: an ordered sequence of opaque record batches, stored in two identical files.
//!
//! The log is small and everything depends on it, so an append completes only when it is durable in both copies. One
//! corrupt byte or one lost file therefore loses nothing. When the log has grown, compaction replaces it with a
//! snapshot, which starts the next generation.
//!
//! The copies are `log-a` and `log-b`; replacements are written as `log-a.new` and `log-b.new`. Both new files are
//! made durable, then `log-a` is replaced, then `log-b`, and only then do appends resume. If a crash leaves copies of
//! different generations, each of them is complete.
//!
//! Invariant: the files with final names hold every acknowledged record at all times, including during compaction and
//! repair.

mod frame;
mod recovery;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, Buffer, round_up};
use engine_runtime::io::fault::{DiskFault, retry_on_exhaustion};
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::limits::METADATA_START_BYTES;
use engine_runtime::version::OtherFormat;
pub(crate) use frame::Batch;
use frame::{ChainLink, FRAMES_START, FileHeader, MAX_PAYLOAD_BYTES};
use futures_lite::future::zip;
use recovery::{CopyContents, MergedLog};
use thiserror::Error;

/// Maximum payload size of one batch: 16 MiB.
pub(crate) const MAX_BATCH_BYTES: usize = MAX_PAYLOAD_BYTES;
/// The minimum growth of the metadata log before it is compacted, that is, replaced with a new snapshot.
///
/// Compaction is due once the bytes appended since the last snapshot exceed `2 * snapshot size + COMPACT_AFTER_BYTES`.
pub(crate) const COMPACT_AFTER_BYTES: u64 = 4 << 20;

const NAMES: [&str; 2] = ["log-a", "log-b"];
const NEW_NAMES: [&str; 2] = ["log-a.new", "log-b.new"];
/// The log files are preallocated in steps of this many bytes, so that on a full disk an append fails before anything
/// is written.
const GROWTH_BYTES: u64 = 1 << 20;
/// Maximum size of one I/O operation when a whole log file is read or written.
const CHUNK_BYTES: usize = 256 << 10;
/// How long startup waits for a file lock, which a dead process holds until its pending writes complete.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// An error from opening or compacting the metadata log.
#[derive(Debug, Error)]
pub enum MetadataLogError {
    /// Neither of the log's two copies has a valid file header.
    #[error(
        "the metadata log file log-a and its duplicate log-b in directory {0} both have a corrupt header; restore one \
         of them from your latest backup"
    )]
    NoHeader(PathBuf),
    /// A build with another format number has written the log.
    #[error("cannot use the metadata log in directory {0}: {1}")]
    OtherFormat(PathBuf, OtherFormat),
    /// Acknowledged records are corrupt in both copies of the log.
    #[error(
        "the metadata log file log-a and its duplicate log-b are both corrupt at byte {position}. Truncating them \
         would lose acknowledged records; restore one of them from your latest backup"
    )]
    Corrupt {
        /// Byte position of the first batch that is corrupt in both copies of the log.
        position: u64,
    },
    /// Both copies of the log have unreadable blocks that may hold acknowledged records.
    #[error(
        "cannot read the metadata log file log-a or its duplicate log-b from byte {position} onwards; the device \
         returns I/O errors"
    )]
    Unreadable {
        /// Byte position at which the readable log ends.
        position: u64,
    },
    /// Another process holds the lock on this file.
    #[error(
        "metadata log file {0} is locked by another process; check whether another broker uses the same data \
         directory"
    )]
    Locked(PathBuf),
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory that the operation was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// Adds the affected path to an I/O error.
trait WithPath<T> {
    fn with_path(self, path: &Path) -> Result<T, MetadataLogError>;
}

impl<T> WithPath<T> for io::Result<T> {
    fn with_path(self, path: &Path) -> Result<T, MetadataLogError> {
        self.map_err(|source| MetadataLogError::Io { path: path.to_owned(), source })
    }
}

/// The contents of the metadata log when it was opened, and the repairs made.
#[derive(Debug)]
pub(crate) struct Recovered {
    /// The batches read from the metadata log: first those of its snapshot, then those appended after the snapshot.
    /// Only the appended batches carry meaningful log indexes.
    pub batches: Vec<Batch>,
    /// One human-readable message for each repair made.
    pub repairs: Vec<String>,
    /// True if one of the log's two copies was corrupt, outdated or missing. Discarding an append that a crash
    /// interrupted does not count.
    pub was_repaired: bool,
}

/// An open metadata log. After a failed write it rejects further appends, because only a restart can determine what is
/// on disk.
pub struct MetadataLog {
    io: Io,
    directory: PathBuf,
    files: [File; 2],
    header: FileHeader,
    /// The values to put in the next batch's header to link it to this file and to the previous batch. Recovery checks
    /// these links to tell the log's batches from stale data on disk.
    next: ChainLink,
    position: u64,
    next_index: i64,
    /// Bytes preallocated in both files, including by earlier runs. Tracked because on a full disk XFS can fail to
    /// allocate even a range that the file already has.
    allocated: u64,
    /// The log size, in bytes, from which compaction into a snapshot may be attempted. Raised after a failed attempt,
    /// to delay the retry.
    compact_from: u64,
    failed: bool,
}

impl MetadataLog {
    /// Returns true if `directory` contains a metadata log.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub async fn exists_in(io: &Io, directory: &Path) -> io::Result<bool> {
        Ok(io.read_dir(directory).await?.iter().any(|entry| NAMES.contains(&entry.name.as_str())))
    }

    /// Returns the size in bytes of the larger of the metadata log's two copies. An inaccessible file counts as empty.
    /// This is the disk space needed to rebuild one file from the other.
    pub async fn max_copy_bytes(io: &Io, directory: &Path) -> u64 {
        let mut max = 0;
        for name in NAMES {
            let len = async { io.open(&directory.join(name), OpenMode::Read).await?.len().await };
            max = len.await.unwrap_or(0).max(max);
        }
        max
    }

    /// Opens the log in `directory`, creating the log and the directory if necessary. Repairs each of the log's two
    /// copies from the other.
    ///
    /// # Errors
    /// If acknowledged records are lost, or on an I/O error.
    pub(crate) async fn open(io: &Io, directory: &Path) -> Result<(MetadataLog, Recovered), MetadataLogError> {
        make_directory(io, directory).await?;
        let finals = [read(io, directory, NAMES[0]).await?, read(io, directory, NAMES[1]).await?];
        let (mut log, recovered) = if finals.iter().all(Option::is_none) {
            // Nothing is acknowledged before both files have their final names.
            MetadataLog::create(io, directory).await?
        } else {
            MetadataLog::recover(io, directory, finals).await?
        };
        for name in NEW_NAMES {
            remove(io, &directory.join(name)).await?;
        }
        io.sync_dir(directory).await.with_path(directory)?;
        match log.allocate(log.position + METADATA_START_BYTES).await {
            Err(error) if DiskFault::exhausted(&error).is_some() => {}
            result => result.with_path(directory)?,
        }
        Ok((log, recovered))
    }

    /// Reads the log in `directory` without locking, repairing or flushing. The log is stored in two redundant files.
    /// Returns its batches and the names of the files that are corrupt or missing.
    ///
    /// A running node writes while the files are read, so one copy can seem to miss frames of the other. A copy counts as
    /// corrupt only if a later read does not find those frames either.
    ///
    /// # Errors
    /// As for `MetadataLog::open`. A missing log gives [`MetadataLogError::NoHeader`].
    pub async fn inspect(io: &Io, directory: &Path) -> Result<(Vec<Batch>, Vec<&'static str>), MetadataLogError> {
        let with_names = |(merged, corrupt): (MergedLog, Vec<usize>)| {
            (merged.batches, corrupt.iter().map(|at| NAMES[*at]).collect())
        };
        let mut earlier = UnlockedCopies::read(io, directory).await?;
        for _ in 0..MAX_INSPECT_REPEATS {
            let mut found = earlier.merge(directory);
            let is_intact =
                |found: &Result<(_, Vec<_>), _>| found.as_ref().is_ok_and(|(_, corrupt)| corrupt.is_empty());
            if !is_intact(&found) && earlier.finals.iter().any(Option::is_some) {
                let later = UnlockedCopies::read(io, directory).await?;
                if let Ok((merged, corrupt)) = &mut found {
                    corrupt.retain(|at| !later.finals[*at].as_ref().is_some_and(|(_, copy)| copy.is_intact(merged)));
                }
                if !is_intact(&found) && later.contents().ne(earlier.contents()) {
                    earlier = later;
                    continue;
                }
            }
            return found.map(with_names);
        }
        earlier.merge(directory).map(with_names)
    }

    async fn create(io: &Io, directory: &Path) -> Result<(MetadataLog, Recovered), MetadataLogError> {
        let header =
            FileHeader { generation: 1, nonce: io.random_u64(), snapshot_end: FRAMES_START as u64, snapshot_index: -1 };
        let content = header.encode().to_vec();
        let files = install(io, directory, &content).await?;
        let log = MetadataLog::at_end(io, directory, files, header, header.first_frame(), content.len(), 0);
        Ok((log, Recovered { batches: Vec::new(), repairs: Vec::new(), was_repaired: false }))
    }

    async fn recover(
        io: &Io,
        directory: &Path,
        finals: [Option<(File, CopyContents)>; 2],
    ) -> Result<(MetadataLog, Recovered), MetadataLogError> {
        let pending = [read(io, directory, NEW_NAMES[0]).await?, read(io, directory, NEW_NAMES[1]).await?];
        let (header, merged) = merge_copies(directory, &finals, &pending)?;
        drop(pending);
        let mut recovered = Recovered { batches: Vec::new(), repairs: Vec::new(), was_repaired: false };
        // A rewritten copy keeps its preallocated size, because a full disk could not provide it later.
        let capacity = finals.iter().flatten().map(|(_, copy)| copy.bytes.len() as u64).max().unwrap_or(0);
        let [a, b] = finals;
        let files = [
            repair(io, directory, (0, capacity), a, &merged, &mut recovered).await?,
            repair(io, directory, (1, capacity), b, &merged, &mut recovered).await?,
        ];
        let MergedLog { content, batches, next, next_index, .. } = merged;
        let mut log = MetadataLog::at_end(io, directory, files, header, next, content.len(), next_index);
        let [a, b] = &log.files;
        log.allocated = log.position.max(a.len().await.with_path(directory)?.min(b.len().await.with_path(directory)?));
        Ok((log, Recovered { batches, ..recovered }))
    }

    fn at_end(
        io: &Io,
        directory: &Path,
        files: [File; 2],
        header: FileHeader,
        next: ChainLink,
        position: usize,
        next_index: i64,
    ) -> MetadataLog {
        let position = position as u64;
        MetadataLog {
            io: io.clone(),
            directory: directory.to_owned(),
            files,
            header,
            next,
            position,
            next_index,
            allocated: position,
            compact_from: 0,
            failed: false,
        }
    }

    /// Returns the index of the last record; -1 if the log is empty.
    pub(crate) fn last_index(&self) -> i64 {
        self.next_index - 1
    }

    /// Returns true if a failed append or compaction left the files in an unknown state, which only a restart resolves.
    pub(crate) fn has_failed(&self) -> bool {
        self.failed
    }

    /// Appends a batch of `count` records and waits until it is durable in both copies. Returns the index of its last
    /// record.
    ///
    /// # Errors
    /// If space, file descriptors or memory run out while growing the files, the log is unchanged. After a failed
    /// write, the batch may or may not survive a restart, and the log rejects further appends.
    ///
    /// # Panics
    /// If the batch is empty or its payload exceeds [`MAX_BATCH_BYTES`].
    pub(crate) async fn append(&mut self, term: i32, count: u32, payload: Bytes) -> io::Result<i64> {
        self.check_writable()?;
        self.reserve(payload.len()).await?;
        self.append_reserved(term, count, payload).await
    }

    /// Like [`MetadataLog::append`], but takes no more disk space than the batch needs.
    pub(crate) async fn append_reserved(&mut self, term: i32, count: u32, payload: Bytes) -> io::Result<i64> {
        assert!(count > 0 && !payload.is_empty(), "a metadata batch must not be empty");
        self.check_writable()?;
        let batch = Batch { term, index: self.next_index, count, payload };
        let (buffer, crc) = frame::encode(&self.next, &batch);
        let size = buffer.len() as u64;
        self.allocate(self.position + size).await?;
        let bytes = buffer.freeze();
        // Set in advance, so that the log also counts as failed if this future is dropped mid-write.
        self.failed = true;
        let [a, b] = &self.files;
        let (a, b) = zip(self.write(a, bytes.clone()), self.write(b, bytes.clone())).await;
        a.and(b)?;
        self.failed = false;
        self.position += size;
        self.next = self.next.after(crc);
        self.next_index += i64::from(count);
        Ok(self.last_index())
    }

    /// Durably writes to one of the log's two copies, retrying while disk space or another resource is exhausted.
    /// Giving up is unsafe: the other copy may already hold this batch, and the next batch would be written at the same
    /// position.
    async fn write(&self, file: &File, bytes: Bytes) -> io::Result<()> {
        file.write_durable_retrying(&self.io, self.position, bytes).await
    }

    /// Fails if a write has failed, or if either of the log's two files has been unlinked. Data written to such a file
    /// is lost when the process exits.
    pub(crate) fn check_writable(&mut self) -> io::Result<()> {
        self.check_not_failed()?;
        if !self.files.iter().all(File::is_linked) {
            self.failed = true;
            return Err(io::Error::other("the metadata log's files were deleted while the broker was running"));
        }
        Ok(())
    }

    fn check_not_failed(&self) -> io::Result<()> {
        match self.failed {
            true => Err(io::Error::other("an earlier write of the metadata log failed; restart this broker")),
            false => Ok(()),
        }
    }

    /// Preallocates the space for a batch of `payload_bytes` in both files, and `GROWTH_BYTES` more unless disk space
    /// is short.
    ///
    /// The spare space keeps the log writable when the disk fills up, so that a topic can still be deleted to free
    /// space.
    pub(crate) async fn reserve(&mut self, payload_bytes: usize) -> io::Result<()> {
        let end = self.position + frame::size(payload_bytes) as u64;
        match self.allocate((end + GROWTH_BYTES).next_multiple_of(GROWTH_BYTES)).await {
            Err(error) if DiskFault::exhausted(&error).is_some() => self.allocate(end).await,
            result => result,
        }
    }

    /// Preallocates the space for `count` batches of one block each, and no more.
    pub(crate) async fn reserve_blocks(&mut self, count: usize) -> io::Result<()> {
        self.allocate(self.position + (count * BLOCK) as u64).await
    }

    async fn allocate(&mut self, end: u64) -> io::Result<()> {
        if end <= self.allocated {
            return Ok(());
        }
        for file in &self.files {
            match file.allocate(self.allocated, end - self.allocated).await {
                // Not every file system supports preallocation; the write then allocates the space.
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                result => result?,
            }
        }
        self.allocated = end;
        Ok(())
    }

    /// Returns true if the log has grown enough that a snapshot should replace it.
    pub(crate) fn needs_compaction(&self) -> bool {
        let appended = self.position - self.header.snapshot_end;
        appended > COMPACT_AFTER_BYTES + 2 * self.header.snapshot_end && self.position >= self.compact_from
    }

    /// Replaces the log with a snapshot. `batches` holds `(record count, payload)` pairs that must represent the state
    /// after the last record. Later appends follow the snapshot.
    ///
    /// # Errors
    /// On an I/O error or a full disk. No records are lost; [`MetadataLog::has_failed`] tells whether the log is still
    /// usable.
    pub(crate) async fn compact(&mut self, term: i32, batches: Vec<(u32, Bytes)>) -> Result<(), MetadataLogError> {
        self.check_not_failed().with_path(&self.directory)?;
        self.compact_from = self.position + GROWTH_BYTES;
        let (header, content, next) = self.snapshot(term, batches);
        let files = write_pair(&self.io, &self.directory, &content).await?;
        // The log is unchanged until the first rename succeeds.
        if let Err(error) = self.io.rename(&self.directory.join(NEW_NAMES[0]), &self.directory.join(NAMES[0])).await {
            self.failed = DiskFault::exhausted(&error).is_none();
            return Err(error).with_path(&self.directory);
        }
        self.failed = true;
        finish_renames(&self.io, &self.directory).await.with_path(&self.directory)?;
        self.failed = false;
        self.files = files;
        self.header = header;
        self.next = next;
        self.position = content.len() as u64;
        self.allocated = self.position;
        self.compact_from = 0;
        // Preallocate now: on a full disk, the next record may be the topic deletion that frees space.
        match self.allocate(self.position + METADATA_START_BYTES).await {
            Err(error) if DiskFault::exhausted(&error).is_some() => Ok(()),
            result => result.with_path(&self.directory),
        }
    }

    fn snapshot(&self, term: i32, batches: Vec<(u32, Bytes)>) -> (FileHeader, Vec<u8>, ChainLink) {
        let mut header = FileHeader {
            generation: self.header.generation + 1,
            nonce: self.io.random_u64(),
            snapshot_end: 0,
            snapshot_index: self.last_index(),
        };
        let mut frames = Vec::new();
        let mut link = header.first_frame();
        for (count, payload) in batches {
            let batch = Batch { term, index: header.snapshot_index, count, payload };
            let (buffer, crc) = frame::encode(&link, &batch);
            frames.extend_from_slice(&buffer);
            link = link.after(crc);
        }
        header.snapshot_end = (FRAMES_START + frames.len()) as u64;
        let mut content = header.encode().to_vec();
        content.extend_from_slice(&frames);
        (header, content, link)
    }
}

/// Recovers the metadata log by combining the intact parts of its two copies.
///
/// `finals` are the two regular files. `pending` are their `.new` replacements, which remain if a crash interrupted a
/// rewrite of the log. The newest header in `finals` identifies the current version of the log, and every file with
/// that header is used.
fn merge_copies(
    directory: &Path,
    finals: &[Option<(File, CopyContents)>; 2],
    pending: &[Option<(File, CopyContents)>; 2],
) -> Result<(FileHeader, MergedLog), MetadataLogError> {
    let mut formats = finals.iter().flatten().filter_map(|(_, copy)| FileHeader::format_of(&copy.bytes));
    let checked = formats.try_for_each(OtherFormat::check);
    checked.map_err(|error| MetadataLogError::OtherFormat(directory.to_owned(), error))?;
    let headers = finals.iter().flatten().filter_map(|(_, copy)| copy.header());
    let newest = headers.max_by_key(|header| header.generation);
    let header = newest.or_else(|| first_generation_header(finals, pending));
    let header = header.ok_or_else(|| MetadataLogError::NoHeader(directory.to_owned()))?;
    let all = finals.iter().chain(pending).flatten().map(|(_, copy)| copy);
    let copies: Vec<&CopyContents> = all.filter(|copy| copy.header() == Some(header)).collect();
    let merged = recovery::recover(&header, &copies)?;
    Ok((header, merged))
}

/// Returns the header of a `.new` file left by a crash while the metadata log was first created, or `None` if there is
/// none.
///
/// The log's two files are created with a `.new` suffix and then renamed one by one. After a crash between the renames,
/// recovery falls back on this header if the renamed file is corrupt. That is safe because no record had been
/// acknowledged yet.
fn first_generation_header(
    finals: &[Option<(File, CopyContents)>; 2],
    pending: &[Option<(File, CopyContents)>; 2],
) -> Option<FileHeader> {
    let waiting = finals.iter().zip(pending).filter(|(named, _)| named.is_none()).find_map(|(_, new)| new.as_ref());
    waiting.and_then(|(_, copy)| copy.header()).filter(|header| header.generation == 1)
}

async fn make_directory(io: &Io, directory: &Path) -> Result<(), MetadataLogError> {
    match io.create_dir(directory).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        result => result.with_path(directory)?,
    }
    let parent = directory.parent().expect("the metadata directory has a parent directory");
    io.sync_dir(parent).await.with_path(parent)
}

async fn remove(io: &Io, path: &Path) -> Result<(), MetadataLogError> {
    match io.remove_file(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_path(path),
    }
}

/// Opens, locks and reads one of the metadata log's two copies. Returns `None` if the file does not exist.
///
/// The lock ensures that the file cannot change after it is read: even a killed process holds its lock until its
/// pending writes complete.
async fn read(io: &Io, directory: &Path, name: &str) -> Result<Option<(File, CopyContents)>, MetadataLogError> {
    let path = directory.join(name);
    let file = match io.open(&path, OpenMode::ReadWrite).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.with_path(&path)?,
    };
    lock(io, &file, &path).await?;
    let copy = read_all(io, &file).await.with_path(&path)?;
    Ok(Some((file, copy)))
}

/// Reads one of the metadata log's two copies. Returns `None` if it does not exist. Unlike [`read`], opens the file
/// read-only and does not lock it.
async fn read_unlocked(
    io: &Io,
    directory: &Path,
    name: &str,
) -> Result<Option<(File, CopyContents)>, MetadataLogError> {
    let path = directory.join(name);
    let file = match io.open(&path, OpenMode::Read).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.with_path(&path)?,
    };
    let copy = read_all(io, &file).await.with_path(&path)?;
    Ok(Some((file, copy)))
}

/// How often [`MetadataLog::inspect`] reads a log again that looks corrupt and keeps changing.
const MAX_INSPECT_REPEATS: usize = 10;

/// The files of a log that a node may be writing, as they were read one after the other.
struct UnlockedCopies {
    finals: [Option<(File, CopyContents)>; 2],
    /// The files of a compaction that have not been renamed yet.
    pending: [Option<(File, CopyContents)>; 2],
}

impl UnlockedCopies {
    async fn read(io: &Io, directory: &Path) -> Result<UnlockedCopies, MetadataLogError> {
        let read = |name| read_unlocked(io, directory, name);
        let finals = [read(NAMES[0]).await?, read(NAMES[1]).await?];
        Ok(UnlockedCopies { finals, pending: [read(NEW_NAMES[0]).await?, read(NEW_NAMES[1]).await?] })
    }

    fn contents(&self) -> impl Iterator<Item = Option<&Vec<u8>>> {
        self.finals.iter().chain(&self.pending).map(|it| it.as_ref().map(|(_, copy)| &copy.bytes))
    }

    /// Returns the log, and the numbers of the copies that differ from it.
    fn merge(&self, directory: &Path) -> Result<(MergedLog, Vec<usize>), MetadataLogError> {
        let UnlockedCopies { finals, pending } = self;
        let (header, merged) = merge_copies(directory, finals, pending)?;
        let is_intact =
            |copy: &Option<(File, CopyContents)>| copy.as_ref().is_some_and(|(_, copy)| copy.is_intact(&merged));
        // After a crash between the two renames, the second copy still has its temporary name.
        let is_older = |copy: &CopyContents| copy.header().is_some_and(|it| it.generation < header.generation);
        let awaits_rename = |at: usize| is_intact(&pending[at]) && finals[at].iter().all(|(_, copy)| is_older(copy));
        let corrupt = (0..2).filter(|at| !is_intact(&finals[*at]) && !awaits_rename(*at)).collect();
        Ok((merged, corrupt))
    }
}

async fn read_all(io: &Io, file: &File) -> io::Result<CopyContents> {
    let length = file.len().await? as usize;
    let mut copy = CopyContents { bytes: Vec::with_capacity(round_up(length)), unreadable_to: 0 };
    while copy.bytes.len() < length {
        read_chunk(io, file, length, &mut copy).await?;
    }
    copy.bytes.truncate(length);
    Ok(copy)
}

/// Reads the next chunk of `file` into `copy`, with zeros for unreadable blocks. Resource exhaustion is retried and
/// does not mark blocks unreadable.
async fn read_chunk(io: &Io, file: &File, length: usize, copy: &mut CopyContents) -> io::Result<()> {
    let start = copy.bytes.len();
    let end = round_up(length).min(start + CHUNK_BYTES);
    let read = async || file.read_skipping_bad_blocks(io, start as u64, end - start).await;
    let (bytes, unreadable) = retry_on_exhaustion(io, "reading the metadata log", read).await?;
    copy.bytes.extend_from_slice(&bytes);
    copy.unreadable_to = unreadable.last().map_or(copy.unreadable_to, |block| *block as usize + BLOCK);
    // Pad a short read with zeros.
    copy.bytes.resize(end, 0);
    Ok(())
}

async fn lock(io: &Io, file: &File, path: &Path) -> Result<(), MetadataLogError> {
    let deadline = io.now() + LOCK_TIMEOUT;
    while !file.try_lock().with_path(path)? {
        if io.now() >= deadline {
            return Err(MetadataLogError::Locked(path.to_owned()));
        }
        io.sleep(LOCK_RETRY).await;
    }
    Ok(())
}

/// Writes `content` durably to a temporary `.new` file, and returns the file locked. It will replace one of the log's
/// two copies, selected by `which` (0 or 1). The file is preallocated to `capacity` bytes if the disk has space.
async fn write_new(
    io: &Io,
    directory: &Path,
    which: usize,
    content: &[u8],
    capacity: u64,
) -> Result<File, MetadataLogError> {
    let path = directory.join(NEW_NAMES[which]);
    // Remove instead of overwriting: a dead process may still have a write to the old file in flight.
    remove(io, &path).await?;
    let file = io.open(&path, OpenMode::CreateNew).await.with_path(&path)?;
    lock(io, &file, &path).await?;
    if capacity > content.len() as u64
        && let Err(error) = file.allocate(0, capacity).await
    {
        tracing::warn!(
            "cannot preallocate disk space for metadata log file {} ({error}); the next append will try again",
            path.display()
        );
    }
    for (position, chunk) in (0..).step_by(CHUNK_BYTES).zip(content.chunks(CHUNK_BYTES)) {
        file.write_at(position, Buffer::copy_of(chunk).freeze()).await.with_path(&path)?;
    }
    file.sync().await.with_path(&path)?;
    io.sync_dir(directory).await.with_path(directory)?;
    Ok(file)
}

async fn rename_new(io: &Io, directory: &Path, which: usize) -> Result<(), MetadataLogError> {
    let (from, to) = (directory.join(NEW_NAMES[which]), directory.join(NAMES[which]));
    io.rename(&from, &to).await.with_path(&to)?;
    io.sync_dir(directory).await.with_path(directory)
}

async fn write_pair(io: &Io, directory: &Path, content: &[u8]) -> Result<[File; 2], MetadataLogError> {
    Ok([write_new(io, directory, 0, content, 0).await?, write_new(io, directory, 1, content, 0).await?])
}

/// Completes a compaction of the metadata log, which replaces the log's two files by renaming new files over them. The
/// caller has done the first rename. This function does the second and makes both durable.
///
/// The first rename cannot be undone, so this retries instead of failing when disk space, file descriptors or memory
/// run out.
async fn finish_renames(io: &Io, directory: &Path) -> io::Result<()> {
    let (from, to) = (directory.join(NEW_NAMES[1]), directory.join(NAMES[1]));
    let description = "compacting the metadata log";
    retry_on_exhaustion(io, description, async || io.sync_dir(directory).await).await?;
    retry_on_exhaustion(io, description, async || io.rename(&from, &to).await).await?;
    retry_on_exhaustion(io, description, async || io.sync_dir(directory).await).await
}

async fn install(io: &Io, directory: &Path, content: &[u8]) -> Result<[File; 2], MetadataLogError> {
    let files = write_pair(io, directory, content).await?;
    rename_new(io, directory, 0).await?;
    rename_new(io, directory, 1).await?;
    Ok(files)
}

/// Ensures that one of the metadata log's two copies durably holds the recovered contents, `merged`.
///
/// A file that is missing or differs is replaced. A file that already matches is only synced, because its data may not
/// have reached stable storage before the restart.
async fn repair(
    io: &Io,
    directory: &Path,
    (which, capacity): (usize, u64),
    found: Option<(File, CopyContents)>,
    merged: &MergedLog,
    recovered: &mut Recovered,
) -> Result<File, MetadataLogError> {
    let path = directory.join(NAMES[which]);
    let name = path.display();
    let description = match found {
        Some((file, copy)) if copy.is_exactly(&merged.content) => {
            file.sync().await.with_path(&path)?;
            return Ok(file);
        }
        Some((_, copy)) if copy.unreadable_to == 0 && copy.bytes.starts_with(&merged.content) => {
            format!("metadata log file {name} ended in an incomplete, unacknowledged write, which was discarded")
        }
        Some(_) => {
            recovered.was_repaired = true;
            format!("metadata log file {name} was corrupt, outdated or incomplete, and was rebuilt from the other copy")
        }
        None => {
            recovered.was_repaired = true;
            format!("metadata log file {name} was missing, and was rebuilt from the other copy")
        }
    };
    recovered.repairs.push(description);
    let file = write_new(io, directory, which, &merged.content, capacity).await?;
    rename_new(io, directory, which).await?;
    Ok(file)
}
