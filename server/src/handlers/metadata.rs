//! Handlers for Metadata, DescribeCluster and DescribeTopicPartitions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::controller::request::NewTopic;
use engine::controller::{ControllerReply, ControllerRequest, topics as topic_rules};
use engine::coordinator::Kind;
use engine::io::Pace;
use engine::metadata::brokers::{Endpoint, EndpointType};
use engine::metadata::image::{MetadataImage, Topic};
use engine::metadata::is_internal;
use engine::metadata::partitions::{NO_LEADER, PartitionState};
use engine::node;
use engine::protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};
use engine::protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic, ResponseCursor,
};
use engine::protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use engine::protocol::{ErrorCode, Refusal, Str, Uuid};

use super::cluster::may;
use super::topics::Mutations;
use super::{outcome, route, turn_to_tell};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::{OPERATIONS_NOT_ASKED, allows, authorize, authorized_operations};
use crate::security::authorizer::{Operation, Resource};
use crate::security::changes;

/// First Metadata version that supports looking up topics by id.
const BY_ID: i16 = 12;

/// Partitions described per unit of [`Pace`] cost.
const PARTITIONS_PER_COST: usize = 8;

/// Handles Metadata: returns brokers, topics and partition leaders. Creates missing topics if both the request and the
/// broker config allow it.
///
/// # Errors
/// If the request is malformed, or this broker knows that its metadata is stale.
pub async fn metadata(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: MetadataRequest<'_> = call.decode()?;
    // Close the connection, because clients keep using any broker that responds at all.
    if broker.core.is_left_behind() {
        return Err(HangUp::LeftBehind);
    }
    broker.core.after_failover(crate::limits::METADATA_HOLD).await;
    let image = broker.image();
    let asked = request.topics.as_deref().filter(|topics| call.version > 0 || !topics.is_empty());
    let pace = Pace::new(broker.io());
    let mut turn = None;
    let mut topics: Vec<MetadataResponseTopic<'_>> = match asked {
        None => {
            turn = Some(turn_to_tell(broker).await);
            let mut topics = Vec::new();
            for topic in image.names.keys().filter_map(|name| image.topic(name)) {
                pace.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                if allows(broker, call, Operation::Describe, Resource::Topic(&topic.name)) {
                    topics.push(known_topic(&image, topic));
                }
            }
            topics
        }
        Some(asked) => {
            let made = match request.allow_auto_topic_creation && broker.limits.auto_create_topics {
                true => make_missing(broker, call, &image, asked).await,
                false => BTreeMap::new(),
            };
            let mut topics = Vec::new();
            // As in Kafka, a topic that is requested twice is returned once.
            let mut seen = BTreeSet::new();
            for asked in asked.iter().filter(|asked| seen.insert((asked.topic_id, asked.name.as_deref()))) {
                let topic = authorized_topic(broker, call, &image, asked, &made);
                pace.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                topics.push(topic);
            }
            topics
        }
    };
    for topic in &mut topics {
        pace.spend(1).await;
        let known = topic.name.as_deref().filter(|_| topic.error_code == ErrorCode::None.code());
        topic.topic_authorized_operations = match known {
            Some(name) if request.include_topic_authorized_operations => {
                authorized_operations(broker, call, Resource::Topic(name))
            }
            _ => OPERATIONS_NOT_ASKED,
        };
    }
    // Leadership may have moved while this broker is isolated. Report no leader, so that clients try another broker.
    if broker.core.is_isolated() {
        for partition in topics
            .iter_mut()
            .flat_map(|topic| &mut topic.partitions)
            .filter(|it| it.replica_nodes != [broker.node_id()])
        {
            (partition.error_code, partition.leader_id) = (ErrorCode::LeaderNotAvailable.code(), NO_LEADER);
        }
    }
    let brokers = Broker::reachable(&image, call.listener()).map(|(broker, endpoint)| MetadataResponseBroker {
        node_id: broker.id,
        host: Str::Borrowed(&endpoint.host),
        port: endpoint.port.into(),
        rack: broker.rack.as_deref().map(Str::Borrowed),
    });
    let cluster_authorized_operations = cluster_operations(broker, call, request.include_cluster_authorized_operations);
    let answer = call.answer(&MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(Str::Borrowed(&image.cluster_id)),
        controller_id: broker_to_ask(broker, call, &image),
        topics,
        cluster_authorized_operations,
        ..Default::default()
    });
    drop(turn);
    answer
}

