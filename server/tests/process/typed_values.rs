//! Tests that typed positions, rates and rules get their evident meaning, or a refusal that changes nothing.

use serde_json::{Value, json};
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use wire::record::BatchBuilder;

use crate::broker::{Broker, Folder};
use crate::cli::Cli;
use crate::client::{Client, TOPIC};
use crate::commands::{numbers, produce};
use crate::http_api::client::Http;
use crate::http_api::{column, http_address};
use crate::security::start;

/// Starts a broker with an authorizer that allows everything to the anonymous user.
fn node(test: &str) -> (Folder, Broker, Cli, Http) {
    let folder = Folder::new(test);
    let flags = "--listen 127.0.0.1:0 --http 127.0.0.1:0 --set super.users=User:ANONYMOUS \
                 --set offsets.topic.num.partitions=1 \
                 --set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let broker = start(&folder, flags).expect("the broker starts");
    broker.await_log("metrics on ");
    let http = Http::new(http_address(&broker.log()));
    let cli = Cli::new(broker.address);
    (folder, broker, cli, http)
}

fn produce_at(client: &mut Client, timestamp: i64) {
    let mut batch = BatchBuilder::new();
    batch.append(timestamp, None, Some(b"value"), &[]);
    assert_eq!(client.produce_batch(batch.finish()).expect("the broker responds").0, 0);
}

#[test]
fn an_ambiguous_position_is_refused() {
    let (_folder, _broker, cli, http) = node("typed-ambiguous");
    cli.ok("topic create t");
    produce(&cli, "t", numbers(0..100));
    cli.ok("group seek g --topic t --to Earliest --yes");
    let seconds = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let spelling = format!("@{seconds}000");
    for (words, status, message) in [
        ("topic trim t --yes --to -7", 2, "-7d"),
        ("topic trim t --yes --to 2999-01-01", 2, "in the future"),
        ("topic trim t --yes --to 7d", 2, "write -7d"),
        (&format!("topic trim t --yes --to {seconds}"), 1, &spelling),
        (&format!("group seek g --yes --to {seconds}"), 1, &spelling),
        (&format!("group seek g --yes --to {seconds}000"), 1, &spelling),
        (&format!("group seek g --yes --to @{seconds}"), 2, &spelling),
        (&format!("topic consume t --from {seconds}"), 1, &spelling),
        ("group seek g --yes --to 2027-02-30", 2, "day"),
    ] {
        cli.fails(words, status, message);
    }
    http.get(&format!("groups/g/offsets/preview?to={seconds}")).expect_problem(400, &spelling);
    http.get("groups/g/offsets/preview?to=+5").expect_problem(400, "%2B");
    assert_eq!(cli.json("group describe g")["partitions"][0]["lag"], 100);
    assert_eq!(cli.ok("topic consume t"), numbers(0..100));
    assert!(cli.ok("group seek g --yes --to 5,000").contains("offset 5,000"));
}

#[test]
fn a_time_is_shown_as_it_was_understood() {
    let (_folder, broker, cli, http) = node("typed-times");
    let mut client = Client::connect(broker.address).unwrap();
    cli.ok(&format!("topic create {TOPIC} -c retention.ms=-1"));
    // 2020-01-04, at 12:30 and 13:30 UTC.
    [1_578_141_000_000, 1_578_144_600_000].into_iter().for_each(|ms| produce_at(&mut client, ms));
    let seek = |time: &str| cli.with(&["--to", time]).json(&format!("group seek g --topic {TOPIC} --dry-run"));
    let preview = |query: &str| http.get(&format!("groups/g/offsets/preview?topic={TOPIC}&{query}"));
    let in_berlin = preview("to=2020-01-04%2014:00&zone=Europe/Berlin").expect(200).json();
    for plan in [seek("2020-01-04 13:00"), seek("2020-01-04T14:00+01:00"), in_berlin] {
        assert_eq!((&plan["to"]["text"], &plan["changes"][0]["new"]), (&json!("2020-01-04T13:00:00Z"), &json!(1)));
    }
    preview("to=2020-01-04&zone=Berlin").expect_problem(400, "time zone");
    let trimmed = cli.ok(&format!("topic trim {TOPIC} --to 2020-01-04T14:00+01:00 --yes"));
    assert!(trimmed.contains("before 2020-01-04T13:00:00Z") && trimmed.contains("up to 1 record"), "{trimmed}");
}

