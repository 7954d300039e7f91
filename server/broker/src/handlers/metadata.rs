//! Handlers for Metadata, DescribeCluster and DescribeTopicPartitions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::node::Contact;
use engine_control::controller::request::NewTopic;
use engine_control::controller::{ControllerReply, ControllerRequest, topics as topic_rules};
use engine_coordinator::CoordinatorKind;
use engine_metadata::brokers::{Endpoint, EndpointType};
use engine_metadata::configs::topic_policy::TopicRules;
use engine_metadata::image::{MetadataImage, Topic};
use engine_metadata::is_internal;
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};
use wire::protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic, ResponseCursor,
};
use wire::protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use wire::protocol::{ApiError, ErrorCode, Str, Uuid};

use super::cluster::authorize_cluster;
use super::topics::{MutationQuota, creation_bytes};
use super::{error_fields, route};
use crate::broker::Broker;
use crate::handlers::access::{AUTHORIZED_OPERATIONS_OMITTED, allows, authorize, authorized_operations};
use crate::handlers::changes;
use crate::limits::ELEMENT_BYTES;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource};
use crate::working_memory::charge;

/// First Metadata version that supports looking up topics by id.
const TOPIC_ID_VERSION: i16 = 12;

/// Number of described partitions that count as one unit of work. A long loop reports its work to a [`YieldBudget`],
/// which decides when to yield to other tasks.
const PARTITIONS_PER_COST: usize = 8;

/// The memory for describing a partition, before and after the response is encoded, and the same for each replica.
const PARTITION_BYTES: usize = 160;
const REPLICA_BYTES: usize = 32;

/// Handles Metadata: returns brokers, topics and partition leaders. Creates missing topics if both the request and the
/// broker config allow it.
///
/// # Errors
/// If the request is malformed, or this broker knows that its metadata is stale.
pub async fn metadata(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: MetadataRequest<'_> = context.decode()?;
    broker.core.wait_for_announced_image().await;
    let contact = broker.core.wait_for_failover(crate::limits::METADATA_FAILOVER_WAIT).await;
    // Close the connection, because clients keep using any broker that responds at all.
    if contact == Contact::Stale {
        return Err(ConnectionError::StaleMetadata);
    }
    let image = broker.image();
    let requested = request.topics.as_deref().filter(|topics| context.version > 0 || !topics.is_empty());
    let yield_budget = YieldBudget::new(broker.io());
    let mut topics: Vec<MetadataResponseTopic<'_>> = match requested {
        None => {
            let mut topics = Vec::new();
            for topic in image.names.keys().filter_map(|name| image.topic(name)) {
                yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                if allows(broker, context, Operation::Describe, Resource::Topic(&topic.name)) {
                    charge(broker, context, described_bytes(topic))?;
                    topics.push(topic_metadata(&image, topic));
                }
            }
            topics
        }
        Some(requested) => {
            // As in Kafka, a topic that is requested twice is returned once.
            let mut seen = BTreeSet::new();
            let mut distinct = Vec::new();
            for requested in requested {
                yield_budget.spend(1).await;
                let name = requested.name.as_deref();
                // A topic is found by its id regardless of the name.
                if seen.insert((requested.topic_id, name.filter(|_| requested.topic_id.is_zero()))) {
                    let found = route::find_topic(&image, name.unwrap_or_default(), requested.topic_id);
                    charge(broker, context, found.map_or(0, described_bytes))?;
                    distinct.push(requested);
                }
            }
            let creation_errors = match request.allow_auto_topic_creation && broker.limits.auto_create_topics {
                true => auto_create_topics(broker, context, &image, requested).await?,
                false => BTreeMap::new(),
            };
            let mut topics = Vec::new();
            for requested in distinct {
                let topic = authorized_topic(broker, context, &image, requested, &creation_errors);
                yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
                topics.push(topic);
            }
            topics
        }
    };
    for topic in &mut topics {
        yield_budget.spend(1).await;
        let known = topic.name.as_deref().filter(|_| topic.error_code == ErrorCode::None.code());
        topic.topic_authorized_operations = match known {
            Some(name) if request.include_topic_authorized_operations => {
                authorized_operations(broker, context, Resource::Topic(name))
            }
            _ => AUTHORIZED_OPERATIONS_OMITTED,
        };
    }
    // Leadership may have moved while this broker is isolated. Report no leader, so that clients try another broker.
    if contact == Contact::Isolated {
        for partition in topics
            .iter_mut()
            .flat_map(|topic| &mut topic.partitions)
            .filter(|it| it.replica_nodes != [broker.node_id()])
        {
            (partition.error_code, partition.leader_id) = (ErrorCode::LeaderNotAvailable.code(), NO_LEADER);
        }
    }
    let mut listed = Vec::from_iter(Broker::reachable(&image, context.listener()));
    // All brokers are fenced while a whole cluster stops. After an empty list, librdkafka can forget every address.
    if listed.is_empty()
        && let Some(own) = image.brokers.get(&broker.node_id())
    {
        listed.extend(Broker::last_endpoint(&image, own.id, context.listener()).map(|it| (&**own, it)));
    }
    let brokers = listed.into_iter().map(|(broker, endpoint)| MetadataResponseBroker {
        node_id: broker.id,
        host: Str::Borrowed(&endpoint.host),
        port: endpoint.port.into(),
        rack: broker.rack.as_deref().map(Str::Borrowed),
    });
    let cluster_authorized_operations =
        cluster_operations(broker, context, request.include_cluster_authorized_operations);
    context.respond(&MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(Str::Borrowed(&image.cluster_id)),
        controller_id: controller_id_for_brokers(broker, context, &image),
        topics,
        cluster_authorized_operations,
        ..Default::default()
    })
}

