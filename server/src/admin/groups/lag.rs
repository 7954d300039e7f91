//! Gets the lag of groups and its trend from their coordinators.

use std::collections::BTreeMap;
use std::time::Duration;

use engine::node::group_lag::{
    Backlog, GroupLag, GroupPartitionLag, LagRequest, LagResponse, MAX_BODY_BYTES, MAX_GROUPS,
};
use engine_runtime::stats::groups::LagChange;
use serde::Serialize;
use wire::protocol::{ApiKey, ErrorCode};

use super::{GroupDescription, GroupKind, GroupPartition, PARTITION_BYTES};
use crate::admin::clock::Backoff;
use crate::admin::offsets::OffsetSpec;
use crate::admin::routing::{ELECTION_WAIT, omitted};
use crate::admin::{
    AdminClient, AdminResult, CoordinatorType, ErrorKind, Results, Target, TopicPartition, check_resource,
};

/// The default `auto.commit.interval.ms`. The lag of a consumer that keeps up varies by the records of this time.
const COMMIT_INTERVAL_MS: f64 = 5_000.0;
/// The most JSON bytes of a request without its group ids.
const REQUEST_OVERHEAD_BYTES: usize = 128;

/// The direction in which a group's lag is changing.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "direction", rename_all = "snake_case")]
pub(crate) enum LagTrend {
    Steady,
    Rising {
        records_per_s: f64,
    },
    Falling {
        records_per_s: f64,
        /// Null while records are not started, because the group may or may not read them.
        caught_up_in_ms: Option<u64>,
    },
}

impl LagTrend {
    /// Returns the trend of a `lag` that falls by `records_per_s`, in a group with `not_started` older records.
    pub(crate) fn falling(records_per_s: f64, lag: i64, not_started: i64) -> LagTrend {
        let caught_up_in_ms = (not_started == 0).then_some((lag as f64 * 1000.0 / records_per_s) as u64);
        LagTrend::Falling { records_per_s, caught_up_in_ms }
    }

    /// Returns the trend of a group that is `lag` records behind, from the `changes` in its topics.
    fn of(changes: &[LagChange], lag: i64, not_started: i64) -> Option<LagTrend> {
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
            () => Some(LagTrend::falling(-growth, lag, not_started)),
        }
    }

    /// Returns the trend between two descriptions of a group that were made `elapsed` apart. It is unknown if the lag
    /// of a partition is.
    pub(crate) fn between(before: &GroupDescription, after: &GroupDescription, elapsed: Duration) -> Option<LagTrend> {
        if before.error.is_some() || after.error.is_some() {
            return None;
        }
        let known = |it: &GroupPartition| Some((it.id(), (it.end?, it.lag?)));
        let earlier: BTreeMap<_, _> = before.partitions.iter().filter_map(known).collect();
        let changes = after.partitions.iter().filter_map(known).filter_map(|(id, (end, lag))| {
            let (earlier_end, earlier_lag) = earlier.get(&id)?;
            let (produced, growth) = (end.saturating_sub(*earlier_end), lag.max(0) - earlier_lag.max(&0));
            Some(LagChange { window_ms: elapsed.as_millis() as u64, produced, growth })
        });
        LagTrend::of(&Vec::from_iter(changes), after.lag?, after.not_started)
    }
}

/// A coordinator's report on the partitions of one group.
type Lags = BTreeMap<TopicPartition, GroupPartitionLag>;

fn lags_in(report: GroupLag) -> impl Iterator<Item = (TopicPartition, GroupPartitionLag)> {
    let topics = report.topics.into_iter();
    topics.flat_map(|(topic, lags)| lags.into_iter().map(move |it| (TopicPartition::new(&topic, it.partition), it)))
}

/// Returns true if a partition's lag may be known soon, for example after a change of its leader.
fn is_transient(lag: &GroupPartitionLag) -> bool {
    lag.backlog.err().and_then(ErrorCode::from_code).is_some_and(|error| error.retriable())
}

impl AdminClient {
    /// Returns the group `name` with its lag, and thus also with the partitions in which it has only a baseline.
    pub(crate) fn measured_group(&self, name: &str) -> AdminResult<GroupDescription> {
        let mut group = self.existing_group(name)?;
        self.measure_lag(std::slice::from_mut(&mut group))?;
        Ok(group)
    }

