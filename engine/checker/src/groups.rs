//! Checks the consumer group guarantees for committed offsets and partition ownership (invariant I8).
//!
//! Members are assumed to commit increasing offsets, to resume from the committed offset after an assignment, and not
//! to commit again after a commit whose response was lost. The committed offset must then never fall below one that was
//! acknowledged or fetched.
//!
//! A session that could have expired by the time a response arrives never causes a violation.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Partition, Rule, Violation};

/// A group id and a partition.
type Place = (String, Partition);

#[derive(Default)]
struct Offset {
    sent: BTreeSet<i64>,
    /// The highest offset that was acknowledged or fetched, if any.
    told: Option<i64>,
}

/// The period during which a member is known to own a partition.
struct Hold {
    /// When the member received the assignment.
    since: u64,
    /// The earliest time at which the member's session can expire.
    until: u64,
}

/// Records consumer group events and checks them for violations.
#[derive(Default)]
pub struct Groups {
    offsets: BTreeMap<Place, Offset>,
    /// The owner of each partition, by group and generation.
    generations: BTreeMap<(String, i32), BTreeMap<Partition, String>>,
    newest: BTreeMap<String, i32>,
    holds: BTreeMap<Place, BTreeMap<String, Hold>>,
    /// Numbers of offset commits acknowledged, offsets fetched and assignments received.
    counts: (u64, u64, u64),
    violations: Vec<Violation>,
}

impl Groups {
    /// Records that a member is about to commit `offset`.
    pub fn commit_sent(&mut self, group: &str, partition: Partition, offset: i64) {
        self.offset(group, partition).sent.insert(offset);
    }

    /// Records that an offset commit was acknowledged.
    pub fn commit_acknowledged(&mut self, group: &str, partition: Partition, offset: i64) {
        self.counts.0 += 1;
        let known = self.offset(group, partition);
        known.told = known.told.max(Some(offset));
    }

    /// Returns the highest offset acknowledged or fetched so far, or −1. Later offset fetches must return at least this
    /// value.
    pub fn told(&self, group: &str, partition: Partition) -> i64 {
        self.offsets.get(&(group.to_owned(), partition)).and_then(|known| known.told).unwrap_or(-1)
    }

    /// Records the result of an offset fetch (−1 for none). `floor` is the value of [`Groups::observed_offset`] from
    /// before the request was sent.
    pub fn shown(&mut self, group: &str, partition: Partition, floor: i64, offset: i64) {
        self.counts.1 += 1;
        if offset < floor {
            let what = format!("group {group} fetched committed offset {offset}, but {floor} was observed earlier");
            self.break_at(Rule::Offset, partition, offset, what);
        }
        let known = self.offset(group, partition);
        let was_sent = offset < 0 || known.sent.contains(&offset);
        known.told = known.told.max(Some(offset).filter(|offset| *offset >= 0));
        if !was_sent {
            let what = format!("group {group} fetched offset {offset}, which was never committed");
            self.break_at(Rule::Offset, partition, offset, what);
        }
    }

    /// Checks that no observed committed offset exceeds the partition's end offset `end`.
    pub fn end_is(&mut self, partition: Partition, end: i64) {
        let past: Vec<_> = self
            .offsets
            .iter()
            .filter(|((_, of), known)| *of == partition && known.told.is_some_and(|told| told > end))
            .map(|((group, _), known)| (group.clone(), known.told.unwrap_or(-1)))
            .collect();
        for (group, offset) in past {
            self.break_at(
                Rule::PastEnd,
                partition,
                offset,
                format!("group {group} committed an offset beyond the end offset {end}"),
            );
        }
    }

    /// Records the partitions that a member was assigned in `generation`.
    pub fn synced(&mut self, group: &str, generation: i32, member: &str, partitions: &[Partition]) {
        self.counts.2 += 1;
        let newest = self.newest.entry(group.to_owned()).or_insert(generation);
        *newest = (*newest).max(generation);
        for partition in partitions {
            let owners = self.generations.entry((group.to_owned(), generation)).or_default();
            let owner = owners.entry(*partition).or_insert_with(|| member.to_owned()).clone();
            if owner != member {
                let what = format!("{owner} and {member} both own the partition in generation {generation} of group {group}");
                self.break_at(Rule::Owners, *partition, -1, what);
            }
        }
    }

