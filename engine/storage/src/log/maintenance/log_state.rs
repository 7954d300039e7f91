//! The state that a log derives from its batches, at one offset.
//!
//! A replica that does not have the earlier batches starts from this state. It can then detect duplicates, end open
//! transactions, answer for old leader epochs and tell the age of evicted records (rule TS14 in
//! `engine/docs/tiered-storage.md`).

use std::io;

use bytes::Bytes;
use engine_replication::offsets::leader_epochs::LeaderEpochs;
use engine_runtime::io::Io;
use wire::record::batch::batches;

use super::truncation::producers_at;
use crate::log::Log;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::OpenSegments;
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::ProducerStates;
use crate::log::recovery::append_times::{AppendTimeIndex, AppendTimes, TimeSpan};

/// The leader epochs, the producer state and the append times before some offset of a log.
#[derive(Debug, Clone, Default)]
pub struct LogState {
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

    /// Converts the append times from another broker's clock, which showed `other_now_ms`, so that the records keep
    /// their ages. `date_back` returns this broker's time for an age in milliseconds.
    pub(crate) fn with_own_clock(self, other_now_ms: i64, date_back: impl Fn(u64) -> u32) -> LogState {
        let mut index = AppendTimeIndex::new(self.append_times);
        index.map_times(|second| {
            date_back(TimeSpan { offset: 0, first_s: second, last_s: second }.age_ms(other_now_ms))
        });
        LogState { append_times: index.times().clone(), ..self }
    }

    /// Like [`LogState::with_own_clock`], for a state from the store, whose clock cannot be compared with this one.
    pub(crate) fn with_unknown_clock(mut self, date_back: impl Fn(u64) -> u32) -> LogState {
        self.append_times.allow_for_unknown_clock(date_back);
        self
    }

    /// Iterates over the open transactions, as the producer id and the offsets of the first and the last record.
    pub(crate) fn open_transactions(&self) -> impl Iterator<Item = (i64, i64, i64)> {
        self.producers.open_transactions()
    }

    /// Checks that this can be the state before `end`, in a log whose leader epoch there is at most `max_epoch`.
    ///
    /// # Errors
    /// The part of the state that is wrong.
    pub(crate) fn validate(&self, end: i64, max_epoch: i32, max_producers: usize) -> Result<(), &'static str> {
        let starts = self.epochs.starts();
        if !starts.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1)
            || !starts.iter().all(|(epoch, start)| (-1..=max_epoch).contains(epoch) && (0..end).contains(start))
        {
            Err("its leader epochs are out of order or out of range")
        } else if !self.producers.is_plausible_below(end, max_producers) {
            Err("its producers are too many for this node's --memory, or have values that are out of range")
        } else if !self.append_times.is_plausible_below(end) {
            Err("its append times are out of range")
        } else {
            Ok(())
        }
    }

    /// Encodes the state, as a follower or the remote tier receives it.
    pub fn encode(&self) -> Bytes {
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

#[cfg(feature = "sim")]
impl LogState {
    /// Returns a state below offset 100 and leader epoch 5 that has every kind of field, for fuzzing.
    pub fn sample() -> LogState {
        use crate::log::producers::aborted::RevokedTransaction;
        let mut producers = ProducerStates::default();
        for (producer_id, offset) in [(7, 20), (8, 30)] {
            let mut batch = wire::record::BatchBuilder::new().producer(producer_id, 0, 0).transactional(true);
            batch.append(5, None, None, &[]);
            batches(&batch.finish()).flatten().for_each(|batch| _ = producers.apply(&batch, offset));
        }
        let mut producers = producers.at_log_end();
        producers.revoked.push(RevokedTransaction { producer_id: 6, first_offset: 3, marker_offset: 9 });
        let mut times = AppendTimeIndex::default();
        times.record(TimeSpan { offset: 0, first_s: 5, last_s: 6 }, 100);
        let epochs = LeaderEpochs::from_starts(vec![(0, 0), (5, 50)]).expect("the epochs increase");
        LogState { epochs, producers, append_times: times.times().clone() }
    }

    /// Uses a state that is valid before `end` and up to the leader epoch `epoch` as a log does that resumes there.
    pub fn exercise(mut self, end: i64, epoch: i32) {
        use wire::record::control::{EndTransactionMarker, end_transaction_marker};
        self.epochs.assign(epoch + 1, end);
        assert_eq!(self.epochs.end_of(epoch + 1, end), (epoch + 1, end));
        AppendTimeIndex::default().reset(&self.append_times, end);
        let open: Vec<_> = self.open_transactions().collect();
        let mut producers = ProducerStates::restore(self.producers);
        for (offset, (producer_id, ..)) in (end..).zip(open) {
            let marker =
                EndTransactionMarker { committed: false, producer_id, producer_epoch: 0, coordinator_epoch: 0 };
            let bytes = end_transaction_marker(&marker, 0);
            assert!(batches(&bytes).flatten().all(|batch| producers.apply(&batch, offset).is_some()));
        }
        assert_eq!(producers.first_open_offset(), None);
    }
}
