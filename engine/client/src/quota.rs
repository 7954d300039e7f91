//! Fits a client's fetches into a broker's quota, whose size the broker does not reveal.
//!
//! A broker measures `consumer_byte_rate` over about ten seconds. If a response would exceed the rest of that window,
//! it sends a throttle time in place of the records. Waiting does not help a fetch that is larger than the part of the
//! window that other connections leave free. The client must therefore ask for less after every throttle.

use std::time::Duration;

/// The least bytes that a throttled client asks for. The broker sends at least one batch anyway.
const MIN_BYTES: usize = 4 << 10;
const INITIAL_BYTES: usize = 256 << 10;

/// The most bytes that the next Fetch should ask for. Each broker has its own quota, so an unthrottled broker must not
/// raise the limit of a throttled one.
#[derive(Debug, Clone, Copy)]
pub struct QuotaLimit(usize);

impl Default for QuotaLimit {
    fn default() -> QuotaLimit {
        QuotaLimit(INITIAL_BYTES)
    }
}

impl QuotaLimit {
    /// Returns the limit in bytes.
    pub fn bytes(self) -> usize {
        self.0
    }

    /// Notes the response to a Fetch for `asked` bytes. It has `received` bytes, and the throttle time `throttle`.
    pub fn on_response(&mut self, asked: usize, received: usize, throttle: Duration) {
        self.0 = if throttle.is_zero() { self.0.max(2 * received) } else { (asked / 4).max(MIN_BYTES) };
    }
}
