//! Tests `corelog group`, and the metrics of groups.

use engine::node::group_lag::{LagRequest, LagResponse};
use serde_json::{Value, json};
use wire::protocol::ErrorCode;
use wire::protocol::data::ConsumerProtocolAssignment;
use wire::protocol::data::consumer_protocol_assignment::TopicPartition;
use wire::protocol::messages::join_group::JoinGroupRequestProtocol;
use wire::protocol::messages::offset_commit::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use wire::protocol::messages::sync_group::SyncGroupRequestAssignment;
use wire::protocol::messages::*;
use wire::protocol::value::encode_value;
use wire::record::BatchBuilder;

use crate::broker::{Broker, Folder, await_some, command};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::metrics::{get, http_address};

/// Starts a broker with a topic of two partitions. The first has ten records, whose timestamps are their offsets in
/// seconds.
fn start(folder: &Folder, settings: &[&str]) -> (Broker, Client, Cli) {
    let mut command = command(folder);
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
    let all = ["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=2"].iter().chain(settings);
    command.args(all.flat_map(|setting| ["--set", setting]));
    let broker = Broker::spawn(folder, &mut command).expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_partitioned_topic(2).expect("a response"), 0);
    for offset in 0..10 {
        let mut batch = BatchBuilder::new();
        batch.append(offset * 1_000, None, Some(b"value"), &[]);
        assert_eq!(client.produce_batch(batch.finish()).expect("a response"), (0, offset));
    }
    let cli = Cli::new(broker.address);
    (broker, client, cli)
}

/// Returns one field of each of the group's partitions.
fn column(cli: &Cli, group: &str, field: &str) -> Value {
    let described = cli.json(&format!("group describe {group}"));
    described["partitions"].as_array().expect("an array").iter().map(|it| it[field].clone()).collect()
}

fn words(text: &str) -> Vec<Vec<&str>> {
    text.lines().map(|line| line.split_whitespace().collect()).collect()
}

#[test]
fn offsets_are_previewed_moved_copied_and_deleted() {
    let folder = Folder::new("group-offsets");
    let (broker, _, cli) = start(&folder, &[]);
    assert_eq!(cli.ok("group list"), "No groups.\n");
    cli.fails("group seek billing --to 4 --topic t", 2, "Group billing does not exist. Create it with 2 offsets?");
    cli.ok("group seek billing --to 4 --topic t --yes");
    assert_eq!([column(&cli, "billing", "committed"), column(&cli, "billing", "lag")], [json!([4, 0]), json!([6, 0])]);
    let ages = column(&cli, "billing", "age_ms");
    assert!(ages[0].as_u64().is_some_and(|ms| ms < 3_600_000) && ages[1] == 0, "timestamps must not count: {ages}");

    let preview = cli.ok("group seek billing --to +3 --topic t:0 --dry-run");
    assert!(preview.starts_with("The new position is 3 offsets after the committed one.\n"), "{preview}");
    assert_eq!(words(&preview)[2], ["t", "0", "4", "7", "3", "skips", "3"]);
    for (to, offset) in [("+0", 4), ("-3", 1), ("-3", 0), ("latest", 10), ("@6500", 7), ("earliest", 0), ("-1h", 10)] {
        assert_eq!(cli.json(&format!("group seek billing --to {to} --yes"))["changes"][0]["new"], offset, "{to}");
        assert_eq!(column(&cli, "billing", "committed"), json!([offset, 0]), "{to}");
    }
    assert!(cli.ok("group seek billing --to 99 --topic t:0 --dry-run").contains("(the log ends here)"));

    cli.ok("group seek billing --to 2 --yes");
    assert!(cli.ok("group copy billing backup --topic t:0").ends_with("Created group backup with 1 offset.\n"));
    cli.fails("group copy billing backup", 2, "Pass --yes");
    let list = cli.ok("group list");
    assert_eq!(words(&list)[0], ["GROUP", "TYPE", "STATE", "MEMBERS", "LAG", "AGE", "TOPICS"]);
    assert_eq!(words(&list)[1][..5], ["backup", "classic", "Empty", "0", "8"]);
    let metrics = http_address(&broker.log());
    let sample = "corelog_group_lag_records{group=\"backup\",topic=\"t\"} 8\n";
    await_some("the lag is exported", || get(metrics, "/metrics").1.contains(sample).then_some(()));
    assert_eq!(cli.json("group describe backup --sample 10ms")["trend"], json!({ "direction": "steady" }));

    cli.fails("group delete billing", 2, "Pass --yes");
    assert_eq!(cli.ok("group delete billing --dry-run"), "Would delete group billing with 2 offsets.\n");
    cli.ok("group delete billing --topic t --yes");
    cli.ok("group delete backup --yes");
    let groups = cli.json("group list")["groups"].clone();
    assert!(groups.as_array().expect("an array").iter().all(|it| it["name"] == "billing" && it["lag"].is_null()));
}

