//! A log's way to another data directory, while it is written and read.
//!
//! What is sealed is copied first, and of the open segment what will not change any more; what comes meanwhile is copied
//! too, until little is lacking. For that the log is held still: it takes batches, which the journal has, but nobody drains,
//! compacts or prunes it. The copy gets a log's name when all of it is on stable storage, and is the log's directory from then
//! on. The invariant: nothing is written for the log between that name and the end of the hold, so that a crash leaves one
//! directory, or two of which both are whole; which one is newer says `partition.metadata` ([`Label::moves`]). The old one
//! goes when nobody reads in it any more.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::prune;
use crate::io::buffer::{BLOCK, round_down, round_up};
use crate::io::fault::{self, DiskFault};
use crate::io::{File, Io, OpenMode};
use crate::limits::DISK_READ_BYTES;
use crate::log::PartitionId;
use crate::log::journal::DiskFailure;
use crate::log::partition::activity::Activity;
use crate::log::partition::directory::{self, Label, other_name};
use crate::log::partition::open_files::Places;
use crate::log::partition::reader::OpenSegments;
use crate::log::partition::{Log, SharedLog, drain};
use crate::log::segment::{Segment, SegmentName};

/// What the names of copies begin with that are not a log's directory yet.
const MOVING: &str = "@moving-";
/// With more than this lacking, in bytes, a log is not held still yet: what is drained waits for that.
const MOST_COPIED_STILL: u64 = 64 << 20;

/// A segment's files besides that of its batches.
const SIDE_FILES: [fn(&Segment, &Path) -> PathBuf; 3] =
    [Segment::index_path, Segment::transaction_index_path, Segment::producers_path];

/// The name of the directory in which a partition's copy grows.
pub(crate) fn copy_name(id: PartitionId) -> String {
    format!("{MOVING}{id}")
}

/// The partition whose copy grows in a directory of this name.
pub(crate) fn partition_of_copy(name: &str) -> Option<PartitionId> {
    directory::partition_of_other(&format!("@{}", name.strip_prefix(MOVING)?))
}

/// What a move uses of its core.
pub(crate) struct Means<'a> {
    /// The core's handle to the world.
    pub io: &'a Io,
    /// Told when nobody can say any more which directory is the log's, or what is in it.
    pub failure: &'a DiskFailure,
    /// Places for active segments.
    pub places: &'a Places,
    /// Segments that are open for reading.
    pub opened: &'a OpenSegments,
}

/// What of a segment is in the copy.
#[derive(Default)]
struct Copied {
    /// So many bytes of its batches.
    bytes: u64,
    /// All of it, as it was then.
    whole: Option<Segment>,
}

/// What has become of a move.
pub(crate) enum Moved {
    /// The log is there; this is the directory that it has left.
    From(Rc<Path>),
    /// Its topic has gone, and the copy with it.
    Gone,
    /// Much is lacking again, as after a compaction: it goes on.
    NotYet,
}

/// A move that has begun.
pub(crate) struct Relocation<'a> {
    means: Means<'a>,
    log: SharedLog,
    data_dir: PathBuf,
    copy: PathBuf,
    copied: BTreeMap<SegmentName, Copied>,
    /// See [`crate::log::Log::rewrites`]; when the copy was begun.
    rewrites: (u32, u32),
}

