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

use crate::broker::Folder;
use crate::cli::Cli;
use crate::cluster::Cluster;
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
