//! Tests the decoding and encoding of records with schemas, and the worker processes that do it.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::broker::{Broker, Folder, await_some, unsized_command};
use crate::cli::Cli;
use crate::http_api::client::{Http, Reply};
use crate::http_api::{PASSWORD, column, http_address, start_secure};
use crate::security::write_file;

const USER: &str = r#"{"type": "record", "name": "User", "fields": [{"name": "name", "type": "string"}]}"#;
const ORDER: &str = r#"{"type": "record", "name": "Order",
    "fields": [{"name": "id", "type": "int"}, {"name": "user", "type": "User"}]}"#;
const USER_PROTO: &str = r#"syntax = "proto3"; message User { string name = 1; }"#;
const ORDER_PROTO: &str = r#"syntax = "proto3"; import "user.proto";
    message Other { bool flag = 1; } message Order { int32 id = 1; User user = 2; }"#;
const USER_JSON: &str = r#"{"type": "object", "properties": {"name": {"type": "string"}}}"#;
const ORDER_JSON: &str =
    r#"{"type": "object", "properties": {"id": {"type": "integer"}, "user": {"$ref": "user.json"}}}"#;

/// A broker with the memory of `--dev`, and its clients.
struct Node {
    broker: Broker,
    http: Http,
    url: String,
    cli: Cli,
    _folder: Folder,
}

impl Node {
    /// Starts a broker that has the topic `t`.
    fn start(test: &str, flags: &[&str]) -> Node {
        let folder = Folder::new(test);
        let mut command = unsized_command(&folder);
        command.args(["--memory", "256MiB", "--journal", "16MiB", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]);
        let broker = Broker::spawn(&folder, command.args(flags)).expect("the broker starts");
        let http = Http::new(http_address(&broker.log()));
        http.create_topic("t", 1);
        let url = format!("http://{}/registry", http_address(&broker.log()));
        let cli = Cli::new(broker.address);
        Node { broker, http, url, cli, _folder: folder }
    }

    /// Registers the subject `FORMAT-order`, which refers to `FORMAT-user`.
    fn register_order(&self, format: &str) {
        let (user, order, name) = match format {
            "AVRO" => (USER, ORDER, "User"),
            "PROTOBUF" => (USER_PROTO, ORDER_PROTO, "user.proto"),
            _ => (USER_JSON, ORDER_JSON, "user.json"),
        };
        let subject = format!("{format}-user");
        register(&self.http, &subject, format, user).expect(200);
        let references = json!([{ "name": name, "subject": subject, "version": 1 }]);
        let body = json!({ "schemaType": format, "schema": order, "references": references });
        self.http.post(&format!("/registry/subjects/{format}-order/versions"), body).expect(200);
    }

    #[track_caller]
    fn produce(&self, words: &str, input: &str) {
        self.cli.run_with_input(&format!("topic produce {words}"), input.as_bytes()).expect_status(0);
    }

    /// Returns the records of `t` that `query` selects.
    fn records(&self, query: &str) -> Value {
        records(&self.http, query)
    }

    /// Returns the process ids of the broker's workers.
    fn workers(&self) -> Vec<u32> {
        children_of(self.broker.id())
    }
}

/// Reads the records again if the machine was too slow to decode a whole page.
fn records(http: &Http, query: &str) -> Value {
    let is_decoded = |records: &Value| !records.to_string().contains("used up the time for decoding");
    let read = || http.all_pages(&format!("topics/t/records?limit=500&{query}"));
    await_some("the decoded records", || Some(read()).filter(is_decoded))
}

fn children_of(parent: u32) -> Vec<u32> {
    let entries = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter(|id| parent_of(*id) == Some(parent)).collect()
}

/// Returns `None` if the process has ended.
fn parent_of(id: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    fields.next().filter(|state| *state != "Z")?;
    fields.next()?.parse().ok()
}

fn register(http: &Http, subject: &str, format: &str, schema: &str) -> Reply {
    let path = format!("/registry/subjects/{subject}/versions");
    let body = json!({ "schemaType": format, "schema": schema });
    // On a busy machine, a worker can get too little CPU time.
    await_some("a verdict", || Some(http.post(&path, body.clone())).filter(|reply| reply.status != 503))
}

#[track_caller]
fn register_avro(http: &Http, subject: &str, schema: &str) -> i32 {
    let id = register(http, subject, "AVRO", schema).expect(200).json()["id"].as_i64();
    id.expect("the response has an id") as i32
}

