//! The offsets that record the progress of compaction. Checkpoints store them, and leaders send them to followers.

use bytes::{Buf, BufMut};

/// Offsets that describe how far a log has been compacted. All are exclusive and start at 0.
///
/// The `compaction` model, which checks the protocol exhaustively, abbreviates them: H is `holes`, Q is `settled`, D is
/// `tombstones_removed`, K is `decided` and C is `clean`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Compaction has left no offset gaps at or above this offset.
    pub holes: i64,
    /// For every tombstone or abort marker below this offset, compaction has removed the records that it deletes.
    pub settled: i64,
    /// One past the offset of the last tombstone or abort marker that compaction removed.
    pub tombstones_removed: i64,
    /// Every transaction that began below this offset is committed or aborted.
    pub decided: i64,
    /// The first dirty offset, where the next compaction pass starts building its offset map.
    pub clean: i64,
}

impl Bounds {
    /// Returns the compaction offsets to use after a restart. If compaction skipped a batch that was too large to
    /// decompress, moves the first dirty offset back to that batch, because more memory may be available now.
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
