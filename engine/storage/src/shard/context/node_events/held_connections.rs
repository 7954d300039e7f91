//! Remembers since when paused partitions have held up each client connection.
//!
//! The requests behind a parked batch can wait in the socket while their client's timeout runs. The waits of a
//! connection's batches must therefore not add up, whatever their partitions and shards are.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine_runtime::io::Instant;

/// The age of a pause from which batches are rejected at once. Older waits of a connection are therefore irrelevant.
pub(in crate::shard) const MAX_PARKING_PAUSE: Duration = Duration::from_secs(20);

/// The most connections that are remembered, which takes less than a megabyte.
const MAX_CONNECTIONS: usize = 8_192;

/// The core of a connection, and its id there.
type ConnectionId = (usize, u64);

/// A period in which pauses have held up a connection.
struct HeldPeriod {
    since: Instant,
    /// The number of batches that still wait.
    batches: usize,
    /// When the last of the other batches stopped waiting.
    until: Instant,
}

impl HeldPeriod {
    fn lasts_until(&self, time: Instant) -> bool {
        self.batches > 0 || self.until >= time
    }
}

#[derive(Default)]
struct State {
    periods: BTreeMap<ConnectionId, HeldPeriod>,
    next_cleanup_at: Instant,
}

/// The connections of a node that pauses have recently held up.
#[derive(Default)]
pub(in crate::shard) struct HeldConnections(Mutex<State>);

impl HeldConnections {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a batch of `connection` waits for a pause that began at `paused_since`. Returns the time from which
    /// the wait counts: `now`, unless the connection has already been held up during this pause.
    ///
    /// Returns `None` if too many connections are held up. Otherwise [`Self::release`] must follow.
    pub(in crate::shard) fn hold(
        &self,
        connection: ConnectionId,
        paused_since: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let State { periods, next_cleanup_at } = &mut *self.state();
        if now >= *next_cleanup_at {
            *next_cleanup_at = now + MAX_PARKING_PAUSE;
            periods.retain(|_, period| period.batches > 0 || now.since(period.until) < MAX_PARKING_PAUSE);
        }
        if periods.len() >= MAX_CONNECTIONS && !periods.contains_key(&connection) {
            return None;
        }
        let period = periods.entry(connection).or_insert(HeldPeriod { since: now, batches: 0, until: now });
        if !period.lasts_until(paused_since) {
            period.since = now;
        }
        period.batches += 1;
        Some(period.since)
    }

    /// Records that a batch of `connection` has waited until `until`.
    pub(in crate::shard) fn release(&self, connection: ConnectionId, until: Instant) {
        let mut state = self.state();
        let period = state.periods.get_mut(&connection).expect("a connection with a waiting batch is remembered");
        period.batches -= 1;
        period.until = period.until.max(until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn a_wait_continues_within_a_pause_and_begins_again_in_a_later_one() {
        let held = HeldConnections::default();
        assert_eq!(held.hold((0, 1), at(1), at(2)), Some(at(2)));
        assert_eq!(held.hold((0, 2), at(1), at(3)), Some(at(3)), "another connection");
        held.release((0, 1), at(4));
        assert_eq!(held.hold((0, 1), at(3), at(5)), Some(at(2)), "a pause that began during the wait");
        held.release((0, 1), at(5));
        assert_eq!(held.hold((0, 1), at(6), at(7)), Some(at(7)), "a pause that began after the wait");
    }

    #[test]
    fn connections_are_limited_and_forgotten() {
        let held = HeldConnections::default();
        for id in 0..MAX_CONNECTIONS as u64 {
            held.hold((0, id), at(0), at(0));
            held.release((0, id), at(1));
        }
        assert_eq!(held.hold((1, 0), at(0), at(2)), None);
        assert_eq!(held.hold((1, 0), at(30), at(30)), Some(at(30)));
    }
}
