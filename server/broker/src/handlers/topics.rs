//! Handlers for CreateTopics, DeleteTopics and CreatePartitions.
//!
//! The handlers apply ACLs and quotas; the controller validates the changes. A response is sent once the change is
//! durable and applied on every core.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_control::controller::topics::{MAX_PARTITIONS_PER_REQUEST, check_name};
use engine_control::controller::{
    ConfigEntry, ControllerReply, ControllerRequest, CreatedTopic, DeletedTopic, NewPartitions, NewTopic, TopicName,
    topic_defaults,
};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::create_partitions::{
    CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreatePartitionsTopicResult,
};
use wire::protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use wire::protocol::messages::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use wire::protocol::{ApiError, ErrorCode, Str, Uuid};

use super::check_timeout;
use crate::broker::Broker;
use crate::handlers::access::{allows, authorize, is_subject_to_acls};
use crate::handlers::changes;
use crate::limits::{CHANGE_ELEMENT_BYTES, ELEMENT_BYTES};
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::charge;

/// The memory for the records that create one partition, and for their copies, in bytes.
const NEW_PARTITION_BYTES: usize = 1 << 10;

/// Returns the working memory for a request that creates `partitions` partitions, in bytes.
pub(super) fn creation_bytes(partitions: usize) -> usize {
    partitions.min(MAX_PARTITIONS_PER_REQUEST) * NEW_PARTITION_BYTES
}

/// Handles CreateTopics: submits the authorized topics to the controller.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CreateTopicsRequest<'_> = context.decode()?;
    let quota = MutationQuota { context, strict: context.version >= 6 };
    let may_create_all = allows(broker, context, Operation::Create, Resource::Cluster);
    let (mut rejected, mut topics, mut charged) = (Vec::new(), Vec::new(), BTreeMap::new());
    let yield_budget = YieldBudget::new(broker.io());
    let default = broker.image().broker_values(broker.settings()).number("num.partitions");
    let defaults = topic_defaults(&broker.image(), broker.settings());
    charge(broker, context, create_topics_bytes(&request, default, &defaults))?;
    for topic in request.topics.iter().map(new_topic) {
        yield_budget.spend(1).await;
        let wanted = usize::try_from(topic.requested_partitions(default)).unwrap_or(0);
        let partitions = if is_creatable(broker, &topic.name) { wanted } else { 0 };
        let allowed = match may_create_all {
            true => Ok(()),
            false => authorize(broker, context, Operation::Create, Resource::Topic(&topic.name)),
        };
        let allowed = allowed.map_err(|error| ApiError::new(error, "Authorization failed."));
        match allowed.and_then(|()| quota.admit(request.timeout_ms, partitions)) {
            Ok(()) => {
                *charged.entry(topic.name.clone()).or_insert(0) += partitions;
                topics.push(topic);
            }
            Err(reason) => rejected.push(CreatedTopic { name: topic.name, result: Err(reason) }),
        }
    }
    let controller_request = ControllerRequest::CreateTopics { topics, validate_only: request.validate_only };
    let Some(ControllerReply::CreateTopics(mut created)) = changes::submit(broker, context, controller_request).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let failed = created.iter().filter(|topic| topic.result.is_err());
    quota.settle(failed.filter_map(|topic| charged.remove(&topic.name)));
    created.extend(rejected);
    let may_see_configs = |name: &str| allows(broker, context, Operation::DescribeConfigs, Resource::Topic(name));
    let topics = yield_budget.map(&created, |created| match &created.result {
        Ok(state) if !may_see_configs(&created.name) => CreatableTopicResult {
            name: Str::Borrowed(&created.name),
            topic_id: state.id,
            error_message: None,
            topic_config_error_code: ErrorCode::TopicAuthorizationFailed.code(),
            configs: Some(Vec::new()),
            ..Default::default()
        },
        Ok(state) => CreatableTopicResult {
            name: Str::Borrowed(&created.name),
            topic_id: state.id,
            error_message: None,
            num_partitions: state.partitions,
            replication_factor: state.replication_factor,
            configs: Some(defaults.iter().map(|default| created_config(&state.configs, default)).collect()),
            ..Default::default()
        },
        Err(rejected) => CreatableTopicResult {
            name: Str::Borrowed(&created.name),
            error_code: rejected.error.code(),
            error_message: message(rejected),
            configs: Some(Vec::new()),
            ..Default::default()
        },
    });
    context.respond(&CreateTopicsResponse { topics: topics.await, ..Default::default() })
}

