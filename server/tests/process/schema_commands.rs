//! Tests `corelog schema`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::broker::{Broker, Folder};
use crate::cli::{Cli, Ran};
use crate::security::write_file;

const MONEY: &str = "syntax = \"proto3\"; message Money { int64 cents = 1; }";
const PAYMENT: &str = "syntax = \"proto3\"; import \"money.proto\"; message Payment { Money amount = 1; }";

/// A broker, and the command line for its registry.
struct Node {
    broker: Broker,
    folder: Folder,
    url: String,
    cli: Cli,
}

impl Node {
    fn start(test: &str) -> Node {
        let folder = Folder::new(test);
        let mut command = crate::broker::unsized_command(&folder);
        command.args(["--memory", "256MiB", "--journal", "16MiB", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        let broker = Broker::spawn(&folder, &mut command).expect("the broker starts");
        broker.await_log("metrics on ");
        let log = broker.log();
        let address = log.split_once("metrics on ").and_then(|(_, url)| url.split('/').nth(2));
        let url = format!("http://{}/registry", address.expect("the log has the HTTP address"));
        let cli = Cli::new(broker.address).with(&["--schema-registry-url", &url]);
        Node { broker, folder, url, cli }
    }

    /// Runs `schema WORDS` with a schema on standard input.
    fn send(&self, words: &str, schema: &str) -> Ran {
        self.cli.run_with_input(&format!("schema {words}"), schema.as_bytes())
    }

    /// Registers an Avro schema, and returns its id.
    #[track_caller]
    fn register(&self, subject: &str, schema: &str) -> i64 {
        let registered = self.send(&format!("register {subject} - --type avro --json"), schema).expect_status(0).json();
        registered["id"].as_i64().expect("the result has an id")
    }

    /// Registers two Protobuf schemas. The name of the one that refers to the other sorts first.
    fn register_payment(&self) {
        self.send("register z/money - --type protobuf", MONEY).expect_status(0);
        self.send("register payment - --type protobuf --reference money.proto=z/money", PAYMENT).expect_status(0);
    }

    /// Returns each version of each subject with its state, its content, and the schema of its id.
    fn content(&self) -> Vec<Value> {
        let mut content = Vec::new();
        for subject in self.cli.json("schema list --deleted").as_array().expect("a list") {
            let subject = subject["subject"].as_str().expect("a name");
            for row in self.cli.json(&format!("schema list {subject} --deleted")).as_array().expect("a list") {
                let version = self.cli.json(&format!("schema get {subject} --version {} --deleted", row["version"]));
                content.push(json!([row, version, self.cli.json(&format!("schema get --id {}", row["id"]))]));
            }
        }
        content
    }
}

/// Returns an Avro record with an `int` field for each letter. A lowercase letter's field has a default.
fn record(letters: &str) -> String {
    let field = |letter: char| match letter.is_lowercase() {
        true => json!({ "name": letter, "type": "int", "default": 0 }),
        false => json!({ "name": letter, "type": "int" }),
    };
    json!({ "type": "record", "name": "Order", "fields": Value::from_iter(letters.chars().map(field)) }).to_string()
}

#[test]
fn schemas_are_registered_checked_and_printed() {
    let node = Node::start("schema-register");
    let cli = &node.cli;
    assert!(cli.ok("schema list").contains("There are no subjects"));
    assert_eq!(cli.json("schema status")["state"], "empty");

    write_file(&node.folder, "order.avsc", &record("A"));
    let register = format!("schema register orders-value {}", node.folder.path("order.avsc").display());
    cli.ok(&format!("{register} --dry-run"));
    assert_eq!(cli.json("schema list"), json!([]));
    assert_eq!(cli.json(&register), json!({ "subject": "orders-value", "version": 1, "id": 1 }));
    assert!(cli.ok(&register).contains("version 1 of subject orders-value, with id 1"));
    cli.fails("schema register orders-value -", 2, "--type");

    let broken = node.send("check orders-value - --type avro", &record("AB")).expect_status(3);
    assert!(broken.stdout.contains("READER_FIELD_MISSING_DEFAULT_VALUE"), "{broken:?}");
    node.send("register orders-value - --type avro", &record("AB")).expect_status(1);
    let invalid = node.send("check orders-value - --type avro", "{").expect_status(3);
    assert!(invalid.stdout.starts_with("The schema is invalid."), "{invalid:?}");
    node.send("check orders-value - --type avro --version 1", &record("Ab")).expect_status(0);
    assert_eq!(node.register("orders-value", &record("Ab")), 2);

    let printed = |words: &str| cli.run(words).expect_status(0).json().to_string();
    assert_eq!(printed("schema get orders-value"), record("Ab"));
    assert_eq!(printed("schema get orders-value --version 1"), record("A"));
    assert_eq!(printed("schema get --id 1"), record("A"));
    cli.run("schema get --id 99").expect_status(1);

    node.register_payment();
    let reference = json!({ "name": "money.proto", "subject": "z/money", "version": 1 });
    assert_eq!(cli.json("schema get payment")["references"], json!([reference]));
    let row = json!({ "subject": "z/money", "version": 1, "id": 3, "type": "PROTOBUF", "is_deleted": false });
    assert_eq!(cli.json("schema list --prefix z/"), json!([row]));
    assert_eq!(cli.ok("schema list").lines().count(), 4);
    assert_eq!(cli.json("schema status")["subjects"], 3);
}

#[test]
fn a_subject_follows_the_global_settings_unless_it_has_its_own() {
    let node = Node::start("schema-config");
    let cli = &node.cli;
    let setting = |value: &str, source: &str| json!({ "value": value, "source": source });
    node.register("s", &record("A"));
    assert_eq!(cli.json("schema config --level full")["level"], setting("FULL", "global"));
    assert_eq!(cli.json("schema config s --level none --dry-run")["level"], setting("NONE", "subject"));
    assert_eq!(cli.json("schema config s")["level"], setting("FULL", "global"));

    let changed = cli.json("schema config s --level NONE --normalize true --mode readonly");
    assert_eq!([&changed["level"], &changed["mode"]], [&setting("NONE", "subject"), &setting("READONLY", "subject")]);
    assert_eq!(changed["normalize"]["value"], true);
    node.send("register s - --type avro", &record("B")).expect_status(1);
    assert_eq!(cli.json("schema config s --unset mode")["mode"], setting("READWRITE", "global"));
    node.register("s", &record("B"));
    assert_eq!(cli.json("schema config s --unset config")["level"], setting("FULL", "global"));
    cli.run("schema config s --mode import").expect_status(1);
    cli.ok("schema config s --mode import --force");
}

#[test]
fn a_deletion_asks_first_and_keeps_the_id_unless_it_is_permanent() {
    let node = Node::start("schema-delete");
    let cli = &node.cli;
    node.register("s", &record("a"));
    node.register("s", &record("ab"));
    cli.fails("schema delete s", 2, "Delete subject s with 2 versions?");
    assert!(cli.ok("schema delete s --permanent --dry-run").contains("Dry run"));

    assert_eq!(cli.json("schema delete s --version latest --yes")["versions"], json!([2]));
    assert_eq!(cli.json("schema get s")["version"], 1);
    cli.ok("schema get --id 2");
    cli.fails("schema delete s --version 2 --yes", 1, "--permanent");
    cli.ok("schema delete s --version 2 --permanent --yes");
    cli.ok("schema delete s --permanent --yes");
    assert_eq!(cli.json("schema list --deleted"), json!([]));
    cli.run("schema get --id 2").expect_status(1);
}

#[test]
fn the_topic_of_another_registry_is_read_only_until_it_is_taken_over() {
    let node = Node::start("schema-take-over");
    let cli = &node.cli;
    let kafka = Cli::new(node.broker.address);
    kafka.ok("topic create _schemas --partitions 1 --config cleanup.policy=compact");
    kafka.run_with_input("topic produce _schemas --key unknown", b"record\n").expect_status(0);
    assert_eq!(cli.json("schema status")["state"], "foreign");
    assert!(cli.ok("schema status").contains("corelog schema take-over"));
    node.send("register s - --type avro", &record("a")).expect_status(1);
    cli.fails("schema take-over", 1, "force");
    assert_eq!(cli.json("schema take-over --force")["state"], "owned");
    node.register("s", &record("a"));
}

#[test]
fn unusable_schemas_are_listed_before_a_move() {
    let node = Node::start("schema-unusable");
    let kafka = Cli::new(node.broker.address);
    kafka.ok("topic create _schemas --partitions 1 --config cleanup.policy=compact");
    for (id, text) in [(1, MONEY), (2, "edition = '2023';")] {
        let key = json!({ "keytype": "SCHEMA", "subject": "s", "version": id, "magic": 1 });
        let value = json!({ "id": id, "schemaType": "PROTOBUF", "schema": text }).to_string();
        kafka.run_with_input(&format!("topic produce _schemas --key {key}"), value.as_bytes()).expect_status(0);
    }
    let line = "Unusable schemas:\n  version 2 of subject s (id 2): <schema>: Protobuf editions are not supported";
    assert!(node.cli.ok("schema status").contains(line));
    let target = Node::start("schema-unusable-target");
    let planned = target.cli.run(&format!("schema import --from {} --dry-run", node.url)).expect_status(3);
    assert!(planned.stdout.contains(line), "{planned:?}");
    node.cli.fails("schema take-over", 1, line);
    let http = crate::schema_registry::registry_of(&node.broker.log());
    assert!(http.post("/registry/corelog/take-over", json!({})).expect(422).body.contains("with id 2."));
    assert_eq!(node.cli.json("schema status")["state"], "foreign");
    assert_eq!(node.cli.json("schema take-over --force")["unusable"][0]["id"], 2);
}

#[test]
#[ignore = "long"]
fn an_import_keeps_every_id_and_catches_up() {
    let source = Node::start("schema-import-source");
    let target = Node::start("schema-import-target");
    for letters in ["a", "ab", "abc", "abcd"] {
        source.register("orders", &record(letters));
    }
    source.register("shared", &record("abcd"));
    source.register("gone", &record("x"));
    source.register_payment();
    source.cli.ok("schema delete orders --version 1 --permanent --yes");
    source.cli.ok("schema delete orders --version 3 --yes");
    source.cli.ok("schema delete gone --yes");
    source.cli.ok("schema config orders --level FULL");
    source.cli.ok("schema config --level FORWARD");
    target.cli.ok("schema config shared --mode READONLY");
    // A killed import leaves this mode.
    target.cli.ok("schema config payment --mode IMPORT");

    let import = format!("schema import --from {}", source.url);
    assert_eq!(target.cli.json(&format!("{import} --dry-run"))["copied_versions"], 7);
    assert_eq!(target.content(), [] as [Value; 0]);
    let report = target.cli.run(&format!("{import} --json")).expect_status(0).json();
    assert_eq!(["copied_versions", "deleted_versions", "verified_ids"].map(|name| &report[name]), [7, 2, 6]);
    assert_eq!(target.content(), source.content());
    for scope in ["", "orders", "payment"].map(|subject| format!("schema config {subject}")) {
        assert_eq!(target.cli.json(&scope), source.cli.json(&scope));
    }
    assert_eq!(target.cli.json("schema config shared")["mode"]["value"], "READONLY");
    assert!(target.cli.ok(&import).contains("Copied 0 versions, soft-deleted 0 versions and set 0 configs"));

    let last_id = source.register("orders", &record("abcde"));
    source.cli.ok("schema delete payment --yes");
    source.cli.ok("schema delete z/money --yes");
    target.cli.ok(&import);
    assert_eq!(target.content(), source.content());
    assert!(target.register("new", &record("n")) > last_id);

    source.register("first", &record("a"));
    source.register("second", &record("s"));
    let before = target.content();
    let refused = target.cli.run(&import).expect_status(1);
    assert!(refused.stdout.contains("subject first (id 9): this id names another schema"), "{refused:?}");
    assert_eq!(target.content(), before);
}

/// Serves the result of `respond` for the path and the `offset` of each request. Returns the URL, and a channel with
/// the head of each request.
fn fake_registry(
    mut respond: impl FnMut(&str, usize) -> Option<Value> + Send + 'static,
) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let url = format!("http://{}", listener.local_addr().expect("the socket has an address"));
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
            let mut parts = head.split(' ').nth(1).unwrap_or_default().split(['?', '&']);
            let path = parts.next().unwrap_or_default();
            let response = respond(path, parts.find_map(|it| it.strip_prefix("offset=")?.parse().ok()).unwrap_or(0));
            let status = if response.is_some() { "200 OK" } else { "404 Not Found" };
            let body = response.map_or(r#"{"error_code":40401,"message":"absent"}"#.to_owned(), |it| it.to_string());
            sender.send(head).ok();
            write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                .ok();
        }
    });
    (url, receiver)
}

