//! Tests `corelog mirror` between two single-node brokers.

use std::fs;
use std::io::Read;
use std::process::Command;

use flate2::read::GzDecoder;
use serde_json::{Value, json};

use crate::broker::{Broker, Folder, await_some};
use crate::cli::Cli;
use crate::commands::{numbers, produce, single_node};
use crate::http_api::client::Http;
use crate::http_api::{column, http_address};
use crate::security::{start, write_file};
use crate::staging::{OPEN_BY_DEFAULT, WITH_ACLS};

/// A broker whose `--mirror-dir` is the directory `mirrors` in its folder.
struct Site {
    broker: Broker,
    cli: Cli,
    folder: Folder,
}

impl Site {
    /// `flags` are separated by spaces.
    fn start(test: &str, flags: &str) -> Site {
        let folder = Folder::new(test);
        fs::create_dir(folder.path("mirrors")).expect("the folder is writable");
        let flags = format!("--listen 127.0.0.1:0 --mirror-dir mirrors {flags}");
        let broker = start(&folder, flags.trim_end()).expect("the broker starts");
        Site { cli: Cli::new(broker.address), broker, folder }
    }

    fn write_source(&self, mirror: &str, address: impl std::fmt::Display, settings: &str) {
        let text = format!("bootstrap.servers={address}\n{settings}");
        write_file(&self.folder, &format!("mirrors/{mirror}.properties"), &text);
    }

