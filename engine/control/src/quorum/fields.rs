//! The encoding of the parts of controller requests and replies between nodes.
//!
//! See [`engine_runtime::link::field`] for how to add a field or a variant.

use engine_runtime::link::field::{fields, sent_as, variants};

use crate::controller::brokers::{Fencing, Registration, SuspectLogs};
use crate::controller::elections::{ElectionType, Reassignment};
use crate::controller::features::FeatureUpdate;
use crate::controller::node_info::NodeAnnouncement;
use crate::controller::operations::load::LoadReport;
use crate::controller::operations::steps::{Move, Step};
use crate::controller::quotas::QuotaAlteration;
use crate::controller::relaxed::RecoveredEnds;
use crate::controller::scram::{SaltedPassword, ScramAlteration};
use crate::controller::sessions::Heartbeat;
use crate::controller::slow_brokers::Verdict;
use crate::controller::slow_brokers::report::HealthReport;
use crate::controller::voters::{NodeState, QuorumState};
use crate::controller::{
    ConfigChange, ConfigEntry, ConfigResource, ConfigSynonym, CreatedTopic, DeletedTopic, NewPartitions, NewTopic,
    NewTopicState, ProducerIds, TopicName,
};

variants!(Step {
    1 => Start { goal, cause, throttle, queued, now_ms },
    2 => Advance { id, start, revert, queued },
    3 => MoveLeaders,
    4 => AddVoter(id, node, voter),
    5 => RemoveVoter(id, node),
    6 => End { id, state, outcome, now_ms },
    7 => SetThrottle(id, throttle),
    8 => Undrain(node, now_ms),
    9 => LeaveIsr(node),
});
fields!(Move { id, from, to, bytes });
fields!(LoadReport { disk, max_replica_bytes, sizes, counts_overhead, rates });

fields!(HealthReport {
    interval,
    paused,
    overdue,
    writes,
    write_time,
    write_squares,
    written_bytes,
    sent_bytes,
    received_bytes,
    own_wait,
    waits,
    probe_delays,
    has_isolated_leaders
});
fields!(Verdict { slow, wants_probes });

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

fields!(NodeAnnouncement {
    id,
    directory_id,
    address,
    node_info,
    #[since(V4)]
    static_defaults
});
fields!(Heartbeat { broker, incarnation, echo, is_ready, is_stopping });
fields!(Registration { broker, directories, suspect_logs, is_disk_replaced, recovered_ends });
fields!(RecoveredEnds { ends });
fields!(SuspectLogs {
    unverified_ends,
    only_known,
    with_gaps,
    disk_generation,
    relies_on_other_replicas,
    without_slot
});
fields!(Fencing { brokers, witnesses });
variants!(ElectionType { 0 => Preferred, 1 => Unclean });
fields!(Reassignment { topic, partition, replicas });
fields!(QuorumState { leader, term, committed, nodes });
fields!(NodeState { id, directory_id, is_voter, applied, last_contact_ms, caught_up_ms });

fields!(QuotaAlteration { entity, values });
fields!(ScramAlteration { user, mechanism, secret });
fields!(SaltedPassword { iterations, salt, salted_password });
fields!(FeatureUpdate { name, level, upgrade_type });
