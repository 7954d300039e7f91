//! Handlers for ShareFetch and ShareAcknowledge (KIP-932), with which share group members acquire and acknowledge
//! records.
//!
//! The share session ([`ShareSessions`]) determines the partitions. Records are acquired from one shard after another,
//! within the client's limits. If there are none, the handler waits for a shard to report that some may be available. A
//! request's acknowledgements are sent before it acquires records, and are durable before it responds.
//!
//! Invariant: a member's acquired records are released when its session ends, whether by a final request or by a
//! disconnect.
//!
//! [`ShareSessions`]: engine::sharing::session::ShareSessions

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use engine::io::local::Receiver;
use engine::io::{Instant, Pace};
use engine::metadata::configs::resource_configs::{self, ResourceKind};
use engine::metadata::image::MetadataImage;
use engine::node::Waiting;
use engine::protocol::messages::share_acknowledge::{
    self, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeTopicResponse,
};
use engine::protocol::messages::share_fetch::{
    self, AcquiredRecords, ShareFetchRequest, ShareFetchResponse, ShareFetchableTopicResponse,
};
use engine::protocol::{Decoder, ErrorCode, Records, Str, Uuid};
use engine::shard::message::{
    Acknowledgement, PartitionId, Reply, Request, ShareAcknowledge, ShareAcquire, ShareAcquired, ShareAwait,
    ShareRefused, SharesOf, Span, owner,
};
use engine::sharing::session::{Begun, FINAL_EPOCH, Key, Opening, SessionKey, Shown};

use super::records::RecordsRoom;
use super::route::{self, Fan, Group, Leaders};
use crate::broker::Broker;
use crate::call::{Answer, Call, HangUp};
use crate::limits;
use crate::quota::Kind;
use crate::security::access::{authorize, authorize_again};
use crate::security::authorizer::{Operation, Resource};

/// The highest valid acknowledgement type (Reject).
const LAST_KIND: i8 = 3;

/// Authorizes the client, validates the group and member ids, and returns the share session key.
fn open_session(
    broker: &Broker,
    call: &Call,
    group: Option<&str>,
    member: Option<&str>,
) -> Result<SessionKey, ErrorCode> {
    let group = group.unwrap_or_default();
    super::share_groups::admit(broker, call, group)?;
    // Kafka fails on a missing member id, and on one in standard rather than URL-safe Base64. Accept the latter,
    // because some clients send it and would retry forever.
    let is_id = |member: &&str| member.replace('+', "-").replace('/', "_").parse::<Uuid>().is_ok();
    let member = member.filter(is_id).ok_or(ErrorCode::UnknownServerError)?;
    Ok(SessionKey { group: group.to_owned(), member: member.to_owned() })
}

/// Returns the memory size of the session that a ShareFetch refers to. Decodes only the leading group and member ids.
pub fn session_bytes(broker: &Broker, call: &Call) -> usize {
    let mut decoder = Decoder::new(call.body());
    let (Ok(group), Ok(member)) = (decoder.string(true), decoder.string(true)) else { return 0 };
    broker.share_sessions.borrow().bytes_of(&SessionKey { group: group.to_string(), member: member.to_string() })
}

/// Resolves a partition, checking that the client may read it and that this broker leads it.
fn find(broker: &Broker, call: &Call, image: &MetadataImage, key: Key) -> Result<PartitionId, ErrorCode> {
    let topic = image.topics.get(&key.0).ok_or(ErrorCode::UnknownTopicId)?;
    authorize(broker, call, Operation::Read, Resource::Topic(&topic.name))?;
    route::find_partition(broker, topic, key.1)
}

