//! Runs the group, transaction and share coordinators on one CPU core.
//!
//! There is one coordinator for each internal topic partition led here. It is a state machine (see
//! [`engine_coordinator`]), loaded from the partition's log. A single task passes events, such as requests
//! and timer ticks, to the coordinators and appends the records that they produce. Requests are processed in arrival
//! order, unless [`admission`] control postpones them. This module does not interpret requests.
//!
//! Invariants:
//! - A coordinator's records enter its log in the order of the events that produced them. Nothing else is appended
//!   between handling an event and appending its records.
//! - A response is sent only when the records of its event, and all earlier records, are committed.
//! - If a coordinator's records cannot be appended, its in-memory state is discarded and reloaded from the log.

mod admission;
mod baselines;
mod limits;
mod loading;
pub(super) mod markers;
mod snapshot_mark;
mod topics;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use admission::{RegexLookups, WaitQueue};
use engine_coordinator::group::config::GroupConfig;
use engine_coordinator::group::positions::GroupPositions;
use engine_coordinator::share_state::ShareConfig;
use engine_coordinator::transaction::TransactionConfig;
use engine_coordinator::{Context, CoordinatorKind, Markers, Producer, Record, StateMachine, Step, Ticket, Topics};
use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::{MetadataDelta, MetadataImage};
use engine_runtime::io::local::{self, Notify};
use engine_runtime::io::{Class, Instant};
use engine_runtime::limits::COORDINATOR_BATCH_BYTES;
use engine_runtime::memory::{Class as Memory, MemoryBudget, Reservation};
use limits::ExistingClientReserve;
use topics::ImageTopics;
use wire::protocol::{ErrorCode, Uuid};
use wire::record::BatchBuilder;

use super::context::ShardContext;
use super::context::upcalls::{ReplicaEvents, Upcall};
use super::disk::disk_errors::DiskHealth;
use super::disk::housekeeping::Housekeeper;
use super::fetch::Fetcher;
use super::maintenance::trimming::LogTrimmer;
use super::message::reply::ReplyTo;
use super::message::{PartitionId, Reply, VerificationGuard};
use super::partition::Partition;
use super::reports::lag::LagReader;

/// Maximum number of queued requests and events that the coordinator task handles before it checks for timeouts again.
const MAX_INPUTS_PER_ROUND: usize = 64;
/// Maximum bytes of records, and of group member data in responses, that the coordinator task produces before it yields
/// to other tasks.
///
/// This bounds untracked memory. A response counts against the memory limit only once its request handler picks it up,
/// which cannot happen until the coordinator task yields.
const MAX_COPIED_BYTES_PER_ROUND: usize = 1 << 20;
/// The running time after which the coordinator task yields before its next step. A step of a large group can take
/// milliseconds without producing a byte.
const MAX_ROUND_TIME: Duration = Duration::from_millis(10);
/// How long a coordinator waits for space in the full journal (write-ahead log) before it rejects a request.
///
/// If the request has already changed the coordinator's in-memory state, the change cannot be persisted. The
/// coordinator is then reloaded from its log.
const JOURNAL_SPACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a coordinator retries work that it could not do because the journal (write-ahead log) was full.
const JOURNAL_SPACE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// If the coordinators' timeout check runs this late, the core is assumed to have been paused. Expiry is then postponed
/// by the same duration, so that heartbeats that arrived during the pause are handled first.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Upper limit on the size of a batch header plus one record's framing and snapshot mark (excluding key and value), in
/// bytes.
const BATCH_OVERHEAD: usize = 128;

