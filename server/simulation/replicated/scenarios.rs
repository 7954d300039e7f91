//! Scripted cluster scenarios for cases that random seeds do not reach or that their checkers would not detect.

use std::cell::Cell;
use std::rc::Rc;

use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine_metadata::configs::broker_configs::STANDARD_AUTHORIZER;
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, Faults, World};
use testkit::{FindCoordinator, TestRng};
use wire::protocol::ErrorCode;
use wire::protocol::messages::delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
use wire::protocol::messages::find_coordinator::FindCoordinatorResponse;
use wire::protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchResponse};

use super::atomic::Writer;
use super::known::{Topic, TopicPartition};
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::scripted::{ScenarioClient, TOPIC_RESOURCE};
use super::{Router, addresses, broker_options, cluster_of, ms, outcome, sweep};
use crate::clients::error;
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::secured::change_acl;
use crate::seed::Outcome;

const KEPT: TopicPartition = (Topic::Kept, 0);

/// Runs `test` on three brokers under load, with replication factor 3 and `min.insync.replicas=2`. There are no random
/// faults and no reassignments.
fn with_three(controllers: usize, topics: &[Topic], test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>)) {
    with_three_seeded(1, controllers, topics, test);
}

/// Like `with_three`, with a given seed.
pub(super) fn with_three_seeded(
    seed: u64,
    controllers: usize,
    topics: &[Topic],
    test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>),
) -> Outcome {
    run_scenario(seed, controllers, topics, |_, clients| clients.min_insync.set(2), test)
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
    run_scenario(seed, 1, &[topic], prepare, test)
}

/// Starts three brokers and the clients as configured by `prepare`, runs `test`, then checks every replica.
pub(super) fn run_scenario(
    seed: u64,
    controllers: usize,
    topics: &[Topic],
    prepare: impl FnOnce(&Cluster, &Clients),
    test: impl FnOnce(&Cluster, &Rc<Clients>, &mut Nemesis<'_>),
) -> Outcome {
    crate::init_logging();
    let mut rng = TestRng::new(seed, 0);
    let cluster = cluster_of(World::new(seed, Faults::none()), (0..3).map(|_| broker_options(&mut rng)).collect());
    cluster.form_cluster(controllers);
    let clients = Clients::new(seed, addresses(&cluster), topics, (3, 3), &mut rng);
    clients.runs_admin.set(false);
    prepare(&cluster, &clients);
    let mut nemesis = Nemesis::new(&cluster, &clients, rng);
    nemesis.begin();
    cluster.world.run_for(ms(3_000));
    test(&cluster, &clients, &mut nemesis);
    nemesis.quiesce();
    sweep(&cluster, &clients);
    outcome(&cluster, &clients, nemesis)
}

#[test]
#[ignore = "long"]
fn a_leader_whose_disk_is_full_hands_over() {
    with_three(3, &[Topic::Kept], |cluster, clients, nemesis| {
        let end = || clients.known.borrow().end(KEPT);
        // Try every broker, so that the preferred leader is covered.
        for broker in cluster.brokers() {
            broker.fill_disks(None, 0);
            cluster.world.run_for(ms(8_000));
            let before = end();
            assert!(cluster.world.run_until(ms(5_000), || end() > before + 20), "{}", nemesis.describe_state());
            broker.restore_disk_space();
            cluster.world.run_for(ms(15_000));
        }
    });
}

#[test]
#[ignore = "long"]
fn a_coordinator_whose_disk_is_full_hands_over() {
    // Every coordinator record contains the id, so a long one quickly fills the memory reserved for internal records on
    // a full disk.
    let id = "long".repeat(512);
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        clients.stop();
    };
    run_scenario(1, 3, &[Topic::Kept], prepare, |cluster, clients, nemesis| {
        let record_unless_at = |excluded: i32| {
            let (clients, id) = (clients.clone(), id.clone());
            cluster.world.block_on(cluster.clients, move |io| async move {
                let (mut router, until) = (clients.router(io.clone(), 0), io.now() + ms(30_000));
                while io.now() < until {
                    match init_producer_id(&mut router, &id).await {
                        Some(coordinator) if coordinator != excluded => return Some(coordinator),
                        Some(_) => {}
                        None => router.back_off().await,
                    }
                }
                None
            })
        };
        let first = record_unless_at(-1).expect("InitProducerId succeeds without faults");
        let full =
            cluster.brokers().iter().find(|it| it.node_id == first).expect("the coordinator is one of the brokers");
        // The coordinator first continues in the space that the startup reserves release, so the disk is filled again.
        let has_moved = (0..2).any(|_| {
            full.fill_disks(None, 0);
            record_unless_at(first).is_some()
        });
        assert!(has_moved, "{}", nemesis.describe_state());
        full.restore_disk_space();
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
    let reported: InitProducerIdResponse = router.request(coordinator, request, 2).await.ok()?.message();
    (reported.error_code == 0).then_some(coordinator)
}

#[test]
#[ignore = "long"]
fn a_broker_whose_disk_hangs_sends_clients_elsewhere_once_others_lead() {
    with_three(3, &[Topic::Kept], |cluster, clients, nemesis| {
        let leader_by = |queried: i32| {
            let clients = clients.clone();
            cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = clients.router(io, 0);
                router
                    .refresh_from(queried)
                    .await
                    .and_then(|()| router.partition(KEPT))
                    .ok()
                    .map(|observed| observed.leader)
            })
        };
        let leader = leader_by(1).expect("Metadata succeeds without faults");
        let hung = cluster.brokers().iter().find(|it| it.node_id == leader).expect("the leader is one of the brokers");
        let is_ready = || hung.stats().iter().all(|core| core.is_unready.get() == 0);
        cluster.world.hang_disks(hung.broker, ms(20_000));
        cluster.world.run_for(ms(12_000));
        assert!(!is_ready(), "{}", nemesis.describe_state());
        // Try several connections: they are spread over the cores, and the core that led the partition knows of the
        // hang.
        assert!((0..6).any(|_| leader_by(leader).is_none()), "{}", nemesis.describe_state());
        cluster.world.run_for(ms(12_000));
        assert!(is_ready() && (0..6).all(|_| leader_by(leader).is_some()), "{}", nemesis.describe_state());
    });
}