/// Handles ShareFetch: applies the request's acknowledgements and acquires records for the member.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn fetch(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ShareFetchRequest<'_> = call.decode()?;
    let refuse = |error: ErrorCode| call.answer(&ShareFetchResponse { error_code: error.code(), ..Default::default() });
    let session = match open_session(broker, call, request.group_id.as_deref(), request.member_id.as_deref()) {
        Ok(session) => session,
        Err(error) => return refuse(error),
    };
    let deadline = call.client.waits_until(broker.io().now(), request.max_wait_ms);
    let begun = broker.share_sessions.borrow_mut().begin(opening(&request, &session, call.client.number));
    let wanted = match begun {
        Ok(Begun::Fetch(wanted)) => wanted,
        Ok(Begun::Final) => Vec::new(),
        Err(ErrorCode::ShareSessionLimitReached) => {
            // The client retries immediately, so delay the error. Keep the delay short, since a session slot may free
            // up soon.
            let until = deadline.min(broker.io().now() + limits::WAIT_FOR_SESSION);
            call.client.unless_it_leaves(broker.io().sleep_until(until)).await;
            return refuse(ErrorCode::ShareSessionLimitReached);
        }
        Err(error) => return refuse(error),
    };
    let acknowledging = start_acknowledging(broker, call, &session, &acknowledged_in_fetch(&request)).await;
    let image = broker.image();
    let mut gathering = Gathering::new(broker, call, &request, &session, &wanted).await;
    gathering.gather(call, deadline).await?;
    let acknowledged = acknowledging.results().await?;
    // Permissions may have been revoked during the wait. The acquired records return to the group when their locks are
    // released.
    if let Some(error) = revoked(broker, call, &image, &session, &wanted) {
        return refuse(error);
    }
    if call.client.has_left() {
        // The session may have been closed before these records were acquired.
        release(broker, &session, Some(connection_of(broker, call.client.number)), &wanted);
    }
    if request.share_session_epoch == FINAL_EPOCH {
        close(broker, &session);
    }
    let bytes = gathering.bytes();
    call.client.is_consumer.update(|is| is || bytes > 0);
    if call.quotas.are_set() {
        call.throttle(call.quotas.record(&call.client, call.client_id(), Kind::Fetch, bytes as f64));
    }
    let response = gathering.response(call, request.share_session_epoch, &acknowledged).await;
    let answer = call.answer(&response)?;
    gathering.room.settle_in_any_case(bytes);
    Ok(Answer { held: Some(gathering.room.into_held()), ..answer })
}

/// Returns an authorization error if read access to the group or a topic was revoked since the metadata image `before`.
fn revoked(
    broker: &Broker,
    call: &Call,
    before: &MetadataImage,
    session: &SessionKey,
    wanted: &[Key],
) -> Option<ErrorCode> {
    let topics = wanted.iter().filter_map(|key| before.topics.get(&key.0)).map(|topic| Resource::Topic(&topic.name));
    let mut resources = topics.chain([Resource::Group(&session.group)]);
    resources.find_map(|resource| authorize_again(broker, call, before, Operation::Read, resource).err())
}

fn opening(request: &ShareFetchRequest<'_>, session: &SessionKey, connection: u64) -> Opening {
    let wanted = request
        .topics
        .iter()
        .flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic_id, partition.partition_index)));
    let forgotten = request.forgotten_topics_data.iter();
    Opening {
        key: session.clone(),
        epoch: request.share_session_epoch,
        wanted: wanted.collect(),
        forgotten: forgotten
            .flat_map(|topic| topic.partitions.iter().map(|partition| (topic.topic_id, *partition)))
            .collect(),
        acknowledges: acknowledged_in_fetch(request).iter().any(|(_, batches)| !batches.is_empty()),
        connection,
    }
}

/// The acknowledgements in a request, by partition.
type Asked = Vec<(Key, Vec<Acknowledgement>)>;

fn acknowledged_in_fetch(request: &ShareFetchRequest<'_>) -> Asked {
    let batch = |batch: &share_fetch::AcknowledgementBatch| Acknowledgement {
        span: Span { first: batch.first_offset, last: batch.last_offset },
        kinds: batch.acknowledge_types.clone(),
    };
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|part| (topic.topic_id, part)));
    partitions
        .map(|(topic, part)| ((topic, part.partition_index), part.acknowledgement_batches.iter().map(batch).collect()))
        .collect()
}

/// The result of one partition's acknowledgements.
type Acknowledged = (Key, Result<(), ShareRefused>);

