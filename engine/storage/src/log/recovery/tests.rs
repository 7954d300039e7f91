//! Recovery tests on hand-built journals that reproduce the states left by crashes.

use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::sim::{Faults, World};
use wire::protocol::Uuid;

use super::*;
use crate::log::journal::commit_group::CommitGroupBuilder;

const ID: PartitionId = PartitionId { topic_id: Uuid([7; 16]), partition: 0 };

fn entry(owner_epoch: u64, from: i64, to: i64) -> Entry {
    let kind = EntryKind::Append;
    Entry {
        kind,
        id: ID,
        owner_epoch,
        base_offset: from,
        end_offset: to,
        received_s: 0,
        truncations: 0,
        length: 0,
        crc: 0,
    }
}

/// Builds a journal file in the same format as the real journal.
struct Writer {
    header: FileHeader,
    groups: Vec<CommitGroup>,
}

impl Writer {
    /// Starts file `file_sequence`, continuing from the commit group `after`.
    fn new(file_sequence: u64, after: Option<&CommitGroup>) -> Writer {
        let lineage = Lineage { journal: [1; 16], file_sequence, incarnation: 100 + file_sequence };
        let (last_sequence, last_crc) = after.map_or((0, 0), |group| (group.position.sequence, group.crc));
        let header = FileHeader { lineage, last_sequence, last_crc, synced_up_to: 0, span: FileSpan::default() };
        Writer { header, groups: Vec::new() }
    }

    /// Adds a commit group with `entries`, built when the groups up to `synced_up_to` were durable.
    fn group(&mut self, synced_up_to: u64, entries: &[Entry]) -> CommitGroup {
        let last = self.groups.last().map(|group| (group.position.sequence, group.crc, group.entries.clone()));
        let (last, previous_crc, previous) =
            last.unwrap_or((self.header.last_sequence, self.header.last_crc, Vec::new()));
        let mut builder = CommitGroupBuilder::new(engine_runtime::io::buffer::arena::Arena::new(0));
        entries.iter().for_each(|entry| builder.push(*entry, &[entry.base_offset as u8; 100], |_| {}));
        let position =
            CommitGroupPosition { lineage: self.header.lineage, sequence: last + 1, synced_up_to, previous_crc };
        let group = builder.finish(position, &previous);
        self.groups.push(group.clone());
        group
    }

    /// Returns the file's contents, with the commit groups whose sequence is in `lost` zeroed.
    fn file(&self, lost: &[u64]) -> FileImage {
        let mut bytes = self.header.encode().to_vec();
        for group in &self.groups {
            let is_lost = lost.contains(&group.position.sequence);
            bytes.extend(group.bytes.iter().map(|byte| if is_lost { 0 } else { *byte }));
        }
        bytes.extend([0; BLOCK]);
        FileImage { header: self.header, bytes }
    }
}

/// The header and raw bytes of a test journal file.
struct FileImage {
    header: FileHeader,
    bytes: Vec<u8>,
}

impl FileImage {
    /// Writes the file to the simulated disk as `name`.
    async fn store(self, io: &Io, name: &str) -> JournalFile {
        let path = PathBuf::from(format!("/{name}"));
        let file = io.open(&path, OpenMode::CreateNew).await.expect("a new file");
        let mut bytes = Buffer::copy_of(&self.bytes);
        bytes.pad_to_block();
        let reader = WindowedReader::new(io, path, bytes.len() as u64, &Default::default());
        file.write_at(0, bytes.freeze()).await.expect("a disk without faults");
        JournalFile::new(name.to_owned(), self.header, reader)
    }
}

/// Runs `act` on a simulated node that has these journal files, and returns its result.
fn with_files<T: 'static, F: Future<Output = T> + 'static>(
    files: Vec<FileImage>,
    act: impl FnOnce(Io, Vec<JournalFile>) -> F + 'static,
) -> T {
    let world = World::new(1, Faults::none());
    let node = world.add_node();
    world.block_on(node, async move |io: Io| {
        let mut stored = Vec::new();
        for (index, file) in files.into_iter().enumerate() {
            stored.push(file.store(&io, &format!("{index:08}.journal")).await);
        }
        act(io, stored).await
    })
}

/// Walks `files` as recovery would with the checkpoint `contents`.
fn walked_after(files: Vec<FileImage>, contents: Vec<CheckpointContents>) -> WalkResult {
    with_files(files, async move |io, files| {
        io.create_dir(Path::new("/quarantine")).await.expect("a new directory");
        let drained = DrainedEnds::new(&contents);
        walk::walk(&io, &files, &drained, Some(Path::new("/quarantine"))).await.expect("a disk without faults")
    })
}

