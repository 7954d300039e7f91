//! Fetches and offset lookups below the local start of a tiered log. Only the leader serves them (TS18).

use std::time::Duration;

use bytes::Bytes;
use engine_metadata::remote::RemotePointer;
use engine_runtime::io::YieldBudget;
use wire::protocol::ErrorCode;
use wire::record::batches;

use super::Fetcher;
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{ReadBounds, TimedOffset};
use crate::remote::reader::RemoteRead;
use crate::shard::message::ReadPart;

impl Fetcher {
    /// Completes `frame` with records from the remote tier, or marks it as waiting for them. Never waits itself.
    pub(super) fn read_remote(
        &self,
        id: PartitionId,
        bounds: ReadBounds,
        read_committed: bool,
        frame: ReadPart,
    ) -> ReadPart {
        let pointer = self.remote.pointer(id);
        if self.context.leads_in(id).is_none() {
            return ReadPart::rejected(ErrorCode::NotLeaderOrFollower);
        }
        // The leader may be about to revoke a transaction among these records (TS17).
        if read_committed && self.context.partitions.borrow()[&id].has_lost_markers() {
            return ReadPart::rejected(ErrorCode::NotLeaderOrFollower);
        }
        // The shard is in the middle of applying the image that has the offset.
        if !(pointer.start..pointer.end).contains(&bounds.offset) {
            return frame;
        }
        let mut frame = ReadPart { is_remote: true, ..frame };
        if planted!(SlowConsumerMissesBlock) {
            frame.is_remote = false;
        }
        match self.remote.reader.read(id, &pointer, bounds) {
            RemoteRead::Records(records, _) if records.is_empty() => ReadPart { exceeds_limit: true, ..frame },
            RemoteRead::Records(records, _) if !read_committed => ReadPart { records, ..frame },
            RemoteRead::Records(records, mut aborted_transactions) => {
                aborted_transactions.extend(self.revoked_among(id, bounds.offset, &records));
                ReadPart { records, aborted_transactions, ..frame }
            }
            RemoteRead::Loading => ReadPart { loading_offset: Some(bounds.offset), ..frame },
            RemoteRead::Failed(error) => ReadPart::rejected(self.remote.on_read_failed(id, bounds.offset, &error)),
        }
    }

    /// Returns the producer id and first offset of each revoked transaction that overlaps `records`, which were read
    /// from `offset` (TS17).
    fn revoked_among(&self, id: PartitionId, offset: i64, records: &[Bytes]) -> Vec<(i64, i64)> {
        let revoked = self.context.partitions.borrow()[&id].log.borrow_mut().producers().revoked_from(offset);
        let last_offset = || Some(batches(records.last()?).flatten().last()?.last_offset());
        let overlapping = revoked.iter().filter(|it| Some(it.first_offset) <= last_offset());
        overlapping.map(|it| (it.producer_id, it.first_offset)).collect()
    }

    /// Returns true if `offset` of the partition can be read only from the remote tier.
    pub(in crate::shard) fn is_remote(&self, id: PartitionId, offset: i64) -> bool {
        self.context
            .partitions
            .borrow()
            .get(&id)
            .is_some_and(|partition| partition.log.borrow().tiers().is_remote(offset))
    }

    /// Waits until the load of one of `offsets` from the remote tier has ended. The caller sets the deadline.
    pub async fn wait_for_loads(&self, offsets: &[(PartitionId, i64)]) {
        let _waiter = self.remote_waiters.clone();
        // A fetch alternates between this wait and a read, and both may end at once.
        self.context.io.yield_now().await;
        let keys: Vec<_> =
            offsets.iter().map(|(id, offset)| (*id, self.remote.pointer(*id).generation, *offset)).collect();
        if offsets.iter().all(|(id, offset)| self.is_remote(*id, *offset)) {
            self.remote.reader.wait_for_any(&keys).await;
        }
    }

    /// Starts loading the evicted records at `offsets`, and waits until a fetch should read them (TS19).
    pub async fn prepare_reads(&self, offsets: &[(PartitionId, i64)]) {
        let _waiter = self.remote_waiters.clone();
        let position = |&(id, offset): &(PartitionId, i64)| {
            let pointer = self.remote.pointer(id);
            let is_served = self.context.leads_in(id).is_some() && (pointer.start..pointer.end).contains(&offset);
            (is_served && self.is_remote(id, offset)).then_some((id, pointer, offset))
        };
        let positions = YieldBudget::new(&self.context.io).map(offsets, position).await;
        let positions: Vec<_> = positions.into_iter().flatten().collect();
        if !positions.is_empty() {
            self.remote.reader.prepare_reads(&positions, self.max_remote_wait()).await;
        }
    }

    /// Returns how long a fetch waits for the remote store, whatever its own wait.
    pub(in crate::shard) fn max_remote_wait(&self) -> Duration {
        self.duration_setting("remote.fetch.max.wait.ms")
    }

    pub(super) fn duration_setting(&self, name: &str) -> Duration {
        Duration::from_millis(self.context.image().broker_values(&self.context.settings).number(name) as u64)
    }

    /// Returns false if the pointer proves that no evicted record of `log` has a timestamp of at least `target`.
    pub(super) fn may_have_evicted(&self, log: &SharedLog, target: i64) -> bool {
        let log = log.borrow();
        let local_start = log.tiers().local_read_start();
        if log.earliest_offset() >= local_start {
            return false;
        }
        let RemotePointer { end, oldest, max_timestamp, .. } = self.remote.pointer(log.id);
        end < local_start || target <= if local_start <= oldest.end { oldest.max_timestamp } else { max_timestamp }
    }

    /// Returns the pointer for a search of the records that `log` has evicted.
    fn pointer_for_search(&self, log: &SharedLog) -> Result<RemotePointer, ErrorCode> {
        let log = log.borrow();
        let pointer = self.remote.pointer(log.id);
        let is_served = self.context.leads_in(log.id).is_some() && pointer.end >= log.tiers().local_read_start();
        is_served.then_some(pointer).ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// Finds the first record below the local start with a timestamp of at least `target` (TS21).
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER` on a follower, and `REQUEST_TIMED_OUT` if the store fails.
    pub(super) async fn find_remote_by_time(
        &self,
        log: &SharedLog,
        target: i64,
    ) -> Result<Option<TimedOffset>, ErrorCode> {
        if !self.may_have_evicted(log, target) {
            return Ok(None);
        }
        let id = log.borrow().id;
        let pointer = self.pointer_for_search(log)?;
        let offsets = log.borrow().earliest_offset().max(pointer.start)..log.borrow().tiers().local_read_start();
        self.remote.reader.find_by_time(id, &pointer, offsets, target).await.map_err(|_| ErrorCode::RequestTimedOut)
    }

    /// Returns the greatest timestamp in the remote tier, or `None` if no evicted record can exceed `local`.
    ///
    /// # Errors
    /// As for [`Fetcher::find_remote_by_time`].
    pub(super) async fn greatest_remote_timestamp(
        &self,
        log: &SharedLog,
        local: Option<i64>,
    ) -> Result<Option<i64>, ErrorCode> {
        if !self.may_have_evicted(log, local.map_or(i64::MIN, |local| local.saturating_add(1))) {
            return Ok(None);
        }
        let id = log.borrow().id;
        let pointer = self.pointer_for_search(log)?;
        self.remote.reader.greatest_timestamp(id, &pointer).await.map_err(|_| ErrorCode::RequestTimedOut)
    }
}
