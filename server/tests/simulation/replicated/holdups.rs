//! A fault on one broker must neither delay requests that could be served nor mislead clients.

use std::cell::RefCell;
use std::rc::Rc;

use engine::accounts::Class as Memory;
use engine::io::sim::CrashKind;
use engine::io::{Class, Io};
use engine::protocol::ErrorCode;
use engine::protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use engine::protocol::messages::delete_topics::{DeleteTopicsRequest, DeleteTopicsResponse};
use engine::protocol::messages::metadata::{MetadataRequest, MetadataResponse};
use engine::protocol::messages::produce::{ProduceRequest, ProduceResponse};
use futures_lite::future::or;

use super::known::{Place, Record, Topic};
use super::load::{self, Clients};
use super::ms;
use super::scenarios::{live, with_three_idle};
use super::scripted::{Client, TOPIC_RESOURCE};
use crate::clients::error;
use crate::cluster::{Broker, Cluster};
use crate::connection::{Answer, Connection, Lost};

/// Builds a Produce request with about 180 bytes per record.
fn produce_request(io: &Io, place: Place, records: u64) -> ProduceRequest<'static> {
    let records: Vec<Record> = (0..records).map(|key| (key, Some(19))).collect();
    let batch = load::batch_of(io, &records, (-1, -1, -1), false);
    ProduceRequest { timeout_ms: 30_000, ..load::produce_request(place, batch) }
}

fn is_acknowledged(answer: &Answer) -> Result<(), Lost> {
    let told: ProduceResponse<'_> = answer.message();
    (told.responses[0].partition_responses[0].error_code == 0).then_some(()).ok_or(Lost)
}

#[test]
fn deletions_that_wait_for_a_replica_hold_up_no_other_request() {
    let prepare = |cluster: &Cluster, clients: &Clients| {
        cluster.brokers().iter().for_each(|broker| broker.resize(2 << 20, 32 << 20));
        clients.min_insync.set(2);
    };
    live(1, 1, &[Topic::Short, Topic::Kept], prepare, |cluster, clients, _| {
        // One crashed broker stays in the ELR and has the records to be deleted, so DeleteRecords waits.
        cluster.brokers()[1..].iter().for_each(|broker| cluster.world.crash(broker.broker, CrashKind::Kill));
        cluster.world.run_for(ms(5_000));
        let (io, address) = (cluster.world.io(cluster.clients, 0), cluster.address);
        for io in vec![io; 60] {
            io.clone().spawn(Class::Foreground, async move {
                let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: -1 }; 25_000];
                let topics = vec![DeleteRecordsTopic { name: Topic::Short.name().into(), partitions }];
                let mut connection = Connection::open(&io, address, 0).await.expect("the broker accepts connections");
                connection.ask(&DeleteRecordsRequest { topics, timeout_ms: 60_000 }, 1).await.ok();
            });
        }
        cluster.world.run_for(ms(5_000));
        // Use several connections, because they are distributed over the cores.
        for _ in 0..6 {
            let (read, shared) = (clients.known.borrow().read, clients.clone());
            cluster.world.block_on(cluster.clients, move |io| async move {
                let mut router = shared.router(io.clone(), 0);
                router.refresh_from(1).await.expect("small requests are served");
                let large = produce_request(&io, (Topic::Risky, 0), 3_000);
                router.ask(1, large, 11).await.expect("large requests are served");
                assert!(load::is_shown_by(&shared, &mut router, (Topic::Kept, 0), 1).await);
            });
            assert!(clients.known.borrow().read > read, "consumers get no records");
        }
        // By now the clients have timed out. Each core still has one request at its shard.
        cluster.world.run_for(ms(20_000));
        let held = cluster.stats().iter().map(|core| core.accounts[Memory::Received as usize].get()).max();
        assert!((300_000..600_000).contains(&held.expect("the broker has cores")), "requests hold {held:?} bytes");
    });
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_a_quiet_partition() {
    let [busy, quiet] = [0, 1].map(|index| (Topic::Risky, index));
    with_three_idle(1, Topic::Risky, |cluster, clients, _| {
        let hung = &cluster.brokers()[1];
        cluster.world.crash(hung.broker, CrashKind::Kill);
        hung.start(1, false);
        [busy, quiet].into_iter().for_each(|place| Client { cluster, clients, place }.move_to(&[2, 1, 3], 3));
        cluster.world.hang_disks(hung.broker, ms(40_000));
        let (clients, addresses) = (clients.clone(), super::addresses(cluster));
        let is_in_time = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut router = clients.router(io.clone(), 0);
            // Some of these requests fill the journal; the next one blocks the produce queue.
            let mut flood = Connection::open(&io, addresses[1], 0).await.expect("the broker accepts connections");
            let large = produce_request(&io, busy, 600);
            io.spawn(Class::Foreground, async move {
                for _ in 0..40 {
                    flood.send(&large, 11).await.ok();
                }
            });
            io.sleep(ms(500)).await;
            let mut produce = async || {
                router.refresh_from(1).await?;
                let address = addresses.get(router.of(quiet)?.leader as usize - 1).ok_or(Lost)?;
                let answer = Connection::open(&io, *address, 0).await?.ask(&produce_request(&io, quiet, 1), 11).await?;
                is_acknowledged(&answer)
            };
            let insist = async {
                while produce().await.is_err() {
                    io.sleep(ms(100)).await;
                }
                true
            };
            let late = async {
                io.sleep(ms(10_000)).await;
                false
            };
            or(insist, late).await
        });
        assert!(is_in_time, "the quiet partition's producer was left waiting for its request timeout");
        cluster.world.run_for(ms(40_000));
    });
}

