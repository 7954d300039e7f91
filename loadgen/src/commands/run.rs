//! `loadgen run`: executes a workload on topics of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use engine_client::Cluster;
use engine_client::admin::{CreatedTopic, TopicSettings, create_topic};
use engine_client::error::code_of;
use engine_client::metadata::{LATEST, Topic, locate};
use units::{count, decimal_size, short, short_ms};
use wire::protocol::ErrorCode;

use super::{Connected, Status, rounds, sweep};
use crate::cli::{RunArgs, SWEEP_FACTOR, SweepArgs};
use crate::host;
use crate::load::backpressure::Window;
use crate::load::consumer::{ConsumerJob, Source};
use crate::load::producer::ProducerJob;
use crate::load::team::Team;
use crate::load::verify::Subscription;
use crate::load::{Plan, interruptible, with_client};
use crate::report::{self, terminal};
use crate::result::{RunResult, Saved, Setup};
use crate::sizing::{self, DISK_PERCENT, SHARED_DISK_PERCENT};
use crate::space::{self, Demand, MAX_FILL_PERCENT, Verdict, Volume};
use crate::workload::{Scalar, Workload};

pub(super) const DEFAULT_REPLICATION_FACTOR: usize = 3;
const NO_SPACE: &str = "a broker has no space for records, on its disk or below its --max-disk";

pub(crate) fn run(args: &RunArgs) -> Result<Status> {
    let source = args.workload.as_deref().unwrap_or("simple");
    let mut workload = load_workload(source, args)?;
    if workload.sweep {
        let run = RunArgs { workload: Some(source.into()), ..args.clone() };
        return sweep::run(&SweepArgs { max_rate: None, factor: SWEEP_FACTOR, precise: false, run });
    }
    let runner = Runner::connect(args)?;
    runner.fit(&mut workload)?;
    workload.fit_backlog(args.duration.is_none());
    if let Verdict::Refusal(reason) = runner.check_space(&workload) {
        bail!(reason);
    }
    report::print(&terminal::setup(&runner.describe(&workload)));
    if args.rounds > 1 {
        return rounds::repeat(args, &mut || run_round(&runner, &workload));
    }
    let mut topics = OwnTopics::new(&runner);
    let result = runner.measure(&workload, &mut topics)?;
    let status = super::publish(&result, &args.reports)?;
    topics.delete()?;
    Ok(if status == Status::Passed && result.measured.interrupted { Status::Interrupted } else { status })
}

fn run_round(runner: &Runner<'_>, workload: &Workload) -> Result<(Saved, Status)> {
    let mut workload = workload.clone();
    if runner.sizes_volume(&workload) {
        // The topics of earlier rounds are deleted, but their space may not be free yet.
        workload.max_bytes = runner.current_max_volume(&workload)?;
        ensure!(workload.max_bytes >= workload.message_size as u64, NO_SPACE);
    }
    let mut topics = OwnTopics::new(runner);
    let result = runner.measure(&workload, &mut topics)?;
    let status = if result.ok && result.measured.interrupted { Status::Interrupted } else { super::status(&result) };
    // After a failure, the result matters more than an error of the deletion, which dropping the topics reports.
    if status != Status::Failed {
        topics.delete()?;
    }
    Ok((Saved::Run(Box::new(result)), status))
}

/// Loads a workload and applies the options to it.
pub(super) fn load_workload(source: &str, args: &RunArgs) -> Result<Workload> {
    let options = [
        ("producerRate", args.rate.map(|rate| rate.to_string())),
        ("duration", args.duration.map(|seconds| seconds.to_string())),
        ("warmup", args.warmup.map(|seconds| seconds.to_string())),
        ("maxBytes", args.max_bytes.map(|bytes| bytes.to_string())),
        ("replicationFactor", args.replication_factor.map(|factor| factor.to_string())),
    ];
    let mut overrides = args.set.clone();
    overrides.extend(options.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))));
    let mut workload = Workload::load(source, &overrides)?;
    if args.duration.is_some() && !overrides.iter().any(|(key, _)| key.starts_with("warmup")) {
        workload.warmup.0 = workload.warmup.0.min(workload.duration.0 / 4);
    }
    workload.topic_config.extend(args.topic_config.iter().map(|(name, value)| (name.clone(), Scalar(value.clone()))));
    Ok(workload)
}

