//! Starts nodes from the kinds of configuration that Kafka's users have: the samples in
//! `server/tests/fixtures/kafka-configs`, config providers, container variables and formatted data directories.
#![allow(clippy::unwrap_used, reason = "the helpers fail only if the test's own directory or process is unusable")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use wire::protocol::messages::add_raft_voter::{AddRaftVoterRequest, Listener};
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::broker::{Folder, await_some, listening};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};

/// Not the canonical encoding of a UUID, like many ids in published examples.
const CLUSTER_ID: &str = "Q29tcG9zZVNhbXBsZTAwMk";
/// The directory that stands for a node's own files in the samples.
const SAMPLE_DIR: &str = "/var/lib/kafka";
/// The file besides `meta.properties` that `kafka-storage.sh format --no-initial-controllers` writes, and its contents.
const CHECKPOINT: &str = "data/__cluster_metadata-0/00000000000000000000-0000000000.checkpoint";
const CHECKPOINT_BYTES: &[u8] = include_bytes!("../fixtures/kafka-configs/no-initial-controllers.checkpoint");

fn sample(name: &str) -> String {
    fs::read_to_string(format!("{}/tests/fixtures/kafka-configs/{name}", env!("CARGO_MANIFEST_DIR"))).expect(name)
}

/// Nodes that each have a directory and a loopback address.
struct Nodes {
    folder: Folder,
    network: u8,
    running: BTreeMap<u8, Child>,
    ca: (Issuer<'static, KeyPair>, String),
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for id in Vec::from_iter(self.running.keys().copied()) {
            self.kill(id);
            if std::thread::panicking() {
                println!("--- node {id}\n{}", self.log(id));
            }
        }
    }
}

impl Nodes {
    /// Each test needs its own `network`.
    fn new(network: u8) -> Nodes {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        let folder = Folder::new(&format!("kafka-configs-{network}"));
        Nodes { folder, network, running: BTreeMap::new(), ca: (Issuer::new(params, key), pem) }
    }

