//! One connection between two cores of different nodes: how it is opened, written and read.
//!
//! Who opens it says first whom it means ([`Opening`]). From then on both sides write frames, and an empty one when they have had
//! nothing to say for a while. The invariant: a connection on which nothing arrives ends, whatever TCP believes.

use std::cell::{Cell, RefCell};
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_lite::future::or;

use super::field::{Field, fields, variants};
use super::frame::{self, HEADER_BYTES, Header, Sender};
use super::trust::{self, Trust};
use crate::io::local::Bell;
use crate::io::{Io, Stream};

/// The largest body from a node of the own cluster: whatever a client may send has to fit.
pub const FRAME_BYTES: usize = i32::MAX as usize;
/// That from one that has no cluster yet, or has not shown it.
pub const BLANK_FRAME_BYTES: usize = 16 << 10;
/// Between two attempts to connect.
pub const CONNECT_PAUSE: Duration = Duration::from_millis(100);
/// A connection ends on which nothing arrives for so long.
pub const SILENCE: Duration = Duration::from_secs(3);

/// An empty frame leaves after so long without any other.
const IDLE: Duration = Duration::from_millis(500);
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);
/// Memory is taken for so much of a body before any of it has come.
const TRUSTED_BYTES: usize = 2 << 20;

/// The first message of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opening {
    /// The node that is meant: another one may have its address by now.
    pub to: i32,
    /// What the connection is for.
    pub channel: Channel,
}
fields!(Opening { to, channel });

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// It is between metadata cores.
    Metadata,
    /// It is between shards.
    Shards(Route),
}
variants!(Channel { 1 => Metadata, 2 => Shards(route) });

/// Which shards a connection ties together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The one that has opened it.
    pub from: u32,
    /// How many its node has.
    pub from_shards: u32,
    /// The one that it is for.
    pub to: u32,
    /// How many its node is believed to have.
    pub to_shards: u32,
}
fields!(Route { from, from_shards, to, to_shards });

/// Connects to `HOST:PORT`, whose name is looked up anew, and says the opening to who proves to be a node.
///
/// # Errors
/// `ConnectionRefused` only if every address of that name has refused.
pub async fn open(io: &Io, trust: &Trust, address: &str, own: Sender, opening: Opening) -> io::Result<Stream> {
    let mut errors = Vec::new();
    for address in within(io, SILENCE, io.resolve(address)).await? {
        match within(io, CONNECT_PATIENCE, io.connect(address)).await {
            Ok(stream) => {
                let stream = trust.as_client(stream)?;
                within(io, SILENCE, trust::meet(&stream)).await?;
                return within(io, SILENCE, stream.write(frame::encode(&own, &opening))).await.map(|()| stream);
            }
            Err(error) => errors.push(error),
        }
    }
    let telling = errors.into_iter().min_by_key(|error| error.kind() == io::ErrorKind::ConnectionRefused);
    Err(telling.unwrap_or_else(|| io::Error::other("the name has no address")))
}

/// The next message, and the bytes that it took. `most_bytes` says how large a body that sender may have; `None` for a stranger.
///
/// # Errors
/// Why the connection is of no more use.
pub async fn read<M: Field>(
    io: &Io,
    stream: &Stream,
    most_bytes: impl Fn(Sender) -> Option<usize>,
) -> io::Result<(Sender, M, usize)> {
    loop {
        let header = read_exactly(io, stream, HEADER_BYTES).await?;
        let header = Header::parse(header.first_chunk().expect("so much was read"), FRAME_BYTES);
        let header = header.map_err(io::Error::other)?;
        let Sender { node_id, cluster_id, .. } = header.sender;
        if most_bytes(header.sender).is_none_or(|most| header.body_bytes > most) {
            return Err(io::Error::other(format!("it is node {node_id} of cluster {cluster_id}")));
        }
        if header.body_bytes > 0 {
            let body = read_exactly(io, stream, header.body_bytes).await?;
            let message = header.message(body).map_err(io::Error::other)?;
            return Ok((header.sender, message, HEADER_BYTES + header.body_bytes));
        }
    }
}

async fn read_exactly(io: &Io, stream: &Stream, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = BytesMut::new();
    while buffer.len() < bytes {
        let missing = bytes - buffer.len();
        if buffer.len() == buffer.capacity() {
            buffer.reserve(missing.min(buffer.len().max(TRUSTED_BYTES)));
        }
        let read;
        (read, buffer) = within(io, SILENCE, async { Ok(stream.read_up_to(buffer, missing).await) }).await?;
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(buffer.freeze())
}

/// What `work` gives, if it ends in time.
///
/// # Errors
/// `TimedOut`, or its own.
pub async fn within<T>(io: &Io, most: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let deadline = async {
        io.sleep(most).await;
        Err(io::ErrorKind::TimedOut.into())
    };
    or(work, deadline).await
}

/// Frames that wait for a connection. Whoever fills it keeps it to a bound.
#[derive(Default)]
pub struct Outbox {
    chunks: RefCell<Vec<Bytes>>,
    /// With those that are being written.
    bytes: Cell<usize>,
    filled: Bell,
    written: Bell,
}

impl Outbox {
    /// Adds a frame.
    pub fn push(&self, own: Sender, message: &impl Field) {
        let chunks = frame::encode(&own, message);
        self.bytes.update(|bytes| bytes + chunks.iter().map(Bytes::len).sum::<usize>());
        self.chunks.borrow_mut().extend(chunks);
        self.filled.ring();
    }

    /// Bytes that the kernel has not taken yet.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Completes when these are fewer than `bytes`.
    pub async fn below(&self, bytes: usize) {
        self.written.until(|| (self.bytes() < bytes).then_some(())).await;
    }

    /// Forgets what waits, for a connection that has ended.
    pub fn clear(&self) {
        self.chunks.take();
        self.bytes.set(0);
    }

    /// Writes what comes, until that fails.
    ///
    /// # Errors
    /// Why it did.
    pub async fn write_to(&self, io: &Io, stream: &Stream, own: impl Fn() -> Sender) -> io::Result<()> {
        let has_written = Cell::new(false);
        let write = async {
            loop {
                let chunks = self.filled.until(|| Some(self.chunks.take()).filter(|chunks| !chunks.is_empty())).await;
                let bytes: usize = chunks.iter().map(Bytes::len).sum();
                stream.write(chunks).await?;
                self.bytes.update(|all| all - bytes);
                has_written.set(true);
                self.written.ring();
            }
        };
        let stay_alive = async {
            loop {
                io.sleep(IDLE).await;
                if !has_written.take() && self.bytes() == 0 {
                    self.push(own(), &());
                }
            }
        };
        or(write, stay_alive).await
    }
}
