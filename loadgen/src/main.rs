//! `loadgen`: a load generator for any Kafka broker that verifies the data it measures.
//!
//! A run has two phases, each with its own threads. First, [`prepare`] finds the partition leaders. Then the
//! connections ([`producer`], [`consumer`]) generate load while [`run`] measures it. Each record carries its producer,
//! sequence number and scheduled send time ([`payload`]), so that both writing and reading can be verified.

mod client;
mod config;
mod consumer;
mod histogram;
mod payload;
mod producer;
mod report;
mod run;
mod schedule;
mod tls;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use engine::io::local::Notify;
use engine::io::uring::{self, CoreSpec};
use engine::io::{Class, Io};

use client::{Assignment, Connection, Topic, assign};
use config::{Cli, Command, Common, ProduceArgs};
use report::{Machine, Report};
use run::{Outcome, Phases, Run, Watcher};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = cli.validate().and_then(|()| match cli.command {
        Command::Produce(args) => produce(args),
        Command::Consume(args) => consume(args),
    });
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("loadgen: {error:#}");
            println!("FAILED");
            ExitCode::FAILURE
        }
    }
}

/// Runs `loadgen produce`. Returns true if the run had no failures.
fn produce(args: ProduceArgs) -> Result<bool> {
    let plan = prepare(&args.common, Some(&args))?;
    let settings = serde_json::to_value(&args)?;
    let args = Arc::new(args);
    let (job_args, topic, connections) = (args.clone(), plan.topic.clone(), plan.assignments.len());
    let connect = move |io: Io, run: Arc<Run>, index: usize, assignment: Assignment| {
        let (args, topic) = (job_args.clone(), topic.clone());
        producer::produce(io, producer::Job { run, args, topic, assignment, index, connections })
    };
    let machine = Machine::now();
    let (run, outcome) = execute(&args.common, &plan, connect)?;
    if args.rate.is_some() && run::backlog_grows(&outcome.rows) {
        let behind = outcome.rows.last().map_or(0.0, |row| row.lag_ms);
        run.fail(|| format!("the broker does not keep up with --rate: {behind:.0} ms behind schedule, and growing"));
    }
    let latency = match (args.rate, args.acks.0) {
        (_, 0) => "one sample per request: until the request was written to the socket (acks=0)",
        (Some(_), _) => "one sample per request: from its scheduled time until its acknowledgement",
        (None, _) => "one sample per request: from its send until its acknowledgement",
    };
    finish(Report {
        command: "produce",
        common: &args.common,
        settings,
        machine,
        partitions: plan.partitions,
        connections: plan.assignments.len(),
        latency,
        outcome,
        failures: run.failures(),
    })
}

fn consume(args: config::ConsumeArgs) -> Result<bool> {
    let plan = prepare(&args.common, None)?;
    let settings = serde_json::to_value(&args)?;
    let args = Arc::new(args);
    let (job_args, topic) = (args.clone(), plan.topic.clone());
    let connect = move |io: Io, run: Arc<Run>, index: usize, assignment: Assignment| {
        let (args, topic) = (job_args.clone(), topic.clone());
        consumer::consume(io, consumer::Job { run, args, topic, assignment, index })
    };
    let machine = Machine::now();
    let (run, outcome) = execute(&args.common, &plan, connect)?;
    if let Some(wanted) = args.common.records.filter(|wanted| outcome.all.records < *wanted) {
        run.fail(|| format!("consumed {} records instead of {wanted}", outcome.all.records));
    }
    finish(Report {
        command: "consume",
        common: &args.common,
        settings,
        machine,
        partitions: plan.partitions,
        connections: plan.assignments.len(),
        latency: "one sample per batch: from its scheduled send time until it was consumed; only batches produced on \
             this machine during this run",
        outcome,
        failures: run.failures(),
    })
}

fn finish(report: Report<'_>) -> Result<bool> {
    report.publish()?;
    Ok(report.failures.count == 0)
}

/// The topic of a load test, and which connection handles which of its partitions.
struct Plan {
    topic: Arc<Topic>,
    partitions: usize,
    assignments: Vec<Assignment>,
}

/// Prepares a load test: creates its topic if requested, and assigns the partitions to connections.
fn prepare(common: &Common, create: Option<&ProduceArgs>) -> Result<Plan> {
    common.tls_ca.iter().try_for_each(|ca_file| tls::configure(ca_file, &common.bootstrap))?;
    let address = common.bootstrap_address()?;
    let (name, wanted) = (common.topic.clone(), create.cloned());
    let core = CoreSpec::new("prepare", None, Duration::ZERO);
    let find = move |io: Io| find_topic(io, address, name.clone(), wanted.clone());
    let mut topic = on_first_core(vec![core], find)?.context("interrupted")??;
    if let Some(chosen) = &common.partitions {
        for &partition in &chosen.0 {
            let exists = i32::try_from(partition).is_ok_and(|partition| topic.leaders.contains_key(&partition));
            ensure!(exists, "topic {:?} has no partition {partition}", topic.name);
        }
        topic.leaders.retain(|partition, _| chosen.0.contains(&(*partition as usize)));
    }
    let mut assignments = assign(&topic.leaders, common.connections)?;
    if create.is_none() {
        // Keep one consumer per partition, since several would read the same records.
        let mut seen = BTreeSet::new();
        assignments.retain(|assignment| assignment.partitions.iter().all(|partition| seen.insert(*partition)));
    }
    Ok(Plan { partitions: topic.leaders.len(), topic: Arc::new(topic), assignments })
}

