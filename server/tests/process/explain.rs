//! Stages faults on real brokers, and compares the output of `corelog explain`, `cluster health` and `node ok-to-stop`
//! with the texts in the folder `explain`. `UPDATE_GOLDEN=1` rewrites those texts.

mod lag_causes;
pub(crate) mod members;

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use engine_coordinator::partition_of;
use regex_automata::meta::Regex;
use serde_json::Value;
use testkit::Produce;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::record::BatchBuilder;

use self::members::{Member, commit_offset};
use crate::broker::{Folder, await_some};
use crate::cli::{Cli, Ran};
use crate::cluster::Cluster;
use crate::staging::{NO_VERIFICATION, OPEN_BY_DEFAULT, Stage, WITH_ACLS, acl, single_broker};

/// The text that differs between runs, with its placeholder.
const VOLATILE: [(&str, &str); 7] = [
    (r"127\.[0-9.]+:[0-9]+", "<address>"),
    (r"[0-9]+ (ms|s|min|h)(?-u:\b)", "<time>"),
    // An operation has an estimate only while it has recently made progress.
    (", with about <time> to go", ""),
    (r"[0-9.]+ (B|KiB|MiB|GiB|TiB)(?-u:\b)", "<size>"),
    (r"[0-9,]+ records? per second", "<rate>"),
    (r"[0-9]+,[0-9]{3} records", "<many> records"),
    (r"(?:Producer|--producer-id) ([0-9]+)", "<id>"),
];
/// The beginnings of the notes that depend on the machine's free space, or on when nodes report their load.
const VOLATILE_NOTES: [&str; 3] =
    ["Note: A disk of node", "Note: The load is spread", "has more or less than its share"];

fn normalized(output: &str) -> String {
    let is_stable = |paragraph: &&str| !VOLATILE_NOTES.iter().any(|note| paragraph.contains(note));
    let mut text = output.trim_end().split("\n\n").filter(is_stable).collect::<Vec<_>>().join("\n\n") + "\n";
    for (pattern, placeholder) in VOLATILE {
        let pattern = Regex::new(pattern).expect("the pattern is valid");
        let group = usize::from(placeholder == "<id>");
        let matches: Vec<_> = pattern.captures_iter(&text).filter_map(|it| it.get_group(group)).collect();
        matches.into_iter().rev().for_each(|span| text.replace_range(span.range(), placeholder));
    }
    text
}

/// Repeats a command until it reports `cause` and prints the golden text `name`. Returns the finding with that cause.
#[track_caller]
pub(crate) fn expect(cli: &Cli, name: &str, words: &str, cause: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/process/explain/{name}.txt"));
    let arguments = match words.starts_with("explain") {
        true if words.contains("--stuck-after") => format!("{words} --commit-interval 300ms"),
        true => format!("{words} --commit-interval 300ms --stuck-after 300ms"),
        false => words.to_owned(),
    };
    let (is_update, deadline) = (std::env::var_os("UPDATE_GOLDEN").is_some(), Instant::now() + Duration::from_secs(60));
    let mut golden = if is_update { String::new() } else { fs::read_to_string(&path).expect("the golden text exists") };
    loop {
        let (json, ran) = thread::scope(|scope| {
            let json = scope.spawn(|| cli.run(&format!("{arguments} --json")));
            let ran = cli.run(&arguments);
            (json.join().expect("the command runs"), ran)
        });
        let explanation: Value = serde_json::from_str(&json.stdout).unwrap_or_default();
        let finding = match cause {
            "" => (explanation["healthy"] == true).then_some(&explanation),
            _ => explanation["findings"].as_array().and_then(|all| all.iter().find(|it| it["cause"] == cause)),
        };
        let text = format!("$ corelog {words}\n{}[exit status {}]\n", normalized(&ran.stdout), ran.status);
        if let Some(finding) = finding.filter(|_| text == golden) {
            if is_update {
                fs::write(&path, text).expect("the folder is writable");
            }
            return finding.clone();
        }
        assert!(
            Instant::now() < deadline,
            "{name}: expected {cause} and\n{golden}\nbut got\n{text}{}{}",
            ran.stderr,
            json.stdout
        );
        if is_update {
            golden = text;
        }
        thread::sleep(Duration::from_millis(200));
    }
}

