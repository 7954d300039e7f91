//! Checks and tunes machines that are constructed in a temporary directory.
#![expect(clippy::disallowed_methods, reason = "the tests construct files without an Io")]

mod layout;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Parser;
use corelog_broker::stats::report::{CpuQuotaReport, CpuReport, ThreadTimes};
use engine_runtime::io::linux::CoreSpec;

use super::candidates::{candidates, load_cpus_beside};
use super::cgroup::MemoryLimits;
use super::changes::{self, Reverted, SAVED_FILE};
use super::checks::Verdict::{self, Fail, Pass, Warn};
use super::checks::{self, Finding};
use super::kernel::{HUGE_PAGES, SWAPPINESS, governor_path};
use super::layout::Layout;
use super::probes::{self, DiskSpeed};
use super::start::StartChecks;
use super::tuning::TuningPlan;
use super::{Host, cpu_times, cpus, journal_writes};
use crate::cli::Cli;
use crate::config::Settings;
use crate::cores::CoreList;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const CLOCK_SOURCE: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
const SWAP_ON: &str = "Filename Type Size Used Priority\n/swap file 1024 0 -2";
/// The checks that depend on the real kernel.
const REAL_CHECKS: [&str; 5] = ["I/O backend", "locked memory", "disk space", "journal I/O", "clock sync"];

pub(super) struct Machine(pub(super) Host);

impl Drop for Machine {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0.root));
    }
}

pub(super) fn settings(flags: &str) -> Settings {
    let words = ["corelog", "--data-dir", "/data/corelog"].into_iter().chain(flags.split_whitespace());
    Cli::parse_from(words).serve.settings(None).unwrap()
}

impl Machine {
    /// A container without `/sys` and `/proc`.
    fn empty(cpus: usize) -> Machine {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("corelog-host-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        // A large machine has a thousand directories, which some disks take seconds to delete.
        let roots = ["/dev/shm".into(), std::env::temp_dir()].map(|parent| parent.join(&name));
        let root = roots.iter().find(|root| fs::create_dir(root).is_ok()).unwrap().canonicalize().unwrap();
        let cpus = Vec::from_iter(0..cpus);
        Machine(Host { root, inherited_cpus: cpus.clone(), permitted_cpus: cpus, descriptors: Some(1 << 20) })
    }

    /// A machine with good settings and no devices. CPU `n` is a thread of the physical core `n % cores`.
    pub(super) fn new(sockets: usize, cores: usize, cpus: usize) -> Machine {
        let machine = Machine::empty(cpus);
        let list = |has: &dyn Fn(&usize) -> bool| CoreList(&Vec::from_iter((0..cpus).filter(has))).to_string();
        for cpu in 0..cpus {
            let siblings = list(&|other| other % cores == cpu % cores);
            machine.write(&format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), &siblings);
            machine.write(&governor_path(cpu), "performance");
        }
        for node in 0..sockets {
            let members = list(&|cpu| cpu % cores / (cores / sockets) == node);
            machine.write(&format!("/sys/devices/system/node/node{node}/cpulist"), &members);
        }
        machine.write("/proc/meminfo", "MemTotal:       67108864 kB");
        machine.write("/proc/self/cgroup", "0::/system.slice/corelog.service");
        machine.write("/proc/self/mountinfo", "1 0 4000:0 / / rw shared:1 - ext4 /dev/root rw");
        machine.write("/proc/swaps", "Filename Type Size Used Priority");
        machine.write("/proc/sys/kernel/osrelease", "6.8.0-31-generic");
        machine.write("/sys/fs/cgroup/cgroup.controllers", "cpu memory");
        machine.write(SWAPPINESS, "60");
        machine.write(HUGE_PAGES, "always [madvise] never");
        machine.write(CLOCK_SOURCE, "tsc");
        machine.write(BOOT_ID, "first");
        fs::create_dir(machine.0.path("/data")).unwrap();
        machine
    }

    /// Four CPUs, a virtio NIC with one queue, and a partition of a virtio disk.
    fn virtual_machine() -> Machine {
        let machine = Machine::new(1, 4, 4);
        let pci = machine.pci(-1, 30, &["virtio0-config", "virtio0-input.0", "virtio0-output.0"]);
        machine.nic(&format!("{pci}/virtio0"), "eth0", 1);
        let pci = machine.pci(-1, 40, &["virtio1-config", "virtio1-req.0"]);
        machine.mount_data(&machine.partition(&format!("{pci}/virtio1/block"), "vda"));
        machine
    }

