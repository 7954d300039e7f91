//! Encodes the Kafka protocol's primitive types.
//!
//! Invariants:
//! - Record chunks are never copied: the output contains the same [`Bytes`] that were passed in, in message order.
//! - A partly valid message is never sent. The first error (an illegal null, an overlong string, an unsupported
//!   version) is stored and returned by [`Encoder::finish`].

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::decoder::MAX_STRING_BYTES;
use super::message::Message;
use super::types::{Records, Shared, Uuid};
use super::{ApiKey, ErrorCode};

/// An error in encoding a message. All variants indicate a bug in the code that built the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// A null in a field that is not nullable in this version.
    #[error("field {0} must not be null in this message version")]
    UnexpectedNull(&'static str),
    /// A string longer than [`MAX_STRING_BYTES`].
    #[error("a string of {0} bytes exceeds the protocol limit of 32767 bytes")]
    StringTooLong(usize),
    /// Bytes, an array or a frame whose length does not fit an int32.
    #[error("a byte field, array or frame is too large to encode: a length of {0} does not fit an int32")]
    LengthTooLarge(usize),
    /// The message version is not supported.
    #[error("unsupported version {version} of message type {name}")]
    UnsupportedVersion {
        /// The name of the message type.
        name: &'static str,
        /// The requested version.
        version: i16,
    },
}

/// Initial size in bytes of the encoder's output buffer. Most responses fit without reallocation, because record
/// batches are kept outside this buffer.
const INITIAL_CAPACITY: usize = 256;

/// Maximum encoded size in bytes at which an array that is repeated within a message is simply copied for each
/// occurrence.
///
/// A larger array gets its own buffer, which all occurrences reference. For a small array, that would cost as much as
/// copying.
const MAX_COPIED_ARRAY_BYTES: usize = 512;

/// Error messages are truncated to this many bytes, well below the protocol's string limit of 32,767.
const MAX_ERROR_MESSAGE_BYTES: usize = 1000;

/// Size of a frame's length prefix in bytes.
const FRAME_PREFIX: usize = 4;

/// Builds one encoded message or frame.
///
/// The `flexible` argument of its methods selects the compact encoding, with varint lengths (KIP-482).
#[derive(Debug)]
pub struct Encoder {
    /// The main output buffer. It holds everything except record batches and large arrays that occur repeatedly in the
    /// message. Those are referenced in `spliced`, to avoid copying them.
    small: Vec<u8>,
    /// Parts of the output that are referenced instead of copied, such as record batches. Each comes with the position
    /// at which it belongs in the main output buffer, `small`.
    spliced: SmallVec<(usize, Bytes), 1>,
    framed: bool,
    /// The quota throttle time to report to the client, in milliseconds. If a response's own `ThrottleTimeMs` is lower,
    /// this value is written instead.
    throttle_time_ms: i32,
    /// The API and version for which error codes are translated, if any.
    request: Option<(ApiKey, i16)>,
    error: Option<EncodeError>,
}

impl Encoder {
    /// Creates an encoder for a message without a size prefix, such as a record value.
    #[expect(clippy::new_without_default, reason = "neither the framed nor the unframed encoder is a natural default")]
    pub fn new() -> Self {
        let small = Vec::with_capacity(INITIAL_CAPACITY);
        Encoder { small, spliced: SmallVec::new(), framed: false, throttle_time_ms: 0, request: None, error: None }
    }

    /// Creates an encoder for a complete frame. The int32 size prefix is filled in by `finish`.
    pub fn frame() -> Self {
        let mut encoder = Encoder::new();
        encoder.small.put_bytes(0, FRAME_PREFIX);
        encoder.framed = true;
        encoder
    }

