//! Which leader epoch began at which offset (KIP-101, KIP-279).
//!
//! Invariant: epochs and start offsets both grow strictly. Derived from the batches, so it is as durable as
//! they are.

use bytes::{Buf, BufMut};

/// The epochs of a log, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderEpochs(Vec<(i32, i64)>);

impl LeaderEpochs {
    /// Notes that `epoch` is in force from `start_offset` on; an epoch that is not newer changes nothing.
    pub fn assign(&mut self, epoch: i32, start_offset: i64) {
        if self.latest().is_some_and(|latest| latest >= epoch) {
            return;
        }
        // An epoch in which nothing was written leaves no trace.
        while self.0.last().is_some_and(|(_, start)| *start >= start_offset) {
            self.0.pop();
        }
        self.0.push((epoch, start_offset));
    }

    /// The newest epoch.
    pub(crate) fn latest(&self) -> Option<i32> {
        self.0.last().map(|(epoch, _)| *epoch)
    }

    /// The epoch that wrote `offset`.
    pub(crate) fn epoch_of(&self, offset: i64) -> Option<i32> {
        self.0.iter().rev().find(|(_, start)| *start <= offset).map(|(epoch, _)| *epoch)
    }

    /// The largest epoch not above `epoch` and the offset where it ends; (−1, −1) if `epoch` is above all, or none, or
    /// nothing is known. An epoch below all ends where the first begins.
    pub(crate) fn end_of(&self, epoch: i32, log_end_offset: i64) -> (i32, i64) {
        match self.latest() {
            None => (-1, -1),
            Some(latest) if epoch > latest || epoch < 0 => (-1, -1),
            Some(latest) if epoch == latest => (epoch, log_end_offset),
            Some(_) => {
                let next = self.0.iter().position(|(known, _)| *known > epoch).expect("the latest epoch is above");
                let found = if next == 0 { epoch } else { self.0[next - 1].0 };
                (found, self.0[next].1)
            }
        }
    }

    /// Up to where two logs, which end at `end` and `other_end`, hold the same: one leader has written all of an epoch.
    pub(crate) fn common_end(&self, end: i64, other: &LeaderEpochs, other_end: i64) -> i64 {
        let in_both = |&(epoch, start): &(i32, i64)| {
            let (found, its_end) = other.end_of(epoch, other_end);
            let common_end = self.end_of(epoch, end).1.min(its_end);
            (found == epoch && other.epoch_of(common_end - 1) == Some(epoch) && common_end > start)
                .then_some(common_end)
        };
        self.0.iter().rev().find_map(in_both).unwrap_or(0)
    }

    /// Each epoch with the offset where it begins.
    pub(crate) fn starts(&self) -> &[(i32, i64)] {
        &self.0
    }

    /// Those that begin so; `None` unless both grow.
    pub(crate) fn from_starts(starts: Vec<(i32, i64)>) -> Option<LeaderEpochs> {
        starts.is_sorted_by(|one, next| one.0 < next.0 && one.1 < next.1).then_some(LeaderEpochs(starts))
    }

    /// The log begins at `offset` now: what ended before is forgotten, and what was in force there begins there.
    pub(in crate::log) fn begin_at(&mut self, offset: i64) {
        let before = self.0.partition_point(|(_, start)| *start <= offset);
        self.0.drain(..before.saturating_sub(1));
        if let Some(first) = self.0.first_mut().filter(|first| first.1 < offset) {
            first.1 = offset;
        }
    }

    /// The epochs that began before `offset`: those of a log that ends there.
    pub fn before(&self, offset: i64) -> LeaderEpochs {
        LeaderEpochs(self.0.iter().copied().filter(|(_, start)| *start < offset).collect())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.0.len() as u32);
        for (epoch, start) in &self.0 {
            out.put_i32_le(*epoch);
            out.put_i64_le(*start);
        }
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<LeaderEpochs> {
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
        epochs.begin_at(5);
        assert_eq!(epochs.0, [(0, 5), (1, 10), (3, 20)]);
        epochs.begin_at(10);
        assert_eq!(epochs.0, [(1, 10), (3, 20)]);
        epochs.begin_at(25);
        assert_eq!(epochs.0, [(3, 25)]);
    }

    #[test]
    fn an_epoch_without_records_leaves_no_trace() {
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
