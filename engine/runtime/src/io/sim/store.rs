//! A simulated object store, with the faults of real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;

use crate::io::store::{MAX_LISTED_NAMES, ObjectStore, StoreError, StoreErrorKind, StoreRequest, StoreResponse};
use crate::io::{Instant, Io, LocalFuture};

/// The longest time after which a write whose response was lost still takes effect.
const MAX_LATE_WRITE: Duration = Duration::from_secs(5);

/// How a [`SimStore`] treats new requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StoreMode {
    /// Every request succeeds.
    #[default]
    Healthy,
    /// One request in this many fails, is applied late, or returns damaged or stale data.
    Flaky(u64),
    /// Every request succeeds after this additional delay.
    Slow(Duration),
    /// Every request fails with this error.
    Failing(StoreErrorKind),
    /// No request ever completes.
    Hung,
    /// The store looks empty, and accepts writes that vanish when the mode changes, like a missing mount.
    Unmounted,
}

/// The requests that a [`SimStore`] denies although it serves all others, as a policy, a quota or an object lock does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The kind of request, or `None` for every kind.
    pub method: Option<StoreMethod>,
    /// The text that the name of the object or directory contains. An empty text matches every name.
    pub name: String,
}

/// How a [`SimStore`] divides a listing into pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paging {
    /// The text that the name of an affected directory contains.
    pub directory: &'static str,
    /// The pages without a name with which a listing begins, as delete markers cause in a versioned bucket.
    pub empty_pages: u64,
    /// The most names in a page.
    pub max_names: usize,
    /// The additional time that each page takes.
    pub delay: Duration,
}

impl Default for Paging {
    fn default() -> Paging {
        Paging { directory: "", empty_pages: 0, max_names: MAX_LISTED_NAMES, delay: Duration::ZERO }
    }
}

impl Paging {
    /// Returns the paging that applies to `directory`.
    pub fn of(self, directory: &str) -> Paging {
        if directory.contains(self.directory) { self } else { Paging::default() }
    }

    /// Returns the page `page` of the sorted `names` that are greater than `after`. A token has the number of earlier
    /// pages and the last name in them.
    pub fn page<'a>(self, names: impl Iterator<Item = &'a String>, after: &str, page: Option<&str>) -> StoreResponse {
        let (number, after) = page.and_then(|token| token.split_once(':')).unwrap_or(("0", after));
        let number: u64 = number.parse().expect("a token is one that the store has issued");
        let token = |last: &str| Some(format!("{}:{last}", number + 1));
        if number < self.empty_pages {
            return StoreResponse { next_page: token(after), ..StoreResponse::default() };
        }
        let names: Vec<String> = names.filter(|name| name.as_str() > after).take(self.max_names).cloned().collect();
        let next_page = names.get(self.max_names - 1).and_then(|last| token(last));
        StoreResponse { names, next_page, ..StoreResponse::default() }
    }
}

/// The kinds of [`StoreRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreMethod {
    /// [`StoreRequest::Put`].
    Put,
    /// [`StoreRequest::Get`].
    Get,
    /// [`StoreRequest::List`].
    List,
    /// [`StoreRequest::Delete`].
    Delete,
}

impl Refusal {
    fn matches(&self, request: &StoreRequest) -> bool {
        let (method, name) = match request {
            StoreRequest::Put { name, .. } => (StoreMethod::Put, name),
            StoreRequest::Get { name, .. } => (StoreMethod::Get, name),
            StoreRequest::List { directory, .. } => (StoreMethod::List, directory),
            StoreRequest::Delete { name } => (StoreMethod::Delete, name),
        };
        self.method.is_none_or(|refused| refused == method) && name.contains(&self.name)
    }
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    /// The objects that were written in [`StoreMode::Unmounted`].
    below_mount: BTreeMap<String, Bytes>,
    /// Writes that take effect at a later time, even if their sender has died. `None` deletes the object.
    in_flight: Vec<(Instant, String, Option<Bytes>)>,
    mode: StoreMode,
    refusal: Option<Refusal>,
    /// The error code of a denial, if it is not `AccessDenied`.
    denial_code: Option<&'static str>,
    /// The objects that can be listed and deleted, but not read.
    archived: BTreeSet<String>,
    paging: Paging,
}

impl State {
    fn visible(&mut self, now: Instant) -> &mut BTreeMap<String, Bytes> {
        let objects = if self.mode == StoreMode::Unmounted { &mut self.below_mount } else { &mut self.objects };
        for (_, name, bytes) in self.in_flight.extract_if(.., |(at, ..)| *at <= now) {
            match bytes {
                Some(bytes) => {
                    let before = objects.insert(name.clone(), bytes.clone());
                    assert!(before.is_none_or(|before| before == bytes), "TS1: {name} was reused for other bytes");
                }
                None => drop(objects.remove(&name)),
            }
        }
        objects
    }
}

/// An object store in memory. Clones share the objects.
#[derive(Clone, Default)]
pub struct SimStore(Arc<Mutex<State>>);