async fn find_topic(io: Io, address: SocketAddr, name: String, create: Option<ProduceArgs>) -> Result<Topic> {
    let mut connection = Connection::open(&io, address).await?;
    let wanted = create.as_ref().and_then(|args| Some((args, args.create?)));
    if let Some((args, partitions)) = wanted {
        let is_new = connection.create_topic(&name, partitions, args.replication_factor, &args.topic_config).await?;
        ensure!(
            is_new || args.topic_config.is_empty() && args.replication_factor == -1,
            "topic {name:?} already exists, so --topic-config and --replication-factor cannot be applied; \
             omit them or use a new topic"
        );
    }
    let topic = connection.topic(&io, &name, wanted.is_some()).await?;
    if let Some((_, partitions)) = wanted {
        let actual = topic.leaders.len();
        ensure!(
            actual == partitions as usize,
            "topic {name:?} already exists with {actual} partitions, but --create specifies {partitions}"
        );
        client::leaders_ready(&io, &topic).await?;
    }
    Ok(topic)
}

/// Runs `main` on every core and returns the first core's result, or `None` if it was interrupted.
fn on_first_core<T, F, Fut>(cores: Vec<CoreSpec>, main: F) -> Result<Option<T>>
where
    T: Send + 'static,
    F: Fn(Io) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let result = Arc::new(Mutex::new(None));
    let slot = result.clone();
    uring::run(cores, move |io| {
        let (slot, future, first) = (slot.clone(), main(io.clone()), io.core() == 0);
        async move {
            let value = future.await;
            if first {
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            }
        }
    })?;
    Ok(result.lock().unwrap_or_else(PoisonError::into_inner).take())
}

/// Runs the load test, with its connections distributed over the cores. The first core also takes the measurements.
fn execute<F, Fut>(common: &Common, plan: &Plan, connect: F) -> Result<(Arc<Run>, Outcome)>
where
    F: Fn(Io, Arc<Run>, usize, Assignment) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let specs = cores(common);
    let span = Phases { warmup: common.warmup(), measured: common.measured() };
    let run = Arc::new(Run::new(span, plan.assignments.len(), specs.len()));
    let (shared, assignments, n) = (run.clone(), plan.assignments.clone(), specs.len());
    let (broker_pid, prints) = (common.broker_pid, !common.quiet);
    let outcome = on_first_core(specs, move |io| {
        let (run, connect) = (shared.clone(), connect.clone());
        let mine: Vec<_> = assignments.iter().cloned().enumerate().skip(io.core()).step_by(n).collect();
        async move {
            let assignments = ConnectionTasks::spawn(&io, &run, mine, connect);
            if io.core() > 0 {
                assignments.ended().await;
                return None;
            }
            stop_on_signal(&io, run.clone());
            let outcome = Watcher { io: &io, run: &run, broker_pid, prints }.watch().await;
            Some(outcome)
        }
    })?;
    let outcome = outcome.flatten().context("the run was interrupted")?;
    if !outcome.is_measured {
        run.fail(|| format!("nothing was measured: the run ended within its {} s of warm-up", common.warmup));
    }
    Ok((run, outcome))
}

fn cores(common: &Common) -> Vec<CoreSpec> {
    let spin = Duration::from_micros(common.spin_us);
    let spec = |name: String, cpu| CoreSpec::new(name, cpu, spin);
    match &common.cores {
        None => vec![spec("loadgen".into(), None)],
        Some(list) => list.0.iter().map(|cpu| spec(format!("loadgen-{cpu}"), Some(*cpu))).collect(),
    }
}

/// Spawns a task that stops the load test on SIGINT or SIGTERM. The results so far are still reported.
fn stop_on_signal(io: &Io, run: Arc<Run>) {
    let waiting = io.clone();
    io.spawn(Class::Foreground, async move {
        waiting.terminated().await;
        run.stop();
    });
}

/// Tracks the connection tasks of one core until they finish.
struct ConnectionTasks {
    running: Rc<Cell<usize>>,
    notify: Notify,
}

impl ConnectionTasks {
    fn spawn<F, Fut>(io: &Io, run: &Arc<Run>, assignments: Vec<(usize, Assignment)>, connect: F) -> ConnectionTasks
    where
        F: Fn(Io, Arc<Run>, usize, Assignment) -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        let (running, notify) = (Rc::new(Cell::new(assignments.len())), Notify::default());
        for (index, assignment) in assignments {
            let (connection, running, notify) =
                (connect(io.clone(), run.clone(), index, assignment), running.clone(), notify.clone());
            io.spawn(Class::Foreground, async move {
                connection.await;
                running.set(running.get() - 1);
                notify.notify();
            });
        }
        ConnectionTasks { running, notify }
    }

    async fn ended(&self) {
        self.notify.wait_until(|| (self.running.get() == 0).then_some(())).await;
    }
}
