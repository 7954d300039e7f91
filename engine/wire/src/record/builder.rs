//! Builds record batches. Used by coordinators, the log cleaner, load generators and tests.
//!
//! Invariant: the output of [`BatchBuilder::finish`] passes the structural checks of [`super::validate()`], unless the
//! caller chose the offset deltas.

use super::batch::{
    self, Attributes, BatchView, HEADER_SIZE, MAGIC, NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, NO_TIMESTAMP,
};
use super::compression::{Codec, compress, compress_yielding};
use super::record::Record;
use super::varint::{put_varint, put_varlong, varlong_size};

/// Accumulates uncompressed records and encodes them as a batch. Call [`BatchBuilder::clear`] to reuse it.
#[derive(Debug, Clone)]
pub struct BatchBuilder {
    base_offset: i64,
    partition_leader_epoch: i32,
    attributes: Attributes,
    codec: Codec,
    level: i32,
    producer_id: i64,
    producer_epoch: i16,
    base_sequence: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    last_offset_delta: i32,
    count: i32,
    records: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// Creates an empty builder with no producer id, base offset 0, leader epoch -1 and no compression.
    pub fn new() -> Self {
        Self {
            base_offset: 0,
            partition_leader_epoch: -1,
            attributes: Attributes::default(),
            codec: Codec::None,
            level: 0,
            producer_id: NO_PRODUCER_ID,
            producer_epoch: NO_PRODUCER_EPOCH,
            base_sequence: NO_SEQUENCE,
            base_timestamp: NO_TIMESTAMP,
            max_timestamp: NO_TIMESTAMP,
            last_offset_delta: -1,
            count: 0,
            records: Vec::new(),
        }
    }

    /// Creates an empty builder with the base offset, leader epoch, producer and attributes of `batch`, but no delete
    /// horizon.
    pub(super) fn from_header(batch: &BatchView<'_>, codec: Codec) -> Self {
        let attributes = batch.attributes().without_delete_horizon();
        let (id, epoch, sequence) = (batch.producer_id(), batch.producer_epoch(), batch.base_sequence());
        let builder = Self { attributes, partition_leader_epoch: batch.partition_leader_epoch(), ..Self::new() };
        builder.base_offset(batch.base_offset()).producer(id, epoch, sequence).codec(codec)
    }

    /// Sets the time after which the batch's tombstones may be removed. It also becomes the base timestamp.
    #[must_use]
    pub(super) fn delete_horizon(mut self, horizon_ms: i64) -> Self {
        self.attributes = self.attributes.with_delete_horizon();
        self.base_timestamp = horizon_ms;
        self
    }

    /// Compresses with `codec` at its default level.
    #[must_use]
    pub fn codec(self, codec: Codec) -> Self {
        self.codec_level(codec, codec.default_level())
    }

    /// Sets the codec and level with which the batch will be compressed; see [`compress`].
    #[must_use]
    pub(crate) fn codec_level(mut self, codec: Codec, level: i32) -> Self {
        self.codec = codec;
        self.level = level;
        self
    }

    /// Sets the producer id, epoch and base sequence of an idempotent producer.
    #[must_use]
    pub fn producer(mut self, id: i64, epoch: i16, base_sequence: i32) -> Self {
        self.producer_id = id;
        self.producer_epoch = epoch;
        self.base_sequence = base_sequence;
        self
    }

    /// Sets or clears the transactional bit.
    #[must_use]
    pub fn transactional(mut self, on: bool) -> Self {
        self.attributes = self.attributes.with_transactional(on);
        self
    }

    /// Sets or clears the control bit.
    #[must_use]
    pub fn control(mut self, on: bool) -> Self {
        self.attributes = self.attributes.with_control(on);
        self
    }

    /// Sets the batch's base offset.
    #[must_use]
    pub fn base_offset(mut self, base_offset: i64) -> Self {
        self.base_offset = base_offset;
        self
    }

    /// Appends a record at the next offset. `timestamp` is in ms since 1970, or
    /// `NO_TIMESTAMP`.
    pub fn append(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) {
        let next = self.last_offset_delta + 1;
        self.append_at(next, timestamp, key, value, headers);
    }

    /// Appends a record at `offset_delta`, which must exceed the previous one. This allows gaps, as in a compacted
    /// batch.
    pub(crate) fn append_at(
        &mut self,
        offset_delta: i32,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) {
        let mut encoded = Vec::new();
        for (key, value) in headers {
            put_nullable(&mut encoded, Some(key));
            put_nullable(&mut encoded, *value);
        }
        let (headers, header_count) = (&encoded[..], length(headers.len()));
        let record = Record { attributes: 0, timestamp_delta: 0, offset_delta, key, value, headers, header_count };
        self.append_record(timestamp, &record);
    }

