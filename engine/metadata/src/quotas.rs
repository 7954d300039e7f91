//! Stores client quotas, filters them, and resolves the quota that applies to a client.
//!
//! An entity is a user, a client id, both, or an IP address. Each component is a name or the default for its type.
//! Invariant: every stored quota has a known key and a positive value that fits its type. Rates are measured and
//! enforced elsewhere. Error messages match Kafka's `ClientQuotaControlManager`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use engine_runtime::link::field::variants;
use wire::protocol::{ApiError, ErrorCode};

use crate::{Map, replace};

/// The quota key for bytes produced per second.
pub const PRODUCER_BYTE_RATE: &str = "producer_byte_rate";
/// The quota key for bytes fetched per second.
pub const CONSUMER_BYTE_RATE: &str = "consumer_byte_rate";
/// The quota key for request processing time, as a percentage of one thread.
pub const REQUEST_PERCENTAGE: &str = "request_percentage";
/// The quota key for partitions created or deleted per second.
pub const CONTROLLER_MUTATION_RATE: &str = "controller_mutation_rate";
/// The quota key for new connections per second from one IP address.
pub const CONNECTION_CREATION_RATE: &str = "connection_creation_rate";

/// The type of one component of a quota entity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EntityType {
    /// A principal's name.
    User = 0,
    /// The client id from the request header.
    ClientId = 1,
    /// A client's IP address.
    Ip = 2,
}
variants!(EntityType { 0 => User, 1 => ClientId, 2 => Ip });

impl EntityType {
    /// All entity types.
    pub(crate) const ALL: [EntityType; 3] = [EntityType::User, EntityType::ClientId, EntityType::Ip];

    /// Returns Kafka's name for the entity type.
    pub fn name(self) -> &'static str {
        match self {
            EntityType::User => "user",
            EntityType::ClientId => "client-id",
            EntityType::Ip => "ip",
        }
    }

    /// Parses Kafka's name for an entity type.
    pub fn from_name(name: &str) -> Option<EntityType> {
        EntityType::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

/// The clients that a quota applies to, as a name per entity type. `None` is the default entity of that type.
pub type Entity = BTreeMap<EntityType, Option<String>>;

/// The quota values of all entities, by entity and quota key.
pub type Quotas = Map<Entity, BTreeMap<String, f64>>;

/// How a quota filter matches one component of an entity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameFilter {
    /// Matches exactly this name.
    Exact(String),
    /// Matches only the default entity.
    Default,
    /// Matches any name, and the default entity.
    Any,
}

/// Parses the components of a DescribeClientQuotas filter, given as (entity type, match type, name).
///
/// # Errors
/// Returns the error for the client if the filter is invalid.
pub fn filter(components: &[(&str, i8, Option<&str>)]) -> Result<BTreeMap<EntityType, NameFilter>, ApiError> {
    let invalid = |reason: String| Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    let mut filter = BTreeMap::new();
    for (name, match_type, wanted) in components {
        if name.is_empty() {
            return invalid("Invalid empty entity type.".to_owned());
        }
        let Some(kind) = EntityType::from_name(name) else {
            let reason = format!("Custom entity type '{name}' not supported");
            return Err(ApiError::new(ErrorCode::UnsupportedVersion, reason));
        };
        let wanted = match (match_type, wanted) {
            (0, Some(wanted)) => NameFilter::Exact((*wanted).to_owned()),
            (0, None) => {
                return invalid("Request specified MATCH_TYPE_EXACT, but set match string to null.".to_owned());
            }
            (1, None) => NameFilter::Default,
            (2, None) => NameFilter::Any,
            (1 | 2, Some(_)) => {
                let type_name = if *match_type == 1 { "MATCH_TYPE_DEFAULT" } else { "MATCH_TYPE_SPECIFIED" };
                return invalid(format!("Request specified {type_name}, but also specified a match string."));
            }
            _ => return invalid(format!("Unknown match type {match_type}")),
        };
        if filter.insert(kind, wanted).is_some() {
            return invalid(format!("Entity type {name} cannot appear more than once in the filter."));
        }
    }
    if filter.contains_key(&EntityType::Ip) && filter.len() > 1 {
        let reason = "Invalid entity filter component combination, IP filter component should not be used with user or \
                   clientId filter component.";
        return invalid(reason.to_owned());
    }
    Ok(filter)
}

