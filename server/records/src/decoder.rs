//! Collects the records of fetched batches.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use wire::protocol::messages::fetch::PartitionData;
use wire::record::control::parse_marker;
use wire::record::{BatchError, BatchView, CompressionError, Scratch, TimestampType, batches};

use crate::filter::RecordFilter;
use crate::record::{Data, Header, Record};

/// The limit for one decompressed batch.
const MAX_BATCH_BYTES: usize = 256 << 20;
/// The first limit for decompression. It doubles while a batch does not fit, so that memory is reserved as needed.
const MIN_PLAIN_BYTES: usize = 128 << 10;
/// The memory for decompression, as a multiple of its limit: a growing buffer, and the window of the codec.
const DECOMPRESSION_FACTOR: usize = 3;

/// Reserves the memory for the next allocations, or returns the reason why it is not available.
type Reserve<'a> = &'a dyn Fn(usize) -> Result<(), String>;
/// Returns true if a record's key or value names a schema.
type IsFramed<'a> = &'a dyn Fn(&wire::record::Record<'_>) -> bool;

/// The reason why a batch cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The batch is invalid.
    Corrupt(String),
    /// A reservation has failed.
    Overloaded(String),
}

/// One partition's part of a fetch response.
#[derive(Default)]
pub struct Fetched {
    /// The last one may be cut.
    pub batches: Vec<u8>,
    /// The first offset and the producer id of each aborted transaction that overlaps the batches.
    aborted: BTreeSet<(i64, i64)>,
    /// The offset up to which the client could read.
    pub readable_end: i64,
    /// The throttle time of the whole response.
    pub throttle: Duration,
}

impl Fetched {
    /// Returns the part of a partition that a response omits.
    pub fn empty(throttle: Duration) -> Fetched {
        Fetched { throttle, ..Fetched::default() }
    }

    /// Copies a partition's part.
    pub fn new(data: &PartitionData<'_>, is_read_committed: bool, throttle: Duration) -> Fetched {
        let slices: Vec<&[u8]> = data.records.iter().flat_map(|records| records.slices()).collect();
        let aborted = data.aborted_transactions.iter().flatten().map(|it| (it.first_offset, it.producer_id));
        let readable_end = if is_read_committed { data.last_stable_offset } else { data.high_watermark };
        Fetched { batches: slices.concat(), aborted: aborted.collect(), readable_end, throttle }
    }
}

fn corrupt(reason: impl ToString) -> DecodeError {
    DecodeError::Corrupt(reason.to_string())
}

/// Collects the matching records of one poll.
pub struct BatchDecoder<'a> {
    filter: &'a RecordFilter,
    /// If set, the records that name a schema are also collected if only their decoded form can match.
    pub is_framed: Option<IsFramed<'a>>,
    /// True once such a record has been collected.
    pub has_framed_records: bool,
    /// The value of [`Record::topic`] for the next records.
    pub topic: Option<String>,
    /// The next records are skipped if they are below this offset.
    pub min_offset: i64,
    /// The bytes that may still be collected.
    budget: usize,
    reserve: Reserve<'a>,
    /// The size of a decompressed batch for which memory is reserved.
    plain_limit: usize,
    /// The result.
    pub records: Vec<Record>,
}

