//! The offsets that record the progress of compaction. Checkpoints store them, and leaders send them to followers.

use bytes::{Buf, BufMut};

/// Offsets that describe how far a log has been compacted. All are exclusive and start at 0. The letters in the field
/// docs are the variable names in the `compaction` model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Compaction has left no offset gaps at or above this offset (H in the model).
    pub holes: i64,
    /// For every tombstone or abort marker below this offset, the records that it deletes have been removed (Q in the
    /// model).
    pub settled: i64,
    /// One past the offset of the last tombstone or abort marker that compaction removed (D in the model).
    pub tombstones_removed: i64,
    /// Every transaction that began below this offset is committed or aborted (K in the model).
    pub decided: i64,
    /// The first dirty offset, where the next pass starts building its offset map (C in the model).
    pub clean: i64,
}

impl Bounds {
    /// Returns the bounds to use after a restart. An oversized batch that compaction skipped keeps `settled` below
    /// `clean`. More memory may be available now, so the next pass maps keys from `settled` again.
    pub(in crate::log) fn after_restart(self) -> Bounds {
        Bounds { clean: self.clean.min(self.settled), ..self }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        [self.holes, self.settled, self.tombstones_removed, self.decided, self.clean]
            .into_iter()
            .for_each(|bound| out.put_i64_le(bound));
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Bounds> {
        let mut next = || bytes.try_get_i64_le().ok();
        Some(Bounds { holes: next()?, settled: next()?, tombstones_removed: next()?, decided: next()?, clean: next()? })
    }
}
