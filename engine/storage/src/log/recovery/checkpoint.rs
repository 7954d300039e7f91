//! Checkpoints of the journal, a core's write-ahead log. A checkpoint records how much of each partition is in its
//! segment files, and the journal file at which replay starts.
//!
//! A checkpoint is stored in two identical files, called *copies*, so one corrupt block loses nothing. Each new pair
//! of files gets the next *generation* number. A file is a sequence of *frames*. The first frame is a snapshot of every
//! partition, and later frames hold only the partitions that changed. Each frame carries the generation number, its own
//! index and the checksum of the previous frame.
//!
//! The files have the suffix `.new` until the first frame is durable in both. An interrupted startup therefore leaves
//! only `.new` files. If the files have their final names and neither is valid, they are corrupt.
//!
//! Invariants: a frame is written only after all data that it describes is flushed. Journal files are released for
//! reuse only after the frame is durable in both copies.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::io::buffer::{BLOCK, Buffer, round_up};
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{BYTES_COPIED_PER_COST, File, Io, LocalFuture, OpenMode, YieldBudget};
use engine_runtime::limits::is_plausible_count;
use engine_runtime::version::{FORMAT, OtherFormat};
use wire::protocol::Uuid;

use super::log_checkpoint::LogCheckpoint;
use crate::log::PartitionId;

const MAGIC: u32 = u32::from_le_bytes(*b"CLCP");
/// Flag in a checkpoint's header: the journal ends at this checkpoint, because the broker shut down cleanly. Stores
/// [`ReplayStart::is_end`].
const IS_END: u16 = 1;
const HEADER_BYTES: usize = 40;
/// Length of the header part that precedes the checksum and is covered by it.
const CHECKED_HEADER_BYTES: usize = HEADER_BYTES - 8;
/// The fixed part of a checkpoint file's size limit, in bytes. The file starts with a full snapshot and grows as
/// incremental updates are appended. It is replaced once it exceeds `3 * snapshot size + SLACK_BYTES`.
const SLACK_BYTES: u64 = 256 << 10;

/// The point from which recovery must replay the journal, as stored in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplayStart {
    /// The id of the journal that this checkpoint belongs to.
    pub journal: [u8; 16],
    /// Sequence number of the first journal file that must be replayed.
    pub file_sequence: u64,
    /// Sequence number of the last journal write at checkpoint time. After a restart, numbering continues from at least
    /// this value.
    pub last_sequence: u64,
    /// True if the journal ends at this checkpoint, because the broker shut down cleanly. Recovery then accepts that
    /// the first journal file to replay, `file_sequence`, does not exist. Otherwise its absence means that data was
    /// lost.
    pub is_end: bool,
    /// The last wall-clock time that the broker considered correct, in seconds since the Unix epoch; 0 if unknown. The
    /// next startup uses it to detect a wrong system clock.
    pub clock_s: u32,
}

/// Placeholder journal id, used before the journal has been created.
const NO_JOURNAL: [u8; 16] = [0; 16];

impl ReplayStart {
    /// Returns true if this comes from the empty checkpoint that [`Checkpoint::write_first`] writes for a new journal.
    pub(crate) fn is_first(&self) -> bool {
        self.journal == NO_JOURNAL
    }
}

/// The decoded contents of a checkpoint: its full snapshot with all later incremental updates applied.
#[derive(Debug, Clone)]
pub struct CheckpointContents {
    /// The checkpoint's sequence number, which is part of its file names. Each full snapshot starts new files with a
    /// higher number.
    pub generation: u64,
    /// Where journal replay starts.
    pub start: ReplayStart,
    /// The checkpointed state of every partition.
    pub logs: BTreeMap<PartitionId, LogCheckpoint>,
}

/// File name suffix that marks an old checkpoint as obsolete while its files are being removed.
const OBSOLETE_SUFFIX: &str = "gone";

/// The checkpoint files of one journal, open for writing.
pub struct Checkpoint {
    io: Io,
    dir: PathBuf,
    generation: u64,
    /// The old checkpoints to delete once the next full snapshot is durable. Each is identified by the number in its
    /// file names.
    superseded: Vec<u64>,
    files: Option<[File; 2]>,
    position: u64,
    snapshot_bytes: u64,
    index: u32,
    last_crc: u32,
}

