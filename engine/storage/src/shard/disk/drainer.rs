//! Drains logs continuously, at a pace that leaves the device to the writes that producers wait for.
//!
//! A log is due when it has [`DRAIN_BYTES`], and once in every *drain window*, a number of bytes written to the journal.
//! Each log has its own fixed place in that cycle. Thousands of logs that fill at the same rate are therefore drained
//! evenly over time, each with a whole window's batches, and a checkpoint finds the old journal files already drained.
//! Their segments are flushed in small groups, because the filesystem combines concurrent flushes.
//!
//! A drain becomes urgent as the journal moves on while it waits, and as memory or journal files run short. If the drains
//! still fall behind, appends slow down to their pace. Otherwise appends would later stop until a checkpoint has freed
//! a journal file. Test: `checkpoints_of_many_partitions_do_not_stop_the_producers`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::Class;
use engine_runtime::limits::{
    COPY_FORWARD_BYTES, DRAIN_BYTES, JOURNAL_FILES, NODE_DRAIN_WINDOW_BYTES, TAIL_EVICTION_BATCH,
};
use wire::record::crc;

use super::LogStore;
use super::disk_errors::DiskHealth;
use crate::log::partition::drain::{self, Pacing};
use crate::log::partition::{DirtyList, SharedLog};
use crate::log::{Log, PartitionId};
use crate::shard::context::ShardContext;

/// The most full journal files that undrained batches may keep in use. Of the others, one is being written, one is the
/// spare, and two wait for a checkpoint, which can take as long as a saturated shard needs for a file.
const MAX_KEPT_FILES: u64 = JOURNAL_FILES as u64 - 4;

/// The time after which a drain is urgent in any case. Other shards could otherwise use up the device's window.
const MAX_PACED_TIME: Duration = Duration::from_secs(1);

/// The share of the drain window that a drain may wait before it is fully urgent, and before the appends wait for it.
const URGENT_DELAY: f64 = 0.1;
const LATE_DELAY: f64 = 0.2;
/// The fewest segments that are flushed together.
const MIN_FLUSH_GROUP: usize = 16;

/// Decides when each log of a shard is drained, and runs those drains.
pub(crate) struct Drainer {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    /// The logs with undrained batches, by the journal position at which they are due. A position is a value of
    /// `Journal::written_bytes`.
    aging: RefCell<BTreeSet<(u64, PartitionId)>>,
    /// The logs that are due, oldest first, each with the journal position at which it became due.
    due: RefCell<VecDeque<(u64, PartitionId)>>,
    /// Drained logs that will probably not be drained again before the next checkpoint.
    unflushed: RefCell<Vec<PartitionId>>,
    drains: Cell<usize>,
    flushes: Cell<usize>,
    /// False during startup, when no segment may be written.
    is_started: Cell<bool>,
}

