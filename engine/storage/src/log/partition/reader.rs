//! Reads a log, from the recent batches in memory or from a segment. Segments are read in whole *checksum ranges*:
//! consecutive batches that share one CRC in the index.
//!
//! Invariant: bytes from disk are returned only if the checksum of their range vouches for them; see
//! `segment::salvage`. A batch's own CRC does not identify its partition, so a misdirected write could leave a
//! valid, plausible batch of another partition.

mod corruption;
mod oversized;
mod read_ahead;
mod read_cache;
#[cfg(test)]
mod sequential_tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::io::{File, Io, OpenMode, YieldBudget};
use engine_runtime::limits::{CHECKSUM_RANGE_BYTES, DISK_READ_BYTES, SegmentDescriptors};
use engine_runtime::memory::{self, Class, MemoryBudget, Reservation};
use engine_runtime::stats::DiskWork;
use oversized::OversizedReads;
use read_ahead::ReadAhead;
use read_cache::ReadCache;
use wire::record::batch::{BatchView, batches};
use wire::record::{Scratch, TimestampType};

use super::tail::BatchCollector;
use super::{Log, SharedLog, directory};
use crate::log::PartitionId;
use crate::log::journal::device::Device;
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::offset_index::{self, ChecksumRange};
use crate::log::segment::{self, Segment, SegmentName, transaction_index};

pub(crate) use corruption::end_of_corruption;
pub use corruption::find_corrupt_parts;
pub(in crate::log) use corruption::find_corrupt_parts_with;
pub(crate) use oversized::{WaitPolicy, find_record};
pub(crate) use read_ahead::read_sequentially;

/// Maximum bytes of one core's reads in one data directory that the read cache does not pay for. A larger read runs
/// alone.
const MAX_READ_BYTES_IN_FLIGHT: usize = 2 * DISK_READ_BYTES;

/// The batches that a read asks for; see [`read`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadBounds {
    /// The first batch contains this offset, which must be within the log.
    pub offset: i64,
    /// The last batch ends at or before this offset.
    pub end_offset: i64,
    pub max_bytes: usize,
    /// If true, the first batch is returned even if it exceeds `max_bytes`.
    pub at_least_one: bool,
    pub wait_policy: WaitPolicy,
    /// The class of the disk reads in the device's scheduler. A [`DiskWork::Urgent`] read bypasses the [`ReadCache`],
    /// because it must not wait for another reader's turn in the scheduler.
    pub work: DiskWork,
}

impl ReadBounds {
    /// Returns the bounds of a reader that takes at least one batch, and that can wait for an oversized one.
    #[inline]
    pub(crate) fn new(offsets: Range<i64>, max_bytes: usize, work: DiskWork) -> ReadBounds {
        let Range { start: offset, end: end_offset } = offsets;
        ReadBounds { offset, end_offset, max_bytes, at_least_one: true, wait_policy: WaitPolicy::Unlimited, work }
    }
}

/// The result of reading a log.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    /// Complete batches; empty if there are none below the requested end offset.
    Batches(Vec<Bytes>),
    /// Records exist, but the first batch exceeds `max_bytes`.
    TooLarge,
    /// The first batch is oversized, and a read with [`WaitPolicy::Brief`] has not received the memory for it.
    AwaitsMemory,
    /// The record at the requested offset is corrupt.
    Corrupt,
}

impl ReadOutcome {
    /// Builds a read's result from `chunks`, the batches that fit within the read's size limit.
    ///
    /// Returns `TooLarge` if `chunks` is empty, unless `at_least_one` is set. That flag exempts the first batch from
    /// the size limit.
    fn from_chunks(chunks: Vec<Bytes>, at_least_one: bool) -> ReadOutcome {
        if chunks.is_empty() && !at_least_one { ReadOutcome::TooLarge } else { ReadOutcome::Batches(chunks) }
    }
}

/// Identifies one state of a segment. A segment that is not sealed can grow, and any segment can be truncated.
#[derive(Clone, Copy, PartialEq)]
struct Key {
    id: PartitionId,
    name: SegmentName,
    size: u64,
    closed_ranges: u32,
    open_range: Option<ChecksumRange>,
    aborted: u32,
}

impl Key {
    fn new(id: PartitionId, segment: &Segment) -> Key {
        let Segment { size, ranges: closed_ranges, open_range, aborted, .. } = *segment;
        Key { id, name: segment.name(), size, closed_ranges, open_range, aborted }
    }
}

/// A cache entry: the open file and the index of a segment that is not open for writing.
struct CachedSegment {
    key: Key,
    file: File,
    ranges: Rc<Vec<ChecksumRange>>,
    /// The segment's aborted transactions, loaded on first use.
    aborted: OnceCell<Rc<Vec<AbortedTransaction>>>,
    /// The memory reserved for the segment's index while it is cached.
    _held: Reservation,
}

/// One core's LRU cache of segments open for reading, limited by file descriptors and memory. Also limits the number of
/// concurrent disk reads; further reads wait.
#[derive(Clone)]
pub(crate) struct OpenSegments(Rc<Cache>);

