//! One core's requests to the object store: deadlines, concurrency limits, rate limits and metrics (TS28).
//!
//! A request is tried once, and its failure does not affect any other request, because a store may refuse one kind of
//! request or one object. The caller decides whether to repeat it, with its own `Backoff`.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::io::store::{
    MAX_LISTED_NAMES, ObjectStore, StoreError, StoreErrorKind, StoreRequest, StoreResponse,
};
use engine_runtime::io::{Io, SharedRateLimiter};

use super::index::RemoteChecksumRange;
use super::manifest::{Checksum, has_other_format, unseal};
use super::names;
use super::validation::{Checked, TOO_LARGE, corrupt};

/// The deadline of a request, to which a second is added for each 256 KiB.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The most parts of one checksum range that [`StoreClient::corrupt_offsets`] returns.
const MAX_CORRUPT_PARTS: usize = 8;
/// The most pages that [`StoreClient::list`] reads for [`MAX_LISTED_NAMES`] names. They fit ten million delete markers.
const MAX_LIST_PAGES: usize = 10_000;
/// The time after which [`StoreClient::list`] asks for no further page.
const MAX_LIST_TIME: Duration = Duration::from_hours(1);
/// The time that [`StoreClient::delete_all`] may spend on deletions that fail.
const MAX_FAILED_DELETION_TIME: Duration = Duration::from_secs(1);
/// The maximum size of an object that is parsed, however much memory the node has.
pub const MAX_PARSED_BYTES: usize = 256 << 20;
/// The part of a node's memory that one parsed object or one listing may take, in 64ths.
const PARSED_SHARES: usize = 8;
/// The part of a node's memory that one read may take, in 64ths. A single batch can be that large.
const READ_SHARES: usize = 32;
/// The size above which an object is parsed on another thread, so that the core stays responsive.
const LARGE_OBJECT_BYTES: usize = 1 << 20;
/// How often an object with its own checksum is read before it counts as corrupt. A response can be damaged.
const SEALED_READ_ATTEMPTS: usize = 3;

/// The limits on one kind of request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LaneLimits {
    /// The maximum number of requests in flight.
    pub concurrency: usize,
    /// The limit for all cores together.
    pub bytes_per_second: f64,
}

/// The requests of one kind. Different kinds do not wait for each other.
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

/// One core's access to the object store, with limits on the requests in flight.
pub struct StoreClient {
    io: Io,
    /// `None` if this node was started without a store.
    store: Option<Arc<dyn ObjectStore>>,
    /// For writes, reads, listings and deletions.
    lanes: [Lane; 4],
    changed: Notify,
    /// A 64th of the node's memory.
    share_bytes: usize,
    /// Called with each error other than a missing or corrupt object.
    report: Box<dyn Fn(&StoreError)>,
}

impl StoreClient {
    /// Creates a client without rate limits. The rate limiters for writes and reads may be shared with other cores.
    /// The size limits derive from `node_memory_bytes`, so every core can read the objects of every other.
    pub fn new(
        io: &Io,
        store: Option<Arc<dyn ObjectStore>>,
        [writes, reads]: [Arc<SharedRateLimiter>; 2],
        node_memory_bytes: u64,
        report: impl Fn(&StoreError) + 'static,
    ) -> Rc<StoreClient> {
        let limits = LaneLimits { concurrency: 4, bytes_per_second: f64::INFINITY };
        let lane = |rate_limiter| Lane {
            limits: Cell::new(limits),
            in_flight: Cell::new(0),
            rate_limiter,
            queue: FifoLock::default(),
        };
        let lanes = [writes, reads, Arc::default(), Arc::default()].map(lane);
        let report = Box::new(report);
        let share_bytes = (node_memory_bytes / 64) as usize;
        Rc::new(StoreClient { io: io.clone(), store, lanes, changed: Notify::default(), share_bytes, report })
    }

