//! The broker configs of a whole cluster, compared across its nodes.

use std::collections::BTreeMap;

use engine_metadata::configs::{broker_configs, topic_policy};
use engine_runtime::version::Version;
use serde::Serialize;

use super::client::{AdminClient, Target};
use super::configs::{ConfigChanges, ConfigEntry, ConfigResource, ConfigSource};
use super::deletions;
use super::error::{AdminError, AdminResult, ErrorKind, did_you_mean};
use super::routing::{in_parallel, omitted};

/// A value of a broker config, with the nodes that have it from the same source.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct NodeConfig {
    pub name: String,
    #[serde(flatten)]
    pub entry: ConfigEntry,
    pub nodes: Vec<i32>,
}

impl NodeConfig {
    /// Returns true if the value was set at run time. Kafka reports some such configs, like throttles, as read-only.
    fn is_set_dynamically(&self) -> bool {
        matches!(self.entry.source, ConfigSource::Broker | ConfigSource::Cluster)
    }
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct ClusterConfigs {
    /// The nodes that responded.
    pub nodes: Vec<i32>,
    /// Sorted by name. A config is listed several times if the nodes differ.
    pub configs: Vec<NodeConfig>,
    /// One sentence for each node that is missing.
    pub warnings: Vec<String>,
}

/// One change of a broker config.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ConfigUpdate {
    pub name: String,
    pub is_deleted: bool,
    /// The new value. `None` if it is deleted or may be a secret.
    pub value: Option<String>,
    /// The values that the nodes have now, without secrets.
    pub old_values: Vec<String>,
    /// True if the cluster may delete existing records sooner after the change.
    pub may_delete_records: bool,
    /// The nodes whose own dynamic value takes precedence over a change for all nodes.
    pub overridden_on: Vec<i32>,
}

impl ClusterConfigs {
    /// Returns the values of the config `name`. A broker omits some of its configs until they are set, so the result
    /// can be empty.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] for an unknown name. A broker would store it as a custom config that has no effect.
    pub(crate) fn values_of(&self, name: &str) -> AdminResult<Vec<&NodeConfig>> {
        let values: Vec<_> = self.configs.iter().filter(|it| it.name == name).collect();
        if !values.is_empty() || broker_configs::is_known(name) {
            return Ok(values);
        }
        let names: Vec<&str> = self.configs.iter().map(|it| it.name.as_str()).collect();
        // Many topic configs have a broker config with this prefix.
        let similar = match format!("log.{name}") {
            prefixed if names.contains(&prefixed.as_str()) => format!(" Did you mean {prefixed}?"),
            _ => did_you_mean(name, names),
        };
        let message = format!("There is no broker config {name}.{similar} See `corelog cluster config list --all`");
        Err(AdminError::new(ErrorKind::NotFound, message))
    }

    /// Returns the value of the config `name` on `node`, or `None` if it is unknown. Without a value of its own,
    /// `log.retention.ms` comes from `log.retention.minutes`, and then from `log.retention.hours`.
    fn effective_value(&self, name: &str, node: i32) -> Option<String> {
        let value = |name: &str| {
            self.configs.iter().find(|it| it.name == name && it.nodes.contains(&node))?.entry.value.clone()
        };
        if name != "log.retention.ms" {
            return value(name);
        }
        let units = [(name, 1), ("log.retention.minutes", 60_000), ("log.retention.hours", 3_600_000)];
        let (text, unit_ms) = units.into_iter().find_map(|(name, unit_ms)| Some((value(name)?, unit_ms)))?;
        Some(text.trim().parse::<i64>().ok()?.saturating_mul(unit_ms).to_string())
    }
}