    fn committed(&self, group: &str) -> Value {
        self.cli.json(&format!("group describe {group}"))["partitions"][0]["committed"].clone()
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in:\n{text}");
}

#[test]
fn the_pages_of_a_mirror_have_each_topic_once() {
    let old = Site::start("mirror-pages-old", "");
    let new = Site::start("mirror-pages-new", "--http 127.0.0.1:0");
    new.write_source("move", old.broker.address, "");
    old.cli.ok("topic create a ab b ignored z -p 2");
    new.cli.ok("topic create ignored");
    new.cli.ok("mirror create move --topics .*");
    let http = Http::new(http_address(&new.broker.log()));
    let page = |query: &str| http.get(&format!("mirrors/move/topics?{query}")).expect(200).json();
    await_some("the topics", || (page("limit=1")["total"] == 5).then_some(()));
    for limit in [1, 2, 5] {
        let topics = http.all_pages(&format!("mirrors/move/topics?limit={limit}"));
        assert_eq!(column(&topics, "name"), json!(["a", "ab", "b", "ignored", "z"]));
        assert_eq!(column(&topics, "partitions"), json!([2, 2, 2, 0, 2]));
    }
    assert_eq!(page("limit=1&search=b")["total"], 2);
    let mirrors_of = |topic: &str| http.get(&format!("mirrors?topic={topic}")).expect(200).json()["total"].clone();
    assert_eq!(["a", "b", "ignored", "absent"].map(mirrors_of), [1, 1, 0, 0]);
}

#[test]
#[ignore = "long"]
fn topics_and_groups_move_to_another_cluster_and_back() {
    let old = Site::start("mirror-old", "");
    let new = Site::start("mirror-new", "");
    new.write_source("move", old.broker.address, "");
    old.write_source("back", new.broker.address, "");
    old.cli.ok("topic create orders -p 2");
    old.cli.ok("topic create prices -c cleanup.policy=compact");
    old.cli.ok("topic create other");
    produce(&old.cli, "orders -p 0", numbers(0..10));
    produce(&old.cli, "prices --key-separator :", "a:1\nb:2\na:3\n");

    let create = "mirror create move --topics orders|prices --groups .*";
    assert_has(&new.cli.ok(&format!("{create} --dry-run")), &["2 matching topics with 3 partitions", "Dry run"]);
    assert_eq!(new.cli.json("mirror status"), json!([]));
    new.cli.ok(create);
    new.cli.fails(create, 1, "exists");
    produce(&old.cli, "orders -p 0", numbers(10..20));
    old.cli.ok("group seek billing --topic orders:0 --to 15 --yes");
    assert_has(&new.cli.ok("mirror sync move --timeout 1m"), &["the offsets of 1 group"]);
    assert_eq!(new.committed("billing"), 15);
    assert_eq!(new.cli.ok("topic consume orders"), numbers(0..20));

    let status = new.cli.json("mirror status move");
    assert_eq!([&status["topics"], &status["partitions"]["mirroring"]], [2, 3], "{status}");
    assert_has(&new.cli.ok("mirror status"), &["move", "mirroring"]);
    assert_has(&new.cli.ok("mirror status move --partitions"), &["orders-1", "prices-0"]);
    assert_has(&new.cli.ok("mirror verify move"), &["23 offsets in 3 partitions", "matches the source"]);
    new.cli.fails("mirror verify move --topics other", 1, "matches no topic");
    assert_has(&new.cli.run_with_input("topic produce orders", b"early").expect_status(1).stderr, &["mirror"]);
    assert_eq!(new.cli.json("mirror alter move --rate 10MiB/s")["settings"]["rate"], 10 << 20);
    new.cli.fails("mirror delete move", 1, "--delete-topics");
    assert_has(&new.cli.ok("mirror failover move --dry-run"), &["aborted in another", "Dry run"]);

    new.cli.fails("mirror promote move", 2, "--yes");
    new.cli.ok("mirror promote move --yes --no-wait");
    await_some("the promotion to ask for a fence", || {
        new.cli.run("mirror status move").stdout.contains("still accepts producers").then_some(())
    });
    new.cli.ok("mirror promote move --cancel");
    for topic in ["orders", "prices"] {
        old.cli.ok(&format!("topic alter {topic} -c read.only=true"));
    }
    assert_has(&new.cli.ok("mirror promote move --yes"), &["Promoted 2 topics with 3 partitions"]);
    produce(&new.cli, "orders -p 0", numbers(20..25));
    new.cli.ok("mirror verify move");

    let created = old.cli.run("mirror create back --topics orders|prices").expect_status(0);
    assert_has(&created.stderr, &["ignores 2 topics", "orders, prices"]);
    assert_has(&old.cli.ok("mirror attach back --yes"), &["Attached 2 topics"]);
    await_some("the new records to return", || {
        (old.cli.run("topic consume orders").stdout == numbers(0..25)).then_some(())
    });
    old.cli.ok("mirror verify back");

    new.cli.ok("mirror delete move");
    assert_eq!(new.cli.ok("topic consume orders"), numbers(0..25));
    drop(new);
    assert_has(&old.cli.ok("mirror failover back --topics orders --yes"), &["CUT", "orders-1"]);
    produce(&old.cli, "orders -p 0", numbers(25..30));
    old.cli.fails("mirror delete back --delete-topics", 2, "--yes");
    assert_eq!(old.cli.json("mirror delete back --delete-topics --yes")["deleted_topics"], json!(["prices"]));
    assert_eq!(old.cli.json("mirror status"), json!([]));
    assert_eq!(old.cli.ok("topic consume orders"), numbers(0..30));
}

#[test]
fn bad_input_is_explained_and_reveals_no_secret() {
    const RIGHT: &str = "right-hunter2";
    const WRONG: &str = "wrong-hunter2";
    let create = "mirror create m --topics .*";
    let (folder, broker, cli) = single_node("mirror-no-dir");
    cli.fails(create, 1, "--mirror-dir");
    broker.stop();
    let refusal = start(&folder, "--listen 127.0.0.1:0 --mirror-dir missing").err().expect("the broker does not start");
    assert_has(&refusal, &["--mirror-dir missing", "existing directory"]);

    let folder = Folder::new("mirror-sasl-source");
    write_file(&folder, "users", &format!("copier={RIGHT}\n"));
    let source = start(&folder, "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users").expect("it starts");
    let site = Site::start("mirror-bad-input", &[WITH_ACLS, OPEN_BY_DEFAULT].concat().join(" "));
    let cli = &site.cli;
    let fails = |words: &str, parts: &[&str]| {
        let ran = cli.run(words).expect_status(1);
        assert_has(&ran.stderr, parts);
        assert!(!format!("{ran:?}").contains("hunter2") && !ran.stderr.contains("may have been made"), "{ran:#?}");
    };
    let login = |password: &str| {
        let jaas = format!("sasl.jaas.config=ScramLoginModule required username=copier password=\"{password}\";");
        format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\n{jaas}")
    };
    fails(create, &["mirrors/m.properties", "bootstrap.servers"]);
    fails("mirror create ../m --topics .*", &["The name of a mirror"]);
    fails("mirror create m --topics *", &["regular expression"]);
    fails("mirror status m", &["There is no mirror m"]);
    site.write_source("m", "no-port", &login(RIGHT));
    fails(create, &["mirrors/m.properties", "HOST:PORT"]);
    site.write_source("m", source.address, &login(WRONG));
    fails(create, &["password"]);
    site.write_source("m", "127.0.0.1:1", &login(RIGHT));
    fails(create, &["127.0.0.1:1"]);
    site.write_source("m", site.broker.address, "");
    fails(create, &["the id of this cluster"]);
    fails(&format!("{create} --dry-run"), &["the id of this cluster"]);

    site.write_source("m", source.address, &login(RIGHT));
    assert_has(&cli.run(create).expect_status(0).stderr, &["no topic of the source matches"]);
    await_some("the status to report the problem", || (cli.run("mirror status").status == 3).then_some(()));
    let archive = site.folder.path("bundle.tar.gz");
    cli.ok(&format!("bundle -o {}", archive.display()));
    let mut bundle = Vec::new();
    GzDecoder::new(&fs::read(archive).unwrap()[..]).read_to_end(&mut bundle).unwrap();
    for text in [String::from_utf8_lossy(&bundle).into_owned(), cli.run("mirror status m --json").stdout] {
        assert!(!text.contains("hunter2"));
    }

    cli.ok("acl set --user * --cluster --operation describe");
    await_some("the ACL to apply", || cli.run("mirror alter m --no-rate").stderr.contains("denied").then_some(()));
    cli.json("mirror status m");
    for words in ["mirror create n --topics .*", "mirror create n --topics .* --dry-run", "mirror delete m"] {
        fails(words, &["needs Alter on the cluster"]);
    }
    for log in [site.broker.log(), source.log()] {
        assert!(!log.contains("hunter2"), "{log}");
    }
}

/// Linux connects 0.0.0.0 to this machine, but it is no loopback address. It stands for a remote one here.
#[test]
fn a_reusable_secret_leaves_loopback_only_with_tls_or_insecure() {
    let folder = Folder::new("mirror-exposed-source");
    write_file(&folder, "users", "copier=hunter2\n");
    write_file(&folder, "token", "hunter2\n");
    let plain = "listener.name.sasl_plaintext.plain.sasl.jaas.config=PlainLoginModule required user_copier=hunter2;";
    write_file(&folder, "server.properties", &format!("sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512\n{plain}\n"));
    let flags = "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users --config server.properties";
    let source = start(&folder, flags).expect("the broker starts");
    let local = format!("localhost:{}", source.address.port());
    let remote = format!("0.0.0.0:{}", source.address.port());
    let login = |mechanism: &str, more: &str| {
        let jaas = "sasl.jaas.config=LoginModule required username=copier password=hunter2 clientId=a clientSecret=b;";
        format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\n{jaas}\n{more}")
    };
    let oauth = |url: &str| login("OAUTHBEARER", &format!("sasl.oauthbearer.token.endpoint.url={url}"));
    let create = |site: &Site, address: &str, settings: String| {
        site.write_source("m", address, &settings);
        site.cli.run("mirror create m --topics .* --dry-run")
    };

    let site = Site::start("mirror-exposed", "");
    for settings in [login("PLAIN", ""), oauth(&format!("file://{}", folder.path("token").display()))] {
        assert_has(&create(&site, &remote, settings).expect_status(1).stderr, &[&remote, "SASL_SSL", "--insecure"]);
    }
    assert_has(&create(&site, &local, oauth(&format!("http://{remote}"))).expect_status(1).stderr, &["https URL"]);
    create(&site, &local, login("PLAIN", "")).expect_status(0);
    create(&site, &remote, login("SCRAM-SHA-512", "")).expect_status(0);
    site.broker.stop();

    let registry = format!(
        "--schema-registry-url http://{remote} --schema-registry-user a --schema-registry-password-file {}",
        folder.path("token").display()
    );
    let refusal = start(&site.folder, &format!("--listen 127.0.0.1:0 {registry}")).err().expect("it does not start");
    assert_has(&refusal, &["--schema-registry-user", "--insecure"]);

    let site = Site::start("mirror-exposed-insecure", &format!("--insecure {registry}"));
    create(&site, &remote, login("PLAIN", "")).expect_status(0);
    site.broker.await_log("--insecure: a mirror sends its password");
}

#[test]
fn a_mirror_serves_the_schemas_of_its_source_and_reuses_no_id_after_a_failover() {
    use crate::schema_registry::{record_schema, register, registry_of, try_register};
    let old = Site::start("mirror-schemas-old", "--http 127.0.0.1:0");
    let new = Site::start("mirror-schemas-new", "--http 127.0.0.1:0");
    let source = registry_of(&old.broker.log());
    let standby = registry_of(&new.broker.log());
    let ids = ["a", "b"].map(|name| register(&source, name, &record_schema(name)));
    new.write_source("standby", old.broker.address, "");
    new.cli.ok("mirror create standby --topics _schemas");
    new.cli.ok("mirror sync standby --timeout 1m");
    assert_eq!(standby.get("/registry/schemas").json(), source.get("/registry/schemas").json());
    assert_eq!(register(&standby, "a", &record_schema("a")), ids[0], "a serializer may repeat its registration");
    assert_has(&try_register(&standby, "c", &record_schema("c")).expect(422).body, &["42205", "mirror"]);

    drop(old);
    new.cli.ok("mirror failover standby --yes");
    assert_eq!(register(&standby, "c", &record_schema("c")), ids[1] + 10_001);
    new.cli.fails("topic delete _schemas --yes", 1, "schema.registry.owner=none");
}

#[test]
fn a_mirror_replaces_and_deletes_the_topic_of_the_schemas_and_no_id_is_reused() {
    use crate::schema_registry::{record_schema, register, registry_of};
    let old = Site::start("mirror-schema-ids-old", "--http 127.0.0.1:0");
    let new = Site::start("mirror-schema-ids-new", "--http 127.0.0.1:0");
    let source = registry_of(&old.broker.log());
    let standby = registry_of(&new.broker.log());
    source.send("PUT", "/registry/mode", serde_json::json!({ "mode": "IMPORT" })).expect(200);
    let imported = serde_json::json!({ "schema": record_schema("a"), "id": 5_000_000 });
    source.post("/registry/subjects/a/versions", imported).expect(200);
    register(&standby, "own", &record_schema("own"));
    new.cli.ok("topic alter _schemas -c read.only=true --yes");
    new.write_source("standby", old.broker.address, "");
    new.cli.ok("mirror create standby --topics _schemas");
    new.cli.ok("mirror resync standby --topics _schemas --yes");
    new.cli.ok("mirror sync standby --timeout 1m");
    // The registry reserves the ids of one read before it begins the next.
    for _ in 0..2 {
        standby.get("/registry/subjects/a/versions").expect(200);
    }
    new.cli.ok("mirror delete standby --delete-topics --yes");
    assert!(register(&standby, "b", &record_schema("b")) > 5_000_000);
}

#[test]
#[ignore = "long"]
fn a_takeover_needs_a_decision_on_each_denial_for_every_user() {
    let flags = [WITH_ACLS.join(" "), "--set super.users=User:ANONYMOUS".to_owned()].join(" ");
    let old = Site::start("mirror-denials-old", &flags);
    let new = Site::start("mirror-denials-new", &flags);
    old.cli.ok("topic create orders");
    old.cli.ok("acl set --user app --operation all --topic *");
    old.cli.ok("acl set --deny --user * --operation write --topic orders --topic *");
    old.cli.ok("acl set --deny --user * --operation write --topic logs- --prefixed");
    new.write_source("m", old.broker.address, "");
    new.cli.ok("mirror create m --topics orders --acls");
    new.cli.ok("mirror sync m");
    assert_has(&new.cli.ok("mirror status m"), &["denies Write to User:* on these topics: logs-*, orders"]);
    drop(old);
    for command in ["promote", "failover", "delete --delete-topics"] {
        new.cli.fails(&format!("mirror {command} m --yes"), 2, "on logs-*, orders");
    }
    for command in ["promote", "failover"] {
        let plan = new.cli.run(&format!("mirror {command} m --dry-run")).expect_status(3).stdout;
        assert_has(&plan, &["logs-*", "needs --keep-deny or --drop-deny"]);
    }
    new.cli.fails("mirror failover m --yes --keep-deny orders", 2, "on logs-*.");
    new.cli.ok("mirror alter m --drop-deny logs-*");
    assert!(!new.cli.ok("acl list").contains("deny"), "a denial is in force without a decision");
    new.cli.ok("mirror failover m --yes --keep-deny orders");
    let denials = new.cli.ok("acl list --deny");
    assert!(denials.contains("orders") && denials.lines().count() == 2, "{denials}");
}

#[test]
#[ignore = "long"]
fn a_restored_source_grants_no_revoked_permission_until_it_is_accepted() {
    restore_source_after_a_revocation(false);
}

/// The entries of the restart outnumber the lost one, so the source's offset does not decrease.
#[test]
#[ignore = "long"]
fn a_source_that_is_restored_from_a_snapshot_grants_no_revoked_permission() {
    restore_source_after_a_revocation(true);
}

fn restore_source_after_a_revocation(is_snapshot: bool) {
    let flags = [WITH_ACLS.join(" "), "--set super.users=User:ANONYMOUS".to_owned()].join(" ");
    let Site { broker, cli, folder } = Site::start(&format!("mirror-restored-old-{is_snapshot}"), &flags);
    let new = Site::start(&format!("mirror-restored-new-{is_snapshot}"), &flags);
    let start_source = || {
        let source = start(&folder, &format!("--listen 127.0.0.1:0 {flags}")).expect("the broker starts");
        new.write_source("m", source.address, "");
        source
    };
    cli.ok("topic create orders");
    cli.ok("acl set --user former --operation read --topic orders");
    let back_up = || {
        let copied = Command::new("cp").arg("-a").args([folder.data(), folder.path("backup")]).status();
        assert!(copied.is_ok_and(|status| status.success()));
    };
    broker.stop();
    if !is_snapshot {
        back_up();
    }
    let source = start_source();
    if is_snapshot {
        source.signal("-STOP");
        back_up();
        source.signal("-CONT");
    }
    Cli::new(source.address).ok("acl delete --user former --yes");
    new.cli.ok("mirror create m --topics orders --acls");
    new.cli.ok("mirror sync m");
    source.stop();
    fs::remove_dir_all(folder.data()).expect("the folder is writable");
    fs::rename(folder.path("backup"), folder.data()).expect("the folder is writable");
    let source = start_source();

    let is_granted = || new.cli.ok("acl list").contains("former");
    await_some("the report of the restore", || {
        assert!(!is_granted(), "the standby has granted a revoked permission");
        new.cli.run("mirror status m").stdout.contains("--accept-source").then_some(())
    });
    new.cli.fails("mirror sync m --timeout 1m", 3, "has returned to an older state");
    assert!(!is_granted());
    new.cli.ok("mirror alter m --accept-source");
    new.cli.ok("mirror sync m");
    assert!(is_granted());
    // An ordinary restart is no step back.
    source.stop();
    let _source = start_source();
    new.cli.ok("mirror sync m");
}

#[test]
#[ignore = "long"]
fn no_command_gives_an_all_clear_while_records_are_missing() {
    let old = Site::start("mirror-missing-old", "");
    let new = Site::start("mirror-missing-new", "");
    for topic in ["orders", "taken"] {
        old.cli.ok(&format!("topic create {topic}"));
    }
    new.cli.ok("topic create taken");
    new.write_source("m", old.broker.address, "");
    new.cli.ok("mirror create m --topics .*");
    new.cli.fails("mirror sync m --timeout 1m", 3, "taken has no copy");
    assert_has(&new.cli.run("mirror failover m --dry-run").expect_status(3).stdout, &["no copy of taken"]);
    new.cli.ok("mirror alter m --exclude-topics taken");
    new.cli.ok("mirror sync m --timeout 1m");

    old.cli.ok("topic delete orders --yes");
    old.cli.ok("topic create orders");
    produce(&old.cli, "orders", numbers(0..30));
    await_some("the partition to stop", || {
        (new.cli.json("mirror status m")["partitions"]["stopped"] == 1).then_some(())
    });
    new.cli.fails("mirror sync m --timeout 1m", 3, "orders has been created again");
}

#[test]
#[ignore = "long"]
fn a_tiered_copy_keeps_its_configs_and_is_not_promoted_without_compaction() {
    let old = Site::start("mirror-tiered-old", "");
    let store = old.folder.path("store");
    fs::create_dir(&store).expect("the folder is writable");
    let new = Site::start("mirror-tiered-new", &format!("--remote-store file://{}", store.display()));
    old.cli.ok("topic create orders");
    new.write_source("m", old.broker.address, "");
    new.cli.ok("mirror create m --topics orders");
    new.cli.ok("mirror sync m --timeout 1m");
    new.cli.ok("topic alter orders -c remote.storage.enable=true -c min.insync.replicas=1 --yes");
    new.cli.ok("mirror resync m --topics orders --yes");
    assert_has(&new.cli.ok("topic describe orders"), &["remote.storage.enable", "min.insync.replicas"]);

    old.cli.ok("topic alter orders -c cleanup.policy=compact --yes");
    old.cli.ok("topic alter orders --partitions 2 --yes");
    await_some("the new partition", || (new.cli.json("mirror status m")["partitions"]["mirroring"] == 2).then_some(()));
    new.cli.ok("mirror promote m --unfenced --yes --no-wait");
    await_some("the promotion to wait for the configs", || {
        new.cli.run("mirror status m").stdout.contains("has other configs").then_some(())
    });
}

#[test]
#[ignore = "long"]
fn a_small_node_verifies_many_compacted_partitions() {
    let old = Site::start("mirror-verify-old", "");
    let new = Site::start("mirror-verify-new", "");
    old.cli.ok("topic create prices -p 12 -c cleanup.policy=compact");
    for partition in 0..12 {
        produce(&old.cli, &format!("prices -p {partition} --key-separator :"), "a:1\n");
    }
    new.write_source("m", old.broker.address, "");
    new.cli.ok("mirror create m --topics prices");
    new.cli.ok("mirror sync m --timeout 1m");
    assert_has(&new.cli.ok("mirror verify m"), &["12 offsets in 12 partitions", "matches the source"]);
}
