//! The sentences and tables of a comparison, which the terminal and the page have in common.

use serde::Serialize;
use units::{count, optional, percent, short_ms, significant, whole};

use super::summary::{self, Table, row};
use crate::comparison::gate::Outcome;
use crate::comparison::series::Series;
use crate::comparison::session::{BrokerPlan, Session};
use crate::comparison::statistics::MAX_ROUNDS;
use crate::comparison::{Comparison, Judgement, Metric};
use crate::result::{Durability, Measurements, Resource, RunResult, Saved};

const TOO_NOISY: &str = "more rounds would hardly help, so use a longer --duration or a quieter machine";

/// Returns the warning that precedes everything else.
pub(super) fn first_warning(comparison: &Comparison) -> Option<String> {
    if let Some(difference) = (1..comparison.series.len()).find_map(|index| comparison.measure_difference(index)) {
        return Some(format!("the results measured different things: {difference}"));
    }
    let names = Vec::from_iter(comparison.workload_differences()).join(", ");
    (!names.is_empty()).then(|| format!("the workloads differ in {names}, so a difference may not be the brokers'"))
}

/// Describes the outcome of a `--fail-if` condition.
pub(super) fn outcome(Outcome { result, condition, actual, violated }: &Outcome) -> String {
    format!("--fail-if '{condition}' {} by {result}: {actual}", if *violated { "is met" } else { "is not met" })
}

/// Returns the conclusion about each result but the first.
pub(super) fn sentences(comparison: &Comparison) -> Vec<String> {
    let base = &comparison.series[0].label;
    let sentence = |(index, series): (usize, &Series)| {
        let label = &series.label;
        let with = |judgement| comparison.metrics.iter().filter(move |metric| metric.judge(index) == Some(judgement));
        let differences = Vec::from_iter([Judgement::Better, Judgement::Worse].into_iter().filter_map(|judgement| {
            let names = Vec::from_iter(with(judgement).map(|metric| metric.name)).join(", ");
            (!names.is_empty()).then(|| format!("{} than {base} in {names}", judgement.name()))
        }));
        let names = |judgement| Vec::from_iter(with(judgement).map(|metric| metric.name)).join(", ");
        let needed = with(Judgement::TooFewRounds).filter_map(|it| it.samples[index].ratio?.rounds_needed).max();
        let too_few = needed.map(|rounds| {
            let names = names(Judgement::TooFewRounds);
            let remedy =
                if rounds > MAX_ROUNDS { TOO_NOISY.into() } else { format!("about {rounds} of each are needed") };
            format!("There are too few rounds to judge {label} in {names}; {remedy}.")
        });
        if !differences.is_empty() {
            let sentence = format!("{label} is {}.", differences.join(", and "));
            Vec::from_iter([sentence].into_iter().chain(too_few)).join(" ")
        } else if with(Judgement::NotDistinguishable).next().is_some() {
            let rest = too_few.map(|text| format!(" in {}. {text}", names(Judgement::NotDistinguishable)));
            format!("{label} is not distinguishable from {base}{}", rest.as_deref().unwrap_or("."))
        } else if let Some(too_few) = too_few {
            too_few
        } else if with(Judgement::NoiseUnknown).next().is_some() {
            format!("{label} against {base}: with a single run, the noise is unknown. Repeat both with --rounds 6.")
        } else {
            format!("{label} cannot be compared with {base}.")
        }
    };
    comparison.series.iter().enumerate().skip(1).map(sentence).collect()
}

pub(super) fn title(comparison: &Comparison, metric: &Metric) -> String {
    let rate = comparison.common_rate.filter(|_| !metric.is_rate);
    let rate = rate.map(|rate| format!(" at {} records/s", whole(rate))).unwrap_or_default();
    format!("{}{rate}; {} is better", metric.name, if metric.is_rate { "higher" } else { "lower" })
}

