//! Slow consumers, quotas, expiring sessions and remote brokers.

use std::time::Duration;

use serde_json::{Value, json};
use wire::protocol::ApiKey;

use super::{Lab, RUN, State, THOUSAND};

/// With these batches, a response of the slow broker has at most this many records.
const CLOSED_LOOP: &str = "--rate 0 -s batchSize=500 --html page";
const RECORDS_PER_FETCH: f64 = 160.0;

/// Returns a broker that answers at most five Fetch requests per second.
fn with_slow_reads() -> Lab {
    Lab::new(State { fetch_delay: Duration::from_millis(200), ..State::default() })
}

fn number(result: &Value, pointer: &str) -> f64 {
    result.pointer(pointer).and_then(Value::as_f64).unwrap()
}

#[test]
fn a_closed_loop_waits_for_its_consumers() {
    let lab = with_slow_reads();
    let result = lab.run(&format!("{RUN} {CLOSED_LOOP} -d 3s --max-bytes 400kB --fail-if rate<900"), 3);
    assert!(number(&result, "/records") <= 5.0 * RECORDS_PER_FETCH * 4.0, "{}", result["records"]);
    assert_eq!(result["delivered"]["seconds"], result["seconds"]);
    assert!(result["consumers_behind"] == true && result["consumed"]["records"] == result["records"]);
    assert!(lab.read("page").contains("The consumers were the limit: they held the producers back"));
}

#[test]
fn an_unbounded_or_requested_backlog_gives_both_rates_and_the_lag() {
    for option in ["maxConsumerLag=unbounded", "consumerBacklogSizeGB=0.00005"] {
        let lab = with_slow_reads();
        let output = lab.output(&format!("{RUN} {CLOSED_LOOP} -d 1h --max-bytes 80kB -s {option}"));
        let result = lab.result();
        assert!(result["records"] == 2000 && result["producers_held"].is_null());
        let fetches = 5.0 * number(&result, "/seconds") + 1.0;
        assert!(number(&result, "/delivered/records") <= fetches * RECORDS_PER_FETCH, "{}", result["delivered"]);
        let lines = ["\nthroughput ", "\nproduced ", "\nlag ", "\nproduce latency"].map(|it| output.find(it).unwrap());
        assert!(lines.is_sorted() && lab.read("page").contains("<small>consumer lag</small>"), "{output}");
    }
}

#[test]
fn a_backlog_from_the_warm_up_does_not_raise_the_throughput() {
    let run = RUN.replace("--warmup 0", "--warmup 1s");
    let result = Lab::new(State::default()).run(&format!("{run} -r 100 -d 1s -s consumerBacklogSizeGB=0.000005"), 0);
    assert!(number(&result, "/consumed/records") == 200.0);
    assert!(number(&result, "/delivered/records") <= number(&result, "/records"), "{}", result["delivered"]);
}

#[test]
fn the_allowed_backlog_holds_the_minimum_of_a_fetch() {
    let lab = Lab::new(State { fetch_delay: Duration::from_secs(600), ..State::default() });
    let result = lab.run(&format!("{RUN} {CLOSED_LOOP} -d 1h --timeout 3s --max-bytes 40MB -s fetchMinBytes=1MB"), 1);
    assert!(number(&result, "/bytes") >= 1e6, "{}", result["bytes"]);
}

#[test]
fn a_wait_that_the_workload_asks_for_is_no_saturation() {
    let lab = Lab::new(State { fetch_delay: Duration::from_millis(1400), ..State::default() });
    let result = lab.run(&format!("{RUN} -r 5 -d 2s -s fetchMinBytes=1MB -s fetchMaxWait=10s"), 0);
    assert!(result["limit"]["resource"] == "offered_rate" && result["consumers_behind"] == false, "{result}");
}

#[test]
fn a_long_fetch_wait_is_no_loss() {
    let lab = Lab::new(State { fetch_delay: Duration::from_secs(4), ..State::default() });
    lab.run(&format!("{RUN} -r 5 -d 1s --timeout 2s -s fetchMinBytes=1MB -s fetchMaxWait=20s"), 0);
}

