//! The 61-byte header of a v2 record batch: a read-only view, and the in-place updates that a broker makes.
//!
//! Layout (big-endian; Kafka's `DefaultRecordBatch`):
//!
//! | byte | field | byte | field |
//! |--|--|--|--|
//! | 0 | baseOffset i64 | 27 | baseTimestamp i64 |
//! | 8 | batchLength i32, bytes after it | 35 | maxTimestamp i64 |
//! | 12 | partitionLeaderEpoch i32 | 43 | producerId i64 |
//! | 16 | magic i8 = 2 | 51 | producerEpoch i16 |
//! | 17 | crc u32 (CRC-32C from 21 to the end) | 53 | baseSequence i32 |
//! | 21 | attributes i16 | 57 | record count i32 |
//! | 23 | lastOffsetDelta i32 | 61 | records, compressed as one block |
//!
//! The CRC does not cover the base offset and leader epoch, so a broker can set them without recomputing it.
//!
//! Invariant: a [`BatchView`] has magic 2 and spans exactly the length that its header declares. Other fields are
//! unchecked; use [`BatchView::crc_ok`] and [`super::validate()`] to check them.

use thiserror::Error;

use super::compression::{self, Codec, CompressionError, Scratch};
use super::crc::{self, concatenated};
use super::record::{Records, next_record};

/// Size of the batch header in bytes.
pub const HEADER_SIZE: usize = 61;
/// Size in bytes of a batch's first two fields, the base offset and the length. The batch's declared length excludes
/// them. Kafka uses the same name.
pub const LOG_OVERHEAD: usize = 12;
/// The only supported record format version. Kafka 4.0 removed versions 0 and 1 (KIP-724).
pub const MAGIC: i8 = 2;

/// The producer id of a batch from a non-idempotent producer.
pub(crate) const NO_PRODUCER_ID: i64 = -1;
/// The producer epoch used with `NO_PRODUCER_ID`.
pub(crate) const NO_PRODUCER_EPOCH: i16 = -1;
/// The base sequence of a batch without sequence numbers, such as a transaction marker.
pub const NO_SEQUENCE: i32 = -1;
/// The timestamp value that means "no timestamp".
pub(crate) const NO_TIMESTAMP: i64 = -1;

pub(super) const BASE_OFFSET: usize = 0;
pub(super) const BATCH_LENGTH: usize = 8;
pub(super) const PARTITION_LEADER_EPOCH: usize = 12;
pub(super) const MAGIC_AT: usize = 16;
pub(super) const CRC: usize = 17;
/// Minimum data size in bytes at which it pays to derive a CRC from the known CRCs of the data's parts. For less data,
/// recomputing the CRC from the bytes is faster.
pub const MIN_CRC_COMBINE_BYTES: usize = 2048;
pub(super) const ATTRIBUTES: usize = 21;
pub(super) const LAST_OFFSET_DELTA: usize = 23;
pub(super) const BASE_TIMESTAMP: usize = 27;
pub(super) const MAX_TIMESTAMP: usize = 35;
pub(super) const PRODUCER_ID: usize = 43;
pub(super) const PRODUCER_EPOCH: usize = 51;
pub(super) const BASE_SEQUENCE: usize = 53;
pub(super) const RECORD_COUNT: usize = 57;

/// The source of a batch's timestamps (attribute bit 3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimestampType {
    /// The producer set each record's timestamp.
    CreateTime,
    /// The broker set the timestamp on append. All records use the batch's maxTimestamp.
    LogAppendTime,
}

/// The attribute bits of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Attributes(pub i16);

impl Attributes {
    const CODEC_MASK: i16 = 0b111;
    const LOG_APPEND_TIME: i16 = 1 << 3;
    const TRANSACTIONAL: i16 = 1 << 4;
    const CONTROL: i16 = 1 << 5;
    const DELETE_HORIZON: i16 = 1 << 6;

    /// Returns the compression codec, or `None` for the undefined ids 5 to 7.
    pub fn codec(self) -> Option<Codec> {
        Codec::from_id((self.0 & Self::CODEC_MASK) as u8)
    }

    /// Returns whether the producer or the broker set the timestamps.
    pub fn timestamp_type(self) -> TimestampType {
        if self.0 & Self::LOG_APPEND_TIME == 0 { TimestampType::CreateTime } else { TimestampType::LogAppendTime }
    }

    /// Whether the batch belongs to a transaction.
    pub fn is_transactional(self) -> bool {
        self.0 & Self::TRANSACTIONAL != 0
    }