    /// Appends to `buffer` one frame with the contents that `write` encodes. After an error, `buffer` is unchanged.
    ///
    /// # Panics
    /// If the contents include record batches or shared arrays, which an encoder does not copy.
    pub fn append_frame(buffer: &mut Vec<u8>, write: impl FnOnce(&mut Self)) -> Result<(), EncodeError> {
        let (start, small) = (buffer.len(), std::mem::take(buffer));
        let mut encoder =
            Encoder { small, spliced: SmallVec::new(), framed: false, throttle_time_ms: 0, request: None, error: None };
        encoder.i32(0);
        write(&mut encoder);
        assert!(encoder.spliced.is_empty(), "a frame that is appended to a buffer must be contiguous");
        let size = encoder.int32_length(encoder.small.len() - start - FRAME_PREFIX);
        *buffer = encoder.small;
        buffer[start..][..FRAME_PREFIX].copy_from_slice(&size.to_be_bytes());
        encoder.error.inspect(|_| buffer.truncate(start)).map_or(Ok(()), Err)
    }

    /// Sets the throttle time to report to the client. Responses encoded from now on have at least this value in their
    /// `ThrottleTimeMs` field.
    pub fn throttle(&mut self, time_ms: i32) {
        self.throttle_time_ms = time_ms;
    }

    /// Writes a response's `ThrottleTimeMs` field. The value is `time_ms`, or the time set earlier with `throttle` if
    /// that is greater.
    pub(super) fn throttle_time(&mut self, time_ms: i32) {
        self.i32(if self.throttle_time_ms > 0 { time_ms.max(self.throttle_time_ms) } else { time_ms });
    }

    /// Makes the responses encoded from now on have only error codes that the clients of `version` of `api` understand.
    pub fn respond_to(&mut self, api: ApiKey, version: i16) {
        self.request = Some((api, version));
    }

    /// Writes an error code, translated by [`ErrorCode::for_version`] after a call of `respond_to`.
    #[inline]
    pub(super) fn error_code(&mut self, code: i16) {
        self.i16(if code == ErrorCode::None.code() { code } else { self.translate(code) });
    }

    #[cold]
    fn translate(&self, code: i16) -> i16 {
        let known = ErrorCode::from_code(code).zip(self.request);
        known.map_or(code, |(error, (api, version))| error.for_version(api, version).code())
    }

    /// Returns an upper limit on the number of chunks in the output so far.
    #[inline]
    pub fn max_chunks(&self) -> usize {
        2 * self.spliced.len() + 1
    }

    /// Returns the output as an ordered list of chunks, or the first encoding error.
    pub fn finish(self) -> Result<Vec<Bytes>, EncodeError> {
        let mut chunks = Vec::with_capacity(self.max_chunks());
        self.finish_with(|chunk| chunks.push(chunk))?;
        Ok(chunks)
    }

    /// Passes the chunks of the output to `push` in order. After an encoding error, passes none and returns the error.
    pub fn finish_with(mut self, mut push: impl FnMut(Bytes)) -> Result<(), EncodeError> {
        let records: usize = self.spliced.iter().map(|(_, chunk)| chunk.len()).sum();
        if self.framed {
            let size = self.small.len() - FRAME_PREFIX + records;
            let prefix = self.int32_length(size).to_be_bytes();
            self.small[..FRAME_PREFIX].copy_from_slice(&prefix);
        }
        if let Some(error) = self.error {
            return Err(error);
        }
        let mut small = Bytes::from(self.small);
        let mut consumed = 0;
        for (at, chunk) in self.spliced {
            if at > consumed {
                push(small.split_to(at - consumed));
                consumed = at;
            }
            push(chunk);
        }
        if !small.is_empty() {
            push(small);
        }
        Ok(())
    }

    /// Finishes encoding and returns the output as one contiguous buffer. Unlike `finish`, this copies any record
    /// batches in the message.
    pub fn finish_contiguous(self) -> Result<Bytes, EncodeError> {
        let mut chunks = self.finish()?;
        match chunks.len() {
            0 | 1 => Ok(chunks.pop().unwrap_or_default()),
            _ => Ok(chunks.concat().into()),
        }
    }

    fn fail(&mut self, error: EncodeError) {
        self.error.get_or_insert(error);
    }

