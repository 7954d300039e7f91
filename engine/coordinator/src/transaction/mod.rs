//! The transaction coordinator: maps transactional ids to producers and drives their transactions to completion. See
//! [`state`] for the transitions.
//!
//! Invariants:
//! - Markers are sent only after the commit or abort decision is durable, and completion is recorded only after all
//!   markers are durable. After a restart, the markers of prepared transactions are sent again.
//! - Every transaction is eventually ended: by its producer, by the next producer with the same transactional id, or by
//!   its timeout.
//! - Once a decision is durable, producers with an earlier epoch are fenced.

pub mod state;
mod table;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use engine_runtime::limits::{SNAPSHOT_STEP_BYTES, SNAPSHOT_STEP_ITEMS};
use engine_runtime::memory::heap::entry_bytes;
use state::{LAST_EPOCH, NO_EPOCH, Partitions, RECORD_TYPE, State, Transaction, tombstone};
use table::{TransactionTable, partitions_bytes};
use wire::protocol::data::TransactionLogKey;
use wire::protocol::value::{decode_key, record_type};
use wire::protocol::{DecodeError, ErrorCode};

use super::snapshots::{SnapshotProgress, SnapshotScheduler};
use super::{Context, Markers, Producer, Record, Reply, Step, Ticket};

/// Interval between scans for expired transactional ids.
const EXPIRY_INTERVAL_MS: u64 = 3_600_000;
/// The most memory that a request adds besides its partitions, in bytes.
const GROWTH_BYTES: usize = 64 << 10;
/// Estimated memory of one producer id in a set, in bytes.
const SUSPECT_ID_BYTES: usize = entry_bytes::<i64, ()>();

/// The settings of the transaction coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionConfig {
    /// The longest transaction timeout that a producer may request (`transaction.max.timeout.ms`).
    pub max_timeout_ms: i64,
    /// How long an idle transactional id is kept (`transactional.id.expiration.ms`).
    pub id_expiration_ms: i64,
}

impl Default for TransactionConfig {
    /// Returns the defaults of Kafka 4.1.
    fn default() -> TransactionConfig {
        TransactionConfig { max_timeout_ms: 900_000, id_expiration_ms: 604_800_000 }
    }
}

impl TransactionConfig {
    /// Builds the settings from `number`, which looks up a broker config by its Kafka name.
    pub fn new(number: impl Fn(&str) -> i64) -> TransactionConfig {
        TransactionConfig {
            max_timeout_ms: number("transaction.max.timeout.ms"),
            id_expiration_ms: number("transactional.id.expiration.ms"),
        }
    }
}

/// A request to the transaction coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionRequest {
    /// Assigns a producer id and epoch. The reply is [`TransactionReply::Producer`].
    InitProducerId {
        /// The transactional id. Never empty.
        transactional_id: String,
        /// The requested transaction timeout.
        timeout_ms: i32,
        /// The client's current producer id and epoch, sent when it recovers from an error.
        expected: Option<Producer>,
        /// An unused producer id, allocated in advance by the caller. The coordinator assigns it if the producer needs
        /// a new id.
        spare_id: i64,
    },
    /// Adds partitions to the transaction, or verifies that they are in it. The reply is
    /// [`TransactionReply::Partitions`].
    AddPartitions {
        /// The transactional id. Never empty.
        transactional_id: String,
        /// The producer id and epoch from the request.
        producer: Producer,
        /// The partitions to add. The caller has checked that their topics exist.
        partitions: Partitions,
        /// Whether the producer epoch is bumped at the end of every transaction (KIP-890).
        bumps_epoch: bool,
        /// If true, the request only checks that the partitions are already in the transaction, and adds none. A
        /// partition that is not in it gets the error TRANSACTION_ABORTABLE.
        verify_only: bool,
    },
    /// Commits or aborts the transaction (EndTxn). The reply is [`TransactionReply::Producer`].
    End {
        /// The transactional id. Never empty.
        transactional_id: String,
        /// The producer id and epoch from the request.
        producer: Producer,
        /// True to commit, false to abort.
        committed: bool,
        /// Whether ending the transaction also bumps the producer epoch. True for EndTxn version 5 and later.
        bumps_epoch: bool,
        /// An unused producer id, allocated in advance by the caller. The producer switches to it if its epoch has
        /// reached the maximum and cannot be bumped.
        spare_id: i64,
    },
    /// Describes one transactional id. The reply is [`TransactionReply::Described`].
    Describe {
        /// The transactional id to describe.
        transactional_id: String,
    },
    /// Lists the next few transactional ids that match all filters. The reply is [`TransactionReply::Listed`].
    List {
        /// Lists only transactions that are in one of these states. An empty set matches all.
        states: Arc<BTreeSet<State>>,
        /// The producer ids to include. Empty matches all.
        producer_ids: Arc<BTreeSet<i64>>,
        /// Includes only transactions that started more than this long ago. A negative value matches all.
        older_than_ms: i64,
        /// The `resume_after` of the previous reply, or `None` to start with the first id.
        after: Option<String>,
    },
}

