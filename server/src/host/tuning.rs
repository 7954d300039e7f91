//! Plans the cores and the kernel settings for a machine. `server/docs/tuning.md` explains the rules.
//!
//! Invariant: the planned values do not depend on any setting that the plan changes, so applying a plan twice changes
//! nothing the second time.

use std::collections::BTreeSet;

use super::changes::Change;
use super::devices::{self, Device};
use super::{Host, cpus, kernel, mounts};
use crate::config::Settings;
use crate::cores::{CoreList, CorePlan, MIN_CORES_FOR_DEDICATED_METADATA, Topology};

/// The result of `corelog tune`.
pub(crate) struct TuningPlan {
    /// Descriptions of the CPUs and of each device.
    pub(crate) hardware: Vec<String>,
    pub(crate) cores: CorePlan,
    /// The settings that differ from their planned values.
    pub(crate) changes: Vec<Change>,
    /// Reasons for unused CPUs, and steps that are left to the operator.
    pub(crate) notes: Vec<String>,
}

impl TuningPlan {
    /// Plans for a node with `settings` that uses `interfaces`, or all active NICs if that list is empty. Fails if a
    /// requested CPU or interface is unavailable.
    pub(crate) fn new(host: &Host, settings: &Settings, interfaces: &[String]) -> Result<TuningPlan, String> {
        let (topology, disks) = (cpus::topology(host), mounts::storage_disks(host, settings));
        let nics = select_nics(host, interfaces)?;
        let mut notes = Vec::new();
        let mut cores = match settings.cores.as_deref() {
            None if settings.is_broker => {
                let device_nodes = nics.iter().chain(&disks).filter_map(|device| device.numa_node).collect();
                choose_cores(host, &topology, settings, &device_nodes, &mut notes)?
            }
            wanted => CorePlan::new(&topology, wanted, settings.metadata_cores.as_deref())?,
        };
        notes.extend(cpus::fit_shards(host, &topology, settings, &mut cores)?);
        cpus::divide_cores(&topology, settings, None, &mut cores)?;
        let hardware = vec![format!(
            "CPUs {} (physical cores: {}, NUMA nodes: {})",
            CoreList(&host.permitted_cpus),
            BTreeSet::from_iter(topology.permitted.values()).len(),
            BTreeSet::from_iter(cpus::numa_nodes(host).values()).len().max(1)
        )];
        let mut plan = TuningPlan { hardware, cores, changes: Vec::new(), notes };
        nics.iter().for_each(|nic| plan.add_nic(host, nic));
        disks.iter().for_each(|disk| plan.add_disk(host, disk));
        plan.add_kernel_settings(host);
        if nics.is_empty() {
            plan.notes.push("no physical NIC is visible; if this is a container, run tune on its host".to_owned());
        }
        if kernel::runs_irqbalance(host) {
            plan.notes.push("irqbalance will move the IRQs again; run: systemctl disable --now irqbalance".to_owned());
        }
        Ok(plan)
    }

    fn add_nic(&mut self, host: &Host, nic: &Device) {
        let (queues, shards) = (nic.queues(host), self.cores.serving.len());
        if queues.is_empty() {
            return self.describe("NIC", nic, "no queue IRQs found");
        }
        self.describe("NIC", nic, &format!("queues: {}", queues.len()));
        for (queue, cpu) in queues.iter().zip(queue_cpus(host, &self.cores, nic, queues.len())) {
            for irq in queue.iter().filter(|irq| !irq.is_managed) {
                self.set(host, &irq.affinity_path, &cpu.to_string(), &format!("{} IRQ {}", nic.name, irq.name));
            }
        }
        if shards > 0 && queues.len() != shards {
            self.notes.push(format!(
                "for one queue per shard, run ethtool -L {} combined {shards} if the NIC supports it, then tune again",
                nic.name
            ));
        }
    }

    fn add_disk(&mut self, host: &Host, disk: &Device) {
        match &disk.irqs(host)[..] {
            [] => self.describe("disk", disk, "no IRQs found"),
            [irq] if !irq.is_managed => {
                self.describe("disk", disk, "one IRQ");
                if let Some(cpu) = spare_cpus(host, &self.cores, disk).last() {
                    self.set(host, &irq.affinity_path, &cpu.to_string(), &format!("{} IRQ {}", disk.name, irq.name));
                }
            }
            // A multi-queue disk completes each request near the CPU that submitted it.
            _ => self.describe("disk", disk, "the kernel places its IRQs"),
        }
    }

