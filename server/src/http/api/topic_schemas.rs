//! The subjects of a topic, and the encoding of new records with them.

use std::time::Duration;

use records::Record;
use serde::{Deserialize, Serialize};

use super::call::Call;
use super::endpoint::NoQuery;
use crate::admin::clock::now;
use crate::admin::{AdminError, AdminResult, ErrorKind};
use crate::http::problem::{ApiResult, Problem};
use crate::registry::ResolvedSchema;
use crate::registry::decoder::{Part, SchemaSource};
use crate::registry::encoding::Encoding;
use crate::registry::workers::WorkerError;

/// A request encodes no further key or value after this time.
const ENCODING_TIME: Duration = Duration::from_secs(10);

/// The latest versions of the subjects `TOPIC-key` and `TOPIC-value`. Each is null if the subject has none.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct TopicSchemas {
    key: Option<TopicSchema>,
    value: Option<TopicSchema>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct TopicSchema {
    subject: String,
    schema_id: i32,
    /// `AVRO`, `PROTOBUF` or `JSON`.
    #[cfg_attr(test, schemars(with = "String"))]
    format: schemas::Format,
}

/// The options for encoding JSON text with the latest version of a topic's subject.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct EncodeOptions {
    /// The message of a Protobuf schema. The default is the first.
    message: Option<String>,
}

fn latest(call: &Call, subject: &str) -> AdminResult<Option<ResolvedSchema>> {
    let found = call.schemas().latest(subject, &|bytes| call.admin().reserve(bytes));
    found.map_err(|error| AdminError::new(ErrorKind::Unavailable, format!("Cannot read subject {subject}: {error}")))
}

pub(super) fn describe(call: &Call, _: NoQuery, (): ()) -> ApiResult<TopicSchemas> {
    let topic = call.admin().topic(call.name("topic"))?;
    let describe = |part: Part| -> AdminResult<_> {
        let subject = part.subject(&topic.name);
        Ok(latest(call, &subject)?.map(|it| TopicSchema { subject, schema_id: it.id, format: it.format }))
    };
    Ok(TopicSchemas { key: describe(Part::Key)?, value: describe(Part::Value)? })
}

impl EncodeOptions {
    /// Encodes `part` of each record, unless it is null. The brokers must have described the topic to the caller.
    pub(super) fn encode(self, call: &Call, part: Part, records: &mut [Record]) -> ApiResult<()> {
        let subject = part.subject(call.name("topic"));
        let encoding =
            latest(call, &subject)?.ok_or("it has no version").and_then(|it| Encoding::new(it, self.message));
        let encoding =
            encoding.map_err(|reason| Problem::invalid(format!("Cannot use subject {subject}: {reason}")))?;
        let schemas = call.schemas();
        let deadline = now() + ENCODING_TIME;
        let is_single = records.len() == 1;
        for (index, record) in records.iter_mut().enumerate() {
            let data = if part == Part::Key { &mut record.key } else { &mut record.value };
            let Some(data) = data else { continue };
            if now() > deadline {
                return Err(Problem::invalid(format!("Encoding takes too long. Send at most {index} records at once")));
            }
            *data = encoding.encode(schemas.workers(), part.name(), &data.0).map_err(|error| match error {
                WorkerError::Unavailable(reason) => AdminError::new(ErrorKind::Unavailable, reason),
                error if is_single => AdminError::invalid(format!("Nothing was written, because {error}")),
                error => AdminError::invalid(format!("Nothing was written. In record {}, {error}", index + 1)),
            })?;
            // Defaults can make the data larger than its JSON, and the batch has another copy.
            call.admin().reserve(data.0.len())?;
        }
        Ok(())
    }
}