/// Runs the command of a finding's step, with more `flags`. It must succeed.
#[track_caller]
fn follow(cli: &Cli, finding: &Value, step: usize, flags: &str) -> String {
    let command = finding["next"][step]["command"].as_str().expect("the step has a command");
    cli.ok(&format!("{} {flags}", command.strip_prefix("corelog ").expect("a corelog command")))
}

/// Ends a background thread when dropped, also if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn problems_of_groups() {
    let folder = Folder::new("explain-groups");
    let broker = single_broker(&folder, &[["--set", "group.initial.rebalance.delay.ms=0"]]);
    let (cli, stage) = (&Cli::new(broker.address), Stage(broker.address));
    for (topic, records) in [("orders", 100), ("logs", 100), ("clicks", 2_000), ("history", 5_000)] {
        stage.create(topic, &[&[0]], &[]);
        stage.produce(topic, records);
    }
    (0..5).for_each(|_| stage.produce("history", 5_000));
    for (group, topic, offset) in [("shipping", "orders", 100), ("reports", "orders", 40), ("audit", "logs", 10)] {
        commit_offset(stage, group, topic, offset);
    }
    let [_shipping, billing, search, mail] =
        ["shipping", "billing", "search", "mail"].map(|group| Member::join(stage, group, "orders"));
    billing.commit(60);
    mail.commit(100);
    let (_joining, _standby) = (search.begin_rebalance(), mail.add_idle_member());
    cli.ok("topic trim logs --to 70 --yes");

    expect(cli, "healthy-group", "explain shipping", "");
    expect(cli, "no-members", "explain reports", "no_members");
    let stuck = expect(cli, "member-stuck", "explain billing", "member_stuck");
    assert_eq!(follow(cli, &stuck, 0, "").lines().count(), 1);
    expect(cli, "no-recent-commit", "explain billing --stuck-after 10m", "no_recent_commit");
    expect(cli, "rebalance-stuck", "explain search", "rebalance_stuck");
    expect(cli, "idle-members", "explain mail", "idle_members");
    let deleted = expect(cli, "offsets-deleted", "explain audit", "offsets_deleted");
    follow(cli, &deleted, 0, "--yes");
    assert_eq!(
        cli.json("explain audit --commit-interval 100ms --stuck-after 100ms")["findings"][0]["cause"],
        "no_members"
    );

    let (analytics, backfill, is_done) = (
        Member::join(stage, "analytics", "clicks"),
        Member::join(stage, "backfill", "history"),
        AtomicBool::new(false),
    );
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                stage.produce("clicks", 20);
                analytics.commit(round);
                backfill.commit(10 * round);
                thread::sleep(Duration::from_millis(50));
            }
        });
        expect(cli, "lag-rising", "explain analytics", "lag_rising");
        expect(cli, "lag-falling", "explain backfill", "lag_falling");
    });
}

