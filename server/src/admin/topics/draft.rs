//! Compares existing topics with their wanted state, and finds what the changes would do to their records.

use std::collections::BTreeSet;

use credentials::shell;

use engine_metadata::configs::topic_configs;
use engine_metadata::configs::topic_policy::Value;

use super::{ConfigChange, TopicChange, TopicSpec, is_throttle, replication_factor};
use crate::admin::client::Target;
use crate::admin::configs::{ConfigSource, Configs};
use crate::admin::metadata::TopicInfo;
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, deletions, did_you_mean};

/// A change of an existing topic, without its effect on the records.
pub(super) struct Draft<'a> {
    pub topic: &'a TopicInfo,
    configs: &'a Configs,
    pub change: TopicChange,
}

/// Fails if no change brings `topic` to the counts of `spec`.
pub(super) fn check_counts(topic: &TopicInfo, spec: &TopicSpec) -> AdminResult<()> {
    let partitions = topic.partitions.len() as i32;
    if spec.partitions.is_some_and(|wanted| wanted < partitions) {
        return Err(AdminError::invalid(format!(
            "The topic has {partitions} partitions, and partitions cannot be removed. Accept that number, or create \
             a new topic"
        )));
    }
    let replicas = replication_factor(topic) as i16;
    if let Some(wanted) = spec.replicas.filter(|wanted| *wanted != replicas) {
        let operand = shell::last_operand(&topic.name);
        let remedy = format!("Run `corelog topic alter --replicas {wanted} {operand}`, which moves data");
        return Err(AdminError::new(ErrorKind::Conflict, format!("The replication factor is {replicas}. {remedy}")));
    }
    Ok(())
}

impl<'a> Draft<'a> {
    /// With `prune`, the change removes the configs that `spec` does not list. It keeps the counts that
    /// [`check_counts`] refuses.
    pub(super) fn new(
        topic: &'a TopicInfo,
        configs: &'a Configs,
        spec: &TopicSpec,
        prune: bool,
    ) -> AdminResult<Draft<'a>> {
        let (name, old_partitions) = (&topic.name, topic.partitions.len() as i32);
        let partitions = spec.partitions.unwrap_or(0).max(old_partitions);
        let replicas = replication_factor(topic) as i16;
        let mut wanted = spec.configs.clone();
        for name in configs.keys().filter(|name| prune && !is_throttle(name)) {
            wanted.entry(name.clone()).or_default();
        }
        let mut changes = Vec::new();
        for (name, new) in wanted {
            let entry = configs.get(&name);
            let suggestion = || did_you_mean(&name, configs.keys().map(String::as_str));
            // A broker may accept configs that it does not list, so an unlisted name is left to the broker's validation
            // unless it looks misspelled or would be removed.
            if entry.is_none() && (new.is_none() || !suggestion().is_empty()) {
                return Err(AdminError::invalid(format!("Unknown topic config {name}.{}", suggestion())));
            }
            let own = entry.filter(|it| it.source == ConfigSource::Topic).and_then(|it| it.value.as_ref());
            let is_same = match (topic_configs::find(&name), own, &new) {
                (Some(def), Some(own), Some(new)) => Value::of(def, own) == Value::of(def, new),
                _ => own == new.as_ref(),
            };
            if !is_same {
                changes.push(ConfigChange { old: entry.and_then(|it| it.value.clone()), name, new });
            }
        }
        let change = TopicChange {
            name: name.clone(),
            old_partitions: Some(old_partitions),
            partitions,
            replicas,
            configs: changes,
            may_delete_records: false,
            max_deleted_records: Some(0),
            moves_compacted_keys: false,
        };
        Ok(Draft { topic, configs, change })
    }

    /// Returns true if the change can delete records on a broker that has `configs` for the topic.
    fn may_delete_with(&self, configs: &Configs) -> bool {
        self.change.configs.iter().filter(|it| deletions::applies_to(&it.name, configs)).any(|it| {
            let entry = configs.get(&it.name);
            let new = it.new.as_deref().or_else(|| entry?.inherited.as_deref());
            deletions::may_delete_records(&it.name, entry.and_then(|entry| entry.value.as_deref()), new)
        })
    }

    /// Returns true if the brokers' defaults decide whether the change can delete records.
    fn depends_on_broker(&self) -> bool {
        let replaces_default = |it: &ConfigChange| {
            self.configs.get(&it.name).is_some_and(|entry| entry.source != ConfigSource::Topic)
                && deletions::may_delete_records(&it.name, None, it.new.as_deref())
        };
        if self.may_delete_with(self.configs) {
            self.change.configs.iter().any(|it| it.new.is_none())
        } else {
            self.change.configs.iter().any(replaces_default)
        }
    }

    fn grows_compacted_topic(&self) -> bool {
        Some(self.change.partitions) > self.change.old_partitions && deletions::is_compacted(self.configs) == Some(true)
    }
}

impl AdminClient {
    /// Returns the brokers that tell which value a topic gets once its own is removed. Kafka omits defaults such as
    /// `log.retention.hours`.
    fn brokers_with_known_defaults(&self) -> BTreeSet<i32> {
        match (self.versions(Target::Any), self.cluster()) {
            (Ok(Some(_)), Ok(cluster)) => BTreeSet::from_iter(cluster.live_brokers()),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the changes of `drafts` with their effects on the records, in order.
    pub(super) fn assess_changes(&self, mut drafts: Vec<Draft<'_>>) -> Vec<TopicChange> {
        let doubtful = Vec::from_iter(drafts.iter().filter(|it| it.depends_on_broker()));
        let names = Vec::from_iter(doubtful.iter().map(|it| it.topic.name.as_str()));
        let keys = doubtful.iter().flat_map(|it| &it.change.configs).map(|it| it.name.as_str());
        let keys = Vec::from_iter(BTreeSet::from_iter(keys.chain([deletions::CLEANUP_POLICY])));
        let views = if names.is_empty() { Ok(Vec::new()) } else { self.topic_configs_on_all(&names, &keys) };
        let informative = if names.is_empty() { BTreeSet::new() } else { self.brokers_with_known_defaults() };
        for draft in &mut drafts {
            let may_delete_on_any = || {
                let mut replicas = draft.topic.partitions.iter().flat_map(|it| &it.replicas);
                if draft.may_delete_with(draft.configs) && replicas.any(|id| !informative.contains(id)) {
                    return true;
                }
                let Some(views) = views.as_ref().ok().filter(|views| !views.is_empty()) else { return true };
                let mut configs = views.iter().map(|view| view.get(&draft.topic.name)?.as_ref().ok());
                configs.any(|configs| configs.is_none_or(|configs| draft.may_delete_with(configs)))
            };
            draft.change.may_delete_records =
                if draft.depends_on_broker() { may_delete_on_any() } else { draft.may_delete_with(draft.configs) };
        }
        let affected = drafts.iter_mut().filter(|it| it.change.may_delete_records || it.grows_compacted_topic());
        let affected = Vec::from_iter(affected);
        let counts = self.max_records(&Vec::from_iter(affected.iter().map(|it| it.topic.clone())));
        for (draft, max_records) in affected.into_iter().zip(counts) {
            draft.change.moves_compacted_keys = draft.grows_compacted_topic() && max_records != Some(0);
            if draft.change.may_delete_records {
                draft.change.max_deleted_records = max_records;
            }
        }
        drafts.into_iter().map(|draft| draft.change).collect()
    }
}
