//! The queue of the produced batches for a shard's own partitions.
//!
//! Batches are validated and appended one at a time, in arrival order. A batch from another core usually brings its
//! verdict along; see [`super::prevalidation`]. A batch moves to the [slow path](super::slow_path), where others can
//! overtake it, in any of these cases:
//! - Its validation takes more than about a millisecond, because it decompresses to a large size.
//! - It is so large that it needs a journal file of its own.
//! - It needs a permit from the node's allowance; see [`oversized`].
//! - It has a schema id that the registry does not know yet; see [`super::schema_ids`].
//!
//! A slow batch releases its turn while it waits for a permit or for the registry, because either may need the batch of
//! another connection. Neither queue waits for a single log; see [`super::parking`].
//!
//! Invariant: batches from one connection enter a partition in arrival order. While a batch is on the slow path, later
//! batches from the same connection to the same partition queue behind it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{BYTES_PER_COST, Class, TIME_SLICE, WarningThrottle, YieldBudget};
use engine_runtime::memory::Permit;
use wire::protocol::{ApiKey, ErrorCode};
use wire::record::{Checked, Rejected};

use super::oversized;
use super::slow_path::{SlowBatch, Turn};
use super::validator::{SlowValidation, Unfinished};
use crate::shard::Shard;
use crate::shard::message::exchange::{MAX_IDLE_CAPACITY, Prevalidation, ProduceBatch};
use crate::shard::message::{APPEND_TIMEOUT, LogEnd, Origin, PartitionId, ProducePart};
use crate::shard::partition::BatchRules;

/// Minimum interval between the warnings of a shard about batches that cannot fit into memory.
const MEMORY_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of consecutive batches that share one reading of the clocks.
const MAX_BATCHES_PER_CLOCK_READ: usize = 32;

/// The connection of a batch that a broker has built. No client connection has this id.
const INTERNAL_CONNECTION: u64 = u64::MAX;

impl ProduceBatch {
    /// Returns true for a batch of [`Shard::append_internal`].
    pub(super) fn is_internal(&self) -> bool {
        self.origin.1 == INTERNAL_CONNECTION
    }
}

/// FIFO queue of batches waiting to be validated and appended.
pub(crate) struct ProduceQueue {
    batches: RefCell<VecDeque<ProduceBatch>>,
    notify: Notify,
    memory_warning: WarningThrottle,
}

impl Default for ProduceQueue {
    fn default() -> ProduceQueue {
        let memory_warning = WarningThrottle::new(MEMORY_WARNING_INTERVAL);
        ProduceQueue { batches: RefCell::default(), notify: Notify::default(), memory_warning }
    }
}

/// The verdict of a slow batch, which keeps its turn until the append. Only the turn limits the number of recompressed
/// batches without a permit.
struct SlowVerdict {
    verdict: Result<Checked, Rejected>,
    permit: Option<Permit>,
    _turn: Turn,
}

impl Shard {
    /// Appends a batch that a broker has built, such as one of dead letters, in the way of a producer's batch with
    /// `acks=all` on a flushed topic. Returns the error code of a Produce response. Fails with `INVALID_UPDATE_VERSION`, and appends
    /// nothing, if the log does not have `expected_end`.
    pub async fn append_internal(&self, id: PartitionId, records: Bytes, expected_end: Option<LogEnd>) -> ErrorCode {
        let budget = &self.context.memory_budget;
        // An oversized batch comes with its permit.
        let mut memory = budget.empty_reservation(engine_runtime::memory::Class::Groups);
        memory.force_resize(if records.len() > budget.oversized_bytes() { 0 } else { records.len() });
        let pending = self.exchange.begin(1, &Notify::default());
        let now = self.context.io.now();
        let origin: Origin = (self.context.number, INTERNAL_CONNECTION);
        self.enqueue(ProduceBatch {
            part: ProducePart { id, records, guard: None },
            acks: -1,
            version: *ApiKey::Produce.versions().end(),
            origin,
            sent_at: now,
            deadline: now + APPEND_TIMEOUT,
            timeout_ms: APPEND_TIMEOUT.as_millis() as u32,
            reply_to: pending.address(0),
            shard: self.context.number,
            prevalidation: None,
            expected_end: expected_end.map(Box::new),
        });
        pending.results().await[0].error
    }

