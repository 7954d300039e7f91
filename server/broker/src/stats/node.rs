//! Reads the statistics of cores and directories, for both the metrics page and CorelogNodeStats.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use engine_metadata::slow_nodes::SlowNode;
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::stats::limits::{Limit, LimitSummary};
use engine_runtime::stats::{ApiStats, BOUNDS_US, BUCKETS, CoreStats, Counter, FullReason, Gauge, Histogram};

use super::report::{
    CoreReport, DirReport, DiskReport, FetchMemoryReport, FollowerReport, Latencies, ProducerMemoryReport,
    StorageFaults,
};

/// Returns a report for each of `cores`. The first `shards` of them are shards, and the last is the metadata core.
pub(crate) fn core_reports(cores: &[Arc<CoreStats>], cpus: &[Option<usize>], shards: usize) -> Vec<CoreReport> {
    let report = |(core, stats): (usize, &Arc<CoreStats>)| {
        let sum = |select: fn(&ApiStats) -> &Counter| stats.apis.iter().map(|api| select(api).get()).sum();
        CoreReport {
            core,
            cpu: cpus.get(core).copied().flatten(),
            is_shard: core < shards,
            is_network: (shards..cores.len() - 1).contains(&core),
            busy_us: stats.busy_ns.get() / 1_000,
            measured_at_us: stats.heartbeat_ns.get() / 1_000,
            longest_task_us: stats.longest_run_ns.get() as u64 / 1_000,
            partitions: stats.partitions.get() as u64,
            connections: stats.connections.open.get() as u64,
            requests: sum(|api| &api.requests),
            request_bytes: sum(|api| &api.request_bytes),
            response_bytes: sum(|api| &api.response_bytes),
            routed_locally: stats.routing.local.get(),
            routed_remotely: stats.routing.remote.get(),
            appended_bytes: stats.journal.appended_bytes.get() + stats.journal.bypassed_bytes.get(),
            throttled_us: stats.connections.throttled_ns.get() / 1_000,
        }
    };
    cores.iter().enumerate().map(report).collect()
}

/// Returns a report for each data directory, then for each separate journal directory. `used` has the record bytes by
/// the index of the data directory.
pub(crate) fn dir_reports(
    cores: &[Arc<CoreStats>],
    data_dirs: &[PathBuf],
    used: &BTreeMap<usize, u64>,
) -> Vec<DirReport> {
    let mut paths: Vec<&PathBuf> = data_dirs.iter().collect();
    for journal_dir in cores.iter().filter_map(|core| core.dirs.journal.get()) {
        if !paths.contains(&journal_dir) {
            paths.push(journal_dir);
        }
    }
    let report = |(index, path): (usize, &PathBuf)| {
        let space = cores.first().and_then(|core| core.dirs.space(index));
        let journals = || cores.iter().filter(|core| core.dirs.journal.get() == Some(path));
        DirReport {
            path: path.to_string_lossy().into_owned(),
            capacity_bytes: space.map(|space| space.capacity),
            free_bytes: space.map(|space| space.free),
            used_bytes: (index < data_dirs.len()).then(|| used.get(&index).copied().unwrap_or(0)),
            flush_latency: journals().next().map(|_| latencies(journals().map(|core| &core.journal.flush))),
        }
    };
    paths.into_iter().enumerate().map(report).collect()
}

/// Returns a report for each filesystem to which one of `cores` writes.
pub(crate) fn disk_reports(cores: &[Arc<CoreStats>]) -> Vec<DiskReport> {
    let mut reports = BTreeMap::new();
    for (filesystem, disk) in cores.iter().flat_map(|core| core.dirs.disks()) {
        let new = || DiskReport { path: disk.dir.to_string_lossy().into_owned(), ..DiskReport::default() };
        let report = reports.entry(filesystem).or_insert_with(new);
        report.written_bytes += disk.written_bytes.get();
        report.durable_writes += disk.durable_writes.get();
        report.durable_bytes += disk.durable_bytes.get();
        report.durable_us += disk.durable_ns.get() / 1_000;
        report.unloaded_us += disk.unloaded_ns.get() / 1_000;
        report.iops_limit = report.iops_limit.max(Some(disk.iops_limit.get() as u64).filter(|iops| *iops > 0));
        let writing_twice_limit = Some(disk.writing_twice_limit.get() as u64).filter(|rate| *rate > 0);
        report.writing_twice_limit = report.writing_twice_limit.max(writing_twice_limit);
        report.busy_us.push(disk.busy_ns.get() / 1_000);
    }
    reports.into_values().collect()
}

