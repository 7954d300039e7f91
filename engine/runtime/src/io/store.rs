//! The interface to the object store of tiered storage.
//!
//! The store needs only four operations. It need not support conditional writes, multipart uploads or consistent
//! listings. An implementation does not retry: retries are the engine's, so that the simulation tests them.

use std::ops::Range;

use bytes::Bytes;
use wire::protocol::{ApiError, ErrorCode};

use super::{Io, LocalFuture};

/// The maximum number of names in one response to [`StoreRequest::List`].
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
    /// Reads part of an object. The response is not verified, and may be short.
    Get {
        /// The object's name.
        name: String,
        /// The byte positions to read.
        range: Range<u64>,
    },
    /// Lists the first [`MAX_LISTED_NAMES`] objects below a directory, in the order of their names.
    List {
        /// The directory, without a trailing `/`.
        directory: String,
        /// Only greater names are listed.
        after: String,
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
}

/// Why a [`StoreRequest`] failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The object does not exist.
    NotFound,
    /// The object does not match its checksum.
    Corrupt,
    /// The store rejected the credentials, or does not allow them this request.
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
