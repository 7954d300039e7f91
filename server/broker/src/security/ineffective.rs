//! Finds the listener and security settings that have no effect on this node.
//!
//! Invariant: each such setting is refused or reported. A setting that is already in a configuration file or in the
//! metadata is only reported, so that the node starts and the setting can be deleted.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use engine_metadata::brokers::CLUSTER_LISTENER;
use engine_metadata::configs::broker_configs::{
    UpdateMode, default_of, is_known, listener_prefix, strip_listener_prefix,
};
use engine_metadata::configs::{config_docs, dynamic_configs};
use engine_metadata::image::MetadataImage;

use super::node::{
    HTTP_LISTENER, PER_LISTENER_LIMITS, PER_LISTENER_PREFIXES, Security, SecurityConfig, is_mechanism_config,
    is_security_config, is_store_config,
};
use super::principal::malformed_super_users;
use super::scope::Scope;

/// The most dynamic configs that one report names. Clients control their number.
const MAX_REPORTED_CONFIGS: usize = 100;
/// The most characters of a dynamic config's name in a message.
const MAX_SHOWN_NAME_CHARS: usize = 250;

const NO_SUCH_LISTENER: &str = "this node has no such client listener";
const ONLY_STORES: &str = "among security settings, only the keystore and truststore of a TLS client listener are \
                           dynamic, with the prefix listener.name.<lowercase name>";

/// A listener or another port of the node, with the kinds of security settings that it reads.
struct Port {
    /// The prefix of the port's own settings.
    prefix: String,
    /// The reason why the port reads no `ssl.*` setting, or `None` if it reads them.
    without_tls: Option<&'static str>,
    kind: PortKind,
}

enum PortKind {
    /// A client listener. `mechanisms` has the names of its SASL mechanisms, and is empty without SASL.
    Client { verifies_certificates: bool, mechanisms: Vec<&'static str> },
    /// The HTTP port.
    Http,
    /// The inter-node port, under its own name or that of Kafka's controller listener.
    InterNode { reads_jaas_config: bool },
}

impl Port {
    /// Returns the reason why this port does not read the TLS or SASL setting `name`, or `None` if it does. `name` has
    /// the port's prefix or no prefix.
    fn ignores(&self, name: &str) -> Option<&'static str> {
        let base_name = strip_listener_prefix(name).unwrap_or(name);
        if base_name.starts_with("ssl.") {
            return self.without_tls.or_else(|| self.ignores_tls_setting(base_name));
        }
        let mechanisms = match &self.kind {
            PortKind::Client { mechanisms, .. } => mechanisms,
            PortKind::Http => return Some("the HTTP port uses the SASL settings of the client listeners"),
            PortKind::InterNode { reads_jaas_config: true } if base_name == "sasl.jaas.config" => return None,
            PortKind::InterNode { .. } => return Some("the inter-node port does not use SASL"),
        };
        let is_for = |mechanism: &&str| name == format!("{}{}.{base_name}", self.prefix, mechanism.to_lowercase());
        match () {
            () if mechanisms.is_empty() => Some("the listener does not use SASL"),
            () if is_mechanism_config(name) && !mechanisms.iter().any(is_for)
                || base_name.starts_with("sasl.oauthbearer.") && !mechanisms.contains(&"OAUTHBEARER") =>
            {
                Some("the mechanism is not in the listener's sasl.enabled.mechanisms")
            }
            () => None,
        }
    }

    fn ignores_tls_setting(&self, base_name: &str) -> Option<&'static str> {
        let maps_users = base_name == "ssl.principal.mapping.rules";
        let needs_certificates = maps_users || base_name.starts_with("ssl.truststore.");
        match &self.kind {
            PortKind::Http if needs_certificates || base_name == "ssl.client.auth" => {
                Some("the HTTP port requires no client certificate, and verifies one only as the client listeners do")
            }
            PortKind::Client { verifies_certificates: false, .. } if needs_certificates => {
                Some("the listener does not ask for client certificates (ssl.client.auth)")
            }
            PortKind::Client { mechanisms, .. } if maps_users && !mechanisms.is_empty() => {
                Some("the listener takes the user name from SASL")
            }
            _ => None,
        }
    }
}

/// Returns the client listeners and the HTTP port.
fn client_ports(security: &Security) -> Vec<Port> {
    let listeners = security.listeners.iter().map(|listener| Port {
        prefix: listener_prefix(listener.config.name()),
        without_tls: listener.tls.is_none().then_some("the listener does not use TLS"),
        kind: PortKind::Client {
            verifies_certificates: listener.tls.as_ref().is_some_and(|tls| tls.client_verifier().is_some()),
            mechanisms: listener.sasl.iter().flat_map(|sasl| &sasl.mechanisms).map(|(it, _)| it.name()).collect(),
        },
    });
    let has_http_tls = security.metrics.as_ref().is_some_and(|auth| auth.tls.is_some());
    let http = Port {
        prefix: listener_prefix(HTTP_LISTENER),
        without_tls: (!has_http_tls)
            .then_some("the HTTP port has its own TLS settings only with --metrics-auth and a keystore"),
        kind: PortKind::Http,
    };
    listeners.chain([http]).collect()
}

