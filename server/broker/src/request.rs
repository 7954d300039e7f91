//! The context of a request being handled, and its encoded response.
//!
//! Invariant: requests and responses own their reservations from the core's memory budget and release them on drop. API
//! semantics are left to the handlers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::node::coordinators::Stopping;
use engine_coordinator::fetching::NO_SESSION;
use engine_runtime::io::local::Sender;
use engine_runtime::io::{Instant, copy_out};
use engine_runtime::limits::WAITER_BYTES;
use engine_runtime::memory::{Class as Memory, MemoryBudget, Permit, Reservation};
use engine_runtime::stats::RequestRejections;
use smallvec::SmallVec;
use wire::protocol::frame::PREFIX_BYTES;
use wire::protocol::{
    ApiKey, DecodeError, Decoder, EncodeError, Encoder, MAX_ELEMENTS, Message, Request, RequestHeader, ResponseHeader,
};

use crate::apis::Api;
use crate::client::Client;
use crate::quota::QuotaManager;
use crate::security::audit::PendingChanges;
use crate::{limits, stats};

/// Which other requests on the same connection may be processed concurrently with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Concurrency {
    /// May run concurrently with other Produce requests.
    Produce,
    /// May run concurrently with other Fetch requests that name no session.
    Fetch,
    /// May run concurrently with other OffsetCommit requests, so that they share a flush.
    Commit,
    /// Must not run concurrently with any other request.
    Barrier,
}

/// The result of [`crate::handlers::changes::sync_acls`] for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclState {
    /// The check has not run, so the request may not change the metadata.
    Unchecked,
    /// The ACLs are up to date, or do not apply to the client.
    Current,
    /// The check has failed.
    Stale,
}

/// An error in handling a request that closes the connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The request cannot be decoded.
    #[error("malformed request: {0}")]
    Malformed(#[from] DecodeError),
    /// The request has more array elements in total than the given limit.
    #[error("the request has more than {0} array elements (such as partitions); the limit grows with --memory")]
    TooManyElements(usize),
    /// Handling the request would take more working memory than one request may have.
    #[error(
        "the {} request needs at least {bytes} bytes of memory, but the limit is {max}; send smaller requests, or raise \
         --memory",
        api_key.name()
    )]
    ExceedsMemory {
        /// The API key in the request header.
        api_key: ApiKey,
        /// The working memory that the request needs.
        bytes: usize,
        /// The limit on the request's working memory.
        max: usize,
    },
    /// The request has held oversized working memory for too long.
    #[error(
        "other clients are waiting for the memory of this very large {} request, which is making no progress; send \
         smaller requests, or raise --memory",
        .0.name()
    )]
    HoldsMemory(ApiKey),
    /// The handler needs the given bytes of working memory. The dispatcher waits for them and runs the handler again.
    #[error("the request needs {0} bytes of memory")]
    NeedsMemory(usize),
    /// The API or its version is not supported.
    #[error("{0}")]
    Unsupported(Box<UnsupportedRequest>),
    /// The response cannot be encoded in the request's API version.
    #[error("cannot encode the response: {0}")]
    Encode(#[from] EncodeError),
    /// The client has not authenticated, or its session is no longer valid.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// The client disconnected while the request was waiting for memory.
    #[error("the client disconnected")]
    Disconnected,
    /// This broker's metadata is stale and is not being updated. Closing the connection makes the client try another
    /// broker. See [`engine::node::Core::has_stale_metadata`].
    #[error(
        "this broker's metadata is stale and is not being updated; closing the connection so that the client \
         tries another broker"
    )]
    StaleMetadata,
    /// The node is stopping.
    #[error("the node is stopping; closing the client connection")]
    Stopping,
}

impl ConnectionError {
    /// Increments the rejected-request counter that matches this error, if there is one.
    pub fn count(&self, rejections: &RequestRejections) {
        match self {
            ConnectionError::Unauthenticated(_) | ConnectionError::Disconnected => {}
            ConnectionError::TooManyElements(_)
            | ConnectionError::ExceedsMemory { .. }
            | ConnectionError::NeedsMemory(_) => rejections.size.add(1),
            ConnectionError::HoldsMemory(_) => rejections.slow.add(1),
            ConnectionError::Malformed(_) => rejections.malformed.add(1),
            ConnectionError::Unsupported(_) => rejections.unsupported.add(1),
            ConnectionError::Encode(_) | ConnectionError::StaleMetadata | ConnectionError::Stopping => {
                rejections.no_response.add(1)
            }
        }
    }
}

