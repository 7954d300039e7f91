//! Shares the worker processes among jobs, and ends the idle ones.
//!
//! Jobs get a worker in the order of their arrival. A job that has used [`QUICK_CPU_TIME`] while another one waits is
//! ended, and starts again as a *slow* job. Slow jobs wait behind all others, and only one runs at a time. Each hostile
//! job therefore delays an ordinary one by a fraction of a second, whichever caller has sent it.
//!
//! Invariant: the memory limit of each live worker is charged to the HTTP memory.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use corelog_broker::http_memory::{Charge, HttpMemory, Overhead};
use schemas::job::{Job, Reply, Task};

use super::WorkerError;
use super::process::{Failure, MAX_JOB_TIME, Process};
use crate::admin::clock::now;

const MAX_WORKERS: usize = 2;
/// A worker may allocate the HTTP memory divided by this number.
const MEMORY_DIVISOR: usize = 4;
/// The smallest limit of a worker, twice what it needs to compare schemas of 200 fields in any format.
const MIN_WORKER_BYTES: usize = 4 << 20;
/// The memory of a worker besides its heap: its own data, and a stack of 8 MiB.
const PROCESS_BYTES: usize = 12 << 20;
/// The limit of a command's worker.
const COMMAND_WORKER_BYTES: usize = 512 << 20;
/// How long a command repeats a job whose worker gets too little CPU time. No client waits for a command.
const COMMAND_EXTRA_TIME: Duration = Duration::from_mins(2);
/// The memory of a reply as a multiple of its size: the bytes, and the parsed form.
const REPLY_FACTOR: usize = 2;
/// The CPU time that a job may use before it must give way to a waiting job.
const QUICK_CPU_TIME: Duration = Duration::from_millis(300);
/// A worker ends after this time without a job.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);
/// How often a waiting job checks whether the memory for a worker has become free.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Pool {
    memory: Option<Arc<HttpMemory>>,
    /// The bytes that one worker may allocate.
    worker_bytes: usize,
    max_workers: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// With the time of the last job. The most recent one is last.
    idle: Vec<(Worker, Instant)>,
    leases: usize,
    has_slow_lease: bool,
    /// The ticket of each waiting job, and whether the job is slow.
    queue: VecDeque<(u64, bool)>,
    next_ticket: u64,
}

/// The memory for a worker, and its process once that has been started.
#[derive(Default)]
struct Worker {
    /// Declared first, so that the process ends before its memory is released.
    process: Option<Process>,
    _charge: Option<Charge>,
    _overhead: Option<Overhead>,
}

/// The right to use one worker, which returns to the pool on drop.
struct Lease<'p> {
    pool: &'p Pool,
    worker: Worker,
    is_slow: bool,
}

impl State {
    /// Returns the ticket of the job that gets the next worker.
    fn next(&self) -> Option<u64> {
        let quick = self.queue.iter().find(|(_, is_slow)| !is_slow);
        quick.or(self.queue.front().filter(|_| !self.has_slow_lease)).map(|(ticket, _)| *ticket)
    }
}

