//! Lists, creates, changes, trims and deletes topics.

mod batch;
mod changes;
mod draft;
mod inventory;
mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use corelog_broker::stats::summary::Durability;
use engine_metadata::configs::topic_configs::DURABILITY;
use serde::Serialize;
use wire::protocol::messages::delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use wire::protocol::{ApiKey, Uuid};

use self::draft::{Draft, check_counts};
use super::client::{AdminClient, Target};
use super::configs::{ConfigChanges, ConfigResource, Configs};
use super::error::{AdminError, AdminResult, ErrorKind, check_resource};
use super::metadata::{PartitionInfo, TopicInfo, TopicPartition, as_text};
use super::offsets::{OffsetSpec, Position};
use super::routing::{Results, omitted};

/// The value of [`DURABILITY`] with which a topic acknowledges records before their flush.
pub(crate) const RELAXED: &str = "relaxed";
/// How long a list of topics waits for the controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
pub(crate) struct TopicSummary {
    pub name: String,
    pub is_internal: bool,
    pub partitions: usize,
    pub replicas: usize,
    /// The local size of the leaders' replicas. `None` if that of any partition is unknown.
    pub size_bytes: Option<i64>,
    pub leaderless: usize,
    /// The number of partitions with a replica outside the ISR, other than one that is being added.
    pub under_replicated: usize,
    /// The brokers that are in an ISR but do not respond. With any, the two counts may be too low: the metadata shows a
    /// failure only after some seconds, and never without a controller quorum.
    pub silent_brokers: BTreeSet<i32>,
    /// True if no controller responds, so that no ISR can shrink. Always false without Describe on the cluster.
    pub is_controller_missing: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct TopicDescription {
    pub name: String,
    #[serde(serialize_with = "as_text")]
    pub id: Uuid,
    pub is_internal: bool,
    pub replicas: usize,
    /// The offsets in all partitions, over both tiers. Compaction and transactions leave offsets without records. `None`
    /// if the offsets of a partition are unknown.
    pub max_records: Option<i64>,
    pub partitions: Vec<PartitionDescription>,
    /// As in [`TopicSummary`]. With any, the leaders and the ISRs may be out of date.
    pub silent_brokers: BTreeSet<i32>,
    pub configs: Configs,
    /// `None` if the broker does not tell.
    pub durability: Option<Durability>,
    /// The reasons why offsets or configs are missing.
    pub problems: Vec<String>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PartitionDescription {
    #[serde(flatten)]
    pub info: PartitionInfo,
    pub start_offset: Option<i64>,
    /// The high watermark.
    pub end_offset: Option<i64>,
    /// The local size of the leader's replica. It needs Describe on the cluster.
    pub size_bytes: Option<i64>,
}

/// The wanted state of a topic. A count of `None` keeps the current one, or takes the cluster's default.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct TopicSpec {
    pub name: String,
    pub partitions: Option<i32>,
    pub replicas: Option<i16>,
    pub configs: ConfigChanges,
}

/// The difference between a topic and its [`TopicSpec`]. The cluster has validated it.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TopicChange {
    pub name: String,
    /// `None` if the topic is created.
    pub old_partitions: Option<i32>,
    pub partitions: i32,
    pub replicas: i16,
    pub configs: Vec<ConfigChange>,
    /// True if the cluster may delete existing records sooner after the change.
    pub may_delete_records: bool,
    /// An upper limit on the existing records that the change can delete. Null if their number cannot be read.
    pub max_deleted_records: Option<u64>,
    /// True if a compacted topic that may have records gets more partitions. Most keys then move to another partition,
    /// so their old values are never replaced or deleted.
    pub moves_compacted_keys: bool,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ConfigChange {
    pub name: String,
    /// The value in effect now, which may be a default.
    pub old: Option<String>,
    /// `None` if the topic's own value is removed.
    pub new: Option<String>,
}

impl ConfigChange {
    /// Returns true if the change gives the topic `durability=relaxed`.
    pub(crate) fn sets_relaxed(&self) -> bool {
        self.name == DURABILITY && self.new.as_deref() == Some(RELAXED)
    }
}

impl TopicChange {
    /// Returns the change that creates a topic. A count is -1 until the cluster has told its default.
    fn creation(spec: &TopicSpec) -> TopicChange {
        let set = spec.configs.iter().filter(|(_, value)| value.is_some());
        TopicChange {
            name: spec.name.clone(),
            old_partitions: None,
            partitions: spec.partitions.unwrap_or(-1),
            replicas: spec.replicas.unwrap_or(-1),
            configs: set.map(|(name, new)| ConfigChange { name: name.clone(), old: None, new: new.clone() }).collect(),
            may_delete_records: false,
            max_deleted_records: Some(0),
            moves_compacted_keys: false,
        }
    }

