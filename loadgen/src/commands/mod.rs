//! The subcommands, and the steps that they have in common.

pub(crate) mod compare;
pub(crate) mod merge;
mod rounds;
pub(crate) mod run;
mod split_sweep;
pub(crate) mod standalone;
pub(crate) mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use engine_client::error::{is_retriable, within};
use engine_client::{Broker, Client, Cluster, metadata};
use engine_runtime::io::linux::wall_clock_ms;
use units::{count, short_ms, significant, whole};
use wire::record::Codec;

use crate::brokers::{Survey, durability};
use crate::cli::{ConnectionArgs, CpuArgs, ReportArgs};
use crate::histogram::Summary;
use crate::host::{self, Machine};
use crate::limit;
use crate::load::producer::{Batching, ProducerJob, ProducerSettings};
use crate::load::{self, Plan, with_client};
use crate::report::progress::Progress;
use crate::report::{self, hlog, html, terminal};
use crate::result::{FORMAT_VERSION, Metric, RunResult, Setup};
use crate::values::cpu_list;
use crate::workload::{self, Workload};

/// The exit status. clap uses 2 for invalid options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Passed = 0,
    Failed = 1,
    ThresholdViolated = 3,
    Interrupted = 130,
}

/// Runs `loadgen list`.
pub(crate) fn list(name: Option<&str>) -> Result<Status> {
    if let Some(name) = name {
        let text = workload::built_in(name).with_context(|| format!("there is no built-in workload {name:?}"))?;
        report::print(text.trim_end());
        return Ok(Status::Passed);
    }
    for (name, _) in workload::BUILT_IN {
        report::print(&format!("{:<17}{}", console::style(name).bold(), Workload::load(name, &[])?.description));
    }
    Ok(Status::Passed)
}

/// The cluster under test.
struct Connected {
    cluster: Cluster,
    /// The number of brokers at the start.
    brokers: usize,
    survey: Survey,
    /// The bootstrap addresses, and the context that they come from.
    name: String,
}

/// Logs in, and finds and surveys all brokers.
fn connect(args: &ConnectionArgs) -> Result<Connected> {
    let target = args.cluster.resolve().map_err(Error::msg)?;
    let bootstrap = target.bootstrap.iter().map(|address| Broker::parse(address)).collect::<Result<_>>()?;
    let security = args.security.load(target.credentials)?.into();
    let cluster = Cluster::new(bootstrap, security, Duration::from_secs_f64(args.timeout));
    let servers = target.bootstrap.len();
    let brokers =
        with_client(&cluster, async move |client| load::interruptible(client, discover(client, servers)).await)?.len();
    let context = target.context.map(|name| format!(" (context {name})")).unwrap_or_default();
    Ok(Connected { survey: survey(&cluster)?, cluster, brokers, name: target.bootstrap.join(",") + &context })
}

/// Returns the brokers. A silent bootstrap server gets the whole timeout only after the others have had their turn.
async fn discover(client: &Client, servers: usize) -> Result<Vec<Broker>> {
    const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
    for _ in 1..servers {
        let result = within(&client.io, FIRST_TIMEOUT, metadata::fetch(client, &[])).await;
        if !result.as_ref().is_err_and(is_retriable) {
            break;
        }
    }
    metadata::discover(client).await
}

fn survey(cluster: &Cluster) -> Result<Survey> {
    with_client(cluster, async |client| load::interruptible(client, Survey::take(client)).await)
}

/// Rejects a `--start-at` that has passed, or is too distant for idle connections to stay open.
fn check_start_time(start_at_ms: Option<u64>) -> Result<()> {
    const MAX_WAIT_S: f64 = 480.0;
    let Some(ms) = start_at_ms else { return Ok(()) };
    let wait_s = (ms as f64 - wall_clock_ms() as f64) / 1e3;
    ensure!(wait_s > 0.0, "--start-at was {} s ago; it must be in the future, in UTC", significant(-wait_s));
    ensure!(
        wait_s <= MAX_WAIT_S,
        "--start-at is in {} s; it must be within {MAX_WAIT_S} s, in UTC",
        significant(wait_s)
    );
    Ok(())
}

