//! Recognizes the names that no code reads, but that look like a setting for security, membership or storage.
//!
//! Such a name prevents startup. Without the setting that the user meant, a node could admit anyone, form a cluster
//! of its own, or put the records in the wrong place.
//!
//! A name *stands for* a setting if it is that setting, misspelled or behind any prefix. That is the test for a
//! `server.properties` file, which often has the settings of plugins. A variable that is addressed to the broker needs
//! only one of the [`WORDS`], because every container image has variables of its own.

use std::collections::BTreeMap;
use std::ffi::OsString;

use corelog_broker::security::scope::Configs;
use engine_metadata::configs::broker_configs;

use super::{environment, kraft, names};

/// The words of critical names. Each matches at the start of a word, and a final dot requires the whole word.
#[rustfmt::skip]
const WORDS: &[&str] = &[
    // Security.
    "acl", "auth", "cert", "console.", "credential", "encrypt", "jaas", "kerberos", "keystore", "ldap", "listen",
    "mtls", "oauth", "password", "policy", "principal", "sasl", "scram", "secret", "security", "ssl", "superuser",
    "tls", "token", "truststore", "user",
    // Membership.
    "advertis", "broker.id.", "cluster.id.", "controller", "host.name.", "node.id.", "quorum", "rack.", "role", "seed",
    "voter", "zookeeper",
    // Storage.
    "cleaner.enable.", "data.", "datadir", "delete.topic", "dir.", "director", "dirs.", "disk.", "durability", "insync",
    "isr.", "logdir", "remote.", "replication.factor.", "retention", "storage", "tier", "unclean", "volume",
    // A whole file of settings.
    "conf.file.", "config.file.", "config.path.", "properties.",
];

/// The prefixes of names that have one of the [`WORDS`], but are safe to ignore.
#[rustfmt::skip]
pub(super) const HARMLESS_PREFIXES: &[&str] = &[
    // Kafka's own tuning of mechanisms that Corelog does not have.
    "alter.log.dirs.replication.", "broker.id.generation.", "controller.quorum.append.", "controller.quorum.election.",
    "controller.quorum.fetch.", "controller.quorum.request.", "controller.quorum.retry.", "controller.socket.",
    "delegation.token.expiry.check.", "early.start.listeners", "log.dir.failure.", "metadata.max.retention.",
    "password.encoder.", "remote.log.manager.", "remote.log.metadata.", "remote.log.reader.",
    "remote.log.storage.manager.", "reserved.broker.max.id", "rlmm.config.", "rsm.config.",
    // The connection to ZooKeeper. `zookeeper.connect` itself is refused unless the node has controllers.
    "zookeeper.client", "zookeeper.connect", "zookeeper.max.", "zookeeper.metadata.migration.", "zookeeper.password",
    "zookeeper.protocol", "zookeeper.sasl.", "zookeeper.session.", "zookeeper.set.acl", "zookeeper.ssl.",
    "zookeeper.sync.", "zookeeper.tls.", "zookeeper.user",
    // Clients that run in or beside a Kafka broker.
    "confluent.balancer.", "confluent.http.server.", "confluent.license", "confluent.metrics.", "confluent.reporters.",
    "confluent.schema.registry.", "confluent.support.", "confluent.telemetry.", "connect.", "control.center.",
    "cruise.control.", "kafka.rest.", "ksql.", "rest.", "schema.registry.", "spring.",
    // Bitnami's start script, and the client files that it writes.
    "client.listener", "client.sasl.mechanism", "kraft.bootstrap.scram.users", "skip.kraft.storage.init",
];

/// The prefixes of variables that are addressed to a broker, in any case.
const BROKER_PREFIXES: [&str; 3] = ["confluent.", "kafka.", "redpanda."];
/// Variables of other images that have no such prefix.
const OTHER_VARIABLES: [&str; 6] =
    ["BROKER_ID_COMMAND", "HOSTNAME_COMMAND", "NODE_ROLE", "RACK_COMMAND", "RP_BOOTSTRAP_USER", "ZOOKEEPER_CONNECT"];
/// The ends of the settings for Confluent's own topics.
const INTERNAL_TOPIC_SUFFIXES: [&str; 3] = [".min.isr", ".replication.factor", ".topic.replicas"];
/// Settings whose names are common in the variables of other programs.
const GENERIC_SETTINGS: [&str; 3] = ["broker.id", "log.dir", "node.id"];

/// Returns `name` in lower case, with a dot between its words.
fn dotted(name: &str) -> String {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join(".").to_ascii_lowercase()
}

fn has_word(name: &str) -> bool {
    let name = format!(".{}.", dotted(name));
    WORDS.iter().any(|word| name.contains(&format!(".{word}")))
}

fn is_harmless(name: &str) -> bool {
    let name = dotted(name);
    let is_internal_topic =
        name.starts_with("confluent.") && INTERNAL_TOPIC_SUFFIXES.iter().any(|it| name.ends_with(it));
    is_internal_topic || HARMLESS_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns `name`, and then the rest after each of its dots.
fn suffixes(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |rest| Some(rest.split_once('.')?.1))
}