    /// Returns true if `M` supports `version`. Otherwise records an `UnsupportedVersion` error.
    pub(super) fn accept<'a, M: Message<'a>>(&mut self, version: i16) -> bool {
        let known = M::VERSIONS.contains(&version);
        if !known {
            self.fail(EncodeError::UnsupportedVersion { name: M::NAME, version });
        }
        known
    }

    /// Marks the encoding as failed because `field` is null but not nullable.
    pub(super) fn refuse_null(&mut self, field: &'static str) {
        self.fail(EncodeError::UnexpectedNull(field));
    }

    /// Writes a boolean as one byte, 0 or 1.
    pub fn bool(&mut self, value: bool) {
        self.small.put_u8(value.into());
    }

    /// Writes an `i8`.
    pub fn i8(&mut self, value: i8) {
        self.small.put_i8(value);
    }

    /// Writes a big-endian `i16`.
    pub fn i16(&mut self, value: i16) {
        self.small.put_i16(value);
    }

    /// Writes a big-endian `u16`, as used for ports.
    pub fn u16(&mut self, value: u16) {
        self.small.put_u16(value);
    }

    /// Writes a big-endian `i32`.
    pub fn i32(&mut self, value: i32) {
        self.small.put_i32(value);
    }

    /// Writes a big-endian `i64`.
    pub fn i64(&mut self, value: i64) {
        self.small.put_i64(value);
    }

    /// Writes a big-endian IEEE 754 `f64`.
    pub fn f64(&mut self, value: f64) {
        self.small.put_f64(value);
    }

    /// Writes a 16-byte UUID.
    pub(crate) fn uuid(&mut self, value: Uuid) {
        self.small.put_slice(&value.0);
    }

    /// Writes an unsigned varint (seven bits per byte, least significant first).
    pub(crate) fn uvarint(&mut self, value: u32) {
        if value < 0x80 {
            return self.small.push(value as u8);
        }
        let (bytes, count) = uvarint(value);
        self.small.put_slice(&bytes[..count]);
    }

    fn int32_length(&mut self, length: usize) -> i32 {
        i32::try_from(length).unwrap_or_else(|_| {
            self.fail(EncodeError::LengthTooLarge(length));
            0
        })
    }

    /// Writes the length prefix of a byte string or array. `None` encodes null.
    fn length(&mut self, length: Option<usize>, flexible: bool) {
        let length = length.map_or(-1, |length| self.int32_length(length));
        match flexible {
            true => self.uvarint(length.cast_unsigned().wrapping_add(1)),
            false => self.i32(length),
        }
    }

    /// Writes a nullable string.
    pub(crate) fn nullable_string(&mut self, value: Option<&str>, flexible: bool) {
        let length = value.map_or(-1, |text| match i16::try_from(text.len()) {
            Ok(length) => length,
            Err(_) => {
                self.fail(EncodeError::StringTooLong(text.len()));
                0
            }
        });
        match flexible {
            true => self.uvarint(u32::from(length.cast_unsigned().wrapping_add(1))),
            false => self.i16(length),
        }
        self.small.put_slice(value.unwrap_or_default().as_bytes());
    }

    /// Writes a non-null string.
    pub fn string(&mut self, value: &str, flexible: bool) {
        self.nullable_string(Some(value), flexible);
    }

    /// Writes a nullable byte string.
    pub(crate) fn nullable_bytes(&mut self, value: Option<&[u8]>, flexible: bool) {
        self.length(value.map(<[u8]>::len), flexible);
        self.small.put_slice(value.unwrap_or_default());
    }

    /// Writes a non-null byte string.
    pub fn bytes(&mut self, value: &[u8], flexible: bool) {
        self.nullable_bytes(Some(value), flexible);
    }

