//! Validation of produced records before a leader appends them, including any recompression or timestamp rewrite that
//! the topic requires.
//!
//! The checks run in Kafka's order, so the same error takes precedence: `ProduceRequest.validateRecords`,
//! `UnifiedLog.analyzeAndValidateRecords`, `LogValidator`, then the sizes again. Validation is stricter than Kafka's in
//! two cases that no client triggers: offset deltas are also checked in uncompressed batches, and compression formats
//! must be exact (see [`super::compression`]).
//!
//! Compressed batches are streamed through a fixed-size buffer, and a progress callback lets the caller yield. Sequence
//! numbers and transaction state are checked elsewhere.
//!
//! Invariant: an accepted batch has a correct CRC and maxTimestamp, and exactly `record_count` well-formed records. For
//! client batches, the offset deltas are 0, 1, 2, ….

use std::borrow::Cow;
use std::fmt::{self, Display, Write as _};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::batch::{self, BatchError, BatchView, HEADER_SIZE, NO_PRODUCER_ID, NO_TIMESTAMP, TimestampType};
use super::compression::{Codec, CompressionError, Encoder, Scratch, Stream, StreamError};
use super::record::{Parsed, SliceSource, Source, next_record, read_buffered, read_record};
use super::schema_ids::{Field, MAX_SCHEMA_IDS, RecordPart, UsedSchemaId};

/// First Produce version that may carry zstd (KIP-110).
const FIRST_VERSION_WITH_ZSTD: i16 = 7;

/// Maximum number of record errors listed in a rejection. Kafka has no limit, so its response to many tiny records can
/// be larger than the request.
pub(crate) const MAX_RECORD_ERRORS: usize = 100;

/// The largest batch that is copied to rewrite its header; see [`Validated::pending_timestamp_type`].
const MAX_COPIED_BYTES: usize = 2 * 1024 * 1024;

/// The detail of a rejection for [`super::ValidationLimits`].
const EXCEEDS_MEMORY: &str = "the batch needs more memory than its validation may use";

/// Default limit in bytes for decompressing a whole batch into memory. It does not apply to the validation of produced
/// batches, which decompresses them piece by piece.
pub const DEFAULT_MAX_DECOMPRESSED_BYTES: usize = 64 * 1024 * 1024;

/// The topic configs that govern the validation of a produced batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicRules {
    /// `compression.type` and its level. `None` means "producer": keep the producer's codec.
    pub compression: Option<(Codec, i32)>,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`: how far a CreateTime may lie in the past.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`: how far a CreateTime may lie in the future.
    pub timestamp_after_max_ms: i64,
    /// `max.message.bytes`: the maximum stored size of a batch, including its header.
    pub max_message_bytes: usize,
    /// `max.decompressed.message.bytes`: the maximum length of one record of a compressed batch, without its length
    /// prefix.
    pub max_decompressed_record_bytes: u64,
    /// `segment.bytes`: a batch must fit in one segment.
    pub segment_bytes: usize,
    /// Whether `cleanup.policy` includes compact, so that every record needs a key.
    pub compacted: bool,
    /// `confluent.key.schema.validation`: every key that is not null must begin with a schema id.
    pub validates_key_schema: bool,
    /// `confluent.value.schema.validation`: the same for values.
    pub validates_value_schema: bool,
}

impl Default for TopicRules {
    /// Kafka 4.4's defaults.
    fn default() -> Self {
        Self {
            compression: None,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 3_600_000,
            max_message_bytes: 1_048_588,
            max_decompressed_record_bytes: 2_147_483_639,
            segment_bytes: 1 << 30,
            compacted: false,
            validates_key_schema: false,
            validates_value_schema: false,
        }
    }
}

/// The source of an append (Kafka's `AppendOrigin`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client's Produce request.
    Client {
        /// The API version of the Produce request that carried the batch.
        produce_version: i16,
    },
    /// The batch comes from one of the cluster's coordinators, such as the transaction coordinator. Unlike a client, a
    /// coordinator may write control batches.
    Coordinator,
}