#[test]
fn problems_of_transactions_and_names() {
    let folder = Folder::new("explain-transactions");
    let broker = single_broker(&folder, &[NO_VERIFICATION]);
    let (cli, stage) = (&Cli::new(broker.address), Stage(broker.address));
    for topic in ["orders", "payments", "refunds"] {
        stage.create(topic, &[&[0]], &[]);
        stage.produce(topic, 10);
    }
    stage.create("ledger", &[&[0], &[0]], &[("min.insync.replicas", "2")]);
    expect(cli, "healthy-partition", "explain orders-0", "");
    expect(cli, "too-few-replicas", "explain ledger", "too_few_replicas");
    expect(cli, "unknown-node", "explain 9", "unknown_node");

    stage.hang_transaction("checkout", "payments");
    stage.open_transaction("refunder", &["refunds"]);
    commit_offset(stage, "accounting", "payments", 10);
    let hanging = expect(cli, "hanging-transaction", "explain payments-0", "hanging_transaction");
    let long = expect(cli, "long-transaction", "explain refunds-0", "long_transaction");
    expect(cli, "open-transaction", "explain refunds-0 --stuck-after 10m", "open_transaction");
    expect(cli, "group-blocked-by-transaction", "explain accounting", "group_blocked_by_transaction");
    follow(cli, &hanging, 0, "--yes");
    follow(cli, &long, 1, "--yes");
    ["explain payments-0", "explain refunds-0"]
        .into_iter()
        .for_each(|words| assert!(cli.ok(words).contains("is healthy")));

    commit_offset(stage, "orders", "orders", 10);
    cli.fails("explain orders", 2, "Run `corelog explain topic orders` or `corelog explain group orders`");
    assert!(cli.ok("explain topic orders").starts_with("Topic orders is healthy"));
    assert!(cli.ok("explain group orders").starts_with("Group orders is healthy"));
    cli.fails("explain paymnets-0", 1, "Did you mean payments?");
    cli.fails("explain orders-7", 1, "has no partition 7");
    cli.fails("explain group absent", 1, "Group absent does not exist");
    cli.fails("explain topic absent", 1, "Topic absent does not exist");
    cli.fails("explain orders node 0", 2, "only one thing");
    cli.fails("node ok-to-stop 9", 1, "Node 9 is not in this cluster");
    drop(broker);
    for words in ["explain", "explain orders-0", "cluster health --wait 100ms", "node ok-to-stop 0"] {
        cli.fails(words, 1, "--bootstrap-server");
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test fills the broker's directory")]
fn a_full_disk() {
    let folder = Folder::new("explain-full");
    let broker = single_broker(&folder, &[["--max-disk", "128MiB"]]);
    let cli = &Cli::new(broker.address);
    Stage(broker.address).create("orders", &[&[0]], &[]);
    fs::write(folder.data().join("core-dump"), vec![1; 64 << 20]).expect("the folder is writable");
    expect(cli, "disk-full", "explain 0", "disk_full");
    expect(cli, "leader-cannot-write", "explain orders-0", "leader_cannot_write");
    cli.run("cluster health").expect_status(3);
    let error = cli.run_with_input("topic produce orders --timeout 1s", b"one\n").expect_status(1).stderr;
    assert!(error.contains("disk is full up to --max-disk. Run `corelog explain`"), "{error}");
    assert!(error.contains("; line 1 may not be written"), "{error}");
}

#[test]
#[ignore = "long"]
fn a_topic_without_a_retention_limit_holds_its_space_at_max_disk() {
    let folder = Folder::new("explain-ledger");
    let broker = single_broker(&folder, &[["--max-disk", "128MiB"]]);
    let cli = &Cli::new(broker.address);
    let line = [vec![b'x'; 100_000], vec![b'\n']].concat();
    cli.run("topic create ledger --partitions 1 --config retention.ms=-1 --config segment.bytes=1048576")
        .expect_status(0);
    cli.run_with_input("topic produce ledger", &line.repeat(50)).expect_status(0);
    // The whole flood stays in its active segment.
    cli.run("topic create flood --partitions 1").expect_status(0);
    let is_rejected =
        |_| cli.run_with_input("topic produce flood --timeout 2s", &line.repeat(100)).stderr.contains("--max-disk");
    assert!((0..30).any(is_rejected), "the broker does not reach its limit");
    let explanation = cli.run("explain 0").expect_status(3).stdout;
    assert!(explanation.contains("held by flood (") && explanation.contains(") and ledger (4.8 MiB)"), "{explanation}");
}

#[test]
fn every_command_names_a_wrong_advertised_address() {
    let folder = Folder::new("explain-advertised");
    let broker = single_broker(&folder, &[["--advertise", "127.0.0.1:1"]]);
    let cli = &Cli::new(broker.address);
    expect(cli, "wrong-advertised-address", "explain", "node_unreachable");
    let [status, health] =
        ["cluster status", "cluster health"].map(|words| cli.run(words).expect_status(3).stdout.clone());
    assert!(health.starts_with("The cluster is not healthy: 1 node is unreachable."), "{health}");
    assert!(status.ends_with(&health) && status.contains("  unreachable  127.0.0.1:1 "), "{status}");
    assert!(broker.log().contains("(advertised as 127.0.0.1:1)"));
}

#[test]
fn missing_permissions_are_named_and_never_taken_for_health() {
    let folder = Folder::new("explain-denied");
    let broker = single_broker(&folder, &[WITH_ACLS, OPEN_BY_DEFAULT]);
    let (cli, stage) = (&Cli::new(broker.address), Stage(broker.address));
    stage.create("secret", &[&[0]], &[]);
    stage.allow_only(acl::TOPIC, "secret", acl::CREATE);
    cli.fails("explain secret-0", 1, "Describe on the topic secret");
    cli.fails("cluster health --wait 1m", 1, "Describe on the topic secret");
    cli.fails("explain node 0", 1, "Cannot tell whether node 0 is healthy");
    // The only visible reason against stopping is the quorum.
    assert!(cli.run("node ok-to-stop 0").expect_status(3).stdout.contains("Not checked: The state of 1 topic"));
    stage.create("orders", &[&[0]], &[]);
    commit_offset(stage, "billing", "orders", 0);
    stage.allow_only(acl::CLUSTER, "kafka-cluster", acl::CREATE);
    expect(cli, "permission-missing", "explain orders-0", "");
    assert!(cli.ok("explain group billing").starts_with("Group billing is healthy"));
    cli.fails("cluster health", 1, "Describe on the cluster");
    cli.fails("explain", 1, "Cannot tell whether the cluster is healthy");
}

/// Starts brokers whose only voter is node 0, so that the quorum survives the loss of all others.
fn brokers(name: u8, count: u8) -> Cluster {
    let mut cluster = Cluster::new(name, &[0]);
    (0..count).for_each(|number| start(&mut cluster, number));
    cluster
}

fn start(cluster: &mut Cluster, number: u8) {
    cluster
        .start(number, &["--set", "auto.leader.rebalance.enable=false", "--set", "offsets.topic.replication.factor=1"]);
    cluster.await_ready(number);
}

/// Writes about 2 MiB to partition 0.
fn fill(stage: Stage, topic: &str) {
    (0..40).for_each(|_| stage.produce(topic, 500));
}

/// Limits the copying of partition 0 to `node`.
fn throttle(cli: &Cli, topic: &str, node: i32) {
    cli.ok(&format!("cluster config set follower.replication.throttled.rate=10KiB/s --node {node}"));
    cli.ok(&format!("topic alter {topic} --config follower.replication.throttled.replicas=0:{node}"));
}

#[test]
#[ignore = "long"]
fn brokers_fail_and_return() {
    let mut cluster = brokers(110, 3);
    let cli = &cluster.cli(0);
    let stage = Stage(cluster.client_address(0));
    stage.create("orders", &[&[0, 1, 2]], &[]);
    stage.create("clicks", &[&[1, 0]], &[]);
    stage.create("payments", &[&[2, 1]], &[]);
    stage.create("scratch", &[&[2]], &[]);
    stage.create("__consumer_offsets", &[&[0], &[2]], &[("cleanup.policy", "compact")]);
    assert_eq!(["billing", "shipping"].map(|group| partition_of(group, 2)), [1, 0]);
    commit_offset(Stage(cluster.client_address(2)), "billing", "orders", 0);
    commit_offset(stage, "shipping", "scratch", 0);
    expect(cli, "healthy-cluster", "cluster health", "");
    expect(cli, "ok-to-stop", "node ok-to-stop 1", "");

    cluster.kill(1);
    expect(cli, "under-replicated", "explain orders-0", "under_replicated");
    expect(cli, "node-down", "explain 1", "node_down");
    expect(cli, "not-ok-to-stop", "node ok-to-stop 2", "would_fall_below_min_isr");
    fill(stage, "orders");
    Stage(cluster.client_address(2)).produce("payments", 10);

    cluster.kill(2);
    expect(cli, "only-replica-down", "explain scratch-0", "only_replica_down");
    expect(cli, "all-replicas-down", "explain payments-0", "all_replicas_down");
    expect(cli, "coordinator-unavailable", "explain group billing", "coordinator_unavailable");
    cli.fails("explain billing", 1, "its coordinator is unavailable");
    expect(cli, "group-blocked-by-partition", "explain shipping", "group_blocked_by_partition");

    cli.ok("cluster config set follower.replication.throttled.rate=10KiB/s");
    cli.ok("topic alter orders --config follower.replication.throttled.replicas=0:1");
    start(&mut cluster, 1);
    expect(cli, "last-in-sync-replica-down", "explain payments-0", "last_in_sync_replica_down");
    expect(cli, "below-min-isr", "explain orders-0", "below_min_isr");
    expect(cli, "unhealthy-cluster", "cluster health", "below_min_isr");

    start(&mut cluster, 2);
    let catching_up = expect(cli, "replica-catching-up", "explain orders-0", "replica_catching_up");
    expect(cli, "node-catching-up", "explain 1", "node_catching_up");
    cli.run("cluster health --wait 200ms").expect_status(3);
    let waiting = ["cluster health", "node ok-to-stop 1"]
        .map(|words| cli.command(&format!("{words} --wait 2m")).spawn().expect("the process runs"));
    follow(cli, &catching_up, 1, "");
    waiting.into_iter().for_each(|it| _ = Ran::from(it.wait_with_output().expect("the process ends")).expect_status(0));

    let misplaced = expect(cli, "not-preferred-leader", "explain clicks-0", "not_preferred_leader");
    follow(cli, &misplaced, 0, "");
    assert!(cli.ok("explain clicks-0").contains("node 1 leads it"));
}

#[test]
#[ignore = "long"]
fn replicas_move_and_nodes_leave() {
    let mut cluster = brokers(111, 3);
    let (cli, stage) = (&cluster.cli(0), Stage(cluster.client_address(0)));
    stage.create("archive", &[&[0]], &[]);
    fill(stage, "archive");
    throttle(cli, "archive", 2);
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(vec![2]) }];
    let topics = vec![ReassignableTopic { name: "archive".into(), partitions }];
    let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
    stage.succeed(&request, 0, |response| (response.responses[0].partitions[0].error_code, ()));
    expect(cli, "move-throttled", "explain archive-0", "move_throttled");
    cluster.kill(2);
    let stuck = expect(cli, "move-stuck", "explain archive-0", "move_stuck");
    follow(cli, &stuck, 1, "--yes");
    await_some("the end of the move", || (cli.run("explain archive-0").status == 0).then_some(()));

    start(&mut cluster, 2);
    // The balancer leaves explicit assignments alone, so the cluster places these partitions while node 2 is drained.
    cli.ok("node drain 2 --yes");
    let drained = expect(cli, "node-drained", "explain 2", "node_drained");
    cli.ok("topic create orders --partitions 12 --replicas 2");
    follow(cli, &drained, 0, "");
    expect(cli, "node-empty", "explain 2", "node_empty");

    stage.create("events", &[&[0, 1]], &[]);
    fill(stage, "events");
    cli.ok("node decommission 1 --throttle 10KiB/s --detach --yes");
    await_some("the small partitions to move", || {
        (cli.json("explain 1 --commit-interval 100ms").to_string().contains("finished 12 of 13")).then_some(())
    });
    expect(cli, "node-decommissioning", "explain 1", "node_decommissioning");
    expect(cli, "move-of-operation", "explain events-0", "move_throttled");

    cluster.kill(2);
    expect(cli, "worst-problems", "explain", "move_stuck");
}

