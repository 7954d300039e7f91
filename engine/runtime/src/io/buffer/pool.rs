//! A core's pool of free buffers.
//!
//! New memory costs page faults, and releasing memory costs a system call. Either can take milliseconds. A shard's pool
//! therefore has a *page thread*, which does both on another CPU. The page thread keeps a few populated arena blocks
//! ready while the shard's use of blocks grows, and it releases the buffers that [`trim_pool`] finds unused. A core
//! never waits for the page thread: without a ready block, it takes new memory and the faults.
//!
//! Invariants:
//! - The free buffers, the block that is being populated and the receive buffers together stay within the pool's limit.
//!   Only [`set_block_budget`] allows more.
//! - A lower limit takes effect before the call returns, except for the one buffer that the page thread holds.
//! - The state of a pool decides only which memory a caller gets. Simulated cores can thus share their thread's pool.

use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;

use super::receive::ReceiveBuffers;
use super::{LARGEST_POOLED_CLASS, SMALLEST_CLASS, allocator, class_of};

/// Maximum bytes of free buffers that a core keeps for reuse, unless lowered by [`set_pool_limit`].
///
/// Many buffers are freed at once when cached batches are evicted or segment writes finish, and 64 MiB is enough for
/// such a burst. Memory beyond the limit is returned to the OS, so using it again costs page faults.
pub(super) const POOL_BYTES: usize = 64 << 20;
/// The number of requests for other sizes after which the free buffers of a size must leave a full pool.
const IDLE_CLASS_REQUESTS: u64 = 64;
/// Maximum number of blocks that the page thread keeps ready. Blocks of 2 MiB last for 160 ms at 100 MB/s.
const MAX_READY_BLOCKS: usize = 8;
/// The receive buffers may take the pool's limit divided by this number.
const RECEIVE_DIVISOR: usize = 4;

/// The buffers of one size. A *period* is the time between two calls of [`trim_pool`].
#[derive(Default)]
struct SizeClass {
    free: Vec<NonNull<u8>>,
    /// The lowest length of `free` in this period. That many buffers went unused the whole time.
    min_free: usize,
    /// The number of free buffers that wait to be released.
    surplus: usize,
    /// The number of buffers that have an owner.
    in_use: usize,
    /// The lowest value of `in_use` in this period.
    min_in_use: usize,
    /// The largest rise of `in_use`, in this period and in the previous one.
    growth: [usize; 2],
    /// The value of [`Pool::requests`] when this size was last asked for.
    last_request: u64,
}

/// A pool's connection to the page thread.
#[derive(Clone, Copy)]
struct PageThread {
    /// The size class of the arena's blocks.
    block_class: usize,
    /// Asks the page thread to call [`SharedPool::start_job`] until that returns `None`.
    request: fn(SharedPool),
}

#[derive(Default)]
struct Pool {
    classes: [SizeClass; LARGEST_POOLED_CLASS - SMALLEST_CLASS + 1],
    /// The total size of the free buffers, and of the buffer that the page thread holds.
    bytes: usize,
    max_bytes: usize,
    /// The latest value given to [`set_block_budget`].
    block_budget: usize,
    /// The number of buffers that have been asked for.
    requests: u64,
    receive_buffers: ReceiveBuffers,
    page_thread: Option<PageThread>,
    /// True from a request to the page thread until that thread finds no job.
    has_requested: bool,
}

// SAFETY: the free buffers have no owner and are not tied to a thread.
unsafe impl Send for Pool {}

const fn capacity_of(class: usize) -> usize {
    1 << (class + SMALLEST_CLASS)
}

impl Pool {
    /// Returns the part of the block budget that no block in use takes.
    fn unused_block_budget(&self) -> usize {
        let Some(PageThread { block_class, .. }) = self.page_thread else { return 0 };
        self.block_budget.saturating_sub(self.classes[block_class].in_use * capacity_of(block_class))
    }

    /// Returns the current limit on `bytes`.
    fn limit(&self) -> usize {
        (self.max_bytes + self.unused_block_budget()).saturating_sub(self.receive_buffers.bytes())
    }

    /// Returns how many blocks should be ready: half of the recent growth. A shard that reuses one block needs none.
    fn ready_target(&self, block_class: usize) -> usize {
        let [current, previous] = self.classes[block_class].growth;
        (current.max(previous) / 2).min(MAX_READY_BLOCKS).min(self.max_bytes / 2 / capacity_of(block_class))
    }

