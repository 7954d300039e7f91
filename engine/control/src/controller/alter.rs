//! Validates IncrementalAlterConfigs and AlterConfigs requests and turns them into metadata records.
//!
//! The changes to one resource are atomic, and resources are independent of each other. Only values that change produce
//! records. Error messages match Kafka's `ConfigAdminManager`, `DynamicBrokerConfig` and `ConfigurationControlManager`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::broker_configs::{self, BrokerValues, MIN_INSYNC_REPLICAS, UpdateMode};
use engine_metadata::configs::resource_configs::{self, ResourceKind};
use engine_metadata::configs::{
    self, ConfigType, MAX_VALUE_BYTES, dynamic_configs, effective, topic_configs, topic_policy,
};
use engine_metadata::cordon::{self, CORDONED_LOG_DIRS};
use engine_metadata::records::MetadataRecord;
use engine_metadata::{MetadataImage, features};
use wire::protocol::{ApiError, ErrorCode, Uuid};

use super::policy::Policy;
use super::request::{ConfigChange, ConfigResource, Setting, occurrences};
use super::{Context, mirrors, remote, schemas, topics};

/// The code of the IncrementalAlterConfigs operation that sets a value.
pub const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Estimated CPU time to validate one resource's configs, in microseconds. A long request adds up these estimates in a
/// [`engine_runtime::io::YieldBudget`] to decide when to let other tasks run.
const RESOURCE_COST: usize = 10;

/// Maximum total size of the lists that the APPEND and SUBTRACT operations of one request may result in, in bytes.
pub const MAX_EDITED_BYTES: usize = 4 << 20;

type Results = Vec<(ConfigResource, Result<(), ApiError>)>;
type Configs = BTreeMap<String, String>;

pub(super) async fn incremental(
    context: &mut Context<'_>,
    resources: &[(ConfigResource, Vec<ConfigChange>)],
    validate_only: bool,
) -> Results {
    let edited_bytes = Cell::new(0);
    let checked_changes = |target: &ConfigTarget<'_>, changes: &[ConfigChange]| -> Result<Configs, ApiError> {
        check_unique(changes.iter().map(|change| change.name.as_str()))?;
        let is_null = |change: &&ConfigChange| change.operation != DELETE && change.value.is_none();
        check_no_nulls(changes.iter().filter(is_null).map(|change| change.name.as_str()))?;
        target.check_dynamic(changes.iter().map(|change| (change.operation != DELETE, change.name.as_str())))?;
        changed(target, changes, &edited_bytes)
    };
    alter_each(context, resources, validate_only, checked_changes, repeated_durability).await
}

/// Returns the record for a change that sets `durability` to its present value, on a topic that allows no receipts
/// yet. The record lets the topic get that flag. AlterConfigs has no such effect, because its clients repeat every value
/// when they change one.
fn repeated_durability(
    image: &MetadataImage,
    resource: &ConfigResource,
    changes: &[ConfigChange],
) -> Option<MetadataRecord> {
    let ConfigResource::Topic(name) = resource else { return None };
    let topic = image.topic(name).filter(|topic| !topic.allows_receipts)?;
    let change = changes.iter().find(|change| change.name == topic_configs::DURABILITY && change.operation == SET)?;
    (change.value.as_ref() == topic.configs.get(&change.name)).then(|| MetadataRecord::TopicConfig {
        topic_id: topic.id,
        name: change.name.clone(),
        value: change.value.clone(),
    })
}

pub(super) async fn replace(
    context: &mut Context<'_>,
    resources: &[(ConfigResource, Vec<Setting>)],
    validate_only: bool,
) -> Results {
    let replacement = |target: &ConfigTarget<'_>, configs: &[Setting]| -> Result<Configs, ApiError> {
        check_unique(configs.iter().map(|(name, _)| name.as_str()))?;
        check_no_nulls(configs.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name.as_str()))?;
        target.check_dynamic(configs.iter().map(|(name, _)| (true, name.as_str())))?;
        Ok(configs.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect())
    };
    alter_each(context, resources, validate_only, replacement, |_, _, _| None).await
}

