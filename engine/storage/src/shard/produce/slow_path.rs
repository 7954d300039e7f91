//! The slow path: queues for produced batches that would delay others, one for each connection.
//!
//! A shard has one slow path for the batches of its own partitions, and one for the batches that it validates for other
//! shards. Each has a task that handles one batch at a time, and serves the connections round-robin.
//!
//! Invariant: the batches of one connection leave in the order in which they entered, unless they expire.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::memory::Permit;
use wire::protocol::Uuid;
use wire::record::ValidationLimits;

use super::validator::{SlowValidation, Unfinished, Validator};
use crate::log::PartitionId;
use crate::shard::exchange::ProduceBatch;
use crate::shard::message::Origin;

/// The number of unfinished batches, per connection and partition.
#[derive(Default)]
pub(super) struct BatchCounts(RefCell<BTreeMap<(Origin, PartitionId), usize>>);

impl BatchCounts {
    /// Returns true if a batch from the same connection to the same partition as `batch` is unfinished.
    #[inline]
    pub(super) fn has_predecessor(&self, batch: &ProduceBatch) -> bool {
        self.0.borrow().contains_key(&(batch.origin, batch.part.id))
    }

    pub(super) fn contains_origin(&self, origin: Origin) -> bool {
        let first = PartitionId { topic_id: Uuid::ZERO, partition: i32::MIN };
        self.0.borrow().range((origin, first)..).next().is_some_and(|((other, _), _)| *other == origin)
    }

    pub(super) fn add(&self, batch: &ProduceBatch) {
        *self.0.borrow_mut().entry((batch.origin, batch.part.id)).or_default() += 1;
    }

    pub(super) fn remove(&self, batch: &ProduceBatch) {
        let key = (batch.origin, batch.part.id);
        let mut counts = self.0.borrow_mut();
        let count = counts.get_mut(&key).expect("a finished batch must have been counted when it was queued");
        *count -= 1;
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

/// A produced batch that was set aside so that it does not delay others: it is very large or slow to validate, or must
/// follow such a batch.
pub(super) struct SlowBatch {
    pub(super) batch: ProduceBatch,
    pub(super) stage: Stage,
}

/// The next step for a batch on the slow path.
pub(super) enum Stage {
    New,
    /// Resume this partly completed validation.
    Validating(SlowValidation),
    /// Claim a permit, because validation without one has exceeded its limits.
    NeedsPermit,
    /// Validate the batch within these limits.
    Permitted(Permit, ValidationLimits),
}

/// Per-connection queues of batches that are too large or too slow to validate for the main queue.
#[derive(Default)]
pub(crate) struct SlowPath {
    /// The batches from when they enter until the task has finished them, which it must report here.
    pub(super) unfinished: BatchCounts,
    queues: RefCell<BTreeMap<Origin, VecDeque<SlowBatch>>>,
    /// The connections whose oldest batch has left `queues` to wait. Their other batches stay behind it.
    paused: RefCell<BTreeSet<Origin>>,
    /// The batches that hold a permit or the core's slow validation. They go first, because others may wait for either.
    urgent: RefCell<VecDeque<SlowBatch>>,
    notify: Notify,
}

impl SlowPath {
    pub(super) fn push(&self, batch: ProduceBatch, stage: Stage) {
        self.unfinished.add(&batch);
        self.queues.borrow_mut().entry(batch.origin).or_default().push_back(SlowBatch { batch, stage });
        self.notify.notify();
    }

    /// Adds a batch whose validation has used up its first time slice. A partial validation holds memory, so it is kept
    /// only if it can continue at once. Otherwise it starts again later.
    pub(super) fn push_unfinished(&self, batch: ProduceBatch, unfinished: Unfinished, validator: &Validator) {
        let is_next = self.unfinished.0.borrow().is_empty();
        let Some(slow) = is_next.then(|| validator.try_continue(unfinished)).flatten() else {
            return self.push(batch, Stage::New);
        };
        self.unfinished.add(&batch);
        self.push_urgent(batch, Stage::Validating(slow));
    }

    /// Queues a batch that is already counted as unfinished, ahead of the connections' queues.
    pub(super) fn push_urgent(&self, batch: ProduceBatch, stage: Stage) {
        self.urgent.borrow_mut().push_back(SlowBatch { batch, stage });
        self.notify.notify();
    }

    /// Holds back the connection's batches, until [`SlowPath::resume`] or until its urgent batch is taken.
    pub(super) fn pause(&self, origin: Origin) {
        self.paused.borrow_mut().insert(origin);
    }

    pub(super) fn resume(&self, origin: Origin) {
        self.paused.borrow_mut().remove(&origin);
        self.notify.notify();
    }

    /// Waits for the next batch. Connections take turns, each giving its oldest batch. `last` is the connection served
    /// most recently.
    pub(super) async fn next(&self, last: Origin) -> SlowBatch {
        self.notify.wait_until(|| self.try_next(last)).await
    }

    fn try_next(&self, last: Origin) -> Option<SlowBatch> {
        let mut paused = self.paused.borrow_mut();
        if let Some(urgent) = self.urgent.borrow_mut().pop_front() {
            paused.remove(&urgent.batch.origin);
            return Some(urgent);
        }
        let mut queues = self.queues.borrow_mut();
        let in_turn = queues.range((Bound::Excluded(last), Bound::Unbounded)).chain(queues.range(..=last));
        let origin = in_turn.map(|(origin, _)| *origin).find(|origin| !paused.contains(origin))?;
        let queue = queues.get_mut(&origin).expect("the connection was just found in the map");
        let next =
            queue.pop_front().expect("a connection's queue of slow batches must be removed when it becomes empty");
        if queue.is_empty() {
            queues.remove(&origin);
        }
        Some(next)
    }

    /// Removes and returns the batches whose request deadline has passed.
    pub(super) fn take_expired(&self, now: Instant) -> Vec<SlowBatch> {
        let mut expired = Vec::new();
        self.queues.borrow_mut().retain(|_, queue| {
            let is_expired = |slow: &SlowBatch| slow.batch.deadline <= now;
            let (timed_out, remaining): (VecDeque<_>, _) = std::mem::take(queue).into_iter().partition(is_expired);
            expired.extend(timed_out);
            *queue = remaining;
            !queue.is_empty()
        });
        expired
    }
}
