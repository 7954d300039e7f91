use std::collections::{BTreeMap, BTreeSet};

use super::*;

const MIB: u64 = 1 << 20;

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit
    }
}

#[derive(Clone, Copy, Debug)]
enum Sizes {
    Empty,
    Equal,
    Uniform,
    /// Pareto with an index of 1.2, up to 300 times the smallest size.
    HeavyTailed,
    /// Similar within a topic, and up to 1,000 times different between topics. A quarter of the topics are empty.
    ByTopic,
}

impl Sizes {
    const ALL: [Sizes; 5] = [Sizes::Empty, Sizes::Equal, Sizes::Uniform, Sizes::HeavyTailed, Sizes::ByTopic];

    fn draw(self, topic: u32, rng: &mut Rng) -> u64 {
        match self {
            Sizes::Empty => 0,
            Sizes::Equal => 100 * MIB,
            Sizes::Uniform => rng.below(1000 * MIB),
            Sizes::HeavyTailed => (1e7 / ((1 + rng.below(1000)) as f64 / 1000.0).powf(1.0 / 1.2)) as u64,
            Sizes::ByTopic => [1000, 0, 30, 1][topic as usize % 4] * (MIB + rng.below(MIB / 4)),
        }
    }
}

fn broker(id: i32, rack: Option<i32>) -> Broker {
    Broker { id, rack: rack.map(|rack| format!("rack-{rack}")), state: BrokerState::Eligible, shards: 1, disk: None }
}

fn partition(topic: u32, replicas: &[i32], bytes: u64) -> Partition {
    Partition {
        topic,
        replicas: replicas.to_vec(),
        slots: Vec::new(),
        leader: Some(replicas[0]),
        bytes,
        overhead: 0,
        traffic: 0,
        pinned: false,
    }
}

/// Returns `brokers` brokers without racks, and one topic with the given replica lists and 100 MiB per partition.
fn small_cluster(brokers: i32, replicas: &[&[i32]]) -> Cluster {
    let partitions = replicas.iter().map(|replicas| partition(0, replicas, 100 * MIB)).collect();
    Cluster { brokers: (0..brokers).map(|id| broker(id, None)).collect(), partitions }
}

/// Returns partitions that are placed round robin on the brokers `0..used`.
fn striped(used: u32, topics: u32, per_topic: u32, factor: u32, sizes: Sizes, rng: &mut Rng) -> Vec<Partition> {
    let place = |n: u32| {
        let replicas: Vec<i32> = (n..n + factor).map(|it| (it % used) as i32).collect();
        partition(n / per_topic, &replicas, sizes.draw(n / per_topic, rng))
    };
    (0..topics * per_topic).map(place).collect()
}

fn apply(cluster: &mut Cluster, moves: &[Move]) {
    for change in moves {
        let partition = &mut cluster.partitions[change.partition];
        for broker in cluster.brokers.iter_mut().filter(|broker| change.replicas.contains(&broker.id)) {
            if let Some(disk) = broker.disk.as_mut().filter(|_| !partition.replicas.contains(&broker.id)) {
                disk.free -= partition.bytes;
            }
        }
        partition.replicas = change.replicas.clone();
        partition.leader = Some(change.replicas[0]);
    }
}

/// Plans and applies `goal`, and checks that nothing is left to do.
fn reach(cluster: &mut Cluster, goal: Goal) -> Plan {
    let first = plan(cluster, goal, Options::default()).unwrap();
    apply(cluster, &first.moves);
    assert_eq!(plan(cluster, goal, Options::default()).unwrap().moves, []);
    first
}

fn refusal(cluster: &Cluster, goal: Goal) -> Refusal {
    plan(cluster, goal, Options::default()).unwrap_err()
}

fn loads(cluster: &Cluster) -> Vec<Load> {
    let mut loads: BTreeMap<i32, Load> = BTreeMap::new();
    for partition in &cluster.partitions {
        loads.entry(partition.replicas[0]).or_default().leaders += 1;
        for id in &partition.replicas {
            let load = loads.entry(*id).or_default();
            (load.bytes, load.replicas) = (load.bytes + partition.bytes, load.replicas + 1);
        }
    }
    cluster.brokers.iter().map(|broker| loads.get(&broker.id).copied().unwrap_or_default()).collect()
}

