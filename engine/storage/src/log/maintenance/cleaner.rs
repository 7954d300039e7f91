//! Log compaction: keeps the latest record of each key, at its original offset.
//!
//! Follows Kafka's rules (Cleaner.java, KIP-534) and works on whole rolled segments below the last stable offset. A
//! pass builds an offset map (key to latest offset) of the dirty part of the log, as far as memory allows. It then
//! rewrites the segments up to that point without the superseded records.
//!
//! - Aborted records are removed immediately.
//! - A tombstone is removed after its delete horizon, even if the log receives no more writes.
//! - A transaction marker is removed once no record of its transaction remains and its delete horizon has passed.
//! - A producer's last batch is kept, if necessary without records.
//!
//! Crash safety: the new segment and its directory entry are flushed, the segment replaces the old ones in the log's
//! state, a checkpoint records that, and only then are the old files deleted.
//!
//! Every log records how far it has been compacted, so that each replica can compact independently.
//! `engine/model/src/compaction.rs` specifies this in rules K1 to K3, K8, K9 and K11.

mod keys;
mod throttle;
mod unpacker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;

use bytes::Bytes;
use engine_runtime::io::{BYTES_PER_COST, Io, SharedRateLimiter, YieldBudget};
use engine_runtime::limits::{SEGMENT_WRITE_BYTES, disk_full_threshold};
use engine_runtime::memory::heap::map_bytes;
use engine_runtime::memory::{Class, MemoryBudget, Reservation};
use engine_runtime::stats::DiskWork;
use keys::OffsetMap;
use throttle::Throttle;
pub(crate) use throttle::ThrottleInputs;
use unpacker::Unpacker;
use wire::record::batch::{BatchView, batches, set_base_offset};
use wire::record::control::parse_marker;
use wire::record::retain::without_records;
use wire::record::{CompressionError, Record, Retained, Unreadable};

use super::scan::Scan;
use crate::log::journal::device::BackgroundWrite;
use crate::log::partition::activity::Activity;
use crate::log::partition::config::CompactionConfig;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::partition::{Log, SharedLog, directory};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::transaction_index::appender::IndexAppender;
use crate::log::segment::trash::Trash;
use crate::log::segment::{ActiveSegment, IndexWriteOutcome, Segment};

/// The work selected for one compaction pass over a log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CompactionPlan {
    /// The fraction of the bytes in `segments` that has not been compacted yet, from 0 to 1. The log with the highest
    /// ratio is compacted first.
    pub dirty_ratio: f64,
    /// The segments that the pass may rewrite.
    segments: Vec<Segment>,
    /// The first offset to include in the offset map. `None` if the pass only removes expired tombstones and markers.
    dirty_from: Option<i64>,
}

/// Returns true if a running compaction pass must stop: the log is deleted, is being reset, or is no longer
/// configured for compaction.
pub(crate) fn should_cancel_compaction(log: &Log) -> bool {
    log.is_deleted() || !log.is_compacted() || log.activities.is_running(Activity::Reset)
}

/// Returns true if part of the log cannot be compacted, because of corruption or a batch too large to decompress.
///
/// Compaction stops at the first corrupt offset, as specified by rule K8 in `engine/model/src/compaction.rs`.
pub(crate) fn is_compaction_blocked(log: &Log) -> bool {
    let corruption = log.corrupt_ranges.next_after(log.log_start_offset() - 1);
    let is_past_corruption = |segment: &Segment| segment.sealed && segment.end_offset > corruption;
    let keeps_tombstones = log.bounds().settled.max(log.log_start_offset()) < log.bounds().clean;
    log.is_compacted() && !log.is_deleted() && (keeps_tombstones || log.segments().iter().any(is_past_corruption))
}

