//! Appends validated batches, and completes produce requests once the batches are on stable storage.
//!
//! Invariant: a response is sent only when its records are committed and all earlier journal writes are durable. The
//! exceptions are acks=0 and `durability=relaxed`.

use std::borrow::Cow;
use std::rc::Rc;

use engine_replication::WriteMode;
use engine_runtime::io::{BYTES_PER_COST, Class, YieldBudget};
use engine_runtime::memory::Permit;
use futures_lite::future::or;
use wire::protocol::ErrorCode;
use wire::record::{Checked, Rejected, Validated};

use super::parking;
use crate::log::PartitionId;
use crate::log::journal::commit_group::EntryKind;
use crate::shard::Shard;
use crate::shard::context::ShutdownStep;
use crate::shard::context::upcalls::ReplicaEvents;
use crate::shard::message::exchange::ProduceBatch;
use crate::shard::message::{Produced, RejectionDetails};
use crate::shard::partition::waiters::Waiter;
use crate::shard::partition::{AppendOutcome, CommitTarget, Partition};

const FROZEN: &str = "The partition is frozen, because its remote store may be newer than the metadata. An operator \
                      must run `corelog remote adopt`.";

impl Shard {
    /// Appends or parks a batch that has passed validation, or reports why it has not. Waits if the shard has no
    /// capacity. `permit` is that of an oversized batch.
    pub(super) async fn append_or_reject(
        self: &Rc<Shard>,
        batch: &ProduceBatch,
        verdict: Result<Checked, Rejected>,
        now_ms: i64,
        mut permit: Option<Permit>,
    ) {
        let id = batch.part.id;
        let checked = match verdict {
            Ok(checked) => checked,
            Err(rejected) => {
                let result = self.context.partitions.borrow().get(&id).map(|partition| partition.rejected(rejected));
                return self
                    .exchange
                    .send_result(batch.reply_to, result.unwrap_or(Produced::rejected(ErrorCode::NotLeaderOrFollower)));
            }
        };
        if self.parked.must_park(batch, &self.remote) {
            if let Some(replication) = self.replication.as_ref().filter(|_| batch.acks == 1) {
                replication.on_acks_one_parked(id);
            }
            return match self.parked.park(batch, checked, permit) {
                Ok(true) => self.context.io.spawn(Class::Foreground, self.clone().run_parked(id)),
                Ok(false) => {}
                Err(error) => self.send_retriable(batch, error),
            };
        }
        let validated = checked.stamp(&batch.part.records, now_ms);
        // From the append on, the arena holds a permit for its copy.
        if let Some(permit) = &mut permit {
            permit.shrink_to(match &validated.batch {
                Cow::Owned(rewritten) => 2 * rewritten.len(),
                Cow::Borrowed(unchanged) => unchanged.len(),
            });
        }
        self.append_when_admitted(batch, &validated, None).await;
    }

    /// Task that appends or rejects the parked batches of a partition, until it has none.
    async fn run_parked(self: Rc<Shard>, id: PartitionId) {
        let io = &self.context.io;
        let append = async {
            let yield_budget = YieldBudget::new(io);
            while let Some(parked) = self.parked.next(id) {
                yield_budget.spend(1 + parked.batch.part.records.len() / BYTES_PER_COST).await;
                match self.parked.wait_for_log(&parked, &self.remote).await {
                    Ok(()) => {
                        let validated = parked.checked.stamp(&parked.batch.part.records, io.wall_clock_ms());
                        self.append_when_admitted(&parked.batch, &validated, Some(parked.leader_epoch)).await;
                    }
                    Err(error) => self.reject_retriable(&parked.batch, error),
                }
            }
        };
        let expire = async {
            loop {
                io.sleep(parking::CHECK_INTERVAL).await;
                for (parked, error) in self.parked.take_expired(id, io.now()) {
                    self.reject_retriable(&parked.batch, error);
                }
                // The leader's lag detection decides whether a stall moves the leadership.
                for parked in self.parked.take_excess(id) {
                    self.send_retriable(&parked.batch, ErrorCode::RequestTimedOut);
                }
            }
        };
        or(append, expire).await
    }