    fn ip(&self, id: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 100 + (std::process::id() % 150) as u8, self.network, id)
    }

    /// Returns the address that the samples give as `port`.
    fn address(&self, id: u8, port: u16) -> SocketAddr {
        (self.ip(id), port + 12_000).into()
    }

    fn path(&self, id: u8, name: &str) -> PathBuf {
        self.folder.path(&id.to_string()).join(name)
    }

    fn write(&self, id: u8, name: &str, text: &(impl AsRef<[u8]> + ?Sized)) {
        fs::create_dir_all(self.path(id, name).parent().unwrap()).unwrap();
        fs::write(self.path(id, name), text).unwrap();
    }

    fn read(&self, id: u8, name: &str) -> String {
        fs::read_to_string(self.path(id, name)).expect(name)
    }

    /// Writes the files to which the samples refer. The certificate has no name that is specific to Corelog.
    fn provision(&self, id: u8, common_name: &str) {
        let (mut params, key) =
            (CertificateParams::new([self.ip(id).to_string()]).unwrap(), KeyPair::generate().unwrap());
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "io.strimzi");
        params.distinguished_name.push(DnType::CommonName, common_name);
        let certificate = params.signed_by(&key, &self.ca.0).unwrap().pem();
        for (name, text) in [
            ("certs/node.key", &*key.serialize_pem()),
            ("certs/node.crt", &certificate),
            ("certs/ca.crt", &self.ca.1),
            ("etc/kafka/secrets/node.pem", &(key.serialize_pem() + &certificate)),
            ("etc/kafka/secrets/ca.crt", &self.ca.1),
            ("etc/kafka/secrets/credentials", "unused\n"),
            ("data-0/.mounted", ""),
            ("init/rack.id", "zone-a\n"),
            ("secrets.txt", "kafka=secret"),
        ] {
            self.write(id, name, text);
        }
    }

    /// Leaves the directory `data` as `kafka-storage.sh format` does.
    fn format(&self, id: u8, node_id: u8, cluster_id: &str) {
        let ids =
            format!("node.id={node_id}\ndirectory.id=directory{id}AAAAAAAAAAAA\nversion=1\ncluster.id={cluster_id}");
        self.write(id, "data/meta.properties", &format!("#\n#Mon Jan 05 10:00:00 UTC 2026\n{ids}\n"));
        self.write(id, CHECKPOINT, CHECKPOINT_BYTES);
    }

    /// Replaces the hosts and ports of a sample with this test's own.
    fn on_loopback(&self, id: u8, text: &str) -> String {
        let own = format!("://{}:", self.ip(id));
        let text = text.replace("{id}", &id.to_string()).replace("://:", &own).replace("://0.0.0.0:", &own);
        let text =
            (1..10).fold(text, |text, id| text.replace(&format!("node-{id}.example.org"), &self.ip(id).to_string()));
        text.replace(":90", ":210")
    }

    /// Returns the command for a node with the configuration `text`: a properties file, or the variables of a container
    /// if it begins with one.
    fn command(&self, id: u8, text: &str) -> Command {
        let root = self.folder.path(&id.to_string());
        let text = text.replace("{id}", &id.to_string()).replace(SAMPLE_DIR, root.to_str().unwrap());
        let core = engine_runtime::io::linux::inherited_cpus()[0].to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
        command.args(["--cores", &core, "--memory", "64MiB", "--journal", "32MiB", "--http", "off"]);
        command.env_clear().env("STRIMZI_BROKER_ID", id.to_string()).current_dir(&root).stdin(Stdio::null());
        if text.starts_with(|first: char| first.is_ascii_uppercase()) {
            self.write(id, "corelog.toml", "data-dir = 'image-default'");
            command.env("CORELOG_CONFIG", "corelog.toml").env("CORELOG_KAFKA_IMAGE", &root);
            command.envs(text.lines().filter_map(|line| line.split_once('=')));
        } else {
            self.write(id, "server.properties", &text);
            command.args(["--config", "server.properties"]);
        }
        command
    }

    /// Runs `--check-config`. Returns the log, as an error if the check fails.
    fn check(&self, id: u8, text: &str, flags: &[&str]) -> Result<String, String> {
        let output = self.command(id, text).arg("--check-config").args(flags).output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        if output.status.success() { Ok(log) } else { Err(log) }
    }

    fn spawn(&mut self, id: u8, command: &mut Command) {
        let log = File::create(self.path(id, "log")).unwrap();
        assert!(self.running.insert(id, command.stdout(Stdio::null()).stderr(log).spawn().unwrap()).is_none());
    }

    fn start(&mut self, id: u8, text: &str) {
        self.spawn(id, &mut self.command(id, &self.on_loopback(id, text)));
    }

    fn kill(&mut self, id: u8) {
        let mut child = self.running.remove(&id).expect("the node was started");
        drop((child.kill(), child.wait()));
    }

    fn log(&self, id: u8) -> String {
        self.read(id, "log")
    }

    /// Waits until the log has `words`. Fails if the node exits before that.
    fn await_log(&mut self, id: u8, words: &str) {
        await_some(&format!("\"{words}\" in the log of node {id}"), || {
            let has_exited = self.running.get_mut(&id).unwrap().try_wait().unwrap().is_some();
            let is_found = self.log(id).contains(words);
            assert!(is_found || !has_exited, "node {id} has exited");
            is_found.then_some(())
        });
    }

    fn await_ready(&mut self, id: u8) {
        self.await_log(id, ", data in ");
    }

    /// Starts a node that must exit with an error that contains `words`.
    fn assert_refused(&mut self, id: u8, text: &str, words: &str) {
        self.start(id, text);
        let status = await_some("the node to exit", || self.running.get_mut(&id).unwrap().try_wait().unwrap());
        assert!(status.code() == Some(1) && self.log(id).contains(words), "{status}: expected {words}");
        self.running.remove(&id);
    }

    fn client(&self, id: u8) -> Client {
        Client::connect(self.address(id, 9092)).unwrap()
    }

    fn cluster_id(&self, id: u8) -> String {
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        self.client(id).request(&request, 12, |response| response.cluster_id.as_deref().unwrap().to_owned()).unwrap()
    }

    /// Creates a topic through auto-creation on broker `id`, and waits until all its replicas have acknowledged a
    /// record. Returns the ISR, sorted.
    fn replicate(&self, id: u8) -> Vec<i32> {
        let topic = MetadataRequestTopic { name: Some(TOPIC.into()), ..Default::default() };
        let request =
            MetadataRequest { topics: Some(vec![topic]), allow_auto_topic_creation: true, ..Default::default() };
        let partition = || {
            let found = self.client(id).request(&request, 12, |response| {
                let partition = response.topics[0].partitions.first()?;
                let is_in_sync = partition.isr_nodes.len() == partition.replica_nodes.len();
                Some((u8::try_from(partition.leader_id).ok().filter(|_| is_in_sync)?, partition.isr_nodes.clone()))
            });
            found.unwrap()
        };
        let mut isr = await_some("a replicated record", || {
            self.client(partition()?.0).produce(b"record").ok().filter(|(error, _)| *error == 0)?;
            Some(partition()?.1)
        });
        isr.sort_unstable();
        isr
    }

    /// Waits until node `id` reports exactly these nodes as voters that have their vote.
    fn await_voters(&self, id: u8, expected: &[i64]) {
        await_some(&format!("the voters {expected:?}"), || {
            let status = Cli::new(self.address(id, 9092)).run("cluster status --json").stdout;
            let status: serde_json::Value = serde_json::from_str(&status).ok()?;
            let voters =
                status["nodes"].as_array()?.iter().filter(|it| it["roles"].to_string().contains("\"controller\""));
            voters.filter_map(|it| it["id"].as_i64()).eq(expected.iter().copied()).then_some(())
        });
    }

    fn broker_config(&self, id: u8, name: &str) -> String {
        let resource = DescribeConfigsResource {
            resource_type: 4,
            resource_name: id.to_string().into(),
            configuration_keys: Some(vec![name.into()]),
        };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let value =
            self.client(id).request(&request, 4, |it| it.results[0].configs[0].value.as_deref().map(str::to_owned));
        value.unwrap().unwrap()
    }

    fn assert_formatted_files_are_kept(&self, id: u8) {
        let text = self.read(id, "data/meta.properties");
        let directory = format!("directory.id=directory{id}AAAAAAAAAAAA");
        for line in ["version=1", &format!("node.id={id}"), &format!("cluster.id={CLUSTER_ID}"), &directory] {
            assert!(text.lines().any(|it| it == line), "{line} is missing: {text}");
        }
        assert_eq!(fs::read(self.path(id, CHECKPOINT)).unwrap(), CHECKPOINT_BYTES);
        assert!(!self.log(id).contains("corrupt and") && !self.log(id).contains("__cluster_metadata"));
    }
}

