//! Tests the defaults and limits that matter on a machine with many CPUs. Repeating one CPU in `--cores` stands in for
//! such a machine.

use std::process::{Command, Stdio};

use engine_runtime::io::linux::{has_uring_or_skip, inherited_cpus};

use crate::broker::{Broker, Exited, Folder, allocated_bytes};
use crate::client::Client;

/// Starts a broker with `shards` shards on one CPU and default sizes. `launcher` is the start of the shell command.
fn start(folder: &Folder, launcher: &str, shards: usize, flags: &[&str]) -> Result<Broker, Exited> {
    let cores = vec![inherited_cpus()[0].to_string(); shards].join(",");
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{launcher} \"$0\" \"$@\""), env!("CARGO_BIN_EXE_corelog")]);
    command.args(["--cores", &cores, "--listen", "127.0.0.1:0", "--http", "off"]).args(flags);
    command.arg("--data-dir").arg(folder.data()).env_remove("CORELOG_FAULT").env_remove("CORELOG_LOG");
    Broker::spawn(folder, command.stdin(Stdio::null()))
}

fn assert_refused(started: Result<Broker, Exited>, parts: &[&str]) {
    let exited = started.err().expect("the broker must refuse to start");
    assert!(exited.failed_cleanly() && parts.iter().all(|part| exited.log.contains(part)), "{}", exited.log);
}

#[test]
fn nearly_empty_broker_with_many_shards_uses_little_disk_and_logs_little() {
    let folder = Folder::new("many-shards");
    let broker = start(&folder, "exec", 63, &[]).expect("the broker starts");
    let mut client = Client::connect(broker.address).expect("the broker listens");
    assert_eq!(client.create_topic().expect("the broker responds"), 0);
    assert_eq!(client.produce(b"one").expect("the broker responds"), (0, 0));
    drop(client);
    let log = broker.stop().log;
    let bytes = allocated_bytes(&folder.data());
    assert!(bytes < 1_000_000_000, "{bytes} bytes");
    assert!(log.lines().filter(|line| !line.contains("corelog::host")).count() < 20, "{log}");
}

#[test]
#[ignore = "long"]
fn killed_broker_restarts_with_2_then_16_then_3_shards() {
    const PARTITIONS: i32 = 24;
    let folder = Folder::new("shard-counts");
    let mut expected = vec![Vec::new(); PARTITIONS as usize];
    for (run, shards) in [5, 2, 16, 3].into_iter().enumerate() {
        // Dropping the broker kills it with SIGKILL.
        let broker = start(&folder, "exec", shards, &[]).expect("the broker starts");
        let mut client = Client::connect(broker.address).expect("the broker listens");
        if run == 0 {
            assert_eq!(client.create_partitioned_topic(PARTITIONS).expect("the broker responds"), 0);
        }
        for (partition, values) in (0..).zip(&mut expected) {
            client.partition = partition;
            assert!(client.consume().expect("the broker responds") == *values, "partition {partition}, run {run}");
            // The larger records reach their segments, and the smaller ones stay in the journal.
            for bytes in [30_000 * partition as usize, 100] {
                let value = [format!("{run} {partition}").into_bytes(), vec![b'.'; bytes]].concat();
                assert_eq!(client.produce(&value).expect("the broker responds"), (0, values.len() as i64));
                values.push(value);
            }
        }
    }
}

/// `isolcpus` has the same effect on a process as `taskset`: it narrows the inherited mask, but not the cpuset.
#[test]
fn cores_may_name_a_cpu_outside_the_inherited_mask() {
    let folder = Folder::new("isolated");
    let other = *inherited_cpus().last().expect("the process runs on a CPU");
    start(&folder, &format!("exec taskset -c {other}"), 1, &["--journal", "32MiB"]).expect("the broker starts");
    assert_refused(start(&folder, "exec", 1, &["--metadata-cores", "4000"]), &["CPU 4000", "cpuset", "Choose from"]);
}

#[test]
fn only_the_hard_limit_on_locked_memory_matters() {
    if !has_uring_or_skip() {
        return;
    }
    let folder = Folder::new("memlock");
    let flags = ["--journal", "32MiB", "--io", "uring"];
    start(&folder, "ulimit -S -l 64; exec", 1, &flags).expect("the broker raises its soft limit");
    assert_refused(start(&folder, "ulimit -l 64; exec", 1, &flags), &["64 KiB", "RLIMIT_MEMLOCK"]);
    let broker = start(&folder, "ulimit -l 64; exec", 1, &["--journal", "32MiB", "--io", "auto"]);
    broker.expect("the broker falls back").await_log("using epoll");
}

#[test]
fn journal_larger_than_the_disk_is_refused_before_anything_is_written() {
    let folder = Folder::new("huge-journal");
    assert_refused(start(&folder, "exec", 1, &["--journal", "9000TiB"]), &["MiB free", "--journal"]);
    assert!(!folder.data().exists());
}