/// Returns the largest distance from the mean, as a fraction of the mean.
fn deviation(loads: &[Load], value: fn(&Load) -> u64) -> f64 {
    let mean = loads.iter().map(value).sum::<u64>() as f64 / loads.len() as f64;
    loads.iter().map(|load| (value(load) as f64 - mean).abs() / mean.max(1.0)).fold(0.0, f64::max)
}

/// Rebalances, and checks that the load is within 15 % of the mean after at most 1.3 times the necessary copying.
fn assert_rebalances_well(cluster: &mut Cluster, case: &str) {
    let before = loads(cluster);
    let mean = before.iter().map(|load| load.bytes).sum::<u64>() / before.len() as u64;
    let minimum: u64 = before.iter().map(|load| mean.saturating_sub(load.bytes)).sum();
    let moved = reach(cluster, Goal::Rebalance).bytes();
    let after = loads(cluster);
    assert!(deviation(&after, |load| load.bytes) <= 0.15, "{case}: bytes of {after:?}");
    assert!(deviation(&after, |load| load.leaders) <= 0.15, "{case}: leaders of {after:?}");
    assert!(moved as f64 <= 1.3 * minimum as f64, "{case}: moved {moved}, the minimum is {minimum}");
}

#[test]
#[ignore = "long"]
fn fourth_node_gets_its_share_with_little_copying() {
    for sizes in Sizes::ALL {
        for (topics, per_topic, factor) in [(1, 48, 3), (8, 12, 3), (200, 1, 3), (12, 24, 2), (12, 48, 1)] {
            // With one replica, a node that starts with few bytes keeps its many partitions, and so its many leaders.
            let factor = if matches!(sizes, Sizes::HeavyTailed) { factor.max(2) } else { factor };
            for (seed, has_racks) in (0..10).zip([false, true].into_iter().cycle()) {
                let mut partitions = striped(3, topics, per_topic, factor, sizes, &mut Rng(seed));
                let brokers = (0..4).map(|id| broker(id, has_racks.then_some(id))).collect();
                // No placement is even if one partition is most of a share.
                let total: u64 = partitions.iter().map(|it| it.bytes * u64::from(factor)).sum();
                partitions.iter_mut().for_each(|it| it.bytes = it.bytes.min(total / 4 / 5));
                let case = format!("{sizes:?}, {topics} x {per_topic} x {factor}, seed {seed}");
                assert_rebalances_well(&mut Cluster { brokers, partitions }, &case);
            }
        }
    }
}

#[test]
fn fourth_node_in_an_existing_rack_shares_that_rack() {
    let partitions = striped(3, 8, 12, 3, Sizes::Uniform, &mut Rng(1));
    let mut cluster = Cluster { brokers: (0..4).map(|id| broker(id, Some(id % 3))).collect(), partitions };
    reach(&mut cluster, Goal::Rebalance);
    let after = loads(&cluster);
    assert_eq!((after[1].replicas, after[2].replicas), (96, 96));
    assert!(deviation(&[after[0], after[3]], |load| load.bytes) <= 0.06, "{after:?}");
    assert_eq!(deviation(&after, |load| load.leaders), 0.0);
    assert_eq!(skew(&cluster, Options::default()), []);
}

#[test]
fn every_topic_reaches_a_new_node() {
    for sizes in [Sizes::Empty, Sizes::Equal, Sizes::ByTopic] {
        let mut cluster = small_cluster(4, &[]);
        cluster.partitions = striped(3, 8, 12, 3, sizes, &mut Rng(1));
        reach(&mut cluster, Goal::Rebalance);
        for topic in cluster.partitions.chunks(12) {
            let on_new_node = topic.iter().filter(|partition| partition.replicas.contains(&3)).count();
            assert!((7..=10).contains(&on_new_node), "{sizes:?}: {on_new_node} replicas, and the share is 9");
        }
    }
}

