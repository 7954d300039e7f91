//! Live output on standard error: a progress bar in a terminal, and otherwise one line per second.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use units::{optional, whole};

use crate::result::Row;
use crate::values::MAX_DURATION;

#[derive(Clone)]
pub(crate) enum Progress {
    Quiet,
    Lines,
    Bar(ProgressBar),
}

impl Progress {
    /// `length` includes the warm-up.
    pub(crate) fn new(quiet: bool, length: Duration) -> Progress {
        let bar = ProgressBar::new(length.as_millis() as u64);
        if quiet || bar.is_hidden() {
            return if quiet { Progress::Quiet } else { Progress::Lines };
        }
        let template = match length < MAX_DURATION {
            true => "{prefix:11.bold} {bar:16.cyan/dim} {wide_msg}",
            false => "{prefix:11.bold} {spinner:.cyan} {wide_msg}",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("━╸─");
        Progress::Bar(bar.with_style(style))
    }

    pub(crate) fn connecting(&self) {
        if let Progress::Bar(bar) = self {
            bar.set_prefix("connecting");
            bar.set_message("waiting for connections and consumer groups");
        }
    }

    pub(crate) fn waiting(&self, left: Duration) {
        if let Progress::Bar(bar) = self {
            bar.set_prefix("waiting");
            bar.set_message(format!("starts in {} s", left.as_secs()));
        }
    }

    pub(crate) fn tick(&self, row: &Row) {
        let Progress::Bar(bar) = self else { return };
        let rate = whole(row.records_per_s);
        let p50 = optional(row.p50_ms);
        let p99 = optional(row.p99_ms);
        let (position, length) = ((row.second * 1e3) as u64, bar.length().unwrap_or(0));
        bar.set_prefix(if row.warmup {
            "warming up"
        } else if position < length {
            "measuring"
        } else {
            "finishing"
        });
        bar.set_position(position);
        bar.set_message(format!(
            "{:2.0} s {rate:>9} records/s  p50 {p50:>5}  p99 {p99:>5} ms{}",
            row.second.floor(),
            behind(row, 100.0)
        ));
    }

    /// Scripts parse this line.
    pub(crate) fn second(&self, row: &Row) {
        let Progress::Lines = self else { return };
        let ms = |value: Option<f64>| value.map_or_else(|| "-".into(), |value| format!("{value:.3}"));
        super::note(&format!(
            "{:6.0} s{} {:11.0} records/s {:8.1} MB/s  p50 {:>9} ms  p99 {:>9} ms  in flight {}{}",
            row.second,
            if row.warmup { " (warm-up)" } else { "" },
            row.records_per_s,
            row.mb_per_s,
            ms(row.p50_ms),
            ms(row.p99_ms),
            row.in_flight,
            behind(row, 1.0),
        ));
    }

    pub(crate) fn finish(&self) {
        if let Progress::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

fn behind(row: &Row, min_ms: f64) -> String {
    match row.consumer_lag_ms {
        _ if row.lag_ms >= min_ms => format!("  behind {:.0} ms", row.lag_ms),
        Some(ms) if ms >= 1000.0 => format!("  lag {:.1} s", ms / 1e3),
        _ => String::new(),
    }
}
