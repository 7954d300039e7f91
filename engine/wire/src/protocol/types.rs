//! Field types of protocol messages: [`Str`], [`Blob`], [`Records`] and [`Uuid`].
//!
//! Variable-length values borrow from the frame when decoded, and can be owned when a handler builds a response, so one
//! struct serves both directions. [`IntoStatic`] converts borrowed values to owned ones.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

/// A string field, either borrowed from a decoded frame or owned.
pub type Str<'a> = Cow<'a, str>;

/// A bytes field, either borrowed from a decoded frame or owned.
pub type Blob<'a> = Cow<'a, [u8]>;

/// The record batches in a Produce request or Fetch response.
///
/// Two values are equal if their bytes are, regardless of chunk boundaries.
#[derive(Debug, Clone)]
pub enum Records<'a> {
    /// Batches borrowed from a decoded frame. Given the frame's [`Bytes`], `frame.slice_ref(records)` makes an owned
    /// chunk without copying.
    Borrowed(&'a [u8]),
    /// Chunks of batches read from caches or files. The encoder does not copy them.
    Chunks(Vec<Bytes>),
}

impl Records<'_> {
    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.slices().map(<[u8]>::len).sum()
    }

    /// Returns true if the size is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the underlying byte slices in order.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let (one, many): (&[u8], &[Bytes]) = match self {
            Records::Borrowed(bytes) => (bytes, &[]),
            Records::Chunks(chunks) => (&[], chunks),
        };
        std::iter::once(one).chain(many.iter().map(|chunk| &chunk[..]))
    }
}

impl Default for Records<'_> {
    fn default() -> Self {
        Records::Borrowed(&[])
    }
}

impl PartialEq for Records<'_> {
    fn eq(&self, other: &Records<'_>) -> bool {
        self.len() == other.len() && self.slices().flatten().eq(other.slices().flatten())
    }
}

impl From<Bytes> for Records<'_> {
    fn from(bytes: Bytes) -> Self {
        Records::Chunks(vec![bytes])
    }
}

/// Converts a decoded value to an owned one by copying the data that it borrows.
pub trait IntoStatic {
    /// The owned form of this type.
    type Static: 'static;

    /// Copies every borrowed part.
    fn into_static(self) -> Self::Static;
}

impl IntoStatic for Str<'_> {
    type Static = Str<'static>;
    fn into_static(self) -> Self::Static {
        Cow::Owned(self.into_owned())
    }
}

impl IntoStatic for Blob<'_> {
    type Static = Blob<'static>;
    fn into_static(self) -> Self::Static {
        Cow::Owned(self.into_owned())
    }
}

impl IntoStatic for Records<'_> {
    type Static = Records<'static>;
    fn into_static(self) -> Self::Static {
        match self {
            Records::Borrowed(bytes) => Records::Chunks(vec![Bytes::copy_from_slice(bytes)]),
            Records::Chunks(chunks) => Records::Chunks(chunks),
        }
    }
}

impl<T: IntoStatic> IntoStatic for Option<T> {
    type Static = Option<T::Static>;
    fn into_static(self) -> Self::Static {
        self.map(T::into_static)
    }
}

impl<T: IntoStatic> IntoStatic for Vec<T> {
    type Static = Vec<T::Static>;
    fn into_static(self) -> Self::Static {
        self.into_iter().map(T::into_static).collect()
    }
}

/// An array that can occur several times in a response, but is stored and encoded only once (see
/// `super::Encoder::shared_array`).
pub struct Shared<T>(Arc<SharedElements<T>>);

struct SharedElements<T> {
    elements: Vec<T>,
    /// The array's cached wire encoding, and the message version in which it was encoded.
    encoded: OnceLock<(i16, Bytes)>,
}

impl<T> Shared<T> {
    /// Returns true if other clones of this array exist.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns the array's wire encoding in message version `version`. The first call produces it with `write` and
    /// caches it.
    ///
    /// Returns `None` if `write` fails or the cached encoding is for another version.
    pub(super) fn encoded(&self, version: i16, write: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        if let Some((known, encoded)) = self.0.encoded.get() {
            return (*known == version).then(|| encoded.clone());
        }
        let encoded = write()?;
        Some(self.0.encoded.get_or_init(|| (version, encoded)).1.clone())
    }

    /// Returns the elements, cloning them if the array is shared.
    pub fn into_vec(self) -> Vec<T>
    where
        T: Clone,
    {
        Arc::try_unwrap(self.0).map_or_else(|shared| shared.elements.clone(), |own| own.elements)
    }
}

