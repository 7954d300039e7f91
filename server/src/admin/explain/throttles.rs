//! Finds the consumers that quotas slow down, from two readings of the brokers' connections.
//!
//! A broker does not know the group of a connection. A member therefore counts as throttled if a connection with its
//! client id and its IP address is, and if that connection mainly receives data.

use std::collections::BTreeMap;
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
    clients.retain(|it| {
        let connection = &it.client.connection;
        it.throttled_share >= MIN_THROTTLED_SHARE && connection.response_bytes > connection.request_bytes
    });
    if clients.is_empty() {
        return Ok(BTreeMap::new());
    }
    // Of a consumer's connections, the most throttled one comes last and stays in the map.
    clients.sort_by(|one, other| one.throttled_share.total_cmp(&other.throttled_share));
    let quotas = admin.quotas().unwrap_or_default();
    let throttles = clients.into_iter().filter_map(|it| {
        let connection = it.client.connection;
        let host = connection.address.parse::<SocketAddr>().ok()?.ip().to_canonical().to_string();
        let throttle = Throttle { share: it.throttled_share, limits: limits_of(&quotas, &connection) };
        Some(((connection.client_id, host), throttle))
    });
    Ok(throttles.collect())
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
