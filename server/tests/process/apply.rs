//! Tests `corelog apply` and `corelog export`.

use std::fs;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::create_acls::{AclCreation, CreateAclsRequest};

use crate::broker::{Broker, Folder, await_some, unsized_command};
use crate::cli::{Cli, Ran};
use crate::commands::{produce, single_node};
use crate::security::{start, write_file};
use crate::staging::{OPEN_BY_DEFAULT, Stage, WITH_ACLS, single_broker};

const AS_SUPER_USER: [&str; 2] = ["--set", "super.users=User:ANONYMOUS"];

const TEAM: &str = r#"
[[topic]]
name = "pay.orders"
partitions = 2
replicas = 1
config.retention.ms = "7d"

[[acl]]
principal = ["app", "Group:pay"]
topic = "pay."
prefixed = true
operations = ["read", "DescribeConfigs"]

[[acl]]
principal = "User:intern"
topic = "pay.orders"
operations = "all"
deny = true
host = "10.0.0.0/8"

[[quota]]
user = "app"
produce = "10MiB/s"
"#;

fn with_acls(test: &str, flags: [&str; 2]) -> (Folder, Broker, Cli) {
    let folder = Folder::new(test);
    let broker = single_broker(&folder, &[WITH_ACLS, flags]);
    let cli = Cli::new(broker.address);
    (folder, broker, cli)
}

fn apply(cli: &Cli, file: &str, flags: &str) -> Ran {
    cli.run_with_input(&format!("apply -f - {flags}"), file.as_bytes())
}

/// Asserts that `apply --yes` fails with `message`, and leaves the cluster as `witness` sees it.
#[track_caller]
fn assert_refused(cli: &Cli, witness: &Cli, file: &str, flags: &str, message: &str) {
    let before = witness.ok("export");
    let ran = apply(cli, file, &format!("--yes {flags}")).expect_status(1);
    assert!(ran.stderr.contains(message), "{ran:#?}");
    assert_eq!(witness.ok("export"), before);
}

fn acl(principal: &str, resource: &str, operation: &str) -> String {
    format!("[[acl]]\nprincipal = '{principal}'\n{resource}\noperations = ['{operation}']\n")
}

#[test]
fn apply_shows_a_diff_and_converges() {
    let (folder, _broker, cli) = single_node("commands-apply");
    let apply = |text: &str, flags: &str| {
        write_file(&folder, "topics.toml", text);
        cli.with(&["-f", &folder.path("topics.toml").to_string_lossy()]).run(&format!("apply {flags}"))
    };
    cli.ok("topic create old -c segment.ms=1h");
    let file = "[[topic]]\nname = 'new'\npartitions = 2\nconfig = { cleanup.policy = ['compact', 'delete'] }\n\
                [[topic]]\nname = 'old'\npartitions = 3\nreplicas = 1\n[topic.config]\n'retention.ms' = '1d'\n";
    let diff = "+ new: 2 partitions, 1 replica\n    cleanup.policy: compact,delete\n~ old\n    partitions: 1 -> 3\n    \
                retention.ms: 604800000 (7 d) -> 86400000 (1 d)\n    This can delete records: up to 0 records.\n";
    assert_eq!(apply(file, "").expect_status(2).stdout, diff);
    apply(file, "--dry-run").expect_status(0);
    for (wrong, right, message) in [
        ("replicas = 2", "replicas = 1", "topic alter --replicas 2 old"),
        ("partition = 3", "partitions = 3", "unknown field `partition`"),
        ("'new'", "'old'", "listed twice"),
        ("'soon'", "'1d'", "retention.ms"),
    ] {
        let ran = apply(&file.replace(right, wrong), "--yes").expect_status(1);
        assert!(ran.stderr.contains(message), "{ran:?}");
    }
    assert_eq!(cli.json("topic list").as_array().map(Vec::len), Some(1));

    // Of two concurrent runs, one may fail before or after its first change. A further run finishes the work.
    write_file(&folder, "topics.toml", file);
    let with_file = cli.with(&["-f", &folder.path("topics.toml").to_string_lossy()]);
    let runs = [(); 2].map(|()| with_file.command("apply --yes").spawn().expect("the process runs"));
    for run in runs {
        let ran = Ran::from(run.wait_with_output().expect("the process ends"));
        assert!(matches!(ran.status, 0 | 1 | 3), "{ran:?}");
    }
    apply(file, "--yes").expect_status(0);
    assert_eq!(apply(file, "--json").expect_status(0).json()["changes"], json!([]));
    let pruned = apply(file, "--prune-configs --yes --json").expect_status(0).json();
    assert_eq!(pruned["changes"][0]["configs"], json!([{"name": "segment.ms", "old": "3600000", "new": null}]));
}

