//! The contents of a simulated file: pages that each have a visible and a durable version.
//!
//! Invariant: the two versions of a page are equal unless it has dirty sectors. A flush or a power loss makes a page
//! clean. A failed flush can mark sectors as unflushable, so that no later flush persists them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::faults::{Coverage, FaultClass};
use super::random::Random;

/// The sector size in bytes: the unit that a device writes atomically.
pub(super) const SECTOR: usize = 512;
pub(super) const PAGE: usize = 4096;
/// The contents of a page. `None` represents a page of zeros.
pub(super) type Content = Option<Box<[u8; PAGE]>>;

#[derive(Default)]
pub(super) struct Page {
    pub(super) current: Content,
    /// The contents of the page on stable storage, without its unflushed writes. Only meaningful while the page has
    /// such writes, that is, while `dirty` is nonzero.
    pub(super) durable: Content,
    /// Bit mask of the sectors in `current` that are not yet durable.
    pub(super) dirty: u8,
    /// Bit mask of the page's sectors that a failed flush did not persist. Later flushes skip them too, so their new
    /// contents are lost at the next power failure.
    pub(super) unflushable: u8,
    /// Bit mask of the sectors that the simulator corrupted in the page's current contents. `durable_corruption` is the
    /// corresponding mask for the contents on stable storage.
    pub(super) corruption: u8,
    pub(super) durable_corruption: u8,
    /// When the page became dirty, as a value of the simulated disk's change counter. Only a flush requested after that
    /// moment makes the page durable.
    pub(super) dirtied: u64,
    /// True if the page's only unflushed change is that a file truncation cut it off.
    pub(super) truncated: bool,
}

#[derive(Default)]
pub(super) struct FileData {
    pub(super) pages: BTreeMap<u64, Page>,
    pub(super) dirty: BTreeSet<u64>,
    pub(super) len: u64,
    pub(super) durable_len: u64,
    pub(super) allocated: u64,
    /// The file's unreadable sectors, keyed by sector number. The value is true if the sector is permanently bad, and
    /// false if overwriting it repairs it.
    pub(super) unreadable: BTreeMap<u64, bool>,
}

/// Whether a write is durable as soon as it completes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteDurability {
    /// The data is volatile until it is flushed.
    Cached,
    /// The data is durable immediately.
    Durable,
}

impl FileData {
    pub(super) fn store_in_page(
        &mut self,
        index: u64,
        within: usize,
        bytes: &[u8],
        durability: WriteDurability,
        corruption: bool,
        now: u64,
    ) {
        debug_assert!(within.is_multiple_of(SECTOR) && bytes.len().is_multiple_of(SECTOR));
        let mask = sector_mask(within / SECTOR, bytes.len() / SECTOR);
        let page = self.pages.entry(index).or_default();
        match durability {
            WriteDurability::Cached => {
                page.make_dirty(mask, now);
                self.dirty.insert(index);
            }
            WriteDurability::Durable if page.dirty & !mask == 0 => {
                if page.dirty != 0 {
                    self.dirty.remove(&index);
                }
                page.clean();
            }
            WriteDurability::Durable => {
                page.dirty &= !mask;
                put(&mut page.durable, within, bytes);
                page.durable_corruption = with_bits(page.durable_corruption, mask, corruption);
            }
        }
        page.unflushable &= !mask;
        page.truncated = false;
        page.corruption = with_bits(page.corruption, mask, corruption);
        put(&mut page.current, within, bytes);
    }

    pub(super) fn commit_len(&mut self) {
        if self.durable_len > self.len {
            let pages = &mut self.pages;
            self.dirty.retain(|index| {
                let page = pages.get_mut(index).expect("every page in the dirty set must exist");
                if page.truncated {
                    page.clean();
                }
                page.dirty != 0
            });
        }
        self.durable_len = self.len;
    }

