//! The share coordinator (KIP-932): the durable state of share partitions in one partition of `__share_group_state`.
//!
//! A share partition's state is a snapshot record followed by update records that contain only changes. A new snapshot
//! is written after a configured number of updates, and the log before the latest snapshots is deleted (`pruning`).
//! Replay therefore reads a limited number of records per share partition.
//!
//! The state epoch distinguishes initializations of a share partition, and the leader epoch distinguishes its leaders.
//! A request with an older epoch of either kind is fenced.
//!
//! The state includes the number of completed records from the start offset on (KIP-1226), as reported by the partition
//! leader.
//!
//! Invariant: a state's batches are sorted, do not overlap and lie at or after its start offset. Adjacent batches
//! differ in delivery state or count.

pub(crate) mod pruning;
pub(crate) mod state;
mod states;

use std::cmp::Ordering;
use std::sync::Arc;

use engine_runtime::limits::{MAX_SHARE_STATE_BYTES, SHARE_STATE_BATCHES};
use engine_runtime::link::field::{fields, sent_as, variants};
use pruning::LogPruner;
use state::{Batch, ShareState, combine, snapshot_record, tombstone, update_record};
use states::ShareStateMap;
use wire::protocol::data::{ShareSnapshotKey, ShareUpdateKey};
use wire::protocol::messages::{read_share_group_state, write_share_group_state};
use wire::protocol::value::{decode_key, decode_value, record_type};
use wire::protocol::{DecodeError, ErrorCode, RecordData, Uuid};

use crate::{Context, Record, Reply, Step, Ticket};

/// The epoch or offset value that means "unknown" or "unchanged".
pub const UNKNOWN: i32 = -1;

/// Identifies a share partition: a topic partition as consumed by one share group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharePartitionKey {
    /// The group id. Shared, because one request may list many partitions of a group.
    pub group: Arc<str>,
    /// The topic id.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
}
fields!(SharePartitionKey { group, topic_id, partition });

impl From<ShareSnapshotKey<'_>> for SharePartitionKey {
    fn from(key: ShareSnapshotKey<'_>) -> SharePartitionKey {
        SharePartitionKey { group: (*key.group_id).into(), topic_id: key.topic_id, partition: key.partition }
    }
}

impl SharePartitionKey {
    /// Returns the FindCoordinator key, `group:topic_id:partition`.
    pub fn coordinator_key(&self) -> String {
        format!("{}:{}:{}", self.group, self.topic_id, self.partition)
    }

    /// Returns true if `key` is a well-formed FindCoordinator key for a share partition.
    pub fn is_coordinator_key(key: &str) -> bool {
        let parts: Vec<&str> = key.split(':').collect();
        let [group, topic, partition] = parts[..] else { return false };
        !group.trim().is_empty() && topic.parse::<Uuid>().is_ok() && partition.parse::<i32>().is_ok()
    }
}

/// A request to the share coordinator about one share partition.
#[derive(Debug)]
pub struct ShareRequest {
    /// The share partition to operate on.
    pub key: SharePartitionKey,
    /// The operation to perform.
    pub action: ShareAction,
}
fields!(ShareRequest { key, action });

