//! Starts and places the helper threads: all threads of the process that are not cores.

use std::io;
use std::sync::OnceLock;

use crate::io::system;

/// The CPUs of the helper threads. While unset, a thread keeps the CPUs of the thread that started it.
static HELPER_CPUS: OnceLock<Vec<usize>> = OnceLock::new();

/// Restricts all existing threads and all future helper threads to `cpus`. Call it once, before [`super::run`]. A
/// thread that the kernel refuses to move stays where it is.
pub fn set_helper_cpus(cpus: &[usize]) {
    let cpus = HELPER_CPUS.get_or_init(|| cpus.to_vec());
    move_to_helper_cpus();
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let ids: Vec<u32> = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok()).collect();
    // If /proc belongs to another PID namespace, its ids could name unrelated threads.
    if ids.contains(&std::process::id()) {
        ids.into_iter().for_each(|id| system::set_affinity(id, cpus));
    }
}

/// Moves the current thread to the helper CPUs. A thread that a core starts would otherwise share that core's CPU.
pub(super) fn move_to_helper_cpus() {
    if let Some(cpus) = HELPER_CPUS.get() {
        system::set_affinity(0, cpus);
    }
}

/// Returns the CPUs for the file threads or io_uring workers of a core that is pinned to `cpu`: that CPU and the helper
/// CPUs. The helper CPUs alone may be too few for the work of all cores. An empty list means the CPUs of the core's
/// thread.
pub(super) fn file_thread_cpus(cpu: Option<usize>) -> Vec<usize> {
    HELPER_CPUS.get().into_iter().flatten().copied().chain(cpu).collect()
}

/// Runs `body` on a new low-priority thread, on the CPUs given to [`set_helper_cpus`].
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn spawn_background_thread(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let body = move || {
        move_to_helper_cpus();
        system::lower_priority();
        body();
    };
    system::with_signals_blocked(|| std::thread::Builder::new().name(name.to_owned()).spawn(body)).map(drop)
}
