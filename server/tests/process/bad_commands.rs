//! Tests that commands ask before they delete records, report partial work, and name remedies that work.

use std::io::{BufRead, BufReader};
use std::sync::mpsc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::broker::await_some;
use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::commands::{numbers, produce, single_node};
use crate::security::{start, write_file};

#[test]
fn consume_names_the_deleted_offsets_that_it_was_asked_for() {
    let (_folder, _broker, cli) = single_node("consume-deleted");
    cli.ok("topic create t");
    produce(&cli, "t", numbers(0..10));
    cli.ok("topic trim t --to 6 --yes");
    let ran = cli.run("topic consume t --from 2 --until 8").expect_status(3);
    assert!(ran.stdout == numbers(6..8) && ran.stderr.contains("offsets 2 to 5 of t-0"), "{ran:?}");
    cli.fails("topic consume t --from 1 --until 3", 3, "offsets 1 to 2 of t-0");
    assert_eq!(cli.ok("topic consume t --from -100"), numbers(6..10));
}

/// Runs `topic consume t --follow` with `flags`, and returns its first line. Calls `write` until there is one.
fn first_followed(cli: &Cli, flags: &str, mut write: impl FnMut()) -> String {
    let mut tool = cli.command(&format!("topic consume t --follow {flags}")).spawn().expect("the process runs");
    let lines = BufReader::new(tool.stdout.take().expect("stdout is a pipe")).lines();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let line = (0..40).find_map(|_| receiver.recv_timeout(Duration::from_secs(1)).inspect_err(|_| write()).ok());
    tool.kill().and_then(|()| tool.wait()).expect("the tool can be stopped");
    line.expect("the tool prints a record")
}

#[test]
fn follow_waits_for_an_offset_beyond_the_end() {
    let (_folder, _broker, cli) = single_node("follow-beyond");
    cli.ok("topic create t");
    produce(&cli, "t", numbers(0..3));
    assert_eq!(first_followed(&cli, "--from 5", || produce(&cli, "t", numbers(3..6))), "5");
}

#[test]
fn follow_from_an_offset_reads_a_new_partition_from_its_start() {
    let (_folder, _broker, cli) = single_node("follow-offset-partitions");
    cli.ok("topic create t");
    produce(&cli, "t", numbers(0..3));
    let mut tool = cli.command("topic consume t --from 2 --follow -n 2").spawn().expect("the process runs");
    let mut lines = BufReader::new(tool.stdout.take().expect("stdout is a pipe")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("2"));
    cli.ok("topic alter t --partitions 2");
    produce(&cli, "t -p 1", numbers(10..13));
    assert_eq!(lines.next().as_deref(), Some("10"));
    assert!(tool.wait().expect("the tool ends").success());
}

#[test]
fn follow_reads_new_partitions() {
    let (_folder, _broker, cli) = single_node("follow-partitions");
    cli.ok("topic create t");
    let write = || {
        cli.ok("topic alter t --partitions 2");
        produce(&cli, "t -p 1", "new\n");
    };
    assert_eq!(first_followed(&cli, "", write), "new");
}

#[test]
fn a_command_that_can_delete_records_counts_them_and_asks() {
    let (folder, _broker, cli) = single_node("counted-deletions");
    cli.ok("topic create t -p 2");
    cli.ok("topic create keyed -c cleanup.policy=compact -c min.compaction.lag.ms=1h -c retention.ms=9d");
    produce(&cli, "t", numbers(0..9));
    produce(&cli, "keyed --key k", numbers(0..4));
    write_file(&folder, "topics.toml", "[[topic]]\nname = 't'\nconfig = { 'retention.time' = 'record' }\n");
    let apply = format!("apply -f {}", folder.path("topics.toml").display());
    let commands = [
        ("topic alter t -c retention.time=record", "up to 9"),
        ("topic alter t -c retention.bytes=1", "up to 9"),
        ("topic alter keyed --unset min.compaction.lag.ms", "up to 4"),
        ("topic alter keyed -c delete.retention.ms=1s", "up to 4"),
        ("topic alter keyed -c cleanup.policy=delete", "up to 4"),
        (&apply, "up to 9"),
        ("topic delete t keyed", "up to 13"),
        ("cluster config set log.retention.ms=1h", "up to 9"),
        ("cluster config set log.cleaner.delete.retention.ms=1s", "up to 4"),
    ];
    let is_silent = |(words, count): &&(&str, &str)| {
        let ran = cli.run(words);
        ran.status != 2 || !ran.stderr.contains(count)
    };
    assert_eq!(Vec::from_iter(commands.iter().filter(is_silent)), [] as [&(&str, &str); 0]);
    cli.ok("topic alter t -c delete.retention.ms=1s -c retention.ms=30d");
    // The default, from `log.retention.hours`, is shorter.
    cli.ok("cluster config set log.retention.ms=30d");
}

