//! Parsing of the individual records in a batch, after decompression.
//!
//! A record (Kafka's `DefaultRecord`) consists of a varint length, an unused attributes byte, a varlong timestamp
//! delta, a varint offset delta, the key, the value, a varint header count and the headers. Keys and values have a
//! varint length prefix, -1 for null. A header is a non-null key and a value.
//!
//! The parser is generic over a `Source`: from a slice it returns subslices, and from a decompressing stream it
//! returns only the numeric fields and the schema ids. Its functions are always inlined, so that the loop over a slice makes no calls and
//! keeps its position in registers.
//!
//! Invariant: the fields of a returned record exactly fill its declared length.

use thiserror::Error;

use super::compression::{MAX_LOOKAHEAD, Stream, StreamError};
use super::schema_ids::Skipped;

/// A format error in the records section of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Malformed {
    /// The batch's data ends in the middle of a record, or holds fewer records than the batch header declares.
    #[error("Incorrect declared batch size, premature EOF reached")]
    Truncated,
    /// Bytes follow the last record.
    #[error("Incorrect declared batch size, records still remaining in file")]
    TrailingBytes,
    /// A varint is too large for its type.
    #[error("Variable length integer is too long")]
    Varint,
    /// A record's length is negative, or one of its fields extends past the end of the record.
    #[error("Invalid length of a field in a record")]
    FieldLength,
    /// A record's header count is negative, or too large for the headers to fit in the record.
    #[error("Invalid number of record headers")]
    HeaderCount,
    /// A header whose key is null.
    #[error("Invalid negative header key size")]
    HeaderKey,
    /// The total size of a record's fields differs from its declared length.
    #[error("Invalid record size: the total size of the record's fields differs from its declared length")]
    RecordSize,
}

/// One parsed record. Its key, value and headers borrow from the uncompressed data of its batch.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    /// Attribute bits; none is defined.
    pub attributes: i8,
    /// Milliseconds since the batch's base timestamp.
    pub timestamp_delta: i64,
    /// Offset minus the batch's base offset.
    pub offset_delta: i32,
    /// The key, if not null.
    pub key: Option<&'a [u8]>,
    /// The value, if not null; a null is a tombstone to compaction.
    pub value: Option<&'a [u8]>,
    /// The encoded headers, excluding the header count.
    pub(super) headers: &'a [u8],
    pub(super) header_count: i32,
}

impl<'a> Record<'a> {
    /// The headers in the record's order; keys may repeat.
    pub fn headers(&self) -> Headers<'a> {
        Headers { source: SliceSource::new(self.headers), left: self.header_count }
    }
}

/// The iterator returned by [`Record::headers`]. Header keys should be UTF-8, but this is not validated.
#[derive(Debug, Clone)]
pub struct Headers<'a> {
    source: SliceSource<'a>,
    left: i32,
}

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        self.left -= 1;
        let end = self.source.total;
        let header = read_header(&mut self.source, end);
        Some(header.expect("a record header failed to parse although the record was validated"))
    }
}

/// An iterator over an uncompressed records section that must hold exactly `count` records. It ends after yielding the
/// first format error.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    source: SliceSource<'a>,
    left: i32,
}

impl<'a> Records<'a> {
    /// Creates an iterator over `count` records in `section`. A negative count is treated as zero.
    pub fn new(section: &'a [u8], count: i32) -> Self {
        Self { source: SliceSource::new(section), left: count.max(0) }
    }

    fn fail(&mut self, error: Malformed) -> Option<Result<Record<'a>, Malformed>> {
        self.left = 0;
        self.source.rest = &[];
        Some(Err(error))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return match self.source.rest {
                [] => None,
                _ => self.fail(Malformed::TrailingBytes),
            };
        }
        self.left -= 1;
        match read_record(&mut self.source) {
            Ok(parsed) => Some(Ok(Record {
                attributes: parsed.attributes,
                timestamp_delta: parsed.timestamp_delta,
                offset_delta: parsed.offset_delta,
                key: parsed.key,
                value: parsed.value,
                headers: parsed.headers,
                header_count: parsed.header_count,
            })),
            Err(error) => self.fail(error),
        }
    }
}