/// The details of an append that batch validation needs: who wrote the batch, the current time and the partition's
/// name.
#[derive(Clone, Copy)]
pub struct Append<'a> {
    /// Whether a client or a coordinator wrote the batch.
    pub origin: Origin,
    /// The broker's clock, in ms since 1970.
    pub now_ms: i64,
    /// The partition's name (`topic-0`), for messages to the client.
    pub partition: &'a dyn Display,
}

impl fmt::Debug for Append<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Append").field("origin", &self.origin).field("now_ms", &self.now_ms).finish_non_exhaustive()
    }
}

/// A batch that has passed validation. Its base offset and leader epoch are not yet assigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Validated<'a> {
    /// The bytes to store: borrowed from the input, or owned if the batch was recompressed or its timestamp was
    /// rewritten.
    pub batch: Cow<'a, [u8]>,
    /// Number of records in the batch. At least 1 for a client batch.
    pub record_count: i32,
    /// Last offset minus base offset.
    pub last_offset_delta: i32,
    /// Greatest timestamp (ms since 1970), or `NO_TIMESTAMP`.
    pub max_timestamp: i64,
    /// Offset delta of the first record with the maximum timestamp.
    pub max_timestamp_delta: i32,
    /// Set if the header of `batch` is still wrong, because a second copy of so large a batch would take too much
    /// memory. The caller must apply [`batch::set_max_timestamp_and_type`] with this type to the copy that it stores.
    pub pending_timestamp_type: Option<TimestampType>,
    /// The append time to return in the Produce response, if the topic uses LogAppendTime.
    pub log_append_time_ms: Option<i64>,
    /// The producer id, epoch and sequence range, or `None` for a non-idempotent producer.
    pub producer: Option<ProducerBatch>,
    /// Whether the batch is part of a transaction.
    pub is_transactional: bool,
    /// Whether this is a control batch.
    pub is_control: bool,
}

/// A batch that has passed every check, but whose header does not have its final timestamp yet. It does not borrow the
/// batch's bytes, so one core can check a batch and another can append it.
#[derive(Debug, Clone)]
pub struct Checked {
    /// The batch in the topic's codec, if the producer has used another.
    recompressed: Option<Vec<u8>>,
    newest: MaxTimestamp,
    timestamp_type: TimestampType,
    schema_ids: Box<[UsedSchemaId]>,
}

impl Checked {
    /// Returns the different schema ids in the parts of the records that the topic validates. The caller must check
    /// that the registry has them.
    #[inline]
    pub fn schema_ids(&self) -> &[UsedSchemaId] {
        &self.schema_ids
    }

    /// Returns the memory of the recompressed batch in bytes, or 0 if the batch keeps its codec.
    pub fn recompressed_bytes(&self) -> usize {
        self.recompressed.as_ref().map_or(0, Vec::capacity)
    }

    /// Completes the validation. If necessary, rewrites the batch header with the topic's timestamp type and the
    /// correct maxTimestamp. `records` must be the bytes that were checked, and `now_ms` is the append time.
    pub fn stamp(self, records: &[u8], now_ms: i64) -> Validated<'_> {
        let source = BatchView::parse(records).expect("a checked batch must parse");
        let bytes = self.recompressed.map_or(Cow::Borrowed(source.bytes()), Cow::Owned);
        apply_timestamp(&source, bytes, self.timestamp_type, now_ms, self.newest)
    }
}

/// The producer and sequence range of an idempotent batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerBatch {
    /// The producer id. Never negative.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// Sequence number of the batch's first record; -1 if the batch is a transaction marker.
    pub base_sequence: i32,
    /// Sequence number of the last record. Sequences wrap from 2³¹−1 to 0.
    pub last_sequence: i32,
}

/// The Kafka error with which a batch is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// CORRUPT_MESSAGE: the batch is corrupt. Clients retry after this error.
    CorruptMessage,
    /// MESSAGE_TOO_LARGE: the batch exceeds the size limit. Clients split the batch and retry.
    MessageTooLarge,
    /// RECORD_LIST_TOO_LARGE: the batch exceeds `segment.bytes`.
    RecordListTooLarge,
    /// INVALID_TIMESTAMP: a timestamp is out of range or has the wrong type.
    InvalidTimestamp,
    /// UNSUPPORTED_COMPRESSION_TYPE: the codec is unknown, or too new for the request version.
    UnsupportedCompressionType,
    /// INVALID_RECORD: the batch or one of its records is invalid.
    InvalidRecord,
}

