//! Serves the REST API of the schema registry, under [`PREFIX`] of the HTTP port and at the root of its own port.
//!
//! A small read is answered on the runtime, without a thread or a permit (schema registry G16). Every other request
//! gets a thread. A query takes its thread only after the registry has caught up.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use corelog_broker::http_memory::{Charge, RequestMemory};
use registry::{Error, Reply};

use super::api::service::{Api, peer_of};
use super::body::{header_text, retaining, to_json};
use super::connections::keep_until_response;
use super::origin::{check_origin, is_from_browser, may_be_from_page};
use super::problem::Problem;
use crate::admin::{AdminError, ErrorKind};
use crate::gateway::callers::Workload;
use crate::registry::Registry;
use crate::registry::service::reserve;
use crate::runtime;

/// The path of the API on the HTTP port.
pub(super) const PREFIX: &str = "/registry";
/// The resources that the HTTP port also has without [`PREFIX`], because some tools drop the path of a registry's URL.
pub(super) const ROOT_PATHS: [&str; 7] =
    ["/subjects", "/schemas", "/config", "/mode", "/compatibility", "/contexts", "/associations"];

/// The media types of a body. A form of another site can send none of them.
const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.schemaregistry.v1+json",
    "application/vnd.schemaregistry+json",
    "application/json",
    "application/octet-stream",
];
/// The memory for parsing a body and for the records that are built from it, as a multiple of its size.
const BODY_FACTOR: usize = 4;
/// The memory of a request besides that.
const REQUEST_BYTES: usize = 64 << 10;

/// The port on which a request has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    /// The HTTP port, to which `--console` applies.
    Shared,
    /// The port of `--schema-registry`.
    Own,
}

/// The REST API on one port.
pub(super) struct RegistryApi {
    pub api: Arc<Api>,
    pub registry: Arc<Registry>,
    pub port: Port,
}

/// The body of a response, and whether it is the plain text of a schema.
type Encoded = (Bytes, bool);

fn from_problem(problem: Problem) -> Error {
    match problem.status() {
        status @ (401 | 403) => Error::new(u32::from(status) * 100 + 1, problem.into_detail()),
        413 => Error::too_large(problem.into_detail().trim_end_matches('.').to_lowercase()),
        status => Error::new(status.into(), problem.into_detail()),
    }
}

fn no_memory() -> AdminError {
    AdminError::new(ErrorKind::Overloaded, "The node has no memory for the response. Try again, or use limit")
}

/// Serializes a reply into a buffer that keeps `charge` until it has been sent. A change that has been made must not
/// be reported as failed, and its reply is small.
fn encode(reply: &Reply, charge: Charge, is_change: bool) -> Result<Encoded, Error> {
    let grow = |bytes| match is_change {
        true => {
            charge.force_grow(bytes);
            Ok(())
        }
        false => charge.try_grow(bytes).then_some(()).ok_or_else(no_memory),
    };
    let bytes = match reply.as_text() {
        Some(text) => grow(text.len()).map(|()| text.as_bytes().to_vec()),
        None => to_json("", reply, "", &grow),
    };
    Ok((retaining(bytes.map_err(|error| Error::unavailable(error.message))?, charge), reply.as_text().is_some()))
}

impl RegistryApi {
    pub(super) async fn respond(self: Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let accepted = header_text(&head.headers, ACCEPT).unwrap_or_default();
        let media_type = MEDIA_TYPES[..3].iter().find(|it| accepted.contains(**it)).unwrap_or(&MEDIA_TYPES[0]);
        let is_browser = is_from_browser(&head);
        let error = match self.serve(head, body).await {
            Ok((bytes, true)) if is_browser => {
                return ([(CONTENT_TYPE, "text/plain; charset=utf-8")], bytes).into_response();
            }
            Ok((bytes, _)) => return ([(CONTENT_TYPE, *media_type)], bytes).into_response(),
            Err(error) => error,
        };
        let status = StatusCode::from_u16(error.status()).expect("an error code begins with an HTTP status");
        let body = serde_json::to_string(&error).expect("an error is serializable as JSON");
        let mut response = (status, [(CONTENT_TYPE, *media_type)], body).into_response();
        let header = match status {
            // A challenge for Basic would make a browser keep the password, and send it with forged requests too.
            StatusCode::UNAUTHORIZED if is_browser => Some((WWW_AUTHENTICATE, "Bearer realm=\"corelog\"")),
            StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, "Basic realm=\"corelog\"")),
            StatusCode::TOO_MANY_REQUESTS => Some((RETRY_AFTER, "5")),
            _ => None,
        };
        response.headers_mut().extend(header.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }

    async fn serve(self: Arc<Self>, head: Parts, body: Body) -> Result<Encoded, Error> {
        let api = &self.api;
        // Applications use service names that the node cannot know, and are not subject to DNS rebinding.
        if may_be_from_page(&head) {
            api.check_host(&head).map_err(from_problem)?;
        }
        check_origin(&head).map_err(from_problem)?;
        let caller =
            api.authenticate_client(&head, &peer_of(&head), self.port == Port::Own).await.map_err(from_problem)?;
        let access = self.registry.access_of(&caller);
        let memory = api.empty_charge();
        let has_body = !body.is_end_stream() && matches!(head.method, Method::POST | Method::PUT);
        let (body, upload) = match has_body {
            true => {
                api.read_body(&head, body, Some(caller.clone()), &MEDIA_TYPES, &memory).await.map_err(from_problem)?
            }
            false => (Bytes::new(), None),
        };
        keep_until_response(&head);
        if !memory.try_grow(BODY_FACTOR * body.len()) {
            return Err(Error::unavailable("The node has no memory for the body. Try again, or raise --memory."));
        }
        let path = head.uri.path();
        let path = path.strip_prefix(PREFIX).filter(|_| self.port == Port::Shared).unwrap_or(path);
        let request =
            registry::Request::parse(head.method.as_str(), path, head.uri.query().unwrap_or_default(), &body)?;
        memory.shrink_to(2 * body.len());
        let body_bytes = body.len();
        drop(body);
        let view = match &request {
            registry::Request::Query(query) => Some(self.registry.view_for(&access, query).await?),
            registry::Request::Change(_) if self.port == Port::Shared && api.is_read_only() => {
                return Err(Error::not_permitted(
                    "This node was started with --console read-only. For changes, use the port of --schema-registry.",
                ));
            }
            registry::Request::Change(_) => None,
        };
        if let (registry::Request::Query(query), Some(view)) = (&request, &view)
            && query.is_quick()
        {
            return encode(&self.registry.answer(&access, view, query)?, api.empty_charge(), false);
        }
        let permit = api.admit(caller, Workload::Schemas).await.map_err(from_problem)?;
        let work = move || {
            let _permits = (permit, upload);
            let reply = RequestMemory::new(memory).measure(|| {
                reserve(REQUEST_BYTES + BODY_FACTOR * body_bytes).map_err(Error::unavailable)?;
                match (&request, &view) {
                    (registry::Request::Query(query), Some(view)) => self.registry.answer(&access, view, query),
                    (registry::Request::Change(change), _) => self.registry.change(&access, change),
                    (registry::Request::Query(_), None) => unreachable!("a query has a view"),
                }
            });
            encode(&reply?, self.api.empty_charge(), view.is_none())
        };
        let no_thread = |error| Error::unavailable(format!("The node cannot start a thread: {error}."));
        runtime::on_thread("http", work).await.map_err(no_thread)?
    }
}