    /// Two sockets with 8 cores and 16 threads each. A bond of two NICs is on node 1, and so is LVM on a RAID of two
    /// NVMe disks, except that the multipath disk is on `disk_node`.
    fn two_sockets(disk_node: i32) -> Machine {
        let machine = Machine::new(2, 16, 32);
        for (name, first_irq, pattern) in
            [("eth0", 100, "mlx5_comp#@pci:0000:81:00.0"), ("eth1", 200, "ice-eth1-TxRx-#")]
        {
            let names = Vec::from_iter((0..16).map(|queue| pattern.replace('#', &queue.to_string())));
            let names = Vec::from_iter(names.iter().map(String::as_str).chain(["mlx5_async0@pci:0000:81:00.0"]));
            machine.nic(&machine.pci(1, first_irq, &names), name, 14);
            machine.link(&format!("/sys/devices/virtual/net/bond0/lower_{name}"), &format!("/sys/class/net/{name}"));
        }
        machine.nic("/sys/devices/virtual", "bond0", 16);
        machine.nic(&machine.pci(0, 50, &["eno1"]), "eno1", 1);
        machine.write("/sys/class/net/eno1/operstate", "down");
        let (subsystem, block) = ("/sys/devices/virtual/nvme-subsystem/nvme-subsys1", "/sys/devices/virtual/block");
        machine.link(&format!("{subsystem}/nvme1"), &machine.pci(disk_node, 400, &["nvme1q0", "nvme1q1"]));
        let direct = machine.partition(&machine.pci(1, 300, &["nvme0q0", "nvme0q1"]), "nvme0n1");
        machine.link(&format!("{block}/md0/slaves/nvme0n1p1"), &direct);
        machine.link(&format!("{block}/md0/slaves/nvme1n1p1"), &machine.partition(subsystem, "nvme1n1"));
        machine.link(&format!("{block}/dm-0/slaves/md0"), &format!("{block}/md0"));
        machine.mount_data(&format!("{block}/dm-0"));
        machine
    }

    pub(super) fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.0.path(path).parent().unwrap()).unwrap();
        fs::write(self.0.path(path), format!("{text}\n")).unwrap();
    }

    fn link(&self, path: &str, target: &str) {
        fs::create_dir_all(self.0.path(path).parent().unwrap()).unwrap();
        symlink(self.0.path(target), self.0.path(path)).unwrap();
    }

    /// Adds a PCI function whose IRQs all arrive on the last CPU, and returns its directory.
    fn pci(&self, node: i32, first_irq: usize, handlers: &[&str]) -> String {
        let (dir, last) = (format!("/sys/devices/pci0000:00/0000:{first_irq}:00.0"), self.0.permitted_cpus.len() - 1);
        self.write(&format!("{dir}/irq"), "0");
        self.write(&format!("{dir}/numa_node"), &node.to_string());
        for (irq, handler) in (first_irq..).zip(handlers) {
            self.write(&format!("{dir}/msi_irqs/{irq}"), "msix");
            self.write(&affinity(irq), &format!("0-{last}"));
            self.write(&format!("/proc/irq/{irq}/effective_affinity_list"), &last.to_string());
            fs::create_dir(self.0.path(format!("/proc/irq/{irq}/{handler}"))).unwrap();
        }
        dir
    }

    fn nic(&self, parent: &str, name: &str, queues: usize) {
        let dir = format!("{parent}/net/{name}");
        self.write(&format!("{dir}/operstate"), "up");
        (0..queues).for_each(|queue| self.write(&format!("{dir}/queues/rx-{queue}/rps_cpus"), "0"));
        self.link(&format!("/sys/class/net/{name}"), &dir);
    }

    /// Adds a disk and returns the directory of its partition.
    fn partition(&self, parent: &str, disk: &str) -> String {
        self.write(&format!("{parent}/{disk}/queue/write_cache"), "write back");
        self.write(&format!("{parent}/{disk}/{disk}p1/partition"), "1");
        self.link(&format!("/sys/block/{disk}"), &format!("{parent}/{disk}"));
        format!("{parent}/{disk}/{disk}p1")
    }

    fn mount_data(&self, device: &str) {
        self.link("/sys/dev/block/4000:1", device);
        self.mount("4000:1", "/data", "xfs /dev/data rw");
    }

    fn mount(&self, number: &str, point: &str, filesystem: &str) {
        fs::create_dir_all(self.0.path(point)).unwrap();
        let (table, point) = (self.0.read("/proc/self/mountinfo").unwrap(), point.replace(' ', "\\040"));
        self.write("/proc/self/mountinfo", &format!("{table}\n2 1 {number} / {point} rw - {filesystem}"));
    }

    /// Returns the findings that do not depend on the real kernel.
    fn findings(&self, flags: &str) -> Vec<Finding> {
        let (_, mut findings) = probes::examine(&self.0, &settings(flags), &[]).unwrap();
        findings.retain(|it| !REAL_CHECKS.contains(&it.check));
        findings
    }

    /// Asserts that the warnings and failures are exactly `expected`, and that each has a remedy.
    #[track_caller]
    fn assert_problems(&self, flags: &str, expected: &[(Verdict, &str)]) {
        let mut found = self.findings(flags);
        found.retain(|it| matches!(it.verdict, Warn | Fail));
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        for (it, (verdict, text)) in found.iter().zip(expected) {
            assert!(it.verdict == *verdict && it.message.contains(text) && it.message.contains("; "), "{it:?}");
        }
    }

    fn default_shards(&self, flags: &str) -> Vec<usize> {
        self.layout(flags).cores.serving
    }

    fn layout(&self, flags: &str) -> Layout {
        Layout::new(&self.0, &settings(flags)).unwrap()
    }

    fn plan(&self, flags: &str) -> TuningPlan {
        TuningPlan::new(&self.0, &settings(flags), &[]).unwrap()
    }

    fn apply(&self, flags: &str) {
        assert!(changes::apply(&self.0, &self.plan(flags).changes).unwrap().iter().all(|it| it.result.is_ok()));
    }

    fn value(&self, path: &str) -> String {
        self.0.setting(path).unwrap()
    }
}