impl TransactionRequest {
    /// Returns the request's transactional id, or `None` for `List`.
    pub(super) fn id(&self) -> Option<&str> {
        match self {
            TransactionRequest::InitProducerId { transactional_id, .. }
            | TransactionRequest::AddPartitions { transactional_id, .. }
            | TransactionRequest::End { transactional_id, .. }
            | TransactionRequest::Describe { transactional_id } => Some(transactional_id),
            TransactionRequest::List { .. } => None,
        }
    }

    /// Returns true if the request is read-only. Such a request is handled even while writes to the transaction log are
    /// waiting for space.
    pub(crate) fn bypasses_backpressure(&self) -> bool {
        match self {
            TransactionRequest::AddPartitions { verify_only, .. } => *verify_only,
            TransactionRequest::Describe { .. } | TransactionRequest::List { .. } => true,
            TransactionRequest::InitProducerId { .. } | TransactionRequest::End { .. } => false,
        }
    }
}

/// A successful reply from the transaction coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionReply {
    /// The producer id and epoch that the client must use from now on.
    Producer(Producer),
    /// The topic, index and error code of each requested partition.
    Partitions(Vec<(String, i32, ErrorCode)>),
    /// The state of the transactional id.
    Described(Box<Transaction>),
    /// One page of a listing.
    Listed {
        /// The matching transactional ids, with their producers and states. A page may be empty.
        transactions: Vec<(String, Producer, State)>,
        /// The id after which the next page starts, or `None` on the last page.
        resume_after: Option<String>,
    },
}

/// The transaction coordinator for one `__transaction_state` partition.
pub struct TransactionCoordinator {
    config: TransactionConfig,
    ids: TransactionTable,
    /// The time at which each ongoing transaction times out, with its transactional id. Times are in milliseconds since
    /// the Unix epoch.
    deadlines: BTreeSet<(i64, String)>,
    /// Transactional ids that were in `PrepareCommit` or `PrepareAbort` when the coordinator loaded its log. Their
    /// transaction markers must be sent again.
    resumed: Vec<String>,
    /// Producer ids whose known epoch may be out of date, because later records in the transaction log were lost to
    /// corruption. Each is replaced by a new id on its producer's next InitProducerId.
    suspect_producer_ids: BTreeSet<i64>,
    /// Wall clock time minus monotonic time, in milliseconds, as last observed. Used to convert transaction deadlines
    /// to monotonic time.
    wall_ahead_ms: i64,
    /// Monotonic time of the next scan for expired transactional ids.
    next_expiry_ms: u64,
    /// The last transactional id that the scan in progress has checked for expiry.
    expiry_cursor: Option<String>,
    snapshots: SnapshotScheduler,
    /// The last transactional id written to the snapshot in progress, or `None` before the first. A snapshot is written
    /// in chunks, in id order, and the next chunk resumes after this id.
    written: Option<String>,
}

type TransactionResult = Result<TransactionReply, ErrorCode>;

impl TransactionCoordinator {
    /// Creates an empty coordinator that writes a snapshot after its log has grown by `snapshot_after_bytes`.
    pub(crate) fn new(config: TransactionConfig, snapshot_after_bytes: u64) -> TransactionCoordinator {
        TransactionCoordinator {
            config,
            ids: TransactionTable::default(),
            deadlines: BTreeSet::new(),
            resumed: Vec::new(),
            suspect_producer_ids: BTreeSet::new(),
            wall_ahead_ms: 0,
            next_expiry_ms: EXPIRY_INTERVAL_MS,
            expiry_cursor: None,
            snapshots: SnapshotScheduler::new(snapshot_after_bytes),
            written: None,
        }
    }

