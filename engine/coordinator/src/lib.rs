//! The state machines that track clients: groups, transactions, share partitions and fetch sessions.
//!
//! They do no I/O and read no clock. They must not know logs, shards or the metadata image: the shard passes in the
//! time and the topics, and appends the records that they return.
//!
//! Start from [`StateMachine`], which turns a [`Request`] into a [`Step`].
//!
//! Each coordinator serves one partition of an internal topic. Its state consists of that partition's records, replayed
//! in order, and the requests that are still waiting for a response. Handling a request yields a `Step`: records to
//! append and responses to send.
//!
//! The driver (the caller, which does the I/O) must send a response only after all records appended before it are
//! durable, so that clients never see state that a crash could undo. If an append fails, the driver discards the state
//! machine and rebuilds it by replay; there is no other rollback.
//!
//! The records of one step are limited. A request whose records would exceed `Context::max_step_bytes` is refused
//! before they are built. Work that must not be refused, such as a deletion, stops when `Step::is_full` and continues
//! in a further step.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod fetching;
pub mod group;
pub mod ids;
pub(crate) mod offsets;
pub mod pattern;
pub mod share_state;
pub mod sharing;
mod snapshots;
#[cfg(test)]
mod test_topics;
mod topics;
pub mod transaction;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use engine_runtime::ids::{CoordinatorKind, SHARE_TOPIC, TRANSACTION_TOPIC};
use engine_runtime::limits::{INCREMENTAL_STEP_BYTES, MAX_STEP_BYTES};
use engine_runtime::link::field::fields;
use engine_runtime::stats::limits::Limit;
use group::baselines::NewBaselines;
use group::config::GroupConfig;
use group::consumer::regexes::{LookupMode, RegexLookup, ResolvedRegex};
use group::{GroupCoordinator, GroupReply, GroupRequest};
use share_state::{ShareAction, ShareConfig, ShareCoordinator, ShareReply, ShareRequest};
pub use topics::{TopicInfo, Topics};
use transaction::{TransactionConfig, TransactionCoordinator, TransactionReply, TransactionRequest};
use wire::protocol::{DecodeError, ErrorCode, Uuid};

/// Maximum length in bytes of the prefix of a generated member id, which then has 512 bytes. The prefix is the client
/// id or group instance id.
const MAX_MEMBER_ID_PREFIX_BYTES: usize = 475;

/// A number that matches a coordinator's reply to its request. The caller gives each request a unique number, and
/// receives exactly one reply for it.
pub type Ticket = u64;

/// Maps a group id or transactional id to a partition of an internal topic with `partitions` partitions. Uses Java's
/// `String.hashCode`, as Kafka's clients and tools do.
pub fn partition_of(key: &str, partitions: usize) -> i32 {
    let hash = key.encode_utf16().fold(0i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Like Kafka's `Utils.abs`: `i32::MIN` maps to zero.
    let positive = hash.checked_abs().unwrap_or(0);
    positive % i32::try_from(partitions.max(1)).expect("a topic's partition count fits in an i32")
}

/// The external inputs that a coordinator needs to handle a request or timer: time, topic metadata, resource limits and
/// randomness.
pub struct Context<'a> {
    /// Monotonic time in milliseconds, used for deadlines.
    pub now_ms: u64,
    /// Milliseconds since the Unix epoch, used for timestamps in records.
    pub wall_clock_ms: i64,
    /// True if the wall clock jumped recently and may be wrong. While this is set, nothing is deleted because of its
    /// age, such as old committed offsets.
    pub clock_is_suspect: bool,
    /// The topics that currently exist.
    pub topics: &'a dyn Topics,
    /// Whether there is disk space to append records. If not, operations that need to write are rejected or postponed.
    pub has_space: bool,
    /// Maximum size of a record's key plus value, in bytes. An operation that needs a larger record is rejected.
    pub max_record_bytes: usize,
    /// Bytes by which the coordinator's in-memory state may still grow. A request that needs more is rejected with
    /// COORDINATOR_LOAD_IN_PROGRESS, which clients retry.
    pub memory_left: usize,
    /// Bytes of the coordinator's remaining memory, `memory_left`, that only existing clients may use. This keeps them
    /// working however many new clients arrive.
    pub reserved_memory: usize,
    /// Returns 64 random bits per call.
    pub random: &'a mut dyn FnMut() -> u64,
}

