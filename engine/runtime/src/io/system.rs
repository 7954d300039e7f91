//! Safe wrappers for system calls that the standard library does not expose.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicI32, AtomicI64, Ordering};

use crate::io::DiskSpace;
use crate::io::buffer::BLOCK;

fn check(result: i32) -> io::Result<i32> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// The monotonic clock in nanoseconds.
pub(super) fn monotonic_ns() -> u64 {
    wire::costs::Cost::ClockReads.add(1);
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the call, and this clock exists on every Linux.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    assert_eq!(result, 0, "clock_gettime(CLOCK_MONOTONIC) failed");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the CPU time used by the current thread, in nanoseconds.
pub(super) fn thread_cpu_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the call, and this clock exists on every Linux.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(result, 0, "clock_gettime(CLOCK_THREAD_CPUTIME_ID) failed");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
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
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for both calls. If raising the limit fails, the old limit stays in effect.
    unsafe {
        check(libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit)).ok()?;
        let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
        if check(libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised)).is_ok() {
            limit = raised;
        }
    }
    (limit.rlim_cur != libc::RLIM_INFINITY).then(|| usize::try_from(limit.rlim_cur).unwrap_or(usize::MAX))
}

/// Sets the soft limit on locked memory (RLIMIT_MEMLOCK) to `bytes`, or to the hard limit if that is lower. Returns the
/// effective limit in bytes, or `u64::MAX` if unlimited.
pub(super) fn set_locked_memory_limit(bytes: u64) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for both calls. If either fails, the old limit stays in effect.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) == 0 {
            limit.rlim_cur = bytes.min(limit.rlim_max);
            libc::setrlimit(libc::RLIMIT_MEMLOCK, &raw const limit);
        }
    }
    soft_limit(libc::RLIMIT_MEMLOCK)
}

/// Returns the size of a memory page in bytes.
pub(super) fn page_bytes() -> u64 {
    // SAFETY: the call takes no pointers.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).expect("Linux always reports its page size")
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
        let all = [libc::c_ulong::MAX; size_of::<libc::cpu_set_t>() / size_of::<libc::c_ulong>()];
        // SAFETY: `all` has the size and alignment of a CPU set. If the call fails, the inherited mask stays in effect.
        let _ = unsafe { libc::sched_setaffinity(0, size_of_val(&all), all.as_ptr().cast()) };
        inherited_cpus()
    };
    let probed = std::thread::Builder::new().spawn(probe).ok().and_then(|thread| thread.join().ok());
    probed.unwrap_or_else(inherited_cpus)
}

/// Returns the address space limit (RLIMIT_AS) in bytes, or `u64::MAX` if unlimited.
pub fn max_address_space() -> u64 {
    soft_limit(libc::RLIMIT_AS)
}

fn soft_limit(resource: libc::__rlimit_resource_t) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for the call.
    let result = unsafe { check(libc::getrlimit(resource, &raw mut limit)) };
    result.map_or(u64::MAX, |_| limit.rlim_cur)
}

/// Lowers the current thread's scheduling priority to nice 10. Failure is ignored.
pub(super) fn lower_priority() {
    // SAFETY: the call takes no pointers. On Linux, id 0 selects only the calling thread.
    let _ = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) };
}

/// Random numbers from the kernel.
pub(super) fn random() -> [u64; 32] {
    let mut numbers = [0u64; 32];
    loop {
        // SAFETY: the array is valid for its size; requests of up to 256 bytes are filled whole.
        let filled = unsafe { libc::getrandom(numbers.as_mut_ptr().cast(), size_of_val(&numbers), 0) };
        if filled == size_of_val(&numbers) as isize {
            return numbers;
        }
        let error = io::Error::last_os_error();
        assert_eq!(error.kind(), io::ErrorKind::Interrupted, "getrandom failed: {error}");
    }
}

/// Creates an eventfd. It is in blocking mode, so a read through io_uring waits instead of failing.
pub(super) fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers, and the new descriptor has no other owner.
    unsafe { Ok(OwnedFd::from_raw_fd(check(libc::eventfd(0, libc::EFD_CLOEXEC))?)) }
}

