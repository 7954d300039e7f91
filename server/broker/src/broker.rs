//! Per-core broker state, shared by that core's connections and request handlers.
//!
//! Invariant: a [`Broker`] shares with other cores only values that are `Send` and documented as shared. This module
//! knows nothing of the wire format or of files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use engine::node::remote_admin::RemoteAdmin;
use engine::node::{Core, NodeConfig};
use engine_coordinator::sharing::session::ShareSessions;
use engine_metadata::brokers::Endpoint;
use engine_metadata::configs::broker_configs::{BrokerValues, Settings};
use engine_metadata::image::LocalImage;
use engine_metadata::image::MetadataImage;
use engine_metadata::slots::Role;
use engine_runtime::io::Io;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::{
    CONNECTION_BYTES, CONNECTIONS_PER_CORE, RUNTIME_DESCRIPTORS, TLS_CONNECTION_BYTES, log_descriptors,
    max_unauthenticated_peers,
};
use engine_runtime::link::frame::Sender;
use engine_runtime::memory::max_connections;
use engine_runtime::memory::{Class as Memory, SpareMemory};
use engine_runtime::stats::CoreStats;
use engine_storage::shard::SubjectIds;
use wire::protocol::MAX_ELEMENTS;

use crate::core_chooser::CoreChooser;
use crate::drain::ExitHolds;
use crate::http_memory::HttpMemory;
use crate::large_requests::LargeRequestPool;
use crate::limits;
use crate::logging::LevelControl;
use crate::quota::{QuotaManager, QuotaUsage};
use crate::security::audit::Audit;
use crate::security::authorizer::{AuthorizationCache, Authorizer};
use crate::security::node::Security;
use crate::security::preauth::HandshakePool;
use crate::security::sasl::groups_claim::MAX_GROUPS_BYTES;
use crate::stats::clients::Queries;
use crate::stats::cpu_times::CpuTimesReader;
use crate::stats::history::{LagHistory, TrafficHistory};
use crate::stats::shared_table::SharedTable;
use crate::stats::summary::{CachedTotals, NodeUsage};
use crate::stats::topics::{SharedTopicTable, TrafficBuffer};

/// The node's startup configuration, shared by all cores.
pub struct BrokerConfig {
    /// The engine's configuration.
    pub node: Arc<NodeConfig>,
    /// The listeners and their authentication settings.
    pub security: Security,
    /// True if a data or journal directory is held in memory, so that a reboot erases it.
    pub has_volatile_storage: bool,
    /// Mutable state shared by all cores.
    pub shared: SharedState,
}

