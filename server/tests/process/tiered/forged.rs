//! Tests restores from a store whose objects were changed by someone who can compute checksums.

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use engine::node::remote_admin::SavedSetting;
use engine_metadata::MetadataRecord;
use engine_metadata::acls::{AclBinding, AclRule, Operation, PatternType, Permission, ResourcePattern, ResourceType};
use engine_metadata::configs::resource_configs::ResourceKind;
use engine_metadata::quotas::EntityType;
use serde_json::{Value, json};
use wire::protocol::messages::corelog_remote_storage::CorelogRemoteStorageRequest;
use wire::protocol::{ErrorCode, Uuid};

use super::restore::count;
use super::{GROUP, Tiered};
use crate::broker::await_some;
use crate::cli::Cli;

/// Changes the contents of an object that has its own checksum.
fn forge(path: &Path, change: impl FnOnce(&mut Value)) {
    let mut sealed: Value = serde_json::from_slice(&fs::read(path).expect("the object exists")).expect("JSON");
    change(&mut sealed["contents"]);
    let contents = format!(r#"{},"format":{}"#, sealed["contents"], engine_runtime::version::FORMAT);
    let crc = crc32c::crc32c(contents.as_bytes());
    fs::write(path, format!(r#"{{"crc32c":"{crc:08x}","contents":{contents}}}"#)).expect("the object is writable");
}

fn file_name(path: &Path) -> String {
    path.file_name().expect("an object has a name").to_string_lossy().into_owned()
}

fn config(name: &str, value: &str) -> MetadataRecord {
    MetadataRecord::BrokerConfig { broker: None, name: name.into(), value: Some(value.into()) }
}

fn acl(principal: &str, topic: &str) -> MetadataRecord {
    let resource = ResourcePattern { kind: ResourceType::Topic, pattern: PatternType::Literal, name: topic.into() };
    let rule = AclRule {
        principal: principal.into(),
        host: "*".into(),
        operation: Operation::All,
        permission: Permission::Allow,
    };
    MetadataRecord::Acl { binding: AclBinding { resource, rule }, removed: false }
}

fn quota(kind: EntityType, key: &str, value: f64) -> MetadataRecord {
    MetadataRecord::ClientQuota { entity: [(kind, None)].into(), key: key.into(), value: Some(value) }
}

fn settings(records: impl IntoIterator<Item = MetadataRecord>) -> Value {
    json!(records.into_iter().map(SavedSetting::of).collect::<Vec<_>>())
}

impl Tiered {
    /// Returns the newest complete object that has `part_of_name` in its name and `text` in its contents.
    fn newest(&self, part_of_name: &str, text: &str) -> PathBuf {
        let is_wanted = |path: &PathBuf| {
            !file_name(path).contains('#') && fs::read_to_string(path).is_ok_and(|contents| contents.contains(text))
        };
        self.objects(part_of_name).into_iter().rfind(is_wanted).expect("the store has such an object")
    }

    fn manifest_of(&self, topic: &str) -> PathBuf {
        self.newest("/manifest.", &format!(r#""topic":"{topic}""#))
    }

    /// Starts a node, fills the topic `t`, and replaces the node by an empty one. Also returns the restore command.
    fn lost_with_topic(name: u8) -> (Tiered, Cli, String) {
        let (mut tiered, cli) = Tiered::without_topic(name, &[]);
        tiered.fill("t", "");
        let restore = tiered.lose(&[]);
        (tiered, cli, restore)
    }
}

fn assert_has_all(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "{part} is missing in {text}"));
}

#[test]
fn a_backup_brings_only_portable_settings_which_are_listed_and_audited() {
    let (mut tiered, cli) = Tiered::without_topic(150, &[]);
    tiered.fill("t", "");
    let audit_log = tiered.cluster.folders[3].path("audit");
    let restore = tiered.lose(&["--audit-log", &audit_log.to_string_lossy()]);
    let refused = [
        ("super.users", "User:eve"),
        ("authorizer.class.name", ""),
        ("listener.name.ssl.ssl.truststore.certificates", "secret"),
        ("socket.request.max.bytes", "1"),
        ("max.connections.per.ip.overrides", "127.0.0.1:0"),
        ("num.io.threads", "1000"),
    ];
    let group_config = |name: &str, value: &str| MetadataRecord::ResourceConfig {
        kind: ResourceKind::Group,
        resource: "g".into(),
        name: name.into(),
        value: Some(value.into()),
    };
    let others = [
        config("log.roll.ms", "123456"),
        acl("User:bob\x1b[2J\nforged", "other"),
        acl("no colon", "other"),
        acl("User:long", &"n".repeat(40_000)),
        quota(EntityType::User, "producer_byte_rate", 777_777.0),
        quota(EntityType::User, "consumer_byte_rate", -1.0),
        quota(EntityType::Ip, "connection_creation_rate", 1e-9),
        group_config("consumer.session.timeout.ms", "50000"),
        group_config("share.session.timeout.ms", "1"),
    ];
    let backup = tiered.newest("/metadata/", "");
    let records = refused.map(|(name, value)| config(name, value)).into_iter().chain(others);
    forge(&backup, |it| it["contents"]["settings"] = settings(records));
    let output = cli.run(&restore).expect_status(3).stdout;
    let (preview, report) = output.split_once("Restored 1 topic").expect("the topic is restored");
    let restored =
        ["log.roll.ms=123456", "producer_byte_rate=777777", "consumer.session.timeout.ms=50000", "segment.ms=100"];
    assert_has_all(preview, &restored);
    assert!(preview.contains("User:bob\\u{1b}[2J\\nforged") && !output.contains("=secret"), "{output}");
    assert_has_all(report, &refused.map(|(name, _)| name));
    assert_has_all(report, &["no colon", "consumer_byte_rate", "connection_creation_rate", "share.session.timeout.ms"]);
    assert!(report.contains(&file_name(&backup)) && !report.contains("not finished"), "{report}");
    assert_eq!(tiered.delete_acls(), 2, "the valid ACL, and the substitute for the one without a colon");
    let configs = cli.ok("cluster config list");
    assert!(configs.contains("log.roll.ms") && !configs.contains("User:eve") && !configs.contains("127.0.0.1:0"));
    let audited = || fs::read_to_string(&audit_log).ok().filter(|log| log.contains("User:bob"));
    assert_has_all(&await_some("the audit log", audited), &restored);
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
fn a_topic_whose_only_acl_is_invalid_stays_closed() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(149);
    let mut record = acl("User:*", "t");
    if let MetadataRecord::Acl { binding, .. } = &mut record {
        binding.rule.host = "127.0.0.0/33".into();
    }
    forge(&tiered.newest("/metadata/", ""), |it| it["contents"]["settings"] = settings([record]));
    let output = cli.run(&restore).expect_status(3).stdout;
    let (preview, report) = output.split_once("Restored 1 topic").expect("the topic is restored");
    assert_has_all(preview, &["Deny All on Topic Literal t for User:corelog-upgrade-substitute"]);
    assert_has_all(report, &["keeps the resource closed", "127.0.0.0/33"]);
    assert!(!cli.ok("topic list").lines().any(|line| line.starts_with("t ")), "the topic is open");
    assert_eq!(tiered.delete_acls(), 1);
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
fn invalid_items_of_a_backup_are_named_and_the_others_are_restored() {
    let (mut tiered, cli) = Tiered::without_topic(151, &[]);
    tiered.fill("t", "");
    cli.ok(&format!("group seek {GROUP} --topic t --to 5 --yes"));
    tiered.await_backup(r#""offset":5,"metadata""#);
    let restore = tiered.lose(&[]);
    let backup = tiered.newest("/metadata/", "");
    forge(&backup, |it| {
        let topic = |id: u8, name: &str, partitions: u32, configs: Value| {
            let id = Uuid([id; 16]).to_string();
            json!({ "name": name, "id": id, "partitions": partitions, "replication_factor": 1, "configs": configs })
        };
        it["contents"]["settings"] = settings([config("log.retention.ms", "x")]);
        it["contents"]["next_producer_id"] = i64::MAX.into();
        it["contents"]["purges"] = json!(["../x"]);
        it["contents"]["topics"].as_array_mut().expect("a list").extend([
            topic(1, "huge", 2_000_000_000, json!({})),
            topic(2, "compacted", 1, json!({ "remote.storage.enable": "true", "cleanup.policy": "compact" })),
            topic(3, "padded", 1, json!({ "retention.ms": format!("1{}", " ".repeat(40_000)) })),
            topic(4, "plain", 1, json!({})),
        ]);
    });
    let offsets = tiered.newest("/offsets/", GROUP);
    forge(&offsets, |it| it["contents"]["g".repeat(40_000)] = it["contents"][GROUP].clone());
    let output = cli.run(&restore).expect_status(3).stdout;
    let (_, report) = output.split_once("Restored 2 topics and the offsets of 1 group").expect(&output);
    assert_has_all(report, &["log.retention.ms=x", "next_producer_id", "../x", "huge", "compacted", "padded"]);
    assert_has_all(report, &[&file_name(&backup), &file_name(&offsets)]);
    assert!(tiered.producer_id() < 1 << 40);
    assert_eq!((count(&cli, "t"), tiered.committed()), (9, 5));
}

#[test]
#[ignore = "long"]
fn an_invalid_manifest_is_named_and_the_other_topics_are_restored() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(152);
    let original = tiered.manifest_of("t");
    let changes = [
        ("/objects/0/parts", json!(8_000_000)),
        ("/objects/0/stem", json!("../../../owner/x")),
        ("/objects/0/from", json!(-5)),
        ("/objects/0/bytes", json!(u64::MAX)),
        ("/partitions", json!(2_000_000_000)),
        ("/leader_epoch", json!(i32::MAX)),
        ("/inherited/contents/ms", json!(-9)),
        ("/crossing", json!([{ "producer_id": -1, "first_offset": 99, "marker": [0, 0], "outcome": "aborted" }])),
        ("/topic", json!("x".repeat(9 << 20))),
    ];
    let mut names = Vec::new();
    for (number, (field, value)) in (1..).zip(changes) {
        let name = format!("topics/{}/0/{}", Uuid([number; 16]), file_name(&original));
        let path = tiered.store.join(&name);
        fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::copy(&original, &path)).expect("a copy");
        forge(&path, |it| {
            it["topic"] = format!("copy{number}").into();
            *it.pointer_mut(field).expect(field) = value;
        });
        names.push(name);
    }
    let output = cli.run(&restore).expect_status(3).stdout;
    let (_, report) = output.split_once("Restored 1 topic ").expect(&output);
    names.iter().for_each(|name| assert_has_all(report, &[name]));
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
#[ignore = "long"]
fn tiered_topics_are_restored_although_every_backup_is_invalid() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(153);
    let backups = tiered.objects("/metadata/");
    backups.iter().for_each(|path| fs::write(path, "x").expect("the object is writable"));
    let newest = tiered.newest("/metadata/", "");
    fs::write(&newest, r#"{"contents":{"position":[0,0],"contents":{}}}"#).expect("the object is writable");
    forge(&newest, |it| it["contents"]["settings"] = vec![""; 1 << 20].into());
    let output = cli.run(&restore).expect_status(3).stdout;
    assert_has_all(&output, &["Restored 1 topic", &file_name(&newest), "too large", "not finished"]);
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
fn an_index_that_does_not_match_its_object_is_corrupt() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(154);
    let path = tiered.objects(".index").pop().expect("the topic has an object");
    let mut index = fs::read(&path).expect("the object exists");
    forge(&tiered.manifest_of("t"), |manifest| {
        let object = manifest["objects"].as_array_mut().and_then(|objects| objects.last_mut()).expect("an object");
        let length = object["index"]["bytes"].as_u64().expect("a length") as usize;
        // The first offset of the first range, and the first leader epoch of the log state.
        index[4..12].copy_from_slice(&8_i64.to_be_bytes());
        index[length + 4..length + 8].copy_from_slice(&i32::MAX.to_le_bytes());
        object["index"]["crc"] = crc32c::crc32c(&index[..length]).into();
        object["state"]["crc"] = crc32c::crc32c(&index[length..]).into();
    });
    fs::write(&path, index).expect("the object is writable");
    assert_has_all(&cli.run(&restore).expect_status(3).stdout, &[&file_name(&path), "leader epochs"]);
    let request = CorelogRemoteStorageRequest { body: br#"{"verify":["t",0,8]}"#[..].into() };
    let verified = tiered.cluster.client(0).request(&request, 0, |it| String::from_utf8_lossy(&it.body).into_owned());
    assert_has_all(&verified.expect("a response"), &[&file_name(&path), "a gap or an overlap"]);
}

#[test]
fn only_the_confirmed_settings_are_restored() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(155);
    let backup = tiered.newest("/metadata/", "");
    forge(&backup, |it| it["contents"]["settings"] = settings([acl("User:bob", "other")]));
    let dry_run = cli.run("remote restore --dry-run --json").json();
    let mut command = cli.command("remote restore").stdin(Stdio::piped()).spawn().expect("the process runs");
    command.stderr.as_mut().expect("a pipe").read_exact(&mut [0; 4]).expect("the command asks");
    forge(&backup, |it| {
        it["contents"]["settings"] = settings([acl("User:eve", "other")]);
        it["contents"]["topics"][0]["configs"]["retention.ms"] = "1".into();
        it["position"]["metadata_offset"] = 1_000_000.into();
    });
    let (_, id) = restore.split_once('=').expect("the command has the id");
    writeln!(command.stdin.take().expect("a pipe"), "{id}").expect("the command reads");
    let output = command.wait_with_output().expect("the command ends");
    let acls = cli.ok("acl list");
    assert!(acls.contains("User:bob") && !acls.contains("User:eve"), "{acls}");
    assert_eq!(output.status.code(), Some(3));
    assert_has_all(&String::from_utf8_lossy(&output.stdout), &["Restored 0 topics", "not confirmed"]);
    let fingerprint = dry_run["fingerprint"].as_str().expect("a fingerprint");
    cli.fails(&format!("remote restore --confirm={fingerprint}"), 1, "nothing was changed");
    let dry_run = cli.run("remote restore --dry-run --json").json();
    cli.ok(&format!("remote restore --confirm={}", dry_run["fingerprint"].as_str().expect("a fingerprint")));
    assert_eq!(count(&cli, "t"), 9);
}

#[test]
fn a_restore_needs_the_permissions_of_the_admin_apis() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(156);
    forge(&tiered.newest("/metadata/", ""), |it| {
        it["contents"]["settings"] = settings([config("log.roll.ms", "123456")])
    });
    cli.ok("acl set --user ANONYMOUS --topic t --operation describe");
    cli.ok("acl set --user ANONYMOUS --cluster --operation alter");
    let output = cli.run(&restore).expect_status(3).stdout;
    assert_has_all(&output, &["Restored 0 topics", "needs Create on the topic", "needs AlterConfigs on the cluster"]);
    let planted = settings([config("super.users", "User:eve")]);
    let body = json!({ "restore": { "settings": [restore.split_once('=').map(|it| it.1), planted] } });
    let request = CorelogRemoteStorageRequest { body: body.to_string().into_bytes().into() };
    let response =
        tiered.cluster.client(0).request(&request, 0, |it| (it.error_code, format!("{:?}", it.error_message)));
    let (code, message) = response.expect("a response");
    assert!(code == ErrorCode::InvalidRequest.code() && message.contains("never comes from a backup"), "{message}");
    tiered.delete_acls();
    cli.ok(&restore);
    assert!(cli.ok("cluster config list").contains("log.roll.ms"));
}

#[test]
fn a_link_in_the_store_does_not_lead_a_purge_to_other_files() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(157);
    let id = Uuid([1; 16]).to_string();
    let victim = tiered.cluster.folders[3].path("victim");
    fs::create_dir(&victim).and_then(|()| fs::write(victim.join("file"), "x")).expect("the folder is writable");
    std::os::unix::fs::symlink(&victim, tiered.store.join("topics").join(&id)).expect("the store is writable");
    forge(&tiered.newest("/metadata/", ""), |it| it["contents"]["purges"] = json!([id]));
    cli.ok(&restore);
    await_some("the purge", || {
        assert!(victim.join("file").exists());
        cli.run("remote status").stdout.contains("symbolic link").then_some(())
    });
}

#[test]
fn a_store_of_another_format_is_refused_and_left_unchanged() {
    let (tiered, cli, restore) = Tiered::lost_with_topic(179);
    let backup = include_bytes!("../../../../engine/tests/fixtures/other-format/metadata-backup");
    tiered.objects("/metadata/").iter().for_each(|path| fs::write(path, backup).expect("the object is writable"));
    let objects = tiered.objects("");
    cli.fails(&restore, 1, "was written by a build of Corelog with other formats");
    assert_eq!(tiered.objects(""), objects);
}
