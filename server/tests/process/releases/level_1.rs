//! Tests this build against state that only level 1 could store. `engine/docs/formats.md` describes the fixtures.

use std::fs;

use serde_json::{Value, json};
use testkit::Fetch;
use wire::protocol::Records;
use wire::record::batches;

use super::stored::{CLUSTER_ID, files, lose_disks, start, unpack};
use crate::broker::{Folder, await_some};
use crate::cli::Cli;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::commands::{numbers, produce};
use crate::durability::{apply, assert_described};
use crate::http_api::client::Http;
use crate::http_api::http_address;
use crate::schema_registry::{RELEASE_TOPIC, await_reservation, delete_topic, record_schema, register, registry_of};
use crate::security::write_file;
use crate::staging::{OPEN_BY_DEFAULT, WITH_ACLS};

const SINGLE_NODE: &[u8] = include_bytes!("../../fixtures/level-1/single-node.tar.gz");
const THREE_NODES: &[u8] = include_bytes!("../../fixtures/level-1/three-nodes.tar.gz");

/// Returns a list in `expected.json`, which has what the node's clients saw at level 1.
fn expected(folder: &Folder, key: &str) -> Vec<Value> {
    let text = fs::read(folder.path("expected.json")).expect("the fixture has the file");
    let all: Value = serde_json::from_slice(&text).expect("valid JSON");
    let list = all[key].as_array().expect("a list");
    assert!(!list.is_empty());
    list.clone()
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().expect("a string")
}

/// The only ACL of the topic `ranged` allows reading from 127.0.0.0/8, and a topic without ACLs is open.
fn assert_range_is_not_in_force(cli: &Cli) {
    cli.fails("topic consume ranged", 1, "Permission denied");
}

#[test]
fn an_ignored_range_allows_access_only_after_the_logged_command() {
    let folder = unpack(SINGLE_NODE, "level-1-range");
    let (broker, cli) = start(&folder, &["--log-level", "info,engine_control=error"]);
    assert_eq!(cli.json("cluster upgrade --dry-run")["from"], 3);
    assert_range_is_not_in_force(&cli);
    let log = broker.log();
    let (_, command) = log.lines().find_map(|line| line.split_once("run: corelog ")).expect("the log has the command");
    cli.ok(&command.replace('\'', ""));
    assert_eq!(cli.ok("topic consume ranged"), numbers(0..3));
}

#[test]
fn a_restore_marks_an_ignored_range_before_the_confirmation() {
    let folder = unpack(SINGLE_NODE, "level-1-store");
    lose_disks(&folder);
    let (_broker, cli) = start(&folder, &[]);
    let plan = cli.run("remote restore");
    let shown = plan.stdout + &plan.stderr;
    assert!(shown.contains("from 127.0.0.0/8 (this range had no effect below corelog.version 2)"), "{shown}");
    assert_eq!(cli.json("acl list"), json!([]));
    cli.ok(&format!("remote restore --confirm={CLUSTER_ID}"));
    assert_eq!(cli.json("acl list")[0]["host"], "127.0.0.0/8");
}

#[test]
fn only_a_request_for_it_weakens_a_relaxed_topic() {
    let folder = unpack(SINGLE_NODE, "level-1-relaxed");
    let (broker, cli) = start(&folder, &[]);
    let listed = || cli.json("cluster upgrade")["partly_relaxed_topics"].take();
    let upgraded = cli.ok("cluster upgrade");
    assert!(upgraded.contains("  corelog topic alter b --config durability=relaxed\n"), "{upgraded}");
    assert_eq!(apply(&cli, "[[topic]]\nname = 'a'\nconfig = { durability = 'relaxed' }"), json!([]));
    cli.ok("topic alter b --config retention.ms=30d --yes");
    cli.ok("topic alter c --config durability=relaxed --dry-run");
    assert_eq!(listed(), json!(["a", "b", "c"]));
    assert_described(&cli, "a", "set the config again: corelog topic alter a --config durability=relaxed");

    let again = "topic alter a --config durability=relaxed";
    assert!(cli.ok(again).contains("will no longer wait for the flush"));
    assert!(cli.ok(again).contains("already has these settings"));
    let http = Http::new(http_address(&broker.log()));
    http.send("PATCH", "topics/b", json!({"configs": {"durability": "relaxed"}})).expect(200);
    assert_eq!(listed(), json!(["c"]));
}

/// Schema registry G22.
#[test]
fn unmarked_schema_ids_keep_their_texts_their_records_and_their_producers() {
    let folder = unpack(SINGLE_NODE, "level-1-schemas");
    let (broker, cli) = start(&folder, &[]);
    let registry = registry_of(&broker.log());
    for saved in expected(&folder, "schemas") {
        let topic = text(&saved, "topic");
        let id_from = |path: &str| {
            let path = format!("/registry/subjects/{topic}-value{path}");
            registry.post(&path, saved["request"].clone()).expect(200).json()["id"].take()
        };
        assert_eq!(id_from(""), saved["id"], "a lookup for {topic} has found another id");
        let is_protobuf = saved["request"]["schemaType"] == "PROTOBUF";
        assert_eq!(id_from("/versions") != saved["id"], is_protobuf, "only an ambiguous schema gets an exact version");
        for (query, form) in saved["forms"].as_object().expect("the responses by query") {
            assert_eq!(&registry.get(&format!("/registry/schemas/ids/{}{query}", saved["id"])).json(), form);
        }
        assert_eq!(cli.ok(&format!("topic consume {topic} --decode")), saved["decoded"]);
    }
    assert!(broker.log().contains("ambiguous message indexes"));
}