/// Returns the `cluster_authorized_operations` field. It is empty if the client has no Describe permission on the
/// cluster.
fn cluster_operations(broker: &Broker, call: &Call, asked: bool) -> i32 {
    match asked {
        false => OPERATIONS_NOT_ASKED,
        true if allows(broker, call, Operation::Describe, Resource::Cluster) => {
            authorized_operations(broker, call, Resource::Cluster)
        }
        true => 0,
    }
}

/// Returns the metadata of a requested topic, or an authorization error. The error reveals neither the id for a name,
/// nor the name for an id, nor whether a named topic exists.
fn authorized_topic<'a>(
    broker: &Broker,
    call: &Call,
    image: &'a MetadataImage,
    asked: &'a MetadataRequestTopic<'a>,
    made: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic<'a> {
    let named_by_id = call.version >= BY_ID && !asked.topic_id.is_zero();
    let name = match named_by_id {
        true => image.topics.get(&asked.topic_id).map(|topic| topic.name.as_str()),
        false => asked.name.as_deref(),
    };
    match name.map(|name| authorize(broker, call, Operation::Describe, Resource::Topic(name))) {
        Some(Err(error)) => MetadataResponseTopic {
            error_code: error.code(),
            name: name.filter(|_| !named_by_id).map(Str::Borrowed),
            topic_id: if named_by_id { asked.topic_id } else { Uuid::ZERO },
            ..Default::default()
        },
        _ => asked_topic(image, asked, call.version, made),
    }
}

fn asked_topic<'a>(
    image: &'a MetadataImage,
    asked: &'a MetadataRequestTopic<'a>,
    version: i16,
    made: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic<'a> {
    let name = asked.name.as_deref();
    // The schema has topic ids from version 10, but Kafka only supports them from version 12.
    if version < BY_ID && (name.is_none() || !asked.topic_id.is_zero()) {
        let name = Some(Str::Borrowed(name.unwrap_or_default()));
        return MetadataResponseTopic {
            error_code: ErrorCode::InvalidRequest.code(),
            name,
            topic_id: asked.topic_id,
            ..Default::default()
        };
    }
    match route::find_topic(image, name.unwrap_or_default(), asked.topic_id) {
        Ok(topic) => known_topic(image, topic),
        Err(error) if !asked.topic_id.is_zero() => MetadataResponseTopic {
            error_code: error.code(),
            name: None,
            topic_id: asked.topic_id,
            ..Default::default()
        },
        Err(error) => {
            let name = name.unwrap_or_default();
            let invalid = topic_rules::check_name(name).is_err();
            let error =
                if invalid { ErrorCode::InvalidTopicException } else { made.get(name).copied().unwrap_or(error) };
            MetadataResponseTopic { error_code: error.code(), name: Some(Str::Borrowed(name)), ..Default::default() }
        }
    }
}

