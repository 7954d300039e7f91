//! The tokio runtime of the HTTP server and of the remote store.
//!
//! Its threads run on the helper CPUs, at a low priority. It starts on first use and is never shut down, so a hung task
//! cannot delay an exit. Invariant: no core waits for this runtime's threads, except by awaiting a task.

use std::io;
use std::sync::Mutex;

use engine_runtime::io::linux;
use tokio::runtime::{Builder, Handle};

/// The threads that run tasks. They mostly hash, encrypt and copy.
const WORKER_THREADS: usize = 2;
/// Limits the threads that a hung mount of the remote store can hold.
const MAX_FILE_THREADS: usize = 64;

static RUNTIME: Mutex<Option<Handle>> = Mutex::new(None);

/// Returns the runtime, and starts it if necessary.
///
/// # Errors
/// If its threads or descriptors cannot be created.
pub(crate) fn handle() -> io::Result<Handle> {
    let mut started = RUNTIME.lock().expect("the runtime's lock is not poisoned");
    if let Some(handle) = &*started {
        return Ok(handle.clone());
    }
    let (sender, receiver) = std::sync::mpsc::channel();
    // The runtime's threads inherit this thread's CPUs, priority and signal mask.
    linux::spawn_background_thread("async", move || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(WORKER_THREADS).max_blocking_threads(MAX_FILE_THREADS).thread_name("async").enable_all();
        match builder.build() {
            Ok(runtime) => {
                drop(sender.send(Ok(runtime.handle().clone())));
                runtime.block_on(std::future::pending())
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;
    Ok(started.insert(receiver.recv().map_err(io::Error::other)??).clone())
}

/// Runs the blocking function `work` on a new thread. Unlike tokio's own pool, this does not panic if the process may
/// not have more threads, and a hung mount cannot delay it.
///
/// # Errors
/// If the thread cannot be started.
pub(crate) fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    linux::spawn_background_thread(name, work)
}

/// Like [`spawn_thread`], but waits for the result of `work`.
///
/// # Errors
/// If the thread cannot be started.
pub(crate) async fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    spawn_thread(name, move || drop(sender.send(work())))?;
    receiver.await.map_err(io::Error::other)
}