#[test]
fn one_huge_partition_does_not_displace_the_small_ones() {
    let mut cluster = small_cluster(3, &[]);
    cluster.partitions = striped(3, 1, 30, 1, Sizes::Equal, &mut Rng(1));
    cluster.partitions[0].bytes = 1_000_000 * MIB;
    assert_eq!(reach(&mut cluster, Goal::Rebalance).moves, []);
    assert_eq!(skew(&cluster, Options::default()), []);
}

#[test]
fn leaders_pass_along_a_chain_without_copying() {
    // Node 0 shares no partition with node 2.
    let mut cluster = small_cluster(4, &[&[0, 1], &[0, 3], &[1, 2], &[3, 2]]);
    let kinds: Vec<_> = skew(&cluster, Options::default()).iter().map(|it| (it.broker, it.kind, it.actual)).collect();
    assert_eq!(kinds, [(0, SkewKind::Leaders, 2), (2, SkewKind::Leaders, 0)]);
    let plan = reach(&mut cluster, Goal::Rebalance);
    assert!(plan.moves.iter().all(|it| it.reason == Reason::Leaders && it.bytes == 0));
    assert!(loads(&cluster).iter().all(|load| load.leaders == 1));
}

#[test]
fn hot_leaders_are_separated_only_if_a_replica_has_an_idle_shard() {
    let with_slots = |slots: [[u32; 2]; 4], traffic: [u64; 4]| {
        let mut cluster = small_cluster(2, &[&[0, 1], &[0, 1], &[1, 0], &[1, 0]]);
        cluster.brokers.iter_mut().for_each(|broker| broker.shards = 4);
        for ((partition, slots), traffic) in cluster.partitions.iter_mut().zip(slots).zip(traffic) {
            partition.slots = slots.into();
            partition.traffic = traffic * MIB;
        }
        cluster
    };
    let moves = |cluster: &Cluster| plan(cluster, Goal::Rebalance, Options::default()).unwrap().moves;
    let colliding = with_slots([[0, 1], [4, 2], [1, 1], [3, 3]], [9, 8, 0, 0]);
    let kinds = Vec::from_iter(skew(&colliding, Options::default()).iter().map(|it| (it.broker, it.kind)));
    assert_eq!(kinds, [(0, SkewKind::HotLeaders { partitions: [1, 0], successor: 1 })]);
    let changed = moves(&colliding);
    assert_eq!(changed[0], Move { partition: 1, replicas: vec![1, 0], bytes: 0, reason: Reason::Leaders });
    assert!(changed[1..].iter().all(|it| it.partition > 1 && it.bytes == 0), "{changed:?}");

    assert_eq!(moves(&with_slots([[0, 1], [1, 2], [1, 1], [3, 3]], [9, 8, 0, 0])), [], "they are on two shards");
    assert_eq!(moves(&with_slots([[0, 1], [4, 2], [1, 1], [2, 3]], [9, 8, 5, 5])), [], "no shard is idle");
}

#[test]
fn traffic_decides_which_leaders_move() {
    for busy in [[0, 1], [0, 2], [0, 3], [1, 2], [1, 3], [2, 3]] {
        let mut cluster = small_cluster(2, &[&[0, 1][..]; 4]);
        busy.iter().for_each(|index| cluster.partitions[*index].traffic = 1000);
        reach(&mut cluster, Goal::Rebalance);
        assert_ne!(cluster.partitions[busy[0]].leader, cluster.partitions[busy[1]].leader);
    }
}

#[test]
fn skew_names_an_empty_node_only_if_it_can_be_filled() {
    let mut cluster = small_cluster(3, &[&[0], &[1], &[0], &[1], &[0], &[1]]);
    let empty = Skew { broker: 2, kind: SkewKind::Empty, actual: 0, share: 2 };
    assert_eq!(skew(&cluster, Options::default()).last(), Some(&empty));
    cluster.partitions.iter_mut().for_each(|partition| partition.pinned = true);
    assert_eq!(skew(&cluster, Options::default()), []);
    assert_eq!(skew(&small_cluster(3, &[&[0], &[1]]), Options::default()), []);
}

