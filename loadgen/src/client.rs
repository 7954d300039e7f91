//! A minimal Kafka client: connections, version negotiation, and the few requests needed to set up a run.
//!
//! Invariant: each request uses the highest API version that both sides support.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use engine::io::{Io, Stream};
use engine::protocol::frame::{PREFIX_BYTES, declared_size};
use engine::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use engine::protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use engine::protocol::messages::init_producer_id::InitProducerIdRequest;
use engine::protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use engine::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};
use engine::protocol::{ApiKey, Decoder, ErrorCode, Message, Request, ResponseHeader, Uuid, next_frame, request_frame};
use futures_lite::future;

use crate::config::resolve;
use crate::tls;

/// The client id sent in every request.
pub(crate) const CLIENT_ID: &str = "loadgen";
/// Maximum response size in bytes.
const MAX_FRAME: usize = 1 << 30;
/// Read buffer size in bytes when the size of the next frame is unknown.
const READ_BYTES: usize = 64 << 10;
/// How long to wait for a new topic's partitions to get leaders.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a response may take before the load test fails. For a Fetch, the request's maximum wait time is added.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The ListOffsets timestamp for the end of a partition. `EARLIEST` selects its start.
pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;

/// Returns the name of a Kafka error code, or its number if it is unknown.
pub(crate) fn error_name(code: i16) -> String {
    ErrorCode::from_code(code).map_or_else(|| format!("error {code}"), |error| error.name().to_owned())
}

/// The version range that a broker supports for each API key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Versions(BTreeMap<i16, (i16, i16)>);

impl Versions {
    /// Returns the highest version of the API that both the broker and loadgen support.
    pub(crate) fn highest(&self, key: ApiKey) -> Result<i16> {
        let ours = key.versions();
        let (min, max) =
            *self.0.get(&key.code()).with_context(|| format!("the broker does not support the {} API", key.name()))?;
        let version = max.min(*ours.end());
        ensure!(
            version >= min.max(*ours.start()),
            "no common version: the broker supports {} versions {min} to {max}, loadgen supports {ours:?}",
            key.name()
        );
        Ok(version)
    }
}

/// The read half of a connection, which splits the stream into frames.
pub(crate) struct FrameReader {
    stream: Stream,
    buffer: BytesMut,
}

impl FrameReader {
    /// Creates the reader. Nothing else may read from `stream`.
    pub(crate) fn new(stream: Stream) -> FrameReader {
        FrameReader { stream, buffer: BytesMut::with_capacity(READ_BYTES) }
    }

    /// Reads the next frame. Returns `None` if the peer closed the connection between frames. Not cancel-safe: dropping
    /// the future loses buffered data.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(frame) = next_frame(&mut self.buffer, MAX_FRAME)? {
                return Ok(Some(frame));
            }
            let known = declared_size(&self.buffer, MAX_FRAME)?.map_or(0, |size| size + PREFIX_BYTES);
            let wanted = known.max(self.buffer.len() + PREFIX_BYTES);
            if self.buffer.capacity() < wanted || self.buffer.capacity() == self.buffer.len() {
                self.buffer.reserve(wanted.max(READ_BYTES) - self.buffer.len());
            }
            let (result, buffer) = self.stream.read(std::mem::take(&mut self.buffer)).await;
            self.buffer = buffer;
            match result {
                Ok(0) if self.buffer.is_empty() => return Ok(None),
                Ok(0) => bail!("the broker closed the connection in the middle of a response"),
                Ok(_) => {}
                Err(error) => return Err(error).context("failed while reading from the broker"),
            }
        }
    }
}

/// Decodes the response to a request of type `R`. Returns its correlation id and body.
pub(crate) fn decode<'r, R: Request<'static>>(frame: &'r [u8], version: i16) -> Result<(i32, R::Response<'r>)> {
    let mut d = Decoder::new(frame);
    let header = ResponseHeader::decode(&mut d, R::API_KEY, version)?;
    let body = R::Response::decode(&mut d, version)
        .with_context(|| format!("failed while decoding the response to {} version {version}", R::NAME))?;
    d.finish()?;
    Ok((header.correlation_id, body))
}

/// A broker connection with negotiated API versions.
pub(crate) struct Connection {
    pub(crate) stream: Stream,
    pub(crate) reader: FrameReader,
    pub(crate) versions: Versions,
    io: Io,
    correlation_id: i32,
}

