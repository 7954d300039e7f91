//! The handler of CorelogNodeStats, the API that `corelog top`, `corelog client list` and loadgen use.

use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_runtime::memory::Class as Memory;
use wire::protocol::ApiError;
use wire::protocol::messages::corelog_node_stats::{CorelogNodeStatsRequest, CorelogNodeStatsResponse};

use super::cluster::authorize_cluster;
use super::{error_fields, json_body};
use crate::broker::Broker;
use crate::handlers::access::allows;
use crate::request::{ConnectionError, RequestContext, Response};
use crate::response_memory::wait_for_memory;
use crate::security::authorizer::{Operation, Resource};
use crate::stats::node::{
    core_reports, dir_reports, disk_reports, fetch_memory, follower_reports, latencies, producer_memory, slow_nodes,
    storage_faults,
};
use crate::stats::ranking::Ranking;
use crate::stats::report::{
    MAX_REPORT_ROWS, NodeStats, NodeStatsRequest, SecurityReport, SlowBrokerReport, TopicReport,
};

/// The longest request body that is parsed.
const MAX_BODY_BYTES: usize = 1 << 10;
/// The memory for one topic or connection of a report: two candidates in a ranking, and the JSON.
const ROW_BYTES: usize = 1 << 10;
/// How long a report waits for the other cores.
const CORE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The topics that are read from the table in one step.
const TOPICS_PER_STEP: usize = 256;

/// Reports this broker's statistics. Needs Describe on the cluster, and lists only topics that the client may describe.
///
/// # Errors
/// If the request is malformed, or the client disconnects while the request waits for memory.
pub async fn serve(broker: &Rc<Broker>, context: &RequestContext) -> Result<Response, ConnectionError> {
    let request: CorelogNodeStatsRequest<'_> = context.decode()?;
    let request = authorize_cluster(broker, context, Operation::Describe).and_then(|()| parse(&request.body));
    let (mut body, budget) = (Vec::new(), broker.core.memory_budget());
    if let Ok(request) = request {
        let bytes =
            ((request.max_topics + request.max_clients) * ROW_BYTES).min(budget.limit(Memory::RequestProcessing));
        let _reservation =
            wait_for_memory(broker, &context.client, budget.empty_reservation(Memory::RequestProcessing), bytes)
                .await?;
        let report = report(broker, context, request).await;
        YieldBudget::new(broker.io())
            .spend((report.topics.len() + report.clients.len()) * ROW_BYTES / BYTES_PER_COST)
            .await;
        body = serde_json::to_vec(&report).expect("the report is serializable as JSON");
    }
    let (error_code, error_message) = error_fields(&request);
    context.respond(&CorelogNodeStatsResponse { error_code, error_message, body: body.into() })
}

fn parse(body: &[u8]) -> Result<NodeStatsRequest, ApiError> {
    let NodeStatsRequest { max_topics, max_clients, with_cpu_times } = json_body::decode::<_, MAX_BODY_BYTES>(body)?;
    Ok(NodeStatsRequest {
        max_topics: max_topics.min(MAX_REPORT_ROWS),
        max_clients: max_clients.min(MAX_REPORT_ROWS),
        with_cpu_times,
    })
}

