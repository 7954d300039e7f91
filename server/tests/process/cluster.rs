//! Tests multi-process clusters, including the procedures and commands of server/docs/troubleshooting.md#recovery.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use corelog_broker::security::stores::{Store, Stores};
use corelog_broker::security::tls;
use credentials::files::read_file;
use engine_metadata::configs::broker_configs::ConfigSource;
use engine_runtime::link::trust::NODE_NAME;
use serde_json::Value;
use testkit::CreateTopics;
use wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::protocol::messages::elect_leaders::ElectLeadersRequest;
use wire::protocol::messages::metadata::MetadataRequest;
use wire::protocol::{ApiKey, ErrorCode};

use crate::broker::{Folder, await_some, command, listening, terminate, unsized_command};
use crate::budgets::large_batch_costs;
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::security::{corelog, write_file};

/// A cluster of broker processes. A node's number is its id unless `--node-id` is given. Each node has its own loopback
/// address to avoid port conflicts.
pub(crate) struct Cluster {
    name: u8,
    pub(crate) nodes: BTreeMap<u8, Child>,
    pub(crate) folders: Vec<Folder>,
    /// The nodes of `--controllers`.
    listed: Vec<u8>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        while let Some(number) = self.nodes.keys().next().copied() {
            self.kill(number);
        }
        // Print the logs on failure, since the directories of a CI run are not accessible.
        for log in self.folders.iter().map(|folder| folder.path("log")).filter(|_| std::thread::panicking()) {
            println!("--- {}\n{}", log.display(), fs::read_to_string(&log).unwrap_or_default());
        }
    }
}

impl Cluster {
    /// The name determines the addresses and folders. If another test has taken it, the cluster gets the next free one.
    pub(crate) fn new(name: u8, listed: &[u8]) -> Cluster {
        static IS_TAKEN: [AtomicBool; 256] = [const { AtomicBool::new(false) }; 256];
        let mut names = (name..=u8::MAX).chain(0..name);
        let name =
            names.find(|name| !IS_TAKEN[usize::from(*name)].swap(true, Ordering::Relaxed)).expect("a name is free");
        let folders = (0..4).map(|number| Folder::new(&format!("cluster-{name}-{number}"))).collect();
        Cluster { name, nodes: BTreeMap::new(), folders, listed: listed.to_vec() }
    }

    /// Three controllers, with a topic on `replicas` that has one record.
    pub(crate) fn of_three(name: u8, replicas: &[i32]) -> Cluster {
        let mut cluster = Cluster::new(name, &[0, 1, 2]);
        (0..3).for_each(|number| cluster.start(number, &[]));
        (0..3).for_each(|number| cluster.await_ready(number));
        cluster.create_topic(replicas);
        cluster.produce(0, b"first");
        cluster
    }

    pub(crate) fn address(&self, number: u8, port: u16) -> SocketAddr {
        let process = std::process::id() as u16 % 2_000;
        SocketAddr::from(([127, 77, self.name, number + 1], port + 2 * process))
    }

    pub(crate) fn client_address(&self, number: u8) -> SocketAddr {
        self.address(number, 14_000)
    }

    pub(crate) fn start(&mut self, number: u8, flags: &[&str]) {
        let listed: Vec<String> = self.listed.iter().map(|it| format!("{it}@{}", self.address(*it, 14_001))).collect();
        let folder = &self.folders[number as usize];
        let mut command = if flags.contains(&"--memory") { unsized_command(folder) } else { command(folder) };
        let protocol = if flags.contains(&"--tls-cert") { "SSL://" } else { "" };
        command.args(["--http", "127.0.0.1:0"]).args(flags);
        if !flags.contains(&"--listen") {
            command.args(["--listen", &format!("{protocol}{}", self.client_address(number))]);
        }
        if !flags.contains(&"--node-id") {
            command.args(["--node-id", &number.to_string()]);
        }
        if !listed.is_empty() {
            command.args(["--controllers", &listed.join(",")]);
        }
        if !listed.is_empty() && !flags.contains(&"--cluster-listen") {
            command.args(["--cluster-listen", &self.address(number, 14_001).to_string()]);
        }
        let log = File::create(self.folders[number as usize].path("log")).expect("the folder is writable");
        let child = command.stdout(Stdio::null()).stderr(log).spawn().expect("the binary runs");
        assert!(self.nodes.insert(number, child).is_none(), "node {number} runs already");
    }