/// Returns the memory for describing `topic` in a response, in bytes.
fn described_bytes(topic: &Topic) -> usize {
    let replicas = topic.partitions.first().map_or(0, |state| state.replicas.len());
    ELEMENT_BYTES + 2 * topic.name.len() + topic.partitions.len() * (PARTITION_BYTES + replicas * REPLICA_BYTES)
}

/// Returns the `cluster_authorized_operations` field. It is empty if the client has no Describe permission on the
/// cluster.
fn cluster_operations(broker: &Broker, context: &RequestContext, requested: bool) -> i32 {
    match requested {
        false => AUTHORIZED_OPERATIONS_OMITTED,
        true if allows(broker, context, Operation::Describe, Resource::Cluster) => {
            authorized_operations(broker, context, Resource::Cluster)
        }
        true => 0,
    }
}

/// Returns the metadata of a requested topic, or an authorization error. The error repeats only the name or id that the
/// client sent, and does not reveal whether a topic of that name exists.
fn authorized_topic<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    requested: &'a MetadataRequestTopic<'a>,
    creation_errors: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic<'a> {
    let named_by_id = context.version >= TOPIC_ID_VERSION && !requested.topic_id.is_zero();
    let name = match named_by_id {
        true => image.topics.get(&requested.topic_id).map(|topic| topic.name.as_str()),
        false => requested.name.as_deref(),
    };
    match name.map(|name| authorize(broker, context, Operation::Describe, Resource::Topic(name))) {
        Some(Err(error)) => MetadataResponseTopic {
            error_code: error.code(),
            name: name.filter(|_| !named_by_id).map(Str::Borrowed),
            topic_id: if named_by_id { requested.topic_id } else { Uuid::ZERO },
            ..Default::default()
        },
        _ => requested_topic(image, requested, context.version, creation_errors),
    }
}

