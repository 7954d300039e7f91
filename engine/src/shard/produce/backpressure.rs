//! Backpressure: appends wait for disk quota, journal space, and memory for undrained records.
//!
//! The whole produce queue waits while its head does, which preserves each connection's batch order.
//!
//! Invariant: a request never waits past its own timeout, whatever is ahead of it in the queue, and never waits for
//! space that will not be freed.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use crate::io::Instant;
use crate::log::PartitionId;
use crate::protocol::ErrorCode;
use crate::shard::Shard;
use crate::shard::message::{DiskRequest, Request};
use crate::shard::storage::data_dirs::Home;

/// How often queued requests are checked for timeouts while the head of the queue is blocked.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// With several data directories, the maximum wait for disk quota. Short, because the wait also blocks writes to the
/// other disks. After a timeout, batches for that directory are rejected immediately until quota is granted.
const ROOM_WAIT: Duration = Duration::from_millis(100);

/// Tracks how long a leader has been out of capacity, which limits how long further batches wait.
#[derive(Default)]
pub(crate) struct Backpressure {
    /// The start of the current streak of timed-out waits for space, and the time of the latest timeout.
    short: Cell<Option<(Instant, Instant)>>,
}

impl Shard {
    /// Like [`Shard::wait_for_capacity`], for a produced batch. In a cluster, batches stop waiting once no space has
    /// been available for `replica.lag.time.max.ms`. The rejections move leadership to a replica that has space
    /// (replication R24: a leader that cannot store may hand over).
    pub(super) async fn wait_as_leader(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        // An oversized batch always has to wait for its dedicated journal file.
        let Some(cluster) = self.cluster.as_ref().filter(|_| size <= self.context.largest_batch) else {
            return self.wait_for_all(id, size, deadline).await;
        };
        let (now, lag) = (self.context.io.now(), cluster.patience.lag);
        let since =
            self.backpressure.short.get().filter(|(_, last)| now.since(*last) < lag).map_or(now, |(since, _)| since);
        let waited = self.wait_for_all(id, size, deadline.min(since + lag)).await;
        self.backpressure
            .short
            .set((waited == Err(ErrorCode::RequestTimedOut)).then(|| (since, self.context.io.now())));
        waited
    }

    /// Waits for the disk quota, journal space and memory needed to append `size` bytes. Fails with `REQUEST_TIMED_OUT`
    /// or `KAFKA_STORAGE_ERROR`.
    pub(in crate::shard) async fn wait_for_all(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        if !self.has_disk_room(id, size) {
            drop(self.ask(0, Request::Disk(DiskRequest::Short)));
            let has_room = || {
                let has_room = self.has_disk_room(id, size);
                if !has_room {
                    self.context.at_home(id, |home| home.want_room(size));
                }
                has_room.then_some(())
            };
            let room = self.disk_quota.quota_granted().until(has_room);
            let is_one_of_several = self.store.data_dirs.len() > 1;
            if is_one_of_several && self.context.at_home(id, |home| home.is_short_of(size)) == Some(true) {
                return Err(ErrorCode::KafkaStorageError);
            }
            let until = if is_one_of_several { deadline.min(self.context.io.now() + ROOM_WAIT) } else { deadline };
            let waited = self.wait_patiently(id, room, until).await;
            if is_one_of_several && waited == Err(ErrorCode::RequestTimedOut) {
                self.context.at_home(id, Home::note_short);
                return Err(ErrorCode::KafkaStorageError);
            }
            waited?;
        }
        if !self.context.journal.has_room(size) {
            self.house.wake();
            self.wait_patiently(id, self.context.journal.room(size), deadline).await?;
        }
        if !self.store.tails.has_memory() {
            self.house.wake();
            self.wait_patiently(id, self.store.drained.until(|| self.store.tails.has_memory().then_some(())), deadline)
                .await?;
        }
        // Earlier batches of this partition may still be waiting for a direct segment write.
        let has_direct_room = || {
            let partitions = self.context.partitions.borrow();
            partitions.get(&id).is_none_or(|partition| partition.log.borrow().has_direct_room())
        };
        if !has_direct_room() {
            self.wait_patiently(id, self.store.drained.until(|| has_direct_room().then_some(())), deadline).await?;
        }
        Ok(())
    }

    /// Returns true if `size` bytes fit into the quota of the partition's data directory, or if the partition does not
    /// exist.
    pub(super) fn has_disk_room(&self, id: PartitionId, size: usize) -> bool {
        self.context.at_home(id, |home| home.has_room(size)).unwrap_or(true)
    }

    /// Waits for the `space` future, failing at the deadline or when the partition stops accepting appends. Meanwhile
    /// expires queued requests whose own deadlines pass.
    async fn wait_patiently(
        &self,
        id: PartitionId,
        room: impl Future<Output = ()>,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        let room = async {
            room.await;
            Ok(())
        };
        let late = async {
            self.context.io.sleep_until(deadline).await;
            Err(ErrorCode::RequestTimedOut)
        };
        let refused = async {
            let takes_appends = || self.health.takes_appends() && self.context.at_home(id, Home::is_full) != Some(true);
            let refused = self.health.appends_blocked().until(|| (!takes_appends()).then_some(()));
            or(refused, async { drop(self.context.failure.wait().await) }).await;
            Err(ErrorCode::KafkaStorageError)
        };
        let others = async {
            loop {
                self.context.io.sleep(EXPIRY_INTERVAL).await;
                self.expire_queued();
            }
        };
        or(room, or(late, or(refused, others))).await
    }
}
