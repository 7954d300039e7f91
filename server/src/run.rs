//! The broker's part on each core, from its start to its stop.
//!
//! Every core runs [`run_core`] over its [`Io`], in production and in simulation alike. Core 0 also accepts connections and
//! sees to the stop.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine::io::mailbox::Mailbox;
use engine::io::{Class, Io, LocalFuture};
use engine::metadata::brokers::{Endpoint, EndpointType};
use engine::node::{Core, Message};
use futures_lite::future;

use crate::broker::{Broker, BrokerConfig, Shared};
use crate::connection::{self, Connections};
use crate::security::reload;
use crate::{handlers, limits, listener};

/// Why a node does not run, in a sentence that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The engine cannot start: its directory, its disk or its metadata.
    #[error(transparent)]
    Start(#[from] engine::node::StartError),
    /// The listener cannot.
    #[error("{0}")]
    Listen(String),
    /// The metadata does not take the broker.
    #[error("this broker cannot be registered: {0}")]
    Register(String),
    /// It cannot be part of its cluster any more.
    #[error("{0}")]
    Expelled(String),
    /// It has stopped, but not cleanly: the reason has been told. What was acknowledged is on stable storage.
    #[error("stopped, but not cleanly: some records are in the journal alone, and the next start replays it")]
    Stop,
    /// The disk failed under it. What was acknowledged is on stable storage; the next start reads it back.
    #[error("the disk has failed ({0}); nothing more was acknowledged. Check the device, then start again")]
    Disk(String),
}

/// Runs the node's part on the core of `io`; returns when the node has stopped cleanly after SIGTERM or SIGINT,
/// on core 0 first and on the others soon after. `ready` is called on core 0 with the cluster's id and the
/// addresses of the listeners, once clients can connect.
///
/// # Errors
/// The sentence that says why the node cannot start or go on. The process must then leave.
pub async fn run_core(
    io: Io,
    mailbox: Mailbox<Message>,
    config: Arc<BrokerConfig>,
    ready: impl FnOnce(&str, &[SocketAddr]),
) -> Result<(), Failure> {
    // A node of a cluster may wait for the others for ever. A start can be cut off at any point.
    let called_off = async {
        match config.node.cluster.is_some() && io.core() == 0 {
            true => io.terminated().await,
            false => future::pending().await,
        }
        tracing::info!("stopped before it had started");
        Ok(None)
    };
    match future::or(async { start_core(io.clone(), mailbox, &config).await.map(Some) }, called_off).await? {
        Some(core) => run_started(core, config, ready).await,
        None => Ok(()),
    }
}

/// The first half of [`run_core`]: until the engine has started on all cores.
///
/// # Errors
/// The sentence that says why it cannot.
pub async fn start_core(io: Io, mailbox: Mailbox<Message>, config: &BrokerConfig) -> Result<Core, Failure> {
    keep_heart(&io, &config.shared);
    Ok(engine::node::start(io, mailbox, config.node.clone()).await?)
}

/// The second half of [`run_core`].
///
/// # Errors
/// The sentence that says why the node cannot go on.
pub async fn run_started(
    core: Core,
    config: Arc<BrokerConfig>,
    ready: impl FnOnce(&str, &[SocketAddr]),
) -> Result<(), Failure> {
    let work = async {
        match core.io().core() {
            // A broker's metadata core has no connections.
            metadata if metadata >= config.node.serving_cores() => wait_for(&core, &config.shared.stopped).await,
            first_or_other => serve(first_or_other == 0, core.clone(), config.clone(), Box::new(ready)).await?,
        }
        Ok(())
    };
    let expelled = async { Err(Failure::Expelled(core.expelled().await)) };
    future::or(work, future::or(async { Err(Failure::Disk(core.failed().await)) }, expelled)).await
}

/// Serves connections on this core until the node has stopped.
fn serve(
    first: bool,
    core: Core,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> LocalFuture<'_, Result<(), Failure>> {
    Box::pin(serve_until_stopped(first, core, config, ready))
}

/// Called with the cluster id and the listeners' addresses once the broker accepts connections.
type OnReady<'a> = Box<dyn FnOnce(&str, &[SocketAddr]) + 'a>;