/// Acknowledgements that have been sent to their shards and await replies.
struct Acknowledging {
    results: Vec<Acknowledged>,
    under_way: Vec<(Vec<usize>, Receiver<Reply>)>,
}

impl Acknowledging {
    /// Waits until the acknowledgements are durable and returns the result for each partition.
    async fn results(mut self) -> Result<Vec<Acknowledged>, HangUp> {
        for (places, reply) in self.under_way {
            let Some(Reply::ShareAcknowledge(results)) = reply.await else { return Err(HangUp::Stopping) };
            for (place, result) in places.into_iter().zip(results) {
                self.results[place].1 = result;
            }
        }
        Ok(self.results)
    }
}

/// Sends a request's acknowledgements to the shards. A partition without acknowledgements gets a result only if another
/// partition has some.
async fn start_acknowledging(broker: &Broker, call: &Call, session: &SessionKey, asked: &Asked) -> Acknowledging {
    let mut acknowledging = Acknowledging { results: Vec::new(), under_way: Vec::new() };
    if asked.iter().all(|(_, batches)| batches.is_empty()) {
        return acknowledging;
    }
    let image = broker.image();
    let mut fan = Fan::new(broker);
    let mut is_any = false;
    let pace = Pace::new(broker.io());
    for (key, batches) in asked {
        pace.spend(1).await;
        let found = match image.topics.contains_key(&key.0) {
            true => check(batches).and_then(|()| find(broker, call, &image, *key)),
            false => Err(ErrorCode::UnknownTopicId),
        };
        let result = match found {
            Ok(id) if !batches.is_empty() => {
                is_any = true;
                fan.add(id, acknowledging.results.len(), (id, batches.clone()));
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(ShareRefused(error, "")),
        };
        acknowledging.results.push((*key, result));
    }
    if !is_any {
        acknowledging.results.retain(|(_, result)| result.is_err());
    }
    let (group, member) = (&session.group, &session.member);
    for Group { shard, places, parts } in fan.into_groups() {
        let taken = ShareAcknowledge { group: group.clone(), member: member.clone(), parts };
        acknowledging.under_way.push((places, broker.core.request(shard, Request::ShareAcknowledge(taken))));
    }
    acknowledging
}

/// Validates the offset ranges, order and types of acknowledgement batches. Needs no share partition state.
fn check(batches: &[Acknowledgement]) -> Result<(), ErrorCode> {
    let mut last = -1;
    for Acknowledgement { span, kinds } in batches {
        let is_right = span.first <= span.last
            && span.first >= last
            && !kinds.is_empty()
            && (kinds.len() == 1 || span.last.checked_sub(span.first) == Some(kinds.len() as i64 - 1))
            && kinds.iter().all(|kind| (0..=LAST_KIND).contains(kind));
        if !is_right {
            return Err(ErrorCode::InvalidRequest);
        }
        last = span.last;
    }
    Ok(())
}

/// The state of one partition in a share fetch.
struct Part {
    key: Key,
    id: Result<PartitionId, ErrorCode>,
    given: Option<ShareAcquired>,
}

impl Part {
    fn error(&self) -> ErrorCode {
        match (&self.id, &self.given) {
            (Err(error), _) | (Ok(_), Some(ShareAcquired::Refused(error))) => *error,
            _ => ErrorCode::None,
        }
    }

    fn records(&self) -> &[Bytes] {
        match &self.given {
            Some(ShareAcquired::Records { records, .. }) => records,
            _ => &[],
        }
    }

    /// Returns true if the partition has a read result or an error to report.
    fn is_shown(&self) -> bool {
        self.id.is_err() || matches!(self.given, Some(ShareAcquired::Records { .. } | ShareAcquired::Refused(_)))
    }
}

/// A ShareFetch request in progress.
struct Gathering<'a> {
    broker: &'a Broker,
    session: &'a SessionKey,
    parts: Vec<Part>,
    groups: Vec<Group<PartitionId>>,
    /// For each entry of `groups`, the outstanding wait for records on that shard.
    news: Vec<Option<Waiting>>,
    max_bytes: usize,
    min_bytes: usize,
    max_records: i64,
    batch_size: i64,
    connection: u64,
    lock_ms: i32,
    /// Memory reserved for the acquired records.
    room: RecordsRoom,
}

