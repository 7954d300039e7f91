//! Safe wrappers for system calls that the standard library does not expose.
//!
//! The `unsafe` blocks are the calls for which rustix has no safe function.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{EventfdFlags, PollFd, PollFlags};
use rustix::fs::{AtFlags, StatxFlags};
use rustix::net::{AddressFamily, SendAncillaryBuffer, SendFlags, SocketAddrAny, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::time::{ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use crate::io::DiskSpace;
use crate::io::buffer::BLOCK;

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Reads `clock` in nanoseconds. This function is async-signal-safe.
#[inline]
fn clock_ns(clock: ClockId) -> u64 {
    let time = rustix::time::clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The monotonic clock in nanoseconds.
pub(super) fn monotonic_ns() -> u64 {
    wire::costs::Cost::ClockReads.add(1);
    clock_ns(ClockId::Monotonic)
}

/// Returns the CPU time used by the current thread, in nanoseconds.
pub(super) fn thread_cpu_ns() -> u64 {
    clock_ns(ClockId::ThreadCPUTime)
}

/// Restricts transparent huge pages to the memory that asks for them, which is the arena.
///
/// On the heap, even a small allocation would make the kernel zero 2 MiB that the memory budget does not see. Before
/// Linux 6.18 the restriction needs the system-wide mode `madvise`; in any other mode the process gets no huge pages.
pub(super) fn restrict_huge_pages() {
    const EXCEPT_ADVISED: libc::c_ulong = 1 << 1;
    // SAFETY: the call takes no pointers. It fails harmlessly on kernels that do not know `flags`.
    let disable =
        |flags: libc::c_ulong| unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_usize, flags, 0_usize, 0_usize) } == 0;
    let mode = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    if !disable(EXCEPT_ADVISED) && !mode.contains("[madvise]") {
        disable(0);
    }
}

/// Raises the soft limit on open files (RLIMIT_NOFILE) to the hard limit. Returns the effective limit, or `None` if
/// unlimited. The usual soft limit of 1024 exists for programs that use `select`, and is too low for a broker.
pub fn raise_descriptor_limit() -> Option<usize> {
    set_soft_limit(Resource::Nofile, u64::MAX).map(|limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Sets the soft limit on locked memory (RLIMIT_MEMLOCK) to `bytes`, or to the hard limit if that is lower. Returns the
/// effective limit in bytes, or `u64::MAX` if unlimited.
pub(super) fn set_locked_memory_limit(bytes: u64) -> u64 {
    set_soft_limit(Resource::Memlock, bytes).unwrap_or(u64::MAX)
}

/// Sets a soft limit to `value`, or to the hard limit if that is lower. Returns the effective limit, or `None` if
/// unlimited.
fn set_soft_limit(resource: Resource, value: u64) -> Option<u64> {
    let maximum = getrlimit(resource).maximum;
    // If the call fails, the old limit stays in effect.
    let _ = setrlimit(resource, Rlimit { current: Some(value.min(maximum.unwrap_or(u64::MAX))), maximum });
    getrlimit(resource).current
}

/// Returns the size of a memory page in bytes.
pub(super) fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

/// Returns the NUMA node on which the current thread runs, or 0 if that is unknown.
pub(super) fn numa_node() -> u32 {
    let mut node: libc::c_uint = 0;
    let unused = std::ptr::null_mut::<libc::c_uint>();
    // SAFETY: `node` is valid for the write, and the other two results are not requested.
    unsafe { libc::syscall(libc::SYS_getcpu, unused, &raw mut node, unused) };
    node
}

/// Makes the current thread take new pages from the NUMA node `node` while that node has any. Returns false if the
/// kernel or a seccomp filter refuses.
pub(super) fn prefer_numa_node(node: u32) -> bool {
    const MPOL_PREFERRED: libc::c_long = 1;
    let Some(mask) = libc::c_ulong::checked_shl(1, node) else { return false };
    // The kernel reads one bit less than it is told.
    let bits = libc::c_ulong::from(libc::c_ulong::BITS + 1);
    // SAFETY: the kernel reads only `mask`.
    unsafe { libc::syscall(libc::SYS_set_mempolicy, MPOL_PREFERRED, &raw const mask, bits) == 0 }
}

/// Returns the number that the kernel would give to the next new file descriptor.
pub(super) fn lowest_free_descriptor() -> io::Result<i32> {
    eventfd().map(|event| event.as_raw_fd())
}

/// Releases the buffers that are registered with the io_uring instance `descriptor`. Does nothing if the descriptor is
/// not an io_uring instance or has no buffers.
pub(super) fn unregister_ring_buffers(descriptor: i32) {
    const IORING_UNREGISTER_BUFFERS: libc::c_long = 1;
    let (descriptor, unused) = (libc::c_long::from(descriptor), 0 as libc::c_long);
    // SAFETY: the call takes no pointers and frees no memory of the process. No operation uses registered buffers.
    let _ =
        unsafe { libc::syscall(libc::SYS_io_uring_register, descriptor, IORING_UNREGISTER_BUFFERS, unused, unused) };
}

/// Returns the CPUs in the current thread's affinity mask, in ascending order. The mask that a process inherits leaves
/// out the CPUs that are isolated with `isolcpus`.
pub fn inherited_cpus() -> Vec<usize> {
    core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect()
}

/// Returns the CPUs to which a thread can be pinned, in ascending order: the online CPUs of the process's cpuset,
/// including isolated ones.
pub fn permitted_cpus() -> Vec<usize> {
    // The kernel reduces a request for all CPUs to the permitted ones. A separate thread keeps the caller's mask intact.
    let probe = || {
        set_affinity(0, &Vec::from_iter(0..libc::CPU_SETSIZE as usize));
        inherited_cpus()
    };
    let probed = std::thread::Builder::new().spawn(probe).ok().and_then(|thread| thread.join().ok());
    probed.unwrap_or_else(inherited_cpus)
}

/// Returns the address space limit (RLIMIT_AS) in bytes, or `u64::MAX` if unlimited.
pub fn max_address_space() -> u64 {
    getrlimit(Resource::As).current.unwrap_or(u64::MAX)
}

/// Lowers the current thread's scheduling priority to nice 10. Failure is ignored.
pub(super) fn lower_priority() {
    // On Linux, this selects only the calling thread.
    let _ = rustix::process::setpriority_process(None, 10);
}

/// Random numbers from the kernel.
pub(super) fn random() -> [u64; 32] {
    let mut bytes = [[0; size_of::<u64>()]; 32];
    let filled = rustix::io::retry_on_intr(|| getrandom(bytes.as_flattened_mut(), GetRandomFlags::empty()));
    assert_eq!(filled, Ok(size_of_val(&bytes)), "getrandom fills a request of up to 256 bytes whole");
    bytes.map(u64::from_ne_bytes)
}

/// Creates an eventfd. It is in blocking mode, so a read through io_uring waits instead of failing.
pub(super) fn eventfd() -> io::Result<OwnedFd> {
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?)
}

/// Creates a timerfd on the monotonic clock.
pub(super) fn timerfd() -> io::Result<OwnedFd> {
    Ok(rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?)
}

/// Makes the timerfd `timer` readable at monotonic time `deadline_ns`, and not before.
pub(super) fn set_timer(timer: BorrowedFd<'_>, deadline_ns: u64) {
    // A time of zero would stop the timer.
    let deadline_ns = deadline_ns.max(1);
    let it_value = Timespec { tv_sec: (deadline_ns / 1_000_000_000) as _, tv_nsec: (deadline_ns % 1_000_000_000) as _ };
    let time = Itimerspec { it_interval: Timespec::default(), it_value };
    rustix::time::timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &time).expect("timerfd_settime failed");
}

/// Increments an eventfd, which wakes its reader. This function is async-signal-safe.
pub(super) fn signal(event: BorrowedFd<'_>) {
    // A write can fail only by overflow, when the reader is awake.
    let _ = rustix::io::write(event, &1u64.to_ne_bytes());
}

/// Returns a CPU set that contains only `cpus`.
pub(super) fn cpu_set(cpus: &[usize]) -> libc::cpu_set_t {
    assert!(cpus.iter().all(|cpu| *cpu < libc::CPU_SETSIZE as usize), "a CPU number must be below CPU_SETSIZE");
    // SAFETY: a set of zeros is the empty set, and each CPU is within its size.
    unsafe {
        let mut set = std::mem::zeroed();
        cpus.iter().for_each(|cpu| libc::CPU_SET(*cpu, &mut set));
        set
    }
}

/// Restricts the thread with the id `thread` (0 for the current one) to `cpus`. Failure is ignored.
pub(super) fn set_affinity(thread: u32, cpus: &[usize]) {
    let set = cpu_set(cpus);
    // SAFETY: `set` is valid for the call.
    let _ = unsafe { libc::sched_setaffinity(thread.cast_signed(), size_of_val(&set), &raw const set) };
}

/// A stream socket for `address`'s family.
pub(super) fn stream_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    Ok(rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?)
}