/// Auto-creates the missing topics that are requested by name, and returns the errors by topic. As in Kafka, this
/// response still reports UNKNOWN_TOPIC_OR_PARTITION for a new topic; the client sees it on retry.
async fn make_missing(
    broker: &Broker,
    call: &Call,
    image: &MetadataImage,
    asked: &[MetadataRequestTopic<'_>],
) -> BTreeMap<String, ErrorCode> {
    let missing = asked.iter().filter(|topic| topic.topic_id.is_zero()).filter_map(|topic| topic.name.as_deref());
    let missing = missing.filter(|name| image.topic(name).is_none() && topic_rules::check_name(name).is_ok());
    let shown = missing.filter(|name| allows(broker, call, Operation::Describe, Resource::Topic(name)));
    let may_create = |name: &&str| {
        allows(broker, call, Operation::Create, Resource::Cluster)
            || authorize(broker, call, Operation::Create, Resource::Topic(name)).is_ok()
    };
    let (mut names, denied): (BTreeSet<&str>, BTreeSet<&str>) = shown.partition(may_create);
    let denied = denied.into_iter().map(|name| (name.to_owned(), ErrorCode::TopicAuthorizationFailed));
    let denied: BTreeMap<String, ErrorCode> = denied.collect();
    // Internal topics need their own configs. With the defaults, they would lose coordinator state.
    for kind in Kind::ALL.into_iter().filter(|kind| names.remove(kind.topic())) {
        let Ok(_made) = node::coordinators::make_topic(&broker.core, kind).await else { return denied };
    }
    // Charge the client's controller mutation quota. Topics over the quota are not created.
    let quota = Mutations { call, strict: true };
    let partitions = usize::try_from(image.broker_values(broker.settings()).number("num.partitions")).unwrap_or(1);
    names.retain(|_| quota.count(partitions));
    if names.is_empty() {
        return denied;
    }
    let topic =
        |name: &str| NewTopic { name: name.to_owned(), partitions: -1, replication_factor: -1, ..Default::default() };
    let request =
        ControllerRequest::CreateTopics { topics: names.into_iter().map(topic).collect(), validate_only: false };
    let Some(ControllerReply::CreateTopics(created)) = changes::ask(broker, call, request).await else {
        return denied;
    };
    let refused = created.into_iter().filter_map(|created| Some((created.name, created.result.err()?.error)));
    let refused: Vec<_> = refused.collect();
    quota.settle(refused.iter().map(|_| partitions));
    refused.into_iter().filter(|(_, error)| *error != ErrorCode::TopicAlreadyExists).chain(denied).collect()
}

fn known_topic<'t>(image: &MetadataImage, topic: &'t Topic) -> MetadataResponseTopic<'t> {
    let partitions = topic.partitions.iter().zip(0..).map(|(state, partition_index)| {
        let Shown { error, leader, isr, offline, .. } = Shown::of(image, state);
        MetadataResponsePartition {
            error_code: error.code(),
            partition_index,
            leader_id: leader,
            leader_epoch: state.leader_epoch,
            replica_nodes: state.replicas.clone(),
            isr_nodes: isr,
            offline_replicas: offline,
        }
    });
    MetadataResponseTopic {
        name: Some(Str::Borrowed(&topic.name)),
        topic_id: topic.id,
        is_internal: is_internal(&topic.name),
        partitions: partitions.collect(),
        ..Default::default()
    }
}

/// A partition's state as Kafka would report it: a fenced broker is never the leader, and an ISR whose members are all
/// fenced appears as the ELR.
struct Shown {
    error: ErrorCode,
    leader: i32,
    isr: Vec<i32>,
    elr: Vec<i32>,
    offline: Vec<i32>,
}

impl Shown {
    fn of(image: &MetadataImage, state: &PartitionState) -> Shown {
        let offline: Vec<i32> = state.replicas.iter().copied().filter(|replica| image.is_fenced(*replica)).collect();
        let (isr, elr) = match state.isr.iter().all(|member| offline.contains(member)) {
            true => (Vec::new(), state.seats().collect()),
            false => (state.isr.clone(), state.elr.clone()),
        };
        match image.is_fenced(state.leader) {
            true => Shown { error: ErrorCode::LeaderNotAvailable, leader: NO_LEADER, isr, elr, offline },
            false => Shown { error: ErrorCode::None, leader: state.leader, isr, elr, offline },
        }
    }
}

/// Handles DescribeCluster: lists the brokers, or the controllers if the request arrived on a controller listener.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe_cluster(broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeClusterRequest = call.decode()?;
    let own = call.client.endpoint_type();
    let allowed = check_endpoint_type(own, request.endpoint_type, call.version).and_then(|()| match own {
        EndpointType::Broker => Ok(()),
        EndpointType::Controller => may(broker, call, Operation::Alter),
    });
    if allowed.is_err() {
        let (error_code, error_message) = outcome(&allowed);
        return call.answer(&DescribeClusterResponse { error_code, error_message, ..Default::default() });
    }
    let controller_id = if own == EndpointType::Broker {
        broker_to_ask(broker, call, &broker.image())
    } else {
        controller_to_ask(broker).await?
    };
    let image = broker.image();
    call.answer(&DescribeClusterResponse {
        endpoint_type: own as i8,
        cluster_id: Str::Borrowed(&image.cluster_id),
        controller_id,
        brokers: match own {
            EndpointType::Broker => shown_brokers(&image, call.listener(), request.include_fenced_brokers),
            EndpointType::Controller => shown_controllers(&image),
        },
        cluster_authorized_operations: cluster_operations(broker, call, request.include_cluster_authorized_operations),
        ..Default::default()
    })
}

