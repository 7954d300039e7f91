//! Keeps verified disk reads for a few seconds, so that readers at nearby offsets share them.
//!
//! A *piece* is the result of one disk read. It enters the cache when the read begins, so a concurrent reader waits for
//! it instead of reading too. When memory is short, the piece that was used longest ago is evicted. A piece that was read
//! ahead stays until its first use or its expiry. The cache has its own memory, and never displaces a log's tail.
//!
//! Invariants:
//! - A range of a piece is used only if the segment's name and the range's index entry, including its CRC, are unchanged.
//! - Only verified ranges are kept, so errors and corruption are reported by the reads that find them on the disk.
//! - A [`Load`] waits for nothing that a waiting reader can hold.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::memory::{Class, MemoryBudget, Reservation};

use crate::log::PartitionId;
use crate::log::segment::SegmentName;
use crate::log::segment::offset_index::ChecksumRange;

/// Bytes of bookkeeping for a piece, and for each of its ranges.
const PIECE_BYTES: usize = 512;
const RANGE_BYTES: usize = size_of::<ChecksumRange>() + size_of::<Bytes>();

/// A partition and the end offset of a piece.
type Key = (PartitionId, i64);

/// Consecutive checksum ranges of one segment.
struct Piece {
    segment: SegmentName,
    ranges: Vec<ChecksumRange>,
    /// The bytes of a prefix of `ranges`. `None` while they are being read.
    data: Option<Vec<Bytes>>,
    memory_bytes: usize,
    /// The piece's key in [`ReadCache::by_use`], once it has been used.
    last_use: Option<u64>,
    expires_next: bool,
}

enum Lookup {
    Found(Key, Bytes),
    Loading,
    Missing,
}

/// One core's pieces.
pub(super) struct ReadCache {
    budget: MemoryBudget,
    reservation: RefCell<Reservation>,
    pieces: RefCell<BTreeMap<Key, Piece>>,
    by_use: RefCell<BTreeMap<u64, Key>>,
    uses: Cell<u64>,
    /// The memory of the pieces that are not in `by_use`.
    unused_bytes: Cell<usize>,
    /// Notified when a [`Load`] ends.
    loaded: Notify,
}

impl ReadCache {
    pub(super) fn new(budget: &MemoryBudget) -> ReadCache {
        ReadCache {
            budget: budget.clone(),
            reservation: RefCell::new(budget.empty_reservation(Class::DiskReads)),
            pieces: RefCell::default(),
            by_use: RefCell::default(),
            uses: Cell::new(0),
            unused_bytes: Cell::new(0),
            loaded: Notify::default(),
        }
    }

    fn look_up(&self, id: PartitionId, segment: SegmentName, range: &ChecksumRange) -> Lookup {
        let pieces = self.pieces.borrow();
        let next = pieces.range((id, range.end_offset)..=(id, i64::MAX)).next();
        let Some((key, piece)) = next.filter(|(_, piece)| piece.segment == segment) else { return Lookup::Missing };
        let index = piece.ranges.partition_point(|other| other.position < range.position);
        match (piece.ranges.get(index) == Some(range), &piece.data) {
            (true, None) => Lookup::Loading,
            (true, Some(data)) => data.get(index).map_or(Lookup::Missing, |bytes| Lookup::Found(*key, bytes.clone())),
            (false, _) => Lookup::Missing,
        }
    }

    /// Returns the bytes of the longest prefix of `ranges` that the cache has. Waits for those that are being read.
    pub(super) async fn get(&self, id: PartitionId, segment: SegmentName, ranges: &[ChecksumRange]) -> Vec<Bytes> {
        let mut found = Vec::new();
        while let Some(range) = ranges.get(found.len()) {
            match self.look_up(id, segment, range) {
                Lookup::Found(key, bytes) => {
                    self.touch(key);
                    found.push(bytes);
                }
                Lookup::Loading => self.loaded.notified_since(self.loaded.generation()).await,
                Lookup::Missing => break,
            }
        }
        found
    }

