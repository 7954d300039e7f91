//! Lists and describes classic, consumer and share groups, with their lag.
//!
//! A description takes three steps, each batched per broker: the coordinators give the members, then the offsets, and
//! then the lag.
//!
//! Invariant: a group that does not fit into the memory for an HTTP request is left out of a list with a warning. It
//! does not affect the other groups.

mod lag;
mod members;
mod offsets;
pub(crate) mod seek;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_broker::http_memory::RequestMemory;
use engine_coordinator::CoordinatorKind;
use serde::{Serialize, Serializer};
use units::count;
use wire::protocol::messages::list_groups::ListGroupsRequest;

pub(crate) use self::lag::LagTrend;
pub(super) use self::offsets::MAX_COMMITTED;
use super::clock::now;
use super::metadata::{ClusterInfo, as_value};
use super::routing::omitted;
use super::{
    AdminClient, AdminError, AdminResult, CoordinatorType, ErrorKind, Results, Target, TopicPartition, check_error,
    did_you_mean, in_parallel,
};

/// The most groups in one request. It limits the size of a response.
const MAX_GROUPS: usize = 500;
/// The memory of a partition in a list, without the name of its topic.
const PARTITION_BYTES: usize = size_of::<(TopicPartition, GroupPartition)>();
/// The descriptions that an HTTP request keeps may take the memory for HTTP divided by this number.
const KEPT_MEMORY_DIVISOR: usize = 8;

/// The protocol of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum GroupKind {
    Classic,
    /// KIP-848.
    Consumer,
    /// KIP-932.
    Share,
    /// KIP-1071.
    Streams,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct GroupList<T = GroupSummary> {
    /// Sorted by name.
    pub groups: Vec<T>,
    /// Why groups are missing from the list.
    pub warnings: Vec<String>,
}

/// A group without its members and partitions.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupSummary {
    pub name: String,
    pub kind: GroupKind,
    /// Kafka's name of the state, such as `Stable`.
    pub state: String,
    pub members: usize,
    pub topics: Vec<String>,
    /// The sum of the partitions' known lags, in offsets.
    pub lag: Option<i64>,
    /// The sum of the partitions' records that are not started.
    pub not_started: i64,
    /// The age of the oldest unconsumed record.
    pub age_ms: Option<u64>,
    pub is_age_estimate: bool,
    /// Why the lag of some partitions is unknown.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct GroupDescription {
    pub name: String,
    pub kind: GroupKind,
    /// Kafka's name of the state, such as `Stable`.
    pub state: String,
    /// The id of the coordinating broker.
    pub coordinator: i32,
    /// `consumer` for consumers, and empty for a group that has only ever committed offsets.
    pub protocol_type: String,
    pub assignor: String,
    pub members: Vec<GroupMember>,
    /// Why a streams group is in the state `NotReady`, as a sentence.
    pub not_ready_reason: Option<String>,
    /// The partitions that have a committed offset or are assigned to a member, sorted. Measuring the lag adds the
    /// other partitions of the group's topics.
    pub partitions: Vec<GroupPartition>,
    /// The sum of the partitions' known lags, in offsets.
    pub lag: Option<i64>,
    /// The sum of the partitions' records that are not started.
    pub not_started: i64,
    /// The greatest of the partitions' known ages.
    pub age_ms: Option<u64>,
    pub trend: Option<LagTrend>,
    /// Why the lag of some partitions is unknown.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupMember {
    #[serde(serialize_with = "as_value")]
    #[cfg_attr(test, schemars(with = "String"))]
    pub id: Arc<str>,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub host: String,
    /// The assigned partitions, by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
    /// In a streams group, the tasks whose state the member keeps as a standby, as `SUBTOPOLOGY_PARTITION`.
    pub standby_tasks: Vec<String>,
}

