//! Accepts the connections of the HTTP port, and routes their requests.
//!
//! A client gets `READ_TIMEOUT` for the TLS handshake and for the head of each request, and `WRITE_TIMEOUT` to take
//! each response. `connections` limits their number.
//!
//! A stopping node rejects the requests that can change something, and waits for the responses of those that have begun.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use corelog_broker::broker::BrokerConfig;
use corelog_broker::drain::ExitHold;
use corelog_broker::limits::ACCEPT_PAUSE;
use corelog_broker::security::tls::Tls;
use engine::node::Message;
use engine::node::schema_log::RegistryPort;
use engine_metadata::brokers::{EndpointType, address};
use engine_runtime::io::mailbox::ExternalSender;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Sleep, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tower_service::Service;

use super::api::service::{Api, peer_of};
use super::assets;
use super::body::{CONTENT_TYPE_EVENTS, header_text};
use super::connections::{Connections, OpenConnection, Phase, last_response};
use super::monitoring::Monitoring;
use super::origin::check_host;
use super::problem::Problem;
use super::registry::{self, Port, RegistryApi};
use crate::config::{ConsoleMode, HttpAddress, Settings};
use crate::gateway::connector::LocalNode;
use crate::gateway::login::HttpPeer;
use crate::gateway::oidc::OidcClient;
use crate::registry::Registry;
use crate::runtime;

/// The time for the TLS handshake, and for the head of a request including the idle time before it.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a response, or one event of a stream, may wait for the client.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// The largest head of a request. It fits a large OAuth token.
const MAX_HEAD_BYTES: usize = 32 << 10;
/// The memory of a connection with TLS and full buffers.
const CONNECTION_BYTES: usize = 128 << 10;
/// The range of the connection limit. Within it, connections get a sixteenth of the descriptors, and a quarter of the
/// HTTP server's memory.
const MIN_CONNECTIONS: usize = 32;
const MAX_CONNECTIONS: usize = 512;
/// The connections that wait in the kernel beyond that limit.
const MAX_QUEUED_CONNECTIONS: u32 = 4_096;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// The headers of every response. The console loads only its own files, and cannot assign text as markup.
const SECURITY_HEADERS: [(HeaderName, &str); 4] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// The HTTP port of a running node.
#[derive(Debug, Clone)]
pub struct HttpPort {
    /// The bound address.
    pub address: SocketAddr,
    /// The URL of the web console, if the node serves it.
    pub console_url: Option<String>,
}

