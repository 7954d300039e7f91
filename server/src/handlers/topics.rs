//! Handlers for CreateTopics, DeleteTopics and CreatePartitions.
//!
//! The handlers apply ACLs and quotas; the controller validates the changes. A response is sent once the change is
//! durable and applied on every core.

use std::collections::BTreeMap;
use std::rc::Rc;

use engine::controller::topics::check_name;
use engine::controller::{
    ConfigEntry, ControllerReply, ControllerRequest, CreatedTopic, DeletedTopic, NewPartitions, NewTopic, TopicName,
    topic_defaults,
};
use engine::io::Pace;
use engine::protocol::messages::create_partitions::{
    CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreatePartitionsTopicResult,
};
use engine::protocol::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use engine::protocol::messages::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse};
use engine::protocol::{ErrorCode, Refusal, Str, Uuid};

use super::{in_time, turn_to_tell};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::{allows, authorize, is_held_by_acls};
use crate::security::authorizer::{Operation, Resource, sentence};
use crate::security::changes;

/// A CreateTopics request with more topics than this needs a response permit.
const FEW_TOPICS: usize = 10;

/// Handles CreateTopics: submits the authorized topics to the controller.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: CreateTopicsRequest<'_> = call.decode()?;
    let quota = Mutations { call, strict: call.version >= 6 };
    let may_create_all = allows(broker, call, Operation::Create, Resource::Cluster);
    let (mut refused, mut topics, mut counted) = (Vec::new(), Vec::new(), BTreeMap::new());
    let pace = Pace::new(broker.io());
    let default = broker.image().broker_values(broker.settings()).number("num.partitions");
    for topic in request.topics.iter().map(new_topic) {
        pace.spend(1).await;
        let wanted = usize::try_from(topic.wanted_partitions(default)).unwrap_or(0);
        let partitions = if may_be_made(broker, &topic.name) { wanted } else { 0 };
        let allowed = match may_create_all {
            true => Ok(()),
            false => authorize(broker, call, Operation::Create, Resource::Topic(&topic.name)),
        };
        let allowed = allowed.map_err(|error| Refusal::new(error, "Authorization failed."));
        match allowed.and_then(|()| quota.take(request.timeout_ms, partitions)) {
            Ok(()) => {
                *counted.entry(topic.name.clone()).or_insert(0) += partitions;
                topics.push(topic);
            }
            Err(why) => refused.push(CreatedTopic { name: topic.name, result: Err(why) }),
        }
    }
    // The response lists every config of every topic, so it can be large.
    let _turn = if topics.len() > FEW_TOPICS { Some(turn_to_tell(broker).await) } else { None };
    let asked = ControllerRequest::CreateTopics { topics, validate_only: request.validate_only };
    let Some(ControllerReply::CreateTopics(mut created)) = changes::ask(broker, call, asked).await else {
        return Err(HangUp::Stopping);
    };
    let failed = created.iter().filter(|topic| topic.result.is_err());
    quota.settle(failed.filter_map(|topic| counted.remove(&topic.name)));
    created.extend(refused);
    let may_see_configs = |name: &str| allows(broker, call, Operation::DescribeConfigs, Resource::Topic(name));
    let defaults = topic_defaults(&broker.image(), broker.settings());
    let topics = created.iter().map(|created| match &created.result {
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
        Err(refused) => CreatableTopicResult {
            name: Str::Borrowed(&created.name),
            error_code: refused.error.code(),
            error_message: message(refused),
            configs: Some(Vec::new()),
            ..Default::default()
        },
    });
    call.answer(&CreateTopicsResponse { topics: topics.collect(), ..Default::default() })
}

/// Returns true if `name` is valid and unused. Topics that the controller is certain to reject are never charged to the
/// quota, not even briefly.
fn may_be_made(broker: &Broker, name: &str) -> bool {
    broker.image().topic(name).is_none() && check_name(name).is_ok()
}

/// Charges the partitions that a request creates or deletes to the controller mutation quota (KIP-599), even for
/// `validate_only`.
///
/// With `strict`, a client over its quota gets THROTTLING_QUOTA_EXCEEDED. Older clients do not know that error and are
/// only throttled afterwards.
pub(super) struct Mutations<'c> {
    pub(super) call: &'c Call,
    pub(super) strict: bool,
}

