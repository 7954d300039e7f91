//! Rounds and comparisons. Most results here are copies of one real run with other numbers.

use serde_json::{Value, json};

use super::{Fault, Lab, RUN, State, THOUSAND};

const NOISE: [f64; 4] = [1.0, 1.02, 0.98, 1.01];

struct Results {
    lab: Lab,
    template: Value,
}

impl Results {
    fn new() -> Results {
        let lab = Lab::new(State::default());
        let mut template = lab.run(&format!("{RUN} {THOUSAND}"), 0);
        template["caveats"] = json!([]);
        // Decoding histograms takes most of these tests' time.
        template["end_to_end"] = Value::Null;
        template["scheduling_delay"] = Value::Null;
        Results { lab, template }
    }

    fn closed_loop(&self, started_ms: u64, rate: f64) -> Value {
        let mut run = self.template.clone();
        run["started_unix_ms"] = json!(started_ms);
        run["records_per_s"] = json!(rate);
        run["delivered"]["records_per_s"] = json!(rate);
        run
    }

    fn open_loop(&self, rate: f64, p99_ms: f64) -> Value {
        let mut run = self.closed_loop(0, rate);
        run["offered_records_per_s"] = json!(rate);
        run["settings"]["producerRate"] = json!(rate);
        run["latency"]["p99_ms"] = json!(p99_ms);
        run
    }

    /// Returns rounds around `rate` that start every 10 ms.
    fn rounds(&self, first_ms: u64, rate: f64) -> Value {
        let rounds =
            NOISE.iter().zip(0u64..).map(|(noise, index)| self.closed_loop(first_ms + 10 * index, rate * noise));
        json!({"rounds": Vec::from_iter(rounds)})
    }

    /// Saves two results as a.json and b.json, and returns the output of `command` as one line.
    fn output(&self, command: &str, a: &Value, b: &Value) -> String {
        self.lab.write("a.json", &a.to_string());
        self.lab.write("b.json", &b.to_string());
        let output = self.lab.bare_command(command).output().unwrap();
        assert!(output.stderr.is_empty(), "{output:?}");
        Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ")
    }

    /// Writes the file `session`, with the plans a and b.
    fn write_session(&self) {
        let plans = ["a", "b"].map(|name| {
            let file = format!("{name}.json");
            let flags = format!("--{name}");
            json!({"name": name, "flags": flags, "shards": [0], "network": [], "metadata": 0, "results": [file]})
        });
        let cpus = json!([{"cpu": 0, "core": 0, "node": 0}]);
        let session = json!({"command_line": [], "cpus": cpus, "load_cpus": [1], "warnings": [], "plans": plans});
        self.lab.write("session", &session.to_string());
    }

    fn compare(&self, a: &Value, b: &Value) -> String {
        self.output("compare a.json b.json", a, b)
    }
}

#[test]
fn rounds_are_saved_and_end_at_a_failure() {
    let lab = Lab::new(State::default());
    let result = lab.run(&format!("{RUN} {THOUSAND} --rounds 2 --html page"), 0);
    assert_eq!(result["rounds"].as_array().unwrap().len(), 2);
    assert!(lab.read("page").contains("of 2, the median") && lab.broker.state().topics.is_empty());
    assert!(lab.output("compare result.json result.json").contains("not distinguishable"));
    drop(lab);
    let result = Lab::with_fault(Fault::Duplicate, 500).run(&format!("{RUN} {THOUSAND} --rounds 2"), 1);
    assert!(result["ok"] == false && result["rounds"].as_array().unwrap().len() == 1);
}