/// Creates the schema registry of a broker. Binds the HTTP port and the port of the registry, if there are any, and
/// starts to serve them. `cores` reaches the cores once they have started. Returns the HTTP port, if there is one.
///
/// # Errors
/// If an explicitly configured address cannot be bound, or the runtime cannot be started. If the default address is
/// unavailable, the node runs without the port, since several brokers may share a machine.
pub fn start(
    settings: &Settings,
    config: &Arc<BrokerConfig>,
    oidc: Option<OidcClient>,
    cores: ExternalSender<Message>,
) -> Result<Option<HttpPort>, String> {
    let node = Arc::new(LocalNode::new(config.clone(), cores));
    let weak = Arc::downgrade(&node);
    config.shared.http_memory.on_growth(move || weak.upgrade().into_iter().for_each(|it| it.signal_serving_cores()));
    let registry = config.node.is_broker().then(|| Registry::new(node.clone()));
    let listener = listen(settings.http)?;
    let registry_listener =
        settings.schema_registry.filter(|_| registry.is_some()).map(listen_for_registry).transpose()?;
    if listener.is_none() && registry_listener.is_none() {
        return Ok(None);
    }
    let failed = |error: io::Error| format!("Cannot start the HTTP server: {error}.");
    let runtime = runtime::handle().map_err(failed)?;
    let _in_runtime = runtime.enter();
    let is_shared = listener.is_some() && settings.console.mode != ConsoleMode::Off;
    let served = if is_shared { &listener } else { &registry_listener };
    if let Some((registry, served)) = registry.as_ref().zip(served.as_ref()) {
        let number = served.local_addr().map_err(failed)?.port();
        let needs_tls = config.security.metrics.as_ref().is_some_and(|guard| guard.tls.is_some());
        config.shared.registry_port.get_or_init(|| RegistryPort { number, is_own: !is_shared, needs_tls });
        runtime.spawn(registry.clone().load_once_created());
    }
    let apis = registry.map(|registry| (Api::start(node, settings.console.clone(), oidc, registry.clone()), registry));
    if let Some((listener, (api, registry))) = registry_listener.zip(apis.clone()) {
        let service = Arc::new(RegistryApi { api, registry, port: Port::Own });
        let router = Router::new().fallback(move |request: Request| service.clone().respond(request));
        let (server, listener, bound) = Server::new(config, listener, router).map_err(failed)?;
        tracing::info!("schema registry on {}", server.console_url(bound));
        runtime.spawn(Arc::new(server).accept(listener));
    }
    let Some(listener) = listener else { return Ok(None) };
    let (server, listener, bound) = Server::new(config, listener, router(config, settings, apis)).map_err(failed)?;
    let scheme = if server.required_tls().is_some() { "https" } else { "http" };
    tracing::info!("metrics on {scheme}://{bound}/metrics");
    if config.security.hides_metrics_from_other_users(&settings.security) {
        tracing::info!("only this node's Unix user and root may read the metrics; --metrics-auth admits other users");
    }
    let url = (settings.console.mode != ConsoleMode::Off && config.node.is_broker()).then(|| server.console_url(bound));
    let mut listeners = config.security.listeners.iter().filter(|it| it.config.endpoint_type == EndpointType::Broker);
    let is_exposed = url.is_some() && !server.bound.is_loopback() && listeners.any(|it| it.admits_anonymous());
    if is_exposed && !settings.console.is_explicit {
        tracing::warn!(
            "the console and the admin API are off for callers without a login, because {bound} is beyond loopback. To \
             admit everyone who can reach that address, set --console on or --console read-only"
        );
    } else if is_exposed {
        tracing::warn!(
            "anyone who can reach {bound} may use the console and the admin API as User:ANONYMOUS, if a client \
             listener admits that user from there; see --console. --metrics-auth protects only the metrics"
        );
    }
    runtime.spawn(Arc::new(server).accept(listener));
    Ok(Some(HttpPort { address: bound, console_url: url }))
}

fn listen(wanted: Option<HttpAddress>) -> Result<Option<std::net::TcpListener>, String> {
    let Some(HttpAddress { address, is_default }) = wanted else { return Ok(None) };
    #[expect(clippy::disallowed_methods, reason = "the HTTP server has no Io")]
    let listener = std::net::TcpListener::bind(address);
    match listener {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if is_default => {
            tracing::warn!(
                "the console and the metrics are disabled: cannot listen on {address} ({error}); choose another address \
                 with --http"
            );
            Ok(None)
        }
        Err(error) => Err(format!(
            "Cannot serve the console and the metrics on {address}: {error}. Choose another address with --http, or \
             disable them with --http off."
        )),
    }
}

fn listen_for_registry(address: SocketAddr) -> Result<std::net::TcpListener, String> {
    #[expect(clippy::disallowed_methods, reason = "the HTTP server has no Io")]
    let listener = std::net::TcpListener::bind(address);
    listener.map_err(|error| {
        format!(
            "Cannot serve the schema registry on {address}: {error}. Choose another address with --schema-registry."
        )
    })
}