    /// Returns the latest generation in which a member received an assignment, or −1. New requests from earlier
    /// generations must be rejected.
    pub fn newest(&self, group: &str) -> i32 {
        self.newest.get(group).copied().unwrap_or(-1)
    }

    /// Records that a commit with this generation or member epoch was accepted. `newest` is the latest one known before
    /// the commit was sent: [`Groups::newest`], or the member's own latest epoch.
    pub fn accepted(&mut self, group: &str, partition: Partition, generation: i32, newest: i32) {
        if generation < newest {
            let what = format!("group {group} accepted a commit from generation {generation} after generation {newest} had begun");
            self.break_at(Rule::Fenced, partition, -1, what);
        }
    }

    /// Records the full assignment that a KIP-848 member received in a heartbeat response at `now`. Its session is
    /// valid until at least `until`. Times are from one monotonic clock, in any unit.
    pub fn owns(&mut self, group: &str, member: &str, partitions: &BTreeSet<Partition>, now: u64, until: u64) {
        self.counts.2 += 1;
        self.gives_up(group, member, |partition| !partitions.contains(&partition));
        for partition in partitions {
            let holds = self.holds.entry((group.to_owned(), *partition)).or_default();
            let mine = holds.entry(member.to_owned()).or_insert(Hold { since: now, until });
            mine.until = mine.until.max(until);
            let is_sure = |hold: &Hold| hold.since <= now && now < hold.until;
            let other = holds.iter().find(|(other, hold)| *other != member && is_sure(hold));
            if let Some(other) = other.map(|(other, _)| other.clone()).filter(|_| now < until) {
                let what = format!("{other} and {member} of group {group} own the partition at the same time");
                self.break_at(Rule::Owners, *partition, -1, what);
            }
        }
    }

    /// Records that the member is about to report revoking the partitions that match `which`.
    pub fn gives_up(&mut self, group: &str, member: &str, which: impl Fn(Partition) -> bool) {
        for ((of, partition), holds) in &mut self.holds {
            if of == group && which(*partition) {
                holds.remove(member);
            }
        }
    }

    /// Records that the member is about to leave the group, or no longer knows its assignment.
    pub fn leaves(&mut self, group: &str, member: &str) {
        self.gives_up(group, member, |_| true);
    }

    /// Records a violation that the caller detected.
    pub fn broken(&mut self, rule: Rule, what: String) {
        self.violations.push(Violation { rule, partition: None, offset: -1, value: None, what });
    }

    /// Returns the numbers of offset commits acknowledged, offsets fetched and assignments received.
    pub fn counts(&self) -> (u64, u64, u64) {
        self.counts
    }

    /// Returns all violations found.
    pub fn finish(self) -> Vec<Violation> {
        self.violations
    }

    fn offset(&mut self, group: &str, partition: Partition) -> &mut Offset {
        self.offsets.entry((group.to_owned(), partition)).or_default()
    }