impl<'a> Relocation<'a> {
    /// Begins to move a log to `data_dir`. What an earlier try has left there goes.
    ///
    /// # Errors
    /// If the copy's directory cannot be made.
    pub(crate) async fn begin(means: Means<'a>, log: SharedLog, data_dir: &Path) -> io::Result<Relocation<'a>> {
        directory::check(means.io, &log).await?;
        let (copy, rewrites) = (data_dir.join(copy_name(log.borrow().id)), log.borrow().rewrites());
        match means.io.create_dir(&copy).await {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => remove_files(means.io, &copy, |_| true).await?,
        }
        Ok(Relocation { means, log, data_dir: data_dir.to_owned(), copy, copied: BTreeMap::new(), rewrites })
    }

    /// How many bytes of batches are in the copy, and the offset up to which whole segments are.
    pub(crate) fn copied(&self) -> (u64, i64) {
        let whole = self.copied.values().map_while(|copied| copied.whole);
        (self.copied.values().map(|copied| copied.bytes).sum(), whole.last().map_or(0, |segment| segment.end_offset))
    }

    /// Copies a piece of what is lacking; gives its bytes, `None` if little is lacking.
    ///
    /// # Errors
    /// If it cannot be read or written, for another reason than that the log has given it up.
    pub(crate) async fn copy_next(&mut self) -> io::Result<Option<u64>> {
        let rewrites = self.log.borrow().rewrites();
        if self.rewrites != rewrites {
            // Other batches may have come in the place of those that were copied.
            remove_files(self.means.io, &self.copy, |_| true).await?;
            (self.rewrites, self.copied) = (rewrites, BTreeMap::new());
        }
        let lacking = self.log.borrow().segments().iter().find(|segment| self.lacks_much_of(segment)).copied();
        let Some(segment) = lacking else { return Ok(None) };
        self.copy_piece_if_there(&segment).await.map(Some)
    }

    /// Copies the next piece of a segment, unless its file is gone: with the segment, or by itself. What is lost is lost in the copy
    /// too, and keeps no disk from being emptied.
    async fn copy_piece_if_there(&mut self, segment: &Segment) -> io::Result<u64> {
        match self.copy_piece(segment).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if self.log.borrow().misses(segment.name()) {
                    tracing::error!(partition = %self.log.borrow().id, segment = segment.base_offset, "a segment's file is lost, and is not moved");
                }
                if self.log.borrow().has_segment(segment.name()) {
                    self.copied.entry(segment.name()).or_default().whole = Some(*segment);
                } else {
                    self.copied.remove(&segment.name());
                }
                Ok(0)
            }
            copied => copied,
        }
    }

    /// How much of the log is not in the copy, in bytes.
    fn lacking_bytes(&self) -> u64 {
        let log = self.log.borrow();
        let lacking = log.segments().iter().map(|segment| match self.copied.get(&segment.name()) {
            Some(copied) if copied.whole == Some(*segment) => 0,
            copied => segment.size.saturating_sub(copied.map_or(0, |copied| copied.bytes)),
        });
        lacking.sum()
    }

    fn lacks_much_of(&self, segment: &Segment) -> bool {
        let copied = self.copied.get(&segment.name());
        if copied.is_some_and(|copied| copied.whole == Some(*segment)) {
            return false;
        }
        match segment.sealed {
            true => true,
            // Its last block will be written again.
            false => {
                let (from, least) = copied.map_or((0, 2 * BLOCK), |copied| (copied.bytes, 2 * DISK_READ_BYTES));
                segment.size >= from + least as u64
            }
        }
    }

    /// Copies the next of a segment's batches, and when there are none its other files.
    async fn copy_piece(&mut self, segment: &Segment) -> io::Result<u64> {
        let (io, dir) = (self.means.io, self.log.borrow().dir().clone());
        let _permit = self.means.opened.permit().await;
        let copied = self.copied.entry(segment.name()).or_default();
        let path = segment.log_path(&self.copy);
        if copied.bytes < segment.size {
            // The last block of what was open has been written again since.
            let from = round_down(copied.bytes as usize) as u64;
            let to = segment.size.min(from + DISK_READ_BYTES as u64);
            let source = io.open(&segment.log_path(&dir), OpenMode::Read).await?;
            copy_blocks(io, &source, &io.open(&path, OpenMode::Create).await?, from, to).await?;
            copied.bytes = to;
            return Ok(to - from);
        }
        for side_file in SIDE_FILES {
            copy_file(io, &side_file(segment, &dir), &side_file(segment, &self.copy)).await?;
        }
        let file = io.open(&path, OpenMode::Create).await?;
        file.truncate(segment.size).await?;
        if !planted!(MovedBeforeFlush) {
            file.sync().await?;
        }
        copied.whole = Some(*segment);
        Ok(0)
    }

    /// Whether there are files of the log that only the last checkpoint names: with the next one they need not be copied.
    ///
    /// # Errors
    /// If the log's directory cannot be read.
    pub(crate) async fn has_outdated_files(&self) -> io::Result<bool> {
        outdated_files(self.means.io, &self.log).await.map(|files| !files.is_empty())
    }

    /// Copies the rest and moves the log. Where much has come to lack it only does so if it `must`, for that may always be.
    ///
    /// # Errors
    /// If something cannot be read or written: then the log stays where it is.
    pub(crate) async fn finish(&mut self, must: bool) -> io::Result<Moved> {
        let (log, places) = (self.log.clone(), self.means.places);
        let guard = places.finished().until(|| Log::try_begin(&log, Activity::Move)).await;
        if !must && self.lacking_bytes() > MOST_COPIED_STILL {
            drain::end(guard, places);
            return Ok(Moved::NotYet);
        }
        let moved = self.finish_still().await;
        // Held for ever where a start could take either directory for the log's.
        if self.means.failure.is_set() {
            guard.hold_permanently();
        } else {
            drain::end(guard, places);
        }
        match moved? {
            Some(old) => Ok(Moved::From(old)),
            None => self.abandon().await.map(|()| Moved::Gone),
        }
    }

    async fn finish_still(&mut self) -> io::Result<Option<Rc<Path>>> {
        let (io, log) = (self.means.io, self.log.clone());
        if log.borrow().is_deleted() {
            return Ok(None);
        }
        if let Err(error) = drain::close_active(io, &log).await {
            // It was of the log itself, not of its copy: what is in the segment may be void.
            if DiskFault::of(&error) == DiskFault::Flush {
                self.means.failure.set(format!("a flush of a segment that was to move failed: {error}"));
            }
            return Err(error);
        }
        if log.borrow().rewrites() != self.rewrites {
            self.copied.clear();
        }
        let (id, old, segments) = (log.borrow().id, log.borrow().dir().clone(), log.borrow().segments().to_vec());
        for segment in &segments {
            if planted!(MoveForgetsTheLatest) && self.copied.contains_key(&segment.name()) {
                continue;
            }
            while self.copied.get(&segment.name()).is_none_or(|copied| copied.whole != Some(*segment)) {
                self.copy_piece_if_there(segment).await?;
            }
        }
        let is_of_none = |name: &str| {
            let name = SegmentName::of(name).map(|(name, _)| name);
            !segments.iter().any(|segment| Some(segment.name()) == name)
        };
        remove_files(io, &self.copy, is_of_none).await?;
        for name in outdated_files(io, &log).await? {
            copy_file(io, &old.join(&name), &self.copy.join(&name)).await?;
        }
        let moves = Label::of(io, &old).await?.moves;
        directory::identify(io, &self.copy, id, moves + 1).await?;
        let new = self.free_name(&old, id).await?;
        if log.borrow().is_deleted() {
            return Ok(None);
        }
        io.rename(&self.copy, &new).await?;
        let flush = async || io.sync_dir(&self.data_dir).await;
        if let Err(error) = fault::despite_lacks(io, "the move of a partition", flush).await {
            self.means.failure.set(format!("the new name of a moved partition could not be flushed: {error}"));
            return Err(error);
        }
        self.means.opened.forget(id);
        log.borrow_mut().moved_to(new.into());
        Ok(Some(old))
    }

    /// Where the log's directory can be: under its name, or its other one if somebody else has that.
    async fn free_name(&self, old: &Path, id: PartitionId) -> io::Result<PathBuf> {
        let usual = self.data_dir.join(old.file_name().expect("a partition's directory has a name"));
        for name in [usual, self.data_dir.join(other_name(id))] {
            match self.means.io.read_dir(&name).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(name),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
        Err(io::Error::new(io::ErrorKind::AlreadyExists, "both names that its directory could have are taken"))
    }

    /// Removes the copy of a move that is not to be.
    ///
    /// # Errors
    /// If it cannot be removed.
    pub(crate) async fn abandon(&self) -> io::Result<()> {
        remove_copy(self.means.io, &self.copy).await
    }
}

