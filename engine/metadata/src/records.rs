//! The records of the metadata log and their encoding. Each record is one self-contained change to the image.
//!
//! A stored record is its length (u32), followed by its [`Field`] encoding, whose first byte is the record's kind. An
//! unknown kind is an error. Records are never skipped, because their effect has been acknowledged to a client.
//!
//! A record does not name its version. The fields of a released kind therefore never change; add a kind instead.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine_runtime::ids::PartitionId;
use engine_runtime::link::field::{Decoder, Encoder, Field, variants};
use engine_runtime::version::Version;
use thiserror::Error;
use wire::protocol::Uuid;

use crate::acls::AclBinding;
use crate::brokers::{Broker, BrokerStatus, NodeInfo, Voter};
use crate::configs::broker_configs::is_safe_to_display;
use crate::configs::resource_configs::ResourceKind;
use crate::degraded::BrokerCondition;
use crate::elections::{Contest, LogEndReport};
use crate::mirrors::{HeldDenial, Mirror, MirroredTopic, Position, Seal, SourceHistory, WriteDenial};
use crate::operations::{ActiveMove, Definition, NodeMode, Progress};
use crate::partitions::PartitionState;
use crate::quotas::Entity;
use crate::remote::RemotePointer;
use crate::schema_ids::SchemaIds;
use crate::scram::{ScramCredential, ScramMechanism, Secret};
use crate::tokens::DelegationToken;

