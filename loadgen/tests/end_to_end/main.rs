//! Runs the loadgen binary against a broker that misbehaves, and with bad input.
//!
//! Times are compared only with lower bounds that an injected delay guarantees, so a slow machine cannot fail a test.
//! scripts/check/test_loadgen.py covers real brokers.

#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "the tests use real processes, files and sockets")]

mod broker;
mod comparisons;
mod delivery;
mod exports;
mod failures;
mod files;
mod sweeps;
mod workloads;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use engine_runtime::io::linux;
use serde_json::{Value, json};

use broker::{Broker, Fault, State};

const RUN: &str = "run -s partitionsPerTopic=1 -s consumerGroups=false -s messageSize=40 --warmup 0";
const MILLION: &str = "--rate 0 --duration 1h --max-bytes 40MB";
const THOUSAND: &str = "--rate 0 --duration 1h --max-bytes 40kB -s batchSize=1kB";

/// A broker and a working directory. Only one exists at a time, because all processes of a user share one limit on
/// locked memory.
struct Lab {
    broker: Broker,
    dir: PathBuf,
    _exclusive: MutexGuard<'static, ()>,
}

impl Lab {
    fn new(state: State) -> Lab {
        static EXCLUSIVE: Mutex<()> = Mutex::new(());
        let _exclusive = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("loadgen-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        Lab { broker: Broker::start(state), dir, _exclusive }
    }

    fn with_fault(fault: Fault, record: i64) -> Lab {
        Lab::new(State { fault: Some((fault, record)), ..State::default() })
    }

    /// Returns a command that does not name the broker.
    fn bare_command(&self, words: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
        command.args(words.split_whitespace()).current_dir(&self.dir);
        // The warning about the fallback would be an extra line of output.
        if linux::check_io_uring().and_then(|()| linux::check_locked_memory(2)).is_err() {
            command.args(["--io", "epoll"]);
        }
        for name in ["CORELOG_BOOTSTRAP", "CORELOG_COMMAND_CONFIG", "CORELOG_CONTEXT"] {
            command.env_remove(name);
        }
        command.env("XDG_CONFIG_HOME", &self.dir);
        command
    }

    fn command(&self, words: &str) -> Command {
        let mut command = self.bare_command(words);
        if !words.starts_with("compare") && !words.starts_with("merge") && !words.contains(" -b ") {
            command.args(["-b", &format!("127.0.0.1:{}", self.broker.port), "--json", "result.json"]);
        }
        command
    }

    /// Runs loadgen, checks its exit status, and returns its result.
    #[track_caller]
    fn run(&self, words: &str, status: i32) -> Value {
        let output = self.command(words).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        self.result()
    }

    /// Runs loadgen, checks that it passes, and returns its standard output.
    #[track_caller]
    fn output(&self, words: &str) -> String {
        let output = self.command(words).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Checks that loadgen fails with a single line that contains `message`.
    #[track_caller]
    fn assert_rejected(&self, words: &str, message: &str) {
        let output = self.command(words).output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && text.lines().count() == 1 && text.contains(message), "{output:?}");
    }

    fn result(&self) -> Value {
        serde_json::from_str(&self.read("result.json")).unwrap()
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.join(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.join(name), text).unwrap();
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

#[track_caller]
fn assert_failure(result: &Value, message: &str) {
    assert!(result["ok"] == false && result["failures"].to_string().contains(message), "{}", result["failures"]);
}

#[test]
#[ignore = "long"]
fn a_million_intact_records_pass() {
    let lab = Lab::new(State::default());
    let result = lab.run(&format!("{RUN} {MILLION}"), 0);
    for count in ["/records", "/consumed/records", "/latency/n", "/end_to_end/n"] {
        assert_eq!(result.pointer(count).unwrap(), 1_000_000, "{count}");
    }
    assert!(lab.broker.state().topics.is_empty());
}

#[test]
#[ignore = "long"]
fn one_bad_record_in_a_million_fails_the_run() {
    for (fault, record, message) in [
        (Fault::Drop, 0, "offset 0: 1 records are missing"),
        (Fault::Drop, 654_321, "offset 654321: 1 records are missing"),
        (Fault::Duplicate, 654_321, "offset 654322: duplicate or out of order"),
        (Fault::Duplicate, 999_999, "offset 1000000: duplicate or out of order"),
        (Fault::Reorder, 654_321, "offset 654321: duplicate or out of order"),
        (Fault::Corrupt, 654_321, "offset 654321 is corrupt"),
    ] {
        let lab = Lab::with_fault(fault, record);
        assert_failure(&lab.run(&format!("{RUN} {MILLION}"), 1), message);
        assert!(lab.broker.state().topics.is_empty(), "a failed run cleans up too");
    }
}

#[test]
#[ignore = "long"]
fn losing_the_last_record_of_a_million_fails_the_run() {
    let result = Lab::with_fault(Fault::Drop, 999_999).run(&format!("{RUN} {MILLION} --timeout 8s"), 1);
    assert_failure(&result, "received 999999 of 1000000");
}

#[test]
fn a_stall_counts_against_every_record_that_it_delays() {
    let produce = "produce --topic t --create 1 --connections 1 --batch-records 1";
    for (command, latencies) in [(RUN, &["latency", "end_to_end"][..]), (produce, &["latency"])] {
        let result = Lab::with_fault(Fault::Stall, 20).run(&format!("{command} -r 200 -d 5s --fail-if p99>900ms"), 3);
        // A fifth of the records are due during the stall, and wait for up to a second. Measured from the actual send,
        // only the five requests in flight would be slow.
        for latency in latencies.iter().map(|name| &result[name]) {
            assert_eq!(latency["n"], 1000);
            assert!(latency["p90_ms"].as_f64() > Some(450.0) && latency["max_ms"].as_f64() > Some(999.0), "{latency}");
        }
    }
}

#[test]
fn a_stall_until_the_end_is_a_gap_with_unacknowledged_records() {
    let rejecting = State { max_records: Some(5), ..State::default() };
    let silent = State { delay: Duration::from_secs(600), ..State::default() };
    for (state, flags) in [(rejecting, ""), (silent, ""), (State::default(), "-s transactionInterval=100ms")] {
        let lab = Lab::new(state);
        let result = lab.run(&format!("{RUN} -r 100 -d 500ms --timeout 3s --html page {flags}"), 1);
        let gap = result["gaps"].as_array().unwrap().last().unwrap();
        assert!(gap["to_s"].as_f64().unwrap() - gap["from_s"].as_f64().unwrap() > 2.0, "{gap}");
        assert!(result["seconds"].as_f64().unwrap() > 2.0, "the rate must include the gap");
        assert_eq!(result["unacknowledged_records"], 50 - result["records"].as_u64().unwrap());
        assert!(result["overloaded"] == false && lab.read("page").contains("records remained unacknowledged"));
        assert!(result["records"] != 0 || !lab.read("page").contains("own delay is over half"));
    }
}

#[test]
fn a_run_follows_a_cluster_whose_addresses_all_change() {
    let lab = Lab::new(State::default());
    lab.broker.move_to_new_port();
    let mut child = lab.command(&format!("{RUN} -r 100 -d 1s -q")).stdout(Stdio::null()).spawn().unwrap();
    while lab.broker.state().topics.values().all(|log| log.received == 0) && child.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_millis(5));
    }
    lab.broker.move_to_new_port();
    assert!(child.wait().unwrap().success() && lab.broker.state().topics.is_empty());
    assert!(lab.result()["consumed"]["records"] == 100 && lab.result()["unacknowledged_records"] == 0);
}

#[test]
fn records_do_not_follow_an_address_to_another_clusters_topic() {
    let lab = Lab::new(State::default());
    lab.broker.move_to_new_port();
    let mut child = lab.command(&format!("{RUN} -r 100 -d 20s --timeout 2s -q")).stdout(Stdio::null()).spawn().unwrap();
    while lab.broker.state().topics.values().all(|log| log.received == 0) && child.try_wait().unwrap().is_none() {
        std::thread::sleep(Duration::from_millis(5));
    }
    lab.broker.state().topic_id = wire::protocol::Uuid([1; 16]);
    lab.broker.move_to_new_port();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    assert_failure(&lab.result(), "no leader accepted records");
}

#[test]
fn a_silent_bootstrap_server_does_not_take_the_whole_timeout() {
    let lab = Lab::new(State::default());
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},localhost:{}", silent.local_addr().unwrap(), lab.broker.port);
    let began_ms = linux::wall_clock_ms();
    lab.output(&format!("{RUN} {THOUSAND} -b {servers} --timeout 5m"));
    assert!(linux::wall_clock_ms() - began_ms < 300_000);
}

