//! TLS over a socket: rustls decides, and this moves its bytes by the ring.
//!
//! One task may read while another writes. The invariant: records leave in the order in which they were sealed, and besides what its
//! callers hold a session keeps no more than one read's ciphertext, one write's, and what rustls has of a record. It does not know who
//! may connect: that is in the configs of rustls.
//!
//! Kernel TLS would come in here: after [`Session::handshake`] the keys go to the socket, and the [`super::Stream`] has no session.

use std::cell::{Cell, RefCell};
use std::io::{self, BufRead, IoSlice, Write};

use bytes::{Buf, Bytes, BytesMut};
use rustls::Connection;

use super::local::Bell;
use super::{Ration, Socket, advance};

/// What a record holds at most, in bytes (RFC 8446, 5.1).
const RECORD_BYTES: usize = 16 << 10;
/// What a record adds at most with the ciphers that there are: header, nonce and tag.
const RECORD_OVERHEAD: usize = 29;
/// The least and the most ciphertext that is read at a time.
const READ_BYTES: std::ops::RangeInclusive<usize> = 2 << 10..=256 << 10;
/// So much is sealed in one turn of the core, and written at once.
const SEALED_BYTES: usize = 256 << 10;
/// So much ciphertext may come after the handshake without any plaintext: a record, and tickets. rustls would keep 64 KiB of a message.
const FRUITLESS_BYTES: usize = RECORD_BYTES + (8 << 10);
/// So many chunks are given to rustls at a time: an answer has two for each partition.
const SLICES: usize = 1024;

/// One end of a connection under TLS.
pub(super) struct Session {
    tls: RefCell<Connection>,
    /// Ciphertext that rustls has not taken yet.
    arrived: RefCell<BytesMut>,
    /// How much it has taken since it last gave plaintext.
    fruitless: Cell<usize>,
    is_writing: Cell<bool>,
    written: Bell,
}

/// Who has it may write to the socket.
struct Turn<'s>(&'s Session);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.is_writing.set(false);
        self.0.written.ring();
    }
}

impl Session {
    pub(super) fn new(mut tls: Connection) -> Session {
        // `seal` has its own bound.
        tls.set_buffer_limit(None);
        let (arrived, fruitless, is_writing, written) = Default::default();
        Session { tls: tls.into(), arrived, fruitless, is_writing, written }
    }

    /// Nobody reads or writes by it any more.
    pub(super) fn into_parts(self) -> (Connection, BytesMut) {
        (self.tls.into_inner(), self.arrived.into_inner())
    }

    pub(super) fn from_parts((tls, arrived): (Connection, BytesMut)) -> Session {
        Session { arrived: arrived.into(), ..Session::new(tls) }
    }

    pub(super) fn with<T>(&self, look: impl FnOnce(&Connection) -> T) -> T {
        look(&self.tls.borrow())
    }

    /// No less than what it has of bytes that nobody has read: a record that is open, and one that has begun.
    pub(super) fn unread_bytes(&self) -> usize {
        self.arrived.borrow().len() + 2 * RECORD_BYTES
    }

    pub(super) async fn handshake(&self, socket: &Socket, ration: Option<&Ration>) -> io::Result<()> {
        let mut fed = Ok(());
        loop {
            // After a failure this is the alert that tells the peer why.
            let flushed = self.flush(socket).await;
            fed.and(flushed)?;
            if !self.tls.borrow().is_handshaking() {
                return Ok(());
            }
            if self.arrived.borrow().is_empty() && self.receive(socket, 0).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // Also a second hello is one, and the key that TLS 1.2 sends after it.
            let is_hello = self.tls.borrow().negotiated_key_exchange_group().is_none();
            // In a flood most have left, or were turned out, before their time has come.
            let feed_if_there =
                || if socket.peer_has_ended() { Err(io::ErrorKind::UnexpectedEof.into()) } else { self.feed() };
            fed = match ration.filter(|_| is_hello) {
                Some(ration) => ration.spend(feed_if_there).await.map(drop),
                None => self.feed().map(drop),
            };
        }
    }

    /// See [`super::Stream::read_up_to`]. An end without close_notify is an end: both protocols have their own frames.
    pub(super) async fn read(&self, socket: &Socket, buffer: &mut BytesMut, most: usize) -> io::Result<usize> {
        let room = most.min(buffer.capacity() - buffer.len());
        loop {
            let opened = self.open(buffer, room);
            let flushed = self.flush(socket).await;
            if let Some(read) = opened? {
                return Ok(read);
            }
            flushed?;
            if self.receive(socket, room).await? == 0 {
                return Ok(0);
            }
        }
    }

