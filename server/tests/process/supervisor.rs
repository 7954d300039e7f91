//! Tests the reload of certificates on SIGHUP, and the messages to systemd. `test_deploy.py` tests the watchdog
//! with a hung core and a real systemd.

use std::fs;
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::broker::{Broker, Folder, await_some, command, terminate};
use crate::client::Client;
use crate::security::{corelog, start, write_file};

#[test]
fn sighup_reloads_certificates() {
    let folder = Folder::new("sighup-certificates");
    for ca in ["old", "new"] {
        corelog(&folder, &format!("cert {ca} --node 127.0.0.1")).expect("the certificates are created");
        write_file(
            &folder,
            &format!("{ca}/client"),
            &format!("security.protocol=SSL\nssl.truststore.location={ca}/ca.pem"),
        );
    }
    let broker =
        start(&folder, "--listen SSL://127.0.0.1:0 --tls-cert old/node-127.0.0.1.pem").expect("the broker starts");
    let status =
        |ca: &str| corelog(&folder, &format!("cluster status -b {} --command-config {ca}/client", broker.address));
    status("new").expect_err("the broker has the old certificate");

    fs::rename(folder.path("new/node-127.0.0.1.pem"), folder.path("old/node-127.0.0.1.pem")).expect("the file exists");
    broker.signal("-HUP");
    broker.await_log("after SIGHUP warnings=0");
    status("new").expect("the broker has the new certificate");

    write_file(&folder, "old/node-127.0.0.1.pem", "broken");
    broker.signal("-HUP");
    broker.await_log("after SIGHUP warnings=1");
    status("new").expect("the broker keeps the last valid certificate");
    assert!(broker.stop().status.success());
}

/// The receiving end of `NOTIFY_SOCKET`.
struct ServiceManager(UnixDatagram);

impl ServiceManager {
    fn new(name: &str, command: &mut Command) -> ServiceManager {
        let name = format!("corelog-{name}-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("the name is short");
        let socket = UnixDatagram::bind_addr(&address).expect("the name is free");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("the timeout is valid");
        command.env("NOTIFY_SOCKET", format!("@{name}")).env("WATCHDOG_USEC", "30000000");
        ServiceManager(socket)
    }

    /// Returns all messages up to the first that contains `words`.
    fn receive_until(&self, words: &str) -> String {
        let (mut messages, mut buffer) = (String::new(), [0; 512]);
        while !messages.contains(words) {
            let length = self.0.recv(&mut buffer).unwrap_or_else(|error| panic!("no {words} in {messages}: {error}"));
            messages += str::from_utf8(&buffer[..length]).expect("valid UTF-8");
            messages += "\n";
        }
        messages
    }
}

#[test]
fn systemd_is_notified_of_each_phase() {
    let folder = Folder::new("notify");
    let mut command = command(&folder);
    let systemd = ServiceManager::new("single", command.args(["--listen", "127.0.0.1:0", "--http", "off"]));
    let broker = Broker::spawn(&folder, &mut command).expect("the broker starts");
    let messages = systemd.receive_until("READY=1");
    assert!(messages.starts_with("STATUS=Recovering data\nREADY=1"), "{messages}");
    assert_eq!(Client::connect(broker.address).and_then(|mut it| it.create_topic()).expect("the broker responds"), 0);
    systemd.receive_until("WATCHDOG=1");
    assert!(broker.stop().status.success());
    systemd.receive_until("STOPPING=1");
}

#[test]
fn a_node_that_waits_for_other_voters_is_not_reported_as_ready() {
    let folder = Folder::new("notify-bootstrap");
    let port = 20_000 + std::process::id() % 2_000;
    let mut command = command(&folder);
    command.args(["--node-id", "1", "--listen", &format!("127.78.0.1:{port}"), "--http", "off"]);
    command.args(["--controllers", &format!("1@127.78.0.2:{port},2@127.78.0.3:{port}")]);
    let systemd = ServiceManager::new("voter", &mut command);
    let log = fs::File::create(folder.path("log")).expect("the folder is writable");
    let mut child = command.stdout(Stdio::null()).stderr(log).spawn().expect("the broker's binary runs");
    systemd.receive_until("waiting for the controllers");
    await_some("the node to wait for its peer", || TcpStream::connect(format!("127.78.0.2:{port}")).ok());
    terminate(&child);
    assert!(child.wait().expect("the process status is available").success());
    systemd.0.set_nonblocking(true).expect("the socket is open");
    let mut buffer = [0; 512];
    while let Ok(length) = systemd.0.recv(&mut buffer) {
        assert!(buffer[..length].starts_with(b"STOPPING=1"), "{}", String::from_utf8_lossy(&buffer[..length]));
    }
}
