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
    /// Only that all replicas have the same in the end: its leaders are elected uncleanly.
    Risky,
}

impl Topic {
    pub(super) fn is_compacted(self) -> bool {
        matches!(self, Topic::Keyed | Topic::Risky)
    }

    pub(super) fn name(self) -> &'static str {
        ["kept", "keyed", "short", "atomic", "risky"][self as usize]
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
    /// Those of them in transactions.
    pub in_transactions: u64,
    /// Records of [`Topic::Risky`] that were acknowledged at an offset that another one had got before.
    pub given_up: u64,
    /// The last value of each of its keys, as the first replica has shown it in peace.
    outcomes: BTreeMap<Place, BTreeMap<u64, Option<u64>>>,
    pub read: u64,
}

impl Known {
    /// S1, S6: an offset that was acknowledged or shown never has another record.
    pub(super) fn is_at(&mut self, place: Place, offset: i64, record: Record) {
        let known = *self.records.entry(place).or_default().entry(offset).or_insert(record);
        if place.0 == Topic::Risky {
            return self.given_up += u64::from(known != record);
        }
        assert_eq!(known, record, "{place:?} has had two records at {offset}");
    }

    /// Up to where the log is promised to reach.
    pub(super) fn end(&self, place: Place) -> i64 {
        let records = self.records.get(&place).filter(|_| place.0 != Topic::Risky);
        records.and_then(BTreeMap::last_key_value).map_or(0, |(offset, _)| offset + 1)
    }

    /// S7: what a leader of that epoch has to show at least.
    pub(super) fn least_end(&self, place: Place, epoch: i32) -> i64 {
        self.ends.get(&place).and_then(|ends| ends.range(..=epoch).map(|(_, end)| *end).max()).unwrap_or(0)
    }

    pub(super) fn end_shown(&mut self, place: Place, epoch: i32, least: i64, end: i64) {
        assert!(
            end >= least || place.0 == Topic::Risky,
            "{place:?} shows the end {end} in epoch {epoch}, and has shown {least}"
        );
        let known = self.ends.entry(place).or_default().entry(epoch).or_default();
        *known = end.max(*known);
    }

    /// S4: judges all that a replica has, in peace.
    pub(super) fn judge(&mut self, place: Place, replica: i32, start: i64, found: &[(i64, Record)]) {
        let what = format!("{place:?} on broker {replica}");
        if place.0 == Topic::Risky {
            let last = last_values(found.iter().map(|(_, record)| record));
            return assert_eq!(*self.outcomes.entry(place).or_insert_with(|| last.clone()), last, "{what}");
        }
        found.iter().for_each(|(offset, record)| self.is_at(place, *offset, *record));
        let known = self.records.entry(place).or_default();
        assert!(
            start >= self.starts.get(&place).copied().unwrap_or(0),
            "{what} has deleted records again, from {start}"
        );
        assert!(start == 0 || place.0 == Topic::Short, "{what} begins at {start}");
        if place.0 == Topic::Keyed {
            return assert_eq!(
                last_values(found.iter().map(|(_, record)| record)),
                last_values(known.values()),
                "{what}"
            );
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

/// Of the keys that are not deleted.
fn last_values<'a>(records: impl Iterator<Item = &'a Record>) -> BTreeMap<u64, Option<u64>> {
    let mut last: BTreeMap<_, _> = records.copied().collect();
    last.retain(|_, value| value.is_some());
    last
}
