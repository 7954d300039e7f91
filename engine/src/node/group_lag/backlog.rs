//! Computes a group's lag in each partition. The metrics and the CorelogLag API both take their numbers from here.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::baselines::Baseline;
use engine_coordinator::group::positions::{GroupPositions, Position};
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::share_state::SharePartitionKey;
use engine_metadata::MetadataImage;
use engine_storage::shard::message::{LagOrigin, PartitionId, PartitionLag};
use serde::{Deserialize, Serialize};
use wire::protocol::ErrorCode;

use super::LagRequest;
use crate::node::coordinators::{self, Stopping};
use crate::node::{Core, share_groups};

/// The most partitions in the groups of one CorelogLag response.
const MAX_REPORTED_PARTITIONS: usize = 5_000;
/// The most groups whose positions a report requests at once.
const MAX_CONCURRENT_GROUPS: usize = 32;
/// The most positions that a report requests at once, unless a single group has more.
const MAX_CONCURRENT_POSITIONS: usize = 64_000;
/// The memory to measure one reported partition and to encode its lag, in bytes.
const REPORTED_PARTITION_BYTES: usize = 768;
/// How long a measurement waits for the leaders.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The offset of a baseline is looked up this much before its time, because append times are rounded between brokers.
/// A record near that time thus counts as lag, and a share group receives it.
const BASELINE_MARGIN_MS: u64 = 1_000;

/// The records of one partition that a group has yet to consume.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Backlog {
    /// The lag: the offsets from `leader.offset` to the high watermark, without those that a share group has completed.
    /// It is negative only if the group has committed an offset beyond the high watermark.
    pub records: i64,
    /// Without a committed offset, the offsets from the log start to the baseline. Otherwise 0.
    pub not_started: i64,
    /// The leader's measurement from the committed offset, or else from the baseline.
    pub leader: PartitionLag,
}

impl Backlog {
    /// `completed` is set for a share partition with a start offset. It counts the completed offsets from there on.
    fn new(mut leader: PartitionLag, is_committed: bool, completed: Option<i64>) -> Backlog {
        let offsets = leader.end.saturating_sub(leader.offset);
        let records = match completed {
            None if is_committed => offsets,
            _ => offsets.saturating_sub(completed.unwrap_or(0)).max(0),
        };
        let not_started = if is_committed { 0 } else { (leader.offset.min(leader.end) - leader.start).max(0) };
        if records <= 0 {
            leader = PartitionLag { age_ms: 0, is_estimate: false, retention_ratio: 0.0, ..leader };
        }
        Backlog { records, not_started, leader }
    }
}

/// A group's lag in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct GroupPartitionLag {
    /// The partition index.
    pub partition: i32,
    /// The committed offset, or the start offset of a share group.
    pub committed: Option<i64>,
    /// The time since the group last changed this offset or its members. `None` if that is unknown.
    pub idle_ms: Option<u64>,
    /// The backlog, or the Kafka error code that tells why it is unknown.
    pub backlog: Result<Backlog, i16>,
}

/// A group's lag in all partitions of its topics.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GroupLag {
    /// The topic names, sorted, each with its partitions in order.
    pub topics: Vec<(String, Vec<GroupPartitionLag>)>,
    /// If the response could not hold all partitions, the `skip` of the request that continues this group.
    pub next_skip: Option<usize>,
    /// The number of the group's partitions that the client may describe. `None` from a broker that ignores
    /// [`LagRequest::after`] and [`LagRequest::limit`].
    pub total: Option<usize>,
}

/// Returns the origin with which a leader measures from `baseline`.
pub(in crate::node) fn origin_of(core: &Core, baseline: Baseline) -> LagOrigin {
    match baseline {
        Baseline::Added => LagOrigin::Offset(0),
        Baseline::Offset(offset) => LagOrigin::Offset(offset),
        Baseline::Time(time_ms) => {
            let age_ms = u64::try_from(core.io().wall_clock_ms().saturating_sub(time_ms)).unwrap_or(0);
            LagOrigin::Age(age_ms + BASELINE_MARGIN_MS)
        }
    }
}