fn affinity(irq: usize) -> String {
    format!("/proc/irq/{irq}/smp_affinity_list")
}

/// Asserts that the plan changes nothing except the given pairs of IRQ and CPU.
#[track_caller]
fn assert_moves(plan: &TuningPlan, moves: impl IntoIterator<Item = (usize, usize)>) {
    let planned = Vec::from_iter(plan.changes.iter().map(|it| (it.path.clone(), it.new.clone())));
    assert_eq!(planned, Vec::from_iter(moves.into_iter().map(|(irq, cpu)| (affinity(irq), cpu.to_string()))));
}

#[test]
fn good_machine_passes_every_check() {
    let findings = Machine::virtual_machine().findings("");
    assert!(findings.iter().all(|it| it.verdict == Pass), "{findings:#?}");
}

#[test]
fn missing_information_is_skipped_and_never_passed() {
    let machine = Machine::empty(2);
    let known = Vec::from_iter(machine.findings("").iter().filter(|it| it.verdict != Verdict::Skip).map(|it| it.check));
    assert_eq!(known, ["cores", "open files", "configuration", "access", "irqbalance"]);
    assert_eq!(machine.plan("").flags, "--cores 0-1 --metadata-cores 1");
    assert_moves(&machine.plan(""), []);
    assert!(machine.0.list("/").is_empty());
}

#[test]
fn unsuitable_filesystems_are_reported() {
    for (filesystem, verdict, text) in [
        ("tmpfs tmpfs rw", Fail, "in memory (tmpfs)"),
        ("ext4 /dev/zram0 rw", Fail, "in memory (zram0)"),
        ("overlay overlay rw,lowerdir=/a", Warn, "overlayfs"),
        ("overlay overlay rw,fsync=volatile", Fail, "power failure"),
        ("ext4 /dev/sda rw,nobarrier", Fail, "nobarrier"),
        ("ext4 /dev/sda ro", Fail, "read-only"),
        ("ext4 /dev/sda rw,errors=remount-ro,data=journal", Warn, "direct I/O"),
        ("nfs4 server:/export rw", Warn, "not tested"),
    ] {
        let machine = Machine::virtual_machine();
        machine.write("/dev/zram0", "");
        machine.write("/sys/class/block/zram0/size", "1");
        machine.mount("4000:2", "/data", filesystem);
        machine.assert_problems("", &[(verdict, text)]);
        assert_eq!(checks::has_volatile_storage(&machine.0, &settings("")), text.contains("in memory"));
    }
}

#[test]
fn a_data_directory_needs_its_parent() {
    let machine = Machine::virtual_machine();
    machine.assert_problems("--data-dir /data/b", &[]);
    machine.assert_problems("--data-dir /data/b/c", &[(Fail, "the parent directory /data/b does not exist")]);
}

