//! Background work after records are acknowledged: writing checkpoints, recycling journal files, deleting old segment
//! files, and the drains that cannot wait for the [drainer](super::drainer).
//!
//! The order is essential for crash safety: drain, flush, checkpoint, and only then reuse journal files. A full disk is
//! not fatal: records stay in the journal, produce requests are rejected, and the work is retried.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::buffer::trim_pool;
use engine_runtime::io::fault::{DiskFault, Exhausted};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, LocalFuture, TIME_SLICE, YieldBudget};
use engine_runtime::limits::{
    COPY_FORWARD_BYTES, DRAIN_BYTES, FILE_CHECK_INTERVAL, JOURNAL_FILES, MAX_FORWARD_COPIES,
    MAX_IDLE_DRAINS_PER_CHECKPOINT, POOL_TRIM_INTERVAL, PRODUCER_EXPIRY_BATCH,
};
use futures_lite::future::or;

use super::dirty_logs::DirtyLogs;
use super::disk_errors::{DiskHealth, RETRY_DELAY};
use super::drainer::Drainer;
use super::journal_bypass::JournalBypass;
use super::removal::Removal;
use super::{LogStore, watermarks};
use crate::log::maintenance::prune;
use crate::log::maintenance::retention;
use crate::log::partition::activity::Activity;
use crate::log::partition::{SharedLog, drain};
use crate::log::recovery::checkpoint::{Checkpoint, ReplayStart};
use crate::log::recovery::log_checkpoint::LogCheckpoint;
use crate::log::{Log, PartitionId};
use crate::shard::context::{ShardContext, logs};

/// Maximum time spent deleting old segment files in one go. The same task also writes records from the journal to
/// segments, so the journal fills up during this time.
const REMOVAL_TIME_SLICE: Duration = Duration::from_millis(50);
/// How long a change that the journal does not record, and that no response waits for, may wait for a checkpoint.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(2);
/// Each changed high watermark postpones the saving of later changes by this time, which limits their share of the
/// checkpoints to a thousand logs per second.
const DELAY_PER_WATERMARK: Duration = Duration::from_millis(1);

/// Writes records from the journal to their segments, writes checkpoints, and releases the files that a checkpoint
/// makes obsolete.
pub struct Housekeeper {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    journal_bypass: Rc<JournalBypass>,
    removal: Rc<Removal>,
    drainer: Rc<Drainer>,
    /// The sequence number of the journal file that was current when the last checkpoint began.
    checkpointed_file: Cell<u64>,
    /// The sequence number of the journal file of the last durable commit group.
    committed_file: Cell<u64>,
    /// True while the housekeeping task is writing segments, writing a checkpoint or deleting files.
    is_busy: Cell<bool>,
    /// The files to which recovery checkpoints are written. The writing task takes them out of this field, so it is
    /// `None` during a write.
    checkpoint: RefCell<Option<Checkpoint>>,
    /// The total number of bytes written to the journal (write-ahead log) as of the start of the last checkpoint. Used
    /// to measure how much has been written since, and so when the next checkpoint is due.
    checkpointed: Cell<u64>,
    /// Sequence number of the last checkpoint started. `last_durable` and `last_requested` use the same numbering.
    last_started: Cell<u64>,
    last_durable: Cell<u64>,
    last_requested: Cell<u64>,
    /// When a checkpoint is due because of [`Housekeeper::checkpoint_soon`].
    due_at: Cell<Option<Instant>>,
    /// Sequence number of the journal file at which crash recovery would start, according to the last checkpoint.
    /// Earlier files are no longer needed and may have been overwritten.
    replay_from: Cell<u64>,
    /// A checkpoint is forced after this many bytes are written to the journal. This limits memory use in crash
    /// recovery, which loads everything written since the last checkpoint.
    max_replay_bytes: u64,
    /// Logs with obsolete files (expired segments, or segments replaced by compaction), which can be deleted after the
    /// next checkpoint.
    outdated: RefCell<Vec<SharedLog>>,
    /// Logs whose obsolete files are being deleted right now.
    deleting: RefCell<Vec<SharedLog>>,
    /// When to next retry writing to the logs whose segment files were unwritable.
    broken_retry_at: Cell<Instant>,
}