/// Opens a socket that listens on `port` at every IPv4 and IPv6 address, whatever `net.ipv6.bindv6only` says. Like
/// the standard library, it sets SO_REUSEADDR.
pub(super) fn listen_dual_stack(port: u16) -> io::Result<OwnedFd> {
    let address = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, port));
    let socket = stream_socket(address)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ipv6_v6only(&socket, false)?;
    rustix::net::bind(&socket, &address)?;
    listen(socket.as_fd())?;
    Ok(socket)
}

/// Makes `socket` listen with the longest accept queue that `net.core.somaxconn` allows. It may be listening already.
pub(super) fn listen(socket: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::net::listen(socket, i32::MAX)?)
}

/// Returns the machine's canonical host name as Java finds it: the name that the address of the host name maps back to.
/// If either lookup fails, returns the host name itself. Blocks while it queries DNS.
///
/// # Errors
/// If the machine has no host name.
pub fn canonical_host_name() -> io::Result<String> {
    let text = |name: &CStr| name.to_str().ok().map(str::to_owned);
    let host =
        text(rustix::system::uname().nodename()).filter(|host| !host.is_empty()).ok_or(io::ErrorKind::NotFound)?;
    let addresses = |host: &str| Vec::from_iter((host, 0).to_socket_addrs().into_iter().flatten());
    let Some(own) = addresses(&host).into_iter().min_by_key(SocketAddr::is_ipv6) else { return Ok(host) };
    let address = SocketAddrAny::from(SocketAddr::new(own.ip(), 0));
    let mut name = [0u8; libc::NI_MAXHOST as usize];
    // SAFETY: `address` and `name` are valid for the given lengths, and no service name is requested.
    let result = unsafe {
        libc::getnameinfo(
            address.as_ptr().cast(),
            address.addr_len(),
            name.as_mut_ptr().cast(),
            libc::NI_MAXHOST,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    let name = CStr::from_bytes_until_nul(&name).ok().and_then(text);
    Ok(name.filter(|name| result == 0 && addresses(name).contains(&own)).unwrap_or(host))
}

/// Returns true if the peer has closed its side of the socket, even if received data is still unread.
pub(super) fn is_peer_closed(socket: BorrowedFd<'_>) -> bool {
    let mut state = [PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)];
    rustix::event::poll(&mut state, Some(&Timespec::default())).is_ok_and(|changed| changed > 0)
}

/// Sends as much as the socket accepts without blocking. Returns the byte count, or 0 on any error.
pub(super) fn try_send(socket: BorrowedFd<'_>, slices: &[io::IoSlice<'_>]) -> usize {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    rustix::net::sendmsg(socket, slices, &mut SendAncillaryBuffer::default(), flags).unwrap_or(0)
}