#[test]
#[ignore = "long"]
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
    run_scenario(1, 3, &[Topic::Atomic, Topic::Kept], prepare, |cluster, clients, nemesis| {
        let shared = clients.clone();
        cluster.world.block_on(cluster.clients, move |io| load::fill_disks(shared, io));
        let progress = || (clients.known.borrow().end(KEPT), clients.members.groups.borrow().counts().0);
        // A little space becomes available now and then, which the producers take.
        let commits_while_rejecting = (0..5).any(|_| {
            let (end, commits) = progress();
            let has_committed = cluster.world.run_until(ms(20_000), || progress().1 > commits + 20);
            assert!(has_committed, "{}", nemesis.describe_state());
            progress().0 == end
        });
        assert!(commits_while_rejecting, "produce requests are accepted all the time");
    });
}

#[test]
#[ignore = "long"]
fn leader_restarted_below_min_isr_keeps_high_watermark() {
    with_three(1, &[Topic::Short], |cluster, clients, nemesis| {
        let partition_id = (Topic::Short, 0);
        cluster.brokers()[1..].iter().for_each(|broker| cluster.world.crash(broker.broker, CrashKind::Kill));
        cluster.world.run_for(ms(5_000));
        let acknowledged = clients.known.borrow().end(partition_id);
        // If this broker was a follower, it has not learned of the last commits.
        let client = ScenarioClient { cluster, clients, partition_id };
        let committed = client.retry(async |clients, router, id| load::high_watermark(clients, router, id).await);
        assert!(committed > acknowledged / 2, "the leader knows of only {committed} of {acknowledged} records");
        cluster.world.stop(cluster.broker);
        assert!(cluster.world.run_until(ms(30_000), || !cluster.is_running()), "the broker did not stop");
        cluster.start(2, false);
        cluster.world.run_for(ms(10_000));
        assert_eq!(clients.known.borrow().end(partition_id), acknowledged, "nothing is committed any more");
        let clients = clients.clone();
        let start = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut router = clients.router(io, 0);
            while router.refresh().await.is_err() {}
            load::delete_before(&clients, &mut router, partition_id, committed).await.ok();
            load::log_start_offset(&mut router, partition_id).await.ok()
        });
        assert!(
            start >= Some(committed),
            "the log starts at {start:?}, expected {committed}: {}",
            nemesis.describe_state()
        );
    });
}

