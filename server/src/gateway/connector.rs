//! Opens connections to the brokers for one [`Caller`].
//!
//! The own broker is reached through a socket pair, and the others through their inter-node ports. Client listeners
//! would not do: they cannot be given a browser's certificate or address, and their advertised names need not be
//! reachable from inside the cluster.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use corelog_broker::broker::BrokerConfig;
use corelog_broker::http_memory::Charge;
use corelog_broker::security::caller::{self, Admission, Caller, MAX_MESSAGE_BYTES};
use engine::node::{Message, Origin};
use engine_metadata::features;
use engine_runtime::io::DetachedStream;
use engine_runtime::io::mailbox::ExternalSender;
use engine_runtime::link::connection::{Channel, Greeting, Preamble};
use engine_runtime::link::frame::{HEADER_BYTES, Header};
use engine_runtime::version::VersionOffer;

use crate::admin::connection::{Connection, Connector, Tool, Transport, cannot_connect, connect};
use crate::admin::{AdminError, AdminResult, ErrorKind};

/// Connections are kept open between requests while they use at most the descriptor limit divided by this number.
const DESCRIPTOR_DIVISOR: usize = 32;
const MAX_KEPT_CONNECTIONS: usize = 1_024;
/// The memory of an idle connection with TLS.
const CONNECTION_BYTES: usize = 32 << 10;

/// The range of the rate at which a search reads.
const MAX_SEARCH_BYTES_PER_S: f64 = (32 << 20) as f64;
const MIN_SEARCH_BYTES_PER_S: f64 = (4 << 20) as f64;
/// The load of the busiest core at which a search would have no rate left.
const SEARCH_BUSY_SHARE: f64 = 0.2;
/// Below this traffic of producers, the load is not theirs, and may be that of the search itself.
const MIN_PRODUCE_BYTES_PER_S: f64 = (256 << 10) as f64;

/// The node to which the HTTP API belongs.
pub(crate) struct LocalNode {
    pub config: Arc<BrokerConfig>,
    cores: ExternalSender<Message>,
    next_core: AtomicUsize,
    /// The open connections of all callers.
    connections: AtomicUsize,
    /// The number of open connections to the own broker, by the address of the caller.
    own_connections: Mutex<BTreeMap<IpAddr, i64>>,
}

impl LocalNode {
    pub(crate) fn new(config: Arc<BrokerConfig>, cores: ExternalSender<Message>) -> LocalNode {
        LocalNode {
            config,
            cores,
            next_core: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            own_connections: Mutex::default(),
        }
    }

    /// Returns the number of connections from `address` to this broker, without those that this node's API has opened.
    pub(crate) fn direct_connections(&self, address: IpAddr) -> i64 {
        let own = self.own_connections().get(&address).copied().unwrap_or(0);
        let all = self.config.shared.connections_by_ip.lock().expect("the connection count lock is not poisoned");
        all.get(&address).copied().unwrap_or(0) - own
    }

    fn own_connections(&self) -> MutexGuard<'_, BTreeMap<IpAddr, i64>> {
        self.own_connections.lock().expect("the lock of the API's connections is not poisoned")
    }

    /// Returns true once the cores accept connections. Before that, they must not get any message.
    pub(crate) fn is_serving(&self) -> bool {
        self.config.shared.listening.load(Ordering::Acquire)
    }

    /// Makes core 0 publish the current metadata soon.
    pub(crate) fn refresh_image(&self) {
        if self.is_serving() {
            self.cores.send(0, Message::Signal);
        }
    }

    /// Makes the serving cores read the memory use of the HTTP server.
    pub(crate) fn signal_serving_cores(&self) {
        if self.is_serving() {
            (0..self.config.node.serving_cores()).for_each(|core| self.cores.send(core, Message::Signal));
        }
    }

    /// Returns the rate at which a search may read. Reading old records delays the flushes of producers, so the rate falls
    /// as they load this node, which stands for the cluster.
    pub(crate) fn search_bytes_per_s(&self) -> f64 {
        let usage = self.config.shared.usage();
        let load = if usage.rates.bytes_in_per_s < MIN_PRODUCE_BYTES_PER_S { 0.0 } else { usage.max_busy_share };
        (MAX_SEARCH_BYTES_PER_S * (1.0 - load / SEARCH_BUSY_SHARE)).max(MIN_SEARCH_BYTES_PER_S)
    }

    /// Returns the address under which the admin client knows this node.
    pub(crate) fn address(&self) -> String {
        address_of(self.config.node.node_id)
    }

    fn connect_locally(&self, deadline: Instant) -> io::Result<Transport> {
        assert!(self.is_serving(), "the HTTP API must reject requests while the node starts");
        let (own, other) = UnixStream::pair()?;
        let core = self.next_core.fetch_add(1, Ordering::Relaxed) % self.config.node.serving_cores();
        self.cores
            .send(core, Message::Connection(DetachedStream::local(other), Origin::Gateway(self.config.node.node_id)));
        // The transport uses only calls that work on every stream socket.
        Ok(Transport::new(TcpStream::from(OwnedFd::from(own)), None, deadline))
    }

    /// Connects to the inter-node port of broker `id`, and performs the handshake of
    /// [`engine_runtime::link::connection`].
    fn connect_to_node(&self, id: i32, deadline: Instant) -> AdminResult<Transport> {
        let (node, shared, image) = (&self.config.node, &self.config.shared, self.config.shared.image());
        let failed = |error: io::Error| cannot_connect(&address_of(id), &error);
        let address = image.brokers.get(&id).and_then(|broker| broker.cluster_address());
        let (Some(address), Some(cluster), Some(sender)) = (address, &node.cluster, shared.link_identity.get()) else {
            return Err(failed(io::Error::other("it is not registered")));
        };
        let offer = VersionOffer::new(features::version(&image), node.settings.max_version());
        let opening = Greeting { sender: *sender, offer }.opening(Preamble { to: id, channel: Channel::Gateway });
        let opening = opening.expect("every version has this channel");
        let open = || {
            let tls = cluster.trust.client_session(&address)?;
            let mut transport = Transport::new(connect(&address, deadline)?, tls, deadline);
            if let Some(certificate) = transport.handshake()? {
                cluster.trust.check_node(&certificate).map_err(io::Error::other)?;
            }
            transport.write_all(&opening.concat())?;
            transport.flush()?;
            let mut header = [0; HEADER_BYTES];
            transport.read_exact(&mut header)?;
            let peer = Header::parse(&header, 0).map_err(io::Error::other)?.sender;
            match (peer.cluster_id, peer.node_id) == (sender.cluster_id, id) {
                true => Ok(transport),
                false => Err(io::Error::other("another node has its address")),
            }
        };
        open().map_err(failed)
    }
}