#[test]
fn adding_replicas_up_to_the_min_isr_is_no_outage() {
    let cluster = brokers(114, 2);
    let (cli, stage) = (cluster.cli(0), Stage(cluster.client_address(0)));
    stage.create("orders", &[&[0]], &[("min.insync.replicas", "2")]);
    fill(stage, "orders");
    cli.ok("topic alter orders --replicas 2 --throttle 10KiB/s --detach --yes");
    await_some("the move", || cli.run("explain orders-0").stdout.contains("is being moved").then_some(()));
    stage.produce("orders", 1);
    cli.ok("explain orders-0");
    cli.ok("cluster health");
}

#[test]
fn a_partition_waits_for_the_leader_that_has_acknowledged_alone() {
    let mut cluster = brokers(115, 3);
    let cli = &cluster.cli(0);
    Stage(cluster.client_address(0)).create("orders", &[&[1, 2]], &[("min.insync.replicas", "2")]);
    Stage(cluster.client_address(1)).produce("orders", 10);
    cluster.kill(2);
    await_some("the ISR to shrink", || cli.run("explain orders-0").stdout.contains("refuses acks=all").then_some(()));
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(b"alone"), &[]);
    let request = Produce::topic("orders").batch(0, batch.finish()).acks(1).timeout_ms(30_000).build();
    Stage(cluster.client_address(1)).succeed(&request, 9, |it| (it.responses[0].partition_responses[0].error_code, ()));
    expect(cli, "unreadable-records", "explain orders-0", "below_min_isr");
    // The new leader epoch begins above the high watermark, so the latest offset is unavailable.
    cluster.stop(1);
    start(&mut cluster, 1);
    let consumed =
        await_some("the records", || Some(cli.run("topic consume orders")).filter(|it| !it.stdout.is_empty()));
    assert_eq!(consumed.stdout.lines().count(), 10);
    assert!(consumed.stderr.contains("may have committed records from offset 10 on"), "{}", consumed.stderr);
    cluster.kill(1);
    start(&mut cluster, 2);
    let awaited = expect(cli, "last-leader-awaited", "explain orders-0", "replica_awaited");
    follow(cli, &awaited, 1, "--yes");
    await_some("the election", || (cli.json("topic describe orders")["partitions"][0]["leader"] == 2).then_some(()));
}

