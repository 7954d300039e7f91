//! Metadata about the cluster's nodes: broker registrations, fencing status and quorum voters.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use engine_runtime::link::field::{fields, variants};
use wire::protocol::Uuid;

/// The name of the listener for traffic between nodes.
pub const CLUSTER_LISTENER: &str = "CLUSTER";

/// The name of the listener for `bootstrap.controllers`.
pub const CONTROLLER_LISTENER: &str = "CONTROLLER";

/// The role in which a node serves clients. The discriminants are DescribeCluster's codes (KIP-919).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointType {
    /// A broker endpoint, which serves all APIs.
    Broker = 1,
    /// A controller endpoint, which serves only controller APIs and lists no topics.
    Controller = 2,
}

/// The information that a voter or broker last reported about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The range of levels that the node's build supports, by feature name.
    pub features: BTreeMap<String, RangeInclusive<i16>>,
    /// The node's controller endpoint for clients, if it has one.
    pub controller_endpoint: Option<Endpoint>,
    /// A counter used to detect that the broker's disk was restored from an older copy. A running broker periodically
    /// increments the counter on its disk and reports it here. A disk with a lower value than this is therefore out of
    /// date.
    pub disk_generation: u64,
    /// The minimum ISR sizes in the node's static configuration, by setting name.
    pub static_min_isr: BTreeMap<String, i16>,
}
fields!(NodeInfo { features, controller_endpoint, disk_generation, static_min_isr });

impl NodeInfo {
    /// Returns true if the node supports `feature` at `level`. An unknown feature is supported only at level 0
    /// (disabled).
    pub fn supports(&self, feature: &str, level: i16) -> bool {
        self.features.get(feature).map_or(level == 0, |levels| levels.contains(&level))
    }
}

/// A voter of the metadata quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    /// The id of the data directory that holds the voter's log. The node cannot vote with any other directory.
    pub directory_id: Uuid,
    /// The address at which other nodes reach the voter, as `HOST:PORT`.
    pub address: String,
}
fields!(Voter { directory_id, address });

/// The advertised address of one listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The listener's name.
    pub listener: String,
    /// The advertised host name or IP address.
    pub host: String,
    /// The advertised port.
    pub port: u16,
}
fields!(Endpoint { listener, host, port });

impl Endpoint {
    /// Formats the endpoint as `HOST:PORT`.
    pub fn address(&self) -> String {
        address(&self.host, self.port)
    }
}

/// Formats `HOST:PORT`, with an IPv6 address in brackets.
pub fn address(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A broker's registration and current status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Broker {
    /// The broker id.
    pub id: i32,
    /// Identifies the broker process. Changes on every start.
    pub incarnation: Uuid,
    /// The advertised endpoint of each listener.
    pub endpoints: Vec<Endpoint>,
    /// The broker's rack (`broker.rack`).
    pub rack: Option<String>,
    /// The number of shards (cores) over which the broker distributes its partitions.
    pub shards: u32,
    /// The broker epoch, which identifies this registration. It is greater than the offset of every earlier record in
    /// the metadata log. Always 0 in single-node mode.
    pub epoch: i64,
    /// The ids of the broker's data directories. Empty in single-node mode.
    pub directories: Vec<Uuid>,
    /// The data directories that may hold partitions, in the order of the broker's configuration.
    pub log_dirs: Vec<super::cordon::LogDir>,
    /// The fencing status, which changes while the broker runs.
    pub status: BrokerStatus,
}
fields!(Broker { id, incarnation, endpoints, rack, shards, epoch, directories, log_dirs, status });

impl Broker {
    /// Returns the address at which other nodes reach the broker, or `None` in single-node mode.
    pub fn cluster_address(&self) -> Option<String> {
        self.endpoints.iter().find(|endpoint| endpoint.listener == CLUSTER_LISTENER).map(Endpoint::address)
    }
}

/// The controller's view of a broker's liveness.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BrokerStatus {
    /// The reason why the broker is fenced, or `None`. A fenced broker cannot be elected or join an ISR.
    pub fence: Option<FenceReason>,
    /// True if the broker turned out to be alive although its ports refused connections, for example because of a
    /// firewall.
    ///
    /// The controller normally takes refused connections as a sign that a broker has failed. For this broker it relies
    /// only on missed heartbeats, until the broker restarts.
    pub survived_connection_refused: bool,
}
fields!(BrokerStatus { fence, survived_connection_refused });

/// Why a broker is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceReason {
    /// The broker has registered but has not reported that it is ready.
    Starting = 1,
    /// The broker sent no heartbeat within the timeout.
    Unresponsive = 2,
    /// The broker's ports refuse connections.
    ConnectionRefused = 3,
    /// The broker has restarted: a new process now uses its data directory.
    Restarted = 4,
    /// The broker is in controlled shutdown.
    Stopping = 5,
}
variants!(FenceReason { 1 => Starting, 2 => Unresponsive, 3 => ConnectionRefused, 4 => Restarted, 5 => Stopping });