    fn config_changes(&self) -> ConfigChanges {
        self.configs.iter().map(|it| (it.name.clone(), it.new.clone())).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.old_partitions == Some(self.partitions) && self.configs.is_empty()
    }
}

/// The differences between topics and their [`TopicSpec`]s.
#[derive(Debug, Default)]
pub(crate) struct TopicComparison {
    /// None is empty. They are still to be validated with [`AdminClient::change_topics`].
    pub changes: Vec<TopicChange>,
    /// The differences that no change can remove, such as surplus partitions. Each error names its topic.
    pub conflicts: Vec<AdminError>,
}

/// A change of a topic that has failed.
#[derive(Debug)]
pub(crate) struct FailedChange {
    pub error: AdminError,
    /// True if the configs were changed, and only the new partitions are missing.
    pub is_partial: bool,
}

impl From<AdminError> for FailedChange {
    fn from(error: AdminError) -> FailedChange {
        FailedChange { error, is_partial: false }
    }
}

/// The records that a trim deletes from one partition.
#[derive(Debug, Serialize)]
pub(crate) struct Trim {
    pub partition: i32,
    pub old_start_offset: i64,
    pub start_offset: i64,
}

/// Returns the replication factor: the smallest of any partition, without the replicas that are being added. The topic
/// must have passed through [`AdminClient::mark_moves`].
pub(crate) fn replication_factor(topic: &TopicInfo) -> usize {
    topic.partitions.iter().map(|it| it.replicas.len() - it.adding_replicas.len()).min().unwrap_or(0)
}

/// Returns true for the configs that belong to a reassignment, not to the topic's definition.
fn is_throttle(config: &str) -> bool {
    config.ends_with(".replication.throttled.replicas")
}

impl AdminClient {
    /// Summarizes all topics that the client may describe, sorted by name.
    pub(crate) fn topic_summaries(&self) -> AdminResult<Vec<TopicSummary>> {
        let mut topics = self.topics()?;
        self.mark_moves(&mut topics);
        let silent = self.silent_in_sync_brokers(&topics);
        let sizes = self.leader_sizes(&topics, None, &silent);
        let quorum = self.with_timeout(CONTROLLER_TIMEOUT).quorum();
        let is_controller_missing =
            quorum.is_err_and(|it| matches!(it.kind, ErrorKind::Timeout | ErrorKind::Unavailable));
        let summaries = topics.iter().map(|topic| TopicSummary {
            is_controller_missing,
            name: topic.name.clone(),
            is_internal: topic.is_internal,
            partitions: topic.partitions.len(),
            replicas: replication_factor(topic),
            size_bytes: topic.topic_partitions().map(|it| sizes.get(&it).copied()).sum(),
            leaderless: topic.partitions.iter().filter(|it| it.leader.is_none()).count(),
            under_replicated: topic.partitions.iter().filter(|it| it.is_under_replicated()).count(),
            silent_brokers: topic.in_sync_brokers().filter(|id| silent.contains(id)).collect(),
        });
        Ok(summaries.collect())
    }

    fn silent_in_sync_brokers(&self, topics: &[TopicInfo]) -> BTreeSet<i32> {
        self.silent_brokers(BTreeSet::from_iter(topics.iter().flat_map(TopicInfo::in_sync_brokers)))
    }