#[test]
#[ignore = "long"]
fn samples_are_valid_as_they_are_or_with_insecure_alone() {
    let nodes = Nodes::new(1);
    for (id, name, needs_insecure) in [
        (1, "all-defaults.properties", true),
        (1, "stock-combined.properties", true),
        (1, "static-controller.properties", true),
        (4, "static-broker.properties", true),
        (1, "strimzi-controller.properties", false),
        (4, "strimzi-broker.properties", true),
        (1, "bitnami-controller.properties", true),
        (4, "bitnami-broker.properties", true),
        (1, "confluent-combined.properties", true),
        (1, "compose-combined.env", true),
        (1, "bitnami-sasl.env", true),
        (1, "stock-controller.properties", true),
        (2, "stock-broker.properties", false),
        (4, "compose-tls-broker.env", true),
    ] {
        nodes.provision(id, "events-kafka");
        match nodes.check(id, &sample(name), &[]) {
            Ok(log) => assert!(!needs_insecure, "{name}: {log}"),
            Err(log) => assert!(needs_insecure && log.contains("accept the risk with --insecure"), "{name}: {log}"),
        }
        nodes.check(id, &sample(name), &["--insecure"]).unwrap_or_else(|log| panic!("{name}: {log}"));
    }
}

#[test]
#[ignore = "long"]
fn every_setting_of_kafka_takes_effect_or_is_named_in_a_warning() {
    let (nodes, file) = (Nodes::new(2), sample("all-defaults.properties"));
    let log = nodes.check(1, &file, &["--insecure"]).unwrap();
    // The other warnings name the TLS and SASL settings, which this node has no listener for.
    let lines = log.lines().filter(|line| !line.contains("because no listener of this node"));
    let warned: Vec<&str> = lines.flat_map(|line| line.split([' ', ','])).collect();
    let translated = ["config.providers", "controller.quorum.bootstrap.servers", "security.inter.broker.protocol"];
    let (_, defaults) = file.split_once("\n\n").unwrap();
    for (name, _) in defaults.lines().filter_map(|line| line.split_once('=')) {
        let has_effect = engine_metadata::configs::config_docs::has_effect(name) || translated.contains(&name);
        // Its only accepted value is the default.
        assert!(has_effect != warned.contains(&name) || name == "principal.builder.class", "{name}: {log}");
    }
}

