//! Decides when a journal switches to larger files.
//!
//! Journal files are zero-filled before use, so full-size journals on a machine with many cores would take gigabytes and
//! delay the first startup. A journal can therefore start with small files. It requests larger ones when a file fills
//! up quickly, or when a batch is too large for the present size. The shard grants the request once it has reserved the
//! disk space that the next startup would need. If the request is denied, such batches get dedicated files, like those
//! that exceed the maximum size. A journal never shrinks, and keeps its size across restarts.
//!
//! Invariant: the file size is a power of two or the maximum size. Recovery does not depend on it, because each file's
//! header records the file's own length.

use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::limits::{JOURNAL_FILES, JOURNAL_FREE_SPACE_DIVISOR, max_ordinary_batch_bytes};

use super::Journal;

/// A journal requests larger files if its write rate fills a file in less than this time. A checkpoint is due after
/// every second file, so small files would cause frequent checkpoints.
const MIN_FILL_TIME: Duration = Duration::from_secs(1);
/// The factor by which files grow under load in one step. Appends may have to wait while the first larger file is
/// zero-filled, so the factor is moderate.
const GROWTH_FACTOR: u64 = 4;

/// Returns the file size in bytes with which a journal continues after a restart, between `initial` and `max`.
/// `lengths` are the lengths of its existing files, which include dedicated files for large batches.
pub fn resumed_file_bytes(initial: u64, max: u64, lengths: impl Iterator<Item = u64>) -> u64 {
    lengths.filter(|len| *len == max || *len < max && len.is_power_of_two()).fold(initial, u64::max)
}

/// The file sizes in bytes that a journal has requested. Zero means no request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GrowthRequest {
    /// The size that a waiting batch needs in order to share a file with others.
    for_batch: u64,
    /// The size that suits the write rate.
    for_load: u64,
}

impl GrowthRequest {
    /// Returns the file size to grant on a disk with `free_bytes`, or 0. A size is granted only if all `journals` could
    /// grow to it and still leave most of the space for records.
    pub(crate) fn affordable(self, free_bytes: u64, journals: usize) -> u64 {
        let limit = free_bytes / JOURNAL_FREE_SPACE_DIVISOR / (JOURNAL_FILES * journals) as u64;
        [self.for_batch, self.for_load].into_iter().filter(|bytes| *bytes <= limit).max().unwrap_or(0)
    }
}

/// The current and the requested file size of a journal.
pub(super) struct Growth {
    file_bytes: u64,
    max_file_bytes: u64,
    request: GrowthRequest,
    /// True if the last request was denied.
    is_denied: bool,
    /// When the journal began to write its current file.
    file_started: Instant,
}

impl Growth {
    pub(super) fn new(file_bytes: u64, max_file_bytes: u64, now: Instant) -> Growth {
        assert!(file_bytes <= max_file_bytes, "a journal must not start above its maximum size");
        Growth { file_bytes, max_file_bytes, request: GrowthRequest::default(), is_denied: false, file_started: now }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns true if files of the current size may hold an entry of `len` bytes.
    pub(super) fn fits(&self, len: usize) -> bool {
        len <= max_ordinary_batch_bytes(self.file_bytes)
    }

    /// Returns true if a batch has needed files of the current size. Such a batch may be waiting for the first of them.
    pub(super) fn is_for_batch(&self) -> bool {
        self.request.for_batch >= self.file_bytes
    }

    /// Records that the journal moves on to another file after writing `written` bytes to the current one.
    pub(super) fn on_file_filled(&mut self, written: u64, now: Instant) {
        let elapsed = now.since(std::mem::replace(&mut self.file_started, now));
        // A file from before the last growth step says little about the current size.
        let is_representative = written >= self.file_bytes / 2;
        if is_representative && elapsed < MIN_FILL_TIME {
            self.request.for_load = (self.file_bytes * GROWTH_FACTOR).min(self.max_file_bytes);
        }
    }
}

impl Journal {
    /// Requests ordinary files that can hold an entry of `len` bytes, if the maximum size allows that.
    pub(super) fn request_growth_for(&self, len: usize) {
        let growth = &mut self.state.borrow_mut().growth;
        if !growth.fits(len) && len <= max_ordinary_batch_bytes(growth.max_file_bytes) {
            let bytes = (2 * len as u64).next_power_of_two().min(growth.max_file_bytes);
            growth.request.for_batch = growth.request.for_batch.max(bytes);
        }
    }

    /// Returns true if an entry of `len` bytes needs a file of its own, because ordinary files are too small and will not
    /// grow for it. They do not grow during startup recovery.
    pub(super) fn is_large(&self, len: usize) -> bool {
        let state = self.state.borrow();
        let is_fixed = state.growth.is_denied || state.files.unbounded;
        len > max_ordinary_batch_bytes(if is_fixed { state.growth.file_bytes } else { state.growth.max_file_bytes })
    }

    /// Returns the pending request for larger files, if any. Answer it with [`Journal::grow`] or
    /// [`Journal::deny_growth`].
    pub(crate) fn growth_request(&self) -> Option<GrowthRequest> {
        let Growth { request, file_bytes, .. } = self.state.borrow().growth;
        (request.for_batch.max(request.for_load) > file_bytes).then_some(request)
    }

    /// Creates all further ordinary files with `file_bytes`.
    pub(crate) fn grow(&self, file_bytes: u64) {
        {
            let growth = &mut self.state.borrow_mut().growth;
            let is_valid = growth.file_bytes < file_bytes && file_bytes <= growth.max_file_bytes;
            assert!(is_valid, "journal files must only grow, and not beyond their maximum size");
            (growth.file_bytes, growth.is_denied) = (file_bytes, false);
        }
        tracing::debug!(dir = %self.config.dir.display(), file_bytes, "the journal switches to larger files");
        self.notify_files_changed();
    }

    /// Drops the pending request for larger files. Batches that are waiting for them get dedicated files instead.
    pub(crate) fn deny_growth(&self) {
        let mut state = self.state.borrow_mut();
        (state.growth.request, state.growth.is_denied) = (GrowthRequest::default(), true);
        drop(state);
        self.notify_files_changed();
    }
}