fn path(dir: &Path, generation: u64, which: usize) -> PathBuf {
    dir.join(format!("checkpoint-{generation:016}-{}", ["a", "b"][which]))
}

/// Returns the temporary path of a checkpoint file, which is used until its initial snapshot is durable. Each
/// checkpoint is stored in two copies, and `which` selects one.
fn new_path(dir: &Path, generation: u64, which: usize) -> PathBuf {
    path(dir, generation, which).with_added_extension("new")
}

impl Checkpoint {
    /// Creates a checkpoint writer whose files are numbered from `generation + 1`. The first write creates the files.
    pub fn after(io: Io, dir: PathBuf, generation: u64) -> Checkpoint {
        Checkpoint {
            io,
            dir,
            generation,
            superseded: Vec::new(),
            files: None,
            position: 0,
            snapshot_bytes: 0,
            index: 0,
            last_crc: 0,
        }
    }

    /// Writes the first checkpoint of a new journal. It lists no partitions, and must be written before any journal
    /// file.
    ///
    /// It marks the journal as still being created. A startup that finds this checkpoint after a crash can therefore
    /// ignore and overwrite any journal files.
    pub fn write_first(&mut self, file_sequence: u64) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let start = ReplayStart { journal: NO_JOURNAL, file_sequence, last_sequence: 0, is_end: true, clock_s: 0 };
            self.write_snapshot(start, std::iter::empty()).await?;
            self.close_generation();
            Ok(())
        })
    }

    /// Returns true if the next checkpoint must be a snapshot of every partition instead of an incremental update.
    pub(crate) fn needs_snapshot(&self) -> bool {
        self.files.is_none() || self.position > self.snapshot_bytes * 3 + SLACK_BYTES
    }

    /// Closes the checkpoint files, so that the next write starts new files with a full snapshot. Call this after a
    /// failed write: the files may end in invalid data, so appending to them is unsafe.
    pub(crate) fn close_generation(&mut self) {
        if self.files.take().is_some() {
            self.superseded.push(self.generation);
        }
    }

    /// Writes a new checkpoint with the full state of every partition, as two identical files. Deletes the older
    /// checkpoint files once the new ones are durable.
    pub(crate) async fn write_snapshot<'a>(
        &mut self,
        start: ReplayStart,
        logs: impl Iterator<Item = &'a LogCheckpoint>,
    ) -> io::Result<()> {
        self.close_generation();
        self.generation += 1;
        // Listed as superseded until it is durable, so that the next snapshot cleans up after a failure.
        self.superseded.push(self.generation);
        (self.position, self.index, self.last_crc) = (0, 0, 0);
        if let Err(error) = self.create_files(start, logs).await {
            // On a full disk, the partial files would occupy space that the next attempt needs.
            self.files = None;
            for which in 0..2 {
                drop(self.io.remove_file(&new_path(&self.dir, self.generation, which)).await);
            }
            return Err(error);
        }
        self.snapshot_bytes = self.position;
        // Without this sync, a crash could keep one renamed copy and lose the other's directory entry.
        self.io.sync_dir(&self.dir).await?;
        for which in 0..2 {
            let named = path(&self.dir, self.generation, which);
            self.io.rename(&new_path(&self.dir, self.generation, which), &named).await?;
        }
        self.io.sync_dir(&self.dir).await?;
        self.superseded.retain(|superseded| *superseded != self.generation);
        // A leftover older generation would refer to journal files that are about to be released.
        while let Some(superseded) = self.superseded.last().copied() {
            remove_generation(&self.io, &self.dir, superseded).await?;
            self.superseded.pop();
        }
        Ok(())
    }

    async fn create_files<'a>(
        &mut self,
        start: ReplayStart,
        logs: impl Iterator<Item = &'a LogCheckpoint>,
    ) -> io::Result<()> {
        let mode = OpenMode::Create;
        let first = self.io.open(&new_path(&self.dir, self.generation, 0), mode).await?;
        let second = self.io.open(&new_path(&self.dir, self.generation, 1), mode).await?;
        self.files = Some([first, second]);
        self.write(start, logs, &[]).await
    }

    /// Appends an incremental update to the checkpoint files. `logs` holds the state of the partitions that changed,
    /// and `removed` lists the partitions that were removed.
    pub(crate) async fn write_changes<'a>(
        &mut self,
        start: ReplayStart,
        logs: impl Iterator<Item = &'a LogCheckpoint>,
        removed: &[PartitionId],
    ) -> io::Result<()> {
        self.write(start, logs, removed).await
    }

    async fn write<'a>(
        &mut self,
        start: ReplayStart,
        logs: impl Iterator<Item = &'a LogCheckpoint>,
        removed: &[PartitionId],
    ) -> io::Result<()> {
        let previous_crc = self.last_crc;
        let frame = self.encode(start, logs, removed).await;
        if self.io.is_simulated() {
            self.assert_readable(&frame, previous_crc);
        }
        let files = self.files.clone().expect("a full checkpoint must be written before an incremental one");
        for file in files {
            file.write_durable_at(self.position, frame.clone()).await?;
        }
        self.position += frame.len() as u64;
        self.index += 1;
        Ok(())
    }

    /// Reads the next frame back as recovery would, and panics if recovery would reject it or one of its logs.
    fn assert_readable(&self, bytes: &[u8], previous_crc: u32) {
        let contents = frame(&self.dir, bytes, self.generation, self.index, previous_crc)
            .and_then(|frame| apply(None, frame.head, frame.body, self.generation))
            .expect("recovery must accept every checkpoint that is written");
        let implausible = contents.logs.values().find(|log| !log.is_plausible());
        assert_eq!(implausible, None, "recovery must accept every log that is written to a checkpoint");
    }

    /// Encodes one checkpoint write (a snapshot or an incremental update), padded to the block size. Yields
    /// periodically, because a snapshot can hold very many producers.
    async fn encode<'a>(
        &mut self,
        start: ReplayStart,
        logs: impl Iterator<Item = &'a LogCheckpoint>,
        removed: &[PartitionId],
    ) -> Bytes {
        let mut frame = vec![0; HEADER_BYTES];
        let body = &mut frame;
        body.put_slice(&start.journal);
        body.put_u64_le(start.file_sequence);
        body.put_u64_le(start.last_sequence);
        let count_at = body.len();
        body.put_u32_le(0);
        let (mut count, yield_budget) = (0u32, YieldBudget::new(&self.io));
        for log in logs {
            let before = body.len();
            log.encode(body);
            count += 1;
            yield_budget.spend(1 + (body.len() - before) / BYTES_COPIED_PER_COST).await;
        }
        body[count_at..count_at + 4].copy_from_slice(&count.to_le_bytes());
        body.put_u32_le(removed.len() as u32);
        for id in removed {
            body.put_slice(&id.topic_id.0);
            body.put_i32_le(id.partition);
        }
        body.put_u32_le(start.clock_s);
        let (mut header, body) = frame.split_at_mut(HEADER_BYTES);
        header.put_u32_le(MAGIC);
        header.put_u16_le(FORMAT);
        header.put_u16_le(if start.is_end { IS_END } else { 0 });
        header.put_u64_le(self.generation);
        header.put_u32_le(self.index);
        header.put_u32_le(self.last_crc);
        header.put_u64_le(body.len() as u64);
        let (header, body) = frame.split_at(HEADER_BYTES);
        let crc = checksum(&self.dir, &header[..CHECKED_HEADER_BYTES], body);
        frame[CHECKED_HEADER_BYTES..HEADER_BYTES - 4].copy_from_slice(&crc.to_le_bytes());
        self.last_crc = crc;
        let mut buffer = Buffer::copy_of(&frame);
        buffer.pad_to_block();
        buffer.freeze()
    }

    /// Returns true if all open checkpoint files still exist in their directory. Writes to a deleted file would
    /// succeed, but be lost. [`crate::log::journal::Journal::files_exist`] is the same check for journal files.
    pub(crate) fn files_exist(&self) -> bool {
        self.files.iter().flatten().all(File::is_linked)
    }

    /// Returns the size in bytes of the checkpoint's latest full snapshot. The snapshot is stored in two files but
    /// counted once.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Returns the current checkpoint's sequence number, which is part of its file names. Each full snapshot starts new
    /// files with a higher number.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }
}

