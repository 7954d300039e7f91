//! Measures the lag of groups in the background, and defines the bodies of the CorelogLag API.
//!
//! Each shard runs one [`LagMonitor`] for the groups that it coordinates. A round takes the groups a page at a time,
//! asks the partition leaders with one request per leading shard, and ends by publishing all results in the core's
//! [statistics](crate::stats::groups). Readers of the results therefore never wait for a shard or another broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;
use serde::{Deserialize, Serialize};

use super::{Core, share_groups};
use crate::coordinator::group::positions::GroupPositions;
use crate::coordinator::share_state::SharePartitionKey;
use crate::io::{Instant, YieldBudget};
use crate::memory::Loan;
use crate::metadata::features;
use crate::protocol::Uuid;
use crate::shard::message::{PartitionId, PartitionLag, Reply, Request, owner};
use crate::stats::groups::{GroupSample, LagChange, TopicLag};
use crate::version::Version;

/// The most offsets in one request to a shard, and in one CorelogLag request.
pub const MAX_OFFSETS: usize = 2_000;
/// The largest body of a CorelogLag request, in bytes. The permissions depend on the body, so any client can have it
/// parsed.
pub const MAX_BODY_BYTES: usize = 128 << 10;
/// The shortest pause between two rounds.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The pause per measured offset. It keeps the monitor at about a hundredth of a core if there are very many.
const INTERVAL_PER_OFFSET: Duration = Duration::from_micros(100);
/// How long a round waits for a leader. A leader that takes longer is not asked again in that round.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The change of a lag is measured over one to two times this period.
const TREND_PERIOD: Duration = Duration::from_secs(30);
/// Estimated memory for a group's topic in the history and in two published lists, in bytes without the names.
const TOPIC_BYTES: usize = 2 * (size_of::<TopicLag>() + size_of::<((Arc<str>, Uuid), TopicHistory)>());

/// The body of a CorelogLag request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LagRequest {
    /// Topics with (partition, offset) pairs, at most [`MAX_OFFSETS`] in total. The broker must lead the partitions.
    pub offsets: Vec<(String, Vec<(i32, i64)>)>,
    /// A group that the broker coordinates, to get the change of its lag.
    pub group: Option<String>,
}

/// The body of a CorelogLag response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LagResponse {
    /// The lag or a Kafka error code for each offset, in request order.
    pub offsets: Vec<Result<PartitionLag, i16>>,
    /// The change of the group's lag in each topic that the client may describe, as far as it is known.
    pub changes: Vec<LagChange>,
}

/// A complete measurement of a group's lag in a topic.
#[derive(Debug, Clone, Copy)]
struct Totals {
    at: Instant,
    partitions: usize,
    /// The sum of the high watermarks.
    ends: i64,
    records: i64,
}

/// The part of the measurements of a group's topic that outlasts a round.
#[derive(Debug, Default)]
struct TopicHistory {
    expired_records: u64,
    /// For each partition whose log starts above the committed offset, the log start offset that has been counted.
    counted_starts: BTreeMap<i32, i64>,
    /// The measurement from which the change is computed, and its successor.
    baselines: Option<(Totals, Totals)>,
}

impl TopicHistory {
    fn count_expired(&mut self, partition: i32, offset: i64, start: i64) {
        let counted = self.counted_starts.remove(&partition).unwrap_or(0).max(offset);
        self.expired_records = self.expired_records.saturating_add(u64::try_from(start - counted).unwrap_or(0));
        if start > offset {
            self.counted_starts.insert(partition, start.max(counted));
        }
    }

    fn change_until(&mut self, now: Totals) -> Option<LagChange> {
        let (older, newer) = match self.baselines.filter(|(older, _)| older.partitions == now.partitions) {
            Some((_, newer)) if now.at >= newer.at + TREND_PERIOD => (newer, now),
            kept => kept.unwrap_or((now, now)),
        };
        self.baselines = Some((older, newer));
        let (window_ms, growth) = (now.at.since(older.at).as_millis() as u64, now.records - older.records);
        (window_ms > 0).then_some(LagChange { window_ms, produced: now.ends.wrapping_sub(older.ends), growth })
    }
}