impl Housekeeper {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        journal_bypass: &Rc<JournalBypass>,
        removal: &Rc<Removal>,
        checkpoint: Checkpoint,
        max_replay_bytes: u64,
    ) -> Housekeeper {
        Housekeeper {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            journal_bypass: journal_bypass.clone(),
            removal: removal.clone(),
            drainer: Rc::new(Drainer::new(context, store, health)),
            checkpointed_file: Cell::default(),
            committed_file: Cell::default(),
            is_busy: Cell::default(),
            checkpoint: RefCell::new(Some(checkpoint)),
            checkpointed: Cell::default(),
            last_started: Cell::default(),
            last_durable: Cell::default(),
            last_requested: Cell::default(),
            due_at: Cell::default(),
            replay_from: Cell::default(),
            max_replay_bytes,
            outdated: RefCell::default(),
            deleting: RefCell::default(),
            broken_retry_at: Cell::default(),
        }
    }

    /// Wakes the background task that writes segments and checkpoints, without waiting for its timer.
    pub(in crate::shard) fn wake(&self) {
        self.store.housekeeping_due.notify();
    }

    /// Schedules the drain of `log`, which has new batches that are only in the journal.
    pub(in crate::shard) fn schedule_drain(&self, log: &mut Log) {
        self.drainer.schedule(log);
    }

    /// Starts the work that a durable commit group in journal file `file_sequence` has made due.
    pub(in crate::shard) fn on_commit_group(&self, file_sequence: u64) {
        self.drainer.start_due();
        let is_new_file = self.committed_file.replace(file_sequence) != file_sequence;
        // The end of a drain asks for further work by itself.
        let is_short =
            || self.must_drain_for_memory() && !self.drainer.is_draining() || self.needs_checkpoint_for_memory();
        if is_new_file || !self.is_busy.get() && (is_short() || self.needs_checkpoint_for_restart()) {
            self.wake();
        }
    }

    /// True while segments or a checkpoint are being written, or files are being deleted.
    pub(in crate::shard) fn is_busy(&self) -> bool {
        self.is_busy.get() || !self.drainer.is_idle()
    }

    /// Returns true if crash recovery would load too much, or if oversized batches only wait for a checkpoint.
    pub(in crate::shard) fn needs_checkpoint_for_memory(&self) -> bool {
        let journal = &self.context.journal;
        let max_bytes = self.max_replay_bytes.min(self.store.tails.left_by_allowance() as u64 / 2);
        journal.written_bytes() - self.checkpointed.get() > max_bytes || !journal.arena().unused_oversized().is_empty()
    }

    /// Schedules the obsolete files of `logs` for deletion after the next checkpoint.
    pub(in crate::shard) fn schedule_pruning(&self, logs: impl IntoIterator<Item = SharedLog>) {
        self.outdated.borrow_mut().extend(logs);
    }

    /// The housekeeping task. Runs a round twice a second and after every journal file, until the shard fails or stops.
    pub(in crate::shard) async fn run_housekeeping(self: &Rc<Self>) {
        self.drainer.start();
        if self.context.is_clustered {
            let restore = watermarks::restore_stable_offsets(self.context.clone(), self.store.clone());
            self.context.io.spawn(Class::Background, restore);
        }
        let mut next_watermarks = self.context.io.now();
        let (mut next_expiration, mut next_trim, mut next_file_check) =
            (self.context.io.now(), self.context.io.now(), self.context.io.now());
        loop {
            let (seen, began) = (self.store.housekeeping_due.generation(), self.context.io.now());
            // Keep running during shutdown while bypass writes are in flight: they may be waiting for journal space.
            if self.context.failure.is_set() || self.context.stopping.get() && self.journal_bypass.is_idle() {
                return;
            }
            if self.context.io.now() >= next_file_check {
                next_file_check = self.context.io.now() + FILE_CHECK_INTERVAL;
                self.check_journal_exists();
            }
            self.is_busy.set(true);
            if self.context.io.now() >= next_expiration {
                next_expiration = self.context.io.now() + self.expire_producers();
            }
            if self.context.io.now() >= next_watermarks {
                next_watermarks = self.context.io.now() + self.save_watermarks_soon().await;
            }
            let is_short_of_space = self.health.adjust_reserve().await;
            // Do not drain unless the startup reserve is secured, or the drain could use the disk space that the next
            // startup needs.
            let has_reserve = !self.health.is_disk_full() && !self.health.reserve().needs_growth();
            let has_space = has_reserve || self.health.ensure_startup_reserve().await;
            let busy = self.store.dirty_logs.busy();
            if has_space {
                self.health.grow_journal().await;
                self.drain_awaited(&busy).await;
                self.drain_for_memory().await;
            } else {
                self.context.io.sleep(RETRY_DELAY).await;
            }
            let old = self.forget_old_segments_of(busy);
            self.outdated.borrow_mut().extend(old);
            let is_journal_filling =
                self.must_empty_journal() || self.has_old_files() || self.needs_checkpoint_for_restart();
            let can_delete =
                self.outdated.borrow().iter().any(|log| !log.borrow().activities.is_running(Activity::Compact));
            let is_requested = self.last_durable.get() < self.last_requested.get();
            let frees_space =
                can_delete || is_short_of_space && self.store.tails.undrained_total().uncheckpointed() > 0;
            let is_due = self.due_at.get().is_some_and(|due_at| due_at <= began);
            if ((is_journal_filling || is_due) && has_space || frees_space || is_requested)
                && self.try_checkpoint(frees_space).await
            {
                // Give deletion as much time as the drains took, so that it keeps up with file creation.
                self.remove_outdated(self.context.io.now().since(began).max(REMOVAL_TIME_SLICE)).await;
            }
            self.is_busy.set(false);
            self.store.drained.notify();
            self.release_unused_memory(&mut next_trim).await;
            self.context.io.timeout(Duration::from_millis(500), self.store.housekeeping_due.notified_since(seen)).await;
        }
    }

    fn needs_checkpoint_for_restart(&self) -> bool {
        self.journal_bypass.needs_checkpoint() || self.drainer.needs_checkpoint()
    }

    /// Returns true if a checkpoint must release all full journal files, whether or not their logs are due.
    fn must_empty_journal(&self) -> bool {
        let journal = &self.context.journal;
        journal.has_full_large_file() || journal.must_reuse_file() || self.needs_checkpoint_for_memory()
    }

    /// Returns true if a checkpoint should try to release journal files: after every second file, and for as long as the
    /// journal has files from before the drain window.
    fn has_old_files(&self) -> bool {
        let journal = &self.context.journal;
        let is_due = journal.current_file_sequence() >= self.checkpointed_file.get() + 2;
        let files = journal.files_in_use();
        files > JOURNAL_FILES / 4 && (is_due || files as u64 > self.drainer.kept_files() + 1)
    }

    /// Fails the shard if its journal or checkpoint files were deleted. Writes to an unlinked file still succeed, but
    /// the data would be lost when the process exits.
    fn check_journal_exists(&self) {
        let exists =
            self.context.journal.files_exist() && self.checkpoint.borrow().as_ref().is_none_or(Checkpoint::files_exist);
        if !exists {
            self.context.failure.set("journal files were deleted while the broker was running".to_owned());
        }
    }

    /// Expires producers that have been idle for `producer.id.expiration.ms`. Returns the delay until the next check.
    fn expire_producers(&self) -> Duration {
        let image = self.context.image();
        let values = image.broker_values(&self.context.settings);
        let duration = |name| Duration::from_millis(u64::try_from(values.number(name)).unwrap_or(u64::MAX));
        let expiration = duration("producer.id.expiration.ms");
        match self.store.producers.expire_idle(expiration, PRODUCER_EXPIRY_BATCH) {
            true => Duration::ZERO,
            false => duration("producer.id.expiration.check.interval.ms").min(expiration / 8),
        }
    }

    /// Tries to write a checkpoint and returns true on success.
    ///
    /// Set `frees_space` if the checkpoint will allow old segments to be deleted or the startup reserve to shrink. On a
    /// full disk, such a checkpoint may use the space that is otherwise reserved for restarting the broker.
    async fn try_checkpoint(self: &Rc<Self>, frees_space: bool) -> bool {
        let made = self.make_checkpoint(frees_space).await;
        let is_made = made.is_ok();
        if !is_made {
            self.journal_bypass.back_off();
        }
        match made {
            Ok(drained) => {
                self.health.handle_io_error("writing records from the journal to a segment file", drained).await
            }
            Err(error) => self.health.handle_io_error("writing a recovery checkpoint to disk", Err(error)).await,
        }
        is_made
    }

    /// Has the log's current state saved by a checkpoint within a few seconds.
    pub(in crate::shard) fn checkpoint_soon(&self, log: &SharedLog) {
        log.borrow_mut().mark_changed();
        self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        self.schedule_checkpoint();
    }

    fn schedule_checkpoint(&self) {
        self.due_at.set(self.due_at.get().or_else(|| Some(self.context.io.now() + CHECKPOINT_DELAY)));
    }

    /// Has the changed high watermarks saved by a checkpoint within a few seconds. Returns the delay until the next call.
    async fn save_watermarks_soon(&self) -> Duration {
        let count = watermarks::mark_unsaved(&self.context, &self.store).await;
        if count > 0 {
            self.schedule_checkpoint();
        }
        DELAY_PER_WATERMARK * count as u32
    }

    /// Requests a checkpoint and waits until one that includes the log's current state is durable. The log's obsolete
    /// files are deleted afterwards.
    pub(in crate::shard) async fn wait_for_checkpoint(&self, log: &SharedLog) -> io::Result<()> {
        let target = self.last_started.get() + 1;
        self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        self.last_requested.set(target);
        self.outdated.borrow_mut().push(log.clone());
        self.store.housekeeping_due.notify();
        let written = self.store.drained.wait_until(|| (self.last_durable.get() >= target).then_some(Ok(())));
        futures_lite::future::or(written, async { Err(io::Error::other(self.context.failure.wait().await)) }).await
    }

    /// Removes from each log's in-memory segment list the segments below its start offset, without deleting their
    /// files. Returns the logs that had such segments.
    pub(in crate::shard) fn forget_old_segments(&self) -> Vec<SharedLog> {
        self.forget_old_segments_of(self.store.dirty_logs.busy())
    }

    fn forget_old_segments_of(&self, mut logs: Vec<SharedLog>) -> Vec<SharedLog> {
        logs.retain(|log| {
            let mut state = log.borrow_mut();
            // The segment list must not change while compaction is working on it.
            let bytes = if state.activities.is_running(Activity::Compact) { None } else { state.drop_old_segments() };
            let Some(bytes) = bytes else { return false };
            // Mark the log dirty again: the last checkpoint may have seen no change in it because its files were being
            // deleted at the time.
            self.store.dirty_logs.mark_dirty(log, &mut state);
            self.context.io.stats().housekeeping.deleted_bytes.add(bytes);
            true
        });
        logs
    }

    /// Returns the logs that may have obsolete segment files still waiting to be deleted.
    pub(super) fn deleting(&self) -> BTreeMap<PartitionId, SharedLog> {
        let (outdated, deleting) = (self.outdated.borrow(), self.deleting.borrow());
        outdated.iter().chain(deleting.iter()).map(|log| (log.borrow().id, log.clone())).collect()
    }

    /// Deletes the segment files that are no longer needed since the last checkpoint. Stops after `time_slice`; the
    /// next call deletes the rest. Each deletion flushes directories, which is slow on a busy disk, so the files of
    /// many logs are deleted concurrently.
    async fn remove_outdated(self: &Rc<Self>, time_slice: Duration) {
        let (mut deleting, until) = (self.outdated.take(), self.context.io.now() + time_slice);
        let mut seen = BTreeSet::new();
        deleting.retain(|log| seen.insert(Rc::as_ptr(log)));
        assert!(self.deleting.borrow().is_empty(), "two rounds of file deletion must not overlap");
        self.deleting.replace(deleting.clone());
        let remove = |this: Rc<Self>, log: SharedLog| async move {
            let is_done = this.context.io.now() < until && this.remove_unknown_files(&log, until).await;
            Ok((!is_done).then_some(log))
        };
        let unfinished = self.for_each_log(deleting, self.store.descriptors.flushes, remove).await;
        self.outdated.borrow_mut().extend(unfinished.expect("no removal returns an error").into_iter().flatten());
        self.deleting.take();
        if self.context.io.now() >= until {
            self.store.housekeeping_due.notify();
        }
    }

    /// Deletes the files of segments that are no longer part of the log. Stops after a short time limit and leaves any
    /// remaining files to the background housekeeping task.
    pub(in crate::shard) async fn prune(&self, log: &SharedLog) {
        if !self.remove_unknown_files(log, self.context.io.now() + REMOVAL_TIME_SLICE).await {
            self.outdated.borrow_mut().push(log.clone());
        }
    }

    /// Deletes the files of segments that are no longer part of the log. Returns false if they cannot be deleted yet,
    /// or if some remain at `until`. A failed deletion only wastes space, and is retried after the next restart.
    async fn remove_unknown_files(&self, log: &SharedLog, until: Instant) -> bool {
        self.store.open_segments.invalidate(log.borrow().id);
        let bytes = log.borrow().disk_account.unremoved_bytes();
        let removed =
            prune::remove_orphan_files(&self.context.io, &self.store.trash, log, &self.store.open_files, until).await;
        if !matches!(removed, Ok(false)) {
            log.borrow_mut().disk_account.on_pruned(bytes);
        }
        // Pruning may have changed the log's state by discarding the remains of a truncation.
        if log.borrow().needs_checkpoint() {
            self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        }
        self.store.drained.notify();
        removed.unwrap_or_else(|error| {
            tracing::warn!(
                partition = %log.borrow().name,
                "failed to delete old segment files ({error}); will retry after the next restart"
            );
            true
        })
    }

    /// Deletes obsolete segment files that the broker had not yet deleted when it last stopped.
    pub(in crate::shard) async fn remove_leftovers(self: Rc<Self>) {
        let yield_budget = YieldBudget::new(&self.context.io);
        let all = logs(&self.context.partitions.borrow());
        for log in all {
            if self.context.is_shutting_down() {
                return;
            }
            // Yield for every log: listing a directory blocks the core, and the disk may be slow.
            yield_budget.spend(TIME_SLICE).await;
            self.prune(&log).await;
        }
    }

    /// Drains those of the `busy` logs for which other work waits, and passes the large ones to the drainer. Each of
    /// these waits for a drain:
    ///
    /// - An upload of the log's active segment.
    /// - A log whose segments were unwritable, and the end of a full disk.
    /// - New transactions, if the memory for their state is used up. A transaction holds that memory until its marker is
    ///   in a segment.
    async fn drain_awaited(self: &Rc<Self>, busy: &[SharedLog]) {
        let is_retry_due = self.is_broken_retry_due();
        let is_pinned_limit_reached = self.store.producers.is_pinned_limit_reached();
        let yield_budget = YieldBudget::new(&self.context.io);
        let mut awaited = Vec::new();
        for shared in busy {
            yield_budget.spend(1).await;
            let mut log = shared.borrow_mut();
            let is_large = log.undrained_bytes() >= DRAIN_BYTES;
            let is_awaited = is_large && self.health.is_disk_full()
                || is_pinned_limit_reached && log.has_undrained_markers()
                || log.tiers().is_drain_due_for_upload();
            let needs_drain = if log.is_broken() { is_retry_due } else { is_awaited };
            if needs_drain {
                awaited.push(shared.clone());
            } else if is_large {
                self.drainer.schedule(&mut log);
            }
        }
        self.drainer.start_due();
        let result = self.drain_all(awaited).await;
        self.health.handle_io_error("writing records from the journal to a segment file", result).await;
    }

    /// Writes records from the journal to their segments if they have waited longer than the segment roll time.
    /// Compaction and retention work only on segments, so they would otherwise miss these records.
    pub(in crate::shard) async fn drain_overdue(self: &Rc<Self>) {
        let now_s = self.context.io.wall_clock_s();
        let is_overdue = |log: &SharedLog| retention::is_drain_overdue(&log.borrow(), now_s);
        let overdue: Vec<SharedLog> = self.store.dirty_logs.busy().into_iter().filter(is_overdue).collect();
        if !overdue.is_empty() && !self.health.is_disk_full() {
            let result = self.drain_all(overdue).await;
            // A shutdown may be waiting for this drain after the housekeeping task has exited.
            self.store.drained.notify();
            self.health.handle_io_error("writing records from the journal to a segment file", result).await;
        }
    }

    /// Returns true if memory is short, and the drainer will not free it by itself.
    fn must_drain_for_memory(&self) -> bool {
        self.store.tails.is_short_of_memory() && (self.drainer.needs_work() || !self.drainer.has_space())
    }

    /// Frees memory by writing records to their segments, starting with the logs that have the largest backlog. Records
    /// stay in memory until they are in a segment. Does nothing unless they use too much memory.
    async fn drain_for_memory(self: &Rc<Self>) {
        if !self.must_drain_for_memory() {
            return;
        }
        let mut all = self.store.dirty_logs.busy();
        all.retain(|log| !log.borrow().is_broken() && log.borrow().undrained_bytes() > 0);
        all.sort_by_cached_key(|log| std::cmp::Reverse(log.borrow().undrained_bytes()));
        let mut left = self.store.tails.undrained_total().waiting();
        let few = all.iter().take_while(|log| {
            let is_needed = left > self.store.tails.drain_threshold() / 4 * 3;
            left = left.saturating_sub(log.borrow().undrained_bytes());
            is_needed
        });
        let few = few.count();
        all.truncate(few);
        if self.drainer.has_space() {
            // A log in the bypass drains itself, and the drainer would only ask for further work.
            all.retain(|log| !log.borrow().bypass.is_active());
            return self.drainer.drain_early(&all);
        }
        let result = self.drain_all(all).await;
        self.health.handle_io_error("writing records from the journal to a segment file", result).await;
    }

    /// Frees memory that is no longer needed: state of removed partitions, cached batches over the cache limit, and
    /// pooled buffers.
    async fn release_unused_memory(&self, next_trim: &mut Instant) {
        if planted!(RemovedTopicKeepsTail) {
            self.removal.take_deletion_flag();
        }
        if self.removal.take_deletion_flag() {
            self.store.dirty_logs.remove_deleted();
            self.drainer.remove_deleted();
            self.store.tails.evict_removed_tails().await;
        }
        self.store.tails.evict_all().await;
        self.store.tails.release_expired_blocks().await;
        if self.context.io.now() >= *next_trim {
            *next_trim = self.context.io.now() + POOL_TRIM_INTERVAL;
            trim_pool();
        }
    }

    /// Returns true if it is time to retry writing to the segment files that were unwritable. If so, also sets the time
    /// of the next retry.
    fn is_broken_retry_due(&self) -> bool {
        let is_due = self.context.io.now() >= self.broken_retry_at.get();
        if is_due {
            self.broken_retry_at.set(self.context.io.now() + RETRY_DELAY);
        }
        is_due
    }

    /// Writes the given logs' records from the journal to their segments, a few logs at a time. Returns the first error
    /// that affects the whole shard. Errors that affect only one log's files are handled here.
    async fn drain_all(self: &Rc<Self>, list: Vec<SharedLog>) -> io::Result<()> {
        let drain = |this: Rc<Self>, log: SharedLog| async move { this.drainer.drain(&log, &|| 1.0).await };
        self.for_each_log(list, self.store.descriptors.drains, drain).await.map(drop)
    }

    /// Runs `work` on each log, at most `concurrency` at a time, and returns the results in list order. If any fails,
    /// returns the first error after all have finished.
    async fn for_each_log<T, F>(
        self: &Rc<Self>,
        list: Vec<SharedLog>,
        concurrency: usize,
        work: impl Fn(Rc<Self>, SharedLog) -> F,
    ) -> io::Result<Vec<T>>
    where
        T: 'static,
        F: Future<Output = io::Result<T>> + 'static,
    {
        let (ended, running) = (Notify::default(), Rc::new(Cell::new(0)));
        let results = Rc::new(RefCell::new(BTreeMap::new()));
        for (index, log) in list.into_iter().enumerate() {
            ended.wait_until(|| (running.get() < concurrency).then_some(())).await;
            running.set(running.get() + 1);
            let task = work(self.clone(), log);
            let (ended, running, results) = (ended.clone(), running.clone(), results.clone());
            self.context.io.spawn(Class::Background, async move {
                let result = task.await;
                results.borrow_mut().insert(index, result);
                running.set(running.get() - 1);
                ended.notify();
            });
        }
        ended.wait_until(|| (running.get() == 0).then_some(())).await;
        results.take().into_values().collect()
    }

    /// Returns the sequence number of the first journal file that the next checkpoint keeps, and the logs that have
    /// undrained batches before it.
    ///
    /// Within the drain window, a file is kept if releasing it would drain a log before that log is due, or copy many
    /// batches forward.
    async fn plan_release(&self) -> (u64, Vec<SharedLog>) {
        let current = self.context.journal.current_file_sequence();
        self.checkpointed_file.set(current);
        let yield_budget = YieldBudget::new(&self.context.io);
        let mut behind = Vec::new();
        for log in self.store.dirty_logs.busy() {
            yield_budget.spend(1).await;
            let oldest = log.borrow().oldest_journal_file().filter(|oldest| *oldest < current);
            behind.extend(oldest.map(|oldest| (oldest, log)));
        }
        behind.sort_by_key(|(oldest, _)| *oldest);
        let mut copied = 0;
        let mut is_kept = |log: &Log| {
            copied += log.undrained_bytes() as u64;
            log.undrained_bytes() >= COPY_FORWARD_BYTES || copied > self.context.journal.file_bytes() / 8
        };
        let first_kept = behind.iter().find(|(_, log)| is_kept(&log.borrow())).map_or(current, |(oldest, _)| *oldest);
        // The copies of logs with unwritable segments need the files that the window would keep.
        let has_broken_logs = self.store.tails.undrained_total().broken() > 0;
        let may_keep = !self.must_empty_journal() && !self.health.is_disk_full() && !has_broken_logs;
        let target = first_kept.max(current.saturating_sub(if may_keep { self.drainer.kept_files() } else { 0 }));
        (target, behind.into_iter().filter(|(oldest, _)| *oldest < target).map(|(_, log)| log).collect())
    }

    /// Writes a checkpoint, so that old journal files can be reused. Records that exist only in those files are first
    /// written to segments or copied to the current journal file.
    ///
    /// If a full disk prevents the segment writes, the checkpoint is still written, because it allows old segments to
    /// be deleted.
    ///
    /// The outer result says whether the checkpoint succeeded, and the inner one whether the segment writes did.
    async fn make_checkpoint(self: &Rc<Self>, frees_space: bool) -> io::Result<io::Result<()>> {
        let (target, overdue) = self.plan_release().await;
        self.context.journal.reserve_for_copies(self.store.tails.undrained_total().broken());
        let mut forced_drains = 0;
        let mut is_copied = |log: &SharedLog| {
            let log = log.borrow();
            // A copy of an extent would come between the checkpoint and the extents that follow.
            let is_small = log.undrained_bytes() < COPY_FORWARD_BYTES && !log.bypass.is_active();
            let force_drain = is_small
                && log.forward_copies() >= MAX_FORWARD_COPIES
                && forced_drains < MAX_IDLE_DRAINS_PER_CHECKPOINT;
            forced_drains += usize::from(force_drain);
            log.is_broken() || is_small && !force_drain
        };
        let (small, large): (Vec<_>, Vec<_>) = overdue.into_iter().partition(|log| is_copied(log));
        let mut drained = self.drain_all(large).await;
        let rest = self.copy_forward(small, target).await;
        if drained.is_ok() {
            drained = self.drain_all(rest).await;
        }
        let drained = match drained {
            Err(error) if DiskFault::exhausted(&error) != Some(Exhausted::Space) => return Err(error),
            drained => drained,
        };
        if planted!(RecycleBeforeSegmentFlush) {
            self.context.journal.release_before(target);
        }
        let replay_from = self.oldest_needed_file().map_or(target, |oldest| oldest.min(target));
        let written = self.write_checkpoint(replay_from).await;
        let is_out_of_space =
            written.as_ref().is_err_and(|error| DiskFault::exhausted(error) == Some(Exhausted::Space));
        match is_out_of_space && frees_space && self.health.reserve().lend().await? {
            true => self.write_checkpoint(replay_from).await?,
            false => written?,
        }
        self.context.journal.release_before(replay_from);
        Ok(drained)
    }

    /// Returns the sequence number of the oldest journal file with data that is not yet in a segment, or `None` if
    /// there is no such file. This includes newly appended records and journal writes still in flight.
    fn oldest_needed_file(&self) -> Option<u64> {
        let logs = self.store.dirty_logs.busy();
        let needed = logs.iter().filter_map(|log| log.borrow().oldest_journal_file());
        needed.chain(self.context.journal.oldest_unapplied_file()).min()
    }

    /// Copies records from old journal files to the end of the journal, so that the old files can be reused. Files with
    /// a sequence number below `target` count as old. `small` lists the logs whose records to copy. Returns the logs
    /// whose records did not all fit.
    async fn copy_forward(&self, small: Vec<SharedLog>, target: u64) -> Vec<SharedLog> {
        let mut not_copied = Vec::new();
        // Copy at most one file's worth. Otherwise many slowly growing logs would be copied over and over.
        let mut left = self.context.journal.file_bytes() as usize;
        for log in small {
            let (chunks, truncations) = (log.borrow().chunks_before_file(target), log.borrow().truncation_count());
            let mut copied = true;
            for chunk in chunks {
                let is_too_much = chunk.bytes.len() > left && !log.borrow().is_broken();
                copied = copied && !is_too_much && self.has_space_to_copy(&log, chunk.bytes.len()).await;
                // Do not bring back records that were truncated in the meantime.
                if copied && log.borrow().truncation_count() == truncations {
                    log.borrow_mut().copy_forward(&self.context.journal, &chunk);
                    left = left.saturating_sub(chunk.bytes.len());
                }
            }
            if !copied {
                not_copied.push(log);
            }
        }
        // This planted bug can only show while journal writes are in flight.
        if planted!(SnapshotHoldsBatchPastEnd) {
            return not_copied;
        }
        self.context.journal.wait_until_flushed_or_failed(&self.context.failure).await;
        not_copied
    }

    /// Returns true if the journal (write-ahead log) has space for a copy of `len` bytes of the log's records, waiting
    /// briefly if needed. Records are copied from an old journal file to the current one so that the old file can be
    /// reused.
    ///
    /// If the log's segment is unwritable, waits longer and may use extra journal files. Copying is then the only way
    /// to free the old file and all later ones.
    async fn has_space_to_copy(&self, log: &SharedLog, len: usize) -> bool {
        let mut is_broken = log.borrow().is_broken();
        if planted!(UnwritablePartitionPinsJournal) {
            is_broken = false;
        }
        if !is_broken {
            let failed = async {
                self.context.failure.wait().await;
                false
            };
            return futures_lite::future::or(failed, self.context.journal.has_capacity_soon(len)).await;
        }
        self.context.io.timeout(RETRY_DELAY, self.context.journal.wait_for_copy_capacity(len)).await.is_some()
    }

    /// Flushes the segments written since the last checkpoint, then records their state in a new checkpoint.
    /// `replay_from` is the first journal file that crash recovery will need afterwards.
    pub fn write_checkpoint(self: &Rc<Self>, replay_from: u64) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let mut checkpoint =
                self.checkpoint.borrow_mut().take().expect("only one checkpoint may be written at a time");
            let began = self.context.io.now();
            let result = self.write_checkpoint_to(&mut checkpoint, replay_from).await;
            if result.is_ok() {
                self.context.io.stats().housekeeping.checkpoints.record(self.context.io.now().since(began));
                self.health.reserve().expect_checkpoint(checkpoint.snapshot_bytes());
            } else {
                // The logs may now consider state checkpointed that was never written. Make the next checkpoint a full
                // snapshot in new files.
                checkpoint.close_generation();
            }
            *self.checkpoint.borrow_mut() = Some(checkpoint);
            result
        })
    }

    async fn write_checkpoint_to(self: &Rc<Self>, checkpoint: &mut Checkpoint, replay_from: u64) -> io::Result<()> {
        assert!(
            replay_from >= self.replay_from.get(),
            "a checkpoint must not depend on a journal file that was already released"
        );
        // Evaluate this before any await. A journal file started in the meantime is replayed anyway, whereas recovery
        // would report an expected but missing file as data loss.
        let is_end = replay_from > self.context.journal.current_file_sequence();
        let all = checkpoint.needs_snapshot();
        self.due_at.set(None);
        self.journal_bypass.on_checkpoint_started();
        self.drainer.on_checkpoint_started();
        self.last_started.update(|last_started| last_started + 1);
        let written = self.context.journal.written_bytes();
        let covered_blocks = self.context.journal.arena().unused_oversized();
        let (removed, drained) = (self.removal.uncheckpointed(), self.store.tails.undrained_total().uncheckpointed());
        let changed = if all { logs(&self.context.partitions.borrow()) } else { self.store.dirty_logs.changed() };
        let (mut records, mut open) = (Vec::with_capacity(changed.len()), Vec::new());
        let yield_budget = YieldBudget::new(&self.context.io);
        for log in &changed {
            yield_budget.spend(1).await;
            assert!(
                !DirtyLogs::is_untracked(&log.borrow()),
                "{}: a changed log must be in the dirty set, or the next checkpoint would miss it",
                log.borrow().name
            );
            match drain::state_if_flushed(log, all) {
                Some(record) => records.push(record),
                None => open.push(log.clone()),
            }
        }
        let flush = |this: Rc<Self>, log| async move { this.flush(&log, all).await };
        records.extend(self.for_each_log(open, self.store.descriptors.flushes, flush).await?);
        // Another task's flush of one of these segments may have failed meanwhile. A flush that succeeds after a failed
        // one does not prove durability.
        let mut has_failed = self.context.failure.is_set();
        if planted!(CheckpointAfterFailedFlush) {
            has_failed = false;
        }
        if has_failed {
            return Err(io::Error::other("the disk has failed"));
        }
        let start = ReplayStart {
            journal: self.context.journal.id(),
            file_sequence: replay_from,
            last_sequence: self.context.journal.last_sequence(),
            is_end,
            clock_s: self.context.steady_clock.trusted_s(),
        };
        if all {
            checkpoint.write_snapshot(start, records.iter()).await?;
        } else {
            checkpoint.write_changes(start, records.iter(), &removed).await?;
        }
        self.removal.mark_checkpointed(removed.len());
        changed.iter().for_each(|log| log.borrow_mut().on_checkpoint());
        self.store.dirty_logs.on_checkpoint();
        self.journal_bypass.on_checkpoint();
        self.store.tails.undrained_total().on_checkpoint(drained);
        self.drainer.start_due();
        self.checkpointed.set(written);
        self.context.journal.arena().free_oversized(&covered_blocks);
        assert!(
            self.last_durable.get() < self.last_started.get(),
            "checkpoints must become durable in the order they began"
        );
        self.last_durable.set(self.last_started.get());
        self.replay_from.set(replay_from);
        Ok(())
    }

    async fn flush(&self, log: &SharedLog, whole: bool) -> io::Result<LogCheckpoint> {
        loop {
            let seen = self.store.drained.generation();
            let flushed = drain::flush(&self.context.io, log, whole).await;
            if let Some(record) =
                self.health.fail_if_fatal("flushing a segment file for a recovery checkpoint", flushed)?
            {
                self.store.drained.notify();
                return Ok(record);
            }
            self.store.drained.notified_since(seen).await;
        }
    }

    pub(in crate::shard) async fn stop_cleanly(self: &Rc<Self>) -> io::Result<()> {
        self.check_journal_exists();
        if self.context.failure.is_set() {
            return Err(io::Error::other("the disk has failed"));
        }
        assert!(
            self.context.stopping.get(),
            "appends must be stopped before shutdown writes the last records to segments"
        );
        let busy = self.store.dirty_logs.busy();
        for log in &busy {
            // Wait for any file deletion or truncation in progress. A truncation appends part of the log to the journal
            // again.
            let is_free = self.store.drained.wait_until(|| {
                (!log.borrow().activities.is_draining() && !log.borrow().activities.is_truncating()).then_some(())
            });
            futures_lite::future::or(is_free, async { drop(self.context.failure.wait().await) }).await;
        }
        self.drain_all(busy).await?;
        self.context.journal.wait_until_flushed_or_failed(&self.context.failure).await;
        if self.oldest_needed_file().is_some() {
            return Err(io::Error::other("some records could not be written from the journal to their segments"));
        }
        let close = |this: Rc<Self>, log: SharedLog| async move {
            // The last checkpoint may have index entries that are now written to their file.
            log.borrow_mut().mark_changed();
            this.store.dirty_logs.mark_dirty(&log, &mut log.borrow_mut());
            let closed = drain::close_unless_locked(&this.context.io, &log, &this.store.open_files).await;
            this.health.fail_if_fatal("flushing a segment file at shutdown", closed)
        };
        let open = logs(&self.context.partitions.borrow()).into_iter().filter(|log| log.borrow().has_open_segment());
        self.for_each_log(open.collect(), self.store.descriptors.flushes, close).await?;
        watermarks::mark_unsaved(&self.context, &self.store).await;
        self.write_checkpoint(self.context.journal.current_file_sequence() + 1).await
    }

    /// Waits until the journal (write-ahead log) has space for `len` bytes. Returns false on timeout or disk failure.
    ///
    /// It keeps waiting on a full disk, because the journal gains space by reusing its preallocated files.
    pub(in crate::shard) async fn wait_for_journal_space(&self, len: usize, deadline: Instant) -> bool {
        self.store.housekeeping_due.notify();
        let space = async {
            self.context.journal.wait_for_capacity(len).await;
            true
        };
        let failed = async {
            self.context.failure.wait().await;
            false
        };
        self.context.io.timeout_at(deadline, or(space, failed)).await.unwrap_or(false)
    }

    pub fn checkpoint_generation(&self) -> u64 {
        self.checkpoint.borrow().as_ref().map_or(0, Checkpoint::generation)
    }
}
