//! Assembles and validates a node's security state at startup.
//!
//! Invariant: without `--insecure`, every non-loopback listener uses TLS, and its clients are either authenticated or
//! restricted by ACLs. This is checked only here, on the fully built listeners.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use credentials::files::{path_of_secret, read_file, read_text};
use engine::node::ClusterConfig;
use engine_metadata::acls::GROUPS_CLAIM_CONFIG;
use engine_metadata::brokers::CLUSTER_LISTENER;
use engine_metadata::configs::broker_configs::{self, BrokerValues, listener_prefix};
use engine_metadata::scram::ScramMechanism::Sha256;
use engine_runtime::link::trust::{self, NODE_NAME};

use super::audit::Audit;
use super::certificates;
use super::controller_listener::{ControllerListener, DerivedSecret};
use super::listener::{Listener, ListenerConfig, Protocol};
use super::local_peers;
use super::principal::{ANONYMOUS, principal_of, super_users};
use super::sasl::constant_time_eq;
use super::scope::{Configs, Scope};
use super::stores::{self, Stores};
use super::tls::{self, PeerAuth, Tls};
use super::tokens::TokenKey;

/// The listener name of the HTTP port, in config prefixes and in the audit log.
pub const HTTP_LISTENER: &str = "HTTP";

/// Minimum length of the metrics token or password in bytes. It must be long, because the endpoint does not rate-limit
/// failed attempts.
const MIN_METRICS_SECRET_BYTES: usize = 16;

/// Prefixes of the security configs that can be set per listener.
pub(super) const PER_LISTENER_PREFIXES: [&str; 4] = ["ssl.", "sasl.", "connections.max.reauth.", "connection.failed."];

/// Name prefixes of the configs that can be set for a whole listener, but not for just one of its SASL mechanisms.
const LISTENER_WIDE_PREFIXES: [&str; 4] = ["ssl.", "sasl.enabled.", "sasl.server.max.", "connection.failed."];

/// The connection limits that can be set per listener.
pub(super) const PER_LISTENER_LIMITS: [&str; 3] =
    ["max.connections", "max.connection.creation.rate", "socket.connection.setup.timeout.ms"];

/// Prefixes of the security configs that always apply to the whole node.
const NODE_WIDE_PREFIXES: [&str; 5] =
    ["authorizer.", "super.users", "allow.everyone.", "delegation.", "listener.security."];

/// The security flags that have no Kafka config equivalent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecurityConfig {
    /// Whether unprotected non-loopback listeners are allowed (`--insecure`).
    pub is_insecure: bool,
    /// File with the secret that nodes authenticate each other with (`--cluster-secret`).
    pub cluster_secret: Option<PathBuf>,
    /// Whether the `server.properties` file configures TLS or SASL between nodes.
    pub wants_secure_nodes: bool,
    /// The controller listener of the `server.properties` file, in a cluster.
    pub controller_listener: Option<ControllerListener>,
    /// File with the initial SCRAM users (`--scram-users`).
    pub scram_users: Option<PathBuf>,
    /// File with the credentials for reading the metrics (`--metrics-auth`).
    pub metrics_auth: Option<PathBuf>,
    /// The JAAS file that `KAFKA_OPTS` names.
    pub jaas_file: Option<PathBuf>,
}

/// A node's listeners, keys and other security state. Shared by all cores.
#[derive(Default)]
pub struct Security {
    /// The client listeners, broker listeners first.
    pub listeners: Vec<Arc<Listener>>,
    /// The key that signs delegation tokens; `None` if they are disabled.
    pub token_key: Option<TokenKey>,
    /// Names and passwords of the SCRAM users to create if the cluster has none.
    pub initial_users: Vec<(String, String)>,
    /// Authentication for reading the metrics; `None` without `--metrics-auth`.
    pub metrics: Option<MetricsAuth>,
    /// The handle through which the inter-node listener and the HTTP port write to the audit log. Each core
    /// makes its own copy, which is rate-limited separately.
    pub audit: Arc<Audit>,
    /// The TLS state for connections between nodes, if they use configured certificates. `None` otherwise, such as when
    /// the certificate is derived from `--cluster-secret`.
    pub(super) cluster_tls: Option<Tls>,
    /// The static configs that the node was started with.
    pub(super) configs: Configs,
}

