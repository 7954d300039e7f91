//! The complete and consistent settings with which a node starts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;

use corelog_broker::security::listener::ListenerConfig;
use corelog_broker::security::node::SecurityConfig;
use engine::node::{BypassPolicy, ChosenClusterId, ClusterConfig, JournalLocation, MaxDisk};
use engine_replication::ReplicationTimeouts;
use engine_runtime::io::linux::{DirectIo, IoBackend};

use super::{ExternalRegistryConfig, MemorySize};
use crate::cores::Pin;
use crate::remote_store::RemoteConfig;

/// The broker's validated startup settings, merged from the flags and the configuration file.
#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
pub struct Settings {
    /// Whether the defaults are those of `--dev`.
    pub is_dev: bool,
    /// True if the only entry of `data_dirs` is a new name, which the node must create and then delete at exit.
    pub has_temporary_dir: bool,
    /// The file that announces the bound addresses (`--ready-file`).
    pub ready_file: Option<PathBuf>,
    /// The data directories; never empty.
    pub data_dirs: Vec<PathBuf>,
    /// Number of directories at the end of `data_dirs` that take no partitions: those being decommissioned
    /// (`--retire-dir`), and `metadata_dir` unless it is also in `log.dirs`.
    pub retired_dirs: usize,
    /// The entry of `data_dirs` for the metadata log (`metadata.log.dir`); `None` for the first.
    pub metadata_dir: Option<PathBuf>,
    /// The id that the cluster must have (`--cluster-id`).
    pub cluster_id: Option<ChosenClusterId>,
    /// The records that a new cluster begins with.
    pub initial_records: Vec<engine_metadata::MetadataRecord>,
    /// Where the journals are kept (`--journal-dir`, `--retire-journal-dir`).
    pub journal_location: JournalLocation,
    /// The client listeners: broker listeners first, then the controller listener if there is one.
    pub listeners: Vec<ListenerConfig>,
    /// The security flags that are not specific to a listener.
    pub security: SecurityConfig,
    /// Destination of the audit log (`--audit-log`); `None` for the default.
    pub audit_log: Option<PathBuf>,
    /// This node's id.
    pub node_id: i32,
    /// The cluster configuration; `None` in single-node mode.
    pub cluster: Option<ClusterConfig>,
    /// Whether the node has the broker role and hosts partitions. False for a dedicated controller.
    pub is_broker: bool,
    /// CPUs for the threads that serve partitions and clients (`--cores`); `None` for the default.
    pub cores: Option<Vec<usize>>,
    /// The number of shards (`--shards`). Never set together with `cores`.
    pub shards: Option<NonZeroUsize>,
    /// The CPUs that only serve connections (`--network-cores`), perhaps none; `None` for the default.
    pub network_cores: Option<Vec<usize>>,
    /// CPUs for the thread that runs the controller and takes part in the metadata quorum (`--metadata-cores`); `None`
    /// for the default.
    pub metadata_cores: Option<Vec<usize>>,
    /// Whether each thread stays on one CPU (`--pin`).
    pub pin: Pin,
    /// Memory limit (`--memory`); `None` for the default.
    pub memory: Option<MemorySize>,
    /// Total size in bytes of the write-ahead journals of all cores (`--journal`); `None` for the default.
    pub journal_bytes: Option<u64>,
    /// Disk usage limit (`--max-disk`); `None` for no limit.
    pub max_disk: Option<MaxDisk>,
    /// The object store of tiered storage; `None` if there is none.
    pub remote: Option<RemoteConfig>,
    /// The directory with the addresses and credentials of the sources of mirrors (`--mirror-dir`).
    pub mirror_dir: Option<PathBuf>,
    /// When batches are written directly to their log segment instead of first to the write-ahead journal.
    pub journal_bypass: BypassPolicy,
    /// Limit on small journal writes per second and directory (`--journal-iops`).
    pub journal_iops: Option<NonZeroU32>,
    /// The number of shards that belongs to `journal_iops`, if both come from a saved measurement of the disk.
    pub saved_shards: Option<usize>,
    /// The kernel interface for I/O (`--io`); `None` to prefer io_uring.
    pub io: Option<IoBackend>,
    /// Whether files bypass the page cache (`--direct-io`).
    pub direct_io: DirectIo,
    /// How long an idle core busy-polls before sleeping.
    pub spin: std::time::Duration,
    /// Whether large plaintext socket writes use zero-copy sends.
    pub zero_copy_send: bool,
    /// Address of the HTTP port; `None` if it is disabled.
    pub http: Option<HttpAddress>,
    /// Address of the schema registry's own port, if it has one.
    pub schema_registry: Option<SocketAddr>,
    /// The settings of the web console and the admin API.
    pub console: ConsoleConfig,
    /// Whether the operator has accepted data loss with `--accept-loss`. A partition that lost acknowledged records to
    /// disk corruption rejects writes; this flag makes it writable again.
    pub accept_loss: bool,
    /// The broker configs, keyed by their Kafka names.
    pub broker_configs: BTreeMap<String, String>,
}

/// The address of the HTTP port, which serves the web console, the admin API, the metrics and the probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpAddress {
    /// The address to bind; port 0 picks a free port.
    pub address: SocketAddr,
    /// True if this is the default address, because `--http` was not given. If the default port is already in use,
    /// the broker runs without an HTTP port.
    pub is_default: bool,
}

/// The settings of the web console and the admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsoleConfig {
    /// The value of `--console`.
    pub mode: ConsoleMode,
    /// Whether `--console` was given, or both `--dev` and `--insecure`. Only then are anonymous callers admitted on an
    /// address beyond loopback.
    pub is_explicit: bool,
    /// The DNS names, in lower case, that the Host header of a request without TLS may have.
    pub hosts: Vec<String>,
    /// The registry with which records are decoded, if it is not the built-in one.
    pub external_registry: Option<ExternalRegistryConfig>,
}

/// The requests that the admin API accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsoleMode {
    /// All requests.
    On,
    /// Only requests that change nothing.
    ReadOnly,
    /// None. The console is not served either.
    Off,
}

impl Settings {
    /// Returns the static broker configs, including the Kafka equivalents of flags, such as `listeners` and `log.dirs`.
    pub fn static_configs(&self) -> BTreeMap<String, String> {
        let list = |address: fn(&ListenerConfig) -> String| {
            self.listeners.iter().map(|it| format!("{}://{}", it.name(), address(it))).collect::<Vec<_>>().join(",")
        };
        let from_flags = [
            ("advertised.listeners", list(|it| it.advertised.address())),
            ("listeners", list(|it| it.address.to_string())),
            ("log.dirs", format_dirs(&self.data_dirs)),
        ];
        let mut configs = self.broker_configs.clone();
        if self.cluster.is_some() {
            let lag_ms = ReplicationTimeouts::default().lag.as_millis().to_string();
            configs.entry("replica.lag.time.max.ms".to_owned()).or_insert(lag_ms);
        }
        match self.remote {
            Some(_) => configs.insert("remote.log.storage.system.enable".to_owned(), "true".to_owned()),
            None => configs.remove("remote.log.storage.system.enable"),
        };
        configs.extend(from_flags.map(|(name, value)| (name.to_owned(), value)));
        configs
    }
}

/// Formats directories as a comma-separated list, like Kafka's `log.dirs`.
pub fn format_dirs(dirs: &[PathBuf]) -> String {
    dirs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(",")
}
