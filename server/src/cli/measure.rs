//! `corelog tune --measure`: runs a broker with each candidate plan, drives it with loadgen, and compares the results.
//!
//! The plans take turns in several rounds, so that a disturbance affects all of them. One plan is better than another
//! only if its worst round beats the other's best.
//!
//! Invariant: the brokers get only the flags that this module writes, and no variable. They keep their data in a new
//! directory and listen on a free loopback port. The directory and all child processes are gone when the command ends.
#![expect(clippy::disallowed_methods, reason = "a command-line tool blocks")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use clap::Args;
use serde::Deserialize;

use super::interrupt::{Interrupt, POLL_INTERVAL};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{self, count, duration, note, number, print, table};
use crate::admin::clock::{now, sleep};
use crate::admin::values;
use crate::config::Settings;
use crate::cores::{CoreList, Cpus};
use crate::host::Host;
use crate::host::candidates::{Candidate, Candidates, candidates};

const WARMUP: Duration = Duration::from_secs(2);
/// The time to start and stop a broker, for the estimate.
const OVERHEAD: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// A smaller difference between the medians of two plans counts as noise, however close their rounds are.
const MIN_DIFFERENCE: f64 = 0.03;

/// The flags that only `--measure` uses.
#[derive(Debug, Args)]
pub(super) struct MeasureArgs {
    /// With --measure: an existing directory on the disk to measure, in which a temporary directory is created. A run
    /// writes up to a quarter of its free space [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "measure")]
    scratch: Option<PathBuf>,
    /// With --measure: the page that compares the plans
    #[arg(long, value_name = "FILE", default_value = "corelog-tune.html", requires = "measure")]
    html: PathBuf,
    /// With --measure: how often each plan runs
    #[arg(long, value_name = "N", default_value_t = 3, requires = "measure")]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=100))]
    rounds: u32,
    /// With --measure: the measured time of each run
    #[arg(long, value_name = "DURATION", default_value = "6s", requires = "measure", value_parser = values::duration)]
    duration: Duration,
}

/// The fields of loadgen's `--json` result that the comparison uses.
#[derive(Deserialize)]
struct Run {
    mb_per_s: f64,
    limit: Limit,
    caveats: Vec<String>,
    #[serde(skip)]
    file: PathBuf,
}

#[derive(Deserialize)]
struct Limit {
    resource: String,
    next: String,
}

/// The runs of one plan, slowest first.
struct Measured<'c> {
    candidate: &'c Candidate,
    runs: Vec<Run>,
}

impl Measured<'_> {
    fn median(&self) -> &Run {
        &self.runs[(self.runs.len() - 1) / 2]
    }

    fn max_mb_per_s(&self) -> f64 {
        self.runs[self.runs.len() - 1].mb_per_s
    }

    fn beats(&self, other: &Measured<'_>) -> bool {
        self.runs[0].mb_per_s > other.max_mb_per_s()
            && self.median().mb_per_s > other.median().mb_per_s * (1.0 + MIN_DIFFERENCE)
    }
}

/// A new directory, which is deleted when this is dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn create(parent: &Path, settings: &Settings) -> Result<Scratch, String> {
        let failed = |error| {
            format!("Cannot create a directory in {}: {error}; choose another with --scratch", parent.display())
        };
        let parent = parent.canonicalize().map_err(failed)?;
        let is_configured =
            |dir: &Path| settings.data_dirs.iter().any(|data| data.canonicalize().is_ok_and(|data| data == dir));
        if let Some(dir) =
            parent.ancestors().find(|dir| is_configured(dir) || dir.join(engine::node::LOCK_FILE).exists())
        {
            return Err(format!(
                "{} is a broker's directory, which --measure does not touch; choose another on its disk with --scratch",
                dir.display()
            ));
        }
        let path = parent.join(format!("corelog-tune-{}", std::process::id()));
        fs::create_dir(&path).map_err(failed)?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            note(&format!("corelog: cannot delete {}: {error}", self.0.display()));
        }
    }
}

/// A child process, which is killed when this is dropped.
struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Returns the end of the process's output, for an error message.
    fn last_lines(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        lines[lines.len().saturating_sub(8)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

struct Bench {
    interrupt: Interrupt,
    corelog: PathBuf,
    loadgen: PathBuf,
    scratch: Scratch,
    /// The arguments of `loadgen run` that are the same for all plans.
    workload: Vec<String>,
}

/// Returns the loadgen beside this program, or else the one on the `PATH`.
fn find_loadgen(corelog: &Path) -> Result<PathBuf, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = corelog.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&path));
    dirs.map(|dir| dir.join("loadgen")).find(|file| file.is_file()).ok_or_else(|| {
        "--measure needs loadgen beside corelog or on the PATH. In a source tree, build it with `cargo build --release -p \
         corelog-loadgen`"
            .to_owned()
    })
}

