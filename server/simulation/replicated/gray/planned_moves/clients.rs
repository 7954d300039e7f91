//! The responses that single connections get while a leader is replaced.

use std::time::Duration;

use engine_metadata::operations::Goal;
use engine_runtime::io::sim::CrashKind;
use testkit::Produce;
use wire::protocol::ErrorCode;
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::produce::ProduceRequest;
use wire::record::BatchBuilder;

use super::super::rig::{Policy, Rig, Role, Setup};
use super::super::{GrayFault, seconds};
use super::{ALL, LEADER_ONLY};
use crate::connection::Connection;
use crate::replicated::ms;

/// A topic whose only replica is on the drained broker.
const STAYING: &str = "staying";
const TIMEOUT_MS: u64 = 2_000;

fn setup(nodes: i32) -> Setup {
    let usual = Setup::new(nodes, Role::Leader);
    Setup { policy: Policy::SettingOff, max_lag_ms: Some("600000"), partitions: 0, shards: 2, ..usual }
}

fn produce(topic: &str) -> ProduceRequest<'static> {
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(b"value"), &[]);
    Produce::topic(topic).batch(0, batch.finish()).acks(1).timeout_ms(TIMEOUT_MS as i32).build()
}

/// Sends a batch to each of `topics` at once. A request that must run alone follows each, so that the broker reads a
/// batch only after its response to the previous one. Returns the errors, and the time until the last response.
async fn produce_in_turn(client: &mut Connection, topics: &[&str]) -> (Vec<ErrorCode>, Duration) {
    let began = client.now();
    let first = client.sent + 1;
    let mut frames = Vec::new();
    for topic in topics {
        frames.extend(client.frame(&produce(topic), 7));
        frames.extend(client.frame(&ApiVersionsRequest::default(), 0));
    }
    client.send_bytes(frames).await;
    let mut errors = Vec::new();
    for number in (first..client.sent).step_by(2) {
        let response = client.read_response::<ProduceRequest<'_>>(number, 7).await;
        errors.extend(ErrorCode::from_code(response.responses[0].partition_responses[0].error_code));
        client.read_response::<ApiVersionsRequest<'_>>(number + 1, 0).await;
    }
    (errors, client.now().since(began))
}

#[test]
fn a_handover_holds_up_a_connection_for_half_of_its_timeout() {
    let mut rig = Rig::start(setup(3));
    let leader = rig.sick;
    let follower = 6 - leader - rig.controller().expect("a controller is active");
    rig.create_topic(STAYING, &[vec![leader]]);
    rig.start_moving_load(&[vec![leader, follower]]);
    rig.inject(GrayFault::Uplink(50), leader, &[follower]);
    rig.run_for(seconds(6));
    rig.start_operation(Goal::Drain { node: leader });
    rig.wait_for("the nomination", seconds(2), Rig::has_handovers);
    rig.run_for(ms(200));
    let address = rig.broker(leader).address;
    rig.cluster.world.block_on(rig.cluster.clients, |io| async move {
        // The second connection begins when the pause is older than half of the timeout.
        for _ in 0..2 {
            let mut client = Connection::connect(&io, address, "test").await;
            let (errors, took) = produce_in_turn(&mut client, &[LEADER_ONLY, ALL, LEADER_ONLY, STAYING]).await;
            assert!((ms(TIMEOUT_MS / 2)..ms(TIMEOUT_MS / 2 + 200)).contains(&took), "the responses took {took:?}");
            assert_eq!(errors[..3], [ErrorCode::NotLeaderOrFollower; 3]);
            assert_eq!(errors[3], ErrorCode::None);
        }
    });
    assert_eq!(rig.state(LEADER_ONLY).leader, leader, "the handover has lasted throughout");
}

#[test]
fn an_unknown_latest_offset_is_an_unavailable_leader_before_version_5() {
    let mut rig = Rig::start(setup(5));
    let stalled = if rig.controller() == Some(3) { 2 } else { 3 };
    rig.start_moving_load(&[vec![5, 4, stalled]]);
    rig.inject(GrayFault::FrozenDisk(30_000), stalled, &[]);
    rig.run_for(ms(300));
    rig.cluster.world.crash(rig.broker(5).broker, CrashKind::Kill);
    rig.wait_for("the failover", seconds(10), |rig| rig.state(LEADER_ONLY).leader == 4);
    rig.run_for(ms(100));
    let address = rig.broker(4).address;
    rig.cluster.world.block_on(rig.cluster.clients, |io| async move {
        let mut client = Connection::connect(&io, address, "test").await;
        let partitions = vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: LEADER_ONLY.into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        for version in [5, 4, 1] {
            let expected = if version == 5 { ErrorCode::OffsetNotAvailable } else { ErrorCode::LeaderNotAvailable };
            let response = client.call(&request, version).await;
            assert_eq!(response.topics[0].partitions[0].error_code, expected.code(), "version {version}");
        }
    });
}
