//! Generates and measures load.
//!
//! [`execute`] distributes the [`producer`]s and [`consumer`]s of a [`Plan`] over the load threads. They write to the
//! [`shared`] state. The [`monitor`] reads that state on its own thread, so a slow terminal cannot delay the load.

pub(crate) mod backpressure;
pub(crate) mod consumer;
mod monitor;
mod observer;
mod overload;
pub(crate) mod payload;
pub(crate) mod producer;
mod sampler;
pub(crate) mod schedule;
mod shared;
pub(crate) mod team;
pub(crate) mod verify;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use anyhow::{Context, Result};
use engine_client::{Client, Cluster};
use engine_runtime::io::linux::{self, CoreSpec, IoBackend, IoOptions, StartError};
use engine_runtime::io::{Class, Io};

use crate::brokers::Survey;
use crate::failure::Failure;
use crate::host;
use crate::report::progress::Progress;
use crate::result::Measurements;
use backpressure::Window;
use consumer::ConsumerJob;
use monitor::Monitor;
use producer::ProducerJob;
use shared::Shared;
use team::Team;
use verify::Subscription;

/// The start of the names of the load threads.
const THREAD_NAME: &str = "loadgen";
/// How often producers and consumers check for timeouts, new leaders and the end of the run.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The complete description of a run, on topics that exist.
pub(crate) struct Plan {
    pub(crate) cluster: Cluster,
    pub(crate) survey: Survey,
    /// The time of the start in milliseconds since the Unix epoch. `None` starts once the clients are ready.
    pub(crate) start_at_ms: Option<u64>,
    /// The other processes of a sweep. The run starts once their clients are ready too.
    pub(crate) team: Option<Arc<Team>>,
    pub(crate) producers: Vec<ProducerJob>,
    pub(crate) consumers: Vec<ConsumerJob>,
    /// The subscriptions that must receive every record that the producers of this run write.
    pub(crate) subscriptions: Vec<Arc<Subscription>>,
    /// One for each topic, if the producers must wait for the subscriptions.
    pub(crate) windows: Vec<Arc<Window>>,
    pub(crate) warmup: Duration,
    /// The warm-up ends early after this many records, so that it cannot use up the run's volume.
    pub(crate) max_warmup_records: u64,
    /// The length of the measurement, after the warm-up.
    pub(crate) duration: Duration,
    /// The consumers start after this many bytes have been produced.
    pub(crate) backlog_bytes: u64,
    /// The part of the consumers' lag that the workload asks for, with transactions or with a minimum for fetches.
    pub(crate) delivery_delay: Duration,
    /// The CPU of each load thread; `None` leaves a thread unpinned.
    pub(crate) cpus: Vec<Option<usize>>,
    pub(crate) spin: Duration,
    pub(crate) broker_pids: Vec<u32>,
    /// Whether to keep each second's histograms, for `--hlog`.
    pub(crate) keeps_intervals: bool,
}

impl Plan {
    /// Returns how long the consumers may receive nothing, although records are acknowledged.
    fn delivery_timeout(&self) -> Duration {
        self.cluster.timeout + self.delivery_delay
    }

    /// Returns how many times each produced record must be consumed.
    fn fan_out(&self) -> u64 {
        let all = &self.subscriptions;
        all.iter().take_while(|subscription| Arc::ptr_eq(&subscription.topic, &all[0].topic)).count() as u64
    }

    /// Returns the CPUs on which both a load thread and a shard of a local broker may run.
    pub(crate) fn shared_cpus(&self) -> BTreeSet<usize> {
        &self.own_cpus() & &self.survey.local_cpus(true)
    }

    /// Returns the CPUs of the load threads that share a physical core with a shard of a local broker.
    pub(crate) fn sibling_cpus(&self) -> BTreeSet<usize> {
        &self.own_cpus() & &self.survey.smt_siblings(host::smt_siblings)
    }

    /// Returns the CPUs on which a load thread may run.
    fn own_cpus(&self) -> BTreeSet<usize> {
        self.cpus.iter().copied().collect::<Option<_>>().unwrap_or_else(host::allowed_cpus)
    }
}

/// Locks `mutex`, ignoring poisoning, since a panic ends the process anyway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A thread that does little I/O and thus needs little locked memory.
fn control_thread(cpu: Option<usize>) -> CoreSpec {
    CoreSpec {
        submission_entries: 64,
        completion_entries: 256,
        max_operations: 256,
        ..CoreSpec::new("control", cpu, Duration::ZERO)
    }
}