/// The coordinators of one core.
pub struct Coordinators {
    context: Rc<ShardContext>,
    health: Rc<DiskHealth>,
    housekeeper: Rc<Housekeeper>,
    fetcher: Rc<Fetcher>,
    lag: Rc<LagReader>,
    trimmer: Rc<LogTrimmer>,
    reserve: ExistingClientReserve,
    replicas: Upcall<dyn ReplicaEvents>,
    slots: RefCell<BTreeMap<PartitionId, CoordinatorSlot>>,
    inputs: RefCell<VecDeque<Input>>,
    notify: Notify,
    regex_lookups: RegexLookups,
    /// Notifies the requests that wait until the previous transaction of a transactional id is complete.
    completions: RefCell<BTreeMap<(PartitionId, String), Notify>>,
    /// Coordinator requests that are waiting because the journal (write-ahead log) is full.
    awaiting_space: WaitQueue,
    topics: RefCell<Rc<ImageTopics>>,
    /// Transaction markers that are ready to be written, because the decision to commit or abort is durable. Each comes
    /// with the partition of its transaction coordinator.
    markers: RefCell<VecDeque<(PartitionId, Markers)>>,
    markers_notify: Notify,
    /// The transactions whose commit or abort markers are being sent, as `(coordinator's partition, transactional id)`.
    /// An entry stays until the coordinator has learned that the markers were written.
    ///
    /// This keeps a coordinator that is reloaded in the meantime from sending the markers again. A late duplicate would
    /// wrongly end the producer's next transaction.
    sending: RefCell<BTreeSet<(PartitionId, String)>>,
    last_ticket: Cell<Ticket>,
    last_load: Cell<u64>,
    /// True if the journal (write-ahead log) has been full for so long that a wait for space timed out. While this is
    /// set, further requests do not wait for space.
    is_starved: Cell<bool>,
    /// When the coordinators' next timeout check should run, in monotonic milliseconds. A check that runs much later
    /// reveals that the core was paused.
    next_check_ms: Cell<u64>,
    /// Bytes of records and group member data that the coordinator task has produced since it last yielded; see
    /// [`MAX_COPIED_BYTES_PER_ROUND`].
    copied_bytes: Cell<usize>,
    /// The time that the coordinator task has spent in steps since it last yielded; see [`MAX_ROUND_TIME`].
    round_time: Cell<Duration>,
    /// The earliest time of the coordinators' next timer tick, in monotonic milliseconds. A tick expires group sessions
    /// and transactions. It is postponed in either of these cases:
    ///
    /// - The journal (write-ahead log) is full, so an expiry could not be recorded.
    /// - This thread was stalled, and heartbeats that arrived meanwhile must be handled first.
    tick_at: Cell<u64>,
    /// A coordinator writes a new snapshot of its state after its log has grown by this many bytes.
    snapshot_after_bytes: u64,
}

/// A request queued for the coordinator of one partition.
struct QueuedRequest {
    id: PartitionId,
    request: Box<engine_coordinator::Request>,
    transaction: Option<InTransaction>,
    reply: ReplyTo,
    /// Dropped when the coordinator has handled the request; see [`Coordinators::submit`].
    receipt: Option<local::Sender<()>>,
    /// When this request stops waiting for space in the full journal (write-ahead log). `None` until it first has to
    /// wait.
    space_deadline: Option<Instant>,
    /// True once the request has waited for the previous transaction of its producer.
    has_awaited_completion: bool,
}

impl QueuedRequest {
    fn new(id: PartitionId, request: engine_coordinator::Request, reply: ReplyTo) -> QueuedRequest {
        QueuedRequest {
            id,
            request: Box::new(request),
            transaction: None,
            reply,
            receipt: None,
            space_deadline: None,
            has_awaited_completion: false,
        }
    }
}

enum Input {
    Request(QueuedRequest),
    /// Tells the given partition's coordinator that topic metadata changed. The list holds the names and ids of the
    /// deleted topics. `None` means that the deletions are unknown, as is the case right after the coordinator has
    /// loaded.
    TopicsChanged(PartitionId, Option<Arc<Vec<(String, Uuid)>>>),
    MarkersWritten(PartitionId, Markers),
    /// Records before this offset are no longer needed to load the coordinator and can be deleted.
    DeleteBefore(PartitionId, i64),
}

/// For a coordinator request that writes within a transaction: the producer, and the KIP-890 verification guard. The
/// guard is needed only for the transaction's first records in this partition.
pub(super) type InTransaction = (Producer, Option<VerificationGuard>);

/// A coordinator's response or follow-up action, held back until the records that it depends on are committed.
enum DeferredOutput {
    Response(ReplyTo, engine_coordinator::Reply),
    Markers(Markers),
    FirstNeeded(i64),
}

/// The coordinator of one partition: its state machine and outstanding requests.
struct CoordinatorSlot {
    kind: CoordinatorKind,
    state: SlotState,
    /// The reply channels of the requests that this coordinator has not answered yet. The key, a ticket, is the id
    /// assigned to the request.
    tickets: BTreeMap<Ticket, ReplyTo>,
    /// The coordinator's responses and follow-up actions that are held back until its records are committed, oldest
    /// first. Each is released once the log is committed up to the offset stored with it.
    deferred: VecDeque<(i64, DeferredOutput)>,
    /// True while this coordinator has produced records that are not in its partition yet, because they are waiting for
    /// space in the journal (write-ahead log).
    appending: bool,
    /// The first offset of the latest complete snapshot, until a record carries its [mark](snapshot_mark).
    unmarked_snapshot: Option<i64>,
    /// The part of the memory budget that is reserved for this coordinator's in-memory state.
    reservation: Reservation,
}

enum SlotState {
    /// The coordinator is rebuilding its state from its partition's log. The number distinguishes this load attempt
    /// from earlier ones.
    Loading(u64),
    Active(StateMachine),
}

