//! Tests that data directories of every on-disk format version can still be opened and read.
//!
//! `engine/tests/fixtures` holds each version's files after a clean stop, a kill and a compaction, with trailing zeros
//! removed. Each fixture's `EXPECTED` file lists the original lengths and the expected records. After a format change,
//! `FORMAT=3 cargo test -p corelog-engine --test node formats` writes the fixtures for the new version.

#![expect(clippy::disallowed_methods, reason = "fixtures are files of the repository")]

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use engine::io::sim::{Faults, World};

use crate::test_node::TestNode;
use crate::written::{DiskSnapshot, Partition, compacted, config, read_partition, write_snapshot};

const EXPECTED: &str = "EXPECTED";

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Saves a node's files and expected records as a fixture.
fn save_fixture(directory: &Path, snapshot: &DiskSnapshot) {
    let mut expected = String::new();
    for (path, content) in &snapshot.files {
        let path = path.strip_prefix("/data").expect("all files are in the data directory");
        let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let target = directory.join(path);
        fs::create_dir_all(target.parent().expect("the path has a parent")).expect("a directory");
        fs::write(target, &content[..used]).expect("a file");
        writeln!(expected, "file {} {}", content.len(), path.display()).expect("writing to a String cannot fail");
    }
    for (partition, known) in snapshot.partitions.iter().enumerate() {
        for (base_offset, (crc, end)) in &known.batches {
            writeln!(expected, "batch {partition} {base_offset} {end} {crc}").expect("writing to a String cannot fail");
        }
        for (offset, value) in &known.committed {
            writeln!(expected, "committed {partition} {offset} {value}").expect("writing to a String cannot fail");
        }
        writeln!(expected, "end {partition} {}", known.end).expect("writing to a String cannot fail");
    }
    fs::write(directory.join(EXPECTED), expected).expect("a file");
}

/// Loads a fixture.
fn load_fixture(directory: &Path) -> DiskSnapshot {
    let mut snapshot = DiskSnapshot { files: BTreeMap::new(), older: BTreeMap::new(), partitions: Vec::new() };
    let expected = fs::read_to_string(directory.join(EXPECTED)).expect("the fixture has an EXPECTED file");
    for line in expected.lines() {
        let words: Vec<_> = line.split(' ').collect();
        let number = |at: usize| words[at].parse::<i64>().expect("a number");
        if words[0] == "file" {
            let mut content = fs::read(directory.join(words[2])).expect("a file that is listed");
            content.resize(number(1) as usize, 0);
            snapshot.files.insert(Path::new("/data").join(words[2]), content);
            continue;
        }
        let partition = number(1) as usize;
        if snapshot.partitions.len() <= partition {
            snapshot.partitions.push(Partition::default());
        }
        let known = &mut snapshot.partitions[partition];
        match words[0] {
            "batch" => drop(known.batches.insert(number(2), (number(4) as u32, number(3)))),
            "committed" => drop(known.committed.insert(number(2), words[3].to_owned())),
            "end" => known.end = number(2),
            other => panic!("{other} is unknown"),
        }
    }
    snapshot
}

#[test]
fn directories_of_every_format_open() {
    if let Ok(format) = std::env::var("FORMAT") {
        save_fixture(&fixtures().join(format!("{format}-stopped")), &write_snapshot(1, true, 3_000));
        save_fixture(&fixtures().join(format!("{format}-killed")), &write_snapshot(1, false, 3_000));
        save_fixture(&fixtures().join(format!("{format}-compacted")), &compacted(write_snapshot(1, true, 3_000)));
    }
    let mut identities = Vec::new();
    for directory in fs::read_dir(fixtures()).expect("the fixtures directory exists") {
        let directory = directory.expect("a directory").path();
        let snapshot = load_fixture(&directory);
        let world = World::new(2, Faults::none());
        let node = world.add_node();
        snapshot.files.iter().for_each(|(path, content)| world.put_file(node, path, content));
        let core = TestNode::start(&world, node, config(), |_| async {}).ready(&world);
        assert!(!snapshot.partitions.is_empty());
        for (partition, known) in snapshot.partitions.into_iter().enumerate() {
            let (reader, expected) = (core.clone(), known.clone());
            let seen = world.block_on(node, |_| read_partition(reader, partition as i32, expected));
            let label = format!("partition {partition} of {}", directory.display());
            assert!(seen.lost.is_empty(), "{label}");
            assert!(known.batches.iter().all(|(offset, (crc, _))| seen.batches.get(offset) == Some(crc)), "{label}");
            assert_eq!(seen.committed, known.committed, "{label}");
        }
        identities.push(snapshot.files[Path::new("/data/@lock")].clone());
    }
    let today = write_snapshot(1, true, 300).files[Path::new("/data/@lock")].clone();
    assert!(identities.contains(&today), "the current format must have a fixture");
}
