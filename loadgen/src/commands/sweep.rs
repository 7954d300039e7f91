//! `loadgen sweep`: runs a workload at rising rates, and then narrows down the point of saturation.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use units::{decimal_size, optional, whole};

use super::run::{OwnTopics, Runner, load_workload};
use super::{Status, rounds, split_sweep};
use crate::cli::SweepArgs;
use crate::failure::{Cause, Failure};
use crate::limit;
use crate::load::Interrupted;
use crate::load::team::Departure;
use crate::report::{self, html, terminal};
use crate::result::{FORMAT_VERSION, Resource, RunResult, Saved, Setup, Step, SweepResult};
use crate::space::{Verdict, Volume};
use crate::workload::Workload;

const STEP_DURATION: Duration = Duration::from_secs(2);
/// A step lasts at least this many times the delay that its workload asks for, which could otherwise hide a backlog.
const MIN_DELAYS_PER_STEP: u32 = 10;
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
    /// The last rate that got a second attempt, so that a single stall decides nothing.
    repeated: Option<f64>,
}

impl Search {
    /// Takes the outcome of a step, and returns the next rate, if any.
    fn next(&mut self, rate: f64, is_sustained: bool) -> Option<f64> {
        if !is_sustained && self.repeated.replace(rate) != Some(rate) {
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
    Failed(Failure),
    Departed(Departure),
}

pub(crate) fn run(args: &SweepArgs) -> Result<Status> {
    ensure!(args.factor > 1.0 && args.factor <= 100.0, "--factor must be above 1 and at most 100");
    ensure!(
        args.run.start_at.is_none() || args.run.split.is_some(),
        "a sweep with --start-at needs --split, with the number of its processes"
    );
    let reports = &args.run.reports;
    let mut workload = first_step(args)?;
    let rate = workload.producer_rate;
    let mut runner = Runner::connect(&args.run)?;
    runner.fit(&mut workload)?;
    report::print(&terminal::setup(&describe(&runner, &workload)));
    if args.run.rounds > 1 {
        let mut round = || measure(args, &runner, &workload, rate).map(|(sweep, status)| (Saved::Sweep(sweep), status));
        return rounds::repeat(&args.run, &mut round);
    }
    runner.team = split_sweep::open(&runner, args, &workload)?;
    let (sweep, status) = measure(args, &runner, &workload, rate)?;
    report::print(&terminal::sweep(&sweep));
    report::save(&reports.json, || Ok(serde_json::to_string_pretty(&sweep)? + "\n"))?;
    report::save(&reports.html, || html::sweep(&sweep, String::new()))?;
    super::save_histograms(sweep.best().unwrap_or(&sweep.steps[0].run), &shown_step(Some(&sweep)), reports)?;
    Ok(status)
}

/// Says which step the histogram files hold, as the continuation of a sentence.
pub(super) fn shown_step(sweep: Option<&SweepResult>) -> String {
    let Some(sweep) = sweep else { return String::new() };
    let (run, role) = sweep.best().map_or((&sweep.steps[0].run, "lowest"), |run| (run, "highest sustained"));
    format!(", the {role} step of a sweep, at {} records/s", optional(run.measured.offered_records_per_s))
}

/// `rate` is the first rate of all processes together.
fn measure(args: &SweepArgs, runner: &Runner<'_>, workload: &Workload, rate: f64) -> Result<(SweepResult, Status)> {
    let mut search = Search {
        is_precise: args.precise || args.run.rounds > 1,
        factor: args.factor,
        max_rate: args.max_rate.unwrap_or(f64::MAX),
        ..Search::default()
    };
    let mut steps = Vec::new();
    let end = split_sweep::join(runner, args, workload);
    let end = end.and_then(|()| run_steps(args, runner, workload, rate, &mut search, &mut steps));
    let end = match end {
        Ok(end) => end,
        Err(error) if steps.is_empty() => {
            split_sweep::leave(runner, Departure { reason: format!("It reported: {error:#}"), is_failure: true });
            return Err(error);
        }
        Err(error) if error.is::<Interrupted>() => End::Interrupted,
        Err(error) => error
            .downcast()
            .map_or_else(|error| End::Failed(Cause::of(&error).with(format!("{error:#}"))), End::Departed),
    };
    steps.sort_by(|a, b| a.offered().total_cmp(&b.offered()));
    let best = steps.iter().rfind(|step| step.sustained);
    let of_rate = args.run.reports.fail_if.iter().filter(|threshold| threshold.0.quantity.is_rate());
    let missed = of_rate.filter_map(|threshold| Some(threshold.evaluate(&best?.run.measured))).find(|it| it.violated);
    let status = match end {
        End::Failed(_) | End::Departed(Departure { is_failure: true, .. }) => Status::Failed,
        End::Interrupted => Status::Interrupted,
        _ if missed.is_some() => Status::ThresholdViolated,
        _ if search.sustained.is_some() => Status::Passed,
        _ if steps.first().is_some_and(|step| step.run.violated().is_some()) => Status::ThresholdViolated,
        _ => Status::Failed,
    };
    let is_failure = matches!(end, End::Failed(_) | End::Interrupted) || steps.is_empty();
    let interrupted = matches!(end, End::Interrupted | End::Departed(_));
    let cause = match &end {
        End::Failed(failure) => Some(failure.cause),
        End::Departed(Departure { is_failure: true, .. }) => Some(Cause::OtherProcess),
        _ => None,
    };
    let mut conclusion = conclude(end, &steps);
    if let Some(missed) = &missed {
        conclusion += &format!(" The sustained rate meets --fail-if '{}' with {}.", missed.condition, missed.actual);
    }
    split_sweep::leave(runner, Departure { reason: conclusion.clone(), is_failure });
    ensure!(!steps.is_empty(), "the first step exceeds the volume limit; lower --rate or raise --max-bytes");
    let ok = search.sustained.is_some() && status != Status::Failed && missed.is_none();
    let saturated = steps.iter().find(|step| step.is_saturated());
    let failed = steps.iter().find(|step| step.run.measured.has_failed());
    // Just above the limit, a short step may show no saturated resource.
    let explained = steps.iter().find(|step| step.is_saturated() && step.run.limit.resource != Resource::Unknown);
    let decisive = &failed.or(explained).or(saturated).unwrap_or(&steps[steps.len() - 1]).run;
    let unsaturated =
        saturated.is_none().then(|| "the sweep ended before saturation, so its rate is no maximum".to_owned());
    let missing_replicas = steps.iter().find_map(|step| limit::missing_replicas(&step.run.measured));
    let caveats =
        [unsaturated, limit::idle_shards(&decisive.measured), missing_replicas].into_iter().flatten().collect();
    let mut limit = limit::of_sweep(decisive);
    if let (Some(cause), None) = (cause, limit.failure) {
        limit = limit::of_failure(cause, conclusion.clone());
    } else if interrupted && limit.resource == Resource::OfferedRate {
        limit.next = "Run the sweep again, and let it reach its end.".into();
    }
    let sweep = SweepResult { format_version: FORMAT_VERSION, ok, conclusion, interrupted, caveats, limit, steps };
    Ok((sweep, status))
}

/// Returns the workload of the first step, with the volume limit of the whole sweep.
fn first_step(args: &SweepArgs) -> Result<Workload> {
    let mut workload = load_workload(args.run.workload.as_deref().unwrap_or("max-rate"), &args.run)?;
    ensure!(workload.backlog_bytes() == 0, "a sweep cannot use a workload with a consumer backlog");
    if !workload.sweep && args.run.duration.is_none() {
        let delay = workload.producer_settings().linger() + workload.delivery_delay();
        workload.duration.0 = STEP_DURATION.max(delay * MIN_DELAYS_PER_STEP);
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
fn run_steps(
    args: &SweepArgs,
    runner: &Runner<'_>,
    first: &Workload,
    mut rate: f64,
    search: &mut Search,
    steps: &mut Vec<Step>,
) -> Result<End> {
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
        let processes = runner.processes() as f64;
        let bound = |records: u64| {
            format!("a --rate and a --max-rate of up to {}", (records as f64 * processes / seconds).floor())
        };
        match runner.check_volume(&workload, volume, bound) {
            Verdict::Refusal(reason) if steps.is_empty() => bail!(reason),
            Verdict::Refusal(_) => return Ok(End::DiskSpace),
            // The description of the sweep has the warning about its first step.
            Verdict::Warning(text) if !std::mem::replace(&mut has_warned, true) && !steps.is_empty() => {
                report::note(&format!("warning: {text}"));
            }
            _ => {}
        }
        split_sweep::begin_step(runner)?;
        let mut topics = OwnTopics::new(runner);
        let mut run = runner.measure(&workload, &mut topics)?;
        run.setup.overview = describe(runner, first).overview;
        let records = run.measured.throughput.records_with_warmup;
        written += records * workload.message_size as u64;
        kept_records += if runner.keeps_topics() { records } else { 0 };
        if runner.team.is_some() {
            // The part of one process does not belong in the curve.
            ensure!(!run.measured.interrupted, Interrupted);
            if run.measured.has_failed() {
                return Err(failure_of(&run).into());
            }
            run = split_sweep::merge_step(runner, &run, rate)?;
        }
        // A step is short by design, and the sweep has its own caveats.
        run.caveats.clear();
        run.thresholds.clear();
        run.record(args.run.reports.fail_if.iter().filter_map(|it| it.evaluate_step(&run.measured)).collect());
        let measured = &run.measured;
        let reached = measured.headline().records_per_s;
        // A quota allows a short burst, so a step that it has throttled can still reach its rate.
        let sustained = run.ok && !measured.interrupted && measured.keeps_up() && measured.throttled_s == 0.0;
        let offered = whole(rate);
        let p99 = optional(measured.latency.p99_ms);
        report::note(&format!("offered {offered:>10} records/s, reached {:>10}, p99 {p99} ms", optional(reached)));
        let end = match measured.has_failed() {
            true if !measured.interrupted || measured.latency.n > 0 => Some(End::Failed(failure_of(&run))),
            _ => measured.interrupted.then_some(End::Interrupted),
        };
        // A second attempt replaces the first.
        steps.retain(|step| step.offered() != rate);
        steps.push(Step { sustained, run });
        // Dropping the topics reports an error of their deletion, which must not hide the step's own.
        if let Some(end) = end {
            return Ok(end);
        }
        topics.delete()?;
        let Some(next) = search.next(rate, sustained) else { return Ok(End::Searched) };
        rate = next;
        workload.producer_rate = rate / processes;
    }
}

fn failure_of(run: &RunResult) -> Failure {
    run.limit.failure.unwrap_or(Cause::Other).with(run.measured.failures.first.join("; "))
}

fn conclude(end: End, steps: &[Step]) -> String {
    match (end, steps.iter().find(|step| step.is_saturated())) {
        (End::Failed(reason), _) => format!("A step failed: {reason}"),
        (End::Departed(departure), _) => departure.to_string(),
        (End::Interrupted, _) => "The sweep was interrupted.".into(),
        (End::VolumeLimit, None) => "The volume limit ended the sweep before saturation; raise --max-bytes.".into(),
        (End::DiskSpace, None) => "The next step would not fit on the brokers' disks; shorten --duration.".into(),
        (End::Searched, None) => "The sweep reached --max-rate before saturation.".into(),
        (end, Some(Step { run, .. })) => {
            let rate = optional(run.measured.offered_records_per_s);
            let found = match run.violated() {
                Some(threshold) => format!(
                    "The goal was missed at {rate} records/s: {} with {}.",
                    threshold.condition, threshold.actual
                ),
                None => format!("Saturated at {rate} records/s."),
            };
            match end {
                End::VolumeLimit => found + " The volume limit ended the search early; raise --max-bytes.",
                End::DiskSpace => found + " The brokers' disk space ended the search early; shorten --duration.",
                _ => found,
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
        assert_eq!(rates(650.0, 1e9), [100.0, 200.0, 400.0, 800.0, 800.0, 600.0, 700.0, 700.0]);
        assert_eq!(rates(650.0, 300.0), [100.0, 200.0, 300.0]);
        assert_eq!(rates(10.0, 1e9), [100.0, 100.0, 50.0, 50.0, 25.0, 25.0]);
    }

    #[test]
    fn one_stall_in_any_step_does_not_change_the_result() {
        for stalled in 1..=12 {
            let mut search = Search { factor: 2.0, max_rate: 1e9, is_precise: true, ..Search::default() };
            let mut steps = 0;
            let rates = std::iter::successors(Some(200.0), |&rate| {
                steps += 1;
                search.next(rate, rate <= 650.0 && steps != stalled)
            });
            assert_eq!((rates.last(), search.sustained), (Some(675.0), Some(650.0)), "{stalled}");
        }
    }
}