/// An operation on a share partition's durable state.
#[derive(Debug)]
pub enum ShareAction {
    /// Creates or resets the share partition's state (InitializeShareGroupState).
    Initialize {
        /// The state epoch to give the share partition. Later requests with an older epoch are rejected.
        state_epoch: i32,
        /// The offset at which the share group starts consuming the partition, or −1 to let the partition leader
        /// choose.
        ///
        /// With −1, a share partition that is already initialized is left unchanged.
        start_offset: i64,
    },
    /// Like `Initialize`, unless the share partition has a start offset. A retried or delayed request may arrive after
    /// members have started consuming, and must not reset their progress.
    Create {
        /// The state epoch to give the share partition.
        state_epoch: i32,
        /// The offset at which the share group starts, or −1 to let the partition leader choose.
        start_offset: i64,
    },
    /// Reads the share partition's state on behalf of the partition leader (ReadShareGroupState).
    Read {
        /// The leader epoch of the requesting broker.
        leader_epoch: i32,
    },
    /// Updates the share partition's state (WriteShareGroupState).
    Write {
        /// The share partition's state epoch as known to the requesting broker. The write is rejected if the share
        /// partition has since been reinitialized with a higher epoch.
        state_epoch: i32,
        /// The leader epoch of the partition leader that requests the write.
        leader_epoch: i32,
        /// The share partition's new start offset, or −1 to leave it unchanged.
        start_offset: i64,
        /// The offset ranges whose delivery state changed.
        batches: Vec<write_share_group_state::StateBatch>,
        /// The number of offsets from `start_offset` on whose delivery is complete, if known.
        completed: Option<i32>,
    },
    /// Deletes the share partition's state (DeleteShareGroupState).
    Delete {
        /// The highest state epoch that the deletion applies to. If the share partition has since been reinitialized
        /// with a higher epoch, its state is kept.
        newest_epoch: i32,
    },
    /// Reads only the share partition's start offset, epochs and number of completed records
    /// (ReadShareGroupStateSummary).
    Summarize,
}
variants!(ShareAction {
    1 => Initialize { state_epoch, start_offset },
    2 => Read { leader_epoch },
    3 => Write { state_epoch, leader_epoch, start_offset, batches, completed },
    4 => Delete { newest_epoch },
    5 => Summarize,
    6 => Create { state_epoch, start_offset },
});

/// The Kafka error code and message with which the share coordinator rejects a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareStateError(pub ErrorCode, pub &'static str);
sent_as!(
    ShareStateError: ErrorCode,
    |rejection| rejection.0,
    |error| Some(ShareStateError(error, "The share coordinator rejected the request."))
);

/// The share coordinator's reply about one share partition.
#[derive(Debug, Clone, PartialEq)]
pub enum ShareReply {
    /// The result of `Initialize`, `Create`, `Write` or `Delete`.
    Done(Result<(), ShareStateError>),
    /// The result of `Read`.
    Read(Result<ShareRead, ShareStateError>),
    /// The reply to a `Summarize` request: the share partition's start offset and epochs.
    Summary(Result<ShareSummary, ShareStateError>),
}
variants!(ShareReply { 1 => Done(result), 2 => Read(result), 3 => Summary(result) });

/// A share partition's durable state, as returned to the partition leader.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShareRead {
    /// The epoch that the share partition was given when it was last initialized or reset.
    pub state_epoch: i32,
    /// The share partition's start offset. It is −1 if not yet set, in which case the partition leader chooses it.
    pub start_offset: i64,
    /// The share partition's offset ranges from its start offset on, each with its delivery state and delivery count.
    pub batches: Vec<read_share_group_state::StateBatch>,
}
fields!(ShareRead { state_epoch, start_offset, batches });

/// A share partition's epochs and progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareSummary {
    /// The epoch that the share partition was given when it was last initialized or reset.
    pub state_epoch: i32,
    /// The latest partition leader epoch that the share coordinator has stored for this share partition.
    pub leader_epoch: i32,
    /// The share partition's start offset, or −1 if unknown.
    pub start_offset: i64,
    /// The number of offsets from the start offset on whose delivery is complete, if known.
    pub completed: Option<i32>,
}
fields!(ShareSummary { state_epoch, leader_epoch, start_offset, completed });

/// The settings of the share coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareConfig {
    /// How many incremental update records are written for a share partition before its full state is written again as
    /// a snapshot record (`share.coordinator.snapshot.update.records.per.snapshot`).
    pub updates_per_snapshot: u32,
    /// Maximum age of a share partition's latest snapshot record, in milliseconds
    /// (`share.coordinator.cold.partition.snapshot.interval.ms`).
    ///
    /// At that age a new snapshot is written, even if the share partition is idle. Otherwise the old snapshot would
    /// prevent deleting the start of the coordinator's log.
    pub cold_snapshot_ms: u64,
    /// How often obsolete records are deleted from the start of the share coordinator's log
    /// (`share.coordinator.state.topic.prune.interval.ms`).
    pub prune_ms: u64,
}

