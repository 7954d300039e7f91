//! A blocking HTTP/1.1 client. It sends any path and header unchanged, and can choose its own address.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use corelog_broker::security::stores::{Store, Stores};
use corelog_broker::security::tls;
use credentials::files::read_file;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::{Value, json};

use crate::broker::Folder;

/// Turns a hang into a failure. Requests to `/explain` wait for each other, and each observes for seconds.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The settings of a client. Each request has its own connection. A path without a leading slash is below `/api/v1/`.
#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) address: SocketAddr,
    source: Option<IpAddr>,
    /// With the address that the server's certificate must have.
    tls: Option<(Arc<ClientConfig>, IpAddr)>,
    headers: BTreeMap<&'static str, String>,
}

trait Socket: Read + Write {}

impl<T: Read + Write> Socket for T {}

impl Http {
    pub(crate) fn new(address: SocketAddr) -> Http {
        let headers = [("Host", address.to_string()), ("Content-Type", "application/json".to_owned())];
        Http { address, source: None, tls: None, headers: headers.into() }
    }

    pub(crate) fn with_header(&self, name: &'static str, value: &str) -> Http {
        let mut http = self.clone();
        http.headers.insert(name, value.to_owned());
        http
    }

    pub(crate) fn without_header(&self, name: &str) -> Http {
        let mut http = self.clone();
        http.headers.remove(name).expect("the client has the header");
        http
    }

    pub(crate) fn with_password(&self, user: &str, password: &str) -> Http {
        self.with_header("Authorization", &format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
    }

    pub(crate) fn with_token(&self, token: &str) -> Http {
        self.with_header("Authorization", &format!("Bearer {token}"))
    }

    /// Returns a client that connects from `source`. Every address in 127.0.0.0/8 is local.
    pub(crate) fn with_source(&self, source: [u8; 4]) -> Http {
        Http { source: Some(source.into()), ..self.clone() }
    }

    /// Returns a client that trusts the file `ca.pem` in `folder`, and presents the file `certificate`.
    pub(crate) fn with_tls(&self, folder: &Folder, certificate: Option<&str>) -> Http {
        let store = |name| Store::new(read_file(&folder.path(name)).expect("the certificate exists"));
        let stores = Stores { keys: certificate.map(store), key_password: None, trusted: Some(store("ca.pem")) };
        let config = tls::client_config(&stores).expect("the TLS stores are valid");
        Http { tls: Some((config.into(), self.address.ip())), ..self.clone() }
    }

    /// Returns a TLS client that expects the certificate of the address `name`.
    pub(crate) fn with_server_name(self, name: IpAddr) -> Http {
        Http { tls: self.tls.map(|(config, _)| (config, name)), ..self }
    }

    /// Opens a session, and returns a client that sends its cookie and its CSRF token.
    #[track_caller]
    pub(crate) fn log_in(&self, user: &str, password: &str) -> Http {
        self.in_session(&self.try_log_in(user, password).expect(200))
    }

    pub(crate) fn try_log_in(&self, user: &str, password: &str) -> Reply {
        self.post("session", json!({ "password": { "user": user, "password": password } }))
    }

    /// Returns a client for the session that `login` has opened.
    pub(crate) fn in_session(&self, login: &Reply) -> Http {
        let cookie = login.headers["set-cookie"].split(';').next().expect("a cookie");
        let token = login.json()["csrf_token"].clone();
        self.with_header("Cookie", cookie).with_header("X-CSRF-Token", token.as_str().expect("a CSRF token"))
    }

    pub(crate) fn get(&self, path: &str) -> Reply {
        self.send("GET", path, Value::Null)
    }

    pub(crate) fn post(&self, path: &str, body: Value) -> Reply {
        self.send("POST", path, body)
    }

    /// Sends a request, which has no body if `body` is null.
    pub(crate) fn send(&self, method: &str, path: &str, body: Value) -> Reply {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.with_header("Content-Length", &body.len().to_string()).send_bytes(method, path, body.as_bytes())
    }

    /// Sends `body` after the head, and adds no header that describes its length.
    pub(crate) fn send_bytes(&self, method: &str, path: &str, body: &[u8]) -> Reply {
        let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
        let headers = String::from_iter(self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
        let (request, mut socket) = (format!("{method} {prefix}{path}"), self.connect());
        let head = format!("{request} HTTP/1.1\r\n{headers}Connection: close\r\n\r\n");
        // The server may respond and close the connection before it has read everything.
        drop(socket.write_all(&[head.as_bytes(), body].concat()).and_then(|()| socket.flush()));
        Reply::read(&request, BufReader::new(socket)).unwrap_or_else(|error| panic!("{request}: {error}"))
    }

    fn connect(&self) -> Box<dyn Socket> {
        let socket = match self.source {
            Some(source) => connect_from(source, self.address),
            None => TcpStream::connect(self.address),
        };
        let socket = socket.expect("the node is listening");
        socket.set_read_timeout(Some(TIMEOUT)).and(socket.set_write_timeout(Some(TIMEOUT))).expect("a valid timeout");
        let Some((config, name)) = self.tls.clone() else { return Box::new(socket) };
        Box::new(StreamOwned::new(ClientConnection::new(config, name.into()).expect("a session"), socket))
    }
}

/// The standard library cannot bind a socket before it connects.
fn connect_from(source: IpAddr, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    connect_socket(socket, address)
}

/// Connects with the smallest window and segments, so that the kernel buffers only a few kilobytes of a response.
#[expect(unsafe_code, reason = "tokio cannot set the segment size")]
pub(crate) fn connect_with_small_buffers(address: SocketAddr) -> io::Result<TcpStream> {
    let (socket, segment_bytes) = (tokio::net::TcpSocket::new_v4()?, 88_i32);
    socket.set_recv_buffer_size(1)?;
    let (value, length) = ((&raw const segment_bytes).cast(), size_of_val(&segment_bytes) as libc::socklen_t);
    // SAFETY: `value` points to `length` readable bytes.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MAXSEG, value, length) } {
        0 => connect_socket(socket, address),
        _ => Err(io::Error::last_os_error()),
    }
}

fn connect_socket(socket: tokio::net::TcpSocket, address: SocketAddr) -> io::Result<TcpStream> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let socket = runtime.block_on(socket.connect(address))?.into_std()?;
    socket.set_nonblocking(false)?;
    Ok(socket)
}

