//! Connections to the source of a mirror. The source is untrusted.
//!
//! Invariants: every connection has found the mirror's cluster id (M1). Every wait for the source has a time limit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, ensure};
use bytes::Bytes;
use engine_client::connection::{Connection, decode};
use engine_client::error::{check, code_of, is_retriable, within};
use engine_client::{Broker, Cluster};
use engine_control::controller::topics::check_name;
use wire::protocol::decoder::MAX_ELEMENTS;
use wire::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponseTopic};
use wire::protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::protocol::{ApiKey, Decoder, ErrorCode, Message, Request, ResponseHeader, Uuid};

use super::memory::Charge;
use super::{CLIENT_ID, Mirroring, SourceConfig};

/// The topic with the state of Kafka's tiered storage (KIP-405). Metadata does not mark it as internal.
const REMOTE_LOG_METADATA: &str = "__remote_log_metadata";
/// How long the source may take for each of these: reading a request, beginning its response, and sending the next
/// [`MIN_PROGRESS_BYTES`] of it.
const TIMEOUT: Duration = Duration::from_secs(15);
const MIN_PROGRESS_BYTES: usize = 8 << 10;
/// How long one response may hold its memory while it arrives.
const MAX_TRANSFER_TIME: Duration = Duration::from_mins(10);
/// The most entries of [`SourceMetadata::sampled_ids`].
const MAX_SAMPLED_IDS: usize = 32;
/// The memory of an idle connection with TLS, in bytes.
const CONNECTION_BYTES: usize = 24 << 10;
/// The most memory of one array element of a decoded response, in bytes.
const ELEMENT_BYTES: usize = 192;
/// The memory of a broker or a topic in [`SourceMetadata`], besides its name and its partitions, in bytes.
const METADATA_ENTRY_BYTES: usize = 160;
/// The longest host name or cluster id that is accepted, in bytes.
const MAX_NAME_BYTES: usize = 255;
/// The length to which a description of a problem is cut, in bytes.
const MAX_PROBLEM_BYTES: usize = 400;
/// The most entries of [`Fallbacks::brokers`].
const MAX_FALLBACKS: usize = 8;
/// The first version of Metadata whose leader epochs are current. Kafka before 2.4 does not update them during a
/// reassignment, and then rejects every request that names them.
const RELIABLE_EPOCHS_VERSION: i16 = 9;
/// The most topics that one Metadata request names.
const MAX_TOPICS_PER_REQUEST: usize = 500;

/// Describes an error for an operator. Text from the source cannot make the result long or add lines to it.
pub(super) fn describe(error: &Error) -> String {
    let text = format!("{error:#}");
    let remedy = match code_of(error) {
        Some(ErrorCode::TopicAuthorizationFailed) => "; allow the mirror's user Read and DescribeConfigs on the topics",
        Some(ErrorCode::GroupAuthorizationFailed) => "; allow the mirror's user Describe on the groups",
        Some(ErrorCode::ClusterAuthorizationFailed) => "; allow the mirror's user Describe on the source cluster",
        _ => "",
    };
    text[..text.floor_char_boundary(MAX_PROBLEM_BYTES)].replace(char::is_control, " ") + remedy
}

/// The address of one of the source's brokers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    host: Rc<str>,
    port: i32,
}

impl Address {
    pub(super) fn new(host: &str, port: i32) -> Result<Address> {
        ensure!(is_plain_name(host), "the source advertises an invalid host name");
        Ok(Address { host: host.into(), port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.host, self.port)
    }
}

fn is_plain_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

/// A partition's leader on the source, as (broker id, leader epoch). Either can be −1.
pub(super) type Leader = (i32, i32);

/// A topic in the source's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TopicMetadata {
    /// Zero if the source has no topic ids.
    pub id: Uuid,
    pub replication_factor: i16,
    /// By partition index. Never empty.
    pub leaders: Vec<Leader>,
    /// The leader epochs as reported, by partition index. They can be outdated where `leaders` has −1.
    pub reported_epochs: Vec<i32>,
}