impl<'a> Gathering<'a> {
    async fn new(
        broker: &'a Broker,
        call: &Call,
        request: &ShareFetchRequest<'_>,
        session: &'a SessionKey,
        wanted: &[Key],
    ) -> Gathering<'a> {
        let image = broker.image();
        let mut fan = Fan::new(broker);
        let mut parts = Vec::with_capacity(wanted.len());
        let pace = Pace::new(broker.io());
        for key in wanted {
            pace.spend(1).await;
            let id = find(broker, call, &image, *key);
            if let Ok(id) = id {
                fan.add(id, parts.len(), id);
            }
            parts.push(Part { key: *key, id, given: None });
        }
        let most = call.quotas.most_fetched(&call.client, call.client_id()).unwrap_or(usize::MAX);
        let max_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(broker.limits.fetch_bytes).min(most);
        let values = image.broker_values(broker.settings());
        let none = BTreeMap::new();
        let settings = image.resource_configs.get(&(ResourceKind::Group, session.group.clone())).unwrap_or(&none);
        let lock_ms = resource_configs::number("share.record.lock.duration.ms", settings, &values);
        let groups = fan.into_groups();
        Gathering {
            broker,
            session,
            parts,
            news: groups.iter().map(|_| None).collect(),
            groups,
            max_bytes,
            min_bytes: usize::try_from(request.min_bytes).unwrap_or(0).min(max_bytes),
            max_records: request.max_records.into(),
            batch_size: request.batch_size.into(),
            connection: connection_of(broker, call.client.number),
            lock_ms: i32::try_from(lock_ms).unwrap_or(i32::MAX),
            room: RecordsRoom::new(broker.core.accounts()),
        }
    }

    /// Acquires records, waiting for them until `deadline` or until the client disconnects. An acquisition in progress
    /// is never cancelled, because its records could then not be released.
    async fn gather(&mut self, call: &Call, deadline: Instant) -> Result<(), HangUp> {
        if self.groups.is_empty() {
            return Ok(());
        }
        let (io, client) = (self.broker.io(), &call.client);
        loop {
            let is_late = io.now() >= deadline;
            self.take(if is_late { 0 } else { self.min_bytes }).await?;
            if is_late || self.max_records <= 0 || self.is_enough() {
                return Ok(());
            }
            let patience = call.patience(self.broker.core.accounts(), self.parts.len(), deadline);
            if self.room.is_missing() {
                let (Ok(until) | Err(until)) = patience;
                if client.unless_it_leaves(self.room.wait(io.sleep_until(until))).await != Some(true) {
                    return Ok(());
                }
                continue;
            }
            if let Err(soon) = patience {
                return match client.unless_it_leaves(io.sleep_until(soon)).await {
                    Some(()) => self.take(0).await,
                    None => Ok(()),
                };
            }
            if client.unless_it_leaves(self.wait(deadline)).await.transpose()?.is_none() {
                return Ok(());
            }
        }
    }

    /// Acquires the currently available records, from one shard after another.
    async fn take(&mut self, min_bytes: usize) -> Result<(), HangUp> {
        // Acquire nothing without memory. The caller waits for memory and retries.
        let Some(mut bytes_left) = self.room.take(self.max_bytes) else { return Ok(()) };
        let mut records_left = self.max_records;
        for group in 0..self.groups.len() {
            if group > 0 && bytes_left == 0 {
                break;
            }
            let Group { shard, parts, .. } = &self.groups[group];
            let wanted = ShareAcquire {
                group: self.session.group.clone(),
                member: self.session.member.clone(),
                ids: parts.clone(),
                max_bytes: bytes_left,
                min_bytes,
                max_records: records_left,
                batch_size: self.batch_size,
                connection: self.connection,
            };
            let reply = self.broker.core.request(*shard, Request::ShareAcquire(wanted)).await;
            let Some(Reply::ShareAcquire(given)) = reply else { return Err(HangUp::Stopping) };
            let places = self.groups[group].places.clone();
            for (place, given) in places.into_iter().zip(given) {
                if let ShareAcquired::Records { records, acquired } = &given {
                    bytes_left = bytes_left.saturating_sub(records.iter().map(Bytes::len).sum());
                    records_left -= acquired.iter().map(|run| run.span.last - run.span.first + 1).sum::<i64>();
                }
                self.parts[place].given = Some(given);
            }
        }
        // Acquired records are locked to the member and must be delivered, even over budget.
        self.room.settle_in_any_case(self.bytes());
        Ok(())
    }

    /// Returns true if the fetch can complete without further waiting.
    fn is_enough(&self) -> bool {
        self.parts.iter().any(|part| match &part.given {
            Some(ShareAcquired::Records { acquired, .. }) => !acquired.is_empty() || self.min_bytes == 0,
            Some(ShareAcquired::Refused(_)) => true,
            Some(ShareAcquired::Nothing | ShareAcquired::TooFew(..)) | None => false,
        })
    }

    /// Waits until a shard may have records to acquire, or until `deadline`.
    async fn wait(&mut self, deadline: Instant) -> Result<(), HangUp> {
        let too_few = |place: &usize| match self.parts[*place].given {
            Some(ShareAcquired::TooFew(from, to)) => Some((from, to)),
            _ => None,
        };
        for (Group { shard, parts, places }, news) in self.groups.iter().zip(&mut self.news) {
            if news.is_none() {
                let parts = parts.iter().copied().zip(places.iter().map(too_few)).collect();
                let wait = ShareAwait { deadline, group: self.session.group.clone(), parts };
                *news = Some(self.broker.core.wait(*shard, Request::ShareAwait(wait)));
            }
        }
        let news = &mut self.news;
        let any = poll_fn(|cx| {
            for news in news.iter_mut() {
                let Some(receiver) = news else { continue };
                if let Poll::Ready(reply) = Future::poll(Pin::new(receiver), cx) {
                    *news = None;
                    return Poll::Ready(reply);
                }
            }
            Poll::Pending
        });
        any.await.map(drop).ok_or(HangUp::Stopping)
    }

    fn bytes(&self) -> usize {
        self.parts.iter().flat_map(Part::records).map(Bytes::len).sum()
    }

    async fn response(&mut self, call: &Call, epoch: i32, acknowledged: &[Acknowledged]) -> ShareFetchResponse<'a> {
        let pace = Pace::new(self.broker.io());
        let shown: Vec<&mut Part> = self.parts.iter_mut().filter(|part| part.is_shown()).collect();
        let of_answer: Vec<Shown> = shown
            .iter()
            .map(|part| Shown {
                key: part.key,
                has_records: !part.records().is_empty(),
                is_error: part.error().is_error(),
            })
            .collect();
        let included = self.broker.share_sessions.borrow_mut().told(self.session, epoch, &of_answer);
        let mut leaders = Leaders::new(self.broker, call);
        let mut topics = ByTopic::new();
        let mut acknowledged = Results::new(acknowledged);
        for (part, _) in shown.into_iter().zip(included).filter(|(_, included)| *included) {
            pace.spend(1).await;
            let mut data = partition_data(part, &mut leaders);
            if let Some(result) = acknowledged.take(part.key) {
                data.acknowledge_error_code = code(result);
            }
            topics.add(part.key.0, data);
        }
        for (key, result) in acknowledged.left() {
            pace.spend(1).await;
            let acknowledge_error_code = code(result);
            let data =
                share_fetch::PartitionData { partition_index: key.1, acknowledge_error_code, ..Default::default() };
            topics.add(key.0, data);
        }
        let response = |(topic_id, partitions)| ShareFetchableTopicResponse { topic_id, partitions };
        ShareFetchResponse {
            acquisition_lock_timeout_ms: self.lock_ms,
            responses: topics.topics.into_iter().map(response).collect(),
            node_endpoints: leaders.share_fetch_endpoints(),
            ..Default::default()
        }
    }
}

