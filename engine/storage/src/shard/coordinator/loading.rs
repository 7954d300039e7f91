//! Loads a coordinator by replaying its partition's log, from the latest snapshot on, into a new state machine.
//!
//! Invariant: if several loads of one partition overlap, only the most recently started one may install its state
//! machine. This module does not interpret the records.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::{CoordinatorKind, Producer, StateMachine};
use engine_runtime::io::Class;
use engine_runtime::limits::COORDINATOR_LOAD_BYTES;
use engine_runtime::memory::MemoryBudget;
use wire::protocol::ErrorCode;
use wire::record::validate::DEFAULT_MAX_DECOMPRESSED_BYTES;
use wire::record::{BatchView, CompressionError, Scratch, batches, control};

use super::{CoordinatorSlot, Coordinators, Input, SlotState, class_of, config_of, snapshot_mark};
use crate::log::partition::reader::ReadOutcome;
use crate::shard::message::PartitionId;
use crate::shard::partition::Partition;

/// How often a loading coordinator checks whether the rest of its log has been committed.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Delay before a loading coordinator retries a failed read of its log.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of attempts to read a missing segment file while loading a coordinator's state from its log. The
/// segment is then skipped, so that the groups or transactions in the other segments become available.
const MAX_LOAD_ATTEMPTS: usize = 3;

impl Coordinators {
    /// Starts loading the coordinator of partition `id`. A spawned task rebuilds the coordinator's state from the
    /// partition's log and stores it in `slot`.
    pub(super) fn load_coordinator(self: &Rc<Self>, id: PartitionId, kind: CoordinatorKind, mut slot: CoordinatorSlot) {
        let load = self.last_load.get() + 1;
        self.last_load.set(load);
        assert!(
            slot.tickets.is_empty(),
            "{}: pending requests must be rejected before a coordinator loads",
            self.context.partition_name(id)
        );
        (slot.state, slot.unmarked_snapshot) = (SlotState::Loading(load), None);
        slot.reservation.force_resize(0);
        let previous = self.slots.borrow_mut().insert(id, slot);
        assert!(
            previous.is_none(),
            "{}: a partition must have at most one coordinator",
            self.context.partition_name(id)
        );
        let this = self.clone();
        self.context.io.spawn(Class::Foreground, async move {
            let values = this.context.image.borrow().clone();
            let config = config_of(&values.broker_values(&this.context.settings), this.snapshot_after_bytes);
            let snapshot = this.find_snapshot(id, load).await;
            let from = snapshot.unwrap_or(0);
            let machine = this.replay_log(id, load, from, || StateMachine::new(kind, &config)).await;
            if let Some(machine) = machine.filter(|_| this.is_current_load(id, load)) {
                this.install_machine(id, kind, machine);
                snapshot.into_iter().for_each(|offset| this.trimmer.schedule(id, offset));
            }
        });
    }

    /// Returns the first offset of the latest marked snapshot, unless the log starts there anyway. Waits until the
    /// whole log is committed.
    async fn find_snapshot(&self, id: PartitionId, load: u64) -> Option<i64> {
        let log = self.context.partitions.borrow().get(&id)?.log.clone();
        let end = log.borrow().log_end_offset();
        while log.borrow().committed_end() < end {
            self.is_current_load(id, load).then_some(())?;
            self.context.io.sleep(LOAD_POLL_INTERVAL).await;
        }
        let start = log.borrow().log_start_offset();
        snapshot_mark::find_latest(&self.context, &self.fetcher, &log, start..end).await.filter(|found| *found > start)
    }

    /// Discards a coordinator's in-memory state and reloads it from the log. Called when the coordinator's records
    /// could not be appended, which leaves its state ahead of the log.
    pub(super) fn reload_coordinator(self: &Rc<Self>, id: PartitionId) {
        let Some(mut slot) = self.slots.borrow_mut().remove(&id) else { return };
        slot.reject_tickets(ErrorCode::CoordinatorNotAvailable);
        tracing::warn!(
            partition = %self.context.partition_name(id),
            "a coordinator failed to write to its internal topic; reloading the coordinator from that topic, so \
             its clients may have to retry"
        );
        self.load_coordinator(id, slot.kind, slot);
    }

    fn is_current_load(&self, id: PartitionId, load: u64) -> bool {
        let slots = self.slots.borrow();
        slots.get(&id).is_some_and(|slot| matches!(slot.state, SlotState::Loading(current) if current == load))
    }