/// Returns the compaction work that is due at `now_ms`, or `None` if there is none. See [`CleanerContext::held_from`].
pub(crate) fn plan_compaction(log: &Log, now_ms: i64, held_from: i64) -> Option<CompactionPlan> {
    let config = log.config().compaction.filter(|_| !should_cancel_compaction(log) && !log.is_broken())?;
    let mut stable = log.last_stable_offset();
    if planted!(CleanAboveStable) {
        stable = log.durable_end_offset();
    }
    let stable = stable.min(log.corrupt_ranges.next_after(log.log_start_offset() - 1));
    let is_cleanable = |segment: &&Segment| {
        let is_young = config.min_lag_ms > 0 && now_ms.saturating_sub(segment.newest_ms()) <= config.min_lag_ms;
        segment.sealed && segment.end_offset <= stable && !is_young
    };
    let segments: Vec<Segment> = log.segments().iter().take_while(is_cleanable).cloned().collect();
    let end = segments.last()?.end_offset;
    let dirty_from = log.bounds().clean.max(log.log_start_offset()).min(end);
    let dirty = segments.iter().filter(|segment| segment.end_offset > dirty_from);
    let (all, dirty_bytes) = (
        segments.iter().map(|segment| segment.size).sum::<u64>(),
        dirty.clone().map(|segment| segment.size).sum::<u64>(),
    );
    let dirty_ratio = dirty_bytes as f64 / all.max(1) as f64;
    let is_overdue = dirty.clone().any(|segment| now_ms.saturating_sub(segment.first_timestamp) > config.max_lag_ms);
    if dirty_ratio > config.min_dirty_ratio || (dirty_bytes > 0 && is_overdue) {
        return Some(CompactionPlan { dirty_ratio, segments, dirty_from: Some(dirty_from) });
    }
    let removable_end = log.bounds().settled.min(held_from);
    let has_due = |segment: &Segment| segment.horizon_ms <= now_ms && segment.end_offset <= removable_end;
    let due: Vec<Segment> = segments.into_iter().filter(has_due).collect();
    (!due.is_empty()).then_some(CompactionPlan { dirty_ratio: 0.0, segments: due, dirty_from: None })
}

/// The resources and limits of a compaction pass.
pub(crate) struct CleanerContext<'a> {
    /// The core's I/O handle.
    pub io: &'a Io,
    /// The cache of segment files open for reading.
    pub opened: &'a OpenSegments,
    /// Frees the space of deleted files.
    pub trash: &'a Trash,
    /// The core's memory budget.
    pub memory: &'a MemoryBudget,
    /// Maximum size in bytes of compaction's map from each key to its latest offset.
    pub max_key_bytes: usize,
    /// Maximum decompressed size of a batch, in bytes. Larger batches are left uncompacted.
    pub max_batch_bytes: usize,
    /// A callback that reports the current write traffic, so that compaction can pause while producers use the disk. It
    /// also reports compaction's rate limit and whether the pass has been cancelled.
    pub traffic: &'a dyn Fn() -> ThrottleInputs,
    /// A callback that returns the offset from which tombstones and markers must stay for a follower (K11).
    pub held_from: &'a dyn Fn() -> i64,
    /// Applies the rate limit to the passes of all cores together.
    pub rate_limiter: &'a SharedRateLimiter,
    /// Wall clock time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

/// Byte counts of a compaction pass.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CompactionStats {
    /// Total size of the input segments processed, in bytes.
    pub read_bytes: u64,
    /// Total size of the processed segments after compaction, in bytes.
    pub written_bytes: u64,
}

fn invalid(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Fails with ENOSPC unless the file system of `dir` has at least `bytes` available.
async fn check_free_space(io: &Io, dir: &Path, bytes: u64) -> io::Result<()> {
    let has_space = io.disk_space(dir).await?.bytes_available >= bytes;
    if has_space { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOSPC)) }
}

/// Removes and returns the next segments of `rest` that compaction can merge into one segment of at most `max_bytes`.
///
/// If `is_full_pass` is false, `rest` holds only some of the log's segments. The group then ends at any offset gap,
/// because another segment may lie there.
fn next_group(rest: &mut VecDeque<Segment>, max_bytes: u64, is_full_pass: bool) -> Vec<Segment> {
    let mut group: Vec<Segment> = Vec::new();
    let mut bytes = 0;
    while let Some(next) = rest.front() {
        let fits = |first: &Segment| {
            bytes + next.size <= max_bytes
                && next.end_offset - first.base_offset <= i64::from(i32::MAX)
                && (is_full_pass || is_adjacent(&group, next))
        };
        if !group.first().is_none_or(fits) {
            break;
        }
        bytes += next.size;
        group.extend(rest.pop_front());
    }
    group
}

/// Returns true if `group` is empty or `next` starts exactly where it ends.
fn is_adjacent(group: &[Segment], next: &Segment) -> bool {
    group.last().is_none_or(|last| last.end_offset == next.base_offset)
}

/// One compaction pass over a log. Builds the offset map, then rewrites one group of segments at a time.
pub(crate) struct CompactionPass<'a> {
    context: &'a CleanerContext<'a>,
    log: &'a SharedLog,
    config: CompactionConfig,
    /// The offset below which the log is settled, meaning that earlier compaction passes have removed all superseded
    /// records. A tombstone at or above it must be kept, because an older value for its key may still exist.
    settled: i64,
    /// The exclusive end offset of the records whose keys this pass has collected in its offset map. `None` if the pass
    /// builds no map because it only removes expired tombstones.
    mapped_to: Option<i64>,
    /// True if this pass may advance `settled`, the offset below which all superseded records have been removed.
    ///
    /// False if an earlier pass skipped a batch as too large and this pass does not revisit it. That batch may still
    /// hold values of deleted keys, so the tombstones after it must be kept.
    advances_settled: bool,
    /// Base offset of the first batch left uncompacted because its decompressed size is too large; `i64::MAX` if there
    /// is none.
    first_skipped: i64,
    /// The segments still to be rewritten.
    rest: VecDeque<Segment>,
    transactions: TransactionTracker,
    keys: OffsetMap,
    unpacked: Unpacker,
    yield_budget: YieldBudget,
    throttle: Throttle<'a>,
    stats: CompactionStats,
    group: RewriteState,
}