/// A request whose API or version the listener does not serve. It displays as the reason and the remedy, because the
/// client sees only a closed connection.
#[derive(Debug)]
pub struct UnsupportedRequest {
    api_key: ApiKey,
    version: i16,
    /// The start of the client id, with control characters and quotes escaped.
    client_id: String,
}

impl UnsupportedRequest {
    const MAX_CLIENT_ID_CHARS: usize = 100;

    #[cold]
    fn error(header: &RequestHeader<'_>) -> ConnectionError {
        let client_id = header.client_id.as_deref().unwrap_or_default().chars().take(Self::MAX_CLIENT_ID_CHARS);
        let client_id = client_id.flat_map(char::escape_debug).collect();
        let request = UnsupportedRequest { api_key: header.api_key, version: header.api_version, client_id };
        ConnectionError::Unsupported(Box::new(request))
    }
}

impl fmt::Display for UnsupportedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnsupportedRequest { api_key, version, client_id } = self;
        let (lowest, highest) = api_key.versions().into_inner();
        write!(f, "client \"{client_id}\" sent {} version {version}, but ", api_key.name())?;
        if Api::of(*api_key).is_none() {
            write!(f, "Corelog does not support this API")
        } else if *version < lowest {
            write!(
                f,
                "the lowest supported version is {lowest}, as in Kafka 4; upgrade the client, or set its Kafka version \
                 to 2.1 or later"
            )
        } else if *version > highest {
            write!(
                f,
                "the highest supported version is {highest}; lower the client's Kafka version, or upgrade Corelog"
            )
        } else {
            write!(f, "this listener does not serve that API; correct the client's bootstrap address")
        }
    }
}

impl From<Stopping> for ConnectionError {
    fn from(_: Stopping) -> ConnectionError {
        ConnectionError::Stopping
    }
}

/// The memory for decoding one request and building its response. The module `working_memory` reserves it.
#[derive(Default)]
pub struct WorkingMemory {
    /// The bytes that the current run of the handler has charged, including the estimate from the request's size.
    pub(crate) used: usize,
    pub(crate) held: Option<Box<HeldMemory>>,
}

/// Working memory of `bytes`, held as a reservation or, if it is oversized, as a permit.
#[derive(Default)]
pub(crate) struct HeldMemory {
    pub(crate) bytes: usize,
    pub(crate) reservation: Option<Reservation>,
    pub(crate) permit: Option<Permit>,
}

impl WorkingMemory {
    /// Returns true if the request holds a permit of the node's allowance, for which other requests may be waiting.
    pub(crate) fn is_oversized(&self) -> bool {
        self.held.as_ref().is_some_and(|held| held.permit.is_some())
    }

    /// Returns the bytes that the request may use without further memory.
    pub(crate) fn reserved(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.bytes).max(limits::UNRESERVED_WORKING_BYTES)
    }
}

/// A request being handled: its decoded header, its still encoded body, its client, and its quota and memory
/// accounting.
pub struct RequestContext {
    /// The API being called.
    pub api: Api,
    /// The API key from the request header.
    pub api_key: ApiKey,
    /// The API version of the request and its response.
    pub version: i16,
    /// The client that sent the request.
    pub client: Rc<Client>,
    /// The quota manager that the request is charged to.
    pub quotas: Rc<QuotaManager>,
    /// Whether this node has confirmed for this request that its ACLs are up to date.
    pub acl_state: Cell<AclState>,
    /// The audit lines for which the response must wait.
    pub pending_audit: Cell<Option<Box<PendingChanges>>>,
    /// The throttle time that the request has incurred so far.
    throttle: Cell<Duration>,
    /// Processing time that has not yet been charged to the request quota.
    processing_time: Cell<Duration>,
    /// When the core last started or resumed working on this request. Used to measure processing time for the request
    /// quota. `None` while no measurement is running.
    processing_since: Cell<Option<Instant>>,
    /// When the request header was decoded.
    started_at: Instant,
    correlation_id: i32,
    frame: Bytes,
    /// The size of the request in bytes, including the length prefix.
    size: usize,
    client_id: Range<usize>,
    body: usize,
    /// Maximum total number of array elements allowed in the request.
    max_elements: usize,
    /// Memory reserved for the frame.
    reservation: RefCell<Reservation>,
    /// The memory reserved for the request's decoded form, and for building its response.
    pub working_memory: RefCell<WorkingMemory>,
    /// For a large fetch, the memory reserved for its response without the records.
    pub fetch_memory: Cell<Option<Box<Reservation>>>,
    /// The connection starts no further request until this is dropped; see `crate::apis::Execution::Ordered`.
    pub turn: Cell<Option<Sender<()>>>,
}