impl TopicMetadata {
    fn new(topic: &MetadataResponseTopic<'_>, version: i16) -> Result<TopicMetadata, i16> {
        let mut leaders = vec![None; topic.partitions.len()];
        for partition in &topic.partitions {
            let slot = usize::try_from(partition.partition_index).ok().and_then(|index| leaders.get_mut(index));
            slot.into_iter().for_each(|slot| *slot = Some((partition.leader_id, partition.leader_epoch)));
        }
        let replicas = topic.partitions.iter().map(|it| it.replica_nodes.len()).min().unwrap_or(1);
        match leaders.into_iter().collect::<Option<Vec<_>>>().filter(|leaders| !leaders.is_empty()) {
            _ if topic.error_code != 0 => Err(topic.error_code),
            None => Err(ErrorCode::LeaderNotAvailable.code()),
            Some(mut leaders) => {
                let reported_epochs = leaders.iter().map(|(_, epoch)| *epoch).collect();
                if version < RELIABLE_EPOCHS_VERSION {
                    leaders.iter_mut().for_each(|(_, epoch)| *epoch = -1);
                }
                let replication_factor = replicas.clamp(1, 1_000) as i16;
                Ok(TopicMetadata { id: topic.topic_id, replication_factor, leaders, reported_epochs })
            }
        }
    }

    /// Returns true unless the ids show that this is another topic than the one with `source_id`.
    pub(super) fn is_topic(&self, source_id: Uuid) -> bool {
        if planted!(MirrorMatchesTopicByName) {
            return true;
        }
        self.id == source_id || self.id.is_zero() || source_id.is_zero()
    }
}

/// The brokers and some topics of the source.
pub(super) struct SourceMetadata {
    pub brokers: BTreeMap<i32, Address>,
    /// Each topic, or its error code.
    pub topics: BTreeMap<String, Result<TopicMetadata, i16>>,
    /// The lowest ids of all topics in the responses, whether selected or not. They identify the source's history.
    pub sampled_ids: BTreeSet<Uuid>,
    charge: Charge,
}

/// One partition of a ListOffsets or OffsetForLeaderEpoch request.
#[derive(Clone, Copy)]
pub(super) struct Query<'a> {
    pub topic: &'a str,
    pub partition: i32,
    /// The epoch in which the receiver must lead the partition, or −1.
    pub current_epoch: i32,
}

/// The results for some [`Query`]s, in their order. Each is a value or an error code.
pub(super) type Answers<T> = Vec<Result<T, i16>>;

/// Returns the answers to `queries` from the entries of a response. A missing entry counts as an error.
fn answers<'r, T: Copy>(queries: &[Query<'_>], entries: impl Iterator<Item = (&'r str, i32, i16, T)>) -> Answers<T> {
    let indexes = BTreeMap::from_iter(queries.iter().enumerate().map(|(index, it)| ((it.topic, it.partition), index)));
    let mut answers = vec![Err(ErrorCode::UnknownServerError.code()); queries.len()];
    for (topic, partition, error, value) in entries {
        if let Some(index) = indexes.get(&(topic, partition)) {
            answers[*index] = if error == 0 { Ok(value) } else { Err(error) };
        }
    }
    answers
}

/// The brokers to ask while no bootstrap server is reachable.
#[derive(Default)]
struct Fallbacks {
    /// The bootstrap servers that have led to the brokers. The brokers must not hide a mistake in a new list.
    bootstrap: Vec<(String, u16)>,
    /// Advertised brokers that are not bootstrap servers.
    brokers: Vec<Address>,
}

impl Fallbacks {
    fn new(bootstrap: &[(String, u16)], advertised: impl Iterator<Item = Address>) -> Fallbacks {
        let is_listed =
            |it: &Address| bootstrap.iter().any(|(host, port)| **host == *it.host && i32::from(*port) == it.port);
        let brokers = advertised.filter(|it| !is_listed(it)).take(MAX_FALLBACKS).collect();
        Fallbacks { bootstrap: bootstrap.to_vec(), brokers }
    }

    /// Returns the brokers in turn. One per attempt keeps the report of an unreachable source prompt.
    fn choose(&mut self, bootstrap: &[(String, u16)]) -> Option<Address> {
        let broker = self.brokers.first().filter(|_| self.bootstrap == bootstrap)?.clone();
        self.brokers.rotate_left(1);
        Some(broker)
    }
}

/// Opens connections to the source of one mirror.
pub(super) struct Source {
    mirroring: Rc<Mirroring>,
    name: String,
    /// `None` only while the mirror is being created.
    cluster_id: Option<String>,
    fallbacks: RefCell<Fallbacks>,
}

impl Source {
    pub(super) fn new(mirroring: &Rc<Mirroring>, name: &str, cluster_id: Option<&str>) -> Source {
        Source {
            mirroring: mirroring.clone(),
            name: name.to_owned(),
            cluster_id: cluster_id.map(str::to_owned),
            fallbacks: RefCell::default(),
        }
    }

