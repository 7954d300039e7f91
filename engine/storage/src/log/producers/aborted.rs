//! An aborted transaction, as the producer state reports it and a segment's transaction index stores it.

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
