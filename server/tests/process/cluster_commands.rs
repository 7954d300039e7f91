//! Tests `corelog cluster config`, `features` and `elect`, and the statistics that the tools show during an outage.

use serde_json::{Value, json};

use crate::broker::{Folder, await_some};
use crate::cli::Cli;
use crate::client::TOPIC;
use crate::cluster::{Cluster, with_one_electable_replica};
use crate::staging::{WITH_ACLS, config_with_secret, single_broker};

/// Waits until the values of a config are `expected`, each as its value, source and nodes.
fn await_config(cli: &Cli, name: &str, expected: &Value) {
    await_some(&format!("{name} to be {expected}"), || {
        let described = cli.json(&format!("cluster config get {name}"));
        let values = described["configs"].as_array()?.iter().map(|it| json!([it["value"], it["source"], it["nodes"]]));
        (Value::from_iter(values) == *expected).then_some(())
    });
}

#[test]
fn configs_are_set_for_all_nodes_or_one_and_show_their_source() {
    let mut cluster = Cluster::new(120, &[0]);
    let config = config_with_secret(&cluster.folders[0]);
    for number in 0..2 {
        cluster.start(number, &["--set", "log.retention.ms=5000000", "--config", &config]);
        cluster.await_ready(number);
    }
    let (cli, name) = (cluster.cli(0), "log.retention.ms");
    let unchanged = json!([["5000000", "static", [0, 1]]]);
    await_config(&cli, name, &unchanged);
    assert_eq!(
        cli.ok("cluster config set log.retention.ms=1d --dry-run"),
        "Would set log.retention.ms=86400000 (1 d) for all nodes.\n"
    );
    cli.fails(
        "cluster config set log.retention.ms=6m",
        2,
        "from 5000000 (1 h 23 min) to 360000 (6 min) for all nodes? This can delete records",
    );
    for words in ["set log.retention.bytes=1GiB", "set log.cleanup.policy=compact", "delete log.retention.ms"] {
        cli.fails(&format!("cluster config {words}"), 2, "This can delete records");
    }
    await_config(&cli, name, &unchanged);

    cli.ok("cluster config set log.retention.ms=1h --node 1 --yes");
    await_config(&cli, name, &json!([["5000000", "static", [0]], ["3600000", "broker", [1]]]));
    assert!(cli.ok("cluster config set log.retention.ms=1d").contains("Node 1 keeps its own value"));
    cli.ok("cluster config delete log.retention.ms --node 1 --yes");
    await_config(&cli, name, &json!([["86400000", "cluster", [0, 1]]]));
    let table = cli.ok("cluster config list");
    let row =
        |name| Vec::from_iter(table.lines().find(|line| line.starts_with(name)).unwrap_or_default().split_whitespace());
    assert_eq!(row(name), [name, "cluster", "yes", "all", "86400000"], "{table}");
    assert_eq!(row("delegation.token.secret.key")[1..], ["static", "no", "all", "(hidden)"], "{table}");
    assert!(row("log.segment.bytes").is_empty() && cli.ok("cluster config list --all").contains("log.segment.bytes"));
    cli.ok("cluster config delete log.retention.ms --yes");
    await_config(&cli, name, &unchanged);

    cli.fails("cluster config set retention.ms=1d", 1, "Did you mean log.retention.ms?");
    cli.fails("cluster config get log.retension.ms", 1, "Did you mean log.retention.ms?");
    cli.fails("cluster config set node.id=7", 1, "restart the nodes");
    cli.fails("cluster config set log.retention.ms=soon", 1, "log.retention.ms");
    cli.fails("cluster config set log.retention.ms", 2, "KEY=VALUE");
    cli.fails("cluster config list --node 9", 1, "Node 9 is not a broker of this cluster");
    cluster.kill(1);
    assert!(cli.run("cluster config list").expect_status(0).stderr.contains("Node 1 is missing"));
}

#[test]
fn features_are_listed_lowered_and_upgraded() {
    let folder = Folder::new("features-command");
    let broker = single_broker(&folder, &[]);
    let cli = Cli::new(broker.address);
    let level = || {
        let list = cli.json("cluster features");
        list["features"]
            .as_array()
            .and_then(|all| all.iter().find(|it| it["name"] == "group.version"))
            .map(|it| it["level"].clone())
    };
    assert!(cli.ok("cluster features list").contains("corelog.version"));
    cli.fails("cluster features set group.version=0", 2, "--yes");
    assert_eq!(cli.ok("cluster features set group.version=0 --dry-run"), "Would change group.version from 1 to 0.\n");
    assert_eq!(level(), Some(json!(1)));
    cli.ok("cluster features set group.version=0 --yes");
    assert_eq!(level(), Some(json!(0)));
    assert_eq!(cli.ok("cluster features upgrade --yes"), "Changed group.version from 0 to 1.\n");
    assert_eq!(cli.ok("cluster features upgrade"), "The features already have these levels.\n");
    cli.fails("cluster features set group.version=9 --yes", 1, "group.version");
    cli.fails("cluster features set group.verison=1", 1, "Did you mean group.version?");
    cli.fails("cluster features set group.version", 2, "NAME=LEVEL");
}

