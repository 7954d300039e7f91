//! Describes and changes the configs of topics and brokers.

use std::collections::BTreeMap;

use engine_metadata::configs::topic_configs;
use serde::Serialize;
use wire::protocol::ApiKey;
use wire::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use wire::protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};

use super::client::{AdminClient, Target, is_postponed, leaves_outcome_unknown};
use super::error::{AdminResult, check_resource};
use super::routing::{Results, in_parallel, omitted};

/// The resource type code of topics.
pub(super) const TOPIC: i8 = 2;
/// The resource type code of brokers.
const BROKER: i8 = 4;
/// The most topics in one request. A description has about 2 KiB for each.
const MAX_TOPICS: usize = 1_000;

/// The owner of a set of configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigResource<'a> {
    Topic(&'a str),
    /// One broker. Its description includes static configs and defaults.
    Broker(i32),
    /// The dynamic defaults of all brokers. Its description has only the configs that are set.
    Cluster,
}

impl ConfigResource<'_> {
    fn address(self) -> (Target<'static>, i8, String) {
        match self {
            ConfigResource::Topic(name) => (Target::Any, TOPIC, name.to_owned()),
            ConfigResource::Broker(id) => (Target::Broker(id), BROKER, id.to_string()),
            ConfigResource::Cluster => (Target::Any, BROKER, String::new()),
        }
    }
}

/// The level at which a config's value is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum ConfigSource {
    Topic,
    /// A dynamic value for one broker.
    Broker,
    /// A dynamic value for all brokers.
    Cluster,
    /// A broker's flags or configuration file.
    Static,
    Default,
    Other,
}

