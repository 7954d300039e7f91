//! The checks that only `corelog doctor` runs, because they take time or because a start reports the problem itself.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use engine::node::JournalLocation;
use engine_runtime::io::linux::{self, DirectIo, IoBackend};
use engine_runtime::limits::WRITING_TWICE_REMEDY;
use engine_storage::log::journal::device::estimate::has_iops_to_spare;

use super::checks::{self, Finding, Outcome, Verdict, fail, pass, warn};
use super::disk_iops::{random_bytes, unnamed_file};
use super::layout::Layout;
use super::mounts::{self, Mount};
use super::start::StartChecks;
use super::{Host, cgroup, journal_writes, kernel, tuning};
use crate::config::Settings;

/// Size and alignment in bytes of the writes that measure the flush latency.
const BLOCK: usize = 4096;
/// Size in bytes of the writes that measure the bandwidth.
const CHUNK: usize = 4 << 20;
const MAX_TEST_BYTES: u64 = 512 << 20;
const MAX_FLUSHES: usize = 1000;
/// Each of the disk measurements starts no further write after this time.
const MAX_TEST_TIME: Duration = Duration::from_secs(3);
/// The highest median flush latency that passes.
const MAX_FLUSH_LATENCY: Duration = Duration::from_millis(5);
/// The lowest write bandwidth that passes.
const MIN_MIB_PER_SECOND: f64 = 100.0;

/// Returns the node's layout, and the findings of all checks except the disk measurement. Fails if a requested CPU or
/// interface is unavailable, or if a broker config is invalid.
pub(crate) fn examine(
    host: &Host,
    settings: &Settings,
    interfaces: &[String],
) -> Result<(Layout, Vec<Finding>), String> {
    let nics = tuning::select_nics(host, interfaces)?;
    let layout = Layout::new(host, settings)?;
    let mut findings = vec![Finding::new("cores", cores(host, &layout, settings))];
    findings.extend(io_backend(settings.io, layout.cores.all().len()));
    findings.extend(StartChecks::run(host, settings, &layout.cores)?.findings);
    findings.extend(checks::reliability(host, settings, &layout));
    for dir in mounts::storage_dirs(settings) {
        let is_journal_dir = settings.journal_location == JournalLocation::Separate(dir.clone());
        findings.push(Finding::new("access", access(host, &dir, is_journal_dir)));
        findings.push(Finding::new("direct I/O", direct_io(host, &dir, settings.direct_io)));
    }
    findings.extend(journal_writes::examine(host, settings));
    findings.extend(checks::performance(host, settings, &layout, &nics));
    findings.push(Finding::new("irqbalance", irqbalance(host, &layout)));
    findings.push(Finding::new("clock sync", clock_sync()));
    Ok((layout, findings))
}

/// Repeats the first warning of the layout, or warns of CPUs that `--cores` leaves unused.
fn cores(host: &Host, layout: &Layout, settings: &Settings) -> Outcome {
    // A user who also places the metadata thread has not mistaken the list for a count.
    let may_be_count = settings.cores.is_some() && settings.metadata_cores.is_none();
    match layout.warnings.first() {
        Some(problem) => warn(format!("{layout}: {problem}")),
        None if may_be_count && layout.describe_unused_cpus().is_some() && has_spare_core(host, layout) => {
            warn(format!("{layout}; --cores lists CPU numbers, and --shards takes a count"))
        }
        None => pass(layout.to_string()),
    }
}

/// Returns true if a physical core is unused beside a shard, and the CPU quota would allow its use. Idle SMT siblings
/// and idle NUMA nodes are usually intended.
fn has_spare_core(host: &Host, layout: &Layout) -> bool {
    let Layout { cores, topology, numa_nodes: nodes, .. } = layout;
    let used = cores.all();
    let is_spare = |cpu: &usize| {
        used.iter().all(|other| topology.permitted.get(other) != topology.permitted.get(cpu))
            && cores.serving.iter().any(|shard| nodes.get(shard) == nodes.get(cpu))
    };
    topology.inherited.iter().any(is_spare)
        && cgroup::cpu_quota(host).is_none_or(|quota| quota >= (cores.serving.len() + 1) as f64)
}