impl<'a> BatchDecoder<'a> {
    /// Creates a decoder whose records occupy at most `budget` bytes, plus one record.
    pub fn new(filter: &'a RecordFilter, budget: usize, reserve: Reserve<'a>) -> BatchDecoder<'a> {
        BatchDecoder {
            filter,
            is_framed: None,
            has_framed_records: false,
            topic: None,
            min_offset: 0,
            budget,
            reserve,
            plain_limit: 0,
            records: Vec::new(),
        }
    }

    /// Collects the records of `fetched` within `range` until the budget is spent, and advances `range`.
    ///
    /// A producer's transactional batches are aborted from the first offset of one of its aborted transactions up to
    /// its next abort marker (KIP-98). The broker lists aborted transactions only for a `read_committed` fetch.
    ///
    /// # Errors
    /// If a batch is corrupt or does not fit into the memory. `range` then begins at that batch, or within it.
    pub fn decode(&mut self, mut fetched: Fetched, partition: i32, range: &mut Range<i64>) -> Result<(), DecodeError> {
        let (mut aborting, mut scratch, mut plain) = (BTreeSet::new(), Scratch::new(), Vec::new());
        for batch in batches(&fetched.batches) {
            let batch = match batch {
                // A broker may cut the last batch at the size limit.
                Err(BatchError::Truncated { .. }) => break,
                _ if self.budget == 0 || range.is_empty() => break,
                Ok(batch) if batch.crc_ok() => batch,
                Ok(_) => return Err(corrupt("its checksum is wrong")),
                Err(error) => return Err(corrupt(error)),
            };
            while fetched.aborted.first().is_some_and(|(first_offset, _)| *first_offset <= batch.last_offset()) {
                aborting.extend(fetched.aborted.pop_first().map(|(_, producer_id)| producer_id));
            }
            if batch.attributes().is_control() {
                if parse_marker(&batch).ok().flatten().is_some_and(|marker| !marker.committed) {
                    aborting.remove(&batch.producer_id());
                }
            } else if !(batch.attributes().is_transactional() && aborting.contains(&batch.producer_id())) {
                let records = loop {
                    match batch.records(&mut scratch, &mut plain, self.plain_limit) {
                        Err(CompressionError::TooLarge(_)) if self.plain_limit < MAX_BATCH_BYTES => {
                            self.raise_limit()?
                        }
                        records => break records.map_err(corrupt)?,
                    }
                };
                for record in records {
                    let record = record.map_err(corrupt)?;
                    let offset = batch.base_offset().wrapping_add(record.offset_delta.into());
                    if !range.contains(&offset) || offset < self.min_offset {
                        continue;
                    }
                    if self.budget == 0 {
                        return Ok(());
                    }
                    let is_framed = self.is_framed.is_some_and(|is_framed| is_framed(&record));
                    if is_framed && self.filter.matches_headers(&record) || self.filter.matches(&record) {
                        self.has_framed_records |= is_framed;
                        let bytes = owned_bytes(&record) + self.topic.as_ref().map_or(0, String::len);
                        (self.reserve)(bytes).map_err(DecodeError::Overloaded)?;
                        self.budget = self.budget.saturating_sub(bytes);
                        let topic = self.topic.clone();
                        self.records.push(Record { topic, ..to_owned(&batch, &record, partition, offset) });
                    }
                    range.start = offset + 1;
                }
            }
            range.start = range.start.max(batch.last_offset().saturating_add(1));
        }
        Ok(())
    }

    fn raise_limit(&mut self) -> Result<(), DecodeError> {
        let more = self.plain_limit.max(MIN_PLAIN_BYTES);
        (self.reserve)(more * DECOMPRESSION_FACTOR).map_err(DecodeError::Overloaded)?;
        self.plain_limit += more;
        Ok(())
    }
}

/// Returns [`Record::memory_bytes`] for the copy of `record`.
fn owned_bytes(record: &wire::record::Record<'_>) -> usize {
    let length = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
    let headers = record.headers().map(|(name, value)| size_of::<Header>() + name.len() + length(value));
    size_of::<Record>() + length(record.key) + length(record.value) + headers.sum::<usize>()
}

fn to_owned(batch: &BatchView<'_>, record: &wire::record::Record<'_>, partition: i32, offset: i64) -> Record {
    let timestamp = match batch.attributes().timestamp_type() {
        TimestampType::LogAppendTime => batch.max_timestamp(),
        TimestampType::CreateTime => batch.base_timestamp().wrapping_add(record.timestamp_delta),
    };
    // Spare capacity would exceed the reservation of `owned_bytes`.
    let mut headers = Vec::with_capacity(record.headers().count());
    headers.extend(record.headers().map(|(key, value)| Header { key: key.into(), value: value.map(Data::from) }));
    Record {
        partition: Some(partition),
        offset: Some(offset),
        timestamp: Some(timestamp),
        key: record.key.map(Data::from),
        value: record.value.map(Data::from),
        headers,
        ..Record::default()
    }
}

#[cfg(test)]
mod tests {
    use wire::record::batch::set_base_offset;
    use wire::record::control::{EndTransactionMarker, end_transaction_marker};
    use wire::record::{BatchBuilder, Codec};

    use super::*;

