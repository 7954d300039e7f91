//! The produce queue and its slow path.
//!
//! Batches are validated and appended one at a time, in arrival order. A batch moves to the slow path, where others can
//! overtake it, if its validation exceeds one time slice (because it decompresses to a large size) or if it needs a
//! dedicated journal file. The slow path validates one batch at a time to limit memory use, and serves connections
//! round-robin.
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
use crate::io::local::Bell;
use crate::io::{BYTES_PER_COST, Instant, Io, Pace, TURN};
use crate::log::PartitionId;
use crate::protocol::{ErrorCode, Uuid};
use crate::record::{Rejected, Scratch, Validated, Verdict, validate_in_turns};
use crate::shard::Shard;
use crate::shard::message::{Origin, Produce, ProducePart, Produced};
use crate::shard::partition::BatchRules;
use crate::shard::reply::ReplyTo;

/// Minimum time allowed for a slow path validation, even past the request's deadline. Otherwise, with many large
/// batches queued, each would time out just before it finished.
const LEAST_CHECK: Duration = Duration::from_secs(5);

/// A produce request being processed, with the per-partition results so far.
pub(super) struct Gathering {
    pub(super) produce: Produce,
    reply: Cell<Option<ReplyTo>>,
    results: RefCell<Vec<Option<Appended>>>,
    left: Cell<usize>,
    /// When the request left the queue.
    begun: Instant,
}

impl Gathering {
    fn new(produce: Produce, reply: ReplyTo, begun: Instant) -> Rc<Gathering> {
        let left = Cell::new(produce.parts.len());
        let results = RefCell::new(produce.parts.iter().map(|_| None).collect());
        Rc::new(Gathering { produce, reply: Cell::new(Some(reply)), results, left, begun })
    }
}

/// A batch validation in progress.
type Check = Pin<Box<dyn Future<Output = Checked>>>;

/// The outcome of a batch validation.
struct Checked {
    verdict: Result<Verdict, Rejected>,
    /// CPU cost of the validation, in [`YieldBudget`] units.
    cost: usize,
    scratch: Scratch,
}

/// One partition's batch waiting on the slow path.
struct Late {
    of: Rc<Gathering>,
    part: usize,
    /// The partly completed validation, if it was kept.
    check: Option<Check>,
}

/// FIFO queue of produce requests waiting to be validated and appended.
#[derive(Default)]
pub(crate) struct Queue {
    /// The queued requests, each with its reply channel and arrival time.
    pub(crate) produces: RefCell<VecDeque<(Produce, ReplyTo, Instant)>>,
    pub(crate) bell: Bell,
    pub(crate) scratch: RefCell<Scratch>,
}

/// Per-connection queues of batches that are too large or too slow to validate for the main produce queue.
#[derive(Default)]
pub(crate) struct Lane {
    late: RefCell<BTreeMap<Origin, VecDeque<Late>>>,
    /// Number of batches on the slow path, per connection and partition.
    waiting: RefCell<BTreeMap<(Origin, PartitionId), usize>>,
    bell: Bell,
    scratch: RefCell<Option<Scratch>>,
}

impl Lane {
    fn holds(&self, origin: Origin, id: PartitionId) -> bool {
        self.waiting.borrow().contains_key(&(origin, id))
    }

    /// Returns true if the connection has any batch on the slow path.
    fn holds_any(&self, origin: Origin) -> bool {
        let first = PartitionId { topic_id: Uuid::ZERO, partition: i32::MIN };
        self.waiting.borrow().range((origin, first)..).next().is_some_and(|((other, _), _)| *other == origin)
    }

    fn is_empty(&self) -> bool {
        self.waiting.borrow().is_empty()
    }

    fn push(&self, late: Late) {
        let (origin, id) = (late.of.produce.origin, late.of.produce.parts[late.part].id);
        *self.waiting.borrow_mut().entry((origin, id)).or_default() += 1;
        self.late.borrow_mut().entry(origin).or_default().push_back(late);
        self.bell.ring();
    }

    /// Pops the oldest batch of the connection that follows `last` in round-robin order.
    fn next(&self, last: Origin) -> Option<Late> {
        let mut late = self.late.borrow_mut();
        let behind = late.range((Bound::Excluded(last), Bound::Unbounded)).next();
        let origin = *behind.or_else(|| late.iter().next())?.0;
        let of_origin = late.get_mut(&origin).expect("the connection was just found in the map");
        let next = of_origin.pop_front().expect("a connection's slow path queue is removed when it becomes empty");
        if of_origin.is_empty() {
            late.remove(&origin);
        }
        Some(next)
    }

