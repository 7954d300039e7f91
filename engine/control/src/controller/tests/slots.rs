//! Tests that replicas are even over the shards of each broker, and that a broker keeps its slots.

use std::collections::BTreeSet;

use engine_metadata::operations::{Goal, OperationState};
use engine_metadata::slots::Role;
use engine_runtime::ids::PartitionId;

use super::operations::Fixture;
use super::*;
use crate::controller::brokers::{Registration, SuspectLogs};

/// Returns the shard counts of clusters with 1 to 12 brokers. Each size of cluster meets every count from 2 to 64.
fn clusters() -> Vec<Vec<u32>> {
    let of_size = |brokers: u32| {
        (0..63).step_by(brokers as usize).map(move |first| (first..first + brokers).map(|n| 2 + n % 63).collect())
    };
    (1..=12).flat_map(of_size).collect()
}

fn register(cluster: &mut Cluster, id: i32, shards: u32) {
    cluster.handle(ControllerRequest::RegisterBroker(Broker { id, shards, ..Broker::default() }));
}

fn cluster_with(shards: &[u32]) -> Cluster {
    let mut cluster = Cluster::new(&[]);
    (1..).zip(shards).for_each(|(id, shards)| register(&mut cluster, id, *shards));
    cluster
}

/// Like [`cluster_with`], for tests that move replicas.
fn fixture_with(shards: &[u32]) -> Fixture {
    let mut it = Fixture::new(shards.len() as i32, 1, 1);
    delete(&mut it.cluster, "t");
    (1..).zip(shards).for_each(|(id, shards)| register(&mut it.cluster, id, *shards));
    it
}

fn delete(cluster: &mut Cluster, name: &str) {
    let topic = TopicName { name: Some(name.to_owned()), ..TopicName::default() };
    cluster.handle(ControllerRequest::DeleteTopics(vec![topic]));
}

fn factor(shards: &[u32]) -> i16 {
    shards.len().min(3) as i16
}

fn grow(cluster: &mut Cluster, name: &str, count: i32) {
    let topics = vec![NewPartitions { name: name.to_owned(), count, assignments: None }];
    cluster.handle(ControllerRequest::CreatePartitions { topics, validate_only: false });
    assert_eq!(cluster.topic(name).partitions.len(), count as usize);
}

/// Returns the replicas of the selected topics on each shard, by broker id and role.
fn counts(cluster: &Cluster, is_selected: impl Fn(&str) -> bool) -> BTreeMap<(i32, Role), Vec<u32>> {
    let image = cluster.controller.image();
    let mut counts = BTreeMap::new();
    for state in image.topics.values().filter(|topic| is_selected(&topic.name)).flat_map(|topic| &topic.partitions) {
        for (position, broker) in state.replicas.iter().enumerate() {
            let shards = image.brokers[broker].shards as usize;
            let role = if position == 0 { Role::PreferredLeader } else { Role::Follower };
            let slot = state.slot(*broker).expect("every replica has a slot");
            counts.entry((*broker, role)).or_insert_with(|| vec![0; shards])[slot as usize % shards] += 1;
        }
    }
    counts
}

/// Followers that stay in the classes of their leaders are only roughly even. The fullest shard may then have a quarter
/// more than the mean, plus two.
#[track_caller]
fn assert_even(cluster: &Cluster, is_selected: impl Fn(&str) -> bool, max_difference: u32) {
    let all = counts(cluster, is_selected);
    assert!(!all.is_empty());
    for (group, counts) in all {
        let difference = counts.iter().max().unwrap() - counts.iter().min().unwrap();
        let brokers = &cluster.controller.image().brokers;
        let has_classes = group.1 == Role::Follower
            && brokers.values().filter(|broker| broker.shards as usize == counts.len()).count() > 1;
        let mean = f64::from(counts.iter().sum::<u32>()) / counts.len() as f64;
        let is_roughly_even = has_classes && counts.iter().all(|count| f64::from(*count) <= 1.25 * mean + 2.0);
        assert!(difference <= max_difference || is_roughly_even, "{group:?} of {} brokers: {counts:?}", brokers.len());
    }
}

