//! The checks of a cluster's logs and reports against the history.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use engine_control::controller::operations::api::{BalanceReport, OperationsRequest};
use engine_storage::shard::message::PartitionId;
use serde_json::{Value, json};
use wire::protocol::messages::corelog_summary::{CorelogSummaryRequest, CorelogSummaryResponse};

use super::consumers::{Fetched, fetch};
use super::features::Feature;
use super::membership::{CLASSIC_GROUP, CONSUMER_GROUP, STREAMS_GROUP};
use super::operator;
use super::producers::Producer;
use super::share_consumer::GROUP as SHARE_GROUP;
use super::topics::ARCHIVE;
use super::workload::{EARLIEST, EARLIEST_LOCAL, LATEST, Target, Workload, require, retry};
use crate::connection::ConnectionLost;
use crate::replicated::operations::call;
use crate::replicated::{Router, load, ms};

/// The number of times that the reported lag is read before it counts as wrong, one second apart.
const LAG_ATTEMPTS: usize = 30;

/// Returns the partition `id`. A partition that is never listed has vanished without a request to delete it.
async fn find(workload: &Workload, router: &mut Router, id: PartitionId) -> Result<Target, ConnectionLost> {
    router.refresh().await?;
    workload.target(router, id)
}

/// Reads the end offsets once the producers have stopped and every transaction has its markers.
pub(super) async fn read_end_offsets(workload: Rc<Workload>, mut router: Router) {
    retry(&mut router, async |router| router.refresh().await).await;
    workload.all_targets(&router);
    let partitions = workload.history.borrow().partitions();
    for id in partitions {
        workload.set_status("end offsets", workload.history.borrow().name(id));
        let read = async |router: &mut Router| {
            let target = find(&workload, router, id).await?;
            Ok((workload.list_offset(router, &target, LATEST).await?, target))
        };
        let (end, target) = retry(&mut router, read).await;
        if target.topic != ARCHIVE {
            workload.end_offsets.borrow_mut().insert(id, end);
        }
    }
}

/// Checks the reported lag and replica counts, and then the whole log of every replica.
pub(super) async fn audit(workload: Rc<Workload>, mut router: Router) {
    workload.set_status("audit", "replica counts".to_owned());
    retry(&mut router, async |router| check_replicas_per_node(router).await).await;
    for turn in 0..3 {
        let partitions = workload.history.borrow().partitions();
        for id in partitions {
            workload.set_status("audit", format!("replica {turn} of {}", workload.history.borrow().name(id)));
            let mut read =
                async || retry(&mut router, async |router| read_replica(&workload, router, id, turn).await).await;
            if read().await.is_some() {
                assert_eq!(read().await, None);
            }
        }
    }
    workload.set_status("audit", "lag".to_owned());
    check_lag(&workload, &mut router).await;
}

/// Makes replica number `turn` the leader, and reads its log with `read_committed`. Returns the result of
/// [`History::observe_whole_log`](super::history::History::observe_whole_log).
async fn read_replica(
    workload: &Workload,
    router: &mut Router,
    id: PartitionId,
    turn: usize,
) -> Result<Option<String>, ConnectionLost> {
    let target = find(workload, router, id).await?;
    let mut replicas = target.view.replicas.clone();
    if turn >= replicas.len() {
        return Ok(None);
    }
    replicas.sort_unstable();
    replicas.rotate_left(turn);
    if target.view.leader != replicas[0] {
        operator::reassign(router, &target.topic, id.partition, Some(replicas)).await?;
        return load::elect_preferred(router).await.and(Err(ConnectionLost));
    }
    // The high watermark of a fetch is final only once the leader reports a latest offset.
    workload.list_offset(router, &target, LATEST).await?;
    let start = workload.list_offset(router, &target, EARLIEST).await?;
    workload.history.borrow_mut().observe_start(id, start, workload.now_ms());
    let local_start = workload.list_offset(router, &target, EARLIEST_LOCAL).await?;
    let mut received = BTreeMap::new();
    let mut offset = start;
    loop {
        let results = fetch(workload, router, target.view.leader, &[(target.clone(), offset)], true).await?;
        let Some(Fetched::Records { mut records, next, high_watermark }) = results.into_iter().next() else {
            return Err(ConnectionLost);
        };
        received.append(&mut records);
        offset = next;
        if next >= high_watermark {
            break;
        }
    }
    if received.first_key_value().is_some_and(|(first, _)| *first < local_start) {
        workload.note(Feature::Tiering);
    }
    Ok(workload.history.borrow().observe_whole_log(id, start..offset, &received))
}

/// Checks that the replica count that a broker reports for each topic is one that the operator has requested, also
/// while partitions move.
pub(super) async fn check_replica_counts(workload: &Workload, router: &mut Router) -> Result<(), ConnectionLost> {
    let query = json!({ "after": "", "contains": "", "only_unhealthy": false, "with_internal": false, "limit": 10 });
    let body = json!({ "topics": query }).to_string();
    let reply = router.request_any(CorelogSummaryRequest { body: body.as_bytes().into() }, 0).await?;
    let response: CorelogSummaryResponse<'_> = reply.message();
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    let page: Value = serde_json::from_slice(&response.body).expect("the response is JSON");
    // The controller chooses the replica count of the registry's topic.
    for topic in page["topics"].as_array().expect("the page has topics").iter().filter(|it| it["name"] != "_schemas") {
        let requested = &workload.replica_counts.borrow()[topic["name"].as_str().expect("a topic has a name")];
        let reported = topic["replicas"].as_u64().expect("a topic has a replica count") as usize;
        // With mixed counts, a reassignment that replaces another can keep the replicas of both.
        let is_right = requested.contains(&reported) || workload.has(Feature::Reassignment);
        assert!(is_right, "wrong replica count: the operator has requested {requested:?} for {topic}");
    }
    Ok(())
}

