//! Tests the schema registry of a node: access, its ports, its topic, and the validation of produced records.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use wire::protocol::ErrorCode;
use wire::protocol::messages::alter_configs::{AlterConfigsRequest, AlterConfigsResource};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic};

use crate::broker::{Broker, Folder, await_some, unsized_command};
use crate::cli::Cli;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::http_api::client::{Http, Reply};
use crate::http_api::{PASSWORD, column, http_address, start_secure};
use crate::security::start;

/// Returns a client of the node that has written `log`.
pub(crate) fn registry_of(log: &str) -> Http {
    Http::new(http_address(log))
}

/// Returns an Avro record without fields, in the form in which it is stored.
pub(crate) fn record_schema(name: &str) -> String {
    format!(r#"{{"type":"record","name":"{name}","fields":[]}}"#)
}

pub(crate) fn try_register(http: &Http, subject: &str, schema: &str) -> Reply {
    http.post(&format!("/registry/subjects/{subject}/versions"), json!({ "schema": schema }))
}

/// Registers a schema, also while the topic is becoming writable, and returns its id.
#[track_caller]
pub(crate) fn register(http: &Http, subject: &str, schema: &str) -> i64 {
    let is_final = |reply: &Reply| reply.status != 503 && !reply.body.contains("while a mirror copies");
    let reply = await_some("a registration", || Some(try_register(http, subject, schema)).filter(is_final));
    reply.expect(200).json()["id"].as_i64().expect("the response has an id")
}

/// The method, path and body of a request, with the ACL that it needs: an operation on a topic or on the cluster.
type Case = (&'static str, String, Value, &'static str, &'static str);

/// Returns a request for every endpoint that concerns one subject or changes the registry. The schema 1 is the only
/// version of `secret-value`. In this order, each request can succeed.
fn guarded_requests(guid: &str) -> Vec<Case> {
    let schema = || json!({ "schema": record_schema("Secret") });
    let read = |method, path: &str, body| (method, path.to_owned(), body, "describe", "secret");
    let get = |path: &str| read("GET", path, Value::Null);
    let change = |method, path: &str, body, operation, topic| (method, path.to_owned(), body, operation, topic);
    vec![
        get("schemas/ids/1"),
        get("schemas/ids/1?format=serialized"),
        get("schemas/ids/1/schema"),
        get("schemas/ids/1/subjects"),
        get("schemas/ids/1/versions"),
        get(&format!("schemas/guids/{guid}")),
        get(&format!("schemas/guids/{guid}/ids")),
        get("subjects/secret-value/versions"),
        get("subjects/:.:secret-value/versions/1"),
        get("subjects/secret%2Dvalue/versions/latest"),
        get("subjects/secret-value/versions/1/schema"),
        get("subjects/secret-value/versions/1/referencedby"),
        get("subjects/secret-value/metadata"),
        get("config/secret-value?defaultToGlobal=true"),
        get("mode/secret-value?defaultToGlobal=true"),
        read("POST", "subjects/secret-value", schema()),
        read("POST", "compatibility/subjects/secret-value/versions", schema()),
        read("POST", "compatibility/subjects/secret-value/versions/1", schema()),
        change("POST", "subjects/secret-key/versions", schema(), "write", "secret"),
        change("PUT", "config/secret-value", json!({ "compatibility": "NONE" }), "alter-configs", "secret"),
        change("DELETE", "config/secret-value", Value::Null, "alter-configs", "secret"),
        change("PUT", "mode/secret-value", json!({ "mode": "READONLY" }), "alter-configs", "secret"),
        change("DELETE", "mode/secret-value", Value::Null, "alter-configs", "secret"),
        change("DELETE", "subjects/secret-value/versions/1", Value::Null, "delete", "secret"),
        change("DELETE", "subjects/secret-value?permanent=true", Value::Null, "delete", "secret"),
        change("PUT", "config", json!({ "compatibility": "NONE" }), "alter-configs", ""),
        change("DELETE", "config", Value::Null, "alter-configs", ""),
        change("PUT", "mode", json!({ "mode": "READONLY" }), "alter-configs", ""),
        change("DELETE", "mode", Value::Null, "alter-configs", ""),
        change("PUT", "mode/secret-key?force=true", json!({ "mode": "IMPORT" }), "alter", ""),
        change("POST", "corelog/take-over?force=true", Value::Null, "alter", ""),
    ]
}

fn allow(admin: &Http, user: &str, operation: &str, topic: &str) {
    match topic {
        "" => admin.allow(user, operation, "cluster", "kafka-cluster"),
        topic => admin.allow(user, operation, "topic", topic),
    }
}

#[test]
fn every_endpoint_needs_its_acl() {
    let folder = Folder::new("registry-access");
    let (_broker, anonymous) = start_secure(&folder, "--audit-log audit.log");
    let [admin, ada, eve] = ["admin", "ada", "eve"].map(|user| anonymous.with_password(user, PASSWORD));
    let registered = try_register(&admin, "secret-value", &record_schema("Secret")).expect(200).json();
    let cases = guarded_requests(registered["guid"].as_str().expect("the response has a GUID"));
    let state =
        || ["schemas?deleted=true", "config", "mode"].map(|path| admin.get(&format!("/registry/{path}")).json());
    let before = state();

    // Every permission on another topic is of no use.
    allow(&admin, "eve", "all", "open");
    for (method, path, body, ..) in &cases {
        let path = format!("/registry/{path}");
        anonymous.send(method, &path, body.clone()).expect(401);
        let denied = eve.send(method, &path, body.clone()).expect(403);
        assert!(!denied.body.contains("Secret"), "{path}: {}", denied.body);
    }
    for path in ["subjects", "subjects?deleted=true&subjectPrefix=:*:", "schemas", "schemas?deleted=true"] {
        assert_eq!(eve.get(&format!("/registry/{path}")).expect(200).json(), json!([]));
    }
    assert_eq!(eve.get("/registry/corelog/status").expect(200).json(), json!({ "state": "owned" }));
    let reference = json!({ "name": "Secret", "subject": "secret-value", "version": 1 });
    let referring = json!({ "schema": r#"["Secret"]"#, "references": [reference] });
    for path in ["subjects/open-value/versions", "subjects/open-value", "compatibility/subjects/open-value/versions"] {
        eve.post(&format!("/registry/{path}"), referring.clone()).expect(403);
    }
    eve.send("PUT", "/registry/mode/open-value", json!({ "mode": "IMPORT" })).expect(403);
    eve.get("topics/_schemas/records").expect(403);
    anonymous.with_password("eve", "wrong").get("/registry/subjects").expect(401);
    assert_eq!(state(), before);

    // A reader of a schema may read the versions that it refers to, and no others.
    admin.post("/registry/subjects/open-value/versions", referring).expect(200);
    eve.get("/registry/subjects/secret-value/versions/1").expect(200);
    eve.get("/registry/subjects/secret-value/versions/latest").expect(403);
    assert_eq!(eve.get("/registry/schemas/ids/1/subjects").expect(200).json(), json!([]));
    for path in ["open-value", "open-value?permanent=true"] {
        eve.send("DELETE", &format!("/registry/subjects/{path}"), Value::Null).expect(200);
    }
    eve.get("/registry/schemas/ids/1").expect(403);

    let mut granted = Vec::new();
    for (method, path, body, operation, topic) in cases {
        let path = format!("/registry/{path}");
        if !granted.contains(&(operation, topic)) {
            ada.send(method, &path, body.clone()).expect(403);
            allow(&admin, "ada", operation, topic);
            granted.push((operation, topic));
        }
        ada.send(method, &path, body).expect(200);
    }
    await_some("the audit log", || {
        let log = fs::read_to_string(folder.path("audit.log")).ok()?;
        let has = |words: [&str; 2]| log.lines().any(|line| words.iter().all(|word| line.contains(word)));
        (has(["User:eve", r#""resource":"secret""#]) && has(["User:ada", "permanently delete subject secret-value"]))
            .then_some(())
    });
}

#[test]
fn a_changed_password_ends_the_remembered_login() {
    let folder = Folder::new("registry-login");
    let (_broker, anonymous) = start_secure(&folder, "");
    let admin = anonymous.with_password("admin", PASSWORD);
    admin.send("PUT", "users/bob", json!({ "password": "first-password" })).expect(200);
    let bob = anonymous.with_password("bob", "first-password");
    bob.get("/registry/subjects").expect(200);
    admin.send("PUT", "users/bob", json!({ "password": "second-password" })).expect(200);
    bob.get("/registry/subjects").expect(401);
}

#[test]
fn the_own_port_is_independent_of_the_console_and_refuses_other_sites() {
    let folder = Folder::new("registry-port");
    let flags = "--listen 127.0.0.1:0 --http 127.0.0.1:0 --console read-only --schema-registry 127.0.0.1:0";
    let broker = start(&folder, flags).expect("the broker starts");
    let log = broker.log();
    let (_, url) = log.split_once("schema registry on http://").expect("the log has the registry's address");
    let own = Http::new(url.split('/').next().and_then(|it| it.parse().ok()).expect("the URL has an address"));
    let body = json!({ "schema": record_schema("A") });
    try_register(&registry_of(&log), "a", &record_schema("A")).expect(422);
    own.with_header("Origin", "http://other.example").post("/subjects/a/versions", body.clone()).expect(403);
    let application = own.without_header("Host").with_header("Host", "registry.example:8081");
    application.with_password("unknown", "ignored").post("/subjects/a/versions", body).expect(200);
    let browser = application.with_header("User-Agent", "Mozilla/5.0").with_header("Accept-Language", "en");
    browser.with_header("Sec-Fetch-Site", "same-origin").get("/subjects").expect(403);
    application.with_header("Origin", "http://registry.example:8081").post("/subjects/a", json!({})).expect(403);
    let disguised = application.with_header("User-Agent", "node").with_header("Accept-Language", "*");
    disguised.get("/subjects").expect(403);
    disguised.with_header("Sec-Fetch-Mode", "cors").get("/subjects").expect(200);
    own.get("/metrics").expect(404);
    assert_eq!(registry_of(&log).get("/registry/subjects").expect(200).json(), json!(["a"]));
}

#[test]
fn the_topic_of_another_registry_is_served_and_taken_over() {
    let folder = Folder::new("registry-foreign");
    let broker = start(&folder, "--listen 127.0.0.1:0 --http 127.0.0.1:0").expect("the broker starts");
    let http = registry_of(&broker.log());
    let cli = Cli::new(broker.address);
    // A Metadata request must not create the topic with the default configs.
    let topics = Some(vec![MetadataRequestTopic { name: Some("_schemas".into()), ..Default::default() }]);
    let lookup = MetadataRequest { topics, allow_auto_topic_creation: true, ..Default::default() };
    Client::connect(broker.address).expect("the broker is listening").request(&lookup, 12, |_| ()).expect("a response");
    cli.ok("topic create _schemas -c cleanup.policy=compact");
    let overview = http.get("cluster").expect(200).json();
    assert!(overview["topics"] == 0 && overview["internal_partitions"] == overview["counts"]["partitions"]);
    let key = json!({ "keytype": "SCHEMA", "subject": "a", "version": 3, "magic": 1 }).to_string();
    let text = r#"{ "fields": [], "name": "A", "type": "record" }"#;
    let value = json!({ "subject": "a", "version": 3, "id": 70, "schema": text }).to_string();
    http.produce("_schemas", [json!({ "key": key, "value": value }), json!({ "key": "junk", "value": "junk" })]);
    assert_eq!(http.get("/registry/schemas/ids/70").expect(200).json(), json!({ "schema": text }));
    assert_eq!(register(&http, "a", &record_schema("A")), 70);
    assert!(try_register(&http, "b", &record_schema("B")).expect(422).body.contains("take-over"));

    assert!(http.post("/registry/corelog/take-over", json!({})).expect(422).body.contains("skipped 1."));
    assert_eq!(http.post("/registry/corelog/take-over?force=true", json!({})).expect(200).json()["state"], "owned");
    assert_eq!(register(&http, "b", &record_schema("B")), 71);
    assert_eq!(register(&http, "other", &record_schema("A")), 70, "a reformatted schema keeps its id");
    let refused = cli.run_with_input("topic produce _schemas --key-separator :", b"k:v\n").expect_status(1);
    assert!(refused.stderr.contains("schema.registry.owner"), "{refused:?}");
    cli.fails("topic alter _schemas -c cleanup.policy=delete --yes", 1, "needs cleanup.policy=compact");
    // AlterConfigs would remove the owner and the policy in one step.
    let resources =
        vec![AlterConfigsResource { resource_type: 2, resource_name: "_schemas".into(), configs: Vec::new() }];
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let code =
        client.request(&AlterConfigsRequest { resources, validate_only: false }, 2, |it| it.responses[0].error_code);
    assert_eq!(code.expect("the broker responds"), ErrorCode::InvalidConfig.code());

    delete_topic(&cli);
    assert_eq!(register(&http, "c", &record_schema("C")), 1_001);
}

pub(crate) const RELEASE_TOPIC: &str = "topic alter _schemas --config schema.registry.owner=none";

/// Deletes the topic in the way that the first refusal describes.
pub(crate) fn delete_topic(cli: &Cli) {
    cli.fails("topic delete _schemas --yes", 1, RELEASE_TOPIC);
    cli.ok(&format!("{RELEASE_TOPIC} --yes"));
    cli.ok("topic delete _schemas --yes");
}

/// The registry reserves the ids of one read before it begins the next.
pub(crate) fn await_reservation(broker: &Broker) {
    for _ in 0..2 {
        registry_of(&broker.log()).get("/registry/subjects").expect(200);
    }
}

#[test]
fn a_topic_without_ids_can_be_deleted() {
    let folder = Folder::new("registry-without-ids");
    let broker = start(&folder, "--listen 127.0.0.1:0 --http 127.0.0.1:0").expect("the broker starts");
    registry_of(&broker.log()).send("PUT", "/registry/config", json!({ "compatibility": "FULL" })).expect(200);
    await_reservation(&broker);
    delete_topic(&Cli::new(broker.address));
}

#[test]
fn tools_find_the_registry_without_its_path_or_its_port() {
    let folder = Folder::new("registry-discovery");
    let flags = "--listen 127.0.0.1:0 --http 127.0.0.1:0";
    let broker = start(&folder, flags).expect("the broker starts");
    let http = registry_of(&broker.log());
    http.post("/subjects/orders/versions", json!({ "schema": record_schema("A") })).expect(200);
    assert_eq!(["/subjects", "/schemas/ids/1", "/config"].map(|path| http.get(path).status), [200; 3]);
    assert!(broker.stop().status.success());

    let broker = start(&folder, &format!("{flags} --console off")).expect("the broker starts");
    registry_of(&broker.log()).get("/subjects").expect(403);
    Cli::new(broker.address).fails("schema list", 1, "serves no schema registry");
    assert!(broker.stop().status.success());

    let flags = format!("{flags} --console off --schema-registry 127.0.0.1:0");
    let broker = start(&folder, &flags).expect("the broker starts");
    assert!(Cli::new(broker.address).ok("schema list").contains("orders"));
}

#[test]
fn a_burst_beyond_the_connection_limit_gets_every_response() {
    let folder = Folder::new("registry-burst");
    // This allows 32 connections. With less memory, they and a worker leave none for the requests.
    let flags = "--memory 128MiB --journal 16MiB --listen 127.0.0.1:0 --http 127.0.0.1:0";
    let broker = Broker::spawn(&folder, unsized_command(&folder).args(flags.split(' '))).expect("the broker starts");
    let http = registry_of(&broker.log());
    register(&http, "first", "\"int\"");
    let body = json!({ "schema": "\"int\"" }).to_string();
    let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
    let send = |number: usize| {
        let mut socket = TcpStream::connect(http.address).expect("the broker is listening");
        let request = format!("POST /registry/subjects/s{number}/versions HTTP/1.1\r\n{headers}\r\n\r\n{body}");
        socket.write_all(request.as_bytes()).expect("the connection is open");
        socket
    };
    for mut socket in Vec::from_iter((0..56).map(send)) {
        let mut status = [0; 12];
        socket.read_exact(&mut status).expect("the broker responds");
        assert_eq!(&status, b"HTTP/1.1 200");
    }
}

#[test]
#[ignore = "long"]
fn a_node_follows_the_topic_without_being_asked() {
    let mut cluster = Cluster::of_three(163, &[1, 2]);
    let nodes = [0, 1, 2].map(|number| registry_of(&cluster.log(number)));
    let deleted = register(&nodes[1], "deleted", &record_schema("Deleted"));
    nodes[1].get(&format!("/registry/schemas/ids/{deleted}")).expect(200);
    let kept = register(&nodes[0], "kept", &record_schema("Kept"));
    for path in ["deleted", "deleted?permanent=true"] {
        nodes[0].send("DELETE", &format!("/registry/subjects/{path}"), Value::Null).expect(200);
    }
    // Any request that shows a node's progress would make the node read.
    std::thread::sleep(std::time::Duration::from_secs(8));
    nodes[1].get(&format!("/registry/schemas/ids/{deleted}")).expect(404);
    let logged = cluster.log(2).len();
    cluster.kill(0);
    cluster.kill(1);
    await_some("the loss of the quorum", || cluster.log(2)[logged..].find("no contact with an active controller"));
    nodes[2].get(&format!("/registry/schemas/ids/{kept}")).expect(200);
}

fn framed(id: i64) -> Value {
    let bytes = [&[0][..], &(id as i32).to_be_bytes()].concat();
    json!({ "key": "k", "value": { "base64": BASE64_STANDARD.encode(bytes) } })
}

#[test]
fn validation_and_known_ids_work_on_every_node_and_without_a_quorum() {
    let mut cluster = Cluster::of_three(161, &[1, 2]);
    let nodes = [0, 1, 2].map(|number| registry_of(&cluster.log(number)));
    cluster.cli(0).ok("topic create orders -p 3 -c confluent.value.schema.validation=true");
    let produce = |partition: usize, mut record: Value| {
        record["partition"] = partition.into();
        nodes[0].post("topics/orders/records", json!({ "records": [record] }))
    };
    let other = register(&nodes[0], "other-value", &record_schema("Other"));
    nodes[0].send("PUT", "/registry/config", json!({ "compatibility": "NONE" })).expect(200);
    for partition in 0..3 {
        // Each leader learns of the id only from the batch.
        let id = register(&nodes[0], "orders-value", &record_schema(&format!("Order{partition}")));
        produce(partition, framed(id)).expect(200);
        produce(partition, json!({ "key": "tombstone", "value": null })).expect(200);
        for wrong in [framed(other), framed(999), json!({ "value": "plain" })] {
            let refused = produce(partition, wrong);
            assert!(refused.body.contains("schema id"), "{}", refused.body);
        }
    }
    let partitions = cluster.cli(0).run("topic consume orders --json").expect_status(0).stdout;
    assert_eq!(partitions.lines().count(), 6, "{partitions}");

    assert_eq!(column(&nodes[2].get("/registry/schemas").expect(200).json(), "id").as_array().map(Vec::len), Some(4));
    cluster.kill(0);
    cluster.kill(1);
    await_some("the loss of the leader", || (nodes[2].get("/registry/schemas/ids/999").status == 503).then_some(()));
    nodes[2].get(&format!("/registry/schemas/ids/{other}")).expect(200);
}