/// A group's position in one partition.
struct Position {
    id: PartitionId,
    /// The committed offset, or the start offset of a share partition; `None` if that is unknown.
    offset: Option<i64>,
    /// The lag of a share group, which leaves out the records that were acknowledged above the start offset.
    share_lag: Option<i64>,
    lag: Option<PartitionLag>,
}

/// Measures the lag of the groups that one shard coordinates.
pub struct LagMonitor {
    core: Core,
    history: BTreeMap<(Arc<str>, Uuid), TopicHistory>,
    memory: Loan,
}

/// The state of one round.
#[derive(Default)]
struct Round {
    samples: Vec<GroupSample>,
    history: BTreeMap<(Arc<str>, Uuid), TopicHistory>,
    /// The brokers that have not answered in time.
    unresponsive: BTreeSet<i32>,
    offsets: u32,
    bytes: usize,
}

impl LagMonitor {
    /// Creates the monitor of a core that has a shard.
    pub fn new(core: Core) -> LagMonitor {
        let memory = core.shard().lag.empty_loan();
        LagMonitor { core, history: BTreeMap::new(), memory }
    }

    /// Runs rounds until `is_stopping` returns true.
    pub async fn run(mut self, is_stopping: impl Fn() -> bool) {
        let mut pause = MIN_INTERVAL;
        loop {
            self.core.io().sleep(pause).await;
            let (mut round, coordinators) = (Round::default(), self.core.shard().coordinators.clone());
            for coordinator in coordinators.group_partitions() {
                let mut after = None;
                while !is_stopping() {
                    let page = coordinators.group_positions(coordinator, after.as_deref(), MAX_OFFSETS);
                    let Some(last) = page.last() else { break };
                    after = Some(last.id.clone());
                    self.measure_page(page, &mut round).await;
                    self.core.io().yield_now().await;
                }
            }
            if is_stopping() {
                return;
            }
            // The coordinators' own memory limit bounds this amount.
            self.memory.force_resize(round.bytes);
            (self.history, pause) = (round.history, MIN_INTERVAL.max(INTERVAL_PER_OFFSET * round.offsets));
            self.core.io().stats().groups.store(round.samples);
        }
    }

    async fn measure_page(&mut self, page: Vec<GroupPositions>, round: &mut Round) {
        let mut groups = self.positions_of(&page).await;
        self.ask_leaders(&mut groups, &mut round.unresponsive).await;
        let (image, now, yield_budget) = (self.core.image(), self.core.io().now(), YieldBudget::new(self.core.io()));
        for (GroupPositions { id, state, members, epoch, .. }, positions) in page.into_iter().zip(groups) {
            let mut sample = GroupSample { id: id.into(), state, members, epoch, topics: Vec::new() };
            for positions in positions.chunk_by(|one, next| one.id.topic_id == next.id.topic_id) {
                yield_budget.spend(1 + positions.len() / 16).await;
                let Some(topic) = image.topics.get(&positions[0].id.topic_id) else { continue };
                let key = (sample.id.clone(), topic.id);
                let mut history = self.history.remove(&key).unwrap_or_default();
                sample.topics.push(summarize(&topic.name, positions, &mut history, now));
                round.bytes += TOPIC_BYTES + 2 * topic.name.len() + 32 * history.counted_starts.len();
                round.history.insert(key, history);
            }
            round.offsets = round.offsets.saturating_add(1 + positions.len() as u32);
            round.bytes += 2 * (size_of::<GroupSample>() + sample.id.len());
            round.samples.push(sample);
        }
    }

