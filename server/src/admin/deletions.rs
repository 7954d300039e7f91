//! Finds the changes that can delete records, and counts those records.

use std::collections::BTreeMap;

use super::client::AdminClient;
use super::configs::{ConfigSource, Configs};
use super::metadata::TopicInfo;
use super::offsets::OffsetSpec;

const CLEANUP_POLICY: &str = "cleanup.policy";

/// Returns the topic config of which the broker config `name` is the default, if that config can delete records.
pub(super) fn topic_config_of(name: &str) -> Option<&'static str> {
    Some(match name {
        "log.retention.ms" | "log.retention.minutes" | "log.retention.hours" => "retention.ms",
        "log.retention.bytes" => "retention.bytes",
        "log.cleanup.policy" => CLEANUP_POLICY,
        "log.cleaner.delete.retention.ms" => "delete.retention.ms",
        "log.cleaner.min.compaction.lag.ms" => "min.compaction.lag.ms",
        "unclean.leader.election.enable" => "unclean.leader.election.enable",
        _ => return None,
    })
}

/// Returns true unless changing the topic config `name` from `old` to `new` is known to keep all records. A missing
/// value is unknown, because it comes from another config or source.
pub(super) fn may_delete_records(name: &str, old: Option<&str>, new: Option<&str>) -> bool {
    // A negative limit is no limit.
    let limit = |value: Option<&str>| Some(u64::try_from(value?.trim().parse::<i64>().ok()?).unwrap_or(u64::MAX));
    let is = |value: Option<&str>, text| value.is_some_and(|it| it.trim().eq_ignore_ascii_case(text));
    match name {
        "retention.ms" | "retention.bytes" | "delete.retention.ms" | "min.compaction.lag.ms" => {
            limit(new).is_none_or(|new| new < limit(old).unwrap_or(u64::MAX))
        }
        CLEANUP_POLICY => new.is_none() || new != old,
        "retention.time" => is(old, "record") != is(new, "record"),
        "remote.storage.enable" => is(old, "true") && !is(new, "true"),
        "unclean.leader.election.enable" => !is(old, "true") && !is(new, "false"),
        _ => false,
    }
}

/// Returns false if the topic config `name` has no effect on a topic with `configs`.
pub(super) fn applies_to(name: &str, configs: &Configs) -> bool {
    let policy = configs.get(CLEANUP_POLICY).and_then(|it| it.value.as_deref());
    let needs_compaction = matches!(name, "delete.retention.ms" | "min.compaction.lag.ms");
    !needs_compaction || policy.is_none_or(|policy| policy.contains("compact"))
}

impl AdminClient {
    /// Returns an upper limit on the records of each topic, over both tiers: compaction and transaction markers leave
    /// offsets without records. `None` if the offsets of a partition cannot be read.
    pub(crate) fn max_records(&self, topics: &[TopicInfo]) -> Vec<Option<u64>> {
        let is_online = |topic: &&TopicInfo| topic.partitions.iter().all(|it| it.leader.is_some());
        let keys = || topics.iter().filter(is_online).flat_map(TopicInfo::topic_partitions);
        let [starts, ends] =
            [OffsetSpec::Earliest, OffsetSpec::Latest].map(|spec| self.list_offsets(keys(), spec).unwrap_or_default());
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