    /// Returns the memory that one parsed object or one listing may take.
    pub fn max_parsed_bytes(&self) -> usize {
        (self.share_bytes * PARSED_SHARES).min(MAX_PARSED_BYTES)
    }

    /// Returns the maximum size of a read.
    pub(crate) fn max_read_bytes(&self) -> usize {
        self.share_bytes * READ_SHARES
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

    /// Sets the limits of writes, reads and deletions. Listings have the same limits as deletions.
    pub(crate) fn set_limits(&self, [writes, reads, deletions]: [LaneLimits; 3]) {
        self.lanes.iter().zip([writes, reads, deletions, deletions]).for_each(|(lane, limits)| lane.limits.set(limits));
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
        let mut rest = self.get_unverified(name, position, length).await?;
        let next = |piece: &Checksum| {
            let bytes = rest.split_to(rest.len().min(piece.bytes as usize));
            if planted!(RemoteChecksumIgnored) && name.contains(".log.") {
                return Some(bytes);
            }
            (Checksum::of(&bytes) == *piece).then_some(bytes)
        };
        let intact: Vec<Bytes> = pieces.iter().map_while(next).collect();
        if intact.is_empty() {
            return Err(self.count(StoreError::new(StoreErrorKind::Corrupt, format!("{name} fails its checksum"))));
        }
        Ok(intact)
    }

    async fn get_unverified(&self, name: &str, position: u32, length: usize) -> Result<Bytes, StoreError> {
        if length > self.max_read_bytes() {
            return Err(self.invalid(name, TOO_LARGE));
        }
        let _in_flight = self.wait_for_turn(&self.lanes[1], length).await;
        let range = u64::from(position)..u64::from(position) + length as u64;
        Ok(self.run(StoreRequest::Get { name: name.to_owned(), range }, length).await?.bytes)
    }

    /// Reads `range` of the part `name`, which has failed its checksum. Returns the intact batches around `offset`, or
    /// `None` if the batch at that offset cannot be verified.
    pub(crate) async fn salvage_batches(
        &self,
        name: &str,
        range: RemoteChecksumRange,
        offset: i64,
    ) -> Option<(RemoteChecksumRange, Bytes)> {
        let RemoteChecksumRange { from, to, .. } = range;
        let bytes = self.get_unverified(name, range.position, range.length as usize).await.ok()?;
        let mut intact = range.split(&bytes).into_iter().filter(|part| part.is_intact).map(|part| part.range);
        let part = intact.find(|part| (part.base_offset..part.end_offset).contains(&offset))?;
        let bytes = bytes.slice_ref(part.bytes_in(&bytes, 0));
        // The store may have forged the offsets.
        let range = RemoteChecksumRange { from: part.base_offset.max(from), to: part.end_offset.min(to), ..range };
        range.validate_batches(&bytes).is_ok().then_some((range, bytes))
    }

    /// Reads `range` of the part `name`, which has failed its checksum. Returns the offsets of its corrupt batches, or
    /// all of its offsets if it cannot tell.
    pub(crate) async fn corrupt_offsets(&self, name: &str, range: RemoteChecksumRange) -> Vec<Range<i64>> {
        let bytes = self.get_unverified(name, range.position, range.length as usize).await.unwrap_or_default();
        let corrupt = range.split(&bytes).into_iter().filter(|part| !part.is_intact);
        let corrupt = corrupt.map(|part| part.range.base_offset.max(range.from)..part.range.end_offset.min(range.to));
        let mut corrupt: Vec<_> = corrupt.filter(|offsets| !offsets.is_empty()).take(MAX_CORRUPT_PARTS + 1).collect();
        if !(1..=MAX_CORRUPT_PARTS).contains(&corrupt.len()) {
            corrupt.clear();
            corrupt.push(range.from..range.to);
        }
        corrupt
    }

    /// Like [`StoreClient::get`], for one piece.
    pub(crate) async fn get_one(&self, name: &str, position: u32, piece: Checksum) -> Result<Bytes, StoreError> {
        Ok(self.get(name, position, &[piece]).await?.remove(0))
    }

    /// Writes an object and reads it back.
    pub async fn put_verified(&self, name: &str, bytes: &Bytes) -> Result<(), StoreError> {
        self.put(name, bytes, || true).await?;
        self.get_one(name, 0, Checksum::of(bytes)).await.map(drop)
    }

    /// Reads consecutive checksum ranges of the part `name`. Returns those before the first that is damaged or invalid,
    /// which is an error only for the very first.
    pub(crate) async fn get_batches(
        &self,
        name: &str,
        ranges: &[RemoteChecksumRange],
    ) -> Result<Vec<Bytes>, StoreError> {
        let pieces: Vec<_> = ranges.iter().map(|range| Checksum { bytes: range.length, crc: range.crc }).collect();
        let mut intact = self.get(name, ranges[0].position, &pieces).await?;
        let mut checked = ranges.iter().zip(&intact).map(|(range, bytes)| range.validate_batches(bytes)).enumerate();
        match checked.find_map(|(index, result)| Some((index, result.err()?))) {
            Some((0, reason)) => return Err(self.invalid(name, reason)),
            Some((index, _)) => intact.truncate(index),
            None => {}
        }
        Ok(intact)
    }

    /// Reads a piece of an object, and passes it to `parse`.
    pub(crate) async fn get_parsed<T: Send + 'static>(
        &self,
        name: &str,
        position: u32,
        piece: Checksum,
        parse: impl FnOnce(&[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        if piece.bytes as usize > self.max_parsed_bytes() {
            return Err(self.invalid(name, TOO_LARGE));
        }
        self.parse(name, self.get_one(name, position, piece).await?, parse).await
    }

    /// Reads a whole object of at most `max_bytes` that has its own checksum, and passes its contents to `parse`.
    pub async fn get_sealed<T: Send + 'static>(
        &self,
        name: &str,
        max_bytes: usize,
        parse: impl FnOnce(&[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let max_bytes = max_bytes.min(self.max_parsed_bytes());
        for _ in 0..SEALED_READ_ATTEMPTS {
            let _in_flight = self.wait_for_turn(&self.lanes[1], 0).await;
            let request = StoreRequest::Get { name: name.to_owned(), range: 0..max_bytes as u64 + 1 };
            let sealed = self.run(request, 0).await?.bytes;
            if sealed.len() > max_bytes {
                return Err(self.invalid(name, TOO_LARGE));
            }
            if let Some(json) = unseal(&sealed).map(|json| sealed.slice_ref(json)) {
                return self.parse(name, json, parse).await;
            }
            // `Corrupt` would let a restore go on without the object.
            if has_other_format(&sealed) {
                let message = format!(
                    "{name} was written by a build of Corelog with other formats; read the store with that build, or \
                     give this cluster another prefix"
                );
                return Err(self.count(StoreError::new(StoreErrorKind::WrongStore, message)));
            }
        }
        Err(self.count(StoreError::new(StoreErrorKind::Corrupt, format!("{name} fails its checksum"))))
    }

    async fn parse<T: Send + 'static>(
        &self,
        name: &str,
        bytes: Bytes,
        parse: impl FnOnce(&[u8]) -> Checked<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let parsed = if bytes.len() <= LARGE_OBJECT_BYTES {
            parse(&bytes)
        } else {
            let parsed = self.io.spawn_blocking(move || parse(&bytes)).await;
            parsed.map_err(|error| {
                StoreError::new(StoreErrorKind::Unavailable, format!("cannot parse {name}: {error}"))
            })?
        };
        parsed.map_err(|reason| self.invalid(name, reason))
    }

    /// Returns all names below `directory`, in order. Fails if they take more than [`StoreClient::max_parsed_bytes`].
    pub async fn list_all(&self, directory: &str) -> Result<Vec<String>, StoreError> {
        let mut all = Vec::<String>::new();
        let mut bytes = 0;
        loop {
            let (names, has_more) = self.list(directory, all.last().map_or("", String::as_str)).await?;
            bytes += names.iter().map(|name| name.capacity() + 2 * size_of::<String>()).sum::<usize>();
            if bytes > self.max_parsed_bytes() {
                return Err(self.invalid(&format!("{directory}/"), "it has too many objects for this node's --memory"));
            }
            all.extend(names);
            if !has_more {
                return Ok(all);
            }
        }
    }

    /// Returns the next [`MAX_LISTED_NAMES`] names below `directory` that are greater than `after`, and whether more
    /// may follow.
    ///
    /// A store can need any number of pages for that. Each is a request with its own deadline and its own turn, because
    /// a retry begins at the first page again. A wrong order is an error, because the next call would leave out names.
    pub async fn list(&self, directory: &str, after: &str) -> Result<(Vec<String>, bool), StoreError> {
        let deadline = self.io.now() + MAX_LIST_TIME;
        let prefix = format!("{directory}/");
        let mut names = Vec::new();
        let mut previous = String::new();
        let mut page = None;
        for _ in (0..MAX_LIST_PAGES).take_while(|_| self.io.now() < deadline) {
            let _in_flight = self.wait_for_turn(&self.lanes[2], 0).await;
            let request = StoreRequest::List { directory: directory.into(), after: after.into(), page: page.clone() };
            let response = self.run(request, 0).await?;
            for name in response.names {
                if !name.starts_with(&prefix) {
                    let problem = format!("the store lists {name:.200} from another directory; check the server");
                    return Err(self.unlistable(directory, &problem));
                }
                if name <= previous {
                    let problem = format!(
                        "the store lists {name:.200} after {previous:.200}; use a store with sorted listings, which \
                         excludes S3 directory buckets and Azure accounts with a hierarchical namespace"
                    );
                    return Err(self.unlistable(directory, &problem));
                }
                previous.clone_from(&name);
                if name.as_str() > after {
                    names.push(name);
                }
                if names.len() == MAX_LISTED_NAMES {
                    return Ok((names, true));
                }
            }
            if response.next_page.is_none() {
                return Ok((names, false));
            }
            if response.next_page == page {
                return Err(self.unlistable(directory, "the store repeats one page of the listing; check the server"));
            }
            page = response.next_page;
        }
        Err(self.endless_listing(directory))
    }

    /// Returns the error for a listing of `directory` that has been given up.
    pub(super) fn endless_listing(&self, directory: &str) -> StoreError {
        let problem = "the listing does not end; if the bucket has versioning, add a lifecycle rule that expires old \
                       versions and delete markers";
        self.unlistable(directory, problem)
    }

    fn unlistable(&self, directory: &str, problem: &str) -> StoreError {
        let error = StoreError::new(StoreErrorKind::Unavailable, format!("cannot list {directory}/: {problem}"));
        (self.report)(&error);
        self.count(error)
    }

    /// Deletes the object `name`.
    pub async fn delete(&self, name: String) -> Result<(), StoreError> {
        let _in_flight = self.wait_for_turn(&self.lanes[3], 0).await;
        self.run(StoreRequest::Delete { name }, 0).await.map(drop)
    }

    /// Deletes the objects `names`, for as long as `may_delete` holds for the next one.
    ///
    /// A failure does not end the work, unless the failures have taken too long. The work then continues at a random
    /// object, so that repeated calls reach every object however many the store refuses.
    ///
    /// # Errors
    /// The first failure. The caller must find the remaining objects again later.
    pub(crate) async fn delete_all(
        &self,
        names: Vec<String>,
        may_delete: impl Fn(&str) -> bool,
    ) -> Result<(), StoreError> {
        let mut names = VecDeque::from(names);
        let mut result = Ok(());
        let mut failed_time = Duration::ZERO;
        while let Some(name) =
            names.pop_front().filter(|name| failed_time < MAX_FAILED_DELETION_TIME && may_delete(name))
        {
            let began = self.io.now();
            if let Err(error) = self.delete(name).await {
                failed_time += self.io.now().since(began);
                names.rotate_left(self.io.random_u64() as usize % names.len().max(1));
                result = result.and(Err(error));
            }
        }
        result
    }

    /// Writes the owner marker `marker`.
    pub async fn put_marker(&self, cluster_id: &str, marker: &str) -> Result<(), StoreError> {
        self.put(marker, &Bytes::copy_from_slice(cluster_id.as_bytes()), || true).await
    }

    /// Writes an owner marker with a random name, and returns that name.
    pub async fn put_new_marker(&self, cluster_id: &str) -> Result<String, StoreError> {
        let marker = format!("{}/{cluster_id}.{:016x}", names::OWNERS, self.io.random_u64());
        self.put_marker(cluster_id, &marker).await.map(|()| marker)
    }

    /// Checks that the store has the owner marker `marker`, if one is given, and none of another cluster (TS6).
    ///
    /// If the store denies the listing, a readable marker suffices, because a restore deletes the previous owner's.
    pub async fn check_owner(&self, cluster_id: &str, marker: Option<&str>) -> Result<(), StoreError> {
        let (markers, _) = match (self.list(names::OWNERS, "").await, marker) {
            (Err(error), Some(marker)) if error.kind == StoreErrorKind::Denied => {
                return self.get_one(marker, 0, Checksum::of(cluster_id.as_bytes())).await.map(drop).map_err(|_| error);
            }
            (listed, _) => listed?,
        };
        let own = format!("{}/{cluster_id}.", names::OWNERS);
        let problem = match (markers.iter().find(|name| !name.starts_with(&own)), marker) {
            (Some(other), _) => format!(
                "the store belongs to another cluster, as its marker {} shows; use another prefix, or run \
                 `corelog remote restore`",
                other.escape_debug()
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
        self.changed.wait_until(|| (lane.in_flight.get() < lane.limits.get().concurrency).then_some(())).await;
        lane.in_flight.update(|count| count + 1);
        InFlight(lane, &self.changed)
    }

    async fn run(&self, request: StoreRequest, bytes: usize) -> Result<StoreResponse, StoreError> {
        let stats = &self.io.stats().remote;
        let (stats, action) = match &request {
            StoreRequest::Put { name, .. } => (&stats.put, format!("write {name}")),
            StoreRequest::Get { name, .. } => (&stats.get, format!("read {name}")),
            StoreRequest::List { directory, .. } => (&stats.list, format!("list {directory}/")),
            StoreRequest::Delete { name } => (&stats.delete, format!("delete {name}")),
        };
        let unavailable = |reason| Err(StoreError::new(StoreErrorKind::Unavailable, reason));
        let (began, timeout) = (self.io.now(), TIMEOUT + Duration::from_secs(bytes as u64 >> 18));
        let timed_out = || unavailable(format!("no response within {} seconds", timeout.as_secs()));
        let result = match &self.store {
            Some(store) => self.io.timeout(timeout, store.run(&self.io, request)).await.unwrap_or_else(timed_out),
            None => unavailable("this node was started without --remote-store".into()),
        };
        stats.time.record(self.io.now().since(began));
        stats.bytes.add(if result.is_ok() { bytes as u64 } else { 0 });
        result.map_err(|error| {
            let error = self.count(StoreError::new(error.kind, format!("cannot {action}: {error}")));
            if !error.kind.is_object_lost() {
                (self.report)(&error);
            }
            error
        })
    }

    fn invalid(&self, name: &str, reason: &str) -> StoreError {
        self.count(corrupt(name, reason))
    }

    fn count(&self, error: StoreError) -> StoreError {
        self.io.stats().remote.errors[error.kind as usize].add(1);
        error
    }
}
