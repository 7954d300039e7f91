//! `loadgen sweep`: runs a workload at rising rates, and then narrows down the point of saturation.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use units::{decimal_size, optional, whole};

use super::run::{OwnTopics, Runner, load_workload};
use super::{Status, rounds};
use crate::cli::SweepArgs;
use crate::limit;
use crate::load::Interrupted;
use crate::report::{self, html, terminal};
use crate::result::{FORMAT_VERSION, Resource, Saved, Setup, Step, SweepResult};
use crate::space::{Verdict, Volume};
use crate::workload::Workload;

const STEP_DURATION: Duration = Duration::from_secs(2);
const STEP_WARMUP: Duration = Duration::from_millis(500);
/// The first rate of a workload that has none, in records per second.
const DEFAULT_FIRST_RATE: f64 = 10_000.0;
/// The number of steps between the highest sustained rate and the lowest rate that was not sustained.
const BISECTIONS: usize = 2;
const PRECISE_BISECTIONS: usize = 4;

/// Chooses the rate of each step.
#[derive(Default)]
struct Search {
    factor: f64,
    max_rate: f64,
    sustained: Option<f64>,
    saturated: Option<f64>,
    bisections: usize,
    is_precise: bool,
    /// The last rate that got a second attempt, so that a single stall does not end the rise.
    repeated: Option<f64>,
}

impl Search {
    /// Takes the outcome of a step, and returns the next rate, if any.
    fn next(&mut self, rate: f64, is_sustained: bool) -> Option<f64> {
        if self.is_precise && !is_sustained && self.saturated.is_none() && self.repeated.replace(rate) != Some(rate) {
            return Some(rate);
        }
        *(if is_sustained { &mut self.sustained } else { &mut self.saturated }) = Some(rate);
        let Some(saturated) = self.saturated else {
            return (rate < self.max_rate).then(|| (rate * self.factor).ceil().min(self.max_rate));
        };
        self.bisections += 1;
        let max_bisections = if self.is_precise { PRECISE_BISECTIONS } else { BISECTIONS };
        let middle = saturated.midpoint(self.sustained.unwrap_or(0.0)).ceil();
        (self.bisections <= max_bisections && middle < saturated).then_some(middle)
    }
}

/// Why a sweep ended.
enum End {
    Searched,
    VolumeLimit,
    DiskSpace,
    Interrupted,
    Failed(String),
}

pub(crate) fn run(args: &SweepArgs) -> Result<Status> {
    ensure!(args.factor > 1.0 && args.factor <= 100.0, "--factor must be above 1 and at most 100");
    ensure!(args.run.start_at.is_none(), "a sweep cannot use --start-at, because its steps differ between processes");
    let reports = &args.run.reports;
    let mut workload = first_step(args)?;
    let runner = Runner::connect(&args.run)?;
    runner.fit(&mut workload)?;
    report::print(&terminal::setup(&describe(&runner, &workload)));
    if args.run.rounds > 1 {
        let mut round = || measure(args, &runner, &workload).map(|(sweep, status)| (Saved::Sweep(sweep), status));
        return rounds::repeat(&args.run, &mut round);
    }
    let (sweep, status) = measure(args, &runner, &workload)?;
    report::print(&terminal::sweep(&sweep));
    report::save(&reports.json, || Ok(serde_json::to_string_pretty(&sweep)? + "\n"))?;
    report::save(&reports.html, || html::sweep(&sweep, String::new()))?;
    super::save_histograms(sweep.best().unwrap_or(&sweep.steps[0].run), reports)?;
    Ok(status)
}

