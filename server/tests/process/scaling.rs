//! Tests the commands of server/docs/scaling.md. scripts/chaos/test_scaling.py runs the procedures under load.

use serde_json::{Value, json};
use wire::protocol::ErrorCode;
use wire::protocol::messages::corelog_operations::{CorelogOperationsRequest, CorelogOperationsResponse};

use crate::broker::{Broker, Folder, await_some, command};
use crate::cli::{Cli, Ran};
use crate::client::Client;
use crate::cluster::{Cluster, is_healthy};

/// Starts the nodes `0..count`, of which `voters` are controllers.
pub(crate) fn start(name: u8, count: u8, voters: &[u8]) -> (Cluster, Cli) {
    let mut cluster = Cluster::new(name, voters);
    (0..count).for_each(|number| cluster.start(number, &[]));
    (0..count).for_each(|number| cluster.await_ready(number));
    await_nodes(&cluster, count);
    let cli = Cli::new(cluster.client_address(0));
    (cluster, cli)
}

fn await_nodes(cluster: &Cluster, count: u8) {
    let has_all = |status: &Value| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == usize::from(count));
    cluster.await_status(0, "all nodes", |status| is_healthy(status) && has_all(status));
}

/// Waits until the status has `expected` as the list of each node's `field`.
fn await_column(cli: &Cli, field: &str, expected: Value) {
    await_some(&format!("{field} to be {expected}"), || {
        let status = cli.json("cluster status");
        (Value::from_iter(status["nodes"].as_array()?.iter().map(|node| node[field].clone())) == expected).then_some(())
    });
}

/// Creates the topic `t` with one partition of 8 MB. At 1 KiB/s, its copy outlasts the test.
fn create_large_topic(cli: &Cli, replicas: u8) {
    cli.ok(&format!("topic create t --partitions 1 --replicas {replicas}"));
    let records = format!("{}\n", "x".repeat(100_000)).repeat(80);
    cli.run_with_input("topic produce t", records.as_bytes()).expect_status(0);
}

fn await_running(cli: &Cli) -> u64 {
    await_some("a move", || {
        let operation = cli.json("cluster moves")["operations"][0].clone();
        operation["id"].as_u64().filter(|_| operation["moving"][0].is_object())
    })
}

#[test]
#[ignore = "long"]
fn an_empty_node_is_reported_and_filled_only_on_request() {
    let (mut cluster, cli) = start(90, 2, &[0]);
    cli.ok("topic create t --partitions 6 --replicas 2");
    cluster.restart(2);
    await_nodes(&cluster, 3);
    await_some("the advice", || cli.ok("cluster status").contains("run `corelog cluster rebalance`").then_some(()));

    assert_eq!(cli.json("cluster rebalance --dry-run")["plan"]["replica_count"], 4);
    cli.fails("cluster rebalance", 2, "Pass --yes");
    assert_eq!(cli.json("cluster moves")["operations"], json!([]));

    assert_eq!(cli.json("cluster rebalance --yes")["operation"]["state"], "done");
    await_column(&cli, "replicas", json!([4, 4, 4]));
    await_column(&cli, "leads", json!([2, 2, 2]));
    assert_eq!(cli.json("cluster status")["advice"], json!([]));
    assert!(cli.ok("cluster rebalance").contains("No move"));

    cli.ok("node drain 1 --yes");
    await_column(&cli, "is_drained", json!([false, true, false]));
    await_some("no leader on node 1", || (cli.json("cluster status")["nodes"][1]["leads"] == 0).then_some(()));
    cli.fails("topic alter t --replicas 3 --yes", 1, "undrain");
    assert_eq!(cli.json("node undrain 1 --dry-run")["changed"], true);
    assert_eq!(cli.json("node undrain 1")["changed"], true);
    assert_eq!(cli.json("node undrain 1")["changed"], false);
    await_column(&cli, "leads", json!([2, 2, 2]));

    for command in ["node drain 7 --yes", "node undrain 7", "node undrain 7 --dry-run", "node decommission 7 --yes"] {
        cli.fails(command, 1, "ode 7");
    }
    cli.fails("cluster moves 99", 1, "no operation 99");
    cli.fails("topic alter t --replicas 4 --yes", 1, "needs 4 node");
}

