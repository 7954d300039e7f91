//! HdrHistogram interval logs. Values are nanoseconds, and each kind of latency has a tag.

use crate::result::{Interval, Measurements};

pub(crate) fn render(measured: &Measurements) -> String {
    let mut log = format!(
        "#[Histogram log format version 1.3]\n#[StartTime: {0:.3} (seconds since epoch)]\n\
         #[BaseTime: {0:.3} (seconds since epoch)]\n#[The warm-up ends at {1:.3} s]\n\
         \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n",
        measured.started_unix_ms as f64 / 1e3,
        measured.warmup_s,
    );
    for Interval { tag, start, length, max_ms, histogram } in &measured.intervals {
        log += &format!("Tag={tag},{:.3},{:.3},{max_ms:.3},{histogram}\n", start.as_secs_f64(), length.as_secs_f64());
    }
    log
}