#[test]
fn drained_broker_loses_its_replica_even_as_the_preferred_leader() {
    let mut cluster = small_cluster(3, &[&[2, 0, 1]]);
    cluster.brokers[2].state = BrokerState::Drained;
    cluster.partitions[0].leader = Some(0);
    reach(&mut cluster, Goal::SetReplicas { topic: 0, replicas: 2 });
    assert_eq!(cluster.partitions[0].replicas, [0, 1]);
}

#[test]
fn impossible_goals_are_refused_with_their_cause() {
    let mut cluster = small_cluster(3, &[&[0, 1]]);
    let set = |replicas| Goal::SetReplicas { topic: 0, replicas };
    assert_eq!(refusal(&cluster, set(0)), Refusal::NoReplicas);
    assert_eq!(refusal(&cluster, set(4)), Refusal::TooFewBrokers { partition: 0, needed: 4, available: 3 });

    cluster.brokers[2].disk =
        Some(Disk { capacity: 1000 * MIB, free: 900 * MIB, max_replica: Some(90 * MIB), counts_overhead: false });
    let on_no_disk = Refusal::NoSpace { partition: 0, bytes: 100 * MIB, broker: 2, available: 90 * MIB };
    assert_eq!(refusal(&cluster, Goal::Evacuate(0)), on_no_disk);

    cluster.brokers[2].disk =
        Some(Disk { capacity: 1000 * MIB, free: 149 * MIB, max_replica: None, counts_overhead: false });
    let no_space = Refusal::NoSpace { partition: 0, bytes: 100 * MIB, broker: 2, available: 99 * MIB };
    assert_eq!(refusal(&cluster, Goal::Evacuate(0)), no_space);
    assert!(no_space.message(|index| format!("orders-{index}")).starts_with("Partition orders-0 (100 MiB) does not"));

    cluster.brokers[2].state = BrokerState::Drained;
    let too_few = Refusal::TooFewBrokers { partition: 0, needed: 2, available: 1 };
    assert_eq!(refusal(&cluster, Goal::Evacuate(0)), too_few);

    cluster.partitions[0].leader = None;
    assert_eq!(refusal(&cluster, Goal::Evacuate(0)), Refusal::Offline { partition: 0 });
}

#[test]
fn evacuation_gives_up_a_rack_only_if_no_broker_stays_in_it() {
    let mut cluster = small_cluster(0, &[&[0, 1]]);
    cluster.brokers = vec![broker(0, Some(0)), broker(1, Some(1)), broker(2, Some(1)), broker(3, Some(0))];
    cluster.brokers[3].state = BrokerState::Down;
    assert_eq!(refusal(&cluster, Goal::Evacuate(0)), Refusal::RackUnavailable { partition: 0, broker: 3 });
    cluster.brokers.pop();
    assert_eq!(reach(&mut cluster, Goal::Evacuate(0)).fewer_racks, 1);
}

#[test]
fn evacuation_and_replication_factor_keep_the_cluster_even() {
    for sizes in Sizes::ALL {
        let mut cluster = small_cluster(6, &[]);
        cluster.partitions = striped(6, 8, 30, 1, sizes, &mut Rng(3));
        (0..8).for_each(|topic| drop(reach(&mut cluster, Goal::SetReplicas { topic, replicas: 3 })));
        assert!(deviation(&loads(&cluster), |load| load.bytes) <= 0.15, "{sizes:?}: {:?}", loads(&cluster));
        let held = loads(&cluster)[5].bytes;
        assert_eq!(reach(&mut cluster, Goal::Evacuate(5)).bytes(), held);
        let after = &loads(&cluster)[..5];
        for value in [|load: &Load| load.bytes, |load: &Load| load.leaders] {
            assert!(deviation(after, value) <= 0.15, "{sizes:?}: {after:?}");
        }
    }
}

#[test]
fn fewer_replicas_keep_the_leader_and_drop_a_dead_replica_first() {
    let mut cluster = small_cluster(3, &[&[0, 1, 2], &[1, 2, 0]]);
    cluster.brokers[1].state = BrokerState::Down;
    cluster.partitions[1].leader = Some(0);
    let plan = reach(&mut cluster, Goal::SetReplicas { topic: 0, replicas: 1 });
    assert_eq!(plan.moves.iter().map(|it| &it.replicas[..]).collect::<Vec<_>>(), [[0], [0]]);
}

