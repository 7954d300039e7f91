//! The binary encoding of inter-node messages and metadata records. Numbers are little-endian, and variable-length
//! values have a 32-bit length prefix.
//!
//! An encoding depends on a [`Version`]. A field or variant that a later version added has a `#[since(V4)]` attribute in
//! the `fields!` or `variants!` macro. Older versions omit such a field and decode it as its default value. They cannot
//! encode such a variant, so code may depend on a variant only once the cluster has finalized its version.
//!
//! Decoding allocates memory only for data that is actually present, never on the basis of a declared length.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use wire::protocol::messages::read_share_group_state::StateBatch as ReadBatch;
use wire::protocol::messages::write_share_group_state::StateBatch as WrittenBatch;
use wire::protocol::{ApiError, ErrorCode, Uuid};
use wire::record::batches;
use wire::record::control::EndTransactionMarker;
use wire::record::crc::concatenated;

#[cfg(feature = "sim")]
use super::samples::combine;
use crate::io::Instant;
use crate::limits::COPIED_SLICE_BYTES;
use crate::stats::health::{SlowBroker, SlowCause};
use crate::version::Version;

/// A value that can be encoded in an inter-node message or a metadata record.
pub trait Field: Sized + 'static {
    /// Appends the encoding of `self` to `out`.
    fn put(&self, out: &mut Encoder);

    /// Decodes the next value from `input`. Returns `None` if the input is malformed, after which `input` is unusable.
    fn get(input: &mut Decoder) -> Option<Self>;

    /// Returns values that together cover every variant and field that `version` has. `seed` varies their contents.
    ///
    /// The macros test the `sim` feature of the crate that uses them, so each such crate must forward that feature.
    /// They mark this function `inline`, so that only the golden tests compile it to machine code.
    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<Self>;
}

/// The remaining bytes of an encoded message, and the version in which they are encoded.
pub struct Decoder {
    bytes: Bytes,
    version: Version,
}

impl Decoder {
    /// Creates a decoder. Decoded byte strings share the memory of `bytes`.
    pub fn new(bytes: Bytes, version: Version) -> Decoder {
        Decoder { bytes, version }
    }

    /// Returns true if all bytes have been decoded.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the version in which the bytes are encoded.
    #[inline]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Decodes a field that the version `since` added. Returns the default value if the input is older.
    pub fn get_since<T: Field + Default>(&mut self, since: Version) -> Option<T> {
        if self.version >= since { T::get(self) } else { Some(T::default()) }
    }
}

/// Builds an encoded message as a list of chunks. Large byte strings, such as record batches, are referenced rather
/// than copied.
pub struct Encoder {
    chunks: Vec<Bytes>,
    open: BytesMut,
    /// The indexes of the chunks that consist of validated record batches, in ascending order.
    batch_chunks: Vec<usize>,
    version: Version,
    /// True if the message has a variant that `version` does not have.
    is_too_new: bool,
    /// The length up to which a byte string is copied into `open`.
    max_copied_bytes: usize,
}

impl Encoder {
    /// Creates an encoder for the formats of `version`.
    pub fn new(version: Version) -> Encoder {
        Encoder {
            chunks: Vec::new(),
            open: BytesMut::new(),
            batch_chunks: Vec::new(),
            version,
            is_too_new: false,
            max_copied_bytes: COPIED_SLICE_BYTES,
        }
    }

    /// Appends the encoding of `value` in the latest version to `out`, with a copy of every byte string.
    pub fn append(out: &mut BytesMut, value: &impl Field) {
        let open = std::mem::take(out);
        let mut encoder = Encoder { open, max_copied_bytes: usize::MAX, ..Encoder::new(Version::LATEST) };
        value.put(&mut encoder);
        *out = encoder.open;
    }

    /// Returns the encoded chunks in order, or `None` if the encoder's version cannot represent the message.
    pub fn finish(mut self) -> Option<Vec<Bytes>> {
        self.close();
        (!self.is_too_new).then_some(self.chunks)
    }

