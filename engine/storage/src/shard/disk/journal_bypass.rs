//! Decides which logs bypass the journal and write their batches directly to their segments.
//!
//! A direct write halves the bytes written, but adds a flush before the acknowledgement. By default it is therefore used
//! only while [the journal's device](crate::log::journal::device) gains from it, and only for logs that have enough
//! data waiting to make the flush worthwhile. A log counts as busy for seconds, because each return from the journal
//! needs a checkpoint.
//!
//! Startup recovery reads every batch written this way since the last checkpoint. A disk reads at least as fast as it
//! writes durably, so limiting the time between checkpoints limits that work, for any number of shards and disks.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant};
use futures_lite::future::or;

use super::LogStore;
use super::disk_errors::DiskHealth;
use crate::log::Log;
use crate::log::partition::SharedLog;
use crate::log::partition::direct::{DirectWriter, WriterState, is_failed_flush};
use crate::shard::context::ShardContext;
use crate::shard::partition::early_acks::WINDOW_TIME;

/// How long the default policy treats a log as busy after it last had enough data waiting.
/// Test: `a_steady_load_that_needs_the_bypass_stays_in_it`.
const HOLD_TIME: Duration = Duration::from_secs(5);
/// Divides the backlog from which a log is busy, while its device admits small backlogs.
const SMALL_BACKLOG_DIVISOR: usize = 8;
/// Like [`HOLD_TIME`], after a batch that [`BypassPolicy::MinBatch`] selects.
const MIN_BATCH_HOLD_TIME: Duration = Duration::from_millis(20);
/// The bytes of extents that a node's shards together may leave without a checkpoint for any time.
const NODE_UNTIMED_EXTENT_BYTES: u64 = 64 << 20;
/// How long a shard writes further extents before a checkpoint is due.
/// Test: `a_steady_load_that_needs_the_bypass_stays_in_it`.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(1);
/// How long a shard writes further extents without a durable checkpoint. Batches then take the journal.
/// `checkpoints_limit_the_extents_that_startup_reads` fails if this limit and the previous one are both missing.
const MAX_UNCHECKPOINTED_TIME: Duration = Duration::from_secs(3);
/// How long queued batches wait for the checkpoint before a log's first extent. They then take the journal.
const MAX_CHECKPOINT_WAIT: Duration = Duration::from_secs(2);
/// How long no log waits for a checkpoint after one has failed or taken too long.
const CHECKPOINT_BACKOFF: Duration = Duration::from_secs(10);

/// When batches bypass the journal (`--journal-bypass`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BypassPolicy {
    /// Every batch goes through the journal.
    Off,
    /// A batch of at least this many bytes bypasses the journal, whatever the load, and so do those that follow closely.
    MinBatch(usize),
    /// Busy partitions bypass the journal while the journal's device is short of bandwidth.
    UnderLoad {
        /// A partition is busy from this many bytes waiting for a flush, averaged over its recent appends. It stays busy
        /// down to half of that. A device with IOPS to spare lowers both.
        min_backlog_bytes: usize,
        /// The load from which a device tries the bypass, in percent of the usual thresholds. With 0, the bypass is
        /// always allowed.
        min_load_percent: u32,
    },
}

impl BypassPolicy {
    /// The default policy, `auto`.
    pub const AUTO: BypassPolicy = BypassPolicy::UnderLoad { min_backlog_bytes: 64 << 10, min_load_percent: 100 };

    /// Returns the load from which a device is congested, in percent of the usual threshold.
    pub fn min_load_percent(self) -> u32 {
        if let BypassPolicy::UnderLoad { min_load_percent, .. } = self { min_load_percent } else { 100 }
    }
}

/// The extents that a shard has written since some checkpoint began.
#[derive(Clone, Copy, Default)]
struct Extents {
    bytes: u64,
    /// When `bytes` reached the shard's share of [`NODE_UNTIMED_EXTENT_BYTES`].
    timed_from: Option<Instant>,
}

/// Starts and counts the tasks that write batches directly to segments.
pub(crate) struct JournalBypass {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    policy: BypassPolicy,
    /// The extents since the last durable checkpoint began.
    uncovered: Cell<Extents>,
    /// The extents since the last checkpoint began.
    recent: Cell<Extents>,
    /// True if a writer waits for a checkpoint that has not begun.
    is_checkpoint_wanted: Cell<bool>,
    /// No writer waits for a checkpoint before this time.
    backoff_until: Cell<Instant>,
    /// Notified when a checkpoint has ended, and when `flushing` falls.
    progress: Notify,
    /// Number of writers that are draining and flushing the earlier batches of their logs.
    flushing: Cell<usize>,
    /// Number of logs that are bypassing the journal now.
    writers: Cell<usize>,
}