/// A group's position in one partition. Only Corelog reports `start`, `stable_end`, `age_ms`, `idle_ms` and
/// `retention_ratio`.
#[derive(Debug, Clone, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GroupPartition {
    pub topic: String,
    pub partition: i32,
    /// The committed offset, or the start offset of a share group.
    pub committed: Option<i64>,
    /// The offset from which the lag counts: `committed`, or else the end of the log when the group first subscribed or
    /// committed to the topic.
    pub lag_from: Option<i64>,
    /// The high watermark.
    pub end: Option<i64>,
    /// `end` minus `lag_from`, which may be negative. For a share group, the offsets that are not yet acknowledged.
    pub lag: Option<i64>,
    /// Without a committed offset, the offsets from `start` to `lag_from`. The group may or may not read them.
    pub not_started: i64,
    /// The log start offset.
    pub start: Option<i64>,
    /// The last stable offset.
    pub stable_end: Option<i64>,
    /// The time since the first unconsumed record was appended; 0 if there is none.
    pub age_ms: Option<u64>,
    /// The time since the group last changed this offset or its members.
    pub idle_ms: Option<u64>,
    /// True if the error of `age_ms` may exceed both two seconds and 5 %.
    pub is_age_estimate: bool,
    /// How near the first unconsumed record is to deletion. At 1, it is past a retention limit.
    pub retention_ratio: Option<f64>,
    /// The id of the member that has the partition; in a share group, of the first such member.
    #[serde(serialize_with = "as_optional_text")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub member: Option<Arc<str>>,
    /// Why the lag is unknown.
    pub error: Option<String>,
    /// The text that the consumer has committed with the offset.
    #[serde(skip)]
    pub metadata: String,
}

fn as_optional_text<S: Serializer>(text: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_deref().serialize(serializer)
}

impl GroupPartition {
    pub(crate) fn id(&self) -> TopicPartition {
        TopicPartition::new(&self.topic, self.partition)
    }
}

impl GroupDescription {
    /// Returns true if the group's age comes from a partition whose age is an estimate.
    pub(crate) fn is_age_estimate(&self) -> bool {
        self.partitions.iter().any(|it| it.is_age_estimate && it.age_ms == self.age_ms)
    }

    /// Estimates the memory that the description occupies.
    fn memory_bytes(&self) -> usize {
        let partition_bytes = |it: &GroupPartition| {
            PARTITION_BYTES + it.topic.len() + it.metadata.len() + it.error.as_ref().map_or(0, String::len)
        };
        let member_bytes = |it: &GroupMember| {
            let topics = it.assignment.iter().map(|(topic, indexes)| topic.len() + size_of_val(&indexes[..]));
            let text_bytes = it.id.len() + it.client_id.len() + it.instance_id.as_ref().map_or(0, String::len);
            // The smallest map takes the memory of eleven topics.
            (11 + it.assignment.len()) * size_of::<(String, Vec<i32>)>() + text_bytes + topics.sum::<usize>()
        };
        let lists = self.partitions.iter().map(partition_bytes).chain(self.members.iter().map(member_bytes));
        let text_bytes = self.name.len() + self.protocol_type.len() + self.assignor.len();
        size_of::<GroupDescription>() + text_bytes + lists.sum::<usize>()
    }

    /// Sets the partitions: those in `positions`, and those that are assigned without an offset.
    fn set_partitions(&mut self, mut positions: BTreeMap<TopicPartition, GroupPartition>) {
        for member in &self.members {
            for (topic, partitions) in &member.assignment {
                for partition in partitions {
                    let position = positions.entry(TopicPartition::new(topic, *partition)).or_default();
                    position.member.get_or_insert_with(|| member.id.clone());
                }
            }
        }
        let named = |(id, it): (TopicPartition, _)| GroupPartition { topic: id.topic, partition: id.partition, ..it };
        self.partitions = positions.into_iter().map(named).collect();
        self.partitions.shrink_to_fit();
    }

    pub(crate) fn into_summary(self) -> GroupSummary {
        let topics = self.partitions.chunk_by(|one, next| one.topic == next.topic);
        let topics = topics.map(|partitions| partitions[0].topic.clone()).collect();
        let is_age_estimate = self.is_age_estimate();
        let GroupDescription { name, kind, state, members, lag, not_started, age_ms, error, .. } = self;
        GroupSummary {
            name,
            kind,
            state,
            members: members.len(),
            topics,
            lag,
            not_started,
            age_ms,
            is_age_estimate,
            error,
        }
    }
}

