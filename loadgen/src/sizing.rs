//! Fits a workload with `autoSize` to the cluster, so that its result is the cluster's maximum and not the workload's.
//!
//! Corelog places partitions on its shards in turn, and connections too. Each shard therefore gets two partitions, two
//! connections of producers and one of a consumer. A broker that does not report its shards counts as having four. The
//! sizes in the workload's file are minimums, and keys from the command line are never changed.

use std::collections::BTreeSet;

use crate::brokers::Survey;
use crate::workload::Workload;

const PARTITIONS_PER_SHARD: usize = 2;
const PRODUCERS_PER_SHARD: usize = 2;
const ASSUMED_SHARDS: usize = 4;
/// The most shards of one broker for which a workload grows. The number comes from the broker, which is not trusted.
const MAX_SHARDS: usize = 1024;
/// The percentage of the free disk space that one run may write, with all its replicas.
pub(crate) const DISK_PERCENT: u64 = 25;
/// The same for a run with `--start-at`, which shares the disks with other runs.
pub(crate) const SHARED_DISK_PERCENT: u64 = 5;

fn shards(survey: &Survey) -> Vec<usize> {
    let each = survey.brokers.iter().map(|broker| broker.stats.as_ref().map_or(ASSUMED_SHARDS, |stats| stats.shards()));
    each.map(|shards| shards.clamp(1, MAX_SHARDS)).collect()
}

/// Raises the numbers of partitions, producers and consumers. `per_broker` replaces the brokers' numbers of shards.
/// The numbers can be divided among `processes`.
pub(crate) fn fit_clients(workload: &mut Workload, survey: &Survey, per_broker: Option<usize>, processes: usize) {
    let shards = shards(survey);
    let per_broker = per_broker.or(shards.iter().copied().max()).unwrap_or(1).clamp(1, MAX_SHARDS);
    // The brokers get equal numbers of partitions, so the largest one decides.
    let total = per_broker * shards.len().max(1);
    let topics = workload.topics;
    let parts = if topics.is_multiple_of(processes) { 1 } else { processes };
    if !workload.is_overridden("partitionsPerTopic") {
        let partitions = (workload.partitions_per_topic as usize).max((total * PARTITIONS_PER_SHARD).div_ceil(topics));
        let partitions = partitions.next_multiple_of(if topics == 1 { total * parts } else { parts });
        workload.partitions_per_topic = i32::try_from(partitions).unwrap_or(i32::MAX);
    }
    if !workload.is_overridden("producersPerTopic") {
        workload.producers_per_topic = workload
            .producers_per_topic
            .max((per_broker * PRODUCERS_PER_SHARD).div_ceil(topics))
            .next_multiple_of(parts);
    }
    if !workload.is_overridden("consumerPerSubscription") {
        let consumers = per_broker.div_ceil(topics).min(workload.partitions_per_topic as usize);
        workload.consumer_per_subscription = workload.consumer_per_subscription.max(consumers).next_multiple_of(parts);
    }
}

/// Returns the volume before replication that takes `percent` of `free_bytes`. All replicas are assumed to share one
/// disk, as those of a test cluster on one machine do.
pub(crate) fn max_volume(free_bytes: u64, percent: u64, replication_factor: i16) -> u64 {
    free_bytes / 100 * percent / replication_factor.max(1) as u64
}

/// Returns the CPU of each load thread: one thread per shard, on the `allowed` CPUs that no local broker uses. It
/// takes the SMT `siblings` of shards only if there is no other CPU. The threads are unpinned if there is no local
/// broker, or if it leaves no CPU.
pub(crate) fn load_threads(
    survey: &Survey,
    allowed: &BTreeSet<usize>,
    siblings: &BTreeSet<usize>,
) -> Vec<Option<usize>> {
    let wanted = shards(survey).iter().sum::<usize>().max(1);
    let unpinned = |cpus: usize| vec![None; wanted.min(cpus).max(1)];
    let is_local = survey.brokers.iter().any(|it| it.is_local);
    if !is_local {
        return unpinned(allowed.len());
    }
    for used in [&survey.local_cpus(false) | siblings, survey.local_cpus(false), survey.local_cpus(true)] {
        if !used.is_empty() && !allowed.is_subset(&used) {
            return allowed.difference(&used).take(wanted).copied().map(Some).collect();
        }
    }
    unpinned(allowed.len() / 2)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use engine_client::Broker;

    use super::*;
    use crate::brokers::Surveyed;
    use crate::brokers::stats::{Core, NodeStats};

    /// Returns `brokers` brokers at `host`, with shards on the first CPUs and the metadata core on the next one.
    fn cluster(host: &str, brokers: usize, shards: usize) -> Survey {
        let cores =
            (0..=shards).map(|cpu| Core { cpu: Some(cpu), is_shard: cpu < shards, ..Core::default() }).collect();
        let broker = Surveyed {
            broker: Broker::new(host, 9092),
            address: format!("{host}:9092").parse().unwrap(),
            is_local: host == "127.0.0.1",
            is_corelog: true,
            round_trip: Duration::ZERO,
            disks: Vec::new(),
            stats: Some(NodeStats { cores, ..NodeStats::default() }),
        };
        Survey { brokers: vec![broker; brokers], ..Survey::default() }
    }

    fn sizes(survey: &Survey, overrides: &[(String, String)]) -> (i32, usize, usize) {
        let mut workload = Workload::load("throughput", overrides).unwrap();
        fit_clients(&mut workload, survey, None, 1);
        (workload.partitions_per_topic, workload.producers_per_topic, workload.consumer_per_subscription)
    }

    #[test]
    fn every_shard_gets_partitions_and_connections() {
        assert_eq!(sizes(&cluster("10.0.0.1", 1, 1), &[]), (12, 3, 3));
        assert_eq!(sizes(&cluster("10.0.0.1", 1, 5), &[]), (15, 10, 5));
        assert_eq!(sizes(&cluster("10.0.0.1", 1, 16), &[]), (32, 32, 16));
        assert_eq!(sizes(&cluster("10.0.0.1", 3, 126), &[]), (756, 252, 126));
        assert_eq!(sizes(&cluster("10.0.0.1", 1, 16), &[("partitionsPerTopic".into(), "4".into())]), (4, 32, 4));
    }

    #[test]
    fn load_threads_avoid_the_cpus_of_a_local_broker() {
        let threads =
            |host, shards, cpus| load_threads(&cluster(host, 1, shards), &(0..cpus).collect(), &BTreeSet::new());
        assert_eq!(threads("127.0.0.1", 2, 16), [Some(3), Some(4)]);
        assert_eq!(threads("127.0.0.1", 13, 16), [Some(14), Some(15)]);
        assert_eq!(threads("127.0.0.1", 15, 16), [Some(15)]);
        assert_eq!(threads("127.0.0.1", 16, 16), [None; 8]);
        assert_eq!(threads("10.0.0.1", 30, 16), [None; 16]);
    }

    #[test]
    fn load_threads_avoid_the_siblings_of_shards_if_they_can() {
        let survey = cluster("127.0.0.1", 1, 2);
        let siblings = survey.smt_siblings(|cpu| vec![cpu % 4, cpu % 4 + 4]);
        assert_eq!(siblings, [4, 5].into());
        assert_eq!(load_threads(&survey, &(0..8).collect(), &siblings), [Some(3), Some(6)]);
        assert_eq!(load_threads(&survey, &[0, 1, 4, 5].into(), &siblings), [Some(4), Some(5)]);
        assert!(cluster("10.0.0.1", 1, 2).smt_siblings(|cpu| vec![cpu + 4]).is_empty());
    }
}