    pub(super) async fn write(&self, socket: &Socket, mut chunks: Vec<Bytes>) -> io::Result<()> {
        chunks.retain(|chunk| !chunk.is_empty());
        let _turn = self.written.until(|| self.turn()).await;
        while !chunks.is_empty() {
            // Only an operation of the ring needs a copy of the records. That of a short one costs less than a system call.
            if self.seal(&mut chunks)? > RECORD_BYTES {
                self.tls.borrow_mut().write_tls(&mut AtOnce(socket))?;
            }
            match self.take_records()? {
                rest if rest.is_empty() => socket.yield_now().await,
                rest => socket.write(vec![rest]).await?,
            }
        }
        Ok(())
    }

    pub(super) async fn say_goodbye(&self, socket: &Socket) -> io::Result<()> {
        self.tls.borrow_mut().send_close_notify();
        self.flush(socket).await
    }

    fn turn(&self) -> Option<Turn<'_>> {
        (!self.is_writing.replace(true)).then(|| Turn(self))
    }

    /// Sends what rustls has to say of its own. If somebody is writing, it leaves with the next write.
    async fn flush(&self, socket: &Socket) -> io::Result<()> {
        if !self.tls.borrow().wants_write() {
            return Ok(());
        }
        let Some(_turn) = self.turn() else { return Ok(()) };
        socket.write(vec![self.take_records()?]).await
    }

    /// Waits for ciphertext, as much as holds `room` bytes.
    async fn receive(&self, socket: &Socket, room: usize) -> io::Result<usize> {
        assert!(self.arrived.take().is_empty(), "what has arrived is opened first");
        let size = sealed_size(room).clamp(*READ_BYTES.start(), *READ_BYTES.end());
        let (read, arrived) = socket.read_up_to(BytesMut::with_capacity(size), size).await;
        self.arrived.replace(arrived);
        read
    }

    /// Gives rustls some of what has arrived; gives how much.
    fn feed(&self) -> io::Result<usize> {
        let (mut tls, mut arrived) = (self.tls.borrow_mut(), self.arrived.borrow_mut());
        let taken = tls.read_tls(&mut &arrived[..])?;
        if taken == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        arrived.advance(taken);
        if arrived.is_empty() {
            *arrived = BytesMut::new();
        }
        tls.process_new_packets().map(|_| taken).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Appends up to `room` bytes of plaintext. `None` if there is none before more has arrived, 0 after close_notify.
    fn open(&self, buffer: &mut BytesMut, room: usize) -> io::Result<Option<usize>> {
        let mut opened = 0;
        while opened < room {
            let mut tls = self.tls.borrow_mut();
            let mut reader = tls.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Ok(plain) => {
                    let taken = plain.len().min(room - opened);
                    buffer.extend_from_slice(&plain[..taken]);
                    reader.consume(taken);
                    opened += taken;
                    self.fruitless.set(0);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.arrived.borrow().is_empty() => return Ok(Some(opened).filter(|opened| *opened > 0)),
                Err(_) if self.fruitless.get() > FRUITLESS_BYTES => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "its records hold no data"));
                }
                Err(_) => {
                    drop(tls);
                    self.fruitless.set(self.fruitless.get() + self.feed()?);
                }
            }
        }
        Ok(Some(opened))
    }

    /// Has rustls make records of the first bytes of `chunks`, which it takes off; gives how many.
    fn seal(&self, chunks: &mut Vec<Bytes>) -> io::Result<usize> {
        let mut tls = self.tls.borrow_mut();
        let taken = tls.writer().write_vectored(&front(chunks, SEALED_BYTES))?;
        if taken == 0 && !tls.wants_write() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        advance(chunks, taken);
        Ok(taken)
    }

    /// A copy of all records that have not left.
    fn take_records(&self) -> io::Result<Bytes> {
        let (mut tls, mut records) = (self.tls.borrow_mut(), Vec::new());
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
        Ok(records.into())
    }
}

/// Writes what a socket takes without a wait, which may be nothing.
struct AtOnce<'s>(&'s Socket);

impl Write for AtOnce<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(self.0.write_at_once(slices))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The first `bytes` of `chunks`, or fewer.
fn front(chunks: &[Bytes], mut bytes: usize) -> Vec<IoSlice<'_>> {
    let slices = chunks.iter().take(SLICES).map_while(|chunk| {
        let taken = chunk.len().min(bytes);
        bytes -= taken;
        (taken > 0).then(|| IoSlice::new(&chunk[..taken]))
    });
    slices.collect()
}

fn sealed_size(bytes: usize) -> usize {
    bytes + (bytes / RECORD_BYTES + 1) * RECORD_OVERHEAD
}
