//! The shard's read path: fetching records and watching for new ones.
//!
//! `read_parts` divides the byte limit of a request among its partitions. For each, `read_part` gets the records from
//! `read_visible`, which returns only what the client may see, and then adapts the result to the client.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;

use engine_coordinator::fetching::{Observation, PartitionOffsets, Placeholders};
use engine_runtime::io::YieldBudget;
use engine_runtime::io::local::join_all;
use engine_runtime::stats::DiskWork;
use futures_lite::future::{poll_once, zip};
use wire::protocol::ErrorCode;
use wire::record::batches;

use super::Fetcher;
use crate::log::maintenance::log_state::LogState;
use crate::log::partition::SharedLog;
use crate::log::partition::gaps;
use crate::log::partition::reader::{self, ReadBounds, ReadOutcome, UnknownOutcomes, WaitPolicy};
use crate::log::producers::aborted;
use crate::log::segment::chunk::batches_in;
use crate::shard::message::{EpochEnd, EpochEndResult, LogStateRequest, Parts, Read, ReadFrom, ReadPart, Watcher};

/// Maximum number of misses in one fetch. A miss is a wasted partition read: not even its first batch fits into the
/// rest of the response. Once the limit is reached, the remaining partitions return no records.
const MAX_MISSES: usize = 4;

/// Maximum number of reads of one partition in search of a record, for a client that cannot pass a placeholder.
const MAX_PLACEHOLDER_READS: usize = 64;

/// Maximum number of further partitions that a fetch reads while one partition waits for the disk.
const MAX_READ_AHEAD_PARTITIONS: usize = 15;

/// The isolation level and the size limit of the reads of one partition.
#[derive(Clone, Copy)]
struct ReadLimits {
    read_committed: bool,
    max_bytes: usize,
    /// True if the first batch is returned even if it exceeds `max_bytes`.
    at_least_one: bool,
}

impl Fetcher {
    /// Watches the partitions of `read` and then reads them. A change in between is thus both read and marked.
    pub(in crate::shard) async fn watch_and_read(
        &self,
        read: Read,
        watcher: Watcher,
    ) -> (Vec<ReadPart>, Parts<Option<Observation>>) {
        assert_eq!(read.parts.len(), watcher.slots.len(), "every partition of a fetch must have a slot");
        let watch = |(from, slot): (&ReadFrom, &_)| {
            let partitions = self.context.partitions.borrow();
            let partition = partitions.get(&from.id)?;
            let watch = partition.watch(&watcher.marks, *slot, read.read_committed);
            Some((watch, partition.reports_all_changes(read.read_committed)))
        };
        let yield_budget = YieldBudget::new(&self.context.io);
        let mut watches = Parts::with_capacity(read.parts.len());
        for part in read.parts.iter().zip(&watcher.slots) {
            yield_budget.spend(1).await;
            watches.push(watch(part));
        }
        let parts = self.read_parts(read).await;
        let observe = |(watch, part): (Option<_>, &ReadPart)| {
            let (watch, reports_all_changes) = watch?;
            let ReadPart { high_watermark, last_stable_offset, log_start_offset, .. } = *part;
            let is_plain = reports_all_changes && part.error == ErrorCode::None && part.diverging_epoch.is_none();
            let offsets = is_plain.then_some(PartitionOffsets { high_watermark, last_stable_offset, log_start_offset });
            Some(Observation { offsets, watch })
        };
        let observations = watches.into_iter().zip(&parts).map(observe).collect();
        (parts, observations)
    }

    /// Reads the records that are visible now, without waiting for more. Returns one result per part, in order.
    pub async fn read_parts(&self, read: Read) -> Vec<ReadPart> {
        let mut left = read.max_bytes;
        let (mut found_any, mut misses) = (false, 0);
        let mut parts = Vec::with_capacity(read.parts.len());
        let yield_budget = YieldBudget::new(&self.context.io);
        let mut ahead = VecDeque::new();
        for (index, from) in read.parts.iter().enumerate() {
            yield_budget.spend(1).await;
            let at_least_one = read.min_one_batch && !found_any;
            // Reading ahead does not allow for an oversized first batch, in this partition or in an earlier one.
            let is_usable = |part: &ReadPart| record_bytes(part) <= left && !(at_least_one && part.exceeds_limit);
            let part = if let Some(part) = ahead.pop_front().filter(is_usable) {
                part
            } else {
                ahead.clear();
                let mut reading = pin!(self.read_part(from, read.read_committed, left, at_least_one));
                if let Some(part) = poll_once(&mut reading).await {
                    part
                } else {
                    let (following, spare) = (&read.parts[index + 1..], left.saturating_sub(from.max_bytes));
                    let (part, following) = zip(reading, self.read_ahead(following, read.read_committed, spare)).await;
                    ahead = following;
                    part
                }
            };
            let bytes = record_bytes(&part);
            // Finding out that a batch does not fit costs a disk read. After a few misses, further batches are unlikely
            // to fit.
            misses += usize::from(part.exceeds_limit && left <= from.max_bytes);
            left = if misses >= MAX_MISSES { 0 } else { left.saturating_sub(bytes) };
            // One wait for memory is enough for one fetch.
            found_any |= bytes > 0 || part.awaits_memory;
            parts.push(part);
        }
        parts
    }

