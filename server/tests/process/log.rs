//! Tests that the broker keeps serving when the reader of its stderr stalls or exits.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use engine::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};

use super::broker::{Folder, await_some, command, listening, terminate};
use super::client::Client;

/// Enough connections for their log lines to overflow a 64 KiB pipe.
const CONNECTIONS: usize = 2_000;

#[test]
fn stalled_log_reader_does_not_block_clients() {
    let folder = Folder::new("log");
    let mut command = command(&folder);
    command.args(["--listen", "127.0.0.1:0", "--metrics", "off"]).env("CORELOG_LOG", "trace");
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
