//! Asks the leaders of mirrored partitions for their progress, with one request in flight to each leading shard.
//! Finds the backlogs that make none.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::{Instant, YieldBudget};
use engine_storage::log::PartitionId;
use engine_storage::shard::message::{MirrorProgress, Reply, Request};

use super::Mirroring;
use super::api::PartitionStatus;
use super::fetch_size::MIN_FETCH_BYTES;

/// The most partitions in one request.
const MAX_PARTITIONS_PER_REQUEST: usize = 1_000;
/// How long the leaders may take to answer one request each.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a backlog may stand still. It covers several windows of a quota.
const STALL_TIME: Duration = Duration::from_mins(1);
/// How many times longer than another partition a partition may wait for its turn. The turns are not exactly even.
const MAX_WAIT_RATIO: u32 = 4;
/// The problem of a partition that [`Backlogs`] finds stalled.
pub(super) const STALLED: &str = "the source has more records, but none has been copied for over a minute; if the \
                                  source has a quota for the mirror, the largest batch must fit into ten seconds of \
                                  it; otherwise check whether a local disk is full, and then --rate, the network and \
                                  the source's log";

/// Returns the ids of all partitions of a topic.
pub(super) fn partitions_of(
    image: &MetadataImage,
    topic_id: wire::protocol::Uuid,
) -> impl Iterator<Item = PartitionId> {
    let count = image.topics.get(&topic_id).map_or(0, |topic| topic.partitions.len() as i32);
    (0..count).map(move |partition| PartitionId { topic_id, partition })
}

/// Returns the progress of those of `ids` whose leaders respond.
pub(super) async fn ask(
    mirroring: &Mirroring,
    image: &MetadataImage,
    ids: impl Iterator<Item = PartitionId>,
) -> BTreeMap<PartitionId, MirrorProgress> {
    ask_and_release(mirroring, image, ids, &BTreeMap::new()).await
}

/// Like [`ask`], and also lets the log start offsets advance up to `starts` (M6).
pub(super) async fn ask_and_release(
    mirroring: &Mirroring,
    image: &MetadataImage,
    ids: impl Iterator<Item = PartitionId>,
    starts: &BTreeMap<PartitionId, i64>,
) -> BTreeMap<PartitionId, MirrorProgress> {
    let io = mirroring.io();
    let yield_budget = YieldBudget::new(io);
    let mut by_shard: BTreeMap<(i32, usize), Vec<PartitionId>> = BTreeMap::new();
    for id in ids {
        yield_budget.spend(1).await;
        let Some(state) = image.partition(id.topic_id, id.partition) else { continue };
        if let Some(broker) = image.brokers.get(&state.leader) {
            by_shard.entry((broker.id, state.shard_on(broker.id, broker.shards as usize))).or_default().push(id);
        }
    }
    let mut found = BTreeMap::new();
    while !by_shard.is_empty() {
        let until = io.now() + TIMEOUT;
        let send = |(shard, ids): (&(i32, usize), &mut Vec<PartitionId>)| {
            let asked = ids.split_off(ids.len().saturating_sub(MAX_PARTITIONS_PER_REQUEST));
            let released = asked.iter().filter(|_| !starts.is_empty()).map(|id| starts.get(id).copied().unwrap_or(0));
            let request = Request::MirrorProgress(asked.clone(), released.collect());
            let reply = mirroring.core.send_to_leader(asked[0], request);
            (*shard, asked, reply)
        };
        for (shard, asked, reply) in Vec::from_iter(by_shard.iter_mut().map(send)) {
            match io.timeout_at(until, reply).await.flatten() {
                Some(Reply::MirrorProgress(all)) => {
                    yield_budget.spend(all.len()).await;
                    found.extend(asked.into_iter().zip(all).filter_map(|(id, progress)| Some((id, progress?))));
                }
                _ => drop(by_shard.remove(&shard)),
            }
        }
        by_shard.retain(|_, ids| !ids.is_empty());
    }
    found
}

/// A partition that is behind its source.
struct Backlog {
    /// The local committed end, or −1 if no leader has reported it.
    end: i64,
    /// The version of the position. A response that needs a new position takes a turn too, although it adds no record.
    position_version: u32,
    /// Since when the partition has been behind with those values.
    since: Instant,
    /// The last time at which this partition, or one with a comparable wait, has advanced.
    queue_moved_at: Instant,
}

/// Finds the partitions whose backlog stands still, whatever the cause (M24).
///
/// The source serves many backlogs in turn, so one partition can wait for long in a healthy mirror. A partition counts
/// as stalled only if no partition with a comparable wait advances either. The wait of a stalled partition keeps
/// growing, so other partitions cannot delay the report for ever.
#[derive(Default)]
pub(super) struct Backlogs {
    /// The backlogs in the last complete status, and in the one that is being built.
    earlier: BTreeMap<PartitionId, Backlog>,
    current: BTreeMap<PartitionId, Backlog>,
    /// The longest wait of the partitions that have advanced, in the same two statuses.
    earlier_served: Option<Duration>,
    current_served: Option<Duration>,
    /// The time that `--rate` needs to give every backlog a turn.
    rate_delay: Duration,
}

impl Backlogs {
    /// Begins a status. A partition that the last one has not observed is forgotten.
    pub(super) fn begin_status(&mut self, rate: Option<u64>) {
        self.earlier = std::mem::take(&mut self.current);
        // The two lanes share the rate, however many partitions each has.
        let round_bytes = 2 * self.earlier.len() * MIN_FETCH_BYTES;
        self.rate_delay = Duration::from_secs(rate.map_or(0, |rate| round_bytes as u64 / rate.max(1)));
        self.earlier_served = self.current_served.take();
    }

    /// Notes the ends of a partition that should be copying. Returns true if it is stalled.
    pub(super) fn observe(
        &mut self,
        id: PartitionId,
        now: Instant,
        status: &PartitionStatus,
        position_version: u32,
    ) -> bool {
        let end = status.end.unwrap_or(-1);
        let mut backlog = self.earlier.remove(&id);
        if let Some(served) = backlog.take_if(|it| end > it.end || position_version != it.position_version) {
            self.current_served = self.current_served.max(Some(now.since(served.since)));
        }
        let mut backlog = backlog.unwrap_or(Backlog { end, position_version, since: now, queue_moved_at: now });
        if status.source_end.is_none_or(|source_end| source_end <= backlog.end.max(0)) {
            return false;
        }
        if self.earlier_served.is_some_and(|wait| wait * MAX_WAIT_RATIO >= now.since(backlog.since)) {
            backlog.queue_moved_at = now;
        }
        let is_stalled = now.since(backlog.queue_moved_at) >= STALL_TIME + self.rate_delay;
        self.current.insert(id, backlog);
        is_stalled
    }
}