/// The groups that are missing from a list, by the reason.
type Failures = BTreeMap<String, Vec<String>>;

fn describe_failures(failures: Failures, effect: &str) -> impl Iterator<Item = String> {
    failures.into_iter().map(move |(reason, names)| match &names[..] {
        [name] => format!("Group {name} is {effect}: {reason}"),
        _ => format!("{} groups, such as {}, are {effect}: {reason}", names.len(), names[0]),
    })
}

impl AdminClient {
    /// Returns the sorted ids of the groups on the brokers that respond.
    pub(crate) fn group_names(&self) -> AdminResult<Vec<String>> {
        Ok(self.find_group_names()?.0)
    }

    /// Lists the named groups. The list's warnings begin with `warnings`.
    pub(crate) fn summarize_groups(&self, names: &[String], mut warnings: Vec<String>) -> AdminResult<GroupList> {
        let mut groups = Vec::new();
        let mut failures = Failures::new();
        self.visit_groups(names, |name, result| match result {
            Ok(group) => groups.push(group.into_summary()),
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Err(error) => failures.entry(error.message).or_default().push(name),
        })?;
        warnings.extend(describe_failures(failures, "not listed"));
        Ok(GroupList { groups, warnings })
    }

    /// Describes those of the named groups whose coordinator responds, without their trends. If their descriptions do
    /// not fit into the memory for an HTTP request, the largest are left out with a warning.
    pub(crate) fn describe_groups(&self, names: &[String]) -> AdminResult<GroupList<GroupDescription>> {
        let limit = RequestMemory::with_current(|memory| memory.map_or(usize::MAX, RequestMemory::limit));
        let mut by_size = BTreeMap::new();
        let mut kept_bytes = 0;
        let mut failures = Failures::new();
        self.visit_groups(names, |name, result| {
            match result {
                Ok(group) => {
                    kept_bytes += group.memory_bytes();
                    by_size.insert((group.memory_bytes(), name), group);
                }
                Err(error) if error.kind == ErrorKind::Overloaded => {
                    failures.entry(error.message).or_default().push(name)
                }
                Err(_) => {}
            }
            while kept_bytes > limit / KEPT_MEMORY_DIVISOR
                && let Some(((bytes, name), _)) = by_size.pop_last()
            {
                kept_bytes -= bytes;
                let reason = "The groups do not all fit into the memory that this node has for HTTP requests. Use the \
                              corelog command, or raise --memory.";
                failures.entry(reason.to_owned()).or_default().push(name);
            }
        })?;
        let mut groups = Vec::from_iter(by_size.into_values());
        groups.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(GroupList { groups, warnings: describe_failures(failures, "left out").collect() })
    }

