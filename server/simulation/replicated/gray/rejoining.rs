//! A restarted broker copies its backlog without delaying other topics, and joins its ISRs under steady load.

use std::time::Duration;

use engine_runtime::io::sim::DiskProfile;

use super::producer::Traffic;
use super::rig::{FOLLOWED, HEALTHY_DISK, Rig, Role, Setup};
use super::{GrayFault, check_cases, seconds};
use crate::replicated::ms;

const COPY_BYTES_PER_SECOND: u64 = 25_000_000;
/// 50 MB/s.
const BULK: Traffic = Traffic { records_per_second: 125, record_bytes: 400_000 };

/// The part of the returning broker that limits its copy.
#[derive(Debug, Clone, Copy)]
enum Bottleneck {
    Network,
    Disk,
}

/// Returns the bytes of batches that the sick broker has stored since its start.
fn stored_bytes(rig: &Rig) -> u64 {
    let cores = rig.broker(rig.sick).stats();
    cores.iter().map(|core| core.journal.appended_bytes.get() + core.journal.bypassed_bytes.get()).sum()
}

fn check_copy((bottleneck, megabytes): (Bottleneck, u64), notes: &mut Vec<String>) {
    let mut rig = Rig::start(Setup { journal_bytes: 32 << 20, shards: 2, ..Setup::new(3, Role::Follower) });
    let sick = rig.sick;
    let machine = rig.broker(sick).broker;
    let peers = rig.peers_of(sick);
    let assignment = [0, 1, 0, 1].map(|leader: usize| vec![peers[leader], peers[1 - leader], sick]);
    rig.create_topic("bulk", &assignment);
    rig.stop(sick);
    let bulk = rig.produce("bulk", assignment.len(), BULK);
    rig.run_for(ms(20 * megabytes));
    bulk.stop();
    rig.wait_for_delivery(seconds(10));
    let backlog = (bulk.records() * BULK.record_bytes) as u64;

    // The time of a copy that never yields, as a multiple of bytes / bandwidth. A disk writes some bytes twice: real
    // nodes took 23 s for 400 MiB.
    let overhead: f64 = match bottleneck {
        Bottleneck::Network => {
            rig.begin_fault(GrayFault::Downlink(COPY_BYTES_PER_SECOND / 1_000));
            1.0
        }
        Bottleneck::Disk => {
            let profile = DiskProfile { bytes_per_second: COPY_BYTES_PER_SECOND, ..HEALTHY_DISK };
            rig.cluster.world.set_disk_profile(machine, profile);
            1.37
        }
    };
    rig.broker(sick).start(rig.setup.shards, false);
    rig.wait_for("the first batch", seconds(30), |rig| stored_bytes(rig) >= BULK.record_bytes as u64);
    let began = rig.now();
    let written_before = rig.cluster.world.written_bytes(machine);
    let copy_time = rig.wait_for("the copy", seconds(120), |rig| stored_bytes(rig) >= backlog);
    let written = (rig.cluster.world.written_bytes(machine) - written_before) as f64 / backlog as f64;
    let ideal = Duration::from_secs_f64(backlog as f64 / COPY_BYTES_PER_SECOND as f64);
    notes.push(format!("copy {copy_time:.1?}, bytes / bandwidth {ideal:.1?}, each byte written {written:.2} times"));
    let joining = rig.wait_for_return(sick, seconds(10));
    rig.finish();

    let [p50, p99] = [50, 99].map(|percent| rig.producers[0].latency(percent, &(began..began + copy_time)));
    notes.push(format!("in sync {joining:.1?} later, p50 {p50:.1?}, p99 {p99:.1?}"));
    assert!(p50 < ms(50), "the copy delays the other topic");
    assert!(copy_time <= ideal.mul_f64(1.5 * overhead), "the copy is too slow");
    assert!(rig.seen.named.is_empty(), "a healthy node was named: {}", rig.describe(began));
}

#[test]
#[ignore = "long"]
fn a_copy_yields_to_other_topics() {
    check_cases("copy", [(Bottleneck::Network, 100), (Bottleneck::Disk, 100)], check_copy);
}

#[test]
#[ignore = "nightly"]
fn manual_a_long_copy_yields_to_other_topics() {
    check_cases("copy", [(Bottleneck::Network, 400), (Bottleneck::Disk, 400)], check_copy);
}

/// At 500 records per second, the two faster replicas always keep the high watermark ahead of the third.
fn check_slower_follower(fault: GrayFault, notes: &mut Vec<String>) {
    let traffic = Traffic { records_per_second: 100, record_bytes: 100 };
    let mut rig = Rig::start(Setup { partitions: 1, traffic, ..Setup::new(3, Role::Follower) });
    let sick = rig.sick;
    rig.begin_fault(fault);
    rig.stop(sick);
    rig.wait_for("the removal", seconds(5), |rig| rig.is_in_no_isr(sick));
    for _ in 0..4 {
        rig.produce(FOLLOWED, 1, traffic);
    }
    rig.start_broker(sick);
    let joining = rig.wait_for_return(sick, seconds(10));
    notes.push(format!("in sync after {joining:.1?}"));
    rig.run_for(seconds(2));
    assert!(rig.is_in_all_isrs(sick) && rig.seen.returns == 1, "the follower has left the ISR again");
    rig.finish();
}

#[test]
#[ignore = "long"]
fn a_slightly_slower_follower_rejoins_under_steady_load() {
    check_cases("slower", [GrayFault::SlowFlush(15), GrayFault::Distance(30)], check_slower_follower);
}
