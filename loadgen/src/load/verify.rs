//! Verifies consumed data: contiguous offsets, checksums, and each producer's records exactly once and in order.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use anyhow::{Result, bail, ensure};
use engine_client::metadata::Topic;
use wire::record::{BatchError, BatchView, Scratch, batches};

use super::lock;
use super::payload::{self, Stamped, Unverifiable};

/// Maximum decompressed size of a batch, in bytes.
const MAX_PLAIN_BYTES: usize = 256 << 20;
/// Maximum number of producers per partition whose sequence numbers the load generator's consumer tracks to verify
/// record order.
const MAX_PRODUCERS: usize = 1 << 16;

/// The way in which a consumed record's sequence number differs from the next one expected from its producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutOfOrder {
    /// The sequence number is higher than expected, so records are missing.
    Gap { expected: u64 },
    /// The sequence number is lower than expected, so the record is duplicated or reordered.
    Duplicate { expected: u64 },
}

/// Checks that the records consumed from one partition have consecutive sequence numbers for each producer.
#[derive(Debug, Default)]
struct Sequences {
    /// The next expected sequence number of each producer.
    next: BTreeMap<u64, u64>,
    /// Whether the partition is being consumed from offset 0. If so, the first record seen from each producer must have
    /// sequence number 0.
    complete: bool,
}

impl Sequences {
    fn check(&mut self, stamped: &Stamped) -> Result<(), OutOfOrder> {
        let first = if self.complete { 0 } else { stamped.sequence };
        let next = self.next.entry(stamped.producer).or_insert(first);
        let expected = *next;
        if stamped.sequence < expected {
            return Err(OutOfOrder::Duplicate { expected });
        }
        *next = stamped.sequence + 1;
        match stamped.sequence == expected {
            true => Ok(()),
            false => Err(OutOfOrder::Gap { expected }),
        }
    }
}

/// The verified part of a partition.
struct Cursor {
    partition: i32,
    /// The first offset that has not been verified.
    position: i64,
    sequences: Sequences,
}

/// One reading of a topic. The members of a group share it, so verification continues across rebalances.
pub(crate) struct Subscription {
    pub(crate) topic: Arc<Topic>,
    /// The number of verified records.
    pub(super) consumed: AtomicU64,
    cursors: BTreeMap<i32, Mutex<Cursor>>,
    /// The offset at which to stop reading each partition. Empty if there is no such limit.
    ends: BTreeMap<i32, i64>,
}

impl Subscription {
    /// Creates a subscription to the partitions in `starts`, at those offsets.
    pub(crate) fn new(topic: Arc<Topic>, starts: &BTreeMap<i32, i64>, ends: BTreeMap<i32, i64>) -> Arc<Subscription> {
        let cursor = |(&partition, &position)| {
            let sequences = Sequences { complete: position == 0, ..Sequences::default() };
            (partition, Mutex::new(Cursor { partition, position, sequences }))
        };
        Arc::new(Subscription { topic, consumed: 0.into(), cursors: starts.iter().map(cursor).collect(), ends })
    }

    pub(super) fn position(&self, partition: i32) -> i64 {
        lock(&self.cursors[&partition]).position
    }

    pub(super) fn has_end(&self) -> bool {
        !self.ends.is_empty()
    }

    pub(super) fn is_end(&self, partition: i32, position: i64) -> bool {
        self.ends.get(&partition).is_some_and(|&end| position >= end)
    }
}

/// The buffers for verifying batches.
pub(super) struct Verifier {
    scratch: Scratch,
    plain: Vec<u8>,
    failures: Vec<String>,
}

impl Verifier {
    pub(crate) fn new() -> Verifier {
        Verifier { scratch: Scratch::new(), plain: Vec::new(), failures: Vec::new() }
    }

    /// Verifies the records of `batch` that the subscription has not seen yet, and returns the failures. For each
    /// record that is intact, calls `on_record` with the header that loadgen wrote into its value, and the value's size
    /// in bytes. [`position_after`] must have accepted the batch.
    pub(crate) fn verify(
        &mut self,
        subscription: &Subscription,
        partition: i32,
        batch: &BatchView<'_>,
        mut on_record: impl FnMut(&Stamped, usize),
    ) -> Vec<String> {
        let mut cursor = lock(&subscription.cursors[&partition]);
        if let Err(error) = self.verify_batch(&mut cursor, batch, &mut on_record) {
            self.failures.push(format!("partition {partition}, batch at offset {}: {error:#}", batch.base_offset()));
            // The rest of the batch was skipped. Do not also report those records as missing.
            cursor.sequences = Sequences::default();
        }
        cursor.position = cursor.position.max(batch.last_offset() + 1);
        self.failures.drain(..).map(|failure| format!("topic {}, {failure}", subscription.topic.name)).collect()
    }

