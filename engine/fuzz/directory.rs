//! The data directory in which `targets/file.rs` changes one file, and whose files `seeds.rs` gives it to start from.
#![cfg(feature = "files")]
#![allow(dead_code, reason = "the tests of nodes use the rest")]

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

use engine::io::sim::{NodeId, World};

/// The kinds of files, and what the name of one ends in.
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

/// See the module.
pub struct Directory {
    left: written::Left,
    /// The file of each kind.
    chosen: [PathBuf; KINDS.len()],
}

impl Directory {
    /// With segments, and with records that the journals alone hold.
    pub fn of_killed_node() -> Directory {
        let mut left = written::with_news(written::left(1, true, 300), 3);
        // Room, which nobody reads.
        left.files.retain(|path, _| !path.ends_with("reserve"));
        let chosen = KINDS.map(|(kind, ending)| {
            let is_meant = |path: &&PathBuf| {
                let path = path.to_string_lossy();
                path.ends_with(ending) && (kind != "checkpoint" || path.contains(kind))
            };
            let is_free = |path: &&PathBuf| kind == "journal" && left.older.get(*path) == left.files.get(*path);
            // Of a partition's files the first is sealed.
            left.files.keys().filter(is_meant).min_by_key(is_free).expect("there is a file of each kind").clone()
        });
        Directory { left, chosen }
    }

    /// What the file of that kind holds.
    pub fn content(&self, kind: u8) -> &[u8] {
        &self.left.files[self.path(kind)]
    }

    fn path(&self, kind: u8) -> &Path {
        &self.chosen[usize::from(kind) % KINDS.len()]
    }

    /// A node that has all of it, with other content in the file of that kind, which is given too.
    pub fn with_file(&self, kind: u8, content: &[u8]) -> (Rc<World>, NodeId, PathBuf) {
        let (world, node) = self.left.on_disk(1);
        world.put_file(node, self.path(kind), content);
        // A scan goes through a segment whose index is lost.
        if self.path(kind).extension().is_some_and(|ending| ending == "log") {
            world.put_file(node, &self.path(kind).with_extension("index"), &[]);
        }
        (world, node, self.path(kind).to_owned())
    }
}
