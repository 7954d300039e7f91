//! ACLs for the groups that an OAuth token lists.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use corelog_broker::apis::Api;
use serde_json::{Value, json};
use testkit::{Fetch, FindCoordinator};
use wire::protocol::messages::*;
use wire::protocol::{ApiKey, ErrorCode};

use crate::broker::{Broker, Folder, await_some};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::cluster::Cluster;
use crate::generated::Samples;
use crate::http_api::client::Http;
use crate::http_api::{column, http_address};
use crate::security::{self, write_file};
use crate::staging::{OPEN_BY_DEFAULT, Stage, WITH_ACLS, acl, single_broker};

const CLAIM: &str = "sasl.oauthbearer.groups.claim.name";
const WITH_GROUPS: &str = "sasl.oauthbearer.groups.claim.name=groups\n";
const DENIED: i16 = ErrorCode::TopicAuthorizationFailed as i16;

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn signing_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("the seed has 32 bytes")
}

/// Returns a valid token with these additional claims.
fn token(claims: Value) -> String {
    let mut all = json!({ "aud": "ours", "iss": "ours", "iat": 1, "exp": 1u64 << 33 });
    all.as_object_mut().expect("an object").extend(claims.as_object().expect("an object").clone());
    let signed = format!("{}.{}", encode(r#"{"alg":"EdDSA"}"#), encode(all.to_string()));
    format!("{signed}.{}", encode(signing_key().sign(signed.as_bytes())))
}

/// Returns a token of the user `ada`.
fn member_of(groups: &[&str]) -> String {
    token(json!({ "sub": "ada", "groups": groups }))
}

/// Writes `server.properties` with `more`, and the properties of the super user, who has a password.
fn configure(folder: &Folder, more: &str) {
    let jwks = json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": encode(signing_key().public_key()) }] });
    write_file(folder, "jwks.json", &jwks.to_string());
    let properties = format!(
        "sasl.enabled.mechanisms=OAUTHBEARER,PLAIN\n\
         listener.name.sasl_plaintext.plain.sasl.jaas.config=PlainLoginModule required user_admin=pw;\n\
         sasl.oauthbearer.jwks.endpoint.url=file://{}\nsasl.oauthbearer.clock.skew.seconds=0\n\
         sasl.oauthbearer.expected.audience=ours\nsasl.oauthbearer.expected.issuer=ours\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:admin\n\
         delegation.token.secret.key=0123456789abcdef0123456789abcdef\nconnection.failed.authentication.delay.ms=0\n\
         offsets.topic.num.partitions=1\ntransaction.state.log.num.partitions=1\ngroup.initial.rebalance.delay.ms=0\n\
         {more}",
        folder.path("jwks.json").display()
    );
    write_file(folder, "server.properties", &properties);
    let client = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
                  sasl.jaas.config=PlainLoginModule required username=admin password=pw;";
    write_file(folder, "admin.properties", client);
}

fn admin(folder: &Folder, address: SocketAddr) -> Cli {
    Cli::new(address).with(&["--command-config", &folder.path("admin.properties").to_string_lossy()])
}

fn try_start(folder: &Folder, properties: &str) -> Result<Broker, String> {
    configure(folder, properties);
    let listen = if properties.contains("listeners=") { "" } else { " --listen SASL_PLAINTEXT://127.0.0.1:0" };
    let flags = "--config server.properties --http 127.0.0.1:0 --audit-log audit --mirror-dir .";
    security::start(folder, &format!("{flags}{listen}"))
}

/// Allows everything to the group `team`, and denies everything to the group `banned`.
fn set_acls(admin: &Cli) {
    let resources = "--operation all --topic * --group * --transactional-id * --cluster";
    admin.ok(&format!("acl set --user Group:team {resources}"));
    admin.ok(&format!("acl set --deny --user Group:banned {resources}"));
}

/// Starts a node with the topic [`TOPIC`] and the ACLs of [`set_acls`].
fn start(folder: &Folder, properties: &str) -> (Broker, Cli) {
    let broker = try_start(folder, properties).expect("the broker starts");
    let admin = admin(folder, broker.address);
    admin.ok("topic create t -p 1");
    set_acls(&admin);
    (broker, admin)
}

impl Client {
    /// Authenticates or re-authenticates. Returns the session's lifetime in milliseconds, or the error message.
    fn present(&mut self, token: &str) -> Result<i64, String> {
        // The broker rejects a re-authentication that follows another within a second.
        let handshake = SaslHandshakeRequest { mechanism: "OAUTHBEARER".into() };
        await_some("the handshake", || {
            (self.request(&handshake, 1, |it| it.error_code).expect("a response") == 0).then_some(())
        });
        let auth_bytes = format!("n,,\x01auth=Bearer {token}\x01\x01").into_bytes().into();
        let read = |it: SaslAuthenticateResponse<'_>| match it.error_message {
            None if it.auth_bytes.is_empty() => Ok(it.session_lifetime_ms),
            None => Err(String::from_utf8_lossy(&it.auth_bytes).into_owned()),
            Some(message) => Err(message.into_owned()),
        };
        self.request(&SaslAuthenticateRequest { auth_bytes }, 2, read).expect("a response")
    }

    fn summary(&mut self, name: &str) -> Value {
        let request = CorelogSummaryRequest { body: json!(name).to_string().into_bytes().into() };
        self.request(&request, 0, |it| serde_json::from_slice(&it.body).expect("JSON")).expect("a response")
    }

    fn produce_error(&mut self) -> i16 {
        self.produce(b"value").expect("a response").0
    }
}

fn log_in(address: SocketAddr, token: &str) -> Result<Client, String> {
    let mut client = Client::connect(address).expect("the broker is listening");
    client.present(token).map(|_| client)
}

/// Starts the controller 0, with [`TOPIC`], the coordinators and the ACLs of [`set_acls`], and then the broker 1.
fn start_cluster(files: &Folder) -> (Cluster, Cli) {
    let replicas = "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\n\
                    transaction.state.log.min.isr=1";
    configure(files, &format!("{WITH_GROUPS}{replicas}"));
    write_file(files, "secret", &"5".repeat(64));
    let mut cluster = Cluster::new(122, &[0]);
    let admin = admin(files, cluster.client_address(0));
    let path = |name: &str| files.path(name).display().to_string();
    for (number, roles) in [(0, "broker,controller"), (1, "broker")] {
        let flags = [
            ["--listen", &format!("SASL_PLAINTEXT://{}", cluster.client_address(number))],
            ["--config", &path("server.properties")],
            ["--cluster-secret", &path("secret")],
            ["--mirror-dir", &path("")],
            ["--roles", roles],
        ];
        cluster.start(number, flags.as_flattened());
        cluster.await_ready(number);
        if number == 0 {
            admin.ok("topic create t -p 1");
            set_acls(&admin);
            let mut member = log_in(cluster.client_address(0), &member_of(&["team"])).expect("the token is valid");
            for find in [0, 1].map(|key_type| FindCoordinator::key("any").key_type(key_type).build()) {
                await_some("a coordinator", || member.request(&find, 3, |it| it.error_code).ok().filter(|it| *it == 0));
            }
        }
    }
    (cluster, admin)
}

/// Returns the denial of one item in a JSON body. The body's length does not show it, because the error of an allowed
/// item depends on the node that leads it.
fn denial_in_json(response: &[u8]) -> Option<ErrorCode> {
    let text = String::from_utf8_lossy(response);
    let denials = [ErrorCode::TopicAuthorizationFailed, ErrorCode::GroupAuthorizationFailed];
    denials.into_iter().find(|error| text.contains(&json!({ "Err": error.code() }).to_string()))
}

/// Sends the same requests of every API as a member, an outsider and a banned member. Returns the APIs that have
/// treated all of them alike.
fn compare_clients(address: SocketAddr) -> BTreeSet<&'static str> {
    let connect = |token: String| log_in(address, &token).expect("the token is valid");
    let mut member = connect(member_of(&["other", "team"]));
    let mut outsider = connect(token(json!({ "sub": "eve", "groups": "other" })));
    let mut banned = connect(token(json!({ "sub": "bob", "groups": ["team", "banned"] })));
    let all_topics = MetadataRequest { topics: None, ..Default::default() };
    let find_topic = |it: MetadataResponse<'_>| {
        it.topics.iter().find(|topic| topic.name.as_deref() == Some(TOPIC)).map(|topic| topic.topic_id)
    };
    let topic_id = await_some("the topic", || member.request(&all_topics, 12, find_topic).expect("a response"));
    let mut samples = Samples::new(TOPIC, topic_id);
    let is_denial = |error: ErrorCode| error.name().ends_with("AUTHORIZATION_FAILED");
    let mut never_denied = BTreeSet::new();
    let is_tested = |api: &ApiKey| Api::of(*api).is_some() && !api.name().starts_with("Sasl");
    for api in ApiKey::ALL.iter().copied().filter(is_tested) {
        never_denied.insert(api.name());
        for version in [*api.versions().start(), *api.versions().end()].repeat(4) {
            let frame = samples.request(api, version);
            let [of_member, of_outsider, of_banned] = [&mut member, &mut outsider, &mut banned].map(|client| {
                let response = client.send(&frame).and_then(|()| client.receive()).ok().flatten();
                let response = response.unwrap_or_else(|| panic!("no response to {api:?} {version}"));
                (denial_in_json(&response).unwrap_or_else(|| samples.error(api, version, &response)), response.len())
            });
            // The length shows that a list is filtered alike.
            assert_eq!(of_banned, of_outsider, "{api:?} {version}");
            assert!(!is_denial(of_member.0), "{api:?} {version}: {of_member:?}");
            if is_denial(of_banned.0) || of_banned.0 == ErrorCode::None && of_banned.1 < of_member.1 {
                never_denied.remove(api.name());
            }
        }
    }
    let describe = DescribeClusterRequest { include_cluster_authorized_operations: true, ..Default::default() };
    let has_operations = |mut client: Client| {
        client.request(&describe, 1, |it| it.cluster_authorized_operations != 0).expect("a response")
    };
    assert_eq!([member, outsider, banned].map(has_operations), [true, false, false]);
    // A member is refused a delegation token with another error, which has its own test.
    never_denied.retain(|name| !name.ends_with("DelegationToken"));
    never_denied
}

