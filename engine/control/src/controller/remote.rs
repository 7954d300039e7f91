//! Validates changes to the metadata of tiered storage. The rules are those of `engine/docs/tiered-storage.md`.
//!
//! Brokers act on the resulting metadata, never on the reply, so an invalid change is simply ignored (TS5).

use std::collections::BTreeMap;

use bytes::Bytes;
use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::configs::topic_configs::{TopicConfig, is_tiered};
use engine_metadata::partitions::{NO_LEADER, PartitionState, UNSAFE_RECOVERY_EPOCH_BUMP};
use engine_metadata::remote::{MAX_SAVED_PRODUCER_ID, RemotePointer};
pub use engine_metadata::remote::{PointerChange, RemoteChange};
use engine_metadata::{MetadataImage, MetadataRecord, is_internal};
use engine_runtime::ids::PartitionId;
use engine_runtime::limits::MAX_LOG_END_OFFSET;
use engine_runtime::link::field::variants;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::partition_change::PartitionChange;
use super::{Context, NewTopic, topics};

type Configs = BTreeMap<String, String>;

/// An operator's change that lets the metadata continue with the contents of the store (TS25, TS26).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteRestore {
    /// Replaces a partition's pointer and starts an unclean epoch in which only the leader is in sync. In a cluster,
    /// the partition then has no leader, because a replica compares its log with the remote tier before it begins to
    /// lead.
    Adopt {
        /// The partition.
        id: PartitionId,
        /// The broker that must be the leader.
        leader: i32,
        /// The sequence number that the current pointer must have.
        sequence: u64,
        /// The new pointer.
        pointer: RemotePointer,
        /// The leader epoch in which the new pointer's manifest was written.
        min_epoch: i32,
    },
    /// Elects a leader after [`RemoteRestore::Adopt`].
    Elect(PartitionId),
    /// Creates a topic under its old id, or the partitions that it does not have yet. Their retention is paused.
    Topic {
        /// The topic's id.
        id: Uuid,
        /// The topic's name, size and configs.
        topic: NewTopic,
        /// By partition index, the pointer and the leader epoch in which its manifest was written.
        pointers: BTreeMap<i32, (RemotePointer, i32)>,
    },
    /// Applies the encoded metadata records of a backup that no admin API can write: purges and the next producer id.
    Records(Bytes),
    /// Lets retention delete the records of restored partitions.
    ResumeRetention(Vec<PartitionId>),
}
variants!(RemoteRestore {
    1 => Adopt { id, leader, sequence, pointer, min_epoch },
    2 => Elect(id),
    3 => Topic { id, topic, pointers },
    4 => Records(records),
    5 => ResumeRetention(ids),
});