/// An input for the record parser: a slice or a decompressing stream.
pub(super) trait Source {
    /// The type in which [`Source::take`] returns bytes. It is a slice for in-memory input, and [`Skipped`] for a
    /// decompressing stream, which skips the bytes.
    type Bytes;
    /// The error type for reading records from this input. It represents both [`Malformed`] records and failures of the
    /// input itself, such as decompression errors.
    type Error: From<Malformed>;

    /// Reads the next byte.
    fn byte(&mut self) -> Result<u8, Self::Error>;
    /// Consumes the next `n` bytes.
    fn take(&mut self, n: u64) -> Result<Self::Bytes, Self::Error>;
    /// Returns the number of bytes consumed so far.
    fn position(&self) -> u64;
    /// Returns the bytes consumed between the earlier read position `position` and the current one.
    fn since(&self, position: u64) -> Self::Bytes;

    /// Reads an `i32` encoded as a zig-zag varint of at most 5 bytes.
    #[inline(always)]
    fn varint(&mut self) -> Result<i32, Self::Error> {
        self.zigzag(32).map(|value| value as i32)
    }

    /// Reads an `i64` encoded as a zig-zag varint of at most 10 bytes.
    #[inline(always)]
    fn varlong(&mut self) -> Result<i64, Self::Error> {
        self.zigzag(64)
    }

    /// Reads a zig-zag varint whose value must fit in `bits` bits. The first two bytes always fit and need no check.
    #[inline(always)]
    fn zigzag(&mut self, bits: u32) -> Result<i64, Self::Error> {
        let first = self.byte()?;
        if first < 0x80 {
            return Ok(unzigzag(u64::from(first)));
        }
        let mut last = self.byte()?;
        let mut value = u64::from(first & 0x7f) | (u64::from(last & 0x7f) << 7);
        let mut shift = 14;
        while last >= 0x80 {
            last = self.byte()?;
            let part = u64::from(last & 0x7f);
            if shift >= bits || (bits - shift < 7 && part >> (bits - shift) != 0) {
                return Err(Malformed::Varint.into());
            }
            value |= part << shift;
            shift += 7;
        }
        Ok(unzigzag(value))
    }
}

#[inline]
fn unzigzag(value: u64) -> i64 {
    ((value >> 1) as i64) ^ -((value & 1) as i64)
}

/// The fields of a parsed record. `B` is a byte slice, or [`Skipped`] if they come from a stream.
pub(super) struct Parsed<B> {
    attributes: i8,
    pub(super) timestamp_delta: i64,
    pub(super) offset_delta: i32,
    pub(super) key: Option<B>,
    pub(super) value: Option<B>,
    headers: B,
    header_count: i32,
}

/// Reads one record and checks that its fields add up to exactly its declared length.
#[inline(always)]
pub(super) fn read_record<S: Source>(source: &mut S) -> Result<Parsed<S::Bytes>, S::Error> {
    let end = read_end(source)?;
    read_fields(source, end)
}

/// Reads a record's length prefix and returns the position at which the record ends.
#[inline(always)]
fn read_end<S: Source>(source: &mut S) -> Result<u64, S::Error> {
    let length = u64::try_from(source.varint()?).map_err(|_| Malformed::FieldLength)?;
    Ok(source.position() + length)
}

/// Reads the fields that follow a record's length prefix.
#[inline(always)]
fn read_fields<S: Source>(source: &mut S, end: u64) -> Result<Parsed<S::Bytes>, S::Error> {
    let attributes = source.byte()? as i8;
    let timestamp_delta = source.varlong()?;
    let offset_delta = source.varint()?;
    let key = read_nullable(source, end)?;
    let value = read_nullable(source, end)?;
    let header_count = source.varint()?;
    let headers_at = source.position();
    check_header_count(header_count, headers_at, end)?;
    for _ in 0..header_count {
        read_header(source, end)?;
    }
    if source.position() != end {
        return Err(Malformed::RecordSize.into());
    }
    Ok(Parsed {
        attributes,
        timestamp_delta,
        offset_delta,
        key,
        value,
        headers: source.since(headers_at),
        header_count,
    })
}