#[test]
fn a_difference_needs_rounds_that_all_passed() {
    let results = Results::new();
    let single = results.compare(&results.closed_loop(0, 100.0), &results.closed_loop(1, 70.0));
    assert!(single.contains("0.70× noise unknown") && !single.contains("p99"), "{single}");
    let base = results.rounds(0, 100.0);
    let slower = results.compare(&base, &results.rounds(5, 70.0));
    assert!(slower.ends_with("b is worse than a in rate.") && !slower.contains("take turns"), "{slower}");
    let later = results.compare(&base, &results.rounds(100, 97.0));
    assert!(later.ends_with("b is not distinguishable from a.") && later.contains("did not take turns"), "{later}");
    let mut faster = results.rounds(5, 200.0);
    faster["rounds"][2]["failures"] = json!({"count": 1, "first": ["a record is missing"]});
    let failed = results.compare(&base, &faster);
    assert!(failed.contains("1 of 4 rounds failed: a record is missing") && !failed.contains('×'), "{failed}");
}

#[test]
fn latency_is_compared_only_at_equal_rates() {
    let results = Results::new();
    let runs = results.compare(&results.open_loop(100.0, 1.0), &results.open_loop(200.0, 2.0));
    assert!(runs.starts_with("warning: the workloads differ in producerRate") && !runs.contains('×'), "{runs}");
    let sweep = |capacity: f64| {
        let steps = [100.0, 200.0, 400.0].map(|rate: f64| {
            let mut run = results.open_loop(rate, rate / 100.0);
            run["overloaded"] = json!(rate > capacity);
            json!({"sustained": rate <= capacity, "run": run})
        });
        let limit = &results.template["limit"];
        json!({"format_version": 2, "ok": true, "conclusion": "", "caveats": [], "limit": limit, "steps": steps})
    };
    let sweeps = results.compare(&sweep(100.0), &sweep(200.0));
    assert!(sweeps.contains("b 200 records/s 2.00×") && !sweeps.contains("workloads differ"), "{sweeps}");
    assert!(sweeps.contains("p99 at 100 records/s; lower is better a 1.00 ms b 1.00 ms 1.00×"), "{sweeps}");
}

#[test]
fn a_plan_is_recommended_only_for_a_real_lead() {
    let results = Results::new();
    results.write_session();
    let rank = |rate| results.output("rank session --html page", &results.rounds(0, 100.0), &results.rounds(5, rate));
    let clear = rank(150.0);
    assert!(clear.contains("\"b\" has the highest rate") && clear.contains("Start the broker with: --b"), "{clear}");
    assert!(results.lab.read("page").contains("shard + metadata"));
    let close = rank(101.0);
    assert!(close.contains("The plans are not distinguishable") && close.contains("than \"a\": --a"), "{close}");
    assert!(close.contains("higher is better a ") && close.contains("\"b\" was 1% higher"), "{close}");
    let mut faster = results.rounds(5, 150.0);
    faster["rounds"][0]["failures"] = json!({"count": 1, "first": ["nothing was measured"]});
    let disturbed = results.output("rank session --html page", &results.rounds(0, 100.0), &faster);
    assert!(disturbed.contains("\"b\" failed only some") && !disturbed.contains("Start the broker"), "{disturbed}");
    // More rounds cannot resolve a tie that the load has caused.
    let tie_with = |change: fn(&mut Value)| {
        let mut result = results.rounds(0, 100.0);
        result["rounds"].as_array_mut().unwrap().iter_mut().for_each(change);
        results.output("rank session --html page", &result, &result)
    };
    let limited = tie_with(|round| round["limit"]["resource"] = json!("loadgen"));
    assert!(limited.contains("--loadgen-cores") && !limited.contains("More --rounds"), "{limited}");
    let behind = tie_with(|round| {
        round["offered_records_per_s"] = json!(500.0);
        round["overloaded"] = json!(true);
    });
    assert!(behind.contains("fell behind 500 records/s") && !behind.contains("More --rounds"), "{behind}");
}