impl RejectReason {
    /// Returns the Kafka error code.
    pub fn code(self) -> i16 {
        match self {
            Self::CorruptMessage => 2,
            Self::MessageTooLarge => 10,
            Self::RecordListTooLarge => 18,
            Self::InvalidTimestamp => 32,
            Self::UnsupportedCompressionType => 76,
            Self::InvalidRecord => 87,
        }
    }
}

/// One bad record of a rejected batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordError {
    /// Index of the record within the batch.
    pub batch_index: i32,
    /// The error message for the client.
    pub message: String,
}

/// A validation failure. No part of the batch may be appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejected {
    /// The Kafka error to return to the client.
    pub reason: RejectReason,
    /// A description for the broker's log. It is not sent to the client.
    pub detail: &'static str,
    /// The response's errorMessage (Produce v8 and later). Kafka sets it only when there are record errors.
    pub message: Option<String>,
    /// The response's recordErrors, limited to the first `MAX_RECORD_ERRORS`.
    pub record_errors: Vec<RecordError>,
    /// True if the Produce error response reports the partition's log start offset, and false if it reports -1. Kafka
    /// includes the offset for only some validation errors, and Corelog does the same.
    pub includes_log_start: bool,
}

impl Rejected {
    /// Drops the last record errors, and then the message, until they take at most `max_bytes` of memory.
    pub fn limit_details(&mut self, max_bytes: usize) {
        self.message.take_if(|message| message.capacity() > max_bytes);
        let mut bytes = self.message.as_ref().map_or(0, String::capacity);
        self.record_errors.retain(|error| {
            bytes += size_of::<RecordError>() + error.message.capacity();
            bytes <= max_bytes
        });
        self.record_errors.shrink_to_fit();
    }

    /// Creates the rejection of a batch that may be valid, but needs too much memory.
    pub fn for_memory() -> Self {
        Self::without_log_start(RejectReason::MessageTooLarge, EXCEEDS_MEMORY)
    }

    /// Creates the rejection of a batch with a schema id that `subject` does not have.
    pub fn for_schema_id(used: &UsedSchemaId, subject: &str) -> Self {
        let UsedSchemaId { part, id, batch_index } = *used;
        let message =
            format!("The record's {} has the schema id {id}, which the subject {subject} does not have.", part.name());
        Self {
            message: Some(message.clone()),
            record_errors: vec![RecordError { batch_index, message }],
            ..Self::invalid("a schema id is not registered for the topic")
        }
    }

    /// Returns true if the batch might pass with higher [`super::ValidationLimits`].
    pub fn is_for_memory(&self) -> bool {
        self.detail == EXCEEDS_MEMORY
    }

    /// Creates a batch rejection for which the Produce response reports -1 instead of the partition's log start offset.
    fn without_log_start(reason: RejectReason, detail: &'static str) -> Self {
        Self { reason, detail, message: None, record_errors: Vec::new(), includes_log_start: false }
    }

    /// Creates a batch rejection for which the Produce response reports the partition's log start offset, rather than
    /// -1. Kafka does the same for errors that its log layer detects.
    fn with_log_start(reason: RejectReason, detail: &'static str) -> Self {
        Self { includes_log_start: true, ..Self::without_log_start(reason, detail) }
    }

    fn invalid(detail: &'static str) -> Self {
        Self::with_log_start(RejectReason::InvalidRecord, detail)
    }
}

impl From<StreamError> for Rejected {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Malformed(error) => error.into(),
            StreamError::Compression(error) => error.into(),
            StreamError::RecordTooLarge => Self::invalid("a record exceeds max.decompressed.message.bytes"),
        }
    }
}

impl From<super::record::Malformed> for Rejected {
    fn from(_: super::record::Malformed) -> Self {
        Self::invalid("a record is malformed")
    }
}

