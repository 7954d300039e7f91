//! Delays the log start offset of a copy until a round has released it (M6).
//!
//! An application may delete its input as soon as it has committed it, as Kafka Streams does. If the copy followed at
//! once, a failover could leave the group before the log start, with neither that input nor its output. A restored
//! source may also delete records by an outdated retention (M26).

use std::time::Duration;

use engine_runtime::io::Instant;

/// How long a log start offset of the source waits for a round.
const MAX_HOLD: Duration = Duration::from_mins(30);

#[derive(Debug, Default)]
pub(super) struct StartHold {
    /// The oldest start that still waits, and since when.
    waiting: Option<(i64, Instant)>,
    /// The last start that has waited for [`MAX_HOLD`].
    expired: i64,
}

impl StartHold {
    /// Starts the time limit again.
    pub(super) fn restart(&mut self) {
        self.waiting = None;
    }

    /// Returns how far the log start may advance, if the source's is `wanted` and no group needs those below
    /// `released`.
    pub(super) fn allowed_start(&mut self, now: Instant, wanted: i64, released: i64) -> i64 {
        if let Some((start, _)) =
            self.waiting.take_if(|(start, since)| *start <= released || now.since(*since) >= MAX_HOLD)
        {
            self.expired = start;
        }
        let allowed = wanted.min(released.max(self.expired));
        if allowed < wanted {
            self.waiting.get_or_insert((wanted, now));
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_for_a_round_or_for_the_time_limit() {
        let mut hold = StartHold::default();
        let began = Instant::default();
        assert_eq!(hold.allowed_start(began, 30, 0), 0);
        assert_eq!(hold.allowed_start(began, 40, 35), 35);
        assert_eq!(hold.allowed_start(began + MAX_HOLD / 2, 50, 35), 35);
        assert_eq!(hold.allowed_start(began + MAX_HOLD, 60, 35), 40);
        assert_eq!(hold.allowed_start(began + 2 * MAX_HOLD, 70, 35), 60);
        hold.restart();
        assert_eq!(hold.allowed_start(began + 3 * MAX_HOLD, 80, 35), 60);
    }
}