/// Sets TCP_NOTSENT_LOWAT, where 0 restores the system's default. A socket without that option stays as it is.
pub(super) fn limit_unsent_bytes(socket: BorrowedFd<'_>, max_bytes: u32) {
    let value = (&raw const max_bytes).cast();
    let len = size_of::<u32>() as libc::socklen_t;
    // SAFETY: `value` is valid for `len` bytes, and the kernel only reads it.
    unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, value, len) };
}

/// Returns the number of bytes waiting in the socket's receive buffer.
pub(super) fn unread_bytes(socket: BorrowedFd<'_>) -> usize {
    rustix::io::ioctl_fionread(socket).map_or(0, |bytes| bytes as usize)
}

/// Converts `path` to a C string.
///
/// # Errors
/// `InvalidInput` if the path contains a NUL byte.
pub(super) fn path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| io::ErrorKind::InvalidInput.into())
}

/// The assumed size and free space of a filesystem that reports no size, such as ramfs. It would otherwise look full.
const UNREPORTED_DISK_BYTES: u64 = 1 << 40;

/// Returns the size and free space of the filesystem that contains the path `at`.
///
/// # Errors
/// If the path does not exist or cannot be accessed.
pub fn disk_space(at: &Path) -> io::Result<DiskSpace> {
    let stat = rustix::fs::statvfs(at)?;
    let device = at.metadata()?.dev();
    let is_btrfs = rustix::fs::major(device) == 0 && rustix::fs::statfs(at)?.f_type == libc::BTRFS_SUPER_MAGIC;
    let bytes = |blocks| if stat.f_blocks == 0 { UNREPORTED_DISK_BYTES } else { blocks * stat.f_frsize };
    Ok(DiskSpace {
        id: filesystem_id(device, is_btrfs, stat.f_fsid),
        bytes: bytes(stat.f_blocks.saturating_sub(stat.f_bfree.saturating_sub(stat.f_bavail))),
        bytes_available: bytes(stat.f_bavail),
        // A filesystem without an inode limit reports zero inodes.
        files_available: if stat.f_files == 0 { u64::MAX } else { stat.f_favail },
    })
}

