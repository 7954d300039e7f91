//! The cluster, its nodes, their clients, events and explanations.

use std::cmp::Reverse;
use std::time::Duration;

use corelog_broker::stats::summary::{CoreUsage, DirUsage, Event, NodeUsage, TrafficPoint};
use serde::Deserialize;

use super::call::Call;
use super::endpoint::NoQuery;
use super::paging::{Limit, Page, PageQuery, SearchQuery};
use super::topics::{Config, configs_of};
use crate::admin::configs::ConfigResource;
use crate::admin::explain::command::Subject;
use crate::admin::explain::facts::{NodeState, Thresholds};
use crate::admin::explain::finding::Explanation;
use crate::admin::node_stats::NodeClient;
use crate::admin::overview::{NodeOverview, Overview};
use crate::admin::transactions::Transaction;
use crate::admin::{AdminError, ErrorKind, values};
use crate::http::problem::{ApiResult, Problem};

const DEFAULT_WINDOW_S: u32 = 300;
const EVENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn overview(call: &Call, _: NoQuery, (): ()) -> ApiResult<Overview> {
    let mut overview = call.admin().overview(None)?;
    let running = overview.nodes.iter().filter(|node| node.state == NodeState::Up);
    let warnings = running.filter_map(|node| call.access.advertised.warning(node.id, node.address.as_deref()?));
    overview.warnings.extend(warnings);
    Ok(overview)
}

pub(super) fn nodes(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<NodeOverview>> {
    let Overview { nodes, warnings, .. } = call.admin().overview(None)?;
    Ok(Page { warnings, ..query.select(nodes, |node| node.id)? })
}

fn unknown_node(id: i32) -> Problem {
    AdminError::new(ErrorKind::NotFound, format!("The cluster has no node {id}")).into()
}

pub(super) fn node(call: &Call, _: NoQuery, (): ()) -> ApiResult<NodeOverview> {
    let id = call.id("node")?;
    call.admin().overview(Some(id))?.nodes.into_iter().find(|node| node.id == id).ok_or_else(|| unknown_node(id))
}

/// Returns the id in the path, if it is that of a broker.
fn broker_id(call: &Call) -> ApiResult<i32> {
    let id = call.id("node")?;
    if call.admin().cluster()?.brokers.iter().all(|broker| broker.id != id) {
        return Err(unknown_node(id));
    }
    Ok(id)
}

fn usage(call: &Call) -> ApiResult<NodeUsage> {
    Ok(call.admin().node_usage(broker_id(call)?, true)?)
}

pub(super) fn configs(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Config>> {
    configs_of(call, ConfigResource::Broker(broker_id(call)?), query)
}

pub(super) fn cores(call: &Call, _: NoQuery, (): ()) -> ApiResult<Page<CoreUsage>> {
    Ok(Page::whole(usage(call)?.cores, Vec::new()))
}

pub(super) fn dirs(call: &Call, _: NoQuery, (): ()) -> ApiResult<Page<DirUsage>> {
    Ok(Page::whole(usage(call)?.dirs, Vec::new()))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct TrafficQuery {
    /// The id of a broker. The default is the sum over all brokers.
    node: Option<i32>,
    /// The seconds before now. The default is 300, and the brokers keep 3600.
    window_s: Option<u32>,
}

pub(super) fn traffic(call: &Call, query: TrafficQuery, (): ()) -> ApiResult<Page<TrafficPoint>> {
    let points = call.admin().traffic(query.node, query.window_s.unwrap_or(DEFAULT_WINDOW_S))?;
    Ok(Page::whole(points.value, points.warnings))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub(super) struct ClientQuery {
    /// The id of a broker. The default is all brokers.
    node: Option<i32>,
    /// Text that the client id, the principal, the address or the library must contain, in either case.
    search: String,
    /// The `next_cursor` of the previous page.
    cursor: Option<String>,
    limit: Limit,
}

pub(super) fn clients(call: &Call, query: ClientQuery, (): ()) -> ApiResult<Page<NodeClient>> {
    let ClientQuery { node, search, cursor, limit } = query;
    let query = SearchQuery { search, cursor, limit };
    let mut list = call.admin().clients(node, usize::MAX, |it| {
        query.matches(&[&it.client_id, &it.principal, &it.address, &it.software_name])
    })?;
    if list.omitted > 0 {
        list.warnings.push(format!("Only the busiest connections are listed. Not shown: {}.", list.omitted));
    }
    let key = |NodeClient { node_id, connection: it }: &NodeClient| {
        (Reverse(it.request_bytes + it.response_bytes), *node_id, it.core, it.connection_id)
    };
    list.clients.sort_by_key(key);
    Ok(Page { warnings: list.warnings, ..query.page().select(list.clients, key)? })
}

pub(super) fn transactions(call: &Call, query: SearchQuery, (): ()) -> ApiResult<Page<Transaction>> {
    let id = |it: &Transaction| it.transactional_id.clone();
    call.page(&query.page(), id, |_, _| {
        let mut list = call.admin().transactions(false)?;
        list.transactions.retain(|it| query.matches(&[&it.transactional_id]));
        Ok(Page::whole(list.transactions, list.warnings))
    })
}

pub(super) fn events(call: &Call, query: PageQuery, (): ()) -> ApiResult<Page<Event>> {
    let newest_first = call.admin().events(i64::MIN)?.into_iter().rev().collect();
    query.select(newest_first, |event: &Event| Reverse(event.time_ms))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct EventStreamQuery {
    /// Begin with the kept events after this `time_ms`. The default is to send only new events.
    after_ms: Option<i64>,
}

pub(super) fn event_stream(call: &Call, query: EventStreamQuery) -> ApiResult<()> {
    let newest_ms = call.admin().events(i64::MIN)?.last().map_or(i64::MIN, |event| event.time_ms);
    let resumed_ms = call.last_event_id.as_ref().and_then(|id| id.parse().ok());
    let mut after_ms = resumed_ms.or(query.after_ms).unwrap_or(newest_ms);
    call.stream(|stream| {
        for event in call.admin().events(after_ms)? {
            after_ms = event.time_ms;
            stream.send("event", Some(&after_ms.to_string()), &event)?;
        }
        Ok(EVENT_POLL_INTERVAL)
    });
    Ok(())
}

/// At most one subject. The default is the cluster.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct ExplainQuery {
    node: Option<i32>,
    topic: Option<String>,
    /// A topic and an index, such as `orders-3`.
    partition: Option<String>,
    group: Option<String>,
}

pub(super) fn explain(call: &Call, query: ExplainQuery, (): ()) -> ApiResult<Explanation> {
    let partition = query.partition.as_deref().map(values::partition).transpose();
    let partition = partition.map_err(|reason| Problem::invalid(format!("The partition is invalid: {reason}")))?;
    let subjects = [
        query.node.map(Subject::Node),
        query.topic.map(Subject::Topic),
        partition.map(Subject::Partition),
        query.group.map(Subject::Group),
    ];
    let mut subjects = subjects.into_iter().flatten();
    match (subjects.next().unwrap_or(Subject::Cluster), subjects.next()) {
        (subject, None) => Ok(call.admin().explain(&subject, Thresholds::default())?),
        _ => Err(Problem::invalid("Name only one of node, topic, partition and group")),
    }
}