#[test]
fn dedicated_controllers_and_brokers_start_from_formatted_directories() {
    let (mut nodes, broker) = (Nodes::new(3), sample("static-broker.properties"));
    for id in 1..=5 {
        nodes.format(id, id, CLUSTER_ID);
        nodes.start(id, &if id <= 3 { sample("static-controller.properties") } else { broker.clone() });
    }
    (1..=5).for_each(|id| nodes.await_ready(id));
    assert_eq!(nodes.cluster_id(4), CLUSTER_ID);
    // Only the brokers' file sets default.replication.factor.
    assert_eq!(nodes.replicate(4), [4, 5]);
    assert!(nodes.path(1, "data/@metadata").exists());

    for _ in 0..3 {
        let mut client = Client::connect(nodes.address(1, 9093)).unwrap();
        client.request(&ApiVersionsRequest::default(), 0, |_| ()).expect_err("the port closes the connection");
    }
    nodes.await_log(1, "--controller-listen");
    assert_eq!(nodes.log(1).matches("does not speak the Kafka protocol").count(), 1);

    nodes.format(6, 6, "another");
    nodes.assert_refused(6, &broker, &format!("the id of the cluster is {CLUSTER_ID}"));
    nodes.format(6, 6, CLUSTER_ID);
    nodes.start(6, &broker);
    nodes.await_ready(6);

    nodes.kill(5);
    nodes.start(5, &broker);
    nodes.await_ready(5);
    assert_eq!(nodes.cluster_id(5), CLUSTER_ID);
    (1..=6).for_each(|id| nodes.assert_formatted_files_are_kept(id));
}

#[test]
fn initial_controllers_form_a_cluster_that_a_formatted_controller_joins() {
    let mut nodes = Nodes::new(13);
    let variables = sample("compose-dynamic.env");
    (1..=3).for_each(|id| nodes.start(id, &variables));
    (1..=3).for_each(|id| nodes.await_ready(id));
    assert_eq!((nodes.cluster_id(2), nodes.replicate(2)), (CLUSTER_ID.to_owned(), vec![1, 2, 3]));

    nodes.format(4, 4, CLUSTER_ID);
    let file = "process.roles=controller\nnode.id=4\ncontroller.listener.names=C\nlisteners=C://:9093\nlog.dirs=data\n\
                controller.quorum.bootstrap.servers=node-9.example.org:9093,node-2.example.org:9093";
    nodes.start(4, file);
    let listener =
        Listener { name: "C".into(), host: nodes.ip(4).to_string().into(), port: nodes.address(4, 9093).port() };
    let request = AddRaftVoterRequest {
        cluster_id: Some(CLUSTER_ID.into()),
        voter_id: 4,
        voter_directory_id: "directory4AAAAAAAAAAAA".parse().unwrap(),
        listeners: vec![listener],
        timeout_ms: 10_000,
        ..Default::default()
    };
    await_some("the vote", || nodes.client(1).request(&request, 0, |it| it.error_code).ok().filter(|code| *code == 0));
    nodes.await_voters(1, &[1, 2, 3, 4]);
}

