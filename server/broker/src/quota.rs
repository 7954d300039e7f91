//! Client quotas: usage tracking and throttle times (KIP-13, KIP-219).
//!
//! A client's connections may be on several cores. Each core counts the rates of its active clients itself, and merges
//! them with the node's totals periodically; see `CoreRates`. Controller mutations use the totals directly.
//!
//! Invariant: a client's rate, averaged over the sample windows, does not exceed its quota. A request over the quota
//! gets its response immediately, and the connection is then muted for the throttle time in that response.

mod core_rates;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use core_rates::CoreRates;
use engine::node::Core;
use engine_metadata::configs::broker_configs::BrokerValues;
use engine_metadata::quotas;
use engine_runtime::io::Instant;
use engine_runtime::stats::CoreStats;
use engine_runtime::stats::limits::Limit;

use crate::client::Client;
use crate::limits;

/// The resource that a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaType {
    /// Bytes of Produce requests.
    Produce,
    /// Bytes of Fetch responses.
    Fetch,
    /// Request processing time, as a percentage of one core.
    Request,
    /// Partitions created or deleted.
    Mutation,
}

impl QuotaType {
    fn key(self) -> &'static str {
        match self {
            QuotaType::Produce => quotas::PRODUCER_BYTE_RATE,
            QuotaType::Fetch => quotas::CONSUMER_BYTE_RATE,
            QuotaType::Request => quotas::REQUEST_PERCENTAGE,
            QuotaType::Mutation => quotas::CONTROLLER_MUTATION_RATE,
        }
    }
}

/// The number and length of the time windows over which a client's quota usage is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SampleWindows {
    /// Number of time windows over which quota usage is measured; at least 1.
    pub count: usize,
    /// Duration of each window.
    pub length: Duration,
}

impl SampleWindows {
    /// Reads the configs `<prefix>.window.num` and `<prefix>.window.size.seconds`.
    pub fn new(values: &BrokerValues<'_>, prefix: &str) -> SampleWindows {
        let number = |suffix: &str| u64::try_from(values.number(&format!("{prefix}.window.{suffix}"))).unwrap_or(1);
        SampleWindows {
            count: usize::try_from(number("num")).unwrap_or(usize::MAX).max(1),
            length: Duration::from_secs(number("size.seconds").max(1)),
        }
    }

    fn total(self) -> Duration {
        self.length.saturating_mul(u32::try_from(self.count).unwrap_or(u32::MAX))
    }

    /// Returns the minimum time over which quota usage is averaged to get a rate. This is the total length of all
    /// sample windows but one. If there is only one window, it is that window's length.
    fn min_span(self) -> Duration {
        self.total().saturating_sub(self.length).max(self.length)
    }
}

/// A rate measured over sample windows (Kafka's `Rate` over `SampledStat`).
#[derive(Debug, Default, Clone)]
pub struct Rate {
    /// The start time of each quota sample window and the amount recorded in it, oldest first.
    samples: VecDeque<(Instant, f64)>,
}

impl Rate {
    fn drop_expired(&mut self, now: Instant, windows: SampleWindows) {
        while self.samples.front().is_some_and(|(began, _)| now.since(*began) >= windows.total()) {
            self.samples.pop_front();
        }
    }

    /// Records `amount` of quota usage in the current sample window. Starts a new window if the last one has ended.
    pub fn record(&mut self, now: Instant, windows: SampleWindows, amount: f64) {
        self.drop_expired(now, windows);
        match self.samples.back_mut() {
            Some((began, used)) if now.since(*began) < windows.length => *used += amount,
            _ => self.samples.push_back((now, amount)),
        }
    }

    /// Returns the throttle time that brings the rate down to `limit` per second, or zero if it is within the limit.
    pub fn throttle(&mut self, now: Instant, windows: SampleWindows, limit: f64) -> Duration {
        self.drop_expired(now, windows);
        let Some((oldest, _)) = self.samples.front() else { return Duration::ZERO };
        let span = now.since(*oldest).max(windows.min_span()).as_secs_f64();
        let used: f64 = self.samples.iter().map(|(_, used)| used).sum();
        let rate = used / span;
        if rate <= limit {
            return Duration::ZERO;
        }
        if limit <= 0.0 {
            return windows.total();
        }
        let seconds = (rate - limit) / limit * span;
        Duration::try_from_secs_f64(seconds).unwrap_or(limits::MAX_THROTTLE).min(limits::MAX_THROTTLE)
    }
}

