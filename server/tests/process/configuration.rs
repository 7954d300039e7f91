//! Tests environment variables, `--check-config`, and the files that are generated from the command line.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use crate::broker::{Broker, Folder, command};
use crate::security::{corelog, write_file};

#[test]
fn variables_configure_the_broker_and_its_tools() {
    let folder = Folder::new("variables");
    write_file(&folder, "a.toml", "listen = '127.0.0.1:0'\nnode-id = 5");
    let mut command = command(&folder);
    command.env("CORELOG_CONFIG", folder.path("a.toml")).envs([
        ("CORELOG_NODE_ID", "7"),
        ("CORELOG_HTTP", "off"),
        ("CORELOG_MEMORY", "1KiB"),
        ("CORELOG_SHARD", "x"),
        ("CORELOG_NUM_PARTITIONS", "3"),
        ("CORELOG_PORT", "tcp://10.0.0.1:9092"),
    ]);
    let broker = Broker::spawn(&folder, &mut command).expect("--memory overrides the variable");
    let log = broker.log();
    assert!(log.contains("did you mean CORELOG_SHARDS?") && log.contains("CORELOG_SET=num.partitions="), "{log}");
    assert!(!log.contains("CORELOG_PORT") && !log.contains("metrics on"), "{log}");

    let tool = |words: &[&str]| {
        let mut tool = Command::new(env!("CARGO_BIN_EXE_corelog"));
        tool.env("CORELOG_BOOTSTRAP_SERVER", broker.address.to_string()).env("CORELOG_SET", "ssl.key.password=hunter2");
        String::from_utf8(tool.args(words).output().expect("the process runs").stdout).expect("valid UTF-8")
    };
    let status: serde_json::Value = serde_json::from_str(&tool(&["cluster", "status", "--json"])).expect("valid JSON");
    assert_eq!(status["nodes"][0]["id"], 7, "{status}");
    let help = tool(&["--help"]);
    assert!(help.contains("CORELOG_SET") && !help.contains("hunter2"), "{help}");
}

/// Runs `--check-config` on a file with the given name and contents. Returns the exit status and the log.
fn check(folder: &Folder, name: &str, file: &str) -> (Option<i32>, String) {
    write_file(folder, name, file);
    let output = command(folder).current_dir(folder.path("")).args(["--check-config", "--config", name]).output();
    let output = output.expect("the process runs");
    (output.status.code(), String::from_utf8(output.stderr).expect("valid UTF-8"))
}

#[test]
fn the_check_reads_the_password_of_an_external_registry() {
    let folder = Folder::new("check-registry-password");
    let file = "schema-registry-url = 'https://127.0.0.1:1'\nschema-registry-user = 'a'\n\
                schema-registry-password-file = 'password'\n";
    for (password, expected) in [("secret\n", 0), ("secret \n", 1), ("secret\nmore\n", 1)] {
        write_file(&folder, "password", password);
        let (status, log) = check(&folder, "corelog.toml", file);
        assert_eq!(status, Some(expected), "{log}");
        assert_eq!(log.contains("--schema-registry-password-file"), expected == 1, "{log}");
    }
}

#[test]
fn checking_a_valid_configuration_changes_nothing() {
    let folder = Folder::new("check-valid");
    let occupied = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = occupied.local_addr().expect("the listener has an address");
    let (status, log) = check(&folder, "a.toml", &format!("http = '{address}'\naudit-log = 'audit'"));
    assert!(status == Some(0) && log.contains("the configuration is valid"), "{log}");
    assert_eq!(fs::read_dir(folder.path("")).expect("the folder exists").count(), 1);
}

#[test]
fn checking_reports_errors_and_suggests_names() {
    let folder = Folder::new("check-invalid");
    for (name, file, expected_status, words) in [
        ("a.toml", "data_dir = 'd'", 1, "data_dir. Did you mean data-dir?\n"),
        ("a.toml", "num.partitons = 2", 1, "Did you mean num.partitions?"),
        ("a.toml", "metrics = 'off'", 1, "Did you mean http?"),
        ("a.toml", "corelog.version.absent.nodes = '[3]'", 1, "expected node ids"),
        ("a.toml", "accept-loss = true", 1, "use the flag --accept-loss"),
        ("a.toml", "num.partitions = 'many'", 1, "num.partitions"),
        ("a.toml", "log-level = 'verbose'", 1, "is not a log level"),
        ("a.toml", "listen = 'SSL://127.0.0.1:1'\ntls-cert = 'missing.pem'", 1, "missing.pem"),
        ("a.toml", "listen = '0.0.0.0:1'\nadvertise = 'a:1'", 1, "--insecure"),
        ("a.properties", "num.partitons=2", 0, "num.partitons (did you mean num.partitions?)"),
        ("a.properties", "ssl.client.auht=required", 1, "(did you mean ssl.client.auth?)"),
    ] {
        let (status, log) = check(&folder, name, file);
        assert!(status == Some(expected_status) && log.contains(words), "{file}: {log}");
    }
}

#[test]
fn manual_pages_and_completion_scripts_are_written() {
    let folder = Folder::new("generated");
    corelog(&folder, "man .").expect("the pages are written");
    let page = |name| fs::read_to_string(folder.path(name)).expect(name);
    assert!(page("corelog.1").contains(r"\-\-data\-dir"));
    assert!(page("corelog-cluster-status.1").contains(r"\-\-bootstrap\-server"));
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            corelog(&folder, &format!("completions {shell}")).expect(shell).contains("CORELOG_COMPLETE"),
            "{shell}"
        );
    }
}
