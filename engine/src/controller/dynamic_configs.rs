//! Decides which broker configs can change at runtime, and by how much (`DynamicBrokerConfig` in Kafka 4.1.0).
//!
//! A config name may have a listener prefix. As in Kafka, unknown custom configs are accepted: they are stored and
//! reported as sensitive, but have no effect.

use crate::metadata::configs::broker_configs::{self, BrokerValues, Update};

/// The first components of Kafka 4.1's broker config names, sorted.
const KAFKAS_WORDS: &[&str] = &[
    "add",
    "advertised",
    "allow",
    "alter",
    "authorizer",
    "auto",
    "background",
    "broker",
    "client",
    "compression",
    "connection",
    "connections",
    "controlled",
    "controller",
    "create",
    "default",
    "delegation",
    "delete",
    "early",
    "fetch",
    "group",
    "initial",
    "inter",
    "internal",
    "kafka",
    "leader",
    "listener",
    "listeners",
    "log",
    "max",
    "message",
    "metadata",
    "metric",
    "metrics",
    "min",
    "node",
    "num",
    "offset",
    "offsets",
    "principal",
    "process",
    "producer",
    "queued",
    "quota",
    "remote",
    "replica",
    "replication",
    "request",
    "sasl",
    "security",
    "server",
    "share",
    "socket",
    "ssl",
    "super",
    "telemetry",
    "transaction",
    "transactional",
    "unclean",
    "unstable",
];

/// Configs that may be set for one listener on all brokers (`ClusterLevelListenerConfigs`).
const OF_LISTENERS: &[&str] = &["max.connection.creation.rate", "max.connections", "num.network.threads"];

/// Thread count configs. One update may at most double or halve them (Kafka's `DynamicThreadPool`).
const THREADS: &[&str] = &[
    "background.threads",
    "log.cleaner.threads",
    "num.io.threads",
    "num.network.threads",
    "num.recovery.threads.per.data.dir",
    "num.replica.fetchers",
    "remote.log.manager.copier.thread.pool.size",
    "remote.log.manager.expiration.thread.pool.size",
    "remote.log.reader.threads",
];

/// Returns whether, and at which scope, the config `name` can be changed at runtime.
pub(super) fn update(name: &str) -> Update {
    let Some(name) = broker_configs::of_listener(name) else {
        // As in Kafka, key and trust stores can only be changed per listener.
        if ["ssl.key.", "ssl.keystore.", "ssl.truststore."].iter().any(|store| name.starts_with(store)) {
            return Update::Fixed;
        }
        let of_unknown = if is_custom(name) { Update::Dynamic } else { Update::Fixed };
        return broker_configs::find(name).map_or(of_unknown, |def| def.update);
    };
    match broker_configs::find(name) {
        Some(_) if OF_LISTENERS.contains(&name) => Update::Dynamic,
        Some(def) if def.update == Update::Fixed && name.starts_with("sasl.") => Update::Fixed,
        None if !is_custom(name) => Update::Fixed,
        _ => Update::PerBroker,
    }
}

/// Returns true if a name missing from the config table is accepted as a custom config. A name with one of Kafka's
/// prefixes is not: it is an unsupported config or a typo. Nor is a SASL mechanism config, which may hold a password.
fn is_custom(name: &str) -> bool {
    let first = name.split('.').next().unwrap_or_default();
    KAFKAS_WORDS.binary_search(&first).is_err() && !name.contains(".sasl.")
}

/// Validates a change of the effective broker configs from `current` to `updated`.
///
/// # Errors
/// Returns the error message for the client.
pub(super) fn check_change(now: &BrokerValues<'_>, then: &BrokerValues<'_>) -> Result<(), String> {
    broker_configs::check_retention(then)?;
    broker_configs::check_addresses(then)?;
    for name in THREADS {
        let (now, then) = (now.number(name), then.number(name));
        let why = match then {
            _ if then == now => continue,
            ..1 => "value should be at least 1".to_owned(),
            _ if then < now / 2 => format!("value should be at least half the current value {now}"),
            _ if then > now * 2 => {
                format!("value should not be greater than double the current value {now}")
            }
            _ => continue,
        };
        return Err(format!("Dynamic thread count update validation failed for {name}={then}, {why}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_and_known() {
        assert!(KAFKAS_WORDS.is_sorted());
        for name in THREADS.iter().chain(OF_LISTENERS) {
            assert_eq!(update(name), Update::Dynamic, "{name}");
        }
    }
}
