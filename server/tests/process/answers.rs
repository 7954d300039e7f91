//! The commands that say who has access, how much each node stores, and when a certificate expires.

use serde_json::{Value, json};

use crate::broker::{Folder, await_some};
use crate::cli::Cli;
use crate::commands::{produce, single_node};
use crate::security::{start, write_file};

const AUTHORIZER: &str = "--set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";

fn column(rows: &Value, field: &str) -> Vec<String> {
    Vec::from_iter(rows.as_array().expect("a list").iter().map(|it| it[field].as_str().expect("text").to_owned()))
}

#[test]
fn acl_list_finds_the_acls_that_apply() {
    let folder = Folder::new("answers-acls");
    let broker = start(&folder, &format!("{AUTHORIZER} --set super.users=User:ANONYMOUS")).expect("the broker starts");
    let cli = Cli::new(broker.address);
    for flags in [
        "--user exact --topic pay.in --operation read",
        "--user prefix --topic pay. --prefixed --operation all",
        "--user star --topic * --operation write",
        "--user * --topic pay.in --operation read --deny",
        "--user longer --topic pay.inbox --prefixed --operation read",
        "--user shorter --topic pay --operation read",
        "--user group --group pay.in --operation read",
    ] {
        cli.ok(&format!("acl set {flags}"));
    }
    let users =
        |flags: &str| column(&cli.json(&format!("acl list {flags}")), "principal").concat().replace("User:", " ");
    assert_eq!(users("--topic pay.in"), " * exact");
    assert_eq!(users("--topic pay.in --match"), " * exact prefix star");
    assert_eq!(users("--topic pay.in --match --operation read"), " * exact prefix");
    assert_eq!(users("--topic pay.in --match --operation describe"), " exact prefix star");
    assert_eq!(users("--topic pay.in --match --deny"), " *");
    assert_eq!(users("--user star --match"), " * star");
    cli.fails("acl list --topic pay.* --match", 2, "no pattern");
    cli.fails("acl list --topic pay --match --prefixed", 2, "--prefixed");
    cli.fails("acl list --topic pay.out", 0, "--match");
    cli.fails("acl set --user Group:pay --topic t --operation read", 0, "groups have no effect");
    assert_eq!(cli.ok("whoami"), "User:ANONYMOUS\n");
}

#[test]
fn lists_take_patterns_and_the_status_has_sizes() {
    let (_folder, _broker, cli) = single_node("answers-lists");
    for name in ["pay.in", "pay.out", "repay"] {
        cli.ok(&format!("topic create {name}"));
        produce(&cli, name, "x".repeat(10_000));
        cli.ok(&format!("group seek {name} --topic {name} --to earliest --yes"));
    }
    for (patterns, expected) in [("pay.*", "pay.in pay.out"), (".*in repay", "pay.in repay"), ("pay", "")] {
        assert_eq!(column(&cli.json(&format!("topic list {patterns}")), "name").join(" "), expected);
        assert_eq!(column(&cli.json(&format!("group list {patterns}"))["groups"], "name").join(" "), expected);
    }
    for command in ["topic list", "group list"] {
        assert!(cli.ok(&format!("{command} pay*")).contains("whole name"));
        cli.fails(&format!("{command} *pay"), 2, "not a regular expression");
    }
    let topics = || cli.json("topic list --internal");
    let sum = || topics().as_array().expect("a list").iter().map(|it| it["size_bytes"].as_i64()).sum::<Option<i64>>();
    let size =
        await_some("equal sizes", || sum().filter(|sum| cli.json("cluster status")["nodes"][0]["size_bytes"] == *sum));
    assert!(size > 30_000 && cli.ok("cluster status").contains("SIZE"));
}

#[test]
fn explain_reports_a_certificate_before_it_expires() {
    for (days, expected) in [(5, json!("certificate_expiring")), (15, Value::Null)] {
        let folder = Folder::new("answers-expiry");
        let mut cert = std::process::Command::new(env!("CARGO_BIN_EXE_corelog"));
        cert.arg("cert").arg(folder.path("certs")).args(["--node", "127.0.0.1", "--days", &days.to_string()]);
        assert!(cert.output().expect("the process runs").status.success());
        let flags = "--listen SSL://127.0.0.1:0 --tls-cert certs/node-127.0.0.1.pem";
        let broker = start(&folder, flags).expect("the broker starts");
        let ca = folder.path("certs/ca.pem");
        let properties =
            format!("security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={}", ca.display());
        write_file(&folder, "client", &properties);
        let cli = Cli::new(broker.address).with(&["--command-config", &folder.path("client").to_string_lossy()]);
        let explanation = cli.json("explain");
        let findings = explanation["findings"].as_array().expect("a list");
        let warning = findings.iter().find(|it| it["severity"] != "notice");
        assert_eq!(warning.map_or(&Value::Null, |it| &it["cause"]), &expected);
        assert_eq!(explanation["healthy"], expected.is_null());
        cli.ok("cluster health");
    }
}
