//! Topic rules and protected topics.

use std::fs;

use serde_json::json;
use testkit::CreateTopics;
use wire::protocol::ErrorCode;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use wire::protocol::messages::{alter_configs, incremental_alter_configs};

use crate::broker::{Broker, Folder, await_some, command};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::cluster::Cluster;
use crate::commands::{numbers, produce, single_node};
use crate::http_api::{PASSWORD, start_secure};
use crate::security::{start, write_file};

const VIOLATION: i16 = ErrorCode::PolicyViolation as i16;
const INVALID: i16 = ErrorCode::InvalidRequest as i16;
const PROTECTED: &str = "topic.policy.protected.pattern";
const RANGES: &str = "topic.policy.config.ranges";
const FORBIDDEN: &str = "topic.policy.config.forbidden";
const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// `rules` are separated by spaces, and omit their common prefix.
#[track_caller]
fn set_rules(cli: &Cli, rules: &str) -> String {
    let rules = Vec::from_iter(rules.split(' ').map(|rule| format!("topic.policy.{rule}")));
    cli.ok(&format!("cluster config set {}", rules.join(" ")))
}

fn connect(broker: &Broker) -> Client {
    Client::connect(broker.address).expect("the broker is listening")
}

/// Sends one IncrementalAlterConfigs request. Each change is a resource's type and name, a config, and its new value.
fn alter(client: &mut Client, changes: &[(i8, &str, &str, Option<&str>)]) -> Vec<(i16, String)> {
    use incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest};
    let resources = changes.iter().map(|&(resource_type, resource, name, value)| AlterConfigsResource {
        resource_type,
        resource_name: resource.into(),
        configs: vec![AlterableConfig {
            name: name.into(),
            config_operation: value.is_none().into(),
            value: value.map(Into::into),
        }],
    });
    let request = IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: false };
    let results = client.request(&request, 1, |response| {
        let results = response.responses.iter();
        results.map(|it| (it.error_code, it.error_message.as_deref().unwrap_or_default().to_owned())).collect()
    });
    results.expect("a response")
}

/// Removes all configs of a resource with AlterConfigs, and returns the error code.
fn reset(client: &mut Client, resource_type: i8, name: &str) -> i16 {
    let resource = alter_configs::AlterConfigsResource { resource_type, resource_name: name.into(), configs: vec![] };
    let request = alter_configs::AlterConfigsRequest { resources: vec![resource], validate_only: false };
    client.request(&request, 2, |it| it.responses[0].error_code).expect("a response")
}

#[test]
fn a_new_topic_satisfies_every_rule() {
    let (_folder, broker, cli) = single_node("rules-create");
    set_rules(
        &cli,
        "name.pattern=team-.* max.partitions=4 config.ranges=retention.ms=1h..30d,segment.bytes=10MiB.., \
         config.forbidden=unclean.leader.election.enable=true,durability=relaxed,cleanup.policy=compact",
    );
    for (words, reason) in [
        ("my-team-a", "does not match the rule topic.policy.name.pattern, which is 'team-.*'"),
        ("team-a -p 5", "5 partitions, but the rule topic.policy.max.partitions allows at most 4"),
        ("team-a -p 5 --dry-run", "topic.policy.max.partitions"),
        ("team-a -c retention.ms=-1", "-1 (no limit), but the rule topic.policy.config.ranges allows only 3600000.."),
        ("team-a -c retention.ms=59m", RANGES),
        ("team-a -c internal.segment.bytes=100", "segment.bytes would be 100"),
        ("team-a -c unclean.leader.election.enable=TRUE", FORBIDDEN),
        ("team-a -c cleanup.policy=delete,compact", FORBIDDEN),
    ] {
        cli.fails(&format!("topic create {words}"), 1, reason);
    }
    let assigned = CreateTopics::assigned("team-a", [[1]; 5]).build();
    assert_eq!(connect(&broker).request(&assigned, 7, |it| it.topics[0].error_code).expect("a response"), VIOLATION);
    for default in ["log.retention.ms=31d", "default.topic.durability=relaxed"] {
        cli.ok(&format!("cluster config set {default} --yes"));
        cli.fails("topic create team-a", 1, "but the rule topic.policy.config.");
        cli.ok(&format!("cluster config delete {} --yes", default.split('=').next().expect("a name")));
    }
    cli.ok("topic create team-a -p 4 -c retention.ms=30d");
    cli.fails("topic alter team-a -p 5 --yes", 1, "topic.policy.max.partitions");

    set_rules(&cli, "min.replication.factor=2");
    cli.fails("topic create team-b", 1, "topic.policy.min.replication.factor requires at least 2");
    // The internal topics and that of the schemas break several rules.
    cli.ok("group seek billing --topic team-a --to earliest --yes");
    cli.ok("topic create _schemas -c cleanup.policy=compact");
}

