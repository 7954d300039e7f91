//! The binary encoding of inter-node messages. Numbers are little-endian, and variable-length values have a 32-bit
//! length prefix.
//!
//! Decoding allocates memory only for data that is actually present, never on the basis of a declared length.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::io::Instant;
use crate::limits::COPIED_SLICE_BYTES;
use crate::protocol::{ApiError, ErrorCode, Uuid};
use crate::record::batches;
use crate::record::crc::concatenated;

/// A value that can be encoded in an inter-node message.
pub trait Field: Sized {
    /// Appends the encoding of `self` to `out`.
    fn put(&self, out: &mut Encoder);

    /// Decodes a value from the front of `bytes`. Returns `None` if the input is malformed, after which `bytes` is
    /// unusable.
    fn get(bytes: &mut Bytes) -> Option<Self>;
}

/// Builds an encoded message as a list of chunks. Large byte strings, such as record batches, are referenced rather
/// than copied.
#[derive(Default)]
pub struct Encoder {
    chunks: Vec<Bytes>,
    open: BytesMut,
    /// The indexes of the chunks that consist of validated record batches, in ascending order.
    batch_chunks: Vec<usize>,
}

impl Encoder {
    /// Returns the encoded chunks in order.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.close();
        self.chunks
    }

    /// Encodes chunks of record batches exactly like a `Vec<Bytes>`. Each batch must match its stored CRC, from which
    /// the checksum of the message is derived.
    pub(crate) fn put_batches(&mut self, chunks: &[Bytes]) {
        self.put_length(chunks.len());
        for chunk in chunks {
            chunk.put(self);
            if chunk.len() > COPIED_SLICE_BYTES {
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
    pub(crate) fn put_length(&mut self, length: usize) {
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

/// Implements [`Field`] for a struct. All fields must be listed, and are encoded in the listed order.
macro_rules! fields {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                let $type { $($field),* } = self;
                $($crate::link::field::Field::put($field, out);)*
            }

            fn get(bytes: &mut bytes::Bytes) -> Option<$type> {
                Some($type { $($field: $crate::link::field::Field::get(bytes)?),* })
            }
        }
    };
}
pub(crate) use fields;

/// Implements [`Field`] for an enum, encoded as a tag byte followed by the variant's fields. A tag must never be reused
/// for another variant.
macro_rules! variants {
    ($type:ident { $($code:literal => $variant:ident $(($($field:ident),*))? $({ $($named:ident),* })?),* $(,)? }) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                match self {
                    $($type::$variant $(($($field),*))? $({ $($named),* })? => {
                        <u8 as $crate::link::field::Field>::put(&$code, out);
                        $($($crate::link::field::Field::put($field, out);)*)?
                        $($($crate::link::field::Field::put($named, out);)*)?
                    })*
                }
            }

            fn get(bytes: &mut bytes::Bytes) -> Option<$type> {
                match <u8 as $crate::link::field::Field>::get(bytes)? {
                    $($code => {
                        $($(let $field = $crate::link::field::Field::get(bytes)?;)*)?
                        $($(let $named = $crate::link::field::Field::get(bytes)?;)*)?
                        Some($type::$variant $(($($field),*))? $({ $($named),* })?)
                    })*
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use variants;

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Field for $number {
            fn put(&self, out: &mut Encoder) {
                out.open.put_slice(&self.to_le_bytes());
            }

            fn get(bytes: &mut Bytes) -> Option<$number> {
                array(bytes).map(<$number>::from_le_bytes)
            }
        }
    )*};
}
numbers!(u8, u16, u32, u64, i8, i16, i32, i64, f64);

/// Implements [`Field`] for a type by converting it to another type. `$put` performs the conversion; `$get` reverses it
/// and returns `None` for invalid values.
macro_rules! sent_as {
    ($type:ty: $sent:ty, $put:expr, $get:expr) => {
        impl $crate::link::field::Field for $type {
            fn put(&self, out: &mut $crate::link::field::Encoder) {
                let put: fn(&$type) -> $sent = $put;
                $crate::link::field::Field::put(&put(self), out);
            }

            fn get(bytes: &mut bytes::Bytes) -> Option<$type> {
                let get: fn($sent) -> Option<$type> = $get;
                get($crate::link::field::Field::get(bytes)?)
            }
        }
    };
}
pub(crate) use sent_as;

