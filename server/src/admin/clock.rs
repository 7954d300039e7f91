//! The clocks of the operator tools, which run outside the broker's cores and so have no `Io`.
#![expect(clippy::disallowed_methods, reason = "the admin client blocks its own thread")]

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Returns the monotonic time.
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn wall_clock_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// Blocks the calling thread.
pub(crate) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

/// Exponential backoff between attempts, until a deadline.
pub(crate) struct Backoff {
    deadline: Instant,
    delay: Duration,
    is_extended: bool,
}

impl Backoff {
    const FIRST_DELAY: Duration = Duration::from_millis(20);
    const MAX_DELAY: Duration = Duration::from_millis(500);

    pub(crate) fn new(timeout: Duration) -> Backoff {
        Backoff { deadline: now() + timeout, delay: Backoff::FIRST_DELAY, is_extended: false }
    }

    /// Moves the deadline to `timeout` from now. Further calls have no effect.
    pub(crate) fn extend_once(&mut self, timeout: Duration) {
        if !std::mem::replace(&mut self.is_extended, true) {
            self.deadline = now() + timeout;
        }
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Sleeps before the next attempt. Returns false at once if too little time is left for another attempt.
    pub(crate) fn wait(&mut self) -> bool {
        if now() + 2 * self.delay >= self.deadline {
            return false;
        }
        sleep(self.delay);
        self.delay = (2 * self.delay).min(Backoff::MAX_DELAY);
        true
    }
}
