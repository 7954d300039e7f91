//! An aborted transaction, as the producer state reports it and a segment's transaction index stores it.

/// A transaction that was aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AbortedTransaction {
    /// Whose.
    pub producer_id: i64,
    /// The offset of its first record in the partition.
    pub first_offset: i64,
    /// The offset of its marker.
    pub last_offset: i64,
    /// The last stable offset once the marker stands: no transaction that begins before it ends later.
    pub last_stable_offset: i64,
}

impl AbortedTransaction {
    /// Stands for the producer where nobody can say any more which transactions were aborted.
    pub(crate) const UNKNOWN: i64 = -1;

    /// Stands for all that were open from `first_offset` on, where the batches before `end_offset` are lost: their markers may
    /// have been among these.
    pub(in crate::log) fn unknown(first_offset: i64, end_offset: i64) -> AbortedTransaction {
        let (producer_id, last_offset) = (AbortedTransaction::UNKNOWN, end_offset - 1);
        AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset: first_offset }
    }

    /// Whether it stands for transactions that are not known any more.
    pub(crate) fn is_unknown(&self) -> bool {
        self.producer_id == AbortedTransaction::UNKNOWN
    }
}
