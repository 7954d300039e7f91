//! Flips a bit in any file of one replica, or removes a segment. Clients must not notice, and the segment must be
//! repaired.

use std::path::Path;

use engine_runtime::io::sim::{CrashKind, Faults, World};
use testkit::CapturedLog;
use testkit::TestRng;
use wire::protocol::messages::ProduceRequest;

use super::known::Topic;
use super::load::{self, Clients};
use super::nemesis::Nemesis;
use super::scenarios::with_three_idle;
use super::scripted::{BROKER_RESOURCE, ScenarioClient, TOPIC_RESOURCE};
use super::{MIN_ACKNOWLEDGED, addresses, broker_options, cluster_of, ms, outcome, sweep};
use crate::cluster::{Broker, Cluster};
use crate::seed::Outcome;

/// Number of corruptions injected per seed, one at a time.
const CASES: usize = 10;

/// Runs one seed. In odd seeds only readers detect the corruption; in even seeds the scrub must.
pub(crate) fn run_corruption(seed: u64) -> Outcome {
    let (mut rng, scrubs) = (TestRng::new(seed, 0), seed.is_multiple_of(2));
    let mut layouts: Vec<_> = (0..3).map(|_| broker_options(&mut rng)).collect();
    for options in &mut layouts {
        options.settings.insert("log.scrub.interval.ms".to_owned(), if scrubs { "3000" } else { "-1" }.to_owned());
    }
    let cluster = cluster_of(World::new(seed, Faults::none()), layouts);
    cluster.form_cluster(3);
    let clients = Clients::new(seed, addresses(&cluster), &[Topic::Kept], (3, 3), &mut rng);
    let mut nemesis = Nemesis::new(&cluster, &clients, TestRng::new(seed, 1));
    nemesis.begin();
    for _ in 0..CASES {
        let wanted = clients.known.borrow().acknowledged + MIN_ACKNOWLEDGED / 2;
        assert!(
            cluster.world.run_until(ms(60_000), || clients.known.borrow().acknowledged >= wanted),
            "{}",
            nemesis.describe_state()
        );
        let broker = rng.pick(cluster.brokers());
        // After a clean stop all data is in segments; after a crash recovery needs the journal.
        if rng.one_in(3) {
            cluster.world.crash(broker.broker, CrashKind::Kill);
        } else {
            cluster.world.stop(broker.broker);
            assert!(cluster.world.run_until(ms(30_000), || !broker.is_running()), "the broker did not stop");
        }
        let segments_only = rng.one_in(2);
        let mut files = cluster.world.files(broker.broker);
        files.retain(|(path, bytes)| *bytes > 0 && (is_segment(path) || !segments_only));
        let Some((path, _)) = (!files.is_empty()).then(|| rng.pick(&files)) else {
            nemesis.start_all();
            continue;
        };
        let before = cluster.world.file_content(broker.broker, path).expect("the file exists");
        let (description, is_done) = match is_segment(path) {
            true if rng.one_in(8) => ("lost segments", cluster.world.lose_file(broker.broker, path).is_ok()),
            true => ("bit flips in segments", cluster.world.flip_bit(broker.broker, path).is_some()),
            false => ("bit flips in other files", cluster.world.flip_bit(broker.broker, path).is_some()),
        };
        *nemesis.tally.entry(description).or_default() += u64::from(is_done);
        (nemesis.crashes, nemesis.faults) = (nemesis.crashes + 1, nemesis.faults + 1);
        nemesis.start_all();
        cluster.world.run_for(ms(if scrubs { 8_000 } else { 500 }));
        if !scrubs {
            read_all_of(&cluster, &clients, broker);
        }
        let is_repaired = || {
            let now = cluster.world.file_content(broker.broker, path).filter(|_| is_segment(path));
            now.is_none_or(|now| has_same_batches(&before, &now))
        };
        if !is_repaired() {
            // Batches that were replayed or replicated again are read from memory until the drain overwrites the
            // corrupt bytes, and truncated bytes remain until a checkpoint. A restart completes both.
            cluster.world.stop(broker.broker);
            assert!(cluster.world.run_until(ms(30_000), || !broker.is_running()), "the broker did not stop");
            nemesis.start_all();
            cluster.world.run_for(ms(2_000));
            assert!(is_repaired(), "{} of broker {} is not repaired", path.display(), broker.node_id);
        }
    }
    nemesis.quiesce();
    sweep(&cluster, &clients);
    outcome(&cluster, &clients, nemesis)
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log") && path.to_string_lossy().contains(Topic::Kept.name())
}

