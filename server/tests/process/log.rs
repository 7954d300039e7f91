//! Tests the log's formats and levels, and that the broker keeps serving when the reader of its stderr stalls or exits.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;
use wire::protocol::ErrorCode;
use wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::broker::{Broker, Folder, await_some, command, listening, terminate};
use super::client::Client;
use super::security::{corelog, start, write_file};

/// Enough connections for their log lines to overflow a 64 KiB pipe.
const CONNECTIONS: usize = 2_000;

#[test]
fn stalled_log_reader_does_not_block_clients() {
    let folder = Folder::new("log");
    let mut command = command(&folder);
    command.args(["--listen", "127.0.0.1:0", "--http", "off"]).env("CORELOG_LOG", "trace");
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the broker's binary runs");
    let mut log = BufReader::new(child.stderr.take().expect("stderr is piped"));
    let address = loop {
        let mut line = String::new();
        assert!(log.read_line(&mut line).expect("valid UTF-8") > 0, "the broker exited before listening");
        if let Some(address) = listening(&line) {
            break address;
        }
    };
    let assert_serves = || {
        let mut client = Client::connect(address).expect("a connection");
        let request = ApiVersionsRequest::default();
        let error = client.request(&request, 0, |response: ApiVersionsResponse<'_>| response.error_code);
        assert_eq!(error.expect("the broker responds"), 0);
    };
    // Each connection closed for invalid input logs a line.
    let send_invalid_frame = || {
        let mut client = Client::connect(address).expect("a connection");
        client.send(&[0xff; 8]).expect("the socket accepts the bytes");
        assert_eq!(client.receive().expect("the broker closes the connection"), None);
    };
    // The pipe is no longer read.
    (0..CONNECTIONS).for_each(|_| send_invalid_frame());
    assert_serves();
    drop(log);
    send_invalid_frame();
    assert_serves();
    terminate(&child);
    let status = await_some("the process to exit", || child.try_wait().expect("the process status is available"));
    assert!(status.success(), "{status}");
}

#[test]
fn the_first_line_has_the_version() {
    let folder = Folder::new("log-version");
    let log = Broker::start(&folder, "").expect("the broker starts").stop().log;
    let first = log.lines().next().expect("the log is not empty");
    assert!(first.contains(concat!("Corelog ", env!("CARGO_PKG_VERSION"))), "{log}");
}

#[test]
fn every_line_is_json_on_request() {
    let folder = Folder::new("log-json");
    let parse = |log: &str| Vec::from_iter(log.lines().map(|line| serde_json::from_str::<Value>(line).expect(line)));
    // The warning about the second key is logged while the file is still being read.
    write_file(&folder, "a.properties", "log-format=json\nlog.no.such.\"setting\"=1");
    let broker = start(&folder, "--listen 127.0.0.1:0 --config a.properties").expect("the broker starts");
    let pid = broker.id();
    let lines = parse(&broker.stop().log);
    assert_eq!(lines[0]["fields"]["pid"], pid);
    assert_eq!(lines[1]["level"], "WARN");
    assert!(lines[1]["message"].as_str().is_some_and(|it| it.ends_with("log.no.such.\"setting\"")), "{}", lines[1]);
    for line in lines {
        assert!(["timestamp", "level", "target", "message"].iter().all(|key| line[key].is_string()), "{line}");
    }

    let lines = parse(&corelog(&folder, "--log-format json --config missing").expect_err("the file is missing"));
    let last = lines.last().expect("the log is not empty");
    assert!(last["level"] == "ERROR" && last["message"].as_str().is_some_and(|it| it.contains("missing")), "{last}");
}

/// Stops the broker and returns true if it logged its last line, whose level is INFO.
fn logs_info_at_stop(broker: Broker) -> bool {
    let exited = broker.stop();
    assert!(exited.status.success(), "{exited:?}");
    exited.log.contains("stopping")
}

#[test]
fn sighup_reads_the_level_again() {
    let folder = Folder::new("log-sighup");
    write_file(&folder, "a.toml", "rack = 'a'");
    let reload = |broker: &Broker, file: &str, expected: &str| {
        write_file(&folder, "a.toml", file);
        broker.signal("-HUP");
        broker.await_log(expected);
    };
    let broker = start(&folder, "--listen 127.0.0.1:0 --config a.toml").expect("the broker starts");
    reload(&broker, "log-level = 'warn'", "the log level is warn after SIGHUP");
    reload(&broker, "log-level = 'loud'", "the log level is unchanged after SIGHUP");
    assert_eq!(Client::connect(broker.address).and_then(|mut it| it.create_topic()).expect("the broker responds"), 0);
    assert!(!logs_info_at_stop(broker));

    write_file(&folder, "a.toml", "log-level = 'warn,corelog=info,corelog_broker::run=warn'");
    let broker = start(&folder, "--listen 127.0.0.1:0 --config a.toml").expect("the broker starts");
    reload(&broker, "rack = 'a'", "the log level is info after SIGHUP");
    assert!(logs_info_at_stop(broker));
}

#[test]
fn admin_clients_change_the_level() {
    const BROKER_LOGGER: i8 = 8;
    let folder = Folder::new("log-admin");
    let broker = start(&folder, "--listen 127.0.0.1:0 --log-level info,engine=error").expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("a connection");
    for (node, logger, level, validate_only, expected) in [
        ("1", "root", Some("WARN"), false, ErrorCode::None),
        ("1", "engine", None, false, ErrorCode::None),
        ("1", "root", Some("TRACE"), true, ErrorCode::None),
        ("1", "root", Some("LOUD"), false, ErrorCode::InvalidConfig),
        ("1", "root", None, false, ErrorCode::InvalidRequest),
        ("1", "kafka.server", Some("TRACE"), false, ErrorCode::InvalidConfig),
        ("2", "root", Some("TRACE"), false, ErrorCode::InvalidRequest),
    ] {
        let (config_operation, value) = (i8::from(level.is_none()), level.map(Into::into));
        let configs = vec![AlterableConfig { name: logger.into(), config_operation, value }];
        let resource = AlterConfigsResource { resource_type: BROKER_LOGGER, resource_name: node.into(), configs };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
        let error = client.request(&request, 1, |response| response.responses[0].error_code);
        assert_eq!(error.expect("the broker responds"), expected.code(), "{node} {logger} {level:?}");
    }
    let resource =
        DescribeConfigsResource { resource_type: BROKER_LOGGER, resource_name: "1".into(), configuration_keys: None };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
    let levels = client.request(&request, 4, |response| {
        let configs = response.results[0].configs.iter();
        Vec::from_iter(configs.map(|it| format!("{}={}", &*it.name, it.value.as_deref().unwrap_or_default())))
    });
    assert_eq!(levels.expect("the broker responds"), ["engine=WARN", "root=WARN"]);
    assert!(!logs_info_at_stop(broker));
}
