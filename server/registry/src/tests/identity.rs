//! Tests of schema identity and strictness (G19, G22, G23), with the real parsers.

use base64::prelude::{BASE64_STANDARD, Engine};
use engine_runtime::version::Version;
use proptest::prelude::*;
use prost_reflect::prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use schemas::Schema;
use schemas::job::{self, Executor, Job, Task};
use schemas::protobuf::ProtobufSchema;

use super::*;

/// Does the jobs of a worker in this process. It never has spare time.
struct RealParsers;

fn run(format: Format, source: &Source, task: Task<'_>) -> Result<Vec<u8>, ParseError> {
    let mut input = Vec::new();
    let mut output = Vec::new();
    Job { format, source, task }.write(&mut input).expect("a vector accepts the job");
    Executor::default().serve(&mut &input[..], &mut output, &|_| true).expect("the job is complete");
    let reply = job::read_reply(&mut &output[..], &mut |_| Ok(())).ok().flatten().expect("a reply");
    reply.map_err(|error| ParseError::Invalid(error.0))
}

impl Parsers for RealParsers {
    fn analyze(&self, format: Format, source: &Source) -> Result<Analysis, ParseError> {
        Ok(job::parse_analysis(&run(format, source, Task::Analyze)?).expect("an analysis"))
    }

    fn compare(&self, format: Format, reader: &Source, writer: &Source) -> Result<Vec<Incompatibility>, ParseError> {
        Ok(job::parse_incompatibilities(&run(format, reader, Task::Compare(writer))?).expect("a list"))
    }

    fn serialize(&self, format: Format, source: &Source) -> Result<String, ParseError> {
        Ok(String::from_utf8(run(format, source, Task::Serialize)?).expect("a text"))
    }

    fn reserve(&self, _: usize) -> Result<(), ParseError> {
        Ok(())
    }

    fn has_spare_time(&self) -> bool {
        false
    }
}

struct Registry {
    node: Node,
    warnings: RefCell<Vec<(String, i32)>>,
}

impl Registry {
    fn new() -> Registry {
        Registry { node: Node::new(), warnings: RefCell::default() }
    }

    fn send(&self, request: &str, body: Value) -> Result<Value, u32> {
        let session = Session::new(&self.node, &RealParsers, "", 1 << 30);
        let reply = self.node.send_in(&session, request, body);
        self.warnings.borrow_mut().extend(session.take_ambiguous_match());
        reply
    }

    /// Registers or looks up a schema, and returns its id.
    fn post(&self, path: &str, body: Value) -> Result<i64, u32> {
        self.send(&format!("POST /subjects/{path}"), body).map(|it| it["id"].as_i64().expect("an id"))
    }

    fn text(&self, id: i64, format: &str) -> String {
        let found = self.send(&format!("GET /schemas/ids/{id}?format={format}"), Value::Null).expect("a known id");
        found["schema"].as_str().expect("a text").to_owned()
    }

    /// Writes the first version of a subject, as another registry does.
    fn store(&self, subject: &str, id: i32, mut body: Value) {
        body["id"] = id.into();
        self.node.write(str::from_utf8(&Key::Version(subject.into(), 1).to_bytes()).expect("JSON"), Some(body));
    }

    /// Writes `file` as the schema 1 of `subject` without the mark of its numbering, as level 1 has stored it.
    fn store_unmarked(&self, subject: &str, file: &[Part], with_entry_blocks: bool) {
        self.store(subject, 1, protobuf(&format!("syntax = 'proto3'; {}", print(file, "M", with_entry_blocks))));
    }

    fn submit(&self, path: &str, client: Client, file: &[Part]) -> Result<i64, u32> {
        let text = format!("syntax = 'proto3'; {}", print(file, "M", matches!(client, Client::Java { .. })));
        let (text, normalizes) = match client {
            Client::File { normalizes } | Client::Java { normalizes } => (text, normalizes),
            Client::Python { normalizes } => (parse(text).serialized(), normalizes),
        };
        self.post(&format!("{path}?normalize={normalizes}"), protobuf(&text))
    }
}

fn protobuf(text: &str) -> Value {
    json!({ "schemaType": "PROTOBUF", "schema": text })
}

fn parse(text: String) -> ProtobufSchema {
    ProtobufSchema::parse(&Source { text, references: Vec::new() }).expect("a valid schema")
}

fn avro(name: &str, fields: Value) -> Value {
    json!({ "schema": json!({ "type": "record", "name": name, "fields": fields }).to_string() })
}

/// A declaration in a Protobuf message.
#[derive(Clone, Debug)]
enum Part {
    Map,
    Message(Vec<Part>),
}