impl JournalBypass {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        policy: BypassPolicy,
    ) -> JournalBypass {
        JournalBypass {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            policy,
            uncovered: Cell::default(),
            recent: Cell::default(),
            is_checkpoint_wanted: Cell::default(),
            backoff_until: Cell::default(),
            progress: Notify::default(),
            flushing: Cell::default(),
            writers: Cell::default(),
        }
    }

    /// Chooses the path of a batch of `size` bytes that is about to be appended to `log`, which is borrowed as `state`.
    /// If the batch should bypass the journal, opens the log's queue and spawns a task that writes it.
    pub(in crate::shard) fn route(self: &Rc<Self>, log: &SharedLog, state: &mut Log, size: usize) {
        let now = self.context.io.coarse_now();
        let device = self.context.journal.device();
        device.on_append(size);
        match self.policy {
            BypassPolicy::MinBatch(min_bytes) if size >= min_bytes => {
                state.bypass.wanted_until = now + MIN_BATCH_HOLD_TIME;
            }
            BypassPolicy::UnderLoad { min_backlog_bytes, .. } => {
                let min_backlog_bytes =
                    min_backlog_bytes / if device.admits_small_backlogs() { SMALL_BACKLOG_DIVISOR } else { 1 };
                // Tests: `many_partitions_are_written_twice_with_few_and_evenly_spread_flushes` for the threshold, and
                // `a_steady_load_that_needs_the_bypass_stays_in_it` for its half.
                let threshold = if now < state.bypass.wanted_until { min_backlog_bytes / 2 } else { min_backlog_bytes };
                let mut backlog = state.bypass.average_backlog();
                // A relaxed log can collect a whole window for one write. Its actual backlog stays small while it takes
                // the journal, because the logs in the bypass hold its producers back.
                // Test: `small_batches_for_many_partitions_use_most_of_the_bandwidth`.
                if state.config().is_relaxed {
                    backlog = backlog.max(state.bypass.recent.add(now, size as f64, WINDOW_TIME) as usize);
                }
                if backlog >= threshold {
                    state.bypass.wanted_until = now + HOLD_TIME;
                }
            }
            BypassPolicy::Off | BypassPolicy::MinBatch(_) => {}
        }
        // Each writer keeps its segment open. Half of the open segments are left to the other logs.
        let has_descriptors = || self.writers.get() < (self.store.descriptors.active / 2).max(1);
        let may_start = || self.is_open() && (state.bypass.is_checkpointed() || self.may_wait());
        let is_wanted = !state.bypass.is_active() && self.is_wanted(state, now) && has_descriptors() && may_start();
        if is_wanted && self.may_enter(state) && state.start_bypass() {
            // Mark the log dirty now: its writer may create a segment before any of its commit groups is durable.
            self.store.dirty_logs.mark_dirty(log, state);
            self.writers.update(|writers| writers + 1);
            self.context.io.spawn(Class::Foreground, self.clone().run_writer(log.clone()));
        }
    }

    fn is_wanted(&self, log: &Log, now: Instant) -> bool {
        let is_by_load = matches!(self.policy, BypassPolicy::UnderLoad { .. });
        now < log.bypass.wanted_until && (!is_by_load || self.context.journal.device().allows_bypass(now))
    }

    /// Returns true if `log` may enter the bypass now. The entry drains the log, which must not take the space of the
    /// startup reserve.
    fn may_enter(&self, log: &Log) -> bool {
        let is_by_load = matches!(self.policy, BypassPolicy::UnderLoad { .. });
        let device = self.store.data_dirs.device_of(log.dir());
        !is_by_load || device.can_relieve(self.context.journal.device()) && !self.health.reserve().needs_growth()
    }

    async fn run_writer(self: Rc<Self>, log: SharedLog) {
        let ShardContext { io, journal, .. } = &*self.context;
        let should_continue = || {
            let is_timed = matches!(self.policy, BypassPolicy::UnderLoad { .. });
            (!is_timed || self.is_wanted(&log.borrow(), io.coarse_now())) && self.is_open()
        };
        let device = self.store.data_dirs.device_of(log.borrow().dir());
        let mut writer = DirectWriter::new(io, &log, journal, &self.store.open_files, device, &should_continue);
        let result = self.write_queued(&mut writer, &log).await;
        if !is_failed_flush(&result) {
            writer.close_queue().await;
        }
        self.writers.update(|writers| writers.checked_sub(1).expect("a direct writer must be counted until it exits"));
        self.store.drained.notify();
        if result.is_err()
            && let Err(error) = self.health.handle_log_io_error(&log, result)
        {
            self.health.handle_io_error("writing batches directly to a segment file", Err(error)).await;
        }
    }

    async fn write_queued(&self, writer: &mut DirectWriter<'_>, log: &SharedLog) -> io::Result<()> {
        loop {
            match writer.write_some().await? {
                WriterState::Writing => {}
                // Size-based retention follows each drain, but a log that bypasses the journal is never drained.
                WriterState::Rolled => self.store.apply_retention(&self.context, log, None),
                WriterState::NeedsCheckpoint if self.checkpoint_earlier(writer).await? => {}
                WriterState::NeedsCheckpoint | WriterState::Finished => return Ok(()),
            }
        }
    }

    /// Gets the batches before a writer's queue into the segments and into a checkpoint. Returns false if that fails or
    /// takes too long.
    async fn checkpoint_earlier(&self, writer: &DirectWriter<'_>) -> io::Result<bool> {
        self.progress.wait_until(|| (self.flushing.get() < self.store.descriptors.flushes).then_some(())).await;
        self.flushing.update(|flushing| flushing + 1);
        let flushed = if self.is_open() && self.may_wait() { writer.flush_earlier().await } else { Ok(false) };
        self.flushing.update(|flushing| flushing - 1);
        self.progress.notify();
        if !flushed? {
            return Ok(false);
        }
        self.is_checkpoint_wanted.set(true);
        if planted!(ExtentBeforeCheckpoint) {
            self.is_checkpoint_wanted.set(false);
        }
        self.store.housekeeping_due.notify();
        let ready = self.progress.wait_until(|| (writer.is_ready() || !self.may_wait()).then_some(()));
        let blocked = self.health.appends_blocked().wait_until(|| (!self.health.accepts_appends()).then_some(()));
        if self.context.io.timeout(MAX_CHECKPOINT_WAIT, or(ready, blocked)).await.is_none() {
            self.back_off();
        }
        Ok(writer.is_ready())
    }

    fn may_wait(&self) -> bool {
        self.context.io.coarse_now() >= self.backoff_until.get()
    }

    /// Sends the batches that wait for a checkpoint to the journal, and lets no others wait for a while.
    pub(super) fn back_off(&self) {
        self.backoff_until.set(self.context.io.coarse_now() + CHECKPOINT_BACKOFF);
        self.progress.notify();
    }

    /// Returns true if further batches may bypass the journal before the next checkpoint.
    fn is_open(&self) -> bool {
        !self.health.is_disk_full() && !self.is_older(self.uncovered.get(), MAX_UNCHECKPOINTED_TIME)
    }

    fn is_older(&self, extents: Extents, age: Duration) -> bool {
        extents.timed_from.is_some_and(|from| self.context.io.coarse_now().since(from) >= age)
    }

    /// Records that an extent of `bytes` has become durable.
    pub(in crate::shard) fn record_bypassed(&self, bytes: u64) {
        for extents in [&self.uncovered, &self.recent] {
            extents.update(|Extents { bytes: before, timed_from }| {
                let is_timed = before + bytes >= NODE_UNTIMED_EXTENT_BYTES / self.context.shards as u64;
                let timed_from = timed_from.or_else(|| is_timed.then(|| self.context.io.coarse_now()));
                Extents { bytes: before + bytes, timed_from }
            });
        }
    }

    /// Returns true if no log is bypassing the journal now.
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.writers.get() == 0
    }

    /// Returns true if a writer waits for a checkpoint, or if a restart would have to read too many extents.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.is_checkpoint_wanted.get() || self.is_older(self.uncovered.get(), CHECKPOINT_AFTER)
    }

    /// Records that a checkpoint begins to capture the state of the logs.
    pub(super) fn on_checkpoint_started(&self) {
        self.is_checkpoint_wanted.set(false);
        self.recent.take();
    }

    /// Records that the last checkpoint has become durable.
    pub(super) fn on_checkpoint(&self) {
        self.uncovered.set(self.recent.get());
        self.progress.notify();
    }
}
