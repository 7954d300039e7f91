//! Validates CreateTopics, DeleteTopics and CreatePartitions requests and turns them into metadata records.
//!
//! Decisions are based on the image only, and each item of a request succeeds or fails independently. Error messages
//! match Kafka's `ReplicationControlManager` and `Topic`, because tools display them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::{effective, topic_configs};
use engine_metadata::image::Topic;
use engine_metadata::min_isr::default_min_isr;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, MetadataRecord, random_id};
use engine_runtime::ids::CoordinatorKind;
use engine_runtime::limits::INTERNAL_PARTITIONS;
use engine_runtime::stats::limits::Limit;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::policy::Policy;
use super::request::{
    CreatedTopic, DeletedTopic, NewPartitions, NewTopic, NewTopicState, Setting, TopicName, occurrences,
};
use super::{Context, alter, describe, elections, mirrors, placement, remote};

/// Maximum length of a topic name, as in Kafka's `Topic.java`. The name must fit in a directory name.
pub const MAX_NAME_BYTES: usize = 249;
/// Maximum number of partitions that one request may create (Kafka's
/// `ReplicationControlManager.MAX_PARTITIONS_PER_BATCH`).
pub const MAX_PARTITIONS_PER_REQUEST: usize = 10_000;
/// The estimated CPU cost of describing one topic's configs. A long request adds up such costs so that it yields to
/// other tasks regularly; see [`engine_runtime::io::YieldBudget`].
const DESCRIBE_COST: usize = 50;
/// The name of Kafka's metadata log, which clients cannot use as a topic name.
const CLUSTER_METADATA: &str = "__cluster_metadata";

/// Validates a topic name.
///
/// # Errors
/// INVALID_TOPIC_EXCEPTION, with the reason.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let reason = if name.is_empty() {
        "the empty string is not allowed".to_owned()
    } else if matches!(name, "." | "..") {
        format!("'{name}' is not allowed")
    } else if name.len() > MAX_NAME_BYTES {
        format!("the length of '{name}' is longer than the max allowed length {MAX_NAME_BYTES}")
    } else if !name.bytes().all(is_legal) {
        format!("'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' and '-'")
    } else {
        return Ok(());
    };
    Err(ApiError::new(ErrorCode::InvalidTopicException, format!("Topic name is invalid: {reason}")))
}

/// Counts how many more partitions the current request may create. Two limits apply: a fixed maximum per request, and a
/// cluster-wide maximum derived from the controller's memory.
pub(super) struct PartitionBudget {
    in_request: usize,
    in_memory: usize,
    /// The node id of the active controller, or `None` on a single-node broker.
    controller_id: Option<i32>,
}

impl PartitionBudget {
    pub(super) fn new(context: &Context<'_>) -> PartitionBudget {
        let in_memory = context.limits.partitions.saturating_sub(context.image.partition_count);
        let controller_id = (!context.image.is_single_node()).then_some(context.settings.node_id);
        PartitionBudget { in_request: MAX_PARTITIONS_PER_REQUEST, in_memory, controller_id }
    }

    /// Adds the memory of `partitions` that the request has deleted.
    pub(super) fn release(&mut self, partitions: usize) {
        self.in_memory += partitions;
    }

    /// Deducts the new `partitions` of `topic` from the number that the request may still create. Fails with
    /// POLICY_VIOLATION if too few remain.
    fn reserve(&mut self, context: &mut Context<'_>, topic: &str, partitions: usize) -> Result<(), ApiError> {
        let rejected = |reason: String| Err(ApiError::new(ErrorCode::PolicyViolation, reason));
        if partitions > self.in_request {
            return Err(too_many_partitions());
        }
        let reserved = if partitions <= reserved_partitions(context, topic) { 0 } else { INTERNAL_PARTITIONS };
        let in_memory = self.in_memory.saturating_sub(reserved);
        if partitions > in_memory {
            context.reached_limit = Some(Limit::Partitions);
            return rejected(match self.controller_id {
                None => {
                    format!("The broker has memory for {in_memory} more partitions. Increase --memory to create more.")
                }
                Some(id) => format!(
                    "The active controller, node {id}, has memory for {in_memory} more partitions. Increase --memory \
                     to create more."
                ),
            });
        }
        self.in_request -= partitions;
        self.in_memory -= partitions;
        Ok(())
    }
}

