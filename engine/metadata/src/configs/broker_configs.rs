//! Broker config definitions and the resolution of their effective values.
//!
//! The table has the Kafka 4.1 configs that affect Corelog or that tools set, and all group, offset and transaction
//! configs. It uses Kafka's names and, for most configs, Kafka's defaults.
//!
//! A value can be set at three levels. In order of precedence they are: dynamic for one broker, dynamic for the cluster
//! (both stored in the metadata log), and static (given at startup). Topics inherit from these values unless they
//! override them.

mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use engine_runtime::link::field::variants;
use engine_runtime::version::Version;

pub use self::table::INTERNAL_CONFIGS;
use super::topic_configs::{self, TOPIC_CONFIGS, TopicConfigDef};
use super::{ConfigDef, ConfigType as T, list};

/// Whether, and at which scope, a broker config can be changed at runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateMode {
    /// Changing the config requires a restart.
    Fixed,
    /// Changeable at runtime, per broker or cluster-wide (Kafka's `DynamicBrokerConfig.AllDynamicConfigs`).
    Dynamic,
    /// Changeable at runtime, but only per broker (Kafka's `DynamicBrokerConfig.PerBrokerConfigs`).
    PerBroker,
    /// Settable only at runtime, and only for the whole cluster, because all nodes must agree on the value.
    ClusterWide,
}

/// The usual class for `authorizer.class.name`.
pub const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

/// The SASL mechanism prefixes used in per-listener config names.
const MECHANISMS: [&str; 4] = ["plain.", "scram-sha-256.", "scram-sha-512.", "oauthbearer."];

/// The name of the config that sets the minimum ISR size for acks=all.
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The definition of a broker config.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BrokerConfigDef {
    /// The config's name, type, default and constraint.
    pub config: ConfigDef,
    /// Whether the config can be changed at runtime.
    pub update: UpdateMode,
}

/// All broker configs except [`INTERNAL_CONFIGS`], sorted by name. Includes those that a topic config defines.
pub static BROKER_CONFIGS: LazyLock<Vec<BrokerConfigDef>> = LazyLock::new(|| {
    let topic_defaults = TOPIC_CONFIGS.iter().filter_map(TopicConfigDef::broker_default);
    let topic_defaults = topic_defaults.map(|config| BrokerConfigDef { config, update: UpdateMode::Dynamic });
    let mut configs: Vec<_> = table::CONFIGS.iter().copied().chain(topic_defaults).collect();
    configs.sort_by_key(|def| def.config.name);
    configs
});

/// The static config that makes a node act like a build whose newest [`Version`] is the config's value.
pub const MAX_VERSION: &str = "corelog.version.max";
/// The static config with the nodes that the migration of a cluster below [`Version::OLDEST_RUNNING`] does not wait for.
pub const ABSENT_NODES: &str = "corelog.version.absent.nodes";

/// Looks up a broker config by its exact name.
pub fn find(name: &str) -> Option<&'static BrokerConfigDef> {
    let find_in = |table: &'static [BrokerConfigDef]| {
        let index = table.binary_search_by(|def| def.config.name.cmp(name)).ok()?;
        Some(&table[index])
    };
    find_in(&BROKER_CONFIGS).or_else(|| find_in(INTERNAL_CONFIGS))
}

/// Returns the `<config>` part of `listener.name.<listener>.[<mechanism>.]<config>`, or `None` if the name has no
/// listener prefix.
pub fn strip_listener_prefix(name: &str) -> Option<&str> {
    let (_, config) = name.strip_prefix("listener.name.")?.split_once('.')?;
    Some(MECHANISMS.iter().find_map(|mechanism| config.strip_prefix(mechanism)).unwrap_or(config))
}

/// Returns true if `name` is a known broker config, with or without a listener prefix.
pub fn is_known(name: &str) -> bool {
    find_ignoring_listener(name).is_some()
}

/// Returns true if the config holds a password or key.
pub fn is_secret(name: &str) -> bool {
    find_ignoring_listener(name).is_some_and(|def| def.config.kind == T::Password)
}