/// A token bucket for the controller mutation quota (KIP-599). It refills at the quota rate, up to that rate times the
/// total length of the sample windows.
#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    filled: Instant,
}

impl TokenBucket {
    fn fill(&mut self, now: Instant, windows: SampleWindows, limit: f64) {
        let capacity = limit * windows.total().as_secs_f64();
        self.tokens = (self.tokens + now.since(self.filled).as_secs_f64() * limit).min(capacity);
        self.filled = now;
    }

    fn throttle(&self, windows: SampleWindows, limit: f64) -> Duration {
        if self.tokens >= 0.0 {
            return Duration::ZERO;
        }
        let seconds = -self.tokens / limit;
        Duration::try_from_secs_f64(seconds).unwrap_or(windows.total()).min(limits::MAX_THROTTLE)
    }
}

/// Client ids longer than this many bytes are shortened to a prefix and a hash when their quota usage is tracked, to
/// save memory.
const LONG_CLIENT_ID: usize = 200;

/// The key under which quota usage is tracked: `(quota type, user, client id)`. The user is `None` if the quota is not
/// per user, and likewise for the client id.
type UsageKey = (QuotaType, Option<String>, Option<String>);

/// Returns the key under which the quota usage of `client_id` is tracked. This is normally the id itself. An id can be
/// 32 kB, so a long one is reduced to a prefix and a hash.
fn client_key(client_id: &str) -> String {
    if client_id.len() <= LONG_CLIENT_ID {
        return client_id.to_owned();
    }
    let mut hasher = DefaultHasher::new();
    client_id.hash(&mut hasher);
    let prefix = &client_id[..client_id.floor_char_boundary(LONG_CLIENT_ID)];
    format!("{prefix}\0{:016x}", hasher.finish())
}

/// The parameters for evicting clients from the table that tracks quota usage.
#[derive(Debug, Clone, Copy)]
struct Eviction {
    now: Instant,
    /// Idle time after which a client's recorded quota usage no longer affects throttling and can be dropped.
    idle_after: Duration,
    /// Hard limit on the number of clients in the table that tracks quota usage.
    max_entries: usize,
}

/// A size-limited map from each client to its quota usage and the time it was last active.
///
/// Idle clients are removed whenever the map has doubled since the last cleanup, so the amortized cost per request is
/// constant. The map can still fill up, because clients can make up any number of ids. The least recently used half is
/// then evicted.
#[derive(Debug)]
struct UsageMap<K, A> {
    entries: BTreeMap<K, (Instant, A)>,
    /// The map size at which the quota usage entries of idle clients are next removed.
    prune_at: usize,
    pruned: Instant,
    /// The number of active clients that were evicted since the last call of [`UsageMap::sample`].
    evicted: u64,
}

impl<K, A> Default for UsageMap<K, A> {
    fn default() -> UsageMap<K, A> {
        UsageMap {
            entries: BTreeMap::new(),
            prune_at: limits::QUOTA_PRUNE_THRESHOLD,
            pruned: Instant::default(),
            evicted: 0,
        }
    }
}

impl<K: Ord, A> UsageMap<K, A> {
    /// Returns the quota usage of the client `key`, calling `open` to create it if it is missing. May evict other
    /// clients to limit the map's size.
    fn entry(&mut self, key: K, eviction: Eviction, open: impl FnOnce() -> A) -> &mut A {
        if self.entries.len() >= self.prune_at.min(eviction.max_entries) && !self.entries.contains_key(&key) {
            self.prune(eviction);
        }
        let (used, value) = self.entries.entry(key).or_insert_with(|| (eviction.now, open()));
        *used = eviction.now;
        value
    }

    /// Returns the number of recently active clients, and the number of evictions since the previous call.
    fn sample(&mut self, eviction: Eviction) -> (usize, u64) {
        if eviction.now.since(self.pruned) >= eviction.idle_after {
            // Remove only idle clients.
            self.prune(Eviction { max_entries: usize::MAX, ..eviction });
        }
        (self.entries.len(), std::mem::take(&mut self.evicted))
    }