/// Node-wide state that all cores access directly, through atomics and locks. Otherwise, cores normally communicate by
/// messages.
///
/// `listening`, `stopping` and `stopped` are stored with `Release` and loaded with `Acquire`, because a reader relies
/// on what preceded them. For example, `link_identity` is set before `listening`.
#[derive(Debug, Default)]
pub struct SharedState {
    /// Number of open client connections across all cores.
    pub connections: AtomicUsize,
    /// Number of open connections that exceeded the connection rate quota and are waiting to be closed.
    pub throttled_connections: AtomicUsize,
    /// Number of open connections per client IP address.
    pub connections_by_ip: Mutex<BTreeMap<IpAddr, i64>>,
    /// Whether waiting oversized requests are paused, so that new connections, groups and producers can get memory.
    pub is_turn_of_new_clients: AtomicBool,
    /// Whether clients can connect.
    pub listening: AtomicBool,
    /// Whether shutdown has been requested.
    pub stopping: AtomicBool,
    /// The connections and HTTP requests for which a stopping node waits.
    pub exit_holds: ExitHolds,
    /// Whether shutdown has completed.
    pub stopped: AtomicBool,
    /// Whether a SIGHUP has arrived since the certificates were last reloaded.
    pub reload_requested: AtomicBool,
    /// The node's log levels.
    pub log_levels: LevelControl,
    /// How much of its quota each client has used recently. Clients without a quota are not tracked.
    pub quota_usage: Arc<Mutex<QuotaUsage>>,
    /// The CPU to which each core is now confined, or `None` if it may run on several. Empty in a simulation.
    pub cpus: Mutex<Vec<Option<usize>>>,
    /// The kernel's account of the CPU time. `None` in a simulation.
    pub cpu_times: Option<Arc<CpuTimesReader>>,
    /// The value in effect for each flag that affects performance. Empty in a simulation.
    pub flags: BTreeMap<String, String>,
    /// The Unix time in milliseconds at which the first core started.
    pub start_time_ms: OnceLock<i64>,
    /// The statistics of topics, partitions and data directories.
    pub topics: SharedTopicTable,
    /// The current load of the node, and its traffic over the last hour. Empty in a simulation.
    pub traffic_history: SharedTable<TrafficHistory>,
    /// The lag of the node's groups over the last hour. Empty in a simulation.
    pub lag_history: SharedTable<LagHistory>,
    /// The sources of mirrors, their rate limiters and their status.
    pub mirrors: Arc<engine::mirror::NodeMirrors>,
    /// The schema registry, for the validation of produced records. Set before the cores start.
    pub subject_ids: SharedSubjectIds,
    /// The port of the schema registry, if the node serves it. Set before the cores start.
    pub registry_port: OnceLock<engine::node::schema_log::RegistryPort>,
    /// The memory budget of the HTTP server.
    pub http_memory: Arc<HttpMemory>,
    /// The identity of this process in inter-node frames. Set before clients can connect, except on a single node.
    pub link_identity: OnceLock<Sender>,
    /// The open requests for the statistics of all cores.
    pub queries: Queries,
    /// A recent metadata image, for threads that are not cores.
    pub image: Mutex<Arc<MetadataImage>>,
    /// The statistics of each core that has started, by core index.
    pub stats: Mutex<BTreeMap<usize, Arc<CoreStats>>>,
}

/// The registry that the shards ask for schema ids, if the node has one.
#[derive(Default)]
pub struct SharedSubjectIds(pub OnceLock<Arc<dyn SubjectIds>>);

impl std::fmt::Debug for SharedSubjectIds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedSubjectIds")
    }
}

impl SharedState {
    /// Returns a copy of the field `cpus`.
    pub(crate) fn cpus(&self) -> Vec<Option<usize>> {
        self.cpus.lock().expect("the lock of the CPUs is not poisoned").clone()
    }

    /// Replaces the field `cpus`, after the affinity of a core has changed.
    pub fn set_cpus(&self, cpus: Vec<Option<usize>>) {
        *self.cpus.lock().expect("the lock of the CPUs is not poisoned") = cpus;
    }

    /// Returns the statistics of the cores that have started, in the order of their indexes.
    pub fn core_stats(&self) -> Vec<Arc<CoreStats>> {
        self.stats.lock().expect("the stats lock is not poisoned").values().cloned().collect()
    }

    /// Returns the cluster metadata that the cores use. It is empty while the node starts.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.lock().expect("the image lock is not poisoned").clone()
    }

    /// Returns the node's recent load. Only for threads that are not cores.
    pub fn usage(&self) -> Arc<NodeUsage> {
        self.traffic_history.lock().usage.clone()
    }

    pub(crate) fn set_image(&self, image: Arc<MetadataImage>) {
        let mut current = self.image.lock().expect("the image lock is not poisoned");
        let replaced = (image.offset >= current.offset).then(|| std::mem::replace(&mut *current, image));
        // Freeing an image can take long.
        drop(current);
        drop(replaced);
    }
}

