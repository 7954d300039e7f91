//! Segment files: `<20-digit base offset>.log` in Kafka's format. Each has an `.index` file with the offsets, position
//! and CRC of each run of batches.
//!
//! Appends write whole disk blocks. The last, partly filled block is kept in memory and rewritten together with the
//! next data. A rewritten block always starts with the same bytes as before, so a torn write cannot corrupt existing
//! data.
//!
//! The end of the active segment is determined from the checkpoint and the journal, never by scanning the file. When a
//! segment is sealed, meaning closed to appends, its file is truncated to its exact length.

pub(crate) mod chunk;
pub(crate) mod extension;
pub(crate) mod extent;
mod flush;
mod index_loading;
mod names;
pub mod offset_index;
pub mod producer_snapshot;
pub(crate) mod salvage;
pub mod transaction_index;
pub mod trash;
mod write_content;
mod writer;

use std::sync::Arc;

use bytes::{Buf, BufMut};
use engine_runtime::limits::{CHECKSUM_RANGE_BYTES, is_plausible_count};
pub(crate) use flush::{IndexWriteOutcome, SegmentSync};
pub use index_loading::{is_index_intact, load_index};
pub(super) use index_loading::{read_index, rebuild_index};
pub use names::SegmentName;
use offset_index::{ChecksumRange, ENTRY_BYTES, NO_TAG};
use wire::record::batch::BatchView;
use wire::record::crc;
pub(crate) use writer::{ActiveSegment, SegmentWrite};
pub(super) use writer::{open_exclusive, truncate_files};

use crate::log::PartitionId;

/// A size that no valid segment reaches (8 GiB), used as a sanity check. `segment.bytes` and the length of a batch are
/// each below 2 GiB, so this leaves a wide margin.
const MAX_PLAUSIBLE_BYTES: u64 = 1 << 33;

/// A bit in the flags byte that a checkpoint stores for each segment. Set if the segment accepts no more appends.
const IS_SEALED: u8 = 1;
const HAS_OPEN_RANGE: u8 = 2;
const NO_PRODUCERS: u8 = 4;
const HAS_PRODUCERS: u8 = 8;
const HAS_EXCESS: u8 = 16;
const HAS_PENDING_RANGES: u8 = 32;

/// A segment's metadata, which is stored in checkpoints and available without opening its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The first offset that the segment covers, which its files are named after.
    pub base_offset: i64,
    /// The number of times compaction has rewritten the segment. Part of the file names unless it is 0.
    pub generation: u32,
    /// One past the last offset that the segment covers.
    pub end_offset: i64,
    /// Total size of the segment's batches, in bytes.
    pub size: u64,
    /// The first batch's largest timestamp, from which `segment.ms` is measured; -1 if the segment is empty.
    pub first_timestamp: i64,
    /// The largest record timestamp in the segment, in milliseconds; -1 if there is none.
    pub max_timestamp: i64,
    /// When the broker received the newest batch, in seconds since the Unix epoch; 0 if unknown.
    pub received_s: u32,
    /// The earliest delete horizon of the segment's tombstones and markers, in milliseconds since the Unix epoch;
    /// `i64::MAX` if compaction has set none.
    pub horizon_ms: i64,
    /// The number of finished entries in the segment's offset index. Each entry describes one range of consecutive
    /// batches and holds their CRC.
    pub ranges: u32,
    /// The last of those entries, if the index file may not have them. A checkpoint stores a few entries to save a flush
    /// of that file. `None` in the metadata of an open segment, whose index is in memory.
    pub pending_ranges: Option<Arc<[ChecksumRange]>>,
    /// The offset index entry for the segment's newest range of batches, which appends are still extending. `None` if
    /// all entries are finished.
    ///
    /// The entry is written to the index file only once the range reaches its size limit or the segment is rolled.
    pub open_range: Option<ChecksumRange>,
    /// The number of entries in the segment's transaction index.
    pub aborted: u32,
    /// CRC-32C of all entries in the transaction index.
    pub aborted_crc: u32,
    /// Where to find the producer state as of `base_offset`.
    pub producers: SavedProducers,
    /// True once the segment is complete and accepts no more batches.
    pub sealed: bool,
    /// True if the segment's files still need to be shortened. The log was truncated to an offset within this segment,
    /// and the discarded data is still in the files.
    pub has_excess: bool,
    /// A hash of the segment's partition, or 0 if the partition is unknown. Checkpoints do not store it.
    pub owner: u32,
}

