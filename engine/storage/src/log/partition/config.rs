//! The topic configuration that a log applies: segment rolling, retention and compaction.

use engine_metadata::configs::topic_configs::TopicConfig;

/// The topic settings that control segment rolling, retention and compaction.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LogConfig {
    /// A segment is rolled before it grows beyond this (`segment.bytes`).
    pub segment_bytes: u64,
    /// A segment is rolled when a batch is newer than its first one by more than this (`segment.ms`).
    pub segment_ms: i64,
    /// Maximum random jitter subtracted from `segment_ms` for each segment (`segment.jitter.ms`).
    pub segment_jitter_ms: i64,
    /// A segment is rolled when its index would grow beyond this, in bytes (`segment.index.bytes`).
    pub segment_index_bytes: usize,
    /// The time and size limits beyond which old segments are deleted.
    pub retention: Retention,
    /// The compaction settings; `None` if the topic is not compacted.
    pub compaction: Option<CompactionConfig>,
    /// The settings of tiered storage; `None` if the topic is not tiered.
    pub tiering: Option<TieringConfig>,
    /// True if batches may be acknowledged before their flush: the topic has `durability=relaxed`, and is neither
    /// internal nor the schema registry's.
    pub is_relaxed: bool,
}

/// A tiered topic's settings. [`LogConfig::retention`] then applies to both tiers together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TieringConfig {
    /// The limits beyond which uploaded segments leave the local disk.
    pub local_retention: Retention,
    /// The limits beyond which a sealed segment is uploaded (KIP-1241): its age since receipt, and the bytes of newer
    /// records. With a size of 0, every sealed segment is due.
    pub copy_lag: Retention,
    /// True if no more segments are uploaded (`remote.log.copy.disable`).
    pub is_copy_disabled: bool,
}

impl LogConfig {
    /// Derives the log settings from a topic's configs.
    pub(crate) fn new(config: &TopicConfig, is_internal: bool) -> LogConfig {
        let retention = Retention {
            ms: config.retention_ms,
            bytes: config.retention_bytes,
            by_record_time: config.retention_by_record_time,
        };
        let compaction = CompactionConfig {
            min_dirty_ratio: config.min_cleanable_dirty_ratio,
            min_lag_ms: config.min_compaction_lag_ms,
            max_lag_ms: config.max_compaction_lag_ms,
            delete_retention_ms: config.delete_retention_ms,
        };
        // Internal topics get neither compaction nor retention: their coordinators write snapshots and delete the older
        // records themselves. A broker-wide retention limit would otherwise delete live group state.
        let (is_compacted, allows_delete) = (config.compact && !is_internal, config.delete && !is_internal);
        let local = |limit: i64, total: i64| if limit == -2 { total } else { limit };
        let local_retention = Retention {
            ms: local(config.local_retention_ms, retention.ms),
            bytes: local(config.local_retention_bytes, retention.bytes),
            ..retention
        };
        let lag = |limit: i64, local: i64| if limit == -1 { local } else { limit };
        let lag_ms = lag(config.remote_copy_lag_ms, local_retention.ms);
        let lag_bytes = if lag_ms == 0 { 0 } else { lag(config.remote_copy_lag_bytes, local_retention.bytes) };
        let copy_lag = Retention { ms: lag_ms, bytes: lag_bytes, by_record_time: false };
        // A broker's default cleanup policy can change after the topic was validated.
        let is_compacted = is_compacted && !config.is_tiered;
        LogConfig {
            is_relaxed: config.durability_relaxed && !config.is_registry && !is_internal,
            tiering: config.is_tiered.then_some(TieringConfig {
                local_retention,
                copy_lag,
                is_copy_disabled: config.remote_copy_disable,
            }),
            segment_bytes: config.segment_bytes.max(1) as u64,
            // Only sealed segments are compacted, so roll within `max.compaction.lag.ms`.
            segment_ms: if is_compacted {
                config.segment_ms.min(config.max_compaction_lag_ms)
            } else {
                config.segment_ms
            },
            segment_jitter_ms: config.segment_jitter_ms,
            segment_index_bytes: config.segment_index_bytes.max(0) as usize,
            retention: if allows_delete { retention } else { Retention::UNLIMITED },
            compaction: is_compacted.then_some(compaction),
        }
    }
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 3600 * 1000,
            segment_jitter_ms: 0,
            segment_index_bytes: 10 << 20,
            retention: Retention::UNLIMITED,
            compaction: None,
            tiering: None,
            is_relaxed: false,
        }
    }
}

/// A topic's retention limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Maximum age in milliseconds; negative means unlimited (`retention.ms`).
    pub ms: i64,
    /// Size limit per partition in bytes; negative means unlimited (`retention.bytes`).
    pub bytes: i64,
    /// True if retention measures a record's age from its timestamp, as Kafka does. False if it measures from when the
    /// broker received the record. Set by the `retention.time` config.
    pub by_record_time: bool,
}

impl Retention {
    /// Retention without a time or size limit.
    pub(crate) const UNLIMITED: Retention = Retention { ms: -1, bytes: -1, by_record_time: false };

    /// Returns true if there is a time or a size limit. Like −1, the largest value stands for no limit.
    pub(crate) fn is_limited(self) -> bool {
        [self.ms, self.bytes].iter().any(|limit| (0..i64::MAX).contains(limit))
    }
}

/// A topic's compaction settings. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CompactionConfig {
    /// The fraction of the log that must be dirty to trigger compaction (`min.cleanable.dirty.ratio`).
    pub min_dirty_ratio: f64,
    /// Records younger than this are not compacted (`min.compaction.lag.ms`).
    pub min_lag_ms: i64,
    /// Dirty records older than this trigger compaction regardless of the dirty ratio (`max.compaction.lag.ms`).
    pub max_lag_ms: i64,
    /// How long tombstones and transaction markers are kept after the first compaction pass that sees them
    /// (`delete.retention.ms`).
    pub delete_retention_ms: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_does_not_apply_to_internal_topics() {
        let config = TopicConfig { retention_bytes: 1_000, retention_ms: 1_000, ..TopicConfig::default() };
        assert!(config.delete, "the test needs cleanup.policy=delete, as on __share_group_state");
        assert_eq!(LogConfig::new(&config, false).retention.bytes, 1_000);
        assert_eq!(LogConfig::new(&config, true).retention, Retention::UNLIMITED);
    }
}
