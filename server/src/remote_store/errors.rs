//! Reads the HTTP status and the store's error code from the library's errors.

use object_store::client::HttpError;
use object_store::{Error, RetryError};

use super::endpoint::without_credentials;

/// The length to which a description is cut, because it can quote a response of any size.
const MAX_DESCRIPTION_CHARS: usize = 1_000;
const MAX_CODE_BYTES: usize = 64;

fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(error), |cause| (*cause).source())
}

fn failed_request(error: &Error) -> Option<&RetryError> {
    causes(error).find_map(|cause| cause.downcast_ref::<RetryError>())
}

fn status(error: &Error) -> Option<u16> {
    Some(failed_request(error)?.status()?.as_u16())
}

/// Returns the element `Code` of the response, which S3, Azure and Google all have.
pub(super) fn code(error: &Error) -> Option<&str> {
    let (code, _) = failed_request(error)?.body()?.split_once("<Code>")?.1.split_once("</Code>")?;
    (code.len() <= MAX_CODE_BYTES && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.'))
        .then_some(code)
}

pub(super) fn names_missing_bucket(error: &Error) -> bool {
    matches!(code(error), Some("NoSuchBucket" | "ContainerNotFound"))
}

pub(super) fn names_missing_object(error: &Error) -> bool {
    matches!(code(error), Some("NoSuchKey" | "BlobNotFound"))
}

/// S3 sends the errors of session tokens and encryption keys with the status 400.
pub(super) fn is_denial(error: &Error) -> bool {
    let is_of_secret = |code: &str| {
        matches!(code, "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired")
            || code.starts_with("KMS.") && code != "KMS.ThrottlingException"
    };
    matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. })
        || matches!(status(error), Some(401 | 403))
        || status(error) == Some(400) && code(error).is_some_and(is_of_secret)
}

/// Returns true if the object is in an archive storage class. S3 says so with the status 403, and Azure with 409.
pub(super) fn is_about_archive(error: &Error) -> bool {
    matches!(code(error), Some("InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated"))
}

pub(super) fn is_file_denied(error: &Error) -> bool {
    let mut of_files = causes(error).filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    of_files.any(|cause| cause.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Returns true if the store says that the object ends before the requested range.
pub(super) fn is_unsatisfiable_range(error: &Error) -> bool {
    status(error) == Some(416)
}

/// Returns true if no request has failed, but the library does not accept the result. That is how it reports a file
/// that ends before the range, and a server that answers a range of an empty object with the status 200.
pub(super) fn is_rejected_by_library(error: &Error) -> bool {
    matches!(error, Error::Generic { .. }) && !causes(error).any(|it| it.is::<RetryError>() || it.is::<HttpError>())
}

/// Describes `error` in one line. The library leaves out a secret URL, but the response can quote it.
pub(super) fn describe(error: &Error, has_secret_url: bool) -> String {
    if let Some(status) = failed_request(error).and_then(RetryError::status).filter(|_| has_secret_url) {
        return format!("the store responds with {status} ({})", code(error).unwrap_or("no error code"));
    }
    // Only the innermost error tells a refused connection from an untrusted certificate.
    let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
    let text = error.to_string();
    let text = if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    let text = without_credentials(&text);
    text.chars().take(MAX_DESCRIPTION_CHARS).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