/// Changes every size by up to `percent` in either direction.
fn add_noise(cluster: &mut Cluster, percent: u64, rng: &mut Rng) {
    for partition in &mut cluster.partitions {
        partition.bytes = partition.bytes * (100 - percent + rng.below(2 * percent + 1)) / 100;
        partition.traffic = rng.below(1000);
    }
}

#[test]
#[ignore = "long"]
fn hundred_brokers_converge_and_then_stop() {
    let rng = &mut Rng(7);
    let partitions = striped(80, 1000, 100, 3, Sizes::HeavyTailed, rng);
    let mut cluster = Cluster { brokers: (0..100).map(|id| broker(id, Some(id % 5))).collect(), partitions };

    // Pauses measure the work: it is a small multiple of the number of replicas, and it is split up.
    let mut pauses = 0;
    let first = run_to_end(plan_yielding(&cluster, Goal::Rebalance, Options::default(), async || pauses += 1)).unwrap();
    assert!((1000..20_000).contains(&pauses), "{pauses} pauses");

    // The first plan is interrupted halfway.
    apply(&mut cluster, &first.moves[..first.moves.len() / 2]);
    assert_rebalances_well(&mut cluster, "100 brokers");
    for _ in 0..2 {
        let mut noisy = cluster.clone();
        add_noise(&mut noisy, 20, rng);
        assert_eq!(plan(&noisy, Goal::Rebalance, Options::default()).unwrap().moves.len(), 0);
    }
}

#[test]
fn noisy_sizes_cause_no_oscillation_among_few_partitions() {
    for seed in 0..200 {
        let rng = &mut Rng(seed);
        let mut cluster = small_cluster(4, &[]);
        let (count, factor) = (2 + rng.below(20) as u32, 1 + rng.below(3) as u32);
        cluster.partitions = striped(3, 1, count, factor, Sizes::ALL[1 + seed as usize % 3], rng);
        let mut rounds_with_moves = 0;
        for _ in 0..40 {
            let mut noisy = cluster.clone();
            add_noise(&mut noisy, 2, rng);
            let moves = plan(&noisy, Goal::Rebalance, Options::default()).unwrap().moves;
            rounds_with_moves += usize::from(!moves.is_empty());
            apply(&mut cluster, &moves);
        }
        assert!(rounds_with_moves <= 4, "seed {seed}: {rounds_with_moves} rounds");
    }
}

fn random_cluster(rng: &mut Rng) -> Cluster {
    let (count, racks, has_faults) = (1 + rng.below(9), rng.below(5), rng.below(2) == 0);
    let mut cluster = Cluster::default();
    for id in 0..count as i32 {
        let mut broker = broker(id, (racks > 0).then(|| rng.below(racks) as i32));
        if has_faults {
            let states = [BrokerState::Drained, BrokerState::Leaving, BrokerState::Down];
            broker.state = states.get(rng.below(15) as usize).copied().unwrap_or(BrokerState::Eligible);
            broker.disk = Some(Disk {
                capacity: 10_000 * MIB,
                free: rng.below(10_000 * MIB),
                max_replica: None,
                counts_overhead: false,
            });
        }
        cluster.brokers.push(broker);
    }
    for topic in 0..rng.below(8) as u32 {
        // Sometimes a replica is on a broker that is not listed.
        let used = 1 + rng.below(count + u64::from(has_faults));
        let (factor, sizes) = (1 + rng.below(used.min(4)) as usize, Sizes::ALL[rng.below(5) as usize]);
        for _ in 0..1 + rng.below(25) {
            let mut ids: Vec<i32> = (0..used as i32).collect();
            let replicas: Vec<_> = (0..factor).map(|_| ids.swap_remove(rng.below(ids.len() as u64) as usize)).collect();
            let mut partition = partition(topic, &replicas, sizes.draw(topic, rng));
            partition.pinned = rng.below(10) == 0;
            partition.leader = partition.leader.filter(|_| !has_faults || rng.below(100) > 0);
            cluster.partitions.push(partition);
        }
    }
    cluster
}

