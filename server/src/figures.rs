//! What a core of the broker counts of its requests for those who watch it; [`crate::http`] shows it.
//!
//! The hot files call one function here for each event. None of it decides anything.

use engine::io::Instant;
use engine::protocol::ApiKey;

use crate::quota::QuotaManager;

/// A request has come whose header could be read; gives the time.
pub fn request(quotas: &QuotaManager, api_key: ApiKey, bytes: usize) -> Instant {
    let of_api = quotas.stats().api(api_key.code());
    of_api.requests.add(1);
    of_api.request_bytes.add(bytes as u64);
    quotas.now()
}

/// Its answer is ready to be written.
pub fn answer(quotas: &QuotaManager, api_key: ApiKey, began: Instant, bytes: usize) {
    let stats = quotas.stats();
    let times = match api_key {
        ApiKey::Produce => &stats.requests.produce,
        ApiKey::Fetch | ApiKey::ShareFetch => &stats.requests.fetch,
        _ => &stats.requests.other,
    };
    times.record(quotas.now().since(began));
    stats.api(api_key.code()).response_bytes.add(bytes as u64);
}
