//! Tests the signals and procedures that operators of a cluster rely on: the event log, the in-sync probe, the status
//! command, disk replacement and rolling upgrades.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use engine_runtime::version::Version;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};

use crate::broker::await_some;
use crate::client::TOPIC;
use crate::cluster::{Cluster, is_healthy, with_one_electable_replica};
use crate::metrics::{get, http_address};

const IN_SYNC: &str = "/ready?in-sync=1";
const AUTOMATIC: [&str; 2] = ["--set", "controller.auto.replace.disk=true"];
const OLD_BUILD: [&str; 2] = ["--set", "corelog.version.max=3"];
/// Makes a test build support [`Version::NEXT`].
pub(crate) const NEXT_BUILD: [&str; 2] = ["--set", "corelog.version.max=5"];

impl Cluster {
    fn of_three_with(name: u8, replicas: &[i32], flags: impl Fn(&Cluster, u8) -> Vec<String>) -> Cluster {
        let mut cluster = Cluster::new(name, &[0, 1, 2]);
        for number in 0..3 {
            let flags = flags(&cluster, number);
            cluster.start(number, &flags.iter().map(String::as_str).collect::<Vec<_>>());
        }
        (0..3).for_each(|number| cluster.await_in_sync(number));
        cluster.create_topic(replicas);
        cluster.produce(0, b"first");
        cluster
    }

    fn probe(&self, number: u8, path: &str) -> (u16, String) {
        get(http_address(&self.log(number)), path)
    }

    fn await_in_sync(&mut self, number: u8) {
        self.await_ready(number);
        await_some("the node to be in sync", || (self.probe(number, IN_SYNC).0 == 200).then_some(()));
    }

    fn await_not_in_sync(&self, number: u8, reason: &str) {
        await_some(reason, || {
            let (status, body) = self.probe(number, IN_SYNC);
            assert_eq!(status, 503, "{body}");
            body.contains(reason).then_some(())
        });
    }

    /// Returns the exit status and the output of `corelog cluster status`.
    fn status(&self, through: u8) -> (Option<i32>, String) {
        let output = self.output(&["cluster", "status", "-b", &self.client_address(through).to_string()]);
        (output.status.code(), String::from_utf8(output.stdout).expect("valid UTF-8"))
    }

    fn reassign(&self, replicas: &[i32]) {
        let partitions = vec![ReassignablePartition { partition_index: 0, replicas: Some(replicas.to_vec()) }];
        let topics = vec![ReassignableTopic { name: TOPIC.into(), partitions }];
        let request = AlterPartitionReassignmentsRequest { topics, ..Default::default() };
        let error = self.client(0).request(&request, 0, |response| response.responses[0].partitions[0].error_code);
        assert_eq!(error.expect("the broker responds"), 0);
    }
}

