//! A blocking connection to one broker, with TLS, version negotiation and SASL.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use corelog_broker::addresses::host_and_port;
use corelog_broker::handlers::api_versions::CORELOG_SOFTWARE_NAME;
use corelog_broker::security::tls::describe_io_error;
use credentials::client::{Credentials, Sasl};
use credentials::oauth::TokenSource;
use engine_client::connection::{HTTP_PORT_ERROR, HTTP_RESPONSE};
use engine_client::sasl::{Mechanism, Password, Step};
use engine_metadata::brokers::address;
use engine_metadata::features::CORELOG_VERSION;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, Stream};
use serde::Serialize;
use wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::protocol::messages::sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse};
use wire::protocol::messages::sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse};
use wire::protocol::{ApiKey, Decoder, Encoder, Message, RequestHeader, ResponseHeader, Uuid, next_frame};

use super::clock::now;
use super::error::{AdminError, AdminResult, ErrorKind, check_error};

/// The time limit of the TCP handshake with each address of a host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// The largest response whose buffer is allocated before it has arrived.
const MAX_PREALLOCATED_BYTES: usize = 64 << 20;

/// Opens the connections of an admin client.
pub(crate) trait Connector: Send + Sync {
    /// Returns the address under which [`Connector::connect`] reaches broker `id`, which advertises `host` and `port`.
    fn address_of(&self, id: i32, host: &str, port: i32) -> String;

    fn connect(&self, address: &str, deadline: Instant) -> AdminResult<Connection>;

    /// Returns false if an idle connection should be closed rather than kept for the next request.
    fn keeps_idle(&self) -> bool;

    fn tool(&self) -> Tool;
}

/// The tool that uses an admin client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
    CommandLine,
    Http,
}

impl Tool {
    fn client_id(self) -> &'static str {
        match self {
            Tool::CommandLine => "corelog",
            Tool::Http => "corelog-http",
        }
    }

    /// Appends a remedy that names a flag, if the tool has flags.
    pub(super) fn with_flag_remedy(self, error: AdminError, remedy: &str) -> AdminError {
        if self == Tool::CommandLine { error.and(remedy) } else { error }
    }
}

/// Connects to the advertised addresses of the brokers, and logs in.
impl Connector for Credentials {
    fn address_of(&self, _: i32, host: &str, port: i32) -> String {
        address(host, port)
    }

    fn connect(&self, address: &str, deadline: Instant) -> AdminResult<Connection> {
        let failed = |error| cannot_connect(address, &error);
        let tls = self.tls.as_ref().map(|config| {
            let name = ServerName::try_from(host_and_port(address).unwrap_or_default().0).map_err(io::Error::other)?;
            ClientConnection::new(config.clone(), name).map_err(io::Error::other)
        });
        let transport =
            Transport::new(connect(address, deadline).map_err(failed)?, tls.transpose().map_err(failed)?, deadline);
        let mut connection = Connection::open(address, transport, Tool::CommandLine, None)?;
        match &self.sasl {
            Some(Sasl::Password(password)) => connection.log_in(password, deadline)?,
            Some(Sasl::OAuth(source)) => connection.log_in_with_token(source, deadline)?,
            None => {}
        }
        Ok(connection)
    }

    fn keeps_idle(&self) -> bool {
        true
    }

    fn tool(&self) -> Tool {
        Tool::CommandLine
    }
}

pub(crate) fn cannot_connect(address: &str, error: &io::Error) -> AdminError {
    let reason = if error.kind() == io::ErrorKind::WouldBlock {
        "it did not respond in time".to_owned()
    } else {
        error.to_string()
    };
    AdminError::new(ErrorKind::Unreachable, format!("Cannot connect to the broker at {address}: {reason}"))
}

/// A socket with a deadline, and optionally TLS.
pub(crate) struct Transport {
    socket: Socket,
    tls: Option<ClientConnection>,
}

impl Transport {
    pub(crate) fn new(stream: TcpStream, tls: Option<ClientConnection>, deadline: Instant) -> Transport {
        Transport { socket: Socket { stream, deadline }, tls }
    }

    /// Completes the TLS handshake and returns the peer's certificate, or `None` without TLS.
    pub(crate) fn handshake(&mut self) -> io::Result<Option<CertificateDer<'static>>> {
        let Some(tls) = &mut self.tls else { return Ok(None) };
        while tls.is_handshaking() {
            tls.complete_io(&mut self.socket)?;
        }
        let certificate = tls.peer_certificates().and_then(<[_]>::first).cloned();
        certificate.map(Some).ok_or_else(|| io::Error::other("the peer has no certificate"))
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => Stream::new(tls, &mut self.socket).read(buffer),
            None => self.socket.read(buffer),
        }
    }
}