#[test]
fn automatic_creation_follows_the_rules_and_logs_a_refusal() {
    let (_folder, broker, cli) = single_node("rules-automatic");
    set_rules(&cli, "name.pattern=team-.*");
    let topic = |name: &'static str| MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
    let topics = Some(vec![topic("other"), topic("team-a")]);
    let request = MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() };
    let mut client = connect(&broker);
    let mut errors = || client.request(&request, 12, |it| Vec::from_iter(it.topics.iter().map(|it| it.error_code)));
    errors().expect("a response");
    assert_eq!(errors().expect("a response"), [ErrorCode::UnknownTopicOrPartition.code(), 0]);
    broker.await_log("topic.policy.name.pattern, which is");
}

#[test]
fn only_the_effective_values_that_change_are_checked() {
    let (_folder, broker, cli) = single_node("rules-alter");
    cli.ok("topic create old -p 8 -c retention.ms=-1");
    cli.ok("topic create own -c retention.ms=1d");
    cli.ok("topic create inheriting");
    set_rules(&cli, "max.partitions=4 config.ranges=retention.ms=1h..3d");
    cli.ok("topic alter old -c segment.ms=1h");
    cli.fails("topic alter old -c retention.ms=4d --yes", 1, RANGES);
    cli.ok("topic alter old -c retention.ms=3d --yes");

    let mut client = connect(&broker);
    assert_eq!(alter(&mut client, &[(TOPIC_RESOURCE, "own", "retention.ms", None)])[0].0, VIOLATION);
    assert_eq!(reset(&mut client, TOPIC_RESOURCE, "own"), VIOLATION);
    for scope in ["", "--node 1"] {
        let words = format!("cluster config set log.retention.ms=-1 --yes {scope}");
        cli.fails(&words, 1, "The topic inheriting inherits this default. retention.ms would be -1");
    }
    cli.ok("cluster config set log.retention.ms=2d --yes");
    assert_eq!(reset(&mut client, TOPIC_RESOURCE, "own"), 0);
}

#[test]
fn a_protected_topic_loses_no_records() {
    let (folder, broker, cli) = single_node("rules-protected");
    cli.ok("topic create orders -c retention.ms=1d");
    cli.ok("topic create orders-log -c cleanup.policy=compact,delete -c retention.ms=-1");
    cli.ok("topic create my-orders");
    produce(&cli, "orders", numbers(0..10));
    assert!(set_rules(&cli, "protected.pattern=orders-*-").contains("matches no topic"));
    assert!(set_rules(&cli, "protected.pattern=orders.*").contains("matches 2 topics: orders, orders-log"));
    assert!(broker.stop().log.contains("listening on"));
    let broker = Broker::start(&folder, "").expect("the broker starts again");
    let cli = Cli::new(broker.address);

    for words in [
        "delete orders",
        "trim orders --to latest",
        "alter orders -c retention.ms=23h",
        "alter orders -c retention.bytes=1TiB",
        "alter orders -c cleanup.policy=compact,delete",
        "alter orders -c retention.time=record",
        "alter orders -c unclean.leader.election.enable=true",
        "alter orders-log -c delete.retention.ms=1",
    ] {
        cli.fails(&format!("topic {words} --yes"), 1, PROTECTED);
    }
    let mut client = connect(&broker);
    let by_name = DeleteTopicsRequest { topic_names: vec!["orders".into()], timeout_ms: 10_000, ..Default::default() };
    assert_eq!(client.request(&by_name, 4, |it| it.responses[0].error_code).expect("a response"), VIOLATION);
    for scope in ["", "--node 1"] {
        cli.fails(&format!("cluster config set log.retention.bytes=1 --yes {scope}"), 1, PROTECTED);
    }
    cli.ok("topic alter orders-log -c cleanup.policy=compact --yes");
    cli.ok("topic alter orders -c retention.ms=2d --yes");

    // Each change of a pair is harmless without the other.
    let lower = (BROKER_RESOURCE, "", "log.retention.ms", Some("1"));
    let inherit = (TOPIC_RESOURCE, "orders", "retention.ms", None);
    let codes = |results: Vec<(i16, String)>| Vec::from_iter(results.into_iter().map(|(code, _)| code));
    assert_eq!(codes(alter(&mut client, &[lower, inherit])), [0, VIOLATION]);
    cli.ok("cluster config set log.retention.ms=30d --yes");
    assert_eq!(codes(alter(&mut client, &[inherit, lower])), [0, VIOLATION]);
    // This would remove the rule and the long default at once.
    assert_eq!(reset(&mut client, BROKER_RESOURCE, ""), VIOLATION);
    assert_eq!(cli.ok("topic consume orders"), numbers(0..10));

    cli.ok("topic delete my-orders --yes");
    cli.ok(&format!("cluster config delete {PROTECTED}"));
    cli.ok("topic trim orders --to latest --yes");
    cli.ok("topic delete orders --yes");
}

