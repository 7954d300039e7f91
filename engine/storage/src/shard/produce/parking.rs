//! Parking: a validated batch that waits for its own log, its data directory, a handover or the check of its remote
//! tier leaves the produce queue or the slow path, so that the batches of other partitions can pass it.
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
//! While its partition is paused, a batch waits for at most half of its request's own timeout, counted from when the pause
//! first held up its connection. Responses keep the order of the requests, and a client that timed out would also send
//! the stored batches of its other requests again.
//!
//! Invariants:
//! - While a partition has parked batches, its later batches are parked behind them.
//! - A batch is appended only if no other broker has led since it was parked.
//! - A parked batch outlasts its deadline by at most [`CHECK_INTERVAL`].

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use engine_replication::WriteMode;
use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::DIRECT_QUEUE_STALL_TIME;
use engine_runtime::memory::{Class, Permit, Reservation};
use wire::protocol::ErrorCode;
use wire::record::Checked;

use crate::log::PartitionId;
use crate::log::partition::direct::QueueLevel;
use crate::shard::context::ShardContext;
use crate::shard::context::node_events::held_connections::MAX_PARKING_PAUSE;
use crate::shard::context::remote_tier::RemoteTier;
use crate::shard::disk::LogStore;
use crate::shard::disk::disk_errors::DiskHealth;
use crate::shard::message::exchange::ProduceBatch;
use crate::shard::message::{Origin, ProducePart};
use crate::shard::partition::Partition;

/// How often parked batches are checked for their deadlines, a stall of their log and a change of its role.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The time of a journal write from which the whole disk counts as slow, so that a stalled log harms no other.
const SLOW_JOURNAL_TIME: Duration = Duration::from_millis(100);

/// A batch that has passed validation, and waits for its partition.
pub(super) struct ParkedBatch {
    pub(super) batch: ProduceBatch,
    pub(super) checked: Checked,
    pub(super) leader_epoch: i32,
    parked_at: Instant,
    /// Set once a pause has delayed the batch.
    pause_wait: OnceCell<PauseWait>,
    /// The permit of an oversized batch, which also covers its recompressed form.
    _permit: Option<Permit>,
    /// The memory of the recompressed form of any other batch.
    memory: Reservation,
}

/// The wait of a batch for the end of a pause.
struct PauseWait {
    context: Rc<ShardContext>,
    /// The batch's connection, if the node remembers its wait.
    held: Option<Origin>,
    deadline: Instant,
}

impl PauseWait {
    fn begin(context: &Rc<ShardContext>, batch: &ProduceBatch, paused_since: Instant, now: Instant) -> PauseWait {
        let context = context.clone();
        let remaining = batch.deadline.since(now);
        // Such a producer waits for no response, and would not send the batch again.
        if batch.acks == 0 {
            return PauseWait { context, held: None, deadline: now + remaining / 2 };
        }
        let since = context.node_events.held_connections.hold(batch.origin, paused_since, now);
        let timeout = Duration::from_millis(batch.timeout_ms.into()).min(remaining);
        PauseWait {
            context,
            held: since.and(Some(batch.origin)),
            deadline: since.unwrap_or(paused_since) + timeout / 2,
        }
    }
}

impl Drop for PauseWait {
    fn drop(&mut self) {
        if let Some(origin) = self.held {
            self.context.node_events.held_connections.release(origin, self.deadline.min(self.context.io.coarse_now()));
        }
    }
}

impl ParkedBatch {
    fn bytes(&self) -> usize {
        self.batch.part.records.len() + self.memory.bytes()
    }

    fn is_paused(&self, partition: &Partition) -> bool {
        partition.write_mode(self.batch.acks) == WriteMode::Paused
    }