#[test]
fn an_import_asks_before_it_replaces_a_level() {
    let source = Node::start("schema-levels-source");
    let target = Node::start("schema-levels-target");
    let import = format!("schema import --from {}", source.url);
    source.register("orders", &record("a"));
    for scope in ["", "orders"] {
        source.cli.ok(&format!("schema config {scope} --level NONE"));
        // The default level counts too, once it has been set.
        target.cli.ok(&format!("schema config {scope} --level BACKWARD"));
        let refused = target.cli.run(&import).expect_status(2);
        assert!(refused.stdout.contains("BACKWARD -> NONE") && refused.stderr.contains("--yes"), "{refused:?}");
        assert!(target.cli.ok(&format!("schema config {scope}")).contains("BACKWARD"));
        target.cli.ok(&format!("{import} --yes"));
        assert!(target.cli.ok(&format!("schema config {scope}")).contains("NONE"));
    }
}

#[test]
fn an_import_reports_what_it_cannot_copy_and_only_reads_the_source() {
    let versions = [
        (
            "cycle",
            json!({ "id": 5, "schema": "\"int\"", "references": [{ "name": "c", "subject": "cycle", "version": 1 }] }),
        ),
        ("encrypted", json!({ "id": 6, "schema": "\"int\"", "ruleSet": { "domainRules": [{ "name": "encrypt" }] } })),
        ("formatted", json!({ "id": 700, "schema": "{ \"items\" : \"int\",\n \"type\" : \"array\" }" })),
        ("invalid", json!({ "id": 8, "schema": "\"int\"", "schemaType": "XML" })),
    ];
    let subjects = versions.iter().map(|(subject, _)| *subject).chain([":.staging:orders"]);
    let mut responses = BTreeMap::from([("/subjects".to_owned(), Value::from_iter(subjects))]);
    for (subject, version) in versions {
        responses.insert(format!("/subjects/{subject}/versions"), json!([1]));
        responses.insert(format!("/subjects/{subject}/versions/1"), version);
    }
    let (url, requests) = fake_registry(move |path, _| responses.get(path).cloned());
    let target = Node::start("schema-import-problems");
    write_file(&target.folder, "client.properties", "basic.auth.user.info=target:secret\n");
    write_file(&target.folder, "password", "other\n");
    let folder = target.folder.path("");
    let login = format!("--from-user source --from-password-file {}", folder.join("password").display());

    let report = target.cli.run(&format!("schema import --from {url} {login} --json")).expect_status(3).json();
    for expected in ["subject cycle", "rule set", "context .staging", "subject invalid"] {
        assert!(report["problems"].to_string().contains(expected), "{expected}: {report}");
    }
    assert_eq!([&report["copied_versions"], &report["verified_ids"]], [1, 1]);
    assert_eq!(target.cli.json("schema get formatted")["id"], 700);
    assert_eq!(target.cli.json("schema config invalid")["mode"]["source"], "global");
    assert!(requests.try_iter().all(|head| head.starts_with("GET ") && head.contains("Basic c291cmNlOm90aGVy")));

    let config = folder.join("client.properties");
    target.cli.run(&format!("schema import --from {url} --dry-run --command-config {}", config.display()));
    let heads = Vec::from_iter(requests.try_iter());
    assert!(!heads.is_empty() && heads.iter().all(|head| !head.to_lowercase().contains("authorization")), "{heads:?}");
}

