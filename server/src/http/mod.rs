//! The HTTP endpoint for `/metrics` (Prometheus text format) and the `/ready` and `/live` probes.
//!
//! A dedicated thread accepts connections. The cores' counters are read directly, so a stalled core still shows up in
//! the metrics. Each request gets its own thread and [`METRICS_TIMEOUT`] per direction, so an idle client cannot block
//! a probe.
//!
//! Invariant: this module never touches the io_uring instances, files or locks of the data path. It uses standard
//! library sockets, for which the tidy test makes an exception.
//!
//! [`METRICS_TIMEOUT`]: crate::limits::METRICS_TIMEOUT

pub(crate) mod metrics;
mod process;

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use engine::io::{Instant, uring};
use engine::link::eviction::select_eviction_victim;
use engine::stats::{CoreStats, Gauge, ReplicationStats};
use rustls::ServerConnection;

use crate::broker::{BrokerConfig, SharedState};
use crate::config::MetricsAddress;
use crate::cores::CorePlan;
use crate::limits::{
    ACCEPT_PAUSE, CORE_STALL_TIMEOUT, MAX_METRICS_CONNECTIONS, MAX_METRICS_HEADERS, MAX_METRICS_REQUEST_BYTES,
    METRICS_TIMEOUT,
};
use crate::security::audit::Actor;
use crate::security::node::METRICS_LISTENER;
use crate::stats::topics::MetricsOptions;

/// Binds the metrics address, if there is one. If the default address is unavailable, logs a warning and returns
/// `None`, since several brokers may share a machine.
///
/// # Errors
/// If an explicitly configured address cannot be bound.
pub fn listen(wanted: Option<MetricsAddress>) -> Result<Option<TcpListener>, String> {
    let Some(MetricsAddress { address, is_default }) = wanted else { return Ok(None) };
    #[expect(clippy::disallowed_methods, reason = "the metrics thread has no Io")]
    let listener = TcpListener::bind(address);
    match listener {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if is_default => {
            tracing::warn!(
                "metrics are disabled: cannot listen on {address} ({error}); choose another address with --metrics"
            );
            Ok(None)
        }
        Err(error) => Err(format!(
            "Cannot serve metrics on {address}: {error}. Choose another address with --metrics, or disable \
             them with --metrics off."
        )),
    }
}

/// Starts the thread that serves metrics on `listener`.
///
/// # Errors
/// If the thread cannot be started.
pub fn serve(listener: TcpListener, config: Arc<BrokerConfig>, plan: &CorePlan) -> io::Result<()> {
    let scheme =
        if config.security.metrics.as_ref().is_some_and(|guard| guard.tls.is_some()) { "https" } else { "http" };
    tracing::info!("metrics on {scheme}://{}/metrics", listener.local_addr()?);
    let (shards, process) = (plan.shards.len(), process::ProcFiles::open());
    let server =
        Arc::new(MetricsServer { config, shards, process, connections: Mutex::default(), ended: Condvar::new() });
    uring::spawn_background_thread("metrics", move || server.serve(&listener))
}

struct MetricsServer {
    config: Arc<BrokerConfig>,
    shards: usize,
    process: process::ProcFiles,
    /// The connections being served, oldest first.
    connections: Mutex<Vec<(IpAddr, Arc<TcpStream>)>>,
    ended: Condvar,
}

/// An HTTP response: status, content type and body.
type HttpResponse = (&'static str, &'static str, String);

/// The paths whose status, but not body, is served without authentication.
const PROBES: [&str; 2] = ["/live", "/ready"];

const PLAIN: &str = "text/plain; charset=utf-8";

impl MetricsServer {
    fn serve(self: &Arc<MetricsServer>, listener: &TcpListener) {
        loop {
            match listener.accept() {
                Ok((stream, peer)) => self.spawn_handler(Arc::new(stream), peer),
                Err(_) => std::thread::park_timeout(ACCEPT_PAUSE),
            }
        }
    }

