//! The conditions of `--fail-if`.

use std::str::FromStr;

use units::significant;

use crate::histogram::Summary;
use crate::result::{Measurements, RunResult, ThresholdResult};
use crate::values::{parse_duration, parse_rate, parse_size};

/// The subject of a condition. A latency holds an index into [`Summary::NAMES`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Quantity {
    Latency(usize),
    EndToEnd(usize),
    SchedulingDelay(usize),
    Gap,
    Rate,
    Throughput,
    Cpu,
}

impl Quantity {
    pub(crate) fn is_latency(self) -> bool {
        matches!(self, Quantity::Latency(_) | Quantity::EndToEnd(_) | Quantity::SchedulingDelay(_))
    }

    pub(crate) fn is_rate(self) -> bool {
        matches!(self, Quantity::Rate | Quantity::Throughput)
    }

    /// Returns the value in the unit of [`Quantity::describe`], if it was measured.
    pub(crate) fn of(self, measured: &Measurements) -> Option<f64> {
        match self {
            Quantity::Latency(index) => measured.latency.values()[index],
            Quantity::EndToEnd(index) => measured.end_to_end.as_ref()?.values()[index],
            Quantity::SchedulingDelay(index) => measured.scheduling_delay.as_ref()?.values()[index],
            Quantity::Gap => Some(measured.longest_gap_s() * 1e3),
            Quantity::Rate => measured.headline().records_per_s,
            Quantity::Throughput => measured.headline().mb_per_s,
            Quantity::Cpu => measured.broker_cpu.as_ref()?.per_gb,
        }
    }

    pub(crate) fn describe(self, value: f64) -> String {
        let unit = match self {
            Quantity::Rate => "records/s",
            Quantity::Throughput => "MB/s",
            Quantity::Cpu => "CPU-s/GB",
            _ => "ms",
        };
        format!("{} {unit}", significant(value))
    }
}

/// A quantity, a direction and a limit.
#[derive(Debug, Clone)]
pub(crate) struct Condition {
    pub(crate) text: String,
    pub(crate) quantity: Quantity,
    pub(crate) fails_above: bool,
    limit: f64,
}

impl Condition {
    /// `parse_limit` gets the text after the `<` or `>`.
    pub(crate) fn parse(
        text: &str,
        parse_limit: impl FnOnce(Quantity, &str) -> Result<f64, String>,
    ) -> Result<Condition, String> {
        let (name, limit) = text.split_once(['<', '>']).ok_or("expected a condition in quotes, such as 'p99>10ms'")?;
        let name = name.trim();
        let statistic = |wanted| {
            Summary::NAMES.iter().position(|&known| known == wanted).ok_or_else(|| {
                let names = Summary::NAMES.join(", ");
                format!("expected rate, throughput, gap, or one of {names} with an optional prefix e2e. or delay.")
            })
        };
        let quantity = match (name, name.split_once('.')) {
            ("gap", _) => Quantity::Gap,
            ("rate", _) => Quantity::Rate,
            ("throughput", _) => Quantity::Throughput,
            ("cpu", _) => Quantity::Cpu,
            (_, Some(("e2e", rest))) => Quantity::EndToEnd(statistic(rest)?),
            (_, Some(("delay", rest))) => Quantity::SchedulingDelay(statistic(rest)?),
            _ => Quantity::Latency(statistic(name)?),
        };
        let limit = parse_limit(quantity, limit.trim())?;
        Ok(Condition { text: text.to_owned(), quantity, fails_above: text.contains('>'), limit })
    }

    pub(crate) fn is_met_by(&self, value: f64) -> bool {
        if self.fails_above { value > self.limit } else { value < self.limit }
    }
}

/// A condition on one run, such as `p99>10ms`. Its limit has the unit of [`Quantity::describe`].
#[derive(Debug, Clone)]
pub(crate) struct Threshold(pub(crate) Condition);

impl FromStr for Threshold {
    type Err = String;

    fn from_str(text: &str) -> Result<Threshold, String> {
        let parse_limit = |quantity, limit: &str| match quantity {
            _ if limit.ends_with('%') => Err("a limit in percent needs a baseline; use `loadgen compare`".into()),
            Quantity::Cpu => Err("cpu needs a limit in percent, as in `loadgen compare --fail-if 'cpu>+5%'`".into()),
            Quantity::Rate => parse_rate(limit),
            _ if limit.parse::<f64>().is_ok() => Err("the limit needs a unit, as in 10ms or 100MB".into()),
            Quantity::Throughput => Ok(parse_size::<u64>(units::size_in_rate(limit)?)? as f64 / 1e6),
            _ => Ok(parse_duration(limit)?.as_secs_f64() * 1e3),
        };
        Condition::parse(text, parse_limit).map(Threshold)
    }
}

impl Threshold {
    /// Evaluates the threshold for one step of a sweep, or returns `None` if it judges only the sweep's result. If the
    /// step has too few samples for a percentile, its maximum decides, because a lower rate would have fewer still.
    pub(crate) fn evaluate_step(&self, measured: &Measurements) -> Option<ThresholdResult> {
        const MAX: usize = Summary::NAMES.len() - 1;
        let quantity = match self.0.quantity {
            quantity if quantity.is_rate() => return None,
            quantity if quantity.of(measured).is_some() || !self.0.fails_above => quantity,
            Quantity::Latency(_) => Quantity::Latency(MAX),
            Quantity::EndToEnd(_) => Quantity::EndToEnd(MAX),
            Quantity::SchedulingDelay(_) => Quantity::SchedulingDelay(MAX),
            quantity => quantity,
        };
        Some(Threshold(Condition { quantity, ..self.0.clone() }).evaluate(measured))
    }

    /// A value that was not measured violates the threshold, so that a gate cannot pass by accident.
    pub(crate) fn evaluate(&self, measured: &Measurements) -> ThresholdResult {
        let Condition { text, quantity, limit, .. } = &self.0;
        let value = quantity.of(measured);
        let [limit_ms, actual_ms] = if quantity.is_latency() { [Some(*limit), value] } else { [None; 2] };
        ThresholdResult {
            condition: text.clone(),
            actual: value.map_or("too few samples".into(), |value| quantity.describe(value)),
            violated: value.is_none_or(|value| self.0.is_met_by(value)),
            limit_ms,
            actual_ms,
        }
    }

    /// Returns the violation of a threshold that cannot be evaluated for `reason`.
    pub(crate) fn unevaluated(&self, reason: &str) -> ThresholdResult {
        let actual = format!("no value, because {reason}");
        ThresholdResult { condition: self.0.text.clone(), actual, violated: true, limit_ms: None, actual_ms: None }
    }
}

impl RunResult {
    /// Evaluates further `--fail-if` conditions.
    pub(crate) fn check(&mut self, thresholds: &[Threshold]) {
        self.record(thresholds.iter().map(|threshold| threshold.evaluate(&self.measured)).collect());
    }

    /// Adds the results of conditions, and decides whether the run has passed.
    pub(crate) fn record(&mut self, results: Vec<ThresholdResult>) {
        self.thresholds.extend(results);
        self.ok = self.measured.failures.count == 0 && self.violated().is_none();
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
        for text in ["p99", "p98>1ms", "p99>10", "p99>fast", "e2e.rate<1", "p99>+10%"] {
            assert!(text.parse::<Threshold>().is_err(), "{text}");
        }
    }
}