fn measure(args: &SweepArgs, runner: &Runner<'_>, workload: &Workload) -> Result<(SweepResult, Status)> {
    let mut search = Search {
        is_precise: args.precise || args.run.rounds > 1,
        factor: args.factor,
        max_rate: args.max_rate.unwrap_or(f64::MAX),
        ..Search::default()
    };
    let mut steps = Vec::new();
    let end = match run_steps(runner, workload, &mut search, &mut steps) {
        Ok(end) => end,
        Err(error) if steps.is_empty() => return Err(error),
        Err(error) if error.is::<Interrupted>() => End::Interrupted,
        Err(error) => End::Failed(format!("{error:#}")),
    };
    ensure!(!steps.is_empty(), "the first step exceeds the volume limit; lower --rate or raise --max-bytes");
    steps.sort_by_key(|step| step.run.measured.offered_records_per_s.map(|rate| rate as u64));
    let status = match end {
        End::Failed(_) => Status::Failed,
        End::Interrupted => Status::Interrupted,
        _ if search.sustained.is_some() => Status::Passed,
        _ if steps[0].run.thresholds.iter().any(|threshold| threshold.violated) => Status::ThresholdViolated,
        _ => Status::Failed,
    };
    let ok = search.sustained.is_some() && status != Status::Failed;
    let saturated = steps.iter().find(|step| step.is_saturated());
    let failed = steps.iter().find(|step| step.run.measured.has_failed());
    let decisive = &failed.or(saturated).unwrap_or(&steps[steps.len() - 1]).run;
    let unsaturated =
        saturated.is_none().then(|| "the sweep ended before saturation, so its rate is no maximum".to_owned());
    let caveats = unsaturated.into_iter().chain(limit::idle_shards(&decisive.measured)).collect();
    let mut limit = decisive.limit.clone();
    if limit.resource == Resource::OfferedRate {
        limit.next = "Let the sweep go on to higher rates; see --max-rate, --max-bytes and --fail-if.".into();
    }
    let conclusion = conclude(end, &steps);
    let sweep = SweepResult { format_version: FORMAT_VERSION, ok, conclusion, caveats, limit, steps };
    Ok((sweep, status))
}

/// Returns the workload of the first step, with the volume limit of the whole sweep.
fn first_step(args: &SweepArgs) -> Result<Workload> {
    let mut workload = load_workload(args.run.workload.as_deref().unwrap_or("max-rate"), &args.run)?;
    ensure!(workload.backlog_bytes() == 0, "a sweep cannot use a workload with a consumer backlog");
    if !workload.sweep && args.run.duration.is_none() {
        workload.duration.0 = STEP_DURATION;
        workload.warmup.0 = args.run.warmup.map_or(STEP_WARMUP, Duration::from_secs_f64);
    }
    if workload.producer_rate == 0.0 {
        workload.producer_rate = DEFAULT_FIRST_RATE;
    }
    let first = workload.producer_rate;
    ensure!(args.max_rate.is_none_or(|max| max >= first), "--max-rate is below the first rate, {first}; lower --rate");
    Ok(workload)
}

fn describe(runner: &Runner<'_>, first: &Workload) -> Setup {
    let mut setup = Setup { command: "sweep".into(), ..runner.describe(first) };
    let limit = match first.max_bytes {
        0 => "unlimited".into(),
        max if runner.sizes_volume(first) => {
            format!("up to {} per step ({}% of the free disk)", decimal_size(max), runner.disk_percent())
        }
        max => format!("up to {} in all", decimal_size(max)),
    };
    for (label, text) in &mut setup.overview {
        match label.as_str() {
            "load" => text.insert_str(0, "rising from "),
            "volume" => *text = format!("{limit}; steps of {}", humantime::format_duration(first.duration.0)),
            _ => {}
        }
    }
    setup
}

