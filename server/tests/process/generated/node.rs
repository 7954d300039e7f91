//! The broker under test: its process, the connections to it, and the limits on what a request may cost.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use wire::protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use wire::protocol::request_frame;

use crate::broker::{Broker, Folder};
use crate::budgets::read_costs;
use crate::metrics::http_address;
use crate::security::write_file;

const MEMORY_BYTES: i64 = 256 << 20;
/// How much more memory than an empty node the broker may hold without a charge between two requests.
const MAX_UNCHARGED_AT_REST: i64 = 12 << 20;
/// The same during a request. A coordinator builds one step before it charges the result.
const MAX_UNCHARGED_AT_PEAK: i64 = 32 << 20;
/// The resident size of the packaged program's code, which reaches 32 MB in the soak. A test build has twice as much.
const PACKAGED_PROGRAM_BYTES: i64 = 40 << 20;
/// The CPU time that a task may use without yielding.
const MAX_POLL: Duration = Duration::from_secs(1);
/// The bytes that one request may write, besides copies of itself and snapshots of the state.
const MAX_WRITTEN_BYTES: i64 = 16 << 20;

/// The client reads this much of a response for its fields.
const PARSED_RESPONSE_BYTES: u64 = 256 << 10;
/// The client closes its connection instead of reading more of a response than this.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

const PROPERTIES: &str = "\
    node.id=1\n\
    sasl.enabled.mechanisms=PLAIN\n\
    listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule \
        required user_admin=\"pw\" user_application=\"pw\" user_guest=\"pw\";\n\
    authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
    super.users=User:admin\n\
    delegation.token.secret.key=0123456789abcdef0123456789abcdef\n\
    group.initial.rebalance.delay.ms=0\n\
    group.min.session.timeout.ms=1\n";

/// The values of the page `/costs`.
type Costs = BTreeMap<String, i64>;

pub(super) struct Node {
    pub(super) broker: Broker,
    http_address: SocketAddr,
    /// The costs at the previous check.
    previous: Costs,
    /// The bytes that an empty node with as many shards holds without a charge.
    pub(super) base_bytes: i64,
}

impl Node {
    /// Starts a node with `shards` shards. `bug` names a planted bug, or is empty.
    pub(super) fn start(folder: &Folder, shards: usize, has_quorum: bool, bug: &str) -> Result<Node, String> {
        // A node of a cluster needs fixed ports.
        let port = 14_000 + std::process::id() as u16 % 2_000 * 2;
        let host = format!("127.65.{}.1", bug.len());
        write_file(folder, "server.properties", &format!("{PROPERTIES}listeners=SASL_PLAINTEXT://{host}:{port}\n"));
        write_file(folder, "secret", &"5".repeat(64));
        let cpus = engine_runtime::io::linux::inherited_cpus();
        let cores = Vec::from_iter(cpus.iter().cycle().take(shards).map(usize::to_string)).join(",");
        let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
        command.current_dir(folder.path("")).env("CORELOG_PLANTED_BUG", bug);
        command.args(["--config", "server.properties", "--cores", &cores, "--memory", &MEMORY_BYTES.to_string()]);
        command.args(["--journal", "64MiB", "--http", "127.0.0.1:0", "--data-dir"]).arg(folder.data());
        if has_quorum {
            command.args(["--controllers", &format!("1@{host}:{}", port + 1), "--cluster-secret", "secret"]);
        }
        let broker = Broker::spawn(folder, &mut command).map_err(|exited| exited.log)?;
        let http_address = http_address(&broker.log());
        let previous = read_costs(http_address);
        let base_bytes = previous["AllocatedBytes"] - previous["ChargedBytes"];
        Ok(Node { broker, http_address, previous, base_bytes })
    }

