//! Backpressure: appends wait for disk space, for journal space, and for memory to hold the records until they are
//! written to segments.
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
use crate::shard::storage::data_dirs::DirAssignment;

/// How often queued produce requests are checked for timeouts while the request ahead of them waits for disk space or
/// memory.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a batch waits when its shard has used up its share of a disk's free space. Applies only with several data
/// directories.
///
/// The timeout is short because the wait also blocks writes to the other disks. After a timeout, batches for that
/// directory are rejected immediately until the shard is given more space.
const QUOTA_TIMEOUT: Duration = Duration::from_millis(100);

/// Tracks how long a shortage of disk space or memory has been making appends time out. Once it has lasted too long,
/// further batches fail without waiting.
#[derive(Default)]
pub(crate) struct Backpressure {
    /// When the current shortage of disk space or memory began, and when it last made an append time out. `None` if the
    /// latest wait for space did not time out.
    starved: Cell<Option<(Instant, Instant)>>,
}

impl Shard {
    /// Waits for the disk space and memory to append a produced batch, like [`Shard::wait_for_capacity`].
    ///
    /// In a cluster, batches are rejected without waiting once the shortage has lasted `replica.lag.time.max.ms`. Such
    /// a rejection counts as a disk problem, so leadership moves to a replica that has space. Rule R24 of the
    /// replication model allows this handover.
    pub(super) async fn wait_as_leader(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        // An oversized batch always has to wait for its dedicated journal file.
        let Some(cluster) = self.cluster.as_ref().filter(|_| size <= self.context.max_batch_bytes) else {
            return self.wait_for_capacity(id, size, deadline).await;
        };
        let (now, lag) = (self.context.io.now(), cluster.timeouts.lag);
        let since =
            self.backpressure.starved.get().filter(|(_, last)| now.since(*last) < lag).map_or(now, |(since, _)| since);
        let waited = self.wait_for_capacity(id, size, deadline.min(since + lag)).await;
        self.backpressure
            .starved
            .set((waited == Err(ErrorCode::RequestTimedOut)).then(|| (since, self.context.io.now())));
        waited
    }

    /// Waits for the disk quota, journal space and memory needed to append `size` bytes. Fails with `REQUEST_TIMED_OUT`
    /// or `KAFKA_STORAGE_ERROR`.
    pub(in crate::shard) async fn wait_for_capacity(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        if !self.has_disk_quota(id, size) {
            drop(self.send_request(0, Request::Disk(DiskRequest::QuotaNeeded)));
            let has_space = || {
                let has_space = self.has_disk_quota(id, size);
                if !has_space {
                    self.context.with_data_dir(id, |assignment| assignment.request_quota(size));
                }
                has_space.then_some(())
            };
            let space = self.disk_quota.quota_granted().wait_until(has_space);
            let has_multiple_dirs = self.store.data_dirs.len() > 1;
            if has_multiple_dirs
                && self.context.with_data_dir(id, |assignment| assignment.is_starved_for(size)) == Some(true)
            {
                return Err(ErrorCode::KafkaStorageError);
            }
            let until = if has_multiple_dirs { deadline.min(self.context.io.now() + QUOTA_TIMEOUT) } else { deadline };
            let waited = self.wait_or_reject(id, space, until).await;
            if has_multiple_dirs && waited == Err(ErrorCode::RequestTimedOut) {
                self.context.with_data_dir(id, DirAssignment::mark_starved);
                return Err(ErrorCode::KafkaStorageError);
            }
            waited?;
        }
        if !self.context.journal.has_capacity(size) {
            self.housekeeper.wake();
            self.wait_or_reject(id, self.context.journal.wait_for_capacity(size), deadline).await?;
        }
        if !self.store.tails.has_memory() {
            self.housekeeper.wake();
            self.wait_or_reject(
                id,
                self.store.drained.wait_until(|| self.store.tails.has_memory().then_some(())),
                deadline,
            )
            .await?;
        }
        // Earlier batches of this partition may still be waiting for a direct segment write.
        let has_direct_capacity = || {
            let partitions = self.context.partitions.borrow();
            partitions.get(&id).is_none_or(|partition| partition.log.borrow().has_bypass_capacity())
        };
        if !has_direct_capacity() {
            self.wait_or_reject(id, self.store.drained.wait_until(|| has_direct_capacity().then_some(())), deadline)
                .await?;
        }
        Ok(())
    }

    /// Returns true if this shard may append `size` more bytes to the partition's data directory. Each shard may use
    /// only its allotted share of the free space. Also returns true if the partition does not exist.
    pub(super) fn has_disk_quota(&self, id: PartitionId, size: usize) -> bool {
        self.context.with_data_dir(id, |assignment| assignment.has_quota(size)).unwrap_or(true)
    }

    /// Waits for `space`, a future that completes when there is capacity to append a batch. Fails at `deadline`, or
    /// when the partition stops accepting appends. While waiting, it also times out the produce requests queued behind
    /// this one as their deadlines pass.
    async fn wait_or_reject(
        &self,
        id: PartitionId,
        space: impl Future<Output = ()>,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        let space = async {
            space.await;
            Ok(())
        };
        let timeout = async {
            self.context.io.sleep_until(deadline).await;
            Err(ErrorCode::RequestTimedOut)
        };
        let blocked = async {
            let accepts_appends = || {
                self.health.accepts_appends() && self.context.with_data_dir(id, DirAssignment::is_full) != Some(true)
            };
            let blocked = self.health.appends_blocked().wait_until(|| (!accepts_appends()).then_some(()));
            or(blocked, async { drop(self.context.failure.wait().await) }).await;
            Err(ErrorCode::KafkaStorageError)
        };
        let expire_others = async {
            loop {
                self.context.io.sleep(EXPIRY_INTERVAL).await;
                self.expire_queued();
            }
        };
        or(space, or(timeout, or(blocked, expire_others))).await
    }
}
