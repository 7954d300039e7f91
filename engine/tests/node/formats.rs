//! Tests that the data directories of every version can be read, and that those of another format are left alone.
//!
//! For each version, `engine/tests/fixtures` holds a node's files after a clean stop, a kill and a compaction, without
//! trailing zeros. Each fixture's `EXPECTED` file lists the original lengths and the expected records. `UPDATE_GOLDEN=1`
//! writes those of the latest version, unless they exist and are released. A development build has written the files
//! in `other-format`.

#![expect(clippy::disallowed_methods, reason = "fixtures are files of the repository")]

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use engine::node::{JournalLocation, NodeConfig};
use engine_metadata::acls::{Operation, PatternType, Permission, ResourceType};
use engine_metadata::features::FEATURES;
use engine_runtime::io::sim::{Faults, World};
use engine_runtime::link::golden::{self, Samples};
use engine_runtime::version::Version;
use wire::protocol::ErrorCode;

use crate::node::journal_dir::start_error;
use crate::node::test_node::TestNode;
use crate::node::written::{DiskSnapshot, Partition, compacted, config, files, read_partition, write_snapshot};

const EXPECTED: &str = "EXPECTED";

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

/// Saves a node's files and expected records as a fixture.
fn save_fixture(directory: &Path, snapshot: &DiskSnapshot) {
    fs::remove_dir_all(directory).ok();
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
fn stored_directories_open() {
    let of_version =
        |version: Version| ["stopped", "killed", "compacted"].map(|name| fixtures().join(format!("v{version}/{name}")));
    let [after_stop, after_kill, after_compaction] = of_version(Version::LATEST);
    if std::env::var_os("UPDATE_GOLDEN").is_some() && (Version::LATEST > Version::RELEASED || !after_stop.exists()) {
        save_fixture(&after_stop, &write_snapshot(1, true, 3_000));
        save_fixture(&after_kill, &write_snapshot(1, false, 3_000));
        save_fixture(&after_compaction, &compacted(write_snapshot(1, true, 3_000)));
    }
    let directories = Vec::from_iter(golden::stored_versions().flat_map(of_version));
    assert_eq!(directories.len(), 3 * usize::from(Version::LATEST.0), "the data of every version must open");
    for directory in directories {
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
    }
}

#[test]
fn a_directory_of_another_format_is_refused_and_left_unchanged() {
    let as_data_dir = NodeConfig { accept_loss: true, ..config() };
    let as_journal_dir = NodeConfig {
        data_dirs: vec!["/new".into()],
        journal_location: JournalLocation::Separate("/data".into()),
        ..as_data_dir.clone()
    };
    for (config, missing, refused) in [
        (&as_data_dir, &[][..], "the directory /data"),
        (&as_data_dir, &["@lock"], "the metadata log"),
        (&as_data_dir, &["@lock", "@metadata"], "the checkpoint"),
        (&as_journal_dir, &["@metadata", "meta.properties"], "the directory /data"),
        (&as_journal_dir, &["@lock", "@metadata", "meta.properties"], "the checkpoint"),
    ] {
        let mut snapshot = load_fixture(&fixtures().join("other-format/data"));
        snapshot.files.retain(|path, _| !missing.iter().any(|name| path.starts_with(Path::new("/data").join(name))));
        let (world, node) = snapshot.restore(1);
        let error = start_error(&world, node, config.clone(), None).expect("the node must not start");
        assert!(error.contains(refused) && error.contains("Run the build that wrote it"), "{error}");
        let mut after = files(&world, node);
        // Locking a directory creates an empty lock file.
        after.retain(|path, content| path.starts_with("/data") && !(path.ends_with("@lock") && content.is_empty()));
        assert!(after == snapshot.files, "a file has changed after: {error}");
    }
}

/// The codecs are generated from these definitions, so a node can read whatever they let another node write.
#[test]
fn the_definitions_of_coordinator_records_and_own_apis_match_the_golden_file() {
    let definitions = |schema: &str, is_pinned: fn(&str) -> bool| {
        let lines = schema.lines().filter_map(|line| line.split('#').next()).map(str::trim_end);
        let mut heading = "";
        let pinned = lines.filter(|line| !line.is_empty()).filter(|line| {
            if line.starts_with("data ") || line.starts_with("api ") {
                heading = line;
            }
            is_pinned(heading)
        });
        Vec::from_iter(pinned).join("\n")
    };
    let records =
        definitions(include_str!("../../wire/src/protocol/schema/data.schema"), |it| !it.starts_with("data -"));
    let apis = definitions(include_str!("../../wire/src/protocol/schema/api.schema"), |it| it.contains(" Corelog"));
    Samples::default()
        .text("the records of the coordinators", &records)
        .text("the envelopes of Corelog's own APIs", &apis)
        .check("definitions", Version::LATEST);
}

/// A node rejects a message or a metadata record with a code that it does not know. Their samples have only one code.
#[test]
fn codes_match_the_golden_file() {
    fn known<T: std::fmt::Debug>(from_code: fn(i8) -> Option<T>) -> String {
        (0..=i8::MAX).filter_map(|code| Some(format!("{code} {:?}\n", from_code(code)?))).collect()
    }
    let errors = Vec::from_iter((-1..=i16::MAX).filter(|code| ErrorCode::from_code(*code).is_some()));
    let enabled = FEATURES.iter().filter(|it| it.implicit > 0).map(|it| format!("{} {}\n", it.name, it.implicit));
    Samples::default()
        .text("errors", &format!("{errors:?}"))
        .text("resource types", &known(ResourceType::from_code))
        .text("pattern types", &known(PatternType::from_code))
        .text("operations", &known(Operation::from_code))
        .text("permissions", &known(Permission::from_code))
        .check("codes", Version::LATEST);
    Samples::default()
        .text("the levels that apply without a metadata record", &String::from_iter(enabled))
        .check("implicit-features", Version::V1);
}
