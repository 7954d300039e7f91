//! The per-log state stored in a checkpoint, and its encoding.

use bytes::{Buf, BufMut};
use engine_replication::offsets::StoredWatermark;
use engine_replication::offsets::compaction_bounds::Bounds;
use engine_replication::offsets::leader_epochs::LeaderEpochs;
use engine_runtime::limits::is_plausible_count;
use wire::protocol::Uuid;

use super::append_times::AppendTimes;
use crate::log::PartitionId;
use crate::log::producers::changes::ProducerChanges;
use crate::log::segment::Segment;

/// A bit in the flags byte of an encoded `LogCheckpoint`. Set if the log rejects produce requests because recovery
/// could not verify where it ends.
const IS_SUSPENDED: u8 = 1;
const HAS_COMMITTED: u8 = 2;
const HAS_APPEND_TIMES: u8 = 4;

/// The state of one partition's log as saved in a checkpoint. Recovery starts from this state, and restores later
/// changes by replaying the journal.
#[derive(Debug, Clone, PartialEq)]
pub struct LogCheckpoint {
    /// The partition that the log belongs to.
    pub id: PartitionId,
    /// A counter that increases each time a new journal (write-ahead log) takes ownership of the partition, which
    /// happens at every startup.
    ///
    /// Each journal entry is stamped with the counter. Recovery ignores entries with a lower value than this, because
    /// they are outdated.
    pub owner_epoch: u64,
    /// The log's first readable offset.
    pub log_start_offset: i64,
    /// The offset up to which records have been copied (drained) from the write-ahead log to segment files and flushed,
    /// exclusive.
    pub drained_end_offset: i64,
    /// The log's segments, oldest first. Only the last may be unsealed.
    pub segments: Vec<Segment>,
    /// The state of the partition's idempotent and transactional producers as of `drained_end_offset`, where the
    /// flushed segments end.
    pub producers: ProducerChanges,
    /// The leader epochs that start before the end of the flushed segments (`drained_end_offset`).
    pub epochs: LeaderEpochs,
    /// Offset ranges whose records were lost to corruption. Fetches of them get CORRUPT_MESSAGE, and the offsets are
    /// never reused.
    pub corrupt_ranges: Vec<(i64, i64)>,
    /// True if writes to the log are suspended because crash recovery could not verify where it ends. Produce requests
    /// are rejected until an operator accepts the possible data loss.
    pub suspended: bool,
    /// The boundary offsets that record how far log compaction has progressed.
    pub bounds: Bounds,
    /// The number of log truncations that had been applied to `segments` when it was saved. Recovery replays only later
    /// truncations from the write-ahead log.
    ///
    /// The count must therefore be saved together with the segments' end offset. See rule T5 in
    /// `engine/docs/replication.md`.
    pub truncations: u32,
    /// The replica's high watermark when the checkpoint was taken. All offsets below it are committed.
    pub committed: StoredWatermark,
    /// When the records were appended. It may cover records that are only in the journal.
    pub append_times: AppendTimes,
}

impl LogCheckpoint {
    /// Returns the state of an empty log.
    pub fn new(id: PartitionId) -> LogCheckpoint {
        LogCheckpoint {
            id,
            owner_epoch: 0,
            log_start_offset: 0,
            drained_end_offset: 0,
            segments: Vec::new(),
            producers: ProducerChanges::default(),
            epochs: LeaderEpochs::default(),
            corrupt_ranges: Vec::new(),
            suspended: false,
            bounds: Bounds::default(),
            truncations: 0,
            committed: StoredWatermark::NONE,
            append_times: AppendTimes::default(),
        }
    }