#[test]
fn a_new_directory_needs_its_mount_point_of_fstab_to_be_mounted() {
    let machine = Machine::virtual_machine();
    let refusals = |flags: &str| machine.findings(flags).iter().filter(|it| it.check == "mount").count();
    let fstab = "/dev/a / ext4 rw\n/dev/b /data xfs rw\n # /data/corelog\n/dev/c none swap sw\n\
                 /dev/d\t/data/disk\\0401/ xfs nofail 0 2\n/dev/e /data/b/deep xfs rw\n/dev/f /data/co xfs rw";
    machine.write("/etc/fstab", fstab);
    for dir in ["/data/disk 1", "/data/b/deep"] {
        fs::create_dir_all(machine.0.path(dir)).unwrap();
    }
    machine.link("/one", "/data/disk 1");
    assert_eq!(refusals("--data-dir /data/b/new"), 0);
    for flags in ["--data-dir /one/new", "--data-dir /one", "--journal-dir /one", "--data-dir /data/b/deep/new"] {
        assert_eq!(refusals(flags), 1, "{flags}");
    }
    let settings = settings("--data-dir /one/new");
    let checks = StartChecks::run(&machine.0, &settings, &machine.layout("").cores).unwrap();
    assert!(checks.accept(&settings).is_err_and(|error| error.contains("at /data/disk 1, which is not mounted")));

    let table = machine.0.read("/proc/self/mountinfo").unwrap();
    let bound_to_itself = "9 2 4000:1 /disk\\0401 /data/disk\\0401 rw - xfs /dev/b rw";
    machine.write("/proc/self/mountinfo", &format!("{table}\n{bound_to_itself}"));
    assert_eq!(refusals("--data-dir /one/new"), 1);
    fs::create_dir(machine.0.path("/one/by-hand")).unwrap();
    assert_eq!(refusals("--data-dir /one/by-hand"), 0);
    machine.mount("4000:3", "/data/disk 1", "xfs /dev/d rw");
    assert_eq!(refusals("--data-dir /one/new"), 0);
}

#[test]
fn journal_directory_is_checked_through_symbolic_links() {
    let machine = Machine::virtual_machine();
    machine.assert_problems("--journal-dir /journal", &[(Fail, "does not exist")]);
    machine.mount("4000:2", "/mnt/fast disk", "tmpfs tmpfs rw");
    machine.link("/journal", "/mnt/fast disk");
    machine.assert_problems("--journal-dir /journal", &[(Fail, "/journal is in memory")]);
    assert!(checks::has_volatile_storage(&machine.0, &settings("--journal-dir /journal")));
}

#[test]
fn lazytime_is_advised_where_it_helps() {
    for (release, filesystem, warns_at_startup, remedy) in [
        ("7.0.1", "xfs /dev/sda rw", true, "mount it with the option lazytime"),
        ("7.0.1", "xfs /dev/sda rw,lazytime", false, "on ext4"),
        ("6.18.0", "xfs /dev/sda rw", false, "Linux 7.0"),
        ("7.0.1", "btrfs /dev/sda rw", false, "on ext4"),
    ] {
        let machine = Machine::virtual_machine();
        machine.write("/proc/sys/kernel/osrelease", release);
        machine.mount("4000:2", "/journal", filesystem);
        let warnings = journal_writes::startup_warnings(&machine.0, &settings("--journal-dir /journal"));
        assert_eq!(warnings.len(), usize::from(warns_at_startup), "{release}, {filesystem}");
        assert!(journal_writes::startup_warnings(&machine.0, &settings("--io epoll")).is_empty());
        let message = journal_writes::describe_hand_offs(&machine.0, Path::new("/journal"));
        assert!(message.contains(remedy), "{message}");
    }
}

#[test]
fn bad_kernel_settings_are_reported() {
    for (path, value, text) in [
        (governor_path(1).as_str(), "powersave", "CPUs 1 slow down"),
        (HUGE_PAGES, "always madvise [never]", "huge pages"),
        (HUGE_PAGES, "[always] madvise never", "huge pages"),
        ("/proc/swaps", SWAP_ON, "swapped"),
        (CLOCK_SOURCE, "hpet", "hpet"),
        ("/proc/812/comm", "irqbalance", "irqbalance"),
        ("/proc/irq/31/effective_affinity_list", "1", "eth0 interrupts are concentrated on shard CPUs 1"),
    ] {
        let machine = Machine::virtual_machine();
        machine.write(path, value);
        machine.assert_problems("", &[(Warn, text)]);
    }
}

