//! Enforces `--max-disk`, and finds the space that the broker has for new replicas.
//!
//! Shard 0 compares the usage with the *low-water mark*, and takes the harmless remedies first:
//!
//! 1. The copies of new replicas pause a margin below the mark. They are reverted if producers need their space.
//!    Journals do not grow beyond that margin either, nor do the mirrors of a cluster that has topics of its own.
//! 2. Above the mark, uploaded segments are evicted, and `maintenance::reclaim` has more of them sealed and uploaded.
//! 3. The oldest segments of topics that allow it are deleted, on whichever shard has them. Each deletion is logged.
//!    The partitions that follow the source of a mirror come first, because the source has their records too.
//!
//! Producers wait or are rejected while the limit is reached.
//!
//! Invariants:
//! - Records are deleted only as far as the usage would exceed the mark after all harmless remedies have finished.
//! - A topic without a retention limit loses no record, nor does a mirror's copy unless its source is undamaged.
//! - A protected topic loses no record.
//! - An only copy of records is deleted only as far as the usage would exceed the mark without those partitions.
//! - No copy is admitted before the other files have been measured.
//! - Plans, the check during a move and the pause of a copy all use `LimitUsage::space_for_replicas`.
//!
//! A size limit covers everything in the data directories and the journal directory:
//!
//! - The *fixed part*: the journals and their startup reserves, at their full size.
//! - The segments, with an upper limit on their preallocation, and one compaction output per shard.
//! - All other files, which `super::file_scan` measures periodically.
//!
//! A separate module, `disk_quota`, measures disk usage and decides how many bytes producers may still write.

use std::rc::Rc;
use std::time::Duration;

use engine_metadata::operations::can_revert;
use engine_runtime::io::{DiskSpace, Instant, WarningThrottle, YieldBudget};
use engine_runtime::stats::FullReason;

use super::LogStore;
use super::file_scan::ScannedBytes;
use super::usage::{Disk, ShardUsage};
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::context::{ShardContext, logs};
use crate::shard::message::{DiskReply, DiskRequest, QuotaGrant, Redundancy, ReplicaSpace};
use crate::shard::partition::Partition;

/// Limit on a broker's disk usage (`--max-disk`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxDisk {
    /// Maximum total size of the files in the data directories and the journal directory, in bytes.
    Bytes(u64),
    /// Maximum usage of each data directory's filesystem, in percent. Files of other programs count too.
    Percent(u8),
}

impl MaxDisk {
    /// Checks that a size limit leaves space for segments beyond the journals and their startup reserves. With a smaller
    /// limit, the broker would delete every record that it can in trying to meet it.
    ///
    /// A node that `has_run` before also starts, with a warning, if the limit holds only the journals. Its startup
    /// reserves then do not count.
    ///
    /// # Errors
    /// A message for the operator if the limit is too small.
    pub fn check(self, journal_bytes: u64, reserve_bytes: u64, has_run: bool) -> Result<(), String> {
        let fixed_bytes = journal_bytes + reserve_bytes;
        let MaxDisk::Bytes(limit) = self else { return Ok(()) };
        if holds_fixed_part(limit, fixed_bytes) {
            return Ok(());
        }
        // A larger limit counts the reserves, so it must grow by that much to leave the same space for records.
        let equivalent = if has_run { limit + reserve_bytes.div_ceil(LOW_WATER_PERCENT) * 100 } else { 0 };
        let problem = format!(
            "--max-disk is {}MiB, but the journals (one write-ahead log per core) need {}MiB and the space reserved \
             for a restart on a full disk needs {}MiB; set --max-disk to at least {}MiB, or reduce --journal or \
             --cores",
            limit >> 20,
            journal_bytes >> 20,
            reserve_bytes >> 20,
            (fixed_bytes.div_ceil(MAX_FIXED_PERCENT) * 100).max(equivalent).div_ceil(1 << 20)
        );
        if !has_run || limit <= journal_bytes / LOW_WATER_PERCENT * 100 {
            return Err(problem);
        }
        tracing::warn!("{problem}. Until then, the reserved space does not count, and disk usage can exceed the limit");
        Ok(())
    }

    /// Returns the limit in bytes on a filesystem of size `bytes`.
    pub fn bytes_on(self, bytes: u64) -> u64 {
        match self {
            MaxDisk::Bytes(limit) => limit,
            MaxDisk::Percent(percent) => bytes / 100 * u64::from(percent),
        }
    }

