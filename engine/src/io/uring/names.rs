//! Looking up host names, which blocks, and so is done on a thread of its own.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::io::Io;

/// So many look-ups may be under way in the process: a name server that is silent keeps each for long.
const MOST_LOOK_UPS: usize = 32;
const PAUSE: Duration = Duration::from_millis(2);

static UNDER_WAY: AtomicUsize = AtomicUsize::new(0);

/// Counts as a look-up while it lives.
struct Counted;

impl Drop for Counted {
    fn drop(&mut self) {
        UNDER_WAY.fetch_sub(1, Ordering::Relaxed);
    }
}

/// See [`Io::resolve`].
pub(in crate::io) async fn resolve(io: &Io, address: &str) -> io::Result<Vec<SocketAddr>> {
    let (others, counted) = (UNDER_WAY.fetch_add(1, Ordering::Relaxed), Counted);
    if others >= MOST_LOOK_UPS {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    let address = address.to_owned();
    let thread = std::thread::Builder::new().name("names".to_owned()).spawn(move || {
        let _counted = counted;
        address.to_socket_addrs().map(Iterator::collect)
    })?;
    while !thread.is_finished() {
        io.sleep(PAUSE).await;
    }
    thread.join().expect("a look-up does not panic")
}
