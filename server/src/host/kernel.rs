//! Reads the kernel settings that `doctor` checks and `tune` changes.

use super::{Host, cgroup};

pub(super) const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
pub(super) const SWAPPINESS: &str = "/proc/sys/vm/swappiness";

pub(super) fn governor_path(cpu: usize) -> String {
    format!("/sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_governor")
}

/// Returns true if the broker gets huge pages in the system-wide `mode`. Before Linux 6.18, the engine turns them off
/// in the mode `always`, because it cannot restrict them to its buffers.
pub(super) fn grants_huge_pages(host: &Host, mode: &str) -> bool {
    mode == "madvise" || (mode == "always" && version(host) >= vec![6, 18])
}

/// Returns true if the mount option `lazytime` lets XFS update a file's times without blocking the writer.
pub(super) fn has_nonblocking_lazytime(host: &Host) -> bool {
    version(host) >= vec![7, 0]
}

/// Returns the numbers of the kernel's version. The result is empty if the version is unknown.
fn version(host: &Host) -> Vec<u32> {
    let release = host.read("/proc/sys/kernel/osrelease").unwrap_or_default();
    release.split(['.', '-']).map_while(|part| part.parse().ok()).collect()
}

/// Returns true if the kernel may swap the process out before memory is nearly exhausted.
pub(super) fn may_swap(host: &Host) -> Option<bool> {
    let has_swap = host.read("/proc/swaps")?.lines().count() > 1;
    Some(has_swap && !cgroup::forbids_swap(host) && host.number::<u32>(SWAPPINESS).is_none_or(|value| value > 1))
}

/// Returns true if irqbalance is running. Reads one file per process.
pub(super) fn runs_irqbalance(host: &Host) -> bool {
    let mut processes = host.list("/proc").into_iter().filter(|name| name.parse::<u32>().is_ok());
    processes.any(|id| host.read(format!("/proc/{id}/comm")).as_deref() == Some("irqbalance"))
}
