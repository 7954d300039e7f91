//! Transactions that cross the remote end: their first records are uploaded, and their markers are not (TS17).
//!
//! Each round writes their outcomes into the manifest. A restore or an unclean election can lose their markers, which
//! the coordinators do not send again. The new leader then ends the transactions as the manifest says.
//!
//! Invariant: a leader writes a marker only for a transaction that the manifest lists, and a commit marker only if its
//! log has the transaction's last record. The producer id identifies the transaction: both logs are equal below the
//! remote end (TS16), and a producer has one open transaction there. The first offsets may differ after a deletion.

use std::collections::BTreeMap;
use std::io;

use engine_runtime::stats::DiskWork;
use wire::record::batches;
use wire::record::control::{
    EndTransactionMarker, end_transaction_marker, is_revoking_marker, parse_marker, revoking_marker,
};

use super::round::Leadership;
use crate::log::Log;
use crate::log::maintenance::log_state::LogState;
use crate::log::partition::reader::{ReadBounds, ReadOutcome};
use crate::log::producers::state::ActiveProducer;
use crate::remote::manifest::{BatchId, CrossingTransaction, Outcome};
use crate::remote::writer::RoundError;

/// The size of one read in the search for markers.
const SCAN_BYTES: usize = 256 << 10;

fn entry_of(crossing: &[CrossingTransaction], producer_id: i64) -> Option<&CrossingTransaction> {
    crossing.binary_search_by_key(&producer_id, |it| it.producer_id).ok().map(|index| &crossing[index])
}

/// Returns the outcome that a leader must give to the open transaction of `producer`, whose last record is at
/// `last_offset`. Returns `None` if the transaction must stay open for its coordinator. `has` tells whether the
/// leader's log has a batch.
fn lost_outcome(
    crossing: &[CrossingTransaction],
    producer: &ActiveProducer,
    last_offset: i64,
    has: impl Fn(BatchId) -> bool,
) -> Option<Outcome> {
    let entry = entry_of(crossing, producer.producer_id);
    if planted!(CommitsUnlistedTransaction) {
        let aborted = entry.map(|it| it.outcome).filter(|outcome| *outcome == Outcome::Aborted);
        return aborted.or(Some(Outcome::Committed(BatchId { offset: last_offset, epoch: 0 })));
    }
    let entry = entry.filter(|it| !has(it.marker))?;
    Some(match entry.outcome {
        Outcome::Committed(last) if last.offset != last_offset || !has(last) => Outcome::Revoked,
        outcome => outcome,
    })
}

/// Returns the markers that `log` has lost, as batches. `crossing` must be from the manifest of the log's remote tier.
pub(super) fn lost_markers(log: &Log, crossing: &[CrossingTransaction], now_ms: i64) -> Vec<Vec<u8>> {
    // The log continues the remote tier (TS16), but may have dropped the leader epochs of its evicted records.
    let has = |batch: BatchId| batch.offset < log.remote().end || log.tiers().has_batch_of(batch.offset, batch.epoch);
    let build = |(producer, last_offset): (ActiveProducer, i64)| {
        let outcome = lost_outcome(crossing, &producer, last_offset, has)?;
        let marker = EndTransactionMarker {
            committed: matches!(outcome, Outcome::Committed(_)),
            producer_id: producer.producer_id,
            producer_epoch: producer.epoch,
            coordinator_epoch: producer.coordinator_epoch,
        };
        if outcome != Outcome::Revoked {
            return Some(end_transaction_marker(&marker, now_ms));
        }
        tracing::warn!(
            partition = %log.name,
            producer_id = producer.producer_id,
            first_offset = producer.open_since,
            "a restore or an unclean election has lost the last records of a committed transaction; aborting the \
             transaction in this partition, so that read_committed consumers get no part of it"
        );
        Some(revoking_marker(&marker, now_ms))
    };
    log.tiers().open_below_remote_end().into_iter().filter_map(build).collect()
}

impl Leadership {
    fn batch_id(&self, offset: i64) -> Result<BatchId, RoundError> {
        let epoch = self.log.borrow().leader_epochs().epoch_of(offset).ok_or(RoundError::Obsolete)?;
        Ok(BatchId { offset, epoch })
    }

    /// Identifies the last record of a transaction. Below the remote end `end`, the offset suffices, and the log may
    /// have dropped the leader epoch together with the record.
    fn last_record_id(&self, offset: i64, end: i64) -> Result<BatchId, RoundError> {
        self.batch_id(offset).or_else(|error| if offset < end { Ok(BatchId { offset, epoch: -1 }) } else { Err(error) })
    }

