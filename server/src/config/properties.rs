//! A `server.properties` of Kafka, as it is.
//!
//! The invariant: each of its settings acts, or is named in one warning, or refuses the start because leaving it out would let in
//! whom Kafka keeps out.

use engine::metadata::brokers::CLUSTER_LISTENER;
use engine::metadata::configs::{broker_configs, config_docs};

use super::listeners::{protocol_of, split};
use super::{Serve, fill};
use crate::security::listener::Protocol;
use crate::security::scope::{Configs, Scope};

/// Settings that begin so say who is let in, unless they are [`HARMLESS`].
const OF_SECURITY: [&str; 7] =
    ["ssl.", "sasl.", "security.", "authorizer.", "principal.", "create.topic.policy.", "alter.config.policy."];

/// Those that are about a broker as a client of others.
const HARMLESS: [&str; 12] = [
    "sasl.client.",
    "sasl.kerberos.",
    "sasl.login.",
    "sasl.mechanism",
    "sasl.oauthbearer.assertion.",
    "sasl.oauthbearer.client.",
    "sasl.oauthbearer.header.",
    "sasl.oauthbearer.jwt.retriever.",
    "sasl.oauthbearer.scope",
    "sasl.oauthbearer.token.",
    "security.inter.broker.",
    "security.protocol",
];

/// Reads Java's format of properties: Latin-1, with `\uXXXX`.
///
/// # Errors
/// Which line is not of it.
pub fn parse(bytes: &[u8]) -> Result<Configs, String> {
    let mut configs = Configs::new();
    let read = java_properties::PropertiesIter::new(bytes)
        .read_into(|name, value| drop(configs.insert(name, value.trim().to_owned())));
    read.map(|()| configs).map_err(|error| {
        format!("Line {} of the file is not as Java's properties are.", error.line_number().unwrap_or(0))
    })
}

impl Serve {
    /// Takes what Kafka's file says where the command line says nothing, and leaves in it what acts under Kafka's names.
    pub(super) fn take_properties(&mut self, file: &mut Configs) -> Result<(), String> {
        let dirs = [file.remove("log.dirs"), file.remove("log.dir")].into_iter().flatten().next();
        if let Some(dirs) = dirs.filter(|_| self.data_dir.is_empty()) {
            self.data_dir = dirs.split(',').map(|dir| dir.trim().into()).collect();
        }
        // The warning below would show a key line by line.
        if file.keys().any(|name| name.starts_with("-----")) {
            return Err(
                "The file has PEM whose lines are taken for settings; end each but its last with \\.".to_owned()
            );
        }
        self.take_quorum(file)?;
        let mut idle = Vec::new();
        for name in file.keys() {
            let meant = broker_configs::of_listener(name).unwrap_or(name);
            let begins_as = |beginnings: &[&str]| beginnings.iter().any(|beginning| meant.starts_with(beginning));
            // That of a mechanism that there is not.
            let is_of_kerberos = meant.starts_with("gssapi.");
            match () {
                () if config_docs::acts(meant) || meant == "principal.builder.class" => {}
                () if broker_configs::is_known(name)
                    || !begins_as(&OF_SECURITY)
                    || begins_as(&HARMLESS)
                    || is_of_kerberos =>
                {
                    idle.push(name.clone())
                }
                () if file[name].is_empty() => idle.push(name.clone()),
                () => {
                    return Err(format!(
                        "{name} has no counterpart here, and without it more might be allowed than is meant; take it out of the file if that is right."
                    ));
                }
            }
        }
        file.retain(|name, _| !idle.contains(name));
        if !idle.is_empty() {
            // A word that is no config's name may be a secret that has slipped into a line of its own.
            let shown =
                Vec::from_iter(idle.iter().map(|name| if name.contains('.') { name.as_str() } else { "(a word)" }));
            tracing::warn!("these settings of the file have no effect here: {}", shown.join(", "));
        }
        Ok(())
    }

    /// Kafka's controller listener is where nodes meet here, for replication too.
    fn take_quorum(&mut self, file: &mut Configs) -> Result<(), String> {
        let names = file.remove("controller.listener.names").unwrap_or_default().to_ascii_uppercase();
        let is_of_controllers =
            |listener: &&str| split(listener).0.is_some_and(|name| names.split(',').any(|own| own.trim() == name));
        let mut take = |key: &str| {
            let all = file.remove(key).unwrap_or_default();
            let (own, others): (Vec<&str>, Vec<&str>) =
                all.split(',').filter(|it| !it.trim().is_empty()).partition(is_of_controllers);
            file.extend((!others.is_empty()).then(|| (key.to_owned(), others.join(","))));
            own.first().map(|listener| split(listener).1)
        };
        let (listen, advertise) = (take("listeners"), take("advertised.listeners"));
        let (roles, hints) =
            (file.remove("process.roles"), file.remove("controller.quorum.bootstrap.servers").unwrap_or_default());
        fill(&mut self.controllers, file.remove("controller.quorum.voters").filter(|voters| !voters.is_empty()));
        let between_brokers =
            ["inter.broker.listener.name", "security.inter.broker.protocol"].map(|name| file.remove(name));
        if self.controllers.is_none() {
            let port = |address: &str| address.rsplit(':').next().map(str::to_owned);
            let is_alone =
                hints.is_empty() || !hints.contains(',') && listen.as_deref().and_then(port) == port(hints.trim());
            let remedy = "controller.quorum.bootstrap.servers does not say which nodes found the cluster; list them with their ids in controller.quorum.voters, or in --controllers.";
            return if is_alone { Ok(()) } else { Err(remedy.to_owned()) };
        }
        let mut listeners = names.split(',').chain(between_brokers.iter().flatten().map(String::as_str));
        self.wants_secure_nodes =
            listeners.any(|name| protocol_of(name.trim(), file).is_some_and(|it| it != Protocol::Plaintext));
        // Its stores are those of the port for nodes.
        let own = Scope::of(names.split(',').next().unwrap_or_default().trim(), file).own();
        let stores = crate::security::stores::CONFIGS.iter().filter(|name| !name.ends_with(".type"));
        let stores: Vec<_> = stores
            .filter_map(|name| Some((broker_configs::prefix_of(CLUSTER_LISTENER) + name, own.text(name)?.to_owned())))
            .collect();
        file.extend(stores);
        fill(&mut self.roles, roles);
        fill(&mut self.cluster_listen, listen);
        fill(&mut self.cluster_advertise, advertise);
        Ok(())
    }
}
