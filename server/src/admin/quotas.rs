//! Lists and changes client quotas (KIP-546).

use std::collections::BTreeMap;

use serde::Serialize;
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, OpData, RequestEntityData, RequestEntryData,
};
use wire::protocol::messages::describe_client_quotas::DescribeClientQuotasRequest;

use super::client::{AdminClient, Target};
use super::error::{AdminResult, check_error};
use super::routing::omitted;

/// The most entities in one request.
const MAX_ENTITIES: usize = 1_000;

/// The clients to which a quota applies: a name for each of `user`, `client-id` and `ip` that the quota specifies. A
/// name of `None` is the default for that type.
pub(crate) type QuotaEntity = BTreeMap<String, Option<String>>;

#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Quota {
    pub entity: QuotaEntity,
    /// The limits by Kafka's keys, such as `producer_byte_rate`. Each applies per broker.
    pub limits: BTreeMap<String, f64>,
}

/// New limits for one entity, which keeps its other limits.
#[derive(Debug, Serialize)]
pub(crate) struct QuotaChange {
    pub entity: QuotaEntity,
    /// By Kafka's keys. `None` removes the limit.
    pub limits: BTreeMap<String, Option<f64>>,
}

/// Returns an entity in words, such as `user app, default client-id`.
pub(crate) fn describe_entity(entity: &QuotaEntity) -> String {
    let parts = entity.iter().rev().map(|(entity_type, name)| match name {
        Some(name) => format!("{entity_type} {name}"),
        None => format!("default {entity_type}"),
    });
    Vec::from_iter(parts).join(", ")
}

impl AdminClient {
    /// Returns all quotas, sorted by entity.
    pub(crate) fn quotas(&self) -> AdminResult<Vec<Quota>> {
        let request = DescribeClientQuotasRequest { components: Vec::new(), strict: false };
        self.read(Target::Any, &request, 0..=1, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            let quotas = response.entries.iter().flatten().map(|entry| {
                let entity = entry
                    .entity
                    .iter()
                    .map(|it| (it.entity_type.to_string(), it.entity_name.as_deref().map(Into::into)));
                Quota {
                    entity: entity.collect(),
                    limits: entry.values.iter().map(|it| (it.key.to_string(), it.value)).collect(),
                }
            });
            let mut quotas = Vec::from_iter(quotas);
            quotas.sort_by(|a, b| a.entity.cmp(&b.entity));
            Ok(quotas)
        })
    }

    /// Sets the limits of `quota`, and keeps its entity's other limits. With `validate_only`, nothing is changed.
    pub(crate) fn set_quota(&self, quota: &Quota, validate_only: bool) -> AdminResult<()> {
        let limits = quota.limits.iter().map(|(key, value)| (key.clone(), Some(*value))).collect();
        self.change_quotas(&[QuotaChange { entity: quota.entity.clone(), limits }], validate_only)
    }

    /// Removes the limits of `quota` from its entity.
    pub(crate) fn delete_quota(&self, quota: &Quota) -> AdminResult<()> {
        let limits = quota.limits.keys().map(|key| (key.clone(), None)).collect();
        self.change_quotas(&[QuotaChange { entity: quota.entity.clone(), limits }], false)
    }

    /// Makes the changes of distinct entities. After an error, some of the others may have been made.
    pub(crate) fn change_quotas(&self, changes: &[QuotaChange], validate_only: bool) -> AdminResult<()> {
        changes.chunks(MAX_ENTITIES).try_for_each(|changes| self.send_quotas(changes, validate_only))?;
        if !validate_only && !changes.is_empty() {
            self.await_visible(|| {
                let current = BTreeMap::from_iter(self.quotas()?.into_iter().map(|it| (it.entity, it.limits)));
                Ok(changes.iter().all(|change| {
                    let limit = |key| current.get(&change.entity)?.get(key).copied();
                    change.limits.iter().all(|(key, value)| limit(key) == *value)
                }))
            });
        }
        Ok(())
    }

    fn send_quotas(&self, changes: &[QuotaChange], validate_only: bool) -> AdminResult<()> {
        let entries = changes.iter().map(|change| {
            let entity = change.entity.iter().map(|(entity_type, name)| RequestEntityData {
                entity_type: entity_type.as_str().into(),
                entity_name: name.as_deref().map(Into::into),
            });
            let ops = change.limits.iter().map(|(key, value)| OpData {
                key: key.as_str().into(),
                value: value.unwrap_or_default(),
                remove: value.is_none(),
            });
            RequestEntryData { entity: entity.collect(), ops: ops.collect() }
        });
        let request = AlterClientQuotasRequest { entries: entries.collect(), validate_only };
        self.change_idempotent(Target::Any, &request, 0..=1, |response| {
            if response.entries.len() < changes.len() {
                return Err(omitted());
            }
            response.entries.iter().try_for_each(|entry| {
                check_error(entry.error_code, entry.error_message.as_deref()).map_err(|error| {
                    let parts = entry.entity.iter();
                    let parts = parts.map(|it| (it.entity_type.to_string(), it.entity_name.as_deref().map(Into::into)));
                    if changes.len() > 1 { error.about(describe_entity(&parts.collect())) } else { error }
                })
            })
        })
    }
}