/// Files of segments that the log has no more, as after a compaction. A start may need them until there is a checkpoint.
async fn outdated_files(io: &Io, log: &SharedLog) -> io::Result<Vec<String>> {
    let (dir, id) = (log.borrow().dir().clone(), log.borrow().id);
    match prune::unknown_files(io, &dir, id, |name| log.borrow().has_segment(name)).await {
        // It has no segment, and so no directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        files => files,
    }
}

/// Removes a copy that nobody needs, unless somebody else has.
///
/// # Errors
/// If it cannot be removed.
pub(crate) async fn remove_copy(io: &Io, copy: &Path) -> io::Result<()> {
    let removed = async {
        remove_files(io, copy, |_| true).await?;
        io.remove_dir(copy).await
    };
    match removed.await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

async fn remove_files(io: &Io, dir: &Path, which: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in io.read_dir(dir).await?.iter().filter(|entry| which(&entry.name)) {
        io.remove_file(&dir.join(&entry.name)).await?;
    }
    Ok(())
}

/// Copies what lies between these positions, of which the first is a block's, with all of the last one's block. What cannot
/// be read is damaged in the copy too.
async fn copy_blocks(io: &Io, source: &File, target: &File, from: u64, to: u64) -> io::Result<()> {
    let len = round_up((to - from) as usize);
    let (mut bytes, _) = source.read_around_faults(io, from, len).await?;
    bytes.pad_to_block();
    if bytes.is_empty() { Ok(()) } else { target.write_at(from, bytes.freeze()).await }
}

/// Copies a small file, and flushes it; there may be none.
async fn copy_file(io: &Io, from: &Path, to: &Path) -> io::Result<()> {
    let source = match io.open(from, OpenMode::Read).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        source => source?,
    };
    let (len, target) = (source.len().await?, io.open(to, OpenMode::Create).await?);
    for position in (0..len).step_by(DISK_READ_BYTES) {
        copy_blocks(io, &source, &target, position, len.min(position + DISK_READ_BYTES as u64)).await?;
    }
    target.truncate(len).await?;
    target.sync().await
}