pub(super) fn restore(context: &mut Context<'_>, restore: &RemoteRestore) -> Result<(), ApiError> {
    let (image, invalid) = (context.image, |reason: &str| ApiError::new(ErrorCode::InvalidRequest, reason.to_owned()));
    match restore {
        RemoteRestore::Adopt { id: PartitionId { topic_id, partition }, leader, sequence, pointer, min_epoch } => {
            let (topic_id, partition, current) = (*topic_id, *partition, image.remote.pointer(*topic_id, *partition));
            let is_unchanged = |state: &&PartitionState| {
                state.leader == *leader && current.sequence == *sequence && is_tiered(&image.topics[&topic_id].configs)
            };
            let before = image.partition(topic_id, partition).filter(is_unchanged);
            let before =
                before.ok_or_else(|| invalid("The partition has changed meanwhile; run the command again."))?;
            let mut state = unclean_state(before, pointer, *min_epoch)?;
            if !image.is_single_node() {
                (state.leader, state.last_known_leader) = (NO_LEADER, *leader);
            }
            state.successor = None;
            let generation = pointer.generation.max(current.generation + 1);
            let mut pointer = RemotePointer { generation, ..pointer.succeeding(&current) };
            if pointer.end > current.end {
                pointer.replaced_end = pointer.end;
            }
            context.records.push(MetadataRecord::RemotePointer { topic_id, partition, pointer });
            context.records.push(MetadataRecord::Partition { topic_id, partition, state });
        }
        &RemoteRestore::Elect(PartitionId { topic_id, partition }) => {
            let before = image.partition(topic_id, partition).filter(|state| state.leader == NO_LEADER);
            let elect = |before| {
                PartitionChange::new(image, before, image.min_insync_replicas(&image.topics[&topic_id])).build()
            };
            context.records.extend(before.and_then(elect).map(|state| MetadataRecord::Partition {
                topic_id,
                partition,
                state,
            }));
        }
        RemoteRestore::Topic { id, topic, pointers } => {
            if image.deleted.contains(id) || image.remote.purges.contains_key(id) {
                return Err(invalid("This cluster has deleted the topic with that id."));
            }
            let existing = image.topics.get(id);
            let first = existing.map_or(0, |topic| topic.partitions.len() as i32);
            if existing.is_some() && first >= topic.partitions {
                return Ok(());
            }
            let configs = topic.configs.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?)));
            let is_tiered = is_tiered(&existing.map_or_else(|| configs.collect(), |topic| topic.configs.clone()));
            if *id == Uuid::ZERO
                || is_internal(&topic.name)
                || existing.is_some_and(|existing| existing.name != topic.name)
                || pointers.keys().any(|index| !is_tiered || !(0..topic.partitions).contains(index))
            {
                return Err(invalid("The topic's id, name or partitions are not valid."));
            }
            pointers.values().try_for_each(|(pointer, epoch)| check_pointer(pointer, *epoch))?;
            topics::restore(context, topic, *id)?;
            for record in &mut context.records {
                if let MetadataRecord::Partition { partition, state, .. } = record
                    && let Some((pointer, epoch)) = pointers.get(partition)
                {
                    *state = unclean_state(state, pointer, *epoch).expect("the pointer has been checked");
                }
            }
            for (&partition, &(pointer, _)) in pointers.range(first..) {
                let restored_end = pointer.end.max(pointer.start);
                let mut pointer = RemotePointer { restored_end, is_retention_paused: true, replaced_end: 0, ..pointer };
                if planted!(RestoreInheritsRetention) {
                    pointer.is_retention_paused = false;
                }
                context.records.push(MetadataRecord::RemotePointer { topic_id: *id, partition, pointer });
            }
        }
        RemoteRestore::ResumeRetention(ids) => context.records.extend(ids.iter().filter_map(|id| resumed(image, *id))),
        RemoteRestore::Records(bytes) => {
            let mut records = MetadataRecord::decode_all(bytes.clone()).map_err(|error| invalid(&error.to_string()))?;
            // A purge takes less memory than the partition that it stands for. Without it, the objects only remain.
            let mut free_purges = context.limits.partitions.saturating_sub(image.remote.purges.size());
            records.retain(|record| match record {
                MetadataRecord::ProducerIds { next } => {
                    *next > image.next_producer_id && *next < MAX_SAVED_PRODUCER_ID * 2
                }
                MetadataRecord::SchemaIds(ids) => ids.end > image.schema_ids.end,
                MetadataRecord::RemotePurge { topic_id, is_done: false } if free_purges > 0 => {
                    free_purges -= 1;
                    !image.topics.contains_key(topic_id)
                }
                _ => false,
            });
            context.records.extend(records);
        }
    }
    Ok(())
}

/// Returns the record that resumes a partition's retention, or `None` if that is not paused.
fn resumed(image: &MetadataImage, PartitionId { topic_id, partition }: PartitionId) -> Option<MetadataRecord> {
    let current = image.remote.pointer(topic_id, partition);
    let pointer = RemotePointer { is_retention_paused: false, ..current };
    current.is_retention_paused.then_some(MetadataRecord::RemotePointer { topic_id, partition, pointer })
}

