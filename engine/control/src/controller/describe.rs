//! Builds the config entries of DescribeConfigs and CreateTopics responses: each value with its source and synonyms.
//!
//! This module only reads the image. Entries never contain sensitive values.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::broker_configs::{
    self, BROKER_CONFIGS, BrokerConfigDef, BrokerValues, ConfigSource, INTERNAL_CONFIGS, Level, MIN_INSYNC_REPLICAS,
    Settings, UpdateMode,
};
use engine_metadata::configs::resource_configs::{self, ResourceKind};
use engine_metadata::configs::topic_configs::{TOPIC_CONFIGS, TopicConfigDef};
use engine_metadata::configs::{ConfigDef, ConfigType, MAX_VALUE_BYTES, effective};
use engine_metadata::image::MetadataImage;
use wire::protocol::{ApiError, ErrorCode};

use super::request::ConfigResource;

/// One config of a resource, as reported by DescribeConfigs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The config's name in Kafka.
    pub name: Cow<'static, str>,
    /// The effective value. `None` if it is unset, sensitive or too long for a response.
    pub value: Option<String>,
    /// The source of the effective value.
    pub source: ConfigSource,
    /// Whether changing the config requires a restart.
    pub read_only: bool,
    /// Whether the value is secret and therefore withheld.
    pub is_sensitive: bool,
    /// The data type of the value.
    pub kind: ConfigType,
    /// The config's values from all sources, such as a topic override or a broker default. The value with the highest
    /// precedence comes first.
    pub synonyms: Vec<ConfigSynonym>,
}

/// A synonym in a DescribeConfigs response: the value that one source, such as the topic or the broker, gives a config.
/// The config's name may differ between sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigSynonym {
    /// The config name under which the value is set.
    pub name: Cow<'static, str>,
    /// The value as set. `None` if it is sensitive or too long for a response.
    pub value: Option<String>,
    /// Where the value is set, for example on the topic or in the broker's static configuration.
    pub source: ConfigSource,
}

/// Returns all configs of a resource.
///
/// # Errors
/// Returns the error for the client if the resource is unknown or invalid.
pub fn describe(
    image: &MetadataImage,
    settings: &Settings,
    resource: &ConfigResource,
) -> Result<Vec<ConfigEntry>, ApiError> {
    match resource {
        ConfigResource::Topic(name) => {
            let topic =
                image.topic(name).ok_or_else(|| ApiError::new(ErrorCode::UnknownTopicOrPartition, String::new()))?;
            let entries = topic_entries(&topic.configs, &image.broker_values(settings));
            // Partitions can differ in replica count. Report the minimum that all of them guarantee.
            let default = topic.partitions.iter().map(|state| state.effective_min_isr(None)).min().unwrap_or(1);
            Ok(with_min_isr(entries, image.inherited_min_isr(name), default))
        }
        ConfigResource::Broker(name) if name.is_empty() => Ok(cluster_entries(image)),
        ConfigResource::Broker(name) => {
            check_broker(name, settings.node_id)?;
            Ok(broker_entries(&image.broker_values(settings)))
        }
        ConfigResource::BrokerLogger(_) => {
            Err(ApiError::new(ErrorCode::InvalidRequest, "Log levels are not part of the cluster metadata"))
        }
        ConfigResource::ClientMetrics(name) if name.is_empty() => {
            Err(ApiError::new(ErrorCode::InvalidRequest, "Client metrics subscription name must not be empty"))
        }
        ConfigResource::ClientMetrics(name) => Ok(client_metrics_entries(image, name)),
        ConfigResource::Group(name) if name.is_empty() => {
            Err(ApiError::new(ErrorCode::InvalidRequest, "Group name must not be empty"))
        }
        ConfigResource::Group(name) => {
            let own = image.resource_config(ResourceKind::Group, name).cloned().unwrap_or_default();
            Ok(group_entries(&own, &image.broker_values(settings)))
        }
        ConfigResource::Other { kind, .. } => {
            Err(ApiError::new(ErrorCode::InvalidRequest, format!("Unsupported resource type: {kind}")))
        }
    }
}

/// Returns the configs of a topic without overrides, sorted by name.
pub fn topic_defaults(image: &MetadataImage, settings: &Settings) -> Vec<ConfigEntry> {
    let entries = topic_entries(&Default::default(), &image.broker_values(settings));
    with_min_isr(entries, image.broker_min_isr(MIN_INSYNC_REPLICAS), 1)
}

