//! Kafka's names for settings that Corelog has as flags.

use std::collections::{BTreeMap, BTreeSet};

use super::merging::fill_list;
use super::{Serve, cluster};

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

impl Serve {
    /// Handles the Kafka broker configs that have an equivalent command-line flag.
    ///
    /// The node id, roles and listeners may be set by either the config or the flag. Other such configs, like
    /// `log.dirs`, are rejected with an error that names the flag to use.
    pub(super) fn apply_kafka_aliases(&mut self, configs: &mut BTreeMap<String, String>) -> Result<(), String> {
        for name in ["node.id", "broker.id"] {
            let Some(text) = configs.remove(name) else { continue };
            let id = text.parse().map_err(|_| format!("The setting {name} is {text}, which is not a number."))?;
            if let Some(flag) = self.node_id.replace(id).filter(|flag| *flag != id) {
                return Err(format!(
                    "{name} is {id}, but the node id is also set to {flag}; leave one of the two settings out."
                ));
            }
        }
        if let Some(roles) = configs.get("process.roles").filter(|roles| !roles.is_empty())
            && let Some(other) = self.roles.replace(roles.clone())
            && cluster::parse_roles(&other)? != cluster::parse_roles(roles)?
        {
            return Err(format!(
                "process.roles is {roles}, but the roles are also set to {other}; remove one of the two settings."
            ));
        }
        self.kraft.has_kafka_listeners = self.listen.is_empty() && configs.contains_key("listeners");
        fill_list(&mut self.listen, configs.remove("listeners"));
        fill_list(&mut self.advertise, configs.remove("advertised.listeners"));
        // Inter-node traffic always uses the dedicated cluster port.
        configs.remove("inter.broker.listener.name");
        let flags = [
            ("controller.quorum.voters", "controllers"),
            ("controller.quorum.bootstrap.servers", "controllers"),
            ("log.dir", "data-dir"),
            ("log.dirs", "data-dir"),
        ];
        match flags.into_iter().find(|(name, _)| configs.contains_key(*name)) {
            Some((name, flag)) => Err(format!("{name} cannot be set as a broker config; use --{flag}.")),
            None => Ok(()),
        }
    }
}