#[test]
fn members_of_every_protocol_are_shown_and_block_changes() {
    let folder = Folder::new("group-members");
    let (_broker, mut client, cli) = start(&folder, &["share.coordinator.state.topic.num.partitions=1"]);
    ["classic", "modern"]
        .iter()
        .for_each(|group| drop(cli.ok(&format!("group seek {group} --to 3 --topic t:0 --yes"))));

    let protocols = vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }];
    let (group_id, protocol_type) = ("classic".into(), "consumer".into());
    let join =
        JoinGroupRequest { group_id, protocol_type, session_timeout_ms: 600_000, protocols, ..Default::default() };
    let joined = client.request(&join, 0, |it| (it.member_id.into_owned(), it.generation_id));
    let (member_id, generation_id) = joined.expect("a response");
    let assigned_partitions = vec![TopicPartition { topic: TOPIC.into(), partitions: vec![0, 1] }];
    let assignment = encode_value(&ConsumerProtocolAssignment { assigned_partitions, user_data: None }, 3);
    let assignment = assignment.expect("it fits").to_vec().into();
    let assignments = vec![SyncGroupRequestAssignment { member_id: member_id.clone().into(), assignment }];
    let (group_id, member_id) = ("classic".into(), member_id.into());
    let sync = SyncGroupRequest { group_id, generation_id, member_id, assignments, ..Default::default() };
    assert_eq!(client.request(&sync, 0, |it| it.error_code).expect("a response"), 0);
    let described = cli.ok("group describe classic --members");
    assert!(described.starts_with("classic  Stable  1 member  lag 7 records, ") && described.contains("t:0,1"));
    let table = words(&described);
    assert_eq!(table[1], ["TOPIC", "PART", "COMMITTED", "END", "LAG", "AGE", "MEMBER"]);
    assert_eq!([&table[2][..5], &table[3][..5]], [["t", "0", "3", "10", "7"], ["t", "1", "-", "0", "0"]]);
    assert!(table[3][7].ends_with("@127.0.0.1"), "{described}");

    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: "modern".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 600_000,
        subscribed_topic_names: Some(vec![TOPIC.into()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    assert_eq!(client.request(&heartbeat, 1, |it| it.error_code).expect("a response"), 0);
    assert_eq!(column(&cli, "modern", "member"), json!(["m", "m"]));

    let mut share_heartbeat = |group: &'static str, member_epoch| {
        let (group_id, member_id, subscribed_topic_names) = (group.into(), "s".into(), Some(vec![TOPIC.into()]));
        let request =
            ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, subscribed_topic_names, rack_id: None };
        assert_eq!(client.request(&request, 1, |it| it.error_code).expect("a response"), 0);
    };
    share_heartbeat("queue", 0);
    let groups = cli.json("group list")["groups"].clone();
    let kinds: Value =
        groups.as_array().expect("an array").iter().map(|it| json!([it["kind"], it["members"]])).collect();
    assert_eq!(kinds, json!([["classic", 1], ["consumer", 1], ["share", 1]]));
    for group in ["classic", "modern", "queue"] {
        for command in ["seek GROUP --to 0 --topic t --yes", "delete GROUP --yes"] {
            cli.fails(&format!("group {}", command.replace("GROUP", group)), 1, "has running consumers");
        }
    }
    cli.fails("group delete modern --topic t --yes", 1, "Stop them and try again");
    cli.fails("group copy classic modern --yes", 1, "Group modern has running consumers");

    share_heartbeat("queue", -1);
    cli.ok("group seek queue --to 6 --topic t --yes");
    assert_eq!([column(&cli, "queue", "committed"), column(&cli, "queue", "lag")], [json!([6, 0]), json!([4, 0])]);
    cli.ok("group copy queue second --yes");
    assert_eq!(column(&cli, "second", "committed"), json!([6, 0]));
    cli.ok("group delete second --topic t --yes");
    cli.ok("group delete queue --yes");
}