/// State shared by the connections and request handlers of one core.
pub struct Broker {
    /// This core's handle to the storage and replication engine.
    pub core: Core,
    /// The node's startup configuration.
    pub config: Arc<BrokerConfig>,
    /// The sessions of the share consumers (KIP-932) that are connected to this core.
    pub share_sessions: RefCell<ShareSessions>,
    /// Lends the memory for the partitions that a connection remembers between requests, and for `authorization_cache`.
    pub connection_caches: SpareMemory,
    /// The producer ids that this core can still hand out. Ids are allocated to a core one block at a time.
    pub producer_ids: RefCell<Range<i64>>,
    /// Serves the requests of `corelog remote`.
    pub remote_admin: RemoteAdmin,
    /// Used on core 0, which accepts the connections.
    pub(crate) core_chooser: RefCell<CoreChooser>,
    /// This core's part in mirroring.
    pub mirroring: Rc<engine::mirror::Mirroring>,
    /// Broker configs that request handlers need often and that cannot change without a restart.
    pub limits: FixedLimits,
    /// The ACL authorizer; `None` if authorization is disabled.
    pub authorizer: Option<Arc<Authorizer>>,
    /// Cache of the topic operations that recently passed an ACL check.
    pub authorization_cache: RefCell<AuthorizationCache>,
    /// The audit log, which records denied requests and administrative changes.
    pub audit: Audit,
    /// This core's connections that have not authenticated yet.
    pub preauth: Rc<HandshakePool>,
    /// Tracks client usage and computes throttle times.
    pub quotas: Rc<QuotaManager>,
    /// The fetched records and the errors that this core has yet to publish.
    pub traffic: TrafficBuffer,
    /// The last counts of partitions that a console has requested.
    pub(crate) totals: RefCell<Option<CachedTotals>>,
    /// Notified when the node begins to shut down.
    pub stopping: Notify,
    /// Wakes the task that frees memory by closing slow connections. It is notified when a request has to wait for
    /// memory to hold its response.
    pub memory_pressure: Notify,
    /// The memory pool for decoding large ListOffsets and DeleteRecords requests.
    ///
    /// These requests hold their memory while they wait for partition logs, and a user who controls a topic can make
    /// that wait arbitrarily long. A separate pool keeps them from blocking other large requests.
    pub large_log_requests: LargeRequestPool,
    /// The memory pool for decoding large requests. ListOffsets and DeleteRecords have a separate pool, because they
    /// can hold their memory for a long time.
    pub large_requests: LargeRequestPool,
    /// True once this core has warned that the links to other brokers need most of the file descriptors.
    pub(crate) has_warned_of_links: Cell<bool>,
}

/// Configs that are read once at startup; changing them requires a restart.
#[derive(Debug, Clone, Copy)]
pub struct FixedLimits {
    /// The largest request in bytes (`socket.request.max.bytes`).
    pub request_bytes: usize,
    /// Maximum total number of array elements in one request, derived from `--memory`.
    pub request_elements: usize,
    /// Maximum size of a Fetch response in bytes (`fetch.max.bytes`).
    pub fetch_bytes: usize,
    /// Whether consumers are sent to a follower in their rack (`replica.selector.class`).
    pub reads_by_rack: bool,
    /// Idle time after which a connection is closed (`connections.max.idle.ms`). A negative config value means never.
    pub idle_timeout: Duration,
    /// Whether Metadata requests create missing topics (`auto.create.topics.enable`).
    pub auto_create_topics: bool,
    /// Maximum number of partitions in a DescribeTopicPartitions response (`max.request.partition.size.limit`).
    pub described_partitions: usize,
    /// Maximum number of share sessions on the node (`group.share.max.share.sessions`).
    pub share_sessions: usize,
    /// Whether the `consumer` group protocol is enabled (`group.coordinator.rebalance.protocols`).
    pub consumer_groups: bool,
    /// Whether the `streams` group protocol is enabled.
    pub streams_groups: bool,
}

impl FixedLimits {
    fn new(values: &BrokerValues<'_>, memory_bytes: u64) -> FixedLimits {
        let size = |name| usize::try_from(values.number(name)).unwrap_or(0);
        let idle_ms = u64::try_from(values.number("connections.max.idle.ms")).unwrap_or(u64::MAX);
        FixedLimits {
            request_bytes: size("socket.request.max.bytes"),
            request_elements: limits::max_request_elements(memory_bytes).min(MAX_ELEMENTS),
            fetch_bytes: size("fetch.max.bytes"),
            reads_by_rack: values.text("replica.selector.class").is_some(),
            idle_timeout: Duration::from_millis(idle_ms),
            auto_create_topics: values.boolean("auto.create.topics.enable"),
            described_partitions: size("max.request.partition.size.limit"),
            share_sessions: size("group.share.max.share.sessions"),
            streams_groups: values.list("group.coordinator.rebalance.protocols").any(|protocol| protocol == "streams"),
            consumer_groups: values
                .list("group.coordinator.rebalance.protocols")
                .any(|protocol| protocol == "consumer"),
        }
    }
}

