//! The controller's request and reply types.
//!
//! They are plain data that can be sent between cores. API handlers convert them from and to protocol messages. Results
//! are in the order of the request's items.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::acls::{AclBinding, AclFilter};
use engine_metadata::brokers::{Broker, Voter};
use engine_metadata::degraded::BrokerCondition;
use engine_metadata::elections::LogEndReport;
use engine_metadata::mirrors::PartitionUpdate;
use engine_metadata::partitions::IsrChange;
use engine_metadata::scram::Secret;
use engine_metadata::tokens::DelegationToken;
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::variants;
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::brokers::{Fencing, Registration};
use super::describe::ConfigEntry;
use super::elections::{ElectionType, Reassignment};
use super::features::FeatureUpdate;
use super::mirrors::MirrorChange;
use super::node_info::NodeAnnouncement;
use super::operations::steps::Step;
use super::quotas::QuotaAlteration;
use super::remote::{RemoteChange, RemoteRestore};
use super::scram::ScramAlteration;
use super::voters::QuorumState;

/// A config name and value. The protocol allows a null value, which validation rejects.
pub type Setting = (String, Option<String>);

/// A request to change the cluster metadata.
#[derive(Debug, Clone, PartialEq)]
pub enum ControllerRequest {
    /// Creates topics.
    CreateTopics {
        /// The topics to create.
        topics: Vec<NewTopic>,
        /// If true, only validates the request.
        validate_only: bool,
    },
    /// Deletes topics and their data.
    DeleteTopics(Vec<TopicName>),
    /// Adds partitions to topics.
    CreatePartitions {
        /// The topics and their new partition counts.
        topics: Vec<NewPartitions>,
        /// If true, only validates the request.
        validate_only: bool,
    },
    /// Changes individual configs.
    IncrementalAlterConfigs {
        /// The resources, each with its config changes.
        resources: Vec<(ConfigResource, Vec<ConfigChange>)>,
        /// If true, only validates the request.
        validate_only: bool,
    },
    /// Replaces all configs of the resources. Omitted configs revert to their defaults.
    AlterConfigs {
        /// The resources, each with its complete new configs.
        resources: Vec<(ConfigResource, Vec<Setting>)>,
        /// If true, only validates the request.
        validate_only: bool,
    },
    /// Reserves a block of unique producer ids.
    AllocateProducerIds {
        /// The number of producer ids to reserve. It is clamped to between 1 and `super::producer_ids::MAX_BLOCK`.
        count: i32,
    },
    /// Records that the schema registry may use more ids.
    ReserveSchemaIds {
        /// The id of the topic `_schemas`.
        topic_id: Uuid,
        /// The registry needs the ids below this one.
        end: i64,
    },
    /// Registers the only broker of a single-node cluster. That broker is never fenced.
    RegisterBroker(Broker),
    /// Registers a broker in a multi-node cluster. [`super::sessions`] must first have checked that the registration is
    /// neither stale nor a duplicate of a running broker.
    JoinCluster(Registration),
    /// Fences brokers and removes them from ISRs where possible. A fenced broker stays in an ISR until another replica
    /// in that ISR is confirmed to be alive.
    FenceBrokers(Fencing),
    /// Unfences the brokers with these ids.
    UnfenceBrokers(BTreeSet<i32>),
    /// Applies ISR changes requested by partition leaders.
    AlterPartitions(Vec<(PartitionId, IsrChange)>),
    /// Runs leader elections.
    ElectLeaders {
        /// Whether the election is preferred or unclean.
        kind: ElectionType,
        /// The partitions, as topic name and index.
        partitions: Vec<(String, i32)>,
    },
    /// Starts or cancels partition reassignments.
    Reassign {
        /// The target replicas of each partition.
        reassignments: Vec<Reassignment>,
        /// Whether a reassignment may change the replication factor (KIP-860).
        may_change_factor: bool,
    },
    /// Moves leadership back to the preferred leaders.
    RebalanceLeaders,
    /// Moves leadership back to those of the given brokers that are in all of their ISRs. The reply lists the brokers
    /// that still miss leaderships. Only the active controller itself makes this request.
    RestoreLeaders(BTreeSet<i32>),
    /// Sets the condition of a broker, unless it has restarted or an operator has degraded it.
    SetCondition {
        /// The broker id.
        id: i32,
        /// The process that the condition is meant for.
        incarnation: Uuid,
        /// The new condition, or `None` for an ordinary broker.
        condition: Option<BrokerCondition>,
    },
    /// Moves leaderships away from the demoted brokers, and from the given ones, whose data may reach no follower. Only
    /// the active controller itself makes this request.
    RelieveLeaders(BTreeSet<i32>),
    /// Forces or cancels the handovers of the given broker, which is silent. Only the active controller itself makes
    /// this request.
    ExpireHandovers(i32),
    /// Stores one broker's reports for partitions that have no leader, each with the leader epoch that the broker saw.
    ReportLogEnds(Vec<(PartitionId, i32, LogEndReport)>),
    /// Holds the forced elections that still wait for reports. Only the active controller itself makes this request.
    ExpireContests,
    /// Takes the next step towards a vote for the given node and its current disk: removes the vote of the node's
    /// previous disk, or else adds the new one.
    RestoreVote(i32, Voter),
    /// Changes the metadata of tiered storage. Invalid changes are ignored.
    ChangeRemote(Vec<RemoteChange>),
    /// Adopts or restores data from the remote store.
    RestoreRemote(RemoteRestore),
    /// Changes the mirror with this name.
    ChangeMirror(String, Box<MirrorChange>),
    /// Records positions and cuts, each for the leader in the given epoch. Outdated updates are ignored.
    UpdateMirroredPartitions(Vec<(PartitionId, i32, PartitionUpdate)>),
    /// Runs automatic unclean elections and adds missing replicas to internal topics. Sent once the set of live brokers
    /// has been stable for a while.
    MaintainPartitions,
    /// Takes a step of a drain, a decommission or a rebalance.
    Operate(Step),
    /// A client's [`super::operations::api::OperationsRequest`], as JSON. It needs load reports and may take long, so
    /// the active controller answers it outside of the metadata log.
    Operations(String),
    /// Permanently removes the broker with this id.
    UnregisterBroker(i32),
    /// Adds the node with this id to the quorum's voters.
    AddVoter(i32, Voter),
    /// Removes the voter with this node id and directory id.
    RemoveVoter(i32, Uuid),
    /// Forgets the controller with this node id, which must have been removed from the voters.
    UnregisterController(i32),
    /// Records a node's address and supported features.
    AnnounceNode(NodeAnnouncement),
    /// Reports how far each node has replicated the metadata log.
    DescribeQuorum,
    /// Creates ACLs.
    CreateAcls(Vec<AclBinding>),
    /// Deletes the ACLs that match the filters.
    DeleteAcls(Vec<AclFilter>),
    /// Changes client quotas.
    AlterClientQuotas {
        /// The quota changes, one item per entity.
        alterations: Vec<QuotaAlteration>,
        /// If true, only validates the request.
        validate_only: bool,
    },
    /// Sets or deletes SCRAM credentials.
    AlterUserScramCredentials(Vec<ScramAlteration>),
    /// Initializes SCRAM authentication by storing the first user credentials and a cluster-wide secret. Each is stored
    /// only if the cluster has none yet. The secret is used to derive fake salts for unknown users.
    InitScram {
        /// The secret from which fake SCRAM salts for unknown users are derived, so that a login attempt does not
        /// reveal whether a user exists. It is stored as
        /// [`engine_metadata::image::MetadataImage::scram_secret`] unless the cluster already has one.
        secret: Secret,
        /// The initial SCRAM user credentials. They are created only if the cluster has none.
        first: Vec<ScramAlteration>,
    },
    /// Creates a delegation token with this id.
    CreateDelegationToken(String, Box<DelegationToken>),
    /// Renews or expires a delegation token.
    SetDelegationTokenExpiry {
        /// The token id.
        id: String,
        /// The new expiry time. A time at or before `now_ms` deletes the token.
        expiry_ms: i64,
        /// The current time, in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Finalizes feature levels atomically.
    UpdateFeatures {
        /// The features and their new levels.
        updates: Vec<FeatureUpdate>,
        /// If true, only validates the request.
        validate_only: bool,
    },
}
variants!(ControllerRequest {
    1 => CreateTopics { topics, validate_only },
    2 => DeleteTopics(topics),
    3 => CreatePartitions { topics, validate_only },
    4 => IncrementalAlterConfigs { resources, validate_only },
    5 => AlterConfigs { resources, validate_only },
    6 => AllocateProducerIds { count },
    7 => RegisterBroker(broker),
    8 => JoinCluster(registration),
    9 => FenceBrokers(fencing),
    10 => UnfenceBrokers(ids),
    11 => AlterPartitions(changes),
    12 => ElectLeaders { kind, partitions },
    13 => Reassign { reassignments, may_change_factor },
    14 => RebalanceLeaders,
    15 => MaintainPartitions,
    16 => UnregisterBroker(id),
    17 => AddVoter(id, voter),
    18 => RemoveVoter(id, directory_id),
    19 => DescribeQuorum,
    20 => CreateAcls(bindings),
    21 => DeleteAcls(filters),
    22 => AlterClientQuotas { alterations, validate_only },
    23 => AlterUserScramCredentials(alterations),
    24 => UpdateFeatures { updates, validate_only },
    25 => AnnounceNode(introduction),
    26 => InitScram { secret, first },
    27 => CreateDelegationToken(id, token),
    28 => SetDelegationTokenExpiry { id, expiry_ms, now_ms },
    29 => RestoreLeaders(ids),
    30 => RestoreVote(id, voter),
    31 => ChangeRemote(changes),
    32 => RestoreRemote(restore),
    33 => UnregisterController(id),
    34 => Operate(step),
    35 => Operations(json),
    36 => ChangeMirror(name, change),
    37 => UpdateMirroredPartitions(updates),
    38 => SetCondition { id, incarnation, condition },
    39 => RelieveLeaders(ids),
    40 => ReserveSchemaIds { topic_id, end },
    41 => ExpireHandovers(leader),
    #[since(V4)]
    42 => ReportLogEnds(reports),
    #[since(V4)]
    43 => ExpireContests,
});

/// A topic to create.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NewTopic {
    /// The topic name.
    pub name: String,
    /// The number of partitions, or −1 to use the broker default or `assignments`.
    pub partitions: i32,
    /// The replicas per partition, or −1 to use the broker default or `assignments`.
    pub replication_factor: i16,
    /// The manual assignment as (partition, broker ids). Empty for automatic placement.
    pub assignments: Vec<(i32, Vec<i32>)>,
    /// The topic's config overrides.
    pub configs: Vec<Setting>,
}

