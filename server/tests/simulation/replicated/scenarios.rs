//! Scripted cluster scenarios for cases that random seeds do not reach or that their checkers would not detect.

use std::cell::Cell;
use std::rc::Rc;

use engine::io::Class;
use engine::io::sim::{CrashKind, Faults, World};
use engine::metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine::metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine::protocol::ErrorCode;
use engine::protocol::messages::delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
use engine::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use engine::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};

use super::atomic::Writer;
use super::known::{Place, Topic};
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::{Router, addresses, cluster_of, layout, ms, outcome, sweep};
use crate::chance::Chance;
use crate::clients::error;
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::secured::change_acl;
use crate::seed::Outcome;

const KEPT: Place = (Topic::Kept, 0);

/// Runs `test` on three brokers under load, with replication factor 3 and `min.insync.replicas=2`. There are no random
/// faults and no reassignments.
fn with_three(controllers: usize, topics: &[Topic], test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>)) {
    with_three_of(1, controllers, topics, test);
}

/// Like `with_three`, with a given seed.
pub(super) fn with_three_of(
    seed: u64,
    controllers: usize,
    topics: &[Topic],
    test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>),
) -> Outcome {
    live(seed, controllers, topics, |_, clients| clients.min_insync.set(2), test)
}

/// Runs `test` on three idle brokers with enough memory for compaction. Broker 1 is the only controller, and
/// `min.insync.replicas` is 1.
pub(super) fn with_three_idle(
    seed: u64,
    topic: Topic,
    test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>),
) -> Outcome {
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        clients.min_insync.set(1);
        clients.stop();
    };
    live(seed, 1, &[topic], prepare, test)
}

/// Starts three brokers and the clients as configured by `prepare`, runs `test`, then checks every replica.
pub(super) fn live(
    seed: u64,
    controllers: usize,
    topics: &[Topic],
    prepare: impl FnOnce(&Cluster, &Clients),
    test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>),
) -> Outcome {
    crate::show_log();
    let mut chance = Chance::new(seed, 0);
    let cluster = cluster_of(World::new(seed, Faults::none()), (0..3).map(|_| layout(&mut chance)).collect());
    cluster.tie_together(controllers);
    let clients = Clients::new(seed, addresses(&cluster), topics, (3, 3), &mut chance);
    clients.administrates.set(false);
    prepare(&cluster, &clients);
    let mut nemesis = Nemesis::new(&cluster, &clients, chance);
    nemesis.begin();
    cluster.world.run_for(ms(3_000));
    test(&cluster, &clients, &mut nemesis);
    nemesis.peace();
    sweep(&cluster, &clients);
    outcome(&cluster, &clients, nemesis)
}

#[test]
fn a_leader_whose_disk_is_full_hands_over() {
    with_three(3, &[Topic::Kept], |cluster, clients, nemesis| {
        let end = || clients.known.borrow().end(KEPT);
        // Try every broker, so that the preferred leader is covered.
        for broker in cluster.brokers() {
            broker.fill_disks(None, 0);
            cluster.world.run_for(ms(8_000));
            let before = end();
            assert!(cluster.world.run_until(ms(5_000), || end() > before + 20), "{}", nemesis.state());
            broker.give_room();
            cluster.world.run_for(ms(15_000));
        }
    });
}

#[test]
fn a_coordinator_whose_disk_is_full_hands_over() {
    // Every coordinator record contains the id, so a long one quickly fills the memory reserved for internal records on
    // a full disk.
    let id = "long".repeat(8_000);
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        clients.stop();
    };
    live(1, 3, &[Topic::Kept], prepare, |cluster, clients, nemesis| {
        let record_unless_at = |excluded: i32| {
            let (clients, id) = (clients.clone(), id.clone());
            cluster.world.block_on(cluster.clients, move |io| async move {
                let (mut router, until) = (clients.router(io.clone(), 0), io.now() + ms(30_000));
                while io.now() < until {
                    match init_producer_id(&mut router, &id).await {
                        Some(coordinator) if coordinator != excluded => return Some(coordinator),
                        _ => router.back_off().await,
                    }
                }
                None
            })
        };
        let first = record_unless_at(-1).expect("InitProducerId succeeds without faults");
        let full = cluster.brokers().iter().find(|it| it.node_id == first).expect("the coordinator is one of the brokers");
        full.fill_disks(None, 0);
        assert!(record_unless_at(first).is_some(), "{}", nemesis.state());
        full.give_room();
    });
}

/// Sends InitProducerId and returns the coordinator's node id on success.
async fn init_producer_id(router: &mut Router, id: &str) -> Option<i32> {
    let coordinator = router.coordinator(1, id).await.ok()?;
    let request = InitProducerIdRequest {
        transactional_id: Some(id.to_owned().into()),
        transaction_timeout_ms: 20_000,
        ..Default::default()
    };
    let told: InitProducerIdResponse = router.ask(coordinator, request, 2).await.ok()?.message();
    (told.error_code == 0).then_some(coordinator)
}

