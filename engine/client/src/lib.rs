//! A small Kafka client on the runtime's `Io`: connections, authentication, metadata, coordinators and retries.
//!
//! loadgen and mirrors are built on this client, and the admin client shares its SCRAM steps. The client works with any Kafka
//! broker, so it must not know Corelog's storage, metadata or private APIs.
//!
//! Start from [`Cluster`], which says how to reach the brokers. Each thread makes one [`Client`] from it, which opens
//! [`Connection`]s.

pub mod admin;
pub mod connection;
mod coordinator;
pub mod error;
pub mod group;
pub mod metadata;
pub mod sasl;
pub mod scram;
pub mod security;
pub mod transaction;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use engine_runtime::io::local::FifoLock;
use engine_runtime::io::{Instant, Io};
use wire::protocol::Request;

use connection::Connection;
use error::{is_retriable, within};
use metadata::Topic;
use security::Security;

const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// How long the clients of a thread share the result of one metadata refresh.
const METADATA_MAX_AGE: Duration = Duration::from_millis(25);
/// How long a metadata refresh waits for a broker. The next refresh tries another broker.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// A broker's endpoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Broker {
    /// The resolved address to connect to.
    pub address: SocketAddr,
    /// The name for which the broker's certificate must be valid.
    pub(crate) host: Arc<str>,
}

impl Broker {
    /// Resolves `HOST:PORT`. Blocks the thread.
    pub fn parse(name: &str) -> Result<Broker> {
        let addresses = name.to_socket_addrs();
        let addresses =
            addresses.with_context(|| format!("cannot resolve broker address {name:?} (expected HOST:PORT)"))?;
        Broker::prefer_ipv4(name.rsplit_once(':').map_or(name, |(host, _)| host), addresses.collect())
    }

    /// Resolves a host and a port without blocking the thread.
    pub async fn resolve(io: &Io, host: &str, port: i32) -> Result<Broker> {
        let host = host.trim_matches(['[', ']']);
        let name = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let addresses = io.resolve(&name).await;
        Broker::prefer_ipv4(host, addresses.with_context(|| format!("cannot resolve the address {name}"))?)
    }

    fn prefer_ipv4(host: &str, addresses: Vec<SocketAddr>) -> Result<Broker> {
        let address = addresses.into_iter().min_by_key(SocketAddr::is_ipv6);
        let address = address.with_context(|| format!("{host:?} resolves to no address"))?;
        Ok(Broker { address, host: host.trim_matches(['[', ']']).into() })
    }
}

/// The addresses and credentials of a cluster.
#[derive(Clone)]
pub struct Cluster {
    /// Never empty.
    pub brokers: Vec<Broker>,
    /// The TLS and SASL settings of all connections.
    pub security: Arc<Security>,
    /// How long an operation may take, including its retries.
    pub timeout: Duration,
}

/// The time and the result of a metadata refresh.
type Refresh = (Instant, Option<Rc<Topic>>);

/// One thread's access to a cluster.
pub struct Client {
    /// The `Io` of the client's thread.
    pub io: Io,
    /// How the client reaches the brokers.
    pub cluster: Cluster,
    /// An idle connection, for requests that any broker can handle.
    idle: Cell<Option<Connection>>,
    next_broker: Cell<usize>,
    refreshing: FifoLock,
    refreshed: RefCell<BTreeMap<String, Refresh>>,
}

impl Client {
    /// Creates a client. It connects only when it has a request to send.
    pub fn new(io: Io, cluster: Cluster) -> Rc<Client> {
        let (idle, next_broker, refreshing, refreshed) = Default::default();
        Rc::new(Client { io, cluster, idle, next_broker, refreshing, refreshed })
    }

    /// Opens an authenticated connection, without retries.
    pub async fn connect(&self, broker: &Broker) -> Result<Connection> {
        let opened = Box::pin(Connection::open(&self.io, broker, &self.cluster, connection::CLIENT_ID)).await;
        opened.with_context(|| format!("cannot connect to {}", broker.address))
    }

    /// Sends a request to any broker, once. After an error, the next call uses another broker.
    async fn call_any<'q, R: Request<'q>, T>(
        &self,
        request: &R,
        read: impl FnOnce(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut connection = match self.idle.take() {
            Some(connection) => connection,
            None => {
                let next = self.next_broker.replace(self.next_broker.get() + 1);
                self.connect(&self.cluster.brokers[next % self.cluster.brokers.len()]).await?
            }
        };
        let value = connection.call(request, read).await?;
        self.idle.set(Some(connection));
        Ok(value)
    }

    /// Repeats `attempt` until it succeeds, fails permanently, or the cluster's timeout has passed.
    async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let (deadline, mut backoff) = (self.io.now() + self.cluster.timeout, MIN_BACKOFF);
        loop {
            match attempt().await {
                Err(error) if is_retriable(&error) && self.io.now() < deadline => self.io.sleep(backoff).await,
                result => return result,
            }
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// Returns a topic's current leaders, or `None` if they cannot be fetched at the moment.
    pub async fn refresh(&self, name: &str) -> Option<Rc<Topic>> {
        let _guard = self.refreshing.lock().await;
        if let Some((at, topic)) = self.refreshed.borrow().get(name)
            && self.io.now().since(*at) < METADATA_MAX_AGE
        {
            return topic.clone();
        }
        let metadata = within(&self.io, REFRESH_TIMEOUT, metadata::fetch(self, &[name.to_owned()])).await;
        let topic = metadata.ok().and_then(|mut metadata| metadata.topics.pop()).map(Rc::new);
        self.refreshed.borrow_mut().insert(name.to_owned(), (self.io.now(), topic.clone()));
        topic
    }
}
