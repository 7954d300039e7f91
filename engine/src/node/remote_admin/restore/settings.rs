//! Restores configs, quotas and ACLs (TS30).
//!
//! The client sends the settings that the operator has confirmed, so a later change of the store has no effect. Each is
//! authorized and audited, and reaches the controller in the request of its admin API.

use std::collections::BTreeMap;

use engine_control::controller::alter::SET;
use engine_control::controller::migration::SUBSTITUTE_USER;
use engine_control::controller::quotas::QuotaAlteration;
use engine_control::controller::{ConfigChange, ConfigResource, ControllerReply, ControllerRequest, acls};
use engine_metadata::acls::{CLUSTER_NAME, Operation, Permission, ResourceType};
use engine_metadata::configs::resource_configs::ResourceKind;
use engine_metadata::configs::topic_policy;
use engine_metadata::{MetadataImage, MetadataRecord, is_internal};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_storage::remote::backup::{Milestone, Progress};
use engine_storage::remote::retention::preserving_configs;
use engine_storage::remote::settings::{SavedSetting, describe, shorten};
use serde::{Deserialize, Serialize};
use wire::protocol::{ApiError, ErrorCode};

use super::super::{Caller, RemoteAdmin, stopping};
use super::{Configs, inherited};

/// The number of settings in one request to the controller.
const SETTINGS_PER_REQUEST: usize = 500;

/// The result of restoring some settings.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SettingsOutcome {
    /// Describes the settings that are not valid.
    pub problems: Vec<String>,
    /// Describes the first setting that is valid and could not be restored. A repetition may succeed.
    pub failure: Option<String>,
    /// The offset of metadata that has the restored settings.
    pub metadata_offset: i64,
}

/// Returns true if `record` is still to be restored. A value that the operator has set in this cluster stays.
pub(super) fn is_pending(record: &MetadataRecord, image: &MetadataImage, progress: &Progress) -> bool {
    match record {
        MetadataRecord::Acl { binding, .. } => !progress.has(Milestone::Acls) && !image.acls.contains(binding),
        _ if progress.has(Milestone::Settings) => false,
        MetadataRecord::BrokerConfig { name, .. } => !image.cluster_configs.contains_key(name),
        MetadataRecord::ClientQuota { entity, key, .. } => {
            image.quotas.get(entity).is_none_or(|values| !values.contains_key(key))
        }
        MetadataRecord::ResourceConfig { kind, resource, name, .. } => {
            image.resource_config(*kind, resource).is_none_or(|configs| !configs.contains_key(name))
        }
        _ => false,
    }
}

/// Returns a Deny that takes the place of `record`, and the reason, if `record` is an ACL that the controller would
/// reject. Such an ACL applies to no client, but its resource could be open to every user without it.
pub(super) fn substitute(record: &MetadataRecord) -> Option<(MetadataRecord, String)> {
    let MetadataRecord::Acl { binding, .. } = record else { return None };
    let error = acls::check(binding).err()?;
    let binding = binding.substitute(SUBSTITUTE_USER);
    acls::check(&binding).ok()?;
    let problem = format!(
        "A Deny for {SUBSTITUTE_USER} keeps the resource closed in place of the {}.",
        not_restored(record, &error)
    );
    Some((MetadataRecord::Acl { binding, removed: false }, problem))
}

/// Returns the cluster-wide configs among `records`.
pub(super) fn cluster_configs<'a>(records: impl IntoIterator<Item = &'a MetadataRecord>) -> Configs {
    let config = |record: &MetadataRecord| match record {
        MetadataRecord::BrokerConfig { name, value, .. } => Some((name.clone(), value.clone()?)),
        _ => None,
    };
    records.into_iter().filter_map(config).collect()
}

/// The settings that the controller may get in one request. Such a request names each resource or entity once, so that
/// every setting has a result of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Batch {
    /// The configs that have this position among those of their resource.
    Configs(usize),
    /// The quotas that have this position among those of their entity.
    Quotas(usize),
    /// These come first, so that an incomplete restore allows no more than a complete one.
    DenyAcls,
    AllowAcls,
    /// The topic rules, by position. They come last, because they could reject a restored default.
    TopicRules(usize),
}

