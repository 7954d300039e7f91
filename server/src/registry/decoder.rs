//! Decodes the keys and values that name a schema (schema registry G20). The workers do the decoding itself.

mod cache;
mod external;
mod framing;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub(crate) use self::cache::SchemaCache;
pub(crate) use self::external::{fetch_latest_id, fetch_schema, fetch_version};
use records::{Decoded, Record};

use self::framing::{Framed, guid_text};
pub(crate) use self::framing::{Part, frame};
use super::workers::{WorkerError, Workers};
use super::{ResolvedSchema, SchemaKey};
use crate::admin::clock::now;
use crate::admin::decoding::{DecodingLimits, RecordDecoder, Reserve};
use crate::admin::{AdminError, AdminResult, ErrorKind};

/// A job takes the values of one schema from this many consecutive keys and values, up to this many bytes.
const BATCH_FIELDS: usize = 512;
const BATCH_BYTES: usize = 128 << 10;
/// The most unknown ids of [doubtful](Framed::is_doubtful) data that are looked up in each [`GUESS_INTERVAL`].
const MAX_WRONG_GUESSES: usize = 8;
const GUESS_INTERVAL: Duration = Duration::from_secs(5);
const MAX_REASON_CHARS: usize = 500;

/// Why there is no schema for an id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LookupError {
    /// The reason concerns only this id.
    #[error("{0}")]
    Rejected(String),
    /// The registry or the workers cannot be used now, whatever the id.
    #[error("{0}")]
    Unavailable(String),
}

/// The registry and the workers of a [`Decoder`].
pub(crate) trait SchemaSource: Send + Sync {
    fn workers(&self) -> &Workers;

    /// Returns the schema with its references. Its id is 0 if the registry does not tell the id of a GUID.
    fn resolve(&self, key: &SchemaKey, reserve: Reserve<'_>) -> Result<ResolvedSchema, LookupError>;

    /// Returns true if a node uses another registry than its own.
    fn is_external(&self) -> bool;

    /// Returns true if [`LookupError::Unavailable`] ends the read. Otherwise, the records get it as their reason.
    /// `is_doubtful` says that the data may be a number or a UUID.
    fn must_be_available(&self, is_doubtful: bool) -> bool;
}

/// The decoder of one request or command.
pub(crate) struct Decoder {
    source: Box<dyn SchemaSource>,
    cache: Arc<SchemaCache>,
    /// The start of the current [`GUESS_INTERVAL`], and the wrong guesses since.
    wrong_guesses: Mutex<(Instant, usize)>,
}

/// A key or a value that names a schema.
#[derive(Clone, Copy)]
struct Field {
    /// The index of the record.
    index: usize,
    part: Part,
    key: SchemaKey,
    is_doubtful: bool,
    is_done: bool,
}

/// The JSON form of a field, or the reason why there is none.
type Outcome = Result<String, String>;

impl Decoder {
    /// `cache` must have only schemas that the user of this decoder may read.
    pub(crate) fn new(source: impl SchemaSource + 'static, cache: Arc<SchemaCache>) -> Decoder {
        Decoder { source: Box::new(source), cache, wrong_guesses: Mutex::new((now(), 0)) }
    }

    fn schema_of(&self, field: Field, reserve: Reserve<'_>) -> Result<Arc<ResolvedSchema>, LookupError> {
        if let Some(known) = self.cache.get(&field.key) {
            return known;
        }
        let mut guesses = self.wrong_guesses.lock().expect("the lock of the guesses is not poisoned");
        if now() >= guesses.0 + GUESS_INTERVAL {
            *guesses = (now(), 0);
        }
        if field.is_doubtful && guesses.1 >= MAX_WRONG_GUESSES {
            let reason = "The schema was not looked up, because these bytes are probably a number or a UUID";
            return Err(LookupError::Rejected(reason.to_owned()));
        }
        let found = self.source.resolve(&field.key, reserve).map(Arc::new);
        guesses.1 += usize::from(field.is_doubtful && found.is_err());
        self.cache.insert(field.key, found.clone());
        found
    }