/// Returns all configs of a client metrics subscription.
fn client_metrics_entries(image: &MetadataImage, name: &str) -> Vec<ConfigEntry> {
    let kind = ResourceKind::ClientMetrics;
    let own = image.resource_config(kind, name).cloned().unwrap_or_default();
    let entries = kind.configs().iter().map(|def| {
        let name = def.config.name;
        let value = resource_configs::resolve(def, &own, &BrokerValues::default());
        let set = own.get(name).map(|value| ConfigSynonym {
            name: name.into(),
            value: Some(value.clone()),
            source: ConfigSource::ClientMetrics,
        });
        entry(&def.config, Some(value), set.into_iter().collect(), UpdateMode::Dynamic)
    });
    entries.collect()
}

/// Returns all configs of a group whose overrides are `own`.
fn group_entries(own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> Vec<ConfigEntry> {
    let entries = ResourceKind::Group.configs().iter().filter(|def| is_listed(&def.config, own)).map(|def| {
        let name = def.config.name;
        let value = resource_configs::resolve(def, own, broker);
        // A value inherited from the broker is reported as the default, under the group config's name.
        let source = if own.contains_key(name) { ConfigSource::Group } else { ConfigSource::Default };
        let synonym = ConfigSynonym { name: name.into(), value: Some(value.clone()), source };
        entry(&def.config, Some(value), vec![synonym], UpdateMode::Dynamic)
    });
    entries.collect()
}

/// Checks that `name`, the name of a `BROKER_LOGGER` resource, is this node's id.
///
/// # Errors
/// Returns the error for the client.
pub fn check_logger_broker(name: &str, node_id: i32) -> Result<(), ApiError> {
    match name.is_empty() {
        true => Err(ApiError::new(ErrorCode::InvalidRequest, "Broker id must not be empty")),
        false => check_broker(name, node_id),
    }
}

fn check_broker(name: &str, node_id: i32) -> Result<(), ApiError> {
    let invalid = |message| Err(ApiError::new(ErrorCode::InvalidRequest, message));
    match name.parse::<i32>() {
        Err(_) => invalid(format!("Broker id must be an integer, but it is: {name}")),
        Ok(id) if id != node_id => {
            invalid(format!("Unexpected broker id, expected {node_id} or empty string, but received {name}"))
        }
        Ok(_) => Ok(()),
    }
}

/// Returns all configs of a topic whose overrides are `own`.
fn topic_entries(own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> Vec<ConfigEntry> {
    TOPIC_CONFIGS.iter().filter(|def| is_listed(&def.config, own)).map(|def| topic_entry(def, own, broker)).collect()
}

/// Returns true if DescribeConfigs lists the config `def` of a topic or group whose overrides are `own`.
fn is_listed(def: &ConfigDef, own: &BTreeMap<String, String>) -> bool {
    own.contains_key(def.name) || !engine_metadata::configs::LISTED_ONLY_IF_SET.contains(&def.name)
}

/// Returns those config entries of a new topic that can differ from [`topic_defaults`]. These are the topic's overrides
/// and `min.insync.replicas`, whose default depends on the replication factor.
pub(super) fn new_topic_entries(
    image: &MetadataImage,
    settings: &Settings,
    topic: &str,
    own: &BTreeMap<String, String>,
    default_min: usize,
) -> Vec<ConfigEntry> {
    let broker = image.broker_values(settings);
    let can_differ = |name: &str| own.contains_key(name) || (name == MIN_INSYNC_REPLICAS && default_min > 1);
    let mut entries = Vec::with_capacity(own.len() + usize::from(default_min > 1));
    let defs = TOPIC_CONFIGS.iter().filter(|def| can_differ(def.config.name));
    entries.extend(defs.map(|def| topic_entry(def, own, &broker)));
    with_min_isr(entries, image.inherited_min_isr(topic), default_min)
}

/// Corrects the `min.insync.replicas` entry in a topic's `entries`, so that it shows the value that is actually
/// enforced.
///
/// `inherited` is the broker-level value, if any, which may come from another node's configuration. `default` is the
/// fallback derived from the topic's replication factor.
fn with_min_isr(
    mut entries: Vec<ConfigEntry>,
    inherited: Option<(usize, ConfigSource)>,
    default: usize,
) -> Vec<ConfigEntry> {
    if let Some(entry) = entries.iter_mut().find(|entry| entry.name == MIN_INSYNC_REPLICAS) {
        for (value, source) in [(default, ConfigSource::Default)].into_iter().chain(inherited) {
            entry.synonyms.retain(|synonym| synonym.source != source);
            entry.synonyms.push(ConfigSynonym { name: entry.name.clone(), value: Some(value.to_string()), source });
        }
        if let Some((_, source)) = inherited {
            entry.synonyms.retain(|synonym| synonym.source == ConfigSource::DynamicTopic || synonym.source >= source);
        }
        entry.synonyms.sort_by_key(|synonym| synonym.source);
        (entry.value, entry.source) = (entry.synonyms[0].value.clone(), entry.synonyms[0].source);
    }
    entries
}

fn topic_entry(def: &TopicConfigDef, own: &BTreeMap<String, String>, broker: &BrokerValues<'_>) -> ConfigEntry {
    let name = def.config.name;
    let mut synonyms = Vec::new();
    if let Some(value) = own.get(name) {
        let source = ConfigSource::DynamicTopic;
        synonyms.push(ConfigSynonym { name: name.into(), value: Some(value.clone()), source });
    }
    let names: Vec<_> = def.synonyms().iter().map(|synonym| synonym.name).collect();
    push_broker_synonyms(&mut synonyms, &names, broker);
    entry(&def.config, Some(effective::resolve(def, own, broker)), synonyms, UpdateMode::Dynamic)
}

/// Appends a config's broker-level values to its DescribeConfigs `synonyms`, in order of precedence.
///
/// `names` lists the alternative names under which a broker can set the config. The built-in default of the first name
/// is appended last.
fn push_broker_synonyms(synonyms: &mut Vec<ConfigSynonym>, names: &[&'static str], broker: &BrokerValues<'_>) {
    for level in broker.levels() {
        for &name in names {
            if let Some(value) = level.values.get(name) {
                let value = Some(value.clone());
                synonyms.push(ConfigSynonym { name: name.into(), value, source: level.source });
            }
        }
    }
    let default = names.first().and_then(|name| broker_configs::find(name)).and_then(|def| def.config.default);
    if let Some(value) = default {
        let (name, value) = (names[0].into(), Some(value.to_owned()));
        synonyms.push(ConfigSynonym { name, value, source: ConfigSource::Default });
    }
}

fn broker_entries(broker: &BrokerValues<'_>) -> Vec<ConfigEntry> {
    let is_set = |def: &&BrokerConfigDef| broker.levels().any(|level| level.values.contains_key(def.config.name));
    let shown = BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS.iter().filter(is_set));
    let entries = shown.map(|def| {
        let mut synonyms = Vec::new();
        push_broker_synonyms(&mut synonyms, &broker_configs::synonyms(def.config.name), broker);
        // A value set in a coarser unit appears among the synonyms, but is not this config's value.
        let value = broker.text(def.config.name).map(str::to_owned);
        entry(&def.config, value, synonyms, def.update)
    });
    let set: BTreeSet<&String> = broker.levels().flat_map(|level| level.values.keys()).collect();
    let others = set.into_iter().filter(|name| broker_configs::find(name).is_none());
    entries.chain(others.map(|name| other_entry(name, broker.levels()))).collect()
}

/// Returns the DescribeConfigs entries for the cluster-wide broker defaults. As in Kafka, only configs that were set
/// dynamically are listed.
fn cluster_entries(image: &MetadataImage) -> Vec<ConfigEntry> {
    let level = Level { source: ConfigSource::DynamicDefaultBroker, values: &image.cluster_configs };
    let entries = level.values.iter().map(|(name, value)| {
        let Some(def) = broker_configs::find(name) else {
            return other_entry(name, [level].into_iter());
        };
        let synonym = ConfigSynonym { name: def.config.name.into(), value: Some(value.clone()), source: level.source };
        entry(&def.config, Some(value.clone()), vec![synonym], def.update)
    });
    entries.collect()
}

/// Builds the DescribeConfigs entry for a broker config whose name is not among the built-in config names. It is either
/// a config with a listener prefix or an unknown config. An unknown config is treated as sensitive.
fn other_entry<'a>(name: &str, levels: impl Iterator<Item = Level<'a>>) -> ConfigEntry {
    let def = broker_configs::find_ignoring_listener(name).map_or(ConfigDef::UNKNOWN, |def| def.config);
    let name: Cow<'static, str> = name.to_owned().into();
    let set = levels.filter_map(|level| {
        let value = Some(level.values.get(&*name)?.clone());
        Some(ConfigSynonym { name: name.clone(), value, source: level.source })
    });
    let synonyms: Vec<_> = set.collect();
    let value = synonyms.first().and_then(|synonym| synonym.value.clone());
    ConfigEntry { name: name.clone(), ..entry(&def, value, synonyms, UpdateMode::Fixed) }
}

fn entry(def: &ConfigDef, value: Option<String>, mut synonyms: Vec<ConfigSynonym>, update: UpdateMode) -> ConfigEntry {
    // Kafka does not reveal these authorizer settings.
    let is_authorizer_config = matches!(def.name, "super.users" | "allow.everyone.if.no.acl.found");
    let mut values = synonyms.iter().filter_map(|synonym| synonym.value.as_deref());
    let is_sensitive = def.kind == ConfigType::Password
        || is_authorizer_config
        || values.any(|value| broker_configs::has_secret_in_url(def.name, value));
    // A static value may be too long for a response.
    let is_shown = |value: &String| !is_sensitive && value.len() <= MAX_VALUE_BYTES;
    for synonym in &mut synonyms {
        synonym.value = synonym.value.take().filter(is_shown);
    }
    ConfigEntry {
        name: def.name.into(),
        value: value.filter(is_shown),
        source: synonyms.first().map_or(ConfigSource::Default, |synonym| synonym.source),
        read_only: update == UpdateMode::Fixed,
        is_sensitive,
        kind: def.kind,
        synonyms,
    }
}

#[cfg(test)]
mod tests {
    use engine_metadata::records::MetadataRecord;
    use wire::protocol::Uuid;

    use super::*;

    fn shown<'a>(entries: &'a [ConfigEntry], name: &str) -> &'a ConfigEntry {
        entries.iter().find(|entry| entry.name == name).expect("the config has an entry")
    }

    #[test]
    fn topic_value_overrides_broker_value() {
        let statics = BTreeMap::from([("log.retention.hours".to_owned(), "2".to_owned())]);
        let settings = Settings::new(1, statics).expect("valid settings");
        let image = MetadataImage::default();
        let broker = image.broker_values(&settings);

        let inherited = topic_entries(&BTreeMap::new(), &broker);
        let retention = shown(&inherited, "retention.ms");
        assert_eq!(retention.value.as_deref(), Some("7200000"));
        assert_eq!(retention.source, ConfigSource::StaticBroker);
        let segment_bytes = shown(&inherited, "segment.bytes");
        assert_eq!((segment_bytes.source, segment_bytes.synonyms.len()), (ConfigSource::Default, 1));
        assert_eq!(segment_bytes.synonyms[0].name, "log.segment.bytes");
        assert!(shown(&inherited, "segment.ms").synonyms.is_empty());

        let own = BTreeMap::from([("retention.ms".to_owned(), "5".to_owned())]);
        let set = topic_entries(&own, &broker);
        let retention = shown(&set, "retention.ms");
        assert_eq!((retention.value.as_deref(), retention.source), (Some("5"), ConfigSource::DynamicTopic));
        assert_eq!(retention.synonyms.len(), 2);
        assert!(!retention.read_only);
    }

    #[test]
    fn oversized_value_is_withheld() {
        let long = "10000:1,".repeat(7_737);
        let settings = Settings::new(1, BTreeMap::from([("super.users".to_owned(), long.clone())]));
        let settings = settings.expect("static values may exceed the response limit");
        let (topic_id, name) = (Uuid([7; 16]), "leader.replication.throttled.replicas".to_owned());
        let mut image = MetadataImage::default();
        for record in [
            MetadataRecord::Topic { id: topic_id, name: "t".to_owned() },
            MetadataRecord::TopicConfig { topic_id, name: name.clone(), value: Some(long.clone()) },
            MetadataRecord::BrokerConfig { broker: Some(1), name: "ssl.cipher.suites".to_owned(), value: Some(long) },
        ] {
            image.apply(&record).expect("the image takes a value of any length");
        }
        for (resource, name) in [
            (ConfigResource::Topic("t".to_owned()), &*name),
            (ConfigResource::Broker("1".to_owned()), "super.users"),
            (ConfigResource::Broker("1".to_owned()), "ssl.cipher.suites"),
        ] {
            let entries = describe(&image, &settings, &resource).expect("the resource exists");
            let shown = shown(&entries, name);
            assert!(shown.value.is_none() && shown.synonyms[0].value.is_none(), "{name}");
        }
    }

    #[test]
    fn broker_describes_only_itself() {
        let settings = Settings::new(1, BTreeMap::new()).expect("valid settings");
        let image = MetadataImage::default();
        let describe = |name: &str| describe(&image, &settings, &ConfigResource::Broker(name.to_owned()));
        let entries = describe("1").expect("the local broker can be described");
        let node_id = shown(&entries, "node.id");
        assert_eq!((node_id.value.as_deref(), node_id.read_only), (Some("1"), true));
        assert!(!shown(&entries, "log.retention.ms").read_only);
        assert_eq!(describe("").expect("the cluster defaults can be described"), []);
        assert_eq!(describe("2").expect_err("another broker's id is rejected").error, ErrorCode::InvalidRequest);
        assert_eq!(describe("x").expect_err("a non-numeric broker id is rejected").error, ErrorCode::InvalidRequest);
    }
}