/// One change to the metadata image.
#[derive(Debug, Clone, PartialEq)]
pub enum MetadataRecord {
    /// Sets the instance id, which is also the cluster id unless the operator has chosen one. This is the first record
    /// of the log.
    Cluster {
        /// The random id that bootstrap has created.
        id: String,
    },
    /// Sets the cluster id that the operator has chosen. Written only at bootstrap.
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
    /// Sets [`PartitionState::successor`]. It exists from level 3. [`MetadataRecord::encode`] writes it directly after a
    /// `Partition` record whose state has a successor.
    Nomination {
        /// The partition.
        id: PartitionId,
        /// The broker id of the successor.
        successor: i32,
    },
    /// Sets [`PartitionState::marks`]. It exists from level 3, and follows its `Partition` record like a `Nomination`.
    Marks {
        /// The partition.
        id: PartitionId,
        /// The broker id and the recovered log end offset of each marked replica.
        marks: Vec<(i32, i64)>,
    },
    /// Sets the fields of the same names in [`PartitionState`]. It exists from level 4, and follows its `Partition` record
    /// like a `Nomination`.
    Election {
        /// The partition.
        id: PartitionId,
        /// True if no ELR member may win a clean election.
        has_stale_elr: bool,
        /// The election that waits for reports, if any.
        contest: Option<Contest>,
        /// The reports so far.
        log_ends: Vec<LogEndReport>,
    },
    /// Sets [`Topic::allows_receipts`](super::image::Topic::allows_receipts). It exists from level 3.
    AllowReceipts {
        /// The id of the topic.
        topic_id: Uuid,
    },
    /// Deletes a topic with its partitions and configs.
    RemoveTopic {
        /// The id of the topic to delete.
        id: Uuid,
    },
    /// In a snapshot, follows the [`MetadataRecord::RemoveTopic`] of a topic whose name is known.
    DeletedName {
        /// The id of the deleted topic.
        id: Uuid,
        /// The CRC-32C of its name.
        checksum: u32,
    },
    /// Replaces the defaults of topic configs that a node has among its static configs.
    StaticDefaults {
        /// The node id.
        id: i32,
        /// The values, by the names of the broker configs.
        configs: BTreeMap<String, String>,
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
    /// Sets the pointer to a partition's remote tier.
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
    /// Starts an operation.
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
    /// Creates, changes or deletes a mirror.
    Mirror {
        /// The mirror's name.
        name: String,
        /// The complete mirror, or `None` to delete it.
        mirror: Option<Box<Mirror>>,
    },
    /// Makes a topic part of a mirror, or changes its phase.
    MirroredTopic {
        /// The id of the local topic.
        topic_id: Uuid,
        /// The complete state.
        topic: MirroredTopic,
    },
    /// Sets the position of a mirrored partition.
    MirrorPosition {
        /// The partition.
        id: PartitionId,
        /// The complete position.
        position: Box<Position>,
    },
    /// Seals a mirrored partition, or makes it writable.
    MirrorSeal {
        /// The partition.
        id: PartitionId,
        /// The complete seal, or `None` if the topic is attached to a mirror again.
        seal: Option<Seal>,
    },
    /// Records which mirror has added an ACL.
    MirroredAcl {
        /// The ACL, which has a record of its own.
        binding: AclBinding,
        /// The mirror's name, or `None` if no mirror may remove the ACL.
        mirror: Option<String>,
    },
    /// Records that a mirror must not copy a topic again, because the topic was deleted after it became writable.
    MirrorExclusion {
        /// The topic's name.
        topic: String,
        /// The mirror's name, or `None` to end the exclusion.
        mirror: Option<String>,
    },
    /// Sets the `--exclude-topics` of a mirror.
    MirrorExcludePattern {
        /// The name of the mirror.
        name: String,
        /// The regular expression. An empty one removes the setting.
        pattern: String,
    },
    /// Stores a denial of a mirror's source without enforcing it, or removes it.
    MirrorDenial {
        /// The name of the mirror.
        mirror: String,
        /// The denial.
        denial: WriteDenial,
        /// Its complete state, or `None` to remove it.
        held: Option<HeldDenial>,
    },
    /// Sets the newest known state of the metadata log of a mirror's source.
    MirrorHistory {
        /// The name of the mirror.
        mirror: String,
        /// The complete state, or `None` to accept whichever state the source reports next.
        history: Option<SourceHistory>,
    },
    /// Sets the condition of a registered broker.
    BrokerCondition {
        /// The broker id.
        id: i32,
        /// The new condition, or `None` for an ordinary broker.
        condition: Option<BrokerCondition>,
    },
    /// Sets the schema ids that the cluster may have used.
    SchemaIds(SchemaIds),
}
// Never reuse the number of a kind.
variants!(MetadataRecord {
    1 => Cluster { id },
    2 => ChosenClusterId { id },
    3 => Topic { id, name },
    4 => Partition { topic_id, partition, state },
    5 => RemoveTopic { id },
    6 => TopicConfig { topic_id, name, value },
    7 => BrokerConfig { broker, name, value },
    8 => ProducerIds { next },
    9 => Acl { binding, removed },
    10 => ClientQuota { entity, key, value },
    11 => ScramCredential { user, mechanism, credential },
    12 => ScramSecret(secret),
    13 => DelegationToken { id, token },
    14 => Feature { name, level },
    15 => RegisterBroker(broker),
    16 => BrokerStatus { id, status },
    17 => UnregisterBroker { id },
    18 => Voter { id, voter },
    19 => NodeInfo { id, node_info },
    20 => ResourceConfig { kind, resource, name, value },
    21 => RemotePointer { topic_id, partition, pointer },
    22 => RemoteOwner { marker },
    23 => RemotePurge { topic_id, is_done },
    24 => RemovedController { id, is_registered },
    25 => Operation { id, definition },
    26 => OperationProgress { id, progress },
    27 => Move { topic_id, partition, state },
    28 => NodeMode { id, mode },
    29 => PinPartitions { topic_id, partitions },
    30 => Mirror { name, mirror },
    31 => MirroredTopic { topic_id, topic },
    32 => MirrorPosition { id, position },
    33 => MirrorSeal { id, seal },
    34 => MirroredAcl { binding, mirror },
    35 => MirrorExclusion { topic, mirror },
    #[since(V2)]
    36 => MirrorExcludePattern { name, pattern },
    #[since(V2)]
    37 => BrokerCondition { id, condition },
    #[since(V2)]
    38 => SchemaIds(ids),
    #[since(V3)]
    39 => Nomination { id, successor },
    #[since(V3)]
    40 => Marks { id, marks },
    #[since(V3)]
    41 => AllowReceipts { topic_id },
    #[since(V4)]
    42 => Election { id, has_stale_elr, contest, log_ends },
    #[since(V4)]
    43 => MirrorDenial { mirror, denial, held },
    #[since(V4)]
    44 => MirrorHistory { mirror, history },
    #[since(V4)]
    45 => DeletedName { id, checksum },
    #[since(V4)]
    46 => StaticDefaults { id, configs },
});

/// An error decoding a metadata record.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The kind is unknown, or the fields do not match it.
    #[error("a metadata record of kind {kind} is malformed, or this version of Corelog does not know that kind")]
    Invalid {
        /// The first byte of the record.
        kind: u8,
    },
    /// The input ends in the middle of a record.
    #[error("truncated metadata record")]
    Truncated,
}

const LENGTH_BYTES: usize = size_of::<u32>();

impl MetadataRecord {
    /// Formats the record for display, hiding config values that are or may be secret.
    pub fn to_redacted_string(&self) -> String {
        match self {
            MetadataRecord::BrokerConfig { broker, name, value: Some(value) } if !is_safe_to_display(name, value) => {
                let value = Some("[hidden]".to_owned());
                format!("{:?}", MetadataRecord::BrokerConfig { broker: *broker, name: name.clone(), value })
            }
            other => format!("{other:?}"),
        }
    }