    /// Producer 1 aborts offsets 0 and 1 and commits 5 and 6. Producer 2 commits 2 and 3.
    fn transactions() -> Fetched {
        let data = |producer_id| {
            let mut builder = BatchBuilder::new().producer(producer_id, 0, 0).transactional(true);
            (0..2).for_each(|_| builder.append(0, None, Some(b"v"), &[]));
            builder.finish()
        };
        let marker = |producer_id, committed| {
            end_transaction_marker(
                &EndTransactionMarker { committed, producer_id, producer_epoch: 0, coordinator_epoch: 0 },
                0,
            )
        };
        let log = [
            (0, data(1)),
            (2, data(2)),
            (4, marker(1, false)),
            (5, data(1)),
            (7, marker(1, true)),
            (8, marker(2, true)),
        ];
        let batches = log.map(|(offset, mut batch)| {
            set_base_offset(&mut batch, offset);
            batch
        });
        Fetched { batches: batches.concat(), aborted: BTreeSet::from([(0, 1)]), readable_end: 9, ..Fetched::default() }
    }

    fn offsets(fetched: Fetched, range: &mut Range<i64>, budget: usize) -> Result<Vec<i64>, DecodeError> {
        let filter = RecordFilter::default();
        let mut decoder = BatchDecoder::new(&filter, budget, &|_| Ok(()));
        decoder.decode(fetched, 0, range)?;
        Ok(decoder.records.iter().filter_map(|record| record.offset).collect())
    }

    #[test]
    fn aborted_records_and_markers_are_omitted() {
        let mut range = 0..9;
        assert_eq!(offsets(transactions(), &mut range, usize::MAX).unwrap(), [2, 3, 5, 6]);
        assert!(range.is_empty());
        assert_eq!(offsets(transactions(), &mut (3..6), usize::MAX).unwrap(), [3, 5]);
    }

    #[test]
    fn a_small_budget_loses_no_record() {
        let mut range = 0..9;
        let polls: Vec<_> = (0..4).map(|_| offsets(transactions(), &mut range, 1).unwrap()).collect();
        assert_eq!(polls, [[2], [3], [5], [6]]);
    }

    #[test]
    fn the_headers_of_a_record_fit_into_its_reservation() {
        let mut builder = BatchBuilder::new();
        builder.append(0, None, None, &vec![(&b""[..], None); 1_025]);
        let filter = RecordFilter::default();
        let reserved = std::cell::Cell::new(0);
        let reserve = |bytes| {
            reserved.set(bytes);
            Ok(())
        };
        let mut decoder = BatchDecoder::new(&filter, 1, &reserve);
        decoder.decode(Fetched { batches: builder.finish(), ..Fetched::default() }, 0, &mut (0..1)).unwrap();
        assert!(decoder.records[0].headers.capacity() * size_of::<Header>() <= reserved.get());
    }

    #[test]
    fn a_compressed_batch_expands_only_into_reserved_memory() {
        for codec in Codec::ALL.into_iter().filter(|codec| *codec != Codec::None) {
            let mut builder = BatchBuilder::new().codec(codec);
            builder.append(0, None, Some(&vec![0; 1 << 20]), &[]);
            let (batches, filter) = (builder.finish(), RecordFilter::default());
            let decode_within = |limit: usize| {
                let left = std::cell::Cell::new(limit);
                let reserve = |bytes| left.get().checked_sub(bytes).map(|rest| left.set(rest)).ok_or_else(String::new);
                let fetched = Fetched { batches: batches.clone(), ..Fetched::default() };
                BatchDecoder::new(&filter, 1, &reserve).decode(fetched, 0, &mut (0..1))
            };
            let refused = DecodeError::Overloaded(String::new());
            assert_eq!((decode_within(4 << 20), decode_within(8 << 20)), (Err(refused), Ok(())), "{codec:?}");
        }
    }

    #[test]
    fn a_cut_batch_is_left_for_later_and_a_corrupt_one_is_an_error() {
        let (mut cut, mut range) = (transactions(), 0..9);
        cut.batches.pop();
        assert_eq!((offsets(cut, &mut range, usize::MAX).unwrap().len(), range.start), (4, 8));
        let mut flipped = transactions();
        *flipped.batches.last_mut().unwrap() ^= 1;
        assert!(offsets(flipped, &mut (0..9), usize::MAX).is_err());
    }
}