    /// Waits until the shard has capacity for a batch, and appends or rejects the batch. `parked_in` is the leader
    /// epoch in which the batch was parked, if it was.
    async fn append_when_admitted(
        self: &Rc<Shard>,
        batch: &ProduceBatch,
        validated: &Validated<'_>,
        parked_in: Option<i32>,
    ) {
        let id = batch.part.id;
        let size = validated.batch.len();
        while !self.try_admit(id, size) {
            // Boxed, because this future is large and rarely needed.
            if let Err(error) = Box::pin(self.wait_as_leader(id, size, batch.deadline)).await {
                return self.reject_retriable(batch, error);
            }
            // Check again: several tasks may have been waiting for the same free space.
            if self.context.journal.has_capacity(size) && self.has_disk_quota(id, size) {
                break;
            }
        }
        let appended = self
            .context
            .partitions
            .borrow_mut()
            .get_mut(&id)
            .map(|partition| self.append(partition, batch, validated, parked_in));
        if let Err(error) = appended.unwrap_or(Err(ErrorCode::NotLeaderOrFollower)) {
            self.reject_retriable(batch, error);
        }
    }

    /// Appends a validated batch for which the shard has capacity, and sends its result once its `acks` are satisfied.
    ///
    /// # Errors
    /// A retriable error, if the partition cannot accept the batch now. The caller must send it.
    fn append(
        self: &Rc<Shard>,
        partition: &mut Partition,
        batch: &ProduceBatch,
        validated: &Validated<'_>,
        parked_in: Option<i32>,
    ) -> Result<(), ErrorCode> {
        let ProduceBatch { acks, deadline, reply_to, ref part, .. } = *batch;
        // These conditions can change during a long validation or a wait for capacity. After a clean shutdown, the next
        // startup would not replay this batch.
        if !self.health.accepts_appends() || partition.log.borrow().is_broken() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if partition.log.borrow().activities.is_truncating() || !partition.is_active_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if partition.log.borrow().tiers().may_lose_appends() {
            return Err(ErrorCode::KafkaStorageError);
        }
        // Under another leader, the batch's transaction may have ended and the next one begun.
        if parked_in.is_some_and(|epoch| !partition.leads_since(epoch)) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let shutdown_step = self.context.shutdown_step.get();
        let acks = match partition.write_mode(acks) {
            _ if shutdown_step == ShutdownStep::ProducersStopped => return Err(ErrorCode::NotLeaderOrFollower),
            // The pause began while the batch waited for capacity. The producer's retry will be parked.
            WriteMode::Paused => return Err(ErrorCode::NotLeaderOrFollower),
            WriteMode::AwaitsController | WriteMode::Rejected => return Err(ErrorCode::NotEnoughReplicas),
            WriteMode::CommitFirst => -1,
            WriteMode::Normal => acks,
        };
        if planted!(ParkedBatchSkipsChecks) && parked_in.is_some() {
            partition.append_internal(&self.context.journal, &validated.batch);
            self.exchange.send_result(reply_to, Produced::rejected(ErrorCode::None));
            return Ok(());
        }
        if (acks == -1 || shutdown_step == ShutdownStep::Announced) && !partition.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let size = validated.batch.len();
        self.journal_bypass.route(&partition.log, &mut partition.log.borrow_mut(), size);
        let end_before = partition.log.borrow().log_end_offset();
        let outcome = partition.append(&self.context.journal, validated, part.guard, batch.expected_end.as_deref());
        if let AppendOutcome::Appended(end, result) = &outcome {
            if let Some(replicated) = partition.replicated.as_mut().filter(|_| acks == 1) {
                replicated.acknowledged.add(result.base_offset..*end, partition.log.borrow().committed_end());
            }
            partition.add_to_window(&self.context.io, self.context.journal.device(), end_before, size);
            partition.data_dir().consume_quota(size);
            partition.traffic.add(self.context.io.coarse_now(), size);
            self.records_appended(partition);
        }
        match outcome {
            AppendOutcome::Completed(result) => self.exchange.send_result(reply_to, result),
            AppendOutcome::Appended(_, result) if acks == 0 => self.exchange.send_result(reply_to, result),
            AppendOutcome::Appended(end, result) => {
                let mut acks_all = acks == -1;
                if planted!(AcknowledgesWithoutFollowers) {
                    acks_all = false;
                }
                let target = CommitTarget { id: part.id, epoch: partition.leader_epoch(), end, acks_all };
                // A transaction's commit, or the step that follows a broker's own batch, must find the records.
                let mut is_relaxed = !validated.is_transactional && !batch.is_internal();
                if planted!(EarlyAckOfInternalBatch) {
                    is_relaxed = !validated.is_transactional;
                }
                let waiter = Waiter { result, deadline, reply_to, is_relaxed, exchange: self.exchange.clone() };
                self.commit_timeouts.wait(partition, target, waiter);
            }
        }
        Ok(())
    }

