//! Pins the bytes of the journal, the checkpoints and the files of a partition.
//!
//! The samples name every field and match every variant, so a new one does not compile until it has a sample.

use std::path::Path;

use engine_replication::offsets::StoredWatermark;
use engine_replication::offsets::compaction_bounds::Bounds;
use engine_replication::offsets::leader_epochs::LeaderEpochs;
use engine_runtime::io::buffer::arena::Arena;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::link::golden::Samples;
use engine_runtime::version::Version;
use wire::protocol::Uuid;
use wire::record::control::{EndTransactionMarker, end_transaction_marker, reset_marker, revoking_marker};

use super::PartitionId;
use super::journal::commit_group::{
    CommitGroupBuilder, CommitGroupPosition, Entry, EntryKind, FileHeader, FileSpan, Lineage,
};
use super::partition::directory::write_metadata;
use super::producers::aborted::AbortedTransaction;
use super::producers::changes::ProducerChanges;
use super::recovery::append_times::{AppendTimeIndex, TimeSpan};
use super::recovery::checkpoint::{Checkpoint, ReplayStart};
use super::recovery::log_checkpoint::LogCheckpoint;
use super::segment::extent::Extent;
use super::segment::offset_index::ChecksumRange;
use super::segment::{SavedProducers, Segment};

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 3 };
const RANGE: ChecksumRange =
    ChecksumRange { base_offset: 11, end_offset: 12, position: 13, length: 114, crc: 15, max_timestamp: 16 };

#[test]
fn the_journal_matches_the_golden_file() {
    let lineage = Lineage { journal: [1; 16], file_sequence: 2, incarnation: 3 };
    let span = FileSpan { bytes: 7, has_next_file: true };
    let header = FileHeader { lineage, last_sequence: 6, last_crc: 5, synced_up_to: 4, span };
    let entry = |kind| Entry {
        kind,
        id: ID,
        owner_epoch: 4,
        base_offset: 5,
        end_offset: 6,
        received_s: 8,
        truncations: 9,
        length: 10,
        crc: 11,
    };
    let mut group = CommitGroupBuilder::new(Arena::new(1 << 30));
    for kind in [EntryKind::Append, EntryKind::LogStart, EntryKind::Extent, EntryKind::Truncate] {
        let payload = match kind {
            EntryKind::Append => b"batches".to_vec(),
            EntryKind::Extent => Extent { segment: 1, position: 2, length: 3, crc: 4 }.encode(),
            EntryKind::LogStart | EntryKind::Truncate => Vec::new(),
        };
        group.push(entry(kind), &payload, |_| {});
    }
    let position = CommitGroupPosition { lineage, sequence: 7, synced_up_to: 6, previous_crc: 5 };
    Samples::default()
        .bytes("a file header", &header.encode())
        .bytes("a commit group with every kind of entry", &group.finish(position, &[entry(EntryKind::Append)]).bytes)
        .check("journal", Version::V1);
}

/// Returns segments in which no two flags have the same pattern.
fn segments() -> Vec<Segment> {
    let segment = |producers| {
        let number = match producers {
            SavedProducers::NotSaved => 0,
            SavedProducers::None => 1,
            SavedProducers::InFile(_) => 2,
        };
        Segment {
            base_offset: 10,
            generation: number,
            end_offset: 20,
            size: 300,
            first_timestamp: 21,
            max_timestamp: 22,
            received_s: 23,
            horizon_ms: 24,
            ranges: 25,
            pending_ranges: (number == 0).then(|| [RANGE].into()),
            open_range: (number != 1).then_some(RANGE),
            aborted: 26,
            aborted_crc: 27,
            producers,
            sealed: number != 0,
            has_excess: number != 2,
            owner: 0,
        }
    };
    [SavedProducers::NotSaved, SavedProducers::None, SavedProducers::InFile(28)].map(segment).into()
}

