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

/// Delay before retrying after a full disk or an unwritable segment file.
pub(super) const LACK_PAUSE: Duration = Duration::from_secs(1);
/// Delay before retrying after running out of file descriptors or memory. Short, because such shortages pass quickly
/// and producers may be waiting for the drain to free journal space.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// Minimum interval between log messages about ongoing resource exhaustion.
const LACK_IS_TOLD_EVERY: Duration = Duration::from_mins(1);
/// Free inodes required before a full disk counts as usable again. Each segment needs a few.
const FILES_TO_DRAIN: u64 = 16;

/// Handles I/O errors and tracks whether the disk of the journal can accept appends.
pub(crate) struct DiskHealth {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    /// True if the journal's disk has too little space to drain the journal or to restart.
    disk_full: Cell<bool>,
    /// Notified when a disk fills up or the shard stops, so that waiting appends can be rejected.
    bell: Bell,
    /// Disk space that is set aside for the next startup.
    reserve: Reserve,
    /// When exhaustion of file descriptors or memory was last logged.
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

    /// Returns true if the shard accepts appends: the journal's disk is neither full nor failed, and the shard is not
    /// stopping.
    pub(in crate::shard) fn takes_appends(&self) -> bool {
        !self.disk_full.get() && !self.context.failure.is_set() && !self.context.stopping.get()
    }

    /// Returns true if internal records, such as committed offsets, may be appended. They are accepted even on a full
    /// disk, since the journal files already exist, provided that a restart would still have enough space. They may
    /// then use twice the memory limit for undrained records, which producers may have exhausted.
    pub(in crate::shard) fn takes_own_appends(&self) -> bool {
        let works = !self.context.failure.is_set() && !self.context.stopping.get();
        let has_memory = self.store.tails.undrained() < 2 * self.store.tails.undrained_limit();
        works && (!self.disk_full.get() || self.has_room_to_start() && has_memory)
    }

    /// Handles the result of a background disk operation. Resource exhaustion causes a pause before the retry, and
    /// produce requests are rejected while the disk is full. Any other error fails the shard. Success clears the
    /// disk-full state once there is enough space.
    pub(super) async fn judge(&self, what: &str, result: io::Result<()>) {
        let Err(error) = result else {
            if self.disk_full.get() && self.keep_reserve().await && self.has_room_to_drain().await {
                self.disk_full.set(false);
                tracing::info!("disk space is available again; accepting produce requests");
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

    /// Reserves disk space for the next startup and returns true on success. On failure the disk is marked full,
    /// because further writes could prevent the broker from restarting.
    pub(crate) async fn keep_reserve(&self) -> bool {
        let kept = self.reserve.keep().await;
        if let Err(error) = &kept {
            self.note_full_disk(&format!("cannot reserve disk space for the next startup: {error}"));
        }
        kept.is_ok()
    }

    /// Reserves the files that the next startup will need. Called at the end of this startup.
    pub(crate) async fn keep_files_for_start(&self) {
        self.reserve.keep_files().await;
    }

    /// Returns true if the reserved disk space would suffice for a restart now. Undrained bytes count twice, because
    /// batches may fill as little as half of each journal file.
    fn has_room_to_start(&self) -> bool {
        let undrained = self.store.tails.undrained_total().bytes();
        self.reserve.held() >= bytes_of_start(2 * undrained as u64, self.context.journal.file_bytes())
    }

    /// Returns true if the disk has less space than all cores together need for the next startup.
    pub(crate) async fn lacks_room_for_starts(&self) -> io::Result<bool> {
        self.reserve.is_scarce(self.context.shards).await
    }

    /// Returns true if the journal's disk has enough space and inodes for all undrained records.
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
                "the disk is full ({why}); rejecting produce requests to this core's partitions until space \
                 is freed in {journal}, which holds the core's journal"
            );
        }
    }

    /// Logs resource exhaustion and pauses before the failed operation is retried. Records stay in the journal in the
    /// meantime.
    async fn wait_out(&self, lack: Lack, error: &io::Error) {
        if lack == Lack::Space {
            self.note_full_disk(&error.to_string());
        } else if self.lack_was_told.get().is_none_or(|told| self.context.io.now().since(told) >= LACK_IS_TOLD_EVERY) {
            self.lack_was_told.set(Some(self.context.io.now()));
            tracing::error!("out of {lack} ({error}); records stay in the journal and the write to segments will be retried");
        }
        self.context.io.sleep(if lack == Lack::Space { LACK_PAUSE } else { SHORT_PAUSE }).await;
    }

    /// Handles the result of writing a log's segment. If the error is confined to that log's files, only that log stops
    /// accepting batches and its drain is retried later. Other errors are returned.
    pub(super) fn judge_log(&self, log: &SharedLog, result: io::Result<()>) -> io::Result<()> {
        // A full disk that does not hold the journal affects only the logs stored on it.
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
                    tracing::error!(partition = %id, "cannot write to the partition's segment ({error}); rejecting produce requests to this \
                         partition until a retry succeeds")
                }
                Ok(()) => tracing::info!(partition = %id, "the partition's segment is writable again; accepting produce requests"),
            }
        }
        if broken { Ok(()) } else { self.fail_at_once("a write to a segment", result) }
    }

    /// Fails the shard immediately if `result` is a fatal error, without waiting for concurrent operations that may be
    /// stuck on a stalled disk. Returns `result` unchanged.
    pub(super) fn fail_at_once<T>(&self, what: &str, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && !matches!(DiskFault::of(error), DiskFault::Lack(_))
        {
            self.context.failure.set(format!("{what} failed: {error}"));
        }
        result
    }
}