#[test]
fn a_directory_of_files_sets_topics_acls_and_quotas() {
    let (folder, _broker, cli) = with_acls("apply-directory", AS_SUPER_USER);
    for directory in ["git/teams", "git/.git", "empty"] {
        fs::create_dir_all(folder.path(directory)).expect("the folder is writable");
    }
    std::os::unix::fs::symlink("..", folder.path("git/teams/up")).expect("the folder is writable");
    write_file(&folder, "git/teams/pay.TOML", TEAM);
    write_file(&folder, "git/defaults.toml", "[[quota]]\ndefault-ip = true\nconnections = 500");
    write_file(&folder, "git/README.md", "Not TOML");
    write_file(&folder, "git/.git/config.toml", "Not TOML");
    let with = |names: &[&str]| {
        names.iter().fold(cli.with(&["-f"]), |cli, name| cli.with(&[&folder.path(name).to_string_lossy()]))
    };
    let diff = "\
+ pay.orders: 2 partitions, 1 replica
    retention.ms: 604800000 (7 d)
+ quota for default ip
    connections: 500/s
+ quota for user app
    produce: 10 MiB/s
+ ACL for Group:pay: allow describe-configs,read on the topic prefix pay.
+ ACL for User:app: allow describe-configs,read on the topic prefix pay.
+ ACL for User:intern from 10.0.0.0/8: deny all on the topic pay.orders
";
    assert_eq!(with(&["git"]).run("apply").expect_status(2).stdout, diff);
    assert_eq!(cli.ok("export"), "topic = []\n");
    apply(&cli, "topic = []", "--check --scope all").expect_status(0);
    let applied = with(&["git", "git/defaults.toml"]).ok("apply --yes");
    assert_eq!(applied, format!("{diff}Applied the changes to 1 topic, 2 quotas and 5 ACLs.\n"));
    assert_eq!(with(&["git"]).ok("apply --check --scope all"), "The cluster matches the files.\n");

    write_file(&folder, "copy.toml", TEAM);
    with(&["git", "copy.toml"]).fails("apply", 1, "line 2: the topic pay.orders is listed twice, first in ");
    with(&["git", "empty"]).fails("apply", 1, "has no file whose name ends in .toml");
    write_file(&folder, "git/generated.toml", "");
    with(&["git"]).fails("apply --prune --scope all --yes", 1, "generated.toml is invalid: it lists no topics");
}