    /// Serves a connection on a new thread. At the connection limit, closes another connection first.
    fn spawn_handler(self: &Arc<MetricsServer>, stream: Arc<TcpStream>, peer: SocketAddr) {
        let mut connections = self.connections();
        while connections.len() >= MAX_METRICS_CONNECTIONS {
            let position = select_eviction_victim(connections.iter().map(|(address, _)| *address));
            let (_, oldest) = &connections[position.expect("the connection list is not empty at the limit")];
            drop(oldest.shutdown(Shutdown::Both));
            connections = self.ended.wait(connections).expect("the connection list lock is not poisoned");
        }
        connections.push((peer.ip(), stream.clone()));
        let server = self.clone();
        let body = move || {
            // An error affects only this client, so ignore it.
            drop(server.handle_connection(&stream, peer));
            server.connections().retain(|(_, other)| !Arc::ptr_eq(other, &stream));
            server.ended.notify_one();
        };
        if uring::spawn_background_thread("metrics", body).is_err() {
            connections.pop();
        }
    }

    fn connections(&self) -> MutexGuard<'_, Vec<(IpAddr, Arc<TcpStream>)>> {
        self.connections.lock().expect("the connection list lock is not poisoned")
    }

    fn handle_connection(&self, stream: &TcpStream, peer: SocketAddr) -> io::Result<()> {
        let mut stream = DeadlineStream {
            stream,
            write_deadline: uring::now() + 2 * METRICS_TIMEOUT,
            read_deadline: uring::now() + METRICS_TIMEOUT,
        };
        let Some(tls) = self.config.security.metrics.as_ref().and_then(|guard| guard.tls.as_ref()) else {
            return self.handle_request(&mut stream, peer);
        };
        let mut session = ServerConnection::new(tls.config()).map_err(io::Error::other)?;
        self.handle_request(&mut rustls::Stream::new(&mut session, &mut stream), peer)?;
        session.send_close_notify();
        session.complete_io(&mut stream).map(drop)
    }

    fn handle_request(&self, stream: &mut (impl Read + Write), peer: SocketAddr) -> io::Result<()> {
        let mut challenge = String::new();
        let (status, kind, body) = match (read_request(stream)?, &self.config.security.metrics) {
            // The kubelet cannot send a secret with a probe. The body is withheld, because it may describe the cluster.
            (Some(request), Some(_)) if request.authorization.is_empty() && PROBES.contains(&request.path.as_str()) => {
                let (status, ..) = self.page(&request.path, &request.query);
                (status, PLAIN, String::new())
            }
            (Some(request), Some(guard)) if !guard.admits(&request.authorization) => {
                let actor = Actor { principal: None, peer, listener: METRICS_LISTENER };
                let reason = if request.authorization.is_empty() {
                    "the request has no Authorization header"
                } else {
                    "the token or password is wrong"
                };
                self.config.security.audit.record_auth_failure(uring::wall_clock_ms(), &actor, guard.scheme(), reason);
                challenge = format!("WWW-Authenticate: {} realm=\"corelog\"\r\n", guard.scheme());
                ("401 Unauthorized", PLAIN, "authentication required; see --metrics-auth\n".to_owned())
            }
            (Some(request), _) => self.page(&request.path, &request.query),
            (None, _) => ("400 Bad Request", PLAIN, "expected an HTTP GET request\n".to_owned()),
        };
        let head = format!(
            "HTTP/1.1 {status}\r\n{challenge}Content-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes())?;
        stream.write_all(body.as_bytes())
    }

    fn page(&self, path: &str, query: &str) -> HttpResponse {
        let probe = |is_healthy: bool, failure: &str| match is_healthy {
            true => ("200 OK", PLAIN, "ok\n".to_owned()),
            false => ("503 Service Unavailable", PLAIN, format!("{failure}\n")),
        };
        match path {
            "/metrics" => ("200 OK", metrics::CONTENT_TYPE, render_metrics(&self.config, &self.process)),
            "/costs" if engine::costs::ARE_COUNTED => ("200 OK", PLAIN, engine::costs::report()),
            "/ready" => match wants_in_sync(query) {
                None => ("400 Bad Request", PLAIN, "expected /ready or /ready?in-sync=1\n".to_owned()),
                Some(_) if !is_ready(&self.config.shared) => {
                    probe(false, if self.shards > 0 { "not accepting produce requests" } else { "no quorum" })
                }
                Some(wants_in_sync) => {
                    let is_checked = wants_in_sync && self.config.node.cluster.is_some();
                    let problem = is_checked.then(|| sync_problem(&self.config.shared.core_stats())).flatten();
                    probe(problem.is_none(), &problem.unwrap_or_default())
                }
            },
            "/live" => {
                probe(is_live(&self.config.shared, self.shards, uring::now()), "a core is stalled or has not started")
            }
            _ => ("404 Not Found", PLAIN, "not found; the available paths are /metrics, /ready and /live\n".to_owned()),
        }
    }
}