impl From<CompressionError> for Rejected {
    fn from(error: CompressionError) -> Self {
        match error {
            CompressionError::UnknownCodec => {
                Self::with_log_start(RejectReason::UnsupportedCompressionType, "unknown compression type")
            }
            // Kafka returns UNKNOWN_SERVER_ERROR here, which is less informative. Clients retry neither error.
            CompressionError::Corrupt(_) => Self::invalid("the records cannot be decompressed"),
            CompressionError::TooLarge(cap) if cap < usize::MAX => Self::for_memory(),
            // The client may succeed by splitting the batch.
            CompressionError::TooLarge(_) => {
                Self::without_log_start(RejectReason::MessageTooLarge, "the records are too large when decompressed")
            }
        }
    }
}

/// Validates the `records` of one partition in a Produce request.
///
/// An uncompressed batch is scanned twice, for its CRC and its records, without allocating unless it must be rewritten.
/// A compressed batch is streamed through `scratch`, and recompressed if the topic requires another codec.
///
/// # Errors
/// Returns [`Rejected`] for the first check that fails.
pub fn validate<'a>(
    records: &'a [u8],
    rules: &TopicRules,
    append: &Append<'_>,
    scratch: &mut Scratch,
) -> Result<Validated<'a>, Rejected> {
    check(records, rules, append, scratch).map(|checked| checked.stamp(records, append.now_ms))
}

/// Runs the checks of [`validate`], and leaves the timestamp to [`Checked::stamp`].
///
/// # Errors
/// Returns the first check that fails.
pub fn check(
    records: &[u8],
    rules: &TopicRules,
    append: &Append<'_>,
    scratch: &mut Scratch,
) -> Result<Checked, Rejected> {
    let never_yield = async |_: usize| {};
    let future = pin!(check_yielding(records, rules, append, scratch, &never_yield));
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => {
            unreachable!("synchronous batch validation suspended although its progress callback never yields")
        }
    }
}

/// Like [`check`], but calls `on_progress` with each increment of bytes processed, so that the caller can yield.
///
/// # Errors
/// Returns the first check that fails.
pub async fn check_yielding(
    records: &[u8],
    rules: &TopicRules,
    append: &Append<'_>,
    scratch: &mut Scratch,
    on_progress: &impl AsyncFn(usize),
) -> Result<Checked, Rejected> {
    let batch = parse_single_batch(records, append.origin)?;
    check_envelope(&batch, rules, append.origin)?;
    if let Origin::Client { .. } = append.origin {
        check_client_header(&batch)?;
    }
    let source = batch.attributes().codec().ok_or(CompressionError::UnknownCodec)?;
    let mut validator = RecordValidator::new(&batch, rules, append);
    let section = batch.records_section();
    let max_record_bytes = if source == Codec::None { u64::MAX } else { rules.max_decompressed_record_bytes };
    let limits = scratch.limits;
    let max_bytes = rules.max_message_bytes.min(limits.max_recompressed_bytes);
    let bytes = match rules.compression {
        Some((target, level)) if target != source => {
            let header = batch.bytes()[..HEADER_SIZE].to_vec();
            let size = (source == Codec::None).then_some(section.len());
            let encoder = Encoder::new(target, level, header, max_bytes, size);
            let mut stream = scratch.stream(source, section, limits.max_decompressed_bytes, Some(encoder))?;
            validator.stream(&mut stream, max_record_bytes, on_progress).await?;
            Some(
                stream
                    .into_copy()
                    .expect("the encoder for recompressing the batch is missing from the decompression stream")
                    .finish(),
            )
        }
        _ if source == Codec::None => {
            on_progress(section.len()).await;
            validator.slice(section)?;
            None
        }
        _ => {
            let mut stream = scratch.stream(source, section, limits.max_decompressed_bytes, None)?;
            validator.stream(&mut stream, max_record_bytes, on_progress).await?;
            None
        }
    };
    let (newest, schema_ids) = validator.finish()?;
    let recompressed = match bytes {
        None => None,
        Some(compressed) => {
            let (target, _) = rules.compression.expect("a batch is recompressed only if the topic has a codec");
            let overflow = || if max_bytes < rules.max_message_bytes { Rejected::for_memory() } else { too_large() };
            Some(finish_recompressed(&batch, target, compressed.ok_or_else(overflow)?))
        }
    };
    check_sizes(recompressed.as_deref().unwrap_or(batch.bytes()), rules)?;
    Ok(Checked { recompressed, newest, timestamp_type: rules.timestamp_type, schema_ids })
}

