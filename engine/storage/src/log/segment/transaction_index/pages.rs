//! Reads a transaction index in pages, so that neither the memory nor the time of a search grows with the file.
//!
//! The checkpoint has one checksum for the whole file. One pass over the file verifies it, and keeps a [`Summary`] with
//! the checksum and the offsets of each page. A search then reads only the pages that can have a match.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use engine_runtime::io::buffer::{round_down, round_up};
use engine_runtime::io::{File, Io, OpenMode};

use super::{ENTRY_BYTES, corrupt};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::Segment;

/// The entries of a page, which takes 17 KiB in the file.
pub(crate) const PAGE_ENTRIES: usize = 512;
/// The pages of one read while a file is summarized.
const PAGES_PER_READ: usize = 16;

/// The checksum and the offsets of one page.
#[derive(Debug, Clone, Copy)]
struct Page {
    crc: u32,
    min_first_offset: i64,
    /// The highest marker offset of this page and of all earlier ones.
    max_last_offset: i64,
    max_stable_offset: i64,
}

/// The pages of a transaction index that matched its checksum.
#[derive(Debug)]
pub(crate) struct Summary {
    pages: Vec<Page>,
    entries: usize,
}

impl Summary {
    /// Reads a segment's transaction index, and verifies it against the checkpointed entry count and checksum.
    ///
    /// # Errors
    /// `InvalidData` if the file is short or corrupt; `NotFound` if it is missing.
    pub(crate) async fn read(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Summary> {
        let entries = segment.aborted as usize;
        let mut pages: Vec<Page> = Vec::with_capacity(entries.div_ceil(PAGE_ENTRIES));
        if entries == 0 {
            return Ok(Summary { pages, entries });
        }
        let path = segment.transaction_index_path(dir);
        let file = io.open(&path, OpenMode::Read).await?;
        let mut file_crc = 0;
        for first in (0..entries).step_by(PAGES_PER_READ * PAGE_ENTRIES) {
            let bytes = read_entries(&file, &path, first..entries.min(first + PAGES_PER_READ * PAGE_ENTRIES)).await?;
            file_crc = crc32c::crc32c_append(file_crc, &bytes);
            for mut bytes in bytes.chunks(PAGE_ENTRIES * ENTRY_BYTES) {
                let mut page = Page {
                    crc: crc32c::crc32c(bytes),
                    min_first_offset: i64::MAX,
                    max_last_offset: pages.last().map_or(i64::MIN, |previous| previous.max_last_offset),
                    max_stable_offset: i64::MIN,
                };
                while !bytes.is_empty() {
                    let entry = AbortedTransaction::decode(&mut bytes).ok_or_else(|| corrupt(&path))?;
                    page.min_first_offset = page.min_first_offset.min(entry.first_offset);
                    page.max_last_offset = page.max_last_offset.max(entry.last_offset);
                    page.max_stable_offset = page.max_stable_offset.max(entry.last_stable_offset);
                }
                pages.push(page);
            }
        }
        if file_crc == segment.aborted_crc { Ok(Summary { pages, entries }) } else { Err(corrupt(&path)) }
    }

    /// Returns the numbers of the pages that may list a transaction with records in `offsets`. The flag is true if no
    /// later segment can list one.
    pub(crate) fn pages_for(&self, offsets: Range<i64>) -> (Vec<usize>, bool) {
        let first = self.pages.partition_point(|page| page.max_last_offset < offsets.start);
        let mut numbers = Vec::new();
        for (number, page) in (first..).zip(&self.pages[first..]) {
            if page.min_first_offset < offsets.end {
                numbers.push(number);
            }
            if page.max_stable_offset >= offsets.end {
                return (numbers, true);
            }
        }
        (numbers, false)
    }

    /// Reads the page `number` of the index of `segment`, which must be the summarized one.
    ///
    /// # Errors
    /// See [`Summary::read`].
    pub(crate) async fn read_page(
        &self,
        io: &Io,
        dir: &Path,
        segment: &Segment,
        number: usize,
    ) -> io::Result<Vec<AbortedTransaction>> {
        let path = segment.transaction_index_path(dir);
        let file = io.open(&path, OpenMode::Read).await?;
        let first = number * PAGE_ENTRIES;
        let bytes = read_entries(&file, &path, first..self.entries.min(first + PAGE_ENTRIES)).await?;
        super::decode_verified(&bytes, self.pages[number].crc).ok_or_else(|| corrupt(&path))
    }

    /// Returns the memory of the list of pages, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.pages.capacity() * size_of::<Page>()
    }
}

/// Reads the bytes of the entries with the given numbers.
pub(super) async fn read_entries(file: &File, path: &Path, numbers: Range<usize>) -> io::Result<Bytes> {
    let position = round_down(numbers.start * ENTRY_BYTES);
    let wanted = numbers.start * ENTRY_BYTES - position..numbers.end * ENTRY_BYTES - position;
    let read = file.read_at(position as u64, round_up(wanted.end)).await?;
    if read.len() >= wanted.end { Ok(read.freeze().slice(wanted)) } else { Err(corrupt(path)) }
}
