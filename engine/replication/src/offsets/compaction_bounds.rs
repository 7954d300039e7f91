//! The offsets that record the progress of compaction. Checkpoints store them, and leaders send them to followers.

use bytes::{Buf, BufMut};

/// Offsets that describe how far a log has been compacted. Each is an exclusive upper bound, and is initially 0.
///
/// The specification in `engine/model/src/compaction.rs` abbreviates the fields: H is `holes`, Q is `settled`, D is
/// `tombstones_removed`, K is `decided` and C is `clean`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The offset below which the log may have holes, meaning offset gaps where compaction removed records. Compaction
    /// has removed nothing at or above it.
    pub holes: i64,
    /// The offset below which all tombstones and abort markers are settled: compaction has removed the records that
    /// they invalidate. Those are the older records with a tombstone's key, and the records of an aborted transaction.
    pub settled: i64,
    /// One past the offset of the last tombstone or marker that compaction removed.
    pub tombstones_removed: i64,
    /// Every transaction that began below this offset is decided, meaning that it has committed or aborted.
    pub decided: i64,
    /// The first dirty offset, where the next compaction pass starts building its offset map.
    pub clean: i64,
}

impl Bounds {
    /// Returns the compaction progress to resume from after a restart.
    ///
    /// Compaction skips batches that are too large to decompress. More memory may be available after a restart, so the
    /// first dirty offset moves back to retry such a batch.
    pub fn after_restart(self) -> Bounds {
        Bounds { clean: self.clean.min(self.settled), ..self }
    }

    /// Appends the encoding that checkpoints use.
    pub fn encode(&self, out: &mut Vec<u8>) {
        [self.holes, self.settled, self.tombstones_removed, self.decided, self.clean]
            .into_iter()
            .for_each(|bound| out.put_i64_le(bound));
    }

    /// Decodes a value from the start of `bytes`, and advances past it. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<Bounds> {
        let mut next = || bytes.try_get_i64_le().ok();
        Some(Bounds { holes: next()?, settled: next()?, tombstones_removed: next()?, decided: next()?, clean: next()? })
    }
}
