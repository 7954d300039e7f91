//! The operator, who changes topics and the cluster while faults are active.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_control::controller::operations::api::{BalanceReport, Goal, OperationState, OperationsRequest, Started};
use engine_storage::shard::message::PartitionId;
use wire::protocol::ErrorCode;
use wire::protocol::Uuid;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ReassignablePartition, ReassignableTopic,
};
use wire::protocol::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
};
use wire::protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeleteRecordsTopic,
};
use wire::protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse};
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use wire::protocol::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};

use super::audit;
use super::features::Feature;
use super::topics::{self, ARCHIVE, EVENTS, RELAXED, SCRATCH, TABLE};
use super::workload::{Phase, Target, Workload, require, retry};
use crate::clients::error;
use crate::connection::ConnectionLost;
use crate::replicated::operations::{self, attempt, call};
use crate::replicated::scripted::{BROKER_RESOURCE, TOPIC_RESOURCE};
use crate::replicated::{Router, load, ms};

/// The highest partition count of a topic during the faults.
const MAX_PARTITIONS: i32 = 4;
/// The features that have an action in [`act`]. One that is listed twice is chosen twice as often.
const ACTIONS: [Feature; 10] = [
    Feature::DeleteRecords,
    Feature::AddedPartitions,
    Feature::RecreatedTopics,
    Feature::ConfigChanges,
    Feature::Reassignment,
    Feature::Reassignment,
    Feature::Drain,
    Feature::Decommission,
    Feature::Rebalancing,
    Feature::Relaxed,
];

/// Takes random actions until the faults stop, and then lets all operations end.
pub(super) async fn operate(workload: Rc<Workload>, mut router: Router) {
    let actions: Vec<Feature> = ACTIONS.into_iter().filter(|feature| workload.has(*feature)).collect();
    let is_automatic = workload.has(Feature::AutomaticRebalancing);
    if is_automatic {
        retry(&mut router, async |it| load::set_config(it, BROKER_RESOURCE, "", operations::AUTOMATIC, "true").await)
            .await;
    }
    while !workload.has_reached(Phase::Calm) {
        router.io.sleep(ms(router.rng.below(4_000 / (1 + actions.len() as u64)))).await;
        router.refresh().await.ok();
        if !actions.is_empty() {
            let feature = *router.rng.pick(&actions);
            act(&workload, &mut router, feature).await.ok();
        }
        if router.rng.one_in(3) {
            supervise(&workload, &mut router).await.ok();
        }
    }
    if is_automatic {
        wait_for_automatic_rebalance(&workload, &mut router).await;
    }
    settle(workload, router).await;
}

async fn act(workload: &Workload, router: &mut Router, feature: Feature) -> Result<(), ConnectionLost> {
    let targets = workload.targets(router);
    require(!targets.is_empty())?;
    let target = router.rng.pick(&targets);
    tracing::info!(?feature, target.topic, target.id.partition, "operator action");
    let brokers = workload.layout.brokers as u64;
    let node = router.random_broker();
    match feature {
        // The request has no topic id, so it could reach the next topic of that name.
        Feature::DeleteRecords if target.topic != SCRATCH || !workload.has(Feature::RecreatedTopics) => {
            let end = workload.history.borrow().offsets(target.id).end;
            let offset = (end - router.rng.log_below(7) as i64).max(0);
            delete_records(workload, router, target, offset).await?
        }
        Feature::AddedPartitions if router.rng.one_in(2) => {
            add_partition(workload, router, target, MAX_PARTITIONS).await?
        }
        Feature::RecreatedTopics if router.rng.one_in(3) => recreate(workload, router, &targets).await?,
        Feature::ConfigChanges => change_config(workload, router, &target.topic).await?,
        Feature::Reassignment => reassign_randomly(workload, router).await?,
        // This feature has occurred only when a record is acknowledged early.
        Feature::Relaxed => return switch_durability(router, &target.topic).await,
        // These features have occurred only when their operations finish.
        Feature::Drain => return start(router, Goal::Drain { node }).await,
        Feature::Decommission => {
            // A quorum of two voters would not survive the loss of a disk.
            let node = if workload.has(Feature::DiskReplacement) {
                router.rng.between(4, brokers.max(4)) as i32
            } else {
                node
            };
            workload.clients.decommissioned.borrow_mut().push(node);
            return start(router, Goal::Decommission { node }).await;
        }
        Feature::Rebalancing if router.rng.one_in(2) => return start(router, Goal::Rebalance).await,
        Feature::Rebalancing => {
            let replicas = choose_replica_count(workload, router, &target.topic) as u16;
            return start(router, Goal::SetReplicas { topics: vec![target.topic.clone()], replicas }).await;
        }
        _ => return Ok(()),
    }
    workload.note(feature);
    Ok(())
}

