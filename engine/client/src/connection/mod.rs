//! A connection to one broker: framing, version negotiation, and single requests.

mod login;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use engine_runtime::io::{Instant, Io, Stream};
use wire::protocol::frame::{PREFIX_BYTES, declared_size};
use wire::protocol::messages::api_versions::ApiVersionsRequest;
use wire::protocol::{ApiKey, Decoder, ErrorCode, Message, Request, ResponseHeader, next_frame, request_frame};

use super::error::{check, retriable, within};
use super::security::Security;
use super::{Broker, Cluster};

/// The client id of loadgen.
pub const CLIENT_ID: &str = "loadgen";
/// The software name of a broker that is a client. Corelog lists [`CORELOG_FEATURE`] only for this name.
const BROKER_SOFTWARE_NAME: &str = "corelog";
/// The feature by which a client recognizes Corelog.
const CORELOG_FEATURE: &str = "corelog.version";
/// Maximum response size in bytes.
const MAX_FRAME: usize = 1 << 30;
/// Maximum response size in bytes until the connection is authenticated.
const MAX_HANDSHAKE_FRAME: usize = 64 << 10;
/// Read buffer size in bytes when the size of the next frame is unknown.
const READ_BYTES: usize = 64 << 10;
/// Read buffer size in bytes in [`FrameReader::next_size`].
const IDLE_READ_BYTES: usize = 2 << 10;
/// The first bytes of a TLS alert record (RFC 8446, section 5.1).
const TLS_ALERT: [u8; 2] = [21, 3];
/// The first bytes of an HTTP response.
pub const HTTP_RESPONSE: &[u8] = b"HTTP";
/// The error for a server that sends an [`HTTP_RESPONSE`] in place of a Kafka frame.
pub const HTTP_PORT_ERROR: &str = "this is an HTTP port; use the port of a Kafka listener, which is 9092 by default";
/// How long connecting may take, including TLS and SASL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the highest version of an API that this client sends, or `None` if it negotiates no version for that API.
///
/// The numbers do not follow the schema, because a new version can change what a request means. Raise one only after
/// checking every caller in mirrors and loadgen.
fn max_version(key: ApiKey) -> Option<i16> {
    Some(match key {
        ApiKey::ApiVersions => 3,
        ApiKey::CreateTopics => 7,
        ApiKey::DeleteGroups => 3,
        ApiKey::DescribeAcls => 3,
        ApiKey::DescribeConfigs => 4,
        ApiKey::DescribeLogDirs => 5,
        ApiKey::Fetch => 18,
        ApiKey::Heartbeat => 4,
        ApiKey::JoinGroup => 9,
        ApiKey::ListGroups => 5,
        ApiKey::ListOffsets => 11,
        ApiKey::Metadata => 13,
        ApiKey::OffsetCommit | ApiKey::OffsetFetch => 10,
        ApiKey::OffsetForLeaderEpoch => 4,
        ApiKey::Produce => 13,
        ApiKey::SaslAuthenticate => 2,
        ApiKey::SaslHandshake => 1,
        ApiKey::SyncGroup => 5,
        // Later versions only rearrange the fields.
        ApiKey::LeaveGroup => 2,
        ApiKey::FindCoordinator => 3,
        ApiKey::DeleteTopics => 5,
        // Later versions belong to transaction version 2 (KIP-890), which many brokers do not have.
        ApiKey::AddPartitionsToTxn | ApiKey::EndTxn => 3,
        ApiKey::InitProducerId => 4,
        _ => return None,
    })
}

/// The version range that a broker supports for each API key.
#[derive(Debug, Clone, Default)]
pub struct Versions(BTreeMap<i16, (i16, i16)>);

impl Versions {
    /// Returns the highest version of the API that both the broker and this client support.
    pub fn highest(&self, key: ApiKey) -> Result<i16> {
        let our_max = max_version(key).with_context(|| format!("this client lists no version of {}", key.name()))?;
        let ours = *key.versions().start()..=our_max;
        let (min, max) =
            *self.0.get(&key.code()).with_context(|| format!("the broker does not support the {} API", key.name()))?;
        let version = max.min(*ours.end());
        ensure!(
            version >= min.max(*ours.start()),
            "no common version: the broker supports {} versions {min} to {max}, this client supports {ours:?}",
            key.name()
        );
        Ok(version)
    }
}

