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
const MOST_LOOK_UPS: usize = 256;
const PAUSE: Duration = Duration::from_millis(2);

type Answer = Arc<OnceLock<io::Result<Vec<SocketAddr>>>>;

fn under_way() -> MutexGuard<'static, BTreeMap<String, Answer>> {
    static UNDER_WAY: Mutex<BTreeMap<String, Answer>> = Mutex::new(BTreeMap::new());
    UNDER_WAY.lock().expect("the DNS lookup mutex must not be poisoned")
}

/// See [`Io::spawn_blocking`].
pub(in crate::io) async fn beside<T: Send + 'static>(
    io: &Io,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, outcome) = std::sync::mpsc::channel();
    super::spawn_beside("beside", None, move || drop(done.send(work())))?;
    loop {
        match outcome.try_recv() {
            Err(TryRecvError::Empty) => io.sleep(PAUSE).await,
            outcome => return outcome.map_err(io::Error::other),
        }
    }
}

/// See [`Io::resolve`].
pub(in crate::io) async fn resolve(io: &Io, address: &str) -> io::Result<Vec<SocketAddr>> {
    let answer = look_up(address)?;
    loop {
        match answer.get() {
            Some(Ok(addresses)) => return Ok(addresses.clone()),
            Some(Err(error)) => return Err(io::Error::new(error.kind(), error.to_string())),
            None => io.sleep(PAUSE).await,
        }
    }
}

fn look_up(address: &str) -> io::Result<Answer> {
    let mut all = under_way();
    if let Some(answer) = all.get(address) {
        return Ok(answer.clone());
    }
    if all.len() >= MOST_LOOK_UPS {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    let answer = Answer::default();
    let (name, of_thread) = (address.to_owned(), answer.clone());
    std::thread::Builder::new().name("names".to_owned()).spawn(move || {
        of_thread.get_or_init(|| name.to_socket_addrs().map(Iterator::collect));
        under_way().remove(&name);
    })?;
    all.insert(address.to_owned(), answer.clone());
    Ok(answer)
}
