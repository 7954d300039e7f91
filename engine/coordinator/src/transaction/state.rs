//! The state of one transactional id (its producer and current transaction) and its log record.
//!
//! ```text
//! Empty, CompleteCommit, CompleteAbort --partitions added--> Ongoing
//! Ongoing --EndTxn--> PrepareCommit | PrepareAbort --markers written--> CompleteCommit | CompleteAbort
//! Ongoing --timeout, or a new producer--> PrepareAbort, with an epoch that fences the old producer
//! Empty, CompleteCommit, CompleteAbort --EndTxn(abort), transaction version 2--> PrepareAbort --> CompleteAbort
//! Empty, CompleteCommit, CompleteAbort --InitProducerId--> Empty
//! ```
//!
//! Kafka's in-memory PrepareEpochFence state is not needed, because one record both fences the producer and prepares
//! the abort. Invariant: only the Prepare states have markers to write, and they always reach a Complete state.

use std::collections::{BTreeMap, BTreeSet};

use wire::protocol::data::transaction_log_value::PartitionsSchema;
use wire::protocol::data::{TransactionLogKey, TransactionLogValue};
use wire::protocol::value::{decode_value, encode_key, encode_value};
use wire::protocol::{DecodeError, RecordData, Str};

use super::super::{Producer, Record};

/// The producer epoch value that means "no epoch has been assigned".
pub(crate) const NO_EPOCH: i16 = -1;
/// The highest producer epoch that a client can be given. It is one below `i16::MAX`, so that the epoch can still be
/// bumped for the marker that ends the client's transaction.
pub const LAST_EPOCH: i16 = i16::MAX - 1;

/// The schema version in which `TransactionLogValue` records are written. Version 1 has tagged fields, and Kafka uses
/// it from `transaction.version` 1 on.
const VALUE_VERSION: i16 = 1;
/// The `transaction.version` from which every transaction gets its own epoch (KIP-890).
const EPOCH_BUMP_TRANSACTION_VERSION: i16 = 2;

/// The state of a transaction. The discriminants are the codes stored in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum State {
    /// No transaction has started since InitProducerId.
    Empty = 0,
    /// The transaction is open and has partitions.
    Ongoing = 1,
    /// The commit is decided, and its markers are being written.
    PrepareCommit = 2,
    /// The abort is decided, and its markers are being written.
    PrepareAbort = 3,
    /// All markers of the commit are durable.
    CompleteCommit = 4,
    /// All markers of the abort are durable.
    CompleteAbort = 5,
    /// Kafka's state for a transactional id that is being removed. Corelog never writes it.
    Dead = 6,
    /// Kafka's state for a producer that is being fenced. Corelog never writes it.
    PrepareEpochFence = 7,
}

impl State {
    /// All transaction states.
    pub(crate) const ALL: [State; 8] = [
        State::Empty,
        State::Ongoing,
        State::PrepareCommit,
        State::PrepareAbort,
        State::CompleteCommit,
        State::CompleteAbort,
        State::Dead,
        State::PrepareEpochFence,
    ];

    /// Returns Kafka's name for the state.
    pub fn name(self) -> &'static str {
        match self {
            State::Empty => "Empty",
            State::Ongoing => "Ongoing",
            State::PrepareCommit => "PrepareCommit",
            State::PrepareAbort => "PrepareAbort",
            State::CompleteCommit => "CompleteCommit",
            State::CompleteAbort => "CompleteAbort",
            State::Dead => "Dead",
            State::PrepareEpochFence => "PrepareEpochFence",
        }
    }

    /// Parses Kafka's name for a state.
    pub fn from_name(name: &str) -> Option<State> {
        State::ALL.into_iter().find(|state| state.name() == name)
    }

    /// Returns true if the outcome is decided and its markers are being written.
    pub(crate) fn is_prepared(self) -> bool {
        matches!(self, State::PrepareCommit | State::PrepareAbort)
    }

    /// Returns true if no transaction is open, being committed or being aborted.
    pub(crate) fn is_idle(self) -> bool {
        matches!(self, State::Empty | State::CompleteCommit | State::CompleteAbort)
    }
}

/// Partition indexes by topic name.
pub type Partitions = BTreeMap<String, BTreeSet<i32>>;

