//! Reads the configs of the source's topics, and selects those that a copy needs (M13).

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use engine_client::error::check_with_message;
use engine_metadata::MetadataImage;
use engine_metadata::configs::topic_configs::{self, READ_ONLY};
use engine_metadata::configs::{effective, list};
use engine_metadata::mirrors::is_copied_config;
use wire::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult,
};

use super::Mirroring;
use super::source::SourceConnection;

/// The longest value of a copied config, in bytes. All of them are numbers or words.
const MAX_COPIED_VALUE_BYTES: usize = 100;
/// Kafka's codes for a topic as a config resource, and for a topic's own config.
const TOPIC_RESOURCE: i8 = 2;
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const DELETE_RETENTION: &str = "delete.retention.ms";
/// The configs with which Kafka and Redpanda upload a topic to an object store.
const TIERING_CONFIGS: [&str; 2] = ["remote.storage.enable", "redpanda.remote.write"];

/// The configs of a topic on the source.
pub(super) struct SourceConfigs {
    /// The overrides that give a local topic the same effective configs.
    pub overrides: BTreeMap<String, String>,
    pub is_read_only: bool,
    /// True if the topic can be larger than the source's disks.
    pub is_tiered: bool,
}

fn convert(mirroring: &Mirroring, image: &MetadataImage, result: &DescribeConfigsResult<'_>) -> Result<SourceConfigs> {
    check_with_message(result.error_code, None).context("cannot read the configs of the source's topic")?;
    let defaults = image.broker_values(&mirroring.core.config().settings);
    let value_of = |name: &str| result.configs.iter().find(|it| it.name == name).and_then(|it| it.value.as_deref());
    let is_true = |name: &str| value_of(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let mut configs = SourceConfigs {
        overrides: BTreeMap::new(),
        is_read_only: is_true(READ_ONLY),
        is_tiered: TIERING_CONFIGS.iter().any(|name| is_true(name)),
    };
    // Redpanda keeps tombstones for ever with -1, and in the versions that do not have the config.
    let keeps_tombstones = match value_of(DELETE_RETENTION) {
        Some(value) => value == "-1",
        None => value_of("cleanup.policy").is_some_and(|policy| list(policy).any(|element| element == "compact")),
    };
    if keeps_tombstones {
        configs.overrides.insert(DELETE_RETENTION.to_owned(), i64::MAX.to_string());
    }
    // Confluent's validation can depend on name strategies and on a registry that this cluster does not have.
    let is_corelog = result.configs.iter().any(|config| config.name == topic_configs::REGISTRY_OWNER);
    for config in result.configs.iter().filter(|config| is_corelog || !config.name.starts_with("confluent.")) {
        let Some(value) = config.value.as_deref() else { continue };
        if keeps_tombstones && config.name == DELETE_RETENTION {
            continue;
        }
        let Some(def) = topic_configs::find(&config.name).filter(|_| is_copied_config(&config.name)) else { continue };
        if config.config_source != DYNAMIC_TOPIC_CONFIG && effective::resolve(def, &BTreeMap::new(), &defaults) == value
        {
            continue;
        }
        let entry = BTreeMap::from([(config.name.to_string(), value.to_owned())]);
        if value.len() <= MAX_COPIED_VALUE_BYTES && topic_configs::check_each(&entry).is_ok() {
            configs.overrides.extend(entry);
        } else if topic_configs::can_delete_records(def.config.name) {
            // The local default could delete records.
            anyhow::bail!(
                "the source's topic has a value of {} that this cluster does not accept; change it there",
                def.config.name
            );
        }
    }
    Ok(configs)
}

/// Returns for each of the topics `names` its configs, or the reason why they are unknown. Sends one request.
pub(super) async fn read(
    mirroring: &Mirroring,
    connection: &mut SourceConnection,
    names: &[&str],
) -> Result<Vec<Result<SourceConfigs>>> {
    let resource = |name: &&str| DescribeConfigsResource {
        resource_type: TOPIC_RESOURCE,
        resource_name: (*name).to_owned().into(),
        configuration_keys: None,
    };
    let image = mirroring.image();
    let request = DescribeConfigsRequest { resources: names.iter().map(resource).collect(), ..Default::default() };
    let read = connection.call(&request, i16::MAX, |response| {
        let configs = |name: &&str| {
            let result = response.results.iter().find(|result| result.resource_name == *name);
            convert(mirroring, &image, result.context("the source has not described the topic's configs")?)
        };
        Ok(Vec::from_iter(names.iter().map(configs)))
    });
    read.await
}