    fn prune(&mut self, Eviction { now, idle_after, max_entries }: Eviction) {
        let is_full = self.entries.len() >= max_entries;
        self.entries.retain(|_, (used, _)| now.since(*used) < idle_after);
        // Free half of the map. Freeing only a few entries would soon cause another full scan.
        if is_full && self.entries.len() > max_entries / 2 {
            let mut uses: Vec<Instant> = self.entries.values().map(|(used, _)| *used).collect();
            let half = uses.len() / 2;
            let cutoff = *uses.select_nth_unstable(half).1;
            self.entries.retain(|_, (used, _)| *used > cutoff);
            self.evicted += (uses.len() - self.entries.len()) as u64;
        }
        self.pruned = now;
        self.prune_at = limits::QUOTA_PRUNE_THRESHOLD.max(2 * self.entries.len());
    }
}

/// The usage of all clients that have a quota, shared by all cores.
#[derive(Debug, Default)]
pub struct QuotaUsage {
    rates: UsageMap<UsageKey, Rate>,
    buckets: UsageMap<UsageKey, TokenBucket>,
}

/// A core's interface for recording client usage and computing throttle times.
pub struct QuotaManager {
    core: Core,
    rates: Rc<CoreRates>,
    usage: Arc<Mutex<QuotaUsage>>,
    windows: SampleWindows,
    mutation_windows: SampleWindows,
    /// Maximum number of clients in each table that tracks quota usage.
    max_entries: usize,
}

/// The quota that applies to a client, with the key that its usage is tracked under.
struct EffectiveQuota {
    key: UsageKey,
    limit: f64,
}

impl QuotaManager {
    /// Creates the quota manager of `core`. `memory_bytes` is the broker's total memory, which determines how many
    /// clients can be tracked.
    pub fn new(
        core: Core,
        usage: Arc<Mutex<QuotaUsage>>,
        values: &BrokerValues<'_>,
        memory_bytes: u64,
    ) -> QuotaManager {
        let windows = SampleWindows::new(values, "quota");
        let mutation_windows = SampleWindows::new(values, "controller.quota");
        let max_entries = limits::max_quota_entries(memory_bytes);
        let rates = Rc::new(CoreRates::new(usage.clone(), windows, max_entries, max_entries / core.serving_cores()));
        QuotaManager { core, rates, usage, windows, mutation_windows, max_entries }
    }

    /// Returns this core's statistics.
    pub fn stats(&self) -> &CoreStats {
        self.core.io().stats()
    }

    /// Returns the current time on this core's clock.
    pub fn now(&self) -> Instant {
        self.core.io().now()
    }

    /// Returns the core's I/O handle.
    pub fn io(&self) -> &engine_runtime::io::Io {
        self.core.io()
    }

    /// Returns true if any client quota is configured. If none is, callers can skip measuring the processing time of
    /// requests.
    pub fn has_quotas(&self) -> bool {
        !self.core.image().quotas.is_empty()
    }

    /// Publishes the use of the node's fuller table of quota usage. Only one core may call this.
    pub(crate) fn sample_limits(&self) {
        let mut usage = self.usage();
        let (rates, evicted_rates) = usage.rates.sample(self.eviction(self.windows));
        let (buckets, evicted_buckets) = usage.buckets.sample(self.eviction(self.mutation_windows));
        let stats = &self.stats().limits[Limit::QuotaClients];
        stats.sample(rates.max(buckets), self.max_entries);
        stats.count_reached(evicted_rates + evicted_buckets);
    }

    fn effective_quota(&self, client: &Client, client_id: &str, kind: QuotaType) -> Option<EffectiveQuota> {
        let found = quotas::effective_quota(&self.core.image().quotas, client.user(), client_id, kind.key())?;
        let user = found.per_user.then(|| client.user().to_owned());
        let client_id = found.per_client.then(|| client_key(client_id));
        Some(EffectiveQuota { key: (kind, user, client_id), limit: found.limit })
    }

    fn eviction(&self, windows: SampleWindows) -> Eviction {
        Eviction { now: self.now(), idle_after: windows.total(), max_entries: self.max_entries }
    }

