//! Reads the CPU topology, and fits the broker's threads into the limits of the host.

use std::collections::BTreeMap;

use super::{Host, cgroup};
use crate::config::Settings;
use crate::cores::{CorePlan, Topology};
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
pub(super) fn numa_nodes(host: &Host) -> BTreeMap<usize, usize> {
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

/// Returns the cores of a node with `settings`, and a message if a limit leaves CPUs unused.
///
/// # Errors
/// As [`CorePlan::new`].
pub fn core_plan(host: &Host, topology: &Topology, settings: &Settings) -> Result<(CorePlan, Option<String>), String> {
    let mut plan = CorePlan::new(topology, settings.cores.as_deref(), settings.metadata_cores.as_deref())?;
    let message = fit_shards(host, topology, settings, &mut plan);
    Ok((plan, message))
}

/// Removes the shards that the node's role or, without `--cores`, a limit rules out. Returns a message about the limit.
pub(super) fn fit_shards(host: &Host, topology: &Topology, settings: &Settings, plan: &mut CorePlan) -> Option<String> {
    plan.shards.retain(|_| settings.is_broker);
    let available = cgroup::available_memory(host).unwrap_or(cgroup::FALLBACK_MEMORY);
    let memory_bytes = settings.memory.map_or(available / 2, |size| size.bytes(available));
    let (max, setting) =
        sizing::max_default_shards(memory_bytes, host.descriptors, cgroup::cpu_quota(host), settings.cluster.is_some());
    if settings.is_dev && settings.cores.is_none() {
        plan.shards.truncate(1);
    }
    let cpus = plan.shards.len();
    if settings.cores.is_some() || cpus <= max {
        return None;
    }
    // Separate physical cores come first. Nodes that share a machine start at different positions, because they would
    // otherwise all pin their shards to the same CPUs.
    let position = settings.node_id.rem_euclid(cpus as i32) as usize + cpus - 1;
    plan.shards.sort_by_key(|cpu| topology.permitted[cpu] != *cpu);
    plan.shards.rotate_left(position * max % cpus);
    plan.shards.truncate(max);
    plan.shards.sort_unstable();
    Some(format!("serving partitions on only {max} of {cpus} CPUs; raise {setting} to use more"))
}