/// Whether and where a segment has a snapshot of the producer state at its base offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SavedProducers {
    /// The segment has no producer snapshot. The producer state at its base offset must be rebuilt from earlier
    /// segments.
    #[default]
    NotSaved,
    /// The producer state was empty at the segment's base offset, so no snapshot file is needed.
    None,
    /// The snapshot of the producer state is in the segment's `.producers` file. Holds the CRC-32C of that file.
    InFile(u32),
}

impl Segment {
    /// Returns the largest record timestamp in milliseconds, or the receive time if no record has a timestamp.
    pub(super) fn newest_ms(&self) -> i64 {
        if self.max_timestamp >= 0 { self.max_timestamp } else { i64::from(self.received_s) * 1000 }
    }

    /// Returns the metadata of an empty, unsealed segment that starts at `base_offset`.
    pub fn new(base_offset: i64) -> Segment {
        Segment {
            base_offset,
            generation: 0,
            end_offset: base_offset,
            size: 0,
            first_timestamp: -1,
            max_timestamp: -1,
            received_s: 0,
            horizon_ms: i64::MAX,
            ranges: 0,
            pending_ranges: None,
            open_range: None,
            aborted: 0,
            aborted_crc: 0,
            producers: SavedProducers::NotSaved,
            sealed: false,
            has_excess: false,
            owner: 0,
        }
    }

    /// Returns this segment as one of partition `id`.
    pub(in crate::log) fn owned_by(self, id: PartitionId) -> Segment {
        Segment { owner: id.checksum().max(1), ..self }
    }

    /// Returns the tag of the entries in the segment's index file. It differs between partitions and between generations.
    fn index_tag(&self) -> u32 {
        if self.owner == 0 { NO_TAG } else { crc::extended(self.owner, &self.generation.to_le_bytes()) }
    }

    /// Appends `ranges` to `out`, as entries of the segment's index file.
    pub(in crate::log) fn encode_index(&self, ranges: &[ChecksumRange], out: &mut Vec<u8>) {
        let tag = self.index_tag();
        ranges.iter().for_each(|range| range.encode(tag, out));
    }

    /// Returns the finished index entries that the index file may not have, oldest first.
    pub fn pending(&self) -> &[ChecksumRange] {
        self.pending_ranges.as_deref().unwrap_or_default()
    }

    /// Sets [`Segment::pending_ranges`].
    pub(in crate::log) fn set_pending(&mut self, pending: &[ChecksumRange]) {
        self.pending_ranges = (!pending.is_empty()).then(|| pending.into());
    }

    /// Returns the number of index entries that are durable in the index file.
    pub(in crate::log) fn ranges_in_file(&self) -> usize {
        self.ranges as usize - self.pending().len()
    }

    /// Adds `batch` to the end of the segment. Returns the index entry that this finishes, if any.
    fn add_batch(&mut self, batch: &BatchView<'_>, received_s: u32) -> Option<ChecksumRange> {
        if self.size == 0 {
            self.first_timestamp = roll_timestamp(batch, received_s);
        }
        let max_timestamp = batch.max_timestamp();
        // A range also covers any compaction gap before its batches, because an uncovered offset means corruption.
        let base_offset = if self.generation > 0 { self.end_offset } else { batch.base_offset() };
        let finished = self.open_range.take_if(|range| {
            range.end_offset != base_offset || range.length as usize + batch.total_size() > CHECKSUM_RANGE_BYTES
        });
        let range = self.open_range.unwrap_or(ChecksumRange {
            base_offset,
            end_offset: base_offset,
            position: self.size,
            length: 0,
            crc: 0,
            max_timestamp,
        });
        self.open_range = Some(range.extended(batch));
        self.size += batch.total_size() as u64;
        self.end_offset = batch.last_offset() + 1;
        self.max_timestamp = self.max_timestamp.max(max_timestamp);
        self.received_s = self.received_s.max(received_s);
        finished
    }

