//! Room on the disk that is kept for the next start.
//!
//! A start writes what was in no segment into journal files of its own before it can give the old ones back. On a disk
//! that ran full it could not, and nobody could delete a topic to make room. So a file beside the journal holds as much
//! room as that takes; a start that finds less than this free removes it first, and makes it again at its end. Empty files do the
//! same for a filesystem that takes no more of them. The invariant: while there is less than that, nothing else takes room on the
//! disk but what makes some.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use crate::io::fault::{DiskFault, Lack};
use crate::io::{Io, OpenMode};
use crate::limits::{CHECKPOINT_RESERVE_BYTES, JOURNAL_FILES};

const NAME: &str = "reserve";
/// Empty files: a start makes a few for checkpoints, and as many as the journal has.
const EMPTY_FILES: usize = JOURNAL_FILES + 4;
/// Kept in pieces of this at least, in bytes, and one more than a start takes: on a full disk the copies of a checkpoint grow
/// by a few blocks, and nothing else could make up for them.
const PIECE_BYTES: u64 = 1 << 20;

/// What a start writes before it can give anything back: what was in no segment, in files of the journal, and a
/// checkpoint's two copies.
pub(crate) fn bytes_of_start(undrained: u64, file_bytes: u64) -> u64 {
    let files = undrained.div_ceil(file_bytes) + 2;
    files.min(JOURNAL_FILES as u64) * file_bytes + CHECKPOINT_RESERVE_BYTES
}

/// The reserve of one journal.
pub(crate) struct Reserve {
    io: Io,
    dir: PathBuf,
    bytes: u64,
    /// What checkpoints take beyond [`CHECKPOINT_RESERVE_BYTES`].
    large_checkpoint: Cell<u64>,
    /// Whether that has grown since room was last kept.
    is_outgrown: Cell<bool>,
    /// What it has of all that.
    held: Cell<u64>,
}

impl Reserve {
    /// That of the journal in `dir`, of so many bytes.
    pub(crate) fn new(io: &Io, dir: &Path, bytes: u64) -> Reserve {
        Reserve {
            io: io.clone(),
            dir: dir.to_owned(),
            bytes: bytes + PIECE_BYTES,
            large_checkpoint: Cell::default(),
            is_outgrown: Cell::default(),
            held: Cell::default(),
        }
    }

    /// The same, of a start: what the life before has kept says how much its checkpoints took.
    pub(crate) async fn as_kept(io: &Io, dir: &Path, bytes: u64) -> Reserve {
        let reserve = Reserve::new(io, dir, bytes);
        if let Ok(file) = io.open(&dir.join(NAME), OpenMode::Read).await
            && let Ok(kept) = file.len().await
        {
            reserve.large_checkpoint.set(kept.saturating_sub(reserve.bytes));
        }
        reserve
    }

    /// A checkpoint of all partitions takes so many bytes in each of its copies. The next one may take half as much again.
    pub(crate) fn expect_checkpoint(&self, bytes: u64) {
        let more = (3 * bytes).saturating_sub(CHECKPOINT_RESERVE_BYTES).next_multiple_of(PIECE_BYTES);
        if more > self.large_checkpoint.replace(more) {
            self.is_outgrown.set(true);
        }
    }

    /// Whether more is to be kept than when it was last seen to.
    pub(crate) fn is_outgrown(&self) -> bool {
        self.is_outgrown.get()
    }

    fn wanted(&self) -> u64 {
        self.bytes + self.large_checkpoint.get()
    }

    /// Whether the disk has less than all `cores` want to keep.
    pub(crate) async fn is_scarce(&self, cores: usize) -> io::Result<bool> {
        let space = self.io.disk_space(&self.dir).await?;
        let takes_files = space.files_available >= (EMPTY_FILES * cores) as u64;
        Ok(space.bytes_available < self.wanted() * cores as u64 || !takes_files)
    }

    fn empty_files(&self) -> impl Iterator<Item = PathBuf> {
        (0..EMPTY_FILES).map(|number| self.dir.join(format!("{NAME}.{number}")))
    }

