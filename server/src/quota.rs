//! Client quotas: usage tracking and throttle times (KIP-13, KIP-219).
//!
//! A client's connections may be on several cores, so usage is shared under a lock. Only clients with a quota take the
//! lock, and never across an await.
//!
//! Invariant: a client's rate, averaged over the sample windows, does not exceed its quota. A request over the quota
//! gets its response immediately, and the connection is then muted for the throttle time in that response.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use engine::io::Instant;
use engine::metadata::configs::broker_configs::BrokerValues;
use engine::metadata::quotas;
use engine::node::Core;
use engine::stats::CoreStats;

use crate::client::Client;
use crate::limits;

/// The resource that a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Bytes of Produce requests.
    Produce,
    /// Bytes of Fetch responses.
    Fetch,
    /// Request processing time, as a percentage of one core.
    Request,
    /// Partitions created or deleted.
    Mutation,
}

impl Kind {
    fn key(self) -> &'static str {
        match self {
            Kind::Produce => quotas::PRODUCER_BYTE_RATE,
            Kind::Fetch => quotas::CONSUMER_BYTE_RATE,
            Kind::Request => quotas::REQUEST_PERCENTAGE,
            Kind::Mutation => quotas::CONTROLLER_MUTATION_RATE,
        }
    }
}

/// The sample windows over which usage is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Windows {
    /// Number of windows; at least 1.
    pub count: usize,
    /// Duration of each window.
    pub length: Duration,
}

impl Windows {
    /// Reads the configs `<prefix>.window.num` and `<prefix>.window.size.seconds`.
    pub fn new(values: &BrokerValues<'_>, prefix: &str) -> Windows {
        let number = |what: &str| u64::try_from(values.number(&format!("{prefix}.window.{what}"))).unwrap_or(1);
        Windows {
            count: usize::try_from(number("num")).unwrap_or(usize::MAX).max(1),
            length: Duration::from_secs(number("size.seconds").max(1)),
        }
    }

    fn all(self) -> Duration {
        self.length.saturating_mul(u32::try_from(self.count).unwrap_or(u32::MAX))
    }

    /// Returns the minimum time over which usage is averaged: all windows except the current one, and at least one.
    fn full(self) -> Duration {
        self.all().saturating_sub(self.length).max(self.length)
    }
}

/// A rate measured over sample windows (Kafka's `Rate` over `SampledStat`).
#[derive(Debug, Default)]
pub struct Rate {
    /// The start time and usage of each window, oldest first.
    samples: VecDeque<(Instant, f64)>,
}

impl Rate {
    fn forget_old(&mut self, now: Instant, windows: Windows) {
        while self.samples.front().is_some_and(|(began, _)| now.since(*began) >= windows.all()) {
            self.samples.pop_front();
        }
    }

    /// Adds `amount` to the current window, starting a new window if needed.
    pub fn record(&mut self, now: Instant, windows: Windows, amount: f64) {
        self.forget_old(now, windows);
        match self.samples.back_mut() {
            Some((began, used)) if now.since(*began) < windows.length => *used += amount,
            _ => self.samples.push_back((now, amount)),
        }
    }

    /// Returns the throttle time that brings the rate down to `limit` per second, or zero if it is within the limit.
    pub fn throttle(&mut self, now: Instant, windows: Windows, bound: f64) -> Duration {
        self.forget_old(now, windows);
        let Some((oldest, _)) = self.samples.front() else { return Duration::ZERO };
        let span = now.since(*oldest).max(windows.full()).as_secs_f64();
        let used: f64 = self.samples.iter().map(|(_, used)| used).sum();
        let rate = used / span;
        if rate <= bound {
            return Duration::ZERO;
        }
        if bound <= 0.0 {
            return windows.all();
        }
        let seconds = (rate - bound) / bound * span;
        Duration::try_from_secs_f64(seconds).unwrap_or(limits::LONGEST_THROTTLE).min(limits::LONGEST_THROTTLE)
    }
}

/// A token bucket that refills at the quota rate and holds the allowance of all windows (KIP-599).
#[derive(Debug)]
struct Bucket {
    tokens: f64,
    filled: Instant,
}

impl Bucket {
    fn fill(&mut self, now: Instant, windows: Windows, bound: f64) {
        let most = bound * windows.all().as_secs_f64();
        self.tokens = (self.tokens + now.since(self.filled).as_secs_f64() * bound).min(most);
        self.filled = now;
    }

