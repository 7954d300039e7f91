//! Tests `--dev`, `--ready-file` and port 0.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::broker::{Broker, Exited, Folder, allocated_bytes, await_some};
use crate::client::Client;

/// Starts a `--dev` node whose temporary directory is below `tmp` in `folder`. Returns it with its ready file.
fn start(folder: &Folder, flags: &[&str]) -> Result<(Broker, Value), Exited> {
    fs::create_dir_all(folder.path("tmp")).expect("the folder is writable");
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.args(["--dev", "--ready-file", "ready.json", "--http", "127.0.0.1:0"]).args(flags);
    command.current_dir(folder.path("")).env("TMPDIR", folder.path("tmp")).env_remove("CORELOG_LOG");
    let broker = Broker::spawn(folder, command.stdin(Stdio::null()))?;
    let text = await_some("the ready file", || fs::read(folder.path("ready.json")).ok());
    Ok((broker, serde_json::from_slice(&text).expect("the ready file is JSON")))
}

fn address(value: &Value) -> SocketAddr {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("{value} is not an address"))
}

fn temporary_dirs(folder: &Folder) -> usize {
    fs::read_dir(folder.path("tmp")).expect("the folder exists").count()
}

#[test]
fn dev_node_is_small_announces_its_ports_and_leaves_nothing_behind() {
    let folder = Folder::new("dev");
    fs::write(folder.path("ready.json"), r#"{"pid": 1, "bootstrap_servers": null}"#).expect("the folder is writable");
    let (broker, ready) = start(&folder, &["--listen", "127.0.0.1:0"]).expect("the broker starts");
    assert_eq!(ready["pid"], broker.id());
    TcpStream::connect(address(&ready["http"])).expect("the HTTP port is open");
    let mut client = Client::connect(address(&ready["bootstrap_servers"])).expect("the broker listens");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    assert_eq!(client.produce(b"one").expect("the broker responds"), (0, 0));
    assert!((1..64_000_000).contains(&allocated_bytes(&folder.path("tmp"))));
    assert!(broker.resident_bytes() < 50_000_000);
    assert_eq!(client.produce(&vec![0; 1_000_000]).expect("the broker responds"), (0, 1));
    assert!(broker.stop().status.success());
    assert_eq!(temporary_dirs(&folder), 0);
    assert!(!folder.path("ready.json").exists());
}

#[test]
fn dev_node_keeps_a_directory_that_it_was_given() {
    let folder = Folder::new("dev-keeps");
    for offset in 0..2 {
        let (broker, _) =
            start(&folder, &["--listen", "127.0.0.1:0", "--data-dir", "tmp/corelog-dev-0"]).expect("starts");
        let mut client = Client::connect(broker.address).expect("the broker listens");
        client.create_topic().expect("the broker responds");
        assert_eq!(client.produce(b"one").expect("the broker responds"), (0, offset));
        assert!(broker.stop().status.success());
    }
}

#[test]
fn failed_dev_start_leaves_no_directory() {
    let folder = Folder::new("dev-fails");
    let occupied = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let occupied = occupied.local_addr().expect("the socket is bound").to_string();
    for flags in [["--listen", &occupied], ["--memory", "1MiB"], ["--journal-dir", "."]] {
        let exited = start(&folder, &flags).err().expect("the broker must refuse to start");
        assert!(exited.failed_cleanly() && temporary_dirs(&folder) == 0, "{}", exited.log);
    }
    fs::create_dir(folder.path("ready.json")).expect("the folder is writable");
    let exited = start(&folder, &[]).err().expect("the broker must refuse to start");
    assert!(exited.failed_cleanly() && exited.log.contains("not a regular file"), "{}", exited.log);
}

#[test]
fn refused_start_leaves_the_files_of_others() {
    let folder = Folder::new("dev-other-files");
    let refuse = |ready_file: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
        command.args(["--dev", "--memory", "1MiB", "--ready-file", ready_file]).current_dir(folder.path(""));
        let output = command.output().expect("the binary runs");
        assert!(!output.status.success() && folder.path(ready_file).exists(), "{output:?}");
    };
    fs::write(folder.path("precious"), "text").expect("the folder is writable");
    refuse("precious");
    let _running = start(&folder, &["--listen", "127.0.0.1:0"]).expect("the broker starts");
    refuse("ready.json");
}

#[test]
fn cluster_forms_with_port_0_for_every_listener() {
    let folders = [Folder::new("dev-controller"), Folder::new("dev-broker")];
    let any = "127.0.0.1:0";
    let flags = ["--listen", any, "--controllers", "1@127.0.0.1:0", "--controller-listen", any];
    let (_first, ready) = start(&folders[0], &flags).expect("the controller starts");
    TcpStream::connect(address(&ready["listeners"]["CONTROLLER"]["advertised"])).expect("the port is open");
    let controllers = format!("1@{}", address(&ready["listeners"]["CLUSTER"]["advertised"]));
    let flags = ["--listen", any, "--node-id", "2", "--controllers", &controllers, "--cluster-listen", any];
    let (_second, joined) = start(&folders[1], &flags).expect("the broker starts");
    assert_eq!(joined["cluster_id"], ready["cluster_id"]);
    let mut status = Command::new(env!("CARGO_BIN_EXE_corelog"));
    status.args(["cluster", "status", "-b", &address(&ready["bootstrap_servers"]).to_string()]);
    let second = address(&joined["bootstrap_servers"]).to_string();
    await_some("the first node to list the second", || {
        String::from_utf8_lossy(&status.output().expect("the binary runs").stdout).contains(&second).then_some(())
    });
}
