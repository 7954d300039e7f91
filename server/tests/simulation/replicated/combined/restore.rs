//! The restore of a lost cluster.

use std::rc::Rc;

use super::operator;
use super::workload::{Workload, require, retry};
use crate::connection::ConnectionLost;
use crate::replicated::Router;

/// Restores the previous cluster, and lets the checker compare the result with what that cluster had uploaded.
pub(super) async fn restore(workload: Rc<Workload>, mut router: Router) {
    retry(&mut router, async |router| old::restore(router).await).await;
    // A broker with the latest metadata has the result of every step.
    let read_image = async |router: &mut Router| {
        router.back_off().await;
        let images: Option<Vec<_>> = workload.cluster().brokers().iter().map(|broker| broker.image()).collect();
        let images = images.ok_or(ConnectionLost)?;
        require(images.iter().all(|image| image.offset == images[0].offset)).map(|()| images[0].clone())
    };
    let image = retry(&mut router, read_image).await;
    workload.history.borrow_mut().observe_restore(&image, workload.now_ms());
    for topic in image.topics.values().filter(|topic| !topic.name.starts_with("__")) {
        let counts = topic.partitions.iter().map(|partition| partition.replicas.len());
        workload.replica_counts.borrow_mut().entry(topic.name.clone()).or_default().extend(counts);
        let id = engine::shard::message::PartitionId { topic_id: topic.id, partition: 0 };
        // The backup may be older than a deletion.
        if !workload.history.borrow_mut().discover(&topic.name, id) {
            retry(&mut router, async |router| operator::delete_topic(router, topic.id).await).await;
        }
    }
}

mod old {
    use super::*;
    use engine::node::remote_admin::*;
    use engine::protocol::messages::corelog_remote_storage::{
        CorelogRemoteStorageRequest, CorelogRemoteStorageResponse,
    };

    async fn call<T: serde::de::DeserializeOwned>(
        router: &mut Router,
        request: RemoteRequest,
    ) -> Result<T, ConnectionLost> {
        let body = serde_json::to_vec(&request).unwrap();
        let reply = router.request_any(CorelogRemoteStorageRequest { body: body.as_slice().into() }, 0).await?;
        let response: CorelogRemoteStorageResponse<'_> = reply.message();
        tracing::info!(?request, ?response.error_message, "restore step");
        require(response.error_code == 0)?;
        Ok(serde_json::from_slice(&response.body).unwrap())
    }

    pub(super) async fn restore(router: &mut Router) -> Result<(), ConnectionLost> {
        let backup: Backup = call(router, RemoteRequest::FindBackup).await?;
        call::<()>(router, RemoteRequest::TakeOver(backup.cluster_id.clone())).await?;
        let mut stored = std::collections::BTreeSet::new();
        let mut next = Some(String::new());
        while let Some(after) = next {
            let listed: StoredPartitions = call(router, RemoteRequest::ListPartitions(after)).await?;
            stored.extend(listed.partitions);
            next = listed.next;
        }
        for topic in backup.topics.iter().filter(|it| !backup.existing_ids.contains(&it.id)) {
            let mut topic = topic.clone();
            let mut pointers = Vec::new();
            for (id, index) in stored.iter().filter(|it| it.0 == topic.id && topic.is_tiered()) {
                let prepared: PreparedPartition =
                    call(router, RemoteRequest::PreparePartition(id.clone(), *index)).await?;
                pointers.push((*index, prepared.pointer, prepared.leader_epoch));
            }
            topic.partitions = pointers.iter().map(|it| it.0 as usize + 1).fold(topic.partitions, usize::max);
            call::<usize>(router, RemoteRequest::RestoreTopic(topic, pointers)).await?;
        }
        call(router, RemoteRequest::RestoreAcls(backup.cluster_id.clone())).await
    }
}
