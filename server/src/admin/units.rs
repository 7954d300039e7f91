//! Numbers, sizes and durations for people to read.

use std::fmt::Display;
use std::time::Duration;

/// Returns an integer with thousands separators, such as `48,210`.
pub(crate) fn number(value: impl Display) -> String {
    let text = value.to_string();
    let (sign, digits) = text.split_at(usize::from(text.starts_with('-')));
    let groups: Vec<_> = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
    format!("{sign}{}", groups.join(","))
}

/// Returns a count with its noun, such as `1 partition` or `1,200 partitions`.
pub(crate) fn count(value: impl Display, noun: &str) -> String {
    let value = number(value);
    format!("{value} {noun}{}", if value == "1" { "" } else { "s" })
}

/// Returns a size in binary units, such as `512 B`, `1.5 MiB` or `212 GiB`. A negative size counts as 0.
pub(crate) fn size(bytes: impl TryInto<u64>) -> String {
    let (mut value, mut unit) = (bytes.try_into().unwrap_or(0) as f64, "B");
    for larger in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        if value >= 1024.0 {
            (value, unit) = (value / 1024.0, larger);
        }
    }
    let digits = if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.1}") };
    format!("{} {unit}", digits.trim_end_matches(".0"))
}

/// Returns a duration in at most two units, such as `250 ms`, `41 s`, `7 min`, `3 h 20 min` or `7 d`.
pub(crate) fn duration(duration: Duration) -> String {
    let two = |large: u64, unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large} {unit}"),
        _ => format!("{large} {unit} {small} {small_unit}"),
    };
    match duration.as_secs() {
        0 if duration.as_millis() > 0 => format!("{} ms", duration.as_millis()),
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..3_600 => format!("{} min", seconds / 60),
        seconds @ 3_600..86_400 => two(seconds / 3_600, "h", seconds / 60 % 60, "min"),
        seconds => two(seconds / 86_400, "d", seconds / 3_600 % 24, "h"),
    }
}
