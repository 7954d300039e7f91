//! Accepts connections on core 0 and deals them out to the shards' cores in turn.
//!
//! The invariant: a connection is counted from its acceptance until its end, and no more than
//! `max.connections` are, but for one at each further listener; further ones wait in the kernel's queue. It reads nothing from them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;

use engine::io::{Class, Instant, Listener, Stream};
use engine::metadata::brokers::EndpointType;
use engine::metadata::quotas;
use engine::node::Accepted;

use crate::broker::Broker;
use crate::limits;
use crate::quota::{ConnectionRates, Windows};
use crate::security::listener::ListenerConfig;

/// Listens. Who connects waits in the kernel's queue until [`accept`].
///
/// # Errors
/// The sentence that says why it cannot listen there.
pub async fn listen(broker: &Broker, config: &ListenerConfig) -> Result<Listener, String> {
    let flag = if config.endpoint_type == EndpointType::Broker { "--listen" } else { "--controller-listen" };
    broker.io().listen(config.address).await.map_err(|error| cannot_listen(config.address, flag, &error))
}

fn cannot_listen(address: SocketAddr, flag: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => format!(
            "Port {} of {} is in use by another process; stop that one, or choose another with {flag}.",
            address.port(),
            address.ip()
        ),
        io::ErrorKind::AddrNotAvailable => {
            format!("{} is not an address of this machine; choose another with {flag}.", address.ip())
        }
        io::ErrorKind::PermissionDenied => {
            format!("This process may not listen on port {}; choose one from 1024 on with {flag}.", address.port())
        }
        _ => format!("Cannot listen on {address}: {error}."),
    }
}

