//! Resolves a topic's effective configs: topic overrides first, then broker configs, then defaults.
//!
//! The result depends on each broker's static settings, so it is not stored in the image.

use std::collections::BTreeMap;

use super::broker_configs::BrokerValues;
use super::list;
use super::topic_configs::{self, TopicConfigDef};
use crate::record::Codec;

/// A topic's effective configs, parsed into typed values. Sizes are in bytes and times in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct TopicConfig {
    /// Whether old segments are deleted (`cleanup.policy`).
    pub delete: bool,
    /// Whether the log is compacted (`cleanup.policy`).
    pub compact: bool,
    /// The codec that batches are recompressed with; `None` keeps the producer's codec (`compression.type`).
    pub compression: Option<Codec>,
    /// `compression.gzip.level`: 1 to 9, or −1 for the codec's own default.
    pub compression_gzip_level: i32,
    /// `compression.lz4.level`: 1 to 17.
    pub compression_lz4_level: i32,
    /// `compression.zstd.level`: −131072 to 22.
    pub compression_zstd_level: i32,
    /// Whether the broker sets batch timestamps (`message.timestamp.type` is LogAppendTime).
    pub log_append_time: bool,
    /// How far a record's timestamp may be in the past; `i64::MAX` for no limit.
    pub message_timestamp_before_max_ms: i64,
    /// How far a record's timestamp may be in the future.
    pub message_timestamp_after_max_ms: i64,
    /// The maximum size of a record batch, including its header.
    pub max_message_bytes: i32,
    /// The maximum size of one record of a compressed batch after decompression.
    pub max_decompressed_message_bytes: i32,
    /// The size at which a segment is rolled.
    pub segment_bytes: i32,
    /// The index size at which a segment is rolled.
    pub segment_index_bytes: i32,
    /// The age at which a segment is rolled.
    pub segment_ms: i64,
    /// The maximum random jitter subtracted from `segment_ms` for each segment.
    pub segment_jitter_ms: i64,
    /// How long records are retained; −1 for no limit.
    pub retention_ms: i64,
    /// The bytes retained per partition; negative for no limit.
    pub retention_bytes: i64,
    /// Whether retention uses record timestamps rather than the time of receipt (`retention.time` is `record`).
    pub retention_by_record_time: bool,
    /// How long tombstones and transaction markers are retained after they are first compacted.
    pub delete_retention_ms: i64,
    /// The minimum age of a record before it can be compacted.
    pub min_compaction_lag_ms: i64,
    /// The maximum time that a record stays uncompacted.
    pub max_compaction_lag_ms: i64,
    /// The fraction of a log, from 0 to 1, that must be uncompacted before compaction runs.
    pub min_cleanable_dirty_ratio: f64,
    /// Whether produce requests are acknowledged before the flush (`durability` is `relaxed`).
    pub durability_relaxed: bool,
    /// `remote.storage.enable`.
    pub is_tiered: bool,
    /// `remote.log.copy.disable`.
    pub remote_copy_disable: bool,
    /// `remote.log.delete.on.disable`.
    pub remote_delete_on_disable: bool,
    /// `local.retention.ms`; -2 means `retention_ms`.
    pub local_retention_ms: i64,
    /// `local.retention.bytes`; -2 means `retention_bytes`.
    pub local_retention_bytes: i64,
    /// `remote.copy.lag.ms`; -1 means the local retention time.
    pub remote_copy_lag_ms: i64,
    /// `remote.copy.lag.bytes`; -1 means the local retention size.
    pub remote_copy_lag_bytes: i64,
}