    fn usage(&self) -> MutexGuard<'_, QuotaUsage> {
        self.usage.lock().expect("the quota usage lock is not poisoned")
    }

    /// Records `amount` of usage and returns the client's throttle time, which is zero if it has no such quota.
    pub fn record(&self, client: &Client, client_id: &str, kind: QuotaType, amount: f64) -> Duration {
        let Some(EffectiveQuota { key, limit }) = self.effective_quota(client, client_id, kind) else {
            return Duration::ZERO;
        };
        let throttle = self.rates.record(key, self.now(), amount, limit);
        self.rates.start_merging(self.core.io());
        throttle
    }

    /// Subtracts a previously recorded `amount` from the client's quota usage, such as for fetched records that were
    /// not sent after all.
    pub fn unrecord(&self, client: &Client, client_id: &str, kind: QuotaType, amount: f64) {
        self.record(client, client_id, kind, -amount);
    }

    /// Records request processing time and returns the throttle time. As in Kafka, the result is capped at one window
    /// (1 s by default).
    pub fn record_time(&self, client: &Client, client_id: &str, spent: Duration) -> Duration {
        let percent = spent.as_secs_f64() * 100.0;
        self.record(client, client_id, QuotaType::Request, percent).min(self.windows.length)
    }

    /// Returns the size of the largest Fetch response that can fit in the client's quota, or `None` if it has no fetch
    /// quota.
    pub fn max_fetch_bytes(&self, client: &Client, client_id: &str) -> Option<usize> {
        let limit = self.effective_quota(client, client_id, QuotaType::Fetch)?.limit;
        Some((limit * self.windows.min_span().as_secs_f64()) as usize)
    }

    /// Charges `partitions` to the client's controller mutation quota. With `strict`, charges nothing and returns false
    /// if the quota is already exceeded.
    pub fn charge_mutations(&self, client: &Client, client_id: &str, partitions: usize, strict: bool) -> bool {
        self.with_bucket(client, client_id, |bucket, _| {
            if strict && bucket.tokens < 0.0 {
                return false;
            }
            bucket.tokens -= partitions as f64;
            true
        })
        .unwrap_or(true)
    }

    /// Refunds the charge for partitions that were not created or deleted after all.
    pub fn refund_mutations(&self, client: &Client, client_id: &str, partitions: usize) {
        self.with_bucket(client, client_id, |bucket, _| bucket.tokens += partitions as f64);
    }

    /// Returns the client's throttle time under the controller mutation quota.
    pub fn mutation_throttle(&self, client: &Client, client_id: &str) -> Duration {
        let windows = self.mutation_windows;
        self.with_bucket(client, client_id, |bucket, limit| bucket.throttle(windows, limit)).unwrap_or_default()
    }

    fn with_bucket<T>(
        &self,
        client: &Client,
        client_id: &str,
        act: impl FnOnce(&mut TokenBucket, f64) -> T,
    ) -> Option<T> {
        let EffectiveQuota { key, limit } = self.effective_quota(client, client_id, QuotaType::Mutation)?;
        let windows = self.mutation_windows;
        let eviction = self.eviction(windows);
        let mut usage = self.usage();
        let full = || TokenBucket { tokens: limit * windows.total().as_secs_f64(), filled: eviction.now };
        let bucket = usage.buckets.entry(key, eviction, full);
        bucket.fill(eviction.now, windows, limit);
        Some(act(bucket, limit))
    }
}

/// Connection creation rates, per IP address and overall. Owned by the accepting core.
#[derive(Debug, Default)]
pub struct ConnectionRates {
    by_ip: UsageMap<IpAddr, Rate>,
    all: Rate,
}

impl ConnectionRates {
    /// Records a connection from `ip`. If it would exceed `limit` per second, does not record it and returns the
    /// throttle time as the error.
    pub fn admit(
        &mut self,
        now: Instant,
        windows: SampleWindows,
        ip: IpAddr,
        limit: Option<f64>,
    ) -> Result<(), Duration> {
        let Some(limit) = limit else { return Ok(()) };
        let eviction = Eviction { now, idle_after: windows.total(), max_entries: limits::MAX_TRACKED_ADDRESSES };
        let rate = self.by_ip.entry(ip, eviction, Rate::default);
        rate.record(now, windows, 1.0);
        let throttle = rate.throttle(now, windows, limit);
        if throttle.is_zero() {
            return Ok(());
        }
        rate.record(now, windows, -1.0);
        Err(throttle)
    }

