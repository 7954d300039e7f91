//! What clients were told, and whether that fits together. What does not ends the seed at once.

use std::collections::BTreeMap;

/// What a topic promises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    /// Every record, once, in its producer's order.
    Kept,
    /// The last record of each key, and none of a key that was deleted.
    Keyed,
    /// Every record from where its log begins.
    Short,
    /// Transactions, all of each or nothing.
    Atomic,
}

impl Topic {
    pub(super) fn name(self) -> &'static str {
        ["kept", "keyed", "short", "atomic"][self as usize]
    }
}

pub(super) type Place = (Topic, i32);

/// A key, and a value unless it is a tombstone. A value has its producer's number above its own.
pub(super) type Record = (u64, Option<u64>);

#[derive(Default)]
pub(super) struct Known {
    records: BTreeMap<Place, BTreeMap<i64, Record>>,
    /// The greatest end that was shown or acknowledged in each leader epoch.
    ends: BTreeMap<Place, BTreeMap<i32, i64>>,
    /// The greatest start that DeleteRecords has answered.
    pub starts: BTreeMap<Place, i64>,
    /// By its number: whether a transaction was committed, if its producer knows.
    pub transactions: BTreeMap<u64, Option<bool>>,
    pub acknowledged: u64,
    pub read: u64,
}

impl Known {
    /// S1, S6: an offset that was acknowledged or shown never has another record.
    pub(super) fn is_at(&mut self, place: Place, offset: i64, record: Record) {
        let known = *self.records.entry(place).or_default().entry(offset).or_insert(record);
        assert_eq!(known, record, "{place:?} has had two records at {offset}");
    }

    pub(super) fn end(&self, place: Place) -> i64 {
        self.records.get(&place).and_then(BTreeMap::last_key_value).map_or(0, |(offset, _)| offset + 1)
    }

    /// S7: what a leader of that epoch has to show at least.
    pub(super) fn least_end(&self, place: Place, epoch: i32) -> i64 {
        self.ends.get(&place).and_then(|ends| ends.range(..=epoch).map(|(_, end)| *end).max()).unwrap_or(0)
    }

    pub(super) fn end_shown(&mut self, place: Place, epoch: i32, least: i64, end: i64) {
        assert!(end >= least, "{place:?} shows the end {end} in epoch {epoch}, and has shown {least}");
        let known = self.ends.entry(place).or_default().entry(epoch).or_default();
        *known = end.max(*known);
    }

    /// S4: judges all that a replica has, in peace.
    pub(super) fn judge(&mut self, place: Place, replica: i32, start: i64, found: &[(i64, Record)]) {
        found.iter().for_each(|(offset, record)| self.is_at(place, *offset, *record));
        let known = self.records.entry(place).or_default();
        let what = format!("{place:?} on broker {replica}");
        assert!(
            start >= self.starts.get(&place).copied().unwrap_or(0),
            "{what} has deleted records again, from {start}"
        );
        assert!(start == 0 || place.0 == Topic::Short, "{what} begins at {start}");
        if place.0 == Topic::Keyed {
            let last = |all: &mut dyn Iterator<Item = &Record>| {
                let mut last: BTreeMap<_, _> = all.copied().collect();
                last.retain(|_, value| value.is_some());
                last
            };
            return assert_eq!(last(&mut found.iter().map(|(_, record)| record)), last(&mut known.values()), "{what}");
        }
        let lost = known.range(start..).find(|(offset, _)| found.binary_search_by_key(*offset, |(at, _)| *at).is_err());
        assert_eq!(lost, None, "{what} has lost a record");
        if place.0 == Topic::Kept {
            let mut next = BTreeMap::new();
            for (offset, value) in found.iter().filter_map(|(offset, (_, value))| Some((offset, (*value)?))) {
                let next = next.entry(value >> 32).or_insert(value >> 32 << 32);
                assert_eq!(std::mem::replace(next, value + 1), value, "{what} is out of order at {offset}");
            }
        }
    }
}
