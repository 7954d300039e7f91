//! Tests `corelog remote restore` and `resume-retention` on a single node.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use wire::protocol::messages::offset_fetch::OffsetFetchRequest;

use super::{GROUP, Tiered};
use crate::broker::await_some;
use crate::cli::{Cli, Ran};
use crate::cluster::Cluster;

impl Tiered {
    pub(super) fn without_topic(name: u8, flags: &[&str]) -> (Tiered, Cli) {
        let cluster = Cluster::new(name, &[]);
        let mut tiered = Tiered { store: cluster.folders[3].path("store"), cluster, nodes: 1 };
        fs::create_dir(&tiered.store).expect("the folder is writable");
        tiered.start_with(flags);
        let cli = tiered.cluster.cli(0);
        (tiered, cli)
    }

    /// Creates a tiered topic with nine records, and waits until they are uploaded and the topic is in a backup.
    pub(super) fn fill(&self, topic: &str, flags: &str) {
        let cli = self.cluster.cli(0);
        cli.ok(&format!("topic create {topic} -c remote.storage.enable=true -c segment.ms=100 {flags}"));
        cli.run_with_input(&format!("topic produce {topic}"), "x\n".repeat(9).as_bytes()).expect_status(0);
        await_some("the upload", || {
            let status = cli.json("remote status");
            let mut partitions = status["partitions"].as_array()?.iter();
            partitions.any(|it| it["topic"] == topic && it["remote_end_offset"] == 9).then_some(())
        });
        self.await_backup(&format!(r#""name":"{topic}""#));
    }

    /// Replaces the node by an empty one, and returns the command that restores it.
    pub(super) fn lose(&mut self, flags: &[&str]) -> String {
        let id = fs::read_to_string(&self.objects("owner/")[0]).expect("a marker holds the instance id");
        self.cluster.lose_disk(0);
        self.start_with(flags);
        format!("remote restore --confirm={id}")
    }
}

pub(super) fn count(cli: &Cli, topic: &str) -> usize {
    await_some("the records", || Some(cli.run(&format!("topic consume {topic}"))).filter(|ran| ran.status == 0))
        .stdout
        .lines()
        .count()
}

/// Gives a wrong retention the time to delete records. Retention runs every 100 ms.
fn let_retention_run(seconds: u64) {
    std::thread::sleep(Duration::from_secs(seconds));
}

fn has_row(ran: &Ran, cells: &[&str]) -> bool {
    ran.stdout.lines().any(|line| line.split_whitespace().eq(cells.iter().copied()))
}

#[test]
fn a_per_broker_retention_survives_the_restore() {
    let flags = ["--set", "log.retention.ms=1000"];
    let (mut tiered, cli) = Tiered::without_topic(141, &flags);
    cli.ok("cluster config set log.retention.ms=365d --node 0 --yes");
    tiered.fill("t", "");
    let output = cli.ok(&tiered.lose(&flags));
    let_retention_run(3);
    assert_eq!(count(&cli, "t"), 9);
    assert!(output.contains("Topic t gets retention.ms=31536000000"), "{output}");
    let resumed = cli.run("remote resume-retention --yes").expect_status(0);
    assert!(has_row(&resumed, &["t", "1", "365d", "0"]), "{resumed:?}");
    let_retention_run(1);
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
fn records_past_their_retention_are_counted_and_kept_until_the_operator_agrees() {
    let (mut tiered, cli) = Tiered::without_topic(142, &[]);
    tiered.fill("t", "-c retention.ms=6s");
    let restore = tiered.lose(&[]);
    let_retention_run(7);
    let dry_run = cli.run("remote restore --dry-run --json");
    cli.ok(&restore);
    let_retention_run(1);
    assert_eq!(count(&cli, "t"), 9);
    let topic = &dry_run.json()["topics"][0];
    assert!(topic["records"] == 9 && topic["expired"] == 9 && topic["retention"]["ms"] == 6_000, "{topic}");
    assert!(cli.ok("remote status").contains("corelog remote resume-retention"));
    cli.fails("remote resume-retention", 2, "This deletes up to 9 uploaded records");
    cli.ok("remote resume-retention t --yes");
    await_some("the expiry", || (count(&cli, "t") == 0).then_some(()));
}

#[test]
fn a_topic_that_could_not_be_created_again_is_restored() {
    let (mut tiered, cli) = Tiered::without_topic(143, &[]);
    tiered.fill("t", "-c local.retention.ms=3d");
    cli.ok("cluster config set log.retention.ms=2d --yes");
    tiered.await_backup(&"log.retention.ms".bytes().map(|byte| format!("{byte:02x}")).collect::<String>());
    let output = cli.ok(&tiered.lose(&[]));
    assert!(output.contains(" 2d ") && !output.contains("Topic t gets"), "{output}");
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
#[ignore = "long"]
fn a_second_run_restores_the_remaining_offsets() {
    let (mut tiered, cli) = Tiered::without_topic(144, &[]);
    for (topic, offset) in [("a", 5), ("b", 6), ("c", 7)] {
        tiered.fill(topic, "");
        cli.ok(&format!("group seek {GROUP} --topic {topic} --to {offset} --yes"));
    }
    tiered.await_backup(r#""offset":7,"metadata""#);
    let restore = tiered.lose(&[]);
    cli.ok("topic create b");
    cli.ok("topic create c");
    let first = cli.run(&restore).expect_status(3);
    cli.ok("topic delete b --yes");
    cli.run(&restore).expect_status(3);
    let request = OffsetFetchRequest { group_id: GROUP.into(), topics: None, ..Default::default() };
    let offsets = tiered.coordinator().request(&request, 7, |response| {
        response.topics.iter().map(|topic| topic.partitions[0].committed_offset).collect::<Vec<_>>()
    });
    assert_eq!(offsets.ok(), Some(vec![5, 6]));
    assert!(first.stdout.contains("corelog topic delete b") && first.stdout.contains("--skip-failed"), "{first:?}");
    let clusters_with_backup = || {
        let mut directories: Vec<_> = tiered.objects("/metadata/").iter().map(|it| it.with_file_name("")).collect();
        directories.dedup();
        directories.len()
    };
    assert_eq!(clusters_with_backup(), 1);
    assert!(cli.run("remote status").expect_status(3).stdout.contains("the restore has not finished"));
    cli.run(&format!("{restore} --skip-failed")).expect_status(3);
    await_some("the first backup", || (clusters_with_backup() == 2).then_some(()));
}

#[test]
fn a_skipped_topic_is_no_reason_to_delete_its_successor() {
    let (mut tiered, cli) = Tiered::without_topic(146, &[]);
    tiered.fill("t", "");
    let restore = tiered.lose(&[]);
    cli.ok("topic create t");
    cli.run(&format!("{restore} --skip-failed")).expect_status(3);
    await_some("the first backup", || {
        // A file has a suffix with `#` until it is complete.
        let complete = tiered.objects("/metadata/").into_iter().filter(|it| !it.to_string_lossy().contains('#'));
        let directories = BTreeSet::from_iter(complete.map(|it| it.with_file_name("")));
        (directories.len() == 2).then_some(())
    });
    let output = cli.run(&tiered.lose(&[])).expect_status(3).stdout;
    assert!(output.contains("a second topic named t") && !output.contains("topic delete"), "{output}");
}

#[test]
fn a_chosen_cluster_id_confirms_the_restore() {
    let flags = ["--cluster-id", "MkU3OEVBNTcwNTJENDM2Qg"];
    let (mut tiered, cli) = Tiered::without_topic(145, &flags);
    tiered.fill("t", "");
    let with_instance_id = tiered.lose(&flags);
    cli.fails("remote restore --confirm=other", 1, flags[1]);
    cli.ok(&format!("remote restore --confirm={}", flags[1]));
    assert_eq!(count(&cli, "t"), 9);
    cli.ok(&with_instance_id);
}

#[test]
fn a_restore_brings_the_schemas_back_and_reuses_no_id() {
    use crate::schema_registry::{record_schema, register, registry_of};
    let (mut tiered, _) = Tiered::without_topic(149, &[]);
    let http = registry_of(&tiered.cluster.log(0));
    let ids = ["kept", "hidden", "gone", "last"].map(|name| register(&http, name, &record_schema(name)));
    for path in ["hidden", "gone", "gone?permanent=true"] {
        http.send("DELETE", &format!("/registry/subjects/{path}"), serde_json::Value::Null).expect(200);
    }
    http.send("PUT", "/registry/config/kept", serde_json::json!({ "compatibility": "FULL" })).expect(200);
    let before = http.get("/registry/schemas?deleted=true").json();
    tiered.fill("t", "");
    tiered.await_backup("FULL");
    tiered.await_backup("schema_ids_end");
    let restore = tiered.lose(&[]);
    tiered.cluster.cli(0).ok(&restore);

    let http = registry_of(&tiered.cluster.log(0));
    assert_eq!(http.get("/registry/schemas?deleted=true").json(), before);
    assert_eq!(http.get("/registry/config/kept").json()["compatibilityLevel"], "FULL");
    // The first block of 1,000 ids was reserved.
    assert_eq!(register(&http, "new", &record_schema("new")), ids[0] + 11_000);
}

#[test]
fn taking_the_schemas_over_from_a_failed_restore_reuses_no_id() {
    use crate::schema_registry::{record_schema, register, registry_of};
    let (mut tiered, _) = Tiered::without_topic(149, &[]);
    let id = register(&registry_of(&tiered.cluster.log(0)), "lost", &record_schema("Lost"));
    tiered.fill("t", "");
    tiered.await_backup("Lost");
    tiered.await_backup("schema_ids_end");
    let restore = tiered.lose(&[]);
    tiered.objects("/schemas/").iter().for_each(|path| fs::write(path, "damaged").expect("the store is writable"));
    let failed = tiered.cluster.cli(0).run(&restore).expect_status(3);
    assert!(failed.stdout.contains("The schemas are not restored"), "{failed:?}");

    let http = registry_of(&tiered.cluster.log(0));
    http.get(&format!("/registry/schemas/ids/{id}")).expect(503);
    http.post("/registry/corelog/take-over?force=true", serde_json::json!({})).expect(200);
    assert_eq!(register(&http, "new", &record_schema("New")), 11_001);
}

#[test]
fn no_id_is_reused_before_a_restore_or_after_one_without_schemas() {
    use crate::schema_registry::{record_schema, register, registry_of};
    let (mut tiered, _) = Tiered::without_topic(214, &[]);
    tiered.fill("kept", "");
    tiered.await_backup("kept");
    let restore = tiered.lose(&[]);
    let http = registry_of(&tiered.cluster.log(0));
    let refused = http.post("/registry/subjects/early/versions", serde_json::json!({ "schema": "\"int\"" })).json();
    assert!(refused["message"].as_str().is_some_and(|it| it.contains("corelog remote restore")), "{refused}");
    tiered.cluster.cli(0).ok(&restore);
    // The old cluster may have assigned its first ids after its last backup.
    assert_eq!(register(&http, "new", &record_schema("New")), 10_001);
}
