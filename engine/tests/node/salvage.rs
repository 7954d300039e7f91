//! Damage to a segment or its index costs as few batches as possible, and never changes what a consumer receives.
//!
//! Partitions 1 and 2 of a snapshot are *twins*: their batches have the same offsets, sizes and timestamps, so a block
//! of one looks valid in the other.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use engine::node::{BypassPolicy, NodeConfig};
use engine_runtime::io::OpenMode;
use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_storage::shard::message::{ProducePart, Read};
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, batches};

use crate::node::broker::Broker;
use crate::node::written::{DiskSnapshot, PARTITIONS, compacted, config, read_partition, write_snapshot};
use crate::rng::Rng;

/// The bytes at the start of a batch that its own CRC does not cover.
const HEAD_BYTES: usize = 21;
const FIRST_SEGMENT: &str = "/data/t-0/00000000000000000000.log";

fn kibibyte() -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.append(0, None, Some(&[7; 1_000]), &[]);
    batch
}

fn append(broker: &Broker, count: usize) {
    (0..count).for_each(|_| assert_eq!(broker.append_one(broker.id(0), &kibibyte()), ErrorCode::None));
}

/// Starts a node that writes each batch straight to its segment.
fn start(world: Rc<World>, node: NodeId) -> Broker {
    let broker =
        Broker::start(world, node, NodeConfig { journal_bypass: BypassPolicy::MinBatch(1), ..config() }, 1, &[]);
    broker.world.run_for(Duration::from_secs(1));
    broker
}

fn start_new() -> Broker {
    let world = Rc::new(World::new(1, Faults::none()));
    let node = world.add_node();
    start(world, node)
}

fn restart(broker: Broker) -> Broker {
    let world = broker.world.clone();
    let node = broker.node;
    broker.stop();
    start(world, node)
}

/// Returns a node with one open checksum range of 40 batches, of which the first 20 are no longer in memory.
fn with_open_segment() -> Broker {
    let broker = start_new();
    append(&broker, 20);
    let broker = restart(broker);
    append(&broker, 20);
    broker
}

/// Flips a bit of the batch at offset 5 while the node runs.
fn flip_in_place(broker: &Broker, byte_of_batch: usize) {
    let position = 5 * kibibyte().finish().len() + byte_of_batch;
    let flipped = broker.block_on(|core| async move {
        let file = core.io().open(Path::new(FIRST_SEGMENT), OpenMode::ReadWrite).await?;
        let start = (position - position % BLOCK) as u64;
        let mut block = file.read_at(start, BLOCK).await?.to_vec();
        block[position % BLOCK] ^= 1;
        file.write_durable_at(start, Buffer::copy_of(&block).freeze()).await
    });
    flipped.expect("no faults");
}

/// Returns the offsets below `end` at which a fetch fails. Every other fetch must begin with its offset.
fn corrupt_offsets(broker: &Broker, end: i64) -> Vec<i64> {
    let is_corrupt = |offset: &i64| {
        let parts = vec![broker.read_from(0, *offset)];
        let part =
            &broker.read_parts(Read { read_committed: false, max_bytes: 1 << 20, min_one_batch: true, parts })[0];
        let first = batches(&part.records.concat()).flatten().next().map(|batch| batch.base_offset());
        assert!(part.error == ErrorCode::CorruptMessage || first == Some(*offset), "{offset}: {:?}", part.error);
        part.error == ErrorCode::CorruptMessage
    };
    (0..end).filter(is_corrupt).collect()
}

#[test]
fn a_flipped_bit_costs_one_batch_and_no_later_record() {
    let broker = with_open_segment();
    flip_in_place(&broker, 500);
    append(&broker, 10);
    assert_eq!(corrupt_offsets(&restart(broker), 50), [5]);
}