/// Checks the reported replica counts, and sometimes cancels an operation or lets a node return.
async fn supervise(workload: &Workload, router: &mut Router) -> Result<(), ConnectionLost> {
    audit::check_replica_counts(workload, router).await?;
    let running = operations::running(router, &workload.operations).await?;
    note_operations(workload);
    if let Some(operation) = running.first().filter(|_| router.rng.one_in(6)) {
        attempt(router, OperationsRequest::Cancel { id: operation.id }).await?;
    }
    for node in operations::marked_nodes(router).await? {
        undrain(router, node).await?;
    }
    load::elect_preferred(router).await
}

fn note_operations(workload: &Workload) {
    for operation in workload.operations.borrow().values() {
        match operation.goal {
            _ if operation.is_automatic => workload.note(Feature::AutomaticRebalancing),
            _ if operation.state != OperationState::Done => {}
            Goal::Drain { .. } if workload.has(Feature::Drain) => workload.note(Feature::Drain),
            Goal::Drain { .. } => {}
            Goal::Decommission { .. } => workload.note(Feature::Decommission),
            Goal::Rebalance | Goal::SetReplicas { .. } => workload.note(Feature::Rebalancing),
        }
    }
}

/// Gives the automatic balancer the half minute without faults that it needs, if the load is uneven.
async fn wait_for_automatic_rebalance(workload: &Workload, router: &mut Router) {
    let until = router.io.now() + ms(50_000);
    let is_waiting = async |router: &mut Router| {
        supervise(workload, router).await?;
        let report: BalanceReport = call(router, &OperationsRequest::Balance).await?.map_err(|_| ConnectionLost)?;
        Ok(report.is_skewed && !workload.operations.borrow().values().any(|it| it.is_automatic))
    };
    while router.io.now() < until && retry(router, &is_waiting).await {
        router.io.sleep(ms(2_000)).await;
    }
}

/// Removes the obstacles that the operator has made, and waits until every operation and reassignment has ended.
pub(super) async fn settle(workload: Rc<Workload>, mut router: Router) {
    let began = router.io.now();
    let step = async |router: &mut Router| {
        let is_settled = operations::is_settled(router, &workload.operations).await?;
        let running = operations::running(router, &workload.operations).await?;
        let reassigning = list_reassignments(router).await?;
        workload.set_status("operator", format!("{running:?}, reassigning {reassigning:?}"));
        // A move whose target has no space waits for the operator.
        if workload.has(Feature::MaxDisk) && router.io.now().since(began) > ms(20_000) {
            for operation in running.iter().filter(|it| it.goal.moves_data()) {
                attempt(router, OperationsRequest::Cancel { id: operation.id }).await?;
            }
            for (topic, partition) in &reassigning {
                reassign(router, topic, *partition, None).await?;
            }
        }
        Ok(is_settled && reassigning.is_empty())
    };
    while !retry(&mut router, &step).await {
        router.io.sleep(ms(500)).await;
    }
    note_operations(&workload);
}

/// Lets a node return that a late request has decommissioned: a request that timed out can still take effect.
pub(super) async fn keep_settled(workload: Rc<Workload>, mut router: Router) {
    while !workload.has_reached(Phase::Stopping) {
        router.io.sleep(ms(1_000)).await;
        router.refresh().await.ok();
        operations::is_settled(&mut router, &workload.operations).await.ok();
    }
}

async fn start(router: &mut Router, goal: Goal) -> Result<(), ConnectionLost> {
    let throttle = *router.rng.pick(&[None, Some(0), Some(0), Some(5_000), Some(200_000)]);
    attempt(router, OperationsRequest::Start { goal, throttle }).await
}

pub(super) async fn drain(router: &mut Router, node: i32) -> Result<(), ConnectionLost> {
    let request = OperationsRequest::Start { goal: Goal::Drain { node }, throttle: None };
    call::<Started>(router, &request).await.map(drop)
}

pub(super) async fn undrain(router: &mut Router, node: i32) -> Result<(), ConnectionLost> {
    attempt(router, OperationsRequest::Undrain { node }).await
}