impl NewTopic {
    /// Returns the requested partition count, where `default` is the broker's `num.partitions`. The caller rejects
    /// values below one.
    pub fn requested_partitions(&self, default: i64) -> i64 {
        match i64::from(self.partitions) {
            _ if !self.assignments.is_empty() => self.assignments.len() as i64,
            -1 => default,
            partitions => partitions,
        }
    }
}

/// Identifies a topic by name or by id. A valid request sets exactly one of the two.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TopicName {
    /// The topic name, if given.
    pub name: Option<String>,
    /// The topic id, or zero if not given.
    pub id: Uuid,
}

/// A request to add partitions to one topic.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NewPartitions {
    /// The topic name.
    pub name: String,
    /// The new total number of partitions.
    pub count: i32,
    /// The broker ids of each new partition, or `None` for automatic placement.
    pub assignments: Option<Vec<Vec<i32>>>,
}

/// A resource whose configs can be described or altered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConfigResource {
    /// A topic, by name.
    Topic(String),
    /// A broker, by id. The empty name selects the cluster-wide defaults.
    Broker(String),
    /// A broker's log levels, by broker id.
    BrokerLogger(String),
    /// A client metrics subscription, by name.
    ClientMetrics(String),
    /// A group of any protocol, by id.
    Group(String),
    /// An unsupported resource type.
    Other {
        /// The wire code of Kafka's `ConfigResource.Type`.
        kind: i8,
        /// The resource name.
        name: String,
    },
}