    /// Returns true if `version` has the kind of this record.
    pub fn exists_in(&self, version: Version) -> bool {
        let mut encoder = Encoder::new(version);
        self.put(&mut encoder);
        encoder.finish().is_some() && self.extensions().iter().all(|record| record.exists_in(version))
    }

    /// Returns the records that store the fields of a `Partition` record which its frozen encoding omits.
    fn extensions(&self) -> Vec<MetadataRecord> {
        let &MetadataRecord::Partition { topic_id, partition, ref state } = self else { return Vec::new() };
        let id = PartitionId { topic_id, partition };
        let nomination = state.successor.map(|successor| MetadataRecord::Nomination { id, successor });
        let marks = (!state.marks.is_empty()).then(|| MetadataRecord::Marks { id, marks: state.marks.clone() });
        let election = state.has_election_record().then(|| MetadataRecord::Election {
            id,
            has_stale_elr: state.has_stale_elr,
            contest: state.contest.clone(),
            log_ends: state.log_ends.clone(),
        });
        nomination.into_iter().chain(marks).chain(election).collect()
    }

    /// Appends the encoded record to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let start = out.len();
        out.put_u32_le(0);
        Encoder::append(out, self);
        let (header, body) = out[start..].split_at_mut(LENGTH_BYTES);
        let length = u32::try_from(body.len()).expect("a metadata record is smaller than 4 GiB");
        header.copy_from_slice(&length.to_le_bytes());
        self.extensions().iter().for_each(|extension| extension.encode(out));
    }

    /// Decodes and consumes the record at the front of `bytes`.
    ///
    /// # Errors
    /// Fails if the record is truncated, malformed or unknown. The position of `bytes` is then unspecified.
    pub fn decode(bytes: &mut Bytes) -> Result<MetadataRecord, RecordError> {
        let length = bytes.try_get_u32_le().map_err(|_| RecordError::Truncated)? as usize;
        let kind = *bytes.get(..length).and_then(<[u8]>::first).ok_or(RecordError::Truncated)?;
        let mut body = Decoder::new(bytes.split_to(length), Version::LATEST);
        MetadataRecord::get(&mut body).filter(|_| body.is_empty()).ok_or(RecordError::Invalid { kind })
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

/// Encodes `records` back to back.
pub fn encode_all(records: &[MetadataRecord]) -> Bytes {
    let mut out = BytesMut::new();
    records.iter().for_each(|record| record.encode(&mut out));
    out.freeze()
}

#[cfg(test)]
mod tests {
    use engine_runtime::link::golden;

    use super::*;

    fn samples() -> Vec<MetadataRecord> {
        MetadataRecord::samples(0, Version::LATEST)
    }

    fn encoded(record: &MetadataRecord) -> Bytes {
        encode_all(std::slice::from_ref(record))
    }

    #[test]
    fn records_round_trip() {
        let mut records = samples();
        // A message would refer to so long a string instead of copying it.
        records.insert(1, MetadataRecord::RemoteOwner { marker: "x".repeat(100_000) });
        assert_eq!(MetadataRecord::decode_all(encode_all(&records)), Ok(records));
    }

    #[test]
    fn records_match_the_golden_files() {
        for version in golden::stored_versions() {
            let samples = MetadataRecord::samples(0, version);
            let lines = Vec::from_iter(samples.iter().map(|it| (encoded(it).to_vec(), format!("{it:?}"))));
            golden::check_bytes("metadata-records", version, &lines);
        }
    }

    #[test]
    fn truncated_records_are_rejected() {
        for bytes in samples().iter().map(encoded) {
            for end in 1..bytes.len() {
                assert_eq!(MetadataRecord::decode_all(bytes.slice(..end)), Err(RecordError::Truncated));
            }
        }
    }

    #[test]
    fn invalid_records_are_rejected() {
        for (reason, body) in [
            ("an unknown kind", &[200][..]),
            ("a missing field", &[17, 1, 0]),
            ("a trailing byte", &[17, 1, 0, 0, 0, 0]),
            ("an unknown code", &[28, 1, 0, 0, 0, 1, 9]),
            ("text that is not UTF-8", &[1, 1, 0, 0, 0, 0xff]),
            ("text that is longer than the record", &[1, 0xff, 0xff, 0xff, 0xff]),
            ("a list that is longer than the record", &[&[29][..], &[0xff; 20]].concat()),
        ] {
            let bytes = [&(body.len() as u32).to_le_bytes()[..], body].concat();
            let expected = Err(RecordError::Invalid { kind: body[0] });
            assert_eq!(MetadataRecord::decode_all(bytes.into()), expected, "{reason}");
        }
    }
}