#[test]
fn controllers_join_a_standalone_node_by_themselves_and_it_does_not_start_a_second_cluster() {
    let mut nodes = Nodes::new(14);
    let variables = |arguments: &str| {
        let more = "KAFKA_CONTROLLER_QUORUM_AUTO_JOIN_ENABLE=true";
        format!("{}{more}\nSTORAGE_FORMAT_ARGS={arguments}", sample("compose-dynamic.env"))
    };
    let standalone = variables("--standalone --add-scram SCRAM-SHA-256=[name=ada,password=secret]");
    nodes.start(1, &standalone);
    (2..=3).for_each(|id| nodes.start(id, &variables("--no-initial-controllers")));
    (1..=3).for_each(|id| nodes.await_ready(id));
    nodes.await_voters(2, &[1, 2, 3]);
    assert_eq!(nodes.replicate(1), [1, 2, 3]);
    assert!(Cli::new(nodes.address(3, 9092)).ok("user list").contains("ada"));

    nodes.kill(1);
    fs::remove_dir_all(nodes.path(1, "data")).unwrap();
    nodes.start(1, &standalone);
    nodes.await_ready(1);
    nodes.await_voters(1, &[1, 2, 3]);
    assert_eq!(nodes.replicate(1), [1, 2, 3]);
}

#[test]
fn controllers_with_different_ids_do_not_bootstrap() {
    let (mut nodes, controller) = (Nodes::new(4), sample("static-controller.properties"));
    // Node 1, which creates the cluster, has no id of its own.
    nodes.format(2, 2, CLUSTER_ID);
    nodes.format(3, 3, "another");
    (1..=2).for_each(|id| nodes.start(id, &controller));
    nodes.await_log(1, "waiting for nodes [3]");
    nodes.start(3, &controller);
    nodes.await_log(3, &format!("it has the cluster id {CLUSTER_ID} instead of another"));
    assert!((1..=3).all(|id| !nodes.log(id).contains("joined cluster")));
    nodes.kill(3);
    nodes.format(3, 3, CLUSTER_ID);
    nodes.start(3, &controller);
    (1..=3).for_each(|id| nodes.await_log(id, &format!("cluster {CLUSTER_ID}")));

    nodes.kill(1);
    nodes.assert_refused(1, &format!("{controller}cluster-id=another"), "correct or remove --cluster-id");
}

#[test]
fn a_single_node_adopts_or_refuses_a_formatted_directory() {
    let (mut nodes, file) = (Nodes::new(5), "node.id=1\nlisteners=PLAINTEXT://:9092\nlog.dirs=data\n");
    nodes.format(1, 2, CLUSTER_ID);
    nodes.assert_refused(1, file, "belongs to node 2, but this is node 1");
    assert!(!nodes.path(1, "data/@lock").exists());
    nodes.format(1, 1, CLUSTER_ID);
    nodes.assert_refused(1, &format!("{file}cluster-id=another"), "use the same id in both");
    let segment = "data/__cluster_metadata-0/00000000000000000000.log";
    nodes.write(1, segment, "records");
    nodes.assert_refused(1, file, "cannot use the records of an Apache Kafka node");
    assert!(!nodes.path(1, "data/@lock").exists());
    fs::remove_file(nodes.path(1, segment)).unwrap();

    let as_cluster = format!("{file}controller.quorum.voters=1@node-1.example.org:9093");
    for file in [file, file, &as_cluster] {
        nodes.start(1, file);
        nodes.await_ready(1);
        assert_eq!((nodes.cluster_id(1), nodes.replicate(1)), (CLUSTER_ID.to_owned(), vec![1]));
        nodes.kill(1);
        nodes.assert_formatted_files_are_kept(1);
        nodes.assert_refused(1, &format!("{file}\ncluster-id=another"), "and it cannot change");
    }
}

#[test]
fn nodes_authenticate_with_the_certificates_of_the_controller_listener() {
    let (mut nodes, broker) = (Nodes::new(6), sample("strimzi-broker.properties"));
    for id in 1..=3 {
        nodes.provision(id, "events-kafka");
        nodes.start(id, &if id == 1 { sample("strimzi-controller.properties") } else { broker.clone() });
    }
    (1..=3).for_each(|id| nodes.await_ready(id));
    assert_eq!((nodes.replicate(2), nodes.broker_config(2, "broker.rack")), (vec![2, 3], "zone-a".to_owned()));

    // The same CA has signed this certificate, but its subject is no super user.
    nodes.provision(4, "application");
    nodes.assert_refused(4, &broker, "add the principals of all nodes to super.users");
    nodes.start(4, &format!("{broker}authorizer.class.name="));
    nodes.await_log(1, "the certificate of CN=application,O=io.strimzi is not that of a node");
    assert!(!nodes.log(4).contains("joined cluster"));
}

