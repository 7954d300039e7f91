//! Resolves a topic's effective configs: topic overrides first, then broker configs, then defaults.
//!
//! The result depends on each broker's static settings, so it is not stored in the image.

use std::collections::BTreeMap;

use super::broker_configs::BrokerValues;
use super::topic_configs::{self, RegistryOwner, TopicConfig, TopicConfigDef};
use crate::{SCHEMAS_TOPIC, is_internal};

impl TopicConfig {
    /// Resolves the effective configs from the topic's `own` overrides, the broker's values and the defaults.
    ///
    /// # Panics
    /// If a value does not parse. Values are validated before they become records.
    pub fn resolve(own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> TopicConfig {
        let mut config = TopicConfig::parse(&|name| {
            let def = topic_configs::find(name).expect("a field of TopicConfig names a config of the table");
            resolve(def, own, broker).trim().to_owned()
        });
        // A few kilobytes can decompress to gigabytes, so cap the size of a recompressed batch at the maximum request
        // size.
        if config.compression.is_some() {
            config.max_message_bytes = config.max_message_bytes.min(broker.number("socket.request.max.bytes") as i32);
        }
        config
    }
}

/// Computes the effective configs of many topics, by combining each topic's overrides with the defaults from one
/// broker's configs.
pub struct TopicConfigResolver<'a> {
    broker: BrokerValues<'a>,
    /// The effective configs of a topic without overrides. They are cached because that is the common case.
    inherited: TopicConfig,
}

impl<'a> TopicConfigResolver<'a> {
    /// Creates a resolver of topic configs. The broker configs in `broker` supply the values that a topic does not
    /// override.
    pub fn new(broker: BrokerValues<'a>) -> TopicConfigResolver<'a> {
        TopicConfigResolver { broker, inherited: TopicConfig::resolve(&BTreeMap::new(), &broker) }
    }

    /// Returns true if the broker configs `broker` would give topics different defaults than this resolver does.
    pub fn differ_from(&self, broker: &BrokerValues<'_>) -> bool {
        self.inherited != TopicConfig::resolve(&BTreeMap::new(), broker)
    }

    /// Returns the effective configs of a topic whose overrides are `own`.
    pub fn resolve(&self, own: &BTreeMap<String, String>) -> TopicConfig {
        if own.is_empty() { self.inherited } else { TopicConfig::resolve(own, &self.broker) }
    }
}

impl Default for TopicConfig {
    /// The defaults of all settings.
    fn default() -> TopicConfig {
        TopicConfig::resolve(&BTreeMap::new(), &BrokerValues::default())
    }
}

/// Returns the effective value of one topic config.
pub fn resolve(def: &TopicConfigDef, own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> String {
    if let Some(value) = own.get(def.config.name) {
        return value.clone();
    }
    for level in broker.levels() {
        let set = def.synonyms().iter().find_map(|synonym| Some((synonym, level.values.get(synonym.name)?)));
        if let Some((synonym, value)) = set {
            return synonym.scale(value);
        }
    }
    def.config.default.expect("every topic config has a default").to_owned()
}

/// Returns the effective `retention.ms` of a topic with the config overrides `own`, or `None` if the age of its records
/// is not limited.
pub fn retention_ms(own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> Option<u64> {
    let config = TopicConfig::resolve(own, broker);
    u64::try_from(config.retention_ms).ok().filter(|_| config.delete)
}

/// Returns true if the topic `name` with the overrides `own` is internal or a schema registry's.
pub fn always_flushes(name: &str, own: &BTreeMap<String, String>) -> bool {
    is_internal(name) || name == SCHEMAS_TOPIC || topic_configs::registry_owner(own) != RegistryOwner::None
}

/// Returns true if `default.topic.durability` makes the topic `name` relaxed when a client creates it with the overrides
/// `own`, which need not be valid.
pub fn is_relaxed_by_default(name: &str, own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> bool {
    let flush_messages = topic_configs::find("flush.messages").expect("the table has flush.messages");
    broker.text("default.topic.durability").is_some_and(|value| value.trim() == "relaxed")
        && !always_flushes(name, own)
        && !own.contains_key(topic_configs::DURABILITY)
        && resolve(flush_messages, own, broker).trim().parse() != Ok(1_i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_kafka() {
        let config = TopicConfig::default();
        assert!(config.delete && !config.compact && !config.log_append_time && !config.durability_relaxed);
        assert_eq!(config.compression, None);
        assert_eq!(config.max_message_bytes, 1_048_588);
        assert_eq!(config.segment_bytes, 1 << 30);
        assert_eq!((config.retention_ms, config.retention_bytes), (604_800_000, -1));
        assert_eq!(config.message_timestamp_after_max_ms, 3_600_000);
        assert_eq!(config.max_compaction_lag_ms, i64::MAX);
    }

    #[test]
    fn internal_segment_bytes_replaces_segment_bytes() {
        let own = [("internal.segment.bytes", "100"), ("segment.bytes", "2000000")];
        let own = own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        topic_configs::check(&own).expect("the internal config has no minimum");
        assert_eq!(TopicConfig::resolve(&own, &BrokerValues::default()).segment_bytes, 100);
    }

    #[test]
    fn recompressed_batch_is_capped_at_max_request_size() {
        let own = [("max.message.bytes", "2147483647"), ("compression.type", "uncompressed")];
        let own = own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        assert_eq!(TopicConfig::resolve(&own, &BrokerValues::default()).max_message_bytes, 100 << 20);
    }
}
