//! Drains, decommissions, rebalances and changes of the replication factor.

use std::cmp::Reverse;

use engine_control::controller::operations::api::{Goal, OperationState, OperationStatus};
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Page, PageQuery};
use super::parameters::{self, Rate};
use crate::http::problem::ApiResult;

/// An operation that the controller runs.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Operation {
    /// 0 if the operation had nothing to do.
    id: u64,
    /// `drain`, `decommission`, `rebalance` or `set_replicas`.
    kind: &'static str,
    /// The node that is drained or decommissioned.
    node: Option<i32>,
    /// Such as `drain of node 2`.
    description: String,
    /// True if the automatic balancer started the operation.
    is_automatic: bool,
    /// `running`, `done`, `cancelled` or `failed`.
    state: &'static str,
    started_ms: i64,
    ended_ms: Option<i64>,
    /// The bytes per second at which each node sends and receives moving replicas, or 0 for no limit.
    throttle: u64,
    /// A drain counts leaderships.
    moves_done: u64,
    moves_total: u64,
    bytes_done: u64,
    bytes_total: u64,
    /// The estimated time until all bytes are copied.
    seconds_left: Option<u64>,
    /// A sentence on why a running operation is waiting, or on how a finished one ended.
    reason: Option<String>,
}

impl From<OperationStatus> for Operation {
    fn from(status: OperationStatus) -> Operation {
        Operation {
            id: status.id,
            kind: match status.goal {
                Goal::Drain { .. } => "drain",
                Goal::Decommission { .. } => "decommission",
                Goal::Rebalance => "rebalance",
                Goal::SetReplicas { .. } => "set_replicas",
            },
            node: status.goal.node(),
            description: status.goal.to_string(),
            is_automatic: status.is_automatic,
            state: match status.state {
                OperationState::Running => "running",
                OperationState::Done => "done",
                OperationState::Cancelled => "cancelled",
                OperationState::Failed => "failed",
            },
            started_ms: status.started_ms,
            ended_ms: status.ended_ms,
            throttle: status.throttle,
            moves_done: status.moves_done,
            moves_total: status.moves_total,
            bytes_done: status.bytes_done,
            bytes_total: status.bytes_total,
            seconds_left: status.seconds_left,
            reason: status.reason,
        }
    }
}

/// The changes that an operation makes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct Plan {
    /// The number of partitions whose set of replicas changes.
    moves: u64,
    /// The total size of the replicas to copy.
    bytes: u64,
    /// The number of partitions that only get another leader.
    leader_changes: u64,
    /// The bytes per second at which each node will send and receive moving replicas, or 0 for no limit.
    throttle: u64,
    /// The time that the busiest node needs at the throttle. Null without a throttle.
    estimated_seconds: Option<u64>,
    /// True if a decommission removes a voter of the metadata quorum.
    removes_vote: bool,
    /// The node that becomes a voter in its place.
    vote_goes_to: Option<i32>,
    /// Sentences that the operator should read before starting.
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct StartedOperation {
    plan: Plan,
    /// The new operation, or the running one with the same goal. Null for a dry run.
    operation: Option<Operation>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct Start {
    /// Only plan the operation.
    dry_run: bool,
    /// The bytes per second at which each node sends and receives moving replicas, or 0 for no limit. The default is the
    /// cluster's. Text needs a unit, as in `200MiB/s`.
    #[cfg_attr(test, schemars(with = "Option<u64>", extend("type" = ["integer", "string", "null"])))]
    throttle: Option<Rate>,
}

fn start(call: &Call, goal: &Goal, Start { dry_run, throttle }: Start) -> ApiResult<StartedOperation> {
    let throttle = throttle.map(Rate::bytes_per_second).transpose().map_err(parameters::invalid("throttle"))?;
    let plan = call.admin().plan_operation(goal, throttle)?;
    let plan = Plan {
        moves: plan.move_count,
        bytes: plan.bytes,
        leader_changes: plan.leader_changes,
        throttle: plan.throttle,
        estimated_seconds: plan.estimated_seconds,
        removes_vote: plan.removes_vote,
        vote_goes_to: plan.vote_goes_to,
        warnings: plan.warnings,
    };
    let started = (!dry_run).then(|| call.admin().start_operation(goal, throttle)).transpose()?;
    Ok(StartedOperation { plan, operation: started.map(|started| started.operation.into()) })
}

pub(super) fn drain(call: &Call, _: NoQuery, body: Start) -> ApiResult<StartedOperation> {
    start(call, &Goal::Drain { node: call.id("node")? }, body)
}

pub(super) fn undrain(call: &Call, _: NoQuery, (): ()) -> ApiResult<()> {
    call.admin().undrain(call.id("node")?)?;
    Ok(())
}

pub(super) fn decommission(call: &Call, _: NoQuery, body: Start) -> ApiResult<StartedOperation> {
    start(call, &Goal::Decommission { node: call.id("node")? }, body)
}

pub(super) fn rebalance(call: &Call, _: NoQuery, body: Start) -> ApiResult<StartedOperation> {
    start(call, &Goal::Rebalance, body)
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct SetReplicas {
    /// The new replication factor.
    replicas: u16,
    /// Only plan the operation.
    #[serde(default)]
    dry_run: bool,
    /// The bytes per second at which each node sends and receives moving replicas, or 0 for no limit. The default is the
    /// cluster's. Text needs a unit, as in `200MiB/s`.
    #[cfg_attr(test, schemars(with = "Option<u64>", extend("type" = ["integer", "string", "null"])))]
    throttle: Option<Rate>,
}

pub(super) fn set_replicas(call: &Call, _: NoQuery, body: SetReplicas) -> ApiResult<StartedOperation> {
    let goal =
        Goal::SetReplicas { topics: vec![call.admin().topic(call.name("topic"))?.name], replicas: body.replicas };
    start(call, &goal, Start { dry_run: body.dry_run, throttle: body.throttle })
}

pub(super) fn list(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Operation>> {
    query.select(call.admin().operations()?.operations.into_iter().map(Operation::from).collect(), |it| Reverse(it.id))
}

pub(super) fn get(call: &Call, _: NoQuery, (): ()) -> ApiResult<Operation> {
    Ok(call.admin().operation(call.id("operation")?)?.into())
}

pub(super) fn cancel(call: &Call, _: NoQuery, (): ()) -> ApiResult<Operation> {
    Ok(call.admin().cancel_operation(call.id("operation")?)?.into())
}
