//! The records of the metadata log and their encoding. Each record is one self-contained change to the image.
//!
//! On disk a record is its kind (u16), version (u8) and body length (u32), followed by the body. Numbers are
//! big-endian. An unknown kind or version is an error. Records are never skipped, because their effect has been
//! acknowledged to a client.
//!
//! New fields are appended in a new version. A record is written in the oldest version that can represent it, so builds
//! without cluster support can read a single-node broker's records.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;

use super::acls::{AclBinding, AclRule, Operation, PatternType, Permission, ResourcePattern, ResourceType};
use super::brokers::{Broker, BrokerStatus, Endpoint, FenceReason, NodeInfo, Voter};
use super::configs::broker_configs::is_safe_to_display;
use super::configs::resource_configs::ResourceKind;
use super::min_isr;
use super::operations::{ActiveMove, Definition, Goal, NodeMode, OperationState, Progress, Work};
use super::partitions::PartitionState;
use super::quotas::{Entity, EntityType};
use super::remote::RemotePointer;
use super::scram::{ScramCredential, ScramMechanism, Secret};
use super::tokens::DelegationToken;
use crate::protocol::Uuid;

/// One change to the metadata image.
#[derive(Debug, Clone, PartialEq)]
pub enum MetadataRecord {
    /// Sets the instance id, which is also the cluster id unless the operator has chosen one. This is the first record
    /// of the log.
    Cluster {
        /// The random id that bootstrap has created.
        id: String,
    },
    /// Sets the cluster id that the operator has chosen. Written only at bootstrap, from version 4.
    ChosenClusterId {
        /// The cluster id as reported to clients.
        id: String,
    },
    /// Creates a topic. Its partitions and configs follow in the same batch.
    Topic {
        /// The topic id.
        id: Uuid,
        /// The topic name.
        name: String,
    },
    /// Creates a partition or replaces its state.
    Partition {
        /// The id of the partition's topic.
        topic_id: Uuid,
        /// The partition index. For a new partition it equals the current partition count.
        partition: i32,
        /// The partition's complete new state.
        state: PartitionState,
    },
    /// Deletes a topic with its partitions and configs.
    RemoveTopic {
        /// The id of the topic to delete.
        id: Uuid,
    },
    /// Sets or removes a topic config. It is keyed by topic id, so a recreated topic does not inherit it.
    TopicConfig {
        /// The id of the configured topic.
        topic_id: Uuid,
        /// The config's name.
        name: String,
        /// The new value, or `None` to remove the config.
        value: Option<String>,
    },
    /// Sets or removes a dynamic broker config.
    BrokerConfig {
        /// The broker id, or `None` for the cluster-wide default.
        broker: Option<i32>,
        /// The config's name.
        name: String,
        /// The new value, or `None` to remove the config.
        value: Option<String>,
    },
    /// Allocates a block of producer ids.
    ProducerIds {
        /// The first producer id that is still unallocated.
        next: i64,
    },
    /// Adds or removes an ACL.
    Acl {
        /// The ACL to add or remove.
        binding: AclBinding,
        /// True to remove the ACL, false to add it.
        removed: bool,
    },
    /// Sets or removes a client quota.
    ClientQuota {
        /// The user, client id or IP address that the quota applies to.
        entity: Entity,
        /// The quota key, such as `producer_byte_rate`.
        key: String,
        /// The new limit, or `None` to remove the quota.
        value: Option<f64>,
    },
    /// Sets or removes a user's SCRAM credential.
    ScramCredential {
        /// The user name.
        user: String,
        /// The SCRAM mechanism that the credential is for.
        mechanism: ScramMechanism,
        /// The new credential, or `None` to remove it.
        credential: Option<ScramCredential>,
    },
    /// Sets the secret from which fake SCRAM salts for unknown users are derived, so that a login attempt does not
    /// reveal whether a user exists.
    ScramSecret(Secret),
    /// Creates, renews or deletes a delegation token.
    DelegationToken {
        /// The token id.
        id: String,
        /// The complete token, or `None` to delete it.
        token: Option<Box<DelegationToken>>,
    },
    /// Finalizes a feature level.
    Feature {
        /// The feature name.
        name: String,
        /// The finalized level.
        level: i16,
    },
    /// Registers a newly started broker process, replacing any earlier registration of that broker.
    RegisterBroker(Broker),
    /// Fences or unfences a broker. The resulting partition changes have their own records.
    BrokerStatus {
        /// The broker id.
        id: i32,
        /// The broker's new status.
        status: BrokerStatus,
    },
    /// Permanently removes a broker, which is no longer in any ISR or ELR.
    UnregisterBroker {
        /// The broker id.
        id: i32,
    },
    /// Adds a quorum voter, changes its address, or removes it.
    Voter {
        /// The voter's node id.
        id: i32,
        /// The voter's directory id and address, or `None` to remove the voter.
        voter: Option<Voter>,
    },
    /// Updates the information that a voter or broker reports about itself.
    NodeInfo {
        /// The node id.
        id: i32,
        /// The information that the node reports about itself. It consists of its supported features, its controller
        /// endpoint, the minimum ISR settings in its startup configuration, and a counter used to detect a disk
        /// restored from a backup.
        node_info: NodeInfo,
    },
    /// Sets or removes a config of a group or a client metrics subscription.
    ResourceConfig {
        /// The resource type.
        kind: ResourceKind,
        /// The resource being configured: a group id, or the name of a client metrics subscription.
        resource: String,
        /// The config's name.
        name: String,
        /// The new value, or `None` to remove the config.
        value: Option<String>,
    },
    /// Sets the pointer to a partition's remote tier. Needs `corelog.version` 3, as do the next two.
    RemotePointer {
        /// The topic's id.
        topic_id: Uuid,
        /// The partition's index.
        partition: i32,
        /// The new pointer.
        pointer: RemotePointer,
    },
    /// Identifies the cluster's remote store.
    RemoteOwner {
        /// The name of an object that the store must have.
        marker: String,
    },
    /// Requests the deletion of a deleted topic's remote objects, or records that they are gone.
    RemotePurge {
        /// The deleted topic's id.
        topic_id: Uuid,
        /// True if no object is left.
        is_done: bool,
    },
    /// Records that an operator has removed a controller from the quorum, or has then unregistered it (KIP-1312).
    RemovedController {
        /// The controller's node id.
        id: i32,
        /// True until the controller is unregistered.
        is_registered: bool,
    },
    /// Starts an operation. Needs `corelog.version` 5, as do the next four.
    Operation {
        /// The id of the operation.
        id: u64,
        /// The goal and the origin.
        definition: Definition,
    },
    /// Updates or ends an operation.
    OperationProgress {
        /// The id of the operation.
        id: u64,
        /// The complete new progress.
        progress: Progress,
    },
    /// Marks a partition's reassignment as the work of an operation, or removes the mark.
    Move {
        /// The id of the partition's topic.
        topic_id: Uuid,
        /// The partition's index.
        partition: i32,
        /// The move, or `None` if it has ended.
        state: Option<ActiveMove>,
    },
    /// Marks a node as drained or decommissioned, or removes the mark.
    NodeMode {
        /// The node id.
        id: i32,
        /// The new mode, or `None` for an ordinary node.
        mode: Option<NodeMode>,
    },
    /// Records that an operator has chosen the replicas of partitions, so the automatic balancer leaves them alone.
    PinPartitions {
        /// The id of the topic.
        topic_id: Uuid,
        /// The indexes of the partitions.
        partitions: Vec<i32>,
    },
}