#[test]
fn an_import_reads_every_page_of_every_list() {
    let page = |items: &[Value], offset| Some(Value::from_iter(items.iter().skip(offset).take(2).cloned()));
    let mut subjects = Vec::from(["0-deleted", "a", "b", "c", "d"].map(Value::from));
    let (url, _) = fake_registry(move |path, offset| match Vec::from_iter(path.split('/').skip(1))[..] {
        ["subjects"] => {
            let response = page(&subjects, offset);
            // A permanent deletion after the first page moves every later subject forward.
            subjects.retain(|subject| subject != "0-deleted");
            response
        }
        ["contexts"] => page(&[".", ".a", ".b"].map(Value::from), offset),
        ["subjects", _, "versions"] => page(&[1, 2, 3].map(Value::from), offset),
        ["subjects", subject, "versions", version] => {
            let id = 10 * u32::from(subject.as_bytes()[0]) + version.parse::<u32>().ok()?;
            Some(json!({ "id": id, "schema": json!({ "type": "fixed", "name": "f", "size": id }).to_string() }))
        }
        _ => None,
    });
    let target = Node::start("schema-import-pages");
    let report = target.cli.run(&format!("schema import --from {url} --json")).expect_status(3).json();
    assert_eq!([&report["subjects"], &report["copied_versions"], &report["deleted_versions"]], [4, 12, 0], "{report}");
    assert_eq!(report["problems"], json!([".a", ".b"].map(|it| format!("context {it}: Corelog has no contexts"))));
    assert_eq!(target.cli.json("schema get d")["id"], 1_003);

    let (endless, _) = fake_registry(|_, offset| Some((offset..offset + 100_000).map(|it| it.to_string()).collect()));
    target.cli.fails(&format!("schema import --from {endless}"), 1, "/subjects is too long");
}
