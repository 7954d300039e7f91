//! Measures the lag of groups at the partition leaders, and its trend.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine::node::group_lag::{LagRequest, LagResponse, MAX_BODY_BYTES, MAX_OFFSETS};
use engine::protocol::ApiKey;
use engine::shard::message::PartitionLag;
use engine::stats::groups::LagChange;
use serde::Serialize;

use super::{GroupDescription, GroupKind, GroupPartition};
use crate::admin::offsets::OffsetSpec;
use crate::admin::routing::omitted;
use crate::admin::{AdminClient, AdminResult, ErrorKind, Results, Target, TopicPartition, check_resource};

/// The default `auto.commit.interval.ms`. The lag of a consumer that keeps up varies by the records of this time.
const COMMIT_INTERVAL_MS: f64 = 5_000.0;
/// The most JSON bytes of one offset in a request, and of a topic's entry without its name.
const OFFSET_BYTES: usize = 40;
/// Stands for a missing committed offset. Its lag is not used, but the partition's offsets are.
const NO_OFFSET: i64 = i64::MAX;

/// The direction in which a group's lag is changing.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "direction", rename_all = "snake_case")]
pub(crate) enum LagTrend {
    Steady,
    Rising { records_per_s: f64 },
    Falling { records_per_s: f64, caught_up_in_ms: u64 },
}

impl LagTrend {
    /// Returns the trend of a group that is `lag` records behind, from the `changes` in its topics.
    fn of(changes: &[LagChange], lag: i64) -> Option<LagTrend> {
        let (mut growth, mut noise) = (0.0, 0.0);
        for change in changes {
            let window_ms = change.window_ms.max(1) as f64;
            growth += change.growth as f64 * 1000.0 / window_ms;
            noise += change.produced.max(0) as f64 * 1000.0 / window_ms * (COMMIT_INTERVAL_MS / window_ms).min(0.5);
        }
        match () {
            () if changes.is_empty() || lag <= 0 => None,
            () if growth.abs() <= noise => Some(LagTrend::Steady),
            () if growth > 0.0 => Some(LagTrend::Rising { records_per_s: growth }),
            () => Some(LagTrend::Falling {
                records_per_s: -growth,
                caught_up_in_ms: (lag as f64 * 1000.0 / -growth) as u64,
            }),
        }
    }

    /// Returns the trend between two descriptions of a group that were made `elapsed` apart.
    pub(crate) fn between(before: &GroupDescription, after: &GroupDescription, elapsed: Duration) -> Option<LagTrend> {
        let known = |it: &GroupPartition| Some((it.id(), (it.end?, it.lag?)));
        let earlier: BTreeMap<_, _> = before.partitions.iter().filter_map(known).collect();
        let changes = after.partitions.iter().filter_map(known).filter_map(|(id, (end, lag))| {
            let (earlier_end, earlier_lag) = earlier.get(&id)?;
            let (produced, growth) = (end.saturating_sub(*earlier_end), lag.max(0) - earlier_lag.max(&0));
            Some(LagChange { window_ms: elapsed.as_millis() as u64, produced, growth })
        });
        LagTrend::of(&Vec::from_iter(changes), after.lag?)
    }
}

/// The offsets of one partition that groups have committed, with the lag at each.
type Lags = BTreeMap<i64, PartitionLag>;

impl AdminClient {
    /// Fills in the lag of `groups` and their partitions. A broker that cannot report ages is asked only for its high
    /// watermarks.
    pub(crate) fn measure_lag(&self, groups: &mut [GroupDescription]) -> AdminResult<()> {
        let mut wanted: BTreeMap<TopicPartition, BTreeSet<i64>> = BTreeMap::new();
        for it in groups.iter().flat_map(|group| &group.partitions) {
            wanted.entry(it.id()).or_default().insert(it.committed.unwrap_or(NO_OFFSET));
        }
        let lags = self.per_leader(wanted.keys().cloned(), |leader, ids| self.ask_leader(leader, ids, &wanted))?;
        let unsupported = lags.iter().filter(|(_, it)| it.as_ref().is_err_and(|it| it.kind == ErrorKind::Unsupported));
        let ends = self.list_offsets(unsupported.map(|(id, _)| id.clone()), OffsetSpec::Latest)?;
        for group in groups {
            for it in &mut group.partitions {
                let id = it.id();
                let lag = lags[&id].as_ref().map(|lags| lags[&it.committed.unwrap_or(NO_OFFSET)]);
                match ends.get(&id).map_or(lag.map(|lag| lag.end), |end| end.as_ref().map(|end| end.offset)) {
                    Ok(end) => it.set_lag(group.kind, end, lag.ok()),
                    Err(error) => it.error = Some(error.message.clone()),
                }
            }
            let partitions = &group.partitions;
            group.lag = partitions.iter().filter_map(|it| Some(it.lag?.max(0))).reduce(i64::saturating_add);
            group.age_ms = partitions.iter().filter_map(|it| it.age_ms).max();
            let mut failed = partitions.iter().filter_map(|it| Some((it.id(), it.error.as_ref()?)));
            group.error = failed.next().map(|(id, error)| match failed.count() {
                0 => format!("The lag in {id} is unknown: {error}"),
                others => format!("The lag in {id} and {others} more is unknown: {error}"),
            });
        }
        Ok(())
    }