sent_as!(String: Bytes, |text| Bytes::copy_from_slice(text.as_bytes()), |bytes| String::from_utf8(bytes.into()).ok());
sent_as!(Cow<'static, str>: String, |text| text.to_string(), |text| Some(text.into()));
sent_as!(Arc<str>: String, |text| text.to_string(), |text| Some(text.into()));
sent_as!(Duration: u64, |duration| duration.as_nanos() as u64, |nanos| Some(Duration::from_nanos(nanos)));
// An `Instant` is meaningful only when it is echoed back to the node that sent it.
sent_as!(Instant: u64, |instant| instant.0, |nanos| Some(Instant(nanos)));
sent_as!(ErrorCode: i16, |error| error.code(), ErrorCode::from_code);
fields!(ApiError { error, message });

impl Field for () {
    fn put(&self, _: &mut Encoder) {}

    fn get(_: &mut Bytes) -> Option<()> {
        Some(())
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

    fn get(bytes: &mut Bytes) -> Option<Result<T, E>> {
        if bool::get(bytes)? { T::get(bytes).map(Ok) } else { E::get(bytes).map(Err) }
    }
}

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut Encoder) {
        T::put(self, out);
    }

    fn get(bytes: &mut Bytes) -> Option<Box<T>> {
        T::get(bytes).map(Box::new)
    }
}

fn array<const N: usize>(bytes: &mut Bytes) -> Option<[u8; N]> {
    let mut array = [0; N];
    bytes.try_copy_to_slice(&mut array).ok().map(|()| array)
}

impl Field for bool {
    fn put(&self, out: &mut Encoder) {
        u8::from(*self).put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<bool> {
        u8::get(bytes).filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }
}

impl Field for Uuid {
    fn put(&self, out: &mut Encoder) {
        out.open.put_slice(&self.0);
    }

    fn get(bytes: &mut Bytes) -> Option<Uuid> {
        array(bytes).map(Uuid)
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        if self.len() <= COPIED_SLICE_BYTES {
            out.open.put_slice(self);
        } else {
            out.close();
            out.chunks.push(self.clone());
        }
    }

    fn get(bytes: &mut Bytes) -> Option<Bytes> {
        let length = u32::get(bytes)? as usize;
        (length <= bytes.len()).then(|| bytes.split_to(length))
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Encoder) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(bytes: &mut Bytes) -> Option<Option<T>> {
        if bool::get(bytes)? { T::get(bytes).map(Some) } else { Some(None) }
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Encoder) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<(A, B)> {
        Some((A::get(bytes)?, B::get(bytes)?))
    }
}

impl<A: Field, B: Field, C: Field> Field for (A, B, C) {
    fn put(&self, out: &mut Encoder) {
        self.0.put(out);
        self.1.put(out);
        self.2.put(out);
    }

    fn get(bytes: &mut Bytes) -> Option<(A, B, C)> {
        Some((A::get(bytes)?, B::get(bytes)?, C::get(bytes)?))
    }
}

fn collect<T: Field, C: FromIterator<T>>(bytes: &mut Bytes) -> Option<C> {
    (0..u32::get(bytes)?).map(|_| T::get(bytes)).collect()
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        self.iter().for_each(|item| item.put(out));
    }

    fn get(bytes: &mut Bytes) -> Option<Vec<T>> {
        collect(bytes)
    }
}

impl<T: Field + Ord> Field for BTreeSet<T> {
    fn put(&self, out: &mut Encoder) {
        out.put_length(self.len());
        self.iter().for_each(|item| item.put(out));
    }

    fn get(bytes: &mut Bytes) -> Option<BTreeSet<T>> {
        collect(bytes)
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

    fn get(bytes: &mut Bytes) -> Option<BTreeMap<K, V>> {
        collect::<(K, V), _>(bytes)
    }
}
