//! The child processes that parse schemas and decode records (schema registry G17).
//!
//! A panic, a stack overflow or an endless loop in a library ends only a worker. [`pool`] decides which job gets a
//! worker, [`process`] talks to one worker, and [`child`] is the program of a worker.

mod child;
mod pool;
mod process;

use std::sync::Arc;
use std::time::Duration;

use corelog_broker::http_memory::HttpMemory;
use schemas::job::{self, Job, Reply, Task};
use schemas::{Analysis, Format, Incompatibility, MAX_DECODED_BYTES, Source};

pub use self::child::run_if_schema_worker;
use self::pool::Pool;

/// The longest wait for a worker. It is longer than two jobs that use all their time.
const MAX_WAIT: Duration = Duration::from_secs(12);
/// The same for decoding, without which a record can still be shown.
const MAX_DECODING_WAIT: Duration = Duration::from_secs(3);
/// On a node, the JSON of one value may take the HTTP memory divided by this number. A request holds several copies.
const JSON_DIVISOR: usize = 32;

/// Why a job has no result. Each variant has a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WorkerError {
    /// The schema or the value is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The job has ended its worker, by its time, by its memory or with a crash.
    #[error("{0}")]
    Exceeded(String),
    /// No worker could do the job now. A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The worker processes of a node or a command. All methods block.
pub(crate) struct Workers {
    pool: Arc<Pool>,
    max_json_bytes: usize,
}

impl Workers {
    /// Starts no process before the first job. `memory` is `None` in a command.
    pub(crate) fn new(memory: Option<Arc<HttpMemory>>) -> Workers {
        let max_json_bytes = memory.as_ref().map_or(usize::MAX, |memory| memory.limit() / JSON_DIVISOR);
        Workers { pool: Arc::new(Pool::new(memory)), max_json_bytes: max_json_bytes.min(MAX_DECODED_BYTES) }
    }

    /// Returns the size of the largest value that may be decoded. It also limits the JSON form.
    pub(crate) fn max_value_bytes(&self) -> usize {
        self.max_json_bytes
    }

    /// Checks a schema, and returns its texts and fingerprints.
    pub(crate) fn analyze(&self, format: Format, source: &Source) -> Result<Analysis, WorkerError> {
        job::parse_analysis(&self.run(Job { format, source, task: Task::Analyze })?).ok_or_else(malformed)
    }

    /// Returns the reasons why `reader` cannot read data that was written with `writer`.
    pub(crate) fn compare(
        &self,
        format: Format,
        reader: &Source,
        writer: &Source,
    ) -> Result<Vec<Incompatibility>, WorkerError> {
        let reply = self.run(Job { format, source: reader, task: Task::Compare(writer) })?;
        job::parse_incompatibilities(&reply).ok_or_else(malformed)
    }

    /// Returns the file descriptor of a Protobuf schema in Base64, or an Avro schema with its references inlined.
    pub(crate) fn serialize(&self, format: Format, source: &Source) -> Result<String, WorkerError> {
        to_text(self.run(Job { format, source, task: Task::Serialize })?)
    }

    /// Converts `json` to the data that follows the schema id in a record. `message` names a Protobuf message.
    pub(crate) fn encode(
        &self,
        format: Format,
        source: &Source,
        json: &str,
        message: Option<&str>,
    ) -> Result<Vec<u8>, WorkerError> {
        self.run(Job { format, source, task: Task::Encode { json, message } })
    }

    /// Converts the first of `values` to JSON, and as many of the next ones as fit into a short job. The outer error
    /// concerns the schema or the workers, and an inner error only its value.
    pub(crate) fn decode(
        &self,
        format: Format,
        source: &Source,
        values: &[&[u8]],
    ) -> Result<Vec<Result<String, WorkerError>>, WorkerError> {
        let job = Job { format, source, task: Task::Decode { values, max_json_bytes: self.max_json_bytes } };
        let mut replies = Vec::new();
        let outcome = self.pool.run(job, MAX_DECODING_WAIT, &mut replies);
        let mut replies = replies.into_iter().map(checked);
        let Some(parsed) = replies.next() else { return Err(outcome.err().unwrap_or_else(malformed)) };
        parsed?;
        let mut results = Vec::from_iter(replies.map(|reply| reply.and_then(to_text)));
        match outcome {
            Err(error @ WorkerError::Exceeded(_)) => results.push(Err(error)),
            _ if !results.is_empty() => {}
            _ => return Err(outcome.err().unwrap_or_else(malformed)),
        }
        Ok(results)
    }

    fn run(&self, job: Job<'_>) -> Result<Vec<u8>, WorkerError> {
        let mut replies = Vec::new();
        self.pool.run(job, MAX_WAIT, &mut replies)?;
        checked(replies.pop().ok_or_else(malformed)?)
    }
}

fn checked(reply: Reply) -> Result<Vec<u8>, WorkerError> {
    reply.map_err(|error| WorkerError::Invalid(error.0))
}

fn to_text(reply: Vec<u8>) -> Result<String, WorkerError> {
    String::from_utf8(reply).map_err(|_| malformed())
}

fn malformed() -> WorkerError {
    WorkerError::Exceeded("The worker process for schemas has sent a malformed reply".to_owned())
}
