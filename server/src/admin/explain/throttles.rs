//! Finds the consumers that quotas slow down, from two readings of the brokers' connections.
//!
//! A broker does not know the group of a connection. A member therefore counts as throttled if a connection with its
//! client id and its IP address is, and if that connection mainly receives data. If consumers of several users have
//! that id and address, the member's user is unknown, and it does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use corelog_broker::stats::report::{ClientReport, MAX_REPORT_ROWS, NodeStatsRequest};
use units::size;

use super::facts::Throttle;
use crate::admin::node_stats::{Activity, ClusterStats};
use crate::admin::quotas::{Quota, QuotaEntity};
use crate::admin::{AdminClient, AdminResult};

/// The share of the time from which a quota counts as a cause of lag.
const MIN_THROTTLED_SHARE: f64 = 0.2;
/// The limit on a reading. A broker that needs longer has a finding of its own.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn read_connections(admin: &AdminClient) -> AdminResult<ClusterStats> {
    let request = NodeStatsRequest { max_clients: MAX_REPORT_ROWS, ..NodeStatsRequest::default() };
    admin.with_timeout(TIMEOUT).cluster_stats(None, request)
}

/// Returns the consumers that were throttled since the `earlier` reading, by client id and IP address.
pub(super) fn since(admin: &AdminClient, earlier: &ClusterStats) -> AdminResult<BTreeMap<(String, String), Throttle>> {
    let mut clients = Activity::between(earlier, &read_connections(admin)?).clients;
    clients.retain(|it| it.client.connection.response_bytes > it.client.connection.request_bytes);
    let shared = shared_by_users(clients.iter().map(|it| &it.client.connection));
    clients.retain(|it| it.throttled_share >= MIN_THROTTLED_SHARE);
    if clients.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Of a consumer's connections, the most throttled one comes last and stays in the map.
    clients.sort_by(|one, other| one.throttled_share.total_cmp(&other.throttled_share));
    let quotas = admin.quotas().unwrap_or_default();
    let throttles = clients.into_iter().filter_map(|it| {
        let connection = it.client.connection;
        let member = member_key(&connection).filter(|key| !shared.contains(key))?;
        let throttle = Throttle { share: it.throttled_share, limits: limits_of(&quotas, &connection) };
        Some((member, throttle))
    });
    Ok(throttles.collect())
}

/// Returns the client id and the IP address, by which a group's coordinator knows a member.
fn member_key(connection: &ClientReport) -> Option<(String, String)> {
    let host = connection.address.parse::<SocketAddr>().ok()?.ip().to_canonical().to_string();
    Some((connection.client_id.clone(), host))
}

/// Returns the keys of [`member_key`] that the connections of more than one user have.
fn shared_by_users<'a>(connections: impl Iterator<Item = &'a ClientReport>) -> BTreeSet<(String, String)> {
    let mut users = BTreeMap::new();
    let is_shared = |it: &'a ClientReport| {
        let key = member_key(it)?;
        (*users.entry(key.clone()).or_insert(&it.principal) != &it.principal).then_some(key)
    };
    connections.filter_map(is_shared).collect()
}

/// Describes the limits that apply to the fetches of `connection`. `quotas` is sorted by entity.
fn limits_of(quotas: &[Quota], connection: &ClientReport) -> Vec<String> {
    let user = connection.principal.strip_prefix("User:").unwrap_or(&connection.principal);
    let choices =
        |kind: &str, name: &str| [Some((kind.to_owned(), Some(name.to_owned()))), Some((kind.to_owned(), None)), None];
    // Kafka's precedence: the name, then the default, then neither; first for the user and then for the client id.
    let entities = choices("user", user).into_iter().flat_map(|user| {
        choices("client-id", &connection.client_id).map(|id| QuotaEntity::from_iter(user.clone().into_iter().chain(id)))
    });
    let found = entities.filter_map(|entity| quotas.binary_search_by(|it| it.entity.cmp(&entity)).ok());
    let applicable = Vec::from_iter(found.map(|at| &quotas[at]));
    let describe = |key: &str, amount: fn(f64) -> String| {
        let (quota, limit) = applicable.iter().find_map(|quota| Some((quota, *quota.limits.get(key)?)))?;
        let clients = quota.entity.iter().rev().map(|(kind, name)| match name {
            Some(name) => format!("{} {name}", kind.replace('-', " ")),
            None => format!("the default {}", kind.replace('-', " ")),
        });
        Some(format!("a {key} of {} for {}", amount(limit), Vec::from_iter(clients).join(" with ")))
    };
    let bytes = describe("consumer_byte_rate", |rate| format!("{}/s", size(rate as u64)));
    bytes.into_iter().chain(describe("request_percentage", |percent| percent.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_client_id_of_two_users_identifies_no_member() {
        let connection = |(principal, address): (&str, &str)| ClientReport {
            principal: principal.to_owned(),
            address: address.to_owned(),
            client_id: "rdkafka".to_owned(),
            ..ClientReport::default()
        };
        let all = [("a", "10.0.0.1:1"), ("b", "10.0.0.1:2"), ("a", "10.0.0.2:1"), ("a", "10.0.0.2:2")].map(connection);
        assert_eq!(shared_by_users(all.iter()), [("rdkafka".to_owned(), "10.0.0.1".to_owned())].into());
    }
}
