//! Journal bypass: large batches are written directly to their segments.
//!
//! Startup recovery must read every batch written this way since the last checkpoint. To limit that work, the bypass is
//! disabled after a set number of bytes, until the next checkpoint.

use std::cell::Cell;
use std::rc::Rc;

use super::LogStore;
use super::disk_errors::DiskHealth;
use crate::io::Class;
use crate::limits::JOURNAL_FILES;
use crate::log::partition::{SharedLog, direct};
use crate::shard::context::ShardContext;

/// State of the journal bypass: large batches are written directly to their segments, and the journal records only
/// their location.
pub(crate) struct JournalBypass {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    /// Batches of at least this many bytes are written directly to their segment instead of to the journal.
    min_batch_bytes: usize,
    /// Maximum bytes that may bypass the journal between two checkpoints. Beyond that, large batches go through the
    /// journal until the next checkpoint.
    max_bytes: u64,
    /// Bytes written directly to segments, bypassing the journal, since the last checkpoint.
    bytes: Cell<u64>,
    /// Number of logs that are now writing batches directly to a segment file, bypassing the journal.
    writers: Cell<usize>,
}

impl JournalBypass {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        min_batch_bytes: usize,
        max_bytes: u64,
    ) -> JournalBypass {
        JournalBypass {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            min_batch_bytes,
            max_bytes,
            bytes: Cell::default(),
            writers: Cell::default(),
        }
    }

    /// Returns true if a batch of `size` bytes should bypass the journal and be written directly to its segment. Only
    /// large batches do so, and only up to a limited total size between two checkpoints.
    pub(in crate::shard) fn accepts_batch(&self, size: usize) -> bool {
        size >= self.min_batch_bytes && self.can_bypass_journal()
    }

    /// Records that `bytes` were written directly to a segment, bypassing the journal. Only a limited number of bytes
    /// may be written this way between two checkpoints.
    pub(in crate::shard) fn record_bypassed(&self, bytes: u64) {
        self.bytes.set(self.bytes.get() + bytes);
    }

    /// Returns true if no log is now bypassing the journal to write batches directly to a segment file.
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.writers.get() == 0
    }

    /// Switches the log to writing batches directly to its segment instead of to the journal, and spawns a writer task
    /// that runs until no batch is pending. Does nothing if the log is already in that mode.
    pub(in crate::shard) fn open_direct(self: &Rc<Self>, log: &SharedLog) {
        if !log.borrow_mut().start_bypass() {
            return;
        }
        // Mark the log dirty now: its writer may create a segment before any of its commit groups is durable.
        self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        self.writers.set(self.writers.get() + 1);
        let (this, log) = (self.clone(), log.clone());
        self.context.io.spawn(Class::Foreground, async move {
            let can_continue = || this.can_bypass_journal();
            let result = direct::write_queued(
                &this.context.io,
                &log,
                &this.context.journal,
                &this.store.open_files,
                can_continue,
            )
            .await;
            assert!(this.writers.get() > 0, "a direct segment writer must be counted until it exits");
            this.writers.set(this.writers.get() - 1);
            this.store.drained.notify();
            if result.is_err()
                && let Err(error) = this.health.handle_log_io_error(&log, result)
            {
                this.health.handle_io_error("writing large batches directly to a segment file", Err(error)).await;
            }
        });
    }

    /// Returns true if more batches may be written directly to segments, bypassing the journal, before the next
    /// checkpoint.
    fn can_bypass_journal(&self) -> bool {
        self.bytes.get() < self.limit()
    }

    /// Returns how many bytes may bypass the journal between two checkpoints. A startup copies them into the journal, so
    /// they are also limited by the journal's current size.
    fn limit(&self) -> u64 {
        self.max_bytes.min(self.context.journal.file_bytes() * JOURNAL_FILES as u64)
    }

    /// Returns true if so many extents have been written since the last checkpoint that a new one is due. An extent is
    /// a run of batches written directly to a segment, bypassing the write-ahead journal.
    ///
    /// Crash recovery must read these extents back, so their total size is limited. This recomputes and stores the
    /// total. A checkpoint is due at a quarter of the limit.
    pub(super) fn has_many_extents(&self) -> bool {
        let bytes: u64 = self.store.dirty_logs.busy().iter().map(|log| log.borrow().extent_bytes()).sum();
        self.bytes.set(bytes);
        bytes >= self.limit() / 4
    }
}
