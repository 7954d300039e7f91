//! Support for unmodified Kafka `server.properties` files.
//!
//! Invariant: no setting is silently ignored. Each is handled in one of these ways:
//! - It takes effect.
//! - It is ignored and named in a single warning that lists all such settings. A line that may be the rest of a wrapped
//!   secret appears there only by its number.
//! - It prevents startup, because ignoring it could grant access that Kafka would deny, or because it looks like a
//!   setting for security, membership or storage (see the module `critical`).

use corelog_broker::security::scope::Configs;
use credentials::properties;
use engine_metadata::configs::{broker_configs, config_docs};

use super::{Serve, critical, kraft, names, providers};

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

/// One of Kafka's settings for each first word that the table of broker configs does not have.
const OTHER_KAFKA_SETTINGS: [&str; 6] = [
    "add.partitions.to.txn.retry.backoff.ms",
    "initial.broker.registration.timeout.ms",
    "kafka.metrics.reporters",
    "metrics.num.samples",
    "replication.quota.window.num",
    "telemetry.max.bytes",
];

impl Serve {
    /// Applies the settings of a Kafka `server.properties` file to the command-line flags that were not given.
    ///
    /// Afterwards, `file` holds only the broker configs that have an effect in Corelog. `referenced` has the settings
    /// that come from a variable which a config provider reads. `text` is the contents of `--config`.
    pub(super) fn apply_properties(
        &mut self,
        file: &mut Configs,
        referenced: &[String],
        text: Option<&str>,
    ) -> Result<(), String> {
        file.retain(|name, _| names::is_used(name) || !referenced.contains(name));
        if file.keys().any(|name| name.starts_with("-----")) {
            return Err("The configuration file has a multi-line PEM value whose lines are parsed as separate \
                 settings; end each line except the last with \\."
                .to_owned());
        }
        self.apply_quorum_properties(file)?;
        let has_effect = |name: &str| {
            let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
            config_docs::has_effect(base_name) || base_name == "principal.builder.class"
        };
        let ignored = Configs::from_iter(file.extract_if(.., |name, _| !has_effect(name)));
        let variable_of = |name: &str| self.container.as_ref()?.variable_of(name);
        let refusals = ignored.iter().filter_map(|(name, value)| check_ignorable(name, value, variable_of(name)).err());
        let refusals = Vec::from_iter(refusals);
        if !refusals.is_empty() {
            return Err(refusals.join(" "));
        }
        let lines = text.filter(|_| self.has_properties_file()).map(properties::line_numbers).unwrap_or_default();
        let in_file =
            ignored.iter().filter(|(name, _)| variable_of(name).is_none()).map(|(name, value)| match lines.get(name) {
                _ if is_clearly_setting(name, value) => with_suggestion(name),
                Some(number) => format!("the one on line {number}"),
                None => "(redacted)".to_owned(),
            });
        let variables = ignored.keys().filter_map(|name| Some(with_hint(variable_of(name)?, name)));
        for (kind, shown) in [
            ("settings in the configuration file", Vec::from_iter(in_file)),
            ("environment variables", Vec::from_iter(variables)),
        ] {
            if !shown.is_empty() {
                tracing::warn!("these {kind} have no effect: {}", shown.join(", "));
            }
        }
        Ok(())
    }
}

/// Checks that the setting `name`, which has no effect, is safe to ignore. `variable` is its source, if it has one.
fn check_ignorable(name: &str, value: &str, variable: Option<&str>) -> Result<(), String> {
    let base_name = broker_configs::strip_listener_prefix(name).unwrap_or(name);
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| base_name.starts_with(prefix));
    // The GSSAPI mechanism is not supported. Kafka does not read `cluster.id` from its file either.
    if broker_configs::is_known(name)
        || kraft::SETTINGS.contains(&name)
        || has_prefix(&IGNORABLE_PREFIXES)
        || base_name.starts_with("gssapi.")
        || name == "cluster.id"
        || ["", DEFAULT_SSL_ENGINE].contains(&value)
    {
        return Ok(());
    }
    names::check_is_no_policy_class(name)?;
    if let Some(variable) = variable {
        critical::check_variable(variable, name)?;
    }
    if has_prefix(&SECURITY_PREFIXES) {
        return Err(format!(
            "The setting {} is not supported, and ignoring it could give clients more access than intended; to start \
             without this setting, remove it from the configuration file.",
            with_suggestion(name)
        ));
    }
    match critical::stands_for(name) {
        Some(setting) => Err(format!(
            "The setting {name} would have no effect, but looks like {setting}; correct its name, or remove it."
        )),
        None => Ok(()),
    }
}

/// Returns the name of a `variable` that has no effect, with a suggestion if its `setting` looks misspelled.
fn with_hint(variable: &str, setting: &str) -> String {
    match names::suggest(setting).filter(|_| !broker_configs::is_known(setting)) {
        Some(other) => format!("{variable} (did you mean {other}?)"),
        None => variable.to_owned(),
    }
}

/// Formats the name of a setting that has no effect, with a suggestion if it looks misspelled.
fn with_suggestion(name: &str) -> String {
    match names::suggest(name).filter(|_| !broker_configs::is_known(name)) {
        Some(flag) if names::NOT_IN_FILE.contains(&flag.as_str()) => format!("{name} (use the flag --{flag})"),
        Some(other) => format!("{name} (did you mean {other}?)"),
        None => name.to_owned(),
    }
}

/// Returns false if the line may be part of a secret that has wrapped onto a line of its own. Such a line has any name,
/// often with dots, and seldom a value other than the padding of Base64.
pub(super) fn is_clearly_setting(name: &str, value: &str) -> bool {
    let is_kafkas = kraft::SETTINGS.contains(&name) || OTHER_KAFKA_SETTINGS.contains(&name);
    if broker_configs::is_known(name) || is_kafkas || name.starts_with(providers::PROVIDERS) {
        return true;
    }
    let is_in_known_family = name.split_once('.').is_some_and(|(first, _)| {
        let known = broker_configs::BROKER_CONFIGS.iter().map(|def| def.config.name).chain(OTHER_KAFKA_SETTINGS);
        let mut families = known.chain(SECURITY_PREFIXES).chain(critical::HARMLESS_PREFIXES.iter().copied());
        families.any(|other| other.split('.').next() == Some(first))
    });
    !value.trim_matches(['=', ' ']).is_empty() && (is_in_known_family || names::suggest_property(name).is_some())
}
