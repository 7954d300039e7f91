//! Parking: a validated batch that waits for its own log or data directory leaves the produce queue or the slow path,
//! so that the batches of other partitions can pass it.
//!
//! A partition with parked batches has a task of its own, which appends them. Parking reserves nothing in the log: the
//! role, the producer's epoch and sequence, its transaction and `read.only` are checked at the append. A transaction
//! marker may therefore overtake a parked batch, which is then rejected.
//!
//! A parked batch keeps the memory of its request, which the producers of other partitions need too. A stalled log
//! therefore keeps only its oldest parked batches. A log that is merely busy keeps all of them, because the limit on
//! request memory slows its producers down without an error. So does every log, unless the journal proves that the
//! disk works. A batch with `acks=0` is always kept, because its producer would not send it again.
//!
//! Invariants:
//! - While a partition has parked batches, its later batches are parked behind them.
//! - A batch is appended only in the leader epoch in which it was parked.
//! - A parked batch outlasts its deadline by at most [`CHECK_INTERVAL`].

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::limits::DIRECT_QUEUE_STALL_TIME;
use engine_runtime::memory::{Class, Permit, Reservation};
use futures_lite::future::or;
use wire::protocol::ErrorCode;
use wire::record::Checked;

use crate::log::PartitionId;
use crate::log::partition::direct::QueueLevel;
use crate::shard::context::ShardContext;
use crate::shard::exchange::ProduceBatch;
use crate::shard::message::ProducePart;
use crate::shard::storage::LogStore;
use crate::shard::storage::disk_errors::DiskHealth;

/// How often parked batches are checked for their deadlines, a stall of their log and a change of its role.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The time of a journal write from which the whole disk counts as slow, so that a stalled log harms no other.
const SLOW_JOURNAL_TIME: Duration = Duration::from_millis(100);

/// A batch that has passed validation, and waits for its partition.
pub(super) struct ParkedBatch {
    pub(super) batch: ProduceBatch,
    pub(super) checked: Checked,
    pub(super) leader_epoch: i32,
    /// The permit of an oversized batch, which also covers its recompressed form.
    _permit: Option<Permit>,
    /// The memory of the recompressed form of any other batch.
    memory: Reservation,
}

impl ParkedBatch {
    fn bytes(&self) -> usize {
        self.batch.part.records.len() + self.memory.bytes()
    }
}

/// The parked batches of a shard's partitions.
pub(crate) struct ParkedBatches {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    /// Oldest first, without the batch that the partition's task has taken. An entry lasts as long as that task.
    queues: RefCell<BTreeMap<PartitionId, VecDeque<ParkedBatch>>>,
}

