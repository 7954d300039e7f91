//! The newest batches of all logs, in memory: what is in no segment yet, and what readers may want again.
//!
//! Invariant: what is in no segment stays; of the rest as much goes as is more than the cache may hold.

use std::cell::RefCell;

use super::Shard;
use crate::accounts::{Accounts, Class as Memory, Reservation};
use crate::limits::{IDLE_PART_OF_TAILS, TAIL_BUFFERS_AT_ONCE};
use crate::log::partition::tail_cache::TailCache;
use crate::log::partition::undrained::UndrainedTotal;

/// Chunks of the cache that are looked at between two turns of others.
const CHUNKS_AT_ONCE: usize = 10_000;

/// See the module.
pub(super) struct Tails {
    pub(super) cache: RefCell<TailCache>,
    /// Bytes of all logs that are in no segment yet; with [`Tails::most_undrained`] of them appends wait.
    pub(super) undrained: UndrainedTotal,
    pub(super) most_undrained: usize,
    /// What the accounts are told: what is in no segment yet, and the rest of the cache.
    held: RefCell<[Reservation; 2]>,
}

impl Tails {
    pub(super) fn new(accounts: &Accounts) -> Tails {
        Tails {
            cache: RefCell::new(TailCache::new(of_tails(accounts))),
            undrained: UndrainedTotal::default(),
            most_undrained: accounts.limit(Memory::Undrained),
            held: RefCell::new([Memory::Undrained, Memory::TailCache].map(|class| accounts.nothing(class))),
        }
    }
}

impl Shard {
    /// Lets tails go that are more than the cache may hold, looking at `most` buffers.
    pub(super) fn evict(&self, most: usize) {
        let partitions = self.partitions.borrow();
        let mut cache = self.tails.cache.borrow_mut();
        cache.set_budget(of_tails(&self.accounts));
        let evicted = cache.evict(most, |id| partitions.get(&id).map(|partition| partition.log.clone()));
        self.io.stats().housekeeping.evicted_bytes.add(evicted as u64);
        drop(cache);
        self.count_tails();
    }

    /// As [`Shard::evict`], of all of them, a few at a time.
    pub(super) async fn evict_all(&self) {
        let mut left = self.tails.cache.borrow().len();
        while left > 0 {
            self.evict(TAIL_BUFFERS_AT_ONCE);
            left = left.saturating_sub(TAIL_BUFFERS_AT_ONCE);
            if self.tails.cache.borrow().is_within_budget() {
                return;
            }
            self.io.yield_now().await;
        }
        self.count_tails();
    }

    /// Forgets what the cache holds of partitions that are gone, a few at a time.
    pub(super) async fn forget_gone_tails(&self) {
        let mut from = Some(0);
        while let Some(next) = from {
            from = {
                let partitions = self.partitions.borrow();
                let is_gone = |id| !partitions.contains_key(&id);
                self.tails.cache.borrow_mut().forget_gone(next, CHUNKS_AT_ONCE, is_gone)
            };
            self.io.yield_now().await;
        }
    }

    /// Tells the accounts what the tails hold. They are bounded elsewhere: appends wait and the cache evicts.
    fn count_tails(&self) {
        let undrained = self.tails.undrained.bytes();
        let [of_undrained, of_cache] = &mut *self.tails.held.borrow_mut();
        of_undrained.hold(undrained + self.tails.undrained.direct());
        of_cache.hold(self.tails.cache.borrow().bytes().saturating_sub(undrained));
    }
}

/// What tails may take: their own share, what is in no segment included, and a part of what others leave idle, up to as much
/// again: where a core has less memory than the least, only tails get smaller, and the others' shares say nothing.
fn of_tails(accounts: &Accounts) -> usize {
    let own = accounts.limit(Memory::TailCache);
    own + accounts.limit(Memory::Undrained) + (accounts.idle_bytes() / IDLE_PART_OF_TAILS).min(own)
}