async fn report(broker: &Broker, context: &RequestContext, request: NodeStatsRequest) -> NodeStats {
    let (io, node, shared) = (broker.io(), &broker.config.node, &broker.config.shared);
    let cpu_times = match &shared.cpu_times {
        Some(reader) if request.with_cpu_times => reader.measure(io).await,
        _ => None,
    };
    let query = shared.queries.open(node.serving_cores(), request.max_clients);
    let (asked_at, is_answered) = (io.now(), || query.lock().missing.is_empty());
    broker.core.signal_serving_cores();
    while !is_answered() && io.now().since(asked_at) < CORE_TIMEOUT {
        io.sleep(POLL_INTERVAL).await;
    }
    let (clients, omitted_clients) = query.lock().clients.take();
    let unresponsive_cores: Vec<usize> = query.lock().missing.iter().copied().collect();
    // Shard 0 measures the disks.
    let free_bytes_below_max_disk = match unresponsive_cores.contains(&0) {
        true => None,
        false => io.timeout(CORE_TIMEOUT, broker.core.free_bytes_below_max_disk()).await.flatten(),
    };
    let (cores, dir_bytes) = (shared.core_stats(), shared.topics.with(io, |table| table.dir_bytes()).await);
    let slow = slow_nodes(&cores, &broker.image(), broker.settings());
    let slow = slow.iter().filter_map(|it| Some(SlowBrokerReport { node_id: it.id, cause: it.cause?.name().into() }));
    let claims = Vec::from_iter(broker.config.security.groups_claims().map(|(_, claim)| claim));
    let mut report = NodeStats {
        node_id: node.node_id,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        io_backend: io.stats().io_backend().to_owned(),
        start_time_ms: shared.start_time_ms.get().copied().unwrap_or(0),
        clock_ms: asked_at.0 / 1_000_000,
        cores: core_reports(&cores, &shared.cpus(), node.shards),
        dirs: dir_reports(&cores, &node.data_dirs, &dir_bytes),
        disks: disk_reports(&cores),
        produce_latency: latencies(cores.iter().map(|core| &core.requests.produce)),
        fetch_latency: latencies(cores.iter().map(|core| &core.requests.fetch)),
        other_latency: latencies(cores.iter().map(|core| &core.requests.other)),
        clients: clients.into_iter().map(|(_, client)| client).collect(),
        omitted_clients,
        unresponsive_cores,
        faults: storage_faults(&cores, &node.data_dirs),
        is_vote_missing: cores.iter().any(|core| core.replication.is_vote_missing.get() > 0),
        producer_memory: producer_memory(&cores, |topic| {
            allows(broker, context, Operation::Describe, Resource::Topic(topic))
        }),
        fetch_memory: fetch_memory(&cores),
        cpu_times,
        followers: follower_reports(&cores, node.shards),
        slow_brokers: slow.collect(),
        flags: shared.flags.clone(),
        free_bytes_below_max_disk,
        listeners_without_signing_keys: (broker.config.security.signing_key_counts())
            .filter(|(_, keys)| *keys == 0)
            .map(|(listener, _)| listener.to_owned())
            .collect(),
        security: SecurityReport {
            certificate_expiries_ms: (broker.config.security.all_tls())
                .filter_map(|tls| Some((tls.listener().to_owned(), tls.expiry_s()?.saturating_mul(1000))))
                .collect(),
            groups_claims: (!claims.is_empty()).then(|| claims.into_iter().flatten().map(str::to_owned).collect()),
        },
        ..NodeStats::default()
    };
    (report.topics, report.omitted_topics) = busiest_topics(broker, context, request.max_topics).await;
    report
}

/// Returns the `max` visible topics with the most recent traffic, and the number of further visible topics.
async fn busiest_topics(broker: &Broker, context: &RequestContext, max: usize) -> (Vec<TopicReport>, usize) {
    let (io, image) = (broker.io(), broker.image());
    let (mut ranking, mut after, yield_budget) = (Ranking::new(max), None, YieldBudget::new(io));
    loop {
        let page = broker.config.shared.topics.with(io, |table| table.page(after, TOPICS_PER_STEP, io.now())).await;
        let Some((last, ..)) = page.last() else { break };
        after = Some(*last);
        for (id, rate, size_bytes, traffic) in page {
            yield_budget.spend(2).await;
            if let Some(topic) = image.topics.get(&id)
                && allows(broker, context, Operation::Describe, Resource::Topic(&topic.name))
            {
                ranking.add(rate, (&topic.name, size_bytes, traffic));
            }
        }
    }
    let (busiest, omitted) = ranking.take();
    let topics = busiest.into_iter().map(|(_, (name, size_bytes, traffic))| TopicReport {
        name: name.clone(),
        size_bytes,
        traffic,
    });
    (topics.collect(), omitted)
}
