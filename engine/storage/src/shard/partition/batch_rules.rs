//! The rules that a produced batch must satisfy, and the response to a batch that breaks one.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use engine_metadata::configs::topic_configs::TopicConfig;
use engine_metadata::image::Topic;
use wire::protocol::ErrorCode;
use wire::record::batch::BatchView;
use wire::record::validate::{Append, Origin, Rejected, check};
use wire::record::{Checked, Codec, Scratch, TimestampType, TopicRules};

use super::Partition;
use crate::shard::message::{ProducePart, Produced, RejectionDetails};

/// The rules against which a partition's incoming batches are validated.
pub(crate) struct BatchRules {
    /// The limits derived from the topic's configs.
    pub topic: TopicRules,
    pub name: PartitionName,
}

/// Displays as `<topic>-<partition>`, for error messages.
pub(crate) enum PartitionName {
    Formatted(Rc<str>),
    /// A topic and a partition index, on a core that does not own the partition.
    InTopic(Arc<Topic>, i32),
}

impl fmt::Display for PartitionName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartitionName::Formatted(name) => out.write_str(name),
            PartitionName::InTopic(topic, partition) => write!(out, "{}-{partition}", topic.name),
        }
    }
}

/// Returns the codec of a batch, or `None` if the batch is malformed or its codec is unknown.
#[inline]
fn codec_of(part: &ProducePart) -> Option<Codec> {
    BatchView::parse(&part.records).ok().and_then(|batch| batch.attributes().codec())
}

/// Returns true if validating the batch involves decompressing it.
#[inline]
pub(in crate::shard) fn is_compressed(part: &ProducePart) -> bool {
    codec_of(part).is_some_and(|codec| codec != Codec::None)
}

impl BatchRules {
    /// Builds the `Append` value that batch validation takes as input: the Produce request's version, the current time
    /// and the partition's name. Does not append anything.
    pub(crate) fn append(&self, version: i16, now_ms: i64) -> Append<'_> {
        Append { origin: Origin::Client { produce_version: version }, now_ms, partition: &self.name }
    }

    /// Returns true if validating the batch needs neither decompression nor compression, so its cost is proportional to
    /// its wire size.
    pub(crate) fn is_cheap_to_validate(&self, part: &ProducePart) -> bool {
        !self.recompresses(part) && !is_compressed(part)
    }

    /// Returns true if the topic stores its batches with another codec than that of this batch.
    pub(crate) fn recompresses(&self, part: &ProducePart) -> bool {
        self.topic.compression.is_some_and(|(target, _)| Some(target) != codec_of(part))
    }

    /// Checks a batch without yielding.
    ///
    /// # Errors
    /// The reason why the batch is invalid.
    pub(crate) fn check(
        &self,
        part: &ProducePart,
        version: i16,
        now_ms: i64,
        scratch: &mut Scratch,
    ) -> Result<Checked, Rejected> {
        check(&part.records, &self.topic, &self.append(version, now_ms), scratch)
    }
}

/// Derives the batch validation rules from a topic's configs.
pub(in crate::shard) fn topic_rules(config: &TopicConfig) -> TopicRules {
    let level = |codec| match codec {
        Codec::Gzip => config.compression_gzip_level,
        Codec::Lz4 => config.compression_lz4_level,
        Codec::Zstd => config.compression_zstd_level,
        other => other.default_level(),
    };
    TopicRules {
        compression: config.compression.map(|codec| (codec, level(codec))),
        timestamp_type: if config.log_append_time { TimestampType::LogAppendTime } else { TimestampType::CreateTime },
        timestamp_before_max_ms: config.message_timestamp_before_max_ms,
        timestamp_after_max_ms: config.message_timestamp_after_max_ms,
        max_message_bytes: config.max_message_bytes.max(0) as usize,
        max_decompressed_record_bytes: config.max_decompressed_message_bytes.max(0) as u64,
        segment_bytes: config.segment_bytes.max(0) as usize,
        compacted: config.compact,
        validates_key_schema: config.validates_key_schema,
        validates_value_schema: config.validates_value_schema,
    }
}

impl Partition {
    /// Returns the rules against which a produced batch is validated. Validation happens before the batch waits for
    /// disk space or memory.
    ///
    /// # Errors
    /// - `KAFKA_STORAGE_ERROR` if the log is unwritable, is on a full disk, or refuses writes because it may have lost
    ///   data or its remote tier is frozen.
    /// - `NOT_LEADER_OR_FOLLOWER` if this replica cannot be sure that it is the leader, or the log is being truncated.
    pub(crate) fn batch_rules(&self) -> Result<BatchRules, ErrorCode> {
        if !self.is_active_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let log = self.log.borrow();
        if log.is_suspended() || log.is_broken() || self.data_dir.is_full() || log.tiers().may_lose_appends() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if log.activities.is_truncating() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        Ok(BatchRules { topic: self.rules.clone(), name: PartitionName::Formatted(self.name.clone()) })
    }

    /// Remembers that a producer's batch was rejected with a retriable error. This lets the partition keep the
    /// producer's batches in order, by refusing later ones until the rejected one is retried.
    pub(crate) fn record_rejection(&mut self, part: &ProducePart) {
        if let Ok(batch) = BatchView::parse(&part.records) {
            self.role.rejections.record(batch.producer_id(), batch.producer_epoch(), batch.base_sequence());
        }
    }

    /// Converts a validation failure into a produce result.
    pub(crate) fn rejected(&self, rejection: Rejected) -> Produced {
        tracing::debug!(partition = &*self.name, "rejected invalid batch: {}", rejection.detail);
        Produced {
            error: ErrorCode::from_code(rejection.reason.code())
                .expect("a validation failure must map to a Kafka error code"),
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: if rejection.includes_log_start { self.log.borrow().earliest_offset() } else { -1 },
            details: Some(Box::new(RejectionDetails {
                record_errors: rejection.record_errors,
                message: rejection.message,
            })),
        }
    }
}