#[test]
fn nodes_authenticate_with_the_password_of_the_controller_listener() {
    let (mut nodes, broker) = (Nodes::new(7), sample("bitnami-broker.properties"));
    nodes.start(1, &sample("bitnami-controller.properties"));
    // This broker has the same login in a JAAS file.
    let login = "org.apache.kafka.common.security.plain.PlainLoginModule required username=controller_user";
    nodes.write(2, "jaas.conf", &format!("controller.KafkaServer {{ {login} password=\"quorum-pw\"; }};"));
    let without_login = format!("{broker}listener.name.controller.plain.sasl.jaas.config=");
    let mut command = nodes.command(2, &nodes.on_loopback(2, &without_login));
    nodes.spawn(2, command.env("KAFKA_OPTS", "-Djava.security.auth.login.config=jaas.conf"));
    nodes.start(3, &broker.replace("quorum-pw", "a-guess"));
    nodes.await_ready(2);
    nodes.await_log(3, "inter-node authentication with peer");
    assert!(!nodes.log(3).contains("joined cluster"));
    let with_kerberos = format!("{broker}sasl.mechanism.controller.protocol=GSSAPI");
    assert!(nodes.check(4, &with_kerberos, &["--insecure"]).unwrap_err().contains("--cluster-secret"));
    let with_both = broker.replace("CONTROLLER:SASL_PLAINTEXT", "CONTROLLER:SASL_SSL")
        + "listener.name.controller.ssl.client.auth=required";
    assert!(nodes.check(4, &with_both, &["--insecure"]).unwrap_err().contains("both a certificate and a password"));
}

/// Otherwise the general trust store, which has the clients' CAs, would decide which peers are nodes.
#[test]
fn the_inter_node_port_uses_the_trust_store_of_the_controller_listener_wherever_it_is_set() {
    let nodes = Nodes::new(30);
    nodes.provision(1, "node");
    let file = "process.roles=controller\nnode.id=1\nlog.dirs=data\ncontroller.quorum.voters=1@127.0.0.1:21093\n\
                listeners=CONTROLLER://127.0.0.1:21093\ncontroller.listener.names=CONTROLLER\n\
                listener.security.protocol.map=CONTROLLER:SSL\nssl.keystore.type=PEM\nssl.truststore.type=PEM\n\
                ssl.keystore.location=etc/kafka/secrets/node.pem\nssl.truststore.location=certs/ca.crt\n";
    nodes.check(1, file, &[]).unwrap();
    let own = "listener.name.controller.ssl.truststore.location=missing.crt";
    assert!(nodes.check(1, file, &["--set", own]).unwrap_err().contains("missing.crt"));
    let with_other_setting = format!("{file}{own}\nlistener.name.cluster.ssl.enabled.protocols=TLSv1.3");
    assert!(nodes.check(1, &with_other_setting, &[]).unwrap_err().contains("missing.crt"));
}

#[test]
fn a_separate_metadata_directory_holds_no_partitions() {
    let mut nodes = Nodes::new(8);
    nodes.provision(1, "unused");
    for _ in 0..2 {
        nodes.start(1, &sample("confluent-combined.properties"));
        nodes.await_ready(1);
        assert_eq!(nodes.replicate(1), [1]);
        crate::broker::terminate(&nodes.running[&1]);
        nodes.await_log(1, "shut down cleanly");
        nodes.kill(1);
        for (name, dir, other) in
            [("@metadata", "metadata", "data"), ("t-0", "data", "metadata"), ("@journal/0", "data", "metadata")]
        {
            assert!(nodes.path(1, dir).join(name).exists() && !nodes.path(1, other).join(name).exists(), "{name}");
        }
    }
    assert!(nodes.log(1).contains("replication does not use the TLS or SASL of the inter-broker listener"));
}

