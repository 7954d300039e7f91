//! Tests the endpoints for topics, records, offsets and events.

use serde_json::{Value, json};

use super::client::{Event, Http};
use super::{column, start, start_open};
use crate::broker::{Folder, await_some};
use crate::client::Client;

/// A time after which no retention limit of the tests has passed: the year 2100.
const TIME_MS: i64 = 4_102_444_800_000;

fn values(http: &Http, query: &str) -> Value {
    column(&http.all_pages(&format!("topics/t/records?{query}")), "value")
}

#[test]
fn pages_of_topics_have_each_topic_once() {
    let folder = Folder::new("http-topics");
    let (_broker, http) = start_open(&folder);
    let names = Vec::from_iter((0..12).map(|number| format!("topic-{number:02}")));
    names.iter().rev().for_each(|name| http.create_topic(name, 1));
    for limit in [1, 5, 6, 12, 500] {
        assert_eq!(column(&http.all_pages(&format!("topics?limit={limit}")), "name"), json!(names), "{limit}");
    }
    assert_eq!(column(&http.all_pages("topics?limit=1&search=IC-1"), "name"), json!(names[10..]));

    let first = http.get("topics?limit=5").json();
    assert_eq!((&first["total"], column(&first["items"], "name")), (&json!(12), json!(names[..5])));
    http.send("DELETE", "topics/topic-04", Value::Null).expect(204);
    let rest = http.get(&format!("topics?cursor={}", first["next_cursor"].as_str().expect("a cursor"))).json();
    assert_eq!(column(&rest["items"], "name"), json!(names[5..]));
}

#[test]
fn a_topic_is_created_altered_and_deleted() {
    let folder = Folder::new("http-topic");
    let (_broker, http) = start_open(&folder);
    let retention = || {
        let configs = http.all_pages("topics/t/configs?limit=7");
        let mut configs = configs.as_array().expect("an array").iter();
        configs.find(|it| it["name"] == "retention.ms").expect("the topic has the config")["value"].clone()
    };
    http.post("topics", json!({ "name": "t", "dry_run": true })).expect(201);
    http.get("topics/t").expect_problem(404, "not-found");
    http.post("topics", json!({ "name": "t", "partitions": 2, "configs": { "retention.ms": "2h" } })).expect(201);
    http.post("topics", json!({ "name": "t" })).expect_problem(409, "already-exists");
    http.post("topics/t/records", json!({ "records": [{ "value": "v" }] })).expect(200);
    let alter = |dry_run| {
        let patch = json!({ "partitions": 3, "configs": { "retention.ms": "1h" }, "dry_run": dry_run });
        let change = http.send("PATCH", "topics/t", patch).expect(200).json();
        assert_eq!([&change["may_delete_records"], &change["max_deleted_records"]], [&json!(true), &json!(1)]);
        assert_eq!(http.get("topics/t?count_records=true").json()["max_records"], 1);
        (http.get("topics/t").json()["partitions"].clone(), retention())
    };
    assert_eq!(alter(true), (json!(2), json!("7200000")));
    assert_eq!(alter(false), (json!(3), json!("3600000")));
    http.send("DELETE", "topics/t?id=earlier", Value::Null).expect_problem(409, "created again");
    let id = http.get("topics/t").json()["id"].clone();
    http.send("DELETE", &format!("topics/t?id={}", id.as_str().expect("an id")), Value::Null).expect(204);
    http.get("topics/t").expect(404);
}

#[test]
fn removing_a_retention_can_delete_records_only_if_the_default_is_shorter() {
    let folder = Folder::new("http-default-retention");
    let (_broker, http) = start(&folder, "--listen 127.0.0.1:0", "log.retention.hours=2\n");
    http.create_topic("t", 1);
    for (name, own, may_delete) in [
        ("retention.ms", "1h", false),
        ("retention.ms", "3h", true),
        ("retention.ms", "-1", true),
        ("retention.bytes", "1GiB", false),
    ] {
        http.send("PATCH", "topics/t", json!({ "configs": { name: own } })).expect(200);
        let plan = http.send("PATCH", "topics/t", json!({ "configs": { name: null }, "dry_run": true }));
        assert_eq!(plan.expect(200).json()["may_delete_records"], may_delete, "{name}={own}");
    }
}

/// Creates a topic whose records may have any timestamp.
fn create_topic(http: &Http, partitions: usize) {
    let configs = json!({ "message.timestamp.after.max.ms": i64::MAX.to_string() });
    http.post("topics", json!({ "name": "t", "partitions": partitions, "configs": configs })).expect(201);
}

