//! A streams group (KIP-1071), whose members run the tasks of one Kafka Streams application.
//!
//! A *task* is one partition of a subtopology. The first member sends the `topology`, from which a `plan` derives
//! the tasks and the internal topics. While a topic is missing or wrongly partitioned, the group is `NotReady` and
//! assigns nothing. Otherwise the `assignor` gives each task to one member as an *active* task, and to others as
//! *standby* tasks, which keep copies of its state. The members are the threads of the application's processes.
//!
//! Invariants: at most one member owns an active task. No two members of one process own the same task in any role,
//! because they share the directory of its state.

mod assignor;
mod describe;
mod growth;
mod heartbeat;
mod plan;
pub(crate) mod records;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::memory::heap::{block_bytes, map_bytes, named_bytes, release_if_empty, shared_bytes};
use engine_runtime::stats::limits::Limit;
pub(super) use growth::max_growth;
pub use heartbeat::StreamsHeartbeatReply;
use plan::Plan;
pub use plan::{InternalTopic, Status};
use records::{Change, StreamsChange};
use topology::Topology;
use wire::protocol::Uuid;

use super::config::{GroupConfig, MembershipConfig};
use super::interval::AssignmentIntervals;
use super::membership::{self, Membership, Partitions, Protocol, extend_hash, topics_hash};
use super::records::impl_conversions;
use super::{Group, GroupContext};

/// The most standby tasks for one task, whatever the configs say. It limits the records of one assignment.
const MAX_STANDBY_REPLICAS: usize = 6;
/// The most client tags of a member, and the most that the assignor compares.
const MAX_CLIENT_TAGS: usize = 16;

/// A group that uses the streams protocol.
pub(crate) type StreamsGroup = Membership<Streams>;
type MemberMetadata = membership::MemberMetadata<StreamsDetails>;
type Member = membership::Member<TaskSet, StreamsDetails>;
type CurrentAssignment = membership::CurrentAssignment<TaskSet>;
type Tasks = Partitions<TaskSet>;

/// The way in which a member runs a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Role {
    /// The member processes the task's records.
    #[default]
    Active,
    /// The member keeps a copy of the task's state up to date.
    Standby,
    /// A temporary standby before a move. Clients can report such tasks, but no assignor of Kafka 4.4 creates them.
    Warmup,
}

const ROLES: [Role; 3] = [Role::Active, Role::Standby, Role::Warmup];

/// The tasks of one subtopology in one role.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct TaskSet {
    role: Role,
    subtopology: Arc<str>,
}

impl TaskSet {
    fn with_role(&self, role: Role) -> TaskSet {
        TaskSet { role, subtopology: self.subtopology.clone() }
    }
}

/// Lists the tasks of one role as values of `$ids`, one of the generated types named `TaskIds`.
macro_rules! list_tasks {
    ($tasks:expr, $role:expr, $ids:ident) => {
        Vec::from_iter($tasks.iter().filter(|(set, _)| set.role == $role).map(|(set, all)| {
            let mut ids = $ids::default();
            ids.subtopology_id = set.subtopology.to_string().into();
            ids.partitions.extend(all);
            ids
        }))
    };
}
use list_tasks;

/// Collects three lists of a generated type named `TaskIds`, in the order of [`ROLES`].
macro_rules! collect_tasks {
    ($lists:expr) => {
        assignment(ROLES.into_iter().zip($lists).flat_map(|(role, list)| {
            list.iter()
                .map(move |it| (TaskSet { role, subtopology: (*it.subtopology_id).into() }, it.partitions.clone()))
        }))
    };
}
use collect_tasks;

/// The metadata that only the members of streams groups have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct StreamsDetails {
    /// The epoch of the topology that the member runs.
    topology_epoch: i32,
    /// The id of the process of which the member is a thread.
    process_id: String,
    /// The host and port at which the process serves interactive queries (`application.server`).
    endpoint: Option<(String, u16)>,
    /// The values of the client's `client.tag.*` configs.
    tags: BTreeMap<String, String>,
}

impl StreamsDetails {
    fn text_bytes(&self) -> usize {
        let tags = self.tags.iter().map(|(key, value)| key.len() + value.len() + 4);
        self.process_id.len() + self.endpoint.as_ref().map_or(0, |(host, _)| host.len()) + tags.sum::<usize>()
    }
}

/// The offset of a task's state on a member's disk, or the end of its changelogs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TaskOffset {
    /// The index in [`Topology::subtopologies`].
    subtopology: usize,
    partition: i32,
    offset: i64,
}

/// The streams protocol.
#[derive(Debug, Clone, Default)]
pub(crate) struct Streams {
    topology: Option<Arc<Topology>>,
    /// The plan for `topology` and the topics as of the last heartbeat.
    plan: Arc<Plan>,
    /// The task offsets and task end offsets that each member last reported. They are not stored.
    offsets: BTreeMap<String, [Vec<TaskOffset>; 2]>,
    /// No assignment is computed before this time, so that members which start together get one assignment.
    delayed_until_ms: u64,
    /// The member that has asked all members to shut down. It is not stored.
    shutdown_by: Option<String>,
    /// Changes with the endpoints and their tasks. A member with another value receives all of them.
    endpoint_epoch: i32,
}

impl Protocol for Streams {
    const NAME: &'static str = "streams";
    const MEMBER_LIMIT: Limit = Limit::StreamsGroupMembers;
    /// A member that waits for the first assignment needs an epoch above 0.
    const INITIAL_EPOCH: i32 = 1;

