//! Tests of produce latency and throughput in simulated time, on disks with a [`DiskProfile`].

mod machine;
mod saturation;

use std::time::Duration;

use engine::node::BypassPolicy;
use engine_runtime::io::sim::DiskProfile;
use machine::{BATCH_BYTES, Load, Machine, SCRUB_INTERVAL, Sample, Setup, idle_write_time};

const PROFILES: [DiskProfile; 3] = [DiskProfile::NVME, DiskProfile::CLOUD, DiskProfile::FAST_CLOUD];
/// A disk on which the background work of a few megabytes takes long.
const SLOW_DISK: DiskProfile = DiskProfile { latency: ms(5), bytes_per_second: 25_000_000, ..DiskProfile::CLOUD };
/// A disk that a few megabytes per second saturate.
const NARROW_DISK: DiskProfile = DiskProfile { bytes_per_second: 20 << 20, ..DiskProfile::NVME };
const UNLIMITED: u64 = 1 << 40;
const MANY: usize = 1_000;

const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Returns a disk that is limited only by its latency.
fn with_latency(latency: Duration) -> DiskProfile {
    DiskProfile { latency, iops: UNLIMITED, bytes_per_second: UNLIMITED, ..DiskProfile::CLOUD }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Background {
    Nothing,
    Reader,
    Compaction,
    Scrub,
    Upload,
    Deletion,
}

/// Starts `work`, and returns a function for the bytes that it has processed.
fn start_work(machine: &Machine, work: Background) -> Box<dyn Fn() -> u64 + '_> {
    let broker = &machine.broker;
    match work {
        Background::Nothing => Box::new(|| 0),
        Background::Reader => {
            let read_bytes = machine.read_backlog();
            Box::new(move || read_bytes.get())
        }
        Background::Compaction => {
            broker.set_topic_config("cleanup.policy", "compact");
            // Compaction reads each byte twice, and writes it.
            Box::new(|| 3 * machine.total(|stats| stats.housekeeping.compacted_bytes.get()))
        }
        Background::Scrub => Box::new(|| machine.total(|stats| stats.housekeeping.scrubbed_bytes.get())),
        Background::Upload => {
            broker.set_topic_config("remote.storage.enable", "true");
            Box::new(|| {
                machine.store.with_objects(broker.world.now(), |all| all.values().map(|it| it.len() as u64).sum())
            })
        }
        Background::Deletion => {
            let stored = || {
                let files = broker.world.files(broker.node);
                let is_kept = |path: &str| ["live-", "@journal", "@metadata"].iter().any(|part| path.contains(part));
                files.iter().filter(|(path, _)| !is_kept(&path.to_string_lossy())).map(|(_, len)| len).sum::<u64>()
            };
            let before = stored();
            broker.delete_topic();
            Box::new(move || before.saturating_sub(stored()))
        }
    }
}

/// Offers a quarter of the bandwidth beside `work`. Returns a description of the result if it misses a target.
fn check_quarter_load(profile: DiskProfile, shards: usize, work: Background) -> Option<String> {
    const BACKLOG_BATCHES: usize = 1_200;
    let backlog_batches = if work == Background::Nothing { 0 } else { BACKLOG_BATCHES };
    let machine =
        Machine::start(Setup { backlog_batches, scrubs: work == Background::Scrub, ..Setup::new(profile, shards) });
    let bandwidth = profile.bytes_per_second as f64;
    let load = machine.offer(bandwidth / 4.0, MANY);
    // The scrub begins at startup.
    machine.sample_batches(&load, if work == Background::Scrub { 0 } else { 300 });
    let progress = start_work(&machine, work);
    let backlog_bytes = (BACKLOG_BATCHES * BATCH_BYTES) as u64;
    let sample_until_done = |bytes: u64, max_batches: usize| {
        let mut checked = 0;
        machine.sample_until(&load, || {
            let count = load.count();
            let is_due = std::mem::replace(&mut checked, count) != count && count.is_multiple_of(10);
            count >= max_batches || is_due && progress() >= bytes
        })
    };
    if work == Background::Deletion {
        // The freeing begins with the next measurement of the disk.
        sample_until_done(backlog_bytes / 5, usize::MAX);
    }
    let before = progress();
    let sample = sample_until_done(backlog_bytes * 4 / 5, 2_500);
    let rate = (progress() - before) as f64 / sample.elapsed.as_secs_f64();
    let [p50, p99] = [50, 99].map(|percent| sample.percentile(percent).div_duration_f64(idle_write_time(profile)));
    let bypassed = machine.bypassed_bytes();
    let scrub_rate = 2.0 * backlog_bytes as f64 / SCRUB_INTERVAL.as_secs_f64();
    let is_met = match work {
        Background::Nothing => p50 <= 2.0 && p99 <= 5.0,
        Background::Scrub => p99 <= 10.0 && rate >= (bandwidth / 10.0).min(0.9 * scrub_rate),
        _ => p99 <= 10.0 && rate >= bandwidth / 10.0,
    };
    let share = rate / bandwidth;
    let result =
        format!("{:?}, {shards} shards, {work:?}: p50 {p50:.1}, p99 {p99:.1}, share {share:.2}", profile.latency);
    println!("{result}, {bypassed} bytes bypassed");
    (!is_met || bypassed > 0).then_some(result)
}

