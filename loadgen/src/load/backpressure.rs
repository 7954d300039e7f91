//! Holds the producers of a closed loop back while their consumers are behind.
//!
//! The backlog of a topic is the number of readable records that its slowest subscription has not received. It may be
//! as large as that subscription reads in [`Window::max_lag`], at its recent rate. Records in flight do not count,
//! because a slow acknowledgement would otherwise shrink the window again and again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use engine_runtime::io::Instant;

use super::verify::Subscription;

/// The consumers' rate is their mean over this many times [`Window::max_lag`], since responses arrive in bursts.
const RATE_PERIOD_FACTOR: u32 = 4;

/// The limit on the backlog of one topic. Its producers read the limit, and a [`Regulator`] moves it.
pub(crate) struct Window {
    subscriptions: Vec<Arc<Subscription>>,
    max_lag: Duration,
    /// The backlog that is allowed at any rate.
    min_records: u64,
    /// The records that are acknowledged, and committed if they belong to a transaction.
    readable: AtomicU64,
    max_readable: AtomicU64,
}

impl Window {
    pub(crate) fn new(subscriptions: Vec<Arc<Subscription>>, max_lag: Duration, min_records: u64) -> Window {
        Window { subscriptions, max_lag, min_records, readable: 0.into(), max_readable: min_records.into() }
    }

    pub(super) fn add_readable(&self, records: u64) {
        self.readable.fetch_add(records, Relaxed);
    }

    /// Returns true if new batches must wait.
    pub(super) fn is_full(&self) -> bool {
        self.readable.load(Relaxed) >= self.max_readable.load(Relaxed)
    }

    /// Ends all waiting, until a regulator moves the limit again.
    pub(super) fn open(&self) {
        self.max_readable.store(u64::MAX, Relaxed);
    }
}

pub(super) struct Regulator<'a> {
    window: &'a Window,
    /// Times, each with the records that the slowest subscription had received. Never empty.
    history: VecDeque<(Instant, u64)>,
    /// The latest time at which the window had space, or the slowest subscription received a record.
    moved_at: Instant,
}

impl<'a> Regulator<'a> {
    pub(super) fn new(window: &'a Window, start: Instant) -> Regulator<'a> {
        Regulator { window, history: [(start, 0)].into(), moved_at: start }
    }

    /// Moves the limit. Returns true if the producers had reached the previous one.
    pub(super) fn update(&mut self, now: Instant) -> bool {
        let consumed = self.window.subscriptions.iter().map(|it| it.consumed.load(Relaxed)).min();
        self.update_with(now, consumed.unwrap_or(0))
    }

    fn update_with(&mut self, now: Instant, consumed: u64) -> bool {
        let Window { max_lag, min_records, max_readable, .. } = self.window;
        let was_full = self.window.is_full();
        if !was_full || self.history.back().is_some_and(|(_, before)| consumed > *before) {
            self.moved_at = now;
        }
        while self.history.get(1).is_some_and(|(at, _)| now.since(*at) >= *max_lag * RATE_PERIOD_FACTOR) {
            self.history.pop_front();
        }
        let (since, before) = self.history[0];
        self.history.push_back((now, consumed));
        let period = now.since(since).max(*max_lag);
        let backlog = ((consumed - before) as f64 * max_lag.div_duration_f64(period)) as u64;
        max_readable.store(consumed + backlog.max(*min_records), Relaxed);
        was_full
    }

    /// Returns since when the producers wait for a subscription that receives nothing, if that exceeds the allowed lag.
    pub(super) fn stalled_since(&self, now: Instant) -> Option<Instant> {
        Some(self.moved_at).filter(|since| now.since(*since) > self.window.max_lag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(25);

    /// Simulates 10 s, with each side's records per step. Returns the consumed records and the backlog.
    fn simulate(producers: u64, consumers: impl Fn(u32) -> u64) -> (u64, u64) {
        let window = Window::new(Vec::new(), Duration::from_millis(500), 10);
        let mut regulator = Regulator::new(&window, Instant(0));
        let mut consumed = 0;
        for step in 1..=400 {
            for _ in 0..producers {
                window.add_readable(u64::from(!window.is_full()));
            }
            consumed = window.readable.load(Relaxed).min(consumed + consumers(step));
            regulator.update_with(Instant(0) + STEP * step, consumed);
        }
        (consumed, window.readable.load(Relaxed) - consumed)
    }

    #[test]
    fn slow_consumers_stay_busy_and_within_the_lag() {
        let (consumed, backlog) = simulate(2000, |_| 100);
        assert!(consumed > 39_000 && backlog <= 2000, "{consumed} consumed, {backlog} behind");
    }

    #[test]
    fn fast_consumers_hold_no_producer_back_even_after_a_stall() {
        assert!(simulate(100, |_| 1000).0 > 39_000);
        assert!(simulate(100, |step| if (100..200).contains(&step) { 0 } else { 1000 }).0 > 29_000);
    }
}
