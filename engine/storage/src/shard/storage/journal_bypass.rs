//! Decides which logs bypass the journal and write their batches directly to their segments.
//!
//! A direct write halves the bytes written, but adds a flush before the acknowledgement. By default it is therefore used
//! only when writes queue anyway, and only for logs that have enough data waiting to make the flush worthwhile.
//!
//! Startup recovery must copy every batch written this way since the last checkpoint. To limit that work and its disk
//! space, the bypass closes after a set number of bytes, until the next checkpoint.

use std::cell::Cell;
use std::rc::Rc;

use super::LogStore;
use super::disk_errors::DiskHealth;
use crate::io::Class;
use crate::log::Log;
use crate::log::partition::{SharedLog, direct};
use crate::shard::context::ShardContext;

/// Maximum number of logs of one shard that bypass the journal at the same time.
const MAX_WRITERS: usize = 32;

/// When batches bypass the journal (`--journal-bypass`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BypassPolicy {
    /// Every batch goes through the journal.
    Off,
    /// A batch of at least this many bytes bypasses the journal, whatever the load.
    MinBatch(usize),
    /// Busy partitions bypass the journal while their shard is under load.
    UnderLoad {
        /// A partition is busy from this many bytes waiting for a flush, averaged over its recent appends. It stays busy
        /// down to half of that.
        min_backlog_bytes: usize,
        /// A shard is under load from this average number of durable writes in flight, in hundredths. It stays under
        /// load down to half of that.
        min_load_percent: u32,
    },
}

impl BypassPolicy {
    /// The default policy, `auto`.
    pub const AUTO: BypassPolicy = BypassPolicy::UnderLoad { min_backlog_bytes: 128 << 10, min_load_percent: 100 };
}

/// Starts and counts the tasks that write batches directly to segments.
pub(crate) struct JournalBypass {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    policy: BypassPolicy,
    is_under_load: Cell<bool>,
    /// Bytes written directly to segments since the last checkpoint.
    bytes: Cell<u64>,
    /// Number of logs that are bypassing the journal now.
    writers: Cell<usize>,
    max_writers: usize,
}

impl JournalBypass {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        policy: BypassPolicy,
    ) -> JournalBypass {
        // Each writer holds a block of memory and keeps its segment open. Half of both is left to the other logs.
        let blocks = store.tails.undrained_limit() / context.journal.arena().block_bytes();
        JournalBypass {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            policy,
            is_under_load: Cell::default(),
            bytes: Cell::default(),
            writers: Cell::default(),
            max_writers: (blocks.min(store.descriptors.active) / 2).clamp(1, MAX_WRITERS),
        }
    }

    /// Chooses the path of a batch of `size` bytes that is about to be appended to `log`, which is borrowed as `state`.
    /// If the batch should bypass the journal, opens the log's queue and spawns a task that writes it.
    pub(in crate::shard) fn route(self: &Rc<Self>, log: &SharedLog, state: &mut Log, size: usize) {
        let is_wanted = match self.policy {
            BypassPolicy::Off => false,
            BypassPolicy::MinBatch(min_bytes) => size >= min_bytes,
            BypassPolicy::UnderLoad { min_backlog_bytes, min_load_percent } => {
                state.bypass.average_backlog() >= min_backlog_bytes && self.is_under_load(min_load_percent)
            }
        };
        if is_wanted && self.writers.get() < self.max_writers && self.has_space(size) && state.start_bypass() {
            // Mark the log dirty now: its writer may create a segment before any of its commit groups is durable.
            self.store.dirty_logs.mark_dirty(log, state);
            self.set_writers(self.writers.get() + 1);
            self.context.io.spawn(Class::Foreground, self.clone().run_writer(log.clone()));
        }
    }

    async fn run_writer(self: Rc<Self>, log: SharedLog) {
        let ShardContext { io, journal, .. } = &*self.context;
        let should_continue = || self.is_still_wanted(&log.borrow()) && self.has_space(0);
        let result = direct::write_queued(io, &log, journal, &self.store.open_files, &should_continue).await;
        self.set_writers(self.writers.get().checked_sub(1).expect("a direct writer must be counted until it exits"));
        self.store.drained.notify();
        if result.is_err()
            && let Err(error) = self.health.handle_log_io_error(&log, result)
        {
            self.health.handle_io_error("writing batches directly to a segment file", Err(error)).await;
        }
    }

    fn set_writers(&self, writers: usize) {
        self.writers.set(writers);
        self.store.tails.set_append_buffer_bytes(writers * self.context.journal.arena().block_bytes());
    }

    fn is_still_wanted(&self, log: &Log) -> bool {
        let BypassPolicy::UnderLoad { min_backlog_bytes, min_load_percent } = self.policy else { return true };
        log.bypass.average_backlog() >= min_backlog_bytes / 2 && self.is_under_load(min_load_percent)
    }

    fn is_under_load(&self, min_percent: u32) -> bool {
        let threshold = if self.is_under_load.get() { min_percent / 2 } else { min_percent };
        self.is_under_load.set(self.context.journal.load_percent() >= threshold);
        self.is_under_load.get()
    }

    /// Returns true if the queued batches and `more` bytes may bypass the journal before the next checkpoint.
    fn has_space(&self, more: usize) -> bool {
        let queued = self.store.tails.undrained_total().direct() + more;
        !self.health.is_disk_full() && self.bytes.get() + queued as u64 <= self.limit()
    }

    fn limit(&self) -> u64 {
        self.health.reserve().limits().bypassed_bytes(self.context.journal.file_bytes())
    }

    /// Records that an extent of `bytes` has become durable. Returns true if a checkpoint is due.
    pub(in crate::shard) fn record_bypassed(&self, bytes: u64) -> bool {
        self.bytes.set(self.bytes.get() + bytes);
        self.bytes.get() > self.limit() / 2
    }

    /// Returns true if no log is bypassing the journal now.
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.writers.get() == 0
    }

    /// Recounts the bytes that have bypassed the journal since the last checkpoint. Returns true if a checkpoint is due.
    pub(super) fn has_many_extents(&self) -> bool {
        self.bytes.set(0);
        self.record_bypassed(self.store.dirty_logs.busy().iter().map(|log| log.borrow().bypass.extent_bytes()).sum())
    }
}