/// Rejects values that could later overflow.
pub fn check_pointer(pointer: &RemotePointer, epoch: i32) -> Result<(), ApiError> {
    let offsets =
        [pointer.start, pointer.end, pointer.oldest.end].iter().all(|offset| (0..=MAX_LOG_END_OFFSET).contains(offset));
    let counts =
        pointer.sequence.max(pointer.bytes).max(pointer.oldest.bytes) < 1 << 62 && pointer.generation < 1 << 31;
    let is_valid = offsets && counts && epoch.max(pointer.end_epoch) < 1 << 30;
    if is_valid {
        Ok(())
    } else {
        Err(ApiError::new(ErrorCode::InvalidRequest, "The manifest has values that are out of range."))
    }
}

/// Returns the state of a partition that continues with `pointer`, whose manifest was written in the leader epoch
/// `epoch`. The new epoch is far above that one, so that no client confuses it with an epoch that the metadata has
/// lost.
fn unclean_state(before: &PartitionState, pointer: &RemotePointer, epoch: i32) -> Result<PartitionState, ApiError> {
    check_pointer(pointer, epoch)?;
    let leader_epoch = (before.leader_epoch + 1).max(epoch.max(pointer.end_epoch) + UNSAFE_RECOVERY_EPOCH_BUMP);
    Ok(PartitionState {
        leader_epoch,
        unclean_epoch: leader_epoch,
        partition_epoch: before.partition_epoch + 1,
        isr: vec![before.leader],
        elr: Vec::new(),
        ..before.clone()
    })
}

pub(super) async fn change(context: &mut Context<'_>, changes: &[RemoteChange]) {
    let (image, mut pointers) = (context.image, BTreeMap::new());
    let mut has_owner = image.remote.owner.is_some();
    for change in changes {
        context.yield_budget.spend(1).await;
        match change {
            RemoteChange::Pointer(id, leader_epoch, change) => {
                let mut is_leader =
                    image.partition(id.topic_id, id.partition).is_some_and(|it| it.leader_epoch == *leader_epoch);
                if planted!(CommitFromAnyEpoch) {
                    is_leader = true;
                }
                if is_leader && is_tiered(&image.topics[&id.topic_id].configs) {
                    let current =
                        pointers.get(id).copied().unwrap_or_else(|| image.remote.pointer(id.topic_id, id.partition));
                    pointers.extend(changed(current, *change).filter(|next| *next != current).map(|next| (*id, next)));
                }
            }
            RemoteChange::Claim(marker) if !has_owner => {
                has_owner = true;
                context.records.push(MetadataRecord::RemoteOwner { marker: marker.clone() });
            }
            RemoteChange::Purged(topic_id) if image.remote.purges.contains_key(topic_id) => {
                context.records.push(MetadataRecord::RemotePurge { topic_id: *topic_id, is_done: true });
            }
            RemoteChange::Claim(_) | RemoteChange::Purged(_) => {}
        }
    }
    context.records.extend(pointers.into_iter().map(|(PartitionId { topic_id, partition }, pointer)| {
        MetadataRecord::RemotePointer { topic_id, partition, pointer }
    }));
}

fn changed(current: RemotePointer, change: PointerChange) -> Option<RemotePointer> {
    match change {
        _ if current.is_frozen => None,
        PointerChange::Commit(next) => {
            let is_next = next.sequence == current.sequence + 1 && next.generation == current.generation;
            (is_next && next.end >= current.end).then_some(next.succeeding(&current))
        }
        PointerChange::RaiseStart(start) => Some(RemotePointer { start: start.max(current.start), ..current }),
        PointerChange::Freeze => Some(RemotePointer { is_frozen: true, ..current }),
    }
}

fn check_store_is_enabled(context: &Context<'_>) -> Result<(), ApiError> {
    if context.image.broker_values(context.settings).boolean("remote.log.storage.system.enable") {
        return Ok(());
    }
    let reason = "Tiered Storage functionality is disabled in the broker. Topic cannot be configured with remote log \
                  storage. Start every node with --remote-store.";
    Err(ApiError::new(ErrorCode::InvalidConfig, reason))
}