/// Returns the routes of the HTTP port. `apis` is `None` on a dedicated controller.
fn router(config: &Arc<BrokerConfig>, settings: &Settings, apis: Option<(Arc<Api>, Arc<Registry>)>) -> Router {
    let console = &settings.console;
    let monitoring = Arc::new(Monitoring::new(config.clone(), settings));
    let router = Router::new().fallback(move |request: Request| {
        let (monitoring, (head, _)) = (monitoring.clone(), request.into_parts());
        async move {
            let peer = peer_of(&head);
            monitoring.respond(head, &peer).await
        }
    });
    let roots = [registry::PREFIX].into_iter().chain(registry::ROOT_PATHS);
    let registry_paths =
        Vec::from_iter(roots.flat_map(|root| ["", "/", "/{*rest}"].map(|rest| format!("{root}{rest}"))));
    let Some((api, registry)) = apis.filter(|_| console.mode != ConsoleMode::Off) else {
        let detail = match console.mode {
            ConsoleMode::Off => "This node was started with --console off.",
            _ => "A dedicated controller has no console. Open that of any broker.",
        };
        let respond = any(move || async move { Problem::new(StatusCode::NOT_FOUND, "Console disabled", detail) });
        // For a client of the registry, 404 would mean that a schema does not exist.
        let refuse = any(move || async move {
            let detail = format!("{detail} --schema-registry gives a broker's schema registry a port of its own.");
            let body = serde_json::json!({ "error_code": 40301, "message": detail }).to_string();
            (StatusCode::FORBIDDEN, [(CONTENT_TYPE, "application/json")], body)
        });
        let router = registry_paths.iter().fold(router, |router, path| router.route(path, refuse.clone()));
        return router.route("/", respond.clone()).route("/api/{*rest}", respond);
    };
    let service = Arc::new(RegistryApi { api: api.clone(), registry, port: Port::Shared });
    let respond = any(move |request: Request| service.clone().respond(request));
    let router = registry_paths.iter().fold(router, |router, path| router.route(path, respond.clone()));
    let settings = Arc::new(console.clone());
    let files = get(move |request: Request| {
        let (head, _) = request.into_parts();
        let path = head.uri.path().strip_prefix("/console/").unwrap_or("index.html");
        let missing = || Problem::new(StatusCode::NOT_FOUND, "Not found", "The console has no such file.");
        let file = check_host(&head, &peer_of(&head), &settings)
            .and_then(|()| assets::respond(path, &head.headers).ok_or_else(missing));
        std::future::ready(file.into_response())
    });
    let router = router.route("/", files.clone()).route("/console/{*path}", files);
    api.add_routes(router)
}

struct Server {
    config: Arc<BrokerConfig>,
    bound: IpAddr,
    router: Router,
}

impl Server {
    /// Returns the server of a socket, the socket for the runtime, and its address.
    fn new(
        config: &Arc<BrokerConfig>,
        listener: std::net::TcpListener,
        router: Router,
    ) -> io::Result<(Server, TcpListener, SocketAddr)> {
        let address = listener.local_addr()?;
        listener.set_nonblocking(true)?;
        let server = Server { config: config.clone(), bound: address.ip().to_canonical(), router };
        // The standard library's queue is too short for the applications that start after an outage.
        let listener = TcpSocket::from_std_stream(OwnedFd::from(listener).into()).listen(MAX_QUEUED_CONNECTIONS)?;
        Ok((server, listener, address))
    }

    /// Returns the TLS state of the port, if it accepts no plaintext.
    fn required_tls(&self) -> Option<&Tls> {
        self.config.security.metrics.as_ref()?.tls.as_ref()
    }

    /// Returns the TLS state for a client that begins a handshake. A login may need TLS where the metrics do not, so the
    /// port borrows the certificate of a client listener if it has none.
    fn tls(&self) -> Option<&Tls> {
        let mut listeners =
            self.config.security.listeners.iter().filter(|it| it.config.endpoint_type == EndpointType::Broker);
        self.required_tls().or_else(|| listeners.find_map(|listener| listener.tls.as_ref()))
    }

    fn console_url(&self, bound: SocketAddr) -> String {
        let listeners = &self.config.security.listeners;
        let needs_certificates = listeners.iter().all(|listener| listener.requires_certificate());
        let has_tls =
            self.required_tls().is_some() || self.tls().is_some() && (needs_certificates || !self.bound.is_loopback());
        // A certificate is valid for the advertised name, and an unspecified address is no use in a URL.
        let needs_name = self.bound.is_unspecified() || has_tls && !self.bound.is_loopback();
        let named = listeners.iter().find(|listener| has_tls && listener.tls.is_some()).or(listeners.first());
        let authority = match named.filter(|_| needs_name) {
            Some(listener) => address(&listener.config.advertised.host, bound.port()),
            None => bound.to_string(),
        };
        format!("{}://{authority}/", if has_tls { "https" } else { "http" })
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let by_descriptors = self.config.node.descriptors.map_or(usize::MAX, |all| all / 16);
        let by_memory = self.config.shared.http_memory.limit() / 4 / CONNECTION_BYTES;
        let mut connections = Connections::new(by_descriptors.min(by_memory).clamp(MIN_CONNECTIONS, MAX_CONNECTIONS));
        loop {
            let Ok((stream, address)) = connections.accept(&listener).await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let (connection, slot) = connections.admit(address.ip()).await;
            let server = self.clone();
            tokio::spawn(async move {
                let memory = server.config.shared.http_memory.empty_charge();
                memory.force_grow(CONNECTION_BYTES);
                // An error affects only this client.
                let serve = async { drop(server.serve(stream, address, &connection).await) };
                futures_lite::future::or(connection.wait_for_eviction(), serve).await;
                drop(slot);
            });
        }
    }

