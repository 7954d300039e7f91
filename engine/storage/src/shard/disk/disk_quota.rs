//! Limits how much disk space producers may fill.
//!
//! Every second, shard 0 measures the free space and divides it among all shards. A shard's portion is its *quota*: the
//! bytes that it may still append to a data directory.
//!
//! If a disk is full and no space is being freed, produce requests to its partitions are rejected. Everything else
//! keeps working, because part of each disk is reserved for the broker's own writes. Old segments are deleted
//! elsewhere, by the code that enforces the `--max-disk` size limit.
//!
//! Invariant: used space plus unused quota never exceeds a disk's capacity or a `--max-disk` byte limit. A producer
//! that writes faster than old segments are deleted therefore waits. If other files take space that has been granted,
//! the next check revokes the quotas.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, DiskSpace, YieldBudget};
use engine_runtime::limits::JOURNAL_FILES;
use engine_runtime::stats::DirSpace;

use super::LogStore;
use super::disk_errors::DiskHealth;
use super::file_scan::FileScan;
use super::housekeeping::Housekeeper;
use super::max_disk::{LimitStates, MaxDiskEnforcer, Verdict, is_mirrored, is_temporary};
use super::usage::{Disk, ShardUsage};
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::message::{DirUsage, DiskReply, DiskRequest, QuotaGrant, ReplicaSpace};
use crate::shard::partition::data_dirs::DirAssignment;

/// Interval between disk usage checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between disk usage checks while a produced batch is waiting for disk space.
const STARVED_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Manages this shard's allowance of disk space: the bytes that producers may still append to its partitions.
///
/// Every shard reports its disk usage to shard 0. Shard 0 divides the free space and sends each shard its allowance.
pub(crate) struct DiskQuota {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    housekeeper: Rc<Housekeeper>,
    max_disk_enforcer: MaxDiskEnforcer,
    router: Upcall<dyn RequestRouter>,
    /// Wakes this shard's waiting tasks when the shard is granted disk space for appends.
    quota_granted: Notify,
    /// Notified on shard 0, which divides the free disk space among the shards, when any shard needs more.
    quota_needed: Notify,
    /// On shard 0, the number of checks that have begun.
    checks: Cell<u64>,
    /// On shard 0, the number of the last finished check and the space that it found.
    replica_space: Cell<(u64, ReplicaSpace)>,
}

