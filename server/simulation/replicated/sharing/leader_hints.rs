//! The leader that a ShareFetch response names after a partition has moved.

use wire::protocol::ErrorCode;
use wire::protocol::messages::share_fetch::{FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse};

use super::{GROUP, Member};
use crate::clients::error;
use crate::cluster::Cluster;
use crate::replicated::known::Topic;
use crate::replicated::load::Clients;
use crate::replicated::ms;
use crate::replicated::scenarios::run_scenario;
use crate::replicated::scripted::ScenarioClient;

/// The Java client keeps fetching from a former leader until that broker names a newer one, whatever the metadata says.
#[test]
fn former_leader_names_the_new_leader_in_share_fetch() {
    let idle = |_: &Cluster, clients: &Clients| clients.stop();
    run_scenario(1, 3, &[Topic::Kept], idle, |cluster, clients, _| {
        let partition_id = (Topic::Kept, 0);
        let client = ScenarioClient { cluster, clients, partition_id };
        client.move_to(&[1, 2, 3], 3);
        client.move_to(&[2, 1, 3], 3);
        cluster.world.run_for(ms(1_000));
        let clients = clients.clone();
        cluster.world.block_on(cluster.clients, move |io| async move {
            let mut member = Member::new(clients.clone(), clients.router(io, 0), partition_id, 0);
            member.router.back_off().await;
            let topic_id = member.router.partition(partition_id).expect("the partition has a leader").topic_id;
            for share_session_epoch in [0, 1] {
                let request = ShareFetchRequest {
                    group_id: Some(GROUP.into()),
                    member_id: Some(member.id.clone().into()),
                    share_session_epoch,
                    topics: vec![FetchTopic { topic_id, partitions: vec![FetchPartition::default()] }],
                    ..Default::default()
                };
                let reply = member.router.request(1, request, 1).await.expect("the broker responds");
                let reported: ShareFetchResponse<'_> = reply.message();
                let part = &reported.responses[0].partitions[0];
                assert_eq!(error(part.error_code), ErrorCode::NotLeaderOrFollower);
                assert_eq!(part.current_leader.leader_id, 2);
                assert!(part.current_leader.leader_epoch > 0);
                assert_eq!(reported.node_endpoints.iter().map(|it| it.node_id).collect::<Vec<_>>(), [2]);
            }
        });
    });
}
