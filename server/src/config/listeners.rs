//! Builds the listener configuration from `--listen` and `--advertise`, or from Kafka's `listeners` and related
//! configs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use corelog_broker::addresses::parse_address;
use corelog_broker::security::listener::{ListenerConfig, Protocol};
use corelog_broker::security::node::HTTP_LISTENER;
use corelog_broker::security::scope::{Configs, Scope};
use engine_metadata::brokers::{CLUSTER_LISTENER, Endpoint};
use engine_runtime::io::linux::canonical_host_name;

/// Splits `[NAME://]HOST:PORT` into the upper-case name, if any, and the address. The host may be empty.
pub(super) fn split(listener: &str) -> (Option<String>, String) {
    match listener.trim().split_once("://") {
        Some((name, address)) => (Some(name.to_ascii_uppercase()), address.to_owned()),
        None => (None, listener.trim().to_owned()),
    }
}

/// Returns the address to bind for `address`. As in Kafka, an empty host means every IPv4 and IPv6 address.
pub(super) fn bindable(address: &str) -> String {
    let has_no_host = address.strip_prefix(':').is_some_and(|port| port.parse::<u16>().is_ok());
    if has_no_host { format!("[::]{address}") } else { address.to_owned() }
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
///
/// `is_from_kafka` says that `listen` is the value of `listeners`. The host `0.0.0.0` then includes IPv6, as it does in
/// Java, and needs no advertised address of its own if another listener has one.
pub(super) fn read(
    listen: &[String],
    advertise: &[String],
    is_from_kafka: bool,
    is_insecure: bool,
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
        let (name, mut address) = (name_of(name), resolve(&given)?);
        let is_name =
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        if !is_name || [CLUSTER_LISTENER, HTTP_LISTENER].contains(&name.as_str()) {
            return Err(format!(
                "Invalid listener name \"{name}\"; use only letters, digits, _ and -. The names \
                 {CLUSTER_LISTENER} and {HTTP_LISTENER} are reserved."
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
        let is_wildcard = address.ip().is_unspecified();
        if is_from_kafka && is_wildcard && !advertise.is_empty() {
            address.set_ip(Ipv6Addr::UNSPECIFIED.into());
        }
        // A host name is advertised unresolved, because TLS clients check it against the certificate.
        let wanted = advertised_by_name.remove(&name).or((!is_wildcard).then_some(given));
        let (host, port) = advertised("--advertise", wanted.as_deref(), address).map_err(|message| {
            match is_wildcard && !protocol.has_tls() && !is_insecure {
                true => {
                    format!("{message} A listener beyond loopback also needs TLS and authentication, or --insecure.")
                }
                false => message,
            }
        })?;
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

/// Returns the host and port to advertise for a listener that binds `listen`: `flag` if given, otherwise `listen`.
/// `name` is the flag's name, for error messages.
///
/// As in Kafka, an empty host stands for the machine's canonical host name, and port 0 for the bound port. A listener
/// on `[::]` also advertises that name by default.
///
/// # Errors
/// If the result would be a wildcard address.
pub(super) fn advertised(name: &str, flag: Option<&str>, listen: SocketAddr) -> Result<(String, u16), String> {
    let (host, port) = match flag {
        Some(address) => parse_address(address)
            .map(|(host, port)| (host.to_owned(), if port == 0 { listen.port() } else { port }))
            .ok_or_else(|| format!("{name} {address} is not HOST:PORT, for example broker1.example.org:9092."))?,
        None if listen.ip() == Ipv6Addr::UNSPECIFIED => (String::new(), listen.port()),
        None => (listen.ip().to_string(), listen.port()),
    };
    let remedy = format!("set a reachable address with {name} HOST:PORT, or in advertised.listeners");
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!(
            "The advertised host {host} is a wildcard address, which clients cannot connect to; {remedy}."
        ));
    }
    if !host.is_empty() {
        return Ok((host, port));
    }
    let host = canonical_host_name().map_err(|error| format!("This machine has no host name ({error}); {remedy}."))?;
    Ok((host, port))
}
