//! Moves partitions between data directories (AlterReplicaLogDirs).
//!
//! Partitions move one at a time, in the background, and stay readable and writable. The only durable record of a
//! pending move is the directory that receives the copy: if startup finds one, the move begins again.
//! [`crate::log::relocation`] describes how a single log is moved.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use crate::io::fault::{DiskFault, Lack};
use crate::io::local::Bell;
use crate::io::{Instant, Pace, RateLimiter};
use crate::log::PartitionId;
use crate::log::maintenance::relocation::{Means, Moved, Relocation, copy_name, remove_copy};
use crate::log::partition::SharedLog;
use crate::log::partition::directory::Contents;
use crate::protocol::ErrorCode;
use crate::shard::context::ShardContext;
use crate::shard::message::{LogCopy, LogSize};
use crate::shard::partition::Partition;
use crate::shard::storage::LogStore;
use crate::shard::storage::housekeeping::House;
use crate::shard::storage::max_disk::MaxDisk;
use crate::shard::storage::removal::remove_partition_dir;

/// Delay before a failed log directory move is retried.
const RETRY: Duration = Duration::from_secs(30);
/// How often a throttled move rereads its rate limit, which may have been raised.
const RATE_IS_READ_EVERY: Duration = Duration::from_millis(250);
/// Poll interval while waiting for readers to finish with a moved log's old directory, or for obsolete files to be
/// deleted.
const READERS_ARE_ASKED_EVERY: Duration = Duration::from_millis(50);
/// Maximum number of polls that a move waits for a checkpoint to release obsolete files. After that they are copied
/// too.
const OUTDATED_WAITS: usize = 100;
/// How many times the final phase of a move may be postponed because the log grew too much. After that the log is
/// paused for as long as the remaining copy takes.
const MOST_PUT_OFF: usize = 5;

/// A requested move of a partition to another data directory.
struct Wish {
    /// Distinguishes this request from earlier ones for the same partition.
    number: u64,
    /// Index of the destination data directory.
    to: usize,
    copied_bytes: u64,
    copied_end: i64,
    /// Earliest time of the next attempt.
    due: Instant,
}

/// Moves partitions between data directories, one partition at a time.
pub(crate) struct Moves {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    house: Rc<House>,
    wishes: RefCell<BTreeMap<PartitionId, Wish>>,
    bell: Bell,
    last_number: Cell<u64>,
    /// The partition being copied and its destination directory. Only the move task may touch that copy.
    copying: Cell<Option<(PartitionId, usize)>>,
    /// The partition whose log is paused for the final phase of its move.
    finishing: Cell<Option<PartitionId>>,
    max_disk: Option<MaxDisk>,
}