#[test]
#[ignore = "long"]
fn log_start_offset_from_before_an_unclean_election_hides_no_later_record() {
    with_three_idle(1, Topic::Risky, |cluster, clients, nemesis| {
        let partition_id = (Topic::Risky, 0);
        let (client, brokers) = (ScenarioClient { cluster, clients, partition_id }, cluster.brokers());
        let produce = |count| (0..count).for_each(|key| client.produce(vec![(key, Some(1))]));
        let log_start_after_deleting = |offset| {
            client.retry(async move |clients, router, id| load::delete_before(clients, router, id, offset).await);
            clients.known.borrow_mut().starts.remove(&partition_id)
        };
        client.set_config(TOPIC_RESOURCE, "risky", "cleanup.policy", "delete");
        client.move_to(&[2, 3], 2);
        client.kill(&brokers[2]);
        produce(20);
        assert_eq!(log_start_after_deleting(20), Some(20));
        client.kill(&brokers[1]);
        brokers[2].start(1, false);
        client.move_to(&[3, 2], 1);
        produce(30);
        nemesis.start_all();
        client.move_to(&[2, 3], 2);
        client.move_to(&[2], 1);
        assert_eq!(log_start_after_deleting(0), Some(0));
        client.move_to(&[1, 2, 3], 3);
    });
}

#[test]
#[ignore = "long"]
fn broker_restored_from_live_disk_copy_is_not_electable() {
    with_three(3, &[Topic::Kept], |cluster, _, _| {
        let [copied, voter, _] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        copied.copy_disk();
        cluster.world.run_for(ms(70_000));
        // All replicas stay electable, so the first to return becomes leader.
        cluster.brokers().iter().for_each(|broker| cluster.world.crash(broker.broker, CrashKind::Kill));
        copied.restore_disk_copy();
        [copied, voter].into_iter().for_each(|broker| broker.start(1, false));
        cluster.world.run_for(ms(10_000));
    });
}

/// Checks that a coordinator replaced during a pause does not respond from its stale state. The Java producer fails
/// permanently if it is wrongly told that there is no transaction to commit.
pub(crate) fn resume_deposed_coordinator() {
    async fn fetch_offsets(router: &mut Router, coordinator: i32) -> ErrorCode {
        let request = OffsetFetchRequest { group_id: "idle".into(), topics: None, ..Default::default() };
        let reply = router.request(coordinator, request, 7).await.expect("the broker responds");
        error(reply.message::<OffsetFetchResponse<'_>>().error_code)
    }
    with_three(3, &[Topic::Kept], |cluster, clients, _| {
        for _ in 0..2 {
            let clients = clients.clone();
            let (mut router, coordinator) = cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = clients.router(io, 0);
                loop {
                    if let Ok(coordinator) = router.coordinator(0, "idle").await
                        && fetch_offsets(&mut router, coordinator).await == ErrorCode::None
                    {
                        return (router, coordinator);
                    }
                    router.back_off().await;
                }
            });
            let paused = cluster
                .brokers()
                .iter()
                .find(|it| it.node_id == coordinator)
                .expect("the coordinator is one of the brokers");
            cluster.world.pause(paused.broker, ms(6_000));
            // Let keep-alives queue up in the paused broker's sockets, but delay the metadata that deposes it.
            cluster.world.run_for(ms(1_000));
            let others = cluster.brokers().iter().filter(|it| it.node_id != coordinator);
            others.for_each(|other| cluster.world.block_link(other.broker, paused.broker));
            cluster.world.run_for(ms(5_050));
            let reported = cluster
                .world
                .block_on(cluster.clients, move |_| async move { fetch_offsets(&mut router, coordinator).await });
            assert_eq!(reported, ErrorCode::NotCoordinator);
            cluster.world.heal();
            cluster.world.run_for(ms(10_000));
        }
    });
}