    fn break_at(&mut self, rule: Rule, partition: Partition, offset: i64, what: String) {
        self.violations.push(Violation { rule, partition: Some(partition), offset, value: None, what });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: Partition = Partition { topic: [1; 16], number: 0 };
    const Q: Partition = Partition { topic: [1; 16], number: 1 };

    fn broken_by(tell: impl FnOnce(&mut Groups)) -> Vec<Rule> {
        let mut groups = Groups::default();
        tell(&mut groups);
        groups.finish().into_iter().map(|violation| violation.rule).collect()
    }

    fn commit(groups: &mut Groups, offset: i64) {
        groups.commit_sent("g", P, offset);
        groups.commit_acknowledged("g", P, offset);
    }

    #[test]
    fn offsets_that_were_told_do_not_go_back() {
        let grows = |groups: &mut Groups| {
            groups.shown("g", P, groups.told("g", P), -1);
            commit(groups, 4);
            let floor = groups.told("g", P);
            groups.commit_sent("g", P, 6);
            groups.shown("g", P, floor, 4);
            groups.shown("g", P, floor, 6);
            groups.end_is(P, 6);
        };
        assert_eq!(broken_by(grows), []);
        let lost = |groups: &mut Groups| {
            commit(groups, 4);
            groups.shown("g", P, groups.told("g", P), -1);
        };
        assert_eq!(broken_by(lost), [Rule::Offset]);
        // An unacknowledged commit is fetched once and then disappears.
        let vanished = |groups: &mut Groups| {
            commit(groups, 4);
            groups.commit_sent("g", P, 6);
            groups.shown("g", P, groups.told("g", P), 6);
            groups.shown("g", P, groups.told("g", P), 4);
        };
        assert_eq!(broken_by(vanished), [Rule::Offset]);
        assert_eq!(broken_by(|groups| groups.shown("g", P, -1, 3)), [Rule::Offset]);
        let past = |groups: &mut Groups| {
            commit(groups, 4);
            groups.end_is(P, 3);
        };
        assert_eq!(broken_by(past), [Rule::PastEnd]);
    }

    #[test]
    fn a_generation_has_one_owner_of_a_partition() {
        let moves = |groups: &mut Groups| {
            groups.synced("g", 1, "a", &[P]);
            groups.synced("g", 1, "b", &[Q]);
            groups.synced("g", 1, "a", &[P]);
            groups.synced("g", 2, "b", &[P, Q]);
            groups.synced("other", 1, "c", &[P]);
        };
        assert_eq!(broken_by(moves), []);
        let both = |groups: &mut Groups| {
            groups.synced("g", 1, "a", &[P]);
            groups.synced("g", 1, "b", &[P, Q]);
        };
        assert_eq!(broken_by(both), [Rule::Owners]);
    }

    #[test]
    fn a_generation_that_is_over_does_not_commit() {
        let tell = |newest_when_sent: fn(&Groups) -> i32| {
            broken_by(|groups| {
                groups.synced("g", 1, "a", &[P]);
                let before = newest_when_sent(groups);
                groups.synced("g", 2, "b", &[P]);
                let newest = if before > 0 { before } else { groups.newest("g") };
                groups.accepted("g", P, 1, newest);
            })
        };
        assert_eq!(tell(|groups| groups.newest("g")), []);
        assert_eq!(tell(|_| 0), [Rule::Fenced]);
    }

    #[test]
    fn two_sessions_that_last_do_not_own_the_same() {
        let set = |partitions: &[Partition]| partitions.iter().copied().collect::<BTreeSet<_>>();
        let tell = |between: fn(&mut Groups), now: u64| {
            broken_by(|groups| {
                groups.owns("g", "a", &set(&[P, Q]), 10, 100);
                between(groups);
                groups.owns("g", "b", &set(&[P]), now, now + 50);
            })
        };
        assert_eq!(tell(|_| {}, 50), [Rule::Owners]);
        assert_eq!(tell(|_| {}, 100), []);
        assert_eq!(tell(|groups| groups.gives_up("g", "a", |partition| partition == P), 50), []);
        assert_eq!(tell(|groups| groups.gives_up("g", "a", |partition| partition == Q), 50), [Rule::Owners]);
        assert_eq!(tell(|groups| groups.leaves("g", "a"), 50), []);
        assert_eq!(tell(|groups| groups.owns("g", "a", &BTreeSet::from([Q]), 20, 100), 50), []);
        // A response that arrives after the member's session may have expired proves nothing.
        let late = broken_by(|groups| {
            groups.owns("g", "a", &set(&[P]), 10, 100);
            groups.owns("g", "b", &set(&[P]), 50, 40);
        });
        assert_eq!(late, []);
    }
}