    /// Returns true if this log has a high watermark to save in the checkpoint.
    fn has_watermark(&self) -> bool {
        self.committed != StoredWatermark::NONE
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.id.topic_id.0);
        out.put_i32_le(self.id.partition);
        out.put_u64_le(self.owner_epoch);
        out.put_i64_le(self.log_start_offset);
        out.put_i64_le(self.drained_end_offset);
        let flags = (IS_SUSPENDED * u8::from(self.suspended)) | (HAS_COMMITTED * u8::from(self.has_watermark()));
        out.put_u8(flags | (HAS_APPEND_TIMES * u8::from(!self.append_times.is_empty())));
        out.put_u32_le(self.segments.len() as u32);
        self.segments.iter().for_each(|segment| segment.encode(out));
        self.producers.encode(out);
        self.epochs.encode(out);
        out.put_u32_le(self.corrupt_ranges.len() as u32);
        for (from, to) in &self.corrupt_ranges {
            out.put_i64_le(*from);
            out.put_i64_le(*to);
        }
        self.bounds.encode(out);
        out.put_u32_le(self.truncations);
        if self.has_watermark() {
            out.put_i64_le(self.committed.high_watermark);
            out.put_i32_le(self.committed.unclean_epoch);
        }
        if !self.append_times.is_empty() {
            self.append_times.encode(out);
        }
    }

    /// Decodes one log's state from checkpoint data. Returns `None` if the data is malformed.
    /// The caller must check [`LogCheckpoint::is_plausible`].
    pub(super) fn decode(bytes: &mut &[u8]) -> Option<LogCheckpoint> {
        let mut topic_id = [0; 16];
        bytes.try_copy_to_slice(&mut topic_id).ok()?;
        let id = PartitionId { topic_id: Uuid(topic_id), partition: bytes.try_get_i32_le().ok()? };
        let owner_epoch = bytes.try_get_u64_le().ok()?;
        let log_start_offset = bytes.try_get_i64_le().ok()?;
        let drained_end_offset = bytes.try_get_i64_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        let segments = bytes.try_get_u32_le().ok()?;
        let segments = (0..segments).map(|_| Some(Segment::decode(bytes)?.owned_by(id))).collect::<Option<_>>()?;
        let producers = ProducerChanges::decode(bytes)?;
        let epochs = LeaderEpochs::decode(bytes)?;
        let corrupt_ranges = bytes.try_get_u32_le().ok()?;
        let range = |bytes: &mut &[u8]| Some((bytes.try_get_i64_le().ok()?, bytes.try_get_i64_le().ok()?));
        let corrupt_ranges = (0..corrupt_ranges).map(|_| range(bytes)).collect::<Option<_>>()?;
        let bounds = Bounds::decode(bytes)?;
        let truncations = bytes.try_get_u32_le().ok()?;
        let committed = match flags & HAS_COMMITTED {
            0 => StoredWatermark::NONE,
            _ => StoredWatermark {
                high_watermark: bytes.try_get_i64_le().ok()?,
                unclean_epoch: bytes.try_get_i32_le().ok()?,
            },
        };
        let append_times = match flags & HAS_APPEND_TIMES {
            0 => AppendTimes::default(),
            _ => AppendTimes::decode_unchecked(bytes)?,
        };
        Some(LogCheckpoint {
            id,
            owner_epoch,
            log_start_offset,
            drained_end_offset,
            segments,
            producers,
            epochs,
            corrupt_ranges,
            suspended: flags & IS_SUSPENDED != 0,
            bounds,
            truncations,
            committed,
            append_times,
        })
    }

    /// Returns true if all values are within the ranges that a broker writes. Recovery must not use any other state,
    /// because arithmetic on it could overflow. The other logs of the same checkpoint are not affected.
    pub fn is_plausible(&self) -> bool {
        is_plausible_count(self.log_start_offset)
            && is_plausible_count(self.drained_end_offset)
            && is_plausible_count(self.owner_epoch)
            && self.segments.iter().all(Segment::is_plausible)
            && self.corrupt_ranges.iter().all(|(from, to)| is_plausible_count(*from) && is_plausible_count(*to))
            && self.append_times.is_plausible()
    }

    /// Replaces this log state with the one from a `later` checkpoint update. Producer state is merged instead of
    /// replaced, because an update may list only the producers that changed.
    pub(super) fn update(&mut self, mut later: LogCheckpoint) {
        let changed = std::mem::replace(&mut later.producers, std::mem::take(&mut self.producers));
        *self = later;
        self.producers.update(changed);
    }
}