#[test]
fn a_broker_whose_disk_hangs_sends_clients_elsewhere_once_others_lead() {
    with_three(3, &[Topic::Kept], |cluster, clients, nemesis| {
        let leader_by = |asked: i32| {
            let clients = clients.clone();
            cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = clients.router(io, 0);
                router.refresh_from(asked).await.and_then(|()| router.of(KEPT)).ok().map(|shown| shown.leader)
            })
        };
        let leader = leader_by(1).expect("Metadata succeeds without faults");
        let hung = cluster.brokers().iter().find(|it| it.node_id == leader).expect("the leader is one of the brokers");
        let is_ready = || hung.stats().iter().all(|core| core.is_unready.get() == 0);
        cluster.world.hang_disks(hung.broker, ms(20_000));
        cluster.world.run_for(ms(12_000));
        assert!(!is_ready(), "{}", nemesis.state());
        // Try several connections: they are spread over the cores, and the core that led the partition knows of the
        // hang.
        assert!((0..6).any(|_| leader_by(leader).is_none()), "{}", nemesis.state());
        cluster.world.run_for(ms(12_000));
        assert!(is_ready() && (0..6).all(|_| leader_by(leader).is_some()), "{}", nemesis.state());
    });
}

#[test]
fn groups_commit_while_all_disks_are_full() {
    // Producers must leave 2% of a disk free. Make the disk small from the start, because space already granted is not
    // taken back.
    let prepare = |cluster: &Cluster, clients: &Clients| {
        clients.min_insync.set(2);
        for broker in cluster.brokers() {
            broker.resize(1 << 20, 32 << 20);
            cluster.world.put_file(broker.broker, "/of-others".as_ref(), &vec![0; 60 << 20]);
            broker.fill_disks(None, 40 << 20);
        }
    };
    live(1, 3, &[Topic::Atomic, Topic::Kept], prepare, |cluster, clients, nemesis| {
        let shared = clients.clone();
        cluster.world.block_on(cluster.clients, move |io| load::fill_disks(shared, io));
        let progress = || (clients.known.borrow().end(KEPT), clients.members.groups.borrow().counts().0);
        let (end, commits) = progress();
        assert!(cluster.world.run_until(ms(20_000), || progress().1 > commits + 20), "{}", nemesis.state());
        assert_eq!(progress().0, end, "produce requests are rejected");
    });
}

#[test]
fn a_leader_that_starts_with_too_few_in_sync_knows_what_was_committed() {
    with_three(1, &[Topic::Short], |cluster, clients, nemesis| {
        let place = (Topic::Short, 0);
        cluster.brokers()[1..].iter().for_each(|broker| cluster.world.crash(broker.broker, CrashKind::Kill));
        cluster.world.run_for(ms(5_000));
        let committed = clients.known.borrow().end(place);
        cluster.world.stop(cluster.broker);
        assert!(cluster.world.run_until(ms(30_000), || !cluster.is_running()), "the broker did not stop");
        cluster.start(2, false);
        cluster.world.run_for(ms(10_000));
        assert_eq!(clients.known.borrow().end(place), committed, "nothing is committed any more");
        let clients = clients.clone();
        let start = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            while router.refresh().await.is_err() {}
            load::delete_before(&clients, &mut router, place, committed).await.ok();
            load::start_of(&mut router, place).await.ok()
        });
        assert!(start >= Some(committed), "the log starts at {start:?}, expected {committed}: {}", nemesis.state());
    });
}

#[test]
fn a_copy_of_a_running_brokers_disk_has_no_seat() {
    with_three(3, &[Topic::Kept], |cluster, _, _| {
        let [copied, voter, _] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        copied.copy_disk();
        cluster.world.run_for(ms(70_000));
        // All replicas stay electable, so the first to return becomes leader.
        cluster.brokers().iter().for_each(|broker| cluster.world.crash(broker.broker, CrashKind::Kill));
        copied.go_back_to_copy();
        [copied, voter].into_iter().for_each(|broker| broker.start(1, false));
        cluster.world.run_for(ms(10_000));
    });
}