    /// Rejects a batch with a retriable error. The partition remembers the rejection, so that the producer's later
    /// batches cannot be appended before the retry.
    pub(super) fn reject_retriable(&self, batch: &ProduceBatch, error: ErrorCode) {
        let is_frozen = |partition: &Partition| partition.log.borrow().tiers().may_lose_appends();
        if error == ErrorCode::KafkaStorageError
            && self.context.partitions.borrow().get(&batch.part.id).is_some_and(is_frozen)
        {
            let details = RejectionDetails { record_errors: Vec::new(), message: Some(FROZEN.to_owned()) };
            return self
                .send_rejection(batch, Produced { details: Some(Box::new(details)), ..Produced::rejected(error) });
        }
        if matches!(error, ErrorCode::KafkaStorageError | ErrorCode::RequestTimedOut) {
            self.append_failed(batch.part.id);
        }
        self.send_retriable(batch, error);
    }

    /// Like [`Shard::reject_retriable`], for an error that says nothing about this shard's disk.
    pub(super) fn send_retriable(&self, batch: &ProduceBatch, error: ErrorCode) {
        self.send_rejection(batch, Produced::rejected(error));
    }

    fn send_rejection(&self, batch: &ProduceBatch, result: Produced) {
        if let Some(partition) = self.context.partitions.borrow_mut().get_mut(&batch.part.id) {
            partition.record_rejection(&batch.part);
        }
        self.exchange.send_result(batch.reply_to, result);
    }

    /// Task that, after each journal flush, marks the flushed batches as durable in their partitions and completes the
    /// requests waiting for them. Never returns.
    pub(in crate::shard) async fn apply_durable_commit_groups(&self) {
        loop {
            let durable = self.context.journal.next_durable().await;
            let cached_before = self.store.tails.cached_bytes();
            let mut partitions = self.context.partitions.borrow_mut();
            let mut touched = Vec::with_capacity(durable.group.entries.len());
            let mut cached = Vec::with_capacity(durable.group.entries.len());
            for (entry, bytes) in durable.group.payloads() {
                let Some(partition) = partitions.get_mut(&entry.id) else { continue };
                let mut log = partition.log.borrow_mut();
                let extent_block = log.bypass.next_extent_block().filter(|_| entry.kind == EntryKind::Extent);
                let bytes = log.on_durable(entry, bytes, durable.file_sequence);
                self.store.dirty_logs.mark_dirty(&partition.log, &mut log);
                if let Some(block) = extent_block {
                    self.store.tails.cache_buffer(&bytes, block, vec![(entry.id, entry.end_offset)]);
                    self.journal_bypass.record_bypassed(bytes.len() as u64);
                }
                if entry.kind == EntryKind::LogStart {
                    self.store.log_start_advanced.notify();
                    self.housekeeper.wake();
                    touched.extend(self.replication.is_some().then_some(entry.id));
                }
                if matches!(entry.kind, EntryKind::LogStart | EntryKind::Truncate) {
                    continue;
                }
                if log.is_compacted() {
                    self.compactor.record_dirtied(bytes.len() as u64);
                }
                if entry.kind == EntryKind::Append {
                    self.housekeeper.schedule_drain(&mut log);
                    cached.push((entry.id, entry.end_offset));
                }
                touched.push(entry.id);
            }
            touched.sort_unstable();
            touched.dedup();
            for id in touched {
                if let Some(partition) = partitions.get_mut(&id) {
                    if let Some(replication) = &self.replication {
                        replication.on_durable(partition);
                    }
                    partition.on_committed();
                    self.coordinators.on_committed(id, partition.committed_end());
                }
            }
            drop(partitions);
            let block = durable.group.block.expect("a commit group is built in an arena block");
            self.store.tails.cache_buffer(&durable.group.bytes, block, cached);
            self.housekeeper.on_commit_group(durable.file_sequence);
            self.store.tails.evict_after_growth(cached_before);
            self.context.journal.notify_applied();
        }
    }
}
