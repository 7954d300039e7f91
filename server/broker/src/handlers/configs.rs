//! Handlers for DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine_control::controller::alter::MAX_EDITED_BYTES;
use engine_control::controller::describe::{ConfigEntry, describe as describe_resource};
use engine_control::controller::request::{ConfigChange, ConfigResource};
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::configs::broker_configs::listener_prefix;
use engine_metadata::configs::{MAX_VALUE_BYTES, config_docs, topic_policy};
use engine_metadata::image::MetadataImage;
use engine_runtime::io::{BYTES_COPIED_PER_COST, YieldBudget};
use wire::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};
use wire::protocol::messages::list_config_resources::{
    ConfigResource as ListedResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use wire::protocol::messages::{alter_configs, incremental_alter_configs};
use wire::protocol::{ApiError, ErrorCode, Shared, Str};

use super::error_fields;
use super::loggers::{self, DELETE};
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::limits::{CHANGE_REQUEST_COPIES, ELEMENT_BYTES};
use crate::reload;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::security::ineffective::LocalNode;
use crate::security::node::is_security_config;
use crate::security::tls::Tls;
use crate::working_memory::charge;

/// Cost of describing one resource's configs, in units of work. A long loop reports its work to a [`YieldBudget`],
/// which decides when to yield to other tasks.
const DESCRIBE_COST: usize = 50;
/// The first code of the operations that edit a list: APPEND and SUBTRACT.
const FIRST_LIST_OPERATION: i8 = 2;

/// Key for caching DescribeConfigs results. Resources with equal keys have identical configs, so they can share one
/// result.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DescriptionKey<'a> {
    /// Cache key for a topic's DescribeConfigs result: the topic's config overrides. Topics with equal overrides have
    /// identical configs, so they can share one result.
    Topic(&'a BTreeMap<String, String>),
    /// Cache key for the DescribeConfigs result of anything but an existing topic: the resource type and name.
    Resource(i8, &'a str),
}

impl<'a> DescriptionKey<'a> {
    fn of(
        image: &'a MetadataImage,
        resource: &ConfigResource,
        requested: &'a DescribeConfigsResource<'_>,
    ) -> DescriptionKey<'a> {
        let topic = match resource {
            ConfigResource::Topic(name) => image.topic(name),
            _ => None,
        };
        topic.map_or(DescriptionKey::Resource(requested.resource_type, &requested.resource_name), |topic| {
            DescriptionKey::Topic(&topic.configs)
        })
    }
}

/// Handles DescribeConfigs: returns the configs of the requested resources.
///
/// # Errors
/// If the request is malformed.
pub async fn describe(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeConfigsRequest<'_> = context.decode()?;
    let image = broker.image();
    let yield_budget = YieldBudget::new(broker.io());
    // Identical descriptions are built and encoded only once. Most topics have no overrides.
    let mut cache: BTreeMap<DescriptionKey<'_>, Shared<DescribeConfigsResourceResult<'_>>> = BTreeMap::new();
    let mut results = Vec::with_capacity(request.resources.len());
    for requested in &request.resources {
        let (resource_type, resource_name) = (requested.resource_type, requested.resource_name.clone());
        let mut result =
            DescribeConfigsResult { resource_type, resource_name, error_message: None, ..Default::default() };
        let wants_all = requested.configuration_keys.as_deref().is_none_or(<[_]>::is_empty);
        let resource = ConfigResource::from_wire(requested.resource_type, requested.resource_name.to_string());
        let allowed = authorize_resource(broker, context, Operation::DescribeConfigs, &resource);
        let cache_key = DescriptionKey::of(&image, &resource, requested);
        if let Some(configs) = cache.get(&cache_key).filter(|_| wants_all && allowed.is_ok()) {
            yield_budget.spend(1).await;
            results.push(DescribeConfigsResult { configs: configs.clone(), ..result });
            continue;
        }
        yield_budget.spend(DESCRIBE_COST).await;
        let entries = allowed.and_then(|()| match &resource {
            ConfigResource::BrokerLogger(node) => loggers::describe(broker, node),
            _ => describe_resource(&image, broker.settings(), &resource),
        });
        match entries {
            Ok(entries) => {
                let entries = select_entries(requested, entries, &yield_budget).await;
                let shown = |entry| entry_result(entry, request.include_synonyms, request.include_documentation);
                result.configs = entries.into_iter().map(shown).collect();
                let bytes = result.configs.iter().map(described_bytes).sum();
                yield_budget.spend(bytes / BYTES_COPIED_PER_COST).await;
                charge(broker, context, bytes)?;
                if wants_all {
                    cache.insert(cache_key, result.configs.clone());
                }
            }
            Err(rejected) => {
                result.error_code = rejected.error.code();
                result.error_message = rejected.message.map(Str::Owned);
            }
        }
        results.push(result);
    }
    drop(cache);
    context.respond(&DescribeConfigsResponse { results, ..Default::default() })
}

/// Filters a resource's config `entries` to the keys that the DescribeConfigs request asks for. Keeps all entries if it
/// lists no keys.
async fn select_entries(
    requested: &DescribeConfigsResource<'_>,
    entries: Vec<ConfigEntry>,
    yield_budget: &YieldBudget,
) -> Vec<ConfigEntry> {
    let Some(keys) = requested.configuration_keys.as_deref().filter(|keys| !keys.is_empty()) else { return entries };
    let mut entries: BTreeMap<String, ConfigEntry> =
        entries.into_iter().map(|entry| (entry.name.to_string(), entry)).collect();
    let mut named = Vec::new();
    for key in keys {
        yield_budget.spend(1).await;
        named.extend(entries.remove(&**key));
    }
    named
}

/// Returns the memory that `entry` takes in a response, before and after it is encoded.
fn described_bytes(entry: &DescribeConfigsResourceResult<'_>) -> usize {
    let texts = [&entry.value, &entry.documentation].into_iter().chain(entry.synonyms.iter().map(|it| &it.value));
    let text_bytes: usize = texts.flatten().map(|text| text.len()).sum();
    2 * size_of_val(entry) * (1 + entry.synonyms.len()) + 3 * text_bytes
}

fn entry_result(entry: ConfigEntry, synonyms: bool, documentation: bool) -> DescribeConfigsResourceResult<'static> {
    let documentation = documentation.then(|| config_docs::documentation(&entry.name)).flatten();
    let synonym_results = entry.synonyms.into_iter().filter(|_| synonyms).map(|synonym| DescribeConfigsSynonym {
        name: synonym.name,
        value: synonym.value.map(Str::Owned),
        source: synonym.source.code(),
    });
    DescribeConfigsResourceResult {
        synonyms: synonym_results.collect(),
        name: entry.name,
        value: entry.value.map(Str::Owned),
        read_only: entry.read_only,
        config_source: entry.source.code(),
        is_sensitive: entry.is_sensitive,
        config_type: entry.kind.code(),
        documentation,
    }
}

