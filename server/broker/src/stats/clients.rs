//! The statistics of client connections, and the queries by which one core collects them from all cores.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use engine_runtime::io::Instant;

use super::ranking::{Ranking, RecentRate};
use super::report::ClientReport;

/// Text that a client chooses is truncated to this many bytes, so that it fits in a connection's memory.
const MAX_TEXT_BYTES: usize = 100;

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// The counters of one connection.
pub struct ClientStats {
    opened_at: Instant,
    client_id: OnceCell<Box<str>>,
    software: OnceCell<(Box<str>, Box<str>)>,
    requests: Cell<u64>,
    request_bytes: Cell<u64>,
    response_bytes: Cell<u64>,
    /// The sum of all throttle periods, including the rest of the last one.
    throttled: Cell<Duration>,
    throttled_until: Cell<Instant>,
    rate: Cell<RecentRate>,
}

impl ClientStats {
    /// Creates the counters of a connection that was accepted at `now`.
    pub fn new(now: Instant) -> ClientStats {
        ClientStats {
            opened_at: now,
            client_id: OnceCell::new(),
            software: OnceCell::new(),
            requests: Cell::new(0),
            request_bytes: Cell::new(0),
            response_bytes: Cell::new(0),
            throttled: Cell::default(),
            throttled_until: Cell::new(now),
            rate: Cell::new(RecentRate::new(now)),
        }
    }

    /// Counts a request of `bytes` bytes. The first request determines the client id.
    pub fn count_request(&self, client_id: &str, bytes: usize) {
        self.client_id.get_or_init(|| truncated(client_id).into());
        self.requests.update(|requests| requests + 1);
        self.request_bytes.update(|total| total + bytes as u64);
    }

    /// Counts responses of `bytes` bytes.
    pub fn count_responses(&self, bytes: usize) {
        self.response_bytes.update(|total| total + bytes as u64);
    }

    /// Counts a period that ends at `until`, in which a quota stops the connection from being read. A report has only
    /// the part that has passed, so that any two reports within a long period show it.
    pub fn count_throttled(&self, time: Duration, until: Instant) {
        self.throttled_until.set(until);
        self.throttled.update(|total| total + time);
    }

    /// Records the client library of the first ApiVersions request that names one (KIP-511).
    pub fn set_software(&self, name: &str, version: &str) {
        if !name.is_empty() {
            self.software.get_or_init(|| (truncated(name).into(), truncated(version).into()));
        }
    }

    /// Returns the recent bytes per second in both directions.
    pub(crate) fn recent_rate(&self, now: Instant) -> f64 {
        let mut rate = self.rate.get();
        let per_second = rate.read(now, self.request_bytes.get() + self.response_bytes.get());
        self.rate.set(rate);
        per_second
    }

    /// Returns a report with the fields that these counters determine.
    pub(crate) fn report(&self, now: Instant) -> ClientReport {
        let (software_name, software_version) = self.software.get().cloned().unwrap_or_default();
        ClientReport {
            client_id: self.client_id.get().cloned().unwrap_or_default().into(),
            software_name: software_name.into(),
            software_version: software_version.into(),
            age_ms: now.since(self.opened_at).as_millis() as u64,
            requests: self.requests.get(),
            request_bytes: self.request_bytes.get(),
            response_bytes: self.response_bytes.get(),
            throttled_ms: self.throttled.get().saturating_sub(self.throttled_until.get().since(now)).as_millis() as u64,
            ..ClientReport::default()
        }
    }
}

/// A request to all serving cores to publish their statistics now, and to add their busiest connections.
#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) max_clients: usize,
    /// The cores that have yet to answer.
    pub(crate) missing: BTreeSet<usize>,
    pub(crate) clients: Ranking<ClientReport>,
}

/// A [`Query`] that the cores share.
#[derive(Debug)]
pub(crate) struct SharedQuery(Mutex<Query>);

impl SharedQuery {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Query> {
        self.0.lock().expect("the query's lock is not poisoned")
    }
}

/// The node's open queries. A query ends when its handler drops it.
#[derive(Debug, Default)]
pub struct Queries(Mutex<Vec<Weak<SharedQuery>>>);

impl Queries {
    /// Opens a query for `cores` serving cores. The caller must signal them.
    pub(crate) fn open(&self, cores: usize, max_clients: usize) -> Arc<SharedQuery> {
        let query = Query { max_clients, missing: (0..cores).collect(), clients: Ranking::new(max_clients) };
        let query = Arc::new(SharedQuery(Mutex::new(query)));
        self.lock().push(Arc::downgrade(&query));
        query
    }

    /// Returns the queries that `core` has yet to answer.
    pub(crate) fn unanswered_by(&self, core: usize) -> Vec<Arc<SharedQuery>> {
        let open: Vec<_> = self.lock().iter().filter_map(Weak::upgrade).collect();
        open.into_iter().filter(|query| query.lock().missing.contains(&core)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<SharedQuery>>> {
        let mut open = self.0.lock().expect("the lock of the queries is not poisoned");
        open.retain(|query| query.strong_count() > 0);
        open
    }
}