/// librdkafka requests metadata only once a second while a leader is unresponsive.
#[test]
fn who_asks_just_before_a_lease_ends_is_told_the_new_leader() {
    let [moving, staying] = [0, 1].map(|index| (Topic::Kept, index));
    with_three_idle(1, Topic::Kept, |cluster, clients, _| {
        let [_, asked, paused] = cluster.brokers() else { unreachable!("the cluster has three brokers") };
        cluster.world.crash(asked.broker, CrashKind::Kill);
        asked.start(1, false);
        Client { cluster, clients, place: moving }.move_to(&[3, 1, 2], 3);
        Client { cluster, clients, place: staying }.move_to(&[2, 1, 3], 3);
        cluster.world.run_for(ms(1_000));
        cluster.world.pause(paused.broker, ms(6_000));
        let told = Rc::new(RefCell::new(Vec::new()));
        for _ in 0..60 {
            let io = cluster.world.io(cluster.clients, 0);
            let (mut router, told) = (clients.router(io.clone(), 0), told.clone());
            io.spawn(Class::Foreground, async move {
                let sent = router.io.now();
                let shown = router.refresh_from(2).await.and_then(|()| router.of(moving)).expect("the Metadata request succeeds");
                told.borrow_mut().push((sent, router.io.now(), shown.leader != 3));
            });
            cluster.world.run_for(ms(50));
        }
        let told = told.take();
        let failover = told.iter().filter(|(.., is_new)| *is_new).map(|(_, at, _)| *at).min().expect("a new leader is elected");
        for (sent, answered, is_new) in told {
            let before = failover.since(sent.min(failover));
            assert!(is_new || before > ms(250), "a request sent {before:?} before the failover returned the unresponsive leader");
            assert!(answered.since(sent) < ms(100) || before < ms(1_000), "a request sent {before:?} before the failover was delayed");
        }
    });
}

#[test]
fn a_voter_whose_disk_hangs_sends_clients_elsewhere_though_it_has_led_nothing() {
    let prepare = |_: &Cluster, clients: &Clients| clients.stop();
    live(1, 3, &[Topic::Kept], prepare, |cluster, clients, _| {
        let follows = |it: &&Broker| it.stats().iter().all(|core| core.replication.is_controller.get() == 0);
        let hung = cluster.brokers().iter().find(follows).expect("two voters are not the active controller");
        let others: &[i32] = [&[2, 3], &[1, 3], &[1, 2]][hung.node_id as usize - 1];
        let [first, second] = [0, 1].map(|index| Client { cluster, clients, place: (Topic::Kept, index) });
        [&first, &second].into_iter().for_each(|client| client.move_to(others, 2));
        let is_served = || {
            let (clients, asked) = (clients.clone(), hung.node_id);
            let ask = move |io| async move { clients.router(io, 0).refresh_from(asked).await.is_ok() };
            let is_ready = hung.stats().iter().all(|core| core.is_unready.get() == 0);
            (cluster.world.block_on(cluster.clients, ask), is_ready)
        };
        cluster.world.hang_disks(hung.broker, ms(20_000));
        first.set(TOPIC_RESOURCE, Topic::Kept.name(), "segment.ms", "600");
        cluster.world.run_for(ms(8_000));
        assert_eq!(is_served(), (false, false));
        cluster.world.run_for(ms(20_000));
        assert_eq!(is_served(), (true, true));
        [&first, &second].into_iter().for_each(|client| client.move_to(&[1, 2, 3], 3));
    });
}

