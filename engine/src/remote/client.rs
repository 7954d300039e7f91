//! One core's requests to the object store: deadlines, concurrency limits, rate limits, back-off and metrics (TS28).
//!
//! A request is tried once; its caller decides whether to repeat it. After a failure, all of the core's requests back
//! off together and run one at a time, until one succeeds.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;
use serde::de::DeserializeOwned;

use super::manifest::{Checksum, unseal};
use super::names;
use crate::io::local::{FifoLock, Notify};
use crate::io::store::{MAX_LISTED_NAMES, ObjectStore, StoreError, StoreErrorKind, StoreRequest, StoreResponse};
use crate::io::{Instant, Io, SharedRateLimiter};

/// The deadline of a request, to which a second is added for each 256 KiB.
const TIMEOUT: Duration = Duration::from_secs(15);
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The maximum size of an object that is read without knowing its length.
const MAX_SEALED_BYTES: u64 = 256 << 20;

/// The limits on one kind of request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LaneLimits {
    /// The maximum number of requests in flight.
    pub concurrency: usize,
    /// The limit for all cores together.
    pub bytes_per_second: f64,
}

/// The requests of one kind. Reads, writes and deletions do not wait for each other.
struct Lane {
    limits: Cell<LaneLimits>,
    in_flight: Cell<usize>,
    rate_limiter: Arc<SharedRateLimiter>,
    queue: FifoLock,
}

struct InFlight<'a>(&'a Lane, &'a Notify);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.update(|count| count - 1);
        self.1.notify();
    }
}

pub(crate) struct StoreClient {
    io: Io,
    /// `None` if this node was started without a store.
    store: Option<Arc<dyn ObjectStore>>,
    /// For writes, reads, and listings with deletions.
    lanes: [Lane; 3],
    /// The current back-off, which is zero while the store works, and the time at which it ends.
    backoff: Cell<(Duration, Instant)>,
    changed: Notify,
    /// Called with each error that concerns the whole store.
    report: Box<dyn Fn(&StoreError)>,
}

impl StoreClient {
    /// Creates a client without rate limits. The rate limiters for writes and reads may be shared with other cores.
    pub(crate) fn new(
        io: &Io,
        store: Option<Arc<dyn ObjectStore>>,
        [writes, reads]: [Arc<SharedRateLimiter>; 2],
        report: impl Fn(&StoreError) + 'static,
    ) -> Rc<StoreClient> {
        let limits = LaneLimits { concurrency: 4, bytes_per_second: f64::INFINITY };
        let lane = |rate_limiter| Lane {
            limits: Cell::new(limits),
            in_flight: Cell::new(0),
            rate_limiter,
            queue: FifoLock::default(),
        };
        let (lanes, report) = ([writes, reads, Arc::default()].map(lane), Box::new(report));
        Rc::new(StoreClient {
            io: io.clone(),
            store,
            lanes,
            backoff: Cell::default(),
            changed: Notify::default(),
            report,
        })
    }

    pub(crate) fn io(&self) -> &Io {
        &self.io
    }

    pub(crate) fn has_store(&self) -> bool {
        self.store.is_some()
    }

