//! The restore of a lost cluster.

use std::rc::Rc;

use engine::node::remote_admin::procedure::Brokers;
use engine::node::remote_admin::{AdoptionPlan, ManifestChoice, RemoteRequest};
use engine_metadata::remote::RemotePointer;
use engine_storage::shard::message::PartitionId;

use super::operator;
use super::topics::{EVENTS, QUEUE, SCRATCH};
use super::workload::{Workload, require, retry};
use crate::connection::ConnectionLost;
use crate::replicated::Router;
use crate::replicated::tiered::restore;

/// Restores the previous cluster, and lets the checker compare the result with what that cluster had uploaded.
pub(super) async fn restore(workload: Rc<Workload>, mut router: Router) {
    retry(&mut router, async |router| restore::restore(router).await).await;
    // A broker with the latest metadata has the result of every step.
    let read_image = async |router: &mut Router| {
        router.back_off().await;
        let images: Option<Vec<_>> = workload.cluster().brokers().iter().map(|broker| broker.image()).collect();
        let images = images.ok_or(ConnectionLost)?;
        require(images.iter().all(|image| image.offset == images[0].offset)).map(|()| images[0].clone())
    };
    let image = retry(&mut router, read_image).await;
    workload.history.borrow_mut().observe_restore(&image, workload.now_ms());
    for topic in image.topics.values().filter(|topic| !topic.name.starts_with('_')) {
        let counts = topic.partitions.iter().map(|partition| partition.replicas.len());
        workload.replica_counts.borrow_mut().entry(topic.name.clone()).or_default().extend(counts);
        for partition in 0..topic.partitions.len() as i32 {
            if workload.generation > 1 && may_adopt_nothing(&topic.name, &image.remote.pointer(topic.id, partition)) {
                retry(&mut router, async |router| adopt_nothing(router, &topic.name, partition).await).await;
            }
        }
        let id = PartitionId { topic_id: topic.id, partition: 0 };
        // The backup may be older than a deletion. The dead letters of a lost cluster must not pass for new ones.
        if topic.name == QUEUE || !workload.history.borrow_mut().discover(&topic.name, id) {
            retry(&mut router, async |router| operator::delete_topic(router, topic.id).await).await;
        } else if image.remote.partitions_of(topic.id).next().is_some() && !router.rng.one_in(4) {
            retry(&mut router, async |router| restore::resume_retention(router, &topic.name).await).await;
        }
    }
}

/// Returns true if the workload explains why a second restore has frozen a partition of `topic`. Only [`SCRATCH`] has
/// its tiering switched off. Any other frozen partition must stay frozen, so that the seed fails.
fn may_adopt_nothing(topic: &str, pointer: &RemotePointer) -> bool {
    topic == SCRATCH && pointer.is_frozen && pointer.end == 0
}

/// Follows the restore's advice for a partition that has objects but no manifest after its tiering was switched off.
/// A restore cannot tell that from a lost manifest, so it freezes the partition.
async fn adopt_nothing(router: &mut Router, topic: &str, partition: i32) -> Result<(), ConnectionLost> {
    router.refresh().await?;
    let leader = Some(router.metadata.get(&(topic.to_owned(), partition)).ok_or(ConnectionLost)?.leader);
    let request = RemoteRequest::PlanAdoption(topic.to_owned(), partition, ManifestChoice::Empty);
    let plan: AdoptionPlan = router.call(leader, &request).await.or(Err(ConnectionLost))?;
    let request = RemoteRequest::Adopt(topic.to_owned(), partition, ManifestChoice::Empty, plan.sequence);
    router.call(leader, &request).await.or(Err(ConnectionLost))
}

#[test]
fn operator_adopts_only_an_empty_frozen_partition_of_the_scratch_topic() {
    let frozen = RemotePointer { is_frozen: true, ..RemotePointer::default() };
    assert!(may_adopt_nothing(SCRATCH, &frozen));
    assert!(!may_adopt_nothing(EVENTS, &frozen));
    assert!(!may_adopt_nothing(SCRATCH, &RemotePointer { end: 1, ..frozen }));
    assert!(!may_adopt_nothing(SCRATCH, &RemotePointer::default()));
}