#[test]
#[ignore = "long"]
fn a_new_topic_is_even_for_every_number_of_shards() {
    for brokers in 1..=12 {
        let mut cluster = cluster_with(&vec![6; brokers]);
        let sizes = [5, 72, 100 * brokers as i32];
        for partitions in sizes {
            cluster.create_one(topic(&format!("t{partitions}"), partitions, brokers.min(3) as i16)).unwrap();
        }
        // The topics stay even after a restart with another core count, and so does a topic that is created then.
        for shards in 2..=64 {
            (1..=brokers).for_each(|id| register(&mut cluster, id as i32, shards));
            cluster.create_one(topic("new", (brokers as u32 * shards * 3 / 2) as i32, brokers.min(3) as i16)).unwrap();
            for name in sizes.map(|partitions| format!("t{partitions}")).into_iter().chain(["new".to_owned()]) {
                assert_even(&cluster, |it| it == name, 1);
            }
            delete(&mut cluster, "new");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_thousand_topics_with_one_partition_are_even() {
    for shards in clusters() {
        let mut cluster = cluster_with(&shards);
        let mut topics = (0..1_000).map(|n| topic(&format!("t{n}"), 1, factor(&shards)));
        topics.by_ref().take(100).for_each(|topic| drop(cluster.create_one(topic).unwrap()));
        cluster.create(topics.collect());
        assert_eq!(cluster.controller.image().partition_count, 1_000);
        assert_even(&cluster, |_| true, 1);
        register(&mut cluster, 1, shards[0] * 2 + 1);
        assert_even(&cluster, |_| true, 1);
    }
}

#[test]
#[ignore = "long"]
fn added_partitions_and_a_rebalance_keep_a_topic_even() {
    for (number, shards) in clusters().into_iter().enumerate() {
        let partitions = shards.iter().sum::<u32>() as i32;
        let mut it = fixture_with(&shards);
        // The balancer moves empty partitions by other rules than large ones.
        it.partition_bytes = if number % 2 == 0 { 0 } else { 1 << 20 };
        it.cluster.create_one(topic("t", partitions + 1, factor(&shards))).unwrap();
        it.cluster.create_one(topic("other", partitions / 3 + 2, factor(&shards))).unwrap();
        grow(&mut it.cluster, "t", 2 * partitions);
        grow(&mut it.cluster, "t", 3 * partitions + 2);
        assert_even(&it.cluster, |name| name == "t", 1);

        let added = shards.len() as i32 + 1;
        register(&mut it.cluster, added, shards[0]);
        let id = it.start(Goal::Rebalance);
        assert_eq!(it.finish(id).state, OperationState::Done);
        assert!(it.replicas_on(added) > 0);
        assert_even(&it.cluster, |name| name == "t", 2);
        assert_even(&it.cluster, |name| name == "other", 2);
    }
}

#[test]
fn a_shard_shares_partitions_with_four_shards_of_another_broker() {
    for shards in [5, 8, 30, 64] {
        let mut cluster = cluster_with(&[shards; 4]);
        for (number, partitions) in [1, 7, 600, 90].into_iter().enumerate() {
            cluster.create_one(topic(&format!("t{number}"), partitions, 3)).unwrap();
        }
        grow(&mut cluster, "t1", 200);
        let mut peers: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
        for state in cluster.controller.image().topics.values().flat_map(|topic| &topic.partitions) {
            let shard = |broker: i32| state.shard_on(broker, shards as usize);
            for (from, to) in state.replicas.iter().flat_map(|from| state.replicas.iter().map(|to| (*from, *to))) {
                peers.entry((from, shard(from), to)).or_default().insert(shard(to));
            }
        }
        assert!(peers.values().all(|peers| peers.len() <= 4), "{shards} shards: {peers:?}");
        assert_even(&cluster, |name| name == "t2", 1);
    }
}

#[test]
fn the_period_of_the_placement_does_not_crowd_followers_into_a_class() {
    for (brokers, shards) in [(5, 8), (5, 16), (9, 32), (7, 24)] {
        let mut cluster = cluster_with(&vec![shards; brokers]);
        let partitions = 10 * brokers as i32 * shards as i32;
        cluster.create_one(topic("new", partitions, 3)).unwrap();
        cluster.create_one(topic("grown", 1, 3)).unwrap();
        grow(&mut cluster, "grown", partitions);
        for name in ["new", "grown"] {
            assert_even(&cluster, |it| it == name, 1);
        }
    }
}

#[test]
fn manual_assignments_are_even_too() {
    let mut cluster = cluster_with(&[4, 6]);
    let assignments = (0..24).map(|partition| (partition, vec![1 + partition % 2, 2 - partition % 2])).collect();
    cluster.create_one(NewTopic { assignments, ..topic("t", -1, -1) }).unwrap();
    assert_even(&cluster, |_| true, 0);
}

#[test]
fn new_topics_fill_the_shards_that_a_deletion_has_emptied() {
    let mut cluster = cluster_with(&[4]);
    (0..8).for_each(|n| drop(cluster.create_one(topic(&format!("t{n}"), 1, 1)).unwrap()));
    delete(&mut cluster, "t2");
    delete(&mut cluster, "t6");
    cluster.create(vec![topic("a", 1, 1), topic("b", 1, 1)]);
    assert_even(&cluster, |_| true, 0);
}

#[test]
fn a_returning_replica_gets_its_slot_again() {
    let mut it = fixture_with(&[4, 4]);
    let assignments = (0..4).map(|partition| (partition, vec![1])).collect();
    it.cluster.create_one(NewTopic { assignments, ..topic("t", -1, -1) }).unwrap();
    let slots = |it: &Fixture, broker| Vec::from_iter(it.states().iter().map(|state| state.slot(broker)));
    let before = slots(&it, 1);
    // In this order, a new choice would give each partition the slot of another.
    for broker in [2, 1] {
        (0..4).rev().for_each(|partition| it.reassign(partition, Some(vec![broker])).unwrap());
        it.catch_up(|_| true);
        assert_eq!((it.replicas_on(broker), slots(&it, 1)), (4, before.clone()));
        assert_even(&it.cluster, |_| true, 0);
    }
    let image = it.cluster.controller.image();
    let mut rebuilt = it.cluster.controller.with_empty_image();
    rebuilt.apply(&image.to_records(), image.offset).unwrap();
    assert_eq!(rebuilt.image(), image, "a snapshot restores the slots and their counts");
}

#[test]
fn a_registration_gives_a_slot_to_a_log_that_has_none() {
    let mut it = Fixture::new(1, 2, 1);
    let id = PartitionId { topic_id: it.cluster.topic("t").id, partition: 1 };
    it.cluster.handle(ControllerRequest::JoinCluster(Registration {
        broker: Broker { id: 2, shards: 4, incarnation: Uuid([2; 16]), ..Broker::default() },
        directories: BTreeMap::new(),
        suspect_logs: SuspectLogs { without_slot: [id].into(), ..SuspectLogs::default() },
        recovered_ends: Default::default(),
        is_disk_replaced: false,
    }));
    let slot = it.states()[1].slot(2);
    assert!(slot.is_some() && it.states()[0].slot(2).is_none());
    it.reassign(1, Some(vec![1, 2])).unwrap();
    assert_eq!(it.states()[1].slot(2), slot);
}
