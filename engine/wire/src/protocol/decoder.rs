//! Decodes the Kafka protocol's primitive types from a byte slice.
//!
//! Invariant: no input makes the decoder panic, read out of bounds or allocate memory out of proportion to the input.
//! Every length is checked against the remaining bytes before allocating, and a message may contain at most
//! [`MAX_ELEMENTS`] array elements.

use std::borrow::Cow;

use super::inline_vec::InlineVec;
use super::types::{Blob, Records, Str, Uuid};

/// Maximum total number of array elements in one message. Without this limit, a 100 MiB frame of tiny elements would
/// grow about tenfold when decoded.
pub const MAX_ELEMENTS: usize = 1 << 20;

/// The longest string Kafka reads or writes, in bytes (`MessageDataGenerator`: 0x7fff).
pub const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// An error in decoding a message. All variants mean that the client sent invalid data, and Kafka closes the connection
/// in each case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a value.
    #[error("message is truncated: expected {wanted} more bytes but only {remaining} remain")]
    Truncated {
        /// Number of bytes that the value requires.
        wanted: usize,
        /// Number of bytes left in the input.
        remaining: usize,
    },
    /// Bytes are left over after the message.
    #[error("{0} unexpected bytes after the end of the message")]
    TrailingBytes(usize),
    /// A length prefix is below −1. The only valid negative length is −1, which means null.
    #[error("negative length {0}")]
    NegativeLength(i64),
    /// An array claims more elements than its bytes can hold.
    #[error("array length {claimed} is too large for the remaining {remaining} bytes")]
    ArrayTooLong {
        /// The declared number of elements.
        claimed: usize,
        /// Number of bytes left in the input.
        remaining: usize,
    },
    /// The arrays of the message hold more than [`MAX_ELEMENTS`] elements.
    #[error("more than {MAX_ELEMENTS} array elements in one message exceed the decoder's limit")]
    TooManyElements,
    /// A string longer than [`MAX_STRING_BYTES`].
    #[error("a string of {0} bytes exceeds the protocol limit of 32767 bytes")]
    StringTooLong(usize),
    /// A string that is not UTF-8.
    #[error("malformed Kafka message: a string is not UTF-8")]
    NotUtf8,
    /// A null in a field that is not nullable in this version.
    #[error("malformed Kafka message: null in a field that cannot be null")]
    UnexpectedNull,
    /// A varint that does not fit in 32 bits.
    #[error("malformed Kafka message: a varint exceeds 32 bits")]
    VarintTooLong,
    /// A tagged field whose value does not fill its declared size.
    #[error("malformed Kafka message: a tagged field does not have its declared size")]
    TaggedFieldSize,
    /// The message version is not supported.
    #[error("unsupported version {version} of message type {name}")]
    UnsupportedVersion {
        /// The name of the message type.
        name: &'static str,
        /// The requested version.
        version: i16,
    },
    /// The API key is unknown.
    #[error("unknown API key {0}")]
    UnknownApiKey(i16),
}

/// A cursor for decoding one message.
///
/// The `flexible` argument of its methods selects the compact encoding, with varint lengths (KIP-482).
#[derive(Debug, Clone)]
pub struct Decoder<'a> {
    rest: &'a [u8],
    elements_left: usize,
    /// If set, arrays decode as empty, so that the decoder allocates nothing.
    drops_elements: bool,
}

type Decoded<T> = Result<T, DecodeError>;

