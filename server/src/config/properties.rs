//! Support for unmodified Kafka `server.properties` files.
//!
//! Invariant: no setting is silently ignored. Each is handled in one of these ways:
//! - It takes effect.
//! - It is ignored and named in a single warning that lists all such settings.
//! - It prevents startup, because ignoring it could grant access that Kafka would deny.

use std::net::{SocketAddr, ToSocketAddrs};

use engine::metadata::brokers::CLUSTER_LISTENER;
use engine::metadata::configs::{broker_configs, config_docs};

use super::listeners::{protocol_of, split};
use super::{Serve, fill, names};
use crate::security::listener::Protocol;
use crate::security::scope::{Configs, Scope};

const VOTERS: &str = "controller.quorum.voters";
const BOOTSTRAP_SERVERS: &str = "controller.quorum.bootstrap.servers";

/// Prefixes of Kafka settings that control access. An unsupported setting with such a prefix prevents startup, unless
/// it also matches [`IGNORABLE_PREFIXES`].
const SECURITY_PREFIXES: [&str; 7] =
    ["ssl.", "sasl.", "security.", "authorizer.", "principal.", "create.topic.policy.", "alter.config.policy."];

/// Prefixes of the unsupported Kafka security settings that are safe to ignore in a `server.properties` file. They
/// configure only a broker's outgoing connections, so ignoring them grants no access to clients.
const IGNORABLE_PREFIXES: [&str; 12] = [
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

/// Parses the Java properties format: Latin-1 with `\uXXXX` escapes.
///
/// # Errors
/// A message with the number of the malformed line.
pub fn parse(bytes: &[u8]) -> Result<Configs, String> {
    let mut configs = Configs::new();
    let read = java_properties::PropertiesIter::new(bytes)
        .read_into(|name, value| drop(configs.insert(name, value.trim().to_owned())));
    read.map(|()| configs).map_err(|error| {
        format!("Line {} of the configuration file is not in Java properties format.", error.line_number().unwrap_or(0))
    })
}

impl Serve {
    /// Applies the settings of a Kafka `server.properties` file to the command-line flags that were not given.
    ///
    /// Afterwards, `file` holds only the broker configs that have an effect in Corelog.
    pub(super) fn apply_properties(&mut self, file: &mut Configs) -> Result<(), String> {
        let dirs = [file.remove("log.dirs"), file.remove("log.dir")].into_iter().flatten().next();
        if let Some(dirs) = dirs.filter(|_| self.data_dir.is_empty()) {
            self.data_dir = dirs.split(',').map(|dir| dir.trim().into()).collect();
        }
        // The warning below would otherwise log a private key line by line.
        if file.keys().any(|name| name.starts_with("-----")) {
            return Err("The configuration file has a multi-line PEM value whose lines are parsed as separate \
                 settings; end each line except the last with \\."
                .to_owned());
        }
        self.apply_quorum_properties(file)?;
        let mut ignored = Vec::new();
        for name in file.keys() {
            let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
            let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| base_name.starts_with(prefix));
            // Settings of the GSSAPI mechanism, which is not supported.
            let is_kerberos = base_name.starts_with("gssapi.");
            match () {
                () if config_docs::has_effect(base_name) || base_name == "principal.builder.class" => {}
                () if broker_configs::is_known(name)
                    || !has_prefix(&SECURITY_PREFIXES)
                    || has_prefix(&IGNORABLE_PREFIXES)
                    || is_kerberos =>
                {
                    ignored.push(name.clone())
                }
                () if file[name].is_empty() => ignored.push(name.clone()),
                () => {
                    return Err(format!(
                        "The setting {} is not supported, and ignoring it could give clients more access than \
                         intended; to start without this setting, remove it from the configuration file.",
                        with_suggestion(name)
                    ));
                }
            }
        }
        file.retain(|name, _| !ignored.contains(name));
        if !ignored.is_empty() {
            let shown = Vec::from_iter(ignored.iter().map(|name| with_suggestion(name)));
            tracing::warn!("these settings in the configuration file have no effect: {}", shown.join(", "));
        }
        Ok(())
    }

    /// Translates the KRaft settings of a `server.properties` file to Corelog's command-line flags for clusters.
    ///
    /// The file's controller listener becomes the listener for traffic between nodes, including replication.
    fn apply_quorum_properties(&mut self, file: &mut Configs) -> Result<(), String> {
        let names = file.remove("controller.listener.names").unwrap_or_default().to_ascii_uppercase();
        let is_controller_listener =
            |listener: &&str| split(listener).0.is_some_and(|name| names.split(',').any(|own| own.trim() == name));
        let mut take = |key: &str| {
            let all = file.remove(key).unwrap_or_default();
            let (own, others): (Vec<&str>, Vec<&str>) =
                all.split(',').filter(|it| !it.trim().is_empty()).partition(is_controller_listener);
            file.extend((!others.is_empty()).then(|| (key.to_owned(), others.join(","))));
            own.first().map(|listener| split(listener).1)
        };
        let (listen, advertise) = (take("listeners"), take("advertised.listeners"));
        fill(&mut self.roles, file.remove("process.roles").filter(|roles| !roles.is_empty()));
        let voters = file.get(VOTERS).filter(|voters| !voters.is_empty()).cloned();
        if self.controllers.is_none() {
            check_quorum(file, voters.as_deref(), |server| is_own(server, listen.as_deref(), advertise.as_deref()))?;
        }
        file.remove(VOTERS);
        file.remove(BOOTSTRAP_SERVERS);
        fill(&mut self.controllers, voters);
        let between_brokers =
            ["inter.broker.listener.name", "security.inter.broker.protocol"].map(|name| file.remove(name));
        if self.controllers.is_none() {
            return Ok(());
        }
        let mut listeners = names.split(',').chain(between_brokers.iter().flatten().map(String::as_str));
        self.wants_secure_nodes =
            listeners.any(|name| protocol_of(name.trim(), file).is_some_and(|it| it != Protocol::Plaintext));
        // The inter-node listener inherits the controller listener's keystore and truststore.
        let own = Scope::for_listener(names.split(',').next().unwrap_or_default().trim(), file).most_specific();
        let stores = crate::security::stores::CONFIGS.iter().filter(|name| !name.ends_with(".type"));
        let stores: Vec<_> = stores
            .filter_map(|name| {
                Some((broker_configs::listener_prefix(CLUSTER_LISTENER) + name, own.text(name)?.to_owned()))
            })
            .collect();
        file.extend(stores);
        fill(&mut self.cluster_listen, listen);
        fill(&mut self.cluster_advertise, advertise);
        Ok(())
    }
}

