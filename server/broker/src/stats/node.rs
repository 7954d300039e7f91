//! Reads the statistics of cores and directories, for both the metrics page and CorelogNodeStats.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use engine::stats::{ApiStats, BOUNDS_US, BUCKETS, CoreStats, Counter, Histogram};

use super::report::{CoreReport, DirReport, Latencies};

/// Returns a report for each of `cores`. The first `shards` of them are shards.
pub(crate) fn core_reports(cores: &[Arc<CoreStats>], cpus: &[usize], shards: usize) -> Vec<CoreReport> {
    let report = |(core, stats): (usize, &Arc<CoreStats>)| {
        let sum = |select: fn(&ApiStats) -> &Counter| stats.apis.iter().map(|api| select(api).get()).sum();
        CoreReport {
            core,
            cpu: cpus.get(core).copied(),
            is_shard: core < shards,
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

/// Returns the sum of `histograms`.
pub(crate) fn latencies<'a>(histograms: impl Iterator<Item = &'a Histogram>) -> Latencies {
    let mut total = Latencies { bounds_us: BOUNDS_US.into(), counts: vec![0; BUCKETS + 1], sum_us: 0 };
    for histogram in histograms {
        total.counts.iter_mut().zip(histogram.counts()).for_each(|(all, own)| *all += own);
        total.sum_us += histogram.sum().as_micros() as u64;
    }
    total
}
