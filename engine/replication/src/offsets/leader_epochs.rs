//! The leader epoch cache: the offset at which each leader epoch started (KIP-101, KIP-279).
//!
//! Invariant: epochs and start offsets both increase strictly. The cache is derived from the batches, so it is as
//! durable as they are.

use bytes::{Buf, BufMut};

/// A log's leader epochs with their start offsets, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderEpochs(Vec<(i32, i64)>);

impl LeaderEpochs {
    /// Records that `epoch` starts at `start_offset`. Ignored unless `epoch` is newer than the latest epoch.
    #[inline]
    pub fn assign(&mut self, epoch: i32, start_offset: i64) {
        if self.latest().is_some_and(|latest| latest >= epoch) {
            return;
        }
        // Drop epochs in which nothing was written.
        while self.0.last().is_some_and(|(_, start)| *start >= start_offset) {
            self.0.pop();
        }
        self.0.push((epoch, start_offset));
    }

    /// Returns the latest leader epoch, or `None` if the cache is empty.
    #[inline]
    pub fn latest(&self) -> Option<i32> {
        self.0.last().map(|(epoch, _)| *epoch)
    }

    /// Returns the leader epoch in which `offset` was written, or `None` if it precedes all known epochs.
    pub fn epoch_of(&self, offset: i64) -> Option<i32> {
        self.0.iter().rev().find(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
    }

    /// Returns the largest epoch at or below `epoch` and its end offset, as for OffsetForLeaderEpoch.
    ///
    /// Returns (-1, -1) if `epoch` is negative or above the latest, or if the cache is empty. An epoch below all known
    /// epochs ends where the first one starts.
    pub fn end_of(&self, epoch: i32, log_end_offset: i64) -> (i32, i64) {
        match self.latest() {
            None => (-1, -1),
            Some(latest) if epoch > latest || epoch < 0 => (-1, -1),
            Some(latest) if epoch == latest => (epoch, log_end_offset),
            Some(_) => {
                let next = self
                    .0
                    .iter()
                    .position(|(known, _)| *known > epoch)
                    .expect("the latest epoch is greater than the requested one");
                let found = if next == 0 { epoch } else { self.0[next - 1].0 };
                (found, self.0[next].1)
            }
        }
    }

    /// Compares the leader epochs of two replicas, and returns the offset up to which their logs are identical; 0 if
    /// they share no epoch. `end` and `other_end` are their log end offsets. Comparing epochs is enough because each
    /// epoch has a single leader.
    pub fn common_end(&self, end: i64, other: &LeaderEpochs, other_end: i64) -> i64 {
        let in_both = |&(epoch, start): &(i32, i64)| {
            let (found, other_epoch_end) = other.end_of(epoch, other_end);
            let common_end = self.end_of(epoch, end).1.min(other_epoch_end);
            (found == epoch && other.epoch_of(common_end - 1) == Some(epoch) && common_end > start)
                .then_some(common_end)
        };
        self.0.iter().rev().find_map(in_both).unwrap_or(0)
    }

    /// Returns the `(epoch, start offset)` pairs, oldest first.
    pub fn starts(&self) -> &[(i32, i64)] {
        &self.0
    }

    /// Builds the cache from `(epoch, start offset)` pairs. Returns `None` unless both increase strictly.
    pub fn from_starts(starts: Vec<(i32, i64)>) -> Option<LeaderEpochs> {
        starts.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1).then_some(LeaderEpochs(starts))
    }

    /// Applies a new log start offset: drops the epochs that end at or before `offset`, and moves the start of the
    /// epoch that contains it up to `offset`.
    pub fn truncate_from_start(&mut self, offset: i64) {
        let before = self.0.partition_point(|(_, start)| *start <= offset);
        self.0.drain(..before.saturating_sub(1));
        if let Some(first) = self.0.first_mut().filter(|first| first.1 < offset) {
            first.1 = offset;
        }
    }

    /// Returns a copy with only the epochs that start before `offset`, as for a log truncated to that offset.
    pub fn before(&self, offset: i64) -> LeaderEpochs {
        LeaderEpochs(self.0.iter().copied().filter(|(_, start)| *start < offset).collect())
    }

    /// Appends the encoding that checkpoints use.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.0.len() as u32);
        for (epoch, start) in &self.0 {
            out.put_i32_le(*epoch);
            out.put_i64_le(*start);
        }
    }

    /// Decodes a value from the start of `bytes`, and advances past it. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<LeaderEpochs> {
        let count = bytes.try_get_u32_le().ok()? as usize;
        let entry = |bytes: &mut &[u8]| Some((bytes.try_get_i32_le().ok()?, bytes.try_get_i64_le().ok()?));
        if bytes.len() < count * 12 {
            return None;
        }
        (0..count).map(|_| entry(bytes)).collect::<Option<Vec<_>>>().map(LeaderEpochs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_follow_kip_279() {
        let mut epochs = LeaderEpochs::default();
        assert_eq!(epochs.end_of(0, 0), (-1, -1));
        epochs.assign(2, 10);
        epochs.assign(5, 20);
        epochs.assign(4, 30);
        assert_eq!(epochs.end_of(1, 40), (1, 10));
        assert_eq!(epochs.end_of(2, 40), (2, 20));
        assert_eq!(epochs.end_of(3, 40), (2, 20));
        assert_eq!(epochs.end_of(5, 40), (5, 40));
        assert_eq!(epochs.end_of(6, 40), (-1, -1));
        assert_eq!((epochs.epoch_of(9), epochs.epoch_of(19), epochs.epoch_of(20)), (None, Some(2), Some(5)));
    }

    #[test]
    fn epochs_before_the_logs_start_are_forgotten() {
        let mut epochs = LeaderEpochs(vec![(0, 0), (1, 10), (3, 20)]);
        epochs.truncate_from_start(5);
        assert_eq!(epochs.0, [(0, 5), (1, 10), (3, 20)]);
        epochs.truncate_from_start(10);
        assert_eq!(epochs.0, [(1, 10), (3, 20)]);
        epochs.truncate_from_start(25);
        assert_eq!(epochs.0, [(3, 25)]);
    }

    #[test]
    fn empty_epoch_is_dropped() {
        let mut epochs = LeaderEpochs::default();
        epochs.assign(0, 0);
        epochs.assign(1, 7);
        epochs.assign(2, 7);
        assert_eq!(epochs.end_of(1, 9), (0, 7));
        let mut bytes = Vec::new();
        epochs.encode(&mut bytes);
        assert_eq!(LeaderEpochs::decode(&mut &bytes[..]), Some(epochs));
    }
}