/// Returns the path that marks checkpoint number `generation` as obsolete. The checkpoint's files are renamed to this
/// path before they are deleted. Recovery ignores the checkpoint while a file exists there.
fn obsolete_path(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("checkpoint-{generation:016}-{OBSOLETE_SUFFIX}"))
}

/// Deletes both copies of checkpoint number `generation`. First marks the checkpoint as obsolete with a rename, so that
/// recovery ignores a copy left behind by a crash.
///
/// A single copy is unsafe to use. Corruption at its end would go undetected, and recovery would load an outdated state
/// that refers to overwritten journal files.
async fn remove_generation(io: &Io, dir: &Path, generation: u64) -> io::Result<()> {
    let obsolete = obsolete_path(dir, generation);
    for which in 0..2 {
        ignore_not_found(io.remove_file(&new_path(dir, generation, which)).await)?;
        let copy = path(dir, generation, which);
        match io.rename(&copy, &obsolete).await {
            // A full disk may have no space for another directory entry.
            Err(error) if DiskFault::exhausted(&error) == Some(Exhausted::Space) => io.remove_file(&copy).await?,
            renamed => ignore_not_found(renamed)?,
        }
        io.sync_dir(dir).await?;
    }
    ignore_not_found(io.remove_file(&obsolete).await)
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Deletes `checkpoints`, which are listed newest first and have a successor in `dir`.
pub(super) async fn remove_superseded(io: &Io, dir: &Path, checkpoints: &[CheckpointContents]) -> io::Result<()> {
    // The process may have been killed before the successor's name was durable.
    io.sync_dir(dir).await?;
    for checkpoint in checkpoints.iter().rev() {
        remove_generation(io, dir, checkpoint.generation).await?;
    }
    Ok(())
}

/// Deletes all checkpoints in `dir` except the one numbered `keep`. With `None`, deletes all of them.
pub async fn remove_others(io: &Io, dir: &Path, keep: Option<u64>) -> io::Result<()> {
    for generation in generations(io, dir).await?.into_keys() {
        if Some(generation) != keep {
            remove_generation(io, dir, generation).await?;
        }
    }
    Ok(())
}

/// Lists the checkpoints in `dir` by generation, the sequence number in their file names. The value is true for a live
/// checkpoint, and false for one that is marked for deletion.
async fn generations(io: &Io, dir: &Path) -> io::Result<BTreeMap<u64, bool>> {
    let mut found = BTreeMap::new();
    for entry in io.read_dir(dir).await? {
        let name = entry.name.strip_prefix("checkpoint-").and_then(|name| name.split_once('-'));
        if let Some((generation, copy)) = name
            && let Ok(generation) = generation.parse()
        {
            *found.entry(generation).or_insert(true) &= copy != OBSOLETE_SUFFIX;
        }
    }
    Ok(found)
}

/// Loads the complete checkpoints in `dir`, newest first. Also returns the highest number used in a checkpoint file
/// name. There is normally one checkpoint, but a crash during startup or while replacing it can leave several.
///
/// A checkpoint is a snapshot followed by incremental updates, and is stored in two copies. Reading stops at an update
/// that is invalid in both. Such an update was still being written, so nothing depended on it.
///
/// # Errors
/// `InvalidData` if fully created checkpoints exist but none is readable. `Unsupported` if one has another format.
pub fn load<'a>(io: &'a Io, dir: &'a Path) -> LocalFuture<'a, io::Result<(Vec<CheckpointContents>, u64)>> {
    Box::pin(async move {
        let mut found = Vec::new();
        let numbers = generations(io, dir).await?;
        let mut is_any_named = false;
        for generation in live_generations(&numbers) {
            let named = [read(io, &path(dir, generation, 0)).await?, read(io, &path(dir, generation, 1)).await?];
            if named.iter().all(Option::is_none) {
                continue;
            }
            is_any_named = true;
            // A copy that has not been renamed yet is already usable.
            let new = [read(io, &new_path(dir, generation, 0)).await?, read(io, &new_path(dir, generation, 1)).await?];
            let copies: Vec<Bytes> = named.into_iter().chain(new).flatten().collect();
            let contents = parse(dir, &copies, generation);
            if contents.is_none()
                && let Some(first) = frames(dir, &copies, generation).next()
                && let Err(error) = OtherFormat::check(first.head.format)
            {
                let message = format!("cannot use the checkpoint in directory {}: {error}", dir.display());
                return Err(io::Error::new(io::ErrorKind::Unsupported, message));
            }
            found.extend(contents);
        }
        if found.is_empty() && is_any_named {
            let message = format!(
                "no checkpoint in directory {} is readable: both copies are corrupt. Restore the whole data directory \
             from one point in time; restoring only an older checkpoint would discard newer data",
                dir.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok((found, numbers.keys().last().copied().unwrap_or(0)))
    })
}

/// Returns the numbers of the checkpoints in `generations` that are not marked for deletion, newest first.
fn live_generations(generations: &BTreeMap<u64, bool>) -> impl Iterator<Item = u64> {
    generations.iter().rev().filter(|(_, is_live)| **is_live).map(|(generation, _)| *generation)
}

/// Reads a whole checkpoint file, or returns `None` if it does not exist. Unreadable blocks are returned as zeros
/// instead of causing an error. Each checkpoint is stored twice, so the other copy may have those blocks.
async fn read(io: &Io, path: &Path) -> io::Result<Option<Bytes>> {
    match io.open(path, OpenMode::Read).await {
        Ok(file) => {
            let len = file.len().await?;
            let (bytes, unreadable) = file.read_skipping_bad_blocks(io, 0, round_up(len as usize)).await?;
            if !unreadable.is_empty() {
                if planted!(CopyFaultEndsStart) {
                    return Err(io::Error::from_raw_os_error(libc::EIO));
                }
                tracing::error!(
                    path = %path.display(),
                    blocks = unreadable.len(),
                    "a checkpoint file, which lists each partition's segments, has unreadable blocks. The broker \
                     stores this file twice and will try the other copy. Check the disk"
                );
            }
            Ok(Some(bytes.freeze()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn checksum(dir: &Path, header: &[u8], body: &[u8]) -> u32 {
    let name = dir.file_name().map_or(&[][..], |name| name.as_encoded_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(name), header), body)
}

fn parse(dir: &Path, copies: &[Bytes], generation: u64) -> Option<CheckpointContents> {
    let mut contents: Option<CheckpointContents> = None;
    for Frame { head, body, .. } in frames(dir, copies, generation) {
        contents = Some(apply(contents, head, body, generation)?);
    }
    contents
}

/// Iterates over the frames, or entries, of a checkpoint file: first a full snapshot, then each incremental update.
///
/// `copies` holds the content of each copy of the file. Each frame is read from any copy in which it is valid.
/// Iteration stops at the first frame that is invalid in every copy.
fn frames<'a>(dir: &Path, copies: &'a [Bytes], generation: u64) -> impl Iterator<Item = Frame<'a>> {
    let (mut position, mut index, mut last_crc) = (0, 0, 0);
    std::iter::from_fn(move || {
        let next = |bytes: &'a Bytes| frame(dir, bytes.get(position..)?, generation, index, last_crc);
        let found = copies.iter().find_map(next)?;
        position += round_up(HEADER_BYTES + found.body.len());
        (index, last_crc) = (index + 1, found.crc);
        Some(found)
    })
}

/// Returns the paths of the newest checkpoint's corrupt copies. A checkpoint is stored in two identical files.
///
/// A copy is corrupt if an update is readable only in the other one. Exception: the last update may be missing from the
/// second copy, because a crash can occur between the two writes.
///
/// # Errors
/// If the directory cannot be listed or a file cannot be opened.
pub async fn corrupt_copies(io: &Io, dir: &Path) -> io::Result<Vec<PathBuf>> {
    for generation in live_generations(&generations(io, dir).await?) {
        let paths = [0, 1].map(|which| path(dir, generation, which));
        let mut copies = [read(io, &paths[0]).await?, read(io, &paths[1]).await?];
        if copies.iter().all(Option::is_none) {
            continue;
        }
        for (which, copy) in copies.iter_mut().enumerate().filter(|(_, copy)| copy.is_none()) {
            *copy = read(io, &new_path(dir, generation, which)).await?;
        }
        let all: Vec<Bytes> = copies.iter().flatten().cloned().collect();
        let total_frames = frames(dir, &all, generation).count();
        let is_corrupt = |(which, copy): (usize, &Option<Bytes>)| {
            let valid_frames = frames(dir, copy.as_slice(), generation).count();
            valid_frames + which.min(valid_frames) < total_frames
        };
        let corrupt = copies.iter().enumerate().map(is_corrupt);
        return Ok(paths
            .into_iter()
            .zip(corrupt)
            .filter(|(_, is_corrupt)| *is_corrupt)
            .map(|(path, _)| path)
            .collect());
    }
    Ok(Vec::new())
}

/// One snapshot or incremental update from a checkpoint file, with a verified checksum.
struct Frame<'a> {
    head: FrameHeader,
    body: &'a [u8],
    crc: u32,
}

struct FrameHeader {
    format: u16,
    flags: u16,
}

/// Parses the checkpoint frame at the start of `bytes`. A frame is one entry of a checkpoint file: a snapshot or an
/// incremental update. Returns `None` if it is corrupt, or if its header differs from any of these expected values:
///
/// - `generation`: the number in the file's name.
/// - `index`: the number of frames before this one.
/// - `last_crc`: the checksum of the previous frame.
fn frame<'a>(dir: &Path, bytes: &'a [u8], generation: u64, index: u32, last_crc: u32) -> Option<Frame<'a>> {
    let mut header = bytes.get(..HEADER_BYTES)?;
    let checked = &bytes[..CHECKED_HEADER_BYTES];
    if header.get_u32_le() != MAGIC {
        return None;
    }
    let head = FrameHeader { format: header.get_u16_le(), flags: header.get_u16_le() };
    let identity = (header.get_u64_le(), header.get_u32_le(), header.get_u32_le());
    let length = usize::try_from(header.get_u64_le()).ok()?;
    let crc = header.get_u32_le();
    let body = bytes.get(HEADER_BYTES..HEADER_BYTES.checked_add(length)?)?;
    let is_intact = checksum(dir, checked, body) == crc;
    (is_intact && identity == (generation, index, last_crc)).then_some(Frame { head, body, crc })
}

fn apply(
    contents: Option<CheckpointContents>,
    head: FrameHeader,
    mut body: &[u8],
    generation: u64,
) -> Option<CheckpointContents> {
    OtherFormat::check(head.format).ok()?;
    let body = &mut body;
    let mut journal = [0; 16];
    body.try_copy_to_slice(&mut journal).ok()?;
    let (file_sequence, last_sequence) = (body.try_get_u64_le().ok()?, body.try_get_u64_le().ok()?);
    if !is_plausible_count(file_sequence) || !is_plausible_count(last_sequence) {
        return None;
    }
    let start = ReplayStart { journal, file_sequence, last_sequence, is_end: head.flags & IS_END != 0, clock_s: 0 };
    let mut contents = contents.unwrap_or(CheckpointContents { generation, start, logs: BTreeMap::new() });
    contents.start = start;
    for _ in 0..body.try_get_u32_le().ok()? {
        let log = LogCheckpoint::decode(body)?;
        match contents.logs.get_mut(&log.id) {
            Some(known) => known.update(log),
            None => drop(contents.logs.insert(log.id, log)),
        }
    }
    for _ in 0..body.try_get_u32_le().ok()? {
        let mut topic_id = [0; 16];
        body.try_copy_to_slice(&mut topic_id).ok()?;
        contents.logs.remove(&PartitionId { topic_id: Uuid(topic_id), partition: body.try_get_i32_le().ok()? });
    }
    contents.start.clock_s = body.try_get_u32_le().ok()?;
    Some(contents)
}

const _: () = assert!(HEADER_BYTES <= BLOCK);

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;
    use std::time::Duration;

    use engine_runtime::io::sim::{CrashKind, Faults, World};

    use super::*;

    const START: ReplayStart =
        ReplayStart { journal: [7; 16], file_sequence: 1, last_sequence: 0, is_end: false, clock_s: 9 };

    /// Simulates a power loss `after` starting to write the first generation, then corrupts the copy `which` if it has
    /// its final name. Returns whether it had that name, and the result of loading the checkpoint.
    fn interrupt_first_snapshot(
        seed: u64,
        after: Duration,
        which: usize,
    ) -> (bool, io::Result<(Vec<CheckpointContents>, u64)>) {
        let world = World::new(seed, Faults::none());
        let node = world.add_node();
        world.start(node, 1, |io| async move {
            Checkpoint::after(io, "/".into(), 0).write_snapshot(START, std::iter::empty()).await.expect("no faults");
        });
        world.run_for(after);
        world.crash(node, CrashKind::PowerLoss);
        let is_named = world.make_unreadable(node, &path(Path::new("/"), 1, which), 0..BLOCK as u64, false);
        (is_named, world.block_on(node, |io| async move { load(&io, Path::new("/")).await }))
    }

    #[test]
    fn corrupt_copy_is_reported() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let find_corrupt = || {
            world
                .block_on(node, |io| async move { corrupt_copies(&io, Path::new("/")).await })
                .expect("the directory is readable")
        };
        assert!(find_corrupt().is_empty(), "no checkpoint files exist yet");
        let written = world.block_on(node, |io| async move {
            let mut checkpoint = Checkpoint::after(io, "/".into(), 0);
            checkpoint.write_snapshot(START, std::iter::empty()).await?;
            checkpoint.write_changes(START, std::iter::empty(), &[]).await?;
            checkpoint.write_changes(START, std::iter::empty(), &[]).await
        });
        written.expect("no faults");
        assert!(find_corrupt().is_empty());
        let second = path(Path::new("/"), 1, 1);
        let lose = |block: u64| {
            let block = block * BLOCK as u64;
            assert!(world.make_unreadable(node, &second, block..block + BLOCK as u64, false));
        };
        lose(2);
        assert!(find_corrupt().is_empty(), "a crash can leave the second copy one frame short");
        lose(1);
        assert_eq!(find_corrupt(), std::slice::from_ref(&second));
    }

    /// Regression test: a crash left one copy of a generation that was being removed, and its newest frame was
    /// corrupt. The older frame referred to journal files that had been reused, so partitions were suspended.
    #[test]
    fn partly_removed_generation_does_not_restore_older_state() {
        let mut interrupted = 0;
        for seed in 0..1_000 {
            let world = World::new(seed, Faults::none());
            let node = world.add_node();
            let is_written = Rc::new(Cell::new(false));
            world.start(node, 1, |io| {
                let is_written = is_written.clone();
                async move {
                    let mut checkpoint = Checkpoint::after(io.clone(), "/".into(), 0);
                    checkpoint.write_snapshot(START, std::iter::empty()).await.expect("no faults");
                    let start = |file_sequence| ReplayStart { file_sequence, ..START };
                    checkpoint.write_changes(start(3), std::iter::empty(), &[]).await.expect("no faults");
                    is_written.set(true);
                    let mut next = Checkpoint::after(io.clone(), "/".into(), 1);
                    next.write_snapshot(start(4), std::iter::empty()).await.expect("no faults");
                    remove_others(&io, Path::new("/"), Some(2)).await.expect("no faults");
                }
            });
            assert!(world.run_until(Duration::from_secs(1), || is_written.get()));
            world.run_for(Duration::from_micros(seed % 500 * 4));
            world.crash(node, CrashKind::PowerLoss);
            let copy = path(Path::new("/"), 1, (seed % 2) as usize);
            world.make_unreadable(node, &copy, BLOCK as u64..2 * BLOCK as u64, false);
            let is_only_copy =
                world.files(node).iter().filter(|(path, _)| path.to_string_lossy().contains("001-")).count() == 1;
            interrupted += u64::from(is_only_copy);
            let (contents, _) =
                world.block_on(node, |io| async move { load(&io, Path::new("/")).await }).expect("readable");
            let starts: Vec<_> = contents.iter().map(|contents| contents.start.file_sequence).collect();
            assert!([&[3][..], &[4, 3], &[4]].contains(&&starts[..]), "seed {seed}: {starts:?}");
        }
        assert!(interrupted > 10, "{interrupted}");
    }

    /// Regression test: a crash left only one of the first generation's two files.
    #[test]
    fn both_copies_are_readable_once_one_is_renamed() {
        let (mut corrupt, mut found) = (0, 0);
        for seed in 0..2_000 {
            let (is_named, loaded) =
                interrupt_first_snapshot(seed, Duration::from_micros(seed % 200 * 5), (seed % 2) as usize);
            let (contents, _) = loaded.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert!(!is_named || contents.len() == 1, "seed {seed}");
            corrupt += usize::from(is_named);
            found += contents.len();
        }
        assert!(corrupt > 100 && found > corrupt && found < 2_000, "{corrupt} corrupt, {found} found");
    }
}