    fn throttle(&self, windows: Windows, bound: f64) -> Duration {
        if self.tokens >= 0.0 {
            return Duration::ZERO;
        }
        let seconds = -self.tokens / bound;
        Duration::try_from_secs_f64(seconds).unwrap_or(windows.all()).min(limits::LONGEST_THROTTLE)
    }
}

/// Client ids longer than this many bytes are shortened in usage keys.
const LONG_CLIENT_ID: usize = 200;

/// The key under which usage is tracked: the quota type, plus the user and the client id if the quota distinguishes
/// them.
type Account = (Kind, Option<String>, Option<String>);

/// Returns the form of `client_id` used in keys. An id can be 32 kB, so a long one is reduced to a prefix and a hash.
fn holder(client_id: &str) -> String {
    if client_id.len() <= LONG_CLIENT_ID {
        return client_id.to_owned();
    }
    let mut hasher = DefaultHasher::new();
    client_id.hash(&mut hasher);
    let beginning = &client_id[..client_id.floor_char_boundary(LONG_CLIENT_ID)];
    format!("{beginning}\0{:016x}", hasher.finish())
}

/// The parameters for evicting usage entries.
#[derive(Debug, Clone, Copy)]
struct Keeping {
    now: Instant,
    /// An entry unused for this long no longer affects throttling and can be dropped.
    idle_after: Duration,
    /// Hard limit on the number of entries.
    most: usize,
}

/// A map of usage entries, each with the time of its last use.
///
/// Idle entries are pruned whenever the map has doubled since the last pruning, so the amortized cost per request is
/// constant. Clients choose their own ids, so if the map is full of active entries, the least recently used half is
/// evicted.
#[derive(Debug)]
struct Book<K, A> {
    accounts: BTreeMap<K, (Instant, A)>,
    /// The number of entries that triggers the next pruning.
    full_at: usize,
}

impl<K, A> Default for Book<K, A> {
    fn default() -> Book<K, A> {
        Book { accounts: BTreeMap::new(), full_at: limits::QUOTA_ACCOUNTS }
    }
}

impl<K: Ord, A> Book<K, A> {
    /// Returns the entry for `key`, creating it with `open` if needed. May evict other entries.
    fn entry(&mut self, holder: K, keeping: Keeping, open: impl FnOnce() -> A) -> &mut A {
        if self.accounts.len() >= self.full_at.min(keeping.most) && !self.accounts.contains_key(&holder) {
            self.make_room(keeping);
        }
        let (used, account) = self.accounts.entry(holder).or_insert_with(|| (keeping.now, open()));
        *used = keeping.now;
        account
    }

    fn make_room(&mut self, Keeping { now, idle_after, most }: Keeping) {
        let is_full = self.accounts.len() >= most;
        self.accounts.retain(|_, (used, _)| now.since(*used) < idle_after);
        // Free half of the map. Freeing only a few entries would soon cause another full scan.
        if is_full && self.accounts.len() > most / 2 {
            let mut uses: Vec<Instant> = self.accounts.values().map(|(used, _)| *used).collect();
            let half = uses.len() / 2;
            let newest_to_go = *uses.select_nth_unstable(half).1;
            self.accounts.retain(|_, (used, _)| *used > newest_to_go);
        }
        self.full_at = limits::QUOTA_ACCOUNTS.max(2 * self.accounts.len());
    }
}

/// The usage of all clients that have a quota, shared by all cores.
#[derive(Debug, Default)]
pub struct Accounts {
    rates: Book<Account, Rate>,
    buckets: Book<Account, Bucket>,
}

/// A core's interface for recording client usage and computing throttle times.
pub struct QuotaManager {
    core: Core,
    accounts: Arc<Mutex<Accounts>>,
    windows: Windows,
    mutation_windows: Windows,
    /// Maximum number of entries in each usage map.
    most_accounts: usize,
}

/// The quota that applies to a client, with the key that its usage is tracked under.
struct Bound {
    account: Account,
    bound: f64,
}

impl QuotaManager {
    /// Creates the quota manager of `core`. The broker's total `memory_bytes` limits the number of usage entries.
    pub fn new(
        core: Core,
        accounts: Arc<Mutex<Accounts>>,
        values: &BrokerValues<'_>,
        memory_bytes: u64,
    ) -> QuotaManager {
        let windows = Windows::new(values, "quota");
        let mutation_windows = Windows::new(values, "controller.quota");
        let most_accounts = limits::most_quota_accounts(memory_bytes);
        QuotaManager { core, accounts, windows, mutation_windows, most_accounts }
    }

    /// Returns this core's statistics.
    pub fn stats(&self) -> &CoreStats {
        self.core.io().stats()
    }

