//! Waiting for room: in the journal, and in memory for what is in no segment yet.
//!
//! The queue of produce requests waits with its head, so that a connection's order is its partitions' order. The invariant:
//! a request waits no longer than it has asked to, whatever stands before it, and never for room that is not to come.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::Shard;
use super::data_dirs::Home;
use super::message::{DiskRequest, Request};
use crate::accounts::Class as Memory;
use crate::io::Instant;
use crate::io::local::Bell;
use crate::log::PartitionId;
use crate::protocol::ErrorCode;

/// How often queued requests are looked at whose time may be over, while what stands before them waits.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// How long a batch waits for room on one of several disks, before it is refused, and those after it at once until there is some:
/// whoever writes to the others waits behind it.
const ROOM_WAIT: Duration = Duration::from_millis(100);

/// Whether anything may be appended, but for what its log or its partition has against it.
#[derive(Default)]
pub(super) struct Gate {
    /// Whether the journal's disk lacks room for what the journal has, or for the next start.
    pub(super) disk_full: Cell<bool>,
    /// Rings when the shard is given some room.
    pub(super) room_bell: Bell,
    /// Rings on the first shard when one waits for more.
    pub(super) short_bell: Bell,
    pub(super) stopping: Cell<bool>,
    /// Since when producers have waited for room in vain, and when one last has.
    short: Cell<Option<(Instant, Instant)>>,
    /// Rings when it closes.
    pub(super) bell: Bell,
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
        let Some(cluster) = self.cluster.as_ref().filter(|_| size <= self.largest_batch) else {
            return self.wait_for_all(id, size, deadline).await;
        };
        let (now, lag) = (self.io.now(), cluster.patience.lag);
        let since = self.gate.short.get().filter(|(_, last)| now.since(*last) < lag).map_or(now, |(since, _)| since);
        let waited = self.wait_for_all(id, size, deadline.min(since + lag)).await;
        self.gate.short.set((waited == Err(ErrorCode::RequestTimedOut)).then(|| (since, self.io.now())));
        waited
    }

    /// Waits for all that an append of `size` bytes needs; or why it is refused.
    pub(super) async fn wait_for_all(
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
                    self.at_home(id, |home| home.want_room(size));
                }
                has_room.then_some(())
            };
            let room = self.gate.room_bell.until(has_room);
            let is_one_of_several = self.data_dirs.len() > 1;
            if is_one_of_several && self.at_home(id, |home| home.is_short_of(size)) == Some(true) {
                return Err(ErrorCode::KafkaStorageError);
            }
            let until = if is_one_of_several { deadline.min(self.io.now() + ROOM_WAIT) } else { deadline };
            let waited = self.wait_patiently(id, room, until).await;
            if is_one_of_several && waited == Err(ErrorCode::RequestTimedOut) {
                self.at_home(id, Home::note_short);
                return Err(ErrorCode::KafkaStorageError);
            }
            waited?;
        }
        if !self.journal.has_room(size) {
            self.house.bell.ring();
            self.wait_patiently(id, self.journal.room(size), deadline).await?;
        }
        if !self.has_memory() {
            self.house.bell.ring();
            self.wait_patiently(id, self.drained.until(|| self.has_memory().then_some(())), deadline).await?;
        }
        // Another batch of the partition may wait for its segment.
        let has_direct_room = || {
            let partitions = self.partitions.borrow();
            partitions.get(&id).is_none_or(|partition| partition.log.borrow().has_direct_room())
        };
        if !has_direct_room() {
            self.wait_patiently(id, self.drained.until(|| has_direct_room().then_some(())), deadline).await?;
        }
        Ok(())
    }

    /// Whether a batch of that size fits into what producers may fill of the partition's disk; also if there is no such partition.
    pub(super) fn has_disk_room(&self, id: PartitionId, size: usize) -> bool {
        self.at_home(id, |home| home.has_room(size)).unwrap_or(true)
    }

    /// Asks, or tells, the place where the partition is.
    fn at_home<T>(&self, id: PartitionId, act: impl FnOnce(&Home) -> T) -> Option<T> {
        self.partitions.borrow().get(&id).map(|partition| act(partition.home()))
    }

    /// The number of the data directory that the partition is in.
    pub(super) fn data_dir_of(&self, id: PartitionId) -> Option<usize> {
        self.at_home(id, Home::number)
    }

    /// Whether there is memory for what is in no segment yet. Logs whose segment cannot be written may take the
    /// tail cache's besides.
    pub(super) fn has_memory(&self) -> bool {
        let undrained = self.undrained();
        undrained < self.tails.most_undrained || undrained == 0
    }

    /// Bytes that count against [`Shard::has_memory`].
    fn undrained(&self) -> usize {
        let beyond_cache = self.tails.undrained.broken().saturating_sub(self.accounts.limit(Memory::TailCache));
        self.tails.undrained.waiting() + self.tails.undrained.direct() + beyond_cache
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
            self.io.sleep_until(deadline).await;
            Err(ErrorCode::RequestTimedOut)
        };
        let refused = async {
            let takes_appends = || self.takes_appends() && self.at_home(id, Home::is_full) != Some(true);
            let refused = self.gate.bell.until(|| (!takes_appends()).then_some(()));
            or(refused, async { drop(self.failure.wait().await) }).await;
            Err(ErrorCode::KafkaStorageError)
        };
        let others = async {
            loop {
                self.io.sleep(EXPIRY_INTERVAL).await;
                self.expire_queued();
            }
        };
        or(room, or(late, or(refused, others))).await
    }

    /// Whether anything may be appended: the journal's disk has room and works, and the shard is not being stopped.
    pub(super) fn takes_appends(&self) -> bool {
        !self.gate.disk_full.get() && !self.failure.is_set() && !self.gate.stopping.get()
    }

    /// Whether what the broker itself records may be appended, as a group's offsets: also on a full disk, for the journal has
    /// its files, as long as a start would have its room. Producers may have filled their memory before: as much again is
    /// for these alone.
    pub(super) fn takes_own_appends(&self) -> bool {
        let works = !self.failure.is_set() && !self.gate.stopping.get();
        let has_memory = self.undrained() < 2 * self.tails.most_undrained;
        works && (!self.gate.disk_full.get() || self.has_room_to_start() && has_memory)
    }

    /// Whether the journal takes that a log begins later: on a full disk too, for that makes room. After a clean stop there is
    /// nothing in it.
    pub(super) fn takes_log_starts(&self) -> bool {
        !self.gate.stopping.get() && self.journal.has_room(0)
    }

    /// Waits until the journal has room, for what is written on a full disk too; false if the time is over, or the disk has
    /// failed.
    pub(super) async fn wait_for_room(&self, len: usize, deadline: Instant) -> bool {
        self.house.bell.ring();
        let room = async {
            self.journal.room(len).await;
            true
        };
        let late = async {
            self.io.sleep_until(deadline).await;
            false
        };
        let failed = async {
            self.failure.wait().await;
            false
        };
        or(room, or(late, failed)).await
    }
}