/// Accepts connections for the listener with that place among the node's, until the node stops.
pub async fn accept(broker: Rc<Broker>, listener: Listener, place: usize) {
    let name = broker.config.security.listeners[place].config.name();
    let mut next = 0;
    let mut gate = Gate::new(&broker);
    let mut complaints = Complaints::default();
    while !broker.is_stopping() {
        wait_for_room(&broker, place, &mut complaints).await;
        let accepted = futures_lite::future::or(async { Some(listener.accept().await) }, async {
            broker.stopping.rung_since(0).await;
            None
        });
        match accepted.await {
            None => return,
            Some(Ok((stream, peer))) => {
                if let Some(stream) = gate.admit(&broker, stream, peer) {
                    deal(&broker, next, stream, Accepted { peer, listener: place });
                    next = (next + 1) % broker.config.node.serving_cores();
                }
                let pause = gate.pause(&broker, name);
                if !pause.is_zero() {
                    broker.io().sleep(pause).await;
                }
            }
            Some(Err(error)) => {
                // For want of descriptors or memory, say: those who connect wait in the kernel's queue.
                complaints
                    .say(broker.io().now(), || format!("connections cannot be accepted now, new ones wait: {error}"));
                broker.io().stats().connections.refused.resources.add(1);
                broker.io().sleep(limits::ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Holds back addresses that connect too often (`connection_creation_rate`), and all of them together
/// (`max.connection.creation.rate`).
struct Gate {
    rates: ConnectionRates,
    windows: Windows,
}

impl Gate {
    fn new(broker: &Broker) -> Gate {
        let image = broker.image();
        let windows = Windows::new(&image.broker_values(broker.settings()), "quota");
        Gate { rates: ConnectionRates::default(), windows }
    }

    /// The connection, unless its address has too many, or has had too many of late: then it is closed, the latter only after the time in
    /// which a new one would be too many again, or a window.
    fn admit(&mut self, broker: &Rc<Broker>, stream: Stream, peer: SocketAddr) -> Option<Stream> {
        let ip = peer.ip().to_canonical();
        if addresses(broker).get(&ip).copied().unwrap_or(0)
            >= broker.image().broker_values(broker.settings()).connections_of(ip)
        {
            broker.io().stats().connections.refused.address.add(1);
            return None;
        }
        let bound = quotas::connection_rate(&broker.image().quotas, ip);
        let Err(throttle) = self.rates.admit(broker.io().now(), self.windows, ip, bound) else { return Some(stream) };
        broker.io().stats().connections.refused.rate.add(1);
        // They have descriptors, and so count as connections.
        let shared = &broker.config.shared;
        if shared.held_back.load(Ordering::Relaxed) < limits::HELD_CONNECTIONS.min(broker.max_connections() / 8) {
            for count in [&shared.held_back, &shared.connections] {
                count.fetch_add(1, Ordering::Relaxed);
            }
            let (of_task, longest) = (broker.clone(), self.windows.length);
            broker.io().spawn(Class::Foreground, async move {
                of_task.io().sleep(longest.min(throttle)).await;
                drop(stream);
                for count in [&of_task.config.shared.held_back, &of_task.config.shared.connections] {
                    count.fetch_sub(1, Ordering::Relaxed);
                }
            });
        }
        None
    }

    /// How long to wait before the next connection is accepted.
    fn pause(&mut self, broker: &Broker, listener: &str) -> Duration {
        let image = broker.image();
        let bound = image.broker_values(broker.settings()).listener_bound(listener, "max.connection.creation.rate");
        if bound >= i64::from(i32::MAX) {
            return Duration::ZERO;
        }
        // As Kafka: no longer than a window, so that a bound that is raised acts soon.
        self.rates.pause(broker.io().now(), self.windows, bound as f64).min(self.windows.length)
    }
}

/// What is said of connections that must wait: one line a minute at most.
#[derive(Default)]
struct Complaints {
    said: Option<Instant>,
    unsaid: u64,
}

impl Complaints {
    fn say(&mut self, now: Instant, what: impl FnOnce() -> String) {
        if self.said.is_some_and(|said| now.since(said) < limits::COMPLAINTS_INTERVAL) {
            self.unsaid += 1;
            return;
        }
        self.said = Some(now);
        let (what, times_unsaid) = (what(), std::mem::take(&mut self.unsaid));
        tracing::warn!(times_unsaid, "{what}");
    }
}

async fn wait_for_room(broker: &Broker, place: usize, complaints: &mut Complaints) {
    let listener = &broker.config.security.listeners[place];
    let own = || {
        broker.image().broker_values(broker.settings()).listener_bound(listener.config.name(), "max.connections")
            as usize
    };
    let full = || {
        broker.config.shared.connections.load(Ordering::Relaxed) >= broker.max_connections()
            || listener.connections.load(Ordering::Relaxed) >= own()
    };
    if full() {
        let most = broker.max_connections().min(own());
        complaints.say(broker.io().now(), || {
            format!("all {most} connections are in use (max.connections, or what descriptors, memory and cores there are), new ones wait")
        });
    }
    while full() && !broker.is_stopping() {
        broker.io().sleep(limits::ACCEPT_PAUSE).await;
    }
}

fn deal(broker: &Broker, core: usize, stream: Stream, accepted: Accepted) {
    let stream = stream.detach().expect("nobody else has the stream yet");
    broker.config.shared.connections.fetch_add(1, Ordering::Relaxed);
    broker.config.security.listeners[accepted.listener].connections.fetch_add(1, Ordering::Relaxed);
    *addresses(broker).entry(accepted.peer.ip().to_canonical()).or_default() += 1;
    broker.io().stats().connections.accepted.add(1);
    broker.core.hand_over(core, stream, accepted);
}

/// A connection that was dealt out has ended.
pub fn on_end(broker: &Broker, accepted: Accepted) {
    broker.config.shared.connections.fetch_sub(1, Ordering::Relaxed);
    broker.config.security.listeners[accepted.listener].connections.fetch_sub(1, Ordering::Relaxed);
    let (mut addresses, ip) = (addresses(broker), accepted.peer.ip().to_canonical());
    let count = addresses.get_mut(&ip).expect("it was counted");
    *count -= 1;
    if *count == 0 {
        addresses.remove(&ip);
    }
}

fn addresses(broker: &Broker) -> MutexGuard<'_, BTreeMap<IpAddr, i64>> {
    broker.config.shared.addresses.lock().expect("no holder of the lock panics")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_a_minute_is_said() {
        let (mut complaints, mut said) = (Complaints::default(), 0);
        for tenth in 0..1500 {
            complaints.say(Instant(tenth * 100_000_000), || {
                said += 1;
                String::new()
            });
        }
        assert_eq!((said, complaints.unsaid), (3, 299));
    }
}