fn max_connections_per_core(config: &BrokerConfig) -> usize {
    let has_tls = config.security.listeners.iter().any(|listener| listener.tls.is_some());
    let groups_bytes = if config.security.reads_groups() { MAX_GROUPS_BYTES } else { 0 };
    max_connections(config.node.core_memory_bytes(), connection_bytes(has_tls) + groups_bytes).min(CONNECTIONS_PER_CORE)
}

impl Broker {
    /// Creates the broker state for a core that serves client connections.
    pub fn new(core: Core, config: Arc<BrokerConfig>) -> Rc<Broker> {
        let image = core.image();
        let values = image.broker_values(&config.node.settings);
        let fixed = FixedLimits::new(&values, config.node.memory_bytes);
        let budget = config.shared.quota_usage.clone();
        let quotas = Rc::new(QuotaManager::new(core.clone(), budget, &values, config.node.memory_bytes));
        let authorizer = Authorizer::new(&values).map(Arc::new);
        let budget = core.memory_budget().clone();
        let share_slots = core.session_slots(fixed.share_sessions);
        let share_sessions = RefCell::new(ShareSessions::new(share_slots, budget, core.io().stats().clone()));
        let connection_caches = SpareMemory::new(core.memory_budget(), Memory::ConnectionCaches);
        let core_chooser = CoreChooser::new(core.shards(), core.serving_cores(), max_connections_per_core(&config));
        Rc::new(Broker {
            core_chooser: RefCell::new(core_chooser),
            authorization_cache: RefCell::new(AuthorizationCache::new(&connection_caches)),
            connection_caches,
            audit: config.security.audit.fork(),
            preauth: HandshakePool::new(core.io(), config.node.core_memory_bytes()),
            remote_admin: RemoteAdmin::new(&core),
            mirroring: engine::mirror::Mirroring::new(core.clone(), config.shared.mirrors.clone()),
            core,
            config,
            share_sessions,
            producer_ids: RefCell::new(0..0),
            limits: fixed,
            authorizer,
            quotas,
            traffic: TrafficBuffer::default(),
            totals: RefCell::default(),
            stopping: Notify::default(),
            memory_pressure: Notify::default(),
            large_log_requests: LargeRequestPool::default(),
            large_requests: LargeRequestPool::default(),
            has_warned_of_links: Cell::default(),
        })
    }

    /// Returns the core's handle to the clock, randomness, disk and network.
    pub fn io(&self) -> &Io {
        self.core.io()
    }

    /// Returns the newest snapshot of the cluster metadata that every core has applied.
    pub fn image(&self) -> LocalImage {
        self.core.image()
    }

    /// Returns the static broker configs, keyed by their Kafka names.
    pub fn settings(&self) -> &Settings {
        &self.config.node.settings
    }

    /// Returns the node's connection limit: the dynamic config `max.connections`, capped by the available file
    /// descriptors, memory and cores.
    pub fn max_connections(&self) -> usize {
        let image = self.image();
        let max = image.broker_values(self.settings()).number("max.connections");
        let max = usize::try_from(max).unwrap_or(0);
        let cores = self.config.node.cores();
        let max = max.min(self.config.node.serving_cores() * max_connections_per_core(&self.config));
        let for_clients = |all| connection_descriptors(all, cores, self.inter_node_descriptors(all));
        max.min(self.config.node.descriptors.map_or(usize::MAX, for_clients))
    }

