//! Applies every kind of corruption to every kind of file, and checks that no wrong data is served and every loss is
//! reported.
//!
//! A node writes partitions with transactions and several segments, then stops cleanly or is killed. One file at a time
//! is corrupted in one place, and the node restarts. Every batch served must match the one written at that offset.
//! Reading a lost batch must return CORRUPT_MESSAGE. Corruption of one partition's file must not affect other
//! partitions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use engine::inspect;
use engine::io::Io;
use engine::io::sim::{CrashKind, NodeId, World};
use engine::metadata::Settings;
use engine::node::NodeConfig;
use engine::protocol::ErrorCode;
use engine::record::{BatchBuilder, batches};
use engine::shard::message::Read;
use engine::stats::HousekeepingStats;

use crate::broker::Broker;
use crate::chance::Chance;
use crate::test_node::TestNode;
use crate::written::{Left, PARTITIONS, compacted, config, files, left, look, with_news};

const PAGE: usize = 4096;
/// Maximum number of bytes covered by one checksum in an index.
const RUN: usize = 64 << 10;
/// Size of a large record in bytes, chosen so that a segment has several checksum ranges.
const LARGE: usize = 30_000;

/// A way to corrupt a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    FlippedBit,
    ZeroedPage,
    Shortened,
    DoubledPage,
    StalePage,
    Missing,
    Unreadable,
}

const DAMAGES: [Damage; 7] = [
    Damage::FlippedBit,
    Damage::ZeroedPage,
    Damage::Shortened,
    Damage::DoubledPage,
    Damage::StalePage,
    Damage::Missing,
    Damage::Unreadable,
];

const OF_SEGMENTS: [&str; 4] = ["log", "index", "txnindex", "producers"];

impl Left {
    /// Classifies a file. Files of unsealed segments are recognized by their page-aligned length.
    fn kind(&self, path: &Path) -> String {
        let is_open = self.files[path].len().is_multiple_of(PAGE);
        match kind(path) {
            kind if is_open && OF_SEGMENTS.contains(&kind.as_str()) => format!("{kind}, open"),
            // Most journal files are unused, so treat the used ones as their own kind.
            kind if kind == "journal" && self.older.get(path) != self.files.get(path) => format!("{kind}, used"),
            kind => kind,
        }
    }
}

/// Classifies a file by its path.
fn kind(path: &Path) -> String {
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    let above = path.parent().and_then(Path::file_name).map(|name| name.to_string_lossy().into_owned());
    match above.as_deref() {
        Some(above) if above.starts_with("t-") => {
            name.rsplit_once('.').map_or(name.clone(), |(_, rest)| rest.to_owned())
        }
        Some("@metadata") => format!("@metadata/{}", name.split('-').next().unwrap_or_default()),
        Some(above) if above.parse::<usize>().is_ok() => {
            let is_numbered = name.ends_with(".journal");
            if is_numbered { "journal".to_owned() } else { name.split('-').next().unwrap_or_default().to_owned() }
        }
        _ => name,
    }
}

/// Corrupts a file before the node starts. Returns false if the file is unchanged.
fn harm(world: &World, node: NodeId, left: &Left, path: &Path, damage: Damage, chance: &mut Chance) -> bool {
    let content = &left.files[path];
    let mut harmed = content.clone();
    let pages = content.len().div_ceil(PAGE).max(1) as u64;
    let page = |number: u64| {
        let start = (number as usize * PAGE).min(content.len());
        start..(start + PAGE).min(content.len())
    };
    let hit = page(chance.below(pages));
    match damage {
        Damage::Missing => {
            world.lose_file(node, path).expect("the file exists");
            return true;
        }
        Damage::Unreadable => {
            return !content.is_empty() && world.make_unreadable(node, path, hit.start as u64..hit.end as u64, false);
        }
        Damage::FlippedBit if content.is_empty() => return false,
        Damage::FlippedBit => harmed[chance.below(content.len() as u64) as usize] ^= 1 << chance.below(8),
        Damage::ZeroedPage => harmed[hit].fill(0),
        Damage::Shortened => harmed.truncate(chance.below(content.len() as u64 + 1) as usize),
        Damage::DoubledPage => {
            let other = content[page(chance.below(pages))].to_vec();
            let len = hit.len().min(other.len());
            harmed[hit.start..hit.start + len].copy_from_slice(&other[..len]);
        }
        Damage::StalePage => {
            let older = left.older.get(path).and_then(|older| older.get(hit.clone()));
            let Some(older) = older else { return false };
            harmed[hit].copy_from_slice(older);
        }
    }
    world.put_file(node, path, &harmed);
    harmed != *content
}

