//! The connection pool, and the routing and retrying of single requests.
//!
//! Every request has the client's timeout as its deadline, which includes finding the broker, connecting and all
//! retries. The caller states through its choice of method whether a request may be sent twice:
//!
//! | Method | Sent again after | Unknown outcome is reported |
//! |---|---|---|
//! | [`AdminClient::read`] | any transient error | no |
//! | [`AdminClient::change_idempotent`] | any transient error | yes |
//! | [`AdminClient::change`] | errors that prove that nothing changed | yes |
//!
//! Three failures are final, so that a command reports them at once: a cluster that has never responded, a
//! [`Target::Broker`] that is down, and a timeout. [`AdminClient::with_failover`] makes an exception for the last.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use corelog_broker::http_memory::RequestMemory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use wire::protocol::messages::corelog_remote_storage::{CorelogRemoteStorageRequest, CorelogRemoteStorageResponse};
use wire::protocol::messages::find_coordinator::{FindCoordinatorRequest, FindCoordinatorResponse};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use wire::protocol::{ApiKey, ErrorCode, Message, Request};

use super::clock::{Backoff, now};
use super::connection::{Connection, Connector, Frame, Tool, Versions, api_versions_request, versions_in};
use super::error::{AdminError, AdminResult, ErrorKind, check_error, check_resource};

/// The time limit for connecting and logging in to a broker when the client can try another one, or do without it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a change waits until the broker's own metadata has it.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an operation waits for other operations to release memory.
const MEMORY_WAIT: Duration = Duration::from_secs(2);
/// The memory for sending a request and reading a small response.
const REQUEST_BYTES: usize = 96 << 10;
/// The memory for a response, its decoded form and the values that are derived from it, as a multiple of its size.
const RESPONSE_FACTOR: usize = 8;
/// The memory for a Fetch response, as a multiple of its size: the frame, and a copy of its batches.
const FETCH_FACTOR: usize = 2;
/// A response up to this size needs no reservation. The outcome of a change therefore never depends on free memory.
const SMALL_RESPONSE_BYTES: usize = 1 << 10;
pub(super) const METADATA_VERSIONS: RangeInclusive<i16> = 7..=12;

/// The broker that a request must go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target<'a> {
    /// Any broker. The same one is used for as long as it responds, so that reads see the client's earlier changes.
    Any,
    /// The broker with this id.
    Broker(i32),
    /// The leader of a topic's partition. For many partitions, use [`AdminClient::per_leader`].
    Leader(&'a str, i32),
    /// The coordinator of a group or transactional id. For many, use [`AdminClient::per_coordinator`].
    Coordinator(CoordinatorType, &'a str),
}

/// The key types of FindCoordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CoordinatorType {
    Group = 0,
    Transaction = 1,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Read,
    IdempotentChange,
    Change,
}

/// A client of one cluster. It connects on first use, and several threads can share it.
#[derive(Clone)]
pub(crate) struct AdminClient {
    connections: Arc<ConnectionPool>,
    timeout: Duration,
    /// How long [`AdminClient::reserve`] waits.
    memory_wait: Duration,
    /// Whether a broker that does not respond is given up for another one.
    has_failover: bool,
}

/// The connections of one identity to one cluster. Several clients can share them.
pub(crate) struct ConnectionPool {
    bootstrap: Vec<String>,
    connector: Box<dyn Connector>,
    state: Mutex<Pool>,
}

impl ConnectionPool {
    /// Creates an empty pool for the cluster of the brokers at `bootstrap`.
    pub(crate) fn new(bootstrap: Vec<String>, connector: impl Connector + 'static) -> Arc<ConnectionPool> {
        Arc::new(ConnectionPool { bootstrap, connector: Box::new(connector), state: Mutex::default() })
    }
}

#[derive(Default)]
struct Pool {
    /// The connections without a request in flight, by address.
    idle: BTreeMap<String, Vec<Connection>>,
    /// The last known address of each broker.
    addresses: BTreeMap<i32, String>,
    /// The address that last served a request for [`Target::Any`]. `None` until the cluster has responded.
    preferred: Option<String>,
}

impl AdminClient {
    /// Creates a client. `timeout` limits each request with its retries.
    pub(crate) fn new(connections: Arc<ConnectionPool>, timeout: Duration) -> AdminClient {
        AdminClient { connections, timeout, memory_wait: MEMORY_WAIT, has_failover: false }
    }

