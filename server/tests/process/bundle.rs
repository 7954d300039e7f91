//! Tests `corelog bundle`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flate2::read::GzDecoder;
use serde_json::Value;
use wire::protocol::ErrorCode;
use wire::protocol::messages::corelog_diagnostics::CorelogDiagnosticsRequest;

use crate::broker::{Folder, command};
use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::security::write_file;
use crate::staging::{OPEN_BY_DEFAULT, Stage, WITH_ACLS, acl, config_with_secret, single_broker};

/// Creates a bundle, and returns its files by their names below the top directory.
fn bundle(cli: &Cli, path: &Path) -> BTreeMap<String, String> {
    cli.with(&["--output", path.to_str().expect("valid UTF-8")]).ok("bundle");
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path).expect("the archive exists")));
    let files = archive.entries().expect("a tar archive").map(|entry| {
        let (mut entry, mut text) = (entry.expect("a file"), String::new());
        entry.read_to_string(&mut text).expect("valid UTF-8");
        (
            entry
                .path()
                .expect("a path")
                .strip_prefix("corelog-bundle")
                .expect("one top directory")
                .display()
                .to_string(),
            text,
        )
    });
    files.collect()
}

/// Returns the reasons for the missing files, by file name.
fn missing(files: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let manifest: Value = serde_json::from_str(&files["manifest.json"]).expect("valid JSON");
    assert_eq!(manifest["files"].as_array().map(Vec::len), Some(files.len() - 1));
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    manifest["missing"].as_array().expect("a list").iter().map(|it| (text(&it["file"]), text(&it["reason"]))).collect()
}

#[test]
fn a_bundle_has_the_state_but_no_secrets_or_records() {
    let folder = Folder::new("bundle");
    let secret = ["--config", &config_with_secret(&folder)];
    let broker = single_broker(&folder, &[secret, WITH_ACLS, OPEN_BY_DEFAULT, ["--log-level", "debug"]]);
    let (cli, stage, path) = (Cli::new(broker.address), Stage(broker.address), folder.path("all.tar.gz"));
    stage.create("orders", &[&[0]], &[("retention.ms", "1234567890123")]);
    stage.open_transaction("checkout", &["orders"]);
    let garbage = CorelogDiagnosticsRequest { body: b"\"heap\""[..].into() };
    let error = || stage.client().request(&garbage, 0, |response| response.error_code).expect("the broker responds");
    assert_eq!(error(), ErrorCode::InvalidRequest.code());

    let files = bundle(&cli, &path);
    assert_eq!(missing(&files), BTreeMap::new());
    for (file, words) in [
        ("status.json", "\"healthy\": true"),
        ("topics.json", "orders"),
        ("topic-configs.json", "1234567890123"),
        ("transactions.json", "checkout"),
        ("nodes/0/configs.json", "delegation.token.secret.key"),
        ("nodes/0/stats.json", "cores"),
        ("nodes/0/metrics.txt", "\ncorelog_ready 1\n"),
        ("nodes/0/log.txt", "listening on"),
    ] {
        assert!(files[file].contains(words), "{file}: {}", files[file]);
    }
    assert!(broker.log().contains(" DEBUG ") && !files["nodes/0/log.txt"].contains(" DEBUG "));
    assert!(files.values().all(|text| !text.contains("hunter2") && !text.contains("########")));
    assert_eq!(path.metadata().expect("the archive exists").permissions().mode() & 0o077, 0);
    cli.with(&["-o", path.to_str().expect("valid UTF-8")]).fails("bundle", 1, "already exists");
    cli.fails("bundle --output /proc/absent/bundle.tar.gz", 1, "Cannot write");

    stage.allow_only(acl::CLUSTER, "kafka-cluster", acl::DESCRIBE);
    assert_eq!(error(), ErrorCode::ClusterAuthorizationFailed.code());
    let files = bundle(&cli, &folder.path("some.tar.gz"));
    let missing = missing(&files);
    assert!(
        ["nodes/0/log.txt", "nodes/0/metrics.txt"].iter().all(|it| missing[*it].contains("needs Alter on the cluster"))
    );
    assert!(files.contains_key("nodes/0/stats.json"));

    drop(broker);
    let never = folder.path("never.tar.gz");
    cli.with(&["-o", never.to_str().expect("valid UTF-8")]).fails("bundle", 1, "--bootstrap-server");
    assert!(!never.exists());
}