    /// Queues a batch for one of this shard's partitions. Batches are validated in the order of these calls.
    pub fn enqueue(&self, batch: ProduceBatch) {
        let mut batches = self.queue.batches.borrow_mut();
        batches.push_back(batch);
        if batches.len() == 1 {
            self.queue.notify.notify();
        }
    }

    /// Task that validates and appends queued batches. Never returns.
    pub(in crate::shard) async fn run_produce_queue(self: &Rc<Shard>) {
        let io = &self.context.io;
        let (yield_budget, stages) = (YieldBudget::new(io), &io.stats().stages);
        let pop = || self.queue.batches.borrow_mut().pop_front();
        loop {
            let queued = || Some(self.queue.batches.borrow().len()).filter(|queued| *queued > 0);
            let max_batches = self.queue.notify.wait_until(queued).await.min(MAX_BATCHES_PER_CLOCK_READ) as u32;
            let (started_at, now_ms, mut processed) = (io.now(), io.wall_clock_ms(), 0);
            while let Some(batch) = pop() {
                stages.queue.record(started_at.since(batch.sent_at));
                yield_budget.spend(1 + batch.part.records.len() / BYTES_PER_COST).await;
                let cost = self.process(batch, now_ms).await;
                yield_budget.spend(cost).await;
                processed += 1;
                // The coarse clock moves if this task has waited or yielded, which makes `now_ms` stale.
                if processed == max_batches || io.coarse_now() != started_at {
                    break;
                }
            }
            stages.append.record_many(io.now().since(started_at) / processed, processed.into());
            if queued().is_none() {
                self.queue.batches.borrow_mut().shrink_to(MAX_IDLE_CAPACITY);
            }
        }
    }

    /// Validates and appends a batch, or moves it to the slow path.
    ///
    /// Returns the CPU cost of work such as decompression, which the caller uses to decide when to yield. This excludes
    /// the cost for the batch's size on the wire, which the caller counts itself.
    async fn process(self: &Rc<Shard>, mut batch: ProduceBatch, now_ms: i64) -> usize {
        if self.slow_path.unfinished.has_predecessor(&batch) {
            self.move_to_slow_path(batch, None);
            return 0;
        }
        let Some(rules) = self.rules_or_reject(&batch) else { return 0 };
        let budget = &self.context.memory_budget;
        // A very large batch has to wait for a dedicated journal file or a permit.
        if batch.part.records.len() > self.context.max_batch_bytes.min(budget.oversized_bytes()) {
            self.move_to_slow_path(batch, None);
            return 0;
        }
        let (verdict, cost) = if let Some(verdict) = take_verdict(&mut batch, &rules) {
            let cost = verdict.as_ref().map_or(0, Checked::recompressed_bytes) / BYTES_PER_COST;
            (verdict, cost)
        } else if rules.is_cheap_to_validate(&batch.part) {
            (self.validator.check_cheap(rules, &batch, now_ms).verdict, 0)
        } else if self.slow_path.has_task(batch.origin)
            || oversized::is_oversized(&batch.part.records, &rules.topic, budget)
        {
            // A connection with a batch on the slow path probably sends more of the same.
            self.move_to_slow_path(batch, None);
            return 0;
        } else {
            match self.validator.attempt(rules, &batch, now_ms).await {
                Ok(outcome) if outcome.needs_more_memory() => {
                    self.move_to_slow_path(batch, None);
                    return outcome.cost;
                }
                Ok(outcome) => (outcome.verdict, outcome.cost),
                Err(unfinished) => {
                    self.move_to_slow_path(batch, Some(unfinished));
                    return TIME_SLICE;
                }
            }
        };
        if self.schema_ids.find_unknown(batch.part.id.topic_id, &verdict).is_some() {
            self.move_to_slow_path(batch, None);
            return cost;
        }
        self.append_or_reject(&batch, verdict, now_ms, None).await;
        cost
    }