    pub(crate) fn log(&self, number: u8) -> String {
        fs::read_to_string(self.folders[number as usize].path("log")).expect("the broker's log is readable")
    }

    pub(crate) fn await_log(&self, number: u8, words: &str) {
        await_some(words, || self.log(number).contains(words).then_some(()));
    }

    pub(crate) fn await_ready(&mut self, number: u8) {
        await_some(&format!("the start of node {number}"), || {
            let status = self
                .nodes
                .get_mut(&number)
                .expect("the node was started")
                .try_wait()
                .expect("the process status is available");
            assert_eq!(status, None, "node {number} has exited: {}", self.log(number));
            listening(&self.log(number))
        });
    }

    pub(crate) fn restart(&mut self, number: u8) {
        self.start(number, &[]);
        self.await_ready(number);
    }

    pub(crate) fn kill(&mut self, number: u8) {
        self.nodes.get_mut(&number).expect("the process runs").kill().ok();
        self.await_exit(number);
    }

    pub(crate) fn stop(&mut self, number: u8) {
        terminate(&self.nodes[&number]);
        self.await_exit(number);
    }

    pub(crate) fn await_exit(&mut self, number: u8) -> std::process::ExitStatus {
        let node = self.nodes.get_mut(&number).expect("the node was started");
        let status = await_some("the process to exit", || node.try_wait().expect("the process status is available"));
        self.nodes.remove(&number);
        status
    }

    pub(crate) fn lose_disk(&mut self, number: u8) {
        self.kill(number);
        fs::remove_dir_all(self.folders[number as usize].data()).expect("the data directory exists");
    }

    /// Returns the command-line tool, with node `through` as its bootstrap server.
    pub(crate) fn cli(&self, through: u8) -> Cli {
        Cli::new(self.client_address(through))
    }

    pub(crate) fn output(&self, words: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_corelog")).args(words).stdin(Stdio::null()).output().expect("the process runs")
    }

