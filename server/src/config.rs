//! Parses the command line, the environment and the configuration file into [`Settings`].
//!
//! Invariant: the result is either complete and consistent, or an error message that says what to change. Flags
//! override environment variables, which override the file. The only other files that this module reads
//! are those of config providers, those that are mounted into the container image, and those that show which broker
//! has used a data directory.

mod cluster;
mod container;
mod critical;
mod dev;
mod environment;
mod external_registry;
mod format_options;
mod kraft;
mod listeners;
mod names;
mod network_defaults;
mod properties;
mod providers;
mod sizes;
mod toml_file;
mod volumes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{SocketAddr, ToSocketAddrs};
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::{Path, PathBuf};

use clap::Args;
use corelog_broker::addresses::{host_and_port, parse_address};
use corelog_broker::logging::{LogFormat, LogLevels, LogSettings};
use corelog_broker::security::jaas;
use corelog_broker::security::listener::ListenerConfig;
use corelog_broker::security::node::SecurityConfig;
use corelog_broker::security::stores::read_file;
use engine::node::{BypassPolicy, ChosenClusterId, ClusterConfig, JournalLocation, MaxDisk};
use engine_metadata::metadata::configs::broker_configs::is_secret;
use engine_replication::replication::ReplicationTimeouts;
use engine_runtime::io::linux::{DirectIo, IoBackend};

use self::container::ContainerSettings;
use self::critical::UnreadVariables;
use self::environment::Environment;
pub use self::external_registry::ExternalRegistryConfig;
use self::external_registry::ExternalRegistryFlags;
use self::kraft::KraftSettings;
use self::providers::Providers;
pub use self::sizes::{
    MAX_MEMORY_PERCENT, MemorySize, check_address_space, check_descriptors, check_memory, min_memory,
};
use self::sizes::{parse_journal, parse_journal_bypass, parse_max_disk, parse_memory};
use self::toml_file::read_toml;
use crate::cores::{Pin, parse_cores};
use crate::remote_store::{Location, RemoteConfig};