impl Write for Transport {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Some(tls) => Stream::new(tls, &mut self.socket).write(buffer),
            None => self.socket.write(buffer),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| Stream::new(tls, &mut self.socket).flush())
    }
}

/// The levels of the feature `corelog.version`, as reported by one node.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Versions {
    /// The cluster's finalized level.
    pub finalized: i16,
    /// The highest level that the node supports.
    pub max: i16,
}

/// An authenticated connection with at most one request in flight.
pub(crate) struct Connection {
    address: String,
    transport: Transport,
    tool: Tool,
    /// A value that the connector wants to be dropped with the connection.
    _guard: Option<Box<dyn Send>>,
    /// The versions that the broker supports, by API key.
    apis: BTreeMap<i16, RangeInclusive<i16>>,
    /// True if the broker knows the feature `corelog.version`, which Apache Kafka does not.
    is_corelog: bool,
    /// True once the broker has sent a Kafka response, which shows that the security protocol is right.
    is_established: bool,
    /// The time from which the connection is not reused, because its SASL session is about to expire.
    expires: Option<Instant>,
    correlation_id: i32,
}

/// A socket whose reads and writes fail at a deadline, however slowly the peer sends.
struct Socket {
    stream: TcpStream,
    deadline: Instant,
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    Some(deadline.saturating_duration_since(now())).filter(|left| !left.is_zero()).ok_or(io::ErrorKind::TimedOut.into())
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(time_left(self.deadline)?))?;
        self.stream.read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(time_left(self.deadline)?))?;
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A response frame that has not been decoded yet.
pub(super) struct Frame {
    bytes: Bytes,
    api: ApiKey,
    version: i16,
}

impl Frame {
    pub(super) fn decode<'a, M: Message<'a>>(&'a self) -> AdminResult<M> {
        // The metadata of a large cluster has more elements than a request may have.
        let mut decoder = Decoder::with_max_elements(&self.bytes, usize::MAX);
        let header = ResponseHeader::decode(&mut decoder, self.api, self.version);
        header.and_then(|_| M::decode(&mut decoder, self.version)).map_err(|error| {
            AdminError::new(ErrorKind::Other, format!("The {} response is malformed: {error}", self.api.name()))
        })
    }
}

pub(super) fn api_versions_request() -> ApiVersionsRequest<'static> {
    ApiVersionsRequest {
        client_software_name: CORELOG_SOFTWARE_NAME.into(),
        client_software_version: env!("CARGO_PKG_VERSION").into(),
        ..Default::default()
    }
}

/// Returns `None` if the node does not know the feature `corelog.version`, as with Apache Kafka.
pub(super) fn versions_in(response: &ApiVersionsResponse<'_>) -> Option<Versions> {
    let finalized = response.finalized_features.iter().find(|it| &*it.name == CORELOG_VERSION)?;
    let supported = response.supported_features.iter().find(|it| &*it.name == CORELOG_VERSION)?;
    Some(Versions { finalized: finalized.max_version_level, max: supported.max_version })
}

