//! Tests the files that users give to `corelog`, and users' text in errors.

mod forms;
mod messages;

use std::fs::File;
use std::path::Path;
use std::process::Command;

use crate::broker::{Broker, Folder, command};
use crate::cli::{Cli, Ran};
use crate::commands::single_node;
use crate::security::{self, write_file};

/// Runs `--check-config` in `folder`, with `flags` that are separated by spaces.
fn check_config(folder: &Folder, flags: &str) -> Ran {
    let mut command = command(folder);
    command.current_dir(folder.path("")).arg("--check-config").args(flags.split(' '));
    command.output().expect("the process runs").into()
}

/// Returns the text of a client's properties file.
fn login_file(mechanism: &str, user: &str, password: &str) -> String {
    let jaas = format!("LoginModule required username=\"{user}\" password=\"{password}\";");
    format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config={jaas}")
}

/// Runs `script` in `folder`, which also holds the contexts.
fn bash(folder: &Folder, script: &str) -> Ran {
    let binaries = Path::new(env!("CARGO_BIN_EXE_corelog")).parent().expect("a directory");
    let mut bash = Command::new("bash");
    bash.args(["-c", script]).current_dir(folder.path("")).env_clear().env("XDG_CONFIG_HOME", folder.path(""));
    bash.env("PATH", format!("{}:/usr/bin:/bin", binaries.display())).output().expect("bash runs").into()
}