fn check_endpoint_type(own: EndpointType, asked: i8, version: i16) -> Result<(), Refusal> {
    let mismatch = |is, wanted| {
        let why =
            format!("The request was sent to an endpoint of type {is}, but we wanted an endpoint of type {wanted}");
        Refusal::new(if version == 0 { ErrorCode::InvalidRequest } else { ErrorCode::MismatchedEndpointType }, why)
    };
    match own {
        _ if asked == own as i8 => Ok(()),
        EndpointType::Broker if asked == EndpointType::Controller as i8 => Err(mismatch("BROKER", "CONTROLLER")),
        EndpointType::Controller if asked == EndpointType::Broker as i8 => Err(mismatch("CONTROLLER", "BROKER")),
        _ => Err(Refusal::new(ErrorCode::UnsupportedEndpointType, "Unsupported endpoint type")),
    }
}

/// Returns the controller id to report on a broker listener. Any broker forwards admin requests, so this is the local
/// broker. If it is fenced, returns another broker, or -1 if there is none.
fn broker_to_ask(broker: &Broker, call: &Call, image: &MetadataImage) -> i32 {
    let other = || Broker::reachable(image, call.listener()).next().map_or(-1, |(other, _)| other.id);
    if image.is_fenced(broker.node_id()) { other() } else { broker.node_id() }
}

/// Returns the id of the active controller, or -1 if there is none. If that controller has no controller listener,
/// returns this node, which forwards requests.
async fn controller_to_ask(broker: &Broker) -> Result<i32, HangUp> {
    let Some(ControllerReply::DescribeQuorum(state)) = broker.core.controller(ControllerRequest::DescribeQuorum).await
    else {
        return Err(HangUp::Stopping);
    };
    let is_reached = |id: i32| shown_controllers(&broker.image()).iter().any(|shown| shown.broker_id == id);
    Ok(state.ok().flatten().map_or(-1, |state| if is_reached(state.leader) { state.leader } else { broker.node_id() }))
}

fn shown_node(broker_id: i32, endpoint: &Endpoint) -> DescribeClusterBroker<'_> {
    DescribeClusterBroker {
        broker_id,
        host: Str::Borrowed(&endpoint.host),
        port: endpoint.port.into(),
        rack: None,
        is_fenced: false,
    }
}

fn shown_brokers<'i>(image: &'i MetadataImage, listener: &str, with_fenced: bool) -> Vec<DescribeClusterBroker<'i>> {
    let brokers = image.brokers.values().filter(|known| with_fenced || !image.is_fenced(known.id));
    let shown = brokers.filter_map(|known| {
        let (rack, is_fenced) = (known.rack.as_deref().map(Str::Borrowed), image.is_fenced(known.id));
        Some(DescribeClusterBroker {
            rack,
            is_fenced,
            ..shown_node(known.id, Broker::last_endpoint(image, known.id, listener)?)
        })
    });
    shown.collect()
}

fn shown_controllers(image: &MetadataImage) -> Vec<DescribeClusterBroker<'_>> {
    image
        .profiles
        .iter()
        .filter_map(|(id, profile)| Some(shown_node(*id, profile.controller_endpoint.as_ref()?)))
        .collect()
}

