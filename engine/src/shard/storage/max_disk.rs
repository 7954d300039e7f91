//! Enforces `--max-disk`: as usage nears the limit, the oldest segments are deleted from topics that allow it.
//!
//! Shard 0 finds the shard with the oldest segment and asks it to delete segments. Every such deletion is logged. If
//! nothing can be deleted, produce requests are rejected until space is available again. Measuring usage and granting
//! space to producers is the job of the disk quota task.

use std::rc::Rc;
use std::time::Duration;

use super::LogStore;
use super::disk_quota::{Disk, ShardUse};
use crate::io::{DiskSpace, Instant, Pace};
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::shard::context::{ShardContext, logs};
use crate::shard::message::{DiskReply, DiskRequest};
use crate::shard::partition::Partition;
use crate::shard::upcalls::{RequestRouter, Upcall};

/// Limit on a broker's disk usage (`--max-disk`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxDisk {
    /// Maximum total size of the broker's records and journals, in bytes.
    Bytes(u64),
    /// Maximum usage of each data directory's filesystem, in percent. Files of other programs count too.
    Percent(u8),
}

impl MaxDisk {
    /// Checks that the limit leaves space for records in addition to the journals. Otherwise every deletable record
    /// would be deleted.
    ///
    /// # Errors
    /// A message for the operator if the limit is too small.
    pub(crate) fn check(self, journal_bytes: u64) -> Result<(), String> {
        let least = journal_bytes / LOW_WATER_PERCENT * 100;
        match self {
            MaxDisk::Bytes(most) if most <= least => Err(format!(
                "--max-disk is {}MiB, but the journals of all cores already need {}MiB; set --max-disk well \
                 above that, or reduce --journal",
                most >> 20,
                journal_bytes >> 20
            )),
            _ => Ok(()),
        }
    }

    /// Returns the usage, in bytes, above which old segments are deleted on a filesystem of size `bytes`.
    pub(super) fn low_water_of(self, bytes: u64) -> u64 {
        match self {
            MaxDisk::Percent(percent) => bytes / 100 * u64::from(percent) / 100 * LOW_WATER_PERCENT,
            MaxDisk::Bytes(_) => bytes,
        }
    }
}

/// Old segments are deleted when usage exceeds this percentage of the limit.
const LOW_WATER_PERCENT: u64 = 90;
/// The limit counts as reached when no more than this percentage of it remains.
const FULL_PERCENT: u64 = 1;
/// Pause between deletions on a disk, because a filesystem may be slow to report freed space.
const PATIENCE: Duration = Duration::from_secs(10);

/// State kept between disk usage checks: one entry for the broker-wide limit, followed by one per disk.
#[derive(Default)]
pub(super) struct Watch(Vec<Standing>);

#[derive(Default, Clone, Copy)]
struct Standing {
    is_full: bool,
    patient_until: Instant,
}

/// A disk usage limit and the usage counted against it, in bytes.
struct Bounded<'a> {
    used: u64,
    most: u64,
    /// The part of `used` that is already pending deletion.
    going: u64,
    /// The disk that the limit applies to. `None` for the broker-wide limit.
    disk: Option<&'a Disk>,
}

impl Bounded<'_> {
    fn of_disk(bound: Option<MaxDisk>, disk: &Disk) -> Bounded<'_> {
        let (used, most) = match bound {
            Some(MaxDisk::Percent(percent)) => {
                let DiskSpace { bytes, bytes_available, .. } = disk.space;
                (bytes - bytes_available, bytes / 100 * u64::from(percent))
            }
            _ => (0, u64::MAX),
        };
        Bounded { used, most, going: disk.going, disk: Some(disk) }
    }
}

/// A segment that may be deleted to stay within the limit.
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
    /// Disk space used by the journals of all shards, in bytes.
    journal_bytes: u64,
}

