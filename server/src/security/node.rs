//! All that a node shows and believes, put together at its start.
//!
//! The invariant: without `--insecure` nothing beyond this machine reaches a node unless it is under TLS, and has shown who it is or is
//! held by ACLs. That is judged here, in one place, by what has been built.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use engine::link::trust::{self, NODE_NAME};
use engine::metadata::brokers::CLUSTER_LISTENER;
use engine::metadata::configs::broker_configs::{self, BrokerValues, prefix_of};
use engine::metadata::scram::ScramMechanism::Sha256;
use engine::node::ClusterConfig;

use super::audit::Audit;
use super::certificates;
use super::listener::{Listener, ListenerConfig};
use super::principal::{ANONYMOUS, principal_of, super_users};
use super::sasl::are_same;
use super::scope::{Configs, Scope};
use super::stores::{self, Stores, read_file, read_text};
use super::tls::{self, Peers, Tls};
use super::tokens::TokenKey;

/// The name under which the port of the metrics has configs of its own.
pub const METRICS_LISTENER: &str = "METRICS";

/// The shortest token or password of the metrics, in bytes: nothing there slows down who guesses.
const METRICS_SECRET_BYTES: usize = 16;

/// So begin the configs of security that a listener may have of its own.
const OF_A_LISTENER: [&str; 4] = ["ssl.", "sasl.", "connections.max.reauth.", "connection.failed."];

/// Those of them that a mechanism of a listener cannot have of its own.
const NOT_OF_A_MECHANISM: [&str; 4] = ["ssl.", "sasl.enabled.", "sasl.server.max.", "connection.failed."];

/// The other configs that a listener may have of its own.
const BOUNDS_OF_A_LISTENER: [&str; 3] =
    ["max.connections", "max.connection.creation.rate", "socket.connection.setup.timeout.ms"];

/// And those that hold for all.
const OF_THE_NODE: [&str; 5] = ["authorizer.", "super.users", "allow.everyone.", "delegation.", "listener.security."];

/// What flags say of security, and Kafka has no names for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecurityConfig {
    /// `--insecure`.
    pub is_insecure: bool,
    /// `--cluster-secret`.
    pub cluster_secret: Option<PathBuf>,
    /// Whether Kafka's configs ask for TLS or SASL between nodes.
    pub wants_secure_nodes: bool,
    /// `--scram-users`.
    pub scram_users: Option<PathBuf>,
    /// `--metrics-auth`.
    pub metrics_auth: Option<PathBuf>,
}

/// See the module. All cores share it.
#[derive(Default)]
pub struct Security {
    /// Those of clients; a broker's first.
    pub listeners: Vec<Arc<Listener>>,
    /// `None` if there are no delegation tokens.
    pub token_key: Option<TokenKey>,
    /// Names and passwords for SCRAM, if the cluster has no user yet.
    pub first_users: Vec<(String, String)>,
    /// What guards the metrics.
    pub metrics: Option<MetricsGuard>,
    /// That of the ports of nodes and metrics. Each core has another.
    pub audit: Arc<Audit>,
    /// Towards other nodes, if that is by certificates of files.
    of_nodes: Option<Tls>,
    /// What the node was started with.
    configs: Configs,
}

/// What guards the metrics.
pub struct MetricsGuard {
    /// `None` if the node has no certificate.
    pub tls: Option<Tls>,
    scheme: &'static str,
    /// Of what follows the scheme.
    hash: Vec<u8>,
}

