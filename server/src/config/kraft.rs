//! Translates the KRaft settings of a `server.properties` file into Corelog's flags.
//!
//! Kafka's nodes reach the controllers through the controller listener, and each other through the inter-broker
//! listener. Corelog has one inter-node port for both. It takes the address of the controller listener. A broker has no
//! such listener, so its port is derived from the inter-broker listener.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use corelog_broker::addresses::host_and_port;
use corelog_broker::security::controller_listener::ControllerListener;
use corelog_broker::security::listener::Protocol;
use corelog_broker::security::scope::Configs;
use engine::node::kafka_storage::FormatOptions;
use engine_metadata::MetadataRecord;
use engine_metadata::brokers::CLUSTER_LISTENER;
use engine_metadata::configs::broker_configs::listener_prefix;
use engine_metadata::configs::config_docs;

use super::cluster::parse_controllers;
use super::listeners::{bindable, protocol_of, split};
use super::{Serve, fill, format_options};

const VOTERS: &str = "controller.quorum.voters";
const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";

/// The settings that take effect only through this module.
pub(super) const SETTINGS: [&str; 9] = [
    BOOTSTRAP_SERVERS,
    VOTERS,
    "controller.listener.names",
    "inter.broker.listener.name",
    "log.dir",
    "log.dirs",
    "metadata.log.dir",
    "sasl.mechanism.controller.protocol",
    "security.inter.broker.protocol",
];

/// The parts of a Kafka configuration that have no flag.
#[derive(Debug, Clone, Default)]
pub(super) struct KraftSettings {
    /// The value of `metadata.log.dir`.
    pub metadata_dir: Option<PathBuf>,
    /// The name of the inter-broker listener, if the node has a `server.properties` file.
    pub inter_broker_listener: Option<String>,
    pub controller_listener: Option<ControllerListener>,
    /// Whether the controller listener or the inter-broker listener uses TLS or SASL.
    pub wants_secure_nodes: bool,
    /// Whether the client listeners come from the setting `listeners` rather than from `--listen`.
    pub has_kafka_listeners: bool,
    /// The entries of `controller.quorum.bootstrap.servers`, except those that are certain to be this node.
    pub bootstrap_servers: Vec<String>,
    /// The SCRAM users of `kafka-storage.sh format --add-scram`.
    pub initial_records: Vec<MetadataRecord>,
}

impl Serve {
    /// Takes the data directories from `file`, unless `--data-dir` is given.
    pub(super) fn apply_directory_properties(&mut self, file: &mut Configs) {
        let dirs = [file.remove("log.dirs"), file.remove("log.dir")].into_iter().flatten().find(|it| !it.is_empty());
        if !self.data_dir.is_empty() {
            return;
        }
        self.kraft.metadata_dir = file.remove("metadata.log.dir").filter(|dir| !dir.is_empty()).map(PathBuf::from);
        self.data_dir = match dirs {
            Some(dirs) => dirs.split(',').map(str::trim).filter(|dir| !dir.is_empty()).map(PathBuf::from).collect(),
            None => Vec::from_iter(self.kraft.metadata_dir.clone()),
        };
    }

    /// Takes the roles, the quorum and the listeners between nodes from `file`.
    pub(super) fn apply_quorum_properties(&mut self, file: &mut Configs) -> Result<(), String> {
        if file.get("zookeeper.metadata.migration.enable").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err("zookeeper.metadata.migration.enable is set, but Corelog cannot join a ZooKeeper cluster. To \
                        form a separate cluster, remove the setting, and copy the data with `corelog mirror`."
                .to_owned());
        }
        let names = file.remove("controller.listener.names").unwrap_or_default().to_ascii_uppercase();
        let names: Vec<&str> = names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
        let roles = file.remove("process.roles").filter(|roles| !roles.is_empty());
        if roles.as_ref().is_some_and(|roles| roles.contains("broker")) {
            file.entry("listeners".to_owned()).or_insert("PLAINTEXT://:9092".to_owned());
        }
        fill(&mut self.roles, roles);
        let listen = take_controller_listener(file, "listeners", &names);
        let advertise = take_controller_listener(file, "advertised.listeners", &names);
        if self.roles.as_deref() == Some("controller") {
            for name in ["listeners", "advertised.listeners"].into_iter().filter(|name| file.remove(*name).is_some()) {
                tracing::warn!("the broker listeners in {name} have no effect, because this node is only a controller");
            }
        }
        let listen = listen.map(|address| bindable(address.strip_prefix("0.0.0.0").unwrap_or(&address)));