/// The effect of one corruption.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
enum Outcome {
    /// All records are served and verification finds nothing: only unused bytes were affected.
    Unseen,
    /// Verification detects the corruption, and all records are still served.
    Whole,
    Lost,
    Refused,
}

/// Corrupts a file, starts the node and reads everything. Returns `None` if the file was unchanged.
fn sweep_one(left: &Left, path: &Path, damage: Damage, seed: u64) -> Option<Outcome> {
    let (world, node) = left.on_disk(seed);
    harm(&world, node, left, path, damage, &mut Chance::new(seed)).then(|| judge(left, world, node, path, damage))
}

/// Starts a node with one corrupt file and validates every partition.
fn judge(left: &Left, world: Rc<World>, node: NodeId, path: &Path, damage: Damage) -> Outcome {
    let findings = world.block_on(node, verify);
    world.crash(node, CrashKind::Kill);
    let started = TestNode::start(&world, node, config(), |_| async {});
    if !world.run_until(Duration::from_secs(20), || started.core().is_some()) {
        return Outcome::Refused;
    }
    let broker = Broker { world, node, core: started.core().expect("the node is ready") };
    let mut outcome = if findings > 0 { Outcome::Whole } else { Outcome::Unseen };
    for (partition, known) in left.partitions.iter().enumerate() {
        let partition = partition as i32;
        let seen = broker.block_on(|core| look(core, partition, known.clone()));
        for (base_offset, crc) in &seen.batches {
            let sent = known.batches.get(base_offset).map(|batch| batch.0);
            assert!(sent.is_none_or(|sent| sent == *crc), "partition {partition}, offset {base_offset}: the batch differs from the one produced");
        }
        for (offset, value) in &seen.committed {
            assert_eq!(known.committed.get(offset), Some(value), "partition {partition}, offset {offset}: an uncommitted value was served");
        }
        assert!(
            !seen.ends_early || append(&broker, partition) == ErrorCode::KafkaStorageError,
            "partition {partition} reuses lost offsets"
        );
        let is_lost = |offset: &i64| seen.lost.contains(offset);
        assert!(known.batches.keys().all(|offset| seen.batches.contains_key(offset) || is_lost(offset)));
        let is_own = path.parent().is_some_and(|dir| dir.ends_with(format!("t-{partition}")));
        let is_of_partition =
            path.parent().and_then(Path::file_name).is_some_and(|dir| dir.to_string_lossy().starts_with("t-"));
        let is_whole = seen.lost.is_empty() && seen.committed == known.committed;
        assert!(is_whole || is_own || !is_of_partition, "partition {partition} lost data through another partition's file");
        let lost_bytes: usize =
            seen.lost.iter().filter_map(|offset| known.committed.get(offset)).map(String::len).sum();
        let is_of_page = is_own && !matches!(damage, Damage::Shortened | Damage::Missing);
        assert!(!is_of_page || lost_bytes <= 2 * RUN, "one corrupt page lost {lost_bytes} bytes, more than two checksum ranges");
        if !is_whole {
            outcome = Outcome::Lost;
        }
    }
    assert!(outcome != Outcome::Lost || findings > 0, "verification must report data loss");
    outcome
}

/// Appends a record that is drained at once.
fn append(broker: &Broker, partition: i32) -> ErrorCode {
    let mut batch = BatchBuilder::new();
    batch.append(0, Some(b"new"), Some(&[1; 600_000]), &[]);
    broker.append_one(broker.id(partition), &batch)
}