#[test]
fn the_http_api_authorizes_first_and_binds_a_super_user() {
    let folder = Folder::new("rules-http");
    let (broker, http) = start_secure(&folder, "");
    let login = format!(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required username=admin password=\"{PASSWORD}\";"
    );
    write_file(&folder, "admin.properties", &login);
    let cli = Cli::new(broker.address).with(&["--command-config", &folder.path("admin.properties").to_string_lossy()]);
    set_rules(&cli, "max.partitions=2 protected.pattern=t");
    let wide = json!({ "name": "t", "partitions": 3 });
    http.with_password("eve", PASSWORD).post("topics", wide.clone()).expect_problem(403, "Permission denied");
    let admin = http.with_password("admin", PASSWORD);
    admin.post("topics", wide).expect_problem(400, "topic.policy.max.partitions");
    admin.create_topic("t", 2);
    admin.send("PATCH", "topics/t", json!({ "partitions": 3 })).expect_problem(400, "POLICY_VIOLATION");
    admin.send("PATCH", "topics/t", json!({ "configs": { "retention.ms": "1h" } })).expect_problem(400, PROTECTED);
    admin.send("DELETE", "topics/t", json!(null)).expect_problem(400, PROTECTED);
}

#[test]
fn a_rule_that_could_have_no_effect_is_refused() {
    let (_folder, broker, cli) = single_node("rules-values");
    let mut client = connect(&broker);
    for (name, value, reason) in [
        (RANGES, "retention.ms=1h..2h", "'1h' is not a plain number"),
        (RANGES, "retention.ms=5", "NAME=MIN..MAX"),
        (RANGES, "retention.ms=..", "NAME=MIN..MAX"),
        (RANGES, "retention.ms=1..3,600,000", "commas only between elements"),
        (RANGES, "retention.ms=-1..5", "counts as infinite"),
        (RANGES, "retention.ms=1..,retention.ms=..5", "more than one range"),
        (RANGES, "log.retention.ms=1..", "use the topic config retention.ms"),
        (RANGES, "retention=1..", "no topic config retention"),
        (RANGES, "durability=a..b", "not a number"),
        (FORBIDDEN, "durability=relax", "must be one of: flushed, relaxed"),
        (FORBIDDEN, "cleanup.policy=compact,delete", "repeat the name"),
        (PROTECTED, "*", "Expected a regular expression"),
        (PROTECTED, "orders,payments", "No topic name has the character ','"),
        (PROTECTED, "orders | payments", "No topic name has the character ' '"),
        (PROTECTED, " ", "is empty"),
        ("topic.policy.max.partitions", "0", "at least 1"),
        ("topic.policy.max.partition", "4", "Cannot update"),
    ] {
        let (code, message) = alter(&mut client, &[(BROKER_RESOURCE, "", name, Some(value))]).remove(0);
        assert!(code == INVALID && message.contains(reason), "{name}={value}: {code}, {message}");
    }
    let spaced = " retention.ms = 5 .. -1 , min.cleanable.dirty.ratio=0.1..0.5,";
    for (name, value) in [(RANGES, spaced), (PROTECTED, " a{1,2} ")] {
        assert_eq!(alter(&mut client, &[(BROKER_RESOURCE, "", name, Some(value))]), [(0, String::new())]);
    }
    cli.ok("topic create aa -c retention.ms=-1");
    cli.fails("topic create b -c min.cleanable.dirty.ratio=0.51", 1, RANGES);
    for words in ["delete aa --yes", "delete aa --dry-run", "trim aa --to latest --dry-run"] {
        cli.fails(&format!("topic {words}"), 1, PROTECTED);
    }
    cli.fails(&format!("cluster config set {RANGES}=retention.ms=1GiB.."), 2, "expected a duration");
    cli.fails("cluster config set topic.policy.max.partitions=4 --node 1", 1, "for the whole cluster");

    let folder = Folder::new("rules-static");
    for (setting, remedy) in [
        ("topic.policy.max.partitions=4", "corelog cluster config set topic.policy.max.partitions=VALUE"),
        ("create.topic.policy.class.name=a.B", "topic.policy.name.pattern"),
        ("alter.config.policy.class.name=a.B", RANGES),
    ] {
        write_file(&folder, "server.properties", setting);
        for flags in [format!("--set {setting}"), "--config server.properties".to_owned()] {
            let log = start(&folder, &format!("--listen 127.0.0.1:0 {flags}")).err().expect("the start fails");
            assert!(log.contains(remedy), "{flags}: {log}");
        }
    }
}

