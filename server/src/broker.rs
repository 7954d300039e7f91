//! The broker on one core: what its connections and handlers share.
//!
//! The invariant: nothing in a [`Broker`] is shared with another core but what is `Send` and said so. It does not know
//! bytes or files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use engine::accounts::most_connections;
use engine::fetching::FetchSessions;
use engine::io::Io;
use engine::io::local::Bell;
use engine::limits::{
    CONNECTION_BYTES, CONNECTIONS_PER_CORE, OWN_DESCRIPTORS, TLS_CONNECTION_BYTES, log_descriptors, most_strangers,
};
use engine::metadata;
use engine::metadata::brokers::Endpoint;
use engine::metadata::configs::broker_configs::{BrokerValues, Settings};
use engine::metadata::image::MetadataImage;
use engine::node::{Core, NodeConfig};
use engine::protocol::MAX_ELEMENTS;
use engine::sharing::session::ShareSessions;
use engine::stats::CoreStats;

use crate::limits;
use crate::quota::{Accounts, QuotaManager};
use crate::security::audit::Audit;
use crate::security::authorizer::{Authorizer, Decisions};
use crate::security::lobby::Lobby;
use crate::security::node::Security;
use crate::unpacking::Half;

/// What the node is told at its start; the cores share it.
pub struct BrokerConfig {
    /// The engine's part.
    pub node: Arc<NodeConfig>,
    /// Its listeners, and whom they believe.
    pub security: Security,
    /// What the cores tell each other without messages.
    pub shared: Shared,
}

/// What the cores tell each other without messages.
#[derive(Debug, Default)]
pub struct Shared {
    /// Connections open on all cores.
    pub connections: AtomicUsize,
    /// Those of them that have come too fast, and wait to be closed.
    pub held_back: AtomicUsize,
    /// The same by the addresses that they are from.
    pub addresses: Mutex<BTreeMap<IpAddr, i64>>,
    /// Whether clients can connect.
    pub listening: AtomicBool,
    /// Whether the node has been asked to stop.
    pub stopping: AtomicBool,
    /// Whether it has stopped.
    pub stopped: AtomicBool,
    /// What clients under a quota have used.
    pub accounts: Arc<Mutex<Accounts>>,
    /// What each core counts, in the order of their starts.
    pub stats: Mutex<Vec<Arc<CoreStats>>>,
}

/// What the connections and handlers of one core share.
pub struct Broker {
    /// The engine on this core.
    pub core: Core,
    /// What the node was told.
    pub config: Arc<BrokerConfig>,
    /// The fetch sessions of this core's connections.
    pub fetch_sessions: RefCell<FetchSessions>,
    /// The share sessions of this core's connections.
    pub share_sessions: RefCell<ShareSessions>,
    /// Producer ids that this core may give out.
    pub producer_ids: RefCell<Range<i64>>,
    /// What of the configs every request asks for.
    pub limits: FixedLimits,
    /// Who may do what; `None` if everyone may do everything.
    pub authorizer: Option<Arc<Authorizer>>,
    /// What it has allowed of late.
    pub decisions: RefCell<Decisions>,
    /// Where it is written down what was refused and changed.
    pub audit: Audit,
    /// The connections whose clients are not known yet.
    pub lobby: Rc<Lobby>,
    /// How much clients use.
    pub quotas: Rc<QuotaManager>,
    /// Rings when the node stops.
    pub stopping: Bell,
    /// Rings when somebody waits for the memory of answers.
    pub wants_room: Bell,
    /// What large ListOffsets and DeleteRecords are unpacked into: they wait for logs, as long as a topic's owner likes.
    pub unpacked_for_logs: Half,
    /// What other large requests are.
    pub unpacked: Half,
}

/// Configs that change only by a restart, read once.
#[derive(Debug, Clone, Copy)]
pub struct FixedLimits {
    /// The largest request in bytes (`socket.request.max.bytes`).
    pub request_bytes: usize,
    /// The most elements of all arrays of a request, by `--memory`.
    pub request_elements: usize,
    /// The most bytes of a Fetch answer (`fetch.max.bytes`).
    pub fetch_bytes: usize,
    /// Whether consumers are sent to a follower in their rack (`replica.selector.class`).
    pub reads_by_rack: bool,
    /// When an idle connection is closed (`connections.max.idle.ms`); never if negative there.
    pub idle: Duration,
    /// Whether Metadata makes topics (`auto.create.topics.enable`).
    pub auto_create_topics: bool,
    /// Partitions in one answer to DescribeTopicPartitions (`max.request.partition.size.limit`).
    pub described_partitions: usize,
    /// Fetch sessions of the node (`max.incremental.fetch.session.cache.slots`).
    pub fetch_sessions: usize,
    /// Share sessions of the node (`group.share.max.share.sessions`).
    pub share_sessions: usize,
    /// Whether there are groups of the consumer protocol (`group.coordinator.rebalance.protocols`).
    pub consumer_groups: bool,
}

impl FixedLimits {
    fn new(values: &BrokerValues<'_>, memory_bytes: u64) -> FixedLimits {
        let size = |name| usize::try_from(values.number(name)).unwrap_or(0);
        let idle_ms = u64::try_from(values.number("connections.max.idle.ms")).unwrap_or(u64::MAX);
        FixedLimits {
            request_bytes: size("socket.request.max.bytes"),
            request_elements: limits::request_elements(memory_bytes).min(MAX_ELEMENTS),
            fetch_bytes: size("fetch.max.bytes"),
            reads_by_rack: values.text("replica.selector.class").is_some(),
            idle: Duration::from_millis(idle_ms),
            auto_create_topics: values.boolean("auto.create.topics.enable"),
            described_partitions: size("max.request.partition.size.limit"),
            fetch_sessions: size("max.incremental.fetch.session.cache.slots"),
            share_sessions: size("group.share.max.share.sessions"),
            consumer_groups: values
                .list("group.coordinator.rebalance.protocols")
                .any(|protocol| protocol == "consumer"),
        }
    }
}

