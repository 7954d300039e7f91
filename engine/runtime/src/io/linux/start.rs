//! Startup and shutdown of the core threads.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io::{self, Write};
use std::rc::Rc;
use std::sync::{Arc, Once, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use glommio::{GlommioError, LocalExecutor, LocalExecutorBuilder, Placement};

use super::executor::{Executor, TaskHandle};
use super::helper_threads::file_thread_cpus;
use super::locked_memory::{EXECUTOR_DEPTH, LockedMemory};
use super::reactor::run_reactor;
use super::remote_waker::RemoteWaker;
use super::task::{self, CountedTask};
use super::timers::Timers;
use super::{Core, DirectIo, IoBackend, IoOptions, LinuxIo, RandomNumbers, Tasks, scheduler};
use crate::io::driver::{Driver, WakeTarget};
use crate::io::system;
use crate::io::{Class, Io, LocalFuture};

/// Bytes of locked memory that each glommio executor allocates for its I/O buffers. The buffers are never used, because
/// the broker uses glommio only to schedule tasks.
const EXECUTOR_MEMORY: usize = 64 << 10;
/// The glommio executor's preemption interval, set so high that preemption is effectively off. Tasks yield voluntarily
/// instead: the I/O event loop does so between iterations, and long-running work must call [`Io::yield_now`].
///
/// This avoids a hang in glommio 0.9. If the timer fires before a scheduler pass has run any task queue, glommio sleeps
/// until the next interrupt although tasks are runnable. The cause is that `run_task_queues` returns early, and `park`
/// counts only events that woke a task. With a 2 ms timer, this happened within seconds on a busy machine.
const PREEMPT: Duration = Duration::from_secs(24 * 3600);
/// How long a core waits at shutdown for its operations in flight, in nanoseconds.
const CLOSE_TIMEOUT_NS: u64 = 60_000_000_000;

/// The configuration of one core thread. The sizes of the queues apply only to io_uring.
#[derive(Debug, Clone)]
pub struct CoreSpec {
    /// The thread name. Linux truncates it to 15 bytes.
    pub name: String,
    /// The CPU to pin the thread to, or `None` to leave it unpinned. Several threads may be pinned to the same CPU.
    pub cpu: Option<usize>,
    /// How long the core busy-polls before sleeping, which trades CPU time for latency. Zero disables busy-polling.
    pub spin: Duration,
    /// Size of the submission queue: the maximum number of operations submitted per system call.
    pub submission_entries: u32,
    /// Size of the completion queue: the maximum number of completions collected per system call. Linux allows up to
    /// 65,536. [`run`] shrinks both queues if locked memory is short.
    pub completion_entries: u32,
    /// The maximum number of operations in flight. Each idle connection has one, its pending read.
    pub max_operations: u32,
}

impl CoreSpec {
    /// Creates a core configuration with the default ring sizes.
    pub fn new(name: impl Into<String>, cpu: Option<usize>, spin: Duration) -> CoreSpec {
        CoreSpec {
            name: name.into(),
            cpu,
            spin,
            submission_entries: 512,
            completion_entries: 32 << 10,
            max_operations: 32 << 10,
        }
    }
}

/// Why the cores could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A requested CPU is offline or outside the process's cpuset.
    #[error(
        "CPU {cpu} is offline or outside the cpuset of this process; choose from CPUs {available:?}, or widen the cpuset"
    )]
    CpuUnavailable {
        /// The requested CPU.
        cpu: usize,
        /// The CPUs that the process may use.
        available: Vec<usize>,
    },
    /// io_uring is disabled, or blocked by a seccomp filter.
    #[error(
        "io_uring is blocked or disabled ({0}); to allow it, start the container with `--security-opt \
         seccomp=seccomp.json` (the profile that comes with Corelog), or run `sysctl kernel.io_uring_disabled=0` on \
         the host"
    )]
    Forbidden(#[source] io::Error),
    /// The kernel does not support the required io_uring features.
    #[error("the kernel is too old for io_uring with deferred task work ({0}); upgrade to Linux 6.1 or later")]
    Kernel(#[source] io::Error),
    /// The locked memory limit (RLIMIT_MEMLOCK) is too low.
    #[error(
        "the limit on locked memory is {} KiB, but io_uring needs {} KiB for {threads} threads; raise RLIMIT_MEMLOCK \
         (ulimit -l, LimitMEMLOCK=)",
        limit >> 10,
        needed >> 10
    )]
    LockedMemory {
        /// The limit in bytes.
        limit: u64,
        /// The required amount of locked memory, in bytes.
        needed: u64,
        /// The number of core threads.
        threads: usize,
    },
    /// Other processes of the same user have taken too much of the locked memory limit.
    #[error(
        "io_uring needs {} KiB of locked memory, but other processes use too much of this user's limit of {} KiB; \
         raise RLIMIT_MEMLOCK (ulimit -l, LimitMEMLOCK=), or use fewer --cores",
        needed >> 10,
        limit >> 10
    )]
    LockedMemoryInUse {
        /// The limit in bytes.
        limit: u64,
        /// The amount of locked memory that this process needs, in bytes.
        needed: u64,
    },
    /// Any other operating system error.
    #[error("the thread for core {core} could not be started: {source}{}", remedy_for(source))]
    System {
        /// The core's index.
        core: usize,
        /// The underlying operating system error.
        source: io::Error,
    },
}

