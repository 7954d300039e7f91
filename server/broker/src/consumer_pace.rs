//! The history of a connection's fetches: the rate at which the client receives records, whether it has a
//! backlog, and how long it has waited for memory. [`crate::record_memory`] sizes and orders the reads by that.
//!
//! The time of a socket write says little, because the socket's buffer takes the first response of the slowest client
//! at once. A response therefore counts as taken when the client's next fetch arrives.

use std::cell::Cell;
use std::time::Duration;

use engine_runtime::io::Instant;
use engine_runtime::memory::{MemoryBudget, Place};

use crate::limits;

/// The shortest time that is assumed for a response.
const MIN_DELIVERY_TIME: Duration = Duration::from_micros(100);
/// A client is trusted with at most this multiple of its last response. It can send a fetch without having read a
/// response that fits into the socket buffers.
const MAX_GROWTH: usize = 8;
/// A slow consumer with a backlog pauses between two limited reads for up to this multiple of its last response's time.
/// Its link would otherwise be shared by so many responses that the large ones time out.
const MAX_REST_FACTOR: u64 = 32;
/// The pause after a limited read that found only large batches, unless the consumer has already waited for longer.
const MIN_FAILED_READ_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two limited reads.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// A consumer's wait for memory. It lasts until a fetch gets records, or finds that there are none.
#[derive(Clone, Copy)]
struct MemoryWait {
    place: Place,
    since: Instant,
}

/// The fetch history of one connection.
#[derive(Default)]
pub struct ConsumerPace {
    /// The time and the record bytes of the response that the client has yet to follow with a fetch.
    sent: Cell<Option<(Instant, usize)>>,
    /// The record bytes of the last response that has shown the client's rate; 0 before the first.
    taken_bytes: Cell<usize>,
    /// The time that the client needed for that response.
    took: Cell<Duration>,
    is_caught_up: Cell<bool>,
    next_limited_read: Cell<Instant>,
    /// Until this time, a limited read is kept only if it leaves no backlog.
    rest_until: Cell<Instant>,
    wait: Cell<Option<MemoryWait>>,
}

impl ConsumerPace {
    /// Records the arrival of a fetch. One that `is_pipelined` did not wait for the previous response, and so does not
    /// show that the client has read it.
    pub fn on_fetch(&self, now: Instant, is_pipelined: bool) {
        let Some((sent_at, bytes)) = self.sent.take() else { return };
        if is_pipelined {
            return;
        }
        let took = now.since(sent_at).max(MIN_DELIVERY_TIME);
        // A small response cannot show a high rate, so it does not refute one.
        let stays_prompt = self.is_prompt() && bytes < limits::FETCH_BATCH_BYTES && took <= limits::PROMPT_TIME;
        if !stays_prompt {
            self.took.set(took);
            self.taken_bytes.set(bytes);
        }
        let must_rest = !self.is_caught_up() && self.prompt_bytes() < limits::SMALL_RESPONSE;
        // The factor varies, or the consumers that began together would all pause together, and leave their link idle.
        let factor = if must_rest { 1 + took.as_micros() as u64 % MAX_REST_FACTOR } else { 0 };
        self.rest_until.set(now + (took * factor as u32).min(MAX_PAUSE));
        self.next_limited_read.set(now);
    }

    /// Records a response with `bytes` of records, which must not be 0.
    pub fn on_records(&self, now: Instant, bytes: usize, has_backlog: bool) {
        self.sent.set(Some((now, bytes)));
        self.is_caught_up.set(!has_backlog);
        self.next_limited_read.set(if has_backlog { now + MAX_PAUSE } else { now });
        self.wait.set(None);
    }

    /// Records that the consumer has no records to read.
    pub fn on_end_of_log(&self) {
        self.is_caught_up.set(true);
        self.next_limited_read.take();
        self.rest_until.take();
        self.wait.set(None);
    }

    /// Records that a limited read was wasted.
    pub fn on_failed_read(&self, now: Instant) {
        let pause = self.waited(now).clamp(MIN_FAILED_READ_PAUSE, MAX_PAUSE);
        self.next_limited_read.set(if self.is_resting(now) { self.rest_until.get() } else { now + pause });
    }

    /// Returns true during the pause of a slow consumer with a backlog, which `MAX_REST_FACTOR` bounds.
    pub fn is_resting(&self, now: Instant) -> bool {
        now < self.rest_until.get()
    }

    /// Returns the bytes that the client can be expected to take within `time`.
    pub fn bytes_within(&self, time: Duration) -> usize {
        self.taken_bytes.get() * time.as_micros() as usize / (self.took.get().as_micros() as usize).max(1)
    }

    /// Returns the bytes that the client can be trusted to take within [`limits::PROMPT_TIME`].
    pub fn prompt_bytes(&self) -> usize {
        self.bytes_within(limits::PROMPT_TIME).min(MAX_GROWTH * self.taken_bytes.get())
    }

    /// Returns true if the client promptly takes a batch of the default maximum size.
    pub fn is_prompt(&self) -> bool {
        self.prompt_bytes() >= limits::FETCH_BATCH_BYTES
    }

    /// Returns true if the client has taken records, and has not waited for memory since.
    pub fn has_had_turn(&self) -> bool {
        !self.took.get().is_zero() && self.wait.get().is_none()
    }

    /// Returns false if the client was late with the fetch after its last records, however few they were.
    pub fn is_responsive(&self) -> bool {
        self.took.get() <= limits::PROMPT_TIME
    }

    /// Returns true if the consumer's last fetch reached the end of its partitions.
    pub fn is_caught_up(&self) -> bool {
        self.is_caught_up.get()
    }

    /// Returns the earliest time of the consumer's next limited read.
    pub fn next_limited_read(&self) -> Instant {
        self.next_limited_read.get()
    }

    /// Returns the consumer's place in the queues for memory. Its later fetches get the same place until one is served.
    pub fn place(&self, budget: &MemoryBudget, now: Instant) -> Place {
        let wait = self.wait.get().unwrap_or_else(|| MemoryWait { place: budget.next_place(), since: now });
        self.wait.set(Some(wait));
        wait.place
    }

    /// Returns for how long the consumer has been waiting for memory.
    pub fn waited(&self, now: Instant) -> Duration {
        self.wait.get().map_or(Duration::ZERO, |wait| now.since(wait.since))
    }
}