#[test]
fn the_rules_wait_for_level_4() {
    let folder = Folder::new("rules-level");
    let broker = start(&folder, "--listen 127.0.0.1:0 --set corelog.version.max=3").expect("the broker starts");
    let words = "cluster config set topic.policy.max.partitions=1";
    Cli::new(broker.address).fails(words, 1, "then run `corelog cluster upgrade`");
    broker.stop();
    let broker = start(&folder, "--listen 127.0.0.1:0").expect("the broker starts");
    let cli = Cli::new(broker.address);
    cli.fails(words, 1, "the cluster is at level 3");
    cli.ok("cluster upgrade --yes");
    cli.ok(words);
    cli.fails("topic create t -p 2", 1, "topic.policy.max.partitions");
}

#[test]
fn a_mirror_copies_any_topic_and_deletes_no_protected_one() {
    let (_source_folder, source, old) = single_node("rules-mirror-source");
    let folder = Folder::new("rules-mirror");
    fs::create_dir(folder.path("mirrors")).expect("the folder is writable");
    write_file(&folder, "mirrors/move.properties", &format!("bootstrap.servers={}", source.address));
    let broker = start(&folder, "--listen 127.0.0.1:0 --mirror-dir mirrors").expect("the broker starts");
    let new = Cli::new(broker.address);
    old.ok("topic create orders -p 3 -c retention.ms=-1");
    produce(&old, "orders -p 0", numbers(0..10));
    set_rules(&new, "name.pattern=team-.* max.partitions=1 config.ranges=retention.ms=..7d protected.pattern=orders");
    new.ok("mirror create move --topics orders");
    await_some("the copy", || (new.run("topic consume orders").stdout == numbers(0..10)).then_some(()));
    for words in ["resync move --topics orders --dry-run", "resync move --topics orders --yes"] {
        let ran = new.run(&format!("mirror {words}"));
        assert!(ran.status != 0 && format!("{}{}", ran.stdout, ran.stderr).contains(PROTECTED), "{ran:#?}");
    }
    new.fails("mirror delete move --delete-topics --yes", 1, PROTECTED);
    assert_eq!(new.ok("topic consume orders"), numbers(0..10));
}

