//! The delivery state of a share partition on its leader (KIP-932): record locks and delivery counts.
//!
//! Records from the start offset up to the first undelivered offset are *in flight*. Each is available, acquired by a
//! member until a deadline, acknowledged, archiving or archived. They are stored as entries, each covering an offset
//! range in one state.
//!
//! Acquisitions are not persisted, so acquired records are redelivered after a crash. An acknowledgement, release or
//! lock expiry produces a [`StateWrite`], which must be durable before the client gets a response and before those
//! records change state again. The renewal of a lock (KIP-1222) only moves its deadline, and is not persisted.
//!
//! Each write also reports how many records from the start offset on are complete, from which the group's lag is
//! computed (KIP-1226). Records can complete without an acknowledgement, for example transaction markers and deleted
//! records. If no other write will follow, [`SharePartition::report_progress`] produces one for them.
//!
//! Invariants:
//! - Entries do not overlap, and none lies below the start offset.
//! - An entry with a write in progress cannot be acquired or acknowledged.
//! - No offset beyond those read from the log is acquired.
//! - With [`AcquireMode::RecordLimit`], no more records are acquired than the member asked for.
//!
//! This module does no I/O and reads no clock: the caller passes in the time.

mod acquire;
mod dead_letters;

use std::collections::BTreeMap;
use std::rc::Rc;

use engine_runtime::limits::MAX_SHARE_RANGES;
use engine_runtime::memory::heap::{map_bytes, node_bytes};
use wire::protocol::ErrorCode;
use wire::protocol::messages::{read_share_group_state, write_share_group_state};

pub use self::dead_letters::{DeadLetterCause, DeadLetters};

/// The delivery state of a record. The discriminants are the persisted codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum RecordState {
    /// The record can be acquired.
    Available = 0,
    /// The record is locked by a member.
    Acquired = 1,
    /// The record was processed successfully.
    Acknowledged = 2,
    /// The record will not be delivered again, and is archived once its dead letter is committed (KIP-1191).
    Archiving = 3,
    /// The record will not be delivered again.
    Archived = 4,
}

impl RecordState {
    /// Decodes a persisted state. Unknown codes map to `Archived`.
    fn from_code(code: i8) -> RecordState {
        match code {
            0 => RecordState::Available,
            1 => RecordState::Acquired,
            2 => RecordState::Acknowledged,
            3 => RecordState::Archiving,
            _ => RecordState::Archived,
        }
    }

    fn is_final(self) -> bool {
        matches!(self, RecordState::Acknowledged | RecordState::Archived)
    }
}

/// The number of in-flight offset ranges for which every share partition has memory.
const MIN_RANGES: usize = 10;
/// Memory of the member id of an in-flight offset range, in bytes.
const OWNER_BYTES: usize = 48;

/// The acknowledge type that renews a lock (KIP-1222). It is the highest type.
pub const RENEW: i8 = 4;

/// The effect of an acknowledge type on an acquired record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// The lock ends, and the record enters this state.
    Unlock(RecordState),
    /// The record stays acquired, and its lock starts again.
    Renew,
}

impl Effect {
    /// Decodes an acknowledge type: 0 (gap), 1 (accept), 2 (release), 3 (reject) or 4 (renew).
    fn from_acknowledge_type(kind: i8) -> Option<Effect> {
        match kind {
            1 => Some(Effect::Unlock(RecordState::Acknowledged)),
            2 => Some(Effect::Unlock(RecordState::Available)),
            0 => Some(Effect::Unlock(RecordState::Archived)),
            3 => Some(Effect::Unlock(RecordState::Archiving)),
            RENEW => Some(Effect::Renew),
            _ => None,
        }
    }
}

/// How a ShareFetch's limit on the number of records is applied (KIP-1206).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcquireMode {
    /// The batch in which the limit is reached is acquired in full.
    BatchOptimized,
    /// The limit is exact, so the records of one batch may go to several members.
    RecordLimit,
}

impl AcquireMode {
    /// Decodes the `ShareAcquireMode` field of a ShareFetch. Returns `None` for an unknown mode.
    pub fn from_code(code: i8) -> Option<AcquireMode> {
        match code {
            0 => Some(AcquireMode::BatchOptimized),
            1 => Some(AcquireMode::RecordLimit),
            _ => None,
        }
    }
}