#[test]
fn names_that_do_not_resolve_are_tolerated() {
    // The resolver rejects an empty label without asking a name server.
    let lab = Lab::new(State { other_host: Some("b..invalid"), ..State::default() });
    let output = lab.output(&format!("{RUN} {THOUSAND} -b a..invalid:1,localhost:{}", lab.broker.port));
    assert!(output.contains("b..invalid") && output.contains("1,000 records verified"), "{output}");
}

#[test]
fn retries_neither_lose_nor_repeat_records() {
    for fault in [Fault::Disconnect, Fault::Reject] {
        let result = Lab::with_fault(fault, 500).run(&format!("{RUN} {THOUSAND}"), 0);
        assert!(result["retried_batches"].as_u64() > Some(0) && result["may_have_duplicates"] == false);
        assert!(result["records"] == 1000 && result["consumed"]["records"] == 1000, "{fault:?}");
    }
}

#[test]
fn duplicates_from_retries_without_idempotence_are_reported_but_pass() {
    let result = Lab::with_fault(Fault::Disconnect, 500).run(&format!("{RUN} {THOUSAND} -s acks=1"), 0);
    assert!(result["records"] == 1000 && result["consumed"]["records"].as_u64() > Some(1000));
    assert_eq!(result["may_have_duplicates"], true);
}

