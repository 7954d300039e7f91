//! Turns samples of the brokers' counters into the load of each core and disk.
//!
//! Two consecutive samples of a broker give the rates of one interval, on the broker's clock. The load in any period of
//! the run is the mean of those rates, weighted by how much of the period each interval covers. An interval in which the
//! broker restarted has no rates.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

use super::contention::{Contention, CpuShares, OwnLoad};
use super::stats::{Core, CpuQuota, CpuTimes, Disk, Follower, NodeStats};
use crate::result::{ClusterLoad, CoreLoad, CpuQuotaLoad, DiskLoad, LostTime, per};

/// The most columns of the heat map.
const MAX_COLUMNS: usize = 60;

/// The samples of one broker, each with its time in seconds since the start of the run.
pub(crate) struct Samples {
    pub(crate) host: IpAddr,
    pub(crate) taken: Vec<(f64, NodeStats)>,
}

impl Samples {
    /// Returns the mean over `period` of a value that `of` computes from the samples before and after an interval.
    fn mean(&self, period: &Range<f64>, of: impl Fn(&NodeStats, &NodeStats) -> Option<f64>) -> Option<f64> {
        let mut sum = 0.0;
        let mut covered = 0.0;
        for ((from, before), (to, after)) in self.taken.iter().zip(self.taken.iter().skip(1)) {
            let overlap = to.min(period.end) - from.max(period.start);
            if overlap > 0.0
                && before.start_time_ms == after.start_time_ms
                && let Some(value) = of(before, after)
            {
                sum += value * overlap;
                covered += overlap;
            }
        }
        per(sum, covered)
    }

    /// Returns by how much a counter rose per second in `period`.
    fn rate(&self, period: &Range<f64>, counter: impl Fn(&NodeStats) -> Option<u64>) -> f64 {
        let rate =
            self.mean(period, |before, after| per(increase(counter(before)?, counter(after)?), seconds(before, after)));
        rate.unwrap_or(0.0)
    }

    pub(super) fn cpu_times(&self) -> Option<&CpuTimes> {
        self.taken.iter().rev().find_map(|(_, stats)| stats.cpu_times.as_ref())
    }

    /// Returns by how much a counter of the kernel rose per microsecond in `period`.
    pub(crate) fn cpu_share(&self, period: &Range<f64>, counter: impl Fn(&CpuTimes) -> Option<u64>) -> Option<f64> {
        self.mean(period, |before, after| {
            let before = before.cpu_times.as_ref()?;
            let after = after.cpu_times.as_ref()?;
            per(increase(counter(before)?, counter(after)?), increase(before.uptime_us, after.uptime_us))
        })
    }

    /// Returns the CPU quota that stopped the broker most often.
    fn cpu_quota(&self, period: &Range<f64>, broker: i32) -> Option<CpuQuotaLoad> {
        let load = |(index, quota): (usize, &CpuQuota)| {
            let rate = |counter: fn(&CpuQuota) -> u64| self.cpu_share(period, |it| it.quotas.get(index).map(counter));
            let throttled = per(rate(|it| it.throttled_periods)?, rate(|it| it.periods)?)?.min(1.0);
            Some(CpuQuotaLoad { broker, cpus: quota.millicpus as f64 / 1e3, throttled })
        };
        self.cpu_times()?.quotas.iter().enumerate().filter_map(load).max_by(|a, b| a.throttled.total_cmp(&b.throttled))
    }

    /// Returns the longest share of `period` for which a shard waited for `follower`, if records were sent to it.
    fn wait_for(&self, period: &Range<f64>, follower: &Follower) -> Option<f64> {
        let rate = |counter: &dyn Fn(&Follower) -> Option<u64>| {
            self.rate(period, |stats| counter(stats.followers.iter().find(|it| it.node_id == follower.node_id)?))
        };
        let waits = (0..follower.waited_us.len()).map(|shard| rate(&|it| it.waited_us.get(shard).copied()) / 1e6);
        let longest = waits.fold(0.0, f64::max).min(1.0);
        (longest > 0.0 || rate(&|it| Some(it.sent_bytes)) > 0.0).then_some(longest)
    }

    fn core_busy(&self, period: &Range<f64>, index: usize) -> Option<f64> {
        self.mean(period, |before, after| {
            let before = before.cores.get(index)?;
            let after = after.cores.get(index)?;
            let busy =
                per(increase(before.busy_us, after.busy_us), increase(before.measured_at_us, after.measured_at_us));
            Some(busy?.min(1.0))
        })
    }

