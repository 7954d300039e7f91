//! Enforces `--max-disk`: as disk usage nears the limit, the oldest segments are deleted from topics that allow it.
//!
//! Each shard (CPU core) owns some of the logs. Shard 0 finds the shard with the oldest segment and asks it to delete
//! segments. Every such deletion is logged. If nothing can be deleted, produce requests are rejected until space is
//! available again.
//!
//! A size limit covers everything in the data directories and the journal directory:
//!
//! - The *fixed part*: the journals and their startup reserves, at their full size.
//! - The segments, with an upper limit on their preallocation, and one compaction output per shard.
//! - All other files, which [`super::file_scan`] measures periodically.
//!
//! A separate module, `disk_quota`, measures disk usage and decides how many bytes producers may still write.

use std::rc::Rc;
use std::time::Duration;

use super::LogStore;
use super::disk_quota::{Disk, ShardUsage};
use super::file_scan::ScannedBytes;
use crate::io::{DiskSpace, Instant, YieldBudget};
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::metadata::features;
use crate::shard::context::{ShardContext, logs};
use crate::shard::message::{DiskReply, DiskRequest};
use crate::shard::partition::Partition;
use crate::shard::upcalls::{RequestRouter, Upcall};
use crate::version::Version;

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
    pub(crate) fn check(self, journal_bytes: u64, reserve_bytes: u64, has_run: bool) -> Result<(), String> {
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
    pub(super) fn low_water_of(self, bytes: u64) -> u64 {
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
/// The disk usage limit (`--max-disk`) counts as reached when at most this percentage of it is still unused.
const FULL_PERCENT: u64 = 1;
/// How long to wait after deleting old segments from a disk before deleting more. A filesystem may be slow to report
/// the freed space.
const DELETION_COOLDOWN: Duration = Duration::from_secs(10);

/// For each disk usage limit, whether it is reached and when segments may next be deleted for it. Kept between usage
/// checks. The first entry is for the broker-wide limit, followed by one per disk.
#[derive(Default)]
pub(super) struct LimitStates(Vec<LimitState>);

#[derive(Default, Clone, Copy)]
struct LimitState {
    is_full: bool,
    cooldown_until: Instant,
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
    /// The disk that the limit applies to. `None` for the broker-wide limit.
    disk: Option<&'a Disk>,
}

impl LimitUsage<'_> {
    fn is_urgent(&self) -> bool {
        self.used > self.limit / 100 * URGENT_PERCENT
    }

    fn of_disk(max_disk: Option<MaxDisk>, disk: &Disk) -> LimitUsage<'_> {
        let (used, limit) = match max_disk {
            Some(MaxDisk::Percent(percent)) => {
                let DiskSpace { bytes, bytes_available, .. } = disk.space;
                (bytes - bytes_available, bytes / 100 * u64::from(percent))
            }
            _ => (0, u64::MAX),
        };
        LimitUsage { used, limit, pending_deletion: disk.pending_deletion, irreducible: 0, disk: Some(disk) }
    }
}

/// A segment that may be deleted to keep disk usage within `--max-disk`.
struct Candidate {
    received_s: u32,
    bytes: u64,
    end_offset: i64,
    log: SharedLog,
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

    /// Returns true if `--max-disk` is a size, against which every file counts.
    pub(super) fn limits_size(&self) -> bool {
        matches!(self.max_disk, Some(MaxDisk::Bytes(_)))
    }