impl<'a> Decoder<'a> {
    /// A decoder at the start of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Decoder::with_max_elements(bytes, MAX_ELEMENTS)
    }

    /// Creates a decoder that fails with `TooManyElements` if the message has more than `max` array elements in total.
    pub fn with_max_elements(bytes: &'a [u8], max: usize) -> Self {
        Decoder { rest: bytes, elements_left: max, drops_elements: false }
    }

    /// Returns the total number of array elements, at most `max`, that `decode` reads from `bytes`. Allocates nothing.
    ///
    /// # Errors
    /// Those of `decode`.
    pub fn count_elements(
        bytes: &'a [u8],
        max: usize,
        decode: impl FnOnce(&mut Self) -> Decoded<()>,
    ) -> Decoded<usize> {
        let mut decoder = Decoder { rest: bytes, elements_left: max, drops_elements: true };
        decode(&mut decoder).map(|()| max - decoder.elements_left)
    }

    /// The bytes not yet read.
    pub fn remaining(&self) -> &'a [u8] {
        self.rest
    }

    /// Checks that all input has been consumed.
    pub fn finish(&self) -> Decoded<()> {
        match self.rest.len() {
            0 => Ok(()),
            left => Err(DecodeError::TrailingBytes(left)),
        }
    }

    /// Reads the next `count` bytes.
    pub fn take(&mut self, count: usize) -> Decoded<&'a [u8]> {
        let truncated = DecodeError::Truncated { wanted: count, remaining: self.rest.len() };
        let (head, tail) = self.rest.split_at_checked(count).ok_or(truncated)?;
        self.rest = tail;
        Ok(head)
    }

    fn take_array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let truncated = DecodeError::Truncated { wanted: N, remaining: self.rest.len() };
        let (head, tail) = self.rest.split_first_chunk::<N>().ok_or(truncated)?;
        self.rest = tail;
        Ok(*head)
    }

    /// Reads a one-byte boolean. Any nonzero value is true.
    pub fn bool(&mut self) -> Decoded<bool> {
        Ok(self.take_array::<1>()? != [0])
    }

    /// Reads an `i8`.
    pub fn i8(&mut self) -> Decoded<i8> {
        self.take_array().map(i8::from_be_bytes)
    }

    /// Reads a big-endian `i16`.
    pub fn i16(&mut self) -> Decoded<i16> {
        self.take_array().map(i16::from_be_bytes)
    }

    /// Reads a big-endian `u16`, as used for ports.
    pub fn u16(&mut self) -> Decoded<u16> {
        self.take_array().map(u16::from_be_bytes)
    }

    /// Reads a big-endian `i32`.
    pub fn i32(&mut self) -> Decoded<i32> {
        self.take_array().map(i32::from_be_bytes)
    }

    /// Reads a big-endian `i64`.
    pub fn i64(&mut self) -> Decoded<i64> {
        self.take_array().map(i64::from_be_bytes)
    }

    /// Reads a big-endian IEEE 754 `f64`.
    pub fn f64(&mut self) -> Decoded<f64> {
        self.take_array().map(f64::from_be_bytes)
    }

    /// Reads a 16-byte UUID.
    pub(crate) fn uuid(&mut self) -> Decoded<Uuid> {
        self.take_array().map(Uuid)
    }

    /// Reads an unsigned varint of at most 32 bits (seven bits per byte, least significant first).
    pub(crate) fn uvarint(&mut self) -> Decoded<u32> {
        let mut value = 0u32;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.take_array()?;
            if shift == 28 && byte > 0x0f {
                return Err(DecodeError::VarintTooLong);
            }
            value |= u32::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(DecodeError::VarintTooLong)
    }

    /// Reads a length prefix: a varint if `flexible`, otherwise by calling `fixed`. Returns `None` for null.
    fn length(&mut self, flexible: bool, fixed: fn(&mut Self) -> Decoded<i64>) -> Decoded<Option<usize>> {
        let length = match flexible {
            true => i64::from(self.uvarint()?) - 1,
            false => fixed(self)?,
        };
        match length {
            -1 => Ok(None),
            _ => usize::try_from(length).map(Some).map_err(|_| DecodeError::NegativeLength(length)),
        }
    }

    /// Reads a nullable string.
    pub(crate) fn nullable_string(&mut self, flexible: bool) -> Decoded<Option<Str<'a>>> {
        let Some(length) = self.length(flexible, |d| d.i16().map(i64::from))? else {
            return Ok(None);
        };
        if length > MAX_STRING_BYTES {
            return Err(DecodeError::StringTooLong(length));
        }
        let text = std::str::from_utf8(self.take(length)?).map_err(|_| DecodeError::NotUtf8)?;
        Ok(Some(Cow::Borrowed(text)))
    }

    /// Reads a non-null string.
    pub fn string(&mut self, flexible: bool) -> Decoded<Str<'a>> {
        self.nullable_string(flexible)?.ok_or(DecodeError::UnexpectedNull)
    }

    fn nullable_slice(&mut self, flexible: bool) -> Decoded<Option<&'a [u8]>> {
        let length = self.length(flexible, |d| d.i32().map(i64::from))?;
        length.map(|length| self.take(length)).transpose()
    }

    /// Reads a nullable byte string.
    pub(crate) fn nullable_bytes(&mut self, flexible: bool) -> Decoded<Option<Blob<'a>>> {
        Ok(self.nullable_slice(flexible)?.map(Cow::Borrowed))
    }

    /// Reads a non-null byte string.
    pub fn bytes(&mut self, flexible: bool) -> Decoded<Blob<'a>> {
        self.nullable_bytes(flexible)?.ok_or(DecodeError::UnexpectedNull)
    }

    /// Reads a nullable records field without parsing the batches.
    pub(crate) fn nullable_records(&mut self, flexible: bool) -> Decoded<Option<Records<'a>>> {
        Ok(self.nullable_slice(flexible)?.map(Records::Borrowed))
    }

    /// Reads a non-null records field without parsing the batches.
    pub fn records(&mut self, flexible: bool) -> Decoded<Records<'a>> {
        self.nullable_records(flexible)?.ok_or(DecodeError::UnexpectedNull)
    }

    /// Reads a nullable array, calling `read` for each element. Each element occupies at least `min_element_size`
    /// bytes.
    pub(crate) fn nullable_array<T>(
        &mut self,
        flexible: bool,
        min_element_size: usize,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Option<Vec<T>>> {
        let Some(length) = self.array_length(flexible, min_element_size)? else {
            return Ok(None);
        };
        let mut elements = Vec::with_capacity(if self.drops_elements { 0 } else { length });
        for _ in 0..length {
            let element = read(self)?;
            if !self.drops_elements {
                elements.push(element);
            }
        }
        Ok(Some(elements))
    }

    /// Reads a non-null array, calling `read` for each element. Each element occupies at least `min_element_size`
    /// bytes.
    pub fn array<T>(
        &mut self,
        flexible: bool,
        min_element_size: usize,
        read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Vec<T>> {
        self.nullable_array(flexible, min_element_size, read)?.ok_or(DecodeError::UnexpectedNull)
    }

    /// Like [`Decoder::array`], but does not allocate for a single element.
    pub(crate) fn inline_array<T>(
        &mut self,
        flexible: bool,
        min_element_size: usize,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<InlineVec<T>> {
        let length = self.array_length(flexible, min_element_size)?.ok_or(DecodeError::UnexpectedNull)?;
        let mut elements = InlineVec::with_capacity(if self.drops_elements { 0 } else { length });
        for _ in 0..length {
            let element = read(self)?;
            if !self.drops_elements {
                elements.push(element);
            }
        }
        Ok(elements)
    }

    fn array_length(&mut self, flexible: bool, min_element_size: usize) -> Decoded<Option<usize>> {
        let Some(claimed) = self.length(flexible, |d| d.i32().map(i64::from))? else {
            return Ok(None);
        };
        let remaining = self.rest.len();
        if claimed > remaining / min_element_size.max(1) {
            return Err(DecodeError::ArrayTooLong { claimed, remaining });
        }
        let left = self.elements_left.checked_sub(claimed);
        self.elements_left = left.ok_or(DecodeError::TooManyElements)?;
        Ok(Some(claimed))
    }

    /// Reads a nullable struct, which is preceded by a byte that is negative for null.
    pub(crate) fn nullable_struct<T>(&mut self, read: impl FnOnce(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        match self.i8()? {
            ..0 => Ok(None),
            _ => read(self).map(Some),
        }
    }

    /// Reads the tag and size of a tagged field. Returns the tag and the position where the field ends. Pass that
    /// position to [`Decoder::skip_to`] or [`Decoder::expect_at`].
    pub(crate) fn tag(&mut self) -> Decoded<(u32, TaggedEnd)> {
        let tag = self.uvarint()?;
        let size = self.uvarint()? as usize;
        let remaining = self.rest.len();
        let left = remaining.checked_sub(size);
        let left = left.ok_or(DecodeError::Truncated { wanted: size, remaining })?;
        Ok((tag, TaggedEnd(left)))
    }

    /// Skips to the end of an unknown tagged field.
    pub(crate) fn skip_to(&mut self, end: TaggedEnd) {
        let skipped = self.rest.len().saturating_sub(end.0);
        self.rest = &self.rest[skipped..];
    }

    /// Checks that the decoder is exactly at the end of the tagged field.
    pub(crate) fn expect_at(&self, end: TaggedEnd) -> Decoded<()> {
        match self.rest.len() == end.0 {
            true => Ok(()),
            false => Err(DecodeError::TaggedFieldSize),
        }
    }

    /// Skips an entire tagged fields section.
    pub(crate) fn skip_tagged_fields(&mut self) -> Decoded<()> {
        for _ in 0..self.uvarint()? {
            let (_, end) = self.tag()?;
            self.skip_to(end);
        }
        Ok(())
    }
}

/// Marks the position in the input at which a tagged field ends.
///
/// The decoder tracks its position by how many bytes are still unread. The value is what that count will be once the
/// field has been read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TaggedEnd(usize);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_end_at_32_bits() {
        let read = |bytes: &[u8]| Decoder::new(bytes).uvarint();
        assert_eq!(read(&[0x00]), Ok(0));
        assert_eq!(read(&[0xac, 0x02]), Ok(300));
        assert_eq!(read(&[0xff, 0xff, 0xff, 0xff, 0x0f]), Ok(u32::MAX));
        assert_eq!(read(&[0xff, 0xff, 0xff, 0xff, 0x1f]), Err(DecodeError::VarintTooLong));
        assert_eq!(read(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x00]), Err(DecodeError::VarintTooLong));
        assert!(matches!(read(&[0x80]), Err(DecodeError::Truncated { .. })));
    }

    #[test]
    fn lengths_are_validated_against_remaining_input() {
        let mut d = Decoder::new(&[0xff, 0xff]);
        assert_eq!(d.nullable_string(false), Ok(None));
        let mut d = Decoder::new(&[0xff, 0xfe]);
        assert_eq!(d.nullable_string(false), Err(DecodeError::NegativeLength(-2)));
        let mut d = Decoder::new(&[0x00]);
        assert_eq!(d.string(true), Err(DecodeError::UnexpectedNull));
        let mut d = Decoder::new(&[0x81, 0x80, 0x02, b'x']);
        assert_eq!(d.string(true), Err(DecodeError::StringTooLong(0x8000)));
        let mut d = Decoder::new(&[0x00, 0x02, 0xc3, 0x28]);
        assert_eq!(d.string(false), Err(DecodeError::NotUtf8));
        let mut d = Decoder::new(&[0x7f, 0xff, 0xff, 0xff, 0x00]);
        let truncated = DecodeError::Truncated { wanted: i32::MAX as usize, remaining: 1 };
        assert_eq!(d.bytes(false), Err(truncated));
        let mut d = Decoder::new(&[0x00, 0x00, 0x00, 0x03, 1, 2, 3, 4, 5]);
        let long = DecodeError::ArrayTooLong { claimed: 3, remaining: 5 };
        assert_eq!(d.array(false, 2, Decoder::i16), Err(long));
    }

    #[test]
    fn element_limit_applies_to_whole_message() {
        let half = MAX_ELEMENTS / 2 + 1;
        let mut one = u32::try_from(half).unwrap().to_be_bytes().to_vec();
        one.resize(4 + half, 0);
        let bytes = [one.clone(), one].concat();
        let mut d = Decoder::new(&bytes);
        assert_eq!(d.array(false, 1, Decoder::i8).map(|v| v.len()), Ok(half));
        assert_eq!(d.array(false, 1, Decoder::i8), Err(DecodeError::TooManyElements));
    }

    #[test]
    fn a_tagged_field_must_fill_its_size() {
        let bytes = [0x07, 0x03, 1, 2, 3, 9];
        let mut d = Decoder::new(&bytes);
        let (tag, end) = d.tag().unwrap();
        assert_eq!(tag, 7);
        assert_eq!(d.expect_at(end), Err(DecodeError::TaggedFieldSize));
        d.skip_to(end);
        assert_eq!(d.expect_at(end), Ok(()));
        assert_eq!(d.finish(), Err(DecodeError::TrailingBytes(1)));
        assert!(matches!(Decoder::new(&[0x07, 0x03, 1, 2]).tag(), Err(DecodeError::Truncated { .. })));
    }
}