    /// Encodes a field that the version `since` added. Omits the field if the encoder's version is older.
    pub fn put_since(&mut self, since: Version, value: &impl Field) {
        if self.version >= since {
            value.put(self);
        }
    }

    /// Notes that only the version `since` and later ones can represent the message.
    #[inline]
    pub fn require(&mut self, since: Version) {
        self.is_too_new |= self.version < since;
    }

    /// Encodes chunks of record batches exactly like a `Vec<Bytes>`. Each batch must match its stored CRC, from which
    /// the checksum of the message is derived.
    pub fn put_batches(&mut self, chunks: &[Bytes]) {
        self.put_length(chunks.len());
        for chunk in chunks {
            chunk.put(self);
            if chunk.len() > self.max_copied_bytes {
                self.batch_chunks.push(self.chunks.len() - 1);
            }
        }
    }

    /// Returns the CRC-32C of all bytes encoded so far.
    pub(super) fn crc(&self) -> u32 {
        let append = |crc, (index, chunk): (usize, &Bytes)| match self.batch_chunks.binary_search(&index) {
            Ok(_) => append_batch_crcs(crc, chunk),
            Err(_) => crc32c::crc32c_append(crc, chunk),
        };
        crc32c::crc32c_append(self.chunks.iter().enumerate().fold(0, append), &self.open)
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.chunks.push(self.open.split().freeze());
        }
    }

    /// Encodes the number of elements or bytes that follow.
    #[inline]
    pub fn put_length(&mut self, length: usize) {
        u32::try_from(length).expect("the length of an encoded value must fit in 32 bits").put(self);
    }
}

/// Smaller batches are cheaper to checksum again, together with their neighbours, than to combine one by one.
const MIN_DERIVED_CRC_BYTES: usize = 4 << 10;

/// Extends `crc` over `chunk` without reading the records of large batches.
fn append_batch_crcs(mut crc: u32, chunk: &[u8]) -> u32 {
    let (mut covered, mut position) = (0, 0);
    for batch in batches(chunk).map_while(Result::ok) {
        let size = batch.total_size();
        if size >= MIN_DERIVED_CRC_BYTES {
            crc = concatenated(crc32c::crc32c_append(crc, &chunk[covered..position]), batch.full_crc(), size);
            covered = position + size;
        }
        position += size;
    }
    crc32c::crc32c_append(crc, &chunk[covered..])
}

/// Encodes, decodes or samples one field for [`fields!`] and [`variants!`]. The brackets hold its `since` version.
#[macro_export]
macro_rules! field {
    (put [] $value:ident, $out:ident) => {
        $crate::link::field::Field::put($value, $out)
    };
    (put [$since:ident] $value:ident, $out:ident) => {
        $out.put_since($crate::version::Version::$since, $value)
    };
    (get [] $input:ident) => {
        $crate::link::field::Field::get($input)?
    };
    (get [$since:ident] $input:ident) => {
        $input.get_since($crate::version::Version::$since)?
    };
    (pick [] $picker:ident) => {
        $picker.pick()
    };
    (pick [$since:ident] $picker:ident) => {
        $picker.pick_since($crate::version::Version::$since)
    };
}
pub use field;

