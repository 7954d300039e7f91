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
use engine::node::NodeConfig;
use engine_metadata::Settings;
use engine_runtime::io::Io;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::stats::HousekeepingStats;
use engine_storage::shard::message::Read;
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, batches};

use crate::node::broker::Broker;
use crate::node::test_node::TestNode;
use crate::node::written::{
    DiskSnapshot, PARTITIONS, compacted, config, files, read_partition, with_undrained_batches, write_snapshot,
};
use crate::rng::Rng;

const PAGE: usize = 4096;
/// Maximum number of bytes covered by one checksum in an index.
const CHECKSUM_RANGE_BYTES: usize = 64 << 10;
/// Size of a large record in bytes, chosen so that a segment has several checksum ranges.
const LARGE: usize = 30_000;

/// A way to corrupt a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Corruption {
    FlippedBit,
    ZeroedPage,
    Shortened,
    DoubledPage,
    StalePage,
    Missing,
    Unreadable,
}

const CORRUPTIONS: [Corruption; 7] = [
    Corruption::FlippedBit,
    Corruption::ZeroedPage,
    Corruption::Shortened,
    Corruption::DoubledPage,
    Corruption::StalePage,
    Corruption::Missing,
    Corruption::Unreadable,
];

const SEGMENT_FILE_KINDS: [&str; 4] = ["log", "index", "txnindex", "producers"];

