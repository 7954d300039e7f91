//! Partitions on their way to another data directory (AlterReplicaLogDirs).
//!
//! One after another, behind everything else, while they are written and read. That a partition is to move says a directory in
//! which its copy grows: a start that finds one begins the move again. How a log moves, [`crate::log::maintenance::relocation`] says.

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

/// How long a move is left alone that something has kept from its end.
const RETRY: Duration = Duration::from_secs(30);
/// A move that is throttled looks so often whether its rate has been raised.
const RATE_IS_READ_EVERY: Duration = Duration::from_millis(250);
/// How often it is looked whether somebody still reads in a directory that its log has left.
const READERS_ARE_ASKED_EVERY: Duration = Duration::from_millis(50);
/// So often it is looked whether a checkpoint has let files go that only the last one names, before they are copied.
const OUTDATED_WAITS: usize = 100;
/// So often a move goes on for which much has come to lack meanwhile; then the log is held still for as long as it takes.
const MOST_PUT_OFF: usize = 5;

/// A partition that is to move.
struct Wish {
    /// Tells it from an earlier one.
    number: u64,
    /// The number of the data directory.
    to: usize,
    copied_bytes: u64,
    copied_end: i64,
    /// Not before.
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
    /// Whose copy grows now, and in which data directory: nobody else touches it.
    copying: Cell<Option<(PartitionId, usize)>>,
    /// Which log is held still.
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

    /// Has partitions moved to data directories of these numbers; when it is known that they are to, gives NONE or why not for
    /// each. One that is there stays, and is not on its way to another any more.
    pub(in crate::shard) async fn move_logs(&self, wanted: Vec<(PartitionId, usize)>) -> Vec<ErrorCode> {
        let mut results = Vec::with_capacity(wanted.len());
        for (id, to) in wanted {
            results.push(self.move_log(id, to).await.err().unwrap_or(ErrorCode::None));
        }
        results
    }

    async fn move_log(&self, id: PartitionId, to: usize) -> Result<(), ErrorCode> {
        let failed = |error: io::Error| {
            tracing::error!(partition = %id, "it cannot be moved: {error}");
            ErrorCode::KafkaStorageError
        };
        // One that is about to arrive does.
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
            // A start would go on with the move for as long as its copy is there.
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

    /// Goes on with the moves that a start has found, and begins to empty the data directories that are to be emptied.
    pub(crate) async fn go_on_moving(&self, begun: Vec<(PartitionId, usize)>) {
        for (id, to) in begun {
            let home = self.context.partitions.borrow().get(&id).map(|partition| partition.home().number());
            // A crash may have come before an earlier copy was removed.
            let is_on_its_way = self.wishes.borrow().contains_key(&id);
            if self.store.data_dirs.lasts(to) && !is_on_its_way && home != Some(to) {
                self.expect_move(id, to);
            } else if let Err(error) =
                remove_copy(&self.context.io, &self.store.data_dirs.path(to).join(copy_name(id))).await
            {
                tracing::warn!(partition = %id, "a copy that is not needed any more could not be removed: {error}");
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
        // Each counts where it will be until all have their places.
        let homes: Vec<_> =
            are_left.into_iter().map(|(bytes, id)| (id, self.store.data_dirs.roomiest_for(bytes))).collect();
        for (id, home) in &homes {
            let is_on_its_way = self.wishes.borrow().contains_key(id);
            if !is_on_its_way {
                self.expect_move(*id, home.number());
            }
        }
    }

    /// A partition is to be in that data directory.
    fn expect_move(&self, id: PartitionId, to: usize) {
        assert!(self.store.data_dirs.lasts(to), "{id}: a move must not target a directory that is being emptied");
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        self.wishes
            .borrow_mut()
            .insert(id, Wish { number, to, copied_bytes: 0, copied_end: 0, due: Instant::default() });
        self.bell.ring();
    }

    /// Moves what is to move, for ever.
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
                tracing::warn!(partition = %id, "what there is of its copy could not be removed: {error}");
            }
        }
    }

    /// A move has ended, or come to nothing for now; whether it is given up.
    fn settle_move(&self, id: PartitionId, number: u64, error: Option<io::Error>) -> bool {
        if !self.is_wanted(id, number) {
            return false;
        }
        let mut wishes = self.wishes.borrow_mut();
        let Some(error) = error else {
            wishes.remove(&id);
            return false;
        };
        // It would need room that others have, or that old records would have to make.
        let is_given_up = DiskFault::lack(&error) == Some(Lack::Space);
        if is_given_up {
            let to = wishes.remove(&id).map(|wish| self.store.data_dirs.path(wish.to).display());
            tracing::error!(partition = %id, "it stays where it is, for {} has too little room: {error}", to.expect("it is wanted"));
        } else if let Some(wish) = wishes.get_mut(&id) {
            tracing::error!(partition = %id, "it could not be moved yet, which is tried again: {error}");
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
        // What an earlier try has left takes room until it begins.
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
                    tracing::info!(partition = %id, to = %log.borrow().dir().display(), "a partition has moved");
                    self.remove_left(id, old).await;
                    break;
                }
                Moved::Gone => break,
                Moved::NotYet => {}
            }
        }
        Ok(())
    }

    /// Copies until little is lacking, the move is not wanted any more, or the shard ends.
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
            // Producers and other cores' moves fill that disk too.
            let lacking = log.borrow().size_bytes().saturating_sub(relocation.copied().0);
            self.store.data_dirs.check_room(&self.context.io, to, lacking, self.max_disk).await?;
            limiter.record(copied);
            self.keep_to_move_rate(&limiter).await;
        }
        Ok(())
    }

    /// Keeps to `replica.alter.log.dirs.io.max.bytes.per.second`.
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

    /// Removes a directory that its log has left, when nobody reads in it any more.
    async fn remove_left(&self, id: PartitionId, dir: Rc<Path>) {
        while Rc::strong_count(&dir) > 1 {
            if self.context.is_over() {
                return;
            }
            self.context.io.sleep(READERS_ARE_ASKED_EVERY).await;
        }
        let data_dir = dir.parent().expect("a partition's directory is in a data directory");
        let removed = async {
            // A log without segments has not looked yet whether its name is free.
            let is_of_another = Contents::of(&self.context.io, &dir).await?.label.is_of_another(id);
            if is_of_another { Ok(()) } else { remove_partition_dir(&self.context.io, data_dir, &dir).await }
        };
        match removed.await {
            // It had no segment, and so no directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!("{} could not be removed ({error}): the next start tries it again", dir.display());
            }
            Ok(()) => {}
        }
    }

    /// Where partitions are, how large they are, and where they are on their way to.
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

    /// Each of the shard's partitions with its bytes, in segments and in the journal alone.
    pub(in crate::shard) async fn log_sizes(&self) -> Vec<LogSize> {
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        Pace::new(&self.context.io).map(ids, |id| self.log_size(id)).await.into_iter().flatten().collect()
    }
}