struct Cache {
    max_cached: usize,
    memory: MemoryBudget,
    opened: RefCell<VecDeque<Rc<CachedSegment>>>,
    /// The number of calls of [`OpenSegments::invalidate`]. An index that was loaded across one may be outdated.
    invalidations: Cell<u64>,
    reads_left: Cell<usize>,
    /// Notified when a disk read ends. Concurrent reads are limited, so others may be waiting to start.
    ended: Notify,
    /// A lock that allows only one very large batch to be read at a time. This bounds memory use, since no memory is
    /// reserved in advance for such reads. A batch is very large if it exceeds twice [`DISK_READ_BYTES`].
    large_reads: FifoLock,
    oversized_reads: OversizedReads,
    /// Allows one timestamp lookup at a time, to limit memory use. Each lookup holds a batch and a decompression
    /// window, and a producer can make both large.
    searches: FifoLock,
    max_reads: usize,
    disks: RefCell<BTreeMap<PathBuf, Rc<DiskLimits>>>,
    read_ahead: ReadAhead,
    read_cache: ReadCache,
}

/// One core's limits on the reads of one data directory. Each directory has its own, so that reads that are stuck on
/// one disk do not block the other disks.
struct DiskLimits {
    device: Device,
    /// The limits of the reads that may wait for the device's scheduler.
    background: ReadLimits,
    /// The limits of the [`DiskWork::Urgent`] reads, which must not queue behind the others.
    urgent: ReadLimits,
}

struct ReadLimits {
    /// Enforces [`MAX_READ_BYTES_IN_FLIGHT`].
    bytes: InFlight,
    /// Limits the directory to a part of the core's [`Permit`]s.
    reads: InFlight,
}

impl DiskLimits {
    /// `max_reads` is the core's number of [`Permit`]s.
    fn new(device: Device, max_reads: usize) -> Rc<DiskLimits> {
        let limits = |reads| ReadLimits { bytes: InFlight::new(MAX_READ_BYTES_IN_FLIGHT), reads: InFlight::new(reads) };
        Rc::new(DiskLimits { device, background: limits(max_reads / 2), urgent: limits(max_reads / 4) })
    }

    fn of(&self, work: DiskWork) -> &ReadLimits {
        if work == DiskWork::Urgent { &self.urgent } else { &self.background }
    }
}

/// Limits an amount in flight. Reads start in arrival order, so small reads cannot starve a large one.
#[derive(Default)]
struct InFlight {
    max: usize,
    used: Cell<usize>,
    queue: FifoLock,
    released: Notify,
}

impl InFlight {
    fn new(max: usize) -> InFlight {
        InFlight { max, ..InFlight::default() }
    }

    async fn acquire(&self, amount: usize) -> InFlightPermit<'_> {
        let _guard = self.queue.lock().await;
        let fits = || self.used.get() == 0 || self.used.get() + amount <= self.max;
        self.released.wait_until(|| fits().then_some(())).await;
        self.used.update(|all| all + amount);
        InFlightPermit { in_flight: self, amount }
    }
}

/// One read's share of an [`InFlight`] limit. Released on drop.
struct InFlightPermit<'a> {
    in_flight: &'a InFlight,
    amount: usize,
}

impl Drop for InFlightPermit<'_> {
    fn drop(&mut self) {
        self.in_flight.used.update(|all| all - self.amount);
        self.in_flight.released.notify();
    }
}

/// A permit for one disk read to open a segment's files. Released on drop.
pub(in crate::log) struct Permit(OpenSegments);

impl Drop for Permit {
    fn drop(&mut self) {
        let cache = &self.0.0;
        cache.reads_left.set(cache.reads_left.get() + 1);
        cache.ended.notify();
    }
}

impl OpenSegments {
    /// Creates an empty cache. `descriptors` limits the cached segments and the concurrent reads.
    pub(crate) fn new(descriptors: &SegmentDescriptors, memory: &MemoryBudget) -> OpenSegments {
        // A read loads a whole checksum range, however little the reader requested and reserved.
        let reads = descriptors.reads.min(2 * memory.limit(Class::Responses) / DISK_READ_BYTES);
        OpenSegments(Rc::new(Cache {
            max_cached: descriptors.cached,
            memory: memory.clone(),
            opened: RefCell::default(),
            invalidations: Cell::new(0),
            reads_left: Cell::new(reads),
            ended: Notify::default(),
            large_reads: FifoLock::default(),
            oversized_reads: OversizedReads::default(),
            searches: FifoLock::default(),
            max_reads: reads,
            disks: RefCell::default(),
            read_ahead: ReadAhead::default(),
            read_cache: ReadCache::new(memory),
        }))
    }

    /// Returns the core's memory budget.
    pub(in crate::log) fn memory(&self) -> &MemoryBudget {
        &self.0.memory
    }

    /// Evicts all cached segments of a partition, after its topic was deleted or its indexes changed.
    pub(crate) fn invalidate(&self, id: PartitionId) {
        self.0.opened.borrow_mut().retain(|opened| opened.key.id != id);
        self.0.invalidations.update(|count| count + 1);
        read_ahead::invalidate(self, id);
    }

    /// Returns a number that changes whenever an index that was loaded earlier may have become outdated.
    pub(in crate::log) fn invalidations(&self) -> u64 {
        self.0.invalidations.get()
    }