    /// Returns the size of each partition whose leader reports it. The `silent` brokers are not asked.
    fn leader_sizes(
        &self,
        topics: &[TopicInfo],
        only: Option<&[TopicInfo]>,
        silent: &BTreeSet<i32>,
    ) -> BTreeMap<TopicPartition, i64> {
        let leaders = topics.iter().flat_map(|topic| topic.topic_partitions().zip(&topic.partitions));
        let leaders: BTreeMap<_, _> = leaders.filter_map(|(key, it)| Some((key, it.leader?))).collect();
        let brokers = BTreeSet::from_iter(leaders.values().copied().filter(|id| !silent.contains(id)));
        let mut sizes = BTreeMap::new();
        for (broker, dirs) in self.log_dirs(brokers, only) {
            let replicas = dirs.into_iter().flatten().flat_map(|dir| dir.replicas).filter(|it| !it.is_future);
            let replicas = replicas.map(|it| (TopicPartition::new(it.topic, it.partition), it.size_bytes));
            sizes.extend(replicas.filter(|(key, _)| leaders.get(key) == Some(&broker)));
        }
        sizes
    }

    /// Describes topics as far as the client's permissions and the partitions' leaders allow.
    pub(crate) fn describe_topics(&self, mut topics: Vec<TopicInfo>) -> AdminResult<Vec<TopicDescription>> {
        self.mark_moves(&mut topics);
        let silent = self.silent_in_sync_brokers(&topics);
        let partitions = self.describe_partitions(&topics, &silent)?;
        let names = Vec::from_iter(topics.iter().map(|topic| topic.name.as_str()));
        let mut all_configs = self.topic_configs(&names, None);
        let durabilities = self.durabilities(&names);
        let descriptions = topics.iter().zip(partitions).map(|(topic, (partitions, mut problems))| {
            let configs = match &mut all_configs {
                Ok(all) => all.remove(&topic.name).unwrap_or_else(|| Err(omitted())),
                Err(error) => Err(error.clone()),
            };
            let errors = configs.as_ref().err().into_iter().chain(durabilities.as_ref().err());
            problems.extend(errors.map(|error| error.message.clone()));
            TopicDescription {
                name: topic.name.clone(),
                id: topic.id,
                is_internal: topic.is_internal,
                replicas: replication_factor(topic),
                max_records: partitions.iter().map(|it| Some((it.end_offset? - it.start_offset?).max(0))).sum(),
                partitions,
                silent_brokers: topic.in_sync_brokers().filter(|id| silent.contains(id)).collect(),
                configs: configs.unwrap_or_default(),
                durability: durabilities.as_ref().ok().and_then(|all| all.get(&topic.name).copied()),
                problems: problems.into_iter().collect(),
            }
        });
        Ok(descriptions.collect())
    }

    /// Describes the partitions that each of `topics` lists, without asking the `silent` brokers. Also returns the
    /// errors of each topic's other leaders.
    pub(crate) fn describe_partitions(
        &self,
        topics: &[TopicInfo],
        silent: &BTreeSet<i32>,
    ) -> AdminResult<Vec<(Vec<PartitionDescription>, BTreeSet<String>)>> {
        let all = topics.iter().flat_map(|topic| topic.topic_partitions().zip(&topic.partitions));
        let with_leader = all.filter(|(_, it)| it.leader.is_some_and(|id| !silent.contains(&id)));
        let starts = self.list_offsets(with_leader.map(|(key, _)| key), OffsetSpec::Earliest)?;
        let responsive = starts.iter().filter(|(_, start)| start.is_ok()).map(|(key, _)| key.clone());
        let ends = self.list_offsets(responsive, OffsetSpec::Latest)?;
        let sizes = self.leader_sizes(topics, Some(topics), silent);
        let describe = |topic: &TopicInfo| {
            let mut problems = BTreeSet::new();
            let partitions = topic.topic_partitions().zip(&topic.partitions).map(|(key, info)| {
                let [start_offset, end_offset] = [&starts, &ends].map(|all| {
                    let listed = all.get(&key)?.as_ref();
                    problems.extend(listed.err().map(|error| error.message.clone()));
                    Some(listed.ok()?.offset)
                });
                PartitionDescription {
                    info: info.clone(),
                    start_offset,
                    end_offset,
                    size_bytes: sizes.get(&key).copied(),
                }
            });
            (partitions.collect(), problems)
        };
        Ok(topics.iter().map(describe).collect())
    }