fn remedy_for(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ECANCELED) => "; raise the limit on threads (pids.max, TasksMax=, ulimit -u)",
        _ => "",
    }
}

impl StartError {
    /// Returns true if the error concerns only io_uring, so that the cores could start with [`IoBackend::Epoll`].
    pub fn is_about_uring(&self) -> bool {
        !matches!(self, StartError::CpuUnavailable { .. } | StartError::System { .. })
    }
}

/// Spawns a thread for each of `cores`, runs `main` on each, and returns when all have finished. When a core's `main`
/// returns, its remaining tasks are dropped. Once this is called, SIGTERM and SIGINT complete [`Io::terminated`]
/// instead of killing the process.
///
/// A panic on any core aborts the process, because a broker must not continue with only some of its cores.
///
/// # Errors
/// Fails if any core cannot be started. In that case `main` has not run on any core.
pub fn run<F, Fut>(options: IoOptions, cores: Vec<CoreSpec>, main: F) -> Result<(), StartError>
where
    F: Fn(Io) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    run_boxed(options, cores, &|| {
        let main = main.clone();
        Box::new(move |io| Box::pin(main(io)))
    })
}

/// Creates the main task of one core. The box keeps the executor and the reactor from being generic, so they are
/// compiled once, with this crate's optimization level and not with the caller's.
type CoreMain = Box<dyn FnOnce(Io) -> LocalFuture<'static, ()> + Send>;

fn run_boxed(options: IoOptions, cores: Vec<CoreSpec>, new_main: &dyn Fn() -> CoreMain) -> Result<(), StartError> {
    check_cpus(&cores)?;
    abort_on_panic();
    system::restrict_huge_pages();
    system::catch_termination().map_err(|source| StartError::System { core: 0, source })?;
    system::raise_descriptor_limit();
    if options.backend != Some(IoBackend::Epoll) {
        match run_on_uring(options.direct_io, cores.clone(), new_main) {
            Err(error) if options.backend.is_none() && error.is_about_uring() => (options.on_fallback)(&error),
            outcome => return outcome,
        }
    }
    run_threads(IoBackend::Epoll, options.direct_io, cores, new_main)
}

fn run_on_uring(
    direct_io: DirectIo,
    mut cores: Vec<CoreSpec>,
    new_main: &dyn Fn() -> CoreMain,
) -> Result<(), StartError> {
    let locked_memory = LockedMemory::get();
    // Containers often have both a seccomp filter and a low limit. Raising the limit alone would not help.
    locked_memory.fit(&mut cores).or_else(|too_low| check_io_uring().and(Err(too_low)))?;
    let needed = locked_memory.charged_bytes(&cores);
    run_threads(IoBackend::Uring, direct_io, cores, new_main).map_err(|error| locked_memory.explain(error, needed))
}

fn run_threads(
    backend: IoBackend,
    direct_io: DirectIo,
    cores: Vec<CoreSpec>,
    new_main: &dyn Fn() -> CoreMain,
) -> Result<(), StartError> {
    let failed = |core| move |source| StartError::System { core, source };
    let remote_waker = |core| Ok(Arc::new(RemoteWaker::new(WakeTarget::new().map_err(failed(core))?)));
    let remote_wakers = (0..cores.len()).map(remote_waker).collect::<Result<Vec<_>, StartError>>()?;
    let (report, reports) = mpsc::channel();
    let mut threads = Vec::new();
    // If a core fails, these senders are dropped unused, which makes the waiting cores exit.
    let mut starts = Vec::new();
    for (index, spec) in cores.into_iter().enumerate() {
        let (start, started) = mpsc::channel();
        starts.push(start);
        let remote_waker = remote_wakers[index].clone();
        let setup = CoreThreadArgs { index, spec, backend, direct_io, remote_waker, report: report.clone(), started };
        threads.push(spawn(setup, new_main()).map_err(failed(index))?);
    }
    drop(report);
    let ready = reports.into_iter().take(threads.len()).collect::<Result<(), StartError>>();
    if ready.is_ok() {
        for start in &starts {
            // A core that has reported success waits for this.
            start.send(()).expect("an initialised core must be waiting for the start signal");
        }
    }
    drop(starts);
    for thread in threads {
        thread.join().expect("a core thread panicked without aborting the process");
    }
    ready
}