#[test]
fn records_without_a_timestamp_are_not_old() {
    let (_folder, broker, cli, _) = node("typed-ages");
    let mut client = Client::connect(broker.address).unwrap();
    cli.ok(&format!("topic create {TOPIC} -c retention.ms=-1"));
    let assert_refused = || {
        cli.fails(&format!("topic trim {TOPIC} --to -7d --yes"), 1, "without a timestamp");
        cli.fails(&format!("group seek g --topic {TOPIC} --to -7d --yes"), 1, "without a timestamp");
    };
    produce_at(&mut client, -1);
    assert_refused();
    // These records arrived before an old one.
    produce_at(&mut client, 1_000);
    assert!(cli.ok(&format!("topic trim {TOPIC} --to -7d --dry-run")).contains("Dry run"));
    produce_at(&mut client, -1);
    assert_refused();
    produce(&cli, TOPIC, "new\n");
    assert_refused();
    let mut mixed = BatchBuilder::new();
    [1_000, -1].into_iter().for_each(|ms| mixed.append(ms, None, Some(b"value"), &[]));
    cli.ok(&format!("topic trim {TOPIC} --to latest --yes"));
    assert_eq!(client.produce_batch(mixed.finish()).unwrap().0, 0);
    assert_refused();
    // A seek backwards skips nothing.
    cli.ok(&format!("group seek g --topic {TOPIC} --to latest --yes"));
    cli.ok("group seek g --to -7d --yes");
    assert_eq!(cli.ok(&format!("topic consume {TOPIC}")), "value\nvalue\n");
}

#[test]
fn an_amount_is_shown_as_it_was_understood() {
    let (_folder, _broker, cli, http) = node("typed-amounts");
    assert!(cli.ok("topic create t -c retention.bytes=2GB").contains("2147483648 (2 GiB)"));
    assert!(cli.ok("topic alter t -c retention.ms=7 --dry-run").contains("-> 7 (7 ms)"));
    assert!(cli.ok("cluster config set log.retention.ms=30D").contains("2592000000 (30 d)"));
    let altered = http.send("PATCH", "topics/t", json!({ "configs": { "retention.ms": "7d " } })).expect(200).json();
    assert_eq!(altered["configs"][0]["new"], "604800000");
    cli.fails("quota set --user app --produce 100Mb/s", 2, "bits");
    cli.fails("cluster rebalance --throttle 50 --yes", 2, "no unit");
    assert!(cli.ok("quota set --user app --produce 100mb/s").contains("100 MiB/s"));
    let plan = |throttle: Value| http.post("cluster/rebalance", json!({ "dry_run": true, "throttle": throttle }));
    for throttle in [json!("2 MiB/s"), json!(2 << 20)] {
        assert_eq!(plan(throttle).expect(200).json()["plan"]["throttle"], 2 << 20);
    }
    plan(json!("100Mb/s")).expect_problem(400, "bits");
}