fn walked(files: Vec<FileImage>) -> WalkResult {
    walked_after(files, Vec::new())
}

/// Returns the end offsets of the accepted entries, in order.
fn ends(walk: &WalkResult) -> Vec<i64> {
    walk.groups.iter().flat_map(|group| &group.entries).map(|(entry, _)| entry.end_offset).collect()
}

/// Replays the entries. Returns each step's end offset and whether it has records, and the recovered log.
fn replayed(record: LogCheckpoint, entries: Vec<RecoveredEntry>, gaps: &[Gap]) -> (Vec<(i64, bool)>, RecoveredLog) {
    let log = replay(record, entries, gaps);
    let short = log.steps.iter().map(|piece| match piece {
        ReplayStep::Bytes(entry, _) | ReplayStep::Extent(entry, _) => (entry.end_offset, true),
        ReplayStep::Corrupt(end) | ReplayStep::Truncate(end) => (*end, false),
    });
    (short.collect(), log)
}

fn recovered_entry(owner_epoch: u64, offsets: std::ops::Range<i64>, is_intact: bool) -> RecoveredEntry {
    let payload = if is_intact { Payload::Intact(Bytes::from_static(b"batches")) } else { Payload::Corrupt };
    RecoveredEntry { journal: 0, sequence: 1, entry: entry(owner_epoch, offsets.start, offsets.end), payload }
}

#[test]
fn a_file_begun_after_a_torn_group_hides_no_later_one() {
    let mut first = Writer::new(1, None);
    first.group(0, &[entry(1, 0, 10)]);
    let torn = first.group(1, &[entry(1, 10, 20)]);
    // This file's header became durable before the preceding commit group, which the power loss tore.
    let orphan = Writer::new(2, Some(&torn));
    // The next run continues from the last recovered commit group.
    let mut later = Writer::new(3, Some(&first.groups[0]));
    later.group(1, &[entry(2, 0, 10)]);
    later.group(2, &[entry(2, 10, 15)]);
    later.group(3, &[]);
    let walk = walked(vec![first.file(&[2]), orphan.file(&[]), later.file(&[])]);
    assert_eq!(walk.corrupt_groups, 0, "groups synced by a later run do not make the torn group corrupt");
    assert_eq!(ends(&walk), [10, 10, 15]);
    assert_eq!(walk.last_sequence, 4);
}

#[test]
fn a_group_that_a_later_one_saw_synced_is_corrupt() {
    let mut file = Writer::new(1, None);
    file.group(0, &[entry(1, 0, 10)]);
    file.group(1, &[entry(1, 10, 20)]);
    file.group(2, &[entry(1, 20, 30)]);
    let walk = walked(vec![file.file(&[2])]);
    assert_eq!((walk.corrupt_groups, walk.unknown.len()), (1, 0));
    let (steps, _) = {
        let mut entries = BTreeMap::new();
        collect_entries(0, walk, &mut entries);
        replayed(LogCheckpoint::new(ID), entries.remove(&ID).expect("entries of the partition"), &[])
    };
    assert_eq!(steps, [(10, true), (20, false), (30, true)]);
    // Without a later group that reports it as synced, the group is only torn.
    let mut file = Writer::new(1, None);
    file.group(0, &[entry(1, 0, 10)]);
    file.group(1, &[entry(1, 10, 20)]);
    file.group(1, &[entry(1, 20, 30)]);
    let walk = walked(vec![file.file(&[2])]);
    assert_eq!((walk.corrupt_groups, walk.groups.len()), (0, 1));
}

#[test]
fn offsets_of_a_corrupt_last_append_are_not_reused() {
    let mut file = Writer::new(1, None);
    file.group(0, &[entry(1, 0, 10)]);
    file.group(1, &[entry(1, 10, 20)]);
    // No later append reveals the lost offsets. Only this group's list of its predecessor's entries does.
    file.group(2, &[]);
    let mut entries = BTreeMap::new();
    collect_entries(0, walked(vec![file.file(&[2])]), &mut entries);
    let (steps, _) = replayed(LogCheckpoint::new(ID), entries.remove(&ID).expect("entries of the partition"), &[]);
    assert_eq!(steps, [(10, true), (20, false)], "the lost offsets must stay assigned");
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "the lost offsets must stay assigned")]
fn planted_ignored_previous_directory_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::IgnorePreviousDirectory));
    offsets_of_a_corrupt_last_append_are_not_reused();
}