    /// Checks the costs since the previous call, which `request_bytes` of requests have caused. Raises `maxima`.
    pub(super) fn check(&mut self, request_bytes: usize, maxima: &mut Costs) -> Result<(), String> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.broker.id())).unwrap_or_default();
        let bytes_of = |field: &str| {
            let kib = status.split_once(field).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
            kib.map(|kib: i64| kib << 10).ok_or("the broker has crashed")
        };
        let resident = bytes_of("VmHWM:")? - (bytes_of("RssFile:")? - PACKAGED_PROGRAM_BYTES).max(0);
        let costs = read_costs(self.http_address);
        let charged = costs["ChargedBytes"];
        let written = costs["CopiedBytes"] - self.previous["CopiedBytes"];
        let explained = 4 * (request_bytes as i64 + charged.max(self.previous["ChargedBytes"]));
        let measured = [
            ("uncharged bytes at rest", self.uncharged_at_rest(&costs), MAX_UNCHARGED_AT_REST),
            ("uncharged bytes at the peak", costs["MaxUnchargedBytes"] - self.base_bytes, MAX_UNCHARGED_AT_PEAK),
            ("CPU nanoseconds without a yield", costs["MaxPollNs"], testkit::cpu_limit(MAX_POLL).as_nanos() as i64),
            ("bytes written", written, MAX_WRITTEN_BYTES + explained),
            ("peak resident bytes", resident, MEMORY_BYTES),
            ("charged bytes", charged, MEMORY_BYTES),
        ];
        self.previous = costs;
        let mut excesses = Vec::new();
        for (name, value, limit) in measured {
            maxima.entry(name.to_owned()).and_modify(|max| *max = value.max(*max)).or_insert(value);
            excesses.extend((value > limit).then(|| format!("{name}: {value}, with a limit of {limit}")));
        }
        if excesses.is_empty() { Ok(()) } else { Err(excesses.join("; ")) }
    }

    /// Returns the uncharged bytes that remain once the broker has finished its background work. It may answer a request
    /// before it has freed the request's memory.
    fn uncharged_at_rest(&self, costs: &Costs) -> i64 {
        let uncharged = |costs: &Costs| costs["AllocatedBytes"] - costs["ChargedBytes"] - self.base_bytes;
        let mut bytes = uncharged(costs);
        for _ in 0..300 {
            if bytes > MAX_UNCHARGED_AT_REST {
                std::thread::sleep(Duration::from_millis(10));
                bytes = uncharged(&read_costs(self.http_address));
            }
        }
        bytes
    }
}

/// The result of sending a request.
pub(super) enum Outcome {
    /// The start of the response, without its length prefix.
    Response(Vec<u8>),
    Closed,
    TimedOut,
}

/// An authenticated connection. It connects again after the broker has closed it.
pub(super) struct Connection {
    address: SocketAddr,
    user: &'static str,
    stream: Option<TcpStream>,
}

impl Connection {
    /// The time after which a request that waits for no other client counts as hung.
    pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

    pub(super) fn new(address: SocketAddr, user: &'static str) -> Connection {
        Connection { address, user, stream: None }
    }

    fn log_in(&self) -> std::io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(Self::TIMEOUT))?;
        stream.set_read_timeout(Some(Self::TIMEOUT))?;
        let auth_bytes = format!("\0{}\0pw", self.user).into_bytes().into();
        let handshake = request_frame(1, 0, None, &SaslHandshakeRequest { mechanism: "PLAIN".into() });
        for frame in [handshake, request_frame(2, 0, None, &SaslAuthenticateRequest { auth_bytes })] {
            stream.write_all(&frame.expect("the request encodes").concat())?;
            read_response(&mut stream)?;
        }
        Ok(stream)
    }

    /// Sends a request, waits for `delay`, and reads the response for at most `timeout`.
    pub(super) fn exchange(&mut self, frame: &[u8], delay: Duration, timeout: Duration) -> Outcome {
        let mut exchange = || {
            let mut stream = self.stream.take().map_or_else(|| self.log_in(), Ok)?;
            stream.write_all(frame)?;
            std::thread::sleep(delay);
            stream.set_read_timeout(Some(timeout))?;
            let (response, is_complete) = read_response(&mut stream)?;
            self.stream = is_complete.then_some(stream);
            std::io::Result::Ok(response)
        };
        match exchange() {
            Ok(response) => Outcome::Response(response),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Outcome::TimedOut,
            Err(_) => Outcome::Closed,
        }
    }
}

/// Returns the start of the next response, and whether the rest was read too.
fn read_response(stream: &mut TcpStream) -> std::io::Result<(Vec<u8>, bool)> {
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix)?;
    let size = u64::from(u32::from_be_bytes(prefix));
    let mut start = vec![0; size.min(PARSED_RESPONSE_BYTES) as usize];
    stream.read_exact(&mut start)?;
    let rest = size - start.len() as u64;
    let skipped = std::io::copy(&mut stream.take(rest.min(MAX_RESPONSE_BYTES)), &mut std::io::sink())?;
    Ok((start, skipped == rest))
}