/// Sizes the workload for the plan with the most shards, so that all plans get the same one.
fn workload(candidates: &Candidates, measured: Duration) -> Vec<String> {
    let shards = candidates.plans.iter().map(|it| it.measured.serving.len()).max().unwrap_or(1);
    let words = format!(
        "run throughput --quiet --cores {} --warmup {} --duration {} --set consumerGroups=false --set \
         partitionsPerTopic={} --set producersPerTopic={} --set consumerPerSubscription={}",
        CoreList(&candidates.load_cpus),
        WARMUP.as_secs_f64(),
        measured.as_secs_f64(),
        (4 * shards).max(12),
        (2 * shards).max(4),
        shards.max(3),
    );
    words.split(' ').map(str::to_owned).collect()
}

impl Bench {
    fn spawn(&self, command: &mut Command, log_name: &str) -> Result<Process, Failure> {
        let log = self.scratch.0.join(log_name);
        self.interrupt.bind_child(command);
        let child = File::create(&log)
            .and_then(|file| command.env_clear().stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn());
        let child = child.map_err(|error| format!("Cannot run {}: {error}", command.get_program().display()))?;
        Ok(Process { child, log })
    }

    fn pause(&self) -> Result<(), Failure> {
        sleep(POLL_INTERVAL);
        if self.interrupt.is_requested() {
            Err(Failure::interrupted("Interrupted. The temporary directory is deleted"))
        } else {
            Ok(())
        }
    }

    fn run_loadgen(&self, command: &mut Command) -> Result<(), Failure> {
        let mut loadgen = self.spawn(command, "loadgen.log")?;
        loop {
            match loadgen.child.try_wait() {
                Ok(None) => self.pause()?,
                Ok(Some(status)) if status.success() => return Ok(()),
                _ => return Err(format!("loadgen failed:\n{}", loadgen.last_lines()).into()),
            }
        }
    }

    /// Starts a broker in `dir`, and returns it with its address.
    fn start_broker(&self, candidate: &Candidate, dir: &Path) -> Result<(Process, String), Failure> {
        #[derive(Deserialize)]
        struct Ready {
            bootstrap_servers: String,
        }
        let ready_file = dir.join("ready.json");
        let mut command = Command::new(&self.corelog);
        command.args(candidate.measured.flags().split(' ')).args(["--listen", "127.0.0.1:0", "--http", "off"]);
        command.arg("--data-dir").arg(dir.join("data")).arg("--ready-file").arg(&ready_file);
        let mut broker = self.spawn(&mut command, "broker.log")?;
        let deadline = now() + START_TIMEOUT;
        while now() < deadline && broker.child.try_wait().is_ok_and(|status| status.is_none()) {
            if let Some(ready) = fs::read(&ready_file).ok().and_then(|json| serde_json::from_slice::<Ready>(&json).ok())
            {
                return Ok((broker, ready.bootstrap_servers));
            }
            self.pause()?;
        }
        Err(format!("The broker did not start with {}:\n{}", candidate.measured.flags(), broker.last_lines()).into())
    }

    fn measure(&self, candidate: &Candidate, round: u32) -> Result<Run, Failure> {
        let failed = |error: std::io::Error| format!("Cannot use {}: {error}", self.scratch.0.display());
        let results = self.scratch.0.join(format!("round-{round}"));
        fs::create_dir_all(&results).map_err(failed)?;
        // The name of the file labels the plan on the page.
        let file = results.join(format!("{}.json", candidate.rule));
        let dir = Scratch(self.scratch.0.join("broker"));
        fs::create_dir(&dir.0).map_err(failed)?;
        let (_broker, address) = self.start_broker(candidate, &dir.0)?;
        self.run_loadgen(Command::new(&self.loadgen).args(&self.workload).args(["-b", &address, "--json"]).arg(&file))?;
        let run = serde_json::from_slice(&fs::read(&file).map_err(failed)?);
        Ok(Run {
            file,
            ..run.map_err(|error| {
                format!("The result of loadgen is not understood: {error}. Use this release's loadgen")
            })?
        })
    }
}

pub(super) fn run(args: &MeasureArgs, host: &Host, settings: &Settings) -> Outcome {
    let interrupt = Interrupt::catch();
    let candidates = candidates(host)?;
    let corelog = std::env::current_exe().map_err(|error| format!("Cannot find this program's file: {error}"))?;
    if !std::path::absolute(&args.html).is_ok_and(|path| !path.is_dir() && path.parent().is_some_and(Path::is_dir)) {
        return Err(Failure::usage(format!("--html {} is not a file in an existing directory", args.html.display())));
    }
    let bench = Bench {
        interrupt,
        loadgen: find_loadgen(&corelog)?,
        corelog,
        scratch: Scratch::create(args.scratch.as_deref().unwrap_or(Path::new(".")), settings)?,
        workload: workload(&candidates, args.duration),
    };
    let runs = candidates.plans.len() as u32 * args.rounds;
    note(&format!(
        "Measuring {} in {} rounds, which takes about {}.\nloadgen runs on {}, and the data goes to {}.",
        count(candidates.plans.len(), "plan"),
        args.rounds,
        duration((WARMUP + args.duration + OVERHEAD).saturating_mul(runs)),
        Cpus(&candidates.load_cpus),
        bench.scratch.0.display()
    ));
    note("The brokers use default settings; flags such as --memory and --journal do not apply to them.");
    if host.runs_broker() {
        note("Warning: a broker is running on this machine. It and this measurement will slow each other.");
    }
    let mut all = Vec::from_iter(candidates.plans.iter().map(|candidate| Measured { candidate, runs: Vec::new() }));
    let progress = output::progress("Measuring", runs.into(), "{pos} of {len} runs");
    for round in 1..=args.rounds {
        for it in &mut all {
            let run = bench.measure(it.candidate, round)?;
            progress.suspend(|| {
                note(&format!("  round {round}, {}: {} MB/s", it.candidate.rule, number(run.mb_per_s as u64)))
            });
            progress.inc(1);
            it.runs.push(run);
            it.runs.sort_by(|a, b| a.mb_per_s.total_cmp(&b.mb_per_s));
        }
    }
    progress.finish_and_clear();
    print(&format!("\n{}", report(&mut all)));
    let files = all.iter().map(|it| &it.median().file);
    bench.run_loadgen(Command::new(&bench.loadgen).arg("compare").args(files).arg("--html").arg(&args.html))?;
    print(&format!("\nThe page {} compares the median runs.", args.html.display()));
    SUCCESS
}

