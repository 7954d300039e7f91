//! The pause between the attempts at one piece of work on the store (TS28).

use std::time::Duration;

use engine_runtime::io::{Instant, Io};

const MIN_DELAY: Duration = Duration::from_millis(250);

/// An exponential back-off with jitter. Each piece of work has its own, so a refused request delays no other work.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backoff {
    delay: Duration,
    /// The time of the next attempt.
    pub until: Instant,
}

impl Backoff {
    /// The longest delay of work for which a client waits.
    pub(crate) const MAX_FOR_CLIENTS: Duration = Duration::from_secs(4);
    /// The longest delay of background work.
    pub(crate) const MAX_IN_BACKGROUND: Duration = Duration::from_secs(30);

    /// Doubles the delay, up to `max_delay`, after an attempt has failed.
    pub(crate) fn extend(&mut self, io: &Io, max_delay: Duration) {
        self.delay = (self.delay * 2).clamp(MIN_DELAY, max_delay);
        self.until = io.now() + (self.delay / 2 + self.delay / 2_000 * (io.random_u64() % 1_000) as u32);
    }
}
