//! The checker's rule for `--max-disk`, which it computes from the files on the simulated disks.
//!
//! The limit may delete records of a topic with a retention limit and without tiered storage while a broker that has a
//! replica is near the limit, or its disk is full. A replica that was moved to the broker although it did not fit does
//! not count, because the move must not have happened.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::node::MaxDisk;
use engine_metadata::MetadataImage;
use engine_runtime::io::Io;
use engine_runtime::limits::{CHECKPOINT_RESERVE_BYTES, DELETION_STEP_BYTES};
use engine_runtime::memory::Class;
use engine_storage::shard::message::PartitionId;

use super::MEMORY_BYTES;
use super::features::Feature;
use super::producers::{BULK_VALUE_BYTES, Producer};
use super::topics::{ARCHIVE, TABLE};
use super::workload::{Workload, require, retry};
use crate::cluster::{Broker, BrokerOptions};
use crate::replicated::Router;

/// The bytes of records that a broker with a metadata log can store before it deletes some.
const RECORD_BYTES: u64 = 4 << 20;
/// The bytes that the metadata log preallocates.
const METADATA_BYTES: u64 = 4 << 20;
/// The checker allows deletions this far below the broker's threshold, for the delay between two samples.
const TOLERANCE_BYTES: u64 = RECORD_BYTES / 5;
/// The percentage of the limit above which a broker deletes records.
const THRESHOLD_PERCENT: u64 = 90;
/// An upper bound on the preallocation of a segment of the archive.
const ARCHIVE_SEGMENT_BYTES: u64 = 128 << 10;
const BLOCK_BYTES: u64 = 4_096;
const JOURNAL_BYTES: u64 = 1 << 20;
/// A shard's startup reserve has space for a copy of the journal, a checkpoint and 1 MiB.
const RESERVE_BYTES: u64 = JOURNAL_BYTES + CHECKPOINT_RESERVE_BYTES + (1 << 20);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often per sample the checker looks for disks that the nemesis has filled.
const TICKS_PER_SAMPLE: u32 = 100;
/// How long a broker may delete records after the sample that has found it nearly full.
const GRACE_MS: i64 = 3_000;

/// Gives `broker` a limit that leaves [`RECORD_BYTES`] if it runs with `shards` shards.
pub(super) fn configure(broker: &Broker, shards: usize, has_journal_dir: bool) {
    broker.set_disk_options(DELETION_STEP_BYTES, if has_journal_dir { u64::MAX } else { 0 });
    let options = BrokerOptions { journal_bytes: JOURNAL_BYTES, memory_bytes: MEMORY_BYTES, ..broker.options() };
    // A data directory without a journal has a reserve of its own.
    let metadata_reserve_bytes = if has_journal_dir { CHECKPOINT_RESERVE_BYTES + (3 << 20) } else { 0 };
    let low_water =
        shards as u64 * (JOURNAL_BYTES + RESERVE_BYTES) + metadata_reserve_bytes + METADATA_BYTES + RECORD_BYTES;
    broker.max_disk.set(Some(MaxDisk::Bytes(low_water / THRESHOLD_PERCENT * 100)));
    broker.set_options(options);
}

/// Writes so much to each partition of the archive that some pairs of them do not fit on one broker.
pub(super) async fn fill_archive(workload: &Rc<Workload>, router: &mut Router) {
    let mut producer = Producer::new(workload, router).await;
    let list = async |router: &mut Router| {
        let targets: Vec<_> = workload.all_targets(router).into_iter().filter(|it| it.topic == ARCHIVE).collect();
        require(!targets.is_empty()).map(|()| targets)
    };
    for target in retry(router, list).await {
        // A restore may have placed several partitions on one broker.
        let percent = if workload.generation == 0 { *router.rng.pick(&[10, 55, 55, 55]) } else { 10 };
        for _ in 0..RECORD_BYTES / 100 * percent / BULK_VALUE_BYTES as u64 {
            let batch = producer.batch(router, &target, 1, BULK_VALUE_BYTES, None);
            retry(router, async |router| producer.deliver(router, &batch).await).await;
            router.io.sleep(SAMPLE_INTERVAL / 20).await;
        }
    }
}

