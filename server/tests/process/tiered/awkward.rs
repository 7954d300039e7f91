//! Tests a broker on a bucket that has slow pages, empty or archived objects, or a reason to deny requests.
#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::time::Duration;

use engine_runtime::io::sim::store::Paging;

use super::s3_mock::{PREFIX, S3Mock, isolate};
use crate::broker::{Broker, Folder, await_some, command};
use crate::cli::Cli;

/// A node on an empty disk.
struct Node {
    cli: Cli,
    _broker: Broker,
    _folder: Folder,
}

impl Node {
    fn start(name: &str, mock: &S3Mock) -> Node {
        let folder = Folder::new(name);
        let mut command = command(&folder);
        isolate(&mut command).args(["--listen", "127.0.0.1:0", "--http", "off"]);
        command.args(["--remote-store", &format!("s3://bucket/{PREFIX}"), "--remote-endpoint", &mock.url]);
        for name in
            ["remote.log.manager.task.interval.ms", "log.retention.check.interval.ms", "remote.backup.interval.ms"]
        {
            command.args(["--set", &format!("{name}=100")]);
        }
        let broker = Broker::spawn(&folder, &mut command).unwrap();
        let cli = Cli::new(broker.address);
        cli.ok("cluster status");
        Node { cli, _broker: broker, _folder: folder }
    }

    /// Creates the tiered topic `t`, and uploads `count` objects with one record each.
    fn upload(&self, count: u64) {
        self.cli.ok("topic create t -c remote.storage.enable=true -c segment.ms=100");
        for end in 1..=count {
            self.cli.run_with_input("topic produce t", b"x\n").expect_status(0);
            await_some("the upload", || {
                (self.cli.run("remote status --json").json()["partitions"][0]["remote_end_offset"] == end).then_some(())
            });
        }
    }
}

fn keys(mock: &S3Mock, part_of_key: &str) -> Vec<String> {
    mock.bucket().objects.keys().filter(|key| key.contains(part_of_key)).cloned().collect()
}

#[test]
#[ignore = "long"]
fn uploads_begin_after_a_listing_of_many_slow_and_empty_pages() {
    let mock = S3Mock::start();
    let delay = Duration::from_millis(200);
    mock.bucket().paging = Paging { directory: "topics/", empty_pages: 100, delay, ..Paging::default() };
    Node::start("slow-pages", &mock).upload(1);
}

#[test]
fn a_restore_skips_a_backup_of_zero_bytes() {
    let mock = S3Mock::start();
    let old = Node::start("empty-backup-old", &mock);
    old.upload(1);
    let newest = await_some("a backup", || keys(&mock, "/metadata/").pop());
    drop(old);
    let (directory, _) = newest.rsplit_once('/').unwrap();
    mock.bucket().objects.insert(format!("{directory}/{:020}-{:016x}", 1_u64 << 50, 0), Vec::new());
    let marker = keys(&mock, "owner/").remove(0);
    let id = String::from_utf8(mock.bucket().objects[&marker].clone()).unwrap();
    let new = Node::start("empty-backup-new", &mock);
    let ran = new.cli.run(&format!("remote restore --confirm={id}"));
    assert!(ran.stdout.contains("Restored 1 topic") && ran.stdout.contains("A backup is skipped"), "{ran:#?}");
    assert_eq!(super::restore::count(&new.cli, "t"), 1);
}

#[test]
fn verify_continues_after_an_empty_object() {
    let mock = S3Mock::start();
    let node = Node::start("verify-empty", &mock);
    node.upload(2);
    for key in keys(&mock, ".log.") {
        mock.bucket().objects.insert(key, Vec::new());
    }
    let output = node.cli.run("remote verify").expect_status(3).stdout;
    assert!(output.contains("offsets 1 to 1") && output.matches("fails its checksum").count() == 2, "{output}");
}

#[test]
fn verify_continues_after_an_archived_object_but_not_in_a_store_that_denies_everything() {
    let mock = S3Mock::start();
    let node = Node::start("verify-archived", &mock);
    node.upload(3);
    let parts = keys(&mock, ".log.");
    mock.bucket().archived.insert(parts[0].clone());
    mock.bucket().objects.remove(&parts[2]);
    let output = node.cli.run("remote verify").expect_status(3).stdout;
    let has_line = |offsets, reason| output.lines().any(|line| line.contains(offsets) && line.contains(reason));
    assert!(has_line("offsets 0 to 0", "archived (InvalidObjectState)"), "{output}");
    assert!(has_line("offsets 2 to 2", "not found") && !output.contains("offsets 1 to"), "{output}");
    mock.bucket().denial = Some("AccessDenied");
    node.cli.fails("remote verify", 1, "AccessDenied");
}

#[test]
fn the_status_shows_the_code_of_a_denial() {
    let mock = S3Mock::start();
    let node = Node::start("denial-code", &mock);
    mock.bucket().denial = Some("RequestTimeTooSkewed");
    let output = node.cli.run("remote status").expect_status(3).stdout;
    assert!(output.contains("(RequestTimeTooSkewed)") && output.contains("correct the clock"), "{output}");
}
