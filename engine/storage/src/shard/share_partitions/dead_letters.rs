//! Writes the dead letters of share partitions (KIP-1191), and then archives their records.
//!
//! A share partition with archiving records waits in the [`Outbox`]. A few tasks take turns among those share
//! partitions. In one *round*, a task builds one batch of dead letters, has the leader of the queue's partition append
//! it like a producer's batch with `acks=all`, and archives the records. A round that fails is repeated later, without
//! limit.
//!
//! Invariant: a record is archived only after its dead letter is committed, or after its group has lost its queue.
//! Members acquire whole ranges, so an archiving offset may have no deliverable record. Such an offset gets no letter,
//! but only if a read of the log proves that.

mod batch;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use engine_coordinator::sharing::partition::{DeadLetters, Span};
use engine_metadata::configs::effective::TopicConfigResolver;
use engine_metadata::dead_letters::DeadLetterQueue;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, WarningThrottle};
use engine_runtime::memory::heap::{block_bytes, node_bytes};
use wire::protocol::ErrorCode;
use wire::record::batches;

use self::batch::{LetterBatch, Source};
use super::acquire::hidden;
use super::{Shares, State};
use crate::shard::message::{APPEND_TIMEOUT, PartitionId, ReadFrom, Reply, Request};

/// The most rounds that run at a time on one core.
const MAX_TASKS: usize = 4;
/// The most offset ranges in one round.
const MAX_RANGES: usize = 1_000;
/// The delay after a failed round is half of the time for which the rounds have failed, within these limits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
/// A share partition is reported once its rounds have failed for this long. An election takes less.
const STALL_TIME: Duration = Duration::from_secs(15);
/// The shortest time between two warnings of one core.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The time of the next round, the share partition, and the id of its load.
type Turn = (Instant, PartitionId, String, u64);

/// The share partitions that have dead letters to write.
pub(super) struct Outbox {
    turns: RefCell<BTreeSet<Turn>>,
    added: Notify,
    tasks: Cell<usize>,
    warnings: WarningThrottle,
}

impl Default for Outbox {
    fn default() -> Outbox {
        Outbox {
            turns: RefCell::default(),
            added: Notify::default(),
            tasks: Cell::new(0),
            warnings: WarningThrottle::new(WARNING_INTERVAL),
        }
    }
}

impl Outbox {
    /// Returns the memory of one share partition of `group` in the outbox, in bytes.
    pub(super) fn entry_bytes(group: &str) -> usize {
        node_bytes::<Turn, ()>() + block_bytes(group.len())
    }
}

/// The results of a share partition's latest rounds.
#[derive(Default)]
pub(super) struct Attempts {
    failing_since: Option<Instant>,
    pub is_stalled: bool,
}

impl Shares {
    /// Puts a share partition into the outbox if it has dead letters to write, and is not there yet.
    pub(super) fn schedule_dead_letters(self: &Rc<Self>, id: PartitionId, group: &str) {
        let load = self.with(id, group, |entry| {
            let State::Active(machine) = &entry.state else { return None };
            (entry.dead_letters.is_none() && machine.has_dead_letters()).then(|| {
                entry.dead_letters = Some(Attempts::default());
                entry.load
            })
        });
        let Some(Some(load)) = load else { return };
        self.outbox.turns.borrow_mut().insert((self.context.io.now(), id, group.to_owned(), load));
        self.outbox.added.notify();
        if self.outbox.tasks.get() < MAX_TASKS {
            self.outbox.tasks.update(|tasks| tasks + 1);
            self.context.io.spawn(Class::Foreground, Box::pin(self.clone().empty_outbox()));
        }
    }

    async fn empty_outbox(self: Rc<Self>) {
        let io = &self.context.io;
        loop {
            let seen = self.outbox.added.generation();
            let next = self.outbox.turns.borrow().first().map(|(at, ..)| *at);
            match next.filter(|_| !self.context.is_shutting_down()) {
                None => return self.outbox.tasks.update(|tasks| tasks - 1),
                Some(at) if at > io.now() => _ = io.timeout_at(at, self.outbox.added.notified_since(seen)).await,
                Some(_) => {
                    let turn = self.outbox.turns.borrow_mut().pop_first().expect("the outbox has a turn");
                    self.take_turn(turn).await;
                    io.yield_now().await;
                }
            }
        }
    }

