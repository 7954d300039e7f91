//! A minimal blocking client for Kafka's admin APIs. Errors are messages for the operator.

pub(crate) mod credentials;

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use bytes::BytesMut;
use engine::metadata::brokers::address;
use engine::metadata::features::CORELOG_VERSION;
use engine::node::remote_admin::RemoteRequest;
use engine::protocol::messages::add_raft_voter::{AddRaftVoterRequest, Listener};
use engine::protocol::messages::api_versions::ApiVersionsRequest;
use engine::protocol::messages::corelog_remote_storage::CorelogRemoteStorageRequest;
use engine::protocol::messages::describe_cluster::DescribeClusterRequest;
use engine::protocol::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, ReplicaState, RequestPartitionData, RequestTopicData,
};
use engine::protocol::messages::remove_raft_voter::RemoveRaftVoterRequest;
use engine::protocol::messages::sasl_authenticate::SaslAuthenticateRequest;
use engine::protocol::messages::sasl_handshake::SaslHandshakeRequest;
use engine::protocol::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use engine::protocol::{Decoder, ErrorCode, Message, Request, ResponseHeader, Uuid, next_frame, request_frame};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde::de::DeserializeOwned;

use self::credentials::{Credentials, Password};
use crate::config::host_and_port;
use crate::handlers::api_versions::CORELOG_SOFTWARE_NAME;
use crate::handlers::quorum::METADATA_TOPIC;
use crate::security::sasl::Mechanism;
use crate::security::sasl::scram::Login;
use crate::security::tls::describe_io_error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the admin client waits for a broker's response. The broker may itself be waiting for the controller, so
/// this is longer than the broker's timeout for that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: usize = 1 << 30;
/// A node is reported as down if the active controller has not heard from it for this many milliseconds, according to
/// the timestamps in the DescribeQuorum response.
const UNRESPONSIVE_AFTER_MS: i64 = 2_000;

/// An admin connection to one broker.
pub(crate) struct Admin {
    address: String,
    stream: Box<dyn Duplex>,
}

trait Duplex: Read + Write {}
impl<T: Read + Write> Duplex for T {}

/// The state of the metadata quorum, as reported by the active controller.
pub(crate) struct Quorum {
    pub leader: i32,
    pub term: i32,
    /// The high watermark of the metadata log: one past the last committed offset.
    pub end_offset: i64,
    pub nodes: Vec<QuorumNode>,
}

/// A member of the metadata quorum, either a voter or a non-voting observer. Its node id and directory id together
/// identify it.
pub(crate) struct QuorumNode {
    pub id: i32,
    pub directory_id: Uuid,
    pub is_voter: bool,
    pub is_responsive: bool,
    /// One past the last metadata offset that the node has applied.
    pub end_offset: i64,
    /// The address at which other nodes reach this node. It is reported only for voters of the metadata quorum, so it
    /// is `None` for observers.
    pub address: Option<String>,
}

/// The levels of the feature `corelog.version`, as reported by one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Versions {
    /// The cluster's finalized level.
    pub finalized: i16,
    /// The highest level that the node supports.
    pub max: i16,
}

impl Quorum {
    pub(crate) fn voter(&self, id: i32) -> Option<&QuorumNode> {
        self.nodes.iter().find(|node| node.id == id && node.is_voter)
    }

    /// Returns node `id` if it is a non-voting member of the metadata quorum and is responsive.
    ///
    /// A node whose disk was replaced may be listed twice, under its old and its new directory id. The old entry is
    /// unresponsive, so it is never returned.
    pub(crate) fn observer(&self, id: i32) -> Option<&QuorumNode> {
        self.nodes.iter().find(|node| node.id == id && !node.is_voter && node.is_responsive)
    }

    fn from_response(response: &DescribeQuorumResponse<'_>) -> Result<Quorum, String> {
        check_error(response.error_code, response.error_message.as_deref())?;
        let state = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .next()
            .ok_or("The DescribeQuorum response contains no quorum state.")?;
        check_error(state.error_code, state.error_message.as_deref())?;
        let now_ms = state.current_voters.iter().map(|it| it.last_fetch_timestamp).max().unwrap_or(0);
        let address = |id| {
            let listener = response.nodes.iter().find(|node| node.node_id == id)?.listeners.first()?;
            Some(address(&listener.host, listener.port))
        };
        let node = |it: &ReplicaState, is_voter| QuorumNode {
            id: it.replica_id,
            directory_id: it.replica_directory_id,
            is_voter,
            is_responsive: it.last_fetch_timestamp >= 0 && now_ms - it.last_fetch_timestamp < UNRESPONSIVE_AFTER_MS,
            end_offset: it.log_end_offset,
            address: address(it.replica_id),
        };
        let voters = state.current_voters.iter().map(|it| node(it, true));
        let nodes = voters.chain(state.observers.iter().map(|it| node(it, false))).collect();
        Ok(Quorum { leader: state.leader_id, term: state.leader_epoch, end_offset: state.high_watermark, nodes })
    }
}