/// Creates a timerfd on the monotonic clock.
pub(super) fn timerfd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers, and the new descriptor has no other owner.
    unsafe { Ok(OwnedFd::from_raw_fd(check(libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC))?)) }
}

/// Makes the timerfd `timer` readable at monotonic time `deadline_ns`, and not before.
pub(super) fn set_timer(timer: BorrowedFd<'_>, deadline_ns: u64) {
    // A time of zero would stop the timer.
    let deadline_ns = deadline_ns.max(1);
    let it_value =
        libc::timespec { tv_sec: (deadline_ns / 1_000_000_000) as _, tv_nsec: (deadline_ns % 1_000_000_000) as _ };
    let time = libc::itimerspec { it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
    // SAFETY: `time` is valid for the call, and the previous setting is not requested.
    let result = unsafe {
        libc::timerfd_settime(timer.as_raw_fd(), libc::TFD_TIMER_ABSTIME, &raw const time, std::ptr::null_mut())
    };
    assert_eq!(result, 0, "timerfd_settime failed: {}", io::Error::last_os_error());
}

/// Increments an eventfd, which wakes its reader.
pub(super) fn signal(event: BorrowedFd<'_>) {
    signal_raw(event.as_raw_fd());
}

/// Increments the eventfd `event`. This function is async-signal-safe.
fn signal_raw(event: i32) {
    let one = 1u64;
    // SAFETY: eight bytes are read from `one`. A write can fail only by overflow, when the reader is awake.
    let _ = unsafe { libc::write(event, (&raw const one).cast(), size_of::<u64>()) };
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
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: the call takes no pointers, and the new descriptor has no other owner.
    unsafe { Ok(OwnedFd::from_raw_fd(check(libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0))?)) }
}

/// Opens a socket that listens on `port` at every IPv4 and IPv6 address, whatever `net.ipv6.bindv6only` says. Like
/// the standard library, it sets SO_REUSEADDR.
pub(super) fn listen_dual_stack(port: u16) -> io::Result<OwnedFd> {
    let socket = stream_socket((std::net::Ipv6Addr::UNSPECIFIED, port).into())?;
    let fd = socket.as_raw_fd();
    for (level, name, value) in [(libc::SOL_SOCKET, libc::SO_REUSEADDR, 1), (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY, 0)]
    {
        let value: libc::c_int = value;
        // SAFETY: `value` is valid for the call, and has the given size.
        check(unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), size_of_val(&value) as _) })?;
    }
    // SAFETY: an all-zero `sockaddr_in6` is valid, and holds the wildcard address.
    let mut address: libc::sockaddr_in6 = unsafe { std::mem::zeroed() };
    (address.sin6_family, address.sin6_port) = (libc::AF_INET6 as _, port.to_be());
    // SAFETY: `address` is valid for the call, and has the given size.
    check(unsafe { libc::bind(fd, (&raw const address).cast(), size_of_val(&address) as _) })?;
    listen(socket.as_fd())?;
    Ok(socket)
}

/// Makes `socket` listen with the longest accept queue that `net.core.somaxconn` allows. It may be listening already.
pub(super) fn listen(socket: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the call takes no pointers.
    check(unsafe { libc::listen(socket.as_raw_fd(), libc::c_int::MAX) }).map(drop)
}

