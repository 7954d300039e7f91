//! Workload files as people write and save them.

use super::{Lab, State, THOUSAND};

const SMALL: &str = "partitionsPerTopic: 1\nconsumerGroups: false\nmessageSize: 40\nwarmup: 0\n";

#[test]
fn a_file_that_would_run_another_load_is_refused() {
    let lab = Lab::new(State::default());
    lab.write("empty", "");
    for (text, message) in [
        ("payloadFile: absent".to_owned(), "cannot read payloadFile absent"),
        ("payloadFile: empty".to_owned(), "payloadFile empty is empty"),
        ("topics: 1\ntopics: 2".to_owned(), "duplicate"),
        ("topicConfig: {a: 1, a: 2}".to_owned(), "duplicate"),
        ("duration: 1s\ntestDurationMinutes: 1".to_owned(), "found duration and testDurationMinutes"),
        ("existingTopicList: [orders]".to_owned(), "existingTopicList is not supported"),
        (format!("name: {}", "[".repeat(200_000)), "workload file"),
        (format!("name: {}", "x".repeat(2 << 20)), "up to 1 MiB"),
    ] {
        lab.write("file", &text);
        lab.assert_rejected("run file", message);
    }
    std::fs::write(lab.dir.join("file"), b"# caf\xe9\ntopics: 1\n").unwrap();
    lab.assert_rejected("run file", "UTF-8");
}

#[test]
fn keys_that_change_no_load_are_accepted() {
    let lab = Lab::new(State::default());
    lab.write("file", &format!("\u{feff}{SMALL}sampleRateMillis: 1000\nexistingTopicList: []\n").replace('\n', "\r\n"));
    assert_eq!(lab.run(&format!("run file {THOUSAND}"), 0)["records"], 1000);
}

#[test]
fn control_characters_of_a_file_do_not_reach_the_terminal() {
    let lab = Lab::new(State::default());
    lab.write("file", &format!("{SMALL}name: \"a\\e[2J\\nb\"\ntopicConfig: {{x: \"\\e[2J\"}}\n"));
    let output = lab.output(&format!("run file {THOUSAND} --hlog log"));
    lab.write("a.json", &lab.read("result.json").replace("[2J", "[1J"));
    for text in [output, lab.output("compare a.json result.json"), lab.read("log")] {
        assert!(!text.contains('\x1b') && text.contains(r"a\u{1b}[2J\nb"), "{text}");
    }
}