    /// Whether the batch holds control records, which consumers do not return to the application.
    pub fn is_control(self) -> bool {
        self.0 & Self::CONTROL != 0
    }

    /// Whether the base timestamp holds the delete horizon, after which tombstones may be removed.
    pub(super) fn has_delete_horizon(self) -> bool {
        self.0 & Self::DELETE_HORIZON != 0
    }

    pub(super) fn with_delete_horizon(self) -> Self {
        self.with(Self::DELETE_HORIZON, true)
    }

    pub(super) fn without_delete_horizon(self) -> Self {
        self.with(Self::DELETE_HORIZON, false)
    }

    /// Returns a copy with the codec replaced.
    #[must_use]
    pub(crate) fn with_codec(self, codec: Codec) -> Self {
        Self((self.0 & !Self::CODEC_MASK) | i16::from(codec.id()))
    }

    /// Returns a copy with the timestamp type replaced.
    #[must_use]
    pub(crate) fn with_timestamp_type(self, timestamp_type: TimestampType) -> Self {
        self.with(Self::LOG_APPEND_TIME, timestamp_type == TimestampType::LogAppendTime)
    }

    /// Returns a copy with the transactional bit set or cleared.
    #[must_use]
    pub(crate) fn with_transactional(self, on: bool) -> Self {
        self.with(Self::TRANSACTIONAL, on)
    }

    /// Returns a copy with the control bit set or cleared.
    #[must_use]
    pub(crate) fn with_control(self, on: bool) -> Self {
        self.with(Self::CONTROL, on)
    }

    fn with(self, bit: i16, on: bool) -> Self {
        Self(if on { self.0 | bit } else { self.0 & !bit })
    }
}

/// An error in parsing the header of a v2 record batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum BatchError {
    /// The input ends in the middle of a batch. This is normal at the end of a fetched range.
    #[error("incomplete record batch: found {have} bytes but need at least {need}")]
    Truncated {
        /// Minimum number of bytes that the batch requires.
        need: usize,
        /// Number of bytes available.
        have: usize,
    },
    /// A magic number other than 2.
    #[error("unsupported record batch magic {0}; expected 2")]
    UnsupportedMagic(i8),
    /// A length field too small for the header (or negative).
    #[error("batch length {0} is too small for a batch header")]
    InvalidLength(i32),
}

/// A borrowed view of one record batch. Cheap to copy.
#[derive(Debug, Clone, Copy)]
pub struct BatchView<'a> {
    bytes: &'a [u8],
}