fn check_moves(cluster: &Cluster, goal: Goal, plan: &Plan) {
    let find = |id: &i32| cluster.brokers.iter().find(|broker| broker.id == *id);
    let is_eligible = |id: &i32| find(id).is_some_and(|broker| broker.state == BrokerState::Eligible);
    let racks = |ids: &[i32]| ids.iter().map(|id| find(id).and_then(|it| it.rack.as_ref())).collect::<BTreeSet<_>>();
    let mut in_fewer_racks = 0;
    for change in &plan.moves {
        let before = &cluster.partitions[change.partition];
        let added: Vec<_> = change.replicas.iter().filter(|id| !before.replicas.contains(id)).collect();
        assert_eq!(change.replicas.iter().collect::<BTreeSet<_>>().len(), change.replicas.len());
        assert!(added.iter().all(|id| is_eligible(id)) && before.leader.is_some());
        assert_eq!(change.bytes, added.len() as u64 * before.bytes);
        if change.replicas.len() >= before.replicas.len() {
            in_fewer_racks += usize::from(racks(&change.replicas).len() < racks(&before.replicas).len());
            assert!(change.replicas[0] == before.replicas[0] || is_eligible(&change.replicas[0]));
        }
        match goal {
            Goal::Rebalance => {
                assert!(!before.pinned && change.replicas.len() == before.replicas.len());
                assert!(before.replicas.iter().all(|id| is_eligible(id) || change.replicas.contains(id)));
                assert_eq!(change.reason == Reason::Leaders, added.is_empty());
            }
            Goal::Evacuate(id) => {
                assert!(before.replicas.contains(&id) && added.len() == 1);
                assert_eq!(change.replicas.len(), before.replicas.len());
            }
            Goal::SetReplicas { topic, replicas } => {
                assert_eq!((before.topic, added.len()), (topic, replicas.saturating_sub(before.replicas.len())));
            }
        }
    }
    assert!(in_fewer_racks <= plan.fewer_racks);
}

#[test]
#[ignore = "long"]
fn random_clusters_keep_the_invariants() {
    let mut plans_with_moves = [0; 3];
    for seed in 0..3000 {
        println!("seed {seed}");
        let rng = &mut Rng(seed);
        let before = random_cluster(rng);
        let set_replicas = Goal::SetReplicas { topic: 0, replicas: 1 + rng.below(4) as usize };
        let kind = seed as usize % 3;
        let goal = [Goal::Rebalance, Goal::Evacuate(rng.below(4) as i32), set_replicas][kind];
        if plan(&before, goal, Options::default()).is_err() {
            assert_ne!(goal, Goal::Rebalance);
            continue;
        }
        let mut after = before.clone();
        let plan = reach(&mut after, goal);
        plans_with_moves[kind] += usize::from(!plan.moves.is_empty());
        check_moves(&before, goal, &plan);
        assert_eq!(plan.loads.iter().map(|it| it.before).collect::<Vec<_>>(), loads(&before));
        assert_eq!(plan.loads.iter().map(|it| it.after).collect::<Vec<_>>(), loads(&after));
        let reserve = if goal == Goal::Rebalance { 1000 * MIB } else { 500 * MIB };
        for (before, after) in before.brokers.iter().zip(&after.brokers) {
            assert!(before.disk == after.disk || after.disk.unwrap().free >= reserve);
        }
        match goal {
            Goal::Rebalance => {
                assert!(skew(&before, Options::default()).is_empty() || !plan.moves.is_empty());
                assert_eq!(skew(&after, Options::default()), []);
            }
            Goal::Evacuate(id) => assert!(after.partitions.iter().all(|it| !it.replicas.contains(&id))),
            Goal::SetReplicas { replicas, .. } => {
                assert!(after.partitions.iter().all(|it| it.topic != 0 || it.replicas.len() == replicas));
            }
        }
    }
    assert!(plans_with_moves.iter().all(|count| *count > 300), "{plans_with_moves:?}");
}