/// The state of one transactional id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The current producer id and epoch.
    pub producer: Producer,
    /// The producer epoch before the most recent bump, kept to recognize a retry of the request that caused the bump.
    /// It is −1 if requests with the old epoch must be rejected. Not persisted.
    pub last_epoch: i16,
    /// The producer id that this transactional id had before its current one, or −1 for none. The id is replaced when,
    /// for example, its epoch reaches the maximum.
    pub previous_id: i64,
    /// The producer id to switch to when the current commit or abort completes, or −1 to keep the id. A switch is
    /// needed when the producer epoch has reached its maximum.
    pub next_id: i64,
    /// How long a transaction may take, in milliseconds.
    pub timeout_ms: i32,
    /// The state of the current or last transaction.
    pub state: State,
    /// The partitions in the transaction, including the `__consumer_offsets` partitions that it commits offsets to.
    pub partitions: Partitions,
    /// The transaction's start time in milliseconds since the Unix epoch, or −1 if none has started.
    pub started_ms: i64,
    /// The time of the last state change, in milliseconds since the Unix epoch.
    pub updated_ms: i64,
    /// Whether the producer epoch is bumped at the end of every transaction, as in `transaction.version` 2.
    pub bumps_epoch: bool,
}

impl Transaction {
    /// Creates the state of a new transactional id, whose producer has no epoch yet.
    pub(crate) fn new(producer_id: i64, timeout_ms: i32, now_ms: i64) -> Transaction {
        Transaction {
            producer: Producer { id: producer_id, epoch: NO_EPOCH },
            last_epoch: NO_EPOCH,
            previous_id: -1,
            next_id: -1,
            timeout_ms,
            state: State::Empty,
            partitions: Partitions::new(),
            started_ms: -1,
            updated_ms: now_ms,
            bumps_epoch: false,
        }
    }

