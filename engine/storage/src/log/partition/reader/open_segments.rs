//! One core's segments that are open for reading, and the permits to open more.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::io::{File, Io};
use engine_runtime::limits::{DISK_READ_BYTES, SegmentDescriptors};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};

use super::aborted::AbortedCache;
use super::in_flight::DiskLimits;
use super::oversized::OversizedReads;
use super::read_ahead::{self, ReadAhead};
use super::read_cache::ReadCache;
use crate::log::PartitionId;
use crate::log::journal::device::Device;
use crate::log::partition::{SharedLog, directory};
use crate::log::segment::offset_index::ChecksumRange;
use crate::log::segment::{Segment, SegmentName};

/// Identifies one state of a segment. A segment that is not sealed can grow, and any segment can be truncated.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Key {
    id: PartitionId,
    name: SegmentName,
    size: u64,
    closed_ranges: u32,
    open_range: Option<ChecksumRange>,
}

impl Key {
    pub(super) fn new(id: PartitionId, segment: &Segment) -> Key {
        let Segment { size, ranges: closed_ranges, open_range, .. } = *segment;
        Key { id, name: segment.name(), size, closed_ranges, open_range }
    }
}

/// A cache entry: the open file and the index of a segment that is not open for writing.
pub(super) struct CachedSegment {
    key: Key,
    pub(super) file: File,
    pub(super) ranges: Rc<Vec<ChecksumRange>>,
    /// The memory reserved for the segment's index while it is cached.
    _held: Reservation,
}

/// One core's LRU cache of segments open for reading, limited by file descriptors and memory. Also limits the number of
/// concurrent disk reads; further reads wait.
#[derive(Clone)]
pub(crate) struct OpenSegments(pub(super) Rc<Cache>);

pub(super) struct Cache {
    max_cached: usize,
    memory: MemoryBudget,
    opened: RefCell<VecDeque<Rc<CachedSegment>>>,
    /// The number of calls of [`OpenSegments::invalidate`]. An index that was loaded across one may be outdated.
    pub(super) invalidations: Cell<u64>,
    reads_left: Cell<usize>,
    /// Notified when a disk read ends. Concurrent reads are limited, so others may be waiting to start.
    ended: Notify,
    /// A lock that allows only one very large batch to be read at a time. This bounds memory use, since no memory is
    /// reserved in advance for such reads. A batch is very large if it exceeds twice [`DISK_READ_BYTES`].
    pub(super) large_reads: FifoLock,
    pub(super) oversized_reads: OversizedReads,
    /// Allows one timestamp lookup at a time, to limit memory use. Each lookup holds a batch and a decompression
    /// window, and a producer can make both large.
    pub(super) searches: FifoLock,
    max_reads: usize,
    disks: RefCell<BTreeMap<PathBuf, Rc<DiskLimits>>>,
    pub(super) read_ahead: ReadAhead,
    pub(super) read_cache: ReadCache,
    pub(super) aborted: AbortedCache,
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
            aborted: AbortedCache::new(memory),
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
        self.0.aborted.invalidate(id);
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
    pub(super) fn disk_of(&self, log_dir: &Path) -> Rc<DiskLimits> {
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

    pub(super) fn get(&self, id: PartitionId, segment: &Segment) -> Option<Rc<CachedSegment>> {
        let mut cache = self.0.opened.borrow_mut();
        let key = Key::new(id, segment);
        let at = cache.iter().rposition(|opened| opened.key == key)?;
        let opened = cache.remove(at)?;
        cache.push_back(opened.clone());
        Some(opened)
    }

    /// Caches a segment in place of its other states, and evicts other segments as necessary.
    pub(super) fn put(&self, key: Key, file: File, ranges: Rc<Vec<ChecksumRange>>) {
        let mut cache = self.0.opened.borrow_mut();
        cache.retain(|opened| opened.key.id != key.id || opened.key.name != key.name);
        if cache.len() >= self.0.max_cached {
            cache.pop_front();
        }
        let mut held = self.0.memory.empty_reservation(Class::Indexes);
        held.force_resize(ranges.capacity() * size_of::<ChecksumRange>());
        cache.push_back(Rc::new(CachedSegment { key, file, ranges, _held: held }));
        drop(cache);
        self.trim_segments();
    }

    /// Evicts segments until all cached indexes are within their limit. The most recently used segment always stays.
    pub(super) fn trim_segments(&self) {
        let mut cache = self.0.opened.borrow_mut();
        while cache.len() > 1 && self.0.memory.used(Class::Indexes) > self.0.memory.limit(Class::Indexes) {
            cache.pop_front();
        }
    }
}
