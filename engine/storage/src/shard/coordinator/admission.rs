//! Defers coordinator requests that cannot be processed yet, so that they do not block other requests.
//!
//! A request that needs to write a record waits for journal space, and later requests that also need to write queue
//! behind it. The first heartbeat with a given subscription regex waits until the regex has been resolved to topics. A
//! few tasks resolve regexes for all groups of the core (Kafka uses one thread). They yield between topics, because
//! matching a single name can take milliseconds. With transaction version 2 (KIP-890), the first partition of a
//! transaction waits until the markers of the previous transaction are written.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::group::consumer::regexes::{LookupMode, RegexLookup, ResolvedRegex};
use engine_coordinator::transaction::TransactionRequest;
use engine_coordinator::{Request, StateMachine};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, TimedYieldBudget};
use engine_runtime::limits::{COORDINATOR_BATCH_BYTES, PATTERN_TIME};
use engine_runtime::memory::Class as Memory;

use super::{Coordinators, Input, JOURNAL_SPACE_TIMEOUT, QueuedRequest, SlotState};
use crate::log::PartitionId;

/// How long a request waits for the previous transaction before it gets CONCURRENT_TRANSACTIONS. Corresponds to Kafka's
/// `add.partitions.to.txn.retry.backoff.max.ms`.
const MAX_COMPLETION_WAIT: Duration = Duration::from_millis(100);

/// FIFO queue of coordinator requests that all wait for the same condition, such as space in the journal.
#[derive(Default)]
pub(super) struct WaitQueue {
    queue: RefCell<VecDeque<QueuedRequest>>,
    notify: Notify,
}

impl WaitQueue {
    fn push(&self, queued: QueuedRequest) {
        self.queue.borrow_mut().push_back(queued);
        self.notify.notify();
    }

    fn is_empty(&self) -> bool {
        self.queue.borrow().is_empty()
    }
}

/// Consumer group subscription regexes that are waiting to be matched against the topic names.
#[derive(Default)]
pub(super) struct RegexLookups {
    /// Consumer group heartbeats that wait until their subscription regex has been matched against the topic names.
    blocking: RefCell<VecDeque<QueuedRequest>>,
    /// Subscription regexes to match against the topic names again, in the background. Until then, their consumer
    /// groups use the topics that matched before.
    background: RefCell<VecDeque<(PartitionId, RegexLookup)>>,
    notify: Notify,
}

/// A job that finds the topics matching a consumer group's subscription regex. Either a heartbeat is waiting for the
/// result, or the job refreshes an earlier result in the background.
enum LookupJob {
    Blocking(QueuedRequest),
    Background(PartitionId, RegexLookup),
}

impl RegexLookups {
    fn add(&self, next: LookupJob) {
        match next {
            LookupJob::Blocking(queued) => self.blocking.borrow_mut().push_back(queued),
            LookupJob::Background(id, lookup) => self.background.borrow_mut().push_back((id, lookup)),
        }
        self.notify.notify();
    }

    async fn next(&self) -> LookupJob {
        let blocking = || self.blocking.borrow_mut().pop_front().map(LookupJob::Blocking);
        let background =
            || self.background.borrow_mut().pop_front().map(|(id, lookup)| LookupJob::Background(id, lookup));
        self.notify.wait_until(|| blocking().or_else(background)).await
    }
}

impl Coordinators {
    /// Checks whether a request's subscription regex must be matched against the topic names. If so, returns that
    /// lookup and whether the request must wait for its result. Returns `None` otherwise.
    fn lookup(&self, queued: &QueuedRequest, now_ms: u64) -> Option<(RegexLookup, LookupMode)> {
        match &mut self.slots.borrow_mut().get_mut(&queued.id)?.state {
            SlotState::Active(machine) => machine.regex_lookup(now_ms, &queued.request),
            SlotState::Loading(_) => None,
        }
    }

    /// Returns the transactional id whose previous transaction the request must wait for, if any.
    fn awaited_transaction(&self, queued: &QueuedRequest) -> Option<String> {
        let Request::Transaction(TransactionRequest::AddPartitions { transactional_id, bumps_epoch: true, .. }) =
            &*queued.request
        else {
            return None;
        };
        match &self.slots.borrow().get(&queued.id).filter(|_| !queued.has_awaited_completion)?.state {
            SlotState::Active(StateMachine::Transaction(transactions)) => {
                transactions.is_completing(transactional_id).then(|| transactional_id.clone())
            }
            SlotState::Active(_) | SlotState::Loading(_) => None,
        }
    }