/// The delivery limits and lock duration of a share partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharePartitionConfig {
    /// Maximum number of delivery attempts per record (`share.delivery.count.limit`).
    pub max_deliveries: i16,
    /// The number of in-flight records at which no new ones are acquired (`share.partition.max.record.locks`).
    pub max_in_flight: i64,
    /// How long an acquired record stays locked, in milliseconds (`share.record.lock.duration.ms`).
    pub lock_ms: u64,
    /// Whether members may renew their locks (`share.renew.acknowledge.enable`).
    pub may_renew: bool,
    /// False while memory is exhausted. An acknowledgement may then split ranges only up to `MIN_RANGES`.
    pub may_grow: bool,
    /// Whether rejected records, and those at the delivery limit, need a dead letter.
    pub has_dead_letter_queue: bool,
}

/// An inclusive range of log offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The first offset of the range.
    pub first: i64,
    /// The last offset of the range, inclusive.
    pub last: i64,
}

impl Span {
    fn len(self) -> i64 {
        self.last - self.first + 1
    }
}

/// The batches read from the log for one ShareFetch, and the request's limits.
#[derive(Debug, Clone, Copy)]
pub struct FetchedBatches<'a> {
    /// The offset at which the read started.
    pub offset: i64,
    /// The offset ranges of the batches read, in order.
    pub batches: &'a [Span],
    /// The batches that must not be delivered: transaction markers and, with read_committed, aborted batches.
    pub hidden: &'a [Span],
    /// The maximum number of records to acquire.
    pub max_records: i64,
    /// Whether `max_records` may be exceeded to finish a batch.
    pub mode: AcquireMode,
    /// Preferred maximum number of records in each offset range that the share group member acquires.
    pub batch_size: i64,
    /// The id of the connection that the ShareFetch request arrived on.
    pub connection: u64,
}

impl FetchedBatches<'_> {
    /// Returns the last offset to acquire in `span` for a limit of `budget` records, which must be positive.
    fn last_to_acquire(&self, span: Span, budget: i64) -> i64 {
        let mut last = span.first + budget - 1;
        match self.mode {
            AcquireMode::BatchOptimized => {
                let holds = self.batches.iter().find(|batch| (batch.first..=batch.last).contains(&last));
                last = holds.map_or(last, |batch| batch.last);
            }
            // Hidden records do not count. Otherwise a small limit would pass an aborted transaction in many reads.
            AcquireMode::RecordLimit => {
                for hidden in self.hidden.iter().filter(|hidden| hidden.last >= span.first) {
                    if hidden.first > last {
                        break;
                    }
                    last += Span { first: hidden.first.max(span.first), last: hidden.last }.len();
                }
            }
        }
        last.min(span.last)
    }
}

/// A range of records acquired by a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Acquired {
    /// The offsets of the acquired records.
    pub span: Span,
    /// The delivery count, including this delivery.
    pub deliveries: i16,
}

/// A member's acknowledgement of a range of records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The offsets being acknowledged.
    pub span: Span,
    /// The acknowledgement types: one for the whole range, or one per offset.
    pub kinds: Vec<i8>,
}

/// A state change to persist. Report the result with [`SharePartition::on_write_succeeded`] or
/// [`SharePartition::on_write_failed`].
#[derive(Debug, Clone, PartialEq)]
pub struct StateWrite {
    /// The sequence number of this change to the share partition's state. Identifies the change when its write succeeds
    /// or fails.
    pub number: u64,
    /// The state epoch of the share partition.
    pub state_epoch: i32,
    /// The share partition's start offset before this change.
    pub start_offset: i64,
    /// The number of offsets from `start_offset` on that will not be delivered again, including those of this change.
    pub completed: i32,
    /// The offset ranges whose state changed.
    pub batches: Vec<write_share_group_state::StateBatch>,
}

/// The Kafka error code and message returned to a share consumer whose record acknowledgements are rejected. A
/// rejection changes no state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcknowledgeError(pub ErrorCode, pub &'static str);

const NOT_IN_FLIGHT: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRecordState,
    "Batch record not found. The request batch offsets are not found in the cache.",
);
const FIRST_PAST: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRequest,
    "Batch record not found. The first offset in request is past acquired records.",
);
const LAST_PAST: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRequest,
    "Batch record not found. The last offset in request is past acquired records.",
);
const NOT_ACQUIRED: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRecordState,
    "The batch cannot be acknowledged. The batch is not in the acquired state.",
);
const NOT_OWNER: AcknowledgeError =
    AcknowledgeError(ErrorCode::InvalidRecordState, "Member is not the owner of batch record");