    fn take(&mut self, class: usize) -> Option<NonNull<u8>> {
        self.requests += 1;
        let buffers = &mut self.classes[class];
        buffers.last_request = self.requests;
        buffers.in_use += 1;
        buffers.growth[0] = buffers.growth[0].max(buffers.in_use - buffers.min_in_use);
        let memory = self.pop(class)?;
        self.bytes -= capacity_of(class);
        Some(memory)
    }

    /// Removes a free buffer. The caller must subtract it from `bytes`.
    fn pop(&mut self, class: usize) -> Option<NonNull<u8>> {
        let buffers = &mut self.classes[class];
        let memory = buffers.free.pop()?;
        match buffers.surplus {
            0 => buffers.min_free = buffers.min_free.min(buffers.free.len()),
            _ => buffers.surplus -= 1,
        }
        Some(memory)
    }

    /// Keeps a buffer's memory for reuse. Returns false if it does not fit.
    fn put(&mut self, class: usize, memory: NonNull<u8>) -> bool {
        let capacity = capacity_of(class);
        // After the load has changed, buffers of the old sizes would otherwise fill the pool.
        while self.bytes + capacity > self.limit()
            && let Some(idle) = self.idler_class(class)
        {
            self.release_one(idle);
        }
        let fits = self.bytes + capacity <= self.limit();
        if fits {
            self.bytes += capacity;
            self.classes[class].free.push(memory);
        }
        fits
    }

    /// Returns memory to the OS until the pool is within its limit. The largest buffers go first.
    fn shrink_to_limit(&mut self) {
        self.receive_buffers.shrink_to(self.max_bytes / RECEIVE_DIVISOR);
        for class in (0..self.classes.len()).rev() {
            while self.bytes > self.limit() && !self.classes[class].free.is_empty() {
                self.release_one(class);
            }
        }
    }

    fn release_one(&mut self, class: usize) {
        let memory = self.pop(class).expect("the class has a free buffer");
        self.bytes -= capacity_of(class);
        // SAFETY: pooled memory was taken for its class's capacity and has no other owner.
        unsafe { allocator::release(memory, capacity_of(class)) }
    }

    /// Returns a class with free buffers that has not been asked for since long before `class` last was.
    fn idler_class(&self, class: usize) -> Option<usize> {
        let last_request = self.classes[class].last_request;
        self.classes.iter().rposition(|it| it.last_request + IDLE_CLASS_REQUESTS < last_request && !it.free.is_empty())
    }

    /// Ends a period, and marks the buffers that went unused in it as surplus.
    fn trim(&mut self) {
        self.receive_buffers.trim();
        for class in 0..self.classes.len() {
            let kept = match self.page_thread.is_some_and(|thread| thread.block_class == class) {
                true => self.ready_target(class).max(self.unused_block_budget() / capacity_of(class)),
                false => 0,
            };
            let buffers = &mut self.classes[class];
            buffers.surplus = (buffers.surplus + buffers.min_free).min(buffers.free.len()).saturating_sub(kept);
            buffers.min_free = buffers.free.len() - buffers.surplus;
            buffers.min_in_use = buffers.in_use;
            buffers.growth = [0, buffers.growth[0]];
            while self.page_thread.is_none() && self.classes[class].surplus > 0 {
                self.release_one(class);
            }
        }
    }

    /// Returns the size class of the blocks, if another block should be populated.
    fn class_to_populate(&self) -> Option<usize> {
        let class = self.page_thread?.block_class;
        let is_wanted = self.classes[class].free.len() < self.ready_target(class);
        (is_wanted && self.bytes + capacity_of(class) <= self.limit()).then_some(class)
    }

    fn class_with_surplus(&self) -> Option<usize> {
        self.classes.iter().rposition(|buffers| buffers.surplus > 0)
    }
}

/// One buffer that the page thread populates or releases. The pool counts the buffer until the job has run.
#[must_use]
pub(in crate::io) struct PageJob {
    pool: SharedPool,
    class: usize,
    /// The buffer to release, or `None` to populate a new one.
    surplus: Option<NonNull<u8>>,
}

impl PageJob {
    /// Does the work, without holding the pool's lock.
    pub(in crate::io) fn run(self) {
        let capacity = capacity_of(self.class);
        let memory = self.surplus.unwrap_or_else(|| allocator::allocate_populated(capacity));
        let mut pool = self.pool.lock();
        if self.surplus.is_none() && pool.bytes <= pool.limit() {
            return pool.classes[self.class].free.push(memory);
        }
        drop(pool);
        // SAFETY: the memory was allocated with this capacity, and only this job refers to it.
        unsafe { allocator::release(memory, capacity) };
        self.pool.lock().bytes -= capacity;
    }
}

