//! The offsets that record the progress of compaction. Checkpoints store them, and leaders send them to followers.

use bytes::{Buf, BufMut};

/// How far a log is compacted; all bounds are exclusive, 0 is nothing. The letters are those of the model `compaction`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    /// H: nothing is missing at or above.
    pub holes: i64,
    /// Q: there is no value that a tombstone or abort marker below deletes.
    pub settled: i64,
    /// D: one past the last of those that was removed.
    pub gone: i64,
    /// K: transactions that began below are decided.
    pub decided: i64,
    /// C: where the next pass begins to look for new keys.
    pub clean: i64,
}

impl Bounds {
    /// As a start takes them over. A batch that was too large to be gone through keeps Q below C. There may be more memory now,
    /// so the next pass notes keys from Q on once more.
    pub(in crate::log) fn at_start(self) -> Bounds {
        Bounds { clean: self.clean.min(self.settled), ..self }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        [self.holes, self.settled, self.gone, self.decided, self.clean]
            .into_iter()
            .for_each(|bound| out.put_i64_le(bound));
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Bounds> {
        let mut next = || bytes.try_get_i64_le().ok();
        Some(Bounds { holes: next()?, settled: next()?, gone: next()?, decided: next()?, clean: next()? })
    }
}