impl std::fmt::Debug for SimStore {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("SimStore")
    }
}

impl SimStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the simulated store's lock is not poisoned")
    }

    /// Changes how new requests are treated.
    pub fn set_mode(&self, mode: StoreMode) {
        self.state().mode = mode;
    }

    /// Makes new requests that match `refusal` fail with [`StoreErrorKind::Denied`], in every mode.
    pub fn set_refusal(&self, refusal: Option<Refusal>) {
        self.state().refusal = refusal;
    }

    /// Sets the error code with which the store denies requests, such as `RequestTimeTooSkewed`.
    pub fn set_denial_code(&self, code: &'static str) {
        self.state().denial_code = Some(code);
    }

    /// Puts the objects `names` into an archive storage class, and takes all others out of it.
    pub fn set_archived(&self, names: impl IntoIterator<Item = String>) {
        self.state().archived = names.into_iter().collect();
    }

    /// Changes how listings are divided into pages, including those that have begun.
    pub fn set_paging(&self, paging: Paging) {
        self.state().paging = paging;
    }

    /// Lets `action` inspect or change the objects, after the writes that are due at `now`.
    pub fn with_objects<T>(&self, now: Instant, action: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> T {
        action(self.state().visible(now))
    }

    async fn serve(self, io: Io, request: StoreRequest) -> Result<StoreResponse, StoreError> {
        let below = |bound: u64| io.random_u64() % bound.max(1);
        let is_refused = self.state().refusal.as_ref().is_some_and(|refusal| refusal.matches(&request));
        let mode = if is_refused { StoreMode::Failing(StoreErrorKind::Denied) } else { self.state().mode };
        let is_faulty = matches!(mode, StoreMode::Flaky(one_in) if below(one_in) == 0);
        let paging = match &request {
            StoreRequest::List { directory, .. } => self.state().paging.of(directory),
            _ => Paging::default(),
        };
        let latency = Duration::from_micros(1_000 + below(20_000))
            + paging.delay
            + if let StoreMode::Slow(delay) = mode { delay } else { Duration::ZERO };
        let denial_code = self.state().denial_code.unwrap_or("AccessDenied");
        let failure = |kind| match kind {
            StoreErrorKind::Denied => Err(StoreError::denied(Some(denial_code))),
            _ => Err(StoreError::new(kind, "simulated failure")),
        };
        let write = match (&request, mode) {
            (_, StoreMode::Hung) => return std::future::pending().await,
            (_, StoreMode::Failing(kind)) => {
                io.sleep(latency).await;
                return failure(kind);
            }
            (StoreRequest::Put { name, bytes }, _) => Some((name.clone(), Some(bytes.clone()))),
            (StoreRequest::Delete { name }, _) => Some((name.clone(), None)),
            _ => None,
        };
        let is_write = write.is_some();
        if let Some((name, bytes)) = write.filter(|_| !is_faulty || below(2) == 0) {
            let delay = if is_faulty { MAX_LATE_WRITE / (1 << below(10)) } else { latency };
            self.state().in_flight.push((io.now() + delay, name, bytes));
        }
        io.sleep(latency).await;
        if is_faulty && (is_write || below(2) == 0) {
            return failure(if below(4) == 0 { StoreErrorKind::Denied } else { StoreErrorKind::Unavailable });
        }
        let (mut state, mut response) = (self.state(), StoreResponse::default());
        let is_archived = matches!(&request, StoreRequest::Get { name, .. } if state.archived.contains(name));
        let objects = state.visible(io.now());
        match request {
            StoreRequest::Get { name, range } => {
                let Some(object) = objects.get(&name) else { return failure(StoreErrorKind::NotFound) };
                if is_archived {
                    return Err(StoreError::denied(Some("InvalidObjectState")));
                }
                let end = object.len().min(range.end as usize);
                response.bytes = object.slice(end.min(range.start as usize)..end);
                if is_faulty && !response.bytes.is_empty() {
                    let (mut damaged, at) = (response.bytes.to_vec(), below(response.bytes.len() as u64) as usize);
                    damaged[at] ^= 1;
                    damaged.truncate(if below(2) == 0 { at } else { usize::MAX });
                    response.bytes = damaged.into();
                }
            }
            StoreRequest::List { directory, after, page } => {
                let prefix = directory + "/";
                let names = objects.range(prefix.clone()..).map(|(name, _)| name);
                let names = names.take_while(|name| name.starts_with(&prefix)).filter(|name| **name > after);
                response = paging.page(names.filter(|_| !is_faulty || below(4) > 0), &after, page.as_deref());
            }
            StoreRequest::Put { .. } | StoreRequest::Delete { .. } => {}
        }
        Ok(response)
    }
}

impl ObjectStore for SimStore {
    fn run(&self, io: &Io, request: StoreRequest) -> LocalFuture<'static, Result<StoreResponse, StoreError>> {
        Box::pin(self.clone().serve(io.clone(), request))
    }

    fn needs_read_back(&self) -> bool {
        true
    }
}
