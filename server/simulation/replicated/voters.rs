//! An operator who changes the quorum's voters while faults are active.

use std::rc::Rc;

use corelog_broker::handlers::quorum::METADATA_TOPIC;
use wire::protocol::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use wire::protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, ReplicaState, RequestPartitionData, RequestTopicData,
};
use wire::protocol::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};

use super::load::Clients;
use super::ms;
use super::router::Router;
use crate::connection::ConnectionLost;

/// Adds voters and replaces those whose disk was lost. In seeds without disk loss, also removes voters, down to one.
pub(super) async fn change(clients: Rc<Clients>, mut router: Router) {
    while !clients.stopping.get() {
        router.io.sleep(ms(router.rng.below(4_000))).await;
        let reported = change_one(&mut router, !clients.loses_disks).await.ok();
        tracing::debug!(?reported, "voter change");
        if reported == Some(0) {
            clients.voter_changes.update(|changes| changes + 1);
        }
    }
}

/// Adds or removes one random voter and returns the response's error code.
async fn change_one(router: &mut Router, may_remove_voters: bool) -> Result<i16, ConnectionLost> {
    let topics =
        vec![RequestTopicData { topic_name: METADATA_TOPIC.into(), partitions: vec![RequestPartitionData::default()] }];
    let reply = router.request_any(DescribeQuorumRequest { topics }, 2).await?;
    let response: DescribeQuorumResponse<'_> = reply.message();
    let quorum = &response.topics.first().ok_or(ConnectionLost)?.partitions[0];
    let id = router.random_broker();
    let of_node = |all: &[ReplicaState]| {
        let states = all.iter().filter(|it| it.replica_id == id);
        states.max_by_key(|it| it.last_fetch_timestamp).map(|it| it.replica_directory_id)
    };
    match (of_node(&quorum.current_voters), of_node(&quorum.observers)) {
        (Some(voter_directory_id), other) if may_remove_voters || other.is_some() => {
            let request = RemoveRaftVoterRequest { cluster_id: None, voter_id: id, voter_directory_id };
            Ok(router.request_any(request, 0).await?.message::<RemoveRaftVoterResponse<'_>>().error_code)
        }
        (None, Some(voter_directory_id)) => {
            let request =
                AddRaftVoterRequest { cluster_id: None, voter_id: id, voter_directory_id, ..Default::default() };
            Ok(router.request_any(request, 0).await?.message::<AddRaftVoterResponse<'_>>().error_code)
        }
        _ => Err(ConnectionLost),
    }
}