impl Context<'_> {
    /// Subtracts the memory reserved for existing clients from `memory_left`. Called before handling a request from a
    /// new client, so that new clients cannot starve existing ones.
    fn exclude_reserved_memory(&mut self) {
        self.memory_left = self.memory_left.saturating_sub(self.reserved_memory);
    }

    /// Returns the most bytes of records that a request may produce, unless it continues in further steps.
    fn max_step_bytes(&self) -> usize {
        MAX_STEP_BYTES.max(self.max_record_bytes.saturating_mul(2))
    }

    /// Generates a member id of the form `name-UUID`. A long name is shortened.
    pub(crate) fn member_id(&mut self, name: &str) -> String {
        let mut prefix = &name[..name.floor_char_boundary(MAX_MEMBER_ID_PREFIX_BYTES)];
        if ids::are_unlimited() {
            // The id must still fit in a protocol string.
            prefix = &name[..name.floor_char_boundary(32_000)];
        }
        [prefix, &self.random_id()].join("-")
    }

    /// Returns a random id in the format of Java's `UUID.randomUUID`.
    pub(crate) fn random_id(&mut self) -> String {
        let (high, low) = ((self.random)(), (self.random)());
        let (high, low) = (high & !0xf000 | 0x4000, low & !(0b11 << 62) | 0b10 << 62);
        let (a, b, c) = (high >> 32, high >> 16 & 0xffff, high & 0xffff);
        format!("{a:08x}-{b:04x}-{c:04x}-{:04x}-{:012x}", low >> 48, low & 0xffff_ffff_ffff)
    }
}

/// A record to append to the coordinator's log. A record without a value is a tombstone for its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key, in Kafka's format.
    pub key: Bytes,
    /// The value, in Kafka's format. `None` for a tombstone.
    pub value: Option<Bytes>,
}

impl Record {
    /// Maximum bytes that a record needs besides its key and value: lengths, attributes, timestamp, offset and headers.
    const OVERHEAD: usize = 32;

    /// Returns an upper limit on the record's size in the log, in bytes.
    pub fn size_bytes(&self) -> usize {
        Record::size_of(&self.key, self.value.as_deref())
    }

    fn size_of(key: &[u8], value: Option<&[u8]>) -> usize {
        key.len() + value.map_or(0, <[u8]>::len) + Record::OVERHEAD
    }
}

/// The id and epoch of a transactional producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Producer {
    /// The producer id.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
}
fields!(Producer { id, epoch });

/// The commit or abort markers to write to every partition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Markers {
    /// The transactional id that owns the transaction.
    pub transactional_id: String,
    /// The producer id and epoch to write in the markers.
    pub producer: Producer,
    /// True for a commit, false for an abort.
    pub committed: bool,
    /// Whether the producer's epoch was incremented when the transaction ended. Transaction version 2 does this for
    /// every transaction.
    pub bumped: bool,
    /// The partitions that need a marker, by topic name.
    pub partitions: BTreeMap<String, BTreeSet<i32>>,
}

/// The I/O that a coordinator asks its caller to perform, such as records to append and replies to send. It is returned
/// after handling a request, a timeout or a topic change.
#[derive(Debug, Default)]
pub struct Step {
    /// The records that the caller must now append to the coordinator's log, in order. The coordinator has already
    /// applied them to its in-memory state.
    pub records: Vec<Record>,
    /// The producer whose transaction the records belong to. `None` for non-transactional records.
    pub producer: Option<Producer>,
    /// Replies to send once `records` and all earlier records are durable, each with the id of its request.
    pub replies: Vec<(Ticket, Reply)>,
    /// The limit on a group's size that rejected the request, if any. Only metrics use it.
    pub reached_limit: Option<Limit>,
    /// Transaction markers to write once `records` and all earlier records are durable. When the markers are durable
    /// too, the caller must call [`StateMachine::on_markers_written`].
    pub markers: Vec<Markers>,
    /// The first log offset needed to reload the coordinator's state. The log before it may be deleted once `records`
    /// and all earlier records are durable.
    pub first_needed_offset: Option<i64>,
    /// The baselines whose offsets the caller should report with [`GroupRequest::SetBaselines`], before it sends
    /// `replies`.
    pub new_baselines: Vec<NewBaselines>,
    /// The remainder of a request that has filled the step. The caller must handle it next, and its reply answers the
    /// original request.
    pub continuation: Option<GroupRequest>,
    /// The number of `records` that [`Step::size_bytes`] has measured, and their size.
    measured: Cell<(usize, usize)>,
}

