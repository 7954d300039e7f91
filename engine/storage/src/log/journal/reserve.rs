//! Disk space reserved for the next startup.
//!
//! Recovery must copy the records that are not yet in segments into new journal files before it can release the old
//! ones. On a full disk that would fail, and the broker could not even start in order to delete a topic.
//!
//! A preallocated file next to the journal therefore holds the space that recovery needs. If free space is short,
//! startup removes that file before recovery and recreates it afterwards. Empty files reserve inodes in the same way.
//!
//! The reserve normally covers the most that a startup may have to copy. While producers are rejected, it can be
//! *reduced* to cover only the records that the journal actually holds. The freed space lets the journal drain, so that
//! groups can go on committing offsets on a disk that another program has filled.
//!
//! Invariant: while less than the full amount is reserved, only operations that free disk space may allocate any.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::{Io, OpenMode};
use engine_runtime::limits::{CHECKPOINT_RESERVE_BYTES, JOURNAL_FILES};

/// The name of the placeholder file.
pub(crate) const NAME: &str = "reserve";
/// How many empty files the broker creates to reserve inodes for its next startup. If the disk runs out of inodes,
/// startup deletes these files so that it can create its own. It needs one inode per journal file, plus four for
/// checkpoints.
const EMPTY_FILES: usize = JOURNAL_FILES + 4;
/// The step in bytes by which the startup reserve grows. The reserve is disk space set aside so that the broker can
/// restart on a full disk. It includes one spare unit, to allow for slight growth of the checkpoint files.
const UNIT_BYTES: u64 = 1 << 20;

/// Returns the bytes of free disk space that startup recovery needs.
///
/// Recovery writes before it can free anything: it copies the batches that are not yet in segments to new journal
/// files, and writes a checkpoint. `undrained` is the total size of those batches, and `file_bytes` is the size of one
/// journal file.
pub fn startup_bytes(undrained: u64, file_bytes: u64) -> u64 {
    let files = undrained.div_ceil(file_bytes) + 2;
    files.min(JOURNAL_FILES as u64) * file_bytes + CHECKPOINT_RESERVE_BYTES
}

/// Returns the size of the file that holds [`startup_bytes`].
pub fn placeholder_bytes(undrained: u64, file_bytes: u64) -> u64 {
    startup_bytes(undrained, file_bytes) + UNIT_BYTES
}

/// Disk space that one journal sets aside in a placeholder file, so that the next startup can recover even on a full
/// disk.
pub struct StartupReserve {
    io: Io,
    dir: PathBuf,
    /// The bytes to reserve for journal files and a checkpoint of ordinary size.
    bytes: Cell<u64>,
    /// The most bytes of batches that a startup has to copy into its new journal.
    copy_limit: u64,
    /// The lower limit that applies instead of `copy_limit` while the reserve is reduced.
    reduced: Cell<Option<u64>>,
    /// Bytes of disk space reserved for a large checkpoint, on top of the standard allowance
    /// [`CHECKPOINT_RESERVE_BYTES`]. The next startup must be able to write that checkpoint even on a full disk. Zero
    /// if the standard allowance is enough.
    large_checkpoint: Cell<u64>,
    /// True if the disk space reserved for the next startup must be increased, because the checkpoint that it will
    /// write has grown.
    needs_growth: Cell<bool>,
    /// Bytes currently allocated to the placeholder file that holds disk space for the next startup.
    held: Cell<u64>,
}

impl StartupReserve {
    /// Prepares to set aside `bytes` of disk space in the journal directory `dir` for the next startup. Allocates
    /// nothing yet.
    pub fn new(io: &Io, dir: &Path, bytes: u64) -> StartupReserve {
        StartupReserve {
            io: io.clone(),
            dir: dir.to_owned(),
            bytes: Cell::new(bytes + UNIT_BYTES),
            copy_limit: 0,
            reduced: Cell::default(),
            large_checkpoint: Cell::default(),
            needs_growth: Cell::default(),
            held: Cell::default(),
        }
    }