impl RequestContext {
    /// Decodes the request header in `frame` and takes over the frame's memory reservation.
    ///
    /// # Errors
    /// If the header is malformed, or the API or version is not supported on the client's listener.
    pub fn open(
        frame: Bytes,
        reservation: Reservation,
        client: Rc<Client>,
        quotas: Rc<QuotaManager>,
        max_elements: usize,
    ) -> Result<RequestContext, ConnectionError> {
        let mut decoder = Decoder::new(&frame);
        let header = RequestHeader::decode(&mut decoder)?;
        let (api_key, version) = (header.api_key, header.api_version);
        let is_known = header.is_supported_version() || api_key == ApiKey::ApiVersions;
        let is_supported = |api: &Api| is_known && api.is_supported_on(client.endpoint_type());
        let api = Api::of(api_key).filter(is_supported).ok_or_else(|| UnsupportedRequest::error(&header))?;
        let client_id = range_in(&frame, header.client_id.as_deref().unwrap_or_default());
        let body = frame.len() - decoder.remaining().len();
        let correlation_id = header.correlation_id;
        let (throttle, processing_time, processing_since) = Default::default();
        let started_at = stats::record_request(quotas.io(), api_key, frame.len() + PREFIX_BYTES);
        client.stats.count_request(header.client_id.as_deref().unwrap_or_default(), frame.len() + PREFIX_BYTES);
        Ok(RequestContext {
            api,
            api_key,
            version,
            client,
            quotas,
            throttle,
            processing_time,
            processing_since,
            started_at,
            correlation_id,
            client_id,
            body,
            max_elements,
            size: frame.len() + PREFIX_BYTES,
            frame,
            reservation: RefCell::new(reservation),
            working_memory: RefCell::default(),
            fetch_memory: Cell::default(),
            turn: Cell::default(),
            pending_audit: Cell::default(),
            acl_state: Cell::new(AclState::Unchecked),
        })
    }

    /// Returns the name of the listener that received the request. Responses advertise the broker endpoints of this
    /// listener.
    pub fn listener(&self) -> &str {
        self.client.listener.config.name()
    }

    /// Returns which requests on the same connection may run concurrently with this one.
    pub fn concurrency(&self) -> Concurrency {
        match self.api_key {
            ApiKey::Produce => Concurrency::Produce,
            // The requests of a fetch session take turns with its partitions.
            ApiKey::Fetch if self.fetch_session_id() == NO_SESSION => Concurrency::Fetch,
            ApiKey::OffsetCommit => Concurrency::Commit,
            _ => Concurrency::Barrier,
        }
    }

    /// Returns the session id of a Fetch request, without decoding the whole request.
    pub fn fetch_session_id(&self) -> i32 {
        /// First Fetch version with fetch sessions (KIP-227).
        const SESSIONS_VERSION: i16 = 7;
        /// First Fetch version in which the replica id is a tagged field (KIP-903).
        const TAGGED_REPLICA_ID_VERSION: i16 = 15;
        // The session id follows replica_id (older versions only), max_wait_ms, min_bytes, max_bytes and isolation_level.
        let before = if self.version < TAGGED_REPLICA_ID_VERSION { 17 } else { 13 };
        let id = self.body().get(before..).and_then(<[u8]>::first_chunk).filter(|_| self.version >= SESSIONS_VERSION);
        id.map_or(NO_SESSION, |id| i32::from_be_bytes(*id))
    }

    /// Returns the client id from the request header, or an empty string if it is null.
    pub fn client_id(&self) -> &str {
        self.text_at(self.client_id.clone())
    }

    /// Returns the position in the request frame of `text`, which borrows from the frame. Cheaper than
    /// [`RequestContext::share`], which changes an atomic reference count.
    pub fn range_of(&self, text: &str) -> Range<usize> {
        range_in(&self.frame, text)
    }

    /// Returns the string at a position that [`RequestContext::range_of`] returned.
    pub fn text_at(&self, range: Range<usize>) -> &str {
        std::str::from_utf8(&self.frame[range]).expect("the string was validated as UTF-8 when it was decoded")
    }