/// The results collected while compaction rewrites a group of segments into one.
struct RewriteState {
    /// True if the compacted segment differs from the original segments and must replace them.
    is_changed: bool,
    /// One past the offset of the last tombstone or marker that compaction removed from these segments.
    tombstones_removed: i64,
    /// The earliest delete horizon of the retained tombstones and abort markers; `i64::MAX` if there is none.
    horizon_ms: i64,
    /// The aborted transactions whose markers remain in the compacted segment.
    aborted: IndexAppender,
}

impl RewriteState {
    fn new(is_changed: bool) -> RewriteState {
        RewriteState { is_changed, tombstones_removed: 0, horizon_ms: i64::MAX, aborted: IndexAppender::default() }
    }

    fn record_horizon(&mut self, horizon_ms: Option<i64>) {
        self.horizon_ms = self.horizon_ms.min(horizon_ms.unwrap_or(i64::MAX));
    }
}

/// Tracks which transactions were aborted and which still have records, while batches are scanned in offset order. The
/// scan may skip batches.
struct TransactionTracker {
    /// The aborted transactions of the current read that the scan has not reached yet, sorted by first offset.
    upcoming: VecDeque<AbortedTransaction>,
    /// Aborted transactions that the scan has reached, by producer id. The flag is true once one of their batches has
    /// been seen.
    aborted: BTreeMap<i64, (AbortedTransaction, bool)>,
    committed: BTreeSet<i64>,
    held: Reservation,
}

impl TransactionTracker {
    fn new(memory: &MemoryBudget) -> TransactionTracker {
        TransactionTracker {
            upcoming: VecDeque::new(),
            aborted: BTreeMap::new(),
            committed: BTreeSet::new(),
            held: memory.empty_reservation(Class::Compaction),
        }
    }

    /// Loads the aborted transactions of `bytes`, which are the next batches of the scan.
    async fn load(&mut self, context: &CleanerContext<'_>, log: &SharedLog, bytes: &[u8]) -> io::Result<()> {
        let is_relevant =
            |batch: &BatchView<'_>| batch.attributes().is_transactional() || batch.attributes().is_control();
        let relevant = batches(bytes).map_while(Result::ok).filter(is_relevant);
        let offsets = relevant.map(|batch| batch.base_offset()..batch.last_offset() + 1);
        let Some(mut offsets) = offsets.reduce(|all, next| all.start..next.end) else { return Ok(()) };
        // These bugs need the entries of the segments that the scan has skipped.
        if planted!(AbortOutlivesMarker) {
            offsets.start = 0;
        }
        if planted!(AbortEntryMisplaced) {
            offsets.start = 0;
        }
        let mut found =
            reader::aborted_transactions(context.io, log, context.opened, offsets.start, offsets.end).await?;
        found.sort_by_key(|transaction| transaction.first_offset);
        self.upcoming = found.into();
        self.held.force_resize(self.upcoming.capacity() * size_of::<AbortedTransaction>() + map_bytes(&self.aborted));
        Ok(())
    }

    fn advance_to(&mut self, last_offset: i64) {
        while let Some(transaction) = self.upcoming.front().copied().filter(|next| next.first_offset <= last_offset) {
            self.upcoming.pop_front();
            // A transaction that spans several reads is loaded with each of them.
            let known = self.aborted.get(&transaction.producer_id);
            let is_seen =
                known.is_some_and(|(known, is_seen)| *is_seen && known.last_offset == transaction.last_offset);
            self.aborted.insert(transaction.producer_id, (transaction, is_seen));
        }
    }

    /// Registers a data batch and returns true if it belongs to an aborted transaction.
    fn is_aborted(&mut self, batch: &BatchView<'_>) -> bool {
        self.advance_to(batch.last_offset());
        if !batch.attributes().is_transactional() {
            return false;
        }
        if planted!(AbortOutlivesMarker)
            && let Some((_, is_seen)) = self.aborted.get_mut(&batch.producer_id())
        {
            *is_seen = true;
            return true;
        }
        match self.aborted.get_mut(&batch.producer_id()) {
            // The entry can be stale, because the scan may have skipped its abort marker.
            Some((transaction, is_seen)) if batch.last_offset() < transaction.last_offset => {
                *is_seen = true;
                true
            }
            _ => {
                self.committed.insert(batch.producer_id());
                false
            }
        }
    }

