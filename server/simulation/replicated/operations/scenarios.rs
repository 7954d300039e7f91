//! Operations on four brokers under load, with the controller or the target killed at a chosen moment.

use std::rc::Rc;

use engine_control::controller::operations::api::{
    BalanceReport, Goal, NodeLoad, OperationList, OperationState, OperationStatus, OperationsRequest, Plan, Started,
};
use engine_runtime::io::sim::{CrashKind, Faults, World};
use serde::de::DeserializeOwned;
use testkit::TestRng;

use super::super::known::Topic;
use super::super::load::Clients;
use super::super::nemesis::Nemesis;
use super::super::scripted::ScenarioClient;
use super::super::{addresses, broker_options, cluster_of, ms, sweep};
use super::call;
use crate::cluster::{Broker, Cluster};

/// A throttle at which copying one partition takes several seconds.
const SLOW: Option<u64> = Some(40_000);

struct Scenario<'a> {
    cluster: &'a Cluster,
    clients: &'a Rc<Clients>,
}

/// Runs `test` on `count` brokers, and then checks every replica. The first three brokers are voters, and hold the two
/// partitions, which grow by about 20 kB per second. The leaders are the brokers 1 and 2. A single broker runs in
/// single-node mode.
fn run(count: usize, test: impl FnOnce(&Scenario<'_>, &mut Nemesis<'_>)) {
    crate::init_logging();
    let mut rng = TestRng::new(1, 0);
    let cluster = cluster_of(World::new(1, Faults::none()), (0..count).map(|_| broker_options(&mut rng)).collect());
    if count > 1 {
        cluster.form_cluster(3);
    }
    let factor = count.min(3) as u64;
    let clients = Clients::new(1, addresses(&cluster), &[Topic::Kept], (factor, factor), &mut rng);
    clients.runs_admin.set(false);
    let mut nemesis = Nemesis::new(&cluster, &clients, rng);
    nemesis.begin();
    cluster.world.run_for(ms(2_000));
    let scenario = Scenario { cluster: &cluster, clients: &clients };
    for (index, replicas) in [(0, &[1, 2, 3]), (1, &[2, 3, 1])].into_iter().filter(|_| count > 1) {
        scenario.client(index).request_replicas(replicas.to_vec());
        scenario.client(index).move_to(replicas, 3);
    }
    cluster.world.run_for(ms(3_000));
    test(&scenario, &mut nemesis);
    for broker in cluster.brokers() {
        scenario.request::<bool>(OperationsRequest::Undrain { node: broker.node_id }).expect("the request is valid");
    }
    nemesis.quiesce();
    sweep(&cluster, &clients);
}

impl Scenario<'_> {
    fn client(&self, index: i32) -> ScenarioClient<'_> {
        ScenarioClient { cluster: self.cluster, clients: self.clients, partition_id: (Topic::Kept, index) }
    }

    fn broker(&self, id: i32) -> &Broker {
        &self.cluster.brokers()[id as usize - 1]
    }

    fn kill(&self, id: i32) {
        self.cluster.world.crash(self.broker(id).broker, CrashKind::Kill);
    }

    fn controller(&self) -> i32 {
        let is_active = |broker: &&Broker| broker.stats().iter().any(|core| core.replication.is_controller.get() > 0);
        self.cluster
            .brokers()
            .iter()
            .filter(|it| it.is_running())
            .find(is_active)
            .expect("an active controller")
            .node_id
    }

    fn request<T: DeserializeOwned + 'static>(&self, request: OperationsRequest) -> Result<T, String> {
        self.client(0).retry(async move |_, router, _| call(router, &request).await)
    }

    fn start(&self, goal: Goal, throttle: Option<u64>) -> u64 {
        self.request::<Started>(OperationsRequest::Start { goal, throttle }).expect("the request is valid").operation.id
    }

    fn report(&self) -> BalanceReport {
        self.request(OperationsRequest::Balance).expect("the request is valid")
    }

    fn node(&self, id: i32) -> NodeLoad {
        self.report().nodes.into_iter().find(|it| it.node == id).expect("the node is registered")
    }

    /// Polls operation `id` until its status meets `condition`.
    #[track_caller]
    fn wait(&self, id: u64, condition: impl Fn(&OperationStatus) -> bool) -> OperationStatus {
        let deadline = self.cluster.world.now() + ms(90_000);
        loop {
            let list: OperationList = self.request(OperationsRequest::List).expect("the request is valid");
            let status = list.operations.into_iter().find(|it| it.id == id).expect("the operation is listed");
            if condition(&status) {
                return status;
            }
            assert!(!status.state.is_finished() && self.cluster.world.now() < deadline, "{status:?}");
            self.cluster.world.run_for(ms(300));
        }
    }

    #[track_caller]
    fn wait_until_copying(&self, id: u64) -> OperationStatus {
        self.wait(id, |status| status.moving.iter().any(|it| (1..it.bytes).contains(&it.bytes_done)))
    }

    #[track_caller]
    fn wait_until_done(&self, id: u64) -> OperationStatus {
        self.wait(id, |status| status.state == OperationState::Done)
    }

    /// Checks that `node` has left, and that broker 4 has its replicas and its vote.
    #[track_caller]
    fn assert_replaced(&self, node: i32) {
        let report = self.report();
        assert_eq!(report.decommissioned, [node]);
        assert!(report.nodes.len() == 3 && report.nodes.iter().all(|it| it.is_voter && it.replicas == 2), "{report:?}");
    }
}

