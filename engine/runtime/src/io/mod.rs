//! The I/O abstraction: clocks, randomness, disk, network, tasks and inter-core mailboxes.
//!
//! All other engine code performs I/O through an [`Io`], a concrete handle with two backends: [`linux`], which uses
//! io_uring or epoll, and `sim`, a seeded simulation. This module does not interpret the bytes it transfers.
//!
//! Invariants:
//! - Given the same results from this module, the rest of the engine behaves deterministically.
//! - An operation owns its buffers until it completes, even if its future is dropped.

/// Forwards a call to the I/O backend in use: Linux or the simulator.
macro_rules! backend {
    ($self:ident, $enum:ident, $io:ident => $call:expr) => {
        match &$self.0 {
            $enum::Linux($io) => $call,
            #[cfg(feature = "sim")]
            $enum::Sim($io) => $call,
        }
    };
}

pub mod buffer;
mod disk_activity;
mod driver;
pub mod fault;
mod file;
pub mod linux;
pub mod local;
pub mod mailbox;
mod rate_limiter;
#[cfg(feature = "sim")]
pub mod sim;
pub mod store;
mod system;
mod timeout;
mod tls;
mod tls_errors;
mod unsent;
mod warning_throttle;
mod yield_budget;
mod zero_copy;

use std::cell::OnceCell;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rustls::pki_types::CertificateDer;

use crate::memory::MemoryBudget;
use crate::stats::CoreStats;
use disk_activity::Operation;
use file::FileBackend;
use timeout::Timeout;
use zero_copy::{ZeroCopy, ZeroCopySender};

pub use disk_activity::DiskActivity;
pub use file::File;
pub use rate_limiter::{RateLimiter, SharedRateLimiter};
pub use tls_errors::describe_tls_error;
use unsent::Unsent;
pub use unsent::copy_out;
pub use warning_throttle::WarningThrottle;
pub use yield_budget::{BYTES_COPIED_PER_COST, BYTES_PER_COST, CpuBudget, TIME_SLICE, TimedYieldBudget, YieldBudget};
pub use zero_copy::MIN_ZERO_COPY_BYTES;

/// A boxed future that stays on the core that created it.
///
/// Entry points to large parts of the broker return this type so that those parts are compiled only once. An `async fn`
/// would be compiled again in every crate that polls it, together with everything that it awaits or spawns.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Converts a Unix time in milliseconds to seconds, rounding up. The result is at least 1.
#[inline]
pub fn ceil_seconds(wall_clock_ms: i64) -> u32 {
    let ceil_seconds = wall_clock_ms.saturating_add(999) / 1000;
    u32::try_from(ceil_seconds.max(1)).unwrap_or(u32::MAX)
}

/// A reading of the monotonic clock, in nanoseconds since a backend-specific origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// The time from `earlier` to `self`; zero if `earlier` is later.
    #[inline]
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time in milliseconds, rounded down. Use this to test whether a deadline has passed.
    #[inline]
    pub fn ms(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Returns the time in milliseconds, rounded up. Use this for the start time of a timeout, so that rounding never
    /// makes it fire early.
    #[inline]
    pub fn ceil_ms(self) -> u64 {
        self.0.div_ceil(1_000_000)
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Instant;
    #[inline]
    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(duration.as_nanos() as u64))
    }
}

/// The scheduling class of a task. Each class gets its own share of the core's CPU time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// The CPU scheduling class for client connections, the core's event loop and writes to the journal (write-ahead
    /// log).
    Foreground,
    /// The CPU scheduling class for replication: sending records as a leader and appending them as a follower.
    Replication,
    /// The CPU scheduling class for reading records from disk for consumers and followers.
    CatchUp,
    /// The CPU scheduling class for background storage work: enforcing retention, writing recovery checkpoints, and
    /// copying records from the write-ahead log to segments. Producers are blocked if this work falls behind.
    Background,
    /// The CPU scheduling class for log compaction and for checking stored records for corruption. No request waits for
    /// this work.
    Maintenance,
}

