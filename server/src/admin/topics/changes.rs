//! Validates and makes planned changes of topics. One request takes many topics.

use std::collections::BTreeMap;

use engine_metadata::configs::topic_configs::DURABILITY;
use wire::protocol::ApiKey;
use wire::protocol::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use wire::protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};

use super::batch::{MAX_TOPICS, require_progress, send_until_admitted};
use super::{ConfigChange, FailedChange, RELAXED, TopicChange};
use crate::admin::client::leaves_outcome_unknown;
use crate::admin::configs::ConfigSource;
use crate::admin::routing::omitted;
use crate::admin::{AdminClient, AdminResult, Target, check_resource};

/// The most new partitions in a request for several topics. Brokers refuse a whole request with more than 10,000.
const MAX_PARTITIONS: usize = 2_000;
/// The assumed `num.partitions` while the cluster has not told it. A request stays valid with five times as many.
const ASSUMED_PARTITIONS: usize = 20;

/// The values that the cluster has given a new topic. The counts are -1 without DescribeConfigs on the topic.
struct NewTopic {
    partitions: i32,
    replicas: i16,
    is_relaxed: bool,
}

impl TopicChange {
    fn complete(&mut self, topic: &NewTopic) {
        if self.partitions < 0 {
            self.partitions = topic.partitions;
        }
        if self.replicas < 0 {
            self.replicas = topic.replicas;
        }
        // The cluster's default is stored in the topic, so it belongs to the change.
        if topic.is_relaxed && !self.configs.iter().any(|it| it.name == DURABILITY) {
            self.configs.push(ConfigChange { name: DURABILITY.to_owned(), old: None, new: Some(RELAXED.to_owned()) });
            self.configs.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }

    /// Returns the number of partitions that the change adds, or `None` if it takes the cluster's default.
    fn new_partitions(&self) -> Option<usize> {
        usize::try_from(self.partitions - self.old_partitions.unwrap_or(0)).ok()
    }
}

/// Returns how many of the first `changes` fit into one request: at least one.
fn batch_size(changes: &[TopicChange], default_partitions: usize) -> usize {
    let mut partitions = 0;
    let fitting = changes.iter().take(MAX_TOPICS).take_while(|change| {
        partitions += change.new_partitions().unwrap_or(default_partitions);
        partitions <= MAX_PARTITIONS
    });
    fitting.count().max(1)
}

impl AdminClient {
    /// Makes the changes of distinct topics, or with `validate_only` lets the cluster check them. The change of a new
    /// topic is completed with the cluster's defaults.
    ///
    /// Returns the outcomes in order. They can end early after a failure, and the other changes were then not sent. A
    /// validation ends early only if the cluster does not respond.
    pub(crate) fn change_topics(
        &self,
        changes: &mut [TopicChange],
        validate_only: bool,
    ) -> Vec<Result<(), FailedChange>> {
        let default_partitions = self.default_partitions(changes).unwrap_or(ASSUMED_PARTITIONS);
        let mut outcomes = Vec::<Result<(), FailedChange>>::new();
        while outcomes.len() < changes.len() {
            let done = outcomes.len();
            let end = done + batch_size(&changes[done..], default_partitions);
            outcomes.extend(self.send_batch(&mut changes[done..end], validate_only));
            let mut failures = outcomes[done..].iter().filter_map(|outcome| outcome.as_ref().err());
            if failures.any(|failed| !validate_only || leaves_outcome_unknown(&failed.error)) {
                break;
            }
        }
        outcomes
    }

    /// Returns the cluster's `num.partitions`, if several of `changes` depend on it and a validation tells it.
    fn default_partitions(&self, changes: &[TopicChange]) -> Option<usize> {
        let sample = changes.iter().filter(|change| change.new_partitions().is_none()).nth(1)?;
        usize::try_from(self.send_creations(&[sample], true).ok()?.pop()?.ok()?.partitions).ok()
    }

