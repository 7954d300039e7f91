//! Kafka's names for settings that Corelog has as flags.

use std::collections::BTreeMap;

use super::merging::fill_list;
use super::{Serve, cluster};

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