/// Returns [`DiskSpace::id`] for a path with this `st_dev` and `f_fsid`.
///
/// The device number tells mounted filesystems apart, whereas `f_fsid` is equal on the clones of an ext4 image. Only
/// btrfs gives each subvolume a device number of its own. The lower half of its `f_fsid` depends only on the
/// filesystem's UUID, which the kernel keeps unique among the mounted ones. The upper half has the subvolume's id.
fn filesystem_id(device: u64, is_btrfs: bool, fsid: u64) -> u64 {
    const BTRFS_FLAG: u64 = 1 << 63;
    if is_btrfs { BTRFS_FLAG | (fsid & u64::from(u32::MAX)) } else { device }
}

/// Returns false if the kernel reports that `file` has no direct I/O in aligned blocks of 4 KiB, as on a disk with
/// larger sectors. Opening such a file with `O_DIRECT` succeeds, but its reads and writes then fail or use the page
/// cache. Kernels before 6.1 and some filesystems report nothing.
pub fn allows_direct_io(file: &std::fs::File) -> bool {
    let Ok(stat) = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) else { return true };
    stat.stx_mask & StatxFlags::DIOALIGN.bits() == 0
        || is_block_aligned([stat.stx_dio_mem_align, stat.stx_dio_offset_align])
}

/// Returns true if a block meets these alignments in bytes. An alignment of 0 means that there is no direct I/O.
fn is_block_aligned(alignments: [u32; 2]) -> bool {
    alignments.into_iter().all(|bytes| BLOCK.is_multiple_of(bytes as usize))
}

/// Returns true if `file` is also open through another open file description, in any process. The kernel grants a write
/// lease only if there is none.
pub(super) fn is_open_elsewhere(file: &std::fs::File) -> io::Result<bool> {
    /// From `asm-generic/fcntl.h`. The libc crate does not define it for every target.
    const F_SETSIG: libc::c_int = 10;
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(file);
    // SAFETY: the descriptor is open, and these commands take no pointers.
    let control = |command, argument: libc::c_int| check(unsafe { libc::fcntl(descriptor, command, argument) });
    // An open during the lease signals this process. The default, SIGIO, would kill it, whereas SIGURG is ignored.
    control(F_SETSIG, libc::SIGURG)?;
    match control(libc::F_SETLEASE, libc::F_WRLCK) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        leased => leased.and_then(|_| control(libc::F_SETLEASE, libc::F_UNLCK)).map(|_| false),
    }
}

/// Schedules SIGALRM to kill the process after `seconds`, even if its threads are blocked.
pub(super) fn kill_process_after(seconds: u32) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::alarm(seconds) };
}

/// The eventfd that the termination signal handler writes to. [`catch_termination`] sets it.
static TERMINATION: OnceLock<OwnedFd> = OnceLock::new();

/// When the first SIGINT arrived, in milliseconds of the monotonic clock; 0 before that.
static FIRST_INTERRUPT_MS: AtomicU64 = AtomicU64::new(0);
/// A SIGINT within this time of the first is a copy of it. `timeout` signals both its child and the process group.
const REPEATED_INTERRUPT_MS: u64 = 500;

extern "C" fn on_termination(number: libc::c_int) {
    if number == libc::SIGINT {
        let now_ms = clock_ns(ClockId::Monotonic) / 1_000_000;
        let first = FIRST_INTERRUPT_MS.compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed);
        if first.is_err_and(|first_ms| now_ms > first_ms + REPEATED_INTERRUPT_MS) {
            // SAFETY: both calls are async-signal-safe. The signal is delivered when this handler returns.
            unsafe {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                libc::raise(libc::SIGINT);
            }
        }
    }
    // `get` never blocks, so it is async-signal-safe.
    if let Some(event) = TERMINATION.get() {
        signal(event.as_fd());
    }
}

/// Installs handlers so that SIGTERM, SIGINT and SIGHUP signal the returned eventfd instead of killing the process.
/// Every call returns the same eventfd. A second SIGINT, half a second or more after the first, kills the process.
pub(super) fn catch_termination() -> io::Result<BorrowedFd<'static>> {
    if TERMINATION.get().is_none() {
        // If another thread has won the race, this closes the new descriptor.
        let _ = TERMINATION.set(eventfd()?);
        install_handler(libc::SIGTERM)?;
        install_handler(libc::SIGINT)?;
        // Leave SIGHUP ignored under nohup, so that the process outlives its terminal.
        if !is_ignored(libc::SIGHUP)? {
            install_handler(libc::SIGHUP)?;
        }
    }
    Ok(TERMINATION.get().expect("the eventfd is set").as_fd())
}

