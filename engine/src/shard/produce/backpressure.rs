//! Waiting for room: in the journal, and in memory for what is in no segment yet.
//!
//! The queue of produce requests waits with its head, so that a connection's order is its partitions' order. The invariant:
//! a request waits no longer than it has asked to, whatever stands before it, and never for room that is not to come.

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

/// How often queued requests are looked at whose time may be over, while what stands before them waits.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a batch waits for room on one of several disks, before it is refused, and those after it at once until there is some:
/// whoever writes to the others waits behind it.
const ROOM_WAIT: Duration = Duration::from_millis(100);

/// Tracks how long a leader has been out of capacity, which limits how long further batches wait.
#[derive(Default)]
pub(crate) struct Backpressure {
    /// Since when producers have waited for room in vain, and when one last has.
    short: Cell<Option<(Instant, Instant)>>,
}

impl Shard {
    /// As [`Shard::wait_for_all`], for a producer's batch. In a cluster none waits once none has found room for `replica.lag.time.max.ms`: a
    /// leader that refuses hands over (replication R24), and one that lets its producers wait keeps them from replicas that have room.
    pub(super) async fn wait_as_leader(
        self: &Rc<Shard>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> Result<(), ErrorCode> {
        // A batch with a journal file of its own always waits for that.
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

    /// Waits for all that an append of `size` bytes needs; or why it is refused.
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
        // Another batch of the partition may wait for its segment.
        let has_direct_room = || {
            let partitions = self.context.partitions.borrow();
            partitions.get(&id).is_none_or(|partition| partition.log.borrow().has_direct_room())
        };
        if !has_direct_room() {
            self.wait_patiently(id, self.store.drained.until(|| has_direct_room().then_some(())), deadline).await?;
        }
        Ok(())
    }

    /// Whether a batch of that size fits into what producers may fill of the partition's disk; also if there is no such partition.
    pub(super) fn has_disk_room(&self, id: PartitionId, size: usize) -> bool {
        self.context.at_home(id, |home| home.has_room(size)).unwrap_or(true)
    }

    /// Waits for `room`, but no longer than until the deadline, or until nothing may be appended to the partition any more.
    /// Whoever comes later in the queue is answered meanwhile when its own time is over.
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