#[test]
fn a_schema_id_is_not_reused_after_the_deletion_of_the_topic() {
    let folder = unpack(SINGLE_NODE, "level-1-ids");
    // Only a node that serves the registry reads the topic, and so learns which ids to reserve.
    let (broker, cli) = start(&folder, &["--console", "off"]);
    cli.fails(&format!("{RELEASE_TOPIC} --yes"), 1, "are not reserved yet");
    assert!(broker.stop().status.success());

    let (broker, cli) = start(&folder, &[]);
    await_reservation(&broker);
    delete_topic(&cli);
    assert!(broker.stop().status.success());

    let (broker, _) = start(&folder, &[]);
    let http = registry_of(&broker.log());
    // The ids below 1,001 are reserved. The fixture's failover skips 500,000 more.
    assert_eq!(["Age", "Name"].map(|name| register(&http, name, &record_schema(name))), [501_001, 501_002]);
    http.get("/registry/schemas/ids/1").expect(404);
}

#[test]
fn promoted_partitions_are_read_across_their_reset_markers_which_stay_unchanged() {
    let folder = unpack(SINGLE_NODE, "level-1-promoted");
    let (broker, cli) = start(&folder, &[]);
    let promoted = expected(&folder, "promoted");
    let marker_of = |saved: &Value| serde_json::from_value::<Vec<u8>>(saved["marker"].clone()).expect("a batch");
    for saved in &promoted {
        let topic = text(saved, "topic");
        // Some clients deliver the record of a control batch, so they must get the marker without one.
        let marker = marker_of(saved);
        let offset = i64::from_be_bytes(*marker.first_chunk().expect("a batch starts with its offset"));
        let request = Fetch::topic(topic).partition(0, offset).partition_max_bytes(1).build();
        let first_batch = Client::connect(broker.address).expect("the broker listens").request(&request, 12, |it| {
            let records = &it.responses[0].partitions[0].records;
            let bytes = Vec::from_iter(records.iter().flat_map(Records::slices)).concat();
            batches(&bytes).flatten().next().map(|batch| (batch.base_offset(), batch.record_count()))
        });
        assert_eq!(first_batch.expect("the broker responds"), Some((offset, 0)), "{topic}");
        produce(&cli, topic, "new\n");
        assert_eq!(cli.ok(&format!("topic consume {topic}")), format!("{}new\n", text(saved, "consumed")));
    }
    assert!(broker.stop().status.success());
    for saved in &promoted {
        let marker = marker_of(saved);
        let partition = files(&folder.path(&format!("data/{}-0", text(saved, "topic"))));
        let has_marker = |file: Vec<u8>| file.windows(marker.len()).any(|bytes| bytes == marker);
        assert!(partition.iter().flat_map(fs::read).any(has_marker), "{saved}");
    }
}

#[test]
fn a_killed_cluster_serves_all_its_records_once_every_node_has_started() {
    let saved = unpack(THREE_NODES, "level-1-cluster");
    let mut cluster = Cluster::new(179, &[1, 2, 3]);
    write_file(&saved, "secret", &"secret".repeat(8));
    let secret = saved.path("secret").display().to_string();
    let flags = [WITH_ACLS, OPEN_BY_DEFAULT, ["--cluster-secret", &secret]].concat();
    for (number, folder) in cluster.folders.iter().enumerate().take(4).skip(1) {
        fs::rename(saved.path(&format!("{number}/data")), folder.data()).expect("one file system");
    }
    (1..=2).for_each(|number| cluster.start(number, &flags));
    cluster.await_log(1, "which the nodes [3] have not reported");
    assert_eq!(crate::broker::listening(&cluster.log(1)), None, "a node serves clients at level 1");

    cluster.start(3, &flags);
    (1..=3).for_each(|number| cluster.await_ready(number));
    await_some("node 3 to catch up", || {
        let events = cluster.cli(1).json("topic describe events");
        let has_full_isr = |partition: &Value| partition["isr"].as_array().is_some_and(|isr| isr.len() == 3);
        events["partitions"].as_array()?.iter().all(has_full_isr).then_some(())
    });
    assert_eq!(cluster.cli(1).json("cluster upgrade --dry-run")["from"], 3);
    // Node 3 had missed the second half of the records. Without node 1, the partitions depend on its copies.
    cluster.stop(1);
    let cli = cluster.cli(3);
    for partition in 0..3 {
        assert_eq!(cli.ok(&format!("topic consume events --partition {partition}")), numbers(0..200));
    }
    let latest = await_some("the end of the open transaction", || {
        cli.run("txn abort writer --yes");
        Some(cli.run("topic consume accounts")).filter(|ran| ran.status == 0)
    })
    .stdout;
    assert!(latest.ends_with("committed 4\n") && !latest.contains("aborted") && !latest.contains("open"), "{latest}");
    let committed = || cli.json("group describe readers")["partitions"][0]["committed"].as_i64();
    assert_eq!(await_some("the group's offset", committed), 50);
    assert_range_is_not_in_force(&cli);
}
