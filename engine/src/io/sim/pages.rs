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
    /// The durable contents of the page. Only meaningful while `dirty` is nonzero.
    pub(super) medium: Content,
    /// Bit mask of the sectors in `current` that are not yet durable.
    pub(super) dirty: u8,
    /// Bit mask of the dirty sectors lost by a failed flush. Later flushes do not persist them.
    pub(super) doomed: u8,
    /// Bit mask of the sectors in `current` that the simulator corrupted. `durable_corruption` is the same for
    /// `durable`.
    pub(super) damage: u8,
    pub(super) medium_damage: u8,
    /// The logical time at which the page became dirty.
    pub(super) dirtied: u64,
    /// Whether the page is dirty only because a truncation removed it.
    pub(super) cut: bool,
}

#[derive(Default)]
pub(super) struct FileData {
    pub(super) pages: BTreeMap<u64, Page>,
    pub(super) dirty: BTreeSet<u64>,
    pub(super) len: u64,
    pub(super) medium_len: u64,
    pub(super) allocated: u64,
    /// Unreadable sectors by number. The value is true if the fault is permanent, and false if a rewrite clears it.
    pub(super) unreadable: BTreeMap<u64, bool>,
}

/// Whether a write is durable as soon as it completes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Landing {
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
        landing: Landing,
        damage: bool,
        now: u64,
    ) {
        debug_assert!(within.is_multiple_of(SECTOR) && bytes.len().is_multiple_of(SECTOR));
        let mask = sector_mask(within / SECTOR, bytes.len() / SECTOR);
        let page = self.pages.entry(index).or_default();
        match landing {
            Landing::Cached => {
                page.make_dirty(mask, now);
                self.dirty.insert(index);
            }
            Landing::Durable if page.dirty & !mask == 0 => {
                if page.dirty != 0 {
                    self.dirty.remove(&index);
                }
                page.clean();
            }
            Landing::Durable => {
                page.dirty &= !mask;
                put(&mut page.medium, within, bytes);
                page.medium_damage = with_bits(page.medium_damage, mask, damage);
            }
        }
        page.doomed &= !mask;
        page.cut = false;
        page.damage = with_bits(page.damage, mask, damage);
        put(&mut page.current, within, bytes);
    }

    pub(super) fn commit_len(&mut self) {
        if self.medium_len > self.len {
            let pages = &mut self.pages;
            self.dirty.retain(|index| {
                let page = pages.get_mut(index).expect("every page in the dirty set must exist");
                if page.cut {
                    page.clean();
                }
                page.dirty != 0
            });
        }
        self.medium_len = self.len;
    }

    /// Returns true if the range contains an unreadable sector.
    pub(super) fn is_unreadable(&self, position: u64, len: usize) -> bool {
        self.unreadable.range(sectors(position, len)).next().is_some()
    }

    /// Returns true if the range contains a permanently bad sector. Otherwise makes the range readable again, as a
    /// rewrite would.
    pub(super) fn is_dead(&mut self, position: u64, len: usize) -> bool {
        let within = sectors(position, len);
        let is_dead = self.unreadable.range(within.clone()).any(|(_, for_good)| *for_good);
        if !is_dead && !self.unreadable.is_empty() {
            self.unreadable.retain(|sector, _| !within.contains(sector));
        }
        is_dead
    }

    /// Sets the file's length. Truncated data reads as zeros if the file grows again.
    pub(super) fn cut(&mut self, len: u64, now: u64) {
        if len < self.len {
            let first_gone = len.div_ceil(PAGE as u64);
            for (index, page) in self.pages.range_mut(first_gone..) {
                page.make_dirty(0xff, now);
                page.current = None;
                page.damage = 0;
                page.doomed = 0;
                page.cut = true;
                self.dirty.insert(*index);
            }
            self.zero_tail(len, Some(now));
            self.unreadable.split_off(&len.div_ceil(SECTOR as u64));
        }
        self.len = len;
    }

    /// Zeroes the last page beyond `len`. The change is an unflushed write if `now` is given, and durable otherwise.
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

    /// Applies a power loss, which each unflushed sector survives with probability `survival`. With `None`, all
    /// unflushed sectors and length changes are lost.
    pub(super) fn lose_power(&mut self, survival: Option<f64>, random: &mut Random, coverage: &mut Coverage) {
        let len = survival.map_or(self.medium_len, |_| self.len_after_power_loss(random));
        let survival = survival.unwrap_or(0.0);
        if len != self.len {
            coverage.add(FaultClass::LostLength, 1);
        }
        let cut_lost = self.medium_len > self.len && len == self.medium_len;
        for index in std::mem::take(&mut self.dirty) {
            let page = self.pages.get_mut(&index).expect("every page in the dirty set must exist");
            let mut lost = page.doomed;
            for sector in 0..PAGE / SECTOR {
                let mask = 1 << sector;
                if page.dirty & mask != 0 && !random.chance(survival) {
                    lost |= mask;
                }
            }
            if page.cut {
                lost = if cut_lost { page.dirty } else { 0 };
            }
            coverage.add(FaultClass::LostUnsynced, u64::from(lost != 0));
            coverage.add(FaultClass::TornSector, u64::from(lost != 0 && lost != page.dirty));
            page.revert(lost);
            page.clean();
        }
        self.len = len;
        self.medium_len = len;
        self.pages.split_off(&len.div_ceil(PAGE as u64));
        self.zero_tail(len, None);
        self.allocated = len.next_multiple_of(PAGE as u64);
    }

    pub(super) fn len_after_power_loss(&self, random: &mut Random) -> u64 {
        match random.below(3) {
            0 => self.medium_len,
            1 => self.len,
            // A growing file may have been caught half-way.
            _ if self.len > self.medium_len => {
                let blocks = (self.len - self.medium_len) / PAGE as u64;
                (self.medium_len + random.between(0, blocks) * PAGE as u64).min(self.len)
            }
            _ => self.medium_len,
        }
    }
}

