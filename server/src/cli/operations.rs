//! Plans, starts and follows the long operations, and `corelog cluster moves`.
//!
//! The controller runs an operation, so the tool holds no state. Any signal that ends the tool merely detaches it.

use std::time::{Duration, Instant};

use clap::Args;
use engine_control::controller::operations::api::{
    Goal, NodeChange, OperationState, OperationStatus, PartitionMove, Plan,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use wire::protocol::ErrorCode;

use super::args::{ClientArgs, ConfirmArgs};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{DRY_RUN, count, duration, escape, list, note, number, size, table, timestamp};
use crate::admin::clock::{now, sleep};
use crate::admin::metadata::Reassignment;
use crate::admin::values;
use crate::admin::{AdminClient, AdminResult};

/// The most partitions that the text output lists.
const MAX_LISTED: usize = 20;
const FIRST_POLL_DELAY: Duration = Duration::from_millis(100);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);
/// Without a terminal, the shortest time between two lines of progress.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const DETACH_HINT: &str =
    "Ctrl-C detaches. `corelog cluster moves --wait` attaches again, and `corelog cluster moves --cancel` cancels.";

/// Options of a command that copies replicas.
#[derive(Debug, Clone, Copy, Args)]
pub struct MoveArgs {
    /// Limit on the copying to and from each node, such as 200MiB/s, or 0 for none [default: the cluster's
    /// balancer.throttled.rate]
    #[arg(long, value_name = "RATE", value_parser = values::rate, help_heading = None::<&str>)]
    pub(super) throttle: Option<u64>,
    /// Return as soon as the operation has started
    #[arg(long, help_heading = None::<&str>)]
    pub(super) detach: bool,
    /// True for `node drain --leave-isr`.
    #[arg(skip)]
    pub(super) leave_isr: bool,
}

