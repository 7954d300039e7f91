//! A partition on the core that owns it: its log, its leader's state, and who waits for it.
//!
//! This is where the log, which knows no clients, meets what a client may be told. Invariant: nothing at or
//! above the high watermark is shown, and the high watermark never passes the durable end; a reader of
//! committed records is shown nothing at or above the last stable offset.

use std::cell::RefCell;
use std::rc::Rc;

use super::message::{
    EpochEnded, Guard, ListedOffset, MarkerPart, ProducePart, Produced, ReadFrom, ReadPart, Verification,
    VerifyTransaction,
};
use super::purgatory::{PendingAwait, PendingProduce};
use super::replicas::{Replicated, view};
use super::role::Leader;
use super::storage::data_dirs::Home;
use crate::log::journal::Journal;
use crate::log::partition::SharedLog;
use crate::log::partition::config::{Compaction, LogConfig, Retention};
use crate::log::producers::state::{Incoming, SequenceCheck};
use crate::log::{Log, PartitionId};
use crate::metadata::configs::in_force::TopicConfig;
use crate::metadata::image::Topic;
use crate::metadata::is_internal;
use crate::protocol::ErrorCode;
use crate::record::batch::{BatchView, NO_SEQUENCE};
use crate::record::control::end_transaction_marker;
use crate::record::validate::{Append, Origin, Rejected};
use crate::record::{Codec, Scratch, TimestampType, TopicRules, Validated, validate};

/// A partition that this core has a replica of.
pub(crate) struct Partition {
    /// Its log.
    pub log: SharedLog,
    /// `topic-partition`, for messages.
    pub name: Rc<str>,
    /// `None` on a broker that is alone, and during a start.
    pub(super) replicated: Option<Box<Replicated>>,
    home: Home,
    role: Leader,
    rules: TopicRules,
    relaxed: bool,
    /// Whether records may be deleted at all (`cleanup.policy`).
    deletes: bool,
    /// Whether a coordinator keeps its state in it.
    is_internal: bool,
}

/// What a partition demands of batches.
pub(crate) struct BatchRules {
    /// The topic's configs.
    pub topic: TopicRules,
    /// `topic-partition`, for messages.
    name: Rc<str>,
}

impl BatchRules {
    /// The circumstances of an append by a Produce request of that version.
    pub(crate) fn append(&self, version: i16, now_ms: i64) -> Append<'_> {
        Append { origin: Origin::Client { produce_version: version }, now_ms, partition: &self.name }
    }

    /// Whether the check of a batch passes over the bytes that came alone, so that it costs no more than these.
    pub(crate) fn checks_at_once(&self, part: &ProducePart) -> bool {
        let codec = BatchView::parse(&part.records).ok().and_then(|batch| batch.attributes().codec());
        let compresses = self.topic.compression.is_some_and(|(target, _)| Some(target) != codec);
        !compresses && matches!(codec, None | Some(Codec::None))
    }

    /// Checks a batch's bytes.
    ///
    /// # Errors
    /// Why they may not be appended.
    pub(crate) fn validate<'a>(
        &self,
        part: &'a ProducePart,
        version: i16,
        now_ms: i64,
        scratch: &mut Scratch,
    ) -> Result<Validated<'a>, Rejected> {
        validate(&part.records, &self.topic, &self.append(version, now_ms), scratch)
    }
}

/// What an answer waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Awaited {
    /// The partition.
    pub id: PartitionId,
    /// The epoch in which it was appended: in another one these offsets may be other records'.
    pub epoch: i32,
    /// One past its last offset.
    pub end: i64,
    /// Whether it has to be committed, or only durable here.
    pub on_all: bool,
}

/// A batch that has been judged.
pub(crate) enum Outcome {
    /// It is in the log, durable when the durable end reaches the offset; with this answer.
    Appended(i64, Produced),
    /// It is answered at once.
    Answered(Produced),
}

