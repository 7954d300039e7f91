//! An operator who drains, decommissions and rebalances nodes, changes replica counts and cancels all of that, while
//! faults are active. After the faults, every operation must finish by itself.

mod scenarios;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use engine_control::controller::operations::api::{
    BalanceReport, Goal, OperationList, OperationState, OperationStatus, OperationsRequest,
};
use engine_runtime::io::sim::{Faults, World};
use serde::de::DeserializeOwned;
use testkit::TestRng;
use wire::protocol::ErrorCode;
use wire::protocol::messages::corelog_operations::{CorelogOperationsRequest, CorelogOperationsResponse};

use super::known::Topic;
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::scripted::BROKER_RESOURCE;
use super::{MIN_FAULTS, MIN_IN_TRANSACTIONS, Router, addresses, broker_options, cluster_of, ms, outcome, sweep};
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::seed::Outcome;

const BROKERS: i32 = 5;
pub(super) const AUTOMATIC: &str = "auto.balancer.enable";
/// The minimum number of operations that a seed starts.
const MIN_OPERATIONS: usize = 4;

/// The last seen status of each operation, by id.
pub(super) type History = Rc<RefCell<BTreeMap<u64, OperationStatus>>>;

/// Sends `request` to a random broker. The inner error is a refusal.
pub(super) async fn call<T: DeserializeOwned>(
    router: &mut Router,
    request: &OperationsRequest,
) -> Result<Result<T, String>, ConnectionLost> {
    let body = serde_json::to_vec(request).expect("the request serializes");
    let reply = router.request_any(CorelogOperationsRequest { body: body.as_slice().into() }, 0).await?;
    let response: CorelogOperationsResponse<'_> = reply.message();
    match error(response.error_code) {
        ErrorCode::None => {
            Ok(Ok(serde_json::from_slice(&response.body).expect("the response has the documented type")))
        }
        ErrorCode::RequestTimedOut | ErrorCode::LeaderNotAvailable => Err(ConnectionLost),
        _ => Ok(Err(response.error_message.as_deref().expect("a refusal has a message").to_owned())),
    }
}

/// Sends a request whose result does not matter.
pub(super) async fn attempt(router: &mut Router, request: OperationsRequest) -> Result<(), ConnectionLost> {
    let result = call::<serde_json::Value>(router, &request).await?;
    tracing::info!(?request, refusal = ?result.err(), "operator request");
    Ok(())
}

/// Lists the running operations, and checks that no operation has gone back in time.
pub(super) async fn running(router: &mut Router, history: &History) -> Result<Vec<OperationStatus>, ConnectionLost> {
    let list: OperationList = call(router, &OperationsRequest::List).await?.expect("listing is never refused");
    for now in &list.operations {
        assert!(now.moves_done <= now.moves_total && now.bytes_done <= now.bytes_total, "{now:?}");
        if let Some(before) = history.borrow_mut().insert(now.id, now.clone()) {
            assert!(
                before.goal == now.goal && (!before.state.is_finished() || before == *now),
                "{before:?}, then {now:?}"
            );
        }
    }
    let running: Vec<_> = list.operations.into_iter().filter(|it| !it.state.is_finished()).collect();
    assert!(running.iter().filter(|it| it.goal.moves_data()).count() <= 1, "{running:?}");
    Ok(running)
}

/// Returns the drained and the decommissioned nodes, and checks that the latter hold nothing.
pub(super) async fn marked_nodes(router: &mut Router) -> Result<Vec<i32>, ConnectionLost> {
    let report: BalanceReport = call(router, &OperationsRequest::Balance).await?.expect("a report is never refused");
    assert!(report.nodes.iter().all(|it| !report.decommissioned.contains(&it.node)), "{report:?}");
    Ok(report.nodes.iter().filter(|it| it.is_drained).map(|it| it.node).chain(report.decommissioned).collect())
}

async fn act(clients: &Clients, router: &mut Router, history: &History) -> Result<(), ConnectionLost> {
    let running = running(router, history).await?;
    let (node, throttle) = (router.random_broker(), *router.rng.pick(&[None, Some(0), Some(3_000), Some(20_000)]));
    let id = running.last().map(|it| it.id);
    let goal = match (router.rng.below(12), id) {
        (0, Some(id)) => return attempt(router, OperationsRequest::Cancel { id }).await,
        (1, Some(id)) => {
            return attempt(router, OperationsRequest::SetThrottle { id, throttle: throttle.unwrap_or(0) }).await;
        }
        (2, _) => {
            let value = *router.rng.pick(&["true", "false"]);
            return load::set_config(router, BROKER_RESOURCE, "", AUTOMATIC, value).await;
        }
        (3..=5, _) => {
            let node = marked_nodes(router).await?.pop().unwrap_or(node);
            return attempt(router, OperationsRequest::Undrain { node }).await;
        }
        (6, _) => Goal::Drain { node },
        // A decommission can shrink the quorum to two voters, which do not survive the loss of a disk.
        (0 | 7 | 8, _) if !clients.loses_disks => Goal::Decommission { node },
        (1 | 9, _) => {
            let topic = router.rng.pick(&clients.partition_ids()).0.name().to_owned();
            let replicas = router.rng.between(clients.replication_factors.0, 4) as u16;
            Goal::SetReplicas { topics: vec![topic], replicas }
        }
        _ => Goal::Rebalance,
    };
    if let Goal::Decommission { node } = goal {
        clients.decommissioned.borrow_mut().push(node);
    }
    attempt(router, OperationsRequest::Start { goal, throttle }).await
}

