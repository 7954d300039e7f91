//! Measures the lag of groups in the background, and defines the bodies of the CorelogLag API.
//!
//! Each shard runs one [`LagMonitor`] for the groups that it coordinates. A round takes the groups a page at a time,
//! asks the partition leaders with one request per leading shard, and ends by publishing all results in the core's
//! [statistics](engine_runtime::stats::groups). Readers of the results therefore never wait for a shard or another
//! broker.

pub(super) mod backlog;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use engine_coordinator::group::GroupRequest;
use engine_coordinator::group::baselines::{Baseline, BaselineOffsets};
use engine_coordinator::group::positions::{GroupPositions, Position};
use engine_runtime::io::{Instant, YieldBudget};
use engine_runtime::memory::Loan;
use engine_runtime::stats::groups::{GroupSample, LagChange, TopicLag};
use engine_storage::shard::message::{MAX_LAG_OFFSETS, PartitionId, PartitionLag};
use serde::{Deserialize, Serialize};
use wire::protocol::Uuid;

pub use self::backlog::{Backlog, GroupLag, GroupPartitionLag, report, report_bytes};
use super::{Core, coordinators};

/// The most offsets in one CorelogLag request.
pub const MAX_OFFSETS: usize = MAX_LAG_OFFSETS;
/// The most groups in one CorelogLag request.
pub const MAX_GROUPS: usize = 500;
/// The largest body of a CorelogLag request, in bytes. The permissions depend on the body, so any client can have it
/// parsed.
pub const MAX_BODY_BYTES: usize = 128 << 10;
/// The shortest pause between two rounds.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The pause per measured offset. It keeps the monitor at about a hundredth of a core if there are very many.
const INTERVAL_PER_OFFSET: Duration = Duration::from_micros(100);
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
    /// Groups that the broker coordinates, at most [`MAX_GROUPS`], to get their lag in each partition.
    pub groups: Vec<String>,
    /// The number of partitions to leave out of the first of `groups`; see [`GroupLag::next_skip`].
    pub skip: usize,
    /// A topic and a partition index. The first of `groups` is reported only in the partitions after that one.
    pub after: Option<(String, i32)>,
    /// The most partitions to report, if that is fewer than a response can hold.
    pub limit: Option<usize>,
}

/// The body of a CorelogLag response.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LagResponse {
    /// The lag or a Kafka error code for each offset, in request order.
    pub offsets: Vec<Result<PartitionLag, i16>>,
    /// The change of the group's lag in each topic that the client may describe, as far as it is known.
    pub changes: Vec<LagChange>,
    /// The lag or a Kafka error code for the first of the requested groups, in order. A response has a limited size, so
    /// the client must ask again for the others.
    pub groups: Vec<Result<GroupLag, i16>>,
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
    /// The brokers that have not answered in time. They are not asked again in this round.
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
                    self.measure_page(coordinator, page, &mut round).await;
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

    async fn measure_page(&mut self, at: PartitionId, page: Vec<GroupPositions>, round: &mut Round) {
        let Ok(measured) = backlog::measure(&self.core, &Vec::from_iter(&page), &mut round.unresponsive).await else {
            return;
        };
        let (image, now, yield_budget) = (self.core.image(), self.core.io().now(), YieldBudget::new(self.core.io()));
        let mut baselines = Vec::new();
        for (GroupPositions { id, state, members, epoch, partitions, .. }, lags) in page.into_iter().zip(measured) {
            let mut sample = GroupSample { id: id.into(), state, members, epoch, topics: Vec::new() };
            let mut rest = &lags[..];
            for positions in partitions.chunk_by(|one, next| one.topic_id == next.topic_id) {
                yield_budget.spend(1 + positions.len() / 16).await;
                let lags = rest.split_off(..positions.len()).expect("every partition has a lag");
                let Some(topic) = image.topics.get(&positions[0].topic_id) else { continue };
                baselines.extend(found_baselines(&sample.id, positions, lags));
                let key = (sample.id.clone(), topic.id);
                let mut history = self.history.remove(&key).unwrap_or_default();
                sample.topics.push(summarize(&topic.name, lags, &mut history, now));
                round.bytes += TOPIC_BYTES + 2 * topic.name.len() + 32 * history.counted_starts.len();
                round.history.insert(key, history);
            }
            round.offsets = round.offsets.saturating_add(1 + partitions.len() as u32);
            round.bytes += 2 * (size_of::<GroupSample>() + sample.id.len());
            round.samples.push(sample);
        }
        if !baselines.is_empty() {
            // Append times lose precision as they age, so the offsets are stored now. The next round repairs a failure.
            let request = engine_coordinator::Request::Group(GroupRequest::SetBaselines(baselines));
            drop(coordinators::send_to_partition(&self.core, at, request));
        }
    }
}

/// Returns the offsets that the leaders of one topic have derived from the time of the group's baselines, if any.
fn found_baselines(group: &str, positions: &[Position], lags: &[GroupPartitionLag]) -> Option<BaselineOffsets> {
    let mut found = None;
    for (position, lag) in positions.iter().zip(lags).filter(|(_, lag)| lag.committed.is_none()) {
        let (Some(Baseline::Time(time_ms)), Ok(backlog)) = (position.baseline, lag.backlog) else { continue };
        let topic_id = position.topic_id;
        let empty = || BaselineOffsets { group: group.to_owned(), topic_id, time_ms, offsets: Vec::new() };
        found.get_or_insert_with(empty).offsets.push((position.partition, backlog.leader.offset));
    }
    found
}

/// Combines a group's `lags` in the partitions of `topic`.
fn summarize(topic: &str, lags: &[GroupPartitionLag], history: &mut TopicHistory, now: Instant) -> TopicLag {
    let mut sum = TopicLag { topic: topic.to_owned(), ..TopicLag::default() };
    let mut totals = Totals { at: now, partitions: lags.len(), ends: 0, records: 0 };
    for lag in lags {
        let Ok(Backlog { records, not_started, leader }) = lag.backlog else {
            sum.unknown_partitions += 1;
            continue;
        };
        let records = records.max(0);
        totals.ends = totals.ends.wrapping_add(leader.end);
        totals.records = totals.records.saturating_add(records);
        if lag.committed.is_some() {
            sum.records_after_commits = sum.records_after_commits.saturating_add(records as u64);
        }
        sum.not_started = sum.not_started.saturating_add(not_started as u64);
        sum.age_ms = sum.age_ms.max(leader.age_ms);
        sum.retention_ratio = sum.retention_ratio.max(leader.retention_ratio);
        history.count_expired(lag.partition, leader.offset, leader.start);
    }
    let change = if sum.unknown_partitions == 0 { history.change_until(totals) } else { None };
    TopicLag { records: totals.records as u64, expired_records: history.expired_records, change, ..sum }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default()
            .with::<LagRequest>("the request")
            .with::<LagResponse>("the response")
            .check("api-lag");
    }
}