/// How a file is opened. Every file follows the alignment rules of direct I/O, even if it uses the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Opens a file for reading and writing, creating it if necessary.
    Create,
    /// Creates a new file. Fails with `AlreadyExists` if the file exists.
    CreateNew,
}

/// Size and free space of a filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Identifies the filesystem: equal for all paths on the same filesystem.
    pub id: u64,
    /// Size of the filesystem in bytes, without the free blocks that are reserved for root. The used share of this size
    /// is the one that `df` shows.
    pub bytes: u64,
    /// Free bytes available to this process.
    pub bytes_available: u64,
    /// Number of free inodes, or `u64::MAX` if only free space limits the number of files.
    pub files_available: u64,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The file name, without its directory. Names that are not valid UTF-8 are not listed; the broker never creates
    /// any.
    pub name: String,
    /// Whether the entry is a directory.
    pub is_dir: bool,
}

/// A core's handle for I/O, time, randomness and spawning tasks. Cheap to clone, but cannot be sent to another core.
#[derive(Clone)]
pub struct Io(Backend, Rc<CoreState>);

/// The state of a core that does not depend on the backend.
#[derive(Default)]
struct CoreState {
    stats: Arc<CoreStats>,
    zero_copy: OnceCell<Rc<ZeroCopy>>,
    disks: OnceCell<Vec<Rc<DiskActivity>>>,
}

impl CoreState {
    fn disk_of(&self, path: &Path) -> Option<&Rc<DiskActivity>> {
        DiskActivity::of(self.disks.get()?, path)
    }

    /// Wraps a socket in a plaintext stream of this core.
    fn stream(&self, backend: StreamBackend) -> Stream {
        Stream { socket: Socket(backend), tls: None, zero_copy: self.zero_copy.get().map(ZeroCopySender::new) }
    }
}

#[derive(Clone)]
enum Backend {
    Linux(linux::LinuxIo),
    #[cfg(feature = "sim")]
    Sim(sim::SimIo),
}

impl From<linux::LinuxIo> for Io {
    fn from(io: linux::LinuxIo) -> Io {
        Io(Backend::Linux(io), Rc::default())
    }
}

#[cfg(feature = "sim")]
impl From<sim::SimIo> for Io {
    fn from(io: sim::SimIo) -> Io {
        Io(Backend::Sim(io), Rc::default())
    }
}

impl Io {
    /// This core's index among the cores that were started together, from 0.
    #[inline]
    pub fn core(&self) -> usize {
        backend!(self, Backend, io => io.core())
    }

    /// Returns this core's metrics, which any thread may read.
    #[inline]
    pub fn stats(&self) -> &Arc<CoreStats> {
        &self.1.stats
    }

    /// Returns the CPU time that this core's thread has used, without busy-polling. It costs a system call and is only
    /// for metrics. Always zero in the simulator.
    #[inline]
    pub fn busy_time(&self) -> Duration {
        match &self.0 {
            Backend::Linux(io) => io.busy_time(),
            #[cfg(feature = "sim")]
            Backend::Sim(_) => Duration::ZERO,
        }
    }

    /// Returns the longest time since the previous call for which this core ran tasks without checking its timers or
    /// sleeping. That is at most four rounds of the event loop, and an upper limit for the longest step of a task. It is
    /// only for metrics. Always zero in the simulator.
    #[inline]
    pub fn take_longest_run(&self) -> Duration {
        match &self.0 {
            Backend::Linux(io) => io.take_longest_run(),
            #[cfg(feature = "sim")]
            Backend::Sim(_) => Duration::ZERO,
        }
    }

    /// Reads the monotonic clock. This is the only clock that the engine may base decisions on.
    #[inline]
    pub fn now(&self) -> Instant {
        backend!(self, Backend, io => io.now())
    }