/// Returns true if the config's `value` is safe to display. That of an unknown config may be a secret.
pub fn is_safe_to_display(name: &str, value: &str) -> bool {
    is_known(name) && !is_secret(name) && !has_secret_in_url(name, value)
}

/// Returns true if the config holds a URL, and `value` has a user, a password, a query or a fragment. The value need
/// not be valid, because a config that no listener uses is never parsed.
pub fn has_secret_in_url(name: &str, value: &str) -> bool {
    let after_scheme = value.split_once("://").map(|(_, rest)| rest);
    // An issuer may also be a plain name, or an email address.
    if !(name.ends_with(".url") || name.ends_with(".issuer") && after_scheme.is_some()) {
        return false;
    }
    // A line break in a password leaves its first part in the place of a port.
    let authority = after_scheme.and_then(|rest| rest.split('/').next()?.rsplit(']').next());
    let port = authority.and_then(|it| it.split_once(':')).map(|(_, port)| port);
    value.contains(['@', '?', '#']) || port.is_some_and(|port| port.parse::<u16>().is_err())
}

/// Returns the prefix of a listener's own configs, `listener.name.<listener>.`.
pub fn listener_prefix(listener: &str) -> String {
    format!("listener.name.{}.", listener.to_ascii_lowercase())
}

/// Returns the default value of a broker config, if it has one.
pub fn default_of(name: &str) -> Option<&'static str> {
    find(name)?.config.default
}

/// Looks up a broker config, ignoring any listener prefix.
pub fn find_ignoring_listener(name: &str) -> Option<&'static BrokerConfigDef> {
    find(strip_listener_prefix(name).unwrap_or(name))
}