impl<T> From<Vec<T>> for Shared<T> {
    fn from(elements: Vec<T>) -> Shared<T> {
        Shared(Arc::new(SharedElements { elements, encoded: OnceLock::new() }))
    }
}

impl<T> FromIterator<T> for Shared<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Shared<T> {
        elements.into_iter().collect::<Vec<T>>().into()
    }
}

impl<T> std::ops::Deref for Shared<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.0.elements
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(self.0.clone())
    }
}

impl<T> Default for Shared<T> {
    fn default() -> Shared<T> {
        Vec::new().into()
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self[..].fmt(f)
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        self[..] == other[..]
    }
}

impl<T: IntoStatic + Clone> IntoStatic for Shared<T> {
    type Static = Shared<T::Static>;
    fn into_static(self) -> Self::Static {
        self.into_vec().into_static().into()
    }
}

/// A topic's, directory's or member's id: 16 bytes, big-endian, written as 22 characters of
/// unpadded base64url (Kafka's `Uuid`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Uuid(pub [u8; 16]);

/// The order of the bytes, without the call to `memcmp` that the derived comparison makes.
impl Ord for Uuid {
    #[inline]
    fn cmp(&self, other: &Uuid) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for Uuid {
    #[inline]
    fn partial_cmp(&self, other: &Uuid) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The alphabet of base64url, RFC 4648 §5.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

impl Uuid {
    /// The id that stands for "none".
    pub const ZERO: Uuid = Uuid([0; 16]);

    /// Whether this is [`Uuid::ZERO`].
    pub fn is_zero(&self) -> bool {
        *self == Uuid::ZERO
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // 128 bits make 21 digits of 6 bits. The last 2 bits are the high bits of the 22nd digit.
        let bits = u128::from_be_bytes(self.0);
        for digit in 0..22u32 {
            let value = match digit {
                21 => (bits & 0x3) << 4,
                _ => bits >> (122 - 6 * digit),
            };
            let index = usize::try_from(value & 0x3f).expect("a 6-bit value fits in usize");
            write!(f, "{}", char::from(ALPHABET[index]))?;
        }
        Ok(())
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a string that is not a valid base64url-encoded UUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid UUID: expected 22 base64url characters")]
pub struct UuidError;

impl FromStr for Uuid {
    type Err = UuidError;

    fn from_str(text: &str) -> Result<Self, UuidError> {
        // Accept padding, as Java's decoder does.
        let text = text.strip_suffix("==").unwrap_or(text).as_bytes();
        if text.len() != 22 {
            return Err(UuidError);
        }
        let mut bits: u128 = 0;
        for (i, &c) in text.iter().enumerate() {
            let value = ALPHABET.iter().position(|&a| a == c).ok_or(UuidError)? as u128;
            bits = match i {
                21 if value & 0xf != 0 => return Err(UuidError),
                21 => bits << 2 | value >> 4,
                _ => bits << 6 | value,
            };
        }
        Ok(Uuid(bits.to_be_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuid_text_format_matches_kafka() {
        // A topic id from a Kafka 4.1 CreateTopics response.
        let id: Uuid = "7a77XLY4TPSvHSwmaU-p1Q".parse().unwrap();
        assert_eq!(id.0[..4], [0xed, 0xae, 0xfb, 0x5c]);
        assert_eq!(id.0[12..], [0x69, 0x4f, 0xa9, 0xd5]);
        assert_eq!(id.to_string(), "7a77XLY4TPSvHSwmaU-p1Q");
        assert_eq!(Uuid::ZERO.to_string(), "AAAAAAAAAAAAAAAAAAAAAA");
        assert_eq!("AAAAAAAAAAAAAAAAAAAAAA==".parse(), Ok(Uuid::ZERO));
        for bad in ["", "AAAAAAAAAAAAAAAAAAAAA", "AAAAAAAAAAAAAAAAAAAAAB", "+AAAAAAAAAAAAAAAAAAAAA"] {
            assert_eq!(bad.parse::<Uuid>(), Err(UuidError), "{bad}");
        }
    }

    #[test]
    fn records_are_equal_by_their_bytes() {
        let whole = Records::Borrowed(b"abcd");
        let chunked = Records::Chunks(vec![Bytes::from_static(b"a"), Bytes::from_static(b"bcd")]);
        assert_eq!(whole, chunked);
        assert_ne!(whole, Records::Borrowed(b"abce"));
        assert_eq!(whole.clone().into_static(), whole);
    }
}
