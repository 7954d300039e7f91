//! The shard's reaction to I/O errors.
//!
//! - Resource exhaustion (disk space, file descriptors, memory) is temporary. Records stay in the journal and the caller
//!   retries after a pause. While the journal's disk is full, the shard rejects produce requests.
//! - An error in the files of one log stops appends to that log only. So does a full disk that does not hold the journal.
//! - Any other error is a disk failure, which stops the shard permanently.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use super::LogStore;
use crate::io::Instant;
use crate::io::fault::{DiskFault, Lack};
use crate::io::local::Bell;
use crate::log::journal::reserve::{Reserve, bytes_of_start};
use crate::log::partition::SharedLog;
use crate::shard::context::ShardContext;

/// How long a full disk, a lack or a bad file is left alone before the next try.
pub(super) const LACK_PAUSE: Duration = Duration::from_secs(1);
/// And one of descriptors or memory, which passes sooner: producers may wait for the room that a drain makes.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// A lack that lasts is told so often.
const LACK_IS_TOLD_EVERY: Duration = Duration::from_mins(1);
/// A full disk has room again with so many files, of which a segment takes a few.
const FILES_TO_DRAIN: u64 = 16;

/// Handles I/O errors and tracks whether the disk of the journal can accept appends.
pub(crate) struct DiskHealth {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    /// Whether the journal's disk lacks room for what the journal has, or for the next start.
    disk_full: Cell<bool>,
    /// Notified when a disk fills up or the shard stops, so that waiting appends can be rejected.
    bell: Bell,
    /// Disk space that is set aside for the next startup.
    reserve: Reserve,
    /// When a lack other than of space was last told.
    lack_was_told: Cell<Option<Instant>>,
}