    /// Concurrently reads a prefix of `parts` whose size limits add up to at most `spare` bytes.
    async fn read_ahead(&self, parts: &[ReadFrom], read_committed: bool, mut spare: usize) -> VecDeque<ReadPart> {
        let mut reads = Vec::new();
        for from in parts.iter().take(MAX_READ_AHEAD_PARTITIONS) {
            let Some(rest) = spare.checked_sub(from.max_bytes) else { break };
            spare = rest;
            reads.push(self.read_part(from, read_committed, from.max_bytes, false));
        }
        join_all(reads).await.into()
    }

    /// Reads one partition for a client whose response has `left` bytes of space.
    pub(in crate::shard) async fn read_part(
        &self,
        from: &ReadFrom,
        read_committed: bool,
        left: usize,
        at_least_one: bool,
    ) -> ReadPart {
        let limits = ReadLimits { read_committed, max_bytes: left.min(from.max_bytes), at_least_one };
        let mut part = self.read_visible(from, limits).await;
        match from.placeholders {
            _ if part.records.is_empty() => {}
            Placeholders::Markers if gaps::end_if_only_fillers(&part.records).is_some() => {
                part = Box::pin(self.skip_fillers(from, part, limits)).await;
            }
            Placeholders::Fillers if self.may_have_placeholders(from, &part) => {
                gaps::hide_reset_markers(&mut part.records)
            }
            Placeholders::Omitted if self.may_have_placeholders(from, &part) => {
                part = Box::pin(self.skip_placeholders(from, part, limits)).await;
            }
            _ => {}
        }
        // The leader may have what this follower is missing. Redirect the consumer, which would otherwise reset its
        // position.
        let is_missing = matches!(part.error, ErrorCode::OffsetOutOfRange | ErrorCode::CorruptMessage)
            || part.diverging_epoch.is_some();
        let follows =
            || self.context.partitions.borrow().get(&from.id).is_some_and(|it| it.epoch_if_leader().is_none());
        if is_missing && follows() { ReadPart::rejected(ErrorCode::NotLeaderOrFollower) } else { part }
    }

    /// Reads the records that the client may see, from the remote tier or from the log. Starts again if the records
    /// move while it waits.
    async fn read_visible(&self, from: &ReadFrom, limits: ReadLimits) -> ReadPart {
        let ReadLimits { read_committed, max_bytes, at_least_one } = limits;
        let (frame, log, committed_end, epoch, is_internal) = {
            let partitions = self.context.partitions.borrow();
            let Some(partition) = partitions.get(&from.id) else {
                return ReadPart::rejected(ErrorCode::NotLeaderOrFollower);
            };
            (
                partition.prepare_read(from),
                partition.log.clone(),
                partition.committed_end(),
                partition.epoch_if_readable(),
                partition.is_internal(),
            )
        };
        if frame.error != ErrorCode::None || frame.diverging_epoch.is_some() {
            return frame;
        }
        let visible_end = if read_committed { frame.last_stable_offset } else { frame.high_watermark };
        let end_offset = visible_end.min(committed_end);
        loop {
            // The deleted records of an internal topic are a gap; see `Partition::visible_start`.
            let offset = if is_internal { from.offset.max(log.borrow().log_start_offset()) } else { from.offset };
            let wait_policy = WaitPolicy::Brief;
            let bounds = ReadBounds { offset, end_offset, max_bytes, at_least_one, wait_policy, work: DiskWork::Read };
            if log.borrow().tiers().is_remote(offset) {
                if planted!(RemoteReadSkips) {
                    let start = log.borrow().log_start_offset();
                    let found =
                        self.read_log(&log, ReadBounds::new(start..end_offset, max_bytes, DiskWork::Read)).await;
                    if let Ok(ReadOutcome::Batches(records)) = found {
                        return ReadPart { records, ..frame };
                    }
                }
                return self.read_remote(from.id, bounds, read_committed, frame);
            }
            let removed_below = log.borrow().bounds().tombstones_removed;
            let gap_end = gaps::end_of_gap_if_empty(&log.borrow(), offset..end_offset);
            let gap_end = gap_end.or(Some(offset.min(end_offset)).filter(|end| *end > from.offset));

            let found = self.read_log(&log, bounds).await;
            match self.check_read_still_valid(&log, epoch, offset) {
                Some(error) if has_moved(&log, offset, is_internal, error) => continue,
                Some(error) => return ReadPart::rejected(error),
                None => {}
            }
            let records = match found {
                Ok(ReadOutcome::Batches(records)) => records,
                Ok(ReadOutcome::TooLarge) => return ReadPart { exceeds_limit: true, ..frame },
                Ok(ReadOutcome::AwaitsMemory) => return ReadPart { exceeds_limit: true, awaits_memory: true, ..frame },
                Ok(ReadOutcome::Corrupt) => return ReadPart::rejected(ErrorCode::CorruptMessage),
                Err(error) => return read_failed(&log, offset, &error),
            };
            // A consumer advances only over batches, so it would stay below the end offset that the broker reports.
            if let Some(end) = gap_end.filter(|_| records.is_empty()) {
                let batch = gaps::gap_batch(&log.borrow(), end);
                return match at_least_one || batch.len() <= max_bytes {
                    true => ReadPart { records: vec![batch], ..frame },
                    false => ReadPart { exceeds_limit: true, ..frame },
                };
            }
            if !read_committed {
                return ReadPart { records, ..frame };
            }

            let part = self.with_aborted(&log, offset, records, &frame).await;
            // Compaction may have removed abort information for this range meanwhile, and the aborted records with it.
            let now_removed_below = log.borrow().bounds().tombstones_removed;
            match self.check_read_still_valid(&log, epoch, offset) {
                Some(error) if has_moved(&log, offset, is_internal, error) => continue,
                Some(error) => return ReadPart::rejected(error),
                None if now_removed_below != removed_below && offset < now_removed_below => continue,
                None => return part,
            }
        }
    }

