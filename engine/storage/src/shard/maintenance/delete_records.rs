//! Handles DeleteRecords.
//!
//! Invariant: a new log start offset is durable in the journal before any client sees it, and it never decreases. A
//! background task deletes the data itself later, in whole segments.

use std::rc::Rc;

use engine_metadata::remote::{PointerChange, RemoteChange};
use engine_runtime::io::{Instant, YieldBudget};
use wire::protocol::ErrorCode;

use crate::log::partition::SharedLog;
use crate::shard::context::ShardContext;
use crate::shard::context::remote_tier::RemoteTier;
use crate::shard::disk::LogStore;
use crate::shard::disk::housekeeping::Housekeeper;
use crate::shard::message::{DeleteRecords, DeletedRecords, PartitionId};
use crate::shard::partition::Partition;

/// Advances log start offsets for DeleteRecords requests and for coordinators.
pub struct RecordDeleter {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    housekeeper: Rc<Housekeeper>,
    remote: Rc<RemoteTier>,
}

impl RecordDeleter {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        housekeeper: &Rc<Housekeeper>,
        remote: &Rc<RemoteTier>,
    ) -> RecordDeleter {
        RecordDeleter {
            context: context.clone(),
            store: store.clone(),
            housekeeper: housekeeper.clone(),
            remote: remote.clone(),
        }
    }

    /// Handles DeleteRecords by advancing the log start offsets of the requested partitions. Writes all new offsets to
    /// the journal before waiting for any to become durable, so that the waits overlap.
    pub async fn delete_records(&self, request: DeleteRecords) -> Vec<DeletedRecords> {
        // The new offset may be that of a record which was just acknowledged. If that record cannot be committed, the
        // request continues with the present high watermark, because it may be the remedy for a full disk.
        self.context.wait_for_early_acks(request.parts.iter().map(|(id, _)| *id)).await;
        let mut pending = Vec::with_capacity(request.parts.len());
        let yield_budget = YieldBudget::new(&self.context.io);
        for (id, offset) in &request.parts {
            yield_budget.spend(1).await;
            let new_start = |partition: &Partition| {
                // The client must retry until the shard knows whether the topic is protected.
                if !self.context.image.borrow().topics.contains_key(&id.topic_id) {
                    return Err(ErrorCode::NotLeaderOrFollower);
                }
                if self.context.is_protected(*id) {
                    return Err(ErrorCode::PolicyViolation);
                }
                partition.check_delete_offset(*offset)
            };
            pending.push(self.begin_delete(*id, request.deadline, new_start).await);
        }
        let mut results = Vec::with_capacity(pending.len());
        for pending in pending {
            yield_budget.spend(1).await;
            results.push(match pending {
                Ok((log, offset)) => self.wait_for_deletion(&log, offset, request.deadline).await,
                Err(error) => DeletedRecords::rejected(error),
            });
        }
        results
    }

    /// Advances the log start offset of an internal topic's partition, regardless of its cleanup policy. Called by the
    /// coordinator, which knows which records are obsolete.
    ///
    /// # Errors
    /// The same error codes as for a DeleteRecords request.
    pub(in crate::shard) async fn delete_internal_records(
        &self,
        id: PartitionId,
        offset: i64,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        let new_start = |partition: &Partition| partition.check_new_start(offset);
        let (log, start) = self.begin_delete(id, deadline, new_start).await?;
        match self.wait_for_deletion(&log, start, deadline).await.error {
            ErrorCode::None => Ok(()),
            error => Err(error),
        }
    }

    /// Starts deleting a partition's oldest records by writing its new log start offset to the journal. Returns the log
    /// and that offset, so that the caller can wait for the change to take effect.
    pub(in crate::shard) async fn begin_delete(
        &self,
        id: PartitionId,
        deadline: Instant,
        new_start: impl Fn(&Partition) -> Result<i64, ErrorCode>,
    ) -> Result<(SharedLog, i64), ErrorCode> {
        let find = || -> Result<(SharedLog, i64), ErrorCode> {
            if self.context.is_shutting_down() {
                return Err(ErrorCode::KafkaStorageError);
            }
            let partitions = self.context.partitions.borrow();
            let partition = partitions.get(&id).ok_or(ErrorCode::NotLeaderOrFollower)?;
            Ok((partition.log.clone(), new_start(partition)?))
        };
        let (mut log, mut start) = find()?;
        // The log start offset of a tiered partition is in the metadata, and every replica follows that.
        if let Some(epoch) = self.context.leads_in(id).filter(|_| log.borrow().is_tiered()) {
            self.remote.request(RemoteChange::Pointer(id, epoch, PointerChange::RaiseStart(start)));
            return Ok((log, start));
        }
        if start <= log.borrow().log_start_offset() {
            return Ok((log, start));
        }
        if !self.context.journal.has_capacity(0) {
            if !self.housekeeper.wait_for_journal_space(0, deadline).await {
                return Err(ErrorCode::RequestTimedOut);
            }
            (log, start) = find()?;
        }
        log.borrow_mut().advance_start(&self.context.journal, start);
        Ok((log, start))
    }

    /// Waits until the log start offset is at least `offset` on all in-sync replicas.
    pub(in crate::shard) async fn wait_for_deletion(
        &self,
        log: &SharedLog,
        offset: i64,
        deadline: Instant,
    ) -> DeletedRecords {
        let id = log.borrow().id;
        if let Some(epoch) = self.context.leads_in(id).filter(|_| log.borrow().is_tiered()) {
            let raised = self.remote.raise_start(id, epoch, offset, deadline).await;
            return raised.map_or_else(DeletedRecords::rejected, |low_watermark| DeletedRecords {
                error: ErrorCode::None,
                low_watermark,
            });
        }
        let advanced = self.store.log_start_advanced.wait_until(|| {
            let partitions = self.context.partitions.borrow();
            let Some(partition) = partitions.get(&id) else {
                return Some(DeletedRecords::rejected(ErrorCode::UnknownTopicOrPartition));
            };
            match partition.low_watermark() {
                _ if partition.epoch_if_leader().is_none() => {
                    Some(DeletedRecords::rejected(ErrorCode::NotLeaderOrFollower))
                }
                low_watermark => {
                    (low_watermark >= offset).then_some(DeletedRecords { error: ErrorCode::None, low_watermark })
                }
            }
        });
        let failed = async {
            self.context.failure.wait().await;
            DeletedRecords::rejected(ErrorCode::KafkaStorageError)
        };
        let deleted = self.context.io.timeout_at(deadline, futures_lite::future::or(advanced, failed)).await;
        deleted.unwrap_or_else(|| DeletedRecords::rejected(ErrorCode::RequestTimedOut))
    }
}