impl Step {
    /// Returns the size of the records so far, in bytes.
    pub fn size_bytes(&self) -> usize {
        let (count, bytes) = self.measured.get();
        let bytes = bytes + self.records[count..].iter().map(Record::size_bytes).sum::<usize>();
        self.measured.set((self.records.len(), bytes));
        bytes
    }

    /// Returns true if incremental work must stop adding records. Such work may be unfinished if this is true
    /// afterwards.
    pub fn is_full(&self) -> bool {
        self.size_bytes() >= INCREMENTAL_STEP_BYTES
    }

    /// Returns a coordinator output that appends no records and rejects the request identified by `ticket` with
    /// `error`.
    pub(crate) fn rejected(ticket: Ticket, error: ErrorCode) -> Step {
        let mut step = Step::default();
        step.reply(ticket, error);
        step
    }

    /// Queues the reply to the request identified by `ticket`.
    pub(crate) fn reply(&mut self, ticket: Ticket, reply: impl Into<Reply>) {
        self.replies.push((ticket, reply.into()));
    }
}

/// A request to a coordinator. May be sent between cores.
#[derive(Debug)]
pub enum Request {
    /// A request to the group coordinator.
    Group(GroupRequest),
    /// A request to the transaction coordinator.
    Transaction(TransactionRequest),
    /// A request to the share coordinator.
    Share(ShareRequest),
}

impl Request {
    /// Returns true if the request may be handled immediately even while writes to the coordinator's log are backed up.
    /// This holds for requests that normally write no records, such as heartbeats.
    pub fn bypasses_backpressure(&self) -> bool {
        match self {
            Request::Group(request) => request.bypasses_backpressure(),
            Request::Transaction(request) => request.bypasses_backpressure(),
            Request::Share(request) => matches!(request.action, ShareAction::Summarize),
        }
    }

    /// Attaches the topics that match a consumer's subscription regex to its heartbeat request. `result` comes from the
    /// lookup returned by [`StateMachine::regex_lookup`].
    pub fn attach_resolved_regex(&mut self, result: ResolvedRegex) {
        if let Request::Group(GroupRequest::ConsumerHeartbeat { resolved_regex, .. }) = self {
            *resolved_regex = Some(Box::new(result));
        }
    }
}

/// A coordinator's reply to a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A reply from the group coordinator.
    Group(GroupReply),
    /// A reply from the transaction coordinator.
    Transaction(TransactionReply),
    /// A reply from the share coordinator.
    Share(ShareReply),
    /// The whole request failed: the coordinator is loading, is on another broker or could not write, or the request is
    /// invalid. The caller builds the API-specific error response.
    Rejected(ErrorCode),
}

impl Reply {
    /// Returns the total size in bytes of the member subscriptions in a JoinGroup reply, or of the assignment in a
    /// SyncGroup reply. Returns 0 for other replies. A single subscription or assignment can be as large as a megabyte.
    pub fn member_data_bytes(&self) -> usize {
        match self {
            Reply::Group(GroupReply::Join(joined)) => joined.members.iter().map(|member| member.metadata.len()).sum(),
            Reply::Group(GroupReply::Sync(synced)) => synced.assignment.len(),
            Reply::Group(GroupReply::StreamsHeartbeat(reply)) => reply.endpoint_bytes,
            _ => 0,
        }
    }
}

impl From<GroupReply> for Reply {
    fn from(reply: GroupReply) -> Reply {
        Reply::Group(reply)
    }
}

impl From<ErrorCode> for Reply {
    fn from(error: ErrorCode) -> Reply {
        Reply::Rejected(error)
    }
}

/// The configuration of all coordinators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// By how many bytes the log of a group or transaction coordinator may grow before a snapshot is written. A
    /// snapshot appends the coordinator's whole state to the log again, so that older records can be deleted.
    pub snapshot_after_bytes: u64,
    /// Group coordinator settings.
    pub group: GroupConfig,
    /// Transaction coordinator settings.
    pub transaction: TransactionConfig,
    /// Share coordinator settings.
    pub share: ShareConfig,
}