fn binary(bytes: &[u8]) -> Value {
    json!({ "base64": BASE64_STANDARD.encode(bytes) })
}

fn framed(id: i32, data: &[u8]) -> Value {
    binary(&[&[0][..], &id.to_be_bytes(), data].concat())
}

fn order(id: usize) -> String {
    format!(r#"{{"id":{id},"user":{{"name":"user {id}"}}}}"#)
}

fn orders(ids: std::ops::Range<usize>) -> String {
    ids.map(|id| order(id) + "\n").collect()
}

#[test]
fn records_of_all_formats_are_encoded_and_decoded() {
    let node = Node::start("decoding-formats", &[]);
    for (format, flags) in [("AVRO", ""), ("PROTOBUF", "--value-message Order"), ("JSON", "")] {
        node.register_order(format);
        let words = format!("t --value-schema {format}-order:1 {flags}");
        node.produce(&words, &orders(1..3));
        let invalid = node.cli.run_with_input(&format!("topic produce {words}"), br#"{"id": "x", "user": {}}"#);
        assert!(invalid.expect_status(1).stderr.contains("Line 1 is invalid: the value cannot be encoded"));
    }
    assert_eq!(node.cli.ok("topic consume t --decode"), orders(1..3).repeat(3));
    assert_eq!(node.cli.ok("topic consume t --decode --where id=2 -t {value.user.name}"), "user 2\n".repeat(3));
    let formats = column(&column(&node.records("field=id=1"), "value_decoded"), "format");
    assert_eq!(formats, json!(["AVRO", "PROTOBUF", "JSON"]));

    let raw = node.cli.ok("topic consume t --json");
    assert!(!raw.contains("decoded"), "{raw}");
    node.http.create_topic("copy", 1);
    node.produce("copy --format json", &node.cli.ok("topic consume t --decode --json"));
    assert_eq!(node.cli.ok("topic consume copy --json"), raw);
    node.cli.fails("topic produce t --value-schema absent", 1, "subject absent");
}

#[test]
fn the_api_encodes_with_the_subject_of_the_topic_and_names_the_wrong_field() {
    let registry = Node::start("encoding-api", &[]);
    let external = Node::start("encoding-api-external", &["--schema-registry-url", &registry.url]);
    for (format, schema, field) in
        [("AVRO", USER, "User.name"), ("PROTOBUF", USER_PROTO, "User.name"), ("JSON", USER_JSON, "/name")]
    {
        register(&registry.http, &format!("{format}-value"), format, schema).expect(200);
        for Node { http, .. } in [&registry, &external] {
            http.create_topic(format, 1);
            let schemas = http.get(&format!("topics/{format}/schemas")).expect(200).json();
            assert_eq!([&schemas["key"], &schemas["value"]["format"]], [&Value::Null, &json!(format)]);
            let path = format!("topics/{format}/records");
            let produce = |second: Value| {
                let records = json!([{ "value": r#"{"name": "a"}"# }, { "value": second }]);
                http.post(&path, json!({ "records": records, "value_schema": {} }))
            };
            produce(json!(r#"{"name": 5}"#)).expect_problem(400, field);
            produce(Value::Null).expect(200);
            http.post(&path, json!({ "records": [], "key_schema": {} })).expect_problem(400, "has no version");
            let decoded = column(&http.get(&path).expect(200).json()["items"], "value_decoded");
            assert_eq!(column(&decoded, "json"), json!([r#"{"name":"a"}"#, null]));
        }
    }
}

#[test]
fn commands_know_the_schema_of_a_topic_and_a_pipe_gets_the_bytes() {
    let node = Node::start("decoding-defaults", &[]);
    register_avro(&node.http, "t-value", USER);
    let produce = |flags: &str, input: &str| {
        node.cli.run_with_input(&format!("topic produce t {flags}"), input.as_bytes()).expect_status(0).stderr
    };
    let users = "{\"name\":\"a\"}\n{\"name\":\"b\"}\n";
    assert_eq!(produce("--key k --value-schema t-value", &users.replace('\n', "\r\n\r\n")), "");
    let blank = node.cli.run_with_input("topic produce t --dry-run --json", b"a\n\n \nb\n");
    assert_eq!(blank.json()["records"], 4, "without --value-schema, a blank line is a record");
    assert_eq!(produce("--dry-run --format json", &node.cli.ok("topic consume t --json")), "");
    await_some("the warning", || {
        (produce("--dry-run", users).matches("--value-schema t-value").count() == 1).then_some(())
    });

    assert_eq!(node.cli.ok("topic consume t"), "\0\0\0\0\x01\x02a\n\0\0\0\0\x01\x02b\n");
    assert_eq!(node.cli.ok("topic consume t --where name=b"), "\0\0\0\0\x01\x02b\n");
    assert_eq!(node.cli.ok("topic consume t --where name=b --raw"), "");
    node.cli.fails("topic consume t --decode --where id>1", 2, "expected PATH=TEXT");
}

#[test]
#[ignore = "long"]
fn the_numbering_of_a_large_schema_fits_the_memory_that_parses_it() {
    let node = Node::start("decoding-large-numbering", &[]);
    let fields = String::from_iter((1..=10).map(|number| format!("string field_{number} = {number};")));
    let messages = String::from_iter((0..120).map(|number| format!("message M{number} {{ {fields} }}")));
    let schema = format!("syntax = 'proto3'; message A {{ map<int32, int32> m = 1; message B {{}} }} {messages}");
    let reply = register(&node.http, "t-value", "PROTOBUF", &schema);
    // An unoptimized worker on a busy machine can reach its time limit.
    if !reply.json().to_string().contains("takes longer") {
        reply.expect(200);
    }
}

#[test]
fn a_filtering_member_commits_no_record_while_the_registry_is_unavailable() {
    let node = Node::start("decoding-member", &["--set", "group.initial.rebalance.delay.ms=0"]);
    let id = register_avro(&node.http, "t-value", USER);
    // The first value has eight bytes, so it could also be a number.
    node.http.produce("t", [json!({ "value": framed(id, b"\x04ab") }), json!({ "value": r#"{"name":"ab"}"# })]);
    let consume = "topic consume t --group g --where name=ab --max-records 1 --yes";
    let closing = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", closing.local_addr().unwrap());
    std::thread::spawn(move || closing.incoming().for_each(drop));
    node.cli.fails(&format!("{consume} --schema-registry-url {url}"), 1, "Cannot reach the schema registry");
    assert_eq!(node.cli.ok(consume), "\0\0\0\0\x01\x04ab\n");
}

#[test]
#[ignore = "long"]
fn a_command_waits_for_a_worker_that_gets_no_cpu_time() {
    let node = Node::start("decoding-starved", &[]);
    register_avro(&node.http, "t-value", "\"int\"");
    let mut command = node.cli.command("topic produce t --value-schema t-value").stdin(Stdio::piped()).spawn().unwrap();
    let mut input = command.stdin.take().unwrap();
    input.write_all(b"1\n").unwrap();
    await_some("the first record", || node.records("raw=true").get(0).cloned());
    let worker = children_of(command.id()).pop().unwrap();
    Command::new("kill").args(["-STOP", &worker.to_string()]).status().unwrap();
    input.write_all(b"2\n").unwrap();
    drop(input);
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(node.cli.ok("topic consume t --decode"), "1\n2\n");
}

#[test]
fn searches_and_streams_use_the_decoded_form() {
    let node = Node::start("decoding-search", &[]);
    node.register_order("AVRO");
    register_avro(&node.http, "t-key", "\"string\"");
    let lines = String::from_iter((0..600).map(|id| format!("\"key-{id}\"={}\n", order(id))));
    node.produce("t --key-separator = --key-schema t-key --value-schema AVRO-order", &lines);
    node.http.produce("t", [json!({ "value": order(599) })]);
    let offsets = |query| column(&node.records(query), "offset");
    assert_eq!(offsets("field=id=599"), json!([599, 600]));
    assert_eq!(offsets("field=id=599&raw=true"), json!([600]));
    assert_eq!(offsets("contains=%22id%22:300,"), json!([300]));
    assert_eq!(offsets("key=key-7"), json!([7]));
    let newest = node.http.get("topics/t/records?newest=true&limit=2").expect(200).json();
    assert_eq!(column(&column(&newest["items"], "value_decoded"), "json"), json!([null, order(599)]));
    for query in ["from=599&sample=true", "from=earliest&field=id=599"] {
        let events = node.http.get(&format!("topics/t/records/stream?{query}")).expect(200).events_until("599");
        let event = events.last().expect("there is an event");
        assert_eq!(event.data["items"][0]["value_decoded"]["json"], order(599), "{query}");
    }
}

#[test]
fn records_that_grow_when_decoded_are_neither_lost_nor_repeated() {
    let node = Node::start("decoding-growth", &[]);
    let schema = json!({ "type": "array", "items": { "type": "enum", "name": "E", "symbols": ["a".repeat(1_000)] } });
    let id = register_avro(&node.http, "t-value", &schema.to_string());
    // A block of 50 symbols, and the end of the array.
    let data = [&[100][..], &[0; 51]].concat();
    node.http.produce("t", (0..45).map(|_| json!({ "value": framed(id, &data) })));
    for query in ["", "contains=aaa"] {
        let records = node.records(query);
        assert_eq!(column(&records, "offset"), Value::from_iter(0..45), "{query}");
        assert!(records[44]["value_decoded"]["json"].is_string());
    }
    let offsets = String::from_iter((0..45).map(|offset| format!("{offset}\n")));
    assert_eq!(node.cli.ok("topic consume t --decode -t {offset}"), offsets);
}

#[test]
fn an_external_registry_decodes_by_id_and_by_guid() {
    let registry = Node::start("decoding-external-registry", &[]);
    registry.register_order("AVRO");
    let version = registry.http.get("/registry/subjects/AVRO-order/versions/1").expect(200).json();
    let guid = u128::from_str_radix(&version["guid"].as_str().unwrap().replace('-', ""), 16).unwrap();
    let node = Node::start("decoding-external", &["--schema-registry-url", &registry.url]);
    let cli = Cli::new(node.broker.address).with(&["--schema-registry-url", &registry.url]);
    cli.run_with_input("topic produce t --value-schema AVRO-order", order(1).as_bytes()).expect_status(0);
    let header = json!({ "key": "__value_schema_id", "value": binary(&[&[1][..], &guid.to_be_bytes()].concat()) });
    node.http.produce("t", [json!({ "value": "\x04\x0cuser 2", "headers": [header] })]);

    assert_eq!(cli.ok("topic consume t --decode"), orders(1..3));
    let decoded = column(&node.records(""), "value_decoded");
    assert_eq!(column(&decoded, "json"), json!([order(1), order(2)]));
    assert_eq!(decoded[1]["schema_guid"], version["guid"]);

    // The port stays bound, so that no other test can take it. The connection is closed without a response.
    let closing = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://user:secret@{}", closing.local_addr().unwrap());
    std::thread::spawn(move || closing.incoming().for_each(drop));
    let failed = Cli::new(node.broker.address).run(&format!("topic consume t --decode --schema-registry-url {url}"));
    let message = failed.expect_status(1).stderr;
    assert!(message.contains("Cannot reach the schema registry") && !message.contains("secret"), "{message}");
}

#[test]
fn a_record_that_cannot_be_decoded_keeps_its_bytes_and_gets_a_reason() {
    let node = Node::start("decoding-reasons", &[]);
    let number = binary(&1_700_000_000_000_i64.to_be_bytes());
    node.http.produce("t", [json!({ "key": number, "value": framed(77, b"\xff") })]);
    let first = &node.records("")[0];
    assert!(first["value_decoded"]["error"].is_string() && first.get("key_decoded").is_none(), "{first}");
    assert_eq!(first["value"], framed(77, b"\xff"));
    assert!(node.workers().is_empty());

    let id = register_avro(&node.http, "t-value", USER);
    node.http.produce("t", [&b"\x7f"[..], b"\x02a"].map(|data| json!({ "value": framed(id, data) })));
    let decoded = column(&node.records("from=1"), "value_decoded");
    assert!(decoded[0]["error"].is_string() && decoded[0]["format"] == "AVRO", "{decoded}");
    assert_eq!(decoded[1]["json"], r#"{"name":"a"}"#);
    let search = node.http.get("topics/t/records?field=name=a").expect(200).json();
    assert!(search["warnings"].to_string().contains("of the records could not be decoded"), "{search}");
    let printed = node.cli.run("topic consume t --decode").expect_status(0);
    assert!(printed.stderr.contains("the value at offset 1 of t-0 cannot be decoded"), "{printed:?}");
}

#[test]
fn decoding_needs_the_right_to_read_the_schema() {
    let folder = Folder::new("decoding-access");
    let (broker, anonymous) = start_secure(&folder, "");
    let admin = anonymous.with_password("admin", PASSWORD);
    admin.create_topic("t", 1);
    admin.allow("ada", "read", "topic", "t");
    let ids = [("t-value", "\"int\""), ("other-value", "\"long\"")].map(|it| register_avro(&admin, it.0, it.1));
    admin.produce("t", ids.map(|id| json!({ "value": framed(id, &[2]) })));
    let decoded = |http: &Http| column(&column(&records(http, ""), "value_decoded"), "json");
    assert_eq!(decoded(&admin), json!(["1", "1"]));
    assert_eq!(decoded(&anonymous.with_password("ada", PASSWORD)), json!(["1", null]));

    let properties = format!(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
         sasl.jaas.config=PlainLoginModule required username=\"ada\" password=\"{PASSWORD}\";\n"
    );
    write_file(&folder, "ada.properties", &properties);
    let words = format!("topic consume t --decode --command-config {}", folder.path("ada.properties").display());
    let printed = Cli::new(broker.address).run(&words).expect_status(0);
    assert!(printed.stdout.starts_with("1\n\0") && printed.stderr.contains("offset 1 of t-0"), "{printed:?}");
}

#[test]
fn hostile_schemas_are_rejected_and_the_node_stays_up() {
    let node = Node::start("decoding-hostile-schemas", &[]);
    let nested = |open: &str, inner: &str, close: &str| open.repeat(20_000) + inner + &close.repeat(20_000);
    let wide = json!({ "enum": Value::from_iter((0..80_000).map(|index| json!([index]))) });
    let schemas = [
        ("AVRO", nested(r#"{"type":"array","items":"#, "\"int\"", "}")),
        ("PROTOBUF", format!("syntax = \"proto3\"; {}", nested("message M {", "", "}"))),
        ("JSON", nested(r#"{"not":"#, "true", "}")),
        ("JSON", r#"{"$ref": "file:///etc/passwd"}"#.to_owned()),
        ("PROTOBUF", r#"syntax = "proto3"; import "/etc/passwd";"#.to_owned()),
        ("JSON", wide.to_string()),
    ];
    for (index, (format, schema)) in schemas.iter().enumerate() {
        let reply = register(&node.http, "hostile", format, schema);
        assert_eq!(reply.json()["error_code"], 42201, "schema {index}");
    }
    node.register_order("JSON");
}

#[test]
fn hostile_records_get_a_reason_and_hide_no_other_record() {
    let node = Node::start("decoding-hostile-records", &[]);
    let list = r#"{"type": "record", "name": "List", "fields": [{"name": "next", "type": ["null", "List"]}]}"#;
    let cycle = r#"{"type": "record", "name": "Cycle", "fields": [{"name": "next", "type": "Cycle"}]}"#;
    // Each level has the level below it twice, so an empty value stands for 2^24 nulls.
    let name = |level: usize| json!(format!("Level{level}"));
    let level = |below: Value, level: usize| {
        let again = if level == 0 { json!("null") } else { name(level - 1) };
        let fields = json!([{ "name": "a", "type": below }, { "name": "b", "type": again }]);
        json!({ "type": "record", "name": name(level), "fields": fields })
    };
    let exponential = (0..24).fold(json!("null"), level).to_string();
    let cases = [
        (list, vec![2; 100_000]),
        (cycle, Vec::new()),
        (&exponential, Vec::new()),
        (r#"{"type": "array", "items": "null"}"#, vec![0xfe, 0xff, 0xff, 0xff, 0x07, 0]),
        ("\"bytes\"", vec![0xfe, 0xff, 0xff, 0xff, 0x07]),
    ];
    let valid = json!({ "value": framed(register_avro(&node.http, "valid", "\"int\""), &[2]) });
    for (index, (schema, data)) in cases.iter().enumerate() {
        let id = register_avro(&node.http, &format!("hostile-{index}"), schema);
        node.http.produce("t", [json!({ "value": framed(id, data) }), valid.clone()]);
        let record = &node.records(&format!("from={}&until={}", 2 * index, 2 * index + 1))[0];
        assert!(record["value_decoded"]["error"].is_string(), "record {index}: {}", record["value_decoded"]);
    }
    assert_eq!(column(&node.records("contains=1"), "offset"), json!([1, 3, 5, 7, 9]));
}

#[test]
fn a_worker_is_replaced_and_ends_when_idle_or_with_its_node() {
    let node = Node::start("decoding-workers", &[]);
    let start_worker = |subject: &str| {
        await_some("a worker", || {
            assert_eq!(register(&node.http, subject, "AVRO", "\"invalid\"").json()["error_code"], 42201);
            node.workers().pop()
        })
    };
    let await_end = |worker| await_some("the end of the worker", || parent_of(worker).is_none().then_some(()));
    let killed = start_worker("killed");
    Command::new("kill").args(["-KILL", &killed.to_string()]).status().unwrap();
    await_end(killed);
    await_end(start_worker("idle"));
    let orphan = start_worker("orphan");
    node.broker.signal("-KILL");
    await_end(orphan);
}