#[test]
fn in_every_api_a_group_grants_access_and_its_deny_wins() {
    let files = Folder::new("groups-every-api");
    let (cluster, admin) = start_cluster(&files);
    admin.ok("acl set --user bob --operation all --topic * --group * --transactional-id * --cluster");
    // Node 1 forwards all changes to the controller, and has no groups or transactions to list.
    let [forwarded, direct] = [1, 0].map(|number| compare_clients(cluster.client_address(number)));
    assert_eq!(Vec::from_iter(direct), ["ApiVersions", "DescribeCluster"], "only these APIs need no ACL");
    assert_eq!(Vec::from_iter(forwarded), ["ApiVersions", "DescribeCluster", "ListGroups", "ListTransactions"]);
}

#[test]
fn the_http_port_and_the_registry_apply_the_groups_of_each_token() {
    let files = Folder::new("groups-http");
    let (cluster, admin) = start_cluster(&files);
    admin.run_with_input("topic produce t", b"hidden-record").expect_status(0);
    admin.ok("topic create u v -p 1");
    // The records are on the other node. All tokens have the same user and the same address.
    let http = Http::new(http_address(&cluster.log(1)));
    let many = Vec::from_iter((0..254).map(|number| format!("{number:061}")));
    let with_many = |own: [&str; 2]| member_of(&Vec::from_iter(many.iter().map(String::as_str).chain(own)));
    let tokens = [with_many(["team", "other"]), with_many(["team", "banned"]), member_of(&[])];
    let in_session = |token: &String| http.in_session(&http.post("session", json!({ "token": token })).expect(200));
    let schema = json!({ "schema": "\"string\"" });
    for [member, outsiders @ ..] in [tokens.each_ref().map(|it| http.with_token(it)), tokens.each_ref().map(in_session)]
    {
        let first_page = await_some("the topics", || {
            Some(member.get("topics?limit=1").expect(200).json()).filter(|page| page["total"].as_u64() >= Some(3))
        });
        assert!(member.get("topics/t/records").expect(200).body.contains("hidden-record"));
        await_some("the registry", || {
            (member.post("/registry/subjects/t-value/versions", schema.clone()).status == 200).then_some(())
        });
        for outsider in outsiders {
            let cursor = first_page["next_cursor"].as_str().expect("a cursor");
            assert_eq!(outsider.get(&format!("topics?limit=1&cursor={cursor}")).expect(200).json()["items"], json!([]));
            outsider.get("topics/t/records").expect(403);
            outsider.post("topics", json!({ "name": "new", "partitions": 1 })).expect(403);
            outsider.get("/registry/subjects/t-value/versions/1").expect(403);
            assert_eq!(outsider.get("/registry/subjects").expect(200).json(), json!([]));
        }
        assert_eq!(member.get("/registry/subjects").expect(200).json(), json!(["t-value"]));
        assert!(column(&member.all_pages("topics?limit=1"), "name").as_array().unwrap().contains(&json!("v")));
    }
}