    /// Returns false if `part` has no batch that [`Placeholders`] of `from` would change. Spares most reads a scan.
    fn may_have_placeholders(&self, from: &ReadFrom, part: &ReadPart) -> bool {
        let partitions = self.context.partitions.borrow();
        let Some(partition) = partitions.get(&from.id) else { return false };
        // A restored topic has its reset markers in the remote tier, and no mirroring state.
        part.is_remote
            || partition.mirror.as_ref().is_some_and(|it| it.may_have_reset_marker_from(from.offset))
            || from.placeholders == Placeholders::Omitted && from.offset < partition.log.borrow().bounds().holes
    }

    /// Removes the placeholders from `part`, and reads on if it has nothing else.
    async fn skip_placeholders(&self, from: &ReadFrom, mut part: ReadPart, limits: ReadLimits) -> ReadPart {
        for _ in 0..MAX_PLACEHOLDER_READS {
            let Some(offset) = gaps::omit_placeholders(&mut part.records).filter(|_| part.records.is_empty()) else {
                break;
            };
            if offset >= if limits.read_committed { part.last_stable_offset } else { part.high_watermark } {
                return ReadPart { high_watermark: from.offset, last_stable_offset: from.offset, ..part };
            }
            let next = ReadFrom { offset, last_fetched_epoch: -1, ..*from };
            part = self.read_visible(&next, limits).await;
        }
        part
    }

    /// Reads on while `part` has only fillers. Returns the last fillers if no later batch can be read now, because most
    /// clients advance over them.
    async fn skip_fillers(&self, from: &ReadFrom, mut part: ReadPart, limits: ReadLimits) -> ReadPart {
        for _ in 0..MAX_PLACEHOLDER_READS {
            let Some(offset) = gaps::end_if_only_fillers(&part.records) else { break };
            let next = ReadFrom { offset, last_fetched_epoch: -1, ..*from };
            let following = self.read_visible(&next, limits).await;
            if following.records.is_empty() {
                break;
            }
            part = following;
        }
        part
    }

    /// Checks that the result of a log read may still be used, and returns `None` if so. Returns an error if the
    /// records were deleted during the read, or if the leader epoch is no longer `epoch`. The epoch matters because an
    /// unclean election may have truncated the log.
    fn check_read_still_valid(&self, log: &SharedLog, epoch: Option<i32>, offset: i64) -> Option<ErrorCode> {
        let epoch_changed =
            self.context.partitions.borrow().get(&log.borrow().id).is_some_and(|it| it.epoch_if_readable() != epoch);
        epoch_changed.then_some(ErrorCode::NotLeaderOrFollower).or_else(|| check_not_deleted(log, offset))
    }

