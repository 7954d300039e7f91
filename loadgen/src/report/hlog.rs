//! HdrHistogram interval logs. Values are nanoseconds.

use crate::result::{Interval, Measurements, Metric};

/// `source` says which run this is. The `main` latency has no tag, because HdrHistogram's tools read only such lines
/// unless they get a tag.
pub(crate) fn render(measured: &Measurements, main: Metric, source: &str) -> String {
    let mut log = format!(
        "#[Histogram log format version 1.3]\n#[StartTime: {0:.3} (seconds since epoch)]\n\
         #[BaseTime: {0:.3} (seconds since epoch)]\n#[{source}]\n\
         #[Lines without a tag have the {1} latency. The warm-up is left out]\n\
         \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n",
        measured.started_unix_ms as f64 / 1e3,
        main.name(),
    );
    for Interval { metric, start_s, length_s, max_ms, histogram } in &measured.intervals {
        let tag = if *metric == main { String::new() } else { format!("Tag={},", metric.name()) };
        log += &format!("{tag}{start_s:.3},{length_s:.3},{max_ms:.3},{histogram}\n");
    }
    log
}
