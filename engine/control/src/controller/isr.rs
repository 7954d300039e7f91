//! Handles the ISR changes that partition leaders request with AlterPartition. Also updates the eligible leader
//! replicas (ELR) when `min.insync.replicas` changes.
//!
//! Enforces two rules from `engine/docs/replication.md`:
//! - An ISR change is accepted only if its epochs and broker incarnation ids are current (R9).
//! - The ELR is updated atomically with any change to the ISR, and no later than a change to its minimum size (R15).
//!
//! Error codes match Kafka's `ReplicationControlManager`.

use std::collections::BTreeSet;

use engine_metadata::configs::broker_configs::MIN_INSYNC_REPLICAS;
use engine_metadata::partitions::{IsrChange, PartitionState};
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::ids::PartitionId;
use wire::protocol::{ErrorCode, Uuid};

use super::Context;
use super::brokers::change_partitions;
use super::entry_space::EntrySpace;
use super::partition_change::{PartitionChange, has_pending_removal, is_kept_for_election};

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
    let mut is_leader_fenced = image.is_fenced(state.leader) && !has_pending_removal(image, state);
    if planted!(AlterByFencedLeader) {
        is_leader_fenced = false;
    }
    let checks = [
        (change.leader_epoch > state.leader_epoch, ErrorCode::NotController),
        (change.partition_epoch > state.partition_epoch, ErrorCode::NotController),
        (change.leader_epoch < state.leader_epoch, ErrorCode::FencedLeaderEpoch),
        (change.leader != state.leader, ErrorCode::InvalidRequest),
        (change.partition_epoch < state.partition_epoch, ErrorCode::InvalidUpdateVersion),
        (isr.len() != change.isr.len() || isr.is_empty(), ErrorCode::InvalidRequest),
        // Replication R23 and R25: no ISR change until a failover has reached the partition, because the request may be
        // an old one from a dead leader.
        (has_pending_fence || is_leader_fenced, ErrorCode::OperationNotAttempted),
        (!change.isr.iter().all(is_eligible), ErrorCode::IneligibleReplica),
    ];
    if let Some((_, error)) = checks.into_iter().find(|(applies, _)| *applies) {
        return Err(error);
    }
    let next = PartitionChange::new(image, state, image.min_insync_replicas(topic));
    let can_lead = |member| state.isr.contains(&member) && !image.is_fenced(member) || state.can_lead_from_elr(member);
    let next = match change.successor() {
        Some(member) if can_lead(member) => next.force_election(member, |it| isr.contains(&it)),
        Some(_) => return Err(ErrorCode::IneligibleReplica),
        None if change.flags_stale_elr => next.with_isr(isr).with_stale_elr(),
        // Handover H11: the leader cancels an optional handover by repeating the ISR.
        None if isr.len() == state.isr.len()
            && isr.iter().all(|member| state.isr.contains(member))
            && !image.is_handover_required(state) =>
        {
            next.with_isr(isr).without_successor()
        }
        None => next.with_isr(isr),
    };
    Ok(next.build().expect("an accepted ISR change bumps the partition epoch"))
}

/// The partition records that a change of `min.insync.replicas` needs.
pub(super) enum ElrUpdate {
    /// Commit these records in one entry with the change.
    With(Vec<MetadataRecord>),
    /// Too many partitions are affected. Commit these records in place of the change, and then try the change again.
    Before(Vec<MetadataRecord>),
}

/// Updates the eligible leader replicas (ELR) for a change of `min.insync.replicas`. `context` holds the records of
/// that change, and `after` is the metadata image with them applied.
///
/// A lower minimum lets a leader commit data that ELR members do not have, so they must leave the ELR no later than
/// that (replication R25). Leaving earlier is safe.
pub(super) async fn update_elr_for_min_isr(context: &mut Context<'_>, after: &MetadataImage) -> ElrUpdate {
    let before = context.image;
    let mut topics = BTreeSet::new();
    for record in &context.records {
        if let MetadataRecord::TopicConfig { topic_id, name, .. } = record
            && name == MIN_INSYNC_REPLICAS
        {
            topics.insert(*topic_id);
        }
    }
    // Inherited values also change when a node joins, leaves or restarts with a different configuration.
    if after.inherits_other_min_isr_than(before) {
        topics.extend(after.topics.keys());
    }
    let topics = || topics.iter().filter_map(|id| before.topics.get(id).zip(after.topics.get(id)));
    let loses_elr = |state: &PartitionState, min| {
        state.elr.iter().any(|it| !is_kept_for_election(state, *it)) && state.isr.len() >= state.effective_min_isr(min)
    };
    context.space = EntrySpace::new(context.limits.entry_bytes);
    let mut records = Vec::new();
    for (old, new) in topics() {
        let min = after.min_insync_replicas(new);
        let changes = change_partitions(context, before, [old], |_, state, change| {
            loses_elr(state, min).then(|| change().without_elr())
        });
        records.extend(changes.await);
        if context.space.has_overflowed() {
            if planted!(MinIsrBeforeElr) {
                return ElrUpdate::With(Vec::new());
            }
            return ElrUpdate::Before(records);
        }
    }
    // The remaining ELRs are those just counted, and those of the partitions that the request itself changes.
    context.space = EntrySpace::new(usize::MAX);
    let mut records = Vec::new();
    for (_, topic) in topics() {
        let min = after.min_insync_replicas(topic);
        let changes = change_partitions(context, after, [topic], |_, state, change| {
            loses_elr(state, min).then(|| change().with_new_partition_epoch())
        });
        records.extend(changes.await);
    }
    ElrUpdate::With(records)
}