    /// Creates a topic. With `validate_only`, the cluster only checks that it could.
    pub(crate) fn create_topic(&self, spec: &TopicSpec, validate_only: bool) -> AdminResult<TopicChange> {
        self.send_change(TopicChange::creation(spec), validate_only).map_err(|failed| failed.error)
    }

    /// Compares topics with `specs`, which needs only the permissions to describe them and their configs. With `prune`,
    /// the changes remove the configs that a spec does not list, except for a `durability` that the topic would get as
    /// a new topic.
    pub(crate) fn compare_topics(&self, specs: &[TopicSpec], prune: bool) -> AdminResult<TopicComparison> {
        if specs.is_empty() {
            return Ok(TopicComparison::default());
        }
        let mut topics = self.find_topics(&Vec::from_iter(specs.iter().map(|spec| spec.name.as_str())))?;
        self.mark_moves(topics.values_mut().flatten());
        let existing = Vec::from_iter(topics.values().flatten().map(|topic| topic.name.as_str()));
        let configs = self.topic_configs(&existing, None)?;
        let durabilities = if prune { self.durabilities(&existing)? } else { BTreeMap::new() };
        let mut drafts = Vec::new();
        let mut changes = BTreeMap::new();
        let mut conflicts = Vec::new();
        // A cluster compares the new names of one request only with those that it has already.
        let mut new_names = BTreeMap::new();
        let mut compare = |spec: &TopicSpec| {
            match topics.get(&spec.name).ok_or_else(omitted)? {
                Ok(topic) => {
                    let configs = configs.get(&spec.name).ok_or_else(omitted)?.as_ref().map_err(Clone::clone)?;
                    let mut spec = spec.clone();
                    if durabilities.get(&spec.name).is_some_and(|it| it.is_relaxed && it.is_relaxed_by_default) {
                        spec.configs.entry(DURABILITY.to_owned()).or_insert(Some(RELAXED.to_owned()));
                    }
                    conflicts.extend(check_counts(topic, &spec).err().map(|error| error.about(&spec.name)));
                    drafts.push(Draft::new(topic, configs, &spec, prune)?);
                }
                Err(error) if error.kind == ErrorKind::NotFound => {
                    if let Some(other) = new_names.insert(spec.name.replace('.', "_"), spec.name.clone()) {
                        let reason = format!("The name collides with {other}, because '.' and '_' count as equal");
                        return Err(AdminError::invalid(reason));
                    }
                    changes.insert(spec.name.clone(), TopicChange::creation(spec));
                }
                Err(error) => return Err(error.clone()),
            }
            Ok(())
        };
        specs.iter().try_for_each(|spec| compare(spec).map_err(|error| error.about(&spec.name)))?;
        changes.extend(self.assess_changes(drafts).into_iter().map(|change| (change.name.clone(), change)));
        let changes = specs.iter().filter_map(|spec| changes.remove(&spec.name)).filter(|change| !change.is_empty());
        Ok(TopicComparison { changes: changes.collect(), conflicts })
    }

