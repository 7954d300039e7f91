//! The queue of produce requests, and a second queue for expensive batches, called the slow path.
//!
//! Batches are validated and appended one at a time, in arrival order. A batch moves to the slow path, where others can
//! overtake it, in either of these cases:
//! - Its validation takes more than about a millisecond, because it decompresses to a large size.
//! - It is so large that it needs a journal file of its own.
//!
//! The slow path validates one batch at a time to limit memory use, and serves connections round-robin.
//!
//! Invariant: batches from one connection enter a partition in arrival order. While a batch is on the slow path, later
//! batches from the same connection to the same partition queue behind it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future;

use super::Appended;
use crate::io::local::Notify;
use crate::io::{BYTES_PER_COST, Instant, Io, TIME_SLICE, YieldBudget};
use crate::log::PartitionId;
use crate::protocol::{ErrorCode, Uuid};
use crate::record::{DetachedValidated, Rejected, Scratch, Validated, validate_yielding};
use crate::shard::Shard;
use crate::shard::message::{Origin, Parts, Produce, ProducePart, Produced};
use crate::shard::partition::BatchRules;
use crate::shard::reply::ReplyTo;

/// Minimum time that a large or slow produced batch gets for validation, even if its request's deadline passes
/// meanwhile.
///
/// Such batches are validated one at a time. Under overload, each would otherwise reach the front of the queue just
/// before its deadline, and all would time out.
const MIN_VALIDATION_TIME: Duration = Duration::from_secs(5);

/// A produce request being processed, with the per-partition results so far.
pub(super) struct InFlightProduce {
    pub(super) produce: Produce,
    reply: Cell<Option<ReplyTo>>,
    results: RefCell<Parts<Option<Appended>>>,
    remaining: Cell<usize>,
    /// When the produce request was taken from the shard's queue for processing.
    started_at: Instant,
    /// When the last batch was appended or rejected.
    finished_at: Cell<Option<Instant>>,
}

impl InFlightProduce {
    fn new(produce: Produce, reply: ReplyTo, started_at: Instant) -> Rc<InFlightProduce> {
        let remaining = Cell::new(produce.parts.len());
        let results = RefCell::new(produce.parts.iter().map(|_| None).collect());
        Rc::new(InFlightProduce {
            produce,
            reply: Cell::new(Some(reply)),
            results,
            remaining,
            started_at,
            finished_at: Cell::new(None),
        })
    }
}

/// A batch validation in progress.
type PendingValidation = Pin<Box<dyn Future<Output = ValidationOutcome>>>;

/// The outcome of a batch validation.
struct ValidationOutcome {
    verdict: Result<DetachedValidated, Rejected>,
    /// CPU work that the validation took, in the units that [`YieldBudget`] counts to decide when a task must yield.
    cost: usize,
    scratch: Scratch,
}

/// A produced batch that was set aside so that it does not delay others: it is very large or slow to validate, or must
/// follow such a batch.
struct SlowBatch {
    request: Rc<InFlightProduce>,
    part: usize,
    /// The batch's partly completed validation, to be resumed. `None` if validation must start from the beginning.
    check: Option<PendingValidation>,
}

/// FIFO queue of produce requests waiting to be validated and appended.
#[derive(Default)]
pub(crate) struct ProduceQueue {
    /// The queued requests, each with its reply channel.
    pub(crate) produces: RefCell<VecDeque<(Produce, ReplyTo)>>,
    pub(crate) notify: Notify,
    pub(crate) scratch: RefCell<Scratch>,
}

/// Per-connection queues of batches that are too large or too slow to validate for the main produce queue.
#[derive(Default)]
pub(crate) struct SlowPath {
    queues: RefCell<BTreeMap<Origin, VecDeque<SlowBatch>>>,
    /// Number of batches that were set aside as large or slow and are not finished yet, per connection and partition.
    waiting: RefCell<BTreeMap<(Origin, PartitionId), usize>>,
    notify: Notify,
    scratch: RefCell<Option<Scratch>>,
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

    fn push(&self, batch: SlowBatch) {
        let (origin, id) = (batch.request.produce.origin, batch.request.produce.parts[batch.part].id);
        *self.waiting.borrow_mut().entry((origin, id)).or_default() += 1;
        self.queues.borrow_mut().entry(origin).or_default().push_back(batch);
        self.notify.notify();
    }

