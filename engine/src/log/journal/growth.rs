//! Decides when a journal switches to larger files.
//!
//! Journal files are zero-filled before use, so full-size journals on a machine with many cores would take gigabytes and
//! delay the first startup. A journal can therefore start with small files. It requests larger ones when a file fills
//! up quickly, or when a batch is too large for the present size. The shard grants the request once it has reserved the
//! disk space that the next startup would need. A journal never shrinks, and keeps its size across restarts.
//!
//! Invariant: the file size is a power of two or the maximum size. Recovery does not depend on it, because each file's
//! header records the file's own length.

use std::time::Duration;

use super::Journal;
use crate::io::Instant;
use crate::limits::{JOURNAL_FILES, JOURNAL_FREE_SPACE_DIVISOR, max_ordinary_batch_bytes};

/// A journal requests larger files if its write rate fills a file in less than this time. A checkpoint is due after
/// every second file, so small files would cause frequent checkpoints.
const MIN_FILL_TIME: Duration = Duration::from_secs(10);
/// The factor by which files grow under load in one step. Appends may have to wait while the first larger file is
/// zero-filled, so the factor is moderate.
const GROWTH_FACTOR: u64 = 4;

/// Returns the file size in bytes with which a journal continues after a restart, between `initial` and `max`.
/// `lengths` are the lengths of its existing files, which include dedicated files for large batches.
pub(crate) fn resumed_file_bytes(initial: u64, max: u64, lengths: impl Iterator<Item = u64>) -> u64 {
    lengths.filter(|len| *len == max || *len < max && len.is_power_of_two()).fold(initial, u64::max)
}

/// The file sizes in bytes that a journal has requested. Zero means no request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GrowthRequest {
    /// The size without which a waiting batch cannot be appended.
    for_batch: u64,
    /// The size that suits the write rate.
    for_load: u64,
}

impl GrowthRequest {
    /// Returns the file size to grant on a disk with `free_bytes`, or 0. Growth for load is optional, so it is granted
    /// only if all `journals` could grow alike and still leave most of the space for records.
    pub(crate) fn affordable(self, free_bytes: u64, journals: usize) -> u64 {
        let per_file = free_bytes / JOURNAL_FILES as u64;
        let if_within = |bytes, limit| if bytes <= limit { bytes } else { 0 };
        let for_load = if_within(self.for_load, per_file / JOURNAL_FREE_SPACE_DIVISOR / journals as u64);
        // The startup reserve can take as much space as the journal itself.
        for_load.max(if_within(self.for_batch, per_file / 2))
    }
}

/// The current and the requested file size of a journal.
pub(super) struct Growth {
    file_bytes: u64,
    max_file_bytes: u64,
    request: GrowthRequest,
    /// When the journal began to write its current file.
    file_started: Instant,
}

impl Growth {
    pub(super) fn new(file_bytes: u64, max_file_bytes: u64, now: Instant) -> Growth {
        assert!(file_bytes <= max_file_bytes, "a journal must not start above its maximum size");
        Growth { file_bytes, max_file_bytes, request: GrowthRequest::default(), file_started: now }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns true if files of the current size may hold an entry of `len` bytes.
    pub(super) fn fits(&self, len: usize) -> bool {
        len <= max_ordinary_batch_bytes(self.file_bytes)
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
    /// Requests files that can hold an ordinary entry of `len` bytes. Startup recovery grows the journal at once,
    /// because the space for the next startup is reserved only afterwards.
    pub(super) fn request_growth_for(&self, len: usize) {
        let mut state = self.state.borrow_mut();
        if state.growth.fits(len) {
            return;
        }
        let bytes = (2 * len as u64).next_power_of_two().min(state.growth.max_file_bytes);
        state.growth.request.for_batch = state.growth.request.for_batch.max(bytes);
        if state.files.unbounded {
            drop(state);
            self.grow(bytes);
        }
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
            growth.file_bytes = file_bytes;
        }
        tracing::debug!(dir = %self.config.dir.display(), file_bytes, "the journal switches to larger files");
        self.work_notify.notify();
    }

    /// Drops the pending request for larger files. Batches that are still waiting repeat their request.
    pub(crate) fn deny_growth(&self) {
        self.state.borrow_mut().growth.request = GrowthRequest::default();
        self.work_notify.notify();
    }
}