fn read_all_of(cluster: &Cluster, clients: &std::rc::Rc<Clients>, broker: &Broker) {
    let (clients, replica) = (clients.clone(), broker.node_id);
    cluster.world.block_on(cluster.clients, move |io| load::read_replica(clients, io, replica));
}

/// Returns true if no batch differs from `before` by exactly one bit. Larger differences are allowed, because an
/// uncommitted batch may have been truncated and overwritten.
fn has_same_batches(before: &[u8], now: &[u8]) -> bool {
    let mut position = 0;
    wire::record::batches(before).map_while(Result::ok).all(|batch| {
        let range = position..position + batch.total_size();
        position = range.end;
        let bits = |now: &[u8]| before[range.clone()].iter().zip(now).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>();
        now.get(range.clone()).is_none_or(|now| bits(now) != 1)
    })
}

#[test]
#[ignore = "long"]
fn corruption_is_repaired_without_the_index() {
    [Detector::Scrub, Detector::Reader, Detector::ReaderOfOpenSegment].into_iter().for_each(repair_holes);
}

/// Truncation rebuilds producer state from the earlier batches. Skipping a corrupt range would permanently lose
/// transaction markers.
#[test]
fn truncation_first_repairs_earlier_corruption() {
    with_three_idle(1, Topic::Kept, |cluster, clients, nemesis| {
        let (client, brokers) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) }, cluster.brokers());
        let (old, new) = (&brokers[1], &brokers[2]);
        let mut values = 0..;
        let mut write = |batches| {
            (0..batches)
                .for_each(|_| client.produce(values.by_ref().take(300).map(|value| (0, Some(value))).collect()));
        };
        client.set_config(BROKER_RESOURCE, "", "log.scrub.interval.ms", "-1");
        client.set_config(TOPIC_RESOURCE, "kept", "segment.ms", "1000000");
        client.set_config(TOPIC_RESOURCE, "kept", "segment.bytes", "100000000");
        client.set_config(TOPIC_RESOURCE, "kept", "min.insync.replicas", "2");
        client.move_to(&[2, 3], 2);
        write(10);
        client.kill(new);
        cluster.world.run_for(ms(5_000));
        client.retry(async |_, router, partition_id| {
            let request =
                load::produce_request(partition_id, load::batch_of(&router.io, &[(0, None)], (-1, -1, -1), false));
            router.request(2, ProduceRequest { acks: 1, ..request }, 11).await.map(drop)
        });
        // The partition now waits for its leader. An unclean election takes the ELR member, and is recorded as clean.
        client.set_config(TOPIC_RESOURCE, "kept", "unclean.leader.election.enable", "true");
        cluster.world.stop(old.broker);
        assert!(cluster.world.run_until(ms(30_000), || !old.is_running()), "the broker did not stop");
        let (path, _) = cluster
            .world
            .files(old.broker)
            .into_iter()
            .find(|(path, bytes)| is_segment(path) && *bytes > 0)
            .expect("the broker has a segment");
        let content = || cluster.world.file_content(old.broker, &path).expect("the segment exists");
        let (before, mut flipped) = (content(), content());
        flipped[1_000] ^= 1;
        cluster.world.put_file(old.broker, &path, &flipped);
        new.start(2, false);
        cluster.world.run_for(ms(10_000));
        nemesis.start_all();
        client.move_to(&[3, 2], 2);
        assert_eq!(content()[..2_000], before[..2_000], "the truncation repaired the range, which nothing else read");
        client.set_config(TOPIC_RESOURCE, "kept", "min.insync.replicas", "1");
        client.move_to(&[1, 2, 3], 3);
    });
}

#[test]
#[ignore = "long"]
fn repair_waits_for_a_stopped_replica_and_logs_one_summary() {
    check_repair_log(false);
}

#[test]
#[ignore = "long"]
fn repair_is_called_impossible_only_after_all_replicas_answered() {
    check_repair_log(true);
}