    /// Counts a new connection towards the connection rate of all IP addresses together. Returns how long to pause
    /// accepting, to stay within `limit` connections per second.
    pub fn pause(&mut self, now: Instant, windows: SampleWindows, limit: f64) -> Duration {
        self.all.record(now, windows, 1.0);
        self.all.throttle(now, windows, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOWS: SampleWindows = SampleWindows { count: 11, length: Duration::from_secs(1) };

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn throttle_time_restores_the_rate_limit() {
        let mut rate = Rate::default();
        // A burst of ten windows' allowance is within the quota. Any excess is throttled.
        rate.record(at(0), WINDOWS, 1000.0);
        assert_eq!(rate.throttle(at(0), WINDOWS, 100.0), Duration::ZERO);
        rate.record(at(10), WINDOWS, 500.0);
        assert_eq!(rate.throttle(at(10), WINDOWS, 100.0), Duration::from_secs(5));
        assert_eq!(rate.throttle(at(11_000), WINDOWS, 100.0), Duration::ZERO, "expired windows are dropped");
        rate.record(at(20_000), WINDOWS, 1.0);
        assert_eq!(rate.throttle(at(20_000), WINDOWS, 0.0), WINDOWS.total());
    }

    #[test]
    fn bucket_capacity_covers_all_windows() {
        let mut bucket = TokenBucket { tokens: 11.0, filled: at(0) };
        bucket.tokens -= 13.0;
        assert_eq!(bucket.throttle(WINDOWS, 1.0), Duration::from_secs(2));
        bucket.fill(at(2_000), WINDOWS, 1.0);
        assert_eq!(bucket.throttle(WINDOWS, 1.0), Duration::ZERO);
        bucket.fill(at(1_000_000), WINDOWS, 1.0);
        assert_eq!(bucket.tokens, 11.0);
    }

    /// Uses each key once, key `n` at millisecond `n`. Returns how many entries were scanned by pruning.
    fn use_keys(
        map: &mut UsageMap<usize, ()>,
        keys: std::ops::Range<usize>,
        idle_after: Duration,
        max_entries: usize,
    ) -> usize {
        let mut scanned = 0;
        for key in keys {
            let (count, prune_at, is_new) = (map.entries.len(), map.prune_at, !map.entries.contains_key(&key));
            let _: &mut () = map.entry(key, Eviction { now: at(key as u64), idle_after, max_entries }, || ());
            assert!(map.entries.len() <= max_entries, "the number of entries stays within the limit");
            let has_scanned = map.prune_at != prune_at || map.entries.len() != count + usize::from(is_new);
            scanned += if has_scanned { count } else { 0 };
        }
        scanned
    }

    #[test]
    fn active_entries_are_not_scanned_per_request() {
        let (mut map, keys) = (UsageMap::default(), 10 * limits::QUOTA_PRUNE_THRESHOLD);
        let scanned = [0, 1].map(|_| use_keys(&mut map, 0..keys, Duration::MAX, usize::MAX));
        assert!(map.entries.len() == keys && scanned.iter().sum::<usize>() < 2 * keys, "{scanned:?}");
        use_keys(&mut map, keys..3 * keys, Duration::from_millis(5), usize::MAX);
        assert!(!map.entries.contains_key(&0), "idle entries are eventually pruned");
    }

    #[test]
    fn full_map_is_not_scanned_per_request() {
        // One entry becomes idle for each new one.
        let scanned = use_keys(&mut UsageMap::default(), 0..10_000, Duration::from_millis(100), 100);
        assert!(scanned < 3 * 10_000, "{scanned}");
    }

    #[test]
    fn changing_client_ids_do_not_evict_a_stable_client() {
        let (mut map, max_entries) = (UsageMap::default(), 100);
        for round in 0..100 {
            use_keys(&mut map, 1000 * round + 1..1000 * round + 40, Duration::MAX, max_entries);
            let now = at(1000 * round as u64 + 500);
            let _: &mut () =
                map.entry(0, Eviction { now, idle_after: Duration::MAX, max_entries }, || assert_eq!(round, 0));
        }
    }

    #[test]
    fn connections_over_the_limit_are_not_counted() {
        let mut rates = ConnectionRates::default();
        let ip: IpAddr = "10.0.0.1".parse().expect("the IP address is valid");
        let other: IpAddr = "10.0.0.2".parse().expect("the IP address is valid");
        let admitted = (0..100).filter(|i| rates.admit(at(*i), WINDOWS, ip, Some(2.0)).is_ok()).count();
        assert_eq!(admitted, 20);
        assert!(rates.admit(at(100), WINDOWS, other, Some(2.0)).is_ok());
        assert!(rates.admit(at(100), WINDOWS, ip, None).is_ok());
        assert!(rates.admit(at(12_000), WINDOWS, ip, Some(2.0)).is_ok());
    }
}