    /// Evicts cached disk reads until they are within their present limit.
    pub(crate) fn trim_read_cache(&self) {
        self.0.read_cache.trim();
    }

    /// Sends the reads in `data_dir` to the scheduler of `device`.
    pub(crate) fn set_device(&self, data_dir: &Path, device: &Device) {
        self.0.disks.borrow_mut().insert(data_dir.to_owned(), DiskLimits::new(device.clone(), self.0.max_reads));
    }

    /// Returns the device of the partition directory `log_dir`.
    pub(in crate::log) fn device_of(&self, log_dir: &Path) -> Device {
        self.disk_of(log_dir).device.clone()
    }

    /// Returns the limits of the data directory that contains the partition directory `log_dir`.
    fn disk_of(&self, log_dir: &Path) -> Rc<DiskLimits> {
        let new = || DiskLimits::new(Device::default(), self.0.max_reads);
        self.0.disks.borrow_mut().entry(log_dir.parent().unwrap_or(log_dir).into()).or_insert_with(new).clone()
    }

    /// Waits until the core's limit on concurrent disk reads allows another read, and returns the permit for it.
    pub(in crate::log) async fn permit(&self) -> Permit {
        let left = || self.0.reads_left.get().checked_sub(1);
        self.0.reads_left.set(self.0.ended.wait_until(left).await);
        Permit(self.clone())
    }

    /// Waits for a permit to read `log` from disk. Permits limit the number of concurrent disk reads per CPU core.
    ///
    /// Also checks that the directory at the log's path belongs to this partition, so that another partition's files
    /// are never read.
    ///
    /// # Errors
    /// If the directory belongs to another partition, or on resource exhaustion; see [`directory::check_ownership`].
    pub(in crate::log) async fn permit_for(&self, io: &Io, log: &SharedLog) -> io::Result<Permit> {
        let permit = self.permit().await;
        directory::check_ownership(io, log).await.map(|()| permit)
    }

    fn get(&self, id: PartitionId, segment: &Segment) -> Option<Rc<CachedSegment>> {
        let mut cache = self.0.opened.borrow_mut();
        let key = Key::new(id, segment);
        let at = cache.iter().rposition(|opened| opened.key == key)?;
        let opened = cache.remove(at)?;
        cache.push_back(opened.clone());
        Some(opened)
    }

    /// Caches a segment in place of its other states, and evicts other segments as necessary. The segment is not cached
    /// if its index does not fit even then.
    fn put(&self, key: Key, file: File, ranges: Rc<Vec<ChecksumRange>>) {
        let mut cache = self.0.opened.borrow_mut();
        cache.retain(|opened| opened.key.id != key.id || opened.key.name != key.name);
        if cache.len() >= self.0.max_cached {
            cache.pop_front();
        }
        let mut held = self.0.memory.empty_reservation(Class::Indexes);
        while !held.try_grow(ranges.capacity() * size_of::<ChecksumRange>()) {
            if cache.pop_front().is_none() {
                return;
            }
        }
        let aborted = OnceCell::new();
        cache.push_back(Rc::new(CachedSegment { key, file, ranges, aborted, _held: held }));
    }
}

/// The result of reading one segment.
enum SegmentRead {
    Found(ReadOutcome),
    /// The read found nothing, because compaction removed the records at the requested offset. Holds the offset at
    /// which the gap ends.
    Gap(i64),
    /// The first batch is oversized, and the read needs a permit for this many bytes.
    NeedsPermit(usize),
}

/// Everything needed to read one segment without borrowing the log.
pub(in crate::log) struct DiskRead {
    id: PartitionId,
    dir: Rc<Path>,
    pub(in crate::log) segment: Segment,
    active: Option<(File, Rc<Vec<ChecksumRange>>)>,
}

/// Returns true if a [`read`] at `offset` would be served from memory.
pub(crate) fn is_in_memory(log: &Log, offset: i64) -> bool {
    offset >= log.compacted_end() && log.tail.start_offset().is_some_and(|start| start <= offset)
}

