//! Log compaction: keeps the latest record of each key, at its original offset.
//!
//! Follows Kafka's rules (Cleaner.java, KIP-534) and works on whole sealed segments below the last stable offset. A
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
//! The offset bounds that let each replica compact independently are always maintained (rules K1 to K3, K8 and K9 of
//! the `compaction` model).

mod keys;
mod throttle;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::scan::Scan;
use crate::accounts::{Accounts, Class};
use crate::io::{BYTES_PER_COST, Io, Pace};
use crate::limits::{SEGMENT_WRITE_BYTES, full_below};
use crate::log::partition::activity::Activity;
use crate::log::partition::config::Compaction;
use crate::log::partition::reader::{self, OpenSegments};
use crate::log::partition::{Log, SharedLog, directory};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{ActiveSegment, Indexes, Segment};
use crate::record::batch::{BatchView, batches, set_base_offset};
use crate::record::control::parse_marker;
use crate::record::retain::without_records;
use crate::record::{CompressionError, Record, Retained, Unpacked, Unreadable};
use keys::Keys;
use throttle::Throttle;
pub(crate) use throttle::Traffic;

/// The work selected for one compaction pass over a log.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    /// The fraction of the bytes in `segments` that is dirty, from 0 to 1. The log with the highest ratio is compacted
    /// first.
    pub dirty_ratio: f64,
    /// The segments that the pass may rewrite.
    segments: Vec<Segment>,
    /// The first offset to include in the offset map. `None` if the pass only removes expired tombstones and markers.
    dirty_from: Option<i64>,
}

impl Log {
    /// Returns true if a running compaction pass must stop: the log is deleted, is being reset, or is no longer
    /// configured for compaction.
    pub(crate) fn calls_pass_off(&self) -> bool {
        self.is_deleted() || !self.is_compacted() || self.is_running(Activity::Reset)
    }

    /// Returns true if corruption or an oversized batch prevents part of the log from being compacted (compaction K8:
    /// compaction stops at corrupt offsets).
    pub(crate) fn is_kept_from_compaction(&self) -> bool {
        let damage = self.damage_above(self.log_start_offset() - 1);
        let is_behind = |segment: &Segment| segment.sealed && segment.end_offset > damage;
        let keeps_tombstones = self.bounds().settled.max(self.log_start_offset()) < self.bounds().clean;
        self.is_compacted() && !self.is_deleted() && (keeps_tombstones || self.segments().iter().any(is_behind))
    }

    /// Returns the compaction work that is due at `now_ms`, or `None` if there is none.
    pub(crate) fn to_compact(&self, now_ms: i64) -> Option<Plan> {
        let rules = self.config().compaction.filter(|_| !self.calls_pass_off() && !self.is_broken())?;
        let mut stable = self.last_stable_offset();
        if planted!(CleanAboveStable) {
            stable = self.durable_end_offset();
        }
        let stable = stable.min(self.damage_above(self.log_start_offset() - 1));
        let is_ripe = |segment: &&Segment| {
            let is_young = rules.min_lag_ms > 0 && now_ms.saturating_sub(segment.newest_ms()) <= rules.min_lag_ms;
            segment.sealed && segment.end_offset <= stable && !is_young
        };
        let segments: Vec<Segment> = self.segments().iter().take_while(is_ripe).copied().collect();
        let end = segments.last()?.end_offset;
        let dirty_from = self.bounds().clean.max(self.log_start_offset()).min(end);
        let dirty = segments.iter().filter(|segment| segment.end_offset > dirty_from);
        let (all, dirty_bytes) = (
            segments.iter().map(|segment| segment.size).sum::<u64>(),
            dirty.clone().map(|segment| segment.size).sum::<u64>(),
        );
        let dirty_ratio = dirty_bytes as f64 / all.max(1) as f64;
        let is_late = dirty.clone().any(|segment| now_ms.saturating_sub(segment.first_timestamp) > rules.max_lag_ms);
        if dirty_ratio > rules.min_dirty_ratio || (dirty_bytes > 0 && is_late) {
            return Some(Plan { dirty_ratio, segments, dirty_from: Some(dirty_from) });
        }
        let has_due = |segment: &Segment| segment.horizon_ms <= now_ms && segment.end_offset <= self.bounds().settled;
        let due: Vec<Segment> = segments.into_iter().filter(has_due).collect();
        (!due.is_empty()).then_some(Plan { dirty_ratio: 0.0, segments: due, dirty_from: None })
    }
}

