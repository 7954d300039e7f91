//! `corelog tune --measure`: runs a broker with each of the [`plans`], and drives it with loadgen.
//!
//! The plans take turns in several rounds, so that a disturbance affects all of them. Each round begins with another
//! plan. All runs have the same workload and the same CPUs for loadgen. `loadgen rank` then draws the conclusion.
//!
//! Invariant: the brokers get no variable. They keep their data in new directories and listen on a free loopback port.
//! The directories and all child processes are gone when the command ends.
#![expect(clippy::disallowed_methods, reason = "a command-line tool blocks")]

mod plans;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};

use self::plans::{Flags, Plan, Plans};
use super::interrupt::{Interrupt, POLL_INTERVAL};
use super::outcome::{Failure, Outcome};
use super::output::{self, count, duration, note, number};
use crate::admin::clock::{now, sleep};
use crate::admin::values;
use crate::config::Settings;
use crate::cores::{CoreList, Cpus, parse_cores};
use crate::host::{Host, cpus};

const RUN_DURATION: Duration = Duration::from_secs(6);
const STEP_DURATION: Duration = Duration::from_secs(2);
/// The usual number of steps of a sweep, for the estimate.
const SWEEP_STEPS: u32 = 12;
/// The time to start and stop a broker, for the estimate.
const OVERHEAD: Duration = Duration::from_secs(3);
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The beginnings of the flags of loadgen that this command sets itself.
const RESERVED_FLAGS: [&str; 8] =
    ["-b", "--bootstrap", "--context", "--cores", "--duration", "--html", "--json", "--rounds"];

/// The flags that only `--measure` uses.
#[derive(Debug, Args)]
pub(super) struct MeasureArgs {
    /// With --measure: broker flags to try, such as '--cores 1-3' or 'polling: --cores 1-3 --spin-us 50'. Repeat it for
    /// each plan; a single plan is compared with the defaults [default: pinnings that suit this machine]
    #[arg(long, value_name = "[NAME:] FLAGS", allow_hyphen_values = true, requires = "measure")]
    plan: Vec<String>,
    /// With --measure: a workload from loadgen list, or a workload file. The goal replaces its rate
    #[arg(long, value_name = "NAME|FILE", default_value = "throughput", requires = "measure")]
    workload: String,
    /// With --measure: the goal is the highest rate whose p99 produce latency is within this time, such as 10ms
    /// [default: the highest rate at any latency]
    #[arg(long, value_name = "DURATION", requires = "measure", value_parser = values::duration)]
    max_p99: Option<Duration>,
    /// With --plan: the CPUs of loadgen in all runs [default: CPUs that no plan names]
    #[arg(long, value_name = "LIST", requires = "plan")]
    loadgen_cores: Option<String>,
    /// With --measure: an existing directory on the disk to measure, in which a temporary directory is created. A run
    /// writes up to a quarter of its free space [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "measure")]
    scratch: Option<PathBuf>,
    /// With --measure: the page that compares the plans
    #[arg(long, value_name = "FILE", default_value = "corelog-tune.html", requires = "measure")]
    html: PathBuf,
    /// With --measure: how often each plan runs. More rounds resolve smaller differences
    #[arg(long, value_name = "N", default_value_t = 6, requires = "measure")]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=100))]
    rounds: u32,
    /// With --measure: the measured time of each run [default: 6s; with --max-p99, 2s for each rate]
    #[arg(long, value_name = "DURATION", requires = "measure", value_parser = values::duration)]
    duration: Option<Duration>,
    /// With --measure, after --: flags for loadgen, such as --set messageSize=200. With --rate, the goal is the lowest
    /// p99 at that rate, or --max-p99 starts there
    #[arg(last = true, value_name = "LOADGEN_FLAGS", requires = "measure")]
    loadgen_flags: Vec<String>,
}

impl MeasureArgs {
    fn measured_time(&self) -> Duration {
        self.duration.unwrap_or(if self.max_p99.is_some() { STEP_DURATION } else { RUN_DURATION })
    }

