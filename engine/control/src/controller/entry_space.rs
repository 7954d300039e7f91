//! Limits the partition records that one request adds to a metadata log entry.
//!
//! A change that affects more partitions takes several entries (rule R25 in `engine/docs/replication.md`). The
//! controller remembers no position between them. Each step scans the current image and handles the first partitions
//! that still need the change, so other requests or a new controller can come in between.

use std::cell::Cell;

use engine_metadata::partitions::PartitionState;

/// An upper bound on the encoded size of a partition record without its broker ids and slots, in bytes.
const FIXED_RECORD_BYTES: usize = 76;
/// The encoded size of the record that follows for a partition with a successor.
const NOMINATION_BYTES: usize = 29;
/// The encoded size of the record that follows for a partition with marks, without the marks.
const MARKS_BYTES: usize = 29;
/// An upper bound on the encoded size of an `Election` record, without its share for each replica.
const ELECTION_BYTES: usize = 36;
/// The encoded size of one replica's report and candidacy.
const ELECTION_BYTES_PER_REPLICA: usize = 36;

/// The space left for one request's partition records.
pub(super) struct EntrySpace {
    bytes: Cell<usize>,
    has_overflowed: Cell<bool>,
}

impl EntrySpace {
    /// Creates space for about `bytes` of records. The first record always fits, so that every step makes progress.
    pub(super) fn new(bytes: usize) -> EntrySpace {
        EntrySpace { bytes: Cell::new(bytes.max(1)), has_overflowed: Cell::new(false) }
    }

    /// Takes the space for the record of `state`. Returns false if the record must wait for a later entry.
    pub(super) fn take(&self, state: &PartitionState) -> bool {
        let PartitionState { replicas, isr, elr, adding, removing, slots, marks, .. } = state;
        let ids: usize = [replicas, isr, elr, adding, removing].iter().map(|ids| ids.len()).sum();
        // A replica that is being added may not have its slot yet.
        let slot_bytes = (slots.len() + adding.len()) * size_of::<(i32, u32)>();
        let mark_bytes = if marks.is_empty() { 0 } else { MARKS_BYTES + size_of_val(&marks[..]) };
        let mut fixed_bytes = FIXED_RECORD_BYTES + state.successor.map_or(0, |_| NOMINATION_BYTES) + mark_bytes;
        if state.has_election_record() {
            fixed_bytes += ELECTION_BYTES + replicas.len() * ELECTION_BYTES_PER_REPLICA;
        }
        self.has_overflowed.set(self.bytes.get() == 0);
        self.bytes.update(|bytes| bytes.saturating_sub(fixed_bytes + ids * size_of::<i32>() + slot_bytes));
        !self.has_overflowed()
    }

    /// Returns true if a record had to wait for a later entry.
    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed.get()
    }
}