impl Moves {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        house: &Rc<House>,
        max_disk: Option<MaxDisk>,
    ) -> Moves {
        Moves {
            context: context.clone(),
            store: store.clone(),
            house: house.clone(),
            wishes: RefCell::default(),
            bell: Bell::default(),
            last_number: Cell::default(),
            copying: Cell::default(),
            finishing: Cell::default(),
            max_disk,
        }
    }

    /// True while a log is switching to its new directory. A clean shutdown must wait for the switch.
    pub(in crate::shard) fn is_finishing(&self) -> bool {
        self.finishing.get().is_some()
    }

    fn is_wanted(&self, id: PartitionId, number: u64) -> bool {
        self.wishes.borrow().get(&id).is_some_and(|wish| wish.number == number)
    }

    /// Schedules each partition to move to the data directory with the given index. Returns one error code per
    /// partition once the requests are durable. Naming a partition's current directory cancels its pending move.
    pub(in crate::shard) async fn move_logs(&self, wanted: Vec<(PartitionId, usize)>) -> Vec<ErrorCode> {
        let mut results = Vec::with_capacity(wanted.len());
        for (id, to) in wanted {
            results.push(self.move_log(id, to).await.err().unwrap_or(ErrorCode::None));
        }
        results
    }

    async fn move_log(&self, id: PartitionId, to: usize) -> Result<(), ErrorCode> {
        let failed = |error: io::Error| {
            tracing::error!(partition = %id, "cannot move the partition to another data directory: {error}");
            ErrorCode::KafkaStorageError
        };
        // A move in its final phase is allowed to complete first.
        self.store.drained.until(|| (self.finishing.get() != Some(id)).then_some(())).await;
        let home = self.context.partitions.borrow().get(&id).map(|partition| partition.home().number());
        let home = home.ok_or(ErrorCode::ReplicaNotAvailable)?;
        if !self.store.data_dirs.lasts(to) {
            return Err(ErrorCode::LogDirNotFound);
        }
        let known = self.wishes.borrow().get(&id).map(|wish| wish.to);
        if known == Some(to) {
            return Ok(());
        }
        if let Some(before) = known {
            self.wishes.borrow_mut().remove(&id);
            // Delete the copy too: as long as it exists, a restart would resume the cancelled move.
            self.bell.ring();
            let copy = self.store.data_dirs.path(before).join(copy_name(id));
            if self.copying.get() != Some((id, before)) {
                remove_copy(&self.context.io, &copy).await.map_err(failed)?;
            }
        }
        if home != to {
            let size = self.log_size(id).map_or(0, |size| size.bytes);
            self.store.data_dirs.check_room(&self.context.io, to, size, self.max_disk).await.map_err(failed)?;
            let dir = self.store.data_dirs.path(to);
            match self.context.io.create_dir(&dir.join(copy_name(id))).await {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(failed(error)),
                _ => self.context.io.sync_dir(dir).await.map_err(failed)?,
            }
            self.expect_move(id, to);
        }
        Ok(())
    }

    /// Resumes the moves found at startup, and schedules moves for all partitions in data directories that are being
    /// evacuated.
    pub(crate) async fn go_on_moving(&self, begun: Vec<(PartitionId, usize)>) {
        for (id, to) in begun {
            let home = self.context.partitions.borrow().get(&id).map(|partition| partition.home().number());
            // There may be two copies, if the broker crashed before removing that of a cancelled move.
            let is_on_its_way = self.wishes.borrow().contains_key(&id);
            if self.store.data_dirs.lasts(to) && !is_on_its_way && home != Some(to) {
                self.expect_move(id, to);
            } else if let Err(error) =
                remove_copy(&self.context.io, &self.store.data_dirs.path(to).join(copy_name(id))).await
            {
                tracing::warn!(partition = %id, "failed to delete the partial copy left by a cancelled log directory move: {error}");
            }
        }
        let mut are_left: Vec<(u64, PartitionId)> = {
            let partitions = self.context.partitions.borrow();
            let is_to_go = |partition: &Partition| !self.store.data_dirs.lasts(partition.home().number());
            partitions
                .iter()
                .filter(|(_, partition)| is_to_go(partition))
                .map(|(id, partition)| (partition.log.borrow().size_bytes(), *id))
                .collect()
        };
        are_left.sort_unstable_by_key(|(bytes, id)| (Reverse(*bytes), *id));
        // Keep the assignments alive until all are made, so that each counts towards its destination's load.
        let homes: Vec<_> =
            are_left.into_iter().map(|(bytes, id)| (id, self.store.data_dirs.roomiest_for(bytes))).collect();
        for (id, home) in &homes {
            let is_on_its_way = self.wishes.borrow().contains_key(id);
            if !is_on_its_way {
                self.expect_move(*id, home.number());
            }
        }
    }

    /// Schedules a move of partition `id` to the data directory with index `to`.
    fn expect_move(&self, id: PartitionId, to: usize) {
        assert!(self.store.data_dirs.lasts(to), "{id}: a move must not target a directory that is being emptied");
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        self.wishes
            .borrow_mut()
            .insert(id, Wish { number, to, copied_bytes: 0, copied_end: 0, due: Instant::default() });
        self.bell.ring();
    }

    /// Task that performs pending moves one at a time until the shard shuts down.
    pub(in crate::shard) async fn keep_moving(self: Rc<Self>) {
        loop {
            let seen = self.bell.rings();
            if self.context.is_over() {
                return;
            }
            let now = self.context.io.now();
            let next = self.wishes.borrow().iter().map(|(id, wish)| (wish.due, wish.number, *id, wish.to)).min();
            let Some((_, number, id, to)) = next.filter(|(due, ..)| *due <= now) else {
                let wait = next.map_or(RETRY, |(due, ..)| due.since(now));
                or(self.context.io.sleep(wait), self.bell.rung_since(seen)).await;
                continue;
            };
            let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
            assert!(self.copying.get().is_none(), "{id}: the previous move must end before the next one starts");
            self.copying.set(Some((id, to)));
            let moved = match &log {
                Some(log) => self.relocate(log, id, number, to).await,
                None => remove_copy(&self.context.io, &self.store.data_dirs.path(to).join(copy_name(id))).await,
            };
            self.copying.set(None);
            if self.settle_move(id, number, moved.err().filter(|_| log.is_some()))
                && let Err(error) =
                    remove_copy(&self.context.io, &self.store.data_dirs.path(to).join(copy_name(id))).await
            {
                tracing::warn!(partition = %id, "failed to delete the partial copy left by an abandoned log directory move: {error}");
            }
        }
    }

    /// Records the outcome of a move attempt, scheduling a retry if it failed. Returns true if the move is abandoned.
    fn settle_move(&self, id: PartitionId, number: u64, error: Option<io::Error>) -> bool {
        if !self.is_wanted(id, number) {
            return false;
        }
        let mut wishes = self.wishes.borrow_mut();
        let Some(error) = error else {
            wishes.remove(&id);
            return false;
        };
        // Do not retry when out of space: the move would take space from other partitions or force old records to be
        // deleted.
        let is_given_up = DiskFault::lack(&error) == Some(Lack::Space);
        if is_given_up {
            let to = wishes.remove(&id).map(|wish| self.store.data_dirs.path(wish.to).display());
            tracing::error!(partition = %id, "log directory move abandoned because {} has too little free space; the partition stays where it \
                 is: {error}", to.expect("the move was just checked to be pending"));
        } else if let Some(wish) = wishes.get_mut(&id) {
            tracing::error!(partition = %id, "log directory move failed and will be retried: {error}");
            wish.due = self.context.io.now() + RETRY;
        }
        is_given_up
    }

    async fn relocate(&self, log: &SharedLog, id: PartitionId, number: u64, to: usize) -> io::Result<()> {
        let means = Means {
            io: &self.context.io,
            failure: &self.context.failure,
            places: &self.store.places,
            opened: &self.store.opened,
        };
        // Begin before checking for space, because this deletes the files left by an earlier attempt.
        let mut relocation = Relocation::begin(means, log.clone(), self.store.data_dirs.path(to)).await?;
        let size = log.borrow().size_bytes();
        self.store.data_dirs.check_room(&self.context.io, to, size, self.max_disk).await?;
        for tries in 0.. {
            self.copy_most(&mut relocation, log, id, (number, to)).await?;
            if self.context.is_over() {
                return Ok(());
            }
            if !self.is_wanted(id, number) || log.borrow().is_deleted() {
                return relocation.abandon().await;
            }
            assert_eq!(self.copying.get(), Some((id, to)), "{id}: only the move in progress may switch directories");
            self.finishing.set(Some(id));
            let moved = relocation.finish(tries == MOST_PUT_OFF).await;
            if let (Ok(Moved::From(_)), Some(partition)) = (&moved, self.context.partitions.borrow_mut().get_mut(&id)) {
                partition.move_home(self.store.data_dirs.home(to));
            }
            self.finishing.set(None);
            self.store.drained.ring();
            match moved? {
                Moved::From(old) => {
                    tracing::info!(partition = %id, to = %log.borrow().dir().display(), "moved partition to another data directory");
                    self.remove_left(id, old).await;
                    break;
                }
                Moved::Gone => break,
                Moved::NotYet => {}
            }
        }
        Ok(())
    }

    /// Copies the log until little remains, the move is cancelled, or the shard shuts down.
    async fn copy_most(
        &self,
        relocation: &mut Relocation<'_>,
        log: &SharedLog,
        id: PartitionId,
        (number, to): (u64, usize),
    ) -> io::Result<()> {
        let (mut limiter, mut waits) = (RateLimiter::new(self.context.io.now()), 0);
        while !self.context.is_over() {
            let copied = relocation.copy_next().await?;
            if !self.is_wanted(id, number) || log.borrow().is_deleted() {
                break;
            }
            let Some(copied) = copied else {
                if waits == OUTDATED_WAITS || !relocation.has_outdated_files().await? {
                    break;
                }
                waits += 1;
                self.house.wake();
                self.context.io.sleep(READERS_ARE_ASKED_EVERY).await;
                continue;
            };
            if let Some(wish) = self.wishes.borrow_mut().get_mut(&id) {
                (wish.copied_bytes, wish.copied_end) = relocation.copied();
            }
            // Check again, because producers and other cores' moves also fill the destination disk.
            let lacking = log.borrow().size_bytes().saturating_sub(relocation.copied().0);
            self.store.data_dirs.check_room(&self.context.io, to, lacking, self.max_disk).await?;
            limiter.record(copied);
            self.keep_to_move_rate(&limiter).await;
        }
        Ok(())
    }

    /// Sleeps as needed to stay within this shard's share of `replica.alter.log.dirs.io.max.bytes.per.second`.
    async fn keep_to_move_rate(&self, limiter: &RateLimiter) {
        let (seen, latest) = (self.bell.rings(), self.context.io.now() + RETRY);
        self.context.io.yield_now().await;
        while self.bell.rings() == seen && self.context.io.now() < latest {
            let rate = self
                .context
                .image()
                .broker_values(&self.context.settings)
                .number("replica.alter.log.dirs.io.max.bytes.per.second");
            let due = limiter.ready_at(rate as f64 / self.context.shards as f64);
            match due.since(self.context.io.now()).min(RATE_IS_READ_EVERY) {
                Duration::ZERO => break,
                wait => or(self.context.io.sleep(wait), self.bell.rung_since(seen)).await,
            }
        }
    }

    /// Deletes a moved log's old directory once no reader uses it.
    async fn remove_left(&self, id: PartitionId, dir: Rc<Path>) {
        while Rc::strong_count(&dir) > 1 {
            if self.context.is_over() {
                return;
            }
            self.context.io.sleep(READERS_ARE_ASKED_EVERY).await;
        }
        let data_dir = dir.parent().expect("a partition directory must have a parent data directory");
        let removed = async {
            // A log without segments has never claimed its directory, so the path may belong to another partition.
            let is_of_another = Contents::of(&self.context.io, &dir).await?.label.is_of_another(id);
            if is_of_another { Ok(()) } else { remove_partition_dir(&self.context.io, data_dir, &dir).await }
        };
        match removed.await {
            // A log without segments has no directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!("failed to delete {} ({error}); will retry at the next startup", dir.display());
            }
            Ok(()) => {}
        }
    }

    /// Returns a partition's size, data directory and move progress, or `None` if this broker is not one of its
    /// replicas.
    fn log_size(&self, id: PartitionId) -> Option<LogSize> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id).filter(|partition| partition.is_held())?;
        let (log, wishes) = (partition.log.borrow(), self.wishes.borrow());
        let copy = wishes.get(&id).map(|wish| LogCopy {
            data_dir: wish.to,
            bytes: wish.copied_bytes,
            offset_lag: log.log_end_offset() - wish.copied_end.clamp(log.log_start_offset(), log.log_end_offset()),
        });
        let offset_lag = partition.replicated.as_ref().map_or(0, |it| it.lag(&log));
        Some(LogSize { id, bytes: log.size_bytes(), offset_lag, data_dir: partition.home().number(), copy })
    }

    /// Returns the size of each of the shard's partitions, including records that are still only in the journal.
    pub(in crate::shard) async fn log_sizes(&self) -> Vec<LogSize> {
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        Pace::new(&self.context.io).map(ids, |id| self.log_size(id)).await.into_iter().flatten().collect()
    }
}