/// An error decoding a metadata record.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The kind or version is unknown, which means that a newer build wrote the record.
    #[error("metadata record of kind {kind}, version {version} is not supported by this version of Corelog")]
    Unknown {
        /// The kind code in the record header.
        kind: u16,
        /// The version in the record header.
        version: u8,
    },
    /// The body does not match the format of the record's kind.
    #[error("malformed metadata record of kind {kind}")]
    Malformed {
        /// The kind code in the record header.
        kind: u16,
    },
    /// The input ends in the middle of a record.
    #[error("truncated metadata record")]
    Truncated,
}

/// Declares the record kinds with their on-disk codes.
macro_rules! kinds {
    ($($kind:ident = $number:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u16)]
        enum Kind {
            $($kind = $number,)*
        }

        impl Kind {
            fn from_number(number: u16) -> Option<Kind> {
                match number {
                    $($number => Some(Kind::$kind),)*
                    _ => None,
                }
            }

            #[cfg(test)]
            const ALL: &[Kind] = &[$(Kind::$kind,)*];
        }
    };
}

// Never reuse a code. A new kind takes the next code after the highest.
kinds! {
    Cluster = 1,
    Topic = 2,
    Partition = 3,
    RemoveTopic = 4,
    TopicConfig = 5,
    BrokerConfig = 6,
    ProducerIds = 7,
    RegisterBroker = 8,
    Acl = 16,
    ClientQuota = 17,
    ScramCredential = 18,
    Feature = 19,
    ResourceConfig = 20,
    BrokerStatus = 21,
    UnregisterBroker = 22,
    Voter = 23,
    NodeInfo = 24,
    ScramSecret = 25,
    DelegationToken = 26,
    RemotePointer = 27,
    RemoteOwner = 28,
    RemotePurge = 29,
    ChosenClusterId = 30,
    RemovedController = 31,
    Operation = 32,
    OperationProgress = 33,
    Move = 34,
    NodeMode = 35,
    PinPartitions = 36,
}

impl Kind {
    fn newest_version(self) -> u8 {
        match self {
            Kind::Partition => 2,
            Kind::RegisterBroker => 1,
            _ => 0,
        }
    }
}

const HEADER_BYTES: usize = 7;

impl MetadataRecord {
    /// Formats the record for display, hiding config values that are or may be secret.
    pub fn to_redacted_string(&self) -> String {
        match self {
            MetadataRecord::BrokerConfig { broker, name, value: Some(_) } if !is_safe_to_display(name) => {
                let value = Some("[hidden]".to_owned());
                format!("{:?}", MetadataRecord::BrokerConfig { broker: *broker, name: name.clone(), value })
            }
            other => format!("{other:?}"),
        }
    }