#[test]
fn pages_of_records_are_merged_by_time_and_can_start_at_a_time() {
    let folder = Folder::new("http-records");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 4);
    // Partition 3 stays empty, and partition 0 gets more records than the others.
    let record = |n: i64| json!({ "partition": n % 4 % 3, "timestamp": TIME_MS + n * 1_000, "value": n.to_string() });
    [0..25, 25..60].into_iter().for_each(|numbers| http.produce("t", numbers.map(record)));
    let texts = |numbers: &mut dyn Iterator<Item = i64>| Value::from_iter(numbers.map(|n| n.to_string()));
    for limit in [1, 7, 60, 500] {
        assert_eq!(values(&http, &format!("limit={limit}")), texts(&mut (0..60)), "{limit}");
    }
    for limit in [1, 7, 60, 500] {
        assert_eq!(values(&http, &format!("newest=true&limit={limit}")), texts(&mut (0..60).rev()), "{limit}");
    }
    assert_eq!(values(&http, "from=2100-01-01T00:00:50Z&limit=3"), texts(&mut (50..60)));
    let local = http.get("topics/t/records?from=2100-01-01+01:01&zone=Europe/Berlin").expect(200).json();
    assert_eq!(local["from"]["text"], "2100-01-01T00:01:00Z");
    let range = format!("from=@{}&until=@{}&limit=4", TIME_MS + 10_500, TIME_MS + 20_000);
    assert_eq!(values(&http, &range), texts(&mut (11..20)));
    assert_eq!(values(&http, "from=2101-01-01T00:00:00Z"), json!([]));
    assert_eq!(values(&http, "partitions=1&from=2&until=4"), json!(["9", "13"]));
    assert_eq!(values(&http, "partitions=1,2&from=-1"), json!(["57", "58"]));
}

#[test]
fn pages_of_many_partitions_have_each_record_once() {
    let folder = Folder::new("http-many-partitions");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 140);
    // The timestamps are out of order within the partitions.
    let record = |n: i64| json!({ "partition": n % 140, "timestamp": TIME_MS + n * 37 % 101, "value": n.to_string() });
    http.produce("t", (0..420).map(record));
    for limit in [50, 500] {
        let records = http.all_pages(&format!("topics/t/records?limit={limit}"));
        let mut records = records.as_array().expect("an array").clone();
        // A stable sort keeps the order within each partition.
        records.sort_by_key(|record| record["partition"].as_i64());
        let expected = (0..140).flat_map(|partition| [0, 140, 280].map(|n| (n + partition).to_string()));
        assert_eq!(column(&records.into(), "value"), Value::from_iter(expected), "{limit}");
    }
    assert_eq!(values(&http, "contains=419"), json!(["419"]));
    assert_eq!(column(&http.all_pages("topics/t/partitions?limit=64"), "partition"), Value::from_iter(0..140));

    let mut stream = http.get("topics/t/records/stream");
    http.produce("t", [json!({ "partition": 139, "value": "new" })]);
    assert_eq!(streamed(&stream.events_until("new")), ["new"]);
}

#[test]
fn a_page_says_if_a_topic_has_too_many_partitions_for_a_cursor() {
    let folder = Folder::new("http-too-many-partitions");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 1_030);
    let record = |n: i64| json!({ "partition": n % 1_030, "timestamp": TIME_MS + n, "value": n.to_string() });
    http.produce("t", (0..2_060).map(record));
    let warnings =
        |query: &str| http.get(&format!("topics/t/records?{query}")).expect(200).json()["warnings"].to_string();
    assert!(warnings("limit=1").contains("from 1024 on"));
    assert!(warnings("newest=true&limit=1").contains("select at most 1024 partitions"));
    assert_eq!(values(&http, "limit=500").as_array().map(Vec::len), Some(2_060));
}

#[test]
fn a_sampling_stream_has_all_records_of_a_burst() {
    let folder = Folder::new("http-sample");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 1);
    let mut stream = http.get("topics/t/records/stream?sample=true").expect(200);
    http.produce("t", (0..1_000).map(|n| json!({ "value": format!("record {n}") })));
    assert_eq!(streamed(&stream.events_until("record 999")).len(), 1_000);
}