/// Runs workloads against one cluster.
pub(super) struct Runner<'a> {
    args: &'a RunArgs,
    target: Connected,
    broker_pids: Vec<u32>,
    /// The other processes of a sweep.
    pub(super) team: Option<Arc<Team>>,
}

impl<'a> Runner<'a> {
    pub(crate) fn connect(args: &'a RunArgs) -> Result<Self> {
        super::check_paths(&args.reports, &[])?;
        super::check_start_time(args.start_at)?;
        let target = super::connect(&args.connection)?;
        let mut broker_pids = args.cpus.broker_pid.clone();
        // The CPU time of only some brokers would mislead.
        if broker_pids.is_empty() && target.survey.brokers.len() == target.brokers {
            let all: Option<_> = target.survey.brokers.iter().map(|broker| host::find_broker(broker.address)).collect();
            broker_pids = all.unwrap_or_default();
        }
        Ok(Runner { args, target, broker_pids, team: None })
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.target.cluster
    }

    /// Returns the number of processes that share the workload.
    pub(crate) fn processes(&self) -> usize {
        self.args.split.unwrap_or(1).into()
    }

    /// Fits a workload with `autoSize` to the cluster, and reduces any workload to the part of this process.
    pub(crate) fn fit(&self, workload: &mut Workload) -> Result<()> {
        if workload.auto_size {
            sizing::fit_clients(workload, &self.target.survey, self.args.fit_shards, self.processes());
        }
        self.args.split.map_or(Ok(()), |processes| workload.split(processes))?;
        if let Some(free_bytes) = self.target.survey.min_free_bytes().filter(|_| self.sizes_volume(workload)) {
            workload.max_bytes = self.max_volume(workload, free_bytes);
            ensure!(workload.max_bytes >= workload.message_size as u64, NO_SPACE);
        }
        workload.validate()
    }

    /// Returns true if the free disk space sets the volume of `workload`.
    pub(crate) fn sizes_volume(&self, workload: &Workload) -> bool {
        (workload.auto_size || self.args.fit_volume)
            && !workload.is_overridden("maxBytes")
            && self.target.survey.min_free_bytes().is_some()
    }

    pub(crate) fn disk_percent(&self) -> u64 {
        if self.args.start_at.is_some() { SHARED_DISK_PERCENT } else { DISK_PERCENT }
    }

    fn max_volume(&self, workload: &Workload, free_bytes: u64) -> u64 {
        sizing::max_volume(free_bytes, self.disk_percent(), self.topic_settings(workload).replication_factor)
    }

    /// Asks the brokers for their free disk space again, and returns the volume that it allows.
    pub(crate) fn current_max_volume(&self, workload: &Workload) -> Result<u64> {
        Ok(self.max_volume(workload, super::survey(&self.target.cluster)?.min_free_bytes().unwrap_or(0)))
    }

    /// Checks that the records of `workload` fit into the space that was free when the runner connected.
    fn check_space(&self, workload: &Workload) -> Verdict {
        let records = workload.expected_bytes().map(|bytes| bytes / workload.message_size as u64);
        let volume = records.filter(|_| workload.producer_rate > 0.0).map_or(Volume::AtMost(records), Volume::Exactly);
        // `--split` divides the value of the option.
        let record_bytes = (workload.message_size * self.processes()) as u64;
        self.check_volume(workload, volume, |records| {
            format!("--max-bytes {}B", short(space::round_down(records.saturating_mul(record_bytes)) as f64))
        })
    }

