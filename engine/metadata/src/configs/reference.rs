//! Lists all configs for the generated pages in `server/docs`.

use super::ConfigDef;
use super::broker_configs::{BROKER_CONFIGS, INTERNAL_CONFIGS, UpdateMode};
use super::resource_configs::ResourceKind;
use super::topic_configs::TOPIC_CONFIGS;

/// One row of the configuration reference.
#[derive(Debug)]
pub struct ConfigReference {
    /// The config's name.
    pub name: &'static str,
    /// Kafka's name for the value type, such as `INT`.
    pub type_name: &'static str,
    /// The value that applies when the config is not set anywhere.
    pub default: Option<&'static str>,
    /// Whether the config can change without a restart: `yes`, `no`, `per broker` or `cluster-wide`.
    pub dynamic: &'static str,
    /// The broker config that supplies the value when a topic or group has no override.
    pub inherits: Option<&'static str>,
}

/// The configs of each resource type, sorted by name.
pub fn by_resource() -> [(&'static str, Vec<ConfigReference>); 4] {
    let brokers = BROKER_CONFIGS.iter().chain(INTERNAL_CONFIGS);
    let mut brokers: Vec<_> = brokers.map(|def| row(def.config, def.update, None)).collect();
    brokers.sort_by_key(|config| config.name);
    let topics =
        TOPIC_CONFIGS.iter().map(|def| row(def.config, UpdateMode::Dynamic, def.synonyms().first().map(|it| it.name)));
    let [groups, client_metrics] = [ResourceKind::Group, ResourceKind::ClientMetrics].map(|kind| {
        kind.configs()
            .iter()
            .map(|def| row(def.config, UpdateMode::Dynamic, def.broker.map(|names| names[0])))
            .collect()
    });
    [("Broker", brokers), ("Topic", topics.collect()), ("Group", groups), ("Client metrics", client_metrics)]
}

fn row(def: ConfigDef, update: UpdateMode, inherits: Option<&'static str>) -> ConfigReference {
    let dynamic = match update {
        UpdateMode::Fixed => "no",
        UpdateMode::Dynamic => "yes",
        UpdateMode::PerBroker => "per broker",
        UpdateMode::ClusterWide => "cluster-wide",
    };
    ConfigReference { name: def.name, type_name: def.kind.name(), default: def.default, dynamic, inherits }
}