fn code(result: &Result<(), ShareRefused>) -> i16 {
    result.err().map_or(0, |ShareRefused(error, _)| error.code())
}

/// Groups the partitions of a response by topic, in order of first appearance.
struct ByTopic<T> {
    topics: Vec<(Uuid, Vec<T>)>,
    places: BTreeMap<Uuid, usize>,
}

impl<T> ByTopic<T> {
    fn new() -> ByTopic<T> {
        ByTopic { topics: Vec::new(), places: BTreeMap::new() }
    }

    fn add(&mut self, topic: Uuid, part: T) {
        let place = *self.places.entry(topic).or_insert(self.topics.len());
        if place == self.topics.len() {
            self.topics.push((topic, Vec::new()));
        }
        self.topics[place].1.push(part);
    }
}

/// Acknowledgement results not yet added to the response, in request order.
struct Results<'r> {
    all: Vec<Option<&'r Acknowledged>>,
    /// Each partition's indexes into `all`, reversed so that `pop` yields the earliest.
    places: BTreeMap<Key, Vec<usize>>,
}

impl<'r> Results<'r> {
    fn new(results: &'r [Acknowledged]) -> Results<'r> {
        let mut places: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
        for (place, (key, _)) in results.iter().enumerate().rev() {
            places.entry(*key).or_default().push(place);
        }
        Results { all: results.iter().map(Some).collect(), places }
    }

    /// Removes and returns the earliest remaining result for partition `key`.
    fn take(&mut self, key: Key) -> Option<&'r Result<(), ShareRefused>> {
        let place = self.places.get_mut(&key)?.pop()?;
        self.all[place].take().map(|(_, result)| result)
    }