impl ConfigResource {
    /// Builds a resource from the type code and name in a request.
    pub fn from_wire(kind: i8, name: String) -> ConfigResource {
        match kind {
            2 => ConfigResource::Topic(name),
            4 => ConfigResource::Broker(name),
            8 => ConfigResource::BrokerLogger(name),
            16 => ConfigResource::ClientMetrics(name),
            32 => ConfigResource::Group(name),
            _ => ConfigResource::Other { kind, name },
        }
    }

    /// Returns the resource's type code and name for a response.
    pub fn to_wire(&self) -> (i8, &str) {
        match self {
            ConfigResource::Topic(name) => (2, name),
            ConfigResource::Broker(name) => (4, name),
            ConfigResource::BrokerLogger(name) => (8, name),
            ConfigResource::ClientMetrics(name) => (16, name),
            ConfigResource::Group(name) => (32, name),
            ConfigResource::Other { kind, name } => (*kind, name),
        }
    }
}

/// A change of one config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigChange {
    /// The config's name.
    pub name: String,
    /// `AlterConfigOp.OpType`: 0 SET, 1 DELETE, 2 APPEND, 3 SUBTRACT.
    pub operation: i8,
    /// The value; `None` for DELETE.
    pub value: Option<String>,
}

/// The controller's reply to a `ControllerRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControllerReply {
    /// One result for each topic.
    CreateTopics(Vec<CreatedTopic>),
    /// One result for each topic.
    DeleteTopics(Vec<DeletedTopic>),
    /// (name, result) for each topic.
    CreatePartitions(Vec<(String, Result<(), ApiError>)>),
    /// (resource, result) for each resource of an IncrementalAlterConfigs or AlterConfigs.
    AlterConfigs(Vec<(ConfigResource, Result<(), ApiError>)>),
    /// The block of ids, permanently reserved for the caller.
    AllocateProducerIds(Result<ProducerIds, ApiError>),
    /// The result of registering the only broker of a single-node cluster.
    RegisterBroker(Result<(), ApiError>),
    /// The broker epoch assigned by the registration.
    JoinCluster(Result<i64, ApiError>),
    /// The ids of the fenced brokers whose removal from some ISR is still pending. A fenced broker stays in an ISR
    /// until another replica in that ISR is confirmed to be alive.
    ///
    /// This is the reply to a request that fences or unfences brokers.
    Pending(Result<BTreeSet<i32>, ApiError>),
    /// The result of each requested ISR change.
    AlterPartitions(Vec<Result<(), ErrorCode>>),
    /// One result for each partition of an election or a reassignment, or the results of a [`MirrorChange`].
    Partitions(Vec<Result<(), ApiError>>),
    /// The result of a request that has no per-item results.
    Done(Result<(), ApiError>),
    /// The state of the quorum, or `None` in single-node mode.
    DescribeQuorum(Result<Option<QuorumState>, ApiError>),
    /// One result for each ACL.
    CreateAcls(Vec<Result<(), ApiError>>),
    /// For each filter the ACLs that it removed.
    DeleteAcls(Vec<Result<Vec<AclBinding>, ApiError>>),
    /// One result for each entity.
    AlterClientQuotas(Vec<Result<(), ApiError>>),
    /// (user, result) for each user.
    AlterUserScramCredentials(Vec<(String, Result<(), ApiError>)>),
    /// One result for all features.
    UpdateFeatures(Result<(), ApiError>),
    /// The response to an [`super::operations::api::OperationsRequest`], as JSON.
    Operations(Result<String, ApiError>),
}
variants!(ControllerReply {
    1 => CreateTopics(results),
    2 => DeleteTopics(results),
    3 => CreatePartitions(results),
    4 => AlterConfigs(results),
    5 => AllocateProducerIds(result),
    6 => RegisterBroker(result),
    7 => JoinCluster(result),
    8 => Pending(result),
    9 => AlterPartitions(results),
    10 => Partitions(results),
    11 => Done(result),
    12 => DescribeQuorum(result),
    13 => CreateAcls(results),
    14 => DeleteAcls(results),
    15 => AlterClientQuotas(results),
    16 => AlterUserScramCredentials(results),
    17 => UpdateFeatures(result),
    18 => Operations(result),
});