#[test]
fn a_new_token_replaces_the_groups_in_all_caches() {
    let folder = Folder::new("groups-reauthentication");
    let (broker, _) = start(&folder, WITH_GROUPS);
    let mut client = log_in(broker.address, &member_of(&["team"])).unwrap();
    assert_eq!(client.produce_error(), 0);
    // A fetch at the end of the log leaves nothing for the next fetch of its session to look up.
    let first = Fetch::topic(TOPIC).partition(0, 1).session(0, 0).build();
    let session_id = client.request(&first, 12, |it| it.session_id).unwrap();
    assert_ne!(session_id, 0);
    let mut epochs = 1..;
    let mut fetch_errors = |client: &mut Client| {
        let next =
            FetchRequest { topics: Vec::new(), session_id, session_epoch: epochs.next().unwrap(), ..first.clone() };
        let errors = |it: FetchResponse<'_>| {
            assert_eq!(it.error_code, 0);
            Vec::from_iter(it.responses.iter().flat_map(|it| &it.partitions).map(|it| it.error_code))
        };
        client.request(&next, 12, errors).unwrap()
    };
    assert_eq!([fetch_errors(&mut client), fetch_errors(&mut client)], [[0; 0]; 2]);
    assert_eq!(client.summary("totals")["topics"], 1);

    client.present(&member_of(&["team", "banned"])).unwrap();
    assert_eq!(fetch_errors(&mut client), [DENIED]);
    assert_eq!(client.produce_error(), DENIED);
    assert_eq!(client.summary("totals")["topics"], 0);
    assert_eq!(client.summary("identity")["groups"], json!(["banned", "team"]));

    client.present(&member_of(&["team"])).unwrap();
    assert_eq!(client.produce_error(), 0);
    client.present(&member_of(&[])).unwrap();
    assert_eq!(client.produce_error(), DENIED);
}

