//! The context of a request being handled, and its encoded response.
//!
//! Invariant: requests and responses own their reservations from the core's memory budget and release them on drop. API
//! semantics are left to the handlers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::accounts::{Accounts, Class as Memory, Reservation};
use engine::io::Instant;
use engine::limits::WAITER_BYTES;
use engine::node::coordinators::Stopping;
use engine::protocol::frame::PREFIX_BYTES;
use engine::protocol::messages::{FetchRequest, JoinGroupRequest, ProduceRequest, ShareFetchRequest, SyncGroupRequest};
use engine::protocol::{
    ApiKey, DecodeError, Decoder, EncodeError, Encoder, MAX_ELEMENTS, Message, Request, RequestHeader, ResponseHeader,
};
use engine::stats::RequestRefusals;

use crate::apis::Api;
use crate::client::Client;
use crate::quota::QuotaManager;
use crate::{figures, limits};

/// Which other requests on the same connection may be processed concurrently with a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// May run concurrently with other Produce requests.
    Produce,
    /// May run concurrently with other Fetch requests.
    Fetch,
    /// Must not run concurrently with any other request.
    Barrier,
}

/// An error in handling a request that closes the connection.
#[derive(Debug, thiserror::Error)]
pub enum HangUp {
    /// The request cannot be decoded.
    #[error("malformed request: {0}")]
    Malformed(#[from] DecodeError),
    /// The request has more array elements in total than the given limit.
    #[error("the request has more than {0} array elements; the limit is one element per 4 KiB of --memory")]
    NamesTooMany(usize),
    /// The API or its version is not supported.
    #[error("{} version {version} is not supported", api_key.name())]
    NotServed {
        /// The API key in the request header.
        api_key: ApiKey,
        /// The API version in the request header.
        version: i16,
    },
    /// The response cannot be encoded in the request's API version.
    #[error("cannot encode the response: {0}")]
    Answer(#[from] EncodeError),
    /// The client has not authenticated, or its session is no longer valid.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// The client disconnected while the request was waiting for memory.
    #[error("the client disconnected")]
    Gone,
    /// This broker's metadata is stale and is not being updated. See [`engine::node::Core::is_left_behind`].
    #[error("this broker's metadata is stale and is not being updated; closing the connection so that the client \
         tries another broker")]
    LeftBehind,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

impl HangUp {
    /// Increments the rejected-request counter that matches this error, if there is one.
    pub fn count(&self, refusals: &RequestRefusals) {
        match self {
            HangUp::Unauthenticated(_) | HangUp::Gone => {}
            HangUp::NamesTooMany(_) => refusals.size.add(1),
            HangUp::Malformed(_) => refusals.malformed.add(1),
            HangUp::NotServed { .. } => refusals.not_served.add(1),
            HangUp::Answer(_) | HangUp::LeftBehind | HangUp::Stopping => refusals.unanswerable.add(1),
        }
    }
}

impl From<Stopping> for HangUp {
    fn from(_: Stopping) -> HangUp {
        HangUp::Stopping
    }
}

/// A request being handled: its decoded header, its still encoded body, its client, and its quota and memory
/// accounting.
pub struct Call {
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
    /// See [`crate::security::changes::catch_up`].
    pub has_stale_acls: Cell<bool>,
    /// The throttle time that the request has incurred so far.
    throttle: Cell<Duration>,
    /// Processing time that has not yet been charged to the request quota.
    spent: Cell<Duration>,
    /// Start of the current stretch of processing; `None` while the request is not being timed.
    at_it_since: Cell<Option<Instant>>,
    /// When the request header was decoded.
    began: Instant,
    correlation_id: i32,
    frame: Bytes,
    client_id: Bytes,
    body: usize,
    /// Maximum total number of array elements allowed in the request.
    most_elements: usize,
    /// Memory reserved for the frame.
    held: RefCell<Reservation>,
    /// For a large request, the memory reserved for its decoded form and its response.
    pub unpacked: RefCell<Vec<Reservation>>,
}

impl Call {
    /// Decodes the request header in `frame` and takes over the frame's memory reservation.
    ///
    /// # Errors
    /// If the header is malformed, or the API or version is not supported on the client's listener.
    pub fn open(
        frame: Bytes,
        held: Reservation,
        client: Rc<Client>,
        quotas: Rc<QuotaManager>,
        most_elements: usize,
    ) -> Result<Call, HangUp> {
        let mut decoder = Decoder::new(&frame);
        let header = RequestHeader::decode(&mut decoder)?;
        let (api_key, version) = (header.api_key, header.api_version);
        let is_known = header.is_known() || api_key == ApiKey::ApiVersions;
        let is_served = |api: &Api| is_known && api.is_served_at(client.endpoint_type());
        let api = Api::of(api_key).filter(is_served).ok_or(HangUp::NotServed { api_key, version })?;
        let client_id = header.client_id.as_deref().map_or(Bytes::new(), |id| frame.slice_ref(id.as_bytes()));
        let body = frame.len() - decoder.remaining().len();
        let correlation_id = header.correlation_id;
        let (throttle, spent, at_it_since) = Default::default();
        let began = figures::request(&quotas, api_key, frame.len() + PREFIX_BYTES);
        Ok(Call {
            api,
            api_key,
            version,
            client,
            quotas,
            throttle,
            spent,
            at_it_since,
            began,
            correlation_id,
            client_id,
            body,
            most_elements,
            frame,
            held: RefCell::new(held),
            unpacked: RefCell::default(),
            has_stale_acls: Cell::new(false),
        })
    }

    /// Returns the name of the listener that received the request. Responses advertise the broker endpoints of this
    /// listener.
    pub fn listener(&self) -> &str {
        self.client.listener.config.name()
    }

    /// Returns which requests on the same connection may run concurrently with this one.
    pub fn overlap(&self) -> Overlap {
        match self.api_key {
            ApiKey::Produce => Overlap::Produce,
            ApiKey::Fetch => Overlap::Fetch,
            _ => Overlap::Barrier,
        }
    }

    /// Returns the client id from the request header, or an empty string if it is null.
    pub fn client_id(&self) -> &str {
        std::str::from_utf8(&self.client_id).expect("the client id was validated as UTF-8 when the header was decoded")
    }

    /// Decodes the request body. Trailing bytes are ignored, as in Kafka.
    ///
    /// # Errors
    /// If the body is malformed or has too many array elements.
    pub fn decode<'a, R: Request<'a>>(&'a self) -> Result<R, HangUp> {
        let mut decoder = Decoder::with_elements(self.body(), self.most_elements);
        R::decode(&mut decoder, self.version).map_err(|error| match error {
            DecodeError::TooManyElements if self.most_elements < MAX_ELEMENTS => {
                HangUp::NamesTooMany(self.most_elements)
            }
            error => error.into(),
        })
    }

    /// Returns true if the request has so many array elements that its decoded form is far larger than its frame. Only
    /// checks Produce, Fetch, ShareFetch, JoinGroup and SyncGroup.
    pub fn names_many(&self) -> bool {
        fn reads<'a, R: Request<'a>>(call: &'a Call) -> bool {
            let mut decoder = Decoder::with_elements(call.body(), limits::THINGS_NAMED);
            matches!(R::decode(&mut decoder, call.version), Err(DecodeError::TooManyElements))
        }
        self.size() > limits::SMALL_REQUEST
            && match self.api_key {
                ApiKey::Produce => reads::<ProduceRequest<'_>>(self),
                ApiKey::Fetch => reads::<FetchRequest<'_>>(self),
                ApiKey::ShareFetch => reads::<ShareFetchRequest<'_>>(self),
                ApiKey::JoinGroup => reads::<JoinGroupRequest<'_>>(self),
                ApiKey::SyncGroup => reads::<SyncGroupRequest<'_>>(self),
                _ => false,
            }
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
    pub fn answer<'r>(&self, response: &impl Message<'r>) -> Result<Answer, HangUp> {
        self.answer_in(response, self.version)
    }

    /// Encodes `response` in the given API version instead of the request's.
    ///
    /// # Errors
    /// If the response has a value that `version` cannot represent.
    pub fn answer_in<'r>(&self, response: &impl Message<'r>, version: i16) -> Result<Answer, HangUp> {
        let throttle = self.count_time();
        let mut encoder = Encoder::frame();
        encoder.throttle(i32::try_from(throttle.as_millis()).unwrap_or(i32::MAX));
        ResponseHeader { correlation_id: self.correlation_id }.encode(&mut encoder, self.api_key, version);
        response.encode(&mut encoder, version);
        let chunks = encoder.finish()?;
        let memory = match self.api_key {
            ApiKey::Fetch | ApiKey::ShareFetch => chunks.iter().map(Bytes::len).sum(),
            _ => distinct_bytes(&chunks),
        };
        Ok(Answer { chunks, memory, held: None, meanwhile: None, close: false, throttle, has_own_memory: false })
    }

    /// Records the response's size and the request's latency in the metrics, unless nothing is sent.
    pub fn count(&self, answer: &Answer) {
        if !answer.chunks.is_empty() {
            figures::answer(&self.quotas, self.api_key, self.began, answer.bytes());
        }
    }

    /// Returns the time until which the request may wait for new records on `partitions` partitions. The result is
    /// `Ok(deadline)` if purgatory memory could be reserved. Otherwise it is `Err` with a near deadline, so that the
    /// client retries soon.
    pub fn patience(&self, accounts: &Accounts, partitions: usize, deadline: Instant) -> Result<Instant, Instant> {
        match self.may_wait(accounts, partitions) {
            true => Ok(deadline),
            false => Err(deadline.min(self.quotas.now() + limits::WAIT_WITHOUT_MEMORY)),
        }
    }

    /// Tries to reserve purgatory memory for a request that will wait on `partitions` partitions or on other clients.
    /// On success, releases its request memory, so that waiting requests cannot block the requests they are waiting
    /// for.
    pub fn may_wait(&self, accounts: &Accounts, partitions: usize) -> bool {
        if self.held.borrow().class() == Memory::Waiters {
            return true;
        }
        let bytes = self.size() + partitions * WAITER_BYTES;
        let waiting = accounts.try_reserve(Memory::Waiters, bytes);
        let may = waiting.is_some();
        if let Some(waiting) = waiting {
            self.held.replace(waiting);
            self.unpacked.take();
        }
        may
    }

    /// Returns the size of the request in bytes, including the length prefix.
    pub fn size(&self) -> usize {
        self.frame.len() + PREFIX_BYTES
    }

    /// Raises the request's throttle time to at least `time`.
    pub fn throttle(&self, time: Duration) {
        self.throttle.set(self.throttle.get().max(time));
    }

    /// Returns the throttle time that the request has incurred so far.
    pub fn throttled(&self) -> Duration {
        self.throttle.get()
    }

    /// Charges the processing time to the client's request quota and returns the resulting overall throttle time.
    fn count_time(&self) -> Duration {
        let quotas = &self.quotas;
        if quotas.are_set() {
            let running = self.at_it_since.get().map(|since| quotas.now().since(since)).unwrap_or_default();
            let spent = self.spent.replace(Duration::ZERO) + running;
            self.at_it_since.set(self.at_it_since.get().map(|_| quotas.now()));
            self.throttle(quotas.record_time(&self.client, self.client_id(), spent));
        }
        self.throttle.get()
    }

    /// Runs `work` and, if any quotas are set, adds its duration to the request's processing time.
    pub fn timed<T>(&self, work: impl FnOnce() -> T) -> T {
        if !self.quotas.are_set() {
            return work();
        }
        self.at_it_since.set(Some(self.quotas.now()));
        let done = work();
        if let Some(since) = self.at_it_since.take() {
            self.spent.set(self.spent.get() + self.quotas.now().since(since));
        }
        done
    }
}

/// An encoded response, with the memory reserved for it.
pub struct Answer {
    /// The buffers to send; empty if the client expects no response.
    pub chunks: Vec<Bytes>,
    /// Memory used by `chunks`, in bytes. May be less than their total length, because a buffer can appear more than
    /// once.
    pub memory: usize,
    /// Memory reserved for the response.
    pub held: Option<Reservation>,
    /// A temporary reservation that covers the remainder of the response until its full size can be reserved.
    pub meanwhile: Option<Reservation>,
    /// Whether to close the connection after sending the response.
    pub close: bool,
    /// How long to stop reading from the connection after this response.
    pub throttle: Duration,
    /// True if `chunks` share no buffer with anything else, and so pin no extra memory.
    pub has_own_memory: bool,
}

fn place(chunk: &Bytes) -> (usize, usize) {
    (chunk.as_ptr().addr(), chunk.len())
}

/// Returns the total length of `chunks`, counting a repeated buffer once.
fn distinct_bytes(chunks: &[Bytes]) -> usize {
    match chunks {
        [one] => one.len(),
        _ => chunks.iter().map(place).collect::<BTreeSet<_>>().into_iter().map(|(_, len)| len).sum(),
    }
}

/// Replaces each chunk with a private copy, copying a repeated buffer only once. Returns the number of bytes copied.
pub fn copy_out<'a>(chunks: impl IntoIterator<Item = &'a mut Bytes>) -> usize {
    // Keep the originals alive until the end, so that no copy reuses the address of an original.
    let mut copies: BTreeMap<(usize, usize), (Bytes, Bytes)> = BTreeMap::new();
    for chunk in chunks {
        let copied = copies.entry(place(chunk)).or_insert_with(|| (chunk.clone(), Bytes::copy_from_slice(chunk)));
        *chunk = copied.1.clone();
    }
    copies.into_keys().map(|(_, len)| len).sum()
}

impl Answer {
    /// Returns a response that sends nothing and keeps the connection open.
    pub fn nothing() -> Answer {
        Answer {
            chunks: Vec::new(),
            memory: 0,
            held: None,
            meanwhile: None,
            close: false,
            throttle: Duration::ZERO,
            has_own_memory: true,
        }
    }

