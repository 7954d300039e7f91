//! The per-log state stored in a checkpoint, and its encoding.

use bytes::{Buf, BufMut};

use super::compaction_bounds::Bounds;
use super::leader_epochs::LeaderEpochs;
use crate::limits::is_reachable;
use crate::log::PartitionId;
use crate::log::producers::changes::ProducerChanges;
use crate::log::segment::Segment;
use crate::protocol::Uuid;

/// Flag bits of an encoded `LogCheckpoint`.
const IS_SUSPENDED: u8 = 1;
const HAS_COMMITTED: u8 = 2;

/// A replica's checkpointed high watermark (replication R12: the stored value may be stale).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// All offsets below this one are committed.
    pub high_watermark: i64,
    /// The latest unclean-election epoch known when the watermark was stored; -1 if none (replication R22: a later
    /// unclean election invalidates the watermark).
    pub unclean_epoch: i32,
}

impl Committed {
    /// The value for a replica that has not learned a high watermark yet, and for an unreplicated log.
    pub const NOTHING: Committed = Committed { high_watermark: 0, unclean_epoch: -1 };
}

/// The checkpointed state of one log: everything that replaying the journal after the checkpoint does not restore.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LogRecord {
    /// The partition that the log belongs to.
    pub id: PartitionId,
    /// Increases each time the partition moves to another journal, which happens at every startup.
    pub ownership: u64,
    /// The log's first readable offset.
    pub log_start_offset: i64,
    /// One past the last offset that is in a flushed segment.
    pub drained_end_offset: i64,
    /// The log's segments, oldest first. Only the last may be unsealed.
    pub segments: Vec<Segment>,
    /// Producer state as of `drained_end_offset`.
    pub producers: ProducerChanges,
    /// The leader epochs that start before `drained_end_offset`.
    pub epochs: LeaderEpochs,
    /// Offset ranges whose records were lost to corruption. Fetches of them get CORRUPT_MESSAGE, and the offsets are
    /// never reused.
    pub damaged: Vec<(i64, i64)>,
    /// True if recovery could not verify where the log ends. Produce requests are rejected until an operator accepts
    /// the possible data loss.
    pub suspended: bool,
    /// How far the log has been compacted.
    pub bounds: Bounds,
    /// The number of truncations reflected in `segments` (truncation T5: it changes only together with the drained end
    /// offset).
    pub cut: u32,
    /// The replica's high watermark at checkpoint time.
    pub committed: Committed,
}

impl LogRecord {
    /// Returns the state of an empty log.
    pub(crate) fn new(id: PartitionId) -> LogRecord {
        LogRecord {
            id,
            ownership: 0,
            log_start_offset: 0,
            drained_end_offset: 0,
            segments: Vec::new(),
            producers: ProducerChanges::default(),
            epochs: LeaderEpochs::default(),
            damaged: Vec::new(),
            suspended: false,
            bounds: Bounds::default(),
            cut: 0,
            committed: Committed::NOTHING,
        }
    }

    /// Returns true if the state includes a high watermark, which requires checkpoint format version 7.
    pub(super) fn is_of_replica(&self) -> bool {
        self.committed != Committed::NOTHING
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(&self.id.topic_id.0);
        out.put_i32_le(self.id.partition);
        out.put_u64_le(self.ownership);
        out.put_i64_le(self.log_start_offset);
        out.put_i64_le(self.drained_end_offset);
        out.put_u8((IS_SUSPENDED * u8::from(self.suspended)) | (HAS_COMMITTED * u8::from(self.is_of_replica())));
        out.put_u32_le(self.segments.len() as u32);
        self.segments.iter().for_each(|segment| segment.encode(out));
        self.producers.encode(out);
        self.epochs.encode(out);
        out.put_u32_le(self.damaged.len() as u32);
        for (from, to) in &self.damaged {
            out.put_i64_le(*from);
            out.put_i64_le(*to);
        }
        self.bounds.encode(out);
        out.put_u32_le(self.cut);
        if self.is_of_replica() {
            out.put_i64_le(self.committed.high_watermark);
            out.put_i32_le(self.committed.unclean_epoch);
        }
    }

    /// Decodes the state from a checkpoint frame of format `version`. Returns `None` if it is malformed.
    pub(super) fn decode(bytes: &mut &[u8], version: u16) -> Option<LogRecord> {
        let mut topic_id = [0; 16];
        bytes.try_copy_to_slice(&mut topic_id).ok()?;
        let id = PartitionId { topic_id: Uuid(topic_id), partition: bytes.try_get_i32_le().ok()? };
        let ownership = bytes.try_get_u64_le().ok()?;
        let log_start_offset = bytes.try_get_i64_le().ok()?;
        let drained_end_offset = bytes.try_get_i64_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        let segments = bytes.try_get_u32_le().ok()?;
        let segments = (0..segments).map(|_| Segment::decode(bytes, version > 4)).collect::<Option<_>>()?;
        let producers = if version > 3 { ProducerChanges::decode(bytes)? } else { ProducerChanges::decode_all(bytes)? };
        let epochs = LeaderEpochs::decode(bytes)?;
        let damaged = bytes.try_get_u32_le().ok()?;
        let range = |bytes: &mut &[u8]| Some((bytes.try_get_i64_le().ok()?, bytes.try_get_i64_le().ok()?));
        let damaged = (0..damaged).map(|_| range(bytes)).collect::<Option<_>>()?;
        let bounds = if version > 4 { Bounds::decode(bytes)? } else { Bounds::default() };
        let cut = if version > 5 { bytes.try_get_u32_le().ok()? } else { 0 };
        let committed = match flags & HAS_COMMITTED {
            0 => Committed::NOTHING,
            _ => {
                Committed { high_watermark: bytes.try_get_i64_le().ok()?, unclean_epoch: bytes.try_get_i32_le().ok()? }
            }
        };
        if !is_reachable(log_start_offset) || !is_reachable(drained_end_offset) || !is_reachable(ownership) {
            return None;
        }
        Some(LogRecord {
            id,
            ownership,
            log_start_offset,
            drained_end_offset,
            segments,
            producers,
            epochs,
            damaged,
            suspended: flags & IS_SUSPENDED != 0,
            bounds,
            cut,
            committed,
        })
    }

    /// Replaces this state with the one from a `later` frame, merging the incremental producer changes.
    pub(super) fn update(&mut self, mut later: LogRecord) {
        let changed = std::mem::replace(&mut later.producers, std::mem::take(&mut self.producers));
        *self = later;
        self.producers.update(changed);
    }
}
