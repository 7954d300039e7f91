//! The queue of produced batches, and a second queue for expensive batches, called the slow path.
//!
//! Batches are validated and appended one at a time, in arrival order. A batch moves to the slow path, where others can
//! overtake it, in any of these cases:
//! - Its validation takes more than about a millisecond, because it decompresses to a large size.
//! - It is so large that it needs a journal file of its own.
//! - It needs a permit from the node's allowance; see [`oversized`].
//!
//! The slow path validates one batch at a time to limit memory use, and serves connections round-robin. It never waits
//! for a permit, because the holder may have a batch in the same queue. The batch waits in a task of its own instead.
//!
//! Invariant: batches from one connection enter a partition in arrival order. While a batch is on the slow path, later
//! batches from the same connection to the same partition queue behind it.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future;

use super::oversized::{self, MemoryPlan};
use crate::io::local::Notify;
use crate::io::{BYTES_PER_COST, Class, Instant, Io, TIME_SLICE, YieldBudget};
use crate::limits::MAX_OVERSIZED_TURN;
use crate::log::PartitionId;
use crate::memory::Permit;
use crate::protocol::{ErrorCode, Uuid};
use crate::record::{DetachedValidated, Rejected, Scratch, Validated, ValidationLimits, validate_yielding};
use crate::shard::Shard;
use crate::shard::exchange::{MAX_IDLE_CAPACITY, ProduceBatch};
use crate::shard::message::Origin;
use crate::shard::partition::BatchRules;

/// Minimum time that a large or slow produced batch gets for validation, even if its request's deadline passes
/// meanwhile.
///
/// Such batches are validated one at a time. Under overload, each would otherwise reach the front of the queue just
/// before its deadline, and all would time out.
const MIN_VALIDATION_TIME: Duration = Duration::from_secs(5);

/// Minimum interval between the warnings of a shard about batches that cannot fit into memory.
const MEMORY_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of consecutive batches that share one reading of the clocks.
const MAX_BATCHES_PER_CLOCK_READ: usize = 32;

/// A batch validation in progress.
type PendingValidation = Pin<Box<dyn Future<Output = ValidationOutcome>>>;

/// The outcome of a batch validation.
struct ValidationOutcome {
    verdict: Result<DetachedValidated, Rejected>,
    /// CPU work that the validation took, in the units that [`YieldBudget`] counts to decide when a task must yield.
    cost: usize,
    scratch: Scratch,
}

impl ValidationOutcome {
    fn needs_more_memory(&self) -> bool {
        self.verdict.as_ref().is_err_and(Rejected::is_for_memory)
    }
}

/// A produced batch that was set aside so that it does not delay others: it is very large or slow to validate, or must
/// follow such a batch.
struct SlowBatch {
    batch: ProduceBatch,
    stage: Stage,
}

/// The next step for a batch on the slow path.
enum Stage {
    New,
    /// Resume this partly completed validation.
    Validating(PendingValidation),
    /// Claim a permit, because validation without one has exceeded its limits.
    NeedsPermit,
    /// Validate the batch within these limits.
    Permitted(Permit, ValidationLimits),
}

/// FIFO queue of batches waiting to be validated and appended.
#[derive(Default)]
pub(crate) struct ProduceQueue {
    batches: RefCell<VecDeque<ProduceBatch>>,
    notify: Notify,
    scratch: RefCell<Scratch>,
}

/// Per-connection queues of batches that are too large or too slow to validate for the main produce queue.
#[derive(Default)]
pub(crate) struct SlowPath {
    queues: RefCell<BTreeMap<Origin, VecDeque<SlowBatch>>>,
    /// Number of batches that were set aside as large or slow and are not finished yet, per connection and partition.
    waiting: RefCell<BTreeMap<(Origin, PartitionId), usize>>,
    /// The connections whose oldest batch has left `queues` to wait for a permit. Their other batches stay behind it.
    paused: RefCell<BTreeSet<Origin>>,
    /// The batches that have received their permit. They go first, because other cores may be waiting for the memory.
    permitted: RefCell<VecDeque<SlowBatch>>,
    notify: Notify,
    scratch: RefCell<Option<Scratch>>,
    next_warning_at: Cell<Instant>,
}

impl SlowPath {
    fn contains(&self, origin: Origin, id: PartitionId) -> bool {
        self.waiting.borrow().contains_key(&(origin, id))
    }

    /// Returns true if the connection has an unfinished batch in this queue of large or slow batches.
    fn contains_origin(&self, origin: Origin) -> bool {
        let first = PartitionId { topic_id: Uuid::ZERO, partition: i32::MIN };
        self.waiting.borrow().range((origin, first)..).next().is_some_and(|((other, _), _)| *other == origin)
    }

    fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    fn push(&self, batch: ProduceBatch, stage: Stage) {
        let (origin, id) = (batch.origin, batch.part.id);
        *self.waiting.borrow_mut().entry((origin, id)).or_default() += 1;
        self.queues.borrow_mut().entry(origin).or_default().push_back(SlowBatch { batch, stage });
        self.notify.notify();
    }

