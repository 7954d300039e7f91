//! Finds the stored schemas that may equal a submitted one, by their text or their fingerprints (G19).
//!
//! A request computes fingerprints on demand, but cannot change its state. It reports them, and the follower indexes
//! them for later states. Until then, a schema counts as unparsed.
//!
//! Invariant: each schema is listed under its text, and either as unparsed or under all its fingerprints. Keys are short
//! hashes, so the caller must still compare each result.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, PoisonError};

use rpds::RedBlackTreeSetSync as Set;

use crate::schema::Schema;

/// The memory of one schema in the index, in bytes. It has up to three entries.
pub(crate) const SCHEMA_INDEX_BYTES: usize = 240;

/// A property by which schemas are found.
#[derive(Clone, Copy, Hash)]
pub(crate) enum Lookup<'a> {
    Text(&'a str),
    /// Either form of the fingerprint.
    Fingerprint([u8; 32]),
    /// The schemas whose fingerprints are not indexed.
    Unparsed,
}

/// The ids of all schemas, by the hash of each [`Lookup`] that finds them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SchemaIndex {
    entries: Set<(u64, i32)>,
    hasher: BuildHasherDefault<DefaultHasher>,
    /// The GUIDs of the schemas that requests have parsed. All copies of a state share the list.
    parsed: Arc<Mutex<Vec<[u8; 16]>>>,
}

fn fingerprints(schema: &Schema) -> impl Iterator<Item = Lookup<'_>> {
    schema.fingerprints.get().into_iter().flatten().flat_map(|known| known.forms).map(Lookup::Fingerprint)
}

impl SchemaIndex {
    /// Lists a schema, or updates its entries after it was parsed.
    pub(crate) fn insert(&mut self, id: i32, schema: &Schema) {
        self.entries.insert_mut((self.hasher.hash_one(Lookup::Text(&schema.text)), id));
        let unparsed = (self.hasher.hash_one(Lookup::Unparsed), id);
        if schema.fingerprints.get().is_none() {
            return self.entries.insert_mut(unparsed);
        }
        self.entries.remove_mut(&unparsed);
        fingerprints(schema).for_each(|lookup| self.entries.insert_mut((self.hasher.hash_one(lookup), id)));
    }

    pub(crate) fn remove(&mut self, id: i32, schema: &Schema) {
        for lookup in [Lookup::Text(&schema.text), Lookup::Unparsed].into_iter().chain(fingerprints(schema)) {
            self.entries.remove_mut(&(self.hasher.hash_one(lookup), id));
        }
    }

    /// Returns the ids of the schemas that any of `lookups` may find. An id can appear more than once.
    pub(crate) fn ids(&self, lookups: &[Lookup<'_>]) -> impl Iterator<Item = i32> {
        let hashes = lookups.iter().map(|lookup| self.hasher.hash_one(lookup));
        hashes.flat_map(|hash| self.entries.range((hash, i32::MIN)..=(hash, i32::MAX))).map(|(_, id)| *id)
    }

    /// Reports that the fingerprints of `schema` have just been set.
    pub(crate) fn report_parsed(&self, schema: &Schema) {
        let guid = schema.guid();
        self.parsed.lock().unwrap_or_else(PoisonError::into_inner).push(guid);
    }

    /// Returns the GUIDs that were reported since the last call.
    pub(crate) fn take_parsed(&self) -> Vec<[u8; 16]> {
        std::mem::take(&mut self.parsed.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
