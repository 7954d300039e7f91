//! Disk quotas: how many bytes producers may append to each disk.
//!
//! Every second, shard 0 measures the free space and distributes it to all shards as a quota per data directory. If a
//! disk has no space left and none is being freed, produce requests to its partitions are rejected until space is
//! available. Everything else keeps working, because part of each disk is reserved for draining the journals and for
//! the broker's internal records. Which segments to delete is decided by the `--max-disk` logic.
//!
//! Invariant: the shards' usage plus their outstanding quota exceeds neither a byte limit nor any disk's capacity. A
//! producer that writes faster than old segments are deleted therefore waits.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::LogStore;
use super::data_dirs::Home;
use super::disk_errors::DiskHealth;
use super::housekeeping::House;
use super::max_disk::{MaxDiskEnforcer, Watch};
use crate::io::local::Bell;
use crate::io::{DiskSpace, Pace};
use crate::limits::full_below;
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::message::{DirRoom, DirUse, DiskReply, DiskRequest};
use crate::shard::upcalls::{RequestRouter, Upcall};

/// Interval between disk usage checks.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between disk usage checks while a batch is waiting for quota.
const LOOK_INTERVAL_OF_SHORT: Duration = Duration::from_millis(50);

/// One shard's disk usage: the total size of its records in bytes, and details per data directory.
pub(super) struct ShardUse {
    pub(super) bytes: u64,
    data_dirs: Vec<DirUse>,
}

/// Usage of one filesystem, summed over all shards.
pub(crate) struct Disk {
    /// Indexes of the data directories on this disk.
    pub(crate) data_dirs: Vec<usize>,
    pub(super) space: DiskSpace,
    /// False if the free space could not be measured, in which case `space` is a placeholder.
    is_known: bool,
    /// Bytes of deleted segments whose files have not been removed yet.
    pub(super) going: u64,
    /// Bytes that the journals will write to this disk even if no more records arrive.
    to_come: u64,
    /// Quota granted to the shards and not used yet, in bytes.
    pub(super) promised: u64,
    /// True if a batch is waiting for quota on this disk.
    pub(crate) is_wanted: bool,
}

impl Disk {
    /// Returns the bytes of this disk that producers may not use.
    pub(super) fn left(&self) -> u64 {
        full_below(self.space.bytes)
    }

    /// Returns the bytes available to producers, ignoring `--max-disk`. Negative if other writers have used part of the
    /// reserved space.
    fn for_producers(&self) -> i64 {
        self.space.bytes_available as i64 - self.to_come as i64 - self.left() as i64
    }

    /// Returns the bytes to free so that the space available to producers is as large as the reserved space.
    pub(super) fn lacking(&self) -> u64 {
        (self.left() as i64 - self.for_producers().max(0)).max(0) as u64
    }

    /// Returns true if almost no space is left for producers. The threshold is higher if the disk `was_full`, to avoid
    /// flapping.
    pub(super) fn is_spent(&self, was_full: bool) -> bool {
        self.for_producers() <= (if was_full { self.left() / 4 } else { self.left() / 8 }) as i64
    }
}

/// Reports this shard's disk usage and receives its quota. On shard 0, also distributes the quotas of all shards.
pub(crate) struct DiskQuota {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    house: Rc<House>,
    max_disk_enforcer: MaxDiskEnforcer,
    router: Upcall<dyn RequestRouter>,
    /// Notified when the shard is granted disk quota.
    room_bell: Bell,
    /// Notified on shard 0 when any shard needs more quota.
    short_bell: Bell,
}