    /// Queues the request again when the transaction of `transactional_id` is complete, or after a timeout.
    fn await_completion(self: &Rc<Self>, queued: QueuedRequest, transactional_id: String) {
        let key = (queued.id, transactional_id);
        let completed = self.completions.borrow_mut().entry(key.clone()).or_default().clone();
        let this = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            this.context.io.timeout(MAX_COMPLETION_WAIT, completed.notified_since(0)).await;
            if completed.generation() == 0 {
                this.on_transaction_completed(key.0, &key.1);
            }
            this.push(Input::Request(QueuedRequest { has_awaited_completion: true, ..queued }));
        });
    }

    /// Ends the wait of the requests for the transaction of `transactional_id`.
    pub(super) fn on_transaction_completed(&self, id: PartitionId, transactional_id: &str) {
        let completed = self.completions.borrow_mut().remove(&(id, transactional_id.to_owned()));
        completed.iter().for_each(Notify::notify);
    }

    /// Decides whether a coordinator request is processed now or must wait, for example for space in the journal
    /// (write-ahead log). Returns:
    ///
    /// - `Some((request, has_space))` if it is ready or should wait no longer. `has_space` is true if the journal has
    ///   space for a record.
    /// - `None` if it was queued for a later attempt.
    pub(super) fn admit(self: &Rc<Self>, mut queued: QueuedRequest) -> Option<(QueuedRequest, bool)> {
        if let Some(transactional_id) = self.awaited_transaction(&queued) {
            self.await_completion(queued, transactional_id);
            return None;
        }
        let now = self.context.io.now();
        match self.lookup(&queued, now.ms()) {
            Some((_, LookupMode::Blocking)) => {
                self.regex_lookups.add(LookupJob::Blocking(queued));
                return None;
            }
            Some((lookup, LookupMode::Background)) => self.regex_lookups.add(LookupJob::Background(queued.id, lookup)),
            None => {}
        }
        // Wait for space before the step, so that its records can be appended without yielding.
        let has_space = self.has_coordinator_space();
        if (has_space && self.awaiting_space.is_empty()) || queued.request.bypasses_backpressure() {
            return Some((queued, has_space));
        }
        let until = *queued.space_deadline.get_or_insert(now + JOURNAL_SPACE_TIMEOUT);
        if now >= until || self.is_starved.get() || !self.health.accepts_internal_appends() {
            self.housekeeper.wake();
            if !has_space {
                self.replicas.get().append_failed(queued.id);
            }
            return Some((queued, has_space));
        }
        self.awaiting_space.push(queued);
        None
    }

    /// Task that retries the coordinator requests that wait for space in the journal (write-ahead log). It does so once
    /// there is space or the wait times out. Never returns.
    ///
    /// After a timeout, the journal is assumed to stay full. Until it has space again, new requests are processed
    /// without waiting.
    pub(in crate::shard) async fn wait_for_coordinator_space(self: Rc<Self>) {
        loop {
            let first = || self.awaiting_space.queue.borrow().front().map(|queued| queued.space_deadline);
            let until = self
                .awaiting_space
                .notify
                .wait_until(first)
                .await
                .expect("a request waiting for journal space must have a deadline");
            let has_space = self.housekeeper.wait_for_journal_space(COORDINATOR_BATCH_BYTES, until).await;
            self.is_starved.set(!has_space);
            // Requeue at the front to preserve arrival order.
            let mut inputs = self.inputs.borrow_mut();
            for queued in self.awaiting_space.queue.take().into_iter().rev() {
                inputs.push_front(Input::Request(queued));
            }
            self.notify.notify();
        }
    }

    /// Task that resolves queued subscription regexes. Never returns.
    pub(in crate::shard) async fn run_regex_resolver(self: Rc<Self>) {
        loop {
            match self.regex_lookups.next().await {
                LookupJob::Blocking(mut queued) => {
                    // An earlier request may already have resolved the same regex.
                    match self.lookup(&queued, self.context.io.now().ms()) {
                        Some((lookup, LookupMode::Blocking)) => {
                            queued.request.attach_resolved_regex(self.resolve_regex(lookup).await);
                        }
                        Some((lookup, LookupMode::Background)) => {
                            self.regex_lookups.add(LookupJob::Background(queued.id, lookup))
                        }
                        None => {}
                    }
                    self.push(Input::Request(queued));
                }
                LookupJob::Background(id, lookup) => {
                    let resolved = self.resolve_regex(lookup).await;
                    if let Some(slot) = self.slots.borrow_mut().get_mut(&id)
                        && let SlotState::Active(machine) = &mut slot.state
                    {
                        machine.store_resolved_regex(resolved, self.reserve.memory_left(Memory::Groups));
                        self.reserve.resize(&mut slot.reservation, machine.memory_bytes());
                    }
                }
            }
        }
    }

    async fn resolve_regex(&self, mut lookup: RegexLookup) -> ResolvedRegex {
        let mut yield_budget = TimedYieldBudget::new(&self.context.io, PATTERN_TIME);
        let mut reservation = self.context.memory_budget.empty_reservation(Memory::Groups);
        while lookup.advance(&**self.topics.borrow()) {
            reservation.force_resize(lookup.memory_bytes());
            if !yield_budget.next().await {
                lookup.time_out();
            }
        }
        lookup.finish()
    }
}