    /// Appends the encoded record to `out`.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        out.put_u16(self.kind() as u16);
        out.put_u8(self.version());
        out.put_u32(0);
        self.encode_body(out);
        if self.version() >= 1 {
            self.encode_version_1(out);
        }
        if let (2.., MetadataRecord::Partition { state, .. }) = (self.version(), self) {
            out.put_u8(state.keeps_min_isr.into());
        }
        let body = u32::try_from(out.len() - start - HEADER_BYTES).expect("a metadata record is smaller than 4 GiB");
        out[start + 3..start + HEADER_BYTES].copy_from_slice(&body.to_be_bytes());
    }

    fn version(&self) -> u8 {
        let needs_1 = match self {
            MetadataRecord::Partition { state, .. } if state.keeps_min_isr => return 2,
            MetadataRecord::Partition { state, .. } => {
                let PartitionState { elr, adding, removing, unclean_epoch, last_known_leader, .. } = state;
                [elr, adding, removing].iter().any(|ids| !ids.is_empty())
                    || *unclean_epoch >= 0
                    || *last_known_leader >= 0
            }
            MetadataRecord::RegisterBroker(Broker { epoch, directories, status, .. }) => {
                *epoch != 0 || !directories.is_empty() || *status != BrokerStatus::default()
            }
            _ => false,
        };
        needs_1.into()
    }

    fn kind(&self) -> Kind {
        match self {
            MetadataRecord::Cluster { .. } => Kind::Cluster,
            MetadataRecord::ChosenClusterId { .. } => Kind::ChosenClusterId,
            MetadataRecord::Topic { .. } => Kind::Topic,
            MetadataRecord::Partition { .. } => Kind::Partition,
            MetadataRecord::RemoveTopic { .. } => Kind::RemoveTopic,
            MetadataRecord::TopicConfig { .. } => Kind::TopicConfig,
            MetadataRecord::BrokerConfig { .. } => Kind::BrokerConfig,
            MetadataRecord::ProducerIds { .. } => Kind::ProducerIds,
            MetadataRecord::RegisterBroker(_) => Kind::RegisterBroker,
            MetadataRecord::BrokerStatus { .. } => Kind::BrokerStatus,
            MetadataRecord::UnregisterBroker { .. } => Kind::UnregisterBroker,
            MetadataRecord::Voter { .. } => Kind::Voter,
            MetadataRecord::NodeInfo { .. } => Kind::NodeInfo,
            MetadataRecord::Acl { .. } => Kind::Acl,
            MetadataRecord::ClientQuota { .. } => Kind::ClientQuota,
            MetadataRecord::ScramCredential { .. } => Kind::ScramCredential,
            MetadataRecord::ScramSecret(_) => Kind::ScramSecret,
            MetadataRecord::DelegationToken { .. } => Kind::DelegationToken,
            MetadataRecord::Feature { .. } => Kind::Feature,
            MetadataRecord::ResourceConfig { .. } => Kind::ResourceConfig,
            MetadataRecord::RemotePointer { .. } => Kind::RemotePointer,
            MetadataRecord::RemoteOwner { .. } => Kind::RemoteOwner,
            MetadataRecord::RemotePurge { .. } => Kind::RemotePurge,
            MetadataRecord::RemovedController { .. } => Kind::RemovedController,
            MetadataRecord::Operation { .. } => Kind::Operation,
            MetadataRecord::OperationProgress { .. } => Kind::OperationProgress,
            MetadataRecord::Move { .. } => Kind::Move,
            MetadataRecord::NodeMode { .. } => Kind::NodeMode,
            MetadataRecord::PinPartitions { .. } => Kind::PinPartitions,
        }
    }

    fn encode_body(&self, out: &mut BytesMut) {
        match self {
            MetadataRecord::Cluster { id } | MetadataRecord::ChosenClusterId { id } => put_text(out, id),
            MetadataRecord::Topic { id, name } => {
                out.put_slice(&id.0);
                put_text(out, name);
            }
            MetadataRecord::Partition { topic_id, partition, state } => {
                out.put_slice(&topic_id.0);
                out.put_i32(*partition);
                out.put_i32(state.leader);
                out.put_i32(state.leader_epoch);
                out.put_i32(state.partition_epoch);
                put_ids(out, &state.replicas);
                put_ids(out, &state.isr);
            }
            MetadataRecord::RemoveTopic { id } => out.put_slice(&id.0),
            MetadataRecord::TopicConfig { topic_id, name, value } => {
                out.put_slice(&topic_id.0);
                put_text(out, name);
                put_value(out, value.as_deref());
            }
            MetadataRecord::BrokerConfig { broker, name, value } => {
                out.put_i32(broker.unwrap_or(-1));
                put_text(out, name);
                put_value(out, value.as_deref());
            }
            MetadataRecord::ProducerIds { next } => out.put_i64(*next),
            MetadataRecord::RemotePointer { topic_id, partition, pointer } => {
                out.put_slice(&topic_id.0);
                out.put_i32(*partition);
                pointer.encode(out);
            }
            MetadataRecord::RemoteOwner { marker } => put_text(out, marker),
            MetadataRecord::RemotePurge { topic_id, is_done } => {
                out.put_slice(&topic_id.0);
                out.put_u8((*is_done).into());
            }
            MetadataRecord::RegisterBroker(Broker { id, incarnation, endpoints, rack, shards, .. }) => {
                out.put_i32(*id);
                out.put_slice(&incarnation.0);
                out.put_u32(*shards);
                put_value(out, rack.as_deref());
                put_endpoints(out, endpoints);
            }
            MetadataRecord::BrokerStatus { id, status } => {
                out.put_i32(*id);
                put_status(out, *status);
            }
            MetadataRecord::UnregisterBroker { id } => out.put_i32(*id),
            MetadataRecord::RemovedController { id, is_registered } => {
                out.put_i32(*id);
                out.put_u8((*is_registered).into());
            }
            MetadataRecord::Operation { id, definition: Definition { goal, cause, started_ms, voters } } => {
                out.put_u64(*id);
                put_goal(out, goal);
                put_value(out, cause.as_deref());
                out.put_i64(*started_ms);
                out.put_u32(*voters);
            }
            MetadataRecord::OperationProgress { id, progress } => {
                let Progress { state, throttle, done, queued, has_changed_voters, ended_ms, outcome } = progress;
                out.put_u64(*id);
                out.put_u8(*state as u8);
                [*throttle, done.moves, done.bytes, queued.moves, queued.bytes]
                    .into_iter()
                    .for_each(|n| out.put_u64(n));
                out.put_u8((*has_changed_voters).into());
                out.put_i64(*ended_ms);
                put_value(out, outcome.as_deref());
            }
            MetadataRecord::Move { topic_id, partition, state } => {
                out.put_slice(&topic_id.0);
                out.put_i32(*partition);
                out.put_u8(state.is_some().into());
                if let Some(ActiveMove { from, bytes }) = state {
                    put_ids(out, from);
                    out.put_u64(*bytes);
                }
            }
            MetadataRecord::NodeMode { id, mode } => {
                out.put_i32(*id);
                out.put_u8(mode.map_or(0, |mode| mode as u8));
            }
            MetadataRecord::PinPartitions { topic_id, partitions } => {
                out.put_slice(&topic_id.0);
                put_ids(out, partitions);
            }
            MetadataRecord::Voter { id, voter } => {
                out.put_i32(*id);
                put_value(out, voter.as_ref().map(|voter| voter.address.as_str()));
                voter.iter().for_each(|voter| out.put_slice(&voter.directory_id.0));
            }
            MetadataRecord::NodeInfo { id, node_info } => {
                out.put_i32(*id);
                out.put_u64(node_info.disk_generation);
                put_endpoints(out, node_info.controller_endpoint.as_slice());
                // Static minimums are stored in the feature list, where older builds keep and ignore unknown names.
                let mut entries = node_info.features.clone();
                entries.extend(node_info.static_min_isr.iter().map(|(name, value)| (name.clone(), *value..=*value)));
                out.put_u32(u32::try_from(entries.len()).expect("the feature count fits in a u32"));
                for (name, levels) in &entries {
                    put_text(out, name);
                    out.put_i16(*levels.start());
                    out.put_i16(*levels.end());
                }
            }
            MetadataRecord::Acl { binding, removed } => {
                out.put_u8((*removed).into());
                put_acl(out, binding);
            }
            MetadataRecord::ClientQuota { entity, key, value } => {
                out.put_u8(u8::try_from(entity.len()).expect("a quota entity's component count fits in a u8"));
                for (kind, name) in entity {
                    out.put_u8(*kind as u8);
                    put_value(out, name.as_deref());
                }
                put_text(out, key);
                out.put_u8(value.is_some().into());
                out.put_f64(value.unwrap_or(0.0));
            }
            MetadataRecord::ScramCredential { user, mechanism, credential } => {
                put_text(out, user);
                out.put_i8(mechanism.code());
                out.put_u8(credential.is_some().into());
                credential.iter().for_each(|credential| put_credential(out, credential));
            }
            MetadataRecord::ScramSecret(secret) => put_bytes(out, &secret.0),
            MetadataRecord::DelegationToken { id, token } => {
                put_text(out, id);
                out.put_u8(token.is_some().into());
                token.iter().for_each(|token| put_token(out, token));
            }
            MetadataRecord::Feature { name, level } => {
                put_text(out, name);
                out.put_i16(*level);
            }
            MetadataRecord::ResourceConfig { kind, resource, name, value } => {
                out.put_i8(*kind as i8);
                put_text(out, resource);
                put_text(out, name);
                put_value(out, value.as_deref());
            }
        }
    }

    fn encode_version_1(&self, out: &mut BytesMut) {
        match self {
            MetadataRecord::Partition { state, .. } => {
                [&state.elr, &state.adding, &state.removing].into_iter().for_each(|ids| put_ids(out, ids));
                out.put_i32(state.unclean_epoch);
                out.put_i32(state.last_known_leader);
            }
            MetadataRecord::RegisterBroker(broker) => {
                out.put_i64(broker.epoch);
                out.put_u32(u32::try_from(broker.directories.len()).expect("the directory count fits in a u32"));
                broker.directories.iter().for_each(|id| out.put_slice(&id.0));
                put_status(out, broker.status);
            }
            _ => unreachable!(
                "cannot encode this metadata record as version 1: only Partition and RegisterBroker records have \
                 that version"
            ),
        }
    }

    /// Completes this record by decoding from `body` the fields that format version 1 added. Returns `None` if they are
    /// malformed. The inverse of [`MetadataRecord::encode_version_1`].
    fn with_version_1(mut self, body: &mut Bytes) -> Option<MetadataRecord> {
        match &mut self {
            MetadataRecord::Partition { state, .. } => {
                (state.elr, state.adding, state.removing) = (get_ids(body)?, get_ids(body)?, get_ids(body)?);
                (state.unclean_epoch, state.last_known_leader) = (body.try_get_i32().ok()?, body.try_get_i32().ok()?);
            }
            MetadataRecord::RegisterBroker(broker) => {
                broker.epoch = body.try_get_i64().ok()?;
                broker.directories = (0..body.try_get_u32().ok()?).map(|_| get_uuid(body)).collect::<Option<_>>()?;
                broker.status = get_status(body)?;
            }
            _ => unreachable!(
                "cannot decode this metadata record as version 1: only Partition and RegisterBroker records have \
                 that version"
            ),
        }
        Some(self)
    }

    /// Decodes and consumes the record at the front of `bytes`.
    ///
    /// # Errors
    /// Fails if the record is truncated, malformed or unknown. The position of `bytes` is then unspecified.
    pub(crate) fn decode(bytes: &mut Bytes) -> Result<MetadataRecord, RecordError> {
        let kind = bytes.try_get_u16().map_err(|_| RecordError::Truncated)?;
        let version = bytes.try_get_u8().map_err(|_| RecordError::Truncated)?;
        let length = bytes.try_get_u32().map_err(|_| RecordError::Truncated)? as usize;
        let known = Kind::from_number(kind).filter(|known| version <= known.newest_version());
        let known = known.ok_or(RecordError::Unknown { kind, version })?;
        if length > bytes.len() {
            return Err(RecordError::Truncated);
        }
        let mut body = bytes.split_to(length);
        let record = decode_body(known, &mut body);
        let mut record = if version >= 1 { record.and_then(|record| record.with_version_1(&mut body)) } else { record };
        if let (2.., Some(MetadataRecord::Partition { state, .. })) = (version, &mut record) {
            state.keeps_min_isr = body.try_get_u8().map_err(|_| RecordError::Malformed { kind })? != 0;
        }
        record.filter(|_| body.is_empty()).ok_or(RecordError::Malformed { kind })
    }

    /// Decodes all records in `bytes`.
    ///
    /// # Errors
    /// Fails if any record is truncated, malformed or unknown.
    pub fn decode_all(mut bytes: Bytes) -> Result<Vec<MetadataRecord>, RecordError> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            records.push(MetadataRecord::decode(&mut bytes)?);
        }
        Ok(records)
    }
}