#[test]
fn produce_stops_at_a_lost_connection_unless_it_may_retry() {
    let produce = "produce --topic t --create 1 --connections 1 --records 1000 --batch-records 10 --idempotent";
    let result = Lab::with_fault(Fault::Disconnect, 500).run(produce, 1);
    assert!(result["records_with_warmup"].as_u64().unwrap() <= 500);
    let lab = Lab::with_fault(Fault::Disconnect, 500);
    lab.run(&format!("{produce} --retry"), 0);
    assert_eq!(lab.run("consume --topic t --until-end", 0)["records"], 1000);
    let short = lab.run("consume --topic t --until-end --records 1001", 1);
    assert_failure(&short, "1000 records instead of 1001");
    assert_eq!(short["limit"]["failure"], "too_few_records");
}

#[test]
fn an_unsustainable_rate_fails_with_one_message() {
    // The first rate is too high for this broker, and the second for loadgen on any machine.
    for rate in ["10k", "10G"] {
        let lab = Lab::new(State { delay: Duration::from_millis(20), ..State::default() });
        let result = lab.run(&format!("{RUN} --rate {rate} -d 3s -s batchSize=1kB --max-bytes 0"), 1);
        assert_failure(&result, "does not keep up with 10,000");
        assert!(result["failures"]["count"] == 1 && result["overloaded"] == true);
    }
}

#[test]
fn bad_options_give_one_message() {
    let lab = Lab::new(State::default());
    lab.write("typo.yaml", "topics: 1\nmesageSize: 100\n");
    lab.assert_rejected("run typo.yaml", "unknown key \"mesageSize\"");
    lab.assert_rejected("run -s partitions=3", "did you mean partitionsPerTopic?");
    lab.assert_rejected("run -s linger=soon", "invalid linger: expected a duration");
    lab.assert_rejected("run absent", "neither a built-in workload");
    lab.assert_rejected("run --html absent/report.html", "cannot write absent/report.html");
    lab.assert_rejected("run -b 127.0.0.1:1", "cannot connect to 127.0.0.1:1");
}

#[test]
fn only_the_right_password_is_accepted_and_no_report_contains_it() {
    let lab = Lab::new(State::default());
    let run = format!("{RUN} {THOUSAND} --user alice --password-file password --sasl-mechanism plain --html page");
    lab.write("password", "guess\n");
    lab.assert_rejected(&run, "check the user name and password");
    lab.write("password", "open-sesame\n");
    assert!(!lab.run(&run, 0).to_string().contains("sesame") && !lab.read("page").contains("sesame"));
}