    /// Removes and returns the batches whose request deadline has passed.
    fn take_expired(&self, now: Instant) -> Vec<Late> {
        let mut expired = Vec::new();
        self.late.borrow_mut().retain(|_, of_origin| {
            let is_over = |late: &Late| late.of.produce.deadline <= now;
            let (over, left): (VecDeque<_>, _) = std::mem::take(of_origin).into_iter().partition(is_over);
            expired.extend(over);
            *of_origin = left;
            !of_origin.is_empty()
        });
        expired
    }

    fn passed(&self, origin: Origin, id: PartitionId) {
        let mut waiting = self.waiting.borrow_mut();
        let count = waiting.get_mut(&(origin, id)).expect("a batch leaving the slow path must have been counted on entry");
        *count -= 1;
        if *count == 0 {
            waiting.remove(&(origin, id));
        }
    }
}

impl Shard {
    /// Task that validates and appends queued produce requests. Never returns.
    pub(in crate::shard) async fn append_produces(self: &Rc<Shard>) {
        let pace = Pace::new(&self.context.io);
        loop {
            let (produce, reply, came) = self.queue.bell.until(|| self.queue.produces.borrow_mut().pop_front()).await;
            let of = Gathering::new(produce, reply, self.stats.count_wait(came));
            if of.produce.parts.is_empty() {
                self.answer_if_whole(&of);
            }
            for part in 0..of.produce.parts.len() {
                pace.spend(1 + of.produce.parts[part].records.len() / BYTES_PER_COST).await;
                let cost = self.take_part(&of, part).await;
                pace.spend(cost).await;
            }
        }
    }

    /// Validates and appends one partition's batch, or moves it to the slow path. Returns the CPU cost beyond that
    /// already charged for its wire size.
    async fn take_part(self: &Rc<Shard>, of: &Rc<Gathering>, part: usize) -> usize {
        let asked = &of.produce.parts[part];
        if self.lane.holds(of.produce.origin, asked.id) {
            self.lane.push(Late { of: of.clone(), part, check: None });
            return 0;
        }
        let rules = match self.rules_for(asked) {
            Ok(rules) => rules,
            Err(refusal) => {
                self.settle_part(of, part, (refusal, None));
                return 0;
            }
        };
        let now_ms = self.context.io.wall_clock_ms();
        if asked.records.len() > self.context.largest_batch {
            // An oversized batch has to wait for a dedicated journal file.
            self.lane.push(Late { of: of.clone(), part, check: None });
            return 0;
        }
        if !rules.checks_at_once(asked) && self.lane.holds_any(of.produce.origin) {
            // A connection with a batch on the slow path probably sends more of the same, so skip the attempt.
            self.lane.push(Late { of: of.clone(), part, check: None });
            return 0;
        }
        if rules.checks_at_once(asked) {
            let result = rules.validate(asked, of.produce.version, now_ms, &mut self.queue.scratch.borrow_mut());
            let appended = self.judge_and_append(of, part, result).await;
            self.settle_part(of, part, appended);
            return 0;
        }
        let scratch = self.queue.scratch.take();
        let mut check = check(&self.context.io, rules, asked, of.produce.version, now_ms, scratch);
        match future::poll_once(&mut check).await {
            None => {
                // A partial validation holds memory. Keep it only if this batch is next; otherwise restart it later.
                let check = self.lane.is_empty().then_some(check);
                self.lane.push(Late { of: of.clone(), part, check });
                TURN
            }
            Some(Checked { verdict, cost, scratch }) => {
                *self.queue.scratch.borrow_mut() = scratch;
                let result = verdict.map(|verdict| verdict.attach(&asked.records));
                let appended = self.judge_and_append(of, part, result).await;
                self.settle_part(of, part, appended);
                cost
            }
        }
    }

    /// Task that validates and appends the batches on the slow path. Never returns.
    pub(in crate::shard) async fn append_late(self: Rc<Shard>) {
        let mut last = Origin::default();
        loop {
            let Late { of, part, check: begun } = self.lane.bell.until(|| self.lane.next(last)).await;
            let asked = &of.produce.parts[part];
            last = of.produce.origin;
            let begun = match begun {
                Some(check) => Ok(check),
                None => self.rules_for(asked).map(|rules| {
                    let scratch = self.lane.scratch.take().unwrap_or_default();
                    check(&self.context.io, rules, asked, of.produce.version, self.context.io.wall_clock_ms(), scratch)
                }),
            };
            let appended = match begun {
                Err(refusal) => (refusal, None),
                Ok(check) => match self.in_time(&of, check).await {
                    Some(Checked { verdict, scratch, .. }) => {
                        *self.lane.scratch.borrow_mut() = Some(scratch);
                        let result = verdict.map(|verdict| verdict.attach(&asked.records));
                        self.judge_and_append(&of, part, result).await
                    }
                    // The request has timed out. Abandon the validation so that other batches can proceed.
                    None => (self.refuse_for_now(asked, ErrorCode::RequestTimedOut), None),
                },
            };
            self.lane.passed(last, asked.id);
            self.settle_part(&of, part, appended);
        }
    }