/// Returns the number of problems that `corelog log verify` finds, or 1 if it fails.
async fn verify(io: Io) -> u64 {
    let found = inspect::verify(&io, &["/data".into()], false, &mut |_, _| {}, &mut |_| {}).await;
    found.unwrap_or(1)
}

/// Applies each corruption to each kind of file at `samples` random positions. Returns outcome counts by file kind and
/// corruption.
fn sweep(left: &Left, is_clean: bool, places: u64) -> BTreeMap<(String, Damage), BTreeMap<Outcome, u64>> {
    let mut by_kind: BTreeMap<String, Vec<&Path>> = BTreeMap::new();
    left.files.keys().for_each(|path| by_kind.entry(left.kind(path)).or_default().push(path));
    let mut outcomes: BTreeMap<_, BTreeMap<Outcome, u64>> = BTreeMap::new();
    for (kind, paths) in by_kind {
        for damage in DAMAGES {
            for place in 0..places {
                let seed = place * 7 + damage as u64;
                let path = paths[Chance::new(seed ^ 0x5555).below(paths.len() as u64) as usize];
                let swept = std::panic::catch_unwind(|| sweep_one(left, path, damage, seed));
                let Ok(outcome) = swept else { panic!("{} {damage:?}, seed {seed}, clean {is_clean}", path.display()) };
                let Some(outcome) = outcome else { continue };
                *outcomes.entry((kind.clone(), damage)).or_default().entry(outcome).or_default() += 1;
            }
        }
    }
    outcomes
}

fn places() -> u64 {
    std::env::var("PLACES").ok().and_then(|places| places.parse().ok()).unwrap_or(3)
}

fn check(left: &Left, is_clean: bool) {
    let outcomes = sweep(left, is_clean, places());
    for ((kind, damage), counts) in &outcomes {
        println!("clean {is_clean:<5} {kind:<24} {damage:<12?} {counts:?}");
        assert!(
            !counts.contains_key(&Outcome::Refused),
            "{kind} {damage:?}: one corrupt file must not prevent startup"
        );
        let holds_records = kind.starts_with("log") || (!is_clean && kind.starts_with("journal"));
        assert!(holds_records || !counts.contains_key(&Outcome::Lost), "{kind} {damage:?}: records were lost although another copy existed");
        // Every byte of a sealed segment belongs to a batch.
        let is_certain = is_clean && kind == "log" && matches!(damage, Damage::FlippedBit | Damage::Missing);
        assert!(!is_certain || !counts.contains_key(&Outcome::Whole), "{kind} {damage:?}: reads did not detect the corruption");
        let is_all_needed = is_clean && OF_SEGMENTS.contains(&kind.as_str());
        let says_whose = ["@lock", "meta.properties", "metadata"].contains(&kind.as_str());
        let is_all_needed = is_all_needed || says_whose && matches!(damage, Damage::ZeroedPage | Damage::Missing);
        assert!(!is_all_needed || !counts.contains_key(&Outcome::Unseen), "{kind} {damage:?}: verification did not detect the corruption");
    }
}

#[test]
fn a_clean_stop_leaves_segments_that_end_with_their_last_batch() {
    let left = left(1, true, LARGE);
    let segments: Vec<_> = left.files.iter().filter(|(path, _)| kind(path) == "log").collect();
    assert!(segments.len() > 2 * PARTITIONS as usize, "each partition must have several segments");
    for (path, content) in segments {
        let whole: usize = batches(content).map(|batch| batch.expect("a segment holds only complete batches").total_size()).sum();
        assert_eq!(whole, content.len(), "{}", path.display());
    }
    let (world, node) = left.on_disk(1);
    assert_eq!(world.block_on(node, verify), 0);
}

#[test]
fn after_a_clean_stop_damage_is_told_and_costs_no_more_than_it_has_hit() {
    check(&left(1, true, LARGE), true);
}

