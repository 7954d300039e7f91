//! The broker's lifecycle on each core, from startup to shutdown.
//!
//! Every core runs [`run_core`] on its [`Io`], both in production and in simulation. Core 0 also accepts connections
//! and coordinates shutdown.
//!
//! The public functions return boxed futures and are not generic. Otherwise each crate that calls them would compile
//! their bodies again, with its own optimization level.

pub mod publisher;
pub mod sampler;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use engine::node::group_lag::LagMonitor;
use engine::node::{Core, Message, StartError};
use engine_control::quorum::member::MemberError;
use engine_metadata::brokers::{Endpoint, EndpointType};
use engine_runtime::io::mailbox::Mailbox;
use engine_runtime::io::{Class, Io, LocalFuture};
use futures_lite::future;

use self::publisher::Publisher;
use crate::bandwidth_monitor::BandwidthMonitor;
use crate::broker::{Broker, BrokerConfig, SharedState};
use crate::connection::{self, Connections};
use crate::iops_monitor::IopsMonitor;
use crate::limit_monitor::LimitMonitor;
use crate::reload;
use crate::security::scope::CENTURY;
use crate::settings_monitor::SettingsMonitor;
use crate::{handlers, limits, listener, stats};

/// The number of heartbeats for which a long task stays visible in the metrics, so that no scrape misses it.
const LONGEST_RUN_HEARTBEATS: usize = 60;

/// A fatal error that prevents the node from starting or continuing. Its message is meant for the operator.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    /// The engine cannot start, because of a problem with its directories, disk or metadata.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A listener cannot be bound, or its security setup failed.
    #[error("{0}")]
    Listen(String),
    /// Startup took longer than this many milliseconds.
    #[error("the node did not start within server.max.startup.time.ms={0}; raise or remove that setting")]
    StartTimeout(u64),
    /// The controller rejected the broker's registration.
    #[error("this broker cannot be registered with the controller: {0}")]
    Register(String),
    /// The node can no longer be a member of its cluster.
    #[error(transparent)]
    Expelled(MemberError),
    /// The shutdown was not clean; the cause has been logged. All acknowledged records are durable.
    #[error(
        "the node stopped, but not cleanly. No acknowledged records are lost: those not yet in segment files are \
         recovered from the journal (write-ahead log) at the next start"
    )]
    UncleanShutdown,
    /// The disk failed while the node was running. Acknowledged records are durable and are recovered at the next
    /// start.
    #[error("the disk has failed ({0}); no further writes were acknowledged. Check the device, then restart the node")]
    Disk(String),
}

impl FatalError {
    /// True if the node stops because it was decommissioned, which is no failure.
    pub fn is_decommissioned(&self) -> bool {
        matches!(
            self,
            FatalError::Expelled(MemberError::Decommissioned)
                | FatalError::Start(StartError::Expelled(MemberError::Decommissioned))
        )
    }
}

/// Runs the node on the core of `io` until it has shut down cleanly after SIGTERM or SIGINT. The other cores succeed
/// only if core 0 does. Once clients can connect, core 0 calls `ready` with the cluster id and the listener addresses.
///
/// # Errors
/// If the node cannot start or continue. The process must then exit.
pub fn run_core(
    io: Io,
    mailbox: Mailbox<Message>,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> LocalFuture<'_, Result<(), FatalError>> {
    Box::pin(start_and_run(io, mailbox, config, ready))
}

async fn start_and_run(
    io: Io,
    mailbox: Mailbox<Message>,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> Result<(), FatalError> {
    // A cluster node may wait indefinitely for its peers, so handle signals during startup. Startup is safe to cancel
    // at any point.
    let cancelled = async {
        match config.node.cluster.is_some() && io.core() == 0 {
            true => io.terminated().await,
            false => future::pending().await,
        }
        tracing::info!("the node was stopped by a signal during startup");
        Ok(None)
    };
    let started = future::or(async { start_core(io.clone(), mailbox, &config).await.map(Some) }, cancelled);
    let limit = config.node.settings.static_configs.get("server.max.startup.time.ms").filter(|_| io.core() == 0);
    let started = match limit.and_then(|ms| ms.trim().parse().ok()) {
        Some(ms) => {
            io.timeout(Duration::from_millis(ms).min(CENTURY), started).await.ok_or(FatalError::StartTimeout(ms))?
        }
        None => started.await,
    };
    match started? {
        Some(core) => run_started(core, config, ready).await,
        None => Ok(()),
    }
}

/// The first phase of [`run_core`]: starts the engine and waits until it runs on all cores.
///
/// # Errors
/// If the engine cannot start.
pub fn start_core(
    io: Io,
    mailbox: Mailbox<Message>,
    config: &BrokerConfig,
) -> LocalFuture<'_, Result<Core, FatalError>> {
    Box::pin(async move {
        start_heartbeat(&io, &config.shared);
        Ok(engine::node::start(io, mailbox, config.node.clone()).await?)
    })
}