    fn move_to_slow_path(self: &Rc<Shard>, batch: ProduceBatch, unfinished: Option<Unfinished>) {
        let origin = batch.origin;
        if self.slow_path.push(batch, unfinished, &self.validator) {
            self.context.io.spawn(Class::Foreground, self.clone().run_slow_path(origin));
        }
    }

    /// Task that validates and appends the slow batches of one connection, until it has none.
    async fn run_slow_path(self: Rc<Shard>, origin: Origin) {
        let yield_budget = YieldBudget::new(&self.context.io);
        while let Some(SlowBatch { mut batch, turn, validation }) = self.slow_path.next(origin).await {
            // A batch with a verdict has no validation that would yield.
            if batch.prevalidation.is_some() {
                yield_budget.spend(1 + batch.part.records.len() / BYTES_PER_COST).await;
            }
            // Boxed, so that the tasks that wait for their turn stay small.
            Box::pin(self.process_slowly(&mut batch, turn, validation)).await;
            self.slow_path.unfinished.remove(&batch);
        }
    }

    /// Appends or rejects a batch of the slow path.
    async fn process_slowly(self: &Rc<Shard>, batch: &mut ProduceBatch, turn: Turn, started: Option<SlowValidation>) {
        let topic_id = batch.part.id.topic_id;
        let Some(mut slow) = self.validate_slowly(batch, turn, started).await else { return };
        if self.schema_ids.find_unknown(topic_id, &slow.verdict).is_some() {
            // The wait holds no turn and no memory, so the batch is validated again afterwards.
            drop(slow);
            if !self.schema_ids.catch_up(batch.deadline).await {
                return self.send_retriable(batch, ErrorCode::RequestTimedOut);
            }
            let turn = self.slow_path.regain_turn().await;
            let Some(repeated) = self.validate_slowly(batch, turn, None).await else { return };
            slow = repeated;
            if let Some(rejected) = self.schema_ids.find_unknown(topic_id, &slow.verdict) {
                slow.verdict = Err(rejected);
            }
        }
        self.append_or_reject(batch, slow.verdict, self.context.io.wall_clock_ms(), slow.permit).await;
    }

    /// Validates a batch of the slow path. Returns `None` if it has rejected the batch with a retriable error.
    async fn validate_slowly(
        &self,
        batch: &mut ProduceBatch,
        turn: Turn,
        started: Option<SlowValidation>,
    ) -> Option<SlowVerdict> {
        let validation = if let Some(started) = started {
            started
        } else {
            let rules = self.rules_or_reject(batch)?;
            if let Some(verdict) = take_verdict(batch, &rules) {
                return Some(SlowVerdict { verdict, permit: None, _turn: turn });
            }
            if oversized::is_oversized(&batch.part.records, &rules.topic, &self.context.memory_budget) {
                return self.validate_with_permit(batch, turn).await;
            }
            self.validator.start_slow(rules, batch).await
        };
        let outcome = self.reject_if_timed_out(batch, self.validator.finish_slow(validation, batch.deadline).await)?;
        if outcome.needs_more_memory() {
            return self.validate_with_permit(batch, turn).await;
        }
        Some(SlowVerdict { verdict: outcome.verdict, permit: None, _turn: turn })
    }