/// The credentials for reading the metrics, and the TLS settings of the HTTP port.
pub struct MetricsAuth {
    /// TLS for the endpoint; `None` if the node has no certificate.
    pub tls: Option<Tls>,
    scheme: &'static str,
    /// SHA-256 of the expected credentials: the part of the Authorization header after the scheme.
    hash: Vec<u8>,
}

impl Security {
    /// Builds and validates the security state for `listeners`. Does blocking file I/O.
    ///
    /// # Errors
    /// A message that describes the problem and how to fix it.
    pub fn new(listeners: &[ListenerConfig], configs: &Configs, flags: &SecurityConfig) -> Result<Security, String> {
        check_prefixes(listeners, flags.controller_listener.as_ref(), configs)?;
        let jaas_file = flags.jaas_file.as_deref();
        let listeners = listeners.iter().map(|config| Listener::new(config.clone(), configs, jaas_file).map(Arc::new));
        let security = Security {
            listeners: listeners.collect::<Result<_, _>>()?,
            token_key: TokenKey::new(&Scope::global(configs)),
            initial_users: flags
                .scram_users
                .as_deref()
                .map_or(Ok(Vec::new()), |path| credentials::users::read(path_of_secret(path)?))
                .map_err(|reason| format!("--scram-users: {reason}"))?,
            metrics: flags
                .metrics_auth
                .as_deref()
                .map(|path| MetricsAuth::new(path_of_secret(path)?, configs))
                .transpose()
                .map_err(|reason| format!("Cannot set up --metrics-auth: {reason}"))?,
            configs: configs.clone(),
            ..Security::default()
        };
        if flags.scram_users.is_some() && !security.has_scram() && !security.listeners.is_empty() {
            return Err("--scram-users has no effect because no listener uses SCRAM; listen on SASL_SSL://HOST:PORT."
                .to_owned());
        }
        if let Some((without, _)) = security.groups_claims().find(|(_, claim)| claim.is_none())
            && security.reads_groups()
        {
            return Err(format!(
                "The listener {without} accepts OAuth tokens without reading their groups, so its clients would escape \
                 a Deny for a group. Set {GROUPS_CLAIM_CONFIG} for all listeners with OAUTHBEARER, or for none."
            ));
        }
        let all = Scope::global(configs);
        if all.text("super.users").is_some() && all.text("authorizer.class.name").is_none() {
            tracing::warn!("super.users has no effect without authorizer.class.name: every user may do everything");
        }
        let has_no_client_auth = |it: &Arc<Listener>| matches!(it.config.peer_auth(configs), PeerAuth::Disabled);
        let mut with_tls = security.listeners.iter().filter(|it| it.tls.is_some()).peekable();
        if all.text("ssl.client.auth") == Some("required")
            && with_tls.peek().is_some()
            && with_tls.all(has_no_client_auth)
        {
            tracing::warn!(
                "ssl.client.auth=required has no effect: every TLS listener overrides it or uses SASL, which ignores \
                 it. To require client certificates, set listener.name.NAME.ssl.client.auth=required"
            );
        }
        for listener in &security.listeners {
            match check_exposure(listener, configs) {
                Err(danger) if flags.is_insecure => tracing::warn!("--insecure: {danger}"),
                Err(danger) => {
                    return Err(format!(
                        "a client listener is not secure: {danger}, or accept the risk with --insecure"
                    ));
                }
                Ok(()) => {}
            }
        }
        Ok(security)
    }

