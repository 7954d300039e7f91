//! A log's list of segments and its open active segment.
//!
//! Invariants: the segments are in offset order, and only the last may be appended to. The files of a dropped segment
//! are kept until no durable checkpoint lists it.

use std::io;
use std::ops::Deref;

use super::Log;
use super::obsolete::ObsoleteSegments;
use super::open_files::OpenFileSlot;
use crate::log::segment::{ActiveSegment, Segment, SegmentName};

/// Whether the checkpoint on disk is outdated, meaning that it still lists segments that have been removed from the
/// log. The files of those segments must be kept until a newer checkpoint replaces it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outdated {
    No,
    /// The segment list saved on disk is outdated only until the checkpoint in progress completes. The saved list still
    /// includes removed segments; the new checkpoint omits them.
    UntilCheckpoint,
    Yes,
}

/// The segments of a log, oldest first.
pub(crate) struct Segments {
    /// The metadata of all segments, including the unsealed one, as a checkpoint stores it.
    list: Vec<Segment>,
    /// The open files and indexes of the active segment, which receives appends. `None` while it is closed. Boxed to
    /// keep idle logs small.
    pub(super) active: Option<Box<ActiveSegment>>,
    /// This log's permit to keep its active segment open, or `None` if it holds none. Each core has a limited number of
    /// these permits, called slots, to cap its open files.
    pub(super) slot: Option<OpenFileSlot>,
    outdated: Outdated,
    obsolete: ObsoleteSegments,
}

impl Log {
    /// Returns the segments whose files the next pruning must look for.
    pub(in crate::log) fn obsolete_segments(&mut self) -> &mut ObsoleteSegments {
        &mut self.segments.obsolete
    }
}

impl Deref for Segments {
    type Target = [Segment];

    fn deref(&self) -> &[Segment] {
        &self.list
    }
}

impl Segments {
    /// Creates the list from checkpointed metadata, with no files open.
    pub(super) fn restore(list: Vec<Segment>) -> Segments {
        Segments { list, active: None, slot: None, outdated: Outdated::No, obsolete: ObsoleteSegments::default() }
    }

    /// Closes the active segment's files without flushing. The segment then no longer counts against the core's limit
    /// on open segments.
    pub(super) fn close(&mut self) {
        (self.active, self.slot) = (None, None);
    }

    /// Keeps the active segment's unwritten index entries in the list, before the segment is closed.
    pub(super) fn keep_pending_ranges(&mut self) {
        if let Some(segment) = self.active.as_ref().map(|active| active.with_pending_ranges()) {
            self.set_last(segment);
        }
    }

    /// Returns true if no durable checkpoint lists a segment that the log has dropped.
    pub(super) fn are_removals_checkpointed(&self) -> bool {
        self.outdated == Outdated::No
    }

    /// Returns a copy of the segment list, to be recorded in a new checkpoint. Call `on_checkpoint` once that
    /// checkpoint is durable.
    pub(super) fn record(&mut self) -> Vec<Segment> {
        if self.outdated == Outdated::Yes {
            self.outdated = Outdated::UntilCheckpoint;
        }
        let mut list = self.list.clone();
        if let Some((last, active)) = list.last_mut().zip(self.active.as_ref()) {
            *last = active.with_pending_ranges();
        }
        list
    }

    /// Notes that a checkpoint of the segment list has become durable. The files of segments removed before that
    /// checkpoint began are no longer needed.
    pub(super) fn on_checkpoint(&mut self) {
        if self.outdated == Outdated::UntilCheckpoint {
            self.outdated = Outdated::No;
        }
    }

    /// Returns true if the list contains segment `name`.
    pub(super) fn has(&self, name: SegmentName) -> bool {
        self.position(name).is_some()
    }

    fn position(&self, name: SegmentName) -> Option<usize> {
        self.list.binary_search_by_key(&name, Segment::name).ok()
    }

    /// Finds `segments`, a run of consecutive segments copied from this list earlier, and returns the index of the
    /// first. Returns `None` if any of them has since been removed or has changed its end offset.
    pub(super) fn index_of(&self, segments: &[Segment]) -> Option<usize> {
        let at = self.position(segments[0].name())?;
        // Truncation shortens a segment without changing its name.
        let is_same =
            |(now, then): (&Segment, &Segment)| now.name() == then.name() && now.end_offset == then.end_offset;
        let are_present = at + segments.len() <= self.list.len() && self.list[at..].iter().zip(segments).all(is_same);
        are_present.then_some(at)
    }

    /// Replaces the segments `old`, which start at index `at`, with `new`. If `new` is `None`, removes them.
    pub(super) fn replace(&mut self, at: usize, old: &[Segment], mut new: Option<Segment>) {
        if planted!(OlderGenerationSurvives) {
            new = old.first().cloned();
        }
        self.obsolete.add(old.iter().map(Segment::name));
        self.list.splice(at..at + old.len(), new);
        self.outdated = Outdated::Yes;
    }