/// Options of `corelog cluster moves`.
#[derive(Debug, Args)]
pub struct MovesArgs {
    /// The id of an operation [default: all]
    id: Option<u64>,
    /// Show the progress until the running operations end. Fails if one is cancelled or fails
    #[arg(long, conflicts_with_all = ["cancel", "dry_run"])]
    wait: bool,
    /// Cancel the running operations or, if there are none, the running reassignments. Finished moves remain
    #[arg(long, conflicts_with = "throttle")]
    cancel: bool,
    /// Change the limit on the copying to and from each node, such as 200MiB/s, or 0 for none
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    throttle: Option<u64>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The result of a command that starts an operation.
#[derive(Serialize)]
struct Report {
    dry_run: bool,
    plan: Plan,
    /// `None` if nothing was started, or if the cluster has only reassignments.
    operation: Option<OperationStatus>,
    #[serde(skip)]
    summary: String,
}

/// Shows the plan for `goal`, asks for confirmation, runs the operation and prints its result.
pub(super) fn run(client: &ClientArgs, goal: &Goal, args: MoveArgs, confirm: ConfirmArgs) -> Outcome {
    let report = perform(client, &client.connect()?, goal, args, confirm)?;
    client.print(&report, |report| report.summary.clone());
    report.operation.as_ref().map_or(SUCCESS, outcome)
}

fn perform(
    client: &ClientArgs,
    admin: &AdminClient,
    goal: &Goal,
    args: MoveArgs,
    confirm: ConfirmArgs,
) -> Result<Report, Failure> {
    // This teaches the client the other brokers' addresses, because the operation may remove the bootstrap broker.
    admin.cluster()?;
    let (plan, is_managed) = match (admin.plan_operation(goal, args.throttle), goal) {
        (Err(error), Goal::SetReplicas { topics, replicas }) if error.is_unknown_api() && topics.len() == 1 => {
            if args.throttle.is_some_and(|rate| rate > 0) {
                return Err("--throttle needs a Corelog cluster, whose controller ends the throttle by itself".into());
            }
            (admin.plan_reassignments(&topics[0], *replicas)?, false)
        }
        // A script may repeat the command after losing the tool.
        (Err(error), Goal::Decommission { node })
            if error.code == Some(ErrorCode::BrokerIdNotRegistered)
                && admin.balance().is_ok_and(|report| report.decommissioned.contains(node)) =>
        {
            let summary = format!("Node {node} has been decommissioned already.");
            return Ok(Report { dry_run: confirm.dry_run, plan: Plan::default(), operation: None, summary });
        }
        (plan, _) => (plan?, true),
    };
    let mut report = Report { dry_run: confirm.dry_run, plan, operation: None, summary: String::new() };
    let leaving_isr = goal.node().filter(|_| args.leave_isr);
    if let Some(node) = leaving_isr {
        report.plan.warnings.push(format!(
            "Node {node} leaves every ISR that keeps its minimum size and two members. Those partitions have one copy \
             fewer until you undrain the node."
        ));
    }
    let plan = &report.plan;
    if goal.node().is_none() && plan.move_count + plan.leader_changes == 0 && plan.running.is_none() {
        report.summary = match goal {
            Goal::SetReplicas { replicas, .. } => {
                format!("Every partition has {} already.", count(replicas, "replica"))
            }
            _ => "No move would make the cluster more even.".to_owned(),
        };
        plan.warnings.iter().for_each(|warning| client.say(&format!("Warning: {warning}")));
        return Ok(report);
    }
    client.say(&render_plan(goal, plan, confirm.dry_run));
    if !(ConfirmArgs { yes: confirm.yes || plan.running.is_some(), ..confirm })
        .confirm(&format!("Start the {goal}?"))?
    {
        report.summary = DRY_RUN.to_owned();
    } else if is_managed {
        let mut operation = admin.start_operation(goal, args.throttle)?.operation;
        if let Some(node) = leaving_isr {
            admin.leave_isr(node).map_err(|error| error.and("The drain itself has started"))?;
        }
        if !args.detach {
            operation = follow(admin, operation)?;
        }
        (report.summary, report.operation) = (summary(&operation), Some(operation));
    } else {
        admin.start_reassignments(&plan.moves)?;
        report.summary = format!("The {goal} has started. Follow it with `corelog cluster moves --wait`.");
        if !args.detach {
            let PartitionMove { topic, to, .. } = &plan.moves[0];
            follow_reassignments(admin, Some(topic))?;
            if !admin.await_replication_factor(topic, to.len())? {
                return Err(format!("The {goal} was cancelled or replaced. Run the command again to finish it").into());
            }
            report.summary = format!("The {goal} is done.");
        }
    }
    Ok(report)
}

fn render_plan(goal: &Goal, plan: &Plan, lists_moves: bool) -> String {
    let mut steps = Vec::new();
    if plan.replica_count > 0 {
        let receivers = plan.nodes.iter().filter(|it| it.incoming_bytes > 0 || it.replicas.1 > it.replicas.0);
        let receivers: Vec<i32> = receivers.map(|it| it.node).collect();
        let nodes = format!("node{} {}", if receivers.len() == 1 { "" } else { "s" }, list(receivers));
        let rate =
            if plan.throttle == 0 { "without a throttle".to_owned() } else { format!("at {}/s", size(plan.throttle)) };
        let time = plan.estimated_seconds.filter(|it| *it > 0).map(|it| format!(", in about {}", seconds(it)));
        let replicas = count(plan.replica_count, "replica");
        steps.push(format!("copy {replicas} ({}) to {nodes} {rate}{}", size(plan.bytes), time.unwrap_or_default()));
    } else if plan.move_count > 0 {
        steps.push(format!("remove replicas from {}", count(plan.move_count, "partition")));
    }
    steps.extend((plan.leader_changes > 0).then(|| format!("move {}", count(plan.leader_changes, "leadership"))));
    steps.extend(plan.removes_vote.then(|| match plan.vote_goes_to {
        Some(node) => format!("give the quorum vote to node {node}"),
        None => "remove the quorum vote".to_owned(),
    }));
    steps.extend(match goal {
        Goal::Drain { node } => Some(format!("place no new replicas on node {node}")),
        Goal::Decommission { node } => Some(format!("unregister node {node}")),
        _ => None,
    });
    let title = match plan.running {
        Some(id) => format!("The {goal} is already running as operation {id}. The rest of its plan:"),
        None => format!("Plan for the {goal}:"),
    };
    let change = |(before, after): (u64, u64), show: fn(u64) -> String| match before == after {
        true => show(before),
        false => format!("{} -> {}", show(before), show(after)),
    };
    let row = |it: &NodeChange| {
        [it.node.to_string(), change(it.replicas, number), change(it.leaders, number), change(it.bytes, size)]
    };
    let mut parts = vec![
        steps.iter().fold(title, |text, step| format!("{text}\n  - {step}")),
        table(["NODE", "REPLICAS", "LEADERS", "SIZE"], plan.nodes.iter().map(row)),
    ];
    parts.extend((lists_moves && !plan.moves.is_empty()).then(|| render_moves(&plan.moves, plan.move_count, false)));
    parts.extend(plan.warnings.iter().map(|warning| format!("Warning: {warning}")));
    parts.join("\n\n") + "\n"
}

fn render_moves(moves: &[PartitionMove], total: u64, is_running: bool) -> String {
    let row = |it: &PartitionMove| {
        let bytes = if is_running { format!("{} of {}", size(it.bytes_done), size(it.bytes)) } else { size(it.bytes) };
        [format!("{}-{}", it.topic, it.partition), list(&it.from), list(&it.to), bytes]
    };
    let head = ["PARTITION", "FROM", "TO", if is_running { "COPIED" } else { "TO COPY" }];
    table(head, moves.iter().take(MAX_LISTED).map(row)) + &omitted(total)
}

fn omitted(total: u64) -> String {
    let more = total.saturating_sub(MAX_LISTED as u64);
    if more == 0 { String::new() } else { format!("\nAnd {} more; --json lists more of them.", number(more)) }
}

fn seconds(seconds: u64) -> String {
    duration(Duration::from_secs(seconds))
}

/// Returns the amounts of an operation, such as `28 of 46 moves, 129 GiB of 212 GiB, 7 min left`.
pub(super) fn progress_text(it: &OperationStatus) -> String {
    let noun = if it.goal.moves_data() { "move" } else { "leadership" };
    let mut parts = vec![format!("{} of {}", number(it.moves_done), count(it.moves_total, noun))];
    parts.extend((it.bytes_total > 0).then(|| format!("{} of {}", size(it.bytes_done), size(it.bytes_total))));
    if !it.state.is_finished() {
        parts.extend(it.rate.filter(|rate| *rate > 0).map(|rate| format!("{}/s", size(rate))));
        parts.extend(it.seconds_left.filter(|left| *left > 0).map(|left| format!("{} left", seconds(left))));
    }
    parts.join(", ")
}

/// Describes an operation that runs or is done. [`outcome`] reports the other states.
fn summary(it: &OperationStatus) -> String {
    let OperationStatus { id, goal, .. } = it;
    match it.state {
        OperationState::Running => {
            format!("The {goal} is running as operation {id}. Follow it with `corelog cluster moves --wait`.")
        }
        OperationState::Done => {
            let elapsed = it.ended_ms.map_or(0, |ended| ended.saturating_sub(it.started_ms).max(0) as u64);
            let copied =
                if it.bytes_done > 0 { format!(", and has copied {}", size(it.bytes_done)) } else { String::new() };
            let next = match goal {
                Goal::Drain { node } => Some(format!("To end the drain, run `corelog node undrain {node}`.")),
                _ => None,
            };
            let done = format!("The {goal} is done after {}{copied}.", duration(Duration::from_millis(elapsed)));
            Vec::from_iter([Some(done), it.reason.clone(), next].into_iter().flatten()).join("\n")
        }
        OperationState::Cancelled | OperationState::Failed => String::new(),
    }
}

fn outcome(it: &OperationStatus) -> Outcome {
    let ending = match it.state {
        OperationState::Running | OperationState::Done => return SUCCESS,
        OperationState::Cancelled => "was cancelled",
        OperationState::Failed => "has failed",
    };
    Err(format!("The {} {ending} after {}. {}", it.goal, progress_text(it), it.reason.as_deref().unwrap_or("")).into())
}

/// Shows progress on stderr: as a bar in a terminal, and otherwise as occasional lines.
pub(super) struct Progress {
    bar: ProgressBar,
    /// Says what Ctrl-C does. It is printed once, before the first progress.
    hint: String,
    /// Until this time nothing is shown, so that a quick operation prints only its result.
    quiet_until: Option<Instant>,
    delay: Duration,
    last_line: Option<(Instant, String)>,
    last_reason: Option<String>,
}

impl Progress {
    const STEPS: u64 = 1000;

