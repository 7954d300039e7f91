//! The threads that run one core's file operations where there is no io_uring.
//!
//! Operations are divided among three pools, so that neither reads from a slow disk nor a burst of segment writes can
//! delay the write that an acknowledgement waits for. Each pool always has one thread, and grows under load.
//!
//! Invariant: the thread that adds a result to the empty result list signals the core, and the core then takes the whole
//! list.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use super::op::{BlockingCall, Op};
use crate::io::system;

/// The thread name and the maximum number of threads of each pool.
const POOLS: [(&str, usize); 3] = [("file-flush", 8), ("file-read", 4), ("file-write", 8)];
/// A thread that has had no work for this long exits, unless it is the last of its pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The threads only make system calls.
const STACK_BYTES: usize = 128 << 10;

/// Returns the index in [`POOLS`] of the pool that runs `op`.
fn pool_of(op: &Op) -> usize {
    match op {
        Op::Write { durable: true, .. } | Op::Sync { .. } => 0,
        Op::Read { .. } => 1,
        _ => 2,
    }
}

#[derive(Default)]
struct Pool {
    state: Mutex<PoolState>,
    has_work: Condvar,
}

#[derive(Default)]
struct PoolState {
    /// The calls that no thread has taken yet, each with the index of its slot.
    queue: VecDeque<(usize, BlockingCall)>,
    threads: usize,
    /// The number of `threads` that are running a call.
    busy: usize,
    is_closed: bool,
}

struct Shared {
    pools: [Pool; POOLS.len()],
    /// The slot and the result of each finished call.
    results: Mutex<Vec<(usize, i32)>>,
    core: mio::Waker,
    cpus: Vec<usize>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a mutex of the file threads must not be poisoned")
}

/// The core's handle to its file threads.
pub(super) struct FileThreads {
    shared: Arc<Shared>,
    /// The number of operations whose result has not been collected.
    in_flight: usize,
    /// An empty list to exchange for the results.
    spare: Vec<(usize, i32)>,
}

impl FileThreads {
    /// Starts one thread per pool, on `cpus` unless that is empty. They signal results through `core`.
    pub(super) fn new(core: mio::Waker, cpus: Vec<usize>) -> io::Result<FileThreads> {
        let shared = Arc::new(Shared { pools: Default::default(), results: Mutex::default(), core, cpus });
        let threads = FileThreads { shared, in_flight: 0, spare: Vec::new() };
        (0..POOLS.len()).try_for_each(|pool| threads.add_thread(pool))?;
        Ok(threads)
    }

    fn add_thread(&self, pool: usize) -> io::Result<()> {
        let shared = self.shared.clone();
        let state = &self.shared.pools[pool].state;
        lock(state).threads += 1;
        let builder = std::thread::Builder::new().name(POOLS[pool].0.to_owned()).stack_size(STACK_BYTES);
        builder.spawn(move || shared.work(pool)).map(drop).inspect_err(|_| lock(state).threads -= 1)
    }

    /// Queues the file operation `op`, which is in the slot `index`.
    ///
    /// # Safety
    /// The operation must be neither dropped nor changed until [`FileThreads::collect`] has reported its result.
    pub(super) unsafe fn start(&mut self, index: usize, op: &mut Op) {
        let number = pool_of(op);
        let pool = &self.shared.pools[number];
        // SAFETY: the caller keeps the operation until the result is reported, which is after the call has returned.
        let call = unsafe { op.blocking_call() };
        self.in_flight += 1;
        let mut state = lock(&pool.state);
        state.queue.push_back((index, call));
        let has_free_thread = state.busy + state.queue.len() <= state.threads;
        let may_grow = state.threads < POOLS[number].1;
        drop(state);
        if has_free_thread {
            pool.has_work.notify_one();
        } else if may_grow {
            // At the limit on processes, the operation waits for one of the existing threads.
            let _ = self.add_thread(number);
        }
    }

    /// Calls `complete` with the slot and the result of each finished operation.
    pub(super) fn collect(&mut self, mut complete: impl FnMut(usize, i32)) {
        std::mem::swap(&mut *lock(&self.shared.results), &mut self.spare);
        self.in_flight -= self.spare.len();
        self.spare.drain(..).for_each(|(index, result)| complete(index, result));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }
}

impl Drop for FileThreads {
    fn drop(&mut self) {
        // Memory that a thread may still use must not be freed; an unwinding thread gets here too.
        if self.in_flight > 0 {
            std::process::abort();
        }
        for pool in &self.shared.pools {
            lock(&pool.state).is_closed = true;
            pool.has_work.notify_all();
        }
    }
}

impl Shared {
    /// The body of a thread of the pool `number`.
    fn work(&self, number: usize) {
        if !self.cpus.is_empty() {
            system::set_affinity(0, &self.cpus);
        }
        let pool = &self.pools[number];
        while let Some((index, call)) = pool.next_call() {
            let result = call();
            // The core may react to the result with another call, which must find this thread free.
            lock(&pool.state).busy -= 1;
            let mut results = lock(&self.results);
            results.push((index, result));
            let is_first = results.len() == 1;
            drop(results);
            if is_first {
                self.core.wake().expect("a write to an eventfd must not fail");
            }
        }
    }
}

impl Pool {
    /// Waits for a call. Returns `None` if the thread must exit.
    fn next_call(&self) -> Option<(usize, BlockingCall)> {
        let mut state = lock(&self.state);
        let mut has_timed_out = false;
        loop {
            if let Some(call) = state.queue.pop_front() {
                state.busy += 1;
                return Some(call);
            }
            if state.is_closed || (has_timed_out && state.threads > 1) {
                state.threads -= 1;
                return None;
            }
            let poisoned = "a mutex of the file threads must not be poisoned";
            let (relocked, wait) = self.has_work.wait_timeout(state, IDLE_TIMEOUT).expect(poisoned);
            state = relocked;
            has_timed_out = wait.timed_out();
        }
    }
}
