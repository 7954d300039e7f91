//! Appends validated batches, and completes produce requests once the batches are on stable storage.
//!
//! Invariant: a response is sent only when its records are committed and all earlier journal writes are durable. The
//! exceptions are acks=0 and `durability=relaxed`.

use std::rc::Rc;

use super::Appended;
use crate::limits::{DRAIN_BYTES, TAIL_EVICTION_BATCH};
use crate::log::journal::commit_group::EntryKind;
use crate::protocol::ErrorCode;
use crate::record::Validated;
use crate::shard::Shard;
use crate::shard::message::{self, Parts, Produce, Produced, Reply};
use crate::shard::partition::{AppendOutcome, CommitTarget};
use crate::shard::purgatory::PendingProduce;
use crate::shard::reply::ReplyTo;

impl Shard {
    /// Appends a producer's validated batch to its partition. Returns the result for the Produce response, and the
    /// offset that must be committed before that result is sent. The offset is `None` if there is nothing to wait for,
    /// as when the batch is rejected.
    pub(in crate::shard) async fn append(
        self: &Rc<Shard>,
        produce: &Produce,
        part: &message::ProducePart,
        batch: Validated<'_>,
    ) -> Appended {
        let size = batch.batch.len();
        while !self.try_admit(part.id, size) {
            // Boxed, because this future is large and rarely needed.
            if let Err(rejection) = Box::pin(self.wait_as_leader(part.id, size, produce.deadline)).await {
                return (self.reject_retriable(part, rejection), None);
            }
            // Check again: the produce queue and the slow path may have been waiting for the same free space.
            if self.context.journal.has_capacity(size) && self.has_disk_quota(part.id, size) {
                break;
            }
        }
        // The shard may have shut down cleanly during a long validation. The next startup would then not replay this
        // batch.
        if !self.health.accepts_appends() {
            return (self.reject_retriable(part, ErrorCode::KafkaStorageError), None);
        }
        let mut partitions = self.context.partitions.borrow_mut();
        let Some(partition) = partitions.get_mut(&part.id) else {
            return (Produced::rejected(ErrorCode::NotLeaderOrFollower), None);
        };
        // The log may have failed during the wait above.
        if partition.log.borrow().is_broken() {
            partition.record_rejection(part);
            return (Produced::rejected(ErrorCode::KafkaStorageError), None);
        }
        if partition.log.borrow().is_truncating() || !partition.is_active_leader() {
            partition.record_rejection(part);
            return (Produced::rejected(ErrorCode::NotLeaderOrFollower), None);
        }
        if produce.acks == -1 && !partition.has_enough_replicas() {
            partition.record_rejection(part);
            return (Produced::rejected(ErrorCode::NotEnoughReplicas), None);
        }
        self.journal_bypass.route(&partition.log, &mut partition.log.borrow_mut(), size);
        let outcome = partition.append(&self.context.journal, &batch, part.guard);
        if matches!(outcome, AppendOutcome::Appended(..)) {
            partition.data_dir().consume_quota(size);
            self.notify_followers(partition);
        }
        match outcome {
            AppendOutcome::Completed(result) => (result, None),
            AppendOutcome::Appended(_, result) if produce.acks == 0 => (result, None),
            // Transactional batches are never acknowledged early: a committed transaction must contain every
            // acknowledged record.
            AppendOutcome::Appended(end, result) if partition.is_relaxed(produce.acks) && !batch.is_transactional => {
                self.stats.count_unflushed(part.id, partition.log.borrow().durable_end_offset(), end);
                (result, None)
            }
            AppendOutcome::Appended(end, result) => {
                let mut acks_all = produce.acks == -1;
                if planted!(AcknowledgesWithoutFollowers) {
                    acks_all = false;
                }
                (result, Some(CommitTarget { id: part.id, epoch: partition.leader_epoch(), end, acks_all }))
            }
        }
    }

