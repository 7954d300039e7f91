//! Generates sample values of every message type, and compares their encodings with the files in `engine/golden`.
//!
//! Each [`Field`] supplies its own samples, so a new field or variant appears in the golden files automatically. If it
//! has no `since` attribute, it changes the bytes of an existing version. That is an error once the version is
//! released.

use std::any::Any;
use std::fmt::Debug;

use super::field::{Decoder, Encoder, Field};
use super::golden;
use crate::version::Version;

/// Chooses the field values for one sample of a struct or variant.
pub struct Picker {
    seed: u8,
    version: Version,
    /// The position of the next field.
    position: usize,
    fields: Vec<FieldSamples>,
}

/// The samples of one field. Generating them again for each pick would take time exponential in the nesting depth.
struct FieldSamples {
    /// A `Vec` of the field's type, with the next sample last.
    unused: Box<dyn Any>,
    is_covered: bool,
}

impl Picker {
    /// Returns a sample for the next field, or the default value if the field is newer than the sampled version.
    pub fn pick_since<T: Field + Default>(&mut self, since: Version) -> T {
        if self.version >= since { self.pick() } else { T::default() }
    }

    /// Returns a sample for the next field. Neighbouring fields get different values.
    pub fn pick<T: Field>(&mut self) -> T {
        if self.position == self.fields.len() {
            self.fields.push(FieldSamples { unused: Box::new(Vec::<T>::new()), is_covered: false });
        }
        let field = &mut self.fields[self.position];
        self.position += 1;
        let unused: &mut Vec<T> = field.unused.downcast_mut().expect("each sample has the same fields");
        if unused.is_empty() {
            let seed = self.seed.wrapping_add(self.position as u8).wrapping_mul(3);
            unused.extend(T::samples(seed, self.version).into_iter().rev());
        }
        field.is_covered |= unused.len() == 1;
        unused.pop().expect("each type has a sample")
    }
}

/// Calls `build` until every sample of every field has been used, and returns the results.
pub fn combine<T>(seed: u8, version: Version, build: impl Fn(&mut Picker) -> T) -> Vec<T> {
    let mut picker = Picker { seed, version, position: 0, fields: Vec::new() };
    let mut samples = Vec::new();
    loop {
        picker.position = 0;
        samples.push(build(&mut picker));
        if picker.fields.iter().all(|field| field.is_covered) {
            return samples;
        }
    }
}

/// Checks that the samples of `M` round-trip at each of `versions`, and that they match the golden file `name`.
pub fn check_golden<M: Field + Debug>(name: &str, versions: impl Iterator<Item = Version>) {
    for version in versions {
        let mut lines = Vec::new();
        for sample in M::samples(0, version) {
            let mut encoder = Encoder::new(version);
            sample.put(&mut encoder);
            let bytes = encoder.finish().expect("a sample fits its version").concat();
            let mut decoder = Decoder::new(bytes.clone().into(), version);
            let (text, decoded) = (format!("{sample:?}"), M::get(&mut decoder).map(|it| format!("{it:?}")));
            assert!(decoded.as_ref() == Some(&text) && decoder.is_empty(), "{text} was decoded as {decoded:?}");
            lines.push((bytes, text));
        }
        golden::check_bytes(name, version, &lines);
    }
}
