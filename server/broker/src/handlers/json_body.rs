//! Decodes the JSON bodies of Corelog's own APIs. Each function needs a limit.

use serde::de::DeserializeOwned;
use wire::protocol::{ApiError, ErrorCode};

use crate::broker::Broker;
use crate::limits::MAX_SMALL_BODY_BYTES;

/// The most memory for a large body. It fits the step of a restore that creates 10,000 partitions.
const MAX_PARSED_BYTES: usize = 12 << 20;
/// The memory for a string in a map or a set, with its key.
const STRING_BYTES: usize = 128;

/// Decodes a body of at most `MAX_BYTES`.
///
/// # Errors
/// INVALID_REQUEST if the body is larger or malformed.
pub(super) fn decode<T: DeserializeOwned, const MAX_BYTES: usize>(body: &[u8]) -> Result<T, ApiError> {
    const { assert!(MAX_BYTES <= MAX_SMALL_BODY_BYTES, "a larger body needs decode_large") };
    if body.len() > MAX_BYTES {
        let reason = format!("The request has {} bytes, but at most {MAX_BYTES} are allowed.", body.len());
        return Err(ApiError::new(ErrorCode::InvalidRequest, reason));
    }
    parse(body)
}

/// Decodes a body on a separate thread. The caller must have checked that the client has Alter on the cluster.
///
/// # Errors
/// INVALID_REQUEST if the body is malformed, or would need more than [`MAX_PARSED_BYTES`].
pub(super) async fn decode_large<T: DeserializeOwned + Send + 'static>(
    broker: &Broker,
    body: &[u8],
) -> Result<T, ApiError> {
    parsed_bytes(body).ok_or_else(|| {
        let reason = format!("The request would need more than {} MiB of memory.", MAX_PARSED_BYTES >> 20);
        ApiError::new(ErrorCode::InvalidRequest, reason)
    })?;
    let body = body.to_vec();
    let parsed = broker.io().spawn_blocking(move || parse(&body)).await;
    let no_thread = |error| ApiError::new(ErrorCode::UnknownServerError, format!("Cannot start a thread: {error}."));
    parsed.map_err(no_thread)?
}

/// Returns the memory for a copy of `body` and for its parsed form, or `None` if it exceeds [`MAX_PARSED_BYTES`].
pub(super) fn parsed_bytes(body: &[u8]) -> Option<usize> {
    let text_bytes = Some(2 * body.len()).filter(|bytes| *bytes <= MAX_PARSED_BYTES)?;
    // This counts the end of every string that is a value, and few others.
    let strings = body.windows(2).filter(|pair| pair[0] == b'"' && b",]} \t\r\n".contains(&pair[1])).count();
    Some(text_bytes + strings * STRING_BYTES).filter(|bytes| *bytes <= MAX_PARSED_BYTES)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(body).map_err(|_| {
        ApiError::new(ErrorCode::InvalidRequest, "The broker does not know this request; use the broker's release.")
    })
}