#[test]
fn after_a_compaction_damage_is_told_and_costs_no_more_than_it_has_hit() {
    check(&compacted(left(1, true, LARGE)), true);
}

#[test]
fn after_a_kill_damage_is_told_and_costs_no_more_than_it_has_hit() {
    check(&with_news(left(1, false, LARGE), 12), false);
}

/// No file follows the newest journal file, so its loss could be mistaken for a torn write.
#[test]
fn no_file_of_a_journal_is_lost_or_shortened_in_silence() {
    let mut lost = 0;
    // Vary whether the journal ends in its first file or a later one.
    for batches in [3, 9, 15] {
        let left = with_news(left(1, false, 300), batches);
        for (path, content) in left.files.iter().filter(|(path, _)| kind(path) == "journal") {
            for len in [None, Some(0), Some(70), Some(2 * PAGE), Some(3 * PAGE), Some(content.len() / 2 + 100)] {
                let (world, node) = left.on_disk(1);
                let (damage, harmed) = match len {
                    None => (Damage::Missing, world.lose_file(node, path)),
                    Some(len) => (Damage::Shortened, world.shorten_file(node, path, len as u64)),
                };
                harmed.expect("the file exists");
                println!("{} has {len:?} bytes", path.display());
                let outcome = judge(&left, world, node, path, damage);
                assert_ne!(outcome, Outcome::Refused);
                lost += usize::from(outcome == Outcome::Lost);
            }
        }
    }
    assert!(lost >= 12, "only {lost} cases lost the only copy of a record");
}

#[test]
fn a_journal_without_its_checkpoint_refuses_the_start_and_costs_no_segment() {
    for is_clean in [true, false] {
        let mut left = left(1, is_clean, LARGE);
        left.files.retain(|path, _| !path.to_string_lossy().starts_with("/data/@journal/1/checkpoint"));
        let (world, node) = left.on_disk(1);
        assert!(world.block_on(node, verify) > 0);
        world.crash(node, CrashKind::Kill);
        let refused = TestNode::start(&world, node, config(), |_| async {});
        assert!(!world.run_until(Duration::from_secs(20), || refused.core().is_some()));
        world.crash(node, CrashKind::Kill);
        for accept_loss in [true, false] {
            let broker = Broker::start(world.clone(), node, NodeConfig { accept_loss, ..config() }, PARTITIONS, &[]);
            (0..PARTITIONS).for_each(|partition| assert_eq!(append(&broker, partition), ErrorCode::None));
            world.run_for(Duration::from_secs(5));
            broker.stop();
        }
        let now = files(&world, node);
        for (path, content) in left.files.iter().filter(|(path, _)| left.kind(path) == "log") {
            assert!(
                now.get(path).is_some_and(|now| now.starts_with(content)),
                "{} must be kept for manual recovery",
                path.display()
            );
        }
    }
}

/// Returns `files` with the directories of partitions 1 and 2 swapped.
fn swapped(files: &BTreeMap<PathBuf, Vec<u8>>) -> BTreeMap<PathBuf, Vec<u8>> {
    let swap = |path: &PathBuf| match path.parent().and_then(Path::to_str) {
        Some("/data/t-1") => Path::new("/data/t-2").join(path.file_name().expect("a name")),
        Some("/data/t-2") => Path::new("/data/t-1").join(path.file_name().expect("a name")),
        _ => path.clone(),
    };
    files.iter().map(|(path, content)| (swap(path), content.clone())).collect()
}