#[test]
fn compare_reads_results_and_rejects_other_files() {
    let lab = Lab::new(State::default());
    let mut result = lab.run(&format!("{RUN} {THOUSAND}"), 0);
    result["caveats"] = json!([]);
    let text = result.to_string();
    lab.write("<script>.json", &text);
    lab.run("compare <script>.json <script>.json --html page", 0);
    assert!(lab.read("page").contains("1.00×") && !lab.read("page").contains("<script>"));
    lab.assert_rejected("compare result.json absent.json", "cannot read the result absent.json");
    for (contents, message) in [
        (&text[..text.len() / 2], "invalid JSON"),
        ("[]", "no format_version"),
        ("{\"format_version\": 99}", "format version 99"),
        (&text.replace("HISTF", "H"), "corrupt histogram"),
    ] {
        lab.write("bad.json", contents);
        lab.assert_rejected("compare result.json bad.json", message);
    }
}

#[test]
fn ctrl_c_writes_the_reports_and_deletes_only_the_runs_topics() {
    let lab =
        Lab::new(State { topics: [("loadgen-00000000-0".into(), Default::default())].into(), ..State::default() });
    let mut child =
        lab.command(&format!("{RUN} -r 200 -d 10m -q -s topics=2 --html page")).stdout(Stdio::piped()).spawn().unwrap();
    while lab.broker.state().topics.values().all(|log| log.received < 10) {
        assert!(child.try_wait().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(10));
    }
    // In a pipeline, Ctrl-C also ends the reader of the output.
    drop(child.stdout.take());
    // `timeout -s INT` sends the signal twice.
    Command::new("sh").args(["-c", &format!("kill -INT {0}; kill -INT {0}", child.id())]).status().unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(lab.result()["interrupted"] == true && lab.read("page").contains("Latency by percentile"));
    assert!(lab.broker.state().topics.keys().eq(["loadgen-00000000-0"]));
}

#[test]
fn an_existing_topic_is_neither_written_nor_deleted() {
    let lab = Lab::new(State { topics_exist: true, ..State::default() });
    lab.assert_rejected(RUN, "already exists");
    assert!(lab.broker.state().topics.values().map(|log| log.received).eq([0]));
}

#[test]
fn a_short_run_says_so_and_gets_no_ratio() {
    let lab = Lab::new(State::default());
    let output = lab.output(&format!("{RUN} -r 100 -d 200ms"));
    for expected in ["produce latency: share of samples", "█", "warning: the run measured only", "\nlimited by "] {
        assert!(output.contains(expected), "a pipe gets {expected:?}: {output}");
    }
    let mut other = lab.result();
    other["caveats"] = json!([]);
    other["environment"][0] = json!(["brokers", "3"]);
    lab.write("other.json", &other.to_string());
    let output = lab.output("compare other.json result.json");
    assert!(!output.contains('×') && output.contains("no ratio for result: the run measured only"), "{output}");
    assert!(output.lines().any(|line| line.split_whitespace().eq(["brokers", "3", "1"])), "{output}");
}