/// The read half of a connection, which splits the stream into frames.
pub struct FrameReader {
    stream: Stream,
    buffer: BytesMut,
    max_frame: usize,
    /// The most bytes that one read copies. Other tasks of the thread can run between two reads.
    pub max_read_bytes: usize,
}

impl FrameReader {
    /// Reads the next frame. Not cancel-safe: dropping the future loses buffered data.
    pub async fn next(&mut self) -> Result<Bytes> {
        Ok(self.next_within(usize::MAX).await?.expect("the read has no limit"))
    }

    /// Like [`FrameReader::next`], but returns `None` once at least `bytes` further bytes have not completed the frame.
    /// The next call then continues with that frame.
    pub async fn next_within(&mut self, bytes: usize) -> Result<Option<Bytes>> {
        let max_len = self.buffer.len().saturating_add(bytes);
        loop {
            let frame = next_frame(&mut self.buffer, self.max_frame)?;
            if frame.is_some() || self.buffer.len() >= max_len {
                return Ok(frame);
            }
            let known = declared_size(&self.buffer, self.max_frame)?.map_or(0, |size| size + PREFIX_BYTES);
            let wanted = known.max(self.buffer.len() + PREFIX_BYTES);
            if self.buffer.capacity() < wanted || self.buffer.capacity() == self.buffer.len() {
                self.buffer.reserve(wanted.max(READ_BYTES) - self.buffer.len());
            }
            self.read().await?;
        }
    }

    /// Waits for the next frame to begin, and returns its size in bytes. Meanwhile the reader holds almost no memory.
    /// A caller with a memory budget reserves the size before it calls [`FrameReader::next`].
    pub async fn next_size(&mut self) -> Result<usize> {
        self.release_buffer();
        loop {
            if let Some(size) = declared_size(&self.buffer, self.max_frame)? {
                return Ok(size);
            }
            self.buffer.reserve(IDLE_READ_BYTES);
            self.read().await?;
        }
    }

    /// Stops sharing a buffer with the frames that have been returned, so that it is freed together with them.
    pub fn release_buffer(&mut self) {
        self.buffer = BytesMut::from(&self.buffer[..]);
    }

    async fn read(&mut self) -> Result<()> {
        let (result, buffer) = self.stream.read_up_to(std::mem::take(&mut self.buffer), self.max_read_bytes).await;
        self.buffer = buffer;
        match result.context("failed while reading from the broker")? {
            0 => Err(retriable("the broker closed the connection")),
            _ => Ok(()),
        }
    }
}

/// Decodes the response to the request of type `R` that had `correlation_id`.
pub fn decode<'q, 'r, R: Request<'q>>(frame: &'r [u8], version: i16, correlation_id: i32) -> Result<R::Response<'r>> {
    let mut d = Decoder::new(frame);
    let returned = ResponseHeader::decode(&mut d, R::API_KEY, version)?.correlation_id;
    ensure!(returned == correlation_id, "the response has correlation id {returned}, expected {correlation_id}");
    let body = R::Response::decode(&mut d, version)
        .with_context(|| format!("failed while decoding the response to {} version {version}", R::NAME))?;
    d.finish()?;
    Ok(body)
}

/// An authenticated connection with negotiated API versions. It is unusable after a network error or a timeout.
pub struct Connection {
    /// The address to which the broker's name has led.
    pub address: SocketAddr,
    /// The write half, for callers that keep several requests in flight.
    pub stream: Stream,
    /// The read half.
    pub reader: FrameReader,
    /// The API versions that the broker supports.
    pub versions: Versions,
    /// How long [`Connection::receive`] waits.
    pub timeout: Duration,
    /// The correlation id of the latest request.
    pub correlation_id: i32,
    /// True if the broker has shown that it is Corelog, which does not list its own APIs in `versions`.
    pub is_corelog: bool,
    /// When to log in again, if the broker limits the SASL session (KIP-368).
    pub login_due: Option<Instant>,
    client_id: &'static str,
    security: Arc<Security>,
    io: Io,
}

