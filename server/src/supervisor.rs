//! The node's interface to its service manager: SIGHUP, and the notification protocol of systemd (`sd_notify(3)`).

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corelog_broker::broker::BrokerConfig;
use corelog_broker::health;
use corelog_broker::limits::HEARTBEAT_INTERVAL;
use engine_runtime::io::linux::{self, Hangups};

use crate::config::Serve;

/// Starts the thread that handles SIGHUP. It resets the log level to the value that a restart with `flags` would use, and
/// asks core 0 to reload the certificates.
///
/// # Errors
/// If the thread cannot be started.
pub fn reload_on_hangup(hangups: Hangups, flags: Serve, config: Arc<BrokerConfig>) -> io::Result<()> {
    linux::spawn_background_thread("reload", move || {
        loop {
            hangups.wait();
            config.shared.reload_requested.store(true, Ordering::Relaxed);
            match flags.read_file().and_then(|file| flags.log_settings(file.as_deref())) {
                Ok(settings) => config.shared.log_levels.set(settings.levels, "SIGHUP"),
                Err(reason) => tracing::error!("the log level is unchanged after SIGHUP: {reason}"),
            }
        }
    })
}

/// Checks that the process may start threads, so that the first component to need one is not blamed.
///
/// # Errors
/// A message with the remedy.
pub fn check_threads() -> Result<(), String> {
    linux::spawn_background_thread("probe", || {}).map_err(|error| {
        let remedy = match error.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported => {
                "A seccomp profile must allow clone, and must allow clone3 or fail it with ENOSYS. Use the seccomp.json \
                 of this release, or a newer container engine"
            }
            _ => "Raise the limit on threads (ulimit -u, TasksMax=, --pids-limit)",
        };
        format!("Cannot start a thread: {error}. {remedy}.")
    })
}

/// The phases of a node's lifetime, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The node recovers its data or waits for the controller quorum.
    Starting,
    /// The node has opened its client ports.
    Running,
    /// The node has received SIGTERM or SIGINT.
    Stopping,
}

/// Reports the node's phase to systemd and feeds the watchdog.
///
/// The watchdog is fed only while `/live` would return 200, so systemd restarts a node on which any core hangs. It is
/// not fed during startup, because the first message would start its timer.
///
/// The socket is opened once, so that a node without free descriptors can still feed the watchdog. Sends never block. A
/// status that could not be sent is sent again at the next tick.
pub struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
    config: Arc<BrokerConfig>,
    /// The current phase, and the last status message that was sent.
    state: Mutex<(Phase, &'static str)>,
}

impl Notifier {
    /// Starts the notifier's thread if `NOTIFY_SOCKET` is set.
    ///
    /// # Errors
    /// If the address is invalid, or the socket or the thread cannot be created.
    pub fn start(config: &Arc<BrokerConfig>) -> io::Result<Option<Arc<Notifier>>> {
        let Some(address) = std::env::var_os("NOTIFY_SOCKET").filter(|it| !it.is_empty()) else { return Ok(None) };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        let (address, state) = (parse_address(&address)?, Mutex::new((Phase::Starting, "")));
        let notifier = Arc::new(Notifier { socket, address, config: config.clone(), state });
        let watchdog = std::env::var("WATCHDOG_USEC").ok().and_then(|us| us.parse().ok()).map(Duration::from_micros);
        let interval = watchdog.map_or(HEARTBEAT_INTERVAL, |timeout| HEARTBEAT_INTERVAL.min(timeout / 4));
        notifier.advance(Phase::Starting);
        let own = notifier.clone();
        linux::spawn_background_thread("notify", move || {
            loop {
                std::thread::park_timeout(interval);
                if own.advance(Phase::Starting) != Phase::Starting && watchdog.is_some() && own.is_live() {
                    own.send("WATCHDOG=1");
                }
            }
        })
        .map_err(|error| io::Error::other(format!("cannot start a thread: {error}")))?;
        Ok(Some(notifier))
    }

    /// Enters `phase` unless the node is already past it, and sends the status if it has changed. Returns the current
    /// phase.
    pub fn advance(&self, phase: Phase) -> Phase {
        let (current, sent) = &mut *self.state.lock().expect("the notifier's lock is not poisoned");
        *current = phase.max(*current);
        let status = match current {
            Phase::Starting if self.config.node.cluster.is_some() => {
                "STATUS=Recovering data or waiting for the controllers; the first start needs all of them"
            }
            Phase::Starting => "STATUS=Recovering data",
            Phase::Running if !self.is_live() => "READY=1\nSTATUS=A core is stalled",
            Phase::Running if !health::is_ready(&self.config.shared) => "READY=1\nSTATUS=Not ready; see the log",
            Phase::Running => "READY=1\nSTATUS=Ready",
            Phase::Stopping => "STOPPING=1\nSTATUS=Stopping",
        };
        if status != *sent && self.send(status) {
            *sent = status;
        }
        *current
    }

    fn is_live(&self) -> bool {
        health::is_live(&self.config.shared, self.config.node.cores(), linux::now())
    }

    fn send(&self, message: &str) -> bool {
        self.socket.send_to_addr(message.as_bytes(), &self.address).is_ok()
    }
}

/// Parses the value of `NOTIFY_SOCKET`: a path, or `@` and a name in the abstract namespace.
fn parse_address(text: &OsStr) -> io::Result<SocketAddr> {
    match text.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(text),
    }
}
