//! Records the statistics that [`crate::metrics`] exports and that CorelogNodeStats and CorelogSummary report.
//!
//! The request path calls one function here per event. The statistics never affect behaviour.

pub mod clients;
pub mod cpu_times;
pub mod history;
pub(crate) mod node;
pub(crate) mod ranking;
pub mod report;
pub mod shared_table;
pub mod summary;
pub mod topics;

use engine_runtime::io::{Instant, Io};
use wire::protocol::ApiKey;

/// Records that the core is running its tasks, and how much CPU time it has used.
pub fn record_heartbeat(io: &Io) {
    let stats = io.stats();
    stats.record_heartbeat(io.now().0);
    stats.busy_ns.add((io.busy_time().as_nanos() as u64).saturating_sub(stats.busy_ns.get()));
}

/// Counts a request of `bytes` bytes whose header has been decoded. Returns the current time, for measuring latency.
pub fn record_request(io: &Io, api_key: ApiKey, bytes: usize) -> Instant {
    let api_stats = io.stats().api(api_key.code());
    api_stats.requests.add(1);
    api_stats.request_bytes.add(bytes as u64);
    io.coarse_now()
}

/// Records the size and latency of a response that is ready to be written.
pub fn record_response(io: &Io, api_key: ApiKey, started_at: Instant, bytes: usize) {
    let stats = io.stats();
    let times = match api_key {
        ApiKey::Produce => &stats.requests.produce,
        ApiKey::Fetch | ApiKey::ShareFetch => &stats.requests.fetch,
        _ => &stats.requests.other,
    };
    // Other requests can be answered within one round of the event loop, during which the coarse clock stands still.
    let now = if api_key == ApiKey::Produce { io.coarse_now() } else { io.now() };
    times.record(now.since(started_at));
    stats.api(api_key.code()).response_bytes.add(bytes as u64);
}