/// Returns the lag from each of `origins`, in order. The brokers in `unresponsive` are not asked.
pub(in crate::node) async fn ask_leaders(
    core: &Core,
    origins: &[(PartitionId, LagOrigin)],
    unresponsive: &mut BTreeSet<i32>,
) -> Vec<Result<PartitionLag, ErrorCode>> {
    let asked = origins.to_vec();
    let mut skipped = unresponsive.clone();
    let ask = async move |core: Core| {
        let lags = core.shard().lag.ask_leaders(&asked, core.io().now() + LEADER_TIMEOUT, &mut skipped).await;
        (lags, skipped)
    };
    let Some((lags, skipped)) = core.on_shard(ask).await else {
        return vec![Err(ErrorCode::LeaderNotAvailable); origins.len()];
    };
    *unresponsive = skipped;
    lags
}

/// Requests the positions of `group` from its coordinator on this broker. The request is sent before this function
/// returns.
pub(in crate::node) fn request_positions(
    core: &Core,
    group: &str,
) -> impl Future<Output = Result<Result<GroupPositions, ErrorCode>, Stopping>> + use<> {
    let request = engine_coordinator::Request::Group(GroupRequest::Positions(group.to_owned()));
    let at = coordinators::partition(core, CoordinatorKind::Group, group);
    let pending = at.map(|at| coordinators::send_to_partition(core, at, request));
    async move {
        let reply = match pending {
            Ok(pending) => pending.wait().await?,
            Err(error) => error.into(),
        };
        Ok(match reply {
            engine_coordinator::Reply::Group(GroupReply::Positions(found)) => found.ok_or(ErrorCode::GroupIdNotFound),
            engine_coordinator::Reply::Rejected(error) => Err(error),
            other => unreachable!("unexpected reply to a request for a group's positions: {other:?}"),
        })
    }
}

/// Returns the lag of each of the `groups` in each of its partitions, in order.
pub(super) async fn measure(
    core: &Core,
    groups: &[&GroupPositions],
    unresponsive: &mut BTreeSet<i32>,
) -> Result<Vec<Vec<GroupPartitionLag>>, Stopping> {
    let mut keys = Vec::new();
    for group in groups.iter().filter(|group| group.is_share) {
        let name = Arc::<str>::from(&*group.id);
        let key =
            |it: &Position| SharePartitionKey { group: name.clone(), topic_id: it.topic_id, partition: it.partition };
        keys.extend(group.partitions.iter().map(key));
    }
    let mut shares = share_groups::describe(core, &keys, false).await?.into_iter();
    let mut origins = Vec::new();
    // For each partition: the committed offset, a share group's completed offsets, and whether the leader is asked.
    let mut progress = Vec::new();
    for group in groups {
        for position in &group.partitions {
            let share = if group.is_share { shares.next() } else { None };
            let started = share.filter(|share| share.start_offset >= 0);
            let committed = started.map(|share| share.start_offset).or(position.committed);
            let origin = match share.filter(|share| share.error.is_error()) {
                Some(share) => Err(share.error),
                None => {
                    let from_baseline = position.baseline.map(|baseline| origin_of(core, baseline));
                    committed.map(LagOrigin::Offset).or(from_baseline).ok_or(ErrorCode::CoordinatorLoadInProgress)
                }
            };
            origins.extend(origin.map(|origin| (position.id(), origin)));
            progress.push((committed, started.map(|share| share.completed), origin.map(drop)));
        }
    }
    let mut answers = ask_leaders(core, &origins, unresponsive).await.into_iter();
    let mut progress = progress.into_iter();
    let now_ms = core.io().wall_clock_ms();
    let mut lag_of = |position: &Position| {
        let (committed, completed, asked) = progress.next().expect("every partition has an entry");
        let leader = asked.and_then(|()| answers.next().expect("every origin has a result"));
        let backlog = leader.map(|leader| Backlog::new(leader, committed.is_some(), completed));
        let idle_ms = position.active_at_ms.map(|at| now_ms.saturating_sub(at).max(0) as u64);
        GroupPartitionLag {
            partition: position.partition,
            committed,
            idle_ms,
            backlog: backlog.map_err(ErrorCode::code),
        }
    };
    Ok(groups.iter().map(|group| group.partitions.iter().map(&mut lag_of).collect()).collect())
}