impl Connection {
    /// Connects to `address` and fetches the broker's API versions.
    pub(crate) async fn open(io: &Io, address: SocketAddr) -> Result<Connection> {
        let stream = io.connect(address).await.with_context(|| format!("cannot connect to {address}"))?;
        let stream = tls::handshake(stream).await.with_context(|| format!("TLS handshake with {address} failed"))?;
        let reader = FrameReader::new(stream.clone());
        let mut connection =
            Connection { stream, reader, versions: Versions::default(), io: io.clone(), correlation_id: 0 };
        connection.versions =
            connection.request_versions().await.context("failed while requesting the broker's API versions")?;
        Ok(connection)
    }

    async fn request_versions(&mut self) -> Result<Versions> {
        let request = ApiVersionsRequest {
            client_software_name: CLIENT_ID.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
        };
        // A broker that does not support this request version responds in version 0 (KIP-511).
        for version in [3, 0] {
            let frame = self.exchange(&request, version).await?;
            let unsupported = i16::from(ErrorCode::UnsupportedVersion);
            if version > 0 && frame.get(4..6) == Some(&unsupported.to_be_bytes()[..]) {
                continue;
            }
            let (_, response): (_, ApiVersionsResponse<'_>) = decode::<ApiVersionsRequest<'static>>(&frame, version)?;
            ensure!(response.error_code == 0, "{}", error_name(response.error_code));
            let convert = |api: &engine::protocol::messages::api_versions::ApiVersion| {
                (api.api_key, (api.min_version, api.max_version))
            };
            return Ok(Versions(response.api_keys.iter().map(convert).collect()));
        }
        bail!("the broker rejected every version of the ApiVersions request that loadgen supports")
    }

    /// Sends one request and returns the response frame.
    async fn exchange<'q, R: Request<'q>>(&mut self, request: &R, version: i16) -> Result<Bytes> {
        self.correlation_id += 1;
        let chunks = request_frame(version, self.correlation_id, Some(CLIENT_ID), request)?;
        self.stream.write(chunks).await.context("failed while writing to the broker")?;
        let frame = self.next_frame(RESPONSE_TIMEOUT).await?;
        let returned = frame.first_chunk().map(|id| i32::from_be_bytes(*id));
        ensure!(returned == Some(self.correlation_id), "the response has an unexpected correlation id");
        Ok(frame)
    }

    /// Reads the next response frame within `timeout`. After an error the connection is unusable.
    pub(crate) async fn next_frame(&mut self, timeout: Duration) -> Result<Bytes> {
        let timed_out = async {
            self.io.sleep(timeout).await;
            bail!("no response within {} s from the broker", timeout.as_secs())
        };
        let frame = future::or(self.reader.next(), timed_out).await?;
        frame.context("the broker closed the connection")
    }

    /// Sends a request in the highest common version. Returns the response frame and that version.
    async fn call<'q, R: Request<'q>>(&mut self, request: &R) -> Result<(Bytes, i16)> {
        let version = self.versions.highest(R::API_KEY)?;
        let frame =
            self.exchange(request, version).await.with_context(|| format!("{} {version}", R::API_KEY.name()))?;
        Ok((frame, version))
    }

    /// Creates a topic. Returns false if it already exists.
    pub(crate) async fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        replicas: i16,
        configs: &[String],
    ) -> Result<bool> {
        let config = |text: &'_ String| {
            let (name, value) = text.split_once('=').expect("--topic-config was validated as NAME=VALUE");
            CreatableTopicConfig { name: name.to_owned().into(), value: Some(value.to_owned().into()) }
        };
        let topic = CreatableTopic {
            name: name.into(),
            num_partitions: partitions,
            replication_factor: replicas,
            configs: configs.iter().map(config).collect(),
            ..Default::default()
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
        let (frame, version) = self.call(&request).await?;
        let (_, response) = decode::<CreateTopicsRequest<'static>>(&frame, version)?;
        let result = response.topics.first().context("the CreateTopics response has no result for the topic")?;
        let exists = result.error_code == i16::from(ErrorCode::TopicAlreadyExists);
        if result.error_code != 0 && !exists {
            let message = result.error_message.as_deref().unwrap_or_default();
            bail!("cannot create topic {name:?}: {} {message}", error_name(result.error_code));
        }
        Ok(!exists)
    }

