//! Tests `corelog log` on data directories that are in use, cleanly stopped or corrupt.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

use super::broker::{Broker, Folder};
use super::client::Client;

const RECORDS: i64 = 100;

fn run_log_command(arguments: &[&str], path: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.arg("log").args(arguments).arg(path).output().expect("the broker's binary runs")
}

fn lines(output: &Output) -> Vec<Value> {
    let text = std::str::from_utf8(&output.stdout).expect("valid UTF-8");
    text.lines().map(|line| serde_json::from_str(line).expect("an object")).collect()
}

fn segment(folder: &Folder) -> PathBuf {
    folder.data().join("t-0/00000000000000000000.log")
}

#[test]
fn inspects_data_directory_and_reports_corruption() {
    let folder = Folder::new("look");
    let broker = Broker::start(&folder, "").expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    for number in 0..RECORDS {
        assert_eq!(client.produce(format!("value {number}").as_bytes()).expect("the broker responds"), (0, number));
    }
    let while_running = run_log_command(&["inspect"], &folder.data());
    assert!(while_running.status.success());
    assert!(String::from_utf8_lossy(&while_running.stderr).contains("A broker is using"), "{while_running:?}");
    assert!(broker.stop().status.success());

    let partitions = lines(&run_log_command(&["inspect", "--json"], &folder.data()));
    let of_topic = partitions.iter().find(|line| line["partition"] == "t-0").expect("the topic's partition");
    assert_eq!((&of_topic["startOffset"], &of_topic["endOffset"]), (&0.into(), &RECORDS.into()));
    assert!(
        lines(&run_log_command(&["checkpoint", "--json"], &folder.data()))
            .iter()
            .all(|line| line["isCleanStop"] == true)
    );

    let dumped = lines(&run_log_command(&["dump", "--json"], &segment(&folder)));
    let payloads = dumped.iter().filter_map(|line| line.get("payload")?.as_str());
    assert!(payloads.eq((0..RECORDS).map(|number| format!("value {number}"))));
    let intact = run_log_command(&["verify"], &folder.data());
    assert!(intact.status.success() && String::from_utf8_lossy(&intact.stdout).contains("no corruption found"));

    let mut content = fs::read(segment(&folder)).expect("the segment");
    *content.last_mut().expect("the segment is not empty") ^= 1;
    fs::write(segment(&folder), content).expect("the folder is writable");
    let corrupt = run_log_command(&["verify", "--json"], &folder.data());
    assert_eq!(corrupt.status.code(), Some(1));
    let found = lines(&corrupt);
    assert_eq!((found.len(), &found[0]["partition"]), (1, &"t-0".into()), "{found:?}");
}

#[test]
fn invalid_data_directory_is_rejected() {
    let folder = Folder::new("look-foreign");
    for arguments in [&["inspect"][..], &["verify"], &["dump"]] {
        let rejected = run_log_command(arguments, &folder.path("nothing"));
        assert_eq!(rejected.status.code(), Some(1));
        let message = String::from_utf8_lossy(&rejected.stderr).into_owned();
        assert!(message.starts_with("corelog: ") && message.contains("nothing"), "{message}");
    }
}

#[test]
fn offline_commands_refuse_a_directory_of_another_format() {
    let folder = Folder::new("other-format");
    assert!(Broker::start(&folder, "").expect("the broker starts").stop().status.success());
    // The lock file begins with a magic number, the checksum of the rest of its block, and the format number.
    let lock_file = folder.data().join("@lock");
    let mut block = fs::read(&lock_file).expect("the lock file exists");
    block[8] += 1;
    let checksum = crc32c::crc32c(&block[8..]);
    block[4..8].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&lock_file, &block).expect("the lock file is writable");

    let metadata = || fs::read(folder.data().join("@metadata/log-a")).expect("the metadata log exists");
    let before = metadata();
    let commands =
        [["metadata", "force-standalone"], ["cluster", "mark-restored"], ["log", "verify"], ["log", "inspect"]];
    for arguments in commands {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
        let output = command.args(arguments).arg(folder.data()).output().expect("the broker's binary runs");
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(&format!("has format {}", block[8]));
        assert!(!output.status.success() && is_explained, "{arguments:?}: {output:?}");
    }
    assert!(metadata() == before, "the metadata log has changed");
}