/// Returns the page `/metrics`. This takes long on a large node, so it must not run on a core.
pub(crate) fn metrics_text(config: &BrokerConfig) -> String {
    render_metrics(config, &process::ProcFiles::open())
}

fn render_metrics(config: &BrokerConfig, process: &process::ProcFiles) -> String {
    let (shared, settings, now) = (&config.shared, &config.node.settings, uring::now());
    let (image, certificates) = (shared.image(), config.security.all_tls());
    let topics = metrics::topics::TopicSnapshot::new(&shared.topics.lock(), now);
    let node = metrics::Node {
        is_ready: is_ready(&config.shared),
        memory_limit_bytes: config.node.memory_bytes,
        shards: config.node.shards,
        cpus: shared.cpus.clone(),
        now,
        start_time_ms: shared.start_time_ms.get().copied().unwrap_or_else(uring::wall_clock_ms),
        is_clustered: config.node.cluster.is_some(),
        data_dirs: config.node.data_dirs.clone(),
        certificates: certificates.filter_map(|tls| Some((tls.listener().to_owned(), tls.expiry_s()?))).collect(),
        settings: settings.clone(),
        options: MetricsOptions::new(&image.broker_values(settings)),
        image,
        topics,
    };
    metrics::render(&config.shared.core_stats(), &node, &process.stats())
}

/// Returns true if clients can connect and produce.
pub(crate) fn is_ready(shared: &SharedState) -> bool {
    let listens = shared.listening.load(Ordering::Relaxed) && !shared.stopping.load(Ordering::Relaxed);
    listens && shared.core_stats().iter().all(|core| core.is_unready.get() == 0)
}

/// Parses the query string of `/ready`. Returns `None` for an unknown one, so that a misspelled `in-sync` cannot pass as
/// the weaker check.
fn wants_in_sync(query: &str) -> Option<bool> {
    match query {
        "" | "in-sync=0" | "in-sync=false" => Some(false),
        "in-sync" | "in-sync=1" | "in-sync=true" => Some(true),
        _ => None,
    }
}

/// Returns the reason why it is not yet safe to stop another node of the cluster, or `None` if this node is in sync.
fn sync_problem(cores: &[Arc<CoreStats>]) -> Option<String> {
    let sum =
        |gauge: fn(&ReplicationStats) -> &Gauge| cores.iter().map(|core| gauge(&core.replication).get()).sum::<i64>();
    match sum(|stats| &stats.out_of_sync_replicas) {
        _ if sum(|stats| &stats.is_in_sync) > 0 => None,
        _ if sum(|stats| &stats.is_vote_missing) > 0 => {
            Some("this node has no vote in the controller quorum; its log gives the remedy".to_owned())
        }
        0 => Some("this node is fenced or has no contact with the active controller".to_owned()),
        replicas => Some(format!("replicas that have not joined their ISR yet: {replicas}")),
    }
}

/// Returns the result of the liveness probe: true if every core has recently recorded a heartbeat. That covers the
/// `shards` threads that serve partitions and the one that manages the cluster metadata.
pub(crate) fn is_live(shared: &SharedState, shards: usize, now: Instant) -> bool {
    let cores = shared.core_stats();
    cores.len() == shards + 1 && cores.iter().all(|core| heartbeat_age(core, now) <= CORE_STALL_TIMEOUT)
}

/// Returns the time since a per-core thread last recorded a heartbeat. It records one when it runs its tasks, so a
/// large age means that it has stalled.
fn heartbeat_age(core: &CoreStats, now: Instant) -> Duration {
    now.since(Instant(core.heartbeat_ns.get()))
}

/// A TCP stream with absolute read and write deadlines, which a slow peer cannot extend.
struct DeadlineStream<'s> {
    stream: &'s TcpStream,
    read_deadline: Instant,
    write_deadline: Instant,
}

