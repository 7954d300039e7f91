//! Tests `corelog doctor`, the startup checks and thread placement on the real host, without changing it.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use corelog::cores::parse_cores;
use engine_runtime::io::linux::inherited_cpus;

use crate::broker::{Broker, Folder, await_some, command};

/// Runs `corelog doctor` in `folder` after the shell command `setup`. Returns the exit status and the output.
fn doctor(folder: &Folder, setup: &str, flags: &str) -> (Option<i32>, String) {
    let script = format!("{setup}; exec \"$0\" doctor {flags} 2>&1");
    let mut command = Command::new("sh");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_corelog")]).current_dir(folder.path(""));
    let output = command.output().expect("the binary runs");
    (output.status.code(), String::from_utf8(output.stdout).expect("valid UTF-8"))
}

#[test]
fn doctor_reads_the_config_file_and_leaves_no_files() {
    let folder = Folder::new("doctor");
    fs::write(folder.path("node.toml"), "data-dir = 'records'\naudit-log = 'audit'").expect("the folder is writable");
    let (status, output) = doctor(&folder, "true", "--config node.toml --disk");
    assert!(output.contains("  I/O backend") && output.contains("records: flush p50"), "{output}");
    assert_eq!(status, Some(output.contains("FAIL").into()), "{output}");
    assert_eq!(fs::read_dir(folder.path("")).expect("the folder exists").count(), 1);
}

#[test]
fn doctor_fails_under_limits_that_prevent_a_start() {
    let folder = Folder::new("doctor-limits");
    for (limit, line) in [("ulimit -l 64", "FAIL  I/O backend"), ("ulimit -n 24", "FAIL  open files")] {
        let (status, output) = doctor(&folder, limit, "--io uring");
        assert!(status == Some(1) && output.contains(line), "{output}");
    }
}

#[test]
fn doctor_prints_one_json_document() {
    let (status, output) = doctor(&Folder::new("doctor-json"), "ulimit -n 24", "--json");
    let report: serde_json::Value = serde_json::from_str(&output).expect("valid JSON");
    let findings = report["findings"].as_array().expect("a list");
    assert!(findings.iter().any(|it| it["check"] == "open files" && it["verdict"] == "fail"), "{output}");
    assert!(status == Some(1) && report["ok"] == false, "{output}");
}

#[test]
fn a_count_in_place_of_the_cores_points_to_shards() {
    let (_, output) = doctor(&Folder::new("doctor-count"), "true", "--cores 1000");
    assert!(output.contains("use --shards 1000"), "{output}");
}

#[test]
fn helper_threads_avoid_the_shard_if_there_is_another_cpu() {
    let folder = Folder::new("helper-threads");
    let flags = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--audit-log", "-"];
    let broker = Broker::spawn(&folder, command(&folder).args(flags)).expect("the broker starts");
    let cpus_of = |name: &str| {
        let threads = fs::read_dir(format!("/proc/{}/task", broker.id())).ok()?.flatten();
        let mut statuses = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
        let status = statuses.find(|status| status.starts_with(&format!("Name:\t{name}\n")))?;
        parse_cores(status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?).ok()
    };
    let cpus = inherited_cpus();
    let mut others = if cpus.len() > 1 { cpus[1..].to_vec() } else { cpus.to_vec() };
    // scripts/check/many-cpus.c maps the CPUs that a process sees onto the real CPUs 0 and 1.
    if std::env::var("LD_PRELOAD").is_ok_and(|library| library.contains("many-cpus")) {
        others = Vec::from_iter(BTreeSet::from_iter(others.iter().map(|cpu| cpu % 2)));
    }
    assert_eq!(cpus_of("shard-0"), Some(vec![cpus[0]]));
    for name in ["corelog", "log", "audit", "async", "history"] {
        assert_eq!(await_some(name, || cpus_of(name)), others, "{name}");
    }
    assert!(broker.log().contains(&format!("shard-0={0} metadata={0} helpers=", cpus[0])), "{}", broker.log());
}
