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

use engine_runtime::io::LocalFuture;
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::local::Notify;
use engine_runtime::limits::{JOURNAL_FILES, disk_full_threshold};

use super::LogStore;
use super::max_disk::MaxDisk;
use crate::log::journal::reserve::{StartupReserve, startup_bytes};
use crate::log::partition::SharedLog;
use crate::shard::context::ShardContext;
use crate::shard::context::node_events::NodeWarning;

/// Delay before retrying after a full disk or an unwritable segment file.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before retrying a disk operation that ran out of file descriptors or memory. It is short because such
/// shortages pass quickly, and producers may be blocked until the retry succeeds.
const SHORT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Free inodes required before a full disk counts as usable again. Each segment needs a few.
const MIN_FREE_INODES: u64 = 16;

/// Handles I/O errors and tracks whether the disk of the journal can accept appends.
pub struct DiskHealth {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    /// True if the journal's disk has too little space to write the journaled records to segments, or to restart the
    /// broker.
    disk_full: Cell<bool>,
    /// True if internal records have asked for space on the full disk since the last [`DiskHealth::adjust_reserve`].
    has_internal_demand: Cell<bool>,
    /// Notified when a disk fills up or the shard stops, so that waiting appends can be rejected.
    notify: Notify,
    /// Disk space set aside so that the broker can restart even if the disk is full.
    reserve: StartupReserve,
    max_disk: Option<MaxDisk>,
}