/// The broker's flags. All except `--check-config` can also be set as `CORELOG_*` environment variables. All except
/// `--config`, `--check-config`, `--kafka-image`, `--set` and `--accept-loss` can be set in the configuration file,
/// under the same name without the leading dashes.
#[derive(Debug, Clone, Default, Args)]
pub struct Serve {
    /// Configuration file. A *.properties file is read as a Kafka server.properties. Any other file is read as TOML,
    /// with flag names and Kafka broker configs as keys
    #[arg(long, value_name = "FILE", help_heading = "Configuration")]
    config: Option<PathBuf>,
    /// Set a Kafka broker config, such as num.partitions=8. May be repeated
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Configuration")]
    set: Vec<String>,
    /// Check the configuration, including certificates and resource limits, and exit without starting the node. Writes
    /// no file and opens no port
    #[arg(long, help_heading = "Configuration")]
    pub check_config: bool,
    /// Use defaults for tests and laptops: one unpinned shard, little memory and disk space, no initial rebalance delay
    /// and, without --data-dir, a temporary directory that is deleted at exit. Acknowledged records are still
    /// flushed. With --insecure, it implies --console on, and the container image listens on all addresses
    #[arg(long, help_heading = "Configuration")]
    dev: bool,
    /// Read the KAFKA_* variables, CLUSTER_ID and the files mounted below ROOT as the container images of Apache
    /// Kafka, Confluent and Bitnami do. Corelog's image sets this flag to /
    #[arg(long, value_name = "ROOT", help_heading = "Configuration")]
    kafka_image: Option<PathBuf>,
    /// File to write once the node serves clients, as JSON with the bound addresses. Useful with port 0, which picks a
    /// free port. The node removes the file when it starts and when it exits
    #[arg(long, value_name = "FILE", help_heading = "Configuration")]
    ready_file: Option<PathBuf>,
    /// Address to listen on for clients. NAME is PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL or a name from
    /// listener.security.protocol.map. May be repeated [default: PLAINTEXT://127.0.0.1:9092]
    #[arg(long, value_name = "[NAME://]HOST:PORT", value_delimiter = ',', help_heading = "Network")]
    listen: Vec<String>,
    /// Address to advertise to a listener's clients, like Kafka's advertised.listeners. May be repeated [default: the
    /// --listen address]
    #[arg(long, value_name = "[NAME://]HOST:PORT", value_delimiter = ',', help_heading = "Network")]
    advertise: Vec<String>,
    /// HTTP address for the web console, the admin API (/api/v1), Prometheus metrics (/metrics) and health probes
    /// (/ready, /live), or off to disable them all [default: 127.0.0.1:9644, if the port is free]
    #[arg(long, value_name = "HOST:PORT|off", help_heading = "Network")]
    http: Option<String>,
    /// Whether the --http address serves the web console and the admin API. read-only rejects all changes, including
    /// new records [default: on, but beyond loopback only for callers who log in]
    #[arg(long, value_name = "on|read-only|off", help_heading = "Network")]
    console: Option<String>,
    /// Another host name under which the console is opened without TLS, such as that of a proxy. IP addresses,
    /// localhost and the node's advertised names are always accepted. May be repeated
    #[arg(long, value_name = "NAME", help_heading = "Network")]
    console_host: Vec<String>,
    /// Also serve the schema registry at the root of this address, by custom with port 8081, for tools that accept no
    /// path in its URL. The registry is always under /registry of the --http address, unless --console is off
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    schema_registry: Option<String>,
    #[command(flatten)]
    external_registry: ExternalRegistryFlags,
    /// Data directory, created if missing. Repeat the flag to use several disks, with one directory per disk [default:
    /// ./corelog-data]
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    data_dir: Vec<PathBuf>,
    /// Existing directory for the journals (write-ahead logs), usually on a device of its own. The broker cannot read
    /// its partitions without this directory [default: the data directories]
    #[arg(long, value_name = "DIR", help_heading = "Storage")]
    journal_dir: Option<PathBuf>,
    /// Total disk space for the journals, such as 2GiB. Each core has a journal: a write-ahead log that holds records
    /// until they are flushed to segments [default: starts small and grows with load to 512MiB per core, or less with
    /// more than eight cores or on a small disk]
    #[arg(long, value_name = "SIZE", help_heading = "Storage")]
    journal: Option<String>,
    /// Disk usage limit, as a size (800GiB) or a percentage of the filesystem (90%). To stay below it, the broker
    /// deletes the oldest segments before their retention expires, except in topics without a retention limit. When it
    /// leads a partition, the followers delete the same records [default: no limit]
    #[arg(long, value_name = "SIZE|PERCENT%", help_heading = "Storage")]
    max_disk: Option<String>,
    /// CPU numbers to run on, such as 0-3,6. Each runs one shard: a thread that serves some of the partitions. Without
    /// --metadata-cores, the metadata thread takes the last of four or more CPUs, so 0-3 gives three shards. With
    /// eight or more physical cores, it takes a whole core. May include CPUs isolated with isolcpus [default: the CPUs
    /// in the affinity mask of the process, up to its cgroup CPU quota]
    #[arg(long, value_name = "LIST", help_heading = "CPUs and memory")]
    cores: Option<String>,
    /// Number of shards, in place of --cores. The broker chooses their CPUs: separate physical cores first, starting on
    /// the NUMA node of the NIC and the disks
    #[arg(long, value_name = "N", conflicts_with = "cores", help_heading = "CPUs and memory")]
    shards: Option<NonZeroUsize>,
    /// CPUs among --cores that only serve connections and own no partitions, or none. Fewer shards need fewer disk
    /// writes [default: none, but see --journal-iops]
    #[arg(long, value_name = "LIST|none", conflicts_with = "shards", help_heading = "CPUs and memory")]
    network_cores: Option<String>,
    /// CPU to run the cluster metadata thread on. By default, the thread gets a dedicated CPU if there are at least
    /// four CPUs, and a dedicated physical core if there are at least eight physical cores [default: the last CPU]
    #[arg(long, value_name = "LIST", help_heading = "CPUs and memory")]
    metadata_cores: Option<String>,
    /// Whether each thread stays on one CPU. With off, all threads share the CPUs of --cores, or else all CPUs. auto
    /// pins if a flag names CPUs. Otherwise it pins except with --dev, or under a cgroup CPU quota that is below the
    /// number of CPUs [default: auto]
    #[arg(long, value_name = "auto|on|off", help_heading = "CPUs and memory")]
    pin: Option<String>,
    /// Total memory to use, as a size (8GiB) or a percentage (75%) of the machine or of the cgroup's memory.max or
    /// memory.high. Up to half of it caches recent records [default: 1GiB per core, at most half of the available
    /// memory]
    #[arg(long, value_name = "SIZE|PERCENT%", help_heading = "CPUs and memory")]
    memory: Option<String>,
    /// Microseconds that an idle core busy-polls before sleeping. Reduces latency at the cost of CPU time [default: 0]
    #[arg(long, value_name = "N", help_heading = "CPUs and memory")]
    spin_us: Option<u64>,
    /// Node id, unique within the cluster [default: 1]
    #[arg(long, value_name = "N", help_heading = "Cluster")]
    node_id: Option<i32>,
    /// Initial controller quorum, such as 1@a:9093,2@b:9093,3@c:9093. Use the same list on every node. A node that is
    /// not listed joins as a broker [default: none, run as a single node]
    #[arg(long, value_name = "ID@HOST:PORT,...", help_heading = "Cluster")]
    controllers: Option<String>,
    /// Cluster id that clients see. A new cluster takes this id, and a node of a cluster with another id refuses to
    /// start [default: the id from kafka-storage.sh format, otherwise a random one]
    #[arg(long, value_name = "ID", allow_hyphen_values = true, help_heading = "Cluster")]
    cluster_id: Option<String>,
    /// Address to listen on for connections from other nodes [default: this node's address in --controllers]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Cluster")]
    cluster_listen: Option<String>,
    /// Address to advertise to other nodes [default: this node's address in --controllers, otherwise the
    /// --cluster-listen address]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Cluster")]
    cluster_advertise: Option<String>,
    /// Address of the CONTROLLER listener, for admin clients that use bootstrap.controllers. If HOST is a wildcard such
    /// as 0.0.0.0, the host of --cluster-advertise is advertised instead [default: none]
    #[arg(long, value_name = "[PROTOCOL://]HOST:PORT", help_heading = "Cluster")]
    controller_listen: Option<String>,
    /// Roles of this node: broker, controller, or broker,controller [default: broker, plus controller if the node is
    /// listed in --controllers]
    #[arg(long, value_name = "LIST", help_heading = "Cluster")]
    roles: Option<String>,
    /// Rack of this broker. The replicas of a partition are spread across racks
    #[arg(long, value_name = "NAME", help_heading = "Cluster")]
    rack: Option<String>,
    /// PEM, PKCS#12 or JKS file with this node's private key and certificate chain, reloaded when it changes. To use it
    /// between nodes too, include the DNS name corelog-node in the certificate and set --tls-ca
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    tls_cert: Option<PathBuf>,
    /// PEM, PKCS#12 or JKS file with the CA certificates used to verify clients and nodes. When set, SSL listeners
    /// require a client certificate by default
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    tls_ca: Option<PathBuf>,
    /// File with a shared secret of at least 32 bytes, identical on all nodes. Nodes then authenticate each other with
    /// the secret instead of certificates
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    cluster_secret: Option<PathBuf>,
    /// File with the initial SCRAM users, one NAME=PASSWORD per line. Used only if the cluster has no SCRAM users
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    scram_users: Option<PathBuf>,
    /// File with a bearer token or USER:PASSWORD that is required to read metrics. If --tls-cert is also set, metrics
    /// are served over TLS
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    metrics_auth: Option<PathBuf>,
    /// File for the audit log (JSON lines) of failed authentications, denied requests and administrative changes; -
    /// means standard output [default: standard output if client authentication or ACLs are enabled]
    #[arg(long, value_name = "FILE|-|off", help_heading = "Security")]
    audit_log: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without encryption and authentication, sending a password to such an
    /// address without encryption, and serving the metrics of a secured node to every local user
    #[arg(long, help_heading = "Security")]
    insecure: bool,
    /// Object store for topics with remote.storage.enable=true: file:///DIRECTORY, s3://BUCKET/PREFIX,
    /// az://CONTAINER/PREFIX or gs://BUCKET/PREFIX. Give every node the same store. Credentials come from the AWS_*,
    /// AZURE_* or GOOGLE_* environment variables, or from the machine's identity
    #[arg(long, value_name = "URL", help_heading = "Tiered storage")]
    remote_store: Option<String>,
    /// URL of the store's server, with its scheme and port [default: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL,
    /// AZURE_STORAGE_ENDPOINT or GOOGLE_BASE_URL, otherwise the service's own]
    #[arg(long, value_name = "URL", help_heading = "Tiered storage")]
    remote_endpoint: Option<String>,
    /// Region of the S3 bucket [default: AWS_REGION, or us-east-1]
    #[arg(long, value_name = "REGION", help_heading = "Tiered storage")]
    remote_region: Option<String>,
    /// PEM file with a CA for the store's certificate, in addition to the system's
    #[arg(long, value_name = "FILE", help_heading = "Tiered storage")]
    remote_ca: Option<PathBuf>,
    /// Whether to read each uploaded object back before it counts as stored [default: true, except on AWS S3]
    #[arg(long, value_name = "true|false", help_heading = "Tiered storage")]
    remote_verify: Option<bool>,
    /// Existing directory with a file NAME.properties for each mirror (see corelog mirror): the bootstrap.servers of
    /// the source cluster, and its TLS and SASL settings. Give every broker the same files. Changes need no restart
    #[arg(long, value_name = "DIR", help_heading = "Mirroring")]
    mirror_dir: Option<PathBuf>,
    /// Kernel interface for I/O. epoll is as durable as io_uring but slower. auto uses io_uring, and falls back to
    /// epoll with a warning where io_uring is blocked or the kernel is older than Linux 6.1 [default: auto]
    #[arg(long, value_name = "auto|uring|epoll", help_heading = "I/O")]
    io: Option<String>,
    /// Whether files bypass the page cache. off is as durable but slower. auto falls back to the page cache with a
    /// warning on a filesystem without direct I/O, and on refuses such a filesystem [default: auto]
    #[arg(long, value_name = "auto|on|off", help_heading = "I/O")]
    direct_io: Option<String>,
    /// When to write record batches directly to their log segment instead of through the write-ahead journal: for busy
    /// partitions under load (auto), never (off), or from a batch size such as 64KiB [default: auto]
    #[arg(long, value_name = "auto|off|SIZE", help_heading = "I/O")]
    journal_bypass: Option<String>,
    /// Maximum number of journal writes under 64 KiB per second and directory, for volumes with an IOPS limit. Requests
    /// wait longer, and more of them share a write. A new node then gets one shard for every 500 of them, at least two,
    /// and network cores on its other CPUs [default: no limit, unless the first start has measured one]
    #[arg(long, value_name = "N", help_heading = "I/O")]
    journal_iops: Option<NonZeroU32>,
    /// Send large plaintext fetch responses and replication traffic without copying them into the kernel. Needs
    /// io_uring on Linux 6.2 or later, and uses locked memory (ulimit -l)
    #[arg(long, help_heading = "I/O")]
    zero_copy_send: bool,
    /// Log level: off, error, warn, info, debug or trace. A list such as info,engine_control::quorum=debug sets levels
    /// for single modules. SIGHUP reads it again from the configuration file [default: info]
    #[arg(long, value_name = "LEVEL", help_heading = "Logging")]
    log_level: Option<String>,
    /// Format of the log on standard error; json writes one object per line [default: text]
    #[arg(long, value_name = "text|json", help_heading = "Logging")]
    log_format: Option<String>,
    /// Data directory to decommission. Its contents move to the other data directories, after which the node can be
    /// started without it
    #[arg(long, value_name = "DIR", help_heading = "Maintenance and recovery")]
    retire_dir: Vec<PathBuf>,
    /// Former --journal-dir to decommission. Startup moves the journals to the data directories, after which the node
    /// can be started without it
    #[arg(long, value_name = "DIR", help_heading = "Maintenance and recovery")]
    retire_journal_dir: Option<PathBuf>,
    /// Accept data loss and continue with the data that remains. The node starts even if a data directory or journal
    /// (write-ahead log) is missing. Partitions that lost acknowledged records to disk corruption accept writes again.
    /// A node with a replaced disk rejoins its cluster even if no other replica has all the records. Use it for one
    /// start only, never in a service file
    #[arg(long, help_heading = "Maintenance and recovery")]
    accept_loss: bool,
    /// The flags that are set as environment variables.
    #[arg(skip)]
    environment: Environment,
    /// The other environment variables.
    #[arg(skip)]
    unread_variables: UnreadVariables,
    /// The JAAS file that `KAFKA_OPTS` names.
    #[arg(skip)]
    jaas_file: Option<PathBuf>,
    /// Whether the settings are for a node that starts now. A cluster node then waits until the host names it listens
    /// on resolve, and reserves a free port for each port 0.
    #[arg(skip)]
    is_starting: bool,
    /// The settings that `--kafka-image` has found; `None` without that flag.
    #[arg(skip)]
    container: Option<ContainerSettings>,
    /// The parts of a Kafka configuration that have no flag.
    #[arg(skip)]
    kraft: KraftSettings,
}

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
    pub initial_records: Vec<engine_metadata::metadata::MetadataRecord>,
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