    async fn serve(&self, stream: TcpStream, address: SocketAddr, connection: &Arc<OpenConnection>) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let (address, local, bound) = (canonical(address), canonical(stream.local_addr()?), self.bound);
        let mut peer = HttpPeer { address, local, bound, has_tls: false, certified: BTreeMap::new() };
        let stream = timeout(READ_TIMEOUT, self.secure(stream, &mut peer)).await??;
        let (peer, router, connection) = (Arc::new(peer), self.router.clone(), connection.clone());
        let unflushed = Arc::new(UnflushedResponse::default());
        let stream = TimedStream { stream, deadline: None, unflushed: unflushed.clone() };
        let config = self.config.clone();
        let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
            let exit_hold = (!request.method().is_safe()).then(|| config.shared.exit_holds.add());
            let is_too_late = exit_hold.is_some() && config.shared.stopping.load(Ordering::Acquire);
            let unflushed = unflushed.clone();
            request.extensions_mut().insert(peer.clone());
            request.extensions_mut().insert(connection.clone());
            let (response, connection) = (router.clone().call(request.map(Body::new)), connection.clone());
            async move {
                connection.enter(Phase::Open);
                let handler = async {
                    if is_too_late {
                        return last_response("The node is stopping. This request has had no effect. Try again.");
                    }
                    let Ok(response) = response.await;
                    response
                };
                let mut response = connection.respond(handler).await;
                let is_stream = header_text(response.headers(), CONTENT_TYPE) == Some(CONTENT_TYPE_EVENTS);
                connection.enter(if is_stream { Phase::Open } else { Phase::Idle });
                if connection.should_close() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                if !is_too_late {
                    unflushed.set(exit_hold);
                }
                Ok::<_, Infallible>(with_security_headers(response))
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEAD_BYTES);
        // Queued buffers keep their charges until they are written. `nc` closes its direction after the request.
        http.writev(true).half_close(true).title_case_headers(true);
        http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
    }

    /// Performs the TLS handshake, if the port requires one or the client begins one.
    async fn secure(&self, stream: TcpStream, peer: &mut HttpPeer) -> io::Result<Box<dyn ByteStream>> {
        let (security, mut first) = (&self.config.security, [0]);
        let Some(tls) = self.tls() else { return Ok(Box::new(stream)) };
        if self.required_tls().is_none() && (stream.peek(&mut first).await? == 0 || first != [TLS_HANDSHAKE]) {
            return Ok(Box::new(stream));
        }
        let listeners = security.listeners.iter().filter(|it| it.config.endpoint_type == EndpointType::Broker);
        let verifiers = Vec::from_iter(listeners.filter_map(|listener| listener.tls.as_ref()?.client_verifier()));
        let stream = TlsAcceptor::from(tls.config_without_verification(&verifiers)).accept(stream).await?;
        peer.has_tls = true;
        peer.verify(security, stream.get_ref().1.peer_certificates().unwrap_or_default());
        Ok(Box::new(stream))
    }
}

fn with_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.extend(SECURITY_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Delays the node's exit from the end of a request's handler until the response has been written.
#[derive(Default)]
struct UnflushedResponse(Mutex<Option<ExitHold>>);

impl UnflushedResponse {
    fn set(&self, exit_hold: Option<ExitHold>) {
        *self.0.lock().expect("the lock of a response's hold is not poisoned") = exit_hold;
    }
}

/// A stream that fails if a write has had to wait, and no flush has completed within [`WRITE_TIMEOUT`]. hyper flushes
/// only after it has written everything, so a client cannot extend the time by reading slowly.
struct TimedStream {
    stream: Box<dyn ByteStream>,
    deadline: Option<Pin<Box<Sleep>>>,
    unflushed: Arc<UnflushedResponse>,
}

impl TimedStream {
    fn timed<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match result {
            Poll::Pending => {
                let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
                deadline.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
            }
            ready => ready,
        }
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.timed(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.timed(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        if result.is_ready() {
            self.deadline = None;
            self.unflushed.set(None);
        }
        self.timed(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.timed(cx, result)
    }
}