#[test]
fn a_cancelled_operation_is_reverted_and_fails_the_tools_that_wait_for_it() {
    let (_cluster, cli) = start(91, 2, &[0]);
    create_large_topic(&cli, 1);
    let replicas = || cli.json("topic describe t")["partitions"][0]["replicas"].clone();
    let before = replicas();
    let tool = cli.command("topic alter t --replicas 2 --yes --throttle 1KiB/s").spawn().unwrap();
    let id = await_running(&cli);

    // The same command attaches without a question, and another operation is refused.
    assert!(cli.ok("topic alter t --replicas 2 --detach").contains(&format!("already running as operation {id}")));
    cli.fails("cluster rebalance --yes", 1, "corelog cluster moves");
    assert!(cli.ok("cluster status").contains("change of topic t to 2 replicas"));

    cli.fails("cluster moves --cancel", 2, "Pass --yes");
    assert_eq!(cli.json("cluster moves --cancel --dry-run")["operations"][0]["state"], "running");
    assert_eq!(cli.json("cluster moves --cancel --yes")["operations"][0]["state"], "cancelled");
    let ran = Ran::from(tool.wait_with_output().unwrap()).expect_status(1);
    assert!(ran.stderr.contains("was cancelled"), "{ran:?}");
    cli.fails(&format!("cluster moves {id} --wait"), 1, "was cancelled");
    await_some("the old replicas", || (replicas() == before).then_some(()));
}

#[test]
#[ignore = "long"]
fn the_tool_outlasts_the_controller_and_its_only_bootstrap_broker() {
    let (mut cluster, cli) = start(92, 3, &[0, 1, 2]);
    create_large_topic(&cli, 2);
    let controller = cli.json("cluster status")["controller"].as_u64().unwrap() as u8;
    let other = Cli::new(cluster.client_address((controller + 1) % 3));
    let command = "topic alter t --replicas 3 --yes --throttle 1KiB/s --timeout 2m";
    let tool = Cli::new(cluster.client_address(controller)).command(command).spawn().unwrap();
    let id = await_running(&other);

    // The node returns on another port, so the tool cannot use its bootstrap address again.
    cluster.kill(controller);
    await_some("a new controller", || {
        other.json("cluster status")["controller"].as_u64().filter(|id| *id != u64::from(controller))
    });
    let address = cluster.client_address(controller);
    cluster.start(controller, &["--listen", &format!("{}:{}", address.ip(), address.port() + 2)]);
    cluster.await_ready(controller);
    other.ok(&format!("cluster moves {id} --throttle 0"));
    Ran::from(tool.wait_with_output().unwrap()).expect_status(0);
    await_column(&other, "replicas", json!([1, 1, 1]));
}

#[test]
fn a_decommissioned_node_exits_successfully_at_every_start() {
    let (mut cluster, cli) = start(93, 2, &[0]);
    cli.ok("topic create t --partitions 2 --replicas 1");
    cli.ok("node decommission 1 --yes");
    assert!(cluster.await_exit(1).success() && !cluster.log(1).contains("ERROR"), "{}", cluster.log(1));
    assert!(cli.ok("node decommission 1 --yes").contains("decommissioned already"));
    await_column(&cli, "id", json!([0]));
    cluster.start(1, &[]);
    assert!(cluster.await_exit(1).success() && cluster.log(1).contains("was decommissioned"), "{}", cluster.log(1));
    cli.ok("node undrain 1");
    cluster.restart(1);
    await_nodes(&cluster, 2);
}

#[test]
fn changes_need_alter_on_the_cluster_and_are_audited() {
    let folder = Folder::new("operations-acls");
    let mut command = command(&folder);
    command.args(["--listen", "127.0.0.1:0", "--http", "off", "--audit-log"]).arg(folder.path("audit"));
    command.args(["--set", "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"]);
    command.args(["--set", "allow.everyone.if.no.acl.found=true"]);
    let broker = Broker::spawn(&folder, &mut command).expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let mut ask = |request: Value| {
        let body = request.to_string().into_bytes().into();
        let read = |response: CorelogOperationsResponse<'_>| ErrorCode::from_code(response.error_code);
        client.request(&CorelogOperationsRequest { body }, 0, read).expect("a response").expect("a known error code")
    };
    let (plan, start) = (json!({"plan": {"goal": "rebalance"}}), json!({"start": {"goal": "rebalance"}}));
    assert_eq!([ask(start.clone()), ask(json!("unknown"))], [ErrorCode::None, ErrorCode::InvalidRequest]);
    let audit = || std::fs::read_to_string(folder.path("audit")).ok();
    await_some("the audit line", || audit().filter(|lines| lines.contains("start the rebalance")));

    Cli::new(broker.address).ok("acl set --user ANONYMOUS --cluster --operation describe");
    assert_eq!([ask(plan), ask(json!("list")), ask(json!("balance"))], [ErrorCode::None; 3]);
    let throttle = json!({"set_throttle": {"id": 1, "throttle": 1}});
    for change in [start, json!({"cancel": {"id": 1}}), json!({"undrain": {"node": 0}}), throttle] {
        assert_eq!(ask(change), ErrorCode::ClusterAuthorizationFailed);
    }
}
