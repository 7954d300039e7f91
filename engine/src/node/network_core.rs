//! The startup of a core that serves connections but owns no partitions, and the state that it has in common with a
//! shard.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use engine_coordinator::fetching::FetchSessions;
use engine_metadata::metadata::MetadataImage;
use engine_runtime::io::Class;
use engine_runtime::io::buffer::{BLOCK, set_pool_limit, trim_pool};
use engine_runtime::limits::{FETCH_SESSION_EVICTION, POOL_SHARE, POOL_TRIM_INTERVAL};
use engine_storage::shard::transaction_ends::TransactionEnds;

use super::{Core, Message, StartError};

impl Core {
    pub(super) async fn start_network_core(&self) -> Result<(), StartError> {
        let mut early = VecDeque::new();
        let mut requests = Vec::new();
        loop {
            match self.next_startup_message(&mut early).await {
                Message::ReadJournals(_, allowance) => self.0.memory_budget.join(allowance, self.shards()),
                Message::Serve(image, transaction_ends) => self.prepare_to_serve(image, transaction_ends),
                Message::Ready(ready) => break ready?,
                // Another core received `Ready` first and is already sending requests.
                request => requests.push(request),
            }
        }
        let io = self.io().clone();
        // This core has no arena, but only a pool with a page thread reuses the buffers of large frames.
        io.use_page_thread(BLOCK);
        self.io().spawn(Class::Background, async move {
            loop {
                io.sleep(POOL_TRIM_INTERVAL).await;
                trim_pool();
            }
        });
        requests.into_iter().chain(early).for_each(|message| self.receive(message));
        Ok(())
    }

    /// Sets up what the connections of a shard or a network core need. `image` is the first that clients see.
    pub(super) fn prepare_to_serve(&self, image: Arc<MetadataImage>, transaction_ends: Arc<TransactionEnds>) {
        let io = self.io();
        let config = self.config();
        let budget = self.memory_budget();
        set_pool_limit((config.core_memory_bytes() / POOL_SHARE) as usize);
        if let Some(min_bytes) = config.min_zero_copy_bytes {
            io.enable_zero_copy(min_bytes, budget);
        }
        let slots = image.broker_values(&config.settings).number("max.incremental.fetch.session.cache.slots");
        let slots = (slots as usize).div_ceil(config.serving_cores());
        let sessions = FetchSessions::new(slots, FETCH_SESSION_EVICTION, budget.clone(), io.stats().clone());
        self.0.fetch_sessions.get_or_init(|| RefCell::new(sessions));
        self.0.transaction_ends.get_or_init(|| transaction_ends);
        *self.0.published.borrow_mut() = image.into();
        self.0.prevalidator.start();
    }
}