/// The coordinator state machine for one partition of an internal topic.
pub enum StateMachine {
    /// Manages groups and committed offsets.
    Group(Box<GroupCoordinator>),
    /// Manages transactional ids.
    Transaction(Box<TransactionCoordinator>),
    /// Manages the state of share partitions.
    Share(Box<ShareCoordinator>),
}

impl StateMachine {
    /// Creates an empty state machine, ready for log replay.
    pub fn new(kind: CoordinatorKind, config: &Config) -> StateMachine {
        match kind {
            CoordinatorKind::Group => {
                StateMachine::Group(Box::new(GroupCoordinator::new(config.group.clone(), config.snapshot_after_bytes)))
            }
            CoordinatorKind::Transaction => {
                let (config, after_bytes) = (config.transaction.clone(), config.snapshot_after_bytes);
                StateMachine::Transaction(Box::new(TransactionCoordinator::new(config, after_bytes)))
            }
            CoordinatorKind::Share => StateMachine::Share(Box::new(ShareCoordinator::new(config.share.clone()))),
        }
    }

    /// Applies one record of the partition's log. Records must be passed in log order.
    ///
    /// # Errors
    /// Fails if the record cannot be decoded. The record then has no effect.
    pub fn replay(
        &mut self,
        offset: i64,
        producer: Option<Producer>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), DecodeError> {
        match self {
            StateMachine::Group(groups) => groups.replay(offset, producer, key, value),
            StateMachine::Transaction(transactions) => transactions.replay(offset, key, value),
            StateMachine::Share(shares) => shares.replay(offset, key, value),
        }
    }

    /// Notifies the coordinator that the records it last produced were appended to its log at consecutive offsets,
    /// starting at `first_offset`.
    pub fn on_appended(&mut self, first_offset: i64, records: &[Record]) {
        match self {
            StateMachine::Group(groups) => groups.on_appended(first_offset, records),
            StateMachine::Transaction(transactions) => transactions.on_appended(first_offset, records),
            StateMachine::Share(shares) => shares.on_appended(first_offset, records),
        }
    }

    /// Handles a transaction marker in the coordinator's log, by committing or discarding the consumer offsets that
    /// `producer_id` wrote in that transaction. Called both during log replay and for markers appended later.
    pub fn on_transaction_ended(&mut self, producer_id: i64, committed: bool) {
        match self {
            StateMachine::Group(groups) => groups.on_transaction_ended(producer_id, committed),
            // These logs contain no transactional records.
            StateMachine::Transaction(_) | StateMachine::Share(_) => {}
        }
    }

    /// Tells the coordinator, while it replays its log, that records were lost at the current position. Only the
    /// transaction coordinator acts on this.
    pub fn replay_loss(&mut self) {
        match self {
            StateMachine::Transaction(transactions) => transactions.replay_loss(),
            // Falling back to older offsets or share state only makes clients read records again.
            StateMachine::Group(_) | StateMachine::Share(_) => {}
        }
    }

    /// Notifies the coordinator that the transaction markers it requested are durable on all their partitions.
    pub fn on_markers_written(&mut self, context: &mut Context<'_>, markers: &Markers) -> Step {
        match self {
            StateMachine::Group(_) | StateMachine::Share(_) => Step::default(),
            StateMachine::Transaction(transactions) => transactions.on_markers_written(context, markers),
        }
    }

    /// Reports that log replay is complete, and starts the timers that the loaded state needs.
    pub fn on_loaded(&mut self, context: &mut Context<'_>) {
        match self {
            StateMachine::Group(groups) => groups.on_loaded(context),
            StateMachine::Transaction(transactions) => transactions.on_loaded(context),
            StateMachine::Share(shares) => shares.on_loaded(context),
        }
    }

    /// Prepares a search for the topics that match the subscription regex of a consumer's heartbeat. Returns `None` if
    /// `request` needs no search.
    ///
    /// The caller runs the search in one of two ways, as the returned mode says:
    /// - Before handling the request. It then [attaches the result to the request](Request::attach_resolved_regex).
    /// - In the background. It then [stores the result later](StateMachine::store_resolved_regex).
    pub fn regex_lookup(&mut self, now_ms: u64, request: &Request) -> Option<(RegexLookup, LookupMode)> {
        match (self, request) {
            (StateMachine::Group(groups), Request::Group(request)) => groups.regex_lookup(now_ms, request),
            _ => None,
        }
    }