    /// Rejects a batch with a retriable error. The partition remembers the rejection, so that the producer's later
    /// batches cannot be appended before the retry.
    pub(super) fn reject_retriable(&self, part: &message::ProducePart, error: ErrorCode) -> Produced {
        if let Some(partition) = self.context.partitions.borrow_mut().get_mut(&part.id) {
            partition.record_rejection(part);
        }
        Produced::rejected(error)
    }

    pub(super) fn respond_when_durable(
        &self,
        produce: &Produce,
        results: Parts<Produced>,
        ends: &[Option<CommitTarget>],
        reply: ReplyTo,
    ) {
        let waiting = ends.iter().map(Option::is_some).collect();
        let pending = PendingProduce::new(results, waiting, reply, &self.purgatory, Reply::Produce);
        for (index, end) in ends.iter().copied().enumerate() {
            if let Some(awaited) = end {
                self.complete_when_durable(awaited, &pending, index);
            }
        }
        pending.expire_at(produce.deadline);
    }

    pub(super) fn complete_when_durable(&self, awaited: CommitTarget, pending: &Rc<PendingProduce>, index: usize) {
        match self.context.partitions.borrow_mut().get_mut(&awaited.id) {
            Some(partition) => partition.wait_committed(awaited, pending, index),
            None => pending.complete(index, Some(ErrorCode::NotLeaderOrFollower)),
        }
    }

    /// Task that, after each journal flush, marks the flushed batches as durable in their partitions and completes the
    /// requests waiting for them. Never returns.
    pub(in crate::shard) async fn apply_durable_commit_groups(&self) {
        loop {
            let durable = self.context.journal.next_durable().await;
            let mut partitions = self.context.partitions.borrow_mut();
            let mut touched = Vec::with_capacity(durable.group.entries.len());
            let mut cached = Vec::with_capacity(durable.group.entries.len());
            for (entry, bytes) in durable.group.payloads() {
                let Some(partition) = partitions.get_mut(&entry.id) else { continue };
                let mut log = partition.log.borrow_mut();
                let extent_block = log.next_extent_block().filter(|_| entry.kind == EntryKind::Extent);
                let bytes = log.on_durable(entry, bytes, durable.file_sequence);
                self.store.dirty_logs.mark_dirty(&partition.log, &mut log);
                if let Some(block) = extent_block {
                    self.store.tails.cache_buffer(&bytes, block, vec![(entry.id, entry.end_offset)]);
                    if self.journal_bypass.record_bypassed(bytes.len() as u64) {
                        self.housekeeper.wake();
                    }
                }
                if entry.kind == EntryKind::LogStart {
                    self.store.log_start_advanced.notify();
                    touched.extend(self.cluster.is_some().then_some(entry.id));
                }
                if matches!(entry.kind, EntryKind::LogStart | EntryKind::Truncate) {
                    continue;
                }
                if log.is_compacted() {
                    self.compactor.record_dirtied(bytes.len() as u64);
                }
                if extent_block.is_none() && log.undrained_bytes() >= DRAIN_BYTES {
                    self.housekeeper.wake();
                }
                if entry.kind == EntryKind::Append {
                    cached.push((entry.id, entry.end_offset));
                }
                touched.push(entry.id);
            }
            touched.sort_unstable();
            touched.dedup();
            for id in touched {
                if let Some(partition) = partitions.get_mut(&id) {
                    self.on_replica_durable(partition);
                    partition.on_committed();
                    self.stats.count_durable(id, partition.log.borrow().durable_end_offset());
                    self.coordinators.on_committed(id, partition.committed_end());
                }
            }
            drop(partitions);
            let block = durable.group.block.expect("a commit group is built in an arena block");
            let extents = durable.group.entries.len() - cached.len();
            self.store.tails.cache_buffer(&durable.group.bytes, block, cached);
            if self.store.tails.undrained_total().waiting() > self.store.tails.undrained_limit() / 2 {
                self.housekeeper.wake();
            }
            self.store.tails.evict(TAIL_EVICTION_BATCH + extents);
            self.context.journal.notify_applied();
        }
    }
}