    /// Returns a client for a long-running command. If a broker does not respond, a request that is safe to repeat gets
    /// the timeout once more, and is routed again.
    pub(crate) fn with_failover(self) -> AdminClient {
        AdminClient { has_failover: true, ..self }
    }

    /// Returns true if `error` means that a broker has not responded, and the client should try another one.
    pub(super) fn may_fail_over(&self, error: &AdminError) -> bool {
        self.has_failover && error.kind == ErrorKind::Timeout && error.code.is_none() && self.pool().addresses.len() > 1
    }

    /// Returns a client with the same connections, and at most this timeout.
    pub(crate) fn with_timeout(&self, timeout: Duration) -> AdminClient {
        AdminClient { timeout: timeout.min(self.timeout), ..self.clone() }
    }

    /// Returns a client with the same connections, whose timeout is longer by `extra`.
    pub(super) fn with_extra_time(&self, extra: Duration) -> AdminClient {
        AdminClient { timeout: self.timeout + extra, ..self.clone() }
    }

    /// Returns a client with the same connections that does not wait for memory.
    pub(super) fn without_memory_wait(&self) -> AdminClient {
        AdminClient { memory_wait: Duration::ZERO, ..self.clone() }
    }

    /// Reserves the memory for this thread's next step, if the thread works for an HTTP request. The reservation
    /// replaces the previous one, since [`RequestMemory`] measures the allocations of the earlier steps.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`] if the request does not fit.
    pub(crate) fn reserve(&self, bytes: usize) -> AdminResult<()> {
        RequestMemory::with_current(|memory| memory.map_or(Ok(()), |memory| self.reserve_in(memory, bytes)))
    }

    fn reserve_in(&self, memory: &RequestMemory, bytes: usize) -> AdminResult<()> {
        let Err(needed) = memory.try_reserve(bytes) else { return Ok(()) };
        let can_fit = needed <= memory.limit();
        let mut backoff = Backoff::new(self.memory_wait);
        while can_fit && backoff.wait() {
            if memory.try_reserve(bytes).is_ok() {
                return Ok(());
            }
        }
        let limit = memory.limit() >> 20;
        let remedy = if can_fit { "Try again" } else { "Use the corelog command" };
        let message = format!(
            "The request does not fit into the {limit} MiB of memory that this node has for HTTP requests. {remedy}, or \
             raise --memory"
        );
        Err(AdminError::new(ErrorKind::Overloaded, message))
    }

    /// Reserves the memory for entries of `entry_bytes` that each have a copy of a name. `lists` has each name with its
    /// number of entries. A response has the name only once, so its size does not cover them.
    pub(super) fn reserve_entries<'n>(
        &self,
        lists: impl IntoIterator<Item = (&'n str, usize)>,
        entry_bytes: usize,
    ) -> AdminResult<()> {
        self.reserve(lists.into_iter().map(|(name, entries)| (name.len() + entry_bytes) * entries).sum())
    }

    fn reserve_response(&self, api: ApiKey, bytes: usize) -> AdminResult<()> {
        let factor = if api == ApiKey::Fetch { FETCH_FACTOR } else { RESPONSE_FACTOR };
        if bytes > SMALL_RESPONSE_BYTES { self.reserve(bytes.saturating_mul(factor)) } else { Ok(()) }
    }