impl Security {
    /// That of a node's listeners. It reads files.
    ///
    /// # Errors
    /// What is wrong, and the remedy.
    pub fn new(listeners: &[ListenerConfig], configs: &Configs, flags: &SecurityConfig) -> Result<Security, String> {
        check_prefixes(listeners, configs)?;
        let listeners = listeners.iter().map(|config| Listener::new(config.clone(), configs).map(Arc::new));
        let security = Security {
            listeners: listeners.collect::<Result<_, _>>()?,
            token_key: TokenKey::new(&Scope::of_all(configs)),
            first_users: flags
                .scram_users
                .as_deref()
                .map_or(Ok(Vec::new()), read_users)
                .map_err(|why| format!("--scram-users: {why}"))?,
            metrics: flags
                .metrics_auth
                .as_deref()
                .map(|path| MetricsGuard::new(path, configs))
                .transpose()
                .map_err(|why| format!("The metrics cannot be guarded: {why}"))?,
            configs: configs.clone(),
            ..Security::default()
        };
        if flags.scram_users.is_some() && !security.has_scram() && !security.listeners.is_empty() {
            return Err(
                "--scram-users keeps nobody out without a listener that asks for them; listen on SASL_SSL://HOST:PORT."
                    .to_owned(),
            );
        }
        let all = Scope::of_all(configs);
        if all.text("super.users").is_some() && all.text("authorizer.class.name").is_none() {
            tracing::warn!("super.users has no effect without authorizer.class.name: every user may do everything");
        }
        let asks_nobody = |it: &Arc<Listener>| matches!(it.config.peers(configs), Peers::Unknown);
        let mut with_tls = security.listeners.iter().filter(|it| it.tls.is_some()).peekable();
        if all.text("ssl.client.auth") == Some("required") && with_tls.peek().is_some() && with_tls.all(asks_nobody) {
            tracing::warn!(
                "no client is asked for a certificate; with SASL that needs listener.name.NAME.ssl.client.auth=required"
            );
        }
        for listener in &security.listeners {
            match check_exposure(listener, configs) {
                Err(danger) if flags.is_insecure => tracing::warn!("--insecure: {danger}"),
                Err(danger) => return Err(format!("{danger}, or accept that with --insecure")),
                Ok(()) => {}
            }
        }
        Ok(security)
    }

    /// Says how the node knows other nodes: by the secret, or by its certificate if that is a node's, or not at all.
    ///
    /// # Errors
    /// What is wrong, and the remedy.
    pub fn join(&mut self, cluster: &ClusterConfig, flags: &SecurityConfig) -> Result<(), String> {
        if let Some(path) = &flags.cluster_secret {
            let stores = read_file(path).and_then(|secret| certificates::of_secret(&secret));
            return stores
                .and_then(|stores| tls::trust_in(stores, &cluster.trust))
                .map_err(|why| format!("--cluster-secret: {why}"));
        }
        let (scope, of_nodes) =
            (Scope::of(CLUSTER_LISTENER, &self.configs), |why| format!("This node cannot meet others: {why}"));
        let has_own = scope.own().level_with(&["ssl.keystore.location", "ssl.keystore.key"]).is_some();
        if has_own || Stores::read(&scope).map_err(of_nodes)?.chain().is_ok_and(|chain| trust::is_of_node(&chain[0])) {
            self.of_nodes =
                Some(Tls::new(CLUSTER_LISTENER, Peers::Nodes(cluster.trust.clone()), &self.configs).map_err(of_nodes)?);
            return Ok(());
        }
        let remedy = format!(
            "Give all nodes the same --cluster-secret FILE, or --tls-ca and a --tls-cert with the DNS name {NODE_NAME}, as `corelog cert` makes it"
        );
        match cluster.listen {
            _ if flags.wants_secure_nodes => Err(format!(
                "The configs ask for TLS or SASL between nodes, which have a port and a protocol of their own here. {remedy}"
            )),
            address if is_local(address) => Ok(()),
            address if flags.is_insecure => {
                tracing::warn!("--insecure: anyone who reaches {address} is taken for a node. {remedy}");
                Ok(())
            }
            address => Err(format!(
                "Anyone who reaches {address} would be taken for a node. {remedy}; or accept that with --insecure"
            )),
        }
    }

    /// Whether the metrics may be served there.
    ///
    /// # Errors
    /// The remedy.
    pub fn check_metrics(&self, address: SocketAddr, flags: &SecurityConfig) -> Result<(), String> {
        if is_local(address) || flags.is_insecure || self.metrics.as_ref().is_some_and(|guard| guard.tls.is_some()) {
            return Ok(());
        }
        Err(format!(
            "Anyone who reaches {address} could read the metrics. Give --metrics-auth FILE and --tls-cert FILE, or accept that with --insecure"
        ))
    }

