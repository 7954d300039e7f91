//! Compaction: of each key the latest record stays, at its offset.
//!
//! Kafka's rules (Cleaner.java, KIP-534), for whole sealed segments below the last stable offset. A pass notes the latest
//! offset of each key in what is not clean yet, as far as memory reaches, and writes the segments before that anew without
//! what is superseded. What was aborted goes at once; a tombstone goes when its horizon has passed, also if nothing is
//! written any more; a marker when nothing of its transaction is left and its horizon has passed; a producer's last batch
//! stays, if need be without records.
//!
//! The order, for a crash: a new segment is flushed with its name, then takes the place of the old ones in the log's
//! record, then a checkpoint says so, and only then do the old files go. The bounds that let replicas compact by themselves
//! are kept from the start: rules K1 to K3, K8 and K9 of the model `compaction`.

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

/// What a pass would do.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    /// The part of it that is not clean yet, from 0 to 1: the greatest goes first.
    pub dirty_ratio: f64,
    /// The segments that it may write anew.
    segments: Vec<Segment>,
    /// From here to the end of them keys are noted; `None` if nothing is new, and only what is due is to go.
    dirty_from: Option<i64>,
}

impl Log {
    /// Whether a pass is to remove nothing more: the topic is gone, or is to keep all its records from now on.
    pub(crate) fn calls_pass_off(&self) -> bool {
        self.is_deleted() || !self.is_compacted() || self.is_running(Activity::Reset)
    }

    /// Whether damage keeps compaction from some of it (rule K8 of the model `compaction`), or a batch that is too large.
    pub(crate) fn is_kept_from_compaction(&self) -> bool {
        let damage = self.damage_above(self.log_start_offset() - 1);
        let is_behind = |segment: &Segment| segment.sealed && segment.end_offset > damage;
        let keeps_tombstones = self.bounds().settled.max(self.log_start_offset()) < self.bounds().clean;
        self.is_compacted() && !self.is_deleted() && (keeps_tombstones || self.segments().iter().any(is_behind))
    }

    /// What compaction has to do at `now_ms`; `None` if nothing is worth it.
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

/// What a pass may use.
pub(crate) struct Means<'a> {
    /// The core's handle to the world.
    pub io: &'a Io,
    /// Segments that are open for reading.
    pub opened: &'a OpenSegments,
    /// The core's memory.
    pub accounts: &'a Accounts,
    /// The most that the table of keys may take, in bytes.
    pub most_key_bytes: usize,
    /// The most that a batch may unpack to, in bytes, to be gone through.
    pub most_batch_bytes: usize,
    /// What a pass has to heed.
    pub traffic: &'a dyn Fn() -> Traffic,
    /// By the wall clock.
    pub now_ms: i64,
}

/// What a pass has done.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Done {
    /// Bytes of segments that it has gone through.
    pub read_bytes: u64,
    /// What is left of them.
    pub written_bytes: u64,
}

fn invalid(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

/// ENOSPC unless the disk of `dir` has so many bytes free.
async fn check_room(io: &Io, dir: &Path, bytes: u64) -> io::Result<()> {
    let has_room = io.disk_space(dir).await?.bytes_available >= bytes;
    if has_room { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENOSPC)) }
}

/// The next segments that fit into one. Unless the pass `sees_all`, one that stays may lie in a gap between them.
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

/// Whether there is no gap between.
fn follows(group: &[Segment], next: &Segment) -> bool {
    group.last().is_none_or(|last| last.end_offset == next.base_offset)
}

/// A pass over a log: keys are noted, then one group of segments after another is written anew.
pub(crate) struct Pass<'a> {
    means: &'a Means<'a>,
    log: &'a SharedLog,
    rules: Compaction,
    /// Q before this pass: a tombstone above may still have a value before it.
    settled: i64,
    /// How far keys are noted; `None` if it goes only through what has tombstones that are due.
    noted_to: Option<i64>,
    /// Whether they are from Q on. If an earlier pass noted some above, of a batch there that it could not go through nobody knows
    /// any more which of its records are superseded: what has deleted them has to stay.
    settles: bool,
    /// The first batch that stays as it is, because it unpacks to too much.
    passed_over: i64,
    /// Segments that it has not come to yet.
    rest: VecDeque<Segment>,
    transactions: Transactions,
    keys: Keys,
    unpacked: Unpacked,
    pace: Pace,
    throttle: Throttle<'a>,
    done: Done,
    group: Group,
}

/// What comes up while a group of segments is written anew.
struct Group {
    /// Whether anything of it is other than it was.
    is_changed: bool,
    /// One past the last tombstone or abort marker that has gone.
    gone: i64,
    /// When the first of those that are left may go.
    horizon_ms: i64,
    /// Transactions whose abort markers are left.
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

/// Which transactions were aborted, and of which something is left, as the batches go by in their order. Some may be missing.
struct Transactions {
    /// Not begun yet, by their first offset.
    coming: VecDeque<AbortedTransaction>,
    /// By producer; with whether a batch of it went by.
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

