//! Filters the records of a batch for log compaction. The caller decides which records to keep.
//!
//! As in Kafka's `MemoryRecords.filterTo`, retained records keep their offsets, and the batch keeps its base offset,
//! last offset, producer and sequence. A batch with tombstones stores its delete horizon in the base timestamp field
//! (KIP-534).

use super::batch::{self, BatchView, HEADER_SIZE, TimestampType};
use super::builder::BatchBuilder;
use super::compression::{Codec, CompressionError, Scratch, decompress_yielding};
use super::record::{Malformed, Record, Records};

/// The remainder of a batch after log compaction has filtered its records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Retained {
    /// Compaction kept every record and left the batch unchanged.
    Whole,
    /// Compaction rewrote the batch. Holds the new batch, with the records that were kept.
    Part(Vec<u8>),
    /// Compaction kept none of the batch's records.
    Nothing,
}

/// An error in reading the records of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// Decompression failed or exceeded the size limit.
    #[error(transparent)]
    Compression(#[from] CompressionError),
    /// A record is malformed.
    #[error(transparent)]
    Record(#[from] Malformed),
}

/// Scans and filters the records of batches for log compaction, reusing its buffers between batches.
///
/// Its methods periodically pass the number of newly processed bytes to an `on_progress` callback, so that the caller
/// can yield to other tasks.
#[derive(Debug, Default)]
pub struct BatchFilter {
    scratch: Scratch,
    plain: Vec<u8>,
}

/// Number of record bytes that log compaction processes in one step. After each step it calls a progress callback,
/// which may yield to other tasks.
const STEP_BYTES: usize = 32 << 10;

/// The number of record bytes that compaction has processed since it last called its progress callback. That callback
/// lets the caller yield to other tasks.
#[derive(Default)]
struct UnreportedBytes(usize);

impl UnreportedBytes {
    async fn add(&mut self, record: &Record<'_>, on_progress: &impl AsyncFn(usize)) {
        self.0 += record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len) + record.headers.len() + 1;
        if self.0 >= STEP_BYTES {
            on_progress(std::mem::take(&mut self.0)).await;
        }
    }
}

impl BatchFilter {
    /// Calls `visit` with each record and its offset.
    ///
    /// # Errors
    /// Returns [`Unreadable`] if the batch is malformed or decompresses to more than `cap` bytes.
    pub async fn for_each(
        &mut self,
        batch: &BatchView<'_>,
        cap: usize,
        on_progress: &impl AsyncFn(usize),
        mut visit: impl FnMut(&Record<'_>, i64),
    ) -> Result<(), Unreadable> {
        let mut unreported = UnreportedBytes::default();
        for record in self.records(batch, cap, on_progress).await? {
            let record = record?;
            unreported.add(&record, on_progress).await;
            visit(&record, batch.base_offset() + i64::from(record.offset_delta));
        }
        Ok(())
    }

    async fn records<'s>(
        &'s mut self,
        batch: &BatchView<'s>,
        cap: usize,
        on_progress: &impl AsyncFn(usize),
    ) -> Result<Records<'s>, CompressionError> {
        let codec = batch.attributes().codec().ok_or(CompressionError::UnknownCodec)?;
        let section = match codec {
            Codec::None => batch.records_section(),
            codec => {
                decompress_yielding(
                    codec,
                    batch.records_section(),
                    cap,
                    &mut self.scratch,
                    &mut self.plain,
                    on_progress,
                )
                .await?;
                &self.plain
            }
        };
        Ok(Records::new(section, batch.record_count()))
    }

    /// Filters `batch` for log compaction, keeping the records for which `keep` returns true.
    ///
    /// If `horizon_ms` is given, it becomes the batch's delete horizon, the time after which tombstones may be removed.
    /// An existing delete horizon is never replaced.
    ///
    /// # Errors
    /// See [`BatchFilter::for_each`].
    pub async fn retain(
        &mut self,
        batch: &BatchView<'_>,
        cap: usize,
        on_progress: &impl AsyncFn(usize),
        horizon_ms: Option<i64>,
        mut keep: impl FnMut(&Record<'_>, i64) -> bool,
    ) -> Result<Retained, Unreadable> {
        let codec = batch.attributes().codec().ok_or(CompressionError::UnknownCodec)?;
        let horizon_ms = horizon_ms.filter(|_| batch.delete_horizon_ms().is_none());
        let mut builder = BatchBuilder::from_header(batch, codec);
        if let Some(horizon_ms) = horizon_ms.or(batch.delete_horizon_ms()) {
            builder = builder.delete_horizon(horizon_ms);
        }
        let (mut all, mut unreported) = (true, UnreportedBytes::default());
        for record in self.records(batch, cap, on_progress).await? {
            let record = record?;
            unreported.add(&record, on_progress).await;
            let delta = record.offset_delta;
            if !keep(&record, batch.base_offset() + i64::from(delta)) {
                all = false;
                continue;
            }
            let timestamp = batch.base_timestamp().wrapping_add(record.timestamp_delta);
            builder.append_record(timestamp, &record);
        }
        Ok(match all && horizon_ms.is_none() {
            true => Retained::Whole,
            false if builder.is_empty() => Retained::Nothing,
            false => Retained::Part(restore_header(batch, builder.finish_yielding(on_progress).await)),
        })
    }
}

