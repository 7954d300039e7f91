//! The errors of the REST API, with Confluent's codes. Clients match some of the messages too.

use serde::Serialize;

/// A longer message is truncated. It can quote the request.
const MAX_MESSAGE_BYTES: usize = 8 << 10;

/// An error, which is serialized as the body of its response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// An HTTP status, or one with two more digits.
    pub error_code: u32,
    /// Whole sentences, with the remedy if one is known.
    pub message: String,
}

pub(crate) const SUBJECT_SOFT_DELETED: u32 = 40404;
pub(crate) const SUBJECT_NOT_SOFT_DELETED: u32 = 40405;
pub(crate) const VERSION_SOFT_DELETED: u32 = 40406;
pub(crate) const VERSION_NOT_SOFT_DELETED: u32 = 40407;
pub(crate) const CONFIG_NOT_FOUND: u32 = 40408;
pub(crate) const MODE_NOT_FOUND: u32 = 40409;
pub(crate) const INCOMPATIBLE: u32 = 409;
pub(crate) const INVALID_SCHEMA: u32 = 42201;
pub(crate) const INVALID_VERSION: u32 = 42202;
pub(crate) const INVALID_CONFIG: u32 = 42203;
pub(crate) const INVALID_MODE: u32 = 42204;
pub(crate) const REFERENCED: u32 = 42206;
pub(crate) const INVALID_SUBJECT: u32 = 42208;
pub(crate) const INVALID_RULE_SET: u32 = 42210;
pub(crate) const WRITE_REFUSED: u32 = 50001;
pub(crate) const WRITE_UNCONFIRMED: u32 = 50302;

impl Error {
    /// Creates an error with any code.
    pub fn new(error_code: u32, message: impl Into<String>) -> Error {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Error { error_code, message }
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> u16 {
        (if self.error_code < 1000 { self.error_code } else { self.error_code / 100 }) as u16
    }

    /// Returns true if a change was sent and may still take effect.
    pub fn may_have_changed(&self) -> bool {
        self.error_code == WRITE_UNCONFIRMED
    }

    /// Creates the error for a request that may succeed later.
    pub fn unavailable(message: impl Into<String>) -> Error {
        Error::new(50301, message)
    }

    /// Creates the error for a schema that exceeds a size limit.
    pub fn too_large(message: impl std::fmt::Display) -> Error {
        Error::new(42209, format!("The schema is too large: {message}."))
    }

    /// Creates the error for a change that the registry's mode or state forbids.
    pub fn not_permitted(message: impl Into<String>) -> Error {
        Error::new(42205, message)
    }

    pub(crate) fn invalid_schema(reason: impl std::fmt::Display) -> Error {
        Error::new(INVALID_SCHEMA, format!("Invalid schema: {reason}"))
    }

    pub(crate) fn subject_not_found(subject: &str) -> Error {
        Error::new(40401, format!("Subject '{subject}' not found."))
    }

    pub(crate) fn version_not_found(version: impl std::fmt::Display) -> Error {
        Error::new(40402, format!("Version {version} not found."))
    }

    pub(crate) fn schema_not_found(key: Option<&dyn std::fmt::Display>) -> Error {
        Error::new(40403, key.map_or("Schema not found".to_owned(), |key| format!("Schema {key} not found")))
    }
}