impl ShareConfig {
    /// Builds the settings from `number`, which looks up a broker config by its Kafka name.
    pub fn new(number: impl Fn(&'static str) -> i64) -> ShareConfig {
        let updates = number("share.coordinator.snapshot.update.records.per.snapshot");
        let positive = |name| u64::try_from(number(name)).unwrap_or(0).max(1);
        ShareConfig {
            updates_per_snapshot: u32::try_from(updates).unwrap_or(0),
            cold_snapshot_ms: positive("share.coordinator.cold.partition.snapshot.interval.ms"),
            prune_ms: positive("share.coordinator.state.topic.prune.interval.ms"),
        }
    }
}

impl Default for ShareConfig {
    fn default() -> ShareConfig {
        ShareConfig { updates_per_snapshot: 500, cold_snapshot_ms: 300_000, prune_ms: 300_000 }
    }
}

const NEGATIVE_PARTITION: ShareStateError =
    ShareStateError(ErrorCode::InvalidRequest, "The partition id cannot be a negative number.");
const UNKNOWN_PARTITION: ShareStateError =
    ShareStateError(ErrorCode::UnknownTopicOrPartition, "This server does not host this topic-partition.");
const READ_UNINITIALIZED: ShareStateError =
    ShareStateError(ErrorCode::InvalidRequest, "Read operation on uninitialized share partition not allowed.");
const WRITE_UNINITIALIZED: ShareStateError =
    ShareStateError(ErrorCode::InvalidRequest, "Write operation on uninitialized share partition not allowed.");
const FENCED_LEADER: ShareStateError = ShareStateError(
    ErrorCode::FencedLeaderEpoch,
    "The leader epoch in the request is older than the epoch on the broker.",
);
const FENCED_STATE: ShareStateError = ShareStateError(
    ErrorCode::FencedStateEpoch,
    "The share coordinator rejected the request because the share-group state epoch did not match.",
);

const INVALID_BATCH_RANGE: ShareStateError =
    ShareStateError(ErrorCode::InvalidRequest, "A state batch has an invalid offset range.");
const TOO_MANY_BATCHES: ShareStateError =
    ShareStateError(ErrorCode::InvalidRequest, "The share partition would exceed the maximum number of state batches.");

/// The share coordinator for one `__share_group_state` partition.
pub struct ShareCoordinator {
    config: ShareConfig,
    states: ShareStateMap,
    pruner: LogPruner,
}

impl ShareCoordinator {
    /// Creates an empty coordinator.
    pub(crate) fn new(config: ShareConfig) -> ShareCoordinator {
        ShareCoordinator { config, states: ShareStateMap::default(), pruner: LogPruner::default() }
    }

    /// Handles a request, or rejects it if it needs more memory or disk space than is available.
    pub(crate) fn handle(&mut self, context: &mut Context<'_>, ticket: Ticket, request: ShareRequest) -> Step {
        if self.states.get(&request.key).is_none() {
            context.exclude_reserved_memory();
        }
        if context.has_space && context.memory_left > MAX_SHARE_STATE_BYTES {
            return self.dispatch(context, ticket, request);
        }
        let key = request.key.clone();
        let (before, bytes_before) = (self.states.get(&key).cloned(), self.memory_bytes());
        let step = self.dispatch(context, ticket, request);
        let fits = self.memory_bytes() <= bytes_before.saturating_add(context.memory_left);
        if step.records.is_empty() || (context.has_space && fits) {
            return step;
        }
        // The change does not fit on disk or in memory, so roll it back.
        match before {
            Some(before) => self.states.insert(key, before),
            None => {
                self.states.remove(&key);
            }
        }
        let error = if fits { ErrorCode::CoordinatorNotAvailable } else { ErrorCode::CoordinatorLoadInProgress };
        Step::rejected(ticket, error)
    }

