//! Tests that a node acknowledges every stored record before it exits, on real sockets.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use corelog_broker::security::stores::{Store, Stores};
use corelog_broker::security::tls;
use credentials::files::read_file;
use rustls::{ClientConnection, StreamOwned};
use wire::protocol::messages::ProduceResponse;
use wire::protocol::{ApiKey, Decoder, Message, ResponseHeader, next_frame, request_frame};
use wire::record::BatchBuilder;

use crate::broker::{Folder, await_some};
use crate::client::{Client, TOPIC, produce_request};
use crate::http_api::http_address;
use crate::security;

/// Few journal writes keep requests waiting for their flush most of the time.
const FLAGS: &str = "--journal-iops 50 --http 127.0.0.1:0 --tls-cert node-127.0.0.1.pem \
                     --listen PLAINTEXT://127.0.0.1:0 --listen SSL://127.0.0.1:0";

/// The ways in which a producer reaches the node.
#[derive(Clone, Copy)]
enum Transport {
    Plaintext,
    Tls,
    Http,
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?;
    Ok(socket)
}

/// Keeps five requests in flight until the connection ends.
fn produce_by_kafka(mut socket: impl Read + Write, acknowledged: &AtomicUsize) -> io::Result<()> {
    let mut batch = BatchBuilder::new();
    batch.append(-1, None, Some(b"value"), &[]);
    let request = request_frame(12, 1, None, &produce_request(batch.finish())).expect("the request encodes").concat();
    socket.write_all(&request.repeat(5))?;
    let mut arrived = BytesMut::new();
    let mut buffer = [0; 1024];
    while let read @ 1.. = socket.read(&mut buffer)? {
        arrived.extend_from_slice(&buffer[..read]);
        let mut responses = 0;
        while let Some(frame) = next_frame(&mut arrived, buffer.len()).expect("the response is small") {
            let mut decoder = Decoder::new(&frame);
            ResponseHeader::decode(&mut decoder, ApiKey::Produce, 12).expect("the header decodes");
            let response = ProduceResponse::decode(&mut decoder, 12).expect("the response decodes");
            let is_stored = response.responses[0].partition_responses[0].error_code == 0;
            acknowledged.fetch_add(usize::from(is_stored), Ordering::Relaxed);
            responses += 1;
        }
        socket.write_all(&request.repeat(responses))?;
    }
    Ok(())
}

/// Posts one record after the other until the port is closed.
fn produce_by_http(address: SocketAddr, acknowledged: &AtomicUsize) -> io::Result<()> {
    let body = r#"{"records":[{"value":"value"}]}"#;
    let request = format!(
        "POST /api/v1/topics/{TOPIC}/records HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n\
         Connection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    loop {
        let mut socket = connect(address)?;
        socket.write_all(request.as_bytes())?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        acknowledged.fetch_add(usize::from(response.starts_with("HTTP/1.1 200")), Ordering::Relaxed);
    }
}

fn assert_stored_records_are_acknowledged(name: &str, transport: Transport) {
    let folder = Folder::new(name);
    security::corelog(&folder, "cert . --node 127.0.0.1").expect("the certificates are created");
    let trusted = Store::new(read_file(&folder.path("ca.pem")).expect("the certificate exists"));
    let stores = Stores { keys: None, key_password: None, trusted: Some(trusted) };
    let tls = Arc::new(tls::client_config(&stores).expect("the TLS stores are valid"));
    let acknowledged = AtomicUsize::new(0);
    let start = || security::start(&folder, FLAGS).unwrap_or_else(|log| panic!("the broker did not start: {log}"));
    let broker = start();
    assert_eq!(Client::connect(broker.address).and_then(|mut it| it.create_topic()).expect("the broker responds"), 0);
    let log = broker.log();
    let (_, second) = log.split_once(&format!("{} and ", broker.address)).expect("the log has both listeners");
    let secure: SocketAddr = second.split(' ').next().and_then(|it| it.parse().ok()).expect("the log has the address");
    let plaintext = broker.address;
    let produce = || match transport {
        Transport::Plaintext => produce_by_kafka(connect(plaintext)?, &acknowledged),
        Transport::Tls => {
            let session = ClientConnection::new(tls.clone(), secure.ip().into()).expect("the name is valid");
            produce_by_kafka(StreamOwned::new(session, connect(secure)?), &acknowledged)
        }
        Transport::Http => produce_by_http(http_address(&log), &acknowledged),
    };
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| drop(produce()));
        }
        await_some("the first responses", || (acknowledged.load(Ordering::Relaxed) >= 30).then_some(()));
        let exited = broker.stop();
        assert!(exited.status.success(), "{}", exited.log);
    });
    let broker = start();
    let stored = Client::connect(broker.address).and_then(|mut it| it.consume()).expect("the broker responds");
    assert_eq!(stored.len(), acknowledged.into_inner());
}

#[test]
fn a_stop_acknowledges_every_stored_record() {
    assert_stored_records_are_acknowledged("stopping-plaintext", Transport::Plaintext);
}

#[test]
fn a_stop_acknowledges_every_stored_record_with_tls() {
    assert_stored_records_are_acknowledged("stopping-tls", Transport::Tls);
}

#[test]
fn a_stop_acknowledges_every_record_that_was_posted() {
    assert_stored_records_are_acknowledged("stopping-http", Transport::Http);
}