impl MaxDiskEnforcer {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        router: &Upcall<dyn RequestRouter>,
        max_disk: Option<MaxDisk>,
        journal_bytes: u64,
    ) -> MaxDiskEnforcer {
        MaxDiskEnforcer {
            context: context.clone(),
            store: store.clone(),
            router: router.clone(),
            max_disk,
            journal_bytes,
        }
    }

    /// Deletes old segments where the limit or a disk's capacity is nearly reached. Returns the bytes that may still be
    /// granted to producers under a byte limit, and for each data directory whether it is full.
    pub(super) async fn keep_to_bound(&self, watch: &mut Watch, uses: &[ShardUse], disks: &[Disk]) -> (u64, Vec<bool>) {
        let (going, promised) = disks.iter().fold((0, 0), |sum, disk| (sum.0 + disk.going, sum.1 + disk.promised));
        let used = uses.iter().map(|of_shard| of_shard.bytes).sum::<u64>() + going + self.journal_bytes;
        let most = if let Some(MaxDisk::Bytes(most)) = self.max_disk { most } else { u64::MAX };
        let all = Bounded { used, most, going, disk: None };
        watch.0.resize(1 + disks.len(), Standing::default());
        let (mut are_full, mut has_given_up) = (vec![false; self.store.data_dirs.len()], false);
        let of_disks = disks.iter().map(|disk| Bounded::of_disk(self.max_disk, disk));
        for (bounded, standing) in std::iter::once(all).chain(of_disks).zip(&mut watch.0) {
            has_given_up |= self.keep_one_to_bound(&bounded, standing, has_given_up).await;
            let data_dirs = bounded.disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone());
            data_dirs.into_iter().for_each(|number| are_full[number] |= standing.is_full);
        }
        (most.saturating_sub(used).saturating_sub(promised), are_full)
    }

    /// Enforces one limit, and returns true if it deleted segments. Deletes nothing if `already_deleted` is set,
    /// because the space just freed for another limit has not been measured yet.
    async fn keep_one_to_bound(&self, bounded: &Bounded<'_>, standing: &mut Standing, have_others_gone: bool) -> bool {
        let Bounded { used, most, going, disk } = *bounded;
        let excess = used.saturating_sub(going).saturating_sub(most / 100 * LOW_WATER_PERCENT);
        let is_wanted = standing.is_full || disk.is_some_and(|disk| disk.is_wanted);
        // Other programs may have filled the disk while the broker is below its limit. In that case, delete old records
        // only when new ones need the space.
        let is_due = self.max_disk.is_some() && is_wanted;
        let lacking = disk.filter(|_| is_due).map_or(0, |disk| disk.lacking().saturating_sub(going));
        let bytes = excess.max(lacking);
        let may_give_up = bytes > 0 && !have_others_gone && self.context.io.now() >= standing.patient_until;
        let data_dirs = disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone());
        let has_given_up = may_give_up && self.give_up_oldest(&data_dirs, bytes).await;
        if has_given_up && disk.is_some() {
            // Only per-disk limits need the pause. The broker-wide count reflects a deletion immediately.
            standing.patient_until = self.context.io.now() + PATIENCE;
        }
        let something_goes =
            going > 0 || has_given_up || have_others_gone || self.context.io.now() < standing.patient_until;
        let is_at_bound = most.saturating_sub(used) <= most / 100 * FULL_PERCENT;
        let is_spent = is_at_bound || is_wanted && disk.is_some_and(|disk| disk.is_spent(standing.is_full));
        let is_full = is_spent && (standing.is_full || !something_goes);
        if std::mem::replace(&mut standing.is_full, is_full) != is_full {
            self.tell_whether_full(bounded, &data_dirs, is_full, is_at_bound);
        }
        has_given_up
    }

    fn tell_whether_full(&self, bounded: &Bounded<'_>, data_dirs: &[usize], is_full: bool, is_at_bound: bool) {
        let paths: Vec<_> =
            data_dirs.iter().map(|number| self.store.data_dirs.path(*number).display().to_string()).collect();
        let (data_dirs, Bounded { used, most, disk, .. }) = (paths.join(", "), bounded);
        match (is_full, is_at_bound) {
            (true, true) => tracing::error!(
                data_dirs,
                used,
                most,
                "--max-disk is reached and no segment can be deleted; rejecting produce requests until space \
                 is available. The remaining data is in active segments or in topics exempt from deletion. \
                 Delete topics or records, raise --max-disk, or reduce segment.bytes so that segments become \
                 deletable sooner"
            ),
            (true, false) => tracing::error!(
                data_dirs,
                left = disk.map_or(0, Disk::left),
                "the disk is full except for the space reserved for coordinators and journals; rejecting \
                 produce requests to its partitions until space is available. Delete topics or records, \
                 shorten their retention, or set --max-disk to prevent this"
            ),
            (false, _) => tracing::info!(data_dirs, "disk space is available again; accepting produce requests"),
        }
    }

    /// Deletes the oldest segments in `data_dirs`, across all shards, until `bytes` are released. Returns true if any
    /// segment was deleted.
    async fn give_up_oldest(&self, data_dirs: &[usize], mut bytes: u64) -> bool {
        let mut has_any = false;
        while bytes > 0 {
            let mut oldest = Vec::with_capacity(self.context.shards);
            for shard in 0..self.context.shards {
                if let DiskReply::Oldest(Some(oldest_s)) =
                    self.router.ask_of_disk(shard, DiskRequest::Oldest(data_dirs.to_vec())).await
                {
                    oldest.push((oldest_s, shard));
                }
            }
            oldest.sort_unstable();
            let Some((_, shard)) = oldest.first().copied() else { break };
            // Stop where another shard's oldest segment would be next.
            let newest_s = oldest.get(1).map_or(u32::MAX, |next| next.0);
            let request = DiskRequest::GiveUp { data_dirs: data_dirs.to_vec(), newest_s, bytes };
            match self.router.ask_of_disk(shard, request).await {
                DiskReply::GivenUp(given_up) if given_up > 0 => bytes = bytes.saturating_sub(given_up),
                _ => break,
            }
            has_any = true;
        }
        has_any
    }

    /// Returns the last append time of this shard's oldest deletable segment in `data_dirs`, in seconds since the Unix
    /// epoch.
    pub(super) async fn oldest_in(&self, data_dirs: &[usize]) -> Option<u32> {
        self.candidates(data_dirs).await.into_iter().map(|candidate| candidate.received_s).min()
    }

    /// Deletes this shard's oldest segments in `data_dirs` until `bytes` are released, sparing those with records
    /// received after `newest_s`. Returns the bytes released.
    pub(super) async fn give_up_in(&self, data_dirs: &[usize], newest_s: u32, bytes: u64) -> u64 {
        let mut candidates = self.candidates(data_dirs).await;
        candidates.retain(|candidate| candidate.received_s <= newest_s);
        candidates.sort_by_key(|candidate| (candidate.received_s, candidate.log.borrow().id, candidate.end_offset));
        self.give_up_segments(candidates, bytes).await
    }

    /// Returns the deletable segments in `data_dirs`. Only sealed segments qualify, never a log's active segment.
    async fn candidates(&self, data_dirs: &[usize]) -> Vec<Candidate> {
        let is_there = |partition: &Partition| data_dirs.contains(&partition.home().number());
        let may_go = |id: PartitionId| {
            let partitions = self.context.partitions.borrow();
            partitions.get(&id).is_some_and(|partition| partition.may_give_up() && is_there(partition))
        };
        let (pace, mut found) = (Pace::new(&self.context.io), Vec::new());
        let all = logs(&self.context.partitions.borrow());
        for log in all {
            pace.spend(1).await;
            let state = log.borrow();
            if state.is_deleted() || !may_go(state.id) {
                continue;
            }
            let segments = state.segments().iter().filter(|segment| segment.sealed && segment.size > 0);
            found.extend(segments.filter(|segment| segment.end_offset > state.start_to_be()).map(|segment| {
                Candidate {
                    received_s: segment.received_s,
                    bytes: segment.size,
                    end_offset: segment.end_offset,
                    log: log.clone(),
                }
            }));
        }
        found
    }

    /// Advances log start offsets past `candidates` until at least `bytes` are released. Returns the bytes released.
    async fn give_up_segments(&self, candidates: Vec<Candidate>, bytes: u64) -> u64 {
        let mut given_up = 0;
        for Candidate { received_s, bytes: of_segment, end_offset, log } in candidates {
            if given_up >= bytes || !self.context.takes_log_starts() {
                break;
            }
            let mut state = log.borrow_mut();
            if state.is_deleted() || end_offset <= state.start_to_be() || end_offset > state.committed_end() {
                continue;
            }
            let until_ms = i64::from(received_s) * 1000;
            tracing::warn!(partition = %state.id, end_offset, bytes = of_segment, until_ms, "deleting the records before end_offset to stay within --max-disk");
            state.advance_start(&self.context.journal, end_offset);
            self.store.watched.touch(&log, &mut state);
            self.store.watched.count(&mut state);
            given_up += of_segment;
        }
        given_up
    }
}