/// Returns `name` followed by the configs that set the same value in coarser units, in order of precedence. For
/// example, `log.roll.ms` is followed by `log.roll.hours`.
pub fn synonyms(name: &'static str) -> Vec<&'static str> {
    match topic_configs::find_by_synonym(name) {
        Some(def) => def.synonyms().iter().map(|synonym| synonym.name).skip_while(|other| *other != name).collect(),
        None => vec![name],
    }
}

/// Validates the broker configs given at startup. Each must be known and valid. A value that sets the default of a
/// topic config must also be valid for that topic config.
///
/// # Errors
/// Returns a message that names the first invalid config.
pub(crate) fn check(values: &BTreeMap<String, String>) -> Result<(), String> {
    if let Some(name) = values.keys().find(|name| !is_known(name)) {
        return Err(format!("Unknown broker config name: {name}"));
    }
    values.keys().try_for_each(|name| check_static(name))?;
    check_dynamic(values)
}

/// Checks that the config `name` may be given at startup.
///
/// # Errors
/// A message with the remedy.
pub fn check_static(name: &str) -> Result<(), String> {
    match find_ignoring_listener(name) {
        Some(def) if def.update == UpdateMode::ClusterWide => Err(format!(
            "{name} applies to the whole cluster, so one node's settings cannot have it. Remove it, start the node, \
             and run `corelog cluster config set {}=VALUE`.",
            def.config.name
        )),
        _ => Ok(()),
    }
}

/// Pairs of static configs in which the first must not exceed the second (Kafka's `GroupCoordinatorConfig` and
/// `ShareGroupConfig`).
const ORDERED_PAIRS: &[(&str, &str)] = &[
    ("group.consumer.min.heartbeat.interval.ms", "group.consumer.max.heartbeat.interval.ms"),
    ("group.consumer.min.heartbeat.interval.ms", "group.consumer.heartbeat.interval.ms"),
    ("group.consumer.heartbeat.interval.ms", "group.consumer.max.heartbeat.interval.ms"),
    ("group.consumer.min.session.timeout.ms", "group.consumer.max.session.timeout.ms"),
    ("group.consumer.min.session.timeout.ms", "group.consumer.session.timeout.ms"),
    ("group.consumer.session.timeout.ms", "group.consumer.max.session.timeout.ms"),
    ("group.share.min.heartbeat.interval.ms", "group.share.max.heartbeat.interval.ms"),
    ("group.share.min.heartbeat.interval.ms", "group.share.heartbeat.interval.ms"),
    ("group.share.heartbeat.interval.ms", "group.share.max.heartbeat.interval.ms"),
    ("group.share.min.session.timeout.ms", "group.share.max.session.timeout.ms"),
    ("group.share.min.session.timeout.ms", "group.share.session.timeout.ms"),
    ("group.share.session.timeout.ms", "group.share.max.session.timeout.ms"),
    ("group.share.min.record.lock.duration.ms", "group.share.record.lock.duration.ms"),
    ("group.share.record.lock.duration.ms", "group.share.max.record.lock.duration.ms"),
    ("group.share.min.delivery.count.limit", "group.share.delivery.count.limit"),
    ("group.share.delivery.count.limit", "group.share.max.delivery.count.limit"),
    ("group.share.min.partition.max.record.locks", "group.share.partition.max.record.locks"),
    ("group.share.partition.max.record.locks", "group.share.max.partition.max.record.locks"),
    ("group.share.max.size", "group.share.max.share.sessions"),
    ("group.streams.min.heartbeat.interval.ms", "group.streams.max.heartbeat.interval.ms"),
    ("group.streams.min.heartbeat.interval.ms", "group.streams.heartbeat.interval.ms"),
    ("group.streams.heartbeat.interval.ms", "group.streams.max.heartbeat.interval.ms"),
    ("group.streams.min.session.timeout.ms", "group.streams.max.session.timeout.ms"),
    ("group.streams.min.session.timeout.ms", "group.streams.session.timeout.ms"),
    ("group.streams.session.timeout.ms", "group.streams.max.session.timeout.ms"),
    ("group.streams.num.standby.replicas", "group.streams.max.standby.replicas"),
    ("group.consumer.min.assignment.interval.ms", "group.consumer.assignment.interval.ms"),
    ("group.consumer.assignment.interval.ms", "group.consumer.max.assignment.interval.ms"),
    ("group.share.min.assignment.interval.ms", "group.share.assignment.interval.ms"),
    ("group.share.assignment.interval.ms", "group.share.max.assignment.interval.ms"),
    ("group.streams.min.assignment.interval.ms", "group.streams.assignment.interval.ms"),
    ("group.streams.assignment.interval.ms", "group.streams.max.assignment.interval.ms"),
];

/// Pairs of configs in which the first must be less than the second.
const STRICTLY_ORDERED_PAIRS: &[(&str, &str)] = &[
    ("group.consumer.heartbeat.interval.ms", "group.consumer.session.timeout.ms"),
    ("group.share.heartbeat.interval.ms", "group.share.session.timeout.ms"),
    ("group.streams.heartbeat.interval.ms", "group.streams.session.timeout.ms"),
];

/// The list-valued broker configs that must not be empty. Each name is paired with an element that the list must
/// contain, or with `None` if any element will do.
const REQUIRED_ELEMENTS: &[(&str, Option<&str>)] = &[
    ("group.consumer.assignors", None),
    ("group.coordinator.rebalance.protocols", Some("classic")),
    ("group.share.assignors", None),
];

/// Checks that the broker's startup configs are consistent with each other, for example that a minimum does not exceed
/// its maximum.
fn check_consistency(values: &BrokerValues<'_>) -> Result<(), String> {
    check_retention(values)?;
    check_addresses(values)?;
    check_bounds(values)?;
    for (low, high) in STRICTLY_ORDERED_PAIRS {
        if values.number(low) >= values.number(high) {
            return Err(format!("{low} must be less than {high}"));
        }
    }
    for (name, needed) in REQUIRED_ELEMENTS {
        if !values.list(name).any(|element| needed.is_none_or(|needed| needed == element)) {
            return Err(format!(
                "the list in broker config {name} must contain {}",
                needed.unwrap_or("at least one element")
            ));
        }
    }
    Ok(())
}

/// Checks that each config lies between the configs that set its minimum and maximum.
///
/// # Errors
/// Returns the error message for the client.
pub(crate) fn check_bounds(values: &BrokerValues<'_>) -> Result<(), String> {
    match ORDERED_PAIRS.iter().find(|(low, high)| values.number(low) > values.number(high)) {
        Some((low, high)) => Err(format!("{high} must be greater than or equal to {low}")),
        None => Ok(()),
    }
}

/// Rejects a retention time of 0, as `KafkaConfig.validateValues` does. An operator who meant "unlimited" would lose
/// all data.
///
/// # Errors
/// Returns Kafka's error message.
pub(crate) fn check_retention(values: &BrokerValues<'_>) -> Result<(), String> {
    match synonyms("log.retention.ms").into_iter().find_map(|name| values.text(name)) {
        Some(time) if time.parse() == Ok(0) => {
            Err("log.retention.ms must be unlimited (-1) or, greater than or equal to 1".to_owned())
        }
        _ => Ok(()),
    }
}

/// Validates the per-IP connection limits: overrides must use IP addresses, and a default limit of 0 needs at least one
/// override.
///
/// # Errors
/// Returns a message that describes the problem.
pub(crate) fn check_addresses(values: &BrokerValues<'_>) -> Result<(), String> {
    let overrides: Option<Vec<_>> = values.list("max.connections.per.ip.overrides").map(parse_ip_limit).collect();
    match overrides.ok_or(
        "max.connections.per.ip.overrides must be a list of ADDRESS:NUMBER, with IP addresses rather than \
             host names",
    )?[..]
    {
        [] if values.number("max.connections.per.ip") == 0 => {
            Err("max.connections.per.ip can be set to zero only if max.connections.per.ip.overrides property is set."
                .to_owned())
        }
        _ => Ok(()),
    }
}

fn parse_ip_limit(entry: &str) -> Option<(IpAddr, u32)> {
    let (address, limit) = entry.rsplit_once(':')?;
    let address = if address.trim() == "localhost" { "127.0.0.1" } else { address.trim().trim_matches(['[', ']']) };
    Some((address.parse::<IpAddr>().ok()?.to_canonical(), limit.trim().parse().ok()?))
}

/// Validates dynamic configs like `check`, but skips unknown names.
///
/// # Errors
/// Returns a message that names the first invalid config.
pub fn check_dynamic(values: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, value) in values {
        let Some(def) = find_ignoring_listener(name) else { continue };
        def.config.check(value)?;
        check_as_topic_config(name, value)?;
    }
    Ok(())
}

