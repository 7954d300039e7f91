//! Support for unmodified Kafka `server.properties` files.
//!
//! Invariant: no setting is silently ignored. Each is handled in one of these ways:
//! - It takes effect.
//! - It is ignored and named in a single warning that lists all such settings.
//! - It prevents startup, because ignoring it could grant access that Kafka would deny.

use corelog_broker::security::scope::Configs;
use engine_metadata::metadata::configs::{broker_configs, config_docs};

use super::{Serve, kraft, names};

/// Kafka's default for `ssl.engine.factory.class`, which changes nothing.
const DEFAULT_SSL_ENGINE: &str = "org.apache.kafka.common.security.ssl.DefaultSslEngineFactory";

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

/// Returns true if Corelog uses the value of the setting `name` in a `server.properties` file.
pub(super) fn is_used(name: &str) -> bool {
    let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
    config_docs::has_effect(base_name) || base_name == "principal.builder.class" || kraft::SETTINGS.contains(&name)
}

impl Serve {
    /// Applies the settings of a Kafka `server.properties` file to the command-line flags that were not given.
    ///
    /// Afterwards, `file` holds only the broker configs that have an effect in Corelog.
    pub(super) fn apply_properties(&mut self, file: &mut Configs) -> Result<(), String> {
        self.apply_directory_properties(file);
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
                () if ["", DEFAULT_SSL_ENGINE].contains(&file[name].as_str()) => ignored.push(name.clone()),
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
