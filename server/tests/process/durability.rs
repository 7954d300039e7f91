//! Tests how the command line and the HTTP API choose, show and explain a topic's durability.

use serde_json::{Value, json};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::broker::{Broker, Folder, await_some, command};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::cluster::Cluster;
use crate::explain::expect;
use crate::http_api::client::Http;
use crate::http_api::http_address;
use crate::staging::Stage;

fn start(folder: &Folder, setting: &str) -> (Broker, Cli, Http) {
    let mut command = command(folder);
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--set", setting]);
    let broker = Broker::spawn(folder, &mut command).expect("the broker starts");
    broker.await_log("metrics on ");
    let cli = Cli::new(broker.address);
    let http = Http::new(http_address(&broker.log()));
    (broker, cli, http)
}

#[track_caller]
pub(crate) fn assert_described(cli: &Cli, topic: &str, words: &str) {
    let text = cli.ok(&format!("topic describe {topic}"));
    assert!(text.contains(words), "{text}");
}

pub(crate) fn apply(cli: &Cli, file: &str) -> Value {
    cli.run_with_input("apply -f - --prune-configs --yes --json", file.as_bytes()).expect_status(0).json()["changes"]
        .take()
}

#[test]
fn every_way_to_create_a_topic_gets_and_shows_the_default() {
    let folder = Folder::new("durability-default");
    let (broker, cli, http) = start(&folder, "default.topic.durability=relaxed");
    assert!(cli.ok("topic create t --dry-run").contains("durability: relaxed"));
    assert!(cli.ok("topic create t").contains("from the cluster's default.topic.durability"));
    let shown = json!([{"name": "durability", "old": null, "new": "relaxed"}]);
    assert_eq!(http.post("topics", json!({"name": "posted"})).expect(201).json()["configs"], shown);
    let file = "[[topic]]\nname = 'applied'";
    assert_eq!(apply(&cli, file)[0]["configs"], shown);
    assert_eq!(apply(&cli, file), json!([]), "the default is no drift");
    let topics = Some(vec![MetadataRequestTopic { name: Some("automatic".into()), ..Default::default() }]);
    let request = MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() };
    Client::connect(broker.address).and_then(|mut it| it.request(&request, 12, |_| ())).expect("the broker responds");
    for topic in ["t", "posted", "applied", "automatic"] {
        assert_described(&cli, topic, "Durability: relaxed. ");
    }

    cli.ok("topic alter t --config flush.messages=1");
    assert_described(&cli, "t", "after the flush.\ndurability=relaxed has no effect with flush.messages=1");
    assert_eq!(http.get("topics/t").json()["durability"]["is_overridden"], true);
    cli.ok("cluster config set default.topic.durability=flushed");
    assert_described(&cli, "applied", "Durability: relaxed. ");
    assert_eq!(apply(&cli, file)[0]["configs"], json!([{"name": "durability", "old": "relaxed", "new": null}]));
    assert_described(&cli, "applied", "after the flush.\nThe topic has been relaxed");
}

#[test]
fn a_topic_has_the_durability_of_its_weakest_replica() {
    let mut cluster = Cluster::new(108, &[0]);
    cluster.start(0, &["--set", "log.flush.interval.messages=1"]);
    cluster.start(1, &[]);
    (0..2).for_each(|number| cluster.await_ready(number));
    let topics: [(&str, &[i32], &str); 3] =
        [("strict", &[0], "flushed"), ("weak", &[1], "relaxed"), ("mixed", &[0, 1], "relaxed")];
    for (topic, replicas, durability) in topics {
        Stage(cluster.client_address(0)).create(topic, &[replicas], &[("durability", "relaxed")]);
        for cli in [0, 1].map(|through| cluster.cli(through)) {
            await_some("the topic", || (cli.run(&format!("topic describe {topic}")).status == 0).then_some(()));
            assert_described(&cli, topic, &format!("Durability: {durability}. "));
        }
    }
}

#[test]
fn explain_names_the_marks_and_the_election_that_ends_the_wait() {
    let mut cluster = Cluster::new(107, &[0]);
    (0..3).for_each(|number| cluster.start(number, &[]));
    (0..3).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[1, 2]);
    cluster.produce(0, b"first");
    let cli = cluster.cli(0);
    cli.ok(&format!("topic alter {TOPIC} --config durability=relaxed --config min.insync.replicas=2"));
    cluster.kill(1);
    cluster.kill(2);
    let leader = || cli.json(&format!("topic describe {TOPIC}"))["partitions"][0]["leader"].take();
    await_some("the loss of the leader", || leader().is_null().then_some(()));
    cluster.restart(1);
    expect(&cli, "replica-awaited", &format!("explain {TOPIC}-0"), "replica_awaited");
    assert!(cli.run("node ok-to-stop 1").expect_status(3).stdout.contains("would stay offline"));
    cli.ok(&format!("cluster elect {TOPIC}-0 --unclean --yes"));
    await_some("the election", || (leader() == 1).then_some(()));
}