#[test]
fn a_deny_for_a_group_ends_a_waiting_fetch() {
    let folder = Folder::new("groups-waiting-fetch");
    let (broker, admin) = start(&folder, WITH_GROUPS);
    let mut client = log_in(broker.address, &member_of(&["team", "later"])).unwrap();
    let frame = client.frame(&Fetch::topic(TOPIC).partition(0, 0).wait_for(1, 20_000).build(), 12);
    client.send(&frame).unwrap();
    admin.ok("acl set --deny --user Group:later --operation read --topic t");
    admin.run_with_input("topic produce t", b"hidden-record").expect_status(0);
    let response = client.receive().unwrap().expect("a response");
    let error = Samples::new(TOPIC, Default::default()).error(ApiKey::Fetch, 12, &response);
    assert_eq!(error, ErrorCode::TopicAuthorizationFailed);
    assert!(!String::from_utf8_lossy(&response).contains("hidden-record"));
}

#[test]
fn a_member_loses_access_when_its_token_expires() {
    let folder = Folder::new("groups-expiry");
    let (broker, _) = start(&folder, &format!("{WITH_GROUPS}connections.max.reauth.ms=0"));
    let http = Http::new(http_address(&broker.log()));
    let expiry_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 15;
    let brief = token(json!({ "sub": "ada", "groups": ["team"], "exp": expiry_s }));
    let [mut waiting, mut renewed] = [(); 2].map(|()| log_in(broker.address, &brief).unwrap());
    let clients = [http.with_token(&brief), http.in_session(&http.post("session", json!({ "token": brief })))];
    let paths = ["topics/t/records", "/registry/subjects"];
    let statuses = || clients.each_ref().map(|client| paths.map(|path| client.get(path).status));
    assert_eq!(statuses(), [[200; 2]; 2]);
    renewed.present(&member_of(&["team"])).unwrap();

    let endless = Fetch::topic(TOPIC).partition(0, 0).wait_for(1, i32::MAX).build();
    waiting.request(&endless, 12, |_| ()).expect("the fetch ends with the session");
    await_some("the end of the connection", || waiting.request(&MetadataRequest::default(), 12, |_| ()).err());
    await_some("the end of the HTTP logins", || (statuses() == [[401; 2]; 2]).then_some(()));
    assert_eq!(renewed.produce_error(), 0);
}