/// Starts a broker with several corrupt ranges while the only other replica is down, and then starts that replica.
fn check_repair_log(are_both_corrupt: bool) {
    with_three_idle(1, Topic::Kept, |cluster, clients, nemesis| {
        let client = ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) };
        let (world, first, second) = (&cluster.world, &cluster.brokers()[1], &cluster.brokers()[2]);
        let stop_both = || {
            for broker in [second, first] {
                world.stop(broker.broker);
                assert!(world.run_until(ms(60_000), || !broker.is_running()), "the broker did not stop");
            }
        };
        let flip_bits = |broker: &Broker| {
            let segments = world.files(broker.broker).into_iter().filter(|(path, _)| is_segment(path));
            let (path, _) = segments.max_by_key(|(_, bytes)| *bytes).expect("the broker has a segment");
            let mut bytes = world.file_content(broker.broker, &path).expect("the segment exists");
            [1_000, 100_000, 200_000].into_iter().for_each(|at| bytes[at] ^= 1);
            world.put_file(broker.broker, &path, &bytes);
        };
        client.set_config(TOPIC_RESOURCE, "kept", "segment.ms", "1000000");
        client.set_config(TOPIC_RESOURCE, "kept", "segment.bytes", "100000000");
        client.move_to(&[2, 3], 2);
        let mut values = 0..;
        (0..20).for_each(|_| client.produce(values.by_ref().take(300).map(|value| (0, Some(value))).collect()));
        stop_both();
        flip_bits(first);
        if are_both_corrupt {
            flip_bits(second);
        }

        let log = CapturedLog::start();
        first.start(2, false);
        world.run_for(ms(20_000));
        log.assert_lines(1, &["waits for replicas", "partition=kept-0"]);
        log.assert_lines(1, &["found corrupt records", "partition=kept-0"]);
        log.assert_lines(0, &["cannot be repaired"]);
        nemesis.start_all();
        world.run_for(ms(30_000));
        let (repaired, impossible) = if are_both_corrupt { (0, 2) } else { (1, 0) };
        log.assert_lines(repaired, &["repaired corrupt records", "partition=kept-0"]);
        log.assert_lines(impossible, &["cannot be repaired", "partition=kept-0"]);
        let counted: i64 = first.stats().iter().map(|core| core.housekeeping.corrupt_ranges.get()).sum();
        assert_eq!(counted > 0, are_both_corrupt, "corelog_corrupt_ranges is {counted}");

        if are_both_corrupt {
            // Undo the corruption, because the scenario ends by reading every replica.
            stop_both();
            [first, second].into_iter().for_each(flip_bits);
            nemesis.start_all();
        }
        client.move_to(&[1, 2, 3], 3);
    });
}

#[derive(Clone, Copy, PartialEq)]
enum Detector {
    Scrub,
    Reader,
    /// A reader, while the broker has the segment's checksum ranges in memory.
    ReaderOfOpenSegment,
}

/// Checks repair without an index, for the active segment and for a sealed segment larger than one repair response.
fn repair_holes(detector: Detector) {
    with_three_idle(1, Topic::Kept, |cluster, clients, nemesis| {
        let (client, broker) =
            (ScenarioClient { cluster, clients, partition_id: (Topic::Kept, 0) }, &cluster.brokers()[1]);
        let mut values = 0..;
        let mut write = |batches| {
            (0..batches)
                .for_each(|_| client.produce(values.by_ref().take(300).map(|value| (0, Some(value))).collect()));
        };
        let stop = || {
            cluster.world.stop(broker.broker);
            assert!(cluster.world.run_until(ms(30_000), || !broker.is_running()), "the broker did not stop");
        };
        client.set_config(TOPIC_RESOURCE, "kept", "segment.ms", "1000000");
        client.set_config(TOPIC_RESOURCE, "kept", "segment.bytes", "1500000");
        if detector != Detector::Scrub {
            client.set_config(BROKER_RESOURCE, "", "log.scrub.interval.ms", "-1");
        }
        write(60);
        stop();
        let mut segments = cluster.world.files(broker.broker);
        segments.retain(|(path, bytes)| is_segment(path) && *bytes > 0);
        assert_eq!(segments.len(), 2);
        let content = |path: &Path| cluster.world.file_content(broker.broker, path).expect("the segment exists");
        let before: Vec<_> = segments.iter().map(|(path, _)| content(path)).collect();
        for ((path, _), mut bytes) in segments.iter().zip(before.clone()) {
            let late = bytes.len() - 100_000;
            [1_000, 100_000, late].into_iter().for_each(|at| bytes[at] ^= 1);
            cluster.world.put_file(broker.broker, path, &bytes);
            cluster.world.lose_file(broker.broker, &path.with_extension("index")).expect("the segment has an index");
        }
        // Have the active segment's index written with the gap before any reader reaches it.
        nemesis.start_all();
        client.move_to(&[1, 2, 3], 3);
        client.set_config(TOPIC_RESOURCE, "kept", "segment.bytes", "100000000");
        write(3);
        for _ in 0..2 {
            stop();
            nemesis.start_all();
            client.move_to(&[1, 2, 3], 3);
            match detector {
                // More than the journal holds.
                Detector::ReaderOfOpenSegment => write(100),
                _ => cluster.world.run_for(ms(20_000)),
            }
            if detector != Detector::Scrub {
                read_all_of(cluster, clients, broker);
            }
            for ((path, _), before) in segments.iter().zip(&before) {
                assert!(has_same_batches(before, &content(path)), "{} is not repaired", path.display());
            }
        }
    });
}