    /// Replaces the frame by a copy of the client id and of the strings at `texts`, and updates those positions. The
    /// body is empty afterwards.
    pub fn keep_only<'t>(&mut self, texts: impl Iterator<Item = &'t mut Range<usize>>) {
        let mut kept = self.frame[self.client_id.clone()].to_vec();
        self.client_id = 0..kept.len();
        for text in texts {
            let start = kept.len();
            kept.extend_from_slice(&self.frame[text.clone()]);
            *text = start..kept.len();
        }
        self.reservation.get_mut().force_resize(kept.capacity());
        self.body = kept.len();
        self.frame = kept.into();
    }

    /// Decodes the request body. Trailing bytes are ignored, as in Kafka.
    ///
    /// # Errors
    /// If the body is malformed or has too many array elements.
    pub fn decode<'a, R: Request<'a>>(&'a self) -> Result<R, ConnectionError> {
        let mut decoder = Decoder::with_max_elements(self.body(), self.max_elements);
        R::decode(&mut decoder, self.version).map_err(|error| self.decode_error(error))
    }

    /// Returns the total number of array elements in the request, without allocating memory.
    ///
    /// # Errors
    /// Like [`RequestContext::decode`].
    pub fn count_elements(&self) -> Result<usize, ConnectionError> {
        match self.api_key.count_elements(self.version, self.body(), self.max_elements) {
            // ApiVersions responds to an unknown version without decoding the request.
            Err(DecodeError::UnsupportedVersion { .. }) => Ok(0),
            counted => counted.map_err(|error| self.decode_error(error)),
        }
    }

    fn decode_error(&self, error: DecodeError) -> ConnectionError {
        match error {
            DecodeError::TooManyElements if self.max_elements < MAX_ELEMENTS => {
                ConnectionError::TooManyElements(self.max_elements)
            }
            error => error.into(),
        }
    }

    /// Releases the working memory, and the memory for the response of a fetch.
    pub fn release_working_memory(&self) {
        self.working_memory.take();
        self.fetch_memory.take();
    }

    /// Returns how long the request may wait for its partitions if the client allows `wait`.
    pub fn limit_wait(&self, wait: Duration) -> Duration {
        if self.working_memory.borrow().is_oversized() { wait.min(limits::MAX_OVERSIZED_WAIT) } else { wait }
    }

    /// Returns the encoded request without its header.
    pub fn body(&self) -> &[u8] {
        &self.frame[self.body..]
    }

    /// Converts `slice`, which borrows from the request frame, to `Bytes` without copying.
    ///
    /// # Panics
    /// If `slice` is not part of the frame.
    pub fn share(&self, slice: &[u8]) -> Bytes {
        if slice.is_empty() { Bytes::new() } else { self.frame.slice_ref(slice) }
    }

    /// Encodes `response` in the request's API version.
    ///
    /// # Errors
    /// If the response has a value that this version cannot represent.
    pub fn respond<'r>(&self, response: &impl Message<'r>) -> Result<Response, ConnectionError> {
        self.respond_with_version(response, self.version)
    }

    /// Encodes `response` in the given API version instead of the request's.
    ///
    /// # Errors
    /// If the response has a value that `version` cannot represent.
    pub fn respond_with_version<'r>(
        &self,
        response: &impl Message<'r>,
        version: i16,
    ) -> Result<Response, ConnectionError> {
        let mut encoder = Encoder::frame();
        let throttle = self.encode(&mut encoder, response, version);
        let mut chunks = SmallVec::<Bytes, 1>::with_capacity(encoder.max_chunks());
        encoder.finish_with(|chunk| chunks.push(chunk))?;
        let memory = match self.api_key {
            ApiKey::Fetch | ApiKey::ShareFetch => chunks.iter().map(Bytes::len).sum(),
            _ => distinct_bytes(&chunks),
        };
        Ok(Response {
            chunks,
            memory,
            reservation: None,
            interim_reservation: None,
            keeps_class: false,
            close: false,
            throttle,
            has_own_memory: false,
        })
    }

    /// Appends the frame of `response` to `buffer` and records it in the metrics. The response must hold no records.
    ///
    /// # Errors
    /// If the response has a value that the request's version cannot represent.
    pub fn respond_into<'r>(&self, buffer: &mut Vec<u8>, response: &impl Message<'r>) -> Result<(), EncodeError> {
        let start = buffer.len();
        Encoder::append_frame(buffer, |encoder| _ = self.encode(encoder, response, self.version))?;
        stats::record_response(self.quotas.io(), self.api_key, self.started_at, buffer.len() - start);
        Ok(())
    }

    /// Encodes the header and body of `response`. Returns the throttle time that the response reports.
    fn encode<'r>(&self, encoder: &mut Encoder, response: &impl Message<'r>, version: i16) -> Duration {
        let throttle = self.charge_time();
        encoder.throttle(i32::try_from(throttle.as_millis()).unwrap_or(i32::MAX));
        encoder.respond_to(self.api_key, version);
        ResponseHeader { correlation_id: self.correlation_id }.encode(encoder, self.api_key, version);
        response.encode(encoder, version);
        throttle
    }

    /// Records the response's size and the request's latency in the metrics, unless nothing is sent. The fetches of
    /// the HTTP API are left out, because they would appear as consumption.
    pub fn record_response(&self, response: &Response) {
        let is_own_fetch = self.api_key == ApiKey::Fetch && self.client.is_gateway();
        if !response.chunks.is_empty() && !is_own_fetch {
            stats::record_response(self.quotas.io(), self.api_key, self.started_at, response.bytes());
        }
    }

    /// Returns the time until which a fetch of `partitions` partitions may wait for new records.
    ///
    /// Waiting requests share a limited memory budget. If the fetch fits in it, returns `Ok(deadline)`. Otherwise
    /// returns `Err` with a time in the near future, so that the fetch completes early and the client retries.
    pub fn wait_deadline(
        &self,
        memory_budget: &MemoryBudget,
        partitions: usize,
        deadline: Instant,
    ) -> Result<Instant, Instant> {
        match self.try_enter_purgatory(memory_budget, partitions) {
            true => Ok(deadline),
            false => Err(deadline.min(self.quotas.now() + limits::WAIT_WITHOUT_MEMORY)),
        }
    }

    /// Moves the request's memory charge from the budget for incoming requests to the budget for waiting requests (the
    /// purgatory). Returns false if it does not fit. `partitions` is the number of partitions that it will wait on.
    ///
    /// The budgets are separate because requests such as Fetch and JoinGroup wait for other requests. They must not use
    /// up the memory needed to receive those.
    pub fn try_enter_purgatory(&self, memory_budget: &MemoryBudget, partitions: usize) -> bool {
        if self.reservation.borrow().class() == Memory::Purgatory {
            return true;
        }
        let bytes = self.size() + partitions * WAITER_BYTES;
        let waiting = memory_budget.try_reserve(Memory::Purgatory, bytes);
        let is_reserved = waiting.is_some();
        if let Some(waiting) = waiting {
            self.reservation.replace(waiting);
            self.release_working_memory();
        }
        is_reserved
    }

    /// Returns the size of the request in bytes, including the length prefix.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Raises the request's throttle time to at least `time`.
    pub fn throttle(&self, time: Duration) {
        self.throttle.set(self.throttle.get().max(time));
    }

    /// Returns the throttle time that the request has incurred so far.
    pub fn throttle_time(&self) -> Duration {
        self.throttle.get()
    }

    /// Charges the processing time to the client's request quota and returns the resulting overall throttle time.
    fn charge_time(&self) -> Duration {
        let quotas = &self.quotas;
        if quotas.has_quotas() {
            let running = self.processing_since.get().map(|since| quotas.now().since(since)).unwrap_or_default();
            let processing_time = self.processing_time.replace(Duration::ZERO) + running;
            self.processing_since.set(self.processing_since.get().map(|_| quotas.now()));
            self.throttle(quotas.record_time(&self.client, self.client_id(), processing_time));
        }
        self.throttle.get()
    }

    /// Runs `work` and, if any quotas are set, adds its duration to the request's processing time.
    pub fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        if !self.quotas.has_quotas() {
            return work();
        }
        self.processing_since.set(Some(self.quotas.now()));
        let done = work();
        if let Some(since) = self.processing_since.take() {
            self.processing_time.set(self.processing_time.get() + self.quotas.now().since(since));
        }
        done
    }
}

