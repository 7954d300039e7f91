//! The task on the active controller that carries out operations and answers clients' requests about them.
//!
//! It runs beside the event loop, so a long plan never delays a failover. It changes the metadata only through steps,
//! which it submits like any other controller request and which the controller checks again. The driver of a deposed
//! controller can therefore do no harm.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::operations::{Goal, OperationState, Work};
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Io, YieldBudget};
use engine_runtime::link::peers::Peers;
use futures_lite::future::or;
use wire::protocol::{ApiError, ErrorCode};

use super::active::Requester;
use super::member::Member;
use super::message::Message;
use crate::controller::operations::api::{OperationStatus, OperationsRequest, Started, to_json};
use crate::controller::operations::automatic::{self, AutomaticBalancer};
use crate::controller::operations::load::{LoadReport, Loads};
use crate::controller::operations::runner::{Runner, refresh_interval};
use crate::controller::operations::status::Notes;
use crate::controller::operations::steps::{Move, Step};
use crate::controller::operations::{View, checks};
use crate::controller::{ControllerReply, ControllerRequest};

/// The interval between the steps of running operations.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which a request for a load report is repeated, and the number of attempts.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_ATTEMPTS: usize = 4;
/// The maximum number of clients' requests of one kind that wait for the driver.
const MAX_WAITING_REQUESTS: usize = 64;

type RequestQueue = RefCell<VecDeque<(Requester, OperationsRequest)>>;

/// The requests and load reports that have arrived for the driver, and its replies.
#[derive(Default)]
pub(super) struct DriverInbox {
    /// Each kind of request has its own queue, so that read-only clients cannot delay a cancellation.
    listings: RequestQueue,
    plans: RequestQueue,
    changes: RequestQueue,
    replies: RefCell<Vec<(Requester, ControllerReply)>>,
    /// The latest report of each broker, with the number of the request that it answers.
    reports: RefCell<BTreeMap<i32, (u64, Rc<LoadReport>)>>,
    /// The number of the latest request for load reports.
    last_number: Cell<u64>,
    notify: Notify,
}

impl DriverInbox {
    /// Queues a client's request, which is JSON.
    pub(super) fn submit(&self, from: Requester, json: &str) {
        let reject = |error, reason: &str| {
            self.replies.borrow_mut().push((from, ControllerReply::Operations(Err(ApiError::new(error, reason)))));
        };
        let Ok(request) = serde_json::from_str::<OperationsRequest>(json) else {
            return reject(ErrorCode::InvalidRequest, "The active controller does not know this request; upgrade it.");
        };
        let queue = match request {
            OperationsRequest::List => &self.listings,
            OperationsRequest::Balance | OperationsRequest::Plan { .. } => &self.plans,
            _ => &self.changes,
        };
        if queue.borrow().len() >= MAX_WAITING_REQUESTS {
            return reject(ErrorCode::RequestTimedOut, "The controller has too many such requests; try again.");
        }
        queue.borrow_mut().push_back((from, request));
        self.notify.notify();
    }

    pub(super) fn take_replies(&self) -> Vec<(Requester, ControllerReply)> {
        self.replies.take()
    }

    /// Stores a report. One with an unknown number was meant for an earlier process.
    pub(super) fn on_load_report(&self, broker: i32, number: u64, report: LoadReport) {
        if number <= self.last_number.get() {
            self.reports.borrow_mut().insert(broker, (number, Rc::new(report)));
            self.notify.notify();
        }
    }

    fn loads(&self) -> Loads {
        Loads(self.reports.borrow().iter().map(|(broker, (_, report))| (*broker, report.clone())).collect())
    }
}