    /// Returns the time of the core's latest [`Io::now`] call in the current round of the event loop, which is usually
    /// less than a millisecond ago. It saves clock reads for metrics and long timeouts. Never use it for a lease.
    #[inline]
    pub fn coarse_now(&self) -> Instant {
        match &self.0 {
            Backend::Linux(io) => io.coarse_now(),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.now(),
        }
    }

    /// Returns true in the simulator, where code can afford checks that are too slow for production.
    #[inline]
    pub fn is_simulated(&self) -> bool {
        !matches!(self.0, Backend::Linux(_))
    }

    /// Returns true if code may take a shortcut that gives the same result as its general path. Always true in
    /// production. A quarter of the simulation's seeds get false, so that the general paths see every workload.
    #[inline]
    pub fn allows_shortcuts(&self) -> bool {
        match &self.0 {
            Backend::Linux(_) => true,
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.seed() % 4 != 3,
        }
    }

    /// Runs `future` in the calling task until it first has to wait, and only then spawns a foreground task for the rest.
    pub fn run_or_spawn(&self, future: impl Future<Output = ()> + 'static) {
        let mut future: LocalFuture<'static, ()> = Box::pin(future);
        if !self.allows_shortcuts() || local::poll_now(&mut future).is_none() {
            self.spawn(Class::Foreground, future);
        }
    }

    /// Returns the Unix time in milliseconds. The wall clock can jump in either direction, so use it only for
    /// timestamps.
    #[inline]
    pub fn wall_clock_ms(&self) -> i64 {
        backend!(self, Backend, io => io.wall_clock_ms())
    }

    /// Returns [`Io::wall_clock_ms`] rounded up to seconds. The result is at least 1.
    #[inline]
    pub fn wall_clock_s(&self) -> u32 {
        ceil_seconds(self.wall_clock_ms())
    }

    /// Returns 64 random bits: unpredictable in production, derived from the seed in simulation.
    #[inline]
    pub fn random_u64(&self) -> u64 {
        backend!(self, Backend, io => io.random_u64())
    }

    /// Sleeps for at least `duration`.
    pub async fn sleep(&self, duration: Duration) {
        backend!(self, Backend, io => io.sleep(duration).await)
    }

    /// Sleeps until `deadline`. If the deadline has passed, yields instead, so that a loop over deadlines cannot starve
    /// other tasks.
    pub async fn sleep_until(&self, deadline: Instant) {
        let remaining = deadline.since(self.now());
        match remaining.is_zero() {
            true => self.yield_now().await,
            false => self.sleep(remaining).await,
        }
    }

    /// Runs `work` until `deadline`. Returns `None`, and drops `work`, if the deadline comes first.
    ///
    /// `work` is polled before the timer, so it wins if both are ready. If the deadline has passed, `work` is polled
    /// before and after one yield.
    pub fn timeout_at<F: Future>(&self, deadline: Instant, work: F) -> impl Future<Output = Option<F::Output>> {
        Timeout::new(work, self.sleep_until(deadline))
    }

    /// Like [`Io::timeout_at`], with a deadline of `duration` after `work` first has to wait. Work that is ready at
    /// once does not read the clock.
    pub fn timeout<F: Future>(&self, duration: Duration, work: F) -> impl Future<Output = Option<F::Output>> {
        Timeout::new(work, self.sleep(duration))
    }

    /// Sleeps until the monotonic clock reaches the next multiple of `period`. Periodic tasks that sleep this way share
    /// their wake-ups.
    pub async fn sleep_aligned(&self, period: Duration) {
        let period = (period.as_nanos() as u64).max(1);
        self.sleep(Duration::from_nanos(period - self.now().0 % period)).await;
    }

    /// Spawns `future` as a detached task on this core, in scheduling class `class`.
    pub fn spawn(&self, class: Class, future: impl Future<Output = ()> + 'static) {
        // Boxing lets all tasks share one instance of the executor's generic task code.
        let future: LocalFuture<'static, ()> = Box::pin(future);
        backend!(self, Backend, io => io.spawn(class, future))
    }