    /// Estimates the time of one plan in one round.
    fn run_time(&self) -> Duration {
        let steps = if self.max_p99.is_some() { SWEEP_STEPS } else { 1 };
        // The warm-up adds a quarter.
        (self.measured_time() / 4).saturating_mul(5 * steps).saturating_add(OVERHEAD)
    }

    /// Returns the arguments of loadgen. All plans get the workload that fits the largest one.
    fn loadgen_words(&self, plans: &Plans) -> Vec<String> {
        let goal = match self.max_p99 {
            Some(p99) => format!(
                "sweep --precise --fail-if p99>{}",
                humantime::format_duration(p99).to_string().replace(' ', "")
            ),
            None => "run --set sweep=false --set producerRate=0".to_owned(),
        };
        let words = format!(
            "{goal} --quiet --fit-volume --fit-shards {} --cores {} --duration {}",
            plans.all.iter().map(|plan| plan.cores.serving.len()).max().unwrap_or(1),
            CoreList(&plans.load_cpus),
            self.measured_time().as_secs_f64(),
        );
        words.split(' ').map(str::to_owned).chain([self.workload.clone()]).chain(self.loadgen_flags.clone()).collect()
    }

    fn check(&self) -> Result<(), String> {
        check_writable(&self.html)
            .map_err(|error| format!("Cannot write {}: {error}; choose another --html", self.html.display()))?;
        match self.loadgen_flags.iter().find(|word| RESERVED_FLAGS.iter().any(|flag| word.starts_with(flag))) {
            Some(word) => {
                Err(format!("--measure sets {word} of loadgen itself; see corelog tune --help for its own flags"))
            }
            None => Ok(()),
        }
    }
}

/// Finds out whether `file` can be written, and leaves it as it was.
fn check_writable(file: &Path) -> std::io::Result<()> {
    if file.symlink_metadata().is_err() {
        File::create_new(file)?;
        fs::remove_file(file)?;
    } else if file.is_file() || file.is_dir() {
        // Opening a pipe would end its reader's input.
        File::options().append(true).open(file)?;
    }
    Ok(())
}

/// A new directory, which is deleted when this is dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn create(parent: &Path, suffix: &str, settings: &Settings) -> Result<Scratch, String> {
        let failed = |error| {
            format!(
                "Cannot create a directory in {}: {error}; choose another for --scratch or the plan",
                parent.display()
            )
        };
        let parent = parent.canonicalize().map_err(failed)?;
        let is_configured =
            |dir: &Path| settings.data_dirs.iter().any(|data| data.canonicalize().is_ok_and(|data| data == dir));
        if let Some(dir) =
            parent.ancestors().find(|dir| is_configured(dir) || dir.join(engine::node::LOCK_FILE).exists())
        {
            return Err(format!(
                "{} is a broker's directory, which --measure does not touch; choose another on its disk",
                dir.display()
            ));
        }
        let path = parent.join(format!("corelog-tune-{}{suffix}", std::process::id()));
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
    /// Returns a failure with `message` and the end of the process's output.
    fn failure(&self, message: String) -> Failure {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        Failure::from(message).with_details(lines[lines.len().saturating_sub(8)..].iter().copied())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

struct Bench<'a> {
    args: &'a MeasureArgs,
    settings: &'a Settings,
    plans: Plans,
    interrupt: Interrupt,
    corelog: PathBuf,
    loadgen: PathBuf,
    scratch: Scratch,
}

/// Returns the loadgen beside this program, or else the one on the `PATH`.
fn find_loadgen(corelog: &Path) -> Result<PathBuf, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = corelog.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&path));
    dirs.map(|dir| dir.join("loadgen")).find(|file| file.is_file()).ok_or_else(|| {
        "--measure needs loadgen beside corelog or on the PATH. In a source tree, build it with `cargo build --release \
         -p corelog -p corelog-loadgen`"
            .to_owned()
    })
}

