//! Describes this machine and its processes, from `/proc` and `/sys`. No load thread calls this module.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::values::IndexList;

/// Clock ticks per second in `/proc/PID/stat` (USER_HZ, fixed by the Linux ABI).
const TICKS_PER_SECOND: f64 = 100.0;
/// Prefixes of the process names of brokers. Any other owner of a broker's port may be a proxy.
const BROKER_NAMES: [&str; 3] = ["corelog", "java", "redpanda"];

/// Returns the total CPU time of some processes, across all their threads including io_uring workers. Returns `None` if
/// there are none or one has exited, because the sum would then omit a restarted broker.
pub(crate) fn cpu_seconds(pids: &[u32]) -> Option<f64> {
    let ticks = pids.iter().map(|pid| parse_stat(&read(format!("/proc/{pid}/stat"))?)).sum::<Option<u64>>()?;
    (!pids.is_empty()).then(|| ticks as f64 / TICKS_PER_SECOND)
}

/// Parses a process's CPU time from the contents of `/proc/PID/stat`. Returns `None` if they are malformed.
///
/// The time is the sum of utime and stime, fields 14 and 15. Fields are counted from the last `)`, because the command
/// name in field 2 may contain spaces and parentheses.
fn parse_stat(stat: &str) -> Option<u64> {
    let (_, after_command) = stat.rsplit_once(')')?;
    let mut fields = after_command.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some(ticks()? + ticks()?)
}

/// Returns the total time that this process's threads named `prefix...` have run or waited for a CPU, in seconds.
pub(crate) fn runnable_seconds(prefix: &str) -> f64 {
    let threads = entries("/proc/self/task")
        .filter(|thread| read(thread.join("comm")).is_some_and(|name| name.starts_with(prefix)));
    let nanoseconds = |stat: String| stat.split(' ').take(2).filter_map(|field| field.parse::<f64>().ok()).sum::<f64>();
    threads.filter_map(|thread| read(thread.join("schedstat"))).map(nanoseconds).sum::<f64>() / 1e9
}

/// Returns the CPUs on which this process may run.
pub(crate) fn allowed_cpus() -> BTreeSet<usize> {
    core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|cpu| cpu.id).collect()
}

/// Returns all CPUs of the physical core of `cpu`, or none if the kernel does not tell.
pub(crate) fn smt_siblings(cpu: usize) -> Vec<usize> {
    let list = read(format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"));
    list.and_then(|list| list.parse::<IndexList>().ok()).map(|list| list.0).unwrap_or_default()
}

/// Returns the id that all processes on this kernel share.
pub(crate) fn boot_id() -> Option<String> {
    read("/proc/sys/kernel/random/boot_id")
}

/// The counters of this machine's network interfaces at one moment.
pub(crate) struct Activity {
    /// The received and the sent bytes of each interface.
    interfaces: BTreeMap<String, [u64; 2]>,
}

impl Activity {
    pub(crate) fn now() -> Activity {
        let numbers =
            |text: &str| Vec::from_iter(text.split_whitespace().filter_map(|field| field.parse::<u64>().ok()));
        let interface = |line: &str| {
            let (name, counters) = line.split_once(':')?;
            let counters = numbers(counters);
            Some((name.trim().to_owned(), [*counters.first()?, *counters.get(8)?]))
        };
        Activity { interfaces: read("/proc/net/dev").unwrap_or_default().lines().filter_map(interface).collect() }
    }

    /// Returns each interface with a known speed: its name, the bytes since `earlier` in its busier direction, and its
    /// speed in bytes per second.
    pub(crate) fn traffic(&self, earlier: &Activity) -> Vec<(String, u64, f64)> {
        let traffic = |(name, now): (&String, &[u64; 2])| {
            let bytes =
                now.iter().zip(earlier.interfaces.get(name)?).map(|(now, then)| now.saturating_sub(*then)).max()?;
            let megabits =
                read(format!("/sys/class/net/{name}/speed"))?.parse::<u32>().ok().filter(|&speed| speed > 0)?;
            Some((name.clone(), bytes, f64::from(megabits) * 1e6 / 8.0))
        };
        self.interfaces.iter().filter_map(traffic).collect()
    }
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the broker process that listens on a loopback `address`, if this user may inspect it.
pub(crate) fn find_broker(address: SocketAddr) -> Option<u32> {
    const LISTENING: &str = "0A";
    let port = address.ip().is_loopback().then(|| format!(":{:04X}", address.port()))?;
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| read(path).unwrap_or_default()).join("\n");
    let socket = tables.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTENING, _, _, _, _, _, inode, ..] if local.ends_with(&port) => {
            Some(format!("socket:[{inode}]"))
        }
        _ => None,
    })?;
    let is_broker = |name: String| BROKER_NAMES.iter().any(|prefix| name.starts_with(prefix));
    let mut brokers = entries("/proc").filter(|process| read(process.join("comm")).is_some_and(is_broker));
    let is_socket = |descriptor: PathBuf| descriptor.read_link().is_ok_and(|target| target == Path::new(&socket));
    brokers.find(|process| entries(process.join("fd")).any(is_socket))?.file_name()?.to_str()?.parse().ok()
}

