//! The state that a log derives from its batches, at one offset.
//!
//! A replica that does not have the earlier batches starts from this state. It can then detect duplicates, end open
//! transactions, answer for old leader epochs and tell the age of evicted records (rule TS14 in
//! `engine/docs/tiered-storage.md`).

use std::io;

use bytes::Bytes;

use super::truncation::producers_at;
use crate::io::Io;
use crate::log::Log;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::OpenSegments;
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::ProducerStates;
use crate::log::recovery::append_times::AppendTimes;
use crate::log::recovery::leader_epochs::LeaderEpochs;
use crate::record::batch::batches;

/// The leader epochs, the producer state and the append times before some offset of a log.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogState {
    pub(super) epochs: LeaderEpochs,
    pub(super) producers: ProducerChanges,
    pub(super) append_times: AppendTimes,
}

impl LogState {
    /// Computes the state before `offset`, a committed offset at the start of a batch.
    ///
    /// # Errors
    /// If the segment that holds `offset` is corrupt or has been deleted.
    pub(crate) async fn at(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<LogState> {
        let mut state = LogState::replayed_to(io, opened, log, offset).await?;
        // Compaction K9: these transactions ended below `holes`. A log that resumes above that inherits no bounds.
        let bounds = log.borrow().bounds();
        if offset >= bounds.holes {
            state.producers.end_transactions_below(bounds.decided);
        }
        Ok(state)
    }

    async fn replayed_to(io: &Io, opened: &OpenSegments, log: &SharedLog, offset: i64) -> io::Result<LogState> {
        let append_times = log.borrow().append_times_before(offset);
        let (epochs, dir, segments) = {
            let mut log = log.borrow_mut();
            let epochs = log.leader_epochs().before(offset);
            if offset >= log.drained_end_offset() {
                let mut producers = ProducerStates::restore(log.producers().at_drained_end());
                let undrained = log.undrained_chunks().flat_map(|chunk| batches(&chunk.bytes)).flatten();
                for batch in undrained.take_while(|batch| batch.last_offset() < offset) {
                    if batch.base_offset() >= log.drained_end_offset() {
                        producers.apply(&batch, batch.base_offset());
                    }
                }
                return Ok(LogState { epochs, producers: producers.at_log_end(), append_times });
            }
            let count = log.segments().partition_point(|segment| segment.base_offset <= offset);
            (epochs, log.dir().clone(), log.segments()[..count].to_vec())
        };
        let (mut producers, corruption) = producers_at(io, opened, &dir, &segments, offset).await?;
        // A deleted producer snapshot looks like one that was never saved.
        if corruption.is_some() || !segments.last().is_some_and(|last| log.borrow().requires_segment(last.name())) {
            return Err(io::Error::other(format!("the records before offset {offset} are corrupt or deleted")));
        }
        producers.revoked = log.borrow_mut().producers().revoked_before(offset);
        Ok(LogState { epochs, producers, append_times })
    }

    /// Returns the state before `offset` for a follower, if the earlier records are deleted from both tiers.
    ///
    /// This reads no batch, because the deleted part of the first segment may be corrupt or compacted. It therefore
    /// omits the transactions that have ended since `offset`. The follower receives their markers.
    pub(crate) fn after_deletion(log: &mut Log, offset: i64) -> LogState {
        let decided = log.bounds().decided;
        LogState {
            epochs: log.leader_epochs().before(offset),
            producers: log.producers().before(offset, decided),
            ..LogState::default()
        }
    }

    /// Iterates over the open transactions, as the producer id and the offsets of the first and the last record.
    pub(crate) fn open_transactions(&self) -> impl Iterator<Item = (i64, i64, i64)> {
        self.producers.open_transactions()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.epochs.encode(&mut out);
        self.producers.encode(&mut out);
        self.append_times.encode(&mut out);
        out.into()
    }

    /// Returns `None` if `bytes` are malformed.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<LogState> {
        let state = LogState {
            epochs: LeaderEpochs::decode(&mut bytes)?,
            producers: ProducerChanges::decode(&mut bytes)?,
            append_times: AppendTimes::decode(&mut bytes)?,
        };
        bytes.is_empty().then_some(state)
    }
}