/// Succeeds once the balance report and the metadata agree on the number of replicas on each node.
async fn check_replicas_per_node(router: &mut Router) -> Result<(), ConnectionLost> {
    router.refresh().await?;
    let report: BalanceReport = call(router, &OperationsRequest::Balance).await?.map_err(|_| ConnectionLost)?;
    let count = |node: i32| router.metadata.values().filter(|it| it.replicas.contains(&node)).count() as u64;
    require(report.nodes.iter().all(|node| node.replicas == count(node.node)))
}

/// Writes records after the groups have stopped, also to a new partition, and checks that they are the groups' lag.
async fn check_lag(workload: &Rc<Workload>, router: &mut Router) {
    let groups = [
        (CLASSIC_GROUP, Feature::ClassicGroup),
        (CONSUMER_GROUP, Feature::ConsumerGroup),
        (STREAMS_GROUP, Feature::StreamsGroup),
        (SHARE_GROUP, Feature::ShareGroup),
    ];
    let groups: Vec<_> = groups.into_iter().filter(|(_, feature)| workload.has(*feature)).collect();
    if groups.is_empty() {
        return;
    }
    let mut targets = workload.targets(router);
    if workload.has(Feature::AddedPartitions) {
        let target = router.rng.pick(&targets).clone();
        operator::add_partition(workload, router, &target, i32::MAX).await.ok();
        router.back_off().await;
        targets = workload.targets(router);
    }
    for target in &targets {
        skip_late_markers(workload, router, target.id).await;
    }
    let mut producer = Producer::new(workload, router).await;
    for target in &targets {
        let batch = producer.batch(router, target, 3, 10, None);
        // The disk may be full.
        for _ in 0..5 {
            if producer.deliver(router, &batch).await.is_ok() {
                break;
            }
            router.back_off().await;
        }
    }
    for (group, _) in groups {
        let mut mismatch = None;
        for _ in 0..LAG_ATTEMPTS {
            let expected = retry(router, async |router| expected_lag(workload, router, group).await).await;
            let reported = reported_lag(workload, group);
            let is_right =
                expected.keys().eq(reported.keys()) && expected.iter().all(|(topic, it)| it.contains(&reported[topic]));
            mismatch = (!is_right).then(|| format!("expected {expected:?}, found {reported:?}"));
            if mismatch.is_none() {
                break;
            }
            router.io.sleep(ms(1_000)).await;
        }
        assert_eq!(mismatch, None, "wrong lag of the {group}");
    }
}

/// Advances the partition's entry in [`Workload::end_offsets`] to the log end, if no record is in between. The
/// coordinator can write a marker after the producers have stopped, and the share group may have passed it.
async fn skip_late_markers(workload: &Workload, router: &mut Router, id: PartitionId) {
    let Some(offset) = workload.end_offsets.borrow().get(&id).copied() else { return };
    let read = async |router: &mut Router| {
        let target = find(workload, router, id).await?;
        if workload.list_offset(router, &target, LATEST).await? == offset {
            return Ok(None);
        }
        Ok(fetch(workload, router, target.view.leader, &[(target.clone(), offset)], true).await?.pop())
    };
    if let Some(Fetched::Records { records, next, .. }) = retry(router, read).await
        && records.is_empty()
    {
        tracing::info!(?id, offset, next, "the log has grown without a record");
        workload.end_offsets.borrow_mut().insert(id, next);
    }
}

/// Returns the number of offsets above the position at which the group's member has stopped, by topic. The member of
/// the share group may also have left earlier offsets unacknowledged.
async fn expected_lag(
    workload: &Workload,
    router: &mut Router,
    group: &'static str,
) -> Result<BTreeMap<String, RangeInclusive<u64>>, ConnectionLost> {
    let mut lag = BTreeMap::new();
    for target in workload.targets(router) {
        let end = workload.list_offset(router, &target, LATEST).await? as u64;
        let position = match group {
            SHARE_GROUP => workload.end_offsets.borrow().get(&target.id).copied(),
            _ => workload.committed.borrow().get(&(group, target.id)).copied(),
        };
        let min = end - position.unwrap_or(0) as u64;
        let max = if group == SHARE_GROUP { end } else { min };
        let sum: &mut RangeInclusive<u64> = lag.entry(target.topic).or_insert(0..=0);
        *sum = sum.start() + min..=sum.end() + max;
    }
    Ok(lag)
}

/// Returns the lag in records that the group's coordinator exports as a metric, by topic.
fn reported_lag(workload: &Workload, group: &str) -> BTreeMap<String, u64> {
    let mut lag = BTreeMap::new();
    for core in workload.cluster().brokers().iter().flat_map(|broker| broker.stats()) {
        for sample in core.groups.load().iter().filter(|sample| &*sample.id == group) {
            lag.extend(sample.topics.iter().map(|topic| (topic.topic.clone(), topic.records)));
        }
    }
    lag
}