    /// Applies one record of the log.
    ///
    /// # Errors
    /// Fails if the record is malformed or of an unknown type.
    pub(crate) fn replay(&mut self, offset: i64, key: &[u8], value: Option<&[u8]>) -> Result<(), DecodeError> {
        self.snapshots.track_record(offset, Record::size_of(key, value));
        let found = record_type(key)?;
        if found != RECORD_TYPE {
            return Err(DecodeError::UnsupportedVersion { name: "TransactionLogKey", version: found });
        }
        let key: TransactionLogKey<'_> = decode_key(key)?;
        let mut transaction = value.map(Transaction::decode).transpose()?;
        if let Some(transaction) = &mut transaction {
            if transaction.previous_id == transaction.producer.id {
                transaction.previous_id = -1;
                self.suspect_producer_ids.insert(transaction.producer.id);
            } else {
                self.suspect_producer_ids.remove(&transaction.producer.id);
            }
        }
        self.replace(&key.transactional_id, transaction);
        Ok(())
    }

    /// Encodes the state of the transactional id `id`. A suspect producer id is stored as its own predecessor, so that
    /// it stays suspect when the record is replayed.
    fn record_of(&self, id: &str, transaction: &Transaction) -> Record {
        if self.suspect_producer_ids.contains(&transaction.producer.id) {
            return Transaction { previous_id: transaction.producer.id, ..transaction.clone() }.record(id);
        }
        transaction.record(id)
    }

    /// Handles a loss of records found while replaying the transaction log. Each transactional id replayed so far will
    /// get a new producer id on its next InitProducerId.
    ///
    /// The old producer ids are unsafe, because the lost records may have bumped their epochs. If the same id and epoch
    /// were handed out twice, partitions would discard the new producer's first batches as duplicates.
    pub(crate) fn replay_loss(&mut self) {
        self.suspect_producer_ids.extend(self.ids.iter_after(None).map(|(_, transaction)| transaction.producer.id));
    }

    /// Prepares the coordinator for service after it has loaded its log. Transactions found in `PrepareCommit` or
    /// `PrepareAbort` are queued, so that the next `tick` call resends their markers.
    pub(crate) fn on_loaded(&mut self, context: &mut Context<'_>) {
        self.update_clock_offset(context);
        self.next_expiry_ms = context.now_ms + EXPIRY_INTERVAL_MS;
        let prepared = self.ids.in_progress_after(None).filter(|(_, transaction)| transaction.state.is_prepared());
        self.resumed = prepared.map(|(id, _)| id.into_owned()).collect();
    }

    fn update_clock_offset(&mut self, context: &Context<'_>) {
        self.wall_ahead_ms = context.wall_clock_ms - context.now_ms as i64;
    }

    /// Handles a request, or rejects it if it needs more memory or disk space than is available.
    pub(crate) fn handle(&mut self, context: &mut Context<'_>, ticket: Ticket, request: TransactionRequest) -> Step {
        if request.id().is_some_and(|id| self.ids.get(id).is_none()) {
            context.exclude_reserved_memory();
        }
        let max_growth = match &request {
            TransactionRequest::AddPartitions { partitions, .. } => GROWTH_BYTES + 2 * partitions_bytes(partitions),
            _ => GROWTH_BYTES,
        };
        if context.has_space && context.memory_left >= max_growth {
            return self.dispatch(context, ticket, request);
        }
        let id = request.id().map(str::to_owned);
        let before = id.as_ref().and_then(|id| self.ids.get(id)).map(Cow::into_owned);
        let max_bytes = self.memory_bytes().saturating_add(context.memory_left);
        let step = self.dispatch(context, ticket, request);
        // The size of an idle id varies by a few bytes, which must not keep its next producer from fencing the last.
        let is_idle = |id: &String| self.ids.get(id).is_some_and(|transaction| transaction.state.is_idle());
        let fits = self.memory_bytes() <= max_bytes || (before.is_some() && id.as_ref().is_some_and(is_idle));
        let error = match () {
            () if !context.has_space && !step.records.is_empty() => ErrorCode::CoordinatorNotAvailable,
            () if !fits => ErrorCode::CoordinatorLoadInProgress,
            () => return step,
        };
        // The change does not fit on disk or in memory, so roll it back.
        let id = id.expect("a request that changes state has a transactional id");
        self.replace(&id, before);
        Step::rejected(ticket, error)
    }

