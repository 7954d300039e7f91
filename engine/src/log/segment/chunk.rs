//! Consecutive record batches in memory: the unit that the tail holds and that a segment appends.

use std::ops::Range;

use bytes::Bytes;

use crate::record::batch::batches;

/// The payload of one journal entry: whole batches.
#[derive(Debug, Clone)]
pub(crate) struct Chunk {
    /// Its first offset.
    pub base_offset: i64,
    /// One past its last offset.
    pub end_offset: i64,
    /// Its batches.
    pub bytes: Bytes,
    /// The journal file that holds it.
    pub file_sequence: u64,
    /// When the broker received the newest of them, in seconds since 1970.
    pub received_s: u32,
}

/// The batches that reach `offsets.start`, up to the one that reaches `offsets.end`.
pub(crate) fn batches_in(bytes: &Bytes, offsets: Range<i64>) -> Bytes {
    let (mut from, mut to) = (0, 0);
    for batch in batches(bytes).map_while(Result::ok).take_while(|batch| batch.last_offset() < offsets.end) {
        to += batch.total_size();
        from = if batch.last_offset() < offsets.start { to } else { from };
    }
    bytes.slice(from..to)
}