impl Admin {
    /// Connects and authenticates to the first responsive broker in `addresses`.
    pub(crate) fn connect(addresses: &[String], credentials: &Credentials) -> Result<Admin, String> {
        let mut failures = Vec::new();
        for (number, address) in addresses.iter().enumerate() {
            // The kernel accepts connections for a hung broker, so only a response shows that the broker is usable.
            let has_alternative = number + 1 < addresses.len();
            let connect = |timeout| match open(address, credentials, timeout) {
                Ok(stream) => Ok(Admin { address: address.clone(), stream }),
                Err(error) => Err(format!("{address}: {error}")),
            };
            let probed = match has_alternative {
                true => connect(CONNECT_TIMEOUT).and_then(|mut admin| admin.versions()).map(drop),
                false => Ok(()),
            };
            match probed.and_then(|()| connect(RESPONSE_TIMEOUT)) {
                Ok(mut admin) => {
                    return credentials.sasl.iter().try_for_each(|password| admin.log_in(password)).map(|()| admin);
                }
                Err(error) => failures.push(error),
            }
        }
        Err(format!("Cannot connect to any broker ({}); check --bootstrap-server.", failures.join("; ")))
    }

    fn log_in(&mut self, Password { mechanism, user, password, is_token }: &Password) -> Result<(), String> {
        self.send(&SaslHandshakeRequest { mechanism: mechanism.name().into() }, 1, |response| {
            check_error(response.error_code, None)
        })?;
        let Mechanism::Scram(mechanism) = *mechanism else {
            return self.token(format!("\0{user}\0{password}").into()).map(drop);
        };
        let mut nonce = [0; 16];
        aws_lc_rs::rand::fill(&mut nonce).map_err(|_| "The system random number generator failed.")?;
        let login = Login::new(mechanism, user, *is_token, &Uuid(nonce).to_string());
        let unverified = format!(
            "SCRAM authentication failed: the broker at {} did not prove that it knows the password.",
            self.address
        );
        let (last, verifier) = login.last(&self.token(login.first())?, password).ok_or(&unverified)?;
        if self.token(last)? == verifier { Ok(()) } else { Err(unverified) }
    }

    fn token(&mut self, token: Vec<u8>) -> Result<Vec<u8>, String> {
        self.send(&SaslAuthenticateRequest { auth_bytes: token.into() }, 2, |response| {
            check_error(response.error_code, response.error_message.as_deref()).map(|()| response.auth_bytes.to_vec())
        })
    }

    /// Sends `request`, waits for the response and converts it with `read`.
    pub(crate) fn send<'a, R: Request<'a>, T>(
        &mut self,
        request: &R,
        version: i16,
        read: impl FnOnce(R::Response<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let frame = request_frame(version, 0, Some("corelog"), request).map_err(|error| error.to_string())?;
        let response = self.exchange(&frame.concat());
        let failed = |error: &dyn std::fmt::Display| {
            format!(
                "No valid Kafka response from the broker at {}: {error}. If the listener uses TLS or SASL, check \
                 --command-config.",
                self.address
            )
        };
        let response = response.map_err(|error| failed(&describe_io_error(&error)))?;
        // The metadata of a large cluster has more elements than a request may have.
        let mut decoder = Decoder::with_max_elements(&response, usize::MAX);
        ResponseHeader::decode(&mut decoder, R::API_KEY, version).map_err(|error| failed(&error))?;
        read(Message::decode(&mut decoder, version).map_err(|error| failed(&error))?)
    }

    fn exchange(&mut self, request: &[u8]) -> io::Result<bytes::Bytes> {
        self.stream.write_all(request)?;
        let (mut arrived, mut buffer) = (BytesMut::new(), [0; 16 << 10]);
        loop {
            if let Some(frame) = next_frame(&mut arrived, MAX_RESPONSE_BYTES).map_err(io::Error::other)? {
                return Ok(frame);
            }
            match self.stream.read(&mut buffer)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => arrived.extend_from_slice(&buffer[..read]),
            }
        }
    }

