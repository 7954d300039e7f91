//! The files for HdrHistogram's tools.

use std::collections::BTreeMap;

use serde_json::json;

use super::{Lab, RUN, State, THOUSAND, buckets};

/// Returns the sum of the histograms in the lines of an interval log that begin with `tag` and a time.
pub(super) fn logged(log: &str, tag: &str) -> BTreeMap<u64, u64> {
    let mut sum = BTreeMap::new();
    for line in log.lines().filter_map(|line| line.strip_prefix(tag)).filter(|it| it.starts_with(char::is_numeric)) {
        for (bucket, count) in buckets(&json!({"histogram": line.rsplit(',').next()})) {
            *sum.entry(bucket).or_default() += count;
        }
    }
    sum
}

#[test]
fn the_log_has_exactly_the_samples_of_the_report() {
    let lab = Lab::new(State::default());
    let run = RUN.replace("--warmup 0", "--warmup 600ms");
    let result = lab.run(&format!("{run} -r 100 -d 1s --hlog log --hgrm produce --hgrm-e2e e2e"), 0);
    for (tag, latency) in [("", "latency"), ("Tag=end-to-end,", "end_to_end")] {
        assert_eq!(logged(&lab.read("log"), tag), buckets(&result[latency]), "{latency}");
    }
    assert!(result["records_with_warmup"] == 160 && result["latency"]["n"] == 100);
    assert!(lab.read("produce").ends_with("#[The produce latency of loadgen run simple]\n"));
    assert!(lab.read("e2e").ends_with("#[The end-to-end latency of loadgen run simple]\n"));
}

#[test]
fn the_files_name_their_round() {
    let lab = Lab::new(State::default());
    lab.run(&format!("{RUN} {THOUSAND} --rounds 2 --hlog log --hgrm hgrm"), 0);
    assert!(["log", "hgrm"].iter().all(|name| lab.read(name).contains(" of 2, the median]")));
}