pub(crate) const DEFAULT_HTTP: &str = "127.0.0.1:9644";
const DEFAULT_DATA_DIR: &str = "./corelog-data";
const DEFAULT_LISTEN: &str = "127.0.0.1:9092";

/// Delay between attempts to resolve a listen address.
const DNS_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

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

/// Combines `--journal-dir` and `--retire-journal-dir`. The path becomes absolute, because `corelog log` follows it.
fn journal_location(
    kept: Option<PathBuf>,
    retired: Option<PathBuf>,
    data_dirs: &[PathBuf],
) -> Result<JournalLocation, String> {
    let absolute = |dir: PathBuf| match data_dirs.contains(&dir) {
        true => Err(format!("{} is a data directory; give --journal-dir its own directory.", dir.display())),
        false => std::path::absolute(dir).map_err(|error| format!("The journal directory is invalid: {error}.")),
    };
    match (kept, retired) {
        (None, None) => Ok(JournalLocation::DataDirs),
        (Some(dir), None) => absolute(dir).map(JournalLocation::Separate),
        (None, Some(dir)) => absolute(dir).map(JournalLocation::Retiring),
        (Some(_), Some(_)) => Err("Both --journal-dir and --retire-journal-dir are set; start once with only \
                                   --retire-journal-dir, and then with the new --journal-dir."
            .to_owned()),
    }
}