#[test]
fn settings_that_do_not_affect_the_broker_pass() {
    let machine = Machine::virtual_machine();
    machine.write(HUGE_PAGES, "[always] madvise never");
    machine.write("/proc/sys/kernel/osrelease", "6.18.0");
    machine.write("/proc/swaps", SWAP_ON);
    machine.write("/sys/fs/cgroup/system.slice/memory.swap.max", "0");
    machine.assert_problems("", &[]);
}

#[test]
fn write_cache_that_is_never_flushed_fails() {
    for file in ["cache_type", "device/scsi_disk/0:0:0:0/cache_type"] {
        let machine = Machine::virtual_machine();
        machine.write("/sys/block/vda/queue/write_cache", "write through");
        machine.assert_problems("", &[]);
        machine.write(&format!("/sys/block/vda/{file}"), "write back");
        machine.assert_problems("", &[(Fail, "write cache of vda")]);
    }
}

#[test]
fn low_open_file_limits_are_reported() {
    let mut machine = Machine::virtual_machine();
    for (limit, verdict) in [(1024, Warn), (24, Fail)] {
        machine.0.descriptors = Some(limit);
        machine.assert_problems("--shards 1", &[(verdict, "open file limit")]);
    }
}

#[test]
fn lowest_limit_of_nested_v2_cgroups_applies() {
    let machine = Machine::new(1, 8, 16);
    for (group, cpu, memory) in [
        ("", "800000 100000", "4294967296"),
        ("system.slice", "125000 50000", "1073741824"),
        ("system.slice/corelog.service", "max 100000", "max"),
    ] {
        machine.write(&format!("/sys/fs/cgroup/{group}/cpu.max"), cpu);
        machine.write(&format!("/sys/fs/cgroup/{group}/memory.max"), memory);
    }
    assert_eq!(machine.default_shards(""), [0, 1]);
    assert_eq!(machine.default_shards("--node-id 2"), [2, 3]);
    assert_eq!(machine.plan("").flags, "--shards 2 --pin off");
    machine.assert_problems("--cores 0-2", &[(Warn, "raise it to 3, or use --cores 0-1")]);
    machine.assert_problems("--cores 0-1 --memory 1000MiB", &[(Warn, "OOM")]);
    machine.assert_problems("--cores 0-1 --memory 2GiB", &[(Fail, "only 1024MiB")]);
}

#[test]
fn v1_limits_apply_when_only_an_ancestor_is_visible() {
    let machine = Machine::new(1, 4, 4);
    machine.write("/proc/self/cgroup", "5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n3:cpuset:/\n0::/");
    machine.write("/sys/fs/cgroup/memory/docker/memory.limit_in_bytes", "1073741824");
    machine.write("/sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000");
    machine.write("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1");
    assert_eq!((machine.default_shards(""), MemoryLimits::read(&machine.0).max), (vec![0, 1, 2], Some(1 << 30)));
    machine.write("/sys/fs/cgroup/cpu/cpu.cfs_quota_us", "50000");
    machine.assert_problems("", &[(Warn, "only 1 of 3 CPUs"), (Warn, "0.50 CPUs")]);
}

#[test]
fn cpu_times_come_from_the_threads_the_cpus_and_the_control_groups() {
    let machine = Machine::new(1, 2, 2);
    let cores = [CoreSpec::new("shard-0", None, Duration::ZERO)];
    let read = |used: &[usize]| cpu_times::read(&machine.0, &cores, &BTreeSet::from_iter(used.iter().copied()));
    assert_eq!(read(&[0, 1]), None);
    machine.write("/proc/uptime", "2.50 1.00");
    machine.write("/proc/self/stat", "7 (a) b) S 1 7 7 0 -1 0 1 2 3 4 150 50 7 8");
    machine.write("/proc/stat", "cpu  9 9 9 9 9 9 9 9\ncpu0 0 0 0 0 0 0 0 0\ncpu1 1 2 3 4 5 6 7 8 0 0\nctxt 5");
    let unpinned = read(&[0, 1]).unwrap();
    assert!(unpinned.threads.is_empty() && unpinned.quotas.is_empty() && unpinned.cpus[0].is_used);
    machine.write("/proc/self/task/8/comm", "shard-0");
    machine.write("/proc/self/task/8/schedstat", "5000 3000 1");
    machine.write("/sys/fs/cgroup/system.slice/cpu.max", "50000 100000");
    machine.write("/sys/fs/cgroup/system.slice/cpu.stat", "usage_usec 1\nnr_periods 10\nnr_throttled 4");
    let times = read(&[1]).unwrap();
    assert_eq!((times.uptime_us, times.process_us, times.cpus[0].is_used), (2_500_000, 2_000_000, false));
    assert_eq!(times.threads, [ThreadTimes { running_us: 5, waiting_us: 3 }]);
    assert_eq!(
        times.cpus[1],
        CpuReport { cpu: 1, is_used: true, programs_us: 60_000, idle_us: 90_000, stolen_us: 80_000 }
    );
    assert_eq!(times.quotas, [CpuQuotaReport { millicpus: 500, periods: 10, throttled_periods: 4 }]);
}

