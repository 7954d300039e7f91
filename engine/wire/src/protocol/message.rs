//! The message traits and the generated message types.
//!
//! Messages are encoded and decoded according to the schema for their version. A field that is absent from a version
//! decodes to its default and is omitted when encoding. Unknown tagged fields are skipped.

use std::ops::RangeInclusive;

use super::api::ApiKey;
use super::decoder::{DecodeError, Decoder};
use super::encoder::Encoder;

/// A complete, versioned Kafka message that can be encoded and decoded. It is a request, a response, or a structure
/// stored in a record's key or value.
pub trait Message<'a>: Sized {
    /// Kafka's name of the message.
    const NAME: &'static str;

    /// The versions that can be read and written.
    const VERSIONS: RangeInclusive<i16>;

    /// Decodes the message. Strings, bytes and records borrow from the input. The caller checks for trailing bytes with
    /// [`Decoder::finish`].
    fn decode(d: &mut Decoder<'a>, version: i16) -> Result<Self, DecodeError>;

    /// Encodes the message. Errors are reported by [`Encoder::finish`].
    fn encode(&self, e: &mut Encoder, version: i16);
}

/// A request message, associated with its API key and response type.
pub trait Request<'a>: Message<'a> {
    /// The API that this request belongs to.
    const API_KEY: ApiKey;

    /// The type of the response to this request.
    type Response<'r>: Message<'r>;
}

/// The key or the value of a record that a coordinator stores in an internal topic, such as `__consumer_offsets`.
pub trait RecordData<'a>: Message<'a> {
    /// The number that identifies this type of record in a coordinator's internal topic. It is stored as an int16 at
    /// the start of the record's key.
    const RECORD_TYPE: i16;
}

fn check_version<'a, M: Message<'a>>(version: i16) -> Result<(), DecodeError> {
    match M::VERSIONS.contains(&version) {
        true => Ok(()),
        false => Err(DecodeError::UnsupportedVersion { name: M::NAME, version }),
    }
}

/// Imports for the generated modules.
mod prelude {
    #![allow(unused_imports, reason = "not every generated module uses every import")]
    pub(super) use std::ops::RangeInclusive;

    pub(super) use super::super::api::ApiKey;
    pub(super) use super::super::decoder::{DecodeError, Decoder};
    pub(super) use super::super::encoder::Encoder;
    pub(super) use super::super::inline_vec::InlineVec;
    pub(super) use super::super::types::{Blob, IntoStatic, Records, Shared, Str, Uuid};
    pub(super) use super::{Message, RecordData, Request, check_version};
}

/// Request and response types, generated from `api.schema`, with one module per API. For example, `messages::produce`
/// contains `ProduceRequest`, `ProduceResponse` and their nested structs.
pub mod messages {
    #![allow(unused_imports, clippy::all, reason = "generated")]
    use super::prelude;
    include!(concat!(env!("OUT_DIR"), "/messages.rs"));
}

/// Coordinator record types and embedded consumer protocol types, generated from `data.schema`, with one module each.
/// For example, `data::group_metadata_value` contains `GroupMetadataValue`.
pub mod data {
    #![allow(unused_imports, clippy::all, reason = "generated")]
    use super::prelude;
    include!(concat!(env!("OUT_DIR"), "/data.rs"));
}