    /// Appends `record` with its original offset delta and the given `timestamp`. Headers are copied without parsing,
    /// because there may be millions.
    pub(super) fn append_record(&mut self, timestamp: i64, record: &Record<'_>) {
        let Record { offset_delta, key, value, headers, header_count, .. } = *record;
        assert!(offset_delta > self.last_offset_delta, "offsets must increase within a batch");
        if self.count == 0 && !self.attributes.has_delete_horizon() {
            self.base_timestamp = timestamp;
        }
        let timestamp_delta = timestamp.wrapping_sub(self.base_timestamp);
        let size = 1
            + varlong_size(timestamp_delta)
            + varlong_size(i64::from(offset_delta))
            + nullable_size(key)
            + nullable_size(value)
            + varlong_size(i64::from(header_count))
            + headers.len();
        let out = &mut self.records;
        out.reserve(size + 5);
        put_varint(out, length(size));
        out.push(0);
        put_varlong(out, timestamp_delta);
        put_varint(out, offset_delta);
        put_nullable(out, key);
        put_nullable(out, value);
        put_varint(out, header_count);
        out.extend_from_slice(headers);
        self.last_offset_delta = offset_delta;
        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.count += 1;
    }

    /// Whether no record was appended.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the uncompressed size of the batch in bytes.
    pub fn size(&self) -> usize {
        HEADER_SIZE + self.records.len()
    }

    /// Removes all records but keeps the builder's settings.
    pub fn clear(&mut self) {
        self.records.clear();
        self.count = 0;
        self.last_offset_delta = -1;
        self.base_timestamp = NO_TIMESTAMP;
        self.max_timestamp = NO_TIMESTAMP;
    }

    /// Encodes and returns the batch.
    pub fn finish(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.size());
        self.finish_into(&mut out);
        out
    }

    /// Encodes and returns the batch like [`BatchBuilder::finish`], but lets other tasks run during compression. It
    /// periodically awaits `on_progress` with the amount of work done, in bytes.
    pub(super) async fn finish_yielding(&self, on_progress: &impl AsyncFn(usize)) -> Vec<u8> {
        let mut out = vec![0; HEADER_SIZE];
        compress_yielding(self.codec, self.level, &self.records, &mut out, on_progress).await;
        self.write_header(&mut out);
        out
    }

    /// Appends the batch to `out`.
    pub(crate) fn finish_into(&self, out: &mut Vec<u8>) {
        let at = out.len();
        out.resize(at + HEADER_SIZE, 0);
        compress(self.codec, self.level, &self.records, out);
        self.write_header(&mut out[at..]);
    }

    /// Fills in the header of a batch whose records are already in `bytes`.
    fn write_header(&self, bytes: &mut [u8]) {
        let attributes = self.attributes.with_codec(self.codec);
        batch::put(bytes, batch::BASE_OFFSET, self.base_offset.to_be_bytes());
        batch::put(bytes, batch::PARTITION_LEADER_EPOCH, self.partition_leader_epoch.to_be_bytes());
        batch::put(bytes, batch::MAGIC_AT, MAGIC.to_be_bytes());
        batch::put(bytes, batch::ATTRIBUTES, attributes.0.to_be_bytes());
        batch::put(bytes, batch::LAST_OFFSET_DELTA, self.last_offset_delta.to_be_bytes());
        batch::put(bytes, batch::BASE_TIMESTAMP, self.base_timestamp.to_be_bytes());
        batch::put(bytes, batch::MAX_TIMESTAMP, self.max_timestamp.to_be_bytes());
        batch::put(bytes, batch::PRODUCER_ID, self.producer_id.to_be_bytes());
        batch::put(bytes, batch::PRODUCER_EPOCH, self.producer_epoch.to_be_bytes());
        batch::put(bytes, batch::BASE_SEQUENCE, self.base_sequence.to_be_bytes());
        batch::put(bytes, batch::RECORD_COUNT, self.count.to_be_bytes());
        batch::seal(bytes);
    }
}

fn nullable_size(field: Option<&[u8]>) -> usize {
    match field {
        Some(bytes) => varlong_size(bytes.len() as i64) + bytes.len(),
        None => varlong_size(-1),
    }
}

fn put_nullable(out: &mut Vec<u8>, field: Option<&[u8]>) {
    match field {
        Some(bytes) => {
            put_varint(out, length(bytes.len()));
            out.extend_from_slice(bytes);
        }
        None => put_varint(out, -1),
    }
}

fn length(n: usize) -> i32 {
    i32::try_from(n).expect("a record must be smaller than 2 GiB")
}