impl DiskQuota {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        housekeeper: &Rc<Housekeeper>,
        max_disk_enforcer: MaxDiskEnforcer,
        router: &Upcall<dyn RequestRouter>,
    ) -> DiskQuota {
        DiskQuota {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            housekeeper: housekeeper.clone(),
            max_disk_enforcer,
            router: router.clone(),
            quota_granted: Notify::default(),
            quota_needed: Notify::default(),
            checks: Cell::default(),
            replica_space: Cell::default(),
        }
    }

    /// Returns the signal that fires whenever this shard is granted disk space for appends. The grants come from shard
    /// 0, which divides the free space among all shards.
    pub(in crate::shard) fn quota_granted(&self) -> &Notify {
        &self.quota_granted
    }

    /// Returns true if the broker has a `--max-disk`.
    pub(in crate::shard) fn has_limit(&self) -> bool {
        self.max_disk_enforcer.has_limit()
    }

    /// Task that periodically measures the free disk space and divides it among all shards. Runs only on shard 0.
    pub(in crate::shard) async fn run_disk_quota(self: Rc<Self>) {
        if self.context.number != 0 {
            return;
        }
        let (mut states, scan) = (LimitStates::default(), Rc::new(FileScan::new(&self.context, &self.store)));
        if self.max_disk_enforcer.limits_size() {
            self.context.io.spawn(Class::Background, scan.clone().run(self.context.image(), self.quota_needed.clone()));
        }
        while !self.context.is_shutting_down() {
            let seen = self.quota_needed.generation();
            self.checks.update(|count| count + 1);
            let was_detailed = states.needs_details;
            let usages = self.collect_usage(was_detailed).await;
            let disks = self.measure_disks(&usages).await;
            let verdict = self.max_disk_enforcer.enforce_disk_limits(&mut states, &usages, &disks, scan.latest()).await;
            self.replica_space.set((self.checks.get(), verdict.replica_space));
            let is_starved = !self.distribute_quota(&disks, &usages, &verdict).await;
            let is_pressing = is_starved || states.needs_details && !was_detailed;
            let interval = if is_pressing { STARVED_CHECK_INTERVAL } else { CHECK_INTERVAL };
            self.context.io.timeout(interval, self.quota_needed.notified_since(seen)).await;
        }
    }

    /// Divides the free disk space among the shards, as quotas of bytes that they may append. Returns false if a batch
    /// that is waiting for space could not be given enough.
    ///
    /// Half of the free space is split evenly, and the other half is kept for later requests. A shard gets more than
    /// its even share if its waiting batch needs that. Nothing is granted on a full disk. If the earlier grants exceed
    /// the free space, they are revoked, and the next call begins again.
    async fn distribute_quota(&self, disks: &[Disk], usages: &[ShardUsage], verdict: &Verdict) -> bool {
        let below_max_disk = verdict.below_max_disk;
        let mut grants = vec![vec![QuotaGrant::default(); self.store.data_dirs.len()]; self.context.shards];
        let granted: u64 = disks.iter().map(|disk| disk.granted).sum();
        let mut below_limit = below_max_disk.saturating_sub(granted);
        // A batch counts against the limit up to twice, because its segment preallocates as much again.
        let limit_share = below_limit / (4 * self.context.shards * self.store.data_dirs.len()) as u64;
        let mut is_enough = true;
        for disk in disks {
            let available = disk.available_to_producers().max(0) as u64;
            let revokes = disk.granted > available || granted > below_max_disk;
            let mut free = available.saturating_sub(disk.granted);
            is_enough &= !revokes;
            let even = (free / (2 * self.context.shards * disk.data_dirs.len()) as u64).min(limit_share);
            for (shard, number) in
                (0..self.context.shards).flat_map(|shard| disk.data_dirs.iter().map(move |dir| (shard, *dir)))
            {
                let requested = usages[shard].data_dirs[number].shortfall();
                let limits = verdict.data_dirs[number];
                let available = free.min(below_limit);
                let more = if requested <= available { even.max(requested).min(available) } else { 0 };
                is_enough &= more >= requested || limits.is_full;
                (free, below_limit) = (free - more, below_limit - more);
                let free_bytes = disk.is_known.then_some(disk.space.bytes_available);
                grants[shard][number] = QuotaGrant { extra_bytes: more, revokes, below_max_disk, free_bytes, ..limits };
            }
        }
        for (shard, grants) in grants.into_iter().enumerate() {
            self.router.send_disk_request(shard, DiskRequest::Grant(grants)).await;
        }
        is_enough
    }

    async fn collect_usage(&self, is_detailed: bool) -> Vec<ShardUsage> {
        let mut usages = Vec::with_capacity(self.context.shards);
        for shard in 0..self.context.shards {
            usages.push(match self.router.send_disk_request(shard, DiskRequest::Usage { is_detailed }).await {
                DiskReply::Usage { record_bytes, journal_bytes, reserve_bytes, data_dirs } => {
                    ShardUsage { record_bytes, journal_bytes, reserve_bytes, data_dirs }
                }
                // That shard is shutting down.
                _ => ShardUsage {
                    data_dirs: vec![DirUsage::default(); self.store.data_dirs.len()],
                    ..Default::default()
                },
            });
        }
        usages
    }

    /// Measures the disks that hold the data directories. Several directories may share one disk.
    async fn measure_disks(&self, usages: &[ShardUsage]) -> Vec<Disk> {
        let mut disks: BTreeMap<u64, Disk> = BTreeMap::new();
        for number in 0..self.store.data_dirs.len() {
            let path = self.store.data_dirs.path(number);
            let found = self.context.io.disk_space(path).await;
            let is_known = found.is_ok();
            let measured = |space: &DiskSpace| DirSpace { capacity: space.bytes, free: space.bytes_available };
            self.context.io.stats().dirs.set_space(number, found.as_ref().ok().map(measured));
            let space = found.unwrap_or_else(|error| {
                tracing::warn!(
                    "failed to measure the free disk space of directory {} ({error}); assuming that space is available",
                    path.display()
                );
                // Assume unlimited space. If the disk is full, the next write will report it.
                let bytes = i64::MAX as u64;
                DiskSpace { id: u64::MAX - number as u64, bytes, bytes_available: bytes, files_available: u64::MAX }
            });
            let new = Disk {
                data_dirs: Vec::new(),
                space,
                is_known,
                pending_deletion: 0,
                pending_writes: 0,
                granted: 0,
                has_waiters: false,
                paused_copy_batch: 0,
                copy_bytes: 0,
                reclaimable_bytes: 0,
                mirrored_bytes: 0,
                staged_bytes: 0,
            };
            let disk = disks.entry(space.id).or_insert(new);
            disk.data_dirs.push(number);
            disk.pending_deletion += self.store.trash.bytes_in(&[number]);
            for dir_usage in usages.iter().map(|shard_usage| shard_usage.data_dirs[number]) {
                disk.pending_deletion += dir_usage.pending_deletion;
                disk.pending_writes += dir_usage.pending_writes;
                disk.granted += dir_usage.quota;
                disk.paused_copy_batch = disk.paused_copy_batch.max(dir_usage.paused_copy_batch);
                disk.copy_bytes += dir_usage.copy_bytes;
                disk.reclaimable_bytes += dir_usage.reclaimable_bytes;
                disk.mirrored_bytes += dir_usage.mirrored_bytes;
                disk.staged_bytes += dir_usage.staged_bytes;
                disk.has_waiters |= dir_usage.shortfall() > 0;
            }
        }
        disks.into_values().collect()
    }

    /// Handles a message about disk space from another shard. Most come from shard 0, which manages the free space: it
    /// asks for usage, grants space for appends, or has old segments deleted.
    pub(in crate::shard) async fn handle_disk_request(&self, request: DiskRequest) -> DiskReply {
        match request {
            DiskRequest::Usage { is_detailed } => self.disk_usage(is_detailed).await,
            DiskRequest::ReplicaSpace { is_fresh } => {
                let min_check = if is_fresh { self.checks.get() + 1 } else { 0 };
                if is_fresh {
                    self.quota_needed.notify();
                }
                let measured = || Some(self.replica_space.get()).filter(|(check, _)| *check >= min_check);
                DiskReply::ReplicaSpace(self.quota_granted.wait_until(measured).await.1)
            }
            DiskRequest::Evict(data_dirs, bytes) => {
                DiskReply::Deleted(self.max_disk_enforcer.evict_segments_in(&data_dirs, bytes).await)
            }
            DiskRequest::Grant(grants) => {
                if self.store.data_dirs.add_quota(&grants) {
                    // Wake the batches waiting for quota so that they are rejected: the disk is full.
                    self.health.appends_blocked().notify();
                }
                self.quota_granted.notify();
                DiskReply::Done
            }
            DiskRequest::QuotaNeeded => {
                self.quota_needed.notify();
                DiskReply::Done
            }
            DiskRequest::Oldest(data_dirs, redundancy) => {
                DiskReply::Oldest(self.max_disk_enforcer.oldest_segment_time(&data_dirs, redundancy).await)
            }
            DiskRequest::DeleteOldest { data_dirs, redundancy, newest_s, bytes } => DiskReply::Deleted(
                self.max_disk_enforcer.delete_segments_in(&data_dirs, redundancy, newest_s, bytes).await,
            ),
        }
    }

    async fn disk_usage(&self, is_detailed: bool) -> DiskReply {
        let (busy, deleting) = (self.store.dirty_logs.busy(), self.housekeeper.deleting());
        let (file_bytes, reserve) = (self.context.journal.file_bytes(), self.health.reserve());
        let journal_bytes = file_bytes * JOURNAL_FILES as u64;
        let reserve_bytes = reserve.normal_bytes(file_bytes) + reserve.large_checkpoint_bytes();
        let mut record_bytes = self.store.dirty_logs.bytes() + self.store.tails.undrained_total().bytes() as u64;
        let mut data_dirs = self.store.data_dirs.release_quota();
        if let Some(number) = self.store.journal_disk.data_dir {
            data_dirs[number].pending_writes +=
                self.context.journal.remaining_growth_bytes() + reserve.released_bytes(file_bytes);
        }
        let yield_budget = YieldBudget::new(&self.context.io);
        for log in busy {
            yield_budget.spend(1).await;
            let log = log.borrow();
            let Some(number) = self.data_dir_of(log.id) else { continue };
            data_dirs[number].pending_deletion += log.disk_usage().deletable_bytes();
            data_dirs[number].pending_writes += log.undrained_bytes() as u64;
        }
        for (id, log) in deleting {
            let Some(number) = self.data_dir_of(id) else { continue };
            data_dirs[number].pending_deletion += log.borrow().disk_account.unremoved_bytes();
        }
        if is_detailed {
            record_bytes = self.classify_logs(&mut data_dirs).await + self.store.dirty_logs.compaction_bytes();
        }
        DiskReply::Usage { record_bytes, journal_bytes, reserve_bytes, data_dirs }
    }

    /// Adds the space that is no reason to delete records to `data_dirs`. Returns the space of all logs, each measured
    /// at the same moment as its part of that space.
    async fn classify_logs(&self, data_dirs: &mut [DirUsage]) -> u64 {
        let ids: Vec<PartitionId> = self.context.partitions.borrow().keys().copied().collect();
        let yield_budget = YieldBudget::new(&self.context.io);
        let now = self.context.io.now();
        let mut total = 0;
        for id in ids {
            yield_budget.spend(1).await;
            let partitions = self.context.partitions.borrow();
            let Some(partition) = partitions.get(&id) else { continue };
            let bytes = partition.log.borrow().disk_usage().disk_bytes();
            let usage = &mut data_dirs[partition.data_dir().number()];
            total += bytes;
            if is_temporary(&self.context, id) {
                usage.copy_bytes += bytes;
            } else {
                let reclaimable = partition.reclaimable_bytes(now);
                usage.reclaimable_bytes += reclaimable;
                usage.mirrored_bytes +=
                    if is_mirrored(&self.context, id) { bytes.saturating_sub(reclaimable) } else { 0 };
            }
        }
        total
    }

    /// Returns the index of the partition's data directory.
    fn data_dir_of(&self, id: PartitionId) -> Option<usize> {
        self.context.with_data_dir(id, DirAssignment::number)
    }
}