/// Returns the machine's canonical host name as Java finds it: the name that the address of the host name maps back to.
/// If either lookup fails, returns the host name itself. Blocks while it queries DNS.
///
/// # Errors
/// If the machine has no host name.
pub fn canonical_host_name() -> io::Result<String> {
    let text = |bytes: &[u8]| Some(CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()?.to_owned());
    let mut name = [0u8; libc::NI_MAXHOST as usize];
    // SAFETY: `name` is valid for the given length.
    check(unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) })?;
    let host = text(&name).filter(|host| !host.is_empty()).ok_or(io::ErrorKind::NotFound)?;
    let addresses = |host: &str| Vec::from_iter((host, 0).to_socket_addrs().into_iter().flatten());
    let Some(own) = addresses(&host).into_iter().min_by_key(SocketAddr::is_ipv6) else { return Ok(host) };
    // SAFETY: an all-zero value is valid for both types.
    let (mut v4, mut v6): (libc::sockaddr_in, libc::sockaddr_in6) = unsafe { std::mem::zeroed() };
    let (address, length) = match own.ip() {
        IpAddr::V4(ip) => {
            (v4.sin_family, v4.sin_addr.s_addr) = (libc::AF_INET as _, u32::from_ne_bytes(ip.octets()));
            ((&raw const v4).cast::<libc::sockaddr>(), size_of_val(&v4))
        }
        IpAddr::V6(ip) => {
            (v6.sin6_family, v6.sin6_addr.s6_addr) = (libc::AF_INET6 as _, ip.octets());
            ((&raw const v6).cast(), size_of_val(&v6))
        }
    };
    let (out, no_service) = (name.as_mut_ptr().cast(), std::ptr::null_mut());
    // SAFETY: `address` and `name` are valid for the given lengths, and no service name is requested.
    let result =
        unsafe { libc::getnameinfo(address, length as _, out, name.len() as _, no_service, 0, libc::NI_NAMEREQD) };
    let leads_back = |name: &String| addresses(name).contains(&own);
    Ok(text(&name).filter(|name| result == 0 && leads_back(name)).unwrap_or(host))
}

/// Returns true if the peer has closed its side of the socket, even if received data is still unread.
pub(super) fn is_peer_closed(socket: BorrowedFd<'_>) -> bool {
    let mut state = libc::pollfd { fd: socket.as_raw_fd(), events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: `state` is valid for the call, which does not wait.
    let changed = unsafe { libc::poll(&raw mut state, 1, 0) };
    changed > 0 && state.revents != 0
}

/// Sends as much as the socket accepts without blocking. Returns the byte count, or 0 on any error.
pub(super) fn try_send(socket: BorrowedFd<'_>, slices: &[io::IoSlice<'_>]) -> usize {
    // SAFETY: an all-zero `msghdr` is valid: it has no address, data or control data.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    (header.msg_iov, header.msg_iovlen) = (slices.as_ptr().cast_mut().cast(), slices.len() as _);
    // SAFETY: an `IoSlice` is an `iovec`; the kernel only reads them and their bytes, and is done when the call returns.
    let sent = unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const header, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) };
    usize::try_from(sent).unwrap_or(0)
}

/// Returns the number of bytes waiting in the socket's receive buffer.
pub(super) fn unread_bytes(socket: BorrowedFd<'_>) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: FIONREAD writes one integer, and `bytes` is valid for that write.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::FIONREAD, &raw mut bytes) };
    if result == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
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
    let name = path(at)?;
    // SAFETY: the name ends with a zero byte, and the result is valid memory of the right type.
    let stat = unsafe {
        let mut stat: libc::statvfs = std::mem::zeroed();
        check(libc::statvfs(name.as_ptr(), &raw mut stat))?;
        stat
    };
    let device = at.metadata()?.dev();
    let bytes = |blocks| if stat.f_blocks == 0 { UNREPORTED_DISK_BYTES } else { blocks * stat.f_frsize };
    Ok(DiskSpace {
        id: filesystem_id(device, libc::major(device) == 0 && is_btrfs(&name)?, stat.f_fsid),
        bytes: bytes(stat.f_blocks.saturating_sub(stat.f_bfree.saturating_sub(stat.f_bavail))),
        bytes_available: bytes(stat.f_bavail),
        // A filesystem without an inode limit reports zero inodes.
        files_available: if stat.f_files == 0 { u64::MAX } else { stat.f_favail },
    })
}