impl CoordinatorSlot {
    fn new(kind: CoordinatorKind, memory_budget: &MemoryBudget) -> CoordinatorSlot {
        let (state, reservation) = (SlotState::Loading(0), memory_budget.empty_reservation(class_of(kind)));
        CoordinatorSlot {
            kind,
            state,
            tickets: BTreeMap::new(),
            deferred: VecDeque::new(),
            appending: false,
            unmarked_snapshot: None,
            reservation,
        }
    }

    fn reject_tickets(&mut self, error: ErrorCode) {
        for reply in std::mem::take(&mut self.tickets).into_values() {
            reply.send(Reply::Coordinate(error.into()));
        }
    }
}

impl Coordinators {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        health: &Rc<DiskHealth>,
        housekeeper: &Rc<Housekeeper>,
        lag: &Rc<LagReader>,
        trimmer: Rc<LogTrimmer>,
        replicas: &Upcall<dyn ReplicaEvents>,
        snapshot_after_bytes: u64,
    ) -> Coordinators {
        Coordinators {
            context: context.clone(),
            health: health.clone(),
            housekeeper: housekeeper.clone(),
            fetcher: lag.fetcher().clone(),
            lag: lag.clone(),
            trimmer,
            reserve: ExistingClientReserve::new(&context.memory_budget),
            replicas: replicas.clone(),
            slots: RefCell::default(),
            inputs: RefCell::default(),
            notify: Notify::default(),
            regex_lookups: RegexLookups::default(),
            completions: RefCell::default(),
            awaiting_space: WaitQueue::default(),
            topics: RefCell::default(),
            markers: RefCell::default(),
            markers_notify: Notify::default(),
            sending: RefCell::default(),
            last_ticket: Cell::default(),
            last_load: Cell::default(),
            is_starved: Cell::default(),
            next_check_ms: Cell::default(),
            copied_bytes: Cell::default(),
            round_time: Cell::default(),
            tick_at: Cell::default(),
            snapshot_after_bytes,
        }
    }

    /// Queues a request for the coordinator of partition `id`.
    pub(super) fn request(
        &self,
        id: PartitionId,
        request: engine_coordinator::Request,
        transaction: Option<InTransaction>,
        reply: ReplyTo,
    ) {
        self.push(Input::Request(QueuedRequest { transaction, ..QueuedRequest::new(id, request, reply) }));
    }

    /// Queues a request for the coordinator of partition `id`, and waits until the coordinator has handled and freed
    /// it. The reply can follow much later.
    pub async fn submit(&self, id: PartitionId, request: engine_coordinator::Request, reply: ReplyTo) {
        let (receipt, handled) = local::oneshot();
        self.push(Input::Request(QueuedRequest { receipt: Some(receipt), ..QueuedRequest::new(id, request, reply) }));
        handled.await;
    }

    /// Notifies the coordinator that all markers of a transaction are durable.
    pub(super) fn markers_written(&self, id: PartitionId, markers: Markers) {
        self.push(Input::MarkersWritten(id, markers));
    }

    /// Records that the delivery of these transaction markers is over, so that the next markers for the same
    /// transactional id may be sent.
    pub(super) fn end_sending(&self, id: PartitionId, markers: &Markers) {
        let was_sending = self.sending.borrow_mut().remove(&(id, markers.transactional_id.clone()));
        assert!(
            was_sending,
            "{}: the delivery of a transaction's markers must be reported as finished exactly once",
            self.context.partition_name(id)
        );
        self.markers_notify.notify();
    }

    /// Returns the `__consumer_offsets` partitions whose coordinators run on this core.
    pub fn group_partitions(&self) -> Vec<PartitionId> {
        self.slots.borrow().iter().filter(|(_, slot)| slot.kind == CoordinatorKind::Group).map(|(id, _)| *id).collect()
    }

    /// Returns the groups of coordinator `id` whose ids follow `after`, until they have `limit` partitions. Returns
    /// none if the coordinator is loading or has moved.
    pub fn group_positions(&self, id: PartitionId, after: Option<&str>, limit: usize) -> Vec<GroupPositions> {
        match self.slots.borrow().get(&id).map(|slot| &slot.state) {
            Some(SlotState::Active(StateMachine::Group(groups))) => {
                groups.positions(&**self.topics.borrow(), after, limit)
            }
            _ => Vec::new(),
        }
    }

    fn is_loading(&self, id: PartitionId) -> bool {
        self.slots.borrow().get(&id).is_some_and(|slot| matches!(slot.state, SlotState::Loading(_)))
    }

    /// Returns true if the transaction coordinator of partition `id` still needs these commit or abort markers to be
    /// written.
    fn awaits_markers(&self, id: PartitionId, markers: &Markers) -> bool {
        self.slots.borrow().get(&id).is_some_and(|slot| match &slot.state {
            SlotState::Active(machine) => machine.needs_markers(markers),
            // The coordinator resends pending markers once it has loaded.
            SlotState::Loading(_) => false,
        })
    }

    fn push(&self, input: Input) {
        self.inputs.borrow_mut().push_back(input);
        self.notify.notify();
    }

    /// Releases the coordinator's work that was waiting for partition `id` to be committed up to `committed_end`. Sends
    /// responses, starts writing transaction markers, and starts deleting obsolete coordinator records.
    pub(super) fn on_committed(&self, id: PartitionId, committed_end: i64) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&id) else { return };
        while slot.deferred.front().is_some_and(|(end, ..)| *end <= committed_end) {
            match slot.deferred.pop_front().expect("the queue was just checked to be non-empty").1 {
                DeferredOutput::Response(to, reply) => to.send(Reply::Coordinate(reply)),
                DeferredOutput::Markers(markers) => {
                    self.markers.borrow_mut().push_back((id, markers));
                    self.markers_notify.notify();
                }
                DeferredOutput::FirstNeeded(offset) => self.push(Input::DeleteBefore(id, offset)),
            }
        }
    }

    /// Fails with `error` every request to partition `id`'s coordinator whose records are not committed yet.
    ///
    /// Other work that waits for those records stays queued: writing transaction markers, and deleting obsolete
    /// coordinator records.
    pub(super) fn reject_uncommitted(&self, id: PartitionId, error: ErrorCode) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&id) else { return };
        for (end, deferred) in std::mem::take(&mut slot.deferred) {
            match deferred {
                DeferredOutput::Response(to, _) => to.send(Reply::Coordinate(error.into())),
                other => slot.deferred.push_back((end, other)),
            }
        }
    }

    /// Waits for the next transaction markers to write, and returns them with their coordinator's partition. Markers
    /// stay queued while a write for the same transactional id is in progress.
    pub(super) async fn next_markers(&self) -> (PartitionId, Markers) {
        self.markers_notify
            .wait_until(|| {
                let (mut queue, mut sending) = (self.markers.borrow_mut(), self.sending.borrow_mut());
                let mut at = 0;
                while let Some((id, markers)) = queue.get(at) {
                    let key = (*id, markers.transactional_id.clone());
                    if sending.contains(&key) {
                        at += 1;
                        continue;
                    }
                    let (id, markers) = queue.remove(at).expect("the queue index was just checked");
                    if self.awaits_markers(id, &markers) {
                        sending.insert(key);
                        return Some((id, markers));
                    }
                }
                None
            })
            .await
    }

    /// Returns true if this core hosts a loading or active coordinator for the partition.
    pub(super) fn has_coordinator(&self, id: PartitionId) -> bool {
        self.slots.borrow().contains_key(&id)
    }

    /// Unloads the partition's coordinator and fails its outstanding requests with `NOT_COORDINATOR`.
    pub(super) fn close(&self, id: PartitionId) {
        let Some(mut slot) = self.slots.borrow_mut().remove(&id) else { return };
        slot.reject_tickets(ErrorCode::NotCoordinator);
        for (_, deferred) in slot.deferred {
            if let DeferredOutput::Response(to, _) = deferred {
                to.send(Reply::Coordinate(ErrorCode::NotCoordinator.into()));
            }
        }
    }

    /// Returns true if the coordinator of partition `id` has produced records that are still waiting to be appended.
    ///
    /// A transaction marker must not enter the log ahead of those records. Code that appends a marker must therefore
    /// wait until this returns false. It must then append the marker and call [`Self::notify_coordinator_of_marker`],
    /// with no await in between.
    pub(super) fn is_appending(&self, id: PartitionId) -> bool {
        self.slots.borrow().get(&id).is_some_and(|slot| slot.appending)
    }

    fn next_deadline(&self) -> Option<u64> {
        let slots = self.slots.borrow();
        let deadlines = slots.values().filter_map(|slot| match &slot.state {
            SlotState::Active(machine) => machine.next_deadline(),
            SlotState::Loading(_) => None,
        });
        deadlines.min().map(|deadline| deadline.max(self.tick_at.get()))
    }

    fn overdue(&self, now_ms: u64) -> Vec<PartitionId> {
        let slots = self.slots.borrow();
        let is_due = |slot: &CoordinatorSlot| match &slot.state {
            SlotState::Active(machine) => machine.next_deadline().is_some_and(|deadline| deadline <= now_ms),
            SlotState::Loading(_) => false,
        };
        slots.iter().filter(|(_, slot)| is_due(slot)).map(|(id, _)| *id).collect()
    }
}