#[test]
fn checkpointed_corruption_does_not_hide_earlier_entries() {
    let record = LogCheckpoint { corrupt_ranges: vec![(11, 15)], owner_epoch: 2, ..LogCheckpoint::new(ID) };
    let entries = vec![recovered_entry(2, 0..11, true), recovered_entry(2, 15..20, true)];
    let (steps, log) = replayed(record, entries, &[]);
    assert_eq!(steps, [(11, true), (15, false), (20, true)]);
    assert!(log.record.corrupt_ranges.is_empty(), "the range is marked corrupt again when the steps are applied");
    // A corrupt range after the last record is kept too, so that its offsets are not reused.
    let record =
        LogCheckpoint { corrupt_ranges: vec![(2, 3), (11, 15)], drained_end_offset: 11, ..LogCheckpoint::new(ID) };
    let (steps, log) = replayed(record, Vec::new(), &[]);
    assert_eq!((steps, log.record.corrupt_ranges), (vec![(15, false)], vec![(2, 3)]));
}

#[test]
fn any_intact_copy_is_used() {
    // The startup that wrote the newer copies was interrupted before its checkpoint, and an older copy has since been
    // corrupted.
    let entries =
        vec![recovered_entry(1, 0..10, false), recovered_entry(1, 10..20, true), recovered_entry(2, 0..10, true)];
    assert_eq!(replayed(LogCheckpoint::new(ID), entries, &[]).0, [(10, true), (20, true)]);
    // A copy from an owner epoch before the checkpoint's is never used.
    let record = LogCheckpoint { owner_epoch: 2, ..LogCheckpoint::new(ID) };
    let entries = vec![recovered_entry(1, 0..10, true), recovered_entry(2, 0..10, false)];
    assert_eq!(replayed(record, entries, &[]).0, [(10, false)]);
}

#[test]
fn unknown_lost_groups_suspend_partition() {
    let gap = |journal| Gap { journal, last_unknown: 5, owner_epoch: 1 };
    let recovered_entry = |journal, sequence| RecoveredEntry { journal, sequence, ..recovered_entry(1, 0..10, true) };
    let is_suspended = |entries, gaps: &[Gap]| replayed(LogCheckpoint::new(ID), entries, gaps).1.record.suspended;
    assert!(is_suspended(vec![recovered_entry(0, 4)], &[gap(0)]));
    assert!(
        !is_suspended(vec![recovered_entry(0, 4), recovered_entry(0, 6)], &[gap(0)]),
        "the partition's next entry was found"
    );
    assert!(
        is_suspended(vec![recovered_entry(0, 4), recovered_entry(1, 6)], &[gap(0)]),
        "an entry in another journal proves nothing"
    );
    let moved = LogCheckpoint { owner_epoch: 2, ..LogCheckpoint::new(ID) };
    assert!(!replayed(moved, Vec::new(), &[gap(0)]).1.record.suspended, "the partition had already left that journal");
}

#[test]
fn a_file_whose_header_and_first_group_are_lost_is_found_by_its_other_groups() {
    let mut first = Writer::new(4, None);
    first.group(0, &[entry(1, 0, 10)]);
    first.group(1, &[entry(1, 10, 20)]);
    first.group(2, &[entry(1, 20, 30)]);
    let lost = || {
        let mut file = first.file(&[1]);
        file.bytes[..FILE_GROUPS_START as usize].fill(0);
        file
    };
    assert_eq!(header_of(&lost().bytes.into(), |_| true), None);
    let found = with_files(vec![lost()], async |_, files| {
        let sought =
            async |sequence| scan_for_header(&files[0].reader, |lineage| lineage.file_sequence == sequence).await;
        (sought(4).await.expect("readable"), sought(5).await.expect("readable"))
    });
    let (Some(header), None) = found else { panic!("the file must match sequence 4 only") };
    assert_eq!((header.lineage, header.last_sequence), (first.header.lineage, 1), "two commit groups are intact");
    // The groups after the lost one survive, and the first of them lists the lost group's entries.
    let walk = walked(vec![FileImage { header, ..lost() }]);
    assert_eq!((walk.groups.len(), walk.last_sequence), (2, 3));
}

#[test]
fn missing_files_are_detected() {
    let contents = |file_sequence, is_end| {
        let start = checkpoint::ReplayStart { journal: [1; 16], file_sequence, last_sequence: 9, is_end, clock_s: 0 };
        CheckpointContents { generation: 1, start, logs: BTreeMap::new() }
    };
    let missing = |files: &[u64], contents: &[CheckpointContents]| {
        let files = files.iter().map(|sequence| Writer::new(*sequence, None).file(&[])).collect();
        let contents = contents.to_vec();
        with_files(files, async move |_, files| missing(&files, &contents).into_iter().collect::<Vec<u64>>())
    };
    assert_eq!(missing(&[4, 5], &[contents(4, false)]), [0_u64; 0]);
    assert_eq!(missing(&[5, 7], &[contents(4, false)]), [4, 6]);
    assert_eq!(missing(&[], &[contents(4, false)]), [4], "the file was started before the checkpoint was written");
    assert_eq!(missing(&[], &[contents(4, true)]), [0_u64; 0], "a clean shutdown starts no new file");
    assert_eq!(missing(&[], &[]), [0_u64; 0], "a journal without a checkpoint has acknowledged nothing");
}

