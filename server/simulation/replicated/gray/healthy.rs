//! Clusters that are busy, uneven or slow as a whole. No node may be named or degraded.

use engine_control::controller::operations::api::{Goal, OperationsRequest};
use engine_runtime::io::sim::DiskProfile;

use super::producer::Traffic;
use super::rig::{HEALTHY_DISK, Rig, Role, Setup};
use super::{GrayFault, check_cases, seconds};
use crate::replicated::{ms, operations};

/// 1.2 MB/s.
const HEAVY: Traffic = Traffic { records_per_second: 20, record_bytes: 60_000 };

/// The resource that is equally scarce on all nodes.
#[derive(Debug, Clone, Copy)]
enum Limit {
    Disks,
    Uplinks,
}

#[derive(Debug, Clone, Copy)]
enum Situation {
    /// Every node gets more than it can handle.
    Saturation(Limit),
    /// One partition gets more than its replicas can handle.
    HotPartition(Limit),
    /// Two rounds, so that each node is fenced twice.
    RollingRestart,
    /// Unthrottled moves from two nodes fill the disk queues of the others.
    Rebalance,
    /// The round trip to one of three racks takes 30 ms.
    DistantRack,
    /// All nodes have this fault, and their periods are out of step.
    Everywhere(GrayFault),
}

fn inject_everywhere(rig: &mut Rig, fault: GrayFault) {
    for id in 1..=rig.setup.nodes {
        rig.inject(fault, id, &rig.peers_of(id));
        rig.run_for(ms(300));
    }
}

/// Limits each node to `bandwidth` in kB/s.
fn apply_limit(rig: &mut Rig, limit: Limit, bandwidth: u64) {
    match limit {
        Limit::Uplinks => inject_everywhere(rig, GrayFault::Uplink(bandwidth)),
        Limit::Disks => {
            let profile = DiskProfile { bytes_per_second: 1_000 * bandwidth, ..HEALTHY_DISK };
            rig.cluster.brokers().iter().for_each(|broker| broker.world.set_disk_profile(broker.broker, profile));
        }
    }
}

/// Runs for longer than the detector's window, and checks that the situation delays commits by at least `min_ms`.
fn run_with_delay(rig: &mut Rig, min_ms: u64) {
    let period = rig.run_for(seconds(25));
    let p90 = rig.worst_latency(90, &period);
    assert!(p90 >= ms(min_ms), "the p90 is only {p90:?}: {}", rig.describe(period.start));
}

fn rebalance(rig: &mut Rig) {
    rig.create_topic("uneven", &vec![vec![1, 2]; 6]);
    let producer = rig.produce("uneven", 6, Traffic { records_per_second: 250, ..HEAVY });
    rig.run_for(seconds(2));
    producer.stop();
    // Otherwise the detector would compare the limited disks with the faster ones that took this burst.
    rig.run_for(seconds(20));
    apply_limit(rig, Limit::Disks, 2_000);
    rig.retry("start a rebalance", async |router| {
        operations::attempt(router, OperationsRequest::Start { goal: Goal::Rebalance, throttle: Some(0) }).await
    });
    rig.run_for(seconds(25));
    rig.wait_for("the rebalance", seconds(120), |rig| {
        let image = rig.image();
        let partitions = &image.topic("uneven").expect("the topic exists").partitions;
        let has_moved = partitions.iter().any(|state| state.isr.iter().any(|id| *id > 2));
        has_moved && partitions.iter().all(|state| !state.is_being_reassigned())
    });
}

fn check_no_verdict((nodes, situation): (i32, Situation), notes: &mut Vec<String>) {
    let mut setup = Setup { has_racks: matches!(situation, Situation::DistantRack), ..Setup::new(nodes, Role::Leader) };
    if matches!(situation, Situation::Saturation(_)) {
        // Each node writes 1.8 MB/s, and sends 1.2 MB/s.
        setup.traffic.record_bytes = HEAVY.record_bytes;
    }
    let mut rig = Rig::start(setup);
    let began = rig.now();
    match situation {
        Situation::Saturation(limit) => {
            apply_limit(&mut rig, limit, if matches!(limit, Limit::Disks) { 1_700 } else { 1_000 });
            run_with_delay(&mut rig, 200);
        }
        Situation::HotPartition(limit) => {
            rig.create_topic("hot", &[vec![1, 2, 3]]);
            apply_limit(&mut rig, limit, if matches!(limit, Limit::Disks) { 1_200 } else { 2_000 });
            rig.produce("hot", 1, HEAVY);
            run_with_delay(&mut rig, 200);
        }
        Situation::RollingRestart => {
            for id in (1..=nodes).chain(1..=nodes) {
                rig.stop(id);
                rig.run_for(seconds(3));
                rig.start_broker(id);
                rig.wait_for_return(id, seconds(20));
            }
            rig.run_for(seconds(10));
        }
        Situation::Rebalance => rebalance(&mut rig),
        Situation::DistantRack => {
            let (distant, near): (Vec<i32>, Vec<i32>) = (1..=nodes).partition(|id| id % 3 == 0);
            distant.into_iter().for_each(|id| rig.inject(GrayFault::Distance(30), id, &near));
            run_with_delay(&mut rig, 30);
        }
        Situation::Everywhere(fault) => {
            inject_everywhere(&mut rig, fault);
            run_with_delay(&mut rig, 200);
        }
    }
    let p50 = rig.worst_latency(50, &(began..rig.now()));
    notes.push(format!("p50 {p50:.1?}, {}", rig.describe(began)));
    rig.finish();
    assert!(rig.seen.named.is_empty() && rig.seen.degraded.is_empty(), "a healthy node was named");
}

const COMMON: [Situation; 6] = [
    Situation::Saturation(Limit::Disks),
    Situation::HotPartition(Limit::Uplinks),
    Situation::RollingRestart,
    Situation::Rebalance,
    Situation::DistantRack,
    Situation::Everywhere(GrayFault::SlowFlush(200)),
];

#[test]
#[ignore = "long"]
fn no_node_of_a_healthy_cluster_is_named() {
    check_cases("healthy", COMMON.map(|situation| (3, situation)), check_no_verdict);
}

#[test]
#[ignore = "nightly"]
fn manual_no_node_of_other_healthy_clusters_is_named() {
    let others = [
        Situation::Saturation(Limit::Uplinks),
        Situation::HotPartition(Limit::Disks),
        Situation::Everywhere(GrayFault::DiskStalls(500, 2_000)),
    ];
    let on_six = COMMON.into_iter().chain(others).map(|situation| (6, situation));
    check_cases("healthy", on_six.chain(others.map(|situation| (3, situation))), check_no_verdict);
}