/// Reports the backend that a node with `threads` cores would use, and for io_uring the locked memory.
fn io_backend(requested: Option<IoBackend>, threads: usize) -> Vec<Finding> {
    let backend = |outcome| Finding::new("I/O backend", outcome);
    if requested == Some(IoBackend::Epoll) {
        return vec![backend(pass("epoll, as --io requests"))];
    }
    let locked_memory = match linux::check_io_uring().and_then(|()| linux::check_locked_memory(threads)) {
        Ok(true) => pass("enough for the io_uring queues"),
        Ok(false) => warn("the limit allows only small io_uring queues; remove it (ulimit -l, LimitMEMLOCK=infinity)"),
        Err(error) if requested.is_none() && error.is_about_uring() => {
            return vec![backend(warn(format!("epoll, which is slower than io_uring, because {error}")))];
        }
        Err(error) => return vec![backend(fail(error.to_string()))],
    };
    vec![backend(pass("io_uring")), Finding::new("locked memory", locked_memory)]
}

fn irqbalance(host: &Host, layout: &Layout) -> Outcome {
    match kernel::runs_irqbalance(host) {
        true if !layout.is_pinned => pass("running, which suits threads that are not pinned"),
        true => warn("irqbalance moves IRQs between shards; disable it, then run corelog tune --apply"),
        false => pass("no such process is visible"),
    }
}

#[expect(unsafe_code, reason = "the standard library has no adjtimex")]
fn clock_sync() -> Outcome {
    // SAFETY: an all-zero `timex` is valid, and it asks the kernel to change nothing.
    match unsafe { libc::adjtimex(&mut std::mem::zeroed()) } {
        -1 => None,
        libc::TIME_ERROR => warn("the clock is not synchronized, but retention depends on it; run an NTP client"),
        _ => pass("synchronized"),
    }
}

#[expect(unsafe_code, reason = "the standard library cannot test write permission without writing")]
fn access(host: &Host, dir: &Path, is_journal_dir: bool) -> Outcome {
    let existing = host.nearest_existing(dir)?;
    let exists = host.resolve(std::path::absolute(dir).ok()?).is_some();
    if !host.path(&existing).is_dir() {
        return fail(format!("{} is not a directory; choose another path", existing.display()));
    }
    if is_journal_dir && !exists {
        return fail(format!("the journal directory {} does not exist; create or mount it", dir.display()));
    }
    if !exists && host.path(&std::path::absolute(dir).ok()?).is_symlink() {
        return fail(format!("{} is a symbolic link to nothing; create or mount its target", dir.display()));
    }
    let absolute = std::path::absolute(dir).ok()?;
    if let Some(parent) = absolute.parent().filter(|parent| !exists && host.resolve(parent).is_none()) {
        return fail(format!("the parent directory {} does not exist; create or mount it", parent.display()));
    }
    // A start as another user leaves entries that this user cannot open.
    let entries = std::fs::read_dir(host.path(&existing)).into_iter().flatten().flatten().filter(|_| exists);
    let own = entries.map(|entry| entry.file_name()).filter(|name| name.as_bytes().starts_with(b"@"));
    for path in [existing.clone()].into_iter().chain(own.map(|name| existing.join(name))) {
        let name = CString::new(host.path(&path).as_os_str().as_bytes()).ok()?;
        let mode = if host.path(&path).is_dir() { libc::W_OK | libc::X_OK } else { libc::W_OK };
        // SAFETY: the name ends with a zero byte.
        let error = (unsafe { libc::access(name.as_ptr(), mode) } != 0).then(io::Error::last_os_error);
        // A running broker may have removed the entry.
        if let Some(error) = error.filter(|error| error.kind() != io::ErrorKind::NotFound) {
            return fail(format!(
                "cannot write to {}: {error}; run doctor as the broker's user, and make that user the owner of {} and \
                 its contents",
                path.display(),
                dir.display()
            ));
        }
    }
    pass(format!("this user can {} {}", if exists { "write to" } else { "create" }, dir.display()))
}

/// Opens a file as a node would. If that succeeds, the type of the filesystem decides, because a filesystem may accept
/// `O_DIRECT` and still use the page cache.
fn direct_io(host: &Host, dir: &Path, requested: DirectIo) -> Outcome {
    if requested == DirectIo::Off {
        return pass(format!("off for {}, as --direct-io requests", dir.display()));
    }
    let mount = Mount::of(host, dir)?;
    let opened = unnamed_file(&host.path(host.nearest_existing(dir)?), DirectIo::On, 0);
    let is_refused = opened.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) || mount.kind == "ramfs";
    let is_journaled = mount.kind == "ext4" && mount.options.iter().any(|option| option == "data=journal");
    let dir = dir.display();
    let remedy = match is_journaled {
        true => "data=journal turns off direct I/O, so mount it with data=ordered",
        false => "use ext4 or XFS with sectors of at most 4 KiB",
    };
    match mount.kind.as_str() {
        _ if is_refused && requested == DirectIo::On => fail(format!("not supported for {dir}; {remedy}")),
        _ if is_refused || is_journaled => {
            warn(format!("not supported for {dir}, so the broker uses slower buffered I/O; {remedy}"))
        }
        "ext4" | "xfs" | "btrfs" | "f2fs" => pass(format!("supported for {dir}")),
        _ => Some((Verdict::Skip, format!("unknown for {dir} (--disk tests it)"))),
    }
}

