//! The encoding of the parts of controller requests and replies between nodes.
//!
//! See [`crate::link::field`] for how to add a field or a variant.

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
    ConfigChange, ConfigEntry, ConfigResource, ConfigSynonym, CreatedTopic, DeletedTopic, NewPartitions, NewTopic,
    NewTopicState, ProducerIds, TopicName,
};
use crate::link::field::{fields, sent_as, variants};
use crate::metadata::acls::{AclFilter, PatternFilter};
use crate::metadata::configs::ConfigType;
use crate::metadata::configs::broker_configs::ConfigSource;
use crate::metadata::partitions::IsrChange;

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
fields!(Move { id, from, to, bytes });
fields!(LoadReport { disk, max_replica_bytes, sizes, counts_overhead });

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

fields!(NodeAnnouncement { id, directory_id, address, node_info });
fields!(Heartbeat { broker, incarnation, echo, is_ready, is_stopping });
fields!(Registration { broker, directories, suspect_logs, is_disk_replaced });
fields!(SuspectLogs { unverified_ends, only_known, with_gaps, disk_generation, relies_on_other_replicas });
fields!(Fencing { brokers, witnesses });
fields!(IsrChange { leader, leader_epoch, partition_epoch, isr });
variants!(ElectionType { 0 => Preferred, 1 => Unclean });
fields!(Reassignment { topic, partition, replicas });
fields!(QuorumState { leader, term, committed, nodes });
fields!(NodeState { id, directory_id, is_voter, applied, last_contact_ms, caught_up_ms });

fields!(AclFilter { kind, name, pattern, principal, host, operation, permission });
variants!(PatternFilter { 1 => Any, 2 => Match, 3 => Of(pattern) });

fields!(QuotaAlteration { entity, values });
fields!(ScramAlteration { user, mechanism, secret });
fields!(SaltedPassword { iterations, salt, salted_password });
fields!(FeatureUpdate { name, level, upgrade_type });