#[test]
fn the_cluster_is_selected_as_for_corelog() {
    let lab = Lab::new(State::default());
    let address = format!("127.0.0.1:{}", lab.broker.port);
    let login = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config=PlainLoginModule required";
    lab.write("right", &format!("{login} username=alice password=open-sesame;"));
    lab.write("wrong", &format!("{login} username=alice password=guess;"));
    std::fs::create_dir(lab.dir.join("corelog")).unwrap();
    let context = json!({"bootstrap": [address], "command_config": lab.dir.join("right")});
    lab.write("corelog/contexts.json", &json!({"current": null, "contexts": {"lab": context}}).to_string());
    let run = |flags: &str, variables: &[(&str, &str)]| {
        let output =
            lab.bare_command(&format!("{RUN} {THOUSAND} {flags}")).envs(variables.iter().copied()).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let logged_in = format!("{address}, 1 broker, SASL_PLAINTEXT");
    assert!(run(&format!("--bootstrap-server {address} --command-config right"), &[]).contains(&logged_in));
    assert!(run("", &[("CORELOG_BOOTSTRAP", &address), ("CORELOG_COMMAND_CONFIG", "right")]).contains(&logged_in));
    assert!(run("--context lab", &[]).contains("(context lab), 1 broker, SASL_PLAINTEXT"));
    assert!(run("--command-config wrong", &[("CORELOG_CONTEXT", "lab")]).contains("check the user name and password"));
    assert!(run("--context lob", &[]).contains("Did you mean lab?"));
}

#[test]
fn a_wrong_advertised_address_is_named_at_once() {
    let lab = Lab::new(State { advertised_port: Some(1), ..State::default() });
    lab.assert_rejected(RUN, "advertised address");
}

/// A merge computes the percentiles from the histograms, so a run and its copy have the percentiles of that run.
#[test]
fn a_saved_result_of_0_3_0_opens_with_all_its_samples() {
    let lab = Lab::new(State::default());
    let mut saved: Value = serde_json::from_str(include_str!("result-0.3.0.json")).unwrap();
    lab.write("a", &saved.to_string());
    saved["ids"] = json!(["copy"]);
    lab.write("b", &saved.to_string());
    let merged = lab.run("merge a b --json result.json", 0);
    for latency in ["latency", "end_to_end", "scheduling_delay"] {
        let doubled = buckets(&saved[latency]).into_iter().map(|(bucket, count)| (bucket, 2 * count));
        assert_eq!(buckets(&merged[latency]), BTreeMap::from_iter(doubled), "{latency}");
        for figure in ["p50_ms", "p99_ms", "max_ms"] {
            assert_eq!(merged[latency][figure], saved[latency][figure], "{latency} {figure}");
        }
    }
}

/// Returns the number of samples at each value of a result's latency histogram, from HdrHistogram's V2 encoding.
fn buckets(latency: &Value) -> BTreeMap<u64, u64> {
    let wrapped = BASE64_STANDARD.decode(latency["histogram"].as_str().unwrap()).unwrap();
    let mut plain = Vec::new();
    flate2::read::ZlibDecoder::new(&wrapped[8..]).read_to_end(&mut plain).unwrap();
    let mut counts = BTreeMap::new();
    let mut bucket = 0;
    for varint in plain[40..].split_inclusive(|byte| byte & 0x80 == 0) {
        match varint.iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)) {
            zeros if zeros % 2 == 1 => bucket += zeros / 2,
            0 => {}
            count => _ = counts.insert(bucket, count / 2),
        }
        bucket += 1;
    }
    counts
}

#[test]
fn runs_that_start_together_merge_into_the_sum_of_their_histograms() {
    let lab = Lab::new(State::default());
    let start_ms = linux::wall_clock_ms() / 1000 * 1000 + 6000;
    let children = [("a", 300), ("b", 500)].map(|(name, rate)| {
        let words = format!(
            "{RUN} -r {rate} -d 1s -q --start-at {} -b 127.0.0.1:{} --json {name}",
            start_ms / 1000,
            lab.broker.port
        );
        lab.command(&words).stdout(Stdio::null()).spawn().unwrap()
    });
    assert!(children.map(|mut child| child.wait().unwrap().success()) == [true; 2]);
    let [a, b] = ["a", "b"].map(|name| serde_json::from_str::<Value>(&lab.read(name)).unwrap());
    assert!([&a, &b].iter().all(|run| run["started_unix_ms"].as_i64() >= Some(start_ms - 2)));

    let merged = lab.run("merge a b --json result.json --html page", 0);
    assert!(
        merged["records"] == 800 && merged["consumed"]["records"] == 800 && merged["offered_records_per_s"] == 800.0
    );
    for latency in ["latency", "end_to_end", "scheduling_delay"] {
        let mut sum = buckets(&a[latency]);
        buckets(&b[latency]).into_iter().for_each(|(bucket, count)| *sum.entry(bucket).or_default() += count);
        assert_eq!(sum.values().sum::<u64>(), 800);
        assert_eq!(buckets(&merged[latency]), sum);
    }
    assert!(lab.read("page").contains("2 processes"));
    let delivered = |run: &Value| run["delivered"]["records"].as_u64().unwrap();
    assert_eq!(delivered(&merged), delivered(&a) + delivered(&b));
    lab.output("merge a b --hlog log --fail-if rate>2k");
    assert_eq!(exports::logged(&lab.read("log"), ""), buckets(&merged["latency"]));
    assert_eq!(lab.run("merge a b --json result.json --fail-if rate<2k", 3)["ok"], false);

    lab.assert_rejected("merge a a", "repeats a run");
    lab.assert_rejected("merge result.json b", "repeats a run");
    let mut later = b;
    later["started_unix_ms"] = json!(start_ms + 3_600_000);
    lab.write("later", &later.to_string());
    lab.assert_rejected("merge a later", "did not overlap in time");
    lab.assert_rejected("run --start-at 2020-01-01T00:00:00Z", "must be in the future");
}
