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

/// The clients to which a quota applies: a name for each of `user`, `client-id` and `ip` that the quota specifies. A
/// name of `None` is the default for that type.
pub(crate) type QuotaEntity = BTreeMap<String, Option<String>>;

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Quota {
    pub entity: QuotaEntity,
    /// The limits by Kafka's keys, such as `producer_byte_rate`. Each applies per broker.
    pub limits: BTreeMap<String, f64>,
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
        self.alter_quota(quota, false, validate_only)
    }

    /// Removes the limits of `quota` from its entity.
    pub(crate) fn delete_quota(&self, quota: &Quota) -> AdminResult<()> {
        self.alter_quota(quota, true, false)
    }

    fn alter_quota(&self, quota: &Quota, remove: bool, validate_only: bool) -> AdminResult<()> {
        let entity = quota.entity.iter().map(|(entity_type, name)| RequestEntityData {
            entity_type: entity_type.as_str().into(),
            entity_name: name.as_deref().map(Into::into),
        });
        let ops = quota.limits.iter().map(|(key, value)| OpData { key: key.as_str().into(), value: *value, remove });
        let entries = vec![RequestEntryData { entity: entity.collect(), ops: ops.collect() }];
        self.change_idempotent(Target::Any, &AlterClientQuotasRequest { entries, validate_only }, 0..=1, |response| {
            let result = response.entries.first().ok_or_else(omitted)?;
            check_error(result.error_code, result.error_message.as_deref())
        })?;
        if !validate_only {
            self.await_visible(|| {
                let current = self.quotas()?.into_iter().find(|it| it.entity == quota.entity);
                let limit = |key| current.as_ref().and_then(|it| it.limits.get(key));
                Ok(quota.limits.iter().all(|(key, value)| limit(key) == (!remove).then_some(value)))
            });
        }
        Ok(())
    }
}
