//! Tests of a node whose producers saturate its disk.

use std::time::Duration;

use engine::node::BypassPolicy;
use engine_runtime::io::sim::DiskProfile;

use super::machine::{BATCH_BYTES, Machine, Setup};
use super::{Background, UNLIMITED, ms, start_work};

const SMALL_BATCH_BYTES: usize = 16_000;
/// The batches of 21 connections with five requests each.
const IN_FLIGHT: u64 = 105;
const BANDWIDTH: f64 = DiskProfile::CLOUD.bytes_per_second as f64;
/// The bandwidth of the cloud volume, without its other limits.
const QUICK_DISK: DiskProfile =
    DiskProfile { latency: DiskProfile::NVME.latency, iops: UNLIMITED, ..DiskProfile::CLOUD };

/// Returns two shards with the default memory and journals, whose producers send small batches.
fn small_batches(profile: DiskProfile, live_partitions: i32) -> Setup {
    Setup {
        live_partitions,
        batch_bytes: SMALL_BATCH_BYTES,
        shard_memory_bytes: 1 << 30,
        shard_journal_bytes: 512 << 20,
        ..Setup::new(profile, 2)
    }
}

#[test]
#[ignore = "long"]
fn a_backlog_reader_keeps_up_with_saturating_producers() {
    for (profile, live_partitions) in [(DiskProfile::CLOUD, 100), (QUICK_DISK, 4)] {
        let setup = Setup { live_partitions, backlog_batches: 4_000, ..Setup::new(profile, 2) };
        let machine = Machine::start(setup);
        let load = machine.saturate_all(IN_FLIGHT);
        let alone = machine.sample_for(&load, ms(3_000)).bytes_per_second();
        let read_bytes = machine.read_backlog();
        let produced = machine.sample_for(&load, ms(3_000)).bytes_per_second();
        let read = read_bytes.get() as f64 / 3.0;
        println!("{live_partitions} partitions: alone {alone:.0}, produced {produced:.0}, read {read:.0} bytes/s");
        assert!(read >= 0.8 * produced && produced >= 0.3 * alone);
    }
}

#[test]
#[ignore = "long"]
fn deletion_keeps_up_with_saturating_producers() {
    const BACKLOG_BATCHES: usize = 2_000;
    let setup = Setup { backlog_batches: BACKLOG_BATCHES, backlog_partitions: 2, ..Setup::new(DiskProfile::CLOUD, 2) };
    let machine = Machine::start(Setup { segment_bytes: 32 << 20, ..setup });
    let load = machine.saturate_all(IN_FLIGHT);
    machine.sample_for(&load, ms(1_500));
    let freed = start_work(&machine, Background::Deletion);
    let wait_until_freed = |percent: usize| {
        let end = machine.broker.world.now() + ms(20_000);
        while freed() < (BACKLOG_BATCHES * BATCH_BYTES * percent / 100) as u64 {
            assert!(machine.broker.world.now() < end, "the space was not freed");
            machine.broker.world.run_for(ms(20));
        }
        (machine.broker.world.now(), freed())
    };
    let (began, before) = wait_until_freed(1);
    let (ended, after) = wait_until_freed(90);
    let share = (after - before) as f64 / ended.since(began).as_secs_f64() / BANDWIDTH;
    println!("share {share:.2}");
    assert!(share >= 0.8);
}

#[test]
#[ignore = "long"]
fn retention_keeps_up_with_saturating_producers_on_many_partitions() {
    const PARTITIONS: i32 = 100;
    let retention = &[("segment.bytes", "4194304"), ("retention.ms", "1000")];
    let machine = Machine::start(Setup { live_partitions: PARTITIONS, retention, ..Setup::new(DiskProfile::CLOUD, 2) });
    let load = machine.saturate_all(IN_FLIGHT);
    let share = machine.sample_for(&load, ms(18_000)).bytes_per_second() / BANDWIDTH;
    let files = machine.broker.world.files(machine.broker.node);
    let names = files.iter().map(|(path, _)| path.to_string_lossy());
    let segments = names.filter(|name| name.contains("/live-") && name.ends_with(".log")).count();
    println!("share {share:.2}, {segments} segments");
    assert!(machine.total(|stats| stats.housekeeping.deleted_bytes.get()) > 1 << 30);
    assert!(segments <= 5 * PARTITIONS as usize / 2 && share >= 0.5);
}

#[test]
#[ignore = "long"]
fn no_kind_of_reader_starves_the_producers() {
    let many = |machine: &Machine| (0..100).for_each(|_| drop(machine.read_backlog()));
    let tiny = |machine: &Machine| (0..100).for_each(|_| machine.read_randomly());
    let hung = |machine: &Machine| {
        let world = &machine.broker.world;
        let node = machine.broker.node;
        let is_backlog = |path: &str| path.ends_with(".log") && !path.contains("live-") && !path.contains('@');
        let (path, _) = world.files(node).into_iter().find(|(path, _)| is_backlog(&path.to_string_lossy())).unwrap();
        world.hang_file(node, &path, ms(60_000));
        machine.read_backlog();
    };
    for (name, start) in [("many", many as fn(&Machine)), ("tiny", tiny), ("hung", hung)] {
        let setup = Setup { live_partitions: 100, backlog_batches: 3_000, ..Setup::new(DiskProfile::CLOUD, 2) };
        let machine = Machine::start(Setup { batch_bytes: SMALL_BATCH_BYTES, ..setup });
        let load = machine.saturate_all(IN_FLIGHT);
        machine.sample_for(&load, ms(1_500));
        let alone = machine.sample_for(&load, ms(1_500)).bytes_per_second();
        start(&machine);
        let share = machine.sample_for(&load, ms(2_500)).bytes_per_second() / alone;
        println!("{name}: share {share:.2}");
        assert!(share >= 0.3, "{name}");
    }
}