/// Returns the working memory for the new partitions of `request`, and for listing all configs of each new topic.
fn create_topics_bytes(request: &CreateTopicsRequest<'_>, default_partitions: i64, defaults: &[ConfigEntry]) -> usize {
    let partitions = request.topics.iter().map(|topic| match topic.assignments.len() {
        0 => usize::try_from(topic.num_partitions).unwrap_or(default_partitions.max(1) as usize),
        assigned => assigned,
    });
    let entry_bytes = |entry: &ConfigEntry| {
        size_of::<CreatableTopicConfigs<'_>>() + 2 * (entry.name.len() + entry.value.as_ref().map_or(0, String::len))
    };
    let list_bytes: usize = defaults.iter().map(entry_bytes).sum();
    let created = request.topics.len().min(MAX_PARTITIONS_PER_REQUEST);
    // Each topic is an array element, and uses at most `ELEMENT_BYTES` of the estimate for that.
    let unused = request.topics.len() * (CHANGE_ELEMENT_BYTES - ELEMENT_BYTES);
    (creation_bytes(partitions.sum()) + created * list_bytes).saturating_sub(unused)
}

/// Returns true if the topic name is valid and unused. Only such topics are charged to the controller mutation quota,
/// because the controller is certain to reject the others.
fn is_creatable(broker: &Broker, name: &str) -> bool {
    broker.image().topic(name).is_none() && check_name(name).is_ok()
}

/// Applies the controller mutation quota (KIP-599) to one request. The quota counts the partitions created or deleted,
/// even with `validate_only`.
///
/// `strict` is set if the client understands THROTTLING_QUOTA_EXCEEDED, which it then gets when over its quota. An
/// older client's request is carried out, and the client is throttled afterwards.
pub(super) struct MutationQuota<'c> {
    pub(super) context: &'c RequestContext,
    pub(super) strict: bool,
}

impl MutationQuota<'_> {
    /// Charges the creation or deletion of `partitions` partitions to the client's controller mutation quota. Fails
    /// without charging in either of these cases:
    /// - `timeout_ms` is not positive.
    /// - The client is already over its quota and `self.strict` is set. It is then throttled and gets
    ///   THROTTLING_QUOTA_EXCEEDED.
    fn admit(&self, timeout_ms: i32, partitions: usize) -> Result<(), ApiError> {
        check_timeout(timeout_ms).map_err(ApiError::plain)?;
        if self.try_charge(partitions) {
            return Ok(());
        }
        self.context.throttle(self.context.quotas.mutation_throttle(&self.context.client, self.context.client_id()));
        Err(ApiError::plain(ErrorCode::ThrottlingQuotaExceeded))
    }

    /// Charges `partitions` to the client's controller mutation quota and returns true. If `self.strict` is set and the
    /// client is already over its quota, charges nothing and returns false.
    pub(super) fn try_charge(&self, partitions: usize) -> bool {
        partitions == 0
            || self.context.quotas.charge_mutations(
                &self.context.client,
                self.context.client_id(),
                partitions,
                self.strict,
            )
    }

    /// Settles the client's controller mutation quota at the end of a request, by refunding the charges for failed
    /// topic changes. `partitions` yields the partition count of each failed change.
    ///
    /// Older clients do not understand THROTTLING_QUOTA_EXCEEDED, so the quota never rejects their requests. If such a
    /// client is over its quota, it is throttled here instead.
    pub(super) fn settle(&self, partitions: impl Iterator<Item = usize>) {
        let (client, client_id) = (&self.context.client, self.context.client_id());
        let partitions: usize = partitions.sum();
        if partitions > 0 {
            self.context.quotas.refund_mutations(client, client_id, partitions);
        }
        if !self.strict {
            self.context.throttle(self.context.quotas.mutation_throttle(client, client_id));
        }
    }
}