#[test]
fn appends_leave_a_range_that_is_known_to_be_lost() {
    let broker = with_open_segment();
    // The leader epoch is in the head, so no batch of the range can be verified.
    flip_in_place(&broker, 15);
    assert_eq!(corrupt_offsets(&broker, 20), Vec::from_iter(0..20));
    append(&broker, 10);
    assert_eq!(corrupt_offsets(&restart(broker), 50), Vec::from_iter(0..40));
}

#[test]
fn a_flipped_bit_in_an_extent_costs_one_batch() {
    let broker = start_new();
    append(&broker, 2);
    let part = |_| ProducePart { id: broker.id(0), records: kibibyte().finish().into(), guard: None };
    assert!(broker.append(-1, (2..20).map(part).collect()).iter().all(|part| part.error == ErrorCode::None));
    flip_in_place(&broker, 500);
    let Broker { world, node, .. } = broker;
    world.crash(node, CrashKind::Kill);
    let broker = start(world, node);
    append(&broker, 10);
    assert_eq!(corrupt_offsets(&broker, 30), [5]);
    assert_eq!(corrupt_offsets(&restart(broker), 30), [5]);
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Damage {
    BitsInRecords,
    BitInHead,
    TwinBlock,
    TwinBatch,
    BitsInIndex,
    TwinIndexBlock,
}

const DAMAGES: [Damage; 6] = [
    Damage::BitsInRecords,
    Damage::BitInHead,
    Damage::TwinBlock,
    Damage::TwinBatch,
    Damage::BitsInIndex,
    Damage::TwinIndexBlock,
];

/// Damages a random file of `partition`. Returns its path, its new content, and the offsets of the batches that may be
/// lost, unless their whole checksum ranges may be.
fn damaged_file(
    snapshot: &DiskSnapshot,
    partition: i32,
    damage: Damage,
    rng: &mut Rng,
) -> (PathBuf, Vec<u8>, Option<BTreeSet<i64>>) {
    let extension = if matches!(damage, Damage::BitsInIndex | Damage::TwinIndexBlock) { "index" } else { "log" };
    let is_candidate = |(path, content): &(&PathBuf, &Vec<u8>)| {
        path.starts_with(format!("/data/t-{partition}"))
            && path.extension() == Some(extension.as_ref())
            && !content.is_empty()
    };
    let candidates: Vec<_> = snapshot.files.iter().filter(is_candidate).collect();
    let mut below = |limit: usize| rng.below(limit as u64) as usize;
    let (path, original) = candidates[below(candidates.len())];
    let twin = || &snapshot.files[&Path::new("/data/t-2").join(path.file_name().expect("a name"))];
    let mut end = 0;
    let spans = batches(original).flatten().map(|batch| {
        end += batch.total_size();
        (batch.base_offset(), end - batch.total_size()..end)
    });
    let spans: Vec<_> = spans.collect();
    let mut content = original.clone();
    let mut lost = BTreeSet::new();
    match damage {
        Damage::BitsInRecords => {
            for _ in 0..1 + below(3) {
                let (offset, span) = &spans[below(spans.len())];
                if lost.insert(*offset) {
                    content[span.start + HEAD_BYTES + below(span.len() - HEAD_BYTES)] ^= 1 << below(8);
                }
            }
        }
        Damage::BitInHead => content[spans[below(spans.len())].1.start + below(HEAD_BYTES)] ^= 1 << below(8),
        Damage::BitsInIndex => (0..1 + below(3)).for_each(|_| content[below(original.len())] ^= 1 << below(8)),
        Damage::TwinBatch => {
            let span = spans[below(spans.len())].1.clone();
            content[span.clone()].copy_from_slice(&twin()[span]);
        }
        Damage::TwinBlock | Damage::TwinIndexBlock => {
            let start = below(content.len().div_ceil(BLOCK)) * BLOCK;
            let block = start..content.len().min(start + BLOCK);
            content[block.clone()].copy_from_slice(&twin()[block]);
        }
    }
    let is_exact = !matches!(damage, Damage::BitInHead | Damage::TwinBlock | Damage::TwinBatch);
    (path.clone(), content, is_exact.then_some(lost))
}

fn check(snapshot: &DiskSnapshot, damage: Damage, seed: u64) {
    let mut rng = Rng::new(seed);
    let has_twin = matches!(damage, Damage::TwinBlock | Damage::TwinBatch | Damage::TwinIndexBlock);
    // Partition 0 has transactions.
    let partition = if has_twin { 1 } else { rng.below(2) as i32 };
    let (path, content, may_be_lost) = damaged_file(snapshot, partition, damage, &mut rng);
    let case = format!("{damage:?} in {}, seed {seed}", path.display());
    let (world, node) = snapshot.restore(seed);
    world.put_file(node, &path, &content);
    let broker = Broker::start(world, node, config(), PARTITIONS, &[]);
    let known = &snapshot.partitions[partition as usize];
    let seen = broker.block_on(|core| read_partition(core, partition, known.clone()));
    for (offset, (crc, _)) in &known.batches {
        match seen.batches.get(offset) {
            Some(served) => assert_eq!(served, crc, "{case}: a wrong batch at offset {offset}"),
            None => assert!(seen.lost.contains(offset), "{case}: offset {offset} was skipped without an error"),
        }
        if let Some(may_be_lost) = &may_be_lost {
            assert_eq!(seen.lost.contains(offset), may_be_lost.contains(offset), "{case}: the loss of offset {offset}");
        }
    }
    for (offset, value) in &seen.committed {
        assert!(known.committed.get(offset) == Some(value), "{case}: a wrong committed record at offset {offset}");
    }
    let is_missed = |offset: &&i64| !seen.committed.contains_key(offset) && !seen.lost.contains(offset);
    assert_eq!(known.committed.keys().find(is_missed), None, "{case}: read_committed misses an intact record");
}

fn check_all(snapshot: &DiskSnapshot, seeds: u64) {
    for seed in testkit::selected_seeds(seeds) {
        DAMAGES.into_iter().for_each(|damage| check(snapshot, damage, seed));
    }
}

#[test]
fn a_lost_marker_hides_no_earlier_transaction() {
    let snapshot = write_snapshot(1, true, 1_000);
    let (world, node) = snapshot.restore(1);
    // The markers at offsets 3 and 11 commit, and those at 7 and 15 abort. The first one has rolled the segment.
    let path = Path::new("/data/t-0/00000000000000000003.log");
    let mut content = snapshot.files[path].clone();
    let up_to_marker = batches(&content).flatten().take_while(|batch| batch.base_offset() <= 15);
    let marker_end: usize = up_to_marker.map(|batch| batch.total_size()).sum();
    content[marker_end - 1] ^= 1;
    world.put_file(node, path, &content);
    world.lose_file(node, &path.with_extension("txnindex")).expect("the segment has an aborted transaction");
    let broker = Broker::start(world, node, config(), PARTITIONS, &[]);
    let seen = broker.block_on(|core| read_partition(core, 0, snapshot.partitions[0].clone()));
    assert_eq!(Vec::from_iter(seen.committed.range(..16).map(|(offset, _)| *offset)), [0, 1, 2, 8, 9, 10]);
}

#[test]
fn the_index_of_a_twin_loses_nothing() {
    check(&write_snapshot(1, true, 1_000), Damage::TwinIndexBlock, 1);
}

#[test]
fn damage_costs_only_the_batches_that_cannot_be_verified() {
    check_all(&write_snapshot(1, true, 1_000), 3);
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    use engine_runtime::planted::Bug;
    crate::node::assert_found(&[(Bug::SalvageTrustsBatchCrc, damage_costs_only_the_batches_that_cannot_be_verified)]);
}

#[test]
#[ignore = "long"]
fn damage_to_large_and_compacted_segments_costs_only_the_batches_that_cannot_be_verified() {
    for large in [1_000, 9_000, 30_000] {
        let snapshot = write_snapshot(1, true, large);
        check_all(&snapshot, 12);
        check_all(&compacted(snapshot), 12);
    }
}