/// The sender of a Protobuf schema.
#[derive(Clone, Copy, Debug)]
enum Client {
    /// Sends the file as its author wrote it.
    File { normalizes: bool },
    /// Sends a text with a block for each map entry. It counts the entries unless it normalizes.
    Java { normalizes: bool },
    /// Sends the descriptor, and counts the entries.
    Python { normalizes: bool },
}

const CLIENTS: [Client; 6] = [
    Client::File { normalizes: false },
    Client::Java { normalizes: false },
    Client::Python { normalizes: false },
    Client::Java { normalizes: true },
    Client::Python { normalizes: true },
    Client::File { normalizes: true },
];

/// Each message has its path as its name, such as `M02`, and a field that repeats the name. The numbers of the maps
/// descend, so that normalizing reorders them.
fn print(parts: &[Part], parent: &str, with_entry_blocks: bool) -> String {
    let declare = |(at, part): (usize, &Part)| match part {
        Part::Map if with_entry_blocks => format!(
            "repeated Tags{at}Entry tags{at} = {};
             message Tags{at}Entry {{ option map_entry = true; string key = 1; string value = 2; }} ",
            20 - at
        ),
        Part::Map => format!("map<string, string> tags{at} = {}; ", 20 - at),
        Part::Message(parts) => {
            let name = format!("{parent}{at}");
            format!("message {name} {{ int32 in{name} = 1; {}}} ", print(parts, &name, with_entry_blocks))
        }
    };
    parts.iter().enumerate().map(declare).collect()
}

/// Returns the name and the indexes of each message, as a writer counts them.
fn written_indexes(parts: &[Part], parent: &str, outer: &[u8], counts_entries: bool) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    let counted = parts.iter().enumerate().filter(|(_, part)| counts_entries || !matches!(part, Part::Map));
    for (index, (at, part)) in (0..).zip(counted) {
        let Part::Message(parts) = part else { continue };
        let name = format!("{parent}{at}");
        let indexes = [outer, &[index]].concat();
        all.extend(written_indexes(parts, &name, &indexes, counts_entries));
        all.push((name, indexes));
    }
    all
}

/// Java's reader counts the `message` blocks of the text.
fn read_by_java<'t>(text: &'t str, indexes: &[u8]) -> Option<&'t str> {
    let mut position = vec![0];
    for words in Vec::from_iter(text.split_whitespace()).windows(3) {
        match *words {
            ["message", name, "{"] if position == indexes => return Some(name),
            ["message", _, "{"] => position.push(0),
            ["}", ..] => {
                position.pop();
                *position.last_mut()? += 1;
            }
            _ => {}
        }
    }
    None
}

/// Python's reader counts the types of the descriptor.
fn read_by_python<'f>(file: &'f FileDescriptorProto, indexes: &[u8]) -> Option<&'f str> {
    let outermost = file.message_type.get(usize::from(indexes[0]))?;
    Some(indexes[1..].iter().try_fold(outermost, |it, index| it.nested_type.get(usize::from(*index)))?.name())
}

/// Registers `file` as `client` does, and checks that every reader gets each type that the client writes.
fn assert_read_as_written(registry: &Registry, client: Client, file: &[Part]) -> i64 {
    let id = registry.submit("s/versions", client, file).expect("all forms are compatible");
    assert_eq!(registry.submit("s", client, file), Ok(id));
    let text = registry.text(id, "");
    let serialized = BASE64_STANDARD.decode(registry.text(id, "serialized")).expect("base64");
    let descriptor = FileDescriptorProto::decode(&serialized[..]).expect("a descriptor");
    let schema = parse(text.clone());
    let counts_entries = matches!(client, Client::Python { .. } | Client::Java { normalizes: false });
    for (name, indexes) in written_indexes(file, "M", &[], counts_entries) {
        assert_eq!(read_by_java(&text, &indexes), Some(&name[..]), "{client:?}\n{text}");
        assert_eq!(read_by_python(&descriptor, &indexes), Some(&name[..]), "{client:?}\n{text}");
        let numbers = if indexes == [0] { indexes } else { [vec![indexes.len() as u8], indexes].concat() };
        let record = Vec::from_iter(numbers.iter().map(|it| it * 2).chain([0x08, 7]));
        let json = schema.decode(&record).expect("a valid record");
        assert!(json.contains(&format!("\"in{name}\":7")), "{client:?} wrote {name}, which is read as {json}");
        let full_name = Vec::from_iter((2..=name.len()).map(|end| &name[..end])).join(".");
        assert_eq!(schema.encode(&json, Some(&full_name)), Ok(record));
    }
    id
}