    /// Returns true if the client works for a caller of the HTTP API.
    pub(super) fn is_for_http(&self) -> bool {
        self.connections.connector.tool() == Tool::Http
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the value for a request's `timeout_ms` field. It is shorter than the client's timeout, so that the
    /// broker's more specific error arrives in time.
    pub(crate) fn timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout.as_millis() * 4 / 5).unwrap_or(i32::MAX)
    }

    /// Sends a request that changes nothing, in the highest of `versions` that the broker supports.
    ///
    /// `convert` reads the response. If it returns a transient error, the request is routed and sent again.
    pub(crate) fn read<'a, R: Request<'a>, T>(
        &self,
        target: Target<'_>,
        request: &R,
        versions: RangeInclusive<i16>,
        mut convert: impl FnMut(R::Response<'_>) -> AdminResult<T>,
    ) -> AdminResult<T> {
        self.call(Effect::Read, target, R::API_KEY, request, versions, |frame| convert(frame.decode()?))
    }

    /// Like [`AdminClient::read`], for a change that must not be made twice, such as creating a topic.
    pub(crate) fn change<'a, R: Request<'a>, T>(
        &self,
        target: Target<'_>,
        request: &R,
        versions: RangeInclusive<i16>,
        mut convert: impl FnMut(R::Response<'_>) -> AdminResult<T>,
    ) -> AdminResult<T> {
        self.call(Effect::Change, target, R::API_KEY, request, versions, |frame| convert(frame.decode()?))
    }

    /// Like [`AdminClient::read`], for a change whose repetition has the same result, such as setting a config.
    pub(crate) fn change_idempotent<'a, R: Request<'a>, T>(
        &self,
        target: Target<'_>,
        request: &R,
        versions: RangeInclusive<i16>,
        mut convert: impl FnMut(R::Response<'_>) -> AdminResult<T>,
    ) -> AdminResult<T> {
        self.call(Effect::IdempotentChange, target, R::API_KEY, request, versions, |frame| convert(frame.decode()?))
    }

    /// Reads through one of Corelog's own APIs, whose bodies are JSON. If the broker is Apache Kafka or an older
    /// Corelog, nothing is sent and the error is [`ErrorKind::Unsupported`].
    pub(crate) fn read_json<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        api: ApiKey,
        request: &impl Serialize,
    ) -> AdminResult<T> {
        self.call_json(Effect::Read, target, api, request)
    }

    /// Like [`AdminClient::read_json`], for a change that must not be made twice.
    pub(crate) fn change_json<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        api: ApiKey,
        request: &impl Serialize,
    ) -> AdminResult<T> {
        self.call_json(Effect::Change, target, api, request)
    }

    /// Like [`AdminClient::read_json`], for a change whose repetition has the same result.
    pub(crate) fn change_json_idempotent<T: DeserializeOwned>(
        &self,
        target: Target<'_>,
        api: ApiKey,
        request: &impl Serialize,
    ) -> AdminResult<T> {
        self.call_json(Effect::IdempotentChange, target, api, request)
    }

    /// Returns a node's levels of `corelog.version`, or `None` if it does not know the feature, as with Apache Kafka.
    pub(crate) fn versions(&self, target: Target<'_>) -> AdminResult<Option<Versions>> {
        self.read(target, &api_versions_request(), 3..=3, |response| {
            check_error(response.error_code, None).map(|()| versions_in(&response))
        })
    }

    /// Waits briefly until `is_visible` reads a change that has succeeded, so that a script's next command finds it.
    /// Apache Kafka responds before the broker has applied the change. An error ends the wait.
    pub(super) fn await_visible(&self, is_visible: impl Fn() -> AdminResult<bool>) {
        let mut backoff = Backoff::new(VISIBILITY_TIMEOUT);
        while is_visible() == Ok(false) && backoff.wait() {}
    }

    fn call_json<T: DeserializeOwned>(
        &self,
        effect: Effect,
        target: Target<'_>,
        api: ApiKey,
        request: &impl Serialize,
    ) -> AdminResult<T> {
        assert!(!api.is_kafka(), "only Corelog's own APIs have JSON bodies");
        // All of these APIs have the same layout.
        let body = serde_json::to_vec(request).expect("the request is serializable as JSON").into();
        self.call(effect, target, api, &CorelogRemoteStorageRequest { body }, 0..=0, |frame| {
            let response: CorelogRemoteStorageResponse<'_> = frame.decode()?;
            // A missing ACL is named after the Kafka API that needs the same operation on the cluster.
            let same_acl = if effect == Effect::Read { ApiKey::DescribeCluster } else { api };
            check_error(response.error_code, response.error_message.as_deref())
                .map_err(|error| error.with_missing_acl(same_acl, None))?;
            serde_json::from_slice(&response.body).map_err(|error| {
                let message = format!("The broker's response is not understood: {error}. Use the broker's release");
                AdminError::new(ErrorKind::Unsupported, message)
            })
        })
    }

    fn call<'a, T>(
        &self,
        effect: Effect,
        target: Target<'_>,
        api: ApiKey,
        body: &impl Message<'a>,
        versions: RangeInclusive<i16>,
        mut convert: impl FnMut(&Frame) -> AdminResult<T>,
    ) -> AdminResult<T> {
        let (mut backoff, mut is_outcome_unknown) = (Backoff::new(self.timeout), false);
        loop {
            let mut is_sent = false;
            let response = self.attempt(target, api, body, &versions, backoff.deadline(), &mut is_sent);
            let error = match response.and_then(|frame| convert(&frame)) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if api == ApiKey::CorelogMirrors && is_final_for_mirrors(effect, &error) {
                return Err(error);
            }
            is_outcome_unknown |= is_sent && effect != Effect::Read && leaves_outcome_unknown(&error);
            let is_safe = effect != Effect::Change || !is_outcome_unknown;
            let fails_over = !matches!(target, Target::Broker(_)) && self.may_fail_over(&error);
            if fails_over {
                backoff.extend_once(self.timeout);
            }
            if is_safe && (fails_over || self.may_succeed_later(target, &error)) && backoff.wait() {
                continue;
            }
            let name = match target {
                Target::Leader(name, _) if error.code == Some(ErrorCode::TopicAuthorizationFailed) => Some(name),
                Target::Coordinator(_, name) if error.code != Some(ErrorCode::TopicAuthorizationFailed) => Some(name),
                _ => None,
            };
            let error = error.with_missing_acl(api, name);
            return Err(if is_outcome_unknown {
                error.with_unknown_outcome()
            } else {
                error.without_unknown_outcome()
            });
        }
    }

    fn may_succeed_later(&self, target: Target<'_>, error: &AdminError) -> bool {
        match target {
            // Most transient errors mean that another broker is responsible now.
            Target::Broker(_) => is_postponed(error),
            _ => error.is_transient() && self.pool().preferred.is_some(),
        }
    }

    /// Routes and sends a request once. Sets `is_sent` if the broker may have received it.
    fn attempt<'a>(
        &self,
        target: Target<'_>,
        api: ApiKey,
        body: &impl Message<'a>,
        versions: &RangeInclusive<i16>,
        deadline: Instant,
        is_sent: &mut bool,
    ) -> AdminResult<Frame> {
        self.reserve(REQUEST_BYTES)?;
        let mut connection = match self.address_of(target, deadline)? {
            Some(address) => self.connect(&address, deadline.min(now() + PROBE_TIMEOUT))?,
            None => self.connect_to_any(deadline)?,
        };
        let response = match connection.negotiate(api, versions) {
            Ok(version) => {
                *is_sent = true;
                let sent =
                    connection.send_within(api, version, body, deadline, &|bytes| self.reserve_response(api, bytes));
                if sent.as_ref().is_err_and(|error| self.may_fail_over(error)) {
                    // Only a new connection probes the broker.
                    self.pool().idle.remove(connection.address());
                }
                Ok(sent?)
            }
            Err(unsupported) => Err(unsupported),
        };
        let mut pool = self.pool();
        if target == Target::Any && connection.is_established() {
            pool.preferred = Some(connection.address().to_owned());
        }
        if self.connections.connector.keeps_idle() {
            pool.idle.entry(connection.address().to_owned()).or_default().push(connection);
        }
        response
    }

    /// Looks up the address of `target`. Returns `None` for any broker.
    fn address_of(&self, target: Target<'_>, deadline: Instant) -> AdminResult<Option<String>> {
        let id = match target {
            Target::Any => return Ok(None),
            Target::Broker(id) => id,
            Target::Leader(topic, index) => self.find_leader(topic, index, deadline)?,
            Target::Coordinator(key_type, key) => return self.find_coordinator(key_type, key, deadline).map(Some),
        };
        if !self.pool().addresses.contains_key(&id) {
            self.look_up(Vec::new(), deadline, |_| Ok(()))?;
        }
        let unknown = || format!("Broker {id} is down or not in this cluster; run `corelog cluster status`");
        self.pool()
            .addresses
            .get(&id)
            .cloned()
            .map(Some)
            .ok_or_else(|| AdminError::new(ErrorKind::Unreachable, unknown()))
    }

    fn look_up<T>(
        &self,
        topics: Vec<MetadataRequestTopic<'_>>,
        deadline: Instant,
        convert: impl FnOnce(&MetadataResponse<'_>) -> AdminResult<T>,
    ) -> AdminResult<T> {
        let request = MetadataRequest { topics: Some(topics), allow_auto_topic_creation: false, ..Default::default() };
        let frame = self.attempt(Target::Any, ApiKey::Metadata, &request, &METADATA_VERSIONS, deadline, &mut false)?;
        let response: MetadataResponse<'_> = frame.decode()?;
        response.brokers.iter().for_each(|it| self.learn_address(it.node_id, &it.host, it.port));
        convert(&response)
    }

    fn find_leader(&self, name: &str, index: i32, deadline: Instant) -> AdminResult<i32> {
        self.look_up(
            vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }],
            deadline,
            |response| {
                let topic = response.topics.first();
                check_resource(ApiKey::Metadata, name, topic.map_or(0, |topic| topic.error_code), None)?;
                match topic.and_then(|topic| topic.partitions.iter().find(|it| it.partition_index == index)) {
                    Some(partition) if partition.leader_id >= 0 => Ok(partition.leader_id),
                    Some(_) => Err(AdminError::from_code(ErrorCode::LeaderNotAvailable, None)),
                    None => Err(AdminError::from_code(ErrorCode::UnknownTopicOrPartition, None)),
                }
            },
        )
    }

    fn find_coordinator(&self, key_type: CoordinatorType, key: &str, deadline: Instant) -> AdminResult<String> {
        let (api, request) = (
            ApiKey::FindCoordinator,
            FindCoordinatorRequest { key: key.into(), key_type: key_type as i8, ..Default::default() },
        );
        let frame = self.attempt(Target::Any, api, &request, &(1..=3), deadline, &mut false)?;
        let response: FindCoordinatorResponse<'_> = frame.decode()?;
        check_resource(api, key, response.error_code, None)?;
        Ok(self.connections.connector.address_of(response.node_id, &response.host, response.port))
    }

    /// Records a broker's address from a response.
    pub(super) fn learn_address(&self, id: i32, host: &str, port: i32) {
        self.pool().addresses.insert(id, self.connections.connector.address_of(id, host, port));
    }

    /// Sends the next requests for [`Target::Any`] to broker `id`, if its address is known.
    pub(super) fn prefer(&self, id: i32) {
        let mut pool = self.pool();
        if let Some(address) = pool.addresses.get(&id).cloned() {
            pool.preferred = Some(address);
        }
    }

    /// Tries the broker that responded last, then the bootstrap addresses, then all other known brokers.
    fn connect_to_any(&self, deadline: Instant) -> AdminResult<Connection> {
        let mut candidates: Vec<String> = Vec::new();
        let pool = self.pool();
        for address in pool.preferred.iter().chain(&self.connections.bootstrap).chain(pool.addresses.values()) {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        drop(pool);
        let mut failures = Vec::new();
        for (tried, address) in candidates.iter().enumerate() {
            let left = deadline.saturating_duration_since(now());
            let limit = if tried + 1 < candidates.len() { PROBE_TIMEOUT.min(left / 2) } else { left };
            match self.connect(address, now() + limit) {
                Ok(connection) => return Ok(connection),
                Err(error) if matches!(error.kind, ErrorKind::Unreachable | ErrorKind::Timeout) => {
                    failures.push(error.message);
                }
                Err(error) => return Err(error),
            }
        }
        let error = AdminError::new(ErrorKind::Unreachable, failures.join(" "));
        let remedy = "Check that the cluster is running, and that --bootstrap-server (-b) has its address";
        Err(self.connections.connector.tool().with_flag_remedy(error, remedy))
    }

    fn connect(&self, address: &str, deadline: Instant) -> AdminResult<Connection> {
        let idle = self
            .pool()
            .idle
            .get_mut(address)
            .and_then(|idle| std::iter::from_fn(|| idle.pop()).find(Connection::is_reusable));
        idle.map_or_else(|| self.connections.connector.connect(address, deadline), Ok)
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.connections.state.lock().expect("the pool's lock is not poisoned")
    }
}

/// Returns true if a mirror's source has failed, or if the status must be read from another broker. Kafka's codes for
/// both are transient, but sending the request to the same broker again would not help.
fn is_final_for_mirrors(effect: Effect, error: &AdminError) -> bool {
    error.is_source_failure() || effect == Effect::Read && error.code == Some(ErrorCode::NotController)
}

/// Returns true if the broker rejected the request before starting it, and will accept it later.
pub(super) fn is_postponed(error: &AdminError) -> bool {
    matches!(error.code, Some(ErrorCode::CoordinatorLoadInProgress | ErrorCode::ThrottlingQuotaExceeded))
}

/// Returns true if a change that failed with `error` may still have been made. A controller, coordinator or leader that
/// reports the loss of its role may have appended the change before.
pub(super) fn leaves_outcome_unknown(error: &AdminError) -> bool {
    (error.is_transient() || matches!(error.kind, ErrorKind::Timeout | ErrorKind::Overloaded)) && !is_postponed(error)
}