/// Returns the number of groups whose positions a report requests at once. A group can have one in every partition.
fn concurrent_groups(image: &MetadataImage) -> usize {
    (MAX_CONCURRENT_POSITIONS / image.partition_count.max(1)).clamp(1, MAX_CONCURRENT_GROUPS)
}

/// Returns the most memory that a [`report`] on this number of `groups` and its response need, in bytes.
pub fn report_bytes(image: &MetadataImage, groups: usize) -> usize {
    let positions = groups.min(concurrent_groups(image)) * image.partition_count;
    let reported = MAX_REPORTED_PARTITIONS.min(groups * image.partition_count);
    positions * size_of::<Position>() + reported * REPORTED_PARTITION_BYTES
}

/// Measures the lag of the first of the groups in `request`, as many as fit into one response. `check_group` and
/// `is_visible` apply the client's permissions for groups and topics.
///
/// # Errors
/// If the node shuts down first.
pub async fn report(
    core: &Core,
    request: &LagRequest,
    check_group: impl Fn(&str) -> Result<(), ErrorCode>,
    is_visible: impl Fn(&str) -> bool,
) -> Result<Vec<Result<GroupLag, i16>>, Stopping> {
    let image = core.image();
    let name_of = |position: &Position| image.topics.get(&position.topic_id).map(|topic| topic.name.as_str());
    let is_same_topic = |one: &Position, next: &Position| one.topic_id == next.topic_id;
    let mut found = Vec::new();
    let mut capacity = request.limit.unwrap_or(usize::MAX).clamp(1, MAX_REPORTED_PARTITIONS);
    let mut skip = request.skip;
    let mut after = request.after.as_ref().map(|(topic, partition)| (Some(topic.as_str()), *partition));
    'groups: for ids in request.groups.chunks(concurrent_groups(&image)) {
        for pending in Vec::from_iter(ids.iter().map(|id| check_group(id).map(|()| request_positions(core, id)))) {
            let group = match pending {
                Ok(pending) => pending.await?,
                Err(error) => Err(error),
            };
            found.push(group.map(|group| {
                let mut visible = group.partitions;
                let mut checked = None;
                visible.retain(|it| {
                    checked.take_if(|(topic_id, _)| *topic_id != it.topic_id);
                    checked.get_or_insert_with(|| (it.topic_id, name_of(it).is_some_and(&is_visible))).1
                });
                let total = visible.len();
                let first = visible.partition_point(|it| Some((name_of(it), it.partition)) <= after).max(skip);
                let partitions = Vec::from_iter(visible.iter().skip(first).take(capacity).copied());
                let next_skip = Some(first + partitions.len()).filter(|next| *next < total);
                capacity -= partitions.len();
                (GroupPositions { partitions, ..group }, next_skip, total)
            }));
            skip = 0;
            after = None;
            if capacity == 0 {
                break 'groups;
            }
        }
    }
    let groups = Vec::from_iter(found.iter().flatten().map(|(group, ..)| group));
    let mut measured = measure(core, &groups, &mut BTreeSet::new()).await?.into_iter();
    let group_lag = |found: Result<(GroupPositions, Option<usize>, usize), ErrorCode>| {
        let (group, next_skip, total) = found.map_err(ErrorCode::code)?;
        let mut lags = measured.next().unwrap_or_default().into_iter();
        let topics = group.partitions.chunk_by(is_same_topic).map(|topic| {
            (name_of(&topic[0]).unwrap_or_default().to_owned(), lags.by_ref().take(topic.len()).collect())
        });
        Ok(GroupLag { topics: topics.collect(), next_skip, total: Some(total) })
    };
    Ok(found.into_iter().map(group_lag).collect())
}