#[test]
fn partial_work_exits_with_3_and_names_the_rest() {
    let folder = crate::broker::Folder::new("partial-work");
    let acls = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
                allow.everyone.if.no.acl.found=true\n";
    write_file(&folder, "server.properties", acls);
    let broker = start(&folder, "--config server.properties --listen 127.0.0.1:0 --http off").expect("it starts");
    let cli = Cli::new(broker.address);
    for topic in ["a", "b", "c"] {
        cli.ok(&format!("topic create {topic}"));
    }
    let produced = cli.run_with_input("topic produce a --key-separator =", b"k=v\nv\n");
    cli.ok("acl set --user ANONYMOUS --topic b --operation describe");
    cli.fails("topic delete a b c --yes", 3, "Not deleted: b");
    assert!(produced.status == 3 && produced.stderr.contains("Line 2"), "{produced:?}");
    assert_eq!(cli.json("topic list").as_array().map(Vec::len), Some(1));
}

#[test]
fn a_move_changes_neither_the_replica_count_nor_the_health_of_a_topic() {
    let (cluster, cli) = crate::scaling::start(94, 2, &[0]);
    cluster.create_topic(&[1]);
    let topic = crate::client::TOPIC;
    produce(&cli, topic, format!("{}\n", "x".repeat(100_000)).repeat(20));
    cli.ok("node decommission 1 --yes --detach --throttle 1KiB/s");
    let replicas = || cli.json(&format!("topic describe {topic}"))["partitions"][0]["replicas"].clone();
    await_some("the move", || (replicas() == json!([0, 1])).then_some(()));
    let row = cli.json("topic list")[0].clone();
    assert_eq!([&row["replicas"], &row["under_replicated"]], [1, 0]);
    assert_eq!(cli.json(&format!("topic describe {topic}"))["replicas"], 1);
    let file = format!("[[topic]]\nname = '{topic}'\nreplicas = 1\npartitions = 2\n");
    cli.run_with_input("apply -f - --yes", file.as_bytes()).expect_status(0);
    assert_eq!(cli.json(&format!("topic describe {topic}"))["partitions"][1]["replicas"], json!([0]));
}

#[test]
fn a_dead_node_of_an_old_release_does_not_block_the_upgrade() {
    let mut cluster = Cluster::new(95, &[0]);
    (0..3).for_each(|number| cluster.start(number, &[]));
    (0..3).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[0, 2]);
    (0..3).for_each(|number| cluster.kill(number));
    (0..2).for_each(|number| cluster.start(number, &crate::operations::NEXT_BUILD));
    (0..2).for_each(|number| cluster.await_ready(number));
    let cli = cluster.cli(0);
    let remedy = "corelog node unregister 2";
    await_some("the remedy", || cli.run("cluster upgrade").stderr.contains(remedy).then_some(()));
    cli.fails("node unregister 2", 2, "--yes");
    for words in ["node unregister 2 --yes", "cluster upgrade", "node decommission 2 --yes"] {
        await_some(words, || (cli.run(words).status == 0).then_some(()));
    }
    let replicas: Value = cli.json(&format!("topic describe {}", crate::client::TOPIC))["partitions"][0].clone();
    assert!(!replicas["replicas"].as_array().expect("a list").contains(&json!(2)), "{replicas}");
}