    fn install_machine(&self, id: PartitionId, kind: CoordinatorKind, mut machine: StateMachine) {
        self.with_context(id, self.context.io.now().ceil_ms(), (true, kind), |context| machine.on_loaded(context));
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            slot.reservation.force_resize(machine.memory_bytes());
            slot.state = SlotState::Active(machine);
        }
        let (used, limit) =
            (self.context.memory_budget.used(class_of(kind)), self.context.memory_budget.limit(class_of(kind)));
        if used > limit {
            tracing::warn!(
                partition = %self.context.partition_name(id),
                used,
                limit,
                "this coordinator is over its memory limit after loading its groups or transactions. New groups or \
                 transactional ids are rejected. Restart this broker with more --memory, at least as much as the \
                 previous coordinator had"
            );
        }
        self.push(Input::TopicsChanged(id, None));
    }

    /// Rebuilds a coordinator's state by replaying its partition's log from `offset`, a limited amount at a time.
    /// Returns `None` if the coordinator was unloaded meanwhile, or a newer attempt to load it has started.
    async fn replay_log(
        &self,
        id: PartitionId,
        load: u64,
        offset: i64,
        empty: impl Fn() -> StateMachine,
    ) -> Option<StateMachine> {
        let partition = self.context.partition_name(id);
        let mut replay =
            Replay { partition, machine: empty(), scratch: Scratch::new(), decompressed: Vec::new(), offset };
        let (began, mut tries) = (self.context.io.now(), 0);
        loop {
            if !self.is_current_load(id, load) {
                return None;
            }
            let known = |partition: &Partition| (partition.log.clone(), partition.committed_end());
            let (log, committed_end) = self.context.partitions.borrow().get(&id).map(known)?;
            let (start, end) = (log.borrow().log_start_offset(), log.borrow().log_end_offset());
            if start > replay.offset {
                // Start over: the records deleted meanwhile may include tombstones for state already replayed. All live
                // state was rewritten after the new start offset.
                (replay.machine, replay.offset) = (empty(), start);
            }
            if replay.offset >= end {
                break;
            }
            if replay.offset >= committed_end {
                self.context.io.sleep(LOAD_POLL_INTERVAL).await;
                continue;
            }
            let read = self.fetcher.read_log_urgently(&log, replay.offset, committed_end, COORDINATOR_LOAD_BYTES);
            let may_be_repaired = || self.fetcher.repairs.may_repair(id, self.context.io.now().since(began));
            match read.await {
                // The log start offset advanced during the read, so the result may have skipped records.
                _ if log.borrow().log_start_offset() > replay.offset => {}
                Ok(ReadOutcome::Batches(chunks)) if !chunks.is_empty() => {
                    tries = 0;
                    for chunk in &chunks {
                        replay.replay_chunk(chunk, &self.context.memory_budget).await;
                    }
                    let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
                    self.context.io.stats().housekeeping.coordinator_loaded_bytes.add(bytes);
                }
                Ok(ReadOutcome::Batches(_) | ReadOutcome::TooLarge | ReadOutcome::AwaitsMemory) => {
                    self.context.io.sleep(LOAD_POLL_INTERVAL).await
                }
                // After a full cluster restart, the replicas that could repair the range may not be up yet. State
                // skipped now would later be deleted from them too.
                Ok(ReadOutcome::Corrupt) if may_be_repaired() => {
                    self.context.io.sleep(LOAD_RETRY_DELAY).await;
                }
                Ok(ReadOutcome::Corrupt) => {
                    let end = self.fetcher.find_end_of_corruption(&log, replay.offset).await;
                    let end = end.unwrap_or(0).max(replay.offset + 1);
                    tracing::error!(
                        partition = %self.context.partition_name(id),
                        from = replay.offset,
                        to = end,
                        "skipping a corrupt range of an internal topic while loading a coordinator; groups may \
                         lose committed offsets and transactions may stay open. Find open transactions with \
                         `kafka-transactions.sh find-hanging`, then abort them"
                    );
                    replay.skip_lost(end);
                }
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && tries >= MAX_LOAD_ATTEMPTS && !may_be_repaired() =>
                {
                    let segments = log.borrow().segments().to_vec();
                    let lost = segments.iter().find(|segment| segment.end_offset > replay.offset);
                    let end = lost.map_or(replay.offset + 1, |segment| segment.end_offset);
                    tracing::error!(
                        partition = %self.context.partition_name(id),
                        from = replay.offset,
                        to = end,
                        "skipping a missing segment of an internal topic while loading a coordinator ({error}); \
                         the committed offsets or other group or transaction state in that segment are lost"
                    );
                    replay.skip_lost(end);
                    tries = 0;
                }
                Err(error) => {
                    tries += 1;
                    tracing::error!(
                        partition = %self.context.partition_name(id),
                        "failed to read an internal topic while loading a coordinator ({error}); the coordinator \
                         is unavailable until a retry succeeds"
                    );
                    self.context.io.sleep(LOAD_RETRY_DELAY).await;
                }
            }
            self.context.io.yield_now().await;
        }
        let millis = self.context.io.now().since(began).as_millis() as u64;
        tracing::debug!(
            partition = %self.context.partition_name(id),
            end = replay.offset,
            millis,
            "loaded coordinator"
        );
        Some(replay.machine)
    }
}