    /// Creates the handle for the disk space that the previous run reserved for this startup in a placeholder file.
    ///
    /// The amount to reserve is set by `copy_limit` or that file's size, whichever is larger. The file is larger if the
    /// previous run expected a large checkpoint.
    pub async fn from_existing(io: &Io, dir: &Path, copy_limit: u64, file_bytes: u64) -> StartupReserve {
        let bytes = startup_bytes(copy_limit, file_bytes);
        let reserve = StartupReserve { copy_limit, ..StartupReserve::new(io, dir, bytes) };
        if let Ok(file) = io.open(&dir.join(NAME), OpenMode::Read).await
            && let Ok(kept) = file.len().await
        {
            reserve.large_checkpoint.set(kept.saturating_sub(reserve.bytes.get()));
            reserve.held.set(kept);
        }
        reserve
    }

    /// Updates how much disk space to reserve for the checkpoint that the next startup writes. `bytes` is the current
    /// size of a full checkpoint. The target is `3 * bytes`: two copies, each allowed to grow by 50%.
    pub(crate) fn expect_checkpoint(&self, bytes: u64) {
        let more = (3 * bytes).saturating_sub(CHECKPOINT_RESERVE_BYTES).next_multiple_of(UNIT_BYTES);
        if more > self.large_checkpoint.replace(more) {
            self.needs_growth.set(true);
        }
    }

    /// Returns the bytes of batches whose copy the reserve has to cover now.
    fn current_limit(&self) -> u64 {
        self.reduced.get().unwrap_or(self.copy_limit)
    }

    /// Lets the reserve cover the copy of only `limit` bytes, if that needs less space than normal. Otherwise ends a
    /// reduction. [`StartupReserve::replenish`] applies the change.
    pub(crate) fn reduce_to(&self, limit: u64, file_bytes: u64) {
        let is_less = startup_bytes(limit, file_bytes) < startup_bytes(self.copy_limit, file_bytes);
        self.reduced.set(is_less.then_some(limit));
    }

    /// Ends a reduction. [`StartupReserve::replenish`] applies the change.
    pub(crate) fn end_reduction(&self) {
        self.reduced.set(None);
    }

    pub(crate) fn is_reduced(&self) -> bool {
        self.reduced.get().is_some()
    }

    /// Returns the bytes that the end of the current reduction will take from the disk; 0 if there is no reduction.
    pub(crate) fn released_bytes(&self, file_bytes: u64) -> u64 {
        startup_bytes(self.copy_limit, file_bytes).saturating_sub(startup_bytes(self.current_limit(), file_bytes))
    }

    /// Returns the normal size of the reserve in bytes, without the addition for a large checkpoint.
    pub(crate) fn normal_bytes(&self, file_bytes: u64) -> u64 {
        placeholder_bytes(self.copy_limit, file_bytes)
    }

    /// Returns the bytes that are reserved for a large checkpoint, in addition to [`StartupReserve::normal_bytes`].
    pub(crate) fn large_checkpoint_bytes(&self) -> u64 {
        self.large_checkpoint.get()
    }

    /// Returns true if the file that [`StartupReserve::from_existing`] found is clearly smaller than its normal size.
    pub fn was_reduced(&self) -> bool {
        (1..self.bytes.get().saturating_sub(2 * UNIT_BYTES)).contains(&self.held.get())
    }

    /// Sets the amount to reserve for a journal whose files have `file_bytes`. [`StartupReserve::replenish`] applies it.
    pub(crate) fn expect_journal_files(&self, file_bytes: u64) {
        self.bytes.set(placeholder_bytes(self.current_limit(), file_bytes));
    }

    /// Returns true if the disk space needed for the next startup has grown since it was last allocated.
    pub(crate) fn needs_growth(&self) -> bool {
        self.needs_growth.get()
    }

    fn wanted(&self) -> u64 {
        self.bytes.get() + self.large_checkpoint.get()
    }