/// A response. If it is a stream of events, its body is empty and its connection stays open.
pub(crate) struct Reply {
    request: String,
    pub(crate) status: u16,
    /// By their names in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    reader: BufReader<Box<dyn Socket>>,
    /// The bytes of a stream that do not form a whole event yet.
    pending: Vec<u8>,
}

/// A server-sent event.
#[derive(Debug)]
pub(crate) struct Event {
    pub(crate) name: String,
    pub(crate) id: Option<String>,
    pub(crate) data: Value,
}

impl std::fmt::Display for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.200} -> {} {:.3000}", self.request, self.status, self.body)
    }
}

fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    match reader.read_line(&mut line)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(line.trim_end().to_owned()),
    }
}

fn read_bytes(reader: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

impl Reply {
    fn read(request: &str, mut reader: BufReader<Box<dyn Socket>>) -> io::Result<Reply> {
        let status = read_line(&mut reader)?.split(' ').nth(1).and_then(|it| it.parse().ok()).expect("a status");
        let mut headers = BTreeMap::new();
        while let Some((name, value)) = read_line(&mut reader)?.split_once(": ") {
            headers.insert(name.to_lowercase(), value.to_owned());
        }
        let length = headers.get("content-length").map_or(0, |length| length.parse().expect("a length"));
        let body = String::from_utf8(read_bytes(&mut reader, length)?).expect("valid UTF-8");
        let reply = Reply { request: request.to_owned(), status, headers, body, reader, pending: Vec::new() };
        assert_eq!(reply.is_stream(), reply.headers.contains_key("transfer-encoding"), "{reply}");
        Ok(reply)
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.headers.get("content-type").is_some_and(|it| it == "text/event-stream")
    }

    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{self}");
        self
    }

    /// Checks that the response is a problem (RFC 9457) with this status, and that it contains `words`.
    #[track_caller]
    pub(crate) fn expect_problem(&self, status: u16, words: &str) {
        assert!(self.status == status && self.body.contains(words), "expected {status} and \"{words}\": {self}");
        assert_eq!(self.headers["content-type"], "application/problem+json", "{self}");
        assert_eq!(self.json()["status"], status, "{self}");
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self}"))
    }

    /// Returns the next event, or `None` at the end of the stream.
    pub(crate) fn next_event(&mut self) -> Option<Event> {
        assert!(self.is_stream(), "expected a stream: {self}");
        // The comments of a silent stream restart the timeout of the socket.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            assert!(Instant::now() < deadline, "timed out waiting for an event: {self}");
            let Some(end) = self.pending.windows(2).position(|pair| pair == b"\n\n") else {
                let chunk = self.read_chunk().unwrap_or_else(|error| panic!("{error}: {self}"));
                self.pending.extend(Some(chunk).filter(|chunk| !chunk.is_empty())?);
                continue;
            };
            let text = String::from_utf8(self.pending.drain(..end + 2).collect()).expect("valid UTF-8");
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
            if let Some(name) = field("event: ") {
                let data = serde_json::from_str(&field("data: ").expect("an event has data")).expect("valid JSON");
                return Some(Event { name, id: field("id: "), data });
            }
        }
    }

    fn read_chunk(&mut self) -> io::Result<Vec<u8>> {
        let length = usize::from_str_radix(&read_line(&mut self.reader)?, 16).expect("the size of a chunk");
        let chunk = read_bytes(&mut self.reader, length)?;
        read_line(&mut self.reader).map(|_| chunk)
    }

    /// Returns the events up to the first one whose data contains `words`.
    #[track_caller]
    pub(crate) fn events_until(&mut self, words: &str) -> Vec<Event> {
        let mut events = Vec::<Event>::new();
        while events.last().is_none_or(|event| !event.data.to_string().contains(words)) {
            let Some(event) = self.next_event() else { panic!("the stream ended without \"{words}\": {events:?}") };
            events.push(event);
        }
        events
    }

    /// Checks that the next event is an error with this status, and that the stream ends with it.
    #[track_caller]
    pub(crate) fn expect_error_event(&mut self, status: u16) {
        let event = self.next_event().expect("the stream reports why it ends");
        assert!(event.name == "error" && event.data["status"] == status, "{event:?}");
        assert!(self.next_event().is_none(), "an error ends the stream");
    }
}
