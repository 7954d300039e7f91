//! Appends validated batches to a partition's log.

use engine_runtime::limits::MAX_LOG_END_OFFSET;
use wire::protocol::ErrorCode;
use wire::record::Validated;
use wire::record::batch::BatchView;

use super::Partition;
use crate::log::PartitionId;
use crate::log::journal::Journal;
use crate::log::producers::state::{IncomingBatch, SequenceCheck};
use crate::shard::message::{LogEnd, Produced, RejectionDetails, VerificationGuard};

/// The error message for a batch that would pass [`MAX_LOG_END_OFFSET`].
const NO_OFFSETS_LEFT: &str = "The partition has reached the highest offset, 2^61. Produce to another topic.";

const MIRRORED: &str = "The topic is the copy of a mirror, and not writable. See `corelog mirror status`.";
const READ_ONLY: &str = "The topic has read.only=true.";
const REGISTRY: &str = "Only the built-in schema registry writes this topic; see schema.registry.owner.";

fn policy_violation(message: &str) -> AppendOutcome {
    let details = RejectionDetails { record_errors: Vec::new(), message: Some(message.to_owned()) };
    AppendOutcome::Completed(Produced {
        details: Some(Box::new(details)),
        ..Produced::rejected(ErrorCode::PolicyViolation)
    })
}

/// The offset up to which a partition's log must be committed before an appended batch or transaction marker is
/// acknowledged. Without acks=all, being durable on the leader is enough.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitTarget {
    /// The partition that the batch was appended to.
    pub id: PartitionId,
    /// The leader epoch in which the batch was appended. Needed because after a leader change, the same offsets may
    /// hold different records.
    pub epoch: i32,
    /// The end offset of the batch, exclusive.
    pub end: i64,
    /// True if the batch must be committed on all in-sync replicas; false if local durability is enough.
    pub acks_all: bool,
}

/// The result of trying to append a batch to a partition.
pub(crate) enum AppendOutcome {
    /// The batch is in the log but cannot be acknowledged yet. Holds its end offset, and the produce result to send
    /// once the request's `acks` are satisfied.
    Appended(i64, Produced),
    /// Nothing was appended, and this produce result can be sent immediately. The batch was either rejected or a retry
    /// of an already committed batch.
    Completed(Produced),
}

impl Partition {
    /// Checks the producer's sequence number and transaction state, then appends the batch. The caller must have
    /// checked that it fits in the journal (write-ahead log).
    pub(crate) fn append(
        &mut self,
        journal: &Journal,
        batch: &Validated<'_>,
        guard: Option<VerificationGuard>,
        expected_end: Option<&LogEnd>,
    ) -> AppendOutcome {
        assert!(self.role.is_leader, "{}: only the leader may assign offsets", self.name);
        let committed_end = self.committed_end();
        let mut log = self.log.borrow_mut();
        let log_start_offset = log.earliest_offset();
        let done = |base_offset, log_append_time_ms| Produced {
            error: ErrorCode::None,
            base_offset,
            log_append_time_ms,
            log_start_offset,
            details: None,
        };
        if log.log_end_offset() + i64::from(batch.last_offset_delta) >= MAX_LOG_END_OFFSET {
            return policy_violation(NO_OFFSETS_LEFT);
        }
        if self.is_copy() {
            return policy_violation(MIRRORED);
        }
        if let Some(expected) = expected_end {
            let end = LogEnd { leader_epoch: self.role.epoch, offset: log.log_end_offset() };
            let mut is_expected = *expected == end;
            if planted!(RegistryAppendsWithoutCondition) {
                is_expected = true;
            }
            if !self.is_registry || !is_expected {
                return AppendOutcome::Completed(Produced::rejected(ErrorCode::InvalidUpdateVersion));
            }
        }
        let is_reserved = self.is_registry && expected_end.is_none();
        let refusal = self.is_read_only.then_some(READ_ONLY).or(is_reserved.then_some(REGISTRY));
        if let Some(reason) = refusal.filter(|_| batch.producer.is_none()) {
            return policy_violation(reason);
        }
        if let Some(producer) = &batch.producer {
            let incoming = IncomingBatch {
                producer_id: producer.id,
                epoch: producer.epoch,
                first_sequence: producer.base_sequence,
                last_sequence: producer.last_sequence,
                transactional: batch.is_transactional,
            };
            let rejected = |error| AppendOutcome::Completed(Produced { log_start_offset, ..Produced::rejected(error) });
            let check = log.producers().check(&incoming);
            // The retry of a stored batch still succeeds, so that its producer does not send it elsewhere too.
            if let Some(reason) = refusal.filter(|_| !matches!(check, SequenceCheck::Duplicate(_))) {
                return policy_violation(reason);
            }
            if let Err(error) = log.producers().admit(producer.id, check) {
                self.role.rejections.record(producer.id, producer.epoch, producer.base_sequence);
                return rejected(error);
            }
            match check {
                SequenceCheck::Append => {
                    if !log.producers().contains(producer.id)
                        && let Some(error) = self.role.rejections.check_unknown_producer(&incoming)
                    {
                        return rejected(error);
                    }
                    if let Err(error) = self.check_transaction(&mut log, &incoming, guard) {
                        if error.retriable() {
                            self.role.rejections.record(producer.id, producer.epoch, producer.base_sequence);
                        }
                        return rejected(error);
                    }
                    self.role.rejections.on_accepted(&incoming);
                }
                SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber) => {
                    return rejected(self.role.rejections.out_of_order_error(&incoming, log.producers()));
                }
                SequenceCheck::Reject(error) => return rejected(error),
                SequenceCheck::Duplicate(original) => {
                    // Kafka returns the original's timestamp for a duplicate, even with `CreateTime`.
                    let response = done(original.base_offset, original.timestamp);
                    if planted!(DuplicateAcknowledgedEarly) {
                        return AppendOutcome::Completed(response);
                    }
                    let is_committed = original.last_offset < committed_end;
                    return if is_committed {
                        AppendOutcome::Completed(response)
                    } else {
                        AppendOutcome::Appended(original.last_offset + 1, response)
                    };
                }
            }
        }
        let view = BatchView::parse(&batch.batch).expect("a validated batch must parse");
        let timestamp = batch.pending_timestamp_type.map(|timestamp_type| (timestamp_type, batch.max_timestamp));
        let appended = log.append_with(journal, &view, self.role.epoch, 0, timestamp);
        if let Some(producer) = &batch.producer {
            let id = log.id;
            log.producers().protect(producer.id, id);
        }
        self.sample_state.count_produced(batch.record_count, batch.batch.len());
        if batch.is_transactional {
            self.role.verifications.on_transaction_opened(view.producer_id());
        }
        AppendOutcome::Appended(appended.end_offset, done(appended.base_offset, batch.log_append_time_ms.unwrap_or(-1)))
    }

    /// Appends a batch that the broker itself created, such as coordinator records. The caller must have checked that
    /// it fits in the journal (write-ahead log).
    pub(crate) fn append_internal(&mut self, journal: &Journal, batch: &[u8]) {
        assert!(self.role.is_leader, "{}: only the leader may assign offsets", self.name);
        let view = BatchView::parse(batch).expect("a batch encoded by the broker must parse");
        if view.attributes().is_transactional() {
            self.role.verifications.on_transaction_opened(view.producer_id());
        }
        self.log.borrow_mut().append(journal, &view, self.role.epoch);
    }
}