#[test]
#[ignore = "long"]
fn a_decommission_survives_its_controller_and_keeps_the_node_out() {
    run(4, |it, nemesis| {
        let controller = it.controller();
        let node = controller % 3 + 1;
        let plan: Plan = it
            .request(OperationsRequest::Plan { goal: Goal::Decommission { node }, throttle: None })
            .expect("the request is valid");
        assert!(plan.move_count == 2 && plan.bytes > 100_000 && plan.vote_goes_to == Some(4), "{plan:?}");
        let id = it.start(Goal::Decommission { node }, SLOW);
        it.wait_until_copying(id);
        let gauge = |core: &std::sync::Arc<engine_runtime::stats::CoreStats>| core.replication.move_bytes_left.get();
        assert!(it.broker(controller).stats().iter().map(gauge).sum::<i64>() > 0);
        it.kill(controller);
        assert_eq!(it.start(Goal::Decommission { node }, None), id, "a second start attaches");
        nemesis.start_all();
        assert_eq!(it.wait_until_done(id).moves_done, 2);
        it.assert_replaced(node);

        assert!(it.cluster.world.run_until(ms(5_000), || !it.broker(node).is_running()), "the node stops by itself");
        assert!(it.broker(node).take_failures()[0].contains("was decommissioned"));
        nemesis.start_all();
        it.cluster.world.run_for(ms(5_000));
        assert!(!it.broker(node).is_running(), "the node stops again");
        it.assert_replaced(node);
    });
}

#[test]
#[ignore = "long"]
fn the_active_controller_decommissions_itself() {
    run(4, |it, _| {
        let node = it.controller();
        it.wait_until_done(it.start(Goal::Decommission { node }, None));
        it.assert_replaced(node);
    });
}

#[test]
#[ignore = "long"]
fn a_dead_node_is_decommissioned_although_the_target_restarts() {
    run(4, |it, _| {
        it.kill(2);
        it.cluster.world.run_for(ms(3_000));
        let id = it.start(Goal::Decommission { node: 2 }, SLOW);
        it.wait_until_copying(id);
        it.kill(4);
        it.wait(id, |status| status.reason.as_ref().is_some_and(|reason| reason.contains("Node 4 is down")));
        it.broker(4).start(2, false);
        it.wait_until_done(id);
        it.assert_replaced(2);
    });
}

#[test]
#[ignore = "long"]
fn a_decommission_is_cancelled_after_its_target_has_died() {
    run(4, |it, _| {
        let id = it.start(Goal::Decommission { node: 1 }, SLOW);
        it.wait_until_copying(id);
        it.kill(4);
        for _ in 0..2 {
            let status: OperationStatus = it.request(OperationsRequest::Cancel { id }).expect("the request is valid");
            assert_eq!(status.state, OperationState::Cancelled);
        }
        it.cluster.world.run_for(ms(7_000));
        let (node, target) = (it.node(1), it.node(4));
        assert_eq!(
            (node.is_drained, node.is_voter, node.replicas, node.leaders, target.replicas),
            (false, true, 2, 1, 0)
        );
    });
}

#[test]
#[ignore = "long"]
fn a_rebalance_survives_its_controller_and_gives_up_on_a_dead_target() {
    run(4, |it, nemesis| {
        assert!(it.report().is_skewed);
        let id = it.start(Goal::Rebalance, SLOW);
        it.wait_until_copying(id);
        it.kill(4);
        assert!(it.wait_until_done(id).reason.expect("the operation waited").contains("Node 4 is down"));
        assert_eq!(it.node(4).replicas, 0);

        nemesis.start_all();
        it.cluster.world.run_for(ms(3_000));
        let id = it.start(Goal::Rebalance, SLOW.map(|rate| 5 * rate));
        it.wait_until_copying(id);
        it.kill(it.controller());
        it.cluster.world.run_for(ms(1_000));
        nemesis.start_all();
        it.wait_until_done(id);
        assert!(it.node(4).replicas > 0 && !it.report().is_skewed);
    });
}

