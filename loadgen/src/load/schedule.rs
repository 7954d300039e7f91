//! Computes when the load generator should send each request. The schedule is open-loop: it does not wait for
//! responses.
//!
//! Invariant: scheduled times never decrease. They depend only on the random seed, the request rate and the start time,
//! never on the broker. Requests delayed by a broker stall therefore keep their original scheduled times. Times are
//! nanoseconds on the caller's clock.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// How sends are spaced over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Arrival {
    /// Evenly spaced
    Uniform,
    /// At independent, random times
    Poisson,
    /// In bursts, separated by pauses
    Burst,
}

/// A small deterministic random number generator (SplitMix64; Steele, Lea and Flood, 2014).
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    /// Creates a generator. Each `stream` gives a different sequence for the same `seed`.
    pub(crate) fn new(seed: u64, stream: u64) -> Random {
        let mut random = Random(seed ^ stream.wrapping_mul(0xd1b5_4a32_d192_ed03));
        random.next();
        random
    }

    /// Returns 64 random bits.
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a uniformly distributed number in `(0, 1]`.
    pub(crate) fn unit(&mut self) -> f64 {
        ((self.next() >> 11) + 1) as f64 / (1u64 << 53) as f64
    }
}

/// Generates the times at which one load generator connection should send its requests.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    arrival: Arrival,
    /// Mean time from one request to the next, in ns.
    interval: f64,
    start: f64,
    /// Zero-based number of the next request to send.
    index: u64,
    burst: u64,
    /// When the next request should be sent, in nanoseconds after the schedule's start. Used only for the random
    /// intervals of [`Arrival::Poisson`].
    elapsed: f64,
    random: Random,
}

impl Schedule {
    /// Creates one connection's send schedule, with a mean of `per_second` requests per second.
    ///
    /// `connection` is `(index of this connection, number of connections)`. It staggers the schedules, so that the
    /// connections do not all send at once.
    pub(crate) fn new(
        arrival: Arrival,
        per_second: f64,
        burst: u32,
        start: u64,
        connection: (usize, usize),
        seed: u64,
    ) -> Schedule {
        assert!(per_second > 0.0, "the request rate must be positive");
        let interval = 1e9 / per_second;
        let (connection, connections) = connection;
        let burst = match arrival {
            Arrival::Burst => u64::from(burst.max(1)),
            Arrival::Uniform | Arrival::Poisson => 1,
        };
        let phase = interval * burst as f64 * connection as f64 / connections as f64;
        let mut random = Random::new(seed, connection as u64);
        let (start, elapsed) = match arrival {
            Arrival::Poisson => (start as f64, gap(&mut random, interval)),
            Arrival::Uniform | Arrival::Burst => (start as f64 + phase, 0.0),
        };
        Schedule { arrival, interval, start, index: 0, burst, elapsed, random }
    }

    /// Returns the time at which the next request should be sent, in nanoseconds.
    pub(crate) fn due(&self) -> u64 {
        let after = match self.arrival {
            Arrival::Poisson => self.elapsed,
            // Multiply instead of summing intervals, so that rounding errors do not accumulate.
            Arrival::Uniform | Arrival::Burst => (self.index / self.burst * self.burst) as f64 * self.interval,
        };
        (self.start + after) as u64
    }

    /// Advances the schedule by one request, so that `due` returns the following send time.
    pub(crate) fn advance(&mut self) {
        self.index += 1;
        if self.arrival == Arrival::Poisson {
            self.elapsed += gap(&mut self.random, self.interval);
        }
    }
}

/// Returns an exponentially distributed interval with the given mean.
fn gap(random: &mut Random, mean: f64) -> f64 {
    -random.unit().ln() * mean
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 5_000_000_000_000;

    fn times(schedule: &mut Schedule, n: usize) -> Vec<u64> {
        let mut next = || {
            let due = schedule.due();
            schedule.advance();
            due
        };
        (0..n).map(|_| next()).collect()
    }

    #[test]
    fn uniform_schedule_does_not_drift() {
        let mut schedule = Schedule::new(Arrival::Uniform, 1000.0, 1, START, (0, 1), 1);
        assert_eq!(times(&mut schedule, 3), [START, START + 1_000_000, START + 2_000_000]);
        schedule.index = 86_400_000 * 3;
        assert_eq!(schedule.due(), START + 3 * 86_400 * 1_000_000_000);
    }

    #[test]
    fn connections_are_staggered() {
        let first = |connection| Schedule::new(Arrival::Uniform, 1000.0, 1, START, (connection, 4), 1).due();
        assert_eq!([0, 1, 2, 3].map(first), [0, 250_000, 500_000, 750_000].map(|after| START + after));
    }

    #[test]
    fn a_burst_is_due_at_once_and_keeps_the_rate() {
        let mut schedule = Schedule::new(Arrival::Burst, 1000.0, 3, START, (0, 1), 1);
        let after: Vec<u64> = times(&mut schedule, 7).into_iter().map(|time| (time - START) / 1_000_000).collect();
        assert_eq!(after, [0, 0, 0, 3, 3, 3, 6]);
    }

    #[test]
    fn poisson_gaps_are_exponential_and_reproducible() {
        let schedule = |seed| Schedule::new(Arrival::Poisson, 1e6, 1, START, (0, 1), seed);
        let due = times(&mut schedule(9), 100_000);
        assert!(due.is_sorted());
        let mean = (due[due.len() - 1] - START) as f64 / due.len() as f64;
        assert!((980.0..1020.0).contains(&mean), "mean gap {mean} ns instead of 1000");
        // In an exponential distribution, 1 - 1/e of the gaps are below the mean. With even spacing it would be none or
        // all.
        let short = due.windows(2).filter(|pair| pair[1] - pair[0] < 1000).count() as f64 / due.len() as f64;
        assert!((0.62..0.645).contains(&short), "{short} of the gaps are short");
        assert_eq!(due, times(&mut schedule(9), 100_000));
        assert_ne!(due[..10], times(&mut schedule(10), 10));
    }
}