/// Returns a plan that has no clients yet.
fn empty_plan(target: &Connected, cpus: &CpuArgs, reports: &ReportArgs, warmup: Duration, duration: Duration) -> Plan {
    Plan {
        cluster: target.cluster.clone(),
        survey: target.survey.clone(),
        start_at_ms: None,
        team: None,
        producers: Vec::new(),
        consumers: Vec::new(),
        subscriptions: Vec::new(),
        windows: Vec::new(),
        warmup,
        max_warmup_records: u64::MAX,
        duration,
        backlog_bytes: 0,
        delivery_delay: Duration::ZERO,
        cpus: cpus.cores.as_ref().map_or(vec![None], |list| list.0.iter().copied().map(Some).collect()),
        spin: Duration::from_micros(cpus.spin_us),
        broker_pids: cpus.broker_pid.clone(),
        keeps_intervals: reports.hlog.is_some(),
    }
}

/// Rejects report paths that cannot be written, before a run is spent on them. No report may replace another one, or
/// one of the `inputs`.
#[expect(clippy::disallowed_methods, reason = "reports are written outside the load threads")]
fn check_paths(args: &ReportArgs, inputs: &[PathBuf]) -> Result<()> {
    let mut taken = BTreeSet::from_iter(inputs.iter().filter_map(|path| path.canonicalize().ok()));
    for path in [&args.html, &args.json, &args.hgrm, &args.hgrm_e2e, &args.hlog].into_iter().flatten() {
        let has_directory = std::path::absolute(path)?.parent().is_some_and(|parent| parent.is_dir());
        ensure!(
            has_directory && !path.is_dir(),
            "cannot write {}: expected a file in an existing directory",
            path.display()
        );
        let existed = path.symlink_metadata().is_ok();
        // Opening a pipe would end its reader's input.
        if !existed || path.is_file() {
            let opened = std::fs::OpenOptions::new().append(true).create(true).open(path);
            opened.with_context(|| format!("cannot write {}", path.display()))?;
        }
        let is_free = !path.is_file() || taken.insert(path.canonicalize()?);
        if !existed {
            std::fs::remove_file(path)?;
        }
        ensure!(is_free, "{} is named twice; give each report a file of its own", path.display());
    }
    Ok(())
}

/// Executes a plan and evaluates the thresholds.
fn measure(plan: Plan, mut setup: Setup, args: &ReportArgs) -> Result<RunResult> {
    ensure!(args.hgrm_e2e.is_none() || !plan.consumers.is_empty(), "--hgrm-e2e needs a run with consumers");
    if let Some(ProducerJob { topic, settings, .. }) = plan.producers.first() {
        let topic = topic.clone();
        let found = with_client(&plan.cluster, async move |client| {
            load::interruptible(client, async { Ok(durability::of(client, &topic).await.ok()) }).await
        })?;
        // Transactional records always wait for the flush, and acks=0 never does.
        let is_affected = settings.acks != 0 && settings.transaction_interval.is_none();
        setup.durability = found.map(|(durability, _)| durability);
        setup.can_be_relaxed = is_affected && found.is_some_and(|(_, can_change)| can_change);
    }
    let machine = Machine::now();
    let progress = Progress::new(args.quiet, plan.warmup + plan.duration);
    let has_producers = !plan.producers.is_empty();
    let cluster = plan.cluster.clone();
    let topics = plan.producers.iter().map(|job| &job.topic).filter(|topic| topic.replication_factor > 1);
    let replicated = BTreeSet::from_iter(topics.map(|topic| topic.name.clone()));
    let mut measured = load::execute(plan, progress)?;
    if !replicated.is_empty() && !measured.has_failed() {
        // An error must not cost the result.
        measured.under_replicated_partitions = count_under_replicated(&cluster, replicated).ok();
    }
    let seeks_maximum = has_producers && measured.offered_records_per_s.is_none();
    let mut caveats = Vec::from_iter(limit::too_short(&measured));
    caveats.extend(limit::missing_replicas(&measured));
    if seeks_maximum {
        caveats.extend(limit::idle_shards(&measured));
    }
    if seeks_maximum && setup.command == "run" {
        caveats.extend(limit::uneven_partitions(&measured));
    }
    let mut run = RunResult {
        format_version: FORMAT_VERSION,
        version: env!("CARGO_PKG_VERSION").into(),
        command_line: std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect(),
        ids: vec![format!("{:016x}", RandomState::new().hash_one(0))],
        caveats,
        missing_load: None,
        limit: limit::of_run(&measured, &setup),
        setup,
        machine,
        load_average_after: host::load_average(),
        ok: false,
        thresholds: Vec::new(),
        measured,
    };
    run.check(&args.fail_if);
    Ok(run)
}