    /// Returns the low-water mark for a filesystem of size `bytes`: the usage, in bytes, down to which old segments are
    /// deleted.
    pub(in crate::shard) fn low_water_of(self, bytes: u64) -> u64 {
        match self {
            MaxDisk::Percent(_) => MaxDisk::low_water(self.bytes_on(bytes)),
            MaxDisk::Bytes(_) => bytes,
        }
    }

    /// Returns the usage above which old segments are deleted under a `limit`. Both are in bytes.
    pub(crate) fn low_water(limit: u64) -> u64 {
        limit / 100 * LOW_WATER_PERCENT
    }
}

fn holds_fixed_part(limit: u64, fixed_bytes: u64) -> bool {
    fixed_bytes <= limit / 100 * MAX_FIXED_PERCENT
}

/// The largest percentage of a `--max-disk` size that the journals and their startup reserves may take.
const MAX_FIXED_PERCENT: u64 = 75;
/// The percentage of the disk usage limit (`--max-disk`) above which old segments are deleted.
const LOW_WATER_PERCENT: u64 = 90;
/// The percentage of `--max-disk` above which the space of deleted files is freed at once instead of in steps.
const URGENT_PERCENT: u64 = 95;
/// The percentage of `--max-disk` by which new replicas stay below the low-water mark, for the bytes that are measured
/// late. As much may stay in the active segments of tiered logs when space is short.
const MARGIN_PERCENT: u64 = 2;
/// A shard's quota for new replicas is its even share of their space divided by this number. A batch can count three
/// times, with preallocation and compaction, and a quota can be used once more while the next one is computed.
const COPY_QUOTA_DIVISOR: u64 = 8;
/// How long a copy counts as paused after it was refused a batch. Its leader tries again sooner.
const PAUSED_COPY_PERIOD: Duration = Duration::from_secs(5);
/// How long producers wait at the limit for harmless remedies before they are rejected instead. Rejecting them lets
/// transaction markers and internal records through, which an upload may be waiting for.
const MAX_RECLAIM_WAIT: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_mins(5);
/// The disk usage limit (`--max-disk`) counts as reached when at most this percentage of it is still unused.
const FULL_PERCENT: u64 = 1;
/// How long to wait after deleting old segments from a disk before deleting more. A filesystem may be slow to report
/// the freed space.
const DELETION_COOLDOWN: Duration = Duration::from_secs(10);

/// For each disk usage limit, whether it is reached and when segments may next be deleted for it. Kept between usage
/// checks. The first entry is for the broker-wide limit, followed by one per disk.
pub(super) struct LimitStates {
    limits: Vec<LimitState>,
    /// True if the next check needs the detailed usage, without which no record is deleted.
    pub needs_details: bool,
    pause_warnings: WarningThrottle,
}

impl Default for LimitStates {
    fn default() -> LimitStates {
        LimitStates { limits: Vec::new(), needs_details: false, pause_warnings: WarningThrottle::new(WARNING_INTERVAL) }
    }
}

/// The result of one check of the limits.
pub(super) struct Verdict {
    /// The unused bytes below a `--max-disk` size. Effectively unlimited without one.
    pub below_max_disk: u64,
    /// For each data directory, the fields of a grant that follow from the limits.
    pub data_dirs: Vec<QuotaGrant>,
    pub replica_space: ReplicaSpace,
}

/// Returns true if a reassignment is copying the partition to this broker, and the replica cannot be elected yet.
pub(in crate::shard) fn is_incoming(context: &ShardContext, id: PartitionId) -> bool {
    let own = context.settings.node_id;
    let image = context.image.borrow();
    let state = image.partition(id.topic_id, id.partition);
    state.is_some_and(|state| state.adding.contains(&own) && state.electable().all(|replica| replica != own))
}

/// Returns true if the partition does not depend on this broker's replica, because a reassignment has yet to finish
/// adding it or has taken it away.
pub(super) fn is_temporary(context: &ShardContext, id: PartitionId) -> bool {
    if planted!(PlanIgnoresDiskOverhead) {
        return false;
    }
    let own = context.settings.node_id;
    let image = context.image.borrow();
    let Some(state) = image.partition(id.topic_id, id.partition).filter(|_| context.is_clustered) else { return false };
    !state.replicas.contains(&own)
        || is_incoming(context, id)
        || state.adding.contains(&own) && can_revert(&image, state)
}

