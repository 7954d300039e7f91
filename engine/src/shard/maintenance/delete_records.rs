//! Handles DeleteRecords and reports log sizes.
//!
//! Invariant: a new log start offset is durable in the journal before any client sees it, and it never decreases. The
//! data itself is deleted later, in whole segments, by housekeeping.

use std::rc::Rc;

use crate::io::{Instant, Pace};
use crate::log::partition::SharedLog;
use crate::protocol::ErrorCode;
use crate::shard::context::ShardContext;
use crate::shard::message::{DeleteRecords, DeletedRecords, PartitionId};
use crate::shard::partition::Partition;
use crate::shard::storage::LogStore;
use crate::shard::storage::housekeeping::House;

/// Advances log start offsets for DeleteRecords requests and for coordinators.
pub(crate) struct RecordDeleter {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    house: Rc<House>,
}

impl RecordDeleter {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, house: &Rc<House>) -> RecordDeleter {
        RecordDeleter { context: context.clone(), store: store.clone(), house: house.clone() }
    }

    /// Advances the log start offsets of the requested partitions. All are written to the journal first, so they wait
    /// for stable storage together.
    pub(in crate::shard) async fn delete_records(&self, wanted: DeleteRecords) -> Vec<DeletedRecords> {
        let mut begun = Vec::with_capacity(wanted.parts.len());
        let pace = Pace::new(&self.context.io);
        for (id, offset) in &wanted.parts {
            pace.spend(1).await;
            let start_to_be = |partition: &Partition| partition.start_to_be(*offset);
            begun.push(self.begin_to_delete(*id, wanted.deadline, start_to_be).await);
        }
        let mut results = Vec::with_capacity(begun.len());
        for begun in begun {
            pace.spend(1).await;
            results.push(match begun {
                Ok((log, offset)) => self.deleted(&log, offset, wanted.deadline).await,
                Err(error) => DeletedRecords::refused(error),
            });
        }
        results
    }

    /// Advances the log start offset of an internal topic's partition, regardless of its cleanup policy. Called by the
    /// coordinator, which knows which records are obsolete.
    ///
    /// # Errors
    /// The same error codes as for a DeleteRecords request.
    pub(in crate::shard) async fn give_up_records(
        &self,
        id: PartitionId,
        offset: i64,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        let start_to_be = |partition: &Partition| partition.own_start_to_be(offset);
        let (log, start) = self.begin_to_delete(id, deadline, start_to_be).await?;
        match self.deleted(&log, start, deadline).await.error {
            ErrorCode::None => Ok(()),
            error => Err(error),
        }
    }

    /// Writes a new log start offset to the journal. Returns the log and the start offset to wait for.
    async fn begin_to_delete(
        &self,
        id: PartitionId,
        deadline: Instant,
        start_to_be: impl Fn(&Partition) -> Result<i64, ErrorCode>,
    ) -> Result<(SharedLog, i64), ErrorCode> {
        let find = || -> Result<(SharedLog, i64), ErrorCode> {
            if self.context.is_over() {
                return Err(ErrorCode::KafkaStorageError);
            }
            let partitions = self.context.partitions.borrow();
            let partition = partitions.get(&id).ok_or(ErrorCode::NotLeaderOrFollower)?;
            Ok((partition.log.clone(), start_to_be(partition)?))
        };
        let (mut log, mut start) = find()?;
        if start <= log.borrow().log_start_offset() {
            return Ok((log, start));
        }
        if !self.context.journal.has_room(0) {
            if !self.house.wait_for_room(0, deadline).await {
                return Err(ErrorCode::RequestTimedOut);
            }
            (log, start) = find()?;
        }
        log.borrow_mut().advance_start(&self.context.journal, start);
        Ok((log, start))
    }

    /// Waits until the log start offset is at least `offset` on all in-sync replicas.
    async fn deleted(&self, log: &SharedLog, offset: i64, deadline: Instant) -> DeletedRecords {
        let started = self.store.started.until(|| {
            let (id, partitions) = (log.borrow().id, self.context.partitions.borrow());
            let Some(partition) = partitions.get(&id) else {
                return Some(DeletedRecords::refused(ErrorCode::UnknownTopicOrPartition));
            };
            match partition.start_on_all() {
                _ if partition.leads_in().is_none() => Some(DeletedRecords::refused(ErrorCode::NotLeaderOrFollower)),
                low_watermark => {
                    (low_watermark >= offset).then_some(DeletedRecords { error: ErrorCode::None, low_watermark })
                }
            }
        });
        let failed = async {
            self.context.failure.wait().await;
            DeletedRecords::refused(ErrorCode::KafkaStorageError)
        };
        let late = async {
            self.context.io.sleep_until(deadline).await;
            DeletedRecords::refused(ErrorCode::RequestTimedOut)
        };
        futures_lite::future::or(started, futures_lite::future::or(failed, late)).await
    }
}
