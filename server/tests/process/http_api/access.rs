//! Tests that ACLs apply to every endpoint. The name of each resource that must stay hidden begins with `secret`.

use std::fs;
use std::net::SocketAddr;

use engine::mirror::api::{Action, MirrorRequest, MirrorSettings};
use serde_json::{Value, json};
use testkit::FindCoordinator;
use wire::protocol::messages::add_partitions_to_txn::AddPartitionsToTxnTopic;
use wire::protocol::messages::alter_client_quotas::{OpData, RequestEntityData, RequestEntryData};
use wire::protocol::messages::corelog_mirrors::CorelogMirrorsRequest;
use wire::protocol::messages::join_group::JoinGroupRequestProtocol;
use wire::protocol::messages::sync_group::SyncGroupRequestAssignment;
use wire::protocol::messages::*;
use wire::protocol::{ErrorCode, Request};

use super::cases::{self, Access, Case};
use super::client::{Http, Reply};
use super::{COORDINATOR_PROPERTIES, PASSWORD, column, http_address, secure_properties, start_open, start_secure};
use crate::broker::{Folder, await_some};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::security::{corelog, write_file};

/// The names that Describe on the cluster does not reveal. As in Kafka, that permission lists the ids of all groups,
/// and the topics whose replicas are being moved.
const DATA_SECRETS: [&str; 3] = ["secret-topic", "secret-transaction", "secret-record"];

/// A Kafka connection of the super user.
struct Kafka(Client);

impl Kafka {
    fn connect(address: SocketAddr) -> Kafka {
        let mut kafka = Kafka(Client::connect(address).expect("the broker is listening"));
        kafka.0.client_id = "secret-client";
        kafka.succeed(&SaslHandshakeRequest { mechanism: "PLAIN".into() }, 1, |it| (it.error_code, ()));
        let auth_bytes = format!("\0admin\0{PASSWORD}").into_bytes().into();
        kafka.succeed(&SaslAuthenticateRequest { auth_bytes }, 2, |it| (it.error_code, ()));
        kafka
    }

    /// Repeats a request until `read` finds the error code 0, and returns the other value.
    fn succeed<'a, R: Request<'a>, T>(
        &mut self,
        request: &R,
        version: i16,
        read: impl Fn(R::Response<'_>) -> (i16, T),
    ) -> T {
        await_some(R::NAME, || {
            let (code, value) = self.0.request(request, version, &read).expect("the broker responds");
            let error = ErrorCode::from_code(code).expect("a known error");
            assert!(code == 0 || error.retriable(), "{}: {error:?}", R::NAME);
            (code == 0).then_some(value)
        })
    }

    /// Connects to the coordinator of `key`. `key_type` is 0 for a group and 1 for a transactional id.
    fn coordinator(&mut self, key_type: i8, key: &str) -> Kafka {
        let request = FindCoordinator::key(key).key_type(key_type).build();
        let address = self.succeed(&request, 3, |it| (it.error_code, format!("{}:{}", it.host, it.port)));
        Kafka::connect(address.parse().expect("an address"))
    }

    /// Becomes the only member of a group, with partition 0 of `topic`. Its session outlasts the test.
    fn join(&mut self, group: &str, topic: &str) {
        let encode = |partitions: &[u8]| {
            [&[0, 0, 0, 0, 0, 1, 0, topic.len() as u8][..], topic.as_bytes(), partitions, &[0xff; 4]].concat()
        };
        let join = JoinGroupRequest {
            group_id: group.into(),
            session_timeout_ms: 1_800_000,
            rebalance_timeout_ms: 1_800_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: encode(&[]).into() }],
            ..Default::default()
        };
        let (id, generation_id) =
            self.succeed(&join, 3, |it| (it.error_code, (it.member_id.to_string(), it.generation_id)));
        let assignment = encode(&[0, 0, 0, 1, 0, 0, 0, 0]).into();
        let sync = SyncGroupRequest {
            group_id: group.into(),
            generation_id,
            member_id: id.as_str().into(),
            assignments: vec![SyncGroupRequestAssignment { member_id: id.as_str().into(), assignment }],
            ..Default::default()
        };
        self.succeed(&sync, 3, |it| (it.error_code, ()));
    }

    /// Opens a transaction without records in partition 1 of `topic`.
    fn open_transaction(&mut self, id: &str, topic: &str) {
        let init = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: 900_000,
            ..Default::default()
        };
        let (producer_id, epoch) = self.succeed(&init, 4, |it| (it.error_code, (it.producer_id, it.producer_epoch)));
        let add = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: id.into(),
            v3_and_below_producer_id: producer_id,
            v3_and_below_producer_epoch: epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic { name: topic.into(), partitions: vec![1] }],
            ..Default::default()
        };
        self.succeed(&add, 3, |it| {
            (it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, ())
        });
    }

    fn set_quota(&mut self, user: &str) {
        let entity = vec![RequestEntityData { entity_type: "user".into(), entity_name: Some(user.into()) }];
        let ops = vec![OpData { key: "producer_byte_rate".into(), value: 1e6, remove: false }];
        let request =
            AlterClientQuotasRequest { entries: vec![RequestEntryData { entity, ops }], validate_only: false };
        self.succeed(&request, 1, |it| (it.entries[0].error_code, ()));
    }

    fn create_mirror(&mut self, name: &str, topics: &str) {
        let settings = MirrorSettings { topics: topics.to_owned(), ..MirrorSettings::default() };
        let request = MirrorRequest::Mirror(
            name.to_owned(),
            Action::Create { settings, excluded_topics: String::new(), is_dry_run: false },
        );
        let body = serde_json::to_vec(&request).expect("the request is serializable").into();
        self.succeed(&CorelogMirrorsRequest { body }, 0, |it| (it.error_code, ()));
    }
}