impl TopicConfig {
    /// Resolves the effective configs from the topic's `own` overrides, the broker's values and the defaults.
    ///
    /// # Panics
    /// If a value does not parse. Values are validated before they become records.
    pub(crate) fn resolve(own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> TopicConfig {
        let values = Values { own, broker };
        let policy = values.text("cleanup.policy");
        let compression = codec(values.text("compression.type").trim());
        // A few kilobytes can decompress to gigabytes, so cap the size of a recompressed batch at the maximum request
        // size.
        let max_bytes = compression.map_or(i32::MAX, |_| broker.number("socket.request.max.bytes") as i32);
        TopicConfig {
            delete: list(&policy).any(|element| element == "delete"),
            compact: list(&policy).any(|element| element == "compact"),
            compression,
            compression_gzip_level: values.int("compression.gzip.level"),
            compression_lz4_level: values.int("compression.lz4.level"),
            compression_zstd_level: values.int("compression.zstd.level"),
            log_append_time: values.text("message.timestamp.type").trim() == "LogAppendTime",
            message_timestamp_before_max_ms: values.long("message.timestamp.before.max.ms"),
            message_timestamp_after_max_ms: values.long("message.timestamp.after.max.ms"),
            max_message_bytes: values.int("max.message.bytes").min(max_bytes),
            max_decompressed_message_bytes: values.int("max.decompressed.message.bytes"),
            segment_bytes: match values.int("internal.segment.bytes") {
                ..=0 => values.int("segment.bytes"),
                bytes => bytes,
            },
            segment_index_bytes: values.int("segment.index.bytes"),
            segment_ms: values.long("segment.ms"),
            segment_jitter_ms: values.long("segment.jitter.ms"),
            retention_ms: values.long("retention.ms"),
            retention_bytes: values.long("retention.bytes"),
            retention_by_record_time: values.text(topic_configs::RETENTION_TIME).trim() == "record",
            delete_retention_ms: values.long("delete.retention.ms"),
            min_compaction_lag_ms: values.long("min.compaction.lag.ms"),
            max_compaction_lag_ms: values.long("max.compaction.lag.ms"),
            min_cleanable_dirty_ratio: values.double("min.cleanable.dirty.ratio"),
            durability_relaxed: values.text(topic_configs::DURABILITY).trim() == "relaxed",
            is_tiered: topic_configs::is_tiered(own),
            remote_copy_disable: values.text("remote.log.copy.disable").trim().eq_ignore_ascii_case("true"),
            remote_delete_on_disable: values.text("remote.log.delete.on.disable").trim().eq_ignore_ascii_case("true"),
            local_retention_ms: values.long("local.retention.ms"),
            local_retention_bytes: values.long("local.retention.bytes"),
            remote_copy_lag_ms: values.long("remote.copy.lag.ms"),
            remote_copy_lag_bytes: values.long("remote.copy.lag.bytes"),
        }
    }
}

/// Computes the effective configs of many topics, by combining each topic's overrides with the defaults from one
/// broker's configs.
pub(crate) struct TopicConfigResolver<'a> {
    broker: BrokerValues<'a>,
    /// The effective configs of a topic without overrides. They are cached because that is the common case.
    inherited: TopicConfig,
}

impl<'a> TopicConfigResolver<'a> {
    /// Creates a resolver of topic configs. The broker configs in `broker` supply the values that a topic does not
    /// override.
    pub(crate) fn new(broker: BrokerValues<'a>) -> TopicConfigResolver<'a> {
        TopicConfigResolver { broker, inherited: TopicConfig::resolve(&BTreeMap::new(), &broker) }
    }

    /// Returns true if the broker configs `broker` would give topics different defaults than this resolver does.
    pub(crate) fn differ_from(&self, broker: &BrokerValues<'_>) -> bool {
        self.inherited != TopicConfig::resolve(&BTreeMap::new(), broker)
    }

    /// Returns the effective configs of a topic whose overrides are `own`.
    pub(crate) fn resolve(&self, own: &BTreeMap<String, String>) -> TopicConfig {
        if own.is_empty() { self.inherited } else { TopicConfig::resolve(own, &self.broker) }
    }
}

impl Default for TopicConfig {
    /// The defaults of all settings.
    fn default() -> TopicConfig {
        TopicConfig::resolve(&BTreeMap::new(), &BrokerValues::default())
    }
}

fn codec(name: &str) -> Option<Codec> {
    match name {
        "uncompressed" => Some(Codec::None),
        "gzip" => Some(Codec::Gzip),
        "snappy" => Some(Codec::Snappy),
        "lz4" => Some(Codec::Lz4),
        "zstd" => Some(Codec::Zstd),
        _ => None,
    }
}

struct Values<'a> {
    own: &'a BTreeMap<String, String>,
    broker: &'a BrokerValues<'a>,
}

impl Values<'_> {
    fn text(&self, name: &str) -> String {
        let def = topic_configs::find(name)
            .expect("the requested topic config is missing from the table of config definitions");
        resolve(def, self.own, self.broker)
    }

    fn long(&self, name: &str) -> i64 {
        self.text(name).trim().parse().expect("a stored config value failed to parse although it was validated")
    }

    fn int(&self, name: &str) -> i32 {
        self.text(name).trim().parse().expect("a stored config value failed to parse although it was validated")
    }

    fn double(&self, name: &str) -> f64 {
        self.text(name).trim().parse().expect("a stored config value failed to parse although it was validated")
    }
}

/// Returns the effective value of one topic config.
pub(crate) fn resolve(def: &TopicConfigDef, own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> String {
    if let Some(value) = own.get(def.config.name) {
        return value.clone();
    }
    for level in broker.levels() {
        let set = def.synonyms.iter().find_map(|synonym| Some((synonym, level.values.get(synonym.name)?)));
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