/// Returns how many of the [`INTERNAL_PARTITIONS`] the topic may take. A client that creates an internal topic with
/// more than the configured count must not take the partitions of the other internal topics.
fn reserved_partitions(context: &Context<'_>, topic: &str) -> usize {
    let Some(kind) = CoordinatorKind::ALL.into_iter().find(|kind| kind.topic() == topic) else { return 0 };
    let config = match kind {
        CoordinatorKind::Group => "offsets.topic.num.partitions",
        CoordinatorKind::Transaction => "transaction.state.log.num.partitions",
        CoordinatorKind::Share => "share.coordinator.state.topic.num.partitions",
    };
    context.image.broker_values(context.settings).number(config) as usize
}

fn too_many_partitions() -> ApiError {
    ApiError::new(ErrorCode::PolicyViolation, "Excessively large number of partitions per request.")
}

/// Returns the total number of partitions requested. If it exceeds the per-request limit, no topic is created
/// (KAFKA-17870).
fn total_requested_partitions<'t>(context: &Context<'_>, topics: impl Iterator<Item = &'t NewTopic>) -> i64 {
    let default = context.image.broker_values(context.settings).number("num.partitions");
    topics.map(|topic| topic.requested_partitions(default).max(0)).sum()
}

pub(super) async fn create(context: &mut Context<'_>, topics: &[NewTopic], validate_only: bool) -> Vec<CreatedTopic> {
    let counts = occurrences(topics.iter().map(|topic| topic.name.as_str()));
    let each_once = topics.iter().filter(|topic| counts[topic.name.as_str()] == 1);
    if total_requested_partitions(context, each_once) > MAX_PARTITIONS_PER_REQUEST as i64 {
        let rejected = |name: &&str| CreatedTopic { name: (*name).to_owned(), result: Err(too_many_partitions()) };
        return counts.keys().map(rejected).collect();
    }
    let mut budget = PartitionBudget::new(context);
    let policy = Policy::new(context);
    let mut results = Vec::with_capacity(counts.len());
    let mut reported = BTreeSet::new();
    for topic in topics {
        context.yield_budget.spend(1).await;
        let result = match counts[topic.name.as_str()] {
            1 => {
                let topic = with_default_durability(context, topic);
                create_one(context, &topic, Origin::Client(&policy), validate_only, &mut budget)
            }
            // Duplicates of a name share one result.
            _ if !reported.insert(&topic.name) => continue,
            _ => Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name.")),
        };
        if result.is_ok() {
            context.yield_budget.spend(DESCRIBE_COST).await;
        }
        results.push(CreatedTopic { name: topic.name.clone(), result });
    }
    results
}

/// Adds `durability=relaxed` to the configs of a client's new topic if `default.topic.durability` asks for that.
fn with_default_durability<'t>(context: &Context<'_>, topic: &'t NewTopic) -> Cow<'t, NewTopic> {
    let own = topic.configs.iter().map(|(name, value)| (name.clone(), value.clone().unwrap_or_default())).collect();
    let mut topic = Cow::Borrowed(topic);
    if effective::is_relaxed_by_default(&topic.name, &own, &context.image.broker_values(context.settings)) {
        topic.to_mut().configs.push((topic_configs::DURABILITY.to_owned(), Some("relaxed".to_owned())));
    }
    topic
}