/// Decodes the version 0 fields of a record. Returns `None` if they are malformed.
fn decode_body(kind: Kind, body: &mut Bytes) -> Option<MetadataRecord> {
    let decode = match kind {
        Kind::Cluster => decode_cluster,
        Kind::ChosenClusterId => decode_chosen_cluster_id,
        Kind::Topic => decode_topic,
        Kind::Partition => decode_partition,
        Kind::RemoveTopic => decode_remove_topic,
        Kind::TopicConfig => decode_topic_config,
        Kind::BrokerConfig => decode_broker_config,
        Kind::ProducerIds => decode_producer_ids,
        Kind::Acl => decode_acl,
        Kind::ClientQuota => decode_client_quota,
        Kind::ScramCredential => decode_scram_credential,
        Kind::ScramSecret => decode_scram_secret,
        Kind::DelegationToken => decode_delegation_token,
        Kind::Feature => decode_feature,
        Kind::ResourceConfig => decode_resource_config,
        Kind::RegisterBroker => decode_register_broker,
        Kind::BrokerStatus => decode_broker_status,
        Kind::UnregisterBroker => decode_unregister_broker,
        Kind::Voter => decode_voter,
        Kind::NodeInfo => decode_node_info,
        Kind::RemotePointer => decode_remote_pointer,
        Kind::RemoteOwner => decode_remote_owner,
        Kind::RemotePurge => decode_remote_purge,
        Kind::RemovedController => decode_removed_controller,
        Kind::Operation => decode_operation,
        Kind::OperationProgress => decode_operation_progress,
        Kind::Move => decode_move,
        Kind::NodeMode => decode_node_mode,
        Kind::PinPartitions => decode_pin_partitions,
    };
    decode(body)
}