#[test]
fn swapped_directories_are_neither_read_nor_changed_and_serve_again_when_they_are_back() {
    let mut left = left(1, true, LARGE);
    left.files = swapped(&left.files);
    let of_both = |mut files: BTreeMap<PathBuf, Vec<u8>>| {
        files.retain(|path, _| path.starts_with("/data/t-1") || path.starts_with("/data/t-2"));
        files
    };
    let soon = ["log.cleaner.backoff.ms", "log.retention.check.interval.ms", "log.scrub.interval.ms"];
    let settings = Settings::new(1, soon.map(|name| (name.to_owned(), "100".into())).into()).expect("valid settings");
    let start = |left: &Left| {
        let (world, node) = left.on_disk(1);
        Broker::start(world, node, NodeConfig { settings: settings.clone(), ..config() }, PARTITIONS, &[])
    };
    let seen = |broker: &Broker, partition: i32| {
        broker.block_on(|core| look(core, partition, left.partitions[partition as usize].clone()))
    };
    let broker = start(&left);
    assert!(seen(&broker, 0).lost.is_empty());
    for partition in [1, 2] {
        let parts = vec![broker.from(partition, 0)];
        let read = broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, first_whole: true, parts });
        assert_eq!(read[0].error, ErrorCode::KafkaStorageError, "partition {partition} must not serve another partition's records");
        // Appends accepted before the swap is detected stay in the journal.
        append(&broker, partition);
    }
    broker.world.run_for(Duration::from_secs(10));
    assert_eq!([0, 1, 2].map(|partition| append(&broker, partition) == ErrorCode::None), [true, false, false]);
    let (world, node) = (broker.world.clone(), broker.node);
    world.crash(node, CrashKind::Kill);
    assert!(of_both(files(&world, node)) == of_both(left.files.clone()), "the swapped directories must be unchanged");
    assert!(world.block_on(node, verify) >= 2);

    let back = Left { files: swapped(&files(&world, node)), older: BTreeMap::new(), partitions: Vec::new() };
    let (world, node) = back.on_disk(1);
    let broker = Broker::start(world, node, config(), PARTITIONS, &[]);
    for partition in [1, 2] {
        assert!(seen(&broker, partition).committed == left.partitions[partition as usize].committed);
        assert_eq!(append(&broker, partition), ErrorCode::None);
    }

    let broker = start(&left);
    broker.delete_topic();
    broker.world.run_for(Duration::from_secs(10));
    assert!(of_both(files(&broker.world, broker.node)) == of_both(left.files.clone()), "topic deletion must keep the swapped directories");
}

#[test]
fn records_at_rest_are_looked_through_and_damage_is_counted() {
    let left = left(1, true, LARGE);
    for damaged in 0..3 {
        let (world, node) = left.on_disk(damaged);
        let segments: Vec<_> = left.files.keys().filter(|path| left.kind(path) == "log").collect();
        for path in segments.iter().take(damaged as usize) {
            harm(&world, node, &left, path, Damage::FlippedBit, &mut Chance::new(damaged));
        }
        let settings = BTreeMap::from([("log.scrub.interval.ms".to_owned(), "2000".to_owned())]);
        let settings = Settings::new(1, settings).expect("valid settings");
        let started = TestNode::start(&world, node, NodeConfig { settings, ..config() }, |_| async {});
        started.ready(&world);
        world.run_for(Duration::from_secs(5));
        let sum = |of: fn(&HousekeepingStats) -> u64| -> u64 {
            started.cores().iter().map(|core| of(&core.io().stats().housekeeping)).sum()
        };
        assert_eq!(sum(|stats| stats.damaged_ranges.get() as u64), damaged);
        let at_rest: usize = segments.iter().map(|path| left.files[*path].len()).sum();
        assert!(sum(|stats| stats.scrubbed_bytes.get()) >= at_rest as u64, "the scrub must read all sealed segments");
        assert!(started.cores().iter().all(|core| core.io().stats().housekeeping.scrubbed_s.get() > 0));
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine::planted::Bug;
    crate::assert_found(&[
        (Bug::NextFileUnannounced, no_file_of_a_journal_is_lost_or_shortened_in_silence),
        (Bug::LostMarkerForgotten, no_file_of_a_journal_is_lost_or_shortened_in_silence),
        (Bug::ShortFileIsTornEnd, no_file_of_a_journal_is_lost_or_shortened_in_silence),
        (
            Bug::DirectoryTakenByName,
            swapped_directories_are_neither_read_nor_changed_and_serve_again_when_they_are_back,
        ),
    ]);
}
