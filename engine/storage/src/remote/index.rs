//! The `.index` object. Its first section has the checksum ranges and aborted transactions, and its second the log
//! state (TS2).
//!
//! Numbers are big-endian. Each of the two lists is preceded by its length, as a `u32`.

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::limits::{PRODUCER_BYTES, is_plausible_count};
use wire::record::batches;

use super::manifest::Entry;
use super::validation::{Checked, MALFORMED, TOO_LARGE, require};
use crate::log::maintenance::log_state::LogState;
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::offset_index::ChecksumRange;
use crate::log::segment::salvage::RangePart;

/// Whole batches under one CRC, within one part of an object. The range also covers any offsets before its first batch
/// that compaction has removed, so it always ends with a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteChecksumRange {
    /// The first offset that the range covers.
    pub from: i64,
    /// One past the last offset that the range covers.
    pub to: i64,
    /// The number of the part that holds the batches.
    pub part: u32,
    /// The byte position in the part.
    pub position: u32,
    /// The size of the batches in bytes.
    pub length: u32,
    /// The CRC-32C of the batches.
    pub crc: u32,
    /// The largest record timestamp, in milliseconds.
    pub max_timestamp: i64,
}

impl RemoteChecksumRange {
    /// Verifies this range's `bytes`, and splits them into intact and corrupt parts. Their positions refer to `bytes`.
    pub(super) fn split(self, bytes: &[u8]) -> Vec<RangePart> {
        let RemoteChecksumRange { from, to, length, crc, max_timestamp, .. } = self;
        ChecksumRange { base_offset: from, end_offset: to, position: 0, length, crc, max_timestamp }.verify(bytes, 0)
    }

    /// Checks that `bytes` are whole batches in offset order, and end with this range. Does not read their records.
    pub fn validate_batches(&self, bytes: &[u8]) -> Checked {
        let mut end = 0;
        for batch in batches(bytes) {
            let batch = batch.map_err(|_| "it has a malformed batch")?;
            require(
                end <= batch.base_offset() && (batch.base_offset()..self.to).contains(&batch.last_offset()),
                "the offsets of its batches are out of order or out of range",
            )?;
            end = batch.last_offset() + 1;
        }
        require(end == self.to, "its batches do not match its index")
    }
}

/// Parses and validates the log state at the end of `object`, where the leader epoch is at most `max_epoch`. The result
/// takes at most `max_bytes` of memory in a log.
pub fn parse_state(bytes: &[u8], object: &Entry, max_epoch: i32, max_bytes: usize) -> Checked<LogState> {
    // A producer takes several times more memory than its encoding. A core's own producers always fit.
    require(bytes.len() <= max_bytes / 3, TOO_LARGE)?;
    let state = LogState::decode(bytes).ok_or(MALFORMED)?;
    state.validate(object.to, max_epoch, max_bytes / PRODUCER_BYTES).map(|()| state)
}

/// Locates and verifies the batches of one object.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ObjectIndex {
    /// Contiguous, in offset order.
    pub ranges: Vec<RemoteChecksumRange>,
    /// Every aborted transaction that overlaps the object, wherever its marker is.
    pub aborted: Vec<AbortedTransaction>,
}

impl ObjectIndex {
    /// Returns the ranges from the one that covers `offset`.
    pub fn ranges_from(&self, offset: i64) -> &[RemoteChecksumRange] {
        &self.ranges[self.ranges.partition_point(|range| range.to <= offset)..]
    }

    /// Returns the bytes that the store holds for this index.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u32(self.ranges.len() as u32);
        for range in &self.ranges {
            [range.from, range.to, range.max_timestamp].into_iter().for_each(|value| out.put_i64(value));
            [range.part, range.position, range.length, range.crc].into_iter().for_each(|value| out.put_u32(value));
        }
        out.put_u32(self.aborted.len() as u32);
        self.aborted.iter().for_each(|aborted| aborted.encode(&mut out));
        out.into()
    }

    /// Parses and validates the index of `object`. Its ranges cover exactly the offsets and the parts of the object.
    pub fn parse(bytes: &[u8], object: &Entry) -> Checked<ObjectIndex> {
        let index = ObjectIndex::decode(bytes).ok_or(MALFORMED)?;
        let mut end = object.from;
        let mut parts = 0_u32;
        let mut position = 0_u32;
        let mut size = 0;
        for range in &index.ranges {
            require(range.from == end && range.from < range.to, "its ranges have a gap or an overlap")?;
            if range.part == parts && parts < object.parts {
                parts += 1;
                position = 0;
            }
            require(
                Some(range.part) == parts.checked_sub(1) && range.position == position && range.length > 0,
                "its ranges do not follow each other in the parts",
            )?;
            position = position.checked_add(range.length).ok_or("a range is too long")?;
            end = range.to;
            size += u64::from(range.length);
        }
        require(end == object.to && parts == object.parts && size == object.bytes, "it does not match the manifest")?;
        let is_plausible = |it: &AbortedTransaction| {
            it.is_unknown()
                || it.producer_id >= 0
                    && (0..=it.last_offset).contains(&it.first_offset)
                    && is_plausible_count(it.last_offset)
        };
        require(index.aborted.iter().all(is_plausible), "an aborted transaction is out of range")?;
        Ok(index)
    }

    /// Returns `None` if `bytes` are malformed. The result is not validated.
    pub fn decode(mut bytes: &[u8]) -> Option<ObjectIndex> {
        let range = |bytes: &mut &[u8]| {
            Some(RemoteChecksumRange {
                from: bytes.try_get_i64().ok()?,
                to: bytes.try_get_i64().ok()?,
                max_timestamp: bytes.try_get_i64().ok()?,
                part: bytes.try_get_u32().ok()?,
                position: bytes.try_get_u32().ok()?,
                length: bytes.try_get_u32().ok()?,
                crc: bytes.try_get_u32().ok()?,
            })
        };
        let ranges = (0..bytes.try_get_u32().ok()?).map(|_| range(&mut bytes)).collect::<Option<_>>()?;
        let aborted =
            (0..bytes.try_get_u32().ok()?).map(|_| AbortedTransaction::decode(&mut bytes)).collect::<Option<_>>()?;
        bytes.is_empty().then_some(ObjectIndex { ranges, aborted })
    }
}
