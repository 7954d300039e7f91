//! Wire encoding of controller requests and replies between nodes.
//!
//! See [`crate::link::field`] for how to add a field or a variant.

use bytes::Bytes;

use crate::controller::brokers::{Fencing, Registration, SuspectLogs};
use crate::controller::elections::{ElectionType, Reassignment};
use crate::controller::features::FeatureUpdate;
use crate::controller::node_info::NodeAnnouncement;
use crate::controller::operations::load::LoadReport;
use crate::controller::operations::steps::{Move, Step};
use crate::controller::quotas::QuotaAlteration;
use crate::controller::scram::{SaltedPassword, ScramAlteration};
use crate::controller::sessions::Heartbeat;
use crate::controller::voters::{NodeState, QuorumState};
use crate::controller::{
    ConfigChange, ConfigEntry, ConfigResource, ConfigSynonym, ControllerReply, ControllerRequest, CreatedTopic,
    DeletedTopic, NewPartitions, NewTopic, NewTopicState, ProducerIds, TopicName,
};
use crate::link::field::{fields, sent_as, variants};
use crate::metadata::MetadataRecord;
use crate::metadata::acls::{
    AclBinding, AclFilter, AclRule, Operation, PatternFilter, PatternType, Permission, ResourcePattern, ResourceType,
};
use crate::metadata::brokers::{Broker, FenceReason, NodeInfo, Voter};
use crate::metadata::configs::ConfigType;
use crate::metadata::configs::broker_configs::ConfigSource;
use crate::metadata::operations::{Goal, OperationState, Work};
use crate::metadata::partitions::IsrChange;
use crate::metadata::records::encode_all;
use crate::metadata::scram::Secret;
use crate::metadata::tokens::DelegationToken;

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
    #[since(V2)] 29 => RestoreLeaders(ids),
    #[since(V2)] 30 => RestoreVote(id, voter),
    #[since(V3)] 31 => ChangeRemote(changes),
    #[since(V3)] 32 => RestoreRemote(restore),
    #[since(V4)] 33 => UnregisterController(id),
    #[since(V5)] 34 => Operate(step),
    #[since(V5)] 35 => Operations(json),
});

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
    #[since(V5)] 18 => Operations(result),
});

variants!(Step {
    1 => Start { goal, cause, throttle, queued, now_ms },
    2 => Advance { id, start, revert, queued },
    3 => MoveLeaders,
    4 => AddVoter(id, node, voter),
    5 => RemoveVoter(id, node),
    6 => End { id, state, outcome, now_ms },
    7 => SetThrottle(id, throttle),
    8 => Undrain(node, now_ms),
});
variants!(Goal { 1 => Drain { node }, 2 => Decommission { node }, 3 => Rebalance, 4 => SetReplicas { topics, replicas } });
variants!(OperationState { 0 => Running, 1 => Done, 2 => Cancelled, 3 => Failed });
fields!(Move { id, from, to, bytes });
fields!(Work { moves, bytes });
fields!(LoadReport {
    disk,
    max_replica_bytes,
    sizes,
    #[since(V6)]
    counts_overhead
});

fields!(NewTopic { name, partitions, replication_factor, assignments, configs });
fields!(TopicName { name, id });
fields!(NewPartitions { name, count, assignments });
fields!(CreatedTopic { name, result });
fields!(NewTopicState { id, partitions, replication_factor, configs });
fields!(DeletedTopic { name, id, result });
fields!(ProducerIds { first, count });

sent_as!(
    ConfigResource: (i8, String),
    |resource| (resource.to_wire().0, resource.to_wire().1.to_owned()),
    |(kind, name)| Some(ConfigResource::from_wire(kind, name))
);
fields!(ConfigChange { name, operation, value });
fields!(ConfigEntry { name, value, source, read_only, is_sensitive, kind, synonyms });
fields!(ConfigSynonym { name, value, source });
variants!(ConfigSource {
    1 => DynamicTopic,
    2 => DynamicBroker,
    3 => DynamicDefaultBroker,
    4 => StaticBroker,
    5 => Default,
    6 => BrokerLogger,
    7 => ClientMetrics,
    8 => Group,
});
variants!(ConfigType {
    1 => Boolean,
    2 => String,
    3 => Int,
    4 => Short,
    5 => Long,
    6 => Double,
    7 => List,
    8 => Class,
    9 => Password,
});

sent_as!(
    Broker: Bytes,
    |broker| encode_all(&[MetadataRecord::RegisterBroker(broker.clone())]),
    |mut bytes| match MetadataRecord::decode(&mut bytes) {
        Ok(MetadataRecord::RegisterBroker(broker)) => Some(broker),
        _ => None,
    },
    sample: Broker::default()
);
sent_as!(
    NodeInfo: Bytes,
    |profile| encode_all(&[MetadataRecord::NodeInfo { id: 0, node_info: profile.clone() }]),
    |mut bytes| match MetadataRecord::decode(&mut bytes) {
        Ok(MetadataRecord::NodeInfo { node_info: profile, .. }) => Some(profile),
        _ => None,
    },
    sample: NodeInfo::default()
);
fields!(NodeAnnouncement { id, directory_id, address, node_info });
fields!(Heartbeat { broker, incarnation, echo, is_ready, is_stopping });
fields!(Registration { broker, directories, suspect_logs, is_disk_replaced });
fields!(SuspectLogs {
    unverified_ends,
    only_known,
    with_gaps,
    disk_generation,
    #[since(V2)]
    relies_on_other_replicas
});
fields!(Fencing { brokers, witnesses });
variants!(FenceReason { 1 => Starting, 2 => Unresponsive, 3 => ConnectionRefused, 4 => Restarted, 5 => Stopping });
fields!(IsrChange { leader, leader_epoch, partition_epoch, isr });
variants!(ElectionType { 0 => Preferred, 1 => Unclean });
fields!(Reassignment { topic, partition, replicas });
fields!(Voter { directory_id, address });
fields!(QuorumState { leader, term, committed, nodes });
fields!(NodeState { id, directory_id, is_voter, applied, last_contact_ms, caught_up_ms });

fields!(AclBinding { resource, rule });
fields!(ResourcePattern { kind, pattern, name });
fields!(AclRule { principal, host, operation, permission });
fields!(AclFilter { kind, name, pattern, principal, host, operation, permission });
variants!(PatternFilter { 1 => Any, 2 => Match, 3 => Of(pattern) });
sent_as!(ResourceType: i8, |it| it.code(), ResourceType::from_code);
sent_as!(PatternType: i8, |it| it.code(), PatternType::from_code);
sent_as!(Operation: i8, |it| it.code(), Operation::from_code);
sent_as!(Permission: i8, |it| it.code(), Permission::from_code);

fields!(QuotaAlteration { entity, values });
fields!(ScramAlteration { user, mechanism, secret });
fields!(SaltedPassword { iterations, salt, salted_password });
sent_as!(Secret: Bytes, |secret| secret.0.clone().into(), |bytes| Some(Secret(bytes.into())));
sent_as!(
    DelegationToken: Bytes,
    |token| encode_all(&[MetadataRecord::DelegationToken { id: String::new(), token: Some(token.clone().into()) }]),
    |mut bytes| match MetadataRecord::decode(&mut bytes) {
        Ok(MetadataRecord::DelegationToken { token, .. }) => token.map(|token| *token),
        _ => None,
    },
    sample: DelegationToken::expiring_at(7)
);
fields!(FeatureUpdate { name, level, upgrade_type });