fn same(flags: [&'static str; 2]) -> impl Fn(&Cluster, u8) -> Vec<String> {
    move |_, _| flags.map(str::to_owned).into()
}

#[test]
fn surviving_nodes_log_a_failure_and_the_recovery() {
    let mut cluster = Cluster::of_three(50, &[2]);
    cluster.await_log(1, &format!("created 1 topic ({TOPIC})"));
    cluster.kill(2);
    for number in 0..2 {
        cluster.await_log(number, "broker 2 is fenced: ");
        cluster.await_log(number, "leaders=1 replicas=1");
        cluster.await_log(number, &format!("no replica can lead 1 partition ({TOPIC}-0)"));
    }
    cluster.restart(2);
    cluster.await_log(0, "broker 2 registered again after a restart");
    cluster.await_log(0, "broker 2 now leads 1 partition");
    cluster.reassign(&[2, 1]);
    cluster.await_log(0, &format!("ended the reassignment of 1 partition ({TOPIC}-0 on [2, 1])"));
    cluster.stop(1);
    cluster.await_log(0, "broker 1 is fenced: it is shutting down");
    cluster.await_log(0, &format!("broker 1 left the ISR of 1 partition ({TOPIC}-0) because it was fenced"));
}

#[test]
fn preflight_objects_while_the_cluster_cannot_spare_a_node() {
    let cluster = Cluster::of_three(187, &[2]);
    let expect = |query: &str, status: u16, words: &str| {
        await_some(words, || {
            let response = cluster.probe(0, &format!("/preflight?{query}"));
            (response.0 == status && response.1.contains(words)).then_some(())
        });
    };
    expect("restart", 409, &format!("1 topic would go offline or fall below min.insync.replicas ({TOPIC})"));
    expect("remove=2", 409, "node 2 has 1 replica");
    expect("remove=1", 409, "node 1 votes");
    expect("remove=3", 200, "ok");
    expect("remove=-1", 400, "expected");
    cluster.reassign(&[2, 1]);
    expect("restart", 200, "ok");
}

#[test]
fn a_node_is_not_in_sync_until_it_is_back_in_its_isr() {
    let mut cluster = with_one_electable_replica(51);
    // Without its leader, node 1 cannot catch up.
    cluster.kill(2);
    cluster.restart(1);
    await_some("readiness", || (cluster.probe(1, "/ready").0 == 200).then_some(()));
    cluster.await_not_in_sync(1, "have not joined their ISR yet: 1");
    assert_eq!(cluster.probe(1, "/preflight?remove=7").0, 503);
    assert_eq!(cluster.probe(1, "/ready?insync=1").0, 400);
    cluster.restart(2);
    cluster.await_in_sync(1);
    assert!(is_healthy(&cluster.await_status(1, "a status", |_| true)));
}

#[test]
fn status_reports_health_in_its_exit_status() {
    let mut cluster = Cluster::of_three(52, &[0]);
    let has_no_lag = |node: &serde_json::Value| node["metadata_lag"] == 0;
    cluster
        .await_status(0, "no lag", |status| status["nodes"].as_array().is_some_and(|all| all.iter().all(has_no_lag)));
    let (code, table) = cluster.status(0);
    assert!(code == Some(0) && table.contains("The cluster is healthy: 3 nodes are up"), "{table}");

    // A replica that is being added does not make its partition under-replicated.
    cluster.kill(2);
    cluster.await_status(0, "a node that is down", |status| status["nodes"][2]["state"] == "down");
    cluster.reassign(&[0, 2]);
    let (code, table) = cluster.status(0);
    assert!(code == Some(3) && table.contains("not healthy: 1 node is down."), "{table}");
    assert!(table.contains("under-replicated 0") && table.contains("Reassignments in progress: 1"), "{table}");

    // Without a controller, the metadata still lists node 1 as unfenced.
    cluster.kill(1);
    let (code, table) = cluster.status(0);
    assert!(code == Some(3) && table.contains("not healthy: no controller is active"), "{table}");
    assert!(table.contains("2 nodes are down"), "{table}");
    assert!(table.lines().any(|line| line.contains("broker") && line.contains(",controller")), "{table}");
}

#[test]
fn a_voter_with_an_empty_disk_is_not_in_sync_until_it_has_its_vote() {
    let mut cluster = Cluster::of_three(53, &[0, 1, 2]);
    cluster.lose_disk(1);
    cluster.restart(1);
    cluster.await_log(1, "run `corelog cluster replace-disk 1`");
    cluster.await_status(0, "a full ISR", |status| status["under_replicated"] == 0 && status["healthy"] == false);
    cluster.await_not_in_sync(1, "no vote");
    cluster.await_voters(0, &["replace-disk", "1"], "[0, 1, 2]");
    cluster.await_in_sync(1);
}

#[test]
fn all_disks_are_replaced_in_turn_without_an_operator() {
    let mut cluster = Cluster::of_three_with(54, &[0, 1, 2], same(AUTOMATIC));
    for number in 0..3 {
        cluster.lose_disk(number);
        cluster.start(number, &AUTOMATIC);
        cluster.await_in_sync(number);
    }
    assert_eq!(cluster.values(0), ["first"]);
}

fn second_dir(cluster: &Cluster, number: u8) -> Vec<String> {
    vec!["--data-dir".to_owned(), cluster.folders[number as usize].path("second").display().to_string()]
}

#[test]
#[ignore = "long"]
fn an_empty_data_directory_is_filled_again_but_a_missing_one_is_refused() {
    let mut cluster = Cluster::of_three_with(55, &[2, 1, 0], second_dir);
    let flags = second_dir(&cluster, 2);
    let flags: Vec<&str> = flags.iter().map(String::as_str).chain(AUTOMATIC).collect();
    for dir in [cluster.folders[2].path("second"), cluster.folders[2].data()] {
        cluster.stop(2);
        fs::remove_dir_all(&dir).expect("the directory exists");
        // A service manager would start the node again after the first refusal.
        for _ in 0..2 {
            cluster.start(2, &flags);
            cluster.await_exit(2);
            cluster.await_log(2, "does not exist, but this broker has used it before");
        }
        fs::create_dir(&dir).expect("the folder is writable");
        cluster.start(2, &flags);
        cluster.await_ready(2);
        cluster.await_status(0, "a full ISR", |status| status["under_replicated"] == 0);
    }
    cluster.await_status(0, "node 2 to lead", |status| status["nodes"][2]["leads"] == 1);
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn a_lost_journal_is_refused_if_it_may_have_held_the_only_replica() {
    let mut cluster = Cluster::of_three_with(56, &[2], second_dir);
    cluster.stop(2);
    fs::remove_dir_all(cluster.folders[2].data().join("@journal")).expect("the only journal is in the first directory");
    cluster.start(2, &second_dir(&cluster, 2).iter().map(String::as_str).collect::<Vec<_>>());
    cluster.await_exit(2);
    cluster.await_log(2, &format!("partition {TOPIC}-0 has no in-sync replica on another broker"));
}

/// Each node sees that the other two are electable, so only the controller can tell which one is the last.
#[test]
fn the_last_replica_is_refused_if_all_nodes_lose_their_journal_at_once() {
    let mut cluster = Cluster::of_three_with(59, &[0, 1, 2], second_dir);
    let journal = |cluster: &Cluster, number: u8| cluster.folders[number as usize].data().join("@journal");
    let unmounted = |cluster: &Cluster, number: u8| cluster.folders[number as usize].path("unmounted");
    let start = |cluster: &mut Cluster, number| {
        cluster.start(number, &second_dir(cluster, number).iter().map(String::as_str).collect::<Vec<_>>());
    };
    (0..3).for_each(|number| cluster.kill(number));
    for number in 0..3 {
        fs::rename(journal(&cluster, number), unmounted(&cluster, number)).expect("the journal exists");
    }
    (0..3).for_each(|number| start(&mut cluster, number));
    let refusals = ["was the last replica with all records", "has no in-sync replica on another broker"];
    let last = await_some("one node to be refused", || {
        (0..3).find(|number| refusals.iter().any(|refusal| cluster.log(*number).contains(refusal)))
    });
    cluster.kill(last);
    fs::remove_dir_all(journal(&cluster, last)).ok();
    fs::rename(unmounted(&cluster, last), journal(&cluster, last)).expect("the journal was kept");
    start(&mut cluster, last);
    cluster.await_ready(last);
    cluster.await_status(last, "a leader", |status| status["leaderless"] == 0);
    assert_eq!(cluster.values(last), ["first"]);
}

#[test]
fn status_skips_a_bootstrap_server_that_hangs() {
    let cluster = Cluster::of_three(60, &[0]);
    let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let servers = format!("{},{}", hung.local_addr().expect("a bound socket"), cluster.client_address(0));
    let output = cluster.output(&["cluster", "status", "-b", &servers]);
    assert!(!output.stdout.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "long"]
fn a_cluster_is_upgraded_only_when_every_node_supports_the_version() {
    let mut cluster = Cluster::of_three_with(57, &[0, 1, 2], same(OLD_BUILD));
    let roll = |cluster: &mut Cluster, number, flags: &[&str]| {
        cluster.stop(number);
        cluster.start(number, flags);
        cluster.await_in_sync(number);
    };
    (0..2).for_each(|number| roll(&mut cluster, number, &NEXT_BUILD));
    let error = cluster.cluster_command(0, &["upgrade"]).expect_err("node 2 is too old");
    assert!(error.contains("node 2 supports levels up to 3"), "{error}");
    roll(&mut cluster, 1, &OLD_BUILD);
    (1..3).for_each(|number| roll(&mut cluster, number, &NEXT_BUILD));
    await_some("a successful dry run", || cluster.cluster_command(0, &["upgrade", "--dry-run"]).ok());
    assert_eq!(cluster.await_status(0, "a status", |_| true)["version"], 3);

    // Node 2 misses the upgrade, so only its peers can tell it. Node 1 finds the upgrade in its own log as well.
    cluster.stop(2);
    let output = cluster.cluster_command(0, &["upgrade"]).expect("all nodes have reported the next version");
    assert!(output.contains(&format!("from corelog.version 3 to {}", Version::NEXT)), "{output}");
    let error = cluster.cluster_command(0, &["upgrade", "--to", "3"]).expect_err("a downgrade");
    assert!(error.contains("cannot be downgraded"), "{error}");
    cluster.stop(1);
    for number in [2, 1, 3] {
        cluster.start(number, &OLD_BUILD);
        cluster.await_exit(number);
        cluster.await_log(number, "this node is too old for its cluster");
    }
    (1..3).for_each(|number| cluster.start(number, &NEXT_BUILD));
    (1..3).for_each(|number| cluster.await_ready(number));
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn a_single_node_can_be_rolled_back_until_it_is_upgraded() {
    let mut cluster = Cluster::new(58, &[]);
    for flags in [&OLD_BUILD, &NEXT_BUILD, &OLD_BUILD] {
        cluster.start(0, flags);
        cluster.await_in_sync(0);
        cluster.stop(0);
    }
    cluster.start(0, &NEXT_BUILD);
    cluster.await_ready(0);
    cluster.cluster_command(0, &["upgrade"]).expect("the node supports the next version");
    cluster.stop(0);
    cluster.start(0, &OLD_BUILD);
    cluster.await_exit(0);
    cluster.await_log(0, "this node is too old for its cluster");
}

#[test]
fn a_node_with_other_formats_is_refused_and_told_so() {
    let mut cluster = Cluster::new(178, &[0]);
    cluster.restart(0);
    let keep_alive = include_bytes!("../../../engine/tests/fixtures/other-format/keep-alive");
    let mut socket = TcpStream::connect(cluster.address(0, 14_001)).expect("the node is listening");
    socket.write_all(keep_alive).expect("the connection is open");
    let mut response = Vec::new();
    socket.read_to_end(&mut response).expect("the node closes the connection");
    assert_eq!(response.len(), keep_alive.len(), "the response is one keep-alive");
    cluster.await_log(0, "install the same build on every node");
}
