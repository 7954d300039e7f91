//! The `corelog` binary: parses the settings, assigns the cores and runs the broker or a subcommand.
//!
//! This is the only place that selects the broker's production I/O backend. Everything after startup is in the
//! libraries.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use corelog::cli::{self, Command, with_period};
use corelog::config::{self, Serve, Settings, check_address_space, check_descriptors, check_memory};
use corelog::cores::{CoreList, CorePlan};
use corelog::host::cgroup::{FALLBACK_MEMORY, available_memory};
use corelog::host::{self, Host, checks, cpus, journal_writes, locks};
use corelog::http;
use corelog::http::server::HttpPort;
use corelog::mirror_dir::MirrorDir;
use corelog::remote_store::RemoteStore;
use corelog::resident_code;
use corelog::run_files::RunFiles;
use corelog::sizing::{self, DefaultJournal, JournalDisk};
use corelog::supervisor::{self, Notifier, Phase};
use corelog_allocator as _;
use corelog_broker::allocator;
use corelog_broker::broker::{BrokerConfig, SharedState};
use corelog_broker::http_memory::HttpMemory;
use corelog_broker::logging::LevelControl;
use corelog_broker::run::sampler;
use corelog_broker::security::audit::{Actor, Audit};
use corelog_broker::security::ineffective;
use corelog_broker::security::node::Security;
use corelog_broker::{logging, run};
use engine::mirror::NodeMirrors;
use engine::node::{Message, NodeConfig, node_mailboxes};
use engine_metadata::metadata::brokers::{CLUSTER_LISTENER, Endpoint};
use engine_metadata::metadata::configs::broker_configs::Settings as BrokerSettings;
use engine_runtime::io::linux::{self, CoreSpec, Hangups, IoBackend, IoOptions, StartError};
use engine_runtime::io::mailbox::Mailbox;
use engine_runtime::io::{Class, Io};
use engine_runtime::limits::{DELETION_STEP_BYTES, MIN_JOURNAL_BYTES};