    /// Returns the transactions that are open in `state`, the log state at the new remote end `end`. They are decided
    /// (TS8), so this reads the log up to their markers. A transaction in `previous`, the list of the last manifest, is
    /// not searched again. `check` must fail if the log may have changed.
    pub(super) async fn find_crossing(
        &self,
        state: &LogState,
        end: i64,
        previous: &[CrossingTransaction],
        check: impl Fn() -> Result<(), RoundError>,
    ) -> Result<Vec<CrossingTransaction>, RoundError> {
        let mut found = Vec::new();
        // The offsets of the first record and of the last one so far, by producer id.
        let mut open = BTreeMap::new();
        for (producer_id, first_offset, last_offset) in state.open_transactions() {
            let is_same = |it: &&CrossingTransaction| {
                it.first_offset == first_offset
                    && self.log.borrow().tiers().has_batch_of(it.marker.offset, it.marker.epoch)
            };
            match entry_of(previous, producer_id).filter(is_same) {
                Some(entry) => found.push(*entry),
                None => drop(open.insert(producer_id, (first_offset, last_offset))),
            }
        }
        let bounds = self.log.borrow().bounds();
        let committed_end = self.log.borrow().committed_end();
        let mut offset = end;
        // Compaction K9: the marker of a transaction below `decided` was below `holes`, and may have been removed.
        let limit = |open: &BTreeMap<i64, (i64, i64)>| {
            let is_decided = open.values().all(|(_, last_offset)| *last_offset < bounds.decided);
            if is_decided { bounds.holes.min(committed_end) } else { committed_end }
        };
        while !open.is_empty() && offset < limit(&open) {
            let read = self
                .fetcher
                .read_log(&self.log, ReadBounds::new(offset..limit(&open), SCAN_BYTES, DiskWork::Urgent))
                .await;
            check()?;
            let ReadOutcome::Batches(chunks) = read? else {
                return Err(io::Error::other(format!("the records at offset {offset} are corrupt")).into());
            };
            if chunks.is_empty() {
                break;
            }
            for batch in chunks.iter().flat_map(|chunk| batches(chunk).flatten()) {
                offset = batch.last_offset() + 1;
                let producer_id = batch.producer_id();
                let Some((first_offset, last_offset)) = open.get_mut(&producer_id) else { continue };
                let outcome = match parse_marker(&batch) {
                    Ok(Some(marker)) if marker.committed => Outcome::Committed(self.last_record_id(*last_offset, end)?),
                    Ok(Some(_)) if is_revoking_marker(&batch) => Outcome::Revoked,
                    Ok(Some(_)) => Outcome::Aborted,
                    Ok(None) | Err(_) => {
                        *last_offset = batch.last_offset();
                        continue;
                    }
                };
                let marker = self.batch_id(batch.base_offset())?;
                found.push(CrossingTransaction { producer_id, first_offset: *first_offset, marker, outcome });
                open.remove(&producer_id);
            }
        }
        for (producer_id, (first_offset, last_offset)) in open.into_iter().filter(|(_, it)| it.1 < bounds.decided) {
            let marker = self.batch_id(bounds.holes.min(committed_end).max(end + 1) - 1)?;
            let outcome = Outcome::Committed(self.last_record_id(last_offset, end)?);
            found.push(CrossingTransaction { producer_id, first_offset, marker, outcome });
        }
        found.sort_unstable_by_key(|it| it.producer_id);
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_needs_an_entry_for_that_transaction_and_a_commit_needs_its_last_record() {
        let last = BatchId { offset: 20, epoch: 1 };
        let marker = BatchId { offset: 30, epoch: 1 };
        let crossing =
            [CrossingTransaction { producer_id: 7, first_offset: 5, marker, outcome: Outcome::Committed(last) }];
        let outcome = |producer_id, open_since, last_offset, common_end| {
            let producer = ActiveProducer {
                producer_id,
                epoch: 0,
                last_sequence: 0,
                last_timestamp: 0,
                coordinator_epoch: 0,
                open_since,
            };
            lost_outcome(&crossing, &producer, last_offset, |batch| batch.offset < common_end)
        };
        assert_eq!(outcome(7, 5, 20, 25), Some(Outcome::Committed(last)));
        assert_eq!(outcome(8, 5, 20, 25), None, "the uploader did not know this producer's transaction");
        assert_eq!(outcome(7, 2, 20, 25), Some(Outcome::Committed(last)), "the uploader missed its first records");
        assert_eq!(outcome(7, 5, 35, 40), None, "the log has not lost the marker");
        assert_eq!(outcome(7, 5, 10, 15), Some(Outcome::Revoked), "the last record is lost");
        assert_eq!(outcome(7, 5, 20, 15), Some(Outcome::Revoked), "another leader has written that offset");
        assert_eq!(outcome(7, 5, 28, 25), Some(Outcome::Revoked), "the log has a record that was not committed");
    }
}
