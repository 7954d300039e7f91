//! The metrics of a node's cores and directories, and those that describe the node itself.

use std::collections::BTreeMap;

use engine_metadata::image::MetadataImage;
use engine_runtime::io::Instant;
use engine_runtime::stats::{DiskWork, DiskWorkStats};

use super::{Node, Renderer, labels};
use crate::stats::node::{core_reports, dir_reports};
use crate::stats::report::{CoreReport, DirReport};

type CoreValueOf = fn(&CoreReport) -> f64;
type WorkValueOf = fn(&DiskWorkStats) -> f64;
type DirValueOf = fn(&DirReport) -> Option<u64>;

pub(super) fn render(text: &mut Renderer<'_>, node: &Node) {
    cores(text, node);
    dirs(text, node);
    io_schedulers(text);
    identity(text, node);
}

fn cores(text: &mut Renderer<'_>, node: &Node) {
    let reports = core_reports(text.cores, &node.cpus, node.shards);
    let labelled = |report: &CoreReport, more: &[(&str, &str)]| {
        let (core, cpu) = (report.core.to_string(), report.cpu.map(|cpu| cpu.to_string()).unwrap_or_default());
        labels(&[&[("core", &*core), ("cpu", &*cpu)][..], more].concat())
    };
    let name = "corelog_core_stall_seconds";
    text.family(name, "gauge", "Seconds since each core last ran its tasks. The highest index is the metadata core.");
    for (report, core) in reports.iter().zip(text.cores) {
        text.sample(name, &labelled(report, &[]), node.now.since(Instant(core.heartbeat_ns.get())).as_secs_f64());
    }
    let name = "corelog_core_cpu";
    text.family(name, "gauge", "Number of the CPU to which each core is now pinned. Absent if it is not pinned.");
    for (index, cpu) in node.cpus.iter().enumerate().filter_map(|(index, cpu)| Some((index, (*cpu)?))) {
        text.sample(name, &labels(&[("core", &index.to_string())]), cpu);
    }
    let name = "corelog_core_role";
    text.family(name, "gauge", "Always 1. The role of each core is shard, network or metadata.");
    for report in &reports {
        let other = if report.is_network { "network" } else { "metadata" };
        text.sample(name, &labelled(report, &[("role", if report.is_shard { "shard" } else { other })]), 1);
    }
    let families: [(_, _, _, CoreValueOf); 6] = [
        (
            "corelog_core_busy_seconds_total",
            "counter",
            "User and system CPU time of each core in seconds, without --spin-us polling.",
            |core| core.busy_us as f64 / 1e6,
        ),
        (
            "corelog_core_longest_task_seconds",
            "gauge",
            "Longest time in the last minute for which each core ran tasks without a pause for its timers. No single \
             task has delayed the core's requests by more.",
            |core| core.longest_task_us as f64 / 1e6,
        ),
        ("corelog_core_partitions", "gauge", "Partition replicas of each core.", |core| core.partitions as f64),
        ("corelog_core_connections", "gauge", "Open client connections of each core.", |core| core.connections as f64),
        ("corelog_core_request_bytes_total", "counter", "Request bytes received by each core.", |core| {
            core.request_bytes as f64
        }),
        ("corelog_core_response_bytes_total", "counter", "Response bytes produced by each core.", |core| {
            core.response_bytes as f64
        }),
    ];
    for (name, kind, help, select) in families {
        text.family(name, kind, help);
        reports.iter().for_each(|report| text.sample(name, &labelled(report, &[]), select(report)));
    }
    let name = "corelog_core_routed_total";
    let help = "Produced batches and other requests that each core passed to its own shard (local) or to the shard of \
                another core (remote).";
    text.family(name, "counter", help);
    for report in reports.iter().filter(|report| report.is_shard || report.is_network) {
        text.sample(name, &labelled(report, &[("target", "local")]), report.routed_locally);
        text.sample(name, &labelled(report, &[("target", "remote")]), report.routed_remotely);
    }
    let name = "corelog_core_decompressed_bytes_total";
    text.family(name, "counter", "Bytes that each core has decompressed to validate produced batches.");
    for (report, stats) in reports.iter().zip(text.cores).filter(|(report, _)| report.is_shard || report.is_network) {
        text.sample(name, &labelled(report, &[]), stats.decompressed_bytes.get());
    }
}

fn dirs(text: &mut Renderer<'_>, node: &Node) {
    let reports = dir_reports(text.cores, &node.data_dirs, &node.topics.dir_bytes);
    let families: [(_, _, DirValueOf); 3] = [
        ("corelog_dir_capacity_bytes", "Size of the filesystem that holds each data directory.", |dir| {
            dir.capacity_bytes
        }),
        ("corelog_dir_free_bytes", "Space that is available to the broker on that filesystem.", |dir| dir.free_bytes),
        ("corelog_dir_used_bytes", "Record bytes of the replicas in each data directory.", |dir| dir.used_bytes),
    ];
    for (name, help, select) in families {
        text.family(name, "gauge", help);
        for (dir, bytes) in reports.iter().filter_map(|dir| Some((dir, select(dir)?))) {
            text.sample(name, &labels(&[("dir", &dir.path)]), bytes);
        }
    }
    let name = "corelog_dir_flush_seconds";
    text.family(name, "histogram", "Seconds to write and flush one commit group, by the directory of the journal.");
    for (dir, latencies) in reports.iter().filter_map(|dir| Some((dir, dir.flush_latency.as_ref()?))) {
        let label = labels(&[("dir", &dir.path)]);
        text.buckets(name, &label[1..label.len() - 1], &latencies.counts, latencies.sum_us as f64 / 1e6);
    }
}