fn main() -> ExitCode {
    if let Some(status) = corelog::run_if_schema_worker() {
        return status;
    }
    if cfg!(target_feature = "crt-static") {
        linux::use_builtin_resolvers();
    }
    if cli::complete() {
        return ExitCode::SUCCESS;
    }
    let cli = cli::parse(std::env::args_os().collect());
    let flags = match cli.command {
        None => cli.serve,
        Some(Command::Serve(serve)) => *serve,
        Some(command) => return cli::run(command),
    };
    let outcome = flags.with_environment(std::env::vars_os()).and_then(serve);
    logging::finish(outcome.as_ref().err().map(|reason| with_period(reason)).as_deref());
    if outcome.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the node, or only checks its configuration.
fn serve(flags: Serve) -> Result<(), String> {
    host::make_new_files_private();
    let hangups = Hangups::catch();
    let file = flags.read_file();
    // An error in the file is reported further down, in the log format that the flags select.
    let log = flags.log_settings(file.as_ref().ok().and_then(Option::as_deref)).or_else(|_| flags.log_settings(None));
    let log_levels = logging::start(log.unwrap_or_default());
    supervisor::check_threads()?;
    let mut settings = flags.clone().settings_for_start(file?.as_deref())?;
    if flags.check_config {
        // Opening the audit log could create the file, and with the wrong owner.
        settings.audit_log = Some("off".into());
    }
    let host = Host::current();
    let (plan, placement) = place_threads(&host, &settings)?;
    let files = if flags.check_config { RunFiles::default() } else { RunFiles::create(&settings)? };
    let config = broker_config(&host, &settings, &plan, log_levels)?;
    journal_writes::startup_warnings(&host, &settings).iter().for_each(|message| tracing::warn!("{message}"));
    checks::log_problems(&host, &settings, &plan);
    if flags.check_config {
        if settings.io == Some(IoBackend::Uring) {
            linux::check_io_uring()
                .and_then(|()| linux::check_locked_memory(plan.all().len()))
                .map_err(cannot_start)?;
        }
        tracing::info!(target: logging::NOTICE_TARGET, "the configuration is valid");
        return Ok(());
    }
    settings.data_dirs.iter().try_for_each(|dir| locks::wait_until_unlocked(&host, dir))?;
    supervisor::reload_on_hangup(hangups, flags, config.clone())
        .map_err(|error| format!("Cannot start the thread that handles SIGHUP: {error}."))?;
    run(&settings, config, plan, placement, files)
}

fn run(
    settings: &Settings,
    config: Arc<BrokerConfig>,
    plan: CorePlan,
    placement: String,
    files: RunFiles,
) -> Result<(), String> {
    let notifier = Notifier::start(&config)
        .map_err(|error| format!("Cannot notify the service manager through NOTIFY_SOCKET: {error}."))?;
    allocator::tune_for_limit(config.node.memory_bytes);
    resident_code::start_limiter(config.node.memory_bytes)
        .map_err(|error| format!("Cannot start the thread that limits the resident code: {error}."))?;
    let mailboxes = node_mailboxes(&config.node);
    let http = http::server::start(settings, &config, mailboxes[0].external_sender())?;
    if config.node.is_broker() {
        sampler::start(config.clone()).map_err(|error| format!("Cannot start the history thread: {error}."))?;
    }
    let mailboxes = Mutex::new(mailboxes.into_iter().map(Some).collect());
    let node = Arc::new(Node { config, placement, notifier, http, files, mailboxes });
    let options = IoOptions { backend: settings.io, direct_io: settings.direct_io, on_fallback };
    let started = node.clone();
    let outcome = linux::run(options, core_specs(&plan, settings), move |io| started.clone().run_core(io));
    node.files.remove();
    outcome.map_err(cannot_start)
}

fn on_fallback(reason: &StartError) {
    tracing::warn!(
        "using epoll, which is as durable as io_uring but needs up to a third more CPU time, because {reason}. \
         Set --io epoll to omit this warning"
    );
}

fn cannot_start(error: StartError) -> String {
    match error.is_about_uring() {
        true => format!("{error}. To start without io_uring, use --io auto or --io epoll."),
        false => with_period(&error.to_string()),
    }
}

/// Chooses and logs the CPUs of all threads, and moves the helper threads to theirs. Also returns a description.
fn place_threads(host: &Host, settings: &Settings) -> Result<(CorePlan, String), String> {
    let topology = cpus::topology(host);
    let (plan, limit) = cpus::core_plan(host, &topology, settings)?;
    if let Some(message) = limit {
        tracing::warn!("{message}");
    }
    if plan.network_cores > 0 && settings.network_cores.is_none() {
        let reason = match cpus::recorded_shards(host, settings) {
            Some(_) => "with --journal-iops, the node keeps the number of shards of its last start",
            None => "--journal-iops allows only some of the cores to have a journal",
        };
        tracing::info!("{reason}: {plan}; to choose otherwise, set --network-cores");
    }
    if !settings.pins_threads() {
        let shards =
            if plan.shards().len() == 1 { "1 shard".to_owned() } else { format!("{} shards", plan.shards().len()) };
        return Ok((plan, format!("{shards} on any CPU")));
    }
    plan.describe_shared_cpus().iter().for_each(|message| tracing::warn!("{message}"));
    let unused = plan.describe_unused_cpus(&topology);
    if let Some(&[cpu @ (2..)]) = settings.cores.as_deref().filter(|_| unused.is_some()) {
        tracing::warn!("--cores {cpu} runs one shard, on CPU {cpu}; for {cpu} shards, use --shards {cpu}");
    }
    let helpers = plan.helper_cpus(&topology);
    linux::set_helper_cpus(&helpers);
    let threads = core_specs(&plan, settings).into_iter().zip(plan.all());
    let threads: Vec<String> = threads.map(|(spec, cpu)| format!("{}={cpu}", spec.name)).collect();
    tracing::info!("CPU of each thread: {} helpers={}", threads.join(" "), CoreList(&helpers));
    let placement = unused.map_or(plan.to_string(), |unused| format!("{plan}, {unused}"));
    Ok((plan, placement))
}

fn broker_config(
    host: &Host,
    settings: &Settings,
    plan: &CorePlan,
    log_levels: LevelControl,
) -> Result<Arc<BrokerConfig>, String> {
    let descriptors = host.descriptors;
    // A dedicated controller gets the memory of one shard.
    let shards = plan.shards().len().max(1) as u64;
    let cores = plan.serving.len().max(1) as u64;
    let available = available_memory(host);
    let assumed = available.unwrap_or(FALLBACK_MEMORY);
    let memory_bytes = match settings.memory {
        Some(size) => check_memory(size.bytes(assumed), cores, available.unwrap_or(u64::MAX))?,
        None if settings.is_dev => sizing::dev_memory(assumed, cores),
        None => sizing::default_memory(assumed, cores),
    };
    check_address_space(memory_bytes, linux::max_address_space())?;
    check_descriptors(plan.serving.len(), descriptors.unwrap_or(usize::MAX))?;
    let mut node = NodeConfig {
        data_dirs: settings.data_dirs.clone(),
        retired_dirs: settings.retired_dirs,
        metadata_dir: settings.metadata_dir.clone(),
        cluster_id: settings.cluster_id.clone(),
        initial_records: settings.initial_records.clone(),
        journal_location: settings.journal_location.clone(),
        deletion_step_bytes: DELETION_STEP_BYTES,
        node_id: settings.node_id,
        shards: plan.shards().len(),
        network_cores: plan.network_cores,
        journal_bytes: settings.journal_bytes.unwrap_or(0).max(MIN_JOURNAL_BYTES * shards),
        initial_journal_bytes: None,
        memory_bytes,
        settings: BrokerSettings::new(settings.node_id, settings.static_configs())?,
        accept_loss: settings.accept_loss,
        journal_bypass: settings.journal_bypass,
        snapshot_after_bytes: None,
        metadata_entry_bytes: None,
        journal_iops: settings.journal_iops,
        min_zero_copy_bytes: settings.zero_copy_send.then_some(engine_runtime::io::MIN_ZERO_COPY_BYTES),
        descriptors,
        max_disk: settings.max_disk,
        remote_store: settings.remote.as_ref().filter(|_| settings.is_broker).map(RemoteStore::start).transpose()?,
        cluster: settings.cluster.clone(),
    };
    if settings.is_broker && settings.journal_bytes.is_some_and(|bytes| bytes < node.journal_bytes) {
        tracing::warn!(
            "--journal (total write-ahead log size) is below the minimum of {}MiB per core; using {}MiB in total. To \
             use less disk space, omit --journal or use fewer --cores",
            MIN_JOURNAL_BYTES >> 20,
            node.journal_bytes >> 20
        );
    }
    let disks = JournalDisk::measure(&node);
    if settings.journal_bytes.is_none() {
        let DefaultJournal { initial, max } = match settings.is_dev {
            true => DefaultJournal::DEV,
            false => DefaultJournal::new(shards, &disks, settings.max_disk),
        };
        (node.initial_journal_bytes, node.journal_bytes) = (Some(initial * shards), max * shards);
    }
    // A broker that has data must start even on a full disk, so that the operator can delete topics.
    if !node.journal_roots().any(|root| root.exists()) {
        disks.iter().try_for_each(|disk| disk.check_space(node.new_journal_disk_bytes()))?;
        if settings.is_broker && !settings.is_dev {
            tracing::info!(
                "the journals (write-ahead logs) and the space reserved for recovery take {}MiB of disk at first; for \
                 tests, --dev needs less",
                (node.new_journal_disk_bytes() * shards) >> 20
            );
        }
    }
    let security = security(settings, &node.settings)?;
    let has_volatile_storage = checks::has_volatile_storage(host, settings);
    let http_memory = Arc::new(HttpMemory::new(memory_bytes));
    let cpus = if settings.pins_threads() { plan.all() } else { Vec::new() };
    let sources = settings.mirror_dir.as_deref().filter(|_| settings.is_broker).map(MirrorDir::open).transpose()?;
    let mirrors = Arc::new(NodeMirrors::new(sources));
    let cpu_times = Some(host::cpu_times::reader(host.clone(), core_specs(plan, settings)));
    let shared = SharedState { log_levels, cpus, cpu_times, http_memory, mirrors, ..SharedState::default() };
    Ok(Arc::new(BrokerConfig { node: Arc::new(node), security, has_volatile_storage, shared }))
}

fn security(settings: &Settings, broker_settings: &BrokerSettings) -> Result<Security, String> {
    let (configs, flags) = (&broker_settings.static_configs, &settings.security);
    let mut security = Security::new(&settings.listeners, configs, flags)?;
    settings.cluster.iter().try_for_each(|cluster| security.configure_cluster(cluster, flags))?;
    settings.http.iter().try_for_each(|http| security.check_http(http.address, flags))?;
    ineffective::static_warnings(&security, flags).iter().for_each(|warning| tracing::warn!("{warning}"));
    let has_acls = configs.get("authorizer.class.name").is_some_and(|name| !name.is_empty());
    let by_default = (security.has_secured_listener() || has_acls).then_some(Path::new("-"));
    let audit_log = settings.audit_log.as_deref().or(by_default).filter(|path| *path != Path::new("off"));
    security.audit = Arc::new(Audit::new(audit_log.map(logging::start_audit).transpose()?));
    if let Some(cluster) = &settings.cluster {
        let audit = security.audit.clone();
        cluster.trust.set_failure_callback(move |peer, reason| {
            let actor = Actor { principal: None, peer, listener: CLUSTER_LISTENER, gateway: None };
            audit.record_auth_failure(linux::wall_clock_ms(), &actor, "TLS", reason);
        });
    }
    settings.data_dirs.iter().for_each(|dir| warn_if_world_writable(dir));
    Ok(security)
}

/// Warns if a data directory is world-writable. The broker creates directories with mode 0700, but does not change an
/// existing one, which may be a mount point.
fn warn_if_world_writable(dir: &Path) {
    if dir.metadata().is_ok_and(|it| it.mode() & 0o002 != 0) {
        tracing::warn!(
            "the data directory {0} is world-writable, so any local user can replace its files; run chmod 700 {0}",
            dir.display()
        );
    }
}

/// Returns the name, CPU and busy-poll time of each thread to start: those that serve clients, then the one that
/// manages the cluster metadata. The latter does not busy-poll if it shares its CPU with one of the others.
fn core_specs(plan: &CorePlan, settings: &Settings) -> Vec<CoreSpec> {
    let pinned = |cpu: usize| settings.pins_threads().then_some(cpu);
    let serving = |(index, cpu): (usize, &usize)| {
        let role = if index < plan.shards().len() { "shard" } else { "network" };
        CoreSpec::new(format!("{role}-{index}"), pinned(*cpu), settings.spin)
    };
    let metadata_spin = if plan.metadata_shares_core() { Duration::ZERO } else { settings.spin };
    let metadata = CoreSpec::new("metadata", pinned(plan.metadata), metadata_spin);
    plan.serving.iter().enumerate().map(serving).chain([metadata]).collect()
}

/// Startup state shared by the core threads.
struct Node {
    config: Arc<BrokerConfig>,
    /// Describes the CPUs of the cores, for the log.
    placement: String,
    /// `None` unless the node runs under systemd.
    notifier: Option<Arc<Notifier>>,
    http: Option<HttpPort>,
    files: RunFiles,
    /// Each core's queue for messages from other cores. A core takes its entry at startup, leaving `None`.
    mailboxes: Mutex<Vec<Option<Mailbox<Message>>>>,
}

impl Node {
    async fn run_core(self: Arc<Self>, io: Io) {
        #[cfg(feature = "planted")]
        engine_runtime::planted::plant_by_name(&std::env::var("CORELOG_PLANTED_BUG").unwrap_or_default());
        let mailbox = self.mailboxes.lock().expect("the mailbox lock is not poisoned")[io.core()].take();
        let mailbox = mailbox.expect("each core takes its mailbox only once");
        if let Some(notifier) = self.notifier.clone().filter(|_| io.core() == 0) {
            let task_io = io.clone();
            io.spawn(Class::Foreground, async move {
                task_io.terminated().await;
                notifier.advance(Phase::Stopping);
            });
        }
        if io.core() == 0 && self.config.node.min_zero_copy_bytes.is_some() && io.stats().io_backend() == "epoll" {
            tracing::warn!("--zero-copy-send has no effect, because it needs io_uring");
        }
        let ready = |cluster_id: &str, addresses: &[SocketAddr]| {
            let listeners = self.config.security.listeners.iter().zip(addresses).map(|(listener, address)| {
                let own = &listener.config.advertised;
                let advertised =
                    Endpoint { port: if own.port == 0 { address.port() } else { own.port }, ..own.clone() }.address();
                let name = Some(listener.config.name().to_owned()).filter(|name| name != "PLAINTEXT");
                let advertised = (advertised != address.to_string()).then(|| format!("advertised as {advertised}"));
                match Vec::from_iter(name.into_iter().chain(advertised)).join(", ") {
                    details if details.is_empty() => address.to_string(),
                    details => format!("{address} ({details})"),
                }
            });
            let listeners = listeners.collect::<Vec<_>>().join(" and ");
            let state = if addresses.is_empty() { "ready".to_owned() } else { format!("listening on {listeners}") };
            let data_dirs = config::format_dirs(&self.config.node.data_dirs);
            if let Some(url) = self.http.as_ref().and_then(|http| http.console_url.as_ref()) {
                tracing::info!("web console on {url}");
                tracing::info!("schema registry on {url}registry");
            }
            tracing::info!("{state}, data in {data_dirs}, {}, cluster {cluster_id}", self.placement);
            let http = self.http.as_ref().map(|http| http.address);
            if let Err(message) = self.files.announce(&self.config, cluster_id, addresses, http) {
                exit_process(&self.files, Err(run::FatalError::Listen(message)));
            }
            if let Some(notifier) = &self.notifier {
                notifier.advance(Phase::Running);
            }
        };
        exit_process(&self.files, run::run_core(io, mailbox, self.config.clone(), Box::new(ready)).await);
    }
}

/// Ends the process from a task of a core. `std::process::exit` would first destroy the core's thread-local variables.
/// That drops the runnable tasks, whose destructors use the same variables and panic.
#[expect(unsafe_code, reason = "the standard library has no _exit")]
fn exit_without_destructors(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(status) }
}

/// Flushes the log output and exits the process, with status 1 if `outcome` is an error. The first core to finish
/// running calls this, without waiting for the other cores.
fn exit_process(files: &RunFiles, outcome: Result<(), run::FatalError>) {
    match outcome {
        // All data is durable, so the other cores have nothing left to do.
        Ok(()) => {
            files.remove();
            logging::finish(None);
            exit_without_destructors(0)
        }
        // The node has no replicas left, and a service manager must not restart it.
        Err(error) if error.is_decommissioned() => {
            static STOP: Once = Once::new();
            STOP.call_once(|| {
                tracing::info!("{error}");
                files.remove();
                logging::finish(None);
                exit_without_destructors(0)
            })
        }
        // Every core sees the failure. The first one reports it and exits.
        Err(error) => ERROR_REPORTED.call_once(|| {
            files.remove();
            logging::finish(Some(&with_period(&error.to_string())));
            exit_without_destructors(1)
        }),
    }
}

/// Ensures that a fatal error is reported only once.
static ERROR_REPORTED: Once = Once::new();