        self.find_quorum(file, listen.as_deref(), advertise.as_deref())?;
        let inter_broker =
            ["inter.broker.listener.name", "security.inter.broker.protocol"].map(|name| file.remove(name));
        if !self.is_in_cluster() {
            if let Some(address) = listen {
                tracing::warn!(
                    "the controller listener at {address} has no effect, because this node runs alone; to let other \
                     nodes join, set {VOTERS}"
                );
            }
            return Ok(());
        }
        if let [first, _, ..] = names[..] {
            tracing::warn!("only the first controller listener, {first}, has an effect");
        }

        let inter_broker = inter_broker.into_iter().flatten().find(|name| !name.is_empty());
        let inter_broker = inter_broker.map_or("PLAINTEXT".to_owned(), |name| name.to_ascii_uppercase());
        let protocol = |name: &str| protocol_of(name, file).unwrap_or(Protocol::Plaintext);
        self.kraft.wants_secure_nodes =
            names.iter().copied().chain([inter_broker.as_str()]).any(|name| protocol(name) != Protocol::Plaintext);
        self.kraft.inter_broker_listener = Some(inter_broker);
        if let Some((name, protocol)) = names.first().map(|name| ((*name).to_owned(), protocol(name))) {
            let mechanism = protocol.has_sasl().then(|| file.remove("sasl.mechanism.controller.protocol"));
            let mechanism = mechanism.flatten().unwrap_or_default();
            self.kraft.controller_listener = Some(ControllerListener { name, protocol, mechanism });
        }
        fill(&mut self.cluster_listen, listen);
        fill(&mut self.cluster_advertise, advertise);
        Ok(())
    }

    /// Returns true unless the node runs alone.
    pub(super) fn is_in_cluster(&self) -> bool {
        self.controllers.is_some() || !self.kraft.bootstrap_servers.is_empty()
    }

    /// Takes the initial voters and the bootstrap servers from `file` and from the options of `kafka-storage.sh
    /// format`. `listen` and `advertise` are the addresses of the controller listener.
    ///
    /// A node whose file is meant for a cluster must never run alone, because it would accept writes beside that
    /// cluster.
    fn find_quorum(&mut self, file: &mut Configs, listen: Option<&str>, advertise: Option<&str>) -> Result<(), String> {
        // An empty value counts too: it is usually a template variable that was not set.
        let implies_cluster = |name: &&String| *name == "zookeeper.connect" || name.starts_with("controller.quorum.");
        let cluster_setting = file.keys().find(implies_cluster).cloned();
        fill(&mut self.controllers, file.remove(VOTERS).filter(|voters| !voters.is_empty()));
        let servers = file.remove(BOOTSTRAP_SERVERS).unwrap_or_default();
        let servers = Vec::from_iter(servers.split(',').map(str::trim).filter(|server| !server.is_empty()));
        if let Some(server) = servers.iter().find(|server| host_and_port(server).is_none()) {
            return Err(format!("\"{server}\" in {BOOTSTRAP_SERVERS} is not HOST:PORT."));
        }
        let (own, others): (Vec<&str>, Vec<&str>) =
            servers.iter().partition(|server| is_own(server, listen, advertise));
        let id =
            self.node_id.or(file.get("node.id").or(file.get("broker.id")).and_then(|id| id.parse().ok())).unwrap_or(1);
        let itself = advertise.or(own.first().copied()).or(listen).map(|address| (id, address.to_owned()));
        let formatted = match self.container.as_ref().and_then(|it| it.format_arguments.as_deref()) {
            Some(arguments) => Some(format_options::parse(arguments, itself.clone())?),
            None => format_options::read(self.data_dir.iter().chain(&self.kraft.metadata_dir))?,
        };
        let bitnami = self.container.as_ref().map(|it| it.format_options.clone()).unwrap_or_default();
        let is_formatted = formatted.is_some() || !bitnami.voters.is_empty();
        let FormatOptions { mut voters, mut users } = formatted.unwrap_or_default();
        if !bitnami.voters.is_empty() {
            let listed = self.controllers.as_deref().map(parse_controllers).transpose()?.unwrap_or_default();
            if [&voters, &listed].iter().any(|other| !other.is_empty() && !other.keys().eq(bitnami.voters.keys())) {
                return Err(format!(
                    "KAFKA_INITIAL_CONTROLLERS lists other nodes than {VOTERS} or the options of kafka-storage.sh \
                     format; remove one of the two."
                ));
            }
            voters = bitnami.voters;
        }
        users.extend(bitnami.users);
        self.kraft.initial_records = users;
        self.kraft.bootstrap_servers = others.iter().map(|server| (*server).to_owned()).collect();
        if self.controllers.is_some() {
            return Ok(());
        }
        if servers.is_empty() && voters.is_empty() {
            return cluster_setting.map_or(Ok(()), |name| {
                Err(format!(
                    "The setting {name} implies a cluster, but no controllers are configured. To form a cluster, set \
                     {VOTERS} or {BOOTSTRAP_SERVERS} on every node. To run a single node, remove the setting."
                ))
            });
        }
        if others.is_empty() && voters.keys().all(|voter| *voter == id) {
            // Kafka's stock file, with `localhost`, describes a node that no other machine can join.
            let is_private =
                |server: &&str| server.starts_with("localhost:") || !is_formatted && server.starts_with("127.0.0.1:");
            let expects_others = !own.iter().all(is_private);
            if !expects_others && self.roles.as_deref().is_none_or(|roles| roles.contains("broker")) {
                return Ok(());
            }
            if is_formatted && voters.is_empty() {
                return Err(format!(
                    "This controller was formatted without initial controllers, but {BOOTSTRAP_SERVERS} names no other \
                     node that it could join. Add the other controllers, or format the node with --standalone."
                ));
            }
            voters = itself.into_iter().collect();
        }
        let voters = Vec::from_iter(voters.iter().map(|(id, address)| format!("{id}@{address}")));
        self.controllers = (!voters.is_empty()).then(|| voters.join(","));
        Ok(())
    }
}

