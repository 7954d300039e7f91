//! The last hour of a broker's traffic and of its groups' lag, in a fixed amount of memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use engine_runtime::stats::groups::GroupSample;

use super::summary::{LagPoint, NodeUsage, TrafficPoint};

/// The time between two traffic points. Their times are multiples of it, so that those of different nodes match.
pub(crate) const INTERVAL_MS: i64 = 2_000;
/// The age at which points are dropped.
pub(crate) const RETENTION_MS: i64 = 3_600_000;
/// The most traffic points in a response.
const MAX_TRAFFIC_POINTS: i64 = 150;
/// The range of the number of points in each series of lags.
const MIN_LAG_POINTS: usize = 12;
const MAX_LAG_POINTS: usize = 240;
/// The memory of a series without its points and names.
const SERIES_BYTES: usize = 160;

/// A broker's current load and its earlier traffic.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    pub(crate) usage: Arc<NodeUsage>,
    points: VecDeque<TrafficPoint>,
}

impl TrafficHistory {
    pub(crate) fn push(&mut self, point: TrafficPoint) {
        // The wall clock may have been set back.
        self.points.retain(|it| (point.time_ms - RETENTION_MS..point.time_ms).contains(&it.time_ms));
        self.points.push_back(point);
    }

    /// Returns the last `window_ms` before `now_ms`. For a long window, each point is the average of several.
    pub(crate) fn window(&mut self, now_ms: i64, window_ms: i64) -> Vec<TrafficPoint> {
        let step_ms =
            (window_ms.clamp(1, RETENTION_MS) - 1) / (MAX_TRAFFIC_POINTS * INTERVAL_MS) * INTERVAL_MS + INTERVAL_MS;
        let points = self.points.make_contiguous();
        let recent = &points[points.partition_point(|it| it.time_ms < now_ms - window_ms)..];
        let average = |points: &[TrafficPoint]| {
            let mean = |select: fn(&TrafficPoint) -> u64| points.iter().map(select).sum::<u64>() / points.len() as u64;
            TrafficPoint {
                time_ms: points[0].time_ms / step_ms * step_ms,
                bytes_in_per_s: mean(|it| it.bytes_in_per_s),
                bytes_out_per_s: mean(|it| it.bytes_out_per_s),
                produce_p99_us: points.iter().filter_map(|it| it.produce_p99_us).max(),
            }
        };
        recent.chunk_by(|one, next| one.time_ms / step_ms == next.time_ms / step_ms).map(average).collect()
    }
}

/// The lag in records and its age in seconds, or NaN if the lag was unknown.
type Lag = (f32, f32);

/// A group's lag in one topic. The points belong to the last times of the history.
#[derive(Debug)]
struct Series {
    topic: Box<str>,
    points: Vec<Lag>,
}

/// The lag of the groups that a broker coordinates. It is kept per topic, because a reader may not see all topics.
///
/// All series share one list of times. With more series, each gets fewer points. To make space, the history drops the
/// time whose neighbours are closest relative to its age, so that recent points stay dense and old ones become sparse.
#[derive(Debug, Default)]
pub struct LagHistory {
    times_ms: Vec<i64>,
    groups: BTreeMap<Arc<str>, Vec<Series>>,
}