/// Checks that the process may create the kind of io_uring instance that a core needs.
///
/// # Errors
/// The error that [`run`] would return.
pub fn check_io_uring() -> Result<(), StartError> {
    let locked_memory = LockedMemory::get();
    let spec = CoreSpec { submission_entries: 64, completion_entries: 128, ..CoreSpec::new("", None, Duration::ZERO) };
    let ring =
        make_ring(0, &spec).map_err(|error| locked_memory.explain(error, locked_memory.charged_bytes(&[spec])))?;
    ring.close(CLOSE_TIMEOUT_NS);
    Ok(())
}

/// Checks that the limit on locked memory is enough for `threads` cores. Returns false if their queues must shrink.
///
/// # Errors
/// `StartError::LockedMemory` if even the smallest queues exceed the limit.
pub fn check_locked_memory(threads: usize) -> Result<bool, StartError> {
    let full = CoreSpec::new("", None, Duration::ZERO);
    let mut cores = vec![full.clone(); threads];
    LockedMemory::get().fit(&mut cores)?;
    Ok(cores.iter().all(|core| core.submission_entries == full.submission_entries))
}

/// The arguments passed to a new core thread.
struct CoreThreadArgs {
    index: usize,
    spec: CoreSpec,
    backend: IoBackend,
    direct_io: DirectIo,
    remote_waker: Arc<RemoteWaker>,
    report: mpsc::Sender<Result<(), StartError>>,
    started: mpsc::Receiver<()>,
}

fn spawn(setup: CoreThreadArgs, main: CoreMain) -> io::Result<JoinHandle<()>> {
    let name = setup.spec.name.clone();
    let body = move || {
        ABORTS_ON_PANIC.set(true);
        core_thread(setup, main);
    };
    system::with_signals_blocked(|| std::thread::Builder::new().name(name).spawn(body))
}

thread_local! {
    static ABORTS_ON_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Time allowed for printing a panic message before the process is killed.
const PANIC_REPORT_TIMEOUT_S: u32 = 5;

/// Installs a panic hook that aborts the process when a core thread panics.
///
/// Unwinding could free memory that operations in flight still use. Aborting also lets a core dump show where
/// the panic happened.
fn abort_on_panic() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if ABORTS_ON_PANIC.get() {
                // Printing blocks if the reader of stderr has stalled, which would hang the process.
                system::kill_process_after(PANIC_REPORT_TIMEOUT_S);
            }
            report(panic);
            if ABORTS_ON_PANIC.get() {
                // Print again directly to stderr, because the abort discards a test's captured output.
                let thread = std::thread::current();
                let name = thread.name().unwrap_or("?");
                let _ = writeln!(io::stderr(), "core thread {name}: {panic}\naborting the process");
                std::process::abort();
            }
        }));
    });
}

fn check_cpus(cores: &[CoreSpec]) -> Result<(), StartError> {
    let available = system::permitted_cpus();
    match cores.iter().filter_map(|spec| spec.cpu).find(|cpu| !available.contains(cpu)) {
        Some(cpu) => Err(StartError::CpuUnavailable { cpu, available }),
        None => Ok(()),
    }
}

fn core_thread(setup: CoreThreadArgs, main: CoreMain) {
    let (driver, glommio) = match pin(&setup).and_then(|()| make_backend(&setup)) {
        Ok(prepared) => prepared,
        Err(error) => {
            let _ = setup.report.send(Err(error));
            return;
        }
    };
    let _ = setup.report.send(Ok(()));
    if setup.started.recv().is_err() {
        driver.close(CLOSE_TIMEOUT_NS);
        return;
    }
    let remote_waker = setup.remote_waker.clone();
    let close = || {
        driver.close(CLOSE_TIMEOUT_NS);
        drop(remote_waker.close());
    };
    match glommio {
        // glommio polls this future again only when no task is runnable, which is after the reactor has exited.
        Some(glommio) => glommio.run(async {
            spawn_first_tasks(setup, driver.clone(), Executor::glommio(), main).join().await;
            close();
        }),
        None => {
            spawn_first_tasks(setup, driver.clone(), Executor::Scheduler, main).detach();
            scheduler::run();
            close();
        }
    }
}