impl DiskHealth {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, reserve: Reserve) -> DiskHealth {
        DiskHealth {
            context: context.clone(),
            store: store.clone(),
            disk_full: Cell::default(),
            bell: Bell::default(),
            reserve,
            lack_was_told: Cell::default(),
        }
    }

    /// True while the journal's disk has too little space to drain the journal or to restart.
    pub(in crate::shard) fn is_disk_full(&self) -> bool {
        self.disk_full.get()
    }

    /// The disk space that is set aside for the next startup.
    pub(super) fn reserve(&self) -> &Reserve {
        &self.reserve
    }

    /// Notified when a disk fills up or the shard stops. A waiting append must then check whether it is rejected.
    pub(in crate::shard) fn appends_blocked(&self) -> &Bell {
        &self.bell
    }

    /// Whether anything may be appended: the journal's disk has room and works, and the shard is not being stopped.
    pub(in crate::shard) fn takes_appends(&self) -> bool {
        !self.disk_full.get() && !self.context.failure.is_set() && !self.context.stopping.get()
    }

    /// Whether what the broker itself records may be appended, as a group's offsets: also on a full disk, for the journal has
    /// its files, as long as a start would have its room. Producers may have filled their memory before: as much again is
    /// for these alone.
    pub(in crate::shard) fn takes_own_appends(&self) -> bool {
        let works = !self.context.failure.is_set() && !self.context.stopping.get();
        let has_memory = self.store.tails.undrained() < 2 * self.store.tails.undrained_limit();
        works && (!self.disk_full.get() || self.has_room_to_start() && has_memory)
    }

    /// A lack is waited for, a full disk refusing produce meanwhile; any other error ends the log.
    pub(super) async fn judge(&self, what: &str, result: io::Result<()>) {
        let Err(error) = result else {
            if self.disk_full.get() && self.keep_reserve().await && self.has_room_to_drain().await {
                self.disk_full.set(false);
                tracing::info!("there is room on the disk again: taking produce");
            }
            return;
        };
        if planted!(EmfileIsDiskFailure) && DiskFault::of(&error) == DiskFault::Lack(Lack::Descriptors) {
            return self.context.failure.set(format!("{what}: {error}"));
        }
        match DiskFault::of(&error) {
            DiskFault::Lack(lack) => self.wait_out(lack, &error).await,
            _ => self.context.failure.set(format!("{what} failed: {error}")),
        }
    }

    /// Keeps room for the next start; whether there is any. If not, the disk is full: what is written now would keep the
    /// broker from starting.
    pub(crate) async fn keep_reserve(&self) -> bool {
        let kept = self.reserve.keep().await;
        if let Err(error) = &kept {
            self.note_full_disk(&format!("there is no room for the next start: {error}"));
        }
        kept.is_ok()
    }

    /// Keeps files for the next start, at the end of this one.
    pub(crate) async fn keep_files_for_start(&self) {
        self.reserve.keep_files().await;
    }

    /// Whether the room that is kept would do for a start now: batches may fill no more than half of a file.
    fn has_room_to_start(&self) -> bool {
        let undrained = self.store.tails.undrained_total().bytes();
        self.reserve.held() >= bytes_of_start(2 * undrained as u64, self.context.journal.file_bytes())
    }

    /// Whether the disk has less than the next start of all cores needs.
    pub(crate) async fn lacks_room_for_starts(&self) -> io::Result<bool> {
        self.reserve.is_scarce(self.context.shards).await
    }

    /// Whether the disk takes what is in no segment yet.
    async fn has_room_to_drain(&self) -> bool {
        let space = self.context.io.disk_space(self.store.data_dirs.path(self.store.journal_dir)).await;
        space.is_ok_and(|space| {
            space.bytes_available > self.store.tails.undrained_total().waiting() as u64
                && space.files_available >= FILES_TO_DRAIN
        })
    }

    fn note_full_disk(&self, why: &str) {
        if !self.disk_full.replace(true) {
            self.bell.ring();
            let journal = self.store.data_dirs.path(self.store.journal_dir).display();
            tracing::error!(
                "the disk is full ({why}): refusing produce to this core's partitions until there is room in {journal}, where \
                 its journal is"
            );
        }
    }

    /// There is too little of something: the journal keeps what it has, and what failed is tried again after a pause.
    async fn wait_out(&self, lack: Lack, error: &io::Error) {
        if lack == Lack::Space {
            self.note_full_disk(&error.to_string());
        } else if self.lack_was_told.get().is_none_or(|told| self.context.io.now().since(told) >= LACK_IS_TOLD_EVERY) {
            self.lack_was_told.set(Some(self.context.io.now()));
            tracing::error!("there are too few {lack} ({error}): what the journal holds waits for its segments");
        }
        self.context.io.sleep(if lack == Lack::Space { LACK_PAUSE } else { SHORT_PAUSE }).await;
    }

    /// What a log's drain came to. Where its own files are at fault, that log alone takes no more batches, and its drain
    /// is tried again later.
    pub(super) fn judge_log(&self, log: &SharedLog, result: io::Result<()>) -> io::Result<()> {
        // A full disk that the journal is not on is a fault of those that are.
        let is_elsewhere = !log.borrow().dir().starts_with(self.store.data_dirs.path(self.store.journal_dir));
        let is_own =
            |error| DiskFault::is_of_file(error) || is_elsewhere && DiskFault::lack(error) == Some(Lack::Space);
        let mut broken = result.as_ref().is_err_and(is_own);
        if planted!(BadFileIsDiskFailure) {
            broken = false;
        }
        if log.borrow_mut().set_broken(broken) {
            let id = log.borrow().id;
            match &result {
                Err(error) => {
                    tracing::error!(partition = %id, "its segment cannot be written ({error}): refusing produce to it")
                }
                Ok(()) => tracing::info!(partition = %id, "its segment can be written again: taking produce"),
            }
        }
        if broken { Ok(()) } else { self.fail_at_once("a write to a segment", result) }
    }

    /// Of work that others go on with: what ends the log ends it now, and not when a stalled disk has answered them too.
    pub(super) fn fail_at_once<T>(&self, what: &str, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && !matches!(DiskFault::of(error), DiskFault::Lack(_))
        {
            self.context.failure.set(format!("{what} failed: {error}"));
        }
        result
    }
}