/// Creates a topic that is being restored under its old id, or adds the partitions that it does not have yet.
pub(super) fn restore(context: &mut Context<'_>, topic: &NewTopic, id: Uuid) -> Result<(), ApiError> {
    let mut budget = PartitionBudget::new(context);
    match context.image.topics.get(&id) {
        Some(existing) => {
            let more = NewPartitions { name: existing.name.clone(), count: topic.partitions, assignments: None };
            grow(context, &more, false, &mut budget)
        }
        None => create_one(context, topic, Origin::Restore(id), false, &mut budget).map(drop),
    }
}

/// The party that creates a topic.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// A client, or a broker on its behalf. Only such a topic must satisfy the topic rules.
    Client(&'a Policy<'a>),
    Mirror,
    /// A restore, which keeps this topic id.
    Restore(Uuid),
}

pub(super) fn create_one(
    context: &mut Context<'_>,
    topic: &NewTopic,
    origin: Origin<'_>,
    validate_only: bool,
    budget: &mut PartitionBudget,
) -> Result<NewTopicState, ApiError> {
    check_name_is_free(context, &topic.name)?;
    create_with_free_name(context, topic, origin, validate_only, budget)
}

/// Like [`create_one`], for a name that no topic has once the records so far are applied.
pub(super) fn create_with_free_name(
    context: &mut Context<'_>,
    topic: &NewTopic,
    origin: Origin<'_>,
    validate_only: bool,
    budget: &mut PartitionBudget,
) -> Result<NewTopicState, ApiError> {
    let settings = settings(&topic.configs)?;
    // A restored topic has worked with its configs, although a default may have changed since they were validated.
    match origin {
        Origin::Client(_) | Origin::Mirror => remote::check_configs(context, &topic.name, &BTreeMap::new(), &settings)?,
        Origin::Restore(_) => remote::check_restored_configs(context, &topic.name, &settings)?,
    }
    let replicas = placement::place_new_topic(context, topic)?;
    if let Origin::Client(policy) = origin {
        policy.check_new_topic(&topic.name, &replicas, &settings)?;
    }
    let replication_factor = replicas[0].len();
    budget.reserve(context, &topic.name, replicas.len())?;
    let default_min = default_min_isr(replication_factor);
    let configs = describe::new_topic_entries(context.image, context.settings, &topic.name, &settings, default_min);
    let id = match origin {
        _ if validate_only => Uuid::ZERO,
        Origin::Restore(id) => id,
        Origin::Client(_) | Origin::Mirror => new_id(context),
    };
    let state = NewTopicState {
        id,
        partitions: i32::try_from(replicas.len()).expect("the partition count is within the per-request limit"),
        replication_factor: i16::try_from(replication_factor)
            .expect("the replication factor is at most the broker count"),
        configs,
    };
    if !validate_only {
        push_topic(context, id, &topic.name, replicas, settings);
        if !topic.assignments.is_empty() {
            elections::pin(context, id, (0..state.partitions).collect());
        }
    }
    Ok(state)
}

fn check_name_is_free(context: &Context<'_>, name: &str) -> Result<(), ApiError> {
    check_name(name)?;
    if name == CLUSTER_METADATA {
        let reason = format!("Creation of internal topic {name} is prohibited.");
        return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    }
    if context.image.names.contains_key(name) {
        return Err(ApiError::new(ErrorCode::TopicAlreadyExists, format!("Topic '{name}' already exists.")));
    }
    // Also reject names that collide with an internal topic, which could otherwise never be created.
    let internal = CoordinatorKind::ALL
        .map(CoordinatorKind::topic)
        .into_iter()
        .find(|own| *own != name && *own == name.replace('.', "_"));
    match context.image.colliding_topic(name).or(internal) {
        Some(colliding) => Err(ApiError::new(
            ErrorCode::InvalidTopicException,
            format!("Topic '{name}' collides with existing topic: {colliding}"),
        )),
        None => Ok(()),
    }
}