fn requested_topic<'a>(
    image: &'a MetadataImage,
    requested: &'a MetadataRequestTopic<'a>,
    version: i16,
    creation_errors: &BTreeMap<String, ErrorCode>,
) -> MetadataResponseTopic<'a> {
    let name = requested.name.as_deref();
    // The schema has topic ids from version 10, but Kafka only supports them from version 12.
    if version < TOPIC_ID_VERSION && (name.is_none() || !requested.topic_id.is_zero()) {
        let name = Some(Str::Borrowed(name.unwrap_or_default()));
        return MetadataResponseTopic {
            error_code: ErrorCode::InvalidRequest.code(),
            name,
            topic_id: requested.topic_id,
            ..Default::default()
        };
    }
    match route::find_topic(image, name.unwrap_or_default(), requested.topic_id) {
        Ok(topic) => topic_metadata(image, topic),
        Err(error) if !requested.topic_id.is_zero() => MetadataResponseTopic {
            error_code: error.code(),
            name: None,
            topic_id: requested.topic_id,
            ..Default::default()
        },
        Err(error) => {
            let name = name.unwrap_or_default();
            let invalid = topic_rules::check_name(name).is_err();
            let error = if invalid {
                ErrorCode::InvalidTopicException
            } else {
                creation_errors.get(name).copied().unwrap_or(error)
            };
            MetadataResponseTopic { error_code: error.code(), name: Some(Str::Borrowed(name)), ..Default::default() }
        }
    }
}

/// Auto-creates the missing topics that are requested by name, and returns the errors by topic. As in Kafka, this
/// response still reports UNKNOWN_TOPIC_OR_PARTITION for a new topic; the client sees it on retry.
async fn auto_create_topics(
    broker: &Broker,
    context: &RequestContext,
    image: &MetadataImage,
    requested: &[MetadataRequestTopic<'_>],
) -> Result<BTreeMap<String, ErrorCode>, ConnectionError> {
    let (mut names, mut denied) = creatable_topics(broker, context, image, requested).await;
    if !names.is_empty() {
        changes::sync_acls(broker, context).await;
        (names, denied) = creatable_topics(broker, context, image, requested).await;
    }
    let denied = denied.into_iter().map(|name| (name.to_owned(), ErrorCode::TopicAuthorizationFailed));
    let denied: BTreeMap<String, ErrorCode> = denied.collect();
    // With the default configs, the topic would make the schema registry read-only. A registry creates it itself.
    names.remove(engine::node::schema_log::TOPIC);
    // Internal topics need their own configs. With the defaults, they would lose coordinator state.
    for kind in CoordinatorKind::ALL.into_iter().filter(|kind| names.remove(kind.topic())) {
        let Ok(_created) = changes::ensure_internal_topic(broker, context, kind, || Ok(())).await else {
            return Ok(denied);
        };
    }
    // Charge the client's controller mutation quota. Topics over the quota are not created.
    let quota = MutationQuota { context, strict: true };
    let partitions = usize::try_from(image.broker_values(broker.settings()).number("num.partitions")).unwrap_or(1);
    charge(broker, context, creation_bytes(names.len().saturating_mul(partitions)))?;
    names.retain(|_| quota.try_charge(partitions));
    if names.is_empty() {
        return Ok(denied);
    }
    // As in Kafka, this broker's own settings take precedence over those of the controller, which may have another
    // file.
    let own = |name: &str| broker.settings().static_configs.get(name).and_then(|text| text.trim().parse().ok());
    let (own_partitions, own_factor): (Option<i32>, Option<i32>) =
        (own("num.partitions"), own("default.replication.factor"));
    let topic = |name: &str| NewTopic {
        name: name.to_owned(),
        partitions: own_partitions.unwrap_or(-1),
        replication_factor: own_factor.map_or(-1, |factor| i16::try_from(factor).unwrap_or(i16::MAX)),
        ..Default::default()
    };
    let request =
        ControllerRequest::CreateTopics { topics: names.into_iter().map(topic).collect(), validate_only: false };
    let Some(ControllerReply::CreateTopics(created)) = changes::submit(broker, context, request).await else {
        return Ok(denied);
    };
    let rejected = created.into_iter().filter_map(|created| Some((created.name, created.result.err()?.error)));
    let rejected: Vec<_> = rejected.collect();
    quota.settle(rejected.iter().map(|_| partitions));
    // As with Kafka's policy plugins, a topic that the rules refuse stays unknown. The controller logs the reason.
    let has_rules = TopicRules::exist_in(image);
    let is_hidden = |error| error == ErrorCode::TopicAlreadyExists || has_rules && error == ErrorCode::PolicyViolation;
    Ok(rejected.into_iter().filter(|(_, error)| !is_hidden(*error)).chain(denied).collect())
}

/// Returns the missing topics that the client may create, and those that it may only describe.
async fn creatable_topics<'r>(
    broker: &Broker,
    context: &RequestContext,
    image: &MetadataImage,
    requested: &'r [MetadataRequestTopic<'_>],
) -> (BTreeSet<&'r str>, BTreeSet<&'r str>) {
    let may_create_all = allows(broker, context, Operation::Create, Resource::Cluster);
    let yield_budget = YieldBudget::new(broker.io());
    let mut creatable = BTreeSet::new();
    let mut denied = BTreeSet::new();
    for name in requested.iter().filter(|topic| topic.topic_id.is_zero()).filter_map(|topic| topic.name.as_deref()) {
        yield_budget.spend(2).await;
        let is_missing = image.topic(name).is_none() && topic_rules::check_name(name).is_ok();
        if is_missing && allows(broker, context, Operation::Describe, Resource::Topic(name)) {
            match may_create_all || authorize(broker, context, Operation::Create, Resource::Topic(name)).is_ok() {
                true => creatable.insert(name),
                false => denied.insert(name),
            };
        }
    }
    (creatable, denied)
}