#[test]
fn the_address_in_a_client_file_beats_the_current_context() {
    let (folder, prod, prod_cli) = single_node("files-prod");
    let (_staging_folder, staging, staging_cli) = single_node("files-staging");
    for (cli, name) in [(&prod_cli, "on-prod"), (&staging_cli, "on-staging")] {
        cli.ok("topic create orders");
        cli.ok(&format!("topic create {name}"));
    }
    write_file(&folder, "staging", &format!("bootstrap.servers = PLAINTEXT://{},\n", staging.address));
    write_file(
        &folder,
        "plain",
        "security.protocol=PLAINTEXT\n// bootstrap.servers=old:9092\n;bootstrap.servers=old:1\n",
    );
    let set = format!("corelog context set -b {}", prod.address);
    bash(&folder, &format!("{set} prod --use && {set} own --command-config staging")).expect_status(0);

    bash(&folder, "corelog topic delete orders --yes --command-config staging").expect_status(0);
    assert!(prod_cli.ok("topic list").contains("orders") && !staging_cli.ok("topic list").contains("orders"));

    let list = "corelog topic list";
    for (script, expected) in [
        (format!("{list} --command-config <(cat staging)"), "on-staging"),
        (format!("cat staging | {list} --command-config /dev/stdin"), "on-staging"),
        (format!("CORELOG_CONTEXT=prod {list} --command-config staging"), "on-staging"),
        (format!("CORELOG_COMMAND_CONFIG=staging {list}"), "on-staging"),
        (format!("CORELOG_COMMAND_CONFIG=staging CORELOG_CONTEXT=prod {list}"), "on-prod"),
        (format!("CORELOG_BOOTSTRAP={} {list} --command-config staging", prod.address), "on-prod"),
        (format!("{list} --command-config staging -b {}", prod.address), "on-prod"),
        (format!("{list} -b PLAINTEXT://{}", staging.address), "on-staging"),
        (format!("{list} --command-config staging --context prod"), "on-prod"),
        (format!("{list} --command-config plain"), "on-prod"),
        (format!("corelog context use own >&2 && {list}"), "on-prod"),
    ] {
        assert!(bash(&folder, &script).expect_status(0).stdout.contains(expected), "{script}");
    }
    for (text, message) in [
        ("bootstrap.servers=staging", "bootstrap.servers in the file wrong is invalid"),
        ("bootstrap.servers=", "empty or misspelled address"),
        ("metadata.broker.list=staging:9092", "empty or misspelled address"),
        ("BOOTSTRAP_SERVERS=staging:9092", "empty or misspelled address"),
        ("# Staging\n\u{feff}bootstrap.servers=staging:9092", "line 2 has an invisible character"),
        ("\nexport bootstrap.servers=staging:9092", "line 2 has a word such as `export`"),
    ] {
        write_file(&folder, "wrong", text);
        let error = bash(&folder, &format!("{list} --command-config wrong")).expect_status(1).stderr;
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn a_configuration_that_would_lose_a_setting_is_refused() {
    let folder = Folder::new("files-lost-settings");
    let authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    for (name, text, message) in [
        ("a.toml", "", "a.toml is invalid: it has no settings"),
        ("a.properties", "# Generated\n\n", "a.properties is invalid: it has no settings"),
        ("a.properties", &format!("export {authorizer}\nexport num.partitions=2"), "line 1 has a word"),
        ("a.properties", "num.partitions=2\nexport KAFKA_SUPER_USERS=User:a", "line 2 has a word"),
        ("a.properties", &format!("- {authorizer}"), "line 1 has a word"),
        ("a.properties", &format!("- {}", authorizer.replace('=', ": ")), "line 1 has a word"),
        ("a.properties", &format!("num.partitions=2\n\u{a0}{authorizer}"), "line 2 has an invisible character"),
        ("a.toml", &format!("\nexport {authorizer}"), "a.toml is invalid: line 2"),
        ("a.toml", "log.retention.ms = 1\n'log.retention.ms' = 2", "log.retention.ms two different values"),
        ("a.toml", "rack = 'a'\nbroker.rack = 'b'", "rack and broker.rack are one setting"),
        ("a.toml", "listen = '127.0.0.1:1'\nlisteners = 'SSL://127.0.0.1:2'", "listen and listeners"),
        ("a.properties", "retire-dir=Straße", "has a control character"),
        ("a.properties", "data-dir=a\nlog.dir=b", "data-dir and log.dir are"),
        ("a.properties", "roles=broker\nprocess.roles=controller", "roles and process.roles"),
        ("a.toml", "rack = '${env:NO_SUCH_ZONE}'", "NO_SUCH_ZONE is missing"),
        ("a.properties", "rack=${env:NO_SUCH_ZONE}", "NO_SUCH_ZONE is missing"),
    ] {
        write_file(&folder, name, text);
        let error = check_config(&folder, &format!("--config {name}")).expect_status(1).stderr;
        assert!(error.contains(message), "{text}: {error}");
    }
    for (name, text) in [
        ("a.toml", "rack = 'a'\nbroker.rack = 'a'\nlog.retention.ms = 1\n'log.retention.ms' = '1'"),
        ("A.PROPERTIES", "broker.rack=a\n; num.partitions=3\nREM a.b=c\nlisten 127.0.0.1:1"),
        ("a.properties", "num.partitions=1\nnum.partitions=2\nlog.retention.ms=1\nlog.retention.hours=2\nplugin=a.b=c"),
    ] {
        write_file(&folder, name, text);
        check_config(&folder, &format!("--config {name} --rack b")).expect_status(0);
    }
}

#[test]
fn the_keys_of_flags_may_refer_to_config_providers() {
    let folder = Folder::new("files-references");
    let text = "rack = '${env:ZONE}'\nnode-id = '${env:CORELOG_NODE}'\nlog-level = '${env:LEVEL}'\n\
                listen = ['${env:HOST}:0']\nhttp = 'off'";
    write_file(&folder, "a.toml", text);
    let mut command = command(&folder);
    command.arg("--config").arg(folder.path("a.toml"));
    command.envs([("ZONE", "eu-1"), ("CORELOG_NODE", "7"), ("LEVEL", "info"), ("HOST", "127.0.0.1")]);
    let broker = Broker::spawn(&folder, &mut command).expect("the broker starts");
    let node = &Cli::new(broker.address).json("cluster status")["nodes"][0];
    assert!(node["id"] == 7 && node["rack"] == "eu-1", "{node}");
}

#[test]
fn a_file_of_users_has_its_evident_meaning_or_is_refused() {
    let folder = Folder::new("files-users");
    let flags = "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users users";
    for (text, message) in [
        ("admin=hunter2 # the first", "line 1 of file users has a # after"),
        ("admin=\"hunter2\"", "line 1 of file users has quotes"),
        ("export admin=hunter2", "line 1 of file users is not NAME=PASSWORD"),
        ("admin=hunter2\n\nadmin=hunter3", "line 3 of file users gives an earlier user a second password"),
    ] {
        write_file(&folder, "users", text);
        let error = check_config(&folder, flags).expect_status(1).stderr;
        assert!(error.contains(message) && !error.contains("hunter"), "{error}");
    }
    write_file(&folder, "users", "  # old=secret\nadmin = pw\n");
    write_file(&folder, "client", &login_file("SCRAM-SHA-256", "admin", "pw"));
    let broker = security::start(&folder, flags).expect("the broker starts");
    let cli = Cli::new(broker.address).with(&["--command-config", &folder.path("client").to_string_lossy()]);
    let users = cli.ok("user list");
    assert!(users.contains("admin") && !users.contains("old"), "{users}");
}

#[test]
fn apply_refuses_a_huge_or_empty_file() {
    let folder = Folder::new("files-size");
    File::create(folder.path("huge")).and_then(|file| file.set_len(600 << 20)).expect("the folder is writable");
    for script in ["corelog apply -b 127.0.0.1:1 -f huge", "yes '#' | corelog apply -b 127.0.0.1:1 -f -"] {
        let error = bash(&folder, script).expect_status(1).stderr;
        assert!(error.contains("is too large; expected up to 16 MiB"), "{error}");
    }
    Cli::new("127.0.0.1:1").fails("apply -f -", 1, "it lists no topics");
}