fn settings(configs: &[Setting]) -> Result<BTreeMap<String, String>, ApiError> {
    let invalid = |reason: String| ApiError::new(ErrorCode::InvalidConfig, reason);
    let nulls: Vec<_> = configs.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name.as_str()).collect();
    if !nulls.is_empty() {
        return Err(invalid(format!("Null value not supported for topic configs: {}", nulls.join(","))));
    }
    configs.iter().filter_map(|(_, value)| value.as_deref()).try_for_each(alter::check_length)?;
    let settings = configs.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
    topic_configs::check(&settings).map_err(invalid)?;
    Ok(settings)
}

/// Returns an unused random topic id. Its text form never starts with '-', which command lines would read as an option.
fn new_id(context: &mut Context<'_>) -> Uuid {
    loop {
        let id = random_id(context.random);
        if !context.image.topics.contains_key(&id) {
            return id;
        }
    }
}

fn push_topic(
    context: &mut Context<'_>,
    id: Uuid,
    name: &str,
    replicas: Vec<Vec<i32>>,
    settings: BTreeMap<String, String>,
) {
    context.records.push(MetadataRecord::Topic { id, name: name.to_owned() });
    push_partitions(context, id, 0, replicas);
    let configs = settings.into_iter().map(|(name, value)| MetadataRecord::TopicConfig {
        topic_id: id,
        name,
        value: Some(value),
    });
    context.records.extend(configs);
}

fn push_partitions(context: &mut Context<'_>, topic_id: Uuid, first: usize, replicas: Vec<Vec<i32>>) {
    for (index, replicas) in (first..).zip(replicas) {
        let partition = i32::try_from(index).expect("the partition index fits in an i32");
        let isr = replicas.iter().copied().filter(|replica| !context.image.is_fenced(*replica)).collect();
        let state = PartitionState::new(replicas, isr);
        context.records.push(MetadataRecord::Partition { topic_id, partition, state });
    }
}

/// Deletes those of `topics` that exist, are not protected, and pass `check`.
pub(super) async fn delete(
    context: &mut Context<'_>,
    topics: &[TopicName],
    check: fn(&MetadataImage, Uuid) -> Result<(), ApiError>,
) -> Vec<DeletedTopic> {
    let names = occurrences(topics.iter().filter_map(|topic| topic.name.as_deref()));
    let ids = occurrences(topics.iter().filter_map(|topic| find(context, topic).ok().map(|(id, _)| id)));
    let enabled = context.image.broker_values(context.settings).boolean("delete.topic.enable");
    let mut results = Vec::with_capacity(topics.len());
    for topic in topics {
        context.yield_budget.spend(1).await;
        let found = find(context, topic);
        let is_repeated = topic.name.as_deref().is_some_and(|name| names[name] > 1)
            || found.as_ref().is_ok_and(|(id, _)| ids[id] > 1);
        let check = |id, name| {
            context.patterns.check_unprotected(context.image, name, "deleted")?;
            check(context.image, id)
        };
        let result = match found {
            _ if !enabled => Err(ApiError::plain(ErrorCode::TopicDeletionDisabled)),
            _ if is_repeated => Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name or id.")),
            Ok((id, ref name)) => check(id, name).map(|()| {
                context.records.push(MetadataRecord::RemoveTopic { id });
                context.records.extend(remote::on_topic_deleted(context, id));
                context.records.extend(mirrors::on_topic_deleted(context, id));
            }),
            Err(ref api_error) => Err(api_error.clone()),
        };
        let (id, name) = found.map_or((topic.id, topic.name.clone()), |(id, name)| (id, Some(name)));
        results.push(DeletedTopic { name, id, result });
    }
    results
}

fn find(context: &Context<'_>, topic: &TopicName) -> Result<(Uuid, String), ApiError> {
    let invalid = |reason: &str| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    match (&topic.name, topic.id.is_zero()) {
        (None, true) => invalid("Neither topic name nor id were specified."),
        (Some(_), false) => invalid("You may not specify both topic name and topic id."),
        (Some(name), true) => {
            let id = context.image.names.get(name).ok_or(ApiError::plain(ErrorCode::UnknownTopicOrPartition))?;
            Ok((*id, name.clone()))
        }
        (None, false) => {
            let known = context.image.topics.get(&topic.id).ok_or(ApiError::plain(ErrorCode::UnknownTopicId))?;
            Ok((topic.id, known.name.clone()))
        }
    }
}