#[test]
fn every_report_states_the_durability() {
    let lab = Lab::new(State::default());
    for (is_corelog, options, durability, can_be_relaxed) in [
        (false, "", "unflushed", false),
        (false, "--topic-config flush.messages=1", "flushed", false),
        (true, "--topic-config flush.messages=1", "flushed", false),
        (true, "", "flushed", true),
    ] {
        lab.broker.state().is_corelog = is_corelog;
        let result = lab.run(&format!("{RUN} {THOUSAND} {options}"), 0);
        assert_eq!([&result["durability"], &result["can_be_relaxed"]], [&json!(durability), &json!(can_be_relaxed)]);
    }
    lab.write("flushed.json", &lab.read("result.json"));
    let text = lab.output(&format!("{RUN} {THOUSAND} --topic-config durability=relaxed --html result.html"));
    for report in [text, lab.read("result.html")] {
        assert!(report.contains("relaxed: records are acknowledged before the flush"), "{report}");
    }
    let text = lab.output("compare flushed.json result.json");
    assert!(text.lines().any(|line| line.split_whitespace().eq(["durability", "flushed", "relaxed"])), "{text}");
}

#[test]
fn a_result_has_the_brokers_flags_and_the_compression_ratio() {
    let lab = Lab::new(State { is_corelog: true, ..State::default() });
    let run = |name: &str, flags: Value, options: &str| {
        lab.broker.state().stats = Some(json!({"flags": flags}));
        let result = lab.run(&format!("{RUN} {THOUSAND} -s subscriptionsPerTopic=0 --html page {options}"), 0);
        lab.write(name, &result.to_string());
        result
    };
    let mut plain = run("a.json", json!({"--memory": "1GiB", "--spin-us": "0"}), "");
    let options = "-s compression=lz4 -s payload=zeros -s messageSize=400 -s batchSize=8kB";
    let compressed = run("b.json", json!({"--memory": "2GiB", "--spin-us": "0"}), options);
    assert!(plain["compression"].is_null() && compressed["compression"]["ratio"].as_f64() > Some(3.0));
    assert_eq!(compressed["broker_flags"], json!({"--memory": "2GiB", "--spin-us": "0"}));
    let page = lab.read("page");
    assert!(page.contains("<dt>--spin-us</dt><dd>0</dd>") && page.contains("<dt>compression</dt><dd>ratio "));
    let text = lab.output("compare a.json b.json");
    let has_row = text.lines().any(|line| line.split_whitespace().eq(["--memory", "1GiB", "2GiB"]));
    assert!(has_row && !text.contains("--spin-us") && text.contains("compression ratio"), "{text}");

    // A file of release 0.2.0 has none of these fields.
    for field in ["broker_flags", "compression", "full_disks", "loadgen_waiting"] {
        plain.as_object_mut().unwrap().remove(field).unwrap();
    }
    plain["limit"].as_object_mut().unwrap().remove("failure").unwrap();
    plain["failures"].as_object_mut().unwrap().remove("cause").unwrap();
    lab.write("old.json", &plain.to_string());
    let text = lab.output("compare old.json b.json");
    assert!(text.contains("old has no record of the brokers' flags") && !text.contains("--memory"), "{text}");
}

#[test]
fn a_page_shows_a_command_as_code() {
    let lab = Lab::new(State::default());
    lab.run(&format!("{RUN} -r 100 -d 100ms"), 0);
    let mut result = lab.result();
    result["limit"]["next"] = json!("Try `loadgen sweep`.");
    lab.write("a.json", &result.to_string());
    lab.output("compare a.json --html page");
    assert!(lab.read("page").contains("Try <code>loadgen sweep</code>.") && !lab.read("page").contains('`'));
}

#[test]
fn a_large_difference_in_few_noisy_rounds_asks_for_more() {
    let results = Results::new();
    let rounds = |first_ms: u64, rates: [f64; 3]| {
        let rounds =
            rates.into_iter().zip(0u64..).map(|(rate, index)| results.closed_loop(first_ms + 10 * index, rate));
        json!({"rounds": Vec::from_iter(rounds)})
    };
    let [slow, fast] = [rounds(0, [100.0, 140.0, 70.0]), rounds(5, [500.0, 400.0, 620.0])];
    let text = results.compare(&slow, &fast);
    assert!(text.ends_with("too few rounds to judge b in rate; about 4 of each are needed."), "{text}");
    let text = results.compare(&slow, &rounds(5, [10.0, 100.0, 1000.0]));
    assert!(text.contains("too few rounds to judge b in rate; more rounds would hardly help"), "{text}");
    results.write_session();
    let text = results.output("rank session --html page", &slow, &fast);
    assert!(text.contains("too few rounds to find the highest rate") && text.contains("--rounds 4"), "{text}");
}