/// Returns the given data directories (or the default), followed by those being decommissioned (`--retire-dir`).
/// Rejects duplicates.
fn data_dirs(mut given: Vec<PathBuf>, mut retired: Vec<PathBuf>) -> Result<Vec<PathBuf>, String> {
    if given.is_empty() && !retired.is_empty() {
        return Err("--retire-dir needs a --data-dir to move the data to.".to_owned());
    }
    if given.is_empty() {
        given.push(DEFAULT_DATA_DIR.into());
    }
    given.append(&mut retired);
    for (index, dir) in given.iter().enumerate() {
        if given[..index].contains(dir) {
            return Err(format!("The data directory {} is given twice; list one directory per disk.", dir.display()));
        }
    }
    Ok(given)
}

impl Serve {
    /// Adds the `CORELOG_*` variables among `variables`, the JAAS file in `KAFKA_OPTS` and, with `--kafka-image`, the
    /// variables of Apache Kafka's image.
    ///
    /// # Errors
    /// If a value is not UTF-8, or `CORELOG_ACCEPT_LOSS` is not a boolean, or if a mounted file cannot be read.
    pub fn with_environment(
        mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Serve, String> {
        let variables = Vec::from_iter(variables);
        let kafka_opts = variables.iter().find(|(name, _)| name == "KAFKA_OPTS");
        self.jaas_file = kafka_opts.and_then(|(_, options)| jaas::file_in_options(&options.to_string_lossy()));
        self.environment = Environment::new(variables.clone())?;
        fill(&mut self.kafka_image, self.environment.flags.get("kafka-image").map(PathBuf::from));
        fill(&mut self.config, self.environment.flags.get("config").map(PathBuf::from));
        let read = |root| ContainerSettings::read(root, &variables, self.has_properties_file());
        self.container = self.kafka_image.as_deref().map(read).transpose()?;
        fill(&mut self.jaas_file, self.container.as_ref().and_then(|it| it.jaas_file.clone()));
        let is_read = |name: &str| self.environment.is_read(name) || container::is_read(name);
        self.unread_variables = UnreadVariables::new(&variables, is_read);
        self.accept_loss |= parse_switch("accept-loss", self.environment.flags.get("accept-loss"))?;
        Ok(self)
    }

    /// Returns the contents of the configuration file, or `None` if there is no `--config`.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read_file(&self) -> Result<Option<Vec<u8>>, String> {
        let file = self.config.as_deref().map(read_file).transpose();
        file.map_err(|reason| format!("Cannot read the configuration file: {reason}."))
    }