/// Builds the coordinator configuration from the Kafka broker configs.
fn config_of(values: &BrokerValues<'_>, snapshot_after_bytes: u64) -> engine_coordinator::Config {
    let group = GroupConfig::new(|name| values.number(name), |name| values.text(name).unwrap_or_default().to_owned());
    let transaction = TransactionConfig::new(|name| values.number(name));
    let share = ShareConfig::new(|name| values.number(name));
    engine_coordinator::Config { snapshot_after_bytes, group, transaction, share }
}

/// Returns the memory budget category that a coordinator of this kind is charged to.
fn class_of(kind: CoordinatorKind) -> Memory {
    match kind {
        CoordinatorKind::Group | CoordinatorKind::Share => Memory::Groups,
        CoordinatorKind::Transaction => Memory::Transactions,
    }
}

impl Coordinators {
    /// Starts loading a coordinator for each internal topic partition that this core has begun to lead, and notifies
    /// the coordinators of topic changes.
    pub(super) fn open_coordinators(self: &Rc<Self>, image: &Arc<MetadataImage>, delta: &MetadataDelta) {
        for kind in CoordinatorKind::ALL {
            let Some(topic) = image.topic(kind.topic()) else { continue };
            for partition in 0..topic.partitions.len() as i32 {
                let id = PartitionId { topic_id: topic.id, partition };
                let is_new = !self.slots.borrow().contains_key(&id);
                if is_new && self.context.leads_in(id).is_some() {
                    self.load_coordinator(id, kind, CoordinatorSlot::new(kind, &self.context.memory_budget));
                }
            }
        }
        let before = self.topics.replace_with(|before| Rc::new(before.next(image, delta, &self.context.settings)));
        if self.slots.borrow().is_empty() || delta.topics.is_empty() && delta.groups.is_empty() {
            return;
        }
        let removed = delta.topics.iter().filter(|id| !image.topics.contains_key(*id));
        let removed = Arc::new(Vec::from_iter(removed.filter_map(|id| Some((before.name(*id)?.to_owned(), *id)))));
        for id in self.slots.borrow().keys() {
            self.push(Input::TopicsChanged(*id, Some(removed.clone())));
        }
    }

