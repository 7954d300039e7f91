//! Whether a node is ready and live, for the probes, the metrics and the service manager.
//!
//! Invariant: these functions read the cores' counters and never wait for a core.

use std::sync::atomic::Ordering;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::stats::CoreStats;

use crate::broker::SharedState;
use crate::limits::CORE_STALL_TIMEOUT;

/// Returns true if clients can connect and produce.
pub fn is_ready(shared: &SharedState) -> bool {
    let listens = shared.listening.load(Ordering::Acquire) && !shared.stopping.load(Ordering::Acquire);
    listens && shared.core_stats().iter().all(|core| core.is_unready.get() == 0)
}

/// Returns the result of the liveness probe: true if every core has recently recorded a heartbeat. The node has
/// `count` cores, including the metadata core.
pub fn is_live(shared: &SharedState, count: usize, now: Instant) -> bool {
    let cores = shared.core_stats();
    cores.len() == count && cores.iter().all(|core| heartbeat_age(core, now) <= CORE_STALL_TIMEOUT)
}

/// Returns the time since a per-core thread last recorded a heartbeat. It records one when it runs its tasks, so a
/// large age means that it has stalled.
fn heartbeat_age(core: &CoreStats, now: Instant) -> Duration {
    now.since(Instant(core.heartbeat_ns.get()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn ready_requires_listening_and_accepting_produce() {
        let (shared, core) = (SharedState::default(), Arc::new(CoreStats::default()));
        shared.stats.lock().expect("the stats lock is not poisoned").insert(0, core.clone());
        assert!(!is_ready(&shared), "not ready before listening");
        shared.listening.store(true, Ordering::Release);
        assert!(is_ready(&shared));
        core.is_unready.set(1);
        assert!(!is_ready(&shared), "not ready with a full disk");
        core.is_unready.set(0);
        shared.stopping.store(true, Ordering::Release);
        assert!(!is_ready(&shared), "not ready during shutdown");
    }

    #[test]
    fn live_requires_a_heartbeat_from_every_core() {
        let (shared, now) = (SharedState::default(), Instant(100_000_000_000));
        let add = |at: Instant| {
            let core = Arc::new(CoreStats::default());
            core.record_heartbeat(at.0);
            let index = shared.core_stats().len();
            shared.stats.lock().expect("the stats lock is not poisoned").insert(index, core);
        };
        add(now);
        assert!(!is_live(&shared, 2, now), "the metadata core has not started");
        add(now);
        assert!(is_live(&shared, 2, now) && is_live(&shared, 2, now + CORE_STALL_TIMEOUT));
        let after_timeout = now + CORE_STALL_TIMEOUT + Duration::from_nanos(1);
        assert!(!is_live(&shared, 2, after_timeout), "both cores are stalled");
        shared.core_stats()[0].record_heartbeat(after_timeout.0);
        assert!(!is_live(&shared, 2, after_timeout), "one core is stalled");
        shared.core_stats()[1].record_heartbeat(after_timeout.0);
        assert!(is_live(&shared, 2, after_timeout));
    }
}