/// Returns true if no operation runs and no node is drained. Otherwise removes the obstacles that the operator has made.
pub(super) async fn is_settled(router: &mut Router, history: &History) -> Result<bool, ConnectionLost> {
    load::set_config(router, BROKER_RESOURCE, "", AUTOMATIC, "false").await?;
    let (running, marked) = (running(router, history).await?, marked_nodes(router).await?);
    for it in running.iter().filter(|it| it.throttle > 0) {
        attempt(router, OperationsRequest::SetThrottle { id: it.id, throttle: 0 }).await?;
    }
    for &node in &marked {
        attempt(router, OperationsRequest::Undrain { node }).await?;
    }
    tracing::info!(?running, ?marked, "waiting for the operations");
    Ok(running.is_empty() && marked.is_empty())
}

async fn operate(clients: Rc<Clients>, mut router: Router, history: History) {
    while !clients.stopping.get() {
        router.io.sleep(ms(router.rng.below(1_200))).await;
        act(&clients, &mut router, &history).await.ok();
    }
    while !is_settled(&mut router, &history).await.unwrap_or(false) {
        router.io.sleep(ms(500)).await;
    }
}

fn tally_name(status: &OperationStatus) -> &'static str {
    match (&status.goal, status.state) {
        (_, OperationState::Running) => panic!("the operation has not ended: {status:?}"),
        (_, OperationState::Cancelled) => "cancelled operations",
        (_, OperationState::Failed) => "failed operations",
        (Goal::Drain { .. }, _) => "drains",
        (Goal::Decommission { .. }, _) => "decommissions",
        (Goal::Rebalance, _) if status.is_automatic => "automatic rebalances",
        (Goal::Rebalance, _) => "rebalances",
        (Goal::SetReplicas { .. }, _) => "changes of the replica count",
    }
}

/// Runs one seed on five brokers, of which three are voters at first. Every third seed uses the coordinators.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let options = (0..BROKERS).map(|_| broker_options(&mut rng)).collect();
    let cluster = cluster_of(World::new(seed, Faults::swarm(seed, false)), options);
    cluster.form_cluster(3);
    let has_coordinators = seed % 3 == 2;
    let topics: &[Topic] =
        if has_coordinators { &[Topic::Atomic, Topic::Kept] } else { &[Topic::Kept, Topic::Keyed, Topic::Short] };
    let factors = *rng.pick(&[(3, 3), (2, 3), (2, 2), (1, 3), (1, 2)]);
    let clients = Clients::new(seed, addresses(&cluster), topics, factors, &mut rng);
    // In the other seeds, only operations move replicas and votes.
    clients.runs_admin.set(rng.one_in(2));
    for broker in cluster.brokers() {
        broker.set_setting("controller.auto.replace.disk", Some("true"));
    }
    let (mut nemesis, history) = (Nemesis::new(&cluster, &clients, rng), History::default());
    let start_operator = || {
        let io = cluster.world.io(cluster.clients, 0);
        clients.run(&io, |clients, router| operate(clients, router, history.clone()));
    };
    nemesis.begin();
    start_operator();
    let has_enough = || {
        let known = clients.known.borrow();
        let records = if has_coordinators { known.in_transactions } else { known.acknowledged };
        records >= MIN_IN_TRANSACTIONS && history.borrow().len() >= MIN_OPERATIONS
    };
    while nemesis.faults < MIN_FAULTS || !has_enough() {
        nemesis.inject_fault();
        if nemesis.faults > 10 * MIN_FAULTS {
            nemesis.stop_random_faults();
        }
        assert!(nemesis.faults < 20 * MIN_FAULTS, "nothing succeeds any more: {}", nemesis.describe_state());
    }
    nemesis.quiesce();
    // A request that had timed out may have taken effect late.
    start_operator();
    nemesis.quiesce();
    sweep(&cluster, &clients);
    for status in history.borrow().values() {
        *nemesis.tally.entry(tally_name(status)).or_default() += 1;
        *nemesis.tally.entry("moves of operations").or_default() += status.moves_done;
    }
    outcome(&cluster, &clients, nemesis)
}
