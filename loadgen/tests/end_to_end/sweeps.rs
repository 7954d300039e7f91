//! Sweeps of one process and of several.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use engine_runtime::io::linux;
use serde_json::Value;

use super::{Fault, Lab, State};

const SWEEP: &str = "sweep simple -s partitionsPerTopic=1 -s consumerGroups=false -s messageSize=40 --warmup 0 -q";

#[test]
fn one_pause_does_not_decide_a_sweep() {
    let lab = Lab::with_fault(Fault::Stall, 20);
    let sweep = lab.run(&format!("{SWEEP} -r 200 --max-rate 200 -d 2s --fail-if max>950ms"), 0);
    assert!(sweep["steps"].as_array().unwrap().len() == 1 && sweep["steps"][0]["sustained"] == true);
    assert!(lab.broker.state().fault.is_none(), "the pause has happened");
}

#[test]
fn a_sweep_says_when_its_volume_prevents_a_repeat() {
    let lab = Lab::new(State::default());
    let sweep = lab.run(&format!("{SWEEP} -r 100 -d 1s --max-bytes 6kB --fail-if p50>1us"), 3);
    assert!(sweep["conclusion"].as_str().unwrap().contains("The volume limit ended the search early"), "{sweep}");
}

#[test]
fn a_missed_goal_is_the_verdict_and_a_line_in_the_chart() {
    let lab = Lab::new(State::default());
    let sweep = lab.run(&format!("{SWEEP} -r 1 -d 1500ms --fail-if p90>1us --html page --hlog log"), 3);
    assert!(sweep["limit"]["resource"] == "goal" && !sweep["limit"].to_string().contains("kept up"), "{sweep}");
    let page = lab.read("page");
    assert!(page.contains("</i>goal: p90 at 1 µs<") && page.contains("</i>p90<") && page.contains("missed goal"));
    assert!(lab.read("log").contains("the lowest step of a sweep, at 1.00 records/s"));
}

#[test]
fn a_throttled_step_is_not_sustained() {
    let lab = Lab::new(State { later_throttle_ms: 1, ..State::default() });
    let sweep = lab.run(&format!("{SWEEP} -r 1 -d 2500ms --html page"), 1);
    assert!(sweep["limit"]["resource"] == "quota" && lab.read("page").contains(">throttled<"), "{sweep}");
}

#[test]
fn an_error_between_the_steps_is_the_verdict() {
    let lab = Lab::new(State { refuses_deletions: true, ..State::default() });
    let sweep = lab.run(&format!("{SWEEP} -r 10 -d 1s"), 1);
    assert!(sweep["limit"]["failure"] == "rejected" && sweep["limit"].to_string().contains("--keep-topics"), "{sweep}");
}

#[test]
fn neither_a_rate_condition_nor_too_few_samples_send_a_sweep_downwards() {
    let lab = Lab::new(State::default());
    for (min_rate, status) in [(120, 0), (500, 3)] {
        let conditions = format!("--fail-if rate<{min_rate} --fail-if p99.99>1h");
        let sweep = lab.run(&format!("{SWEEP} -r 100 --max-rate 200 -d 2s {conditions}"), status);
        assert!(sweep["steps"][1]["run"]["offered_records_per_s"] == 200.0 && sweep["ok"] == (status == 0), "{sweep}");
    }
}

/// Starts a process with each of the `options`, which saves its result under its number.
fn start_together<const N: usize>(lab: &Lab, options: [&str; N]) -> [Child; N] {
    let start = linux::wall_clock_ms() / 1000 + 4;
    std::array::from_fn(|number| {
        let port = lab.broker.port;
        let split = format!("-s topics={N} --split {N} --start-at {start} -b 127.0.0.1:{port} --json {number}");
        let mut command = lab.command(&format!("{SWEEP} {split} {}", options[number]));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    })
}

#[test]
fn every_process_of_a_split_sweep_reports_the_whole_curve() {
    let lab = Lab::new(State::default());
    // Neither part reaches this rate by itself.
    for child in start_together(&lab, ["-r 100 --max-rate 200 -d 2s --fail-if rate<55"; 2]) {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let [first, second] = ["0", "1"].map(|name| serde_json::from_str::<Value>(&lab.read(name)).unwrap());
    for (step, rate) in [100, 200].into_iter().enumerate() {
        let run = &first["steps"][step]["run"];
        assert!(run["offered_records_per_s"] == f64::from(rate) && run["records"] == 2 * rate, "{run}");
        assert_eq!(run["latency"], second["steps"][step]["run"]["latency"]);
    }
    assert!(lab.broker.state().topics.is_empty());
    lab.assert_rejected("merge 0 1", "merge their steps themselves");
}

#[test]
fn a_split_sweep_needs_the_same_options_everywhere() {
    let lab = Lab::new(State::default());
    for child in start_together(&lab, ["-r 100", "-r 100 --factor 3"]) {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("as --factor"));
    }
    assert!(lab.broker.state().topics.is_empty());
}

#[test]
fn a_split_sweep_does_not_wait_for_a_missing_process() {
    let lab = Lab::new(State::default());
    let start = linux::wall_clock_ms() / 1000 + 3;
    let output =
        lab.command(&format!("{SWEEP} -s topics=2 --split 2 --start-at {start} --timeout 1s")).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("only 1 of 2 processes reported"), "{output:?}");
    assert!(lab.broker.state().topics.is_empty());
}

#[test]
fn ctrl_c_marks_the_step_of_a_sweep_as_interrupted() {
    let lab = Lab::new(State::default());
    let sweep = "sweep simple -s partitionsPerTopic=1 -s consumerGroups=false --warmup 0 -r 200 -d 10m -q";
    let mut child = lab.command(sweep).stdout(Stdio::piped()).spawn().unwrap();
    while lab.broker.state().topics.values().all(|log| log.received < 10) {
        assert!(child.try_wait().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(10));
    }
    Command::new("sh").args(["-c", &format!("kill -INT {}", child.id())]).status().unwrap();
    let output = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    assert!(output.lines().any(|line| line.starts_with("200 ") && line.ends_with(" interrupted")), "{output}");
    assert!(output.contains("the sweep ended before saturation"), "{output}");
    assert_eq!(lab.result()["interrupted"], true);
}
