//! Handlers for DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use engine::controller::describe::{ConfigEntry, describe as describe_resource};
use engine::controller::request::{ConfigChange, ConfigResource};
use engine::controller::{ControllerReply, ControllerRequest};
use engine::io::Pace;
use engine::metadata::configs::broker_configs::prefix_of;
use engine::metadata::configs::config_docs;
use engine::metadata::image::MetadataImage;
use engine::protocol::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    DescribeConfigsResult, DescribeConfigsSynonym,
};
use engine::protocol::messages::list_config_resources::{
    ConfigResource as ListedResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use engine::protocol::messages::{alter_configs, incremental_alter_configs};
use engine::protocol::{ErrorCode, Refusal, Shared, Str};

use super::{outcome, turn_to_tell, turn_to_tell_alone};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::security::access::authorize;
use crate::security::authorizer::{Operation, Resource, sentence};
use crate::security::node::{is_of_security, is_of_stores};
use crate::security::tls::Tls;
use crate::security::{changes, reload};

/// Wire code of `AlterConfigOp.OpType.DELETE`.
const DELETE: i8 = 1;
/// The [`Pace`] cost of describing one resource.
const DESCRIBE_COST: usize = 50;
/// A DescribeConfigs request with more resources than this runs exclusively, because each takes about 10 kB until the
/// response is encoded.
const FEW_RESOURCES: usize = 100;

/// Cache key for a resource's described configs. Resources with equal keys have identical descriptions.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Origin<'a> {
    /// A topic, identified by its config overrides.
    Topic(&'a BTreeMap<String, String>),
    /// Any other resource, identified by type and name.
    Resource(i8, &'a str),
}

impl<'a> Origin<'a> {
    fn of(image: &'a MetadataImage, resource: &ConfigResource, asked: &'a DescribeConfigsResource<'_>) -> Origin<'a> {
        let topic = match resource {
            ConfigResource::Topic(name) => image.topic(name),
            _ => None,
        };
        topic.map_or(Origin::Resource(asked.resource_type, &asked.resource_name), |topic| Origin::Topic(&topic.configs))
    }
}

/// Handles DescribeConfigs: returns the configs of the requested resources.
///
/// # Errors
/// If the request is malformed.
pub async fn describe(broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
    let request: DescribeConfigsRequest<'_> = call.decode()?;
    let image = broker.image();
    let pace = Pace::new(broker.io());
    let _turn = match request.resources.len() > FEW_RESOURCES {
        true => turn_to_tell_alone(broker).await,
        false => turn_to_tell(broker).await,
    };
    // Identical descriptions are built and encoded only once. Most topics have no overrides.
    let mut known: BTreeMap<Origin<'_>, Shared<DescribeConfigsResourceResult<'_>>> = BTreeMap::new();
    let mut results = Vec::with_capacity(request.resources.len());
    for asked in &request.resources {
        let (resource_type, resource_name) = (asked.resource_type, asked.resource_name.clone());
        let mut result =
            DescribeConfigsResult { resource_type, resource_name, error_message: None, ..Default::default() };
        let asks_for_all = asked.configuration_keys.as_deref().is_none_or(<[_]>::is_empty);
        let resource = ConfigResource::from_wire(asked.resource_type, asked.resource_name.to_string());
        let allowed = may(broker, call, Operation::DescribeConfigs, &resource);
        let origin = Origin::of(&image, &resource, asked);
        if let Some(configs) = known.get(&origin).filter(|_| asks_for_all && allowed.is_ok()) {
            pace.spend(1).await;
            results.push(DescribeConfigsResult { configs: configs.clone(), ..result });
            continue;
        }
        pace.spend(DESCRIBE_COST).await;
        match allowed.and_then(|()| describe_resource(&image, broker.settings(), &resource)) {
            Ok(entries) => {
                let entries = asked_for(asked, entries, &pace).await;
                let shown = |entry| shown_entry(entry, request.include_synonyms, request.include_documentation);
                result.configs = entries.into_iter().map(shown).collect();
                if asks_for_all {
                    known.insert(origin, result.configs.clone());
                }
            }
            Err(refused) => {
                result.error_code = refused.error.code();
                result.error_message = refused.message.map(Str::Owned);
            }
        }
        results.push(result);
    }
    drop(known);
    call.answer(&DescribeConfigsResponse { results, ..Default::default() })
}

/// Returns the `entries` that the request names, or all of them if it names none.
async fn asked_for(asked: &DescribeConfigsResource<'_>, entries: Vec<ConfigEntry>, pace: &Pace) -> Vec<ConfigEntry> {
    let Some(keys) = asked.configuration_keys.as_deref().filter(|keys| !keys.is_empty()) else { return entries };
    let mut entries: BTreeMap<String, ConfigEntry> =
        entries.into_iter().map(|entry| (entry.name.to_string(), entry)).collect();
    let mut named = Vec::new();
    for key in keys {
        pace.spend(1).await;
        named.extend(entries.remove(&**key));
    }
    named
}

fn shown_entry(entry: ConfigEntry, synonyms: bool, documentation: bool) -> DescribeConfigsResourceResult<'static> {
    let documentation = documentation.then(|| config_docs::documentation(&entry.name)).flatten();
    let shown_synonyms = entry.synonyms.into_iter().filter(|_| synonyms).map(|synonym| DescribeConfigsSynonym {
        name: synonym.name,
        value: synonym.value.map(Str::Owned),
        source: synonym.source.code(),
    });
    DescribeConfigsResourceResult {
        synonyms: shown_synonyms.collect(),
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
pub async fn alter(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: alter_configs::AlterConfigsRequest<'_> = call.decode()?;
    let resources = request.resources.iter().map(|resource| {
        let configs =
            resource.configs.iter().map(|config| (config.name.to_string(), config.value.as_deref().map(str::to_owned)));
        (ConfigResource::from_wire(resource.resource_type, resource.resource_name.to_string()), configs.collect())
    });
    let asked =
        ControllerRequest::AlterConfigs { resources: resources.collect(), validate_only: request.validate_only };
    let altered = change(broker, call, asked).await?;
    let responses = altered.iter().map(|(resource, result)| {
        let (resource_type, name) = resource.to_wire();
        let (error_code, error_message) = outcome(result);
        let resource_name = Str::Borrowed(name);
        alter_configs::AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
    });
    call.answer(&alter_configs::AlterConfigsResponse { responses: responses.collect(), ..Default::default() })
}

/// Handles IncrementalAlterConfigs: changes individual configs.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn incremental_alter(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: incremental_alter_configs::IncrementalAlterConfigsRequest<'_> = call.decode()?;
    let resources = request.resources.iter().map(|resource| {
        let changes = resource.configs.iter().map(|config| ConfigChange {
            name: config.name.to_string(),
            operation: config.config_operation,
            value: config.value.as_deref().map(str::to_owned),
        });
        (ConfigResource::from_wire(resource.resource_type, resource.resource_name.to_string()), changes.collect())
    });
    let asked = ControllerRequest::IncrementalAlterConfigs {
        resources: resources.collect(),
        validate_only: request.validate_only,
    };
    let altered = change(broker, call, asked).await?;
    let responses = altered.iter().map(|(resource, result)| {
        let (resource_type, name) = resource.to_wire();
        let (error_code, error_message) = outcome(result);
        let resource_name = Str::Borrowed(name);
        incremental_alter_configs::AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type,
            resource_name,
        }
    });
    call.answer(&incremental_alter_configs::IncrementalAlterConfigsResponse {
        responses: responses.collect(),
        ..Default::default()
    })
}

type Altered = Vec<(ConfigResource, Result<(), Refusal>)>;

/// Submits the authorized config changes to the controller and rejects the rest. Returns a result per resource.
async fn change(broker: &Broker, call: &Call, mut asked: ControllerRequest) -> Result<Altered, HangUp> {
    let mut refused: Altered = Vec::new();
    let mut check = |resource: &ConfigResource| match may(broker, call, Operation::AlterConfigs, resource) {
        Ok(()) => true,
        Err(why) => {
            refused.push((resource.clone(), Err(why)));
            false
        }
    };
    match &mut asked {
        ControllerRequest::AlterConfigs { resources, .. } => resources.retain(|(resource, _)| check(resource)),
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => {
            resources.retain(|(resource, _)| check(resource));
        }
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
    let of_stores = check_security(broker, &mut asked, &mut refused).await;
    let Some(ControllerReply::AlterConfigs(mut altered)) = changes::ask(broker, call, asked).await else {
        return Err(HangUp::Stopping);
    };
    // Reload even if no value changed: setting the same path again is a request to re-read the file.
    if of_stores {
        reload::reload(broker).await;
    }
    altered.extend(refused);
    Ok(altered)
}

/// Moves resources with invalid TLS or SASL changes from the request to `rejected`. Returns true if this broker's
/// keystores or truststores are affected. The controller cannot do this check, because the files are local to the
/// broker.
async fn check_security(broker: &Broker, asked: &mut ControllerRequest, refused: &mut Altered) -> bool {
    let security = &broker.config.security;
    let is_open = !security.has_secured_listener() && security.all_tls().next().is_none();
    let own = ConfigResource::Broker(broker.node_id().to_string());
    let (mut of_stores, mut wrong) = (false, BTreeSet::new());
    for (resource, replaces, settings) in of_brokers(asked) {
        // Any node accepts the deletion of a store override, because a bad store may keep its own broker from starting.
        let set = settings.iter().find(|(name, value)| value.is_some() && is_of_security(name));
        let checked = match set {
            _ if *resource == own && is_open => Ok(false),
            _ if *resource == own => check_own_security(broker, replaces, &settings).await,
            Some((name, _)) => Err(format!("{name} can only be changed by a request sent directly to the broker it applies to.")),
            None => Ok(false),
        };
        match checked {
            Ok(concerns) => of_stores |= concerns,
            Err(why) if wrong.insert(resource.clone()) => {
                refused.push((resource.clone(), Err(Refusal::new(ErrorCode::InvalidRequest, why))));
            }
            Err(_) => {}
        }
    }
    match asked {
        ControllerRequest::AlterConfigs { resources, .. } => resources.retain(|(it, _)| !wrong.contains(it)),
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => resources.retain(|(it, _)| !wrong.contains(it)),
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
    of_stores
}

/// A config name and its new value; `None` deletes the override.
type Setting<'r> = (&'r str, Option<&'r str>);

/// Returns the per-broker changes in a request, as the resource, whether all its configs are replaced, and the new
/// settings. Cluster-wide defaults are skipped.
fn of_brokers(asked: &ControllerRequest) -> Vec<(&ConfigResource, bool, Vec<Setting<'_>>)> {
    let is_one = |resource: &ConfigResource| matches!(resource, ConfigResource::Broker(id) if !id.is_empty());
    match asked {
        ControllerRequest::AlterConfigs { resources, .. } => {
            Vec::from_iter(resources.iter().filter(|(resource, _)| is_one(resource)).map(|(resource, all)| {
                (resource, true, all.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect())
            }))
        }
        ControllerRequest::IncrementalAlterConfigs { resources, .. } => {
            Vec::from_iter(resources.iter().filter(|(resource, _)| is_one(resource)).map(|(resource, all)| {
                let all =
                    all.iter().map(|it| (it.name.as_str(), it.value.as_deref().filter(|_| it.operation != DELETE)));
                (resource, false, all.collect())
            }))
        }
        _ => unreachable!("expected an AlterConfigs or IncrementalAlterConfigs request"),
    }
}

/// Validates changes to this broker's security configs. Returns true if they affect a keystore or truststore.
async fn check_own_security(broker: &Broker, replaces: bool, settings: &[Setting<'_>]) -> Result<bool, String> {
    let (security, mut configs) = (&broker.config.security, reload::configs_in_force(broker));
    let is_of = |name: &str, tls: &Tls| name.starts_with(&prefix_of(tls.listener()));
    let acts = |name: &str| is_of_stores(name) && security.all_tls().any(|tls| is_of(name, tls));
    if let Some((name, _)) =
        settings.iter().find(|(name, value)| value.is_some() && is_of_security(name) && !acts(name))
    {
        return Err(format!(
            "Cannot update these configs dynamically: Set({name}). Only the keystore and truststore of a TLS \
             client listener can be updated, using the prefix listener.name.<lowercase name>. Changed files \
             are reloaded automatically."
        ));
    }
    let taken_back: Vec<String> = configs.keys().filter(|_| replaces).cloned().collect();
    let mut names = Vec::new();
    for (name, value) in taken_back.iter().map(|name| (name.as_str(), None)).chain(settings.iter().copied()) {
        if acts(name) {
            security.change(&mut configs, name, value);
            names.push(name.to_owned());
        }
    }
    if names.is_empty() {
        return Ok(false);
    }
    let config = broker.config.clone();
    let check = move || {
        let mut named = config.security.all_tls().filter(|tls| names.iter().any(|name| is_of(name, tls)));
        named.try_for_each(|tls| tls.check_change(&configs))
    };
    broker.io().beside(check).await.unwrap_or_else(|error| Err(error.to_string())).map(|()| true)
}

/// Authorizes a config operation. Topic and group configs are checked against that topic or group, all others against
/// the cluster.
fn may(broker: &Broker, call: &Call, operation: Operation, resource: &ConfigResource) -> Result<(), Refusal> {
    let resource = match resource {
        ConfigResource::Topic(name) => Resource::Topic(name),
        ConfigResource::Group(name) => Resource::Group(name),
        _ => Resource::Cluster,
    };
    authorize(broker, call, operation, resource).map_err(|error| Refusal::new(error, sentence(error)))
}

/// First ListConfigResources version with a resource type filter. Earlier versions list only client metrics
/// subscriptions.
const NAMES_KINDS: i16 = 1;
/// The resource types that can be listed, in response order: groups, client metrics, broker loggers, brokers, topics.
const LISTED_KINDS: [i8; 5] = [32, 16, 8, 4, 2];
/// Resource type code of client metrics subscriptions.
const CLIENT_METRICS: i8 = 16;

/// Handles ListConfigResources: lists the resources that have configs.
///
/// # Errors
/// If the request is malformed.
pub fn list_resources(broker: &Broker, call: &Call) -> Result<Answer, HangUp> {
    let request: ListConfigResourcesRequest = call.decode()?;
    let wanted = match &request.resource_types[..] {
        _ if call.version < NAMES_KINDS => vec![CLIENT_METRICS],
        [] => LISTED_KINDS.to_vec(),
        named => LISTED_KINDS.into_iter().filter(|kind| named.contains(kind)).collect(),
    };
    let is_unknown = request.resource_types.iter().any(|kind| !LISTED_KINDS.contains(kind));
    let allowed = authorize(broker, call, Operation::DescribeConfigs, Resource::Cluster);
    let allowed = allowed.and(if is_unknown { Err(ErrorCode::UnsupportedVersion) } else { Ok(()) });
    if let Err(error) = allowed {
        let error_code = error.code();
        return call.answer(&ListConfigResourcesResponse { error_code, ..Default::default() });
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
        let resource = |name| ListedResource { resource_name: Str::Borrowed(name), resource_type };
        config_resources.extend(names.into_iter().map(resource));
    }
    call.answer(&ListConfigResourcesResponse { config_resources, ..Default::default() })
}
