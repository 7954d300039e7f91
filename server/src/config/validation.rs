//! Builds the [`Settings`] from the merged flags and configs, and refuses those that contradict each other.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use corelog_broker::addresses::{host_and_port, parse_address};
use corelog_broker::security::listener::ListenerConfig;
use corelog_broker::security::node::SecurityConfig;
use engine::node::{BypassPolicy, ChosenClusterId, JournalLocation};
use engine_runtime::io::linux::{DirectIo, IoBackend};

use super::container::ContainerSettings;
use super::sizes::{parse_journal, parse_journal_bypass, parse_max_disk, parse_memory};
use super::{
    ConsoleConfig, ConsoleMode, DEFAULT_DATA_DIR, DEFAULT_LISTEN, Serve, Settings, cluster, listeners, volumes,
};
use crate::cores::parse_cores;
use crate::remote_store::{Location, RemoteConfig};

/// Delay between attempts to resolve a listen address.
const DNS_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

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
        // As Windows-1252, these bytes name another directory, which may have the node's data.
        if dir.to_string_lossy().contains(|c| ('\u{80}'..='\u{9f}').contains(&c)) {
            return Err(format!(
                "The data directory \"{}\" has a control character, because a .properties file without a byte order \
                 mark is read as Latin-1. If the node has data, pass its present directory with --data-dir. Take the \
                 name from `ls`, because its letters differ from those in the file. Otherwise save the file with a \
                 byte order mark, or choose a name in ASCII.",
                dir.to_string_lossy().escape_debug()
            ));
        }
    }
    Ok(given)
}

impl Serve {
    pub(super) fn build_settings(mut self, file: Option<&str>) -> Result<Settings, String> {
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

    /// Resolves a listen address. A cluster node retries indefinitely, because a container's DNS name may only appear
    /// after its process starts.
    #[expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]
    pub(super) fn resolve(&self, address: &str) -> Result<SocketAddr, String> {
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
}

/// Parses the value of a flag that takes no value on the command line. An absent value means false.
pub(super) fn parse_switch(name: &str, text: Option<&String>) -> Result<bool, String> {
    match text.map(|text| text.to_ascii_lowercase()).as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(format!("The setting {name} is {other}; expected true or false.")),
    }
}

/// Resolves an address to bind. Like Java, it prefers IPv4.
pub(super) fn resolve(address: &str) -> Result<SocketAddr, String> {
    let bindable = listeners::bindable(address);
    let found = parse_address(&bindable).and_then(|it| it.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6));
    found.ok_or_else(|| {
        format!("Cannot resolve the listen address \"{address}\"; expected HOST:PORT, for example {DEFAULT_LISTEN}.")
    })
}
