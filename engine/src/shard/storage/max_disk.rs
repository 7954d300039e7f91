//! `--max-disk`: before it is full the oldest records go, of topics that allow it.
//!
//! The first shard asks the one with the oldest segment to give up some. It is told in the log what goes. Where nothing may go
//! produce is refused until there is room again. How full disks are and who may fill them says `disk_quota.rs`.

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

/// How much of the disk a broker may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxDisk {
    /// So many bytes for its records and journals.
    Bytes(u64),
    /// So much of the filesystem of each data directory, in percent, whoever else has files there.
    Percent(u8),
}

impl MaxDisk {
    /// Whether anything but the journals has room within the bound. Otherwise all records that may go would.
    ///
    /// # Errors
    /// The sentence that says so.
    pub(crate) fn check(self, journal_bytes: u64) -> Result<(), String> {
        let least = journal_bytes / LOW_WATER_PERCENT * 100;
        match self {
            MaxDisk::Bytes(most) if most <= least => Err(format!(
                "--max-disk is {}MiB, and the journals of all cores take {}MiB of it: give much more than that, or a smaller \
                 --journal",
                most >> 20,
                journal_bytes >> 20
            )),
            _ => Ok(()),
        }
    }

    /// Of a filesystem of that size, how much may be taken before old records go.
    pub(super) fn low_water_of(self, bytes: u64) -> u64 {
        match self {
            MaxDisk::Percent(percent) => bytes / 100 * u64::from(percent) / 100 * LOW_WATER_PERCENT,
            MaxDisk::Bytes(_) => bytes,
        }
    }
}

/// Beyond this part of the bound, in percent, old records go.
const LOW_WATER_PERCENT: u64 = 90;
/// With less than this part of the bound left, in percent, there is no room.
const FULL_PERCENT: u64 = 1;
/// A filesystem may take its time to tell that files are gone: so long nothing more goes.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is remembered from one look to the next: of all data directories together, then of each disk.
#[derive(Default)]
pub(super) struct Watch(Vec<Standing>);

#[derive(Default, Clone, Copy)]
struct Standing {
    is_full: bool,
    patient_until: Instant,
}

/// A bound, and what counts against it, in bytes.
struct Bounded<'a> {
    used: u64,
    most: u64,
    /// What of it is given up already.
    going: u64,
    /// The disk that it is about, if it is about one alone.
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

/// A segment that may go.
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
    /// What the journals of all shards take.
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

    /// Has old records go where the bound, or a disk, is nearly reached. Gives what producers may still fill within a bound in
    /// bytes, and which data directories are full.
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

    /// Whether old records go for it now. Others may have gone just before, of which nobody knows yet what room that makes.
    async fn keep_one_to_bound(&self, bounded: &Bounded<'_>, standing: &mut Standing, have_others_gone: bool) -> bool {
        let Bounded { used, most, going, disk } = *bounded;
        let excess = used.saturating_sub(going).saturating_sub(most / 100 * LOW_WATER_PERCENT);
        let is_wanted = standing.is_full || disk.is_some_and(|disk| disk.is_wanted);
        // Others may have taken what is within the bound: then old records go only for new ones.
        let is_due = self.max_disk.is_some() && is_wanted;
        let lacking = disk.filter(|_| is_due).map_or(0, |disk| disk.lacking().saturating_sub(going));
        let bytes = excess.max(lacking);
        let may_give_up = bytes > 0 && !have_others_gone && self.context.io.now() >= standing.patient_until;
        let data_dirs = disk.map_or_else(|| self.store.data_dirs.numbers(), |disk| disk.data_dirs.clone());
        let has_given_up = may_give_up && self.give_up_oldest(&data_dirs, bytes).await;
        if has_given_up && disk.is_some() {
            // Of its own records the broker knows at once that they are gone.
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
                "--max-disk is reached, and nothing may go: refusing produce until there is room. What is left is in the last \
                 segment of its partition, or of topics that keep all. Delete topics or records, or raise the bound; with a \
                 smaller segment.bytes there is always something that may go"
            ),
            (true, false) => tracing::error!(
                data_dirs,
                left = disk.map_or(0, Disk::left),
                "the disk is full but for what is left to groups and to the journals: refusing produce to the partitions there until \
                 there is room. Delete topics or records, or shorten their retention; --max-disk keeps it from running full"
            ),
            (false, _) => tracing::info!(data_dirs, "there is room on the disk again: taking produce"),
        }
    }

    /// Has the oldest segments of all shards in these data directories given up, as many as hold so many bytes; whether any were.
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
            // Up to where another one's are older.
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

    /// How old the oldest segment is that may go, in seconds since 1970.
    pub(super) async fn oldest_in(&self, data_dirs: &[usize]) -> Option<u32> {
        self.candidates(data_dirs).await.into_iter().map(|candidate| candidate.received_s).min()
    }

    /// Gives up the oldest segments, none of which holds anything newer; gives their bytes.
    pub(super) async fn give_up_in(&self, data_dirs: &[usize], newest_s: u32, bytes: u64) -> u64 {
        let mut candidates = self.candidates(data_dirs).await;
        candidates.retain(|candidate| candidate.received_s <= newest_s);
        candidates.sort_by_key(|candidate| (candidate.received_s, candidate.log.borrow().id, candidate.end_offset));
        self.give_up_segments(candidates, bytes).await
    }

    /// The sealed segments that may go: of each log all but the last one.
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

    /// Lets logs begin after these segments, until so many bytes are given up; gives how many are.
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
            tracing::warn!(partition = %state.id, end_offset, bytes = of_segment, until_ms, "--max-disk: the records before this offset go");
            state.advance_start(&self.context.journal, end_offset);
            self.store.watched.touch(&log, &mut state);
            self.store.watched.count(&mut state);
            given_up += of_segment;
        }
        given_up
    }
}