    /// Yields to the other runnable tasks on this core.
    pub async fn yield_now(&self) {
        backend!(self, Backend, io => io.yield_now().await)
    }

    /// Reports that the current task did about `cost` microseconds of work, so that simulation tests can detect tasks
    /// that yield too rarely; see [`YieldBudget`]. Does nothing in production.
    fn record_work(&self, cost: usize) {
        match &self.0 {
            Backend::Linux(_) => _ = cost,
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.record_work(cost),
        }
    }

    /// Waits until the process receives SIGTERM or SIGINT. Only one core should wait for this.
    pub async fn terminated(&self) {
        backend!(self, Backend, io => io.terminated().await)
    }

    /// Opens a file. A newly created file is durable only after [`File::sync`] and an [`Io::sync_dir`] of its
    /// directory.
    pub async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let open = async || match &self.0 {
            Backend::Linux(io) => io.open(path, mode).await.map(FileBackend::Linux),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.open(path, mode).await.map(FileBackend::Sim),
        };
        let disk = self.1.disk_of(path);
        let _operation = Operation::on(disk.filter(|_| matches!(mode, OpenMode::Create | OpenMode::CreateNew)));
        retry_transient(open).await.map(|file| File(file, disk.cloned()))
    }

    /// Starts counting this core's operations below each of `dirs`, except on files that are already open. Returns one
    /// counter per directory. Only the first call sets the directories.
    #[inline]
    pub fn watch_disks(&self, dirs: Vec<PathBuf>) -> Vec<Rc<DiskActivity>> {
        self.1.disks.get_or_init(|| dirs.into_iter().map(DiskActivity::new).collect()).clone()
    }

    /// Creates a directory with mode 0700. Fails with `AlreadyExists` if it exists.
    pub async fn create_dir(&self, path: &Path) -> io::Result<()> {
        let _operation = Operation::on(self.1.disk_of(path));
        retry_transient(async || backend!(self, Backend, io => io.create_dir(path).await)).await
    }

    /// The directory's entries, sorted by name.
    pub async fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = retry_transient(async || backend!(self, Backend, io => io.read_dir(path).await)).await?;
        entries.sort();
        Ok(entries)
    }

    /// Renames a file or directory; an existing file at `to` is replaced. Durable after [`Io::sync_dir`].
    pub async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _operation = Operation::on(self.1.disk_of(to));
        retry_transient(async || backend!(self, Backend, io => io.rename(from, to).await)).await
    }

    /// Removes a file. Durable after [`Io::sync_dir`].
    pub async fn remove_file(&self, path: &Path) -> io::Result<()> {
        retry_transient(async || backend!(self, Backend, io => io.remove_file(path).await)).await
    }

    /// Returns the length in bytes of the regular file whose only name is `path`. Returns `None` for a symbolic link,
    /// for a file with other hard links, and on any error.
    #[inline]
    pub fn unshared_len(&self, path: &Path) -> Option<u64> {
        match &self.0 {
            Backend::Linux(_) => linux::unshared_len(path),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.unshared_len(path),
        }
    }

    /// Removes an empty directory. Durable after [`Io::sync_dir`] of its parent.
    pub async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        retry_transient(async || backend!(self, Backend, io => io.remove_dir(path).await)).await
    }

    /// Makes the directory's entries durable.
    pub async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let _operation = Operation::on(self.1.disk_of(path));
        backend!(self, Backend, io => io.sync_dir(path).await)
    }

    /// Returns the size and free space of the filesystem that contains `path`.
    pub async fn disk_space(&self, path: &Path) -> io::Result<DiskSpace> {
        backend!(self, Backend, io => io.disk_space(path).await)
    }

    /// Makes this core's new plaintext connections send writes of at least `min_bytes` without a copy, where possible.
    /// The buffers are charged to `budget` until the kernel releases them. Only the first call has an effect.
    #[inline]
    pub fn enable_zero_copy(&self, min_bytes: usize, budget: &MemoryBudget) {
        if matches!(&self.0, Backend::Linux(io) if !io.supports_zero_copy()) {
            return;
        }
        let by_address = !self.is_simulated();
        self.1.zero_copy.get_or_init(|| Rc::new(ZeroCopy::new(min_bytes, budget, by_address, self.stats().clone())));
    }

    /// Lets a helper thread populate this core's arena blocks of `block_bytes`, and release its unused buffers. The
    /// core must call [`buffer::trim_pool`] periodically. Does nothing in the simulation, which has only one thread.
    pub fn use_page_thread(&self, block_bytes: usize) {
        if !self.is_simulated() {
            linux::use_page_thread(block_bytes);
        }
    }

    /// Like [`BytesMut::reserve`], for a buffer that a socket is read into. On a shard, large buffers are reused.
    #[inline]
    pub fn reserve_for_read(&self, buffer: &mut BytesMut, additional: usize) {
        let capacity = buffer.len() + additional;
        // A buffer that grows in small steps needs the doubling of `reserve`, or it would be copied at every step.
        let may_move = capacity > buffer.capacity() && buffer.len() <= additional;
        if may_move
            && buffer::receive::POOLED_RECEIVE_BYTES.contains(&capacity)
            && let Some(mut pooled) = buffer::pool::take_receive_buffer(capacity)
        {
            pooled.extend_from_slice(buffer);
            *buffer = pooled;
        }
        buffer.reserve(additional);
    }

    /// Listens on `address`. Port 0 selects a free port.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        let backend = match &self.0 {
            Backend::Linux(io) => ListenerBackend::Linux(io.listen(address).await?),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => ListenerBackend::Sim(io.listen(address).await?),
        };
        Ok(Listener(backend, self.1.clone()))
    }

    /// Connects to `address`.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<Stream> {
        Ok(self.1.stream(match &self.0 {
            Backend::Linux(io) => StreamBackend::Linux(io.connect(address).await?),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => StreamBackend::Sim(io.connect(address).await?),
        }))
    }

    /// Resolves `HOST:PORT` to its current socket addresses. The simulator accepts only IP addresses.
    ///
    /// # Errors
    /// Fails if the host name is unknown or the resolver is unavailable.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        match (address.parse(), &self.0) {
            (Ok(address), _) => Ok(vec![address]),
            (Err(_), Backend::Linux(_)) => linux::resolve(self, address).await,
            #[cfg(feature = "sim")]
            (Err(_), Backend::Sim(_)) => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Attaches a connection that another core has detached to this core.
    ///
    /// # Panics
    /// Panics if the stream was created by a different backend.
    #[inline]
    pub fn adopt(&self, stream: DetachedStream) -> Stream {
        let plain = self.1.stream(match (&self.0, stream.0) {
            (Backend::Linux(io), DetachedBackend::Linux(stream)) => StreamBackend::Linux(io.adopt(stream)),
            #[cfg(feature = "sim")]
            (Backend::Sim(io), DetachedBackend::Sim(stream)) => StreamBackend::Sim(io.adopt(stream)),
            #[cfg(feature = "sim")]
            _ => unreachable!("a stream must be adopted by the backend that created it"),
        });
        Stream { tls: stream.1.map(|parts| Rc::new(tls::Session::from_parts(*parts))), ..plain }
    }

    /// Runs the blocking function `work` on a new thread and returns its result. The simulator calls it directly
    /// instead. Intended for rare operations, not for reading or writing partition logs.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub async fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match &self.0 {
            Backend::Linux(_) => linux::spawn_blocking(self, work).await,
            #[cfg(feature = "sim")]
            Backend::Sim(_) => Ok(work()),
        }
    }
}

