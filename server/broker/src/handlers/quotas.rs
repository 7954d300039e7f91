//! Handlers for DescribeClientQuotas and AlterClientQuotas.

use std::rc::Rc;

use engine_control::controller::quotas::QuotaAlteration;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::quotas;
use engine_runtime::io::YieldBudget;
use wire::protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, RequestEntryData, ResponseEntityData, ResponseEntryData,
};
use wire::protocol::messages::describe_client_quotas::{
    DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData, ValueData,
};
use wire::protocol::{ApiError, Str};

use super::error_fields;
use crate::broker::Broker;
use crate::handlers::access::authorize;
use crate::handlers::changes;
use crate::limits::ELEMENT_BYTES;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::security::authorizer::{Operation, Resource, denial_message};
use crate::working_memory::charge;

fn authorize_cluster(broker: &Broker, context: &RequestContext, operation: Operation) -> Result<(), ApiError> {
    authorize(broker, context, operation, Resource::Cluster)
        .map_err(|error| ApiError::new(error, denial_message(error)))
}

/// Handles DescribeClientQuotas: returns the quotas that match a filter.
///
/// # Errors
/// If the request is malformed.
pub async fn describe(broker: &Broker, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: DescribeClientQuotasRequest<'_> = context.decode()?;
    let components: Vec<_> = request
        .components
        .iter()
        .map(|component| (&*component.entity_type, component.match_type, component.match_.as_deref()))
        .collect();
    let filter =
        authorize_cluster(broker, context, Operation::DescribeConfigs).and_then(|()| quotas::filter(&components));
    let (error_code, error_message) = error_fields(&filter);
    let image = broker.image();
    let yield_budget = YieldBudget::new(broker.io());
    let mut entries = Vec::new();
    for (entity, values) in &image.quotas {
        yield_budget.spend(1).await;
        if filter.as_ref().is_ok_and(|filter| quotas::matches(filter, request.strict, entity)) {
            let name_bytes: usize = entity.values().flatten().map(String::len).sum();
            charge(broker, context, ELEMENT_BYTES * values.len() + 2 * name_bytes)?;
            let names = entity.iter().map(|(kind, name)| EntityData {
                entity_type: kind.name().into(),
                entity_name: name.as_deref().map(Str::Borrowed),
            });
            let values = values.iter().map(|(key, value)| ValueData { key: key.into(), value: *value });
            entries.push(EntryData { entity: names.collect(), values: values.collect() });
        }
    }
    let entries = filter.is_ok().then_some(entries);
    context.respond(&DescribeClientQuotasResponse { error_code, error_message, entries, ..Default::default() })
}

/// Handles AlterClientQuotas: sets or removes quotas.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn alter(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: AlterClientQuotasRequest<'_> = context.decode()?;
    let results = match authorize_cluster(broker, context, Operation::AlterConfigs) {
        Err(rejected) => request.entries.iter().map(|_| Err(rejected.clone())).collect(),
        Ok(()) => {
            let alterations = request.entries.iter().map(alteration).collect();
            let requested = ControllerRequest::AlterClientQuotas { alterations, validate_only: request.validate_only };
            let Some(ControllerReply::AlterClientQuotas(results)) = changes::submit(broker, context, requested).await
            else {
                return Err(ConnectionError::Stopping);
            };
            results
        }
    };
    let entries = request.entries.iter().zip(&results).map(|(entry, result)| {
        let (error_code, error_message) = error_fields(result);
        let entity = entry.entity.iter().map(|entity| ResponseEntityData {
            entity_type: entity.entity_type.clone(),
            entity_name: entity.entity_name.clone(),
        });
        ResponseEntryData { error_code, error_message, entity: entity.collect() }
    });
    context.respond(&AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() })
}

fn alteration(entry: &RequestEntryData<'_>) -> QuotaAlteration {
    QuotaAlteration {
        entity: entry
            .entity
            .iter()
            .map(|entity| (entity.entity_type.to_string(), entity.entity_name.as_deref().map(str::to_owned)))
            .collect(),
        values: entry.ops.iter().map(|op| (op.key.to_string(), (!op.remove).then_some(op.value))).collect(),
    }
}