/// Formats the name of a setting that has no effect, with a suggestion if it looks misspelled.
fn with_suggestion(name: &str) -> String {
    match names::suggest(name).filter(|_| !broker_configs::is_known(name)) {
        Some(flag) if names::NOT_IN_FILE.contains(&flag.as_str()) => format!("{name} (use the flag --{flag})"),
        Some(other) => format!("{name} (did you mean {other}?)"),
        None if name.contains('.') => name.to_owned(),
        // A key that does not look like a config name may be a secret that ended up on its own line.
        None => "(redacted)".to_owned(),
    }
}

/// Checks that a `server.properties` file meant for a cluster lists the controllers. `voters` is the value of
/// `controller.quorum.voters`.
///
/// Corelog cannot join a cluster through other settings, such as `controller.quorum.bootstrap.servers`. Without this
/// check, the node would form a separate cluster and accept writes.
fn check_quorum(file: &Configs, voters: Option<&str>, is_own: impl Fn(&str) -> bool) -> Result<(), String> {
    const REMEDY: &str = "To form a cluster, list the controllers as ID@HOST:PORT in controller.quorum.voters (or \
                          --controllers) on every node. To run a single node, remove the setting.";
    // Bootstrap needs every listed voter, so with several voters no node can start a cluster by itself.
    if voters.is_some_and(|voters| voters.contains(',')) {
        return Ok(());
    }
    let voter = voters.and_then(|voter| voter.split_once('@')).map(|(_, address)| address.trim());
    let servers = file.get(BOOTSTRAP_SERVERS).into_iter().flat_map(|list| list.split(','));
    let servers: Vec<&str> = servers.map(str::trim).filter(|server| !server.is_empty()).collect();
    if servers.len() > 1 || servers.iter().any(|server| Some(*server) != voter && !is_own(server)) {
        return Err(format!(
            "{BOOTSTRAP_SERVERS}={} appears to name another node, but Corelog cannot join a cluster through this \
             setting. {REMEDY}",
            servers.join(",")
        ));
    }
    if voters.is_some() || !servers.is_empty() {
        return Ok(());
    }
    let implies_cluster = |name: &str| name == "zookeeper.connect" || name.starts_with("controller.quorum.");
    // An empty value counts too: it is usually a template variable that was not set.
    match file.keys().find(|name| implies_cluster(name)) {
        Some(name) => Err(format!("The setting {name} implies a cluster, but no controllers are configured. {REMEDY}")),
        None => Ok(()),
    }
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