/// The result of creating one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatedTopic {
    /// The topic name.
    pub name: String,
    /// The new topic's properties, or the reason why it was rejected.
    pub result: Result<NewTopicState, ApiError>,
}

/// The properties of a topic that was created, or would be without `validate_only`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTopicState {
    /// The topic id, or zero with `validate_only`.
    pub id: Uuid,
    /// The number of partitions.
    pub partitions: i32,
    /// The number of replicas per partition.
    pub replication_factor: i16,
    /// The config entries specific to this topic, sorted by name. Configs not listed here have the default values that
    /// all topics share, from [`super::topic_defaults`].
    pub configs: Vec<ConfigEntry>,
}

/// The result of deleting one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedTopic {
    /// The topic name, if known.
    pub name: Option<String>,
    /// The topic id, or zero if unknown.
    pub id: Uuid,
    /// Success, or the reason why the topic was not deleted.
    pub result: Result<(), ApiError>,
}

/// A block of producer ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerIds {
    /// The first producer id in this block of consecutive ids.
    pub first: i64,
    /// The number of ids in the block.
    pub count: i32,
}

impl ProducerIds {
    /// Removes and returns the next id, or `None` if the block is exhausted.
    #[cfg(test)]
    pub(crate) fn take(&mut self) -> Option<i64> {
        if self.count == 0 {
            return None;
        }
        let id = self.first;
        self.first += 1;
        self.count -= 1;
        Some(id)
    }
}