    fn left(&self) -> impl Iterator<Item = &'r Acknowledged> {
        self.all.iter().flatten().copied()
    }
}

fn partition_data(part: &mut Part, leaders: &mut Leaders<'_>) -> share_fetch::PartitionData<'static> {
    let error = part.error();
    let mut data =
        share_fetch::PartitionData { partition_index: part.key.1, error_code: error.code(), ..Default::default() };
    if let Some(ShareAcquired::Records { records, acquired }) = part.given.take() {
        data.acquired_records = acquired
            .iter()
            .map(|run| AcquiredRecords {
                first_offset: run.span.first,
                last_offset: run.span.last,
                delivery_count: run.deliveries,
            })
            .collect();
        data.records = Records::Chunks(records);
    }
    if let Ok(id) = part.id
        && has_moved(error)
        && let Some((leader_id, leader_epoch)) = leaders.name(id)
    {
        data.current_leader = share_fetch::LeaderIdAndEpoch { leader_id, leader_epoch };
    }
    data
}

fn has_moved(error: ErrorCode) -> bool {
    matches!(error, ErrorCode::NotLeaderOrFollower | ErrorCode::FencedLeaderEpoch)
}

/// Handles ShareAcknowledge: applies acknowledgements without fetching.
///
/// # Errors
/// If the request is malformed or the node is shutting down.
pub async fn acknowledge(broker: &Rc<Broker>, call: &Call) -> Result<Answer, HangUp> {
    let request: ShareAcknowledgeRequest<'_> = call.decode()?;
    let epoch = request.share_session_epoch;
    let session = open_session(broker, call, request.group_id.as_deref(), request.member_id.as_deref());
    let session = session.and_then(|session| {
        broker.share_sessions.borrow_mut().acknowledge(&session, epoch)?;
        Ok(session)
    });
    let session = match session {
        Ok(session) => session,
        Err(error) => {
            return call.answer(&ShareAcknowledgeResponse { error_code: error.code(), ..Default::default() });
        }
    };
    let batch = |batch: &share_acknowledge::AcknowledgementBatch| Acknowledgement {
        span: Span { first: batch.first_offset, last: batch.last_offset },
        kinds: batch.acknowledge_types.clone(),
    };
    let partitions = request.topics.iter().flat_map(|topic| topic.partitions.iter().map(|part| (topic.topic_id, part)));
    let asked: Asked = partitions
        .map(|(topic, part)| ((topic, part.partition_index), part.acknowledgement_batches.iter().map(batch).collect()))
        .collect();
    let results = start_acknowledging(broker, call, &session, &asked).await.results().await?;
    if epoch == FINAL_EPOCH {
        close(broker, &session);
    }
    let mut leaders = Leaders::new(broker, call);
    let mut topics = ByTopic::new();
    let pace = Pace::new(broker.io());
    for (key, result) in results {
        pace.spend(1).await;
        let mut data = share_acknowledge::PartitionData { partition_index: key.1, ..Default::default() };
        if let Err(ShareRefused(error, why)) = result {
            data.error_code = error.code();
            data.error_message = (!why.is_empty()).then_some(Str::Borrowed(why));
            let id = PartitionId { topic_id: key.0, partition: key.1 };
            if has_moved(error)
                && let Some((leader_id, leader_epoch)) = leaders.name(id)
            {
                data.current_leader = share_acknowledge::LeaderIdAndEpoch { leader_id, leader_epoch };
            }
        }
        topics.add(key.0, data);
    }
    let response = |(topic_id, partitions)| ShareAcknowledgeTopicResponse { topic_id, partitions };
    let responses = topics.topics.into_iter().map(response).collect();
    let node_endpoints = leaders.share_acknowledge_endpoints();
    call.answer(&ShareAcknowledgeResponse { responses, node_endpoints, ..Default::default() })
}

/// Converts a per-core connection id to one that is unique across the broker.
fn connection_of(broker: &Broker, number: u64) -> u64 {
    number * broker.core.shards() as u64 + broker.io().core() as u64
}

/// Closes a share session and releases the records that its member has acquired.
fn close(broker: &Broker, session: &SessionKey) {
    let ended = broker.share_sessions.borrow_mut().close(session);
    if let Some(partitions) = ended {
        release(broker, session, None, &partitions);
    }
}

/// Closes the share sessions of a closed connection and releases their records.
pub fn disconnected(broker: &Broker, connection: u64) {
    let ended = broker.share_sessions.borrow_mut().disconnected(connection);
    for (session, connection, partitions) in ended {
        release(broker, &session, Some(connection_of(broker, connection)), &partitions);
    }
}

/// Asks the shards to release a member's records, without waiting for the result. Other members can acquire them once
/// the release is durable.
fn release(broker: &Broker, session: &SessionKey, connection: Option<u64>, partitions: &[Key]) {
    let shards = broker.core.shards();
    let mut of_shards: BTreeMap<usize, Vec<PartitionId>> = BTreeMap::new();
    for (topic_id, partition) in partitions {
        let id = PartitionId { topic_id: *topic_id, partition: *partition };
        of_shards.entry(owner(id, shards)).or_default().push(id);
    }
    for (shard, ids) in of_shards {
        let of = SharesOf { group: session.group.clone(), ids };
        drop(broker.core.request(shard, Request::ShareRelease(session.member.clone(), connection, of)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_are_checked_as_kafka_does() {
        let batch = |first, last, kinds: &[i8]| Acknowledgement { span: Span { first, last }, kinds: kinds.to_vec() };
        for right in [
            vec![],
            vec![batch(0, 4, &[1])],
            vec![batch(0, 2, &[0, 1, 2]), batch(3, 3, &[3])],
            // A batch may start at the previous batch's last offset.
            vec![batch(0, 2, &[1]), batch(2, 4, &[1])],
        ] {
            assert_eq!(check(&right), Ok(()), "{right:?}");
        }
        for wrong in [
            vec![batch(4, 3, &[1])],
            vec![batch(0, 4, &[])],
            vec![batch(0, 4, &[1, 1])],
            vec![batch(0, 0, &[4])],
            vec![batch(0, 0, &[-1])],
            vec![batch(5, 9, &[1]), batch(0, 4, &[1])],
        ] {
            assert_eq!(check(&wrong), Err(ErrorCode::InvalidRequest), "{wrong:?}");
        }
    }

    #[test]
    fn acknowledgement_range_whose_length_overflows_is_rejected() {
        let batch = Acknowledgement { span: Span { first: -1, last: i64::MAX }, kinds: vec![1, 1] };
        assert_eq!(check(&[batch]), Err(ErrorCode::InvalidRequest));
    }
}
