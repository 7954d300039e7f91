//! Whether a replica holds the others up: by how long it takes to have on stable storage what its leader has appended.

use std::time::Duration;

use super::Patience;
use crate::io::Instant;

/// Who takes so many times as long as each of the others is slow,
const SLOW_FACTOR: u32 = 8;
/// unless that is less than this part of [`Patience::lag`]: a farther rack is no fault.
const NEGLIGIBLE: u32 = 100;
/// So many appends in a row have to be slow. One that takes more than this part of [`Patience::lag`] counts several times, but not for
/// more than half of them: the slower a replica is, the fewer are measured.
const SLOW_APPENDS: u32 = 10;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Lateness {
    /// An end of the leader's log that it has not reached, and since when it could have.
    owed: Option<(i64, Instant)>,
    /// How long it took to reach the one before.
    took: Duration,
    is_judged: bool,
    /// Since when it has been slow, when it last was, and how often.
    slow: Option<(Instant, Instant, u32)>,
}

impl Lateness {
    /// Notes what it owes from now on, if it has paid what it did.
    pub(super) fn note(&mut self, now: Instant, durable_end: i64, log_end: i64) {
        if let Some((_, since)) = self.owed.take_if(|(end, _)| *end <= durable_end) {
            (self.took, self.is_judged) = (now.since(since), false);
        }
        self.owed = self.owed.or((durable_end < log_end).then_some((log_end, now)));
    }

    pub(super) fn took(&self) -> Duration {
        self.took
    }

    /// Holds what it has paid last, if that is news, against the time of the slowest other.
    pub(super) fn compare(&mut self, now: Instant, of_others: Duration, patience: Patience) {
        if !std::mem::replace(&mut self.is_judged, true) {
            let is_slow = self.took > (of_others * SLOW_FACTOR).max(patience.lag / NEGLIGIBLE);
            let before = self.slow.filter(|(_, last, _)| now.since(*last) <= patience.lag);
            let (since, _, count) = before.unwrap_or((now, now, 0));
            let weight = self.took.div_duration_f32(patience.lag / SLOW_APPENDS) as u32;
            self.slow = is_slow.then_some((since, now, count.saturating_add(weight.clamp(1, SLOW_APPENDS / 2))));
        }
    }

    /// Whether it has owed something for twice as long as the leader waits: it is not slow, it stands.
    pub(super) fn is_stuck(&self, now: Instant, patience: Patience) -> bool {
        self.owed.is_some_and(|(_, since)| now.since(since) > 2 * patience.lag)
    }

    /// Whether it has owed something for longer than the leader waits, or has been slow for as long.
    pub(super) fn is_late(&self, now: Instant, patience: Patience) -> bool {
        let is_slow = |(since, last, count): (Instant, Instant, u32)| {
            count >= SLOW_APPENDS && last.since(since) > patience.lag && now.since(last) <= patience.lag
        };
        self.owed.is_some_and(|(_, since)| now.since(since) > patience.lag) || self.slow.is_some_and(is_slow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After nine seconds of appends that take so many milliseconds.
    fn after(own_ms: u64, others_ms: u64) -> (Lateness, Instant) {
        let (mut lateness, mut now) = (Lateness::default(), Instant::default());
        for end in 0..(9_000 / own_ms) as i64 {
            lateness.note(now, end, end + 1);
            lateness.compare(now, Duration::from_millis(others_ms), Patience::default());
            now = now + Duration::from_millis(own_ms);
        }
        lateness.note(now, i64::MAX, 0);
        (lateness, now)
    }

    #[test]
    fn late_is_who_takes_far_longer_than_the_others_for_long() {
        for (own_ms, others_ms, is_late) in
            [(100, 5, true), (100, 20, false), (40, 1, false), (1_000, 5, true), (4_500, 5, false)]
        {
            let (lateness, now) = after(own_ms, others_ms);
            assert_eq!(lateness.is_late(now, Patience::default()), is_late, "{own_ms} beside {others_ms}");
        }
    }

    #[test]
    fn one_fast_append_ends_that_and_so_does_silence() {
        let ((mut lateness, now), patience) = (after(100, 5), Patience::default());
        assert!(!lateness.is_late(now + 2 * patience.lag, patience));
        lateness.note(now, 0, 1);
        lateness.note(now, 1, 1);
        lateness.compare(now, Duration::from_millis(5), patience);
        assert!(!lateness.is_late(now, patience));
    }
}