    fn verify_batch(
        &mut self,
        cursor: &mut Cursor,
        batch: &BatchView<'_>,
        on_record: &mut impl FnMut(&Stamped, usize),
    ) -> Result<()> {
        ensure!(batch.crc_ok(), "the batch's CRC is wrong");
        if batch.attributes().is_control() {
            return Ok(());
        }
        ensure!(cursor.sequences.next.len() < MAX_PRODUCERS, "cannot track more than {MAX_PRODUCERS} producers");
        for record in batch.records(&mut self.scratch, &mut self.plain, MAX_PLAIN_BYTES)? {
            let record = record?;
            let offset = batch.base_offset() + i64::from(record.offset_delta);
            if offset < cursor.position {
                continue;
            }
            let value = record.value.unwrap_or_default();
            let stamped = match payload::read(value) {
                Ok(stamped) => stamped,
                Err(Unverifiable::Foreign) => bail!(
                    "the record at offset {offset} was not written by loadgen, so its contents cannot be verified"
                ),
                Err(Unverifiable::Corrupt) => {
                    bail!("the record at offset {offset} is corrupt: its value fails loadgen's integrity check")
                }
            };
            let written_to = stamped.partition.unwrap_or(cursor.partition);
            ensure!(
                written_to == cursor.partition,
                "the record at offset {offset} was produced to partition {written_to}"
            );
            if let Err(violation) = cursor.sequences.check(&stamped) {
                self.failures.push(describe(cursor.partition, offset, &stamped, violation));
            }
            on_record(&stamped, value.len());
        }
        Ok(())
    }
}

fn describe(partition: i32, offset: i64, stamped: &Stamped, violation: OutOfOrder) -> String {
    let Stamped { producer, sequence, .. } = stamped;
    let (problem, expected) = match violation {
        OutOfOrder::Gap { expected } => (format!("{} records are missing before", sequence - expected), expected),
        OutOfOrder::Duplicate { expected } => ("duplicate or out of order".into(), expected),
    };
    format!(
        "partition {partition}, offset {offset}: {problem} sequence {sequence} of producer {producer:x}, expected {expected}"
    )
}

/// Returns the offset after the last complete batch in `records`. The first batch must contain `position`.
///
/// # Errors
/// If offsets are skipped or repeated, or `records` holds only a partial batch.
pub(super) fn position_after(records: &[u8], mut position: i64) -> Result<i64> {
    let before = position;
    for (whole, batch) in batches(records).enumerate() {
        let batch = match batch {
            Ok(batch) => batch,
            // A response may end with a partial batch.
            Err(BatchError::Truncated { need, .. }) if whole == 0 => {
                bail!("the fetch response has no whole batch; set --partition-max-bytes to {need} or more")
            }
            Err(BatchError::Truncated { .. }) => break,
            Err(error) => return Err(error.into()),
        };
        let (first, last) = (batch.base_offset(), batch.last_offset());
        let follows = if position == before { first <= position && last >= position } else { first == position };
        ensure!(follows, "received a batch with offsets {first} to {last}, expected offset {position}");
        position = last + 1;
    }
    Ok(position)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::record::BatchBuilder;

    fn stamped(producer: u64, sequence: u64) -> Stamped {
        Stamped { producer, partition: None, sequence, due_ns: 0 }
    }

    #[test]
    fn gaps_and_duplicates_are_detected_per_producer() {
        let mut sequences = Sequences { complete: true, ..Sequences::default() };
        assert_eq!(sequences.check(&stamped(1, 0)), Ok(()));
        assert_eq!(sequences.check(&stamped(2, 0)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 1)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 3)), Err(OutOfOrder::Gap { expected: 2 }));
        assert_eq!(sequences.check(&stamped(1, 4)), Ok(()), "a gap is reported only once");
        assert_eq!(sequences.check(&stamped(1, 4)), Err(OutOfOrder::Duplicate { expected: 5 }));
        assert_eq!(sequences.check(&stamped(1, 2)), Err(OutOfOrder::Duplicate { expected: 5 }));
        assert_eq!(
            sequences.check(&stamped(3, 1)),
            Err(OutOfOrder::Gap { expected: 0 }),
            "the producer's first record is missing"
        );
    }

    #[test]
    fn partial_read_accepts_any_first_sequence() {
        let mut sequences = Sequences::default();
        assert_eq!(sequences.check(&stamped(1, 70)), Ok(()));
        assert_eq!(sequences.check(&stamped(1, 72)), Err(OutOfOrder::Gap { expected: 71 }));
    }

    fn batch(base_offset: i64, records: usize) -> Vec<u8> {
        let mut builder = BatchBuilder::new().base_offset(base_offset);
        for _ in 0..records {
            builder.append(0, None, Some(b"value"), &[]);
        }
        builder.finish()
    }

    #[test]
    fn positions_follow_whole_batches_without_a_gap() {
        let response = [batch(10, 5), batch(15, 2), batch(17, 9)].concat();
        assert_eq!(position_after(&response, 10).unwrap(), 26);
        assert_eq!(position_after(&response, 12).unwrap(), 26, "the position may be inside the first batch");
        assert_eq!(
            position_after(&response[..response.len() - 1], 10).unwrap(),
            17,
            "a trailing partial batch is ignored"
        );
        assert_eq!(position_after(&[], 10).unwrap(), 10);
        for (first, second) in [(9, 16), (9, 13)] {
            let violation = [batch(first, 5), batch(second, 2)].concat();
            assert!(position_after(&violation, 10).is_err(), "{second} does not follow {first} to {}", first + 4);
        }
        assert!(position_after(&batch(11, 5), 10).is_err(), "the batch starts after the position");
        assert!(position_after(&batch(3, 5), 10).is_err(), "the batch ends before the position");
        assert!(position_after(&batch(10, 5)[..70], 10).is_err(), "no whole batch");
    }
}
