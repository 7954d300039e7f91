//! Appends validated batches, and completes produce requests once the batches are on stable storage.
//!
//! Invariant: a response is sent only when its records and all earlier journal commit groups are committed. The
//! exceptions are acks=0 and `durability=relaxed`.

use std::rc::Rc;

use super::Appended;
use crate::limits::{DRAIN_BYTES, TAIL_BUFFERS_AT_ONCE};
use crate::log::journal::commit_group::EntryKind;
use crate::protocol::ErrorCode;
use crate::record::Validated;
use crate::shard::Shard;
use crate::shard::message::{self, Produce, Produced, Reply};
use crate::shard::partition::{Awaited, Outcome};
use crate::shard::purgatory::PendingProduce;
use crate::shard::reply::ReplyTo;

impl Shard {
    /// Appends a validated batch. Returns the produce result and the offset, if any, that must be committed before the
    /// result is sent.
    pub(in crate::shard) async fn append(
        self: &Rc<Shard>,
        produce: &Produce,
        part: &message::ProducePart,
        batch: Validated<'_>,
    ) -> Appended {
        let size = batch.batch.len();
        loop {
            if let Err(refusal) = self.wait_as_leader(part.id, size, produce.deadline).await {
                return (self.refuse_for_now(part, refusal), None);
            }
            // Check again: the produce queue and the slow path may have been waiting for the same free space.
            if self.context.journal.has_room(size) && self.has_disk_room(part.id, size) {
                break;
            }
        }
        // The shard may have shut down cleanly during a long validation. The next startup would then not replay this
        // batch.
        if !self.health.takes_appends() {
            return (self.refuse_for_now(part, ErrorCode::KafkaStorageError), None);
        }
        let mut partitions = self.context.partitions.borrow_mut();
        let Some(partition) = partitions.get_mut(&part.id) else {
            return (Produced::refused(ErrorCode::NotLeaderOrFollower), None);
        };
        // The log may have failed during the wait above.
        if partition.log.borrow().is_broken() {
            partition.note_refused(part);
            return (Produced::refused(ErrorCode::KafkaStorageError), None);
        }
        if partition.log.borrow().is_being_cut() || !partition.serves() {
            partition.note_refused(part);
            return (Produced::refused(ErrorCode::NotLeaderOrFollower), None);
        }
        if produce.acks == -1 && !partition.has_enough_replicas() {
            partition.note_refused(part);
            return (Produced::refused(ErrorCode::NotEnoughReplicas), None);
        }
        if self.past_journal.accepts_batch(size) {
            self.past_journal.open_direct(&partition.log);
        }
        let outcome = partition.append(&self.context.journal, &batch, part.guard);
        if matches!(outcome, Outcome::Appended(..)) {
            partition.home().fill(size);
            self.tell_followers(partition);
        }
        match outcome {
            Outcome::Answered(result) => (result, None),
            Outcome::Appended(_, result) if produce.acks == 0 => (result, None),
            // Transactional batches are never acknowledged early: a committed transaction must contain every
            // acknowledged record.
            Outcome::Appended(end, result) if partition.is_relaxed(produce.acks) && !batch.is_transactional => {
                self.stats.count_unflushed(part.id, partition.log.borrow().durable_end_offset(), end);
                (result, None)
            }
            Outcome::Appended(end, result) => {
                let mut on_all = produce.acks == -1;
                if planted!(AcknowledgesAlone) {
                    on_all = false;
                }
                (result, Some(Awaited { id: part.id, epoch: partition.leader_epoch(), end, on_all }))
            }
        }
    }

    /// Rejects a batch with a retriable error, and records the rejection in the partition because the producer will
    /// resend the batch.
    pub(super) fn refuse_for_now(&self, part: &message::ProducePart, error: ErrorCode) -> Produced {
        if let Some(partition) = self.context.partitions.borrow_mut().get_mut(&part.id) {
            partition.note_refused(part);
        }
        Produced::refused(error)
    }

    pub(super) fn answer_when_durable(
        &self,
        produce: &Produce,
        results: Vec<Produced>,
        ends: Vec<Option<Awaited>>,
        reply: ReplyTo,
    ) {
        let waiting = ends.iter().map(Option::is_some).collect();
        let pending = PendingProduce::new(results, waiting, reply, &self.purgatory, Reply::Produce);
        for (index, end) in ends.into_iter().enumerate() {
            if let Some(awaited) = end {
                self.settle_when_durable(awaited, &pending, index);
            }
        }
        pending.expire_at(produce.deadline);
    }

    pub(super) fn settle_when_durable(&self, awaited: Awaited, pending: &Rc<PendingProduce>, index: usize) {
        match self.context.partitions.borrow_mut().get_mut(&awaited.id) {
            Some(partition) => partition.wait_committed(awaited, pending, index),
            None => pending.settle(index, Some(ErrorCode::NotLeaderOrFollower)),
        }
    }

    /// Task that applies each durable commit group to its partitions and completes the requests waiting for it. Never
    /// returns.
    pub(in crate::shard) async fn settle_durable_groups(&self) {
        loop {
            let durable = self.context.journal.next_durable().await;
            let mut partitions = self.context.partitions.borrow_mut();
            let mut touched = Vec::with_capacity(durable.group.entries.len());
            let mut cached = Vec::with_capacity(durable.group.entries.len());
            for (entry, bytes) in durable.group.payloads() {
                let Some(partition) = partitions.get_mut(&entry.id) else { continue };
                let mut log = partition.log.borrow_mut();
                let bytes = log.on_durable(entry, bytes, durable.file_sequence);
                self.store.watched.touch(&partition.log, &mut log);
                if entry.kind == EntryKind::Extent {
                    self.past_journal.record_bypassed(bytes.len() as u64);
                    self.store.tails.cache_buffer(&bytes, vec![(entry.id, entry.end_offset)]);
                }
                if entry.kind == EntryKind::LogStart {
                    self.store.started.ring();
                    touched.extend(self.cluster.is_some().then_some(entry.id));
                }
                if matches!(entry.kind, EntryKind::LogStart | EntryKind::Cut) {
                    continue;
                }
                if log.is_compacted() {
                    self.compactor.record_dirtied(bytes.len() as u64);
                }
                if log.undrained_bytes() >= DRAIN_BYTES {
                    self.house.wake();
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
                    self.coordinators.settle(id, partition.committed_end());
                }
            }
            drop(partitions);
            self.store.tails.cache_buffer(&durable.group.bytes, cached);
            if self.store.tails.undrained_total().waiting() > self.store.tails.undrained_limit() / 2 {
                self.house.wake();
            }
            self.store.tails.evict(TAIL_BUFFERS_AT_ONCE);
            self.context.journal.dealt_with();
        }
    }
}