    /// Returns the settings of the log. Unlike [`Serve::settings`], this logs nothing and ignores all other settings.
    ///
    /// # Errors
    /// If `file` is malformed, or the level or the format is invalid.
    pub fn log_settings(&self, file: Option<&[u8]>) -> Result<LogSettings, String> {
        let mut entries = self.entries(file)?;
        let levels = self.log_level.clone().or(entries.remove("log-level")).map(|text| text.parse::<LogLevels>());
        let format = match self.log_format.clone().or(entries.remove("log-format")).as_deref() {
            None | Some("text") => LogFormat::Text,
            Some("json") => LogFormat::Json,
            Some(other) => return Err(format!("--log-format is {other}; expected text or json.")),
        };
        let levels = levels.transpose().map_err(|reason| format!("--log-level: {reason}."))?;
        Ok(LogSettings { format, levels: levels.unwrap_or_default() })
    }

    /// Like [`Serve::settings`], but a cluster node waits until the host names that it listens on resolve, and reserves
    /// its ports.
    ///
    /// # Errors
    /// A message that describes the problem and how to fix it.
    pub fn settings_for_start(self, file: Option<&[u8]>) -> Result<Settings, String> {
        Serve { is_starting: !self.check_config, ..self }.settings(file)
    }

    /// Builds the settings from the flags, the environment of the process and the configuration file.
    pub(crate) fn read_without_waiting(self) -> Result<Settings, String> {
        let flags = self.with_environment(std::env::vars_os())?;
        let file = flags.read_file()?;
        flags.settings(file.as_deref())
    }

    /// Builds the settings from the flags and the configuration file contents in `file`. Flags take precedence.
    ///
    /// # Errors
    /// A message that describes the problem and how to fix it.
    pub fn settings(self, file: Option<&[u8]>) -> Result<Settings, String> {
        // Errors quote invalid values, and any flag can be given a URL by mistake.
        self.build_settings(file).map_err(|message| credentials::urls::without_credentials(&message))
    }

    fn build_settings(mut self, file: Option<&[u8]>) -> Result<Settings, String> {
        self.log_settings(file)?;
        let mut broker_configs = self.collect_broker_configs(file)?;
        self.environment.warn_about_misspellings();
        self.container.iter().for_each(ContainerSettings::warn_about_ignored);
        let has_temporary_dir = self.dev && self.apply_dev_defaults(&mut broker_configs)?;
        self.check_addresses_have_no_login()?;
        self.apply_default_listener();
        let (is_from_kafka, resolve_listener) = (self.kraft.has_kafka_listeners, |address: &str| self.resolve(address));
        let mut listeners = listeners::read(
            &self.listen,
            &self.advertise,
            is_from_kafka,
            self.insecure,
            &broker_configs,
            resolve_listener,
        )?;
        let (cluster, is_broker) = self.cluster(&mut listeners, &broker_configs)?;
        if (self.tls_cert.is_some() || self.tls_ca.is_some())
            && cluster.is_none()
            && self.metrics_auth.is_none()
            && !listeners.iter().any(|it| it.protocol.has_tls())
        {
            return Err("--tls-cert or --tls-ca is set, but no listener uses TLS; use --listen SSL://HOST:PORT or \
                 SASL_SSL://HOST:PORT."
                .to_owned());
        }
        if let Some(container) = self.container.as_ref().filter(|_| is_broker) {
            container.check_protection(&listeners, &broker_configs)?;
        }
        if let Some(rack) = self.rack.take() {
            broker_configs.insert("broker.rack".to_owned(), rack);
        }
        let wants_tiering = broker_configs.get("remote.log.storage.system.enable");
        if is_broker && self.remote_store.is_none() && wants_tiering.is_some_and(|it| it.eq_ignore_ascii_case("true")) {
            tracing::warn!("remote.log.storage.system.enable has no effect without --remote-store");
        }
        if let Some(dir) = self.kraft.metadata_dir.clone().filter(|dir| !self.data_dir.contains(dir)) {
            self.retire_dir.push(dir);
        }
        let data_dirs = data_dirs(self.data_dir.clone(), self.retire_dir.clone())?;
        data_dirs.iter().try_for_each(|dir| volumes::check_not_foreign(dir))?;
        let http = self.http_address(&listeners)?;
        if is_broker {
            self.log_unreachable_ports(&listeners, http);
        }
        let is_http_address =
            |address: &SocketAddr| address.port() != 0 && http.is_some_and(|http| http.address == *address);
        if let Some(address) = listeners.iter().map(|it| it.address).find(is_http_address) {
            return Err(format!("--http and --listen both use address {address}; choose another port for --http."));
        }
        let console = self.console_config(&listeners)?;
        let cores = |flag: &str, text: &Option<String>| {
            text.as_deref().map(|text| parse_cores(text).map_err(|reason| format!("--{flag}: {reason}."))).transpose()
        };
        Ok(Settings {
            is_dev: self.dev,
            has_temporary_dir,
            ready_file: self.ready_file,
            listeners,
            security: SecurityConfig {
                is_insecure: self.insecure,
                cluster_secret: self.cluster_secret,
                wants_secure_nodes: self.kraft.wants_secure_nodes,
                controller_listener: self.kraft.controller_listener,
                scram_users: self.scram_users,
                metrics_auth: self.metrics_auth,
                jaas_file: self.jaas_file,
            },
            audit_log: self.audit_log,
            cluster,
            is_broker,
            node_id: self.node_id.unwrap_or(1),
            cores: cores("cores", &self.cores)?,
            shards: self.shards,
            network_cores: match self.network_cores.as_deref() {
                Some("none" | "") => Some(Vec::new()),
                Some(_) if self.shards.is_some() => {
                    return Err("Both shards and network-cores are set; list all CPUs with --cores instead.".to_owned());
                }
                Some(_) if !is_broker => {
                    return Err(
                        "A node without the broker role has no network cores; remove --network-cores.".to_owned()
                    );
                }
                _ => cores("network-cores", &self.network_cores)?,
            },
            metadata_cores: cores("metadata-cores", &self.metadata_cores)?,
            pin: self.pin.as_deref().unwrap_or("auto").parse()?,
            memory: self.memory.as_deref().map(parse_memory).transpose()?,
            journal_bytes: self.journal.as_deref().map(parse_journal).transpose()?,
            max_disk: self.max_disk.as_deref().map(parse_max_disk).transpose()?,
            remote: self.remote_store.as_deref().map(Location::parse).transpose()?.map(|location| RemoteConfig {
                location,
                endpoint: self.remote_endpoint,
                region: self.remote_region,
                ca: self.remote_ca,
                verify: self.remote_verify,
            }),
            mirror_dir: self.mirror_dir,
            journal_bypass: match self.journal_bypass.as_deref() {
                None | Some("auto") => BypassPolicy::AUTO,
                Some("off") => BypassPolicy::Off,
                Some(size) => BypassPolicy::MinBatch(parse_journal_bypass(size)?),
            },
            http,
            schema_registry: self.schema_registry.as_deref().map(resolve).transpose()?,
            console,
            io: IoBackend::parse(self.io.as_deref().unwrap_or("auto")).map_err(|reason| format!("{reason}."))?,
            direct_io: match self.direct_io.as_deref() {
                None | Some("auto") => DirectIo::Auto,
                Some("on" | "true") => DirectIo::On,
                Some("off" | "false") => DirectIo::Off,
                Some(other) => return Err(format!("--direct-io is '{other}'; expected auto, on or off.")),
            },
            spin: std::time::Duration::from_micros(self.spin_us.unwrap_or(0)),
            journal_iops: self.journal_iops,
            saved_shards: None,
            zero_copy_send: self.zero_copy_send,
            retired_dirs: self.retire_dir.len(),
            metadata_dir: self.kraft.metadata_dir,
            initial_records: self.kraft.initial_records,
            cluster_id: self.cluster_id.map(|id| ChosenClusterId::new(&id, "--cluster-id (CLUSTER_ID)")).transpose()?,
            journal_location: journal_location(self.journal_dir, self.retire_journal_dir, &self.data_dir)?,
            data_dirs,
            accept_loss: self.accept_loss,
            broker_configs,
        })
    }

