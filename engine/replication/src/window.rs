//! The window that limits the old bytes that are on their way to one broker.
//!
//! A backlog is sent in *pieces*. The time from sending a piece to its acknowledgement covers a round trip, a flush and
//! the queues between. The shortest such time is taken for the first two. The window grows while the rest is below the
//! allowed delay, and shrinks otherwise, as in LEDBAT (RFC 6817). Several leaders therefore share one broker without
//! knowing of each other. Two pieces of any size always fit, so that one can be read while the other is flushed.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_runtime::io::Instant;

const MIN_PIECE_BYTES: usize = 64 << 10;
const MAX_PIECE_BYTES: usize = 512 << 10;
const MIN_PIECES: usize = 2;
const INITIAL_BYTES: usize = 512 << 10;
const MAX_BYTES: usize = 256 << 20;
/// A piece stops counting after this long, because its read may hang or its acknowledgement may never come.
const PIECE_TIMEOUT: Duration = Duration::from_secs(1);
/// After this long without an acknowledgement, the measurements are taken to be outdated.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pieces that a broker has not acknowledged. The caller numbers them in ascending order.
#[derive(Debug)]
pub struct CatchUpWindow {
    max_bytes: usize,
    used_bytes: usize,
    /// The size and the start of each piece.
    pieces: BTreeMap<u64, (usize, Instant)>,
    min_latency: Duration,
    acknowledged_at: Instant,
}

impl Default for CatchUpWindow {
    fn default() -> CatchUpWindow {
        CatchUpWindow {
            max_bytes: INITIAL_BYTES,
            used_bytes: 0,
            pieces: BTreeMap::new(),
            min_latency: Duration::MAX,
            acknowledged_at: Instant::default(),
        }
    }
}

impl CatchUpWindow {
    /// Returns the size that a piece should have.
    pub fn piece_bytes(&self) -> usize {
        (self.max_bytes / 4).clamp(MIN_PIECE_BYTES, MAX_PIECE_BYTES)
    }

    /// Returns true if the window is so small that its own bytes are unlikely to be the cause of a delay.
    pub fn is_narrow(&self) -> bool {
        self.piece_bytes() == MIN_PIECE_BYTES
    }

    /// Adds a piece of [`CatchUpWindow::piece_bytes`] if there is space, and returns whether there was.
    pub fn try_add(&mut self, now: Instant, number: u64) -> bool {
        while let Some((&oldest, (_, since))) = self.pieces.first_key_value()
            && now.since(*since) >= PIECE_TIMEOUT
        {
            self.remove(oldest);
        }
        if now.since(self.acknowledged_at) > IDLE_TIMEOUT {
            self.max_bytes = INITIAL_BYTES;
            self.min_latency = Duration::MAX;
        }
        let has_space = self.pieces.len() < MIN_PIECES || self.used_bytes < self.max_bytes;
        if has_space {
            self.resize(now, number, self.piece_bytes());
        }
        has_space
    }

    /// Sets the size of a piece, and restarts its timeout.
    pub fn resize(&mut self, now: Instant, number: u64, bytes: usize) {
        self.remove(number);
        self.used_bytes += bytes;
        self.pieces.insert(number, (bytes, now));
    }

    /// Frees the space of a piece, unless it has timed out.
    pub fn remove(&mut self, number: u64) {
        self.used_bytes -= self.pieces.remove(&number).map_or(0, |(bytes, _)| bytes);
    }

    /// Adapts the window to a piece of `bytes` that took `latency`, of which `max_delay` may be spent in queues. In one
    /// round trip, the window at most doubles or halves.
    pub fn on_acknowledged(&mut self, now: Instant, bytes: usize, latency: Duration, max_delay: Duration) {
        self.acknowledged_at = now;
        self.min_latency = self.min_latency.min(latency);
        let max_gain = if 2 * self.used_bytes >= self.max_bytes { 1.0 } else { 0.0 };
        let gain = ((self.min_latency + max_delay).div_duration_f64(latency) - 1.0).clamp(-0.5, max_gain);
        let resized = self.max_bytes as f64 + gain * bytes as f64;
        self.max_bytes = (resized as usize).clamp(MIN_PIECES * MIN_PIECE_BYTES, MAX_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Copies for ten seconds from `leaders` through one queue of `rate` bytes per second, which stalls in the third
    /// second. Returns the share of the rate that the last five seconds used, and their longest queueing delay.
    fn copy(leaders: usize, rate: f64, round_trip: Duration) -> (f64, Duration) {
        let mut windows = Vec::from_iter((0..leaders).map(|_| CatchUpWindow::default()));
        let mut in_flight = VecDeque::<(Instant, Instant, usize, u64, usize)>::new();
        let mut busy_until = Instant::default();
        let mut number = 0;
        let mut copied = 0;
        let mut max_delay = Duration::ZERO;
        for ms in 0..10_000 {
            let now = Instant::default() + Duration::from_millis(ms);
            match ms {
                2_000 => busy_until = now + Duration::from_millis(1_500),
                5_000 => (copied, max_delay) = Default::default(),
                _ => max_delay = max_delay.max(busy_until.since(now)),
            }
            for (leader, window) in windows.iter_mut().enumerate() {
                while window.try_add(now, number) {
                    let bytes = window.piece_bytes();
                    busy_until = busy_until.max(now) + Duration::from_secs_f64(bytes as f64 / rate);
                    in_flight.push_back((busy_until + round_trip, now, leader, number, bytes));
                    number += 1;
                }
            }
            while let Some((_, sent, leader, number, bytes)) = in_flight.pop_front_if(|it| it.0 <= now) {
                windows[leader].on_acknowledged(now, bytes, now.since(sent), Duration::from_millis(20));
                windows[leader].remove(number);
                copied += bytes;
            }
        }
        (copied as f64 / (5.0 * rate), max_delay)
    }

    #[test]
    fn a_copy_uses_the_bandwidth_with_a_short_queue_also_after_a_stall() {
        for (leaders, rate, round_trip_ms) in [(1, 25e6, 1), (2, 25e6, 1), (1, 25e6, 30), (5, 1e9, 30)] {
            let (share, delay) = copy(leaders, rate, Duration::from_millis(round_trip_ms));
            assert!(share > 0.9 && delay < Duration::from_millis(55), "{leaders} at {rate}: {share}, {delay:?}");
        }
    }
}