/// Returns a process's name. Adds the flags of Corelog, which can hold a secret only in a setting or a URL.
pub(crate) fn describe_process(pid: u32) -> Option<String> {
    let (name, command) = (read(format!("/proc/{pid}/comm"))?, read(format!("/proc/{pid}/cmdline"))?);
    let flags = command.split_terminator('\0').skip(1).filter(|_| name.starts_with("corelog"));
    Some(flags.fold(name.clone(), |text, flag| text + " " + &without_secret(flag)))
}

/// Hides the value of a `NAME=VALUE` setting, unless it is a number or a boolean, and the login in a URL.
fn without_secret(flag: &str) -> String {
    let setting = flag.strip_prefix("--set=").unwrap_or(flag);
    match setting.split_once('=').filter(|_| !setting.starts_with("--")) {
        Some((_, value)) if value.parse::<f64>().is_err() && value.parse::<bool>().is_err() => {
            format!("{}[hidden]", &flag[..flag.len() - value.len()])
        }
        _ => credentials::urls::bare_url(flag),
    }
}

pub(crate) fn load_average() -> Option<String> {
    Some(read("/proc/loadavg")?.split(' ').take(3).collect::<Vec<_>>().join(" "))
}

/// The machine that loadgen runs on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) kernel: Option<String>,
    pub(crate) cpu: Option<String>,
    pub(crate) cpus: Option<usize>,
    pub(crate) cpu_governor: Option<String>,
    pub(crate) memory_bytes: Option<u64>,
    /// Each disk's name, model, filesystems and write cache mode.
    pub(crate) disks: Vec<String>,
    pub(crate) load_average_before: Option<String>,
}

impl Machine {
    /// Collects the machine's details. Call before the run, since they include the load average.
    pub(crate) fn now() -> Machine {
        let field = |path, name| {
            Some(read(path)?.lines().find(|line| line.starts_with(name))?.split_once(':')?.1.trim().to_owned())
        };
        // On AArch64, the kernel gives only the numbers of the maker and the model.
        let arm_cpu = || {
            let implementer = field("/proc/cpuinfo", "CPU implementer")?;
            Some(format!("ARM implementer {implementer}, part {}", field("/proc/cpuinfo", "CPU part")?))
        };
        let kibibytes = |text: String| text.strip_suffix(" kB")?.parse::<u64>().ok();
        let mut disks: Vec<_> = entries("/sys/block").filter_map(|disk| describe_disk(&disk)).collect();
        disks.sort();
        Machine {
            kernel: read("/proc/sys/kernel/osrelease"),
            cpu: field("/proc/cpuinfo", "model name").or_else(arm_cpu),
            cpus: std::thread::available_parallelism().ok().map(usize::from),
            cpu_governor: read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
            memory_bytes: field("/proc/meminfo", "MemTotal").and_then(kibibytes).map(|size| size << 10),
            disks,
            load_average_before: load_average(),
        }
    }
}

/// Returns `None` for virtual and read-only block devices.
fn describe_disk(disk: &Path) -> Option<String> {
    if !disk.join("device").exists() || read(disk.join("ro"))? == "1" {
        return None;
    }
    let (name, mounts) = (disk.file_name()?.to_str()?, read("/proc/mounts")?);
    let mounts = mounts.lines().filter(|line| line.starts_with(&format!("/dev/{name}")));
    let mut details: Vec<_> = read(disk.join("device/model")).into_iter().collect();
    details.extend(mounts.filter_map(|line| line.split(' ').nth(2).map(str::to_owned)));
    details.extend(read(disk.join("queue/write_cache")));
    details.dedup();
    Some(format!("{name} ({})", details.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_for_any_command_name() {
        let stat = "4242 (a) b (c)) S 1 4242 4242 0 -1 4194560 1 2 3 4 150 50 7 8 20 0 1 0 100 200 300";
        assert_eq!(parse_stat(stat), Some(200));
        assert!(parse_stat("4242 (a").is_none());
        assert!(cpu_seconds(&[std::process::id()]).is_some());
        assert!(cpu_seconds(&[]).is_none() && cpu_seconds(&[std::process::id(), u32::MAX]).is_none());
    }

    #[test]
    fn values_of_settings_are_hidden() {
        assert_eq!(without_secret("jwks.url=https://u:secret@host/?key=secret"), "jwks.url=[hidden]");
        assert_eq!(without_secret("--remote-endpoint=https://u:secret@host"), "--remote-endpoint=https://host");
        assert_eq!(without_secret("--set=ssl.key.password=secret"), "--set=ssl.key.password=[hidden]");
        for flag in ["--cores=0-3", "num.partitions=8", "--memory", "2GiB"] {
            assert_eq!(without_secret(flag), flag);
        }
    }
}