/// Returns a report for each broker with which one of the first `shards` of `cores` replicates.
pub(crate) fn follower_reports(cores: &[Arc<CoreStats>], shards: usize) -> Vec<FollowerReport> {
    let mut reports = BTreeMap::new();
    for (shard, core) in cores.iter().enumerate().take(shards) {
        for (node_id, peer) in core.replication.peers() {
            let new = || FollowerReport { node_id, sent_bytes: 0, waited_us: vec![0; shards] };
            let report = reports.entry(node_id).or_insert_with(new);
            report.sent_bytes += peer.sent_bytes.get();
            report.waited_us[shard] = peer.wait_ns.get() / 1_000;
        }
    }
    reports.into_values().collect()
}

/// Returns the brokers of the cluster that are slow or degraded, as far as this node knows.
pub(crate) fn slow_nodes(cores: &[Arc<CoreStats>], image: &MetadataImage, settings: &Settings) -> Vec<SlowNode> {
    let verdicts = Vec::from_iter(cores.iter().flat_map(|core| core.replication.slow_brokers.get()));
    SlowNode::all(image, settings, &verdicts)
}

/// Returns the problems of the storage of `cores`.
pub(crate) fn storage_faults(cores: &[Arc<CoreStats>], data_dirs: &[PathBuf]) -> StorageFaults {
    let sum = |gauge: fn(&CoreStats) -> &Gauge| cores.iter().map(|core| gauge(core).get().max(0) as u64).sum::<u64>();
    let full = cores.first().map(|core| core.dirs.full()).unwrap_or_default();
    let full_for = |reason| {
        let dirs = data_dirs.iter().enumerate().filter(|(index, _)| full.get(index) == Some(&reason));
        dirs.map(|(_, dir)| dir.to_string_lossy().into_owned()).collect()
    };
    StorageFaults {
        rejects_writes: sum(|core| &core.rejects_writes) > 0,
        has_disk_failure: sum(|core| &core.has_disk_failure) > 0,
        full_dirs: full_for(FullReason::Disk),
        dirs_at_max_disk: full_for(FullReason::MaxDisk),
        is_copy_paused: sum(|core| &core.dirs.is_copy_paused) > 0,
        restarted_copies: cores.iter().map(|core| core.housekeeping.restarted_copies.get()).sum(),
        corrupt_ranges: sum(|core| &core.housekeeping.corrupt_ranges),
        stalled_uploads: sum(|core| &core.remote.stalled_partitions),
        stalled_dead_letters: sum(|core| &core.dead_letters.stalled_partitions),
    }
}

/// Returns the memory for producer state on the fullest of `cores`. It names a partition only if `is_visible` accepts
/// its topic.
pub(crate) fn producer_memory(cores: &[Arc<CoreStats>], is_visible: impl Fn(&str) -> bool) -> ProducerMemoryReport {
    let LimitSummary { usage, largest, .. } = LimitSummary::new(Limit::ProducerBytes, cores);
    let is_named = largest.rsplit_once('-').is_some_and(|(topic, _)| is_visible(topic));
    ProducerMemoryReport {
        used_bytes: usage.used as u64,
        capacity_bytes: usage.capacity as u64,
        largest_partition: is_named.then_some(largest),
    }
}

/// Returns the consumers of `cores` that compete for response memory.
pub(crate) fn fetch_memory(cores: &[Arc<CoreStats>]) -> FetchMemoryReport {
    FetchMemoryReport {
        starved_consumers: cores.iter().map(|core| core.connections.starved_consumers.get() as u64).sum(),
        blocked_consumers: cores.iter().map(|core| core.connections.blocked_consumers.get() as u64).sum(),
    }
}

/// Returns the sum of `histograms`.
pub(crate) fn latencies<'a>(histograms: impl Iterator<Item = &'a Histogram>) -> Latencies {
    let mut total = Latencies { bounds_us: BOUNDS_US.into(), counts: vec![0; BUCKETS + 1], sum_us: 0 };
    for histogram in histograms {
        total.counts.iter_mut().zip(histogram.counts()).for_each(|(all, own)| *all += own);
        total.sum_us += histogram.sum().as_micros() as u64;
    }
    total
}