/// The rules of a topic's configs for batches.
fn topic_rules(config: &TopicConfig) -> TopicRules {
    let level = |codec| match codec {
        Codec::Gzip => config.compression_gzip_level,
        Codec::Lz4 => config.compression_lz4_level,
        Codec::Zstd => config.compression_zstd_level,
        other => other.default_level(),
    };
    TopicRules {
        compression: config.compression.map(|codec| (codec, level(codec))),
        timestamp_type: if config.log_append_time { TimestampType::LogAppendTime } else { TimestampType::CreateTime },
        timestamp_before_max_ms: config.message_timestamp_before_max_ms,
        timestamp_after_max_ms: config.message_timestamp_after_max_ms,
        max_message_bytes: config.max_message_bytes.max(0) as usize,
        segment_bytes: config.segment_bytes.max(0) as usize,
        compacted: config.compact,
    }
}

/// What a topic's configs ask of its logs.
fn log_config(config: &TopicConfig, is_internal: bool) -> LogConfig {
    let retention = Retention {
        ms: config.retention_ms,
        bytes: config.retention_bytes,
        by_record_time: config.retention_by_record_time,
    };
    let compaction = Compaction {
        min_dirty_ratio: config.min_cleanable_dirty_ratio,
        min_lag_ms: config.min_compaction_lag_ms,
        max_lag_ms: config.max_compaction_lag_ms,
        delete_retention_ms: config.delete_retention_ms,
    };
    // The coordinators write the state of an internal topic anew by themselves, and give up what is before it. Only they know
    // what is needed: a bound that the broker has for all topics would take the state of groups.
    let (is_compacted, deletes) = (config.compact && !is_internal, config.delete && !is_internal);
    LogConfig {
        segment_bytes: config.segment_bytes.max(1) as u64,
        // What is to be compacted by then must be in a sealed segment.
        segment_ms: if is_compacted { config.segment_ms.min(config.max_compaction_lag_ms) } else { config.segment_ms },
        segment_jitter_ms: config.segment_jitter_ms,
        segment_index_bytes: config.segment_index_bytes.max(0) as usize,
        retention: if deletes { retention } else { Retention::ALL },
        compaction: is_compacted.then_some(compaction),
    }
}

impl Partition {
    /// That of `log`, which counts its producers already. It does not lead yet.
    pub(crate) fn new(log: Log, home: Home, topic: &Topic, config: &TopicConfig) -> Partition {
        let memory = log.producer_memory();
        let mut partition = Partition {
            name: format!("{}-{}", topic.name, log.id.partition).into(),
            log: Rc::new(RefCell::new(log)),
            replicated: None,
            home,
            role: Leader::new(memory),
            rules: TopicRules::default(),
            relaxed: false,
            deletes: true,
            is_internal: is_internal(&topic.name),
        };
        partition.apply(config);
        partition
    }

    /// The data directory that it is in.
    pub(crate) fn home(&self) -> &Home {
        &self.home
    }

    /// Its log has been moved there.
    pub(crate) fn move_home(&mut self, home: Home) {
        self.home = home;
    }

