//! Produce requests on their way into the partitions.
//!
//! Batches are judged and appended one after another, in the order of their arrival. One whose check outlasts its turn,
//! for it unpacks to much, or that waits for a journal file of its own, leaves that queue for the slow lane and lets
//! others overtake it. The invariant: what one connection sends enters a partition in the order of its arrival, for
//! whatever follows a batch that is in the slow lane, from the same connection to the same partition, waits for it
//! there. In the slow lane one check is under way at a time, so that its memory is that of one; the connections take
//! turns.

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

/// A check in the slow lane may take so long in any case: else, with many large batches on their way, each would be given
/// up just before it is done.
const LEAST_CHECK: Duration = Duration::from_secs(5);

/// A request, and what has become of its parts.
pub(super) struct Gathering {
    pub(super) produce: Produce,
    reply: Cell<Option<ReplyTo>>,
    results: RefCell<Vec<Option<Appended>>>,
    left: Cell<usize>,
    /// When its turn began.
    begun: Instant,
}

impl Gathering {
    fn new(produce: Produce, reply: ReplyTo, begun: Instant) -> Rc<Gathering> {
        let left = Cell::new(produce.parts.len());
        let results = RefCell::new(produce.parts.iter().map(|_| None).collect());
        Rc::new(Gathering { produce, reply: Cell::new(Some(reply)), results, left, begun })
    }
}

/// A check under way.
type Check = Pin<Box<dyn Future<Output = Checked>>>;

/// A check that has ended.
struct Checked {
    verdict: Result<Verdict, Rejected>,
    /// What it has cost, as a [`Pace`] counts.
    cost: usize,
    scratch: Scratch,
}

/// A part in the slow lane.
struct Late {
    of: Rc<Gathering>,
    part: usize,
    /// What has been checked of it already.
    check: Option<Check>,
}

/// Requests that wait for their turn.
#[derive(Default)]
pub(crate) struct Queue {
    /// Each with when it came.
    pub(crate) produces: RefCell<VecDeque<(Produce, ReplyTo, Instant)>>,
    pub(crate) bell: Bell,
    pub(crate) scratch: RefCell<Scratch>,
}

/// The slow lane.
#[derive(Default)]
pub(crate) struct Lane {
    late: RefCell<BTreeMap<Origin, VecDeque<Late>>>,
    /// How many parts of a connection for a partition are in the lane.
    waiting: RefCell<BTreeMap<(Origin, PartitionId), usize>>,
    bell: Bell,
    scratch: RefCell<Option<Scratch>>,
}

impl Lane {
    fn holds(&self, origin: Origin, id: PartitionId) -> bool {
        self.waiting.borrow().contains_key(&(origin, id))
    }

    /// Whether anything of the connection is in the lane.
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

    /// The next part of the connection that follows `last`.
    fn next(&self, last: Origin) -> Option<Late> {
        let mut late = self.late.borrow_mut();
        let behind = late.range((Bound::Excluded(last), Bound::Unbounded)).next();
        let origin = *behind.or_else(|| late.iter().next())?.0;
        let of_origin = late.get_mut(&origin).expect("it was found");
        let next = of_origin.pop_front().expect("a connection without parts is not kept");
        if of_origin.is_empty() {
            late.remove(&origin);
        }
        Some(next)
    }

    /// Takes out the parts whose time is over.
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
        let count = waiting.get_mut(&(origin, id)).expect("it was in the lane");
        *count -= 1;
        if *count == 0 {
            waiting.remove(&(origin, id));
        }
    }
}

impl Shard {
    /// Judges and appends what comes, for ever.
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

    /// Appends the part, or leaves it to the slow lane; gives what that has cost beyond the bytes that came.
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
            // It waits for a journal file of its own.
            self.lane.push(Late { of: of.clone(), part, check: None });
            return 0;
        }
        if !rules.checks_at_once(asked) && self.lane.holds_any(of.produce.origin) {
            // A connection with a batch in the lane sends more like it: they go there untried.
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
                // A check under way holds memory: it is kept only if it is next, else begun anew in its turn.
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

    /// Checks and appends what is in the slow lane, for ever.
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
                    // Nobody waits for it any more, but others for the lane.
                    None => (self.refuse_for_now(asked, ErrorCode::RequestTimedOut), None),
                },
            };
            self.lane.passed(last, asked.id);
            self.settle_part(&of, part, appended);
        }
    }

    /// What the check gives, if it ends in time.
    async fn in_time(&self, of: &Gathering, check: Check) -> Option<Checked> {
        let until = of.produce.deadline.max(self.context.io.now() + LEAST_CHECK);
        let late = async {
            self.context.io.sleep_until(until).await;
            None
        };
        future::or(async { Some(check.await) }, late).await
    }

    /// Answers the requests in the queue and in the slow lane whose time is over.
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

    /// What a batch must keep to, or why there is nothing to check.
    fn rules_for(&self, part: &ProducePart) -> Result<BatchRules, Produced> {
        let rules = match self.context.partitions.borrow().get(&part.id) {
            Some(partition) if partition.leads_in().is_some() && !self.health.takes_appends() => {
                Err(ErrorCode::KafkaStorageError)
            }
            Some(partition) => partition.batch_rules(),
            None => Err(ErrorCode::NotLeaderOrFollower),
        };
        // Noted, so that no later batch of that producer is taken before this one comes again.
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
        let all = of.results.take().into_iter().map(|result| result.expect("none is left"));
        let (results, ends): (Vec<Produced>, Vec<_>) = all.unzip();
        self.stats.count_append(of.begun);
        let reply = of.reply.take().expect("a request is whole once");
        self.answer_when_durable(&of.produce, results, ends, reply);
    }
}

/// Begins to check a part.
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