#[test]
fn an_unclean_election_needs_confirmation() {
    let mut cluster = with_one_electable_replica(121);
    let cli = cluster.cli(0);
    assert_eq!(cli.ok("cluster elect --unclean"), "No partition needs an election.\n");
    cluster.kill(2);
    cluster.restart(1);
    cluster.await_status(0, "a leaderless partition", |it| it["leaderless"] == 1 && it["nodes"][1]["state"] == "up");
    cli.fails("cluster elect t-0", 1, "The election failed for 1 partition");
    cli.fails("cluster elect t-0 --unclean", 2, "can be lost permanently");
    cli.fails("cluster elect t-1 --unclean", 1, "has no partition 1");
    let dry_run = || cli.ok("cluster elect --topic t --unclean --dry-run");
    let plan = "PARTITION  NODE  LAST EPOCH  END OFFSET  RESULT\n\
                t-0        1     0           1           leads\n\
                t-0        2     -           -           no answer\n\
                Node 2 did not answer, and may have newer records.\n\n\
                Would elect an out-of-sync leader for 1 partition (t-0).\n";
    assert_eq!(await_some("the report of node 1", || Some(dry_run()).filter(|it| it.contains("leads"))), plan);
    assert_eq!(cli.json("cluster status")["leaderless"], 1);
    cli.ok("cluster elect t-0 --unclean --yes");
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn a_missing_permission_or_cluster_is_named() {
    let folder = Folder::new("cluster-commands-denied");
    let broker = single_broker(&folder, &[WITH_ACLS]);
    let cli = Cli::new(broker.address);
    let commands = [
        ("cluster config list", "DescribeConfigs on the cluster"),
        ("cluster config set log.retention.ms=1d", "on the cluster"),
        ("cluster features set group.version=0 --yes", "Alter on the cluster"),
        ("cluster elect t-0", "Describe on the topic t"),
        ("txn list --hanging --topic t", "Describe on the topic t"),
        ("txn abort payments --yes", "Describe on the transactional id payments"),
    ];
    commands.iter().for_each(|(words, acl)| cli.fails(words, 1, acl));
    drop(broker);
    commands.iter().for_each(|(words, _)| cli.fails(words, 1, "--bootstrap-server"));
}

#[test]
#[ignore = "long"]
fn during_an_outage_no_unknown_value_is_zero() {
    let mut cluster = Cluster::of_three(122, &[2]);
    let cli = cluster.cli(0);
    cli.ok("topic create wide -r 3");
    cli.ok(&format!("group seek stopped --topic {TOPIC} --to earliest --yes"));

    cluster.kill(2);
    await_some("node 2 to be fenced", || cli.ok("topic list").contains("  1 under-replicated").then_some(()));
    let groups = await_some("a coordinator", || Some(cli.run("group list")).filter(|it| it.stdout.contains("stopped")));
    assert!(groups.status == 3 && groups.stdout.contains("  unknown  "), "{groups:?}");
    assert!(cli.ok(&format!("topic describe {TOPIC}")).contains("Records: unknown"));
    let top = cli.ok("top --once --interval 100ms");
    assert!(top.lines().any(|line| line.starts_with("__consumer_offsets") && line.contains('≥')), "{top}");

    // Without a quorum, node 1 stays in the ISRs.
    cluster.kill(1);
    let cli = cli.with(&["--timeout", "2s"]);
    let description = cli.run("topic describe wide").expect_status(0);
    assert!(description.stdout.contains("1?") && description.stderr.contains("broker 1 does not"), "{description:?}");
    let status = cli.run("cluster status").expect_status(3).stdout;
    assert!(status.contains("; under-replicated ≥") && status.contains(", offline ≥"), "{status}");
}

#[test]
#[ignore = "long"]
fn no_topic_is_ok_without_its_dedicated_controller() {
    let mut cluster = Cluster::new(123, &[1]);
    cluster.start(1, &["--roles", "controller"]);
    cluster.start(0, &["--roles", "broker"]);
    cluster.await_ready(0);
    cluster.create_topic(&[0]);
    let cli = cluster.cli(0);
    assert!(cli.ok("topic list").contains("  ok"));

    cluster.kill(1);
    let list = cli.run("topic list").expect_status(0);
    assert!(list.stdout.contains("  unknown") && list.stderr.contains("no controller responds"), "{list:?}");
}