    /// Whether the batch, which is no control batch, was aborted.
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
            // Of one that is over its marker may have been among what is missing.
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

    /// A control batch: whether nothing of its transaction is left; and what the index says of it, if it was aborted.
    fn end(&mut self, batch: &BatchView<'_>) -> (bool, Option<AbortedTransaction>) {
        self.begin_to(batch.last_offset());
        match parse_marker(batch) {
            Ok(Some(marker)) if marker.committed => (!self.committed.remove(&marker.producer_id), None),
            Ok(Some(marker)) => match self.aborted.remove(&marker.producer_id) {
                Some((transaction, went_by)) => (!went_by, Some(transaction)),
                None => (true, None),
            },
            // Others mean nothing to transactions.
            _ => (false, None),
        }
    }
}

/// What stays of a batch, in a place of its own if it is not as it was.
enum Left {
    Whole,
    Changed(Vec<u8>),
    Nothing,
}

impl<'a> Pass<'a> {
    /// Begins one: notes the keys of what is new.
    ///
    /// # Errors
    /// `InvalidData` where something cannot be read: the log stays as it is. Others are the disk's.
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
            rules: log.borrow().config().compaction.ok_or_else(|| invalid("the log is not compacted any more"))?,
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

    /// Writes the next group of segments anew, as one, which takes their place; false if there is none, and the pass is over. In
    /// between nobody needs the files of those that were replaced, once a checkpoint says so.
    ///
    /// # Errors
    /// See [`Pass::begin`].
    pub(crate) async fn rewrite_next(&mut self) -> io::Result<bool> {
        // What retention has taken meanwhile needs no pass.
        let is_gone = |segment: &Segment| {
            let log = self.log.borrow();
            segment.end_offset <= log.log_start_offset() && !log.has_segment(segment.name())
        };
        self.rest.retain(|segment| !is_gone(segment));
        let group = next_group(&mut self.rest, self.log.borrow().config().segment_bytes, self.noted_to.is_some());
        if !group.is_empty() {
            // The log may have been cut, or its topic deleted.
            return Ok(self.log.borrow().has_segments(&group) && self.rewrite(&group).await?);
        }
        if let Some(noted_to) = self.noted_to {
            let mut log = self.log.borrow_mut();
            if self.settles && (self.settled..noted_to).contains(&self.passed_over) {
                tracing::warn!(
                    partition = %log.id,
                    offset = self.passed_over,
                    "a batch unpacks to more than {} bytes and is not compacted: later tombstones stay until a start finds it \
                     deleted, or has --memory for it",
                    self.means.most_batch_bytes
                );
            }
            log.on_compacted(self.settled_by(noted_to), noted_to);
        }
        Ok(false)
    }

    /// What it has done so far.
    pub(crate) fn done(&self) -> Done {
        self.done
    }

    async fn scan(&self, segment: &Segment) -> io::Result<Scan> {
        let dir = self.log.borrow().dir().to_owned();
        Scan::open(self.means.io, self.means.opened, &dir, segment).await
    }