/// Progress of rebuilding a coordinator's state from its log.
struct Replay {
    partition: Rc<str>,
    machine: StateMachine,
    scratch: Scratch,
    decompressed: Vec<u8>,
    /// One past the last offset that has been replayed.
    offset: i64,
}

impl Replay {
    async fn replay_chunk(&mut self, chunk: &[u8], budget: &MemoryBudget) {
        for batch in batches(chunk) {
            let batch = batch.expect("a log read must return complete batches");
            if batch.last_offset() >= self.offset {
                self.replay_within_memory(&batch, budget).await;
                self.offset = batch.last_offset() + 1;
            }
        }
    }

    /// Skips the unreadable records before offset `end`, and tells the coordinator being loaded that records were lost.
    fn skip_lost(&mut self, end: i64) {
        self.machine.replay_loss();
        self.offset = end;
    }

    /// Replays `batch`. If its decompression is oversized, waits for a permit first.
    async fn replay_within_memory(&mut self, batch: &BatchView<'_>, budget: &MemoryBudget) {
        let window = batch.decompression_bytes();
        if window <= budget.oversized_codec_bytes() && self.replay_batch(batch, budget.oversized_bytes()).is_ok() {
            return;
        }
        let permit = budget.allowance().acquire_for(batch.bytes(), window + DEFAULT_MAX_DECOMPRESSED_BYTES).await;
        if let Err(error) = self.replay_batch(batch, DEFAULT_MAX_DECOMPRESSED_BYTES) {
            warn_undecodable(&self.partition, batch.base_offset(), &error);
        }
        self.scratch = Scratch::new();
        self.decompressed = Vec::new();
        drop(permit);
    }

    /// Replays nothing and fails if the records of `batch` cannot be decompressed into `max_bytes`.
    fn replay_batch(&mut self, batch: &BatchView<'_>, max_bytes: usize) -> Result<(), CompressionError> {
        let attributes = batch.attributes();
        if attributes.is_control() {
            self.replay_marker(batch);
            return Ok(());
        }
        let producer =
            attributes.is_transactional().then(|| Producer { id: batch.producer_id(), epoch: batch.producer_epoch() });
        for record in batch.records(&mut self.scratch, &mut self.decompressed, max_bytes)? {
            let offset = batch.base_offset();
            match record {
                Ok(record) => {
                    let key = record.key.unwrap_or_default();
                    let offset = offset + i64::from(record.offset_delta);
                    if let Err(error) = self.machine.replay(offset, producer, key, record.value) {
                        warn_undecodable(&self.partition, offset, &error);
                    }
                }
                Err(error) => {
                    warn_undecodable(&self.partition, offset, &error);
                    break;
                }
            }
        }
        Ok(())
    }

    fn replay_marker(&mut self, batch: &BatchView<'_>) {
        match control::parse_marker(batch) {
            Ok(Some(marker)) => self.machine.on_transaction_ended(batch.producer_id(), marker.committed),
            Ok(None) => {}
            Err(error) => warn_undecodable(&self.partition, batch.base_offset(), &error),
        }
    }
}

/// Logs a record that this version cannot decode. The record is skipped, since the rest of the log is still usable.
fn warn_undecodable(partition: &str, offset: i64, error: &dyn std::fmt::Display) {
    tracing::warn!(
        %partition,
        offset,
        "skipping an undecodable record of an internal topic while loading a coordinator ({error}); the group or \
         transaction update in that record is ignored"
    );
}