impl Mutations<'_> {
    /// Checks the request timeout and charges `partitions`. In strict mode, rejects and throttles the client if earlier
    /// charges have used up its quota.
    fn take(&self, timeout_ms: i32, partitions: usize) -> Result<(), Refusal> {
        in_time(timeout_ms).map_err(Refusal::plain)?;
        if self.count(partitions) {
            return Ok(());
        }
        self.call.throttle(self.call.quotas.mutation_throttle(&self.call.client, self.call.client_id()));
        Err(Refusal::plain(ErrorCode::ThrottlingQuotaExceeded))
    }

    /// Charges `partitions`. Returns false if the mode is strict and the client is already over its quota.
    pub(super) fn count(&self, partitions: usize) -> bool {
        partitions == 0 || self.call.quotas.mutate(&self.call.client, self.call.client_id(), partitions, self.strict)
    }

    /// Refunds the charges for changes that failed. In non-strict mode, also applies the resulting throttle time.
    pub(super) fn settle(&self, partitions: impl Iterator<Item = usize>) {
        let (client, client_id) = (&self.call.client, self.call.client_id());
        let partitions: usize = partitions.sum();
        if partitions > 0 {
            self.call.quotas.unmutate(client, client_id, partitions);
        }
        if !self.strict {
            self.call.throttle(self.call.quotas.mutation_throttle(client, client_id));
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

fn message(refused: &Refusal) -> Option<Str<'_>> {
    refused.message.as_deref().map(Str::Borrowed)
}

/// Handles DeleteTopics: deletes topics by name or, from version 6, by id.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn delete(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: DeleteTopicsRequest<'_> = call.decode()?;
    let by_name =
        request.topic_names.iter().map(|name| TopicName { name: Some(name.to_string()), ..Default::default() });
    let by_either = request
        .topics
        .iter()
        .map(|topic| TopicName { name: topic.name.as_deref().map(str::to_owned), id: topic.topic_id });
    let quota = Mutations { call, strict: call.version >= 5 };
    let (mut refused, mut topics, mut counted) = (Vec::new(), Vec::new(), Vec::new());
    let pace = Pace::new(broker.io());
    for topic in by_name.chain(by_either) {
        pace.spend(1).await;
        match may_delete(broker, call, &topic) {
            Err(deleted) => refused.push(deleted),
            Ok(partitions) => match quota.take(request.timeout_ms, partitions) {
                Err(why) => refused.push(DeletedTopic { name: topic.name, id: topic.id, result: Err(why) }),
                Ok(()) => {
                    topics.push(topic);
                    counted.push(partitions);
                }
            },
        }
    }
    let asked = ControllerRequest::DeleteTopics(topics);
    let Some(ControllerReply::DeleteTopics(mut deleted)) = changes::ask(broker, call, asked).await else {
        return Err(HangUp::Stopping);
    };
    let failed = deleted.iter().zip(counted).filter(|(deleted, _)| deleted.result.is_err());
    quota.settle(failed.map(|(_, partitions)| partitions));
    deleted.extend(refused);
    let responses = deleted.iter().map(|deleted| {
        let refused = deleted.result.as_ref().err();
        DeletableTopicResult {
            name: deleted.name.as_deref().map(Str::Borrowed),
            topic_id: deleted.id,
            error_code: refused.map_or(ErrorCode::None, |refused| refused.error).code(),
            error_message: refused.and_then(message),
        }
    });
    call.answer(&DeleteTopicsResponse { responses: responses.collect(), ..Default::default() })
}

/// Authorizes deleting `topic` and returns its partition count. A denial reveals the topic's name or id only if the
/// client supplied it or may describe the topic.
fn may_delete(broker: &Broker, call: &Call, topic: &TopicName) -> Result<usize, DeletedTopic> {
    let image = broker.image();
    let found = match &topic.name {
        Some(name) => image.topic(name),
        None => image.topics.get(&topic.id),
    };
    let name = topic.name.as_deref().or(found.map(|found| found.name.as_str()));
    // Do not forward an unknown id: the controller may know it, and does not check ACLs.
    if name.is_none() && !topic.id.is_zero() && is_held_by_acls(broker, call) {
        return Err(DeletedTopic { name: None, id: topic.id, result: Err(Refusal::plain(ErrorCode::UnknownTopicId)) });
    }
    let allowed = |operation| name.map_or(Ok(()), |name| authorize(broker, call, operation, Resource::Topic(name)));
    let refused = |error, name: Option<&str>, id| {
        let result = Err(Refusal::new(error, sentence(error)));
        DeletedTopic { name: name.map(str::to_owned), id, result }
    };
    allowed(Operation::Describe).map_err(|error| refused(error, topic.name.as_deref(), topic.id))?;
    allowed(Operation::Delete).map_err(|error| refused(error, name, found.map_or(Uuid::ZERO, |found| found.id)))?;
    Ok(found.map_or(0, |found| found.partitions.len()))
}

/// Handles CreatePartitions: increases the partition count of topics.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn create_partitions(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: CreatePartitionsRequest<'_> = call.decode()?;
    let quota = Mutations { call, strict: call.version >= 3 };
    let (mut refused, mut topics, mut counted) = (Vec::new(), Vec::new(), BTreeMap::new());
    let pace = Pace::new(broker.io());
    for topic in &request.topics {
        pace.spend(1).await;
        let allowed = authorize(broker, call, Operation::Alter, Resource::Topic(&topic.name));
        let partitions = added_partitions(broker, topic);
        let allowed = allowed.map_err(|error| Refusal::new(error, sentence(error)));
        match allowed.and_then(|()| quota.take(request.timeout_ms, partitions)) {
            Ok(()) => {
                *counted.entry(topic.name.to_string()).or_insert(0) += partitions;
                topics.push(new_partitions(topic));
            }
            Err(why) => refused.push((topic.name.to_string(), Err(why))),
        }
    }
    let asked = ControllerRequest::CreatePartitions { topics, validate_only: request.validate_only };
    let Some(ControllerReply::CreatePartitions(mut results)) = changes::ask(broker, call, asked).await else {
        return Err(HangUp::Stopping);
    };
    let failed = results.iter().filter(|(_, result)| result.is_err());
    quota.settle(failed.filter_map(|(name, _)| counted.remove(name)));
    results.extend(refused);
    let results = results.iter().map(|(name, result)| {
        let refused = result.as_ref().err();
        CreatePartitionsTopicResult {
            name: Str::Borrowed(name),
            error_code: refused.map_or(ErrorCode::None, |refused| refused.error).code(),
            error_message: refused.and_then(message),
        }
    });
    call.answer(&CreatePartitionsResponse { results: results.collect(), ..Default::default() })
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