fn new_topic(topic: &CreatableTopic<'_>) -> NewTopic {
    NewTopic {
        name: topic.name.to_string(),
        partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic
            .assignments
            .iter()
            .map(|assigned| (assigned.partition_index, assigned.broker_ids.clone()))
            .collect(),
        configs: topic
            .configs
            .iter()
            .map(|config| (config.name.to_string(), config.value.as_deref().map(str::to_owned)))
            .collect(),
    }
}

fn created_config<'e>(own: &'e [ConfigEntry], default: &'e ConfigEntry) -> CreatableTopicConfigs<'e> {
    let entry = own.iter().find(|entry| entry.name == default.name).unwrap_or(default);
    CreatableTopicConfigs {
        name: Str::Borrowed(&entry.name),
        value: entry.value.as_deref().map(Str::Borrowed),
        read_only: entry.read_only,
        config_source: entry.source.code(),
        is_sensitive: entry.is_sensitive,
    }
}

fn message(rejected: &ApiError) -> Option<Str<'_>> {
    rejected.message.as_deref().map(Str::Borrowed)
}

/// Handles DeleteTopics: deletes topics by name or, from version 6, by id.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DeleteTopicsRequest<'_> = context.decode()?;
    let by_name =
        request.topic_names.iter().map(|name| TopicName { name: Some(name.to_string()), ..Default::default() });
    let by_either = request
        .topics
        .iter()
        .map(|topic| TopicName { name: topic.name.as_deref().map(str::to_owned), id: topic.topic_id });
    let quota = MutationQuota { context, strict: context.version >= 5 };
    let (mut rejected, mut topics, mut charged) = (Vec::new(), Vec::new(), Vec::new());
    let yield_budget = YieldBudget::new(broker.io());
    for topic in by_name.chain(by_either) {
        yield_budget.spend(1).await;
        match authorize_delete(broker, context, &topic) {
            Err(deleted) => rejected.push(deleted),
            Ok(partitions) => match quota.admit(request.timeout_ms, partitions) {
                Err(reason) => rejected.push(DeletedTopic { name: topic.name, id: topic.id, result: Err(reason) }),
                Ok(()) => {
                    topics.push(topic);
                    charged.push(partitions);
                }
            },
        }
    }
    let controller_request = ControllerRequest::DeleteTopics(topics);
    let Some(ControllerReply::DeleteTopics(mut deleted)) = changes::submit(broker, context, controller_request).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let failed = deleted.iter().zip(charged).filter(|(deleted, _)| deleted.result.is_err());
    quota.settle(failed.map(|(_, partitions)| partitions));
    deleted.extend(rejected);
    let responses = deleted.iter().map(|deleted| {
        let rejected = deleted.result.as_ref().err();
        DeletableTopicResult {
            name: deleted.name.as_deref().map(Str::Borrowed),
            topic_id: deleted.id,
            error_code: rejected.map_or(ErrorCode::None, |rejected| rejected.error).code(),
            error_message: rejected.and_then(message),
        }
    });
    context.respond(&DeleteTopicsResponse { responses: responses.collect(), ..Default::default() })
}

