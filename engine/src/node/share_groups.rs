//! Share group operations (KIP-932) that span the group coordinator, the share coordinators and the partition leaders.
//!
//! A share partition is initialized in three steps: the group coordinator records the intent, the share coordinator
//! creates the state, and the group coordinator records the result. After a crash at any step, the next heartbeat
//! resumes the process.
//!
//! The start offset follows from the group's [baseline](engine_coordinator::group::baselines), so a
//! repetition chooses the same one. Only `earliest` and `by_duration` are left to the partition leader, which stores
//! its choice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use engine_coordinator::group::assignor::Assignment;
use engine_coordinator::group::baselines::Baseline;
use engine_coordinator::group::share::offsets::{Initialization, StateDeletion};
use engine_coordinator::group::share::requests::{ShareGroupReply, ShareGroupRequest};
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_coordinator::share_state::{
    ShareAction, SharePartitionKey, ShareReply, ShareRequest, ShareStateError, ShareSummary,
};
use engine_coordinator::{CoordinatorKind, Reply};
use engine_metadata::configs::resource_configs::ShareOffsetReset;
use engine_metadata::features::{self, SHARE_VERSION};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_runtime::limits::{MAX_CONCURRENT_SHARE_STATES, SHARE_COORDINATOR_RETRY, SHARE_COORDINATOR_TIMEOUT};
use engine_storage::shard::message::{self, ListOffset, PartitionId, Request, SharePartitionIds};
use wire::protocol::{ErrorCode, Uuid};

use super::Core;
use super::coordinators::{self, Stopping};
use super::group_lag::backlog;

/// Returns true if the `share.version` feature enables share groups.
pub fn are_enabled(core: &Core) -> bool {
    features::level(&core.image(), SHARE_VERSION) > 0
}

/// Sends a share group request to the group coordinator. The inner error is the code to return to the client.
pub async fn call(
    core: &Core,
    group: &str,
    request: ShareGroupRequest,
) -> Result<Result<ShareGroupReply, ErrorCode>, Stopping> {
    Ok(
        match coordinators::call(
            core,
            CoordinatorKind::Group,
            group,
            engine_coordinator::Request::Group(GroupRequest::Share(request)),
        )
        .await?
        {
            Reply::Group(GroupReply::Share(reply)) => Ok(reply),
            Reply::Rejected(error) => Err(error),
            other => unreachable!("unexpected reply to a share group request: {other:?}"),
        },
    )
}

/// Creates the state of a group's new share partitions, then reports the results to the group coordinator.
pub async fn initialize(core: &Core, group: &str, initialization: &Initialization) -> Result<(), Stopping> {
    let chosen = choose_start_offsets(core, group, initialization).await?;
    let state_epoch = initialization.state_epoch;
    let create = |start_offset| ShareAction::Create { state_epoch, start_offset };
    let mut outcomes = store_start_offsets(core, group, &chosen, create).await?;
    for (id, _) in initialization.start_offsets() {
        outcomes.entry(id).or_insert(Err((ErrorCode::LeaderNotAvailable, "Its start offset is not known yet.")));
    }
    let failed = outcomes.iter().find_map(|((topic, partition), outcome)| Some((topic, partition, outcome.err()?)));
    if let Some((topic, partition, (error, message))) = failed {
        let topic = core.image().topics.get(topic).map_or_else(|| topic.to_string(), |found| found.name.to_string());
        tracing::warn!(
            group,
            partition = %format_args!("{topic}-{partition}"),
            error = error.name(),
            "failed to initialize a share partition ({message}); will retry"
        );
    }
    finish_initialization(core, group, &outcomes).await
}

