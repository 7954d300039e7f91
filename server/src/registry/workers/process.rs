//! Starts one worker process, and exchanges jobs with it within a time limit.
#![expect(unsafe_code, reason = "the standard library cannot read the CPU time of a child")]

use std::cell::Cell;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use corelog_broker::http_memory::RequestMemory;
use schemas::job::{self, Job, Reply};

use crate::admin::clock::{now, sleep};
use crate::runtime;

/// The first argument of a worker. The second is its memory limit in bytes.
pub(super) const WORKER_ARGUMENT: &str = "--schema-worker";
/// The name of a worker in a list of processes.
pub(super) const WORKER_NAME: &str = "corelog-schemas";
pub(super) const MAX_JOB_TIME: Duration = Duration::from_secs(5);
/// If a job has had less CPU time at its deadline, the cause is a busy machine and not the input.
const MIN_CPU_TIME: Duration = Duration::from_millis(200);
/// How often the parent checks the limits of a silent worker.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a job was not finished. The worker cannot be used afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    OutOfTime,
    OutOfMemory,
    Crashed,
    /// The time is over, but the worker has hardly run.
    Starved,
    /// Another process has sent a signal.
    Killed,
    /// The job has given way to a waiting job.
    Preempted,
    NoMemoryForReply,
}

/// A running worker. Dropping it kills the process, and waits for its end.
pub(super) struct Process {
    child: Child,
    /// The worker's stdin and stdout. Unlike a pair of pipes, a socket has timeouts.
    socket: UnixStream,
    /// Keeps alive the thread that has started the process. The kernel kills the process when that thread ends.
    _parent_thread: mpsc::Sender<()>,
}

impl Process {
    /// Starts a worker that may allocate `max_bytes`. While it lives, another thread calls `on_tick` every second.
    pub(super) fn start(max_bytes: usize, on_tick: impl Fn() + Send + 'static) -> io::Result<Process> {
        let (socket, childs_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(CHECK_INTERVAL))?;
        socket.set_write_timeout(Some(CHECK_INTERVAL))?;
        let (child_sender, child_receiver) = mpsc::channel();
        let (parent_thread, dropped) = mpsc::channel();
        // The process inherits the helper CPUs and the low priority of this thread.
        runtime::spawn_thread("schema-worker", move || {
            drop(child_sender.send(spawn(childs_socket.into(), max_bytes)));
            while dropped.recv_timeout(TICK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                on_tick();
            }
        })?;
        let child = child_receiver.recv().map_err(io::Error::other)??;
        let process = Process { child, socket, _parent_thread: parent_thread };
        let deadline = now() + MAX_JOB_TIME;
        let check = |_| if now() < deadline { Ok(()) } else { Err(ErrorKind::TimedOut.into()) };
        let mut stream = CheckedStream { socket: &process.socket, check: &check };
        job::read_reply(&mut stream, &mut |_| Err(ErrorKind::InvalidData.into()))?;
        Ok(process)
    }

    /// Does `job`, and adds its replies to `replies`. `must_yield` gets the CPU time of the job so far, and `admit`
    /// the size of each reply.
    pub(super) fn run(
        &mut self,
        job: Job<'_>,
        must_yield: &dyn Fn(Duration) -> bool,
        admit: &mut dyn FnMut(usize) -> Result<(), Failure>,
        replies: &mut Vec<Reply>,
    ) -> Result<(), Failure> {
        let started = now();
        let cpu_time_before = self.cpu_time();
        let used = || match self.cpu_time().zip(cpu_time_before) {
            Some((total, before)) => total.saturating_sub(before),
            None => now() - started,
        };
        let failure = Cell::new(None);
        let fail = |reason| {
            failure.set(Some(reason));
            io::Error::from(ErrorKind::Other)
        };
        let check = |is_silent| match now() >= started + MAX_JOB_TIME {
            true => Err(fail(if used() < MIN_CPU_TIME { Failure::Starved } else { Failure::OutOfTime })),
            false if is_silent && must_yield(used()) => Err(fail(Failure::Preempted)),
            false => Ok(()),
        };
        let stream = CheckedStream { socket: &self.socket, check: &check };
        let mut exchange = || -> io::Result<()> {
            job.write(&mut BufWriter::new(stream))?;
            let mut input = BufReader::new(stream);
            while let Some(reply) = job::read_reply(&mut input, &mut |bytes| admit(bytes).map_err(fail))? {
                replies.push(reply);
            }
            Ok(())
        };
        match exchange() {
            Ok(()) => Ok(()),
            Err(_) => Err(failure.get().unwrap_or_else(|| self.cause_of_end(started + MAX_JOB_TIME))),
        }
    }

    /// Waits for a worker whose socket has failed, and interprets its exit status.
    fn cause_of_end(&mut self, deadline: Instant) -> Failure {
        loop {
            let Ok(status) = self.child.try_wait() else { return Failure::Crashed };
            match status.map(|status| (status.code(), status.signal())) {
                Some((Some(RequestMemory::EXIT_STATUS), _)) => return Failure::OutOfMemory,
                Some((_, Some(libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGHUP))) => return Failure::Killed,
                None if now() < deadline => sleep(Duration::from_millis(1)),
                _ => return Failure::Crashed,
            }
        }
    }

    /// Returns the CPU time of the process since its start.
    fn cpu_time(&self) -> Option<Duration> {
        let mut clock = 0;
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: both pointers are valid for the calls.
        let is_known = unsafe {
            libc::clock_getcpuclockid(self.child.id() as libc::pid_t, &raw mut clock) == 0
                && libc::clock_gettime(clock, &raw mut time) == 0
        };
        is_known.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have ended already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Runs this binary again, even if an upgrade has replaced its file. Without `pre_exec`, the standard library uses
/// `posix_spawn`, which does not copy the page tables of the broker.
fn spawn(socket: OwnedFd, max_bytes: usize) -> io::Result<Child> {
    Command::new("/proc/self/exe")
        .arg0(WORKER_NAME)
        .args([WORKER_ARGUMENT, &max_bytes.to_string()])
        .env_clear()
        .stdin(socket.try_clone()?)
        .stdout(socket)
        // The message of a panic may quote a record.
        .stderr(Stdio::null())
        // Ctrl-C must not end a job of a parent that shuts down in order.
        .process_group(0)
        .spawn()
}

/// A socket that calls `check` before each attempt to read or write. The argument is true after a timeout.
#[derive(Clone, Copy)]
struct CheckedStream<'a> {
    socket: &'a UnixStream,
    check: &'a dyn Fn(bool) -> io::Result<()>,
}

impl CheckedStream<'_> {
    fn retry(&self, mut attempt: impl FnMut(&UnixStream) -> io::Result<usize>) -> io::Result<usize> {
        (self.check)(false)?;
        loop {
            match attempt(self.socket) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    (self.check)(true)?;
                }
                result => return result,
            }
        }
    }
}

impl Read for CheckedStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(|mut socket| socket.read(buffer))
    }
}

impl Write for CheckedStream<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.retry(|mut socket| socket.write(buffer))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
