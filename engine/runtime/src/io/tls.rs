//! TLS over a socket. rustls implements the protocol, and this module transfers its bytes. The rustls configuration
//! decides which peers may connect.
//!
//! One task may read while another writes. Invariants:
//! - TLS records are sent in the order in which they were encrypted.
//! - A session buffers at most the ciphertext of one read and one write, plus the record that rustls is processing.
//!
//! Sent bytes are copied once, into rustls's records, and large writes go from there to the kernel. Received bytes are
//! copied three times: into rustls, into its queue of plaintext, and to the caller. The unbuffered interface of rustls
//! saves the first of these, but adds a copy to every send, and a broker sends at least as much as it receives.
//!
//! Kernel TLS would be added here: after [`Session::handshake`] the keys would move to the socket, and the
//! [`super::Stream`] would need no session.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead, IoSlice, Write};

use bytes::{Buf, Bytes, BytesMut};
use rustls::Connection;
use wire::costs::Cost;

use super::local::Notify;
use super::unsent::Unsent;
use super::{CpuBudget, Socket, advance};

/// Maximum plaintext size of a TLS record, in bytes (RFC 8446, section 5.1).
const RECORD_BYTES: usize = 16 << 10;
/// Maximum overhead of a TLS record with the supported ciphers, in bytes: header, nonce and tag.
const RECORD_OVERHEAD: usize = 29;
/// Minimum and maximum size of a ciphertext read from the socket.
const READ_BYTES: std::ops::RangeInclusive<usize> = 2 << 10..=256 << 10;
/// Maximum number of bytes encrypted and written between two yields.
const MAX_ENCRYPT_BYTES: usize = 256 << 10;
/// Bytes of a large write that are copied when the socket is full.
const WAITING_SEND_BYTES: usize = RECORD_BYTES;
/// Maximum bytes that a TLS peer may send in a row, after the handshake, that decrypt to no application data.
///
/// This is enough for one TLS record plus session tickets. Without the limit, rustls would buffer up to 64 KiB of an
/// incomplete message.
const MAX_BYTES_WITHOUT_PLAINTEXT: usize = RECORD_BYTES + (8 << 10);
/// Maximum number of buffers passed to rustls in one vectored write. A Fetch response can consist of many buffers: two
/// for each partition.
const MAX_SLICES: usize = 1024;

/// The TLS state of one end of a connection.
pub(super) struct Session {
    tls: RefCell<Connection>,
    /// Received ciphertext that has not been passed to rustls yet.
    ciphertext: RefCell<BytesMut>,
    /// Ciphertext bytes passed to rustls since it last produced plaintext.
    bytes_without_plaintext: Cell<usize>,
    is_writing: Cell<bool>,
    written: Notify,
}

/// Grants exclusive write access to the socket until it is dropped.
struct WriteGuard<'s>(&'s Session);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.0.is_writing.set(false);
        self.0.written.notify();
    }
}

impl Session {
    pub(super) fn new(mut tls: Connection) -> Session {
        // `encrypt` enforces its own limit.
        tls.set_buffer_limit(None);
        let (ciphertext, bytes_without_plaintext, is_writing, written) = Default::default();
        Session { tls: tls.into(), ciphertext, bytes_without_plaintext, is_writing, written }
    }

    /// Takes an idle TLS session apart so that the connection can move to another core. Returns the rustls state and
    /// the received ciphertext that rustls has not yet seen.
    pub(super) fn into_parts(self) -> (Connection, BytesMut) {
        (self.tls.into_inner(), self.ciphertext.into_inner())
    }

    pub(super) fn from_parts((tls, ciphertext): (Connection, BytesMut)) -> Session {
        Session { ciphertext: ciphertext.into(), ..Session::new(tls) }
    }

    pub(super) fn with<T>(&self, inspect: impl FnOnce(&Connection) -> T) -> T {
        inspect(&self.tls.borrow())
    }