#[test]
#[ignore = "long"]
fn resumed_coordinator_does_not_serve_stale_state() {
    resume_deposed_coordinator();
}

/// Checks that an isolated coordinator does not return INVALID_TXN_STATE. Even within its lease, it cannot know whether
/// another coordinator has begun a transaction.
pub(crate) fn commit_empty_txn_at_isolated_coordinator() {
    with_three(3, &[Topic::Kept], |cluster, clients, _| {
        let clients = clients.clone();
        let (mut writer, coordinator) = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut writer = Writer::new(clients.router(io, 0), Topic::Kept, 0);
            let coordinator = writer.begin().await;
            assert_eq!(writer.end(true).await.ok(), Some(ErrorCode::InvalidTxnState));
            (writer, coordinator)
        });
        let (own, others): (Vec<_>, Vec<_>) = cluster.brokers().iter().partition(|it| it.node_id == coordinator);
        others.iter().for_each(|other| cluster.world.block_link(own[0].broker, other.broker));
        let reported = cluster.world.block_on(cluster.clients, move |_| async move { writer.end(true).await.ok() });
        assert_ne!(
            reported,
            Some(ErrorCode::InvalidTxnState),
            "the coordinator reported a fatal producer error without confirming its leadership"
        );
    });
}

#[test]
#[ignore = "long"]
fn isolated_coordinator_returns_no_fatal_producer_error() {
    commit_empty_txn_at_isolated_coordinator();
}

/// Runs `act` with a connection to a broker that has not seen a new ACL, which denies everything on `resource`. The
/// broker catches up after 400 ms. Returns the error code from `act`, and whether the topic `created` then exists.
fn with_stale_acls(
    resource: (ResourceType, &'static str),
    created: &'static str,
    act: impl AsyncFn(&mut Connection) -> i16 + 'static,
) -> (ErrorCode, bool) {
    let outcome = Cell::new(None);
    let guard = |cluster: &Cluster, clients: &Clients| {
        let settings = [
            ("authorizer.class.name", STANDARD_AUTHORIZER),
            ("allow.everyone.if.no.acl.found", "true"),
            ("auto.create.topics.enable", "true"),
        ];
        for broker in cluster.brokers() {
            let mut options = broker.options();
            options.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
            broker.set_options(options);
        }
        clients.min_insync.set(1);
        clients.stop();
    };
    run_scenario(1, 1, &[Topic::Kept], guard, |cluster, _, _| {
        let [controller, _, lagging] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        let (world, addresses) = (&cluster.world, [controller.address, lagging.address]);
        world.block_link(controller.broker, lagging.broker);
        let code = Rc::new(Cell::new(None));
        let reported = code.clone();
        world.block_on(cluster.clients, move |io| async move {
            let mut admin = Connection::open(&io, addresses[0], 0).await.expect("the controller accepts connections");
            let resource = (resource.0, PatternType::Literal, resource.1);
            let rule = ("*", Operation::All, Permission::Deny);
            change_acl(&mut admin, resource, rule, true).await.expect("the ACL is created");
            let mut denied =
                Connection::open(&io, addresses[1], 0).await.expect("the lagging broker accepts connections");
            let asked_at = io.now();
            describe_topic(&mut denied, "kept", true).await;
            // Without contact to the controller, every Metadata request is held for 300 ms.
            assert!(io.now().since(asked_at) < ms(400), "Metadata for an existing topic does not ask the controller");
            io.spawn(Class::Foreground, async move { reported.set(Some(error(act(&mut denied).await))) });
        });
        world.run_for(ms(400));
        world.heal();
        assert!(world.run_until(ms(10_000), || code.get().is_some()));
        let exists = world.block_on(cluster.clients, move |io| async move {
            let mut admin = Connection::open(&io, addresses[0], 0).await.expect("the controller accepts connections");
            let resource = (resource.0, PatternType::Literal, resource.1);
            let rule = ("*", Operation::All, Permission::Deny);
            change_acl(&mut admin, resource, rule, false).await.expect("the ACL is deleted");
            describe_topic(&mut admin, created, false).await == 0
        });
        outcome.set(code.get().map(|code| (code, exists)));
    });
    outcome.get().expect("the scenario has run")
}

/// Sends Metadata for one topic, and returns its error code.
async fn describe_topic(connection: &mut Connection, name: &str, allow_auto_topic_creation: bool) -> i16 {
    let topics = Some(vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]);
    let request = MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() };
    let reply = connection.request(&request, 9).await.expect("the broker responds");
    reply.message::<MetadataResponse<'_>>().topics[0].error_code
}