impl Connection {
    /// Learns the versions that the broker supports. The kernel accepts connections for a hung broker, so only this
    /// response shows that the broker is usable.
    pub(crate) fn open(
        address: &str,
        transport: Transport,
        tool: Tool,
        guard: Option<Box<dyn Send>>,
    ) -> AdminResult<Connection> {
        let deadline = transport.socket.deadline;
        let mut connection = Connection {
            address: address.to_owned(),
            transport,
            tool,
            _guard: guard,
            apis: BTreeMap::new(),
            is_corelog: false,
            is_established: false,
            expires: None,
            correlation_id: 0,
        };
        let frame = connection.send(ApiKey::ApiVersions, 3, &api_versions_request(), deadline)?;
        let response: ApiVersionsResponse<'_> = frame.decode()?;
        check_error(response.error_code, None)?;
        connection.apis = response.api_keys.iter().map(|it| (it.api_key, it.min_version..=it.max_version)).collect();
        connection.is_corelog = versions_in(&response).is_some();
        Ok(connection)
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    fn choose_mechanism(&mut self, mechanism: Mechanism, deadline: Instant) -> AdminResult<()> {
        let handshake = SaslHandshakeRequest { mechanism: mechanism.name().into() };
        let frame = self.send(ApiKey::SaslHandshake, 1, &handshake, deadline)?;
        check_error(frame.decode::<SaslHandshakeResponse<'_>>()?.error_code, None)
    }

    fn log_in_with_token(&mut self, source: &TokenSource, deadline: Instant) -> AdminResult<()> {
        let failed = |reason| AdminError::new(ErrorKind::Unauthenticated, format!("The login failed: {reason}"));
        let message = source.first_message().map_err(failed)?;
        self.choose_mechanism(Mechanism::OAuthBearer, deadline)?;
        self.take_steps(Step::with_oauth(message), deadline, failed).map_err(|error| match error.kind {
            ErrorKind::Unreachable => {
                let address = &self.address;
                let text = format!(
                    "The broker at {address} closed the connection during the OAuth login. It may have no signing keys \
                     yet; search its log for JWKS"
                );
                AdminError::new(ErrorKind::Unreachable, text)
            }
            _ => error,
        })
    }

    fn log_in(&mut self, password: &Password, deadline: Instant) -> AdminResult<()> {
        self.choose_mechanism(password.mechanism(), deadline)?;
        let first = Step::with_password(password, &Uuid(random_bytes()?).to_string());
        let unverified = format!(
            "SCRAM authentication failed: the broker at {} did not prove that it knows the password",
            self.address
        );
        self.take_steps(first, deadline, |_| AdminError::new(ErrorKind::Unauthenticated, unverified.clone()))
    }

    /// Completes a login. `failed` gets the reason if a step does not accept the broker's reply.
    fn take_steps(&mut self, first: Step, deadline: Instant, failed: impl Fn(String) -> AdminError) -> AdminResult<()> {
        let mut next = Some(first);
        while let Some(step) = next {
            let reply = self.token(step.message.clone(), deadline)?;
            next = step.advance(&reply).map_err(|error| failed(error.to_string()))?;
        }
        Ok(())
    }

    fn token(&mut self, token: Vec<u8>, deadline: Instant) -> AdminResult<Vec<u8>> {
        let (request, sent_at) = (SaslAuthenticateRequest { auth_bytes: token.into() }, now());
        let frame = self.send(ApiKey::SaslAuthenticate, 2, &request, deadline)?;
        let response: SaslAuthenticateResponse<'_> = frame.decode()?;
        check_error(response.error_code, response.error_message.as_deref())
            .map_err(|error| error.and("The credentials are those of --command-config"))?;
        let lifetime = u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        self.expires = lifetime.and_then(|ms| sent_at.checked_add(Duration::from_millis(ms / 2)));
        Ok(response.auth_bytes.to_vec())
    }

    /// Returns false if the broker has closed this idle connection, or is about to.
    pub(super) fn is_reusable(&self) -> bool {
        let stream = &self.transport.socket.stream;
        let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && stream.set_nonblocking(false).is_ok()
            && self.expires.is_none_or(|expires| now() < expires)
    }

    /// Returns the highest version of `api` within `wanted` that the broker supports.
    ///
    /// Corelog's own APIs are not advertised, and a broker closes the connection on an unknown key. They are therefore
    /// sent only to a broker that reports `corelog.version`.
    pub(super) fn negotiate(&self, api: ApiKey, wanted: &RangeInclusive<i16>) -> AdminResult<i16> {
        let unsupported = |reason: &str| {
            Err(AdminError::new(ErrorKind::Unsupported, format!("The broker at {} {reason}", self.address)))
        };
        if !api.is_kafka() {
            return match self.is_corelog {
                true => Ok(*wanted.end()),
                false => unsupported("is not a Corelog broker, and this operation needs Corelog"),
            };
        }
        let offered = self.apis.get(&api.code());
        let is_common =
            |version: &i16| offered.is_some_and(|it| it.contains(version)) && api.versions().contains(version);
        match wanted.clone().rev().find(is_common) {
            Some(version) => Ok(version),
            None => unsupported(&format!("does not support {} version {} or later", api.name(), wanted.start())),
        }
    }

    fn send<'a>(
        &mut self,
        api: ApiKey,
        version: i16,
        body: &impl Message<'a>,
        deadline: Instant,
    ) -> AdminResult<Frame> {
        self.send_within(api, version, body, deadline, &|_| Ok(()))
    }

    /// Sends a request and waits for its response. `reserve` gets the size of the response before it is read. After an
    /// error, the connection must not be used again.
    pub(super) fn send_within<'a>(
        &mut self,
        api: ApiKey,
        version: i16,
        body: &impl Message<'a>,
        deadline: Instant,
        reserve: &dyn Fn(usize) -> AdminResult<()>,
    ) -> AdminResult<Frame> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let (correlation_id, client_id) = (self.correlation_id, Some(self.tool.client_id().into()));
        let mut encoder = Encoder::frame();
        RequestHeader { api_key: api, api_version: version, correlation_id, client_id }.encode(&mut encoder);
        body.encode(&mut encoder, version);
        let encoded = encoder.finish();
        let request =
            encoded.map_err(|error| AdminError::invalid(format!("The request is invalid: {error}")))?.concat();
        self.transport.socket.deadline = deadline;
        let response = exchange(&mut self.transport, &request, reserve);
        let bytes = response.and_then(|bytes| match bytes.starts_with(&correlation_id.to_be_bytes()) {
            true => Ok(bytes),
            false => Err(io::Error::other("the correlation id is wrong")),
        });
        let bytes = bytes.map_err(|error| self.describe(&error))?;
        // A SASL listener responds to ApiVersions before the login.
        self.is_established |= api != ApiKey::ApiVersions;
        Ok(Frame { bytes, api, version })
    }

    fn describe(&self, error: &io::Error) -> AdminError {
        if let Some(rejected) = error.get_ref().and_then(|cause| cause.downcast_ref::<AdminError>()) {
            return rejected.clone();
        }
        let (address, is_tls) = (&self.address, error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>()));
        if error.get_ref().is_some_and(|cause| cause.is::<HttpPort>()) {
            return cannot_connect(address, error);
        }
        if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) {
            let flag = if self.tool == Tool::CommandLine { ", or raise --timeout" } else { "" };
            let remedy = format!("check that it and a majority of the controllers are running{flag}");
            return AdminError::new(
                ErrorKind::Timeout,
                format!("The broker at {address} did not respond in time; {remedy}"),
            );
        }
        let reason = match error.kind() {
            io::ErrorKind::UnexpectedEof => "the broker closed the connection".to_owned(),
            _ => describe_io_error(error),
        };
        let kind = if is_tls { ErrorKind::Unauthenticated } else { ErrorKind::Unreachable };
        let error = AdminError::new(kind, format!("No valid Kafka response from the broker at {address}: {reason}"));
        if self.is_established {
            error
        } else {
            self.tool.with_flag_remedy(error, "If the listener uses TLS or SASL, check --command-config")
        }
    }

    /// Returns true if the broker has served a request other than ApiVersions on this connection.
    pub(super) fn is_established(&self) -> bool {
        self.is_established
    }
}