/// Returns true if the operation should simply be retried (EINTR or EAGAIN). A flush is never retried.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
        && fault::DiskFault::classify(error) != fault::DiskFault::Flush
}

/// Runs `work`, retrying for as long as it fails with EINTR or EAGAIN. Such failures have no side effects.
async fn retry_transient<T>(work: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match work().await {
            Err(error) if is_transient(&error) => {}
            result => return result,
        }
    }
}

/// A listening socket.
pub struct Listener(ListenerBackend, Rc<CoreState>);

enum ListenerBackend {
    Linux(linux::LinuxListener),
    #[cfg(feature = "sim")]
    Sim(sim::SimListener),
}

impl Listener {
    /// Accepts the next connection and returns it with the peer's address.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match &self.0 {
            ListenerBackend::Linux(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((self.1.stream(StreamBackend::Linux(stream)), peer))
            }
            #[cfg(feature = "sim")]
            ListenerBackend::Sim(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((self.1.stream(StreamBackend::Sim(stream)), peer))
            }
        }
    }

    /// Returns the address that the listener is bound to.
    #[inline]
    pub fn local_address(&self) -> SocketAddr {
        backend!(self, ListenerBackend, listener => listener.local_address())
    }
}

/// A TCP connection, optionally with TLS. Clones share the socket, which is closed when the last clone is dropped.
#[derive(Clone)]
pub struct Stream {
    socket: Socket,
    tls: Option<Rc<tls::Session>>,
    zero_copy: Option<Rc<ZeroCopySender>>,
}