    /// Like [`Shard::validate_slowly`], for an oversized batch.
    async fn validate_with_permit(&self, batch: &ProduceBatch, turn: Turn) -> Option<SlowVerdict> {
        let budget = &self.context.memory_budget;
        let plan = match oversized::plan(&batch.part.records, &self.rules_or_reject(batch)?.topic, budget) {
            Ok(plan) => plan,
            Err(rejected) => {
                self.warn_of_memory(batch);
                return Some(SlowVerdict { verdict: Err(rejected), permit: None, _turn: turn });
            }
        };
        drop(turn);
        let claim = budget.allowance().acquire_for(&batch.part.records, plan.bytes);
        let permit = self.reject_if_timed_out(batch, self.context.io.timeout_at(batch.deadline, claim).await)?;
        let turn = self.slow_path.regain_turn().await;
        let rules = self.rules_or_reject(batch)?;
        let outcome =
            self.reject_if_timed_out(batch, self.validator.check_permitted(rules, batch, plan.limits).await)?;
        if outcome.needs_more_memory() {
            self.warn_of_memory(batch);
        }
        Some(SlowVerdict { verdict: outcome.verdict, permit: Some(permit), _turn: turn })
    }

    fn reject_if_timed_out<T>(&self, batch: &ProduceBatch, result: Option<T>) -> Option<T> {
        if result.is_none() {
            self.reject_retriable(batch, ErrorCode::RequestTimedOut);
        }
        result
    }

    fn warn_of_memory(&self, batch: &ProduceBatch) {
        if self.queue.memory_warning.admit(self.context.io.now()).is_some() {
            tracing::warn!(
                partition = %self.context.partition_name(batch.part.id),
                batch_bytes = batch.part.records.len(),
                max_bytes = self.context.memory_budget.allowance().max_bytes(),
                "rejected a batch with MESSAGE_TOO_LARGE, because its request, its decompression window and its stored \
                 copy do not fit into this broker's memory; raise --memory, or make the producer send smaller batches"
            );
        }
    }

    /// Fails every batch in either queue whose deadline has passed, with `REQUEST_TIMED_OUT`.
    pub(super) fn expire_queued(&self) {
        if planted!(QueueWaitsForItsHead) {
            return;
        }
        let now = self.context.io.now();
        let is_expired = |batch: &ProduceBatch| batch.deadline <= now;
        if self.queue.batches.borrow().iter().any(is_expired) {
            let (timed_out, remaining): (VecDeque<_>, _) = self.queue.batches.take().into_iter().partition(is_expired);
            *self.queue.batches.borrow_mut() = remaining;
            timed_out.iter().for_each(|batch| self.reject_retriable(batch, ErrorCode::RequestTimedOut));
        }
        for batch in self.slow_path.take_expired(now) {
            self.slow_path.unfinished.remove(&batch);
            self.reject_retriable(&batch, ErrorCode::RequestTimedOut);
        }
    }

    /// Returns the validation rules for a batch. Rejects the batch instead if its partition cannot accept appends, or
    /// if the receiving core has already decided on a retriable error.
    fn rules_or_reject(&self, batch: &ProduceBatch) -> Option<BatchRules> {
        if let Some(Prevalidation::Retriable(error)) = batch.prevalidation.as_deref() {
            self.send_retriable(batch, *error);
            return None;
        }
        let rules = match self.context.partitions.borrow().get(&batch.part.id) {
            Some(partition) if partition.epoch_if_leader().is_some() && !self.health.accepts_appends() => {
                Err(ErrorCode::KafkaStorageError)
            }
            Some(partition) => partition.batch_rules(),
            None => Err(ErrorCode::NotLeaderOrFollower),
        };
        let mut rules = rules.map_err(|error| self.reject_retriable(batch, error)).ok()?;
        oversized::limit_compression_level(&mut rules.topic, &self.context.memory_budget);
        Some(rules)
    }
}

/// Removes the verdict that the receiving core has given `batch`, and returns it if it holds for `rules`.
#[inline]
fn take_verdict(batch: &mut ProduceBatch, rules: &BatchRules) -> Option<Result<Checked, Rejected>> {
    match *batch.prevalidation.take()? {
        Prevalidation::Verdict(applied, verdict) => (applied == rules.topic).then_some(verdict),
        Prevalidation::Retriable(_) => unreachable!("a batch with a retriable error gets no rules"),
    }
}