fn count_under_replicated(cluster: &Cluster, topics: BTreeSet<String>) -> Result<usize> {
    const TIMEOUT: Duration = Duration::from_secs(5);
    with_client(cluster, async move |client| {
        let topics = Vec::from_iter(topics);
        let found = within(&client.io, TIMEOUT, client.retry(|| metadata::fetch(client, &topics))).await?;
        Ok(found.topics.iter().map(|topic| topic.under_replicated_partitions).sum())
    })
}

/// Prints the summary of a run and writes the requested files.
fn publish(run: &RunResult, args: &ReportArgs) -> Result<Status> {
    report::print(&terminal::run(run));
    // A file that cannot be written does not cost the others.
    let json = report::save(&args.json, || Ok(serde_json::to_string_pretty(run)? + "\n"));
    json.and(report::save(&args.html, || html::run(run, String::new()))).and(save_histograms(run, "", args))?;
    Ok(status(run))
}

fn status(run: &RunResult) -> Status {
    match run.ok {
        true => Status::Passed,
        false if run.measured.failures.count > 0 => Status::Failed,
        false => Status::ThresholdViolated,
    }
}

/// `which` follows the run's name in the files, and says which round or step it is.
fn save_histograms(run: &RunResult, which: &str, args: &ReportArgs) -> Result<()> {
    let RunResult { setup, measured, .. } = run;
    let main = run.main_metric();
    let source = report::printable(&format!("loadgen {} {}{which}", setup.command, setup.name));
    let hgrm = |metric: Metric, latency: Option<&Summary>| {
        let latency = latency.context("there is no end-to-end latency for --hgrm-e2e, because no consumer ran")?;
        Ok(latency.histogram.hgrm(&format!("The {} latency of {source}", metric.name())))
    };
    let end_to_end = if main == Metric::EndToEnd { Some(&measured.latency) } else { measured.end_to_end.as_ref() };
    let saved = report::save(&args.hgrm, || hgrm(main, Some(&measured.latency)));
    let saved = saved.and(report::save(&args.hlog, || Ok(hlog::render(measured, main, &source))));
    saved.and(report::save(&args.hgrm_e2e, || hgrm(Metric::EndToEnd, end_to_end)))
}