    /// Returns the estimated size of the in-memory state, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.states.bytes()
    }

    fn dispatch(&mut self, context: &mut Context<'_>, ticket: Ticket, request: ShareRequest) -> Step {
        let mut step = Step::default();
        let ShareRequest { key, action } = request;
        let reply = match action {
            ShareAction::Initialize { state_epoch, start_offset } => {
                ShareReply::Done(self.initialize(context, &mut step, &key, state_epoch, start_offset))
            }
            ShareAction::Create { state_epoch, start_offset } => {
                let is_started = self.states.get(&key).is_some_and(|existing| existing.start_offset >= 0);
                let start_offset = if is_started { i64::from(UNKNOWN) } else { start_offset };
                ShareReply::Done(self.initialize(context, &mut step, &key, state_epoch, start_offset))
            }
            ShareAction::Read { leader_epoch } => ShareReply::Read(self.read(context, &mut step, &key, leader_epoch)),
            ShareAction::Write { state_epoch, leader_epoch, start_offset, batches, completed } => {
                let batches = batches.iter().map(Batch::from).collect();
                let change = StateUpdate { state_epoch, leader_epoch, start_offset, completed, batches };
                ShareReply::Done(self.write(context, &mut step, &key, change))
            }
            ShareAction::Delete { newest_epoch } => {
                ShareReply::Done(self.delete(context, &mut step, &key, newest_epoch))
            }
            ShareAction::Summarize => ShareReply::Summary(self.summarize(context, &key)),
        };
        step.reply(ticket, reply);
        step
    }

    fn initialize(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        key: &SharePartitionKey,
        state_epoch: i32,
        start_offset: i64,
    ) -> Result<(), ShareStateError> {
        check_index(key)?;
        let existing = self.states.get(key);
        if state_epoch != UNKNOWN && existing.is_some_and(|existing| existing.state_epoch > state_epoch) {
            return Err(FENCED_STATE);
        }
        check_exists(context, key)?;
        // A retried or delayed initialization may arrive after members have started consuming, and must not reset their
        // progress.
        if existing.is_some() && start_offset == i64::from(UNKNOWN) {
            return Ok(());
        }
        let now_ms = context.wall_clock_ms;
        let state = ShareState {
            snapshot_epoch: existing.map_or(0, |existing| existing.snapshot_epoch + 1),
            state_epoch,
            leader_epoch: 0,
            start_offset,
            completed: (start_offset >= 0).then_some(0),
            created_ms: now_ms,
            written_ms: now_ms,
            batches: Vec::new(),
            updates: 0,
        };
        self.snapshot(step, key, state);
        Ok(())
    }

    fn read(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        key: &SharePartitionKey,
        leader_epoch: i32,
    ) -> Result<ShareRead, ShareStateError> {
        check_index(key)?;
        let existing = self.states.get(key).ok_or(READ_UNINITIALIZED)?;
        if existing.leader_epoch > leader_epoch {
            return Err(FENCED_LEADER);
        }
        check_exists(context, key)?;
        let read = ShareRead {
            state_epoch: existing.state_epoch,
            start_offset: existing.start_offset,
            batches: existing.batches.iter().map(Into::into).collect(),
        };
        if leader_epoch != UNKNOWN && existing.leader_epoch != leader_epoch {
            let change = StateUpdate {
                state_epoch: existing.state_epoch,
                leader_epoch,
                start_offset: existing.start_offset,
                completed: existing.completed,
                batches: Vec::new(),
            };
            self.change(context, step, key, change);
        }
        Ok(read)
    }

