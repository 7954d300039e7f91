//! The checks of a partition's transactional writes, and the markers that end transactions.

use wire::protocol::ErrorCode;
use wire::record::batch::{BatchView, NO_SEQUENCE};
use wire::record::control::end_transaction_marker;

use super::{CommitTarget, Partition};
use crate::log::Log;
use crate::log::journal::Journal;
use crate::log::producers::state::{IncomingBatch, SequenceCheck};
use crate::shard::message::{MarkerPart, Verification, VerificationGuard, VerifyTransaction};

impl Partition {
    pub(in crate::shard) fn has_lost_markers(&self) -> bool {
        self.has_lost_markers && self.role.is_leader
    }

    /// Lets the leader serve clients, now that its log has every marker that it had lost.
    pub(in crate::shard) fn on_markers_restored(&mut self) {
        self.has_lost_markers = false;
        self.log.borrow().watchers.mark_all();
    }

    /// Checks whether the producer's transaction is already open in this partition. If not, issues the verification
    /// guard (KIP-890) that the transaction's first batch must carry.
    pub(crate) fn verify_transaction(&mut self, request: &VerifyTransaction) -> Verification {
        match self.log.borrow_mut().producers().has_open_transaction(request.producer_id, request.epoch) {
            true => Verification::Open,
            false => Verification::NeedsCoordinator(self.role.verifications.begin(request)),
        }
    }

    /// Checks that a transactional batch continues an open transaction or is allowed to open one.
    pub(super) fn check_transaction(
        &self,
        log: &mut Log,
        batch: &IncomingBatch,
        guard: Option<VerificationGuard>,
    ) -> Result<(), ErrorCode> {
        let producers = log.producers();
        if !batch.transactional || producers.has_open_transaction(batch.producer_id, batch.epoch) {
            return Ok(());
        }
        let known = producers.contains(batch.producer_id);
        if !producers.admit_transaction(batch.producer_id) {
            // Kafka returns this retriable error while it cannot yet verify a transaction.
            return Err(ErrorCode::NotEnoughReplicas);
        }
        self.role.verifications.check(batch.producer_id, batch.first_sequence, guard, known)
    }

    /// Checks that a coordinator may append records, such as committed offsets, as part of the producer's transaction.
    ///
    /// # Errors
    /// - `INVALID_PRODUCER_EPOCH` if `epoch` is stale.
    /// - `INVALID_TXN_STATE` if the transaction is not open in this partition and `guard` does not permit opening it.
    /// - `COORDINATOR_NOT_AVAILABLE` if there is no memory for another open transaction.
    pub(crate) fn check_coordinator_append(
        &mut self,
        producer_id: i64,
        epoch: i16,
        guard: Option<VerificationGuard>,
    ) -> Result<(), ErrorCode> {
        let (first_sequence, last_sequence) = (NO_SEQUENCE, NO_SEQUENCE);
        let incoming = IncomingBatch { producer_id, epoch, first_sequence, last_sequence, transactional: true };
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

    /// Appends a transaction marker, and returns the log position that must be committed before the marker is
    /// acknowledged. The caller must have checked that it fits in the journal (write-ahead log).
    ///
    /// # Errors
    /// `INVALID_PRODUCER_EPOCH` or `TRANSACTION_COORDINATOR_FENCED` for a stale marker, or a retriable error if the
    /// partition cannot accept appends now.
    pub(crate) fn append_marker(
        &mut self,
        journal: &Journal,
        part: &MarkerPart,
        now_ms: i64,
    ) -> Result<CommitTarget, ErrorCode> {
        if !self.is_active_leader() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if !self.has_enough_replicas() {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let mut log = self.log.borrow_mut();
        let mut is_copy = self.is_copy();
        if planted!(MirrorWritesLocalMarker) {
            is_copy = false;
        }
        // No transaction of this cluster has records in a copy.
        if is_copy {
            return Ok(CommitTarget { id: log.id, epoch: self.role.epoch, end: 0, acks_all: true });
        }
        if log.is_suspended() || log.is_broken() {
            return Err(ErrorCode::KafkaStorageError);
        }
        if log.activities.is_truncating() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        log.producers().check_marker(&part.marker, part.bumped)?;
        self.role.verifications.on_transaction_ended(part.marker.producer_id, part.marker.producer_epoch, part.bumped);
        let bytes = end_transaction_marker(&part.marker, now_ms);
        let view = BatchView::parse(&bytes).expect("a freshly encoded marker must parse");
        let end = log.append(journal, &view, self.role.epoch).end_offset;
        Ok(CommitTarget { id: log.id, epoch: self.role.epoch, end, acks_all: true })
    }
}