/// Updates the codec, length and CRC of a recompressed batch. The records are not re-encoded, because their format is
/// the same under every codec.
fn finish_recompressed(batch: &BatchView<'_>, target: Codec, mut bytes: Vec<u8>) -> Vec<u8> {
    let attributes = batch.attributes().with_codec(target);
    batch::put(&mut bytes, batch::ATTRIBUTES, attributes.0.to_be_bytes());
    batch::seal(&mut bytes);
    bytes
}

/// Parses `records` as exactly one batch. Like Kafka, ignores a trailing partial batch.
fn parse_single_batch(records: &[u8], origin: Origin) -> Result<BatchView<'_>, Rejected> {
    let corrupt = |detail| Rejected::without_log_start(RejectReason::CorruptMessage, detail);
    let invalid = |detail| Rejected::without_log_start(RejectReason::InvalidRecord, detail);
    let batch = BatchView::parse(records).map_err(|error| match error {
        BatchError::Truncated { .. } => invalid("no complete record batch"),
        BatchError::UnsupportedMagic(0 | 1) => invalid("record format versions (magic) 0 and 1 are not supported"),
        BatchError::UnsupportedMagic(_) => corrupt("unknown record format version (magic)"),
        BatchError::InvalidLength(_) => corrupt("the batch length is too small for a batch header"),
    })?;
    if let Origin::Client { produce_version } = origin
        && produce_version < FIRST_VERSION_WITH_ZSTD
        && batch.attributes().codec() == Some(Codec::Zstd)
    {
        return Err(Rejected::without_log_start(
            RejectReason::UnsupportedCompressionType,
            "zstd requires Produce version 7 or later",
        ));
    }
    match classify_trailing_data(&records[batch.total_size()..]) {
        TrailingData::Nothing => Ok(batch),
        TrailingData::Batch => Err(invalid("more than one record batch for a partition")),
        TrailingData::Garbage => Err(corrupt("invalid data after the record batch")),
    }
}

/// The data after the first batch in one partition's records of a Produce request. The cases match those of
/// Kafka's `ByteBufferLogInputStream`.
enum TrailingData {
    /// Nothing follows the first produced batch, or only an incomplete batch, which is ignored.
    Nothing,
    Batch,
    Garbage,
}

fn classify_trailing_data(rest: &[u8]) -> TrailingData {
    /// Minimum size of a record in Kafka's v0 message format.
    const MIN_V0_RECORD_SIZE: i32 = 14;
    /// Size in bytes of the base offset and length fields that start every batch.
    const PREFIX: usize = 12;
    const MAGIC_AT: usize = 16;
    let Some(size) = rest.get(8..PREFIX) else { return TrailingData::Nothing };
    let size = i32::from_be_bytes(size.try_into().expect("the length field is four bytes long"));
    if size < MIN_V0_RECORD_SIZE {
        return TrailingData::Garbage;
    }
    match rest.get(MAGIC_AT) {
        None => TrailingData::Nothing,
        Some(3..) => TrailingData::Garbage,
        Some(_) if rest.len() - PREFIX < size as usize => TrailingData::Nothing,
        Some(_) => TrailingData::Batch,
    }
}

fn check_envelope(batch: &BatchView<'_>, rules: &TopicRules, origin: Origin) -> Result<(), Rejected> {
    if origin != Origin::Coordinator && batch.base_offset() != 0 {
        return Err(Rejected::invalid("the base offset is not 0"));
    }
    if batch.total_size() > rules.max_message_bytes {
        return Err(too_large());
    }
    if !batch.crc_ok() {
        return Err(Rejected::without_log_start(
            RejectReason::CorruptMessage,
            "the CRC does not match the batch's contents",
        ));
    }
    Ok(())
}

