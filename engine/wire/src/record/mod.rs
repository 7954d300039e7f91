//! Kafka v2 record batches: parsing, validation, building and compression.
//!
//! All functions are pure and operate on byte slices; the append time is passed as an argument. Every length is checked
//! against the input, so malicious data produces an error rather than a panic, and no allocation is sized by an
//! unchecked client-supplied number.

pub mod batch;
pub mod builder;
pub mod compression;
pub mod control;
pub mod crc;
mod lz4;
#[expect(clippy::module_inception, reason = "Kafka also uses the name `record` for both the package and the type")]
pub mod record;
pub mod retain;
mod schema_ids;
mod sizes;
pub mod validate;
mod varint;

pub use batch::{Attributes, BatchError, BatchView, Batches, TimestampType, batches};
pub use builder::BatchBuilder;
pub use compression::{Codec, CompressionError, Scratch, ValidationLimits};
pub use record::{Malformed, Record, Records};
pub use retain::{BatchFilter, Retained, Unreadable};
pub use schema_ids::{RecordPart, UsedSchemaId};
pub use validate::{Checked, RejectReason, Rejected, TopicRules, Validated, check_yielding, validate};

#[cfg(test)]
mod tests;