fn log_checkpoints() -> [LogCheckpoint; 3] {
    let mut epochs = LeaderEpochs::default();
    epochs.assign(4, 10);
    let mut times = AppendTimeIndex::default();
    times.record(TimeSpan { offset: 10, first_s: 30, last_s: 31 }, 20);
    times.record_marker(17);
    let committed = StoredWatermark { high_watermark: 19, unclean_epoch: 2 };
    let full = LogCheckpoint {
        id: ID,
        owner_epoch: 5,
        log_start_offset: 10,
        drained_end_offset: 20,
        segments: segments(),
        producers: ProducerChanges::default(),
        epochs,
        corrupt_ranges: vec![(13, 14)],
        suspended: true,
        bounds: Bounds { holes: 1, settled: 2, tombstones_removed: 3, decided: 4, clean: 5 },
        truncations: 6,
        committed,
        append_times: times.times().clone(),
    };
    let empty = |partition| LogCheckpoint::new(PartitionId { partition, ..ID });
    [full, LogCheckpoint { suspended: true, ..empty(4) }, LogCheckpoint { committed, ..empty(5) }]
}

#[test]
fn checkpoints_match_the_golden_file() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    let written = world.block_on(node, |io| async move {
        let start = ReplayStart { journal: [1; 16], file_sequence: 2, last_sequence: 3, is_end: false, clock_s: 4 };
        io.create_dir(Path::new("/0")).await?;
        let mut checkpoint = Checkpoint::after(io, "/0".into(), 5);
        checkpoint.write_snapshot(start, log_checkpoints().iter()).await?;
        checkpoint.write_changes(ReplayStart { is_end: true, ..start }, std::iter::empty(), &[ID]).await
    });
    written.expect("no faults");
    let file = world.file_content(node, Path::new("/0/checkpoint-0000000000000006-a")).expect("the name is unchanged");
    Samples::default().bytes("a snapshot and a frame of changes", &file).check("checkpoint", Version::V1);
}

#[test]
fn the_files_of_a_partition_match_the_golden_file() {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, |io| async move { write_metadata(&io, Path::new("/"), ID, 2).await }).expect("no faults");
    let metadata = world.file_content(node, Path::new("/partition.metadata")).expect("the name is unchanged");
    let paths = [Segment::log_path, Segment::index_path, Segment::transaction_index_path, Segment::producers_path];
    let names = |segment: &Segment| paths.map(|path| format!("{}\n", path(segment, Path::new("")).display()));
    let mut range = Vec::new();
    segments()[0].encode_index(&[RANGE], &mut range);
    let mut aborted = Vec::new();
    AbortedTransaction { producer_id: 1, first_offset: 2, last_offset: 3, last_stable_offset: 4 }.encode(&mut aborted);
    let abort = EndTransactionMarker { committed: false, producer_id: 1, producer_epoch: 2, coordinator_epoch: 3 };
    Samples::default()
        .text("partition.metadata", &String::from_utf8_lossy(&metadata))
        .text(
            "the files of a segment and of a compacted one",
            &String::from_iter(segments()[..2].iter().flat_map(names)),
        )
        .bytes("an entry of an index", &range)
        .bytes("an entry of a transaction index", &aborted)
        .bytes("an abort marker", &end_transaction_marker(&abort, 4))
        .bytes("a commit marker", &end_transaction_marker(&EndTransactionMarker { committed: true, ..abort }, 4))
        .bytes("a revoking marker", &revoking_marker(&abort, 4))
        .bytes("a reset marker", &reset_marker(4))
        .check("partition-files", Version::V1);
}

#[test]
fn the_tags_of_an_index_match_the_golden_file() {
    let mut entries = Vec::new();
    segments().into_iter().for_each(|segment| segment.owned_by(ID).encode_index(&[RANGE], &mut entries));
    Samples::default().bytes("an entry of three generations", &entries).check("index-tags", Version::V4);
}