    /// Returns the first consecutive ones of `ranges` that are neither cached nor being read.
    pub(super) fn missing<'r>(
        &self,
        id: PartitionId,
        segment: SegmentName,
        ranges: &'r [ChecksumRange],
    ) -> &'r [ChecksumRange] {
        let is_missing = |range: &ChecksumRange| matches!(self.look_up(id, segment, range), Lookup::Missing);
        let rest = &ranges[ranges.iter().position(is_missing).unwrap_or(ranges.len())..];
        &rest[..rest.iter().take_while(|range| is_missing(range)).count()]
    }

    /// Returns true if a piece covers `offset`.
    pub(super) fn covers(&self, id: PartitionId, offset: i64) -> bool {
        self.has_piece(id, offset, |_| true)
    }

    /// Returns true if a piece covers `offset`, and its disk read has completed.
    pub(super) fn has_loaded(&self, id: PartitionId, offset: i64) -> bool {
        self.has_piece(id, offset, |piece| piece.data.is_some())
    }

    fn has_piece(&self, id: PartitionId, offset: i64, accepts: impl Fn(&Piece) -> bool) -> bool {
        let pieces = self.pieces.borrow();
        let next = pieces.range((id, offset.saturating_add(1))..=(id, i64::MAX)).next();
        next.is_some_and(|(_, piece)| piece.ranges[0].base_offset <= offset && accepts(piece))
    }

    /// Returns true if the pieces that no reader has used yet take less than half of the cache's memory.
    pub(super) fn may_read_further_ahead(&self) -> bool {
        self.unused_bytes.get() < self.budget.limit(Class::DiskReads) / 2
    }

    fn touch(&self, key: Key) {
        let mut pieces = self.pieces.borrow_mut();
        let piece = pieces.get_mut(&key).expect("a piece that is used must be cached");
        piece.expires_next = false;
        if piece.last_use.is_none() {
            self.unused_bytes.update(|bytes| bytes - piece.memory_bytes);
        }
        if piece.last_use != Some(self.uses.get()) {
            self.uses.update(|uses| uses + 1);
            let mut by_use = self.by_use.borrow_mut();
            piece.last_use.replace(self.uses.get()).into_iter().for_each(|before| _ = by_use.remove(&before));
            by_use.insert(self.uses.get(), key);
        }
    }

    /// Announces a disk read of `ranges`, which must be consecutive and not empty. Returns `None` if the result cannot be
    /// cached.
    pub(super) fn begin_load(
        &self,
        id: PartitionId,
        segment: SegmentName,
        ranges: &[ChecksumRange],
    ) -> Option<Load<'_>> {
        let key = (id, ranges[ranges.len() - 1].end_offset);
        let capacity = super::checksums::aligned_span(ranges).1.next_power_of_two();
        if capacity > 2 * DISK_READ_BYTES || self.pieces.borrow().get(&key).is_some_and(|piece| piece.data.is_none()) {
            return None;
        }
        self.remove(key);
        let memory_bytes = capacity + PIECE_BYTES + ranges.len() * RANGE_BYTES;
        self.try_charge(memory_bytes).then_some(())?;
        let ranges = ranges.to_vec();
        let piece = Piece { segment, ranges, data: None, memory_bytes, last_use: None, expires_next: false };
        self.pieces.borrow_mut().insert(key, piece);
        self.unused_bytes.update(|bytes| bytes + memory_bytes);
        Some(Load { cache: self, key, is_finished: false })
    }

    /// Charges `bytes` to the cache's memory, after evicting pieces if necessary. Returns false if they do not fit.
    pub(super) fn try_charge(&self, bytes: usize) -> bool {
        let limit = self.budget.limit(Class::DiskReads);
        while self.reservation.borrow().bytes() + bytes > limit {
            let Some(oldest) = self.by_use.borrow().values().next().copied() else { return false };
            self.remove(oldest);
        }
        let mut reservation = self.reservation.borrow_mut();
        let total = reservation.bytes() + bytes;
        reservation.force_resize(total);
        true
    }

    /// Releases `bytes` that [`ReadCache::try_charge`] has charged.
    pub(super) fn release(&self, bytes: usize) {
        let mut reservation = self.reservation.borrow_mut();
        let total = reservation.bytes() - bytes;
        reservation.shrink_to(total);
    }

    fn remove(&self, key: Key) {
        let Some(piece) = self.pieces.borrow_mut().remove(&key) else { return };
        match piece.last_use {
            Some(last_use) => _ = self.by_use.borrow_mut().remove(&last_use),
            None => self.unused_bytes.update(|bytes| bytes - piece.memory_bytes),
        }
        self.release(piece.memory_bytes);
    }

    /// Drops the loaded pieces of a partition.
    pub(super) fn invalidate(&self, id: PartitionId) {
        let pieces = self.pieces.borrow();
        let loaded = pieces.range((id, i64::MIN)..=(id, i64::MAX)).filter(|(_, piece)| piece.data.is_some());
        let keys: Vec<Key> = loaded.map(|(key, _)| *key).collect();
        drop(pieces);
        keys.into_iter().for_each(|key| self.remove(key));
    }

    /// Drops the pieces that have not been used since the previous call. Keeps those for which `has_reader_before` returns
    /// true, given their partition and end offset.
    pub(super) fn expire(&self, has_reader_before: impl Fn(PartitionId, i64) -> bool) {
        let is_expired = |(key, piece): (&Key, &mut Piece)| {
            let is_unused = piece.data.is_some() && std::mem::replace(&mut piece.expires_next, true);
            (is_unused && !(piece.last_use.is_some() && has_reader_before(key.0, key.1))).then_some(*key)
        };
        let mut pieces = self.pieces.borrow_mut();
        let keys: Vec<Key> = pieces.iter_mut().filter_map(is_expired).collect();
        drop(pieces);
        keys.into_iter().for_each(|key| self.remove(key));
        self.trim();
    }

    /// Evicts pieces until the cache is within its limit, which falls when other uses need the memory.
    pub(super) fn trim(&self) {
        if self.try_charge(0) {
            return;
        }
        let pieces = self.pieces.borrow();
        let unused: Vec<Key> = pieces.iter().filter(|(_, piece)| piece.data.is_some()).map(|(key, _)| *key).collect();
        drop(pieces);
        unused.into_iter().take_while(|_| !self.try_charge(0)).for_each(|key| self.remove(key));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.borrow().is_empty()
    }
}

/// A disk read that other readers may be waiting for. If it is dropped unfinished, they read for themselves.
pub(super) struct Load<'c> {
    cache: &'c ReadCache,
    key: Key,
    is_finished: bool,
}

impl Load<'_> {
    /// Stores the verified bytes of a prefix of the ranges. `is_used` is false if they were read ahead.
    pub(super) fn finish(mut self, data: Vec<Bytes>, is_used: bool) {
        if data.is_empty() {
            return;
        }
        self.is_finished = true;
        self.cache.pieces.borrow_mut().get_mut(&self.key).expect("a piece stays while it is read").data = Some(data);
        if is_used {
            self.cache.touch(self.key);
        }
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cache.remove(self.key);
        }
        self.cache.loaded.notify();
    }
}