fn check_is_not_compacted(topic: &str, config: &TopicConfig) -> Result<(), ApiError> {
    if config.compact || is_internal(topic) {
        let reason = "Remote log storage is unsupported for the compacted topics";
        return Err(ApiError::new(ErrorCode::InvalidConfig, reason));
    }
    Ok(())
}

/// Validates the tiered storage configs of a restored topic. Omits the rules of [`check_configs`] that a running topic
/// can come to break when a default changes.
pub(super) fn check_restored_configs(context: &Context<'_>, topic: &str, configs: &Configs) -> Result<(), ApiError> {
    if !is_tiered(configs) {
        return Ok(());
    }
    check_store_is_enabled(context)?;
    check_is_not_compacted(topic, &TopicConfig::resolve(configs, &BrokerValues::default()))
}

/// Validates the tiered storage configs of `topic` when they change from `before` to `after`, as Kafka's `LogConfig`
/// does.
pub(super) fn check_configs(
    context: &Context<'_>,
    topic: &str,
    before: &Configs,
    after: &Configs,
) -> Result<(), ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidConfig, reason));
    if !is_tiered(before) && !is_tiered(after) {
        return Ok(());
    }
    let broker = context.image.broker_values(context.settings);
    let config = TopicConfig::resolve(after, &broker);
    if !config.is_tiered {
        let reason = "It is invalid to disable remote storage without deleting remote data. If you want to keep the \
                      remote data and turn to read only, please set `remote.storage.enable=true,remote.log.copy.disable=true`. \
                      If you want to disable remote storage and delete all remote data, please set \
                      `remote.storage.enable=false,remote.log.delete.on.disable=true`.";
        return if config.remote_delete_on_disable { Ok(()) } else { invalid(reason.into()) };
    }
    if !is_tiered(before) {
        check_store_is_enabled(context)?;
    }
    check_is_not_compacted(topic, &config)?;
    config.check_local_retention().or_else(invalid)
}

/// Returns the records that must accompany the change of a topic's configs to `after`. They empty the pointers if
/// tiering is switched off (TS23).
pub(super) fn on_configs_changed(context: &Context<'_>, topic_id: Uuid, after: &Configs) -> Vec<MetadataRecord> {
    let topic = &context.image.topics[&topic_id];
    if is_tiered(after) {
        return Vec::new();
    }
    let partitions = if is_tiered(&topic.configs) { topic.partitions.len() as i32 } else { 0 };
    let emptied = |partition| context.image.remote.pointer(topic_id, partition).switched_off();
    (0..partitions)
        .map(|partition| MetadataRecord::RemotePointer { topic_id, partition, pointer: emptied(partition) })
        .collect()
}

/// Returns the record that must accompany a topic's deletion if the topic has ever been tiered (TS24).
pub(super) fn on_topic_deleted(context: &Context<'_>, topic_id: Uuid) -> Option<MetadataRecord> {
    let image = context.image;
    let was_tiered =
        is_tiered(&image.topics[&topic_id].configs) || image.remote.partitions_of(topic_id).next().is_some();
    was_tiered.then_some(MetadataRecord::RemotePurge { topic_id, is_done: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_follows_the_current_pointer_and_keeps_a_raised_start() {
        let current = RemotePointer { sequence: 4, start: 30, end: 100, ..RemotePointer::default() };
        let next = RemotePointer { sequence: 5, start: 10, end: 200, ..current };
        assert_eq!(changed(current, PointerChange::Commit(next)), Some(RemotePointer { start: 30, ..next }));
        for stale in [RemotePointer { sequence: 4, ..next }, RemotePointer { end: 99, ..next }] {
            assert_eq!(changed(current, PointerChange::Commit(stale)), None);
        }
        assert_eq!(changed(current.switched_off(), PointerChange::Commit(next)), None);
        assert_eq!(changed(RemotePointer { is_frozen: true, ..current }, PointerChange::Commit(next)), None);
        assert_eq!(changed(current, PointerChange::RaiseStart(20)), Some(current));
    }
}