    /// Returns whether partition `id` has enough in-sync replicas for its coordinator to commit records. With
    /// `Ok(false)`, the coordinator can still serve read-only requests.
    ///
    /// Returns an error if it can serve no requests at all, for example because this broker is not the partition's
    /// leader.
    fn can_commit(&self, id: PartitionId) -> Result<bool, ErrorCode> {
        let partitions = self.context.partitions.borrow();
        let partition =
            partitions.get(&id).filter(|partition| partition.is_active_leader()).ok_or(ErrorCode::NotCoordinator)?;
        let is_settled = partition.committed_end() == partition.log.borrow().log_end_offset();
        Some(partition.has_enough_replicas())
            .filter(|enough| *enough || is_settled)
            .ok_or(ErrorCode::CoordinatorNotAvailable)
    }

    /// The task that runs all coordinators on this CPU core. Passes queued requests and events to them, and checks
    /// their timeouts. Never returns.
    pub(super) async fn run_coordinators(self: &Rc<Self>) {
        loop {
            let seen = self.notify.generation();
            for _ in 0..MAX_INPUTS_PER_ROUND {
                let Some(input) = self.inputs.borrow_mut().pop_front() else { break };
                self.process_input(input).await;
                if self.yield_if_round_is_over().await {
                    break;
                }
            }
            self.tick_overdue().await;
            if !self.inputs.borrow().is_empty() {
                self.context.io.yield_now().await;
                continue;
            }
            let notified = self.notify.notified_since(seen);
            match self.next_deadline() {
                Some(deadline) => {
                    self.next_check_ms.set(deadline.max(self.context.io.now().ms()));
                    let at = Instant(deadline.saturating_mul(1_000_000));
                    self.context.io.timeout_at(at, notified).await;
                }
                None => {
                    self.next_check_ms.set(u64::MAX);
                    notified.await;
                }
            }
        }
    }

    /// Yields to other tasks if the steps since the last call that did so were large or slow. Returns true if it did.
    async fn yield_if_round_is_over(&self) -> bool {
        let is_over = self.copied_bytes.get() >= MAX_COPIED_BYTES_PER_ROUND || self.round_time.get() >= MAX_ROUND_TIME;
        if is_over {
            self.copied_bytes.take();
            self.round_time.take();
            self.context.io.yield_now().await;
        }
        is_over
    }

    async fn tick_overdue(self: &Rc<Self>) {
        let now_ms = self.context.io.now().ms();
        let expected_ms = self.next_check_ms.replace(now_ms);
        if now_ms < self.tick_at.get() {
            return;
        }
        let overdue = self.overdue(now_ms);
        // After a stall (a suspended host, for example), members' heartbeats are still in the socket buffers. Read them
        // before expiring any session.
        let stall_ms = STALL_THRESHOLD.as_millis() as u64;
        if !overdue.is_empty() && now_ms > expected_ms.saturating_add(stall_ms) {
            self.tick_at.set(now_ms + stall_ms);
            return;
        }
        for id in overdue {
            let has_space = self.has_coordinator_space();
            if !has_space {
                // Expirations that need a record stay due, so retry after a delay.
                self.tick_at.set(now_ms + JOURNAL_SPACE_RETRY_DELAY.as_millis() as u64);
                self.housekeeper.wake();
            }
            if !self.health.accepts_internal_appends() {
                self.replicas.get().append_failed(id);
            }
            self.run_step(id, None, None, has_space, StateMachine::tick).await;
            self.yield_if_round_is_over().await;
        }
    }

