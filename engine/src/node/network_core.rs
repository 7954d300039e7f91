//! The startup of a core that serves connections but owns no partitions, and the state that it has in common with a
//! shard.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use engine_coordinator::fetching::FetchSessions;
use engine_metadata::MetadataImage;
use engine_runtime::io::Class;
use engine_runtime::io::buffer::{BLOCK, set_pool_limit, trim_pool};
use engine_runtime::limits::{FETCH_SESSION_EVICTION, POOL_SHARE, POOL_TRIM_INTERVAL};
use engine_storage::shard::context::transaction_ends::TransactionEnds;

use super::{Core, Message, StartError};

/// Returns the cores that get the new connections of one round. The first `shards` of the `cores` own partitions.
///
/// Shards get connections last. If at least half of the cores are network cores, only those take turns. Otherwise a
/// network core has two turns in each round.
pub fn connection_turns(shards: usize, cores: usize) -> Vec<usize> {
    match 2 * shards <= cores {
        true => Vec::from_iter(shards..cores),
        false => Vec::from_iter((shards..cores).chain(0..cores)),
    }
}

fn session_slots_of(core: usize, shards: usize, cores: usize, slots: usize) -> usize {
    let turns = connection_turns(shards, cores);
    let own_turns = turns.iter().filter(|turn| **turn == core).count();
    (slots * own_turns).div_ceil(turns.len()).max(slots.div_ceil(cores))
}

impl Core {
    /// Returns this core's part of the node's `slots` for sessions, in proportion to its [`connection_turns`]. Every
    /// core has at least an equal part, because a shard gets more connections while the network cores are busy.
    pub fn session_slots(&self, slots: usize) -> usize {
        session_slots_of(self.io().core(), self.shards(), self.serving_cores(), slots)
    }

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
        let slots = self.session_slots(slots as usize);
        let sessions = FetchSessions::new(slots, FETCH_SESSION_EVICTION, budget.clone(), io.stats().clone());
        self.0.fetch_sessions.get_or_init(|| RefCell::new(sessions));
        self.0.transaction_ends.get_or_init(|| transaction_ends);
        *self.0.published.borrow_mut() = image.into();
        self.0.prevalidator.start();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_slots_follow_the_connections() {
        let slots = |shards: usize| [0, 1, 2, 3].map(|core| session_slots_of(core, shards, 4, 1_000));
        assert_eq!(slots(4), [250; 4]);
        assert_eq!(slots(3), [250, 250, 250, 400]);
        assert_eq!(slots(2), [250, 250, 500, 500]);
        assert_eq!(session_slots_of(0, 0, 1, 1_000), 1_000);
    }
}
