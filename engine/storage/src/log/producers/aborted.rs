//! An aborted transaction, as the producer state reports it and a segment's transaction index stores it.

use bytes::Bytes;
use wire::record::batches;

/// A transaction index entry: the offset range of one aborted transaction in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The id of the producer whose transaction was aborted.
    pub producer_id: i64,
    /// The offset of the transaction's first record in the partition.
    pub first_offset: i64,
    /// The offset of the abort marker.
    pub last_offset: i64,
    /// The partition's last stable offset (LSO) right after this transaction's abort marker was appended. All
    /// transactions that start below this offset had ended by then.
    pub last_stable_offset: i64,
}

impl AbortedTransaction {
    /// A special producer id for a transaction index entry that means "outcome unknown" instead of "aborted". Such an
    /// entry covers transactions whose commit or abort markers may have been in lost batches.
    pub(crate) const UNKNOWN: i64 = -1;

    /// Returns a placeholder index entry, which says that the outcome of transactions in `first_offset..end_offset` is
    /// unknown.
    ///
    /// Used when batches ending at `end_offset` were lost, because they may have held commit or abort markers.
    /// `first_offset` is the start of the oldest transaction that was open.
    pub(in crate::log) fn unknown(first_offset: i64, end_offset: i64) -> AbortedTransaction {
        let (producer_id, last_offset) = (AbortedTransaction::UNKNOWN, end_offset - 1);
        AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset: first_offset }
    }

    /// Returns true if this transaction index entry means "outcome unknown" instead of "aborted". Such an entry covers
    /// transactions whose commit or abort markers may have been in lost batches.
    pub(crate) fn is_unknown(&self) -> bool {
        self.producer_id == AbortedTransaction::UNKNOWN
    }
}

/// Returns the producer id and the first offset of those of `entries` that a consumer of `records` must be told about.
///
/// A consumer skips a producer's batches from the first offset of an entry until that producer's next abort marker. An
/// entry whose marker compaction has removed would thus hide committed records, and an index that 0.1.0 wrote can have
/// such an entry. An entry is therefore left out if `records` passes its end, and has neither its marker nor one of
/// its records.
pub(crate) fn listed_for<'a>(
    entries: impl IntoIterator<Item = &'a AbortedTransaction>,
    records: &[Bytes],
) -> Vec<(i64, i64)> {
    let mut entries = Vec::from_iter(entries);
    if planted!(AbortEntryMisplaced) {
        return entries.iter().map(|it| (it.producer_id, it.first_offset)).collect();
    }
    if !entries.is_empty() {
        let mut last_offset = -1;
        let mut transactional = Vec::new();
        for batch in records.iter().flat_map(|chunk| batches(chunk).map_while(Result::ok)) {
            last_offset = batch.last_offset();
            if batch.attributes().is_transactional() && batch.record_count() > 0 {
                transactional.push((batch.producer_id(), last_offset));
            }
        }
        transactional.sort_unstable();
        entries.retain(|it| {
            let first = transactional.partition_point(|batch| *batch < (it.producer_id, it.first_offset));
            let has_batch = transactional.get(first).is_some_and(|batch| *batch <= (it.producer_id, it.last_offset));
            has_batch || it.last_offset > last_offset
        });
    }
    entries.iter().map(|it| (it.producer_id, it.first_offset)).collect()
}

/// A transaction that a leader has aborted because its last records are lost. The objects that hold its first records
/// do not list it as aborted, so the producer state keeps it for their readers (tiered storage TS17).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RevokedTransaction {
    /// The id of the transaction's producer.
    pub producer_id: i64,
    /// The offset of the transaction's first record.
    pub first_offset: i64,
    /// The offset of the revoking marker.
    pub marker_offset: i64,
}

#[cfg(test)]
mod tests {
    use wire::record::BatchBuilder;
    use wire::record::batch::set_base_offset;

    use super::*;

    /// Returns one transactional batch of producer 7 at each offset.
    fn records(offsets: &[i64]) -> Vec<Bytes> {
        let batch = |offset: &i64| {
            let mut builder = BatchBuilder::new().producer(7, 0, 0).transactional(true);
            builder.append(0, None, Some(b"value"), &[]);
            let mut bytes = builder.finish();
            set_base_offset(&mut bytes, *offset);
            Bytes::from(bytes)
        };
        offsets.iter().map(batch).collect()
    }

    #[test]
    fn an_entry_that_has_outlived_its_marker_is_not_listed() {
        let entry = AbortedTransaction { producer_id: 7, first_offset: 10, last_offset: 12, last_stable_offset: 13 };
        assert_eq!(listed_for([&entry], &records(&[9, 13])), []);
        for offsets in [&[10, 13][..], &[12, 13], &[9], &[11]] {
            assert_eq!(listed_for([&entry], &records(offsets)), [(7, 10)], "{offsets:?}");
        }
    }
}