/// The error of an acknowledgement that would exceed [`MAX_SHARE_RANGES`].
pub const TOO_MANY_ENTRIES: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRequest,
    "The share partition would exceed the maximum number of in-flight offset ranges.",
);
const RENEWAL_DISABLED: AcknowledgeError = AcknowledgeError(
    ErrorCode::InvalidRecordState,
    "The group does not allow lock renewal, because share.renew.acknowledge.enable is false.",
);
const BAD_KIND: AcknowledgeError = AcknowledgeError(ErrorCode::InvalidRequest, "Invalid acknowledge type.");

/// The delivery state, delivery count and lock shared by a range of in-flight records.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Status {
    state: RecordState,
    deliveries: i16,
    owner: Option<Rc<str>>,
    /// The id of the connection through which the member holding the lock acquired or last renewed it.
    connection: u64,
    deadline_ms: Option<u64>,
    /// Why the records are archiving. It is not persisted.
    cause: Option<DeadLetterCause>,
}

impl Status {
    fn unlocked(state: RecordState, deliveries: i16) -> Status {
        Status { state, deliveries, owner: None, connection: 0, deadline_ms: None, cause: None }
    }
}

#[derive(Debug, Clone)]
struct InFlightEntry {
    last: i64,
    status: Status,
    /// True if a ShareFetch response that redelivers these records lists them offset by offset, instead of as one
    /// range. Set when the range in which they were acquired is split, for example because only part of it was
    /// acknowledged.
    per_offset: bool,
    /// The change to these records' delivery state that is being persisted, or `None` if there is none. Holds:
    ///
    /// - The sequence number of the write.
    /// - The status to restore if the write fails, or `None` to keep the change even then.
    change: Option<(u64, Option<Status>)>,
}

impl InFlightEntry {
    fn is_available(&self) -> bool {
        self.status.state == RecordState::Available && self.change.is_none()
    }
}

/// Whether an attempt to deliver a record to a share consumer counts towards the record's delivery count limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeliveryAttempt {
    /// The attempt counts. A record that reaches the delivery limit is archived.
    Counted,
    /// The attempt does not count towards the record's delivery limit. Used when the share consumer's session ended
    /// while it still held the record.
    NotCounted,
}

/// The state of one share partition.
#[derive(Debug, Default)]
pub struct SharePartition {
    state_epoch: i32,
    start: i64,
    /// One past the highest offset that any member of the share group has ever acquired.
    next: i64,
    entries: BTreeMap<i64, InFlightEntry>,
    /// The gaps between the offset ranges in the persisted state that this share partition was loaded from. Maps each
    /// gap's first offset to its last.
    ///
    /// Records in a gap must be delivered again. They were acquired before a restart, but acquisitions are not
    /// persisted.
    gaps: BTreeMap<i64, i64>,
    last_change: u64,
    /// A lower bound on when the next acquisition lock on a record expires, in milliseconds. `None` if there is no lock
    /// to expire.
    earliest_ms: Option<u64>,
    /// The [progress](SharePartition::progress) that the latest write reported, or `None` if a write has failed since.
    reported: Option<i64>,
}

impl SharePartition {
    /// Builds the share partition from its persisted state. `start` is the start offset and must not be −1.
    pub fn load(state_epoch: i32, start: i64, batches: &[read_share_group_state::StateBatch]) -> SharePartition {
        let mut partition = SharePartition { state_epoch, start, next: start, ..SharePartition::default() };
        let mut sorted: Vec<_> =
            batches.iter().filter(|batch| (start..i64::MAX).contains(&batch.last_offset)).collect();
        sorted.sort_by_key(|batch| batch.first_offset);
        for batch in sorted {
            let first = batch.first_offset.max(partition.next);
            if first > batch.last_offset {
                continue;
            }
            if first > partition.next {
                partition.gaps.insert(partition.next, first - 1);
            }
            let state = match RecordState::from_code(batch.delivery_state) {
                RecordState::Acquired => RecordState::Available,
                state => state,
            };
            let status = Status::unlocked(state, batch.delivery_count);
            partition
                .entries
                .insert(first, InFlightEntry { last: batch.last_offset, status, per_offset: false, change: None });
            partition.next = batch.last_offset + 1;
        }
        partition.advance();
        partition.reported = Some(partition.progress());
        partition
    }