/// Handles AlterConfigs: replaces all dynamic configs of each resource.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: alter_configs::AlterConfigsRequest<'_> = context.decode()?;
    let resources = request.resources.iter().map(|resource| {
        let configs =
            resource.configs.iter().map(|config| (config.name.to_string(), config.value.as_deref().map(str::to_owned)));
        (ConfigResource::from_wire(resource.resource_type, resource.resource_name.to_string()), configs.collect())
    });
    let requested =
        ControllerRequest::AlterConfigs { resources: resources.collect(), validate_only: request.validate_only };
    let altered = apply_changes(broker, context, requested).await?;
    let responses = altered.iter().map(|(resource, result)| {
        let (resource_type, name) = resource.to_wire();
        let (error_code, error_message) = error_fields(result);
        let resource_name = Str::Borrowed(name);
        alter_configs::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
    });
    context.respond(&alter_configs::AlterConfigsResponse { responses: responses.collect(), ..Default::default() })
}

/// Handles IncrementalAlterConfigs: changes individual configs.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn incremental_alter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: incremental_alter_configs::IncrementalAlterConfigsRequest<'_> = context.decode()?;
    // An edit of a list stores the whole list, however short the request is.
    let changes = request.resources.iter().flat_map(|resource| &resource.configs);
    let edits = changes.filter(|change| change.config_operation >= FIRST_LIST_OPERATION).count();
    charge(broker, context, CHANGE_REQUEST_COPIES * (edits * MAX_VALUE_BYTES).min(MAX_EDITED_BYTES))?;
    let resources = request.resources.iter().map(|resource| {
        let changes = resource.configs.iter().map(|config| ConfigChange {
            name: config.name.to_string(),
            operation: config.config_operation,
            value: config.value.as_deref().map(str::to_owned),
        });
        (ConfigResource::from_wire(resource.resource_type, resource.resource_name.to_string()), Vec::from_iter(changes))
    });
    let (mut for_controller, mut altered): (Vec<_>, Altered) = (Vec::new(), Vec::new());
    let (validate_only, yield_budget) = (request.validate_only, YieldBudget::new(broker.io()));
    for (resource, changes) in resources {
        let ConfigResource::BrokerLogger(node) = &resource else {
            for_controller.push((resource, changes));
            continue;
        };
        yield_budget.spend(DESCRIBE_COST).await;
        let result = authorize_resource(broker, context, Operation::AlterConfigs, &resource)
            .and_then(|()| loggers::alter(broker, context, node, &changes, validate_only));
        altered.push((resource, result));
    }
    // Log levels must stay changeable while the cluster has no active controller.
    if !for_controller.is_empty() {
        let requested = ControllerRequest::IncrementalAlterConfigs { resources: for_controller, validate_only };
        altered.extend(apply_changes(broker, context, requested).await?);
    }
    let responses = altered.iter().map(|(resource, result)| {
        let (resource_type, name) = resource.to_wire();
        let (error_code, error_message) = error_fields(result);
        let resource_name = Str::Borrowed(name);
        incremental_alter_configs::AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type,
            resource_name,
        }
    });
    context.respond(&incremental_alter_configs::IncrementalAlterConfigsResponse {
        responses: responses.collect(),
        ..Default::default()
    })
}