fn assert_quarter_load(work: Background) {
    let cases = PROFILES.into_iter().flat_map(|profile| [(profile, 2), (profile, 8)]);
    let misses = Vec::from_iter(cases.filter_map(|(profile, shards)| check_quarter_load(profile, shards, work)));
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
#[ignore = "long"]
fn an_acknowledgement_costs_about_one_durable_write() {
    assert_quarter_load(Background::Nothing);
}

#[test]
#[ignore = "long"]
fn a_backlog_reader_leaves_producers_fast() {
    assert_quarter_load(Background::Reader);
}

#[test]
#[ignore = "long"]
fn compaction_leaves_producers_fast() {
    assert_quarter_load(Background::Compaction);
}

#[test]
#[ignore = "long"]
fn the_scrub_leaves_producers_fast() {
    assert_quarter_load(Background::Scrub);
}

#[test]
#[ignore = "long"]
fn an_upload_leaves_producers_fast() {
    assert_quarter_load(Background::Upload);
}

#[test]
#[ignore = "long"]
fn a_deletion_leaves_producers_fast() {
    assert_quarter_load(Background::Deletion);
}

/// Measures a reader beside `load` for `time`. Returns the acknowledgements, the reader's share of [`SLOW_DISK`], and
/// the most bytes of reads in flight.
fn sample_beside_reader(machine: &Machine, load: &Load, time: Duration) -> (Sample, f64, usize) {
    let world = &machine.broker.world;
    let read_bytes = || machine.total(|stats| stats.reads.disk_bytes.get());
    let before = read_bytes();
    let end = world.now() + time;
    let mut max_in_flight = 0;
    let sample = machine.sample_until(load, || {
        max_in_flight = max_in_flight.max(world.read_bytes_in_flight(machine.broker.node));
        world.now() >= end
    });
    let share = (read_bytes() - before) as f64 / time.as_secs_f64() / SLOW_DISK.bytes_per_second as f64;
    println!("p50 {:?}, share {share:.2}, {max_in_flight} bytes in flight", sample.percentile(50));
    (sample, share, max_in_flight)
}

#[test]
#[ignore = "long"]
fn all_shards_share_one_window_for_a_backlog() {
    for shards in [2, 32] {
        let setup = Setup {
            backlog_partitions: 48,
            backlog_batches: 2_000,
            live_partitions: 1,
            ..Setup::new(SLOW_DISK, shards)
        };
        let machine = Machine::start(setup);
        let load = machine.offer(0.06 * SLOW_DISK.bytes_per_second as f64, MANY);
        machine.sample_for(&load, ms(5_000));
        let quiet = machine.sample_for(&load, ms(3_000)).percentile(50);
        assert!(quiet <= 2 * SLOW_DISK.latency, "{shards} shards: {quiet:?} without a reader");
        machine.read_backlog();
        let (sample, share, max_in_flight) = sample_beside_reader(&machine, &load, ms(4_000));
        assert!(sample.percentile(50) <= 4 * quiet && share >= 0.5 && max_in_flight <= 512 << 10, "{shards} shards");
    }
}

#[test]
fn a_lone_reader_gets_several_megabytes_per_trip() {
    let trip = ms(5);
    let setup = Setup { backlog_partitions: 1, backlog_batches: 1_000, ..Setup::new(with_latency(trip), 1) };
    let machine = Machine::start(Setup { segment_bytes: 1 << 30, ..setup });
    // The writes of the startup count as producers.
    machine.broker.world.run_for(ms(2_000));
    let read_bytes = machine.read_backlog();
    let world = &machine.broker.world;
    assert!(world.run_until(ms(5_000), || read_bytes.get() >= 20 << 20));
    let began = world.now();
    assert!(world.run_until(ms(5_000), || read_bytes.get() >= 60 << 20));
    let trips = world.now().since(began).div_duration_f64(trip);
    assert!(trips <= 10.0, "40 MiB took {trips} trips");
}

#[test]
#[ignore = "long"]
fn rare_writes_leave_a_reader_most_of_the_disk() {
    let setup = Setup { backlog_partitions: 1, backlog_batches: 3_000, ..Setup::new(with_latency(ms(5)), 1) };
    let machine = Machine::start(Setup { segment_bytes: 1 << 30, ..setup });
    let _load = machine.offer(2.0 * BATCH_BYTES as f64, MANY);
    let world = &machine.broker.world;
    world.run_for(ms(2_000));
    let read_bytes = machine.read_backlog();
    assert!(world.run_until(ms(3_000), || read_bytes.get() >= 180 << 20), "{} bytes were read", read_bytes.get());
}

/// Checks that no byte bypasses the journal from `delay` on, and that the median latency is `usual` again.
fn assert_recovers(machine: &Machine, load: &Load, delay: Duration, usual: Duration) {
    machine.sample_for(load, delay);
    let bypassed = machine.bypassed_bytes();
    let median = machine.sample_for(load, ms(3_000)).percentile(50);
    assert_eq!(machine.bypassed_bytes(), bypassed, "batches still bypass the journal");
    assert!(median <= usual.mul_f64(1.3), "the median was {usual:?}, and is {median:?}");
}

#[test]
#[ignore = "long"]
fn a_stall_does_not_trap_the_broker_in_the_bypass() {
    // Each run begins its stall at another point of the measuring periods.
    for run in 0..10 {
        let machine = Machine::start(Setup { live_partitions: 3, ..Setup::new(with_latency(ms(40)), 2) });
        let load = machine.offer(6.1e6, if run % 2 == 0 { 15 } else { MANY });
        let usual = machine.sample_for(&load, ms(2_000 + 110 * run)).percentile(50);
        machine.set_profile(with_latency(ms(400)));
        machine.sample_for(&load, ms(1_500));
        machine.set_profile(with_latency(ms(40)));
        assert_recovers(&machine, &load, ms(8_000), usual);
    }
}

#[test]
#[ignore = "long"]
fn the_default_policy_is_about_as_fast_as_the_better_path() {
    // The fast disk has the bandwidth of the cloud volume, which keeps the amount of data small.
    let fast_disk = DiskProfile { bytes_per_second: DiskProfile::CLOUD.bytes_per_second, ..DiskProfile::NVME };
    for profile in [fast_disk, DiskProfile::CLOUD] {
        for in_flight in [5, 27] {
            let [off, forced, auto] =
                [BypassPolicy::Off, BypassPolicy::MinBatch(1), BypassPolicy::AUTO].map(|policy| {
                    let setup = Setup { journal_bypass: policy, live_partitions: 1, ..Setup::new(profile, 1) };
                    let machine = Machine::start(setup);
                    let load = machine.saturate(in_flight);
                    let is_auto = policy == BypassPolicy::AUTO;
                    machine.sample_for(&load, ms(if policy == BypassPolicy::MinBatch(1) { 500 } else { 3_000 }));
                    machine.sample_for(&load, ms(if is_auto { 6_000 } else { 2_000 })).bytes_per_second() / 1e6
                });
            println!(
                "{:?}, {in_flight} in flight: off {off:.0}, forced {forced:.0}, auto {auto:.0} MB/s",
                profile.latency
            );
            assert!(auto >= 0.9 * off.max(forced));
        }
    }
}

/// The disk takes 1 ms for a write, and has once been ten times as fast. It has no queue.
#[test]
fn small_batches_share_writes_and_large_ones_do_not_wait() {
    let measure = |batch_bytes: usize, batches_per_second: f64| {
        let machine = Machine::start(Setup { batch_bytes, ..Setup::new(with_latency(Duration::from_micros(100)), 1) });
        machine.set_profile(with_latency(ms(1)));
        let load = machine.offer(batches_per_second * batch_bytes as f64, MANY);
        let sample = machine.sample_for(&load, ms(500));
        let writes = machine.total(|stats| stats.journal.commit_groups.get());
        let median = sample.percentile(50).div_duration_f64(ms(1));
        println!("{batch_bytes} bytes: p50 {median:.2} ms, {writes} writes");
        (median, writes)
    };
    let (median, writes) = measure(1_000, 5_000.0);
    assert!(median <= 1.32 && writes <= 1_100);
    let (median, _) = measure(BATCH_BYTES, 1_000.0);
    assert!(median <= 1.15);
}

#[test]
fn small_writes_keep_the_queue_short_at_an_iops_limit() {
    let machine = Machine::start(Setup { batch_bytes: 1_000, ..Setup::new(DiskProfile::CLOUD, 6) });
    let load = machine.offer(6e6, MANY);
    let median = machine.sample_for(&load, ms(1_000)).percentile(50);
    println!("p50 {median:?}");
    assert!(median <= Duration::from_micros(5_200));
}

#[test]
fn late_drains_keep_up_with_producers_that_saturate_the_disk() {
    let setup = Setup { journal_bypass: BypassPolicy::Off, live_partitions: 6, ..Setup::new(NARROW_DISK, 1) };
    let machine = Machine::start(setup);
    let load = machine.saturate(20);
    machine.sample_for(&load, ms(10_000));
    let p99 = machine.sample_for(&load, ms(10_000)).percentile(99);
    println!("p99 {p99:?}");
    assert!(p99 <= ms(700));
}

#[test]
fn a_trial_passes_although_the_drains_have_fallen_behind() {
    let machine = Machine::start(Setup { live_partitions: 8, ..Setup::new(NARROW_DISK, 1) });
    let load = machine.saturate(80);
    machine.sample_for(&load, ms(4_000));
    let share = machine.sample_for(&load, ms(6_000)).bytes_per_second() / NARROW_DISK.bytes_per_second as f64;
    println!("share {share:.2}");
    assert!(share >= 0.85);
}

/// The journal would need slightly more than the bandwidth. In the bypass, the logs have little data waiting.
#[test]
fn a_steady_load_that_needs_the_bypass_stays_in_it() {
    let machine = Machine::start(Setup { live_partitions: 4, batch_bytes: 16_000, ..Setup::new(NARROW_DISK, 1) });
    let load = machine.offer(0.55 * NARROW_DISK.bytes_per_second as f64, MANY);
    machine.sample_for(&load, ms(8_000));
    let p99 = machine.sample_for(&load, ms(16_000)).percentile(99);
    println!("p99 {p99:?}");
    assert!(p99 <= ms(50));
}

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    Stall,
    LowBandwidth,
    Burst,
    CpuShortage,
}