    /// Returns the offset from which the next fetch should read.
    pub fn next_fetch_offset(&self) -> i64 {
        let available = self.entries.iter().find(|(_, entry)| entry.is_available()).map(|(first, _)| *first);
        let gap = self.gaps.keys().next().copied();
        available.into_iter().chain(gap).min().unwrap_or(self.next)
    }

    /// Returns true if records await redelivery, or the in-flight limit allows acquiring new ones.
    pub fn can_acquire(&self, config: &SharePartitionConfig) -> bool {
        self.next_fetch_offset() != self.next
            || self.entries.is_empty()
            || self.next - self.start < config.max_in_flight
    }

    /// Returns the number of in-flight offset ranges; see [`MAX_SHARE_RANGES`].
    pub fn ranges(&self) -> usize {
        self.entries.len()
    }

    /// Returns an upper limit on the heap memory of the share partition, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let entries = map_bytes(&self.entries).max(node_bytes::<i64, InFlightEntry>());
        entries + self.entries.len() * OWNER_BYTES + map_bytes(&self.gaps).max(node_bytes::<i64, i64>())
    }

    /// Returns the number of ranges that are added by changing the state of the records in `spans`, at most.
    fn count_splits(&self, spans: impl Iterator<Item = Span>) -> usize {
        let splits_before =
            |offset: &i64| self.entries.range(..*offset).next_back().is_some_and(|(_, it)| it.last >= *offset);
        spans.flat_map(|span| [span.first, span.last.saturating_add(1)]).filter(splits_before).count()
    }

    /// Returns true if the share partition can be unloaded: it has no locks, writes or dead letters in progress.
    pub fn is_idle(&self) -> bool {
        !self.has_locks_or_writes() && !self.has_dead_letters()
    }

    fn has_locks_or_writes(&self) -> bool {
        self.entries.values().any(|entry| entry.status.state == RecordState::Acquired || entry.change.is_some())
    }

    /// Returns the start offset plus the number of later offsets that will not be delivered again. The lag is the
    /// distance from this number to the end of the log.
    fn progress(&self) -> i64 {
        let entries = self.entries.iter().filter(|(_, entry)| !entry.status.state.is_final());
        let ranges = entries.map(|(first, entry)| (first, &entry.last)).chain(&self.gaps);
        self.next - ranges.map(|(first, last)| last - first + 1).sum::<i64>()
    }

    /// Returns the earliest time at which [`SharePartition::expire`] may find an expired lock.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.earliest_ms
    }
}

/// Acknowledging and releasing records.
impl SharePartition {
    /// Applies a member's acknowledgements atomically. Returns the change to persist, or `None` if there is none.
    ///
    /// A renewed lock lasts from `now_ms`, and belongs to `connection` from then on. It stays renewed if the write of
    /// the other acknowledgements fails.
    ///
    /// # Errors
    /// Fails if an acknowledgement is invalid or covers a record that this member has not acquired.
    pub fn acknowledge(
        &mut self,
        now_ms: u64,
        member: &str,
        connection: u64,
        config: &SharePartitionConfig,
        acknowledgements: &[Acknowledgement],
    ) -> Result<Option<StateWrite>, AcknowledgeError> {
        let mut changes: Vec<(Span, Effect)> = Vec::new();
        for acknowledgement in acknowledgements {
            let runs = runs(acknowledgement)?;
            if acknowledgement.span.last < self.start {
                continue;
            }
            self.check_in_flight(acknowledgement.span)?;
            for (span, effect) in runs {
                let span = Span { first: span.first.max(self.start), last: span.last };
                if span.first > span.last {
                    continue;
                }
                self.check_owned(span, member)?;
                if effect == Effect::Renew && !config.may_renew {
                    return Err(RENEWAL_DISABLED);
                }
                changes.push((span, effect));
            }
        }
        changes.sort_by_key(|(span, _)| span.first);
        if changes.windows(2).any(|pair| pair[1].0.first <= pair[0].0.last) {
            // The ranges overlap, so the second would find records that are no longer acquired.
            return Err(NOT_ACQUIRED);
        }
        if self.entries.len() + 2 * changes.len() > MAX_SHARE_RANGES {
            return Err(TOO_MANY_ENTRIES);
        }
        let free_ranges = MIN_RANGES.saturating_sub(self.entries.len());
        if !config.may_grow && self.count_splits(changes.iter().map(|(span, _)| *span)) > free_ranges {
            return Err(TOO_MANY_ENTRIES);
        }
        let mut write = self.begin_write();
        for (span, effect) in changes {
            for first in self.overlapping(span) {
                let part = Span { first: first.max(span.first), last: self.entries[&first].last.min(span.last) };
                match effect {
                    Effect::Unlock(state) => {
                        self.change(part, state, DeliveryAttempt::Counted, config, true, &mut write)
                    }
                    Effect::Renew => self.renew(part, connection, now_ms.saturating_add(config.lock_ms)),
                }
            }
        }
        Ok(self.finish_write(write))
    }