    fn write(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        key: &SharePartitionKey,
        mut change: StateUpdate,
    ) -> Result<(), ShareStateError> {
        check_index(key)?;
        let existing = self.states.get(key).ok_or(WRITE_UNINITIALIZED)?;
        if change.leader_epoch != UNKNOWN && existing.leader_epoch > change.leader_epoch {
            return Err(FENCED_LEADER);
        }
        if change.state_epoch != UNKNOWN && existing.state_epoch > change.state_epoch {
            return Err(FENCED_STATE);
        }
        check_exists(context, key)?;
        if change.batches.iter().any(|batch| !batch.is_valid_range()) {
            return Err(INVALID_BATCH_RANGE);
        }
        // A retried write can arrive after later ones. State below their start offset is already discarded, so the
        // start offset must not move back. For the same reason, the number of completed records only grows while the
        // start offset stays the same.
        if change.state_epoch <= existing.state_epoch {
            change.completed = match change.start_offset.cmp(&existing.start_offset) {
                Ordering::Less => existing.completed,
                Ordering::Equal => change.completed.max(existing.completed),
                Ordering::Greater => change.completed,
            };
            change.start_offset = change.start_offset.max(existing.start_offset);
        }
        // Each new batch adds at most two batches. Compute the exact count only if that estimate exceeds the limit.
        let is_large = |existing: &[Batch]| {
            existing.len() + 2 * change.batches.len() > SHARE_STATE_BATCHES
                && combine(existing, &change.batches, change.start_offset).len() > SHARE_STATE_BATCHES
        };
        if is_large(&existing.batches) || is_large(&[]) {
            return Err(TOO_MANY_BATCHES);
        }
        self.change(context, step, key, change);
        Ok(())
    }

    fn delete(
        &mut self,
        context: &mut Context<'_>,
        step: &mut Step,
        key: &SharePartitionKey,
        newest_epoch: i32,
    ) -> Result<(), ShareStateError> {
        check_index(key)?;
        check_exists(context, key)?;
        if self.states.get(key).is_some_and(|existing| existing.state_epoch > newest_epoch) {
            return Err(FENCED_STATE);
        }
        self.remove_state(step, key);
        Ok(())
    }

    fn summarize(&self, context: &Context<'_>, key: &SharePartitionKey) -> Result<ShareSummary, ShareStateError> {
        check_index(key)?;
        check_exists(context, key)?;
        Ok(match self.states.get(key) {
            Some(existing) => ShareSummary {
                state_epoch: existing.state_epoch,
                leader_epoch: existing.leader_epoch,
                start_offset: existing.start_offset,
                completed: existing.completed,
            },
            None => ShareSummary { state_epoch: 0, leader_epoch: 0, start_offset: i64::from(UNKNOWN), completed: None },
        })
    }

    /// Applies `change` to an initialized share partition, and adds a log record for it to `step`, the coordinator's
    /// output.
    ///
    /// The record normally holds only the change. It is a full snapshot instead if enough updates have accumulated or
    /// the state epoch increases.
    fn change(&mut self, context: &Context<'_>, step: &mut Step, key: &SharePartitionKey, change: StateUpdate) {
        let existing = self.states.get(key).expect("the share partition is initialized");
        if existing.updates >= self.config.updates_per_snapshot || change.state_epoch > existing.state_epoch {
            let mut state = existing.clone();
            state.apply(change.leader_epoch, change.start_offset, change.completed, &change.batches);
            state.snapshot_epoch += 1;
            state.state_epoch = if change.state_epoch == UNKNOWN { state.state_epoch } else { change.state_epoch };
            (state.created_ms, state.written_ms) = (context.wall_clock_ms, context.wall_clock_ms);
            self.snapshot(step, key, state);
            return;
        }
        let batches = combine(&[], &change.batches, change.start_offset);
        step.records.push(update_record(
            key,
            existing.snapshot_epoch,
            change.leader_epoch,
            change.start_offset,
            change.completed,
            &batches,
        ));
        self.states.update(key, |existing| {
            existing.apply(change.leader_epoch, change.start_offset, change.completed, &batches);
            existing.updates += 1;
        });
    }

    fn snapshot(&mut self, step: &mut Step, key: &SharePartitionKey, mut state: ShareState) {
        state.updates = 0;
        step.records.push(snapshot_record(key, &state));
        self.states.insert(key.clone(), state);
    }

