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
type GroupPartition = (String, Partition);

#[derive(Default)]
struct Offset {
    sent: BTreeSet<i64>,
    /// The highest offset that was acknowledged or fetched, if any.
    observed_offset: Option<i64>,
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
    offsets: BTreeMap<GroupPartition, Offset>,
    /// The owner of each partition, by group and generation.
    generations: BTreeMap<(String, i32), BTreeMap<Partition, String>>,
    newest: BTreeMap<String, i32>,
    holds: BTreeMap<GroupPartition, BTreeMap<String, Hold>>,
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
        known.observed_offset = known.observed_offset.max(Some(offset));
    }

    /// Returns the highest offset acknowledged or fetched so far, or −1. Later offset fetches must return at least this
    /// value.
    pub fn observed_offset(&self, group: &str, partition: Partition) -> i64 {
        self.offsets.get(&(group.to_owned(), partition)).and_then(|known| known.observed_offset).unwrap_or(-1)
    }

    /// Records the result of an offset fetch (−1 for none). `floor` is the value of [`Groups::observed_offset`] from
    /// before the request was sent.
    pub fn offset_fetched(&mut self, group: &str, partition: Partition, floor: i64, offset: i64) {
        self.counts.1 += 1;
        if offset < floor {
            let description =
                format!("group {group} fetched committed offset {offset}, but {floor} was observed earlier");
            self.report_at(Rule::Offset, partition, offset, description);
        }
        let known = self.offset(group, partition);
        let was_sent = offset < 0 || known.sent.contains(&offset);
        known.observed_offset = known.observed_offset.max(Some(offset).filter(|offset| *offset >= 0));
        if !was_sent {
            let description = format!("group {group} fetched offset {offset}, which was never committed");
            self.report_at(Rule::Offset, partition, offset, description);
        }
    }

    /// Checks that no observed committed offset exceeds the partition's end offset `end`.
    pub fn check_end_offset(&mut self, partition: Partition, end: i64) {
        let past: Vec<_> = self
            .offsets
            .iter()
            .filter(|((_, of), known)| {
                *of == partition && known.observed_offset.is_some_and(|observed_offset| observed_offset > end)
            })
            .map(|((group, _), known)| (group.clone(), known.observed_offset.unwrap_or(-1)))
            .collect();
        for (group, offset) in past {
            self.report_at(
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
                let description =
                    format!("{owner} and {member} both own the partition in generation {generation} of group {group}");
                self.report_at(Rule::Owners, *partition, -1, description);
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
            let description = format!(
                "group {group} accepted a commit from generation {generation} after generation {newest} had begun"
            );
            self.report_at(Rule::Fenced, partition, -1, description);
        }
    }

    /// Records the full assignment that a KIP-848 member received in a heartbeat response at `now`. Its session is
    /// valid until at least `until`. Times are from one monotonic clock, in any unit.
    pub fn owns(&mut self, group: &str, member: &str, partitions: &BTreeSet<Partition>, now: u64, until: u64) {
        self.counts.2 += 1;
        self.revokes(group, member, |partition| !partitions.contains(&partition));
        for partition in partitions {
            let holds = self.holds.entry((group.to_owned(), *partition)).or_default();
            let mine = holds.entry(member.to_owned()).or_insert(Hold { since: now, until });
            mine.until = mine.until.max(until);
            let is_sure = |hold: &Hold| hold.since <= now && now < hold.until;
            let other = holds.iter().find(|(other, hold)| *other != member && is_sure(hold));
            if let Some(other) = other.map(|(other, _)| other.clone()).filter(|_| now < until) {
                let description = format!("{other} and {member} of group {group} own the partition at the same time");
                self.report_at(Rule::Owners, *partition, -1, description);
            }
        }
    }

    /// Records that the member is about to report revoking the partitions that match `which`.
    pub fn revokes(&mut self, group: &str, member: &str, which: impl Fn(Partition) -> bool) {
        for ((of, partition), holds) in &mut self.holds {
            if of == group && which(*partition) {
                holds.remove(member);
            }
        }
    }

    /// Records that the member is about to leave the group, or no longer knows its assignment.
    pub fn leaves(&mut self, group: &str, member: &str) {
        self.revokes(group, member, |_| true);
    }

    /// Records a violation that the caller detected.
    pub fn report_violation(&mut self, rule: Rule, description: String) {
        self.violations.push(Violation { rule, partition: None, offset: -1, value: None, description });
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

    fn report_at(&mut self, rule: Rule, partition: Partition, offset: i64, description: String) {
        self.violations.push(Violation { rule, partition: Some(partition), offset, value: None, description });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: Partition = Partition { topic: [1; 16], number: 0 };
    const Q: Partition = Partition { topic: [1; 16], number: 1 };

    fn violated_rules(scenario: impl FnOnce(&mut Groups)) -> Vec<Rule> {
        let mut groups = Groups::default();
        scenario(&mut groups);
        groups.finish().into_iter().map(|violation| violation.rule).collect()
    }

    fn commit(groups: &mut Groups, offset: i64) {
        groups.commit_sent("g", P, offset);
        groups.commit_acknowledged("g", P, offset);
    }

    #[test]
    fn committed_offsets_must_not_regress() {
        let grows = |groups: &mut Groups| {
            groups.offset_fetched("g", P, groups.observed_offset("g", P), -1);
            commit(groups, 4);
            let floor = groups.observed_offset("g", P);
            groups.commit_sent("g", P, 6);
            groups.offset_fetched("g", P, floor, 4);
            groups.offset_fetched("g", P, floor, 6);
            groups.check_end_offset(P, 6);
        };
        assert_eq!(violated_rules(grows), []);
        let lost = |groups: &mut Groups| {
            commit(groups, 4);
            groups.offset_fetched("g", P, groups.observed_offset("g", P), -1);
        };
        assert_eq!(violated_rules(lost), [Rule::Offset]);
        // An unacknowledged commit is fetched once and then disappears.
        let vanished = |groups: &mut Groups| {
            commit(groups, 4);
            groups.commit_sent("g", P, 6);
            groups.offset_fetched("g", P, groups.observed_offset("g", P), 6);
            groups.offset_fetched("g", P, groups.observed_offset("g", P), 4);
        };
        assert_eq!(violated_rules(vanished), [Rule::Offset]);
        assert_eq!(violated_rules(|groups| groups.offset_fetched("g", P, -1, 3)), [Rule::Offset]);
        let past = |groups: &mut Groups| {
            commit(groups, 4);
            groups.check_end_offset(P, 3);
        };
        assert_eq!(violated_rules(past), [Rule::PastEnd]);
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
        assert_eq!(violated_rules(moves), []);
        let both = |groups: &mut Groups| {
            groups.synced("g", 1, "a", &[P]);
            groups.synced("g", 1, "b", &[P, Q]);
        };
        assert_eq!(violated_rules(both), [Rule::Owners]);
    }

    #[test]
    fn stale_generation_must_not_commit() {
        let scenario = |newest_when_sent: fn(&Groups) -> i32| {
            violated_rules(|groups| {
                groups.synced("g", 1, "a", &[P]);
                let before = newest_when_sent(groups);
                groups.synced("g", 2, "b", &[P]);
                let newest = if before > 0 { before } else { groups.newest("g") };
                groups.accepted("g", P, 1, newest);
            })
        };
        assert_eq!(scenario(|groups| groups.newest("g")), []);
        assert_eq!(scenario(|_| 0), [Rule::Fenced]);
    }

    #[test]
    fn live_members_must_not_share_a_partition() {
        let set = |partitions: &[Partition]| partitions.iter().copied().collect::<BTreeSet<_>>();
        let scenario = |between: fn(&mut Groups), now: u64| {
            violated_rules(|groups| {
                groups.owns("g", "a", &set(&[P, Q]), 10, 100);
                between(groups);
                groups.owns("g", "b", &set(&[P]), now, now + 50);
            })
        };
        assert_eq!(scenario(|_| {}, 50), [Rule::Owners]);
        assert_eq!(scenario(|_| {}, 100), []);
        assert_eq!(scenario(|groups| groups.revokes("g", "a", |partition| partition == P), 50), []);
        assert_eq!(scenario(|groups| groups.revokes("g", "a", |partition| partition == Q), 50), [Rule::Owners]);
        assert_eq!(scenario(|groups| groups.leaves("g", "a"), 50), []);
        assert_eq!(scenario(|groups| groups.owns("g", "a", &BTreeSet::from([Q]), 20, 100), 50), []);
        // A response that arrives after the member's session may have expired proves nothing.
        let late = violated_rules(|groups| {
            groups.owns("g", "a", &set(&[P]), 10, 100);
            groups.owns("g", "b", &set(&[P]), 50, 40);
        });
        assert_eq!(late, []);
    }
}