    fn renew(&mut self, span: Span, connection: u64, deadline_ms: u64) {
        let status = &mut self.split_at_span(span).status;
        (status.connection, status.deadline_ms) = (connection, Some(deadline_ms));
        self.track_deadline(Some(deadline_ms));
    }

    /// Returns a write without batches if the share coordinator does not know of all completed records, and no lock
    /// remains whose end would report them.
    pub fn report_progress(&mut self) -> Option<StateWrite> {
        if self.reported == Some(self.progress()) || self.has_locks_or_writes() {
            return None;
        }
        let write = self.begin_write();
        Some(self.with_progress(write))
    }

    /// Releases the records acquired by a share group member that has left. The attempt does not count towards their
    /// delivery limit. Returns the state change to persist, if any.
    ///
    /// If `connection` is given, only records acquired through it are released. A member that has reconnected thus
    /// keeps its newer records.
    pub fn release(
        &mut self,
        member: &str,
        connection: Option<u64>,
        config: &SharePartitionConfig,
    ) -> Option<StateWrite> {
        let mut write = self.begin_write();
        let is_own = |entry: &InFlightEntry| {
            entry.status.state == RecordState::Acquired
                && entry.change.is_none()
                && entry.status.owner.as_deref() == Some(member)
                && connection.is_none_or(|connection| entry.status.connection == connection)
        };
        let own: Vec<Span> = self.spans(is_own);
        for span in own {
            self.change(span, RecordState::Available, DeliveryAttempt::NotCounted, config, true, &mut write);
        }
        self.finish_write(write)
    }

    /// Releases the records whose acquisition lock has expired, or archives those that have reached the delivery limit.
    /// Returns the state change to persist, or `None` if nothing changed.
    pub fn expire(&mut self, now_ms: u64, config: &SharePartitionConfig) -> Option<StateWrite> {
        if self.earliest_ms.is_none_or(|earliest| earliest > now_ms) {
            return None;
        }
        let mut write = self.begin_write();
        let is_expired = |entry: &InFlightEntry| {
            entry.status.state == RecordState::Acquired
                && entry.change.is_none()
                && entry.status.deadline_ms.is_some_and(|deadline| deadline <= now_ms)
        };
        let expired: Vec<Span> = self.spans(is_expired);
        for span in expired {
            // An expired lock is not restored if the write fails.
            self.change(span, RecordState::Available, DeliveryAttempt::Counted, config, false, &mut write);
        }
        self.find_earliest();
        self.finish_write(write)
    }

    /// Finalizes a change to the records' delivery state, now that it has been persisted. `number` identifies the
    /// change. Then advances the share partition's start offset past acknowledged and archived records.
    pub fn on_write_succeeded(&mut self, number: u64) {
        for entry in self.entries.values_mut() {
            if entry.change.as_ref().is_some_and(|(change, _)| *change == number) {
                entry.change = None;
            }
        }
        self.advance();
    }

    /// Rolls back a change to the records' delivery state that could not be persisted. `number` identifies the change.
    /// A change caused by the expiry of an acquisition lock is not rolled back.
    pub fn on_write_failed(&mut self, number: u64) {
        self.reported = None;
        for entry in self.entries.values_mut() {
            if entry.change.as_ref().is_some_and(|(change, _)| *change == number)
                && let Some((_, Some(before))) = entry.change.take()
            {
                entry.status = before;
            }
        }
        self.find_earliest();
        self.advance();
    }

