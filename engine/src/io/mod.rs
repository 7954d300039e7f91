//! The one seam to the world: clock, chance, disk, network, tasks, and the mailboxes between cores.
//!
//! Everything above this module reaches the world through an [`Io`], a concrete handle with two backends:
//! [`uring`], a glommio executor with an io_uring of its own per core, and [`sim`], a seeded simulation.
//! The invariant: given the same answers from here, the rest of the engine does the same things.
//! This module does not know what the bytes mean.
//!
//! An operation owns its buffers until its completion has arrived, also when its future is dropped.

pub mod buffer;
pub(crate) mod fault;
pub mod local;
pub mod mailbox;
mod pace;
mod rate_limiter;
mod ring;
#[cfg(feature = "sim")]
pub mod sim;
mod tls;
pub mod uring;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rustls::pki_types::CertificateDer;

use crate::stats::CoreStats;
use buffer::{BLOCK, Buffer};

pub use pace::{BYTES_COPIED_PER_COST, BYTES_PER_COST, MeasuredPace, Pace, Ration, TURN};
pub(crate) use rate_limiter::RateLimiter;

/// A boxed future that stays on the core that created it.
///
/// The body of an `async fn` is compiled in every crate that polls it, together with everything that it awaits or
/// spawns. Entry points to large parts of the broker return this type instead, so that those parts are compiled once.
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Milliseconds since 1970 in whole seconds, rounded up; at least 1.
pub(crate) fn seconds(wall_clock_ms: i64) -> u32 {
    let seconds = wall_clock_ms.saturating_add(999) / 1000;
    u32::try_from(seconds.max(1)).unwrap_or(u32::MAX)
}

/// A point of the monotonic clock, in nanoseconds since an origin that only the backend knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Instant(pub u64);

impl Instant {
    /// The time from `earlier` to `self`; zero if `earlier` is later.
    pub fn since(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// In whole milliseconds, rounded down: for whether something is due.
    pub(crate) fn ms(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Rounded up: for what a time is counted from, so that none is shorter than it is said to be.
    pub(crate) fn next_ms(self) -> u64 {
        self.0.div_ceil(1_000_000)
    }
}

impl std::ops::Add<Duration> for Instant {
    type Output = Instant;
    fn add(self, duration: Duration) -> Instant {
        Instant(self.0.saturating_add(duration.as_nanos() as u64))
    }
}

/// Classes of work; each has its share of a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Connections, the shard's loop, the journal.
    Foreground,
    /// What leaders send and followers take.
    Replication,
    /// Reads for followers that are far behind.
    CatchUp,
    /// Draining the journal, checkpoints, retention: producers wait if these fall behind.
    Background,
    /// Compaction and scrub, for which nobody waits.
    Upkeep,
}

/// How a file is opened. All files are opened for direct I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Existing, for reading.
    Read,
    /// Existing, for reading and writing.
    ReadWrite,
    /// Made if absent, for reading and writing.
    Create,
    /// Made; it is an error (`AlreadyExists`) if there is one.
    CreateNew,
}

/// What there is of a filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// The same for all paths on it.
    pub id: u64,
    /// Its size.
    pub bytes: u64,
    /// What is left of it for us.
    pub bytes_available: u64,
    /// How many more files it takes; `u64::MAX` if nothing but room bounds them.
    pub files_available: u64,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The name within its directory. Names that are not UTF-8 are not listed: none of ours is such.
    pub name: String,
    /// Whether it is a directory.
    pub is_dir: bool,
}

/// A core's handle to the world. Cheap to clone; stays on its core.
#[derive(Clone)]
pub struct Io(Backend, Arc<CoreStats>);

#[derive(Clone)]
enum Backend {
    Uring(uring::UringIo),
    #[cfg(feature = "sim")]
    Sim(sim::SimIo),
}

/// Calls the backend's method of the same name.
macro_rules! backend {
    ($self:ident, $enum:ident, $io:ident => $call:expr) => {
        match &$self.0 {
            $enum::Uring($io) => $call,
            #[cfg(feature = "sim")]
            $enum::Sim($io) => $call,
        }
    };
}

impl From<uring::UringIo> for Io {
    fn from(io: uring::UringIo) -> Io {
        Io(Backend::Uring(io), Arc::default())
    }
}

#[cfg(feature = "sim")]
impl From<sim::SimIo> for Io {
    fn from(io: sim::SimIo) -> Io {
        Io(Backend::Sim(io), Arc::default())
    }
}

