//! Tracks which logs need background work, so that this work does not have to scan every partition.
//!
//! Records first become durable in the write-ahead journal. Background work later writes them to segment files, and
//! saves each log's state in a checkpoint.
//!
//! Invariants:
//! - A log with records not yet written to segments is in the `busy` list.
//! - A log with changes not yet saved in a checkpoint is in the `changed` list. A new record counts as a change at two
//!   points only: when it becomes durable, and when it is written to its segment.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use engine_runtime::memory::MemoryBudget;

use super::segment_memory::SegmentMemory;
use crate::log::partition::{DirtyList, SharedLog, UnsavedWatermarks};
use crate::log::{Log, PartitionId};

/// The logs of a shard with pending background work: records to write to segments, old files to delete, or changes to
/// checkpoint.
pub(crate) struct DirtyLogs {
    /// The logs with pending background work: records to copy from the write-ahead journal to segment files, or
    /// segments to delete. The task that does this work checks them on every iteration.
    busy: RefCell<Vec<SharedLog>>,
    /// Logs marked dirty since the last checkpoint.
    changed: RefCell<Vec<SharedLog>>,
    /// The logs that have changed since they were last sampled for the metrics, longest waiting first.
    unsampled: RefCell<VecDeque<PartitionId>>,
    pub(crate) unsaved_watermarks: UnsavedWatermarks,
    /// The disk space in bytes of the segments of all logs on this shard, as last updated by a background task.
    bytes: Cell<u64>,
    /// For each compacted log that has records, the size in bytes of its largest possible compaction output.
    compaction_bytes: RefCell<BTreeMap<PartitionId, u64>>,
    /// Updated together with `bytes`.
    pub(crate) segment_memory: SegmentMemory,
}

impl DirtyLogs {
    pub(super) fn new(memory: &MemoryBudget) -> DirtyLogs {
        DirtyLogs {
            busy: RefCell::default(),
            changed: RefCell::default(),
            unsampled: RefCell::default(),
            unsaved_watermarks: UnsavedWatermarks::default(),
            bytes: Cell::default(),
            compaction_bytes: RefCell::default(),
            segment_memory: SegmentMemory::new(memory),
        }
    }

    /// Starts tracking a log. It is marked as changed, because no checkpoint has recorded its current state yet.
    pub(crate) fn add(&self, shared: &SharedLog) {
        self.mark_dirty(shared, &mut shared.borrow_mut());
    }

    /// Marks a log as changed, so that background segment writes and the next checkpoint include it. `log` must be the
    /// borrowed contents of `shared`.
    pub(crate) fn mark_dirty(&self, shared: &SharedLog, log: &mut Log) {
        for (index, list) in [(DirtyList::Housekeeping, &self.busy), (DirtyList::Checkpoint, &self.changed)] {
            if log.lists.join(index) {
                list.borrow_mut().push(shared.clone());
            }
        }
        self.request_sample(log);
    }

    /// Marks a log as changed for the metrics only.
    pub(crate) fn request_sample(&self, log: &mut Log) {
        if log.lists.join(DirtyList::Sample) {
            self.unsampled.borrow_mut().push_back(log.id);
        }
    }

    /// Returns the number of logs that wait to be sampled.
    pub(crate) fn unsampled(&self) -> usize {
        self.unsampled.borrow().len()
    }

    /// Takes the log that has waited longest to be sampled. Its topic may have been deleted.
    pub(crate) fn next_unsampled(&self) -> Option<PartitionId> {
        self.unsampled.borrow_mut().pop_front()
    }

    /// Returns the logs with records to write to segments or with segments to delete. Logs with no such work left are
    /// removed from the `busy` list.
    pub(super) fn busy(&self) -> Vec<SharedLog> {
        let mut busy = self.busy.borrow_mut();
        busy.retain(|log| {
            let mut log = log.borrow_mut();
            self.update_size(&mut log);
            log.retain_in_list(DirtyList::Housekeeping)
        });
        busy.clone()
    }

    /// Updates the total size of the shard's segments to reflect the current size of `log`.
    pub(crate) fn update_size(&self, log: &mut Log) {
        self.segment_memory.update(log);
        let allocated = log.disk_usage().allocated_bytes();
        let before = self.bytes.replace(log.disk_account.recount(self.bytes.get(), allocated));
        if before != self.bytes.get() {
            self.request_sample(log);
        }
        match log.disk_usage().max_compaction_bytes() {
            0 => self.compaction_bytes.borrow_mut().remove(&log.id),
            bytes => self.compaction_bytes.borrow_mut().insert(log.id, bytes),
        };
    }

    /// Returns the disk space of the segments of all logs in bytes, plus the space for one output of compaction. A shard
    /// compacts one log at a time.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.get() + self.compaction_bytes()
    }

    /// Returns the space for one output of compaction.
    pub(super) fn compaction_bytes(&self) -> u64 {
        self.compaction_bytes.borrow().values().copied().max().unwrap_or(0)
    }

    /// Returns the logs that may have changed since the last checkpoint.
    pub(super) fn changed(&self) -> Vec<SharedLog> {
        let changed = self.changed.borrow();
        changed.iter().filter(|log| log.borrow().is_dirty() && !log.borrow().is_deleted()).cloned().collect()
    }

    /// Removes from the `changed` list every log whose state the latest checkpoint fully records. Called when that
    /// checkpoint is durable.
    pub(super) fn on_checkpoint(&self) {
        self.changed.borrow_mut().retain(|log| log.borrow_mut().retain_in_list(DirtyList::Checkpoint));
    }

    /// Stops tracking the logs of deleted topics.
    pub(super) fn remove_deleted(&self) {
        for list in [&self.busy, &self.changed] {
            list.borrow_mut().retain(|log| !log.borrow().is_deleted());
        }
    }

    /// Returns true if the log has changed but is not in the `changed` list, so the next checkpoint would miss it.
    pub(super) fn is_untracked(log: &Log) -> bool {
        log.needs_checkpoint() && !log.is_deleted() && !log.lists.contains(DirtyList::Checkpoint)
    }
}
