//! The brokers of the cluster: each as it registered at its last start, and whether it counts as alive.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::protocol::Uuid;

/// The name of the listener by which nodes reach each other.
pub const CLUSTER_LISTENER: &str = "CLUSTER";

/// The name of the listener for `bootstrap.controllers`.
pub const CONTROLLER_LISTENER: &str = "CONTROLLER";

/// As what clients reach a node; the numbers are those of DescribeCluster (KIP-919).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndpointType {
    /// It serves all APIs.
    Broker = 1,
    /// It serves those that the controller answers, and names no topics.
    Controller = 2,
}

/// What a voter or a broker has last said of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Profile {
    /// The levels of each feature that its build supports.
    pub features: BTreeMap<String, RangeInclusive<i16>>,
    /// Where clients reach it as a controller, if anywhere.
    pub controller_endpoint: Option<Endpoint>,
    /// Of a broker: a number on its disk, which grows while it runs. A disk with a smaller one is an older copy.
    pub age: u64,
    /// The minimum ISR sizes in the node's static configuration, by setting name.
    pub static_min_isr: BTreeMap<String, i16>,
}

impl Profile {
    /// Whether it can run with that level. Level 0 is to be without the feature.
    pub fn supports(&self, feature: &str, level: i16) -> bool {
        self.features.get(feature).map_or(level == 0, |levels| levels.contains(&level))
    }
}

/// A voter of the metadata quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    /// The data directory that has its log: with another one its node has no vote.
    pub directory_id: Uuid,
    /// Where other nodes reach it, as `HOST:PORT`.
    pub address: String,
}

/// Where clients reach a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The listener's name.
    pub listener: String,
    /// The host that clients are told to connect to.
    pub host: String,
    /// Its port.
    pub port: u16,
}

impl Endpoint {
    /// As `HOST:PORT`.
    pub fn address(&self) -> String {
        address(&self.host, self.port)
    }
}

/// As `HOST:PORT`; an address of IPv6 stands in brackets.
pub fn address(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Broker {
    /// Its id.
    pub id: i32,
    /// Another one at each start.
    pub incarnation: Uuid,
    /// One for each listener.
    pub endpoints: Vec<Endpoint>,
    /// Where it stands (`broker.rack`).
    pub rack: Option<String>,
    /// How many cores its partitions are dealt out to.
    pub shards: u32,
    /// Above the offset of every image without this registration; 0 of a broker that is alone.
    pub epoch: i64,
    /// The ids of its data directories; none of a broker that is alone.
    pub directories: Vec<Uuid>,
    /// What changes while it runs.
    pub standing: Standing,
}

impl Broker {
    /// Where other nodes reach it; `None` if it is alone.
    pub fn cluster_address(&self) -> Option<String> {
        self.endpoints.iter().find(|endpoint| endpoint.listener == CLUSTER_LISTENER).map(Endpoint::address)
    }
}

/// What the controller holds of a broker's life.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standing {
    /// Why it may neither be elected nor join an ISR, if so.
    pub fence: Option<Fence>,
    /// It was heard again after its ports had refused connections, as behind a firewall that rejects. Until it restarts only its
    /// lease tells that it is dead.
    pub outlived_refusal: bool,
}

/// Why a broker is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// It has registered, and has not said yet that it is ready.
    Starting = 1,
    /// Its lease has run out.
    Silent = 2,
    /// Its ports refuse connections.
    Refused = 3,
    /// Another process has its data directory now.
    Restarted = 4,
    /// It is about to stop.
    Stopping = 5,
}

impl Fence {
    /// That of a number in a record.
    pub(super) fn from_code(code: u8) -> Option<Fence> {
        let all = [Fence::Starting, Fence::Silent, Fence::Refused, Fence::Restarted, Fence::Stopping];
        all.into_iter().find(|fence| *fence as u8 == code)
    }
}
