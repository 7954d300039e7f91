//! The conditions of `compare --fail-if`.
//!
//! Invariant: a condition that cannot be evaluated is met, so that a gate cannot pass by accident.

use std::str::FromStr;

use serde::Serialize;
use units::count;

use super::series::Series;
use super::statistics::{Design, Ratio};
use super::{Comparison, MIN_RESOLUTION, Metric};
use crate::result::Saved;
use crate::thresholds::{Condition, Quantity, Threshold};

/// The risk that any relative condition of a comparison is met by chance.
const RISK: f64 = 0.05;
/// With fewer rounds, the interval is too wide to confirm any change.
const MIN_ROUNDS: usize = 3;
/// A change by this factor does not pass as noise, even if the rounds are too few to confirm it.
const MAX_UNCONFIRMED_FACTOR: f64 = 2.0;

/// A limit for every round, such as `p99>10ms`, or for the ratio to the baseline, such as `p99>+10%`.
#[derive(Debug, Clone)]
pub(crate) enum Gate {
    Absolute(Threshold),
    /// The condition's limit is a ratio.
    Relative(Condition),
}

impl FromStr for Gate {
    type Err = String;

    fn from_str(text: &str) -> Result<Gate, String> {
        if !text.contains('%') {
            return text.parse().map(Gate::Absolute);
        }
        let ratio = |quantity, limit: &str| {
            if matches!(quantity, Quantity::Gap) {
                return Err("a gap needs a time as its limit, as in 'gap>5s'".to_owned());
            }
            let signed = limit.strip_suffix('%').filter(|number| number.starts_with(['+', '-']));
            let ratio = signed.and_then(|number| number.trim_end().parse::<f64>().ok()).map(|it| 1.0 + it / 100.0);
            let ratio = ratio.filter(|ratio| ratio.is_finite() && *ratio > 0.0);
            ratio.ok_or_else(|| "expected a change with its sign, as in 'p99>+10%' or 'rate<-5%'".to_owned())
        };
        let condition = Condition::parse(text, ratio)?;
        if condition.is_met_by(1.0) {
            return Err("equal results would meet this condition; expected one like 'p99>+10%' or 'rate<-5%'".into());
        }
        Ok(Gate::Relative(condition))
    }
}

/// The evaluation of one condition for one result.
#[derive(Serialize)]
pub(crate) struct Outcome {
    /// The label of the result.
    pub(crate) result: String,
    pub(crate) condition: String,
    /// The measured value, or the reason why there is none.
    pub(crate) actual: String,
    pub(crate) violated: bool,
}

/// Evaluates each gate for each result but the baseline, or for the only result.
pub(crate) fn evaluate(comparison: &Comparison, gates: &[Gate]) -> Vec<Outcome> {
    let judged = usize::from(comparison.series.len() > 1)..comparison.series.len();
    let tests = gates.iter().filter(|gate| matches!(gate, Gate::Relative(_))).count() * judged.len();
    let mut outcomes = Vec::new();
    for index in judged {
        let series = &comparison.series[index];
        for gate in gates {
            let (condition, found) = match gate {
                Gate::Absolute(Threshold(condition)) => (condition, worst_round(condition, comparison, index)),
                Gate::Relative(condition) => (condition, change(condition, comparison, index, RISK / tests as f64)),
            };
            let found = found.and_then(|found| ensure_equal_rounds(series, &comparison.series[0]).map(|()| found));
            let (actual, violated) = found.unwrap_or_else(|reason| (reason, true));
            outcomes.push(Outcome {
                result: series.label.clone(),
                condition: condition.text.clone(),
                actual,
                violated,
            });
        }
    }
    outcomes
}

/// Returns the value of the round that comes closest to meeting `condition`, and true if it meets it.
fn worst_round(condition: &Condition, comparison: &Comparison, index: usize) -> Result<(String, bool), String> {
    let rounds = &comparison.series[index].rounds;
    if let Some(failure) = rounds.iter().find_map(Saved::failure) {
        return Err(format!("a round failed: {failure}"));
    }
    ensure_complete(&comparison.series[index])?;
    if !condition.quantity.is_rate() && rounds.iter().any(|round| !round.run().measured.keeps_up()) {
        return Err("a round did not keep up with its offered rate".into());
    }
    let values: Option<Vec<f64>> = rounds.iter().map(|round| value(condition.quantity, round)).collect();
    let worst = values.and_then(|it| it.into_iter().reduce(if condition.fails_above { f64::max } else { f64::min }));
    let worst = worst.ok_or("not measured")?;
    Ok((condition.quantity.describe(worst), condition.is_met_by(worst)))
}