    /// Returns the error of a batch that has waited too long. That of a handover does not count as a fault of the disk.
    fn expiry(&self, context: &Rc<ShardContext>, partition: &Partition, now: Instant) -> Option<ErrorCode> {
        if self.is_paused(partition)
            && let Some(paused_since) = partition.replicated.as_ref().and_then(|it| it.paused_since)
        {
            let wait = self.pause_wait.get_or_init(|| PauseWait::begin(context, &self.batch, paused_since, now));
            if now >= wait.deadline.min(paused_since + MAX_PARKING_PAUSE) {
                return Some(ErrorCode::NotLeaderOrFollower);
            }
        }
        (self.batch.deadline <= now).then_some(ErrorCode::RequestTimedOut)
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

    /// Returns true if `batch` has to wait for something that other partitions do not need.
    #[inline]
    pub(super) fn must_park(&self, batch: &ProduceBatch, remote: &RemoteTier) -> bool {
        let part = &batch.part;
        let partitions = self.context.partitions.borrow();
        let Some(partition) = partitions.get(&part.id) else { return false };
        self.store.tails.queue_level(&partition.log.borrow()) >= QueueLevel::Full
            || self.store.data_dirs.len() > 1 && !partition.data_dir().has_quota(part.records.len())
            || partition.write_mode(batch.acks) == WriteMode::Paused
            || remote.is_unchecked(part.id)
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
        let parked_at = self.context.io.coarse_now();
        let pause_wait = OnceCell::new();
        queue.push_back(ParkedBatch { batch, checked, leader_epoch, parked_at, pause_wait, _permit: permit, memory });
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
    pub(super) async fn wait_for_log(&self, parked: &ParkedBatch, remote: &RemoteTier) -> Result<(), ErrorCode> {
        loop {
            let Some(event) = self.awaited_event(parked, remote)? else { return Ok(()) };
            self.context.io.timeout(CHECK_INTERVAL, event.notified_since(event.generation())).await;
        }
    }

    /// Returns the event that may unblock `parked`, or `None` if the batch can be appended.
    fn awaited_event<'a>(
        &'a self,
        parked: &ParkedBatch,
        remote: &'a RemoteTier,
    ) -> Result<Option<&'a Notify>, ErrorCode> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&parked.batch.part.id);
        let partition = partition.filter(|partition| partition.leads_since(parked.leader_epoch));
        let partition = partition.ok_or(ErrorCode::NotLeaderOrFollower)?;
        partition.batch_rules()?;
        if !self.health.accepts_appends() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if let Some(error) = parked.expiry(&self.context, partition, self.context.io.coarse_now()) {
            return Err(error);
        }
        if parked.is_paused(partition) {
            return Ok(Some(&self.context.pause_ended));
        }
        if remote.is_unchecked(parked.batch.part.id) {
            return Ok(Some(&remote.checked));
        }
        Ok((self.store.tails.queue_level(&partition.log.borrow()) >= QueueLevel::Full).then_some(&self.store.drained))
    }

    /// Removes and returns the partition's batches that have waited too long, each with its error.
    pub(super) fn take_expired(&self, id: PartitionId, now: Instant) -> Vec<(ParkedBatch, ErrorCode)> {
        let partitions = self.context.partitions.borrow();
        let mut queues = self.queues.borrow_mut();
        let mut expired = Vec::new();
        if let Some((partition, queue)) = partitions.get(&id).zip(queues.get_mut(&id))
            && queue.iter().any(|parked| parked.expiry(&self.context, partition, now).is_some())
        {
            for parked in std::mem::take(queue) {
                match parked.expiry(&self.context, partition, now) {
                    Some(error) => expired.push((parked, error)),
                    None => queue.push_back(parked),
                }
            }
        }
        expired
    }

    /// If only the partition's log is stalled, or its handover is slow, removes and returns its newest batches beyond a
    /// tenth of a core's memory for requests. The shard's own memory is no measure, because a network core has much less.
    pub(super) fn take_excess(&self, id: PartitionId) -> VecDeque<ParkedBatch> {
        let partitions = self.context.partitions.borrow();
        let mut queues = self.queues.borrow_mut();
        let Some((partition, queue)) = partitions.get(&id).zip(queues.get_mut(&id)) else { return VecDeque::new() };
        let is_slow_handover = queue.front().is_some_and(|oldest| {
            oldest.is_paused(partition) && self.context.io.now().since(oldest.parked_at) >= DIRECT_QUEUE_STALL_TIME
        });
        if !is_slow_handover && self.store.tails.queue_level(&partition.log.borrow()) != QueueLevel::Stalled {
            return VecDeque::new();
        }
        let max_bytes = self.context.memory_budget.limit(Class::Requests) / 10;
        let mut bytes = 0;
        let first_excess = queue.iter().position(|parked| {
            bytes += parked.bytes();
            bytes > max_bytes
        });
        // A write that is this recent began during the stall.
        let is_alone = || self.context.journal.has_proven_fast(SLOW_JOURNAL_TIME, DIRECT_QUEUE_STALL_TIME / 4);
        let Some(at) = first_excess.filter(|_| is_slow_handover || is_alone()) else { return VecDeque::new() };
        let (mut kept, excess) = queue.split_off(at).into_iter().partition(|parked| parked.batch.acks == 0);
        queue.append(&mut kept);
        excess
    }

    /// Returns the number of parked batches.
    pub(crate) fn waiting(&self) -> usize {
        self.queues.borrow().values().map(|queue| 1 + queue.len()).sum()
    }
}