    /// Returns an upper bound on the bytes that the TLS session has received but the caller has not read. It assumes
    /// that rustls holds two TLS records internally: one decrypted and one partly received.
    pub(super) fn unread_bytes(&self) -> usize {
        self.ciphertext.borrow().len() + 2 * RECORD_BYTES
    }

    pub(super) async fn handshake(&self, socket: &Socket, cpu_budget: Option<&CpuBudget>) -> io::Result<()> {
        let mut fed = Ok(());
        loop {
            // After a failure, this sends the alert to the peer.
            let flushed = self.flush(socket).await;
            fed.and(flushed)?;
            if !self.tls.borrow().is_handshaking() {
                return Ok(());
            }
            if self.ciphertext.borrow().is_empty() && self.receive(socket, 0).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // This also covers a second `ClientHello` and the key exchange message of TLS 1.2.
            let is_hello = self.tls.borrow().negotiated_key_exchange_group().is_none();
            // During a connection flood, most peers disconnect or are evicted while they wait for the CPU budget.
            let feed_if_connected =
                || if socket.is_peer_closed() { Err(io::ErrorKind::UnexpectedEof.into()) } else { self.feed() };
            fed = match cpu_budget.filter(|_| is_hello) {
                Some(cpu_budget) => cpu_budget.spend(feed_if_connected).await.map(drop),
                None => self.feed().map(drop),
            };
        }
    }

    /// Reads up to `max` decrypted bytes; see [`super::Stream::read_up_to`]. EOF without `close_notify` counts as a
    /// normal close, because both the Kafka and the inter-node protocol have their own framing.
    pub(super) async fn read(&self, socket: &Socket, buffer: &mut BytesMut, max: usize) -> io::Result<usize> {
        let capacity = max.min(buffer.capacity() - buffer.len());
        loop {
            let decrypted = self.decrypt(buffer, capacity);
            let flushed = self.flush(socket).await;
            if let Some(read) = decrypted? {
                return Ok(read);
            }
            flushed?;
            if self.receive(socket, capacity).await? == 0 {
                return Ok(0);
            }
        }
    }

    pub(super) async fn write(&self, socket: &Socket, chunks: Vec<Bytes>) -> io::Result<()> {
        let mut unsent = Unsent::new(chunks);
        let _guard = self.written.wait_until(|| self.try_lock_write()).await;
        while !unsent.chunks.is_empty() {
            // An io_uring send needs a copy of the records, and a direct send does not. For small writes, the copy is
            // cheaper than the system call.
            let is_large = self.encrypt(&mut unsent.chunks)? > RECORD_BYTES;
            while self.tls.borrow().wants_write() {
                if is_large {
                    self.tls.borrow_mut().write_tls(&mut NonBlockingWriter(socket))?;
                }
                // If the socket is full, a send of a few bytes waits for space. The rest is then sent directly again.
                match self.take_records(if is_large { WAITING_SEND_BYTES } else { usize::MAX })? {
                    rest if rest.is_empty() => socket.yield_now().await,
                    rest => unsent.write_first(socket, rest).await?,
                }
            }
        }
        Ok(())
    }

    pub(super) async fn send_close_notify(&self, socket: &Socket) -> io::Result<()> {
        self.tls.borrow_mut().send_close_notify();
        self.flush(socket).await
    }