/// The second phase of [`run_core`]: serves clients until shutdown.
///
/// # Errors
/// If the node cannot continue.
pub fn run_started(
    core: Core,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> LocalFuture<'_, Result<(), FatalError>> {
    Box::pin(run_until_failure(core, config, ready))
}

async fn run_until_failure(core: Core, config: Arc<BrokerConfig>, ready: OnReady<'_>) -> Result<(), FatalError> {
    let work = async {
        match core.io().core() {
            // A broker's metadata core has no connections.
            metadata if metadata >= config.node.serving_cores() => wait_for(&core, &config.shared.stopped).await,
            first_or_other => serve(first_or_other == 0, core.clone(), config.clone(), ready).await?,
        }
        Ok(())
    };
    let expelled = async { Err(FatalError::Expelled(core.expelled().await)) };
    future::or(work, future::or(async { Err(FatalError::Disk(core.failed().await)) }, expelled)).await
}

/// Serves connections on this core until the node has stopped.
fn serve(
    first: bool,
    core: Core,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> LocalFuture<'_, Result<(), FatalError>> {
    Box::pin(serve_until_stopped(first, core, config, ready))
}

/// Called with the cluster id and the listeners' addresses once the broker accepts connections.
pub type OnReady<'a> = Box<dyn FnOnce(&str, &[SocketAddr]) + 'a>;