    /// Sets up authentication between nodes: with the cluster secret if given, otherwise with a node certificate if
    /// there is one, otherwise with the credentials of Kafka's controller listener, otherwise none.
    ///
    /// # Errors
    /// If the credentials are invalid, or if they are required but missing.
    pub fn configure_cluster(&mut self, cluster: &ClusterConfig, flags: &SecurityConfig) -> Result<(), String> {
        if let Some(path) = &flags.cluster_secret {
            return path_of_secret(path)
                .and_then(read_file)
                .and_then(|secret| certificates::stores_from_secret(&secret))
                .and_then(|stores| tls::install_node_stores(stores, &cluster.trust))
                .map_err(|reason| format!("--cluster-secret: {reason}"));
        }
        let (scope, tls_error) = (Scope::for_listener(CLUSTER_LISTENER, &self.configs), |reason| {
            format!("Cannot set up TLS between nodes: {reason}")
        });
        let has_own = scope.most_specific().level_with(&["ssl.keystore.location", "ssl.keystore.key"]).is_some();
        let has_node_certificate = Stores::read(&scope)
            .map_err(tls_error)?
            .certified_key()
            .is_ok_and(|key| trust::is_node_certificate(&key.cert[0]));
        let controller = flags.controller_listener.as_ref().filter(|_| !has_node_certificate);
        if let Some(with_sasl) = controller.filter(|it| it.protocol.has_sasl())
            && let Some(secret) = with_sasl.derive_secret(&self.configs, flags.jaas_file.as_deref())?
        {
            let own = Scope::for_listener(&with_sasl.name, &self.configs).most_specific();
            if with_sasl.protocol == Protocol::SaslSsl && own.text("ssl.client.auth") == Some("required") {
                return Err(format!(
                    "The controller listener {} requires both a certificate and a password, but Corelog's nodes present \
                     only one of them. Give all nodes the same --cluster-secret FILE, or make the listener SSL",
                    with_sasl.name
                ));
            }
            return install_derived_secret(&secret, cluster, flags);
        }
        let with_tls = controller.filter(|it| it.protocol == Protocol::Ssl);
        with_tls.map_or(Ok(()), |it| it.identify_nodes(&cluster.trust, &self.configs)).map_err(tls_error)?;
        if has_own || has_node_certificate || with_tls.is_some() {
            self.cluster_tls = Some(
                Tls::new(CLUSTER_LISTENER, PeerAuth::Nodes(cluster.trust.clone()), &self.configs).map_err(tls_error)?,
            );
            return Ok(());
        }
        let remedy = format!(
            "Give all nodes the same --cluster-secret FILE, or use --tls-ca and a --tls-cert that includes \
             the DNS name {NODE_NAME} (`corelog cert` creates one)"
        );
        // In Kafka too, anyone who can reach a plaintext controller listener can act as a node.
        let has_open_quorum = controller.is_some_and(|it| it.protocol == Protocol::Plaintext);
        if flags.wants_secure_nodes && has_open_quorum {
            tracing::warn!(
                "replication does not use the TLS or SASL of the inter-broker listener, because it shares the port and \
                 the protocol of the controller listener, which is PLAINTEXT. {remedy}"
            );
        }
        match cluster.listen {
            _ if flags.wants_secure_nodes && !has_open_quorum => Err(format!(
                "The configuration requires TLS or SASL between nodes, but this node has no cluster secret or node \
                 certificate to authenticate with. {remedy}"
            )),
            address if is_local(address) && !self.restricts_clients() => Ok(()),
            address if flags.is_insecure => {
                tracing::warn!("--insecure: anyone who can reach {address} is trusted as a cluster node. {remedy}");
                Ok(())
            }
            // Kafka accepts this configuration, so it must start.
            address if is_local(address) && has_open_quorum => {
                let trusted = if local_peers::can_check_peers() {
                    cluster.trust.admit_peers_with(move |peer| local_peers::check_peer(peer, address));
                    "every local process of this node's user or of root"
                } else {
                    "every local process"
                };
                tracing::warn!(
                    "the controller listener is PLAINTEXT, so {trusted} can connect to {address} as a cluster node, \
                     and act as any Kafka user. {remedy}"
                );
                Ok(())
            }
            address if is_local(address) => Err(format!(
                "Clients of this node need a login or ACLs, but any user of this machine could connect to {address} as \
                 a cluster node, and act as any Kafka user. {remedy}; or accept the risk with --insecure"
            )),
            address => Err(format!(
                "Anyone who can reach {address} would be trusted as a cluster node. {remedy}; or accept the \
                 risk with --insecure"
            )),
        }
    }