impl Pool {
    pub(super) fn new(memory: Option<Arc<HttpMemory>>) -> Pool {
        let share = memory.as_ref().map_or(COMMAND_WORKER_BYTES, |memory| memory.limit() / MEMORY_DIVISOR);
        // Two workers with more than their share would leave too little memory for requests.
        let max_workers = if share < MIN_WORKER_BYTES { 1 } else { MAX_WORKERS };
        let worker_bytes = share.max(MIN_WORKER_BYTES);
        Pool { memory, worker_bytes, max_workers, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Does `job`, and waits at most `max_wait` for a worker. After an error, `replies` has those before it.
    pub(super) fn run(
        self: &Arc<Self>,
        job: Job<'_>,
        max_wait: Duration,
        replies: &mut Vec<Reply>,
    ) -> Result<(), WorkerError> {
        let deadline = now() + max_wait;
        let may_wait_longer = || self.memory.is_none() && now() < deadline + COMMAND_EXTRA_TIME;
        let mut lease = self.lease(false, deadline)?;
        loop {
            replies.clear();
            let is_reused = lease.worker.process.is_some();
            let mut process = match lease.worker.process.take().map_or_else(|| self.start(), Ok) {
                Ok(process) => process,
                Err(error) if error.kind() == io::ErrorKind::TimedOut && may_wait_longer() => continue,
                Err(error) => {
                    return Err(WorkerError::Unavailable(format!(
                        "Cannot start a worker process for schemas: {error}"
                    )));
                }
            };
            let failure = match self.exchange(&mut process, job, lease.is_slow, replies) {
                Ok(()) => {
                    lease.worker.process = Some(process);
                    return Ok(());
                }
                Err(failure) => failure,
            };
            drop(process);
            let has_values = matches!(job.task, Task::Decode { .. }) && replies.len() > 1;
            match failure {
                Failure::OutOfTime | Failure::Crashed => return Err(self.describe(failure)),
                // The next value gets another job, in which it does not share the memory with others.
                _ if has_values => return Ok(()),
                // Earlier jobs may have held the memory, and the signal may have come while the worker was idle.
                Failure::OutOfMemory | Failure::Killed if is_reused => {}
                Failure::Starved if may_wait_longer() => {}
                Failure::Preempted => {
                    drop(lease);
                    lease = self.lease(true, deadline)?;
                }
                failure => return Err(self.describe(failure)),
            }
        }
    }

    fn exchange(
        &self,
        process: &mut Process,
        job: Job<'_>,
        is_slow: bool,
        replies: &mut Vec<Reply>,
    ) -> Result<(), Failure> {
        let charge = self.memory.as_ref().map(HttpMemory::empty_charge);
        let mut total_bytes = 0;
        let mut admit = |bytes: usize| {
            total_bytes += bytes + size_of::<Reply>();
            match &charge {
                _ if total_bytes > self.worker_bytes => Err(Failure::OutOfMemory),
                Some(charge) if !charge.try_grow(bytes * REPLY_FACTOR) => Err(Failure::NoMemoryForReply),
                _ => Ok(()),
            }
        };
        let must_yield =
            |cpu_time| !is_slow && cpu_time >= QUICK_CPU_TIME && self.state().queue.iter().any(|(_, is_slow)| !is_slow);
        process.run(job, &must_yield, &mut admit, replies)
    }

    fn start(self: &Arc<Self>) -> io::Result<Process> {
        let pool = Arc::downgrade(self);
        let on_tick = move || pool.upgrade().into_iter().for_each(|pool| pool.end_idle_workers());
        Process::start(self.worker_bytes, on_tick)
    }

    fn describe(&self, failure: Failure) -> WorkerError {
        let unavailable = |reason| WorkerError::Unavailable(format!("The worker process for schemas {reason}"));
        match failure {
            Failure::OutOfTime => {
                WorkerError::Exceeded(format!("Processing takes longer than the limit of {MAX_JOB_TIME:?}"))
            }
            Failure::OutOfMemory => {
                let remedy = if self.memory.is_some() { "; a larger --memory raises it" } else { "" };
                let limit = self.worker_bytes >> 20;
                WorkerError::Exceeded(format!("Processing needs more memory than the limit of {limit} MiB{remedy}"))
            }
            Failure::Crashed => WorkerError::Exceeded(
                "Processing has crashed its worker process; the input may be nested too deeply".to_owned(),
            ),
            Failure::Starved | Failure::Preempted => unavailable("gets too little CPU time. Try again"),
            Failure::Killed => unavailable("was killed. Try again"),
            Failure::NoMemoryForReply => unavailable("has a reply that does not fit. Try again, or raise --memory"),
        }
    }

    fn lease(&self, is_slow: bool, deadline: Instant) -> Result<Lease<'_>, WorkerError> {
        let mut state = self.state();
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        state.queue.push_back((ticket, is_slow));
        let worker = loop {
            let has_turn = state.next() == Some(ticket) && state.leases < self.max_workers;
            let worker = has_turn.then(|| state.idle.pop().map(|(worker, _)| worker).or_else(|| self.reserve()));
            let left = deadline.saturating_duration_since(now());
            match worker {
                Some(Some(worker)) => break Ok(worker),
                _ if !left.is_zero() => {}
                Some(None) => break Err("There is no memory for a worker process. Try again, or raise --memory"),
                None => break Err("The worker processes for schemas are busy. Try again"),
            }
            state = self.changed.wait_timeout(state, left.min(MEMORY_POLL_INTERVAL)).expect(NOT_POISONED).0;
        };
        state.queue.retain(|(it, _)| *it != ticket);
        self.notify(&state);
        let worker = worker.map_err(|reason| WorkerError::Unavailable(reason.to_owned()))?;
        state.leases += 1;
        state.has_slow_lease |= is_slow;
        Ok(Lease { pool: self, worker, is_slow })
    }

    /// Returns a worker without a process, or `None` if its memory is not free.
    fn reserve(&self) -> Option<Worker> {
        let charge = self.memory.as_ref().map(HttpMemory::empty_charge);
        let fits = charge.as_ref().is_none_or(|charge| charge.try_grow(self.worker_bytes));
        let overhead = || self.memory.as_ref().map(|memory| memory.add_overhead(PROCESS_BYTES));
        fits.then(|| Worker { process: None, _charge: charge, _overhead: overhead() })
    }

    fn end_idle_workers(&self) {
        let mut state = self.state();
        let ended = Vec::from_iter(state.idle.extract_if(.., |(_, since)| now() >= *since + MAX_IDLE_TIME));
        // Ending a process waits for it, which must not hold the lock.
        drop(state);
        drop(ended);
    }

    fn notify(&self, state: &State) {
        if !state.queue.is_empty() {
            self.changed.notify_all();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NOT_POISONED)
    }
}

const NOT_POISONED: &str = "the lock of the workers is not poisoned";

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let worker = Some(std::mem::take(&mut self.worker)).filter(|worker| worker.process.is_some());
        let mut state = self.pool.state();
        state.idle.extend(worker.map(|worker| (worker, now())));
        state.leases -= 1;
        state.has_slow_lease &= !self.is_slow;
        self.pool.notify(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_charged_and_leave_a_worker_for_quick_jobs() {
        let memory = Arc::new(HttpMemory::new(1 << 30));
        let pool = Pool::new(Some(memory.clone()));
        let slow = pool.lease(true, now()).unwrap();
        assert!(pool.lease(true, now()).is_err());
        let quick = pool.lease(false, now()).unwrap();
        assert!(pool.lease(false, now()).is_err());
        let requests = memory.empty_charge();
        assert!(!requests.try_grow(memory.limit() / 2 + 1));
        drop((slow, quick));
        assert!(requests.try_grow(memory.limit()));
        assert!(pool.lease(false, now()).is_err());
    }
}
