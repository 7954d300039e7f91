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

use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine_runtime::io::sim::{NodeId, World};

/// The kinds of file that are fuzzed, as (name, path suffix).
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

/// A snapshot of a node's data directory, with one file of each kind selected for fuzzing.
pub struct Directory {
    snapshot: written::DiskSnapshot,
    /// The path of the selected file for each entry of `KINDS`.
    chosen: [PathBuf; KINDS.len()],
}

impl Directory {
    /// Builds the data directory of a killed node. It has segments, and records that are only in the journals.
    pub fn of_killed_node() -> Directory {
        let mut snapshot = written::with_undrained_batches(written::write_snapshot(1, true, 300), 3);
        // Reserve files only hold disk space and are never read.
        snapshot.files.retain(|path, _| !path.ends_with("reserve"));
        let chosen = KINDS.map(|(kind, ending)| {
            let is_of_kind = |path: &&PathBuf| {
                let path = path.to_string_lossy();
                path.ends_with(ending) && (kind != "checkpoint" || path.contains(kind))
            };
            let is_free = |path: &&PathBuf| kind == "journal" && snapshot.older.get(*path) == snapshot.files.get(*path);
            // A partition's first segment is a sealed one.
            snapshot
                .files
                .keys()
                .filter(is_of_kind)
                .min_by_key(is_free)
                .expect("the fixture must contain a file of each kind")
                .clone()
        });
        Directory { snapshot, chosen }
    }

    /// Returns the contents of the selected file of the given kind.
    pub fn content(&self, kind: u8) -> &[u8] {
        &self.snapshot.files[self.path(kind)]
    }

    fn path(&self, kind: u8) -> &Path {
        &self.chosen[usize::from(kind) % KINDS.len()]
    }

    /// Creates a simulated node with this directory, in which the file of the given kind is replaced by `content`. Also
    /// returns that file's path.
    pub fn with_file(&self, kind: u8, content: &[u8]) -> (Rc<World>, NodeId, PathBuf) {
        let (world, node) = self.snapshot.restore(1);
        world.put_file(node, self.path(kind), content);
        // Empty the index, so that the segment is scanned.
        if self.path(kind).extension().is_some_and(|ending| ending == "log") {
            world.put_file(node, &self.path(kind).with_extension("index"), &[]);
        }
        (world, node, self.path(kind).to_owned())
    }
}