impl<'a> BatchView<'a> {
    /// Parses the batch at the start of `bytes`, ignoring any data after it.
    ///
    /// # Errors
    /// See [`BatchError`]. The magic number is checked before the length, because a v0 or v1 message set may be shorter
    /// than a v2 header.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let truncated = |need| BatchError::Truncated { need, have: bytes.len() };
        let magic = *bytes.get(MAGIC_AT).ok_or(truncated(HEADER_SIZE))? as i8;
        if magic != MAGIC {
            return Err(BatchError::UnsupportedMagic(magic));
        }
        let length = i32::from_be_bytes(array(bytes, BATCH_LENGTH));
        if length < (HEADER_SIZE - LOG_OVERHEAD) as i32 {
            return Err(BatchError::InvalidLength(length));
        }
        let total = LOG_OVERHEAD + length as usize;
        match bytes.get(..total) {
            Some(bytes) => Ok(Self { bytes }),
            None => Err(truncated(total)),
        }
    }

    /// All bytes of the batch.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Bytes of the whole batch, header included; at least [`HEADER_SIZE`].
    pub fn total_size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the offset of the first record that the batch originally contained. Compaction may have removed that
    /// record since.
    pub fn base_offset(&self) -> i64 {
        i64::from_be_bytes(array(self.bytes, BASE_OFFSET))
    }

    /// Returns the offset of the last record that the batch originally contained. May wrap around in an unvalidated
    /// batch.
    pub fn last_offset(&self) -> i64 {
        self.base_offset().wrapping_add(i64::from(self.last_offset_delta()))
    }

    /// Returns the epoch of the leader that appended the batch. It is -1 in a batch as sent by a producer.
    pub fn partition_leader_epoch(&self) -> i32 {
        i32::from_be_bytes(array(self.bytes, PARTITION_LEADER_EPOCH))
    }

    /// The stored checksum.
    pub fn crc(&self) -> u32 {
        u32::from_be_bytes(array(self.bytes, CRC))
    }

    /// Returns true if the stored checksum matches the batch's contents.
    pub fn crc_ok(&self) -> bool {
        self.crc() == crc::of(&self.bytes[ATTRIBUTES..])
    }

    /// Returns the CRC-32C of the entire batch, including the fields that the stored CRC omits. Assumes that the stored
    /// CRC is correct.
    pub fn full_crc(&self) -> u32 {
        if self.bytes.len() - ATTRIBUTES < MIN_CRC_COMBINE_BYTES {
            return crc::of(self.bytes);
        }
        let crc = self.original_full_crc();
        debug_assert_eq!(crc, crc32c::crc32c(self.bytes), "an accepted batch must match its stored CRC");
        crc
    }

    /// Returns the CRC-32C that the whole batch had when it matched its stored CRC. Reads only the first 21 bytes, so
    /// damage to the rest does not change the result.
    pub fn original_full_crc(&self) -> u32 {
        let (head, covered) = self.bytes.split_at(ATTRIBUTES);
        concatenated(crc::of(head), self.crc(), covered.len())
    }

    /// The attribute bits.
    pub fn attributes(&self) -> Attributes {
        Attributes(i16::from_be_bytes(array(self.bytes, ATTRIBUTES)))
    }

    /// Last offset minus base offset.
    pub fn last_offset_delta(&self) -> i32 {
        i32::from_be_bytes(array(self.bytes, LAST_OFFSET_DELTA))
    }

    /// Returns the Unix time in milliseconds to which the records' timestamp deltas are relative.
    ///
    /// If attribute bit 6 is set, this field holds the delete horizon, the time after which compaction may remove
    /// tombstones (KIP-534).
    pub fn base_timestamp(&self) -> i64 {
        i64::from_be_bytes(array(self.bytes, BASE_TIMESTAMP))
    }

    /// Returns the Unix time in milliseconds after which compaction may remove the batch's tombstones or transaction
    /// marker. Returns `None` if compaction has not set that time yet.
    pub fn delete_horizon_ms(&self) -> Option<i64> {
        self.attributes().has_delete_horizon().then(|| self.base_timestamp())
    }

    /// Greatest timestamp of the records, in ms since 1970.
    pub fn max_timestamp(&self) -> i64 {
        i64::from_be_bytes(array(self.bytes, MAX_TIMESTAMP))
    }

    /// Returns the producer id, or `NO_PRODUCER_ID`.
    pub fn producer_id(&self) -> i64 {
        i64::from_be_bytes(array(self.bytes, PRODUCER_ID))
    }

    /// The producer's epoch, or -1.
    pub fn producer_epoch(&self) -> i16 {
        i16::from_be_bytes(array(self.bytes, PRODUCER_EPOCH))
    }

    /// Sequence number of the first record, or [`NO_SEQUENCE`].
    pub fn base_sequence(&self) -> i32 {
        i32::from_be_bytes(array(self.bytes, BASE_SEQUENCE))
    }

    /// Returns the sequence number of the last record, wrapping from 2³¹−1 to 0, or [`NO_SEQUENCE`].
    pub fn last_sequence(&self) -> i32 {
        match self.base_sequence() {
            NO_SEQUENCE => NO_SEQUENCE,
            base => add_sequence(base, self.last_offset_delta()),
        }
    }

    /// Returns the record count in the header. May be negative in an unvalidated batch.
    pub fn record_count(&self) -> i32 {
        i32::from_be_bytes(array(self.bytes, RECORD_COUNT))
    }

    /// The bytes of the records, compressed if [`Attributes::codec`] says so.
    pub fn records_section(&self) -> &'a [u8] {
        &self.bytes[HEADER_SIZE..]
    }

    /// Returns the memory in bytes that a decompressor needs for this batch; see [`compression::decompression_bytes`].
    pub fn decompression_bytes(&self) -> usize {
        self.attributes().codec().map_or(0, |codec| compression::decompression_bytes(codec, self.records_section()))
    }

    /// Returns an iterator over the records. Compressed records are decompressed into `plain`, which is cleared first;
    /// uncompressed records are read in place.
    ///
    /// # Errors
    /// Fails if the codec is unknown, the data is corrupt, or it decompresses to more than `cap` bytes.
    pub fn records<'s>(
        &self,
        scratch: &mut Scratch,
        plain: &'s mut Vec<u8>,
        cap: usize,
    ) -> Result<Records<'s>, CompressionError>
    where
        'a: 's,
    {
        let codec = self.attributes().codec().ok_or(CompressionError::UnknownCodec)?;
        let section = match codec {
            Codec::None => self.records_section(),
            codec => {
                compression::decompress(codec, self.records_section(), cap, scratch, plain)?;
                plain
            }
        };
        Ok(Records::new(section, self.record_count()))
    }

    /// Finds the first record whose timestamp and offset satisfy `predicate`, and returns `(timestamp, offset)`.
    /// Returns `None` if no record matches or the batch is unreadable.
    ///
    /// The records are streamed through a fixed-size buffer. `on_progress` is called periodically with the number of
    /// newly processed bytes, and may yield to other tasks.
    pub async fn first_record(
        &self,
        scratch: &mut Scratch,
        predicate: impl Fn(i64, i64) -> bool,
        on_progress: &impl AsyncFn(usize),
    ) -> Option<(i64, i64)> {
        let codec = self.attributes().codec()?;
        let mut stream = scratch.stream(codec, self.records_section(), usize::MAX, None).ok()?;
        let mut reported = 0;
        for _ in 0..self.record_count() {
            let record = next_record(&mut stream, u64::MAX, &mut reported, on_progress).await.ok()?;
            let timestamp = self.base_timestamp().wrapping_add(record.timestamp_delta);
            let offset = self.base_offset().wrapping_add(i64::from(record.offset_delta));
            if predicate(timestamp, offset) {
                return Some((timestamp, offset));
            }
        }
        None
    }
}

