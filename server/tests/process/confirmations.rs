//! Lists the commands that ask before they act, and tests that they ask in the right cases.

use std::collections::BTreeSet;

use clap::{Command, CommandFactory};

use crate::broker::await_some;
use crate::cluster::Cluster;
use crate::commands::{numbers, produce, single_node};
use crate::staging::config_with_secret;

/// The commands that can delete records or make a consumer skip some.
const LOSING_RECORDS: &str = "topic alter, topic delete, topic trim, topic consume, apply, group seek, group copy, \
    group delete, txn abort, cluster config set, cluster config delete, cluster elect, node unregister, \
    mirror promote, mirror failover, mirror resync, mirror attach, mirror delete, remote adopt, \
    remote resume-retention, remote restore, metadata force-standalone";
/// The other commands that ask.
const OTHERS: &str = "schema delete, schema import, acl delete, user delete, quota delete, cluster rebalance, \
    cluster moves, cluster features set, cluster features upgrade, cluster upgrade, node drain, node decommission";

fn commands_with_yes(command: &Command, path: &str) -> Vec<String> {
    let asks = command.get_arguments().any(|it| matches!(it.get_long(), Some("yes" | "confirm")));
    let own = asks.then(|| path.trim_start().to_owned());
    let below = command.get_subcommands().flat_map(|it| commands_with_yes(it, &format!("{path} {}", it.get_name())));
    own.into_iter().chain(below).collect()
}

/// A new question stops the scripts that use the command, so it needs an upgrade step in the changelog.
#[test]
fn only_the_listed_commands_ask() {
    let listed = [LOSING_RECORDS, OTHERS].into_iter().flat_map(|list| list.split(", ")).map(str::to_owned);
    let found = commands_with_yes(&corelog::cli::Cli::command(), "");
    assert_eq!(BTreeSet::from_iter(found), BTreeSet::from_iter(listed));
}

#[test]
fn a_command_asks_only_if_it_loses_records_or_keys() {
    let (_folder, _broker, cli) = single_node("confirmations");
    cli.ok("topic create plain");
    cli.ok("topic create keyed empty -c cleanup.policy=compact");
    produce(&cli, "plain", numbers(0..9));
    produce(&cli, "keyed --key k", numbers(0..9));
    cli.ok("group seek g --topic plain --to 2 --yes");
    cli.ok("group seek ahead --topic plain --to 8 --yes");
    for words in [
        "topic alter keyed -p 12",
        "topic alter plain -c retention.ms=1h",
        "topic trim plain --to 5",
        "topic delete plain",
        "group seek g --to latest",
        "group copy ahead g",
        "group delete g",
        "cluster config set log.retention.ms=1h",
    ] {
        cli.fails(words, 2, "Pass --yes");
    }
    assert_eq!(cli.json("group describe g")["partitions"][0]["lag"], 7);
    assert_eq!(cli.json("topic describe keyed")["partitions"].as_array().unwrap().len(), 1);
    for words in ["topic alter plain -p 2", "topic alter empty -p 2", "group copy g new", "topic alter keyed -p 2 -y"] {
        cli.ok(words);
    }
}

#[test]
fn the_default_of_a_stopped_replica_is_unknown() {
    let mut cluster = Cluster::new(247, &[0]);
    let config = config_with_secret(&cluster.folders[0]);
    for number in 0..2 {
        cluster.start(number, &["--config", &config]);
        cluster.await_ready(number);
    }
    let cli = cluster.cli(0);
    await_some("both brokers", || (cli.run("topic create t -r 2 -c retention.ms=1d").status == 0).then_some(()));
    let warns = || cli.ok("topic alter t --unset retention.ms --dry-run").contains("can delete records");
    await_some("the topic on both brokers", || (!warns()).then_some(()));
    cluster.stop(1);
    await_some("the stop of broker 1", || (cli.json("topic list")[0]["under_replicated"] == 1).then_some(()));
    assert!(warns());
}
