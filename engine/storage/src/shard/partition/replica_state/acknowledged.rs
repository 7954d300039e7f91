//! Remembers which records a replica has acknowledged as a leader, so that it can report their loss.

use std::ops::Range;

/// The most ranges of one partition. After that, the last range also covers the records between further batches.
const MAX_RANGES: usize = 16;

/// Ranges of acknowledged offsets, in ascending order. They do not survive a restart.
#[derive(Default)]
pub(in crate::shard) struct AcknowledgedRecords {
    /// The records with `acks=1` that were not committed at the last such append.
    uncommitted: Vec<Range<i64>>,
    /// The records that the last leadership has appended and committed. Only an unclean election can truncate them.
    committed: Range<i64>,
}

impl AcknowledgedRecords {
    /// Notes the start of a leadership at the log end offset `end`.
    pub(in crate::shard) fn on_elected(&mut self, end: i64) {
        self.committed = end..end;
    }

    /// Notes a batch that will be acknowledged without waiting for the followers.
    pub(in crate::shard) fn add(&mut self, offsets: Range<i64>, high_watermark: i64) {
        self.uncommitted.retain(|range| range.end > high_watermark);
        let is_full = self.uncommitted.len() == MAX_RANGES;
        match self.uncommitted.last_mut() {
            Some(last) if is_full || last.end >= offsets.start => last.end = last.end.max(offsets.end),
            _ => self.uncommitted.push(offsets),
        }
    }

    /// Notes that the whole ISR has flushed all acknowledged records, even if it is too small to commit them.
    pub(in crate::shard) fn on_handed_over(&mut self) {
        self.uncommitted = Vec::new();
    }

    /// Notes the end of the leadership. The batches from `acknowledged_end` on were still waiting, and get an error.
    pub(in crate::shard) fn on_resigned(&mut self, high_watermark: i64, acknowledged_end: i64) {
        self.committed.end = high_watermark;
        self.uncommitted.iter_mut().for_each(|range| range.start = range.start.max(high_watermark));
        self.remove_from(acknowledged_end);
    }

    /// Returns the number of acknowledged records at or above `offset`.
    pub(in crate::shard) fn count_from(&self, offset: i64) -> i64 {
        self.count_uncommitted_from(offset) + count_from(&self.committed, offset)
    }

    /// Like [`AcknowledgedRecords::count_from`], for only the records with `acks=1`.
    pub(in crate::shard) fn count_uncommitted_from(&self, offset: i64) -> i64 {
        self.uncommitted.iter().map(|range| count_from(range, offset)).sum()
    }

    /// Forgets the records at or above `offset`.
    pub(in crate::shard) fn remove_from(&mut self, offset: i64) {
        self.uncommitted.iter_mut().chain([&mut self.committed]).for_each(|range| range.end = range.end.min(offset));
        self.uncommitted.retain(|range| !range.is_empty());
    }
}

fn count_from(range: &Range<i64>, offset: i64) -> i64 {
    (range.end - range.start.max(offset)).max(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acknowledged_records_are_counted_and_each_once() {
        let mut records = AcknowledgedRecords::default();
        records.on_elected(5);
        // The offsets 20 to 29 wait for the ISR, and those from 40 on for the leader's flush.
        for offsets in [5..10, 10..20, 30..40, 40..50] {
            records.add(offsets, 5);
        }
        records.on_resigned(8, 40);
        assert_eq!([0, 8, 15, 25, 40].map(|offset| records.count_from(offset)), [25, 22, 15, 10, 0]);
        records.remove_from(15);
        assert_eq!(records.count_from(10), 5);
    }
}