#[test]
fn lagging_node_does_not_authorize_changes_with_stale_acls() {
    let outcome = with_stale_acls((ResourceType::Topic, "kept"), "kept", async |connection| {
        let request = DeleteTopicsRequest { topic_names: vec!["kept".into()], timeout_ms: 5_000, ..Default::default() };
        let reply = connection.request(&request, 5).await.expect("the broker responds");
        reply.message::<DeleteTopicsResponse<'_>>().responses[0].error_code
    });
    assert_eq!(outcome, (ErrorCode::TopicAuthorizationFailed, true));
}

#[test]
fn lagging_node_does_not_auto_create_a_topic_with_stale_acls() {
    let act = async |connection: &mut Connection| describe_topic(connection, "new", true).await;
    assert_eq!(with_stale_acls((ResourceType::Topic, "new"), "new", act), (ErrorCode::TopicAuthorizationFailed, false));
}

#[test]
fn lagging_node_does_not_create_an_internal_topic_with_stale_acls() {
    let outcome = with_stale_acls((ResourceType::TransactionalId, "id"), "__transaction_state", async |connection| {
        let request = FindCoordinator::key("id").key_type(1).build();
        let reply = connection.request(&request, 3).await.expect("the broker responds");
        reply.message::<FindCoordinatorResponse<'_>>().error_code
    });
    assert_eq!(outcome, (ErrorCode::TransactionalIdAuthorizationFailed, false));
}

/// librdkafka has up to five batches in flight. If one after the first gets OUT_OF_ORDER_SEQUENCE_NUMBER, a
/// transactional producer must abort.
#[test]
#[ignore = "long"]
fn batch_after_failed_verification_gets_retriable_error() {
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        clients.min_insync.set(1);
        clients.stop();
    };
    run_scenario(1, 3, &[Topic::Short], prepare, |cluster, clients, nemesis| {
        let (client, world) = (ScenarioClient { cluster, clients, partition_id: (Topic::Short, 0) }, &cluster.world);
        let shared = clients.clone();
        let (mut writer, coordinator) = world.block_on(cluster.clients, move |io| async move {
            let mut writer = Writer::new(shared.router(io, 0), Topic::Short, 1);
            let coordinator = writer.begin().await;
            writer.enlist().await;
            (writer, coordinator)
        });
        client.move_to(if coordinator == 1 { &[2] } else { &[1] }, 1);
        let killer = world.killer(cluster.brokers()[coordinator as usize - 1].broker);
        let errors = world.block_on(cluster.clients, move |io| async move {
            writer.refresh_metadata().await;
            killer.kill();
            let mut errors = vec![writer.send_batch(0).await];
            // Another broker becomes the coordinator before the second batch arrives.
            io.sleep(ms(6_000)).await;
            for batch in [1, 0, 1, 3] {
                errors.push(writer.send_batch(batch).await);
            }
            errors
        });
        let (retriable, accepted) = (ErrorCode::NotEnoughReplicas, ErrorCode::None);
        assert_eq!(errors, [retriable, retriable, accepted, accepted, ErrorCode::OutOfOrderSequenceNumber]);
        nemesis.start_all();
    });
}