    /// The largest batch that the topic takes, in bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.rules.max_message_bytes
    }

    /// The topic's settings in force.
    pub(crate) fn apply(&mut self, config: &TopicConfig) {
        self.rules = topic_rules(config);
        self.relaxed = config.durability_relaxed;
        self.deletes = config.delete;
        self.log.borrow_mut().configure(log_config(config, self.is_internal));
    }

    /// From now on it leads, in that epoch.
    pub(crate) fn lead(&mut self, epoch: i32) {
        assert!(epoch >= self.role.epoch, "{}: a leader epoch does not go back", self.name);
        (self.role.epoch, self.role.leads) = (epoch, true);
        let mut log = self.log.borrow_mut();
        let end = log.log_end_offset();
        log.epochs().assign(epoch, end);
    }

    /// It leads no more: who waits is told to look elsewhere. Markers that it takes as a follower void no guard, so that none may stay.
    pub(super) fn resign(&mut self) {
        self.close(ErrorCode::NotLeaderOrFollower);
        self.role.verifications.void_all();
        self.role.leads = false;
    }

    /// The epoch in which it leads, if it does.
    pub(crate) fn leads_in(&self) -> Option<i32> {
        self.role.leads.then_some(self.role.epoch)
    }

    /// Whether it leads, and nobody can have taken its place without its knowing.
    pub(crate) fn serves(&self) -> bool {
        self.role.leads && self.replicated.as_ref().is_none_or(|it| it.serves())
    }

    /// The epoch in which it shows records, as leader or follower.
    pub(super) fn shows_in(&self) -> Option<i32> {
        let follower = || self.replicated.as_ref().filter(|it| it.shows_as_follower(&self.log.borrow()));
        self.leads_in().or_else(|| follower().map(|it| it.replica().epoch()))
    }

    /// Whether it may tell a reader that there is no more: one that is cut off would say so for ever.
    pub(super) fn knows_end(&self) -> bool {
        if self.role.leads { self.serves() } else { self.replicated.as_ref().is_some_and(|it| it.has_controller()) }
    }

    /// Whether anything can be committed (`min.insync.replicas`).
    pub(crate) fn has_enough_replicas(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.replica().has_enough_replicas())
    }

    /// Whether it is more than what a reassignment has left.
    pub(crate) fn is_held(&self) -> bool {
        self.replicated.as_ref().is_none_or(|it| it.is_held())
    }

    /// Where the log begins on stable storage of all replicas in sync.
    pub(crate) fn start_on_all(&self) -> i64 {
        let log = self.log.borrow();
        self.replicated.as_ref().map_or(log.log_start_offset(), |it| it.replica().start_on_all(view(&log)))
    }

    /// NONE, or why no reader is shown an end: a new leader may be behind what the one before it has shown (R17).
    pub(crate) fn check_shown(&self) -> ErrorCode {
        let is_behind = |it: &Replicated| it.replica().visible_end(view(&self.log.borrow())).is_none();
        if self.replicated.as_deref().is_some_and(is_behind) { ErrorCode::OffsetNotAvailable } else { ErrorCode::None }
    }

    /// One past the last record that is on stable storage of every replica in sync.
    pub(crate) fn committed_end(&self) -> i64 {
        self.log.borrow().committed_end()
    }

    /// One past the last offset that anyone may see.
    pub(crate) fn high_watermark(&self) -> i64 {
        let log = self.log.borrow();
        if planted!(HighWatermarkIsLogEnd) {
            return log.log_end_offset();
        }
        let high_watermark = log.committed_end();
        assert!(high_watermark <= log.log_end_offset(), "nothing is committed that is not in the log");
        high_watermark
    }

    /// One past the last offset that a reader may see: the last stable offset for those of committed records.
    pub(crate) fn visible_end(&self, read_committed: bool) -> i64 {
        if read_committed { self.log.borrow().last_stable_offset() } else { self.high_watermark() }
    }

    /// Whether a producer is answered before the flush. One that asks for all replicas never is, where there are others.
    pub(crate) fn is_relaxed(&self, acks: i16) -> bool {
        self.relaxed && (acks != -1 || self.replicated.as_ref().is_none_or(|it| !it.has_followers()))
    }

    /// Whether a coordinator keeps its state in it.
    pub(super) fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Whether its oldest records may go when the disk runs full: not what coordinators keep.
    pub(crate) fn may_give_up(&self) -> bool {
        self.deletes && !self.is_internal
    }

    /// The offset that the log shall begin at when a client wants it to begin at `offset`, −1 for the high
    /// watermark.
    ///
    /// # Errors
    /// POLICY_VIOLATION where nothing is deleted, OFFSET_OUT_OF_RANGE for what no consumer could have read.
    pub(crate) fn start_to_be(&self, offset: i64) -> Result<i64, ErrorCode> {
        if !self.deletes {
            return Err(ErrorCode::PolicyViolation);
        }
        let is_all = offset == -1 && self.check_shown() == ErrorCode::None;
        self.own_start_to_be(if is_all { self.high_watermark() } else { offset })
    }

    /// Where the log begins when the broker itself has given up what is before `offset`.
    ///
    /// # Errors
    /// OFFSET_OUT_OF_RANGE; NOT_LEADER_OR_FOLLOWER, also while a new leader does not know yet whether that is committed.
    pub(crate) fn own_start_to_be(&self, offset: i64) -> Result<i64, ErrorCode> {
        let is_committed = (0..=self.high_watermark()).contains(&offset);
        // Where full disks keep followers out, it may not get to know more before something goes.
        if !self.serves() || !is_committed && self.check_shown() != ErrorCode::None {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        is_committed.then_some(offset).ok_or(ErrorCode::OffsetOutOfRange)
    }

    /// NONE, or why a reader that believes in `epoch` is turned away (KIP-320). A follower too tells it that it is behind, or ahead.
    pub(super) fn check_reader(&self, epoch: i32, of_any_replica: bool) -> ErrorCode {
        let own = self.replicated.as_ref().map_or(self.role.epoch, |it| it.replica().epoch());
        let shows = if of_any_replica { self.shows_in() } else { self.leads_in() };
        match epoch {
            _ if !self.is_held() => ErrorCode::NotLeaderOrFollower,
            epoch if epoch != -1 && epoch < own => ErrorCode::FencedLeaderEpoch,
            epoch if epoch > own => ErrorCode::UnknownLeaderEpoch,
            _ if shows.is_none() => ErrorCode::NotLeaderOrFollower,
            _ => ErrorCode::None,
        }
    }

    /// What a batch's bytes must keep to, which is checked before there need be room for it.
    ///
    /// # Errors
    /// KAFKA_STORAGE_ERROR if it takes no batches, NOT_LEADER_OR_FOLLOWER unless it serves.
    pub(crate) fn batch_rules(&self) -> Result<BatchRules, ErrorCode> {
        if !self.serves() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if self.log.borrow().is_suspended() || self.log.borrow().is_broken() || self.home.is_full() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if self.log.borrow().is_being_cut() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        Ok(BatchRules { topic: self.rules.clone(), name: self.name.clone() })
    }

    /// The part is not taken now; its producer is going to send it again.
    pub(crate) fn note_refused(&mut self, part: &ProducePart) {
        if let Ok(batch) = BatchView::parse(&part.records) {
            self.role.refusals.note(batch.producer_id(), batch.producer_epoch(), batch.base_sequence());
        }
    }

    /// The answer to a batch that was rejected.
    pub(crate) fn refused(&self, refusal: Rejected) -> Produced {
        tracing::debug!(partition = &*self.name, "batch refused: {}", refusal.detail);
        Produced {
            error: ErrorCode::from_code(refusal.reason.code()).expect("a rejection has one of Kafka's codes"),
            base_offset: -1,
            log_append_time_ms: -1,
            log_start_offset: if refusal.tells_log_start { self.log.borrow().log_start_offset() } else { -1 },
            record_errors: refusal
                .record_errors
                .into_iter()
                .map(|error| (error.batch_index, Some(error.message)))
                .collect(),
            error_message: refusal.message,
        }
    }

    /// Whether the producer's transaction is open here, or the guard that its first batch needs.
    pub(crate) fn verify_transaction(&mut self, wanted: &VerifyTransaction) -> Verification {
        match self.log.borrow_mut().producers().has_open_transaction(wanted.producer_id, wanted.epoch) {
            true => Verification::Open,
            false => Verification::Ask(self.role.verifications.begin(wanted)),
        }
    }

    /// Whether the producer may open a transaction with this batch, or go on with one.
    fn check_transaction(&self, log: &mut Log, batch: &Incoming, guard: Option<Guard>) -> Result<(), ErrorCode> {
        let producers = log.producers();
        if !batch.transactional || producers.has_open_transaction(batch.producer_id, batch.epoch) {
            return Ok(());
        }
        let known = producers.knows(batch.producer_id);
        if producers.is_full_of_transactions() {
            // What Kafka answers while it cannot tell yet whether the transaction may be opened: clients ask again.
            return Err(ErrorCode::NotEnoughReplicas);
        }
        self.role.verifications.check(batch.producer_id, batch.first_sequence, guard, known)
    }

    /// Whether a coordinator may append records in the producer's transaction.
    ///
    /// # Errors
    /// INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE if the transaction is not open here and the guard is void, or
    /// COORDINATOR_NOT_AVAILABLE if there is no room for another.
    pub(crate) fn check_own(&mut self, producer_id: i64, epoch: i16, guard: Option<Guard>) -> Result<(), ErrorCode> {
        let (first_sequence, last_sequence) = (NO_SEQUENCE, NO_SEQUENCE);
        let incoming = Incoming { producer_id, epoch, first_sequence, last_sequence, transactional: true };
        let mut log = self.log.borrow_mut();
        match log.producers().check(&incoming) {
            SequenceCheck::Reject(error) => Err(error),
            SequenceCheck::Append | SequenceCheck::Duplicate(_) => {
                self.check_transaction(&mut log, &incoming, guard).map_err(|error| match error {
                    ErrorCode::NotEnoughReplicas => ErrorCode::CoordinatorNotAvailable,
                    ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
                    error => error,
                })
            }
        }
    }

    /// The epoch of its leader.
    pub(crate) fn leader_epoch(&self) -> i32 {
        self.role.epoch
    }

    /// Ends a transaction: gives what its answer waits for. The journal has room.
    ///
    /// # Errors
    /// INVALID_PRODUCER_EPOCH, TRANSACTION_COORDINATOR_FENCED; or why it takes none now.
    pub(crate) fn append_marker(
        &mut self,
        journal: &Journal,
        part: &MarkerPart,
        now_ms: i64,
    ) -> Result<Awaited, ErrorCode> {
        if !self.serves() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let mut log = self.log.borrow_mut();
        if log.is_suspended() || log.is_broken() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if log.is_being_cut() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        log.producers().check_marker(&part.marker, part.bumped)?;
        self.role.verifications.ended(part.marker.producer_id, part.marker.producer_epoch, part.bumped);
        let bytes = end_transaction_marker(&part.marker, now_ms);
        let view = BatchView::parse(&bytes).expect("a marker parses");
        let end = log.append(journal, &view, self.role.epoch).end_offset;
        Ok(Awaited { id: log.id, epoch: self.role.epoch, end, on_all: true })
    }

    /// Judges the producer's sequence and transaction and appends. The journal has room.
    pub(crate) fn append(&mut self, journal: &Journal, batch: &Validated<'_>, guard: Option<Guard>) -> Outcome {
        assert!(self.role.leads, "{}: only a leader gives offsets", self.name);
        let committed_end = self.committed_end();
        let mut log = self.log.borrow_mut();
        let log_start_offset = log.log_start_offset();
        let done = |base_offset, log_append_time_ms| Produced {
            error: ErrorCode::None,
            base_offset,
            log_append_time_ms,
            log_start_offset,
            record_errors: Vec::new(),
            error_message: None,
        };
        if let Some(producer) = &batch.producer {
            let incoming = Incoming {
                producer_id: producer.id,
                epoch: producer.epoch,
                first_sequence: producer.base_sequence,
                last_sequence: producer.last_sequence,
                transactional: batch.is_transactional,
            };
            let refused = |error| Outcome::Answered(Produced { log_start_offset, ..Produced::refused(error) });
            match log.producers().check(&incoming) {
                SequenceCheck::Append => {
                    if !log.producers().knows(producer.id)
                        && let Some(error) = self.role.refusals.hold_back(&incoming)
                    {
                        return refused(error);
                    }
                    if let Err(error) = self.check_transaction(&mut log, &incoming, guard) {
                        return refused(error);
                    }
                    self.role.refusals.settled(producer.id);
                }
                SequenceCheck::Reject(gap @ ErrorCode::OutOfOrderSequenceNumber) => {
                    return refused(self.role.refusals.hold_back(&incoming).unwrap_or(gap));
                }
                SequenceCheck::Reject(error) => return refused(error),
                SequenceCheck::Duplicate(original) => {
                    // Kafka gives a duplicate's timestamp also where records keep their own time.
                    let answer = done(original.base_offset, original.timestamp);
                    if planted!(DuplicateAnsweredEarly) {
                        return Outcome::Answered(answer);
                    }
                    let settled = original.last_offset < committed_end;
                    return if settled {
                        Outcome::Answered(answer)
                    } else {
                        Outcome::Appended(original.last_offset + 1, answer)
                    };
                }
            }
        }
        let view = BatchView::parse(&batch.batch).expect("a validated batch parses");
        let appended = log.append(journal, &view, self.role.epoch);
        if batch.is_transactional {
            self.role.verifications.opened(view.producer_id());
        }
        Outcome::Appended(appended.end_offset, done(appended.base_offset, batch.log_append_time_ms.unwrap_or(-1)))
    }

    /// Appends a batch that this broker itself made. The journal has room.
    pub(crate) fn append_own(&mut self, journal: &Journal, batch: &[u8]) {
        assert!(self.role.leads, "{}: only a leader gives offsets", self.name);
        let view = BatchView::parse(batch).expect("the broker's own batches parse");
        if view.attributes().is_transactional() {
            self.role.verifications.opened(view.producer_id());
        }
        self.log.borrow_mut().append(journal, &view, self.role.epoch);
    }

    /// Settles the part when what it waits for has come, or cannot any more.
    pub(crate) fn wait_committed(&mut self, awaited: Awaited, pending: &Rc<PendingProduce>, part: usize) {
        let (Awaited { epoch, end, on_all, .. }, durable_end) = (awaited, self.log.borrow().durable_end_offset());
        match () {
            () if self.leads_in() != Some(epoch) => pending.settle(part, Some(ErrorCode::NotLeaderOrFollower)),
            () if end <= if on_all { self.committed_end() } else { durable_end } => pending.settle(part, None),
            () if on_all && !self.has_enough_replicas() => {
                pending.settle(part, Some(ErrorCode::NotEnoughReplicasAfterAppend))
            }
            () => {
                let waiting = if on_all { &mut self.role.produces } else { &mut self.role.flushes };
                let at = waiting.iter().rposition(|other| other.0 <= end).map_or(0, |before| before + 1);
                waiting.insert(at, (end, pending.clone(), part));
            }
        }
    }

    /// Who waits for all replicas does so in vain, for now.
    pub(super) fn refuse_uncommitted(&mut self, error: ErrorCode) {
        self.role.produces.drain(..).for_each(|(_, pending, part)| pending.settle(part, Some(error)));
    }

    /// Answers the reader when there is something at or above `seen_end`; false if there is already.
    pub(crate) fn wait_news(&mut self, seen_end: i64, read_committed: bool, pending: &Rc<PendingAwait>) -> bool {
        if self.shows_in().is_none() || self.visible_end(read_committed) > seen_end {
            return false;
        }
        let received = self.log.borrow().received_before(self.visible_end(read_committed));
        self.role.readers.add(seen_end, read_committed, received, pending);
        true
    }

    /// The durable end has moved, or the committed one.
    pub(crate) fn on_committed(&mut self) {
        let ends = [self.committed_end(), self.log.borrow().durable_end_offset()];
        for (waiting, reached) in [&mut self.role.produces, &mut self.role.flushes].into_iter().zip(ends) {
            while waiting.front().is_some_and(|(end, _, _)| *end <= reached) {
                let (_, pending, part) = waiting.pop_front().expect("there is a front");
                pending.settle(part, None);
            }
        }
        if !self.role.readers.is_empty() {
            self.role.readers.show(|read_committed| {
                let end = self.visible_end(read_committed);
                (end, self.log.borrow().received_before(end))
            });
        }
    }

    /// The partition leaves this core: who waits is told to look elsewhere.
    pub(crate) fn close(&mut self, error: ErrorCode) {
        self.refuse_uncommitted(error);
        self.role.flushes.drain(..).for_each(|(_, pending, part)| pending.settle(part, Some(error)));
        self.role.readers.answer_all();
    }

    /// The frame of a read's answer: the ends, and whether `offset` can be read (Kafka's checks, in order).
    pub(crate) fn read_frame(&self, from: &ReadFrom) -> ReadPart {
        let ReadFrom { current_leader_epoch, last_fetched_epoch, offset, of_any_replica, .. } = *from;
        let high_watermark = self.high_watermark();
        // What is committed stays true. That there is no more, a leader cannot say that may have been replaced.
        let cut_off = if offset >= high_watermark && !self.knows_end() {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::None
        };
        let errors = [self.check_reader(current_leader_epoch, of_any_replica), self.check_shown(), cut_off];
        if let Some(error) = errors.into_iter().find(|error| *error != ErrorCode::None) {
            return ReadPart::refused(error);
        }
        let mut log = self.log.borrow_mut();
        let frame = ReadPart {
            high_watermark,
            last_stable_offset: log.last_stable_offset().min(high_watermark),
            log_start_offset: log.log_start_offset(),
            ..ReadPart::refused(ErrorCode::None)
        };
        let (start, stable) = (frame.log_start_offset, frame.last_stable_offset);
        assert!(start <= stable && stable <= high_watermark, "{}: {start}, {stable}, {high_watermark}", self.name);
        if last_fetched_epoch >= 0 {
            let end = log.log_end_offset();
            let (epoch, epoch_end) = log.epochs().end_of(last_fetched_epoch, end);
            if epoch < 0 {
                return ReadPart::refused(ErrorCode::OffsetOutOfRange);
            }
            if epoch < last_fetched_epoch || epoch_end < offset {
                return ReadPart { diverging_epoch: Some((epoch, epoch_end)), ..frame };
            }
        }
        if offset > log.log_end_offset() || offset < log.log_start_offset() {
            return ReadPart::refused(ErrorCode::OffsetOutOfRange);
        }
        frame
    }

    /// The end of the largest epoch not above the one asked for.
    pub(crate) fn epoch_end(&self, current_leader_epoch: i32, leader_epoch: i32) -> EpochEnded {
        let error = self.check_reader(current_leader_epoch, false);
        if error != ErrorCode::None {
            return EpochEnded { error, leader_epoch: -1, end_offset: -1 };
        }
        // The committed end of a new leader may be below what a reader has had.
        let mut log = self.log.borrow_mut();
        let end = log.durable_end_offset();
        let (leader_epoch, end_offset) = log.epochs().end_of(leader_epoch, end);
        EpochEnded { error, leader_epoch, end_offset }
    }

    /// An offset by name: −1 latest that is visible, −2 earliest, −4 earliest local, −5 latest tiered. `None` for a time.
    pub(crate) fn named_offset(&self, timestamp: i64, read_committed: bool) -> Option<ListedOffset> {
        let offset = match timestamp {
            -1 => self.visible_end(read_committed),
            -2 | -4 => self.log.borrow().log_start_offset(),
            -5 => -1,
            _ => return None,
        };
        let leader_epoch = match timestamp {
            -5 => -1,
            -1 => self.shows_in().unwrap_or(-1),
            _ => self.log.borrow_mut().epochs().epoch_of(offset).unwrap_or(-1),
        };
        Some(ListedOffset { error: ErrorCode::None, timestamp: -1, offset, leader_epoch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_for_all_topics_is_none_for_the_state_of_groups() {
        let config = TopicConfig { retention_bytes: 1_000, retention_ms: 1_000, ..TopicConfig::default() };
        assert!(config.delete, "the policy of __share_group_state");
        assert_eq!(log_config(&config, false).retention.bytes, 1_000);
        assert_eq!(log_config(&config, true).retention, Retention::ALL);
    }
}
