//! The schema registry of one broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corelog_broker::http_memory::RequestMemory;
use corelog_broker::security::authorizer::Authorizer;
use corelog_broker::security::caller::Caller;
use engine_metadata::MetadataImage;
use registry::{Change, Error, ParseError, Parsers, Query, Reply, ResolvedSchema, SchemaKey, Session, View, view_for};
use schemas::{Analysis, Format, Incompatibility, Source};

use super::access::CallerAccess;
use super::store::{RequestStore, ShardAccess, SharedStore};
use super::workers::{WorkerError, Workers};
use crate::admin::clock::{Backoff, now};
use crate::gateway::connector::LocalNode;
use crate::runtime;

/// The time after which a request starts no further read, append or job. Clients wait 30 seconds or more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for finding the schema of a record, without which the record can still be shown.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a registration may compute the fingerprints of other subjects' schemas.
const SPARE_TIME: Duration = Duration::from_secs(1);
/// How long a request waits for other requests to release memory.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// The schema registry of one broker.
pub(crate) struct Registry {
    node: Arc<LocalNode>,
    store: Arc<SharedStore>,
    authorizer: Option<Arc<Authorizer>>,
    workers: Workers,
}

impl Registry {
    /// Creates the registry, and offers it to the shards for validation. Must be called before the cores start.
    pub(crate) fn new(node: Arc<LocalNode>) -> Arc<Registry> {
        let config = &node.config;
        let store = SharedStore::new(node.clone());
        config.shared.subject_ids.0.get_or_init(|| Arc::new(ShardAccess(store.clone())));
        let authorizer = Authorizer::new(&MetadataImage::default().broker_values(&config.node.settings)).map(Arc::new);
        let workers = Workers::new(Some(config.shared.http_memory.clone()));
        Arc::new(Registry { node, store, authorizer, workers })
    }

    /// Loads the topic as soon as it exists, so that its ids resolve during a later outage (G10).
    pub(crate) async fn load_once_created(self: Arc<Self>) {
        self.store.load_once_created().await;
    }

    pub(crate) fn workers(&self) -> &Workers {
        &self.workers
    }

    pub(crate) fn access_of(&self, caller: &Caller) -> CallerAccess {
        CallerAccess::new(self.node.config.clone(), self.authorizer.clone(), caller)
    }

    fn store_for(&self, access: &CallerAccess, timeout: Duration) -> RequestStore<'_> {
        RequestStore { store: &self.store, deadline: now() + timeout, is_restricted: access.is_restricted() }
    }

    fn with_session<T>(&self, access: &CallerAccess, work: impl FnOnce(&Session<'_>) -> T) -> T {
        let parsers = RequestParsers { workers: &self.workers, started_at: now() };
        let cluster_id = self.node.config.shared.image().cluster_id.clone();
        let session = Session::new(access, &parsers, &cluster_id, self.store.max_state_bytes());
        let result = work(&session);
        if let Some((subject, id)) = session.take_ambiguous_match() {
            tracing::warn!(
                subject,
                id,
                "a producer got a Protobuf schema with ambiguous message indexes; if its records are nested messages \
                 that follow a map, consumers may read another type; let the producer register the latest \
                 schema"
            );
        }
        result
    }

    /// Waits for the view from which `query` is answered. Does not block.
    pub(crate) async fn view_for(&self, access: &CallerAccess, query: &Query) -> Result<Arc<View>, Error> {
        view_for(&self.store_for(access, REQUEST_TIMEOUT), access, query).await
    }

    /// Answers a query. Blocks, unless [`Query::is_quick`].
    pub(crate) fn answer(&self, access: &CallerAccess, view: &View, query: &Query) -> Result<Reply, Error> {
        self.with_session(access, |session| session.answer(view, query))
    }

    /// Makes and audits a change. Blocks.
    pub(crate) fn change(&self, access: &CallerAccess, change: &Change) -> Result<Reply, Error> {
        let store = self.store_for(access, REQUEST_TIMEOUT);
        let outcome = self.with_session(access, |session| block_on(session.change(&store, change)));
        if outcome.as_ref().map_or(true, |outcome| outcome.has_changed) {
            block_on(access.audit_change(change, outcome.as_ref().err()));
        }
        outcome.map(|outcome| outcome.reply)
    }

    /// Returns the id of the latest version of `subject`, or `None` if it has none. Blocks.
    pub(crate) fn latest_id(&self, caller: &Caller, subject: &str) -> Result<Option<i32>, Error> {
        let access = self.access_of(caller);
        let view = block_on(view_for(&self.store_for(&access, RESOLVE_TIMEOUT), &access, &Query::for_latest(subject)))?;
        self.with_session(&access, |session| session.latest_id(&view, subject))
    }

    /// Returns the schema of a record, if `caller` may read it. Blocks.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn resolve(&self, caller: &Caller, key: &SchemaKey) -> Result<ResolvedSchema, String> {
        let access = self.access_of(caller);
        let view = block_on(view_for(&self.store_for(&access, RESOLVE_TIMEOUT), &access, &Query::for_schema(*key)));
        let resolved = view.and_then(|view| self.with_session(&access, |session| session.resolve(&view, *key)));
        resolved.map_err(|error| error.message)
    }
}

/// Runs `work` on this thread, with the timers of the runtime.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    runtime::handle().expect("the HTTP server has started the runtime").block_on(work)
}

/// Lets this thread's request allocate `bytes` more. Blocks while other requests have the memory.
///
/// # Errors
/// A message with the remedy.
pub(crate) fn reserve(bytes: usize) -> Result<(), String> {
    RequestMemory::with_current(|memory| {
        let Some(memory) = memory else { return Ok(()) };
        let mut backoff = Backoff::new(MEMORY_WAIT);
        while let Err(needed) = memory.try_reserve(bytes) {
            if needed > memory.limit() || !backoff.wait() {
                let limit = memory.limit() >> 20;
                return Err(format!(
                    "The request does not fit into the {limit} MiB of memory that this node has for HTTP requests. Try \
                     again, or raise --memory."
                ));
            }
        }
        Ok(())
    })
}

/// The workers, within the time of one request.
struct RequestParsers<'w> {
    workers: &'w Workers,
    started_at: Instant,
}

impl RequestParsers<'_> {
    fn run<T>(&self, job: impl FnOnce(&Workers) -> Result<T, WorkerError>) -> Result<T, ParseError> {
        if now() > self.started_at + REQUEST_TIMEOUT {
            return Err(ParseError::Unavailable("Comparing the schemas takes too long. Try again.".to_owned()));
        }
        job(self.workers).map_err(|error| match error {
            WorkerError::Invalid(reason) | WorkerError::Exceeded(reason) => ParseError::Invalid(reason),
            WorkerError::Unavailable(reason) => ParseError::Unavailable(reason),
        })
    }
}

impl Parsers for RequestParsers<'_> {
    fn analyze(&self, format: Format, source: &Source) -> Result<Analysis, ParseError> {
        self.run(|workers| workers.analyze(format, source))
    }

    fn compare(&self, format: Format, reader: &Source, writer: &Source) -> Result<Vec<Incompatibility>, ParseError> {
        self.run(|workers| workers.compare(format, reader, writer))
    }

    fn serialize(&self, format: Format, source: &Source) -> Result<String, ParseError> {
        self.run(|workers| workers.serialize(format, source))
    }

    fn reserve(&self, bytes: usize) -> Result<(), ParseError> {
        reserve(bytes).map_err(ParseError::Unavailable)
    }

    fn has_spare_time(&self) -> bool {
        now() < self.started_at + SPARE_TIME
    }
}
