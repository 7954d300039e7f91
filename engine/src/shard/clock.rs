//! Detects wall clock jumps, so that a wrong clock does not expire records, tombstones or coordinator state early.

use std::cell::Cell;
use std::time::Duration;

use crate::io::{Instant, Io, seconds};

/// The wall clock has jumped if it deviates from the monotonic clock by more than this between two samples.
const JUMP_MS: u64 = 60_000;
/// At startup, the wall clock is suspect if it is more than this far ahead of the last trusted time.
const LONG_AWAY_S: u32 = 86_400;
/// How long a clock that was suspect at startup must run without a jump to be trusted.
const RIGHT_AFTER: Duration = Duration::from_hours(1);

/// A wall clock that detects jumps, and reports the time only while it can be trusted.
#[derive(Default)]
pub(super) struct SteadyClock {
    /// The last sample: monotonic time, and wall-clock time in milliseconds.
    seen: Cell<Option<(Instant, i64)>>,
    since: Cell<Instant>,
    /// When the last jump was detected.
    jumped: Cell<Option<Instant>>,
    steady_for: Cell<Duration>,
    /// The earliest wall-clock time seen since startup, adjusted for forward jumps, in seconds.
    began_s: Cell<u32>,
    /// Total of the forward jumps not yet applied to segment ages, in seconds.
    behind_s: Cell<u32>,
    /// True if the clock was suspect at startup and has not been trusted since.
    is_doubted: Cell<bool>,
    /// The last trusted time, possibly from before a restart, in seconds since the Unix epoch.
    right_s: Cell<u32>,
}

impl SteadyClock {
    /// Creates the clock at startup. `trusted_s` is the last time trusted before the restart, in seconds since the Unix
    /// epoch, or 0 if unknown.
    pub(super) fn after(io: &Io, right_s: u32) -> SteadyClock {
        let now_s = seconds(io.wall_clock_ms());
        let right_s = if right_s == 0 { now_s } else { right_s };
        let away_s = now_s.saturating_sub(right_s);
        let behind_s = right_s.saturating_sub(now_s);
        let is_doubted = away_s > LONG_AWAY_S || u64::from(behind_s) * 1000 > JUMP_MS;
        if is_doubted && io.core() == 0 {
            tracing::warn!(
                away_hours = away_s / 3600,
                behind_s,
                "the broker was down for more than a day, or the system clock is or was wrong; time-based \
                 retention is suspended for one hour, check the clock"
            );
        }
        SteadyClock { is_doubted: Cell::new(is_doubted), right_s: Cell::new(right_s), ..SteadyClock::default() }
    }

    /// Returns the last trusted time, in seconds since the Unix epoch.
    pub(super) fn right_s(&self) -> u32 {
        self.right_s.get()
    }

    /// Returns milliseconds since the Unix epoch, or `None` unless the clock has run without a jump for `steady_for`.
    pub(super) fn now_ms(&self, io: &Io, steady_for: Duration) -> Option<i64> {
        let (now, wall_ms) = (io.now(), io.wall_clock_ms());
        let is_even = self.seen.replace(Some((now, wall_ms))).is_some_and(|(then, wall_then_ms)| {
            let expected_ms = wall_then_ms.saturating_add(now.since(then).as_millis() as i64);
            let jump_ms = wall_ms.abs_diff(expected_ms);
            if jump_ms > JUMP_MS && wall_ms > expected_ms {
                self.behind_s.set(self.behind_s.get().saturating_add(seconds(jump_ms as i64)));
            } else if jump_ms > JUMP_MS {
                // A backward jump. If the earlier time was correct, records received since then are dated too early, so
                // extend the range that a later forward jump corrects.
                let jumped_to_ms = wall_ms.saturating_sub(now.since(then).as_millis() as i64);
                self.began_s.set(self.began_s.get().min(seconds(jumped_to_ms)).max(1));
            }
            if jump_ms > JUMP_MS {
                self.jumped.set(Some(now));
                tracing::warn!(
                    jump_ms,
                    "the system clock has jumped; time-based retention is suspended until the clock is stable"
                );
            }
            jump_ms <= JUMP_MS
        });
        if !is_even {
            self.since.set(now);
        }
        if self.began_s.get() == 0 {
            self.began_s.set(seconds(wall_ms));
        }
        self.steady_for.set(steady_for);
        let wanted = if self.is_doubted.get() { steady_for.max(RIGHT_AFTER) } else { steady_for };
        let is_right = now.since(self.since.get()) >= wanted;
        if is_right {
            self.is_doubted.set(false);
            self.right_s.set(seconds(wall_ms));
        }
        is_right.then_some(wall_ms)
    }

    /// Takes the pending correction after a forward jump, as `(since_s, by_s)`: times recorded from `since_s` onward
    /// were `by_s` seconds too early.
    pub(super) fn take_behind_s(&self) -> Option<(u32, u32)> {
        let (since_s, by_s) = (self.began_s.get(), self.behind_s.take());
        self.began_s.set(since_s.saturating_add(by_s));
        (by_s > 0).then_some((since_s, by_s))
    }

    /// Returns true if the clock has jumped recently or is still suspect from startup.
    pub(super) fn is_doubtful(&self, io: &Io) -> bool {
        self.last_ms(io);
        let has_jumped = self.jumped.get().is_some_and(|jumped| io.now().since(jumped) < self.steady_for.get());
        has_jumped || self.is_doubted.get()
    }

    /// Like [`SteadyClock::now_ms`], with the stability period set by the retention task. Returns `None` until that
    /// task has sampled the clock.
    pub(super) fn last_ms(&self, io: &Io) -> Option<i64> {
        self.seen.get()?;
        self.now_ms(io, self.steady_for.get())
    }
}