    fn console_config(&self, listeners: &[ListenerConfig]) -> Result<ConsoleConfig, String> {
        let mode = match self.console.as_deref() {
            None | Some("on") => ConsoleMode::On,
            Some("read-only") => ConsoleMode::ReadOnly,
            Some("off") => ConsoleMode::Off,
            Some(other) => return Err(format!("--console is '{other}'; expected on, read-only or off.")),
        };
        let is_name =
            |host: &str| !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if let Some(host) = self.console_host.iter().find(|host| !is_name(host.trim())) {
            return Err(format!("--console-host is '{host}'; expected a host name without a scheme or a port."));
        }
        let own = self.http.as_deref().and_then(parse_address).map(|(host, _)| host);
        let advertised = listeners.iter().map(|listener| listener.advertised.host.as_str());
        let hosts = self.console_host.iter().map(|host| host.trim()).chain(own).chain(advertised).chain(["localhost"]);
        Ok(ConsoleConfig {
            mode,
            is_explicit: self.console.is_some() || self.is_open_for_development(),
            hosts: hosts.map(str::to_ascii_lowercase).collect(),
            external_registry: self.external_registry.config()?,
        })
    }

    fn has_properties_file(&self) -> bool {
        self.config.as_deref().and_then(Path::extension).is_some_and(|extension| extension == "properties")
    }

    /// Returns the entries of the configuration file, overlaid with the container's settings and then with the flags
    /// that are set as environment variables.
    fn entries(&self, file: Option<&[u8]>) -> Result<BTreeMap<String, String>, String> {
        let file = file.unwrap_or_default();
        let mut entries =
            if self.has_properties_file() { credentials::properties::parse(file)? } else { read_toml(file)? };
        self.container.iter().try_for_each(|container| container.overlay(&mut entries))?;
        let variables = self.environment.flags.clone().into_iter();
        entries.extend(variables.filter(|(flag, _)| !names::NOT_IN_FILE.contains(&flag.as_str())));
        Ok(entries)
    }