#[test]
fn config_providers_resolve_every_reference_or_refuse_the_start() {
    let nodes = Nodes::new(9);
    nodes.write(1, "allowed/values", "number = 7\nnested=${env:STRIMZI_BROKER_ID}\nword=hé");
    nodes.write(1, "outside", "number=7");
    std::os::unix::fs::symlink("../outside", nodes.path(1, "allowed/link")).unwrap();
    let class = "class=org.apache.kafka.common.config.provider";
    let providers = format!(
        "config.providers=f, d,e,vault\nconfig.providers.vault.class=com.example.Vault\n\
         config.providers.f.{class}.FileConfigProvider\nconfig.providers.f.param.allowed.paths={SAMPLE_DIR}/allowed\n\
         config.providers.d.{class}.DirectoryConfigProvider\nconfig.providers.d.param.allowed.paths={SAMPLE_DIR}/allowed\n\
         config.providers.e.{class}.EnvVarConfigProvider\nconfig.providers.e.param.allowlist.pattern=STRIMZI_BROKER\n"
    );
    // The error for an invalid number shows the resolved value.
    for (value, words) in [
        ("x${f:allowed/values:number}${env:STRIMZI_BROKER_ID}${1}", "Invalid value x71${1} for"),
        ("${f:allowed/values:word}", "Invalid value hé for"),
        ("${f:allowed/values:nested}", "Invalid value ${env:STRIMZI_BROKER_ID} for"),
        ("${f:allowed/values:absent}", "has no key absent"),
        ("${f:allowed/absent:number}", "cannot be read"),
        ("${f:allowed/../outside:number}", "outside the provider's allowed.paths"),
        ("${f:allowed/link:number}", "outside the provider's allowed.paths"),
        ("${d:.:outside}", "outside the provider's allowed.paths"),
        ("${d:allowed:../outside}", "expected a file name"),
        ("${e:STRIMZI_BROKER_ID}", "allowlist.pattern"),
        ("${vault:a:b}", "not supported"),
        ("${f:allowed/values:number", "no closing }"),
        ("1\nconfig.providers.f.param.allowed.path=/", "is not a parameter"),
    ] {
        let log = nodes.check(1, &format!("{providers}num.partitions={value}"), &[]).expect_err(value);
        assert!(log.contains(words), "{value}: {log}");
    }
    nodes.check(1, &providers, &["--set", "ssl.key.password=${f:allowed/values:word}"]).unwrap();
}

#[test]
fn the_image_reads_the_variables_and_mounts_of_kafkas_image() {
    let (mut nodes, variables) = (Nodes::new(10), sample("compose-combined.env"));
    nodes.write(1, "mnt/shared/config/server.properties", "num.partitions=1\nlog.retention.ms=5000000\nnode.id=9");
    nodes.start(1, &variables);
    nodes.await_ready(1);
    assert_eq!((nodes.cluster_id(1), nodes.replicate(1)), (CLUSTER_ID.to_owned(), vec![1]));
    assert_eq!(nodes.broker_config(1, "log.retention.ms"), "5000000");
    assert!(nodes.path(1, "data/@metadata").exists() && !nodes.path(1, "image-default").exists());
    assert!(nodes.log(1).contains("have no effect: KAFKA_HEAP_OPTS, KAFKA_JMX_PORT"));

    assert!(nodes.check(2, &format!("{variables}KAFKA_INSECURE=true"), &[]).unwrap_err().contains("--insecure"));
    let log = nodes.check(2, &sample("compose-tls-broker.env"), &["--insecure"]).unwrap_err();
    assert!(log.contains("KAFKA_SSL_KEY_CREDENTIALS"), "{log}");
    assert!(nodes.check(2, "CORELOG_INSECURE=true", &[]).unwrap().contains("Listening on [::]:9092"));
    assert!(!nodes.check(2, "CORELOG_INSECURE=false", &[]).unwrap().contains("Listening on"));

    let invalid = "KAFKA_NUM_PARTITIONS=many\nCLUSTER_ID=not valid";
    nodes.check(2, invalid, &[]).expect_err("the image reads the variables");
    let outside = nodes.command(2, invalid).env_remove("CORELOG_KAFKA_IMAGE").arg("--check-config").output().unwrap();
    assert!(outside.status.success(), "{outside:?}");
}