fn is_btrfs(path: &CStr) -> io::Result<bool> {
    // SAFETY: the path ends with a zero byte, and the result is valid memory of the right type.
    unsafe {
        let mut stat: libc::statfs = std::mem::zeroed();
        check(libc::statfs(path.as_ptr(), &raw mut stat))?;
        Ok(stat.f_type == libc::BTRFS_SUPER_MAGIC)
    }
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
    let descriptor = libc::c_long::from(file.as_raw_fd());
    let flags = libc::c_long::from(libc::AT_EMPTY_PATH);
    let wanted = libc::c_long::from(libc::STATX_DIOALIGN);
    // SAFETY: the empty path ends with a zero byte, and the result is valid memory of the right type. If the call
    // fails, the result stays zero.
    let stat = unsafe {
        let mut stat: libc::statx = std::mem::zeroed();
        libc::syscall(libc::SYS_statx, descriptor, c"".as_ptr(), flags, wanted, &raw mut stat);
        stat
    };
    stat.stx_mask & libc::STATX_DIOALIGN == 0 || is_block_aligned([stat.stx_dio_mem_align, stat.stx_dio_offset_align])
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

/// The eventfd that the termination signal handler writes to, or -1 before [`catch_termination`] is called.
static TERMINATION: AtomicI32 = AtomicI32::new(-1);

/// When the first SIGINT arrived, in milliseconds of the monotonic clock; 0 before that.
static FIRST_INTERRUPT_MS: AtomicI64 = AtomicI64::new(0);
/// A SIGINT within this time of the first is a copy of it. `timeout` signals both its child and the process group.
const REPEATED_INTERRUPT_MS: i64 = 500;

extern "C" fn on_termination(signal: libc::c_int) {
    if signal == libc::SIGINT {
        let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `now` is valid for the write, and the call is async-signal-safe.
        unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
        let now_ms = now.tv_sec * 1_000 + now.tv_nsec / 1_000_000;
        let first = FIRST_INTERRUPT_MS.compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed);
        if first.is_err_and(|first_ms| now_ms - first_ms > REPEATED_INTERRUPT_MS) {
            // SAFETY: both calls are async-signal-safe. The signal is delivered when this handler returns.
            unsafe {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
                libc::raise(libc::SIGINT);
            }
        }
    }
    signal_raw(TERMINATION.load(Ordering::Relaxed));
}

/// Installs handlers so that SIGTERM, SIGINT and SIGHUP signal the returned eventfd instead of killing the process.
/// Every call returns the same eventfd. A second SIGINT, half a second or more after the first, kills the process.
pub(super) fn catch_termination() -> io::Result<BorrowedFd<'static>> {
    if TERMINATION.load(Ordering::Acquire) < 0 {
        let event = eventfd()?.into_raw_fd();
        if TERMINATION.compare_exchange(-1, event, Ordering::AcqRel, Ordering::Acquire).is_err() {
            // SAFETY: another thread won the race, so this descriptor was never shared.
            drop(unsafe { OwnedFd::from_raw_fd(event) });
        }
        install_handler(libc::SIGTERM)?;
        install_handler(libc::SIGINT)?;
        // Leave SIGHUP ignored under nohup, so that the process outlives its terminal.
        if !is_ignored(libc::SIGHUP)? {
            install_handler(libc::SIGHUP)?;
        }
    }
    // SAFETY: the descriptor stays open as long as the process.
    Ok(unsafe { BorrowedFd::borrow_raw(TERMINATION.load(Ordering::Acquire)) })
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
        // SAFETY: the set is valid for the call.
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &Hangups::signal_set(), std::ptr::null_mut()) };
        Hangups(())
    }

    /// Blocks the calling thread until SIGHUP arrives. Signals that arrive between two calls count as one.
    pub fn wait(&self) {
        let mut signal = 0;
        // SAFETY: the set and `signal` are valid for the call.
        let result = unsafe { libc::sigwait(&Hangups::signal_set(), &raw mut signal) };
        assert_eq!(result, 0, "sigwait fails only for an invalid signal");
    }

    fn signal_set() -> libc::sigset_t {
        // SAFETY: the set is valid for the calls.
        unsafe {
            let mut set = std::mem::zeroed();
            libc::sigemptyset(&raw mut set);
            libc::sigaddset(&raw mut set, libc::SIGHUP);
            set
        }
    }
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
    // SAFETY: the sets are valid for the calls; an empty set is a valid starting point.
    let previous = unsafe {
        let mut blocked: libc::sigset_t = std::mem::zeroed();
        let mut previous: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut blocked);
        libc::sigaddset(&raw mut blocked, libc::SIGTERM);
        libc::sigaddset(&raw mut blocked, libc::SIGINT);
        libc::sigaddset(&raw mut blocked, libc::SIGHUP);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut previous);
        previous
    };
    let result = start();
    // SAFETY: `previous` was filled above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const previous, std::ptr::null_mut()) };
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