/// Alters the configs of each resource, and returns one result per resource.
///
/// `new_configs` computes the complete set of configs that a resource should have. That set is validated, and a
/// metadata record is emitted for each value that changes. `further_record` can add one for a value that stays.
async fn alter_each<C>(
    context: &mut Context<'_>,
    resources: &[(ConfigResource, Vec<C>)],
    validate_only: bool,
    new_configs: impl Fn(&ConfigTarget<'_>, &[C]) -> Result<Configs, ApiError>,
    further_record: fn(&MetadataImage, &ConfigResource, &[C]) -> Option<MetadataRecord>,
) -> Results {
    let mut policy = Policy::new(context);
    let counts = occurrences(resources.iter().map(|(resource, _)| resource));
    let mut results: Results = Vec::with_capacity(counts.len());
    let mut reported = BTreeSet::new();
    for (resource, changes) in resources {
        context.yield_budget.spend(RESOURCE_COST + changes.len()).await;
        let result = match counts[resource] {
            1 => records(context, resource, |target| new_configs(target, changes)),
            _ if !reported.insert(resource) => continue,
            _ => Err(ApiError::new(ErrorCode::InvalidRequest, "Each resource must appear at most once.")),
        };
        let result = match result {
            Ok(mut records) => {
                records.extend(further_record(context.image, resource, changes));
                policy.admit_configs(&records, context.yield_budget).await.map(|()| records)
            }
            Err(error) => Err(error),
        };
        let result = result.map(|records| {
            if !validate_only {
                context.records.extend(records);
            }
        });
        results.push((resource.clone(), result));
    }
    results
}

fn records(
    context: &Context<'_>,
    resource: &ConfigResource,
    new_configs: impl FnOnce(&ConfigTarget<'_>) -> Result<Configs, ApiError>,
) -> Result<Vec<MetadataRecord>, ApiError> {
    let target = ConfigTarget::find(context, resource)?;
    let configs = new_configs(&target)?;
    target.check_min_isr_retained(&configs)?;
    target.check_schemas_retained(&configs)?;
    target.check(&configs)?;
    if let (TargetKind::Broker(Some(id)), Some(list)) = (&target.kind, configs.get(CORDONED_LOG_DIRS))
        && target.current.get(CORDONED_LOG_DIRS) != Some(list)
    {
        let dirs = context.image.brokers.get(id).map_or(&[][..], |broker| &broker.log_dirs);
        cordon::check(list, dirs).map_err(|reason| ApiError::new(ErrorCode::InvalidRequest, reason))?;
    }
    let removed = target.current.keys().filter(|name| !configs.contains_key(*name));
    let mut records: Vec<_> = removed.map(|name| target.record(name, None)).collect();
    for (name, value) in configs.iter().filter(|(name, value)| target.current.get(*name) != Some(*value)) {
        check_length(value)?;
        if let TargetKind::Broker(None) = target.kind {
            topic_policy::check_level(context.image, name, value)
                .and_then(|()| context.patterns.check_value(name, value))
                .map_err(|reason| ApiError::new(ErrorCode::InvalidRequest, reason))?;
        }
        records.push(target.record(name, Some(value)));
    }
    if let TargetKind::Topic(id) = target.kind {
        mirrors::check_configs(context, id, &configs)?;
        schemas::check_configs(context.image, id, &configs)?;
        remote::check_configs(context, &context.image.topics[&id].name, &target.current, &configs)?;
        records.extend(remote::on_configs_changed(context, id, &configs));
    }
    Ok(records)
}

/// Rejects a new config value that exceeds the maximum length.
pub(super) fn check_length(value: &str) -> Result<(), ApiError> {
    if value.len() <= MAX_VALUE_BYTES {
        return Ok(());
    }
    let reason = format!(
        "The configuration value cannot be added because it exceeds the maximum value size of {MAX_VALUE_BYTES} bytes."
    );
    Err(ApiError::new(ErrorCode::InvalidConfig, reason))
}

/// Maximum length of a group id or client metrics subscription name, in bytes.
const MAX_RESOURCE_NAME_BYTES: usize = 32 << 10;

/// The topic, broker or other resource whose configs are being altered, with its current values from the metadata.
struct ConfigTarget<'a> {
    kind: TargetKind,
    /// The configs currently set on the resource.
    current: Configs,
    broker: BrokerValues<'a>,
    /// Whether the cluster has eligible leader replicas (ELR) enabled, that is, `eligible.leader.replicas.version` is
    /// above 0.
    has_eligible_leaders: bool,
}

enum TargetKind {
    Topic(Uuid),
    Broker(Option<i32>),
    Resource(ResourceKind, String),
}

impl<'a> ConfigTarget<'a> {
    fn find(context: &Context<'a>, resource: &ConfigResource) -> Result<ConfigTarget<'a>, ApiError> {
        let named = if let ConfigResource::Broker(name) = resource { name.parse().ok() } else { None };
        let broker = context.image.values_of(named.unwrap_or(context.settings.node_id), context.settings);
        let has_eligible_leaders = features::level(context.image, features::ELIGIBLE_LEADER_REPLICAS_VERSION) > 0;
        match resource {
            ConfigResource::Topic(name) => {
                topics::check_name(name)?;
                let id = context.image.names.get(name).ok_or_else(|| {
                    ApiError::new(ErrorCode::UnknownTopicOrPartition, format!("The topic '{name}' does not exist."))
                })?;
                let current = context.image.topics[id].configs.clone();
                Ok(ConfigTarget { kind: TargetKind::Topic(*id), current, broker, has_eligible_leaders })
            }
            ConfigResource::Broker(name) => {
                let id = broker_id(name, context)?;
                let current = match id {
                    None => Some(&context.image.cluster_configs),
                    Some(id) => context.image.broker_configs.get(&id),
                };
                let current = current.cloned().unwrap_or_default();
                Ok(ConfigTarget { kind: TargetKind::Broker(id), current, broker, has_eligible_leaders })
            }
            ConfigResource::ClientMetrics(name) => {
                ConfigTarget::of_resource(context, ResourceKind::ClientMetrics, name)
            }
            ConfigResource::Group(name) => ConfigTarget::of_resource(context, ResourceKind::Group, name),
            ConfigResource::BrokerLogger(_) => {
                let reason = "Log levels can be changed only with IncrementalAlterConfigs.";
                Err(ApiError::new(ErrorCode::InvalidRequest, reason))
            }
            ConfigResource::Other { kind, .. } => {
                Err(ApiError::new(ErrorCode::InvalidRequest, format!("Unsupported resource type: {kind}")))
            }
        }
    }

    fn of_resource(context: &Context<'a>, kind: ResourceKind, name: &str) -> Result<ConfigTarget<'a>, ApiError> {
        if name.is_empty() {
            return Err(ApiError::new(ErrorCode::InvalidRequest, "Default resources are not allowed."));
        }
        if name.len() > MAX_RESOURCE_NAME_BYTES {
            return Err(ApiError::new(ErrorCode::InvalidRequest, "The name of the resource is too long."));
        }
        let broker = context.image.broker_values(context.settings);
        let current = context.image.resource_config(kind, name).cloned().unwrap_or_default();
        Ok(ConfigTarget {
            kind: TargetKind::Resource(kind, name.to_owned()),
            current,
            broker,
            has_eligible_leaders: false,
        })
    }

    /// Checks that the broker configs in `changed` may be altered at runtime. Always succeeds for other resource types.
    ///
    /// Each item of `changed` is a flag and a config name. The flag is true if the config is being set, and false if it
    /// is being deleted.
    fn check_dynamic<'n>(&self, changed: impl Iterator<Item = (bool, &'n str)>) -> Result<(), ApiError> {
        let TargetKind::Broker(broker) = self.kind else {
            return Ok(());
        };
        let changed: Vec<_> = changed.collect();
        let named = |is_wrong: &dyn Fn(bool, UpdateMode) -> bool| {
            let wrong = changed.iter().filter(|(is_set, name)| is_wrong(*is_set, dynamic_configs::update_mode(name)));
            wrong.map(|(_, name)| *name).collect::<Vec<_>>().join(", ")
        };
        let fixed = named(&|_, update| update == UpdateMode::Fixed);
        if !fixed.is_empty() {
            let reason = format!("Cannot update these configs dynamically: Set({fixed})");
            return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
        }
        let per_broker = named(&|is_set, update| is_set && broker.is_none() && update == UpdateMode::PerBroker);
        if !per_broker.is_empty() {
            let reason = "Cannot update these configs at default cluster level, broker id must be specified";
            return Err(ApiError::new(ErrorCode::InvalidRequest, format!("{reason}: Set({per_broker})")));
        }
        let cluster_wide = named(&|is_set, update| is_set && broker.is_some() && update == UpdateMode::ClusterWide);
        if !cluster_wide.is_empty() {
            let reason = format!("Cannot set {cluster_wide} for one node. Set topic rules for the whole cluster.");
            return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
        }
        let is_own = broker.is_some() && changed.iter().any(|(_, name)| *name == MIN_INSYNC_REPLICAS);
        if is_own && self.has_eligible_leaders {
            let reason = "Broker-level min.insync.replicas cannot be altered while ELR is enabled.";
            return Err(ApiError::new(ErrorCode::InvalidConfig, reason));
        }
        Ok(())
    }

    /// Rejects removing the cluster-wide `min.insync.replicas` while ELR is enabled, because all nodes must agree on
    /// the value.
    fn check_min_isr_retained(&self, configs: &Configs) -> Result<(), ApiError> {
        let is_removed = matches!(self.kind, TargetKind::Broker(None))
            && self.current.contains_key(MIN_INSYNC_REPLICAS)
            && !configs.contains_key(MIN_INSYNC_REPLICAS);
        if is_removed && self.has_eligible_leaders {
            let reason = "Cluster-level min.insync.replicas cannot be removed while ELR is enabled.";
            return Err(ApiError::new(ErrorCode::InvalidConfig, reason));
        }
        Ok(())
    }

    /// Rejects a change that would let retention delete the schemas. AlterConfigs removes every config that it does not
    /// name, including the owner that would otherwise require compaction.
    fn check_schemas_retained(&self, configs: &Configs) -> Result<(), ApiError> {
        const POLICY: &str = "cleanup.policy";
        let is_registry = topic_configs::registry_owner(&self.current) == topic_configs::RegistryOwner::Corelog;
        if is_registry && configs.get(POLICY).is_none_or(|policy| policy.trim() != "compact") {
            let reason = "The topic of the schema registry needs cleanup.policy=compact, because retention would delete \
                          schemas. Use IncrementalAlterConfigs, which keeps the other configs.";
            return Err(ApiError::new(ErrorCode::InvalidConfig, reason));
        }
        Ok(())
    }

    fn check(&self, configs: &Configs) -> Result<(), ApiError> {
        let invalid_config = |reason| ApiError::new(ErrorCode::InvalidConfig, reason);
        match &self.kind {
            TargetKind::Topic(_) => topic_configs::check(configs).map_err(invalid_config),
            TargetKind::Resource(kind, _) => {
                resource_configs::check(*kind, configs, &self.broker).map_err(invalid_config)
            }
            TargetKind::Broker(broker) => {
                let updated = self.broker.with(broker.is_some(), configs);
                let checked = broker_configs::check_dynamic(configs);
                let checked = checked.and_then(|()| dynamic_configs::check_change(&self.broker, &updated));
                checked.map_err(|reason| ApiError::new(ErrorCode::InvalidRequest, reason))
            }
        }
    }

    /// Returns the type and the fallback value of the config `name`, or `None` if the config is unknown. The fallback
    /// value applies when this resource does not set the config itself.
    fn inherited(&self, name: &str) -> Option<(ConfigType, String)> {
        match &self.kind {
            TargetKind::Resource(kind, _) => {
                let def = resource_configs::find(*kind, name)?;
                Some((def.config.kind, resource_configs::resolve(def, &Configs::new(), &self.broker)))
            }
            TargetKind::Topic(_) => {
                let def = topic_configs::find(name)?;
                Some((def.config.kind, effective::resolve(def, &Configs::new(), &self.broker)))
            }
            TargetKind::Broker(_) => {
                let def = broker_configs::find_ignoring_listener(name)?.config;
                Some((def.kind, self.broker.text(def.name).unwrap_or_default().to_owned()))
            }
        }
    }

    fn record(&self, name: &str, value: Option<&String>) -> MetadataRecord {
        let (name, value) = (name.to_owned(), value.cloned());
        match &self.kind {
            TargetKind::Topic(topic_id) => MetadataRecord::TopicConfig { topic_id: *topic_id, name, value },
            TargetKind::Broker(broker) => MetadataRecord::BrokerConfig { broker: *broker, name, value },
            TargetKind::Resource(kind, resource) => {
                MetadataRecord::ResourceConfig { kind: *kind, resource: resource.clone(), name, value }
            }
        }
    }
}

fn broker_id(name: &str, context: &Context<'_>) -> Result<Option<i32>, ApiError> {
    let settings = context.settings;
    let invalid = |reason| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    if name.is_empty() {
        return Ok(None);
    }
    match name.parse::<i32>() {
        Err(_) => invalid(format!("Node id must be an integer, but it is: {name}")),
        Ok(id) if id != settings.node_id && !context.image.brokers.contains_key(&id) => {
            invalid(format!("Unexpected broker id, expected {}, but received {name}", settings.node_id))
        }
        Ok(id) => Ok(Some(id)),
    }
}

fn check_unique<'n>(names: impl Iterator<Item = &'n str>) -> Result<(), ApiError> {
    if occurrences(names).values().any(|count| *count > 1) {
        return Err(ApiError::new(ErrorCode::InvalidRequest, "Error due to duplicate config keys"));
    }
    Ok(())
}