    /// Decodes the first of `fields`, and some later ones that have the same schema. Returns their decoded bytes.
    fn decode_batch(&self, records: &mut [Record], fields: &mut [Field], reserve: Reserve<'_>) -> AdminResult<usize> {
        let first = fields[0];
        let schema = self.schema_of(first, reserve);
        let mut batch = Vec::from_iter(fields.iter_mut().filter(|it| !it.is_done && it.key == first.key));
        let outcomes = match &schema {
            Ok(schema) => self.run_job(schema, records, &batch, reserve)?,
            Err(error) => Err(error.clone()),
        };
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(LookupError::Unavailable(reason)) if self.source.must_be_available(first.is_doubtful) => {
                return Err(AdminError::new(ErrorKind::Unavailable, reason));
            }
            Err(error) => {
                // The lookup may have been left out only because the first field is doubtful.
                batch.retain(|field| field.is_doubtful || !first.is_doubtful);
                vec![Err(shortened(&error.to_string())); batch.len()]
            }
        };
        let set = |(field, outcome): (&mut Field, Outcome)| {
            field.is_done = true;
            self.set(&mut records[field.index], *field, schema.as_deref().ok(), outcome)
        };
        Ok(batch.into_iter().zip(outcomes).map(set).sum())
    }

    /// Returns the outcomes of one or more leading fields of `batch`. Only the request's memory causes the outer error.
    fn run_job(
        &self,
        schema: &ResolvedSchema,
        records: &[Record],
        batch: &[&mut Field],
        reserve: Reserve<'_>,
    ) -> AdminResult<Result<Vec<Outcome>, LookupError>> {
        let workers = self.source.workers();
        let max_bytes = workers.max_value_bytes();
        let mut values = Vec::new();
        let mut bytes = 0;
        for framed in batch.iter().filter_map(|field| Framed::of(&records[field.index], field.part)) {
            bytes += framed.data_bytes();
            if values.is_empty() && bytes > max_bytes {
                return Ok(Ok(vec![Err(format!("The data has {bytes} bytes; the limit for decoding is {max_bytes}"))]));
            }
            if !values.is_empty() && bytes > BATCH_BYTES {
                break;
            }
            values.push(framed.data());
        }
        let results = workers.decode(schema.format, &schema.source, &Vec::from_iter(values.iter().map(|it| &**it)));
        // The workers have charged the replies only until now.
        reserve(0)?;
        Ok(match results {
            Ok(results) => {
                Ok(results.into_iter().map(|it| it.map_err(|error| shortened(&error.to_string()))).collect())
            }
            Err(WorkerError::Unavailable(reason)) => Err(LookupError::Unavailable(reason)),
            Err(error) => {
                let error = LookupError::Rejected(shortened(&format!("The schema cannot be used: {error}")));
                self.cache.insert_unusable(batch[0].key, error.clone());
                Err(error)
            }
        })
    }

    /// Stores the outcome of `field`, and returns its memory in bytes.
    fn set(&self, record: &mut Record, field: Field, schema: Option<&ResolvedSchema>, outcome: Outcome) -> usize {
        if outcome.is_err() && field.is_doubtful && field.part == Part::Key {
            return 0;
        }
        let mut decoded = Decoded {
            format: schema.map(|schema| schema.format),
            is_external: self.source.is_external(),
            ..Decoded::default()
        };
        match field.key {
            SchemaKey::Id(id) => decoded.schema_id = Some(id),
            SchemaKey::Guid(guid) => {
                decoded.schema_id = schema.map(|schema| schema.id).filter(|id| *id > 0);
                decoded.schema_guid = Some(guid_text(&guid));
            }
        }
        match outcome {
            Ok(json) => decoded.json = Some(json),
            Err(reason) => decoded.error = Some(reason),
        }
        let bytes = decoded.memory_bytes();
        match field.part {
            Part::Key => record.key_decoded = Some(decoded.into()),
            Part::Value => record.value_decoded = Some(decoded.into()),
        }
        bytes
    }
}