/// Reads the complete batches within `bounds`.
pub(crate) async fn read(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    bounds: ReadBounds,
) -> io::Result<ReadOutcome> {
    let ReadBounds { mut offset, end_offset, max_bytes, at_least_one, wait_policy, work } = bounds;
    if offset >= end_offset {
        return Ok(ReadOutcome::Batches(Vec::new()));
    }
    if max_bytes == 0 && !at_least_one {
        return Ok(ReadOutcome::TooLarge);
    }
    let mut needed_bytes = None;
    while offset < end_offset {
        // Wait here, where the read holds none of the core's permits for disk reads.
        let mut granted = None;
        if let Some(bytes) = needed_bytes.take() {
            let position = (log.borrow().id, offset);
            let permit = opened.0.oversized_reads.acquire(io, opened.memory(), position, bytes, wait_policy).await;
            let Some(permit) = permit else { return Ok(ReadOutcome::AwaitsMemory) };
            granted = Some((permit, bytes));
            // The caller reports the deletion. The next segment must not be read in place of the deleted one.
            if offset < log.borrow().log_start_offset() {
                return Err(io::ErrorKind::NotFound.into());
            }
        }
        let visible_end = {
            let log = log.borrow();
            if log.corrupt_ranges.at(offset).is_some() {
                return Ok(ReadOutcome::Corrupt);
            }
            // Stop before a corrupt range, so that the next read reports it. A gap in the response would look like
            // compaction.
            let visible_end = end_offset.min(log.corrupt_ranges.next_after(offset));
            // The tail may still hold records that compaction removed: deleted values, or aborted ones that no index
            // lists any more.
            let tail = Some(&log.tail).filter(|_| offset >= log.compacted_end());
            if let Some(chunks) = tail.and_then(|tail| tail.read(offset, visible_end, max_bytes, at_least_one)) {
                return Ok(ReadOutcome::from_chunks(chunks, at_least_one));
            }
            visible_end
        };
        let limits = opened.disk_of(&log.borrow().dir);
        let _disk_permit = limits.of(work).reads.acquire(1).await;
        // Take the permit first, because a planned read holds an open file.
        let _permit = opened.permit_for(io, log).await?;
        let disk = plan_read(&log.borrow(), offset, DISK_READ_BYTES)
            .filter(|disk| disk.segment.size > 0 || offset >= log.borrow().compacted_end());
        let Some(disk) = disk else {
            if planted!(ReadEndsAtRemovedSegment) {
                break;
            }
            // Compaction may have removed the last segment entirely. The log then continues in the tail until a new
            // segment has batches.
            let log = log.borrow();
            if !(log.log_start_offset()..log.compacted_end()).contains(&offset) {
                break;
            }
            offset = log.compacted_end();
            continue;
        };
        let name = disk.segment.name();
        match disk.run(io, opened, ReadBounds { offset, end_offset: visible_end, ..bounds }, granted).await {
            // The segment was replaced by compaction or deleted by retention.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !log.borrow().has_segment(name) => {
                if offset < log.borrow().log_start_offset() {
                    return Err(error);
                }
            }
            Ok(SegmentRead::Gap(end)) => offset = end,
            Ok(SegmentRead::NeedsPermit(bytes)) => needed_bytes = Some(bytes),
            Ok(SegmentRead::Found(ReadOutcome::Corrupt)) => {
                log.borrow_mut().on_corruption(offset);
                return Ok(ReadOutcome::Corrupt);
            }
            Ok(SegmentRead::Found(found)) => return Ok(found),
            Err(error) => return Err(error),
        }
    }
    Ok(ReadOutcome::Batches(Vec::new()))
}

/// Returns the aborted transactions that may have records in `offset..end_offset`, in marker order. The range must lie
/// below the last stable offset.
///
/// # Errors
/// `InvalidData` if the aborted transactions are unknown, because both a transaction index and the data needed to
/// rebuild it are corrupt.
pub(crate) async fn aborted_transactions(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    offset: i64,
    end_offset: i64,
) -> io::Result<Vec<AbortedTransaction>> {
    let mut found = Vec::new();
    // Transactions that end before `from` are already collected, even if the segments change in the meantime.
    let mut from = offset;
    loop {
        let (dir, id, segments) = {
            let log = log.borrow();
            let at = log.segments.partition_point(|segment| segment.end_offset <= from);
            let with_aborted = (at..log.segments.len()).find(|at| log.segments[*at].aborted > 0);
            let active = log.segments.active.as_ref().filter(|active| {
                with_aborted.is_none_or(|at| log.segments[at].base_offset == active.segment.base_offset)
            });
            if with_aborted.is_none() || active.is_some() {
                let in_segment = active.filter(|active| active.segment.end_offset > from).map(|active| &active.aborted);
                let rest = in_segment.into_iter().flatten().chain(&log.aborted);
                transaction_index::collect(rest, (offset, from), end_offset, &mut found);
                return reject_unknown(found);
            }
            (
                log.dir.clone(),
                log.id,
                log.segments[..=with_aborted.expect("a segment with aborted transactions was found")].to_vec(),
            )
        };
        let segment = segments.last().expect("the selected segments are not empty");
        let cached = opened.get(id, segment);
        let loaded = cached.as_ref().and_then(|opened| opened.aborted.get().cloned());
        let entries = match loaded {
            Some(entries) => entries,
            None => {
                let _permit = opened.permit_for(io, log).await?;
                let loaded = transaction_index::load_or_rebuild(io, &dir, &segments).await;
                let is_intact = loaded.as_ref().is_ok_and(|loaded| loaded.in_file);
                // Compaction may have replaced the segments during the load. Retry, because a result from deleted files
                // is unreliable.
                if !is_intact && !log.borrow().is_deleted() && log.borrow().segments.index_of(&segments).is_none() {
                    continue;
                }
                Rc::new(loaded?.entries)
            }
        };
        if let Some(opened) = cached {
            opened.aborted.get_or_init(|| entries.clone());
        }
        if transaction_index::collect(&*entries, (offset, from), end_offset, &mut found) {
            return reject_unknown(found);
        }
        from = segment.end_offset;
    }
}

/// The payload of an `InvalidData` error of [`aborted_transactions`].
#[derive(Debug, thiserror::Error)]
#[error("cannot determine the aborted transactions between offsets {from} and {to} because of data corruption")]
pub(crate) struct UnknownOutcomes {
    pub from: i64,
    to: i64,
}

