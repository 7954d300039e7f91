//! Finds the changes that can delete records, and counts those records.

use std::collections::BTreeMap;

use engine_metadata::configs::topic_configs::{self, Deletes};

use super::client::AdminClient;
use super::configs::{ConfigSource, Configs};
use super::metadata::TopicInfo;
use super::offsets::OffsetSpec;

pub(super) const CLEANUP_POLICY: &str = "cleanup.policy";

/// Returns the topic config of which the broker config `name` is the default, if that config can delete records.
pub(super) fn topic_config_of(name: &str) -> Option<&'static str> {
    let def = topic_configs::find_by_synonym(name)?;
    (!matches!(def.deletes, Deletes::Never | Deletes::OnlyLocalCopies)).then_some(def.config.name)
}

/// Returns [`topic_configs::TopicConfigDef::may_delete_records`] for the config `name`, or false if it is unknown.
pub(super) fn may_delete_records(name: &str, old: Option<&str>, new: Option<&str>) -> bool {
    topic_configs::find(name).is_some_and(|def| def.may_delete_records(old, new))
}

/// Returns false if the topic config `name` has no effect on a topic with `configs`.
pub(super) fn applies_to(name: &str, configs: &Configs) -> bool {
    let needs_compaction = topic_configs::find(name).is_some_and(|def| def.deletes == Deletes::IfLoweredAndCompacted);
    !needs_compaction || is_compacted(configs) != Some(false)
}

/// Returns whether a topic with `configs` is compacted, or `None` if they do not tell.
pub(super) fn is_compacted(configs: &Configs) -> Option<bool> {
    Some(configs.get(CLEANUP_POLICY)?.value.as_ref()?.contains("compact"))
}

impl AdminClient {
    /// Returns an upper limit on the records of each topic, over both tiers: compaction and transaction markers leave
    /// offsets without records. `None` if the offsets of a partition cannot be read.
    pub(crate) fn max_records(&self, topics: &[TopicInfo]) -> Vec<Option<u64>> {
        let is_online = |topic: &&TopicInfo| topic.partitions.iter().all(|it| it.leader.is_some());
        let keys = || topics.iter().filter(is_online).flat_map(TopicInfo::topic_partitions);
        let starts = self.list_offsets(keys(), OffsetSpec::Earliest).unwrap_or_default();
        let responsive = starts.iter().filter(|(_, start)| start.is_ok()).map(|(key, _)| key.clone());
        let ends = self.list_offsets(responsive, OffsetSpec::Latest).unwrap_or_default();
        let of_partition = |key| {
            let [start, end] = [&starts, &ends].map(|all| Some(all.get(&key)?.as_ref().ok()?.offset));
            Some(u64::try_from(end?.saturating_sub(start?)).unwrap_or(0))
        };
        topics.iter().map(|topic| topic.topic_partitions().map(of_partition).sum()).collect()
    }

    /// Returns [`AdminClient::max_records`] summed over the topics that inherit one of the broker configs `names`, as
    /// far as the client may describe them.
    pub(crate) fn max_inheriting_records(&self, names: &[&str]) -> Option<u64> {
        let inherited = Vec::from_iter(names.iter().filter_map(|name| topic_config_of(name)));
        let mut topics = self.topics().ok()?;
        let topic_names = Vec::from_iter(topics.iter().map(|topic| topic.name.as_str()));
        let keys = [&inherited[..], &[CLEANUP_POLICY]].concat();
        let configs: BTreeMap<_, _> = self.topic_configs(&topic_names, Some(&keys)).ok()?;
        let inherits = |configs: &Configs| {
            let is_default = |name: &str| configs.get(name).is_none_or(|it| it.source != ConfigSource::Topic);
            inherited.iter().any(|name| is_default(name) && applies_to(name, configs))
        };
        let own_configs = |topic: &TopicInfo| configs.get(&topic.name).and_then(|it| it.as_ref().ok());
        topics.retain(|topic| !topic.is_internal && own_configs(topic).is_none_or(inherits));
        self.max_records(&topics).into_iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_that_can_delete_records_need_confirmation() {
        for (name, old, new, expected) in [
            ("retention.ms", Some("-1"), Some("5"), true),
            ("retention.ms", Some("5"), Some(" -1"), false),
            ("retention.ms", Some("5"), None, true),
            ("min.compaction.lag.ms", Some("5"), Some("4"), true),
            ("cleanup.policy", Some("delete"), Some("delete"), false),
            ("cleanup.policy", Some("delete"), None, true),
            ("retention.time", Some("record"), None, true),
            ("retention.time", Some("received"), None, false),
            ("remote.storage.enable", Some("true"), None, true),
            ("remote.storage.enable", None, Some("false"), false),
            ("unclean.leader.election.enable", Some("false"), None, true),
            ("unclean.leader.election.enable", None, Some("FALSE"), false),
            ("local.retention.ms", Some("5"), Some("4"), false),
            ("segment.ms", Some("5"), Some("4"), false),
        ] {
            assert_eq!(may_delete_records(name, old, new), expected, "{name} from {old:?} to {new:?}");
        }
        assert_eq!(topic_config_of("log.retention.hours"), Some("retention.ms"));
        assert_eq!(topic_config_of("log.local.retention.ms"), None);
    }
}
