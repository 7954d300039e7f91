//! An error code with an optional message, as returned to clients.

use super::ErrorCode;

/// The error code and message returned for one rejected item of a request, such as a topic or partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The Kafka error code. Never `NONE`.
    pub error: ErrorCode,
    /// The error message for the client. With `None`, the error code's default message applies.
    pub message: Option<String>,
}

impl ApiError {
    /// The last sentence of a message about a change whose outcome is unknown. Corelog's tools then add no warning of
    /// their own.
    pub const UNKNOWN_OUTCOME: &str = "The change may still take effect.";
    /// The beginning of a message that names the missing ACL. Corelog's tools then show that message unchanged.
    pub const PERMISSION_DENIED: &str = "Permission denied:";

    /// Creates an error with a message.
    pub fn new(error: ErrorCode, message: impl Into<String>) -> ApiError {
        ApiError { error, message: Some(message.into()) }
    }

    /// Creates an error without a message.
    pub fn plain(error: ErrorCode) -> ApiError {
        ApiError { error, message: None }
    }
}