/// Adds `increment` to `sequence`, wrapping from 2³¹−1 to 0 (Kafka's `DefaultRecordBatch.incrementSequence`).
pub(crate) fn add_sequence(sequence: i32, increment: i32) -> i32 {
    sequence.wrapping_add(increment) & i32::MAX
}

/// Iterates over the consecutive record batches in `bytes`.
pub fn batches(bytes: &[u8]) -> Batches<'_> {
    Batches { bytes, at: 0 }
}

/// The iterator returned by [`batches`]. It ends after the first error; a partial batch at the end yields
/// [`BatchError::Truncated`].
#[derive(Debug, Clone)]
pub struct Batches<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Batches<'_> {
    /// Returns the byte position just after the last batch that the iterator yielded. After an error, this is where the
    /// invalid data starts.
    #[cfg(test)]
    pub fn position(&self) -> usize {
        self.at.min(self.bytes.len())
    }
}

impl<'a> Iterator for Batches<'a> {
    type Item = Result<BatchView<'a>, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        let rest = &self.bytes[self.at..];
        if rest.is_empty() {
            return None;
        }
        let parsed = BatchView::parse(rest);
        match parsed {
            Ok(batch) => self.at += batch.total_size(),
            // Truncate the input, so that the position is preserved and the next call returns `None`.
            Err(_) => self.bytes = &self.bytes[..self.at],
        }
        Some(parsed)
    }
}

/// Sets the base offset of the batch at the start of `batch`. The CRC does not cover it.
pub fn set_base_offset(batch: &mut [u8], base_offset: i64) {
    put(batch, BASE_OFFSET, base_offset.to_be_bytes());
}

/// Sets the leader epoch of the batch at the start of `batch`. The CRC does not cover it.
pub fn set_leader_epoch(batch: &mut [u8], epoch: i32) {
    put(batch, PARTITION_LEADER_EPOCH, epoch.to_be_bytes());
}

/// Sets the timestamp type and maximum timestamp, and recomputes the CRC. `batch` must be exactly one batch.
pub fn set_max_timestamp_and_type(batch: &mut [u8], timestamp_type: TimestampType, max: i64) {
    let attributes = Attributes(i16::from_be_bytes(array(batch, ATTRIBUTES)));
    let attributes = attributes.with_timestamp_type(timestamp_type);
    put(batch, ATTRIBUTES, attributes.0.to_be_bytes());
    put(batch, MAX_TIMESTAMP, max.to_be_bytes());
    set_crc(batch);
}

/// Computes the batch's length and CRC and writes them into its header. All other fields must already be filled in.
pub(super) fn seal(batch: &mut [u8]) {
    let length = i32::try_from(batch.len() - LOG_OVERHEAD).expect("a batch's length must fit in an int32");
    put(batch, BATCH_LENGTH, length.to_be_bytes());
    set_crc(batch);
}

/// Writes `value` into the batch header at byte position `at`.
pub(super) fn put<const N: usize>(batch: &mut [u8], at: usize, value: [u8; N]) {
    batch[at..at + N].copy_from_slice(&value);
}

fn set_crc(batch: &mut [u8]) {
    let crc = crc::of(&batch[ATTRIBUTES..]);
    put(batch, CRC, crc.to_be_bytes());
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("a header field lies within the checked header")
}