/// Creates the driver of the current thread and, for io_uring, its glommio executor.
fn make_backend(setup: &CoreThreadArgs) -> Result<(Driver, Option<LocalExecutor>), StartError> {
    match setup.backend {
        // Create the ring first: it reports missing kernel support as an error, whereas glommio would panic.
        IoBackend::Uring => {
            LockedMemory::get().create_rings(|| Ok((make_ring(setup.index, &setup.spec)?, Some(make_executor(setup)?))))
        }
        IoBackend::Epoll => match Driver::epoll(file_thread_cpus(setup.spec.cpu)) {
            Ok(driver) => Ok((driver, None)),
            Err(source) => Err(StartError::System { core: setup.index, source }),
        },
    }
}

/// Pins the thread to its CPU. glommio's own pinning reads /sys and panics in containers that do not mount it.
fn pin(setup: &CoreThreadArgs) -> Result<(), StartError> {
    let is_pinned = setup.spec.cpu.is_none_or(|id| core_affinity::set_for_current(core_affinity::CoreId { id }));
    match is_pinned {
        true => Ok(()),
        false => Err(StartError::System { core: setup.index, source: io::Error::last_os_error() }),
    }
}

fn make_ring(core: usize, spec: &CoreSpec) -> Result<Driver, StartError> {
    let cpus = if spec.cpu.is_some() { file_thread_cpus(spec.cpu) } else { Vec::new() };
    let ring = Driver::uring(spec.submission_entries, spec.completion_entries, spec.max_operations as usize, &cpus);
    ring.map_err(|error| match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES) => StartError::Forbidden(error),
        Some(libc::EINVAL) => StartError::Kernel(error),
        _ => StartError::System { core, source: error },
    })
}

fn make_executor(setup: &CoreThreadArgs) -> Result<LocalExecutor, StartError> {
    let builder = LocalExecutorBuilder::new(Placement::Unbound)
        .name(&setup.spec.name)
        .io_memory(EXECUTOR_MEMORY)
        .ring_depth(EXECUTOR_DEPTH as usize)
        .preempt_timer(PREEMPT);
    builder.make().map_err(|error| StartError::System {
        core: setup.index,
        source: match error {
            GlommioError::IoError(source) => source,
            error => io::Error::other(error.to_string()),
        },
    })
}

/// Spawns the task that runs `main` and then drops the remaining tasks, and the reactor. Returns the reactor, which is
/// the last task to end.
fn spawn_first_tasks(setup: CoreThreadArgs, driver: Driver, executor: Executor, main: CoreMain) -> TaskHandle {
    let core = Rc::new(Core {
        index: setup.index,
        driver,
        direct_io: setup.direct_io,
        inodes: Default::default(),
        remote_waker: setup.remote_waker,
        executor,
        timers: Timers::default(),
        spin: setup.spec.spin,
        polling_ns: Cell::new(0),
        random: RefCell::new(RandomNumbers::default()),
        tasks: Tasks::default(),
        stopping: Cell::new(false),
        ended: Cell::new(false),
    });
    task::bind_thread(&core);
    let io = Io::from(LinuxIo(core.clone()));
    io.stats().uses_epoll.set(i64::from(setup.backend == IoBackend::Epoll));
    let main = main(io);
    let main_core = core.clone();
    let main_task = async move {
        main.await;
        cancel_tasks(&main_core).await;
        main_core.ended.set(true);
    };
    let main_task = CountedTask::new(&core, Class::Foreground, Box::pin(main_task), None);
    core.executor.spawn(Class::Foreground, main_task).detach();
    core.executor.spawn(Class::Foreground, run_reactor(core.clone()))
}

/// Drops all tasks on the core, including any that are spawned while they are being dropped.
async fn cancel_tasks(core: &Core) {
    core.stopping.set(true);
    core.tasks.cancel_all();
    while core.tasks.alive.get() > 0 {
        super::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;

    const IS_CHILD: &str = "CORELOG_TEST_PANICS";

    #[test]
    fn panic_kills_process_even_if_stderr_is_blocked() {
        if std::env::var_os(IS_CHILD).is_some() {
            let spec = CoreSpec::new("panics", None, Duration::ZERO);
            run(IoOptions::default(), vec![spec], |_| async { panic!("intentional test panic") })
                .expect("the core must start");
        }
        let (_reader, mut writer) = io::pipe().expect("failed to create a pipe");
        writer.write_all(&[b' '; 64 << 10]).expect("a pipe must hold 64 KiB");
        let name = std::thread::current().name().expect("a test thread must have a name").to_owned();
        let mut child = Command::new(std::env::current_exe().expect("failed to locate the test binary"));
        child.args([&name, "--exact", "--nocapture"]).env(IS_CHILD, "").stdout(Stdio::null()).stderr(writer);
        let status = child.status().expect("failed to run the child process");
        assert_eq!(status.signal(), Some(libc::SIGALRM), "{status}");
    }
}