/// Returns the aborted transactions in `found` unchanged, or fails if any entry is marked as unknown. Such an entry
/// covers offsets where corruption makes it impossible to tell which transactions were aborted.
fn reject_unknown(found: Vec<AbortedTransaction>) -> io::Result<Vec<AbortedTransaction>> {
    match found.iter().filter(|entry| entry.is_unknown()).min_by_key(|entry| entry.first_offset) {
        Some(lost) => {
            let unknown = UnknownOutcomes { from: lost.first_offset, to: lost.last_offset };
            Err(io::Error::new(io::ErrorKind::InvalidData, unknown))
        }
        None => Ok(found),
    }
}

/// Prepares a read of the segment that contains `offset`, or else of the next segment. Returns `None` if there is
/// neither.
pub(in crate::log) fn plan(log: &Log, offset: i64) -> Option<DiskRead> {
    plan_with(log, offset, |closed, open| closed.iter().copied().chain(open).collect())
}

/// Like [`plan`], but for reads of up to `max_bytes` from `offset`.
fn plan_read(log: &Log, offset: i64, max_bytes: usize) -> Option<DiskRead> {
    plan_with(log, offset, |closed, open| ranges_of_read(closed, open, offset, max_bytes))
}

/// Returns the index entries that such reads can reach, out of a segment's `closed` ranges and `open` range.
fn ranges_of_read(
    closed: &[ChecksumRange],
    open: Option<ChecksumRange>,
    offset: i64,
    max_bytes: usize,
) -> Vec<ChecksumRange> {
    let rest = &closed[closed.partition_point(|range| range.end_offset <= offset)..];
    let limit = rest.first().map_or(u64::MAX, |first| first.end_position() + max_bytes as u64);
    rest.iter().copied().chain(open).take_while(|range| range.position < limit).collect()
}

/// Like [`plan`], but `select` chooses the index entries to copy if the segment is the active one.
fn plan_with(
    log: &Log,
    offset: i64,
    select: impl FnOnce(&[ChecksumRange], Option<ChecksumRange>) -> Vec<ChecksumRange>,
) -> Option<DiskRead> {
    let at = log.segments.partition_point(|segment| segment.end_offset <= offset);
    let segment = log.segments.get(at)?.clone();
    // If the open active segment is unavailable, the read uses the log's segment list instead.
    let active = log.segments.active.as_ref().filter(|active| active.segment.base_offset == segment.base_offset);
    let active =
        active.map(|active| (active.file().clone(), Rc::new(select(&active.ranges, active.segment.open_range))));
    Some(DiskRead { id: log.id, dir: log.dir.clone(), segment, active })
}

impl DiskRead {
    async fn open(&self, io: &Io, opened: &OpenSegments) -> io::Result<(File, Rc<Vec<ChecksumRange>>)> {
        if let Some((file, ranges)) = &self.active {
            return Ok((file.clone(), ranges.clone()));
        }
        if let Some(opened) = opened.get(self.id, &self.segment) {
            return Ok((opened.file.clone(), opened.ranges.clone()));
        }
        let invalidations = opened.0.invalidations.get();
        let (file, ranges) = self.files(io).await?;
        let ranges = Rc::new(ranges);
        if opened.0.invalidations.get() == invalidations {
            opened.put(Key::new(self.id, &self.segment), file.clone(), ranges.clone());
        }
        Ok((file, ranges))
    }

    /// Returns the segment's `.log` file and index entries without using or filling the cache.
    pub(in crate::log) async fn files(&self, io: &Io) -> io::Result<(File, Vec<ChecksumRange>)> {
        self.files_with(io, None).await
    }

    /// Like [`DiskRead::files`], but does not load the index if its entries are `known`.
    pub(in crate::log) async fn files_with(
        &self,
        io: &Io,
        known: Option<Vec<ChecksumRange>>,
    ) -> io::Result<(File, Vec<ChecksumRange>)> {
        if let Some((file, ranges)) = &self.active {
            return Ok((file.clone(), ranges.to_vec()));
        }
        let file = io.open(&self.segment.log_path(&self.dir), OpenMode::Read).await?;
        if let Some(ranges) = known {
            return Ok((file, ranges));
        }
        let mut ranges = segment::load_index(io, &self.dir, &self.segment).await?;
        ranges.extend(self.segment.open_range);
        Ok((file, ranges))
    }