    fn new() -> Progress {
        Progress::with_hint(DETACH_HINT.to_owned())
    }

    pub(super) fn with_hint(hint: String) -> Progress {
        let style = ProgressStyle::with_template("[{bar:20}] {wide_msg}").expect("the template is valid");
        let bar = ProgressBar::new(Progress::STEPS).with_style(style.progress_chars("=> "));
        Progress {
            bar,
            hint,
            quiet_until: Some(now() + MAX_POLL_DELAY),
            delay: FIRST_POLL_DELAY,
            last_line: None,
            last_reason: None,
        }
    }

    /// Shows the progress, and a `reason` for waiting if it is new. Then sleeps until the next poll.
    pub(super) fn show_and_wait(&mut self, amounts: (u64, u64), text: &str, reason: Option<&String>) {
        if self.quiet_until.take_if(|time| now() >= *time).is_some() {
            note(&self.hint);
        }
        if self.quiet_until.is_none() {
            self.show(amounts, text, reason);
        }
        sleep(self.delay);
        self.delay = (self.delay * 3 / 2).min(MAX_POLL_DELAY);
    }

    fn show(&mut self, (done, total): (u64, u64), text: &str, reason: Option<&String>) {
        let position = (u128::from(done.min(total)) * u128::from(Progress::STEPS) / u128::from(total.max(1))) as u64;
        let line = escape(&format!("{}%  {text}", position * 100 / Progress::STEPS));
        if let Some(reason) = reason.filter(|reason| self.last_reason.as_ref() != Some(reason)) {
            self.bar.suspend(|| note(reason));
            self.last_reason = Some(reason.clone());
        }
        if !self.bar.is_hidden() {
            self.bar.set_position(position);
            self.bar.set_message(line);
        } else if self.last_line.as_ref().is_none_or(|(time, last)| *last != line && now() >= *time + LINE_INTERVAL) {
            note(&line);
            self.last_line = Some((now(), line));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Shows the progress of an operation until it ends, and returns its final status.
fn follow(admin: &AdminClient, mut it: OperationStatus) -> AdminResult<OperationStatus> {
    let mut progress = None;
    while !it.state.is_finished() {
        let amounts =
            if it.bytes_total > 0 { (it.bytes_done, it.bytes_total) } else { (it.moves_done, it.moves_total) };
        progress.get_or_insert_with(Progress::new).show_and_wait(amounts, &progress_text(&it), it.reason.as_ref());
        it = admin.operation(it.id).map_err(|error| {
            error.and(format!("The {} is not cancelled; attach again with `corelog cluster moves --wait`", it.goal))
        })?;
    }
    Ok(it)
}

/// Shows the progress of the reassignments of `topic`, or else of all topics, until none is left.
fn follow_reassignments(admin: &AdminClient, topic: Option<&str>) -> AdminResult<()> {
    let (mut progress, mut total) = (None, 0);
    loop {
        let left =
            admin.reassignments()?.iter().filter(|it| topic.is_none_or(|topic| it.topic == topic)).count() as u64;
        if left == 0 {
            return Ok(());
        }
        total = left.max(total);
        let text = format!("{} of {}", number(total - left), count(total, "move"));
        progress.get_or_insert_with(Progress::new).show_and_wait((total - left, total), &text, None);
    }
}

/// The result of `corelog cluster moves`.
#[derive(Serialize)]
struct Moves {
    operations: Vec<OperationStatus>,
    /// The reassignments that belong to no operation.
    reassignments: Vec<Reassignment>,
}

impl Moves {
    fn read(admin: &AdminClient, id: Option<u64>) -> AdminResult<Moves> {
        if let Some(id) = id {
            return Ok(Moves { operations: vec![admin.operation(id)?], reassignments: Vec::new() });
        }
        let (operations, has_others) = match admin.operations() {
            Err(error) if error.is_unknown_api() => (Vec::new(), true),
            list => list.map(|list| (list.operations, list.other_reassignments > 0))?,
        };
        let mut reassignments = if has_others { admin.reassignments()? } else { Vec::new() };
        let moving = || operations.iter().flat_map(|operation| &operation.moving);
        reassignments.retain(|it| !moving().any(|other| other.partition == it.partition && other.topic == it.topic));
        Ok(Moves { operations, reassignments })
    }

    fn running(&self) -> Vec<OperationStatus> {
        self.operations.iter().filter(|it| !it.state.is_finished()).cloned().collect()
    }

    fn render(&self) -> String {
        let mut parts = Vec::new();
        let row = |it: &OperationStatus| {
            let goal = format!("{}{}", if it.is_automatic { "automatic " } else { "" }, it.goal);
            let state = format!("{:?}", it.state).to_lowercase();
            [it.id.to_string(), goal, state, timestamp(it.started_ms), progress_text(it)]
        };
        if !self.operations.is_empty() {
            parts.push(table(["ID", "OPERATION", "STATE", "STARTED", "PROGRESS"], self.operations.iter().map(row)));
        }
        for it in self.operations.iter().filter(|it| !it.state.is_finished() || self.operations.len() == 1) {
            parts.extend(it.reason.as_ref().map(|reason| format!("Operation {}: {reason}", it.id)));
            if !it.moving.is_empty() {
                let limit = if it.throttle == 0 { "none".to_owned() } else { format!("{}/s", size(it.throttle)) };
                let moves = render_moves(&it.moving, it.moving.len() as u64, true);
                parts.push(format!("Moves in progress (throttle: {limit}):\n{moves}"));
            }
        }
        if !self.reassignments.is_empty() {
            let row = |it: &Reassignment| {
                [format!("{}-{}", it.topic, it.partition), list(&it.replicas), list(&it.adding), list(&it.removing)]
            };
            let rows = self.reassignments.iter().take(MAX_LISTED).map(row);
            let rows = table(["PARTITION", "REPLICAS", "ADDING", "REMOVING"], rows);
            parts.push(format!("Reassignments:\n{rows}{}", omitted(self.reassignments.len() as u64)));
        }
        parts.extend(parts.is_empty().then(|| "There are no operations or reassignments.".to_owned()));
        parts.join("\n\n")
    }
}

/// Runs `corelog cluster moves`.
pub(super) fn moves(client: &ClientArgs, args: &MovesArgs) -> Outcome {
    let admin = client.connect()?;
    admin.cluster()?;
    let before = Moves::read(&admin, args.id)?;
    let running = before.running();
    if let Some(throttle) = args.throttle {
        let operation = running.iter().find(|it| it.goal.moves_data()).ok_or("No operation is copying replicas")?;
        if !args.confirm.dry_run {
            admin.set_operation_throttle(operation.id, throttle)?;
        }
    }
    if args.cancel && !running.is_empty() {
        let goals = Vec::from_iter(running.iter().map(|it| format!("the {}", it.goal))).join(" and ");
        if args.confirm.confirm(&format!("Cancel {goals}?"))? {
            running.iter().try_for_each(|it| admin.cancel_operation(it.id).map(drop))?;
        }
    } else if args.cancel && !before.reassignments.is_empty() {
        let question = format!("Cancel {}?", count(before.reassignments.len(), "reassignment"));
        if args.confirm.confirm(&question)? {
            admin.cancel_reassignments(&before.reassignments)?;
        }
    }
    let mut awaited = Vec::new();
    if args.wait {
        for operation in if args.id.is_some() { before.operations.clone() } else { running } {
            awaited.push(follow(&admin, operation)?);
        }
        if !before.reassignments.is_empty() {
            follow_reassignments(&admin, None)?;
        }
    }
    let is_stale = args.wait || args.cancel || args.throttle.is_some();
    client.print(&if is_stale { Moves::read(&admin, args.id)? } else { before }, Moves::render);
    awaited.iter().try_for_each(|it| outcome(it).map(drop))?;
    SUCCESS
}