    /// Like [`Runner::check_space`], for another `volume`. See [`Demand::check`] for `bound`.
    pub(crate) fn check_volume(&self, workload: &Workload, volume: Volume, bound: impl Fn(u64) -> String) -> Verdict {
        if self.args.ignore_free_space {
            return Verdict::Fits;
        }
        let topic = self.topic_settings(workload);
        let demand = Demand {
            settings: &workload.producer_settings(),
            producers: workload.topics * workload.producers_per_topic,
            topics: workload.topics,
            partitions: topic.partitions as usize,
            replication_factor: usize::try_from(topic.replication_factor).unwrap_or(DEFAULT_REPLICATION_FACTOR),
            configs: &topic.configs,
            processes: self.processes(),
            volume,
        };
        demand.check(&self.target.survey, self.target.brokers, bound)
    }

    pub(crate) fn keeps_topics(&self) -> bool {
        self.args.keep_topics
    }

    /// Returns the plan of `workload`, without its clients.
    fn empty_plan(&self, workload: &Workload) -> Plan {
        let RunArgs { cpus, reports, start_at, .. } = self.args;
        let mut plan = super::empty_plan(&self.target, cpus, reports, workload.warmup.0, workload.duration.0);
        if workload.auto_size && cpus.cores.is_none() {
            let survey = &self.target.survey;
            plan.cpus = sizing::load_threads(survey, &host::allowed_cpus(), &survey.smt_siblings(host::smt_siblings));
        }
        Plan {
            start_at_ms: if self.team.is_some() { None } else { *start_at },
            team: self.team.clone(),
            broker_pids: self.broker_pids.clone(),
            keeps_intervals: plan.keeps_intervals || start_at.is_some(),
            ..plan
        }
    }

    pub(crate) fn topic_settings(&self, workload: &Workload) -> TopicSettings {
        let default = self.target.brokers.min(DEFAULT_REPLICATION_FACTOR) as i16;
        TopicSettings {
            partitions: workload.partitions_per_topic,
            replication_factor: workload.replication_factor.unwrap_or(default),
            configs: workload.topic_config.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect(),
        }
    }

    pub(crate) fn describe(&self, workload: &Workload) -> Setup {
        let (producer, topic) = (workload.producer_settings(), self.topic_settings(workload));
        let partitions = count(topic.partitions as usize, "partition");
        let topics = format!("{} with {partitions}, replication factor {}", workload.topics, topic.replication_factor);
        let topics = topic.configs.iter().fold(topics, |text, (name, value)| format!("{text}, {name}={value}"));
        let replication_factor = topic.replication_factor.max(0) as usize;
        let mut setup =
            super::describe("run", &workload.name, &self.target, &self.empty_plan(workload), replication_factor);
        let split = self.args.split.map(|parts| format!("the next lines describe one of {parts} equal parts"));
        setup.overview.extend(split.map(|text| ("split".into(), text)));
        setup.overview.push(("topics".into(), topics));
        setup.overview.extend(super::describe_producers(workload.topics * workload.producers_per_topic, &producer));
        setup.overview.push(("consumers".into(), describe_consumers(workload)));
        let verdict = self.check_space(workload);
        let share = match verdict {
            Verdict::Limit(_) => Some(MAX_FILL_PERCENT),
            _ => self.sizes_volume(workload).then(|| self.disk_percent()),
        };
        let share = share.map(|percent| format!(" ({percent}% of the free disk)")).unwrap_or_default();
        setup.overview.push(("volume".into(), describe_volume(&limited(workload, &verdict), &share)));
        if let Verdict::Warning(text) = verdict {
            setup.warnings.push(text);
        }
        setup.warnings.extend(workload.warnings.iter().cloned());
        let mut settings = workload.to_keys();
        settings.extend(self.args.split.map(|processes| ("split".to_owned(), processes.into())));
        if self.sizes_volume(workload) {
            // The free space differs from run to run, which is no difference between their settings.
            settings["maxBytes"] = "auto".into();
        }
        Setup {
            settings,
            seed: workload.seed,
            partitions: workload.topics * topic.partitions as usize,
            latency_is: super::define_latency(&producer),
            ..setup
        }
    }

