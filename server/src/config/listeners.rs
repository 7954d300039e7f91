//! Which listeners there are, by `--listen` and `--advertise`, or by Kafka's `listeners` and its like.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use engine::metadata::brokers::{CLUSTER_LISTENER, Endpoint};

use super::host_and_port;
use crate::security::listener::{ListenerConfig, Protocol};
use crate::security::node::METRICS_LISTENER;
use crate::security::scope::{Configs, Scope};

/// `[NAME://]HOST:PORT` as the name in capitals, if any, and the address. Kafka's empty host is every address.
pub(super) fn split(listener: &str) -> (Option<String>, String) {
    let (name, address) = match listener.trim().split_once("://") {
        Some((name, address)) => (Some(name.to_ascii_uppercase()), address),
        None => (None, listener.trim()),
    };
    let is_of_all = address.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok());
    (name, if is_of_all { format!("0.0.0.0{address}") } else { address.to_owned() })
}

/// That which `listener.security.protocol.map` gives the name, or which has that name.
pub(super) fn protocol_of(name: &str, configs: &Configs) -> Option<Protocol> {
    let map = Scope::of_all(configs).list("listener.security.protocol.map");
    let mapped =
        map.iter().filter_map(|entry| entry.split_once(':')).find(|(of, _)| of.trim().eq_ignore_ascii_case(name));
    Protocol::named(mapped.map_or(name, |(_, protocol)| protocol))
}

/// Those of a broker's clients. `resolve` gives the address to listen on.
pub(super) fn read(
    listen: &[String],
    advertise: &[String],
    configs: &Configs,
    resolve: impl Fn(&str) -> Result<SocketAddr, String>,
) -> Result<Vec<ListenerConfig>, String> {
    let name_of = |name: Option<String>| name.unwrap_or_else(|| Protocol::Plaintext.name().to_owned());
    // With one listener there is no doubt which is meant.
    let only = if let [only] = listen { split(only).0 } else { None };
    let mut told: BTreeMap<String, String> =
        advertise.iter().map(|it| split(it)).map(|(name, at)| (name_of(name.or(only.clone())), at)).collect();
    let mut listeners: Vec<ListenerConfig> = Vec::new();
    for (name, given) in listen.iter().map(|it| split(it)) {
        let (name, address) = (name_of(name), resolve(&given)?);
        let is_name =
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if !is_name || [CLUSTER_LISTENER, METRICS_LISTENER].contains(&name.as_str()) {
            return Err(format!(
                "No listener can have the name \"{name}\"; take letters, digits, _ and -, and not {CLUSTER_LISTENER} or {METRICS_LISTENER}."
            ));
        }
        if listeners.iter().any(|other| other.name() == name) {
            return Err(format!(
                "Two listeners have the name {name}; give each its own, as NAME://HOST:PORT with listener.security.protocol.map."
            ));
        }
        let protocol = protocol_of(&name, configs).ok_or_else(|| {
            format!("The listener {name} has no protocol; name it PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL, or set listener.security.protocol.map={name}:SSL.")
        })?;
        // Under TLS clients compare the name that they are told with the certificate's.
        let as_given = host_and_port(&given).map(|_| given).filter(|_| protocol.has_tls());
        let (host, port) = advertised("--advertise", told.remove(&name).or(as_given).as_deref(), address)?;
        listeners.push(ListenerConfig {
            advertised: Endpoint { listener: name, host, port },
            ..ListenerConfig::new(protocol, address)
        });
    }
    match told.keys().next() {
        Some(name) => Err(format!("{name} is advertised, and there is no such listener; see --listen.")),
        None => Ok(listeners),
    }
}

/// What others are told by the flag of that name: they connect to this address after the first one.
pub(super) fn advertised(name: &str, flag: Option<&str>, listen: SocketAddr) -> Result<(String, u16), String> {
    let (host, port) = match flag {
        Some(address) => host_and_port(address)
            .ok_or_else(|| format!("{name} {address} is not HOST:PORT, for example broker1.example.org:9092."))?,
        None => (listen.ip().to_string(), listen.port()),
    };
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "{host} stands for every address of this machine, and clients cannot connect to that: name the one they \
             shall use with {name} HOST:PORT."
        ));
    }
    Ok((host, port))
}
