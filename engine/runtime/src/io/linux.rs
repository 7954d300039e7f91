//! The production I/O backend: one thread per core, each with an executor and an I/O driver.
//!
//! The executor only schedules tasks, using queues with CPU shares. Files, sockets, timers and cross-core wake-ups go
//! through the driver. The reactor task starts the driver's operations and collects their completions.
//!
//! With [`IoBackend::Uring`], the executor is glommio and the driver has an io_uring. [`IoBackend::Epoll`] replaces
//! these two parts, and shares all others.
//!
//! Invariant: the reactor keeps running while any task is runnable. Otherwise the core sleeps in its driver until a
//! completion, a timer or another core wakes it.

mod blocking;
mod buffered;
mod executor;
mod file;
mod helper_threads;
mod locked_memory;
mod net;
mod options;
mod page_thread;
mod reactor;
mod remote_waker;
mod scheduler;
mod start;
mod task;
mod timers;

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use executor::{Executor, TaskHandle};
use remote_waker::RemoteWaker;
use task::CountedTask;
use timers::Timers;

use super::driver::op::{self, Op};
use super::driver::{Driver, Operation};
use super::{Class, DirEntry, DiskSpace, Instant, OpenMode, system};

pub use super::system::{
    Hangups, allows_direct_io, canonical_host_name, disk_space, inherited_cpus, max_address_space, permitted_cpus,
    raise_descriptor_limit, use_builtin_resolvers,
};
pub(super) use blocking::{resolve, spawn_blocking};
pub(super) use executor::yield_now;
pub use file::LinuxFile;
pub(super) use file::unshared_len;
pub use helper_threads::{set_helper_cpus, spawn_background_thread};
pub use net::{DetachedLinuxStream, LinuxListener, LinuxStream};
pub use options::{DirectIo, IoBackend, IoOptions};
pub(super) use page_thread::use_page_thread;
pub use start::{CoreSpec, StartError, check_io_uring, check_locked_memory, run};

/// Reads the same monotonic clock as [`super::Io::now`], for threads that have no `Io` handle.
pub fn now() -> Instant {
    Instant(system::monotonic_ns())
}

/// Reads the same wall clock as [`super::Io::wall_clock_ms`], for threads that have no `Io` handle.
#[allow(clippy::disallowed_methods, reason = "this is where Io reads the clock")]
pub fn wall_clock_ms() -> i64 {
    wire::costs::Cost::ClockReads.add(1);
    match std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH) {
        Ok(since) => since.as_millis() as i64,
        Err(before) => -(before.duration().as_millis() as i64),
    }
}

/// Makes SIGTERM and SIGINT complete a later [`super::Io::terminated`] instead of killing the process, as [`run`] does.
///
/// # Errors
/// If no descriptor is free.
pub fn defer_termination() -> io::Result<()> {
    system::catch_termination().map(drop)
}

/// Returns true if this process may use io_uring. Otherwise prints that the current test skips the part that needs it.
///
/// # Panics
/// If io_uring is not available and `REQUIRE_IO_URING` is set, as it is in CI.
#[cfg(feature = "sim")]
pub fn has_uring_or_skip() -> bool {
    use std::io::Write;
    let Err(error) = check_io_uring().and_then(|()| check_locked_memory(2)) else { return true };
    assert!(std::env::var_os("REQUIRE_IO_URING").is_none(), "REQUIRE_IO_URING is set, but {error}");
    let thread = std::thread::current();
    // The test harness would capture the output of `eprintln`.
    let _ = writeln!(io::stderr(), "SKIPPED: {} needs io_uring, which is not available", thread.name().unwrap_or("?"));
    false
}

/// The runtime state shared by all tasks on one core.
struct Core {
    index: usize,
    driver: Driver,
    direct_io: DirectIo,
    inodes: buffered::Inodes,
    remote_waker: Arc<RemoteWaker>,
    executor: Executor,
    timers: Timers,
    /// How long the reactor busy-polls for events before it sleeps.
    spin: Duration,
    /// Total time that the reactor has busy-polled without finding work, in nanoseconds.
    polling_ns: Cell<u64>,
    random: RefCell<RandomNumbers>,
    tasks: Tasks,
    stopping: Cell<bool>,
    /// Set once all of the core's tasks have been dropped.
    ended: Cell<bool>,
}