    /// Returns true if a local user does not have full access through a client listener.
    fn restricts_clients(&self) -> bool {
        let needs_login = !self.listeners.is_empty() && !self.listeners.iter().any(|it| it.admits_anonymous());
        needs_login || Scope::global(&self.configs).text("authorizer.class.name").is_some()
    }

    /// Returns true if only this node's Unix user and root may read the metrics, which name topics and groups.
    pub fn hides_metrics_from_other_users(&self, flags: &SecurityConfig) -> bool {
        let authenticates_nodes =
            flags.cluster_secret.is_some() || flags.wants_secure_nodes || self.cluster_tls.is_some();
        // A node without a listener cannot tell whether the brokers need a login.
        let is_restricted = self.restricts_clients() || self.listeners.is_empty() && authenticates_nodes;
        is_restricted && self.metrics.is_none() && !flags.is_insecure
    }

    /// Checks that it is safe to serve metrics on `address`.
    ///
    /// # Errors
    /// If a non-loopback address is not protected by both authentication and TLS, unless `--insecure` is set.
    pub fn check_http(&self, address: SocketAddr, flags: &SecurityConfig) -> Result<(), String> {
        if is_local(address) || flags.is_insecure || self.metrics.as_ref().is_some_and(|auth| auth.tls.is_some()) {
            return Ok(());
        }
        Err(format!(
            "Anyone who can reach {address} could read the metrics. Set --metrics-auth FILE and --tls-cert \
             FILE, or accept the risk with --insecure"
        ))
    }

    /// Returns true if any client listener uses TLS or SASL.
    pub fn has_secured_listener(&self) -> bool {
        self.listeners.iter().any(|listener| listener.tls.is_some() || listener.sasl.is_some())
    }

    /// Returns true if any listener enables a SCRAM mechanism.
    pub fn has_scram(&self) -> bool {
        self.listeners.iter().flat_map(|listener| &listener.sasl).any(|sasl| sasl.has_scram())
    }

    /// Returns the name of each listener that has a JWKS, and the number of its usable keys.
    pub fn signing_key_counts(&self) -> impl Iterator<Item = (&str, usize)> {
        self.listeners.iter().filter_map(|listener| Some((listener.config.name(), listener.jwks()?.key_count())))
    }

    /// Returns the name of each listener that accepts OAuth tokens, and the claim from which it reads groups.
    pub fn groups_claims(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.listeners.iter().filter(|it| it.jwks().is_some()).map(|it| (it.config.name(), it.groups_claim()))
    }

    /// Returns true if the OAuth clients of this node have groups.
    pub fn reads_groups(&self) -> bool {
        self.groups_claims().any(|(_, claim)| claim.is_some())
    }

    /// Returns every reloadable TLS context: client listeners, inter-node and metrics.
    pub fn all_tls(&self) -> impl Iterator<Item = &Tls> {
        let metrics_tls = self.metrics.iter().flat_map(|auth| &auth.tls);
        self.listeners.iter().flat_map(|listener| &listener.tls).chain(&self.cluster_tls).chain(metrics_tls)
    }

    /// Returns true if `name` is a dynamic keystore or truststore config of one of this node's TLS listeners.
    pub fn reloads(&self, name: &str) -> bool {
        is_store_config(name) && self.all_tls().any(|tls| name.starts_with(&listener_prefix(tls.listener())))
    }

    /// Returns the static configs, overlaid with the dynamically configured keystores and truststores.
    pub fn effective_configs(&self, values: &BrokerValues<'_>) -> Configs {
        let mut configs = self.configs.clone();
        configs.extend(values.all_set().into_iter().filter(|(name, _)| is_store_config(name)));
        configs
    }