fn decode_operation(body: &mut Bytes) -> Option<MetadataRecord> {
    let (id, goal, cause) = (body.try_get_u64().ok()?, get_goal(body)?, get_value(body)?);
    let (started_ms, voters) = (body.try_get_i64().ok()?, body.try_get_u32().ok()?);
    Some(MetadataRecord::Operation { id, definition: Definition { goal, cause, started_ms, voters } })
}

fn decode_operation_progress(body: &mut Bytes) -> Option<MetadataRecord> {
    let work = |body: &mut Bytes| Some(Work { moves: body.try_get_u64().ok()?, bytes: body.try_get_u64().ok()? });
    Some(MetadataRecord::OperationProgress {
        id: body.try_get_u64().ok()?,
        progress: Progress {
            state: OperationState::from_code(body.try_get_u8().ok()?)?,
            throttle: body.try_get_u64().ok()?,
            done: work(body)?,
            queued: work(body)?,
            has_changed_voters: body.try_get_u8().ok()? != 0,
            ended_ms: body.try_get_i64().ok()?,
            outcome: get_value(body)?,
        },
    })
}

fn decode_move(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::Move {
        topic_id: get_uuid(body)?,
        partition: body.try_get_i32().ok()?,
        state: match body.try_get_u8().ok()? {
            0 => None,
            _ => Some(ActiveMove { from: get_ids(body)?, bytes: body.try_get_u64().ok()? }),
        },
    })
}

fn decode_node_mode(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::NodeMode {
        id: body.try_get_i32().ok()?,
        mode: match body.try_get_u8().ok()? {
            0 => None,
            code => Some([NodeMode::Drained, NodeMode::Decommissioned].into_iter().find(|mode| *mode as u8 == code)?),
        },
    })
}

fn decode_pin_partitions(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::PinPartitions { topic_id: get_uuid(body)?, partitions: get_ids(body)? })
}

fn put_goal(out: &mut BytesMut, goal: &Goal) {
    match goal {
        Goal::Drain { node } => {
            out.put_u8(1);
            out.put_i32(*node);
        }
        Goal::Decommission { node } => {
            out.put_u8(2);
            out.put_i32(*node);
        }
        Goal::Rebalance => out.put_u8(3),
        Goal::SetReplicas { topics, replicas } => {
            out.put_u8(4);
            out.put_u32(u32::try_from(topics.len()).expect("the topic count fits in a u32"));
            topics.iter().for_each(|topic| put_text(out, topic));
            out.put_u16(*replicas);
        }
    }
}

fn get_goal(body: &mut Bytes) -> Option<Goal> {
    Some(match body.try_get_u8().ok()? {
        1 => Goal::Drain { node: body.try_get_i32().ok()? },
        2 => Goal::Decommission { node: body.try_get_i32().ok()? },
        3 => Goal::Rebalance,
        4 => Goal::SetReplicas {
            topics: (0..body.try_get_u32().ok()?).map(|_| get_text(body)).collect::<Option<_>>()?,
            replicas: body.try_get_u16().ok()?,
        },
        _ => return None,
    })
}

fn decode_remote_pointer(body: &mut Bytes) -> Option<MetadataRecord> {
    let (topic_id, partition) = (get_uuid(body)?, body.try_get_i32().ok()?);
    Some(MetadataRecord::RemotePointer { topic_id, partition, pointer: RemotePointer::decode(body)? })
}

fn decode_remote_owner(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::RemoteOwner { marker: get_text(body)? })
}

fn decode_remote_purge(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::RemotePurge { topic_id: get_uuid(body)?, is_done: body.try_get_u8().ok()? != 0 })
}

fn decode_removed_controller(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::RemovedController {
        id: body.try_get_i32().ok()?,
        is_registered: body.try_get_u8().ok()? != 0,
    })
}

fn decode_cluster(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::Cluster { id: get_text(body)? })
}

fn decode_chosen_cluster_id(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ChosenClusterId { id: get_text(body)? })
}

fn decode_topic(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::Topic { id: get_uuid(body)?, name: get_text(body)? })
}

fn decode_partition(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::Partition {
        topic_id: get_uuid(body)?,
        partition: body.try_get_i32().ok()?,
        state: PartitionState {
            leader: body.try_get_i32().ok()?,
            leader_epoch: body.try_get_i32().ok()?,
            partition_epoch: body.try_get_i32().ok()?,
            replicas: get_ids(body)?,
            isr: get_ids(body)?,
            ..PartitionState::UNASSIGNED
        },
    })
}

fn decode_remove_topic(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::RemoveTopic { id: get_uuid(body)? })
}

fn decode_topic_config(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::TopicConfig { topic_id: get_uuid(body)?, name: get_text(body)?, value: get_value(body)? })
}

fn decode_broker_config(body: &mut Bytes) -> Option<MetadataRecord> {
    let broker = body.try_get_i32().ok()?;
    Some(MetadataRecord::BrokerConfig {
        broker: (broker >= 0).then_some(broker),
        name: get_text(body)?,
        value: get_value(body)?,
    })
}

fn decode_producer_ids(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ProducerIds { next: body.try_get_i64().ok()? })
}

fn decode_acl(body: &mut Bytes) -> Option<MetadataRecord> {
    let removed = body.try_get_u8().ok()? != 0;
    Some(MetadataRecord::Acl { binding: get_acl(body)?, removed })
}

fn decode_client_quota(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ClientQuota {
        entity: get_entity(body)?,
        key: get_text(body)?,
        value: {
            let is_set = body.try_get_u8().ok()? != 0;
            Some(body.try_get_f64().ok()?).filter(|_| is_set)
        },
    })
}

fn decode_scram_credential(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ScramCredential {
        user: get_text(body)?,
        mechanism: ScramMechanism::from_code(body.try_get_i8().ok()?)?,
        credential: match body.try_get_u8().ok()? {
            0 => None,
            _ => Some(get_credential(body)?),
        },
    })
}