/// Creates one resource of each kind. Returns the connection of the group's member.
fn create_secrets(admin: &Http, sasl_listener: SocketAddr, replicas: usize) -> Kafka {
    admin.post("topics", json!({ "name": "secret-topic", "partitions": 2, "replicas": replicas })).expect(201);
    admin.produce("secret-topic", vec![json!({ "partition": 0, "value": "secret-record" }); 3]);
    admin.create_group("secret-group-idle", "secret-topic", 1);
    admin.create_group("secret-group-active", "secret-topic", 3);
    admin.send("PUT", "users/secret-user", json!({ "password": "secret-password" })).expect(200);
    admin.allow("secret-user", "read", "topic", "other");
    let mut kafka = Kafka::connect(sasl_listener);
    kafka.set_quota("secret-user");
    kafka.coordinator(1, "secret-transaction").open_transaction("secret-transaction", "secret-topic");
    let mut member = kafka.coordinator(0, "secret-group-active");
    member.join("secret-group-active", "secret-topic");
    member
}

/// Repeats a request until its response contains `words`. Brokers measure lags and loads only every few seconds.
#[track_caller]
fn await_words(words: &str, send: impl Fn() -> Reply) {
    let has_words = |reply: &Reply| reply.status == 200 && reply.body.contains(words);
    let mut first = send();
    if first.is_stream() {
        first.events_until(words);
    } else if !has_words(&first) {
        await_some(&format!("\"{words}\" in {first}"), || Some(send()).filter(has_words));
    }
}

/// Checks that the response has none of `secrets`, apart from the names that the request `path` has too.
#[track_caller]
fn assert_hidden(reply: &Reply, path: &str, secrets: &[&str]) {
    let named = path.split(['/', '?', '&', '=', ':']).filter(|word| word.starts_with("secret"));
    let body = named.fold(reply.body.clone(), |body, name| body.replace(name.trim_end_matches("-0"), ""));
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        assert!(!body.contains(secret), "the response reveals {secret}: {reply}");
    }
}

/// Returns everything that a request of [`cases`] could change.
fn state(admin: &Http) -> Value {
    let lists = [
        ("topics", &["name", "replicas", "counts"][..]),
        ("topics/secret-topic/configs", &["name", "value"]),
        ("topics/secret-topic/records", &["offset", "value"]),
        ("groups", &["name", "members"]),
        ("groups/secret-group-idle/offsets", &["committed"]),
        ("acls", &["principal", "name", "operation"]),
        ("users", &["name"]),
        ("nodes", &["id", "is_drained"]),
        ("operations", &["id", "state"]),
    ];
    let list = |(path, fields): (&str, &[&str])| {
        let items = admin.all_pages(&format!("{path}?limit=500"));
        let columns = Value::from_iter(fields.iter().map(|field| column(&items, field)));
        assert!(fields.iter().all(|field| !items[0][field].is_null()), "{path} has no {fields:?}: {items}");
        (path.to_owned(), columns)
    };
    Value::Object(lists.into_iter().map(list).collect())
}