#[test]
fn poor_choices_of_cores_are_reported() {
    let machine = Machine::two_sockets(1);
    let unused = (Warn, "of 32 CPUs unused");
    machine
        .assert_problems("--cores 8,24", &[unused, (Warn, "CPUs 8,24 share physical cores while the core of CPU 9")]);
    machine.assert_problems("--cores 6-8", &[unused, (Warn, "CPUs 6-7 have no NIC or disk")]);
}

#[test]
fn slow_disks_are_reported() {
    for (flush_ms, mib_per_second, verdict) in [(1, 900.0, Pass), (12, 900.0, Warn), (1, 40.0, Warn)] {
        let speed = DiskSpeed { mib_per_second, flushes: vec![Duration::from_millis(flush_ms)] };
        assert_eq!(speed.assess(Path::new("data"), true).unwrap().0, verdict);
    }
}

#[test]
fn writing_twice_is_named_for_a_slow_disk_with_journals_and_segments() {
    for (flush_us, writes_twice, is_named) in [(1_000, true, true), (1_000, false, false), (100, true, false)] {
        let speed = DiskSpeed { mib_per_second: 120.0, flushes: vec![Duration::from_micros(flush_us)] };
        let (_, text) = speed.assess(Path::new("data"), writes_twice).unwrap();
        assert_eq!(text.contains("get about 60 MiB/s") && text.contains("--journal-dir"), is_named, "{text}");
    }
}

#[test]
fn single_queue_moves_off_the_shards_unless_the_kernel_manages_it() {
    let machine = Machine::virtual_machine();
    let plan = machine.plan("");
    assert_eq!(plan.flags, "--cores 0-2 --metadata-cores 3");
    assert_moves(&plan, [(31, 3), (32, 3)]);
    assert!(plan.notes[0].contains("ethtool -L eth0 combined 3"));
    fs::set_permissions(machine.0.path(affinity(31)), fs::Permissions::from_mode(0o444)).unwrap();
    assert_moves(&machine.plan(""), [(32, 3)]);
}

#[test]
fn two_socket_machine_gets_one_queue_per_shard_on_the_node_of_its_devices() {
    let machine = Machine::two_sockets(1);
    let near = "--cores 8-15,24-31";
    assert!(machine.plan("").notes[0].ends_with(near));
    assert!(machine.findings("").iter().any(|it| it.check == "NUMA" && it.message.ends_with(near)));
    let plan = machine.plan(near);
    let shards = (8..15).chain(24..31);
    assert_eq!(plan.flags, "--cores 8-14,24-30 --metadata-cores 31");
    (100..114).chain(200..214).for_each(|irq| machine.write(&format!("/proc/irq/{irq}/effective_affinity_list"), "8"));
    assert_moves(&plan, (100..).zip(shards.clone()).chain((200..).zip(shards)));
    machine.assert_problems(&plan.flags, &[(Warn, "eth0 interrupts"), (Warn, "eth1 interrupts")]);
    machine.apply(near);
    machine.assert_problems(&plan.flags, &[]);
    assert_moves(&machine.plan(&plan.flags), []);
}

#[test]
fn devices_on_both_sockets_use_both_with_queues_near_the_nic() {
    let machine = Machine::two_sockets(0);
    let plan = |nic: &str| TuningPlan::new(&machine.0, &settings(""), &[nic.to_owned()]);
    assert_eq!(plan("eth0").unwrap().flags, "--cores 0-14,16-30 --metadata-cores 31");
    assert_moves(&plan("eth0").unwrap(), (100..).zip((8..15).chain(24..31)));
    assert_eq!(plan("bond0").unwrap().changes.len(), 28);
    assert!(plan("eth7").is_err());
}

