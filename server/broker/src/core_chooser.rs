//! Chooses the core for each new connection. This module does no I/O.
//!
//! The cores take turns, so that a burst of connections is spread evenly before any of them has caused load. Each round
//! of turns begins at another core, by the golden ratio. A client that opens a heavy connection after a fixed number of
//! light ones therefore does not hit one core every time.
//!
//! The core whose turn it is competes with a random one, which wins if it is clearly less busy. Comparing only two
//! cores keeps a burst from following one outdated measurement (Mitzenmacher, "The Power of Two Choices in Randomized
//! Load Balancing").

use std::sync::Arc;

use engine::node::connection_turns;
use engine_runtime::stats::CoreStats;

/// The difference in the share of busy time from which the less busy core wins.
const MIN_ADVANTAGE: f64 = 0.1;
/// 2^32 divided by the golden ratio.
const GOLDEN_STEP: u32 = 0x9E37_79B9;

#[derive(Debug, Default, Clone, Copy)]
struct CoreLoad {
    /// The share of the recent time in which the core was busy.
    busy: f64,
    connections: usize,
    /// The core's CPU time and clock at the last sample, in nanoseconds.
    sampled: (u64, u64),
}

/// The turns and the recent load of a node's serving cores.
pub(crate) struct CoreChooser {
    /// The cores of one round.
    turns: Vec<usize>,
    taken_turns: usize,
    loads: Vec<CoreLoad>,
    max_connections: usize,
}

impl CoreChooser {
    /// The first `shards` of the `cores` own partitions. A core with `max_connections` gets no more while another has
    /// fewer.
    pub(crate) fn new(shards: usize, cores: usize, max_connections: usize) -> CoreChooser {
        let turns = connection_turns(shards, cores);
        CoreChooser { turns, taken_turns: 0, loads: vec![CoreLoad::default(); cores], max_connections }
    }

    /// Updates the loads from the statistics of the cores, which each core refreshes once per second.
    pub(crate) fn sample(&mut self, cores: &[Arc<CoreStats>]) {
        for (load, stats) in self.loads.iter_mut().zip(cores) {
            let (busy_ns, at_ns) = load.sampled;
            load.sampled = (stats.busy_ns.get(), stats.heartbeat_ns.get());
            if load.sampled.1 > at_ns {
                load.busy = load.sampled.0.saturating_sub(busy_ns) as f64 / (load.sampled.1 - at_ns) as f64;
                load.connections = stats.connections.open.get() as usize;
            }
        }
    }

    /// Returns the core for the next connection.
    pub(crate) fn choose(&mut self, random: u64) -> usize {
        let count = self.turns.len();
        let round = (self.taken_turns / count) as u32;
        let offset = (u64::from(round.wrapping_mul(GOLDEN_STEP)) * count as u64) >> 32;
        let due = self.turns[(self.taken_turns + offset as usize) % count];
        self.taken_turns += 1;
        let other = random as usize % self.loads.len();
        let mut core = if self.loads[other].busy + MIN_ADVANTAGE <= self.loads[due].busy { other } else { due };
        if self.loads[core].connections >= self.max_connections {
            core = (0..self.loads.len()).min_by_key(|core| self.loads[*core].connections).unwrap_or(core);
        }
        self.loads[core].connections += 1;
        core
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(chooser: &mut CoreChooser, connections: usize, is_counted: impl Fn(usize) -> bool) -> Vec<usize> {
        let random = |number: usize| u64::from(crc32c::crc32c(&number.to_le_bytes()).wrapping_mul(GOLDEN_STEP) >> 8);
        let mut counts = vec![0; chooser.loads.len()];
        (0..connections).for_each(|number| counts[chooser.choose(random(number))] += usize::from(is_counted(number)));
        counts
    }

    #[test]
    fn periodic_heavy_connections_of_a_burst_are_spread() {
        for period in [4, 8, 16] {
            for heavy in [8, 20, 64] {
                let counts = counts(&mut CoreChooser::new(8, 8, 1_000), period * heavy, |it| it % period == 0);
                assert!(counts.iter().all(|count| count * 8 <= 2 * heavy), "every {period}th: {counts:?}");
            }
        }
        assert_eq!(counts(&mut CoreChooser::new(8, 8, 1_000), 80, |_| true), [10; 8]);
    }

    #[test]
    fn a_busy_core_gets_few_connections_and_an_idle_one_not_all() {
        let mut chooser = CoreChooser::new(8, 8, 1_000);
        chooser.loads.iter_mut().zip([0.9, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.0]).for_each(|(it, busy)| it.busy = busy);
        let counts = counts(&mut chooser, 800, |_| true);
        assert!(counts[0] < 25 && (150..250).contains(&counts[7]), "{counts:?}");
    }

    #[test]
    fn shards_get_connections_last() {
        assert_eq!(counts(&mut CoreChooser::new(2, 4, 10), 20, |_| true), [0, 0, 10, 10]);
        assert_eq!(counts(&mut CoreChooser::new(2, 4, 10), 30, |_| true), [5, 5, 10, 10]);
        assert_eq!(counts(&mut CoreChooser::new(3, 4, 100), 50, |_| true), [10, 10, 10, 20]);
    }
}
