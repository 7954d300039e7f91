//! The errors of the admin API, as problem details (RFC 9457).

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::admin::{AdminError, ErrorKind};

pub(crate) const CONTENT_TYPE_PROBLEM: &str = "application/problem+json";
/// A longer explanation is truncated. It can quote the request.
const MAX_DETAIL_BYTES: usize = 2 << 10;

pub(crate) type ApiResult<T> = Result<T, Problem>;

/// An error, in the format of RFC 9457.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Problem {
    /// Identifies the kind of error, such as `urn:corelog:problem:not-found`.
    r#type: String,
    title: &'static str,
    /// The HTTP status.
    status: u16,
    /// Whole sentences, with the remedy if one is known. They can contain names from the cluster.
    detail: String,
    /// Kafka's name of the error, if a broker has returned one.
    kafka_error: Option<&'static str>,
    /// True if a change was sent and its outcome is unknown.
    may_have_changed: bool,
}

impl Problem {
    /// Creates a problem. Its type is derived from `title`, so a title must never change.
    pub(crate) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Problem {
        let (r#type, mut detail) =
            (format!("urn:corelog:problem:{}", title.to_lowercase().replace(' ', "-")), detail.into());
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL_BYTES));
        Problem { r#type, title, status: status.as_u16(), detail, kafka_error: None, may_have_changed: false }
    }

    pub(super) fn status(&self) -> u16 {
        self.status
    }

    pub(super) fn into_detail(self) -> String {
        self.detail
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Problem {
        AdminError::invalid(detail).into()
    }

    pub(crate) fn too_many_requests(detail: &str) -> Problem {
        Problem::new(StatusCode::TOO_MANY_REQUESTS, "Too many requests", detail)
    }
}

impl From<AdminError> for Problem {
    fn from(error: AdminError) -> Problem {
        let (status, title) = match error.kind {
            ErrorKind::Unreachable => (StatusCode::SERVICE_UNAVAILABLE, "Unreachable"),
            ErrorKind::Timeout => (StatusCode::GATEWAY_TIMEOUT, "Timeout"),
            ErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
            ErrorKind::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "Out of memory"),
            ErrorKind::Unauthenticated => (StatusCode::UNAUTHORIZED, "Login required"),
            ErrorKind::Denied => (StatusCode::FORBIDDEN, "Permission denied"),
            ErrorKind::NotFound => (StatusCode::NOT_FOUND, "Not found"),
            ErrorKind::AlreadyExists => (StatusCode::CONFLICT, "Already exists"),
            ErrorKind::Conflict => (StatusCode::CONFLICT, "Conflict"),
            ErrorKind::Unsupported => (StatusCode::CONFLICT, "Not enabled"),
            ErrorKind::Invalid => (StatusCode::BAD_REQUEST, "Invalid request"),
            ErrorKind::Other => (StatusCode::BAD_GATEWAY, "Broker error"),
        };
        let (kafka_error, may_have_changed) = (error.code.map(|code| code.name()), error.may_have_changed);
        Problem { kafka_error, may_have_changed, ..Problem::new(status, title, error.message) }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("the status comes from a StatusCode");
        let body = serde_json::to_string(&self).expect("a problem is serializable as JSON") + "\n";
        let mut response = (status, [(CONTENT_TYPE, CONTENT_TYPE_PROBLEM)], body).into_response();
        let (name, value) = match status {
            // A challenge for Basic would make a browser keep the password, and send it with forged requests too.
            StatusCode::UNAUTHORIZED => (WWW_AUTHENTICATE, "Bearer realm=\"corelog\""),
            StatusCode::TOO_MANY_REQUESTS => (RETRY_AFTER, "5"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
