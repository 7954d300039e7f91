//! Handles the ISR changes that partition leaders request with AlterPartition. Also updates the eligible leader
//! replicas (ELR) when `min.insync.replicas` changes.
//!
//! Enforces two rules from `engine/docs/replication.md`:
//! - An ISR change is accepted only if its epochs and broker incarnation ids are current (R9).
//! - The ELR is updated atomically with any change to the ISR or to its minimum size (R15).
//!
//! Error codes match Kafka's `ReplicationControlManager`.

use std::collections::BTreeSet;

use super::Context;
use super::brokers::change_partitions;
use super::partition_change::{PartitionChange, has_pending_removal};
use crate::log::PartitionId;
use crate::metadata::configs::broker_configs::MIN_INSYNC_REPLICAS;
use crate::metadata::partitions::{IsrChange, PartitionState};
use crate::metadata::{MetadataImage, MetadataRecord, min_isr};
use crate::protocol::{ErrorCode, Uuid};

/// Handles AlterPartition and returns one result per change.
pub(super) async fn alter(
    context: &mut Context<'_>,
    changes: &[(PartitionId, IsrChange)],
) -> Vec<Result<(), ErrorCode>> {
    let mut changed = BTreeSet::new();
    let mut results = Vec::with_capacity(changes.len());
    for (id, change) in changes {
        context.yield_budget.spend(1).await;
        let state = next_state(context.image, *id, change);
        // A second change to the same partition has a stale partition epoch.
        let state = state.and_then(|state| changed.insert(*id).then_some(state).ok_or(ErrorCode::InvalidUpdateVersion));
        let (topic_id, partition) = (id.topic_id, id.partition);
        results.push(state.map(|state| context.records.push(MetadataRecord::Partition { topic_id, partition, state })));
    }
    results
}

fn next_state(image: &MetadataImage, id: PartitionId, change: &IsrChange) -> Result<PartitionState, ErrorCode> {
    let topic = image.topics.get(&id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let state = usize::try_from(id.partition).ok().and_then(|index| topic.partitions.get(index));
    let state = state.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let is_requested = |replica: &i32| change.isr.iter().any(|(member, _)| member == replica);
    let isr: Vec<i32> = state.replicas.iter().copied().filter(is_requested).collect();
    let is_eligible = |(member, incarnation): &(i32, Uuid)| {
        let mut is_same = image.incarnation(*member) == Some(*incarnation);
        if planted!(AlterWithoutIncarnation) {
            is_same = true;
        }
        state.isr.contains(member) || (is_same && !image.is_fenced(*member))
    };
    let mut has_pending_fence = has_pending_removal(image, state);
    if planted!(AlterWhilePending) {
        has_pending_fence = false;
    }
    let checks = [
        (change.leader_epoch > state.leader_epoch, ErrorCode::NotController),
        (change.partition_epoch > state.partition_epoch, ErrorCode::NotController),
        (change.leader_epoch < state.leader_epoch, ErrorCode::FencedLeaderEpoch),
        (change.leader != state.leader, ErrorCode::InvalidRequest),
        (change.partition_epoch < state.partition_epoch, ErrorCode::InvalidUpdateVersion),
        (isr.len() != change.isr.len() || isr.is_empty(), ErrorCode::InvalidRequest),
        // Replication R23: no ISR change while a removal is pending, because the request may be an old one from a dead
        // leader.
        (has_pending_fence, ErrorCode::OperationNotAttempted),
        (!change.isr.iter().all(is_eligible), ErrorCode::IneligibleReplica),
    ];
    if let Some((_, error)) = checks.into_iter().find(|(applies, _)| *applies) {
        return Err(error);
    }
    let next = PartitionChange::new(image, state, image.min_insync_replicas(topic));
    let next = match change.successor() {
        Some(member) if state.isr.contains(&member) && !image.is_fenced(member) => next.with_leader(member),
        Some(_) => return Err(ErrorCode::IneligibleReplica),
        None => next.with_isr(isr),
    };
    Ok(next.build().expect("an accepted ISR change bumps the partition epoch"))
}

/// Returns the partition records that update the eligible leader replicas (ELR) after a change of
/// `min.insync.replicas`. `context` holds the records of that config change, and `after` is the metadata image with
/// them applied.
///
/// The config change and the returned records must be committed in one metadata log entry. A lower minimum lets a
/// leader commit data that ELR members do not have, so they must leave the ELR at the same moment.
pub(super) async fn update_elr_for_min_isr(context: &Context<'_>, after: &MetadataImage) -> Vec<MetadataRecord> {
    let mut topics = BTreeSet::new();
    for record in &context.records {
        if let MetadataRecord::TopicConfig { topic_id, name, .. } = record
            && name == MIN_INSYNC_REPLICAS
        {
            topics.insert(*topic_id);
        }
    }
    // Inherited values also change when a node joins, leaves or restarts with a different configuration.
    if min_isr::setting_names().any(|name| context.image.broker_min_isr(name) != after.broker_min_isr(name)) {
        topics.extend(after.topics.keys());
    }
    let mut records = Vec::new();
    for (old, topic) in topics.iter().filter_map(|id| context.image.topics.get(id).zip(after.topics.get(id))) {
        let (old, new) = (context.image.min_insync_replicas(old), after.min_insync_replicas(topic));
        let changes = change_partitions(context, after, [topic], |_, state, change| {
            (state.effective_min_isr(old) != state.effective_min_isr(new)).then(|| change().with_new_partition_epoch())
        });
        records.extend(changes.await);
    }
    records
}