fn range_in(frame: &[u8], text: &str) -> Range<usize> {
    if text.is_empty() {
        return 0..0;
    }
    assert!(frame.as_ptr_range().contains(&text.as_ptr()), "the string must be part of the request frame");
    let start = text.as_ptr().addr() - frame.as_ptr().addr();
    start..start + text.len()
}

/// An encoded response, with the memory reserved for it.
pub struct Response {
    /// The buffers to send; empty if the client expects no response.
    pub chunks: SmallVec<Bytes, 1>,
    /// Bytes of memory used by the response's buffers, `chunks`. A buffer that appears several times counts once, so
    /// this may be less than the bytes sent.
    pub memory: usize,
    /// Memory reserved for the response.
    pub reservation: Option<Reservation>,
    /// A temporary memory reservation for a response that is queued for sending. It makes up the difference while the
    /// main `reservation` is smaller than the response, and is released once that covers all of it.
    pub interim_reservation: Option<Reservation>,
    /// True if `reservation` stays in its class, whatever the size of the response. It covers at least the records.
    pub keeps_class: bool,
    /// Whether to close the connection after sending the response.
    pub close: bool,
    /// How long to stop reading from the connection after this response.
    pub throttle: Duration,
    /// True if the response's data is in buffers of its own. Otherwise it may hold slices of larger shared buffers,
    /// which keep those buffers allocated.
    pub has_own_memory: bool,
}