    /// Returns the entries of the segment's index that a read needs, or `None` if no entry covers its offset.
    fn select<'a>(&self, ranges: &'a [ChecksumRange], bounds: ReadBounds) -> Option<&'a [ChecksumRange]> {
        let offset = bounds.offset.max(self.segment.base_offset);
        let first = offset_index::find(ranges, offset);
        let start = ranges.get(first).filter(|range| range.base_offset <= offset)?.position;
        let wanted = bounds.max_bytes.min(DISK_READ_BYTES) as u64;
        let mut last = first;
        while ranges
            .get(last + 1)
            .filter(|range| range.base_offset == ranges[last].end_offset)
            .is_some_and(|range| range.end_position() - start <= wanted && range.base_offset < bounds.end_offset)
        {
            last += 1;
        }
        Some(&ranges[first..=last])
    }

    async fn run(
        self,
        io: &Io,
        opened: &OpenSegments,
        bounds: ReadBounds,
        granted: Option<(memory::Permit, usize)>,
    ) -> io::Result<SegmentRead> {
        let ReadBounds { offset, end_offset, max_bytes, at_least_one, work, .. } = bounds;
        let offset = offset.max(self.segment.base_offset);
        // Compaction has removed whole segments, and this one begins beyond the requested offsets.
        if offset >= end_offset {
            return Ok(SegmentRead::Found(ReadOutcome::Batches(Vec::new())));
        }
        let (file, index) = self.open(io, opened).await?;
        // No range covers the offset: an index rebuild skipped these batches because they are corrupt.
        let Some(ranges) = self.select(&index, bounds) else {
            return Ok(SegmentRead::Found(ReadOutcome::Corrupt));
        };
        let cache = if work == DiskWork::Urgent { None } else { Some(&opened.0.read_cache) };
        // Checksum ranges or their parts, with their bytes unless they are corrupt.
        let mut loaded: Vec<(ChecksumRange, Option<Bytes>)> = Vec::new();
        if let Some(cache) = cache {
            let cached = cache.get(self.id, self.segment.name(), ranges).await;
            loaded.extend(ranges.iter().copied().zip(cached.into_iter().map(Some)));
            io.stats().reads.cached_bytes.add(total_length(&ranges[..loaded.len()]) as u64);
        }
        if let missing @ [first, ..] = &ranges[loaded.len()..] {
            // A range of this size is one batch, and is read alone.
            let length = first.length as usize;
            let permit = match granted {
                _ if length <= opened.memory().oversized_bytes() => None,
                _ if length > max_bytes && !at_least_one => return Ok(SegmentRead::Found(ReadOutcome::TooLarge)),
                Some((permit, bytes)) if bytes >= length => Some(permit),
                _ => return Ok(SegmentRead::NeedsPermit(length)),
            };
            let load = cache.and_then(|cache| cache.begin_load(self.id, self.segment.name(), missing));
            if load.is_some() {
                read_ahead::schedule_expiry(io, opened);
            }
            let disk = opened.disk_of(&self.dir);
            let _in_flight = match load {
                Some(_) => None,
                None => Some(disk.of(work).bytes.acquire(total_length(missing)).await),
            };
            let is_large = first.length as usize > 2 * DISK_READ_BYTES;
            let _guard = if is_large { Some(opened.0.large_reads.lock().await) } else { None };
            let (start, len) = aligned_span(missing);
            // An unreadable block fails its range's checksum, like any other corruption.
            let mut bytes = disk.device.read(io, &file, work, start, len).await?.freeze();
            if let Some(permit) = permit {
                bytes = permit.attach(bytes);
            }
            if cache.is_some() {
                io.stats().reads.disk_bytes.add(len as u64);
            }
            let intact: Vec<Bytes> = missing.iter().map_while(|range| verified(&bytes, start, range)).collect();
            loaded.extend(missing.iter().copied().zip(intact.iter().cloned().map(Some)));
            for part in missing[intact.len()..].iter().flat_map(|range| range.verify(&bytes, start)) {
                if part.range.end_offset > offset && part.range.base_offset < end_offset {
                    let slice = || bytes.slice_ref(part.range.bytes_in(&bytes, start));
                    loaded.push((part.range, part.is_intact.then(slice)));
                }
            }
            if let Some(load) = load {
                load.finish(intact, true);
            }
        }
        let mut taken = BatchCollector::new(max_bytes, at_least_one);
        let is_before = |bytes: &Bytes| batches(bytes).flatten().all(|batch| batch.last_offset() < offset);
        let mut gap = None;
        for (run, range_bytes) in loaded {
            if let Some(range_bytes) = range_bytes {
                if self.segment.generation > 0 && taken.is_empty() && is_before(&range_bytes) {
                    gap = Some(run.end_offset);
                    continue;
                }
                gap = None;
                if !take_bounded(&mut taken, &range_bytes, &run, offset, end_offset) {
                    break;
                }
                continue;
            }
            if planted!(ReaderSkipsCorruption) {
                continue;
            }
            // The caller reports the corruption, once for all ranges and retries.
            tracing::debug!(dir = %self.dir.display(), run.base_offset, "checksum mismatch in a segment file");
            if taken.is_empty() && gap.is_none() {
                return Ok(SegmentRead::Found(ReadOutcome::Corrupt));
            }
            break;
        }
        Ok(match gap {
            Some(end) => SegmentRead::Gap(end),
            None => SegmentRead::Found(ReadOutcome::from_chunks(taken.into_chunks(), at_least_one)),
        })
    }
}

fn total_length(ranges: &[ChecksumRange]) -> usize {
    ranges.iter().map(|range| range.length as usize).sum()
}

/// Returns the position and length of the whole blocks that hold `ranges`, which must be consecutive and not empty.
fn aligned_span(ranges: &[ChecksumRange]) -> (u64, usize) {
    let start = ranges[0].position - ranges[0].position % BLOCK as u64;
    (start, round_up((ranges[ranges.len() - 1].end_position() - start) as usize))
}