/// A run that cannot connect saves no result, so only the count shows that its broker has crashed.
fn ensure_equal_rounds(series: &Series, baseline: &Series) -> Result<(), String> {
    let [found, expected] = [series, baseline].map(|it| it.rounds.len());
    if found == expected {
        return Ok(());
    }
    Err(format!("found {}, expected {expected} as in {}", count(found, "round"), baseline.label))
}

fn ensure_complete(series: &Series) -> Result<(), String> {
    series.incompleteness().map_or(Ok(()), |reason| Err(format!("{} is incomplete: {reason}", series.label)))
}

/// The value of a sweep is that of its highest sustained rate.
fn value(quantity: Quantity, round: &Saved) -> Option<f64> {
    if matches!(quantity, Quantity::Rate) { round.rate() } else { quantity.of(&round.run().measured) }
}

/// Returns the change from the baseline, and true if it meets `condition` and is confirmed or large.
fn change(condition: &Condition, comparison: &Comparison, index: usize, risk: f64) -> Result<(String, bool), String> {
    let all = &comparison.series;
    let quantity = condition.quantity;
    if index == 0 {
        return Err("there is no second result".into());
    }
    if let Some((label, obstacle)) = [0, index].iter().find_map(|&it| Some((&all[it].label, all[it].obstacle()?))) {
        return Err(format!("{label} gets no ratio: {obstacle}"));
    }
    ensure_complete(&all[0])?;
    ensure_complete(&all[index])?;
    if all[index].shares_round_with(&all[0]) {
        return Err("both results have the same round; remove the copy".into());
    }
    if comparison.measure_difference(index).is_some() {
        return Err("the results measured different things".into());
    }
    let differences = Vec::from_iter(all[index].rounds[0].workload_differences(&all[0].rounds[0]));
    if !differences.is_empty() {
        return Err(format!("the workloads differ in {}", differences.join(", ")));
    }
    let is_rate = quantity.is_rate();
    if quantity.is_latency() && comparison.common_rate.is_none() {
        return Err("latency needs one offered rate with which all rounds kept up".into());
    }
    let of_round = |round: &Saved| match comparison.common_rate {
        Some(rate) if !is_rate => quantity.of(&round.at(rate)?.measured),
        _ if round.sweep().is_some() => round.saturated_rate().and(value(quantity, round)),
        _ => value(quantity, round),
    };
    let samples = Metric::new("", "", all, &of_round).samples;
    if samples[0].values.is_empty() || samples[index].values.is_empty() {
        return Err("not measured in every round".into());
    }
    // The steps of a sweep resolve its rate only roughly.
    let of_rate = comparison.metrics.iter().find(|metric| metric.is_rate && is_rate);
    let resolution = of_rate.map_or(MIN_RESOLUTION, |metric| metric.resolution);
    let design = Design { is_paired: all[index].alternates_with(&all[0]), risk, resolution };
    let ratio = Ratio::new(&samples[index].values, &samples[0].values, design);
    let rounds = all[0].rounds.len().min(all[index].rounds.len());
    let (Some([low, high]), MIN_ROUNDS..) = (ratio.interval, rounds) else {
        return Err(format!("too few rounds; save each result with at least {MIN_ROUNDS}"));
    };
    let is_confirmed = condition.is_met_by(low) && condition.is_met_by(high);
    let is_suspected = !is_confirmed && condition.is_met_by(ratio.estimate);
    let is_met = is_confirmed || is_suspected && ratio.estimate.ln().abs() >= MAX_UNCONFIRMED_FACTOR.ln();
    let [estimate, low, high] = [ratio.estimate, low, high].map(|it| format!("{:+.0}%", (it - 1.0) * 100.0));
    let doubt = match (is_suspected, is_met) {
        (false, _) => "",
        (true, false) => "; more rounds could confirm it",
        (true, true) => "; a factor of two counts even before more rounds confirm it",
    };
    Ok((format!("{estimate} ({low} to {high}){doubt}"), is_met))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_condition_needs_a_sign_that_fits_its_direction() {
        for text in ["p99>+10%", "e2e.p99.9 > +2.5 %", "rate<-5%", "cpu>+3%", "p99>10ms"] {
            assert!(text.parse::<Gate>().is_ok(), "{text}");
        }
        for text in ["p99>10%", "rate<95%", "rate<+5%", "p99>-10%", "rate<-100%", "gap>+1%", "p99>+nan%", "cpu>3s"] {
            assert!(text.parse::<Gate>().is_err(), "{text}");
        }
    }
}