#[test]
fn a_mistake_in_a_file_is_named_with_its_line() {
    let cli = Cli::new("127.0.0.1:1");
    for (right, wrong, message) in [
        ("\"app\", ", "\"app-*\", ", "line 8: the user \"app-*\" is no pattern"),
        ("\"pay.\"", "\"pay.*\"", "line 8: the topic \"pay.*\" is no pattern"),
        ("\"read\"", "\"raed\"", "no operation \"raed\""),
        ("\"read\"", "\"cluster-action\"", "a topic has no operation cluster-action"),
        ("operations = \"all\"", "operations = []", "line 14: the list operations is empty"),
        ("operations = \"all\"", "", "missing the key operations"),
        ("prefixed = true", "group = 'g'", "both topic and group"),
        ("topic = \"pay.\"", "", "has no resource"),
        ("deny = true", "denied = true", "line 18: unknown field `denied`"),
        ("deny = true", "deny = 'true'", "line 18: invalid type"),
        ("10.0.0.0/8", "example.org", "must be an IP address"),
        ("10MiB/s", "10Mbit/s", "line 21: produce: Mbit counts bits"),
        ("\"10MiB/s\"", "10", "has no unit"),
        ("\"10MiB/s\"", "0", "above 0"),
        ("produce = \"10MiB/s\"", "", "has no limit"),
        ("produce = \"10MiB/s\"", "connections = 5", "only for an ip"),
        ("user = \"app\"", "user = '*'", "write default-user = true"),
        ("user = \"app\"", "", "a quota is for a user"),
        ("[[quota]]", "[[quota]]\nuser = 'User:app'\nmutations = 1\n[[quota]]", "quota for user app is listed twice"),
    ] {
        let ran = apply(&cli, &TEAM.replace(right, wrong), "--yes").expect_status(1);
        assert!(ran.stderr.contains(message), "{wrong}: {ran:#?}");
    }
    for (flags, message) in [
        ("--prune", "--scope"),
        ("--scope all", "needs --check or --prune"),
        ("--prune --scope acls=", "the prefix is empty"),
        ("--prune --scope acls=pay.*", "without *"),
        ("--prune --scope pay.", "expected all, "),
    ] {
        cli.fails(&format!("apply -f - {flags}"), 2, message);
    }
}

#[test]
fn check_finds_each_kind_of_drift_and_pruning_stays_in_its_scope() {
    let (_folder, _broker, cli) = with_acls("apply-drift", AS_SUPER_USER);
    let scope = "--scope topics=pay. --scope acls=pay. --scope principal=app";
    let check = |file: &str| apply(&cli, file, &format!("--check {scope}"));
    assert!(check(TEAM).expect_status(3).stdout.starts_with("+ pay.orders: 2 partitions"));
    cli.ok("topic create other -c retention.ms=1d");
    cli.ok("acl set --user other --topic other --topic * --operation read");
    cli.ok("acl set --user other --topic pay --prefixed --operation read");
    cli.ok("quota set --user other --client-id app --produce 1MiB/s");
    apply(&cli, TEAM, "--yes").expect_status(0);
    let clean = cli.ok("export");
    for (by_hand, drift, needs_scope) in [
        ("topic alter pay.orders -c retention.ms=9d", "retention.ms: 777600000 (9 d) -> 604800000", false),
        ("topic alter pay.orders --unset retention.ms -y", "    retention.ms: ", false),
        ("topic alter pay.orders -c segment.ms=1h", "segment.ms: 3600000 (1 h) -> the default", false),
        ("acl delete --user intern --deny -y", "+ ACL for User:intern", false),
        ("quota set --user app --produce 1MiB/s", "produce: 1 MiB/s -> 10 MiB/s", false),
        ("quota set --user app --produce 10485761", "produce: 10485761 B/s -> 10485760 B/s", false),
        ("quota set --user app --mutations 5", "mutations: 5/s -> none", false),
        ("quota delete --user app -y", "+ quota for user app", false),
        ("acl set --user x --group pay.g --operation read", "- ACL for User:x: allow read on the group pay.g", true),
        ("acl set --user app --cluster --operation alter", "- ACL for User:app: allow alter on the cluster", true),
        ("quota set --user app --client-id c --consume 1MiB/s", "- quota for user app, client-id c", true),
    ] {
        check(TEAM).expect_status(0);
        cli.ok(by_hand);
        let drifted = cli.ok("export");
        let ran = apply(&cli, TEAM, &format!("--check --yes --prune {scope}")).expect_status(3);
        assert!(ran.stdout.contains(drift), "{by_hand}: {ran:#?}");
        apply(&cli, TEAM, "--check").expect_status(if needs_scope { 0 } else { 3 });
        if needs_scope {
            apply(&cli, TEAM, "--yes --prune-configs").expect_status(0);
        }
        assert_eq!(cli.ok("export"), drifted, "{by_hand}");
        apply(&cli, TEAM, &format!("--yes --prune-configs --prune {scope}")).expect_status(0);
        assert_eq!(cli.ok("export"), clean, "{by_hand}");
    }
    for (right, wrong, drift) in [
        ("partitions = 2", "partitions = 3", "partitions: 2 -> 3"),
        ("partitions = 2", "partitions = 1", "! pay.orders: The topic has 2 partitions"),
        ("replicas = 1", "replicas = 3", "! pay.orders: The replication factor is 1"),
    ] {
        assert!(check(&TEAM.replace(right, wrong)).expect_status(3).stdout.contains(drift), "{wrong}");
    }
    cli.ok("topic create pay.stray");
    apply(&cli, TEAM, &format!("--yes --prune {scope}")).expect_status(0);
    let ran = apply(&cli, TEAM, &format!("--check --json {scope}")).expect_status(3);
    assert_eq!(ran.json()["unlisted_topics"], json!(["pay.stray"]));
    let mistyped = apply(&cli, TEAM, "--check --scope acls=pya.").expect_status(0);
    assert!(mistyped.stderr.contains("nothing in the scope acls=pya."), "{mistyped:#?}");
}