/// Returns true if `entity` matches the filter. With `strict`, the entity must have no additional components.
pub fn matches(filter: &BTreeMap<EntityType, NameFilter>, strict: bool, entity: &Entity) -> bool {
    let is_wanted = |(kind, wanted): (&EntityType, &NameFilter)| match (entity.get(kind), wanted) {
        (None, _) => false,
        (Some(_), NameFilter::Any) => true,
        (Some(name), NameFilter::Default) => name.is_none(),
        (Some(name), NameFilter::Exact(wanted)) => name.as_ref() == Some(wanted),
    };
    (!strict || entity.len() == filter.len()) && filter.iter().all(is_wanted)
}

/// The quota that applies to a client: its limit, and whether usage is tracked per user, per client id or both.
#[derive(Debug, Clone, PartialEq)]
pub struct EffectiveQuota {
    /// The limit, in the unit of the quota key.
    pub limit: f64,
    /// Whether usage is tracked separately for each user.
    pub per_user: bool,
    /// Whether usage is tracked separately for each client id.
    pub per_client: bool,
}

/// Returns the quota of type `key` that applies to a user and client id, or `None` if there is none.
///
/// The most specific quota wins, as in Kafka's `ClientQuotaManager`. Quotas for this user come first, then those for
/// the default user, then those that name no user. Within each group, the same order applies to the client id.
pub fn effective_quota(quotas: &Quotas, user: &str, client_id: &str, key: &str) -> Option<EffectiveQuota> {
    if quotas.is_empty() {
        return None;
    }
    let value = |user: Option<Option<&str>>, client_id: Option<Option<&str>>| {
        let name = |name: Option<&str>| name.map(str::to_owned);
        let user = user.map(|user| (EntityType::User, name(user)));
        let client_id = client_id.map(|client_id| (EntityType::ClientId, name(client_id)));
        let entity: Entity = user.into_iter().chain(client_id).collect();
        quotas.get(&entity)?.get(key).copied()
    };
    let (user, client_id) = (Some(user), Some(client_id));
    let candidates = [
        (Some(user), Some(client_id)),
        (Some(user), Some(None)),
        (Some(user), None),
        (Some(None), Some(client_id)),
        (Some(None), Some(None)),
        (Some(None), None),
        (None, Some(client_id)),
        (None, Some(None)),
    ];
    candidates.into_iter().find_map(|(user, client_id)| {
        let limit = value(user, client_id)?;
        Some(EffectiveQuota { limit, per_user: user.is_some(), per_client: client_id.is_some() })
    })
}

/// Returns the limit on new connections per second from `ip`, or `None` if there is no limit.
pub fn connection_rate(quotas: &Quotas, ip: IpAddr) -> Option<f64> {
    // IP entities sort last, starting with the default one.
    let default = Entity::from([(EntityType::Ip, None)]);
    let limit = |values: &BTreeMap<String, f64>| values.get(CONNECTION_CREATION_RATE).copied();
    let is_named = |entity: &Entity| entity[&EntityType::Ip].as_deref().and_then(address) == Some(ip.to_canonical());
    let named = quotas.range(&default..).find(|(entity, _)| is_named(entity));
    named.and_then(|(_, values)| limit(values)).or_else(|| quotas.get(&default).and_then(limit))
}