    /// Runs a validation to completion. Returns `None` if it times out.
    async fn in_time(&self, of: &Gathering, check: Check) -> Option<Checked> {
        let until = of.produce.deadline.max(self.context.io.now() + LEAST_CHECK);
        let late = async {
            self.context.io.sleep_until(until).await;
            None
        };
        future::or(async { Some(check.await) }, late).await
    }

    /// Fails with `REQUEST_TIMED_OUT` the requests in the queue and on the slow path whose deadline has passed.
    pub(super) fn expire_queued(&self) {
        if planted!(QueueWaitsForItsHead) {
            return;
        }
        let now = self.context.io.now();
        let is_over = |(produce, ..): &(Produce, ReplyTo, Instant)| produce.deadline <= now;
        if self.queue.produces.borrow().iter().any(is_over) {
            let queued = self.queue.produces.take();
            let (over, left): (VecDeque<_>, _) = queued.into_iter().partition(is_over);
            *self.queue.produces.borrow_mut() = left;
            for (produce, reply, came) in over {
                let of = Gathering::new(produce, reply, self.stats.count_wait(came));
                (0..of.produce.parts.len()).for_each(|part| self.expire_part(&of, part));
            }
        }
        for Late { of, part, .. } in self.lane.take_expired(now) {
            self.lane.passed(of.produce.origin, of.produce.parts[part].id);
            self.expire_part(&of, part);
        }
    }

    fn expire_part(&self, of: &Gathering, part: usize) {
        let refusal = self.refuse_for_now(&of.produce.parts[part], ErrorCode::RequestTimedOut);
        self.settle_part(of, part, (refusal, None));
    }

    /// Returns the validation rules for a batch, or an error result if its partition cannot accept appends.
    fn rules_for(&self, part: &ProducePart) -> Result<BatchRules, Produced> {
        let rules = match self.context.partitions.borrow().get(&part.id) {
            Some(partition) if partition.leads_in().is_some() && !self.health.takes_appends() => {
                Err(ErrorCode::KafkaStorageError)
            }
            Some(partition) => partition.batch_rules(),
            None => Err(ErrorCode::NotLeaderOrFollower),
        };
        // Record the rejection, so that no later batch of this producer is accepted before this one is retried.
        rules.map_err(|refusal| self.refuse_for_now(part, refusal))
    }

    async fn judge_and_append(
        self: &Rc<Shard>,
        of: &Gathering,
        part: usize,
        result: Result<Validated<'_>, Rejected>,
    ) -> Appended {
        let asked = &of.produce.parts[part];
        match result {
            Ok(batch) => self.append(&of.produce, asked, batch).await,
            Err(rejected) => {
                let partitions = self.context.partitions.borrow();
                let refused = partitions.get(&asked.id).map(|partition| partition.refused(rejected));
                (refused.unwrap_or(Produced::refused(ErrorCode::NotLeaderOrFollower)), None)
            }
        }
    }

    fn settle_part(&self, of: &Gathering, part: usize, appended: Appended) {
        if self.cluster.is_some()
            && matches!(appended.0.error, ErrorCode::KafkaStorageError | ErrorCode::RequestTimedOut)
        {
            self.note_hindered(of.produce.parts[part].id);
        }
        let previous = of.results.borrow_mut()[part].replace(appended);
        assert!(previous.is_none(), "each batch of a produce request must get exactly one result");
        of.left.set(of.left.get() - 1);
        self.answer_if_whole(of);
    }

    fn answer_if_whole(&self, of: &Gathering) {
        if of.left.get() > 0 {
            return;
        }
        let all = of.results.take().into_iter().map(|result| result.expect("every partition of a completed produce request must have a result"));
        let (results, ends): (Vec<Produced>, Vec<_>) = all.unzip();
        self.stats.count_append(of.begun);
        let reply = of.reply.take().expect("a produce request must complete only once");
        self.answer_when_durable(&of.produce, results, ends, reply);
    }
}

/// Returns a future that validates one partition's batch, yielding periodically.
fn check(io: &Io, rules: BatchRules, part: &ProducePart, version: i16, now_ms: i64, mut scratch: Scratch) -> Check {
    let (pace, records) = (Pace::new(io), part.records.clone());
    Box::pin(async move {
        let cost = Cell::new(0);
        let work = async |bytes: usize| {
            let more = bytes.div_ceil(BYTES_PER_COST);
            cost.set(cost.get() + more);
            pace.spend(more).await;
        };
        let append = rules.append(version, now_ms);
        let result = validate_in_turns(&records, &rules.topic, &append, &mut scratch, &work).await;
        Checked { verdict: result.map(Validated::detach), cost: cost.get(), scratch }
    })
}
