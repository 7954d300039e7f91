//! The context in which a handler runs.

use std::cell::RefCell;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use corelog_broker::http_memory::RequestMemory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};

use super::advertised::AdvertisedAddresses;
use super::cookies::Cookies;
use super::decoding::{CallerSchemas, Decoders};
use super::listings::{ListId, Listings};
use super::paging::{Page, PageQuery};
use crate::admin::clock::{now, sleep};
use crate::admin::decoding::RecordDecoder;
use crate::admin::writer::IdleProducers;
use crate::admin::{AdminClient, AdminError, ErrorKind};
use crate::gateway::callers::{CallerKey, key_of};
use crate::gateway::login::{Grant, HttpPeer, Logins};
use crate::gateway::oidc::OidcClient;
use crate::gateway::sessions::{SessionKey, Sessions};
use crate::http::body::{CONTENT_TYPE_EVENTS, retaining, to_json};
use crate::http::problem::{ApiResult, Problem};
use crate::registry::Registry;

pub(super) const CONTENT_TYPE_JSON: &str = "application/json";
/// A silent stream sends a comment after this time. The write also detects a client that has left.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The state that all requests share.
pub(super) struct Access {
    pub logins: Logins,
    pub oidc: Option<OidcClient>,
    pub sessions: Sessions,
    pub producers: IdleProducers,
    pub advertised: AdvertisedAddresses,
    pub is_read_only: bool,
    pub registry: Arc<Registry>,
    pub decoders: Decoders,
    pub listings: Listings,
}

/// One request.
pub(super) struct Call {
    pub access: Arc<Access>,
    pub peer: Arc<HttpPeer>,
    /// `None` only for a public endpoint.
    pub grant: Option<Arc<Grant>>,
    pub session: Option<SessionKey>,
    /// `None` for a public endpoint.
    pub admin: Option<AdminClient>,
    pub memory: RequestMemory,
    pub is_change: bool,
    pub search_bytes_per_s: f64,
    pub path: String,
    /// The decoded parameters of the path, by name.
    pub parameters: Vec<(String, String)>,
    pub query: String,
    pub body: Bytes,
    pub last_event_id: Option<String>,
    pub cookies: Cookies,
    /// `None` once the response has begun.
    pub responder: RefCell<Option<oneshot::Sender<Response>>>,
}

impl Call {
    pub(super) fn admin(&self) -> &AdminClient {
        self.admin.as_ref().expect("a public endpoint does not use the admin client")
    }

    pub(super) fn caller_key(&self) -> CallerKey {
        let grant = self.grant.as_ref().expect("a public endpoint has no caller");
        key_of(&self.access.logins.caller(grant, &self.peer))
    }

    /// Returns the schemas that the caller may read.
    pub(super) fn schemas(&self) -> CallerSchemas {
        let grant = self.grant.as_ref().expect("a public endpoint does not use schemas");
        self.access.decoders.schemas_of(self.access.registry.clone(), self.access.logins.caller(grant, &self.peer))
    }

    pub(super) fn decoder(&self) -> Arc<dyn RecordDecoder> {
        self.access.decoders.decoder(self.schemas())
    }

    /// Returns the parameter `name` of the path.
    pub(super) fn name(&self, name: &str) -> &str {
        &self.parameters.iter().find(|(it, _)| it == name).expect("the endpoint's path has the parameter").1
    }

    /// Returns the parameter `name` of the path as a number.
    pub(super) fn id<T: FromStr>(&self, name: &str) -> ApiResult<T> {
        self.name(name).parse().map_err(|_| Problem::invalid(format!("The {name} in the path must be a number")))
    }