    /// Drops the delivery state of the records below `start`, the log's new start offset. A record that needs a dead
    /// letter, or may yet need one, keeps its state.
    pub fn log_start_moved(&mut self, start: i64, config: &SharePartitionConfig) {
        match self.first_for_dead_letter(config).filter(|first| *first < start) {
            None => self.drop_below(start),
            Some(first) => {
                self.drop_below(first);
                self.skip(first, start);
            }
        }
    }

    fn drop_below(&mut self, start: i64) {
        if start <= self.start {
            return;
        }
        for first in self.overlapping(Span { first: self.start, last: start - 1 }) {
            let mut entry =
                self.entries.remove(&first).expect("the in-flight range that was just looked up still exists");
            if entry.last >= start {
                entry.per_offset = true;
                self.entries.insert(start, entry);
            }
        }
        for (first, last) in std::mem::take(&mut self.gaps) {
            if last >= start {
                self.gaps.insert(first.max(start), last);
            }
        }
        self.start = start;
        self.next = self.next.max(start);
        self.advance();
    }

    fn begin_write(&mut self) -> StateWrite {
        self.last_change += 1;
        StateWrite {
            number: self.last_change,
            state_epoch: self.state_epoch,
            // The start offset before this change. Kafka's persisted value also lags by one write, which its tools
            // show.
            start_offset: self.start,
            completed: 0,
            batches: Vec::new(),
        }
    }

    /// Returns `write`, unless it changes no records.
    fn finish_write(&mut self, write: StateWrite) -> Option<StateWrite> {
        (!write.batches.is_empty()).then(|| self.with_progress(write))
    }

    fn with_progress(&mut self, write: StateWrite) -> StateWrite {
        let progress = self.progress();
        assert!(progress >= write.start_offset, "every record that awaits delivery lies at or after the start offset");
        self.reported = Some(progress);
        StateWrite { completed: i32::try_from(progress - write.start_offset).unwrap_or(i32::MAX), ..write }
    }

    fn change(
        &mut self,
        span: Span,
        state: RecordState,
        count: DeliveryAttempt,
        config: &SharePartitionConfig,
        can_roll_back: bool,
        write: &mut StateWrite,
    ) {
        let entry = self.split_at_span(span);
        let before = entry.status.clone();
        let is_spent = before.deliveries >= config.max_deliveries && count == DeliveryAttempt::Counted;
        let (state, cause) = match state {
            RecordState::Available if is_spent => config.ending(DeadLetterCause::DeliveryLimit),
            RecordState::Archiving => config.ending(DeadLetterCause::Rejected),
            state => (state, None),
        };
        let deliveries = before.deliveries - i16::from(count == DeliveryAttempt::NotCounted);
        entry.status = Status { cause, ..Status::unlocked(state, deliveries) };
        entry.change = Some((write.number, can_roll_back.then_some(before)));
        write.batches.push(write_share_group_state::StateBatch {
            first_offset: span.first,
            last_offset: span.last,
            delivery_state: state as i8,
            delivery_count: deliveries,
        });
    }

    /// Checks that the offsets in `span`, which a share consumer wants to acknowledge, are among the share partition's
    /// in-flight records. As in Kafka, the error distinguishes three cases: the range is not found, starts after the
    /// last acquired record, or ends after it.
    fn check_in_flight(&self, span: Span) -> Result<(), AcknowledgeError> {
        let has_moved = span.first < self.start && span.last >= self.start;
        let from = if has_moved { self.start } else { span.first };
        let floor = self.entries.range(..=from).next_back().map(|(first, _)| *first).ok_or(NOT_IN_FLIGHT)?;
        let last_entry = self.entries.range(floor..).take_while(|(first, _)| **first <= span.last).last();
        match last_entry.map(|(_, entry)| entry.last) {
            Some(last) if last < span.first => Err(FIRST_PAST),
            Some(last) if last < span.last => Err(LAST_PAST),
            Some(_) => Ok(()),
            None => Err(NOT_IN_FLIGHT),
        }
    }