    /// Returns the estimated size of the in-memory state, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.ids.memory_bytes() + SUSPECT_ID_BYTES * self.suspect_producer_ids.len()
    }

    fn dispatch(&mut self, context: &mut Context<'_>, ticket: Ticket, request: TransactionRequest) -> Step {
        self.update_clock_offset(context);
        let mut step = Step::default();
        let (now_ms, max_record_bytes) = (context.wall_clock_ms, context.max_record_bytes);
        let response = match request {
            TransactionRequest::InitProducerId { transactional_id, timeout_ms, expected, spare_id } => {
                self.init_producer_id(&transactional_id, timeout_ms, expected, spare_id, now_ms, &mut step)
            }
            TransactionRequest::AddPartitions { transactional_id, producer, partitions, bumps_epoch, verify_only } => {
                let added = AddPartitionsArgs { partitions, bumps_epoch, max_record_bytes };
                match verify_only {
                    true => self.verify(&transactional_id, producer, added.partitions),
                    false => self.add(&transactional_id, producer, added, now_ms, &mut step),
                }
            }
            TransactionRequest::End { transactional_id, producer, committed, bumps_epoch, spare_id } => {
                let end = EndTxnArgs { producer, committed, spare_id };
                let response = match bumps_epoch {
                    true => self.end_and_bump(&transactional_id, &end, now_ms, &mut step),
                    false => self.end(&transactional_id, &end, now_ms, &mut step),
                };
                // INVALID_TXN_STATE is fatal to the producer, and a deposed coordinator would return it for a
                // transaction started on its successor. Make the reply wait for a record, which only the current leader
                // can commit.
                let mut needs_record = response == Err(ErrorCode::InvalidTxnState);
                if planted!(DeposedCoordinatorRejects) {
                    needs_record = false;
                }
                if needs_record {
                    step.records.push(self.record_of(&transactional_id, &self.existing(&transactional_id)));
                }
                response
            }
            TransactionRequest::Describe { transactional_id } => {
                let found = self.ids.get(&transactional_id).map(Cow::into_owned);
                found
                    .map(|found| TransactionReply::Described(Box::new(found)))
                    .ok_or(ErrorCode::TransactionalIdNotFound)
            }
            TransactionRequest::List { states, producer_ids, older_than_ms, after } => {
                Ok(self.list(&states, &producer_ids, older_than_ms, after.as_deref(), now_ms))
            }
        };
        step.reply(ticket, response.map_or_else(Reply::Rejected, Reply::Transaction));
        step
    }

    fn init_producer_id(
        &mut self,
        id: &str,
        timeout_ms: i32,
        expected: Option<Producer>,
        spare_id: i64,
        now_ms: i64,
        step: &mut Step,
    ) -> TransactionResult {
        if timeout_ms <= 0 || i64::from(timeout_ms) > self.config.max_timeout_ms {
            return Err(ErrorCode::InvalidTransactionTimeout);
        }
        let known = self.ids.get(id);
        let mut transaction = known.map_or_else(|| Transaction::new(spare_id, timeout_ms, now_ms), Cow::into_owned);
        if transaction.state.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if expected.is_some_and(|expected| !may_init(&transaction, expected)) {
            return Err(ErrorCode::ProducerFenced);
        }
        if transaction.state == State::Ongoing {
            // The client retries, and then gets an epoch above the fencing epoch.
            self.abort_and_fence(id, now_ms, step);
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let (producer, last_epoch) = next_producer(
            &transaction,
            expected,
            spare_id,
            self.suspect_producer_ids.contains(&transaction.producer.id),
        )?;
        transaction.begin_epoch(producer, last_epoch, timeout_ms, now_ms);
        self.put(id, transaction, step);
        Ok(TransactionReply::Producer(producer))
    }

    fn add(
        &mut self,
        id: &str,
        producer: Producer,
        AddPartitionsArgs { partitions, bumps_epoch, max_record_bytes }: AddPartitionsArgs,
        now_ms: i64,
        step: &mut Step,
    ) -> TransactionResult {
        // Check this first: the client may already use the epoch or producer id that results from the EndTxn in
        // progress.
        if self.ids.get(id).is_some_and(|transaction| transaction.state.is_prepared()) {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        let transaction = self.find_current(id, producer)?;
        if transaction.state == State::Ongoing && transaction.contains_all(&partitions) {
            return Ok(uniform_reply(partitions, ErrorCode::None));
        }
        let mut transaction = transaction.into_owned();
        transaction.add(&partitions, bumps_epoch, now_ms);
        if transaction.size_bytes(id) > max_record_bytes as u64 {
            return Err(ErrorCode::UnknownServerError);
        }
        self.put(id, transaction, step);
        Ok(uniform_reply(partitions, ErrorCode::None))
    }

    fn verify(&mut self, id: &str, producer: Producer, partitions: Partitions) -> TransactionResult {
        let transaction = self.find_current(id, producer)?;
        let held = |topic: &str, index| transaction.partitions.get(topic).is_some_and(|held| held.contains(&index));
        let mut results = all_partitions(partitions);
        for (topic, index, error) in &mut results {
            *error = if held(topic, *index) { ErrorCode::None } else { ErrorCode::TransactionAbortable };
        }
        Ok(TransactionReply::Partitions(results))
    }

    /// Returns the transaction of `id`, provided that `producer` is its current producer and no commit or abort is in
    /// progress.
    fn find_current(&self, id: &str, producer: Producer) -> Result<Cow<'_, Transaction>, ErrorCode> {
        let transaction = self.ids.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if transaction.producer.id != producer.id {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        // Epoch `i16::MAX` is used only for fencing and never given to a client.
        if transaction.producer.epoch != producer.epoch || producer.epoch == i16::MAX {
            return Err(ErrorCode::ProducerFenced);
        }
        if transaction.state.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        Ok(transaction)
    }

    /// Commits or aborts a transaction for an EndTxn request older than version 5, which does not bump the producer
    /// epoch. If the transaction has already ended with the requested outcome, the request is treated as a retry and
    /// succeeds.
    fn end(&mut self, id: &str, end: &EndTxnArgs, now_ms: i64, step: &mut Step) -> TransactionResult {
        let transaction = self.ids.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if transaction.producer.id != end.producer.id {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        if transaction.producer.epoch != end.producer.epoch {
            return Err(ErrorCode::ProducerFenced);
        }
        match transaction.state {
            State::Ongoing => Ok(TransactionReply::Producer(self.prepare(id, end, false, now_ms, step))),
            State::CompleteCommit if end.committed => Ok(TransactionReply::Producer(end.producer)),
            State::CompleteAbort if !end.committed => Ok(TransactionReply::Producer(end.producer)),
            State::PrepareCommit | State::PrepareAbort => Err(ErrorCode::ConcurrentTransactions),
            _ => Err(ErrorCode::InvalidTxnState),
        }
    }

    /// Handles EndTxn version 5 and later, which ends the transaction and bumps the producer epoch. A request that
    /// still carries the epoch from before the bump is recognized as a retry.
    fn end_and_bump(&mut self, id: &str, end: &EndTxnArgs, now_ms: i64, step: &mut Step) -> TransactionResult {
        let transaction = self.ids.get(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        let current = transaction.producer;
        let is_retry_after_rotation = transaction.previous_id == end.producer.id
            && end.producer.epoch == LAST_EPOCH
            && current.epoch == 0
            && transaction.state.is_idle();
        // A completed transaction has epoch `i16::MAX` only if its producer was fenced.
        let is_retry_after_bump = current.epoch == end.producer.epoch.saturating_add(1)
            && current.id == end.producer.id
            && current.epoch != i16::MAX;
        // An older client's EndTxn does not bump the epoch. In that case the higher epoch belongs to a producer that
        // replaced this one.
        let is_retry = transaction.bumps_epoch && (is_retry_after_bump || is_retry_after_rotation);
        // Check this first: the client may already use the epoch or producer id that results from the EndTxn in
        // progress.
        if transaction.state.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        if current.id != end.producer.id && !is_retry_after_rotation {
            return Err(ErrorCode::InvalidProducerIdMapping);
        }
        let is_current = current == end.producer;
        match transaction.state {
            State::Ongoing if is_current => Ok(TransactionReply::Producer(self.prepare(id, end, true, now_ms, step))),
            State::CompleteCommit | State::CompleteAbort if is_retry => {
                let same = (transaction.state == State::CompleteCommit) == end.committed;
                if same { Ok(TransactionReply::Producer(current)) } else { Err(ErrorCode::InvalidTxnState) }
            }
            // An abort without an open transaction still bumps the epoch, which fences any batches still in flight.
            State::Empty | State::CompleteCommit | State::CompleteAbort if is_current && !end.committed => {
                Ok(TransactionReply::Producer(self.prepare(id, end, true, now_ms, step)))
            }
            State::Empty | State::CompleteCommit | State::CompleteAbort if is_current => {
                Err(ErrorCode::InvalidTxnState)
            }
            _ => Err(ErrorCode::ProducerFenced),
        }
    }

    /// Records the client's commit or abort decision. Returns the producer id and epoch for its next transaction.
    fn prepare(&mut self, id: &str, end: &EndTxnArgs, bumps_epoch: bool, now_ms: i64, step: &mut Step) -> Producer {
        let mut transaction = self.existing(id);
        transaction.prepare(end.committed, bumps_epoch, end.spare_id, now_ms);
        let next = match transaction.next_id {
            -1 => transaction.producer,
            next => Producer { id: next, epoch: 0 },
        };
        self.put_prepared(id, transaction, now_ms, step);
        next
    }

    fn abort_and_fence(&mut self, id: &str, now_ms: i64, step: &mut Step) {
        let mut transaction = self.existing(id);
        transaction.fence(now_ms);
        self.put_prepared(id, transaction, now_ms, step);
    }

    /// Stores and logs a transaction that has entered `PrepareCommit` or `PrepareAbort`, and asks the caller to send
    /// its markers. A transaction without partitions needs no markers and completes immediately.
    fn put_prepared(&mut self, id: &str, mut transaction: Transaction, now_ms: i64, step: &mut Step) {
        if transaction.partitions.is_empty() {
            step.records.push(self.record_of(id, &transaction));
            transaction.complete(now_ms);
        } else {
            step.markers.push(markers(id, &transaction));
        }
        self.put(id, transaction, step);
    }

    /// Returns true if the transaction of `id` has been decided and waits for its markers.
    pub fn is_completing(&self, id: &str) -> bool {
        self.ids.get(id).is_some_and(|found| found.state.is_prepared())
    }

    /// Returns true if a transaction is still waiting for the commit or abort markers in `wanted` to be written. Its
    /// producer, outcome and partitions must match exactly.
    pub(crate) fn needs_markers(&self, wanted: &Markers) -> bool {
        let id = &wanted.transactional_id;
        self.ids.get(id).is_some_and(|found| found.state.is_prepared() && markers(id, &found) == *wanted)
    }

    /// Completes a transaction after its commit or abort markers have become durable in all its partitions. Does
    /// nothing if the transaction is no longer waiting for these markers.
    pub(crate) fn on_markers_written(&mut self, context: &mut Context<'_>, written: &Markers) -> Step {
        self.update_clock_offset(context);
        let mut step = Step::default();
        if self.needs_markers(written) {
            let mut transaction = self.existing(&written.transactional_id);
            transaction.complete(context.wall_clock_ms);
            self.put(&written.transactional_id, transaction, &mut step);
        }
        step
    }

    fn put(&mut self, id: &str, transaction: Transaction, step: &mut Step) {
        step.records.push(self.record_of(id, &transaction));
        self.replace(id, Some(transaction));
    }

    fn existing(&self, id: &str) -> Transaction {
        self.ids.get(id).expect("the caller checked that the transactional id exists").into_owned()
    }

    /// Sets the state of `id` in memory, or removes the id if `new` is `None`.
    fn replace(&mut self, id: &str, new: Option<Transaction>) {
        let deadline = new.as_ref().and_then(Transaction::deadline);
        if let Some(deadline) = self.ids.replace(id, new).and_then(|old| old.deadline()) {
            self.deadlines.remove(&(deadline, id.to_owned()));
        }
        self.deadlines.extend(deadline.map(|deadline| (deadline, id.to_owned())));
    }

    /// Returns one page of a listing. A page covers a limited number of ids, so that other requests do not wait long.
    fn list(
        &self,
        states: &BTreeSet<State>,
        producer_ids: &BTreeSet<i64>,
        older_than_ms: i64,
        after: Option<&str>,
        now_ms: i64,
    ) -> TransactionReply {
        let matches_filters = |transaction: &Transaction| {
            (states.is_empty() || states.contains(&transaction.state))
                && (producer_ids.is_empty() || producer_ids.contains(&transaction.producer.id))
                && (older_than_ms < 0 || now_ms.saturating_sub(transaction.started_ms) > older_than_ms)
        };
        let ids: Box<dyn Iterator<Item = _>> = match states.is_empty() || states.iter().any(|state| state.is_idle()) {
            true => Box::new(self.ids.iter_after(after)),
            false => Box::new(self.ids.in_progress_after(after)),
        };
        let (mut transactions, mut bytes) = (Vec::new(), 0);
        for (count, (id, transaction)) in (1..).zip(ids) {
            if matches_filters(&transaction) {
                transactions.push((id.to_string(), transaction.producer, transaction.state));
            }
            bytes += id.len();
            if count >= SNAPSHOT_STEP_ITEMS || bytes >= SNAPSHOT_STEP_BYTES {
                return TransactionReply::Listed { transactions, resume_after: Some(id.into_owned()) };
            }
        }
        TransactionReply::Listed { transactions, resume_after: None }
    }

    /// Runs the coordinator's timed work:
    /// - Resends the markers of commits and aborts that were unfinished when the log was loaded.
    /// - Aborts transactions that have timed out, until the step is full.
    /// - Expires idle transactional ids.
    /// - Starts or continues a snapshot of the coordinator's state, if one is due.
    pub(crate) fn tick(&mut self, context: &mut Context<'_>) -> Step {
        self.update_clock_offset(context);
        let mut step = Step::default();
        if !context.has_space {
            return step;
        }
        let now_ms = context.wall_clock_ms;
        for id in std::mem::take(&mut self.resumed) {
            let found = self.ids.get(&id).filter(|transaction| transaction.state.is_prepared());
            match found.map(Cow::into_owned) {
                Some(transaction) if !transaction.partitions.is_empty() => {
                    step.markers.push(markers(&id, &transaction))
                }
                Some(mut transaction) => {
                    transaction.complete(now_ms);
                    self.put(&id, transaction, &mut step);
                }
                None => {}
            }
        }
        while let Some((_, id)) = self.deadlines.first().filter(|(deadline, _)| *deadline <= now_ms).cloned() {
            if step.is_full() {
                break;
            }
            self.abort_and_fence(&id, now_ms, &mut step);
        }
        if context.now_ms >= self.next_expiry_ms {
            let has_more = !context.clock_is_suspect && self.continue_expiry(now_ms, &mut step);
            self.next_expiry_ms = context.now_ms + if has_more { 1 } else { EXPIRY_INTERVAL_MS };
        }
        if self.snapshots.is_due(context.now_ms) {
            self.continue_snapshot(context.now_ms, &mut step);
        }
        step
    }

    /// Tells the coordinator that `records` were appended to its log, starting at `first_offset`. It tracks the log's
    /// size to decide when to write the next snapshot of its state.
    pub(crate) fn on_appended(&mut self, first_offset: i64, records: &[Record]) {
        for (offset, record) in (first_offset..).zip(records) {
            self.snapshots.track_record(offset, record.size_bytes());
        }
    }

    /// Writes the next few records of a snapshot. If none is in progress, first starts one, provided that the log has
    /// grown enough.
    ///
    /// A snapshot appends the current state of every transactional id to the log, so that older records can be deleted.
    fn continue_snapshot(&mut self, now_ms: u64, step: &mut Step) {
        if !self.snapshots.is_running() {
            if !self.snapshots.begin(self.ids.record_bytes()) {
                return;
            }
            self.written = None;
        }
        let mut chunk = self.snapshots.next_chunk();
        let after = self.written.clone();
        let mut left = self.ids.iter_after(after.as_deref()).peekable();
        while let Some((id, transaction)) = left.next_if(|_| !chunk.is_full()) {
            chunk.count_visit();
            chunk.push(step, self.record_of(&id, &transaction));
            self.written = Some(id.into_owned());
        }
        let progress = if left.peek().is_some() { SnapshotProgress::More } else { SnapshotProgress::Complete };
        self.snapshots.finish_chunk(now_ms, progress, step);
    }

    /// Removes the expired ids among the next few. Returns true if the scan has more ids to check.
    fn continue_expiry(&mut self, now_ms: i64, step: &mut Step) -> bool {
        let (mut chunk, mut expired) = (self.snapshots.next_chunk(), Vec::new());
        let after = self.expiry_cursor.take();
        for (id, transaction) in self.ids.iter_after(after.as_deref()) {
            chunk.count_visit();
            let idle_ms = now_ms.saturating_sub(transaction.updated_ms);
            if transaction.state.is_idle() && idle_ms >= self.config.id_expiration_ms {
                chunk.push(step, tombstone(&id));
                expired.push(id.to_string());
            }
            if chunk.is_full() {
                self.expiry_cursor = Some(id.into_owned());
                break;
            }
        }
        expired.iter().for_each(|id| self.replace(id, None));
        self.expiry_cursor.is_some()
    }

    /// Returns the monotonic time in milliseconds at which [`TransactionCoordinator::tick`] should next be called, or
    /// `None` if nothing is scheduled.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        if !self.resumed.is_empty() {
            return Some(0);
        }
        let timeout = self
            .deadlines
            .first()
            .map(|(deadline, _)| u64::try_from(deadline.saturating_sub(self.wall_ahead_ms)).unwrap_or(0));
        let expiry = (!self.ids.is_empty()).then_some(self.next_expiry_ms);
        timeout.into_iter().chain(expiry).chain(self.snapshots.next_deadline()).min()
    }
}

/// The parameters for adding partitions to a transaction.
struct AddPartitionsArgs {
    partitions: Partitions,
    bumps_epoch: bool,
    /// The maximum size of a record in the transaction log, in bytes. One record lists all of a transaction's
    /// partitions, so this limits how many can be added.
    max_record_bytes: usize,
}

/// The parameters for committing or aborting a transaction.
struct EndTxnArgs {
    producer: Producer,
    committed: bool,
    spare_id: i64,
}

/// Returns true if an InitProducerId request may obtain a new epoch for this transactional id (Kafka's
/// `isValidProducerId`). `expected` is the producer id and epoch that the client sent.
fn may_init(transaction: &Transaction, expected: Producer) -> bool {
    transaction.producer.epoch == NO_EPOCH
        || expected.id == transaction.producer.id
        || (expected.id == transaction.previous_id && expected.epoch >= LAST_EPOCH)
}

/// Chooses the producer id and epoch with which to answer an InitProducerId request.
///
/// Also returns the previous epoch, or −1 for none. The caller stores it to recognize a retry of the request.
fn next_producer(
    transaction: &Transaction,
    expected: Option<Producer>,
    spare_id: i64,
    is_suspect: bool,
) -> Result<(Producer, i16), ErrorCode> {
    let current = transaction.producer;
    let matches = expected.is_none_or(|expected| expected.epoch == current.epoch);
    let last_epoch = if expected.is_some() { current.epoch } else { NO_EPOCH };
    if (transaction.is_exhausted() || is_suspect) && matches {
        return Ok((Producer { id: spare_id, epoch: 0 }, last_epoch));
    }
    if matches || current.epoch == NO_EPOCH {
        return Ok((Producer { id: current.id, epoch: current.epoch + 1 }, last_epoch));
    }
    // This is a retry after a lost response if no other epoch has been assigned since.
    let is_retry = expected.is_some_and(|expected| expected.epoch == transaction.last_epoch);
    if is_retry { Ok((current, transaction.last_epoch)) } else { Err(ErrorCode::ProducerFenced) }
}

/// Builds the commit or abort markers to write to the partitions of a transaction that is in `PrepareCommit` or
/// `PrepareAbort`.
fn markers(id: &str, transaction: &Transaction) -> Markers {
    Markers {
        transactional_id: id.to_owned(),
        producer: transaction.producer,
        committed: transaction.state == State::PrepareCommit,
        bumped: transaction.bumps_epoch,
        partitions: transaction.partitions.clone(),
    }
}

fn all_partitions(partitions: Partitions) -> Vec<(String, i32, ErrorCode)> {
    let each = |(topic, indexes): (String, BTreeSet<i32>)| {
        indexes.into_iter().map(move |index| (topic.clone(), index, ErrorCode::None))
    };
    partitions.into_iter().flat_map(each).collect()
}

fn uniform_reply(partitions: Partitions, error: ErrorCode) -> TransactionReply {
    let mut results = all_partitions(partitions);
    results.iter_mut().for_each(|(_, _, result)| *result = error);
    TransactionReply::Partitions(results)
}
