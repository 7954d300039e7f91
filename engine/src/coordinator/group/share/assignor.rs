//! The `simple` partition assignor for share groups (KIP-932).
//!
//! It is a pure function of the current target assignments and of the partitions that each member may be given, called
//! its *eligible* partitions.
//!
//! Each member first gets one partition chosen by the hash of its id. Members then keep their current partitions, up to
//! an even share of the total. The remaining partitions go to the least loaded members.
//!
//! Invariants: every eligible partition is assigned, and every member with an eligible partition gets at least one.

use std::collections::{BTreeMap, BTreeSet};

use crate::coordinator::group::assignor::Assignment;
use crate::protocol::Uuid;

/// The assignor name reported by ShareGroupDescribe.
pub(crate) const NAME: &str = "simple";

type Partition = (Uuid, i32);

/// Returns each member's new target assignment, given its `eligible` partitions and its `current` target.
pub(crate) fn assign(
    eligible: &BTreeMap<String, Assignment>,
    current: &BTreeMap<String, Assignment>,
) -> BTreeMap<String, Assignment> {
    let readable: BTreeMap<&str, BTreeSet<Partition>> =
        eligible.iter().map(|(id, topics)| (id.as_str(), flat(topics).collect())).collect();
    let all: BTreeSet<Partition> = readable.values().flatten().copied().collect();
    let max_per_member = all.len().div_ceil(eligible.len().max(1));
    let mut assigned: BTreeMap<&str, BTreeSet<Partition>> = BTreeMap::new();
    let mut covered: BTreeSet<Partition> = BTreeSet::new();
    for (id, partitions) in readable.iter().filter(|(_, partitions)| !partitions.is_empty()) {
        let at = java_hash(id).wrapping_rem(partitions.len() as i32).unsigned_abs() as usize;
        let own = *partitions.iter().nth(at).expect("the hash remainder is a valid partition index");
        assigned.entry(id).or_default().insert(own);
        covered.insert(own);
    }
    let by_hash = covered.clone();
    for (id, topics) in current {
        let Some((id, may_read)) = readable.get_key_value(id.as_str()) else { continue };
        for partition in flat(topics).filter(|partition| may_read.contains(partition)) {
            let has = assigned.entry(id).or_default();
            if has.len() < max_per_member && !by_hash.contains(&partition) {
                has.insert(partition);
                covered.insert(partition);
            }
        }
    }
    for partition in all.difference(&covered) {
        let readers = readable.iter().filter(|(_, partitions)| partitions.contains(partition)).map(|(id, _)| *id);
        let least_loaded = readers.min_by_key(|id| (assigned.get(id).map_or(0, BTreeSet::len), *id));
        let least_loaded = least_loaded.expect("every partition has an eligible member");
        assigned.entry(least_loaded).or_default().insert(*partition);
    }
    let mut assignment_of = |id: &str| {
        let mut topics = Assignment::new();
        for (topic, partition) in assigned.remove(id).unwrap_or_default() {
            topics.entry(topic).or_default().insert(partition);
        }
        topics
    };
    eligible.keys().map(|id| (id.clone(), assignment_of(id))).collect()
}

fn flat(topics: &Assignment) -> impl Iterator<Item = Partition> + '_ {
    topics.iter().flat_map(|(topic, partitions)| partitions.iter().map(|partition| (*topic, *partition)))
}

/// Java's `String.hashCode`.
fn java_hash(text: &str) -> i32 {
    text.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(counts: &[(u8, i32)]) -> Assignment {
        counts.iter().map(|(topic, count)| (Uuid([*topic; 16]), (0..*count).collect())).collect()
    }

    fn sizes(assigned: &BTreeMap<String, Assignment>) -> Vec<usize> {
        assigned.values().map(|topics| flat(topics).count()).collect()
    }

    fn members(ids: &[&str], topics: &Assignment) -> BTreeMap<String, Assignment> {
        ids.iter().map(|id| ((*id).to_owned(), topics.clone())).collect()
    }

    fn check(eligible: &BTreeMap<String, Assignment>, assigned: &BTreeMap<String, Assignment>) {
        let covered: BTreeSet<Partition> = assigned.values().flat_map(flat).collect();
        let all: BTreeSet<Partition> = eligible.values().flat_map(flat).collect();
        assert_eq!(covered, all, "every partition is assigned");
        for (id, topics) in assigned {
            let may_read: BTreeSet<Partition> = flat(&eligible[id]).collect();
            assert!(
                flat(topics).all(|partition| may_read.contains(&partition)),
                "{id} was assigned an ineligible partition"
            );
            assert!(may_read.is_empty() || !topics.is_empty(), "{id} was assigned no partitions");
        }
    }

    #[test]
    fn partitions_are_shared_when_there_are_more_members() {
        let eligible = members(&["a", "b", "c", "d"], &topics(&[(1, 2)]));
        let assigned = assign(&eligible, &BTreeMap::new());
        check(&eligible, &assigned);
        assert_eq!(sizes(&assigned), [1, 1, 1, 1]);
    }

    #[test]
    fn assignment_is_sticky_up_to_even_share() {
        let eligible = members(&["a", "b"], &topics(&[(1, 6)]));
        let first = assign(&eligible, &BTreeMap::new());
        check(&eligible, &first);
        assert_eq!(sizes(&first), [3, 3]);
        assert_eq!(assign(&eligible, &first), first, "the assignment is stable when nothing changes");
        let more = members(&["a", "b", "c"], &topics(&[(1, 6)]));
        let second = assign(&more, &first);
        check(&more, &second);
        assert!(sizes(&second).iter().all(|size| *size <= 3), "{second:?}");
        let fewer = members(&["c"], &topics(&[(1, 6)]));
        assert_eq!(sizes(&assign(&fewer, &second)), [6]);
    }

    #[test]
    fn random_subscriptions_are_fully_assigned() {
        let mut bits = 5u64;
        let mut random = |below: u64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (bits >> 33) % below
        };
        let mut current = BTreeMap::new();
        for _ in 0..500 {
            let counts: Vec<(u8, i32)> = (1..=4).map(|topic| (topic, random(5) as i32)).collect();
            let mut eligible = BTreeMap::new();
            for member in 0..random(6) {
                let some: Vec<(u8, i32)> = counts.iter().copied().filter(|_| random(2) == 0).collect();
                let some = some.into_iter().filter(|(_, count)| *count > 0).collect::<Vec<_>>();
                eligible.insert(format!("member-{member}"), topics(&some));
            }
            current = assign(&eligible, &current);
            check(&eligible, &current);
        }
    }
}
