//! The decoded form of records, and the limits within which a reader asks for it (schema registry G20).
//!
//! Decoding can take long and can multiply the size of a record. A decoder therefore does as many records as its limits
//! allow, and the reader leaves the others for the next poll or page.

use std::fmt;
use std::time::{Duration, Instant};

use records::{Record, RecordFilter};

use super::clock::now;
use super::error::AdminResult;

/// A poll or a page begins to decode no further record after this time.
const DECODING_TIME: Duration = Duration::from_secs(2);
/// A search decodes this many records before it drops those that do not match.
const SEARCH_WINDOW: usize = 256;

/// Reserves memory for the next allocations of a request.
pub(crate) type Reserve<'a> = &'a dyn Fn(usize) -> AdminResult<()>;

/// The limits of one call of [`RecordDecoder::decode`].
#[derive(Clone, Copy)]
pub(crate) struct DecodingLimits<'a> {
    pub deadline: Instant,
    /// The memory of the decoded forms. The last few records may exceed it.
    pub max_bytes: usize,
    pub reserve: Reserve<'a>,
}

/// Converts the keys and values that name a schema to JSON.
pub(crate) trait RecordDecoder: Send + Sync {
    /// Returns true if the key or the value names a schema. It is cheap, and asks no registry.
    fn is_framed(&self, record: &wire::record::Record<'_>) -> bool;

    /// Sets the decoded forms of the leading records, and returns their number. That is at least one, unless `records`
    /// is empty. A key or a value that cannot be decoded gets the reason.
    fn decode(&self, records: &mut [Record], limits: DecodingLimits<'_>) -> AdminResult<usize>;

    /// Gives `reason` to each key and value of `records` that names a schema and has not been decoded.
    fn skip(&self, records: &mut [Record], reason: &str);
}

impl fmt::Debug for dyn RecordDecoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordDecoder")
    }
}

/// The records that a search has dropped although it could compare only their bytes.
#[derive(Debug, Default)]
pub(crate) struct Undecoded {
    count: usize,
    first_reason: Option<String>,
}

impl Undecoded {
    pub(crate) fn add(&mut self, other: &Undecoded) {
        self.count += other.count;
        self.first_reason = self.first_reason.take().or_else(|| other.first_reason.clone());
    }

    /// Returns a warning for the user, or `None` if there is no such record.
    pub(crate) fn warning(&self) -> Option<String> {
        let reason = self.first_reason.as_ref()?.trim_end_matches('.');
        Some(format!("{} of the records could not be decoded, and were searched as bytes: {reason}.", self.count))
    }

    fn note(&mut self, record: &Record) {
        let mut decoded = record.value_decoded.iter().chain(&record.key_decoded);
        if let Some(reason) = decoded.find_map(|it| it.error.as_ref()) {
            self.count += 1;
            self.first_reason.get_or_insert_with(|| reason.clone());
        }
    }
}

/// The result of [`decode_and_filter`].
#[derive(Default)]
pub(super) struct Filtered {
    pub matching: Vec<Record>,
    pub undecoded: Undecoded,
    /// The records after the last one that the limits allowed.
    pub rest: Vec<Record>,
}

/// Decodes the leading `records`, and applies `filter` to them, until the matching ones occupy about `max_bytes`.
pub(super) fn decode_and_filter(
    decoder: &dyn RecordDecoder,
    filter: &RecordFilter,
    mut records: Vec<Record>,
    max_bytes: usize,
    reserve: Reserve<'_>,
) -> AdminResult<Filtered> {
    let mut limits = DecodingLimits { deadline: now() + DECODING_TIME, max_bytes, reserve };
    let mut filtered = Filtered::default();
    let mut done = 0;
    while done < records.len() && (done == 0 || limits.max_bytes > 0 && now() < limits.deadline) {
        let end = records.len().min(done + SEARCH_WINDOW);
        let count = decoder.decode(&mut records[done..end], limits)?;
        reserve((filtered.matching.len() + count) * size_of::<Record>())?;
        for record in records[done..done + count].iter_mut().map(std::mem::take) {
            if filter.matches_decoded(&record) {
                limits.max_bytes = limits.max_bytes.saturating_sub(record.decoded_bytes());
                filtered.matching.push(record);
            } else if filter.reads_content() {
                filtered.undecoded.note(&record);
            }
        }
        done += count;
    }
    records.drain(..done);
    Ok(Filtered { rest: records, ..filtered })
}

/// Decodes the records that have been selected for a page. Removes and returns those whose decoded forms exceed
/// `max_bytes`. If the time is over instead, the remaining records stay, so that a slow record hides no other.
pub(super) fn decode_page(
    decoder: &dyn RecordDecoder,
    records: &mut Vec<Record>,
    max_bytes: usize,
    reserve: Reserve<'_>,
) -> AdminResult<Vec<Record>> {
    let deadline = now() + DECODING_TIME;
    let count = decoder.decode(records, DecodingLimits { deadline, max_bytes, reserve })?;
    if now() < deadline {
        return Ok(records.split_off(count));
    }
    decoder.skip(&mut records[count..], "The records before this one have used up the time for decoding");
    Ok(Vec::new())
}
