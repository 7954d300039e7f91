//! The Kafka wire protocol as of Apache Kafka 4.4: frames, headers and messages.
//!
//! This layer does no I/O and keeps no state. Decoding uses memory proportional to its input, and borrows strings,
//! bytes and records from it. Encoding does not copy record chunks. Neither message semantics nor the contents of
//! record batches are interpreted here.
//!
//! The build script generates the message types from the `.schema` files, which list every field with its type and
//! versions. The `protocol_oracle` test compares them with an independent codec.
//!
//! ```
//! use bytes::{Bytes, BytesMut};
//! use wire::protocol::messages::produce::{
//!     PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceResponse,
//! };
//! use wire::protocol::{ApiKey, Decoder, Message, RequestHeader, next_frame, response_frame};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let mut socket = BytesMut::from(&[
//! #     0, 0, 0, 24, 0, 0, 0, 9, 0, 0, 0, 1, 0xff, 0xff, 0, // the header, v2
//! #     0, 0xff, 0xff, 0, 0, 0, 100, 2, // transactional id, acks, timeout, one topic
//! #     2, b't', 1, 0, 0, // its name, no partitions; tagged fields of topic and request
//! # ][..]);
//! let frame: Bytes = next_frame(&mut socket, 100 << 20)?.expect("a whole frame has arrived");
//! let mut d = Decoder::new(&frame);
//! let header = RequestHeader::decode(&mut d)?;
//! assert_eq!(header.api_key, ApiKey::Produce);
//! let request = ProduceRequest::decode(&mut d, header.api_version)?;
//! d.finish()?;
//!
//! let mut response = ProduceResponse::default();
//! for topic in &request.topic_data {
//!     response.responses.push(TopicProduceResponse {
//!         name: topic.name.clone(),
//!         partition_responses: [PartitionProduceResponse { base_offset: 7, ..Default::default() }].into(),
//!         ..Default::default()
//!     });
//! }
//! // Size, header and body, to be written in this order.
//! let chunks: Vec<Bytes> =
//!     response_frame::<ProduceRequest>(header.api_version, header.correlation_id, &response)?;
//! # assert_eq!(chunks.len(), 1);
//! # Ok(())
//! # }
//! ```

pub mod api;
mod api_error;
pub mod decoder;
pub mod encoder;
pub mod error;
mod error_versions;
pub mod frame;
pub mod header;
mod inline_vec;
mod message;
pub mod types;
pub mod value;

pub use api::ApiKey;
pub use api_error::ApiError;
pub use decoder::{DecodeError, Decoder, MAX_ELEMENTS};
pub use encoder::{EncodeError, Encoder};
pub use error::ErrorCode;
pub use frame::{FrameError, next_frame};
pub use header::{RequestHeader, ResponseHeader, request_frame, response_frame};
pub use inline_vec::InlineVec;
pub use message::{Message, RecordData, Request, data, messages};
pub use types::{Blob, IntoStatic, Records, Shared, Str, Uuid};