/// Returns the start offsets of the partitions in `initialization`, except those that cannot be chosen now. −1 leaves
/// the choice to the partition leader.
async fn choose_start_offsets(
    core: &Core,
    group: &str,
    initialization: &Initialization,
) -> Result<Vec<((Uuid, i32), i64)>, Stopping> {
    let Ok(positions) = backlog::request_positions(core, group).await? else { return Ok(Vec::new()) };
    let is_latest = ShareOffsetReset::of(&core.image(), group) == ShareOffsetReset::Latest;
    let mut chosen = Vec::new();
    let mut origins = Vec::new();
    for position in &positions.partitions {
        let is_new =
            initialization.partitions.get(&position.topic_id).is_some_and(|it| it.contains_key(&position.partition));
        let Some(baseline) = position.baseline.filter(|_| is_new) else { continue };
        let key = (position.topic_id, position.partition);
        if planted!(AddedSharePartitionStartsAtEnd) && baseline == Baseline::Added {
            chosen.push((key, -1));
            continue;
        }
        if planted!(ShareStartOnlyInMemory) && baseline != Baseline::Added {
            chosen.push((key, -1));
            continue;
        }
        match baseline {
            Baseline::Added => chosen.push((key, 0)),
            _ if !is_latest => chosen.push((key, -1)),
            Baseline::Offset(offset) => chosen.push((key, offset)),
            Baseline::Time(_) => origins.push((position.id(), backlog::origin_of(core, baseline))),
        }
    }
    let lags = backlog::ask_leaders(core, &origins, &mut BTreeSet::new()).await;
    for ((id, _), lag) in origins.iter().zip(lags) {
        chosen.extend(lag.map(|lag| ((id.topic_id, id.partition), lag.offset)));
    }
    Ok(chosen)
}

/// Tells the group coordinator which of a share group's new partitions had their state created successfully. The
/// coordinator retries the others.
pub async fn finish_initialization(
    core: &Core,
    group: &str,
    outcomes: &BTreeMap<(Uuid, i32), Outcome>,
) -> Result<(), Stopping> {
    for succeeded in [true, false] {
        let mut partitions = Assignment::new();
        for ((topic, partition), _) in outcomes.iter().filter(|(_, outcome)| outcome.is_ok() == succeeded) {
            partitions.entry(*topic).or_default().insert(*partition);
        }
        if partitions.is_empty() {
            continue;
        }
        let request = ShareGroupRequest::Initialized { group: group.to_owned(), partitions, succeeded };
        if let Err(error) = call(core, group, request).await? {
            tracing::warn!(
                group,
                error = error.name(),
                "failed to tell the group coordinator whether share partition state was initialized; the share group's \
                 consumers may be assigned these partitions late"
            );
        }
    }
    Ok(())
}

/// Makes the leaders of these share partitions reload them, after their persisted state was changed.
pub async fn reload(core: &Core, group: &str, partitions: impl Iterator<Item = (Uuid, i32)>) {
    let invalidate = |(topic_id, partition)| {
        let id = PartitionId { topic_id, partition };
        core.send_to_leader(id, Request::ShareInvalidate(SharePartitionIds { group: group.to_owned(), ids: vec![id] }))
    };
    let partitions: Vec<_> = partitions.collect();
    for chunk in partitions.chunks(MAX_CONCURRENT_SHARE_STATES) {
        for reply in chunk.iter().copied().map(invalidate).collect::<Vec<_>>() {
            // An unreachable leader finds out when its next write is fenced.
            reply.await;
        }
    }
}

/// A share group's position in one partition, as reported by DescribeShareGroupOffsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharePosition {
    /// The stored start offset, or −1 if there is none.
    pub start_offset: i64,
    /// The leader epoch of the partition leader that last used the share partition.
    pub leader_epoch: i32,
    /// The number of offsets from the start offset on whose delivery is known to be complete.
    pub completed: i64,
    /// The number of offsets below the high watermark whose delivery is not complete (KIP-1226), or −1 if unknown.
    pub lag: i64,
    /// The error of the share coordinator or the partition leader that left a value unknown, or `NONE`.
    pub error: ErrorCode,
}

impl SharePosition {
    const UNKNOWN: SharePosition =
        SharePosition { start_offset: -1, leader_epoch: 0, completed: 0, lag: -1, error: ErrorCode::None };
}