async fn serve_until_stopped(
    first: bool,
    core: Core,
    config: Arc<BrokerConfig>,
    ready: OnReady<'_>,
) -> Result<(), Failure> {
    let shared = &config.shared;
    let broker = Broker::new(core, config.clone());
    let connections = Rc::new(Connections::default());
    broker.io().spawn(Class::Foreground, connection::janitor(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, connection::make_room(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, take_connections(broker.clone(), connections.clone()));
    broker.io().spawn(Class::Foreground, broker.lobby.clone().keep());
    broker.io().spawn(Class::Foreground, publish(broker.clone(), connections.clone()));
    if config.node.cluster.is_some() && config.node.is_broker() {
        broker.io().spawn(Class::Background, handlers::producer_ids::keep_ids_at_hand(broker.clone()));
    }
    if !first {
        wait_for(&broker.core, &shared.stopping).await;
        close(&broker, &connections);
        wait_for(&broker.core, &shared.stopped).await;
        return Ok(());
    }
    let mut sockets = Vec::new();
    for listener in &config.security.listeners {
        sockets.push(listener::listen(&broker, &listener.config).await.map_err(Failure::Listen)?);
    }
    let addresses: Vec<SocketAddr> = sockets.iter().map(|socket| socket.local_address()).collect();
    let serve = async {
        reload::start(&broker).await.map_err(Failure::Listen)?;
        if config.node.is_broker() {
            register(&broker, &addresses).await?;
        }
        for (place, socket) in sockets.into_iter().enumerate() {
            broker.io().spawn(Class::Foreground, listener::accept(broker.clone(), socket, place));
        }
        shared.listening.store(true, Ordering::Relaxed);
        ready(&broker.image().cluster_id, &addresses);
        future::pending::<Result<(), Failure>>().await
    };
    let terminated = async {
        broker.io().terminated().await;
        Ok(())
    };
    future::or(serve, terminated).await?;
    tracing::info!("stopping");
    if broker.image().broker_values(broker.settings()).boolean("controlled.shutdown.enable") {
        broker.core.give_up_leadership().await;
    }
    shared.stopping.store(true, Ordering::Relaxed);
    close(&broker, &connections);
    let is_clean = broker.core.stop().await;
    shared.stopped.store(true, Ordering::Relaxed);
    if !is_clean {
        return Err(Failure::Stop);
    }
    tracing::info!("stopped, everything is on stable storage");
    Ok(())
}

/// Has the metadata name this broker, and where clients reach it.
async fn register(broker: &Broker, listened_on: &[SocketAddr]) -> Result<(), Failure> {
    let listeners = broker.config.security.listeners.iter().map(|listener| &listener.config).zip(listened_on);
    let endpoints =
        listeners.filter(|(config, _)| config.endpoint_type == EndpointType::Broker).map(|(config, address)| {
            let port = if config.advertised.port == 0 { address.port() } else { config.advertised.port };
            Endpoint { port, ..config.advertised.clone() }
        });
    let rack = broker.image().broker_values(broker.settings()).text("broker.rack").map(str::to_owned);
    match broker.core.register(endpoints.collect(), rack).await {
        Some(Ok(())) => Ok(()),
        Some(Err(refusal)) => {
            Err(Failure::Register(refusal.message.unwrap_or_else(|| refusal.error.name().to_owned())))
        }
        None => Err(Failure::Stop),
    }
}

/// Looks at a flag that another core raises, now and then: a stop is in no hurry.
async fn wait_for(core: &Core, flag: &AtomicBool) {
    while !flag.load(Ordering::Relaxed) {
        core.io().sleep(limits::JANITOR_INTERVAL).await;
    }
}

/// Takes the connections that are handed to this core.
async fn take_connections(broker: Rc<Broker>, connections: Rc<Connections>) {
    while !broker.is_stopping() {
        let (stream, accepted) = broker.core.next_connection().await;
        broker.io().spawn(Class::Foreground, connection::serve(broker.clone(), connections.clone(), stream, accepted));
    }
}

fn close(broker: &Broker, connections: &Connections) {
    broker.stopping.ring();
    connections.close_all();
}

/// Gives the core's figures to those who show them, and has its heart beat from now on.
fn keep_heart(io: &Io, shared: &Shared) {
    shared.stats.lock().expect("no holder of the lock panics").push(io.stats().clone());
    let of_task = io.clone();
    io.spawn(Class::Foreground, async move {
        loop {
            of_task.stats().beat(of_task.now().0);
            of_task.sleep(limits::HEARTBEAT_INTERVAL).await;
        }
    });
}

/// Shows what is only a state every now and then, for ever.
async fn publish(broker: Rc<Broker>, connections: Rc<Connections>) {
    let stats = broker.io().stats();
    loop {
        broker.core.publish_figures();
        stats.connections.open.set(connections.count() as i64);
        broker.io().sleep(limits::HEARTBEAT_INTERVAL).await;
    }
}