    /// Like [`AdminClient::measured_group`], with at least the first `limit` partitions after `after`, if there are
    /// that many. Also returns the number of all partitions. The group's sums cover only the returned ones.
    pub(crate) fn measured_group_part(
        &self,
        name: &str,
        after: Option<&TopicPartition>,
        limit: usize,
    ) -> AdminResult<(GroupDescription, usize)> {
        let request = LagRequest {
            groups: vec![name.to_owned()],
            after: after.map(|it| (it.topic.clone(), it.partition)),
            limit: Some(limit),
            ..LagRequest::default()
        };
        let ask = |broker, _: &[String]| Ok([(name.to_owned(), self.ask_for_part(broker, &request))].into());
        let part = self.per_coordinator(CoordinatorType::Group, [name.to_owned()], ask)?.into_values().next();
        match part {
            Some(Ok(Some(part))) => Ok(part),
            Some(Err(error)) if error.kind == ErrorKind::Overloaded => Err(error),
            // The whole description has the rules for a missing group, report or partition leader.
            _ => self.measured_group(name).map(|group| {
                let total = group.partitions.len();
                (group, total)
            }),
        }
    }

    /// Returns `None` unless the coordinator `broker` has the lag of each requested partition, or a final error for it.
    fn ask_for_part(&self, broker: i32, request: &LagRequest) -> AdminResult<Option<(GroupDescription, usize)>> {
        let mut response: LagResponse = self.read_json(Target::Broker(broker), ApiKey::CorelogLag, request)?;
        let Some(Ok(report @ GroupLag { total: Some(total), next_skip, .. })) = response.groups.pop() else {
            return Ok(None);
        };
        let topics = report.topics.iter().map(|(topic, lags)| (topic.as_str(), 3 * lags.len()));
        self.reserve_entries(topics, PARTITION_BYTES)?;
        let lags = Lags::from_iter(lags_in(report));
        if lags.values().any(is_transient) {
            return Ok(None);
        }
        let after = request.after.as_ref().map(|(topic, index)| (topic.as_str(), *index));
        let last = next_skip.and(lags.keys().last()).map(|it| (it.topic.as_str(), it.partition));
        let mut groups = self.group_members(broker, &request.groups)?;
        for member in groups.values_mut().flatten().flat_map(|group| &mut group.members) {
            member.assignment.retain(|topic, indexes| {
                let is_in_part = |id| Some(id) > after && last.is_none_or(|last| id <= last);
                indexes.retain(|index| is_in_part((topic.as_str(), *index)));
                !indexes.is_empty()
            });
        }
        let position = |lag: &GroupPartitionLag| GroupPartition { committed: lag.committed, ..Default::default() };
        let positions = lags.iter().map(|(id, lag)| (id.clone(), position(lag))).collect();
        self.add_positions(&mut groups, [(request.groups[0].clone(), Ok(positions))].into())?;
        let mut group = groups.into_values().next().ok_or_else(omitted)??;
        group.set_reported_lags(lags);
        self.complete_lag(std::slice::from_mut(&mut group))?;
        let total = total.max(group.partitions.len());
        Ok(Some((group, total)))
    }

    /// Fills in the lag of `groups`, and adds the partitions without a committed offset. If a coordinator reports no
    /// lag, as in Apache Kafka, the leaders are asked for their high watermarks.
    pub(crate) fn measure_lag(&self, groups: &mut [GroupDescription]) -> AdminResult<()> {
        let mut reports = self.reported_lags(groups.iter().map(|group| group.name.clone()).collect())?;
        for group in groups.iter_mut() {
            match reports.remove(&group.name).unwrap_or_else(|| Err(omitted())) {
                Ok(lags) => group.set_reported_lags(lags),
                Err(error) if matches!(error.kind, ErrorKind::Unsupported | ErrorKind::NotFound) => {}
                Err(error) if error.kind == ErrorKind::Overloaded => return Err(error),
                Err(error) => group.error = Some(format!("The lag is unknown: {}", error.message)),
            }
        }
        self.complete_lag(groups)
    }