/// Returns the position of each share partition, in order. With `wants_lag`, also asks the partition leaders for their
/// high watermarks. As in Kafka, a partition that does not exist has no position and no error.
pub async fn describe(
    core: &Core,
    keys: &[SharePartitionKey],
    wants_lag: bool,
) -> Result<Vec<SharePosition>, Stopping> {
    let mut positions = vec![SharePosition::UNKNOWN; keys.len()];
    // The first heartbeat of any share group creates the topic.
    if core.image().topic(CoordinatorKind::Share.topic()).is_none() {
        return Ok(positions);
    }
    let replies = call_share_coordinators(core, keys, |_| ShareAction::Summarize, true).await?;
    // The index of each position that needs a lag, with its start offset plus its completed records.
    let mut progress = Vec::new();
    for (index, (position, reply)) in positions.iter_mut().zip(replies).enumerate() {
        match reply {
            Ok(ShareReply::Summary(Ok(ShareSummary { start_offset, leader_epoch, completed, .. }))) => {
                (position.start_offset, position.leader_epoch) = (start_offset, leader_epoch);
                position.completed = completed.unwrap_or(0).into();
                let completed = completed.filter(|_| wants_lag && start_offset >= 0);
                progress.extend(completed.map(|completed| (index, start_offset.saturating_add(completed.into()))));
            }
            Ok(ShareReply::Summary(Err(_))) => {}
            Ok(other) => unreachable!("unexpected reply to a share state summary: {other:?}"),
            // NOT_COORDINATOR would tell the client that its group coordinator has moved.
            Err(_) => position.error = ErrorCode::CoordinatorNotAvailable,
        }
    }
    for chunk in progress.chunks(MAX_CONCURRENT_SHARE_STATES) {
        let ends: Vec<_> = chunk.iter().map(|(index, _)| high_watermark(core, &keys[*index])).collect();
        for ((index, progress), end) in chunk.iter().zip(ends) {
            match end.await {
                // AlterShareGroupOffsets can set a start offset beyond the end of the log.
                Ok(end) => positions[*index].lag = end.saturating_sub(*progress).max(0),
                Err(error) => positions[*index].error = error,
            }
        }
    }
    Ok(positions)
}

/// Asks a partition's leader for its high watermark. The request is sent before this function returns.
fn high_watermark(core: &Core, key: &SharePartitionKey) -> impl Future<Output = Result<i64, ErrorCode>> + use<> {
    let id = PartitionId { topic_id: key.topic_id, partition: key.partition };
    let latest =
        ListOffset { id, current_leader_epoch: -1, timestamp: -1, read_committed: false, allow_follower: false };
    let reply = core.send_to_leader(id, Request::ListOffsets(vec![latest]));
    async move {
        let Some(message::Reply::ListOffsets(listed)) = reply.await else { return Err(ErrorCode::LeaderNotAvailable) };
        let listed = listed.first().ok_or(ErrorCode::LeaderNotAvailable)?;
        if listed.error.is_error() { Err(listed.error) } else { Ok(listed.offset) }
    }
}

/// Sends one request per share partition to its share coordinator, many at a time, and returns the results in order.
/// `action(i)` gives the request for `keys[i]`.
///
/// If `forward_and_retry` is true, requests also go to coordinators on other brokers, and retriable errors are retried
/// until a timeout.
pub async fn call_share_coordinators(
    core: &Core,
    keys: &[SharePartitionKey],
    action: impl Fn(usize) -> ShareAction,
    forward_and_retry: bool,
) -> Result<Vec<Result<ShareReply, ErrorCode>>, Stopping> {
    let (until, yield_budget) = (core.io().now() + SHARE_COORDINATOR_TIMEOUT, YieldBudget::new(core.io()));
    let mut responses: Vec<Option<Result<ShareReply, ErrorCode>>> = keys.iter().map(|_| None).collect();
    loop {
        let send = |index: usize| {
            let key = &keys[index];
            let request = ShareRequest { key: key.clone(), action: action(index) };
            let key = key.coordinator_key();
            if !forward_and_retry {
                coordinators::partition(core, CoordinatorKind::Share, &key)?;
            }
            Ok(coordinators::call_any_broker(
                core,
                CoordinatorKind::Share,
                &key,
                engine_coordinator::Request::Share(request),
            ))
        };
        let indexes: Vec<usize> = (0..keys.len()).filter(|index| responses[*index].is_none()).collect();
        let may_retry = forward_and_retry && core.io().now() < until;
        for indexes in indexes.chunks(MAX_CONCURRENT_SHARE_STATES) {
            let mut pending = Vec::with_capacity(indexes.len());
            for index in indexes {
                // The group id is hashed for every key, so charge for its length.
                yield_budget.spend(1 + keys[*index].group.len() / BYTES_PER_COST).await;
                pending.push(send(*index));
            }
            for (index, pending) in indexes.iter().zip(pending) {
                let response = match pending {
                    Ok(pending) => match pending.await {
                        Reply::Share(reply) => Ok(reply),
                        Reply::Rejected(error) => Err(error),
                        other => unreachable!("unexpected reply to a share state request: {other:?}"),
                    },
                    Err(error) => Err(error),
                };
                let is_final = response.as_ref().err().is_none_or(|error| !may_retry || !error.retriable());
                responses[*index] = is_final.then_some(response);
            }
        }
        if responses.iter().all(Option::is_some) {
            return Ok(responses
                .into_iter()
                .map(|response| response.expect("every key was just checked to have a result"))
                .collect());
        }
        core.io().sleep(SHARE_COORDINATOR_RETRY).await;
    }
}

