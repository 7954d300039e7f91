//! TCP listeners and streams of the production backend. Nagle's algorithm is disabled.

use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{Core, LinuxIo, descriptor};
use crate::io::driver::op::{self, Address, MAX_CHUNKS, Op, PeerAddress};
use crate::io::system;
use crate::io::zero_copy::PinnedSend;

/// Number of times that binding a port in use is retried, `BIND_PAUSE` apart.
const BIND_TRIES: u32 = 150;
const BIND_PAUSE: Duration = Duration::from_millis(20);

/// A listening socket.
pub struct LinuxListener {
    core: Rc<Core>,
    socket: Rc<TcpListener>,
    address: SocketAddr,
}

/// Opens a listening socket; see [`crate::io::Io::listen`]. The address may be in TIME_WAIT (SO_REUSEADDR).
///
/// Retries for 3 s if the port is in use, because a previous broker process can hold it briefly after exiting: its
/// pending accepts keep the port bound until the kernel has torn down its io_uring instances.
#[allow(clippy::disallowed_methods, reason = "this is where Io opens sockets")]
pub(super) async fn listen(io: &LinuxIo, address: SocketAddr) -> io::Result<LinuxListener> {
    let mut socket = bind(address);
    for tries in 0..BIND_TRIES {
        if !socket.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            break;
        }
        if tries == 0 {
            tracing::info!(
                "listen address {address} is in use: waiting up to {:?} for it to become free",
                BIND_PAUSE * BIND_TRIES
            );
        }
        io.sleep(BIND_PAUSE).await;
        socket = bind(address);
    }
    let socket = socket?;
    system::listen(socket.as_fd())?;
    let address = socket.local_addr()?;
    Ok(LinuxListener { core: io.0.clone(), socket: Rc::new(socket), address })
}

/// The address `[::]` stands for IPv4 as well, and for IPv4 alone if the kernel has no IPv6.
#[expect(clippy::disallowed_methods, reason = "this is the implementation of Io")]
fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() || !address.ip().is_unspecified() {
        return TcpListener::bind(address);
    }
    match system::listen_dual_stack(address.port()) {
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        socket => socket.map(TcpListener::from),
    }
}

/// Opens a TCP connection; see [`crate::io::Io::connect`].
pub(super) async fn connect(core: &Rc<Core>, address: SocketAddr) -> io::Result<LinuxStream> {
    let socket = Rc::new(TcpStream::from(system::stream_socket(address)?));
    let (result, op) = core.start(Op::Connect { socket: descriptor(&socket), address: Address::new(address) }).await;
    drop(op);
    result?;
    socket.set_nodelay(true)?;
    Ok(LinuxStream { core: core.clone(), socket })
}

/// Takes over a connection from another core; see [`crate::io::Io::adopt`].
pub(super) fn adopt(core: &Rc<Core>, stream: DetachedLinuxStream) -> LinuxStream {
    LinuxStream { core: core.clone(), socket: Rc::new(stream.0) }
}

impl LinuxListener {
    /// Accepts the next connection; see [`crate::io::Listener::accept`].
    pub(crate) async fn accept(&self) -> io::Result<(LinuxStream, SocketAddr)> {
        let op = Op::Accept { socket: descriptor(&self.socket), peer: PeerAddress::new() };
        let (result, Op::Accept { peer, .. }) = self.core.start(op).await else {
            unreachable!("the driver completed an accept as a different kind of operation");
        };
        let socket = TcpStream::from(op::opened(result?));
        // This fails if the connection has already been reset, which the first read will report.
        let _ = socket.set_nodelay(true);
        // A dual-stack socket reports an IPv4 peer as `::ffff:a.b.c.d`.
        let mut peer = peer.address();
        peer.set_ip(peer.ip().to_canonical());
        Ok((LinuxStream { core: self.core.clone(), socket: Rc::new(socket) }, peer))
    }

    /// Returns the bound address; see [`crate::io::Listener::local_address`].
    pub(crate) fn local_address(&self) -> SocketAddr {
        self.address
    }
}

/// A connection; clones share it.
#[derive(Clone)]
pub struct LinuxStream {
    core: Rc<Core>,
    socket: Rc<TcpStream>,
}

