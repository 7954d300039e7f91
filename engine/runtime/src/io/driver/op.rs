//! I/O operations, each of which owns the memory that the kernel accesses for it.
//!
//! Invariant: a submission entry or a blocking call points only to heap memory owned by its [`Op`], so the `Op` itself may be moved.

mod syscalls;

use std::ffi::CString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use smallvec::SmallVec;

use crate::io::buffer::Buffer;
use crate::io::zero_copy::PinnedSend;
pub(super) use syscalls::BlockingCall;

/// `IORING_SEND_ZC_REPORT_USAGE`: the notification reports whether the kernel copied the data.
const REPORT_USAGE: u16 = 1 << 3;
/// MSG_WAITALL makes the kernel continue after a partial send instead of completing early.
const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
const FILE_MODE: libc::mode_t = 0o600;
const DIR_MODE: libc::mode_t = 0o700;

/// A shared file, socket or eventfd descriptor. Operations hold a clone to keep it open.
pub(in crate::io) type Descriptor = Rc<dyn AsRawFd>;

/// Maximum number of chunks per send operation. Longer lists take several sends.
pub(in crate::io) const MAX_CHUNKS: usize = 64;

/// The category of an io_uring operation: socket send, socket receive or other. Each category has its own limit on
/// operations in flight, so that none can starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Any operation other than a socket send or receive. Most are disk operations; a few wait for new connections or
    /// for wake-ups from other cores.
    Other,
    /// A socket send, which usually completes immediately because buffer space is available.
    Send,
    /// A socket receive, which may wait for the peer indefinitely.
    Receive,
}

/// An I/O operation, together with the buffers and descriptors that it uses.
pub(in crate::io) enum Op {
    /// Reads up to `buffer.len()` bytes from a file.
    Read {
        file: Descriptor,
        position: u64,
        buffer: Buffer,
    },
    /// Writes all or a part of `bytes`.
    Write {
        file: Descriptor,
        position: u64,
        bytes: Bytes,
        durable: bool,
    },
    /// Flushes a file to disk, with fsync if `metadata` is true and with fdatasync otherwise.
    Sync {
        file: Descriptor,
        metadata: bool,
    },
    Allocate {
        file: Descriptor,
        position: u64,
        len: u64,
    },
    /// Sets a file's length. Older kernels cannot do this through io_uring, so check
    /// [`super::Driver::supports_truncate`] first.
    Truncate {
        file: Descriptor,
        len: u64,
    },
    /// Removes the clean pages of a file from the page cache.
    DropCache {
        file: Descriptor,
    },
    /// Opens a file. The result is the new descriptor.
    Open {
        path: CString,
        flags: i32,
    },
    MakeDir {
        path: CString,
    },
    Rename {
        from: CString,
        to: CString,
    },
    Remove {
        path: CString,
        dir: bool,
    },
    /// Accepts a connection. The result is the new descriptor.
    Accept {
        socket: Descriptor,
        peer: Box<PeerAddress>,
    },
    Connect {
        socket: Descriptor,
        address: Box<Address>,
    },
    /// Receives up to `max` bytes into the spare capacity of `buffer`, without updating its length.
    Receive {
        socket: Descriptor,
        buffer: BytesMut,
        max: usize,
    },
    Send {
        socket: Descriptor,
        chunks: Vec<Bytes>,
        message: Option<Box<Message>>,
        flags: i32,
    },
    /// Sends without a copy. The driver holds `send` beyond the result, until the kernel's notification.
    SendZeroCopy {
        socket: Descriptor,
        send: Rc<PinnedSend>,
        message: Box<Message>,
    },
    /// Waits until an eventfd is signalled, and resets it.
    ReadEvent {
        event: Descriptor,
        count: Box<[u8; 8]>,
    },
    /// Waits until the descriptor is readable.
    Readable {
        event: Descriptor,
    },
}

/// The buffer into which `accept` writes the peer's address.
///
/// It is a `sockaddr_in6`, which is large enough for IPv4 too. An IPv4 address ends up in the bytes of the
/// `sin6_flowinfo` field.
pub(in crate::io) struct PeerAddress {
    address: libc::sockaddr_in6,
    len: libc::socklen_t,
}

/// A socket address in the kernel's representation.
pub(in crate::io) enum Address {
    V4(libc::sockaddr_in),
    V6(libc::sockaddr_in6),
}

/// The `msghdr` and `iovec` array of a vectored send.
pub(in crate::io) struct Message {
    header: libc::msghdr,
    vector: SmallVec<libc::iovec, 4>,
}

const EMPTY_V6: libc::sockaddr_in6 = libc::sockaddr_in6 {
    sin6_family: 0,
    sin6_port: 0,
    sin6_flowinfo: 0,
    sin6_addr: libc::in6_addr { s6_addr: [0; 16] },
    sin6_scope_id: 0,
};

