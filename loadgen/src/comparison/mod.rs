//! Decides which differences between results are more than noise.
//!
//! Invariants: latency is compared only at an offered rate with which every round kept up. A result with a failed round
//! gets no ratio, nor does one that measured something else. All intervals of a comparison share one risk of a false
//! claim (Bonferroni's method), so more metrics or more results do not cause more false claims.

pub(crate) mod gate;
pub(crate) mod series;
pub(crate) mod session;
pub(crate) mod statistics;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use crate::result::{Measurements, Saved};
use series::Series;
use statistics::{Design, Ratio};

/// The risk of a false claim about any main metric, and about any other metric. Their sum stays below the promised 5%,
/// because real noise is not exactly log-normal.
const MAIN_RISK: f64 = 0.03;
const OTHER_RISK: f64 = 0.01;
/// A smaller relative difference is never claimed, however well the rounds agree.
const MIN_RESOLUTION: f64 = 0.02;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Judgement {
    Better,
    Worse,
    NotDistinguishable,
    TooFewRounds,
    NoiseUnknown,
}

impl Judgement {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Judgement::Better => "better",
            Judgement::Worse => "worse",
            Judgement::NotDistinguishable => "not distinguishable",
            Judgement::TooFewRounds => "too few rounds",
            Judgement::NoiseUnknown => "noise unknown",
        }
    }
}

/// One metric of one result.
pub(crate) struct Sample {
    /// A positive value for each round. Empty if any round has none, or if the result gets no ratio.
    pub(crate) values: Vec<f64>,
    /// The ratio to the first result.
    pub(crate) ratio: Option<Ratio>,
}

impl Sample {
    pub(crate) fn mean(&self) -> Option<f64> {
        (!self.values.is_empty()).then(|| statistics::geometric_mean(&self.values))
    }

    /// Returns the relative standard deviation of the rounds.
    pub(crate) fn spread(&self) -> Option<f64> {
        (self.values.len() > 1).then(|| statistics::log_variance(&self.values).sqrt())
    }
}

pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    /// More is better for a rate, and less for any other metric.
    pub(crate) is_rate: bool,
    /// Whether the workload is meant to measure this metric.
    pub(crate) is_main: bool,
    resolution: f64,
    /// One for each result.
    pub(crate) samples: Vec<Sample>,
}

impl Metric {
    fn new(name: &'static str, unit: &'static str, all: &[Series], value: &dyn Fn(&Saved) -> Option<f64>) -> Metric {
        let sample = |series: &Series| {
            let values: Option<Vec<f64>> = series.rounds.iter().map(|it| value(it).filter(|it| *it > 0.0)).collect();
            Sample { values: values.filter(|_| series.obstacle().is_none()).unwrap_or_default(), ratio: None }
        };
        let samples = all.iter().map(sample).collect();
        Metric { name, unit, is_rate: false, is_main: false, resolution: MIN_RESOLUTION, samples }
    }

    /// Judges result number `index` against the first. Returns `None` if it has no ratio.
    pub(crate) fn judge(&self, index: usize) -> Option<Judgement> {
        let ratio = self.samples[index].ratio?;
        Some(match ratio.interval {
            None => Judgement::NoiseUnknown,
            Some(_) if ratio.rounds_needed.is_some() => Judgement::TooFewRounds,
            Some([low, high]) if (low..=high).contains(&1.0) => Judgement::NotDistinguishable,
            Some([low, _]) if (low > 1.0) == self.is_rate => Judgement::Better,
            Some(_) => Judgement::Worse,
        })
    }
}

pub(crate) struct Comparison {
    /// The first is the baseline. Never empty.
    pub(crate) series: Vec<Series>,
    /// The highest offered rate with which all rounds kept up.
    pub(crate) common_rate: Option<f64>,
    /// The main metrics come first.
    pub(crate) metrics: Vec<Metric>,
}

impl Comparison {
    /// Compares each result with the first.
    pub(crate) fn new(series: Vec<Series>) -> Result<Comparison> {
        let pairs = series.len().saturating_sub(1);
        Comparison::with_pairs(series, pairs)
    }