/// Starts three nodes with TLS between them. Each has a SASL listener, and one for client certificates.
fn start_cluster(name: u8, files: &Folder) -> Cluster {
    let mut cluster = Cluster::new(name, &[0, 1, 2]);
    let nodes = String::from_iter((0..3).map(|number| format!(" --node {}", cluster.client_address(number).ip())));
    corelog(files, &format!("cert .{nodes} --client admin --client eve")).expect("the certificates are created");
    let replication = "offsets.topic.replication.factor=2\ntransaction.state.log.replication.factor=2\n";
    write_file(files, "server.properties", &format!("{COORDINATOR_PROPERTIES}{replication}{}", secure_properties()));
    let path = |name: &str| files.path(name).display().to_string();
    for number in 0..3 {
        let address = cluster.client_address(number);
        let flags = [
            ["--listen", &format!("SASL_PLAINTEXT://{address}")],
            ["--listen", &format!("SSL://{}:{}", address.ip(), address.port() + 6_000)],
            ["--config", &path("server.properties")],
            ["--tls-cert", &path(&format!("node-{}.pem", address.ip()))],
            ["--tls-ca", &path("ca.pem")],
            ["--mirror-dir", &path("")],
            ["--audit-log", &path(&format!("audit-{number}"))],
        ];
        cluster.start(number, flags.as_flattened());
    }
    (0..3).for_each(|number| cluster.await_ready(number));
    cluster
}

/// Waits until one of the audit logs has a line with this event and principal, whose client has the address `host`.
fn await_audit(files: &Folder, nodes: &[u8], event: &str, principal: &str, host: &str) {
    await_some(&format!("the audit event {event} of {principal}"), || {
        let read = |node| fs::read_to_string(files.path(&format!("audit-{node}"))).unwrap_or_default();
        let text = String::from_iter(nodes.iter().map(read));
        let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| {
            let peer = line["peer"].as_str().and_then(|peer| peer.split(':').next());
            // Only a connection to a broker has a gateway.
            let names_gateway = event == "authentication_failed" || line["gateway_node"] == 0;
            names_gateway && line["event"] == event && line["principal"] == principal && peer == Some(host)
        })
    });
}

fn await_no_operation(admin: &Http) {
    await_some("the operations to end", || {
        let states = column(&admin.all_pages("operations?limit=500"), "state");
        (!states.to_string().contains("running")).then_some(())
    });
}

/// All requests go to node 0. It is drained, so the partitions and coordinators are on the other nodes.
#[test]
#[ignore = "long"]
fn no_endpoint_reveals_or_changes_a_resource_without_an_acl() {
    let files = Folder::new("http-access");
    let cluster = start_cluster(201, &files);
    let http = Http::new(http_address(&cluster.log(0)));
    let with_certificate = |name| http.with_tls(&files, Some(name)).with_server_name(cluster.client_address(0).ip());
    let admin = with_certificate("client-admin.pem").with_source([127, 0, 0, 7]);
    await_words("3 nodes are up", || admin.get("cluster"));
    admin.allow("ada", "describe", "cluster", "kafka-cluster");
    admin.post("nodes/0/drain", json!({})).expect(200);
    await_no_operation(&admin);
    let _member = create_secrets(&admin, cluster.client_address(0), 2);
    let leaders = column(&admin.all_pages("topics/secret-topic/partitions?limit=9"), "leader");
    assert!(leaders[0].as_i64() > Some(0), "{leaders}");
    assert!(admin.get("groups/secret-group-idle").json()["coordinator"].as_i64() > Some(0));

    // The pattern matches no topic, because a copy on all three nodes would prevent the decommission.
    let source_folder = Folder::new("http-access-source");
    let (source, _) = start_open(&source_folder);
    write_file(&files, "secret-mirror.properties", &format!("bootstrap.servers={}\n", source.address));
    Kafka::connect(cluster.client_address(0)).create_mirror("secret-mirror", "secret-pattern");

    // The throttle keeps this operation running.
    admin.post("topics", json!({ "name": "secret-moving", "partitions": 1, "replicas": 1 })).expect(201);
    (0..16).for_each(|_| admin.produce("secret-moving", [json!({ "value": "x".repeat(256 << 10) })]));
    let started = admin.post("topics/secret-moving/replicas", json!({ "replicas": 2, "throttle": 1_024 }));
    let cases = cases::all(&http, started.expect(200).json()["operation"]["id"].as_u64().expect("an id"));
    let (public, cases): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| case.access == Access::Public);

    for case in public {
        let reply = case.send(&http);
        match case.path.starts_with("session/oidc") {
            true => reply.expect_problem(409, "without --console-oidc-client-id"),
            false => assert!(matches!(reply.status, 200 | 204), "{reply}"),
        }
        assert_hidden(&reply, "", &["secret-"]);
    }
    for case in cases.iter().filter(|case| !case.is_change()) {
        assert!(!case.reveals.is_empty(), "{} needs a text that only a permitted user gets", case.path);
        await_words(case.reveals, || case.send(&admin));
    }
    let before = state(&admin);
    let without_acls = [http.log_in("eve", PASSWORD), with_certificate("client-eve.pem").with_source([127, 0, 0, 8])];
    let describes_cluster = http.log_in("ada", PASSWORD);
    for case in &cases {
        case.send(&http).expect_problem(401, "login is required");
        without_acls.iter().for_each(|user| check_without_acls(case, user));
        if !case.is_change() {
            check_with_describe_on_cluster(case, &describes_cluster);
        }
    }
    assert_eq!(state(&admin), before);
    http.log_in("secret-user", "secret-password");
    await_audit(&files, &[1, 2], "denied", "User:CN=eve", "127.0.0.8");

    for case in cases.iter().filter(|case| case.is_change()) {
        // A running operation can prevent another change.
        if !case.path.starts_with("operations/") {
            await_no_operation(&admin);
        }
        check_with_describe_on_cluster(case, &describes_cluster);
        let reply = case.send(&admin);
        assert!((200..300).contains(&reply.status), "{reply}");
    }
    await_audit(&files, &[0, 1, 2], "change", "User:CN=admin", "127.0.0.7");
}

