//! Startup and shutdown of the core threads.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io::{self, Write};
use std::rc::Rc;
use std::sync::{Arc, Once, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use glommio::{GlommioError, Latency, LocalExecutor, LocalExecutorBuilder, Placement, Shares};

use super::locked_memory::{EXECUTOR_DEPTH, LockedMemory};
use super::reactor::run_reactor;
use super::remote_waker::RemoteWaker;
use super::task::{self, CountedTask};
use super::timers::Timers;
use super::{Core, LinuxIo, Queues, RandomNumbers, Tasks};
use crate::io::driver::Ring;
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

/// The configuration of one core thread.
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
        "io_uring is not available ({0}): set kernel.io_uring_disabled=0, and allow io_uring_setup, io_uring_enter and io_uring_register in the container's seccomp profile"
    )]
    Forbidden(#[source] io::Error),
    /// The kernel does not support the required io_uring features.
    #[error("the kernel is too old ({0}): Linux 6.1 or later is needed for io_uring with deferred task work")]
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
    #[error("the thread for core {core} could not be started: {source}")]
    System {
        /// The core's index.
        core: usize,
        /// The underlying operating system error.
        source: io::Error,
    },
}

/// Spawns a thread for each of `cores`, runs `main` on each, and returns when all have finished. When a core's `main`
/// returns, its remaining tasks are dropped. Once this is called, SIGTERM and SIGINT complete [`Io::terminated`]
/// instead of killing the process.
///
/// A panic on any core aborts the process, because a broker must not continue with only some of its cores.
///
/// # Errors
/// Fails if any core cannot be started. In that case `main` has not run on any core.
pub fn run<F, Fut>(cores: Vec<CoreSpec>, main: F) -> Result<(), StartError>
where
    F: Fn(Io) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    run_boxed(cores, &|| {
        let main = main.clone();
        Box::new(move |io| Box::pin(main(io)))
    })
}

/// Creates the main task of one core. The box keeps the executor and the reactor from being generic, so they are
/// compiled once, with this crate's optimization level and not with the caller's.
type CoreMain = Box<dyn FnOnce(Io) -> LocalFuture<'static, ()> + Send>;

fn run_boxed(mut cores: Vec<CoreSpec>, new_main: &dyn Fn() -> CoreMain) -> Result<(), StartError> {
    check_cpus(&cores)?;
    let failed = |core| move |source| StartError::System { core, source };
    abort_on_panic();
    system::restrict_huge_pages();
    system::catch_termination().map_err(failed(0))?;
    system::raise_descriptor_limit();
    let locked_memory = LockedMemory::get();
    locked_memory.fit(&mut cores)?;
    let needed = locked_memory.charged_bytes(&cores);
    let remote_waker = |core| Ok(Arc::new(RemoteWaker::new(system::eventfd().map_err(failed(core))?)));
    let remote_wakers = (0..cores.len()).map(remote_waker).collect::<Result<Vec<_>, StartError>>()?;
    let (report, reports) = mpsc::channel();
    let mut threads = Vec::new();
    // If a core fails, these senders are dropped unused, which makes the waiting cores exit.
    let mut starts = Vec::new();
    for (index, spec) in cores.into_iter().enumerate() {
        let (start, started) = mpsc::channel();
        starts.push(start);
        let setup =
            CoreThreadArgs { index, spec, remote_waker: remote_wakers[index].clone(), report: report.clone(), started };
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
    ready.map_err(|error| locked_memory.explain(error, needed))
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
/// Unwinding could free memory that io_uring operations in flight still use. Aborting also lets a core dump show where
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
    // Create the ring first: it reports missing kernel support as an error, whereas glommio would panic.
    let create = || Ok((make_ring(setup.index, &setup.spec)?, make_executor(&setup)?));
    let prepared = pin(&setup).and_then(|()| LockedMemory::get().create_rings(create));
    let (ring, executor) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            let _ = setup.report.send(Err(error));
            return;
        }
    };
    let _ = setup.report.send(Ok(()));
    if setup.started.recv().is_err() {
        ring.close(CLOSE_TIMEOUT_NS);
        return;
    }
    executor.run(run_core(setup, ring, main));
}

/// Pins the thread to its CPU. glommio's own pinning reads /sys and panics in containers that do not mount it.
fn pin(setup: &CoreThreadArgs) -> Result<(), StartError> {
    let is_pinned = setup.spec.cpu.is_none_or(|id| core_affinity::set_for_current(core_affinity::CoreId { id }));
    match is_pinned {
        true => Ok(()),
        false => Err(StartError::System { core: setup.index, source: io::Error::last_os_error() }),
    }
}

fn make_ring(core: usize, spec: &CoreSpec) -> Result<Ring, StartError> {
    let ring = Ring::new(spec.submission_entries, spec.completion_entries, spec.max_operations as usize, spec.cpu);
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

/// The top-level task of each per-core thread. Sets up the thread's task queues and I/O, runs `main`, and then drops
/// the remaining tasks.
async fn run_core(setup: CoreThreadArgs, ring: Ring, main: CoreMain) {
    let core = Rc::new(Core {
        index: setup.index,
        ring,
        remote_waker: setup.remote_waker,
        queues: make_queues(),
        timers: Timers::default(),
        spin: setup.spec.spin,
        polling_ns: Cell::new(0),
        random: RefCell::new(RandomNumbers::default()),
        tasks: Tasks::default(),
        stopping: Cell::new(false),
        ended: Cell::new(false),
    });
    let foreground = core.queues.of(Class::Foreground);
    let just_made = "cannot spawn a task on a newly created task queue";
    task::bind_thread(&core);
    let (main, main_core) = (main(Io::from(LinuxIo(core.clone()))), core.clone());
    let main_task = async move {
        main.await;
        cancel_tasks(&main_core).await;
        main_core.ended.set(true);
    };
    let main_task = CountedTask::new(&core, Class::Foreground, Box::pin(main_task), None);
    glommio::spawn_local_into(main_task, foreground).expect(just_made).detach();
    // The executor polls this future again only when no task is runnable, which is after the reactor has exited.
    glommio::spawn_local_into(run_reactor(core.clone()), foreground).expect(just_made).await;

    core.ring.close(CLOSE_TIMEOUT_NS);
    drop(core.remote_waker.close());
}

/// Drops all tasks on the core, including any that are spawned while they are being dropped.
async fn cancel_tasks(core: &Core) {
    core.stopping.set(true);
    core.tasks.cancel_all();
    while core.tasks.alive.get() > 0 {
        glommio::executor().yield_task_queue_now().await;
    }
}

fn make_queues() -> Queues {
    let queue =
        |shares, name| glommio::executor().create_task_queue(Shares::Static(shares), Latency::NotImportant, name);
    Queues {
        foreground: queue(1000, "foreground"),
        replication: queue(500, "replication"),
        catch_up: queue(200, "catch-up"),
        background: queue(100, "background"),
        maintenance: queue(50, "maintenance"),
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
            run(vec![spec], |_| async { panic!("intentional test panic") }).expect("the core must start");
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