/// Returns the inter-node port once for each of its names.
fn inter_node_ports(security: &Security, flags: &SecurityConfig) -> Vec<Port> {
    let without_tls = match () {
        () if security.cluster_tls.is_some() => None,
        () if flags.cluster_secret.is_some() => Some("the nodes authenticate each other with --cluster-secret"),
        () => Some("this node uses no configured certificate for connections between nodes"),
    };
    let port = |name: &str, reads_jaas_config| Port {
        prefix: listener_prefix(name),
        without_tls,
        kind: PortKind::InterNode { reads_jaas_config },
    };
    let has_other_credentials = security.cluster_tls.is_some() || flags.cluster_secret.is_some();
    let controller =
        flags.controller_listener.iter().map(|it| port(&it.name, it.protocol.has_sasl() && !has_other_credentials));
    controller.chain([port(CLUSTER_LISTENER, false)]).collect()
}

/// Returns the reason why none of `ports` reads the TLS or SASL setting `name`. Returns `None` if one reads it, or if
/// its prefix belongs to none of them.
fn ignored_by_all(ports: &[Port], name: &str) -> Option<&'static str> {
    let has_prefix = strip_listener_prefix(name).is_some();
    let concerned = ports.iter().filter(|port| !has_prefix || name.starts_with(&port.prefix));
    let reasons: Vec<_> = concerned.map(|port| port.ignores(name)).collect::<Option<_>>()?;
    let first = *reasons.first()?;
    Some(match () {
        () if has_prefix => first,
        () if !name.starts_with("ssl.") => "no listener of this node uses SASL, or the mechanism concerned",
        () if ports.iter().all(|port| port.without_tls.is_some()) => "no listener of this node uses TLS",
        () => "no TLS listener of this node identifies clients by their certificates",
    })
}

fn has_client_listener(security: &Security, name: &str) -> bool {
    security.listeners.iter().any(|listener| name.starts_with(&listener_prefix(listener.config.name())))
}

/// Returns the warnings about the static settings. In a cluster, [`Security::configure_cluster`] must have run.
///
/// A TLS or SASL setting that is empty or has its default is not reported, because it asks for nothing.
pub fn static_warnings(security: &Security, flags: &SecurityConfig) -> Vec<String> {
    let configs = &security.configs;
    let mut ports = client_ports(security);
    ports.extend(inter_node_ports(security, flags));
    // The TLS settings of the controller listener have been copied to the prefix of the inter-node port.
    let is_copy = |name: &str| {
        let base_name = name.strip_prefix(&listener_prefix(CLUSTER_LISTENER));
        let original = base_name.zip(flags.controller_listener.as_ref());
        original
            .is_some_and(|(base_name, it)| configs.get(&(listener_prefix(&it.name) + base_name)) == configs.get(name))
    };
    let mut by_reason = BTreeMap::<_, Vec<&str>>::new();
    for (name, value) in configs {
        let base_name = strip_listener_prefix(name).unwrap_or(name);
        let is_tls_or_sasl = PER_LISTENER_PREFIXES.iter().any(|prefix| base_name.starts_with(prefix));
        let is_default = value.trim().is_empty() || Some(value.trim()) == default_of(base_name);
        let reason = if is_tls_or_sasl && !is_default && !is_copy(name) && config_docs::has_effect(base_name) {
            ignored_by_all(&ports, name)
        } else {
            let is_listener_limit = base_name != name && PER_LISTENER_LIMITS.contains(&base_name);
            (is_listener_limit && !has_client_listener(security, name)).then_some(NO_SUCH_LISTENER)
        };
        if let Some(reason) = reason {
            by_reason.entry(reason).or_default().push(name);
        }
    }
    let settings = by_reason
        .into_iter()
        .map(|(reason, names)| format!("these settings have no effect, because {reason}: {}", names.join(", ")));
    let super_users = malformed_super_users(Scope::global(configs).text("super.users")).map(|entry| {
        format!(
            "the entry '{entry}' of super.users probably matches no user; write each principal as User:NAME, and \
             separate them with semicolons"
        )
    });
    settings.chain(super_users).collect()
}

/// Returns the reason why the dynamic config `name` has no effect on any node, whatever its listeners are.
pub fn never_applies(name: &str) -> Option<&'static str> {
    let base_name = strip_listener_prefix(name);
    let prefix = base_name.and_then(|base_name| name.strip_suffix(base_name)).unwrap_or_default();
    let is_dynamic_limit = matches!(base_name, Some("max.connections" | "max.connection.creation.rate"));
    match () {
        () if prefix.bytes().any(|byte| byte.is_ascii_uppercase()) => Some("the listener's name must be in lower case"),
        () if is_security_config(name) => (!is_store_config(name)).then_some(ONLY_STORES),
        () if base_name.is_none() || is_dynamic_limit && !is_mechanism_config(name) => None,
        () => Some("a listener has no dynamic limits except max.connections and max.connection.creation.rate"),
    }
}