/// Implements [`Field`] for a struct. All fields must be listed, and are encoded in the listed order. A new field goes
/// at the end. It needs a `since` attribute if the struct is part of a released version.
///
/// The fields after `omitted` are not encoded, and are decoded as their defaults.
#[macro_export]
macro_rules! fields {
    ($type:ident { $($(#[since($since:ident)])? $field:ident),* $(,)? } $(omitted { $($omitted:ident),+ })?) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                let $type { $($field,)* $($($omitted: _),+)? } = self;
                $($crate::link::field::field!(put [$($since)?] $field, out);)*
            }

            fn get(input: &mut $crate::link::field::Decoder) -> Option<$type> {
                Some($type {
                    $($field: $crate::link::field::field!(get [$($since)?] input),)*
                    $($($omitted: Default::default()),+)?
                })
            }

            #[cfg(feature = "sim")]
            #[inline]
            fn samples(seed: u8, version: $crate::version::Version) -> Vec<$type> {
                $crate::link::samples::combine(seed, version, |picker| $type {
                    $($field: $crate::link::field::field!(pick [$($since)?] picker),)*
                    $($($omitted: Default::default()),+)?
                })
            }
        }
    };
}
pub use fields;

/// Implements [`Field`] for an enum, encoded as a tag byte followed by the variant's fields. A tag must never be reused
/// for another variant. In a released enum, a new variant has a `since` attribute before its tag, and a new named
/// field has one as in [`fields!`].
#[macro_export]
macro_rules! variants {
    ($type:ident { $(
        $(#[since($since:ident)])?
        $code:literal => $variant:ident $(($($field:ident),*))? $({ $($(#[since($added:ident)])? $named:ident),* })?
    ),* $(,)? }) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                match self {
                    $($type::$variant $(($($field),*))? $({ $($named),* })? => {
                        $(out.require($crate::version::Version::$since);)?
                        <u8 as $crate::link::field::Field>::put(&$code, out);
                        $($($crate::link::field::Field::put($field, out);)*)?
                        $($($crate::link::field::field!(put [$($added)?] $named, out);)*)?
                    })*
                }
            }

            fn get(input: &mut $crate::link::field::Decoder) -> Option<$type> {
                match <u8 as $crate::link::field::Field>::get(input)? {
                    $($code $(if input.version() >= $crate::version::Version::$since)? => {
                        $($(let $field = $crate::link::field::Field::get(input)?;)*)?
                        $($(let $named = $crate::link::field::field!(get [$($added)?] input);)*)?
                        Some($type::$variant $(($($field),*))? $({ $($named),* })?)
                    })*
                    _ => None,
                }
            }

            #[cfg(feature = "sim")]
            #[inline]
            fn samples(seed: u8, version: $crate::version::Version) -> Vec<$type> {
                let mut samples = Vec::new();
                $(if [$($crate::version::Version::$since)?].iter().all(|since| version >= *since) {
                    samples.extend($crate::link::samples::combine(seed, version, |_picker| {
                        $($(let $field = _picker.pick();)*)?
                        $($(let $named = $crate::link::field::field!(pick [$($added)?] _picker);)*)?
                        $type::$variant $(($($field),*))? $({ $($named),* })?
                    }));
                })*
                samples
            }
        }
    };
}
pub use variants;

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Field for $number {
            #[inline]
            fn put(&self, out: &mut Encoder) {
                out.open.put_slice(&self.to_le_bytes());
            }

            #[inline]
            fn get(input: &mut Decoder) -> Option<$number> {
                array(input).map(<$number>::from_le_bytes)
            }

            #[cfg(feature = "sim")]
            fn samples(seed: u8, _: Version) -> Vec<$number> {
                vec![(seed % 128) as $number]
            }
        }
    )*};
}
numbers!(u8, u16, u32, u64, i8, i16, i32, i64, f64);

/// Implements [`Field`] for a type by converting it to another type. `$put` performs the conversion; `$get` reverses it
/// and returns `None` for invalid values. `$sample` is needed if the other type's samples are all invalid.
#[macro_export]
macro_rules! sent_as {
    ($type:ty: $sent:ty, $put:expr, $get:expr $(, sample: $sample:expr)?) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                let put: fn(&$type) -> $sent = $put;
                $crate::link::field::Field::put(&put(self), out);
            }

            fn get(input: &mut $crate::link::field::Decoder) -> Option<$type> {
                let get: fn($sent) -> Option<$type> = $get;
                get($crate::link::field::Field::get(input)?)
            }

            #[cfg(feature = "sim")]
            #[inline]
            fn samples(seed: u8, version: $crate::version::Version) -> Vec<$type> {
                let seeds = (0..=u8::MAX).map(|step| seed.wrapping_add(step));
                let sent = seeds.flat_map(|seed| <$sent as $crate::link::field::Field>::samples(seed, version));
                let get: fn($sent) -> Option<$type> = $get;
                [$($sample)?].into_iter().chain(sent.filter_map(get)).take(1).collect()
            }
        }
    };
}
pub use sent_as;