/// Checks that `count` headers can fit in the rest of the record. Each takes at least two bytes.
#[inline]
fn check_header_count(count: i32, headers_at: u64, end: u64) -> Result<(), Malformed> {
    let max_count = end.saturating_sub(headers_at) / 2;
    match u64::try_from(count) {
        Ok(count) if count <= max_count => Ok(()),
        _ => Err(Malformed::HeaderCount),
    }
}

/// Maximum size in bytes of a record that is parsed in one go, without yielding to other tasks.
const SHORT_RECORD: u64 = 64 * 1024;

/// Enough bytes for all numeric fields of a record. The parser reads no further beyond the end of a malformed record.
const NUMBERS_BYTES: usize = 64;

const _: () = assert!(SHORT_RECORD as usize + NUMBERS_BYTES <= MAX_LOOKAHEAD);

/// Reads the next record from the decompressing `stream`.
///
/// It periodically passes the number of newly read bytes to `on_progress`, which may yield to other tasks. `reported`
/// tracks how many bytes of the stream have been reported that way. A record that is longer than `max_bytes` is
/// rejected before it is decompressed.
pub(super) async fn next_record(
    stream: &mut Stream<'_>,
    max_bytes: u64,
    reported: &mut u64,
    on_progress: &impl AsyncFn(usize),
) -> Result<Parsed<Skipped>, StreamError> {
    let bytes = stream.position() - *reported;
    if bytes >= SHORT_RECORD {
        on_progress(bytes as usize).await;
        *reported += bytes;
    }
    if !stream.has_buffered(NUMBERS_BYTES) {
        stream.fill_to(NUMBERS_BYTES, on_progress).await?;
    }
    let end = read_end(stream)?;
    let length = end - stream.position();
    if length > max_bytes {
        return Err(StreamError::RecordTooLarge);
    }
    if length <= SHORT_RECORD {
        if !stream.has_buffered(length as usize + NUMBERS_BYTES) {
            stream.fill_to(length as usize + NUMBERS_BYTES, on_progress).await?;
        }
        return read_fields(stream, end);
    }
    let record = skip_fields(stream, end, on_progress).await?;
    *reported = stream.position();
    Ok(record)
}

/// Passes up to `max_records` records to `visit`, as long as they are whole in the buffer of `stream`. That is faster
/// than [`next_record`], which must read the record at which this function stops, and reports any error in it.
#[inline(always)]
pub(super) fn read_buffered(
    stream: &mut Stream<'_>,
    max_records: i32,
    max_bytes: u64,
    mut visit: impl FnMut(&Parsed<&[u8]>),
) {
    let mut source = SliceSource::new(stream.buffered());
    let mut consumed = 0;
    for _ in 0..max_records {
        let Ok(end) = read_end(&mut source) else { break };
        if end > source.total || end - source.position() > max_bytes {
            break;
        }
        let Ok(record) = read_fields(&mut source, end) else { break };
        visit(&record);
        consumed = end;
    }
    stream.skip_buffered(consumed);
}

