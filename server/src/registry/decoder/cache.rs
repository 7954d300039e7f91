//! The recent results of looking up schemas, within a limit on their memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use corelog_broker::http_memory::{Charge, HttpMemory};

use super::LookupError;
use crate::admin::clock::now;
use crate::registry::{ResolvedSchema, SchemaKey};

/// A schema never changes, but the right to read it can end.
const SCHEMA_LIFETIME: Duration = Duration::from_mins(1);
/// An unknown id may be registered, and a registry may return.
const FAILURE_LIFETIME: Duration = Duration::from_secs(5);
/// On a node, a cache may take the HTTP memory divided by this number.
const MEMORY_DIVISOR: usize = 16;
const MAX_COMMAND_BYTES: usize = 64 << 20;
/// The memory of an entry or a reference, apart from its texts.
const ENTRY_BYTES: usize = 256;

type Lookup = Result<Arc<ResolvedSchema>, LookupError>;

/// Remembers schemas, and the reasons why others are missing.
pub(crate) struct SchemaCache {
    max_bytes: usize,
    /// Follows [`Entries::bytes`]. A cache can outlive the allocations of a request, so it has a charge of its own.
    charge: Option<Charge>,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    /// Each with the time at which it expires.
    lookups: BTreeMap<SchemaKey, (Lookup, Instant)>,
    /// The last failure of the whole registry. It applies to all ids without an entry.
    outage: Option<(LookupError, Instant)>,
    bytes: usize,
}

impl SchemaCache {
    /// `memory` is `None` in a command.
    pub(crate) fn new(memory: Option<&Arc<HttpMemory>>) -> Arc<SchemaCache> {
        let max_bytes = memory.map_or(MAX_COMMAND_BYTES, |memory| memory.limit() / MEMORY_DIVISOR);
        Arc::new(SchemaCache { max_bytes, charge: memory.map(HttpMemory::empty_charge), entries: Mutex::default() })
    }

    pub(super) fn get(&self, key: &SchemaKey) -> Option<Lookup> {
        let entries = self.entries();
        let outage = entries.outage.as_ref().filter(|(_, expiry)| now() < *expiry);
        let known = entries.lookups.get(key).filter(|(_, expiry)| now() < *expiry);
        known.map(|(lookup, _)| lookup.clone()).or_else(|| outage.map(|(error, _)| Err(error.clone())))
    }

    pub(super) fn insert(&self, key: SchemaKey, lookup: Lookup) {
        match lookup {
            Ok(_) => self.keep(key, lookup, SCHEMA_LIFETIME),
            Err(LookupError::Rejected(_)) => self.keep(key, lookup, FAILURE_LIFETIME),
            Err(error) => self.entries().outage = Some((error, now() + FAILURE_LIFETIME)),
        }
    }

    /// Replaces a schema that a worker could not parse.
    pub(super) fn insert_unusable(&self, key: SchemaKey, error: LookupError) {
        self.keep(key, Err(error), SCHEMA_LIFETIME);
    }

    /// Frees the entries that have expired.
    pub(crate) fn remove_expired(&self) {
        self.retain(&mut self.entries(), &|_, expiry| now() < expiry);
    }

    /// Keeps `lookup` if there is memory for it. A full cache drops its failures, and then everything.
    fn keep(&self, key: SchemaKey, lookup: Lookup, lifetime: Duration) {
        let bytes = bytes_of(&lookup);
        if bytes > self.max_bytes {
            return;
        }
        let mut entries = self.entries();
        if let Some((replaced, _)) = entries.lookups.remove(&key) {
            entries.bytes -= bytes_of(&replaced);
            self.charge.iter().for_each(|charge| charge.shrink_to(entries.bytes));
        }
        if entries.bytes + bytes > self.max_bytes {
            self.retain(&mut entries, &|lookup, expiry| lookup.is_ok() && now() < expiry);
        }
        if entries.bytes + bytes > self.max_bytes {
            self.retain(&mut entries, &|_, _| false);
        }
        if self.charge.as_ref().is_none_or(|charge| charge.try_grow(bytes)) {
            entries.bytes += bytes;
            entries.lookups.insert(key, (lookup, now() + lifetime));
        }
    }

    fn retain(&self, entries: &mut Entries, is_kept: &dyn Fn(&Lookup, Instant) -> bool) {
        entries.lookups.retain(|_, (lookup, expiry)| is_kept(lookup, *expiry));
        entries.bytes = entries.lookups.values().map(|(lookup, _)| bytes_of(lookup)).sum();
        self.charge.iter().for_each(|charge| charge.shrink_to(entries.bytes));
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("the lock of the schema cache is not poisoned")
    }
}

fn bytes_of(lookup: &Lookup) -> usize {
    let source = match lookup {
        Ok(schema) => &schema.source,
        Err(LookupError::Rejected(reason) | LookupError::Unavailable(reason)) => return ENTRY_BYTES + reason.len(),
    };
    let references = source.references.iter().map(|it| ENTRY_BYTES + it.name.len() + it.text.len());
    ENTRY_BYTES + source.text.len() + references.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_stay_within_the_limit_and_displace_no_schema() {
        let memory = Arc::new(HttpMemory::new(0));
        let cache = SchemaCache::new(Some(&memory));
        let schema = ResolvedSchema { id: 1, format: schemas::Format::Avro, source: schemas::Source::default() };
        cache.insert(SchemaKey::Id(1), Ok(schema.into()));
        (2..10_000).for_each(|id| cache.insert(SchemaKey::Id(id), Err(LookupError::Rejected("unknown".to_owned()))));
        assert!(cache.charge.as_ref().unwrap().bytes() <= memory.limit() / MEMORY_DIVISOR);
        assert!(cache.get(&SchemaKey::Id(1)).unwrap().is_ok());
    }
}
