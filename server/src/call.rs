//! A request with its client, and its answer with the memory that it takes.
//!
//! The invariant: what a request or an answer holds of the core's memory is given back with it. It knows no API.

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

/// What may run beside a request of the same connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// Other Produce requests.
    Produce,
    /// Other Fetches.
    Fetch,
    /// Nothing.
    Barrier,
}

/// Why a request closes its connection.
#[derive(Debug, thiserror::Error)]
pub enum HangUp {
    /// It cannot be read.
    #[error("malformed request: {0}")]
    Malformed(#[from] DecodeError),
    /// Its arrays have more than so many elements.
    #[error("a request names more than {0} things; 4 KiB of --memory are needed for each")]
    NamesTooMany(usize),
    /// Its API is not served, or not in this version.
    #[error("{} version {version} is not served", api_key.name())]
    NotServed {
        /// The API.
        api_key: ApiKey,
        /// The version.
        version: i16,
    },
    /// Its answer cannot be said in its version.
    #[error("the answer cannot be written: {0}")]
    Answer(#[from] EncodeError),
    /// Its client is not known, or not any more.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// No answer reaches its client, which has waited for memory.
    #[error("its client is gone")]
    Gone,
    /// See [`engine::node::Core::is_left_behind`].
    #[error("this broker's metadata are old, and it gets no newer ones: its clients are to ask another")]
    LeftBehind,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

impl HangUp {
    /// Counts it by its reason.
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

/// A request: its header, and its body still in the frame.
pub struct Call {
    /// The API.
    pub api: Api,
    /// Its key.
    pub api_key: ApiKey,
    /// The version of request and response.
    pub version: i16,
    /// The client that asks.
    pub client: Rc<Client>,
    /// What keeps account of its use.
    pub quotas: Rc<QuotaManager>,
    /// See [`crate::security::changes::catch_up`].
    pub has_stale_acls: Cell<bool>,
    /// How long the client shall be silent for what it used.
    throttle: Cell<Duration>,
    /// The time that this core has spent on the request.
    spent: Cell<Duration>,
    /// Since when it has been at it, if it is.
    at_it_since: Cell<Option<Instant>>,
    /// When its header was read.
    began: Instant,
    correlation_id: i32,
    frame: Bytes,
    client_id: Bytes,
    body: usize,
    /// So many elements its arrays may have.
    most_elements: usize,
    /// Memory reserved for the frame.
    held: RefCell<Reservation>,
    /// Memory reserved for what it is unpacked into, and for its answer, if it names very much.
    pub unpacked: RefCell<Vec<Reservation>>,
}

impl Call {
    /// Reads the header of the request in `frame`, whose memory is `held`.
    ///
    /// # Errors
    /// If it cannot be read or is not served.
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

    /// The name of the listener that it has come by: its client is told where other brokers have that one.
    pub fn listener(&self) -> &str {
        self.client.listener.config.name()
    }

    /// What may run beside it.
    pub fn overlap(&self) -> Overlap {
        match self.api_key {
            ApiKey::Produce => Overlap::Produce,
            ApiKey::Fetch => Overlap::Fetch,
            _ => Overlap::Barrier,
        }
    }

    /// What the client calls itself; empty if nothing.
    pub fn client_id(&self) -> &str {
        std::str::from_utf8(&self.client_id).expect("the header was decoded from it")
    }

    /// Reads the body. Bytes after it are ignored, as Kafka does.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn decode<'a, R: Request<'a>>(&'a self) -> Result<R, HangUp> {
        let mut decoder = Decoder::with_elements(self.body(), self.most_elements);
        R::decode(&mut decoder, self.version).map_err(|error| match error {
            DecodeError::TooManyElements if self.most_elements < MAX_ELEMENTS => {
                HangUp::NamesTooMany(self.most_elements)
            }
            error => error.into(),
        })
    }

    /// Whether it names so many things that it takes far more memory than its size once it is read.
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

    /// The request without its header.
    pub fn body(&self) -> &[u8] {
        &self.frame[self.body..]
    }

    /// The part of the frame that `slice` borrows, shared without a copy.
    ///
    /// # Panics
    /// If it does not borrow from the frame.
    pub fn share(&self, slice: &[u8]) -> Bytes {
        if slice.is_empty() { Bytes::new() } else { self.frame.slice_ref(slice) }
    }

    /// Writes the answer.
    ///
    /// # Errors
    /// If the response holds what its version cannot say.
    pub fn answer<'r>(&self, response: &impl Message<'r>) -> Result<Answer, HangUp> {
        self.answer_in(response, self.version)
    }

    /// Writes the answer with a body of another version.
    ///
    /// # Errors
    /// If the response holds what that version cannot say.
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

    /// Counts the answer that the client is going to get.
    pub fn count(&self, answer: &Answer) {
        if !answer.chunks.is_empty() {
            figures::answer(&self.quotas, self.api_key, self.began, answer.bytes());
        }
    }

    /// Until when it may wait for news of so many partitions, which interest it until `deadline`. Without memory to wait
    /// with it is to ask again soon: `Err`.
    pub fn patience(&self, accounts: &Accounts, partitions: usize, deadline: Instant) -> Result<Instant, Instant> {
        match self.may_wait(accounts, partitions) {
            true => Ok(deadline),
            false => Err(deadline.min(self.quotas.now() + limits::WAIT_WITHOUT_MEMORY)),
        }
    }

    /// Whether there is memory to wait with for news of so many partitions, or for others. Then its frame holds no
    /// memory of requests any more: those that wait must not hold up what they wait for.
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

    /// Bytes of the request, its length before it included.
    pub fn size(&self) -> usize {
        self.frame.len() + PREFIX_BYTES
    }

    /// The client shall be silent for at least this long after the answer.
    pub fn throttle(&self, time: Duration) {
        self.throttle.set(self.throttle.get().max(time));
    }

    /// How long the client shall be silent, as far as is known.
    pub fn throttled(&self) -> Duration {
        self.throttle.get()
    }

    /// Counts the time that was spent on the request; gives how long the client shall be silent in all.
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

    /// Does `work` on the request, and notes how long that took.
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

/// An answer's bytes.
pub struct Answer {
    /// What to write; empty if the client wants no answer.
    pub chunks: Vec<Bytes>,
    /// The bytes that they take: several may be the same.
    pub memory: usize,
    /// Memory reserved for it.
    pub held: Option<Reservation>,
    /// What stands for the rest of it until there is memory for all.
    pub meanwhile: Option<Reservation>,
    /// Whether the connection is closed after it.
    pub close: bool,
    /// How long the connection is not read from after it.
    pub throttle: Duration,
    /// Whether its chunks share no buffer with anything that goes on without them.
    pub has_own_memory: bool,
}

fn place(chunk: &Bytes) -> (usize, usize) {
    (chunk.as_ptr().addr(), chunk.len())
}

/// The bytes of the chunks, those that are there several times counted once.
fn distinct_bytes(chunks: &[Bytes]) -> usize {
    match chunks {
        [one] => one.len(),
        _ => chunks.iter().map(place).collect::<BTreeSet<_>>().into_iter().map(|(_, len)| len).sum(),
    }
}

/// Copies each of the chunks, those that are there several times once; gives the bytes copied.
pub fn copy_out<'a>(chunks: impl IntoIterator<Item = &'a mut Bytes>) -> usize {
    // The old ones live until all are copied, so that no copy has the place of one.
    let mut copies: BTreeMap<(usize, usize), (Bytes, Bytes)> = BTreeMap::new();
    for chunk in chunks {
        let copied = copies.entry(place(chunk)).or_insert_with(|| (chunk.clone(), Bytes::copy_from_slice(chunk)));
        *chunk = copied.1.clone();
    }
    copies.into_keys().map(|(_, len)| len).sum()
}

impl Answer {
    /// No answer, and the connection goes on.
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

    /// No answer, and the connection is closed.
    pub fn hang_up() -> Answer {
        Answer { close: true, ..Answer::nothing() }
    }

    /// Gives it memory of its own, so that it keeps nobody else's; gives the bytes copied.
    pub fn copy_out(&mut self) -> usize {
        if std::mem::replace(&mut self.has_own_memory, true) {
            return 0;
        }
        copy_out(&mut self.chunks)
    }

    /// Whether it has memory of that class.
    pub fn holds(&self, class: Memory) -> bool {
        self.held.iter().chain(&self.meanwhile).any(|held| held.holds(class))
    }

    /// Bytes to write.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

/// The class of an answer of that size.
pub fn memory_of(bytes: usize) -> Memory {
    if bytes <= limits::SMALL_ANSWER { Memory::AnswersSmall } else { Memory::Answers }
}

/// The answer with memory for all of it, or as it was if there is none.
pub fn reserve_now(accounts: &Accounts, mut answer: Answer) -> Result<Answer, Answer> {
    let bytes = answer.memory;
    let class = memory_of(bytes);
    let held = answer.held.take().filter(|held| held.class() == class);
    let mut held = held.unwrap_or_else(|| accounts.nothing(class));
    let has_room = held.try_grow(bytes.saturating_sub(held.bytes()));
    answer.held = Some(held);
    if has_room { Ok(Answer { meanwhile: None, ..answer }) } else { Err(answer) }
}