/// Returns true if this node or a registered node has the listener in the prefix of `name`. With `broker`, only that
/// node counts.
fn is_listener_known(node: &LocalNode<'_>, broker: Option<i32>, name: &str) -> bool {
    if broker == Some(node.id) {
        return has_client_listener(node.security, name);
    }
    let of_brokers = node.image.brokers.iter().flat_map(|(id, it)| it.endpoints.iter().map(move |it| (*id, it)));
    let of_controllers =
        node.image.node_infos.iter().filter_map(|(id, it)| Some((*id, it.controller_endpoint.as_ref()?)));
    let mut endpoints = of_brokers.chain(of_controllers).filter(|(id, _)| broker.is_none_or(|broker| broker == *id));
    endpoints.any(|(_, it)| it.listener != CLUSTER_LISTENER && name.starts_with(&listener_prefix(&it.listener)))
        || broker.is_none() && has_client_listener(node.security, name)
}

/// Formats the name of a dynamic config, which a client has chosen, for a message.
fn shown(name: &str) -> String {
    name.chars().flat_map(char::escape_debug).take(MAX_SHOWN_NAME_CHARS).collect()
}

/// The state of this node on which the effect of a dynamic config depends.
pub(crate) struct LocalNode<'a> {
    pub id: i32,
    pub security: &'a Security,
    pub image: &'a MetadataImage,
}

impl LocalNode<'_> {
    /// Returns the dynamic configs of `broker`, or those of the whole cluster if that is `None`.
    fn stored(&self, broker: Option<i32>) -> Option<&BTreeMap<String, String>> {
        broker.map_or(Some(&self.image.cluster_configs), |id| self.image.broker_configs.get(&id))
    }

    /// Returns the reason why the listener or security config `name` of `broker` has no effect. A keystore or
    /// truststore is assumed to have one.
    fn ignores(&self, broker: Option<i32>, name: &str) -> Option<&'static str> {
        let is_limit = strip_listener_prefix(name).is_some() && !is_security_config(name);
        never_applies(name).or_else(|| {
            (is_limit && !is_listener_known(self, broker, name)).then_some("there is no client listener with that name")
        })
    }

    /// Checks a request to set the dynamic config `name` for `broker`, or for the whole cluster if that is `None`.
    ///
    /// These configs pass although they may have no effect, and [`LocalNode::dynamic_warnings`] reports them:
    /// - A value that is already stored, because AlterConfigs repeats all values that it keeps.
    /// - A custom or ignored config, unless it is a security config.
    /// - A keystore or truststore on a node without TLS and SASL. Kafka's `ConfigCommandIntegrationTest` sets one, and
    ///   the store applies once the node starts with that listener.
    ///
    /// # Errors
    /// The message for the client, if the config would have no effect.
    pub(crate) fn check_dynamic(&self, broker: Option<i32>, name: &str, value: &str) -> Result<(), String> {
        let is_stored = self.stored(broker).and_then(|stored| stored.get(name)).is_some_and(|stored| stored == value);
        let is_refused_by_controller = broker.is_none() && dynamic_configs::update_mode(name) != UpdateMode::Dynamic;
        let is_always_ignored = !is_security_config(name) && (!is_known(name) || config_docs::is_ignored(name));
        if is_stored || is_refused_by_controller || is_always_ignored {
            return Ok(());
        }
        let is_open = !self.security.has_secured_listener() && self.security.all_tls().next().is_none();
        let is_unused_store = is_store_config(name) && !is_open && !self.security.reloads(name);
        match self.ignores(broker, name).or(is_unused_store.then_some(ONLY_STORES)) {
            Some(reason) => Err(format!(
                "Cannot update these configs dynamically: Set({}). The config would have no effect: {reason}.",
                shown(name)
            )),
            None => Ok(()),
        }
    }

    /// Returns one warning for each stored dynamic config of this node or of the cluster that has no effect.
    pub(crate) fn dynamic_warnings(&self) -> Vec<String> {
        let ports = client_ports(self.security);
        let reason = |broker, name: &str| match () {
            () if !is_known(name) => Some("Corelog does not know it"),
            () if config_docs::is_ignored(name) => Some("Corelog accepts it only for compatibility"),
            () if is_store_config(name) && !ports.iter().any(|port| name.starts_with(&port.prefix)) => {
                Some(NO_SUCH_LISTENER)
            }
            () if is_store_config(name) => ignored_by_all(&ports, name),
            () => self.ignores(broker, name),
        };
        let stored = [Some(self.id), None].into_iter().flat_map(|broker| {
            self.stored(broker).into_iter().flat_map(BTreeMap::keys).map(move |name| (broker, name))
        });
        let warnings = stored.filter_map(|(broker, name)| {
            let reason = reason(broker, name)?;
            let scope = broker.map_or(String::new(), |id| format!(" --node {id}"));
            let name = shown(name);
            Some(format!(
                "the dynamic config {name} has no effect: {reason}; remove it with `corelog cluster config delete \
                 {name}{scope}`"
            ))
        });
        warnings.take(MAX_REPORTED_CONFIGS).collect()
    }
}
