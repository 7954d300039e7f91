//! Finds a setting that one file has under two names.

use std::collections::{BTreeMap, BTreeSet};

/// The flags that a configuration file can set, each with the setting of Kafka's that it would override.
pub(super) const FLAG_SETTINGS: [(&str, &str); 7] = [
    ("advertise", "advertised.listeners"),
    ("controllers", "controller.quorum.voters"),
    ("listen", "listeners"),
    ("rack", "broker.rack"),
    ("roles", "process.roles"),
    ("tls-ca", "ssl.truststore.location"),
    ("tls-cert", "ssl.keystore.location"),
];

/// Checks that the `entries` of one file give no setting two values, under the name of its flag and under Kafka's.
///
/// # Errors
/// A clause with both names.
pub(super) fn check_spellings(entries: &BTreeMap<String, String>) -> Result<(), String> {
    let items = |name: &str| {
        let value = entries.get(name).filter(|value| !value.is_empty())?;
        Some(BTreeSet::from_iter(value.split(',').map(str::trim)))
    };
    // In Kafka, `log.dirs` takes precedence over `log.dir`.
    let dirs = if items("log.dirs").is_some() { "log.dirs" } else { "log.dir" };
    for (flag, name) in FLAG_SETTINGS.into_iter().chain([("cluster-id", "cluster.id"), ("data-dir", dirs)]) {
        if items(flag).zip(items(name)).is_some_and(|(one, other)| one != other) {
            return Err(format!("{flag} and {name} are one setting, but have different values; remove one of them"));
        }
    }
    Ok(())
}