    /// Returns true if the producer epoch has reached its maximum. The producer must then get a new producer id instead
    /// of a higher epoch.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.producer.epoch >= LAST_EPOCH
    }

    /// Returns when the transaction times out, in milliseconds since the Unix epoch, or `None` if it is not ongoing.
    pub(crate) fn deadline(&self) -> Option<i64> {
        (self.state == State::Ongoing).then(|| self.started_ms.saturating_add(i64::from(self.timeout_ms)))
    }

    /// Installs the producer id and epoch assigned by InitProducerId, and resets the state to `Empty`.
    pub(crate) fn begin_epoch(&mut self, producer: Producer, last_epoch: i16, timeout_ms: i32, now_ms: i64) {
        assert!(self.state.is_idle(), "a new epoch starts only while no transaction is open");
        if producer.id != self.producer.id {
            self.previous_id = self.producer.id;
        }
        self.producer = producer;
        self.last_epoch = last_epoch;
        self.timeout_ms = timeout_ms;
        self.state = State::Empty;
        self.partitions.clear();
        self.started_ms = -1;
        self.updated_ms = now_ms;
    }

    /// Adds partitions, starting a transaction if none is open.
    pub(crate) fn add(&mut self, partitions: &Partitions, bumps_epoch: bool, now_ms: i64) {
        assert!(!self.state.is_prepared(), "partitions cannot be added to a prepared transaction");
        if self.state != State::Ongoing {
            self.state = State::Ongoing;
            self.started_ms = now_ms;
            self.partitions.clear();
        }
        for (topic, indexes) in partitions {
            self.partitions.entry(topic.clone()).or_default().extend(indexes);
        }
        self.bumps_epoch = bumps_epoch;
        self.updated_ms = now_ms;
    }

    /// Returns true if all `partitions` are in the transaction.
    pub(crate) fn contains_all(&self, partitions: &Partitions) -> bool {
        partitions.iter().all(|(topic, indexes)| {
            self.partitions.get(topic).is_some_and(|held| indexes.iter().all(|index| held.contains(index)))
        })
    }

    /// Moves the transaction to `PrepareCommit` or `PrepareAbort` for an EndTxn request.
    ///
    /// `spare_id` is an unused producer id. The producer switches to it if its epoch must be bumped but has reached the
    /// maximum.
    pub(crate) fn prepare(&mut self, commit: bool, bumps_epoch: bool, spare_id: i64, now_ms: i64) {
        assert!(!self.state.is_prepared(), "a transaction is prepared only once");
        assert!(!commit || self.state == State::Ongoing, "only an ongoing transaction can be committed");
        if self.state.is_idle() {
            self.started_ms = now_ms;
        }
        if bumps_epoch {
            self.next_id = if self.is_exhausted() { spare_id } else { -1 };
            self.last_epoch = self.producer.epoch;
            self.producer.epoch = self.producer.epoch.saturating_add(1);
        }
        self.state = if commit { State::PrepareCommit } else { State::PrepareAbort };
        self.bumps_epoch = bumps_epoch;
        self.updated_ms = now_ms;
    }

    /// Starts aborting the transaction, and bumps the epoch to fence its producer. Used when the transaction times out
    /// or a new producer takes over the transactional id.
    ///
    /// As in Kafka, a producer that only timed out can recover. Its next InitProducerId is treated as a retry and
    /// returns the bumped epoch. With transaction version 2, so is its next abort.
    ///
    /// A replaced producer cannot recover, because its successor bumps the epoch again.
    pub(crate) fn fence(&mut self, now_ms: i64) {
        assert_eq!(self.state, State::Ongoing, "only an ongoing transaction can be fenced");
        // The epoch after `LAST_EPOCH` is only for the marker, and a retry must not obtain it.
        self.last_epoch = if self.is_exhausted() { NO_EPOCH } else { self.producer.epoch };
        self.producer.epoch = self.producer.epoch.saturating_add(1);
        self.state = State::PrepareAbort;
        self.updated_ms = now_ms;
    }

    /// Moves the transaction from `PrepareCommit` to `CompleteCommit`, or from `PrepareAbort` to `CompleteAbort`.
    /// Called once its markers are durable.
    pub(crate) fn complete(&mut self, now_ms: i64) {
        assert!(self.state.is_prepared(), "only a prepared transaction can complete");
        self.state = if self.state == State::PrepareCommit { State::CompleteCommit } else { State::CompleteAbort };
        if self.next_id >= 0 {
            self.previous_id = self.producer.id;
            self.producer = Producer { id: self.next_id, epoch: 0 };
            self.next_id = -1;
        }
        self.partitions.clear();
        self.updated_ms = now_ms;
    }

    /// Returns the estimated size of the `__transaction_state` record that stores this transaction, in bytes.
    pub(crate) fn size_bytes(&self, transactional_id: &str) -> u64 {
        let partitions = self.partitions.iter().map(|(topic, indexes)| topic.len() + 4 * indexes.len() + 8);
        (transactional_id.len() + partitions.sum::<usize>() + 96) as u64
    }

    /// Encodes this transaction's state as a `__transaction_state` record.
    pub(crate) fn record(&self, transactional_id: &str) -> Record {
        let partitions = self.partitions.iter().map(|(topic, indexes)| PartitionsSchema {
            topic: Str::Borrowed(topic),
            partition_ids: indexes.iter().copied().collect(),
        });
        let value = TransactionLogValue {
            producer_id: self.producer.id,
            previous_producer_id: self.previous_id,
            next_producer_id: self.next_id,
            producer_epoch: self.producer.epoch,
            transaction_timeout_ms: self.timeout_ms,
            transaction_status: self.state as i8,
            transaction_partitions: (self.state != State::Empty).then(|| partitions.collect()),
            transaction_last_update_timestamp_ms: self.updated_ms,
            transaction_start_timestamp_ms: self.started_ms,
            client_transaction_version: if self.bumps_epoch { EPOCH_BUMP_TRANSACTION_VERSION } else { 0 },
            ..Default::default()
        };
        let value =
            encode_value(&value, VALUE_VERSION).expect("topic names came from a request, so they fit in a record");
        Record { key: key(transactional_id), value: Some(value) }
    }

    /// Decodes the state from a record value.
    ///
    /// # Errors
    /// Fails if the value is malformed, or if its state is unknown, `Dead` or `PrepareEpochFence`.
    pub(crate) fn decode(value: &[u8]) -> Result<Transaction, DecodeError> {
        let value: TransactionLogValue<'_> = decode_value(value)?;
        let found = State::ALL.into_iter().find(|state| *state as i8 == value.transaction_status);
        let state = found.filter(|state| !matches!(state, State::Dead | State::PrepareEpochFence));
        let unknown =
            DecodeError::UnsupportedVersion { name: "TransactionState", version: value.transaction_status.into() };
        let state = state.ok_or(unknown)?;
        let partitions = value.transaction_partitions.unwrap_or_default();
        let partitions =
            partitions.into_iter().map(|topic| (topic.topic.to_string(), topic.partition_ids.into_iter().collect()));
        Ok(Transaction {
            producer: Producer { id: value.producer_id, epoch: value.producer_epoch },
            last_epoch: NO_EPOCH,
            previous_id: value.previous_producer_id,
            next_id: value.next_producer_id,
            timeout_ms: value.transaction_timeout_ms,
            state,
            partitions: partitions.collect(),
            started_ms: value.transaction_start_timestamp_ms,
            updated_ms: value.transaction_last_update_timestamp_ms,
            bumps_epoch: value.client_transaction_version >= EPOCH_BUMP_TRANSACTION_VERSION,
        })
    }
}

/// Encodes the record key of a transactional id.
pub(crate) fn key(transactional_id: &str) -> bytes::Bytes {
    encode_key(&TransactionLogKey { transactional_id: Str::Borrowed(transactional_id) })
        .expect("the transactional id came from a request, so it fits in a record key")
}

/// Returns the tombstone that deletes a transactional id.
pub(crate) fn tombstone(transactional_id: &str) -> Record {
    Record { key: key(transactional_id), value: None }
}

/// The number at the start of each `__transaction_state` record key, which identifies the record's type.
pub(crate) const RECORD_TYPE: i16 = <TransactionLogKey<'_> as RecordData<'_>>::RECORD_TYPE;