/// Parses a large record like [`read_fields`], but lets other tasks run while it skips over the key, value and headers.
///
/// A malicious batch can decompress to one huge record, so yielding only between records could stall the core.
async fn skip_fields(
    stream: &mut Stream<'_>,
    end: u64,
    on_progress: &impl AsyncFn(usize),
) -> Result<Parsed<Skipped>, StreamError> {
    let attributes = stream.byte()? as i8;
    let timestamp_delta = stream.varlong()?;
    let offset_delta = stream.varint()?;
    let key = skip_nullable(stream, end, on_progress).await?;
    let value = skip_nullable(stream, end, on_progress).await?;
    stream.fill_to(NUMBERS_BYTES, on_progress).await?;
    let header_count = stream.varint()?;
    check_header_count(header_count, stream.position(), end)?;
    for _ in 0..header_count {
        skip_nullable(stream, end, on_progress).await?.ok_or(Malformed::HeaderKey)?;
        skip_nullable(stream, end, on_progress).await?;
    }
    let headers = Skipped::default();
    match stream.position() == end {
        true => Ok(Parsed { attributes, timestamp_delta, offset_delta, key, value, headers, header_count }),
        false => Err(Malformed::RecordSize.into()),
    }
}

async fn skip_nullable(
    stream: &mut Stream<'_>,
    end: u64,
    on_progress: &impl AsyncFn(usize),
) -> Result<Option<Skipped>, StreamError> {
    stream.fill_to(NUMBERS_BYTES, on_progress).await?;
    let Some(mut left) = nullable_length(stream.varint()?)? else { return Ok(None) };
    if left > end.saturating_sub(stream.position()) {
        return Err(Malformed::FieldLength.into());
    }
    let skipped = Skipped::new(stream.buffered(), left);
    on_progress(FIELD_COST_BYTES).await;
    while left > 0 {
        if stream.at_end(on_progress).await? {
            return Err(Malformed::Truncated.into());
        }
        let bytes = left;
        left = stream.skip_buffered(left);
        on_progress((bytes - left) as usize).await;
    }
    Ok(Some(skipped))
}

/// The fixed cost of parsing one record field, expressed as an equivalent number of bytes.
///
/// The parser yields to other tasks after processing a certain number of bytes. Without this cost, it would yield too
/// rarely in a record with millions of empty fields.
const FIELD_COST_BYTES: usize = 8;

type Header<B> = (B, Option<B>);

#[inline(always)]
fn read_header<S: Source>(source: &mut S, end: u64) -> Result<Header<S::Bytes>, S::Error> {
    let key = read_nullable(source, end)?.ok_or(Malformed::HeaderKey)?;
    let value = read_nullable(source, end)?;
    Ok((key, value))
}

/// Interprets a field length, where -1 means null. Other negative lengths are rejected, because some consumers could
/// not read past such a record once it was stored.
#[inline]
fn nullable_length(length: i32) -> Result<Option<u64>, Malformed> {
    match length {
        -1 => Ok(None),
        length => u64::try_from(length).map(Some).map_err(|_| Malformed::FieldLength),
    }
}

#[inline(always)]
fn read_nullable<S: Source>(source: &mut S, end: u64) -> Result<Option<S::Bytes>, S::Error> {
    let Some(length) = nullable_length(source.varint()?)? else { return Ok(None) };
    if length > end.saturating_sub(source.position()) {
        return Err(Malformed::FieldLength.into());
    }
    source.take(length).map(Some)
}

/// Input for the record parser that reads from an uncompressed byte slice.
#[derive(Debug, Clone)]
pub(super) struct SliceSource<'a> {
    all: &'a [u8],
    rest: &'a [u8],
    total: u64,
}

impl<'a> SliceSource<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { all: bytes, rest: bytes, total: bytes.len() as u64 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

impl<'a> Source for SliceSource<'a> {
    type Bytes = &'a [u8];
    type Error = Malformed;

    #[inline]
    fn byte(&mut self) -> Result<u8, Malformed> {
        let (&first, rest) = self.rest.split_first().ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(first)
    }

    #[inline]
    fn take(&mut self, n: u64) -> Result<&'a [u8], Malformed> {
        let n = usize::try_from(n).map_err(|_| Malformed::Truncated)?;
        let (taken, rest) = self.rest.split_at_checked(n).ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn position(&self) -> u64 {
        self.total - self.rest.len() as u64
    }

    #[inline]
    fn since(&self, position: u64) -> &'a [u8] {
        &self.all[position as usize..self.all.len() - self.rest.len()]
    }
}
