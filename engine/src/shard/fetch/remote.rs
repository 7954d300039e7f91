//! Fetches and offset lookups below the local start of a tiered log. Only the leader serves them (TS18).

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use super::Fetcher;
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{ReadBounds, TimedOffset};
use crate::protocol::ErrorCode;
use crate::record::batches;
use crate::remote::reader::RemoteRead;
use crate::shard::message::ReadPart;
use crate::shard::purgatory::PendingAwait;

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
        self.context.partitions.borrow().get(&id).is_some_and(|partition| partition.log.borrow().is_remote(offset))
    }

    /// Completes `pending` when the load of one of `offsets` has ended.
    pub(in crate::shard) async fn wait_for_loads(&self, offsets: &[(PartitionId, i64)], pending: &Rc<PendingAwait>) {
        let keys: Vec<_> =
            offsets.iter().map(|(id, offset)| (*id, self.remote.pointer(*id).generation, *offset)).collect();
        or(self.remote.reader.wait_for_any(&keys), pending.completed()).await;
        pending.complete();
    }

    /// Finds the first record below the local start with a timestamp of at least `target` (TS21).
    ///
    /// # Errors
    /// A retriable error if this replica is a follower, or the store does not respond in time.
    pub(super) async fn find_remote_by_time(
        &self,
        log: &SharedLog,
        target: i64,
    ) -> Result<Option<TimedOffset>, ErrorCode> {
        let (id, offsets) = (log.borrow().id, log.borrow().earliest_offset()..log.borrow().log_start_offset());
        if offsets.is_empty() {
            return Ok(None);
        }
        let (io, image) = (&self.context.io, self.context.image());
        let timeout_ms = image.broker_values(&self.context.settings).number("remote.list.offsets.request.timeout.ms");
        let search = async {
            loop {
                let pointer = self.remote.pointer(id);
                if self.context.leads_in(id).is_none() || pointer.end < offsets.end {
                    return Err(ErrorCode::NotLeaderOrFollower);
                }
                let offsets = offsets.start.max(pointer.start)..offsets.end;
                match self.remote.reader.find_by_time(id, &pointer, offsets, target).await {
                    Ok(found) => return Ok(found),
                    Err(_) => io.sleep(Duration::from_millis(250)).await,
                }
            }
        };
        let timeout = async {
            io.sleep(Duration::from_millis(timeout_ms as u64)).await;
            Err(ErrorCode::RequestTimedOut)
        };
        or(search, timeout).await
    }
}
