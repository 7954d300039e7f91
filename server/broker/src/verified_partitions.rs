//! Remembers the partitions in which a connection's transaction has been verified (KIP-890).
//!
//! Further batches of the transaction then go to their partitions at once. The partition still checks every batch, so a
//! wrong entry can only fail a batch and never opens a transaction.

use std::collections::BTreeMap;

use engine_coordinator::Producer;
use engine_runtime::memory::heap::{entry_bytes, node_bytes};
use engine_runtime::memory::{Loan, SpareMemory};
use engine_storage::shard::message::{PartitionId, VerificationGuard};

struct Verified {
    /// The guard that the verification has issued. `None` if the transaction was open already.
    guard: Option<VerificationGuard>,
    /// The first sequence number of the latest batch.
    sequence: i32,
}

/// The verified partitions of one producer.
pub(crate) struct VerifiedPartitions {
    producer: Producer,
    /// The value of [`engine_storage::shard::context::transaction_ends::TransactionEnds::count`] before the
    /// verifications.
    transaction_ends: u64,
    partitions: BTreeMap<PartitionId, Verified>,
    memory: Loan,
}

impl VerifiedPartitions {
    /// Creates an empty set for verifications that begin after the count of transaction ends was `transaction_ends`.
    pub(crate) fn new(producer: Producer, transaction_ends: u64, memory: &SpareMemory) -> VerifiedPartitions {
        VerifiedPartitions { producer, transaction_ends, partitions: BTreeMap::new(), memory: memory.empty_loan() }
    }

    /// Returns true if the set describes the transaction that `producer` has while the count is `transaction_ends`.
    pub(crate) fn is_current(&self, producer: Producer, transaction_ends: u64) -> bool {
        self.producer == producer && self.transaction_ends == transaction_ends
    }

    /// Returns the guard for a batch that begins with `sequence`, or `None` if the batch must be verified. A retried batch
    /// is verified again, because the guard may be the reason why it failed.
    pub(crate) fn guard(&self, id: PartitionId, sequence: i32) -> Option<Option<VerificationGuard>> {
        self.partitions.get(&id).filter(|verified| sequence > verified.sequence).map(|verified| verified.guard)
    }

    /// Records that a verified batch is sent with `guard`. Does nothing if memory is short.
    pub(crate) fn insert(&mut self, id: PartitionId, sequence: i32, guard: Option<VerificationGuard>) {
        let entries = self.partitions.len() + usize::from(!self.partitions.contains_key(&id));
        let bytes = node_bytes::<PartitionId, Verified>() + entries * entry_bytes::<PartitionId, Verified>();
        if self.memory.try_resize(bytes) {
            self.partitions.insert(id, Verified { guard, sequence });
        }
    }

    /// Forgets a partition whose verification has failed.
    pub(crate) fn remove(&mut self, id: PartitionId) {
        self.partitions.remove(&id);
    }
}