#[test]
fn misdirected_first_group_does_not_displace_real_file() {
    let mut real = Writer::new(5, None);
    let first = real.group(0, &[entry(1, 0, 10)]);
    let stray = real.group(1, &[entry(1, 10, 20)]);
    real.group(2, &[entry(1, 20, 30)]);
    // The real file's second group was misdirected to the first position of a free file.
    let mut bytes = Writer::new(2, Some(&first)).file(&[]).bytes.to_vec();
    bytes.truncate(FILE_GROUPS_START as usize);
    bytes.extend_from_slice(&stray.bytes);
    let bytes = Bytes::from(bytes);
    let header = header_of(&bytes, |_| true).expect("a header");
    assert_eq!(header.lineage.file_sequence, 5, "the free file appears to have the real file's sequence");
    let files = vec![FileImage { header, bytes: bytes.to_vec() }, real.file(&[2])];
    let (kept, duplicates) = with_files(files, async |_, files| {
        let (kept, duplicates) = remove_duplicates(files).await.expect("readable");
        (kept.iter().map(|file| file.header.last_sequence).collect::<Vec<_>>(), duplicates.len())
    });
    assert_eq!((kept, duplicates), (vec![0], 1), "the file with more intact groups is kept");
}

#[test]
fn misdirected_later_group_does_not_hide_earlier_groups() {
    let mut file = Writer::new(1, None);
    file.group(0, &[entry(1, 0, 10)]);
    // A commit group large enough for another to fit inside it.
    let wide: Vec<Entry> = (0..150).map(|index| entry(1, 10 + index, 11 + index)).collect();
    file.group(1, &wide);
    file.group(2, &[entry(1, 160, 170)]);
    file.group(3, &[entry(1, 170, 180)]);
    let stray = file.group(4, &[entry(1, 180, 190)]);
    file.group(5, &[]);
    let FileImage { header, mut bytes } = file.file(&[5]);
    let into = FILE_GROUPS_START as usize + file.groups[0].bytes.len() + BLOCK;
    bytes[into..into + stray.bytes.len()].copy_from_slice(&stray.bytes);
    let walk = walked(vec![FileImage { header, bytes }]);
    let found: Vec<_> = walk.groups.iter().map(|group| group.sequence).collect();
    assert_eq!((found, walk.last_sequence, walk.corrupt_groups), (vec![1, 3, 4], 6, 2));
}

#[test]
fn payloads_of_drained_entries_are_not_kept() {
    let mut file = Writer::new(1, None);
    file.group(0, &[entry(1, 0, 10)]);
    file.group(1, &[entry(2, 0, 10)]);
    file.group(2, &[entry(2, 10, 20)]);
    file.group(3, &[entry(2, 20, 30)]);
    let record = LogCheckpoint { owner_epoch: 2, drained_end_offset: 20, ..LogCheckpoint::new(ID) };
    let start =
        checkpoint::ReplayStart { journal: [1; 16], file_sequence: 1, last_sequence: 0, is_end: false, clock_s: 0 };
    let contents = CheckpointContents { generation: 1, start, logs: BTreeMap::from([(ID, record.clone())]) };
    let walk = walked_after(vec![file.file(&[])], vec![contents]);
    assert_eq!(ends(&walk), [30]);
    assert_eq!(
        walk.in_segments[&ID].0, 3,
        "the newest drained entry is kept, to verify the log end after earlier losses"
    );
    let mut entries = BTreeMap::new();
    collect_entries(0, walk, &mut entries);
    assert_eq!(replayed(record, entries.remove(&ID).expect("entries of the partition"), &[]).0, [(30, true)]);
}

#[test]
fn group_spanning_read_windows_is_recovered() {
    let mut file = Writer::new(1, None);
    let wide: Vec<Entry> = (0..3000).map(|index| entry(1, index, index + 1)).collect();
    for synced in 0..16 {
        file.group(synced, &wide);
    }
    let written = file.file(&[]);
    let len = written.bytes.len();
    assert!(len > 2 * engine_runtime::limits::JOURNAL_READ_BYTES, "{len} bytes must span several read windows");
    assert_eq!(walked(vec![written]).last_sequence, 16);
}
