//! Detects wall clock jumps, so that a wrong clock does not expire records, tombstones or coordinator state early.

use std::cell::Cell;
use std::time::Duration;

use engine_runtime::io::{Instant, Io, ceil_seconds};

/// The wall clock has jumped if it deviates from the monotonic clock by more than this between two samples.
const JUMP_MS: u64 = 60_000;
/// The longest apparent downtime, in seconds, after which the wall clock is still trusted at startup. A longer gap
/// since the last time recorded before the restart may mean that the clock is wrong.
const MAX_TRUSTED_DOWNTIME_S: u32 = 86_400;
/// If the wall clock looked wrong at startup, how long it must run without a jump before it is used to expire data.
const SUSPECT_STABILITY_PERIOD: Duration = Duration::from_hours(1);

/// A wall clock that detects jumps, and reports the time only while it can be trusted.
#[derive(Default)]
pub(in crate::shard) struct SteadyClock {
    /// The last sample: monotonic time, and wall-clock time in milliseconds.
    last_sample: Cell<Option<(Instant, i64)>>,
    since: Cell<Instant>,
    /// When the wall clock was last seen to jump, or `None` if it has not jumped.
    jumped: Cell<Option<Instant>>,
    steady_for: Cell<Duration>,
    /// When this run of the broker began, as the earliest wall-clock time seen since startup, in seconds since the Unix
    /// epoch.
    ///
    /// If the clock jumps forward, records received since then would look too old to retention. Their arrival times,
    /// and this value, are therefore moved forward by the jump.
    began_s: Cell<u32>,
    /// How many seconds the stored arrival times of records are behind the wall clock, because the clock jumped
    /// forward. This amount still has to be added to them, or retention would delete the records too early.
    behind_s: Cell<u32>,
    /// The seconds of the correction that is being applied to the logs.
    correcting_s: Cell<u32>,
    /// True if the wall clock looked wrong at startup and has not yet run long enough without a jump to be trusted.
    suspect_at_startup: Cell<bool>,
    /// The last wall-clock reading that was considered correct, possibly from before a restart, in seconds since the
    /// Unix epoch.
    trusted_s: Cell<u32>,
}

impl SteadyClock {
    /// Creates the clock at startup. `trusted_s` is the last wall-clock reading considered correct before the restart,
    /// in seconds since the Unix epoch, or 0 if unknown. It is used to check that the current time is plausible.
    pub(in crate::shard) fn new(io: &Io, trusted_s: u32) -> SteadyClock {
        let now_s = ceil_seconds(io.wall_clock_ms());
        let trusted_s = if trusted_s == 0 { now_s } else { trusted_s };
        let downtime_s = now_s.saturating_sub(trusted_s);
        let behind_s = trusted_s.saturating_sub(now_s);
        let suspect_at_startup = downtime_s > MAX_TRUSTED_DOWNTIME_S || u64::from(behind_s) * 1000 > JUMP_MS;
        if suspect_at_startup && io.core() == 0 {
            tracing::warn!(
                away_hours = downtime_s / 3600,
                behind_s,
                "check the system clock: since the broker last ran, it has gone backwards or advanced by more than a \
                 day. In case the clock is wrong, time-based retention is suspended for one hour"
            );
        }
        SteadyClock {
            suspect_at_startup: Cell::new(suspect_at_startup),
            trusted_s: Cell::new(trusted_s),
            ..SteadyClock::default()
        }
    }