/// One metric of one result, in words.
#[derive(Serialize)]
pub(super) struct Cells {
    pub(super) mean: String,
    pub(super) spread: String,
    pub(super) ratio: String,
    pub(super) judgement: &'static str,
}

pub(super) fn cells(metric: &Metric, index: usize) -> Cells {
    let sample = &metric.samples[index];
    let ratio = sample.ratio.map(|ratio| match ratio.interval {
        Some([_, high]) if high > ratio.estimate * 100.0 => format!("{:.2}×", ratio.estimate),
        Some([low, high]) => format!("{:.2}× ({low:.2} to {high:.2})", ratio.estimate),
        None => format!("{:.2}×", ratio.estimate),
    });
    Cells {
        mean: sample.mean().map_or("-".into(), |mean| format!("{} {}", significant(mean), metric.unit)),
        spread: sample.spread().map(|spread| format!("±{}", percent(spread))).unwrap_or_default(),
        ratio: ratio.unwrap_or_default(),
        judgement: metric.judge(index).map_or("", Judgement::name),
    }
}

/// Explains the numbers, and why some are missing.
pub(super) fn method(comparison: &Comparison) -> String {
    let samples = || comparison.metrics.iter().flat_map(|metric| &metric.samples);
    let sentences = [
        (samples().any(|it| it.spread().is_some()), "± is the standard deviation of the rounds."),
        (
            samples().any(|it| it.ratio.is_some_and(|ratio| ratio.interval.is_some())),
            "With 95% confidence, all true ratios are within their intervals.",
        ),
        (comparison.may_have_drifted(), "The intervals assume that the machine stayed the same between the results."),
        (
            comparison.series.len() > 1 && comparison.common_rate.is_none(),
            "Latency is not compared: that needs one offered rate with which all runs kept up.",
        ),
    ];
    Vec::from_iter(sentences.into_iter().filter_map(|(applies, text)| applies.then_some(text))).join(" ")
}

/// Returns the reasons to distrust the comparison.
pub(super) fn warnings(comparison: &Comparison) -> Vec<String> {
    let mut warnings = Vec::new();
    for series in &comparison.series {
        if let Some(obstacle) = series.obstacle() {
            warnings.push(format!("no ratio for {}: {obstacle}", series.label));
            continue;
        }
        let kinds: [fn(&Saved) -> Option<String>; 3] = [
            |round| round.caveats().first().cloned(),
            |round| summary::warnings(round.run()).into_iter().find(|text| !round.caveats().contains(text)),
            |round| summary::problems(round.run()).into_iter().next(),
        ];
        for kind in kinds {
            let texts = Vec::from_iter(series.rounds.iter().filter_map(kind));
            let share = match series.rounds.len() {
                1 => String::new(),
                rounds => format!(", in {} of {rounds} rounds", texts.len()),
            };
            warnings.extend(texts.first().map(|text| format!("{}{share}: {text}", series.label)));
        }
    }
    let has_flags = |series: &&Series| !series.shown().run().setup.broker_flags.is_empty();
    if comparison.series.iter().any(|series| has_flags(&series)) {
        let without = comparison.series.iter().filter(|series| !has_flags(series));
        warnings
            .extend(without.map(|it| format!("{} has no record of the brokers' flags, so they may differ", it.label)));
    }
    if comparison.may_have_drifted() {
        warnings.push(
            "the rounds did not take turns, so a change of the machine between the results can look like a \
             difference; see `loadgen compare --help`"
                .into(),
        );
    }
    warnings
}

/// Returns the run that stands for each result: at the common rate, if there is one.
pub(super) fn shown_runs(comparison: &Comparison) -> Vec<(String, &RunResult)> {
    let rounds = comparison.series.iter().map(|series| (series.label.clone(), series.shown()));
    rounds
        .map(|(label, round)| (label, comparison.common_rate.and_then(|it| round.at(it)).unwrap_or(round.run())))
        .collect()
}