impl Broker {
    /// That of a core that serves connections.
    pub fn new(core: Core, config: Arc<BrokerConfig>) -> Rc<Broker> {
        let image = core.image();
        let values = image.broker_values(&config.node.settings);
        let fixed = FixedLimits::new(&values, config.node.memory_bytes);
        let accounts = config.shared.accounts.clone();
        let quotas = Rc::new(QuotaManager::new(core.clone(), accounts, &values, config.node.memory_bytes));
        let authorizer = Authorizer::new(&values).map(Arc::new);
        let slots = fixed.fetch_sessions.div_ceil(config.node.serving_cores());
        let accounts = core.accounts().clone();
        let share_slots = fixed.share_sessions.div_ceil(config.node.serving_cores());
        Rc::new(Broker {
            decisions: RefCell::default(),
            audit: config.security.audit.another(),
            lobby: Lobby::new(core.io(), config.node.core_memory_bytes()),
            core,
            config,
            fetch_sessions: RefCell::new(FetchSessions::new(slots, limits::FETCH_SESSION_EVICTION, accounts.clone())),
            share_sessions: RefCell::new(ShareSessions::new(share_slots, accounts)),
            producer_ids: RefCell::new(0..0),
            limits: fixed,
            authorizer,
            quotas,
            stopping: Bell::default(),
            wants_room: Bell::default(),
            unpacked_for_logs: Half::default(),
            unpacked: Half::default(),
        })
    }

    /// The core's clock, chance, disk and net.
    pub fn io(&self) -> &Io {
        self.core.io()
    }

    /// The newest metadata that every core has applied.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.core.image()
    }

    /// The static configs under Kafka's names.
    pub fn settings(&self) -> &Settings {
        &self.config.node.settings
    }

    /// The most connections of the node: `max.connections`, which may change at any time, or fewer if there are not
    /// descriptors, memory or cores for so many.
    pub fn max_connections(&self) -> usize {
        let image = self.image();
        let most = image.broker_values(self.settings()).number("max.connections");
        let most = usize::try_from(most).unwrap_or(0);
        let cores = self.core.shards() + 1;
        let has_tls = self.config.security.listeners.iter().any(|listener| listener.tls.is_some());
        let of_core = most_connections(self.config.node.core_memory_bytes(), connection_bytes(has_tls));
        let most = most.min(self.config.node.serving_cores() * of_core.min(CONNECTIONS_PER_CORE));
        // Each shard has two connections to each broker, and so has the metadata core.
        let of_nodes = |all| {
            if self.config.node.cluster.is_some() { most_strangers(all) + 2 * cores * image.brokers.len() } else { 0 }
        };
        most.min(
            self.config.node.descriptors.map_or(usize::MAX, |all| connection_descriptors(all, cores, of_nodes(all))),
        )
    }

    /// Where the clients of that listener reach the broker of that id, if it counts as alive.
    pub fn endpoint<'i>(image: &'i MetadataImage, id: i32, listener: &str) -> Option<&'i Endpoint> {
        Broker::last_endpoint(image, id, listener).filter(|_| !image.is_fenced(id))
    }

    /// Where they did when it last registered.
    pub fn last_endpoint<'i>(image: &'i MetadataImage, id: i32, listener: &str) -> Option<&'i Endpoint> {
        image.brokers.get(&id)?.endpoints.iter().find(|endpoint| endpoint.listener == listener)
    }

    /// All brokers that they can reach.
    pub fn reachable<'i>(
        image: &'i MetadataImage,
        listener: &str,
    ) -> impl Iterator<Item = (&'i metadata::brokers::Broker, &'i Endpoint)> {
        image
            .brokers
            .values()
            .filter_map(move |broker| Some((&**broker, Broker::endpoint(image, broker.id, listener)?)))
    }

    /// This broker's id.
    pub fn node_id(&self) -> i32 {
        self.config.node.node_id
    }

    /// Whether the node has been asked to stop.
    pub fn is_stopping(&self) -> bool {
        self.config.shared.stopping.load(Ordering::Relaxed)
    }
}

/// What an idle connection takes, in bytes.
pub fn connection_bytes(has_tls: bool) -> usize {
    if has_tls { TLS_CONNECTION_BYTES } else { CONNECTION_BYTES }
}

/// Descriptors for connections, of all that the process has: what its cores, the log and other nodes leave. A broker with too few for
/// all of them still serves some.
fn connection_descriptors(all: usize, cores: usize, of_nodes: usize) -> usize {
    let others = log_descriptors(all) + OWN_DESCRIPTORS * (1 + cores) + of_nodes;
    all.saturating_sub(others).max(limits::LEAST_CONNECTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_descriptors_to_the_log_and_the_cores() {
        assert_eq!(connection_descriptors(1024, 3, 34), 512 - 64 - 34);
        assert_eq!(connection_descriptors(64, 3, 0), limits::LEAST_CONNECTIONS);
        assert!(connection_descriptors(1 << 20, 65, 0) > 500_000);
    }
}
