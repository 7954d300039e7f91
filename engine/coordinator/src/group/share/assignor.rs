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

use wire::protocol::Uuid;

use crate::group::assignor::Assignment;

/// The assignor name reported by ShareGroupDescribe.
pub(crate) const NAME: &str = "simple";

type Partition = (Uuid, i32);

/// Returns each member's new target assignment. `members` yields each member's id, in order, and the topics to which it
/// subscribes. A member's eligible partitions are those of its topics in `assignable`.
pub(crate) fn assign<'m, T: Iterator<Item = Uuid>>(
    members: impl Iterator<Item = (&'m str, T)>,
    assignable: &Assignment,
    current: &BTreeMap<String, Assignment>,
) -> BTreeMap<String, Assignment> {
    let topics = Vec::from_iter(assignable.iter().filter(|(_, partitions)| !partitions.is_empty()));
    let index_of = |id: &Uuid| topics.binary_search_by_key(id, |(id, _)| **id).ok();
    // For each topic, the indexes of its subscribers in ascending order.
    let mut subscribers = vec![Vec::new(); topics.len()];
    let mut assigned: Vec<(&str, BTreeSet<Partition>)> = Vec::new();
    for (member, (id, subscribed)) in members.enumerate() {
        let mut own = Vec::from_iter(subscribed.filter_map(|topic| index_of(&topic)));
        own.sort_unstable();
        own.iter().for_each(|topic| subscribers[*topic].push(member));
        let hashed = partition_by_hash(id, own.iter().map(|topic| topics[*topic]));
        assigned.push((id, BTreeSet::from_iter(hashed)));
    }
    let subscribed = topics.iter().zip(&subscribers).filter(|(_, members)| !members.is_empty());
    let total: usize = subscribed.clone().map(|((_, partitions), _)| partitions.len()).sum();
    let max_per_member = total.div_ceil(assigned.len().max(1));
    let by_hash = BTreeSet::from_iter(assigned.iter().flat_map(|(_, partitions)| partitions).copied());
    let mut covered = by_hash.clone();
    for (member, (id, has)) in assigned.iter_mut().enumerate() {
        let is_eligible = |(topic, partition): &Partition| {
            index_of(topic)
                .is_some_and(|at| topics[at].1.contains(partition) && subscribers[at].binary_search(&member).is_ok())
        };
        for partition in current.get(*id).into_iter().flat_map(flat).filter(is_eligible) {
            if has.len() < max_per_member && !by_hash.contains(&partition) {
                has.insert(partition);
                covered.insert(partition);
            }
        }
    }
    for ((topic, partitions), members) in subscribed {
        let mut queue = BTreeSet::new();
        for partition in partitions.iter().map(|index| (**topic, *index)).filter(|it| !covered.contains(it)) {
            if queue.is_empty() {
                queue = members.iter().map(|member| (assigned[*member].1.len(), *member)).collect();
            }
            let (load, least_loaded) = queue.pop_first().expect("the topic has a subscriber");
            assigned[least_loaded].1.insert(partition);
            queue.insert((load + 1, least_loaded));
        }
    }
    let target = |(id, partitions): (&str, BTreeSet<Partition>)| {
        let mut topics = Assignment::new();
        for (topic, partition) in partitions {
            topics.entry(topic).or_default().insert(partition);
        }
        (id.to_owned(), topics)
    };
    assigned.into_iter().map(target).collect()
}

/// Chooses one of a member's `eligible` partitions by the hash of its id. Returns `None` if there are none.
fn partition_by_hash<'a>(
    id: &str,
    eligible: impl Iterator<Item = (&'a Uuid, &'a BTreeSet<i32>)> + Clone,
) -> Option<Partition> {
    let count: usize = eligible.clone().map(|(_, partitions)| partitions.len()).sum();
    let mut at = java_hash(id).checked_rem(count as i32)?.unsigned_abs() as usize;
    for (topic, partitions) in eligible {
        match at.checked_sub(partitions.len()) {
            Some(rest) => at = rest,
            None => return Some((*topic, *partitions.iter().nth(at)?)),
        }
    }
    None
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

    /// Runs the assignor for members whose eligible partitions agree in each topic.
    fn assign(
        eligible: &BTreeMap<String, Assignment>,
        current: &BTreeMap<String, Assignment>,
    ) -> BTreeMap<String, Assignment> {
        let members = eligible.iter().map(|(id, topics)| (id.as_str(), topics.keys().copied()));
        super::assign(members, &eligible.values().flat_map(Assignment::clone).collect(), current)
    }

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
