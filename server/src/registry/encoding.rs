//! Converts the JSON of a new key or value to the form that a registry's deserializers read (schema registry G20).

use records::Data;
use schemas::Format;

use super::ResolvedSchema;
use super::decoder::frame;
use super::workers::{WorkerError, Workers};

/// The schema of new keys or values.
pub(crate) struct Encoding {
    schema: ResolvedSchema,
    /// The name of a Protobuf message, or `None` for the first.
    message: Option<String>,
}

impl Encoding {
    /// # Errors
    /// A clause with the reason why the schema cannot be used.
    pub(crate) fn new(schema: ResolvedSchema, message: Option<String>) -> Result<Encoding, &'static str> {
        match message {
            _ if schema.id <= 0 => Err("the registry has sent no schema id"),
            Some(_) if schema.format != Format::Protobuf => Err("only Protobuf has messages"),
            _ => Ok(Encoding { schema, message }),
        }
    }

    /// Encodes the `part` of a record, which is `key` or `value`.
    ///
    /// # Errors
    /// [`WorkerError::Invalid`] has a clause that names the field which does not fit.
    pub(crate) fn encode(&self, workers: &Workers, part: &str, json: &[u8]) -> Result<Data, WorkerError> {
        let ResolvedSchema { id, format, source } = &self.schema;
        let invalid = |reason: &str| {
            let reason = reason.trim_end_matches('.');
            WorkerError::Invalid(format!("the {part} cannot be encoded with schema {id}: {reason}"))
        };
        let json = str::from_utf8(json).map_err(|_| invalid("it is not UTF-8; expected JSON"))?;
        match workers.encode(*format, source, json, self.message.as_deref()) {
            Ok(data) => Ok(Data(frame(*id, &data))),
            Err(WorkerError::Invalid(reason) | WorkerError::Exceeded(reason)) => Err(invalid(&reason)),
            Err(unavailable) => Err(unavailable),
        }
    }
}