    /// Asks `leader` for the lag at all `wanted` offsets of its partitions `ids`, in as few requests as it accepts.
    fn ask_leader(
        &self,
        leader: i32,
        ids: &[TopicPartition],
        wanted: &BTreeMap<TopicPartition, BTreeSet<i64>>,
    ) -> AdminResult<Results<TopicPartition, Lags>> {
        let mut results: Results<_, _> = ids.iter().map(|id| (id.clone(), Ok(Lags::new()))).collect();
        let mut remaining = ids.iter().flat_map(|id| wanted[id].iter().map(move |offset| (id, *offset))).peekable();
        while remaining.peek().is_some() {
            let (mut request, mut asked, mut bytes) = (LagRequest::default(), Vec::new(), 0);
            // The last addition, with a topic name of 249 bytes, must still fit.
            while let Some((id, offset)) =
                remaining.next_if(|_| asked.len() < MAX_OFFSETS && bytes + 512 < MAX_BODY_BYTES)
            {
                match request.offsets.last_mut().filter(|(topic, _)| *topic == id.topic) {
                    Some((_, offsets)) => offsets.push((id.partition, offset)),
                    None => {
                        request.offsets.push((id.topic.clone(), vec![(id.partition, offset)]));
                        bytes += id.topic.len() + OFFSET_BYTES;
                    }
                }
                bytes += OFFSET_BYTES;
                asked.push((id, offset));
            }
            let response: LagResponse = self.read_json(Target::Broker(leader), ApiKey::CorelogLag, &request)?;
            if response.offsets.len() != asked.len() {
                return Err(omitted());
            }
            for ((id, offset), lag) in asked.into_iter().zip(response.offsets) {
                let result = results.get_mut(id).expect("every asked partition has a result");
                match (lag, &mut *result) {
                    (Ok(lag), Ok(lags)) => drop(lags.insert(offset, lag)),
                    (Ok(_), Err(_)) => {}
                    (Err(code), _) => {
                        *result = check_resource(ApiKey::ListOffsets, &id.topic, code, None).and(Err(omitted()))
                    }
                }
            }
        }
        Ok(results)
    }

    /// Returns the trend that the group's coordinator has observed over at least two commit intervals.
    pub(super) fn lag_trend(&self, group: &GroupDescription) -> Option<LagTrend> {
        let lag = group.lag.filter(|lag| *lag > 0)?;
        let request = LagRequest { group: Some(group.name.clone()), ..LagRequest::default() };
        let mut response: LagResponse =
            self.read_json(Target::Broker(group.coordinator), ApiKey::CorelogLag, &request).ok()?;
        response.changes.retain(|change| change.window_ms as f64 >= 2.0 * COMMIT_INTERVAL_MS);
        LagTrend::of(&response.changes, lag)
    }
}

impl GroupPartition {
    fn set_lag(&mut self, kind: GroupKind, end: i64, measured: Option<PartitionLag>) {
        (self.end, self.start, self.stable_end) =
            (Some(end), measured.map(|it| it.start), measured.map(|it| it.stable_end));
        let Some(committed) = self.committed else { return };
        // A share group's lag comes with its offsets, if the broker knows it.
        let share_lag = self.lag.filter(|_| kind == GroupKind::Share);
        self.lag = share_lag.or(Some(end.saturating_sub(committed)));
        if let Some(measured) = measured {
            let is_done = share_lag == Some(0);
            self.age_ms = Some(if is_done { 0 } else { measured.age_ms });
            self.retention_ratio = Some(if is_done { 0.0 } else { measured.retention_ratio });
            self.is_age_estimate = measured.is_estimate && !is_done;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trend_ignores_the_rhythm_of_commits() {
        let trend = |produced, growth| LagTrend::of(&[LagChange { window_ms: 50_000, produced, growth }], 12_000);
        assert_eq!([trend(50_000, 4_900), trend(50_000, -4_900), trend(0, 0)], [Some(LagTrend::Steady); 3]);
        assert_eq!(trend(50_000, 50_000), Some(LagTrend::Rising { records_per_s: 1_000.0 }));
        assert_eq!(trend(0, -5_000), Some(LagTrend::Falling { records_per_s: 100.0, caught_up_in_ms: 120_000 }));
        assert_eq!(LagTrend::of(&[], 1), None);
    }
}