/// Checks that a coordinator replaced during a pause does not respond from its stale state. The Java producer fails
/// permanently if it is wrongly told that there is no transaction to commit.
pub(crate) fn wake_a_coordinator() {
    async fn ask(router: &mut Router, coordinator: i32) -> ErrorCode {
        let request = OffsetFetchRequest { group_id: "idle".into(), topics: None, ..Default::default() };
        let answer = router.ask(coordinator, request, 7).await.expect("the broker responds");
        error(answer.message::<OffsetFetchResponse<'_>>().error_code)
    }
    with_three(3, &[Topic::Kept], |cluster, clients, _| {
        for _ in 0..2 {
            let clients = clients.clone();
            let (mut router, coordinator) = cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = clients.router(io, 0);
                loop {
                    if let Ok(coordinator) = router.coordinator(0, "idle").await
                        && ask(&mut router, coordinator).await == ErrorCode::None
                    {
                        return (router, coordinator);
                    }
                    router.back_off().await;
                }
            });
            let paused = cluster.brokers().iter().find(|it| it.node_id == coordinator).expect("the coordinator is one of the brokers");
            cluster.world.pause(paused.broker, ms(6_000));
            // Let keep-alives queue up in the paused broker's sockets, but delay the metadata that deposes it.
            cluster.world.run_for(ms(1_000));
            let others = cluster.brokers().iter().filter(|it| it.node_id != coordinator);
            others.for_each(|other| cluster.world.cut(other.broker, paused.broker));
            cluster.world.run_for(ms(5_050));
            let told =
                cluster.world.block_on(cluster.clients, move |_| async move { ask(&mut router, coordinator).await });
            assert_eq!(told, ErrorCode::NotCoordinator);
            cluster.world.heal();
            cluster.world.run_for(ms(10_000));
        }
    });
}

#[test]
fn a_coordinator_that_wakes_does_not_answer_by_what_it_knew() {
    wake_a_coordinator();
}

/// Checks that an isolated coordinator does not return INVALID_TXN_STATE. Even within its lease, it cannot know whether
/// another coordinator has begun a transaction.
pub(crate) fn commit_nothing_at_a_coordinator_that_is_cut_off() {
    with_three(3, &[Topic::Kept], |cluster, clients, _| {
        let clients = clients.clone();
        let (mut writer, coordinator) = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut writer = Writer::new(clients.router(io, 0), Topic::Kept, 0);
            let coordinator = writer.begin().await;
            assert_eq!(writer.end(true).await.ok(), Some(ErrorCode::InvalidTxnState));
            (writer, coordinator)
        });
        let (own, others): (Vec<_>, Vec<_>) = cluster.brokers().iter().partition(|it| it.node_id == coordinator);
        others.iter().for_each(|other| cluster.world.cut(own[0].broker, other.broker));
        let told = cluster.world.block_on(cluster.clients, move |_| async move { writer.end(true).await.ok() });
        assert_ne!(told, Some(ErrorCode::InvalidTxnState), "the coordinator reported a fatal producer error without confirming its leadership");
    });
}

#[test]
fn a_coordinator_that_is_cut_off_ends_no_producer() {
    commit_nothing_at_a_coordinator_that_is_cut_off();
}

#[test]
fn a_node_that_lags_makes_no_change_by_old_acls() {
    let guard = |cluster: &Cluster, clients: &Clients| {
        let settings = [("authorizer.class.name", STANDARD_AUTHORIZER), ("allow.everyone.if.no.acl.found", "true")];
        for broker in cluster.brokers() {
            let mut layout = broker.layout();
            layout.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
            broker.redraw(layout);
        }
        clients.min_insync.set(1);
        clients.stop();
    };
    live(1, 1, &[Topic::Kept], guard, |cluster, _, _| {
        let [controller, _, lagging] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        let (world, addresses) = (&cluster.world, [controller.address, lagging.address]);
        world.cut(controller.broker, lagging.broker);
        let code = Rc::new(Cell::new(None));
        let told = code.clone();
        world.block_on(cluster.clients, move |io| async move {
            let mut admin = Connection::open(&io, addresses[0], 0).await.expect("the controller accepts connections");
            let (resource, rule) =
                ((ResourceType::Topic, PatternType::Literal, "kept-from"), ("*", Operation::All, Permission::Deny));
            change_acl(&mut admin, resource, rule, true).await.expect("the ACL is created");
            let mut denied = Connection::open(&io, addresses[1], 0).await.expect("the lagging broker accepts connections");
            io.spawn(Class::Foreground, async move {
                let request = DeleteTopicsRequest {
                    topic_names: vec!["kept-from".into()],
                    timeout_ms: 5_000,
                    ..Default::default()
                };
                let answer = denied.ask(&request, 5).await.expect("the broker responds");
                told.set(Some(error(answer.message::<DeleteTopicsResponse<'_>>().responses[0].error_code)));
            });
        });
        world.run_for(ms(200));
        world.heal();
        assert!(world.run_until(ms(10_000), || code.get().is_some()));
        assert_eq!(code.get(), Some(ErrorCode::TopicAuthorizationFailed), "the request is authorized against the controller's current ACLs");
    });
}