/// Samples the brokers' disks until the cluster ends.
pub(super) async fn watch(workload: Rc<Workload>, io: Io) {
    // For each replica that a move has brought to a broker, whether the broker has ever had space for it.
    let mut arrivals = vec![BTreeMap::new(); workload.layout.brokers];
    // For each broker, the first segments of the archive since its start.
    let mut starts = vec![BTreeMap::new(); workload.layout.brokers];
    // For each broker with a full disk, the offset of the image that was last sampled. A broker that has just started
    // learns of its replicas after its disk has filled.
    let mut full_disk_offsets = vec![None; workload.layout.brokers];
    for tick in (0..TICKS_PER_SAMPLE).cycle() {
        io.sleep(SAMPLE_INTERVAL / TICKS_PER_SAMPLE).await;
        for (index, broker) in workload.cluster().brokers().iter().enumerate() {
            let Some(image) = broker.image() else {
                starts[index].clear();
                continue;
            };
            let offset = broker.has_full_disk.get().then_some(image.offset);
            let has_changed = std::mem::replace(&mut full_disk_offsets[index], offset) != offset;
            if tick == 0 || has_changed {
                sample(&workload, broker, &image, &mut arrivals[index], &mut starts[index]);
            }
        }
    }
}

/// The base offset of a log's first segment file.
#[derive(Clone, Copy)]
struct FirstSegment {
    /// The lowest in any sample since the broker's start.
    lowest: i64,
    /// That in the last sample.
    last: i64,
}

/// The files in one directory.
#[derive(Default, Clone, Copy)]
struct Directory {
    bytes: u64,
    first_segment: Option<i64>,
}

/// Returns the broker's directories by name, without the journal files.
fn list_directories(broker: &Broker) -> BTreeMap<String, Directory> {
    let mut directories = BTreeMap::<String, Directory>::new();
    for (path, bytes) in broker.data_files() {
        if path.extension().is_some_and(|extension| extension == "journal") {
            continue;
        }
        let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let directory = directories.entry(path.parent().map(name).unwrap_or_default()).or_default();
        directory.bytes += bytes.next_multiple_of(BLOCK_BYTES);
        let base_offset = name(&path).strip_suffix(".log").and_then(|offset| offset.parse().ok());
        directory.first_segment = directory.first_segment.into_iter().chain(base_offset).min();
    }
    directories
}

fn sample(
    workload: &Workload,
    broker: &Broker,
    image: &MetadataImage,
    arrivals: &mut BTreeMap<PartitionId, bool>,
    starts: &mut BTreeMap<PartitionId, FirstSegment>,
) {
    let mut history = workload.history.borrow_mut();
    let directories = list_directories(broker);
    let file_bytes: u64 = directories.values().map(|directory| directory.bytes).sum();
    let threshold = broker.max_disk.get().expect("the broker has a limit").bytes_on(0) / 100 * THRESHOLD_PERCENT;
    let journal_bytes = broker.shards() as u64 * JOURNAL_BYTES;
    let mut used_bytes = file_bytes + journal_bytes + missing_reserve_bytes(&directories, broker.shards());
    let undrained = broker.stats().iter().map(|core| core.memory[Class::Undrained as usize].get() as u64).sum();
    let mut undrained_internal_bytes: u64 = undrained;
    let mut deletable = Vec::new();
    let mut archive_starts = BTreeMap::new();
    for id in history.partitions() {
        let state = image.partition(id.topic_id, id.partition).filter(|it| it.replicas.contains(&broker.node_id));
        let Some(state) = state else {
            arrivals.remove(&id);
            continue;
        };
        let topic = &image.topics[&id.topic_id];
        let directory = directories.get(&history.name(id)).copied().unwrap_or_default();
        // Records count before they have reached their segments.
        let log_bytes = history.max_bytes_from(id, history.offsets(id).start);
        undrained_internal_bytes = undrained_internal_bytes.saturating_sub(log_bytes.saturating_sub(directory.bytes));
        // A journal that has not grown yet has half of its size.
        let fits = file_bytes + journal_bytes / 2 - directory.bytes + log_bytes <= threshold;
        if topic.name == ARCHIVE && state.adding.contains(&broker.node_id) {
            arrivals.entry(id).or_insert(fits);
        }
        // Space that a deletion has just freed does not excuse that deletion.
        let has_fit = arrivals.get_mut(&id).is_none_or(|has_fit| std::mem::replace(has_fit, *has_fit || fits));
        // The broker also counts the space that the log may preallocate, and the output of its compaction.
        let counted_bytes = match topic.name.as_str() {
            ARCHIVE => log_bytes + ARCHIVE_SEGMENT_BYTES,
            TABLE => 3 * log_bytes,
            _ => 2 * log_bytes,
        };
        used_bytes = used_bytes - directory.bytes + if has_fit { counted_bytes.max(directory.bytes) } else { 0 };
        let is_tiered = topic.configs.get("remote.storage.enable").is_some_and(|value| value == "true");
        deletable.extend((!is_tiered).then_some(id));
        if topic.name == ARCHIVE && state.isr.contains(&broker.node_id) {
            archive_starts.extend(directory.first_segment.map(|start| (id, start)));
        }
    }
    // No client reads the archive, so only its files show a deletion.
    for (id, start) in confirm_starts(starts, archive_starts) {
        history.observe_start(id, start, workload.now_ms());
    }
    used_bytes += 2 * undrained_internal_bytes;
    if used_bytes + TOLERANCE_BYTES >= threshold || broker.has_full_disk.get() {
        history.occurred.insert(Feature::MaxDisk);
        deletable.into_iter().for_each(|id| history.allow_disk_limit_deletion(id, workload.now_ms() + GRACE_MS));
    }
}