    /// Sorts the results by the first metric, and compares each with the best. Any result could have come first, so the
    /// risk is divided among all pairs. Results that are not distinguishable keep their order, because it is no rank.
    pub(crate) fn ranked(series: Vec<Series>) -> Result<Comparison> {
        let pairs = series.len() * series.len().saturating_sub(1) / 2;
        let given = Comparison::with_pairs(series, pairs)?;
        let is_tie = given.is_tie();
        let Comparison { series, metrics, .. } = given;
        let cost = |index: usize| {
            let metric = metrics.first()?;
            metric.samples[index].mean().map(|mean| if metric.is_rate { -mean } else { mean })
        };
        let mut sorted = Vec::from_iter(series.into_iter().enumerate());
        sorted.sort_by(|a, b| cost(a.0).unwrap_or(f64::MAX).total_cmp(&cost(b.0).unwrap_or(f64::MAX)));
        let (positions, series): (Vec<_>, Vec<_>) = sorted.into_iter().unzip();
        let ranked = Comparison::with_pairs(series, pairs)?;
        if !is_tie || !ranked.is_tie() {
            return Ok(ranked);
        }
        let restored = BTreeMap::from_iter(positions.into_iter().zip(ranked.series));
        Comparison::with_pairs(restored.into_values().collect(), pairs)
    }

    /// Returns true if the first metric tells no result apart from the first.
    fn is_tie(&self) -> bool {
        let ties = |index| self.metrics.first().and_then(|it| it.judge(index)) == Some(Judgement::NotDistinguishable);
        (1..self.series.len()).all(ties)
    }

    fn with_pairs(series: Vec<Series>, pairs: usize) -> Result<Comparison> {
        ensure!(!series.is_empty(), "there are no results");
        let kinds = BTreeSet::from_iter(series.iter().flat_map(|it| &it.rounds).map(|round| round.sweep().is_some()));
        ensure!(kinds.len() == 1, "cannot compare a sweep with a single run");
        let valid = Vec::from_iter(series.iter().flat_map(|it| &it.rounds).filter(|round| round.failure().is_none()));
        let rates = valid.first().map(|round| round.offered_rates()).unwrap_or_default();
        let common_rate = rates.into_iter().rfind(|&rate| valid.iter().all(|round| round.at(rate).is_some()));
        let mut metrics = choose_metrics(&series, &valid, common_rate);
        metrics.retain(|metric| metric.samples.iter().any(|sample| !sample.values.is_empty()));
        add_ratios(&mut metrics, pairs, &|index| series[index].alternates_with(&series[0]));
        let mut comparison = Comparison { series, common_rate, metrics };
        for index in 1..comparison.series.len() {
            if comparison.measure_difference(index).is_some() {
                comparison.metrics.iter_mut().for_each(|metric| metric.samples[index].ratio = None);
            }
        }
        Ok(comparison)
    }

    pub(crate) fn has_sweeps(&self) -> bool {
        self.series[0].rounds[0].sweep().is_some()
    }

    /// Returns true if some interval rests on rounds that did not take turns.
    pub(crate) fn may_have_drifted(&self) -> bool {
        let first = &self.series[0];
        first.rounds.len() > 1 && self.series[1..].iter().any(|it| it.rounds.len() > 1 && !it.alternates_with(first))
    }

    /// Says in what way the compared values of result number `index` mean something else than those of the first.
    pub(crate) fn measure_difference(&self, index: usize) -> Option<String> {
        let [(first, a), (second, b)] = [0, index].map(|it| (&self.series[it].label, self.series[it].rounds[0].run()));
        if self.metrics.iter().any(|metric| metric.is_rate) && a.rate_is() != b.rate_is() {
            return Some(format!(
                "the rate of {first} counts {}; that of {second} counts {}",
                a.rate_is(),
                b.rate_is()
            ));
        }
        let [a, b] = [a, b].map(|run| &run.setup.latency_is);
        (self.common_rate.is_some() && a != b)
            .then(|| format!("the latency of {first} has {a}; that of {second} has {b}"))
    }

    /// Returns the names of the settings in which the workloads differ.
    pub(crate) fn workload_differences(&self) -> BTreeSet<String> {
        self.series.iter().flat_map(|it| it.rounds[0].workload_differences(&self.series[0].rounds[0])).collect()
    }
}