    /// Notes the keys from where the log is not clean; gives how far there was memory for them.
    async fn note_keys(&mut self, segments: &[Segment], dirty_from: i64) -> io::Result<i64> {
        for segment in segments.iter().filter(|segment| segment.end_offset > dirty_from) {
            let mut scan = match self.scan(segment).await {
                // Retention was faster.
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
                            false => Err(invalid("a batch has more keys than there is memory for")),
                        };
                    }
                }
            }
        }
        Ok(segments.last().expect("there is one").end_offset)
    }

    /// Whether there was memory for the batch's keys.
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

    /// What came of going through a batch; `None` if it unpacks to too much, and stays as it is.
    fn or_pass_over<T>(&mut self, batch: &BatchView<'_>, result: Result<T, Unreadable>) -> io::Result<Option<T>> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(Unreadable::Compression(CompressionError::TooLarge(_))) => {
                self.passed_over = self.passed_over.min(batch.base_offset());
                Ok(None)
            }
            Err(why) => Err(invalid(format!("the batch at {} cannot be gone through: {why}", batch.base_offset()))),
        }
    }

    async fn rewrite(&mut self, group: &[Segment]) -> io::Result<bool> {
        let first = group[0];
        let generation = group.iter().map(|segment| segment.generation).max().unwrap_or(0) + 1;
        let into = Segment { generation, ..Segment::new(first.base_offset) };
        let dir = self.log.borrow().dir().to_owned();
        // By their generation a gap between segments is told from damage: none that a pass has gone through keeps the first.
        self.group = Group::new(group.len() > 1 || first.generation == 0);
        let written = self.write(group, into, &dir).await?;
        let new = written.map(|written| Segment { sealed: true, horizon_ms: self.group.horizon_ms, ..written });
        self.done.read_bytes += group.iter().map(|segment| segment.size).sum::<u64>();
        self.done.written_bytes += new.map_or(0, |new| new.size);
        // What a deleted topic had goes with its directory. If another topic has that one's name by now, the new files are
        // among those that nobody knows, which housekeeping removes.
        if self.log.borrow().calls_pass_off() {
            return Ok(false);
        }
        if !self.group.is_changed && self.group.horizon_ms == first.horizon_ms {
            remove_files(self.means.io, &dir, into).await?;
            return Ok(true);
        }
        Ok(self.log.borrow_mut().replace_segments(group, new))
    }

    /// Writes what stays of a group into that segment, durably; `None` if nothing does.
    async fn write(&mut self, group: &[Segment], into: Segment, dir: &Path) -> io::Result<Option<Segment>> {
        // On a full disk a pass is what makes room. Those of all cores together may borrow half of what producers leave.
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

    /// What of a batch stays.
    async fn left(&mut self, batch: &BatchView<'_>) -> io::Result<Left> {
        let is_last_of_producer = self.log.borrow_mut().producers().is_last(batch);
        let left = if batch.record_count() == 0 {
            // It has been here before.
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

    /// Whether the pass knows all keys up to the batch: what deletes begins to have its time only when nothing before it is left
    /// that it deletes.
    fn is_noted(&self, batch: &BatchView<'_>) -> bool {
        self.noted_to.is_none_or(|noted_to| batch.last_offset() < self.settled_by(noted_to))
    }

    /// Q after a pass that has noted keys so far. Where values may be left in a batch that was passed over, later tombstones stay.
    fn settled_by(&self, noted_to: i64) -> i64 {
        if planted!(SettledEarly) {
            return noted_to;
        }
        match self.settles {
            true => noted_to.min(self.passed_over).max(self.settled),
            false => self.settled,
        }
    }

    /// Whether what deletes may go: its time is over, and there is nothing before it any more that it deletes.
    fn is_due(&self, batch: &BatchView<'_>) -> bool {
        let has_had_its_time = batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= self.means.now_ms);
        has_had_its_time && batch.last_offset() < self.settled
    }

    async fn left_of_marker(&mut self, batch: &BatchView<'_>) -> io::Result<Left> {
        let sees_all = self.noted_to.is_some();
        let (mut is_over, aborted) = self.transactions.end(batch);
        // What was aborted went at once; what was committed may be among what this pass does not see.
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
        // Those of committed ones go with a pass that sees all, which comes by itself.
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
        // From now on it reminds of its tombstones.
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

    /// What is left of a batch, with the time from which on its tombstones, or its marker, may go; whether a pass is made then
    /// for them alone.
    async fn dated(&mut self, batch: &BatchView<'_>, left: &[u8], reminds: bool) -> io::Result<Left> {
        let horizon_ms = self.means.now_ms.saturating_add(self.rules.delete_retention_ms);
        self.group.remind(Some(horizon_ms).filter(|_| reminds));
        let left = BatchView::parse(left).map_err(invalid)?;
        let Pass { unpacked, pace, means, .. } = self;
        let work = async |bytes| spend(pace, bytes).await;
        let dated = unpacked.retain(&left, means.most_batch_bytes, &work, Some(horizon_ms), |_, _| true).await;
        match self.or_pass_over(batch, dated)? {
            Some(Retained::Part(bytes)) => Ok(Left::Changed(bytes)),
            other => Err(invalid(format!("with a date a batch came out as {other:?}"))),
        }
    }
}

async fn spend(pace: &Pace, bytes: usize) {
    pace.spend(bytes.div_ceil(BYTES_PER_COST)).await;
}

/// Removes the files of a segment that is not any log's.
async fn remove_files(io: &Io, dir: &Path, segment: Segment) -> io::Result<()> {
    for path in [segment.log_path(dir), segment.index_path(dir), segment.transaction_index_path(dir)] {
        match io.remove_file(&path).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Appends whole batches to the segment that is written anew.
async fn append(active: &mut ActiveSegment, batches_bytes: Vec<u8>, received_s: u32) -> io::Result<()> {
    let bytes = Bytes::from(batches_bytes);
    let ends = batches(&bytes).flatten().map(|batch| (batch.base_offset(), batch.last_offset() + 1));
    let (base_offset, end_offset) = ends.fold((i64::MAX, 0), |all, batch| (all.0.min(batch.0), batch.1));
    let write = active.prepare_append(std::slice::from_ref(&bytes));
    write.run().await?;
    active.appended(&[Chunk { base_offset, end_offset, bytes, file_sequence: 0, received_s }], write);
    Ok(())
}