    async fn config(&self) -> Result<SourceConfig> {
        let node_id = self.mirroring.core.config().node_id;
        let name = self.name.clone();
        let configs = self.mirroring.node.configs.clone().ok_or_else(|| {
            anyhow!("broker {node_id} has no --mirror-dir; start every broker with one that holds {name}.properties")
        })?;
        let loaded = self.mirroring.io().spawn_blocking(move || configs.load(&name)).await?;
        loaded.map_err(|reason| anyhow!("on broker {node_id}, {reason}"))
    }

    /// Connects to the broker at `address`.
    pub(super) async fn connect(&self, address: &Address) -> Result<SourceConnection> {
        self.open(address, &self.config().await?).await
    }

    /// Connects to any of the bootstrap servers, or else to a broker that the source has advertised. If all fail, the
    /// error is that of the first server in the file.
    pub(super) async fn bootstrap(&self) -> Result<SourceConnection> {
        let config = self.config().await?;
        let count = config.bootstrap.len();
        let first = self.mirroring.io().random_u64() as usize % count;
        let mut errors = BTreeMap::new();
        for index in (first..count).chain(0..first) {
            let (host, port) = &config.bootstrap[index];
            match self.open(&Address { host: host.as_str().into(), port: i32::from(*port) }, &config).await {
                Ok(connection) => return Ok(connection),
                Err(error) => drop(errors.insert(index, error)),
            }
        }
        let fallback = self.fallbacks.borrow_mut().choose(&config.bootstrap);
        if let Some(address) = fallback.filter(|_| errors.values().all(is_retriable))
            && let Ok(connection) = self.open(&address, &config).await
        {
            return Ok(connection);
        }
        Err(errors.pop_first().expect("a source has a bootstrap server").1)
    }

    async fn open(&self, address: &Address, config: &SourceConfig) -> Result<SourceConnection> {
        let io = self.mirroring.io();
        let mut charge = self.mirroring.memory.empty_state();
        self.mirroring.memory.grow(&mut charge, CONNECTION_BYTES, "brokers")?;
        let open = async {
            let broker = Broker::new(&address.host, address.port);
            let mut cluster = Cluster::new(BTreeSet::new(), config.security.clone(), TIMEOUT);
            cluster.refusal_beyond_loopback = config.refusal_beyond_loopback;
            let inner = Box::pin(Connection::open(io, &broker, &cluster, CLIENT_ID)).await?;
            let mut connection = SourceConnection {
                mirroring: self.mirroring.clone(),
                inner,
                cluster_id: String::new(),
                is_usable: true,
                _charge: charge,
            };
            let request = MetadataRequest { topics: Some(Vec::new()), ..Default::default() };
            let found = connection.call(&request, i16::MAX, |response| {
                let advertised = response.brokers.iter().filter_map(|it| Address::new(&it.host, it.port).ok());
                Ok((response.cluster_id.as_deref().map(str::to_owned), Fallbacks::new(&config.bootstrap, advertised)))
            });
            let (found, fallbacks) = found.await?;
            let found = found.filter(|id| is_plain_name(id)).context("it reports no valid cluster id")?;
            let expected = self.cluster_id.as_deref().unwrap_or(&found);
            ensure!(found == expected, "it belongs to the cluster {found}, but the mirror's source is {expected}");
            connection.cluster_id = found;
            self.fallbacks.replace(fallbacks);
            Ok::<_, Error>(connection)
        };
        open.await.with_context(|| format!("cannot use the source's broker at {address}"))
    }
}

/// A response that has not been decoded.
pub(super) struct Frame {
    pub bytes: Bytes,
    /// The time from the first bytes, or from the grant of the memory, to the last.
    pub transfer_time: Duration,
    version: i16,
    correlation_id: i32,
    _charge: Charge,
}

/// An authenticated connection.
pub(super) struct SourceConnection {
    mirroring: Rc<Mirroring>,
    inner: Connection,
    pub cluster_id: String,
    /// False after a request whose response has not been read completely.
    pub is_usable: bool,
    _charge: Charge,
}

impl SourceConnection {
    /// Returns the highest version of an API that both sides have.
    pub(super) fn version(&self, key: ApiKey) -> Result<i16> {
        self.inner.versions.highest(key)
    }

    /// Returns true if the source has the APIs of Corelog.
    pub(super) fn is_corelog(&self) -> bool {
        self.inner.is_corelog
    }