    async fn process_input(self: &Rc<Self>, input: Input) {
        match input {
            Input::DeleteBefore(id, offset) => self.trimmer.schedule(id, offset),
            Input::Request(queued) => {
                let Some((queued, has_space)) = self.admit(queued) else { return };
                let QueuedRequest { id, request, transaction, reply, receipt: _receipt, .. } = queued;
                let ticket = self.last_ticket.get() + 1;
                self.last_ticket.set(ticket);
                if planted!(BackpressureBeforeDecision) && !has_space {
                    return reject(Some((ticket, reply)), ErrorCode::CoordinatorNotAvailable);
                }
                let mut continuation = None;
                let action = |machine: &mut StateMachine, context: &mut Context<'_>| {
                    let mut step = machine.handle(context, ticket, *request);
                    continuation = step.continuation.take();
                    step
                };
                self.run_step(id, Some((ticket, reply)), transaction, has_space, action).await;
                if let Some(request) = continuation {
                    self.continue_request(id, ticket, engine_coordinator::Request::Group(request));
                }
            }
            // Wait for the load to finish: it may restore state of a topic that has just been deleted.
            Input::TopicsChanged(id, Some(removed)) if !removed.is_empty() && self.is_loading(id) => {
                self.defer_input(Input::TopicsChanged(id, Some(removed)));
            }
            input if !self.has_coordinator_space() => self.defer_input(input),
            Input::TopicsChanged(id, removed) => {
                let mut is_full = false;
                let action = |machine: &mut StateMachine, context: &mut Context<'_>| {
                    let step = machine.topics_changed(context, removed.as_ref().map(|removed| &removed[..]));
                    is_full = step.is_full();
                    step
                };
                self.run_step(id, None, None, true, action).await;
                if is_full {
                    self.inputs.borrow_mut().push_front(Input::TopicsChanged(id, removed));
                }
            }
            Input::MarkersWritten(id, markers) => {
                let action = |machine: &mut StateMachine, context: &mut Context<'_>| {
                    machine.on_markers_written(context, &markers)
                };
                self.run_step(id, None, None, true, action).await;
                self.on_transaction_completed(id, &markers.transactional_id);
                self.end_sending(id, &markers);
            }
        }
    }

    /// Queues the remainder of the request `ticket` ahead of all other inputs, so that no request sees it half done.
    /// Does nothing if the request has failed meanwhile.
    fn continue_request(&self, id: PartitionId, ticket: Ticket, request: engine_coordinator::Request) {
        let Some(reply) = self.slots.borrow_mut().get_mut(&id).and_then(|slot| slot.tickets.remove(&ticket)) else {
            return;
        };
        self.inputs.borrow_mut().push_front(Input::Request(QueuedRequest::new(id, request, reply)));
    }

    /// Requeues a coordinator event that cannot be handled yet.
    ///
    /// If the journal (write-ahead log) is full, the event is requeued as soon as there is space. Otherwise it is
    /// requeued after a short delay, which gives a loading coordinator time to finish.
    fn defer_input(self: &Rc<Self>, input: Input) {
        let this = self.clone();
        self.context.io.spawn(Class::Background, async move {
            this.housekeeper.wake();
            let until = this.context.io.now() + JOURNAL_SPACE_RETRY_DELAY;
            let has_space = this.context.journal.has_capacity(COORDINATOR_BATCH_BYTES);
            if has_space || !this.housekeeper.wait_for_journal_space(COORDINATOR_BATCH_BYTES, until).await {
                this.context.io.sleep_until(until).await;
            }
            this.push(input);
        });
    }

    /// Has the coordinator of partition `id` handle one event, and appends the resulting records to its log. `action`
    /// does the handling.
    ///
    /// `has_space` is false if the journal (write-ahead log) is full. `action` must then produce no records.
    async fn run_step(
        self: &Rc<Self>,
        id: PartitionId,
        queued: Option<(Ticket, ReplyTo)>,
        transaction: Option<InTransaction>,
        has_space: bool,
        action: impl FnOnce(&mut StateMachine, &mut Context<'_>) -> Step,
    ) {
        if let Some(Err(error)) = transaction.map(|(producer, guard)| self.check_transaction(id, producer, guard)) {
            return reject(queued, error);
        }
        let has_space = match queued.as_ref().map(|_| self.can_commit(id)) {
            Some(Err(error)) => return reject(queued, error),
            Some(Ok(can_commit)) => has_space && can_commit,
            None => has_space,
        };
        // Round up for requests, because a member's session timeout starts at its request.
        let now_ms = if queued.is_some() { self.context.io.now().ceil_ms() } else { self.context.io.now().ms() };
        let mut step = {
            let mut slots = self.slots.borrow_mut();
            let Some(slot) = slots.get_mut(&id) else {
                return reject(queued, ErrorCode::NotCoordinator);
            };
            let SlotState::Active(machine) = &mut slot.state else {
                return reject(queued, ErrorCode::CoordinatorLoadInProgress);
            };
            slot.tickets.extend(queued);
            let started = self.context.io.now();
            let step = self.with_context(id, now_ms, (has_space, slot.kind), |context| action(machine, context));
            self.round_time.update(|time| time + self.context.io.now().since(started));
            self.copied_bytes.update(|bytes| bytes + step.size_bytes());
            self.reserve.resize(&mut slot.reservation, machine.memory_bytes());
            self.count_reached_limit(slot.kind, &step);
            step
        };
        assert!(
            has_space || step.records.is_empty(),
            "a coordinator must not produce records when they cannot be appended"
        );
        let epoch = self.context.leads_in(id);
        match self.append_step(id, &step).await {
            // The coordinator resigned during the append, which already failed all waiting requests.
            _ if self.context.leads_in(id) != epoch => {}
            true => {
                self.complete_baselines(id, &mut step);
                self.release_step(id, step);
            }
            false => self.reload_coordinator(id),
        }
    }

    fn with_context<T>(
        &self,
        id: PartitionId,
        now_ms: u64,
        (has_space, kind): (bool, CoordinatorKind),
        action: impl FnOnce(&mut Context<'_>) -> T,
    ) -> T {
        let topics = self.topics.borrow().clone();
        let topic_limit = self.context.partitions.borrow().get(&id).map(Partition::max_message_bytes);
        let mut max_batch_bytes =
            topic_limit.map_or(self.context.max_batch_bytes, |bytes| bytes.min(self.context.max_batch_bytes));
        if planted!(LargeRecordReloads) {
            max_batch_bytes = usize::MAX;
        }
        let (mut random, memory) = (|| self.context.io.random_u64(), class_of(kind));
        action(&mut Context {
            now_ms,
            wall_clock_ms: self.context.io.wall_clock_ms(),
            clock_is_suspect: self.context.steady_clock.is_suspect(&self.context.io),
            topics: &*topics,
            has_space,
            max_record_bytes: max_batch_bytes.saturating_sub(BATCH_OVERHEAD),
            memory_left: self.reserve.memory_left(memory),
            reserved_memory: self.reserve.size(memory),
            random: &mut random,
        })
    }

    /// Returns true if the journal (write-ahead log) can accept a batch of coordinator records now.
    fn has_coordinator_space(&self) -> bool {
        let has_space =
            self.health.accepts_internal_appends() && self.context.journal.has_capacity(COORDINATOR_BATCH_BYTES);
        if has_space {
            self.is_starved.set(false);
        }
        has_space
    }

    /// Appends the records in `step`, a coordinator's output for one event, to partition `id`. Returns false if they
    /// could not all be appended.
    async fn append_step(&self, id: PartitionId, step: &Step) -> bool {
        let mark = self.next_mark(id, step);
        if step.records.is_empty() {
            return true;
        }
        let batches = batches_of(&step.records, step.producer, mark.as_deref(), self.context.io.wall_clock_ms());
        let (mut first_offset, epoch) = (None, self.context.leads_in(id));
        for batch in batches {
            if batch.len() > self.context.max_batch_bytes {
                tracing::error!(
                    partition = %self.context.partition_name(id),
                    bytes = batch.len(),
                    "a group, transaction or share coordinator cannot save a state change, because the record \
                     batch is too large for the journal (write-ahead log); the change fails"
                );
                return false;
            }
            if !self.context.journal.has_capacity(batch.len()) {
                self.set_appending(id, true);
                let has_space = self.health.accepts_internal_appends()
                    && self
                        .housekeeper
                        .wait_for_journal_space(batch.len(), self.context.io.now() + JOURNAL_SPACE_TIMEOUT)
                        .await;
                self.set_appending(id, false);
                // A batch appended after the final checkpoint of a clean shutdown would never be replayed.
                if !has_space || !self.health.accepts_internal_appends() {
                    return false;
                }
            }
            let mut partitions = self.context.partitions.borrow_mut();
            let Some(partition) = partitions.get_mut(&id).filter(|it| it.epoch_if_leader() == epoch) else {
                return false;
            };
            first_offset.get_or_insert(partition.log.borrow().log_end_offset());
            partition.append_internal(&self.context.journal, &batch);
            self.replicas.get().records_appended(partition);
        }
        let mut slots = self.slots.borrow_mut();
        if let (Some(first), Some(SlotState::Active(machine))) =
            (first_offset, slots.get_mut(&id).map(|slot| &mut slot.state))
        {
            machine.on_appended(first, &step.records);
        }
        true
    }

    /// Returns the snapshot mark for the last record of `step`, if one is due. If the step has no record, the mark
    /// waits for the next step that has one.
    fn next_mark(&self, id: PartitionId, step: &Step) -> Option<Vec<u8>> {
        let mut slots = self.slots.borrow_mut();
        let unmarked = &mut slots.get_mut(&id)?.unmarked_snapshot;
        *unmarked = step.first_needed_offset.or(*unmarked);
        let offset = unmarked.take_if(|_| !step.records.is_empty())?;
        Some(snapshot_mark::encode(id.topic_id, offset))
    }

    fn set_appending(&self, id: PartitionId, appending: bool) {
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            slot.appending = appending;
        }
    }

    /// Schedules the sending of the responses and transaction markers in `step`, a coordinator's output for one event.
    /// They are sent once every record now in the coordinator's log is committed.
    fn release_step(&self, id: PartitionId, step: Step) {
        let ends = self
            .context
            .partitions
            .borrow()
            .get(&id)
            .map(|partition| (partition.log.borrow().log_end_offset(), partition.committed_end()));
        let mut slots = self.slots.borrow_mut();
        let (Some(slot), Some((end, committed_end))) = (slots.get_mut(&id), ends) else { return };
        let is_in_order = slot.deferred.back().is_none_or(|(last, _)| *last <= end);
        assert!(
            is_in_order,
            "{}: coordinator responses must be sent in the order in which they were produced",
            self.context.partition_name(id)
        );
        for (ticket, reply) in step.replies {
            let to = slot.tickets.remove(&ticket).expect("each coordinator request must get exactly one response");
            let mut end = end;
            if planted!(CoordinatorRespondsEarly) {
                end = committed_end;
            }
            self.copied_bytes.update(|bytes| bytes + reply.member_data_bytes());
            slot.deferred.push_back((end, DeferredOutput::Response(to, reply)));
        }
        slot.deferred.extend(step.markers.into_iter().map(|markers| (end, DeferredOutput::Markers(markers))));
        slot.deferred.extend(step.first_needed_offset.map(|offset| (end, DeferredOutput::FirstNeeded(offset))));
        drop(slots);
        self.on_committed(id, committed_end);
    }

    /// Notifies the partition's coordinator that a marker ending the producer's transaction was appended to its log.
    pub(super) fn notify_coordinator_of_marker(&self, id: PartitionId, producer_id: i64, committed: bool) {
        let mut slots = self.slots.borrow_mut();
        if let Some(CoordinatorSlot { state: SlotState::Active(machine), reservation, .. }) = slots.get_mut(&id) {
            machine.on_transaction_ended(producer_id, committed);
            self.reserve.resize(reservation, machine.memory_bytes());
        }
    }

    /// Checks that a coordinator may append records to partition `id` within the producer's transaction.
    fn check_transaction(
        &self,
        id: PartitionId,
        producer: Producer,
        guard: Option<VerificationGuard>,
    ) -> Result<(), ErrorCode> {
        match self.context.partitions.borrow_mut().get_mut(&id).filter(|partition| partition.is_active_leader()) {
            Some(partition) => partition.check_coordinator_append(producer.id, producer.epoch, guard),
            None => Err(ErrorCode::NotCoordinator),
        }
    }
}

fn reject(queued: Option<(Ticket, ReplyTo)>, error: ErrorCode) {
    if let Some((_, reply)) = queued {
        reply.send(Reply::Coordinate(error.into()));
    }
}

/// Encodes `records` as batches of at most [`COORDINATOR_BATCH_BYTES`] each, unless a single record is larger. The
/// last record carries the snapshot `mark`.
fn batches_of(records: &[Record], producer: Option<Producer>, mark: Option<&[u8]>, now_ms: i64) -> Vec<Vec<u8>> {
    let mut builder = BatchBuilder::new();
    if let Some(Producer { id, epoch }) = producer {
        builder = builder.producer(id, epoch, -1).transactional(true);
    }
    let mut batches = Vec::with_capacity(1);
    for (count, record) in (1..).zip(records) {
        let size = record.size_bytes();
        if !builder.is_empty() && builder.size() + size > COORDINATOR_BATCH_BYTES {
            batches.push(builder.finish());
            builder.clear();
        }
        let header = mark.filter(|_| count == records.len()).map(|mark| (snapshot_mark::HEADER, Some(mark)));
        builder.append(now_ms, Some(&record.key), record.value.as_deref(), header.as_slice());
    }
    batches.push(builder.finish());
    batches
}