/// Saturates 2,000 partitions of a node with 1 GiB. Returns the share of the bandwidth, and the longest pause.
fn saturate_many_partitions(are_old: bool) -> (f64, Duration) {
    let machine = Machine::start(Setup { shard_memory_bytes: 512 << 20, ..small_batches(DiskProfile::CLOUD, 2_000) });
    if are_old {
        machine.age_for_a_week();
    }
    let load = machine.saturate_all(IN_FLIGHT);
    // The first drains create the segments.
    machine.sample_for(&load, ms(9_000));
    let (sample, pause) = machine.sample_with_pause(&load, ms(6_000));
    let share = sample.bytes_per_second() / BANDWIDTH;
    println!("old {are_old}: share {share:.3}, pause {pause:?}, p99 {:?}", sample.percentile(99));
    (share, pause)
}

#[test]
#[ignore = "long"]
fn checkpoints_of_many_partitions_do_not_stop_the_producers() {
    let (share, pause) = saturate_many_partitions(false);
    assert!(share >= 0.42 && pause <= ms(150));
}

#[test]
#[ignore = "long"]
fn checkpoints_of_old_logs_do_not_stop_the_producers() {
    let (share, pause) = saturate_many_partitions(true);
    assert!(share >= 0.42 && pause <= ms(150));
}

#[test]
#[ignore = "long"]
fn relaxed_producers_keep_the_queue_of_a_saturated_disk_short() {
    // With 100 partitions, the commits of the simulated filesystem use up the IOPS.
    for (partitions, min_share) in [(12, 0.9), (100, 0.8)] {
        let machine = Machine::start(Setup { durability: "relaxed", ..small_batches(DiskProfile::CLOUD, partitions) });
        let neighbors = ["flushed", "relaxed"].map(|durability| machine.offer_to_neighbor(durability));
        let load = machine.saturate_all(IN_FLIGHT);
        machine.sample_for(&load, ms(7_000));
        let sample = machine.sample_for(&load, ms(2_000));
        let share = sample.bytes_per_second() / BANDWIDTH;
        let p99 = sample.percentile(99);
        let [flushed, quiet] = neighbors.each_ref().map(|load| machine.sample_for(load, ms(1_500)).percentile(50));
        println!("{partitions} partitions: share {share:.2}, p99 {p99:?}, flushed {flushed:?}, quiet {quiet:?}");
        assert!(share >= min_share && p99 <= ms(120) && flushed <= ms(60) && quiet <= ms(1));
    }
}

#[test]
fn a_stalled_relaxed_log_leaves_the_budget_to_the_others() {
    let machine = Machine::start(Setup {
        journal_bypass: BypassPolicy::MinBatch(1),
        durability: "relaxed",
        live_partitions: 1,
        batch_bytes: 100_000,
        ..Setup::new(DiskProfile::CLOUD, 1)
    });
    let neighbor = machine.offer_to_neighbor("relaxed");
    let _load = machine.saturate(40);
    assert!(machine.sample_for(&neighbor, ms(700)).percentile(50) > ms(1), "a large batch waits for the budget");
    let world = &machine.broker.world;
    let node = machine.broker.node;
    world.hang_file(node, "/data/live-0/00000000000000000000.log".as_ref(), ms(5_000));
    world.run_for(ms(400));
    assert!(machine.sample_for(&neighbor, ms(700)).percentile(50) < ms(1));
}

/// No log becomes due, and the journal has space for all batches.
#[test]
#[ignore = "long"]
fn logs_that_are_too_small_for_a_drain_give_up_their_memory() {
    let setup = Setup { live_partitions: 10_000, batch_bytes: 12_000, ..Setup::new(DiskProfile::NVME, 1) };
    let machine = Machine::start(Setup { shard_memory_bytes: 512 << 20, shard_journal_bytes: 512 << 20, ..setup });
    machine.sample_batches(&machine.saturate_all(IN_FLIGHT), 9_500);
    assert!(machine.total(|stats| stats.housekeeping.drained_bytes.get()) >= 25 << 20);
}

#[test]
#[ignore = "long"]
fn small_batches_bypass_the_journal_only_where_the_disk_has_the_iops() {
    for (profile, partitions, min_share) in
        [(QUICK_DISK, 100, 0.65), (QUICK_DISK, 1_000, 0.65), (DiskProfile::CLOUD, 100, 0.45)]
    {
        // Without the bypass, large journals would still be filling their files with zeros during the measurement.
        let shard_journal_bytes = if profile == QUICK_DISK { 512 << 20 } else { 128 << 20 };
        let machine = Machine::start(Setup { shard_journal_bytes, ..small_batches(profile, partitions) });
        let load = machine.saturate_all(IN_FLIGHT);
        machine.sample_for(&load, ms(6_000));
        let share = machine.sample_for(&load, ms(3_000)).bytes_per_second() / BANDWIDTH;
        println!("{:?}, {partitions} partitions: share {share:.2}", profile.latency);
        assert!(share >= min_share);
        assert_eq!(machine.bypassed_bytes() > 0, profile == QUICK_DISK);
    }
}