/// A connection that is being moved from one core to another.
pub struct DetachedLinuxStream(TcpStream);

impl DetachedLinuxStream {
    /// Wraps a Unix stream socket. An adopted stream uses only system calls that work on every stream socket.
    pub(in crate::io) fn local(socket: UnixStream) -> DetachedLinuxStream {
        DetachedLinuxStream(OwnedFd::from(socket).into())
    }
}

impl LinuxStream {
    pub(in crate::io) fn io(&self) -> LinuxIo {
        LinuxIo(self.core.clone())
    }

    /// Reads up to `max` bytes into the spare capacity of `buffer`.
    pub(in crate::io) async fn read_once(&self, buffer: BytesMut, max: usize) -> (io::Result<usize>, BytesMut) {
        let op = Op::Receive { socket: descriptor(&self.socket), buffer, max };
        let (result, Op::Receive { mut buffer, .. }) = self.core.start(op).await else {
            unreachable!("the driver completed a socket read as a different kind of operation");
        };
        if let Ok(received) = result {
            op::extend_received(&mut buffer, received);
        }
        (result, buffer)
    }

    /// Performs a single send, which may write only a prefix of `chunks`. No chunk may be empty.
    pub(in crate::io) async fn write_once(&self, chunks: Vec<Bytes>) -> (io::Result<usize>, Vec<Bytes>) {
        self.send(chunks, true).await
    }

    /// Like [`Self::write_once`]. Unless it `may_wait`, it fails with `WouldBlock` if the socket's buffer is full.
    pub(in crate::io) async fn send(&self, chunks: Vec<Bytes>, may_wait: bool) -> (io::Result<usize>, Vec<Bytes>) {
        assert!(!chunks.is_empty(), "a socket write needs at least one chunk");
        debug_assert!(MAX_CHUNKS <= libc::UIO_MAXIOV as usize);
        match self.core.start(Op::send(descriptor(&self.socket), chunks, may_wait)).await {
            (result, Op::Send { chunks, .. }) => (result, chunks),
            _ => unreachable!("the driver completed a socket write as a different kind of operation"),
        }
    }

    /// Performs a single zero-copy send, which may write only a prefix. Does not wait for the notification.
    pub(in crate::io) async fn write_pinned(&self, send: Rc<PinnedSend>) -> io::Result<usize> {
        self.core.start(Op::send_zero_copy(descriptor(&self.socket), send)).await.0
    }

    /// Writes as much of `slices` as possible without blocking. Returns the byte count, which may be 0.
    pub(in crate::io) fn try_write(&self, slices: &[io::IoSlice<'_>]) -> usize {
        system::try_send(self.socket.as_fd(), slices)
    }

    /// Shuts down both directions of the connection; see [`crate::io::Stream::shutdown`].
    pub(crate) fn shutdown(&self) {
        // An error means that the connection is already closed.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Shuts down the outgoing direction; see [`crate::io::Stream::half_close`].
    pub(crate) fn half_close(&self) {
        // An error means that the connection is already closed.
        let _ = self.socket.shutdown(Shutdown::Write);
    }

    /// Returns true if the peer has closed the connection; see [`crate::io::Stream::is_peer_closed`].
    pub(crate) fn is_peer_closed(&self) -> bool {
        system::is_peer_closed(self.socket.as_fd())
    }

    /// Returns the number of incoming bytes not yet read; see [`crate::io::Stream::unread_bytes`].
    pub(crate) fn unread_bytes(&self) -> usize {
        system::unread_bytes(self.socket.as_fd())
    }

    /// See [`crate::io::Stream::limit_unsent_bytes`].
    pub(crate) fn limit_unsent_bytes(&self, max_bytes: Option<u32>) {
        system::limit_unsent_bytes(self.socket.as_fd(), max_bytes.unwrap_or(0));
    }

    /// Detaches the connection so that it can move to another core; see [`crate::io::Stream::detach`].
    ///
    /// Returns `None` if a clone or an unfinished operation still uses the socket. That includes an operation
    /// whose future was dropped.
    pub(crate) fn detach(self) -> Option<DetachedLinuxStream> {
        let socket = Rc::try_unwrap(self.socket).ok()?;
        self.core.driver.release(socket.as_raw_fd());
        Some(DetachedLinuxStream(socket))
    }
}
