//! The read path: Fetch, ListOffsets and OffsetForLeaderEpoch.
//!
//! [`reads`] decides which records a client may see. [`mod@read_log`] reads the records from memory or from disk.
//! [`lookups`] finds offsets.

mod lookups;
mod read_log;
mod reads;
mod remote;

use std::rc::Rc;

use super::context::ShardContext;
use super::context::remote_tier::RemoteTier;
use super::disk::LogStore;
use super::disk::repairs::Repairs;

/// Reads records and looks up offsets in the shard's partitions.
pub struct Fetcher {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    pub(super) repairs: Rc<Repairs>,
    remote: Rc<RemoteTier>,
    /// Each fetch that waits for the remote tier holds a clone.
    remote_waiters: Rc<()>,
}

impl Fetcher {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        repairs: &Rc<Repairs>,
        remote: &Rc<RemoteTier>,
    ) -> Fetcher {
        Fetcher {
            context: context.clone(),
            store: store.clone(),
            repairs: repairs.clone(),
            remote: remote.clone(),
            remote_waiters: Rc::default(),
        }
    }

    /// Returns the number of fetches that wait for the remote tier.
    pub(super) fn waiting(&self) -> usize {
        Rc::strong_count(&self.remote_waiters) - 1
    }
}