    pub(crate) fn needs_read_back(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.needs_read_back())
    }

    /// Lets the next request start at once, whatever has failed before.
    pub(crate) fn end_backoff(&self) {
        self.backoff.take();
        self.changed.notify();
    }

    /// Sets the limits of writes, reads and deletions.
    pub(crate) fn set_limits(&self, limits: [LaneLimits; 3]) {
        self.lanes.iter().zip(limits).for_each(|(lane, limits)| lane.limits.set(limits));
    }

    /// Writes an object, unless `may_start` returns false once it is the request's turn.
    pub(crate) async fn put(&self, name: &str, bytes: &Bytes, may_start: impl Fn() -> bool) -> Result<(), StoreError> {
        let _in_flight = self.wait_for_turn(&self.lanes[0], bytes.len()).await;
        if !may_start() {
            return Err(StoreError::new(StoreErrorKind::Unavailable, "this broker has no contact with the controller"));
        }
        self.run(StoreRequest::Put { name: name.to_owned(), bytes: bytes.clone() }, bytes.len()).await.map(drop)
    }

    /// Reads the consecutive pieces of an object that begin at `position`, and verifies each against its checksum.
    /// Returns the pieces before the first that is damaged, which is an error only for the very first.
    pub(crate) async fn get(&self, name: &str, position: u32, pieces: &[Checksum]) -> Result<Vec<Bytes>, StoreError> {
        let length = pieces.iter().map(|piece| piece.bytes as usize).sum();
        let _in_flight = self.wait_for_turn(&self.lanes[1], length).await;
        let range = u64::from(position)..u64::from(position) + length as u64;
        let mut rest = self.run(StoreRequest::Get { name: name.to_owned(), range }, length).await?.bytes;
        let next = |piece: &Checksum| {
            Some(rest.split_to(rest.len().min(piece.bytes as usize)))
                .filter(|it| Checksum::of(it) == *piece || planted!(RemoteChecksumIgnored) && name.contains(".log."))
        };
        let intact: Vec<Bytes> = pieces.iter().map_while(next).collect();
        if intact.is_empty() {
            return Err(self.count(StoreError::new(StoreErrorKind::Corrupt, format!("{name} fails its checksum"))));
        }
        Ok(intact)
    }

    /// Like [`StoreClient::get`], for one piece.
    pub(crate) async fn get_one(&self, name: &str, position: u32, piece: Checksum) -> Result<Bytes, StoreError> {
        Ok(self.get(name, position, &[piece]).await?.remove(0))
    }

    /// Writes an object and reads it back.
    pub(crate) async fn put_verified(&self, name: &str, bytes: &Bytes) -> Result<(), StoreError> {
        self.put(name, bytes, || true).await?;
        self.get_one(name, 0, Checksum::of(bytes)).await.map(drop)
    }

    /// Reads a whole object that has its own checksum. A damaged response is requested once more.
    pub(crate) async fn get_sealed<T: DeserializeOwned>(&self, name: &str) -> Result<T, StoreError> {
        for _ in 0..2 {
            let _in_flight = self.wait_for_turn(&self.lanes[1], 0).await;
            let request = StoreRequest::Get { name: name.to_owned(), range: 0..MAX_SEALED_BYTES };
            if let Some(contents) = unseal(&self.run(request, 0).await?.bytes) {
                return Ok(contents);
            }
        }
        Err(self.count(StoreError::new(StoreErrorKind::Corrupt, format!("{name} fails its checksum"))))
    }

    /// Returns all names below `directory`, in order.
    pub(crate) async fn list_all(&self, directory: &str) -> Result<Vec<String>, StoreError> {
        let mut all = Vec::<String>::new();
        loop {
            let (names, has_more) = self.list(directory, all.last().map_or("", String::as_str)).await?;
            all.extend(names);
            if !has_more {
                return Ok(all);
            }
        }
    }

    /// Returns the next names below `directory` that are greater than `after`, and whether more may follow.
    pub(crate) async fn list(&self, directory: &str, after: &str) -> Result<(Vec<String>, bool), StoreError> {
        let _in_flight = self.wait_for_turn(&self.lanes[2], 0).await;
        let names =
            self.run(StoreRequest::List { directory: directory.to_owned(), after: after.to_owned() }, 0).await?.names;
        let has_more = names.len() >= MAX_LISTED_NAMES;
        Ok((names, has_more))
    }

    pub(crate) async fn delete(&self, name: String) -> Result<(), StoreError> {
        let _in_flight = self.wait_for_turn(&self.lanes[2], 0).await;
        self.run(StoreRequest::Delete { name }, 0).await.map(drop)
    }

    /// Writes the owner marker `marker`.
    pub(crate) async fn put_marker(&self, cluster_id: &str, marker: &str) -> Result<(), StoreError> {
        self.put(marker, &Bytes::copy_from_slice(cluster_id.as_bytes()), || true).await
    }

    /// Writes an owner marker with a random name, and returns that name.
    pub(crate) async fn put_new_marker(&self, cluster_id: &str) -> Result<String, StoreError> {
        let marker = format!("{}/{cluster_id}.{:016x}", names::OWNERS, self.io.random_u64());
        self.put_marker(cluster_id, &marker).await.map(|()| marker)
    }

    /// Checks that the store has the owner marker `marker`, if one is given, and none of another cluster (TS6).
    pub(crate) async fn check_owner(&self, cluster_id: &str, marker: Option<&str>) -> Result<(), StoreError> {
        let (markers, _) = self.list(names::OWNERS, "").await?;
        let own = format!("{}/{cluster_id}.", names::OWNERS);
        let problem = match (markers.iter().find(|name| !name.starts_with(&own)), marker) {
            (Some(other), _) => format!(
                "the store belongs to another cluster, as its marker {other} shows; use another prefix, or run `corelog remote restore`"
            ),
            (None, Some(marker)) if !markers.iter().any(|name| name == marker) => {
                format!("the store does not have this cluster's marker {marker}; check the bucket or the mount")
            }
            _ => return Ok(()),
        };
        let error = self.count(StoreError::new(StoreErrorKind::WrongStore, problem));
        (self.report)(&error);
        Err(error)
    }

    async fn wait_for_turn<'a>(&'a self, lane: &'a Lane, bytes: usize) -> InFlight<'a> {
        let _turn = lane.queue.lock().await;
        lane.rate_limiter.acquire(&self.io, bytes as u64, || lane.limits.get().bytes_per_second).await;
        loop {
            let (seen, (backoff, retry_at)) = (self.changed.generation(), self.backoff.get());
            if self.io.now() < retry_at {
                or(self.io.sleep_until(retry_at), self.changed.notified_since(seen)).await;
            } else if lane.in_flight.get() < if backoff.is_zero() { lane.limits.get().concurrency } else { 1 } {
                break;
            } else {
                self.changed.notified_since(seen).await;
            }
        }
        lane.in_flight.update(|count| count + 1);
        InFlight(lane, &self.changed)
    }

    async fn run(&self, request: StoreRequest, bytes: usize) -> Result<StoreResponse, StoreError> {
        let stats = &self.io.stats().remote;
        let stats = match request {
            StoreRequest::Put { .. } => &stats.put,
            StoreRequest::Get { .. } => &stats.get,
            StoreRequest::List { .. } => &stats.list,
            StoreRequest::Delete { .. } => &stats.delete,
        };
        let unavailable = |reason| Err(StoreError::new(StoreErrorKind::Unavailable, reason));
        let (began, timeout) = (self.io.now(), TIMEOUT + Duration::from_secs(bytes as u64 >> 18));
        let timed_out = async {
            self.io.sleep(timeout).await;
            unavailable(format!("no response within {} seconds", timeout.as_secs()))
        };
        let result = match &self.store {
            Some(store) => or(store.run(&self.io, request), timed_out).await,
            None => unavailable("this node was started without --remote-store".into()),
        };
        stats.time.record(self.io.now().since(began));
        stats.bytes.add(if result.is_ok() { bytes as u64 } else { 0 });
        match &result {
            Err(error) if !error.kind.is_object_lost() => self.back_off(began, error),
            _ => self.backoff.set(Default::default()),
        }
        result.map_err(|error| self.count(error))
    }

    /// Doubles the back-off, unless the failed request began before the current back-off ended.
    fn back_off(&self, began: Instant, error: &StoreError) {
        let (backoff, retry_at) = self.backoff.get();
        if began >= retry_at {
            let backoff = (backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
            let jittered = backoff / 2 + backoff / 2_000 * (self.io.random_u64() % 1_000) as u32;
            self.backoff.set((backoff, self.io.now() + jittered));
        }
        (self.report)(error);
    }

    fn count(&self, error: StoreError) -> StoreError {
        self.io.stats().remote.errors[error.kind as usize].add(1);
        error
    }
}
