//! A data directory fixture. The `file` fuzz target replaces one of its files, and the original files are the seed
//! corpus.
#![cfg(feature = "files")]
#![allow(dead_code, reason = "the shared modules contain helpers that only the node tests use")]

#[path = "../tests/node/broker.rs"]
mod broker;
#[path = "../tests/node/committed.rs"]
mod committed;
#[path = "../tests/node/test_node.rs"]
mod test_node;
#[path = "../tests/node/written.rs"]
mod written;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::inspect;
use engine::node::{BypassPolicy, NodeConfig};
use engine_metadata::records::encode_all;
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::sim::{CrashKind, NodeId, World};
use engine_storage::log::journal::commit_group::FileHeader;
use wire::protocol::ErrorCode;
use wire::record::{BatchBuilder, Codec};

/// The kinds of file that are fuzzed, as (name, path suffix). The first byte of an input is a position in this list.
pub const KINDS: [(&str, &str); 8] = [
    ("log", ".log"),
    ("index", ".index"),
    ("txnindex", ".txnindex"),
    ("producers", ".producers"),
    ("journal", ".journal"),
    ("checkpoint", "-a"),
    ("metadata", "/log-a"),
    ("label", "/partition.metadata"),
];
/// The first byte of an input that holds metadata records without the frames of their log.
pub const METADATA_RECORDS: u8 = KINDS.len() as u8;

/// In an input, this stands for zeros up to the end of the block. Otherwise, most mutations would change only padding,
/// and an inserted byte would misalign all later blocks.
const PADDING: &[u8] = b"<pad>";
const MAX_PADDINGS: usize = 64;
const MIN_BYPASS_BYTES: usize = 1_000;

/// A simulated disk with a node's data directory. All inputs share it, because an inspection writes nothing.
pub struct Directory {
    world: Rc<World>,
    node: NodeId,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// The path of the selected file for each entry of `KINDS`.
    chosen: [PathBuf; KINDS.len()],
}

impl Directory {
    /// Builds the data directory of a killed node. It has segments, records that are only in the journals, and records
    /// that have bypassed them.
    pub fn of_killed_node() -> Directory {
        let mut snapshot = written::write_snapshot(1, true, 300);
        let mut files = append_and_kill(&snapshot);
        // Reserved space holds no data, but would be read for every input.
        files.retain(|path, content| match path.extension() {
            Some(ending) if ending == "journal" => {
                FileHeader::parse(content).is_some() && snapshot.files.get(path) != Some(content)
            }
            _ => path.file_stem().is_none_or(|stem| stem != "reserve"),
        });
        for content in files.values_mut() {
            content.truncate(without_padding(content).len().next_multiple_of(BLOCK) + BLOCK);
        }
        let chosen = KINDS.map(|(kind, ending)| {
            let is_of_kind = |path: &&PathBuf| {
                let path = path.to_string_lossy();
                path.ends_with(ending) && (kind != "checkpoint" || path.contains(kind))
            };
            // A partition's first segment is a sealed one.
            files.keys().find(is_of_kind).expect("the fixture must contain a file of each kind").clone()
        });
        snapshot.files = files;
        let (world, node) = snapshot.restore(1);
        Directory { world, node, files: snapshot.files, chosen }
    }

    /// Returns the input for the intact file of the given kind.
    pub fn seed(&self, kind: u8) -> Vec<u8> {
        let pack = |block: &[u8]| match block.len() {
            BLOCK => [&block[..without_padding(block).len().max(1)], PADDING].concat(),
            _ => block.to_vec(),
        };
        self.files[&self.chosen[usize::from(kind)]].chunks(BLOCK).flat_map(pack).collect()
    }

    /// Replaces the file of the given kind by `input`, inspects the directory, and restores the file. Returns the
    /// number of problems, or `None` if the directory cannot be verified.
    pub fn inspect(&self, kind: u8, input: &[u8]) -> Option<u64> {
        let name = KINDS[usize::from(kind)].0;
        let path = self.chosen[usize::from(kind)].clone();
        let mut changes = vec![(path.clone(), unpack(input))];
        // Empty the index, so that the segment is scanned.
        changes.extend((name == "log").then(|| (path.with_extension("index"), Vec::new())));
        changes.iter().for_each(|(path, content)| self.world.put_file(self.node, path, content));
        let problems = self.world.block_on(self.node, |io| async move {
            let mut emit = |line: inspect::ReportLine| drop(line.to_string());
            let data_dirs = ["/data".into()];
            let _ = inspect::dump(&io, &path, true, &mut emit).await;
            if name == "checkpoint" {
                let _ = inspect::checkpoints(&io, &data_dirs, &mut emit).await;
                let _ = inspect::partitions(&io, &data_dirs, &mut emit).await;
            }
            // The replay of the journals reads none of these files.
            let skips_journals = matches!(name, "log" | "index" | "txnindex" | "producers");
            inspect::verify(&io, &data_dirs, skips_journals, &mut |_, _| {}, &mut emit).await.ok()
        });
        changes.iter().for_each(|(path, _)| self.world.put_file(self.node, path, &self.files[path]));
        problems
    }
}

/// Starts a node from `snapshot`, appends large and small batches, and returns its files after a kill.
fn append_and_kill(snapshot: &written::DiskSnapshot) -> BTreeMap<PathBuf, Vec<u8>> {
    let (world, node) = snapshot.restore(1);
    let config = NodeConfig { journal_bypass: BypassPolicy::MinBatch(MIN_BYPASS_BYTES), ..written::config() };
    let broker = broker::Broker::start(world.clone(), node, config, written::PARTITIONS, &[]);
    for (codec, bytes) in [(Codec::None, MIN_BYPASS_BYTES), (Codec::None, MIN_BYPASS_BYTES), (Codec::Lz4, 10)] {
        for partition in 0..written::PARTITIONS {
            let mut batch = BatchBuilder::new().codec(codec);
            batch.append(6_000, Some(b"key"), Some(&vec![1; bytes]), &[]);
            assert_eq!(broker.append_one(broker.id(partition), &batch), ErrorCode::None);
        }
        world.run_for(Duration::from_millis(200));
    }
    world.crash(node, CrashKind::Kill);
    written::files(&world, node)
}

fn without_padding(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

fn unpack(input: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    let mut done = 0;
    for at in memchr::memmem::find_iter(input, PADDING).take(MAX_PADDINGS) {
        content.extend_from_slice(&input[done..at]);
        content.extend_from_slice(&[0; BLOCK][..content.len().next_multiple_of(BLOCK) - content.len()]);
        done = at + PADDING.len();
    }
    content.extend_from_slice(&input[done..]);
    content
}

/// Applies metadata records to an empty image, and takes a snapshot of it. Returns false if they do not decode.
pub fn apply_metadata_records(input: &[u8]) -> bool {
    let Ok(records) = MetadataRecord::decode_all(Bytes::copy_from_slice(input)) else { return false };
    let mut image = MetadataImage::default();
    records.iter().for_each(|record| drop(record.to_redacted_string()));
    if records.iter().all(|record| image.apply(record).is_ok()) {
        MetadataRecord::decode_all(encode_all(&image.to_records())).expect("a snapshot must decode");
    }
    true
}