/// Authorizes deleting `topic` and returns its partition count. A denial reveals the topic's name or id only if the
/// client supplied it or may describe the topic.
fn authorize_delete(broker: &Broker, context: &RequestContext, topic: &TopicName) -> Result<usize, DeletedTopic> {
    let image = broker.image();
    let found = match &topic.name {
        Some(name) => image.topic(name),
        None => image.topics.get(&topic.id),
    };
    let name = topic.name.as_deref().or(found.map(|found| found.name.as_str()));
    // Do not forward an unknown id: the controller may know it, and does not check ACLs.
    if name.is_none() && !topic.id.is_zero() && is_subject_to_acls(broker, context) {
        return Err(DeletedTopic { name: None, id: topic.id, result: Err(ApiError::plain(ErrorCode::UnknownTopicId)) });
    }
    let allowed = |operation| name.map_or(Ok(()), |name| authorize(broker, context, operation, Resource::Topic(name)));
    let rejected = |error, name: Option<&str>, id| {
        let result = Err(ApiError::new(error, denial_message(error)));
        DeletedTopic { name: name.map(str::to_owned), id, result }
    };
    allowed(Operation::Describe).map_err(|error| rejected(error, topic.name.as_deref(), topic.id))?;
    allowed(Operation::Delete).map_err(|error| rejected(error, name, found.map_or(Uuid::ZERO, |found| found.id)))?;
    Ok(found.map_or(0, |found| found.partitions.len()))
}

/// Handles CreatePartitions: increases the partition count of topics.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create_partitions(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CreatePartitionsRequest<'_> = context.decode()?;
    let quota = MutationQuota { context, strict: context.version >= 3 };
    let (mut rejected, mut topics, mut charged) = (Vec::new(), Vec::new(), BTreeMap::new());
    let yield_budget = YieldBudget::new(broker.io());
    let added = yield_budget.map(&request.topics, |topic| added_partitions(broker, topic)).await;
    charge(broker, context, creation_bytes(added.iter().sum()))?;
    for (topic, partitions) in request.topics.iter().zip(added) {
        yield_budget.spend(1).await;
        let allowed = authorize(broker, context, Operation::Alter, Resource::Topic(&topic.name));
        let allowed = allowed.map_err(|error| ApiError::new(error, denial_message(error)));
        match allowed.and_then(|()| quota.admit(request.timeout_ms, partitions)) {
            Ok(()) => {
                *charged.entry(topic.name.to_string()).or_insert(0) += partitions;
                topics.push(new_partitions(topic));
            }
            Err(reason) => rejected.push((topic.name.to_string(), Err(reason))),
        }
    }
    let controller_request = ControllerRequest::CreatePartitions { topics, validate_only: request.validate_only };
    let Some(ControllerReply::CreatePartitions(mut results)) =
        changes::submit(broker, context, controller_request).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let failed = results.iter().filter(|(_, result)| result.is_err());
    quota.settle(failed.filter_map(|(name, _)| charged.remove(name)));
    results.extend(rejected);
    let results = results.iter().map(|(name, result)| {
        let rejected = result.as_ref().err();
        CreatePartitionsTopicResult {
            name: Str::Borrowed(name),
            error_code: rejected.map_or(ErrorCode::None, |rejected| rejected.error).code(),
            error_message: rejected.and_then(message),
        }
    });
    context.respond(&CreatePartitionsResponse { results: results.collect(), ..Default::default() })
}

fn new_partitions(topic: &CreatePartitionsTopic<'_>) -> NewPartitions {
    let assigned = |all: &Vec<CreatePartitionsAssignment>| all.iter().map(|one| one.broker_ids.clone()).collect();
    NewPartitions {
        name: topic.name.to_string(),
        count: topic.count,
        assignments: topic.assignments.as_ref().map(assigned),
    }
}

fn added_partitions(broker: &Broker, topic: &CreatePartitionsTopic<'_>) -> usize {
    let known = broker.image().topic(&topic.name).map_or(0, |known| known.partitions.len());
    usize::try_from(topic.count).unwrap_or(0).saturating_sub(known)
}