impl Page {
    pub(super) fn make_dirty(&mut self, mask: u8, now: u64) {
        if self.dirty == 0 {
            // If the whole page is replaced, move its content instead of copying it.
            self.medium = if mask == 0xff { self.current.take() } else { self.current.clone() };
            self.medium_damage = self.damage;
            self.dirtied = now;
        }
        self.dirty |= mask;
    }

    pub(super) fn clean(&mut self) {
        self.medium = None;
        self.dirty = 0;
        self.doomed = 0;
        self.cut = false;
    }

    /// Makes the current content durable, except for sectors lost by an earlier failed flush.
    pub(super) fn flush(&mut self) {
        if self.doomed == 0 {
            self.clean();
            return;
        }
        for sector in (0..PAGE / SECTOR).filter(|sector| self.dirty & !self.doomed & (1 << sector) != 0) {
            copy_sector(&mut self.medium, &self.current, sector);
            self.medium_damage = with_bits(self.medium_damage, 1 << sector, self.damage & (1 << sector) != 0);
        }
        self.dirty = self.doomed;
    }

    /// Restores the durable content of the sectors in the mask `sectors`, and marks them clean.
    pub(super) fn revert(&mut self, sectors: u8) {
        let sectors = sectors & self.dirty;
        if sectors == self.dirty {
            self.current = self.medium.take();
            self.damage = (self.damage & !sectors) | (self.medium_damage & sectors);
            self.clean();
            return;
        }
        for sector in (0..PAGE / SECTOR).filter(|sector| sectors & (1 << sector) != 0) {
            copy_sector(&mut self.current, &self.medium, sector);
        }
        self.damage = (self.damage & !sectors) | (self.medium_damage & sectors);
        self.dirty &= !sectors;
        self.doomed &= !sectors;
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

fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(64).all(|chunk| chunk.iter().fold(0, |all, byte| all | byte) == 0)
}