    fn try_lock_write(&self) -> Option<WriteGuard<'_>> {
        (!self.is_writing.replace(true)).then(|| WriteGuard(self))
    }

    /// Sends pending TLS protocol messages. If another task is writing, they are sent with the next write instead.
    async fn flush(&self, socket: &Socket) -> io::Result<()> {
        if !self.tls.borrow().wants_write() {
            return Ok(());
        }
        let Some(_guard) = self.try_lock_write() else { return Ok(()) };
        socket.write(vec![self.take_records(usize::MAX)?]).await
    }

    /// Reads ciphertext from the socket into the session's buffer, and returns the byte count. The read is sized to
    /// yield about `capacity` bytes after decryption.
    async fn receive(&self, socket: &Socket, capacity: usize) -> io::Result<usize> {
        assert!(self.ciphertext.take().is_empty(), "buffered ciphertext must be consumed before more is read");
        let size = ciphertext_size(capacity).clamp(*READ_BYTES.start(), *READ_BYTES.end());
        let (read, ciphertext) = socket.read_up_to(BytesMut::with_capacity(size), size).await;
        self.ciphertext.replace(ciphertext);
        read
    }

    /// Passes buffered ciphertext to rustls and returns the number of bytes consumed.
    fn feed(&self) -> io::Result<usize> {
        let (mut tls, mut ciphertext) = (self.tls.borrow_mut(), self.ciphertext.borrow_mut());
        let taken = tls.read_tls(&mut &ciphertext[..])?;
        if taken == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        ciphertext.advance(taken);
        if ciphertext.is_empty() {
            *ciphertext = BytesMut::new();
        }
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, super::describe_tls_error(&error));
        tls.process_new_packets().map(|_| taken).map_err(invalid)
    }

    /// Appends up to `capacity` bytes of plaintext to `buffer` and returns the count. Returns `None` if more ciphertext
    /// is needed, and 0 after `close_notify`.
    fn decrypt(&self, buffer: &mut BytesMut, capacity: usize) -> io::Result<Option<usize>> {
        let mut decrypted = 0;
        while decrypted < capacity {
            let mut tls = self.tls.borrow_mut();
            let mut reader = tls.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Ok(plain) => {
                    let taken = plain.len().min(capacity - decrypted);
                    buffer.extend_from_slice(&plain[..taken]);
                    reader.consume(taken);
                    decrypted += taken;
                    self.bytes_without_plaintext.set(0);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.ciphertext.borrow().is_empty() => {
                    return Ok(Some(decrypted).filter(|decrypted| *decrypted > 0));
                }
                Err(_) if self.bytes_without_plaintext.get() > MAX_BYTES_WITHOUT_PLAINTEXT => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the peer sent too many TLS records without application data",
                    ));
                }
                Err(_) => {
                    drop(tls);
                    self.bytes_without_plaintext.set(self.bytes_without_plaintext.get() + self.feed()?);
                }
            }
        }
        Ok(Some(decrypted))
    }

    /// Encrypts a prefix of `chunks` into TLS records and removes it from `chunks`. Returns its length in bytes.
    fn encrypt(&self, chunks: &mut Vec<Bytes>) -> io::Result<usize> {
        let mut tls = self.tls.borrow_mut();
        let taken = tls.writer().write_vectored(&front(chunks, MAX_ENCRYPT_BYTES))?;
        if taken == 0 && !tls.wants_write() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        advance(chunks, taken);
        Ok(taken)
    }

    /// Moves up to `max` bytes of unsent TLS records from rustls into a new buffer.
    fn take_records(&self, max: usize) -> io::Result<Bytes> {
        let mut tls = self.tls.borrow_mut();
        let mut records = LimitedWriter { bytes: Vec::new(), max };
        while tls.wants_write() && records.bytes.len() < max {
            tls.write_tls(&mut records)?;
        }
        Cost::CopiedBytes.add(records.bytes.len());
        Ok(records.bytes.into())
    }
}

/// A `Write` adapter that collects up to `max` bytes.
struct LimitedWriter {
    bytes: Vec<u8>,
    max: usize,
}

impl Write for LimitedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.max - self.bytes.len());
        self.bytes.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A `Write` adapter that writes to a socket without blocking, and so may write nothing.
struct NonBlockingWriter<'s>(&'s Socket);

impl Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(self.0.try_write(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns slices that cover at most the first `bytes` bytes of `chunks`.
fn front(chunks: &[Bytes], mut bytes: usize) -> Vec<IoSlice<'_>> {
    let slices = chunks.iter().take(MAX_SLICES).map_while(|chunk| {
        let taken = chunk.len().min(bytes);
        bytes -= taken;
        (taken > 0).then(|| IoSlice::new(&chunk[..taken]))
    });
    slices.collect()
}

fn ciphertext_size(bytes: usize) -> usize {
    bytes + (bytes / RECORD_BYTES + 1) * RECORD_OVERHEAD
}