#[test]
fn every_controller_knows_the_rules_and_the_static_defaults_of_all_brokers() {
    let mut cluster = Cluster::new(170, &[0, 1, 2]);
    (0..3).for_each(|number| cluster.start(number, &[]));
    // This broker is never the controller.
    cluster.start(3, &["--set", "log.retention.hours=720"]);
    (0..4).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[0, 1, 3]);
    let cli = cluster.cli(3);
    set_rules(
        &cli,
        &format!("min.replication.factor=2 config.ranges=min.insync.replicas=2.. protected.pattern={TOPIC}"),
    );
    let shorten = format!("topic alter {TOPIC} -c retention.ms=10d --dry-run");
    await_some("the defaults of node 3", || cli.run(&shorten).stderr.contains("from '2592000000'").then_some(()));

    let reassign = |replicas: &[i32]| {
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.to_vec()) }];
        let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
        let request = AlterPartitionReassignmentsRequest { topics, timeout_ms: 10_000, ..Default::default() };
        cluster.client(3).request(&request, 0, |it| it.responses[0].partitions[0].error_code).expect("a response")
    };
    assert_eq!([reassign(&[0]), reassign(&[0, 1]), reassign(&[1, 0, 3])], [VIOLATION, VIOLATION, 0]);
    cli.fails(&format!("topic alter {TOPIC} --replicas 1 --yes"), 1, "topic.policy.min.replication.factor");
    cli.fails(&format!("topic alter {TOPIC} --replicas 2 --yes"), 1, "min.insync.replicas would be 1");
    cli.fails("topic create two -r 2", 1, "min.insync.replicas would be 1");
    cli.ok("topic create two -r 2 -c min.insync.replicas=2");

    for number in 0..3 {
        cluster.stop(number);
        await_some("the next controller", || cli.run(&shorten).stderr.contains(PROTECTED).then_some(()));
        cluster.restart(number);
    }
}

#[test]
fn a_single_node_does_not_start_with_a_harsher_default_for_a_protected_topic() {
    let folder = Folder::new("rules-static-default");
    let start = |settings: &str| {
        let mut command = command(&folder);
        command.args(["--listen", "127.0.0.1:0", "--http", "off"]);
        Broker::spawn(&folder, command.args(settings.split_whitespace().flat_map(|it| ["--set", it])))
    };
    let refused = |settings: &str, config: &str| {
        let exited = start(settings).err().unwrap_or_else(|| panic!("the node has started with '{settings}'"));
        let is_explained = ["ledger", PROTECTED, config].iter().all(|words| exited.log.contains(words));
        assert!(exited.failed_cleanly() && is_explained, "{exited:#?}");
    };
    let broker = start("log.retention.hours=24").expect("the broker starts");
    let cli = Cli::new(broker.address);
    cli.ok("topic create ledger");
    produce(&cli, "ledger", numbers(0..10));
    set_rules(&cli, "protected.pattern=ledger");
    drop(broker);

    refused("log.retention.hours=23", "retention.ms");
    refused("log.retention.hours=24 log.retention.bytes=1", "retention.bytes");
    refused("log.retention.hours=24 log.cleanup.policy=compact", "cleanup.policy");
    refused("log.retention.hours=24 unclean.leader.election.enable=true", "unclean.leader.election.enable");
    drop(start("log.retention.hours=720").expect("a longer retention is allowed"));
    refused("", "retention.ms");

    let broker = start("log.retention.hours=720").expect("the broker starts");
    Cli::new(broker.address).ok("topic alter ledger -c retention.ms=30d --yes");
    drop(broker);
    let broker = start("log.retention.ms=1").expect("the topic has its own retention");
    assert_eq!(Cli::new(broker.address).ok("topic consume ledger"), numbers(0..10));
}

#[test]
fn neither_an_old_nor_a_new_node_joins_with_a_harsher_default_for_a_protected_topic() {
    const MONTH: [&str; 2] = ["--set", "log.retention.hours=720"];
    let mut cluster = Cluster::new(171, &[0]);
    (0..2).for_each(|number| cluster.start(number, &MONTH));
    (0..2).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[0, 1]);
    set_rules(&cluster.cli(0), &format!("protected.pattern={TOPIC}"));
    cluster.stop(1);
    for number in [1, 2] {
        cluster.start(number, &[]);
        assert_eq!(cluster.await_exit(number).code(), Some(1));
        assert!(cluster.log(number).contains("from '2592000000' to '604800000'"), "{}", cluster.log(number));
        cluster.start(number, &MONTH);
        cluster.await_ready(number);
    }
}

#[test]
fn an_empty_cleanup_policy_is_an_endless_retention() {
    let (_folder, _broker, cli) = single_node("rules-no-cleanup");
    set_rules(&cli, "config.ranges=retention.ms=..30d");
    cli.ok("topic create t");
    cli.fails("topic create u -c retention.ms=1d -c cleanup.policy=", 1, RANGES);
    cli.fails("topic alter t -c cleanup.policy= --yes", 1, RANGES);
    cli.fails("cluster config set log.cleanup.policy= --yes", 1, RANGES);
}
