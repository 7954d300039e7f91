//! The names of a cluster's brokers, and the order in which a client tries them.
//!
//! Invariant: no IP address outlives its connection. A broker that restarts may return at another address.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use engine_runtime::io::{Io, Stream};

use super::error::{retriable, within};
use super::security::Security;

/// How long a connection attempt may take if the name has a further address. It allows for one lost packet.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(1500);

/// A broker's host name and port. Each new connection resolves the name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Broker {
    /// The name for which the broker's certificate must be valid.
    pub(crate) host: Arc<str>,
    port: i32,
}

impl Broker {
    /// `host` is a name or an IP address, with or without brackets.
    pub fn new(host: &str, port: i32) -> Broker {
        Broker { host: host.trim_matches(['[', ']']).into(), port }
    }

    /// Parses `HOST:PORT`.
    pub fn parse(text: &str) -> Result<Broker> {
        let parts = text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        let (host, port) = parts.with_context(|| format!("invalid broker address {text:?} (expected HOST:PORT)"))?;
        Ok(Broker::new(host, port.into()))
    }

    /// Returns the current addresses of the name.
    pub async fn resolve(&self, io: &Io) -> Result<Vec<SocketAddr>> {
        io.resolve(&self.to_string()).await.context("cannot resolve the address")
    }

    /// Connects to any address of the name, with IPv4 first. If all fail, the error is that of the first.
    pub(crate) async fn connect(&self, io: &Io, cluster: &Cluster) -> Result<(Stream, SocketAddr)> {
        let mut addresses = self.resolve(io).await?;
        if let Some(refusal) = cluster.refusal_beyond_loopback {
            addresses.retain(|address| address.ip().to_canonical().is_loopback());
            ensure!(!addresses.is_empty(), refusal);
        }
        let count = addresses.len();
        if count > 1 {
            // A caller with a short timeout must not meet the same dead address in every attempt.
            addresses.rotate_left(io.random_u64() as usize % count);
            addresses.sort_by_key(SocketAddr::is_ipv6);
        }
        let mut first_error = None;
        for (index, &address) in addresses.iter().enumerate() {
            let attempt = async { io.connect(address).await.map_err(anyhow::Error::from) };
            let has_alternative = addresses.get(index + 1).is_some();
            let result = if has_alternative { within(io, ADDRESS_TIMEOUT, attempt).await } else { attempt.await };
            match result {
                Ok(stream) => return Ok((stream, address)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| retriable("the name has no address")))
    }
}

impl fmt::Display for Broker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Broker { host, port } = self;
        if host.contains(':') { write!(out, "[{host}]:{port}") } else { write!(out, "{host}:{port}") }
    }
}

/// The brokers and credentials of a cluster. All clones share the brokers that their clients discover.
#[derive(Clone)]
pub struct Cluster {
    /// The servers that the user has named. They stay in use, because all advertised brokers can be replaced.
    pub(crate) bootstrap: BTreeSet<Broker>,
    discovered: Arc<Mutex<Discovered>>,
    /// The TLS and SASL settings of all connections.
    pub security: Arc<Security>,
    /// How long an operation may take, including its retries.
    pub timeout: Duration,
    /// If set, connections go only to loopback addresses, and this is the error for a broker without one.
    pub refusal_beyond_loopback: Option<&'static str>,
}

#[derive(Default)]
pub(crate) struct Discovered {
    /// The brokers of the latest Metadata response, by id.
    pub(crate) advertised: BTreeMap<i32, Broker>,
    /// The server that last accepted a connection for requests to any broker. A new client tries it first.
    pub(crate) reachable: Option<Broker>,
}

impl Cluster {
    /// Describes a cluster, without contacting it.
    pub fn new(bootstrap: BTreeSet<Broker>, security: Arc<Security>, timeout: Duration) -> Cluster {
        Cluster { bootstrap, discovered: Arc::default(), security, timeout, refusal_beyond_loopback: None }
    }

    pub(crate) fn discovered(&self) -> MutexGuard<'_, Discovered> {
        self.discovered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the brokers of the latest Metadata response, by id.
    pub fn brokers(&self) -> BTreeMap<i32, Broker> {
        self.discovered().advertised.clone()
    }

    /// Returns the server to try after `previous`. Repeated calls go through all bootstrap servers and brokers.
    pub(crate) fn server_after(&self, previous: Option<&Broker>) -> Option<Broker> {
        let discovered = self.discovered();
        let all = self.bootstrap.iter().chain(discovered.advertised.values());
        let next = match previous {
            Some(previous) => all.clone().filter(|server| *server > previous).min(),
            None => discovered.reachable.as_ref(),
        };
        next.or(all.min()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_kept_without_a_lookup() {
        for text in ["absent.invalid:9092", "[::1]:9092", "10.0.0.1:1"] {
            assert_eq!(Broker::parse(text).unwrap().to_string(), text);
        }
        assert!(["host", "host:port", "host:65536"].iter().all(|text| Broker::parse(text).is_err()));
    }

    #[test]
    fn the_bootstrap_servers_and_the_latest_brokers_are_tried_in_turn() {
        let broker = |host: &str| Broker::new(host, 1);
        let security = Arc::new(Security { tls: None, credentials: None });
        let cluster = Cluster::new(["a", "d"].map(broker).into(), security, Duration::ZERO);
        let order = || {
            let servers = std::iter::successors(cluster.server_after(None), |it| cluster.server_after(Some(it)));
            String::from_iter(servers.take(5).map(|it| it.host.to_string()))
        };
        assert_eq!(order(), "adada");
        cluster.discovered().advertised = (1..).zip(["a", "b", "c"].map(broker)).collect();
        cluster.discovered().reachable = Some(broker("c"));
        assert_eq!(order(), "cdabc");
    }
}