#[test]
fn many_groups_are_listed_in_batches() {
    let folder = Folder::new("group-many");
    let (_broker, mut client, cli) = start(&folder, &[]);
    cli.ok("group seek first --to 0 --topic t:0 --yes");
    // More distinct offsets than one request to the leader may have.
    const GROUPS: i64 = 2_100;
    for committed_offset in 1..GROUPS {
        let partitions = vec![OffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![OffsetCommitRequestTopic { name: TOPIC.into(), partitions, ..Default::default() }];
        let group_id = format!("g{committed_offset:04}").into();
        let frame = client.frame(&OffsetCommitRequest { group_id, topics, ..Default::default() }, 8);
        client.send(&frame).expect("the broker reads");
    }
    (1..GROUPS).for_each(|_| drop(client.receive().expect("a response")));
    let list = cli.json("group list");
    let lags = list["groups"].as_array().expect("an array").iter().map(|it| it["lag"].as_i64().expect("a lag"));
    assert!(lags.eq((0..GROUPS).map(|offset| (10 - offset).max(0))));
}

#[test]
fn bad_input_gets_a_remedy() {
    let folder = Folder::new("group-bad-input");
    let authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let (broker, mut client, cli) = start(&folder, &[authorizer, "allow.everyone.if.no.acl.found=true"]);
    cli.ok("group seek billing --to 0 --topic t:0 --yes");
    for (command, status, message) in [
        ("describe biling", 1, "Group biling does not exist. Did you mean billing?"),
        ("delete absent --yes", 1, "Run `corelog group list`"),
        ("copy absent other", 1, "Group absent does not exist"),
        ("copy billing billing", 1, "must differ"),
        ("seek absent --to 0 --yes", 1, "Group absent does not exist"),
        ("seek billing --to soon", 2, "expected earliest, latest"),
        ("seek billing --to 0 --topic t:x", 2, "such as orders:0,1"),
        ("seek billing --to 0 --topic u --yes", 1, "Topic u does not exist"),
        ("seek billing --to 0 --topic t:2 --yes", 1, "Topic t has no partition 2"),
        ("seek billing --to +1 --topic t --yes", 1, "has no offset in t-1"),
        ("delete billing --topic u --yes", 1, "has no offsets in topic u"),
    ] {
        cli.fails(&format!("group {command}"), status, message);
    }
    let twice = [(); 2].map(|()| cli.command("group seek billing --to 5 --yes").spawn().expect("the process runs"));
    assert!(twice.into_iter().all(|child| child.wait_with_output().expect("the process ends").status.success()));
    assert_eq!(column(&cli, "billing", "committed"), json!([5, 0]), "the empty partition has a baseline");

    let ask = |client: &mut Client, offsets: usize| {
        let request = LagRequest { offsets: vec![(TOPIC.to_owned(), vec![(0, 0); offsets])], ..Default::default() };
        let body = serde_json::to_vec(&request).expect("JSON").into();
        let read = |it: CorelogLagResponse<'_>| serde_json::from_slice(&it.body).map_err(|_| it.error_code);
        let response: Result<LagResponse, i16> =
            client.request(&CorelogLagRequest { body }, 0, read).expect("a response");
        response.and_then(|response| response.offsets[0]).map(|lag| lag.end)
    };
    assert_eq!([ask(&mut client, 1), ask(&mut client, 2_001)], [Ok(10), Err(ErrorCode::InvalidRequest.code())]);
    // An ACL for another user takes the resource away from everyone else.
    let creations = [(2, TOPIC), (3, "billing")].map(|(resource_type, name)| create_acls::AclCreation {
        resource_type,
        resource_name: name.into(),
        resource_pattern_type: 3,
        principal: "User:other".into(),
        host: "*".into(),
        operation: 2,
        permission_type: 3,
    });
    client.request(&CreateAclsRequest { creations: creations.into() }, 3, |_| ()).expect("a response");
    assert_eq!(ask(&mut client, 1), Err(ErrorCode::TopicAuthorizationFailed.code()));
    cli.fails("group describe billing", 1, "needs Describe on the group billing");

    broker.stop();
    cli.fails("group list", 1, "Cannot connect");
}

#[test]
fn partitions_without_a_commit_are_shown() {
    let folder = Folder::new("group-uncommitted");
    let (broker, mut client, cli) = start(&folder, &["metrics.kafka.exporter.enable=true"]);
    cli.ok("group seek billing --to 0 --topic t:1 --yes");
    for offset in 10..13 {
        assert_eq!(client.produce(b"value").expect("a response"), (0, offset));
    }
    assert_eq!(column(&cli, "billing", "lag"), json!([3, 0]));
    assert_eq!(column(&cli, "billing", "not_started"), json!([10, 0]));
    let described = cli.ok("group describe billing");
    assert!(described.contains("lag 3 records") && described.contains("10 older records not started"), "{described}");
    assert_eq!(words(&described)[2][..6], ["t", "0", "-", "13", "3", "10"]);
    assert_eq!(words(&cli.ok("group list"))[1][..6], ["billing", "classic", "Empty", "0", "3", "10"]);
    let metrics = http_address(&broker.log());
    let samples = [
        "corelog_group_lag_records{group=\"billing\",topic=\"t\"} 3\n",
        "corelog_group_not_started_records{group=\"billing\",topic=\"t\"} 10\n",
        "kafka_consumergroup_lag{consumergroup=\"billing\",topic=\"t\"} 0\n",
    ];
    let has_all = |text: String| samples.iter().all(|sample| text.contains(sample));
    await_some("the lag is exported", || has_all(get(metrics, "/metrics").1).then_some(()));
    cli.ok("group seek billing --to latest --yes");
    assert_eq!(column(&cli, "billing", "committed"), json!([13, 0]), "a partition with only a baseline moves too");
}
