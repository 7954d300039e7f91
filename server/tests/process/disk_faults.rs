//! Injects disk faults into a broker process. Acknowledged records must survive, nothing may be acknowledged after a
//! failed write or flush, and slow or short I/O must be harmless.
//!
//! Faults are `CORELOG_FAULT` rules of the form `fault:operation:n`, which affect the n-th such operation.

use std::fs;

use wire::protocol::ErrorCode;

use super::broker::{Broker, Exited, Folder, INJECTED, command};
use super::client::Client;

/// Large enough to tell a record's commit group from other writes by its size.
const RECORD_BYTES: usize = 64 << 10;

fn value(number: usize) -> Vec<u8> {
    let mut value = format!("{number} ").into_bytes();
    value.resize(RECORD_BYTES, b'.');
    value
}

/// Produces up to `max` records, stopping at the first failure. Returns the number acknowledged.
fn produce_until_failure(client: &mut Client, max: usize) -> usize {
    for number in 0..max {
        match client.produce(&value(number)) {
            // The disk has failed, but the process has not exited yet.
            Ok((code, _)) if code == ErrorCode::KafkaStorageError.code() => return number,
            Ok(response) => assert_eq!(response, (0, number as i64), "record {number}"),
            Err(_) => return number,
        }
    }
    max
}

fn values(folder: &Folder) -> Vec<Vec<u8>> {
    let broker = Broker::start(folder, "").expect("the broker starts without faults");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    let values = client.consume().expect("the broker responds");
    assert!(broker.stop().status.success());
    values
}

/// Returns the size in bytes of the operation that the fault was injected into.
fn faulted_bytes(log: &str) -> usize {
    let line = log.lines().find(|line| line.contains(INJECTED)).expect("a fault");
    let (_, result) = line.split_once("result=").expect("the log line has a result field");
    let result = result.split_whitespace().next().expect("a value");
    result.parse().expect("the kernel did the operation")
}

#[test]
fn nothing_is_acknowledged_after_a_failed_journal_write() {
    let mut faulted_records = 0;
    for (fault, number) in [("eio", 24), ("eio", 31), ("ecanceled", 27), ("ecanceled", 40)] {
        let folder = Folder::new("failed-write");
        let broker = Broker::start(&folder, &format!("{fault}:durable-write:{number}"))
            .expect("startup finishes before the injected fault");
        let mut client = Client::connect(broker.address).expect("the broker is listening");
        assert_eq!(client.create_topic().expect("the broker responds"), 0);
        let acknowledged = produce_until_failure(&mut client, 1000);
        let ended = broker.wait_for_exit();
        assert!(ended.log.contains(INJECTED), "{ended:?}");
        assert!(ended.failed_cleanly() && ended.log.contains("the disk has failed"), "{ended:?}");

        let kept = values(&folder);
        let expected: Vec<_> = (0..kept.len()).map(value).collect();
        assert!(kept == expected, "{fault} {number}: the records are those that were sent, in order");
        // The kernel did perform the write that was reported as failed. If it held a record, that record is on disk but
        // must be unacknowledged. No later record was written, because the broker exited first.
        if faulted_bytes(&ended.log) >= RECORD_BYTES {
            faulted_records += 1;
            assert_eq!(
                kept.len(),
                acknowledged + 1,
                "{fault} {number}: the record whose write failed must not be acknowledged"
            );
        } else {
            assert!(kept.len() >= acknowledged, "{fault} {number}: {acknowledged} acknowledged, {}", kept.len());
        }
    }
    assert!(faulted_records > 0, "no fault hit the write of a record");
}

/// Regression test: the exit destroyed the scheduler's queue of runnable tasks, which then aborted the process.
#[test]
#[ignore = "long"]
fn busy_broker_on_epoll_exits_cleanly_after_a_disk_failure() {
    for number in 30..40 {
        let folder = Folder::new("busy-exit");
        let mut command = command(&folder);
        command.args(["--listen", "127.0.0.1:0", "--http", "off", "--io", "epoll"]);
        command.env("CORELOG_FAULT", format!("eio:durable-write:{number}"));
        let broker = Broker::spawn(&folder, &mut command).expect("startup finishes before the injected fault");
        let mut clients = [(); 16].map(|()| Client::connect(broker.address).expect("the broker is listening"));
        assert_eq!(clients[0].create_topic().expect("the broker responds"), 0);
        std::thread::scope(|scope| {
            for client in &mut clients {
                scope.spawn(|| (0..1000).all(|number| client.produce(&value(number)).is_ok()));
            }
        });
        let ended = broker.wait_for_exit();
        assert!(ended.failed_cleanly() && ended.log.contains("the disk has failed"), "{ended:?}");
    }
}