fn check_client_header(batch: &BatchView<'_>) -> Result<(), Rejected> {
    let count = batch.record_count();
    if count <= 0 {
        return Err(Rejected::invalid("the record count is zero or negative"));
    }
    // In i64, where the sum cannot wrap.
    if i64::from(batch.last_offset_delta()) + 1 != i64::from(count) {
        return Err(Rejected::invalid("the batch's offset range does not match its record count"));
    }
    if batch.attributes().is_control() {
        return Err(Rejected::invalid("clients may not write control batches"));
    }
    if batch.producer_id() > NO_PRODUCER_ID && batch.base_sequence() < 0 {
        return Err(Rejected::invalid("the batch has a producer id but no sequence number"));
    }
    Ok(())
}

fn apply_timestamp<'a>(
    source: &BatchView<'a>,
    mut bytes: Cow<'a, [u8]>,
    timestamp_type: TimestampType,
    now_ms: i64,
    newest: MaxTimestamp,
) -> Validated<'a> {
    let log_append_time_ms = (timestamp_type == TimestampType::LogAppendTime).then_some(now_ms);
    let newest = match log_append_time_ms {
        // All records share the append time, so the first record has the maximum.
        Some(timestamp) => MaxTimestamp { timestamp, offset_delta: 0 },
        None => newest,
    };
    let attributes = source.attributes();
    let is_stale = attributes.timestamp_type() != timestamp_type || source.max_timestamp() != newest.timestamp;
    let is_pending = is_stale && matches!(bytes, Cow::Borrowed(bytes) if bytes.len() > MAX_COPIED_BYTES);
    if is_stale && !is_pending {
        batch::set_max_timestamp_and_type(bytes.to_mut(), timestamp_type, newest.timestamp);
    }
    let producer = (source.producer_id() > NO_PRODUCER_ID).then(|| ProducerBatch {
        id: source.producer_id(),
        epoch: source.producer_epoch(),
        base_sequence: source.base_sequence(),
        last_sequence: source.last_sequence(),
    });
    Validated {
        batch: bytes,
        record_count: source.record_count(),
        last_offset_delta: source.last_offset_delta(),
        max_timestamp: newest.timestamp,
        max_timestamp_delta: newest.offset_delta,
        pending_timestamp_type: is_pending.then_some(timestamp_type),
        log_append_time_ms,
        producer,
        is_transactional: attributes.is_transactional(),
        is_control: attributes.is_control(),
    }
}

fn check_sizes(batch: &[u8], rules: &TopicRules) -> Result<(), Rejected> {
    if batch.len() > rules.max_message_bytes {
        return Err(too_large());
    }
    if batch.len() > rules.segment_bytes {
        return Err(Rejected::without_log_start(RejectReason::RecordListTooLarge, "the batch exceeds segment.bytes"));
    }
    Ok(())
}

fn too_large() -> Rejected {
    Rejected::without_log_start(RejectReason::MessageTooLarge, "the batch exceeds max.message.bytes")
}

/// The greatest timestamp of a batch, and the first record that has it.
#[derive(Debug, Clone, Copy)]
struct MaxTimestamp {
    timestamp: i64,
    offset_delta: i32,
}

/// Validates the records of a batch one by one, tracking errors and the maximum timestamp.
struct RecordValidator<'r> {
    rules: &'r TopicRules,
    append: &'r Append<'r>,
    count: i32,
    base_timestamp: i64,
    /// The append time that the client claimed by marking its batch as LogAppendTime, taken from the batch's
    /// maxTimestamp. Normally `None`, because only a broker should mark a batch that way.
    client_append_time: Option<i64>,
    consecutive: bool,
    newest: MaxTimestamp,
    errors: RecordErrors,
    /// At most one more than [`MAX_SCHEMA_IDS`].
    schema_ids: Vec<UsedSchemaId>,
}