impl Io {
    /// This core's index among the cores that were started together, from 0.
    pub fn core(&self) -> usize {
        backend!(self, Backend, io => io.core())
    }

    /// What this core counts. Any thread may read it.
    pub fn stats(&self) -> &Arc<CoreStats> {
        &self.1
    }

    /// The monotonic clock. The only clock that the engine's decisions may use.
    pub fn now(&self) -> Instant {
        backend!(self, Backend, io => io.now())
    }

    /// The wall clock in milliseconds since 1970; it may jump either way. For timestamps alone.
    pub fn wall_clock_ms(&self) -> i64 {
        backend!(self, Backend, io => io.wall_clock_ms())
    }

    /// As [`Io::wall_clock_ms`], in whole seconds, rounded up; at least 1.
    pub(crate) fn wall_clock_s(&self) -> u32 {
        seconds(self.wall_clock_ms())
    }

    /// 64 random bits: unpredictable in production, from the seed in simulation.
    pub fn random_u64(&self) -> u64 {
        backend!(self, Backend, io => io.random_u64())
    }

    /// Completes `duration` from now, never earlier.
    pub async fn sleep(&self, duration: Duration) {
        backend!(self, Backend, io => io.sleep(duration).await)
    }

    /// Completes at `deadline`, or when that has passed, once the core's other ready tasks have run: who waits for one
    /// deadline after another never holds the core.
    pub async fn sleep_until(&self, deadline: Instant) {
        let remaining = deadline.since(self.now());
        match remaining.is_zero() {
            true => self.yield_now().await,
            false => self.sleep(remaining).await,
        }
    }

    /// Runs `future` on this core, detached, in its class.
    pub fn spawn(&self, class: Class, future: impl Future<Output = ()> + 'static) {
        // Boxing lets all tasks share one instance of the executor's generic task code.
        let future: LocalFuture<'static, ()> = Box::pin(future);
        backend!(self, Backend, io => io.spawn(class, future))
    }

    /// Lets the core's other ready tasks run before this one goes on.
    pub async fn yield_now(&self) {
        backend!(self, Backend, io => io.yield_now().await)
    }

    /// Tells the simulation what this task does in its turn; see [`Pace`].
    fn note_work(&self, cost: usize) {
        match &self.0 {
            Backend::Uring(_) => _ = cost,
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.note_work(cost),
        }
    }

    /// Completes when the process has been asked to stop (SIGTERM or SIGINT). Waited for on one core.
    pub async fn terminated(&self) {
        backend!(self, Backend, io => io.terminated().await)
    }

    /// Opens a file for direct I/O. A made file is on stable storage only after [`File::sync`] and
    /// [`Io::sync_dir`] of its directory.
    pub async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<File> {
        let open = async || match &self.0 {
            Backend::Uring(io) => io.open(path, mode).await.map(FileBackend::Uring),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => io.open(path, mode).await.map(FileBackend::Sim),
        };
        uninterrupted(open).await.map(File)
    }

    /// Makes a directory (mode 0700); `AlreadyExists` if there is one.
    pub async fn create_dir(&self, path: &Path) -> io::Result<()> {
        uninterrupted(async || backend!(self, Backend, io => io.create_dir(path).await)).await
    }

