//! Tests that automatic replica placement is even and uses as many racks as possible.

use super::*;

/// Returns a cluster with one broker for each letter of `racks`, which names its rack. `-` means no rack.
fn cluster_with(racks: &str, seed: u64) -> Cluster {
    let mut cluster = Cluster { rng: seed, ..Cluster::new(&[]) };
    for (id, rack) in (1..).zip(racks.chars()) {
        let rack = (rack != '-').then(|| rack.to_string());
        cluster.handle(ControllerRequest::RegisterBroker(Broker { id, rack, shards: 1, ..Broker::default() }));
    }
    cluster
}

/// Creates topic `t` with the first of `counts` partitions, and grows it to each of the others. After each step, checks
/// the spread over racks, and passes the partition count and each broker's leader and replica counts to `check`.
fn place(racks: &str, factor: i16, counts: &[i32], check: impl Fn(usize, &[usize], &[usize])) {
    let rack_count = racks.chars().collect::<BTreeSet<_>>().len();
    for seed in 0..8 {
        let mut cluster = cluster_with(racks, seed);
        cluster.create_one(topic("t", counts[0], factor)).expect("the topic is created");
        for count in counts {
            let topics = vec![NewPartitions { name: "t".to_owned(), count: *count, assignments: None }];
            cluster.handle(ControllerRequest::CreatePartitions { topics, validate_only: false });
            let (mut leaders, mut replicas) = (vec![0; racks.len()], vec![0; racks.len()]);
            for state in &cluster.topic("t").partitions {
                let brokers: BTreeSet<usize> = state.replicas.iter().map(|id| *id as usize - 1).collect();
                let used: BTreeSet<u8> = brokers.iter().map(|broker| racks.as_bytes()[*broker]).collect();
                assert_eq!((brokers.len(), used.len()), (factor as usize, rack_count.min(factor as usize)));
                leaders[state.replicas[0] as usize - 1] += 1;
                brokers.into_iter().for_each(|broker| replicas[broker] += 1);
            }
            assert_eq!(leaders.iter().sum::<usize>(), *count as usize);
            check(*count as usize, &leaders, &replicas);
        }
    }
}

fn spread(counts: &[usize]) -> usize {
    counts.iter().max().zip(counts.iter().min()).map_or(0, |(max, min)| max - min)
}

#[test]
fn equal_racks_get_equal_shares_also_after_partitions_are_added() {
    for racks in ["abbacc", "aaabbb", "------"] {
        place(racks, 3, &[18, 36], |count, leaders, replicas| {
            assert_eq!((leaders, replicas), (&[count / 6; 6][..], &[count / 2; 6][..]), "{racks}");
        });
    }
}

#[test]
fn added_partitions_fill_the_brokers_that_have_fewer() {
    place("abbacc", 3, &[1, 2, 5, 6, 7, 11, 18], |count, leaders, replicas| {
        assert!(spread(leaders) <= 1 && spread(replicas) <= 2, "{count} partitions: {leaders:?}, {replicas:?}");
    });
}

#[test]
fn unequal_racks_are_even_within_each_rack() {
    place("abbccc", 3, &[18, 36], |count, leaders, replicas| {
        assert_eq!(leaders, [count / 6; 6]);
        assert_eq!(replicas, [1, 2, 2, 3, 3, 3].map(|rack_size| count / rack_size));
    });
    place("abbccc", 2, &[18, 36], |_, leaders, replicas| {
        assert!(spread(leaders) == 0 && spread(replicas) <= 2, "{leaders:?}, {replicas:?}");
    });
}

#[test]
fn partitions_of_one_leader_fail_over_to_several_brokers() {
    for racks in ["---", "------", "abbacc"] {
        let mut cluster = cluster_with(racks, 1);
        cluster.create_one(topic("t", 36, 3)).expect("the topic is created");
        let mut successors: BTreeMap<i32, BTreeSet<i32>> = BTreeMap::new();
        for state in &cluster.topic("t").partitions {
            successors.entry(state.replicas[0]).or_default().insert(state.replicas[1]);
        }
        assert!(successors.values().all(|brokers| brokers.len() >= 2), "{racks}: {successors:?}");
    }
}