    /// Sends a request and reads its response.
    pub(super) async fn exchange<'q, R: Request<'q>>(&mut self, request: &R, version: i16) -> Result<Frame> {
        ensure!(std::mem::take(&mut self.is_usable), "an earlier request has broken the connection");
        within(self.mirroring.io(), TIMEOUT, self.inner.send(request, version)).await?;
        self.receive(version).await.inspect(|_| self.is_usable = true)
    }

    async fn receive(&mut self, version: i16) -> Result<Frame> {
        let io = self.mirroring.io();
        let size = within(io, TIMEOUT, self.inner.reader.next_size()).await?;
        let charge = self.mirroring.memory.for_response(size).await?;
        let began = io.now();
        let bytes = loop {
            let part = within(io, TIMEOUT, self.inner.reader.next_within(MIN_PROGRESS_BYTES)).await;
            match part.context("the response has stalled")? {
                Some(bytes) => break bytes,
                None => ensure!(io.now().since(began) < MAX_TRANSFER_TIME, "the link is too slow for {size} bytes"),
            }
        };
        self.inner.reader.release_buffer();
        let transfer_time = io.now().since(began);
        Ok(Frame { bytes, transfer_time, version, correlation_id: self.inner.correlation_id, _charge: charge })
    }

    /// Decodes a response, and passes it to `read`.
    pub(super) fn read<'q, R: Request<'q>, T>(
        &self,
        frame: &Frame,
        read: impl FnOnce(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        let elements = Decoder::count_elements(&frame.bytes, MAX_ELEMENTS, |decoder| {
            ResponseHeader::decode(decoder, R::API_KEY, frame.version)?;
            R::Response::decode(decoder, frame.version).map(drop)
        });
        let elements = elements.with_context(|| format!("the source's {} response is malformed", R::API_KEY.name()))?;
        let _charge = self.mirroring.memory.for_work(elements * ELEMENT_BYTES)?;
        read(decode::<R>(&frame.bytes, frame.version, frame.correlation_id)?)
    }

    /// Sends a request in the highest common version up to `max_version`, and passes the response to `read`.
    pub(super) async fn call<'q, R: Request<'q>, T>(
        &mut self,
        request: &R,
        max_version: i16,
        read: impl FnOnce(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        let frame = self.exchange(request, self.version(R::API_KEY)?.min(max_version)).await?;
        self.read::<R, T>(&frame, read)
    }

    /// Returns the brokers and the topics with these names.
    pub(super) async fn metadata(&mut self, names: &BTreeSet<&str>) -> Result<SourceMetadata> {
        let mut metadata = self.empty_metadata();
        let mut all = names.iter().peekable();
        loop {
            let topic =
                |name: &&str| MetadataRequestTopic { name: Some((*name).to_owned().into()), ..Default::default() };
            let topics = Some(all.by_ref().take(MAX_TOPICS_PER_REQUEST).map(topic).collect());
            self.add_metadata(&mut metadata, topics, &mut |name| names.contains(name)).await?;
            if all.peek().is_none() {
                return Ok(metadata);
            }
        }
    }

    /// Returns the brokers, and the topics that `selects` accepts. Internal topics are left out.
    pub(super) async fn all_metadata(&mut self, selects: &mut dyn FnMut(&str) -> bool) -> Result<SourceMetadata> {
        let mut metadata = self.empty_metadata();
        self.add_metadata(&mut metadata, None, selects).await?;
        Ok(metadata)
    }

    fn empty_metadata(&self) -> SourceMetadata {
        let charge = self.mirroring.memory.empty_state();
        SourceMetadata { brokers: BTreeMap::new(), topics: BTreeMap::new(), sampled_ids: BTreeSet::new(), charge }
    }

    async fn add_metadata(
        &mut self,
        metadata: &mut SourceMetadata,
        topics: Option<Vec<MetadataRequestTopic<'static>>>,
        selects: &mut dyn FnMut(&str) -> bool,
    ) -> Result<()> {
        let version = self.version(ApiKey::Metadata)?;
        // Older versions cannot forbid the creation of a topic.
        let is_recent = version >= 4 && self.version(ApiKey::DescribeConfigs).is_ok();
        ensure!(is_recent, "the source is older than Kafka 1.1");
        let mirroring = self.mirroring.clone();
        let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
        let read = self.call(&request, i16::MAX, |response| {
            check(response.error_code).context("cannot read the source's metadata")?;
            for broker in &response.brokers {
                if metadata.brokers.insert(broker.node_id, Address::new(&broker.host, broker.port)?).is_none() {
                    mirroring.memory.grow(&mut metadata.charge, METADATA_ENTRY_BYTES + broker.host.len(), "brokers")?;
                }
            }
            for topic in response.topics.iter().filter(|topic| !topic.topic_id.is_zero()) {
                if metadata.sampled_ids.insert(topic.topic_id) && metadata.sampled_ids.len() > MAX_SAMPLED_IDS {
                    metadata.sampled_ids.pop_last();
                }
            }
            for topic in response.topics.iter().filter(|topic| !topic.is_internal) {
                let name = topic.name.as_deref().unwrap_or_default();
                let is_internal = engine_metadata::is_internal(name) || name == REMOTE_LOG_METADATA;
                if check_name(name).is_ok() && !is_internal && selects(name) {
                    let bytes = METADATA_ENTRY_BYTES + name.len() + topic.partitions.len() * size_of::<(Leader, i32)>();
                    mirroring.memory.grow(&mut metadata.charge, bytes, "topics")?;
                    metadata.topics.insert(name.to_owned(), TopicMetadata::new(topic, version));
                }
            }
            Ok(())
        });
        read.await
    }

    /// Looks up a special `timestamp` in each partition. The queries of one topic must be adjacent.
    pub(super) async fn list_offsets(
        &mut self,
        queries: &[Query<'_>],
        timestamp: i64,
        read_committed: bool,
    ) -> Result<Answers<i64>> {
        let partition = |it: &Query<'_>| ListOffsetsPartition {
            partition_index: it.partition,
            current_leader_epoch: it.current_epoch,
            timestamp,
        };
        let topics = queries
            .chunk_by(|one, next| one.topic == next.topic)
            .map(|all| ListOffsetsTopic { name: all[0].topic.into(), partitions: all.iter().map(partition).collect() });
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: read_committed.into(),
            topics: topics.collect(),
            timeout_ms: TIMEOUT.as_millis() as i32 / 2,
        };
        let read = self.call(&request, i16::MAX, |response| {
            let entries = response.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|it| match it.offset {
                    ..0 if it.error_code == 0 => {
                        (&*topic.name, it.partition_index, ErrorCode::OffsetNotAvailable.code(), 0)
                    }
                    offset => (&*topic.name, it.partition_index, it.error_code, offset),
                })
            });
            Ok(answers(queries, entries))
        });
        read.await
    }

    /// Returns for each query the largest epoch up to its entry in `epochs`, and where that epoch ends. Both are −1 if
    /// the source does not know. The queries of one topic must be adjacent.
    pub(super) async fn epoch_ends(&mut self, queries: &[Query<'_>], epochs: &[i32]) -> Result<Answers<(i32, i64)>> {
        if self.version(ApiKey::OffsetForLeaderEpoch).is_err() {
            return Ok(vec![Ok((-1, -1)); queries.len()]);
        }
        let mut epochs = epochs.iter();
        let mut partition = |it: &Query<'_>| OffsetForLeaderPartition {
            partition: it.partition,
            current_leader_epoch: it.current_epoch,
            leader_epoch: *epochs.next().expect("every query has an epoch"),
        };
        let topics = queries.chunk_by(|one, next| one.topic == next.topic).map(|all| OffsetForLeaderTopic {
            topic: all[0].topic.into(),
            partitions: all.iter().map(&mut partition).collect(),
        });
        let request = OffsetForLeaderEpochRequest { replica_id: -1, topics: topics.collect() };
        let read = self.call(&request, i16::MAX, |response| {
            let entries = response.topics.iter().flat_map(|topic| {
                let all = topic.partitions.iter();
                all.map(|it| (&*topic.topic, it.partition, it.error_code, (it.leader_epoch, it.end_offset)))
            });
            Ok(answers(queries, entries))
        });
        read.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_brokers_stand_in_for_the_bootstrap_servers_that_led_to_them() {
        let address = |host: &str| Address::new(host, 1).unwrap();
        let bootstrap = [("a".to_owned(), 1)];
        let mut fallbacks = Fallbacks::new(&bootstrap, ["a", "b", "c"].into_iter().map(address));
        for host in ["b", "c", "b"] {
            assert_eq!(fallbacks.choose(&bootstrap), Some(address(host)));
        }
        assert_eq!(fallbacks.choose(&[("typo".to_owned(), 1)]), None);
    }
}