    /// The directory's entries, sorted by name.
    pub async fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = uninterrupted(async || backend!(self, Backend, io => io.read_dir(path).await)).await?;
        entries.sort();
        Ok(entries)
    }

    /// Renames a file or directory; an existing file at `to` is replaced. Durable after [`Io::sync_dir`].
    pub async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        uninterrupted(async || backend!(self, Backend, io => io.rename(from, to).await)).await
    }

    /// Removes a file. Durable after [`Io::sync_dir`].
    pub async fn remove_file(&self, path: &Path) -> io::Result<()> {
        uninterrupted(async || backend!(self, Backend, io => io.remove_file(path).await)).await
    }

    /// Removes an empty directory. Durable after [`Io::sync_dir`] of its parent.
    pub async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        uninterrupted(async || backend!(self, Backend, io => io.remove_dir(path).await)).await
    }

    /// Makes the directory's entries durable.
    pub async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        backend!(self, Backend, io => io.sync_dir(path).await)
    }

    /// What there is of the filesystem that holds `path`.
    pub async fn disk_space(&self, path: &Path) -> io::Result<DiskSpace> {
        backend!(self, Backend, io => io.disk_space(path).await)
    }

    /// Listens on `address`; port 0 takes a free one.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        Ok(Listener(match &self.0 {
            Backend::Uring(io) => ListenerBackend::Uring(io.listen(address).await?),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => ListenerBackend::Sim(io.listen(address).await?),
        }))
    }

    /// Connects to `address`.
    pub async fn connect(&self, address: SocketAddr) -> io::Result<Stream> {
        Ok(Stream::plain(match &self.0 {
            Backend::Uring(io) => StreamBackend::Uring(io.connect(address).await?),
            #[cfg(feature = "sim")]
            Backend::Sim(io) => StreamBackend::Sim(io.connect(address).await?),
        }))
    }

    /// The addresses of `HOST:PORT`, as they are now. In simulation no host has a name.
    ///
    /// # Errors
    /// If the name is not known, or nobody can tell now.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        match (address.parse(), &self.0) {
            (Ok(address), _) => Ok(vec![address]),
            (Err(_), Backend::Uring(_)) => uring::resolve(self, address).await,
            #[cfg(feature = "sim")]
            (Err(_), Backend::Sim(_)) => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Takes over a connection that another core detached.
    ///
    /// # Panics
    /// If it comes from another backend.
    pub fn adopt(&self, stream: DetachedStream) -> Stream {
        let socket = Socket(match (&self.0, stream.0) {
            (Backend::Uring(io), DetachedBackend::Uring(stream)) => StreamBackend::Uring(io.adopt(stream)),
            #[cfg(feature = "sim")]
            (Backend::Sim(io), DetachedBackend::Sim(stream)) => StreamBackend::Sim(io.adopt(stream)),
            #[cfg(feature = "sim")]
            _ => unreachable!("a stream is adopted by the backend that made it"),
        });
        Stream { socket, tls: stream.1.map(|parts| Rc::new(tls::Session::from_parts(*parts))) }
    }

    /// What `work` gives, which may block: it has a thread of its own, but in simulation. For what is rare, and no part of the log.
    ///
    /// # Errors
    /// If there is no thread to be had.
    pub async fn beside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        match &self.0 {
            Backend::Uring(_) => uring::beside(self, work).await,
            #[cfg(feature = "sim")]
            Backend::Sim(_) => Ok(work()),
        }
    }

    /// Puts the message that `letterbox` was given by this core within reach of core `to`.
    fn deliver(&self, to: usize, letterbox: std::sync::Arc<dyn mailbox::Letterbox>) {
        backend!(self, Backend, io => io.deliver(to, letterbox))
    }
}

/// An open file. Clones share it; it is closed with the last one.
#[derive(Clone)]
pub struct File(FileBackend);

#[derive(Clone)]
enum FileBackend {
    Uring(uring::UringFile),
    #[cfg(feature = "sim")]
    Sim(sim::SimFile),
}

/// How often a block that cannot be read is asked for again, and how long after.
const READ_RETRIES: usize = 3;
const READ_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Whether an operation that failed in this way is simply done again.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
}

/// Does `work` again as long as it was interrupted, or refused for the moment, before it did anything.
async fn uninterrupted<T>(work: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match work().await {
            Err(error) if is_transient(&error) => {}
            result => return result,
        }
    }
}

/// A longer read first asks how long its file is: its length may come from another file, and costs that much memory.
const BELIEVED_READ_BYTES: usize = 8 << 20;

impl File {
    /// Reads `len` bytes (whole blocks) at `position` (a whole block). Shorter only at the file's end.
    pub async fn read_at(&self, position: u64, len: usize) -> io::Result<Buffer> {
        assert_aligned(position, len);
        let len = if len > BELIEVED_READ_BYTES { len.min(self.blocks_from(position).await?.max(BLOCK)) } else { len };
        let mut whole = self.read_blocks(position, len).await?;
        while whole.len() < len {
            // A short read may end inside a block; direct I/O goes on from that block's start.
            let done = buffer::round_down(whole.len());
            let more = self.read_blocks(position + done as u64, len - done).await?;
            if done + more.len() <= whole.len() {
                // No progress: the file's end, or a second short read inside the same block.
                if self.len().await? <= position + whole.len() as u64 {
                    break;
                }
                continue;
            }
            whole.set_len(done);
            whole.extend_from_slice(&more);
        }
        Ok(whole)
    }