    /// Writes a nullable records field. `Records::Chunks` are not copied.
    pub(crate) fn nullable_records(&mut self, value: Option<&Records<'_>>, flexible: bool) {
        self.length(value.map(Records::len), flexible);
        match value {
            None => {}
            Some(Records::Borrowed(bytes)) => self.small.put_slice(bytes),
            Some(Records::Chunks(chunks)) => {
                let at = self.small.len();
                let full = chunks.iter().filter(|chunk| !chunk.is_empty());
                self.spliced.extend(full.map(|chunk| (at, chunk.clone())));
            }
        }
    }

    /// Writes a non-null records field. `Records::Chunks` are not copied.
    pub fn records(&mut self, value: &Records<'_>, flexible: bool) {
        self.nullable_records(Some(value), flexible);
    }

    /// Writes a nullable array, calling `write` for each element.
    pub(crate) fn nullable_array<T>(
        &mut self,
        value: Option<&[T]>,
        flexible: bool,
        mut write: impl FnMut(&mut Self, &T),
    ) {
        self.length(value.map(<[T]>::len), flexible);
        for element in value.unwrap_or_default() {
            write(self, element);
        }
    }

    /// Writes a non-null array, calling `write` for each element.
    pub fn array<T>(&mut self, value: &[T], flexible: bool, write: impl FnMut(&mut Self, &T)) {
        self.nullable_array(Some(value), flexible, write);
    }

    /// Writes an array that may occur several times in a message. It is encoded once and, unless it is small, all
    /// occurrences share the same [`Bytes`].
    pub(crate) fn shared_array<T>(
        &mut self,
        value: &Shared<T>,
        version: i16,
        flexible: bool,
        write: impl Fn(&mut Self, &T),
    ) {
        let written = || {
            let mut own = Encoder::new();
            own.array(value, flexible, &write);
            own.finish_contiguous().ok()
        };
        match value.is_shared().then(|| value.encoded(version, written)).flatten() {
            None => self.array(value, flexible, write),
            Some(written) if written.len() <= MAX_COPIED_ARRAY_BYTES => self.small.put_slice(&written),
            Some(written) => self.spliced.push((self.small.len(), written)),
        }
    }

    /// Writes a nullable error message, truncating it if it is too long. Messages can quote client input, which must
    /// not make encoding fail.
    pub fn error_message(&mut self, value: Option<&str>, flexible: bool) {
        match value {
            Some(long) if long.len() > MAX_ERROR_MESSAGE_BYTES => {
                let short = &long[..long.floor_char_boundary(MAX_ERROR_MESSAGE_BYTES)];
                self.string(&format!("{short}…"), flexible);
            }
            short => self.nullable_string(short, flexible),
        }
    }

    /// Writes a nullable struct, preceded by a byte that is 1, or −1 for null.
    pub(crate) fn nullable_struct<T>(&mut self, value: Option<&T>, write: impl FnOnce(&mut Self, &T)) {
        match value {
            None => self.i8(-1),
            Some(value) => {
                self.i8(1);
                write(self, value);
            }
        }
    }

    /// Writes a tagged field: the tag, the size, and the value that `write` produces.
    pub fn tagged(&mut self, tag: u32, write: impl FnOnce(&mut Self)) {
        self.uvarint(tag);
        let (start, spliced) = (self.small.len(), self.spliced.len());
        write(self);
        assert_eq!(spliced, self.spliced.len(), "a tagged field must not contain record batches");
        // The size precedes the value but is known only afterwards, so shift the value. Tagged values are small (nodes,
        // features, a leader).
        let size = self.small.len() - start;
        let (bytes, count) = uvarint(self.int32_length(size).unsigned_abs());
        self.small.put_bytes(0, count);
        self.small.copy_within(start..start + size, start + count);
        self.small[start..start + count].copy_from_slice(&bytes[..count]);
    }
}

fn uvarint(mut value: u32) -> ([u8; 5], usize) {
    let mut bytes = [0; 5];
    let mut count = 0;
    loop {
        let low = (value & 0x7f) as u8;
        value >>= 7;
        bytes[count] = if value == 0 { low } else { low | 0x80 };
        count += 1;
        if value == 0 {
            return (bytes, count);
        }
    }
}