impl ConfigSource {
    fn from_code(code: i8) -> ConfigSource {
        match code {
            1 => ConfigSource::Topic,
            2 => ConfigSource::Broker,
            3 => ConfigSource::Cluster,
            4 => ConfigSource::Static,
            5 => ConfigSource::Default,
            _ => ConfigSource::Other,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            ConfigSource::Topic => "topic",
            ConfigSource::Broker => "broker",
            ConfigSource::Cluster => "cluster",
            ConfigSource::Static => "static",
            ConfigSource::Default => "default",
            ConfigSource::Other => "other",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ConfigEntry {
    /// `None` if the config has no value or is sensitive.
    pub value: Option<String>,
    pub source: ConfigSource,
    pub is_read_only: bool,
    pub is_sensitive: bool,
    /// The value that a topic gets if its own is removed. It is read only in a request for selected configs.
    #[serde(skip)]
    pub inherited: Option<String>,
}

/// Returns [`ConfigEntry::inherited`] from the synonyms of a topic config, which are in the order of their precedence.
fn inherited_value(config: &DescribeConfigsResourceResult<'_>) -> Option<String> {
    let def = topic_configs::find(&config.name)?;
    let (own, others) = config.synonyms.split_first()?;
    if ConfigSource::from_code(own.source) != ConfigSource::Topic {
        return None;
    }
    let Some(next) = others.first() else { return def.config.default.map(str::to_owned) };
    let value = next.value.as_deref()?;
    match def.synonyms().iter().find(|synonym| *next.name == *synonym.name)?.factor {
        1 => Some(value.to_owned()),
        factor => Some(value.trim().parse::<i64>().ok()?.saturating_mul(factor).to_string()),
    }
}

/// The configs of one resource, by name.
pub(crate) type Configs = BTreeMap<String, ConfigEntry>;

/// New config values by name. `None` removes the value, so that the default applies again.
pub(crate) type ConfigChanges = BTreeMap<String, Option<String>>;

impl AdminClient {
    /// Returns all configs of a resource.
    pub(crate) fn configs(&self, resource: ConfigResource<'_>) -> AdminResult<Configs> {
        let (target, resource_type, name) = resource.address();
        self.describe_configs(target, resource_type, &[&name], None)?.remove(&name).ok_or_else(omitted)?
    }

    /// Returns the configs named by `keys`, or else all configs, of each topic.
    pub(crate) fn topic_configs(
        &self,
        topics: &[&str],
        keys: Option<&[&str]>,
    ) -> AdminResult<Results<String, Configs>> {
        self.topic_configs_on(Target::Any, topics, keys)
    }

    /// Like [`AdminClient::topic_configs`], as each live broker has them. They differ where a broker has its own
    /// default.
    pub(super) fn topic_configs_on_all(
        &self,
        topics: &[&str],
        keys: &[&str],
    ) -> AdminResult<Vec<Results<String, Configs>>> {
        let describe = |id: &i32| self.topic_configs_on(Target::Broker(*id), topics, Some(keys));
        in_parallel(self.cluster()?.live_brokers(), describe).into_values().collect()
    }

    fn topic_configs_on(
        &self,
        target: Target<'_>,
        topics: &[&str],
        keys: Option<&[&str]>,
    ) -> AdminResult<Results<String, Configs>> {
        let mut all = Results::new();
        for topics in topics.chunks(MAX_TOPICS) {
            all.append(&mut self.describe_configs(target, TOPIC, topics, keys)?);
        }
        Ok(all)
    }

    fn describe_configs(
        &self,
        target: Target<'_>,
        resource_type: i8,
        names: &[&str],
        keys: Option<&[&str]>,
    ) -> AdminResult<Results<String, Configs>> {
        let resources = names.iter().map(|name| DescribeConfigsResource {
            resource_type,
            resource_name: (*name).into(),
            configuration_keys: keys.map(|keys| keys.iter().map(|key| (*key).into()).collect()),
        });
        let request = DescribeConfigsRequest {
            resources: resources.collect(),
            include_synonyms: keys.is_some(),
            ..Default::default()
        };
        self.read(target, &request, 1..=4, |response| {
            let results = response.results.iter().map(|result| {
                let configs = result.configs.iter().map(|it| {
                    let entry = ConfigEntry {
                        value: it.value.as_deref().map(str::to_owned),
                        source: ConfigSource::from_code(it.config_source),
                        is_read_only: it.read_only,
                        is_sensitive: it.is_sensitive,
                        inherited: inherited_value(it),
                    };
                    (it.name.to_string(), entry)
                });
                let (name, message) = (&*result.resource_name, result.error_message.as_deref());
                let checked = check_resource(ApiKey::DescribeConfigs, name, result.error_code, message);
                (name.to_owned(), checked.map(|()| configs.collect()))
            });
            Ok(results.collect())
        })
    }

    /// Makes all `changes` to a resource atomically, and leaves its other configs as they are. With `validate_only`,
    /// the cluster only checks the changes.
    pub(crate) fn alter_configs(
        &self,
        resource: ConfigResource<'_>,
        changes: &ConfigChanges,
        validate_only: bool,
    ) -> AdminResult<()> {
        let (target, resource_type, name) = resource.address();
        self.alter_resources(target, resource_type, &[(&name, changes.clone())], validate_only)?.remove(0)
    }

    /// Like [`AdminClient::alter_configs`], for distinct topics in one request. Returns the outcome of each, in order.
    pub(super) fn alter_topic_configs(
        &self,
        topics: &[(&str, ConfigChanges)],
        validate_only: bool,
    ) -> Vec<AdminResult<()>> {
        if topics.is_empty() {
            return Vec::new();
        }
        let outcomes = self.alter_resources(Target::Any, TOPIC, topics, validate_only);
        outcomes.unwrap_or_else(|error| vec![Err(error); topics.len()])
    }

    fn alter_resources(
        &self,
        target: Target<'_>,
        resource_type: i8,
        changes: &[(&str, ConfigChanges)],
        validate_only: bool,
    ) -> AdminResult<Vec<AdminResult<()>>> {
        let resources = changes.iter().map(|(name, changes)| {
            let configs = changes.iter().map(|(name, value)| AlterableConfig {
                name: name.as_str().into(),
                // SET is 0 and DELETE is 1.
                config_operation: value.is_none().into(),
                value: value.as_deref().map(Into::into),
            });
            AlterConfigsResource { resource_type, resource_name: (*name).into(), configs: configs.collect() }
        });
        let request = IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only };
        self.change_idempotent(target, &request, 0..=1, |response| {
            let by_name = BTreeMap::from_iter(response.responses.iter().map(|it| (&*it.resource_name, it)));
            let outcomes = changes.iter().map(|(name, _)| {
                let it = by_name.get(name).ok_or_else(omitted)?;
                match check_resource(ApiKey::IncrementalAlterConfigs, name, it.error_code, it.error_message.as_deref())
                {
                    // The client repeats the whole request, or reports its unknown outcome.
                    Err(error) if is_postponed(&error) || leaves_outcome_unknown(&error) => Err(error),
                    outcome => Ok(outcome),
                }
            });
            outcomes.collect()
        })
    }
}