/// Returns the part of `bytes` that `range` covers, if it matches its CRC. `bytes` were read at position `start`.
fn verified(bytes: &Bytes, start: u64, range: &ChecksumRange) -> Option<Bytes> {
    let within = (range.position - start) as usize..(range.end_position() - start) as usize;
    let mut is_intact = crc32c::crc32c(bytes.get(within.clone())?) == range.crc;
    if planted!(NoCrcAtRecovery) {
        is_intact = true;
    }
    is_intact.then(|| bytes.slice(within))
}

/// Adds the batches in `bytes` that fall within `offset..end_offset` to `taken`, the result of a read.
///
/// `bytes` is a piece of a segment whose checksum has been verified, and `range` gives its offsets. Returns true if the
/// read should continue with the next piece.
fn take_bounded(
    taken: &mut BatchCollector,
    bytes: &Bytes,
    range: &ChecksumRange,
    offset: i64,
    end_offset: i64,
) -> bool {
    if range.end_offset <= end_offset {
        return taken.take(bytes, range.base_offset, offset);
    }
    let mut to = 0;
    for batch in batches(bytes) {
        match batch {
            Ok(batch) if batch.last_offset() < end_offset => to += batch.total_size(),
            _ => break,
        }
    }
    taken.take(&bytes.slice(..to), range.base_offset, offset);
    false
}

/// The result of an offset lookup by timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimedOffset {
    /// The record's timestamp in milliseconds.
    pub timestamp: i64,
    /// The record's offset.
    pub offset: i64,
    /// The leader epoch of the record's batch; -1 if unknown.
    pub leader_epoch: i32,
}

/// Finds the first record below `end_offset` with a timestamp of at least `target`, using the indexes to skip segments
/// and ranges that cannot match.
///
/// If the record may be in a corrupt range, returns that range's offset with the requested timestamp. A fetch at that
/// offset then reports the corruption.
pub(crate) async fn find_by_time(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    target: i64,
    end_offset: i64,
) -> io::Result<Option<TimedOffset>> {
    let _guard = opened.0.searches.lock().await;
    let mut scratch = Scratch::new();
    let start = search_start(&log.borrow());
    let mut offset = start;
    let yield_budget = YieldBudget::new(io);
    loop {
        let Some(from) = next_candidate(io, log, opened, offset, target).await? else {
            return Ok(None);
        };
        // A checksum range is always read in full, so request that much.
        let bounds = ReadBounds::new(from..end_offset, CHECKSUM_RANGE_BYTES, DiskWork::Urgent);
        let ReadOutcome::Batches(chunks) = read(io, log, opened, bounds).await? else {
            return Ok(Some(TimedOffset { timestamp: target, offset: from, leader_epoch: -1 }));
        };
        if chunks.is_empty() {
            return Ok(None);
        }
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)).flatten() {
            if let Some(found) =
                first_in_batch(&batch, target, start, &mut scratch, opened.memory(), &yield_budget).await
            {
                return Ok(Some(found));
            }
            offset = batch.last_offset() + 1;
        }
    }
}

/// Returns the first local offset that clients see. The local start follows a deletion in a tiered log with a delay.
fn search_start(log: &Log) -> i64 {
    log.tiers().local_read_start().max(log.earliest_offset())
}

/// Returns the greatest timestamp of the local records below `end_offset`, or `None` if there are none.
///
/// The greatest timestamp of a segment or a checksum range counts only if all its records do. The ranges at the two
/// ends are read if they may have a greater one. A corrupt range there is left out.
pub(crate) async fn greatest_timestamp(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    end_offset: i64,
) -> io::Result<Option<i64>> {
    let _guard = opened.0.searches.lock().await;
    let start = search_start(&log.borrow());
    let is_within = |from: i64, to: i64| start <= from && to <= end_offset;
    let mut greatest = {
        let log = log.borrow();
        let segments = log.segments.iter().filter(|it| it.size > 0 && is_within(it.base_offset, it.end_offset));
        let tail = log.tail.from(log.drained_end_offset).flat_map(|chunk| batches(&chunk.bytes)).flatten();
        let tail = tail.filter(|batch| is_within(batch.base_offset(), batch.last_offset() + 1));
        segments.map(|segment| segment.max_timestamp).chain(tail.map(|batch| batch.max_timestamp())).max()
    };
    for edge in [start, end_offset - 1] {
        let _permit = opened.permit_for(io, log).await?;
        let disk =
            plan(&log.borrow(), edge).filter(|it| it.segment.size > 0 && Some(it.segment.max_timestamp) > greatest);
        // The search below meets the error again, unless the segment has been removed.
        if let Some(disk) = disk
            && let Ok((_, ranges)) = disk.open(io, opened).await
        {
            let ranges = ranges.iter().filter(|range| is_within(range.base_offset, range.end_offset));
            greatest = greatest.max(ranges.map(|range| range.max_timestamp).max());
        }
    }
    let mut scratch = Scratch::new();
    let yield_budget = YieldBudget::new(io);
    let mut offset = start;
    while offset < end_offset && greatest != Some(i64::MAX) {
        let target = greatest.map_or(i64::MIN, |greatest| greatest + 1);
        let Some(from) = next_candidate(io, log, opened, offset, target).await? else { break };
        let bounds = ReadBounds::new(from..end_offset, CHECKSUM_RANGE_BYTES, DiskWork::Urgent);
        let ReadOutcome::Batches(chunks) = read(io, log, opened, bounds).await? else {
            offset = end_of_corruption(io, log, opened, from).await?.max(from + 1);
            continue;
        };
        offset = end_offset;
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)).flatten() {
            greatest =
                greatest.max(greatest_in_batch(&batch, start, &mut scratch, opened.memory(), &yield_budget).await);
            offset = batch.last_offset() + 1;
        }
    }
    Ok(greatest)
}