    /// Returns the topic's metadata once every partition has a leader. If the topic was just `created`, also waits for
    /// it to appear.
    pub(crate) async fn topic(&mut self, io: &Io, name: &str, created: bool) -> Result<Topic> {
        let unknown = i16::from(ErrorCode::UnknownTopicOrPartition);
        let deadline = io.now() + LEADER_TIMEOUT;
        loop {
            let attempt = self.request_topic(name).await?;
            match attempt {
                Ok(topic) => return Ok(topic),
                Err(error) if error == unknown && !created => {
                    bail!("there is no topic {name:?}; create it with N partitions using loadgen produce --create N")
                }
                Err(error) if io.now() >= deadline => bail!("topic {name:?}: {}", error_name(error)),
                Err(_) => io.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Sends one Metadata request for topic `name`. Returns `Ok(Err(code))` if the result is a Kafka error that the
    /// caller can retry.
    async fn request_topic(&mut self, name: &str) -> Result<Result<Topic, i16>> {
        let topic = MetadataRequestTopic { name: Some(name.into()), ..Default::default() };
        let request =
            MetadataRequest { topics: Some(vec![topic]), allow_auto_topic_creation: false, ..Default::default() };
        let (frame, version) = self.call(&request).await?;
        let (_, response) = decode::<MetadataRequest<'static>>(&frame, version)?;
        read_topic(&response, name)
    }

    /// Obtains a producer id and epoch for an idempotent producer.
    pub(crate) async fn init_producer_id(&mut self, io: &Io) -> Result<(i64, i16)> {
        // The schema's default is the empty string, which is not a valid transactional id.
        let transactional_id = None;
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
        let deadline = io.now() + LEADER_TIMEOUT;
        loop {
            let (frame, version) = self.call(&request).await?;
            let (_, response) = decode::<InitProducerIdRequest<'static>>(&frame, version)?;
            match ErrorCode::from_code(response.error_code) {
                Some(ErrorCode::None) => return Ok((response.producer_id, response.producer_epoch)),
                Some(error) if error.retriable() && io.now() < deadline => io.sleep(RETRY_INTERVAL).await,
                _ => bail!("InitProducerId: {}", error_name(response.error_code)),
            }
        }
    }

    /// Returns the [`LATEST`] or [`EARLIEST`] offset of each of `partitions`, in the same order.
    pub(crate) async fn list_offsets(&mut self, topic: &str, partitions: &[i32], timestamp: i64) -> Result<Vec<i64>> {
        let convert =
            |&partition_index: &i32| ListOffsetsPartition { partition_index, timestamp, ..Default::default() };
        let topic = ListOffsetsTopic { name: topic.into(), partitions: partitions.iter().map(convert).collect() };
        let request =
            ListOffsetsRequest { replica_id: -1, topics: vec![topic], timeout_ms: 30_000, ..Default::default() };
        let (frame, version) = self.call(&request).await?;
        let (_, response) = decode::<ListOffsetsRequest<'static>>(&frame, version)?;
        let returned = response.topics.iter().flat_map(|topic| &topic.partitions);
        let mut offsets = BTreeMap::new();
        for partition in returned {
            let index = partition.partition_index;
            ensure!(
                partition.error_code == 0,
                "ListOffsets of partition {index} failed: {}",
                error_name(partition.error_code)
            );
            offsets.insert(index, partition.offset);
        }
        let offset = |index| {
            offsets
                .get(index)
                .copied()
                .with_context(|| format!("the ListOffsets response has no offset for partition {index}"))
        };
        partitions.iter().map(offset).collect()
    }
}

/// A topic's name, id and partition leaders.
#[derive(Debug, Clone)]
pub(crate) struct Topic {
    pub(crate) name: String,
    /// The topic id; zero if the broker does not support topic ids.
    pub(crate) id: Uuid,
    /// The address of each partition's leader, by partition.
    pub(crate) leaders: BTreeMap<i32, SocketAddr>,
}

/// Waits until every leader of a new topic serves its partitions. The metadata may name a leader before it is ready.
pub(crate) async fn leaders_ready(io: &Io, topic: &Topic) -> Result<()> {
    let deadline = io.now() + LEADER_TIMEOUT;
    for assignment in assign(&topic.leaders, topic.leaders.len())? {
        let mut connection = Connection::open(io, assignment.address).await?;
        while let Err(error) = connection.list_offsets(&topic.name, &assignment.partitions, LATEST).await {
            if io.now() >= deadline {
                return Err(error.context(format!("topic {:?} is not ready", topic.name)));
            }
            io.sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

fn read_topic(response: &MetadataResponse<'_>, name: &str) -> Result<Result<Topic, i16>> {
    let topic = response.topics.iter().find(|topic| topic.name.as_deref() == Some(name));
    let topic = topic.with_context(|| format!("the Metadata response does not include topic {name:?}"))?;
    if topic.error_code != 0 {
        let is_retriable = ErrorCode::from_code(topic.error_code).is_some_and(ErrorCode::retriable);
        ensure!(is_retriable, "topic {name:?}: {}", error_name(topic.error_code));
        return Ok(Err(topic.error_code));
    }
    let mut leaders = BTreeMap::new();
    for partition in &topic.partitions {
        let Some(broker) = response.brokers.iter().find(|broker| broker.node_id == partition.leader_id) else {
            return Ok(Err(ErrorCode::LeaderNotAvailable.into()));
        };
        let host = broker.host.trim_matches(['[', ']']);
        let address =
            if host.contains(':') { format!("[{host}]:{}", broker.port) } else { format!("{host}:{}", broker.port) };
        leaders.insert(partition.partition_index, resolve(&address)?);
    }
    Ok(Ok(Topic { name: name.to_owned(), id: topic.topic_id, leaders }))
}

/// The broker and partitions that one load generator connection produces to or consumes from. The broker leads all of
/// these partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) address: SocketAddr,
    pub(crate) partitions: Vec<i32>,
    /// Whether other connections of the load test may use the same partitions as this connection.
    pub(crate) shared: bool,
}

/// Distributes `partitions` over `connections` connections to their leaders. The connections are divided evenly among
/// the brokers. If a broker gets more connections than it has partitions, some share a partition.
///
/// # Errors
/// If there are no partitions, or fewer connections than leaders.
pub(crate) fn assign(partitions: &BTreeMap<i32, SocketAddr>, connections: usize) -> Result<Vec<Assignment>> {
    let mut brokers: BTreeMap<SocketAddr, Vec<i32>> = BTreeMap::new();
    for (&partition, &leader) in partitions {
        brokers.entry(leader).or_default().push(partition);
    }
    ensure!(!brokers.is_empty(), "there are no partitions to use");
    ensure!(
        connections >= brokers.len(),
        "the partitions are led by {} brokers; use at least that many --connections",
        brokers.len()
    );
    let mut assignments = Vec::new();
    for (position, (&address, led)) in brokers.iter().enumerate() {
        let count = connections / brokers.len() + usize::from(position < connections % brokers.len());
        for index in 0..count {
            let shared = count > led.len();
            let partitions = match shared {
                true => vec![led[index % led.len()]],
                false => led.iter().copied().skip(index).step_by(count).collect(),
            };
            assignments.push(Assignment { address, partitions, shared });
        }
    }
    Ok(assignments)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn assigned(leaders: &[u16], connections: usize) -> Vec<(u16, Vec<i32>, bool)> {
        let partitions = leaders.iter().enumerate().map(|(index, port)| (index as i32, address(*port))).collect();
        let assignments = assign(&partitions, connections).unwrap();
        assignments
            .into_iter()
            .map(|assignment| (assignment.address.port(), assignment.partitions, assignment.shared))
            .collect()
    }

    #[test]
    fn each_partition_goes_to_a_connection_of_its_leader() {
        assert_eq!(assigned(&[1; 5], 2), [(1, vec![0, 2, 4], false), (1, vec![1, 3], false)]);
        assert_eq!(assigned(&[1, 2, 1], 3), [(1, vec![0], false), (1, vec![2], false), (2, vec![1], false)]);
        assert_eq!(assigned(&[1], 2), [(1, vec![0], true), (1, vec![0], true)]);
        assert!(assign(&BTreeMap::from([(0, address(1)), (1, address(2))]), 1).is_err());
    }

    #[test]
    fn the_highest_common_version_is_chosen() {
        let versions = Versions(BTreeMap::from([(0, (0, 12)), (1, (2, 99)), (3, (50, 60))]));
        assert_eq!(versions.highest(ApiKey::Produce).unwrap(), 12);
        assert_eq!(versions.highest(ApiKey::Fetch).unwrap(), *ApiKey::Fetch.versions().end());
        assert!(versions.highest(ApiKey::Metadata).is_err());
        assert!(versions.highest(ApiKey::CreateTopics).is_err());
    }
}