    /// Returns the last wall-clock reading that was considered correct, in seconds since the Unix epoch.
    pub(in crate::shard) fn trusted_s(&self) -> u32 {
        self.trusted_s.get()
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch. Returns `None` if the clock has not yet run
    /// for `steady_for` without a jump.
    pub(in crate::shard) fn now_ms(&self, io: &Io, steady_for: Duration) -> Option<i64> {
        let (now, wall_ms) = (io.now(), io.wall_clock_ms());
        let is_steady = self.last_sample.replace(Some((now, wall_ms))).is_some_and(|(then, wall_then_ms)| {
            let expected_ms = wall_then_ms.saturating_add(now.since(then).as_millis() as i64);
            let jump_ms = wall_ms.abs_diff(expected_ms);
            if jump_ms > JUMP_MS && wall_ms > expected_ms {
                self.behind_s.set(self.behind_s.get().saturating_add(ceil_seconds(jump_ms as i64)));
            } else if jump_ms > JUMP_MS {
                // A backward jump. If the earlier time was correct, records received since then are dated too early, so
                // extend the range that a later forward jump corrects.
                let jumped_to_ms = wall_ms.saturating_sub(now.since(then).as_millis() as i64);
                self.began_s.set(self.began_s.get().min(ceil_seconds(jumped_to_ms)).max(1));
            }
            if jump_ms > JUMP_MS {
                self.jumped.set(Some(now));
            }
            // Every shard sees the same jump.
            if jump_ms > JUMP_MS && io.core() == 0 {
                tracing::warn!(
                    jump_ms,
                    "the system clock has jumped; time-based retention is suspended until the clock is stable"
                );
            }
            jump_ms <= JUMP_MS
        });
        if !is_steady {
            self.since.set(now);
        }
        if self.began_s.get() == 0 {
            self.began_s.set(ceil_seconds(wall_ms));
        }
        self.steady_for.set(steady_for);
        let required =
            if self.suspect_at_startup.get() { steady_for.max(SUSPECT_STABILITY_PERIOD) } else { steady_for };
        let is_trusted = now.since(self.since.get()) >= required;
        if is_trusted {
            self.suspect_at_startup.set(false);
            self.trusted_s.set(ceil_seconds(wall_ms));
        }
        is_trusted.then_some(wall_ms)
    }

    /// Takes the pending correction for forward jumps of the wall clock, or `None` if there is none.
    ///
    /// For a result `(since_s, by_s)`, the caller must add `by_s` seconds to every stored record arrival time from
    /// `since_s` onward. Otherwise retention would see the records as older than they are. The caller must
    /// then call [`SteadyClock::on_corrected`].
    pub(in crate::shard) fn take_correction(&self) -> Option<(u32, u32)> {
        let (since_s, by_s) = (self.began_s.get(), self.behind_s.take());
        self.began_s.set(since_s.saturating_add(by_s));
        self.correcting_s.set(by_s);
        (by_s > 0).then_some((since_s, by_s))
    }

    /// Records that the last result of [`SteadyClock::take_correction`] has been applied to every log.
    pub(in crate::shard) fn on_corrected(&self) {
        self.correcting_s.set(0);
    }

    /// Returns a wall-clock time, in milliseconds, against which no stored receive time looks older than it is. That is
    /// the current time if the clock is trusted and no correction is pending, and otherwise an earlier time.
    pub(in crate::shard) fn earliest_now_ms(&self, io: &Io) -> i64 {
        let last_trusted_ms = || io.wall_clock_ms().min((i64::from(self.trusted_s.get()) - 1) * 1000);
        let now_ms = self.trusted_now_ms(io).unwrap_or_else(last_trusted_ms);
        now_ms - self.pending_correction_ms()
    }

    /// Returns the wall-clock time, in milliseconds, without the forward jumps that the stored times do not have yet.
    pub(in crate::shard) fn uncorrected_now_ms(&self, io: &Io) -> i64 {
        self.trusted_now_ms(io);
        io.wall_clock_ms() - self.pending_correction_ms()
    }

    fn pending_correction_ms(&self) -> i64 {
        (i64::from(self.behind_s.get()) + i64::from(self.correcting_s.get())) * 1000
    }

    /// Returns the receive time, in seconds since the Unix epoch, of records that are `age_ms` old now. That time is as
    /// wrong as the clock, so the next correction includes it.
    pub(in crate::shard) fn date_back(&self, io: &Io, age_ms: u64) -> u32 {
        let received_s = ceil_seconds(io.wall_clock_ms().saturating_sub_unsigned(age_ms));
        self.began_s.update(|began_s| if began_s == 0 { received_s } else { began_s.min(received_s) });
        received_s
    }

    /// Returns true if the wall clock may be wrong: it jumped recently, or looked wrong at startup and has not been
    /// stable for long enough since.
    pub(in crate::shard) fn is_suspect(&self, io: &Io) -> bool {
        self.trusted_now_ms(io);
        let has_jumped = self.jumped.get().is_some_and(|jumped| io.now().since(jumped) < self.steady_for.get());
        has_jumped || self.suspect_at_startup.get()
    }

    /// Returns the wall-clock time in milliseconds, or `None` if the clock has jumped too recently to be trusted.
    ///
    /// The required time without a jump is the one last passed to [`SteadyClock::now_ms`]. Also returns `None` if that
    /// method has never been called.
    pub(in crate::shard) fn trusted_now_ms(&self, io: &Io) -> Option<i64> {
        self.last_sample.get()?;
        self.now_ms(io, self.steady_for.get())
    }
}