/// The result of changing a share partition's state. A failure carries the Kafka error code and message.
pub type Outcome = Result<(), (ErrorCode, &'static str)>;

fn to_outcome(response: Result<ShareReply, ErrorCode>) -> Outcome {
    match response {
        Ok(ShareReply::Done(result)) => result.map_err(|ShareStateError(error, message)| (error, message)),
        Ok(other) => unreachable!("unexpected reply to a share state change: {other:?}"),
        Err(error) => Err((error, "The share coordinator is not available.")),
    }
}

/// Sets the start offsets of share partitions and discards their earlier state. Returns the result for each.
pub async fn reset_states(
    core: &Core,
    group: &str,
    initialization: &Initialization,
) -> Result<BTreeMap<(Uuid, i32), Outcome>, Stopping> {
    let state_epoch = initialization.state_epoch;
    let reset = |start_offset| ShareAction::Initialize { state_epoch, start_offset };
    store_start_offsets(core, group, &Vec::from_iter(initialization.start_offsets()), reset).await
}

/// Sends the `action` for each of the `start_offsets` to its share coordinator, and returns the results.
async fn store_start_offsets(
    core: &Core,
    group: &str,
    start_offsets: &[((Uuid, i32), i64)],
    action: impl Fn(i64) -> ShareAction,
) -> Result<BTreeMap<(Uuid, i32), Outcome>, Stopping> {
    let group: Arc<str> = group.into();
    let ids = start_offsets.iter().map(|(id, _)| *id);
    let key = |(topic_id, partition)| SharePartitionKey { group: group.clone(), topic_id, partition };
    let keys = Vec::from_iter(ids.clone().map(key));
    let responses = call_share_coordinators(core, &keys, |index| action(start_offsets[index].1), true).await?;
    Ok(ids.zip(responses.into_iter().map(to_outcome)).collect())
}

/// Deletes the state of share partitions from their share coordinators. Returns, per topic, the first error if there
/// was one.
pub async fn delete_states(
    core: &Core,
    group: &str,
    deletion: &StateDeletion,
) -> Result<BTreeMap<Uuid, Outcome>, Stopping> {
    let (group, StateDeletion { epoch, partitions }) = (Arc::<str>::from(group), deletion);
    let flat = partitions.iter().flat_map(|(topic, partitions)| partitions.iter().map(|index| (*topic, *index)));
    let key = |(topic_id, partition)| SharePartitionKey { group: group.clone(), topic_id, partition };
    let keys: Vec<SharePartitionKey> = flat.map(key).collect();
    let responses =
        call_share_coordinators(core, &keys, |_| ShareAction::Delete { newest_epoch: *epoch }, true).await?;
    let mut outcomes = BTreeMap::new();
    for (key, response) in keys.iter().zip(responses) {
        let outcome = outcomes.entry(key.topic_id).or_insert(Ok(()));
        if outcome.is_ok() {
            *outcome = to_outcome(response);
        }
    }
    Ok(outcomes)
}