    async fn take_turn(self: &Rc<Self>, (_, id, group, load): Turn) {
        let rules = self.share_rules(&group).rules;
        let due = self.with(id, &group, |entry| match &entry.state {
            State::Active(machine) if entry.load == load => {
                let letters = Vec::from_iter(machine.dead_letters(&rules).take(MAX_RANGES));
                Some((letters, entry.dead_letters.as_ref()?.failing_since))
            }
            _ => None,
        });
        let Some(Some((letters, failing_since))) = due else { return };
        let began = self.context.io.now();
        let failing_since = failing_since.unwrap_or(began);
        let waits_for_repair = self.fetcher.repairs.may_repair(id, began.since(failing_since));
        let result = self.write_round(id, &group, letters, waits_for_repair).await;
        let now = self.context.io.now();
        let failed_for = now.since(failing_since);
        let write = self.with(id, &group, |entry| {
            let State::Active(machine) = &mut entry.state else { return None };
            (entry.load == load).then_some(())?;
            let write = result.as_ref().ok().and_then(|spans| machine.archive(spans, &rules));
            let (attempts, delay) = match &result {
                Ok(_) => (Attempts::default(), Duration::ZERO),
                Err(_) => (
                    Attempts { failing_since: Some(failing_since), is_stalled: failed_for >= STALL_TIME },
                    (failed_for / 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
                ),
            };
            entry.dead_letters = machine.has_dead_letters().then_some(attempts);
            let turn = entry.dead_letters.as_ref().map(|_| (now + delay, id, group.clone(), load));
            self.outbox.turns.borrow_mut().extend(turn);
            write
        });
        if let Err(reason) = result
            && failed_for >= STALL_TIME
            && self.outbox.warnings.admit(now).is_some()
        {
            tracing::warn!(
                partition = %self.context.partition_name(id),
                group,
                queue = DeadLetterQueue::of(&self.context.image(), &group).map(|queue| queue.name),
                "cannot write to the dead-letter queue: {reason}. The records wait, and the share group stops reading \
                 the partition at share.partition.max.record.locks"
            );
        }
        if let Some(Some(write)) = write {
            self.persist_in_background(id, group, load, write);
        }
    }

    /// Commits the first of `letters`, and returns the offsets that may be archived.
    ///
    /// # Errors
    /// A clause with the reason. The dead letters may have been written nevertheless.
    async fn write_round(
        &self,
        id: PartitionId,
        group: &str,
        letters: Vec<DeadLetters>,
        waits_for_repair: bool,
    ) -> Result<Vec<Span>, String> {
        let image = self.context.image();
        let Some(queue) = DeadLetterQueue::of(&image, group) else {
            // An image from before this leader's election may not have a queue that the former leader knew.
            let epoch = image.partition(id.topic_id, id.partition).map(|state| state.leader_epoch);
            let is_current = epoch.is_some() && epoch == self.context.leads_in(id);
            return is_current
                .then(|| letters.iter().map(|it| it.span).collect())
                .ok_or("the leader is changing".into());
        };
        let values = image.broker_values(&self.context.settings);
        let topic = queue.topic(&image, &values)?;
        let to = PartitionId { topic_id: topic.id, partition: id.partition % topic.partitions.len().max(1) as i32 };
        let config = TopicConfigResolver::new(values).resolve(&topic.configs);
        let max_bytes = config.max_message_bytes.min(config.segment_bytes).max(0) as usize;
        let source_topic = image.topics.get(&id.topic_id).ok_or("the topic of the records is deleted")?;
        let source = Source { topic: source_topic.name.clone(), partition: id.partition, group };
        let copies_records = queue.copies_records;
        drop(image);
        let mut batch = LetterBatch::new(&self.context, source, letters, max_bytes, copies_records);
        let filled = self.read_records(id, group, &mut batch, waits_for_repair).await;
        let (records, spans) = batch.finish();
        if spans.is_empty() {
            return filled.and(Err("the node has no memory for a large record now".into()));
        }
        let Some(records) = records else { return Ok(spans) };
        let reply = self.router.get().route_to_leader(to, Request::Append(to, records));
        let mut reply = self.context.io.timeout(2 * APPEND_TIMEOUT, reply).await.flatten();
        if planted!(ArchivesAfterFailedDeadLetter) {
            reply = Some(Reply::Append(ErrorCode::None));
        }
        match reply {
            Some(Reply::Append(ErrorCode::None)) => {}
            Some(Reply::Append(error)) => return Err(format!("partition {} returns {}", to.partition, error.name())),
            _ => return Err(format!("the leader of partition {} does not respond", to.partition)),
        }
        self.context.io.stats().dead_letters.written.add(batch.letter_count);
        Ok(spans)
    }

    /// Fills `batch` from the log. A record that is deleted or beyond repair gets a dead letter without its key
    /// and value.
    async fn read_records(
        &self,
        id: PartitionId,
        group: &str,
        batch: &mut LetterBatch<'_>,
        waits_for_repair: bool,
    ) -> Result<(), String> {
        let read_committed = self.share_rules(group).read_committed;
        while let Some(offset) = batch.next_offset() {
            let max_bytes = batch.target_bytes();
            let from = ReadFrom::new(id, offset, max_bytes);
            let read = self.fetcher.read_part(&from, read_committed, max_bytes, true).await;
            let start = self.context.partitions.borrow().get(&id).map(|it| it.log.borrow().earliest_offset());
            let holes = self.context.partitions.borrow().get(&id).map_or(0, |it| it.log.borrow().bounds().holes);
            match read.error {
                ErrorCode::OffsetOutOfRange if start > Some(offset) => batch.add_without_records(start.unwrap_or(0)),
                // A lost object in the remote store may yet be restored.
                ErrorCode::CorruptMessage if !waits_for_repair && !self.fetcher.is_remote(id, offset) => {
                    batch.add_without_records(offset + 1);
                }
                // Letters that need nothing from their records do not wait for a failed disk or remote store.
                ErrorCode::CorruptMessage | ErrorCode::KafkaStorageError
                    if !waits_for_repair && !batch.copies_records =>
                {
                    batch.add_without_records(i64::MAX);
                }
                ErrorCode::None => {
                    let views = || read.records.iter().flat_map(|chunk| batches(chunk)).map_while(Result::ok);
                    let mut hidden = hidden(views(), &read.aborted_transactions).into_iter().peekable();
                    for stored in views() {
                        // Above `holes`, missing batches are not the work of compaction.
                        batch.skip_to(stored.base_offset().min(if read.is_remote { i64::MAX } else { holes }));
                        batch.add_without_records(stored.base_offset());
                        match hidden.next_if(|span| span.first == stored.base_offset()) {
                            Some(span) => batch.skip_to(span.last + 1),
                            None => batch.add_records_of(&stored).await,
                        }
                    }
                    if batch.next_offset() == Some(offset) {
                        return Err(format!("the record at offset {offset} is not readable yet"));
                    }
                }
                error => return Err(format!("the read of offset {offset} returns {}", error.name())),
            }
            self.context.io.yield_now().await;
        }
        Ok(())
    }
}
