//! The files of the web console, which are embedded from `server/console`.

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use include_dir::{Dir, include_dir};

use super::body::header_text;

/// Cargo notices a changed file, but not a new one. After adding a file, touch this module.
static FILES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/console");

/// Returns the file at `path` within the console's folder, or `None` if there is none.
pub(super) fn respond(path: &str, headers: &HeaderMap) -> Option<Response> {
    let bytes = FILES.get_file(path)?.contents();
    let content_type = match path.rsplit_once('.').map(|(_, extension)| extension) {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    let tag = format!("\"{:x}-{:x}\"", bytes.len(), crc32c::crc32c(bytes));
    let (status, body) = match header_text(headers, IF_NONE_MATCH) == Some(&tag) {
        true => (StatusCode::NOT_MODIFIED, Body::empty()),
        false => (StatusCode::OK, Body::from(bytes)),
    };
    // The browser asks again each time, so that an upgraded node never runs an old script.
    Some((status, [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-cache"), (ETAG, &tag)], body).into_response())
}