    /// Returns the Kafka broker configs set in the configuration file and on the command line. A setting that has its
    /// own command-line flag is stored in that flag's field of `self` instead.
    fn collect_broker_configs(&mut self, file: Option<&[u8]>) -> Result<BTreeMap<String, String>, String> {
        let mut configs = self.entries(file)?;
        let default_dirs = self.take_default_dirs(&mut configs);
        self.apply_file_flags(&mut configs)?;
        self.warn_about_overridden_variables();
        let mut overrides = self.overrides()?;
        self.unread_variables.check(self.container.is_some(), [&configs, &overrides])?;
        let referenced = self.container.as_ref().map(|it| it.referenced([&configs, &overrides])).unwrap_or_default();
        let providers = Providers::take([&mut configs, &mut overrides])?;
        let is_from_kafka = self.has_properties_file() || self.container.as_ref().is_some_and(|it| !it.is_empty());
        for (name, value) in &mut configs {
            match providers.expand(name, value) {
                Ok(expanded) => *value = expanded,
                Err(_) if overrides.contains_key(name) || is_from_kafka && !names::is_used(name) => {}
                Err(error) => return Err(error),
            }
        }
        if is_from_kafka {
            self.apply_directory_properties(&mut configs);
        }
        default_dirs.map_or(Ok(()), |dirs| self.apply_volumes(dirs))?;
        if is_from_kafka {
            // The protocol of the controller listener decides how the nodes authenticate.
            let name = "listener.security.protocol.map";
            configs.extend(overrides.get(name).map(|map| (name.to_owned(), map.clone())));
            self.apply_properties(&mut configs, &referenced, file)?;
        }
        for (name, path) in [("ssl.keystore.location", &self.tls_cert), ("ssl.truststore.location", &self.tls_ca)] {
            configs.extend(path.as_ref().map(|path| (name.to_owned(), path.display().to_string())));
        }
        if self.tls_ca.is_some() {
            configs.entry("ssl.client.auth".to_owned()).or_insert("required".to_owned());
        }
        for (name, value) in overrides {
            let value = providers.expand(&name, &value)?;
            configs.insert(name, value);
        }
        if let Some(listener) = &self.kraft.controller_listener {
            kraft::inherit_tls_settings(&listener.name, &mut configs);
        }
        self.apply_kafka_aliases(&mut configs)?;
        configs.keys().try_for_each(|name| names::check_broker_config(name))?;
        names::warn_about_ignored(configs.keys());
        Ok(configs)
    }

    /// Returns the broker configs in `CORELOG_SET` and `--set`, which override the file.
    fn overrides(&self) -> Result<BTreeMap<String, String>, String> {
        let mut configs = BTreeMap::new();
        let from_environment = self.environment.flags.get("set").into_iter().flat_map(|lines| lines.lines());
        for (line, number) in from_environment.zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
            // The line is not shown, because it may be part of a secret.
            let setting = line.split_once('=').filter(|(key, value)| properties::is_clearly_setting(key.trim(), value));
            let (key, value) =
                setting.ok_or(format!("Line {number} of CORELOG_SET is not KEY=VALUE with a known key."))?;
            configs.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        for setting in &self.set {
            let (key, value) = setting.split_once('=').ok_or_else(|| {
                format!("--set {setting} has no value; use --set KEY=VALUE, for example --set num.partitions=8.")
            })?;
            if is_secret(key.trim()) && !providers::has_reference(value) {
                return Err(format!(
                    "{key} is a secret, and command lines are visible to all users of this machine; put the setting \
                     in the --config file, or use '{key}=${{env:NAME}}'."
                ));
            }
            configs.insert(key.trim().to_owned(), value.trim().to_owned());
        }
        Ok(configs)
    }

    /// Resolves a listen address. A cluster node retries indefinitely, because a container's DNS name may only appear
    /// after its process starts.
    #[expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]
    fn resolve(&self, address: &str) -> Result<SocketAddr, String> {
        let is_cluster_start = self.is_starting && self.is_in_cluster();
        let waits = is_cluster_start && host_and_port(address).is_some();
        loop {
            match resolve(address) {
                Err(_) if waits => {
                    tracing::warn!("cannot resolve the host name in {address}; retrying until it resolves")
                }
                Ok(address) if is_cluster_start && address.port() == 0 => return cluster::reserve_port(address),
                resolved => return resolved,
            }
            std::thread::sleep(DNS_RETRY_INTERVAL);
        }
    }

