//! Finds physical disks and network interfaces (NICs), with their NUMA nodes and interrupts (IRQs).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Host;

/// Parts of the lowercase names that NIC drivers give to the IRQs of their queues.
const QUEUE_IRQ_NAMES: [&str; 7] = ["-rx", "-tx", "-input.", "-output.", "_comp", "-fp-", "-ntfy-blk"];

/// A physical disk or NIC.
pub(super) struct Device {
    pub(super) name: String,
    /// The device's directory in `/sys/devices`.
    pub(super) dir: PathBuf,
    /// The directory of the PCI function through which the device is attached.
    controller: Option<PathBuf>,
    pub(super) numa_node: Option<usize>,
}

impl Device {
    fn new(host: &Host, dir: PathBuf) -> Device {
        let controller_of =
            |dir: &Path| dir.ancestors().find(|dir| host.path(dir.join("irq")).is_file()).map(Path::to_owned);
        // With NVMe multipath, a disk belongs to a virtual subsystem that links to the controllers.
        let through_subsystem = || {
            let subsystem = dir.parent().filter(|dir| dir.starts_with("/sys/devices/virtual/nvme-subsystem"))?;
            host.list(subsystem).iter().find_map(|name| controller_of(&host.resolve(subsystem.join(name))?))
        };
        let controller = controller_of(&dir).or_else(through_subsystem);
        let numa_node = controller.as_ref().and_then(|dir| host.number(dir.join("numa_node")));
        Device { name: dir.file_name().unwrap_or_default().to_string_lossy().into_owned(), dir, controller, numa_node }
    }

    /// Returns the IRQs for which the driver has a handler.
    pub(super) fn irqs(&self, host: &Host) -> Vec<Irq> {
        let Some(controller) = &self.controller else { return Vec::new() };
        let mut numbers: Vec<u32> = host.list(controller.join("msi_irqs")).iter().flat_map(|it| it.parse()).collect();
        if numbers.is_empty() {
            numbers.extend(host.number::<u32>(controller.join("irq")).filter(|number| *number > 0));
        }
        numbers.sort_unstable();
        numbers.into_iter().filter_map(|number| Irq::read(host, number)).collect()
    }

    /// Returns the IRQs of each queue of a NIC, in queue order. Some drivers have one IRQ for each direction.
    pub(super) fn queues(&self, host: &Host) -> Vec<Vec<Irq>> {
        let irqs = self.irqs(host);
        if irqs.len() == 1 {
            return vec![irqs];
        }
        // Some drivers keep the IRQs of queues that `ethtool -L` has turned off.
        let active = host.list(self.dir.join("queues")).iter().filter(|name| name.starts_with("rx-")).count();
        let mut queues: BTreeMap<u32, Vec<Irq>> = BTreeMap::new();
        for irq in irqs {
            let name = irq.name.split('@').next().unwrap_or_default();
            let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
            let is_queue = stem.strip_suffix('-') == Some(&self.name)
                || QUEUE_IRQ_NAMES.iter().any(|part| stem.to_lowercase().contains(part));
            if let (true, Ok(index)) = (is_queue, name[stem.len()..].parse()) {
                queues.entry(index).or_default().push(irq);
            }
        }
        queues.into_values().take(active).collect()
    }
}

/// An interrupt of a device.
pub(super) struct Irq {
    /// The handler's name, such as `eth0-TxRx-3`.
    pub(super) name: String,
    /// The file that sets the IRQ's CPUs.
    pub(super) affinity_path: String,
    /// The CPUs that handle the IRQ now.
    pub(super) cpus: Vec<usize>,
    /// True if the kernel chooses the CPUs and rejects changes. Older kernels do not reveal this.
    pub(super) is_managed: bool,
}

impl Irq {
    fn read(host: &Host, number: u32) -> Option<Irq> {
        let dir = format!("/proc/irq/{number}");
        let name = host.list(&dir).into_iter().find(|name| host.path(&dir).join(name).is_dir())?;
        let affinity_path = format!("{dir}/smp_affinity_list");
        let is_managed = host.path(&affinity_path).metadata().ok()?.permissions().readonly();
        let mut cpus = host.cpu_list(&affinity_path);
        // After a change, the effective CPU is out of date until the next interrupt.
        let effective = host.cpu_list(format!("{dir}/effective_affinity_list"));
        if effective.first().is_some_and(|cpu| cpus.contains(cpu)) {
            cpus = effective;
        }
        Some(Irq { name, affinity_path, cpus, is_managed })
    }
}

/// Returns the physical disks below the block device whose directory in `/sys/devices` is `dir`.
pub(super) fn disks(host: &Host, mut dir: PathBuf) -> Vec<Device> {
    if host.path(dir.join("partition")).exists() {
        dir.pop();
    }
    let members = host.list(dir.join("slaves"));
    if members.is_empty() {
        return vec![Device::new(host, dir)];
    }
    let members = members.iter().filter_map(|name| host.resolve(dir.join("slaves").join(name)));
    members.flat_map(|member| disks(host, member)).collect()
}

/// Returns the physical NICs that are not down.
pub(super) fn active_nics(host: &Host) -> Vec<Device> {
    let mut nics = distinct(host.list("/sys/class/net").iter().flat_map(|name| nics(host, name)).collect());
    nics.retain(|nic| matches!(host.read(nic.dir.join("operstate")).as_deref(), Some("up" | "unknown")));
    nics
}

/// Returns the physical NICs of the interface `name`, which may be a bond, a bridge or a VLAN.
pub(super) fn nics(host: &Host, name: &str) -> Vec<Device> {
    let Some(dir) = host.resolve(format!("/sys/class/net/{name}")) else { return Vec::new() };
    let entries = host.list(&dir);
    let lower: Vec<&str> = entries.iter().filter_map(|entry| entry.strip_prefix("lower_")).collect();
    match lower.is_empty() && !dir.starts_with("/sys/devices/virtual") && !entries.is_empty() {
        true => vec![Device::new(host, dir)],
        false => lower.into_iter().flat_map(|name| nics(host, name)).collect(),
    }
}

/// Sorts devices by name and removes repetitions.
pub(super) fn distinct(mut devices: Vec<Device>) -> Vec<Device> {
    devices.sort_by(|a, b| a.name.cmp(&b.name));
    devices.dedup_by(|a, b| a.name == b.name);
    devices
}