#[test]
fn a_gate_fails_on_a_confirmed_change_and_on_a_missing_value() {
    let results = Results::new();
    let at_p99 = |first_ms: u64, ms: f64| {
        let rounds = NOISE.iter().cycle().skip(first_ms as usize).zip(0..4).map(|(noise, index)| {
            let mut run = results.open_loop(100.0, ms * noise);
            run["started_unix_ms"] = json!(first_ms + 10 * index);
            run
        });
        json!({"rounds": Vec::from_iter(rounds)})
    };
    let gate = |condition: &str, a: &Value, b: &Value, status| {
        std::fs::remove_file(results.lab.dir.join("result.json")).unwrap();
        results.lab.write("a.json", &a.to_string());
        results.lab.write("b.json", &b.to_string());
        results.lab.run(&format!("compare a.json b.json --fail-if {condition} --json result.json --html page"), status)
    };
    let base = at_p99(0, 2.0);
    let failed = gate("p99>+10%", &base, &at_p99(1, 3.0), 3);
    assert!(failed["ok"] == false && failed["thresholds"][0]["actual"].as_str().unwrap().starts_with("+50% (+"));
    assert!(failed["metrics"][0]["results"][1]["judgement"] == "worse", "{failed}");
    assert!(results.lab.read("page").contains("is met by b: +50%"));
    for unconfirmed in [1.0, 2.0, 2.22] {
        assert_eq!(gate("p99>+10%", &base, &at_p99(1, unconfirmed), 0)["ok"], true);
    }
    gate("p99>2.5ms", &base, &at_p99(1, 2.48), 3);
    gate("p99>2.5ms", &at_p99(1, 3.0), &base, 0);
    let mut overloaded = base.clone();
    overloaded["rounds"][2]["overloaded"] = json!(true);
    gate("p99>2.5ms", &base, &overloaded, 3);
    let mut few = at_p99(1, 2.0);
    few["rounds"].as_array_mut().unwrap().truncate(2);
    let mut other_load = at_p99(1, 2.0);
    for round in other_load["rounds"].as_array_mut().unwrap() {
        round["settings"]["messageSize"] = json!(7);
    }
    let mut erratic = at_p99(1, 2.0);
    erratic["rounds"][1] = at_p99(1, 200.0)["rounds"][1].clone();
    for (other, reason) in [(few, "too few rounds"), (other_load, "differ in messageSize"), (erratic, "more rounds")] {
        let failed = gate("p99>+10%", &base, &other, 3);
        assert!(failed["thresholds"][0]["actual"].as_str().unwrap().contains(reason), "{}", failed["thresholds"]);
    }
    let fast = results.rounds(0, 100.0);
    gate("rate<-10%", &fast, &results.rounds(5, 70.0), 3);
    gate("rate<-10%", &fast, &results.rounds(5, 130.0), 0);
    let equal = results.rounds(5, 100.0);
    for (condition, other) in [("p99>+10%", &equal), ("rate<-10%", &equal["rounds"][0]), ("e2e.p99>+10%", &equal)] {
        gate(condition, &fast, other, 3);
    }
}