fn decode_scram_secret(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ScramSecret(Secret(get_bytes(body)?)))
}

fn decode_delegation_token(body: &mut Bytes) -> Option<MetadataRecord> {
    let (id, is_set) = (get_text(body)?, body.try_get_u8().ok()? != 0);
    Some(MetadataRecord::DelegationToken { id, token: if is_set { Some(get_token(body)?.into()) } else { None } })
}

fn decode_feature(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::Feature { name: get_text(body)?, level: body.try_get_i16().ok()? })
}

fn decode_resource_config(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::ResourceConfig {
        kind: ResourceKind::from_code(body.try_get_i8().ok()?)?,
        resource: get_text(body)?,
        name: get_text(body)?,
        value: get_value(body)?,
    })
}

fn decode_register_broker(body: &mut Bytes) -> Option<MetadataRecord> {
    let (id, incarnation, shards) = (body.try_get_i32().ok()?, get_uuid(body)?, body.try_get_u32().ok()?);
    let (rack, endpoints) = (get_value(body)?, get_endpoints(body)?);
    Some(MetadataRecord::RegisterBroker(Broker { id, incarnation, endpoints, rack, shards, ..Broker::default() }))
}

fn decode_broker_status(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::BrokerStatus { id: body.try_get_i32().ok()?, status: get_status(body)? })
}

fn decode_unregister_broker(body: &mut Bytes) -> Option<MetadataRecord> {
    Some(MetadataRecord::UnregisterBroker { id: body.try_get_i32().ok()? })
}

fn decode_voter(body: &mut Bytes) -> Option<MetadataRecord> {
    let id = body.try_get_i32().ok()?;
    let voter = match get_value(body)? {
        Some(address) => Some(Voter { address, directory_id: get_uuid(body)? }),
        None => None,
    };
    Some(MetadataRecord::Voter { id, voter })
}

fn decode_node_info(body: &mut Bytes) -> Option<MetadataRecord> {
    let (id, disk_generation, controller_endpoint) =
        (body.try_get_i32().ok()?, body.try_get_u64().ok()?, get_endpoints(body)?.pop());
    let feature = |body: &mut Bytes| Some((get_text(body)?, body.try_get_i16().ok()?..=body.try_get_i16().ok()?));
    let mut features = (0..body.try_get_u32().ok()?).map(|_| feature(body)).collect::<Option<BTreeMap<_, _>>>()?;
    let settings = min_isr::setting_names().filter_map(|name| features.remove_entry(name));
    let static_min_isr = settings.map(|(name, value)| (name, *value.start())).collect();
    Some(MetadataRecord::NodeInfo {
        id,
        node_info: NodeInfo { features, controller_endpoint, disk_generation, static_min_isr },
    })
}

fn put_credential(out: &mut BytesMut, credential: &ScramCredential) {
    let ScramCredential { salt, stored_key, server_key, iterations } = credential;
    [salt, stored_key, server_key].into_iter().for_each(|bytes| put_bytes(out, bytes));
    out.put_i32(*iterations);
}

fn get_credential(body: &mut Bytes) -> Option<ScramCredential> {
    let (salt, stored_key, server_key) = (get_bytes(body)?, get_bytes(body)?, get_bytes(body)?);
    Some(ScramCredential { salt, stored_key, server_key, iterations: body.try_get_i32().ok()? })
}

fn put_token(out: &mut BytesMut, token: &DelegationToken) {
    let DelegationToken { owner, requester, renewers, issue_ms, expiry_ms, max_ms, digest, credentials } = token;
    put_text(out, owner);
    put_text(out, requester);
    out.put_u32(u32::try_from(renewers.len()).expect("the renewer count fits in a u32"));
    renewers.iter().for_each(|renewer| put_text(out, renewer));
    [issue_ms, expiry_ms, max_ms].into_iter().for_each(|ms| out.put_i64(*ms));
    put_bytes(out, digest);
    credentials.iter().for_each(|credential| put_credential(out, credential));
}

fn get_token(body: &mut Bytes) -> Option<DelegationToken> {
    Some(DelegationToken {
        owner: get_text(body)?,
        requester: get_text(body)?,
        renewers: (0..body.try_get_u32().ok()?).map(|_| get_text(body)).collect::<Option<_>>()?,
        issue_ms: body.try_get_i64().ok()?,
        expiry_ms: body.try_get_i64().ok()?,
        max_ms: body.try_get_i64().ok()?,
        digest: get_bytes(body)?,
        credentials: [get_credential(body)?, get_credential(body)?],
    })
}

fn put_endpoints(out: &mut BytesMut, endpoints: &[Endpoint]) {
    out.put_u32(u32::try_from(endpoints.len()).expect("the endpoint count fits in a u32"));
    for Endpoint { listener, host, port } in endpoints {
        put_text(out, listener);
        put_text(out, host);
        out.put_u16(*port);
    }
}

fn get_endpoints(body: &mut Bytes) -> Option<Vec<Endpoint>> {
    let endpoint = |body: &mut Bytes| {
        Some(Endpoint { listener: get_text(body)?, host: get_text(body)?, port: body.try_get_u16().ok()? })
    };
    (0..body.try_get_u32().ok()?).map(|_| endpoint(body)).collect()
}

fn put_status(out: &mut BytesMut, status: BrokerStatus) {
    out.put_u8(status.fence.map_or(0, |fence| fence as u8));
    out.put_u8(status.survived_connection_refused.into());
}

fn get_status(body: &mut Bytes) -> Option<BrokerStatus> {
    let fence = match body.try_get_u8().ok()? {
        0 => None,
        code => Some(FenceReason::from_code(code)?),
    };
    Some(BrokerStatus { fence, survived_connection_refused: body.try_get_u8().ok()? != 0 })
}

fn put_text(out: &mut BytesMut, text: &str) {
    put_bytes(out, text.as_bytes());
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("a record field is smaller than 4 GiB"));
    out.put_slice(bytes);
}