    /// As [`File::read_at`], but what cannot be read comes back as zeros, block by block, with the positions of these
    /// blocks. A block counts as unreadable when several tries have failed: an error may pass.
    pub(crate) async fn read_around_faults(
        &self,
        io: &Io,
        position: u64,
        len: usize,
    ) -> io::Result<(Buffer, Vec<u64>)> {
        let mut unreadable = Vec::new();
        match self.read_at(position, len).await {
            Err(error) if fault::DiskFault::is_of_file(&error) => {}
            result => return result.map(|whole| (whole, unreadable)),
        }
        let len = len.min(self.blocks_from(position).await?);
        let mut whole = Buffer::with_capacity(len);
        for block in (position..position + len as u64).step_by(BLOCK) {
            match self.read_patiently(io, block).await {
                Ok(bytes) => whole.extend_from_slice(&bytes),
                Err(error) if fault::DiskFault::is_of_file(&error) => {
                    tracing::error!(block, "a block cannot be read: {error}");
                    unreadable.push(block);
                    whole.extend_from_slice(&[0; BLOCK]);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((whole, unreadable))
    }

    /// Bytes of the blocks that the file has from there on.
    async fn blocks_from(&self, position: u64) -> io::Result<usize> {
        Ok(buffer::round_up(self.len().await?.saturating_sub(position) as usize))
    }

    async fn read_patiently(&self, io: &Io, block: u64) -> io::Result<Buffer> {
        let mut result = self.read_at(block, BLOCK).await;
        for _ in 0..READ_RETRIES {
            if !result.as_ref().is_err_and(fault::DiskFault::is_of_file) {
                break;
            }
            io.sleep(READ_RETRY_PAUSE).await;
            result = self.read_at(block, BLOCK).await;
        }
        result
    }

    async fn read_blocks(&self, position: u64, len: usize) -> io::Result<Buffer> {
        loop {
            let mut buffer = Buffer::with_capacity(len);
            buffer.set_len(len);
            let (result, mut buffer) = backend!(self, FileBackend, file => file.read_once(position, buffer).await);
            match result {
                Ok(read) => {
                    assert!(read <= len, "a read returns no more than was asked for");
                    buffer.set_len(read);
                    return Ok(buffer);
                }
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes all of `bytes` (whole blocks, in aligned memory) at `position` (a whole block).
    pub async fn write_at(&self, position: u64, bytes: Bytes) -> io::Result<()> {
        self.write_all(position, bytes, false).await
    }

    /// As [`File::write_at`], and complete only when the bytes are on stable storage (RWF_DSYNC).
    pub async fn write_durable_at(&self, position: u64, bytes: Bytes) -> io::Result<()> {
        self.write_all(position, bytes, true).await.map_err(fault::of_durable_write)
    }

    /// As [`File::write_durable_at`], but a lack is waited out: the same bytes are written and flushed again, all of them. For
    /// what nothing can go on without; meanwhile nothing is acknowledged.
    pub(crate) async fn write_durable_despite_lacks(&self, io: &Io, position: u64, bytes: Bytes) -> io::Result<()> {
        fault::despite_lacks(io, "a durable write", async || self.write_durable_at(position, bytes.clone()).await).await
    }

    async fn write_all(&self, mut position: u64, mut bytes: Bytes, durable: bool) -> io::Result<()> {
        assert_aligned(position, bytes.len());
        assert_eq!(bytes.as_ptr() as usize % BLOCK, 0, "direct I/O writes from aligned memory");
        while !bytes.is_empty() {
            match backend!(self, FileBackend, file => file.write_once(position, bytes.clone(), durable).await) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                // The rest starts at a block again: what a short write left of its last block is rewritten.
                Ok(written) => {
                    assert!(written <= bytes.len(), "a write takes no more than it was given");
                    let whole = if written == bytes.len() { written } else { buffer::round_down(written) };
                    position += whole as u64;
                    bytes.advance(whole);
                }
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes all completed writes of the file durable (fdatasync). An error voids them for good: whoever
    /// sees one must not call this again and believe a later success.
    pub async fn sync(&self) -> io::Result<()> {
        backend!(self, FileBackend, file => file.sync().await).map_err(fault::of_flush)
    }

    /// Reserves space for `[position, position + len)`; the file grows to cover it.
    pub async fn allocate(&self, position: u64, len: u64) -> io::Result<()> {
        uninterrupted(async || backend!(self, FileBackend, file => file.allocate(position, len).await)).await
    }

    /// Cuts or extends the file to exactly `len` bytes.
    pub async fn truncate(&self, len: u64) -> io::Result<()> {
        uninterrupted(async || backend!(self, FileBackend, file => file.truncate(len).await)).await
    }

    /// The file's length in bytes.
    pub async fn len(&self) -> io::Result<u64> {
        backend!(self, FileBackend, file => file.len().await)
    }

    /// When the file was written last, in seconds since 1970, by the wall clock.
    pub(crate) async fn modified_s(&self) -> io::Result<u32> {
        backend!(self, FileBackend, file => file.modified_ms().await).map(seconds)
    }

    /// Whether the file still has a name; true if it cannot be asked.
    pub fn has_name(&self) -> bool {
        backend!(self, FileBackend, file => file.has_name())
    }

    /// Takes the exclusive lock (flock) that lives as long as this open file; false if another holds it.
    pub fn try_lock(&self) -> io::Result<bool> {
        backend!(self, FileBackend, file => file.try_lock())
    }
}

fn assert_aligned(position: u64, len: usize) {
    assert_eq!(position % BLOCK as u64, 0, "direct I/O starts at a block");
    assert_eq!(len % BLOCK, 0, "direct I/O moves whole blocks");
}

/// A listening socket.
pub struct Listener(ListenerBackend);

enum ListenerBackend {
    Uring(uring::UringListener),
    #[cfg(feature = "sim")]
    Sim(sim::SimListener),
}

impl Listener {
    /// The next connection and its peer's address.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match &self.0 {
            ListenerBackend::Uring(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((Stream::plain(StreamBackend::Uring(stream)), peer))
            }
            #[cfg(feature = "sim")]
            ListenerBackend::Sim(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((Stream::plain(StreamBackend::Sim(stream)), peer))
            }
        }
    }

    /// The address that it listens on.
    pub fn local_address(&self) -> SocketAddr {
        backend!(self, ListenerBackend, listener => listener.local_address())
    }
}

/// A connection: a byte stream each way. Clones share it; it is closed with the last one.
#[derive(Clone)]
pub struct Stream {
    socket: Socket,
    tls: Option<Rc<tls::Session>>,
}

/// A connection below TLS.
#[derive(Clone)]
struct Socket(StreamBackend);

#[derive(Clone)]
enum StreamBackend {
    Uring(uring::UringStream),
    #[cfg(feature = "sim")]
    Sim(sim::SimStream),
}

/// A connection on its way from one core to another.
pub struct DetachedStream(DetachedBackend, Option<Box<(rustls::Connection, BytesMut)>>);

enum DetachedBackend {
    Uring(uring::DetachedUringStream),
    #[cfg(feature = "sim")]
    Sim(sim::DetachedSimStream),
}

impl Stream {
    fn plain(backend: StreamBackend) -> Stream {
        Stream { socket: Socket(backend), tls: None }
    }

    /// The same connection under TLS. [`Stream::handshake`] comes before any read or write.
    ///
    /// # Panics
    /// If it is under TLS already.
    pub fn with_tls(self, end: impl Into<rustls::Connection>) -> Stream {
        assert!(self.tls.is_none(), "a connection has one session");
        Stream { tls: Some(Rc::new(tls::Session::new(end.into()))), ..self }
    }

    /// Whether it is under TLS.
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Completes when both ends have agreed on keys; without TLS at once.
    ///
    /// # Errors
    /// `InvalidData` with the error of rustls if they do not, after the peer was told.
    pub async fn handshake(&self) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.handshake(&self.socket, None)).await
    }

    /// The same with a stranger, whose hello is answered out of `ration`: that takes a signature and an exchange of keys.
    ///
    /// # Errors
    /// As [`Stream::handshake`].
    pub async fn handshake_by(&self, ration: &Ration) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.handshake(&self.socket, Some(ration))).await
    }

    /// The certificates that the peer has shown in the handshake. It has proved the first to be its own.
    pub fn peer_certificates(&self) -> Vec<CertificateDer<'static>> {
        self.tls.as_ref().and_then(|tls| tls.with(|tls| tls.peer_certificates().map(<[_]>::to_vec))).unwrap_or_default()
    }

    /// Reads what has arrived into the spare capacity of `buffer`, which it extends; 0 bytes mean that the
    /// peer has closed. The buffer comes back whatever happens.
    ///
    /// # Panics
    /// If the buffer has no spare capacity.
    pub async fn read(&self, buffer: BytesMut) -> (io::Result<usize>, BytesMut) {
        self.read_up_to(buffer, usize::MAX).await
    }

    /// As [`Stream::read`], but `most` bytes at most.
    ///
    /// # Panics
    /// If the buffer has no spare capacity, or `most` is 0.
    pub async fn read_up_to(&self, mut buffer: BytesMut, most: usize) -> (io::Result<usize>, BytesMut) {
        assert!(buffer.capacity() > buffer.len() && most > 0, "a read needs room");
        match &self.tls {
            None => self.socket.read_up_to(buffer, most).await,
            // In a box, or a connection without TLS would have to have the room.
            Some(tls) => (Box::pin(tls.read(&self.socket, &mut buffer, most)).await, buffer),
        }
    }

    /// Writes all of `chunks`, in order.
    pub async fn write(&self, chunks: Vec<Bytes>) -> io::Result<()> {
        match &self.tls {
            None => self.socket.write(chunks).await,
            Some(tls) => Box::pin(tls.write(&self.socket, chunks)).await,
        }
    }

    /// Tells the peer that nothing more is written, if there is TLS, which has a word for that.
    pub async fn say_goodbye(&self) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        Box::pin(tls.say_goodbye(&self.socket)).await
    }