impl RecordDecoder for Decoder {
    fn is_framed(&self, record: &wire::record::Record<'_>) -> bool {
        Framed::new(Part::Value, record.value, record.headers()).is_some()
            || Framed::new(Part::Key, record.key, record.headers()).is_some()
    }

    fn decode(&self, records: &mut [Record], limits: DecodingLimits<'_>) -> AdminResult<usize> {
        let mut fields = pending_fields(records);
        let mut bytes = 0;
        for at in 0..fields.len() {
            let Field { index, is_done, .. } = fields[at];
            if is_done {
                continue;
            }
            if index > 0 && (bytes >= limits.max_bytes || now() >= limits.deadline) {
                return Ok(index);
            }
            let end = fields.len().min(at + BATCH_FIELDS);
            bytes += self.decode_batch(records, &mut fields[at..end], limits.reserve)?;
        }
        Ok(records.len())
    }

    fn skip(&self, records: &mut [Record], reason: &str) {
        for field in pending_fields(records) {
            self.set(&mut records[field.index], field, None, Err(reason.to_owned()));
        }
    }
}

/// Returns the fields that name a schema and have no decoded form, in the order of their records.
fn pending_fields(records: &[Record]) -> Vec<Field> {
    let mut fields = Vec::new();
    for (index, record) in records.iter().enumerate() {
        for (part, decoded) in [(Part::Value, &record.value_decoded), (Part::Key, &record.key_decoded)] {
            if let Some(Framed { key, is_doubtful, .. }) = Framed::of(record, part).filter(|_| decoded.is_none()) {
                fields.push(Field { index, part, key, is_doubtful, is_done: false });
            }
        }
    }
    fields
}

fn shortened(reason: &str) -> String {
    reason.chars().take(MAX_REASON_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    /// A registry without schemas, which counts its lookups.
    struct Empty(Workers, Arc<AtomicUsize>);

    impl SchemaSource for Empty {
        fn workers(&self) -> &Workers {
            &self.0
        }

        fn resolve(&self, _: &SchemaKey, _: Reserve<'_>) -> Result<ResolvedSchema, LookupError> {
            self.1.fetch_add(1, Relaxed);
            Err(LookupError::Rejected("unknown".to_owned()))
        }

        fn is_external(&self) -> bool {
            false
        }

        fn must_be_available(&self, _: bool) -> bool {
            false
        }
    }

    /// Returns the number of records that were done, and the number of lookups.
    fn decode(records: &mut [Record], time: Duration) -> (usize, usize) {
        let lookups = Arc::new(AtomicUsize::new(0));
        let decoder = Decoder::new(Empty(Workers::new(None), lookups.clone()), SchemaCache::new(None));
        let limits = DecodingLimits { deadline: now() + time, max_bytes: usize::MAX, reserve: &|_| Ok(()) };
        (decoder.decode(records, limits).expect("the memory is unlimited"), lookups.load(Relaxed))
    }

    #[test]
    fn keys_that_are_numbers_get_no_reason_and_few_lookups() {
        let record = |n: u64| Record { key: Some((n << 24).to_be_bytes()[..].into()), ..Record::default() };
        let mut records = Vec::from_iter((0..1_000).map(record));
        assert_eq!(decode(&mut records, Duration::from_hours(1)), (1_000, MAX_WRONG_GUESSES));
        assert!(records.iter().all(|record| record.key_decoded.is_none()));
    }

    #[test]
    fn a_failed_lookup_is_not_repeated_and_the_first_record_is_always_done() {
        let record = |n: i32| Record { value: Some(frame(1 + n % 2, b"x")[..].into()), ..Record::default() };
        let records = || Vec::from_iter((0..2_000).map(record));
        assert_eq!(decode(&mut records(), Duration::from_hours(1)), (2_000, 2));
        assert_eq!(decode(&mut records(), Duration::ZERO), (1, 1));
    }
}