impl PeerAddress {
    pub(in crate::io) fn new() -> Box<PeerAddress> {
        Box::new(PeerAddress { address: EMPTY_V6, len: size_of::<libc::sockaddr_in6>() as libc::socklen_t })
    }

    /// Decodes the peer address that the kernel stored.
    pub(in crate::io) fn address(&self) -> SocketAddr {
        let port = u16::from_be(self.address.sin6_port);
        if i32::from(self.address.sin6_family) == libc::AF_INET {
            let octets = self.address.sin6_flowinfo.to_ne_bytes();
            return SocketAddrV4::new(Ipv4Addr::from(octets), port).into();
        }
        let ip = Ipv6Addr::from(self.address.sin6_addr.s6_addr);
        SocketAddrV6::new(ip, port, self.address.sin6_flowinfo, self.address.sin6_scope_id).into()
    }
}

impl Address {
    pub(in crate::io) fn new(address: SocketAddr) -> Box<Address> {
        Box::new(match address {
            SocketAddr::V4(v4) => Address::V4(libc::sockaddr_in {
                sin_family: libc::AF_INET as libc::sa_family_t,
                sin_port: v4.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(v4.ip().octets()) },
                sin_zero: [0; 8],
            }),
            SocketAddr::V6(v6) => Address::V6(libc::sockaddr_in6 {
                sin6_family: libc::AF_INET6 as libc::sa_family_t,
                sin6_port: v6.port().to_be(),
                sin6_flowinfo: v6.flowinfo(),
                sin6_addr: libc::in6_addr { s6_addr: v6.ip().octets() },
                sin6_scope_id: v6.scope_id(),
            }),
        })
    }

    fn raw(&self) -> (*const libc::sockaddr, libc::socklen_t) {
        match self {
            Address::V4(v4) => ((v4 as *const libc::sockaddr_in).cast(), size_of::<libc::sockaddr_in>() as u32),
            Address::V6(v6) => ((v6 as *const libc::sockaddr_in6).cast(), size_of::<libc::sockaddr_in6>() as u32),
        }
    }
}

impl Message {
    /// Builds the `msghdr` for a vectored send of up to [`MAX_CHUNKS`] of `chunks`. It holds raw pointers to their
    /// bytes, which must not move while it is in use.
    fn new(chunks: &[Bytes]) -> Box<Message> {
        let part = |chunk: &Bytes| libc::iovec { iov_base: chunk.as_ptr().cast_mut().cast(), iov_len: chunk.len() };
        // SAFETY: an all-zero `msghdr` is valid: it has no address, data or control data.
        let header = unsafe { std::mem::zeroed() };
        let mut message = Box::new(Message { header, vector: chunks.iter().take(MAX_CHUNKS).map(part).collect() });
        // A short vector is inside the box, so its address is known only now.
        message.header.msg_iov = message.vector.as_mut_ptr();
        message.header.msg_iovlen = message.vector.len();
        message
    }
}

impl Op {
    /// Creates an operation that sends up to [`MAX_CHUNKS`] of `chunks`. Unless it `may_wait`, it sends only as much
    /// as the socket accepts at once.
    pub(in crate::io) fn send(socket: Descriptor, chunks: Vec<Bytes>, may_wait: bool) -> Op {
        let flags = if may_wait { SEND_FLAGS } else { libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT };
        let message = (chunks.len() > 1).then(|| Message::new(&chunks));
        Op::Send { socket, chunks, message, flags }
    }

    /// Creates an operation that sends the chunks of `send` without copying them.
    pub(in crate::io) fn send_zero_copy(socket: Descriptor, send: Rc<PinnedSend>) -> Op {
        Op::SendZeroCopy { socket, message: Message::new(&send.chunks), send }
    }

    /// Returns true if the operation waits for a peer or an event, and so may never complete.
    pub(super) fn waits_for_peer(&self) -> bool {
        use Op::{Accept, Connect, ReadEvent, Readable, Receive, Send, SendZeroCopy};
        matches!(
            self,
            Accept { .. }
                | Connect { .. }
                | Receive { .. }
                | Send { .. }
                | SendZeroCopy { .. }
                | ReadEvent { .. }
                | Readable { .. }
        )
    }

    /// Classifies the operation as a socket send, a socket receive or other. Each category has its own limit on
    /// operations in flight.
    pub(super) fn kind(&self) -> Kind {
        match self {
            Op::Receive { .. } => Kind::Receive,
            Op::Send { .. } | Op::SendZeroCopy { .. } => Kind::Send,
            _ => Kind::Other,
        }
    }