    /// Creates the workload's topics in `topics`, and runs it.
    pub(crate) fn measure(&self, workload: &Workload, topics: &mut OwnTopics<'_>) -> Result<RunResult> {
        let setup = self.describe(workload);
        let workload = &limited(workload, &self.check_space(workload));
        let max_records = workload.producer_settings().max_records;
        let mut plan = Plan {
            max_warmup_records: max_records.map_or(u64::MAX, |records| records / 4),
            backlog_bytes: workload.backlog_bytes(),
            delivery_delay: workload.delivery_delay(),
            ..self.empty_plan(workload)
        };
        if let Some(records) = max_records.filter(|_| workload.producer_rate > 0.0) {
            // The warm-up is defined by due times, so it must end within the schedule even if the broker is slow.
            let quarter = Duration::try_from_secs_f64(records as f64 / 4.0 / workload.producer_rate);
            plan.warmup = plan.warmup.min(quarter.unwrap_or(Duration::MAX));
        }
        for topic in topics.create(workload.topics, self.topic_settings(workload))? {
            add_clients(&mut plan, workload, &Arc::new(topic));
        }
        super::measure(plan, setup, &self.args.reports)
    }
}

/// Returns `workload` with the limit of `verdict`, if there is one.
fn limited(workload: &Workload, verdict: &Verdict) -> Workload {
    let mut workload = workload.clone();
    if let Verdict::Limit(records) = verdict {
        workload.max_bytes = records.saturating_mul(workload.message_size as u64);
    }
    workload
}

fn describe_consumers(workload: &Workload) -> String {
    let groups = workload.topics * workload.subscriptions_per_topic;
    let kind = if workload.consumer_groups { "group" } else { "subscription" };
    let text = format!("{} in {}", groups * workload.consumer_per_subscription, count(groups, kind));
    match workload.backlog_bytes() {
        _ if groups == 0 => "none, so records are not read back".into(),
        0 if workload.producer_rate > 0.0 => text,
        0 => match workload.max_lag() {
            Some(lag) => format!("{text}; the producers wait at a lag of {}", short_ms(lag.as_secs_f64() * 1e3)),
            None => format!("{text}, with an unbounded backlog"),
        },
        backlog => format!("{text}, starting {} behind", decimal_size(backlog)),
    }
}

/// `share` follows the limit, and says where it comes from.
fn describe_volume(workload: &Workload, share: &str) -> String {
    let [duration, warmup] = [workload.duration.0, workload.warmup.0].map(|time| time.as_secs_f64());
    let time = format!("{duration} s after a warm-up of {warmup} s");
    match (workload.expected_bytes(), workload.scheduled_bytes()) {
        (None, _) => format!("unlimited (see --max-bytes); {time}"),
        (Some(limit), None) => format!("up to {} per replica{share}; up to {time}", decimal_size(limit)),
        (Some(limit), Some(scheduled)) if limit < scheduled => {
            let seconds = short(limit as f64 / workload.message_size as f64 / workload.producer_rate);
            format!(
                "{} per replica, which ends the run after {seconds} s; raise --max-bytes for more",
                decimal_size(limit)
            )
        }
        (Some(volume), _) => format!("{} per replica; {time}", decimal_size(volume)),
    }
}