/// Returns the outcome in a `--json` result of loadgen, for the progress.
fn describe(result: &Value) -> String {
    let rate = |value: &Value| format!("{} records/s", number(value.as_f64().unwrap_or(0.0).round()));
    if let Some(steps) = result["steps"].as_array() {
        return match steps.iter().rfind(|step| step["sustained"] == true).filter(|_| result["ok"] == true) {
            Some(best) => rate(&best["run"]["offered_records_per_s"]),
            None => format!("failed: {}", result["conclusion"].as_str().unwrap_or_default()),
        };
    }
    match (result["failures"]["first"][0].as_str(), result["latency"]["p99_ms"].as_f64()) {
        (Some(failure), _) => format!("failed: {failure}"),
        (None, Some(p99)) if result["offered_records_per_s"].is_number() => format!("p99 {p99:.2} ms"),
        (None, _) => rate(result.pointer("/delivered/records_per_s").unwrap_or(&result["records_per_s"])),
    }
}

impl Bench<'_> {
    fn spawn(&self, command: &mut Command, log_name: &str) -> Result<Process, Failure> {
        let log = self.scratch.0.join(log_name);
        self.interrupt.bind_child(command);
        let child = File::create(&log)
            .and_then(|file| command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn());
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

    /// Starts a broker with the isolated `flags` of `plan`, and returns it with its address.
    fn start_broker(&self, plan: &Plan, flags: &Flags, ready_file: &Path) -> Result<(Process, String), Failure> {
        #[derive(Deserialize)]
        struct Ready {
            bootstrap_servers: String,
        }
        let mut command = Command::new(&self.corelog);
        command.env_clear().args(flags.words()).arg("--ready-file").arg(ready_file);
        let mut broker = self.spawn(&mut command, "broker.log")?;
        let deadline = now() + START_TIMEOUT;
        while now() < deadline && broker.child.try_wait().is_ok_and(|status| status.is_none()) {
            if let Some(ready) = fs::read(ready_file).ok().and_then(|json| serde_json::from_slice::<Ready>(&json).ok())
            {
                return Ok((broker, ready.bootstrap_servers));
            }
            self.pause()?;
        }
        Err(broker.failure(format!("The broker of \"{}\" did not start", plan.name)))
    }

    fn result_file(&self, plan: usize, round: usize) -> PathBuf {
        self.scratch.0.join(format!("plan-{plan}-round-{round}.json"))
    }

    /// Runs a plan once. A run that fails with a result is no error, because it is a finding about the plan.
    fn measure(&self, plan: &Plan, file: &Path) -> Result<Value, Failure> {
        let mut dirs = Vec::new();
        let flags = plan.pinned_flags().isolate(&self.scratch.0, &mut |parent| {
            let dir = Scratch::create(parent, &format!("-{}", dirs.len()), self.settings)?;
            let path = dir.0.clone();
            dirs.push(dir);
            Ok(path)
        })?;
        let (_broker, address) = self.start_broker(plan, &flags, &file.with_extension("ready"))?;
        let mut command = Command::new(&self.loadgen);
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "LOADGEN_PASSWORD"));
        command.args(self.args.loadgen_words(&self.plans)).args(["-b", &address, "--json"]).arg(file);
        let mut loadgen = self.spawn(&mut command, "loadgen.log")?;
        while loadgen.child.try_wait().is_ok_and(|status| status.is_none()) {
            self.pause()?;
        }
        let result = fs::read(file).ok().and_then(|json| serde_json::from_slice::<Value>(&json).ok());
        result.ok_or_else(|| loadgen.failure(format!("loadgen failed with \"{}\"", plan.name)))
    }

    /// Returns the number of complete rounds, and the failure that prevented more.
    fn run_rounds(&self) -> (usize, Option<Failure>) {
        let plans = &self.plans.all;
        let rounds = self.args.rounds as usize;
        let progress = output::progress("Measuring", (plans.len() * rounds) as u64, "{pos} of {len} runs");
        for round in 0..rounds {
            for index in (0..plans.len()).map(|turn| (round + turn) % plans.len()) {
                let name = format!("round {} of {rounds}, {}", round + 1, plans[index].name);
                progress.set_message(name.clone());
                match self.measure(&plans[index], &self.result_file(index, round)) {
                    Ok(result) => progress.suspend(|| note(&format!("  {name}: {}", describe(&result)))),
                    Err(failure) => return (round, Some(failure)),
                }
                progress.inc(1);
            }
        }
        (rounds, None)
    }

    /// Prints the conclusion from the first `rounds`, and writes the page. loadgen/src/comparison/session.rs defines
    /// the file that loadgen gets.
    fn report(&self, host: &Host, rounds: usize, warnings: &[String]) -> Outcome {
        let nodes = cpus::numa_nodes(host);
        let place =
            |(cpu, core): (usize, usize)| json!({"cpu": cpu, "core": core, "node": nodes.get(&cpu).unwrap_or(&0)});
        let plans = self.plans.all.iter().enumerate().map(|(index, plan)| {
            let results = (0..rounds).map(|round| self.result_file(index, round).display().to_string());
            json!({
                "name": plan.name,
                "flags": plan.flags.to_string(),
                "whole_machine_flags": plan.whole_machine_flags.as_ref().map(Flags::to_string),
                "shards": plan.cores.shards(),
                "network": plan.cores.network(),
                "metadata": plan.cores.metadata,
                "results": Vec::from_iter(results),
            })
        });
        let session = json!({
            "command_line": command_line(),
            "max_p99_ms": self.args.max_p99.map(|p99| p99.as_secs_f64() * 1e3),
            "cpus": Vec::from_iter(cpus::topology(host).permitted.into_iter().map(place)),
            "load_cpus": self.plans.load_cpus,
            "warnings": warnings,
            "plans": Vec::from_iter(plans),
        });
        let file = self.scratch.0.join("session.json");
        fs::write(&file, session.to_string()).map_err(|error| format!("Cannot write {}: {error}", file.display()))?;
        let mut command = Command::new(&self.loadgen);
        command.arg("rank").arg(&file).arg("--html").arg(&self.args.html);
        let status = command.status().map_err(|error| format!("Cannot run loadgen: {error}"))?;
        Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn command_line() -> Vec<String> {
    std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect()
}

pub(super) fn run(args: &MeasureArgs, host: &Host, settings: &Settings) -> Outcome {
    let interrupt = Interrupt::catch();
    args.check().map_err(Failure::usage)?;
    let load_cpus = args.loadgen_cores.as_deref().map(parse_cores).transpose();
    let load_cpus = load_cpus.map_err(|reason| Failure::usage(format!("--loadgen-cores: {reason}")))?;
    let (common, ignored) = Flags::of_command(&command_line());
    let corelog = std::env::current_exe().map_err(|error| format!("Cannot find this program's file: {error}"))?;
    let bench = Bench {
        args,
        settings,
        plans: Plans::new(host, &args.plan, &common, load_cpus)?,
        interrupt,
        loadgen: find_loadgen(&corelog)?,
        corelog,
        scratch: Scratch::create(args.scratch.as_deref().unwrap_or(Path::new(".")), "", settings)?,
    };
    let plans = &bench.plans;
    let time = duration(args.run_time().saturating_mul(plans.all.len() as u32 * args.rounds));
    note(&format!("Measuring {} in {} rounds, which takes about {time}.", count(plans.all.len(), "plan"), args.rounds));
    for plan in &plans.all {
        note(&format!("  {}: {}", plan.name, plan.cores));
    }
    note(&format!("loadgen runs the workload {} on {}.", args.workload, Cpus(&plans.load_cpus)));
    note(&format!("Temporary files go to {}.", bench.scratch.0.display()));
    let mut warnings = plans.warnings(&cpus::topology(host));
    if !ignored.words().is_empty() {
        warnings.push(format!("the brokers do not get {ignored}; put such flags into each --plan"));
    }
    if host.runs_broker() {
        warnings.push("another broker is running on this machine, so both are slower".to_owned());
    }
    for warning in &warnings {
        note(&format!("Warning: {warning}."));
    }
    match bench.run_rounds() {
        (rounds, None) => bench.report(host, rounds, &warnings),
        (..2, Some(failure)) => Err(failure),
        (rounds, Some(failure)) => {
            warnings.push(format!("the measurement ended after {rounds} of {} rounds", args.rounds));
            bench.report(host, rounds, &warnings).and(Err(failure))
        }
    }
}