/// Each step has new topics, so that it inherits no backlog.
fn run_steps(runner: &Runner<'_>, first: &Workload, search: &mut Search, steps: &mut Vec<Step>) -> Result<End> {
    let (mut workload, mut written) = (first.clone(), 0);
    let mut kept_records = 0;
    let mut has_warned = false;
    loop {
        if runner.sizes_volume(first) {
            // The topics of earlier steps are deleted, but their space may not be free yet.
            workload.max_bytes = runner.current_max_volume(first)?.max(1);
            written = 0;
        }
        if workload.max_bytes > 0 && workload.scheduled_bytes() > Some(workload.max_bytes.saturating_sub(written)) {
            return Ok(End::VolumeLimit);
        }
        let seconds = (workload.warmup.0 + workload.duration.0).as_secs_f64();
        let volume = Volume::Exactly(((workload.producer_rate * seconds) as u64).saturating_add(kept_records));
        let bound = |records: u64| format!("a --rate and a --max-rate of up to {}", (records as f64 / seconds).floor());
        match runner.check_volume(&workload, volume, bound) {
            Verdict::Refusal(reason) if steps.is_empty() => bail!(reason),
            Verdict::Refusal(_) => return Ok(End::DiskSpace),
            // The description of the sweep has the warning about its first step.
            Verdict::Warning(text) if !std::mem::replace(&mut has_warned, true) && !steps.is_empty() => {
                report::note(&terminal::warning(&text));
            }
            _ => {}
        }
        let mut topics = OwnTopics::new(runner);
        let mut run = runner.measure(&workload, &mut topics)?;
        run.setup.overview = describe(runner, first).overview;
        // A step is short by design, and the sweep has its own caveats.
        run.caveats.clear();
        let (rate, measured) = (workload.producer_rate, &run.measured);
        written += measured.throughput.records_with_warmup * workload.message_size as u64;
        kept_records += if runner.keeps_topics() { measured.throughput.records_with_warmup } else { 0 };
        let reached = measured.throughput.records_per_s;
        let sustained = run.ok && !measured.interrupted && measured.keeps_up();
        let offered = whole(rate);
        let p99 = optional(measured.latency.p99_ms);
        report::note(&format!("offered {offered:>10} records/s, reached {:>10}, p99 {p99} ms", optional(reached)));
        let end = match measured.has_failed() {
            true if !measured.interrupted || measured.latency.n > 0 => {
                Some(End::Failed(measured.failures.first.join("; ")))
            }
            _ => measured.interrupted.then_some(End::Interrupted),
        };
        // A second attempt replaces the first.
        steps.retain(|step| step.run.measured.offered_records_per_s != Some(rate));
        steps.push(Step { sustained, run });
        // Dropping the topics reports an error of their deletion, which must not hide the step's own.
        if let Some(end) = end {
            return Ok(end);
        }
        topics.delete()?;
        let Some(next) = search.next(rate, sustained) else { return Ok(End::Searched) };
        workload.producer_rate = next;
    }
}

fn conclude(end: End, steps: &[Step]) -> String {
    match (end, steps.iter().find(|step| step.is_saturated())) {
        (End::Failed(reason), _) => format!("A step failed: {reason}"),
        (End::Interrupted, _) => "The sweep was interrupted.".into(),
        (End::VolumeLimit, None) => "The volume limit ended the sweep before saturation; raise --max-bytes.".into(),
        (End::DiskSpace, None) => "The next step would not fit on the brokers' disks; shorten --duration.".into(),
        (End::Searched, None) => "The sweep reached --max-rate before saturation.".into(),
        (_, Some(Step { run, .. })) => {
            let rate = optional(run.measured.offered_records_per_s);
            match run.thresholds.iter().find(|threshold| threshold.violated) {
                Some(threshold) => format!("{} ({}) at {rate} records/s.", threshold.condition, threshold.actual),
                None => format!("Saturated at {rate} records/s."),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_rises_and_then_approaches_the_capacity() {
        let rates = |capacity, max_rate| {
            let mut search = Search { factor: 2.0, max_rate, ..Search::default() };
            std::iter::successors(Some(100.0), |&rate| search.next(rate, rate <= capacity)).collect::<Vec<_>>()
        };
        assert_eq!(rates(650.0, 1e9), [100.0, 200.0, 400.0, 800.0, 600.0, 700.0]);
        assert_eq!(rates(650.0, 300.0), [100.0, 200.0, 300.0]);
        assert_eq!(rates(10.0, 1e9), [100.0, 50.0, 25.0]);
    }

    #[test]
    fn a_precise_search_survives_one_stall() {
        let mut search = Search { factor: 2.0, max_rate: 1e9, is_precise: true, ..Search::default() };
        let mut steps = 0;
        let rates = std::iter::successors(Some(200.0), |&rate| {
            steps += 1;
            search.next(rate, rate <= 650.0 && steps != 1)
        });
        assert_eq!(Vec::from_iter(rates), [200.0, 200.0, 400.0, 800.0, 800.0, 600.0, 700.0, 650.0, 675.0]);
    }
}