#[test]
fn isolated_cpus_are_advised_for_the_shards_and_get_no_sata_interrupt() {
    let mut machine = Machine::new(1, 8, 8);
    machine.0.inherited_cpus = vec![0, 1];
    machine.write("/sys/devices/system/cpu/isolated", "2-7");
    machine.write("/proc/812/comm", "irqbalance");
    machine.mount_data(&machine.partition(&machine.pci(0, 20, &["ahci"]), "sda"));
    let advised = "--cores 2-7 --metadata-cores 0";
    assert!(machine.plan("").notes[0].ends_with(advised));
    let plan = machine.plan(advised);
    assert_moves(&plan, [(20, 1)]);
    assert!(plan.notes.iter().any(|note| note.contains("irqbalance")));
}

#[test]
fn revert_restores_the_values_from_before_the_first_apply() {
    let machine = Machine::virtual_machine();
    machine.write(HUGE_PAGES, "always madvise [never]");
    machine.write(&governor_path(2), "powersave");
    machine.write("/proc/swaps", SWAP_ON);
    let values = || [&affinity(31), HUGE_PAGES, &governor_path(2), SWAPPINESS].map(|path| machine.value(path));
    machine.apply("");
    assert_moves(&machine.plan(""), []);
    machine.apply("--metadata-cores 0");
    assert_eq!(values(), ["0", "madvise", "performance", "1"]);
    changes::revert(&machine.0).unwrap();
    assert_eq!(values(), ["0-3", "never", "powersave", "60"]);
    assert!(matches!(changes::revert(&machine.0), Ok(Reverted::NothingSaved)));
}

#[test]
fn values_from_an_earlier_boot_are_never_restored() {
    for applies_again in [false, true] {
        let machine = Machine::virtual_machine();
        machine.apply("");
        machine.write(BOOT_ID, "second");
        machine.write(&affinity(31), "2");
        if applies_again {
            machine.apply("");
        }
        assert_eq!(matches!(changes::revert(&machine.0).unwrap(), Reverted::Rebooted), !applies_again);
        assert_eq!(machine.value(&affinity(31)), "2");
        assert!(!machine.0.path(SAVED_FILE).exists());
    }
}

#[test]
fn nothing_changes_unless_the_old_values_are_saved() {
    for obstacle in [SAVED_FILE, "/var/lib/corelog-tune/saved.tmp/file"] {
        let machine = Machine::virtual_machine();
        machine.write(obstacle, "{");
        assert!(changes::apply(&machine.0, &machine.plan("").changes).is_err());
        assert_eq!(machine.value(&affinity(31)), "0-3");
    }
}

#[test]
fn failed_write_does_not_stop_the_others_and_revert_can_be_repeated() {
    let machine = Machine::virtual_machine();
    let (plan, broken) = (machine.plan(""), machine.0.path(affinity(31)));
    // Even root cannot write to a directory.
    fs::remove_file(&broken).unwrap();
    fs::create_dir(&broken).unwrap();
    let applied = changes::apply(&machine.0, &plan.changes).unwrap();
    let Ok(Reverted::Restored(restored)) = changes::revert(&machine.0) else { panic!("values are saved") };
    for writes in [applied, restored] {
        assert_eq!(Vec::from_iter(writes.iter().map(|it| it.result.is_ok())), [false, true]);
    }
    fs::remove_dir(&broken).unwrap();
    machine.write(&affinity(31), "0");
    changes::revert(&machine.0).unwrap();
    assert_eq!(machine.value(&affinity(31)), "0-3");
}

/// Returns the CPUs of loadgen, and then each plan of `tune --measure` with its shards and its metadata CPU.
fn measured_plans(machine: &Machine) -> Vec<String> {
    let found = candidates(&machine.0).unwrap();
    let plans = found
        .plans
        .iter()
        .map(|it| format!("{}: {} {}", it.rule, CoreList(&it.measured.serving), it.measured.metadata));
    [CoreList(&found.load_cpus).to_string()].into_iter().chain(plans).collect()
}