/// Runs `work` with a new client and waits for its result. For requests before and after a run.
pub(crate) fn with_client<T: Send + 'static>(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Client) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = mpsc::channel();
    let task = Arc::new(Mutex::new(Some((work, cluster.clone(), sender))));
    run_threads(
        vec![control_thread(None)],
        Arc::new(move |io| {
            let (work, cluster, sender) = lock(&task).take().expect("there is only one thread");
            Box::pin(async move { drop(sender.send(work(&Client::new(io, cluster)).await)) })
        }),
    )?;
    receiver.recv()?
}

/// The error for SIGINT or SIGTERM before the load has started.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl std::fmt::Display for Interrupted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("interrupted")
    }
}

/// Runs `work`, and cancels it with [`Interrupted`] on a signal.
pub(crate) async fn interruptible<T>(client: &Client, work: impl Future<Output = Result<T>>) -> Result<T> {
    let interrupted = async {
        client.io.terminated().await;
        Err(anyhow::Error::msg(Interrupted))
    };
    futures_lite::future::or(interrupted, work).await
}

/// The value of `--io`. It is set once, and changes to epoll when io_uring turns out to be unavailable.
static BACKEND: Mutex<Option<IoBackend>> = Mutex::new(None);

/// Chooses the I/O backend of all later runs. `None` prefers io_uring.
pub(crate) fn set_backend(backend: Option<IoBackend>) {
    *lock(&BACKEND) = backend;
}

fn on_fallback(reason: &StartError) {
    set_backend(Some(IoBackend::Epoll));
    crate::report::note(&format!(
        "loadgen: using epoll, which needs more CPU time for the same load, because {reason}. Set --io epoll to omit \
         this warning"
    ));
}

type ThreadMain = dyn Fn(Io) -> futures_lite::future::BoxedLocal<()> + Send + Sync;

/// Takes a trait object, so that the engine's thread setup is compiled only once.
fn run_threads(threads: Vec<CoreSpec>, main: Arc<ThreadMain>) -> Result<()> {
    let options = IoOptions { backend: *lock(&BACKEND), on_fallback, ..IoOptions::default() };
    linux::run(options, threads, move |io| main(io)).map_err(|error| match error.is_about_uring() {
        true => anyhow::anyhow!("{error}. To run without io_uring, use --io auto"),
        false => anyhow::anyhow!("{error}"),
    })
}

/// Runs the plan to its end, or until SIGINT or SIGTERM. Failures of the run are part of the measurements.
pub(crate) fn execute(plan: Plan, progress: Progress) -> Result<Measurements> {
    let name = |cpu: Option<usize>| cpu.map_or(THREAD_NAME.into(), |cpu| format!("{THREAD_NAME}-{cpu}"));
    let mut threads: Vec<_> = plan.cpus.iter().map(|&cpu| CoreSpec::new(name(cpu), cpu, plan.spin)).collect();
    threads.push(control_thread(plan.cpus[0]));
    let (shared, (sender, receiver)) = (Arc::new(Shared::new(plan)), mpsc::channel());
    run_threads(
        threads,
        Arc::new(move |io| {
            let (shared, sender, progress) = (shared.clone(), sender.clone(), progress.clone());
            if io.core() < shared.plan.cpus.len() {
                return Box::pin(generate_load(io, shared));
            }
            Box::pin(async move { drop(sender.send(Monitor::run(&io, &shared, &progress).await)) })
        }),
    )?;
    receiver.recv().context("the run ended without a result")
}

/// Runs this thread's share of the clients. An error in one client fails and stops the whole run.
async fn generate_load(io: Io, shared: Arc<Shared>) {
    let plan = &shared.plan;
    let client = Client::new(io.clone(), plan.cluster.clone());
    for index in (io.core()..plan.producers.len() + plan.consumers.len()).step_by(plan.cpus.len()) {
        let (client, shared) = (client.clone(), shared.clone());
        io.spawn(Class::Foreground, async move {
            let (role, index, result, running) = match index.checked_sub(shared.plan.producers.len()) {
                None => ("producer", index, producer::run(client, &shared, index).await, &shared.producers),
                Some(index) => ("consumer", index, consumer::run(client, &shared, index).await, &shared.consumers),
            };
            if let Err(error) = result {
                shared.abort(Failure::of(format_args!("{role} {index}"), &error));
            }
            running.count_down();
        });
    }
    while !shared.exit.is_set() {
        io.sleep_aligned(CHECK_INTERVAL).await;
    }
}
