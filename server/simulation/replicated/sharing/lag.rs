//! DescribeShareGroupOffsets in a cluster, where the share coordinator and the partition leader are other brokers.

use engine_coordinator::partition_of;
use wire::protocol::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
    DescribeShareGroupOffsetsResponse,
};
use wire::protocol::{ApiKey, ErrorCode};

use super::{ACCEPT, GROUP, Member, prepare};
use crate::clients::error;
use crate::cluster::Cluster;
use crate::connection::{Connection, ConnectionLost};
use crate::replicated::known::Topic;
use crate::replicated::load::Clients;
use crate::replicated::ms;
use crate::replicated::scenarios::run_scenario;
use crate::replicated::scripted::ScenarioClient;

/// Returns the error, start offset and lag that the broker with `index` reports for the client's partition.
fn describe(client: &ScenarioClient<'_>, index: usize) -> (ErrorCode, i64, i64) {
    let ((topic, partition), address) = (client.partition_id, client.cluster.brokers()[index].address);
    let described = client.cluster.world.block_on(client.cluster.clients, move |io| async move {
        let topic =
            DescribeShareGroupOffsetsRequestTopic { topic_name: topic.name().into(), partitions: vec![partition] };
        let group = DescribeShareGroupOffsetsRequestGroup { group_id: GROUP.into(), topics: Some(vec![topic]) };
        let mut connection = Connection::open(&io, address, 0).await?;
        connection.send(&DescribeShareGroupOffsetsRequest { groups: vec![group] }, 1).await?;
        let reply = connection.receive(ApiKey::DescribeShareGroupOffsets, 1).await?;
        let reported: DescribeShareGroupOffsetsResponse<'_> = reply.message();
        let found = &reported.groups[0].topics[0].partitions[0];
        Ok::<_, ConnectionLost>((error(found.error_code), found.start_offset, found.lag))
    });
    described.expect("the broker is running")
}

#[test]
#[ignore = "long"]
fn every_broker_reports_the_lag_or_the_coordinators_failure() {
    let one_replica = |cluster: &Cluster, clients: &Clients| {
        for broker in cluster.brokers() {
            broker.set_setting("share.coordinator.state.topic.replication.factor", Some("1"));
            broker.set_setting("share.coordinator.state.topic.min.isr", Some("1"));
        }
        clients.stop();
    };
    run_scenario(1, 3, &[Topic::Kept], one_replica, |cluster, clients, _| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        client.produce((0..15).map(|value| (value, Some(value))).collect());
        let (clients, partition_id) = (clients.clone(), client.partition_id);
        let coordinator = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut member = Member::new(clients.clone(), clients.router(io, 0), partition_id, 0);
            let accept_eight = async |member: &mut Member| {
                prepare(&mut member.router).await?;
                member.heartbeat().await?;
                let (metadata, ranges) = member.fetch(Some(8)).await?;
                (ranges == [(0, 7)]).then_some(()).ok_or(ConnectionLost)?;
                member.acknowledge(&metadata, &ranges, ACCEPT).await.map(|()| metadata.topic_id)
            };
            for _ in 0..100 {
                let accepted = accept_eight(&mut member).await;
                member.router.back_off().await;
                if let Ok(topic_id) = accepted {
                    let partition = partition_of(&format!("{GROUP}:{topic_id}:0"), 2);
                    return member.router.metadata[&("__share_group_state".to_owned(), partition)].leader;
                }
                member.session = 0;
            }
            panic!("the member acquires no records");
        });
        assert_eq!([0, 1, 2].map(|index| describe(&client, index)), [(ErrorCode::None, 0, 7); 3]);

        let index = coordinator as usize - 1;
        client.kill(&cluster.brokers()[index]);
        cluster.world.run_for(ms(5_000));
        assert_eq!(describe(&client, (index + 1) % 3), (ErrorCode::CoordinatorNotAvailable, -1, -1));
    });
}