impl DiskQuota {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        house: &Rc<House>,
        max_disk_enforcer: MaxDiskEnforcer,
        router: &Upcall<dyn RequestRouter>,
    ) -> DiskQuota {
        DiskQuota {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            house: house.clone(),
            max_disk_enforcer,
            router: router.clone(),
            room_bell: Bell::default(),
            short_bell: Bell::default(),
        }
    }

    /// Notified each time this shard receives its quota from shard 0.
    pub(in crate::shard) fn quota_granted(&self) -> &Bell {
        &self.room_bell
    }

    /// Task that periodically measures disk usage and grants quota to all shards. Runs only on shard 0.
    pub(in crate::shard) async fn deal_out_disks(self: Rc<Self>) {
        if self.context.number != 0 {
            return;
        }
        let mut watch = Watch::default();
        while !self.context.is_over() {
            let seen = self.short_bell.rings();
            let uses = self.ask_for_uses().await;
            let disks = self.look_at_disks(&uses).await;
            let (within_bound, are_full) = self.max_disk_enforcer.keep_to_bound(&mut watch, &uses, &disks).await;
            let is_short = !self.deal_out(&disks, &uses, within_bound, &are_full).await;
            let interval = if is_short { LOOK_INTERVAL_OF_SHORT } else { LOOK_INTERVAL };
            or(self.context.io.sleep(interval), self.short_bell.rung_since(seen)).await;
        }
    }

    /// Grants quota to the shards. Each gets enough for its waiting batch, or an even share of half the free space if
    /// that is more; the other half is held back for later requests. A full disk yields no quota. Returns false if a
    /// waiting batch could not be given enough.
    async fn deal_out(&self, disks: &[Disk], uses: &[ShardUse], mut within_bound: u64, are_full: &[bool]) -> bool {
        let mut rooms = vec![vec![DirRoom::default(); self.store.data_dirs.len()]; self.context.shards];
        let (mut is_enough, of_bound) =
            (true, within_bound / (2 * self.context.shards * self.store.data_dirs.len()) as u64);
        for disk in disks {
            let mut free = (disk.for_producers().max(0) as u64).saturating_sub(disk.promised);
            let even = (free / (2 * self.context.shards * disk.data_dirs.len()) as u64).min(of_bound);
            for (shard, number) in
                (0..self.context.shards).flat_map(|shard| disk.data_dirs.iter().map(move |dir| (shard, *dir)))
            {
                let (wanted, is_full) = (uses[shard].data_dirs[number].lacking(), are_full[number]);
                let most = free.min(within_bound);
                let more = if wanted <= most { even.max(wanted).min(most) } else { 0 };
                is_enough &= more >= wanted || is_full;
                (free, within_bound) = (free - more, within_bound - more);
                let free_bytes = disk.is_known.then_some(disk.space.bytes_available);
                rooms[shard][number] = DirRoom { more, is_full, free_bytes };
            }
        }
        for (shard, rooms) in rooms.into_iter().enumerate() {
            self.router.ask_of_disk(shard, DiskRequest::Room(rooms)).await;
        }
        is_enough
    }

    async fn ask_for_uses(&self) -> Vec<ShardUse> {
        let mut uses = Vec::with_capacity(self.context.shards);
        for shard in 0..self.context.shards {
            uses.push(match self.router.ask_of_disk(shard, DiskRequest::Use).await {
                DiskReply::Use { bytes, data_dirs } => ShardUse { bytes, data_dirs },
                // That shard is shutting down.
                _ => ShardUse { bytes: 0, data_dirs: vec![DirUse::default(); self.store.data_dirs.len()] },
            });
        }
        uses
    }

    /// Measures the disks that hold the data directories. Several directories may share one disk.
    async fn look_at_disks(&self, uses: &[ShardUse]) -> Vec<Disk> {
        let mut disks: BTreeMap<u64, Disk> = BTreeMap::new();
        for number in 0..self.store.data_dirs.len() {
            let path = self.store.data_dirs.path(number);
            let found = self.context.io.disk_space(path).await;
            let is_known = found.is_ok();
            let space = found.unwrap_or_else(|error| {
                tracing::warn!("failed to measure the free disk space of {}; assuming that space is available: {error}", path.display());
                // Assume unlimited space. If the disk is full, the next write will report it.
                let bytes = i64::MAX as u64;
                DiskSpace { id: u64::MAX - number as u64, bytes, bytes_available: bytes, files_available: u64::MAX }
            });
            let new =
                Disk { data_dirs: Vec::new(), space, is_known, going: 0, to_come: 0, promised: 0, is_wanted: false };
            let disk = disks.entry(space.id).or_insert(new);
            disk.data_dirs.push(number);
            for of_dir in uses.iter().map(|of_shard| of_shard.data_dirs[number]) {
                disk.going += of_dir.going;
                disk.to_come += of_dir.to_come;
                disk.promised += of_dir.room;
                disk.is_wanted |= of_dir.lacking() > 0;
            }
        }
        disks.into_values().collect()
    }

    /// Handles a disk usage or quota request from another shard, usually shard 0.
    pub(in crate::shard) async fn answer_of_disk(&self, request: DiskRequest) -> DiskReply {
        match request {
            DiskRequest::Use => self.disk_use().await,
            DiskRequest::Room(rooms) => {
                if self.store.data_dirs.take_room(&rooms) {
                    // Wake the batches waiting for quota so that they are rejected: the disk is full.
                    self.health.appends_blocked().ring();
                }
                self.room_bell.ring();
                DiskReply::Taken
            }
            DiskRequest::Short => {
                self.short_bell.ring();
                DiskReply::Taken
            }
            DiskRequest::Oldest(data_dirs) => DiskReply::Oldest(self.max_disk_enforcer.oldest_in(&data_dirs).await),
            DiskRequest::GiveUp { data_dirs, newest_s, bytes } => {
                DiskReply::GivenUp(self.max_disk_enforcer.give_up_in(&data_dirs, newest_s, bytes).await)
            }
        }
    }

    async fn disk_use(&self) -> DiskReply {
        let (busy, leaving) = (self.store.watched.busy(), self.house.leaving());
        let bytes = self.store.watched.bytes() + self.store.tails.undrained_total().bytes() as u64;
        let mut data_dirs = self.store.data_dirs.give_room_back();
        data_dirs[self.store.journal_dir].to_come += self.context.journal.unmade_bytes();
        let pace = Pace::new(&self.context.io);
        for log in busy {
            pace.spend(1).await;
            let log = log.borrow();
            let Some(number) = self.data_dir_of(log.id) else { continue };
            data_dirs[number].going += log.given_up_bytes();
            data_dirs[number].to_come += log.undrained_bytes() as u64;
        }
        for (id, log) in leaving {
            let Some(number) = self.data_dir_of(id) else { continue };
            data_dirs[number].going += log.borrow().unremoved_bytes();
        }
        DiskReply::Use { bytes, data_dirs }
    }

    /// Returns the index of the partition's data directory.
    fn data_dir_of(&self, id: PartitionId) -> Option<usize> {
        self.context.at_home(id, Home::number)
    }
}