fn disturb(machine: &Machine, load: &Load, disturbance: Disturbance) {
    let world = &machine.broker.world;
    let node = machine.broker.node;
    match disturbance {
        Disturbance::Stall => {
            world.hang_disks(node, ms(1_500));
            world.run_for(ms(1_500));
        }
        Disturbance::LowBandwidth => {
            machine.set_profile(DiskProfile { bytes_per_second: SLOW_DISK.bytes_per_second / 5, ..SLOW_DISK });
            world.run_for(ms(8_000));
            machine.set_profile(SLOW_DISK);
        }
        Disturbance::Burst => {
            let burst = machine.saturate(100);
            assert!(world.run_until(ms(15_000), || machine.bypassed_bytes() > 0), "the burst must bypass the journal");
            machine.sample_for(&burst, ms(4_000));
        }
        Disturbance::CpuShortage => {
            for _ in 0..50 {
                world.pause(node, ms(60));
                world.run_for(ms(70));
            }
        }
    }
    // The backlog is gone when the latency is low again.
    let is_slow = |sample: Sample| sample.bytes_per_second() == 0.0 || sample.percentile(50) > ms(200);
    while is_slow(machine.sample_for(load, ms(500))) {}
}

/// The mechanisms are the bypass, the window of the I/O scheduler, the pacing of commit groups and the urgency of
/// drains. Each shows in the bypassed bytes, the latency or the reader's share.
#[test]
#[ignore = "long"]
fn every_mechanism_recovers_from_a_disturbance() {
    for disturbance in [Disturbance::Stall, Disturbance::LowBandwidth, Disturbance::Burst, Disturbance::CpuShortage] {
        println!("{disturbance:?}");
        let setup = Setup { backlog_batches: 1_000, live_partitions: 2, ..Setup::new(SLOW_DISK, 2) };
        let machine = Machine::start(setup);
        let load = machine.offer(0.15 * SLOW_DISK.bytes_per_second as f64, MANY);
        machine.sample_for(&load, ms(3_000));
        let usual = machine.sample_for(&load, ms(3_000)).percentile(50);
        disturb(&machine, &load, disturbance);
        assert_recovers(&machine, &load, ms(10_000), usual);
        machine.read_backlog();
        let (sample, share, max_in_flight) = sample_beside_reader(&machine, &load, ms(3_000));
        assert!(sample.percentile(50) <= 4 * usual && share >= 0.5 && max_in_flight <= 768 << 10);
    }
}