/// The raw TCP socket underneath the TLS layer.
#[derive(Clone)]
struct Socket(StreamBackend);

#[derive(Clone)]
enum StreamBackend {
    Linux(linux::LinuxStream),
    #[cfg(feature = "sim")]
    Sim(sim::SimStream),
}

/// A connection that is being moved from one core to another.
pub struct DetachedStream(DetachedBackend, Option<Box<(rustls::Connection, BytesMut)>>);

impl DetachedStream {
    /// Wraps one end of a socket pair, so that a core of the production backend can serve a thread of its own process.
    #[inline]
    pub fn local(socket: std::os::unix::net::UnixStream) -> DetachedStream {
        DetachedStream(DetachedBackend::Linux(linux::DetachedLinuxStream::local(socket)), None)
    }
}

enum DetachedBackend {
    Linux(linux::DetachedLinuxStream),
    #[cfg(feature = "sim")]
    Sim(sim::DetachedSimStream),
}

impl Stream {
    /// Enables TLS on the connection. Call [`Stream::handshake`] before any read or write.
    ///
    /// # Panics
    /// Panics if TLS is already enabled.
    pub fn with_tls(self, connection: impl Into<rustls::Connection>) -> Stream {
        assert!(self.tls.is_none(), "TLS is already enabled on this connection");
        Stream { tls: Some(Rc::new(tls::Session::new(connection.into()))), ..self }
    }

    /// Turns zero-copy sends off for this handle. Only TCP sockets support them.
    #[inline]
    pub fn without_zero_copy(self) -> Stream {
        Stream { zero_copy: None, ..self }
    }