    fn check_owned(&self, span: Span, member: &str) -> Result<(), AcknowledgeError> {
        for first in self.overlapping(span) {
            let entry = &self.entries[&first];
            if entry.status.state != RecordState::Acquired || entry.change.is_some() {
                return Err(NOT_ACQUIRED);
            }
            if entry.status.owner.as_deref() != Some(member) {
                return Err(NOT_OWNER);
            }
        }
        Ok(())
    }
}

/// Splits a share consumer's acknowledgement into runs of consecutive offsets on which it has the same effect.
fn runs(acknowledgement: &Acknowledgement) -> Result<Vec<(Span, Effect)>, AcknowledgeError> {
    let Acknowledgement { span, kinds } = acknowledgement;
    let effects: Option<Vec<Effect>> = kinds.iter().map(|kind| Effect::from_acknowledge_type(*kind)).collect();
    let effects = effects.filter(|effects| !effects.is_empty()).ok_or(BAD_KIND)?;
    if effects.len() == 1 {
        return Ok(vec![(*span, effects[0])]);
    }
    let mut runs: Vec<(Span, Effect)> = Vec::new();
    for (at, effect) in (span.first..=span.last).zip(effects) {
        match runs.last_mut() {
            Some((run, of)) if *of == effect => run.last = at,
            _ => runs.push((Span { first: at, last: at }, effect)),
        }
    }
    Ok(runs)
}

/// Lookup, splitting and removal of the ranges of in-flight records.
impl SharePartition {
    /// Returns the first offset of each range of in-flight records that overlaps `range`.
    fn overlapping(&self, range: Span) -> Vec<i64> {
        let floor = self.entries.range(..=range.first).next_back().filter(|(_, entry)| entry.last >= range.first);
        let from = floor.map_or(range.first, |(first, _)| *first);
        self.entries.range(from..).take_while(|(first, _)| **first <= range.last).map(|(first, _)| *first).collect()
    }

    fn spans(&self, wanted: impl Fn(&InFlightEntry) -> bool) -> Vec<Span> {
        let found = self.entries.iter().filter(|(_, entry)| wanted(entry));
        found.map(|(first, entry)| Span { first: *first, last: entry.last }).collect()
    }

    /// Splits the range of in-flight records that contains `span`, so that `span` becomes a range of its own. Delivery
    /// state is stored per range, so the state of `span` can then change separately. Returns that range.
    fn split_at_span(&mut self, span: Span) -> &mut InFlightEntry {
        let (first, whole) = self
            .entries
            .range(..=span.first)
            .next_back()
            .expect("the offsets to split off belong to an in-flight range");
        let (first, whole) = (*first, whole.clone());
        assert!(
            span.first <= span.last && span.last <= whole.last,
            "the offsets to split off must lie within a single in-flight range"
        );
        if (first, whole.last) != (span.first, span.last) {
            let part = |last| InFlightEntry { last, per_offset: true, ..whole.clone() };
            if first < span.first {
                self.entries.insert(first, part(span.first - 1));
            }
            self.entries.insert(span.first, part(span.last));
            if whole.last > span.last {
                self.entries.insert(span.last + 1, part(whole.last));
            }
        }
        self.entries.get_mut(&span.first).expect("splitting creates a range that starts at the requested offset")
    }

    /// Advances the start offset past acknowledged and archived records.
    fn advance(&mut self) {
        while let Some((first, entry)) = self.entries.first_key_value() {
            let (first, last) = (*first, entry.last);
            let is_after_gap = self.gaps.first_key_value().is_some_and(|(gap, _)| *gap < first);
            if is_after_gap || entry.change.is_some() || !entry.status.state.is_final() {
                return;
            }
            self.entries.remove(&first);
            let next = self.entries.keys().next().copied().unwrap_or(self.next);
            let gap = self.gaps.keys().next().copied();
            let start = gap.map_or(next, |gap| gap.min(next)).max(last + 1);
            assert!(start >= self.start, "the start offset never decreases");
            self.start = start;
        }
    }

    fn track_deadline(&mut self, deadline_ms: Option<u64>) {
        self.earliest_ms = self.earliest_ms.into_iter().chain(deadline_ms).min();
    }

    fn find_earliest(&mut self) {
        let deadlines = self.entries.values().filter(|entry| entry.change.is_none());
        self.earliest_ms = deadlines.filter_map(|entry| entry.status.deadline_ms).min();
    }
}

#[cfg(test)]
mod tests;