    /// Builds a `read_committed` result from `records`, listing the aborted transactions that the consumer must skip.
    async fn with_aborted(
        &self,
        log: &SharedLog,
        offset: i64,
        records: Vec<bytes::Bytes>,
        frame: &ReadPart,
    ) -> ReadPart {
        let last = records.last().and_then(|chunk| batches(chunk).map_while(Result::ok).last());
        let Some(end) = last.map(|batch| batch.last_offset() + 1) else { return frame.clone() };
        match reader::aborted_transactions(&self.context.io, log, &self.store.open_segments, offset, end).await {
            Ok(found) => {
                let aborted_transactions = aborted::listed_for(&found, &records);
                ReadPart { records, aborted_transactions, ..frame.clone() }
            }
            // Without the aborted transactions, the consumer cannot tell which records are committed.
            Err(error) => {
                let unknown = error.get_ref().and_then(|inner| inner.downcast_ref::<UnknownOutcomes>());
                let decided_end = unknown.map(|it| it.from).filter(|from| *from < end).unwrap_or(offset);
                let decided = records.iter().map(|chunk| batches_in(chunk, offset..decided_end));
                let decided: Vec<_> = decided.filter(|chunk| !chunk.is_empty()).collect();
                if decided.is_empty() {
                    return read_failed(log, offset, &error);
                }
                Box::pin(self.with_aborted(log, offset, decided, frame)).await
            }
        }
    }

    /// Returns the encoded log state for a follower that resumes at an offset, and this broker's time (TS15).
    pub(in crate::shard) async fn log_state(&self, request: LogStateRequest) -> Option<(bytes::Bytes, i64)> {
        let now_ms = self.context.steady_clock.earliest_now_ms(&self.context.io);
        let LogStateRequest { id, leader_epoch, offset } = request;
        let log = self.context.partitions.borrow().get(&id)?.log.clone();
        let is_valid = || self.context.leads_in(id) == Some(leader_epoch) && offset <= log.borrow().log_start_offset();
        is_valid().then_some(())?;
        if !log.borrow().tiers().has_remote_records() {
            return Some((LogState::after_deletion(&mut log.borrow_mut(), offset).encode(), now_ms));
        }
        let state = LogState::at(&self.context.io, &self.store.open_segments, &log, offset).await;
        if let Err(error) = &state
            && offset == log.borrow().log_start_offset()
        {
            tracing::warn!(partition = %log.borrow().name, "cannot give a new follower the producer state: {error}");
        }
        state.ok().filter(|_| is_valid()).map(|state| (state.encode(), now_ms))
    }

    /// Looks up the end offset of a leader epoch (OffsetForLeaderEpoch).
    pub fn epoch_end(&self, part: &EpochEnd) -> EpochEndResult {
        match self.context.partitions.borrow().get(&part.id) {
            Some(partition) => partition.epoch_end(part.current_leader_epoch, part.leader_epoch),
            None => EpochEndResult { error: ErrorCode::NotLeaderOrFollower, leader_epoch: -1, end_offset: -1 },
        }
    }
}

fn record_bytes(part: &ReadPart) -> usize {
    part.records.iter().map(bytes::Bytes::len).sum()
}

/// Returns an error if the log, or the record at `offset`, was deleted during a read. The result of that read is
/// unusable: it may come from the files of a new topic with the same name, or may have silently skipped the deleted
/// records.
fn check_not_deleted(log: &SharedLog, offset: i64) -> Option<ErrorCode> {
    let log = log.borrow();
    let out_of_range = (log.log_start_offset() > offset).then_some(ErrorCode::OffsetOutOfRange);
    if log.is_deleted() { Some(ErrorCode::UnknownTopicOrPartition) } else { out_of_range }
}

/// Returns true if `error` means that the records at `offset` were evicted during a read, or replaced by a
/// coordinator's snapshot. Another read then finds them.
fn has_moved(log: &SharedLog, offset: i64, is_internal: bool, error: ErrorCode) -> bool {
    error == ErrorCode::OffsetOutOfRange && (is_internal || log.borrow().tiers().is_remote(offset))
}

/// Converts an I/O error during a read into the partition's error result.
fn read_failed(log: &SharedLog, offset: i64, error: &io::Error) -> ReadPart {
    // A segment can be deleted during a read, with its topic or because the log start offset advanced.
    if log.borrow().log_start_offset() > offset {
        return ReadPart::rejected(ErrorCode::OffsetOutOfRange);
    }
    if log.borrow().is_deleted() {
        return ReadPart::rejected(ErrorCode::UnknownTopicOrPartition);
    }
    tracing::error!(
        partition = %log.borrow().name,
        "failed to read from the log ({error}); the fetch returns an error for this partition. Check the device, \
         and run `corelog log verify`"
    );
    ReadPart::rejected(match error.kind() {
        // A missing segment file is reported like corruption: either way the records are lost.
        io::ErrorKind::InvalidData | io::ErrorKind::NotFound => ErrorCode::CorruptMessage,
        _ => ErrorCode::KafkaStorageError,
    })
}