/// Returns true if the source of a mirror has the partition's records too (mirroring M25).
pub(in crate::shard) fn is_mirrored(context: &ShardContext, id: PartitionId) -> bool {
    if planted!(MirrorDisplacesOwnRecords) {
        return false;
    }
    context.image.borrow().mirrors.is_following(id)
}

/// Returns true if the partition follows a source in which its mirror has found no damage (mirroring M25).
pub(in crate::shard) fn has_undamaged_source(context: &ShardContext, id: PartitionId) -> bool {
    let image = context.image.borrow();
    let mirror = image.mirrors.topics.get(&id.topic_id).and_then(|topic| topic.mirror.as_ref());
    is_mirrored(context, id) && mirror.is_some_and(|name| context.undamaged_mirrors.borrow().contains(name))
}

/// Returns true if `--max-disk` may delete the partition's oldest records. The log must have a retention limit, or an
/// undamaged source. No retention applies to a mirror's copy before its cut, so any other copy keeps its records.
fn may_delete_records(context: &ShardContext, id: PartitionId) -> bool {
    let is_expendable =
        |it: &Partition| it.log.borrow().config().retention.is_limited() || has_undamaged_source(context, id);
    context.partitions.borrow().get(&id).is_some_and(|it| it.allows_disk_limit_deletion() && is_expendable(it))
        && !context.is_protected(id)
}

#[derive(Default, Clone, Copy)]
struct LimitState {
    is_full: bool,
    cooldown_until: Instant,
    /// The size of the batch for which a copy has last paused, and until when that counts.
    paused_copy: (u64, Instant),
    /// Since when producers have had no space.
    exhausted_since: Option<Instant>,
    /// True if the harmless remedies are needed.
    is_short: bool,
}

/// A disk usage limit and the usage counted against it, in bytes.
struct LimitUsage<'a> {
    used: u64,
    limit: u64,
    /// Bytes of deleted segments whose space has not been freed yet. They are included in `used`.
    pending_deletion: u64,
    /// The size of other files, if they are so large that deleting every segment would not meet the limit. They are
    /// included in `used`, and stop producers, but are no reason to delete records.
    irreducible: u64,
    /// The space of [temporary](is_temporary) replicas. It is included in `used`.
    copies: u64,
    /// Other space that will become free without the loss of a record. It is included in `used`.
    reclaimable: u64,
    /// The remaining space of the partitions that follow the source of a mirror. It is included in `used`.
    mirrored: u64,
    /// The size of the largest batch for which a copy has paused since the last check, or 0.
    paused_copy_batch: u64,
    /// The disk that the limit applies to. `None` for the broker-wide limit.
    disk: Option<&'a Disk>,
}

impl LimitUsage<'_> {
    fn is_urgent(&self) -> bool {
        self.used > self.limit / 100 * URGENT_PERCENT
    }

    /// Returns the bytes by which the usage is above the low-water mark, or the disk is too full for producers, once
    /// the deleted files are gone. It is negative while there is space.
    fn excess(&self) -> i128 {
        let above_mark = i128::from(self.used) - i128::from(MaxDisk::low_water(self.limit));
        let missing = |disk: &Disk| i128::from(disk.reserved_bytes()) - i128::from(disk.available_to_producers());
        above_mark.max(self.disk.map_or(i128::MIN, missing)) - i128::from(self.pending_deletion)
    }

    fn margin(&self) -> u64 {
        match self.disk {
            Some(disk) if self.limit == u64::MAX => disk.reserved_bytes() / 4,
            _ => self.limit / 100 * MARGIN_PERCENT,
        }
    }

    /// Returns the bytes that new replicas can take without causing the deletion of a record.
    fn space_for_replicas(&self) -> u64 {
        u64::try_from(-self.excess() - i128::from(self.margin())).unwrap_or(0)
    }

    /// Returns true if producers are about to run out of space, and only temporary replicas can give them more.
    fn is_blocked_by_copies(&self) -> bool {
        let lasting = self.used.saturating_sub(self.pending_deletion + self.reclaimable);
        let is_disk_short = |disk: &Disk| disk.available_to_producers() < (disk.reserved_bytes() / 2) as i64;
        self.copies > 0 && (lasting > self.limit / 100 * URGENT_PERCENT || self.disk.is_some_and(is_disk_short))
    }

    fn of_disk(max_disk: Option<MaxDisk>, disk: &Disk) -> LimitUsage<'_> {
        let (used, limit) = match max_disk {
            Some(MaxDisk::Percent(percent)) => {
                let DiskSpace { bytes, bytes_available, .. } = disk.space;
                (bytes - bytes_available, bytes / 100 * u64::from(percent))
            }
            _ => (0, u64::MAX),
        };
        LimitUsage {
            used,
            limit,
            pending_deletion: disk.pending_deletion,
            irreducible: 0,
            copies: disk.copy_bytes,
            reclaimable: disk.reclaimable_bytes + disk.staged_bytes,
            mirrored: disk.mirrored_bytes,
            paused_copy_batch: disk.paused_copy_batch,
            disk: Some(disk),
        }
    }
}