/// Starts a broker on which `root` is a super user, and returns the command lines of `root` and `ops`.
fn with_users(folder: &Folder, flags: &str) -> (Broker, Cli, Cli) {
    write_file(folder, "users", "root=secret\nops=secret\n");
    let acls = WITH_ACLS.join(" ");
    let flags =
        format!("--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users --set super.users=User:root {acls} {flags}");
    let broker = start(folder, flags.trim_end()).expect("the broker starts");
    let [root, ops] = ["root", "ops"].map(|user| {
        let login = format!("sasl.jaas.config=ScramLoginModule required username={user} password=secret;");
        write_file(folder, user, &format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n{login}"));
        Cli::new(broker.address).with(&["--command-config", &folder.path(user).to_string_lossy()])
    });
    (broker, root, ops)
}

#[test]
fn the_caller_keeps_its_own_access() {
    let folder = Folder::new("apply-own-access");
    let (_broker, root, ops) = with_users(&folder, "--set allow.everyone.if.no.acl.found=false");
    let on_cluster = acl("ops", "cluster = true", "all");
    let on_topics = acl("ops", "topic = '*'", "all");
    let file = format!("{TEAM}{on_cluster}{on_topics}");
    apply(&root, &file, "--yes").expect_status(0);
    let prune = "--prune --scope all";
    for (wrong, lost) in [
        (
            file.replace(&on_cluster, ""),
            "User:ops would lose alter, describe, alter-configs, describe-configs on the c",
        ),
        (file.replace(&on_topics, ""), "on the topic pay.orders"),
        (file.replace("cluster = true", "cluster = true\nhost = '10.0.0.1'"), "User:ops would lose alter"),
        (file.clone() + &acl("*", "cluster = true\ndeny = true", "alter"), "would lose alter on the cluster"),
        (file.clone() + &acl("ops", "cluster = true\ndeny = true\nhost = '127.0.0.0/8'", "all"), "would lose alter"),
    ] {
        assert_refused(&ops, &root, &format!("{wrong}[[topic]]\nname = 'new'"), prune, lost);
    }
    let elsewhere = acl("*", "cluster = true\ndeny = true\nhost = '10.0.0.0/8'", "all");
    apply(&ops, &elsewhere, "--yes").expect_status(0);
    // One way of access may replace another, and a super user needs none.
    apply(&ops, &file.replace("'ops'", "'*'"), &format!("--yes {prune}")).expect_status(0);
    apply(&root, TEAM, &format!("--yes {prune}")).expect_status(0);
    assert_eq!(root.json("acl list --cluster"), json!([]));
}

#[test]
fn the_caller_keeps_its_access_through_a_group() {
    let folder = Folder::new("apply-own-group");
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("the seed has 32 bytes");
    let jwks = json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key().as_ref()) }] });
    write_file(&folder, "jwks", &jwks.to_string());
    let claims =
        json!({ "sub": "ada", "groups": ["ops", "staff"], "aud": "a", "iss": "a", "iat": 1, "exp": 1u64 << 33 });
    let signed = format!("{}.{}", encode(br#"{"alg":"EdDSA"}"#), encode(claims.to_string().as_bytes()));
    write_file(&folder, "token", &format!("{signed}.{}", encode(key.sign(signed.as_bytes()).as_ref())));
    let url = |name: &str| format!("endpoint.url=file://{}", folder.path(name).display());
    let settings =
        ["expected.audience=a", "expected.issuer=a", "groups.claim.name=groups", &format!("jwks.{}", url("jwks"))]
            .map(|setting| format!("--set sasl.oauthbearer.{setting}"));
    let mechanisms = "--set sasl.enabled.mechanisms=OAUTHBEARER,SCRAM-SHA-256";
    let (broker, root, _) = with_users(&folder, &format!("{mechanisms} {}", settings.join(" ")));
    let login = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\nsasl.oauthbearer.token.";
    write_file(&folder, "ada", &format!("{login}{}", url("token")));
    let ada = Cli::new(broker.address).with(&["--command-config", &folder.path("ada").to_string_lossy()]);
    let allowed = |group: &str| acl(&format!("Group:{group}"), "cluster = true", "all");
    let denied = |group: &str| acl(&format!("Group:{group}"), "cluster = true\ndeny = true", "alter");
    apply(&root, &(allowed("ops") + &allowed("others")), "--yes").expect_status(0);
    for file in [allowed("others"), allowed("ops") + &denied("staff")] {
        assert_refused(&ada, &root, &file, "--prune --scope acls", "User:ada would lose alter");
    }
    apply(&ada, &(allowed("staff") + &denied("others")), "--yes --prune --scope acls").expect_status(0);
    assert_eq!(ada.json("acl list").as_array().map(Vec::len), Some(2));
}

#[test]
fn an_open_cluster_keeps_the_last_acl_of_a_resource() {
    let folder = Folder::new("apply-last-acl");
    let (_broker, root, ops) = with_users(&folder, &OPEN_BY_DEFAULT.join(" "));
    let denial = acl("intern", "cluster = true\ndeny = true", "all");
    assert_refused(&ops, &root, &denial, "", "your own access");
    let base = denial + &acl("ops", "cluster = true", "all");
    let literal = acl("app", "group = 'pay.g'", "read");
    let prefix = acl("app", "group = 'pay.'\nprefixed = true", "read");
    let wildcard = acl("app", "transactional-id = '*'", "write");
    apply(&ops, &format!("{base}{literal}{prefix}{wildcard}"), "--yes").expect_status(0);
    let prune = "--prune --scope acls";
    for (file, resource) in [
        (format!("{base}{literal}{wildcard}"), "the group prefix pay., which allow.everyone"),
        (format!("{base}{literal}{prefix}"), "the transactional-id *, "),
        (format!("{literal}{prefix}{wildcard}"), "the cluster, "),
    ] {
        assert_refused(&root, &root, &file, prune, &format!("the last ACL of {resource}"));
    }
    // The prefix still covers the group.
    let ran = apply(&ops, &format!("{base}{prefix}{wildcard}"), &format!("--yes --json {prune}")).expect_status(0);
    assert_eq!(ran.json()["acls"]["removed"][0]["name"], "pay.g");
}

#[test]
fn denials_are_added_first_and_removed_last() {
    let folder = Folder::new("apply-order");
    let audit_log = folder.path("audit.log");
    let broker = single_broker(&folder, &[WITH_ACLS, AS_SUPER_USER, ["--audit-log", &audit_log.to_string_lossy()]]);
    let cli = Cli::new(broker.address);
    let file = |allowed: &str, denied: &str| {
        acl(allowed, "topic = 't'", "read") + &acl(denied, "topic = 't'\ndeny = true", "read")
    };
    apply(&cli, &file("old-allowed", "old-denied"), "--yes").expect_status(0);
    apply(&cli, &file("new-allowed", "new-denied"), "--yes --prune --scope acls").expect_status(0);
    // A response does not wait for the file.
    broker.stop();
    let log = fs::read_to_string(audit_log).expect("the audit log exists");
    let lines = Vec::from_iter(log.lines());
    let last_line = |user| lines.iter().rposition(|line| line.contains(user)).expect("each change is logged");
    let order = ["new-denied", "new-allowed", "old-allowed", "old-denied"].map(last_line);
    assert!(order.is_sorted_by(|a, b| a < b), "{log}");
}

#[test]
fn a_reader_can_check_and_an_export_hides_nothing_silently() {
    let folder = Folder::new("apply-reader");
    let (_broker, root, ops) = with_users(&folder, "");
    apply(&root, &format!("{TEAM}[[topic]]\nname = 'secret'"), "--yes").expect_status(0);
    root.ok("acl set --user ops --topic pay. --prefixed --operation describe,describe-configs");
    ops.fails("export", 1, "needs Describe on the cluster");
    let partial = ops.run("export --scope topics").expect_status(0);
    let warning = "Topics that you may not describe are missing";
    assert!(partial.stdout.starts_with(&format!("# {warning}")) && partial.stderr.contains(warning), "{partial:#?}");

    root.ok("acl set --user ops --cluster --operation describe,describe-configs");
    let refused = ops.run("export").expect_status(1);
    assert!(refused.stdout.is_empty() && refused.stderr.contains("on the topic secret"), "{refused:#?}");
    let export = "export --scope topics=pay. --scope acls --scope quotas";
    assert_eq!(ops.ok(export), root.ok(export));
    apply(&ops, TEAM, "--check").expect_status(0);
    apply(&ops, &TEAM.replace("partitions = 2", "partitions = 3").replace("app", "new"), "--check").expect_status(3);
    root.ok("acl set --user ops --topic pay. --prefixed --operation create");
    let file = format!("[[topic]]\nname = 'pay.new'\n{}", acl("x", "topic = 't'", "read"));
    assert_refused(&ops, &root, &file, "", "needs Alter on the cluster");
}

#[test]
fn the_plan_names_every_topic_that_the_cluster_refuses() {
    let (_folder, _broker, cli) = single_node("apply-refused");
    let file = "[[topic]]\nname = 'fine'\n[[topic]]\nname = 'huge'\npartitions = 10001\n\
                [[topic]]\nname = 'wide'\nreplicas = 2";
    for reason in ["\n  huge: Excessively large", "\n  wide: "] {
        assert_refused(&cli, &cli, file, "", reason);
    }
    assert_refused(&cli, &cli, "[[topic]]\nname = 'a.b'\n[[topic]]\nname = 'a_b'", "", "collides with a.b");
    assert_refused(&cli, &cli, TEAM, "", "authorizer.class.name");
}

#[test]
fn an_export_has_whatever_a_cluster_can_hold() {
    let (_folder, broker, cli) = with_acls("export-odd", AS_SUPER_USER);
    let stage = Stage(broker.address);
    let throttle = ("leader.replication.throttled.replicas", "*");
    let configs = [("retention.ms", "86400001"), ("segment.ms", " 3600000"), ("min.cleanable.dirty.ratio", "0.50")];
    stage.create("-1.e", &[&[0], &[0]], &[&configs[..], &[throttle, ("cleanup.policy", "compact, delete")]].concat());
    cli.ok("topic create _schemas");
    cli.ok("topic create true -c retention.bytes=1536MiB -c retention.ms=-1 -c preallocate=true");
    stage.await_coordinator(0, "g");
    let odd = ["a,b", " a", "a*", "*", "\"a\"", "it's\r\n\t\\\0\u{7f}\u{1b}[2J\u{202e}\u{feff}é😀"];
    let mut creations = Vec::new();
    for (text, resource_type) in odd.into_iter().flat_map(|text| (2..=7).map(move |kind| (text, kind))) {
        for (principal, host) in
            [(format!("User:{text}"), "*"), (format!("Role:{text}"), text), ("User:a".into(), "::1")]
        {
            creations.extend([(3, 2, 3), (4, 9, 2)].map(|(resource_pattern_type, operation, permission_type)| {
                AclCreation {
                    resource_type,
                    resource_name: if resource_type == 4 { "kafka-cluster" } else { text }.into(),
                    resource_pattern_type,
                    principal: principal.clone().into(),
                    host: host.into(),
                    operation,
                    permission_type,
                }
            }));
        }
    }
    stage.succeed(&CreateAclsRequest { creations }, 3, |response| {
        (response.results.iter().map(|it| it.error_code).max().unwrap(), ())
    });
    let names = odd.into_iter().chain(["<default>", "User:a", "CN=a, O=b"]).map(Some).chain([None]);
    let values = [1.0, 1e-9, 1_000.000_000_1, 10_485_761.0, 9e18, 1_048_576.0].into_iter().cycle();
    let entry = |entity: &[(&'static str, Option<&'static str>)], key: &'static str, value| {
        let entity = entity
            .iter()
            .map(|(kind, name)| RequestEntityData { entity_type: (*kind).into(), entity_name: name.map(Into::into) });
        RequestEntryData { entity: entity.collect(), ops: vec![OpData { key: key.into(), value, remove: false }] }
    };
    let mut entries = Vec::from_iter(names.zip(values).flat_map(|(name, value)| {
        [
            entry(&[("user", name)], "producer_byte_rate", value),
            entry(&[("user", name), ("client-id", None)], "request_percentage", value + 0.1),
            entry(&[("client-id", name.or(Some("c")))], "consumer_byte_rate", value),
        ]
    }));
    entries.extend([Some("::ffff:10.0.0.1"), None].map(|ip| entry(&[("ip", ip)], "connection_creation_rate", 900.0)));
    stage.succeed(&AlterClientQuotasRequest { entries, validate_only: false }, 1, |response| {
        (response.entries.iter().map(|it| it.error_code).max().unwrap(), ())
    });

    let export = cli.ok("export");
    assert!(export.contains("config.\"retention.bytes\" = \"1.5GiB\"\n"), "{export}");
    assert!(
        !["__consumer_offsets", "_schemas", "throttled", "\u{1b}"].iter().any(|it| export.contains(it)),
        "{export}"
    );
    apply(&cli, &export, "--check --scope all").expect_status(0);
    let (_folder, _broker, copy) = with_acls("export-odd-copy", AS_SUPER_USER);
    let plan = apply(&copy, &export, "--yes").expect_status(0).stdout;
    assert!(plan.contains("(mistyped?)") && !plan.contains('\u{1b}'), "{plan}");
    assert_eq!(copy.ok("export"), export);
    for words in ["acl list", "quota list", "export"] {
        assert_eq!(copy.json(words), cli.json(words), "{words}");
    }
    apply(&copy, "acl = []", "--yes --prune --scope all").expect_status(0);
    assert_eq!([copy.json("acl list"), copy.json("quota list")], [json!([]), json!([])]);
}