#[test]
fn the_variables_of_bitnami_form_one_cluster_that_demands_a_password() {
    let (mut nodes, variables) = (Nodes::new(15), sample("bitnami-sasl.env"));
    (1..=3).for_each(|id| nodes.start(id, &variables));
    (1..=3).for_each(|id| nodes.await_log(id, &format!("cluster {CLUSTER_ID}")));
    Client::connect(nodes.address(1, 9092)).unwrap().create_topic().expect_err("the client is anonymous");
    for (mechanism, module, user, password, is_valid) in [
        ("PLAIN", "plain.Plain", "ada", "first", true),
        ("SCRAM-SHA-256", "scram.Scram", "bob", "se${env:c}ond", true),
        ("PLAIN", "plain.Plain", "bob", "se${env:c}ond", true),
        ("SCRAM-SHA-512", "scram.Scram", "ada", "first", true),
        ("PLAIN", "plain.Plain", "user", "bitnami", false),
        ("PLAIN", "plain.Plain", "brokers", "between-brokers", false),
    ] {
        let login = format!(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config=org.apache.kafka.common.\
             security.{module}LoginModule required username=\"{user}\" password=\"{password}\";"
        );
        nodes.write(1, "client.properties", &login);
        let command = format!("topic list --command-config {}", nodes.path(1, "client.properties").display());
        assert_eq!(Cli::new(nodes.address(2, 9092)).run(&command).status == 0, is_valid, "{mechanism} {user}");
    }
}

#[test]
fn the_certificates_of_bitnami_are_used_and_clients_need_one() {
    let mut nodes = Nodes::new(16);
    nodes.provision(1, "node");
    for (from, to) in [("node.crt", "keystore.pem"), ("node.key", "keystore.key"), ("ca.crt", "truststore.pem")] {
        nodes.write(1, &format!("bitnami/kafka/config/certs/kafka.{to}"), &nodes.read(1, &format!("certs/{from}")));
    }
    nodes.start(1, "KAFKA_CFG_LISTENERS=SSL://:9092\nKAFKA_TLS_TYPE=PEM");
    nodes.await_ready(1);
    let anonymous = format!(
        "security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={}\n",
        nodes.path(1, "certs/ca.crt").display()
    );
    let keystore = nodes.path(1, "etc/kafka/secrets/node.pem");
    let known = format!("{anonymous}ssl.keystore.type=PEM\nssl.keystore.location={}", keystore.display());
    for (properties, is_admitted) in [(known, true), (anonymous, false)] {
        nodes.write(1, "client.properties", &properties);
        let command = format!("topic list --command-config {}", nodes.path(1, "client.properties").display());
        assert_eq!(Cli::new(nodes.address(1, 9092)).run(&command).status == 0, is_admitted);
    }
}

#[test]
fn a_listener_without_a_host_serves_ipv4_and_ipv6() {
    let mut nodes = Nodes::new(11);
    nodes.spawn(1, nodes.command(1, "listeners=PLAINTEXT://:0\nlog.dirs=data").arg("--insecure"));
    nodes.await_ready(1);
    let port = listening(&nodes.log(1)).unwrap().port();
    let ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).ok().map(|_| SocketAddr::from((Ipv6Addr::LOCALHOST, port)));
    for address in ipv6.into_iter().chain([(Ipv4Addr::LOCALHOST, port).into()]) {
        let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
        let mut client = Client::connect(address).unwrap();
        let advertised = client.request(&request, 12, |it| (it.brokers[0].host.to_string(), it.brokers[0].port));
        assert_eq!(advertised.unwrap(), (engine_runtime::io::linux::canonical_host_name().unwrap(), port.into()));
    }
}

#[test]
fn a_start_that_exceeds_its_time_limit_fails() {
    let file = format!("{}server.max.startup.time.ms=100", sample("static-controller.properties"));
    Nodes::new(12).assert_refused(1, &file, "did not start within server.max.startup.time.ms=100");
}
