//! Runs blocking work, mainly DNS lookups, on separate threads.
//!
//! An unresponsive name server can stall a lookup for a long time. Concurrent requests for the same name therefore
//! share one lookup, and each name gets its own thread.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use crate::io::Io;

/// Maximum number of concurrent DNS lookups in the process.
const MAX_LOOKUPS: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

type SharedLookup = Arc<OnceLock<io::Result<Vec<SocketAddr>>>>;

fn pending_lookups() -> MutexGuard<'static, BTreeMap<String, SharedLookup>> {
    static PENDING_LOOKUPS: Mutex<BTreeMap<String, SharedLookup>> = Mutex::new(BTreeMap::new());
    PENDING_LOOKUPS.lock().expect("the DNS lookup mutex must not be poisoned")
}

/// Runs blocking work on a new thread; see [`Io::spawn_blocking`].
pub(in crate::io) async fn spawn_blocking<T: Send + 'static>(
    io: &Io,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, outcome) = std::sync::mpsc::channel();
    super::spawn_background_thread("blocking", move || drop(done.send(work())))?;
    loop {
        match outcome.try_recv() {
            Err(TryRecvError::Empty) => io.sleep(POLL_INTERVAL).await,
            outcome => return outcome.map_err(io::Error::other),
        }
    }
}

/// Resolves `HOST:PORT` to socket addresses; see [`Io::resolve`].
pub(in crate::io) async fn resolve(io: &Io, address: &str) -> io::Result<Vec<SocketAddr>> {
    let lookup = start_lookup(address)?;
    loop {
        match lookup.get() {
            Some(Ok(addresses)) => return Ok(addresses.clone()),
            Some(Err(error)) => return Err(io::Error::new(error.kind(), error.to_string())),
            None => io.sleep(POLL_INTERVAL).await,
        }
    }
}

fn start_lookup(address: &str) -> io::Result<SharedLookup> {
    let mut all = pending_lookups();
    if let Some(lookup) = all.get(address) {
        return Ok(lookup.clone());
    }
    if all.len() >= MAX_LOOKUPS {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    let lookup = SharedLookup::default();
    let (name, result_slot) = (address.to_owned(), lookup.clone());
    std::thread::Builder::new().name("names".to_owned()).spawn(move || {
        super::helper_threads::move_to_helper_cpus();
        result_slot.get_or_init(|| name.to_socket_addrs().map(Iterator::collect));
        pending_lookups().remove(&name);
    })?;
    all.insert(address.to_owned(), lookup.clone());
    Ok(lookup)
}