#[test]
fn a_mirror_keeps_its_topics_and_acls() {
    let (_folder, source, old) = with_acls("export-source", AS_SUPER_USER);
    apply(&old, TEAM.replace(", \"Group:pay\"", "").as_str(), "--yes").expect_status(0);
    produce(&old, "pay.orders", "v\n");
    let folder = Folder::new("export-mirror");
    fs::create_dir(folder.path("mirrors")).expect("the folder is writable");
    write_file(&folder, "mirrors/move.properties", &format!("bootstrap.servers={}", source.address));
    let directory = folder.path("mirrors").display().to_string();
    let broker = single_broker(&folder, &[WITH_ACLS, AS_SUPER_USER, ["--mirror-dir", &directory]]);
    let cli = Cli::new(broker.address);
    cli.ok("mirror create move --topics .* --acls");
    await_some("the copy", || (cli.run("topic consume pay.orders").stdout == "v\n").then_some(()));
    let export = cli.ok("export");
    assert!(export.contains("leaves out 1 mirrored topic") && !export.contains("[[topic]]"), "{export}");
    assert!(export.contains("# The ACLs include those that the mirror move copies."), "{export}");
    apply(&cli, &export, "--check --scope all").expect_status(0);
    assert_refused(&cli, &cli, "acl = []", "--prune --scope acls", "The mirror move copies ACLs");
    cli.ok("mirror failover move --yes");
    await_some("the writable topic", || cli.ok("export").contains("name = \"pay.orders\"").then_some(()));
}