pub(super) async fn create_partitions(
    context: &mut Context<'_>,
    topics: &[NewPartitions],
    validate_only: bool,
) -> Vec<(String, Result<(), ApiError>)> {
    let counts = occurrences(topics.iter().map(|topic| topic.name.as_str()));
    let mut budget = PartitionBudget::new(context);
    let policy = Policy::new(context);
    let mut results: Vec<(String, Result<(), ApiError>)> = Vec::with_capacity(counts.len());
    let mut reported = BTreeSet::new();
    for topic in topics {
        context.yield_budget.spend(1).await;
        let result = match counts[topic.name.as_str()] {
            1 => {
                let id = context.image.names.get(&topic.name).copied().unwrap_or(Uuid::ZERO);
                let count = usize::try_from(topic.count).unwrap_or(0);
                let is_increase = context.image.topics.get(&id).is_some_and(|it| count > it.partitions.len());
                mirrors::check_is_not_copying(context, id, "add partitions")
                    .and_then(|()| if is_increase { policy.check_partitions(&topic.name, count) } else { Ok(()) })
                    .and_then(|()| grow(context, topic, validate_only, &mut budget))
            }
            _ if !reported.insert(&topic.name) => continue,
            _ => Err(ApiError::new(ErrorCode::InvalidRequest, "Duplicate topic name.")),
        };
        results.push((topic.name.clone(), result));
    }
    results
}

pub(super) fn grow(
    context: &mut Context<'_>,
    new: &NewPartitions,
    validate_only: bool,
    budget: &mut PartitionBudget,
) -> Result<(), ApiError> {
    let unknown = || ApiError::plain(ErrorCode::UnknownTopicOrPartition);
    let id = *context.image.names.get(&new.name).ok_or_else(unknown)?;
    if CoordinatorKind::ALL.iter().any(|kind| kind.topic() == new.name) {
        // Existing keys would map to different partitions, and their state would not be found.
        let reason = format!(
            "Cannot add partitions to internal topic {}, because the partition count determines where each key \
             is stored.",
            new.name
        );
        return Err(ApiError::new(ErrorCode::InvalidPartitions, reason));
    }
    let topic = context.image.topics[&id].clone();
    let additional = additional_partitions(&topic, new)?;
    budget.reserve(context, &new.name, additional)?;
    // The replicas that a reassignment is removing do not count.
    let replication_factor = topic.partitions[0].replicas.len() - topic.partitions[0].removing.len();
    let replicas = match &new.assignments {
        Some(assignments) => {
            if assignments.len() != additional {
                let reason = format!(
                    "Attempted to add {additional} additional partition(s), but only {} assignment(s) were specified.",
                    assignments.len()
                );
                return Err(ApiError::new(ErrorCode::InvalidReplicaAssignment, reason));
            }
            for replicas in assignments {
                placement::check_assignment(context, replicas, Some(replication_factor))?;
            }
            assignments.clone()
        }
        None => placement::place(context, &topic.partitions, additional, replication_factor)?,
    };
    if !validate_only {
        push_partitions(context, id, topic.partitions.len(), replicas);
        if new.assignments.is_some() {
            elections::pin(context, id, (topic.partitions.len() as i32..new.count).collect());
        }
    }
    Ok(())
}

fn additional_partitions(topic: &Topic, new: &NewPartitions) -> Result<usize, ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidPartitions, reason));
    let current = topic.partitions.len();
    let count = usize::try_from(new.count).unwrap_or(0);
    if count == current {
        return invalid(format!("Topic already has {current} partition(s)."));
    }
    if count < current {
        let (name, requested) = (&new.name, new.count);
        return invalid(format!(
            "The topic {name} currently has {current} partition(s); {requested} would not be an increase."
        ));
    }
    Ok(count - current)
}