/// Returns bytes from the system's secure random number generator.
pub(crate) fn random_bytes<const N: usize>() -> AdminResult<[u8; N]> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| AdminError::new(ErrorKind::Other, "The system random number generator failed"))?;
    Ok(bytes)
}

/// Opens a TCP connection to `HOST:PORT`.
pub(crate) fn connect(address: &str, deadline: Instant) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the host name resolves to no address"));
    for address in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, time_left(deadline)?.min(CONNECT_TIMEOUT)));
    }
    let stream = result?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[derive(Debug, thiserror::Error)]
#[error("{}", HTTP_PORT_ERROR)]
struct HttpPort;

fn exchange(stream: &mut Transport, request: &[u8], reserve: &dyn Fn(usize) -> AdminResult<()>) -> io::Result<Bytes> {
    stream.write_all(request)?;
    stream.flush()?;
    let (mut arrived, mut buffer, mut is_reserved) = (BytesMut::new(), vec![0; 64 << 10], false);
    loop {
        if arrived.starts_with(HTTP_RESPONSE) {
            return Err(io::Error::other(HttpPort));
        }
        if let Some(length) = arrived.first_chunk().filter(|_| !is_reserved).map(|it| u32::from_be_bytes(*it) as usize)
        {
            reserve(length).map_err(io::Error::other)?;
            arrived.reserve((length + size_of::<u32>()).min(MAX_PREALLOCATED_BYTES).saturating_sub(arrived.len()));
            is_reserved = true;
        }
        if let Some(frame) = next_frame(&mut arrived, MAX_RESPONSE_BYTES).map_err(io::Error::other)? {
            return Ok(frame);
        }
        match stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => arrived.extend_from_slice(&buffer[..read]),
            // A read with a timeout is not restarted after the process was suspended.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