/// The resources and limits of a compaction pass.
pub(crate) struct Means<'a> {
    /// The core's I/O handle.
    pub io: &'a Io,
    /// The cache of segment files open for reading.
    pub opened: &'a OpenSegments,
    /// The core's memory budget.
    pub accounts: &'a Accounts,
    /// Maximum size of the offset map, in bytes.
    pub most_key_bytes: usize,
    /// Maximum decompressed size of a batch, in bytes. Larger batches are left uncompacted.
    pub most_batch_bytes: usize,
    /// Returns the current rate limit, write counters and cancellation flag, for throttling.
    pub traffic: &'a dyn Fn() -> Traffic,
    /// Wall clock time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
}

/// Byte counts of a compaction pass.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Done {
    /// Total size of the input segments processed, in bytes.
    pub read_bytes: u64,
    /// Total size of those segments after compaction, in bytes.
    pub written_bytes: u64,
}

fn invalid(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

/// Fails with ENOSPC unless the file system of `dir` has at least `bytes` available.
async fn check_room(io: &Io, dir: &Path, bytes: u64) -> io::Result<()> {
    let has_room = io.disk_space(dir).await?.bytes_available >= bytes;
    if has_room { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOSPC)) }
}

/// Takes from `rest` the next segments that fit into one output segment. Unless `is_full_pass`, only adjacent segments
/// are grouped, because a gap may hold a segment that this pass does not rewrite.
fn next_group(rest: &mut VecDeque<Segment>, most_bytes: u64, sees_all: bool) -> Vec<Segment> {
    let mut group: Vec<Segment> = Vec::new();
    let mut bytes = 0;
    while let Some(next) = rest.front() {
        let fits = |first: &Segment| {
            bytes + next.size <= most_bytes
                && next.end_offset - first.base_offset <= i64::from(i32::MAX)
                && (sees_all || follows(&group, next))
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
fn follows(group: &[Segment], next: &Segment) -> bool {
    group.last().is_none_or(|last| last.end_offset == next.base_offset)
}

/// One compaction pass over a log. Builds the offset map, then rewrites one group of segments at a time.
pub(crate) struct Pass<'a> {
    means: &'a Means<'a>,
    log: &'a SharedLog,
    rules: Compaction,
    /// The log's `settled` bound before this pass. A tombstone at or above it may still be preceded by a value for its
    /// key.
    settled: i64,
    /// The exclusive end of the offsets in the offset map. `None` if the pass only visits segments with expired
    /// tombstones.
    noted_to: Option<i64>,
    /// True if the offset map starts at or below `settled`, so that this pass may advance that bound. Otherwise an
    /// earlier pass skipped a batch, it is no longer known which of that batch's records are superseded, and later
    /// tombstones must be kept.
    settles: bool,
    /// Base offset of the first batch skipped because it decompresses beyond the limit; `i64::MAX` if there is none.
    passed_over: i64,
    /// The segments still to be rewritten.
    rest: VecDeque<Segment>,
    transactions: Transactions,
    keys: Keys,
    unpacked: Unpacked,
    pace: Pace,
    throttle: Throttle<'a>,
    done: Done,
    group: Group,
}

/// State collected while one group of segments is rewritten.
struct Group {
    /// True if the output differs from the input and must replace it.
    is_changed: bool,
    /// One past the offset of the last tombstone or abort marker removed.
    gone: i64,
    /// The earliest delete horizon of the retained tombstones and abort markers; `i64::MAX` if there is none.
    horizon_ms: i64,
    /// The transactions whose abort markers were retained.
    aborted: Vec<AbortedTransaction>,
}

impl Group {
    fn new(is_changed: bool) -> Group {
        Group { is_changed, gone: 0, horizon_ms: i64::MAX, aborted: Vec::new() }
    }

    fn remind(&mut self, horizon_ms: Option<i64>) {
        self.horizon_ms = self.horizon_ms.min(horizon_ms.unwrap_or(i64::MAX));
    }
}

/// Tracks which transactions were aborted and which still have records, while batches are scanned in offset order. The
/// scan may skip batches.
struct Transactions {
    /// Aborted transactions that the scan has not reached yet, sorted by first offset.
    coming: VecDeque<AbortedTransaction>,
    /// Aborted transactions that the scan has reached, by producer id. The flag is true once one of their batches has
    /// been seen.
    aborted: BTreeMap<i64, (AbortedTransaction, bool)>,
    committed: BTreeSet<i64>,
}

impl Transactions {
    fn new(aborted: &[AbortedTransaction]) -> Transactions {
        let mut coming = aborted.to_vec();
        coming.sort_by_key(|transaction| transaction.first_offset);
        Transactions { coming: coming.into(), aborted: BTreeMap::new(), committed: BTreeSet::new() }
    }

    fn begin_to(&mut self, last_offset: i64) {
        while let Some(transaction) = self.coming.front().copied().filter(|next| next.first_offset <= last_offset) {
            self.coming.pop_front();
            self.aborted.insert(transaction.producer_id, (transaction, false));
        }
    }

    /// Registers a data batch and returns true if it belongs to an aborted transaction.
    fn is_aborted(&mut self, batch: &BatchView<'_>) -> bool {
        self.begin_to(batch.last_offset());
        if !batch.attributes().is_transactional() {
            return false;
        }
        if planted!(AbortOutlivesMarker)
            && let Some((_, went_by)) = self.aborted.get_mut(&batch.producer_id())
        {
            *went_by = true;
            return true;
        }
        match self.aborted.get_mut(&batch.producer_id()) {
            // The entry can be stale, because the scan may have skipped its abort marker.
            Some((transaction, went_by)) if batch.last_offset() < transaction.last_offset => {
                *went_by = true;
                true
            }
            _ => {
                self.committed.insert(batch.producer_id());
                false
            }
        }
    }

    /// Registers a control batch. Returns whether no record of its transaction remains and, for an abort, the
    /// transaction index entry.
    fn end(&mut self, batch: &BatchView<'_>) -> (bool, Option<AbortedTransaction>) {
        self.begin_to(batch.last_offset());
        match parse_marker(batch) {
            Ok(Some(marker)) if marker.committed => (!self.committed.remove(&marker.producer_id), None),
            Ok(Some(marker)) => match self.aborted.remove(&marker.producer_id) {
                Some((transaction, went_by)) => (!went_by, Some(transaction)),
                None => (true, None),
            },
            // Other control batches do not affect transactions.
            _ => (false, None),
        }
    }
}

/// The result of compacting one batch: kept unchanged, rewritten into a new buffer, or dropped.
enum Left {
    Whole,
    Changed(Vec<u8>),
    Nothing,
}

impl<'a> Pass<'a> {
    /// Starts a pass and builds the offset map of the dirty segments.
    ///
    /// # Errors
    /// `InvalidData` if a batch cannot be read, in which case the log's records are unchanged. Other errors come from
    /// the disk.
    pub(crate) async fn begin(means: &'a Means<'a>, log: &'a SharedLog, plan: Plan) -> io::Result<Pass<'a>> {
        let (first, last) = (plan.segments[0], plan.segments[plan.segments.len() - 1]);
        let (start, end) = (first.base_offset, last.end_offset);
        let mut leaves_holes = plan.dirty_from.is_some();
        if planted!(HolesAfterThePass) {
            leaves_holes = false;
        }
        if leaves_holes {
            log.borrow_mut().expect_holes(end);
        }
        directory::check(means.io, log).await?;
        let aborted = reader::aborted_transactions(means.io, log, means.opened, start, end).await?;
        let mut pass = Pass {
            means,
            log,
            rules: log.borrow().config().compaction.ok_or_else(|| invalid("the topic's cleanup.policy no longer includes compact"))?,
            settled: log.borrow().bounds().settled,
            noted_to: None,
            settles: false,
            passed_over: i64::MAX,
            rest: VecDeque::new(),
            transactions: Transactions::new(&aborted),
            keys: Keys::new(means.io, means.accounts.nothing(Class::Compaction), means.most_key_bytes),
            unpacked: Unpacked::default(),
            pace: Pace::short(means.io),
            throttle: Throttle::new(means.io, means.traffic),
            done: Done::default(),
            group: Group::new(false),
        };
        if let Some(dirty_from) = plan.dirty_from {
            let noted_to = pass.note_keys(&plan.segments, dirty_from).await?;
            pass.transactions = Transactions::new(&aborted);
            pass.noted_to = Some(noted_to);
            pass.settles = dirty_from <= pass.settled.max(log.borrow().log_start_offset());
        }
        let is_noted = |segment: &Segment| pass.noted_to.is_none_or(|noted_to| segment.base_offset < noted_to);
        pass.rest = plan.segments.into_iter().filter(is_noted).collect();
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
        let is_gone = |segment: &Segment| {
            let log = self.log.borrow();
            segment.end_offset <= log.log_start_offset() && !log.has_segment(segment.name())
        };
        self.rest.retain(|segment| !is_gone(segment));
        let group = next_group(&mut self.rest, self.log.borrow().config().segment_bytes, self.noted_to.is_some());
        if !group.is_empty() {
            // The log may have been truncated, or its topic deleted.
            return Ok(self.log.borrow().has_segments(&group) && self.rewrite(&group).await?);
        }
        if let Some(noted_to) = self.noted_to {
            let mut log = self.log.borrow_mut();
            if self.settles && (self.settled..noted_to).contains(&self.passed_over) {
                tracing::warn!(
                    partition = %log.id,
                    offset = self.passed_over,
                    "compaction skipped a batch that decompresses to more than {} bytes; later tombstones \
                     are kept until the broker is restarted with more --memory, or restarted after the batch \
                     has been deleted",
                    self.means.most_batch_bytes
                );
            }
            log.on_compacted(self.settled_by(noted_to), noted_to);
        }
        Ok(false)
    }

    /// Returns the bytes that the pass has read and written so far.
    pub(crate) fn done(&self) -> Done {
        self.done
    }

    async fn scan(&self, segment: &Segment) -> io::Result<Scan> {
        let dir = self.log.borrow().dir().to_owned();
        Scan::open(self.means.io, self.means.opened, &dir, segment).await
    }

    /// Adds the keys from `dirty_from` onwards to the offset map. Returns the offset at which the map filled up, or the
    /// end of `segments`.
    async fn note_keys(&mut self, segments: &[Segment], dirty_from: i64) -> io::Result<i64> {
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
            while let Some(bytes) = scan.next(self.means.io).await? {
                self.throttle.admit(bytes.len()).await?;
                for batch in batches(&bytes) {
                    let batch = batch.map_err(invalid)?;
                    spend(&self.pace, batch.total_size()).await;
                    self.throttle.step(batch.total_size()).await;
                    if batch.attributes().is_control() {
                        self.transactions.end(&batch);
                    } else if !self.transactions.is_aborted(&batch)
                        && batch.last_offset() >= dirty_from
                        && !self.note(&batch).await?
                    {
                        return match batch.base_offset() > dirty_from {
                            true => Ok(batch.base_offset()),
                            false => Err(invalid("a single batch has more keys than fit in the compaction offset map")),
                        };
                    }
                }
            }
        }
        Ok(segments.last().expect("a compaction plan has at least one segment").end_offset)
    }

    /// Adds the batch's keys to the offset map. Returns false if the map is full.
    async fn note(&mut self, batch: &BatchView<'_>) -> io::Result<bool> {
        let Pass { keys, unpacked, pace, means, .. } = self;
        let mut fits = true;
        let see = |record: &Record<'_>, offset| {
            fits = fits && record.key.is_none_or(|key| keys.put(key, offset));
        };
        let work = async |bytes| spend(pace, bytes).await;
        let seen = unpacked.each(batch, means.most_batch_bytes, &work, see).await;
        Ok(self.or_pass_over(batch, seen)?.is_none() || fits)
    }

    /// Converts the result of decoding a batch. If the batch decompresses beyond the limit, records it as skipped and
    /// returns `None`.
    fn or_pass_over<T>(&mut self, batch: &BatchView<'_>, result: Result<T, Unreadable>) -> io::Result<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(Unreadable::Compression(CompressionError::TooLarge(_))) => {
                self.passed_over = self.passed_over.min(batch.base_offset());
                Ok(None)
            }
            Err(why) => Err(invalid(format!("cannot decode the batch at offset {}: {why}", batch.base_offset()))),
        }
    }

    async fn rewrite(&mut self, group: &[Segment]) -> io::Result<bool> {
        let first = group[0];
        let generation = group.iter().map(|segment| segment.generation).max().unwrap_or(0) + 1;
        let into = Segment { generation, ..Segment::new(first.base_offset) };
        let dir = self.log.borrow().dir().to_owned();
        // A compacted segment never keeps generation 0. That is how an offset gap left by compaction is distinguished
        // from corruption.
        self.group = Group::new(group.len() > 1 || first.generation == 0);
        let written = self.write(group, into, &dir).await?;
        let new = written.map(|written| Segment { sealed: true, horizon_ms: self.group.horizon_ms, ..written });
        self.done.read_bytes += group.iter().map(|segment| segment.size).sum::<u64>();
        self.done.written_bytes += new.map_or(0, |new| new.size);
        // A deleted topic's files are removed with its directory. If a new topic has reused the directory name,
        // housekeeping removes the new files as orphans.
        if self.log.borrow().calls_pass_off() {
            return Ok(false);
        }
        if !self.group.is_changed && self.group.horizon_ms == first.horizon_ms {
            remove_files(self.means.io, &dir, into).await?;
            return Ok(true);
        }
        Ok(self.log.borrow_mut().replace_segments(group, new))
    }

    /// Durably writes the retained records of `group` to the segment `into`. Returns `None` if nothing is retained.
    async fn write(&mut self, group: &[Segment], into: Segment, dir: &Path) -> io::Result<Option<Segment>> {
        // Compaction must run on a full disk, because it frees space. The passes of all cores together may use half of
        // the space that is kept free from producers.
        let space = self.means.io.disk_space(dir).await?;
        let spared = space.bytes_available.min(full_below(space.bytes)) / 2;
        let mut active = ActiveSegment::create(self.means.io, dir, into).await?;
        let mut waiting = Vec::with_capacity(SEGMENT_WRITE_BYTES);
        for segment in group {
            let mut scan = self.scan(segment).await?;
            while let Some(bytes) = scan.next(self.means.io).await? {
                self.throttle.admit(bytes.len()).await?;
                for batch in batches(&bytes) {
                    let batch = batch.map_err(invalid)?;
                    spend(&self.pace, batch.total_size()).await;
                    self.throttle.step(batch.total_size()).await;
                    let left = self.left(&batch).await?;
                    self.group.is_changed |= !matches!(left, Left::Whole);
                    let at = waiting.len();
                    match left {
                        Left::Whole => waiting.extend_from_slice(batch.bytes()),
                        Left::Changed(bytes) => waiting.extend_from_slice(&bytes),
                        Left::Nothing => {}
                    }
                    if planted!(OffsetsChanged) && at == 0 && !waiting.is_empty() {
                        set_base_offset(&mut waiting, active.segment.end_offset);
                    }
                    if waiting.len() >= SEGMENT_WRITE_BYTES {
                        self.throttle.admit(waiting.len()).await?;
                        check_room(self.means.io, dir, spared + waiting.len() as u64).await?;
                        append(&mut active, std::mem::take(&mut waiting), segment.received_s).await?;
                    }
                }
            }
            if !waiting.is_empty() {
                check_room(self.means.io, dir, spared + waiting.len() as u64).await?;
                append(&mut active, std::mem::take(&mut waiting), segment.received_s).await?;
            }
        }
        if self.group.gone > 0 {
            self.log.borrow_mut().on_tombstones_removed(self.group.gone);
        }
        if active.segment.size == 0 {
            return Ok(None);
        }
        active.add_aborted(&self.group.aborted);
        active.cover_to(group[group.len() - 1].end_offset);
        let seal = active.prepare_seal();
        if planted!(CompactedBeforeFlush) {
            return self.means.io.sync_dir(dir).await.map(|()| Some(active.segment));
        }
        if let Indexes::Lost(error) = seal.run().await? {
            return Err(error);
        }
        self.means.io.sync_dir(dir).await?;
        Ok(Some(active.segment))
    }

    /// Compacts one batch and returns the part to keep.
    async fn left(&mut self, batch: &BatchView<'_>) -> io::Result<Left> {
        let is_last_of_producer = self.log.borrow_mut().producers().is_last(batch);
        let left = if batch.record_count() == 0 {
            // An earlier pass already emptied this batch.
            if is_last_of_producer { Left::Whole } else { Left::Nothing }
        } else if batch.attributes().is_control() {
            self.left_of_marker(batch).await?
        } else {
            let mut is_aborted = self.transactions.is_aborted(batch);
            if planted!(MarkerBeforeItsData) {
                is_aborted = false;
            }
            if is_aborted { Left::Nothing } else { self.left_of_records(batch).await? }
        };
        if planted!(LastOfProducerDropped) {
            return Ok(left);
        }
        Ok(match left {
            Left::Nothing if is_last_of_producer => Left::Changed(without_records(batch)),
            left => left,
        })
    }

    /// Returns true if the pass knows all keys up to `batch`. A tombstone or marker gets its delete horizon only once
    /// the records that it deletes are removed.
    fn is_noted(&self, batch: &BatchView<'_>) -> bool {
        self.noted_to.is_none_or(|noted_to| batch.last_offset() < self.settled_by(noted_to))
    }

    /// Returns the `settled` bound after a pass that mapped keys up to `mapped_to`. The bound stops at a skipped batch,
    /// which may still hold values that later tombstones delete.
    fn settled_by(&self, noted_to: i64) -> i64 {
        if planted!(SettledEarly) {
            return noted_to;
        }
        match self.settles {
            true => noted_to.min(self.passed_over).max(self.settled),
            false => self.settled,
        }
    }

    /// Returns true if the batch's tombstones or marker may be removed: the delete horizon has passed and the records
    /// they delete are already removed.
    fn is_due(&self, batch: &BatchView<'_>) -> bool {
        let has_had_its_time = batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= self.means.now_ms);
        has_had_its_time && batch.last_offset() < self.settled
    }

    async fn left_of_marker(&mut self, batch: &BatchView<'_>) -> io::Result<Left> {
        let sees_all = self.noted_to.is_some();
        let (mut is_over, aborted) = self.transactions.end(batch);
        // Aborted records were removed immediately, but committed ones may be in segments that this pass does not read.
        if aborted.is_none() && !sees_all {
            return Ok(Left::Whole);
        }
        if planted!(MarkerBeforeItsData) {
            is_over = true;
        }
        if is_over && self.is_due(batch) {
            let mut counts = aborted.is_some();
            if planted!(CommitCounted) {
                counts = true;
            }
            if planted!(AbortNotCounted) {
                counts = false;
            }
            if counts {
                self.group.gone = batch.last_offset() + 1;
            }
            return Ok(Left::Nothing);
        }
        self.group.aborted.extend(aborted);
        // Commit markers do not schedule a pass. The next full pass removes them.
        let reminds = aborted.is_some();
        match batch.delete_horizon_ms() {
            None if is_over && sees_all && self.is_noted(batch) => self.dated(batch, batch.bytes(), reminds).await,
            horizon_ms => {
                self.group.remind(horizon_ms.filter(|_| reminds));
                Ok(Left::Whole)
            }
        }
    }

    async fn left_of_records(&mut self, batch: &BatchView<'_>) -> io::Result<Left> {
        let mut is_due = self.is_due(batch);
        if planted!(TombstoneBeforeItsHorizon) {
            is_due = true;
        }
        let is_noted = self.is_noted(batch);
        let Pass { keys, group, unpacked, pace, means, .. } = self;
        let mut has_tombstone = false;
        let keep = |record: &Record<'_>, offset: i64| {
            let is_latest = record.key.is_some_and(|key| keys.latest(key).is_none_or(|latest| offset >= latest));
            if !is_latest || record.value.is_some() {
                return is_latest;
            }
            if is_due {
                group.gone = group.gone.max(offset + 1);
            }
            has_tombstone |= !is_due;
            !is_due
        };
        let work = async |bytes| spend(pace, bytes).await;
        let kept = unpacked.retain(batch, means.most_batch_bytes, &work, None, keep).await;
        let Some(kept) = self.or_pass_over(batch, kept)? else { return Ok(Left::Whole) };
        let horizon_ms = batch.delete_horizon_ms();
        // Set the delete horizon, which schedules the removal of the batch's tombstones.
        let is_dated_now = has_tombstone && is_noted && horizon_ms.is_none();
        match kept {
            Retained::Nothing => Ok(Left::Nothing),
            Retained::Whole if is_dated_now => self.dated(batch, batch.bytes(), true).await,
            Retained::Part(bytes) if is_dated_now => self.dated(batch, &bytes, true).await,
            kept => {
                self.group.remind(horizon_ms.filter(|_| has_tombstone));
                Ok(if let Retained::Part(bytes) = kept { Left::Changed(bytes) } else { Left::Whole })
            }
        }
    }

    /// Sets the delete horizon on `retained`, the kept part of `batch`. If `schedules_pass`, a compaction pass becomes
    /// due at the horizon even without new records.
    async fn dated(&mut self, batch: &BatchView<'_>, left: &[u8], reminds: bool) -> io::Result<Left> {
        let horizon_ms = self.means.now_ms.saturating_add(self.rules.delete_retention_ms);
        self.group.remind(Some(horizon_ms).filter(|_| reminds));
        let left = BatchView::parse(left).map_err(invalid)?;
        let Pass { unpacked, pace, means, .. } = self;
        let work = async |bytes| spend(pace, bytes).await;
        let dated = unpacked.retain(&left, means.most_batch_bytes, &work, Some(horizon_ms), |_, _| true).await;
        match self.or_pass_over(batch, dated)? {
            Some(Retained::Part(bytes)) => Ok(Left::Changed(bytes)),
            other => Err(invalid(format!("setting the delete horizon on a batch gave the unexpected result {other:?}"))),
        }
    }
}

async fn spend(pace: &Pace, bytes: usize) {
    pace.spend(bytes.div_ceil(BYTES_PER_COST)).await;
}

/// Removes the files of a segment that belongs to no log.
async fn remove_files(io: &Io, dir: &Path, segment: Segment) -> io::Result<()> {
    for path in [segment.log_path(dir), segment.index_path(dir), segment.transaction_index_path(dir)] {
        match io.remove_file(&path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Appends complete batches to the compaction output segment.
async fn append(active: &mut ActiveSegment, batches_bytes: Vec<u8>, received_s: u32) -> io::Result<()> {
    let bytes = Bytes::from(batches_bytes);
    let ends = batches(&bytes).flatten().map(|batch| (batch.base_offset(), batch.last_offset() + 1));
    let (base_offset, end_offset) = ends.fold((i64::MAX, 0), |all, batch| (all.0.min(batch.0), batch.1));
    let write = active.prepare_append(std::slice::from_ref(&bytes));
    write.run().await?;
    active.appended(&[Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s }], write);
    Ok(())
}