    /// Deletes old segments if usage is close to the `--max-disk` limit or to a disk's capacity, and sets the pace at
    /// which deleted files are freed. Returns:
    /// - The bytes below `--max-disk` that are not used. This is effectively unlimited unless `--max-disk` is given in
    ///   bytes.
    /// - For each data directory, whether it is full.
    pub(super) async fn enforce_disk_limits(
        &self,
        states: &mut LimitStates,
        usages: &[ShardUsage],
        disks: &[Disk],
        scanned: ScannedBytes,
    ) -> (u64, Vec<bool>) {
        let limit = if let Some(MaxDisk::Bytes(limit)) = self.max_disk { limit } else { u64::MAX };
        let sum = |bytes: fn(&ShardUsage) -> u64| usages.iter().map(bytes).sum::<u64>();
        let reserve_bytes = sum(|usage| usage.reserve_bytes);
        let fixed_bytes = sum(|usage| usage.journal_bytes) + reserve_bytes;
        // Earlier builds count neither reserves nor other files, and a rollback could not undo a deletion.
        let counts_all = features::version(&self.context.image()) >= Version::V4;
        let exempt_bytes = if counts_all && holds_fixed_part(limit, fixed_bytes) { 0 } else { reserve_bytes };
        let other_bytes = if counts_all { scanned.other } else { 0 };
        let without_records = fixed_bytes.max(scanned.journals) - exempt_bytes + other_bytes;
        // The copy of a moving partition is temporary, so it is no reason to delete records.
        let pending_deletion = disks.iter().map(|disk| disk.pending_deletion).sum::<u64>() + scanned.moving;
        let used = without_records + sum(|usage| usage.record_bytes) + pending_deletion;
        let irreducible = if without_records >= limit / 100 * LOW_WATER_PERCENT { other_bytes } else { 0 };
        let all = LimitUsage { used, limit, pending_deletion, irreducible, disk: None };
        for disk in disks {
            let is_urgent =
                disk.needs_space() || all.is_urgent() || LimitUsage::of_disk(self.max_disk, disk).is_urgent();
            self.store.trash.reclaim(&self.context.io, &disk.data_dirs, is_urgent);
        }
        states.0.resize(1 + disks.len(), LimitState::default());
        let (mut are_full, mut has_deleted) = (vec![false; self.store.data_dirs.len()], false);
        let disk_usages = disks.iter().map(|disk| LimitUsage::of_disk(self.max_disk, disk));
        for (usage, state) in std::iter::once(all).chain(disk_usages).zip(&mut states.0) {
            has_deleted |= self.enforce_disk_limit(&usage, state, has_deleted).await;
            let data_dirs = usage.disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone());
            data_dirs.into_iter().for_each(|number| are_full[number] |= state.is_full);
        }
        (limit.saturating_sub(used), are_full)
    }

    /// Deletes old segments as needed to stay within one disk usage limit, either the broker's or a single disk's.
    /// Returns true if it deleted any.
    ///
    /// `already_deleted` means that segments were just deleted for another limit. Nothing is deleted then, because
    /// `usage` does not reflect the freed space yet.
    async fn enforce_disk_limit(&self, usage: &LimitUsage<'_>, state: &mut LimitState, already_deleted: bool) -> bool {
        let LimitUsage { used, limit, pending_deletion, irreducible, disk } = *usage;
        let excess =
            used.saturating_sub(pending_deletion + irreducible).saturating_sub(limit / 100 * LOW_WATER_PERCENT);
        let has_waiters = state.is_full || disk.is_some_and(|disk| disk.has_waiters);
        // Other programs may have filled the disk while the broker is below its limit. In that case, delete old records
        // only when new ones need the space.
        let is_due = self.max_disk.is_some() && has_waiters;
        let shortfall = disk.filter(|_| is_due).map_or(0, |disk| disk.shortfall().saturating_sub(pending_deletion));
        let bytes = excess.max(shortfall);
        let may_delete = bytes > 0 && !already_deleted && self.context.io.now() >= state.cooldown_until;
        let data_dirs = disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone());
        let has_deleted = may_delete && self.delete_oldest_segments(&data_dirs, bytes).await;
        if has_deleted && disk.is_some() {
            // Only per-disk limits need the pause. The broker-wide count reflects a deletion immediately.
            state.cooldown_until = self.context.io.now() + DELETION_COOLDOWN;
        }
        let is_freeing =
            pending_deletion > 0 || has_deleted || already_deleted || self.context.io.now() < state.cooldown_until;
        let is_at_limit = limit.saturating_sub(used) <= limit / 100 * FULL_PERCENT;
        let is_exhausted = is_at_limit || has_waiters && disk.is_some_and(|disk| disk.is_exhausted(state.is_full));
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
                "--max-disk is reached and no segment can be deleted; rejecting produce requests until space is \
                 available. Raise --max-disk, or delete topics or records. Active segments are not deleted to free \
                 space, so a smaller segment.bytes may also help"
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

    /// Deletes the oldest segments in `data_dirs`, across all shards, until `bytes` are released. Returns true if any
    /// segment was deleted.
    async fn delete_oldest_segments(&self, data_dirs: &[usize], mut bytes: u64) -> bool {
        let mut has_any = false;
        while bytes > 0 {
            let mut oldest = Vec::with_capacity(self.context.shards);
            for shard in 0..self.context.shards {
                if let DiskReply::Oldest(Some(oldest_s)) =
                    self.router.send_disk_request(shard, DiskRequest::Oldest(data_dirs.to_vec())).await
                {
                    oldest.push((oldest_s, shard));
                }
            }
            oldest.sort_unstable();
            let Some((_, shard)) = oldest.first().copied() else { break };
            // Stop where another shard's oldest segment would be next.
            let newest_s = oldest.get(1).map_or(u32::MAX, |next| next.0);
            let request = DiskRequest::DeleteOldest { data_dirs: data_dirs.to_vec(), newest_s, bytes };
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
    pub(super) async fn oldest_segment_time(&self, data_dirs: &[usize]) -> Option<u32> {
        self.candidates(data_dirs).await.into_iter().map(|candidate| candidate.received_s).min()
    }

    /// Deletes this shard's oldest segments in `data_dirs` until `bytes` are freed, and returns the bytes freed. Keeps
    /// any segment that received records after `newest_s`, a time in seconds since the Unix epoch.
    pub(super) async fn delete_segments_in(&self, data_dirs: &[usize], newest_s: u32, bytes: u64) -> u64 {
        let mut candidates = self.candidates(data_dirs).await;
        candidates.retain(|candidate| candidate.received_s <= newest_s);
        candidates.sort_by_key(|candidate| (candidate.received_s, candidate.log.borrow().id, candidate.end_offset));
        self.delete_candidates(candidates, bytes).await
    }

    /// Returns the segments in `data_dirs` that may be deleted to free space. A log's active segment never qualifies.
    async fn candidates(&self, data_dirs: &[usize]) -> Vec<Candidate> {
        let is_in_dirs = |partition: &Partition| data_dirs.contains(&partition.data_dir().number());
        let is_deletable = |id: PartitionId| {
            let partitions = self.context.partitions.borrow();
            partitions.get(&id).is_some_and(|partition| partition.allows_disk_limit_deletion() && is_in_dirs(partition))
        };
        let (yield_budget, mut found) = (YieldBudget::new(&self.context.io), Vec::new());
        let all = logs(&self.context.partitions.borrow());
        for log in all {
            yield_budget.spend(1).await;
            let state = log.borrow();
            if state.is_deleted() || !is_deletable(state.id) {
                continue;
            }
            let segments = state.segments().iter().filter(|segment| segment.sealed && segment.size > 0);
            // A tiered log only evicts. That loses nothing, so it comes before any deletion (TS11).
            let max_end =
                if state.is_tiered() && !planted!(MaxDiskDeletesTiered) { state.evictable_end() } else { i64::MAX };
            let segments = segments.filter(|segment| segment.end_offset <= max_end);
            found.extend(segments.filter(|segment| segment.end_offset > state.pending_start_offset()).map(|segment| {
                Candidate {
                    received_s: if state.is_tiered() { 0 } else { segment.received_s },
                    bytes: segment.size,
                    end_offset: segment.end_offset,
                    log: log.clone(),
                }
            }));
        }
        found
    }

    /// Deletes segments from `candidates` until at least `bytes` are freed, and returns the bytes freed. A segment is
    /// deleted by advancing its log's start offset past it.
    async fn delete_candidates(&self, candidates: Vec<Candidate>, bytes: u64) -> u64 {
        let mut released = 0;
        for Candidate { received_s, bytes: segment_bytes, end_offset, log } in candidates {
            if released >= bytes || !self.context.accepts_log_starts() {
                break;
            }
            let mut state = log.borrow_mut();
            if state.is_deleted() || end_offset <= state.pending_start_offset() || end_offset > state.committed_end() {
                continue;
            }
            if state.is_tiered() && end_offset > state.evictable_end() && !planted!(MaxDiskDeletesTiered) {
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