    /// Stores the topics that match a subscription regex, as found by a background lookup from
    /// [`StateMachine::regex_lookup`].
    pub fn store_resolved_regex(&mut self, resolved_regex: ResolvedRegex, memory_left: usize) {
        if let StateMachine::Group(groups) = self {
            groups.store_resolved_regex(resolved_regex, memory_left);
        }
    }

    /// Handles a request and returns the records to append and the replies to send. The reply to this request is tagged
    /// with `ticket`; if the request has to wait, a later call returns it.
    pub fn handle(&mut self, context: &mut Context<'_>, ticket: Ticket, request: Request) -> Step {
        if let Err(error) = request.check_ids() {
            return Step::rejected(ticket, error);
        }
        match (self, request) {
            (StateMachine::Group(groups), Request::Group(request)) => groups.handle(context, ticket, request),
            (StateMachine::Transaction(transactions), Request::Transaction(request)) => {
                transactions.handle(context, ticket, request)
            }
            (StateMachine::Share(shares), Request::Share(request)) => shares.handle(context, ticket, request),
            (StateMachine::Group(_) | StateMachine::Transaction(_) | StateMachine::Share(_), _) => {
                Step::rejected(ticket, ErrorCode::NotCoordinator)
            }
        }
    }

    /// Notifies the coordinator that the cluster's topics, given in `context.topics`, have changed. `removed` lists the
    /// deleted topics by name and id. `None` means that the caller does not know which were deleted.
    ///
    /// If the step [is full](Step::is_full), the caller must repeat the call.
    pub fn topics_changed(&mut self, context: &mut Context<'_>, removed: Option<&[(String, Uuid)]>) -> Step {
        match self {
            StateMachine::Group(groups) => groups.topics_changed(context, removed),
            StateMachine::Transaction(_) => Step::default(),
            StateMachine::Share(shares) => shares.topics_changed(context),
        }
    }

    /// Returns true if the transaction coordinator is still waiting for exactly these commit or abort markers to be
    /// written. Always false for other coordinators.
    pub fn needs_markers(&self, markers: &Markers) -> bool {
        match self {
            StateMachine::Transaction(transactions) => transactions.needs_markers(markers),
            StateMachine::Group(_) | StateMachine::Share(_) => false,
        }
    }

    /// Processes expired timers. Calling this before the next deadline is harmless.
    pub fn tick(&mut self, context: &mut Context<'_>) -> Step {
        match self {
            StateMachine::Group(groups) => groups.tick(context),
            StateMachine::Transaction(transactions) => transactions.tick(context),
            StateMachine::Share(shares) => shares.tick(context),
        }
    }

    /// Returns an upper limit on the size of the in-memory state, in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self {
            StateMachine::Group(groups) => groups.memory_bytes(),
            StateMachine::Transaction(transactions) => transactions.memory_bytes(),
            StateMachine::Share(shares) => shares.memory_bytes(),
        }
    }

    /// Returns when [`StateMachine::tick`] should next be called, on the clock of [`Context::now_ms`].
    pub fn next_deadline(&self) -> Option<u64> {
        match self {
            StateMachine::Group(groups) => groups.next_deadline(),
            StateMachine::Transaction(transactions) => transactions.next_deadline(),
            StateMachine::Share(shares) => shares.next_deadline(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_of_matches_java_hash_code() {
        // "polygenelubricants" hashes to `i32::MIN`.
        for (key, partition) in [("", 0), ("a", 47), ("abc", 4), ("hello", 22), ("polygenelubricants", 0)] {
            assert_eq!(partition_of(key, 50), partition, "{key}");
        }
        assert_eq!(partition_of("x", 1), 0);
    }

    #[test]
    fn random_id_is_uuid_v4() {
        let mut bits = u64::MAX;
        let mut random = || {
            bits = !bits;
            bits
        };
        let topics = test_topics::TestTopics::default();
        let mut context = Context {
            now_ms: 0,
            wall_clock_ms: 0,
            clock_is_suspect: false,
            topics: &topics,
            has_space: true,
            max_record_bytes: 1 << 20,
            memory_left: usize::MAX,
            reserved_memory: 0,
            random: &mut random,
        };
        assert_eq!(context.random_id(), "00000000-0000-4000-bfff-ffffffffffff");
    }
}