fn check_as_topic_config(name: &str, value: &str) -> Result<(), String> {
    for def in TOPIC_CONFIGS {
        if let Some(synonym) = def.synonyms().iter().find(|synonym| synonym.name == name) {
            let setting = BTreeMap::from([(def.config.name.to_owned(), synonym.scale(value))]);
            topic_configs::check(&setting).map_err(|reason| format!("{name} cannot be {value}: {reason}"))?;
        }
    }
    Ok(())
}

/// The broker's startup settings, shared by all cores.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Settings {
    /// This broker's id.
    pub node_id: i32,
    /// The validated static configs, by Kafka config name.
    pub static_configs: BTreeMap<String, String>,
}

impl std::fmt::Debug for Settings {
    /// Omits the config values, because some are secrets.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Settings").field("node_id", &self.node_id).finish_non_exhaustive()
    }
}

impl Settings {
    /// Validates the static configs and adds `node.id` and `broker.id` to them.
    ///
    /// # Errors
    /// Returns an error message for the operator.
    pub fn new(node_id: i32, mut static_configs: BTreeMap<String, String>) -> Result<Arc<Settings>, String> {
        if node_id < 0 {
            return Err(format!("node.id is {node_id}; it must be at least 0."));
        }
        for name in ["node.id", "broker.id"] {
            static_configs.insert(name.to_owned(), node_id.to_string());
        }
        check(&static_configs)?;
        let settings = Settings { node_id, static_configs };
        let no_dynamic_configs = BTreeMap::new();
        let values = BrokerValues::new(&settings, None, &no_dynamic_configs);
        check_consistency(&values)?;
        if let Some(entry) = values.list(ABSENT_NODES).find(|entry| entry.parse::<i32>().is_err()) {
            return Err(format!("{ABSENT_NODES} has '{entry}'; expected node ids with commas, such as 2,3."));
        }
        Ok(Arc::new(settings))
    }