fn check_no_nulls<'n>(nulls: impl Iterator<Item = &'n str>) -> Result<(), ApiError> {
    let nulls: Vec<_> = nulls.collect();
    if nulls.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::InvalidRequest, format!("Null value not supported for : {}", nulls.join(", "))))
}

/// Returns the configs after `changes`. `edited_bytes` sums up the sizes of the lists that the request has edited.
fn changed(
    target: &ConfigTarget<'_>,
    changes: &[ConfigChange],
    edited_bytes: &Cell<usize>,
) -> Result<Configs, ApiError> {
    let mut configs = target.current.clone();
    for change in changes {
        let value = change.value.clone().unwrap_or_default();
        match change.operation {
            SET => drop(configs.insert(change.name.clone(), value)),
            DELETE => drop(configs.remove(&change.name)),
            APPEND | SUBTRACT => {
                let value = edited_list(target, change, &value)?;
                edited_bytes.update(|bytes| bytes + value.len());
                if edited_bytes.get() > MAX_EDITED_BYTES {
                    let reason =
                        format!("Cannot edit more than {} MiB of lists in one request.", MAX_EDITED_BYTES >> 20);
                    return Err(ApiError::new(ErrorCode::PolicyViolation, reason));
                }
                configs.insert(change.name.clone(), value);
            }
            unknown => {
                let reason = format!("Unknown operation type {unknown}");
                return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
            }
        }
    }
    Ok(configs)
}

/// Applies an APPEND or SUBTRACT to the effective value of a list config, and returns the new value.
fn edited_list(target: &ConfigTarget<'_>, change: &ConfigChange, value: &str) -> Result<String, ApiError> {
    let name = change.name.as_str();
    let Some((kind, inherited)) = target.inherited(name) else {
        return Err(ApiError::new(ErrorCode::InvalidConfig, format!("Unknown topic config name: {name}")));
    };
    if kind != ConfigType::List {
        let operation = if change.operation == APPEND { "APPEND" } else { "SUBTRACT" };
        let reason = format!("Can't {operation} to key {name} because its type is not LIST.");
        return Err(ApiError::new(ErrorCode::InvalidConfig, reason));
    }
    let current = target.current.get(name).unwrap_or(&inherited);
    let mut elements: Vec<&str> = configs::list(current).collect();
    if change.operation == SUBTRACT {
        let taken: BTreeSet<&str> = configs::list(value).collect();
        elements.retain(|element| !taken.contains(element));
    } else {
        let mut present: BTreeSet<&str> = elements.iter().copied().collect();
        elements.extend(configs::list(value).filter(|element| present.insert(element)));
    }
    Ok(elements.join(","))
}
