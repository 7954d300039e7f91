//! `--rounds`: repeats a run or a sweep, and reports how much the rounds vary.

use anyhow::Result;
use serde_json::json;
use units::{count, optional};

use super::Status;
use crate::cli::RunArgs;
use crate::comparison::Comparison;
use crate::comparison::series::Series;
use crate::report::{self, html, terminal};
use crate::result::{FORMAT_VERSION, Saved};

/// Calls `measure` for each round, until one fails or is interrupted. The status is that of the worst round.
pub(super) fn repeat(args: &RunArgs, measure: &mut dyn FnMut() -> Result<(Saved, Status)>) -> Result<Status> {
    let mut rounds = Vec::new();
    let outcome = collect(args.rounds, measure, &mut rounds);
    if rounds.is_empty() {
        return outcome;
    }
    let ok = matches!(outcome, Ok(Status::Passed | Status::Interrupted));
    let saved = report::save(&args.reports.json, || {
        let file = json!({"format_version": FORMAT_VERSION, "ok": ok, "rounds": rounds});
        Ok(serde_json::to_string_pretty(&file)? + "\n")
    });
    let comparison = Comparison::new(vec![Series { label: count(rounds.len(), "round"), rounds }])?;
    let shown = comparison.series[0].shown();
    let text = shown.sweep().map_or_else(|| terminal::run(shown.run()), terminal::sweep);
    report::print(&format!("\n{}\n\n{}", text.trim_start(), terminal::comparison::rounds(&comparison)));
    let page = report::save(&args.reports.html, || {
        let lead = html::comparison::rounds(&comparison)?;
        match shown {
            Saved::Run(run) => html::run(run, lead),
            Saved::Sweep(sweep) => html::sweep(sweep, lead),
        }
    });
    let which = format!("{}, {}", super::sweep::shown_step(shown.sweep()), comparison.series[0].shown_round());
    saved.and(page).and(super::save_histograms(shown.run(), &which, &args.reports)).and(outcome)
}

fn collect(
    count: u32,
    measure: &mut dyn FnMut() -> Result<(Saved, Status)>,
    rounds: &mut Vec<Saved>,
) -> Result<Status> {
    let mut worst = Status::Passed;
    for number in 1..=count {
        let (round, status) = measure()?;
        let measured = &round.run().measured;
        let is_partial = status == Status::Interrupted || measured.interrupted;
        let has_failed = status == Status::Failed && round.failure().is_some();
        if worst == Status::Passed || status == Status::Failed {
            worst = status;
        }
        // A part of a round would distort the spread.
        if !is_partial || has_failed || rounds.is_empty() {
            let [rate, p99] = [round.rate(), measured.latency.p99_ms].map(optional);
            report::note(&format!("round {number} of {count}: {rate} records/s, p99 {p99} ms"));
            rounds.push(round);
        }
        if is_partial || has_failed {
            break;
        }
    }
    Ok(worst)
}