    /// Runs `corelog` and returns its stdout, or its stderr on failure. The status of an unhealthy cluster is no failure.
    fn run(&self, words: &[&str]) -> Result<String, String> {
        let output = self.output(words);
        let text = |bytes| String::from_utf8(bytes).expect("valid UTF-8");
        if matches!(output.status.code(), Some(0 | 3)) { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    pub(crate) fn cluster_command(&self, through: u8, words: &[&str]) -> Result<String, String> {
        self.run(&[&["cluster"], words, &["-b", &self.client_address(through).to_string()]].concat())
    }

    pub(crate) fn await_status(&self, through: u8, description: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let status = || serde_json::from_str(&self.cluster_command(through, &["status", "--json"]).ok()?).ok();
        await_some(description, || status().filter(&holds))
    }

    /// Retries a voter change until it succeeds, since the controller may not yet have seen the node start or stop.
    pub(crate) fn await_voters(&self, through: u8, words: &[&str], voters: &str) {
        let is_done = || {
            let message = self.cluster_command(through, words).unwrap_or_else(|error| error);
            (message.contains(voters) || message.contains("is already a voter")).then_some(())
        };
        await_some(voters, is_done);
    }

    pub(crate) fn client(&self, number: u8) -> Client {
        Client::connect(self.client_address(number)).expect("the broker is listening")
    }

    pub(crate) fn create_topic(&self, replicas: &[i32]) {
        let request = CreateTopics::assigned(TOPIC, [replicas]).build();
        assert_eq!(
            self.client(0).request(&request, 7, |response| response.topics[0].error_code).expect("the broker responds"),
            0
        );
    }

    /// Returns the partition's leader according to node `through`, if that leader is running.
    fn leader(&self, through: u8) -> Option<u8> {
        let request = MetadataRequest { topics: None, ..Default::default() };
        let leader = self
            .client(through)
            .request(&request, 12, |response| Some(response.topics.first()?.partitions[0].leader_id));
        u8::try_from(leader.ok()??).ok().filter(|leader| self.nodes.contains_key(leader))
    }

    pub(crate) fn produce(&self, through: u8, value: &[u8]) {
        await_some("an acknowledgement", || {
            self.client(self.leader(through)?).produce(value).ok().filter(|response| response.0 == 0)
        });
    }

    /// Produces a sentinel and returns all other values. Duplicates are removed, because a failed attempt may still
    /// have been appended.
    pub(crate) fn values(&self, through: u8) -> Vec<String> {
        self.produce(through, b"end");
        let values =
            self.client(await_some("a leader", || self.leader(through))).consume().expect("the fetch succeeds");
        let mut values: Vec<String> =
            values.into_iter().map(|value| String::from_utf8(value).expect("valid UTF-8")).collect();
        values.retain(|value| value != "end");
        values.dedup();
        values
    }
}

pub(crate) fn is_healthy(status: &Value) -> bool {
    let is_up = |node: &Value| node["state"] == "up";
    status["controller"].is_i64()
        && status["unhealthy_partitions"] == Value::Array(Vec::new())
        && status["nodes"].as_array().is_some_and(|all| all.iter().all(is_up))
}

/// Starts three brokers with `flags`, then stops followers one by one. acks=all must succeed with `min` replicas in
/// sync and fail with fewer.
fn check_min_isr(name: u8, flags: &[&str], min: u8, source: ConfigSource) {
    // Node 0 is the only voter, so the ISR can still shrink after two brokers have stopped.
    let mut cluster = Cluster::new(name, &[0]);
    for number in 0..3 {
        cluster.start(number, flags);
        cluster.await_ready(number);
    }
    cluster.create_topic(&[0, 1, 2]);
    cluster.produce(0, b"first");
    let resource = DescribeConfigsResource {
        resource_type: 2,
        resource_name: TOPIC.into(),
        configuration_keys: Some(vec!["min.insync.replicas".into()]),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let described = cluster.client(0).request(&request, 4, |response| {
        let config = &response.results[0].configs[0];
        (config.value.as_deref().map(str::to_owned), config.config_source)
    });
    assert_eq!(described.expect("a response"), (Some(min.to_string()), source.code()));
    for in_sync in [2, 1] {
        cluster.kill(in_sync);
        cluster.await_status(0, "a smaller ISR", |status| {
            status["unhealthy_partitions"][0]["isr"].as_array().is_some_and(|isr| isr.len() == usize::from(in_sync))
        });
        let expected = if in_sync < min { ErrorCode::NotEnoughReplicas.code() } else { 0 };
        assert_eq!(cluster.client(0).produce(b"next").expect("a response").0, expected, "{in_sync} in sync");
    }
}

#[test]
fn min_isr_defaults_to_two_for_three_replicas() {
    check_min_isr(30, &[], 2, ConfigSource::Default);
}

#[test]
fn a_static_min_isr_overrides_the_default() {
    check_min_isr(31, &["--set", "min.insync.replicas=3"], 3, ConfigSource::StaticBroker);
    check_min_isr(32, &["--set", "min.insync.replicas=1"], 1, ConfigSource::StaticBroker);
}

#[test]
fn killed_leader_rejoins_with_empty_disk() {
    let mut cluster = Cluster::of_three(1, &[0, 1, 2]);
    cluster.lose_disk(0);
    cluster.produce(1, b"second");
    cluster.await_status(1, "the ISR to shrink", |status| {
        status["under_replicated"] == 1 && status["nodes"][0]["state"] == "down"
    });
    let table = cluster.cluster_command(1, &["status"]).expect("a table");
    assert!(table.contains("under-replicated 1, below min ISR 0, offline 0") && table.contains("[0, 1, 2]"), "{table}");
    let is_unresponsive =
        || cluster.cluster_command(1, &["status", "--json"]).is_ok_and(|it| it.contains("\"metadata_lag\":null"));
    await_some("an unresponsive voter", || is_unresponsive().then_some(()));
    let error = cluster
        .cluster_command(1, &["remove-controller", "2"])
        .expect_err("one of the two remaining voters would be down");
    assert!(error.contains("Removing node 2 would leave"), "{error}");

    cluster.restart(0);
    cluster.await_log(0, "joins as a non-voter");
    cluster.await_voters(1, &["replace-disk", "0"], "[0, 1, 2]");
    cluster.await_status(1, "a healthy cluster", is_healthy);
    // Fencing node 1 now requires the vote of the replaced disk.
    cluster.kill(1);
    assert_eq!(cluster.values(0), ["first", "second"]);
}

#[test]
fn an_interrupted_disk_replacement_is_not_healthy() {
    let mut cluster = Cluster::of_three(213, &[0, 1, 2]);
    cluster.lose_disk(0);
    cluster.restart(0);
    // This is the first of the two steps of replace-disk.
    cluster.await_voters(1, &["remove-controller", "0"], "[1, 2]");
    cluster.await_log(0, "cannot vote in the controller quorum");
    let status = cluster.await_status(1, "complete ISRs", is_healthy);
    assert_eq!(status["healthy"], false, "{status}");
    let explained = cluster.cli(1).run("explain 0");
    assert!(explained.stdout.contains("corelog cluster add-controller 0"), "{explained:?}");
    cluster.await_voters(1, &["add-controller", "0"], "[0, 1, 2]");
    cluster.await_status(1, "a healthy cluster", |status| status["healthy"] == true);
}

#[test]
fn single_node_grows_to_three_and_is_removed() {
    let mut cluster = Cluster::new(2, &[]);
    cluster.restart(0);
    cluster.create_topic(&[0]);
    cluster.produce(0, b"first");
    let id = cluster.await_status(0, "a healthy single-node broker", is_healthy)["cluster_id"].clone();
    cluster.kill(0);
    cluster.listed = vec![0];
    (0..3).for_each(|number| cluster.restart(number));
    assert_eq!(cluster.values(1), ["first"]);
    cluster.await_voters(0, &["add-controller", "1"], "[0, 1]");
    cluster.await_voters(0, &["add-controller", "2"], "[0, 1, 2]");
    cluster.await_voters(1, &["remove-controller", "0"], "[1, 2]");
    terminate(&cluster.nodes[&0]);
    cluster.await_exit(0);
    let status = cluster
        .await_status(2, "a leaderless partition", |status| status["leaderless"] == 1 && status["controller"].is_i64());
    assert_eq!(status["cluster_id"], id);

    // Voters added after bootstrap can also run force-standalone. Two that both do so must stay separate.
    (1..3).for_each(|number| cluster.kill(number));
    cluster.listed = vec![1, 2];
    for number in 1..3 {
        let (data, confirm) =
            (cluster.folders[number as usize].data(), format!("--confirm={}", id.as_str().expect("an id")));
        cluster
            .run(&["metadata", "force-standalone", &data.display().to_string(), &confirm])
            .expect("force-standalone succeeds on a voter");
        cluster.restart(number);
    }
    cluster.await_log(1, "keep one of the two clusters");
    (1..3).for_each(|number| {
        drop(cluster.await_status(number, "the node to be its own controller", |status| status["controller"] == number))
    });
}

#[test]
fn first_node_with_empty_disk_does_not_bootstrap_again() {
    let mut cluster = Cluster::new(11, &[0]);
    (0..3).for_each(|number| cluster.restart(number));
    cluster.create_topic(&[0, 1, 2]);
    cluster.produce(0, b"first");
    cluster.await_voters(0, &["add-controller", "1"], "[0, 1]");
    cluster.await_voters(0, &["add-controller", "2"], "[0, 1, 2]");
    cluster.await_log(0, "Add the other voters to --controllers");
    cluster.lose_disk(0);
    cluster.produce(1, b"second");
    cluster.start(0, &[]);
    cluster.await_exit(0);
    cluster.await_log(0, "not bootstrapping a second cluster");

    cluster.listed = vec![0, 1, 2];
    cluster.restart(0);
    cluster.await_voters(1, &["replace-disk", "0"], "[0, 1, 2]");
    assert_eq!(cluster.values(0), ["first", "second"]);
}

#[test]
fn old_voters_rejoin_after_force_standalone() {
    let mut cluster = Cluster::of_three(3, &[0, 1, 2]);
    let id = cluster.await_status(0, "a healthy cluster", is_healthy)["cluster_id"].as_str().expect("an id").to_owned();
    (0..3).for_each(|number| cluster.kill(number));
    let data = cluster.folders[0].data().display().to_string();
    let error = cluster.run(&["metadata", "force-standalone", &data]).expect_err("the command requires confirmation");
    assert!(error.contains("nothing was changed"), "{error}");
    let error = cluster.run(&["cluster", "abort-bootstrap", &data]).expect_err("the metadata log has entries");
    assert!(error.contains("force-standalone"), "{error}");
    cluster
        .run(&["metadata", "force-standalone", &data, &format!("--confirm={id}")])
        .expect("force-standalone succeeds on a voter");
    cluster.restart(0);
    cluster.await_status(0, "the wait for the other replicas", |status| status["leaderless"] == 1);
    elect_uncleanly(&cluster);
    cluster.await_status(0, "a leader", |status| {
        status["controller"] == 0 && status["unhealthy_partitions"][0]["leader"] == 0
    });

    // These two nodes are a majority of the old quorum.
    (1..3).for_each(|number| cluster.start(number, &[]));
    for number in 1..3 {
        cluster.await_exit(number);
        cluster.await_log(number, "restart it with that node");
    }
    (1..3).for_each(|number| cluster.restart(number));
    cluster.await_voters(0, &["add-controller", "1"], "[0, 1]");
    cluster.await_voters(0, &["add-controller", "2"], "[0, 1, 2]");
    cluster.await_status(0, "a healthy cluster", is_healthy);
    cluster.produce(0, b"second");
    cluster.kill(0);
    assert_eq!(cluster.values(1), ["first", "second"]);
}

/// Returns a cluster in which node 2 is the only electable replica. Node 1 is down and does not have the second record.
pub(crate) fn with_one_electable_replica(name: u8) -> Cluster {
    let mut cluster = Cluster::of_three(name, &[2, 1]);
    cluster.kill(1);
    cluster.produce(0, b"second");
    cluster.await_status(0, "the ISR to shrink", |status| status["under_replicated"] == 1);
    cluster
}

fn elect_uncleanly(cluster: &Cluster) {
    let request = ElectLeadersRequest { election_type: 1, topic_partitions: None, timeout_ms: 10_000 };
    cluster.client(0).request(&request, 2, |_| ()).expect("the broker responds");
}

#[test]
fn partition_waits_for_last_electable_replica_until_unclean_election() {
    let mut cluster = with_one_electable_replica(4);
    cluster.kill(2);
    cluster.restart(1);
    cluster.await_status(0, "a leaderless partition", |status| status["leaderless"] == 1);

    // Simulate an unmounted disk.
    let (data, unmounted) = (cluster.folders[2].data(), cluster.folders[2].path("unmounted"));
    fs::rename(&data, &unmounted).expect("the path exists");
    cluster.start(2, &[]);
    cluster.await_log(2, "Restore its data directory");
    cluster.lose_disk(2);
    assert_eq!(cluster.leader(0), None);

    elect_uncleanly(&cluster);
    assert_eq!(cluster.values(0), ["first"]);
    // The old disk's extra record must be discarded when it returns.
    fs::rename(&unmounted, &data).expect("the path exists");
    cluster.restart(2);
    cluster.await_status(0, "a healthy cluster", is_healthy);
    cluster.kill(1);
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn unclean_election_prefers_replica_with_records() {
    let mut cluster = with_one_electable_replica(10);
    cluster.lose_disk(2);
    cluster.restart(1);
    cluster.start(2, &["--accept-loss"]);
    cluster.await_ready(2);
    elect_uncleanly(&cluster);
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn a_disk_that_is_marked_as_restored_catches_up_and_gets_a_new_vote() {
    let mut cluster = Cluster::of_three(8, &[2, 1]);
    let (data, copy) = (cluster.folders[2].data(), cluster.folders[2].path("copy"));
    cluster.kill(2);
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().expect("the process runs").success());
    cluster.restart(2);
    cluster.await_status(0, "a healthy cluster", is_healthy);
    cluster.produce(0, b"second");
    cluster.lose_disk(2);
    fs::rename(&copy, &data).expect("the path exists");
    cluster
        .run(&["cluster", "mark-restored", &data.display().to_string()])
        .expect("mark-restored succeeds on a stopped node");
    cluster.restart(2);
    cluster.await_voters(0, &["replace-disk", "2"], "[0, 1, 2]");
    cluster.await_status(0, "a healthy cluster", is_healthy);
    cluster.kill(1);
    assert_eq!(cluster.values(0), ["first", "second"]);
}

#[test]
fn a_cluster_whose_voters_are_all_marked_as_restored_still_has_its_metadata() {
    let mut cluster = Cluster::of_three(12, &[0, 1, 2]);
    let id = cluster.await_status(0, "a healthy cluster", is_healthy)["cluster_id"].as_str().expect("an id").to_owned();
    (0..3).for_each(|number| cluster.kill(number));
    let data = [0, 1, 2].map(|number| cluster.folders[number].data().display().to_string());
    for number in [0, 1, 2, 0] {
        cluster.run(&["cluster", "mark-restored", &data[number]]).expect("mark-restored succeeds on a stopped node");
    }
    cluster.start(0, &[]);
    cluster.await_log(0, "finished reading journals");
    cluster.kill(0);

    cluster
        .run(&["metadata", "force-standalone", &data[0], &format!("--confirm={id}")])
        .expect("force-standalone succeeds on a former voter");
    cluster.restart(0);
    for number in 1..3 {
        cluster.start(number, &[]);
        cluster.await_exit(number);
        cluster.start(number, &["--accept-loss"]);
        cluster.await_ready(number);
    }
    elect_uncleanly(&cluster);
    assert_eq!(cluster.values(0), ["first"]);
}

#[test]
fn a_voter_comes_back_under_another_address() {
    let mut cluster = Cluster::of_three(9, &[0, 1, 2]);
    cluster.kill(2);
    cluster.produce(0, b"second");
    let moved = cluster.address(3, 14_001).to_string();
    cluster.start(2, &["--cluster-listen", &moved, "--cluster-advertise", &moved]);
    cluster.await_ready(2);
    cluster.await_status(0, "a healthy cluster", is_healthy);
    cluster.kill(0);
    assert_eq!(cluster.values(1), ["first", "second"]);
}

#[test]
fn duplicate_node_id_is_reported_and_harmless() {
    let mut cluster = Cluster::of_three(5, &[1]);
    let advertised = cluster.address(3, 14_001).to_string();
    let controller = cluster.await_status(0, "a healthy cluster", is_healthy)["controller"]
        .as_i64()
        .expect("a controller is active");
    // Duplicate the active controller's id and one other. One of the two is the partition leader's.
    for id in [controller, if controller == 1 { 0 } else { 1 }] {
        cluster.start(3, &["--node-id", &id.to_string(), "--cluster-advertise", &advertised]);
        cluster.await_log(3, "this broker is not registered yet");
        assert_eq!((cluster.values(0), cluster.leader(0)), (vec!["first".to_owned()], Some(1)));
        cluster.lose_disk(3);
    }
}

#[test]
fn controller_listener_works_with_or_without_broker_role() {
    let mut cluster = Cluster::new(7, &[0, 1]);
    let endpoints = [0, 1].map(|number| cluster.address(number, 20_000));
    cluster.start(0, &["--controller-listen", &endpoints[0].to_string()]);
    cluster.start(1, &["--controller-listen", &endpoints[1].to_string(), "--roles", "controller"]);
    (0..2).for_each(|number| cluster.await_ready(number));
    let active = cluster.await_status(0, "a controller", |status| status["controller"].is_i64())["controller"].clone();
    let describe = |address, endpoint_type| {
        let read = |response: DescribeClusterResponse<'_>| {
            let nodes = response.brokers.iter().map(|node| format!("{}:{}", node.host, node.port));
            (
                ErrorCode::from_code(response.error_code).expect("a code"),
                response.controller_id,
                nodes.collect::<Vec<_>>(),
            )
        };
        let request = DescribeClusterRequest { endpoint_type, ..Default::default() };
        Client::connect(address)
            .expect("the broker is listening")
            .request(&request, 2, read)
            .expect("the broker responds")
    };
    assert_eq!(describe(cluster.client_address(0), 2).0, ErrorCode::MismatchedEndpointType);
    for (endpoint, name) in endpoints.into_iter().zip(["one", "other"]) {
        let (error, controller, nodes) =
            await_some("both", || Some(describe(endpoint, 2)).filter(|it| it.2.len() == 2));
        assert_eq!((error, &Value::from(controller)), (ErrorCode::None, &active));
        assert_eq!(nodes, endpoints.map(|it| it.to_string()));
        assert_eq!(describe(endpoint, 1).0, ErrorCode::MismatchedEndpointType);

        let mut client = Client::connect(endpoint).expect("the broker is listening");
        let request = CreateTopics::topic(name, 1).build();
        assert_eq!(
            client.request(&request, 7, |response| response.topics[0].error_code).expect("the broker responds"),
            0
        );
        let request = DeleteTopicsRequest { topic_names: vec![name.into()], timeout_ms: 10_000, ..Default::default() };
        assert_eq!(
            client.request(&request, 5, |response| response.responses[0].error_code).expect("the broker responds"),
            0
        );
        let names_topics = |response: ApiVersionsResponse<'_>| {
            response.api_keys.iter().any(|it| it.api_key == ApiKey::Metadata.code())
        };
        assert!(!client.request(&ApiVersionsRequest::default(), 2, names_topics).expect("the broker responds"));
        client
            .request(&MetadataRequest::default(), 12, |_| ())
            .expect_err("a Metadata request must close the connection");
    }
    terminate(&cluster.nodes[&1]);
    cluster.await_exit(1);
    cluster.await_log(1, "the node shut down cleanly");
}

#[test]
fn incomplete_bootstrap_restarts_with_two_nodes() {
    let mut cluster = Cluster::new(6, &[0, 1, 2]);
    (0..2).for_each(|number| cluster.start(number, &[]));
    cluster.await_log(0, "bootstrap is waiting for nodes [2]");
    (0..2).for_each(|number| cluster.kill(number));
    cluster.listed.pop();
    cluster.start(0, &[]);
    cluster.await_exit(0);
    cluster.await_log(0, "empty this directory on every node");
    (0..2).for_each(|number| fs::remove_dir_all(cluster.folders[number].data()).expect("the data directory exists"));
    (0..2).for_each(|number| cluster.start(number, &[]));
    cluster.await_status(0, "a healthy cluster", |status| is_healthy(status) && status["nodes"][1]["id"] == 1);
}

#[test]
#[ignore = "long"]
fn cluster_listener_accepts_only_node_certificates() {
    let (mut cluster, certs) = (Cluster::new(40, &[0, 1, 2]), Folder::new("cluster-certs"));
    let nodes = (0..3).map(|number| format!("--node {}", cluster.client_address(number).ip())).collect::<Vec<_>>();
    corelog(&certs, &format!("cert . {} --client admin", nodes.join(" "))).expect("the certificates are created");
    let path = |name: &str| certs.path(name).display().to_string();
    for number in 0..3 {
        let own = path(&format!("node-{}.pem", cluster.client_address(number).ip()));
        cluster.start(number, &["--tls-cert", &own, "--tls-ca", &path("ca.pem")]);
    }
    let status =
        format!("cluster status --json -b {} --command-config client-admin.properties", cluster.client_address(0));
    await_some("three nodes", || corelog(&certs, &status).ok().filter(|json| json.matches("\"up\"").count() == 3));
    cluster.cluster_command(0, &["status"]).expect_err("a plaintext client must be rejected");

    let stores = Stores {
        keys: read_file(&certs.path("client-admin.pem")).ok().map(Store::new),
        key_password: None,
        trusted: read_file(&certs.path("ca.pem")).ok().map(Store::new),
    };
    let config = tls::client_config(&stores).expect("the TLS stores are valid").into();
    let mut client = rustls::ClientConnection::new(config, NODE_NAME.try_into().expect("a name")).expect("a session");
    let mut socket =
        std::net::TcpStream::connect_timeout(&cluster.address(0, 14_001), std::time::Duration::from_secs(60))
            .expect("the broker is listening");
    client.complete_io(&mut socket).expect("the certificate is signed by the CA");
    cluster.await_log(0, "does not have the subject alternative name corelog-node");

    let node = cluster.client_address(2).ip();
    corelog(&certs, &format!("cert other --node {node}")).expect("a second CA is created");
    fs::rename(path(&format!("other/node-{node}.pem")), path(&format!("node-{node}.pem"))).expect("the path exists");
    cluster.await_log(2, "other nodes would reject the new certificate");
}

#[test]
fn cluster_listener_requires_the_shared_secret() {
    let (mut cluster, secrets) = (Cluster::new(41, &[0, 1, 2]), Folder::new("cluster-secrets"));
    let [right, other] = ["right", "other"].map(|name| {
        write_file(&secrets, name, &name.repeat(8));
        secrets.path(name).display().to_string()
    });
    (0..3).for_each(|number| cluster.start(number, &["--cluster-secret", &right]));
    (0..3).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[0, 1, 2]);
    cluster.produce(0, b"first");
    cluster.start(3, &["--cluster-secret", &other]);
    cluster.await_log(3, "all nodes need the same --cluster-secret");
    assert_eq!(listening(&cluster.log(3)), None);
}

#[test]
fn each_replica_checksums_and_copies_large_batches_once() {
    let mut cluster = Cluster::new(40, &[0, 1, 2]);
    (0..3).for_each(|number| cluster.start(number, &["--journal-bypass", "32KiB"]));
    (0..3).for_each(|number| cluster.await_ready(number));
    cluster.create_topic(&[0, 1, 2]);
    cluster.produce(0, b"first");
    let costs = large_batch_costs(&[0, 1, 2].map(|number| cluster.log(number)), &mut cluster.client(0));
    // The extra work is for the partial block at the end of each write, which has only one batch here.
    for name in ["ChecksummedBytes", "CopiedBytes"] {
        assert!((0.9..=1.15).contains(&(costs[name] / 3.0)), "{name}: {:.2} per byte on three replicas", costs[name]);
    }
}
