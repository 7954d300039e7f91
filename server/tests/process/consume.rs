//! Tests the topic lists, groups, filters and templates of `corelog topic consume`, and Ctrl-C in `produce`.

mod lines;
mod unprinted;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;

use crate::broker::{Broker, Folder, await_some, signal};
use crate::cli::{Cli, Ran};

fn start(folder: &Folder, partitions: u32) -> (Broker, Cli) {
    let broker = Broker::start(folder, "").expect("the broker starts");
    let cli = Cli::new(broker.address);
    cli.ok(&format!("topic create t -p {partitions}"));
    (broker, cli)
}

/// Writes the `numbers` as keys and values.
fn produce(cli: &Cli, numbers: std::ops::Range<u32>) {
    let lines = String::from_iter(numbers.map(|number| format!("{number}:{number}\n")));
    cli.run_with_input("topic produce t --key-separator :", lines.as_bytes()).expect_status(0);
}

fn sorted(output: &str) -> Vec<u32> {
    let mut numbers = Vec::from_iter(output.lines().filter_map(|line| line.parse().ok()));
    numbers.sort_unstable();
    numbers
}

#[test]
fn a_group_continues_exactly_after_the_printed_records() {
    let folder = Folder::new("consume-group");
    let (_broker, cli) = start(&folder, 3);
    produce(&cli, 0..100);
    let output = [7, 1, 92].map(|records| cli.ok(&format!("topic consume t --group g -n {records}"))).concat();
    assert_eq!(sorted(&output), Vec::from_iter(0..100));
    let group = cli.json("group describe g");
    assert!(group["lag"] == 0 && group["state"] == "Empty", "{group}");
}

/// Creates the topics `t`, `t2` and `other`, each with the records 0 to 9 in two partitions.
fn start_with_three_topics(folder: &Folder) -> (Broker, Cli) {
    let (broker, cli) = start(folder, 2);
    cli.ok("topic create t2 other -p 2");
    let lines = String::from_iter((0..10).map(|number| format!("{number}:{number}\n")));
    for topic in ["t", "t2", "other"] {
        cli.run_with_input(&format!("topic produce {topic} --key-separator :"), lines.as_bytes()).expect_status(0);
    }
    (broker, cli)
}

/// Checks that `output` has each record of `topics` exactly once, as `TOPIC:VALUE`.
fn assert_records_of(topics: &[&str], output: &str) {
    let mut lines = Vec::from_iter(output.lines());
    lines.sort_unstable();
    let mut expected = Vec::from_iter(topics.iter().flat_map(|it| (0..10).map(move |number| format!("{it}:{number}"))));
    expected.sort_unstable();
    assert_eq!(lines, expected);
}

#[test]
fn lists_and_expressions_select_several_topics() {
    let folder = Folder::new("consume-several");
    let (_broker, cli) = start_with_three_topics(&folder);
    for (selection, topics) in [
        ("t other t", &["other", "t"][..]),
        ("--regex t.*", &["t", "t2"]),
        ("--regex t", &["t"]),
        ("-r t|other t.?", &["other", "t", "t2"]),
    ] {
        assert_records_of(topics, &cli.ok(&format!("topic consume {selection} -t {{topic}}:{{value}}")));
        assert_eq!(cli.json(&format!("topic consume {selection} -n 1"))["topic"], topics[0]);
        let described = cli.json(&format!("topic describe {selection}"));
        let described = described.as_array().expect("a list");
        assert_eq!(Vec::from_iter(described.iter().filter_map(|it| it["name"].as_str())), topics);
        assert!(described.iter().all(|it| it["max_records"] == 10), "{described:?}");
    }
    assert_eq!(cli.json("topic consume t -n 1").get("topic"), None);
    assert_eq!(cli.ok("topic describe t t2").matches("\nRecords: up to 10\n").count(), 2);
    for command in ["consume", "describe"] {
        cli.fails(&format!("topic {command} t ohter"), 1, "Did you mean other?");
        cli.fails(&format!("topic {command} --regex t the"), 1, "No topic matches the.");
        cli.fails(&format!("topic {command} --regex t)|(t2"), 2, "is not a regular expression");
    }

    cli.ok("topic create merged -p 2");
    let lines = cli.ok("topic consume t t2 --json");
    cli.run_with_input("topic produce merged --format json", lines.as_bytes()).expect_status(0);
    assert_eq!(cli.json("topic describe merged")["max_records"], 20);
}

#[test]
fn a_group_keeps_its_offsets_in_several_topics_apart() {
    let folder = Folder::new("consume-group-several");
    let (_broker, cli) = start_with_three_topics(&folder);
    let consume = |records: u32| cli.ok(&format!("topic consume -r .* -g g -n {records} -t {{topic}}:{{value}}"));
    assert_records_of(&["other", "t", "t2"], &[3, 11, 16].map(consume).concat());
    assert_eq!(cli.json("group describe g")["lag"], 0);
}