    /// Whether any client is known by anything.
    pub fn has_secured_listener(&self) -> bool {
        self.listeners.iter().any(|listener| listener.tls.is_some() || listener.sasl.is_some())
    }

    /// Whether any may show a password by SCRAM.
    pub fn has_scram(&self) -> bool {
        self.listeners.iter().flat_map(|listener| &listener.sasl).any(|sasl| sasl.has_scram())
    }

    /// All that has stores which may change.
    pub fn all_tls(&self) -> impl Iterator<Item = &Tls> {
        let of_metrics = self.metrics.iter().flat_map(|guard| &guard.tls);
        self.listeners.iter().flat_map(|listener| &listener.tls).chain(&self.of_nodes).chain(of_metrics)
    }

    /// What the node was started with, under the stores that were set for its listeners while it runs.
    pub fn configs_in_force(&self, values: &BrokerValues<'_>) -> Configs {
        let mut configs = self.configs.clone();
        configs.extend(values.all_set().into_iter().filter(|(name, _)| is_of_stores(name)));
        configs
    }

    /// The same with a change: `None` takes what was set back.
    pub fn change(&self, configs: &mut Configs, name: &str, value: Option<&str>) {
        match value.or_else(|| self.configs.get(name).map(String::as_str)) {
            Some(value) => configs.insert(name.to_owned(), value.to_owned()),
            None => configs.remove(name),
        };
    }
}

/// Whether the config of that name says what a listener's stores are. Not those towards other nodes: a node needs them before it has the metadata.
pub fn is_of_stores(name: &str) -> bool {
    broker_configs::of_listener(name).is_some_and(|name| stores::CONFIGS.contains(&name))
        && !name.starts_with(&prefix_of(CLUSTER_LISTENER))
        && !is_of_mechanism(name)
}

/// Whether the config of that name is set for one mechanism of one listener.
fn is_of_mechanism(name: &str) -> bool {
    let prefix = broker_configs::of_listener(name).and_then(|meant| name.strip_suffix(meant)).unwrap_or_default();
    prefix.matches('.').count() > prefix_of("").matches('.').count()
}

/// Whether the config of that name has a say in who is let in, or in what that one may do.
pub fn is_of_security(name: &str) -> bool {
    let meant = broker_configs::of_listener(name).unwrap_or(name);
    OF_A_LISTENER.iter().chain(&OF_THE_NODE).any(|beginning| meant.starts_with(beginning))
}

/// What is set for one listener and would not act is refused: who has set it believes in it.
fn check_prefixes(listeners: &[ListenerConfig], configs: &Configs) -> Result<(), String> {
    let served = listeners.iter().map(ListenerConfig::name).chain([CLUSTER_LISTENER, METRICS_LISTENER]);
    let served: Vec<String> = served.map(prefix_of).collect();
    // One file may be that of nodes with different roles.
    let mapped = configs.get("listener.security.protocol.map").into_iter().flat_map(|map| map.split(','));
    let mapped = mapped.filter_map(|entry| Some(entry.split_once(':')?.0.trim())).chain(["controller"]);
    let of_others: Vec<String> = mapped.map(prefix_of).collect();
    for name in configs.keys() {
        let Some(meant) = broker_configs::of_listener(name) else { continue };
        let is_of = |prefixes: &[String]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        match () {
            () if BOUNDS_OF_A_LISTENER.contains(&meant) && !is_of_mechanism(name) => {}
            () if !is_of_security(name) => tracing::warn!("{name} has no effect: {meant} holds for all listeners"),
            () if is_of_mechanism(name) && NOT_OF_A_MECHANISM.iter().any(|beginning| meant.starts_with(beginning)) => {
                return Err(format!(
                    "{name} has no effect: {meant} holds for all mechanisms of a listener; set it so."
                ));
            }
            () if OF_THE_NODE.iter().any(|beginning| meant.starts_with(beginning)) => {
                return Err(format!("{name} has no effect: {meant} holds for all listeners; set it so."));
            }
            () if is_of(&served) => {}
            () if is_of(&of_others) => tracing::warn!("{name} has no effect: this node has no such listener"),
            () => return Err(format!("{name} names no listener; begin it with one of {}", served.join(" "))),
        }
    }
    Ok(())
}