/// Returns the bytes missing from the startup reserves of `shards` shards. A reserve counts against the limit at its
/// full size, even if a shortage has prevented its creation.
fn missing_reserve_bytes(directories: &BTreeMap<String, Directory>, shards: usize) -> u64 {
    let present_bytes = |shard: usize| directories.get(&shard.to_string()).map_or(0, |it| it.bytes);
    (0..shards).map(|shard| RESERVE_BYTES.saturating_sub(present_bytes(shard))).sum()
}

/// Adds a sample of the first segments of a running broker to `starts`. Returns the log start offsets that it confirms.
///
/// A start counts once two samples show it, because a restart removes the segments that no checkpoint lists one by one,
/// and writes them again from the journal. A crash can also leave only the later ones of these segments, so a file must
/// vanish while the broker runs.
fn confirm_starts(
    starts: &mut BTreeMap<PartitionId, FirstSegment>,
    sampled: BTreeMap<PartitionId, i64>,
) -> Vec<(PartitionId, i64)> {
    starts.retain(|id, _| sampled.contains_key(id));
    let mut confirmed = Vec::new();
    for (id, start) in sampled {
        let known = starts.entry(id).or_insert(FirstSegment { lowest: start, last: start });
        if known.last.min(start) > known.lowest {
            confirmed.push((id, known.last.min(start)));
        }
        *known = FirstSegment { lowest: known.lowest.min(start), last: start };
    }
    confirmed
}

#[test]
fn missing_startup_reserve_counts_against_max_disk() {
    let directory = |name: &str, bytes| (name.to_owned(), Directory { bytes, first_segment: None });
    let one_reserve = BTreeMap::from([directory("0", RESERVE_BYTES + BLOCK_BYTES), directory("archive-1", 1 << 20)]);
    assert_eq!(missing_reserve_bytes(&one_reserve, 2), RESERVE_BYTES);
    assert_eq!(missing_reserve_bytes(&one_reserve, 1), 0, "a reserve that exists must not excuse a deletion twice");
}

#[test]
fn segment_that_a_crash_has_removed_is_no_deletion() {
    let id = PartitionId { topic_id: Default::default(), partition: 0 };
    let confirmed = |samples_since_start: &[i64]| {
        let mut starts = BTreeMap::new();
        let all = samples_since_start.iter().flat_map(|start| confirm_starts(&mut starts, [(id, *start)].into()));
        Vec::from_iter(all.map(|(_, start)| start))
    };
    assert_eq!(confirmed(&[20, 20, 0]), [0; 0], "the first segment is still in the journal");
    assert_eq!(confirmed(&[0, 20, 0]), [0; 0], "the restart writes the first segment again");
    assert_eq!(confirmed(&[0, 20, 20]), [20], "the running broker has deleted the first segment");
}
