//! Validates AlterClientQuotas requests and turns them into metadata records.
//!
//! Invariant: every stored quota has a known key and a positive value that fits its type. Error messages match Kafka's
//! `ClientQuotaControlManager`.

use std::collections::BTreeSet;

use engine_metadata::quotas::{
    CONNECTION_CREATION_RATE, CONSUMER_BYTE_RATE, CONTROLLER_MUTATION_RATE, Entity, EntityType, PRODUCER_BYTE_RATE,
    REQUEST_PERCENTAGE, address,
};
use engine_metadata::records::MetadataRecord;
use wire::protocol::{ApiError, ErrorCode};

use super::Context;

/// A change of one entity's quotas.
#[derive(Debug, Clone, PartialEq)]
pub struct QuotaAlteration {
    /// The entity as (type, name) pairs from the request. A name of `None` means the default entity.
    pub entity: Vec<(String, Option<String>)>,
    /// The quota keys with their new values. `None` removes the quota.
    pub values: Vec<(String, Option<f64>)>,
}

/// Alters quotas and returns one result per entity.
pub(super) async fn alter(
    context: &mut Context<'_>,
    alterations: &[QuotaAlteration],
    validate_only: bool,
) -> Vec<Result<(), ApiError>> {
    let mut seen = BTreeSet::new();
    let mut results = Vec::with_capacity(alterations.len());
    for alteration in alterations {
        context.yield_budget.spend(1 + alteration.values.len()).await;
        let checked = check(alteration).and_then(|entity| match seen.insert(entity.clone()) {
            true => Ok(entity),
            false => Err(ApiError::new(ErrorCode::InvalidRequest, "Each entity must appear at most once.")),
        });
        let result = checked.map(|entity| {
            let current = context.image.quotas.get(&entity);
            let differs =
                |(key, value): &&(String, Option<f64>)| current.and_then(|values| values.get(key)).copied() != *value;
            let record = |(key, value): &(String, Option<f64>)| MetadataRecord::ClientQuota {
                entity: entity.clone(),
                key: key.clone(),
                value: *value,
            };
            if !validate_only {
                context.records.extend(alteration.values.iter().filter(differs).map(record));
            }
        });
        results.push(result);
    }
    results
}

fn check(alteration: &QuotaAlteration) -> Result<Entity, ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    let mut entity = Entity::new();
    for (name, value) in &alteration.entity {
        let Some(kind) = EntityType::from_name(name) else {
            return invalid(format!("Unhandled client quota entity type: {name}"));
        };
        if value.as_deref() == Some("") {
            return invalid(format!("Empty {name} unsupported"));
        }
        if entity.insert(kind, value.clone()).is_some() {
            return invalid(format!("Invalid client quota entity, duplicate {name} entity"));
        }
    }
    if entity.is_empty() {
        return invalid("Invalid empty client quota entity".to_owned());
    }
    if let Some(ip) = entity.get(&EntityType::Ip) {
        if entity.len() > 1 {
            let reason = "Invalid quota entity combination, IP entity should not be combined with User or ClientId";
            return invalid(reason.to_owned());
        }
        if let Some(ip) = ip.as_ref().filter(|ip| address(ip).is_none()) {
            return invalid(format!("{ip} is not a valid IP or resolvable host."));
        }
    }
    let mut keys = BTreeSet::new();
    for (key, value) in &alteration.values {
        if !keys.insert(key) {
            return invalid(format!("Duplicate quota key {key}"));
        }
        check_value(&entity, key, *value)?;
    }
    Ok(entity)
}

fn check_value(entity: &Entity, key: &str, value: Option<f64>) -> Result<(), ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    let is_ip = entity.contains_key(&EntityType::Ip);
    let integer_type = match key {
        PRODUCER_BYTE_RATE | CONSUMER_BYTE_RATE if !is_ip => Some(("a LONG", i64::MAX as f64)),
        REQUEST_PERCENTAGE | CONTROLLER_MUTATION_RATE if !is_ip => None,
        CONNECTION_CREATION_RATE if is_ip => Some(("an INT", f64::from(i32::MAX))),
        _ => return invalid(format!("Invalid configuration key {key}")),
    };
    let Some(value) = value else { return Ok(()) };
    if value <= 0.0 {
        return invalid(format!("Quota {key} must be greater than 0"));
    }
    match integer_type {
        Some((kind, max)) if value > max => invalid(format!("Proposed value for {key} is too large for {kind}.")),
        // Kafka accepts NaN, which no rate ever exceeds. Reject it instead.
        _ if !value.is_finite() => invalid(format!("Quota {key} must be a finite number")),
        Some(_) if value.fract() > INTEGER_TOLERANCE => invalid(format!("{key} cannot be a fractional value.")),
        _ => Ok(()),
    }
}

/// How far the value of an integer quota may be from a whole number and still be accepted. Tools compute quota values
/// as doubles, which can cause rounding errors.
const INTEGER_TOLERANCE: f64 = 1e-6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_quotas_are_rejected() {
        let alteration = |entity: &[(&str, Option<&str>)], key: &str, value: f64| QuotaAlteration {
            entity: entity.iter().map(|(kind, name)| ((*kind).to_owned(), name.map(str::to_owned))).collect(),
            values: vec![(key.to_owned(), Some(value))],
        };
        let user: &[_] = &[("user", Some("u"))];
        let ip: &[_] = &[("ip", Some("10.0.0.1"))];
        for (entity, key, value) in [
            (user, PRODUCER_BYTE_RATE, 10.5),
            (user, PRODUCER_BYTE_RATE, -1.0),
            (user, PRODUCER_BYTE_RATE, 0.999_999_999),
            (user, PRODUCER_BYTE_RATE, 1.000_01),
            (user, PRODUCER_BYTE_RATE, 9.3e18),
            (user, REQUEST_PERCENTAGE, f64::NAN),
            (ip, CONNECTION_CREATION_RATE, 2_147_483_648.0),
            (user, CONNECTION_CREATION_RATE, 1.0),
            (ip, PRODUCER_BYTE_RATE, 1.0),
            (&[("ip", Some("nowhere"))], CONNECTION_CREATION_RATE, 1.0),
            (&[("ip", None), ("user", None)], CONNECTION_CREATION_RATE, 1.0),
            (&[("user", Some(""))], PRODUCER_BYTE_RATE, 1.0),
            (&[("planet", None)], PRODUCER_BYTE_RATE, 1.0),
            (&[], PRODUCER_BYTE_RATE, 1.0),
        ] {
            let rejected = check(&alteration(entity, key, value)).expect_err("an invalid quota is rejected");
            assert_eq!(rejected.error, ErrorCode::InvalidRequest);
        }
        for key in [PRODUCER_BYTE_RATE, CONSUMER_BYTE_RATE, REQUEST_PERCENTAGE, CONTROLLER_MUTATION_RATE] {
            check(&alteration(user, key, 0.0)).expect_err("a quota of 0 is rejected");
            check(&alteration(user, key, 1e-9)).expect("the value is within Kafka's integer tolerance");
            check(&alteration(user, key, 1_000.000_000_1)).expect("the value is within Kafka's integer tolerance");
        }
        check(&alteration(ip, CONNECTION_CREATION_RATE, 0.0)).expect_err("a quota of 0 is rejected");
        check(&alteration(user, REQUEST_PERCENTAGE, 12.5)).expect("a valid quota is accepted");
        check(&alteration(ip, CONNECTION_CREATION_RATE, 3.0)).expect("a valid quota is accepted");
    }
}