fn address_of(id: i32) -> String {
    format!("node {id}")
}

/// Counts an open connection until it is dropped.
struct OpenConnection {
    node: Arc<LocalNode>,
    /// The address of the caller, if the connection is to the own broker.
    own_caller: Option<IpAddr>,
    _memory: Charge,
}

impl OpenConnection {
    fn new(node: Arc<LocalNode>, own_caller: Option<IpAddr>) -> OpenConnection {
        own_caller.into_iter().for_each(|address| *node.own_connections().entry(address).or_default() += 1);
        node.connections.fetch_add(1, Ordering::Relaxed);
        let memory = node.config.shared.http_memory.empty_charge();
        memory.force_grow(CONNECTION_BYTES);
        OpenConnection { node, own_caller, _memory: memory }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.node.connections.fetch_sub(1, Ordering::Relaxed);
        if let Some(address) = self.own_caller {
            let mut counts = self.node.own_connections();
            let others = counts.remove(&address).filter(|count| *count > 1);
            counts.extend(others.map(|count| (address, count - 1)));
        }
    }
}

/// The [`Connector`] of one caller.
pub(crate) struct CallerConnector {
    pub node: Arc<LocalNode>,
    pub caller: Caller,
}

impl CallerConnector {
    fn introduce(&self, transport: &mut Transport) -> io::Result<Admission> {
        transport.write_all(&caller::encode(&self.caller))?;
        transport.flush()?;
        let mut length = [0; size_of::<u32>()];
        transport.read_exact(&mut length)?;
        let mut reply = vec![0; (u32::from_be_bytes(length) as usize).min(MAX_MESSAGE_BYTES)];
        transport.read_exact(&mut reply)?;
        Ok(serde_json::from_slice(&reply)?)
    }
}

impl Connector for CallerConnector {
    fn address_of(&self, id: i32, _: &str, _: i32) -> String {
        address_of(id)
    }

    fn connect(&self, address: &str, deadline: Instant) -> AdminResult<Connection> {
        let id =
            address.strip_prefix("node ").and_then(|id| id.parse().ok()).expect("the address comes from address_of");
        let failed = |error: io::Error| cannot_connect(address, &error);
        let is_own = id == self.node.config.node.node_id;
        let mut transport = match is_own {
            true => self.node.connect_locally(deadline).map_err(failed)?,
            false => self.node.connect_to_node(id, deadline)?,
        };
        match self.introduce(&mut transport).map_err(failed)? {
            Admission::Admitted => {}
            Admission::Denied(reason) => return Err(AdminError::new(ErrorKind::Denied, reason)),
            Admission::Unavailable(reason) => return Err(AdminError::new(ErrorKind::Unreachable, reason)),
        }
        let open = OpenConnection::new(self.node.clone(), is_own.then(|| self.caller.peer.ip()));
        Connection::open(address, transport, Tool::Http, Some(Box::new(open)))
    }

    fn keeps_idle(&self) -> bool {
        let config = &self.node.config;
        let by_descriptors = config.node.descriptors.map_or(usize::MAX, |all| all / DESCRIPTOR_DIVISOR);
        let by_memory = config.shared.http_memory.limit() / 8 / CONNECTION_BYTES;
        self.node.connections.load(Ordering::Relaxed) <= by_descriptors.min(by_memory).min(MAX_KEPT_CONNECTIONS)
    }

    fn tool(&self) -> Tool {
        Tool::Http
    }
}