/// Sets a config of `resource`, which is a resource type and a name.
pub(super) async fn set_config(
    router: &mut Router,
    broker: i32,
    resource: (i8, String),
    name: &str,
    value: &str,
) -> Result<(), ConnectionLost> {
    let configs = vec![AlterableConfig { name: name.into(), config_operation: 0, value: Some(value.into()) }];
    let resources = vec![AlterConfigsResource { resource_type: resource.0, resource_name: resource.1.into(), configs }];
    let reply = router.request(broker, IncrementalAlterConfigsRequest { resources, validate_only: false }, 1).await?;
    require(reply.message::<IncrementalAlterConfigsResponse<'_>>().responses[0].error_code == 0)
}

async fn change_config(workload: &Workload, router: &mut Router, topic: &str) -> Result<(), ConnectionLost> {
    let mut choices: Vec<(&str, &[&str])> =
        vec![("segment.ms", &["500", "2000", "3600000"]), ("min.insync.replicas", &["1", "2"])];
    if workload.has(Feature::RetentionByTime) {
        choices.push(("retention.ms", &["-1", "8000"]));
    }
    if workload.has(Feature::RetentionBySize) {
        choices.push(("retention.bytes", &["-1", "5000"]));
    }
    if workload.has(Feature::Compaction) && topic == TABLE {
        choices.push(("cleanup.policy", &["delete", "compact", "compact,delete"]));
    }
    if workload.has(Feature::Tiering) {
        choices.push(("local.retention.bytes", &["1", "2000", "-2"]));
        choices.push(("remote.copy.lag.ms", &["0", "3000"]));
        choices.push(("remote.storage.enable", if topic == SCRATCH { &["true", "false"] } else { &["true"] }));
    }
    let (name, values) = *router.rng.pick(&choices);
    let value = *router.rng.pick(values);
    tracing::info!(topic, name, value, "operator changes a config");
    workload.history.borrow_mut().rules(topic).allow(name, value);
    if name == "cleanup.policy" && workload.generation > 0 {
        // A topic that was only compacted had no retention for the restore to preserve.
        let default_ms = workload.layout.static_retention_ms(workload.generation);
        workload.history.borrow_mut().rules(topic).allow("retention.ms", &default_ms.to_string());
    }
    let broker = router.random_broker();
    set_config(router, broker, (TOPIC_RESOURCE, topic.to_owned()), name, value).await
}

/// Makes `topic` relaxed, or less often flushed.
pub(super) async fn switch_durability(router: &mut Router, topic: &str) -> Result<(), ConnectionLost> {
    let (name, relaxed) = RELAXED;
    let value = *router.rng.pick(&[relaxed, relaxed, "flushed"]);
    tracing::info!(topic, name, value, "operator changes a config");
    let broker = router.random_broker();
    set_config(router, broker, (TOPIC_RESOURCE, topic.to_owned()), name, value).await
}

/// Deletes the partition's records below `offset`.
pub(super) async fn delete_records(
    workload: &Workload,
    router: &mut Router,
    target: &Target,
    offset: i64,
) -> Result<(), ConnectionLost> {
    workload.history.borrow_mut().request_start(target.id, offset);
    let partitions = vec![DeleteRecordsPartition { partition_index: target.id.partition, offset }];
    let topics = vec![DeleteRecordsTopic { name: target.topic.as_str().into(), partitions }];
    let reply = router.request(target.view.leader, DeleteRecordsRequest { topics, timeout_ms: 2_000 }, 2).await?;
    require(reply.message::<DeleteRecordsResponse<'_>>().topics[0].partitions[0].error_code == 0)?;
    workload.history.borrow_mut().confirm_start(target.id, offset);
    Ok(())
}

/// Adds one partition to the topic of `target`, unless the topic would then have more than `max`.
pub(super) async fn add_partition(
    workload: &Workload,
    router: &mut Router,
    target: &Target,
    max: i32,
) -> Result<(), ConnectionLost> {
    let topic_id = target.id.topic_id;
    let partition = workload.targets(router).iter().filter(|it| it.id.topic_id == topic_id).count() as i32;
    require(partition < max)?;
    let id = PartitionId { topic_id, partition };
    // The metadata may be stale, or a late request for an earlier topic of this name may have added the partition.
    let is_new = !workload.history.borrow().exists(id) && target.topic != SCRATCH;
    workload.added_partitions.borrow_mut().entry(id).or_insert(if is_new { workload.now_ms() } else { 0 });
    let topic = CreatePartitionsTopic { name: target.topic.as_str().into(), count: partition + 1, assignments: None };
    let request = CreatePartitionsRequest { topics: vec![topic], timeout_ms: 2_500, validate_only: false };
    let reply = router.request_any(request, 3).await?;
    require(reply.message::<CreatePartitionsResponse<'_>>().results[0].error_code == 0)
}

async fn recreate(workload: &Workload, router: &mut Router, targets: &[Target]) -> Result<(), ConnectionLost> {
    let topic_id = targets.iter().find(|target| target.topic == SCRATCH).ok_or(ConnectionLost)?.id.topic_id;
    workload.history.borrow_mut().request_deletion(topic_id);
    retry(router, async |router| delete_topic(router, topic_id).await).await;
    // Too few brokers may accept replicas.
    while topics::create(workload, router, SCRATCH).await.is_err() {
        supervise(workload, router).await.ok();
        router.back_off().await;
    }
    Ok(())
}

pub(super) async fn delete_topic(router: &mut Router, topic_id: Uuid) -> Result<(), ConnectionLost> {
    let topics = vec![DeleteTopicState { name: None, topic_id }];
    let reply = router.request_any(DeleteTopicsRequest { topics, timeout_ms: 2_500, ..Default::default() }, 6).await?;
    let code = error(reply.message::<DeleteTopicsResponse<'_>>().responses[0].error_code);
    require(matches!(code, ErrorCode::None | ErrorCode::UnknownTopicId))
}

/// Picks a replica count for a partition of `topic`, and notes that the operator has requested it.
fn choose_replica_count(workload: &Workload, router: &mut Router, topic: &str) -> usize {
    let min = workload.layout.min_replicas;
    let count = if topic == ARCHIVE { min } else { router.rng.between(min as u64, 3) as usize };
    workload.replica_counts.borrow_mut().entry(topic.to_owned()).or_default().insert(count);
    count
}

pub(super) async fn reassign_randomly(workload: &Workload, router: &mut Router) -> Result<(), ConnectionLost> {
    let targets = workload.all_targets(router);
    // Most moves concern the topics with the most state.
    let preferred = *router.rng.pick(&[EVENTS, EVENTS, ARCHIVE]);
    let candidates: Vec<_> = targets.iter().filter(|it| it.topic == preferred || router.rng.one_in(4)).collect();
    require(!candidates.is_empty())?;
    let target = *router.rng.pick(&candidates);
    if router.rng.one_in(8) {
        return reassign(router, &target.topic, target.id.partition, None).await.and(Err(ConnectionLost));
    }
    if router.rng.one_in(3) {
        // Another replica becomes the leader of every partition.
        for target in targets.iter().filter(|target| target.view.isr.len() == target.view.replicas.len()) {
            let mut replicas = target.view.replicas.clone();
            replicas.rotate_right(1);
            reassign(router, &target.topic, target.id.partition, Some(replicas)).await?;
        }
        return load::elect_preferred(router).await.and(Err(ConnectionLost));
    }
    let count = choose_replica_count(workload, router, &target.topic);
    // Half of the moves keep the leader as a replica.
    let mut replicas =
        Vec::from_iter(Some(target.view.leader).filter(|id| *id > 0 && count > 1 && router.rng.one_in(2)));
    while replicas.len() < count {
        let broker = router.random_broker();
        replicas.extend((!replicas.contains(&broker)).then_some(broker));
    }
    replicas.reverse();
    let is_move = replicas.iter().any(|broker| !target.view.replicas.contains(broker));
    reassign(router, &target.topic, target.id.partition, Some(replicas)).await?;
    load::elect_preferred(router).await.and(require(is_move))
}

/// Starts a reassignment, or cancels the current one if there are no `replicas`.
pub(super) async fn reassign(
    router: &mut Router,
    topic: &str,
    partition_index: i32,
    replicas: Option<Vec<i32>>,
) -> Result<(), ConnectionLost> {
    tracing::info!(topic, partition_index, ?replicas, "operator reassigns");
    let partitions = vec![ReassignablePartition { partition_index, replicas }];
    let topics = vec![ReassignableTopic { name: topic.into(), partitions }];
    let reply = router.request_any(AlterPartitionReassignmentsRequest { topics, ..Default::default() }, 1).await?;
    let response: AlterPartitionReassignmentsResponse<'_> = reply.message();
    require(response.responses.first().is_some_and(|topic| topic.partitions[0].error_code == 0))
}

async fn list_reassignments(router: &mut Router) -> Result<BTreeSet<(String, i32)>, ConnectionLost> {
    let reply = router.request_any(ListPartitionReassignmentsRequest::default(), 0).await?;
    let response: ListPartitionReassignmentsResponse<'_> = reply.message();
    require(response.error_code == 0)?;
    let partitions = response.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    Ok(partitions.map(|(topic, partition)| (topic.name.to_string(), partition.partition_index)).collect())
}