fn topic_metadata<'t>(image: &MetadataImage, topic: &'t Topic) -> MetadataResponseTopic<'t> {
    let partitions = topic.partitions.iter().zip(0..).map(|(state, partition_index)| {
        let PartitionView { error, leader, isr, offline, .. } = PartitionView::of(image, state);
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

/// A partition's state as Kafka would report it to clients. A fenced broker is never shown as the leader. If all ISR
/// members are fenced, the ISR is shown as empty and its members as eligible leader replicas (ELR).
struct PartitionView {
    error: ErrorCode,
    leader: i32,
    isr: Vec<i32>,
    elr: Vec<i32>,
    offline: Vec<i32>,
}

impl PartitionView {
    fn of(image: &MetadataImage, state: &PartitionState) -> PartitionView {
        let offline: Vec<i32> = state.replicas.iter().copied().filter(|replica| image.is_fenced(*replica)).collect();
        let (isr, elr) = match state.isr.iter().all(|member| offline.contains(member)) {
            true => (Vec::new(), state.electable().collect()),
            false => (state.isr.clone(), state.elr.clone()),
        };
        match image.is_fenced(state.leader) {
            true => PartitionView { error: ErrorCode::LeaderNotAvailable, leader: NO_LEADER, isr, elr, offline },
            false => PartitionView { error: ErrorCode::None, leader: state.leader, isr, elr, offline },
        }
    }
}

/// Handles DescribeCluster: lists the brokers, or the controllers if the request arrived on a controller listener.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn describe_cluster(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeClusterRequest = context.decode()?;
    let own = context.client.endpoint_type();
    let allowed = check_endpoint_type(own, request.endpoint_type).and_then(|()| match own {
        EndpointType::Broker => Ok(()),
        EndpointType::Controller => authorize_cluster(broker, context, Operation::Alter),
    });
    if allowed.is_err() {
        let (error_code, error_message) = error_fields(&allowed);
        return context.respond(&DescribeClusterResponse { error_code, error_message, ..Default::default() });
    }
    let controller_id = if own == EndpointType::Broker {
        controller_id_for_brokers(broker, context, &broker.image())
    } else {
        active_controller_id(broker).await?
    };
    let image = broker.image();
    context.respond(&DescribeClusterResponse {
        endpoint_type: own as i8,
        cluster_id: Str::Borrowed(&image.cluster_id),
        controller_id,
        brokers: match own {
            EndpointType::Broker => describe_brokers(&image, context.listener(), request.include_fenced_brokers),
            EndpointType::Controller => describe_controllers(&image),
        },
        cluster_authorized_operations: cluster_operations(
            broker,
            context,
            request.include_cluster_authorized_operations,
        ),
        ..Default::default()
    })
}

fn check_endpoint_type(own: EndpointType, requested: i8) -> Result<(), ApiError> {
    let mismatch = |is, wanted| {
        let reason =
            format!("The request was sent to an endpoint of type {is}, but we wanted an endpoint of type {wanted}");
        ApiError::new(ErrorCode::MismatchedEndpointType, reason)
    };
    match own {
        _ if requested == own as i8 => Ok(()),
        EndpointType::Broker if requested == EndpointType::Controller as i8 => Err(mismatch("BROKER", "CONTROLLER")),
        EndpointType::Controller if requested == EndpointType::Broker as i8 => Err(mismatch("CONTROLLER", "BROKER")),
        _ => Err(ApiError::new(ErrorCode::UnsupportedEndpointType, "Unsupported endpoint type")),
    }
}

/// Returns the node id to report as the controller to clients of a broker listener.
///
/// This is normally this broker's own id, because any broker can forward admin requests to the real controller. A
/// fenced broker reports another broker instead, or -1 if there is none.
fn controller_id_for_brokers(broker: &Broker, context: &RequestContext, image: &MetadataImage) -> i32 {
    let other = || Broker::reachable(image, context.listener()).next().map_or(-1, |(other, _)| other.id);
    if image.is_fenced(broker.node_id()) { other() } else { broker.node_id() }
}

/// Returns the id of the active controller to report to clients, or -1 if there is none.
///
/// Clients cannot reach a controller that has no controller listener. In that case this node reports its own id, and
/// forwards their requests.
async fn active_controller_id(broker: &Broker) -> Result<i32, ConnectionError> {
    let Some(ControllerReply::DescribeQuorum(state)) = broker.core.controller(ControllerRequest::DescribeQuorum).await
    else {
        return Err(ConnectionError::Stopping);
    };
    let has_endpoint = |id: i32| describe_controllers(&broker.image()).iter().any(|visible| visible.broker_id == id);
    Ok(state
        .ok()
        .flatten()
        .map_or(-1, |state| if has_endpoint(state.leader) { state.leader } else { broker.node_id() }))
}

fn describe_node(broker_id: i32, endpoint: &Endpoint) -> DescribeClusterBroker<'_> {
    DescribeClusterBroker {
        broker_id,
        host: Str::Borrowed(&endpoint.host),
        port: endpoint.port.into(),
        rack: None,
        is_fenced: false,
    }
}

