//! Detects wall clock jumps, so that a wrong clock does not expire records, tombstones or coordinator state early.

use std::cell::Cell;
use std::time::Duration;

use crate::io::{Instant, Io, seconds};

/// A wall clock that is off by more than this from one look to the next has jumped.
const JUMP_MS: u64 = 60_000;
/// One that is further ahead than this of when it was right last, at a start, is doubted.
const LONG_AWAY_S: u32 = 86_400;
/// One that was doubted at the start is taken for right after this.
const RIGHT_AFTER: Duration = Duration::from_hours(1);

/// The wall clock, as far as it can be trusted.
#[derive(Default)]
pub(super) struct SteadyClock {
    /// When it was looked at last, and what it said.
    seen: Cell<Option<(Instant, i64)>>,
    since: Cell<Instant>,
    /// When it was seen to have jumped.
    jumped: Cell<Option<Instant>>,
    steady_for: Cell<Duration>,
    /// The earliest that it has said since the first look, corrected by what it was behind, in seconds.
    began_s: Cell<u32>,
    /// By how many seconds it has turned out to be behind, and nobody has dealt with yet.
    behind_s: Cell<u32>,
    /// Whether it is doubted since the start.
    is_doubted: Cell<bool>,
    /// When it was last taken for right, in this life or an earlier one, in seconds.
    right_s: Cell<u32>,
}

impl SteadyClock {
    /// At a start. An earlier life has last taken it for right at `right_s`, in seconds since 1970; 0 if nobody knows.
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
                "the broker was away for long, or the clock is or was wrong: records are not judged by their age for an hour"
            );
        }
        SteadyClock { is_doubted: Cell::new(is_doubted), right_s: Cell::new(right_s), ..SteadyClock::default() }
    }

    /// When it was last taken for right, in seconds since 1970.
    pub(super) fn right_s(&self) -> u32 {
        self.right_s.get()
    }

    /// Milliseconds since 1970, once the clock has gone on evenly for so long.
    pub(super) fn now_ms(&self, io: &Io, steady_for: Duration) -> Option<i64> {
        let (now, wall_ms) = (io.now(), io.wall_clock_ms());
        let is_even = self.seen.replace(Some((now, wall_ms))).is_some_and(|(then, wall_then_ms)| {
            let expected_ms = wall_then_ms.saturating_add(now.since(then).as_millis() as i64);
            let jump_ms = wall_ms.abs_diff(expected_ms);
            if jump_ms > JUMP_MS && wall_ms > expected_ms {
                self.behind_s.set(self.behind_s.get().saturating_add(seconds(jump_ms as i64)));
            } else if jump_ms > JUMP_MS {
                // If it was right before, it is behind from now on: what came since is dated by what it says.
                let jumped_to_ms = wall_ms.saturating_sub(now.since(then).as_millis() as i64);
                self.began_s.set(self.began_s.get().min(seconds(jumped_to_ms)).max(1));
            }
            if jump_ms > JUMP_MS {
                self.jumped.set(Some(now));
                tracing::warn!(
                    jump_ms,
                    "the clock has jumped: records are not judged by their age until it goes on evenly"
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

    /// Since when it was behind, by what it said then, and by how many seconds, if that is news.
    pub(super) fn take_behind_s(&self) -> Option<(u32, u32)> {
        let (since_s, by_s) = (self.began_s.get(), self.behind_s.take());
        self.began_s.set(since_s.saturating_add(by_s));
        (by_s > 0).then_some((since_s, by_s))
    }

    /// Whether it has jumped lately, or is doubted since the start.
    pub(super) fn is_doubtful(&self, io: &Io) -> bool {
        self.last_ms(io);
        let has_jumped = self.jumped.get().is_some_and(|jumped| io.now().since(jumped) < self.steady_for.get());
        has_jumped || self.is_doubted.get()
    }

    /// As [`SteadyClock::now_ms`], for others, once retention has looked at it.
    pub(super) fn last_ms(&self, io: &Io) -> Option<i64> {
        self.seen.get()?;
        self.now_ms(io, self.steady_for.get())
    }
}