#[test]
fn measurement_tries_the_plans_that_the_topology_allows() {
    assert!(candidates(&Machine::empty(1).0).is_err());
    assert_eq!(measured_plans(&Machine::empty(2)), ["1", "all CPUs: 0 1", "shared metadata CPU: 0 0"]);
    assert_eq!(measured_plans(&Machine::new(1, 1, 2)), measured_plans(&Machine::empty(2)));
    assert_eq!(
        measured_plans(&Machine::new(1, 4, 4)),
        ["3", "all CPUs: 1-2 0", "half of the cores: 1 0", "shared metadata CPU: 0-2 0"]
    );
    assert_eq!(
        measured_plans(&Machine::new(1, 8, 16)),
        [
            "6-7,14-15",
            "all CPUs: 1-5,8-13 0",
            "no SMT siblings: 1-5 0",
            "half of the cores: 1-2 0",
            "shared metadata CPU: 0-5,8-13 0"
        ]
    );
    let two_sockets = Machine::two_sockets(1);
    assert_eq!(
        measured_plans(&two_sockets),
        [
            "6-7,14-15,22-23,30-31",
            "all CPUs: 1-5,8-13,17-21,24-29 0",
            "no SMT siblings: 1-5,8-13 0",
            "NUMA node 0: 1-5,16-21 0",
            "NUMA node 1: 9-13,24-29 8",
            "half of the cores: 1-5 0",
            "shared metadata CPU: 0-5,8-13,16-21,24-29 0"
        ]
    );
    assert_eq!(candidates(&two_sockets.0).unwrap().plans[1].whole.flags(), "--cores 1-15 --metadata-cores 0");
}

#[test]
fn loadgen_avoids_the_cpus_of_all_plans() {
    let machine = Machine::new(1, 8, 16);
    for (plans, expected) in [
        (["--shards 2", "--spin-us 50"], "6-7,14-15"),
        (["--cores 4-7", "--cores 2-3 --metadata-cores 0"], "1,9"),
        (["--cores 0-7", "--cores 0-3"], "8-15"),
        (["--cores 1-15 --metadata-cores 0", "--cores 1-3"], "0"),
        (["--cores 0-15", "--cores 0"], "6-7,14-15"),
    ] {
        let usual = candidates(&machine.0).unwrap().load_cpus;
        assert_eq!(CoreList(&load_cpus_beside(&machine.0, &plans.map(settings), usual)).to_string(), expected);
    }
}

fn pinning(machine: &Machine, flags: &str) -> Result<(Verdict, String), String> {
    let (_, mut findings) = probes::examine(&machine.0, &settings(&format!("{flags} --io epoll")), &[])?;
    let Finding { verdict, message, .. } = findings.remove(0);
    Ok((verdict, message))
}

#[test]
fn unused_and_shared_cpus_are_named() {
    let machine = Machine::new(1, 2, 2);
    for (flags, verdict, start) in [
        ("", Pass, "2 shards on CPUs 0-1, metadata on CPU 1 (shared with a shard)"),
        (
            "--cores 1",
            Warn,
            "1 shard on CPU 1, metadata on CPU 1 (shared with a shard), 1 of 2 CPUs unused; --cores lists",
        ),
        (
            "--cores 0,0,0",
            Warn,
            "3 shards on CPU 0, metadata on CPU 0 (shared with a shard), 1 of 2 CPUs unused: several shards share CPU 0",
        ),
        ("--cores 0 --metadata-cores 1", Pass, "1 shard on CPU 0, metadata on CPU 1"),
    ] {
        let found = pinning(&machine, flags).unwrap();
        assert!(found.0 == verdict && found.1.starts_with(start), "{flags}: {found:?}");
    }
}

#[test]
fn shards_take_physical_cores_near_the_devices_first() {
    let machine = Machine::two_sockets(1);
    let chosen = |shards: usize| pinning(&machine, &format!("--shards {shards}")).map(|(_, text)| text);
    assert_eq!(chosen(4).unwrap(), "4 shards on CPUs 8-11, metadata on CPU 31, 26 of 32 CPUs unused");
    assert!(chosen(9).unwrap().starts_with("9 shards on CPUs 0-1,8-14,"));
    assert!(chosen(17).unwrap().starts_with("17 shards on CPUs 0-14,24-25,"));
    assert_eq!(chosen(32).unwrap(), "32 shards on CPUs 0-31, metadata on CPU 31 (shared with a shard)");
    assert!(chosen(33).unwrap_err().contains("may use only CPUs 0-31"));
    let from_file =
        |flags: &[&str], file: &str| Cli::parse_from([&["corelog"], flags].concat()).serve.settings(Some(file));
    assert!(from_file(&["--shards", "2"], "cores = \"0\"").unwrap().cores.is_none());
    assert!(from_file(&[], "cores = \"0\"\nshards = 2").unwrap_err().contains("Both cores and shards"));
}