    /// Returns the positions of each group. Those of share groups come from the share coordinators.
    async fn positions_of(&self, page: &[GroupPositions]) -> Vec<Vec<Position>> {
        let mut keys = Vec::new();
        for group in page {
            let mut name = None;
            for (topic_id, partition, _) in group.partitions.iter().filter(|(.., offset)| offset.is_none()) {
                let group = name.get_or_insert_with(|| Arc::<str>::from(&*group.id)).clone();
                keys.push(SharePartitionKey { group, topic_id: *topic_id, partition: *partition });
            }
        }
        let mut shares = share_groups::describe(&self.core, &keys, true).await.unwrap_or_default().into_iter();
        let mut position = |&(topic_id, partition, offset): &(Uuid, i32, Option<i64>)| {
            let position = Position { id: PartitionId { topic_id, partition }, offset, share_lag: None, lag: None };
            match offset.is_none().then(|| shares.next()).flatten().filter(|share| !share.error.is_error()) {
                // No member has fetched from the share partition yet.
                Some(share) if share.start_offset < 0 => None,
                Some(share) => {
                    let share_lag = (share.lag >= 0).then_some(share.lag);
                    Some(Position { offset: Some(share.start_offset), share_lag, ..position })
                }
                None => Some(position),
            }
        };
        page.iter().map(|group| group.partitions.iter().filter_map(&mut position).collect()).collect()
    }

    /// Fills in the lag of each position whose leader answers.
    async fn ask_leaders(&self, groups: &mut [Vec<Position>], unresponsive: &mut BTreeSet<i32>) {
        let (image, io, own) = (self.core.image(), self.core.io(), self.core.config().node_id);
        let (asks_others, yield_budget) = (features::version(&image) >= Version::V5, YieldBudget::new(io));
        let mut by_shard: BTreeMap<(i32, usize), Vec<&mut Position>> = BTreeMap::new();
        for position in groups.iter_mut().flatten().filter(|position| position.offset.is_some()) {
            yield_budget.spend(1).await;
            let Some(state) = image.partition(position.id.topic_id, position.id.partition) else { continue };
            let shards = match image.brokers.get(&state.leader) {
                _ if state.leader == own => self.core.shards(),
                Some(broker) if asks_others => broker.shards as usize,
                _ => continue,
            };
            by_shard.entry((state.leader, owner(position.id, shards))).or_default().push(position);
        }
        // Each pass has one request in flight to every shard.
        while !by_shard.is_empty() {
            let (mut pending, until) = (Vec::new(), io.now() + LEADER_TIMEOUT);
            by_shard.retain(|(leader, shard), positions| {
                if unresponsive.contains(leader) {
                    return false;
                }
                let asked = positions.split_off(positions.len().saturating_sub(MAX_OFFSETS));
                let request = Request::Lag(asked.iter().filter_map(|it| Some((it.id, it.offset?))).collect());
                let reply = match *leader == own {
                    true => self.core.request(*shard, request),
                    false => self.core.shard().send_to_broker(*leader, asked[0].id, request),
                };
                pending.push((*leader, asked, reply));
                !positions.is_empty()
            });
            for (leader, asked, reply) in pending {
                let timeout = async {
                    io.sleep_until(until).await;
                    None
                };
                match or(reply, timeout).await {
                    Some(Reply::Lag(lags)) => asked.into_iter().zip(lags).for_each(|(it, lag)| it.lag = lag.ok()),
                    _ => drop(unresponsive.insert(leader)),
                }
            }
        }
    }
}

/// Combines a group's `positions` in the partitions of `topic`.
fn summarize(topic: &str, positions: &[Position], history: &mut TopicHistory, now: Instant) -> TopicLag {
    let mut sum = TopicLag { topic: topic.to_owned(), ..TopicLag::default() };
    let mut totals = Totals { at: now, partitions: positions.len(), ends: 0, records: 0 };
    for position in positions {
        let Some((offset, lag)) = position.offset.zip(position.lag) else {
            sum.unknown_partitions += 1;
            continue;
        };
        let records = position.share_lag.unwrap_or(lag.end - offset).max(0);
        (totals.ends, totals.records) = (totals.ends.wrapping_add(lag.end), totals.records.saturating_add(records));
        if records > 0 {
            sum.age_ms = sum.age_ms.max(lag.age_ms);
            sum.retention_ratio = sum.retention_ratio.max(lag.retention_ratio);
        }
        history.count_expired(position.id.partition, offset, lag.start);
    }
    let change = if sum.unknown_partitions == 0 { history.change_until(totals) } else { None };
    TopicLag { records: totals.records as u64, expired_records: history.expired_records, change, ..sum }
}