/// Returns the metrics on which the results can be compared. `rounds` are those that did not fail.
fn choose_metrics(all: &[Series], rounds: &[&Saved], common_rate: Option<f64>) -> Vec<Metric> {
    let has_sweeps = rounds.iter().any(|round| round.sweep().is_some());
    let cpu = |measured: &Measurements| measured.broker_cpu.as_ref()?.per_gb;
    let mut metrics = Vec::new();
    if has_sweeps {
        // The true maximum lies between two steps. Without a saturated step, it is unknown.
        let gaps = Vec::from_iter(rounds.iter().filter_map(|it| Some((it.saturated_rate()? / it.rate()?).ln())));
        let resolution = (gaps.iter().sum::<f64>() / gaps.len().max(1) as f64).max(MIN_RESOLUTION);
        let rate = Metric::new("sustained rate", "records/s", all, &|round| round.saturated_rate().and(round.rate()));
        metrics.push(Metric { is_rate: true, is_main: true, resolution, ..rate });
    } else if common_rate.is_none() && rounds.iter().all(|round| round.offered_rates() == rounds[0].offered_rates()) {
        metrics.push(Metric { is_rate: true, is_main: true, ..Metric::new("rate", "records/s", all, &Saved::rate) });
        metrics.push(Metric::new("broker CPU", "s/GB", all, &|round| cpu(&round.run().measured)));
    }
    if let Some(rate) = common_rate {
        let at_rate = |name, unit, value: fn(&Measurements) -> Option<f64>| {
            Metric::new(name, unit, all, &|round| value(&round.at(rate)?.measured))
        };
        metrics.extend([
            Metric { is_main: !has_sweeps, ..at_rate("produce p99", "ms", |it| it.latency.p99_ms) },
            Metric { is_main: !has_sweeps, ..at_rate("produce p50", "ms", |it| it.latency.p50_ms) },
            at_rate("end-to-end p99", "ms", |it| it.end_to_end.as_ref()?.p99_ms),
            at_rate("broker CPU", "s/GB", cpu),
        ]);
    }
    metrics
}

/// Divides the risk among the metrics and the `pairs` of results, and computes each ratio to the first result.
fn add_ratios(metrics: &mut [Metric], pairs: usize, is_paired: &dyn Fn(usize) -> bool) {
    let main = metrics.iter().filter(|metric| metric.is_main).count();
    let others = metrics.len() - main;
    for metric in metrics {
        let risk = if metric.is_main { MAIN_RISK / main as f64 } else { OTHER_RISK / others as f64 };
        let baseline = metric.samples[0].values.clone();
        for (index, sample) in metric.samples.iter_mut().enumerate().skip(1) {
            let design =
                Design { is_paired: is_paired(index), risk: risk / pairs as f64, resolution: metric.resolution };
            let has_values = !baseline.is_empty() && !sample.values.is_empty();
            sample.ratio = has_values.then(|| Ratio::new(&sample.values, &baseline, design));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::statistics::tests::Noise;
    use super::*;

    /// Compares results around `levels` on a rate and three other metrics, each with independent noise of 10%.
    fn compare(noise: &mut Noise, levels: &[f64], is_paired: bool) -> [Metric; 4] {
        let mut metrics = [true, false, false, false].map(|is_main| {
            let samples =
                levels.iter().map(|&level| Sample { values: noise.rounds(level, 0.1), ratio: None }).collect();
            Metric { name: "", unit: "", is_rate: is_main, is_main, resolution: MIN_RESOLUTION, samples }
        });
        add_ratios(&mut metrics, levels.len() - 1, &|_| is_paired);
        metrics
    }

    #[test]
    fn many_metrics_and_results_share_one_risk() {
        let mut noise = Noise::default();
        let differences = [Judgement::Better, Judgement::Worse];
        let claims = |metric: &Metric| (1..4).any(|index| differences.contains(&metric.judge(index).unwrap()));
        let wrong = (0..500).filter(|_| compare(&mut noise, &[1.0; 4], true).iter().any(claims)).count();
        assert!(wrong <= 25, "{wrong} of 500");
    }

    #[test]
    fn a_rate_that_is_30_percent_lower_is_found() {
        let mut noise = Noise::default();
        for is_paired in [true, false] {
            let judgements = (0..200).map(|_| compare(&mut noise, &[1.0, 0.7], is_paired)[0].judge(1));
            let found = judgements.filter(|it| *it == Some(Judgement::Worse)).count();
            assert!(found >= 180, "{found} of 200");
        }
    }
}
