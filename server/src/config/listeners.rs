//! Builds the listener configuration from `--listen` and `--advertise`, or from Kafka's `listeners` and related
//! configs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use engine::metadata::brokers::{CLUSTER_LISTENER, Endpoint};

use super::host_and_port;
use crate::security::listener::{ListenerConfig, Protocol};
use crate::security::node::METRICS_LISTENER;
use crate::security::scope::{Configs, Scope};

/// Splits `[NAME://]HOST:PORT` into the upper-case name, if any, and the address. As in Kafka, an empty host means
/// `0.0.0.0`.
pub(super) fn split(listener: &str) -> (Option<String>, String) {
    let (name, address) = match listener.trim().split_once("://") {
        Some((name, address)) => (Some(name.to_ascii_uppercase()), address),
        None => (None, listener.trim()),
    };
    let is_wildcard = address.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok());
    (name, if is_wildcard { format!("0.0.0.0{address}") } else { address.to_owned() })
}

/// Returns the security protocol of listener `name`: its entry in `listener.security.protocol.map`, or else the
/// protocol with that name.
pub(super) fn protocol_of(name: &str, configs: &Configs) -> Option<Protocol> {
    let map = Scope::global(configs).list("listener.security.protocol.map");
    let mapped = map
        .iter()
        .filter_map(|entry| entry.split_once(':'))
        .find(|(listener_name, _)| listener_name.trim().eq_ignore_ascii_case(name));
    Protocol::from_name(mapped.map_or(name, |(_, protocol)| protocol))
}

/// Builds the broker's client listeners. `resolve` converts `HOST:PORT` to the socket address to bind.
pub(super) fn read(
    listen: &[String],
    advertise: &[String],
    configs: &Configs,
    resolve: impl Fn(&str) -> Result<SocketAddr, String>,
) -> Result<Vec<ListenerConfig>, String> {
    let name_of = |name: Option<String>| name.unwrap_or_else(|| Protocol::Plaintext.name().to_owned());
    // With a single listener, an unnamed advertised address refers to that listener.
    let only = if let [only] = listen { split(only).0 } else { None };
    let mut advertised_by_name: BTreeMap<String, String> =
        advertise.iter().map(|it| split(it)).map(|(name, at)| (name_of(name.or(only.clone())), at)).collect();
    let mut listeners: Vec<ListenerConfig> = Vec::new();
    for (name, given) in listen.iter().map(|it| split(it)) {
        let (name, address) = (name_of(name), resolve(&given)?);
        let is_name =
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if !is_name || [CLUSTER_LISTENER, METRICS_LISTENER].contains(&name.as_str()) {
            return Err(format!(
                "Invalid listener name \"{name}\"; use only letters, digits, _ and -. The names \
                 {CLUSTER_LISTENER} and {METRICS_LISTENER} are reserved."
            ));
        }
        if listeners.iter().any(|other| other.name() == name) {
            return Err(format!(
                "Two listeners are named {name}; give each a unique name with NAME://HOST:PORT and \
                 listener.security.protocol.map."
            ));
        }
        let protocol = protocol_of(&name, configs).ok_or_else(|| {
            format!(
                "The listener {name} has no security protocol; name it PLAINTEXT, SSL, SASL_PLAINTEXT or \
                 SASL_SSL, or set listener.security.protocol.map={name}:SSL."
            )
        })?;
        // Advertise the host name unresolved, because TLS clients check it against the certificate.
        let as_given = host_and_port(&given).map(|_| given).filter(|_| protocol.has_tls());
        let (host, port) =
            advertised("--advertise", advertised_by_name.remove(&name).or(as_given).as_deref(), address)?;
        listeners.push(ListenerConfig {
            advertised: Endpoint { listener: name, host, port },
            ..ListenerConfig::new(protocol, address)
        });
    }
    match advertised_by_name.keys().next() {
        Some(name) => {
            Err(format!("The listener name {name} is advertised, but there is no such listener; add it with --listen."))
        }
        None => Ok(listeners),
    }
}

/// Returns the host and port to advertise: `flag` if given, otherwise `listen`. Rejects wildcard addresses. `name` is
/// the flag's name, for error messages.
pub(super) fn advertised(name: &str, flag: Option<&str>, listen: SocketAddr) -> Result<(String, u16), String> {
    let (host, port) = match flag {
        Some(address) => host_and_port(address)
            .ok_or_else(|| format!("{name} {address} is not HOST:PORT, for example broker1.example.org:9092."))?,
        None => (listen.ip().to_string(), listen.port()),
    };
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "The advertised host {host} is a wildcard address, which clients cannot connect to; set a reachable \
             address with {name} HOST:PORT."
        ));
    }
    Ok((host, port))
}