    /// Disposes of a completed operation whose future was dropped, closing any descriptor that it created.
    pub(super) fn discard(self, result: i32) {
        if result >= 0 && matches!(self, Op::Open { .. } | Op::Accept { .. }) {
            // SAFETY: the kernel just created this descriptor, and it has no other owner.
            drop(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }

    /// Builds the submission queue entry, which points to heap memory owned by `self`.
    pub(super) fn entry(&mut self) -> squeue::Entry {
        let cwd = Fd(libc::AT_FDCWD);
        match self {
            Op::Read { file, position, buffer } => {
                let len = buffer.len() as u32;
                opcode::Read::new(target(&**file), buffer.as_mut_pointer(), len).offset(*position).build()
            }
            Op::Write { file, position, bytes, durable } => {
                let flags = if *durable { libc::RWF_DSYNC } else { 0 };
                let write = opcode::Write::new(target(&**file), bytes.as_ptr(), bytes.len() as u32);
                write.offset(*position).rw_flags(flags).build()
            }
            Op::Sync { file, metadata } => {
                let flags = if *metadata { FsyncFlags::empty() } else { FsyncFlags::DATASYNC };
                opcode::Fsync::new(target(&**file)).flags(flags).build()
            }
            Op::Allocate { file, position, len } => {
                opcode::Fallocate::new(target(&**file), *len).offset(*position).build()
            }
            Op::Truncate { file, len } => opcode::Ftruncate::new(target(&**file), *len).build(),
            Op::DropCache { file } => opcode::Fadvise::new(target(&**file), 0, libc::POSIX_FADV_DONTNEED).build(),
            Op::Open { path, flags } => {
                opcode::OpenAt::new(cwd, path.as_ptr()).flags(*flags | libc::O_CLOEXEC).mode(FILE_MODE).build()
            }
            Op::MakeDir { path } => opcode::MkDirAt::new(cwd, path.as_ptr()).mode(DIR_MODE).build(),
            Op::Rename { from, to } => opcode::RenameAt::new(cwd, from.as_ptr(), cwd, to.as_ptr()).build(),
            Op::Remove { path, dir } => {
                let flags = if *dir { libc::AT_REMOVEDIR } else { 0 };
                opcode::UnlinkAt::new(cwd, path.as_ptr()).flags(flags).build()
            }
            Op::Accept { socket, peer } => {
                let address = (&raw mut peer.address).cast();
                opcode::Accept::new(target(&**socket), address, &raw mut peer.len).flags(libc::SOCK_CLOEXEC).build()
            }
            Op::Connect { socket, address } => {
                let (address, len) = address.raw();
                opcode::Connect::new(target(&**socket), address, len).build()
            }
            Op::Receive { socket, buffer, max } => {
                let spare = buffer.spare_capacity_mut();
                let len = spare.len().min(*max).min(u32::MAX as usize) as u32;
                opcode::Recv::new(target(&**socket), spare.as_mut_ptr().cast(), len).build()
            }
            Op::Send { socket, chunks, message, flags } => {
                send_entry(target(&**socket), chunks, message.as_deref(), *flags)
            }
            Op::SendZeroCopy { socket, message, .. } => {
                let send = opcode::SendMsgZc::new(target(&**socket), &raw const message.header);
                send.ioprio(REPORT_USAGE).flags(SEND_FLAGS as u32).build()
            }
            Op::ReadEvent { event, count } => {
                opcode::Read::new(target(&**event), count.as_mut_ptr(), count.len() as u32).build()
            }
            Op::Readable { event } => opcode::PollAdd::new(target(&**event), libc::POLLIN as u32).build(),
        }
    }
}

/// Returns the file descriptor as the type that io_uring submissions use.
fn target(file: &dyn AsRawFd) -> Fd {
    Fd(file.as_raw_fd())
}

/// Builds the submission entry for a send.
fn send_entry(socket: Fd, chunks: &[Bytes], message: Option<&Message>, flags: i32) -> squeue::Entry {
    match message {
        Some(message) => {
            debug_assert_eq!(message.header.msg_iov.cast_const(), message.vector.as_ptr());
            opcode::SendMsg::new(socket, &raw const message.header).flags(flags as u32).build()
        }
        None => {
            let chunk = &chunks[0];
            opcode::Send::new(socket, chunk.as_ptr(), chunk.len().min(u32::MAX as usize) as u32).flags(flags).build()
        }
    }
}

/// Extends `buffer` by the `received` bytes that the kernel wrote to its spare capacity.
pub(in crate::io) fn extend_received(buffer: &mut BytesMut, received: usize) {
    let len = buffer.len() + received;
    assert!(len <= buffer.capacity(), "received bytes must fit in the buffer's capacity");
    // SAFETY: the kernel has written these bytes, and they lie within the capacity.
    unsafe { buffer.set_len(len) };
}

/// Takes ownership of the descriptor returned by an [`Op::Open`] or [`Op::Accept`].
pub(in crate::io) fn opened(result: usize) -> OwnedFd {
    // SAFETY: called exactly once per newly created descriptor, which has no other owner.
    unsafe { OwnedFd::from_raw_fd(result as i32) }
}
