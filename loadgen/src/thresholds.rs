//! The conditions of `--fail-if`.

use std::str::FromStr;

use units::significant;

use crate::histogram::Summary;
use crate::result::{Measurements, ThresholdResult};
use crate::values::{parse_duration, parse_rate, parse_size};

/// A latency metric holds an index into [`Summary::NAMES`].
#[derive(Debug, Clone, Copy)]
enum Metric {
    Latency(usize),
    EndToEnd(usize),
    SchedulingDelay(usize),
    Gap,
    Rate,
    Throughput,
}

/// A condition such as `p99>10ms`.
#[derive(Debug, Clone)]
pub(crate) struct Threshold {
    text: String,
    metric: Metric,
    fails_above: bool,
    /// In milliseconds, records/s or MB/s.
    limit: f64,
}

impl FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Threshold, String> {
        let (name, limit) = text.split_once(['<', '>']).ok_or("expected a condition in quotes, such as 'p99>10ms'")?;
        let (name, limit) = (name.trim(), limit.trim());
        let statistic = |wanted| {
            Summary::NAMES.iter().position(|&known| known == wanted).ok_or_else(|| {
                let names = Summary::NAMES.join(", ");
                format!("expected rate, throughput, gap, or one of {names} with an optional prefix e2e. or delay.")
            })
        };
        let metric = match (name, name.split_once('.')) {
            ("gap", _) => Metric::Gap,
            ("rate", _) => Metric::Rate,
            ("throughput", _) => Metric::Throughput,
            (_, Some(("e2e", rest))) => Metric::EndToEnd(statistic(rest)?),
            (_, Some(("delay", rest))) => Metric::SchedulingDelay(statistic(rest)?),
            _ => Metric::Latency(statistic(name)?),
        };
        let limit = match metric {
            Metric::Rate => parse_rate(limit)?,
            _ if limit.parse::<f64>().is_ok() => return Err("the limit needs a unit, as in 10ms or 100MB".into()),
            Metric::Throughput => parse_size::<u64>(limit.trim_end_matches("/s"))? as f64 / 1e6,
            _ => parse_duration(limit)?.as_secs_f64() * 1e3,
        };
        Ok(Threshold { text: text.to_owned(), metric, fails_above: text.contains('>'), limit })
    }
}

impl Threshold {
    /// A value that was not measured violates the threshold, so that a gate cannot pass by accident.
    pub(crate) fn evaluate(&self, measured: &Measurements) -> ThresholdResult {
        let of = |summary: Option<&Summary>, index: usize| (summary.and_then(|summary| summary.values()[index]), "ms");
        let (value, unit) = match self.metric {
            Metric::Latency(index) => of(Some(&measured.latency), index),
            Metric::EndToEnd(index) => of(measured.end_to_end.as_ref(), index),
            Metric::SchedulingDelay(index) => of(measured.scheduling_delay.as_ref(), index),
            Metric::Gap => (Some(measured.longest_gap_s() * 1e3), "ms"),
            Metric::Rate => (measured.throughput.records_per_s, "records/s"),
            Metric::Throughput => (measured.throughput.mb_per_s, "MB/s"),
        };
        ThresholdResult {
            condition: self.text.clone(),
            actual: value.map_or("too few samples".into(), |value| format!("{} {unit}", significant(value))),
            violated: value.is_none_or(|value| if self.fails_above { value > self.limit } else { value < self.limit }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_compare_in_the_right_unit_and_direction() {
        let mut measured = Measurements {
            end_to_end: Some(Summary { p99_9_ms: Some(30.0), ..Summary::default() }),
            ..Measurements::default()
        };
        measured.latency.p99_ms = Some(12.0);
        (measured.throughput.records_per_s, measured.throughput.mb_per_s) = (Some(40_000.0), Some(40.0));
        let violated = |text: &str| text.parse::<Threshold>().unwrap().evaluate(&measured).violated;
        for text in ["p99>10ms", "p99 > 11500us", "e2e.p99.9>20ms", "rate<50k", "throughput<50MB/s", "p99.99>1s"] {
            assert!(violated(text), "{text}");
        }
        for text in ["p99>12.5ms", "e2e.p99.9>1s", "rate<30000", "throughput<30MB", "gap>0s"] {
            assert!(!violated(text), "{text}");
        }
        for text in ["p99", "p98>1ms", "p99>10", "p99>fast", "e2e.rate<1"] {
            assert!(text.parse::<Threshold>().is_err(), "{text}");
        }
    }
}