/// Describes the cluster and the load threads. The caller adds the topics, the clients and the settings.
fn describe(command: &str, name: &str, target: &Connected, plan: &Plan, replication_factor: usize) -> Setup {
    let brokers = target.brokers;
    let protocol = plan.cluster.security.protocol();
    let pinned: Option<Vec<usize>> = plan.cpus.iter().copied().collect();
    let threads = count(plan.cpus.len(), "load thread");
    let threads = pinned
        .as_ref()
        .map_or(format!("{threads}, unpinned"), |cpus| format!("{threads} on {}", cpu_list(cpus.clone())));
    let threads = ("loadgen".to_owned(), threads);
    let cluster = ("cluster".into(), format!("{}, {}, {protocol}", target.name, count(brokers, "broker")));
    let compared = [
        ("brokers".into(), brokers.to_string()),
        ("replication factor".into(), replication_factor.to_string()),
        ("security".into(), protocol.into()),
    ];
    let mut warnings = Vec::from_iter(target.survey.notes.iter().cloned());
    if pinned.is_some() && !plan.shared_cpus().is_empty() {
        warnings.push(format!(
            "loadgen and the broker's shards both run on {}; choose other --cores",
            cpu_list(plan.shared_cpus())
        ));
    }
    // Unpinned threads on all CPUs are the default, and the scheduler keeps them on idle cores.
    if (pinned.is_some() || plan.shared_cpus().is_empty()) && !plan.sibling_cpus().is_empty() {
        warnings.push(format!(
            "on {}, loadgen shares physical cores with the broker's shards; give it whole cores with --cores (see \
             `lscpu -e`)",
            cpu_list(plan.sibling_cpus())
        ));
    }
    let broker_flags = target.survey.flags();
    let overview = [vec![cluster], target.survey.describe(), Vec::from_iter(describe_flags(&broker_flags))];
    Setup {
        command: command.into(),
        name: name.into(),
        overview: overview.into_iter().flatten().chain([threads.clone()]).collect(),
        environment: compared.into_iter().chain(target.survey.describe()).chain([threads]).collect(),
        broker_flags,
        broker_processes: plan.broker_pids.iter().filter_map(|&pid| host::describe_process(pid)).collect(),
        warnings,
        ..Setup::default()
    }
}

/// Returns a line with the flags that are not turned off or left to the broker.
fn describe_flags(flags: &BTreeMap<String, String>) -> Option<(String, String)> {
    let is_set = |value: &str| !matches!(value.split(' ').next(), Some("0" | "auto" | "none" | "off" | "unknown"));
    // Brokers that differ have a list such as `auto (broker 1); unknown (broker 2)`.
    let notable = flags.iter().filter(|(_, values)| values.split("; ").any(is_set));
    let text = Vec::from_iter(notable.map(|(name, value)| format!("{name} {value}"))).join(", ");
    (!text.is_empty()).then(|| ("flags".to_owned(), text))
}

fn describe_producers(producers: usize, settings: &ProducerSettings) -> [(String, String); 2] {
    let (format, time) = (&settings.format, |duration: Duration| short_ms(duration.as_secs_f64() * 1e3));
    let acks = if settings.acks < 0 { "all".into() } else { settings.acks.to_string() };
    let mut parts = vec![format!("{producers} with acks={acks}")];
    match settings.transaction_interval {
        Some(interval) => parts.push(format!("transactions of {}", time(interval))),
        None => parts.extend(settings.idempotent.then(|| "idempotent".into())),
    }
    let records = count(format.max_records, "record");
    parts.push(match settings.batching {
        Batching::Linger { linger, .. } if settings.rate.is_some() => {
            format!("linger {}, batches up to {records}", time(linger))
        }
        _ => format!("batches of {records}"),
    });
    parts.extend((format.codec != Codec::None).then(|| format.codec.name().into()));
    let size = whole(format.value_bytes as f64);
    let load = match settings.rate {
        Some(rate) => format!("{} records/s of {size} B, open loop", significant(rate)),
        None => {
            format!("records of {size} B, closed loop with {} in flight", count(settings.max_in_flight, "request"))
        }
    };
    [("load".into(), load), ("producers".into(), parts.join(", "))]
}

fn define_latency(settings: &ProducerSettings) -> String {
    let unit = if matches!(settings.batching, Batching::Fixed { .. }) { "request" } else { "record" };
    let from = if settings.rate.is_some() { "scheduled time" } else { "send" };
    let until = if settings.acks == 0 { "write to the socket (acks=0)" } else { "acknowledgement" };
    format!("one sample per {unit}: from its {from} until its {until}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_flags_omits_those_that_no_broker_has_set() {
        let flags = [
            ("--direct-io", "auto (broker 2); unknown (broker 1)"),
            ("--pin", "off (broker 1); on (broker 2)"),
            ("--spin-us", "0"),
        ];
        let flags = flags.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        assert_eq!(describe_flags(&flags).unwrap().1, "--pin off (broker 1); on (broker 2)");
    }
}