    /// Returns the static configs that are defaults of topic configs.
    pub fn topic_defaults(&self) -> BTreeMap<String, String> {
        let defaults = self.static_configs.iter().filter(|(name, _)| topic_configs::find_by_synonym(name).is_some());
        defaults.map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// Returns the newest version that this node may use: the build's latest, unless [`MAX_VERSION`] names another.
    pub fn max_version(&self) -> Version {
        let limit = self.static_configs.get(MAX_VERSION).and_then(|level| level.trim().parse().ok());
        limit.map_or(Version::LATEST, Version::from_level).min(Version::MAX)
    }
}

/// Where a value comes from, with the code that DescribeConfigs gives it (`DescribeConfigsResponse.ConfigSource`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum ConfigSource {
    /// A topic-level override.
    DynamicTopic = 1,
    /// A dynamic config of this broker.
    DynamicBroker = 2,
    /// A dynamic cluster-wide default.
    DynamicDefaultBroker = 3,
    /// A static config given at startup.
    StaticBroker = 4,
    /// The built-in default.
    Default = 5,
    /// The level of a broker's logger.
    BrokerLogger = 6,
    /// A config of a client metrics subscription.
    ClientMetrics = 7,
    /// A group-level override.
    Group = 8,
}
variants!(ConfigSource {
    1 => DynamicTopic,
    2 => DynamicBroker,
    3 => DynamicDefaultBroker,
    4 => StaticBroker,
    5 => Default,
    6 => BrokerLogger,
    7 => ClientMetrics,
    8 => Group,
});

impl ConfigSource {
    /// The code of the source on the wire.
    pub fn code(self) -> i8 {
        self as i8
    }
}

/// The broker configs from one source: per-broker dynamic, cluster-wide dynamic, or static.
#[derive(Debug, Clone, Copy)]
pub struct Level<'a> {
    /// The level: per-broker dynamic, cluster-wide dynamic or static.
    pub source: ConfigSource,
    /// The values, by config name.
    pub values: &'a BTreeMap<String, String>,
}

/// A view of a broker's effective configs. A lookup tries the per-broker dynamic configs, then the cluster-wide dynamic
/// configs, then the static ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct BrokerValues<'a> {
    levels: [Option<Level<'a>>; 3],
}