#[test]
fn any_bytes_survive_a_round_trip() {
    let folder = Folder::new("http-round-trip");
    let (broker, http) = start_open(&folder);
    create_topic(&http, 1);
    let (binary, text) = (json!({ "base64": "AP/+gA==" }), "<script>\"\\\0\r\n\ndata: \u{2028}\u{1f600}");
    let headers = json!([{ "key": "a", "value": binary }, { "key": "a", "value": null }, { "key": "", "value": text }]);
    let fields =
        [(json!(text), binary.clone(), headers), (binary, json!(text), json!([])), (json!(null), json!(""), json!([]))];
    let record = |(offset, (key, value, headers)): (i64, (Value, Value, Value))| {
        let mut record = json!({ "partition": 0, "offset": offset, "timestamp": TIME_MS });
        (record["key"], record["value"], record["headers"]) = (key, value, headers);
        record
    };
    let mut records = Vec::from_iter((0..).zip(fields).map(record));
    let produced = http.post("topics/t/records", json!({ "records": records })).expect(200).json();
    assert_eq!(produced, json!({ "records": 3, "offsets": [{ "partition": 0, "offset": 2 }] }));
    let consumed = Client::connect(broker.address).and_then(|mut client| client.consume()).expect("the fetch succeeds");
    assert_eq!(consumed, [&[0, 0xff, 0xfe, 0x80], text.as_bytes(), b""]);

    records.push(record((3, (json!("tombstone"), json!(null), json!([])))));
    http.produce("t", records.last().cloned());
    assert_eq!(http.all_pages("topics/t/records?limit=2"), json!(records));
    let events = http.get("topics/t/records/stream?from=earliest").events_until("tombstone");
    let items = events.iter().flat_map(|event| event.data["items"].as_array().expect("items").clone());
    assert_eq!(Vec::from_iter(items), records);
    // An omitted value must not become a tombstone.
    http.post("topics/t/records", json!({ "records": [{ "key": "k" }] })).expect_problem(400, "value");
}

#[test]
fn a_search_covers_the_selected_fields() {
    let folder = Folder::new("http-search");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 1);
    let records = [
        json!({ "key": "a.c", "value": "key" }),
        json!({ "key": "xa.cx", "value": "longer key" }),
        json!({ "value": "value a.c" }),
        json!({ "value": "header name", "headers": [{ "key": "a.c", "value": null }] }),
        json!({ "value": "header value", "headers": [{ "key": "h", "value": "a.c" }] }),
        json!({ "key": "abc", "value": "A.C \u{e4}" }),
    ];
    http.produce("t", records);
    for (query, expected) in [
        ("contains=a.c", &["key", "longer key", "value a.c", "header name", "header value"][..]),
        ("contains=a.c&in=key", &["key", "longer key"]),
        ("contains=a.c&in=value", &["value a.c"]),
        ("contains=a.c&in=header", &["header name", "header value"]),
        ("key=a.c", &["key"]),
        ("key=a.c&contains=longer", &[]),
        ("contains=%C3%A4", &["A.C \u{e4}"]),
        ("contains=(", &[]),
    ] {
        assert_eq!(values(&http, &format!("{query}&limit=2")), json!(expected), "{query}");
    }
}

/// Returns the values of the records in `events`, sorted.
fn streamed(events: &[Event]) -> Vec<&str> {
    let records = events.iter().flat_map(|event| event.data["items"].as_array().expect("the event has records"));
    let mut values = Vec::from_iter(records.map(|record| record["value"].as_str().expect("a text")));
    values.sort_unstable();
    values
}

#[test]
fn a_stream_of_records_resumes_after_its_last_event() {
    let folder = Folder::new("http-record-stream");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 2);
    let produce = |partition: i32, value: &str| http.produce("t", [json!({ "partition": partition, "value": value })]);
    produce(0, "old");
    let mut stream = http.get("topics/t/records/stream").expect(200);
    produce(0, "first");
    let events = stream.events_until("first");
    assert_eq!((streamed(&events), &*events[0].name), (vec!["first"], "records"));
    drop(stream);

    produce(1, "missed 1");
    produce(0, "missed 0");
    let id = events[0].id.as_deref().expect("the event has an id");
    let mut stream = http.with_header("Last-Event-ID", id).get("topics/t/records/stream").expect(200);
    let mut events = stream.events_until("missed");
    produce(0, "new");
    events.extend(stream.events_until("new"));
    assert_eq!(streamed(&events), ["missed 0", "missed 1", "new"]);

    http.send("DELETE", "topics/t", Value::Null).expect(204);
    stream.expect_error_event(404);
    create_topic(&http, 2);
    http.with_header("Last-Event-ID", id).get("topics/t/records/stream").expect_problem(409, "an earlier one");
}