    /// Counts the leading segments that can be deleted because they lie entirely below `log_start_offset`.
    ///
    /// The active segment counts only if both of these hold:
    ///
    /// - No write to it is in progress (`is_draining` is false).
    /// - `drained_end_offset`, the end of the records written to segments, is at most `log_start_offset`.
    pub(super) fn count_below_start(&self, log_start_offset: i64, drained_end_offset: i64, is_draining: bool) -> usize {
        let ends = !is_draining && drained_end_offset <= log_start_offset;
        // Keep an empty last segment, because the log continues there.
        let is_next = |segment: &Segment| segment.size == 0 && segment.base_offset == drained_end_offset;
        let is_old = |segment: &&Segment| {
            segment.end_offset <= log_start_offset && (segment.sealed || ends) && !is_next(segment)
        };
        self.list.iter().take_while(is_old).count()
    }

    /// Removes the first `count` segments from the list. Returns their total size in bytes, or `None` if `count` is 0.
    pub(super) fn remove_first(&mut self, count: usize) -> Option<u64> {
        if count == self.list.len() {
            self.close();
        }
        if count == 0 {
            return None;
        }
        self.outdated = Outdated::Yes;
        self.obsolete.add(self.list[..count].iter().map(Segment::name));
        Some(self.list.drain(..count).map(|segment| segment.size).sum())
    }

    /// Removes segment `first_removed` and all later ones from the list, for a log truncation. If `last` is given, it
    /// is then added as the new last segment.
    pub(super) fn truncate_from(&mut self, first_removed: SegmentName, last: Option<Segment>) {
        let count = self.list.iter().position(|segment| segment.name() == first_removed);
        self.list.truncate(count.expect("segments above the truncation offset are not removed concurrently"));
        self.list.extend(last);
        self.obsolete.request_listing();
        self.close();
        self.outdated = Outdated::Yes;
    }

    /// Has the files of the last segment shortened to its size, if it is sealed and ends at offset `end`. Recovery leaves
    /// corrupt extents behind the end of such a segment. Returns true if the segment's metadata changed.
    pub(super) fn discard_bytes_after(&mut self, end: i64) -> bool {
        if planted!(TruncationKeepsCorruptExtent) {
            return false;
        }
        let Some(last) = self.list.last_mut().filter(|last| last.sealed && last.end_offset == end) else {
            return false;
        };
        last.has_excess = true;
        self.outdated = Outdated::Yes;
        true
    }

    /// Clears the flag that says that the files of segment `name` have excess bytes at their end. A log truncation
    /// leaves such bytes behind, because it only updates metadata. Call this once the files have been shortened too.
    pub(super) fn clear_excess(&mut self, name: SegmentName) {
        let same = self.list.iter_mut().find(|known| known.name() == name);
        same.into_iter().for_each(|known| known.has_excess = false);
    }

    /// Applies `change` to the time at which each segment last received a batch, from which retention measures its age.
    /// Returns true if any value changed.
    pub(super) fn map_receive_times(&mut self, change: impl Fn(u32) -> u32) -> bool {
        let mut is_changed = false;
        for segment in &mut self.list {
            let received_s = change(segment.received_s);
            is_changed |= received_s != segment.received_s;
            segment.received_s = received_s;
        }
        if let Some(active) = &mut self.active {
            active.segment.received_s = change(active.segment.received_s);
        }
        is_changed
    }

    #[cfg(test)]
    pub(super) fn list_mut(&mut self) -> &mut Vec<Segment> {
        &mut self.list
    }

    /// Appends a newly created segment and makes it the active one.
    pub(super) fn push_active(&mut self, active: ActiveSegment) {
        self.list.push(active.segment.clone());
        self.active = Some(Box::new(active));
    }

    /// Installs `active` as the segment that receives appends. Call this after reopening the files of the log's last
    /// segment.
    pub(super) fn reopened(&mut self, active: ActiveSegment) {
        self.set_last(active.segment.clone());
        self.active = Some(Box::new(active));
    }

    /// Marks the active segment as sealed and closes it, after its final flush.
    pub(super) fn seal_active(&mut self) {
        let active = self.active.take().expect("the segment being sealed is open");
        self.set_last(Segment { sealed: true, ..active.segment });
    }

    /// Gives up on the last segment after a file error, so that appends continue in a new segment.
    ///
    /// The segment is marked read-only as it is, without truncating it or completing its index file. Its readable parts are
    /// still served, and the rest is reported as corrupt.
    pub(super) fn abandon_last(&mut self, partition: &str, reason: &io::Error) {
        self.keep_pending_ranges();
        self.active = None;
        self.obsolete.request_listing();
        let Some(last) = self.list.last().cloned() else { return };
        tracing::error!(
            %partition,
            segment = last.base_offset,
            "cannot append to the active segment ({reason}); continuing in a new segment"
        );
        match last.size {
            // The next segment will reuse the empty one's name.
            0 => drop(self.list.pop()),
            _ => self.set_last(Segment { sealed: true, ..last }),
        }
    }

    /// Updates the last segment's metadata, or appends `segment` if it has a higher base offset.
    pub(super) fn set_last(&mut self, segment: Segment) {
        match self.list.last_mut() {
            Some(last) if last.base_offset == segment.base_offset => {
                assert!(
                    !last.sealed && last.end_offset <= segment.end_offset,
                    "a segment may only grow, and only until it is sealed: {last:?}, {segment:?}"
                );
                *last = segment;
            }
            last => {
                assert!(
                    last.is_none_or(|last| last.base_offset < segment.base_offset),
                    "segment base offsets must increase"
                );
                self.list.push(segment);
            }
        }
    }
}
