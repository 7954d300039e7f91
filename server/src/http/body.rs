//! Helpers for the headers and bodies of HTTP messages.

use std::io::{self, Write};

use axum::http::HeaderMap;
use axum::http::header::AsHeaderName;
use bytes::Bytes;
use serde::Serialize;

use crate::admin::AdminResult;

pub(super) const CONTENT_TYPE_EVENTS: &str = "text/event-stream";

/// Returns the first value of a header. One that is not ASCII counts as empty.
pub(super) fn header_text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Returns a buffer that keeps `guard` until the buffer has been sent or dropped.
pub(super) fn retaining(bytes: Vec<u8>, guard: impl Send + 'static) -> Bytes {
    struct Owner<G> {
        bytes: Vec<u8>,
        _guard: G,
    }
    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Owner { bytes, _guard: guard })
}

/// Serializes `value` between `prefix` and `suffix`. JSON can be six times as large as the text in it, so its size is
/// measured first and passed to `reserve`.
pub(super) fn to_json(
    prefix: &str,
    value: &impl Serialize,
    suffix: &str,
    reserve: &dyn Fn(usize) -> AdminResult<()>,
) -> AdminResult<Vec<u8>> {
    let write = |out: &mut dyn Write| serde_json::to_writer(out, value).expect("the value is serializable as JSON");
    let mut size = ByteCount(prefix.len() + suffix.len());
    write(&mut size);
    reserve(size.0)?;
    let mut bytes = Vec::with_capacity(size.0);
    bytes.extend_from_slice(prefix.as_bytes());
    write(&mut bytes);
    bytes.extend_from_slice(suffix.as_bytes());
    Ok(bytes)
}

struct ByteCount(usize);

impl Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