async fn serve_until_stopped(
    first: bool,
    core: Core,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> Result<(), FatalError> {
    let shared = &config.shared;
    let broker = Broker::new(core, config.clone());
    let connections = Rc::new(Connections::default());
    broker.io().spawn(Class::Foreground, connection::reap_connections(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, connection::evict_slow_readers(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, receive_connections(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, broker.preauth.clone().run());
    broker.io().spawn(Class::Foreground, publish_gauges(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, Publisher::run(broker.clone(), connections.clone()));
    if config.node.cluster.is_some() && config.node.is_broker() {
        broker.io().spawn(Class::Background, handlers::producer_ids::prefetch_ids(broker.clone()));
    }
    if broker.core.has_shard() {
        if let Some(registry) = shared.subject_ids.0.get() {
            broker.core.validate_schema_ids_with(registry.clone());
        }
        if first {
            let config = config.clone();
            shared.set_image(broker.image().share());
            broker.core.observe_images(move |image| config.shared.set_image(image.clone()));
        }
        broker.io().spawn(Class::Replication, engine::mirror::run(broker.mirroring.clone()));
        let (monitor, broker) = (LagMonitor::new(broker.core.clone()), broker.clone());
        broker.io().clone().spawn(Class::Background, monitor.run(move || broker.is_stopping()));
    }
    if first {
        broker.io().spawn(Class::Maintenance, engine::node::remote_admin::run_backups(broker.core.clone()));
    } else {
        wait_for(&broker.core, &shared.stopping).await;
        stop_requests(&broker, &connections);
        wait_for(&broker.core, &shared.stopped).await;
        connections.close_all();
        return Ok(());
    }
    let mut sockets = Vec::new();
    for listener in &config.security.listeners {
        sockets.push(listener::listen(&broker, &listener.config).await.map_err(FatalError::Listen)?);
    }
    let addresses: Vec<SocketAddr> = sockets.iter().map(|socket| socket.local_address()).collect();
    let serve = async {
        reload::start(&broker).await.map_err(FatalError::Listen)?;
        if config.node.is_broker() {
            register(&broker, &addresses).await?;
        }
        let rates = listener::NodeRates::default();
        for (index, socket) in sockets.into_iter().enumerate() {
            broker.io().spawn(Class::Foreground, listener::accept(broker.clone(), socket, index, rates.clone()));
        }
        shared.set_image(broker.image().share());
        broker.core.link_identity().into_iter().for_each(|identity| _ = shared.link_identity.set(identity));
        shared.listening.store(true, Ordering::Release);
        ready(&broker.image().cluster_id, &addresses);
        future::pending::<Result<(), FatalError>>().await
    };
    let terminated = async {
        broker.io().terminated().await;
        Ok(())
    };
    future::or(serve, terminated).await?;
    tracing::info!("stopping");
    if broker.image().broker_values(broker.settings()).boolean("controlled.shutdown.enable") {
        broker.core.controlled_shutdown().await;
    }
    shared.stopping.store(true, Ordering::Release);
    broker.core.signal_serving_cores();
    stop_requests(&broker, &connections);
    shared.exit_holds.wait_for_release(broker.io(), limits::STOP_RESPONSE_TIME).await;
    let is_clean = broker.core.stop().await;
    let unfinished = shared.exit_holds.wait_for_release(broker.io(), limits::STOP_RESPONSE_TIME).await;
    if unfinished > 0 {
        tracing::info!(
            connections = unfinished,
            "closing connections whose clients have not received all responses; they may send those requests again"
        );
    }
    if !is_clean {
        return Err(FatalError::UncleanShutdown);
    }
    match config.has_volatile_storage {
        true => tracing::warn!("stopped, but the data is only in memory until a reboot: the node shut down cleanly"),
        false => tracing::info!("stopped, everything is on stable storage: the node shut down cleanly"),
    }
    // This comes last, because any core that returns may end the process, and the others would report success.
    shared.stopped.store(true, Ordering::Release);
    broker.core.signal_serving_cores();
    connections.close_all();
    Ok(())
}

/// Registers this broker and its advertised endpoints in the cluster metadata.
async fn register(broker: &Broker, listened_on: &[SocketAddr]) -> Result<(), FatalError> {
    let listeners = broker.config.security.listeners.iter().map(|listener| &listener.config).zip(listened_on);
    let endpoints =
        listeners.filter(|(config, _)| config.endpoint_type == EndpointType::Broker).map(|(config, address)| {
            let port = if config.advertised.port == 0 { address.port() } else { config.advertised.port };
            Endpoint { port, ..config.advertised.clone() }
        });
    let rack = broker.image().broker_values(broker.settings()).text("broker.rack").map(str::to_owned);
    match broker.core.register(endpoints.collect(), rack).await {
        Some(Ok(())) => Ok(()),
        Some(Err(api_error)) => {
            Err(FatalError::Register(api_error.message.unwrap_or_else(|| api_error.error.name().to_owned())))
        }
        None => Err(FatalError::UncleanShutdown),
    }
}

/// Waits until core 0 sets `flag`. Core 0 signals the cores that serve connections, and a metadata core polls.
async fn wait_for(core: &Core, flag: &AtomicBool) {
    while !flag.load(Ordering::Acquire) {
        let signals = core.signals();
        core.io().timeout(limits::REAPER_INTERVAL, signals.notified_since(signals.generation())).await;
    }
}

/// Spawns a task for each connection that the acceptor assigns to this core.
async fn receive_connections(broker: Rc<Broker>, connections: Rc<Connections>) {
    while !broker.is_stopping() {
        let (stream, origin) = broker.core.next_connection().await;
        broker.io().spawn(Class::Foreground, connection::serve(broker.clone(), connections.clone(), stream, origin));
    }
}

/// Makes this core's listeners and connections act on `SharedState::stopping`.
fn stop_requests(broker: &Broker, connections: &Connections) {
    broker.stopping.notify();
    connections.end_waits();
}

/// Registers the core's statistics for the metrics page and starts its liveness heartbeat.
fn start_heartbeat(io: &Io, shared: &SharedState) {
    shared.stats.lock().expect("the stats lock is not poisoned").insert(io.core(), io.stats().clone());
    shared.start_time_ms.get_or_init(|| io.wall_clock_ms());
    let task_io = io.clone();
    io.spawn(Class::Foreground, async move {
        let mut longest_runs = [Duration::ZERO; LONGEST_RUN_HEARTBEATS];
        for slot in (0..LONGEST_RUN_HEARTBEATS).cycle() {
            stats::record_heartbeat(&task_io);
            longest_runs[slot] = task_io.take_longest_run();
            let longest = longest_runs.iter().max().map_or(0, Duration::as_nanos);
            task_io.stats().longest_run_ns.set(longest as i64);
            task_io.sleep(limits::HEARTBEAT_INTERVAL).await;
        }
    });
}

/// Task that periodically updates this core's gauges. On core 0, it also samples the limits of the whole node, and logs
/// the limits that are nearly or completely used up on any core, and the stored settings that have no effect.
async fn publish_gauges(broker: Rc<Broker>, connections: Rc<Connections>) {
    let stats = broker.io().stats();
    let mut monitor = (broker.io().core() == 0).then(LimitMonitor::default);
    let mut iops_monitor = IopsMonitor::default();
    let mut bandwidth_monitor = BandwidthMonitor::default();
    let mut settings_monitor = SettingsMonitor::default();
    loop {
        broker.core.publish_stats();
        stats.connections.open.set(connections.count() as i64);
        broker.share_sessions.borrow().sample_limits();
        if let Some(monitor) = &mut monitor {
            broker.quotas.sample_limits();
            listener::sample_limits(&broker);
            let cores = broker.config.shared.core_stats();
            monitor.check(broker.io().now(), &cores);
            let shards = &cores[..broker.core.shards().min(cores.len())];
            let has_saturated_shard = iops_monitor.check(broker.io().now(), shards);
            bandwidth_monitor.check(broker.io().now(), shards, has_saturated_shard);
            broker.core_chooser.borrow_mut().sample(&cores);
            settings_monitor.check(&broker);
        }
        // Runs the `Publisher`, which therefore needs no timer of its own.
        broker.core.signals().notify();
        broker.io().sleep(limits::HEARTBEAT_INTERVAL).await;
    }
}