/// Sorts the plans, best first, and describes the outcome.
fn report(all: &mut [Measured<'_>]) -> String {
    all.sort_by(|a, b| b.median().mb_per_s.total_cmp(&a.median().mb_per_s));
    let rate = |mb_per_s: f64| number(mb_per_s as u64);
    let row = |it: &Measured<'_>| {
        [
            it.candidate.rule.to_string(),
            rate(it.median().mb_per_s),
            format!("{} to {}", rate(it.runs[0].mb_per_s), rate(it.max_mb_per_s())),
            it.median().limit.resource.replace('_', " "),
            it.candidate.measured.flags(),
        ]
    };
    let mut lines = vec![table(["PLAN", "MB/S", "RANGE", "LIMIT", "FLAGS"], all.iter().map(row)), String::new()];
    let best = &all[0];
    let tied = Vec::from_iter(
        all[1..].iter().filter(|other| !best.beats(other)).map(|it| format!("\"{}\"", it.candidate.rule)),
    );
    lines.push(match &all[1..] {
        [second, ..] if tied.is_empty() => {
            let gain = (best.median().mb_per_s / second.median().mb_per_s - 1.0) * 100.0;
            format!("\"{}\" was the fastest plan in every round, by {gain:.0}%.", best.candidate.rule)
        }
        others if tied.len() == others.len() => {
            "The differences are within the noise, so the default cores are as good.".to_owned()
        }
        _ => format!(
            "\"{}\" was the fastest plan, but its lead over {} is within the noise.",
            best.candidate.rule,
            tied.join(" and ")
        ),
    });
    let Run { limit, caveats, .. } = best.median();
    if !limit.resource.contains("core") {
        lines.push(format!("The broker's cores were not the limit of the best plan. {}", limit.next));
    }
    lines.extend(caveats.iter().map(|caveat| format!("Warning: {caveat}.")));
    if tied.len() == all.len() - 1 {
        lines.push("\nBest flags: none. Leave out --cores and --metadata-cores.".to_owned());
    } else {
        lines.push(format!("\nBest flags, as measured:\n  {}", best.candidate.measured.flags()));
        lines.push(format!("The same rule for the whole machine, not measured:\n  {}", best.candidate.whole.flags()));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::CorePlan;
    use crate::host::candidates::Rule;

    fn outcome(rates: [[f64; 3]; 3]) -> String {
        let plan = |shards| CorePlan { serving: (1..=shards).collect(), network_cores: 0, metadata: 0 };
        let candidates = [(Rule::All, 4), (Rule::WithoutSiblings, 2), (Rule::HalfOfCores, 1)]
            .map(|(rule, shards)| Candidate { rule, measured: plan(shards), whole: plan(shards + 1) });
        let run = |mb_per_s| {
            let limit = Limit { resource: "all_cores".into(), next: String::new() };
            Run { mb_per_s, limit, caveats: Vec::new(), file: PathBuf::new() }
        };
        let all =
            candidates.iter().zip(rates).map(|(candidate, rates)| Measured { candidate, runs: rates.map(run).into() });
        report(&mut Vec::from_iter(all))
    }

    #[test]
    fn a_plan_wins_only_if_its_worst_round_beats_the_best_of_the_others() {
        let slow = [50.0, 51.0, 52.0];
        let clear = outcome([[90.0, 100.0, 105.0], [110.0, 120.0, 121.0], slow]);
        assert!(clear.contains("\"no SMT siblings\" was the fastest plan in every round, by 20%"), "{clear}");
        assert!(clear.contains("as measured:\n  --cores 1-2 --metadata-cores 0\n"), "{clear}");
        let close = outcome([[90.0, 100.0, 111.0], [110.0, 120.0, 121.0], slow]);
        assert!(close.contains("its lead over \"all CPUs\" is within the noise"), "{close}");
        let tied = outcome([[52.1, 52.2, 52.3], slow, slow]);
        assert!(tied.contains("The differences are within the noise") && tied.contains("Best flags: none"), "{tied}");
    }
}