    /// Returns a response that sends nothing and closes the connection.
    pub fn hang_up() -> Answer {
        Answer { close: true, ..Answer::nothing() }
    }

    /// Copies the chunks so that the response no longer pins shared buffers. Returns the number of bytes copied.
    pub fn copy_out(&mut self) -> usize {
        if std::mem::replace(&mut self.has_own_memory, true) {
            return 0;
        }
        copy_out(&mut self.chunks)
    }

    /// Returns true if the response holds a reservation of the memory class `class`.
    pub fn holds(&self, class: Memory) -> bool {
        self.held.iter().chain(&self.meanwhile).any(|held| held.holds(class))
    }

    /// Returns the number of bytes to send.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

/// Returns the memory class for a response of `bytes` bytes.
pub fn memory_of(bytes: usize) -> Memory {
    if bytes <= limits::SMALL_ANSWER { Memory::AnswersSmall } else { Memory::Answers }
}

/// Tries to reserve memory for the whole response without waiting. Returns the response in `Err` if there is not
/// enough.
pub fn reserve_now(accounts: &Accounts, mut answer: Answer) -> Result<Answer, Answer> {
    let bytes = answer.memory;
    let class = memory_of(bytes);
    let held = answer.held.take().filter(|held| held.class() == class);
    let mut held = held.unwrap_or_else(|| accounts.nothing(class));
    let has_room = held.try_grow(bytes.saturating_sub(held.bytes()));
    answer.held = Some(held);
    if has_room { Ok(Answer { meanwhile: None, ..answer }) } else { Err(answer) }
}
