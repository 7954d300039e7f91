//! The first section of an `.index` object: the object's checksum ranges and aborted transactions (TS2).
//!
//! Numbers are big-endian. Each of the two lists is preceded by its length, as a `u32`.

use bytes::{Buf, BufMut, Bytes};

use crate::log::producers::aborted::AbortedTransaction;

/// Whole batches under one CRC, within one part of an object. The range also covers any offsets before its first batch
/// that compaction has removed, so it always ends with a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemoteChecksumRange {
    pub from: i64,
    pub to: i64,
    pub part: u32,
    /// The byte position in the part.
    pub position: u32,
    pub length: u32,
    pub crc: u32,
    pub max_timestamp: i64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectIndex {
    /// Contiguous, in offset order.
    pub ranges: Vec<RemoteChecksumRange>,
    /// Every aborted transaction that overlaps the object, wherever its marker is.
    pub aborted: Vec<AbortedTransaction>,
}

impl ObjectIndex {
    /// Returns the ranges from the one that covers `offset`.
    pub(crate) fn ranges_from(&self, offset: i64) -> &[RemoteChecksumRange] {
        &self.ranges[self.ranges.partition_point(|range| range.to <= offset)..]
    }

    pub(crate) fn encode(&self) -> Bytes {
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

    /// Returns `None` if `bytes` are malformed.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<ObjectIndex> {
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