/// A handle to a core's pool, for any thread.
#[derive(Clone)]
pub(in crate::io) struct SharedPool(Arc<Mutex<Pool>>);

impl SharedPool {
    /// Returns the pool of this thread, or `None` if the thread is exiting.
    pub(super) fn current() -> Option<SharedPool> {
        POOL.try_with(|pool| pool.0.clone()).ok()
    }

    fn lock(&self) -> MutexGuard<'_, Pool> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a buffer of `class` as in use, and returns free memory for it if there is any.
    pub(super) fn take(&self, class: usize) -> Option<NonNull<u8>> {
        let mut pool = self.lock();
        let memory = pool.take(class);
        if pool.page_thread.is_some_and(|thread| thread.block_class == class) && pool.class_to_populate().is_some() {
            self.request_page_thread(pool);
        }
        memory
    }

    /// Ends the use that [`SharedPool::take`] began. Returns false if the caller must release the memory.
    pub(super) fn put(&self, class: usize, memory: NonNull<u8>) -> bool {
        let mut pool = self.lock();
        let buffers = &mut pool.classes[class];
        buffers.in_use -= 1;
        buffers.min_in_use = buffers.min_in_use.min(buffers.in_use);
        pool.put(class, memory)
    }

    fn request_page_thread(&self, mut pool: MutexGuard<'_, Pool>) {
        let Some(thread) = pool.page_thread.filter(|_| !pool.has_requested) else { return };
        pool.has_requested = true;
        drop(pool);
        (thread.request)(self.clone());
    }

    /// Returns the page thread's next job. Without `may_populate`, that job can only be a release.
    pub(in crate::io) fn start_job(&self, may_populate: bool) -> Option<PageJob> {
        let mut pool = self.lock();
        if let Some(class) = pool.class_to_populate().filter(|_| may_populate) {
            pool.bytes += capacity_of(class);
            return Some(PageJob { pool: self.clone(), class, surplus: None });
        }
        let class = pool.class_with_surplus();
        pool.has_requested = class.is_some();
        class.map(|class| PageJob { pool: self.clone(), class, surplus: pool.pop(class) })
    }
}

/// A thread's handle to its pool. The pool keeps no memory after the thread has exited.
struct OwnPool(SharedPool);

impl Drop for OwnPool {
    fn drop(&mut self) {
        let mut pool = self.0.lock();
        pool.max_bytes = 0;
        pool.block_budget = 0;
        pool.shrink_to_limit();
    }
}

thread_local! {
    static POOL: OwnPool = OwnPool(SharedPool(Arc::new(Mutex::new(Pool { max_bytes: POOL_BYTES, ..Pool::default() }))));
}

fn with_pool<T>(action: impl FnOnce(&mut Pool) -> T) -> T {
    POOL.with(|pool| action(&mut pool.0.lock()))
}

/// Connects this core's pool to the page thread, which `request` reaches. The core's arena has blocks of `block_bytes`.
pub(in crate::io) fn attach_page_thread(block_bytes: usize, request: fn(SharedPool)) {
    let block_class = class_of(block_bytes).expect("an arena's blocks must have a pooled size");
    with_pool(|pool| pool.page_thread = Some(PageThread { block_class, request }));
}

/// Returns an empty buffer of `capacity` bytes for socket reads. Returns `None` if this core does not pool that size,
/// or has no page thread: only serving cores have one, and only they trim their pools.
pub(in crate::io) fn take_receive_buffer(capacity: usize) -> Option<BytesMut> {
    with_pool(|pool| {
        pool.page_thread?;
        let buffer = pool.receive_buffers.take(capacity, pool.max_bytes / RECEIVE_DIVISOR)?;
        if pool.bytes > pool.limit() {
            pool.shrink_to_limit();
        }
        Some(buffer)
    })
}

/// Returns the most bytes of free buffers that this core keeps for reuse.
#[inline]
pub fn pool_limit() -> usize {
    with_pool(|pool| pool.max_bytes)
}

/// Limits this core's pool of free buffers to `bytes`, and returns any excess to the OS.
#[inline]
pub fn set_pool_limit(bytes: usize) {
    with_pool(|pool| {
        pool.max_bytes = bytes.min(POOL_BYTES);
        pool.shrink_to_limit();
    });
}