type Altered = Vec<(ConfigResource, Result<(), ApiError>)>;

/// Submits the authorized config changes to the controller and rejects the rest. Returns a result per resource.
async fn apply_changes(
    broker: &Broker,
    context: &RequestContext,
    mut requested: ControllerRequest,
) -> Result<Altered, ConnectionError> {
    let mut rejected: Altered = Vec::new();
    let mut check =
        |resource: &ConfigResource| match authorize_resource(broker, context, Operation::AlterConfigs, resource) {
            Ok(()) => true,
            Err(reason) => {
                rejected.push((resource.clone(), Err(reason)));
                false
            }
        };
    match &mut requested {
        ControllerRequest::AlterConfigs { resources, .. } => resources.retain(|(resource, _)| check(resource)),
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => {
            resources.retain(|(resource, _)| check(resource));
        }
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
    let affects_stores = check_security(broker, &mut requested, &mut rejected).await;
    let Some(ControllerReply::AlterConfigs(mut altered)) = changes::submit(broker, context, requested).await else {
        return Err(ConnectionError::Stopping);
    };
    // Reload even if no value changed: setting the same path again is a request to re-read the file.
    if affects_stores {
        reload::reload(broker).await;
    }
    altered.extend(rejected);
    Ok(altered)
}

/// Validates the listener, TLS and SASL changes in a request to alter configs. Resources with invalid changes are moved
/// from `requested` to `rejected`. Returns true if this broker's keystores or truststores are affected.
///
/// The controller cannot do this check, because the listeners and their files are local to the broker.
async fn check_security(broker: &Broker, requested: &mut ControllerRequest, rejected: &mut Altered) -> bool {
    let own = ConfigResource::Broker(broker.node_id().to_string());
    let cluster = ConfigResource::Broker(String::new());
    let yield_budget = YieldBudget::new(broker.io());
    let (mut affects_stores, mut invalid) = (false, BTreeSet::new());
    for (resource, replaces, settings) in broker_changes(requested) {
        // Any node accepts the deletion of a store override, because a bad store may keep its own broker from starting.
        let set = settings.iter().find(|(name, value)| value.is_some() && is_security_config(name));
        let checked = match set.filter(|_| *resource != own && *resource != cluster) {
            Some((name, _)) => Err(format!(
                "The config {name} can only be changed by a request sent directly to the broker it applies to."
            )),
            None => match check_effects(broker, resource, &settings, &yield_budget).await {
                Ok(()) if *resource == own => check_own_stores(broker, replaces, &settings).await,
                checked => checked.map(|()| false),
            },
        };
        match checked {
            Ok(concerns) => affects_stores |= concerns,
            Err(reason) if invalid.insert(resource.clone()) => {
                rejected.push((resource.clone(), Err(ApiError::new(ErrorCode::InvalidRequest, reason))));
            }
            Err(_) => {}
        }
    }
    match requested {
        ControllerRequest::AlterConfigs { resources, .. } => resources.retain(|(it, _)| !invalid.contains(it)),
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => {
            resources.retain(|(it, _)| !invalid.contains(it))
        }
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
    affects_stores
}

/// A config name and its new value; `None` deletes the override.
type Setting<'r> = (&'r str, Option<&'r str>);

/// Returns the config changes in `requested` that target a broker or the cluster-wide defaults.
///
/// Each is `(broker, replaces_all, new settings)`. `replaces_all` is true for AlterConfigs and false for
/// IncrementalAlterConfigs.
fn broker_changes(requested: &ControllerRequest) -> Vec<(&ConfigResource, bool, Vec<Setting<'_>>)> {
    let is_broker = |resource: &ConfigResource| matches!(resource, ConfigResource::Broker(_));
    match requested {
        ControllerRequest::AlterConfigs { resources, .. } => {
            Vec::from_iter(resources.iter().filter(|(resource, _)| is_broker(resource)).map(|(resource, all)| {
                (resource, true, all.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect())
            }))
        }
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => {
            Vec::from_iter(resources.iter().filter(|(resource, _)| is_broker(resource)).map(|(resource, all)| {
                let all =
                    all.iter().map(|it| (it.name.as_str(), it.value.as_deref().filter(|_| it.operation != DELETE)));
                (resource, false, all.collect())
            }))
        }
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
}

/// Rejects the first new value among the broker configs `settings` that would have no effect.
async fn check_effects(
    broker: &Broker,
    resource: &ConfigResource,
    settings: &[Setting<'_>],
    yield_budget: &YieldBudget,
) -> Result<(), String> {
    let id = match resource.to_wire().1 {
        "" => None,
        text => match text.parse() {
            Ok(id) => Some(id),
            // The controller rejects the resource.
            Err(_) => return Ok(()),
        },
    };
    for (name, value) in settings {
        yield_budget.spend(1).await;
        let image = broker.image();
        let node = LocalNode { id: broker.node_id(), security: &broker.config.security, image: &image };
        let Some(value) = value else { continue };
        node.check_dynamic(id, name, value)?;
        // The controller checks this too, but one of the previous release would store a rule as a custom config.
        topic_policy::check_level(&image, name, value)?;
    }
    Ok(())
}

/// Validates changes to this broker's keystores and truststores. Returns true if there are any.
async fn check_own_stores(broker: &Broker, replaces: bool, settings: &[Setting<'_>]) -> Result<bool, String> {
    let security = &broker.config.security;
    if security.all_tls().next().is_none() {
        return Ok(false);
    }
    let mut configs = reload::effective_configs(broker);
    let belongs_to = |name: &str, tls: &Tls| name.starts_with(&listener_prefix(tls.listener()));
    let removed: Vec<String> = configs.keys().filter(|_| replaces).cloned().collect();
    let mut names = Vec::new();
    for (name, value) in removed.iter().map(|name| (name.as_str(), None)).chain(settings.iter().copied()) {
        if security.reloads(name) {
            security.apply_change(&mut configs, name, value);
            names.push(name.to_owned());
        }
    }
    if names.is_empty() {
        return Ok(false);
    }
    let config = broker.config.clone();
    let check = move || {
        let mut named = config.security.all_tls().filter(|tls| names.iter().any(|name| belongs_to(name, tls)));
        named.try_for_each(|tls| tls.check_change(&configs))
    };
    broker.io().spawn_blocking(check).await.unwrap_or_else(|error| Err(error.to_string())).map(|()| true)
}

/// Authorizes a config operation. Topic and group configs are checked against that topic or group, all others against
/// the cluster.
fn authorize_resource(
    broker: &Broker,
    context: &RequestContext,
    operation: Operation,
    resource: &ConfigResource,
) -> Result<(), ApiError> {
    let resource = match resource {
        ConfigResource::Topic(name) => Resource::Topic(name),
        ConfigResource::Group(name) => Resource::Group(name),
        _ => Resource::Cluster,
    };
    authorize(broker, context, operation, resource).map_err(|error| ApiError::new(error, denial_message(error)))
}

/// First ListConfigResources version with a resource type filter. Earlier versions list only client metrics
/// subscriptions.
const RESOURCE_TYPES_VERSION: i16 = 1;
/// The resource types that can be listed, in response order: groups, client metrics, broker loggers, brokers, topics.
const LISTED_KINDS: [i8; 5] = [32, 16, 8, 4, 2];
/// Resource type code of client metrics subscriptions.
const CLIENT_METRICS: i8 = 16;

/// Handles ListConfigResources: lists the resources that have configs.
///
/// # Errors
/// If the request is malformed.
pub async fn list_resources(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: ListConfigResourcesRequest = context.decode()?;
    let wanted = match &request.resource_types[..] {
        _ if context.version < RESOURCE_TYPES_VERSION => vec![CLIENT_METRICS],
        [] => LISTED_KINDS.to_vec(),
        named => LISTED_KINDS.into_iter().filter(|kind| named.contains(kind)).collect(),
    };
    let is_unknown = request.resource_types.iter().any(|kind| !LISTED_KINDS.contains(kind));
    let allowed = authorize(broker, context, Operation::DescribeConfigs, Resource::Cluster);
    let allowed = allowed.and(if is_unknown { Err(ErrorCode::UnsupportedVersion) } else { Ok(()) });
    if let Err(error) = allowed {
        let error_code = error.code();
        return context.respond(&ListConfigResourcesResponse { error_code, ..Default::default() });
    }
    let image = broker.image();
    let brokers: Vec<String> = image.brokers.keys().filter(|id| !image.is_fenced(**id)).map(i32::to_string).collect();
    let mut config_resources = Vec::new();
    for resource_type in wanted {
        let names: Vec<&str> = match resource_type {
            2 => image.names.keys().map(String::as_str).collect(),
            4 | 8 => brokers.iter().map(String::as_str).collect(),
            kind => {
                let set = image.resource_configs.keys().filter(|(other, _)| *other as i8 == kind);
                set.map(|(_, name)| name.as_str()).collect()
            }
        };
        charge(broker, context, names.iter().map(|name| ELEMENT_BYTES / 4 + 2 * name.len()).sum())?;
        let resource = |name| ListedResource { resource_name: Str::Borrowed(name), resource_type };
        config_resources.extend(names.into_iter().map(resource));
    }
    context.respond(&ListConfigResourcesResponse { config_resources, ..Default::default() })
}
