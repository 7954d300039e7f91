//! The page thread: the helper thread that populates and releases memory for the buffer pools of all shards.
//!
//! The pools take turns, one buffer at a time. The thread has a low priority, because it may share a CPU with a shard.

use std::sync::OnceLock;
use std::sync::mpsc::{self, Receiver, Sender};

use crate::io::buffer::pool::{self, SharedPool};
use crate::io::system;

/// A pool that has work, and the NUMA node on which its core runs.
struct Request {
    pool: SharedPool,
    numa_node: u32,
}

/// The queue of the page thread, or `None` if the thread could not be started.
static QUEUE: OnceLock<Option<Sender<Request>>> = OnceLock::new();

/// Connects the current core's pool to the page thread, which starts with the first call in the process.
pub(in crate::io) fn use_page_thread(block_bytes: usize) {
    if QUEUE.get_or_init(start).is_some() {
        pool::attach_page_thread(block_bytes, |pool| enqueue(Request { pool, numa_node: system::numa_node() }));
    }
}

fn start() -> Option<Sender<Request>> {
    let (queue, requests) = mpsc::channel();
    let started = super::spawn_background_thread("pages", move || serve(&requests));
    if let Err(error) = &started {
        tracing::warn!(%error, "cannot start a helper thread for memory, so latency may rise; raise the thread limit");
    }
    started.ok().map(|()| queue)
}

fn enqueue(request: Request) {
    let queue = QUEUE.get().and_then(Option::as_ref).expect("a pool is attached only after the thread has started");
    // The thread ends only if it panics. The cores then take their own page faults.
    drop(queue.send(request));
}

fn serve(requests: &Receiver<Request>) {
    let mut preferred_node = None;
    for request in requests {
        // Without a policy, new pages come from the node on which this thread runs.
        let is_local = preferred_node.unwrap_or_else(system::numa_node) == request.numa_node;
        let has_switched = !is_local && system::prefer_numa_node(request.numa_node);
        if has_switched {
            preferred_node = Some(request.numa_node);
        }
        // A block on another node would slow every later access, whereas a page fault slows only the first.
        if let Some(job) = request.pool.start_job(is_local || has_switched) {
            job.run();
            enqueue(request);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::io::buffer::Buffer;

    const BLOCK_BYTES: usize = 1 << 20;

    fn page_faults() -> u64 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("the thread's statistics are readable");
        let fields = stat.rsplit_once(") ").expect("the thread's name is in parentheses").1;
        fields.split(' ').nth(7).and_then(|field| field.parse().ok()).expect("the tenth field counts minor faults")
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the page thread is a real thread")]
    fn writing_to_a_ready_block_causes_no_page_faults() {
        system::set_affinity(0, &system::inherited_cpus()[..1]);
        use_page_thread(BLOCK_BYTES);
        let _cached = [(); 16].map(|()| Buffer::with_capacity(BLOCK_BYTES));
        // The count includes the block that is being populated.
        let is_ready = (0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            pool::pooled_bytes() >= 2 * BLOCK_BYTES
        });
        assert!(is_ready, "the page thread must populate blocks");
        let before = page_faults();
        let _block = Buffer::zeroed(BLOCK_BYTES);
        let faults = page_faults() - before;
        assert!(faults < 16, "{faults} page faults");
    }
}