/// Random numbers fetched from the kernel in blocks.
#[derive(Default)]
struct RandomNumbers(Vec<u64>);

impl RandomNumbers {
    fn next(&mut self) -> u64 {
        if self.0.is_empty() {
            self.0.extend(system::random());
        }
        self.0.pop().expect("the random number buffer is empty after being refilled")
    }
}

/// Tracks unfinished tasks so that they can be dropped at shutdown. The executor would leak them, along with their
/// files and locks.
#[derive(Default)]
struct Tasks {
    /// The handles of the core's unfinished tasks. An entry is `None` while its task is being spawned and after the
    /// task has finished.
    slots: RefCell<Vec<Option<TaskHandle>>>,
    free: RefCell<Vec<usize>>,
    /// Number of task futures that have not been dropped yet.
    alive: Cell<usize>,
}

impl Tasks {
    fn reserve(&self) -> usize {
        self.free.borrow_mut().pop().unwrap_or_else(|| {
            self.slots.borrow_mut().push(None);
            self.slots.borrow().len() - 1
        })
    }

    /// Cancels all tasks. Their futures are dropped when the executor next runs them.
    fn cancel_all(&self) {
        let tasks: Vec<_> = self.slots.borrow_mut().iter_mut().filter_map(Option::take).collect();
        drop(tasks);
    }
}

/// A guard that unregisters a task from its core when dropped. The core tracks its unfinished tasks so that it can drop
/// them at shutdown.
struct TaskGuard {
    core: Rc<Core>,
    slot: usize,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        let tasks = &self.core.tasks;
        tasks.alive.set(tasks.alive.get() - 1);
        let ended = tasks.slots.borrow_mut()[self.slot].take();
        tasks.free.borrow_mut().push(self.slot);
        // Detach the handle, because dropping it would cancel the task that is running this code.
        if let Some(task) = ended {
            task.detach();
        }
    }
}

impl Core {
    /// Queues `op` in this core's driver and returns a future for its result. The operation starts with the next
    /// iteration of the I/O event loop at the latest, or a few iterations later if it is a receive.
    fn start(&self, op: Op) -> Operation {
        self.driver.start(op)
    }

    fn spawn(self: &Rc<Core>, class: Class, future: super::LocalFuture<'static, ()>) {
        if self.stopping.get() {
            return;
        }
        let slot = self.tasks.reserve();
        self.tasks.alive.set(self.tasks.alive.get() + 1);
        let alive = TaskGuard { core: self.clone(), slot };
        let task = CountedTask::new(self, class, future, Some(alive));
        let task = self.executor.spawn(class, task);
        self.tasks.slots.borrow_mut()[slot] = Some(task);
    }
}

/// A cloneable handle to one core's production backend.
#[derive(Clone)]
pub(crate) struct LinuxIo(Rc<Core>);

impl LinuxIo {
    /// Returns this core's index; see [`super::Io::core`].
    pub(crate) fn core(&self) -> usize {
        self.0.index
    }

    /// Implements [`super::Io::now`] with CLOCK_MONOTONIC, so that the cores of a machine agree on the time.
    pub(crate) fn now(&self) -> Instant {
        Instant(self.0.timers.read_clock())
    }

    /// Implements [`super::Io::coarse_now`].
    pub(crate) fn coarse_now(&self) -> Instant {
        Instant(self.0.timers.coarse_now())
    }

    /// Returns the Unix time in milliseconds; see [`super::Io::wall_clock_ms`].
    pub(crate) fn wall_clock_ms(&self) -> i64 {
        wall_clock_ms()
    }

    /// Returns 64 random bits; see [`super::Io::random_u64`].
    pub(crate) fn random_u64(&self) -> u64 {
        self.0.random.borrow_mut().next()
    }

    /// Sleeps for at least `duration`; see [`super::Io::sleep`].
    pub(crate) async fn sleep(&self, duration: Duration) {
        self.0.timers.sleep(duration).await;
    }

    /// Spawns a detached task on this core; see [`super::Io::spawn`].
    pub(crate) fn spawn(&self, class: Class, future: super::LocalFuture<'static, ()>) {
        self.0.spawn(class, future);
    }

