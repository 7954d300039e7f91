//! Tests that the audit log has every change, or counts it as missing.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::Command;

use serde_json::Value;
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use crate::broker::{Broker, Folder};
use crate::client::Client;
use crate::security::start;

const BROKER_LOGGER: i8 = 8;
/// More changes than the queue and a pipe can hold.
const CHANGES: u64 = 3_000;

/// Sets the log level [`CHANGES`] times with one request. No other change is as fast.
fn change_often(broker: &Broker) {
    let configs = vec![AlterableConfig { name: "root".into(), config_operation: 0, value: Some("WARN".into()) }];
    let resource = AlterConfigsResource { resource_type: BROKER_LOGGER, resource_name: "1".into(), configs };
    let request = IncrementalAlterConfigsRequest { resources: vec![resource; CHANGES as usize], validate_only: false };
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let done = client.request(&request, 1, |it| it.responses.iter().filter(|it| it.error_code == 0).count());
    assert_eq!(done.expect("the broker responds"), CHANGES as usize);
}

/// Returns the number of changes that an audit line stands for.
fn changes_in(line: &str) -> u64 {
    let line: Value = serde_json::from_str(line).expect("a line of JSON");
    assert!(line["event"] == "change" || line["of"] == "change", "{line}");
    line["lines"].as_u64().unwrap_or(1)
}

#[test]
fn changes_have_no_rate_limit() {
    let folder = Folder::new("audit-rate");
    let broker = start(&folder, "--listen 127.0.0.1:0 --audit-log audit").expect("the broker starts");
    change_often(&broker);
    broker.stop();
    let audit = fs::read_to_string(folder.path("audit")).expect("the file exists");
    assert_eq!(audit.lines().filter(|line| line.contains("log level of node 1")).count(), CHANGES as usize);
}

#[test]
fn a_blocked_output_delays_only_the_change_which_then_counts_as_missing() {
    let folder = Folder::new("audit-blocked");
    assert!(Command::new("mkfifo").arg(folder.path("audit")).status().expect("mkfifo runs").success());
    let pipe = File::options().read(true).write(true).open(folder.path("audit")).expect("the pipe exists");
    let broker = start(&folder, "--listen 127.0.0.1:0 --audit-log audit").expect("the broker starts");
    std::thread::scope(|scope| {
        let change = scope.spawn(|| change_often(&broker));
        while !change.is_finished() {
            let mut client = Client::connect(broker.address).expect("the broker is listening");
            client.request(&wire::protocol::messages::ApiVersionsRequest::default(), 0, |_| ()).expect("a response");
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    });
    broker.await_log("the output of the audit log is blocked");
    let mut lines = BufReader::new(pipe).lines().map(|line| line.expect("the pipe is readable"));
    let mut total = 0;
    let summary = lines.find(|line| {
        total += changes_in(line);
        line.contains("missing")
    });
    assert_eq!(total, CHANGES, "{summary:?}");
}