    /// Applies the entries that are named after command-line flags, and removes them from `file`. A flag given on the
    /// command line takes precedence.
    fn apply_file_flags(&mut self, file: &mut BTreeMap<String, String>) -> Result<(), String> {
        let number = |name: &str, text: String| {
            text.parse().map_err(|_| format!("The setting {name} is {text}, which is not a number."))
        };
        let mut take = |name: &str| file.remove(name);
        for (name, dirs) in [("data-dir", &mut self.data_dir), ("retire-dir", &mut self.retire_dir)] {
            if let Some(listed) = take(name).filter(|_| dirs.is_empty()) {
                // Comma-separated, like Kafka's log.dirs.
                *dirs = listed.split(',').map(|dir| PathBuf::from(dir.trim())).collect();
            }
        }
        for (name, dir) in
            [("journal-dir", &mut self.journal_dir), ("retire-journal-dir", &mut self.retire_journal_dir)]
        {
            *dir = dir.take().or(take(name).map(PathBuf::from));
        }
        fill_list(&mut self.listen, take("listen"));
        fill_list(&mut self.advertise, take("advertise"));
        for (name, path) in [
            ("tls-cert", &mut self.tls_cert),
            ("tls-ca", &mut self.tls_ca),
            ("cluster-secret", &mut self.cluster_secret),
            ("scram-users", &mut self.scram_users),
            ("metrics-auth", &mut self.metrics_auth),
            ("audit-log", &mut self.audit_log),
            ("remote-ca", &mut self.remote_ca),
            ("mirror-dir", &mut self.mirror_dir),
            ("ready-file", &mut self.ready_file),
        ] {
            fill(path, take(name).map(PathBuf::from));
        }
        fill(&mut self.cluster_id, take("cluster-id"));
        fill(&mut self.controllers, take("controllers"));
        fill(&mut self.cluster_listen, take("cluster-listen"));
        fill(&mut self.cluster_advertise, take("cluster-advertise"));
        fill(&mut self.controller_listen, take("controller-listen"));
        fill(&mut self.roles, take("roles"));
        fill(&mut self.rack, take("rack"));
        let shards =
            |text: String| text.parse().map_err(|_| format!("shards is '{text}'; expected a positive number."));
        match (take("cores"), take("shards").map(shards).transpose()?) {
            // Either flag replaces both settings.
            _ if self.cores.is_some() || self.shards.is_some() => {}
            (Some(_), Some(_)) => {
                return Err("Both cores and shards are set; remove one of the two settings.".to_owned());
            }
            settings => (self.cores, self.shards) = settings,
        }
        fill(&mut self.network_cores, take("network-cores"));
        fill(&mut self.metadata_cores, take("metadata-cores"));
        fill(&mut self.pin, take("pin"));
        fill(&mut self.memory, take("memory"));
        fill(&mut self.journal, take("journal"));
        fill(&mut self.max_disk, take("max-disk"));
        fill(&mut self.remote_store, take("remote-store"));
        fill(&mut self.remote_endpoint, take("remote-endpoint"));
        fill(&mut self.remote_region, take("remote-region"));
        let verify =
            |text: String| text.parse().map_err(|_| format!("remote-verify is '{text}'; expected true or false."));
        self.remote_verify = self.remote_verify.or(take("remote-verify").map(verify).transpose()?);
        fill(&mut self.journal_bypass, take("journal-bypass"));
        let iops =
            |text: String| text.parse().map_err(|_| format!("journal-iops is '{text}'; expected a positive number."));
        fill(&mut self.journal_iops, take("journal-iops").map(iops).transpose()?);
        fill(&mut self.io, take("io"));
        fill(&mut self.direct_io, take("direct-io"));
        fill(&mut self.http, take("http"));
        fill(&mut self.schema_registry, take("schema-registry"));
        fill(&mut self.console, take("console"));
        fill_list(&mut self.console_host, take("console-host"));
        self.external_registry.fill(&mut take);
        let node_id = take("node-id").map(|text| number("node-id", text)).transpose()?;
        fill(&mut self.node_id, node_id.map(|id: i64| i32::try_from(id).unwrap_or(-1)));
        let spin_us = take("spin-us").map(|text| number("spin-us", text)).transpose()?;
        fill(&mut self.spin_us, spin_us.map(|us: i64| u64::try_from(us).unwrap_or(0)));
        fill(&mut self.log_level, take("log-level"));
        fill(&mut self.log_format, take("log-format"));
        self.zero_copy_send |= parse_switch("zero-copy-send", take("zero-copy-send").as_ref())?;
        self.dev |= parse_switch("dev", take("dev").as_ref())?;
        self.insecure |= parse_switch("insecure", take("insecure").as_ref())?;
        Ok(())
    }

    /// Handles the Kafka broker configs that have an equivalent command-line flag.
    ///
    /// The node id, roles and listeners may be set by either the config or the flag. Other such configs, like
    /// `log.dirs`, are rejected with an error that names the flag to use.
    fn apply_kafka_aliases(&mut self, configs: &mut BTreeMap<String, String>) -> Result<(), String> {
        for name in ["node.id", "broker.id"] {
            let Some(text) = configs.remove(name) else { continue };
            let id = text.parse().map_err(|_| format!("The setting {name} is {text}, which is not a number."))?;
            if let Some(flag) = self.node_id.replace(id).filter(|flag| *flag != id) {
                return Err(format!(
                    "{name} is {id}, but the node id is also set to {flag}; leave one of the two settings out."
                ));
            }
        }
        if let Some(roles) = configs.get("process.roles").filter(|roles| !roles.is_empty())
            && let Some(other) = self.roles.replace(roles.clone())
            && cluster::parse_roles(&other)? != cluster::parse_roles(roles)?
        {
            return Err(format!(
                "process.roles is {roles}, but the roles are also set to {other}; remove one of the two settings."
            ));
        }
        self.kraft.has_kafka_listeners = self.listen.is_empty() && configs.contains_key("listeners");
        fill_list(&mut self.listen, configs.remove("listeners"));
        fill_list(&mut self.advertise, configs.remove("advertised.listeners"));
        // Inter-node traffic always uses the dedicated cluster port.
        configs.remove("inter.broker.listener.name");
        let flags = [
            ("controller.quorum.voters", "controllers"),
            ("controller.quorum.bootstrap.servers", "controllers"),
            ("log.dir", "data-dir"),
            ("log.dirs", "data-dir"),
        ];
        match flags.into_iter().find(|(name, _)| configs.contains_key(*name)) {
            Some((name, flag)) => Err(format!("{name} cannot be set as a broker config; use --{flag}.")),
            None => Ok(()),
        }
    }
}

/// Parses the value of a flag that takes no value on the command line. An absent value means false.
fn parse_switch(name: &str, text: Option<&String>) -> Result<bool, String> {
    match text.map(|text| text.to_ascii_lowercase()).as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(format!("The setting {name} is {other}; expected true or false.")),
    }
}

fn fill<T>(flag: &mut Option<T>, file: Option<T>) {
    if flag.is_none() {
        *flag = file;
    }
}

fn fill_list(flag: &mut Vec<String>, file: Option<String>) {
    if let Some(list) = file.filter(|_| flag.is_empty()) {
        *flag = list.split(',').map(str::to_owned).collect();
    }
}

/// Resolves an address to bind. Like Java, it prefers IPv4.
fn resolve(address: &str) -> Result<SocketAddr, String> {
    let bindable = listeners::bindable(address);
    let found = parse_address(&bindable).and_then(|it| it.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6));
    found.ok_or_else(|| {
        format!("Cannot resolve the listen address \"{address}\"; expected HOST:PORT, for example {DEFAULT_LISTEN}.")
    })
}

#[cfg(test)]
mod tests;