#[track_caller]
fn check_without_acls(case: &Case, user: &Http) {
    let reply = case.send(user);
    match case.access {
        Access::Denied => reply.expect_problem(403, "permission-denied"),
        _ => assert_eq!(reply.status, 200, "{reply}"),
    }
    assert_hidden(&reply, &format!("{}?{}", case.path, case.body).replace('"', "&"), &["secret", case.reveals]);
    if case.path.contains("secret") {
        let absent = Case { path: case.path.replace("secret", "absent"), ..case.clone() }.send(user);
        let is_same = absent.body.replace("absent", "secret") == reply.body;
        assert!(is_same, "the responses reveal that the resource exists:\n{reply}\n{absent}");
    }
}

#[track_caller]
fn check_with_describe_on_cluster(case: &Case, user: &Http) {
    let (reply, is_harmless) = (case.send(user), !case.is_change() || case.body["dry_run"] == true);
    assert!(reply.status == 403 || reply.status == 200 && is_harmless, "{reply}");
    assert_hidden(&reply, &case.path, &DATA_SECRETS);
}

#[test]
fn a_permission_on_one_resource_reveals_no_other() {
    let folder = Folder::new("http-partial");
    let (broker, http) = start_secure(&folder, "");
    let [admin, ada, eve] = ["admin", "ada", "eve"].map(|user| http.log_in(user, PASSWORD));
    let _member = create_secrets(&admin, broker.address, 1);
    await_words("\"lag\":2", || admin.get("groups/secret-group-idle/history"));

    // Every group and transaction, and the cluster, but only one topic.
    for (resource_type, name) in [("group", "*"), ("transactional-id", "*"), ("cluster", "kafka-cluster")] {
        admin.allow("ada", "describe", resource_type, name);
    }
    admin.allow("ada", "read", "group", "*");
    admin.allow("ada", "describe", "topic", "visible");
    admin.create_topic("visible", 1);
    await_words("visible", || ada.get("events"));
    let events = ada.get("events/stream?after_ms=0").events_until("visible");
    assert!(!format!("{events:?}").contains("secret"), "{events:?}");
    assert_eq!(column(&ada.all_pages("topics?internal=true"), "name"), json!(["visible"]));
    assert_eq!(ada.get("cluster").json()["topics"], 1);
    assert_eq!(column(&ada.all_pages("groups?limit=9"), "name"), json!(["secret-group-idle"]));
    assert_eq!(ada.all_pages("lag?limit=9"), json!([]));
    let hidden = ["secret-topic", "\"lag\":2"];
    for path in ["events", "groups", "transactions", "explain", "clients", "groups/secret-group-active/history"] {
        assert_hidden(&ada.get(path).expect(200), "", &hidden);
    }
    for rest in ["", "/members", "/offsets", "/history"] {
        assert_hidden(&ada.get(&format!("groups/secret-group-idle{rest}")).expect(200), "", &hidden);
    }
    // The assignment of a member names the topic.
    for rest in ["", "/members", "/offsets", "/offsets/preview?to=latest"] {
        let reply = ada.get(&format!("groups/secret-group-active{rest}"));
        reply.expect_problem(403, "A topic of the group is hidden");
        assert_hidden(&reply, "", &hidden);
    }
    for group in ["secret-group-idle", "secret-group-active"] {
        assert_hidden(&ada.get(&format!("explain?group={group}")), "", &hidden);
    }
    assert_hidden(&ada.get("groups/secret-group-idle/offsets/preview?to=latest"), "", &["secret-topic"]);
    ada.get("groups/secret-group-idle/offsets/preview?to=latest&topic=secret-topic").expect_problem(403, "Describe");
    let changes = json!({ "changes": [{ "topic": "secret-topic", "partition": 0, "old": null, "new": 2 }] });
    ada.send("PATCH", "groups/secret-group-idle/offsets", changes).expect_problem(403, "permission-denied");
    assert_eq!(column(&admin.all_pages("groups/secret-group-idle/offsets?limit=9"), "committed"), json!([1, null]));

    // The topic, but neither its records nor its groups.
    admin.allow("eve", "describe", "topic", "secret-topic");
    eve.await_status("topics/secret-topic", 200);
    assert_eq!(eve.get("topics/secret-topic").json()["local_bytes"], Value::Null);
    for path in ["groups", "lag", "transactions", "explain", "explain?topic=secret-topic"] {
        assert_hidden(&eve.get(path).expect(200), "", &["secret-group", "secret-transaction", "secret-client"]);
    }
    for rest in ["records", "records?newest=true", "records?contains=s", "records/stream", "configs"] {
        eve.get(&format!("topics/secret-topic/{rest}")).expect_problem(403, "permission-denied");
    }
    let cursor = admin.get("topics/secret-topic/records?limit=1").json()["next_cursor"].clone();
    eve.get(&format!("topics/secret-topic/records?cursor={}", cursor.as_str().expect("a cursor"))).expect(403);
    eve.post("topics/secret-topic/records", json!({ "records": [{ "value": "v" }] })).expect(403);
    eve.send("PATCH", "topics/secret-topic", json!({ "partitions": 3 })).expect(403);
    eve.send("DELETE", "topics/secret-topic", Value::Null).expect(403);
    eve.post("topics/secret-topic/replicas", json!({ "replicas": 1 })).expect(403);
}

