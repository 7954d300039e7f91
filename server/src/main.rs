//! The `corelog` binary: parses the settings, assigns the cores and runs the broker or a subcommand.
//!
//! This is the only place that selects the broker's production I/O backend. Everything after startup is in the
//! libraries.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, Once};

use corelog::cli::{self, Command, with_period};
use corelog::config::{self, ConsoleMode, Serve, Settings};
use corelog::host::affinity::Affinities;
use corelog::host::iops_limit::IopsLimit;
use corelog::host::layout::Layout;
use corelog::host::start::{CheckedNode, StartChecks};
use corelog::host::{self, Host, checks, journal_writes, locks};
use corelog::http;
use corelog::http::OidcClient;
use corelog::http::server::HttpPort;
use corelog::remote_store::RemoteStore;
use corelog::resident_code;
use corelog::run_files::RunFiles;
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
use credentials::shell;
use engine::mirror::NodeMirrors;
use engine::node::{Message, NodeConfig, node_mailboxes};
use engine_metadata::brokers::{CLUSTER_LISTENER, Endpoint};
use engine_runtime::io::linux::{self, Hangups, IoBackend, IoOptions, StartError};
use engine_runtime::io::mailbox::Mailbox;
use engine_runtime::io::{Class, Io};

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
    // The message may quote a setting that has a line break.
    logging::finish(outcome.as_ref().err().map(|reason| with_period(reason).replace('\n', "\\n")).as_deref());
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
    let file = file?;
    let oidc = flags.oidc_config(file.as_deref())?;
    let mut settings = flags.clone().settings_for_start(file.as_deref())?;
    settings.console.hosts.extend(oidc.as_ref().and_then(|it| it.console_url.host_str()).map(str::to_owned));
    if flags.check_config {
        // Opening the audit log could create the file, and with the wrong owner.
        settings.audit_log = Some("off".into());
    }
    let host = Host::current();
    let iops_limit = match flags.check_config {
        true => IopsLimit::read(&host, &mut settings),
        false => IopsLimit::find(&host, &mut settings),
    };
    let layout = Layout::new(&host, &settings)?;
    layout.log(&settings);
    layout.place_helper_threads();
    let affinities = Arc::new(Affinities::new(&layout));
    let files = if flags.check_config { RunFiles::default() } else { RunFiles::create(&settings)? };
    let config = broker_config(&host, &settings, &layout, &affinities, log_levels)?;
    // A node without a console may share the configuration of the others.
    let has_console = settings.is_broker && settings.http.is_some() && settings.console.mode != ConsoleMode::Off;
    let oidc = if has_console { oidc } else { None };
    let oidc = oidc.map(|oidc| OidcClient::new(oidc, &config, settings.security.jaas_file.as_deref())).transpose()?;
    journal_writes::startup_warnings(&host, &settings).iter().for_each(|message| tracing::warn!("{message}"));
    checks::log_problems(&host, &settings, &layout);
    if flags.check_config {
        if settings.io == Some(IoBackend::Uring) {
            linux::check_io_uring()
                .and_then(|()| linux::check_locked_memory(layout.cores.all().len()))
                .map_err(cannot_start)?;
        }
        tracing::info!(target: logging::NOTICE_TARGET, "the configuration is valid");
        return Ok(());
    }
    settings.data_dirs.iter().try_for_each(|dir| locks::wait_until_unlocked(&host, dir))?;
    iops_limit.save(&host, &settings)?;
    supervisor::reload_on_hangup(hangups, flags, config.clone())
        .map_err(|error| format!("Cannot start the thread that handles SIGHUP: {error}."))?;
    run(&settings, config, oidc, layout, affinities, files)
}

fn run(
    settings: &Settings,
    config: Arc<BrokerConfig>,
    oidc: Option<OidcClient>,
    layout: Layout,
    affinities: Arc<Affinities>,
    files: RunFiles,
) -> Result<(), String> {
    let notifier = Notifier::start(&config)
        .map_err(|error| format!("Cannot notify the service manager through NOTIFY_SOCKET: {error}."))?;
    allocator::tune_for_limit(config.node.memory_bytes);
    resident_code::start_limiter(config.node.memory_bytes)
        .map_err(|error| format!("Cannot start the thread that limits the resident code: {error}."))?;
    let mailboxes = node_mailboxes(&config.node);
    let http = http::server::start(settings, &config, oidc, mailboxes[0].external_sender())?;
    if config.node.is_broker() {
        sampler::start(config.clone()).map_err(|error| format!("Cannot start the history thread: {error}."))?;
    }
    affinities.clone().watch(config.clone()).map_err(|error| format!("Cannot start the affinity thread: {error}."))?;
    let cores = layout.core_specs(settings.spin);
    let mailboxes = Mutex::new(mailboxes.into_iter().map(Some).collect());
    let node = Arc::new(Node { config, layout, affinities, notifier, http, files, mailboxes });
    let options = IoOptions { backend: settings.io, direct_io: settings.direct_io, on_fallback };
    let started = node.clone();
    let outcome = linux::run(options, cores, move |io| started.clone().run_core(io));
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

fn broker_config(
    host: &Host,
    settings: &Settings,
    layout: &Layout,
    affinities: &Arc<Affinities>,
    log_levels: LevelControl,
) -> Result<Arc<BrokerConfig>, String> {
    let CheckedNode { config: mut node, mut security, mirror_sources } =
        StartChecks::run(host, settings, &layout.cores)?.accept(settings)?;
    let remote = settings.remote.as_ref().filter(|_| settings.is_broker);
    node.remote_store = remote.map(|remote| RemoteStore::start(remote, &settings.data_dirs)).transpose()?;
    ineffective::static_warnings(&security, &settings.security).iter().for_each(|warning| tracing::warn!("{warning}"));
    start_audit(settings, &node, &mut security)?;
    settings.data_dirs.iter().for_each(|dir| warn_if_world_writable(dir));
    let shared = SharedState {
        log_levels,
        cpus: Mutex::new(affinities.pinned_cpus()),
        cpu_times: Some(host::cpu_times::reader(host.clone(), layout.core_specs(settings.spin), affinities.clone())),
        flags: corelog::tuning_flags::in_effect(settings, layout, &node),
        http_memory: Arc::new(HttpMemory::new(node.memory_bytes)),
        mirrors: Arc::new(NodeMirrors::new(mirror_sources)),
        ..SharedState::default()
    };
    let has_volatile_storage = checks::has_volatile_storage(host, settings);
    Ok(Arc::new(BrokerConfig { node: Arc::new(node), security, has_volatile_storage, shared }))
}

fn start_audit(settings: &Settings, node: &NodeConfig, security: &mut Security) -> Result<(), String> {
    let has_acls = node.settings.static_configs.get("authorizer.class.name").is_some_and(|name| !name.is_empty());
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
    Ok(())
}

/// Warns if a data directory is world-writable. The broker creates directories with mode 0700, but does not change an
/// existing one, which may be a mount point.
fn warn_if_world_writable(dir: &Path) {
    if dir.metadata().is_ok_and(|it| it.mode() & 0o002 != 0) {
        tracing::warn!(
            "the data directory {} is world-writable, so any local user can replace its files; run chmod 700 {}",
            dir.display(),
            shell::last_operand(&dir.to_string_lossy())
        );
    }
}

/// Startup state shared by the core threads.
struct Node {
    config: Arc<BrokerConfig>,
    layout: Layout,
    affinities: Arc<Affinities>,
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
        self.affinities.register(io.core());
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
            tracing::info!("{state}, data in {data_dirs}, {}, cluster {cluster_id}", self.layout);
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