    /// Plans the change that brings an existing topic to `spec`.
    ///
    /// An unchanged `durability=relaxed` is a change if setting it again extends it to `acks=all` with followers.
    /// [`AdminClient::compare_topics`] never plans that, because an old file must not weaken a topic after an upgrade.
    pub(crate) fn plan_topic(&self, spec: &TopicSpec) -> AdminResult<TopicChange> {
        let topic = self.topic_with_moves(&spec.name)?;
        let configs = match self.configs(ConfigResource::Topic(&spec.name)) {
            // Adding partitions needs no access to the configs.
            Err(error) if error.kind == ErrorKind::Denied && spec.configs.is_empty() => Configs::new(),
            configs => configs?,
        };
        check_counts(&topic, spec)?;
        let mut change = self.assess_changes(vec![Draft::new(&topic, &configs, spec, false)?]).remove(0);
        let relaxed = Some(RELAXED.to_owned());
        if spec.configs.get(DURABILITY) == Some(&relaxed)
            && !change.configs.iter().any(ConfigChange::sets_relaxed)
            && self.durability(&spec.name)?.is_some_and(|it| it.is_partly_relaxed())
        {
            change.configs.push(ConfigChange { name: DURABILITY.to_owned(), old: relaxed.clone(), new: relaxed });
        }
        self.send_change(change, true).map_err(|failed| failed.error)
    }

    /// Makes a planned change. If it fails halfway, a new plan contains the rest.
    pub(crate) fn change_topic(&self, change: &TopicChange) -> Result<(), FailedChange> {
        self.send_change(change.clone(), false).map(drop)
    }

    fn send_change(&self, mut change: TopicChange, validate_only: bool) -> Result<TopicChange, FailedChange> {
        self.change_topics(std::slice::from_mut(&mut change), validate_only).remove(0).map(|()| change)
    }

    /// Plans to delete the records before `to` in `partitions`, or else in all partitions. Partitions without such
    /// records are omitted.
    pub(crate) fn plan_trim(&self, name: &str, partitions: &[i32], to: Position) -> AdminResult<Vec<Trim>> {
        let logs = self.log_ranges(&self.topic(name)?, partitions)?;
        let starts = self.resolve(&logs, to)?;
        // A mistyped offset must not delete the whole partition.
        if let Position::Offset(offset) = to
            && let Some((key, log)) = logs.iter().find(|(_, log)| offset > log.end)
        {
            return Err(AdminError::invalid(format!(
                "Partition {key} ends at offset {}, before {offset}. To delete all records, trim to latest",
                log.end
            )));
        }
        if let Position::Time(_) = to {
            self.check_ages(starts.iter().map(|(key, start)| (key.clone(), logs[key].start..*start)).collect())?;
        }
        let trims = starts.into_iter().map(|(key, start_offset)| Trim {
            partition: key.partition,
            old_start_offset: logs[&key].start,
            start_offset,
        });
        Ok(trims.filter(|it| it.start_offset > it.old_start_offset).collect())
    }

    /// Deletes the planned records, and returns the outcome for each partition.
    pub(crate) fn trim(&self, name: &str, trims: &[Trim]) -> AdminResult<Results<TopicPartition, ()>> {
        let offsets: BTreeMap<_, _> =
            trims.iter().map(|it| (TopicPartition::new(name, it.partition), it.start_offset)).collect();
        self.per_leader(offsets.keys().cloned(), |leader, keys| {
            let partitions =
                keys.iter().map(|it| DeleteRecordsPartition { partition_index: it.partition, offset: offsets[it] });
            let topics = vec![DeleteRecordsTopic { name: name.into(), partitions: partitions.collect() }];
            let request = DeleteRecordsRequest { topics, timeout_ms: self.timeout_ms() };
            self.change_idempotent(Target::Broker(leader), &request, 0..=2, |response| {
                let results = response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| {
                    let result = check_resource(ApiKey::DeleteRecords, name, it.error_code, None);
                    let explain = |error: AdminError| match error.kind {
                        ErrorKind::Timeout => error.with_unknown_outcome(),
                        ErrorKind::Invalid => error.and(
                            "A topic can be trimmed only if its cleanup.policy has delete, and if it does not follow \
                             the source of a mirror",
                        ),
                        _ => error,
                    };
                    (TopicPartition::new(name, it.partition_index), result.map_err(explain))
                });
                Ok(results.collect())
            })
        })
    }
}