impl ControllerRequest {
    /// Returns the reply that fails every item of this request with `reason`.
    pub fn rejected(&self, reason: &ApiError) -> ControllerReply {
        let reject = || Err(reason.clone());
        match self {
            ControllerRequest::CreateTopics { topics, .. } => {
                let rejected =
                    topics.iter().map(|topic| CreatedTopic { name: topic.name.clone(), result: Err(reason.clone()) });
                ControllerReply::CreateTopics(rejected.collect())
            }
            ControllerRequest::DeleteTopics(topics) => {
                let rejected = topics.iter().map(|topic| DeletedTopic {
                    name: topic.name.clone(),
                    id: topic.id,
                    result: reject(),
                });
                ControllerReply::DeleteTopics(rejected.collect())
            }
            ControllerRequest::CreatePartitions { topics, .. } => {
                ControllerReply::CreatePartitions(topics.iter().map(|topic| (topic.name.clone(), reject())).collect())
            }
            ControllerRequest::IncrementalAlterConfigs { resources, .. } => ControllerReply::AlterConfigs(
                resources.iter().map(|(resource, _)| (resource.clone(), reject())).collect(),
            ),
            ControllerRequest::AlterConfigs { resources, .. } => ControllerReply::AlterConfigs(
                resources.iter().map(|(resource, _)| (resource.clone(), reject())).collect(),
            ),
            ControllerRequest::AllocateProducerIds { .. } => ControllerReply::AllocateProducerIds(Err(reason.clone())),
            ControllerRequest::RegisterBroker(_) => ControllerReply::RegisterBroker(reject()),
            ControllerRequest::JoinCluster(_) => ControllerReply::JoinCluster(Err(reason.clone())),
            ControllerRequest::FenceBrokers(_)
            | ControllerRequest::UnfenceBrokers(_)
            | ControllerRequest::RestoreLeaders(_) => ControllerReply::Pending(Err(reason.clone())),
            ControllerRequest::AlterPartitions(changes) => {
                ControllerReply::AlterPartitions(vec![Err(reason.error); changes.len()])
            }
            ControllerRequest::ElectLeaders { partitions, .. } => {
                ControllerReply::Partitions(vec![reject(); partitions.len()])
            }
            ControllerRequest::Reassign { reassignments, .. } => {
                ControllerReply::Partitions(vec![reject(); reassignments.len()])
            }
            ControllerRequest::ChangeMirror(..) => ControllerReply::Partitions(vec![reject()]),
            ControllerRequest::RebalanceLeaders
            | ControllerRequest::SetCondition { .. }
            | ControllerRequest::ReserveSchemaIds { .. }
            | ControllerRequest::RelieveLeaders(_)
            | ControllerRequest::ExpireHandovers(_)
            | ControllerRequest::ReportLogEnds(_)
            | ControllerRequest::ExpireContests
            | ControllerRequest::UpdateMirroredPartitions(_)
            | ControllerRequest::MaintainPartitions
            | ControllerRequest::Operate(_)
            | ControllerRequest::InitScram { .. }
            | ControllerRequest::CreateDelegationToken(..)
            | ControllerRequest::SetDelegationTokenExpiry { .. }
            | ControllerRequest::UnregisterBroker(_)
            | ControllerRequest::UnregisterController(_)
            | ControllerRequest::AnnounceNode(_)
            | ControllerRequest::AddVoter(..)
            | ControllerRequest::RestoreVote(..)
            | ControllerRequest::ChangeRemote(_)
            | ControllerRequest::RestoreRemote(_)
            | ControllerRequest::RemoveVoter(..) => ControllerReply::Done(reject()),
            ControllerRequest::Operations(_) => ControllerReply::Operations(Err(reason.clone())),
            ControllerRequest::DescribeQuorum => ControllerReply::DescribeQuorum(Err(reason.clone())),
            ControllerRequest::CreateAcls(acls) => ControllerReply::CreateAcls(acls.iter().map(|_| reject()).collect()),
            ControllerRequest::DeleteAcls(filters) => {
                ControllerReply::DeleteAcls(filters.iter().map(|_| Err(reason.clone())).collect())
            }
            ControllerRequest::AlterClientQuotas { alterations, .. } => {
                ControllerReply::AlterClientQuotas(alterations.iter().map(|_| reject()).collect())
            }
            ControllerRequest::AlterUserScramCredentials(alterations) => {
                let users: BTreeSet<_> = alterations.iter().map(|alteration| alteration.user.clone()).collect();
                ControllerReply::AlterUserScramCredentials(users.into_iter().map(|user| (user, reject())).collect())
            }
            ControllerRequest::UpdateFeatures { .. } => ControllerReply::UpdateFeatures(reject()),
        }
    }
}

/// Truncates a name for an error message to the maximum topic name length. A name in a request can be 32 KiB long and
/// be repeated in a million errors.
pub(crate) fn truncate_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(super::topics::MAX_NAME_BYTES)]
}

/// Counts the occurrences of each key.
pub(super) fn occurrences<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, usize> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_insert(0) += 1;
    }
    counts
}