impl AdminClient {
    /// Describes the configs of one broker, or of all.
    ///
    /// # Errors
    /// If no selected broker responds.
    pub(crate) fn cluster_configs(&self, node: Option<i32>) -> AdminResult<ClusterConfigs> {
        let brokers: Vec<i32> = self.cluster()?.brokers.iter().map(|it| it.id).collect();
        if let Some(id) = node.filter(|id| !brokers.contains(id)) {
            let message = format!("Node {id} is not a broker of this cluster; the brokers are {brokers:?}");
            return Err(AdminError::new(ErrorKind::NotFound, message));
        }
        let selected = node.map_or(brokers, |id| vec![id]);
        let results = in_parallel(selected, |id| self.configs(ConfigResource::Broker(*id)));
        if results.values().all(Result::is_err) {
            return Err(results.into_values().find_map(Result::err).unwrap_or_else(omitted));
        }
        let (mut by_name, mut nodes, mut warnings) =
            (BTreeMap::<String, Vec<NodeConfig>>::new(), Vec::new(), Vec::new());
        for (id, result) in results {
            let Ok(configs) = result.map_err(|error| warnings.push(format!("Node {id} is missing: {error}"))) else {
                continue;
            };
            nodes.push(id);
            for (name, entry) in configs {
                let values = by_name.entry(name.clone()).or_default();
                match values.iter_mut().find(|it| it.entry == entry) {
                    Some(same) => same.nodes.push(id),
                    None => values.push(NodeConfig { name, entry, nodes: vec![id] }),
                }
            }
        }
        Ok(ClusterConfigs { nodes, configs: by_name.into_values().flatten().collect(), warnings })
    }

    /// Changes the dynamic configs of one broker, or the defaults of all, atomically.
    pub(crate) fn alter_cluster_configs(
        &self,
        node: Option<i32>,
        changes: &ConfigChanges,
        validate_only: bool,
    ) -> AdminResult<Vec<ConfigUpdate>> {
        let (current, mut updates) = (self.cluster_configs(node)?, Vec::new());
        for (name, value) in changes {
            let values = current.values_of(name)?;
            // Kafka and older releases would store a rule as a custom config without an effect.
            if value.is_some()
                && name.starts_with(topic_policy::PREFIX)
                && self.versions(Target::Any)?.is_none_or(|it| it.max < Version::V4.level())
            {
                return Err(AdminError::invalid(format!(
                    "This broker would ignore {name}, which needs corelog.version 4. Upgrade every node, and then run \
                     `corelog cluster upgrade`"
                )));
            }
            if value.is_some() && values.iter().any(|it| it.entry.is_read_only && !it.is_set_dynamically()) {
                return Err(AdminError::invalid(format!(
                    "{name} cannot change while a node runs. Set it in each node's configuration file or with --set, \
                     and restart the nodes one by one"
                )));
            }
            let is_secret = !broker_configs::is_safe_to_display(name, value.as_deref().unwrap_or_default())
                || values.iter().any(|it| it.entry.is_sensitive);
            let overrides = values.iter().filter(|it| node.is_none() && it.entry.source == ConfigSource::Broker);
            let may_delete_records = deletions::topic_config_of(name).is_some_and(|topic_config| {
                // The value of a node that is missing, or that omits the config, is unknown.
                let unknown = (values.is_empty() || !current.warnings.is_empty()).then_some(None);
                let mut old_values =
                    current.nodes.iter().map(|node| current.effective_value(name, *node)).chain(unknown);
                old_values.any(|old| deletions::may_delete_records(topic_config, old.as_deref(), value.as_deref()))
            });
            updates.push(ConfigUpdate {
                name: name.clone(),
                is_deleted: value.is_none(),
                value: value.clone().filter(|_| !is_secret),
                old_values: values.iter().filter(|_| !is_secret).filter_map(|it| it.entry.value.clone()).collect(),
                may_delete_records,
                overridden_on: overrides.flat_map(|it| it.nodes.iter().copied()).collect(),
            });
        }
        self.alter_configs(node.map_or(ConfigResource::Cluster, ConfigResource::Broker), changes, validate_only)?;
        Ok(updates)
    }
}