    /// Ends both directions; reads and writes under way complete.
    pub fn shutdown(&self) {
        let socket = &self.socket;
        backend!(socket, StreamBackend, stream => stream.shutdown())
    }

    /// Whether the peer has ended its side or is gone, also while what it sent before is unread. Costs a system call.
    pub fn peer_has_ended(&self) -> bool {
        self.socket.peer_has_ended()
    }

    /// How many bytes have come that nobody has read; under TLS no fewer.
    pub fn unread_bytes(&self) -> usize {
        let (socket, of_session) = (&self.socket, self.tls.as_ref().map_or(0, |tls| tls.unread_bytes()));
        backend!(socket, StreamBackend, stream => stream.unread_bytes()) + of_session
    }

    /// Gives the connection up to another core; `None` if clones of it are still in use.
    pub fn detach(self) -> Option<DetachedStream> {
        let socket = match self.socket.0 {
            StreamBackend::Uring(stream) => DetachedBackend::Uring(stream.detach()?),
            #[cfg(feature = "sim")]
            StreamBackend::Sim(stream) => DetachedBackend::Sim(stream.detach()?),
        };
        let session = self.tls.map(|tls| Rc::into_inner(tls).expect("who has the session has the socket"));
        Some(DetachedStream(socket, session.map(|session| Box::new(session.into_parts()))))
    }
}