impl DiskSnapshot {
    /// Classifies a file. Files of unsealed segments are recognized by their page-aligned length.
    fn kind(&self, path: &Path) -> String {
        let is_open = self.files[path].len().is_multiple_of(PAGE);
        match kind(path) {
            kind if is_open && SEGMENT_FILE_KINDS.contains(&kind.as_str()) => format!("{kind}, open"),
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
fn corrupt(
    world: &World,
    node: NodeId,
    snapshot: &DiskSnapshot,
    path: &Path,
    corruption: Corruption,
    rng: &mut Rng,
) -> bool {
    let content = &snapshot.files[path];
    let mut corrupted = content.clone();
    let pages = content.len().div_ceil(PAGE).max(1) as u64;
    let page = |number: u64| {
        let start = (number as usize * PAGE).min(content.len());
        start..(start + PAGE).min(content.len())
    };
    let hit = page(rng.below(pages));
    match corruption {
        Corruption::Missing => {
            world.lose_file(node, path).expect("the file exists");
            return true;
        }
        Corruption::Unreadable => {
            return !content.is_empty() && world.make_unreadable(node, path, hit.start as u64..hit.end as u64, false);
        }
        Corruption::FlippedBit if content.is_empty() => return false,
        Corruption::FlippedBit => corrupted[rng.below(content.len() as u64) as usize] ^= 1 << rng.below(8),
        Corruption::ZeroedPage => corrupted[hit].fill(0),
        Corruption::Shortened => corrupted.truncate(rng.below(content.len() as u64 + 1) as usize),
        Corruption::DoubledPage => {
            let other = content[page(rng.below(pages))].to_vec();
            let len = hit.len().min(other.len());
            corrupted[hit.start..hit.start + len].copy_from_slice(&other[..len]);
        }
        Corruption::StalePage => {
            let older = snapshot.older.get(path).and_then(|older| older.get(hit.clone()));
            let Some(older) = older else { return false };
            corrupted[hit].copy_from_slice(older);
        }
    }
    world.put_file(node, path, &corrupted);
    corrupted != *content
}

/// The effect of one corruption.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
enum Outcome {
    /// All records are served and verification finds nothing: only unused bytes were affected.
    Undetected,
    /// Verification detects the corruption, and all records are still served.
    Recovered,
    Lost,
    StartupFailed,
}

/// Corrupts a file, starts the node and reads everything. Returns `None` if the file was unchanged.
fn sweep_one(snapshot: &DiskSnapshot, path: &Path, corruption: Corruption, seed: u64) -> Option<Outcome> {
    let (world, node) = snapshot.restore(seed);
    corrupt(&world, node, snapshot, path, corruption, &mut Rng::new(seed))
        .then(|| start_and_validate(snapshot, world, node, path, corruption))
}

/// Starts a node with one corrupt file and validates every partition.
fn start_and_validate(
    snapshot: &DiskSnapshot,
    world: Rc<World>,
    node: NodeId,
    path: &Path,
    corruption: Corruption,
) -> Outcome {
    let findings = world.block_on(node, verify);
    world.crash(node, CrashKind::Kill);
    let started = TestNode::start(&world, node, config(), |_| async {});
    if !world.run_until(Duration::from_secs(20), || started.core().is_some()) {
        return Outcome::StartupFailed;
    }
    let broker = Broker { world, node, core: started.core().expect("the node is ready") };
    let mut outcome = if findings > 0 { Outcome::Recovered } else { Outcome::Undetected };
    for (partition, known) in snapshot.partitions.iter().enumerate() {
        let partition = partition as i32;
        let seen = broker.block_on(|core| read_partition(core, partition, known.clone()));
        for (base_offset, crc) in &seen.batches {
            let sent = known.batches.get(base_offset).map(|batch| batch.0);
            assert!(
                sent.is_none_or(|sent| sent == *crc),
                "partition {partition}, offset {base_offset}: the batch differs from the one produced"
            );
        }
        for (offset, value) in &seen.committed {
            assert_eq!(
                known.committed.get(offset),
                Some(value),
                "partition {partition}, offset {offset}: an uncommitted value was served"
            );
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
        assert!(
            is_whole || is_own || !is_of_partition,
            "partition {partition} lost data through another partition's file"
        );
        let lost_bytes: usize =
            seen.lost.iter().filter_map(|offset| known.committed.get(offset)).map(String::len).sum();
        let is_of_page = is_own && !matches!(corruption, Corruption::Shortened | Corruption::Missing);
        assert!(
            !is_of_page || lost_bytes <= 2 * CHECKSUM_RANGE_BYTES,
            "one corrupt page lost {lost_bytes} bytes, more than two checksum ranges"
        );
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
fn sweep(
    snapshot: &DiskSnapshot,
    is_clean: bool,
    samples: u64,
) -> BTreeMap<(String, Corruption), BTreeMap<Outcome, u64>> {
    let mut by_kind: BTreeMap<String, Vec<&Path>> = BTreeMap::new();
    snapshot.files.keys().for_each(|path| by_kind.entry(snapshot.kind(path)).or_default().push(path));
    let mut outcomes: BTreeMap<_, BTreeMap<Outcome, u64>> = BTreeMap::new();
    for (kind, paths) in by_kind {
        for corruption in CORRUPTIONS {
            for sample in 0..samples {
                let seed = sample * 7 + corruption as u64;
                let path = paths[Rng::new(seed ^ 0x5555).below(paths.len() as u64) as usize];
                let swept = std::panic::catch_unwind(|| sweep_one(snapshot, path, corruption, seed));
                let Ok(outcome) = swept else {
                    panic!("{} {corruption:?}, seed {seed}, clean {is_clean}", path.display())
                };
                let Some(outcome) = outcome else { continue };
                *outcomes.entry((kind.clone(), corruption)).or_default().entry(outcome).or_default() += 1;
            }
        }
    }
    outcomes
}

fn samples() -> u64 {
    std::env::var("SAMPLES").ok().and_then(|samples| samples.parse().ok()).unwrap_or(3)
}

fn check(snapshot: &DiskSnapshot, is_clean: bool) {
    let outcomes = sweep(snapshot, is_clean, samples());
    for ((kind, corruption), counts) in &outcomes {
        println!("clean {is_clean:<5} {kind:<24} {corruption:<12?} {counts:?}");
        assert!(
            !counts.contains_key(&Outcome::StartupFailed),
            "{kind} {corruption:?}: one corrupt file must not prevent startup"
        );
        let holds_records = kind.starts_with("log") || (!is_clean && kind.starts_with("journal"));
        assert!(
            holds_records || !counts.contains_key(&Outcome::Lost),
            "{kind} {corruption:?}: records were lost although another copy existed"
        );
        // Every byte of a sealed segment belongs to a batch.
        let is_certain =
            is_clean && kind == "log" && matches!(corruption, Corruption::FlippedBit | Corruption::Missing);
        assert!(
            !is_certain || !counts.contains_key(&Outcome::Recovered),
            "{kind} {corruption:?}: reads did not detect the corruption"
        );
        let is_all_needed = is_clean && SEGMENT_FILE_KINDS.contains(&kind.as_str());
        let is_identity_file = ["@lock", "meta.properties", "metadata"].contains(&kind.as_str());
        let is_all_needed =
            is_all_needed || is_identity_file && matches!(corruption, Corruption::ZeroedPage | Corruption::Missing);
        assert!(
            !is_all_needed || !counts.contains_key(&Outcome::Undetected),
            "{kind} {corruption:?}: verification did not detect the corruption"
        );
    }
}

#[test]
fn a_clean_stop_leaves_segments_that_end_with_their_last_batch() {
    let snapshot = write_snapshot(1, true, LARGE);
    let segments: Vec<_> = snapshot.files.iter().filter(|(path, _)| kind(path) == "log").collect();
    assert!(segments.len() > 2 * PARTITIONS as usize, "each partition must have several segments");
    for (path, content) in segments {
        let whole: usize =
            batches(content).map(|batch| batch.expect("a segment holds only complete batches").total_size()).sum();
        assert_eq!(whole, content.len(), "{}", path.display());
    }
    let (world, node) = snapshot.restore(1);
    assert_eq!(world.block_on(node, verify), 0);
}

#[test]
#[ignore = "long"]
fn corruption_after_clean_stop_is_reported_and_contained() {
    check(&write_snapshot(1, true, LARGE), true);
}

#[test]
#[ignore = "long"]
fn corruption_after_compaction_is_reported_and_contained() {
    check(&compacted(write_snapshot(1, true, LARGE)), true);
}

#[test]
#[ignore = "long"]
fn corruption_after_kill_is_reported_and_contained() {
    check(&with_undrained_batches(write_snapshot(1, false, LARGE), 12), false);
}

/// No file follows the newest journal file, so its loss could be mistaken for a torn write.
#[test]
#[ignore = "long"]
fn lost_or_truncated_journal_file_is_reported() {
    let mut lost = 0;
    // Vary whether the journal ends in its first file or a later one.
    for batches in [3, 9, 15] {
        let snapshot = with_undrained_batches(write_snapshot(1, false, 300), batches);
        for (path, content) in snapshot.files.iter().filter(|(path, _)| kind(path) == "journal") {
            for len in [None, Some(0), Some(70), Some(2 * PAGE), Some(3 * PAGE), Some(content.len() / 2 + 100)] {
                let (world, node) = snapshot.restore(1);
                let (corruption, corrupted) = match len {
                    None => (Corruption::Missing, world.lose_file(node, path)),
                    Some(len) => (Corruption::Shortened, world.shorten_file(node, path, len as u64)),
                };
                corrupted.expect("the file exists");
                println!("{} has {len:?} bytes", path.display());
                let outcome = start_and_validate(&snapshot, world, node, path, corruption);
                assert_ne!(outcome, Outcome::StartupFailed);
                lost += usize::from(outcome == Outcome::Lost);
            }
        }
    }
    assert!(lost >= 12, "only {lost} cases lost the only copy of a record");
}

#[test]
fn missing_checkpoint_fails_startup_and_keeps_segments() {
    for is_clean in [true, false] {
        let mut snapshot = write_snapshot(1, is_clean, LARGE);
        snapshot.files.retain(|path, _| !path.to_string_lossy().starts_with("/data/@journal/1/checkpoint"));
        let (world, node) = snapshot.restore(1);
        assert!(world.block_on(node, verify) > 0);
        world.crash(node, CrashKind::Kill);
        let rejected = TestNode::start(&world, node, config(), |_| async {});
        assert!(!world.run_until(Duration::from_secs(20), || rejected.core().is_some()));
        world.crash(node, CrashKind::Kill);
        for accept_loss in [true, false] {
            let broker = Broker::start(world.clone(), node, NodeConfig { accept_loss, ..config() }, PARTITIONS, &[]);
            (0..PARTITIONS).for_each(|partition| assert_eq!(append(&broker, partition), ErrorCode::None));
            world.run_for(Duration::from_secs(5));
            broker.stop();
        }
        let now = files(&world, node);
        for (path, content) in snapshot.files.iter().filter(|(path, _)| snapshot.kind(path) == "log") {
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
fn swapped_directories_are_untouched_until_restored() {
    let mut snapshot = write_snapshot(1, true, LARGE);
    snapshot.files = swapped(&snapshot.files);
    let of_both = |mut files: BTreeMap<PathBuf, Vec<u8>>| {
        files.retain(|path, _| path.starts_with("/data/t-1") || path.starts_with("/data/t-2"));
        files
    };
    let soon = ["log.cleaner.backoff.ms", "log.retention.check.interval.ms", "log.scrub.interval.ms"];
    let settings = Settings::new(1, soon.map(|name| (name.to_owned(), "100".into())).into()).expect("valid settings");
    let start = |snapshot: &DiskSnapshot| {
        let (world, node) = snapshot.restore(1);
        Broker::start(world, node, NodeConfig { settings: settings.clone(), ..config() }, PARTITIONS, &[])
    };
    let seen = |broker: &Broker, partition: i32| {
        broker.block_on(|core| read_partition(core, partition, snapshot.partitions[partition as usize].clone()))
    };
    let broker = start(&snapshot);
    assert!(seen(&broker, 0).lost.is_empty());
    for partition in [1, 2] {
        let parts = vec![broker.read_from(partition, 0)];
        let read = broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts });
        assert_eq!(
            read[0].error,
            ErrorCode::KafkaStorageError,
            "partition {partition} must not serve another partition's records"
        );
        // Appends accepted before the swap is detected stay in the journal.
        append(&broker, partition);
    }
    broker.world.run_for(Duration::from_secs(10));
    assert_eq!([0, 1, 2].map(|partition| append(&broker, partition) == ErrorCode::None), [true, false, false]);
    let (world, node) = (broker.world.clone(), broker.node);
    world.crash(node, CrashKind::Kill);
    assert!(
        of_both(files(&world, node)) == of_both(snapshot.files.clone()),
        "the swapped directories must be unchanged"
    );
    assert!(world.block_on(node, verify) >= 2);

    let back = DiskSnapshot { files: swapped(&files(&world, node)), older: BTreeMap::new(), partitions: Vec::new() };
    let (world, node) = back.restore(1);
    let broker = Broker::start(world, node, config(), PARTITIONS, &[]);
    for partition in [1, 2] {
        assert!(seen(&broker, partition).committed == snapshot.partitions[partition as usize].committed);
        assert_eq!(append(&broker, partition), ErrorCode::None);
    }

    let broker = start(&snapshot);
    broker.delete_topic();
    broker.world.run_for(Duration::from_secs(10));
    assert!(
        of_both(files(&broker.world, broker.node)) == of_both(snapshot.files.clone()),
        "topic deletion must keep the swapped directories"
    );
}

#[test]
fn verify_accepts_a_metadata_log_between_its_two_renames() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    Broker::start(world.clone(), node, TestNode::config(1), 1, &[]).stop();
    let path = Path::new("/data/@metadata/log-b");
    let content = world.file_content(node, path).expect("the file exists");
    world.lose_file(node, path).expect("the file exists");
    assert_eq!(world.block_on(node, verify), 1);
    world.put_file(node, &path.with_extension("new"), &content);
    assert_eq!(world.block_on(node, verify), 0);
}

#[test]
fn verify_accepts_a_metadata_entry_that_reached_only_one_copy() {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    Broker::start(world.clone(), node, TestNode::config(1), 1, &[]).stop();
    for path in ["/data/@metadata/log-a", "/data/@metadata/log-b"].map(Path::new) {
        let whole = world.file_content(node, path).expect("the file exists");
        let last = whole.chunks(4096).rposition(|block| block.starts_with(b"CLMR")).expect("an entry") * 4096;
        let problems_after = |change: &dyn Fn(&mut Vec<u8>)| {
            let mut content = whole.clone();
            change(&mut content);
            world.put_file(node, path, &content);
            world.block_on(node, verify)
        };
        assert_eq!(problems_after(&|content| content[last..].fill(0)), 0);
        assert_eq!(problems_after(&|content| content.truncate(last)), 0);
        assert_eq!(problems_after(&|content| content[last + 20] ^= 1), 1, "a flipped bit is corruption");
        assert_eq!(problems_after(&|content| content[last - 4096..].fill(0)), 1, "only one write can be missing");
        assert_eq!(problems_after(&|_| {}), 0);
    }
}

#[test]
fn scrub_counts_corrupt_ranges() {
    let snapshot = write_snapshot(1, true, LARGE);
    for corrupt_count in 0..3 {
        let (world, node) = snapshot.restore(corrupt_count);
        let segments: Vec<_> = snapshot.files.keys().filter(|path| snapshot.kind(path) == "log").collect();
        for path in segments.iter().take(corrupt_count as usize) {
            corrupt(&world, node, &snapshot, path, Corruption::FlippedBit, &mut Rng::new(corrupt_count));
        }
        let settings = BTreeMap::from([("log.scrub.interval.ms".to_owned(), "2000".to_owned())]);
        let settings = Settings::new(1, settings).expect("valid settings");
        let started = TestNode::start(&world, node, NodeConfig { settings, ..config() }, |_| async {});
        started.ready(&world);
        world.run_for(Duration::from_secs(5));
        let sum = |of: fn(&HousekeepingStats) -> u64| -> u64 {
            started.cores().iter().map(|core| of(&core.io().stats().housekeeping)).sum()
        };
        assert_eq!(sum(|stats| stats.corrupt_ranges.get() as u64), corrupt_count);
        let at_rest: usize = segments.iter().map(|path| snapshot.files[*path].len()).sum();
        assert!(sum(|stats| stats.scrubbed_bytes.get()) >= at_rest as u64, "the scrub must read all sealed segments");
        assert!(started.cores().iter().all(|core| core.io().stats().housekeeping.scrubbed_s.get() > 0));
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::Bug;
    crate::node::assert_found(&[
        (Bug::NextFileUnannounced, lost_or_truncated_journal_file_is_reported),
        (Bug::ShortFileIsTornEnd, lost_or_truncated_journal_file_is_reported),
        (Bug::DirectoryTakenByName, swapped_directories_are_untouched_until_restored),
    ]);
}
