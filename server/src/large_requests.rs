//! Limits how much memory large requests may hold while they are being handled. This memory comes from the core's
//! budget for responses.
//!
//! Invariant: the requests of one pool hold at most half of that budget. Handling one can take a long time, and its
//! memory cannot be reclaimed in the meantime.

use std::cell::Cell;

use engine::io::local::{FifoLock, Notify};
use engine::memory::Class;
use engine::node::Core;
use futures_lite::future;

use crate::client::Client;

/// Limits the memory held by one kind of large request to half of the core's budget for responses. Requests that do not
/// fit wait in FIFO order.
#[derive(Default)]
pub struct LargeRequestPool {
    used: Cell<usize>,
    queue: FifoLock,
    freed: Notify,
}

/// One request's share of a [`LargeRequestPool`], released on drop.
pub struct PoolPermit<'a> {
    pool: &'a LargeRequestPool,
    /// Bytes of the pool's memory that the request holds.
    pub bytes: usize,
}

impl LargeRequestPool {
    /// Waits for `bytes` of the pool, capped at the pool's size. Returns `None` if the client disconnects first.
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