fn describe_brokers<'i>(image: &'i MetadataImage, listener: &str, with_fenced: bool) -> Vec<DescribeClusterBroker<'i>> {
    let brokers = image.brokers.values().filter(|known| with_fenced || !image.is_fenced(known.id));
    let visible = brokers.filter_map(|known| {
        let (rack, is_fenced) = (known.rack.as_deref().map(Str::Borrowed), image.is_fenced(known.id));
        Some(DescribeClusterBroker {
            rack,
            is_fenced,
            ..describe_node(known.id, Broker::last_endpoint(image, known.id, listener)?)
        })
    });
    visible.collect()
}

fn describe_controllers(image: &MetadataImage) -> Vec<DescribeClusterBroker<'_>> {
    image
        .node_infos
        .iter()
        .filter_map(|(id, node_info)| Some(describe_node(*id, node_info.controller_endpoint.as_ref()?)))
        .collect()
}

/// Handles DescribeTopicPartitions: returns one page of topics and partitions.
///
/// # Errors
/// If the request is malformed.
pub async fn describe_topic_partitions(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeTopicPartitionsRequest<'_> = context.decode()?;
    let image = broker.image();
    let mut page = Page { broker, context, remaining: 0, topics: Vec::new(), next: None };
    let is_named = |name: &str| request.topics.is_empty() || request.topics.iter().any(|topic| *topic.name == *name);
    if request.cursor.as_ref().is_some_and(|cursor| cursor.partition_index < 0 || !is_named(&cursor.topic_name)) {
        request.topics.iter().for_each(|topic| page.add_error(&topic.name, ErrorCode::InvalidRequest));
        return context.respond(&DescribeTopicPartitionsResponse { topics: page.topics, ..Default::default() });
    }
    let start = request.cursor.as_ref().map(|cursor| (&*cursor.topic_name, cursor.partition_index));
    let first = start.map_or("", |(name, _)| name);
    let requested: BTreeSet<&str> = request.topics.iter().map(|topic| &*topic.name).collect();
    // When listing all topics, unauthorized ones are silently skipped.
    let all = image.names.range(first.to_owned()..).map(|(name, _)| name.as_str()).take_while(|_| requested.is_empty());
    let (mut names, yield_budget) = (requested.range(first..).copied().chain(all), YieldBudget::new(broker.io()));
    page.remaining = usize::try_from(request.response_partition_limit)
        .unwrap_or(0)
        .clamp(1, broker.limits.described_partitions.max(1));
    charge(broker, context, page.remaining.min(image.partition_count) * 2 * ELEMENT_BYTES)?;
    while page.next.is_none()
        && let Some(name) = names.next()
    {
        yield_budget.spend(1).await;
        if requested.is_empty() && !allows(broker, context, Operation::Describe, Resource::Topic(name)) {
            continue;
        }
        let from = start.filter(|(at, _)| *at == name).map_or(0, |(_, partition)| partition);
        page.add(&image, name, from);
    }
    context.respond(&DescribeTopicPartitionsResponse {
        topics: page.topics,
        next_cursor: page.next,
        ..Default::default()
    })
}