impl<'r> RecordValidator<'r> {
    fn new(batch: &BatchView<'_>, rules: &'r TopicRules, append: &'r Append<'r>) -> Self {
        let stamped = batch.attributes().timestamp_type() == TimestampType::LogAppendTime;
        Self {
            rules,
            append,
            count: batch.record_count(),
            base_timestamp: batch.base_timestamp(),
            client_append_time: stamped.then(|| batch.max_timestamp()),
            consecutive: true,
            newest: MaxTimestamp { timestamp: NO_TIMESTAMP, offset_delta: 0 },
            errors: RecordErrors::default(),
            schema_ids: Vec::new(),
        }
    }

    /// Validates an uncompressed records section.
    fn slice(&mut self, section: &[u8]) -> Result<(), Rejected> {
        let mut source = SliceSource::new(section);
        self.records(&mut source)?;
        if !source.is_empty() {
            return Err(Rejected::invalid("unexpected bytes after the last record"));
        }
        Ok(())
    }

    /// Validates a records section while it is being decompressed.
    async fn stream(
        &mut self,
        stream: &mut Stream<'_>,
        max_record_bytes: u64,
        on_progress: &impl AsyncFn(usize),
    ) -> Result<(), Rejected> {
        let mut reported = 0;
        let mut index = 0;
        while index < self.count {
            let record = next_record(stream, max_record_bytes, &mut reported, on_progress).await?;
            self.record(index, &record);
            index = self.buffered(stream, index + 1, max_record_bytes);
        }
        on_progress((stream.position() - reported) as usize).await;
        match stream.at_end(on_progress).await? {
            true => Ok(()),
            false => Err(Rejected::invalid("unexpected bytes after the last record")),
        }
    }

    /// Validates the records that are whole in the stream's buffer, from number `index` on. Returns the next number.
    fn buffered(&mut self, stream: &mut Stream<'_>, mut index: i32, max_record_bytes: u64) -> i32 {
        read_buffered(stream, self.count - index, max_record_bytes, |record| {
            self.record(index, record);
            index += 1;
        });
        index
    }

    fn records<S: Source<Bytes: Field>>(&mut self, source: &mut S) -> Result<(), S::Error> {
        for index in 0..self.count {
            let record = read_record(source)?;
            self.record(index, &record);
        }
        Ok(())
    }

    #[inline(always)]
    fn record<B: Field>(&mut self, index: i32, record: &Parsed<B>) {
        self.consecutive &= record.offset_delta == index;
        let timestamp = self.base_timestamp.wrapping_add(record.timestamp_delta);
        if timestamp > self.newest.timestamp {
            self.newest = MaxTimestamp { timestamp, offset_delta: record.offset_delta };
        }
        if self.rules.compacted && record.key.is_none() {
            self.reject_null_key(index);
        } else if !self.is_valid_timestamp(self.client_append_time.unwrap_or(timestamp)) {
            self.reject_timestamp(index, self.client_append_time.unwrap_or(timestamp));
        } else if self.rules.validates_key_schema | self.rules.validates_value_schema {
            let key = record.key.as_ref().filter(|_| self.rules.validates_key_schema);
            let value = record.value.as_ref().filter(|_| self.rules.validates_value_schema);
            if key.is_none_or(|key| self.add_schema_id(index, RecordPart::Key, key.schema_id()))
                && let Some(value) = value
            {
                self.add_schema_id(index, RecordPart::Value, value.schema_id());
            }
        }
    }

    /// Notes the schema id of a key or a value. Rejects the record and returns false if it has none.
    fn add_schema_id(&mut self, batch_index: i32, part: RecordPart, id: Option<i32>) -> bool {
        let Some(id) = id else {
            self.errors.add(batch_index, || {
                let part = part.name();
                format!("The record's {part} has no schema id, which confluent.{part}.schema.validation requires")
            });
            return false;
        };
        let is_known = |used: &UsedSchemaId| used.id == id && used.part == part;
        if self.schema_ids.len() <= MAX_SCHEMA_IDS && !self.schema_ids.iter().any(is_known) {
            self.schema_ids.push(UsedSchemaId { part, id, batch_index });
        }
        true
    }

