//! Broker-side partition assignors for consumer groups (KIP-848).
//!
//! An assignor is a pure function of the subscriptions, the topics and the current target assignments. Invariant: every
//! partition of a subscribed topic is assigned to exactly one of its subscribers.

use std::collections::{BTreeMap, BTreeSet};

use wire::protocol::Uuid;

use crate::Topics;

/// The number of visits to a topic's subscriber after which the uniform assignor starts no further round of balancing.
/// A valid but uneven assignment is better than a stalled core.
const MAX_BALANCING_VISITS: usize = 16_000_000;
/// The fixed cost of balancing one topic, in visits.
const BALANCING_VISITS_PER_TOPIC: usize = 8;

/// Assigned partitions by topic id. No set is empty.
pub type Assignment = BTreeMap<Uuid, BTreeSet<i32>>;

/// A broker-side partition assignment strategy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Assignor {
    /// Gives all members the same number of partitions, keeping existing assignments where balance allows.
    Uniform,
    /// Splits each topic into contiguous ranges in member order, so that co-partitioned topics stay aligned.
    Range,
}

/// A consumer group member, with the information that a partition assignor needs about it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subscriber<'a> {
    /// The member id.
    pub id: &'a str,
    /// The group instance id of a static member.
    pub instance_id: Option<&'a str>,
    /// The member's previous target assignment.
    pub target: Option<&'a Assignment>,
}

/// Maps each topic name to the group members that subscribe to it. Members are given by their index in the assignor's
/// member list, in ascending order.
pub(crate) type Subscribers<'a> = BTreeMap<&'a str, Vec<usize>>;

impl Assignor {
    /// Parses an assignor name. Returns `None` if the name is unknown.
    pub(crate) fn from_name(name: &str) -> Option<Assignor> {
        match name {
            "uniform" => Some(Assignor::Uniform),
            "range" => Some(Assignor::Range),
            _ => None,
        }
    }

    /// Returns the name used in configs and requests.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }

    /// Returns one assignment per member, in the order of `members`, which must be sorted by member id.
    pub(crate) fn assign(
        self,
        members: &[Subscriber<'_>],
        subscribers: Subscribers<'_>,
        topics: &dyn Topics,
    ) -> Vec<Assignment> {
        assert!(members.is_sorted_by_key(|member| member.id), "members must be sorted by id, which breaks ties");
        // Topics that do not exist (yet) have nothing to assign.
        let known: Vec<TopicToAssign> = subscribers
            .into_iter()
            .filter_map(|(name, members)| {
                let topic = topics.get(name)?;
                Some(TopicToAssign { id: topic.id, partitions: topic.partitions, members })
            })
            .collect();
        let owners_by_topic = match self {
            Assignor::Uniform => uniform(members, &known),
            Assignor::Range => range(members, &known),
        };
        let mut assigned = vec![Assignment::new(); members.len()];
        for (topic, owners) in known.iter().zip(owners_by_topic) {
            for (member, partitions) in owners {
                assert!(
                    !partitions.is_empty(),
                    "a member listed as an owner of a topic must have at least one of its partitions"
                );
                assigned[member].insert(topic.id, partitions);
            }
        }
        assigned
    }
}

struct TopicToAssign {
    id: Uuid,
    partitions: i32,
    /// Indexes of the members that subscribe to the topic.
    members: Vec<usize>,
}

/// The assignment of one topic: maps each member to the partitions that it owns. Members are given by their index in
/// the assignor's member list.
type Owners = BTreeMap<usize, BTreeSet<i32>>;

fn range(members: &[Subscriber<'_>], topics: &[TopicToAssign]) -> Vec<Owners> {
    // Sort static members first, by instance id, so that restarting one does not change the assignment.
    let mut order: Vec<usize> = (0..members.len()).collect();
    order.sort_by_key(|member| {
        let Subscriber { id, instance_id, .. } = members[*member];
        (instance_id.is_none(), instance_id.unwrap_or(id))
    });
    let mut rank = vec![0; members.len()];
    order.iter().enumerate().for_each(|(index, member)| rank[*member] = index);
    let split = |topic: &TopicToAssign| {
        let mut order = topic.members.clone();
        order.sort_unstable_by_key(|member| rank[*member]);
        let count = i32::try_from(order.len()).unwrap_or(i32::MAX);
        let (each, extra) = (topic.partitions / count, topic.partitions % count);
        let mut next = 0;
        let part = |(index, member)| {
            let from = next;
            next += each + i32::from(index < extra);
            (next > from).then(|| (member, (from..next).collect()))
        };
        (0..).zip(order).filter_map(part).collect()
    };
    topics.iter().map(split).collect()
}

/// A group assignment under construction.
struct DraftAssignment {
    /// Which member owns which partitions, with one entry per topic in the order of the assignor's topic list.
    owners_by_topic: Vec<Owners>,
    /// How many partitions each member has.
    load: Vec<usize>,
}

impl DraftAssignment {
    fn assign(&mut self, member: usize, topic: usize, partition: i32) {
        self.owners_by_topic[topic].entry(member).or_default().insert(partition);
        self.load[member] += 1;
    }

    /// Removes and returns the member's highest-numbered partition of the topic.
    fn unassign(&mut self, member: usize, topic: usize) -> i32 {
        let partitions =
            self.owners_by_topic[topic].get_mut(&member).expect("the member owns partitions of this topic");
        let partition =
            partitions.pop_last().expect("a member listed as an owner of a topic has at least one of its partitions");
        if partitions.is_empty() {
            self.owners_by_topic[topic].remove(&member);
        }
        self.load[member] -= 1;
        partition
    }
}

/// The uniform assignor. Keeps the previous assignments that are still valid, gives the remaining partitions to the
/// least loaded members, and then rebalances. Partition counts differ only as much as the subscriptions require: by at
/// most one if all subscriptions are equal.
fn uniform(members: &[Subscriber<'_>], topics: &[TopicToAssign]) -> Vec<Owners> {
    let mut draft =
        DraftAssignment { owners_by_topic: vec![Owners::new(); topics.len()], load: vec![0; members.len()] };
    let mut free: Vec<BTreeSet<i32>> = topics.iter().map(|topic| (0..topic.partitions).collect()).collect();
    let indexes: BTreeMap<Uuid, usize> = topics.iter().enumerate().map(|(index, topic)| (topic.id, index)).collect();
    for (member, subscriber) in members.iter().enumerate() {
        for (id, partitions) in subscriber.target.into_iter().flatten() {
            let Some(topic) = indexes.get(id).copied() else { continue };
            if topics[topic].members.binary_search(&member).is_err() {
                continue;
            }
            for partition in partitions.iter().filter(|partition| free[topic].remove(partition)) {
                draft.assign(member, topic, *partition);
            }
        }
    }
    // Topics with few subscribers first: they leave the least choice.
    let mut order: Vec<usize> = (0..topics.len()).collect();
    order.sort_by_key(|topic| topics[*topic].members.len());
    for topic in &order {
        assign_free(&mut draft, *topic, &topics[*topic], &free[*topic]);
    }
    let visits_per_round: usize = topics.iter().map(|topic| topic.members.len() + BALANCING_VISITS_PER_TOPIC).sum();
    for _ in 0..MAX_BALANCING_VISITS.div_ceil(visits_per_round.max(1)) {
        if order.iter().filter(|topic| balance(&mut draft, **topic, &topics[**topic])).count() == 0 {
            break;
        }
    }
    draft.owners_by_topic
}

fn assign_free(draft: &mut DraftAssignment, index: usize, topic: &TopicToAssign, free: &BTreeSet<i32>) {
    if free.is_empty() {
        return;
    }
    let mut queue: BTreeSet<(usize, usize)> =
        topic.members.iter().map(|member| (draft.load[*member], *member)).collect();
    for partition in free {
        let (_, member) = queue.pop_first().expect("every topic being assigned has at least one subscriber");
        draft.assign(member, index, *partition);
        queue.insert((draft.load[member], member));
    }
}

/// Evens out the members' partition counts by reassigning partitions of `topic`. Returns true if any partition moved.
///
/// Each move goes from the topic's owner with the most partitions overall to its subscriber with the fewest, until no
/// move improves the balance. The loop terminates because each move reduces the sum of the squared counts.
fn balance(draft: &mut DraftAssignment, index: usize, topic: &TopicToAssign) -> bool {
    let load = |member: &usize| (draft.load[*member], *member);
    let owners = || draft.owners_by_topic[index].keys().map(load);
    if uneven_pair(topic.members.iter().map(load).min(), owners().max()).is_none() {
        return false;
    }
    let mut owners = BTreeSet::from_iter(owners());
    let mut subscribers = BTreeSet::from_iter(topic.members.iter().map(load));
    while let Some((from, to)) = uneven_pair(subscribers.first().copied(), owners.last().copied()) {
        for member in [from, to] {
            subscribers.remove(&(draft.load[member], member));
            owners.remove(&(draft.load[member], member));
        }
        let partition = draft.unassign(from, index);
        draft.assign(to, index, partition);
        for member in [from, to] {
            subscribers.insert((draft.load[member], member));
            owners.extend(draft.owners_by_topic[index].contains_key(&member).then_some((draft.load[member], member)));
        }
    }
    true
}

/// Given the least loaded subscriber and the most loaded owner as (load, member), returns the owner and the subscriber
/// if moving a partition between them improves the balance.
fn uneven_pair(subscriber: Option<(usize, usize)>, owner: Option<(usize, usize)>) -> Option<(usize, usize)> {
    let (min_load, to) = subscriber?;
    let (max_load, from) = owner?;
    (max_load >= min_load + 2).then_some((from, to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicInfo;
    use crate::test_topics::TestTopics;

    fn topics(partitions: &[i32]) -> TestTopics {
        TestTopics::new(
            (1u8..)
                .zip(partitions)
                .map(|(id, partitions)| (format!("t{id}"), TopicInfo { id: Uuid([id; 16]), partitions: *partitions })),
        )
    }

    #[derive(Default)]
    struct Member {
        instance_id: Option<String>,
        topics: BTreeSet<String>,
        target: Assignment,
    }

    fn subscriber(topics: &[u8]) -> Member {
        Member { topics: topics.iter().map(|id| format!("t{id}")).collect(), ..Default::default() }
    }

    fn assign(
        assignor: Assignor,
        members: &BTreeMap<String, Member>,
        topics: &dyn Topics,
    ) -> BTreeMap<String, Assignment> {
        let mut subscribers = Subscribers::new();
        for (index, member) in members.values().enumerate() {
            member.topics.iter().for_each(|topic| subscribers.entry(topic).or_default().push(index));
        }
        let all = members.iter().map(|(id, member)| Subscriber {
            id,
            instance_id: member.instance_id.as_deref(),
            target: Some(&member.target),
        });
        let assigned = assignor.assign(&all.collect::<Vec<_>>(), subscribers, topics);
        members.keys().cloned().zip(assigned).collect()
    }

    fn sizes(assigned: &BTreeMap<String, Assignment>) -> Vec<usize> {
        assigned.values().map(|all| all.values().map(BTreeSet::len).sum()).collect()
    }

    /// Asserts that each partition has exactly one owner, which subscribes to its topic.
    fn check(members: &BTreeMap<String, Member>, topics: &dyn Topics, assigned: &BTreeMap<String, Assignment>) {
        let mut owned = BTreeSet::new();
        for (id, all) in assigned {
            for (topic, partitions) in all {
                let name = topics.name(*topic).expect("assigned topics exist");
                assert!(members[id].topics.contains(name), "{id} is not subscribed to {name}");
                assert!(!partitions.is_empty());
                assert!(
                    partitions.iter().all(|partition| owned.insert((*topic, *partition))),
                    "each partition has only one owner"
                );
            }
        }
        let wanted: BTreeSet<&str> = members.values().flat_map(|member| &member.topics).map(String::as_str).collect();
        let all: usize = wanted.iter().filter_map(|name| topics.get(name)).map(|topic| topic.partitions as usize).sum();
        assert_eq!(owned.len(), all, "every partition is assigned");
    }

    #[test]
    fn range_splits_topics_in_member_order() {
        let topics = topics(&[5, 2]);
        let mut members: BTreeMap<String, Member> =
            ["a", "b", "c"].map(|id| (id.to_owned(), subscriber(&[1, 2]))).into();
        let assigned = assign(Assignor::Range, &members, &topics);
        check(&members, &topics, &assigned);
        assert_eq!(sizes(&assigned), [3, 3, 1]);
        assert_eq!(assigned["b"][&Uuid([1; 16])], [2, 3].into());
        assert_eq!(assigned["b"][&Uuid([2; 16])], [1].into());
        members.get_mut("c").expect("c").instance_id = Some("i".to_owned());
        assert_eq!(assign(Assignor::Range, &members, &topics)["c"][&Uuid([1; 16])], [0, 1].into());
    }

    #[test]
    fn uniform_minimizes_movement() {
        let topics = topics(&[6, 6]);
        let mut members: BTreeMap<String, Member> = ["a", "b"].map(|id| (id.to_owned(), subscriber(&[1, 2]))).into();
        let keep = |members: &mut BTreeMap<String, Member>, assigned: &BTreeMap<String, Assignment>| {
            members.iter_mut().for_each(|(id, member)| member.target = assigned[id].clone());
        };
        let two = assign(Assignor::Uniform, &members, &topics);
        check(&members, &topics, &two);
        assert_eq!(sizes(&two), [6, 6]);
        keep(&mut members, &two);
        members.insert("c".to_owned(), subscriber(&[1, 2]));
        let three = assign(Assignor::Uniform, &members, &topics);
        check(&members, &topics, &three);
        assert_eq!(sizes(&three), [4, 4, 4]);
        for id in ["a", "b"] {
            let kept = three[id].iter().all(|(topic, all)| all.is_subset(&two[id][topic]));
            assert!(kept, "{id} keeps four of its six partitions and gains none");
        }
        keep(&mut members, &three);
        members.remove("a");
        let again = assign(Assignor::Uniform, &members, &topics);
        check(&members, &topics, &again);
        assert!(
            three["b"].iter().all(|(topic, all)| all.is_subset(&again["b"][topic])),
            "member b loses no partitions"
        );
        assert_eq!(sizes(&again), [6, 6]);
    }

    #[test]
    fn random_subscriptions_are_fully_and_evenly_assigned() {
        let mut bits = 7u64;
        let mut random = |below: u64| {
            bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (bits >> 33) % below
        };
        for _ in 0..500 {
            let counts: Vec<i32> = (0..1 + random(4)).map(|_| random(9) as i32).collect();
            let topics = topics(&counts);
            let equal = random(2) == 0;
            let mut members = BTreeMap::new();
            for member in 0..1 + random(6) {
                let chosen: Vec<u8> =
                    (1..=5u8).filter(|id| if equal { *id < 4 } else { random(2) == 0 || *id == 1 }).collect();
                members.insert(format!("m{member}"), subscriber(&chosen));
            }
            for assignor in [Assignor::Uniform, Assignor::Range] {
                let assigned = assign(assignor, &members, &topics);
                check(&members, &topics, &assigned);
                if assignor == Assignor::Uniform && equal {
                    let sizes = sizes(&assigned);
                    let max_load = sizes.iter().max().expect("the group has members");
                    assert!(max_load - sizes.iter().min().expect("the group has members") <= 1, "{sizes:?}");
                }
                // Stale target assignments must not break the next assignment.
                let keys: Vec<String> = members.keys().cloned().collect();
                for (id, other) in keys.iter().zip(keys.iter().rev()) {
                    members.get_mut(id).expect("the member exists").target = assigned[other].clone();
                }
            }
        }
    }
}
