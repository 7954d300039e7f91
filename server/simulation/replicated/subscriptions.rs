//! Scenarios of consumers that wait at the end of a replicated partition.

use std::time::Duration;

use engine_runtime::io::sim::CrashKind;
use futures_lite::future::zip;
use wire::protocol::ErrorCode;
use wire::protocol::messages::fetch::{FetchRequest, FetchResponse};

use super::known::Topic;
use super::scenarios::with_three_idle;
use super::scripted::ScenarioClient;
use super::{load, ms};
use crate::cluster::{Broker, Cluster};
use crate::connection::Connection;
use crate::wire::admin::fetch;

/// Sends `request` on `connection`, and returns the error code and the high watermark of its partition.
async fn fetched(connection: &mut Connection, request: FetchRequest<'static>) -> (i16, i64) {
    let frame = connection.request(&request, 12).await.expect("the broker responds");
    let data = &frame.message::<FetchResponse<'_>>().responses[0].partitions[0];
    (data.error_code, data.high_watermark)
}

/// Fetches the empty partition from `broker` on one connection, before and after `change`. Returns the second error.
fn error_after(cluster: &Cluster, broker: &Broker, leader_epoch: i32, change: impl FnOnce()) -> i16 {
    let address = broker.address;
    let mut request = fetch(Topic::Kept.name(), 0);
    request.topics[0].partitions[0].current_leader_epoch = leader_epoch;
    let first = request.clone();
    let mut connection = cluster.world.block_on(cluster.clients, move |io| async move {
        let mut connection = Connection::open(&io, address, 0).await.expect("the broker listens");
        assert_eq!(fetched(&mut connection, first).await, (0, 0));
        connection
    });
    change();
    cluster.world.block_on(cluster.clients, move |_| async move { fetched(&mut connection, request).await.0 })
}

#[test]
pub(crate) fn idle_consumer_learns_of_a_new_leader() {
    with_three_idle(1, Topic::Kept, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        client.move_to(&[1, 2, 3], 3);
        cluster.world.run_for(ms(1_000));
        let epoch = client.retry(async |_, router, id| router.partition(id).map(|it| it.epoch));
        let change = || {
            client.move_to(&[2, 1, 3], 3);
            cluster.world.run_for(ms(1_000));
        };
        assert_eq!(error_after(cluster, &cluster.brokers()[2], epoch, change), ErrorCode::FencedLeaderEpoch.code());
    });
}

#[test]
pub(crate) fn idle_consumer_learns_that_the_lease_has_expired() {
    with_three_idle(1, Topic::Kept, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        client.move_to(&[2, 1, 3], 3);
        cluster.world.run_for(ms(1_000));
        let change = || {
            cluster.world.crash(cluster.brokers()[0].broker, CrashKind::Kill);
            cluster.world.run_for(ms(20_000));
        };
        assert_eq!(error_after(cluster, &cluster.brokers()[2], -1, change), ErrorCode::NotLeaderOrFollower.code());
        nemesis.start_all();
    });
}

#[test]
fn follower_serves_a_record_soon_after_the_leader() {
    with_three_idle(1, Topic::Kept, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        client.move_to(&[1, 2, 3], 3);
        let addresses = [0, 1].map(|index| cluster.brokers()[index].address);
        let measure = |offset: u64| {
            cluster.world.run_for(ms(200));
            client.retry(async move |clients, router, partition_id| {
                let io = router.io.clone();
                let arrival = async |address| {
                    let mut connection = Connection::open(&io, address, 0).await.expect("the broker listens");
                    let request = FetchRequest { max_wait_ms: 2_000, ..fetch(Topic::Kept.name(), offset as i64) };
                    assert_eq!(fetched(&mut connection, request).await, (0, offset as i64 + 1));
                    io.now()
                };
                let records = vec![(offset, Some(offset))];
                let mut batches = [(records.clone(), load::batch_of(&io, &records, (-1, -1, -1), false))].into();
                let produce = async {
                    io.sleep(ms(50)).await;
                    while load::send(clients, router, partition_id, &mut batches).await.is_err() {
                        router.back_off().await;
                    }
                };
                let ((leader, follower), ()) = zip(zip(arrival(addresses[0]), arrival(addresses[1])), produce).await;
                Ok(follower.since(leader))
            })
        };
        let mut delays: Vec<Duration> = (0..11).map(measure).collect();
        delays.sort_unstable();
        assert!(delays[5] <= ms(5), "{delays:?}");
    });
}