const _: () = assert!(MAX_STRING_BYTES == i16::MAX as usize, "a string's length must fit in an int16");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_spliced_and_not_copied() {
        let (a, b) = (Bytes::from_static(b"first"), Bytes::from_static(b"second"));
        let mut e = Encoder::frame();
        e.i16(7);
        e.records(&Records::Chunks(vec![a.clone(), Bytes::new(), b.clone()]), false);
        e.records(&Records::Borrowed(b"x"), true);
        let chunks = e.finish().unwrap();
        assert_eq!(chunks.len(), 4);
        assert_eq!(chunks[0][..], [0, 0, 0, 19, 0, 7, 0, 0, 0, 11]);
        assert_eq!(chunks[1].as_ptr(), a.as_ptr());
        assert_eq!(chunks[2].as_ptr(), b.as_ptr());
        assert_eq!(chunks[3][..], [2, b'x']);
    }

    #[test]
    fn shared_array_is_encoded_once() {
        for (len, chunks) in [(10, 1), (200, 6)] {
            let shared: Shared<i32> = (0..len).collect();
            let mut e = Encoder::new();
            let occurrences = [shared.clone(), shared.clone(), shared];
            occurrences.iter().for_each(|occurrence| {
                e.i8(7);
                e.shared_array(occurrence, 0, false, |e, x| e.i32(*x));
            });
            let found = e.finish().unwrap();
            assert_eq!(found.len(), chunks);
            assert!(chunks == 1 || found[1].as_ptr() == found[5].as_ptr());
            let mut once = Encoder::new();
            once.i8(7);
            once.array(&occurrences[0], false, |e, x| e.i32(*x));
            assert_eq!(found.concat(), once.finish_contiguous().unwrap().repeat(3));
        }
    }

    #[test]
    fn a_tagged_value_is_moved_after_its_size() {
        let mut e = Encoder::new();
        e.i8(1);
        e.tagged(3, |e| e.bytes(&[9; 200], true));
        e.i8(2);
        let bytes = e.finish_contiguous().unwrap();
        // The length prefix (201) is a two-byte varint, so the tagged value is 202 bytes long.
        assert_eq!(bytes[..7], [1, 3, 0xca, 0x01, 0xc9, 0x01, 9]);
        assert_eq!(bytes[bytes.len() - 2..], [9, 2]);
        assert_eq!(bytes.len(), 1 + 1 + 2 + 202 + 1);
    }

    #[test]
    fn finish_returns_first_error() {
        let mut e = Encoder::new();
        e.string(&"x".repeat(MAX_STRING_BYTES), true);
        e.string(&"x".repeat(MAX_STRING_BYTES + 1), true);
        e.refuse_null("Later.field");
        assert_eq!(e.finish(), Err(EncodeError::StringTooLong(MAX_STRING_BYTES + 1)));
    }

    #[test]
    fn long_error_message_is_truncated() {
        use crate::protocol::messages::add_raft_voter::AddRaftVoterResponse;
        let message = |text: String| AddRaftVoterResponse { error_message: Some(text.into()), ..Default::default() };
        let mut e = Encoder::new();
        message("é".repeat(MAX_STRING_BYTES)).encode(&mut e, 0);
        let bytes = e.finish_contiguous().unwrap();
        let decoded = AddRaftVoterResponse::decode(&mut crate::protocol::Decoder::new(&bytes), 0).unwrap();
        let decoded = decoded.error_message.unwrap();
        assert!(decoded.starts_with("éé") && decoded.ends_with("é…") && decoded.len() > 500, "{} bytes", decoded.len());
    }

    #[test]
    fn the_longest_lengths_do_not_overflow() {
        let mut e = Encoder::new();
        e.length(Some(i32::MAX as usize), true);
        e.length(Some(1 << 31), false);
        assert_eq!(e.error, Some(EncodeError::LengthTooLarge(1 << 31)));
        assert_eq!(e.small[..5], [0x80, 0x80, 0x80, 0x80, 0x08]);
    }
}
