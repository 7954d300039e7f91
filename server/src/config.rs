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
mod kafka_aliases;
mod kraft;
mod listeners;
mod merging;
mod names;
mod network_defaults;
mod properties;
mod providers;
mod settings;
mod sizes;
mod spellings;
mod toml_file;
mod validation;
mod volumes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;

use clap::Args;
use corelog_broker::logging::{LogFormat, LogLevels, LogSettings};
use corelog_broker::security::jaas;
use credentials::files::TextFormat;
use credentials::http::is_private;
use reqwest::Url;

use self::container::ContainerSettings;
use self::critical::UnreadVariables;
use self::environment::Environment;
pub use self::external_registry::ExternalRegistryConfig;
use self::external_registry::ExternalRegistryFlags;
use self::kraft::KraftSettings;
use self::merging::fill;
pub use self::settings::{ConsoleConfig, ConsoleMode, HttpAddress, Settings, format_dirs};
pub use self::sizes::{
    MAX_MEMORY_PERCENT, MemorySize, check_address_space, check_descriptors, check_memory, min_memory,
};
pub(crate) use self::toml_file::describe_toml_error;
use self::validation::parse_switch;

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
    /// URL at which browsers open the console. The OpenID provider sends them back
    /// there after a login, so register it as the client's redirect URI
    #[arg(long, value_name = "URL", help_heading = "Security")]
    console_url: Option<String>,
    /// Client id with which the console logs users in at the OpenID provider in sasl.oauthbearer.expected.issuer. Needs
    /// --console-url
    #[arg(long, value_name = "ID", help_heading = "Security")]
    console_oidc_client_id: Option<String>,
    /// File with the secret of --console-oidc-client-id. Changes need no restart [default: none, for a public client]
    #[arg(long, value_name = "FILE", help_heading = "Security")]
    console_oidc_secret_file: Option<PathBuf>,
    /// Scopes that the console requests from the OpenID provider, separated by commas or spaces [default: openid]
    #[arg(long, value_name = "LIST", help_heading = "Security")]
    console_oidc_scopes: Option<String>,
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

/// The settings with which the console logs users in at an OpenID provider.
#[derive(Debug, Clone)]
pub struct OidcConfig {
    /// The root of a host, with https unless the host is loopback.
    pub console_url: Url,
    /// The name of the console at the provider.
    pub client_id: String,
    /// `None` for a public client.
    pub secret_file: Option<PathBuf>,
    /// Never empty.
    pub scopes: Vec<String>,
}

pub(crate) const DEFAULT_HTTP: &str = "127.0.0.1:9644";
const DEFAULT_DATA_DIR: &str = "./corelog-data";
const DEFAULT_LISTEN: &str = "127.0.0.1:9092";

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
    pub fn read_file(&self) -> Result<Option<String>, String> {
        let format = if self.has_properties_file() { TextFormat::PROPERTIES } else { TextFormat::SETTINGS };
        let file = self.config.as_deref().map(|path| format.read(path)).transpose();
        file.map_err(|reason| format!("Cannot read the configuration file: {reason}."))
    }

    /// Returns the settings of the log. Unlike [`Serve::settings`], this logs nothing and ignores all other settings.
    ///
    /// # Errors
    /// If `file` is malformed, or the level or the format is invalid.
    pub fn log_settings(&self, file: Option<&str>) -> Result<LogSettings, String> {
        let entries = self.entries(file)?;
        let setting = |name, flag| self.flag_or_entry(flag, &entries, name);
        let levels = setting("log-level", &self.log_level)?.map(|text| text.parse::<LogLevels>());
        let format = match setting("log-format", &self.log_format)?.as_deref() {
            None | Some("text") => LogFormat::Text,
            Some("json") => LogFormat::Json,
            Some(other) => return Err(format!("--log-format is {other}; expected text or json.")),
        };
        let levels = levels.transpose().map_err(|reason| format!("--log-level: {reason}."))?;
        Ok(LogSettings { format, levels: levels.unwrap_or_default() })
    }

    /// Returns the settings of the console's login at an OpenID provider, or `None` if there is no such login.
    ///
    /// # Errors
    /// If the settings are incomplete or invalid. The error does not repeat the URL, which may have a password.
    pub fn oidc_config(&self, file: Option<&str>) -> Result<Option<OidcConfig>, String> {
        let entries = self.entries(file)?;
        let setting = |name, flag| self.flag_or_entry(flag, &entries, name);
        let url = setting("console-url", &self.console_url)?;
        let scopes = setting("console-oidc-scopes", &self.console_oidc_scopes)?;
        let secret_file = self.flag_or_entry(&self.console_oidc_secret_file, &entries, "console-oidc-secret-file")?;
        let Some(client_id) = setting("console-oidc-client-id", &self.console_oidc_client_id)? else {
            if url.is_some() || scopes.is_some() || secret_file.is_some() {
                return Err("--console-url, --console-oidc-secret-file and --console-oidc-scopes need \
                            --console-oidc-client-id."
                    .to_owned());
            }
            return Ok(None);
        };
        if client_id.is_empty() || client_id.trim() != client_id {
            return Err("--console-oidc-client-id is empty, or has a space at one end.".to_owned());
        }
        let url =
            url.ok_or("--console-oidc-client-id needs --console-url, the URL at which browsers open the console.")?;
        let is_root = |url: &Url| url.as_str() == format!("{}/", url.origin().ascii_serialization());
        let console_url = Url::parse(&url).ok().filter(|url| is_private(url) && is_root(url)).ok_or(
            "--console-url is invalid; expected https://HOST/ or https://HOST:PORT/, without a path. Only a console on \
             loopback may use http.",
        )?;
        let scopes = scopes.as_deref().unwrap_or("openid").split(',').flat_map(str::split_whitespace);
        let scopes = Vec::from_iter(scopes.map(str::to_owned));
        if scopes.is_empty() {
            return Err("--console-oidc-scopes is empty; expected scopes such as openid,groups.".to_owned());
        }
        Ok(Some(OidcConfig { console_url, client_id, secret_file, scopes }))
    }

    /// Returns the value of `flag`, or else that of its `name` in the environment or the configuration file.
    fn flag_or_entry<T: Clone + From<String>>(
        &self,
        flag: &Option<T>,
        entries: &BTreeMap<String, String>,
        name: &str,
    ) -> Result<Option<T>, String> {
        match flag {
            Some(value) => Ok(Some(value.clone())),
            None => Ok(self.resolved_entry(entries, name)?.map(T::from)),
        }
    }

    /// Like [`Serve::settings`], but a cluster node waits until the host names that it listens on resolve, and reserves
    /// its ports.
    ///
    /// # Errors
    /// A message that describes the problem and how to fix it.
    pub fn settings_for_start(self, file: Option<&str>) -> Result<Settings, String> {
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
    pub fn settings(self, file: Option<&str>) -> Result<Settings, String> {
        // Errors quote invalid values, and any flag can be given a URL by mistake.
        self.build_settings(file).map_err(|message| credentials::urls::without_credentials(&message))
    }
}

#[cfg(test)]
mod tests;