sent_as!(String: Bytes, |text| Bytes::copy_from_slice(text.as_bytes()), |bytes| String::from_utf8(bytes.into()).ok());
sent_as!(Cow<'static, str>: String, |text| text.to_string(), |text| Some(text.into()));
sent_as!(Arc<str>: String, |text| text.to_string(), |text| Some(text.into()));
sent_as!(Duration: u64, |duration| duration.as_nanos() as u64, |nanos| Some(Duration::from_nanos(nanos)));
// An `Instant` is meaningful only when it is echoed back to the node that sent it.
sent_as!(Instant: u64, |instant| instant.0, |nanos| Some(Instant(nanos)));
sent_as!(ErrorCode: i16, |error| error.code(), ErrorCode::from_code);
sent_as!(RangeInclusive<i16>: (i16, i16), |range| (*range.start(), *range.end()), |(start, end)| Some(start..=end));
fields!(ApiError { error, message });
fields!(WrittenBatch { first_offset, last_offset, delivery_state, delivery_count });
fields!(ReadBatch { first_offset, last_offset, delivery_state, delivery_count });
fields!(EndTransactionMarker { committed, producer_id, producer_epoch, coordinator_epoch });

variants!(SlowCause { 1 => Pauses, 2 => Disk, 3 => Network });
fields!(SlowBroker { id, cause, delay_percent, peers, fencings, recovers_in });

impl Field for () {
    fn put(&self, _: &mut Encoder) {}

    #[inline]
    fn get(_: &mut Decoder) -> Option<()> {
        Some(())
    }

    #[cfg(feature = "sim")]
    fn samples(_: u8, _: Version) -> Vec<()> {
        vec![()]
    }
}

impl<T: Field, E: Field> Field for Result<T, E> {
    fn put(&self, out: &mut Encoder) {
        self.is_ok().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }

    fn get(input: &mut Decoder) -> Option<Result<T, E>> {
        if bool::get(input)? { T::get(input).map(Ok) } else { E::get(input).map(Err) }
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<Result<T, E>> {
        let errors = E::samples(seed, version).into_iter().map(Err);
        T::samples(seed, version).into_iter().map(Ok).chain(errors).collect()
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut Encoder) {
        T::put(self, out);
    }

    fn get(input: &mut Decoder) -> Option<Box<T>> {
        T::get(input).map(Box::new)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<Box<T>> {
        T::samples(seed, version).into_iter().map(Box::new).collect()
    }
}

fn array<const N: usize>(input: &mut Decoder) -> Option<[u8; N]> {
    let array = *input.bytes.first_chunk()?;
    input.bytes.advance(N);
    Some(array)
}

impl Field for bool {
    #[inline]
    fn put(&self, out: &mut Encoder) {
        u8::from(*self).put(out);
    }

    #[inline]
    fn get(input: &mut Decoder) -> Option<bool> {
        u8::get(input).filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, _: Version) -> Vec<bool> {
        vec![seed % 2 == 1]
    }
}

impl Field for Uuid {
    #[inline]
    fn put(&self, out: &mut Encoder) {
        out.open.put_slice(&self.0);
    }

    #[inline]
    fn get(input: &mut Decoder) -> Option<Uuid> {
        array(input).map(Uuid)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, _: Version) -> Vec<Uuid> {
        vec![Uuid([seed; 16])]
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        if self.len() <= out.max_copied_bytes {
            out.open.put_slice(self);
        } else {
            out.close();
            out.chunks.push(self.clone());
        }
    }

    #[inline]
    fn get(input: &mut Decoder) -> Option<Bytes> {
        let length = u32::get(input)? as usize;
        (length <= input.bytes.len()).then(|| input.bytes.split_to(length))
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, _: Version) -> Vec<Bytes> {
        vec![seed.to_string().into()]
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Encoder) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(input: &mut Decoder) -> Option<Option<T>> {
        if bool::get(input)? { T::get(input).map(Some) } else { Some(None) }
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<Option<T>> {
        T::samples(seed, version).into_iter().map(Some).chain([None]).collect()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Encoder) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(input: &mut Decoder) -> Option<(A, B)> {
        Some((A::get(input)?, B::get(input)?))
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<(A, B)> {
        combine(seed, version, |picker| (picker.pick(), picker.pick()))
    }
}

impl<A: Field, B: Field, C: Field> Field for (A, B, C) {
    fn put(&self, out: &mut Encoder) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }

    fn get(input: &mut Decoder) -> Option<(A, B, C)> {
        Some((A::get(input)?, B::get(input)?, C::get(input)?))
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<(A, B, C)> {
        combine(seed, version, |picker| (picker.pick(), picker.pick(), picker.pick()))
    }
}

impl<T: Field> Field for [T; 2] {
    fn put(&self, out: &mut Encoder) {
        self.iter().for_each(|item| item.put(out));
    }

    fn get(input: &mut Decoder) -> Option<[T; 2]> {
        Some([T::get(input)?, T::get(input)?])
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<[T; 2]> {
        combine(seed, version, |picker| [picker.pick(), picker.pick()])
    }
}

fn collect<T: Field, C: FromIterator<T>>(input: &mut Decoder) -> Option<C> {
    (0..u32::get(input)?).map(|_| T::get(input)).collect()
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        self.iter().for_each(|item| item.put(out));
    }

    fn get(input: &mut Decoder) -> Option<Vec<T>> {
        collect(input)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<Vec<T>> {
        combine(seed, version, |picker| vec![picker.pick()])
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        self.iter().for_each(|item| item.put(out));
    }

    fn get(input: &mut Decoder) -> Option<BTreeSet<T>> {
        collect(input)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<BTreeSet<T>> {
        combine(seed, version, |picker| [picker.pick()].into())
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn get(input: &mut Decoder) -> Option<BTreeMap<K, V>> {
        collect::<(K, V), _>(input)
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<BTreeMap<K, V>> {
        combine(seed, version, |picker| [(picker.pick(), picker.pick())].into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq)]
    struct Extended {
        old: u8,
        new: u16,
    }
    fields!(Extended {
        old,
        #[since(NEXT)]
        new
    });

    #[derive(Debug, PartialEq)]
    enum Choice {
        Old(Extended),
        New,
    }
    variants!(Choice { 1 => Old(value), #[since(NEXT)] 2 => New });

    fn encode(message: &Choice, version: Version) -> Option<Vec<u8>> {
        let mut encoder = Encoder::new(version);
        message.put(&mut encoder);
        encoder.finish().map(|chunks| chunks.concat())
    }

    fn decode(bytes: &'static [u8], version: Version) -> Option<Choice> {
        Choice::get(&mut Decoder::new(bytes.into(), version))
    }

    #[test]
    fn an_older_version_omits_a_new_field() {
        let message = Choice::Old(Extended { old: 7, new: 9 });
        assert_eq!(encode(&message, Version::V1), Some(vec![1, 7]));
        assert_eq!(encode(&message, Version::NEXT), Some(vec![1, 7, 9, 0]));
        assert_eq!(decode(&[1, 7], Version::V1), Some(Choice::Old(Extended { old: 7, new: 0 })));
        assert_eq!(decode(&[1, 7, 9, 0], Version::NEXT), Some(message));
    }

    #[test]
    fn an_older_version_has_no_encoding_of_a_new_variant() {
        assert_eq!([encode(&Choice::New, Version::V1), encode(&Choice::New, Version::NEXT)], [None, Some(vec![2])]);
        assert_eq!([decode(&[2], Version::V1), decode(&[2], Version::NEXT)], [None, Some(Choice::New)]);
        assert_eq!([Version::V1, Version::NEXT].map(|version| Choice::samples(0, version).len()), [1, 2]);
    }
}