impl DiskHealth {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        reserve: StartupReserve,
        max_disk: Option<MaxDisk>,
    ) -> DiskHealth {
        let (events, io) = (context.node_events.clone(), context.io.clone());
        context.journal.limit_warnings(move || events.claim_warning(NodeWarning::JournalFileNotCreated, io.now()));
        DiskHealth {
            context: context.clone(),
            store: store.clone(),
            disk_full: Cell::default(),
            has_internal_demand: Cell::default(),
            notify: Notify::default(),
            reserve,
            max_disk,
        }
    }

    /// True while the journal's disk has too little space to write the journaled records to segments, or to restart the
    /// broker.
    pub(in crate::shard) fn is_disk_full(&self) -> bool {
        self.disk_full.get()
    }

    /// Returns the disk space set aside so that the broker can restart even if the disk is full.
    pub(super) fn reserve(&self) -> &StartupReserve {
        &self.reserve
    }

    /// Returns the signal that fires when appends become blocked, because a disk has filled up or the shard is
    /// stopping. Tasks that are waiting to append listen to it, so that they can fail instead of waiting on.
    pub(in crate::shard) fn appends_blocked(&self) -> &Notify {
        &self.notify
    }

    /// Returns true if the shard accepts appends: the journal's disk is neither full nor failed, and the shard is not
    /// stopping.
    pub(in crate::shard) fn accepts_appends(&self) -> bool {
        !self.is_full_or_failed() && !self.context.stopping.get()
    }

    /// Returns true if the journal's disk is full, or a disk has failed.
    pub(in crate::shard) fn is_full_or_failed(&self) -> bool {
        self.disk_full.get() || self.context.failure.is_set()
    }

    /// Returns true if the broker may append its internal records, such as committed offsets.
    ///
    /// Unlike produced records, these are accepted even on a full disk, since the write-ahead journal's files are
    /// preallocated. Both of these must then hold:
    ///
    /// - The disk space reserved for a restart is still sufficient.
    /// - Records not yet written to segments use less than twice their normal memory limit. The extra allowance is
    ///   needed because producers may have used up the normal one.
    ///
    /// On a full disk, the call also lets housekeeping know that such records need space.
    pub(in crate::shard) fn accepts_internal_appends(&self) -> bool {
        let is_running = !self.context.failure.is_set() && !self.context.stopping.get();
        self.has_internal_demand.set(self.disk_full.get());
        is_running && (!self.disk_full.get() || self.fits_internal_records())
    }

    fn fits_internal_records(&self) -> bool {
        self.has_space_to_restart() && self.store.tails.undrained() < 2 * self.store.tails.undrained_limit()
    }

    /// Reduces the startup reserve if internal records are about to be rejected on a full disk, on any shard. Keeps a
    /// reduced reserve in step with the journal's contents. [`DiskHealth::ensure_startup_reserve`] applies the change.
    ///
    /// Returns true if drained records should be checkpointed at once, because that lets the reserve shrink.
    pub(super) async fn adjust_reserve(&self) -> bool {
        // The space that one shard releases may be too little for it, and another shard may have used that space.
        let released = self.publish_released_bytes();
        let is_needed_by_others = !self.reserve.is_reduced() && released > 0 && self.is_short_of(released).await;
        let is_short = || !self.context.journal.has_spare_file() || !self.fits_internal_records();
        let is_needed = self.reserve.is_reduced() || self.has_internal_demand.take() && is_short();
        // A batch with a file of its own needs more space at startup than the limits express.
        if !(self.disk_full.get() && is_needed || is_needed_by_others) || self.context.journal.has_full_large_file() {
            return false;
        }
        self.reduce_reserve();
        true
    }

    /// Lets the startup reserve cover only the batches that a startup would copy now, and a margin for internal
    /// records. Producers are rejected until the reserve has its normal size again.
    pub fn reduce_reserve(&self) {
        let file_bytes = self.context.journal.file_bytes();
        self.reserve.reduce_to(2 * self.bytes_to_replay() + file_bytes / 4, file_bytes);
        self.publish_released_bytes();
        if self.reserve.is_reduced() {
            self.mark_disk_full("the space reserved for the next startup is needed for internal topics");
        }
    }

    /// Returns an upper limit on the bytes of batches that a startup would have to copy now.
    fn bytes_to_replay(&self) -> u64 {
        let total = self.store.tails.undrained_total();
        (total.bytes() + total.direct() + total.uncheckpointed()) as u64
    }

    /// Returns the bytes by which all shards have reduced their startup reserves on this journal's disk.
    fn publish_released_bytes(&self) -> u64 {
        let own = self.reserve.released_bytes(self.context.journal.file_bytes());
        self.context.node_events.set_released_reserve(self.store.journal_disk.data_dir, self.context.number, own)
    }

    /// Returns true unless the journal's disk is known to have `bytes` free beyond its normal margin.
    async fn is_short_of(&self, bytes: u64) -> bool {
        let space = self.context.io.disk_space(&self.store.journal_disk.dir).await;
        !space.is_ok_and(|space| space.bytes_available >= bytes + disk_full_threshold(space.bytes))
    }

    /// Ends a reduction of the startup reserve if the disk would keep its normal margin after all shards have done so.
    /// One shard would otherwise take the space that the others have released. Returns false if the reserve stays reduced.
    async fn try_end_reduction(&self) -> bool {
        if self.reserve.is_reduced() && !self.is_short_of(self.publish_released_bytes()).await {
            self.reserve.end_reduction();
            self.publish_released_bytes();
        }
        !self.reserve.is_reduced()
    }

    /// Handles the result of a background disk operation:
    /// - If it ran out of disk space, file descriptors or memory, pauses before the caller retries. Produce requests
    ///   are rejected while the disk is full.
    /// - Any other error stops the shard permanently.
    /// - On success, a disk marked as full is marked as usable again if it has enough space.
    pub(super) async fn handle_io_error(&self, operation: &str, result: io::Result<()>) {
        let Err(error) = result else {
            if self.disk_full.get()
                && self.try_end_reduction().await
                && self.ensure_startup_reserve().await
                && self.has_space_to_drain().await
                && !self.reserve.is_reduced()
            {
                self.mark_disk_usable();
            }
            return;
        };
        if planted!(EmfileIsDiskFailure) && DiskFault::classify(&error) == DiskFault::Exhausted(Exhausted::Descriptors)
        {
            return self.context.failure.set(format!("{operation}: {error}"));
        }
        match DiskFault::classify(&error) {
            DiskFault::Exhausted(exhausted) => self.back_off(exhausted, &error).await,
            _ => self.context.failure.set(format!("{operation} failed: {error}")),
        }
    }

    /// Sets aside the disk space that the broker needs to restart. If the space is not available, marks the disk full
    /// and returns false, because further writes could make a restart impossible. Other errors are only logged.
    pub fn ensure_startup_reserve(&self) -> LocalFuture<'_, bool> {
        Box::pin(async move {
            self.reserve.expect_journal_files(self.context.journal.file_bytes());
            let Err(error) = self.reserve.replenish().await else { return true };
            if DiskFault::exhausted(&error) == Some(Exhausted::Space) {
                self.mark_disk_full(&format!("cannot reserve disk space for the next startup: {error}"));
                return false;
            }
            if self.claim_warning(NodeWarning::SpaceNotReserved) {
                tracing::error!(
                    "cannot reserve disk space for the next startup ({error}). The broker keeps running, but log \
                 recovery at startup needs free space, so a restart on a full disk may fail. If the disk fills \
                 up, free some space before restarting"
                );
            }
            true
        })
    }

    /// Lets the journal switch to larger files, if it has requested that and the disk has space. The space for the next
    /// startup is reserved first, because a larger journal gives the startup more to copy.
    pub(super) async fn grow_journal(&self) {
        let journal = &self.context.journal;
        let Some(request) = journal.growth_request() else { return };
        let space = self.context.io.disk_space(&self.store.journal_disk.dir).await;
        let allowed = |bytes| self.max_disk.map_or(u64::MAX, |limit| limit.bytes_on(bytes));
        let free_bytes = space.map_or(u64::MAX, |space| space.bytes_available.min(allowed(space.bytes)));
        let file_bytes = request.affordable(free_bytes, self.context.shards);
        if file_bytes > journal.file_bytes() && !self.reserve.is_reduced() && self.is_within_max_disk(file_bytes) {
            self.reserve.expect_journal_files(file_bytes);
            if self.reserve.replenish().await.is_ok() {
                return journal.grow(file_bytes);
            }
            // Give back the part that was allocated.
            self.ensure_startup_reserve().await;
        }
        journal.deny_growth();
    }

    /// Returns true if the journals of all shards could grow to files of `file_bytes` without making `--max-disk` delete
    /// a record.
    fn is_within_max_disk(&self, file_bytes: u64) -> bool {
        let limited_dir = match self.max_disk {
            Some(MaxDisk::Bytes(_)) => Some(0),
            _ => self.store.journal_disk.data_dir,
        };
        let size = |file_bytes: u64| file_bytes * JOURNAL_FILES as u64 + self.reserve.normal_bytes(file_bytes);
        let growth = (size(file_bytes) - size(self.context.journal.file_bytes())) * self.context.shards as u64;
        limited_dir.is_none_or(|number| growth <= self.store.data_dirs.space_without_deletion(number))
    }

    /// Reserves inodes, so that the next startup can create its files even if the filesystem has run out. Called at the
    /// end of this startup.
    pub fn reserve_startup_files(&self) -> LocalFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.reserve.reserve_inodes().await
                && self.claim_warning(NodeWarning::InodesNotReserved)
            {
                tracing::error!(
                    "cannot reserve inodes for the next startup ({error}). The broker keeps running, but must \
                 create files at startup, so a restart without free inodes may fail. If `df -i` shows no free \
                 inodes, remove some files before restarting"
                );
            }
        })
    }

    /// Returns true if the disk space set aside for startup would suffice for a restart now.
    ///
    /// At startup, records that exist only in the write-ahead journal are copied into new journal files. The estimate
    /// allows twice their size, because large batches can leave each file half empty.
    fn has_space_to_restart(&self) -> bool {
        let undrained = match self.reserve.is_reduced() {
            true => self.bytes_to_replay(),
            false => self.store.tails.undrained_total().bytes() as u64,
        };
        self.reserve.held() >= startup_bytes(2 * undrained, self.context.journal.file_bytes())
    }

    /// Returns true if the disk has too little space for the journal files that all cores together must write at the
    /// next startup.
    pub async fn is_startup_space_low(&self) -> io::Result<bool> {
        self.reserve.is_scarce(self.context.shards).await
    }

    /// Returns true if the disk has enough space and inodes to drain the write-ahead journal, that is, to copy all its
    /// pending records to their segment files. Only the journal's own disk is checked.
    async fn has_space_to_drain(&self) -> bool {
        let space = self.context.io.disk_space(&self.store.journal_disk.dir).await;
        let needed = self.store.journal_disk.data_dir.map_or(0, |_| self.store.tails.undrained_total().waiting());
        space.is_ok_and(|space| space.bytes_available > needed as u64 && space.files_available >= MIN_FREE_INODES)
    }

    fn claim_warning(&self, warning: NodeWarning) -> bool {
        self.context.node_events.claim_warning(warning, self.context.io.now())
    }

    fn mark_disk_usable(&self) {
        if self.disk_full.replace(false) && self.context.node_events.on_disk_usable(self.store.journal_disk.data_dir) {
            let journal_dir = self.store.journal_disk.dir.display();
            tracing::info!(%journal_dir, "disk space is available again; accepting produce requests");
        }
    }

    fn mark_disk_full(&self, reason: &str) {
        if self.disk_full.replace(true) {
            return;
        }
        self.notify.notify();
        if self.context.node_events.on_disk_full(self.store.journal_disk.data_dir) {
            let journal = self.store.journal_disk.dir.display();
            tracing::error!(
                "the disk is full ({reason}); rejecting produce requests to the partitions whose journal \
                 (write-ahead log) is in directory {journal}. Free some space on that disk to resume"
            );
        }
    }

    /// Sleeps before the caller retries a write that ran out of disk space, file descriptors or memory. Logs the
    /// shortage, and marks the disk as full if space ran out. The unwritten records stay safe in the write-ahead
    /// journal.
    async fn back_off(&self, exhausted: Exhausted, error: &io::Error) {
        if exhausted == Exhausted::Space {
            self.mark_disk_full(&error.to_string());
        } else if self.claim_warning(NodeWarning::ResourceExhausted) {
            tracing::error!(
                "out of {exhausted} ({error}), so segment files cannot be written; records stay in the journal \
                 (write-ahead log) and the write will be retried"
            );
        }
        self.context.io.sleep(if exhausted == Exhausted::Space { RETRY_DELAY } else { SHORT_RETRY_DELAY }).await;
    }

    /// Handles the result of writing a log's segment. If the error is confined to that log's files, only that log stops
    /// accepting batches, and the write is retried later. Other errors are returned.
    pub(super) fn handle_log_io_error(&self, log: &SharedLog, result: io::Result<()>) -> io::Result<()> {
        // A full disk that does not hold the journal affects only the logs stored on it.
        let shared = self.store.journal_disk.data_dir.map(|number| self.store.data_dirs.path(number));
        let is_elsewhere = shared.is_none_or(|dir| !log.borrow().dir().starts_with(dir));
        let is_own = |error| match DiskFault::classify(error) {
            DiskFault::File | DiskFault::Unknown => true,
            DiskFault::Exhausted(exhausted) => is_elsewhere && exhausted == Exhausted::Space,
            DiskFault::Flush => false,
        };
        let mut broken = result.as_ref().is_err_and(is_own);
        if planted!(BadFileIsDiskFailure) {
            broken = false;
        }
        if log.borrow_mut().set_broken(broken) {
            let partition = log.borrow().name.clone();
            match &result {
                Err(error) => {
                    tracing::error!(
                        %partition,
                        "cannot write to the partition's segment ({error}); rejecting produce requests to this \
                         partition until a retry succeeds"
                    )
                }
                Ok(()) => {
                    tracing::info!(%partition, "the partition's segment is writable again; accepting produce requests")
                }
            }
        }
        if broken { Ok(()) } else { self.fail_if_fatal("writing records to a segment file", result) }
    }

    /// Signals a disk failure, which stops the shard, if `result` is any error other than resource exhaustion. Returns
    /// `result` unchanged.
    ///
    /// This lets one of several concurrent disk operations report its failure at once, even if the others hang.
    pub(super) fn fail_if_fatal<T>(&self, operation: &str, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && !matches!(DiskFault::classify(error), DiskFault::Exhausted(_))
        {
            self.context.failure.set(format!("{operation} failed: {error}"));
        }
        result
    }
}
