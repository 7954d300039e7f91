//! Makes the local topics of a mirror match the source's (M13), and attaches existing ones (M21).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_metadata::configs::topic_configs::{self, READ_ONLY};
use engine_metadata::image::Topic;
use engine_metadata::mirrors::{Mirror, MirroredTopic, Phase, Position, is_copied_config};
use engine_metadata::{MetadataRecord, is_internal};
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::fields;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::{Outcome, epoch_ahead_of, invalid, new_epoch};
use crate::controller::topics::{self, Origin, PartitionBudget};
use crate::controller::{Context, NewPartitions, NewTopic, alter, remote};

/// A topic as a round has found it on the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceTopic {
    /// The name, which the local topic has too.
    pub name: String,
    /// The topic id, or zero if the source has none.
    pub id: Uuid,
    /// The current leader epoch of each partition, or −1.
    pub leader_epochs: Vec<i32>,
    /// The number of replicas of a partition.
    pub replication_factor: i16,
    /// The overrides that give the local topic the source's effective configs. `None` leaves the configs unchanged.
    pub configs: Option<BTreeMap<String, String>>,
    /// The time of the round, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}
fields!(SourceTopic { name, id, leader_epochs, replication_factor, configs, now_ms });

impl SourceTopic {
    fn mirrored_by(&self, mirror: &str) -> MirroredTopic {
        let mirror = Some(mirror.to_owned());
        MirroredTopic { mirror, source_id: self.id, phase: Phase::Mirroring, since_ms: self.now_ms }
    }
}

pub(super) async fn update(
    context: &mut Context<'_>,
    name: &str,
    mirror: &Mirror,
    sources: &[SourceTopic],
) -> Vec<Outcome> {
    let image = context.image;
    let mut budget = PartitionBudget::new(context);
    let mut names = BTreeSet::new();
    let mut results = Vec::new();
    for source in sources {
        context.yield_budget.spend(1 + source.leader_epochs.len()).await;
        let first_record = context.records.len();
        let is_own = |topic: &Topic| {
            let mirrored = image.mirrors.topics.get(&topic.id).filter(|it| !it.phase.is_sealed());
            mirrored.is_some_and(|it| it.mirror.as_deref() == Some(name) && it.source_id == source.id)
        };
        let result = match image.topic(&source.name) {
            _ if is_internal(&source.name) || !names.insert(&source.name) => Err(invalid("The name is not valid.")),
            Some(topic) if is_own(topic) => follow(context, topic, source, &mut budget),
            Some(_) => Err(ApiError::new(ErrorCode::TopicAlreadyExists, "This cluster has a topic of that name.")),
            None if mirror.is_final => Err(invalid("The mirror adds no topics any more.")),
            None if image.mirrors.excludes(name, &source.name) => Err(invalid("The topic has been deleted.")),
            None => create(context, name, source, None, &mut budget),
        };
        if result.is_err() {
            context.records.truncate(first_record);
        }
        results.push(result);
    }
    results
}

/// Creates copies of `sources` in place of the topics `deleted`, which earlier records of the same entry delete.
pub(super) fn replace(
    context: &mut Context<'_>,
    mirror: &str,
    deleted: &[&Arc<Topic>],
    sources: &[SourceTopic],
) -> Outcome {
    let mut budget = PartitionBudget::new(context);
    for topic in deleted {
        if let Some(source) = sources.iter().find(|source| source.name == topic.name) {
            budget.release(topic.partitions.len());
            create(context, mirror, source, Some(topic), &mut budget)?;
        }
    }
    Ok(())
}

/// A copy that has `replaced` a topic keeps its number of replicas, and those of its configs that are not copied.
fn create(
    context: &mut Context<'_>,
    mirror: &str,
    source: &SourceTopic,
    replaced: Option<&Topic>,
    budget: &mut PartitionBudget,
) -> Outcome {
    let first_record = context.records.len();
    let copied = source.configs.as_ref().ok_or_else(|| invalid("The configs of the topic are unknown."))?;
    let default = context.image.broker_values(context.settings).number("default.replication.factor") as usize;
    let brokers = context.brokers.iter().filter(|id| context.image.accepts_replicas(**id)).count();
    let is_kept = |name: &str| !is_copied_config(name) && name != READ_ONLY && !name.ends_with(".throttled.replicas");
    let kept = replaced.into_iter().flat_map(|topic| &topic.configs).filter(|(name, _)| is_kept(name));
    let configs = copied.iter().filter(|(name, _)| is_copied_config(name)).chain(kept);
    let states = replaced.into_iter().flat_map(|topic| &topic.partitions);
    let own_replicas = states.map(|state| state.replicas.len() - state.adding.len()).min().unwrap_or(0);
    let replicas = own_replicas.max(source.replication_factor as usize).min(brokers).max(default);
    let topic = NewTopic {
        name: source.name.clone(),
        partitions: source.leader_epochs.len() as i32,
        replication_factor: replicas as i16,
        assignments: Vec::new(),
        configs: configs.map(|(name, value)| (name.clone(), Some(value.clone()))).collect(),
    };
    let created = match replaced {
        Some(_) => topics::create_with_free_name(context, &topic, Origin::Mirror, false, budget),
        None => topics::create_one(context, &topic, Origin::Mirror, false, budget),
    };
    let topic_id = created?.id;
    start_epochs(&mut context.records[first_record..], source);
    context.records.push(MetadataRecord::MirroredTopic { topic_id, topic: source.mirrored_by(mirror) });
    Ok(())
}