#[test]
fn offsets_are_previewed_and_applied_unless_they_have_changed() {
    let folder = Folder::new("http-offsets");
    let (_broker, http) = start_open(&folder);
    create_topic(&http, 2);
    http.produce("t", (0..10).map(|n| json!({ "partition": 0, "timestamp": TIME_MS + n, "value": "v" })));
    // The group is named "a/b c?".
    let group = "groups/a%2Fb%20c%3F";
    let preview = |query: &str| http.get(&format!("{group}/offsets/preview?{query}")).expect(200).json();
    let apply = |plan: &Value| http.send("PATCH", &format!("{group}/offsets"), plan.clone());
    let offsets = |field| column(&http.all_pages(&format!("{group}/offsets?limit=1")), field);

    let plan = preview("to=4&topic=t");
    assert_eq!((&plan["creates_group"], column(&plan["changes"], "is_clamped")), (&json!(true), json!([false, true])));
    http.get(group).expect(404);
    apply(&plan).expect(204);
    assert_eq!([offsets("committed"), offsets("lag")], [json!([4, 0]), json!([6, 0])]);
    assert_eq!(column(&http.all_pages("groups?limit=1"), "name"), json!(["a/b c?"]));

    for (to, new) in [("earliest", 0), ("latest", 10), ("%2B3", 7), ("-1", 3), (&format!("@{}", TIME_MS + 8), 8)] {
        let change = &preview(&format!("to={to}"))["changes"][0];
        assert_eq!([&change["old"], &change["new"]], [4, new], "{to}");
    }
    let (stale, plan) = (preview("to=earliest"), preview("to=%2B3"));
    apply(&plan).expect(204);
    // A client may repeat a request whose response it has lost.
    apply(&plan).expect(204);
    apply(&stale).expect_problem(409, "has changed since the preview");
    assert_eq!(offsets("committed"), json!([7, 0]));
    await_some("the lag", || (column(&http.all_pages("lag?limit=9"), "lag") == json!([3])).then_some(()));
    http.send("DELETE", group, Value::Null).expect(204);
    http.get(group).expect(404);
}

#[test]
fn a_stream_of_events_resumes_after_its_last_event() {
    let folder = Folder::new("http-events");
    let (_broker, http) = start_open(&folder);
    let messages = |events: &[Event]| Value::from_iter(events.iter().map(|event| event.data["message"].clone()));
    http.create_topic("old", 1);
    await_some("the first event", || http.get("events").body.contains("(old)").then_some(()));
    let mut stream = http.get("events/stream").expect(200);
    http.create_topic("first", 1);
    let events = stream.events_until("(first)");
    assert_eq!((messages(&events), &*events[0].name), (json!(["created 1 topic (first)"]), "event"));
    drop(stream);

    http.send("DELETE", "topics/old", Value::Null).expect(204);
    let resumed = http.with_header("Last-Event-ID", events[0].id.as_deref().expect("the event has an id"));
    assert_eq!(messages(&resumed.get("events/stream").events_until("(old)")), json!(["deleted 1 topic (old)"]));
    let listed = column(&http.all_pages("events?limit=1"), "message");
    let newest_first = ["deleted 1 topic (old)", "created 1 topic (first)", "created 1 topic (old)"];
    assert_eq!(listed.as_array().expect("an array")[..3], newest_first);
}

#[test]
fn consecutive_requests_share_one_producer_id() {
    let folder = Folder::new("http-producer-id");
    let (_broker, http) = start_open(&folder);
    http.create_topic("t", 2);
    (0..6).for_each(|number| http.produce("t", [json!({ "partition": number % 2, "value": "same" })]));
    assert_eq!(values(&http, "limit=9"), json!(vec!["same"; 6]));
    assert_eq!(crate::metrics::scrape(http.address).value("corelog_requests_total{api=\"InitProducerId\"}"), 1.0);
    // The sequence numbers belong to the deleted topic.
    http.send("DELETE", "topics/t", Value::Null).expect(204);
    http.create_topic("t", 1);
    http.produce("t", [json!({ "value": "new" })]);
    assert_eq!(values(&http, "limit=9"), json!(["new"]));
}

#[test]
fn a_stream_follows_an_added_partition() {
    let folder = Folder::new("http-added-partition");
    let (_broker, http) = start_open(&folder);
    http.create_topic("t", 1);
    let mut stream = http.get("topics/t/records/stream").expect(200);
    http.send("PATCH", "topics/t", json!({ "partitions": 2 })).expect(200);
    http.produce("t", [json!({ "partition": 1, "value": "added" })]);
    stream.events_until("added");
}

#[test]
fn offsets_that_are_stored_in_part_are_reported_as_changed() {
    let folder = Folder::new("http-partial-offsets");
    let (_broker, http) = start_open(&folder);
    http.create_topic("t", 1);
    for (topics, is_changed) in [(&["missing"][..], false), (&["missing", "t"], true)] {
        let changes = topics.iter().map(|topic| json!({ "topic": topic, "partition": 0, "old": null, "new": 7 }));
        let reply = http.send("PATCH", "groups/g/offsets", json!({ "changes": Value::from_iter(changes) }));
        assert_eq!(reply.expect(404).json()["may_have_changed"], is_changed);
    }
}
