//! Limits the guessing of passwords on the HTTP port.
//!
//! Many users can share one address, as behind a proxy. The low limit therefore applies to one user on one network. A
//! higher limit on the network stops the guessing of many users' passwords, and spares the users who have logged in
//! from that network before.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use engine_metadata::scram::ScramMechanism::Sha256;
use engine_runtime::link::eviction::network_of;

/// The most failures in a [`WINDOW`], which begins with the first of them.
const MAX_USER_FAILURES: u32 = 20;
const MAX_NETWORK_FAILURES: u32 = 100;
const WINDOW: Duration = Duration::from_secs(10);
/// The size of each table. A failed login is slow, so the failures of one window do not fill it.
const MAX_ENTRIES: usize = 2_048;

/// A network with the hash of a user name or a token. An empty hash stands for all users.
type Key = (IpAddr, Vec<u8>);

/// The recent failures and successes of logins.
#[derive(Default)]
pub(super) struct Failures {
    /// The beginning of each window, and the number of failures in it.
    failed: BTreeMap<Key, (Instant, u32)>,
    /// The time of the last success.
    succeeded: BTreeMap<Key, Instant>,
}

/// Returns the keys of the user and of the network.
fn keys(address: IpAddr, user: &str) -> [Key; 2] {
    [Sha256.hash(user.as_bytes()), Vec::new()].map(|hash| (network_of(address), hash))
}

/// Removes the oldest entry of a table that has too many.
fn trim<T>(table: &mut BTreeMap<Key, T>, time: impl Fn(&T) -> Instant) {
    if table.len() > MAX_ENTRIES {
        let oldest = table.iter().min_by_key(|(_, value)| time(value)).map(|(key, _)| key.clone());
        table.remove(&oldest.expect("the table is not empty"));
    }
}

impl Failures {
    /// Returns false if the login must not be tried. Otherwise counts it as failed until [`Failures::succeed`] is
    /// called, so that concurrent logins cannot exceed a limit.
    pub(super) fn begin(&mut self, address: IpAddr, user: &str, now: Instant) -> bool {
        let [user, network] = keys(address, user);
        let count = |key: &Key| self.failed.get(key).filter(|(start, _)| now < *start + WINDOW).map_or(0, |it| it.1);
        let is_known = self.succeeded.contains_key(&user);
        if count(&user) >= MAX_USER_FAILURES || count(&network) >= MAX_NETWORK_FAILURES && !is_known {
            return false;
        }
        for key in [user, network] {
            let (start, count) = self.failed.entry(key).or_insert((now, 0));
            if *count == 0 || now >= *start + WINDOW {
                *start = now;
                *count = 0;
            }
            *count += 1;
            trim(&mut self.failed, |(start, _)| *start);
        }
        true
    }

    /// Records that a login that has begun does not count as failed.
    pub(super) fn cancel(&mut self, address: IpAddr, user: &str) {
        for key in keys(address, user) {
            self.failed.entry(key).and_modify(|(_, count)| *count = count.saturating_sub(1));
        }
    }

    /// Records that a login that has begun has succeeded.
    pub(super) fn succeed(&mut self, address: IpAddr, user: &str, now: Instant) {
        self.cancel(address, user);
        let [user, _] = keys(address, user);
        self.succeeded.insert(user, now);
        trim(&mut self.succeeded, |time| *time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::clock::now;

    /// Returns an address in the network 2001:db8::/64.
    fn address(host: u32) -> IpAddr {
        IpAddr::V6((0x2001_0db8_u128 << 96 | u128::from(host)).into())
    }

    #[test]
    fn one_users_failures_count_for_the_network_and_spare_other_users() {
        let mut failures = Failures::default();
        let start = now();
        assert_eq!((0..400).filter(|host| failures.begin(address(*host), "admin", start)).count(), 20);
        assert!(failures.begin(address(0), "ada", start));
        assert!(failures.begin([10, 0, 0, 1].into(), "admin", start));
        assert!(!failures.begin(address(0), "admin", start + WINDOW / 2));
        assert!(failures.begin(address(0), "admin", start + WINDOW));
    }

    #[test]
    fn guesses_for_many_users_spare_those_who_have_logged_in() {
        let mut failures = Failures::default();
        let start = now();
        for _ in 0..200 {
            assert!(failures.begin(address(0), "ada", start));
            failures.succeed(address(0), "ada", start);
        }
        assert_eq!((0..400).filter(|host| failures.begin(address(*host), &host.to_string(), start)).count(), 100);
        assert!(failures.begin(address(1), "ada", start));
    }

    #[test]
    fn the_tables_are_bounded() {
        let mut failures = Failures::default();
        for host in 0..MAX_ENTRIES as u32 + 10 {
            assert!(failures.begin(host.to_be_bytes().into(), "ada", now()));
            failures.succeed(host.to_be_bytes().into(), "ada", now());
        }
        assert_eq!([failures.failed.len(), failures.succeeded.len()], [MAX_ENTRIES; 2]);
    }
}
