//! Unpacks batches for compaction within the core's memory, or else with a permit of the node's allowance.
//!
//! The decompressed size of a batch is not known in advance. A batch is therefore first unpacked up to the size that
//! needs no permit, and again with a permit if it is larger.

use engine_runtime::limits::MIN_CLEANED_BATCH_BYTES;
use engine_runtime::memory::{MemoryBudget, Permit};
use wire::record::{BatchFilter, BatchView, Codec, CompressionError, Record, Retained, Unreadable};

/// The records of a batch are held this many times: unpacked, filtered, and as the new batch.
const COPIES: usize = 3;

/// A [`BatchFilter`] that reserves its memory.
pub(super) struct Unpacker {
    filter: BatchFilter,
    memory: MemoryBudget,
    max_batch_bytes: usize,
    /// The permit for the current batch.
    granted: Option<Permit>,
}

impl Unpacker {
    /// Creates an unpacker for batches that decompress to at most `max_batch_bytes`.
    pub(super) fn new(memory: &MemoryBudget, max_batch_bytes: usize) -> Unpacker {
        Unpacker { filter: BatchFilter::default(), memory: memory.clone(), max_batch_bytes, granted: None }
    }

    /// Like [`BatchFilter::for_each`].
    pub(super) async fn for_each(
        &mut self,
        batch: &BatchView<'_>,
        on_progress: &impl AsyncFn(usize),
        mut visit: impl FnMut(&Record<'_>, i64),
    ) -> Result<(), Unreadable> {
        self.unpack(batch, async |filter, cap| filter.for_each(batch, cap, on_progress, &mut visit).await).await
    }

    /// Like [`BatchFilter::retain`], without a new delete horizon.
    pub(super) async fn retain(
        &mut self,
        batch: &BatchView<'_>,
        on_progress: &impl AsyncFn(usize),
        mut keep: impl FnMut(&Record<'_>, i64) -> bool,
    ) -> Result<Retained, Unreadable> {
        self.unpack(batch, async |filter, cap| filter.retain(batch, cap, on_progress, None, &mut keep).await).await
    }

    /// Sets the delete horizon of a marker, or of a batch that [`Unpacker::retain`] has just kept.
    pub(super) async fn set_horizon(
        &mut self,
        batch: &BatchView<'_>,
        on_progress: &impl AsyncFn(usize),
        horizon_ms: i64,
    ) -> Result<Retained, Unreadable> {
        self.filter.retain(batch, self.max_batch_bytes, on_progress, Some(horizon_ms), |_, _| true).await
    }

    /// Frees the memory of an oversized batch. Call this after each batch, once its result is written.
    pub(super) fn finish_batch(&mut self) {
        if self.granted.is_some() {
            self.filter = BatchFilter::default();
            self.granted = None;
        }
    }

    /// Calls `run` with a limit on the decompressed size. `run` visits no record if the batch exceeds that limit.
    async fn unpack<T>(
        &mut self,
        batch: &BatchView<'_>,
        mut run: impl AsyncFnMut(&mut BatchFilter, usize) -> Result<T, Unreadable>,
    ) -> Result<T, Unreadable> {
        self.finish_batch();
        let window = batch.decompression_bytes();
        let ordinary = self.memory.oversized_bytes();
        if batch.total_size() <= ordinary && window <= self.memory.oversized_codec_bytes() {
            match run(&mut self.filter, ordinary.min(self.max_batch_bytes)).await {
                Err(Unreadable::Compression(CompressionError::TooLarge(_))) if ordinary < self.max_batch_bytes => {}
                result => return result,
            }
        }
        let allowance = self.memory.allowance();
        let available = allowance.max_for(batch.bytes());
        let (window, cap) = if batch.attributes().codec() == Some(Codec::None) {
            if batch.total_size() > (available / COPIES).max(MIN_CLEANED_BATCH_BYTES) {
                return Err(CompressionError::TooLarge(available / COPIES).into());
            }
            (0, batch.total_size())
        } else {
            // The window fills only as far as the output.
            let cap = self.max_batch_bytes.min((available / (COPIES + 1)).max(MIN_CLEANED_BATCH_BYTES));
            (window.min(cap), cap)
        };
        self.granted = Some(allowance.acquire_for(batch.bytes(), window + COPIES * cap).await);
        run(&mut self.filter, cap).await
    }

    /// Returns true if the batches `read`, or the work on one of them, hold a permit of the node's allowance.
    pub(super) fn holds_permit(&self, read: &[u8]) -> bool {
        self.granted.is_some() || self.memory.allowance().covers(read)
    }
}