    /// Takes the next batch from the queues of large or slow batches, or returns `None` if all are empty. Connections
    /// take turns, each giving its oldest batch. `last` is the connection served most recently.
    fn next(&self, last: Origin) -> Option<SlowBatch> {
        let mut queues = self.queues.borrow_mut();
        let following = queues.range((Bound::Excluded(last), Bound::Unbounded)).next();
        let origin = *following.or_else(|| queues.iter().next())?.0;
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
            let is_expired = |batch: &SlowBatch| batch.request.produce.deadline <= now;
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
    /// Task that validates and appends queued produce requests. Never returns.
    pub(in crate::shard) async fn run_produce_queue(self: &Rc<Shard>) {
        let yield_budget = YieldBudget::new(&self.context.io);
        let pop = || self.queue.produces.borrow_mut().pop_front();
        loop {
            self.queue.notify.wait_until(|| (!self.queue.produces.borrow().is_empty()).then_some(())).await;
            // A request starts when the previous one finishes, which saves a clock read.
            let mut finished_at = None;
            while let Some((produce, reply)) = pop() {
                let started_at = finished_at.unwrap_or_else(|| self.context.io.now()).max(produce.sent_at);
                let request = InFlightProduce::new(produce, reply, started_at);
                if request.produce.parts.is_empty() {
                    self.respond_if_complete(&request);
                }
                for part in 0..request.produce.parts.len() {
                    yield_budget.spend(1 + request.produce.parts[part].records.len() / BYTES_PER_COST).await;
                    let cost = self.process_part(&request, part).await;
                    yield_budget.spend(cost).await;
                }
                finished_at = request.finished_at.get();
            }
        }
    }

    /// Validates and appends the batch at index `part` of a produce request. A batch that is very large or slow to
    /// validate is moved to a separate queue instead.
    ///
    /// Returns the CPU cost of work such as decompression, which the caller uses to decide when to yield. This excludes
    /// the cost for the batch's size on the wire, which the caller counts itself.
    async fn process_part(self: &Rc<Shard>, request: &Rc<InFlightProduce>, part: usize) -> usize {
        let input = &request.produce.parts[part];
        if self.slow_path.contains(request.produce.origin, input.id) {
            self.slow_path.push(SlowBatch { request: request.clone(), part, check: None });
            return 0;
        }
        let rules = match self.rules_for(input) {
            Ok(rules) => rules,
            Err(rejection) => {
                self.complete_part(request, part, (rejection, None));
                return 0;
            }
        };
        let now_ms = self.context.io.wall_clock_ms();
        if input.records.len() > self.context.max_batch_bytes {
            // An oversized batch has to wait for a dedicated journal file.
            self.slow_path.push(SlowBatch { request: request.clone(), part, check: None });
            return 0;
        }
        if rules.is_cheap_to_validate(input) {
            let result = rules.validate(input, request.produce.version, now_ms, &mut self.queue.scratch.borrow_mut());
            let appended = self.append_or_reject(request, part, result).await;
            self.complete_part(request, part, appended);
            return 0;
        }
        if self.slow_path.contains_origin(request.produce.origin) {
            // A connection with a batch on the slow path probably sends more of the same, so skip the attempt.
            self.slow_path.push(SlowBatch { request: request.clone(), part, check: None });
            return 0;
        }
        let scratch = self.queue.scratch.take();
        let mut check = check(&self.context.io, rules, input, request.produce.version, now_ms, scratch);
        match future::poll_once(&mut check).await {
            None => {
                // A partial validation holds memory. Keep it only if this batch is next; otherwise restart it later.
                let check = self.slow_path.is_empty().then_some(check);
                self.slow_path.push(SlowBatch { request: request.clone(), part, check });
                TIME_SLICE
            }
            Some(ValidationOutcome { verdict, cost, scratch }) => {
                *self.queue.scratch.borrow_mut() = scratch;
                let result = verdict.map(|verdict| verdict.attach(&input.records));
                let appended = self.append_or_reject(request, part, result).await;
                self.complete_part(request, part, appended);
                cost
            }
        }
    }

    /// Task that validates and appends produced batches that are very large or slow to validate. They have their own
    /// queue, so that they do not delay other batches. Never returns.
    pub(in crate::shard) async fn run_slow_path(self: Rc<Shard>) {
        let mut last = Origin::default();
        loop {
            let SlowBatch { request, part, check: validation } =
                self.slow_path.notify.wait_until(|| self.slow_path.next(last)).await;
            let input = &request.produce.parts[part];
            last = request.produce.origin;
            let validation = match validation {
                Some(check) => Ok(check),
                None => self.rules_for(input).map(|rules| {
                    let scratch = self.slow_path.scratch.take().unwrap_or_default();
                    check(
                        &self.context.io,
                        rules,
                        input,
                        request.produce.version,
                        self.context.io.wall_clock_ms(),
                        scratch,
                    )
                }),
            };
            let appended = match validation {
                Err(rejection) => (rejection, None),
                Ok(check) => match self.validate_with_timeout(&request, check).await {
                    Some(ValidationOutcome { verdict, scratch, .. }) => {
                        *self.slow_path.scratch.borrow_mut() = Some(scratch);
                        let result = verdict.map(|verdict| verdict.attach(&input.records));
                        self.append_or_reject(&request, part, result).await
                    }
                    // The request has timed out. Abandon the validation so that other batches can proceed.
                    None => (self.reject_retriable(input, ErrorCode::RequestTimedOut), None),
                },
            };
            self.slow_path.finish(last, input.id);
            self.complete_part(&request, part, appended);
        }
    }

    /// Awaits `check`, the validation of a produced batch. Returns `None` if it times out.
    async fn validate_with_timeout(
        &self,
        request: &InFlightProduce,
        check: PendingValidation,
    ) -> Option<ValidationOutcome> {
        let until = request.produce.deadline.max(self.context.io.now() + MIN_VALIDATION_TIME);
        let timeout = async {
            self.context.io.sleep_until(until).await;
            None
        };
        future::or(async { Some(check.await) }, timeout).await
    }

    /// Fails every queued produce request whose deadline has passed, with `REQUEST_TIMED_OUT`. Covers both the main
    /// queue and the separate queue for batches that are large or slow to validate.
    pub(super) fn expire_queued(&self) {
        if planted!(QueueWaitsForItsHead) {
            return;
        }
        let now = self.context.io.now();
        let is_expired = |(produce, ..): &(Produce, ReplyTo)| produce.deadline <= now;
        if self.queue.produces.borrow().iter().any(is_expired) {
            let queued = self.queue.produces.take();
            let (timed_out, remaining): (VecDeque<_>, _) = queued.into_iter().partition(is_expired);
            *self.queue.produces.borrow_mut() = remaining;
            for (produce, reply) in timed_out {
                let request = InFlightProduce::new(produce, reply, now);
                (0..request.produce.parts.len()).for_each(|part| self.expire_part(&request, part));
            }
        }
        for SlowBatch { request, part, .. } in self.slow_path.take_expired(now) {
            self.slow_path.finish(request.produce.origin, request.produce.parts[part].id);
            self.expire_part(&request, part);
        }
    }

    fn expire_part(&self, request: &InFlightProduce, part: usize) {
        let rejection = self.reject_retriable(&request.produce.parts[part], ErrorCode::RequestTimedOut);
        self.complete_part(request, part, (rejection, None));
    }

    /// Returns the validation rules for a batch, or an error result if its partition cannot accept appends.
    fn rules_for(&self, part: &ProducePart) -> Result<BatchRules, Produced> {
        let rules = match self.context.partitions.borrow().get(&part.id) {
            Some(partition) if partition.epoch_if_leader().is_some() && !self.health.accepts_appends() => {
                Err(ErrorCode::KafkaStorageError)
            }
            Some(partition) => partition.batch_rules(),
            None => Err(ErrorCode::NotLeaderOrFollower),
        };
        // Record the rejection, so that no later batch of this producer is accepted before this one is retried.
        rules.map_err(|rejection| self.reject_retriable(part, rejection))
    }

    async fn append_or_reject(
        self: &Rc<Shard>,
        request: &InFlightProduce,
        part: usize,
        result: Result<Validated<'_>, Rejected>,
    ) -> Appended {
        let input = &request.produce.parts[part];
        match result {
            Ok(batch) => self.append(&request.produce, input, batch).await,
            Err(rejected) => {
                let partitions = self.context.partitions.borrow();
                let rejection = partitions.get(&input.id).map(|partition| partition.rejected(rejected));
                (rejection.unwrap_or(Produced::rejected(ErrorCode::NotLeaderOrFollower)), None)
            }
        }
    }

    fn complete_part(&self, request: &InFlightProduce, part: usize, appended: Appended) {
        if self.cluster.is_some()
            && matches!(appended.0.error, ErrorCode::KafkaStorageError | ErrorCode::RequestTimedOut)
        {
            self.report_disk_problem(request.produce.parts[part].id);
        }
        let previous = request.results.borrow_mut()[part].replace(appended);
        assert!(previous.is_none(), "each batch of a produce request must get exactly one result");
        request.remaining.set(request.remaining.get() - 1);
        self.respond_if_complete(request);
    }

    fn respond_if_complete(&self, request: &InFlightProduce) {
        if request.remaining.get() > 0 {
            return;
        }
        let parts = request.produce.parts.len();
        let (mut results, mut ends) = (Parts::with_capacity(parts), Parts::with_capacity(parts));
        for result in request.results.borrow_mut().iter_mut() {
            let (result, end) =
                result.take().expect("every partition of a completed produce request must have a result");
            results.push(result);
            ends.push(end);
        }
        request.finished_at.set(Some(self.stats.record_stages(request.produce.sent_at, request.started_at)));
        let reply = request.reply.take().expect("a produce request must complete only once");
        self.respond_when_durable(&request.produce, results, &ends, reply);
    }
}

/// Returns a future that validates one partition's batch, yielding periodically.
fn check(
    io: &Io,
    rules: BatchRules,
    part: &ProducePart,
    version: i16,
    now_ms: i64,
    mut scratch: Scratch,
) -> PendingValidation {
    let (yield_budget, records) = (YieldBudget::new(io), part.records.clone());
    Box::pin(async move {
        let cost = Cell::new(0);
        let work = async |bytes: usize| {
            let more = bytes.div_ceil(BYTES_PER_COST);
            cost.set(cost.get() + more);
            yield_budget.spend(more).await;
        };
        let append = rules.append(version, now_ms);
        let result = validate_yielding(&records, &rules.topic, &append, &mut scratch, &work).await;
        ValidationOutcome { verdict: result.map(Validated::detach), cost: cost.get(), scratch }
    })
}
