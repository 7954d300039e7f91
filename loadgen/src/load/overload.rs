//! Distinguishes a rate that cannot be sustained from a temporary stall.

/// A backlog of this many milliseconds is never an overload.
const TOLERANCE_MS: f64 = 250.0;

/// The backlog of the producers or the consumers over time, without the part that an interruption explains.
///
/// A failover or a stall adds its duration to the backlog, and says nothing about capacity. Only the longest stall since
/// the backlog was last cleared is excused, because a broker that stalls again and again does not sustain the rate.
#[derive(Default)]
pub(super) struct Backlog {
    unexplained_ms: Vec<f64>,
    last_ms: f64,
    records: u64,
    progress_at_s: f64,
    longest_stall_s: f64,
    /// The total duration of failovers when the backlog was last cleared.
    earlier_failovers_s: f64,
}

impl Backlog {
    /// Notes that `records` have been completed at `now_s`. Call it much more often than [`Backlog::sample`].
    ///
    /// The time before `throttled_until_s` is no stall, because a quota limits the capacity.
    pub(super) fn observe(&mut self, now_s: f64, records: u64, throttled_until_s: f64) {
        self.longest_stall_s = self.longest_stall_s.max(now_s - self.progress_at_s.max(throttled_until_s));
        if std::mem::replace(&mut self.records, records) != records {
            self.progress_at_s = now_s;
        }
    }

    /// Adds a sample. `failovers_s` is the total duration of all failovers so far.
    pub(super) fn sample(&mut self, backlog_ms: f64, failovers_s: f64) {
        let interrupted_s = self.longest_stall_s.max(failovers_s - self.earlier_failovers_s);
        self.unexplained_ms.push(backlog_ms - interrupted_s * 1e3);
        self.last_ms = backlog_ms;
        if backlog_ms <= TOLERANCE_MS / 5.0 {
            (self.longest_stall_s, self.earlier_failovers_s) = (0.0, failovers_s);
        }
    }

    /// Returns the last backlog in milliseconds if the rate is not sustained.
    pub(super) fn overload_ms(&self) -> Option<f64> {
        keeps_growing(&self.unexplained_ms).then_some(self.last_ms)
    }
}

/// Returns true if a backlog, sampled at equal intervals, keeps growing. All of these must hold:
/// - The backlog exceeds the tolerance at the end.
/// - It was never cleared in the last third of the samples.
/// - It has grown both since the middle and within that third.
pub(super) fn keeps_growing(backlog_ms: &[f64]) -> bool {
    let Some(&last) = backlog_ms.last() else { return false };
    let (middle, last_third) = (backlog_ms[(backlog_ms.len() - 1) / 2], &backlog_ms[(backlog_ms.len() - 1) * 2 / 3..]);
    last > TOLERANCE_MS
        && last_third.iter().all(|&backlog| backlog > TOLERANCE_MS / 5.0)
        && (backlog_ms.len() == 1 || last - middle > TOLERANCE_MS / 2.0 && last > last_third[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_backlog_is_distinguished_from_a_stall() {
        assert!(keeps_growing(&[100.0, 200.0, 300.0, 400.0, 500.0]));
        assert!(keeps_growing(&[1000.0]), "a short run that is a second behind");
        assert!(keeps_growing(&[2200.0, 2400.0, 2600.0, 2800.0]), "the backlog began during warm-up");
        assert!(!keeps_growing(&[900.0, 910.0, 905.0, 915.0, 910.0]), "a constant lag is not growth");
        assert!(!keeps_growing(&[0.0, 3000.0, 2000.0, 1000.0, 500.0]), "the run is recovering from a stall");
        assert!(!keeps_growing(&[0.0, 0.0, 0.0, 0.0, 0.0, 250.0, 500.0]), "a stall at the very end");
        assert!(!keeps_growing(&[0.0, 60.0, 120.0, 200.0]), "a small lag is tolerated");
        assert!(!keeps_growing(&[]));
    }

    /// Simulates 10 s at 1,000 records/s. `capacity` gives the records that the broker takes in the 25 ms up to a time.
    fn is_overload(capacity: impl Fn(f64) -> u64, failovers_s: impl Fn(f64) -> f64) -> bool {
        let (mut backlog, mut records) = (Backlog::default(), 0);
        for step in 1..=400 {
            let now_s = step as f64 / 40.0;
            records = (records + capacity(now_s)).min(step * 25);
            backlog.observe(now_s, records, 0.0);
            if step % 10 == 0 {
                backlog.sample((step * 25 - records) as f64, failovers_s(now_s));
            }
        }
        backlog.overload_ms().is_some()
    }

    #[test]
    fn interruption_excuses_only_its_own_duration() {
        assert!(!is_overload(|now_s| if now_s < 5.5 { 100 } else { 0 }, |_| 0.0), "a stall until the end");
        let since_six = |now_s: f64| (now_s - 6.0).max(0.0);
        assert!(!is_overload(|now_s| if now_s < 6.0 { 100 } else { 15 }, since_six), "one leader is down");
        assert!(is_overload(|_| 6, |now_s| since_six(now_s).min(0.3)), "a failover during an overload");
        assert!(is_overload(|now_s| if now_s.fract() == 0.0 { 300 } else { 0 }, |_| 0.0), "repeated stalls");
    }
}