fn left_until(deadline: Instant) -> io::Result<Option<Duration>> {
    Some(deadline.since(uring::now())).filter(|left| !left.is_zero()).map(Some).ok_or(io::ErrorKind::TimedOut.into())
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(left_until(self.read_deadline)?)?;
        self.stream.read(buffer)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(left_until(self.write_deadline)?)?;
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A parsed HTTP GET request.
#[derive(Debug, PartialEq, Eq)]
struct GetRequest {
    /// The request path, without the query string.
    path: String,
    /// The query string, without the question mark; empty if absent.
    query: String,
    /// The value of the Authorization header; empty if absent.
    authorization: String,
}

/// Reads an HTTP request. Returns `None` if it is malformed, too large or not a GET.
fn read_request(stream: &mut impl Read) -> io::Result<Option<GetRequest>> {
    let mut bytes = Vec::with_capacity(1 << 10);
    loop {
        let mut piece = [0; 1 << 10];
        let read = stream.read(&mut piece)?;
        bytes.extend_from_slice(&piece[..read]);
        match parse(&bytes) {
            Parsed::Get(get) => return Ok(Some(get)),
            Parsed::Partial if read > 0 && bytes.len() < MAX_METRICS_REQUEST_BYTES => {}
            Parsed::Partial | Parsed::Other => return Ok(None),
        }
    }
}

/// The result of parsing the bytes of an HTTP request received so far.
#[derive(Debug, PartialEq, Eq)]
enum Parsed {
    Get(GetRequest),
    Partial,
    Other,
}

fn parse(bytes: &[u8]) -> Parsed {
    let mut headers = [httparse::EMPTY_HEADER; MAX_METRICS_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(httparse::Status::Partial) => Parsed::Partial,
        Ok(httparse::Status::Complete(_)) => match (request.method, request.path) {
            (Some("GET"), Some(path)) => {
                let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("authorization"));
                let authorization = String::from_utf8_lossy(header.map_or(&[], |header| header.value)).into_owned();
                let (path, query) = path.split_once('?').unwrap_or((path, ""));
                Parsed::Get(GetRequest { path: path.to_owned(), query: query.to_owned(), authorization })
            }
            _ => Parsed::Other,
        },
        Err(_) => Parsed::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_requires_listening_and_accepting_produce() {
        let (shared, core) = (SharedState::default(), Arc::new(CoreStats::default()));
        shared.stats.lock().expect("the stats lock is not poisoned").insert(0, core.clone());
        assert!(!is_ready(&shared), "not ready before listening");
        shared.listening.store(true, Ordering::Relaxed);
        assert!(is_ready(&shared));
        core.is_unready.set(1);
        assert!(!is_ready(&shared), "not ready with a full disk");
        core.is_unready.set(0);
        shared.stopping.store(true, Ordering::Relaxed);
        assert!(!is_ready(&shared), "not ready during shutdown");
    }

    #[test]
    fn live_requires_a_heartbeat_from_every_core() {
        let (shared, now) = (SharedState::default(), Instant(100_000_000_000));
        let add = |at: Instant| {
            let core = Arc::new(CoreStats::default());
            core.record_heartbeat(at.0);
            let index = shared.core_stats().len();
            shared.stats.lock().expect("the stats lock is not poisoned").insert(index, core);
        };
        add(now);
        assert!(!is_live(&shared, 1, now), "the metadata core has not started");
        add(now);
        assert!(is_live(&shared, 1, now) && is_live(&shared, 1, now + CORE_STALL_TIMEOUT));
        let after_timeout = now + CORE_STALL_TIMEOUT + Duration::from_nanos(1);
        assert!(!is_live(&shared, 1, after_timeout), "both cores are stalled");
        shared.core_stats()[0].record_heartbeat(after_timeout.0);
        assert!(!is_live(&shared, 1, after_timeout), "one core is stalled");
        shared.core_stats()[1].record_heartbeat(after_timeout.0);
        assert!(is_live(&shared, 1, after_timeout));
    }

    #[test]
    fn only_get_requests_are_parsed() {
        let get = |path: &str, query: &str| {
            Parsed::Get(GetRequest { path: path.to_owned(), query: query.to_owned(), authorization: String::new() })
        };
        assert_eq!(parse(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n"), get("/metrics", ""));
        assert_eq!(parse(b"GET /live?verbose=1 HTTP/1.0\r\n\r\n"), get("/live", "verbose=1"));
        assert_eq!(parse(b"GET /metrics HTTP/1.1\r\nHost:"), Parsed::Partial);
        assert_eq!(parse(b""), Parsed::Partial);
        for other in [&b"POST /metrics HTTP/1.1\r\n\r\n"[..], b"\0\0\0\x10\0\x12\0\x03", b"GET\r\n\r\n"] {
            assert_eq!(parse(other), Parsed::Other);
        }
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(MAX_METRICS_HEADERS + 1));
        assert_eq!(parse(many.as_bytes()), Parsed::Other);
    }
}