/// Measures the disk of each directory when the iterator reaches it.
pub(crate) fn measure_disks(host: &Host, settings: &Settings) -> impl Iterator<Item = Finding> {
    let direct_io = settings.direct_io;
    let writes_twice = !matches!(settings.journal_location, JournalLocation::Separate(_));
    mounts::storage_dirs(settings).into_iter().map(move |dir| {
        let measure = |existing| DiskSpeed::measure(&host.path(existing), direct_io);
        let outcome = host.nearest_existing(&dir).and_then(|existing| match measure(existing) {
            Ok(speed) => speed.assess(&dir, writes_twice),
            Err(error) => fail(format!(
                "cannot write a test file for {}: {error}; check the permissions, the free space and the filesystem type",
                dir.display()
            )),
        });
        Finding::new("disk speed", outcome)
    })
}

/// The speed of a disk.
pub(super) struct DiskSpeed {
    /// With one write in flight.
    pub(super) mib_per_second: f64,
    /// The time of each small write and its flush, in ascending order. Never empty.
    pub(super) flushes: Vec<Duration>,
}

impl DiskSpeed {
    fn measure(dir: &Path, direct_io: DirectIo) -> io::Result<DiskSpeed> {
        // A broker may be running on this disk, so most of the free space must remain.
        let max_bytes = MAX_TEST_BYTES.min(linux::disk_space(dir)?.bytes_available / 10);
        if max_bytes < CHUNK as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = unnamed_file(dir, direct_io, 0)?;
        let memory = random_bytes(CHUNK + BLOCK)?;
        let chunk = &memory[memory.as_ptr().align_offset(BLOCK)..][..CHUNK];
        let start = linux::now();
        let mut bytes = 0;
        while bytes == 0 || (bytes + CHUNK as u64 <= max_bytes && linux::now().since(start) < MAX_TEST_TIME) {
            file.write_all_at(chunk, bytes)?;
            bytes += CHUNK as u64;
        }
        file.sync_all()?;
        let mib_per_second = (bytes >> 20) as f64 / linux::now().since(start).as_secs_f64();

        // Like the journal, overwrite allocated blocks, so that a flush has no filesystem metadata to write.
        let start = linux::now();
        let mut flushes = Vec::new();
        while flushes.is_empty() || (flushes.len() < MAX_FLUSHES && linux::now().since(start) < MAX_TEST_TIME) {
            let before = linux::now();
            file.write_all_at(&chunk[..BLOCK], (flushes.len() * BLOCK) as u64)?;
            file.sync_data()?;
            flushes.push(linux::now().since(before));
        }
        flushes.sort_unstable();
        Ok(DiskSpeed { mib_per_second, flushes })
    }

    /// `writes_twice` is true if `dir` has both journals and segments.
    pub(super) fn assess(&self, dir: &Path, writes_twice: bool) -> Outcome {
        let [p50, p99] = [50, 99].map(|percent| self.flushes[self.flushes.len() * percent / 100]);
        let speed = format!(
            "{}: flush p50 {:.2} ms, p99 {:.2} ms, sequential writes {:.0} MiB/s",
            dir.display(),
            p50.as_secs_f64() * 1e3,
            p99.as_secs_f64() * 1e3,
            self.mib_per_second
        );
        if p50 > MAX_FLUSH_LATENCY {
            warn(format!("{speed}; every acknowledgement waits for a flush, so put --journal-dir on a faster device"))
        } else if self.mib_per_second < MIN_MIB_PER_SECOND {
            warn(format!("{speed}; producers may get only half of that rate, so use faster or more disks"))
        } else if writes_twice && !has_iops_to_spare(self.mib_per_second * f64::from(1 << 20), p50) {
            pass(format!(
                "{speed}; small batches for many partitions are written twice, and get about {:.0} MiB/s. For more, \
                 {WRITING_TWICE_REMEDY}",
                self.mib_per_second / 2.0
            ))
        } else {
            pass(speed)
        }
    }
}