#[test]
fn a_login_has_all_its_groups_or_fails() {
    let folder = Folder::new("groups-claims");
    let settings = format!("{CLAIM}=$.access['my.app'].roles\nsasl.oauthbearer.fallback.sub.claim.name=client_id");
    let broker = try_start(&folder, &settings).expect("the broker starts");
    let http = Http::new(http_address(&broker.log()));
    let with_roles = |roles: Value| json!({ "sub": "ada", "access": { "my.app": { "roles": roles } } });
    let numbered = |count: usize| Value::from_iter((0..count).map(|number| format!("{number:03}")));
    // With its quotes, this name has 16 KiB.
    let longest = "a".repeat((16 << 10) - 2);
    for (claims, user, groups) in [
        (with_roles(json!(["b", "a, c", "b", "*", "A"])), "User:ada", json!(["A", "a, c", "b"])),
        (with_roles(json!("a b")), "User:ada", json!(["a b"])),
        (with_roles(numbered(256)), "User:ada", numbered(256)),
        (with_roles(json!(longest)), "User:ada", json!([longest])),
        (json!({ "sub": "ada", "client_id": "app", "access": {}, "groups": ["a"] }), "User:ada", json!([])),
        (json!({ "client_id": "app", "_claim_names": { "address": "src1" } }), "User:app", json!([])),
    ] {
        let identity = log_in(broker.address, &token(claims)).unwrap().summary("identity");
        assert_eq!(identity, json!({ "principal": user, "groups": groups, "reads_groups": true }));
    }
    for (claims, reason) in [
        (with_roles(numbered(257)), "too many groups"),
        (with_roles(json!([longest])), "too many groups"),
        (with_roles(json!(["a", 1])), "must be a string or an array of strings"),
        (with_roles(json!({ "a": true })), "must be a string or an array of strings"),
        (with_roles(Value::Null), "must be a string or an array of strings"),
        (json!({ "sub": "ada", "access": ["a"] }), "must be a string or an array of strings"),
        (json!({ "sub": "ada", "_claim_names": { "access": "src1" } }), "refers to another source"),
        (json!({ "sub": " ada", "client_id": "app" }), "invalid_token"),
    ] {
        let token = token(claims);
        let message = log_in(broker.address, &token).err().expect("the login fails");
        assert!(message.contains(reason), "{reason}: {message}");
        http.post("session", json!({ "token": token })).expect(401);
    }
    let log = broker.stop().log + &fs::read_to_string(folder.path("audit")).unwrap();
    assert!(log.contains("too many groups"), "{log}");
    // All tokens have the same header, and their claims begin alike.
    assert!(!log.contains(&encode(r#"{"alg":"EdDSA"}"#)) && !log.contains("eyJ"), "{log}");
}

#[test]
fn a_member_gets_no_delegation_token() {
    let folder = Folder::new("groups-delegation");
    let (broker, _) = start(&folder, WITH_GROUPS);
    let create = |client: &mut Client| {
        client.request(&CreateDelegationTokenRequest::default(), 3, |it| (it.error_code, it.hmac.to_vec())).unwrap()
    };
    let (error, hmac) = create(&mut log_in(broker.address, &member_of(&[])).unwrap());
    assert_eq!(error, 0);
    let mut member = log_in(broker.address, &member_of(&["team"])).unwrap();
    let not_allowed = ErrorCode::DelegationTokenRequestNotAllowed.code();
    assert_eq!(create(&mut member).0, not_allowed);
    let renew = RenewDelegationTokenRequest { hmac: hmac.clone().into(), renew_period_ms: -1 };
    assert_eq!(member.request(&renew, 2, |it| it.error_code).unwrap(), not_allowed);
    let expire = ExpireDelegationTokenRequest { hmac: hmac.into(), expiry_time_period_ms: -1 };
    assert_eq!(member.request(&expire, 2, |it| it.error_code).unwrap(), 0);
}

#[test]
fn without_the_setting_a_group_grants_nothing() {
    let folder = Folder::new("groups-unset");
    let (broker, _) = start(&folder, "");
    let mut client = log_in(broker.address, &member_of(&["team"])).unwrap();
    assert_eq!(client.produce_error(), DENIED);
    assert_eq!(client.summary("identity"), json!({ "principal": "User:ada", "groups": [], "reads_groups": false }));
    broker.await_log("the ACLs for groups (Group:NAME) have no effect");
}

#[test]
fn a_node_starts_only_if_all_its_oauth_listeners_read_groups() {
    let folder = Folder::new("groups-startup");
    let listeners = "listeners=SASL_PLAINTEXT://127.0.0.1:0,OUT://127.0.0.2:0\n\
                     listener.security.protocol.map=SASL_PLAINTEXT:SASL_PLAINTEXT,OUT:SASL_PLAINTEXT\n\
                     listener.name.out.sasl.enabled.mechanisms=OAUTHBEARER\n";
    let first = format!("{listeners}listener.name.sasl_plaintext.{CLAIM}=groups\n");
    let paths = ["$", "$.", "$.a[0]", "$.a.*", "$..a", "$['a"].map(|it| (format!("{CLAIM}={it}"), "or a path such as"));
    for (properties, words) in [(first.clone(), "The listener OUT accepts OAuth tokens")].into_iter().chain(paths) {
        let message = try_start(&folder, &properties).err().unwrap_or_else(|| panic!("started with {properties}"));
        assert!(message.contains(words), "{message}");
    }
    for second in [format!("oauthbearer.{CLAIM}=roles"), "sasl.enabled.mechanisms=SCRAM-SHA-256".to_owned()] {
        try_start(&folder, &format!("{first}listener.name.out.{second}")).expect("the broker starts").stop();
    }
}

#[test]
fn below_level_4_a_login_with_a_groups_claim_is_refused() {
    let folder = Folder::new("groups-level");
    let remedy = "needs corelog.version 4; run `corelog cluster upgrade`";
    start(&folder, "corelog.version.max=3").0.stop();
    let broker = try_start(&folder, WITH_GROUPS).expect("the broker starts");
    broker.await_log(remedy);
    for token in [member_of(&["team"]), token(json!({ "sub": "ada" }))] {
        let message = log_in(broker.address, &token).err().expect("the login fails");
        assert!(message.contains(remedy), "{message}");
        Http::new(http_address(&broker.log())).with_token(&token).get("topics").expect(401);
    }
    admin(&folder, broker.address).ok("cluster upgrade --to 4 --yes");
    let mut client = await_some("the login", || log_in(broker.address, &member_of(&["team"])).ok());
    assert_eq!(client.produce_error(), 0);
    assert!(!broker.log().contains("no effect"), "{}", broker.log());
}

#[test]
fn a_mirror_enforces_a_deny_for_a_group_only_if_its_cluster_reads_groups() {
    let source_folder = Folder::new("groups-mirror-source");
    let source = single_broker(&source_folder, &[WITH_ACLS, OPEN_BY_DEFAULT]);
    Cli::new(source.address).ok("topic create orders -p 1");
    Stage(source.address).allow_only(acl::TOPIC, "hidden", acl::DESCRIBE);
    Cli::new(source.address).ok("acl set --deny --user Group:banned --operation read --topic hidden");
    for properties in ["", WITH_GROUPS] {
        let folder = Folder::new("groups-mirror");
        write_file(&folder, "old.properties", &format!("bootstrap.servers={}", source.address));
        let broker = try_start(&folder, properties).expect("the broker starts");
        let admin = admin(&folder, broker.address);
        let created = admin.run("mirror create old --topics orders --acls").expect_status(0);
        let synced = admin.run("mirror sync old --timeout 1m");
        let permissions = column(&admin.json("acl list --topic hidden"), "permission");
        if properties.is_empty() {
            assert!(created.stderr.contains("this cluster reads no groups from OAuth tokens"), "{created:?}");
            assert_eq!(permissions, json!(["deny"]), "{synced:?}");
        } else {
            assert_eq!(permissions, json!(["deny", "allow"]), "{synced:?}");
        }
    }
}
