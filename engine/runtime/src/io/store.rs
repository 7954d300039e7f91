//! The interface to the object store of tiered storage.
//!
//! The store needs only four operations. It need not support conditional writes, multipart uploads or consistent
//! listings. An implementation does not retry: retries are the engine's, so that the simulation tests them.

use std::ops::Range;

use bytes::Bytes;
use wire::protocol::{ApiError, ErrorCode};

use super::{Io, LocalFuture};

/// The number of names that a [`StoreRequest::List`] asks for.
pub const MAX_LISTED_NAMES: usize = 1_000;

/// An operation on the store. Names are relative to the store's prefix, with `/` as the separator.
#[derive(Debug, Clone)]
pub enum StoreRequest {
    /// Writes a whole object. It is durable when the request succeeds.
    Put {
        /// The object's name.
        name: String,
        /// The object's contents.
        bytes: Bytes,
    },
    /// Reads part of an object. The response is not verified, and may be short. It is empty if the object ends before
    /// the range.
    Get {
        /// The object's name.
        name: String,
        /// The byte positions to read.
        range: Range<u64>,
    },
    /// Reads one page of the listing of the objects below a directory, in the order of their names. A page may be short
    /// or empty although more names follow. The response is not verified.
    List {
        /// The directory, without a trailing `/`.
        directory: String,
        /// Only greater names are wanted. Some servers ignore this.
        after: String,
        /// The [`StoreResponse::next_page`] of the previous page, or `None` for the first.
        page: Option<String>,
    },
    /// Deletes an object. It is not an error if the object does not exist.
    Delete {
        /// The object's name.
        name: String,
    },
}

/// The result of a successful [`StoreRequest`].
#[derive(Debug, Default)]
pub struct StoreResponse {
    /// The bytes that a `Get` has read.
    pub bytes: Bytes,
    /// The names that a `List` has found.
    pub names: Vec<String>,
    /// The store's token for the next page of a `List`, or `None` at the end of the listing.
    pub next_page: Option<String>,
}

/// Why a [`StoreRequest`] failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The object does not exist.
    NotFound,
    /// The object does not match its checksum.
    Corrupt,
    /// The store refuses the request until an operator acts, for example on the credentials or on an archived object.
    Denied,
    /// The store is unreachable, overloaded or too slow.
    Unavailable,
    /// The store does not have this cluster's owner marker, has that of another cluster, or has another format.
    WrongStore,
}

impl StoreErrorKind {
    /// Every kind, in the order of its discriminant.
    pub const ALL: [StoreErrorKind; 5] =
        [Self::NotFound, Self::Corrupt, Self::Denied, Self::Unavailable, Self::WrongStore];

    /// Returns true if the store has served the request, but the object is missing or damaged.
    pub fn is_object_lost(self) -> bool {
        matches!(self, Self::NotFound | Self::Corrupt)
    }
}

/// A failed [`StoreRequest`]. A failed `Put` or `Delete` may still take effect, even later.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    /// The cause.
    pub kind: StoreErrorKind,
    /// A description for the log, without credentials.
    pub message: String,
}

impl StoreError {
    /// Creates an error.
    pub fn new(kind: StoreErrorKind, message: impl Into<String>) -> StoreError {
        StoreError { kind, message: message.into() }
    }

    /// Describes a request that the store has refused with the error code `code`, and any remedy that the code implies.
    pub fn denied(code: Option<&str>) -> StoreError {
        let message = match code {
            Some(code @ "RequestTimeTooSkewed") => {
                format!("the store denies access ({code}), because its clock and this node's differ; correct the clock")
            }
            Some(code @ ("InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated")) => {
                format!("the object is archived ({code}); move it to a storage class that can be read directly")
            }
            Some(code) => format!("the store denies access ({code})"),
            None => "the store denies access with these credentials".to_owned(),
        };
        StoreError::new(StoreErrorKind::Denied, message)
    }
}

/// An object store that all cores of a node share.
pub trait ObjectStore: std::fmt::Debug + Send + Sync {
    /// Starts `request` for the core of `io`. Dropping the future abandons the request.
    fn run(&self, io: &Io, request: StoreRequest) -> LocalFuture<'static, Result<StoreResponse, StoreError>>;

    /// Returns true if new objects must be read back and verified before they are committed.
    fn needs_read_back(&self) -> bool;
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> ApiError {
        ApiError::new(ErrorCode::KafkaStorageError, format!("Cannot use the remote store: {error}."))
    }
}