    /// Gives the room to the start that is under way, unless there is enough for all `cores` that start without it.
    pub(crate) async fn give_up_if_needed(&self, cores: usize) -> io::Result<()> {
        if !self.is_scarce(cores).await? {
            return Ok(());
        }
        let is_there = self.give_up().await?;
        if is_there {
            tracing::warn!(
                reserve = self.wanted(),
                "the disk is nearly full: this start takes the room that was kept for it"
            );
        }
        Ok(())
    }

    /// Gives the room to the start that is under way; whether there was any.
    async fn give_up(&self) -> io::Result<bool> {
        let mut is_there = false;
        for path in self.empty_files().chain([self.dir.join(NAME)]) {
            match self.io.remove_file(&path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => is_there = removed.map(|()| true)?,
            }
        }
        if is_there {
            self.io.sync_dir(&self.dir).await?;
        }
        Ok(is_there)
    }

    /// How much of the room is kept, but for what is there for large checkpoints.
    pub(crate) fn held(&self) -> u64 {
        self.held.get().min(self.bytes)
    }

    /// Keeps the room, or as much of it as there is.
    ///
    /// # Errors
    /// If the disk has less. Without it all goes well until the disk is full: what else goes wrong is only told.
    pub(crate) async fn keep(&self) -> io::Result<()> {
        self.is_outgrown.set(false);
        if planted!(StartKeepsNoReserve) {
            return Ok(());
        }
        match self.allocate().await {
            // Not every filesystem can keep room.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(()),
            Err(error) if DiskFault::lack(&error) != Some(Lack::Space) => {
                tracing::error!(
                    "no room could be kept for the next start; if the disk runs full, free some before it: {error}"
                );
                Ok(())
            }
            result => result,
        }
    }

    /// Gives back as much as a checkpoint takes, which lets old segments go; false if that is not there, or was given back
    /// already. The next [`Reserve::keep`] wants it again.
    ///
    /// # Errors
    /// If its file cannot be made shorter.
    pub(crate) async fn lend(&self) -> io::Result<bool> {
        let file = match self.io.open(&self.dir.join(NAME), OpenMode::ReadWrite).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        if file.len().await? + PIECE_BYTES < self.bytes {
            return Ok(false);
        }
        let left = self.bytes - CHECKPOINT_RESERVE_BYTES;
        file.truncate(left).await?;
        self.held.set(left);
        // Until then a filesystem may not have it for others.
        file.sync().await?;
        Ok(true)
    }

    /// Keeps files for the next start. They need not be there after a power failure: then there are as many less.
    pub(crate) async fn keep_files(&self) {
        for path in self.empty_files() {
            if let Err(error) = self.io.open(&path, OpenMode::Create).await {
                tracing::error!(
                    "no files could be kept for the next start; if the filesystem takes no more (df -i), remove some before it: {error}"
                );
                return;
            }
        }
    }

    /// What it gets is flushed, so that it is still there when the power has gone and others have filled the disk.
    async fn allocate(&self) -> io::Result<()> {
        let path = self.dir.join(NAME);
        let file = self.io.open(&path, OpenMode::Create).await?;
        let (before, wanted) = (file.len().await?, self.wanted());
        if before > wanted {
            file.truncate(wanted).await?;
        }
        let (mut held, mut more) = (before.min(wanted), wanted);
        let mut result = Ok(());
        while held < wanted {
            more = more.min(wanted - held);
            match file.allocate(held, more).await {
                Ok(()) => held += more,
                Err(error) => {
                    // The kernel may have taken the rest of the disk, with which a topic can still be deleted.
                    file.truncate(held).await?;
                    let is_last = more <= PIECE_BYTES || DiskFault::lack(&error) != Some(Lack::Space);
                    result = Err(error);
                    if is_last {
                        break;
                    }
                    more = (more / 2).next_multiple_of(PIECE_BYTES);
                }
            }
        }
        self.held.set(held);
        if held > before {
            file.sync().await?;
            self.io.sync_dir(&self.dir).await?;
        }
        if held + PIECE_BYTES >= wanted { Ok(()) } else { result }
    }
}