    /// Applies one dynamic config change to `configs`. A `value` of `None` restores the static value.
    pub fn apply_change(&self, configs: &mut Configs, name: &str, value: Option<&str>) {
        match value.or_else(|| self.configs.get(name).map(String::as_str)) {
            Some(value) => configs.insert(name.to_owned(), value.to_owned()),
            None => configs.remove(name),
        };
    }
}

/// Makes the nodes authenticate each other with the password of Kafka's controller listener.
fn install_derived_secret(
    derived: &DerivedSecret,
    cluster: &ClusterConfig,
    flags: &SecurityConfig,
) -> Result<(), String> {
    if derived.password_bytes < certificates::MIN_SECRET_BYTES && !is_local(cluster.listen) {
        let danger = format!(
            "anyone who can reach {} can test guesses of the controller listener's password offline. Use a password \
             of at least {} bytes, or give all nodes the same --cluster-secret FILE",
            cluster.listen,
            certificates::MIN_SECRET_BYTES
        );
        if !flags.is_insecure {
            return Err(format!(
                "The password between nodes is too short: {danger}; or accept the risk with --insecure"
            ));
        }
        tracing::warn!("--insecure: {danger}");
    }
    tls::install_node_stores(certificates::stores_from_secret(derived.secret.as_bytes())?, &cluster.trust)
}

/// Returns true if `name` is a listener's keystore or truststore config that can change dynamically. The stores for
/// inter-node connections cannot: dynamic configs are part of the cluster metadata, which a node can only fetch over
/// those connections.
pub fn is_store_config(name: &str) -> bool {
    broker_configs::strip_listener_prefix(name).is_some_and(|name| stores::CONFIGS.contains(&name))
        && !name.starts_with(&listener_prefix(CLUSTER_LISTENER))
        && !is_mechanism_config(name)
}

/// Returns true if config `name` is prefixed with both a listener and a SASL mechanism.
pub(super) fn is_mechanism_config(name: &str) -> bool {
    let prefix = broker_configs::strip_listener_prefix(name)
        .and_then(|base_name| name.strip_suffix(base_name))
        .unwrap_or_default();
    prefix.matches('.').count() > listener_prefix("").matches('.').count()
}

/// Returns true if config `name` affects authentication or authorization.
pub fn is_security_config(name: &str) -> bool {
    let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
    PER_LISTENER_PREFIXES.iter().chain(&NODE_WIDE_PREFIXES).any(|prefix| base_name.starts_with(prefix))
}

/// Checks for `listener.name.*` configs that would have no effect, and either fails or logs a warning. They are not
/// silently ignored, because the operator presumably relies on them. The module `ineffective` reports the configs whose
/// effect depends on the state of a listener.
fn check_prefixes(
    listeners: &[ListenerConfig],
    controller: Option<&ControllerListener>,
    configs: &Configs,
) -> Result<(), String> {
    let served = listeners.iter().map(ListenerConfig::name).chain([CLUSTER_LISTENER, HTTP_LISTENER]);
    let served: Vec<String> = served.chain(controller.map(|it| it.name.as_str())).map(listener_prefix).collect();
    // Nodes with different roles may share one configuration file.
    let mapped = configs.get("listener.security.protocol.map").into_iter().flat_map(|map| map.split(','));
    let mapped = mapped.filter_map(|entry| Some(entry.split_once(':')?.0.trim())).chain(["controller"]);
    let other_listeners: Vec<String> = mapped.map(listener_prefix).collect();
    for name in configs.keys() {
        let Some(base_name) = broker_configs::strip_listener_prefix(name) else { continue };
        let has_prefix = |prefixes: &[String]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        match () {
            () if PER_LISTENER_LIMITS.contains(&base_name) && !is_mechanism_config(name) => {}
            () if !is_security_config(name) => tracing::warn!(
                "the setting {name} has no effect: {base_name} applies to all listeners and cannot be set per listener"
            ),
            () if is_mechanism_config(name)
                && LISTENER_WIDE_PREFIXES.iter().any(|prefix| base_name.starts_with(prefix)) =>
            {
                return Err(format!(
                    "The setting {name} has no effect: {base_name} applies to all mechanisms of a listener; remove \
                     the mechanism from the name."
                ));
            }
            () if NODE_WIDE_PREFIXES.iter().any(|prefix| base_name.starts_with(prefix)) => {
                return Err(format!(
                    "The setting {name} has no effect: {base_name} applies to all listeners; remove the listener \
                     prefix."
                ));
            }
            () if has_prefix(&served) => {}
            () if has_prefix(&other_listeners) => {
                tracing::warn!("the setting {name} has no effect: this node has no such listener")
            }
            () => {
                return Err(format!(
                    "The setting {name} refers to an unknown listener; the valid prefixes are {}",
                    served.join(" ")
                ));
            }
        }
    }
    Ok(())
}