fn put_acl(out: &mut BytesMut, binding: &AclBinding) {
    let AclBinding { resource, rule } = binding;
    out.put_i8(resource.kind.code());
    out.put_i8(resource.pattern.code());
    put_text(out, &resource.name);
    put_text(out, &rule.principal);
    put_text(out, &rule.host);
    out.put_i8(rule.operation.code());
    out.put_i8(rule.permission.code());
}

fn put_value(out: &mut BytesMut, value: Option<&str>) {
    out.put_u8(value.is_some().into());
    if let Some(value) = value {
        put_text(out, value);
    }
}

fn put_ids(out: &mut BytesMut, ids: &[i32]) {
    out.put_u32(u32::try_from(ids.len()).expect("the broker count fits in a u32"));
    ids.iter().for_each(|id| out.put_i32(*id));
}

fn get_text(body: &mut Bytes) -> Option<String> {
    String::from_utf8(get_bytes(body)?).ok()
}

fn get_bytes(body: &mut Bytes) -> Option<Vec<u8>> {
    let length = body.try_get_u32().ok()? as usize;
    if length > body.len() {
        return None;
    }
    Some(body.split_to(length).to_vec())
}

fn get_acl(body: &mut Bytes) -> Option<AclBinding> {
    let resource = ResourcePattern {
        kind: ResourceType::from_code(body.try_get_i8().ok()?)?,
        pattern: PatternType::from_code(body.try_get_i8().ok()?)?,
        name: get_text(body)?,
    };
    let rule = AclRule {
        principal: get_text(body)?,
        host: get_text(body)?,
        operation: Operation::from_code(body.try_get_i8().ok()?)?,
        permission: Permission::from_code(body.try_get_i8().ok()?)?,
    };
    Some(AclBinding { resource, rule })
}

fn get_entity(body: &mut Bytes) -> Option<Entity> {
    let kinds = body.try_get_u8().ok()?;
    let kind = |body: &mut Bytes| {
        let code = body.try_get_u8().ok()?;
        let kind = EntityType::ALL.into_iter().find(|kind| *kind as u8 == code)?;
        Some((kind, get_value(body)?))
    };
    (0..kinds).map(|_| kind(body)).collect()
}

fn get_value(body: &mut Bytes) -> Option<Option<String>> {
    match body.try_get_u8().ok()? {
        0 => Some(None),
        1 => Some(Some(get_text(body)?)),
        _ => None,
    }
}

fn get_ids(body: &mut Bytes) -> Option<Vec<i32>> {
    let count = body.try_get_u32().ok()? as usize;
    if count > body.len() / size_of::<i32>() {
        return None;
    }
    Some((0..count).map(|_| body.get_i32()).collect())
}

fn get_uuid(body: &mut Bytes) -> Option<Uuid> {
    let mut id = [0; 16];
    body.try_copy_to_slice(&mut id).ok()?;
    Some(Uuid(id))
}