/// Renders the I/O scheduler of each filesystem. Its label is the first directory on it.
fn io_schedulers(text: &mut Renderer<'_>) {
    let mut disks = BTreeMap::<_, Vec<_>>::new();
    for (filesystem, disk) in text.cores.iter().flat_map(|core| core.dirs.disks()) {
        disks.entry(filesystem).or_default().push(disk);
    }
    let name = "corelog_io_window_bytes";
    text.family(name, "gauge", "Bytes of background work that the I/O scheduler of each disk allows in flight.");
    for cores in disks.values() {
        let bytes = cores.iter().map(|core| core.window_bytes.get()).max().unwrap_or(0);
        text.sample(name, &labels(&[("dir", &cores[0].dir.to_string_lossy())]), bytes);
    }
    let name = "corelog_io_iops_limit";
    text.family(
        name,
        "gauge",
        "Durable writes per second at which each disk limits the broker, or 0 if it does not now.",
    );
    for cores in disks.values() {
        let iops = cores.iter().map(|core| core.iops_limit.get()).max().unwrap_or(0);
        text.sample(name, &labels(&[("dir", &cores[0].dir.to_string_lossy())]), iops);
    }
    let name = "corelog_io_overdue_seconds_total";
    text.family(name, "counter", "Seconds in which a durable write to each disk had been in flight for over 50 ms.");
    for cores in disks.values() {
        let overdue_ns: u64 = cores.iter().map(|core| core.overdue_ns.get()).sum();
        text.sample(name, &labels(&[("dir", &cores[0].dir.to_string_lossy())]), overdue_ns as f64 / 1e9);
    }
    let families: [(_, _, WorkValueOf); 2] = [
        ("corelog_io_bytes_total", "Bytes that each class of background work has read, written or freed.", |work| {
            work.bytes.get() as f64
        }),
        (
            "corelog_io_wait_seconds_total",
            "Seconds that the operations of each class have waited for the scheduler.",
            |work| work.wait_ns.get() as f64 / 1e9,
        ),
    ];
    for (name, help, select) in families {
        text.family(name, "counter", help);
        for (cores, work) in disks.values().flat_map(|cores| DiskWork::ALL.map(|work| (cores, work))) {
            let total: f64 = cores.iter().map(|core| select(&core.work[work as usize])).sum();
            text.sample(name, &labels(&[("dir", &cores[0].dir.to_string_lossy()), ("class", work.name())]), total);
        }
    }
}

fn identity(text: &mut Renderer<'_>, node: &Node) {
    let name = "corelog_node_info";
    text.family(name, "gauge", "Always 1. The label mode is cluster or single, and broker is true or false.");
    let (node_id, values) = (node.settings.node_id.to_string(), node.image.broker_values(&node.settings));
    let info = [
        ("node_id", &*node_id),
        ("cluster_id", &*node.image.cluster_id),
        ("rack", values.text("broker.rack").unwrap_or_default()),
        ("mode", if node.is_clustered { "cluster" } else { "single" }),
        ("broker", if node.shards > 0 { "true" } else { "false" }),
    ];
    text.sample(name, &labels(&info), 1);
    let help = "Unix time in seconds at which this process started.";
    text.one("process_start_time_seconds", "gauge", help, node.start_time_ms as f64 / 1e3);
    let name = "corelog_certificate_expiry_timestamp_seconds";
    text.family(name, "gauge", "Unix time in seconds at which the certificate of each TLS listener expires.");
    for (listener, expiry_s) in &node.certificates {
        text.sample(name, &labels(&[("listener", listener)]), expiry_s);
    }
    let name = "corelog_oauth_signing_keys";
    text.family(name, "gauge", "Usable OAuth signing keys of each listener that has a JWKS. At 0, token logins fail.");
    for (listener, keys) in &node.signing_keys {
        text.sample(name, &labels(&[("listener", listener)]), keys);
    }
    let help = "Seconds for which quotas have stopped client connections from being read, summed over the connections.";
    text.one(
        "corelog_throttled_seconds_total",
        "counter",
        help,
        text.sum(|core| &core.connections.throttled_ns) as f64 / 1e9,
    );
    let help = "Fetches that returned no records although some were available, because response memory was short.";
    let count = text.sum(|core| &core.connections.fetches_without_memory);
    text.one("corelog_fetches_without_memory_total", "counter", help, count);
    let help = "Partitions led by this broker whose preferred leader is another broker.";
    let count = non_preferred_leaders(&node.image, node.settings.node_id);
    text.metadata_value(node, "corelog_non_preferred_leaders", help, count);
}

fn non_preferred_leaders(image: &MetadataImage, node_id: i32) -> usize {
    let states = image.topics.values().flat_map(|topic| &topic.partitions);
    states.filter(|state| state.leader == node_id && state.replicas.first() != Some(&node_id)).count()
}
