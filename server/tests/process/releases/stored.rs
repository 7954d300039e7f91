//! Tests that this build serves the directories that a release has left after a kill, and restores its remote store.
//!
//! No assertion may depend on the time that has passed since the fixture was written.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use testkit::archive;
use wire::protocol::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use wire::protocol::messages::share_group_heartbeat::ShareGroupHeartbeatRequest;

use super::fixtures;
use crate::broker::{Broker, Folder, await_some};
use crate::cli::Cli;
use crate::commands::{numbers, produce, single_node};
use crate::explain::members::Member;
use crate::schema_registry::{record_schema, register, registry_of};
use crate::security::write_file;
use crate::staging::{OPEN_BY_DEFAULT, Stage, WITH_ACLS};

pub(super) const CLUSTER_ID: &str = "MkU3OEVBNTcwNTJENDM2Qg";
const DIRECTORIES: [&str; 3] = ["data", "journal", "store"];

/// The node stores its paths. Through `/proc/self/cwd`, they are the same in every folder.
const CONFIG: &str = r#"
data-dir = "/proc/self/cwd/data"
journal-dir = "/proc/self/cwd/journal"
remote-store = "file:///proc/self/cwd/store"
mirror-dir = "mirrors"
listen = "127.0.0.1:0"
http = "127.0.0.1:0"
shards = 1
memory = "128MiB"
journal = "32MiB"
"log.retention.ms" = -1
"log.retention.check.interval.ms" = 100
"offsets.retention.minutes" = 2147483647
"offsets.topic.num.partitions" = 3
"transaction.state.log.num.partitions" = 3
"share.coordinator.state.topic.num.partitions" = 3
"group.initial.rebalance.delay.ms" = 0
"remote.log.manager.task.interval.ms" = 100
"remote.backup.interval.ms" = 100
"#;

/// A file for `corelog apply`.
const TOPICS: &str = r#"
[[topic]]
name = "tiered"
partitions = 1
replicas = 1
config = { "remote.storage.enable" = true, "segment.ms" = 100, "local.retention.bytes" = 1 }
"#;

/// A record as `corelog topic consume --json` exports it and `corelog topic produce --format json` imports it.
const EXPORTED: &str = concat!(
    r#"{"partition":0,"offset":0,"timestamp":1700000000000,"key":{"base64":"/w=="},"value":"only in the journal","#,
    r#""headers":[{"key":"h","value":null}]}"#,
    "\n"
);

pub(super) fn start(folder: &Folder, flags: &[&str]) -> (Broker, Cli) {
    for name in DIRECTORIES.into_iter().chain(["mirrors"]) {
        fs::create_dir_all(folder.path(name)).expect("the folder is writable");
    }
    write_file(folder, "node.toml", CONFIG);
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.current_dir(folder.path("")).env_remove("CORELOG_FAULT").env_remove("CORELOG_LOG");
    command
        .args(["--config", "node.toml", "--cluster-id", CLUSTER_ID])
        .args(WITH_ACLS)
        .args(OPEN_BY_DEFAULT)
        .args(flags);
    let broker = Broker::spawn(folder, &mut command).expect("the broker starts");
    let cli = Cli::new(broker.address);
    (broker, cli)
}

pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns true if a file below `dir` contains `text`. An incomplete object, whose name has a `#`, does not count.
fn has_text(dir: &Path, text: &str) -> bool {
    let complete = files(dir).into_iter().filter(|path| !path.to_string_lossy().contains('#'));
    complete.flat_map(fs::read).any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

/// Writes 10 plain, 3 aborted and 3 committed records, which end at offset 18.
fn fill(stage: Stage, cli: &Cli, topic: &str) {
    produce(cli, &format!("{topic} -z zstd"), numbers(0..10));
    stage.open_transaction(&format!("aborted-{topic}"), &[topic]);
    cli.ok(&format!("txn abort aborted-{topic} --yes"));
    assert_eq!(stage.commit_transaction(&stage.open_transaction(&format!("committed-{topic}"), &[topic])), 0);
    await_some("the markers", || (stage.stable_offset(topic) == 18).then_some(()));
}

/// Returns the records of [`fill`] that a consumer gets.
fn committed_records() -> String {
    numbers(0..10) + &("#".repeat(100) + "\n").repeat(3)
}

fn create_groups(stage: Stage, cli: &Cli) {
    Member::join(stage, "classic", "tiered").commit(4);
    cli.ok("group seek consumer --topic tiered --to 5 --yes");
    let join = ConsumerGroupHeartbeatRequest {
        group_id: "consumer".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["tiered".into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    stage.succeed(&join, 1, |response| (response.error_code, ()));
    for member_epoch in [0, -1] {
        let heartbeat = ShareGroupHeartbeatRequest {
            group_id: "share".into(),
            member_id: "m".into(),
            member_epoch,
            subscribed_topic_names: Some(vec!["tiered".into()]),
            rack_id: None,
        };
        stage.succeed(&heartbeat, 1, |response| (response.error_code, ()));
    }
    cli.ok("group seek share --topic tiered --to 6 --yes");
}

/// Runs a node, kills it, and returns the archive of its files.
fn generate() -> Vec<u8> {
    let folder = Folder::new("release-generator");
    let (broker, cli) = start(&folder, &[]);
    let stage = Stage(broker.address);
    cli.run_with_input("apply -f - --yes", TOPICS.as_bytes()).expect_status(0);
    cli.ok("topic create local");
    cli.ok("topic create recent");
    ["tiered", "local"].into_iter().for_each(|topic| fill(stage, &cli, topic));
    create_groups(stage, &cli);
    cli.run_with_input("user set ada --password-file -", b"an example password").expect_status(0);
    cli.ok("acl set --user ada --topic secret --operation read");
    cli.ok("quota set --user ada --produce 1MiB/s");
    assert_eq!(register(&registry_of(&broker.log()), "orders", &record_schema("Order")), 1);

    let (_source_folder, source, source_cli) = single_node("release-source");
    source_cli.ok("topic create mirrored -c retention.ms=-1");
    produce(&source_cli, "mirrored", numbers(0..5));
    write_file(&folder, "mirrors/copy.properties", &format!("bootstrap.servers={}", source.address));
    cli.ok("mirror create copy --topics mirrored");
    cli.ok("mirror sync copy --timeout 1m");

    await_some("the upload", || (cli.json("remote status")["partitions"][0]["remote_end_offset"] == 18).then_some(()));
    for text in [r#""name":"mirrored""#, r#""offset":4,"metadata""#, r#""offset":5,"metadata""#, "Order"] {
        await_some(text, || has_text(&folder.path("store/backup"), text).then_some(()));
    }
    // A clean stop moves the records so far into segments.
    assert!(broker.stop().status.success());
    let (broker, cli) = start(&folder, &[]);
    Stage(broker.address).open_transaction("open", &["local"]);
    produce(&cli, "recent --format json", EXPORTED);
    drop(broker);
    assert!(!has_text(&folder.path("data/recent-0"), "only in the journal"), "the kill came too late; try again");
    pack(&folder)
}

fn pack(folder: &Folder) -> Vec<u8> {
    archive::pack(DIRECTORIES.iter().flat_map(|name| files(&folder.path(name))).map(|path| {
        let name = path.strip_prefix(folder.path("")).expect("the file is in the folder");
        (name.to_owned(), fs::read(&path).expect("the file is readable"))
    }))
}

pub(super) fn unpack(archive: &[u8], name: &str) -> Folder {
    let folder = Folder::new(name);
    for (name, contents, length) in archive::unpack(archive) {
        let path = folder.path("").join(name);
        fs::create_dir_all(path.parent().expect("the file is in the folder")).expect("the folder is writable");
        let mut file = fs::File::create(path).expect("the folder is writable");
        file.write_all(&contents).and_then(|()| file.set_len(length as u64)).expect("the file is writable");
    }
    folder
}

fn committed_offset(cli: &Cli, group: &str) -> Value {
    cli.json(&format!("group describe {group}"))["partitions"][0]["committed"].clone()
}

/// Checks the state that both the directories and the remote store have.
fn assert_backed_up_state(broker: &Broker, cli: &Cli) {
    assert_eq!(cli.ok("topic consume tiered"), committed_records());
    assert_eq!(["classic", "consumer"].map(|group| committed_offset(cli, group)), [4, 5]);
    assert!(cli.ok("acl list --user ada").contains("secret"));
    assert_eq!(cli.json("quota list")[0]["limits"], json!({ "producer_byte_rate": 1_048_576.0 }));
    let registry = registry_of(&broker.log());
    assert!(register(&registry, "refunds", &record_schema("Refund")) > 1);
    assert_eq!(registry.get("/registry/schemas/ids/1").json()["schema"], record_schema("Order"));
    cli.run_with_input("apply -f - --yes", TOPICS.as_bytes()).expect_status(0);
    produce(cli, "tiered", "new\n");
    assert_eq!(cli.ok("topic consume tiered --from 18"), "new\n");
}

fn assert_directories_are_served(folder: &Folder) {
    let (broker, cli) = start(folder, &[]);
    assert!(cli.json("cluster status")["version"].as_i64() >= Some(3));
    assert_backed_up_state(&broker, &cli);
    assert_eq!(cli.ok("topic consume recent --json"), EXPORTED);
    produce(&cli, "recent --format json", EXPORTED);
    assert_eq!(committed_offset(&cli, "share"), 6);
    let groups = cli.json("group list")["groups"].clone();
    assert_eq!([0, 1, 2].map(|index| &groups[index]["kind"]), ["classic", "consumer", "share"]);
    assert!(cli.ok("user list").contains("ada"));

    // The timeout of the open transaction may have aborted it already.
    await_some("the abort", || {
        cli.run("txn abort open --yes");
        (Stage(broker.address).stable_offset("local") >= 22).then_some(())
    });
    assert_eq!(cli.ok("topic consume local"), committed_records());

    assert_eq!(cli.ok("topic consume mirrored"), numbers(0..5));
    let refused = cli.run_with_input("topic produce mirrored", b"early").expect_status(1);
    assert!(refused.stderr.contains("copy of a mirror"), "{refused:?}");
    // A repair could hide that this build has misread a file.
    assert!(!broker.log().contains("corrupt "), "{}", broker.log());
}

pub(super) fn lose_disks(folder: &Folder) {
    for name in ["data", "journal"] {
        fs::remove_dir_all(folder.path(name)).expect("the folder is writable");
    }
}

fn assert_store_is_restored(folder: &Folder) {
    lose_disks(folder);
    let (broker, cli) = start(folder, &[]);
    cli.ok(&format!("remote restore --confirm={CLUSTER_ID}"));
    assert_backed_up_state(&broker, &cli);
}

#[test]
fn the_directories_are_served_and_the_store_is_restored() {
    for (release, archive) in fixtures("killed-node.tar.gz", generate) {
        assert_directories_are_served(&unpack(&archive, &format!("release-{release}-directories")));
        assert_store_is_restored(&unpack(&archive, &format!("release-{release}-store")));
    }
}