    fn add_kernel_settings(&mut self, host: &Host) {
        for cpu in BTreeSet::from_iter(self.cores.all()) {
            self.set(host, &kernel::governor_path(cpu), "performance", "CPU frequency");
        }
        if host.setting(kernel::HUGE_PAGES).is_some_and(|mode| !kernel::grants_huge_pages(host, &mode)) {
            self.set(host, kernel::HUGE_PAGES, "madvise", "huge pages for write buffers");
        }
        if kernel::may_swap(host) == Some(true) {
            self.set(host, kernel::SWAPPINESS, "1", "swap only as a last resort");
        }
    }

    fn describe(&mut self, kind: &str, device: &Device, irqs: &str) {
        let node = device.numa_node.map(|node| format!(" on NUMA node {node}")).unwrap_or_default();
        self.hardware.push(format!("{kind} {}{node} ({irqs})", device.name));
    }

    fn set(&mut self, host: &Host, path: &str, new: &str, purpose: &str) {
        // Disks on one controller share its IRQ.
        let is_planned = self.changes.iter().any(|change| change.path == path);
        if let Some(old) = host.setting(path).filter(|old| old != new && !is_planned) {
            self.changes.push(Change { path: path.into(), old, new: new.into(), purpose: purpose.into() });
        }
    }
}

/// Returns the physical NICs of `interfaces` (`--nic`), or all active ones if that list is empty.
pub(super) fn select_nics(host: &Host, interfaces: &[String]) -> Result<Vec<Device>, String> {
    if let Some(name) = interfaces.iter().find(|name| devices::nics(host, name).is_empty()) {
        return Err(format!("--nic {name} is not a network interface with a physical device; see ip link"));
    }
    Ok(match interfaces {
        [] => devices::active_nics(host),
        _ => devices::distinct(interfaces.iter().flat_map(|name| devices::nics(host, name)).collect()),
    })
}

/// Chooses the isolated CPUs if there are any, and otherwise the CPUs of the NUMA nodes that have a device.
fn choose_cores(
    host: &Host,
    topology: &Topology,
    settings: &Settings,
    device_nodes: &BTreeSet<usize>,
    notes: &mut Vec<String>,
) -> Result<CorePlan, String> {
    let (isolated, nodes) = (cpus::isolated(host), cpus::numa_nodes(host));
    let is_local = |cpu: &usize| nodes.get(cpu).is_some_and(|node| device_nodes.contains(node));
    let (local, remote): (Vec<usize>, Vec<usize>) = topology.inherited.iter().copied().partition(is_local);
    let candidates = if !isolated.is_empty() {
        notes.push(format!("the shards use the isolated CPUs {}", CoreList(&isolated)));
        isolated.clone()
    } else if local.is_empty() || remote.is_empty() {
        topology.inherited.clone()
    } else {
        notes.push(format!(
            "CPUs {} get no shards, because their NUMA node has no NIC or disk; to use them, pass --cores",
            CoreList(&remote)
        ));
        local
    };
    // The kernel does much of its own work on the first CPU, so that one is the worst for a shard.
    let metadata = match isolated.is_empty() {
        true => candidates.first().filter(|_| candidates.len() >= MIN_CORES_FOR_DEDICATED_METADATA),
        false => topology.inherited.iter().find(|cpu| !isolated.contains(cpu)),
    };
    let metadata = settings.metadata_cores.as_deref().or(metadata.map(std::slice::from_ref));
    CorePlan::new(&Topology { inherited: candidates.clone(), ..topology.clone() }, None, metadata)
}

/// Returns a test for whether a CPU is on the NUMA node of `device`. An unknown node counts as the same.
fn is_near(host: &Host, device: &Device) -> impl Fn(&usize) -> bool {
    let nodes = cpus::numa_nodes(host);
    move |cpu| device.numa_node.zip(nodes.get(cpu)).is_none_or(|(own, other)| own == *other)
}

/// Returns the CPUs near `device` that run no shard.
fn spare_cpus(host: &Host, cores: &CorePlan, device: &Device) -> Vec<usize> {
    host.inherited_cpus
        .iter()
        .copied()
        .filter(|cpu| !cores.serving.contains(cpu))
        .filter(is_near(host, device))
        .collect()
}

/// Returns the CPU for each of a NIC's `queues`, or nothing if there are no shards. Each shard gets a queue. Too few
/// queues would slow only some of the shards, so they go to spare CPUs if there is one for each.
pub(super) fn queue_cpus(host: &Host, cores: &CorePlan, nic: &Device, queues: usize) -> Vec<usize> {
    let (spare, is_near) = (spare_cpus(host, cores, nic), is_near(host, nic));
    let mut shards = Vec::from_iter(BTreeSet::from_iter(cores.serving.iter().copied()));
    shards.sort_by_key(|cpu| !is_near(cpu));
    let cpus = if queues < shards.len() && queues <= spare.len() { spare } else { shards };
    cpus.into_iter().cycle().take(queues).collect()
}