fn resource_of(record: &MetadataRecord) -> ConfigResource {
    match record {
        MetadataRecord::ResourceConfig { kind, resource, .. } => {
            ConfigResource::from_wire(*kind as i8, resource.clone())
        }
        _ => ConfigResource::Broker(String::new()),
    }
}

/// Divides `records`, which are valid settings, into batches.
pub(super) fn batches(records: Vec<MetadataRecord>) -> BTreeMap<Batch, Vec<MetadataRecord>> {
    fn next<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
        *counts.entry(key).and_modify(|count| *count += 1).or_default()
    }
    let mut resources = BTreeMap::new();
    let mut entities = BTreeMap::new();
    let mut batches = BTreeMap::<_, Vec<_>>::new();
    for record in records {
        let batch = match &record {
            MetadataRecord::Acl { binding, .. } if binding.rule.permission == Permission::Deny => Batch::DenyAcls,
            MetadataRecord::Acl { .. } => Batch::AllowAcls,
            MetadataRecord::ClientQuota { entity, .. } => Batch::Quotas(next(&mut entities, entity.clone())),
            MetadataRecord::BrokerConfig { name, .. } if name.starts_with(topic_policy::PREFIX) => {
                Batch::TopicRules(next(&mut resources, resource_of(&record)))
            }
            _ => Batch::Configs(next(&mut resources, resource_of(&record))),
        };
        batches.entry(batch).or_default().push(record);
    }
    batches
}

/// Returns the admin request that makes the changes in `records`, which belong to one batch.
pub(super) fn request_for(records: &[MetadataRecord]) -> ControllerRequest {
    let mut acls = Vec::new();
    let mut alterations = Vec::new();
    let mut resources = Vec::new();
    for record in records {
        match record {
            MetadataRecord::Acl { binding, .. } => acls.push(binding.clone()),
            MetadataRecord::ClientQuota { entity, key, value } => alterations.push(QuotaAlteration {
                entity: entity.iter().map(|(kind, name)| (kind.name().to_owned(), name.clone())).collect(),
                values: vec![(key.clone(), *value)],
            }),
            MetadataRecord::BrokerConfig { name, value, .. } | MetadataRecord::ResourceConfig { name, value, .. } => {
                let change = ConfigChange { name: name.clone(), operation: SET, value: value.clone() };
                resources.push((resource_of(record), vec![change]));
            }
            _ => {}
        }
    }
    match () {
        () if !acls.is_empty() => ControllerRequest::CreateAcls(acls),
        () if !alterations.is_empty() => ControllerRequest::AlterClientQuotas { alterations, validate_only: false },
        () => ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false },
    }
}

/// Returns the result of each item of `request`.
async fn submit(admin: &RemoteAdmin, request: ControllerRequest) -> Result<Vec<Result<(), ApiError>>, ApiError> {
    match admin.core.controller(request).await {
        Some(ControllerReply::AlterConfigs(results)) => Ok(results.into_iter().map(|(_, result)| result).collect()),
        Some(ControllerReply::CreateAcls(results) | ControllerReply::AlterClientQuotas(results)) => Ok(results),
        _ => Err(stopping()),
    }
}

fn authorize(caller: &dyn Caller, record: &MetadataRecord) -> Result<(), ApiError> {
    match record {
        MetadataRecord::Acl { .. } if !caller.enforces_acls() => Err(ApiError::new(
            ErrorCode::SecurityDisabled,
            "The broker has no authorizer. Start every node with the old cluster's authorizer.class.name",
        )),
        // Every step of a restore needs Alter on the cluster.
        MetadataRecord::Acl { .. } => Ok(()),
        MetadataRecord::ResourceConfig { kind: ResourceKind::Group, resource, .. } => {
            caller.authorize(Operation::AlterConfigs, ResourceType::Group, resource)
        }
        _ => caller.authorize(Operation::AlterConfigs, ResourceType::Cluster, CLUSTER_NAME),
    }
}

fn code_of(result: &Result<(), ApiError>) -> i16 {
    result.as_ref().map_or_else(|error| error.error.code(), |()| 0)
}

fn is_invalid(error: &ApiError) -> bool {
    matches!(error.error, ErrorCode::InvalidRequest | ErrorCode::InvalidConfig)
}

fn not_restored(record: &MetadataRecord, error: &ApiError) -> String {
    let reason = error.message.as_deref().unwrap_or(error.error.name());
    format!("{}: {}", shorten(&describe(record)), shorten(reason).trim_end_matches('.'))
}