    /// Returns how many of the process's `all` file descriptors the connections to other nodes may need.
    pub(crate) fn inter_node_descriptors(&self, all: usize) -> usize {
        if self.config.node.cluster.is_none() {
            return 0;
        }
        let image = self.image();
        let own_id = self.config.node.node_id;
        let shards = self.core.shards();
        let on_shard =
            |shard| [Role::PreferredLeader, Role::Follower].map(|role| image.shard_counts.get(own_id, shard, role));
        let replicas = (0..shards).flat_map(on_shard).map(|count| count as usize).sum();
        let peers = image.brokers.iter().filter(|(id, _)| **id != own_id).map(|(_, broker)| broker.counted_shards());
        // The metadata core has two connections to each node.
        max_unauthenticated_peers(all) + 2 * image.brokers.len() + link_descriptors(shards, peers, replicas)
    }

    /// Returns the advertised endpoint of broker `id` for `listener`. Returns `None` if there is none or the broker is
    /// fenced.
    pub fn endpoint<'i>(image: &'i MetadataImage, id: i32, listener: &str) -> Option<&'i Endpoint> {
        Broker::last_endpoint(image, id, listener).filter(|_| !image.is_fenced(id))
    }

    /// Returns the endpoint that broker `id` last registered for `listener`, even if the broker is fenced.
    pub fn last_endpoint<'i>(image: &'i MetadataImage, id: i32, listener: &str) -> Option<&'i Endpoint> {
        image.brokers.get(&id)?.endpoints.iter().find(|endpoint| endpoint.listener == listener)
    }

    /// Returns all unfenced brokers that advertise `listener`, with their endpoints.
    pub fn reachable<'i>(
        image: &'i MetadataImage,
        listener: &str,
    ) -> impl Iterator<Item = (&'i engine_metadata::brokers::Broker, &'i Endpoint)> {
        image
            .brokers
            .values()
            .filter_map(move |broker| Some((&**broker, Broker::endpoint(image, broker.id, listener)?)))
    }

    /// Returns this broker's node id.
    pub fn node_id(&self) -> i32 {
        self.config.node.node_id
    }

    /// Returns true once shutdown has been requested.
    pub fn is_stopping(&self) -> bool {
        self.config.shared.stopping.load(Ordering::Acquire)
    }
}

/// Returns the memory used by an idle connection, in bytes.
pub fn connection_bytes(has_tls: bool) -> usize {
    if has_tls { TLS_CONNECTION_BYTES } else { CONNECTION_BYTES }
}

/// Returns the number of replication links to expect on a broker with `shards` shards and `replicas` replicas. `peers`
/// has the shard count of each other broker.
///
/// Any two shards of different brokers can have a link in each direction. A replica needs up to four, with replication
/// factor 3 and changes of the leader. Each shard may need some more for requests.
///
/// The classes of shards do not reduce this number. Stored slots can ignore the classes, as those for another number
/// of shards do. So do the requests between a coordinator and a partition's leader.
fn link_descriptors(shards: usize, peers: impl Iterator<Item = usize>, replicas: usize) -> usize {
    let (count, peer_shards) = peers.fold((0, 0), |(count, sum), shards| (count + 1, sum + shards));
    (2 * shards * peer_shards).min(4 * replicas + 2 * shards * count)
}

/// Returns how many of the process's `all` file descriptors client connections may use.
///
/// Descriptors for log files, each core's runtime and inter-node connections are set aside first. The result never
/// falls below a fixed minimum, so a broker with a very low limit still serves some clients.
fn connection_descriptors(all: usize, cores: usize, inter_node: usize) -> usize {
    let others = log_descriptors(all) + RUNTIME_DESCRIPTORS * (1 + cores) + inter_node;
    all.saturating_sub(others).max(limits::MIN_CONNECTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_descriptors_to_the_log_and_the_cores() {
        assert_eq!(connection_descriptors(1024, 3, 34), 512 - 64 - 34);
        assert_eq!(connection_descriptors(64, 3, 0), limits::MIN_CONNECTIONS);
        assert!(connection_descriptors(1 << 20, 65, 0) > 500_000);
    }

    #[test]
    fn links_grow_with_the_replicas_up_to_every_pair_of_shards() {
        let links = [0, 100, 100_000].map(|replicas| link_descriptors(32, [32, 16].into_iter(), replicas));
        assert_eq!(links, [128, 528, 2 * 32 * 48]);
    }
}
