//! A map of share partition states that tracks its own memory use.
//!
//! Invariant: the byte count equals the sum of the sizes of the stored states.

use std::collections::BTreeMap;

use engine_runtime::memory::heap::{block_bytes, map_bytes, shared_bytes, tree_bytes};

use super::SharePartitionKey;
use super::state::{Batch, ShareState};

/// Share partition states by key, with their total size.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ShareStateMap {
    all: BTreeMap<SharePartitionKey, ShareState>,
    bytes: usize,
}

/// Returns the memory of a state's batches and of two copies of its group id. The pruner holds the second copy.
fn bytes_of(key: &SharePartitionKey, state: &ShareState) -> usize {
    2 * shared_bytes(key.group.len()) + block_bytes(state.batches.capacity() * size_of::<Batch>())
}

impl ShareStateMap {
    /// Returns an upper limit on the memory use of all states and of their entries in the pruner, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + map_bytes(&self.all) + tree_bytes::<SharePartitionKey, i64>(self.all.len())
    }

    pub(super) fn get(&self, key: &SharePartitionKey) -> Option<&ShareState> {
        self.all.get(key)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&SharePartitionKey, &ShareState)> {
        self.all.iter()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &SharePartitionKey> {
        self.all.keys()
    }

    pub(super) fn insert(&mut self, key: SharePartitionKey, state: ShareState) {
        self.remove(&key);
        self.bytes += bytes_of(&key, &state);
        self.all.insert(key, state);
    }

    /// Removes a state. Returns true if it existed.
    pub(super) fn remove(&mut self, key: &SharePartitionKey) -> bool {
        let removed = self.all.remove(key);
        self.bytes -= removed.as_ref().map_or(0, |state| bytes_of(key, state));
        removed.is_some()
    }

    /// Runs `change` on the state of `key`, if there is one, and updates the byte count.
    pub(super) fn update(&mut self, key: &SharePartitionKey, change: impl FnOnce(&mut ShareState)) {
        let Some(state) = self.all.get_mut(key) else { return };
        let before = bytes_of(key, state);
        change(state);
        self.bytes = self.bytes - before + bytes_of(key, state);
    }
}