impl Drainer {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, health: &Rc<DiskHealth>) -> Drainer {
        Drainer {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            aging: RefCell::default(),
            due: RefCell::default(),
            unflushed: RefCell::default(),
            drains: Cell::default(),
            flushes: Cell::default(),
            is_started: Cell::default(),
        }
    }

    /// Allows drains, once startup has saved the recovered logs in a checkpoint.
    pub(super) fn start(&self) {
        self.is_started.set(true);
    }

    /// Returns true if no drain or flush is running.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_draining() && self.flushes.get() == 0
    }

    pub(super) fn is_draining(&self) -> bool {
        self.drains.get() > 0
    }

    /// Returns the drain window in bytes. A batch waits for up to 11/8 of it, and half of it is undrained on average.
    /// The window is limited so that those batches fit into the kept journal files and into the memory for undrained
    /// batches, and so that a restart of the node reads a bounded amount.
    fn window(&self) -> u64 {
        let by_journal = self.context.journal.file_bytes() * MAX_KEPT_FILES * 8 / 11;
        let by_memory = self.store.tails.undrained_limit() as u64 * 5 / 4;
        by_journal.min(by_memory).min(NODE_DRAIN_WINDOW_BYTES / self.context.shards as u64)
    }

    /// Returns the number of full journal files that may hold batches which are not due yet.
    pub(super) fn kept_files(&self) -> u64 {
        (self.window() * 11 / 8).div_ceil(self.context.journal.file_bytes()).min(MAX_KEPT_FILES)
    }

    /// Schedules the drain of `log`, which has batches that are only in the journal.
    pub(in crate::shard) fn schedule(&self, log: &mut Log) {
        if log.undrained_bytes() >= DRAIN_BYTES {
            self.mark_due(log);
        } else if log.lists.join(DirtyList::Aging) {
            let window = self.window();
            // Multiples of the golden ratio spread the partitions of a topic evenly.
            let hash = crc::of(&log.id.topic_id.0).wrapping_add((log.id.partition as u32).wrapping_mul(0x9E37_79B9));
            let place = (u64::from(hash) * window) >> 32;
            let earliest = self.context.journal.written_bytes() + window / 8;
            self.aging.borrow_mut().insert(((earliest + place).next_multiple_of(window) - place, log.id));
        }
    }

    fn mark_due(&self, log: &mut Log) {
        if log.lists.join(DirtyList::DrainDue) {
            self.due.borrow_mut().push_back((self.context.journal.written_bytes(), log.id));
        }
    }

    /// Returns true if the drainer can write, but has no drain to start.
    pub(super) fn needs_work(&self) -> bool {
        self.due.borrow().is_empty() && self.may_write()
    }

    /// Drains `logs` next, whatever their size.
    pub(super) fn drain_early(self: &Rc<Self>, logs: &[SharedLog]) {
        logs.iter().for_each(|log| self.mark_due(&mut log.borrow_mut()));
        self.start_due();
    }

    fn log(&self, id: PartitionId) -> Option<SharedLog> {
        self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone())
    }

    /// Forgets the logs that the shard no longer has.
    pub(super) fn remove_deleted(&self) {
        let partitions = self.context.partitions.borrow();
        self.aging.borrow_mut().retain(|(_, id)| partitions.contains_key(id));
        self.due.borrow_mut().retain(|(_, id)| partitions.contains_key(id));
    }

    /// Starts as many of the drains that are due as their urgency calls for.
    pub(in crate::shard) fn start_due(self: &Rc<Self>) {
        let position = self.context.journal.written_bytes();
        while self.aging.borrow().first().is_some_and(|(due_at, _)| *due_at <= position) {
            let first = self.aging.borrow_mut().pop_first();
            let Some(log) = first.and_then(|(_, id)| self.log(id)) else { continue };
            let mut log = log.borrow_mut();
            log.lists.leave(DirtyList::Aging);
            if log.undrained_bytes() >= COPY_FORWARD_BYTES {
                self.mark_due(&mut log);
            }
        }
        self.start_drains();
        let delay = self.due.borrow().front().map_or(0.0, |(due_at, _)| self.delay(*due_at));
        // The end of a running drain repeats this decision.
        self.store.tails.pace_appends(delay >= LATE_DELAY && self.is_draining());
    }

    fn start_drains(self: &Rc<Self>) {
        loop {
            let Some((due_at, id)) = self.due.borrow().front().copied().filter(|_| self.may_write()) else { return };
            let max_drains = 1.0 + self.urgency(due_at).min(1.0) * (self.store.descriptors.drains - 1) as f64;
            if self.drains.get() >= max_drains as usize {
                return;
            }
            self.due.borrow_mut().pop_front();
            let Some(log) = self.log(id) else { continue };
            self.drains.update(|drains| drains + 1);
            self.context.io.spawn(Class::Background, self.clone().run_drain(log, due_at));
        }
    }

    /// Returns the drained bytes without a checkpoint that a startup can copy in addition to the undrained ones.
    fn max_uncheckpointed(&self) -> usize {
        self.store.tails.undrained_limit() * 3 / 5
    }

    /// Returns true if a startup would have to copy too many batches that are already drained.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.store.tails.undrained_total().uncheckpointed() > self.max_uncheckpointed() / 2
    }

    /// On a full disk, only housekeeping drains, because it first secures the startup reserve. While a checkpoint is
    /// late, undrained batches accumulate and hold producers back.
    fn may_write(&self) -> bool {
        let is_within_limit = self.store.tails.undrained_total().uncheckpointed() <= self.max_uncheckpointed();
        self.is_started.get() && is_within_limit && self.has_space()
    }

    pub(super) fn has_space(&self) -> bool {
        self.health.accepts_appends() && !self.health.reserve().needs_growth()
    }

    /// Returns the share of the drain window that has passed since the journal position `due_at`.
    fn delay(&self, due_at: u64) -> f64 {
        (self.context.journal.written_bytes() - due_at) as f64 / self.window() as f64
    }

    /// Returns the urgency of a drain that became due at the journal position `due_at`; 1 or more allows no delay.
    fn urgency(&self, due_at: u64) -> f64 {
        let ShardContext { journal, stopping, .. } = &*self.context;
        if stopping.get() || journal.files_in_use() >= JOURNAL_FILES || self.store.tails.is_short_of_memory() {
            return 1.0;
        }
        self.delay(due_at) / URGENT_DELAY
    }

    async fn run_drain(self: Rc<Self>, log: SharedLog, due_at: u64) {
        let bytes = log.borrow().undrained_bytes();
        let drained_end = log.borrow().drained_end_offset();
        let is_wanted = self.may_write() && !log.borrow().is_broken() && !log.borrow().bypass.is_active();
        let began = self.context.io.now();
        let urgency = || self.urgency(due_at) + self.context.io.now().since(began).div_duration_f64(MAX_PACED_TIME);
        let result = if is_wanted { self.drain(&log, &urgency).await } else { Ok(()) };
        log.borrow_mut().lists.leave(DirtyList::DrainDue);
        if result.is_err() {
            self.health.handle_io_error("writing records from the journal to a segment file", result).await;
        } else if is_wanted && bytes < DRAIN_BYTES {
            self.flush_soon(log.borrow().id);
        }
        self.drains.update(|drains| drains - 1);
        let has_progress = log.borrow().drained_end_offset() > drained_end;
        self.store.tails.on_paced_drain(if has_progress { bytes } else { 0 });
        self.start_due();
        self.store.drained.notify();
        if has_progress && (self.needs_checkpoint() || self.needs_work() && self.store.tails.is_short_of_memory()) {
            self.store.housekeeping_due.notify();
        }
    }

    /// Drains `log`. Returns an error that affects the whole shard. One that affects only this log is handled here.
    pub(super) async fn drain(&self, log: &SharedLog, urgency: &dyn Fn() -> f64) -> io::Result<()> {
        let device = self.store.data_dirs.device_of(log.borrow().dir());
        let result = drain::drain(&self.context.io, log, &self.store.open_files, &Pacing { device, urgency }).await;
        self.store.tails.evict(TAIL_EVICTION_BATCH);
        self.store.apply_retention(&self.context, log, None);
        self.health.handle_log_io_error(log, result)
    }

    /// Forgets the logs that wait for a flush, because a checkpoint begins to flush them.
    pub(super) fn on_checkpoint_started(&self) {
        self.unflushed.take();
    }

    fn flush_soon(self: &Rc<Self>, id: PartitionId) {
        self.unflushed.borrow_mut().push(id);
        self.start_flushes();
    }

    fn start_flushes(self: &Rc<Self>) {
        let mut unflushed = self.unflushed.borrow_mut();
        let max_group = self.store.descriptors.flushes;
        if unflushed.len() < MIN_FLUSH_GROUP.min(max_group) || self.flushes.get() > 0 {
            return;
        }
        let group = unflushed.len().min(max_group);
        for log in unflushed.drain(..group).filter_map(|id| self.log(id)) {
            self.flushes.update(|flushes| flushes + 1);
            self.context.io.spawn(Class::Background, self.clone().run_flush(log));
        }
    }

    async fn run_flush(self: Rc<Self>, log: SharedLog) {
        if self.has_space() {
            let result = drain::flush_ahead(&self.context.io, &log, &self.store.open_files).await;
            // After resource exhaustion, the checkpoint repeats the work.
            let _ = self.health.fail_if_fatal("flushing a segment file", result);
        }
        self.flushes.update(|flushes| flushes - 1);
        self.start_flushes();
        self.store.drained.notify();
    }
}