    /// Returns true if the range contains an unreadable sector.
    pub(super) fn is_unreadable(&self, position: u64, len: usize) -> bool {
        self.unreadable.range(sectors(position, len)).next().is_some()
    }

    /// Simulates how bad sectors affect a write to this byte range. Returns true if the write must fail, because one of
    /// the sectors is permanently bad.
    ///
    /// Otherwise it marks the range's sectors as readable again, because overwriting repairs a temporarily bad sector.
    pub(super) fn is_unwritable(&mut self, position: u64, len: usize) -> bool {
        let within = sectors(position, len);
        let is_unwritable = self.unreadable.range(within.clone()).any(|(_, permanent)| *permanent);
        if !is_unwritable && !self.unreadable.is_empty() {
            self.unreadable.retain(|sector, _| !within.contains(sector));
        }
        is_unwritable
    }

    /// Sets the file's length. Truncated data reads as zeros if the file grows again.
    pub(super) fn truncate(&mut self, len: u64, now: u64) {
        if len < self.len {
            let first_removed = len.div_ceil(PAGE as u64);
            for (index, page) in self.pages.range_mut(first_removed..) {
                page.make_dirty(0xff, now);
                page.current = None;
                page.corruption = 0;
                page.unflushable = 0;
                page.truncated = true;
                self.dirty.insert(*index);
            }
            self.zero_tail(len, Some(now));
            self.unreadable.split_off(&len.div_ceil(SECTOR as u64));
        }
        self.len = len;
    }

    /// Zeroes the bytes from file position `len` to the end of that page.
    ///
    /// If `now` is `Some`, this counts as an unflushed write made at that logical time. With `None`, it is durable
    /// immediately.
    pub(super) fn zero_tail(&mut self, len: u64, now: Option<u64>) {
        let within = (len % PAGE as u64) as usize;
        let index = len / PAGE as u64;
        let Some(page) = self.pages.get_mut(&index).filter(|_| within != 0) else { return };
        if let Some(now) = now {
            let first = within / SECTOR;
            let content = page.current.clone();
            page.make_dirty(sector_mask(first, PAGE / SECTOR - first), now);
            // `make_dirty` takes the content if all sectors change, but the start of the page must be kept.
            page.current = content;
            self.dirty.insert(index);
        }
        if let Some(content) = &mut page.current {
            content[within..].fill(0);
        }
    }

    /// Simulates the effect of a power loss on this file. Each unflushed sector is kept with probability `survival`. If
    /// `survival` is `None`, all unflushed sectors and length changes are lost.
    pub(super) fn lose_power(&mut self, survival: Option<f64>, random: &mut Random, coverage: &mut Coverage) {
        let len = survival.map_or(self.durable_len, |_| self.len_after_power_loss(random));
        let survival = survival.unwrap_or(0.0);
        if len != self.len {
            coverage.add(FaultClass::LostLength, 1);
        }
        let truncation_lost = self.durable_len > self.len && len == self.durable_len;
        for index in std::mem::take(&mut self.dirty) {
            let page = self.pages.get_mut(&index).expect("every page in the dirty set must exist");
            let mut lost = page.unflushable;
            for sector in 0..PAGE / SECTOR {
                let mask = 1 << sector;
                if page.dirty & mask != 0 && !random.with_probability(survival) {
                    lost |= mask;
                }
            }
            if page.truncated {
                lost = if truncation_lost { page.dirty } else { 0 };
            }
            coverage.add(FaultClass::LostUnsynced, u64::from(lost != 0));
            coverage.add(FaultClass::TornSector, u64::from(lost != 0 && lost != page.dirty));
            page.revert(lost);
            page.clean();
        }
        self.len = len;
        self.durable_len = len;
        self.pages.split_off(&len.div_ceil(PAGE as u64));
        self.zero_tail(len, None);
        self.allocated = len.next_multiple_of(PAGE as u64);
    }