/// Removes the listeners with one of `names` from the list in the setting `key`. Returns the address of the one with
/// the first name.
fn take_controller_listener(file: &mut Configs, key: &str, names: &[&str]) -> Option<String> {
    let all = file.remove(key).unwrap_or_default();
    let is_named = |listener: &&str| split(listener).0.is_some_and(|name| names.contains(&name.as_str()));
    let (own, others): (Vec<&str>, Vec<&str>) = all.split(',').filter(|it| !it.trim().is_empty()).partition(is_named);
    file.extend((!others.is_empty()).then(|| (key.to_owned(), others.join(","))));
    own.into_iter().map(split).find(|(name, _)| name.as_deref() == names.first().copied()).map(|(_, address)| address)
}

/// Copies the TLS settings of the listener `name` to the inter-node listener, except those that it sets itself. The
/// settings of one store are inherited together or not at all.
///
/// `configs` must be complete. Without the controller listener's trust store, the clients' CAs would identify the
/// nodes.
pub(super) fn inherit_tls_settings(name: &str, configs: &mut Configs) {
    let (from, to) = (listener_prefix(name), listener_prefix(CLUSTER_LISTENER));
    let is_overridden = |name: &str| {
        let sources: &[&str] = match name {
            _ if name.starts_with("ssl.key") => &["ssl.keystore.location", "ssl.keystore.key"],
            _ if name.starts_with("ssl.truststore.") => &["ssl.truststore.location", "ssl.truststore.certificates"],
            _ => &[],
        };
        sources.iter().chain([&name]).any(|name| configs.contains_key(&format!("{to}{name}")))
    };
    let inherited = configs.iter().filter_map(|(key, value)| {
        let base_name = key.strip_prefix(&from).filter(|it| it.starts_with("ssl.") && config_docs::has_effect(it))?;
        (!is_overridden(base_name)).then(|| (format!("{to}{base_name}"), value.clone()))
    });
    let inherited = Vec::from_iter(inherited);
    configs.extend(inherited);
}

/// Returns true if the address `server` is certain to refer to this node's controller listener. `listen` and
/// `advertise` are that listener's bound and advertised addresses.
///
/// A wildcard such as `0.0.0.0` matches only loopback addresses, because any other address could belong to another
/// machine.
fn is_own(server: &str, listen: Option<&str>, advertise: Option<&str>) -> bool {
    let Some(listen) = listen else { return false };
    if server.eq_ignore_ascii_case(listen) || advertise.is_some_and(|own| server.eq_ignore_ascii_case(own)) {
        return true;
    }
    let resolve = |address: &str| address.to_socket_addrs().into_iter().flatten().collect::<Vec<_>>();
    let (targets, mut bound) = (resolve(server), resolve(listen));
    // A node that advertises one loopback address is not the node at another loopback address.
    let advertised = advertise.map(resolve).unwrap_or_default();
    if advertised.iter().any(|own| own.ip().is_loopback()) {
        bound.retain(|own| !own.ip().is_unspecified());
        bound.extend(advertised);
    }
    let reaches_listener = |target: &SocketAddr| {
        let is_wildcard = |own: &SocketAddr| own.ip().is_unspecified() && own.port() == target.port();
        bound.contains(target) || (target.ip().is_loopback() && bound.iter().any(is_wildcard))
    };
    // One DNS name can stand for all controllers, so no address may lead to another machine.
    targets.iter().any(reaches_listener) && targets.iter().all(|it| reaches_listener(it) || it.ip().is_loopback())
}
