//! Backpressure: appends wait for disk space, for journal space, and for memory to hold the records until they are
//! written to segments.
//!
//! The whole produce queue waits while its head does, which preserves each connection's batch order. A batch that
//! waits only for its own log or data directory is [parked](super::parking) first.
//!
//! Invariant: a request never waits past its own timeout, whatever is ahead of it in the queue, and never waits for
//! space that will not be freed.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::{Instant, LocalFuture, WarningThrottle};
use futures_lite::future::or;
use wire::protocol::ErrorCode;

use crate::log::PartitionId;
use crate::shard::Shard;
use crate::shard::context::upcalls::AppendCapacity;
use crate::shard::message::{DiskRequest, Request};
use crate::shard::partition::data_dirs::DirAssignment;

/// How often queued batches are checked for timeouts while the batch ahead of them waits for disk space or
/// memory.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a produced batch waits for more disk space quota, on a broker with several data directories. The quota is
/// the part of a directory's free space that one shard may fill.
///
/// The timeout is short because a waiting batch holds request memory or a follower's link, which the partitions on
/// other disks need too. After a timeout, batches for the same directory fail immediately until the quota is raised.
const QUOTA_TIMEOUT: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_mins(5);

/// Tracks how long a shortage of disk space or memory has been making appends time out. Once it has lasted too long,
/// further batches fail without waiting.
pub(crate) struct Backpressure {
    /// The period during which appends have been starved of disk space or memory, as (start of the shortage, time of
    /// the latest timeout). `None` if the most recent append that waited did not time out.
    starved: Cell<Option<(Instant, Instant)>>,
    max_disk_warnings: WarningThrottle,
    /// The earliest time of the next search for expired batches. One search serves all tasks that wait.
    next_expiry: Cell<Instant>,
}

impl Default for Backpressure {
    fn default() -> Backpressure {
        Backpressure {
            starved: Cell::default(),
            max_disk_warnings: WarningThrottle::new(WARNING_INTERVAL),
            next_expiry: Cell::default(),
        }
    }
}

impl Shard {
    /// Returns true if a produced batch of ordinary size can be appended now, which ends any period of starvation.
    /// Checks every condition that [`Shard::wait_for_capacity`] waits for.
    pub(super) fn try_admit(&self, id: PartitionId, size: usize) -> bool {
        let has_capacity = size <= self.context.max_batch_bytes
            && self.context.with_data_dir(id, |assignment| assignment.has_quota(size)) == Some(true)
            && self.context.journal.has_capacity(size)
            && self.store.tails.has_memory();
        if has_capacity {
            self.backpressure.starved.set(None);
        }
        has_capacity
    }

    /// Waits for the disk space and memory to append a produced batch. Unlike [`Shard::wait_for_capacity`], it limits
    /// how long a shortage on the leader can stall the partition.
    ///
    /// In a cluster, it fails immediately once the shortage has lasted `replica.lag.time.max.ms`. The leader treats
    /// that like a disk failure and hands leadership to another replica. The formal replication model allows this in
    /// rule R24.
    pub(super) async fn wait_as_leader(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        // An oversized batch always has to wait for its dedicated journal file.
        let Some(replication) = self.replication.as_ref().filter(|_| size <= self.context.max_batch_bytes) else {
            return self.wait_for_capacity(id, size, deadline).await;
        };
        let now = self.context.io.now();
        let lag = replication.timeouts().lag;
        let since =
            self.backpressure.starved.get().filter(|(_, last)| now.since(*last) < lag).map_or(now, |(since, _)| since);
        let waited = self.wait_for_capacity(id, size, deadline.min(since + lag)).await;
        self.backpressure
            .starved
            .set((waited == Err(ErrorCode::RequestTimedOut)).then(|| (since, self.context.io.now())));
        waited
    }

    /// Waits until there is enough disk space, write-ahead journal space and memory to append `size` bytes to the
    /// partition. Fails with `REQUEST_TIMED_OUT` or `KAFKA_STORAGE_ERROR`.
    async fn wait_for_capacity(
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
            if waited == Err(ErrorCode::RequestTimedOut) {
                self.warn_if_near_max_disk(size);
            }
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
            self.context.journal.device().on_append_held();
            self.housekeeper.wake();
            self.wait_or_reject(
                id,
                self.store.drained.wait_until(|| self.store.tails.has_memory().then_some(())),
                deadline,
            )
            .await?;
        }
        Ok(())
    }

    /// Logs that a batch of `size` bytes got no quota, if `--max-disk` is the cause. The quotas of other shards and
    /// directories can hold up to half of the space below the limit.
    fn warn_if_near_max_disk(&self, size: usize) {
        let free_bytes = self.store.data_dirs.below_max_disk();
        if size as u64 > free_bytes / 2 && self.backpressure.max_disk_warnings.admit(self.context.io.now()).is_some() {
            tracing::warn!(
                batch_bytes = size,
                free_bytes,
                "a batch timed out waiting for space below --max-disk; raise --max-disk, delete topics or records, or \
                 produce smaller batches"
            );
        }
    }

    /// Returns true if `size` more bytes fit in this shard's disk space quota for the partition's data directory. The
    /// quota is the part of the directory's free space that is allotted to the shard.
    ///
    /// If the partition does not exist, no quota applies and the result is true.
    pub(super) fn has_disk_quota(&self, id: PartitionId, size: usize) -> bool {
        self.context.with_data_dir(id, |assignment| assignment.has_quota(size)).unwrap_or(true)
    }

    /// Waits for `space`, a future that completes when there is capacity to append a batch. Fails at `deadline`, or
    /// when the partition stops accepting appends.
    ///
    /// The wait blocks the whole queue of produce requests. This method therefore also fails any queued request whose
    /// own timeout expires in the meantime.
    async fn wait_or_reject(
        &self,
        id: PartitionId,
        space: impl Future<Output = ()>,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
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
                let now = self.context.io.now();
                if now >= self.backpressure.next_expiry.get() {
                    self.backpressure.next_expiry.set(now + EXPIRY_INTERVAL / 2);
                    self.expire_queued();
                }
            }
        };
        let space = async { self.context.io.timeout_at(deadline, space).await.ok_or(ErrorCode::RequestTimedOut) };
        or(space, or(blocked, expire_others)).await
    }
}

impl AppendCapacity for Shard {
    fn wait_for_append_capacity(
        self: Rc<Self>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> LocalFuture<'static, Result<(), ErrorCode>> {
        Box::pin(async move { self.wait_for_capacity(id, size, deadline).await })
    }
}