    fn remove_state(&mut self, step: &mut Step, key: &SharePartitionKey) {
        if self.states.remove(key) {
            step.records.push(tombstone(key));
        }
    }

    /// Deletes the state of share partitions whose topic no longer exists, until the step is full.
    pub(crate) fn topics_changed(&mut self, context: &mut Context<'_>) -> Step {
        let mut step = Step::default();
        let is_removed = |key: &SharePartitionKey| context.topics.name(key.topic_id).is_none();
        let removed: Vec<SharePartitionKey> = self.states.keys().filter(|key| is_removed(key)).cloned().collect();
        for key in removed {
            if step.is_full() {
                break;
            }
            self.remove_state(&mut step, &key);
        }
        step
    }

    /// Starts the timers for periodic log cleanup, once the coordinator has loaded its log. One timer renews old share
    /// partition snapshots, and the other deletes obsolete records.
    pub(crate) fn on_loaded(&mut self, context: &Context<'_>) {
        self.pruner.start_timers(&self.config, context.now_ms);
    }

    /// Returns the monotonic time in milliseconds at which [`ShareCoordinator::tick`] should next be called, or `None`
    /// if nothing is scheduled.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.pruner.next_deadline()
    }

    /// Tells the coordinator that `records` were appended to its log, starting at `first_offset`. It uses their offsets
    /// to work out which older records can be deleted.
    pub(crate) fn on_appended(&mut self, first_offset: i64, records: &[Record]) {
        for (offset, record) in (first_offset..).zip(records) {
            self.pruner.track_record(offset, &record.key, record.value.is_some());
        }
    }

    /// Applies one record of the log.
    ///
    /// # Errors
    /// Fails if the record is malformed or of an unknown type.
    pub(crate) fn replay(&mut self, offset: i64, key: &[u8], value: Option<&[u8]>) -> Result<(), DecodeError> {
        self.pruner.track_record(offset, key, value.is_some());
        match record_type(key)? {
            ShareSnapshotKey::RECORD_TYPE => {
                let key = SharePartitionKey::from(decode_key::<ShareSnapshotKey<'_>>(key)?);
                match value {
                    Some(value) => self.states.insert(key, ShareState::from_snapshot(decode_value(value)?)),
                    None => {
                        self.states.remove(&key);
                    }
                }
            }
            ShareUpdateKey::RECORD_TYPE => {
                let key: ShareUpdateKey<'_> = decode_key(key)?;
                let key = SharePartitionKey {
                    group: (*key.group_id).into(),
                    topic_id: key.topic_id,
                    partition: key.partition,
                };
                // An update without a preceding snapshot is obsolete and has no effect.
                if let Some(value) = value {
                    let update = decode_value(value)?;
                    self.states.update(&key, |state| state.apply_update_record(update));
                }
            }
            kind => {
                return Err(DecodeError::UnsupportedVersion { name: "share state record type", version: kind });
            }
        }
        Ok(())
    }
}

/// An update to a share partition's state.
struct StateUpdate {
    state_epoch: i32,
    leader_epoch: i32,
    start_offset: i64,
    completed: Option<i32>,
    batches: Vec<Batch>,
}

/// Decodes Kafka's `DeliveryCompleteCount` field, in which −1 means unknown.
pub fn completed_from_field(count: i32) -> Option<i32> {
    (count >= 0).then_some(count)
}

fn check_index(key: &SharePartitionKey) -> Result<(), ShareStateError> {
    if key.partition < 0 { Err(NEGATIVE_PARTITION) } else { Ok(()) }
}

fn check_exists(context: &Context<'_>, key: &SharePartitionKey) -> Result<(), ShareStateError> {
    let topic = context.topics.name(key.topic_id).and_then(|name| context.topics.get(name));
    topic.filter(|topic| key.partition < topic.partitions).map(drop).ok_or(UNKNOWN_PARTITION)
}

impl From<ShareReply> for Reply {
    fn from(reply: ShareReply) -> Reply {
        Reply::Share(reply)
    }
}

#[cfg(test)]
mod tests;
