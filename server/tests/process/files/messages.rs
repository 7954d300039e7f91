//! Tests that users' text stays inside one line of an error, and inside one word of a suggested command. A secret stays
//! out of both.

use wire::protocol::messages::JoinGroupRequest;
use wire::protocol::messages::join_group::JoinGroupRequestProtocol;

use super::{bash, check_config};
use crate::broker::Folder;
use crate::cli::{Cli, Ran};
use crate::client::Client;
use crate::security;
use crate::staging::WITH_ACLS;

const NAMES: [&str; 4] = ["a b;$(c)", "it's", "-g", "two\nlines"];

/// Runs the command `words` for the group `name`.
fn run_for(cli: &Cli, words: &str, name: &str) -> Ran {
    cli.command(words).args(["--", name]).output().expect("the process runs").into()
}

/// Returns the last argument that a shell would pass to the command which `error` suggests.
fn last_argument(folder: &Folder, error: &str) -> String {
    assert_eq!(error.lines().count(), 1, "{error}");
    let command = error.split('`').nth(1).unwrap_or_else(|| panic!("no command in {error}"));
    bash(folder, &format!("corelog() {{ printf %s \"${{@: -1}}\"; }}; {command}")).expect_status(0).stdout
}

#[test]
fn a_suggested_command_keeps_a_name_in_one_word() {
    let folder = Folder::new("messages-commands");
    let broker = security::start(&folder, "--listen 127.0.0.1:0 --set offsets.topic.num.partitions=1");
    let broker = broker.expect("the broker starts");
    let cli = Cli::new(broker.address);
    cli.ok("topic create read");
    cli.ok("topic create unread");
    for name in NAMES {
        run_for(&cli, "group seek --to earliest --topic read --yes", name).expect_status(0);
        let deleted = run_for(&cli, "group delete --topic unread --yes", name).expect_status(1);
        let copied = cli.command("group copy --topic unread --yes").args(["--", name, "new"]).output();
        let copied = Ran::from(copied.expect("the process runs")).expect_status(1);
        assert_eq!([deleted, copied].map(|ran| last_argument(&folder, &ran.stderr)), [name, name]);
    }
}

#[test]
fn a_suggested_acl_keeps_a_name_in_one_word() {
    let folder = Folder::new("messages-acls");
    let broker =
        security::start(&folder, &format!("--listen 127.0.0.1:0 {}", WITH_ACLS.join(" "))).expect("the broker starts");
    for name in NAMES {
        let error = run_for(&Cli::new(broker.address), "group describe", name).expect_status(1).stderr;
        assert_eq!(last_argument(&folder, &error).trim_start_matches("--group="), name);
    }
}

#[test]
fn a_line_break_in_a_name_starts_no_line_of_an_error() {
    let folder = Folder::new("messages-lines");
    let flags = "--listen 127.0.0.1:0 --set offsets.topic.num.partitions=1 --set group.initial.rebalance.delay.ms=0";
    let broker = security::start(&folder, flags).expect("the broker starts");
    let cli = Cli::new(broker.address);
    cli.ok("topic create t");
    cli.ok("group seek billing --to earliest --topic t --yes");
    let mut client = Client::connect(broker.address).expect("the broker listens");
    client.client_id = "app\nDeleted group billing";
    let join = JoinGroupRequest {
        group_id: "billing".into(),
        protocol_type: "consumer".into(),
        session_timeout_ms: 600_000,
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..Default::default()
    };
    assert_eq!(client.request(&join, 0, |it| it.error_code).expect("a response"), 0);
    for ran in [cli.run("group delete billing --yes"), check_config(&folder, "--pin app\nDeleted")] {
        let error = ran.expect_status(1).stderr;
        assert!(error.contains("app\\nDeleted") && !error.contains("\nDeleted"), "{error}");
    }
}

#[test]
fn a_secret_in_place_of_its_file_is_not_logged() {
    let folder = Folder::new("messages-secrets");
    for flags in [
        "--controllers 1@127.0.0.1:1 --cluster-secret",
        "--listen SASL_PLAINTEXT://127.0.0.1:0 --scram-users",
        "--metrics-auth",
    ] {
        let log = check_config(&folder, &format!("{flags} admin=hidden/password")).expect_status(1).stderr;
        assert!(log.contains("expected the path of a file") && !log.contains("hidden"), "{flags}: {log}");
    }
}