/// Handles DescribeTopicPartitions: returns one page of topics and partitions.
///
/// # Errors
/// If the request is malformed.
pub async fn describe_topic_partitions(broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeTopicPartitionsRequest<'_> = call.decode()?;
    let image = broker.image();
    let mut page = Page { broker, call, left: 0, topics: Vec::new(), next: None };
    let is_named = |name: &str| request.topics.is_empty() || request.topics.iter().any(|topic| *topic.name == *name);
    if request.cursor.as_ref().is_some_and(|cursor| cursor.partition_index < 0 || !is_named(&cursor.topic_name)) {
        request.topics.iter().for_each(|topic| page.add_refused(&topic.name, ErrorCode::InvalidRequest));
        return call.answer(&DescribeTopicPartitionsResponse { topics: page.topics, ..Default::default() });
    }
    let start = request.cursor.as_ref().map(|cursor| (&*cursor.topic_name, cursor.partition_index));
    let first = start.map_or("", |(name, _)| name);
    let asked: BTreeSet<&str> = request.topics.iter().map(|topic| &*topic.name).collect();
    // When listing all topics, unauthorized ones are silently skipped.
    let all = image.names.range(first.to_owned()..).map(|(name, _)| name.as_str()).take_while(|_| asked.is_empty());
    let (mut names, pace) = (asked.range(first..).copied().chain(all), Pace::new(broker.io()));
    page.left = usize::try_from(request.response_partition_limit)
        .unwrap_or(0)
        .clamp(1, broker.limits.described_partitions.max(1));
    while page.next.is_none()
        && let Some(name) = names.next()
    {
        pace.spend(1).await;
        if asked.is_empty() && !allows(broker, call, Operation::Describe, Resource::Topic(name)) {
            continue;
        }
        let from = start.filter(|(at, _)| *at == name).map_or(0, |(_, partition)| partition);
        page.add(&image, name, from);
    }
    call.answer(&DescribeTopicPartitionsResponse { topics: page.topics, next_cursor: page.next, ..Default::default() })
}

/// Builds one page of a DescribeTopicPartitions response.
struct Page<'a> {
    broker: &'a Broker,
    call: &'a Call,
    left: usize,
    topics: Vec<DescribeTopicPartitionsResponseTopic<'a>>,
    next: Option<ResponseCursor<'a>>,
}

impl<'a> Page<'a> {
    /// Adds the topic's partitions, starting at index `from`. Sets the next cursor if the page fills up.
    fn add(&mut self, image: &'a MetadataImage, name: &'a str, from: i32) {
        if let Err(error) = authorize(self.broker, self.call, Operation::Describe, Resource::Topic(name)) {
            return self.add_refused(name, error);
        }
        let from = usize::try_from(from).unwrap_or(0);
        let topic = image.topic(name).filter(|topic| from == 0 || from < topic.partitions.len());
        let Some(topic) = topic else { return self.add_unknown(name) };
        if self.left == 0 {
            self.next = Some(ResponseCursor { topic_name: Str::Borrowed(name), partition_index: from as i32 });
            return;
        }
        let rest = topic.partitions.iter().zip(0..).skip(from);
        let partitions: Vec<_> =
            rest.take(self.left).map(|(state, index)| described_partition(image, state, index)).collect();
        self.left -= partitions.len();
        let end = from + partitions.len();
        if end < topic.partitions.len() {
            self.next = Some(ResponseCursor { topic_name: Str::Borrowed(name), partition_index: end as i32 });
        }
        self.topics.push(DescribeTopicPartitionsResponseTopic {
            name: Some(Str::Borrowed(name)),
            topic_id: topic.id,
            is_internal: is_internal(name),
            partitions,
            topic_authorized_operations: authorized_operations(self.broker, self.call, Resource::Topic(name)),
            ..Default::default()
        });
    }

    fn add_unknown(&mut self, name: &'a str) {
        let invalid = topic_rules::check_name(name).is_err();
        let error = if invalid { ErrorCode::InvalidTopicException } else { ErrorCode::UnknownTopicOrPartition };
        self.add_refused(name, error);
    }

    fn add_refused(&mut self, name: &'a str, error: ErrorCode) {
        self.topics.push(DescribeTopicPartitionsResponseTopic {
            error_code: error.code(),
            name: Some(Str::Borrowed(name)),
            topic_id: Uuid::ZERO,
            ..Default::default()
        });
    }
}

fn described_partition(
    image: &MetadataImage,
    state: &PartitionState,
    partition_index: i32,
) -> DescribeTopicPartitionsResponsePartition {
    // Unlike Metadata, this API reports no error for a partition without a leader.
    let Shown { leader, isr, elr, offline, .. } = Shown::of(image, state);
    DescribeTopicPartitionsResponsePartition {
        error_code: ErrorCode::None.code(),
        partition_index,
        leader_id: leader,
        leader_epoch: state.leader_epoch,
        replica_nodes: state.replicas.clone(),
        isr_nodes: isr,
        eligible_leader_replicas: Some(elr),
        last_known_elr: Some([state.last_known_leader].into_iter().filter(|id| *id != NO_LEADER).collect()),
        offline_replicas: offline,
    }
}