/// A segment that may be deleted to keep disk usage within `--max-disk`.
struct Candidate {
    /// The latest time at which this segment or an earlier one received a batch. Deleting a segment deletes the earlier
    /// ones too, so it must not seem older than they are, even if the clock has gone back.
    received_s: u32,
    bytes: u64,
    end_offset: i64,
    log: SharedLog,
    /// True if the segment was chosen because it is uploaded.
    is_eviction: bool,
}

/// Deletes the oldest segments to stay within `--max-disk`, and decides which data directories count as full.
pub(crate) struct MaxDiskEnforcer {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    router: Upcall<dyn RequestRouter>,
    max_disk: Option<MaxDisk>,
}

impl MaxDiskEnforcer {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        router: &Upcall<dyn RequestRouter>,
        max_disk: Option<MaxDisk>,
    ) -> MaxDiskEnforcer {
        MaxDiskEnforcer { context: context.clone(), store: store.clone(), router: router.clone(), max_disk }
    }

    pub(super) fn has_limit(&self) -> bool {
        self.max_disk.is_some()
    }

    /// Returns true if `--max-disk` is a size, against which every file counts.
    pub(super) fn limits_size(&self) -> bool {
        matches!(self.max_disk, Some(MaxDisk::Bytes(_)))
    }

    /// Frees space if usage is close to the `--max-disk` limit or to a disk's capacity, and sets the pace at which
    /// deleted files are freed. `usages` must be detailed if `states` says so.
    pub(super) async fn enforce_disk_limits(
        &self,
        states: &mut LimitStates,
        usages: &[ShardUsage],
        disks: &[Disk],
        scanned: Option<ScannedBytes>,
    ) -> Verdict {
        let awaits_scan = self.limits_size() && scanned.is_none();
        let scanned = scanned.unwrap_or_default();
        let limit = if let Some(MaxDisk::Bytes(limit)) = self.max_disk { limit } else { u64::MAX };
        let sum = |bytes: fn(&ShardUsage) -> u64| usages.iter().map(bytes).sum::<u64>();
        let reserve_bytes = sum(|usage| usage.reserve_bytes);
        let fixed_bytes = sum(|usage| usage.journal_bytes) + reserve_bytes;
        let exempt_bytes = if holds_fixed_part(limit, fixed_bytes) { 0 } else { reserve_bytes };
        let without_records = fixed_bytes.max(scanned.journals) - exempt_bytes + scanned.other;
        // The copy of a moving partition is temporary, so it is no reason to delete records.
        let pending_deletion = disks.iter().map(|disk| disk.pending_deletion).sum::<u64>() + scanned.moving;
        let used = without_records + sum(|usage| usage.record_bytes) + pending_deletion;
        let irreducible = if without_records >= limit / 100 * LOW_WATER_PERCENT { scanned.other } else { 0 };
        // Journals that have been replaced and the files of very large batches go after the next checkpoint.
        let temporary_journals = scanned.journals.saturating_sub(fixed_bytes);
        let all = LimitUsage {
            used,
            limit,
            pending_deletion,
            irreducible,
            copies: disks.iter().map(|disk| disk.copy_bytes).sum(),
            reclaimable: disks.iter().map(|disk| disk.reclaimable_bytes).sum::<u64>() + temporary_journals,
            mirrored: disks.iter().map(|disk| disk.mirrored_bytes).sum(),
            paused_copy_batch: disks.iter().map(|disk| disk.paused_copy_batch).max().unwrap_or(0),
            disk: None,
        };
        for disk in disks {
            let is_urgent =
                disk.needs_space() || all.is_urgent() || LimitUsage::of_disk(self.max_disk, disk).is_urgent();
            let (_, device) =
                self.store.data_dirs.devices().nth(disk.data_dirs[0]).expect("a disk has a data directory");
            device.publish_stats(self.context.io.coarse_now());
            self.store.trash.reclaim(&self.context.io, device, &disk.data_dirs, is_urgent);
        }
        self.context.journal.device().publish_stats(self.context.io.coarse_now());
        states.limits.resize(1 + disks.len(), LimitState::default());
        let disk_usages = disks.iter().map(|disk| LimitUsage::of_disk(self.max_disk, disk));
        let limits: Vec<LimitUsage<'_>> = std::iter::once(all).chain(disk_usages).collect();
        let is_detailed = std::mem::take(&mut states.needs_details);
        let mut grants = vec![QuotaGrant::default(); self.store.data_dirs.len()];
        let mut has_deleted = false;
        for (usage, state) in limits.iter().zip(&mut states.limits) {
            has_deleted |= self.enforce_disk_limit(usage, state, is_detailed, has_deleted).await;
            states.needs_details |= self.has_limit() && (state.is_short || usage.space_for_replicas() == 0);
            self.data_dirs_of(usage).into_iter().for_each(|number| self.restrict(&mut grants[number], usage, state));
        }
        if awaits_scan {
            grants.iter_mut().for_each(|grant| grant.copy_space = Some(0));
        }
        let reasons = disks.iter().flat_map(|disk| {
            let reason = if disk.is_exhausted(true) { FullReason::Disk } else { FullReason::MaxDisk };
            disk.data_dirs.iter().map(move |number| (*number, reason))
        });
        let stats = &self.context.io.stats().dirs;
        stats.set_full(
            reasons.filter(|(number, _)| grants[*number].is_full && self.store.data_dirs.is_active(*number)).collect(),
        );
        let is_copy_paused = limits[0].paused_copy_batch > 0 && !awaits_scan;
        stats.is_copy_paused.set(i64::from(is_copy_paused));
        if is_copy_paused && states.pause_warnings.admit(self.context.io.now()).is_some() {
            tracing::warn!(
                "a reassignment or a mirror to this broker is paused, because its copy would make --max-disk delete \
                 records; delete topics or records, raise --max-disk, or cancel a reassignment with `corelog cluster \
                 moves --cancel`"
            );
        }
        Verdict {
            below_max_disk: limit.saturating_sub(used),
            data_dirs: grants,
            replica_space: self.sum_space(&limits),
        }
    }

    fn data_dirs_of(&self, usage: &LimitUsage<'_>) -> Vec<usize> {
        usage.disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone())
    }

    /// Applies one limit to the grant for a data directory that it covers.
    fn restrict(&self, grant: &mut QuotaGrant, usage: &LimitUsage<'_>, state: &LimitState) {
        let shares = (self.context.shards * self.store.data_dirs.len()) as u64;
        grant.is_full |= state.is_full;
        if state.is_short {
            let slack = usage.margin() / shares;
            grant.reclaim_slack = Some(grant.reclaim_slack.map_or(slack, |other| other.min(slack)));
        }
        if planted!(PlanIgnoresDiskOverhead) {
            return;
        }
        if self.has_limit() {
            let space = usage.space_for_replicas().min(grant.copy_space.unwrap_or(u64::MAX));
            grant.copy_space = Some(space);
            grant.copy_quota = space.div_ceil(COPY_QUOTA_DIVISOR * shares);
        }
    }

    /// Returns the broker's space for new replicas. `limits` has the broker-wide limit first, and then one per disk.
    fn sum_space(&self, limits: &[LimitUsage<'_>]) -> ReplicaSpace {
        let is_active = |disk: &&Disk| disk.data_dirs.iter().any(|number| self.store.data_dirs.is_active(*number));
        let disks = Vec::from_iter(limits.iter().filter_map(|usage| Some((usage, usage.disk.filter(is_active)?))));
        let must_revert_copies = self.has_limit() && limits.iter().any(LimitUsage::is_blocked_by_copies);
        if disks.iter().any(|(_, disk)| !disk.is_known) && !self.limits_size() {
            return ReplicaSpace { must_revert_copies, ..ReplicaSpace::default() };
        }
        let free_on = |(usage, disk): &(&LimitUsage<'_>, &Disk)| match self.max_disk {
            Some(_) => usage.space_for_replicas(),
            None => disk.space.bytes_available,
        };
        let sizes = disks.iter().map(|(usage, disk)| disk.space.bytes.min(MaxDisk::low_water(usage.limit)));
        let capacity = sizes.fold(0, u64::saturating_add).min(MaxDisk::low_water(limits[0].limit));
        let free = disks.iter().map(free_on).fold(0, u64::saturating_add).min(limits[0].space_for_replicas());
        let max_replica_bytes = disks.iter().map(free_on).max().filter(|_| disks.len() > 1);
        ReplicaSpace { disk: Some((capacity, free)), max_replica_bytes, must_revert_copies }
    }

    /// Evicts and deletes segments as needed to stay within one disk usage limit, either the broker's or a single
    /// disk's. Returns true if it freed any.
    ///
    /// `already_deleted` means that segments were just freed for another limit. Nothing is freed then, because `usage`
    /// does not reflect that yet.
    async fn enforce_disk_limit(
        &self,
        usage: &LimitUsage<'_>,
        state: &mut LimitState,
        is_detailed: bool,
        already_deleted: bool,
    ) -> bool {
        let LimitUsage { used, limit, pending_deletion, irreducible, disk, .. } = *usage;
        let now = self.context.io.now();
        let excess = used.saturating_sub(pending_deletion + irreducible).saturating_sub(MaxDisk::low_water(limit));
        let has_waiters = state.is_full || disk.is_some_and(|disk| disk.has_waiters);
        // Other programs may have filled the disk while the broker is below its limit. In that case, delete old records
        // only when new ones need the space.
        let is_due = self.max_disk.is_some() && has_waiters;
        let shortfall = disk.filter(|_| is_due).map_or(0, |disk| disk.shortfall().saturating_sub(pending_deletion));
        let bytes = excess.max(shortfall);
        if usage.paused_copy_batch > 0 {
            state.paused_copy = (usage.paused_copy_batch, now + PAUSED_COPY_PERIOD);
        }
        let (paused_batch, paused_until) = state.paused_copy;
        let for_copies = usage.excess() + 2 * i128::from(usage.margin() + paused_batch);
        let wanted = bytes.max(u64::try_from(for_copies).ok().filter(|_| now < paused_until).unwrap_or(0));
        state.is_short = wanted > 0;
        let data_dirs = self.data_dirs_of(usage);
        let mut has_deleted = false;
        if state.is_short && !already_deleted && now >= state.cooldown_until {
            has_deleted = self.evict_segments(&data_dirs, wanted).await;
            let unavoidable = if is_detailed { bytes.saturating_sub(usage.copies + usage.reclaimable) } else { 0 };
            let of_mirrors = unavoidable.min(usage.mirrored);
            has_deleted |= self.delete_oldest_segments(&data_dirs, Redundancy::Mirrored, of_mirrors).await;
            has_deleted |= self.delete_oldest_segments(&data_dirs, Redundancy::None, unavoidable - of_mirrors).await;
        }
        if has_deleted && disk.is_some() {
            // Only per-disk limits need the pause. The broker-wide count reflects a deletion immediately.
            state.cooldown_until = self.context.io.now() + DELETION_COOLDOWN;
        }
        let is_at_limit = limit.saturating_sub(used) <= limit / 100 * FULL_PERCENT;
        let is_exhausted = is_at_limit || has_waiters && disk.is_some_and(|disk| disk.is_exhausted(state.is_full));
        state.exhausted_since = is_exhausted.then(|| state.exhausted_since.unwrap_or(now));
        let is_reclaiming = state.is_short
            && (!is_detailed || usage.copies + usage.reclaimable > 0)
            && state.exhausted_since.is_some_and(|since| now.since(since) < MAX_RECLAIM_WAIT);
        let is_freeing = pending_deletion > 0
            || has_deleted
            || already_deleted
            || is_reclaiming
            || self.context.io.now() < state.cooldown_until;
        let is_full = is_exhausted && (state.is_full || !is_freeing);
        if std::mem::replace(&mut state.is_full, is_full) != is_full {
            self.log_full_state(usage, &data_dirs, is_full, is_at_limit);
        }
        has_deleted
    }

    fn log_full_state(&self, usage: &LimitUsage<'_>, data_dirs: &[usize], is_full: bool, is_at_limit: bool) {
        let paths: Vec<_> =
            data_dirs.iter().map(|number| self.store.data_dirs.path(*number).display().to_string()).collect();
        let (data_dirs, LimitUsage { used, limit, disk, .. }) = (paths.join(", "), usage);
        match (is_full, is_at_limit) {
            (true, true) => tracing::error!(
                data_dirs,
                used,
                limit,
                awaiting_upload_bytes = usage.reclaimable,
                new_replica_bytes = usage.copies,
                mirrored_bytes = usage.mirrored,
                "--max-disk is reached and no segment can be deleted; rejecting produce requests until space is \
                 available. Raise --max-disk, or delete topics or records; `corelog explain` names the largest \
                 topics. Protected topics (topic.policy.protected.pattern) keep their records. \
                 Topics without a retention limit keep their records, and so do the copies of a mirror if \
                 they are compacted, stopped or paused, or their source is damaged. Active segments are not deleted, \
                 so a smaller segment.bytes may also help. For tiered topics, see `corelog remote status`"
            ),
            (true, false) => tracing::error!(
                data_dirs,
                free_bytes = disk.map_or(0, |disk| disk.space.bytes_available),
                reserved_bytes = disk.map_or(0, |disk| disk.reserved_bytes() + disk.pending_writes),
                "the disk is full except for the space reserved for internal topics and write-ahead journals; \
                 rejecting produce requests to the partitions on this disk until space is available. Delete topics \
                 or records, shorten their retention, or use fewer --cores. To have the oldest segments deleted \
                 automatically, set --max-disk"
            ),
            (false, _) => tracing::info!(data_dirs, "disk space is available again; accepting produce requests"),
        }
    }

    /// Evicts uploaded segments in `data_dirs`, across all shards, until `bytes` are released. Returns true if any
    /// segment was evicted.
    async fn evict_segments(&self, data_dirs: &[usize], bytes: u64) -> bool {
        let mut released = 0;
        for shard in 0..self.context.shards {
            let request = DiskRequest::Evict(data_dirs.to_vec(), bytes - released);
            if let DiskReply::Deleted(more) = self.router.send_disk_request(shard, request).await {
                released += more;
            }
            if released >= bytes {
                break;
            }
        }
        released > 0
    }

    /// Deletes the oldest segments in `data_dirs`, across all shards, until `bytes` are released. Returns true if any
    /// segment was deleted.
    async fn delete_oldest_segments(&self, data_dirs: &[usize], redundancy: Redundancy, mut bytes: u64) -> bool {
        let mut has_any = false;
        while bytes > 0 {
            let mut oldest = Vec::with_capacity(self.context.shards);
            for shard in 0..self.context.shards {
                if let DiskReply::Oldest(Some(oldest_s)) =
                    self.router.send_disk_request(shard, DiskRequest::Oldest(data_dirs.to_vec(), redundancy)).await
                {
                    oldest.push((oldest_s, shard));
                }
            }
            oldest.sort_unstable();
            let Some((_, shard)) = oldest.first().copied() else { break };
            // Stop where another shard's oldest segment would be next.
            let newest_s = oldest.get(1).map_or(u32::MAX, |next| next.0);
            let request = DiskRequest::DeleteOldest { data_dirs: data_dirs.to_vec(), redundancy, newest_s, bytes };
            match self.router.send_disk_request(shard, request).await {
                DiskReply::Deleted(released) if released > 0 => bytes = bytes.saturating_sub(released),
                _ => break,
            }
            has_any = true;
        }
        has_any
    }

    /// Returns when this shard's oldest deletable segment in `data_dirs` received its last record, in seconds since the
    /// Unix epoch. Returns `None` if no segment may be deleted.
    pub(super) async fn oldest_segment_time(&self, data_dirs: &[usize], redundancy: Redundancy) -> Option<u32> {
        self.candidates(data_dirs, redundancy).await.into_iter().map(|candidate| candidate.received_s).min()
    }

    /// Deletes this shard's oldest segments in `data_dirs` until `bytes` are freed, and returns the bytes freed. Keeps
    /// any segment that received records after `newest_s`, a time in seconds since the Unix epoch.
    pub(super) async fn delete_segments_in(
        &self,
        data_dirs: &[usize],
        redundancy: Redundancy,
        newest_s: u32,
        bytes: u64,
    ) -> u64 {
        let mut candidates = self.candidates(data_dirs, redundancy).await;
        candidates.retain(|candidate| candidate.received_s <= newest_s);
        candidates.sort_by_key(|candidate| (candidate.received_s, candidate.log.borrow().id, candidate.end_offset));
        self.delete_candidates(candidates, bytes).await
    }

    /// Evicts this shard's oldest uploaded segments in `data_dirs` until `bytes` are freed. Returns the bytes freed.
    pub(super) async fn evict_segments_in(&self, data_dirs: &[usize], bytes: u64) -> u64 {
        let mut candidates = self.candidates(data_dirs, Redundancy::Tiered).await;
        candidates.sort_by_key(|candidate| (candidate.received_s, candidate.log.borrow().id, candidate.end_offset));
        self.delete_candidates(candidates, bytes).await
    }

    /// Returns the segments in `data_dirs` that have this `redundancy` and may be evicted or deleted. A log's active
    /// segment never qualifies.
    async fn candidates(&self, data_dirs: &[usize], redundancy: Redundancy) -> Vec<Candidate> {
        let is_tiered = redundancy == Redundancy::Tiered;
        let is_in_dirs = |partition: &Partition| data_dirs.contains(&partition.data_dir().number());
        let is_deletable = |id: PartitionId| {
            let partitions = self.context.partitions.borrow();
            let is_wanted = || {
                !is_temporary(&self.context, id)
                    && is_mirrored(&self.context, id) == (redundancy == Redundancy::Mirrored)
            };
            partitions.get(&id).is_some_and(is_in_dirs)
                && (is_tiered || may_delete_records(&self.context, id) && is_wanted())
        };
        let (yield_budget, mut found) = (YieldBudget::new(&self.context.io), Vec::new());
        let all = logs(&self.context.partitions.borrow());
        for log in all {
            yield_budget.spend(1).await;
            let state = log.borrow();
            if state.is_deleted() || state.is_tiered() != is_tiered || !is_deletable(state.id) {
                continue;
            }
            let segments = state.segments().iter().filter(|segment| segment.sealed && segment.size > 0);
            // A tiered log only evicts (TS11).
            let mut max_end = if state.is_tiered() { state.tiers().evictable_end() } else { i64::MAX };
            if planted!(MaxDiskDeletesTiered) {
                max_end = i64::MAX;
            }
            let segments = segments.filter(|segment| segment.end_offset <= max_end);
            let mut received_s = 0;
            found.extend(segments.filter(|segment| segment.end_offset > state.pending_start_offset()).map(|segment| {
                received_s = segment.received_s.max(received_s);
                Candidate {
                    received_s,
                    bytes: segment.size,
                    end_offset: segment.end_offset,
                    log: log.clone(),
                    is_eviction: is_tiered,
                }
            }));
        }
        found
    }

    /// Deletes segments from `candidates` until at least `bytes` are freed, and returns the bytes freed. A segment is
    /// deleted by advancing its log's start offset past it.
    async fn delete_candidates(&self, candidates: Vec<Candidate>, bytes: u64) -> u64 {
        let mut released = 0;
        for Candidate { received_s, bytes: segment_bytes, end_offset, log, is_eviction } in candidates {
            if released >= bytes || !self.context.accepts_log_starts() {
                break;
            }
            // The retention or the source may have changed since the segment was chosen.
            if !is_eviction && !may_delete_records(&self.context, log.borrow().id) {
                continue;
            }
            let mut state = log.borrow_mut();
            if state.is_deleted() || end_offset <= state.pending_start_offset() || end_offset > state.committed_end() {
                continue;
            }
            // Tiering may have been switched on or off since the segment was chosen.
            if state.is_tiered() != is_eviction {
                continue;
            }
            let mut must_keep = state.is_tiered() && end_offset > state.tiers().evictable_end();
            if planted!(MaxDiskDeletesTiered) {
                must_keep = false;
            }
            if must_keep {
                continue;
            }
            if !state.is_tiered() {
                let until_ms = i64::from(received_s) * 1000;
                tracing::warn!(
                    partition = %state.name,
                    end_offset,
                    bytes = segment_bytes,
                    until_ms,
                    "deleting this partition's oldest segment, regardless of the topic's retention settings, to stay \
                     within --max-disk; raise --max-disk to keep records longer"
                );
            }
            state.advance_start(&self.context.journal, end_offset);
            self.store.dirty_logs.mark_dirty(&log, &mut state);
            self.store.dirty_logs.update_size(&mut state);
            released += segment_bytes;
        }
        released
    }
}