impl Socket {
    fn peer_has_ended(&self) -> bool {
        backend!(self, StreamBackend, stream => stream.peer_has_ended())
    }

    async fn read_up_to(&self, mut buffer: BytesMut, most: usize) -> (io::Result<usize>, BytesMut) {
        loop {
            let result;
            (result, buffer) = backend!(self, StreamBackend, stream => stream.read_once(buffer, most).await);
            match result {
                Err(error) if is_transient(&error) => {}
                result => return (result, buffer),
            }
        }
    }

    /// Writes as much as the system takes without a wait; gives how much. An error is left for the next write to find.
    fn write_at_once(&self, slices: &[io::IoSlice<'_>]) -> usize {
        match &self.0 {
            StreamBackend::Uring(stream) => stream.write_at_once(slices),
            #[cfg(feature = "sim")]
            StreamBackend::Sim(_) => 0,
        }
    }

    /// As [`Io::yield_now`], after [`Socket::write_at_once`] has taken all.
    async fn yield_now(&self) {
        match &self.0 {
            StreamBackend::Uring(_) => uring::yield_now().await,
            #[cfg(feature = "sim")]
            StreamBackend::Sim(_) => unreachable!("it takes nothing at once"),
        }
    }

    async fn write(&self, mut chunks: Vec<Bytes>) -> io::Result<()> {
        chunks.retain(|chunk| !chunk.is_empty());
        while !chunks.is_empty() {
            let result;
            (result, chunks) = backend!(self, StreamBackend, stream => stream.write_once(chunks).await);
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => advance(&mut chunks, written),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Drops the first `written` bytes of `chunks`.
fn advance(chunks: &mut Vec<Bytes>, mut written: usize) {
    let mut whole = 0;
    for chunk in chunks.iter_mut() {
        if written < chunk.len() {
            chunk.advance(written);
            break;
        }
        written -= chunk.len();
        whole += 1;
    }
    chunks.drain(..whole);
}