fn files() -> impl Strategy<Value = Vec<Part>> {
    let leaf = prop_oneof![Just(Part::Map), Just(Part::Message(Vec::new()))];
    let part = leaf.prop_recursive(2, 8, 3, |inner| prop::collection::vec(inner, 1..4).prop_map(Part::Message));
    prop::collection::vec(prop::collection::vec(part, 1..5).prop_map(Part::Message), 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long"]
    fn every_message_is_read_as_the_type_that_was_written(
        file in files(),
        clients in Just(CLIENTS.to_vec()).prop_shuffle(),
        normalize in any::<bool>(),
    ) {
        let registry = Registry::new();
        let config = json!({ "compatibility": "FULL_TRANSITIVE", "normalize": normalize });
        registry.send("PUT /config", config).expect("a valid config");
        for client in clients {
            assert_read_as_written(&registry, client, &file);
        }
    }
}

/// A message with a map, and then `count` nested messages.
fn order(count: usize) -> [Part; 1] {
    [Part::Message([vec![Part::Map], vec![Part::Message(Vec::new()); count]].concat())]
}

#[test]
fn spellings_have_different_ids_only_if_their_indexes_differ() {
    let ids = |file: &[Part]| {
        let registry = Registry::new();
        CLIENTS.map(|client| assert_read_as_written(&registry, client, file))
    };
    assert_eq!(ids(&order(2)), [1, 2, 2, 1, 2, 1]);
    assert_eq!(ids(&[Part::Message(vec![Part::Message(Vec::new()), Part::Map])]), [1; 6]);
}

#[test]
fn an_id_from_before_the_mark_keeps_its_meaning_and_its_producers() {
    let registry = Registry::new();
    let ids = |registry: &Registry, path| CLIENTS.map(|client| registry.submit(path, client, &order(2)));
    registry.store_unmarked("s", &order(2), false);
    assert_eq!(ids(&registry, "s"), [Ok(1); 6]);
    registry.send("PUT /mode", json!({ "mode": "READONLY" })).unwrap();
    assert_eq!(ids(&registry, "s/versions"), [Ok(1); 6]);
    assert_eq!(registry.warnings.take(), [("s".to_owned(), 1)]);
    registry.send("DELETE /mode", Value::Null).unwrap();
    assert_eq!([3, 2, 1].map(|at| assert_read_as_written(&registry, CLIENTS[at], &order(2))), [2, 3, 3]);
    let text = registry.text(1, "");
    assert_eq!(text, format!("syntax = 'proto3'; {}", print(&order(2), "M", false)));
    assert_eq!(parse(text).decode(&[4, 0, 2, 0x08, 7]).unwrap(), r#"{"inM01":7}"#);
}

#[test]
fn an_old_producer_does_not_make_its_schema_the_latest_version() {
    let registry = Registry::new();
    registry.send("PUT /config", json!({ "compatibility": "NONE" })).unwrap();
    registry.store_unmarked("s", &order(1), false);
    assert_eq!(registry.submit("s/versions", CLIENTS[0], &order(2)), Ok(2));
    assert_eq!(registry.submit("s/versions", CLIENTS[1], &order(1)), Ok(1));
}

#[test]
fn an_old_text_with_entry_blocks_keeps_the_producers_that_count_them() {
    let registry = Registry::new();
    registry.store_unmarked("s", &order(2), true);
    assert_eq!([3, 2, 1].map(|at| assert_read_as_written(&registry, CLIENTS[at], &order(2))), [2, 1, 1]);
}

#[test]
fn a_schema_is_found_after_its_import_was_renumbered() {
    let registry = Registry::new();
    let importing = |version: i32| {
        let mut body = protobuf("import 'm'; message A { optional M0 m = 1; }");
        body["references"] = json!([{ "name": "m", "subject": "m", "version": version }]);
        body
    };
    registry.store_unmarked("m", &order(1), false);
    assert_eq!(registry.post("s/versions", importing(1)), Ok(2));
    assert_eq!([1, 2].map(|count| registry.submit("m/versions", CLIENTS[2], &order(count))), [Ok(3), Ok(4)]);
    assert_eq!([2, 3].map(|version| registry.post("s", importing(version))), [Ok(2), Err(40403)]);
}

#[test]
fn syntax_that_the_libraries_refuse_can_be_registered() {
    let registry = Registry::new();
    let stored = protobuf("option (unknown) = 1; message Stored {}");
    registry.store("stored", 1, stored.clone());
    assert_eq!(registry.post("stored/versions", stored), Ok(1));
    let mut importing = protobuf("import 'stored'; message A {}");
    importing["references"] = json!([{ "name": "stored", "subject": "stored", "version": 1 }]);
    let pattern = |text: &str| json!({ "schemaType": "JSON", "schema": json!({ "pattern": text }).to_string() });
    let bodies = [
        importing,
        protobuf("syntax = 'proto3'; message A { int32 id = 1; int32 _id = 2; }"),
        protobuf("package my-db; message A {}"),
        protobuf("package db.2024_orders; message A {}"),
        protobuf("option (unknown) = 1; message A {}"),
        protobuf("import 'missing.proto'; message A {}"),
        json!({ "schema": r#"[{"type":"array","items":"Later"},{"type":"fixed","name":"Later","size":1}]"# }),
        pattern(r"\Qa.b\E"),
    ];
    assert!(registry.post("json/versions", pattern(r"[\w-.]")).is_ok());
    let with_option = protobuf("message A { optional int32 a = 1 [(confluent.field_meta).doc = 'd']; }");
    assert!(registry.post("protobuf/versions", with_option).is_ok());
    for (number, body) in bodies.iter().enumerate() {
        assert_eq!(registry.post(&format!("s{number}/versions"), body.clone()).err(), None, "{body}");
    }
}

#[test]
fn a_marked_text_matches_the_golden_file() {
    let registry = Registry::new();
    registry.submit("s/versions", CLIENTS[0], &order(1)).unwrap();
    engine_runtime::link::golden::Samples::default()
        .text("a Protobuf text with the mark of its numbering", &registry.text(1, ""))
        .check("schema-numbering", Version::V2);
}

#[test]
fn an_avro_schema_with_references_is_found_and_served_in_its_inlined_form() {
    let registry = Registry::new();
    let part = json!({ "type": "record", "name": "Part", "namespace": "shop", "fields": [] });
    registry.post("part/versions", json!({ "schema": part.to_string() })).unwrap();
    let mut referring = avro("R", json!([{ "name": "p", "type": "shop.Part" }]));
    referring["references"] = json!([{ "name": "shop.Part", "subject": "part", "version": 1 }]);
    assert_eq!(registry.post("s/versions", referring), Ok(2));
    let inlined = || avro("R", json!([{ "name": "p", "type": part }]));
    assert_eq!(["s", "s/versions"].map(|path| registry.post(path, inlined())), [Ok(2); 2]);
    let resolved: Value = serde_json::from_str(&registry.text(2, "resolved")).unwrap();
    assert_eq!(resolved["fields"][0]["type"], part);
}

#[test]
fn a_new_version_may_have_only_the_flaws_of_the_latest_one() {
    let registry = Registry::new();
    let with_default =
        |name, default: Value| avro(name, json!([{ "name": "b", "type": "string", "default": default }]));
    assert_eq!(registry.post("new/versions", with_default("R", Value::Null)), Err(42201));
    assert_eq!(registry.post("new/versions", avro("my-db.public.R", json!([]))), Err(42201));
    registry.store("s", 1, avro("my-db.public.R", json!([])));
    assert_eq!(registry.post("s/versions", avro("my-db.public.R", json!([]))), Ok(1));
    assert_eq!(registry.post("s/versions", with_default("my-db.public.R", Value::Null)), Err(42201));
    assert_eq!(registry.post("s/versions", with_default("my-db.public.R", json!(""))), Ok(2));
}

#[test]
fn a_json_schema_that_was_stored_with_sorted_keys_is_found() {
    let registry = Registry::new();
    let body = |text: &str| json!({ "schemaType": "JSON", "schema": text });
    registry.store("sorted", 1, body(r#"{"properties":{"a":{},"b":{}},"title":"\u00e9","type":"object"}"#));
    registry.store("other", 2, body(r#"{"title":"é","properties":{"a":{},"b":{}},"type":"object"}"#));
    let own = r#"{"type": "object", "title": "é", "properties": {"b": {}, "a": {}}}"#;
    let found = ["sorted", "sorted/versions", "other"].map(|path| registry.post(path, body(own)));
    assert_eq!(found, [Ok(1), Ok(1), Err(40403)]);
}

#[test]
fn moved_schemas_are_usable_or_listed() {
    let registry = Registry::new();
    let moved = |more: &str| {
        protobuf(&format!("syntax = 'proto3'; message A {{ int32 id = 1 [(pii) = true]; int32 _id = 2; {more} }}"))
    };
    registry.store("s", 1, moved(""));
    registry.store("editions", 5, protobuf("edition = '2023';"));
    registry.store(
        "lost",
        7,
        json!({ "schema": "\"A\"", "references": [{ "name": "A", "subject": "a", "version": 1 }] }),
    );
    let page = |from: i32| registry.send(&format!("GET /corelog/unusable?from={from}"), Value::Null).unwrap();
    assert_eq!(page(0), json!({ "unusable": [], "next": 5 }));
    assert!(page(5)["unusable"][0]["reason"].as_str().unwrap().contains("editions are not supported"));
    assert_eq!([&page(7)["unusable"][0]["subject"], &page(7)["next"]], [&json!("lost"), &Value::Null]);
    assert_eq!(parse(registry.text(1, "serialized")).decode(&[0, 0x10, 3]).unwrap(), r#"{"id":0,"_id":3}"#);
    assert_eq!(registry.post("s/versions", moved("int32 more = 3;")), Ok(8));
}