    /// Returns true if the connection uses TLS.
    #[inline]
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Performs the TLS handshake. Returns immediately on a plaintext connection.
    ///
    /// # Errors
    /// If the handshake fails, sends an alert to the peer and returns `InvalidData` with the rustls error.
    pub async fn handshake(&self) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.handshake(&self.socket, None)).await
    }

    /// Performs the TLS handshake with an unauthenticated peer. The CPU time for processing its `ClientHello` (a
    /// signature and a key exchange) is charged to `cpu_budget`.
    ///
    /// # Errors
    /// Same as [`Stream::handshake`].
    pub async fn handshake_with_budget(&self, cpu_budget: &CpuBudget) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.handshake(&self.socket, Some(cpu_budget))).await
    }

    /// Returns the certificate chain that the peer presented. The handshake proved that the peer holds the key of the
    /// first certificate.
    #[inline]
    pub fn peer_certificates(&self) -> Vec<CertificateDer<'static>> {
        self.tls.as_ref().and_then(|tls| tls.with(|tls| tls.peer_certificates().map(<[_]>::to_vec))).unwrap_or_default()
    }

    /// Appends received data to `buffer`, up to its spare capacity. A result of 0 means that the peer has closed the
    /// connection. The buffer is returned even on error.
    ///
    /// # Panics
    /// Panics if the buffer has no spare capacity.
    pub async fn read(&self, buffer: BytesMut) -> (io::Result<usize>, BytesMut) {
        self.read_up_to(buffer, usize::MAX).await
    }

    /// Like [`Stream::read`], but reads at most `max` bytes.
    ///
    /// # Panics
    /// Panics if the buffer has no spare capacity or `max` is 0.
    pub async fn read_up_to(&self, mut buffer: BytesMut, max: usize) -> (io::Result<usize>, BytesMut) {
        assert!(
            buffer.capacity() > buffer.len() && max > 0,
            "a read requires spare buffer capacity and a nonzero limit"
        );
        match &self.tls {
            None => self.socket.read_up_to(buffer, max).await,
            // Boxed, so that plaintext connections do not pay for the size of the TLS future.
            Some(tls) => (Box::pin(tls.read(&self.socket, &mut buffer, max)).await, buffer),
        }
    }

    /// Writes all of `chunks`, in order.
    pub async fn write(&self, chunks: Vec<Bytes>) -> io::Result<()> {
        match (&self.tls, &self.zero_copy) {
            (None, Some(sender)) if sender.applies_to(&chunks) => {
                Box::pin(self.socket.write_zero_copy(sender, chunks)).await
            }
            (None, _) if Unsent::may_be_shared(&chunks) => Box::pin(Unsent::new(chunks).write_to(&self.socket)).await,
            (None, _) => self.socket.write(chunks).await,
            (Some(tls), _) => Box::pin(tls.write(&self.socket, chunks)).await,
        }
    }

    /// Sends the TLS `close_notify` alert. Does nothing on a plaintext connection.
    pub async fn send_close_notify(&self) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.send_close_notify(&self.socket)).await
    }

    /// Shuts down both directions of the connection, which makes pending reads and writes complete.
    #[inline]
    pub fn shutdown(&self) {
        let socket = &self.socket;
        backend!(socket, StreamBackend, stream => stream.shutdown())
    }

    /// Shuts down the outgoing direction. The peer reads the data that has been written, and then the end of the stream.
    #[inline]
    pub fn half_close(&self) {
        let socket = &self.socket;
        backend!(socket, StreamBackend, stream => stream.half_close())
    }

    /// Reads and drops incoming data, in pieces of `piece_bytes`, until its end or an error. It bypasses TLS, so no
    /// other read may follow.
    ///
    /// A socket that is closed with unread data sends a reset, which can discard the data that the peer has yet to read.
    pub async fn discard_input(&self, piece_bytes: usize) {
        let mut buffer = BytesMut::with_capacity(piece_bytes);
        while let (Ok(1..), filled) = self.socket.read_up_to(buffer, piece_bytes).await {
            buffer = filled;
            buffer.clear();
        }
    }

    /// Returns true if the peer has closed or reset the connection, even if received data is still unread. Costs a
    /// system call.
    #[inline]
    pub fn is_peer_closed(&self) -> bool {
        self.socket.is_peer_closed()
    }

    /// Returns the number of bytes received but not yet read. With TLS this is an upper bound.
    #[inline]
    pub fn unread_bytes(&self) -> usize {
        let (socket, session_bytes) = (&self.socket, self.tls.as_ref().map_or(0, |tls| tls.unread_bytes()));
        backend!(socket, StreamBackend, stream => stream.unread_bytes()) + session_bytes
    }

    /// Makes writes wait while `max_bytes` in the socket's buffer have not been sent. With `None`, the kernel can take
    /// megabytes. Costs a system call.
    #[inline]
    pub fn limit_unsent_bytes(&self, max_bytes: Option<u32>) {
        let socket = &self.socket;
        backend!(socket, StreamBackend, stream => stream.limit_unsent_bytes(max_bytes))
    }

    /// Detaches the connection so that another core can adopt it. Returns `None` if other clones exist.
    pub fn detach(self) -> Option<DetachedStream> {
        let socket = match self.socket.0 {
            StreamBackend::Linux(stream) => DetachedBackend::Linux(stream.detach()?),
            #[cfg(feature = "sim")]
            StreamBackend::Sim(stream) => DetachedBackend::Sim(stream.detach()?),
        };
        let session = self.tls.map(|tls| {
            Rc::into_inner(tls).expect("the sole owner of a socket must also be the sole owner of its TLS session")
        });
        Some(DetachedStream(socket, session.map(|session| Box::new(session.into_parts()))))
    }
}