/// Returns an empty batch that preserves the producer, sequence numbers and offsets of `batch`.
pub fn without_records(batch: &BatchView<'_>) -> Vec<u8> {
    let bytes = BatchBuilder::from_header(batch, Codec::None).finish();
    assert_eq!(bytes.len(), HEADER_SIZE, "an empty batch must consist of only a header");
    restore_header(batch, bytes)
}

/// Completes the header of `bytes`, a batch that compaction rebuilt from the original `batch`.
///
/// It copies the original's last offset and updates the length and CRC. If the rebuilt batch is empty or uses
/// LogAppendTime, it also copies the original's maximum timestamp.
fn restore_header(batch: &BatchView<'_>, mut bytes: Vec<u8>) -> Vec<u8> {
    batch::put(&mut bytes, batch::LAST_OFFSET_DELTA, batch.last_offset_delta().to_be_bytes());
    let is_empty = bytes.len() == HEADER_SIZE;
    if is_empty || batch.attributes().timestamp_type() == TimestampType::LogAppendTime {
        batch::put(&mut bytes, batch::MAX_TIMESTAMP, batch.max_timestamp().to_be_bytes());
    }
    batch::seal(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::record::Codec;

    async fn never_yield(_: usize) {}

    fn batch(codec: Codec) -> Vec<u8> {
        let mut builder = BatchBuilder::new().codec(codec).base_offset(100).producer(7, 3, 20);
        for number in 0..10u8 {
            let value = (number % 3 != 0).then(|| vec![number; 50]);
            let headers: &[(&[u8], Option<&[u8]>)] =
                if number == 4 { &[(b"h", None), (b"i", Some(b"j"))] } else { &[] };
            builder.append(1_000 + i64::from(number), Some(&[number]), value.as_deref(), headers);
        }
        builder.finish()
    }

    type Seen = (i64, i64, Option<Vec<u8>>, Option<Vec<u8>>, usize);

    fn records(bytes: &[u8]) -> Vec<Seen> {
        let view = BatchView::parse(bytes).expect("the batch must parse");
        assert!(view.crc_ok());
        let mut seen = Vec::new();
        let time = |record: &Record<'_>| view.base_timestamp() + record.timestamp_delta;
        let own = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
        let mut visit = |record: &Record<'_>, offset| {
            seen.push((offset, time(record), own(record.key), own(record.value), record.headers().count()));
        };
        block_on(BatchFilter::default().for_each(&view, 1 << 20, &never_yield, &mut visit))
            .expect("the records must be readable");
        seen
    }

    #[test]
    fn retained_records_keep_content_and_offsets() {
        for codec in Codec::ALL {
            let original = batch(codec);
            let view = BatchView::parse(&original).expect("the batch must parse");
            let mut filter = BatchFilter::default();
            assert_eq!(block_on(filter.retain(&view, 1 << 20, &never_yield, None, |_, _| true)), Ok(Retained::Whole));
            assert_eq!(
                block_on(filter.retain(&view, 1 << 20, &never_yield, None, |_, _| false)),
                Ok(Retained::Nothing)
            );
            let expected: Vec<_> = records(&original).into_iter().filter(|record| record.0 % 2 == 0).collect();
            for horizon in [None, Some(77_000)] {
                let Ok(Retained::Part(part)) =
                    block_on(filter.retain(&view, 1 << 20, &never_yield, horizon, |_, offset| offset % 2 == 0))
                else {
                    panic!("expected a rewritten batch");
                };
                assert_eq!(records(&part), expected, "{codec:?}");
                let left = BatchView::parse(&part).expect("the batch must parse");
                let same = |view: &BatchView<'_>| {
                    (
                        view.base_offset(),
                        view.last_offset(),
                        view.producer_id(),
                        view.base_sequence(),
                        view.last_sequence(),
                    )
                };
                assert_eq!((same(&left), left.delete_horizon_ms()), (same(&view), horizon));
                assert_eq!((left.max_timestamp(), left.attributes().codec()), (1_008, Some(codec)));
                // A later compaction must not change an existing delete horizon.
                let again =
                    block_on(filter.retain(&left, 1 << 20, &never_yield, Some(99_000), |_, offset| offset != 100))
                        .expect("the records must be readable");
                let Retained::Part(again) = again else { panic!("expected a rewritten batch") };
                assert_eq!(records(&again), expected[1..]);
                let moved = BatchView::parse(&again).expect("the batch must parse").delete_horizon_ms();
                assert_eq!(moved, Some(horizon.unwrap_or(99_000)));
            }
        }
    }

    #[test]
    fn empty_batch_keeps_producer_metadata() {
        let original = batch(Codec::Zstd);
        let view = BatchView::parse(&original).expect("the batch must parse");
        let empty = without_records(&view);
        let left = BatchView::parse(&empty).expect("the batch must parse");
        assert!(left.crc_ok() && records(&empty).is_empty());
        assert_eq!((left.base_offset(), left.last_offset(), left.last_sequence()), (100, 109, 29));
        assert_eq!((left.producer_id(), left.producer_epoch(), left.max_timestamp()), (7, 3, 1_009));
    }

    #[test]
    fn batch_over_decompression_limit_is_unreadable() {
        let original = batch(Codec::Gzip);
        let view = BatchView::parse(&original).expect("the batch must parse");
        let result = block_on(BatchFilter::default().retain(&view, 100, &never_yield, None, |_, _| true));
        assert!(matches!(result, Err(Unreadable::Compression(_))));
    }
}
