//! Values as bytes between nodes: numbers are little-endian, and what has a length begins with it, as 32 bits.
//!
//! Nothing that is read takes memory by what it announces, only by what is there.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::io::Instant;
use crate::limits::COPIED_SLICE_BYTES;
use crate::protocol::{ErrorCode, Refusal, Uuid};

/// A value that can be sent.
pub trait Field: Sized {
    /// Appends it.
    fn put(&self, out: &mut Encoder);

    /// Takes one off the front; `None` if there is none, and the rest is of no use.
    fn get(bytes: &mut Bytes) -> Option<Self>;
}

/// Bytes that are being put together. Large runs of them, as batches are, stay where they lie.
#[derive(Default)]
pub struct Encoder {
    chunks: Vec<Bytes>,
    open: BytesMut,
}

impl Encoder {
    /// All of it, in order.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.close();
        self.chunks
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.chunks.push(self.open.split().freeze());
        }
    }

    fn put_length(&mut self, length: usize) {
        u32::try_from(length).expect("a frame is far smaller").put(self);
    }
}

/// Makes a struct a [`Field`]: its fields, all of them, go in the order in which they are named here.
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

/// Makes an enum a [`Field`]: a byte for the variant, which is never given to another, and then what that holds.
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

/// Makes a type a [`Field`] that is sent as another one: `$put` makes that, and `$get` tells from it, if anything.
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
// It means something only to the node that has sent it, when it comes back.
sent_as!(Instant: u64, |instant| instant.0, |nanos| Some(Instant(nanos)));
sent_as!(ErrorCode: i16, |error| error.code(), ErrorCode::from_code);
fields!(Refusal { error, message });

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
