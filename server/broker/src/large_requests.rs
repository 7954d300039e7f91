//! Limits the working memory of the requests that cannot borrow it from the tail cache; see [`crate::working_memory`].
//! Each kind of request draws on a pool, whose memory comes from the core's budget for responses.
//!
//! Invariant: one pool holds at most half of that budget. The reason is that a large request can take a long time, and
//! its memory cannot be reclaimed in the meantime.

use std::cell::Cell;

use engine::node::Core;
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::memory::Class;
use futures_lite::future;

use crate::client::Client;

/// A semaphore, counted in bytes, that limits the memory for handling one kind of large request. Its capacity is half
/// of the core's memory budget for responses. Requests that do not fit wait in FIFO order.
#[derive(Default)]
pub struct LargeRequestPool {
    used: Cell<usize>,
    queue: FifoLock,
    freed: Notify,
}

/// The memory that one large request has reserved from a [`LargeRequestPool`]. Released on drop.
pub struct PoolPermit<'a> {
    pool: &'a LargeRequestPool,
    /// Bytes that this request has reserved from the memory pool for large requests.
    pub bytes: usize,
}

impl LargeRequestPool {
    /// Reserves `bytes` of memory for handling a large request, waiting until they are free. If `bytes` exceeds the
    /// pool's size, reserves the whole pool. Returns `None` if the client disconnects first.
    pub async fn acquire(&self, core: &Core, client: &Client, bytes: usize) -> Option<PoolPermit<'_>> {
        let max = core.memory_budget().limit(Class::Responses) / 2;
        let bytes = bytes.min(max);
        let acquired = async {
            let _guard = self.queue.lock().await;
            self.freed.wait_until(|| (self.used.get() + bytes <= max).then_some(())).await;
            self.used.update(|used| used + bytes);
            client.starved_since.set(None);
            Some(PoolPermit { pool: self, bytes })
        };
        let closing = async {
            client.starved_since.set(Some(core.io().now()));
            client.closing().await;
            None
        };
        future::or(acquired, closing).await
    }
}

impl Drop for PoolPermit<'_> {
    fn drop(&mut self) {
        self.pool.used.update(|used| used - self.bytes);
        self.pool.freed.notify();
    }
}