/// Parses an IP address into canonical form, so that IPv6 notations and IPv4-mapped addresses compare equal.
pub fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Sets one quota of an entity, or removes it if `value` is `None`.
pub(crate) fn set(quotas: &mut Quotas, entity: &Entity, key: &str, value: Option<f64>) {
    let mut values = quotas.get(entity).cloned().unwrap_or_default();
    match value {
        Some(value) => values.insert(key.to_owned(), value),
        None => values.remove(key),
    };
    replace(quotas, entity.clone(), values);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entity(user: Option<Option<&str>>, client_id: Option<Option<&str>>) -> Entity {
        let user = user.map(|name| (EntityType::User, name.map(str::to_owned)));
        let client_id = client_id.map(|name| (EntityType::ClientId, name.map(str::to_owned)));
        user.into_iter().chain(client_id).collect()
    }

    #[test]
    fn most_specific_entity_wins() {
        let order = [
            entity(Some(Some("u")), Some(Some("c"))),
            entity(Some(Some("u")), Some(None)),
            entity(Some(Some("u")), None),
            entity(Some(None), Some(Some("c"))),
            entity(Some(None), Some(None)),
            entity(Some(None), None),
            entity(None, Some(Some("c"))),
            entity(None, Some(None)),
        ];
        let mut quotas = Quotas::default();
        for (limit, entity) in order.iter().enumerate() {
            set(&mut quotas, entity, PRODUCER_BYTE_RATE, Some(limit as f64));
        }
        set(&mut quotas, &order[0], CONSUMER_BYTE_RATE, Some(99.0));
        for (limit, entity) in order.iter().enumerate() {
            let found = effective_quota(&quotas, "u", "c", PRODUCER_BYTE_RATE).expect("a quota applies");
            assert_eq!(found.limit, limit as f64);
            assert_eq!(found.per_user, entity.contains_key(&EntityType::User));
            assert_eq!(found.per_client, entity.contains_key(&EntityType::ClientId));
            set(&mut quotas, entity, PRODUCER_BYTE_RATE, None);
        }
        assert_eq!(effective_quota(&quotas, "u", "c", PRODUCER_BYTE_RATE), None);
        assert_eq!(quotas.size(), 1);
    }

    #[test]
    fn ip_quota_matches_any_address_notation() {
        let at = |text: &str| text.parse().expect("the IP address parses");
        for (name, client) in [
            ("0:0:0:0:0:0:0:1", "::1"),
            ("FE80::0001", "fe80::1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("10.0.0.1", "::ffff:10.0.0.1"),
        ] {
            let mut quotas = Quotas::default();
            let of = |name| Entity::from([(EntityType::Ip, name)]);
            set(&mut quotas, &entity(Some(None), None), PRODUCER_BYTE_RATE, Some(1.0));
            assert_eq!(connection_rate(&quotas, at(client)), None);
            set(&mut quotas, &of(None), CONNECTION_CREATION_RATE, Some(2.0));
            set(&mut quotas, &of(Some(name.to_owned())), CONNECTION_CREATION_RATE, Some(3.0));
            assert_eq!(connection_rate(&quotas, at(client)), Some(3.0), "{name}");
            assert_eq!(connection_rate(&quotas, at("10.0.0.2")), Some(2.0));
        }
    }

    #[test]
    fn strict_filter_excludes_extra_components() {
        let both = entity(Some(Some("u")), Some(None));
        let users = filter(&[("user", 2, None)]).expect("the filter is valid");
        assert!(matches(&users, false, &both));
        assert!(!matches(&users, true, &both));
        let exact = filter(&[("user", 0, Some("u")), ("client-id", 1, None)]).expect("the filter is valid");
        assert!(matches(&exact, true, &both));
        assert!(matches(&BTreeMap::new(), false, &both));
        assert!(filter(&[("user", 0, None)]).is_err());
        assert!(filter(&[("user", 1, Some("u"))]).is_err());
        assert!(filter(&[("user", 2, None), ("ip", 2, None)]).is_err());
        assert!(filter(&[("user", 2, None), ("user", 1, None)]).is_err());
    }
}