/// Returns the numbers of the shown runs, without ratios, and the differences between their setups.
pub(super) fn details(comparison: &Comparison) -> Vec<Table> {
    let runs = shown_runs(comparison);
    let mut rows = vec![
        row("result", comparison.series.iter().map(|series| summary::status(series.shown().is_ok()).into())),
        row("limited by", comparison.series.iter().map(|series| series.shown().limit().name().into())),
    ];
    if comparison.series[0].rounds[0].sweep().is_some() {
        rows.push(row(
            "shown step, records/s",
            runs.iter().map(|(_, run)| optional(run.measured.offered_records_per_s)),
        ));
    }
    if runs.iter().any(|(_, run)| run.setup.durability.is_some()) {
        let names = runs.iter().map(|(_, run)| run.setup.durability.map_or("-", Durability::name).into());
        rows.push(row("durability", names));
    }
    let mut add = |label: &str, value: fn(&Measurements) -> Option<f64>| {
        if runs.iter().any(|(_, run)| value(&run.measured) > Some(0.0)) {
            rows.push(row(label, runs.iter().map(|(_, run)| optional(value(&run.measured)))));
        }
    };
    add("delivered records/s", |it| it.delivered.as_ref()?.records_per_s);
    add("delivered MB/s", |it| it.delivered.as_ref()?.mb_per_s);
    let is_consume = runs.iter().any(|(_, run)| run.setup.command == "consume");
    let side = if is_consume { "" } else { "produced " };
    add(&format!("{side}records/s"), |it| it.throughput.records_per_s);
    add(&format!("{side}MB/s"), |it| it.throughput.mb_per_s);
    if comparison.common_rate.is_some() {
        add("produce p50, ms", |it| it.latency.p50_ms);
        add("produce p99, ms", |it| it.latency.p99_ms);
        add("produce p99.9, ms", |it| it.latency.p99_9_ms);
        add("produce max, ms", |it| it.latency.max_ms);
        add("end-to-end p50, ms", |it| it.end_to_end.as_ref()?.p50_ms);
        add("own delay p99, ms", |it| it.scheduling_delay.as_ref()?.p99_ms);
    }
    add("compression ratio", |it| Some(it.compression?.ratio));
    add("longest gap, s", |it| Some(it.longest_gap_s()));
    add("own CPU-s/GB", |it| it.own_cpu.as_ref()?.per_gb);
    let has_rounds = comparison.series.iter().any(|series| series.rounds.len() > 1);
    let header = row(if has_rounds { "one round of each" } else { "" }, runs.iter().map(|(label, _)| label.clone()));
    let mut differences = summary::differences(&runs);
    differences.rows.retain(|row| !comparison.has_sweeps() || row[0] != "producerRate");
    [Table { header, rows }, differences].into_iter().filter(|table| !table.rows.is_empty()).collect()
}

/// Says which round the rest of a report shows.
pub(super) fn shown_round(series: &Series) -> String {
    format!("The details are those of {}.", series.shown_round())
}

/// The answer of a tuning session.
pub(super) struct Advice {
    pub(super) headline: String,
    pub(super) reason: String,
    /// The flags to copy, each with a heading.
    pub(super) flags: Vec<(String, String)>,
}