/// Returns the greatest timestamp of the records of `batch` at or above offset `start`, or `None` if there are none.
pub(crate) async fn greatest_in_batch(
    batch: &BatchView<'_>,
    start: i64,
    scratch: &mut Scratch,
    memory: &MemoryBudget,
    yield_budget: &YieldBudget,
) -> Option<i64> {
    if batch.last_offset() < start || batch.record_count() == 0 {
        return None;
    }
    if batch.base_offset() >= start || batch.attributes().timestamp_type() == TimestampType::LogAppendTime {
        return Some(batch.max_timestamp());
    }
    let greatest = Cell::new(None);
    let visit = |timestamp, offset| {
        greatest.set(greatest.get().max((offset >= start).then_some(timestamp)));
        false
    };
    find_record(batch, scratch, memory, yield_budget, visit).await;
    greatest.get()
}

/// Returns the first offset at or above `offset` at which a batch with a timestamp of at least `target` may start.
async fn next_candidate(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    mut offset: i64,
    target: i64,
) -> io::Result<Option<i64>> {
    loop {
        let _permit = opened.permit_for(io, log).await?;
        let disk = {
            let log = log.borrow();
            if offset >= log.drained_end_offset {
                let batches = log.tail.from(offset).flat_map(|chunk| batches(&chunk.bytes)).flatten();
                let mut later =
                    batches.filter(|batch| batch.last_offset() >= offset && batch.max_timestamp() >= target);
                return Ok(later.next().map(|batch| offset.max(batch.base_offset())));
            }
            let segment =
                log.segments.iter().find(|segment| segment.end_offset > offset && segment.max_timestamp >= target);
            match segment {
                Some(segment) => {
                    offset = offset.max(segment.base_offset);
                    plan(&log, offset)
                }
                None => None,
            }
        };
        let Some(disk) = disk else {
            offset = log.borrow().drained_end_offset;
            continue;
        };
        let end = disk.segment.end_offset;
        let (_, ranges) = match disk.open(io, opened).await {
            // Compaction or retention has removed the segment in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound && !log.borrow().has_segment(disk.segment.name()) => {
                continue;
            }
            opened => opened?,
        };
        let range = ranges.iter().find(|range| range.end_offset > offset && range.max_timestamp >= target);
        match range {
            Some(range) => return Ok(Some(offset.max(range.base_offset))),
            None => offset = end,
        }
    }
}

/// Returns the first record of `batch` at or above offset `start` with a timestamp of at least `target`.
pub(crate) async fn first_in_batch(
    batch: &BatchView<'_>,
    target: i64,
    start: i64,
    scratch: &mut Scratch,
    memory: &MemoryBudget,
    yield_budget: &YieldBudget,
) -> Option<TimedOffset> {
    if batch.max_timestamp() < target {
        return None;
    }
    let leader_epoch = batch.partition_leader_epoch();
    if batch.attributes().timestamp_type() == TimestampType::LogAppendTime {
        return Some(TimedOffset {
            timestamp: batch.max_timestamp(),
            offset: batch.base_offset().max(start),
            leader_epoch,
        });
    }
    let wanted = |timestamp, offset| timestamp >= target && offset >= start;
    let (timestamp, offset) = find_record(batch, scratch, memory, yield_budget, wanted).await?;
    Some(TimedOffset { timestamp, offset, leader_epoch })
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn reads_wait_in_order_and_an_oversized_read_runs_alone() {
        let limit = InFlight::new(MAX_READ_BYTES_IN_FLIGHT);
        let [mut first, mut second, mut huge, mut small] =
            [DISK_READ_BYTES, 1, 2 * MAX_READ_BYTES_IN_FLIGHT, 1].map(|bytes| Box::pin(limit.acquire(bytes)));
        let running = [&mut first, &mut second, &mut huge, &mut small].map(|read| block_on(poll_once(read)));
        assert_eq!(running.map(|permit| permit.is_some()), [true, true, false, false]);
        let running = [&mut huge, &mut small].map(|read| block_on(poll_once(read)));
        assert_eq!(running.map(|permit| permit.is_some()), [true, false]);
        assert!(block_on(poll_once(small)).is_some());
    }

    #[test]
    fn a_read_copies_only_the_index_entries_within_reach() {
        let range = |number: i64| ChecksumRange {
            base_offset: 10 * number,
            end_offset: 10 * number + 10,
            position: (number as u64) << 16,
            length: 1 << 16,
            crc: 0,
            max_timestamp: 0,
        };
        let all: Vec<_> = (0..=100).map(range).collect();
        for (offset, expected) in [(0, 0..17), (59, 5..22), (60, 6..23), (990, 99..101), (1_005, 100..101)] {
            assert_eq!(ranges_of_read(&all[..100], Some(all[100]), offset, DISK_READ_BYTES), all[expected]);
        }
    }
}