impl Connection {
    /// Connects and logs in, without retries. Uses the security settings and the timeout of `cluster`.
    pub async fn open(io: &Io, broker: &Broker, cluster: &Cluster, client_id: &'static str) -> Result<Connection> {
        let open = async {
            let (stream, address) = broker.connect(io, cluster).await?;
            let stream = cluster.security.encrypt(stream, &broker.host).await.context("the TLS handshake failed")?;
            let buffer = BytesMut::with_capacity(READ_BYTES);
            let mut connection = Connection {
                address,
                reader: FrameReader {
                    stream: stream.clone(),
                    buffer,
                    max_frame: MAX_HANDSHAKE_FRAME,
                    max_read_bytes: usize::MAX,
                },
                stream,
                versions: Versions::default(),
                timeout: cluster.timeout,
                correlation_id: 0,
                is_corelog: false,
                login_due: None,
                client_id,
                security: cluster.security.clone(),
                io: io.clone(),
            };
            let negotiated = connection.negotiate().await;
            ensure!(
                negotiated.is_ok() || !connection.reader.buffer.starts_with(&TLS_ALERT),
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the listener uses TLS, so security.protocol must be SSL or SASL_SSL"
                )
            );
            ensure!(negotiated.is_ok() || !connection.reader.buffer.starts_with(HTTP_RESPONSE), HTTP_PORT_ERROR);
            negotiated?;
            connection.log_in().await?;
            connection.reader.max_frame = MAX_FRAME;
            Ok(connection)
        };
        within(io, CONNECT_TIMEOUT.min(cluster.timeout), open).await
    }

    async fn negotiate(&mut self) -> Result<()> {
        let request = ApiVersionsRequest {
            client_software_name: if self.client_id == CLIENT_ID { CLIENT_ID } else { BROKER_SOFTWARE_NAME }.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        // A broker that does not support this request version responds in version 0 (KIP-511).
        let mut version = 3;
        let frame = loop {
            self.send(&request, version).await?;
            let frame = self.receive().await?;
            if version == 0 || frame.get(4..6) != Some(&i16::from(ErrorCode::UnsupportedVersion).to_be_bytes()) {
                break frame;
            }
            version = 0;
        };
        let response = decode::<ApiVersionsRequest<'_>>(&frame, version, self.correlation_id)?;
        check(response.error_code)?;
        self.versions.0 =
            response.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version))).collect();
        self.is_corelog = response.supported_features.iter().any(|feature| &*feature.name == CORELOG_FEATURE);
        Ok(())
    }

    /// Sends a request without waiting for its response.
    pub async fn send<'q, R: Request<'q>>(&mut self, request: &R, version: i16) -> Result<()> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let chunks = request_frame(version, self.correlation_id, Some(self.client_id), request)?;
        self.stream.write(chunks).await.context("failed while writing to the broker")
    }

    /// Reads the next response frame.
    pub async fn receive(&mut self) -> Result<Bytes> {
        within(&self.io, self.timeout, self.reader.next()).await
    }

    /// Sends a request in the highest common version, and passes the response to `read`.
    pub async fn call<'q, R: Request<'q>, T>(
        &mut self,
        request: &R,
        read: impl FnOnce(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        self.renew_login().await?;
        self.call_in_session(request, read).await
    }

    /// Like [`Connection::call`], but never logs in.
    async fn call_in_session<'q, R: Request<'q>, T>(
        &mut self,
        request: &R,
        read: impl FnOnce(R::Response<'_>) -> Result<T>,
    ) -> Result<T> {
        let version = self.versions.highest(R::API_KEY)?;
        self.send(request, version).await?;
        let frame = self.receive().await?;
        read(decode::<R>(&frame, version, self.correlation_id)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_common_version_is_chosen() {
        let versions = Versions(BTreeMap::from([(0, (0, 12)), (1, (2, 99)), (3, (50, 60))]));
        assert_eq!(versions.highest(ApiKey::Produce).unwrap(), 12);
        assert_eq!(versions.highest(ApiKey::Fetch).unwrap(), 18);
        assert!(versions.highest(ApiKey::Metadata).is_err());
        assert!(versions.highest(ApiKey::CreateTopics).is_err());
    }

    #[test]
    fn a_newer_broker_gets_only_the_listed_versions() {
        let versions = Versions(ApiKey::ALL.iter().map(|key| (key.code(), (0, i16::MAX))).collect());
        for key in ApiKey::ALL {
            let chosen = versions.highest(key).ok();
            assert_eq!(chosen, max_version(key), "{}", key.name());
            assert!(chosen.is_none_or(|it| key.versions().contains(&it)), "{} {chosen:?} is unknown", key.name());
        }
        assert!(versions.highest(ApiKey::DeleteRecords).is_err(), "the schema alone must not provide a version");
    }
}