fn buffer_key(chunk: &Bytes) -> (usize, usize) {
    (chunk.as_ptr().addr(), chunk.len())
}

/// Returns the total length of `chunks`, counting a repeated buffer once.
fn distinct_bytes(chunks: &[Bytes]) -> usize {
    match chunks {
        [one] => one.len(),
        _ => chunks.iter().map(buffer_key).collect::<BTreeSet<_>>().into_iter().map(|(_, len)| len).sum(),
    }
}

impl Response {
    /// Returns a response that sends nothing and keeps the connection open.
    pub fn empty() -> Response {
        Response {
            chunks: SmallVec::new(),
            memory: 0,
            reservation: None,
            interim_reservation: None,
            keeps_class: false,
            close: false,
            throttle: Duration::ZERO,
            has_own_memory: true,
        }
    }

    /// Returns a response that sends `frames`, which may be empty.
    pub fn from_frames(frames: Bytes) -> Response {
        let memory = frames.len();
        Response { chunks: (memory > 0).then_some(frames).into_iter().collect(), memory, ..Response::empty() }
    }

    /// Returns a response that sends nothing and closes the connection.
    pub fn close_connection() -> Response {
        Response { close: true, ..Response::empty() }
    }

    /// Copies the response's data into its own allocations, so that it no longer keeps larger shared buffers alive.
    /// Returns the number of bytes copied.
    pub fn copy_out(&mut self) -> usize {
        if std::mem::replace(&mut self.has_own_memory, true) {
            return 0;
        }
        copy_out(&mut self.chunks)
    }

    /// Returns true if the response has memory reserved from the budget category `class`.
    pub fn holds(&self, class: Memory) -> bool {
        self.reservation.iter().chain(&self.interim_reservation).any(|reservation| reservation.holds(class))
    }

    /// Returns the number of bytes to send.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

/// Returns the category of the memory budget (small or large responses) that a response of `bytes` bytes is charged to.
pub fn response_memory_class(bytes: usize) -> Memory {
    if bytes <= limits::SMALL_RESPONSE { Memory::ResponsesSmall } else { Memory::Responses }
}

/// Tries to reserve memory for the whole response without waiting. Returns the response in `Err` if there is not
/// enough.
#[allow(clippy::result_large_err, reason = "both variants hold the response")]
pub fn try_reserve_response(memory_budget: &MemoryBudget, mut response: Response) -> Result<Response, Response> {
    let bytes = response.memory;
    let class = response_memory_class(bytes);
    let reservation =
        response.reservation.take().filter(|reservation| response.keeps_class || reservation.class() == class);
    let mut reservation = reservation.unwrap_or_else(|| memory_budget.empty_reservation(class));
    let missing = bytes.saturating_sub(reservation.bytes());
    let has_capacity = reservation.try_grow(missing);
    response.reservation = Some(reservation);
    if has_capacity {
        return Ok(Response { interim_reservation: None, ..response });
    }
    // The fields around the records must not wait for memory that stalled consumers hold.
    let is_covered = missing <= limits::TINY_RESPONSE || response.interim_reservation.is_some();
    if response.keeps_class && is_covered { Ok(response) } else { Err(response) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unsupported_version_is_described_with_the_nearest_supported_one() {
        let describe = |api_key, api_version| {
            let header = RequestHeader { api_key, api_version, correlation_id: 0, client_id: None };
            UnsupportedRequest::error(&header).to_string()
        };
        for api_key in crate::apis::served() {
            let (lowest, highest) = api_key.versions().into_inner();
            for version in 0..lowest {
                assert!(describe(api_key, version).contains(&format!("the lowest supported version is {lowest},")));
            }
            assert!(describe(api_key, highest + 1).contains(&format!("the highest supported version is {highest};")));
            assert!(describe(api_key, lowest).contains("this listener does not serve"));
        }
    }
}