#[test]
fn a_new_rule_has_its_evident_meaning_or_is_refused() {
    let (_folder, _broker, cli, http) = node("typed-rules");
    cli.ok("acl set --deny --operation read --user user:app --topic a,b");
    cli.ok("acl set --deny --operation read --user CN=app,OU=x --group a,b");
    let create = |fields: Value| {
        let mut acl = json!({ "principal": "app ", "operation": "read", "resource_type": "topic", "name": " c" });
        acl.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        http.post("acls", json!({ "acls": [acl] }))
    };
    create(json!({})).expect(204);
    for (flags, fields, message) in [
        ("--user Role:x --topic t", json!({ "principal": "Role:x" }), "the type Role"),
        ("--user Group:* --topic t", json!({ "principal": "Group:*" }), "no pattern"),
        ("--user app --topic t --host localhost", json!({ "host": "localhost" }), "IP address"),
        ("--user app --topic t --host 0.0.0.0", json!({ "host": "0.0.0.0" }), "for all hosts"),
        ("--user app --topic * --prefixed", json!({ "name": "*", "pattern": "prefixed" }), "the prefix *"),
        ("--user app --topic t*", json!({ "name": "t*" }), "no pattern"),
        ("--user app --cluster", json!({ "resource_type": "cluster", "name": null }), "no operation read"),
    ] {
        cli.fails(&format!("acl set --deny --operation read {flags}"), 2, message);
        create(fields).expect_problem(400, message);
    }
    let acls = cli.json("acl list");
    assert_eq!(column(&acls, "principal"), json!(["User:CN=app,OU=x", "User:app", "User:app", "User:app"]));
    assert_eq!(column(&acls, "name"), json!(["a,b", "a", "b", "c"]));
    assert_eq!(cli.json("quota set --user User:app --produce 1MiB")["quota"]["entity"]["user"], "app");
    cli.fails("quota set --user * --produce 1MiB", 2, "--default-user");
    assert_eq!(http.send("PUT", "users/User:app", json!({ "password": "p" })).expect(200).json()["name"], "app");
    let set = cli.run_with_input("user set User:app --password-file - --json", b"p").expect_status(0).json();
    assert_eq!(set["is_new"], false);
    cli.ok("user delete User:app --yes");
}

#[test]
fn a_stored_rule_without_an_effect_is_marked_and_deleted_alone() {
    let (_folder, broker, cli, http) = node("typed-stored-rules");
    let mut client = Client::connect(broker.address).unwrap();
    let denial = |(principal, name): (&'static str, &'static str)| AclCreation {
        resource_type: 2,
        resource_name: name.into(),
        resource_pattern_type: 3,
        principal: principal.into(),
        host: "*".into(),
        operation: 3,
        permission_type: 2,
    };
    let creations = [("User:app", "a"), ("User:app", "a,b"), ("User:user:app", "a")].map(denial).into();
    client.request(&CreateAclsRequest { creations }, 3, |_| ()).unwrap();
    let entity = vec![RequestEntityData { entity_type: "user".into(), entity_name: Some("User:app".into()) }];
    let ops = vec![OpData { key: "producer_byte_rate".into(), value: 1e6, remove: false }];
    let entries = vec![RequestEntryData { entity, ops }];
    client.request(&AlterClientQuotasRequest { entries, validate_only: false }, 1, |_| ()).unwrap();
    cli.ok("quota set --user app --produce 1MiB");

    let listed = http.get("acls").expect(200).json();
    let has_defect = listed["items"].as_array().unwrap().iter().map(|it| it["defect"].is_string());
    assert_eq!(Vec::from_iter(has_defect), [false, true, true]);
    assert_eq!(["acl list", "quota list"].map(|words| cli.ok(words).matches("(mistyped?)").count()), [2, 1]);
    cli.ok("acl set --deny --user other --topic a,b --operation read");
    assert!(cli.ok("acl delete --deny --user other --topic a,b --yes").contains("Deleted 2 ACLs"));
    cli.ok("acl delete --deny --topic a,b --yes");
    cli.ok("acl delete --deny --user user:app --yes");
    cli.ok("quota delete --user User:app --yes");
    assert_eq!(column(&cli.json("acl list --user user:app --topic a,b"), "name"), json!(["a"]));
    assert_eq!(column(&cli.json("quota list --user User:app"), "entity"), json!([{ "user": "app" }]));
}
