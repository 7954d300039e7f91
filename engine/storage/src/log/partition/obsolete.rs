//! Remembers which segments of a log may have left files behind, so that deleting one needs no directory listing.
//!
//! A name here is only a hint where to look. `maintenance::prune` decides whether the files may be deleted.

use crate::log::segment::SegmentName;

/// The segments whose files the next pruning must look for.
#[derive(Default)]
pub(crate) struct ObsoleteSegments {
    names: Vec<SegmentName>,
    /// How many more names may be added before the directory is listed again. `None` if a listing is due, as it is at
    /// startup. A listing also finds the files that a failed write has left.
    left_until_listing: Option<usize>,
}

impl ObsoleteSegments {
    /// Notes segments that have left the log, or whose files are about to be written and may never join it.
    pub(in crate::log) fn add(&mut self, names: impl IntoIterator<Item = SegmentName>) {
        for name in names {
            self.left_until_listing = self.left_until_listing.and_then(|left| left.checked_sub(1));
            self.names.push(name);
        }
        if self.left_until_listing.is_none() {
            self.request_listing();
        }
    }

    /// Has the next pruning list the directory, because it may have files whose names are unknown.
    pub(in crate::log) fn request_listing(&mut self) {
        *self = ObsoleteSegments::default();
    }

    /// Takes the names, or returns `None` if the caller must list the directory.
    ///
    /// The next listing is then due after as many names as the log has `segments`. The listings thus cost the same for
    /// each deleted segment in a log of any length.
    pub(in crate::log) fn take(&mut self, segments: usize) -> Option<Vec<SegmentName>> {
        if self.left_until_listing.is_none() {
            self.left_until_listing = Some(segments);
            return None;
        }
        Some(std::mem::take(&mut self.names))
    }

    /// Returns the names whose files a pruning had no time to delete.
    pub(in crate::log) fn put_back(&mut self, names: impl IntoIterator<Item = SegmentName>) {
        self.names.extend(names);
    }
}