/// Builds one page of a DescribeTopicPartitions response.
struct Page<'a> {
    broker: &'a Broker,
    context: &'a RequestContext,
    remaining: usize,
    topics: Vec<DescribeTopicPartitionsResponseTopic<'a>>,
    next: Option<ResponseCursor<'a>>,
}

impl<'a> Page<'a> {
    /// Adds the topic's partitions, starting at index `from`. Sets the next cursor if the page fills up.
    fn add(&mut self, image: &'a MetadataImage, name: &'a str, from: i32) {
        if let Err(error) = authorize(self.broker, self.context, Operation::Describe, Resource::Topic(name)) {
            return self.add_error(name, error);
        }
        let from = usize::try_from(from).unwrap_or(0);
        let topic = image.topic(name).filter(|topic| from == 0 || from < topic.partitions.len());
        let Some(topic) = topic else { return self.add_unknown(name) };
        if self.remaining == 0 {
            self.next = Some(ResponseCursor { topic_name: Str::Borrowed(name), partition_index: from as i32 });
            return;
        }
        let rest = topic.partitions.iter().zip(0..).skip(from);
        let partitions: Vec<_> =
            rest.take(self.remaining).map(|(state, index)| described_partition(image, state, index)).collect();
        self.remaining -= partitions.len();
        let end = from + partitions.len();
        if end < topic.partitions.len() {
            self.next = Some(ResponseCursor { topic_name: Str::Borrowed(name), partition_index: end as i32 });
        }
        self.topics.push(DescribeTopicPartitionsResponseTopic {
            name: Some(Str::Borrowed(name)),
            topic_id: topic.id,
            is_internal: is_internal(name),
            partitions,
            topic_authorized_operations: authorized_operations(self.broker, self.context, Resource::Topic(name)),
            ..Default::default()
        });
    }

    fn add_unknown(&mut self, name: &'a str) {
        let invalid = topic_rules::check_name(name).is_err();
        let error = if invalid { ErrorCode::InvalidTopicException } else { ErrorCode::UnknownTopicOrPartition };
        self.add_error(name, error);
    }

    fn add_error(&mut self, name: &'a str, error: ErrorCode) {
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
    let PartitionView { leader, isr, elr, offline, .. } = PartitionView::of(image, state);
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