#[test]
fn a_restored_partition_waits_for_every_log() {
    let mut cluster = brokers(116, 3);
    let (cli, stage) = (&cluster.cli(0), Stage(cluster.client_address(0)));
    stage.create("orders", &[&[0, 1, 2]], &[]);
    stage.produce("orders", 10);
    let id = cli.json("cluster status")["cluster_id"].take();
    (0..3).for_each(|number| cluster.kill(number));
    let data = cluster.folders[0].data().display().to_string();
    let confirm = format!("--confirm={}", id.as_str().expect("the cluster has an id"));
    assert!(cluster.output(&["metadata", "force-standalone", &data, &confirm]).status.success());
    start(&mut cluster, 0);
    let awaited = expect(cli, "restored-logs-awaited", "explain orders-0", "replica_awaited");
    assert!(follow(cli, &awaited, 1, "--dry-run").contains("Nodes 1,2 did not answer"));
    follow(cli, &awaited, 1, "--yes");
    await_some("the election", || (cli.json("topic describe orders")["partitions"][0]["leader"] == 0).then_some(()));
}

#[test]
fn voters_fail() {
    let mut cluster = Cluster::of_three(112, &[0, 1, 2]);
    let cli = &cluster.cli(0);
    cli.ok("node ok-to-stop 1 --wait 1m");
    cli.run("node ok-to-stop 1 2").expect_status(3);
    cluster.lose_disk(2);
    cluster.restart(2);
    cluster.await_status(0, "node 2 to rejoin the ISR", |status| status["under_replicated"] == 0);
    let lost = expect(cli, "vote-lost", "explain 2", "vote_lost");
    expect(cli, "not-ok-to-stop-a-voter", "node ok-to-stop 1", "would_lose_quorum");
    follow(cli, &lost, 0, "");
    cli.ok("cluster health --wait 1m");

    cluster.nodes.iter_mut().skip(1).for_each(|(_, node)| node.kill().expect("the process runs"));
    thread::scope(|scope| {
        scope.spawn(|| assert!(cli.run("node ok-to-stop 0").expect_status(3).stdout.contains("cannot be stopped")));
        expect(cli, "no-quorum", "explain", "no_quorum");
    });
}