    /// Returns the id and the address of each unfenced broker.
    pub(crate) fn brokers(&mut self) -> Result<Vec<(i32, String)>, String> {
        self.send(&DescribeClusterRequest::default(), 1, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            Ok(response.brokers.iter().map(|broker| (broker.broker_id, address(&broker.host, broker.port))).collect())
        })
    }

    /// Performs one step of a `corelog remote` command. `T` is the type that the variant of `request` names.
    pub(crate) fn remote<T: DeserializeOwned>(&mut self, request: &RemoteRequest) -> Result<T, String> {
        let body = serde_json::to_vec(request).expect("the request is serializable as JSON").into();
        self.send(&CorelogRemoteStorageRequest { body }, 0, |response| {
            check_error(response.error_code, response.error_message.as_deref())?;
            serde_json::from_slice(&response.body)
                .map_err(|error| format!("The broker's response is not understood: {error}"))
        })
    }

    pub(crate) fn quorum(&mut self) -> Result<Quorum, String> {
        let partitions = vec![RequestPartitionData { partition_index: 0 }];
        let topics = vec![RequestTopicData { topic_name: METADATA_TOPIC.into(), partitions }];
        self.send(&DescribeQuorumRequest { topics }, 2, |response| Quorum::from_response(&response))
    }

    /// Returns the connected node's versions, or `None` if it does not know the feature, as with Apache Kafka.
    pub(crate) fn versions(&mut self) -> Result<Option<Versions>, String> {
        let request = ApiVersionsRequest {
            client_software_name: CORELOG_SOFTWARE_NAME.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        self.send(&request, 3, |response| {
            check_error(response.error_code, None)?;
            let finalized = response.finalized_features.iter().find(|it| &*it.name == CORELOG_VERSION);
            let supported = response.supported_features.iter().find(|it| &*it.name == CORELOG_VERSION);
            Ok(finalized
                .zip(supported)
                .map(|(it, own)| Versions { finalized: it.max_version_level, max: own.max_version }))
        })
    }

    /// Sends UpdateFeatures to finalize `corelog.version` at `level`, or only to check that the controller would.
    pub(crate) fn finalize_version(&mut self, level: i16, validate_only: bool) -> Result<(), String> {
        let update =
            FeatureUpdateKey { feature: CORELOG_VERSION.into(), max_version_level: level, ..Default::default() };
        let timeout_ms = RESPONSE_TIMEOUT.as_millis() as i32;
        let request = UpdateFeaturesRequest { timeout_ms, feature_updates: vec![update], validate_only };
        self.send(&request, 2, |response| check_error(response.error_code, response.error_message.as_deref()))
    }

    /// Sends AddRaftVoter. Without `address`, the controller uses the address from the node's broker registration.
    pub(crate) fn add_voter(&mut self, node: &QuorumNode, address: Option<&str>) -> Result<(), String> {
        let parse = |address| host_and_port(address).ok_or(format!("The address {address} is not HOST:PORT."));
        let listener = |(host, port): (String, u16)| Listener { name: "CONTROLLER".into(), host: host.into(), port };
        let request = AddRaftVoterRequest {
            cluster_id: None,
            timeout_ms: RESPONSE_TIMEOUT.as_millis() as i32,
            voter_id: node.id,
            voter_directory_id: node.directory_id,
            listeners: address.map(parse).transpose()?.into_iter().map(listener).collect(),
            ..Default::default()
        };
        self.send(&request, 0, |response| check_error(response.error_code, response.error_message.as_deref()))
    }

    pub(crate) fn remove_voter(&mut self, node: &QuorumNode) -> Result<(), String> {
        let request =
            RemoveRaftVoterRequest { cluster_id: None, voter_id: node.id, voter_directory_id: node.directory_id };
        self.send(&request, 0, |response| check_error(response.error_code, response.error_message.as_deref()))
    }
}

fn open(address: &str, credentials: &Credentials, timeout: Duration) -> io::Result<Box<dyn Duplex>> {
    let mut result = Err(io::Error::other("the host name resolves to no address"));
    for address in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let stream = result?;
    stream.set_read_timeout(Some(timeout))?;
    let Some(config) = &credentials.tls else { return Ok(Box::new(stream)) };
    let name = ServerName::try_from(host_and_port(address).unwrap_or_default().0).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(ClientConnection::new(config.clone(), name).map_err(io::Error::other)?, stream)))
}

pub(crate) fn check_error(code: i16, message: Option<&str>) -> Result<(), String> {
    let name = || {
        format!("The broker returned error {}.", ErrorCode::from_code(code).map_or("an unknown error", ErrorCode::name))
    };
    if code == 0 { Ok(()) } else { Err(message.filter(|message| !message.is_empty()).map_or_else(name, str::to_owned)) }
}