    pub(super) fn len_after_power_loss(&self, random: &mut Random) -> u64 {
        match random.below(3) {
            0 => self.durable_len,
            1 => self.len,
            // A file that was growing may have reached only part of its new length.
            _ if self.len > self.durable_len => {
                let blocks = (self.len - self.durable_len) / PAGE as u64;
                (self.durable_len + random.between(0, blocks) * PAGE as u64).min(self.len)
            }
            _ => self.durable_len,
        }
    }
}

impl Page {
    pub(super) fn make_dirty(&mut self, mask: u8, now: u64) {
        if self.dirty == 0 {
            // If the whole page is replaced, move its content instead of copying it.
            self.durable = if mask == 0xff { self.current.take() } else { self.current.clone() };
            self.durable_corruption = self.corruption;
            self.dirtied = now;
        }
        self.dirty |= mask;
    }

    pub(super) fn clean(&mut self) {
        self.durable = None;
        self.dirty = 0;
        self.unflushable = 0;
        self.truncated = false;
    }

    /// Makes the page's current contents durable. Sectors that an earlier, failed flush did not persist are skipped, to
    /// simulate that retrying fsync does not save them.
    pub(super) fn flush(&mut self) {
        if self.unflushable == 0 {
            self.clean();
            return;
        }
        for sector in (0..PAGE / SECTOR).filter(|sector| self.dirty & !self.unflushable & (1 << sector) != 0) {
            copy_sector(&mut self.durable, &self.current, sector);
            self.durable_corruption =
                with_bits(self.durable_corruption, 1 << sector, self.corruption & (1 << sector) != 0);
        }
        self.dirty = self.unflushable;
    }

    /// Undoes the unflushed writes to the sectors in the bit mask `sectors`, and marks those sectors clean.
    pub(super) fn revert(&mut self, sectors: u8) {
        let sectors = sectors & self.dirty;
        if sectors == self.dirty {
            self.current = self.durable.take();
            self.corruption = (self.corruption & !sectors) | (self.durable_corruption & sectors);
            self.clean();
            return;
        }
        for sector in (0..PAGE / SECTOR).filter(|sector| sectors & (1 << sector) != 0) {
            copy_sector(&mut self.current, &self.durable, sector);
        }
        self.corruption = (self.corruption & !sectors) | (self.durable_corruption & sectors);
        self.dirty &= !sectors;
        self.unflushable &= !sectors;
    }
}

fn sectors(position: u64, len: usize) -> Range<u64> {
    position / SECTOR as u64..(position + len as u64).div_ceil(SECTOR as u64)
}

fn sector_mask(first: usize, count: usize) -> u8 {
    (((1u16 << count) - 1) << first) as u8
}

fn with_bits(bits: u8, mask: u8, set: bool) -> u8 {
    if set { bits | mask } else { bits & !mask }
}

fn copy_sector(to: &mut Content, from: &Content, sector: usize) {
    let range = sector * SECTOR..(sector + 1) * SECTOR;
    match from {
        Some(from) => put(to, range.start, &from[range.clone()]),
        None => put(to, range.start, &[0; SECTOR]),
    }
}

fn put(content: &mut Content, within: usize, bytes: &[u8]) {
    if bytes.len() == PAGE {
        if is_zero(bytes) {
            *content = None;
            return;
        }
        match content {
            Some(page) => page.copy_from_slice(bytes),
            None => {
                let copy: Box<[u8]> = bytes.into();
                *content = Some(copy.try_into().expect("the slice must be exactly one page long"));
            }
        }
        return;
    }
    if content.is_none() && is_zero(bytes) {
        return;
    }
    content.get_or_insert_with(|| Box::new([0; PAGE]))[within..within + bytes.len()].copy_from_slice(bytes);
}

/// Returns true if `bytes`, which is at most one page long, holds only zeros. It uses one `memcmp`, because a fuzzer
/// traces each iteration of a loop.
fn is_zero(bytes: &[u8]) -> bool {
    bytes == &[0; PAGE][..bytes.len()]
}