#[test]
fn a_gate_fails_on_a_missing_interrupted_or_copied_round() {
    let results = Results::new();
    let base = results.rounds(0, 100.0);
    let mut interrupted = results.rounds(5, 100.0);
    interrupted["rounds"][1]["interrupted"] = json!(true);
    let mut crashed = results.rounds(5, 100.0);
    crashed["rounds"].as_array_mut().unwrap().pop();
    for (condition, a, b, reason) in [
        ("rate<50", &base, &crashed, "found 3 rounds, expected 4 as in a"),
        ("rate<-10%", &base, &crashed, "found 3 rounds, expected 4 as in a"),
        ("rate<50", &base, &interrupted, "b is incomplete: the run was interrupted"),
        ("rate<-10%", &base, &interrupted, "b is incomplete: the run was interrupted"),
        ("rate<-10%", &interrupted, &base, "a is incomplete: the run was interrupted"),
        ("rate<-10%", &base, &base, "both results have the same round"),
    ] {
        let text = results.output(&format!("compare a.json b.json --fail-if {condition}"), a, b);
        assert!(text.contains(reason), "{text}");
    }
}

#[test]
fn a_merged_result_without_all_parts_passes_no_condition() {
    let results = Results::new();
    let part = |id: &str, parts: u64, seconds: f64| {
        let mut run = results.closed_loop(0, 100.0);
        run["ids"] = json!([id]);
        run["settings"]["split"] = json!(parts);
        run["seconds"] = json!(seconds);
        run
    };
    let mut interrupted = part("b", 2, 4.0);
    interrupted["interrupted"] = json!(true);
    for (parts, other, status) in
        [(2, part("b", 2, 4.0), 0), (3, part("b", 3, 4.0), 3), (2, part("b", 2, 1.0), 3), (2, interrupted, 3)]
    {
        results.lab.write("a.json", &part("a", parts, 4.0).to_string());
        results.lab.write("b.json", &other.to_string());
        results.lab.run("merge a.json b.json --fail-if gap>1h --json result.json", status);
        results.lab.run("merge a.json b.json --json result.json", 0);
        results.lab.run("compare result.json --fail-if gap>1h", status);
    }
}

#[test]
fn a_comparison_replaces_no_result_and_does_not_become_one() {
    let Results { lab, template } = Results::new();
    std::fs::create_dir(lab.dir.join("base")).unwrap();
    lab.write("base/1.json", &template.to_string());
    lab.assert_rejected("compare --json result.json base", "result.json is a saved result");
    lab.assert_rejected("compare base --html base/1.json", "1.json is a saved result");
    lab.assert_rejected("compare base result.json --json ./base/gate.json", "would count as a round");
    lab.assert_rejected("merge base/1.json result.json --html base/../base/1.json", "is named twice");
    lab.assert_rejected(&format!("{RUN} --html new --hlog ./new"), "is named twice");
    for _ in 0..2 {
        lab.output("compare base result.json --json gate.json --html base/gate.html");
    }
}

#[test]
fn a_rate_of_0_3_0_is_not_taken_for_a_delivered_one() {
    let results = Results::new();
    let new = results.rounds(0, 100.0);
    let mut old = new.clone();
    old["rounds"].as_array_mut().unwrap().iter_mut().for_each(|round| round["delivered"] = Value::Null);
    let text = results.compare(&old, &new);
    assert!(text.starts_with("warning: the results measured different things: the rate of a counts ack"), "{text}");
    assert!(text.ends_with("b cannot be compared with a."), "{text}");
    results.lab.run("compare a.json b.json --fail-if rate<-10%", 3);
}

#[test]
fn gaps_of_merged_runs_are_not_joined() {
    let results = Results::new();
    let [a, b] = [("a", 0.0), ("b", 1.0)].map(|(id, first_s)| {
        let mut run = results.closed_loop(0, 100.0);
        let gap = |index: i32| first_s + 2.0 * f64::from(index);
        run["gaps"] = (0..4).map(|it| json!({"from_s": gap(it), "to_s": gap(it) + 1.2, "cause": id})).collect();
        run["ids"] = json!([id]);
        run
    });
    let text = results.output("merge a.json b.json --fail-if gap>2s", &a, &b);
    assert!(text.contains("8 in all, the longest 1.20 s") && text.contains("'gap>2s' passed"), "{text}");
}