#[test]
fn a_bundle_of_a_cluster_without_a_quorum_has_what_the_survivor_knows() {
    let mut cluster = Cluster::of_three(113, &[0, 1, 2]);
    (1..3).for_each(|number| cluster.kill(number));
    let files = bundle(&cluster.cli(0), &cluster.folders[0].path("bundle.tar.gz"));
    assert!(files["explain.json"].contains("no_quorum") && files["nodes/0/log.txt"].contains("Corelog"));
    let missing = missing(&files);
    assert!(["quorum.json", "nodes/1", "nodes/2"].iter().all(|file| missing.contains_key(*file)), "{missing:?}");
}

#[test]
fn secrets_in_urls_and_on_wrapped_lines_are_never_shown() {
    let folder = Folder::new("bundle-secrets");
    let url = "sasl.oauthbearer.jwks.endpoint.url";
    let properties = format!(
        "sasl.oauthbearer.client.credentials.client.secret=\n\
         eyJhbGc.hunter2.c2ln\n\
         correct.hunter2.battery staple\n\
         log.hunter2==\n\
         confluent.support.metrics.enable=false\n\
         {url}=https://user:hunter2@127.0.0.1:1/\n\
         listener.name.plaintext.{url}=https://127.0.0.1:1/?key=hunter2\n\
         listener.name.plaintext.oauthbearer.{url}=https://user:hunter2\n\
         sasl.oauthbearer.expected.issuer=https://hunter2@127.0.0.1/\n\
         listener.name.http.{url}=https://[::1]:1/public\n"
    );
    write_file(&folder, "server.properties", &properties);
    let config = folder.path("server.properties").display().to_string();
    let audit_log = folder.path("audit").display().to_string();
    let broker = single_broker(&folder, &[["--config", &config], ["--audit-log", &audit_log]]);
    let cli = Cli::new(broker.address);
    let mut outputs = bundle(&cli, &folder.path("all.tar.gz"));
    for words in [
        "cluster config list".to_owned(),
        "cluster config list --json".to_owned(),
        format!("cluster config set --yes {url}=https://user:hunter2@127.0.0.1:1/"),
        "cluster config set --yes plugin.url=https://user:hunter2@127.0.0.1:1/".to_owned(),
    ] {
        let ran = cli.run(&words);
        outputs.insert(words.replace("hunter2", ""), ran.stdout + &ran.stderr);
    }
    assert!(outputs["cluster config list"].contains("https://[::1]:1/public"), "{}", outputs["cluster config list"]);
    outputs.insert("log".to_owned(), broker.stop().log);
    outputs.insert("audit".to_owned(), std::fs::read_to_string(audit_log).expect("the file exists"));
    let leaks = outputs.iter().filter(|(_, text)| text.contains("hunter2")).map(|(name, _)| name.as_str());
    assert_eq!(Vec::from_iter(leaks), [""; 0]);

    for (flags, set, expected) in [
        (&["--config", &config][..], "", "the one on line 2"),
        (&["--config", &config], "", "confluent.support.metrics.enable"),
        (&["--schema-registry", "https://user:hunter2@127.0.0.1:1"], "", "without a user or a password"),
        (&["--advertise", "PLAINTEXT://user:hunter2@127.0.0.1:1"], "", "without a user or a password"),
        (&["--set", "https://user:hunter2@127.0.0.1:1"], "", "has no value"),
        (&[], "num.partitions=2\neyJhbGc.hunter2.c2ln==", "Line 2"),
    ] {
        let checked = command(&folder).arg("--check-config").args(flags).env("CORELOG_SET", set).output();
        let log = String::from_utf8(checked.expect("the broker runs").stderr).expect("valid UTF-8");
        assert!(log.contains(expected) && !log.contains("hunter2"), "{log}");
    }
}