    /// Returns true if the disk has too little free space or too few free inodes for startup recovery. Each CPU core
    /// recovers its own journal, so the requirement is multiplied by `cores`.
    pub(crate) async fn is_scarce(&self, cores: usize) -> io::Result<bool> {
        let space = self.io.disk_space(&self.dir).await?;
        let has_inodes = space.files_available >= (EMPTY_FILES * cores) as u64;
        Ok(space.bytes_available < self.wanted() * cores as u64 || !has_inodes)
    }

    fn empty_files(&self) -> impl Iterator<Item = PathBuf> {
        (0..EMPTY_FILES).map(|number| self.dir.join(format!("{NAME}.{number}")))
    }

    /// Frees the disk space that the previous run set aside for this startup, if the disk is otherwise too full for
    /// recovery. `cores` is the number of cores that must recover. Returns true if space was freed.
    pub async fn release_if_needed(&self, cores: usize) -> io::Result<bool> {
        Ok(self.is_scarce(cores).await? && self.release().await?)
    }

    /// Removes the placeholder files that hold disk space and inodes for startup. Returns true if any existed.
    pub async fn release(&self) -> io::Result<bool> {
        let mut existed = false;
        self.held.set(0);
        for path in self.empty_files().chain([self.dir.join(NAME)]) {
            match self.io.remove_file(&path).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => existed = removed.map(|()| true)?,
            }
        }
        if existed {
            self.io.sync_dir(&self.dir).await?;
        }
        Ok(existed)
    }

    /// Returns how many bytes of disk space are currently held for the next startup, capped at the reserve's base size.
    /// Space added later because the checkpoint grew is not counted.
    pub(crate) fn held(&self) -> u64 {
        self.held.get().min(self.bytes.get())
    }

    /// Sets aside the disk space that the next startup needs, or as much of it as fits.
    ///
    /// # Errors
    /// If the disk has too little space, or the reserve file cannot be written.
    pub async fn replenish(&self) -> io::Result<()> {
        self.needs_growth.set(false);
        if planted!(StartKeepsNoReserve) {
            return Ok(());
        }
        self.allocate().await
    }

    /// Temporarily frees part of the disk space reserved for the next startup, so that a checkpoint can be written on a
    /// full disk. Old segments can be deleted only after that checkpoint. [`StartupReserve::replenish`] reserves the
    /// space again.
    ///
    /// Returns false and frees nothing if the reserve is already incomplete, for example after an earlier call.
    ///
    /// # Errors
    /// If the file that holds the reserved space cannot be truncated.
    pub(crate) async fn lend(&self) -> io::Result<bool> {
        let file = match self.io.open(&self.dir.join(NAME), OpenMode::ReadWrite).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            file => file?,
        };
        if file.len().await? + UNIT_BYTES < self.bytes.get() {
            return Ok(false);
        }
        let left = self.bytes.get() - CHECKPOINT_RESERVE_BYTES;
        file.truncate(left).await?;
        self.held.set(left);
        // The file system may not make the space available before the sync.
        file.sync().await?;
        Ok(true)
    }

    /// Creates empty files that the next startup can delete if it needs free inodes. They are not synced: if a power
    /// failure loses them, their inodes are free anyway.
    pub(crate) async fn reserve_inodes(&self) -> io::Result<()> {
        for path in self.empty_files() {
            self.io.open(&path, OpenMode::Create).await?;
        }
        Ok(())
    }

    /// Resizes the placeholder file to the space that the next startup needs, as far as the disk allows. The allocation
    /// is flushed so that it survives a power failure.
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
                    // A failed allocation may have consumed the rest of the disk, which is still needed to delete a
                    // topic.
                    file.truncate(held).await?;
                    let is_last = more <= UNIT_BYTES || DiskFault::exhausted(&error) != Some(Exhausted::Space);
                    result = Err(error);
                    if is_last {
                        break;
                    }
                    more = (more / 2).next_multiple_of(UNIT_BYTES);
                }
            }
        }
        self.held.set(held);
        if held != before {
            file.sync().await?;
            self.io.sync_dir(&self.dir).await?;
        }
        if held + UNIT_BYTES >= wanted { Ok(()) } else { result }
    }
}