/// Starts, loads and stops a broker whose `number`-th flush fails. Returns its exit and the acknowledged record count,
/// or `None` if it made fewer flushes.
fn with_failing_flush(folder: &Folder, number: usize) -> Option<(Exited, usize)> {
    let (ended, acknowledged) = match Broker::start(folder, &format!("eio:sync:{number}")) {
        Err(ended) => (ended, 0),
        Ok(broker) => {
            // The process may end at any moment.
            let load = |mut client: Client| match client.create_topic() {
                Ok(0) => produce_until_failure(&mut client, 48),
                _ => 0,
            };
            let acknowledged = Client::connect(broker.address).map_or(0, load);
            (broker.stop(), acknowledged)
        }
    };
    if !ended.log.contains(INJECTED) {
        assert!(ended.status.success(), "{ended:?}");
        return None;
    }
    Some((ended, acknowledged))
}

#[test]
#[ignore = "long"]
fn a_failed_flush_ends_the_process_and_loses_nothing() {
    let mut injected = 0;
    for number in 1..100 {
        let folder = Folder::new("failed-flush");
        let Some((ended, acknowledged)) = with_failing_flush(&folder, number) else { break };
        injected += 1;
        // No record depends on meta.properties, so failing to write it is not fatal.
        let is_harmless = ended.status.success() && ended.log.contains("meta.properties; continuing without");
        assert!(is_harmless || ended.failed_cleanly(), "flush {number}: {ended:?}");
        let kept = if acknowledged > 0 { values(&folder) } else { Vec::new() };
        assert!(kept.len() >= acknowledged, "flush {number}: {} of {acknowledged}", kept.len());
        assert!(kept.iter().enumerate().all(|(number, kept)| *kept == value(number)));
    }
    assert!(injected >= 4, "only {injected} flushes were tested");
}

/// io_uring cancels a read for which it cannot start a kernel thread.
#[test]
fn a_cancelled_read_is_no_evidence_of_corruption() {
    let folder = Folder::new("cancelled-reads");
    let broker = Broker::start(&folder, "").expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    assert_eq!(produce_until_failure(&mut client, 8), 8);
    assert!(broker.stop().status.success());
    for first in (1..30).step_by(4) {
        // More reads in a row than the retries of an unreadable block.
        let rules = Vec::from_iter((first..first + 6).map(|number| format!("ecanceled:read:{number}")));
        let ended = Broker::start(&folder, &rules.join(",")).map_or_else(|it| it, Broker::stop);
        let log = ended.log.replace("corrupt_groups=0", "").replace("corrupt_ranges=0", "");
        assert!(!log.contains("corrupt"), "from read {first}: {ended:?}");
    }
    assert!(values(&folder).into_iter().eq((0..8).map(value)));
}

#[test]
fn short_writes_and_delays_are_survived() {
    let folder = Folder::new("short-and-slow");
    let rules = "short:durable-write:6,short:durable-write:15,short:durable-write:16,short:write:20,short:write:30,\
                 short:read:2,delay:durable-write:18,delay:write:25,delay:sync:4";
    let broker = Broker::start(&folder, rules).expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker is listening");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    assert_eq!(produce_until_failure(&mut client, 64), 64, "{}", broker.log());
    let ended = broker.stop();
    assert!(ended.status.success(), "{ended:?}");
    for fault in ["Short", "Delay"] {
        let injected = ended.log.lines().filter(|line| line.contains(INJECTED) && line.contains(fault)).count();
        assert!(injected >= 2, "{fault} was injected only {injected} times: {}", ended.log);
    }
    assert!(values(&folder).into_iter().eq((0..64).map(value)));
}

#[test]
fn a_broker_whose_journal_or_metadata_is_removed_ends() {
    for removed in ["@journal", "@metadata"] {
        let folder = Folder::new("removed");
        let broker = Broker::start(&folder, "").expect("the broker starts");
        fs::remove_dir_all(folder.data().join(removed)).expect("the folder is writable");
        let ended = broker.wait_for_exit();
        assert!(ended.failed_cleanly() && ended.log.contains("deleted while the broker"), "{removed}: {ended:?}");
    }
}