    /// Measures the partitions of `groups` on which no coordinator has reported, and sets the sums.
    fn complete_lag(&self, groups: &mut [GroupDescription]) -> AdminResult<()> {
        let is_unreported = |it: &GroupPartition| it.end.is_none() && it.error.is_none();
        let unreported = groups.iter().flat_map(|group| &group.partitions).filter(|it| is_unreported(it));
        let ends = self.list_offsets(unreported.map(GroupPartition::id), OffsetSpec::Latest)?;
        for group in groups {
            for it in group.partitions.iter_mut().filter(|it| is_unreported(it)) {
                match &ends[&it.id()] {
                    Ok(end) => it.set_end(group.kind, end.offset),
                    Err(error) => it.error = Some(error.message.clone()),
                }
            }
            let partitions = &group.partitions;
            group.lag = partitions.iter().filter_map(|it| Some(it.lag?.max(0))).reduce(i64::saturating_add);
            group.not_started = partitions.iter().map(|it| it.not_started).fold(0, i64::saturating_add);
            group.age_ms = partitions.iter().filter_map(|it| it.age_ms).max();
            let mut failed = partitions.iter().filter_map(|it| Some((it.id(), it.error.as_ref()?)));
            let error = failed.next().map(|(id, error)| match failed.count() {
                0 => format!("The lag in {id} is unknown: {error}"),
                others => format!("The lag in {id} and {others} more is unknown: {error}"),
            });
            group.error = error.or(group.error.take());
        }
        Ok(())
    }

    /// Returns the coordinators' reports on the groups `names`. Waits a few seconds for missing partition leaders.
    fn reported_lags(&self, mut names: Vec<String>) -> AdminResult<Results<String, Lags>> {
        let mut reports = Results::new();
        let mut backoff = Backoff::new(self.timeout().min(ELECTION_WAIT));
        loop {
            let ask = |broker, names: &[String]| self.ask_coordinator(broker, names);
            reports.extend(self.per_coordinator(CoordinatorType::Group, names.iter().cloned(), ask)?);
            names.retain(|name| reports[name].as_ref().is_ok_and(|lags: &Lags| lags.values().any(is_transient)));
            if names.is_empty() || !backoff.wait() {
                break;
            }
        }
        let partitions = reports.values().flatten().flat_map(Lags::keys).map(|id| (id.topic.as_str(), 2));
        self.reserve_entries(partitions, PARTITION_BYTES)?;
        Ok(reports)
    }

    /// Asks the coordinator `broker` for the lag of the groups `names`, in as few requests as it accepts.
    fn ask_coordinator(&self, broker: i32, mut names: &[String]) -> AdminResult<Results<String, Lags>> {
        let mut reports = Results::<String, Lags>::new();
        let mut skip = 0;
        while !names.is_empty() {
            let mut bytes = REQUEST_OVERHEAD_BYTES;
            let fitting = names.iter().take(MAX_GROUPS).take_while(|name| {
                bytes += serde_json::to_vec(name).expect("a string is serializable as JSON").len() + 1;
                bytes <= MAX_BODY_BYTES
            });
            let groups = names[..fitting.count().max(1)].to_vec();
            let request = LagRequest { groups, skip, ..LagRequest::default() };
            let response: LagResponse = self.read_json(Target::Broker(broker), ApiKey::CorelogLag, &request)?;
            let topics = response.groups.iter().flatten().flat_map(|report| &report.topics);
            let topics = topics.map(|(topic, partitions)| (&**topic, partitions.len()));
            self.reserve_entries(topics, 2 * size_of::<GroupPartitionLag>())?;
            if !(1..=request.groups.len()).contains(&response.groups.len()) {
                return Err(omitted());
            }
            for (name, report) in request.groups.into_iter().zip(response.groups) {
                let next_skip = report.as_ref().ok().and_then(|report| report.next_skip);
                let mut lags = reports.remove(&name).and_then(Result::ok).unwrap_or_default();
                let result = match report {
                    Ok(report) => {
                        lags.extend(lags_in(report));
                        Ok(lags)
                    }
                    Err(code) => check_resource(ApiKey::OffsetFetch, &name, code, None).and(Err(omitted())),
                };
                reports.insert(name, result);
                skip = next_skip.unwrap_or(0);
                if next_skip.is_some() {
                    break;
                }
                names = &names[1..];
            }
        }
        Ok(reports)
    }

