//! An array that holds a single element without a heap allocation.

use std::ops::{Deref, DerefMut};
use std::{fmt, slice};

use super::types::IntoStatic;

/// An array field that often has exactly one element, such as the topics of a Produce request.
///
/// `SmallVec` cannot serve here: it is invariant in its element type, and messages must be covariant in their lifetime.
#[derive(Clone)]
pub struct InlineVec<T>(Storage<T>);

#[derive(Clone)]
enum Storage<T> {
    One(T),
    Heap(Vec<T>),
}

impl<T> InlineVec<T> {
    /// Creates an empty array. Allocates only if `capacity` exceeds 1.
    pub fn with_capacity(capacity: usize) -> Self {
        if capacity > 1 { Vec::with_capacity(capacity).into() } else { Self::default() }
    }

    /// Appends `element`.
    #[inline]
    pub fn push(&mut self, element: T) {
        match &mut self.0 {
            Storage::Heap(elements) if elements.capacity() == 0 => self.0 = Storage::One(element),
            Storage::Heap(elements) => elements.push(element),
            Storage::One(_) => {
                let mut elements = std::mem::take(self).into_vec();
                elements.push(element);
                self.0 = Storage::Heap(elements);
            }
        }
    }

    fn into_vec(self) -> Vec<T> {
        match self.0 {
            Storage::One(element) => vec![element],
            Storage::Heap(elements) => elements,
        }
    }
}

impl<T> Default for InlineVec<T> {
    fn default() -> Self {
        Vec::new().into()
    }
}

impl<T> From<Vec<T>> for InlineVec<T> {
    fn from(elements: Vec<T>) -> Self {
        InlineVec(Storage::Heap(elements))
    }
}

impl<T> From<[T; 1]> for InlineVec<T> {
    fn from([element]: [T; 1]) -> Self {
        InlineVec(Storage::One(element))
    }
}

impl<T> FromIterator<T> for InlineVec<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Self {
        let elements = elements.into_iter();
        let mut array = Self::with_capacity(elements.size_hint().0);
        elements.for_each(|element| array.push(element));
        array
    }
}

impl<T> Deref for InlineVec<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        match &self.0 {
            Storage::One(element) => slice::from_ref(element),
            Storage::Heap(elements) => elements,
        }
    }
}

impl<T> DerefMut for InlineVec<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        match &mut self.0 {
            Storage::One(element) => slice::from_mut(element),
            Storage::Heap(elements) => elements,
        }
    }
}

impl<'a, T> IntoIterator for &'a InlineVec<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T: PartialEq> PartialEq for InlineVec<T> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl<T: fmt::Debug> fmt::Debug for InlineVec<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

impl<T: IntoStatic> IntoStatic for InlineVec<T> {
    type Static = InlineVec<T::Static>;

    fn into_static(self) -> Self::Static {
        self.into_vec().into_static().into()
    }
}