    /// Ends the transaction whose marker is in the control batch `batch`. Returns two values:
    ///
    /// - true if no record of that transaction remains in the log;
    /// - the transaction's index entry, if it was aborted.
    fn end(&mut self, batch: &BatchView<'_>) -> (bool, Option<AbortedTransaction>) {
        self.advance_to(batch.last_offset());
        match parse_marker(batch) {
            Ok(Some(marker)) if marker.committed => (!self.committed.remove(&marker.producer_id), None),
            Ok(Some(marker)) => {
                // The scan may have skipped the entry's own marker. This one then ends a transaction without records.
                let is_own = |(entry, _): &(AbortedTransaction, bool)| {
                    if planted!(AbortEntryMisplaced) {
                        return true;
                    }
                    entry.last_offset == batch.last_offset()
                };
                match self.aborted.remove(&marker.producer_id).filter(is_own) {
                    Some((transaction, is_seen)) => (!is_seen, Some(transaction)),
                    None => (true, None),
                }
            }
            // Other control batches do not affect transactions.
            _ => (false, None),
        }
    }
}

/// The result of compacting one batch: kept unchanged, rewritten into a new buffer, or dropped.
enum CleanedBatch {
    Whole,
    Changed(Vec<u8>),
    Nothing,
}

impl<'a> CompactionPass<'a> {
    /// Starts a pass and builds the offset map of the dirty segments.
    ///
    /// # Errors
    /// `InvalidData` if a batch cannot be read, in which case the log's records are unchanged. Other errors come from
    /// the disk.
    pub(crate) async fn begin(
        context: &'a CleanerContext<'a>,
        log: &'a SharedLog,
        plan: CompactionPlan,
    ) -> io::Result<CompactionPass<'a>> {
        let end = plan.segments[plan.segments.len() - 1].end_offset;
        let mut leaves_holes = plan.dirty_from.is_some();
        if planted!(HolesAfterThePass) {
            leaves_holes = false;
        }
        if leaves_holes {
            log.borrow_mut().raise_compaction_bounds(end);
        }
        directory::check_ownership(context.io, log).await?;
        let mut pass = CompactionPass {
            context,
            log,
            config: log
                .borrow()
                .config()
                .compaction
                .ok_or_else(|| invalid("the topic's cleanup.policy no longer includes compact"))?,
            settled: log.borrow().bounds().settled,
            mapped_to: None,
            advances_settled: false,
            first_skipped: i64::MAX,
            rest: VecDeque::new(),
            transactions: TransactionTracker::new(context.memory),
            keys: OffsetMap::new(
                context.io,
                context.memory.empty_reservation(Class::Compaction),
                context.max_key_bytes,
            ),
            unpacked: Unpacker::new(context.memory, context.max_batch_bytes),
            yield_budget: YieldBudget::short(context.io),
            throttle: Throttle::new(context.io, context.rate_limiter, context.traffic),
            stats: CompactionStats::default(),
            group: RewriteState::new(false),
        };
        if let Some(dirty_from) = plan.dirty_from {
            let mapped_to = pass.build_offset_map(&plan.segments, dirty_from).await?;
            pass.transactions = TransactionTracker::new(context.memory);
            pass.mapped_to = Some(mapped_to);
            pass.advances_settled = dirty_from <= pass.settled.max(log.borrow().log_start_offset());
        }
        let is_mapped = |segment: &Segment| pass.mapped_to.is_none_or(|mapped_to| segment.base_offset < mapped_to);
        pass.rest = plan.segments.into_iter().filter(is_mapped).collect();
        Ok(pass)
    }

    /// Compacts the next group of segments into one segment that replaces them. Returns false when the pass is over.
    ///
    /// Between calls, the files of replaced segments may be deleted once a checkpoint has recorded the replacement.
    ///
    /// # Errors
    /// See [`CompactionPass::begin`].
    pub(crate) async fn rewrite_next(&mut self) -> io::Result<bool> {
        // Skip segments that retention has deleted in the meantime.
        let is_deleted = |segment: &Segment| {
            let log = self.log.borrow();
            segment.end_offset <= log.log_start_offset() && !log.has_segment(segment.name())
        };
        while self.rest.pop_front_if(|segment| is_deleted(segment)).is_some() {}
        let group = next_group(&mut self.rest, self.log.borrow().config().segment_bytes, self.mapped_to.is_some());
        if !group.is_empty() {
            // The log may have been truncated, or its topic deleted.
            return Ok(self.log.borrow().has_segments(&group) && self.rewrite(&group).await?);
        }
        if let Some(mapped_to) = self.mapped_to {
            let mut log = self.log.borrow_mut();
            if self.advances_settled && (self.settled..mapped_to).contains(&self.first_skipped) {
                tracing::warn!(
                    partition = %log.name,
                    offset = self.first_skipped,
                    "compaction skipped a batch that is too large for this broker's memory (over {} bytes \
                     decompressed). Tombstones after that batch are no longer removed. Restart the broker with more \
                     --memory. Alternatively, delete the batch with kafka-delete-records.sh and then restart the \
                     broker, because compaction remembers the skipped batch until a restart",
                    self.context.max_batch_bytes
                );
            }
            log.on_compacted(self.settled_by(mapped_to), mapped_to);
        }
        Ok(false)
    }

    /// Returns the bytes that the pass has read and written so far.
    pub(crate) fn stats(&self) -> CompactionStats {
        self.stats
    }

    async fn scan(&self, segment: &Segment) -> io::Result<Scan> {
        let dir = self.log.borrow().dir().to_owned();
        Scan::open(self.context.io, self.context.opened, &dir, segment, DiskWork::Compaction).await
    }

    /// Returns the next batches of `scan`, and loads their aborted transactions. Corruption below the log start offset
    /// is skipped, because no consumer or follower can read those records.
    async fn read_next(&mut self, scan: &mut Scan) -> io::Result<Option<Bytes>> {
        scan.work = self.throttle.work();
        loop {
            match scan.next(self.context.io).await {
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidData
                        && scan.corruption_end().is_some_and(|end| end <= self.log.borrow().log_start_offset())
                        && scan.skip_corrupt() =>
                {
                    self.group.is_changed = true;
                }
                Ok(Some(bytes)) => {
                    self.transactions.load(self.context, self.log, &bytes).await?;
                    return Ok(Some(bytes));
                }
                read => return read,
            }
        }
    }

    /// Adds the keys from `dirty_from` onwards to the offset map. Returns the offset at which the map filled up, which
    /// may lie inside a batch, or the end of `segments`.
    async fn build_offset_map(&mut self, segments: &[Segment], dirty_from: i64) -> io::Result<i64> {
        for segment in segments.iter().filter(|segment| segment.end_offset > dirty_from) {
            let mut scan = match self.scan(segment).await {
                // Retention has already deleted the segment.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && !self.log.borrow().has_segment(segment.name()) =>
                {
                    continue;
                }
                scan => scan?,
            };
            while let Some(bytes) = self.read_next(&mut scan).await? {
                self.throttle.admit_or_defer(bytes.len(), self.unpacked.holds_permit(&bytes)).await?;
                for batch in batches(&bytes) {
                    let batch = batch.map_err(invalid)?;
                    spend(&self.yield_budget, batch.total_size()).await;
                    self.throttle.step(batch.total_size()).await;
                    if batch.attributes().is_control() {
                        self.transactions.end(&batch);
                    } else if !self.transactions.is_aborted(&batch)
                        && batch.last_offset() >= dirty_from
                        && let Some(unmapped) = self.map_batch_keys(&batch, dirty_from).await?
                    {
                        return match unmapped > dirty_from {
                            true => Ok(unmapped),
                            false => Err(io::Error::from_raw_os_error(libc::ENOMEM)),
                        };
                    }
                }
                drop(bytes);
                self.throttle.settle().await?;
            }
        }
        Ok(segments.last().expect("a compaction plan has at least one segment").end_offset)
    }

    /// Adds the batch's keys from the offset `from` on to the offset map. If the map fills up, returns the offset of the
    /// first record that does not fit.
    async fn map_batch_keys(&mut self, batch: &BatchView<'_>, from: i64) -> io::Result<Option<i64>> {
        let CompactionPass { keys, unpacked, yield_budget, .. } = self;
        let mut unmapped = None;
        let visit = |record: &Record<'_>, offset| {
            if unmapped.is_none() && offset >= from && record.key.is_some_and(|key| !keys.put(key, offset)) {
                unmapped = Some(offset);
            }
        };
        let work = async |bytes| spend(yield_budget, bytes).await;
        let seen = unpacked.for_each(batch, &work, visit).await;
        unpacked.finish_batch();
        Ok(self.skip_if_oversized(batch, seen)?.and(unmapped))
    }

    /// Handles the `result` of decoding `batch`. If the batch is too large to decompress, records that compaction
    /// skipped it and returns `None`. Any other decoding failure becomes an I/O error.
    fn skip_if_oversized<T>(&mut self, batch: &BatchView<'_>, result: Result<T, Unreadable>) -> io::Result<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(Unreadable::Compression(CompressionError::TooLarge(_))) => {
                self.first_skipped = self.first_skipped.min(batch.base_offset());
                Ok(None)
            }
            Err(reason) => Err(invalid(format!("cannot decode the batch at offset {}: {reason}", batch.base_offset()))),
        }
    }

    async fn rewrite(&mut self, group: &[Segment]) -> io::Result<bool> {
        let first = &group[0];
        let generation = group.iter().map(|segment| segment.generation).max().unwrap_or(0) + 1;
        let into = Segment { generation, owner: first.owner, ..Segment::new(first.base_offset) };
        let dir = self.log.borrow().dir().to_owned();
        // A compacted segment never keeps generation 0. That is how an offset gap left by compaction is distinguished
        // from corruption.
        self.group = RewriteState::new(group.len() > 1 || first.generation == 0);
        self.log.borrow_mut().obsolete_segments().add([into.name()]);
        let written = self.write(group, into.clone(), &dir).await?;
        let new = written.map(|written| Segment { sealed: true, horizon_ms: self.group.horizon_ms, ..written });
        self.stats.read_bytes += group.iter().map(|segment| segment.size).sum::<u64>();
        self.stats.written_bytes += new.as_ref().map_or(0, |new| new.size);
        // A deleted topic's files are removed with its directory. If a new topic has reused the directory name,
        // housekeeping removes the new files as orphans.
        if should_cancel_compaction(&self.log.borrow()) {
            return Ok(false);
        }
        if !self.group.is_changed && self.group.horizon_ms == first.horizon_ms {
            remove_files(self.context.io, self.context.trash, &dir, into).await?;
            return Ok(true);
        }
        Ok(self.log.borrow_mut().replace_segments(group, new))
    }

    /// Durably writes the retained records of `group` to the segment `into`. Returns `None` if nothing is retained.
    async fn write(&mut self, group: &[Segment], into: Segment, dir: &Path) -> io::Result<Option<Segment>> {
        // Compaction must run on a full disk, because it frees space. The passes of all cores together may use half of
        // the space that is kept free from producers.
        let space = self.context.io.disk_space(dir).await?;
        let reserved = space.bytes_available.min(disk_full_threshold(space.bytes)) / 2;
        let mut active = ActiveSegment::create(self.context.io, dir, into).await?;
        let device = self.context.opened.device_of(dir);
        let mut waiting = Vec::with_capacity(SEGMENT_WRITE_BYTES);
        for segment in group {
            let mut scan = self.scan(segment).await?;
            while let Some(bytes) = self.read_next(&mut scan).await? {
                self.throttle.admit_or_defer(bytes.len(), self.unpacked.holds_permit(&bytes)).await?;
                for batch in batches(&bytes) {
                    let batch = batch.map_err(invalid)?;
                    spend(&self.yield_budget, batch.total_size()).await;
                    self.throttle.step(batch.total_size()).await;
                    let cleaned = self.clean(&batch).await?;
                    self.group.is_changed |= !matches!(cleaned, CleanedBatch::Whole);
                    self.group.aborted.write_if_full(self.context.io, dir, &mut active.segment).await?;
                    let at = waiting.len();
                    // A large batch is written from where it is.
                    let mut large = None;
                    match cleaned {
                        CleanedBatch::Whole if batch.total_size() > SEGMENT_WRITE_BYTES => {
                            large = Some(bytes.slice_ref(batch.bytes()));
                        }
                        CleanedBatch::Changed(bytes) if bytes.len() > SEGMENT_WRITE_BYTES => large = Some(bytes.into()),
                        CleanedBatch::Whole => waiting.extend_from_slice(batch.bytes()),
                        CleanedBatch::Changed(bytes) => waiting.extend_from_slice(&bytes),
                        CleanedBatch::Nothing => {}
                    }
                    if planted!(OffsetsChanged) && at == 0 && !waiting.is_empty() {
                        set_base_offset(&mut waiting, active.segment.end_offset);
                    }
                    let is_due = waiting.len() >= SEGMENT_WRITE_BYTES || large.is_some() && !waiting.is_empty();
                    for part in is_due.then(|| Bytes::from(std::mem::take(&mut waiting))).into_iter().chain(large) {
                        self.throttle.admit_or_defer(part.len(), self.unpacked.holds_permit(&bytes)).await?;
                        check_free_space(self.context.io, dir, reserved + part.len() as u64).await?;
                        let writes = BackgroundWrite::new(self.context.io, &device, self.throttle.work());
                        append(&mut active, &writes, part, segment.received_s).await?;
                        self.throttle.resume();
                    }
                    self.unpacked.finish_batch();
                }
                drop(bytes);
                self.throttle.settle().await?;
            }
            if !waiting.is_empty() {
                check_free_space(self.context.io, dir, reserved + waiting.len() as u64).await?;
                let writes = BackgroundWrite::new(self.context.io, &device, self.throttle.work());
                append(&mut active, &writes, std::mem::take(&mut waiting).into(), segment.received_s).await?;
            }
        }
        if self.group.tombstones_removed > 0 {
            self.log.borrow_mut().on_tombstones_removed(self.group.tombstones_removed);
        }
        if active.segment.size == 0 {
            return Ok(None);
        }
        self.group.aborted.finish(self.context.io, dir, &mut active.segment).await?;
        active.extend_to(group[group.len() - 1].end_offset);
        let seal = active.prepare_seal();
        if planted!(CompactedBeforeFlush) {
            return self.context.io.sync_dir(dir).await.map(|()| Some(active.segment));
        }
        if let IndexWriteOutcome::Failed(error) = seal.run().await? {
            return Err(error);
        }
        self.context.io.sync_dir(dir).await?;
        Ok(Some(active.segment))
    }

    /// Compacts one batch and returns the part to keep.
    async fn clean(&mut self, batch: &BatchView<'_>) -> io::Result<CleanedBatch> {
        let is_last_of_producer = self.log.borrow_mut().producers().is_last_batch(batch);
        let clean = if batch.record_count() == 0 {
            // An earlier pass already emptied this batch.
            if is_last_of_producer { CleanedBatch::Whole } else { CleanedBatch::Nothing }
        } else if wire::record::control::is_reset_marker(batch) {
            // A replica that missed it would keep the producers of another cluster (mirroring M17).
            CleanedBatch::Whole
        } else if batch.attributes().is_control() {
            self.clean_marker(batch).await?
        } else {
            let mut is_aborted = self.transactions.is_aborted(batch);
            if planted!(MarkerBeforeItsData) {
                is_aborted = false;
            }
            if is_aborted { CleanedBatch::Nothing } else { self.clean_records(batch).await? }
        };
        if planted!(LastOfProducerDropped) {
            return Ok(clean);
        }
        Ok(match clean {
            CleanedBatch::Nothing if is_last_of_producer => CleanedBatch::Changed(without_records(batch)),
            clean => clean,
        })
    }

    /// Returns true if compaction's map from key to latest offset covers the log up to the end of `batch`. Compaction
    /// then removes every older record that the batch supersedes.
    ///
    /// The batch's tombstones or transaction marker must not be given an expiry time (delete horizon) before that.
    fn is_mapped(&self, batch: &BatchView<'_>) -> bool {
        self.mapped_to.is_none_or(|mapped_to| batch.last_offset() < self.settled_by(mapped_to))
    }

    /// Returns the offset below which the log will be settled after this compaction pass, meaning that no superseded
    /// records remain. `mapped_to` is the offset up to which the pass has collected keys.
    ///
    /// The result stops at a batch that was too large to compact, because that batch may still hold superseded records.
    fn settled_by(&self, mapped_to: i64) -> i64 {
        if planted!(SettledEarly) {
            return mapped_to;
        }
        match self.advances_settled {
            true => mapped_to.min(self.first_skipped).max(self.settled),
            false => self.settled,
        }
    }

    /// Returns true if the batch's tombstones or transaction marker are due for removal. All of these must hold:
    /// - The batch's expiry time (delete horizon) has passed.
    /// - Earlier compaction passes have removed the records that the batch deletes.
    /// - No follower that gains on this leader has yet to copy the batch.
    fn is_due(&self, batch: &BatchView<'_>) -> bool {
        let is_past_horizon = batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= self.context.now_ms);
        is_past_horizon && batch.last_offset() < self.settled.min((self.context.held_from)())
    }

    /// Returns false if tombstones and markers stay for ever. A horizon would outlast a later change of the config, and
    /// the records' timestamps, which are stored relative to it, would overflow in clients.
    fn sets_horizons(&self) -> bool {
        self.context.now_ms.checked_add(self.config.delete_retention_ms).is_some()
    }

    async fn clean_marker(&mut self, batch: &BatchView<'_>) -> io::Result<CleanedBatch> {
        let is_full_pass = self.mapped_to.is_some();
        let (mut is_over, aborted) = self.transactions.end(batch);
        // Aborted records were removed immediately, but committed ones may be in segments that this pass does not read.
        if aborted.is_none() && !is_full_pass {
            return Ok(CleanedBatch::Whole);
        }
        if planted!(MarkerBeforeItsData) {
            is_over = true;
        }
        if is_over && self.is_due(batch) {
            // A lagging replica may have records of the transaction, even if this replica never had them.
            let mut counts = true;
            if planted!(CommitNotCounted) {
                counts = aborted.is_some();
            }
            if planted!(AbortNotCounted) {
                counts = aborted.is_none();
            }
            if counts {
                self.group.tombstones_removed = batch.last_offset() + 1;
            }
            return Ok(CleanedBatch::Nothing);
        }
        if let Some(aborted) = aborted {
            self.group.aborted.push(aborted);
        }
        // Commit markers do not schedule a pass. The next full pass removes them.
        let schedules_pass = aborted.is_some();
        match batch.delete_horizon_ms() {
            None if is_over && is_full_pass && self.is_mapped(batch) && self.sets_horizons() => {
                self.with_delete_horizon(batch, batch.bytes(), schedules_pass).await
            }
            horizon_ms => {
                self.group.record_horizon(horizon_ms.filter(|_| schedules_pass));
                Ok(CleanedBatch::Whole)
            }
        }
    }

    async fn clean_records(&mut self, batch: &BatchView<'_>) -> io::Result<CleanedBatch> {
        let mut is_due = self.is_due(batch);
        if planted!(TombstoneBeforeItsHorizon) {
            is_due = true;
        }
        let is_mapped = self.is_mapped(batch);
        let CompactionPass { keys, group, unpacked, yield_budget, .. } = self;
        let mut has_tombstone = false;
        let keep = |record: &Record<'_>, offset: i64| {
            let is_latest = record.key.is_some_and(|key| keys.latest(key).is_none_or(|latest| offset >= latest));
            if !is_latest || record.value.is_some() {
                return is_latest;
            }
            if is_due {
                group.tombstones_removed = group.tombstones_removed.max(offset + 1);
            }
            has_tombstone |= !is_due;
            !is_due
        };
        let work = async |bytes| spend(yield_budget, bytes).await;
        let kept = unpacked.retain(batch, &work, keep).await;
        let Some(kept) = self.skip_if_oversized(batch, kept)? else { return Ok(CleanedBatch::Whole) };
        let horizon_ms = batch.delete_horizon_ms();
        // Set the delete horizon, which schedules the removal of the batch's tombstones.
        let needs_horizon = has_tombstone && is_mapped && horizon_ms.is_none() && self.sets_horizons();
        match kept {
            Retained::Nothing => Ok(CleanedBatch::Nothing),
            Retained::Whole if needs_horizon => self.with_delete_horizon(batch, batch.bytes(), true).await,
            Retained::Part(bytes) if needs_horizon => self.with_delete_horizon(batch, &bytes, true).await,
            kept => {
                self.group.record_horizon(horizon_ms.filter(|_| has_tombstone));
                Ok(if let Retained::Part(bytes) = kept { CleanedBatch::Changed(bytes) } else { CleanedBatch::Whole })
            }
        }
    }

    /// Returns `retained` with its delete horizon set. `retained` is the part of `batch` that compaction keeps. The
    /// delete horizon is the time at which its tombstones or transaction marker expire.
    ///
    /// If `schedules_pass` is true, another compaction pass becomes due at that time even without new records.
    async fn with_delete_horizon(
        &mut self,
        batch: &BatchView<'_>,
        retained: &[u8],
        schedules_pass: bool,
    ) -> io::Result<CleanedBatch> {
        let horizon_ms = self.context.now_ms.saturating_add(self.config.delete_retention_ms);
        self.group.record_horizon(schedules_pass.then_some(horizon_ms));
        let retained = BatchView::parse(retained).map_err(invalid)?;
        let CompactionPass { unpacked, yield_budget, .. } = self;
        let work = async |bytes| spend(yield_budget, bytes).await;
        let with_delete_horizon = unpacked.set_horizon(&retained, &work, horizon_ms).await;
        match self.skip_if_oversized(batch, with_delete_horizon)? {
            Some(Retained::Part(bytes)) => Ok(CleanedBatch::Changed(bytes)),
            other => {
                Err(invalid(format!("setting the delete horizon on a batch gave the unexpected result {other:?}")))
            }
        }
    }
}

async fn spend(yield_budget: &YieldBudget, bytes: usize) {
    yield_budget.spend(bytes.div_ceil(BYTES_PER_COST)).await;
}

/// Removes the files of a segment that belongs to no log.
async fn remove_files(io: &Io, trash: &Trash, dir: &Path, segment: Segment) -> io::Result<()> {
    for path in [segment.log_path(dir), segment.index_path(dir), segment.transaction_index_path(dir)] {
        match trash.remove_file(io, &path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Appends complete batches to the compaction output segment.
async fn append(
    active: &mut ActiveSegment,
    writes: &BackgroundWrite<'_>,
    bytes: Bytes,
    received_s: u32,
) -> io::Result<()> {
    let ends = batches(&bytes).flatten().map(|batch| (batch.base_offset(), batch.last_offset() + 1));
    let (base_offset, end_offset) = ends.fold((i64::MAX, 0), |all, batch| (all.0.min(batch.0), batch.1));
    let write = active.prepare_append(std::slice::from_ref(&bytes));
    write.run_in_background(writes).await?;
    active.appended(&[Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s }], write);
    Ok(())
}