#[test]
fn revoking_an_acl_ends_the_streams_that_need_it() {
    let folder = Folder::new("http-revoke");
    let (_broker, http) = start_secure(&folder, "");
    let [admin, ada] = ["admin", "ada"].map(|user| http.log_in(user, PASSWORD));
    admin.create_topic("t", 1);
    for (operation, resource_type, name) in
        [("describe", "cluster", "kafka-cluster"), ("describe", "topic", "t"), ("read", "topic", "t")]
    {
        admin.allow("ada", operation, resource_type, name);
    }
    admin.produce("t", [json!({ "value": "before" })]);
    ada.await_status("topics/t/records", 200);
    let [mut records, mut events] =
        ["topics/t/records/stream?from=earliest", "events/stream"].map(|path| ada.get(path).expect(200));
    records.events_until("before");

    let revoke = |acl| admin.send("DELETE", &format!("acls?principal=User:ada&{acl}"), Value::Null).expect(204);
    revoke("resource_type=topic&name=t&operation=read");
    records.expect_error_event(403);
    revoke("resource_type=cluster&operation=describe");
    let last = events.events_until("permission-denied").pop().expect("an event");
    assert!(last.name == "error" && events.next_event().is_none(), "{last:?}");
}

#[test]
fn acls_and_the_audit_log_see_the_address_of_the_caller() {
    let folder = Folder::new("http-hosts");
    let (_broker, http) = start_secure(&folder, "--audit-log audit-0");
    let (admin, ada) = (http.log_in("admin", PASSWORD), http.log_in("ada", PASSWORD));
    let (permitted, other) = (ada.with_source([127, 0, 0, 2]), ada.with_source([127, 0, 0, 3]));
    admin.create_topic("t", 1);
    let mut acl = json!({ "principal": "User:ada", "operation": "all", "resource_type": "topic", "name": "t" });
    acl["host"] = json!("127.0.0.2");
    admin.post("acls", json!({ "acls": [acl] })).expect(204);
    permitted.await_status("topics/t", 200);
    // The broker caches these counts.
    assert_eq!([&permitted, &other].map(|user| user.get("cluster").json()["topics"].clone()), [1, 0]);
    for user in [&other, &ada, &other.with_header("X-Forwarded-For", "127.0.0.2")] {
        user.send("DELETE", "topics/t", Value::Null).expect(403);
    }
    permitted.send("DELETE", "topics/t", Value::Null).expect(204);
    other.try_log_in("ada", "wrong").expect(401);
    await_audit(&folder, &[0], "denied", "User:ada", "127.0.0.3");
    await_audit(&folder, &[0], "change", "User:ada", "127.0.0.2");
    await_audit(&folder, &[0], "authentication_failed", "User:ada", "127.0.0.3");
}
