//! Tests of the rules, against a log in memory.

mod identity;

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use engine::node::schema_log::{
    AppendCondition, CONFLICT, LogReply, LogRequest, Losses, Page, RESTORE_KEY, ReservedIds, Writer,
};
use engine_metadata::acls::Operation;
use futures_lite::future::block_on;
use schemas::{Analysis, Fingerprints, Format, Incompatibility, Source};
use serde_json::{Value, json};
use wire::protocol::{ApiError, ErrorCode};
use wire::record::{BatchBuilder, Scratch, batches};

use crate::index::Lookup;
use crate::records::{COUNTER_KEY, Key, Record, Setting};
use crate::*;

/// One node, its log, and parsers for which a schema is a set of letters. A reader must have the writer's letters.
struct Node {
    /// `None` for a record that compaction has removed.
    log: RefCell<Vec<Option<Record>>>,
    losses: RefCell<Losses>,
    follower: RefCell<Follower>,
    /// True if the response to the next append is lost.
    loses_response: Cell<bool>,
    max_bytes: Cell<usize>,
    reserved_ids: Cell<ReservedIds>,
    /// If set, the caller may only describe and write the topics with this prefix.
    producer_of: Cell<Option<&'static str>>,
}

impl Brokers for Node {
    async fn call(&self, _: Option<i32>, request: &LogRequest, batch: &[u8]) -> Result<(LogReply, Vec<u8>), ApiError> {
        let mut log = self.log.borrow_mut();
        let end = AppendCondition { topic_id: "id".to_owned(), leader_epoch: 0, offset: log.len() as i64 };
        match request {
            LogRequest::Read(position) => {
                let remaining = (0..).zip(log.iter()).skip(position.offset as usize);
                let encode = |(offset, record): (i64, &Option<Record>)| {
                    let (key, value) = record.as_ref()?;
                    let mut batch = BatchBuilder::new().base_offset(offset);
                    batch.append(0, Some(key), value.as_deref(), &[]);
                    Some(batch.finish())
                };
                let page = Page {
                    has_diverged: position.offset > end.offset,
                    end,
                    first_offset: position.offset,
                    writer: Writer::Corelog,
                    losses: self.losses.borrow().clone(),
                    generation: 0,
                    mirrored_since_ms: 0,
                    delete_retention_ms: i64::MAX,
                    reserved_ids: self.reserved_ids.get(),
                };
                Ok((LogReply::Page(page), remaining.filter_map(encode).flatten().collect()))
            }
            LogRequest::Append(condition) if *condition == end => {
                let mut plain = Vec::new();
                let batch = batches(batch).next().expect("one batch").expect("a valid batch");
                for record in batch.records(&mut Scratch::new(), &mut plain, 0).expect("no compression").flatten() {
                    log.push(Some((record.key.expect("a key").to_vec(), record.value.map(<[u8]>::to_vec))));
                }
                match self.loses_response.take() {
                    true => Err(ApiError::new(ErrorCode::NetworkException, "lost")),
                    false => Ok((LogReply::Done, Vec::new())),
                }
            }
            LogRequest::ReserveIds { end, .. } => {
                self.reserved_ids.set(ReservedIds { end: *end, ..self.reserved_ids.get() });
                Ok((LogReply::Done, Vec::new()))
            }
            _ => Err(ApiError::new(CONFLICT, "conflict")),
        }
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

impl Publisher for Node {
    fn publish(&self, _: Option<Arc<View>>) {}

    fn charge(&self, _: usize) -> Result<(), Error> {
        Ok(())
    }
}

impl Store for Node {
    fn last_view(&self) -> Option<Arc<View>> {
        None
    }

    async fn catch_up(&self) -> Result<Arc<View>, Error> {
        let mut follower = self.follower.take();
        let view = follower.catch_up(self, self).await;
        self.follower.replace(follower);
        view
    }

    async fn take_turn(&self) -> Result<impl Sized, Error> {
        Ok(())
    }

    async fn pause(&self) -> bool {
        false
    }

    fn wall_clock_ms(&self) -> i64 {
        0
    }
}

impl Permissions for Node {
    fn allows(&self, operation: Operation, scope: Scope<'_>) -> bool {
        self.producer_of.get().is_none_or(|prefix| {
            matches!(operation, Operation::Describe | Operation::Write)
                && matches!(scope, Scope::Topic(topic) if topic.starts_with(prefix))
        })
    }

    fn audit_denial(&self, _: Operation, _: Scope<'_>) {}
}

impl Parsers for Node {
    fn analyze(&self, _: Format, source: &Source) -> Result<Analysis, ParseError> {
        if source.text.contains('!') {
            return Err(ParseError::Invalid("a mark".to_owned()));
        }
        let text = source.text.replace(' ', "");
        let mut fingerprint = [0; 32];
        fingerprint.iter_mut().zip(text.bytes()).for_each(|(to, from)| *to = from);
        let fingerprints = Fingerprints { forms: [fingerprint; 2], ..Fingerprints::default() };
        Ok(Analysis { texts: [text.clone(), text], fingerprints, ..Analysis::default() })
    }

    fn compare(&self, _: Format, reader: &Source, writer: &Source) -> Result<Vec<Incompatibility>, ParseError> {
        let missing = writer.text.chars().filter(|letter| !reader.text.contains(*letter));
        Ok(missing.map(|it| Incompatibility { rule: "MISSING".into(), path: it.into(), message: ".".into() }).collect())
    }

    fn serialize(&self, _: Format, source: &Source) -> Result<String, ParseError> {
        Ok(String::from_iter(source.references.iter().map(|it| it.text.as_str())))
    }

    fn reserve(&self, _: usize) -> Result<(), ParseError> {
        Ok(())
    }

    fn has_spare_time(&self) -> bool {
        true
    }
}

impl Node {
    fn new() -> Node {
        let losses = Losses { cluster: "a".to_owned(), unclean_epoch: -1, failover_ms: 0 };
        Node {
            log: RefCell::default(),
            losses: RefCell::new(losses),
            follower: RefCell::default(),
            loses_response: Cell::new(false),
            max_bytes: Cell::new(usize::MAX / 2),
            reserved_ids: Cell::default(),
            producer_of: Cell::default(),
        }
    }

    /// Returns the body of the response, or the error code. `request` is a method and a path.
    fn send(&self, request: &str, body: Value) -> Result<Value, u32> {
        self.send_in(&Session::new(self, self, "", self.max_bytes.get()), request, body)
    }

    fn send_in(&self, session: &Session<'_>, request: &str, body: Value) -> Result<Value, u32> {
        let (method, target) = request.split_once(' ').expect("a method and a path");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let reply = block_on(async {
            match Request::parse(method, path, query, body.to_string().as_bytes())? {
                Request::Query(query) => session.answer(&*view_for(self, self, &query).await?, &query),
                Request::Change(change) => session.change(self, &change).await.map(|outcome| outcome.reply),
            }
        });
        reply.map(|reply| serde_json::to_value(reply).expect("JSON")).map_err(|error| error.error_code)
    }

    fn call(&self, request: &str) -> Result<Value, u32> {
        self.send(request, Value::Null)
    }

    fn post(&self, subject: &str, body: Value) -> Result<i64, u32> {
        self.send(&format!("POST /subjects/{subject}/versions"), body).map(|it| it["id"].as_i64().expect("an id"))
    }

    fn register(&self, subject: &str, text: &str) -> Result<i64, u32> {
        self.post(subject, json!({ "schema": text }))
    }

    fn write(&self, key: &str, value: Option<Value>) {
        self.log.borrow_mut().push(Some((key.into(), value.map(|it| it.to_string().into()))));
    }

    /// Keeps only the last record of each key, and no tombstone but the log's last record. Then restarts.
    fn compact_and_restart(&self) {
        let mut log = self.log.borrow_mut();
        let mut seen = std::collections::BTreeSet::new();
        for (index, slot) in log.iter_mut().rev().enumerate() {
            slot.take_if(|(key, value)| !seen.insert(key.clone()) || value.is_none() && index > 0);
        }
        self.follower.take();
    }

    fn bytes(&self) -> usize {
        block_on(self.catch_up()).expect("the log is readable").state.bytes
    }
}

#[test]
fn the_keys_have_the_bytes_of_confluents_registry() {
    for (key, bytes) in [
        (Key::Version("s".into(), 2), r#"{"keytype":"SCHEMA","subject":"s","version":2,"magic":1}"#),
        (Key::Setting(Setting::Config, None), r#"{"keytype":"CONFIG","magic":0}"#),
        (Key::Setting(Setting::Mode, Some("é/\"".into())), r#"{"keytype":"MODE","subject":"é/\"","magic":0}"#),
        (Key::DeleteSubject("s".into()), r#"{"keytype":"DELETE_SUBJECT","subject":"s","magic":0}"#),
    ] {
        assert_eq!(key.to_bytes(), bytes.as_bytes());
        assert_eq!(Key::parse(bytes.as_bytes()), Some(key));
    }
    assert_eq!(Key::parse(COUNTER_KEY), Some(Key::Noop));
    assert_ne!(Key::Noop.to_bytes(), COUNTER_KEY);
}

#[test]
fn a_registration_visits_only_the_schemas_that_may_be_equal() {
    let node = Node::new();
    node.send("PUT /config", json!({ "compatibility": "none" })).unwrap();
    // Another registry has stored this text with a space, so only its fingerprint finds it.
    let stored = json!({ "subject": "s", "version": 1, "id": 1, "schema": "a b", "deleted": false });
    node.write(r#"{"keytype":"SCHEMA","subject":"s","version":1,"magic":1}"#, Some(stored));
    let ids = Vec::from_iter((0..200).map(|number| node.register("s", &format!("v{number}")).unwrap()));
    let visited = || {
        let state = &block_on(node.catch_up()).expect("the log is readable").state;
        let lookups = [Lookup::Text("new"), Lookup::Fingerprint([1; 32]), Lookup::Unparsed];
        (state.versions_for("s", true, &lookups).len(), state.index.ids(&lookups).count())
    };
    assert_eq!(visited(), (1, 1), "only the newest schema is unparsed");
    node.compact_and_restart();
    assert_eq!(visited(), (201, 201));
    assert_eq!(node.register("s", "ab"), Ok(1));
    assert_eq!(visited(), (0, 0));
    for subject in ["s", "other"] {
        assert_eq!(["ab", "v7", "v 7"].map(|text| node.register(subject, text)), [Ok(1), Ok(ids[7]), Ok(ids[7])]);
    }
    for path in ["s", "s?permanent=true", "other", "other?permanent=true"] {
        node.call(&format!("DELETE /subjects/{path}")).unwrap();
    }
    assert!(node.register("s", "ab").unwrap() > ids[199], "a deleted schema has left the index");
}

#[test]
fn each_level_compares_its_versions_in_its_direction() {
    for (level, accepted) in [
        ("NONE", "ab bc abc bcd b"),
        ("BACKWARD", "bc abc bcd"),
        ("BACKWARD_TRANSITIVE", "abc"),
        ("FORWARD", "bc b"),
        ("FORWARD_TRANSITIVE", "b"),
        ("FULL", "bc"),
        ("FULL_TRANSITIVE", ""),
    ] {
        let node = Node::new();
        node.send("PUT /config", json!({ "compatibility": "none" })).unwrap();
        assert_eq!(["zz", "ab", "bc"].map(|text| node.register("s", text)), [Ok(1), Ok(2), Ok(3)]);
        node.call("DELETE /subjects/s/versions/1").unwrap();
        node.send("PUT /config/s", json!({ "compatibility": level })).unwrap();
        let check = |text: &&str| node.send("POST /compatibility/subjects/s/versions", json!({ "schema": text }));
        let passed =
            ["ab", "bc", "abc", "bcd", "b"].into_iter().filter(|it| check(it).unwrap()["is_compatible"] == true);
        assert_eq!(Vec::from_iter(passed).join(" "), accepted, "{level}");
        assert_eq!(node.register("s", "x").is_ok(), level == "NONE");
    }
}

#[test]
fn equal_schemas_share_an_id_and_metadata_is_inherited() {
    let node = Node::new();
    assert_eq!([node.register("s", "a"), node.register("s", " a "), node.register("t", "a ")], [Ok(1); 3]);
    assert_eq!(node.register("s", "a!"), Err(42201));
    let metadata = json!({ "properties": { "owner": "ada" } });
    assert_eq!(node.post("s", json!({ "metadata": metadata })), Ok(2));
    assert_eq!([node.register("s", "a"), node.register("s", "ab")], [Ok(2), Ok(3)]);
    let found = node.call("GET /subjects/s/metadata?&key=owner&value=ada").unwrap();
    assert_eq!([&found["version"], &found["metadata"]], [&json!(3), &metadata]);
    assert_eq!(node.post("s", json!({ "schema": "abc", "ruleSet": { "domainRules": [{}] } })), Err(42210));
    assert_eq!(node.register(":.context:s", "a"), Err(42208));
    assert_eq!(node.send("PUT /config/s", json!({ "alias": "t" })), Err(42203));
}

#[test]
fn deletions_respect_references_and_free_all_memory() {
    let node = Node::new();
    let refer = |text, subject| json!({ "schemaType": "PROTOBUF", "schema": text, "references": [{ "name": subject, "subject": subject, "version": -1 }] });
    node.register("base", "a").unwrap();
    assert_eq!(node.post("middle", refer("b", "missing")), Err(42201));
    node.post("middle", refer("b", "base")).unwrap();
    node.post("top", refer("c", "middle")).unwrap();
    node.send("PUT /config/top", json!({ "compatibility": "FULL" })).unwrap();
    assert_eq!(node.call("GET /schemas/ids/3?format=serialized").unwrap()["schema"], "ab");
    assert_eq!(node.call("GET /subjects/base/versions/1/referencedby"), Ok(json!([2])));
    assert_eq!(node.call("DELETE /subjects/middle"), Err(42206));
    assert_eq!(node.call("DELETE /subjects/top?permanent=True"), Err(40405));
    for subject in ["top", "middle", "base"] {
        assert_eq!(node.call(&format!("DELETE /subjects/{subject}")), Ok(json!([1])));
    }
    node.compact_and_restart();
    assert_eq!(node.call("GET /subjects"), Ok(json!([])));
    assert_eq!(node.call("GET /schemas/ids/3").unwrap()["schema"], "c");
    assert_eq!(node.call("DELETE /subjects/top"), Err(40404));
    assert_eq!(node.call("DELETE /subjects/base/versions/1?permanent=true"), Err(42206));
    node.max_bytes.set(0);
    assert_eq!(node.register("other", "d"), Err(42205));
    for subject in ["top", "middle", "base"] {
        node.call(&format!("DELETE /subjects/{subject}?permanent=true")).unwrap();
    }
    assert_eq!(node.bytes(), 0);
    node.compact_and_restart();
    node.max_bytes.set(1 << 20);
    assert_eq!(node.register("top", "c"), Ok(4));
    assert_eq!(node.call("GET /subjects/top/versions"), Ok(json!([1])));
}

#[test]
fn a_subject_with_many_versions_is_deleted_in_several_batches() {
    let node = Node::new();
    let subject = "s".repeat(1000);
    for version in 1..=600 {
        let key = String::from_utf8(Key::Version(subject.as_str().into(), version).to_bytes()).unwrap();
        node.write(&key, Some(json!({ "id": 1, "schema": "a", "deleted": true })));
    }
    let deleted = node.call(&format!("DELETE /subjects/{subject}?permanent=true")).unwrap();
    assert_eq!((deleted.as_array().unwrap().len(), node.bytes()), (600, 0));
    assert_eq!(node.log.borrow().iter().flatten().filter(|(key, _)| key == COUNTER_KEY).count(), 3);
}

#[test]
fn a_change_recognizes_its_batch_after_a_lost_response() {
    let node = Node::new();
    node.register("s", "a").unwrap();
    node.loses_response.set(true);
    assert_eq!(node.call("DELETE /subjects/s"), Ok(json!([1])));
}

#[test]
fn an_import_keeps_ids_and_versions_but_overwrites_nothing() {
    let node = Node::new();
    let import = |text, id, version| node.post("s", json!({ "schema": text, "id": id, "version": version }));
    node.register("s", "a").unwrap();
    assert_eq!(import("b", 50, 7), Err(42205));
    assert_eq!(node.send("PUT /mode/s", json!({ "mode": "IMPORT" })), Err(42205));
    node.send("PUT /mode/s?force=true", json!({ "mode": "IMPORT" })).unwrap();
    assert_eq!([import("b!", 50, 7), import("b!", 50, 7), import("a ", 1, 9)], [Ok(50), Ok(50), Ok(1)]);
    assert_eq!([import("c", 50, 8), import("c", 51, 7), node.register("s", "ab")], [Err(42205); 3]);
    node.send("PUT /mode/s", json!({ "mode": "READONLY" })).unwrap();
    assert_eq!(
        [node.register("s", "a"), node.register("s", "ab"), node.register("t", "b")],
        [Ok(1), Err(42205), Ok(51)]
    );
    assert_eq!(node.call("GET /subjects/s/versions"), Ok(json!([1, 7, 9])));
}

#[test]
fn foreign_records_are_kept_skipped_or_overwritten_in_their_spelling() {
    let node = Node::new();
    let key = |subject| format!(r#"{{"subject": "{subject}", "version": 1, "magic": 1, "keytype": "SCHEMA"}}"#);
    node.write(&key("s"), Some(json!({ "id": 5, "schema": "a", "extra": [1] })));
    node.write(&key("conflict"), Some(json!({ "id": 5, "schema": "b" })));
    node.write(&key(":.other:s"), Some(json!({ "id": 5, "schema": "c" })));
    node.write(&key("malformed"), Some(json!({ "id": "six", "schema": "c" })));
    node.write(&key("rules"), Some(json!({ "id": 6, "schema": "a", "ruleSet": { "domainRules": [{ "name": "x" }] } })));
    assert_eq!(node.call("GET /corelog/status").unwrap()["skipped_records"], 3);
    assert_eq!(node.call("GET /schemas/ids/6").unwrap()["ruleSet"]["domainRules"][0]["name"], "x");
    assert_eq!([node.register("rules", "a"), node.register("rules", "ab")], [Ok(6), Err(42205)]);

    node.call("DELETE /subjects/s/versions/1").unwrap();
    let has_extra = |(_, value): &&Record| value.as_ref().is_some_and(|it| it.windows(5).any(|it| it == b"extra"));
    assert_eq!(node.log.borrow().iter().flatten().filter(has_extra).count(), 2);
    node.call("DELETE /subjects/s/versions/1?permanent=true").unwrap();
    node.compact_and_restart();
    assert_eq!(node.call("GET /subjects/s/versions?deleted=true"), Err(40401));
}

#[test]
fn no_id_is_reused_after_repeated_losses() {
    let node = Node::new();
    node.register("s", "a").unwrap();
    let kept = node.log.borrow().len();
    let mut highest = node.register("lost", "b").unwrap();
    let losses: [fn(&Node); 5] = [
        |node| node.losses.borrow_mut().unclean_epoch = 1,
        |node| node.losses.borrow_mut().unclean_epoch = 2,
        |node| node.losses.borrow_mut().failover_ms = 5,
        |node| node.write(str::from_utf8(RESTORE_KEY).unwrap(), Some(json!({ "restores": 1 }))),
        // A mirror's leader epochs begin at about a million.
        |node| node.losses.borrow_mut().unclean_epoch = 1 << 20,
    ];
    for lose in losses {
        node.log.borrow_mut().truncate(kept);
        lose(&node);
        let id = node.register("lost", "c").unwrap();
        assert!((highest + 1000..highest + 2_000_000).contains(&id), "{id} after {highest}");
        highest = node.register("lost", "cd").unwrap();
        assert_eq!(highest, id + 1);
    }
}

#[test]
fn no_id_is_reused_after_retention_has_emptied_the_topic() {
    let node = Node::new();
    assert_eq!(node.register("s", "a"), Ok(1));
    node.log.borrow_mut().fill(None);
    node.write(r#"{"keytype":"NOOP","magic":0}"#, None);
    node.compact_and_restart();
    assert_eq!(node.register("s", "b"), Ok(2));
}

#[test]
fn one_topic_or_one_user_leaves_space_for_the_others() {
    let node = Node::new();
    node.max_bytes.set(200_000);
    node.send("PUT /config", json!({ "compatibility": "NONE" })).unwrap();
    let register = |subject: &str, number: usize| node.register(subject, &format!("{number}{}", "a".repeat(4_000)));
    let of_topic = (0..100).find_map(|number| register(["a", "a-key", "a-value"][number % 3], number).err());
    assert_eq!(of_topic, Some(42205));
    assert!((90_000..110_000).contains(&node.bytes()), "{}", node.bytes());
    node.producer_of.set(Some("a"));
    assert_eq!((100..200).find_map(|number| register(&format!("a{number}"), number).err()), Some(42205));
    node.producer_of.set(Some("b"));
    register("b-value", 200).unwrap();

    let view = block_on(node.catch_up()).unwrap();
    let full = Session::new(&node, &node, "", 0).check_capacity(&view.state, 1).unwrap_err();
    assert!(full.message.contains("that you may read is b-value"), "{full}");
}

#[test]
fn a_reference_cannot_prevent_a_soft_deletion_and_still_resolves() {
    let node = Node::new();
    node.register("base", "a").unwrap();
    let references = json!([{ "name": "unused", "subject": "base", "version": 1 }]);
    node.post("other", json!({ "schema": "b", "references": references })).unwrap();
    assert_eq!(node.call("DELETE /subjects/base"), Err(42206));
    assert_eq!(node.call("DELETE /subjects/base?force=true"), Ok(json!([1])));
    assert_eq!(node.call("GET /subjects"), Ok(json!(["other"])));
    assert_eq!(node.call("GET /subjects/base/versions/1").unwrap()["schema"], "a");
    assert_eq!(node.call("DELETE /subjects/base?force=true&permanent=true"), Err(42206));
    node.call("DELETE /subjects/other").unwrap();
    assert_eq!(node.call("GET /subjects/base/versions/1"), Err(40401));
}

#[test]
fn a_producer_may_set_only_the_level_that_applies_already() {
    let node = Node::new();
    node.producer_of.set(Some("a"));
    let level = |name: &str| json!({ "compatibility": name });
    assert_eq!(node.send("PUT /config/a-value", level("BACKWARD")), Ok(level("BACKWARD")));
    assert_eq!(node.send("PUT /config/a-value", level("NONE")), Err(40301));
    assert_eq!(node.send("PUT /config/a-value", json!({ "compatibility": "BACKWARD", "normalize": true })), Err(40301));
    assert_eq!(node.send("PUT /config/b-value", level("BACKWARD")), Err(40301));
    assert!(node.log.borrow().is_empty());
}

#[test]
fn a_shared_schema_counts_once_for_each_of_its_records() {
    let node = Node::new();
    node.max_bytes.set(100_000);
    let text = "a".repeat(30_000);
    assert_eq!(["a", "b", "c", "d"].map(|subject| node.register(subject, &text)), [Ok(1), Ok(1), Ok(1), Err(42205)]);
}

#[test]
fn the_limit_of_references_holds_for_every_spelling() {
    let node = Node::new();
    node.register("base", "a").unwrap();
    let post = |reference: Value, count| node.post("s", json!({ "schema": "b", "references": vec![reference; count] }));
    assert_eq!(post(json!(["", "base", 1]), 1001), Err(42201));
    assert_eq!(post(json!({ "name": "{{", "subject": "base", "version": 1 }), 1000), Ok(2));
    assert_eq!(node.call("GET /subjects/s/versions"), Ok(json!([1])));
}

#[test]
fn cleared_versions_stay_deleted_after_compaction() {
    let node = Node::new();
    let write = |key: Key, value| node.write(str::from_utf8(&key.to_bytes()).unwrap(), Some(value));
    (1..=3).for_each(|id| write(Key::Version("s".into(), id), json!({ "id": id, "schema": "a".repeat(id as usize) })));
    write(Key::DeleteSubject("s".into()), json!({ "version": 3 }));
    write(Key::ClearSubject(Some("s".into())), json!({}));
    node.register("s", "b").unwrap();
    assert_eq!(node.call("DELETE /subjects/s"), Ok(json!([1])));
    node.compact_and_restart();
    assert_eq!(node.call("GET /subjects/s/versions?deleted=true"), Ok(json!([1])));
    assert_eq!(node.call("GET /schemas/ids/4").unwrap()["schema"], "b");
}

#[test]
fn the_records_match_the_golden_files() {
    let node = Node::new();
    let references = json!([{ "name": "n", "subject": "a", "version": 1 }]);
    let metadata = json!({ "tags": { "f": ["t"] }, "properties": { "k": "v" }, "sensitive": ["k"] });
    let mut guids = String::new();
    for (request, body) in [
        ("POST /subjects/a/versions", json!({ "schema": "a" })),
        ("POST /subjects/b/versions", json!({ "schema": "b", "references": references, "metadata": metadata })),
        ("POST /subjects/c/versions", json!({ "schema": "c", "schemaType": "PROTOBUF" })),
        ("POST /subjects/d/versions", json!({ "schema": "d", "schemaType": "JSON" })),
        ("PUT /config", json!({ "compatibility": "FULL", "normalize": true })),
        ("PUT /config/a", json!({ "compatibility": "NONE" })),
        ("DELETE /config/a", Value::Null),
        ("DELETE /subjects/c/versions/1", Value::Null),
        ("DELETE /subjects/d", Value::Null),
        ("DELETE /subjects/d?permanent=true", Value::Null),
        ("PUT /mode/a", json!({ "mode": "READONLY" })),
        ("PUT /mode", json!({ "mode": "READONLY" })),
    ] {
        guids.extend(node.send(request, body).expect(request)["guid"].as_str().map(|guid| format!("{guid}\n")));
    }
    let mut records = Vec::from_iter(node.log.take().into_iter().flatten());
    records.extend([Key::ClearSubject(None).to_bytes(), RESTORE_KEY.to_vec()].map(|key| (key, None)));
    let line = |(key, value): &Record| {
        // A new kind of key does not compile here. Add a request that writes it.
        let (Key::Version(..)
        | Key::Setting(Setting::Config | Setting::Mode, _)
        | Key::DeleteSubject(_)
        | Key::ClearSubject(_)
        | Key::Noop) = Key::parse(key).expect("a valid key");
        format!("{}={}\n", String::from_utf8_lossy(key), String::from_utf8_lossy(value.as_deref().unwrap_or(b"null")))
    };
    engine_runtime::link::golden::Samples::default()
        .text("the records, as KEY=VALUE", &String::from_iter(records.iter().map(line)))
        .text("the GUIDs, which clients store in their records", &guids)
        .check("schema-records", engine_runtime::version::Version::V1);
    engine_runtime::link::golden::JsonSamples::default()
        .with::<crate::records::Counter>("the counter")
        .with::<engine::node::schema_log::RestoreMarker>("the marker of a restore")
        .check("schema-markers");
}
