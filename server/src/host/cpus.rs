//! Reads the CPU topology, and fits the broker's threads into the limits of the host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use engine::node::JournalLocation;

use super::cgroup::{self, MemoryLimits};
use super::{Host, devices, mounts};
use crate::config::Settings;
use crate::cores::{CorePlan, Cpus, Topology};
use crate::sizing;

/// Reads the topology. If `/sys` is not mounted, every CPU counts as a physical core.
pub fn topology(host: &Host) -> Topology {
    let physical_core = |cpu: usize| {
        let siblings = host.cpu_list(format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"));
        (cpu, siblings.into_iter().min().unwrap_or(cpu))
    };
    let permitted = host.permitted_cpus.iter().copied().map(physical_core).collect();
    Topology { inherited: host.inherited_cpus.clone(), permitted }
}

/// Maps each CPU to its NUMA node. Empty if the kernel reports no nodes.
pub(crate) fn numa_nodes(host: &Host) -> BTreeMap<usize, usize> {
    let mut nodes = BTreeMap::new();
    for node in host.list("/sys/devices/system/node").iter().filter_map(|it| it.strip_prefix("node")?.parse().ok()) {
        let cpus = host.cpu_list(format!("/sys/devices/system/node/node{node}/cpulist"));
        nodes.extend(cpus.into_iter().map(|cpu| (cpu, node)));
    }
    nodes
}

/// Returns the permitted CPUs that `isolcpus` has removed from the scheduler.
pub(super) fn isolated(host: &Host) -> Vec<usize> {
    let mut cpus = host.cpu_list("/sys/devices/system/cpu/isolated");
    cpus.retain(|cpu| host.permitted_cpus.contains(cpu));
    cpus
}

/// Returns the cores of a node with `settings` and [`recorded_shards`], and a message if a limit leaves CPUs unused.
///
/// # Errors
/// As [`CorePlan::new`], if `--shards` exceeds the CPUs, and if `--network-cores` contradicts the other CPUs.
pub(crate) fn core_plan(
    host: &Host,
    topology: &Topology,
    settings: &Settings,
    recorded_shards: Option<usize>,
) -> Result<(CorePlan, Option<String>), String> {
    let mut plan = CorePlan::new(topology, settings.cores.as_deref(), settings.metadata_cores.as_deref())?;
    let message = fit_shards(host, topology, settings, recorded_shards, &mut plan)?;
    divide_cores(topology, settings, recorded_shards, &mut plan)?;
    Ok((plan, message))
}

/// Returns the number of shards with which the node last started, or `None` if it is new.
pub fn recorded_shards(host: &Host, settings: &Settings) -> Option<usize> {
    let read = |dir: &PathBuf| host.read(std::path::absolute(dir).ok()?.join("meta.properties"));
    let texts = Vec::from_iter(settings.data_dirs.iter().filter_map(read));
    engine::node::recorded_shards(texts.iter().map(String::as_str))
}

/// Chooses the network cores of `plan`. With `--journal-iops`, a node keeps its `recorded_shards`, so that neither an
/// upgrade nor another value of that flag changes their number.
fn divide_cores(
    topology: &Topology,
    settings: &Settings,
    recorded_shards: Option<usize>,
    plan: &mut CorePlan,
) -> Result<(), String> {
    match (&settings.network_cores, settings.journal_iops) {
        _ if !settings.is_broker || settings.shards.is_some() => {}
        (Some(cpus), _) => plan.set_network_cpus(cpus)?,
        (None, Some(iops)) => {
            let dirs = match settings.journal_location {
                JournalLocation::Separate(_) => 1,
                _ => settings.data_dirs.len() - settings.retired_dirs,
            };
            plan.limit_shards(topology, recorded_shards.unwrap_or(sizing::shards_for_iops(iops.get(), dirs)));
        }
        (None, None) => {}
    }
    Ok(())
}

/// Removes the shards that the node's role or, without `--cores`, a limit rules out. Returns a message about the limit.
fn fit_shards(
    host: &Host,
    topology: &Topology,
    settings: &Settings,
    recorded_shards: Option<usize>,
    plan: &mut CorePlan,
) -> Result<Option<String>, String> {
    plan.serving.retain(|_| settings.is_broker);
    if let Some(wanted) = settings.shards.filter(|_| settings.is_broker) {
        plan.serving = choose_shards(host, topology, settings, plan, wanted.get())?;
        return Ok(None);
    }
    let (max, setting) = max_serving_cores(host, settings, recorded_shards);
    if settings.is_dev && settings.cores.is_none() {
        plan.serving.truncate(1);
    }
    let cpus = plan.serving.len();
    if settings.cores.is_some() || cpus <= max {
        return Ok(None);
    }
    // Separate physical cores come first. Nodes that share a machine start at different positions, because they would
    // otherwise all pin their shards to the same CPUs.
    let position = settings.node_id.rem_euclid(cpus as i32) as usize + cpus - 1;
    plan.serving.sort_by_key(|cpu| topology.permitted[cpu] != *cpu);
    plan.serving.rotate_left(position * max % cpus);
    plan.serving.truncate(max);
    plan.serving.sort_unstable();
    Ok(Some(format!("serving partitions on only {max} of {cpus} CPUs; raise {setting} to use more")))
}

/// Returns the most shards and network cores to run by default, and the name of the setting that limits them.
///
/// `memory.high` never takes shards from a node with `recorded_shards`, because an upgrade must not change the number
/// of shards.
fn max_serving_cores(host: &Host, settings: &Settings, recorded_shards: Option<usize>) -> (usize, &'static str) {
    let max_within = |available: u64| {
        let memory_bytes = settings.memory.map_or(available / 2, |size| size.bytes(available));
        sizing::max_default_shards(memory_bytes, host.descriptors, cgroup::cpu_quota(host), settings.cluster.is_some())
    };
    let limits = MemoryLimits::read(host);
    let kept = recorded_shards.map_or(0, |shards| shards + settings.network_cores.as_ref().map_or(0, Vec::len));
    let (max, setting) = max_within(limits.hard());
    match max_within(limits.usable()).0.max(kept) {
        fewer if fewer < max => (fewer, "the cgroup's memory.high (MemoryHigh=)"),
        _ => (max, setting),
    }
}

/// Chooses the CPUs of `--shards`. The shard CPUs of `plan` come before the others. Then come separate physical cores
/// before their SMT siblings, and the NUMA nodes with a NIC or a disk before the others.
fn choose_shards(
    host: &Host,
    topology: &Topology,
    settings: &Settings,
    plan: &CorePlan,
    wanted: usize,
) -> Result<Vec<usize>, String> {
    let mut cpus = Vec::from_iter(BTreeSet::from_iter(topology.inherited.iter().chain(&plan.serving).copied()));
    if wanted > cpus.len() {
        return Err(format!("--shards is {wanted}, but this process may use only {}; lower it.", Cpus(&cpus)));
    }
    let nodes = numa_nodes(host);
    let devices = devices::active_nics(host).into_iter().chain(mounts::storage_disks(host, settings));
    let device_nodes = BTreeSet::from_iter(devices.filter_map(|device| device.numa_node));
    cpus.sort_by_key(|cpu| {
        let is_remote = nodes.get(cpu).is_none_or(|node| !device_nodes.contains(node));
        (*cpu == plan.metadata, !plan.serving.contains(cpu), topology.permitted[cpu] != *cpu, is_remote, nodes.get(cpu))
    });
    cpus.truncate(wanted);
    cpus.sort_unstable();
    Ok(cpus)
}