/// Gives the new partitions in `records` their first leader epochs (M22).
fn start_epochs(records: &mut [MetadataRecord], source: &SourceTopic) {
    for record in records {
        if let MetadataRecord::Partition { partition, state, .. } = record {
            state.leader_epoch = epoch_ahead_of(0, source.leader_epochs[*partition as usize].max(0)).unwrap_or(0);
        }
    }
}

fn follow(context: &mut Context<'_>, topic: &Topic, source: &SourceTopic, budget: &mut PartitionBudget) -> Outcome {
    if source.leader_epochs.len() > topic.partitions.len() {
        let first_record = context.records.len();
        let count = source.leader_epochs.len() as i32;
        topics::grow(context, &NewPartitions { name: topic.name.clone(), count, assignments: None }, false, budget)?;
        start_epochs(&mut context.records[first_record..], source);
    }
    for ((partition, state), source_epoch) in (0..).zip(&topic.partitions).zip(&source.leader_epochs) {
        let id = PartitionId { topic_id: topic.id, partition };
        context.records.extend(epoch_ahead_of(state.leader_epoch, *source_epoch).map(|it| new_epoch(id, state, it)));
    }
    source.configs.as_ref().map_or(Ok(()), |configs| copy_configs(context, topic, configs))
}

fn copy_configs(context: &mut Context<'_>, topic: &Topic, copied: &BTreeMap<String, String>) -> Outcome {
    let own = topic.configs.iter().filter(|(name, _)| !is_copied_config(name));
    let all = own.chain(copied.iter().filter(|(name, _)| is_copied_config(name)));
    let after = BTreeMap::from_iter(all.map(|(name, value)| (name.clone(), value.clone())));
    after.values().try_for_each(|value| alter::check_length(value))?;
    topic_configs::check(&after).map_err(|reason| ApiError::new(ErrorCode::InvalidConfig, reason))?;
    remote::check_configs(context, &topic.name, &topic.configs, &after)?;
    let names = BTreeSet::from_iter(topic.configs.keys().chain(after.keys()));
    for name in names.into_iter().filter(|name| topic.configs.get(*name) != after.get(*name)) {
        let value = after.get(name).cloned();
        context.records.push(MetadataRecord::TopicConfig { topic_id: topic.id, name: name.clone(), value });
    }
    Ok(())
}

/// Each leader compares its log end with the cut again in its new epoch, because a read-only topic still gets markers.
pub(super) fn attach(
    context: &mut Context<'_>,
    mirror: &str,
    topic_id: Uuid,
    source: &SourceTopic,
    (cuts, complete_ms): &(Vec<(i64, i32)>, i64),
) -> Outcome {
    let image = context.image;
    let topic = image.topics.get(&topic_id).ok_or(ApiError::plain(ErrorCode::UnknownTopicId))?;
    if image.mirrors.topics.get(&topic_id) == Some(&source.mirrored_by(mirror)) {
        return Ok(());
    }
    if is_internal(&topic.name) || !topic_configs::is_read_only(&topic.configs) || !image.mirrors.is_writable(topic_id)
    {
        return Err(invalid(format!("The topic {} must have read.only=true, and must be no copy.", topic.name)));
    }
    // The source's log start and configs would decide which records stay.
    context.patterns.check_unprotected(image, &topic.name, "attached to a mirror")?;
    if topic.partitions.len() > cuts.len().min(source.leader_epochs.len()) {
        return Err(invalid(format!("The topic {} has partitions that the source has not copied.", topic.name)));
    }
    for (partition, state) in (0..).zip(&topic.partitions) {
        let id = PartitionId { topic_id, partition };
        let ahead = epoch_ahead_of(state.leader_epoch, source.leader_epochs[partition as usize]);
        let position = Position {
            version: image.mirrors.position(id).version.wrapping_add(1),
            attachment: Some(cuts[partition as usize]),
            complete_ms: *complete_ms,
            ..Position::INITIAL
        };
        context.records.push(new_epoch(id, state, ahead.unwrap_or(state.leader_epoch + 1)));
        context.records.push(MetadataRecord::MirrorSeal { id, seal: None });
        context.records.push(MetadataRecord::MirrorPosition { id, position: Box::new(position) });
    }
    context.records.push(MetadataRecord::TopicConfig { topic_id, name: READ_ONLY.to_owned(), value: None });
    context.records.push(MetadataRecord::MirroredTopic { topic_id, topic: source.mirrored_by(mirror) });
    Ok(())
}
