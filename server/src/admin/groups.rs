//! Lists and describes classic, consumer and share groups, with their lag.
//!
//! A description takes three steps, each batched per broker: the coordinators give the members, then the offsets, and
//! then the lag.

mod lag;
mod members;
mod offsets;
pub(crate) mod seek;

use std::collections::{BTreeMap, BTreeSet};

use engine::protocol::messages::list_groups::ListGroupsRequest;
use serde::Serialize;

pub(crate) use self::lag::LagTrend;
use super::routing::omitted;
use super::{
    AdminClient, AdminError, AdminResult, CoordinatorType, ErrorKind, Results, Target, TopicPartition, check_error,
    did_you_mean, in_parallel,
};

/// The most groups in one request. It limits the size of a response.
const MAX_GROUPS: usize = 500;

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
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct GroupList {
    /// Sorted by name.
    pub groups: Vec<GroupSummary>,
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
    pub id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub host: String,
    /// The assigned partitions, by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
}

/// A group's position in one partition. Only Corelog reports `start`, `stable_end`, `age_ms` and `retention_ratio`.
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
    /// True if the error of `age_ms` may exceed both two seconds and 5 %.
    pub is_age_estimate: bool,
    /// How near the first unconsumed record is to deletion. At 1, it is past a retention limit.
    pub retention_ratio: Option<f64>,
    /// The id of the member that has the partition; in a share group, of the first such member.
    pub member: Option<String>,
    /// Why the lag is unknown.
    pub error: Option<String>,
    /// The text that the consumer has committed with the offset.
    #[serde(skip)]
    pub metadata: String,
}

impl GroupPartition {
    fn id(&self) -> TopicPartition {
        TopicPartition::new(&self.topic, self.partition)
    }
}

impl GroupDescription {
    /// Returns true if the group's age comes from a partition whose age is an estimate.
    pub(crate) fn is_age_estimate(&self) -> bool {
        self.partitions.iter().any(|it| it.is_age_estimate && it.age_ms == self.age_ms)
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
    }

    pub(crate) fn into_summary(self) -> GroupSummary {
        let mut topics: Vec<String> = self.partitions.iter().map(|it| it.topic.clone()).collect();
        topics.dedup();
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

impl AdminClient {
    /// Returns the sorted ids of the groups on the brokers that respond.
    pub(crate) fn group_names(&self) -> AdminResult<Vec<String>> {
        Ok(self.find_group_names()?.0)
    }

    /// Lists all groups that the client may describe.
    pub(crate) fn list_groups(&self) -> AdminResult<GroupList> {
        let (names, warnings) = self.find_group_names()?;
        self.summarize_groups(&names, warnings)
    }

    /// Lists the named groups. The list's warnings begin with `warnings`.
    pub(crate) fn summarize_groups(&self, names: &[String], mut warnings: Vec<String>) -> AdminResult<GroupList> {
        let (mut groups, mut failures) = (Vec::new(), BTreeMap::<String, Vec<String>>::new());
        for (name, result) in self.group_positions(names)? {
            match result {
                Ok(group) => groups.push(group),
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => failures.entry(error.message).or_default().push(name),
            }
        }
        warnings.extend(failures.into_iter().map(|(message, names)| match &names[..] {
            [name] => format!("Group {name} is not listed: {message}"),
            _ => format!("{} groups, such as {}, are not listed: {message}", names.len(), names[0]),
        }));
        self.measure_lag(&mut groups)?;
        Ok(GroupList { groups: groups.into_iter().map(GroupDescription::into_summary).collect(), warnings })
    }

    /// Describes those of the named groups whose coordinator responds, without their trends.
    pub(crate) fn describe_groups(&self, names: &[String]) -> AdminResult<Vec<GroupDescription>> {
        let mut groups = Vec::from_iter(self.group_positions(names)?.into_values().flatten());
        self.measure_lag(&mut groups)?;
        Ok(groups)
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

    /// Returns the group ids, and a warning for each broker that did not list its groups.
    pub(crate) fn find_group_names(&self) -> AdminResult<(Vec<String>, Vec<String>)> {
        let listed = in_parallel(self.cluster()?.live_brokers(), |broker| {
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
        Ok((names.into_iter().collect(), warnings))
    }

    /// Returns each group with its members and offsets, but without its lag.
    pub(crate) fn group_positions(&self, names: &[String]) -> AdminResult<Results<String, GroupDescription>> {
        self.per_coordinator(CoordinatorType::Group, names.iter().cloned(), |broker, names| {
            let mut all = Results::new();
            for names in names.chunks(MAX_GROUPS) {
                let mut groups = self.group_members(broker, names)?;
                self.add_offsets(broker, &mut groups)?;
                if self.is_for_http() {
                    self.deny_hidden_assignments(&mut groups)?;
                }
                all.append(&mut groups);
            }
            Ok(all)
        })
    }
}