    /// Returns the trend that the group's coordinator has observed over at least two commit intervals.
    pub(super) fn lag_trend(&self, group: &GroupDescription) -> Option<LagTrend> {
        let lag = group.lag.filter(|lag| *lag > 0 && group.error.is_none())?;
        let request = LagRequest { group: Some(group.name.clone()), ..LagRequest::default() };
        let mut response: LagResponse =
            self.read_json(Target::Broker(group.coordinator), ApiKey::CorelogLag, &request).ok()?;
        response.changes.retain(|change| change.window_ms as f64 >= 2.0 * COMMIT_INTERVAL_MS);
        // The window of the coordinator may include consumers that have stopped since.
        let is_committing = |it: &GroupPartition| it.idle_ms.is_some_and(|ms| ms as f64 <= COMMIT_INTERVAL_MS);
        let is_consuming =
            !group.members.is_empty() || group.protocol_type.is_empty() && group.partitions.iter().any(is_committing);
        LagTrend::of(&response.changes, lag, group.not_started)
            .filter(|it| is_consuming || !matches!(it, LagTrend::Falling { .. }))
    }
}

impl GroupDescription {
    fn set_reported_lags(&mut self, lags: Lags) {
        let mut partitions = BTreeMap::from_iter(self.partitions.drain(..).map(|it| (it.id(), it)));
        for (id, lag) in lags {
            let checked = lag
                .backlog
                .or_else(|code| check_resource(ApiKey::ListOffsets, &id.topic, code, None).and(Err(omitted())));
            let partition = partitions.entry(id).or_default();
            partition.idle_ms = lag.idle_ms;
            match checked {
                Ok(backlog) => partition.set_backlog(lag.committed, backlog),
                Err(error) => partition.error = Some(error.message),
            }
        }
        self.set_partitions(partitions);
    }
}

impl GroupPartition {
    fn set_backlog(&mut self, committed: Option<i64>, Backlog { records, not_started, leader }: Backlog) {
        *self = GroupPartition {
            committed,
            lag_from: Some(leader.offset),
            end: Some(leader.end),
            lag: Some(records),
            not_started,
            start: Some(leader.start),
            stable_end: Some(leader.stable_end),
            age_ms: Some(leader.age_ms),
            is_age_estimate: leader.is_estimate,
            retention_ratio: Some(leader.retention_ratio),
            error: None,
            ..std::mem::take(self)
        };
    }

    /// Sets the lag as Kafka's tools compute it, from the high watermark `end`.
    fn set_end(&mut self, kind: GroupKind, end: i64) {
        self.end = Some(end);
        self.lag_from = self.committed;
        // A share group's lag comes with its offsets, if the broker knows it.
        let share_lag = self.lag.filter(|_| kind == GroupKind::Share);
        self.lag = self.committed.map(|committed| share_lag.unwrap_or(end.saturating_sub(committed)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trend_ignores_the_rhythm_of_commits() {
        let trend = |produced, growth| LagTrend::of(&[LagChange { window_ms: 50_000, produced, growth }], 12_000, 0);
        assert_eq!([trend(50_000, 4_900), trend(50_000, -4_900), trend(0, 0)], [Some(LagTrend::Steady); 3]);
        assert_eq!(trend(50_000, 50_000), Some(LagTrend::Rising { records_per_s: 1_000.0 }));
        assert_eq!(trend(0, -5_000), Some(LagTrend::Falling { records_per_s: 100.0, caught_up_in_ms: Some(120_000) }));
        assert_eq!(LagTrend::of(&[], 1, 0), None);
    }

    #[test]
    fn there_is_no_forecast_while_records_are_not_started() {
        let trend = LagTrend::of(&[LagChange { window_ms: 50_000, produced: 0, growth: -5_000 }], 12_000, 1);
        assert_eq!(trend, Some(LagTrend::Falling { records_per_s: 100.0, caught_up_in_ms: None }));
    }
}