impl ParkedBatches {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, health: &Rc<DiskHealth>) -> ParkedBatches {
        ParkedBatches {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            queues: RefCell::default(),
        }
    }

    /// Returns true if `part` has to wait for something that other partitions do not need.
    #[inline]
    pub(super) fn must_park(&self, part: &ProducePart) -> bool {
        let partitions = self.context.partitions.borrow();
        let Some(partition) = partitions.get(&part.id) else { return false };
        self.store.tails.queue_level(&partition.log.borrow()) >= QueueLevel::Full
            || self.store.data_dirs.len() > 1 && !partition.data_dir().has_quota(part.records.len())
            || self.queues.borrow().contains_key(&part.id)
    }

    /// Parks `batch`. Returns true if the caller must start the task of the partition.
    ///
    /// # Errors
    /// A retriable error, if this broker is not the leader or has no memory for the recompressed batch.
    pub(super) fn park(
        &self,
        batch: &ProduceBatch,
        checked: Checked,
        mut permit: Option<Permit>,
    ) -> Result<bool, ErrorCode> {
        let leader_epoch = self.context.leads_in(batch.part.id).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let mut memory = self.context.memory_budget.empty_reservation(Class::Requests);
        match (&mut permit, checked.recompressed_bytes()) {
            (Some(permit), 0) => permit.shrink_to(batch.part.records.len()),
            (Some(permit), bytes) => permit.shrink_to(2 * bytes),
            (None, bytes) if bytes == 0 || memory.try_grow(bytes) => {}
            (None, _) => return Err(ErrorCode::RequestTimedOut),
        }
        let part = ProducePart { records: batch.part.records.clone(), ..batch.part };
        let batch = ProduceBatch { part, prevalidation: None, expected_end: batch.expected_end.clone(), ..*batch };
        let mut queues = self.queues.borrow_mut();
        let is_first = !queues.contains_key(&batch.part.id);
        let queue = queues.entry(batch.part.id).or_default();
        queue.push_back(ParkedBatch { batch, checked, leader_epoch, _permit: permit, memory });
        Ok(is_first)
    }

    /// Takes the partition's oldest batch. After `None`, its batches are no longer parked, and its task must end.
    pub(super) fn next(&self, id: PartitionId) -> Option<ParkedBatch> {
        let mut queues = self.queues.borrow_mut();
        let next = queues.get_mut(&id).expect("only a partition's own task ends its parking").pop_front();
        if next.is_none() {
            queues.remove(&id);
        }
        next
    }

    /// Waits until the log of `parked` is no longer blocked.
    ///
    /// # Errors
    /// A retriable error, at the batch's deadline or when the partition stops accepting the batch.
    pub(super) async fn wait_for_log(&self, parked: &ParkedBatch) -> Result<(), ErrorCode> {
        loop {
            let seen = self.store.drained.generation();
            if self.check_level(parked)? < QueueLevel::Full {
                return Ok(());
            }
            or(self.store.drained.notified_since(seen), self.context.io.sleep(CHECK_INTERVAL)).await;
        }
    }

    fn check_level(&self, parked: &ParkedBatch) -> Result<QueueLevel, ErrorCode> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&parked.batch.part.id);
        let partition = partition.filter(|partition| partition.epoch_if_leader() == Some(parked.leader_epoch));
        let partition = partition.ok_or(ErrorCode::NotLeaderOrFollower)?;
        partition.batch_rules()?;
        if !self.health.accepts_appends() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if parked.batch.deadline <= self.context.io.coarse_now() {
            return Err(ErrorCode::RequestTimedOut);
        }
        Ok(self.store.tails.queue_level(&partition.log.borrow()))
    }

    /// Removes and returns the partition's batches whose deadline has passed.
    pub(super) fn take_expired(&self, id: PartitionId, now: Instant) -> VecDeque<ParkedBatch> {
        let is_expired = |parked: &ParkedBatch| parked.batch.deadline <= now;
        let mut queues = self.queues.borrow_mut();
        let Some(queue) = queues.get_mut(&id).filter(|queue| queue.iter().any(is_expired)) else {
            return VecDeque::new();
        };
        let (expired, remaining) = std::mem::take(queue).into_iter().partition(is_expired);
        *queue = remaining;
        expired
    }

    /// If only the partition's log is stalled, removes and returns its newest batches beyond a tenth of a core's
    /// memory for requests. The shard's own memory is no measure, because a network core has much less.
    pub(super) fn take_excess(&self, id: PartitionId) -> VecDeque<ParkedBatch> {
        let partitions = self.context.partitions.borrow();
        let level = partitions.get(&id).map(|partition| self.store.tails.queue_level(&partition.log.borrow()));
        let mut queues = self.queues.borrow_mut();
        let Some(queue) = queues.get_mut(&id).filter(|_| level == Some(QueueLevel::Stalled)) else {
            return VecDeque::new();
        };
        let max_bytes = self.context.memory_budget.limit(Class::Requests) / 10;
        let mut bytes = 0;
        let first_excess = queue.iter().position(|parked| {
            bytes += parked.bytes();
            bytes > max_bytes
        });
        // A write that is this recent began during the stall.
        let is_alone = || self.context.journal.has_proven_fast(SLOW_JOURNAL_TIME, DIRECT_QUEUE_STALL_TIME / 4);
        let Some(at) = first_excess.filter(|_| is_alone()) else { return VecDeque::new() };
        let (mut kept, excess) = queue.split_off(at).into_iter().partition(|parked| parked.batch.acks == 0);
        queue.append(&mut kept);
        excess
    }

    /// Returns the number of parked batches.
    pub(crate) fn waiting(&self) -> usize {
        self.queues.borrow().values().map(|queue| 1 + queue.len()).sum()
    }
}