impl Advice {
    /// `comparison` must be ranked, and have at least two results.
    pub(super) fn new(comparison: &Comparison, session: &Session) -> Advice {
        let all = &comparison.series;
        let is_complete = |metric: &&Metric| {
            metric.is_main
                && metric.samples.iter().zip(all).all(|(it, of)| it.mean().is_some() || of.obstacle().is_some())
        };
        let Some(metric) = comparison.metrics.first().filter(is_complete) else {
            let reason = "Rounds failed, or ended before they found the highest rate. See the warnings.".into();
            return Advice { headline: "The plans cannot be ranked".into(), reason, flags: Vec::new() };
        };
        let goal = match session.max_p99_ms {
            Some(ms) => format!("the highest rate within a p99 of {}", short_ms(ms)),
            None if metric.is_rate => "the highest rate".into(),
            None => format!("the lowest p99 at {} records/s", optional(comparison.common_rate)),
        };
        let best = &all[0].label;
        let tied = (1..all.len()).filter(|&index| metric.judge(index).is_some_and(|it| it != Judgement::Worse));
        let tied = Vec::from_iter(tied.map(|index| format!("\"{}\"", all[index].label)));
        let rounds = count(all[0].rounds.len(), "round");
        let mut reason = format!("In {rounds}, \"{best}\" averaged {}.", cells(metric, 0).mean);
        let second = metric.samples[1].ratio;
        let needed = metric.samples.iter().filter_map(|sample| sample.ratio?.rounds_needed).max();
        if let Some(ratio) = second {
            let side = if ratio.estimate < 1.0 { "lower" } else { "higher" };
            let noise = match metric.judge(1) {
                Some(Judgement::Worse) => "is more than the noise",
                Some(Judgement::TooFewRounds) => "so few rounds cannot confirm",
                _ => "is within the noise",
            };
            let change = percent((ratio.estimate - 1.0).abs());
            reason += &format!(" \"{}\" was {change} {side}, which {noise}.", all[1].label);
        }
        let limit = all[0].shown().limit();
        if ![Resource::OfferedRate, Resource::Unknown].contains(&limit.resource) {
            reason += &format!(" The limit of \"{best}\" was {}.", limit.resource.name());
        }
        // The heat map shows only the shards' own part of that load.
        if limit.resource == Resource::AllCores {
            reason += &format!(" {}", limit.evidence);
        }
        let offered = all[0].shown().run().measured.offered_records_per_s;
        if let Some(rate) = offered.filter(|_| metric.is_rate && !comparison.has_sweeps()) {
            reason += &format!(" Some rounds fell behind {} records/s; lower --rate to compare the p99.", whole(rate));
        } else if limit.resource == Resource::Loadgen {
            reason += " That can hide differences between the plans; give it more idle CPUs with --loadgen-cores.";
        } else if !tied.is_empty() && needed.is_none() {
            reason += " More --rounds or a longer --duration can resolve smaller differences.";
        }
        if let Some(rounds) = needed {
            reason += &if rounds > MAX_ROUNDS {
                format!(" With this noise, {TOO_NOISY}.")
            } else {
                format!(" Measure again with --rounds {rounds}.")
            };
            let flags = flags_to_copy(&format!("\"{best}\" leads so far"), session.plan(best));
            return Advice { headline: format!("There are too few rounds to find {goal}"), reason, flags };
        }
        if tied.len() == all.len() - 1 {
            let flags = flags_to_copy(&format!("No plan is proven better than \"{best}\""), session.plan(best));
            return Advice { headline: format!("The plans are not distinguishable for {goal}"), reason, flags };
        }
        let headline = match second {
            None => format!("Only \"{best}\" passed every round"),
            Some(_) if tied.is_empty() => format!("\"{best}\" has {goal}"),
            Some(_) => format!("\"{best}\" ties with {} for {goal}", tied.join(" and ")),
        };
        // One disturbance can fail a round of the best plan.
        let has_passed_once = |series: &Series| series.rounds.iter().any(|round| round.failure().is_none());
        if let Some(Series { label, .. }) = all.iter().find(|it| it.obstacle().is_some() && has_passed_once(it)) {
            reason += &format!(" \"{label}\" failed only some rounds, and may be better; see why, and measure again.");
            if second.is_none() {
                return Advice { headline, reason, flags: Vec::new() };
            }
        }
        Advice { headline, reason, flags: flags_to_copy("Start the broker with", session.plan(best)) }
    }
}

fn flags_to_copy(heading: &str, plan: &BrokerPlan) -> Vec<(String, String)> {
    let whole =
        plan.whole_machine_flags.clone().map(|it| ("On a machine without loadgen (not measured)".to_owned(), it));
    [(heading.to_owned(), plan.describe_flags().to_owned())].into_iter().chain(whole).collect()
}