impl Socket {
    /// Returns the real socket, or `None` for a simulated socket.
    fn linux(&self) -> Option<&linux::LinuxStream> {
        match &self.0 {
            StreamBackend::Linux(stream) => Some(stream),
            #[cfg(feature = "sim")]
            StreamBackend::Sim(_) => None,
        }
    }

    fn is_peer_closed(&self) -> bool {
        backend!(self, StreamBackend, stream => stream.is_peer_closed())
    }

    async fn read_up_to(&self, mut buffer: BytesMut, max: usize) -> (io::Result<usize>, BytesMut) {
        loop {
            let result;
            (result, buffer) = backend!(self, StreamBackend, stream => stream.read_once(buffer, max).await);
            match result {
                Err(error) if is_transient(&error) => {}
                result => return (result, buffer),
            }
        }
    }

    /// Writes as much as possible without blocking and returns the byte count. Errors are left for the next write to
    /// report.
    fn try_write(&self, slices: &[io::IoSlice<'_>]) -> usize {
        match &self.0 {
            StreamBackend::Linux(stream) => stream.try_write(slices),
            #[cfg(feature = "sim")]
            StreamBackend::Sim(_) => 0,
        }
    }

    /// Yields like [`Io::yield_now`]. Called after [`Socket::try_write`] has written all data without waiting, so that
    /// a long series of such writes cannot starve other tasks.
    async fn yield_now(&self) {
        match &self.0 {
            StreamBackend::Linux(_) => linux::yield_now().await,
            #[cfg(feature = "sim")]
            StreamBackend::Sim(_) => unreachable!(
                "a simulated socket yielded after a successful try_write, but try_write accepts no data in \
                 simulation"
            ),
        }
    }

    /// Writes `chunks` with zero-copy sends for as long as `sender` allows, and the rest with normal sends.
    async fn write_zero_copy(&self, sender: &Rc<ZeroCopySender>, mut chunks: Vec<Bytes>) -> io::Result<()> {
        chunks.retain(|chunk| !chunk.is_empty());
        while let Some(send) = sender.pin(&chunks) {
            match send.on_result(backend!(self, StreamBackend, stream => stream.write_pinned(send.clone()).await)) {
                None | Some(Ok(0)) => break,
                Some(Ok(written)) => advance(&mut chunks, written),
                Some(Err(error)) if is_transient(&error) => {}
                Some(Err(error)) => return Err(error),
            }
        }
        Unsent::new(chunks).write_to(self).await
    }

    async fn write(&self, mut chunks: Vec<Bytes>) -> io::Result<()> {
        chunks.retain(|chunk| !chunk.is_empty());
        while !chunks.is_empty() {
            let result;
            (result, chunks) = backend!(self, StreamBackend, stream => stream.write_once(chunks).await);
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => advance(&mut chunks, written),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Drops the first `written` bytes of `chunks`.
fn advance(chunks: &mut Vec<Bytes>, mut written: usize) {
    let mut whole = 0;
    for chunk in chunks.iter_mut() {
        if written < chunk.len() {
            chunk.advance(written);
            break;
        }
        written -= chunk.len();
        whole += 1;
    }
    chunks.drain(..whole);
}