#[test]
fn a_broker_whose_disk_hangs_follows_the_metadata_past_a_deletion() {
    with_three_idle(1, Topic::Short, |cluster, clients, _| {
        let [kept, doomed] = [Topic::Short, Topic::Risky].map(|topic| Client { cluster, clients, place: (topic, 0) });
        doomed.insist(async |clients, router, place| clients.create(router, place.0.name()).await);
        kept.move_to(&[1, 2, 3], 3);
        // Write enough for the partition to get a directory.
        (0..20).for_each(|_| doomed.put((0..300).map(|key| (key, Some(19))).collect()));
        cluster.world.run_for(ms(2_000));
        cluster.world.hang_disks(cluster.brokers()[1].broker, ms(70_000));
        doomed.insist(async |_, router, place| {
            let request = DeleteTopicsRequest {
                topic_names: vec![place.0.name().into()],
                timeout_ms: 5_000,
                ..Default::default()
            };
            let answer = router.ask(1, request, 5).await?;
            (answer.message::<DeleteTopicsResponse<'_>>().responses[0].error_code == 0).then_some(()).ok_or(Lost)
        });
        kept.wish(vec![2, 1, 3]);
        cluster.world.run_for(ms(1_000));
        // The broker must learn that it is the leader before it can hand leadership over.
        kept.insist(async |_, router, place| {
            let answer = router.ask(router.of(place)?.leader, produce_request(&router.io, place, 1), 11).await?;
            is_acknowledged(&answer)
        });
        cluster.world.run_for(ms(70_000));
    });
}

/// librdkafka fails all queued records of a topic that a broker reports as unknown.
#[test]
fn a_broker_that_wakes_tells_of_a_topic_that_was_made_meanwhile() {
    with_three_idle(1, Topic::Kept, |cluster, clients, _| {
        cluster.world.pause(cluster.brokers()[2].broker, ms(20_000));
        let (io, woken) = (cluster.world.io(cluster.clients, 0), cluster.brokers()[2].address);
        let new = Client { cluster, clients, place: (Topic::Risky, 0) };
        new.insist(async |clients, router, place| clients.create(router, place.0.name()).await);
        cluster.world.run_for(ms(5_000));
        let names = cluster.world.block_on(cluster.clients, move |_| async move {
            let mut connection = Connection::open(&io, woken, 0).await.expect("the paused broker's kernel accepts the connection");
            let request = MetadataRequest { topics: None, ..Default::default() };
            let answer = connection.ask(&request, 12).await.expect("the broker resumes and responds");
            let topics = answer.message::<MetadataResponse<'_>>().topics;
            topics.iter().filter_map(|topic| topic.name.as_deref().map(str::to_owned)).collect::<Vec<_>>()
        });
        assert_eq!(names, [Topic::Kept, Topic::Risky].map(Topic::name));
    });
}

/// After an out-of-order error, librdkafka resends all unacknowledged batches under a new epoch, duplicating those
/// already stored.
#[test]
fn a_batch_behind_one_that_a_follower_has_refused_is_to_be_sent_again() {
    with_three_idle(1, Topic::Short, |cluster, clients, _| {
        let client = Client { cluster, clients, place: (Topic::Short, 0) };
        let send = |producer_id: i64, sequence: i32, broker: i32| {
            let (clients, place) = (clients.clone(), client.place);
            cluster.world.block_on(cluster.clients, move |io| async move {
                let batch = load::batch_of(&io, &[(0, Some(0))], (producer_id, 0, sequence), false);
                let answer = clients.router(io, 0).ask(broker, load::produce_request(place, batch), 11).await;
                let answer = answer.expect("the broker responds");
                let told = &answer.message::<ProduceResponse<'_>>().responses[0].partition_responses[0];
                (error(told.error_code), told.current_leader.leader_id)
            })
        };
        client.move_to(&[1, 2, 3], 3);
        assert_eq!(send(7, 0, 1).0, ErrorCode::None);
        // The log knows producer 7, and would accept any sequence from producer 8.
        let next = [(7, 1), (8, 0)];
        next.iter().for_each(|(id, at)| assert_eq!(send(*id, *at, 2), (ErrorCode::NotLeaderOrFollower, 1)));
        client.move_to(&[2, 1, 3], 3);
        for (id, at) in next {
            let told = [at + 1, at, at + 1, at + 3].map(|sequence| send(id, sequence, 2).0);
            let (again, taken) = (ErrorCode::NotEnoughReplicas, ErrorCode::None);
            assert_eq!(told, [again, taken, taken, ErrorCode::OutOfOrderSequenceNumber]);
        }
    });
}