fn is_ignored(signal: libc::c_int) -> io::Result<bool> {
    // SAFETY: the call only writes the current action to `action`, which is valid for that write.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        check(libc::sigaction(signal, std::ptr::null(), &raw mut action))?;
        Ok(action.sa_sigaction == libc::SIG_IGN)
    }
}

fn install_handler(signal: libc::c_int) -> io::Result<()> {
    // SAFETY: the handler is async-signal-safe; the action is valid for the call.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_termination as extern "C" fn(libc::c_int) as usize;
        action.sa_flags = libc::SA_RESTART;
        check(libc::sigaction(signal, &raw const action, std::ptr::null_mut()))?;
    }
    Ok(())
}

/// Receives SIGHUP as an event instead of as a request to terminate.
#[derive(Debug)]
pub struct Hangups(());

impl Hangups {
    /// Blocks SIGHUP, so that it stays pending until [`Hangups::wait`] takes it. This also works under nohup. Call it
    /// before the process starts any thread, because threads inherit the signal mask.
    pub fn catch() -> Hangups {
        change_signal_mask(libc::SIG_BLOCK, &signal_set(&[libc::SIGHUP]));
        Hangups(())
    }

    /// Blocks the calling thread until SIGHUP arrives. Signals that arrive between two calls count as one.
    pub fn wait(&self) {
        let mut signal = 0;
        // SAFETY: the set and `signal` are valid for the call.
        let result = unsafe { libc::sigwait(&signal_set(&[libc::SIGHUP]), &raw mut signal) };
        assert_eq!(result, 0, "sigwait fails only for an invalid signal");
    }
}

fn signal_set(signals: &[libc::c_int]) -> libc::sigset_t {
    // SAFETY: the set is valid for the calls.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in signals {
            libc::sigaddset(&raw mut set, *signal);
        }
        set
    }
}

/// Changes the current thread's signal mask with `pthread_sigmask`, and returns the previous mask.
fn change_signal_mask(how: libc::c_int, set: &libc::sigset_t) -> libc::sigset_t {
    let mut previous = signal_set(&[]);
    // SAFETY: both sets are valid for the call.
    unsafe { libc::pthread_sigmask(how, set, &raw mut previous) };
    previous
}

/// Makes glibc resolve host names with `/etc/hosts` and DNS only, whatever `/etc/nsswitch.conf` says. A statically linked
/// program must call this first, because it can crash in a resolver plugin that was built for another version of glibc.
pub fn use_builtin_resolvers() {
    #[cfg(target_env = "gnu")]
    {
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const libc::c_char, services: *const libc::c_char) -> libc::c_int;
        }
        // SAFETY: both strings are terminated, and `nss.h` declares the function with this signature.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}

/// Runs `start` with the termination signals blocked, so that the threads it spawns inherit the mask. This keeps signal
/// handlers from interrupting system calls on core threads.
pub(super) fn with_signals_blocked<T>(start: impl FnOnce() -> T) -> T {
    let previous = change_signal_mask(libc::SIG_BLOCK, &signal_set(&[libc::SIGTERM, libc::SIGINT, libc::SIGHUP]));
    let result = start();
    change_signal_mask(libc::SIG_SETMASK, &previous);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are from two loop devices with one ext4 image, and from two subvolumes of one btrfs.
    #[test]
    fn each_filesystem_has_one_id_of_its_own() {
        let cloned = 0x991c_0572_c0cd_c32a;
        assert_ne!(filesystem_id(1792, false, cloned), filesystem_id(1793, false, cloned));
        let subvolume = filesystem_id(47, true, 0xa8e9_5dc0_4a89_8254);
        assert_eq!(subvolume, filesystem_id(48, true, 0xa8e9_5dc1_4a89_8254));
        assert_ne!(subvolume, filesystem_id(49, true, 0xa8e9_5dc0_1234_5678));
    }

    #[test]
    fn direct_io_needs_sectors_of_at_most_one_block() {
        assert!([[4, 512], [512, 4096], [4096, 4096]].into_iter().all(is_block_aligned));
        assert!(![[512, 16_384], [16_384, 512], [0, 0]].into_iter().any(is_block_aligned));
    }
}