/// Adds the producers and consumers of one new topic.
fn add_clients(plan: &mut Plan, workload: &Workload, topic: &Arc<Topic>) {
    let (producer, all) = (workload.producer_settings(), topic.partitions());
    let settings = workload.consumer_settings();
    let first_subscription = plan.subscriptions.len();
    let (starts, members) = (all.iter().map(|&partition| (partition, 0)).collect(), workload.consumer_per_subscription);
    for group in 0..workload.subscriptions_per_topic {
        let subscription = Subscription::new(topic.clone(), &starts, BTreeMap::new());
        for member in 0..members {
            let source = match workload.consumer_groups {
                true => Source::Group { id: format!("{}-group-{group}", topic.name), members },
                false => Source::Partitions(all.iter().copied().skip(member).step_by(members).collect()),
            };
            plan.consumers.push(ConsumerJob { settings: settings.clone(), subscription: subscription.clone(), source });
        }
        plan.subscriptions.push(subscription);
    }
    let window = workload.max_lag().map(|max_lag| {
        let batches = workload.producers_per_topic * producer.max_in_flight;
        // A fetch returns early only once it has its minimum, which each consumer asks of each leader.
        let leaders = BTreeSet::from_iter(topic.leaders.values().flatten());
        let fetches = all.len().min(members * leaders.len());
        let awaited = 2 * fetches * (settings.min_bytes as usize / workload.message_size);
        let min_records = (batches * producer.format.max_records + awaited) as u64;
        Arc::new(Window::new(plan.subscriptions[first_subscription..].to_vec(), max_lag, min_records))
    });
    for index in 0..workload.producers_per_topic {
        // The producers start at different partitions.
        let mut partitions = all.clone();
        partitions.rotate_left(index * all.len() / workload.producers_per_topic);
        plan.producers.push(ProducerJob {
            settings: producer.clone(),
            topic: topic.clone(),
            partitions,
            is_exclusive: workload.producers_per_topic == 1 && producer.transaction_interval.is_none(),
            window: window.clone(),
        });
    }
    plan.windows.extend(window);
}

/// The topics that a run has created. Dropping this deletes them, so that an error leaves none behind.
pub(super) struct OwnTopics<'a> {
    runner: &'a Runner<'a>,
    created: Vec<CreatedTopic>,
}

impl<'a> OwnTopics<'a> {
    pub(crate) fn new(runner: &'a Runner<'a>) -> Self {
        OwnTopics { runner, created: Vec::new() }
    }

    fn create(&mut self, count: usize, settings: TopicSettings) -> Result<Vec<Topic>> {
        let (prefix, (sender, created)) = (self.runner.args.prefix.clone(), mpsc::channel());
        let topics = with_client(&self.runner.target.cluster, async move |client| {
            let (id, mut topics) = (client.io.random_u64() as u32, Vec::new());
            for name in (0..count).map(|index| format!("{prefix}-{id:08x}-{index}")) {
                // Not interruptible: only the response tells whether the topic is this run's to delete.
                let topic = create_topic(client, &name, &settings).await?;
                sender.send(topic.with_context(|| format!("topic {name:?} already exists, and is left unchanged"))?)?;
                topics.push(interruptible(client, locate(client, &name, None, LATEST)).await?.0);
            }
            Ok(topics)
        });
        self.created.extend(created.try_iter());
        topics
    }

    /// Deletes the topics, unless `--keep-topics` is set.
    pub(crate) fn delete(&mut self) -> Result<()> {
        let topics = std::mem::take(&mut self.created);
        let names = match &topics[..] {
            [] => return Ok(()),
            [only] => format!("topic {}", only.name()),
            [first, .., last] => format!("topics {} to {}", first.name(), last.name()),
        };
        if self.runner.args.keep_topics {
            report::note(&format!("kept {names}"));
            return Ok(());
        }
        let deleted = with_client(&self.runner.target.cluster, async move |client| {
            for topic in topics {
                topic.delete(client).await?;
            }
            Ok(())
        });
        let is_disabled = deleted.as_ref().err().and_then(code_of) == Some(ErrorCode::TopicDeletionDisabled);
        let remedy = if is_disabled { ", so this cluster needs --keep-topics" } else { "" };
        deleted.with_context(|| format!("cannot delete {names}{remedy}"))
    }
}

impl Drop for OwnTopics<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.delete() {
            report::note(&format!("loadgen: {error:#}"));
        }
    }
}