/// Returns the critical flag or broker config that the unread `name` stands for.
pub(super) fn stands_for(name: &str) -> Option<String> {
    if is_harmless(name) {
        return None;
    }
    let is_flag = |it: &str| names::flags().iter().any(|flag| flag == it);
    // The names of flags are too short to be recognized behind a prefix.
    let behind_prefix = |rest| names::suggest_property(rest).filter(|it| !is_flag(it));
    let dotted = dotted(name);
    let setting = names::suggest_property(name).or_else(|| suffixes(&dotted).skip(1).find_map(behind_prefix))?;
    let is_critical = has_word(&setting) && (names::is_used(&setting) || is_flag(&setting));
    (is_critical || ["config", "set"].contains(&setting.as_str())).then_some(setting)
}

/// Checks that `variable`, which is addressed to the broker but which no code reads, is safe to ignore. `name` is the
/// variable without its prefix.
///
/// # Errors
/// A message with the remedy. It does not have the variable's value.
pub(super) fn check_variable(variable: &str, name: &str) -> Result<(), String> {
    match stands_for(name) {
        None if is_harmless(name) || !has_word(name) => Ok(()),
        setting => Err(refusal(variable, setting.as_deref())),
    }
}

fn refusal(variable: &str, setting: Option<&str>) -> String {
    let is_own = dotted(variable).starts_with("corelog.");
    let remedy = match setting {
        Some(flag) if names::flags().iter().any(|it| it == flag) => format!("Use {}", environment::variable_of(flag)),
        Some(config) if is_own => format!("Use {}={config}=VALUE", environment::variable_of("set")),
        Some(config) => {
            format!("Use KAFKA_{}", config.replace('_', "__").replace('-', "___").replace('.', "_").to_uppercase())
        }
        None if variable.ends_with("_COMMAND") => "Corelog runs no commands; give the setting its value".to_owned(),
        None if variable.contains("_ADVERTISED_") => "Use KAFKA_ADVERTISED_LISTENERS".to_owned(),
        None => "Use a setting from the configuration reference".to_owned(),
    };
    format!(
        "The environment variable {variable} looks like a setting for security, membership or storage, but would have \
         no effect. {remedy}, or remove the variable."
    )
}

/// Returns true if Kubernetes or Docker has defined the variable, for a service or a linked container. The name of such
/// a variable begins with that of the service.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    let has_protocol = |protocol: &&str| {
        name.ends_with("_PORT") && value.starts_with(&format!("{}://", protocol.to_ascii_lowercase()))
            || name.contains("_PORT_") && name.contains(&format!("_{protocol}"))
    };
    ["TCP", "UDP", "SCTP"].iter().any(has_protocol)
        || ["_SERVICE_HOST", "_SERVICE_PORT", "_ENV_KAFKA_", "_ENV_CORELOG_"].iter().any(|part| name.contains(part))
}

/// Returns true if a value in `layers` refers to `variable` through a config provider.
pub(super) fn is_referenced(variable: &str, layers: [&Configs; 2]) -> bool {
    layers.into_iter().flat_map(Configs::values).any(|value| value.contains(&format!(":{variable}}}")))
}

/// The names of the environment variables that are not empty, and that are neither flags nor settings.
#[derive(Debug, Clone, Default)]
pub(super) struct UnreadVariables(Vec<String>);

impl UnreadVariables {
    /// Selects the variables for which `is_read` is false.
    pub(super) fn new(all: &[(OsString, OsString)], is_read: impl Fn(&str) -> bool) -> UnreadVariables {
        let all =
            BTreeMap::from_iter(all.iter().map(|(name, value)| (name.to_string_lossy(), value.to_string_lossy())));
        let unread =
            all.iter().filter(|(name, value)| !value.is_empty() && !is_service_link(name, value) && !is_read(name));
        UnreadVariables(unread.map(|(name, _)| name.to_string()).collect())
    }

    /// Checks that the variables are safe to ignore. `layers` are the node's settings. Outside the container image,
    /// only those that begin with `CORELOG_` count.
    ///
    /// # Errors
    /// A sentence for each critical variable that no setting refers to.
    pub(super) fn check(&self, is_in_image: bool, layers: [&Configs; 2]) -> Result<(), String> {
        let check = |variable: &String| {
            let name = dotted(variable);
            if let Some(rest) = name.strip_prefix("corelog.") {
                return check_variable(variable, rest);
            }
            if is_in_image && OTHER_VARIABLES.contains(&variable.as_str()) {
                return Err(refusal(variable, None));
            }
            if !is_in_image || is_harmless(&name) {
                return Ok(());
            }
            if let Some(rest) = BROKER_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)) {
                return check_variable(variable, rest);
            }
            // Any other variable needs the exact name. If the setting has a value, a start script may have copied it.
            let is_critical = |it: &&str| {
                (broker_configs::is_known(it) || kraft::SETTINGS.contains(it))
                    && names::is_used(it)
                    && has_word(it)
                    && !GENERIC_SETTINGS.contains(it)
            };
            match suffixes(&name).find(is_critical) {
                Some(setting) if !layers.iter().any(|it| it.contains_key(setting)) => {
                    Err(refusal(variable, Some(setting)))
                }
                _ => Ok(()),
            }
        };
        let refusals = self.0.iter().filter(|it| !is_referenced(it, layers)).filter_map(|it| check(it).err());
        let refusals = Vec::from_iter(refusals);
        if refusals.is_empty() { Ok(()) } else { Err(refusals.join(" ")) }
    }
}