    /// Calls `visit` with each of the named groups and its lag. Groups that do not fit into the memory together are
    /// split in halves, until a single group fails.
    fn visit_groups(
        &self,
        names: &[String],
        mut visit: impl FnMut(String, AdminResult<GroupDescription>),
    ) -> AdminResult<()> {
        let hurried = self.without_memory_wait();
        let deadline = now() + self.timeout();
        let mut parts = vec![names];
        while let Some(names) = parts.pop() {
            let admin = if names.len() == 1 && now() < deadline { self } else { &hurried };
            match (admin.measured_groups(names), names) {
                (Ok(groups), _) => groups.into_iter().for_each(|(name, result)| visit(name, result)),
                (Err(error), [name]) if error.kind == ErrorKind::Overloaded => visit(name.clone(), Err(error)),
                (Err(error), [_, _, ..]) if error.kind == ErrorKind::Overloaded => {
                    let (first, second) = names.split_at(names.len() / 2);
                    parts.extend([second, first]);
                }
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns each group with its lag. Fails as a whole if any group has found too little memory.
    fn measured_groups(&self, names: &[String]) -> AdminResult<Results<String, GroupDescription>> {
        let mut results = Results::new();
        let mut groups = Vec::new();
        for (name, result) in self.group_positions(names)? {
            match result {
                Ok(group) => groups.push(group),
                Err(error) if error.kind == ErrorKind::Overloaded => return Err(error),
                Err(error) => drop(results.insert(name, Err(error))),
            }
        }
        self.measure_lag(&mut groups)?;
        results.extend(groups.into_iter().map(|group| (group.name.clone(), Ok(group))));
        Ok(results)
    }

    /// Describes one group, with the trend of its lag if the coordinator knows it. If the group does not exist, the
    /// error suggests a similar name.
    pub(crate) fn describe_group(&self, name: &str) -> AdminResult<GroupDescription> {
        let mut group = self.existing_group(name)?;
        self.measure_lag(std::slice::from_mut(&mut group))?;
        group.trend = self.lag_trend(&group);
        Ok(group)
    }

    /// Describes a group without its lag.
    pub(crate) fn existing_group(&self, name: &str) -> AdminResult<GroupDescription> {
        self.find_group(name)?.ok_or_else(|| {
            let error = AdminError::new(ErrorKind::NotFound, format!("Group {name} does not exist"));
            if self.is_for_http() {
                return error;
            }
            let names = self.group_names().unwrap_or_default();
            match did_you_mean(name, names.iter().map(String::as_str)).trim_start() {
                "" => error.and("Run `corelog group list` to see the groups"),
                suggestion => error.and(suggestion),
            }
        })
    }

    /// Describes a group without its lag. Returns `None` if it does not exist.
    fn find_group(&self, name: &str) -> AdminResult<Option<GroupDescription>> {
        if name.is_empty() {
            return Err(AdminError::invalid("A group id must not be empty"));
        }
        match self.group_positions(&[name.to_owned()])?.remove(name).ok_or_else(omitted)? {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns the group ids, and a warning for each reason why groups may be missing.
    pub(crate) fn find_group_names(&self) -> AdminResult<(Vec<String>, Vec<String>)> {
        let cluster = self.cluster()?;
        let listed = in_parallel(cluster.live_brokers(), |broker| {
            self.read(Target::Broker(*broker), &ListGroupsRequest::default(), 0..=5, |response| {
                check_error(response.error_code, None)?;
                Ok(Vec::from_iter(response.groups.iter().map(|group| group.group_id.to_string())))
            })
        });
        if let Some(Err(error)) = listed.values().next().filter(|_| listed.values().all(Result::is_err)) {
            return Err(error.clone());
        }
        let (mut names, mut warnings) = (BTreeSet::new(), Vec::new());
        for (broker, result) in listed {
            match result {
                Ok(listed) => names.extend(listed),
                Err(error) => warnings.push(format!("The groups of broker {broker} are not listed: {error}")),
            }
        }
        warnings.extend(self.missing_coordinators(&cluster));
        Ok((names.into_iter().collect(), warnings))
    }

    /// Returns a warning if a broker is fenced, unless all its groups are known to have a new coordinator. No broker
    /// lists a group that has none.
    pub(super) fn missing_coordinators(&self, cluster: &ClusterInfo) -> Option<String> {
        let fenced = cluster.brokers.iter().find(|broker| broker.is_fenced)?.id;
        let name = CoordinatorKind::Group.topic();
        match self.find_topics(&[name]).and_then(|mut found| found.remove(name).ok_or_else(omitted)?) {
            Ok(topic) => {
                let offline = topic.partitions.iter().filter(|it| it.leader.is_none()).count();
                let partitions = count(offline, "offline partition");
                (offline > 0).then(|| format!("Groups may be missing, because {name} has {partitions}."))
            }
            Err(error) if error.kind == ErrorKind::NotFound => None,
            Err(_) => Some(format!("Groups may be missing, because broker {fenced} is fenced.")),
        }
    }

    /// Returns each group with its members and offsets, but without its lag.
    fn group_positions(&self, names: &[String]) -> AdminResult<Results<String, GroupDescription>> {
        self.per_coordinator(CoordinatorType::Group, names.iter().cloned(), |broker, names| {
            let mut all = Results::new();
            for names in names.chunks(MAX_GROUPS) {
                let mut groups = self.group_members(broker, names)?;
                self.add_offsets(broker, &mut groups)?;
                all.append(&mut groups);
            }
            Ok(all)
        })
    }
}
