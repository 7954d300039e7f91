//! Decides which broker configs can change at runtime, and by how much (`DynamicBrokerConfig` in Kafka 4.1.0).
//!
//! A config name may have a listener prefix. As in Kafka, unknown custom configs are accepted: they are stored and
//! reported as sensitive, but have no effect.

use super::broker_configs::{self, BrokerValues, UpdateMode};
use super::topic_policy;

/// The words with which Kafka 4.1's broker config names start, such as `log` in `log.retention.ms`. Sorted for binary
/// search.
const KAFKA_CONFIG_PREFIXES: &[&str] = &[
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

/// The per-listener configs that may also be set cluster-wide, not just for one broker. Matches Kafka's
/// `ClusterLevelListenerConfigs`.
const CLUSTER_LEVEL_LISTENER_CONFIGS: &[&str] =
    &["max.connection.creation.rate", "max.connections", "num.network.threads"];

/// Thread count configs. One update may at most double or halve them (Kafka's `DynamicThreadPool`).
const THREAD_COUNT_CONFIGS: &[&str] = &[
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
pub fn update_mode(name: &str) -> UpdateMode {
    let Some(name) = broker_configs::strip_listener_prefix(name) else {
        // As in Kafka, key and trust stores can only be changed per listener.
        if ["ssl.key.", "ssl.keystore.", "ssl.truststore."].iter().any(|store| name.starts_with(store)) {
            return UpdateMode::Fixed;
        }
        let fallback = if is_custom(name) { UpdateMode::Dynamic } else { UpdateMode::Fixed };
        return broker_configs::find(name).map_or(fallback, |def| def.update);
    };
    match broker_configs::find(name) {
        Some(_) if CLUSTER_LEVEL_LISTENER_CONFIGS.contains(&name) => UpdateMode::Dynamic,
        Some(def) if def.update == UpdateMode::ClusterWide => UpdateMode::Fixed,
        Some(def) if def.update == UpdateMode::Fixed && name.starts_with("sasl.") => UpdateMode::Fixed,
        None if !is_custom(name) => UpdateMode::Fixed,
        _ => UpdateMode::PerBroker,
    }
}

/// Returns true if the metadata may hold the config `name` for `broker`, or for the whole cluster if that is `None`.
pub(crate) fn is_settable(name: &str, broker: Option<i32>) -> bool {
    match update_mode(name) {
        UpdateMode::Fixed => false,
        UpdateMode::Dynamic => true,
        UpdateMode::PerBroker => broker.is_some(),
        UpdateMode::ClusterWide => broker.is_none(),
    }
}

/// Returns true if the unknown broker config `name` may be stored as a user-defined config.
///
/// Returns false in either of these cases:
/// - The name starts like one of Kafka's own, for example with `log.`, or like a topic rule. It is then an unsupported
///   config or a typo.
/// - The name is that of a SASL mechanism config, which may hold a password.
fn is_custom(name: &str) -> bool {
    let first = name.split('.').next().unwrap_or_default();
    KAFKA_CONFIG_PREFIXES.binary_search(&first).is_err()
        && !name.starts_with(topic_policy::PREFIX)
        && !name.contains(".sasl.")
}

/// Validates a change of the effective broker configs from `current` to `updated`.
///
/// # Errors
/// Returns the error message for the client.
pub fn check_change(current: &BrokerValues<'_>, updated: &BrokerValues<'_>) -> Result<(), String> {
    broker_configs::check_retention(updated)?;
    broker_configs::check_addresses(updated)?;
    broker_configs::check_bounds(updated)?;
    for name in THREAD_COUNT_CONFIGS {
        let (current, updated) = (current.number(name), updated.number(name));
        let reason = match updated {
            _ if updated == current => continue,
            ..1 => "value should be at least 1".to_owned(),
            _ if updated < current / 2 => format!("value should be at least half the current value {current}"),
            _ if updated > current * 2 => {
                format!("value should not be greater than double the current value {current}")
            }
            _ => continue,
        };
        return Err(format!("Dynamic thread count update validation failed for {name}={updated}, {reason}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_and_known() {
        assert!(KAFKA_CONFIG_PREFIXES.is_sorted());
        for name in THREAD_COUNT_CONFIGS.iter().chain(CLUSTER_LEVEL_LISTENER_CONFIGS) {
            assert_eq!(update_mode(name), UpdateMode::Dynamic, "{name}");
        }
    }
}