impl MetricsAuth {
    fn new(path: &Path, configs: &Configs) -> Result<MetricsAuth, String> {
        let text = read_text(path)?;
        let (scheme, secret, sent) = match text.trim().split_once(':') {
            Some((_, password)) => ("Basic", password, BASE64_STANDARD.encode(text.trim())),
            None => ("Bearer", text.trim(), text.trim().to_owned()),
        };
        if secret.len() < MIN_METRICS_SECRET_BYTES || secret.contains('\n') {
            return Err(format!(
                "the --metrics-auth file {} must contain one line with a token or USER:PASSWORD; the token or \
                 password must be {MIN_METRICS_SECRET_BYTES} bytes or more",
                path.display()
            ));
        }
        let has_keys = Stores::read(&Scope::for_listener(HTTP_LISTENER, configs))?.keys.is_some();
        let tls = has_keys.then(|| Tls::new(HTTP_LISTENER, PeerAuth::Disabled, configs)).transpose()?;
        Ok(MetricsAuth { tls, scheme, hash: Sha256.hash(sent.as_bytes()) })
    }

    /// Returns the HTTP authentication scheme: `Basic` or `Bearer`.
    pub fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// Returns true if the value of an Authorization header has the correct credentials.
    pub fn admits(&self, authorization: &str) -> bool {
        let (scheme, sent) = authorization.split_once(' ').unwrap_or_default();
        scheme.eq_ignore_ascii_case(self.scheme) && constant_time_eq(&Sha256.hash(sent.trim().as_bytes()), &self.hash)
    }
}

fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn check_exposure(listener: &Listener, configs: &Configs) -> Result<(), String> {
    let (config, all) = (&listener.config, Scope::global(configs));
    let denies_by_default =
        all.text("authorizer.class.name").is_some() && !all.boolean("allow.everyone.if.no.acl.found");
    let is_anonymous_restricted = !super_users(all.text("super.users")).any(|it| it == principal_of(ANONYMOUS));
    let authenticates_clients = listener.sasl.is_some() || matches!(config.peer_auth(configs), PeerAuth::Required);
    let validator = listener.sasl.as_ref().and_then(|sasl| sasl.validator.as_ref());
    let address = config.address;
    Err(match (&listener.tls, &listener.sasl) {
        _ if validator.is_some_and(|validator| validator.jwks.is_insecure()) => format!(
            "Listening on {address} lets a network attacker forge OAuth tokens, because \
             sasl.oauthbearer.jwks.endpoint.url does not use TLS. Use an https URL"
        ),
        _ if is_local(address) => return Ok(()),
        (None, None) => format!(
            "Listening on {address} lets anyone who can reach this machine read and write all data, because the \
             listener has no encryption or authentication. Listen on 127.0.0.1, or on SSL://HOST:PORT with \
             certificates from `corelog cert`"
        ),
        (None, Some(_)) => format!(
            "Listening on {address} lets an eavesdropper read records and credentials, because the listener has no \
             encryption. Use SASL_SSL"
        ),
        _ if authenticates_clients || denies_by_default && is_anonymous_restricted => return Ok(()),
        _ => format!(
            "Listening on {address} lets anyone who can reach this machine read and write data, because the listener \
             does not authenticate clients. Require client certificates with --tls-ca FILE, or use SASL_SSL"
        ),
    })
}
