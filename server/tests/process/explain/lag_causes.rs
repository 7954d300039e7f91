//! Stages a group that a quota throttles, and one that is stuck in one partition.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::members::commit_offset;
use super::{StopOnDrop, expect, follow};
use crate::broker::{Folder, await_some, signal};
use crate::cli::Cli;
use crate::staging::{Stage, single_broker};

#[test]
fn a_throttled_group_is_told_its_quota() {
    assert_throttle_is_named("explain-throttled", 100, 100);
}

/// The first batch is far above the quota, so the member waits for its first poll.
#[test]
fn a_group_that_is_throttled_before_its_first_commit_is_told_its_quota() {
    assert_throttle_is_named("explain-throttled-first", 1, 5_000);
}

fn assert_throttle_is_named(test: &str, batches: usize, records: usize) {
    let folder = Folder::new(test);
    let broker = single_broker(&folder, &[]);
    let cli = &Cli::new(broker.address);
    let stage = Stage(broker.address);
    stage.create("orders", &[&[0]], &[]);
    (0..batches).for_each(|_| stage.produce("orders", records));
    // The records must be older than the group, whose lag begins a second before it joins.
    thread::sleep(Duration::from_secs(2));
    cli.ok("quota set --default-client-id --consume 4KiB/s");
    cli.ok("quota set --client-id other --consume 1MiB/s");
    let mut member = cli.command("topic consume orders -g billing").stdout(Stdio::null()).spawn().expect("it runs");
    let finding = await_some("the finding", || {
        let ran = cli.run("explain group billing --commit-interval 300ms --json");
        let explanation: serde_json::Value = serde_json::from_str(&ran.stdout).ok()?;
        Some(explanation["findings"][0].clone()).filter(|finding| finding["cause"] == "group_throttled")
    });
    signal(&member, "-KILL");
    member.wait().expect("the process ends");
    assert_eq!(finding["summary"], "Group billing is behind, and a quota throttles 1 member.");
    let limit = "Each broker enforces a consumer_byte_rate of 4 KiB/s for the default client id.";
    assert_eq!((&finding["severity"], &finding["details"][1]), (&"warning".into(), &limit.into()));
    assert!(follow(cli, &finding, 0, "").contains("other"));
}

#[test]
fn one_stuck_partition_is_named() {
    let folder = Folder::new("explain-stuck-partition");
    let broker = single_broker(&folder, &[]);
    let cli = &Cli::new(broker.address);
    let stage = Stage(broker.address);
    ["orders", "payments"].into_iter().for_each(|topic| stage.create(topic, &[&[0]], &[]));
    stage.produce("payments", 100);
    commit_offset(stage, "billing", "payments", 60);
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            for offset in (1..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                stage.produce("orders", 1);
                commit_offset(stage, "billing", "orders", offset);
                thread::sleep(Duration::from_millis(50));
            }
        });
        let finding = expect(cli, "partition-stuck", "explain billing", "partition_stuck");
        assert_eq!(follow(cli, &finding, 0, "").lines().count(), 1);
    });
}
