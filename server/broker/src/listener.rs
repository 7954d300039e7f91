//! Accepts connections on core 0 and distributes them to the cores that serve clients. Never reads from a connection.
//!
//! A connection counts towards `max.connections` from accept until close. At the limit, further clients wait in the
//! kernel's backlog.
//!
//! Invariant: with N listeners accepting concurrently, the limit is exceeded by at most N - 1 connections.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::node::{Accepted, Origin};
use engine_metadata::brokers::EndpointType;
use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::quotas;
use engine_runtime::io::{Class, Instant, Listener, Stream, WarningThrottle};
use engine_runtime::stats::limits::{Limit, Usage};

use crate::broker::Broker;
use crate::limits;
use crate::quota::{ConnectionRates, SampleWindows};
use crate::security::listener::ListenerConfig;

/// Binds a listener's socket. Clients wait in the kernel's backlog until [`accept`] runs.
///
/// # Errors
/// A message that explains why the address cannot be bound.
pub async fn listen(broker: &Broker, config: &ListenerConfig) -> Result<Listener, String> {
    let flag = if config.endpoint_type == EndpointType::Broker { "--listen" } else { "--controller-listen" };
    broker.io().listen(config.address).await.map_err(|error| cannot_listen(config.address, flag, &error))
}

fn cannot_listen(address: SocketAddr, flag: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "Port {} of address {} is in use by another process; stop that process, or choose another port with \
             {flag}.",
            address.port(),
            address.ip()
        ),
        io::ErrorKind::AddrNotAvailable => {
            format!(
                "The listen address {} is not an address of this machine; choose another with {flag}.",
                address.ip()
            )
        }
        io::ErrorKind::PermissionDenied => {
            format!(
                "This process may not listen on port {}; choose a port of 1024 or higher with {flag}.",
                address.port()
            )
        }
        _ => format!("Cannot listen on {address}: {error}."),
    }
}

/// The connection rates of the whole node, which all its listeners share.
pub type NodeRates = Rc<RefCell<ConnectionRates>>;

