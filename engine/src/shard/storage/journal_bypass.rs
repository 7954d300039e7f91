//! Journal bypass: large batches are written directly to their segments.
//!
//! Startup recovery must read every batch that bypassed the journal since the last checkpoint. The bypass therefore
//! closes at a byte limit and opens again after a checkpoint.

use std::cell::Cell;
use std::rc::Rc;

use super::LogStore;
use super::disk_errors::DiskHealth;
use crate::io::Class;
use crate::log::partition::{SharedLog, direct};
use crate::shard::context::ShardContext;

/// Large batches that go straight to their segments, of which the journal only has the place.
pub(crate) struct PastJournal {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    /// Batches of at least so many bytes go there.
    least_batch: usize,
    /// Bytes that may have gone there since the last checkpoint; with more, large batches go to the journal until there is one.
    most_bytes: u64,
    /// Bytes that have.
    bytes: Cell<u64>,
    /// Logs with batches on their way.
    writers: Cell<usize>,
}

impl PastJournal {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        least_batch: usize,
        most_bytes: u64,
    ) -> PastJournal {
        PastJournal {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            least_batch,
            most_bytes,
            bytes: Cell::default(),
            writers: Cell::default(),
        }
    }

    /// True if a batch of `size` bytes is large enough to bypass the journal and the byte limit is not reached.
    pub(in crate::shard) fn accepts_batch(&self, size: usize) -> bool {
        size >= self.least_batch && self.may_have_extents()
    }

    /// Counts `bytes` that bypassed the journal against the limit.
    pub(in crate::shard) fn record_bypassed(&self, bytes: u64) {
        self.bytes.set(self.bytes.get() + bytes);
    }

    /// True if no log has a direct segment write in progress.
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.writers.get() == 0
    }

    /// From now on the log's appends go past the journal, until none waits.
    pub(in crate::shard) fn open_direct(self: &Rc<Self>, log: &SharedLog) {
        if !log.borrow_mut().open_direct() {
            return;
        }
        // Housekeeping must watch the log from now on: its writer may begin a segment before any group of it is durable.
        self.store.watched.touch(log, &mut log.borrow_mut());
        self.writers.set(self.writers.get() + 1);
        let (this, log) = (self.clone(), log.clone());
        self.context.io.spawn(Class::Foreground, async move {
            let may_go_on = || this.may_have_extents();
            let result =
                direct::write_waiting(&this.context.io, &log, &this.context.journal, &this.store.places, may_go_on)
                    .await;
            assert!(this.writers.get() > 0, "a direct segment writer must be counted until it exits");
            this.writers.set(this.writers.get() - 1);
            this.store.drained.ring();
            if result.is_err()
                && let Err(error) = this.health.judge_log(&log, result)
            {
                this.health.judge("a write to a segment", Err(error)).await;
            }
        });
    }

    /// Whether more may go past the journal before the next checkpoint.
    fn may_have_extents(&self) -> bool {
        self.bytes.get() < self.most_bytes
    }

    /// Whether a start would have much to read that has gone past the journal: as much as makes one of the journal's own.
    pub(super) fn has_many_extents(&self) -> bool {
        let bytes: u64 = self.store.watched.busy().iter().map(|log| log.borrow().extent_bytes()).sum();
        self.bytes.set(bytes);
        bytes >= self.most_bytes / 4
    }
}