impl LagHistory {
    /// Adds a point for each of `samples`, and forgets all other groups. Returns the memory in use, which is at most
    /// `max_bytes`: a group that does not fit with [`MIN_LAG_POINTS`] is left out.
    pub(crate) fn record<'s>(
        &mut self,
        now_ms: i64,
        samples: impl Iterator<Item = &'s GroupSample>,
        max_bytes: usize,
    ) -> usize {
        if self.times_ms.last().is_some_and(|last| *last >= now_ms) {
            *self = LagHistory::default();
        }
        let (mut before, mut fixed_bytes, mut series) = (std::mem::take(&mut self.groups), 0, 0);
        for sample in samples.filter(|sample| !sample.topics.is_empty()) {
            let bytes = sample.id.len() + sample.topics.iter().map(|it| SERIES_BYTES + it.topic.len()).sum::<usize>();
            if fixed_bytes + bytes + (series + sample.topics.len()) * MIN_LAG_POINTS * size_of::<Lag>() > max_bytes {
                continue;
            }
            (fixed_bytes, series) = (fixed_bytes + bytes, series + sample.topics.len());
            let old = before.remove(&sample.id).into_iter().flatten();
            let mut old: BTreeMap<_, _> = old.map(|it| (it.topic, it.points)).collect();
            let topics = sample.topics.iter().map(|lag| {
                let (topic, mut points) =
                    old.remove_entry(&*lag.topic).unwrap_or_else(|| ((*lag.topic).into(), Vec::new()));
                points.reserve_exact(1);
                points.push((
                    if lag.unknown_partitions == 0 { lag.records as f32 } else { f32::NAN },
                    lag.age_ms as f32 / 1e3,
                ));
                Series { topic, points }
            });
            self.groups.insert(sample.id.clone(), topics.collect());
        }
        self.times_ms.push(now_ms);
        let max_points = ((max_bytes - fixed_bytes) / series.max(1) / size_of::<Lag>()).min(MAX_LAG_POINTS);
        while self.times_ms[0] < now_ms - RETENTION_MS {
            self.remove_time(0);
        }
        while self.times_ms.len() > max_points.max(MIN_LAG_POINTS) {
            let times = &self.times_ms;
            let gap = |at: &usize| (times[at + 1] - times[at - 1]) as f64 / (now_ms - times[*at]) as f64;
            let closest = (1..times.len() - 1).min_by(|one, other| gap(one).total_cmp(&gap(other)));
            self.remove_time(closest.expect("there are more than two times"));
        }
        fixed_bytes + series * self.times_ms.len() * size_of::<Lag>()
    }

    fn remove_time(&mut self, at: usize) {
        let from_end = self.times_ms.len() - at;
        self.times_ms.remove(at);
        for Series { points, .. } in self.groups.values_mut().flatten() {
            if let Some(at) = points.len().checked_sub(from_end) {
                points.remove(at);
                points.shrink_to(points.len() + 1);
            }
        }
    }

    /// Returns the lag of `group` in the topics that `is_visible` accepts, at the times at which it was known.
    pub(crate) fn of_group(&self, group: &str, is_visible: impl Fn(&str) -> bool) -> Vec<LagPoint> {
        let mut sums: Vec<Option<(f64, f32)>> = vec![None; self.times_ms.len()];
        for series in self.groups.get(group).into_iter().flatten().filter(|series| is_visible(&series.topic)) {
            for (sum, (records, age_s)) in sums.iter_mut().rev().zip(series.points.iter().rev()) {
                let sum = sum.get_or_insert_default();
                *sum = (sum.0 + f64::from(*records), sum.1.max(*age_s));
            }
        }
        let point = |(time_ms, sum): (&i64, Option<(f64, f32)>)| {
            let (records, age_s) = sum.filter(|(records, _)| !records.is_nan())?;
            Some(LagPoint { time_ms: *time_ms, lag: records as u64, age_ms: (age_s * 1e3) as u64 })
        };
        self.times_ms.iter().zip(sums).filter_map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::stats::groups::TopicLag;

    use super::*;

    fn group(id: &str, lags: &[(&str, u64)]) -> GroupSample {
        let topic = |(topic, records): &(&str, u64)| TopicLag {
            topic: (*topic).into(),
            records: *records,
            ..TopicLag::default()
        };
        GroupSample { id: id.into(), topics: lags.iter().map(topic).collect(), ..GroupSample::default() }
    }

    #[test]
    fn thinned_points_keep_their_times_and_cover_the_hour() {
        let mut history = LagHistory::default();
        for second in (5..=7_200).step_by(5) {
            let lags = [("a", second), ("late", 1_000_000)];
            let sample = group("g", &lags[..if second > 7_000 { 2 } else { 1 }]);
            history.record(second as i64 * 1000, [&sample].into_iter(), 1 << 20);
        }
        let points = history.of_group("g", |topic| topic == "a");
        assert!(points.iter().all(|it| it.lag as i64 * 1000 == it.time_ms));
        assert!(points.len() <= MAX_LAG_POINTS && (3_600_000..3_900_000).contains(&points[0].time_ms), "{points:?}");
        assert_eq!(points[points.len() - 2].time_ms, 7_195_000);
        assert!(history.of_group("g", |_| true).iter().all(|it| (it.lag > 1_000_000) == (it.time_ms > 7_000_000)));
        assert_eq!(history.of_group("g", |_| false), []);
    }

    #[test]
    fn many_groups_stay_within_the_limit() {
        let samples = Vec::from_iter((0..1_000).map(|number| group(&format!("g{number}"), &[("t", 1)])));
        let mut history = LagHistory::default();
        for time_ms in 1..100 {
            assert!(history.record(time_ms, samples.iter(), 100_000) <= 100_000);
        }
        assert_eq!(history.of_group("g0", |_| true).len(), MIN_LAG_POINTS);
        assert_eq!(history.of_group("g999", |_| true), []);
    }

    #[test]
    fn a_long_window_is_averaged() {
        let mut history = TrafficHistory::default();
        for tick in 0..3_600 {
            let bytes_in_per_s = tick as u64 % 2 * 10;
            history.push(TrafficPoint { time_ms: tick * INTERVAL_MS, bytes_in_per_s, ..TrafficPoint::default() });
        }
        let hour = history.window(3_600 * INTERVAL_MS, RETENTION_MS);
        assert_eq!((hour.len(), hour[0].bytes_in_per_s), (150, 5));
        assert_eq!(history.window(3_600 * INTERVAL_MS, 60_000).len(), 30);
    }
}