    /// Takes the next batch from the queues of large or slow batches, or returns `None` if all are empty. Connections
    /// take turns, each giving its oldest batch. `last` is the connection served most recently.
    fn next(&self, last: Origin) -> Option<SlowBatch> {
        let mut paused = self.paused.borrow_mut();
        if let Some(permitted) = self.permitted.borrow_mut().pop_front() {
            paused.remove(&permitted.batch.origin);
            return Some(permitted);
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
    fn take_expired(&self, now: Instant) -> Vec<SlowBatch> {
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

    fn finish(&self, origin: Origin, id: PartitionId) {
        let mut waiting = self.waiting.borrow_mut();
        let count =
            waiting.get_mut(&(origin, id)).expect("a finished slow batch must have been counted when it was queued");
        *count -= 1;
        if *count == 0 {
            waiting.remove(&(origin, id));
        }
    }
}

impl Shard {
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
    async fn process(self: &Rc<Shard>, batch: ProduceBatch, now_ms: i64) -> usize {
        if self.slow_path.contains(batch.origin, batch.part.id) {
            self.slow_path.push(batch, Stage::New);
            return 0;
        }
        let Some(rules) = self.rules_or_reject(&batch) else { return 0 };
        let is_cheap = rules.is_cheap_to_validate(&batch.part);
        let budget = &self.context.memory_budget;
        // A very large batch has to wait for a dedicated journal file or a permit. A connection with a batch on the
        // slow path probably sends more of the same.
        if batch.part.records.len() > self.context.max_batch_bytes.min(budget.oversized_bytes())
            || !is_cheap && self.slow_path.contains_origin(batch.origin)
            || !is_cheap && oversized::is_oversized(&batch.part.records, &rules.topic, budget)
        {
            self.slow_path.push(batch, Stage::New);
            return 0;
        }
        let (verdict, cost) = if is_cheap {
            (rules.validate(&batch.part, batch.version, now_ms, &mut self.queue.scratch.borrow_mut()), 0)
        } else {
            let limits = oversized::ordinary_limits(budget);
            let mut check = check(&self.context.io, rules, &batch, now_ms, self.queue.scratch.take(), limits);
            let Some(outcome) = future::poll_once(&mut check).await else {
                // A partial validation holds memory. Keep it only if this batch is next; otherwise restart it later.
                self.slow_path
                    .push(batch, if self.slow_path.is_empty() { Stage::Validating(check) } else { Stage::New });
                return TIME_SLICE;
            };
            if outcome.needs_more_memory() {
                self.slow_path.push(batch, Stage::NeedsPermit);
                return outcome.cost;
            }
            *self.queue.scratch.borrow_mut() = outcome.scratch;
            (outcome.verdict.map(|verdict| verdict.attach(&batch.part.records)), outcome.cost)
        };
        self.append_or_reject(&batch, verdict).await;
        cost
    }

    /// Task that validates and appends produced batches that are very large or slow to validate. They have their own
    /// queue, so that they do not delay other batches. Never returns.
    pub(in crate::shard) async fn run_slow_path(self: Rc<Shard>) {
        let mut last = Origin::default();
        loop {
            let SlowBatch { batch, stage } = self.slow_path.notify.wait_until(|| self.slow_path.next(last)).await;
            last = batch.origin;
            match self.process_slowly(&batch, stage).await {
                Some(plan) => self.await_permit(batch, plan),
                None => self.slow_path.finish(last, batch.part.id),
            }
        }
    }

    /// Appends or rejects a batch of the slow path, unless it needs a permit first. Returns the plan for that permit.
    async fn process_slowly(self: &Rc<Shard>, batch: &ProduceBatch, stage: Stage) -> Option<MemoryPlan> {
        let io = &self.context.io;
        let budget = &self.context.memory_budget;
        let mut permit = None;
        let validation = match stage {
            Stage::Validating(validation) => validation,
            Stage::NeedsPermit => return self.plan_or_reject(batch).await,
            Stage::New => {
                let rules = self.rules_or_reject(batch)?;
                if oversized::is_oversized(&batch.part.records, &rules.topic, budget) {
                    return self.plan_or_reject(batch).await;
                }
                let scratch = self.slow_path.scratch.take().unwrap_or_default();
                check(io, rules, batch, io.wall_clock_ms(), scratch, oversized::ordinary_limits(budget))
            }
            Stage::Permitted(granted, limits) => {
                permit = Some(granted);
                check(io, self.rules_or_reject(batch)?, batch, io.wall_clock_ms(), Scratch::new(), limits)
            }
        };
        let timeout = async {
            self.validation_timeout(batch.deadline).await;
            None
        };
        let Some(outcome) = future::or(async { Some(validation.await) }, timeout).await else {
            self.reject_retriable(batch, ErrorCode::RequestTimedOut);
            return None;
        };
        if outcome.needs_more_memory() {
            if permit.is_none() {
                return self.plan_or_reject(batch).await;
            }
            self.warn_of_memory(batch);
        }
        let verdict = outcome.verdict.map(|verdict| verdict.attach(&batch.part.records));
        if let Some(permit) = &mut permit {
            drop(outcome.scratch);
            permit.shrink_to(match verdict.as_ref().map(|validated| &validated.batch) {
                Ok(Cow::Owned(rewritten)) => 2 * rewritten.len(),
                Ok(Cow::Borrowed(unchanged)) => unchanged.len(),
                Err(_) => 0,
            });
        } else {
            *self.slow_path.scratch.borrow_mut() = Some(outcome.scratch);
        }
        // From the append on, the arena holds a permit for its copy.
        self.append_or_reject(batch, verdict).await;
        None
    }

    /// Completes when a validation that starts now must stop: at its request's `deadline`, or when it has held up
    /// the users of the node's allowance for too long.
    async fn validation_timeout(&self, deadline: Instant) {
        let io = &self.context.io;
        let deadline = deadline.max(io.now() + MIN_VALIDATION_TIME);
        io.sleep_until(deadline.min(io.now() + MAX_OVERSIZED_TURN)).await;
        if !self.context.memory_budget.allowance().has_waiters() {
            io.sleep_until(deadline).await;
        }
    }

    /// Returns the memory that an oversized batch needs. Rejects the batch instead if it cannot be appended.
    async fn plan_or_reject(self: &Rc<Shard>, batch: &ProduceBatch) -> Option<MemoryPlan> {
        let rules = self.rules_or_reject(batch)?;
        match oversized::plan(&batch.part.records, &rules.topic, &self.context.memory_budget) {
            Ok(plan) => Some(plan),
            Err(rejected) => {
                self.warn_of_memory(batch);
                self.append_or_reject(batch, Err(rejected)).await;
                None
            }
        }
    }

    fn warn_of_memory(&self, batch: &ProduceBatch) {
        let now = self.context.io.now();
        if now >= self.slow_path.next_warning_at.get() {
            self.slow_path.next_warning_at.set(now + MEMORY_WARNING_INTERVAL);
            tracing::warn!(
                partition = %self.context.partition_name(batch.part.id),
                batch_bytes = batch.part.records.len(),
                max_bytes = self.context.memory_budget.allowance().max_bytes(),
                "rejected a batch with MESSAGE_TOO_LARGE, because its request, its decompression window and its stored \
                 copy do not fit into this broker's memory; raise --memory, or make the producer send smaller batches"
            );
        }
    }

    /// Lets `batch` wait for its permit until its deadline, while the slow path serves the other connections.
    fn await_permit(self: &Rc<Shard>, batch: ProduceBatch, plan: MemoryPlan) {
        self.slow_path.paused.borrow_mut().insert(batch.origin);
        let claim = self.context.memory_budget.allowance().acquire_for(&batch.part.records, plan.bytes);
        let shard = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            let slow_path = &shard.slow_path;
            let timeout = async {
                shard.context.io.sleep_until(batch.deadline).await;
                None
            };
            if let Some(permit) = future::or(async { Some(claim.await) }, timeout).await {
                let stage = Stage::Permitted(permit, plan.limits);
                slow_path.permitted.borrow_mut().push_back(SlowBatch { batch, stage });
            } else {
                shard.reject_retriable(&batch, ErrorCode::RequestTimedOut);
                slow_path.finish(batch.origin, batch.part.id);
                slow_path.paused.borrow_mut().remove(&batch.origin);
            }
            slow_path.notify.notify();
        });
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
        for SlowBatch { batch, .. } in self.slow_path.take_expired(now) {
            self.slow_path.finish(batch.origin, batch.part.id);
            self.reject_retriable(&batch, ErrorCode::RequestTimedOut);
        }
    }

    /// Returns the validation rules for a batch. If its partition cannot accept appends, rejects the batch instead.
    fn rules_or_reject(&self, batch: &ProduceBatch) -> Option<BatchRules> {
        let rules = match self.context.partitions.borrow().get(&batch.part.id) {
            Some(partition) if partition.epoch_if_leader().is_some() && !self.health.accepts_appends() => {
                Err(ErrorCode::KafkaStorageError)
            }
            Some(partition) => partition.batch_rules(),
            None => Err(ErrorCode::NotLeaderOrFollower),
        };
        rules.map_err(|error| self.reject_retriable(batch, error)).ok()
    }
}

/// Returns a future that validates one partition's batch, yielding periodically.
fn check(
    io: &Io,
    rules: BatchRules,
    batch: &ProduceBatch,
    now_ms: i64,
    mut scratch: Scratch,
    limits: ValidationLimits,
) -> PendingValidation {
    scratch.set_limits(limits);
    let (yield_budget, records, version) = (YieldBudget::new(io), batch.part.records.clone(), batch.version);
    Box::pin(async move {
        let cost = Cell::new(0);
        let work = async |bytes: usize| {
            let more = bytes.div_ceil(BYTES_PER_COST);
            cost.set(cost.get() + more);
            yield_budget.spend(more).await;
        };
        let append = rules.append(version, now_ms);
        let result = validate_yielding(&records, &rules.topic, &append, &mut scratch, &work).await;
        scratch.trim();
        ValidationOutcome { verdict: result.map(Validated::detach), cost: cost.get(), scratch }
    })
}