    /// Returns true if Kafka would accept a record with this `timestamp`:
    /// - If the topic uses CreateTime and the record has a timestamp, it must be within the topic's allowed distance
    ///   from the current time.
    /// - Otherwise the record is accepted unless the client marked the batch as LogAppendTime.
    #[inline]
    fn is_valid_timestamp(&self, timestamp: i64) -> bool {
        if !self.has_create_time(timestamp) {
            return self.client_append_time.is_none();
        }
        let age = self.append.now_ms.saturating_sub(timestamp);
        age <= self.rules.timestamp_before_max_ms && age.saturating_neg() <= self.rules.timestamp_after_max_ms
    }

    fn has_create_time(&self, timestamp: i64) -> bool {
        self.rules.timestamp_type == TimestampType::CreateTime && timestamp != NO_TIMESTAMP
    }

    #[cold]
    fn reject_null_key(&mut self, index: i32) {
        let partition = self.append.partition;
        self.errors
            .add(index, || format!("Compacted topic cannot accept message without key in topic partition {partition}"));
    }

    #[cold]
    fn reject_timestamp(&mut self, index: i32, timestamp: i64) {
        let stamped = !self.has_create_time(timestamp);
        // Wrapping, as Java does in its message for an unlimited range.
        let from = self.append.now_ms.wrapping_sub(self.rules.timestamp_before_max_ms);
        let to = self.append.now_ms.wrapping_add(self.rules.timestamp_after_max_ms);
        self.errors.any_timestamp = true;
        self.errors.add(index, || {
            if stamped {
                return format!(
                    "Invalid timestamp type in message with offset {index}. Producer should not \
                     set timestamp type to LogAppendTime."
                );
            }
            format!(
                "Timestamp {timestamp} of message with offset {index} is out of range. The \
                 timestamp should be within [{from}, {to}]"
            )
        });
    }

    /// Finishes validating the batch's records. Returns their maximum timestamp and their schema ids, or a rejection
    /// if any record was invalid.
    fn finish(self) -> Result<(MaxTimestamp, Box<[UsedSchemaId]>), Rejected> {
        // A coordinator's batches may have any increasing deltas.
        if !self.consecutive && self.append.origin != Origin::Coordinator {
            return Err(Rejected::invalid("the offset deltas are not consecutive from 0"));
        }
        match self.errors.rejection() {
            Some(rejected) => Err(rejected),
            // The client may succeed by splitting the batch.
            None if self.schema_ids.len() > MAX_SCHEMA_IDS => {
                Err(Rejected::without_log_start(RejectReason::MessageTooLarge, "the batch has too many schema ids"))
            }
            None => Ok((self.newest, self.schema_ids.into())),
        }
    }
}

#[derive(Default)]
struct RecordErrors {
    total: usize,
    any_timestamp: bool,
    listed: Vec<RecordError>,
}

impl RecordErrors {
    fn add(&mut self, batch_index: i32, message: impl FnOnce() -> String) {
        self.total += 1;
        if self.listed.len() < MAX_RECORD_ERRORS {
            let message = message();
            self.listed.push(RecordError { batch_index, message });
        }
    }

    fn rejection(self) -> Option<Rejected> {
        if self.total == 0 {
            return None;
        }
        let (reason, message) = if self.any_timestamp {
            let message = "One or more records have been rejected due to invalid timestamp";
            (RejectReason::InvalidTimestamp, message.to_owned())
        } else {
            (RejectReason::InvalidRecord, self.summary())
        };
        Some(Rejected {
            message: Some(message),
            record_errors: self.listed,
            ..Rejected::with_log_start(reason, "the batch contains invalid records")
        })
    }

    /// Formats the error message as Kafka does, listing at most three `RecordError`s.
    fn summary(&self) -> String {
        let mut text = format!(
            "One or more records have been rejected due to {} record errors in total, and only \
             showing the first three errors at most: [",
            self.total
        );
        for (i, error) in self.listed.iter().take(3).enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            let (index, message) = (error.batch_index, &error.message);
            write!(text, "{comma}RecordError(batchIndex={index}, message='{message}')")
                .expect("a write to a String does not fail");
        }
        text.push(']');
        text
    }
}