    /// The shards write independently, so the disk is idle for the product of the shares in which each of them is.
    fn disk_busy(&self, period: &Range<f64>, index: usize) -> Option<f64> {
        self.mean(period, |before, after| {
            let shards = before.disks.get(index)?.busy_us.iter().zip(&after.disks.get(index)?.busy_us);
            let idle =
                shards.map(|(&from, &to)| Some(1.0 - per(increase(from, to) / 1e6, seconds(before, after))?.min(1.0)));
            Some(1.0 - idle.product::<Option<f64>>()?)
        })
    }
}

fn increase(before: u64, after: u64) -> f64 {
    after.saturating_sub(before) as f64
}

fn seconds(before: &NodeStats, after: &NodeStats) -> f64 {
    increase(before.clock_ms, after.clock_ms) / 1e3
}

/// Returns for each follower the wait that most of its leaders had. A leader with a bad link waits for all followers.
fn commit_waits(brokers: &[Samples], period: &Range<f64>) -> Vec<(i32, f64)> {
    let mut waits = BTreeMap::<i32, Vec<f64>>::new();
    for samples in brokers {
        for follower in samples.taken.last().into_iter().flat_map(|(_, latest)| &latest.followers) {
            waits.entry(follower.node_id).or_default().extend(samples.wait_for(period, follower));
        }
    }
    waits.values_mut().for_each(|all| all.sort_by(|a, b| b.total_cmp(a)));
    waits.into_iter().filter_map(|(id, all)| Some((id, *all.get(all.len() / 2)?))).collect()
}