    /// Returns the current time on this core's clock.
    pub fn now(&self) -> Instant {
        self.core.io().now()
    }

    /// Returns true if any quota is configured. Otherwise requests need not be timed.
    pub fn are_set(&self) -> bool {
        !self.core.image().quotas.is_empty()
    }

    fn bound(&self, client: &Client, client_id: &str, kind: Kind) -> Option<Bound> {
        let found = quotas::in_force(&self.core.image().quotas, client.user(), client_id, kind.key())?;
        let user = found.per_user.then(|| client.user().to_owned());
        let client_id = found.per_client.then(|| holder(client_id));
        Some(Bound { account: (kind, user, client_id), bound: found.bound })
    }

    fn keeping(&self, windows: Windows) -> Keeping {
        Keeping { now: self.now(), idle_after: windows.all(), most: self.most_accounts }
    }

    fn accounts(&self) -> MutexGuard<'_, Accounts> {
        self.accounts.lock().expect("the quota usage lock is not poisoned")
    }

    /// Records `amount` of usage and returns the client's throttle time, which is zero if it has no such quota.
    pub fn record(&self, client: &Client, client_id: &str, kind: Kind, amount: f64) -> Duration {
        let Some(Bound { account, bound }) = self.bound(client, client_id, kind) else { return Duration::ZERO };
        let keeping = self.keeping(self.windows);
        let mut accounts = self.accounts();
        let rate = accounts.rates.entry(account, keeping, Rate::default);
        rate.record(keeping.now, self.windows, amount);
        rate.throttle(keeping.now, self.windows, bound)
    }

    /// Refunds usage that was recorded but did not happen.
    pub fn unrecord(&self, client: &Client, client_id: &str, kind: Kind, amount: f64) {
        if let Some(Bound { account, .. }) = self.bound(client, client_id, kind)
            && let Some((_, rate)) = self.accounts().rates.accounts.get_mut(&account)
        {
            rate.record(self.now(), self.windows, -amount);
        }
    }

    /// Records request processing time and returns the throttle time. As in Kafka, the result is capped at one window
    /// (1 s by default).
    pub fn record_time(&self, client: &Client, client_id: &str, spent: Duration) -> Duration {
        let percent = spent.as_secs_f64() * 100.0;
        self.record(client, client_id, Kind::Request, percent).min(self.windows.length)
    }

    /// Returns the size of the largest Fetch response that can fit in the client's quota, or `None` if it has no fetch
    /// quota.
    pub fn most_fetched(&self, client: &Client, client_id: &str) -> Option<usize> {
        let bound = self.bound(client, client_id, Kind::Fetch)?.bound;
        Some((bound * self.windows.full().as_secs_f64()) as usize)
    }

    /// Charges `partitions` to the client's controller mutation quota. With `strict`, charges nothing and returns false
    /// if the quota is already exceeded.
    pub fn mutate(&self, client: &Client, client_id: &str, partitions: usize, strict: bool) -> bool {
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
    pub fn unmutate(&self, client: &Client, client_id: &str, partitions: usize) {
        self.with_bucket(client, client_id, |bucket, _| bucket.tokens += partitions as f64);
    }

    /// Returns the client's throttle time under the controller mutation quota.
    pub fn mutation_throttle(&self, client: &Client, client_id: &str) -> Duration {
        let windows = self.mutation_windows;
        self.with_bucket(client, client_id, |bucket, bound| bucket.throttle(windows, bound)).unwrap_or_default()
    }

    fn with_bucket<T>(&self, client: &Client, client_id: &str, act: impl FnOnce(&mut Bucket, f64) -> T) -> Option<T> {
        let Bound { account, bound } = self.bound(client, client_id, Kind::Mutation)?;
        let windows = self.mutation_windows;
        let keeping = self.keeping(windows);
        let mut accounts = self.accounts();
        let full = || Bucket { tokens: bound * windows.all().as_secs_f64(), filled: keeping.now };
        let bucket = accounts.buckets.entry(account, keeping, full);
        bucket.fill(keeping.now, windows, bound);
        Some(act(bucket, bound))
    }
}

/// Connection creation rates, per IP address and overall. Owned by the accepting core.
#[derive(Debug, Default)]
pub struct ConnectionRates {
    by_ip: Book<IpAddr, Rate>,
    all: Rate,
}

