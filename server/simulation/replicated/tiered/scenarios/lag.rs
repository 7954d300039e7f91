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

/// Makes broker 3, whose clock is ahead, the leader after `replicas` have evicted some records.
fn lead_with_clock_ahead(replicas: &'static [i32]) {
    with_idle(1, Topic::Kept, |client, _, nemesis| {
        let world = &client.cluster.world;
        client.kill(client.broker(3));
        world.jump_wall_clock(client.broker(3).broker, 1_800_000);
        client.broker(3).set_setting("log.retention.check.interval.ms", Some("500"));
        nemesis.start_all();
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