/// Returns the load during `measured`, with a series from the start of the run. Returns `None` if no broker has samples
/// of that period.
pub(crate) fn summarize(brokers: &[Samples], own: &OwnLoad, measured: Range<f64>) -> Option<ClusterLoad> {
    let intervals = brokers.iter().map(|broker| broker.taken.len().saturating_sub(1)).max()?;
    // The time after the last response of any broker gets empty columns.
    let sampled_s = brokers.iter().filter_map(|broker| Some(broker.taken.last()?.0)).fold(0.0, f64::max);
    let columns = ((intervals as f64 * (measured.end / sampled_s).max(1.0)) as usize).clamp(1, MAX_COLUMNS);
    let mut load = ClusterLoad { column_s: measured.end / columns as f64, ..ClusterLoad::default() };
    let periods = Vec::from_iter((0..columns).map(|at| at as f64 * load.column_s..(at + 1) as f64 * load.column_s));
    let series = |busy: &dyn Fn(&Range<f64>) -> Option<f64>| {
        periods.iter().map(|period| Some((busy(period)? * 100.0).round() as u8)).collect()
    };
    let contention = Contention::new(brokers, own, &measured);
    let by_column = Vec::from_iter(periods.iter().map(|period| Contention::new(brokers, own, period)));
    let mut produce_us = 0.0;
    let mut produce_requests = 0.0;
    for samples in brokers {
        let Some((_, latest)) = samples.taken.last() else { continue };
        for (index, core) in latest.cores.iter().enumerate() {
            let Some(busy) = samples.core_busy(&measured, index) else { continue };
            let rate = |counter: fn(&Core) -> u64| samples.rate(&measured, |stats| stats.cores.get(index).map(counter));
            load.throttled_connections += rate(|core| core.throttled_us) / 1e6;
            let lost = |of: fn(&CpuShares) -> Option<f64>| {
                let percent = by_column.iter().map(|it| Some((it.share(samples, core.cpu, of)? * 100.0).round() as u8));
                Some(LostTime { share: contention.share(samples, core.cpu, of)?, percent: percent.collect() })
            };
            load.cores.push(CoreLoad {
                broker: latest.node_id,
                host: samples.host,
                boot_id: samples.cpu_times().map(|times| times.boot_id.clone()),
                shard: core.is_shard.then_some(index),
                network_core: core.is_network.then_some(index),
                cpu: core.cpu,
                busy,
                cpu_busy: contention.share(samples, core.cpu, |it| Some(it.busy)),
                waiting: samples.cpu_share(&measured, |times| Some(times.threads.get(index)?.waiting_us)),
                other_programs: lost(|it| it.others),
                stolen: lost(|it| Some(it.stolen)),
                received_mb_per_s: rate(|core| core.request_bytes) / 1e6,
                appended_mb_per_s: rate(|core| core.appended_bytes) / 1e6,
                busy_percent: series(&|period| samples.core_busy(period, index)),
            });
        }
        for (index, disk) in latest.disks.iter().enumerate() {
            let Some(busy) = samples.disk_busy(&measured, index) else { continue };
            let rate = |counter: fn(&Disk) -> u64| samples.rate(&measured, |stats| stats.disks.get(index).map(counter));
            let writes = rate(|disk| disk.durable_writes);
            let durable_us = rate(|disk| disk.durable_us);
            load.disks.push(DiskLoad {
                broker: latest.node_id,
                path: disk.path.clone(),
                busy,
                mb_per_s: rate(|disk| disk.written_bytes) / 1e6,
                writes_in_flight: durable_us / 1e6,
                write_ms: per(durable_us / 1e3, writes).unwrap_or(0.0),
                write_bytes: per(rate(|disk| disk.durable_bytes), writes).unwrap_or(0.0),
                iops_limit: samples.mean(&measured, |_, after| Some(after.disks.get(index)?.iops_limit? as f64)),
                writes_twice: samples
                    .mean(&measured, |_, after| Some(after.disks.get(index)?.writing_twice_limit? as f64))
                    .is_some(),
                slowdown: per(durable_us, rate(|disk| disk.unloaded_us)).unwrap_or(0.0),
                busy_percent: series(&|period| samples.disk_busy(period, index)),
            });
        }
        load.cpu_quotas.extend(samples.cpu_quota(&measured, latest.node_id));
        let slow = samples.taken.iter().filter(|(at, _)| *at >= measured.start).flat_map(|(_, it)| &it.slow_brokers);
        load.slow_brokers.extend(slow.map(|it| (it.node_id, it.cause.clone())));
        produce_us += samples.rate(&measured, |stats| Some(stats.produce_latency.sum_us));
        let requests = |stats: &NodeStats| stats.produce_latency.counts.iter().copied().reduce(u64::saturating_add);
        produce_requests += samples.rate(&measured, requests);
    }
    load.slow_brokers.sort();
    load.slow_brokers.dedup_by_key(|(id, _)| *id);
    load.commit_waits = commit_waits(brokers, &measured);
    load.produce_ms = per(produce_us / 1e3, produce_requests);
    (!load.cores.is_empty()).then_some(load)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample at `second` of a broker whose only core, and each of two shards on its disk, was busy for `busy_ms`.
    fn sample(second: u64, start_time_ms: i64, busy_ms: u64) -> (f64, NodeStats) {
        let busy_us = busy_ms * 1000;
        let cores = vec![Core { is_shard: true, busy_us, measured_at_us: second * 1_000_000, ..Core::default() }];
        let disks = vec![Disk { busy_us: vec![busy_us; 2], ..Disk::default() }];
        (second as f64, NodeStats { start_time_ms, clock_ms: second * 1000, cores, disks, ..NodeStats::default() })
    }

    #[test]
    fn the_waits_of_a_leader_with_a_bad_link_do_not_count_against_its_followers() {
        let leader = |id: i32| {
            let mut taken = vec![sample(0, 1, 0), sample(1, 1, 0)];
            for (_, stats) in &mut taken {
                let ms = stats.clock_ms;
                let follower = |node_id: i32| {
                    let waited_us = vec![0, if id == 3 || node_id == 3 { ms * 500 } else { 0 }];
                    Follower { node_id, sent_bytes: ms, waited_us }
                };
                stats.followers = (1..=3).filter(|other| *other != id).map(follower).collect();
            }
            Samples { host: [127, 0, 0, 1].into(), taken }
        };
        assert_eq!(commit_waits(&[1, 2, 3].map(leader), &(0.0..1.0)), [(1, 0.0), (2, 0.0), (3, 0.5)]);
    }

    #[test]
    fn the_warmup_and_a_restart_do_not_count() {
        let taken = vec![sample(0, 1, 0), sample(1, 1, 1000), sample(2, 1, 1500), sample(3, 2, 100), sample(4, 2, 600)];
        let brokers = [Samples { host: [127, 0, 0, 1].into(), taken }];
        let own = OwnLoad::default();
        let load = summarize(&brokers, &own, 1.0..4.0).unwrap();
        assert_eq!(load.cores[0].busy_percent, [Some(100), Some(50), None, Some(50)]);
        assert_eq!((load.cores[0].busy, load.disks[0].busy), (0.5, 0.75));
        let stalled = summarize(&brokers, &own, 1.0..6.0).unwrap();
        assert_eq!(stalled.cores[0].busy_percent, [Some(100), Some(50), None, Some(50), None, None]);
        assert!(summarize(&brokers, &own, 2.0..3.0).is_none() && summarize(&[], &own, 0.0..1.0).is_none());
    }
}