/// Declares that the caller has charged `bytes` of arena blocks to this core's memory budget. While fewer blocks are in
/// use, as after a topic's deletion, the pool keeps the difference in addition to its limit. Returns any excess to the
/// OS. Has no effect on a core without a page thread.
pub fn set_block_budget(bytes: usize) {
    with_pool(|pool| {
        pool.block_budget = bytes;
        pool.shrink_to_limit();
    });
}

/// Shrinks this core's pool of free buffers, returning to the OS the memory that has gone unused since the previous
/// call. If the core has a page thread, that thread releases the memory shortly afterwards.
pub fn trim_pool() {
    POOL.with(|OwnPool(shared)| {
        let mut pool = shared.lock();
        pool.trim();
        if pool.class_with_surplus().is_some() {
            shared.request_page_thread(pool);
        }
    });
}

/// Returns the total size in bytes of the free buffers that this core keeps for reuse.
#[cfg(test)]
pub(crate) fn pooled_bytes() -> usize {
    with_pool(|pool| pool.bytes)
}

#[cfg(test)]
mod tests {
    use super::super::Buffer;
    use super::*;

    const BLOCK_BYTES: usize = 64 << 10;

    /// Attaches a page thread that works only in [`run_jobs`].
    fn attach(max_blocks: usize) {
        attach_page_thread(BLOCK_BYTES, drop);
        set_pool_limit(max_blocks * BLOCK_BYTES);
    }

    fn start_job() -> Option<PageJob> {
        SharedPool::current().expect("the thread is running").start_job(true)
    }

    /// Runs the requested jobs, and returns the number of blocks in the pool.
    fn run_jobs() -> usize {
        if with_pool(|pool| pool.has_requested) {
            std::iter::from_fn(start_job).for_each(PageJob::run);
        }
        pooled_bytes() / BLOCK_BYTES
    }

    fn take_blocks(count: usize) -> Vec<Buffer> {
        (0..count).map(|_| Buffer::with_capacity(BLOCK_BYTES)).collect()
    }

    #[test]
    fn blocks_are_ready_only_while_their_use_grows() {
        attach(64);
        (0..100).for_each(|_| drop(take_blocks(1)));
        assert_eq!(run_jobs(), 1, "one block that is reused needs no other");
        let _cached = take_blocks(40);
        assert_eq!(run_jobs(), MAX_READY_BLOCKS);
        let pooled = [(); 3].map(|()| {
            trim_pool();
            run_jobs()
        });
        assert_eq!(pooled, [MAX_READY_BLOCKS, MAX_READY_BLOCKS, 0]);
    }

    #[test]
    fn ready_blocks_obey_the_limit() {
        attach(4);
        let _cached = take_blocks(40);
        assert_eq!(run_jobs(), 2);
        let _more = take_blocks(1);
        let job = start_job().expect("a ready block is missing");
        set_pool_limit(0);
        assert_eq!(pooled_bytes(), BLOCK_BYTES, "only the block of the running job remains");
        job.run();
        assert_eq!(run_jobs(), 0);
    }

    #[test]
    fn trim_leaves_the_release_to_the_page_thread_and_keeps_sizes_in_use() {
        attach(64);
        drop([(); 4].map(|()| Buffer::with_capacity(BLOCK_BYTES / 2)));
        for _ in 0..2 {
            drop(take_blocks(1));
            trim_pool();
        }
        assert_eq!(pooled_bytes(), 3 * BLOCK_BYTES);
        assert_eq!(run_jobs(), 1);
        let _block = take_blocks(1);
        assert_eq!(pooled_bytes(), 0, "the remaining buffer is the block");
    }

    #[test]
    fn block_budget_keeps_freed_blocks_until_it_falls() {
        attach(2);
        let cached = take_blocks(30);
        set_block_budget(30 * BLOCK_BYTES);
        drop(cached);
        (0..4).for_each(|_| trim_pool());
        assert_eq!(run_jobs(), 30);
        let _reused = take_blocks(10);
        assert_eq!(run_jobs(), 20);
        set_block_budget(15 * BLOCK_BYTES);
        assert_eq!(pooled_bytes(), (5 + 2) * BLOCK_BYTES);
    }

    #[test]
    fn receive_buffers_count_against_the_limit() {
        assert!(take_receive_buffer(BLOCK_BYTES).is_none(), "a pool that is never trimmed keeps none");
        attach(8);
        drop(take_blocks(8));
        let _frames = [(); 5].map(|()| take_receive_buffer(BLOCK_BYTES));
        assert_eq!(pooled_bytes(), 6 * BLOCK_BYTES);
        set_pool_limit(0);
        assert_eq!(with_pool(|pool| pool.bytes + pool.receive_buffers.bytes()), 0);
    }
}