impl<'a> BrokerValues<'a> {
    /// Layers the broker's `own` dynamic configs over the `cluster` defaults and the static `settings`.
    pub(crate) fn new(
        settings: &'a Settings,
        own: Option<&'a BTreeMap<String, String>>,
        cluster: &'a BTreeMap<String, String>,
    ) -> BrokerValues<'a> {
        let level = |source, values| Some(Level { source, values });
        BrokerValues {
            levels: [
                own.and_then(|values| level(ConfigSource::DynamicBroker, values)),
                level(ConfigSource::DynamicDefaultBroker, cluster),
                level(ConfigSource::StaticBroker, &settings.static_configs),
            ],
        }
    }

    /// Returns this view with one set of dynamic configs replaced by `values`: the per-broker set if `is_own` is true,
    /// otherwise the cluster-wide set.
    pub fn with(mut self, is_own: bool, values: &'a BTreeMap<String, String>) -> BrokerValues<'a> {
        let source = if is_own { ConfigSource::DynamicBroker } else { ConfigSource::DynamicDefaultBroker };
        self.levels[usize::from(!is_own)] = Some(Level { source, values });
        self
    }

    /// Returns this view with the static configs replaced by `values`.
    pub(crate) fn with_static(mut self, values: Option<&'a BTreeMap<String, String>>) -> BrokerValues<'a> {
        self.levels[2] = values.map(|values| Level { source: ConfigSource::StaticBroker, values });
        self
    }

    /// Iterates over the sources of config values in order of precedence: per-broker dynamic, cluster-wide dynamic,
    /// static.
    pub fn levels(&self) -> impl Iterator<Item = Level<'a>> + use<'a> {
        self.levels.into_iter().flatten()
    }

    /// Returns the effective value, or `None` if the config is unset and has no default.
    pub fn text(&self, name: &str) -> Option<&'a str> {
        let set = self.levels().find_map(|level| level.values.get(name));
        set.map(|value| value.trim()).or_else(|| find(name)?.config.default)
    }

    /// Returns the effective value of an integer config.
    ///
    /// # Panics
    /// If `name` is not an integer config with a default.
    pub fn number(&self, name: &str) -> i64 {
        let text = self.text(name).expect("the requested broker config must exist and have a default");
        text.parse().expect("a stored config value failed to parse although it was validated")
    }

    /// Returns the effective values of all configs that are explicitly set, whether dynamically or at startup.
    pub fn all_set(&self) -> BTreeMap<String, String> {
        self.levels.iter().rev().flatten().flat_map(|level| level.values.clone()).collect()
    }

    /// Returns the connection limit `name` for a listener: the lower of the listener's own value and the broker-wide
    /// value.
    pub fn listener_limit(&self, listener: &str, name: &str) -> i64 {
        let own = listener_prefix(listener) + name;
        let own = self.levels().find_map(|level| level.values.get(&own));
        let own = own.map(|value| {
            value.trim().parse().expect("a stored config value failed to parse although it was validated")
        });
        own.unwrap_or(i64::MAX).min(self.number(name))
    }

    /// Returns the maximum number of connections allowed from `address`. An IPv4-mapped IPv6 address equals its IPv4
    /// address. Of several overrides for one address, the last counts, as in Kafka.
    pub fn max_connections_from(&self, address: IpAddr) -> i64 {
        let overrides = self.list("max.connections.per.ip.overrides").filter_map(parse_ip_limit);
        let own = overrides.filter(|(of, _)| *of == address.to_canonical()).last();
        own.map_or_else(|| self.number("max.connections.per.ip"), |(_, limit)| limit.into())
    }

    /// Returns the effective value of an integer config, or `None` if it is unknown or has no value.
    pub fn known_number(&self, name: &str) -> Option<i64> {
        find(name)?;
        self.text(name)?.parse().ok()
    }

    /// Returns the elements of a list config's effective value.
    ///
    /// # Panics
    /// If the config has neither a value nor a default.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        list(self.text(name).expect("the requested broker config must exist and have a default"))
    }

    /// Returns the effective value of a boolean config.
    ///
    /// # Panics
    /// If the config has neither a value nor a default.
    pub fn boolean(&self, name: &str) -> bool {
        self.text(name).expect("the requested broker config must exist and have a default").eq_ignore_ascii_case("true")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MetadataImage;

    #[test]
    fn a_highest_version_at_which_the_build_cannot_run_is_refused() {
        let with_max = |level: &str| Settings::new(1, [(MAX_VERSION.to_owned(), level.to_owned())].into());
        for level in ["1", "2"] {
            let reason = with_max(level).unwrap_err();
            assert!(reason.contains(MAX_VERSION) && reason.contains("at least 3"), "{reason}");
        }
        assert_eq!(with_max("3").unwrap().max_version(), Version::V3);
    }

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_valid() {
        for table in [&BROKER_CONFIGS[..], table::CONFIGS, INTERNAL_CONFIGS] {
            assert!(table.is_sorted_by(|a, b| a.config.name < b.config.name));
        }
        for def in BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS) {
            if let Some(default) = def.config.default {
                def.config.check(default).unwrap_or_else(|reason| panic!("{reason}"));
            }
        }
    }

    #[test]
    fn more_specific_level_takes_precedence() {
        let statics = BTreeMap::from([("num.partitions".to_owned(), "3".to_owned())]);
        let settings = Settings::new(7, statics).expect("valid settings");
        let mut image = MetadataImage::default();
        let number = |image: &MetadataImage, name| image.broker_values(&settings).number(name);
        assert_eq!(number(&image, "num.partitions"), 3);
        assert_eq!(number(&image, "message.max.bytes"), 1_048_588);
        image.cluster_configs.insert("message.max.bytes".to_owned(), "2000".to_owned());
        assert_eq!(number(&image, "message.max.bytes"), 2000);
        image.broker_configs.insert(8, BTreeMap::from([("message.max.bytes".to_owned(), "1000".to_owned())]));
        assert_eq!(number(&image, "message.max.bytes"), 2000);
        image.broker_configs.insert(7, BTreeMap::from([("message.max.bytes".to_owned(), "3000".to_owned())]));
        assert_eq!(number(&image, "message.max.bytes"), 3000);
    }

    #[test]
    fn the_last_override_of_an_address_counts_in_any_notation() {
        let overrides = "10.0.0.1:1,[::ffff:10.0.0.2]:2,10.0.0.1:3,[::1]:4";
        let statics = BTreeMap::from([("max.connections.per.ip.overrides".to_owned(), overrides.to_owned())]);
        let settings = Settings::new(0, statics).expect("valid settings");
        let image = MetadataImage::default();
        let limit = |address: &str| image.broker_values(&settings).max_connections_from(address.parse().unwrap());
        assert_eq!(["10.0.0.1", "10.0.0.2", "::ffff:10.0.0.1", "::1"].map(limit), [3, 2, 3, 4]);
    }

    #[test]
    fn broker_values_must_be_valid_topic_defaults() {
        let rejected = |name: &str, value: &str| {
            Settings::new(0, BTreeMap::from([(name.to_owned(), value.to_owned())]))
                .expect_err("the invalid value is rejected")
        };
        rejected("log.roll.ms", "0");
        rejected("log.retention.ms", "-2");
        for unit in ["ms", "minutes", "hours"] {
            assert!(rejected(&format!("log.retention.{unit}"), "0").contains("must be unlimited (-1) or"));
        }
        rejected("no.such.config", "1");
        rejected("listener.security.protocol.map", "PLAINTEXT:SSL");
        rejected("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,X:Y");
        rejected("listener.name.a.plain.sasl.server.callback.handler.class", "com.example.Mine");
    }

    #[test]
    fn class_names_of_kafka_3_are_accepted() {
        let handler = "org.apache.kafka.common.security.oauthbearer.secured.OAuthBearerValidatorCallbackHandler";
        let settings = [
            ("authorizer.class.name", "kafka.security.authorizer.AclAuthorizer"),
            ("listener.name.a.oauthbearer.sasl.server.callback.handler.class", handler),
        ];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Settings::new(0, BTreeMap::from(settings)).expect("the old names are accepted");
    }

    #[test]
    fn inconsistent_group_settings_are_rejected() {
        let with = |name: &str, value: &str| Settings::new(0, BTreeMap::from([(name.to_owned(), value.to_owned())]));
        for (name, value) in [
            ("group.consumer.session.timeout.ms", "44999"),
            ("group.consumer.session.timeout.ms", "60001"),
            ("group.consumer.min.heartbeat.interval.ms", "5001"),
            ("group.share.max.heartbeat.interval.ms", "4999"),
            ("group.share.record.lock.duration.ms", "60001"),
            ("group.share.max.share.sessions", "199"),
            ("group.consumer.assignors", ""),
            ("group.consumer.assignors", "uniform,mine"),
            ("group.consumer.migration.policy", "sideways"),
            ("group.coordinator.rebalance.protocols", "consumer"),
            ("group.coordinator.rebalance.protocols", "classic,quick"),
        ] {
            with(name, value).expect_err(&format!("{name} must not be {value}"));
        }
        for (name, value) in [
            ("group.consumer.session.timeout.ms", "60000"),
            ("group.consumer.migration.policy", "Upgrade"),
            ("group.coordinator.rebalance.protocols", "classic"),
        ] {
            with(name, value).unwrap_or_else(|reason| panic!("{name}={value} should be accepted: {reason}"));
        }
    }
}