/// Encodes `records` back to back.
pub fn encode_all(records: &[MetadataRecord]) -> Bytes {
    let mut out = BytesMut::new();
    records.iter().for_each(|record| record.encode(&mut out));
    out.freeze()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn one_of_each() -> Vec<MetadataRecord> {
        let id = Uuid([7; 16]);
        let state = PartitionState { leader_epoch: 4, partition_epoch: 5, ..PartitionState::new(vec![3, 1], vec![3]) };
        let (elr, adding, removing) = (vec![1], vec![6], vec![7]);
        let of_cluster =
            PartitionState { elr, adding, removing, unclean_epoch: 2, last_known_leader: 1, ..state.clone() };
        let status = BrokerStatus { fence: Some(FenceReason::ConnectionRefused), survived_connection_refused: true };
        let broker_config =
            |broker| MetadataRecord::BrokerConfig { broker, name: "message.max.bytes".to_owned(), value: None };
        vec![
            MetadataRecord::Cluster { id: "8ABSq1GTRX6ocHhEMEERaA".to_owned() },
            MetadataRecord::Topic { id, name: "orders".to_owned() },
            MetadataRecord::Partition { topic_id: id, partition: 2, state },
            MetadataRecord::TopicConfig { topic_id: id, name: "retention.ms".to_owned(), value: Some("5".to_owned()) },
            broker_config(None),
            broker_config(Some(0)),
            MetadataRecord::ProducerIds { next: 1000 },
            MetadataRecord::RegisterBroker(Broker {
                id: 3,
                incarnation: Uuid([9; 16]),
                endpoints: vec![Endpoint { listener: "PLAINTEXT".to_owned(), host: "b3".to_owned(), port: 9092 }],
                rack: Some("r".to_owned()),
                shards: 4,
                ..Broker::default()
            }),
            MetadataRecord::Partition { topic_id: id, partition: 2, state: of_cluster },
            MetadataRecord::RegisterBroker(Broker { epoch: 8, directories: vec![id], status, ..Broker::default() }),
            MetadataRecord::BrokerStatus { id: 3, status },
            MetadataRecord::UnregisterBroker { id: 3 },
            MetadataRecord::Voter { id: 3, voter: Some(Voter { directory_id: id, address: "[::1]:9093".to_owned() }) },
            MetadataRecord::Voter { id: 3, voter: None },
            MetadataRecord::NodeInfo {
                id: 3,
                node_info: NodeInfo {
                    features: [("share.version".to_owned(), 0..=1)].into(),
                    controller_endpoint: Some(Endpoint {
                        listener: "CONTROLLER".to_owned(),
                        host: "c".to_owned(),
                        port: 9094,
                    }),
                    disk_generation: 6,
                    static_min_isr: [("min.insync.replicas".to_owned(), 2)].into(),
                },
            },
            MetadataRecord::RemoveTopic { id },
            MetadataRecord::Acl { binding: acl(), removed: true },
            quota(Some(12.5)),
            quota(None),
            credential(None),
            credential(Some(ScramCredential::new(ScramMechanism::Sha512, b"salt", b"salted", 4096))),
            MetadataRecord::ScramSecret(Secret(vec![5; 32])),
            MetadataRecord::DelegationToken { id: "a".to_owned(), token: None },
            MetadataRecord::DelegationToken { id: "a".to_owned(), token: Some(DelegationToken::expiring_at(7).into()) },
            MetadataRecord::Feature { name: "share.version".to_owned(), level: 1 },
            MetadataRecord::ResourceConfig {
                kind: ResourceKind::Group,
                resource: "g".to_owned(),
                name: "consumer.session.timeout.ms".to_owned(),
                value: Some("50000".to_owned()),
            },
        ]
    }

    fn acl() -> AclBinding {
        AclBinding {
            resource: ResourcePattern {
                kind: ResourceType::Group,
                pattern: PatternType::Prefixed,
                name: "g".to_owned(),
            },
            rule: AclRule {
                principal: "User:bob".to_owned(),
                host: "*".to_owned(),
                operation: Operation::Read,
                permission: Permission::Deny,
            },
        }
    }

    fn quota(value: Option<f64>) -> MetadataRecord {
        let entity = Entity::from([(EntityType::User, Some("u".to_owned())), (EntityType::ClientId, None)]);
        MetadataRecord::ClientQuota { entity, key: "request_percentage".to_owned(), value }
    }

    fn credential(credential: Option<ScramCredential>) -> MetadataRecord {
        MetadataRecord::ScramCredential { user: "u".to_owned(), mechanism: ScramMechanism::Sha512, credential }
    }

    fn added_in_version_3() -> Vec<MetadataRecord> {
        let pointer = <RemotePointer as crate::link::field::Field>::samples(1, crate::version::Version::V3)[0];
        vec![
            MetadataRecord::RemotePointer { topic_id: Uuid([1; 16]), partition: 2, pointer },
            MetadataRecord::RemoteOwner { marker: "owner/a.b".into() },
            MetadataRecord::RemotePurge { topic_id: Uuid([1; 16]), is_done: true },
        ]
    }

    fn added_in_version_4() -> Vec<MetadataRecord> {
        vec![
            MetadataRecord::ChosenClusterId { id: "orders".to_owned() },
            MetadataRecord::RemovedController { id: 3, is_registered: true },
        ]
    }

    fn added_in_version_5() -> Vec<MetadataRecord> {
        let topic_id = Uuid([1; 16]);
        let operation = |goal| MetadataRecord::Operation {
            id: 4,
            definition: Definition { goal, cause: Some("skew".to_owned()), started_ms: 5, voters: 3 },
        };
        let progress = Progress {
            state: OperationState::Cancelled,
            throttle: 6,
            done: Work { moves: 7, bytes: 8 },
            queued: Work { moves: 9, bytes: 10 },
            has_changed_voters: true,
            ended_ms: 11,
            outcome: Some("replaced".to_owned()),
        };
        let state = PartitionState { adding: vec![1], keeps_min_isr: true, ..PartitionState::new(vec![3, 1], vec![3]) };
        vec![
            MetadataRecord::Partition { topic_id, partition: 2, state },
            operation(Goal::Drain { node: 1 }),
            operation(Goal::Decommission { node: 2 }),
            operation(Goal::Rebalance),
            operation(Goal::SetReplicas { topics: vec!["orders".to_owned()], replicas: 3 }),
            MetadataRecord::OperationProgress { id: 4, progress },
            MetadataRecord::Move { topic_id, partition: 2, state: Some(ActiveMove { from: vec![3, 1], bytes: 9 }) },
            MetadataRecord::Move { topic_id, partition: 2, state: None },
            MetadataRecord::NodeMode { id: 1, mode: Some(NodeMode::Drained) },
            MetadataRecord::NodeMode { id: 1, mode: Some(NodeMode::Decommissioned) },
            MetadataRecord::NodeMode { id: 1, mode: None },
            MetadataRecord::PinPartitions { topic_id, partitions: vec![0, 2] },
        ]
    }

    #[test]
    fn records_round_trip() {
        let records = [one_of_each(), added_in_version_3(), added_in_version_4(), added_in_version_5()].concat();
        let kinds: BTreeSet<Kind> = records.iter().map(MetadataRecord::kind).collect();
        assert!(kinds.iter().eq(Kind::ALL), "the samples cover every record kind");
        assert_eq!(MetadataRecord::decode_all(encode_all(&records)), Ok(records));
    }

    #[test]
    fn records_match_the_golden_file() {
        let sample = |record: MetadataRecord| (encode_all(std::slice::from_ref(&record)).into(), format!("{record:?}"));
        let samples: Vec<_> = one_of_each().into_iter().map(sample).collect();
        crate::link::samples::check_golden_bytes("v1/metadata-records", crate::version::Version::V1, &samples);
        let samples: Vec<_> = added_in_version_3().into_iter().map(sample).collect();
        crate::link::samples::check_golden_bytes("v3/metadata-records", crate::version::Version::V3, &samples);
        let samples: Vec<_> = added_in_version_4().into_iter().map(sample).collect();
        crate::link::samples::check_golden_bytes("v4/metadata-records", crate::version::Version::V4, &samples);
        let samples: Vec<_> = added_in_version_5().into_iter().map(sample).collect();
        crate::link::samples::check_golden_bytes("v5/metadata-records", crate::version::Version::V5, &samples);
    }

    #[test]
    fn single_node_records_use_version_0() {
        let versions = one_of_each().into_iter().filter(|record| record.kind().newest_version() > 0);
        let versions: Vec<u8> = versions.map(|record| encode_all(&[record])[2]).collect();
        assert_eq!(versions, [0, 0, 1, 1]);
    }

    #[test]
    fn truncated_records_are_rejected() {
        for record in one_of_each() {
            let bytes = encode_all(std::slice::from_ref(&record));
            for end in 1..bytes.len() {
                assert_eq!(MetadataRecord::decode_all(bytes.slice(..end)), Err(RecordError::Truncated));
            }
        }
    }

    #[test]
    fn unknown_kind_and_version_are_reported() {
        let mut bytes = BytesMut::from(&encode_all(&[MetadataRecord::ProducerIds { next: 1 }])[..]);
        bytes[2] = 9;
        let error = MetadataRecord::decode_all(bytes.clone().freeze()).expect_err("an unknown version is rejected");
        assert_eq!(error, RecordError::Unknown { kind: Kind::ProducerIds as u16, version: 9 });
        bytes[1] = 200;
        let error = MetadataRecord::decode_all(bytes.freeze()).expect_err("an unknown kind is rejected");
        assert_eq!(error, RecordError::Unknown { kind: 200, version: 9 });
    }
}
