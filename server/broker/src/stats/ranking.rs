//! Selects the topics and connections with the most recent traffic, for a report that cannot list all of them.

use std::time::Duration;

use engine_runtime::io::Instant;

/// The age at which traffic has lost all but 1/e of its weight.
const DECAY_TIME: Duration = Duration::from_secs(10);

/// A moving average of the growth of a byte counter. It is updated only when it is read, so it costs nothing otherwise.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecentRate {
    read_at: Instant,
    total: u64,
    /// `None` before the first reading.
    per_second: Option<f64>,
}

impl RecentRate {
    /// Starts with a counter that is 0 at `now`.
    pub(crate) fn new(now: Instant) -> RecentRate {
        RecentRate { read_at: now, total: 0, per_second: None }
    }

    /// Returns the bytes per second, given that the counter has reached `total`.
    pub(crate) fn read(&mut self, now: Instant, total: u64) -> f64 {
        let seconds = now.since(self.read_at).as_secs_f64().max(1e-3);
        let (latest, kept) = ((total - self.total) as f64 / seconds, (-seconds / DECAY_TIME.as_secs_f64()).exp());
        let per_second = self.per_second.map_or(latest, |before| before * kept + latest * (1.0 - kept));
        *self = RecentRate { read_at: now, total, per_second: Some(per_second) };
        per_second
    }
}

/// Keeps the `max` items with the highest scores, in memory for twice as many.
#[derive(Debug)]
pub(crate) struct Ranking<T> {
    max: usize,
    items: Vec<(f64, T)>,
    omitted: usize,
}

impl<T> Ranking<T> {
    pub(crate) fn new(max: usize) -> Ranking<T> {
        Ranking { max, items: Vec::new(), omitted: 0 }
    }

    pub(crate) fn add(&mut self, score: f64, item: T) {
        self.items.push((score, item));
        if self.items.len() > 2 * self.max {
            self.trim();
        }
    }

    /// Counts items that have lost in an earlier ranking.
    pub(crate) fn add_omitted(&mut self, count: usize) {
        self.omitted += count;
    }

    fn trim(&mut self) {
        if self.items.len() > self.max {
            self.items.select_nth_unstable_by(self.max, |one, other| other.0.total_cmp(&one.0));
            self.omitted += self.items.len() - self.max;
            self.items.truncate(self.max);
        }
    }

    /// Takes the items, highest score first, and the number of omitted ones.
    pub(crate) fn take(&mut self) -> (Vec<(f64, T)>, usize) {
        self.trim();
        self.items.sort_by(|one, other| other.0.total_cmp(&one.0));
        (std::mem::take(&mut self.items), std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_highest_scores() {
        for max in [0, 3, 200] {
            let mut ranking = Ranking::new(max);
            (0..100).map(|n| n * 37 % 100).for_each(|n| ranking.add(f64::from(n), n));
            let (kept, omitted) = ranking.take();
            assert!(kept.into_iter().map(|(_, n)| n).eq((0..100).rev().take(max)));
            assert_eq!(omitted, 100 - max.min(100));
        }
    }

    #[test]
    fn new_traffic_outranks_a_large_old_total() {
        let at = |seconds: u64| Instant(seconds * 1_000_000_000);
        let (mut old, mut new) = (RecentRate::new(at(0)), RecentRate::new(at(0)));
        assert!(old.read(at(100), 1_000_000) > new.read(at(100), 0));
        assert!(old.read(at(160), 1_000_000) < new.read(at(160), 10_000));
    }
}
