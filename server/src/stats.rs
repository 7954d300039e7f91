//! Records the per-core request statistics that [`crate::http`] exports.
//!
//! The request path calls one function here per event. The statistics never affect behaviour.

use engine::io::Instant;
use engine::protocol::ApiKey;

use crate::quota::QuotaManager;

/// Counts a request of `bytes` bytes whose header has been decoded. Returns the current time, for measuring latency.
pub fn record_request(quotas: &QuotaManager, api_key: ApiKey, bytes: usize) -> Instant {
    let api_stats = quotas.stats().api(api_key.code());
    api_stats.requests.add(1);
    api_stats.request_bytes.add(bytes as u64);
    quotas.now()
}

/// Records the size and latency of a response that is ready to be written.
pub fn record_response(quotas: &QuotaManager, api_key: ApiKey, started_at: Instant, bytes: usize) {
    let stats = quotas.stats();
    let times = match api_key {
        ApiKey::Produce => &stats.requests.produce,
        ApiKey::Fetch | ApiKey::ShareFetch => &stats.requests.fetch,
        _ => &stats.requests.other,
    };
    times.record(quotas.now().since(started_at));
    stats.api(api_key.code()).response_bytes.add(bytes as u64);
}