/// Drives the operations while this node is the active controller.
pub(super) struct Driver<'a> {
    member: &'a Member,
    io: &'a Io,
    settings: &'a Settings,
    peers: &'a Peers<Message>,
    yield_budget: YieldBudget,
    /// The plan of an operation that is about to start.
    offered: Cell<Option<(Goal, Vec<Move>)>>,
    notes: RefCell<Notes>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(member: &'a Member, io: &'a Io, settings: &'a Settings, peers: &'a Peers<Message>) -> Driver<'a> {
        let yield_budget = YieldBudget::new(io);
        Driver { member, io, settings, peers, yield_budget, offered: Cell::new(None), notes: RefCell::default() }
    }

    /// Never returns.
    pub(super) async fn run(&self) -> io::Result<()> {
        let DriverInbox { listings, plans, changes, .. } = &self.member.driver;
        let serve = or(self.serve(changes), or(self.serve(listings), self.serve(plans)));
        or(serve, or(self.take_steps(), self.watch_load())).await;
        unreachable!("the tasks of the driver do not end")
    }

    fn view<'v>(&'v self, image: &'v MetadataImage, loads: &'v Loads) -> View<'v> {
        View {
            image,
            loads,
            settings: self.settings,
            now_ms: self.io.wall_clock_ms(),
            yield_budget: &self.yield_budget,
        }
    }

    /// Returns once this node's image shows the step.
    async fn submit(&self, step: Step) -> Result<(), ApiError> {
        match self.member.request(self.io, ControllerRequest::Operate(step)).await {
            Some(ControllerReply::Done(result)) => result,
            other => unreachable!("unexpected reply to the step of an operation: {other:?}"),
        }
    }

    /// Asks every unfenced broker for a load report, and waits briefly for them. The result has no older reports.
    async fn collect_loads(&self) -> Loads {
        let inbox = &self.member.driver;
        let number = inbox.last_number.get() + 1;
        inbox.last_number.set(number);
        let missing = || {
            let (image, reports) = (self.member.image(), inbox.reports.borrow());
            let is_missing = |id: &i32| !image.is_fenced(*id) && reports.get(id).is_none_or(|(of, _)| *of < number);
            image.brokers.keys().copied().filter(is_missing).collect::<Vec<_>>()
        };
        for _ in 0..REPORT_ATTEMPTS {
            missing().into_iter().for_each(|broker| self.peers.send(broker, Message::RequestLoad(number)));
            let complete = inbox.notify.wait_until(|| missing().is_empty().then_some(()));
            self.io.timeout(REPORT_RETRY_INTERVAL, complete).await;
        }
        inbox.reports.borrow_mut().retain(|_, (of, _)| *of >= number);
        let loads = inbox.loads();
        self.release_loads();
        loads
    }

    /// Frees the reports unless an operation needs them.
    fn release_loads(&self) {
        if !self.member.is_active() || self.member.image().operations.moving_data().is_none() {
            self.member.driver.reports.take();
        }
    }

    /// Keeps the load reports recent while data moves, and otherwise lets the automatic balancer check them.
    async fn watch_load(&self) {
        let is_moving = |image: &MetadataImage| image.operations.moving_data().is_some();
        let is_needed = |image: &MetadataImage| {
            self.member.is_active() && (is_moving(image) || automatic::is_enabled(image, self.settings))
        };
        let mut balancer = AutomaticBalancer::default();
        loop {
            if !is_needed(&self.member.image()) {
                self.release_loads();
                balancer = AutomaticBalancer::default();
                self.member.wait_for(is_needed).await;
            }
            let loads = self.collect_loads().await;
            let image = self.member.image();
            if let Some((step, moves)) = balancer.check(&self.view(&image, &loads)).await {
                // After a failure, a later check starts the rebalance.
                self.start(step, Goal::Rebalance, moves, &loads).await.ok();
            }
            let (interval, was_moving) = (refresh_interval(&image), is_moving(&image));
            drop((image, loads));
            if was_moving {
                self.io.sleep(interval).await;
            } else {
                self.io.timeout(automatic::CHECK_INTERVAL.max(6 * interval), self.member.wait_for(is_moving)).await;
            }
        }
    }

    /// Submits the `step` that starts an operation, whose plan is `moves`.
    async fn start(&self, step: Step, goal: Goal, moves: Vec<Move>, loads: &Loads) -> Result<(), ApiError> {
        if !goal.moves_data() {
            return self.submit(step).await;
        }
        self.offered.set(Some((goal, moves)));
        for (broker, report) in &loads.0 {
            self.member.driver.reports.borrow_mut().entry(*broker).or_insert((0, report.clone()));
        }
        self.submit(step).await.inspect_err(|_| drop(self.offered.take()))
    }

    /// Takes the steps of the running operations, and keeps leaderships away from drained nodes.
    async fn take_steps(&self) {
        let has_work = |image: &MetadataImage| {
            let has_drained = image.operations.modes.keys().any(|id| image.operations.is_drained(*id));
            self.member.is_active() && (has_drained || image.operations.running().next().is_some())
        };
        let mut runner = Runner::default();
        loop {
            if !has_work(&self.member.image()) {
                runner = Runner::default();
                self.notes.take();
                self.publish_gauges(0, Work::default());
                self.member.wait_for(has_work).await;
            }
            let (image, loads) = (self.member.image(), self.member.driver.loads());
            self.offered.take().into_iter().for_each(|(goal, moves)| runner.offer(goal, moves));
            let view = self.view(&image, &loads);
            let steps = runner.next_steps(&view, self.io.now()).await;
            self.publish_gauges(image.operations.moves.size(), view.work_left());
            let mut notes = runner.notes.clone();
            for step in steps {
                let id = step.operation();
                if let Err(error) = self.submit(step).await
                    && let Some(id) = id
                {
                    notes.entry(id).or_default().reason = error.message;
                }
            }
            self.notes.replace(notes);
            self.io.sleep(STEP_INTERVAL).await;
        }
    }

    fn publish_gauges(&self, moving: usize, left: Work) {
        let stats = &self.io.stats().replication;
        stats.moving_partitions.set(moving as i64);
        stats.moves_left.set(left.moves as i64);
        stats.move_bytes_left.set(left.bytes as i64);
    }

    /// Answers the requests in `queue` one at a time, which bounds the memory of their plans.
    async fn serve(&self, queue: &RequestQueue) {
        let inbox = &self.member.driver;
        loop {
            let (from, request) = inbox.notify.wait_until(|| queue.borrow_mut().pop_front()).await;
            let reply = ControllerReply::Operations(self.answer(request).await);
            inbox.replies.borrow_mut().push((from, reply));
            self.member.notify.notify();
        }
    }

    async fn answer(&self, request: OperationsRequest) -> Result<String, ApiError> {
        if !self.member.is_active() {
            return Err(ApiError::new(ErrorCode::RequestTimedOut, "The active controller has changed; try again."));
        }
        // After this reply, the image has every change that was committed before the request, even on a deposed node.
        if let Some(ControllerReply::DescribeQuorum(Err(error))) =
            self.member.request(self.io, ControllerRequest::DescribeQuorum).await
        {
            return Err(error);
        }
        let loads = match &request {
            OperationsRequest::Balance | OperationsRequest::Plan { .. } => self.collect_loads().await,
            OperationsRequest::Start { goal, .. } if goal.moves_data() => self.collect_loads().await,
            _ => self.member.driver.loads(),
        };
        let image = self.member.image();
        let view = self.view(&image, &loads);
        match request {
            OperationsRequest::List => {
                let notes = self.notes.borrow().clone();
                Ok(to_json(&view.list(&notes).await))
            }
            OperationsRequest::Balance => Ok(to_json(&view.balance().await)),
            OperationsRequest::Plan { goal, throttle } => {
                Ok(to_json(&view.preview(&goal.normalized(), throttle).await?))
            }
            OperationsRequest::Start { goal, throttle } => {
                Ok(to_json(&self.start_or_attach(&view, goal.normalized(), throttle).await?))
            }
            OperationsRequest::Cancel { id } => {
                let step = Step::End { id, state: OperationState::Cancelled, outcome: None, now_ms: view.now_ms };
                match self.submit(step).await {
                    // The status tells how the operation has ended.
                    Err(error) if error.error != ErrorCode::NoReassignmentInProgress => Err(error),
                    _ => Ok(to_json(&self.status(id).await?)),
                }
            }
            OperationsRequest::SetThrottle { id, throttle } => {
                self.submit(Step::SetThrottle(id, throttle)).await?;
                Ok(to_json(&self.status(id).await?))
            }
            OperationsRequest::LeaveIsr { node } => {
                self.submit(Step::LeaveIsr(node)).await?;
                Ok(to_json(&()))
            }
            OperationsRequest::Undrain { node } => {
                self.submit(Step::Undrain(node, view.now_ms)).await?;
                Ok(to_json(&(image.operations.is_drained(node) || image.operations.is_decommissioned(node))))
            }
        }
    }

    async fn start_or_attach(&self, view: &View<'_>, goal: Goal, throttle: Option<u64>) -> Result<Started, ApiError> {
        let latest = |image: &MetadataImage| {
            let mut all = image.operations.all.values();
            all.rfind(|it| it.definition.goal == goal && it.definition.cause.is_none())
                .map(|it| (it.id, it.progress.state))
        };
        let has_left = matches!(goal, Goal::Decommission { node } if view.image.operations.is_decommissioned(node));
        if let Some((id, state)) = latest(view.image).filter(|(_, state)| has_left || !state.is_finished()) {
            if let Some(throttle) = throttle.filter(|_| !state.is_finished()) {
                match self.submit(Step::SetThrottle(id, throttle)).await {
                    Err(error) if error.error != ErrorCode::NoReassignmentInProgress => return Err(error),
                    _ => {}
                }
            }
            return Ok(Started { is_attached: true, operation: self.status(id).await? });
        }
        let planned = view.plan_new(&goal).await?;
        // The plan counts the reassignments in progress as complete, so an operation may have to wait for them.
        let is_settled = view.image.operations.moves.is_empty() && view.other_reassignments().await == 0;
        if planned.moves.is_empty() && goal.node().is_none() && is_settled {
            return Ok(view.nothing_to_do(goal));
        }
        let (throttle, queued) = (view.throttle(throttle), planned.work());
        let step = Step::Start { goal: goal.clone(), cause: None, throttle, queued, now_ms: view.now_ms };
        // Replacing an automatic rebalance reverts moves that this plan counts as complete.
        match view.image.operations.moving_data() {
            Some(_) => self.submit(step).await?,
            None => self.start(step, goal.clone(), planned.moves, view.loads).await?,
        }
        let id = latest(&self.member.image()).map_or(0, |(id, _)| id);
        Ok(Started { is_attached: false, operation: self.status(id).await? })
    }

    async fn status(&self, id: u64) -> Result<OperationStatus, ApiError> {
        let (image, loads, notes) = (self.member.image(), self.member.driver.loads(), self.notes.borrow().clone());
        let operation = image.operations.all.get(&id).ok_or_else(|| checks::not_running(id))?;
        Ok(self.view(&image, &loads).status(operation, &notes).await)
    }
}