    fn end_of_closed_ranges(&self) -> u64 {
        self.open_range.map_or(self.size, |range| range.position)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.base_offset);
        out.put_i64_le(self.end_offset);
        out.put_u64_le(self.size);
        out.put_i64_le(self.first_timestamp);
        out.put_i64_le(self.max_timestamp);
        out.put_u32_le(self.generation);
        out.put_u32_le(self.received_s);
        out.put_i64_le(self.horizon_ms);
        out.put_u32_le(self.ranges);
        out.put_u32_le(self.aborted);
        out.put_u32_le(self.aborted_crc);
        let producers = match self.producers {
            SavedProducers::NotSaved => 0,
            SavedProducers::None => NO_PRODUCERS,
            SavedProducers::InFile(_) => HAS_PRODUCERS,
        };
        let flag_if = |holds: bool, flag: u8| if holds { flag } else { 0 };
        let own = flag_if(self.sealed, IS_SEALED) | flag_if(self.open_range.is_some(), HAS_OPEN_RANGE);
        let pending = flag_if(self.pending_ranges.is_some(), HAS_PENDING_RANGES);
        out.put_u8(own | flag_if(self.has_excess, HAS_EXCESS) | producers | pending);
        if let Some(range) = &self.open_range {
            range.encode(NO_TAG, out);
        }
        if let SavedProducers::InFile(crc) = self.producers {
            out.put_u32_le(crc);
        }
        if let Some(pending) = &self.pending_ranges {
            out.put_u32_le(pending.len() as u32);
            pending.iter().for_each(|range| range.encode(NO_TAG, out));
        }
    }

    /// Decodes a segment's metadata from a checkpoint. Returns `None` if it is malformed. The caller must check
    /// [`Segment::is_plausible`].
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Segment> {
        let mut segment = Segment::new(bytes.try_get_i64_le().ok()?);
        segment.end_offset = bytes.try_get_i64_le().ok()?;
        segment.size = bytes.try_get_u64_le().ok()?;
        segment.first_timestamp = bytes.try_get_i64_le().ok()?;
        segment.max_timestamp = bytes.try_get_i64_le().ok()?;
        segment.generation = bytes.try_get_u32_le().ok()?;
        segment.received_s = bytes.try_get_u32_le().ok()?;
        segment.horizon_ms = bytes.try_get_i64_le().ok()?;
        segment.ranges = bytes.try_get_u32_le().ok()?;
        segment.aborted = bytes.try_get_u32_le().ok()?;
        segment.aborted_crc = bytes.try_get_u32_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        (segment.sealed, segment.has_excess) = (flags & IS_SEALED != 0, flags & HAS_EXCESS != 0);
        let range = |bytes: &mut &[u8]| ChecksumRange::decode_unchecked(bytes).inspect(|_| bytes.advance(ENTRY_BYTES));
        if flags & HAS_OPEN_RANGE != 0 {
            segment.open_range = Some(range(bytes)?);
        }
        segment.producers = match flags & (NO_PRODUCERS | HAS_PRODUCERS) {
            0 => SavedProducers::NotSaved,
            NO_PRODUCERS => SavedProducers::None,
            _ => SavedProducers::InFile(bytes.try_get_u32_le().ok()?),
        };
        if flags & HAS_PENDING_RANGES != 0 {
            let count = bytes.try_get_u32_le().ok()?;
            segment.set_pending(&(0..count).map(|_| range(bytes)).collect::<Option<Vec<_>>>()?);
        }
        Some(segment)
    }

    /// Returns true if all values are within the ranges that a broker can write. Later arithmetic on offsets and sizes
    /// relies on this check.
    pub(super) fn is_plausible(&self) -> bool {
        let is_within = |range: ChecksumRange| {
            range.is_plausible() && range.end_position() <= self.size && range.end_offset <= self.end_offset
        };
        is_plausible_count(self.base_offset)
            && is_plausible_count(self.end_offset)
            && self.size <= MAX_PLAUSIBLE_BYTES
            && self.open_range.is_none_or(is_within)
            && self.pending().len() <= self.ranges as usize
            && self.pending().iter().copied().all(is_within)
    }
}

/// Returns the time used for `segment.ms`, in milliseconds: the batch's largest timestamp, or its receive time if it
/// has none.
pub(super) fn roll_timestamp(batch: &BatchView<'_>, received_s: u32) -> i64 {
    if batch.max_timestamp() >= 0 { batch.max_timestamp() } else { i64::from(received_s) * 1000 }
}
