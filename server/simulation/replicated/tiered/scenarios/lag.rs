//! The age of lag in the remote tier.

use engine::node::group_lag::{LagRequest, LagResponse};
use engine_storage::shard::message::PartitionLag;
use wire::protocol::messages::{CorelogLagRequest, CorelogLagResponse};

use super::*;

fn lag(client: &ScenarioClient<'_>, offset: i64) -> PartitionLag {
    client.retry(async move |_, router, id| {
        let offsets = vec![(id.0.name().to_owned(), vec![(0, offset)])];
        let body = serde_json::to_vec(&LagRequest { offsets, ..LagRequest::default() }).expect("JSON").into();
        let reply = router.request(router.partition(id)?.leader, CorelogLagRequest { body }, 0).await?;
        let response: LagResponse =
            serde_json::from_slice(&reply.message::<CorelogLagResponse<'_>>().body).expect("JSON");
        response.offsets[0].map_err(|_| ConnectionLost)
    })
}

#[test]
#[ignore = "long"]
fn evicted_records_keep_their_ages_when_the_partition_moves() {
    with_idle(1, Topic::Kept, |client, tiering, nemesis| {
        let world = &client.cluster.world;
        client.move_to(&[2], 1);
        let mut appended = Vec::new();
        for first in [0, 5] {
            client.produce(records(first..first + 5));
            appended.push((first as i64 + 2, world.now()));
            client.wait_for_eviction(first as i64 + 5);
            world.run_for(ms(8_000));
        }
        tiering.store.set_mode(OUTAGE);
        client.move_to(&[3], 1);
        let assert_ages = || {
            for (offset, at) in &appended {
                let found = lag(client, *offset);
                let truth_ms = world.now().since(*at).as_millis() as u64;
                assert!(found.age_ms.abs_diff(truth_ms) <= 2_000 && !found.is_estimate, "{truth_ms}: {found:?}");
            }
        };
        assert_ages();
        client.kill(client.broker(3));
        nemesis.start_all();
        assert_ages();
        client.produce(records(10..11));
        assert_ages();
    });
}

#[test]
#[ignore = "long"]
fn evicted_markers_and_aborted_records_have_no_age() {
    with_idle(1, Topic::Atomic, |client, _, _| {
        let cluster = client.cluster;
        client.move_to(&[2], 1);
        for committed in [true, false] {
            let clients = client.clients.clone();
            let open = move |io| Writer::new(clients.router(io, 0), Topic::Atomic, 0).leave_open();
            let writer = cluster.world.block_on(cluster.clients, open);
            cluster.world.block_on(cluster.clients, move |_| writer.finish(committed));
        }
        client.wait_for_eviction(8);
        for replicas in [&[2], &[3]] {
            client.move_to(replicas, 1);
            assert!(lag(client, 2).age_ms > 0);
            assert_eq!([3, 4, 7].map(|offset| lag(client, offset).age_ms), [0; 3], "on {replicas:?}");
        }
        // The final check knows only the transactions of the workload.
        client.retry(async |clients, router, id| load::delete_before(clients, router, id, 8).await);
    });
}

/// Restarts broker 3 with a clock that is half an hour ahead.
fn set_clock_ahead(client: &ScenarioClient<'_>, nemesis: &mut Nemesis<'_>) {
    client.kill(client.broker(3));
    client.cluster.world.jump_wall_clock(client.broker(3).broker, 1_800_000);
    client.broker(3).set_setting("log.retention.check.interval.ms", Some("500"));
    nemesis.start_all();
}

/// Makes broker 3, whose clock is ahead, the leader after `replicas` have evicted some records.
fn lead_with_clock_ahead(replicas: &'static [i32]) {
    with_idle(1, Topic::Kept, |client, _, nemesis| {
        let world = &client.cluster.world;
        set_clock_ahead(client, nemesis);
        client.move_to(replicas, replicas.len());
        client.set_config(TOPIC_RESOURCE, "kept", "retention.ms", "1200000");
        client.produce(records(0..5));
        client.wait_for_eviction(5);
        client.move_to(&[3, 2], 2);
        world.run_for(ms(10_000));
        assert_eq!(client.offset(LOG_START), 0, "the records are only seconds old");
    });
}

#[test]
#[ignore = "long"]
fn leader_whose_clock_is_ahead_keeps_uploaded_records() {
    lead_with_clock_ahead(&[2, 3]);
}

#[test]
#[ignore = "long"]
fn new_replica_whose_clock_is_ahead_keeps_evicted_records() {
    lead_with_clock_ahead(&[2]);
}

/// TS12: the leader has only the uploader's times, because it resumes from the store. A restore does the same.
#[test]
#[ignore = "long"]
fn unclean_leader_whose_clock_is_ahead_keeps_uploaded_records_for_their_retention() {
    with_idle(1, Topic::Short, |client, _, nemesis| {
        let world = &client.cluster.world;
        set_clock_ahead(client, nemesis);
        client.set_config(TOPIC_RESOURCE, "short", "unclean.leader.election.enable", "true");
        client.set_config(TOPIC_RESOURCE, "short", "retention.ms", "60000");
        client.move_to(&[2, 3], 2);
        client.kill(client.broker(3));
        client.produce(records(0..5));
        let produced = world.now();
        client.wait_for_eviction(5);
        client.fail_over_to(3);
        world.run_for((produced + ms(55_000)).since(world.now()));
        assert_eq!(client.offset(LOG_START), 0, "the records are younger than the retention");
        world.run_for(ms(60_000));
        assert_eq!(client.offset(LOG_START), 5, "the records must still expire");
        nemesis.start_all();
    });
}

/// TS12: old spans of append times last for many seconds, and an object may end anywhere in one.
#[test]
#[ignore = "long"]
fn leader_whose_clock_is_ahead_expires_no_object_early() {
    with_idle(1, Topic::Short, |client, _, nemesis| {
        let world = &client.cluster.world;
        set_clock_ahead(client, nemesis);
        client.set_config(TOPIC_RESOURCE, "short", "retention.ms", "200000");
        client.set_config(TOPIC_RESOURCE, "short", "retention.bytes", "-1");
        client.move_to(&[2, 3], 2);
        let mut sent = Vec::new();
        for value in 0..80 {
            if value == 30 {
                client.move_to(&[3, 2], 2);
            }
            sent.push(world.now());
            client.produce(records(value..value + 1));
            world.run_for(ms(3_000));
            if let Some(deleted) = (client.offset(LOG_START) as usize).checked_sub(1) {
                let age = world.now().since(sent[deleted]);
                assert!(age >= ms(200_000), "offset {deleted} has expired at the age {age:?}");
            }
        }
        assert!(client.offset(LOG_START) > 0, "the records must still expire");
    });
}