#[test]
#[ignore = "long"]
fn a_member_with_a_blocked_output_commits_what_it_has_printed() {
    let folder = Folder::new("consume-blocked");
    let (_broker, cli) = start(&folder, 1);
    produce(&cli, 0..100_000);
    let mut member = cli.command("topic consume t -g g").stdout(Stdio::piped()).spawn().expect("the process runs");
    let committed = || {
        let group: serde_json::Value = serde_json::from_str(&cli.run("group describe g --json").stdout).ok()?;
        group["partitions"][0]["committed"].as_u64().filter(|offset| *offset > 0)
    };
    await_some("a commit", committed);
    signal(&member, "-TERM");
    assert!(member.wait().expect("the process ends").success());
    let printed = std::io::read_to_string(member.stdout.take().expect("a pipe")).expect("the output is text");
    let committed = committed().expect("an offset") as u32;
    assert!(committed < 100_000 && sorted(&printed).into_iter().eq(0..committed), "{committed}");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the members print to files")]
fn members_share_the_partitions_and_leave_at_ctrl_c() {
    let folder = Folder::new("consume-members");
    let (_broker, cli) = start(&folder, 4);
    let join = |name: &str| {
        let output = File::create(folder.path(name)).expect("the folder is writable");
        cli.command("topic consume t -g g").stdout(output).spawn().expect("the process runs")
    };
    let read = |name: &str| fs::read_to_string(folder.path(name)).expect("the file exists");
    let await_all = |total: u32| {
        let printed = await_some("the records", || {
            Some(sorted(&(read("a") + &read("b")))).filter(|it| it.len() >= total as usize)
        });
        assert_eq!(printed, Vec::from_iter(0..total));
    };
    let first = join("a");
    produce(&cli, 0..100);
    await_some("the first member", || (!read("a").is_empty()).then_some(()));
    let second = join("b");
    await_some("the rebalance", || {
        let group = cli.json("group describe g");
        let owners = BTreeSet::from_iter(group["partitions"].as_array()?.iter().map(|it| it["member"].as_str()));
        (owners.len() == 2 && !owners.contains(&None)).then_some(())
    });
    produce(&cli, 100..200);
    await_all(200);
    assert!(!read("b").is_empty());
    for (member, total) in [(first, 300), (second, 0)] {
        signal(&member, "-TERM");
        Ran::from(member.wait_with_output().expect("the process ends")).expect_status(0);
        if total > 0 {
            produce(&cli, 200..total);
            await_all(total);
        }
    }
    assert_eq!(cli.json("group describe g")["state"], "Empty");
}

#[test]
fn records_are_selected_by_json_fields_and_headers() {
    let folder = Folder::new("consume-filters");
    let (_broker, cli) = start(&folder, 1);
    let values = "{\"user\": {\"id\": 42, \"name\": \"Ann\"}}\n{\"user\": {\"id\": 420}}\nnot JSON\n";
    cli.run_with_input("topic produce t -H source=web", values.as_bytes()).expect_status(0);
    cli.run_with_input("topic produce t -H source=app -H retry=", values.as_bytes()).expect_status(0);
    for (filter, offsets) in [
        ("--where user.id=42", "0 3"),
        ("--where user.id --header retry", "3 4"),
        ("--where user.id=42 --where user.name=Bob", ""),
        ("-H source=web", "0 1 2"),
        ("--grep ann", ""),
        ("--grep ann -i", "0 3"),
    ] {
        assert_eq!(
            cli.ok(&format!("topic consume t -t {{offset}} {filter}")).replace('\n', " ").trim(),
            offsets,
            "{filter}"
        );
    }
    assert_eq!(cli.ok("topic consume t -n 1 -t {value.user.name}@{header.source}"), "Ann@web\n");
}

#[test]
fn an_interrupted_producer_counts_its_records_and_drops_a_partial_line() {
    let folder = Folder::new("produce-interrupted");
    let (_broker, cli) = start(&folder, 1);
    let mut producer = cli.command("topic produce t").stdin(Stdio::piped()).spawn().expect("the process runs");
    let mut input = producer.stdin.take().expect("the input is a pipe");
    input.write_all(b"one\ntwo\nthr").expect("the process reads");
    await_some("the records", || (cli.ok("topic consume t") == "one\ntwo\n").then_some(()));
    signal(&producer, "-TERM");
    let ran = Ran::from(producer.wait_with_output().expect("the process ends")).expect_status(130);
    assert_eq!(ran.stderr, "corelog: Interrupted. Wrote 2 records to t.\n");
    assert_eq!(cli.ok("topic consume t"), "one\ntwo\n");
}

/// The broker withholds a response that does not fit into the rest of the quota, and the other reader never stops.
#[test]
#[ignore = "long"]
fn a_backlog_is_read_beside_another_reader_under_one_quota() {
    let folder = Folder::new("consume-quota");
    let (_broker, cli) = start(&folder, 1);
    let line = "x".repeat(9_999) + "\n";
    for _ in 0..19 {
        cli.run_with_input("topic produce t", line.repeat(5).as_bytes()).expect_status(0);
    }
    cli.ok("topic create other");
    cli.run_with_input("topic produce other", line.repeat(2).as_bytes()).expect_status(0);
    cli.ok("quota set --default-client-id --consume 100000");
    for _ in 0..10 {
        cli.ok("topic consume other");
    }
    let output = folder.path("output");
    let mut reader = cli.command("topic consume t").stdout(File::create(&output).unwrap()).spawn().unwrap();
    let printed = || fs::read_to_string(&output).unwrap().lines().count();
    await_some("the first records", || {
        cli.ok("topic consume other");
        (printed() > 0).then_some(())
    });
    assert!(reader.wait().unwrap().success());
    assert_eq!(printed(), 95);
}