    fn send_batch(&self, changes: &mut [TopicChange], validate_only: bool) -> Vec<Result<(), FailedChange>> {
        let mut outcomes = Vec::from_iter(changes.iter().map(|_| Ok(())));
        let (new, existing): (Vec<_>, Vec<_>) =
            (0..changes.len()).partition(|at| changes[*at].old_partitions.is_none());

        let created = send_until_admitted(&new, |pending| {
            self.send_creations(&Vec::from_iter(pending.iter().map(|at| &changes[**at])), validate_only)
        });
        for (at, result) in new.into_iter().zip(created) {
            outcomes[at] = result.map(|topic| changes[at].complete(&topic)).map_err(FailedChange::from);
        }

        let altered = Vec::from_iter(existing.iter().copied().filter(|at| !changes[*at].configs.is_empty()));
        let configs = Vec::from_iter(altered.iter().map(|at| (&*changes[*at].name, changes[*at].config_changes())));
        for (at, result) in altered.into_iter().zip(self.alter_topic_configs(&configs, validate_only)) {
            outcomes[at] = result.map_err(FailedChange::from);
        }

        let grows = |at: &usize| outcomes[*at].is_ok() && changes[*at].new_partitions() != Some(0);
        let grown = Vec::from_iter(existing.into_iter().filter(grows));
        let added = send_until_admitted(&grown, |pending| {
            self.send_partitions(&Vec::from_iter(pending.iter().map(|at| &changes[**at])), validate_only)
        });
        for (at, result) in grown.into_iter().zip(added) {
            outcomes[at] = result.map_err(|error| {
                let is_partial = !validate_only && !changes[at].configs.is_empty();
                let note = "The configs were changed, but the partitions were not added";
                FailedChange { error: if is_partial { error.and(note) } else { error }, is_partial }
            });
        }

        if !validate_only {
            let made = changes.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok());
            let made = Vec::from_iter(made.map(|(change, _)| change));
            self.await_visible(|| Ok(self.has_partitions_of(&made)? && self.has_configs_of(&made)?));
        }
        outcomes
    }

    fn send_creations(&self, changes: &[&TopicChange], validate_only: bool) -> AdminResult<Vec<AdminResult<NewTopic>>> {
        let topics = changes.iter().map(|change| {
            let configs = change.configs.iter().map(|it| CreatableTopicConfig {
                name: it.name.as_str().into(),
                value: it.new.as_deref().map(Into::into),
            });
            CreatableTopic {
                name: change.name.as_str().into(),
                num_partitions: change.partitions,
                replication_factor: change.replicas,
                assignments: Vec::new(),
                configs: configs.collect(),
            }
        });
        let request = CreateTopicsRequest { topics: topics.collect(), timeout_ms: self.timeout_ms(), validate_only };
        self.change(Target::Any, &request, 5..=7, |response| {
            let by_name = BTreeMap::from_iter(response.topics.iter().map(|it| (&*it.name, it)));
            require_progress(Vec::from_iter(changes.iter().map(|change| {
                let it = by_name.get(&*change.name).ok_or_else(omitted)?;
                check_resource(ApiKey::CreateTopics, &change.name, it.error_code, it.error_message.as_deref())?;
                let durability = it.configs.iter().flatten().find(|config| *config.name == *DURABILITY);
                let is_relaxed = durability.is_some_and(|config| config.value.as_deref() == Some(RELAXED));
                Ok(NewTopic { partitions: it.num_partitions, replicas: it.replication_factor, is_relaxed })
            })))
        })
    }

    fn send_partitions(&self, changes: &[&TopicChange], validate_only: bool) -> AdminResult<Vec<AdminResult<()>>> {
        let topics = changes.iter().map(|change| CreatePartitionsTopic {
            name: change.name.as_str().into(),
            count: change.partitions,
            assignments: None,
        });
        let request =
            CreatePartitionsRequest { topics: topics.collect(), timeout_ms: self.timeout_ms(), validate_only };
        self.change(Target::Any, &request, 0..=3, |response| {
            let by_name = BTreeMap::from_iter(response.results.iter().map(|it| (&*it.name, it)));
            require_progress(Vec::from_iter(changes.iter().map(|change| {
                let it = by_name.get(&*change.name).ok_or_else(omitted)?;
                check_resource(ApiKey::CreatePartitions, &change.name, it.error_code, it.error_message.as_deref())
            })))
        })
    }

    /// Returns true if the broker's metadata has the topics and partitions that `changes` have added.
    fn has_partitions_of(&self, changes: &[&TopicChange]) -> AdminResult<bool> {
        let grown = Vec::from_iter(changes.iter().filter(|change| change.new_partitions() != Some(0)));
        if grown.is_empty() {
            return Ok(true);
        }
        let topics = self.find_topics(&Vec::from_iter(grown.iter().map(|change| change.name.as_str())))?;
        Ok(grown.iter().all(|change| match topics.get(&change.name) {
            Some(Ok(topic)) => topic.partitions.len() as i32 >= change.partitions,
            _ => change.old_partitions.is_some(),
        }))
    }

    /// Returns true if the broker's metadata has the configs that `changes` have given existing topics.
    fn has_configs_of(&self, changes: &[&TopicChange]) -> AdminResult<bool> {
        let altered = Vec::from_iter(changes.iter().filter(|it| it.old_partitions.is_some() && !it.configs.is_empty()));
        let all = self.topic_configs(&Vec::from_iter(altered.iter().map(|change| change.name.as_str())), None)?;
        Ok(altered.iter().all(|change| {
            let Some(Ok(current)) = all.get(&change.name) else { return true };
            let own = |name| current.get(name).filter(|it| it.source == ConfigSource::Topic)?.value.as_ref();
            change.configs.iter().all(|it| own(&it.name) == it.new.as_ref())
        }))
    }
}
