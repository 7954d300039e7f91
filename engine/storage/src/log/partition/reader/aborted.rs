//! Finds the aborted transactions of a range of offsets.

mod cache;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::rc::Rc;

pub(super) use cache::AbortedCache;
use cache::{Index, Key};
use engine_runtime::io::Io;

use super::OpenSegments;
use crate::log::partition::{Log, SharedLog};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::Segment;
use crate::log::segment::transaction_index::{self, pages::Summary};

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
    let mut search = Search { io, log, opened, offsets: offset..end_offset, known_to: offset, found: Vec::new() };
    loop {
        let Some(segment) = search.next_closed_segment() else {
            search.collect_all(entries_in_memory(&log.borrow(), search.known_to));
            break;
        };
        let count = search.found.len();
        let is_complete = match search.collect_from(&segment).await {
            Err(error) if transaction_index::is_loss(&error) => {
                search.found.truncate(count);
                search.collect_after_loss(&segment).await?
            }
            is_complete => is_complete?,
        };
        if is_complete {
            break;
        }
    }
    reject_unknown(search.found)
}

/// Returns the entries of the open segment and of the batches after it, from the first with a marker at `from` or later.
fn entries_in_memory(log: &Log, from: i64) -> impl Iterator<Item = &AbortedTransaction> {
    let is_earlier = |entry: &AbortedTransaction| entry.last_offset < from;
    let in_segment = log.segments.active.as_ref().map_or(&[][..], |active| &active.aborted);
    let undrained = log.aborted.range(log.aborted.partition_point(is_earlier)..);
    in_segment[in_segment.partition_point(is_earlier)..].iter().chain(undrained)
}

/// A search through a log's transaction indexes. A method that collects returns true if the search is complete.
struct Search<'a> {
    io: &'a Io,
    log: &'a SharedLog,
    opened: &'a OpenSegments,
    offsets: Range<i64>,
    /// Transactions that end before this offset are already collected, even if the segments change in the meantime.
    known_to: i64,
    found: Vec<AbortedTransaction>,
}

impl Search<'_> {
    /// Returns the next segment with aborted transactions, unless its index is in memory.
    fn next_closed_segment(&self) -> Option<Segment> {
        let segments = &self.log.borrow().segments;
        let at = segments.partition_point(|segment| segment.end_offset <= self.known_to);
        let next = segments[at..].iter().find(|segment| segment.aborted > 0)?;
        let is_open = segments.active.as_ref().is_some_and(|active| active.segment.base_offset == next.base_offset);
        (!is_open).then(|| next.clone())
    }

    fn collect_all<'e>(&mut self, entries: impl IntoIterator<Item = &'e AbortedTransaction>) -> bool {
        transaction_index::collect(entries, (self.offsets.start, self.known_to), self.offsets.end, &mut self.found)
    }

    /// Collects from the index of a closed segment, and reads only those parts of it that are needed and not cached.
    async fn collect_from(&mut self, segment: &Segment) -> io::Result<bool> {
        let Search { io, log, opened, .. } = *self;
        let key = Key::new(log.borrow().id, segment);
        let cache = &opened.0.aborted;
        let cached = cache.indexes.borrow_mut().get(key);
        let index = match cached {
            Some(index) => index,
            None => {
                let _permit = opened.permit_for(io, log).await?;
                let dir = log.borrow().dir.clone();
                let index = Rc::new(Index::InFile(Summary::read(io, &dir, segment).await?));
                cache.indexes.borrow_mut().insert(key, index.clone());
                opened.trim_segments();
                index
            }
        };
        let is_complete = match &*index {
            Index::Rebuilt(entries) => self.collect_all(entries),
            Index::InFile(summary) => {
                let (numbers, is_complete) = summary.pages_for(self.offsets.clone());
                for number in numbers {
                    let page = self.page(summary, segment, number).await?;
                    self.collect_all(&*page);
                }
                is_complete
            }
        };
        self.known_to = segment.end_offset;
        Ok(is_complete)
    }

    async fn page(
        &self,
        summary: &Summary,
        segment: &Segment,
        number: usize,
    ) -> io::Result<Rc<Vec<AbortedTransaction>>> {
        let key = Key::new(self.log.borrow().id, segment).of_page(number);
        let pages = &self.opened.0.aborted.pages;
        if let Some(page) = pages.borrow_mut().get(key) {
            return Ok(page);
        }
        let _permit = self.opened.permit_for(self.io, self.log).await?;
        let dir = self.log.borrow().dir.clone();
        let page = Rc::new(summary.read_page(self.io, &dir, segment, number).await?);
        pages.borrow_mut().insert(key, page.clone());
        self.opened.trim_segments();
        Ok(page)
    }

    /// Collects from a segment whose index file was missing or corrupt, and rebuilds that index. Collects nothing if
    /// the segment has changed or left the log, so that the search continues with its successor.
    async fn collect_after_loss(&mut self, segment: &Segment) -> io::Result<bool> {
        let Search { io, log, opened, .. } = *self;
        let key = Key::new(log.borrow().id, segment);
        let indexes = &opened.0.aborted.indexes;
        indexes.borrow_mut().remove(key);
        let _permit = opened.permit_for(io, log).await?;
        let Some(at) = log.borrow().segments.index_of(std::slice::from_ref(segment)) else { return Ok(false) };
        let segments = log.borrow().segments[..=at].to_vec();
        let dir = log.borrow().dir.clone();
        let invalidations = opened.invalidations();
        let loaded = transaction_index::load_or_rebuild(io, &dir, &segments).await;
        let is_in_file = loaded.as_ref().is_ok_and(|loaded| loaded.in_file);
        // Compaction may have replaced the segments during the load. A result from deleted files is unreliable.
        if !is_in_file && !log.borrow().is_deleted() && log.borrow().segments.index_of(&segments).is_none() {
            return Ok(false);
        }
        let entries = loaded?.entries;
        let is_complete = self.collect_all(&entries);
        self.known_to = segment.end_offset;
        if !is_in_file && opened.invalidations() == invalidations {
            indexes.borrow_mut().insert(key, Rc::new(Index::Rebuilt(entries)));
            opened.trim_segments();
        }
        Ok(is_complete)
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