/// Sets the topic configs that keep the cluster-wide configs `restored` from deleting records of this cluster's topics.
async fn protect_own_topics(admin: &RemoteAdmin, caller: &dyn Caller, restored: Configs) -> Result<(), ApiError> {
    let image = admin.image();
    let before = inherited(admin, &image, Configs::new());
    let after = inherited(admin, &image, restored);
    let topics: Vec<_> = image.topics.values().filter(|topic| before != after && !is_internal(&topic.name)).collect();
    for topics in topics.chunks(SETTINGS_PER_REQUEST) {
        let mut descriptions = Vec::new();
        let mut resources = Vec::new();
        for topic in topics {
            let configs = preserving_configs(&topic.configs, before, after);
            if configs.is_empty() {
                continue;
            }
            descriptions.push(format!("keep the retention of the topic {}: {configs:?}", topic.name));
            let change = |(name, value)| ConfigChange { name, operation: SET, value: Some(value) };
            resources.push((ConfigResource::Topic(topic.name.clone()), configs.into_iter().map(change).collect()));
        }
        let results =
            submit(admin, ControllerRequest::IncrementalAlterConfigs { resources, validate_only: false }).await?;
        caller.audit(descriptions.into_iter().zip(results.iter().map(code_of)).collect());
        results.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Submits `records` in batches, and returns those that the controller has found invalid. Stops at any other error,
/// which it puts into `failure`.
async fn submit_all(
    admin: &RemoteAdmin,
    caller: &dyn Caller,
    records: Vec<MetadataRecord>,
    failure: &mut Option<String>,
) -> Result<Vec<(MetadataRecord, ApiError)>, ApiError> {
    let mut invalid = Vec::new();
    for batch in batches(records).into_values() {
        for records in batch.chunks(SETTINGS_PER_REQUEST) {
            let results = submit(admin, request_for(records)).await?;
            let descriptions = records.iter().map(|record| format!("restore the {}", describe(record)));
            caller.audit(descriptions.zip(results.iter().map(code_of)).collect());
            let mut has_failed = false;
            for (record, error) in records.iter().zip(results).filter_map(|(it, result)| Some((it, result.err()?))) {
                if is_invalid(&error) {
                    invalid.push((record.clone(), error));
                } else {
                    has_failed = true;
                    failure.get_or_insert_with(|| not_restored(record, &error));
                }
            }
            if has_failed {
                return Ok(invalid);
            }
        }
    }
    Ok(invalid)
}

/// Restores those of `settings` that are still pending at `progress`.
pub(super) async fn restore(
    admin: &RemoteAdmin,
    caller: &dyn Caller,
    progress: &Progress,
    settings: Vec<SavedSetting>,
) -> Result<SettingsOutcome, ApiError> {
    let yield_budget = YieldBudget::new(admin.core.io());
    let mut outcome = SettingsOutcome::default();
    let mut records = Vec::new();
    for setting in settings {
        yield_budget.spend(1 + 16 * setting.bytes() / BYTES_PER_COST).await;
        let record = setting.record().map_err(super::invalid)?;
        if is_pending(&record, &admin.image(), progress) {
            match authorize(caller, &record) {
                Ok(()) => records.push(record),
                Err(error) => drop(outcome.failure.get_or_insert_with(|| not_restored(&record, &error))),
            }
        }
    }
    if let Err(error) = protect_own_topics(admin, caller, cluster_configs(&records)).await {
        let reason = error.message.as_deref().unwrap_or(error.error.name());
        outcome.failure = Some(format!("the cluster-wide configs would shorten the retention of a topic: {reason}"));
        records.retain(|record| !matches!(record, MetadataRecord::BrokerConfig { .. }));
    }
    // A config may be valid only together with one that follows it, so those that fail get a second attempt.
    let invalid = submit_all(admin, caller, records, &mut outcome.failure).await?;
    let records = invalid.into_iter().map(|(record, _)| record).collect();
    let invalid = submit_all(admin, caller, records, &mut outcome.failure).await?;
    outcome.problems = invalid.iter().map(|(record, error)| not_restored(record, error)).collect();
    outcome.metadata_offset = admin.image().offset;
    Ok(outcome)
}