    type Key = TaskSet;
    type Details = StreamsDetails;
    type Specific = StreamsChange;

    impl_conversions!(Streams);

    fn settings(config: &GroupConfig, intervals: AssignmentIntervals) -> (&MembershipConfig, u64) {
        (&config.streams.membership, intervals.streams_ms)
    }

    fn apply(group: &mut StreamsGroup, StreamsChange(topology): StreamsChange) {
        let before = std::mem::replace(&mut group.protocol.topology, topology);
        let [before, after] =
            [&before, &group.protocol.topology].map(|it| it.iter().flat_map(|it| it.inputs()).collect());
        group.subscribed.replace(&before, &after);
    }

    fn snapshot(&self) -> Option<StreamsChange> {
        self.topology.is_some().then(|| StreamsChange(self.topology.clone()))
    }

    fn tombstones(&self) -> Vec<StreamsChange> {
        vec![StreamsChange(None)]
    }

    fn measure(group: &mut StreamsGroup) -> usize {
        release_if_empty(&mut group.protocol.offsets);
        let Streams { topology, plan, offsets, shutdown_by, .. } = &group.protocol;
        let members = group.members.values().map(|member| {
            let details = &member.metadata.details;
            details.text_bytes() + map_bytes(&details.tags) + 2 * (1 + details.tags.len()) * block_bytes(16)
        });
        // A description of the group repeats the subtopology id for each offset, and must fit into the group's size.
        let subtopologies = topology.as_ref().map_or(&[][..], |topology| topology.subtopologies());
        let id_bytes = |it: &TaskOffset| subtopologies.get(it.subtopology).map_or(0, |it| it.subtopology_id.len());
        let offset_bytes = |lists: &[Vec<TaskOffset>; 2]| {
            lists.iter().flatten().map(|it| 4 * size_of::<TaskOffset>() + block_bytes(id_bytes(it))).sum()
        };
        members.sum::<usize>()
            + topology.as_ref().map_or(0, |topology| topology.memory_bytes())
            + shared_bytes(size_of::<Plan>())
            + plan.memory_bytes()
            + named_bytes(offsets, offset_bytes)
            + shutdown_by.as_ref().map_or(0, |id| block_bytes(id.len()))
    }

    fn record_bytes(group: &StreamsGroup) -> usize {
        let members = group.members.values().map(|member| member.metadata.details.text_bytes());
        members.chain(group.protocol.topology.as_ref().map(|topology| topology.record_bytes())).sum()
    }

    fn key_len(set: &TaskSet) -> usize {
        set.subtopology.len().max(1)
    }

    fn is_exclusive(set: &TaskSet) -> bool {
        set.role == Role::Active
    }

    fn key_of_topic(&self, name: &str, _: Uuid) -> Option<TaskSet> {
        let topology = self.topology.as_ref()?;
        let id = &topology.subtopologies()[topology.reader_of(name)?].subtopology_id;
        Some(TaskSet { role: Role::Active, subtopology: (**id).into() })
    }

    fn hash(group: &StreamsGroup, cx: &GroupContext<'_, '_>) -> i64 {
        let hash = topics_hash(group.protocol.topology.iter().flat_map(|it| it.required_topics()), cx.context.topics);
        let standbys = group.standby_replicas(cx) as u8;
        group
            .rack_aware_tags(cx)
            .iter()
            .fold(extend_hash(hash, &[standbys]), |hash, tag| extend_hash(hash, tag.as_bytes()))
    }

    fn state(&self) -> Option<&'static str> {
        self.plan.problem.as_ref().map(|_| "NotReady")
    }

    fn on_removed(group: &mut StreamsGroup, _: &mut GroupContext<'_, '_>) -> bool {
        let members = &group.members;
        let streams = &mut group.protocol;
        streams.offsets.retain(|id, _| members.contains_key(id));
        if members.is_empty() {
            streams.shutdown_by = None;
        }
        if members.values().any(|member| member.metadata.details.endpoint.is_some()) {
            streams.endpoint_epoch = streams.endpoint_epoch.wrapping_add(1);
        }
        true
    }

    fn on_loaded(group: &mut StreamsGroup, cx: &mut GroupContext<'_, '_>) {
        group.refresh_plan(cx);
        // The members know an epoch of the previous coordinator, which must not count as current.
        group.protocol.endpoint_epoch = ((cx.context.random)() >> 34) as i32;
    }
}

impl StreamsGroup {
    fn standby_replicas(&self, cx: &GroupContext<'_, '_>) -> usize {
        self.own_config(cx, "num.standby.replicas")
            .unwrap_or(cx.config.streams.standby_replicas)
            .min(MAX_STANDBY_REPLICAS)
    }

    fn rack_aware_tags(&self, cx: &GroupContext<'_, '_>) -> Vec<String> {
        let own: Option<String> = self.own_config(cx, "rack.aware.assignment.tags");
        let tags = own.as_ref().unwrap_or(&cx.config.streams.rack_aware_tags).split(',').map(str::trim);
        tags.filter(|tag| !tag.is_empty()).take(MAX_CLIENT_TAGS).map(str::to_owned).collect()
    }

    fn refresh_plan(&mut self, cx: &GroupContext<'_, '_>) {
        if let Some(topology) = &self.protocol.topology {
            self.protocol.plan = Arc::new(Plan::new(topology, cx.context.topics, cx.context.max_record_bytes));
        }
    }
}
