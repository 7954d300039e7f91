//! A small Kafka client on the runtime's `Io`: connections, authentication, metadata, coordinators and retries.
//!
//! loadgen and mirrors are built on this client, and the admin client shares its SASL steps. The client works with any
//! Kafka broker, so it must not know Corelog's storage, metadata or private APIs.
//!
//! Start from [`Cluster`], which says how to reach the brokers. Each thread makes one [`Client`] from it, which opens
//! [`Connection`]s.

pub mod admin;
mod cluster;
pub mod connection;
mod coordinator;
pub mod error;
pub mod group;
pub mod metadata;
pub mod quota;
pub mod sasl;
pub mod scram;
pub mod security;
pub mod transaction;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use engine_runtime::io::local::FifoLock;
use engine_runtime::io::{Instant, Io};
use wire::protocol::Request;

pub use cluster::{Broker, Cluster};
use connection::Connection;
use error::{is_retriable, within};
use metadata::Topic;

const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// How long the clients of a thread share the result of one metadata refresh.
const METADATA_MAX_AGE: Duration = Duration::from_millis(25);
/// How long a metadata refresh waits for a broker. The next refresh tries another broker.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The server of the latest attempt to open such a connection.
    last_tried: Cell<Option<Broker>>,
    refreshing: FifoLock,
    refreshed: RefCell<BTreeMap<String, Refresh>>,
}

impl Client {
    /// Creates a client. It connects only when it has a request to send.
    pub fn new(io: Io, cluster: Cluster) -> Rc<Client> {
        let (idle, last_tried, refreshing, refreshed) = Default::default();
        Rc::new(Client { io, cluster, idle, last_tried, refreshing, refreshed })
    }

    /// Opens an authenticated connection, without retries.
    pub async fn connect(&self, broker: &Broker) -> Result<Connection> {
        let opened = Box::pin(Connection::open(&self.io, broker, &self.cluster, connection::CLIENT_ID)).await;
        opened.with_context(|| format!("cannot connect to {broker}"))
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
                let server = self.cluster.server_after(self.last_tried.take().as_ref());
                let server = server.context("there is no bootstrap server")?;
                self.last_tried.set(Some(server.clone()));
                let connection = self.connect(&server).await?;
                self.cluster.discovered().reachable = Some(server);
                connection
            }
        };
        let value = connection.call(request, read).await?;
        self.idle.set(Some(connection));
        Ok(value)
    }

    /// Repeats `attempt` until it succeeds, fails permanently, or the cluster's timeout has passed.
    pub async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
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