#[test]
#[ignore = "long"]
fn a_drain_outlasts_restarts_until_it_is_undone() {
    run(4, |it, nemesis| {
        let id = it.start(Goal::Drain { node: 1 }, None);
        it.kill(it.controller());
        it.wait_until_done(id);
        nemesis.start_all();
        it.cluster.world.run_for(ms(3_000));
        it.kill(1);
        nemesis.start_all();
        it.cluster.world.run_for(ms(10_000));
        assert_eq!((it.node(1).is_drained, it.node(1).leaders), (true, 0));
        assert_eq!(it.request(OperationsRequest::Undrain { node: 1 }), Ok(true));
        it.cluster.world.run_for(ms(8_000));
        assert_eq!(it.node(1).leaders, 1);
    });
}

#[test]
#[ignore = "long"]
fn the_throttle_limits_the_backlog_but_not_the_producers() {
    const RATE: u64 = 10_000;
    run(4, |it, _| {
        let (world, backlog) = (&it.cluster.world, it.node(1).bytes);
        let goal = Goal::SetReplicas { topics: vec![Topic::Kept.name().to_owned()], replicas: 4 };
        let (id, began) = (it.start(goal, Some(RATE)), world.now());
        it.wait_until_done(id);
        let seconds = world.now().since(began).as_secs();
        assert!((backlog * 2 / 3..backlog * 3 / 2).contains(&(seconds * RATE)), "{backlog} bytes took {seconds} s");
        assert!(it.node(4).bytes - backlog > seconds * RATE, "the producers wrote faster than the throttle");
    });
}

#[test]
#[ignore = "long"]
fn writes_continue_while_a_partition_grows_to_its_min_insync_replicas() {
    run(4, |it, _| {
        let set_replicas = |replicas| Goal::SetReplicas { topics: vec![Topic::Kept.name().to_owned()], replicas };
        it.client(0).set_config(super::super::scripted::TOPIC_RESOURCE, "kept", "min.insync.replicas", "2");
        it.wait_until_done(it.start(set_replicas(1), None));
        let id = it.start(set_replicas(3), Some(1_000));
        it.wait(id, |status| status.moving.len() == 2);
        let before = it.clients.known.borrow().acknowledged;
        it.cluster.world.run_for(ms(3_000));
        assert!(it.clients.known.borrow().acknowledged > before + 100);
        it.request::<OperationStatus>(OperationsRequest::SetThrottle { id, throttle: 0 })
            .expect("the request is valid");
        it.wait_until_done(id);
    });
}

#[test]
#[ignore = "long"]
fn the_automatic_balancer_fills_an_empty_node() {
    run(4, |it, _| {
        // The partitions so far were assigned explicitly.
        it.wait_until_done(it.start(Goal::Drain { node: 4 }, None));
        for name in ["a", "b", "c"] {
            it.client(0).retry(async move |clients, router, _| clients.create(router, name).await);
        }
        it.request::<bool>(OperationsRequest::Undrain { node: 4 }).expect("the request is valid");
        it.client(0).set_config(super::BROKER_RESOURCE, "", super::AUTOMATIC, "true");
        it.cluster.world.run_for(ms(28_000));
        let list: OperationList = it.request(OperationsRequest::List).expect("the request is valid");
        assert!(list.operations[0].is_automatic && list.operations[0].state == OperationState::Done, "{list:?}");
        assert!(it.node(4).replicas >= 5 && it.node(4).bytes == 0, "{:?}", it.report());
    });
}

#[test]
#[ignore = "long"]
fn a_single_node_refuses_or_has_nothing_to_do() {
    run(1, |it, _| {
        let start = |goal| it.request::<Started>(OperationsRequest::Start { goal, throttle: None });
        assert!(start(Goal::Drain { node: 1 }).unwrap_err().contains("only broker"));
        assert!(start(Goal::Decommission { node: 1 }).unwrap_err().contains("only broker"));
        let topics = vec![Topic::Kept.name().to_owned()];
        assert!(start(Goal::SetReplicas { topics, replicas: 3 }).unwrap_err().contains("needs 3 node"));
        assert_eq!(start(Goal::Rebalance).expect("the request is valid").operation.state, OperationState::Done);
        assert!(!it.report().is_skewed && it.node(1).bytes > 0 && it.node(1).free_bytes.is_some());
    });
}