impl ConnectionRates {
    /// Records a connection from `ip`. If it would exceed `limit` per second, does not record it and returns the
    /// throttle time as the error.
    pub fn admit(&mut self, now: Instant, windows: Windows, ip: IpAddr, bound: Option<f64>) -> Result<(), Duration> {
        let Some(bound) = bound else { return Ok(()) };
        let keeping = Keeping { now, idle_after: windows.all(), most: limits::CONNECTION_RATES };
        let rate = self.by_ip.entry(ip, keeping, Rate::default);
        rate.record(now, windows, 1.0);
        let throttle = rate.throttle(now, windows, bound);
        if throttle.is_zero() {
            return Ok(());
        }
        rate.record(now, windows, -1.0);
        Err(throttle)
    }

    /// Records a connection in the overall rate and returns how long to pause before the next accept.
    pub fn pause(&mut self, now: Instant, windows: Windows, bound: f64) -> Duration {
        self.all.record(now, windows, 1.0);
        self.all.throttle(now, windows, bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOWS: Windows = Windows { count: 11, length: Duration::from_secs(1) };

    fn at(ms: u64) -> Instant {
        Instant(ms * 1_000_000)
    }

    #[test]
    fn silence_brings_a_rate_back_to_its_bound() {
        let mut rate = Rate::default();
        // A burst of ten windows' allowance is within the quota. Any excess is throttled.
        rate.record(at(0), WINDOWS, 1000.0);
        assert_eq!(rate.throttle(at(0), WINDOWS, 100.0), Duration::ZERO);
        rate.record(at(10), WINDOWS, 500.0);
        assert_eq!(rate.throttle(at(10), WINDOWS, 100.0), Duration::from_secs(5));
        assert_eq!(rate.throttle(at(11_000), WINDOWS, 100.0), Duration::ZERO, "expired windows are dropped");
        rate.record(at(20_000), WINDOWS, 1.0);
        assert_eq!(rate.throttle(at(20_000), WINDOWS, 0.0), WINDOWS.all());
    }

    #[test]
    fn a_bucket_holds_what_the_windows_allow() {
        let mut bucket = Bucket { tokens: 11.0, filled: at(0) };
        bucket.tokens -= 13.0;
        assert_eq!(bucket.throttle(WINDOWS, 1.0), Duration::from_secs(2));
        bucket.fill(at(2_000), WINDOWS, 1.0);
        assert_eq!(bucket.throttle(WINDOWS, 1.0), Duration::ZERO);
        bucket.fill(at(1_000_000), WINDOWS, 1.0);
        assert_eq!(bucket.tokens, 11.0);
    }

    /// Uses each key once, key `n` at millisecond `n`. Returns how many entries were scanned by pruning.
    fn used_by(
        book: &mut Book<usize, ()>,
        holders: std::ops::Range<usize>,
        idle_after: Duration,
        most: usize,
    ) -> usize {
        let mut looks = 0;
        for holder in holders {
            let (count, full_at, is_new) = (book.accounts.len(), book.full_at, !book.accounts.contains_key(&holder));
            let _: &mut () = book.entry(holder, Keeping { now: at(holder as u64), idle_after, most }, || ());
            assert!(book.accounts.len() <= most, "the number of entries stays within the limit");
            let has_looked = book.full_at != full_at || book.accounts.len() != count + usize::from(is_new);
            looks += if has_looked { count } else { 0 };
        }
        looks
    }

    #[test]
    fn accounts_in_use_are_not_looked_through_for_each_request() {
        let (mut book, holders) = (Book::default(), 10 * limits::QUOTA_ACCOUNTS);
        let looks = [0, 1].map(|_| used_by(&mut book, 0..holders, Duration::MAX, usize::MAX));
        assert!(book.accounts.len() == holders && looks.iter().sum::<usize>() < 2 * holders, "{looks:?}");
        used_by(&mut book, holders..3 * holders, Duration::from_millis(5), usize::MAX);
        assert!(!book.accounts.contains_key(&0), "idle entries are eventually pruned");
    }

    #[test]
    fn a_full_book_is_not_looked_through_for_each_request_either() {
        // One entry becomes idle for each new one.
        let looks = used_by(&mut Book::default(), 0..10_000, Duration::from_millis(100), 100);
        assert!(looks < 3 * 10_000, "{looks}");
    }

    #[test]
    fn clients_that_change_their_ids_push_out_one_another_and_not_who_keeps_its_own() {
        let (mut book, most) = (Book::default(), 100);
        for turn in 0..100 {
            used_by(&mut book, 1000 * turn + 1..1000 * turn + 40, Duration::MAX, most);
            let now = at(1000 * turn as u64 + 500);
            let _: &mut () = book.entry(0, Keeping { now, idle_after: Duration::MAX, most }, || assert_eq!(turn, 0));
        }
    }

    #[test]
    fn connections_above_the_bound_are_not_counted() {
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