#[test]
fn the_time_after_the_last_record_counts() {
    let result = Lab::new(State::default()).run(&format!("{RUN} -r 100 -d 1500ms -s arrival=burst -s burst=100"), 0);
    assert!(number(&result, "/seconds") >= 1.5, "{}", result["seconds"]);
    // The first fetch takes 1.6 s, and the producers wait for it until the end.
    let lab = Lab::new(State { fetch_delay: Duration::from_millis(1600), ..State::default() });
    let waits = "-s maxConsumerLag=1ms -s maxInFlight=1";
    let result = lab.run(&format!("{RUN} {CLOSED_LOOP} -d 400ms --max-bytes 4MB {waits}"), 0);
    assert!(number(&result, "/seconds") >= 0.4 && result["delivered"]["records"] == 0, "{}", result["delivered"]);
}

#[test]
fn a_missing_replica_is_a_caveat() {
    let lab = Lab::new(State { has_lagging_replica: true, ..State::default() });
    assert!(lab.output(&format!("{RUN} {THOUSAND}")).contains("1 partition ended with a replica out of sync"));
}

#[test]
fn consumers_that_get_nothing_fail_a_closed_loop() {
    let lab = Lab::new(State { fetch_delay: Duration::from_secs(600), ..State::default() });
    let result = lab.run(&format!("{RUN} {CLOSED_LOOP} -d 1h --timeout 2s --max-bytes 4MB"), 1);
    super::assert_failure(&result, "received none of its acknowledged records");
    assert!(number(&result, "/gaps/0/to_s") - number(&result, "/gaps/0/from_s") > 1.9, "{}", result["gaps"]);
}

#[test]
fn fetches_have_the_java_defaults_unless_the_workload_has_others() {
    let lab = Lab::new(State::default());
    lab.run(&format!("{RUN} {THOUSAND}"), 0);
    assert_eq!(lab.broker.state().fetch_limits, [50 << 20, 1 << 20, 1, 500]);
    let keys = "-s fetchMaxBytes=2MB -s maxPartitionFetchBytes=64KiB -s fetchMinBytes=100 -s fetchMaxWait=20ms";
    lab.run(&format!("{RUN} {THOUSAND} {keys}"), 0);
    assert_eq!(lab.broker.state().fetch_limits, [2_000_000, 65_536, 100, 20]);
}

#[test]
fn a_throttle_is_a_quota_and_neither_a_gap_nor_a_timeout() {
    let lab = Lab::new(State { throttle_ms: 3000, ..State::default() });
    let result = lab.run(&format!("{RUN} {THOUSAND} --timeout 2500ms --fail-if gap>2s"), 0);
    assert!(result["limit"]["resource"] == "quota" && number(&result, "/throttled_s") == 2.5, "{}", result["limit"]);
}

#[test]
fn a_backlog_that_a_quota_causes_fails_an_open_loop() {
    let lab = Lab::new(State { throttle_ms: 4000, ..State::default() });
    let result = lab.run(&format!("{RUN} -r 200 -d 3s"), 1);
    assert!(result["overloaded"] == true && result["limit"]["resource"] == "quota", "{}", result["limit"]);
}

#[test]
fn sessions_are_renewed_on_their_connections() {
    let lab = Lab::new(State { session_lifetime_ms: 1400, ..State::default() });
    lab.write("password", "open-sesame\n");
    let result =
        lab.run(&format!("{RUN} -r 200 -d 3s --user alice --password-file password --sasl-mechanism plain"), 0);
    assert!(result["retried_batches"] == 0 && result["consumed"]["records"] == 600);
    let renewed = lab.broker.state().renewed_after.clone();
    assert!(renewed.contains(&ApiKey::Produce) && renewed.contains(&ApiKey::Fetch), "{renewed:?}");
}

#[test]
fn a_brokers_own_report_gives_its_cpu_time() {
    // `produce` does not look for a local process.
    let lab = Lab::new(State { is_corelog: true, stats: Some(json!({})), ..State::default() });
    let output = lab.output("produce --topic t --create 1 --connections 1 --batch-records 1 -r 100 -d 1s");
    assert!(output.contains("\nbroker CPU  0.50 cores"), "{output}");
}
