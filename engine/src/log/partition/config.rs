//! The topic configuration that a log applies: segment rolling, retention and compaction.

/// What of a topic's configs a log itself obeys.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct LogConfig {
    /// A segment is rolled before it grows beyond this (`segment.bytes`).
    pub segment_bytes: u64,
    /// A segment is rolled when a batch is newer than its first one by more than this (`segment.ms`).
    pub segment_ms: i64,
    /// The most that is taken off that, at random, for each segment (`segment.jitter.ms`).
    pub segment_jitter_ms: i64,
    /// A segment is rolled when its index would grow beyond this, in bytes (`segment.index.bytes`).
    pub segment_index_bytes: usize,
    /// What is kept.
    pub retention: Retention,
    /// How it is compacted, if it is.
    pub compaction: Option<Compaction>,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 3600 * 1000,
            segment_jitter_ms: 0,
            segment_index_bytes: 10 << 20,
            retention: Retention::ALL,
            compaction: None,
        }
    }
}

/// How much of a log is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retention {
    /// For how long, in milliseconds; a negative number is for ever (`retention.ms`).
    pub ms: i64,
    /// How many bytes; a negative number is all (`retention.bytes`).
    pub bytes: i64,
    /// Whether the age is that of the records' own timestamps, as in Kafka (`retention.time`).
    pub by_record_time: bool,
}

impl Retention {
    /// All, for ever.
    pub(crate) const ALL: Retention = Retention { ms: -1, bytes: -1, by_record_time: false };
}

/// What a topic's configs ask of compaction. Times are milliseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Compaction {
    /// The part of a log that must not be clean before a pass is worth it (`min.cleanable.dirty.ratio`).
    pub min_dirty_ratio: f64,
    /// Younger records stay as they are (`min.compaction.lag.ms`).
    pub min_lag_ms: i64,
    /// Older ones ask for a pass whatever the ratio is (`max.compaction.lag.ms`).
    pub max_lag_ms: i64,
    /// How long tombstones and markers stay after the first pass that has seen them (`delete.retention.ms`).
    pub delete_retention_ms: i64,
}