    /// Returns the requested page of this endpoint's list, by [`Listings::page`].
    pub(super) fn page<T: Send + 'static, K: Ord + Serialize + DeserializeOwned>(
        &self,
        query: &PageQuery,
        key: impl Fn(&T) -> K,
        read: impl FnOnce(Option<&K>, usize) -> ApiResult<Page<T>>,
    ) -> ApiResult<Page<T>> {
        let list = ListId::new(self.caller_key(), &self.path, &self.query);
        self.access.listings.page(list, &self.memory, query, key, read)
    }

    /// Sends the response, unless it has begun.
    pub(super) fn respond(&self, mut response: Response) {
        self.cookies.add_changes(response.headers_mut());
        // The client may have disconnected.
        self.responder.take().into_iter().zip([response]).for_each(|(sender, response)| drop(sender.send(response)));
    }

    /// Serializes `value` into a buffer that keeps its memory reserved until it has been sent.
    fn encode(&self, prefix: &str, value: &impl Serialize, suffix: &str) -> ApiResult<Bytes> {
        let bytes = to_json(prefix, value, suffix, &|bytes| match &self.admin {
            Some(admin) if !self.is_change => admin.reserve(bytes),
            // A change that has been made must not be reported as failed. Its response is about as large as its
            // request.
            _ => {
                self.memory.force_reserve(bytes);
                Ok(())
            }
        })?;
        let charge = self.memory.hand_over(bytes.len());
        Ok(retaining(bytes, charge))
    }

    pub(super) fn respond_json(&self, status: StatusCode, value: &impl Serialize) -> ApiResult<()> {
        self.respond_bytes(status, self.encode("", value, "\n")?);
        Ok(())
    }

    pub(super) fn respond_bytes(&self, status: StatusCode, json: Bytes) {
        self.respond(match status {
            StatusCode::NO_CONTENT => status.into_response(),
            _ => (status, [(CONTENT_TYPE, CONTENT_TYPE_JSON)], Body::from(json)).into_response(),
        });
    }

    /// Begins a response of server-sent events, and calls `step` until it fails or the client disconnects. `step`
    /// returns the pause before the next call. A failure becomes the last event, with the name `error`.
    pub(super) fn stream(&self, mut step: impl FnMut(&mut EventStream<'_>) -> ApiResult<Duration>) {
        let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
        let chunks =
            futures_lite::stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|it| it.map(Ok::<_, std::io::Error>)));
        // nginx would otherwise hold the events back.
        let headers = [(CONTENT_TYPE.as_str(), CONTENT_TYPE_EVENTS), ("x-accel-buffering", "no")];
        self.respond((headers, Body::from_stream(chunks)).into_response());
        let mut stream = EventStream { call: self, sender, sent_at: None };
        let allocated_bytes = self.memory.allocated_bytes();
        while !stream.sender.is_closed() {
            if stream.sent_at.is_none_or(|sent_at| now() >= sent_at + KEEP_ALIVE) {
                stream.send_bytes(Bytes::from_static(b":\n\n"));
            }
            let result = self.check_grant().and_then(|()| step(&mut stream));
            self.memory.end_step(allocated_bytes);
            match result {
                Ok(pause) => sleep(pause),
                Err(problem) => {
                    let event = to_json("event: error\ndata: ", &problem, "\n\n", &|_| Ok(())).unwrap_or_default();
                    return stream.send_bytes(event.into());
                }
            }
        }
    }

    fn check_grant(&self) -> ApiResult<()> {
        match self.grant.as_ref().is_some_and(|grant| self.access.logins.is_valid(grant, &self.peer)) {
            true => Ok(()),
            false => Err(AdminError::new(ErrorKind::Unauthenticated, "The login has ended; log in again").into()),
        }
    }
}

/// A response of server-sent events.
pub(super) struct EventStream<'c> {
    call: &'c Call,
    sender: mpsc::Sender<Bytes>,
    sent_at: Option<Instant>,
}

impl EventStream<'_> {
    /// Sends one event. Blocks while the client is behind. `id` must not contain a line break.
    pub(super) fn send(&mut self, name: &str, id: Option<&str>, data: &impl Serialize) -> ApiResult<()> {
        let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
        self.send_bytes(self.call.encode(&format!("event: {name}\n{id}data: "), data, "\n\n")?);
        Ok(())
    }

    /// Sets the id at which the client resumes, without an event. `id` must not contain a line break.
    pub(super) fn send_id(&mut self, id: &str) {
        self.send_bytes(format!("id: {id}\n\n").into());
    }

    fn send_bytes(&mut self, bytes: Bytes) {
        // After an error, the stream is closed, which ends the loop.
        drop(self.sender.blocking_send(bytes));
        self.sent_at = Some(now());
    }
}