/// Accepts connections on the node's listener number `index` until the node stops.
pub async fn accept(broker: Rc<Broker>, listener: Listener, index: usize, node_rates: NodeRates) {
    let name = broker.config.security.listeners[index].config.name();
    let mut limiter = ConnectionLimiter::new(&broker.image().broker_values(broker.settings()), node_rates);
    let warnings = WarningThrottle::new(limits::ACCEPT_WARNING_INTERVAL);
    while !broker.is_stopping() {
        wait_for_capacity(&broker, index).await;
        let accepted = futures_lite::future::or(async { Some(listener.accept().await) }, async {
            broker.stopping.notified_since(0).await;
            None
        });
        match accepted.await {
            None => return,
            Some(Ok((stream, peer))) => {
                if let Some(stream) = limiter.admit(&broker, stream, peer) {
                    assign_to_core(&broker, stream, Accepted { peer, listener: index });
                }
                let pause = limiter.pause(broker.io().now(), &broker.image().broker_values(broker.settings()), name);
                if !pause.is_zero() {
                    broker.io().sleep(pause).await;
                }
            }
            Some(Err(error)) => {
                // Typically out of file descriptors or memory. New clients wait in the kernel's backlog.
                if let Some(suppressed) = warnings.admit(broker.io().now()) {
                    tracing::warn!(
                        suppressed,
                        "cannot accept connections ({error}); new clients wait while the broker retries"
                    );
                }
                broker.io().stats().connections.rejected.resources.add(1);
                broker.io().sleep(limits::ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Enforces the per-IP connection limit, the per-IP rate quota (`connection_creation_rate`) and the rate limits of the
/// node and of one listener (`max.connection.creation.rate`).
struct ConnectionLimiter {
    node_rates: NodeRates,
    listener_rates: ConnectionRates,
    windows: SampleWindows,
}

impl ConnectionLimiter {
    fn new(values: &BrokerValues<'_>, node_rates: NodeRates) -> ConnectionLimiter {
        let windows = SampleWindows::new(values, "quota");
        ConnectionLimiter { node_rates, listener_rates: ConnectionRates::default(), windows }
    }

    /// Applies the per-IP limits to a new connection. Returns the stream if it is allowed, or `None` in either of these
    /// cases:
    /// - The address has too many connections. The new one is closed immediately.
    /// - The address exceeds its connection rate quota. The connection is closed after the throttle time, which is
    ///   capped at one quota window.
    fn admit(&mut self, broker: &Rc<Broker>, stream: Stream, peer: SocketAddr) -> Option<Stream> {
        let ip = peer.ip().to_canonical();
        if has_too_many_from(broker, ip) {
            return None;
        }
        let limit = quotas::connection_rate(&broker.image().quotas, ip);
        let admitted = self.node_rates.borrow_mut().admit(broker.io().now(), self.windows, ip, limit);
        let Err(throttle) = admitted else { return Some(stream) };
        broker.io().stats().connections.rejected.rate.add(1);
        // Throttled connections hold file descriptors, so they count against the connection limit.
        let shared = &broker.config.shared;
        if shared.throttled_connections.load(Ordering::Relaxed)
            < limits::MAX_THROTTLED_CONNECTIONS.min(broker.max_connections() / 8)
        {
            for count in [&shared.throttled_connections, &shared.connections] {
                count.fetch_add(1, Ordering::Relaxed);
            }
            let (task_broker, max_delay) = (broker.clone(), self.windows.length);
            broker.io().spawn(Class::Foreground, async move {
                task_broker.io().sleep(max_delay.min(throttle)).await;
                drop(stream);
                for count in [&task_broker.config.shared.throttled_connections, &task_broker.config.shared.connections]
                {
                    count.fetch_sub(1, Ordering::Relaxed);
                }
            });
        }
        None
    }

    /// Returns how long to wait before the next accept, to honour `max.connection.creation.rate`.
    fn pause(&mut self, now: Instant, values: &BrokerValues<'_>, listener: &str) -> Duration {
        const LIMIT: &str = "max.connection.creation.rate";
        let windows = self.windows;
        let pause = |rates: &mut ConnectionRates, limit: i64| match limit < i64::from(i32::MAX) {
            true => rates.pause(now, windows, limit as f64),
            false => Duration::ZERO,
        };
        let for_node = pause(&mut self.node_rates.borrow_mut(), values.number(LIMIT));
        let for_listener = pause(&mut self.listener_rates, values.listener_limit(listener, LIMIT));
        // As in Kafka, pause for at most one window, so that raising the limit takes effect quickly.
        for_node.max(for_listener).min(windows.length)
    }
}

/// Returns true, and counts a rejection, if `ip` has reached `max.connections.per.ip`.
fn has_too_many_from(broker: &Broker, ip: IpAddr) -> bool {
    let count = addresses(broker).get(&ip).copied().unwrap_or(0);
    let has_too_many = count >= broker.image().broker_values(broker.settings()).max_connections_from(ip);
    if has_too_many {
        broker.io().stats().connections.rejected.address.add(1);
        broker.io().stats().limits[Limit::ConnectionsPerIp].count_reached(1);
    }
    has_too_many
}

/// Returns the use of the two connection limits that apply to listener number `index`: the node's and its own.
fn connection_usage(broker: &Broker, index: usize) -> [Usage; 2] {
    let listener = &broker.config.security.listeners[index];
    let own = broker.image().broker_values(broker.settings()).listener_limit(listener.config.name(), "max.connections");
    [
        Usage { used: broker.config.shared.connections.load(Ordering::Relaxed), capacity: broker.max_connections() },
        Usage { used: listener.connections.load(Ordering::Relaxed), capacity: own as usize },
    ]
}

/// Publishes the use of the fullest connection limit, and of the address with the most connections.
pub(crate) fn sample_limits(broker: &Broker) {
    warn_of_links(broker);
    let limits = &broker.io().stats().limits;
    let all = (0..broker.config.security.listeners.len()).flat_map(|index| connection_usage(broker, index));
    let fullest = all.reduce(|fullest, next| if next.ratio() > fullest.ratio() { next } else { fullest });
    let Usage { used, capacity } = fullest.unwrap_or_default();
    limits[Limit::Connections].sample(used, capacity);

    let image = broker.image();
    let values = image.broker_values(broker.settings());
    let largest = addresses(broker).iter().map(|(ip, count)| (*count as usize, *ip)).max();
    let capacity =
        largest.map_or_else(|| values.number("max.connections.per.ip"), |(_, ip)| values.max_connections_from(ip));
    let largest = largest.map(|(count, ip)| (count, ip.to_string()));
    let largest = largest.as_ref().map(|(count, ip)| (*count, ip.as_str()));
    limits[Limit::ConnectionsPerIp].sample_largest(largest, capacity as usize);
}

/// Warns once if the connections to other nodes can take most of the descriptors that the logs leave.
fn warn_of_links(broker: &Broker) {
    let Some(limit) = broker.config.node.descriptors else { return };
    let links = broker.inter_node_descriptors(limit);
    if links > limit / 3 && !broker.has_warned_of_links.replace(true) {
        tracing::warn!(
            limit,
            links,
            "the connections to other brokers need much of the open file limit, so few client connections are accepted, \
             and replication may fail; raise the limit to at least {} (ulimit -n, LimitNOFILE=), or use fewer --cores",
            4 * links
        );
    }
}

async fn wait_for_capacity(broker: &Broker, index: usize) {
    let full = || connection_usage(broker, index).iter().any(|usage| usage.used >= usage.capacity);
    if full() {
        broker.io().stats().limits[Limit::Connections].count_reached(1);
    }
    while (full() || !broker.core.memory_budget().admits_state()) && !broker.is_stopping() {
        broker.io().sleep(limits::ACCEPT_PAUSE).await;
    }
}

fn assign_to_core(broker: &Broker, stream: Stream, accepted: Accepted) {
    let core = broker.core_chooser.borrow_mut().choose(broker.io().random_u64());
    let stream = stream.detach().expect("a newly accepted stream has no other references");
    count(broker, accepted);
    broker.core.hand_over(core, stream, Origin::Listener(accepted));
}

/// Counts a connection of the HTTP API as one that a listener has accepted.
///
/// # Errors
/// The name of the setting whose limit has been reached.
pub(crate) fn try_count(broker: &Broker, accepted: Accepted) -> Result<(), &'static str> {
    if connection_usage(broker, accepted.listener).iter().any(|usage| usage.used >= usage.capacity) {
        broker.io().stats().limits[Limit::Connections].count_reached(1);
        return Err("max.connections");
    }
    if has_too_many_from(broker, accepted.peer.ip().to_canonical()) {
        return Err("max.connections.per.ip");
    }
    count(broker, accepted);
    Ok(())
}

fn count(broker: &Broker, accepted: Accepted) {
    broker.config.shared.connections.fetch_add(1, Ordering::Relaxed);
    broker.config.security.listeners[accepted.listener].connections.fetch_add(1, Ordering::Relaxed);
    *addresses(broker).entry(accepted.peer.ip().to_canonical()).or_default() += 1;
    broker.io().stats().connections.accepted.add(1);
}

/// Removes a closed connection from the node, listener and per-IP counts.
pub fn on_close(broker: &Broker, accepted: Accepted) {
    broker.config.shared.connections.fetch_sub(1, Ordering::Relaxed);
    broker.config.security.listeners[accepted.listener].connections.fetch_sub(1, Ordering::Relaxed);
    let (mut addresses, ip) = (addresses(broker), accepted.peer.ip().to_canonical());
    let count = addresses.get_mut(&ip).expect("the connection's address was counted on accept");
    *count -= 1;
    if *count == 0 {
        addresses.remove(&ip);
    }
}

fn addresses(broker: &Broker) -> MutexGuard<'_, BTreeMap<IpAddr, i64>> {
    broker.config.shared.connections_by_ip.lock().expect("the connection count lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many connections the listeners `A` and `B` accept in turn until each must pause.
    fn bursts(name: &str, limit: &str) -> [usize; 2] {
        let configs = BTreeMap::from([(name.to_owned(), limit.to_owned())]);
        let values = BrokerValues::default().with(true, &configs);
        let node_rates = NodeRates::default();
        ["A", "B"].map(|listener| {
            let mut limiter = ConnectionLimiter::new(&values, node_rates.clone());
            (0..100).take_while(|_| limiter.pause(Instant(0), &values, listener).is_zero()).count()
        })
    }

    #[test]
    fn listeners_share_the_rate_limit_of_the_node_but_not_their_own() {
        assert_eq!(bursts("max.connection.creation.rate", "2"), [20, 0]);
        assert_eq!(bursts("listener.name.a.max.connection.creation.rate", "2"), [20, 100]);
        assert_eq!(bursts("listener.name.b.max.connection.creation.rate", "2"), [100, 20]);
    }
}