impl MetricsGuard {
    fn new(path: &Path, configs: &Configs) -> Result<MetricsGuard, String> {
        let text = read_text(path)?;
        let (scheme, secret, sent) = match text.trim().split_once(':') {
            Some((_, password)) => ("Basic", password, BASE64_STANDARD.encode(text.trim())),
            None => ("Bearer", text.trim(), text.trim().to_owned()),
        };
        if secret.len() < METRICS_SECRET_BYTES || secret.contains('\n') {
            return Err(format!(
                "{} needs one line: a token, or USER:PASSWORD, of {METRICS_SECRET_BYTES} bytes or more",
                path.display()
            ));
        }
        let has_keys = Stores::read(&Scope::of(METRICS_LISTENER, configs))?.keys.is_some();
        let tls = has_keys.then(|| Tls::new(METRICS_LISTENER, Peers::Unknown, configs)).transpose()?;
        Ok(MetricsGuard { tls, scheme, hash: Sha256.hash(sent.as_bytes()) })
    }

    /// What a client is to say in its header Authorization.
    pub fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// Whether this is the header of who may see them.
    pub fn admits(&self, authorization: &str) -> bool {
        let (scheme, sent) = authorization.split_once(' ').unwrap_or_default();
        scheme.eq_ignore_ascii_case(self.scheme) && are_same(&Sha256.hash(sent.trim().as_bytes()), &self.hash)
    }
}

fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn check_exposure(listener: &Listener, configs: &Configs) -> Result<(), String> {
    let (config, all) = (&listener.config, Scope::of_all(configs));
    let is_held_by_acls = all.text("authorizer.class.name").is_some() && !all.is("allow.everyone.if.no.acl.found");
    let is_nobody_super = !super_users(all.text("super.users")).any(|it| it == principal_of(ANONYMOUS));
    let knows_clients = listener.sasl.is_some() || matches!(config.peers(configs), Peers::Certified);
    let validator = listener.sasl.as_ref().and_then(|sasl| sasl.validator.as_ref());
    let (danger, remedy) = match (&listener.tls, &listener.sasl) {
        _ if validator.is_some_and(|validator| validator.jwks.is_exposed()) => {
            ("anyone on the way to sasl.oauthbearer.jwks.endpoint.url sign tokens: it is not under TLS", "Take https")
        }
        _ if is_local(config.address) => return Ok(()),
        (None, None) => (
            "anyone who reaches this machine read and write everything: there is no encryption or authentication on it",
            "Listen on 127.0.0.1, or on SSL://HOST:PORT with what `corelog cert` makes",
        ),
        (None, Some(_)) => {
            ("anyone on the way read records and credentials: there is no encryption on it", "Take SASL_SSL")
        }
        _ if knows_clients || is_held_by_acls && is_nobody_super => return Ok(()),
        _ => (
            "anyone who reaches this machine read and write: it asks nobody who they are",
            "Require certificates by --tls-ca FILE, or take SASL_SSL",
        ),
    };
    Err(format!("Listening on {} lets {danger}. {remedy}", config.address))
}

/// Lines of `NAME=PASSWORD`; a password is all up to the end of its line.
fn read_users(path: &Path) -> Result<Vec<(String, String)>, String> {
    let text = read_text(path)?;
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'));
    let user = |(number, line): (usize, &str)| {
        let user = line
            .split_once('=')
            .filter(|(name, password)| !name.trim().is_empty() && name.is_ascii() && !password.is_empty());
        let user = user.map(|(name, password)| (name.trim().to_owned(), password.to_owned()));
        user.ok_or_else(|| format!("line {number} of {} is not NAME=PASSWORD, with a name of ASCII", path.display()))
    };
    lines.map(user).collect()
}
