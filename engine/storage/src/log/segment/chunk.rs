//! Consecutive record batches in memory: the unit in which a log caches recent records and appends them to a segment.

use std::ops::Range;

use bytes::Bytes;
use wire::record::batch::batches;

/// Consecutive, complete record batches in memory: the payload of one journal entry.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    /// The offset of the chunk's first record.
    pub base_offset: i64,
    /// One past the offset of the chunk's last record.
    pub end_offset: i64,
    /// The encoded record batches.
    pub bytes: Bytes,
    /// Sequence number of the write-ahead journal file in which these batches were recorded.
    pub file_sequence: u64,
    /// When the broker received the newest batch, in seconds since the Unix epoch.
    pub received_s: u32,
}

/// Returns the part of `bytes` with the batches whose last offset lies in `offsets`.
pub(crate) fn batches_in(bytes: &Bytes, offsets: Range<i64>) -> Bytes {
    let (mut from, mut to) = (0, 0);
    for batch in batches(bytes).map_while(Result::ok).take_while(|batch| batch.last_offset() < offsets.end) {
        to += batch.total_size();
        from = if batch.last_offset() < offsets.start { to } else { from };
    }
    bytes.slice(from..to)
}