    /// Yields to other runnable tasks; see [`super::Io::yield_now`].
    pub(crate) async fn yield_now(&self) {
        yield_now().await;
    }

    /// Waits for a termination signal; see [`super::Io::terminated`]. Once a signal has arrived, all later calls
    /// complete immediately.
    pub(crate) async fn terminated(&self) {
        let event = system::catch_termination().expect("`run` must have installed the signal handlers");
        let event = Rc::new(event);
        while self.0.start(Op::Readable { event: event.clone() }).await.0.is_err() {
            // Either the kernel is out of memory, or the driver is closing and this task is about to be dropped.
            self.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Opens a file; see [`super::Io::open`].
    pub(crate) async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<LinuxFile> {
        file::open(&self.0, path, mode).await
    }

    /// Creates a directory; see [`super::Io::create_dir`].
    pub(crate) async fn create_dir(&self, path: &Path) -> io::Result<()> {
        let path = system::path(path)?;
        self.execute(Op::MakeDir { path }).await
    }

    /// Lists a directory; see [`super::Io::read_dir`]. This blocks the core, but directories are read only at startup
    /// and by background work.
    pub(crate) async fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            if let Ok(name) = entry.file_name().into_string() {
                entries.push(DirEntry { name, is_dir: entry.file_type()?.is_dir() });
            }
        }
        Ok(entries)
    }

    /// Renames a file or directory; see [`super::Io::rename`].
    pub(crate) async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (system::path(from)?, system::path(to)?);
        self.execute(Op::Rename { from, to }).await
    }

    /// Removes a file; see [`super::Io::remove_file`].
    pub(crate) async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = system::path(path)?;
        self.execute(Op::Remove { path, dir: false }).await
    }

    /// Removes an empty directory; see [`super::Io::remove_dir`].
    pub(crate) async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let path = system::path(path)?;
        self.execute(Op::Remove { path, dir: true }).await
    }

    /// Returns the thread's CPU time without busy-polling; see [`super::Io::busy_time`].
    pub(crate) fn busy_time(&self) -> Duration {
        Duration::from_nanos(system::thread_cpu_ns().saturating_sub(self.0.polling_ns.get()))
    }

    /// Returns true if sockets can send without a copy.
    pub(crate) fn supports_zero_copy(&self) -> bool {
        self.0.driver.supports_zero_copy()
    }

    /// Implements [`super::Io::take_longest_run`].
    pub(crate) fn take_longest_run(&self) -> Duration {
        self.0.timers.take_longest_run()
    }

    /// Makes a directory's entries durable; see [`super::Io::sync_dir`].
    pub(crate) async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let path = system::path(path)?;
        let (result, _) = self.0.start(Op::Open { path, flags: libc::O_RDONLY | libc::O_DIRECTORY }).await;
        let file = Rc::new(op::opened(result?));
        self.execute(Op::Sync { file, metadata: true }).await.map_err(super::fault::flush_error)
    }

    /// Returns the filesystem's size and free space; see [`super::Io::disk_space`].
    pub(crate) async fn disk_space(&self, path: &Path) -> io::Result<DiskSpace> {
        system::disk_space(path)
    }

    /// Opens a listening socket; see [`super::Io::listen`].
    pub(crate) async fn listen(&self, address: std::net::SocketAddr) -> io::Result<LinuxListener> {
        net::listen(self, address).await
    }

    /// Opens a TCP connection; see [`super::Io::connect`].
    pub(crate) async fn connect(&self, address: std::net::SocketAddr) -> io::Result<LinuxStream> {
        net::connect(&self.0, address).await
    }

    /// Takes over a connection from another core; see [`super::Io::adopt`].
    pub(crate) fn adopt(&self, stream: DetachedLinuxStream) -> LinuxStream {
        net::adopt(&self.0, stream)
    }

    async fn execute(&self, op: Op) -> io::Result<()> {
        self.0.start(op).await.0.map(|_| ())
    }
}

/// Returns a type-erased clone of `file`. An operation holds it to keep the file descriptor open.
fn descriptor<F: AsRawFd + 'static>(file: &Rc<F>) -> op::Descriptor {
    file.clone()
}
