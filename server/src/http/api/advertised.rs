//! Checks whether the brokers accept connections at their advertised addresses.
//!
//! The admin API reaches the brokers through the inter-node port, so it works even if no client can connect. A node and
//! a client may see different networks, so a failure gives a warning and does not make the cluster unhealthy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use corelog_broker::addresses::host_and_port;

use crate::admin::clock::now;
use crate::admin::connection::connect;

/// The time for which a result is reused, and the time limit of an attempt.
const INTERVAL: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The most attempts that run at a time.
const MAX_ATTEMPTS: usize = 4;

struct Attempt {
    started_at: Instant,
    is_running: bool,
    /// The error of the last attempt that has ended.
    error: Option<String>,
}

/// The recent attempts to connect, by address.
#[derive(Default)]
pub(super) struct AdvertisedAddresses(Arc<Mutex<BTreeMap<String, Attempt>>>);

/// A loopback address usually stands for a port that a container publishes on the client's machine.
fn is_loopback(address: &str) -> bool {
    host_and_port(address)
        .is_some_and(|(host, _)| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

impl AdvertisedAddresses {
    /// Returns a warning if the last attempt to connect to `address` has failed. The attempts run in the background,
    /// because resolving a name has no time limit.
    pub(super) fn warning(&self, node: i32, address: &str) -> Option<String> {
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        attempts.retain(|_, it| it.is_running || now() < it.started_at + 2 * INTERVAL);
        let error = attempts.get(address).and_then(|it| it.error.clone());
        let is_due = attempts.get(address).is_none_or(|it| !it.is_running && now() >= it.started_at + INTERVAL);
        if is_due && !is_loopback(address) && attempts.values().filter(|it| it.is_running).count() < MAX_ATTEMPTS {
            let is_running = self.start(address.to_owned()).is_ok();
            attempts.insert(address.to_owned(), Attempt { started_at: now(), is_running, error: error.clone() });
        }
        Some(format!(
            "Node {node} advertises {address} to clients, but the node that serves this page cannot connect there: {}. \
             Run `corelog cluster status` on a client's machine, and correct --advertise if that fails too.",
            error?
        ))
    }

    fn start(&self, address: String) -> std::io::Result<()> {
        let attempts = self.0.clone();
        let attempt = move || {
            let error = connect(&address, now() + TIMEOUT).err().map(|error| error.to_string());
            let ended = Attempt { started_at: now(), is_running: false, error };
            attempts.lock().unwrap_or_else(PoisonError::into_inner).insert(address, ended);
        };
        std::thread::Builder::new().name("advertised".into()).spawn(attempt).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::clock::sleep;

    #[test]
    fn only_a_failure_beyond_loopback_gives_a_warning() {
        let addresses = AdvertisedAddresses::default();
        // Linux refuses a TCP connection to a multicast address without sending a packet.
        let warning = (0..6_000).find_map(|_| {
            sleep(Duration::from_millis(10));
            assert_eq!(addresses.warning(2, "127.0.0.1:1"), None);
            addresses.warning(1, "224.0.0.1:9092")
        });
        assert!(warning.unwrap().starts_with("Node 1 advertises 224.0.0.1:9092 to clients"));
    }
}