#[test]
fn a_request_has_no_more_partitions_than_a_broker_accepts() {
    let folder = Folder::new("apply-partitions");
    let (_broker, cli) = large_broker(&folder, &["--set", "num.partitions=300"]);
    let file = String::from_iter((0..40).map(|number| format!("[[topic]]\nname = 't{number}'\n")));
    assert_eq!(apply(&cli, &file, "--dry-run").expect_status(0).stdout.matches(": 300 partitions").count(), 40);
}

fn large_broker(folder: &Folder, flags: &[&str]) -> (Broker, Cli) {
    let mut command = unsized_command(folder);
    command.args(["--memory", "1GiB", "--journal", "16MiB", "--listen", "127.0.0.1:0", "--http", "off"]);
    let broker =
        Broker::spawn(folder, command.args(WITH_ACLS).args(AS_SUPER_USER).args(flags)).expect("the broker starts");
    let cli = Cli::new(broker.address).with(&["--timeout", "2m"]);
    (broker, cli)
}

#[test]
#[ignore = "long"]
fn the_export_of_a_large_cluster_makes_an_empty_cluster_equal() {
    let file = String::from_iter((0..5_000).map(|number| {
        let resource = format!("topic = 't{number}'\ndeny = {}", number % 9 == 0);
        let topic = format!("[[topic]]\nname = 't{number}'\nconfig.retention.ms = '{}h'\n", 1 + number % 500);
        topic + &acl(&format!("app{}", number % 70), &resource, "write") + &acl("Group:readers", &resource, "read")
    })) + "[[quota]]\ndefault-user = true\nproduce = '1MiB/s'";
    let exported = |test: &str, file: &str| {
        let folder = Folder::new(test);
        let (_broker, cli) = large_broker(&folder, &[]);
        apply(&cli, file, "--yes").expect_status(0);
        let count = |words| cli.json(words).as_array().map(Vec::<Value>::len);
        assert_eq!([count("topic list"), count("acl list")], [Some(5_000), Some(10_000)]);
        let export = cli.ok("export");
        apply(&cli, file, "--check --scope all").expect_status(0);
        apply(&cli, "acl = []", "--yes --prune --scope acls").expect_status(0);
        assert_eq!(count("acl list"), Some(0));
        export
    };
    let export = exported("export-large", &file);
    assert!(exported("export-large-copy", &export) == export);
}

#[test]
fn values_are_compared_by_their_meaning() {
    let (_folder, _broker, cli) = single_node("apply-meaning");
    cli.ok("topic create t -c cleanup.policy=compact,delete -c min.cleanable.dirty.ratio=1");
    let check = |text: &str| cli.run_with_input("apply -f - --check", text.as_bytes());
    let file =
        "[[topic]]\nname = 't'\n[topic.config]\ncleanup.policy = 'delete,compact'\nmin.cleanable.dirty.ratio = 1.0\n";
    check(file).expect_status(0);
    assert!(check(&format!("{file}segment.bytes = '1GiB'")).expect_status(3).stdout.contains("from the default ->"));
    assert!(check("[topic]\nname = 't'").expect_status(1).stderr.contains("[[topic]]"));
}
