//! The memory for the records of a Fetch or ShareFetch, from before they are read until the response is written.
//!
//! A client releases that memory at its own speed, so the class of a read depends on the [`ConsumerPace`]. A fetch gets
//! the first of these that is free:
//!
//! 1. A part of `Responses`, if the client has shown that it takes that much within [`limits::PROMPT_TIME`].
//! 2. A part of `ResponsesSlow`. Slow, stalled and new connections take turns at this class.
//! 3. One batch in `Responses`, while half of that class is free. An eighth is enough for a consumer that was caught up
//!    and has not been slow.
//! 4. A *limited read*, in `Responses` or else in `ResponsesSmall`. It has the size of a small response, or what the
//!    client takes promptly, and skips a larger first batch. It serves a consumer with few new records, and lets a
//!    new one show its speed.
//!
//! Invariants:
//! - A read starts only after memory is reserved for the requested size. Only a limited read reserves less than one
//!   batch of the default maximum size.
//! - A fetch waits for memory only if it has records to read. If it times out, the connection's next fetch takes its
//!   place in the queue.

use std::time::Duration;

use engine_runtime::io::{Instant, Io};
use engine_runtime::memory::{Class, MemoryBudget, Reservation};

use crate::consumer_pace::ConsumerPace;
use crate::limits;
use crate::request::Response;

/// Only a limited read reserves less than this size.
const MIN_READ_BYTES: usize = limits::FETCH_BATCH_BYTES;

/// One read for a fetch may reserve `1 / FAIR_SHARE_DIVISOR` of the memory that is free in its class. The rest is left
/// for other fetches.
const FAIR_SHARE_DIVISOR: usize = 4;

/// Beside other slow consumers, a response is sized to take this long, which is well below the clients' timeouts.
const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(10);

/// While slow consumers hold more than this many bytes of a core, [`SLOW_RESPONSE_TIME`] may shorten a response below
/// [`MIN_READ_BYTES`]. With ample memory, so many responses could otherwise share one link that all of them time out.
const CROWDED_SLOW_BYTES: usize = 4 << 20;

/// How often a fetch that waits for one class tries the others.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The size of a read for which memory is reserved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadLimit {
    /// The most bytes of records.
    pub max_bytes: usize,
    /// True if the first batch may exceed `max_bytes`.
    pub min_one_batch: bool,
}

/// The memory reserved for the records of one fetch response.
pub struct RecordMemory<'a> {
    budget: &'a MemoryBudget,
    pace: &'a ConsumerPace,
    held: Reservation,
    /// Bytes of memory that the fetch failed to reserve for its records and must wait for; 0 if it need not wait.
    shortfall: usize,
    /// Bytes of memory reserved in advance for the fetch's next read of records. A fetch that has waited for memory
    /// records the granted amount here.
    prepaid: usize,
    /// True if the latest reservation was for a limited read.
    is_limited: bool,
}

impl<'a> RecordMemory<'a> {
    /// Creates the memory accounting for the records of one fetch, with nothing reserved yet.
    pub fn new(budget: &'a MemoryBudget, pace: &'a ConsumerPace) -> RecordMemory<'a> {
        let held = budget.empty_reservation(Class::Responses);
        RecordMemory { budget, pace, held, shortfall: 0, prepaid: 0, is_limited: false }
    }

    /// Reserves memory for a read of up to `wanted` bytes from `shards` shards. Without memory, the limit is 0 bytes.
    /// Call [`RecordMemory::review_read`] after the read.
    pub fn reserve_read(&mut self, wanted: usize, shards: usize, now: Instant) -> ReadLimit {
        if let Some(max_bytes) = self.try_reserve_batches(wanted) {
            return ReadLimit { max_bytes, min_one_batch: true };
        }
        if self.may_read_limited(now) {
            let small = wanted.min(shards * limits::SMALL_RESPONSE);
            let prompt = self.fair_bytes(Class::Responses, wanted).min(self.pace.prompt_bytes()).max(small);
            if self.try_take(Class::Responses, prompt) {
                return self.limited(prompt);
            }
            // The other half is left to the responses of other requests.
            if self.fits_in_half(Class::ResponsesSmall, small) && self.try_take(Class::ResponsesSmall, small) {
                return self.limited(small);
            }
        }
        self.shortfall = wanted.min(MIN_READ_BYTES);
        ReadLimit::default()
    }

    /// Reserves memory for a share consumer to acquire up to `wanted` bytes. Returns how many bytes it may acquire, or
    /// `None` if too little memory is free. An acquisition always includes the first batch, and cannot be dropped.
    pub fn reserve_acquisition(&mut self, wanted: usize, now: Instant) -> Option<usize> {
        if let Some(max_bytes) = self.try_reserve_batches(wanted) {
            return Some(max_bytes);
        }
        let min = wanted.min(MIN_READ_BYTES);
        if self.may_read_limited(now) && self.leaves_spare_memory(min) && self.try_take(Class::Responses, min) {
            return Some(self.limited(min.min(self.pace.prompt_bytes().max(limits::SMALL_RESPONSE))).max_bytes);
        }
        self.shortfall = min;
        None
    }

    /// Reserves memory for a read that includes its first batch, and returns the size of that read.
    fn try_reserve_batches(&mut self, wanted: usize) -> Option<usize> {
        let is_crowded = self.budget.used(Class::ResponsesSlow) > CROWDED_SLOW_BYTES;
        let timely = self.pace.bytes_within(SLOW_RESPONSE_TIME).max(limits::MAX_SLOW_WRITE_BYTES);
        let reserved = self.try_take_batches(wanted)?;
        Some(if is_crowded && timely < MIN_READ_BYTES { reserved.min(timely) } else { reserved })
    }

    fn try_take_batches(&mut self, wanted: usize) -> Option<usize> {
        self.is_limited = false;
        self.shortfall = 0;
        let prepaid = std::mem::take(&mut self.prepaid);
        if prepaid > 0 {
            return Some(prepaid);
        }
        let fair = self.fair_bytes(Class::Responses, wanted);
        if planted!(ResponsesWithoutBound) {
            self.held.force_resize(self.held.bytes() + fair);
            return Some(fair);
        }
        let prompt = self.pace.prompt_bytes();
        if self.pace.is_prompt() && prompt >= fair && self.try_take(Class::Responses, fair) {
            return Some(fair);
        }
        let slow = match self.budget.used(Class::ResponsesSlow) {
            0 => fair,
            _ => {
                let timely = self.pace.bytes_within(SLOW_RESPONSE_TIME).max(MIN_READ_BYTES);
                self.fair_bytes(Class::ResponsesSlow, wanted).min(timely)
            }
        };
        if self.pace.is_prompt() && (slow..fair).contains(&prompt) && self.try_take(Class::Responses, prompt) {
            return Some(prompt);
        }
        if self.try_take(Class::ResponsesSlow, slow) {
            return Some(slow);
        }
        let min = wanted.min(MIN_READ_BYTES);
        let bytes = prompt.min(fair).max(min);
        (self.may_add_to_responses(bytes) && self.try_take(Class::Responses, bytes)).then_some(bytes)
    }

    /// Returns true if this client may add `bytes` of whole batches to `Responses`. The more likely it is to read them
    /// promptly, the more of the class it may fill.
    fn may_add_to_responses(&self, bytes: usize) -> bool {
        if self.pace.is_prompt() {
            true
        } else if self.pace.is_caught_up() && self.pace.is_responsive() {
            self.budget.available(Class::Responses) >= bytes + self.budget.limit(Class::Responses) / 8
        } else {
            // A few slow consumers would otherwise keep this memory, by taking it again as soon as they release it.
            let must_queue = self.pace.has_had_turn() && self.budget.has_waiters(Class::ResponsesSlow);
            !must_queue && self.fits_in_half(Class::Responses, bytes)
        }
    }

    fn fair_bytes(&self, class: Class, wanted: usize) -> usize {
        wanted.min((self.budget.available(class) / FAIR_SHARE_DIVISOR).max(MIN_READ_BYTES))
    }

    fn fits_in_half(&self, class: Class, bytes: usize) -> bool {
        self.budget.used(class) + bytes <= self.budget.limit(class) / 2
    }

    /// Returns true if `bytes` more leave the part of `Responses` that is kept from limited reads. A client with a backlog
    /// may never read its response.
    fn leaves_spare_memory(&self, bytes: usize) -> bool {
        self.budget.available(Class::Responses) >= bytes + self.budget.limit(Class::Responses) / 4
    }

    /// A prompt consumer with a backlog waits its turn instead, because small reads would only add work.
    fn may_read_limited(&self, now: Instant) -> bool {
        now >= self.pace.next_limited_read() && (self.pace.is_caught_up() || !self.pace.is_prompt())
    }

    fn limited(&mut self, max_bytes: usize) -> ReadLimit {
        self.is_limited = true;
        ReadLimit { max_bytes, min_one_batch: false }
    }

    /// Changes the reservation's class to `class`, unless it holds memory. Returns true if it has that class.
    fn switch_to(&mut self, class: Class) -> bool {
        if self.held.class() != class && self.held.bytes() == 0 {
            self.held = self.budget.empty_reservation(class);
        }
        self.held.class() == class
    }

    fn try_take(&mut self, class: Class, bytes: usize) -> bool {
        self.switch_to(class) && self.held.try_grow(bytes)
    }

    /// Decides whether the `bytes` of records that a read has returned may be kept, and whether the fetch must wait for
    /// memory. `has_backlog` tells whether the read has left records behind.
    pub fn review_read(&mut self, bytes: usize, has_backlog: impl FnOnce() -> bool, now: Instant) -> bool {
        if !self.is_limited && self.shortfall == 0 {
            return true;
        }
        if !has_backlog() {
            self.shortfall = 0;
            return true;
        }
        if !self.is_limited {
            return true;
        }
        let has_spare_memory = self.leaves_spare_memory(0);
        let may_keep =
            bytes > 0 && self.held.class() == Class::Responses && has_spare_memory && !self.pace.is_resting(now);
        if !may_keep {
            self.shortfall = MIN_READ_BYTES;
            self.pace.on_failed_read(now);
        }
        may_keep
    }

    /// Adjusts the memory reserved for a fetch to `bytes`, the size of the records actually read.
    ///
    /// Returns false and changes nothing if too little memory is free. The caller then uses
    /// [`RecordMemory::settle_prefix`] to decide which records to keep.
    pub fn settle(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.held.bytes());
        let may_grow = || self.held.class() != Class::Responses || self.may_add_to_responses(more);
        if more > 0 && !(may_grow() && self.held.try_grow(more)) {
            return false;
        }
        self.held.shrink_to(bytes);
        true
    }

    /// Reserves memory for the records of as many partitions as fit, when a fetch has read more than it can keep.
    /// `parts` holds the bytes read from each partition. Returns the length of the prefix of `parts` that fits.
    ///
    /// If nothing fits, releases all of the fetch's memory. The fetch must then wait until there is enough for its
    /// first non-empty partition.
    pub fn settle_prefix(&mut self, parts: &[usize]) -> usize {
        let held = self.held.bytes();
        // Other waiters may have priority for the free memory, so fall back to the amount already held.
        for max in [held + self.budget.available(self.held.class()), held] {
            let sums = parts.iter().scan(0, |sum, bytes| {
                *sum += bytes;
                Some(*sum)
            });
            let fitting: Vec<usize> = sums.take_while(|sum| *sum <= max).collect();
            if fitting.last().is_some_and(|bytes| *bytes > 0 && self.settle(*bytes)) {
                self.shortfall = 0;
                return fitting.len();
            }
        }
        self.held.shrink_to(0);
        self.shortfall = 0;
        let Some(first) = parts.iter().position(|bytes| *bytes > 0) else { return 0 };
        // A batch that is too large for the rest of `ResponsesSlow` may fit into `Responses`.
        if self.may_add_to_responses(parts[first]) && self.try_take(Class::Responses, parts[first]) {
            return first + 1;
        }
        self.shortfall = parts[first];
        0
    }

    /// Sets the memory reserved for the fetched records to `bytes`, even if that exceeds the budget. Used for records
    /// that a share consumer has acquired, which must be delivered.
    pub fn force_settle(&mut self, bytes: usize) {
        self.held.force_resize(bytes);
    }

    /// Returns true if the fetch failed to reserve memory for its records and should wait for some to be freed.
    pub fn has_shortfall(&self) -> bool {
        self.shortfall > 0
    }

    /// Waits until the memory that the fetch last failed to get is reserved, or until the fetch should try the other
    /// classes again. A cancelled wait reserves nothing.
    pub async fn wait(&mut self, io: &Io) {
        let now = io.coarse_now();
        // Another attempt would read the same large batch, and drop it again.
        if self.shortfall > MIN_READ_BYTES {
            return self.wait_in_queue(now).await;
        }
        let retry_at = self.pace.next_limited_read().max(now + RETRY_INTERVAL);
        io.timeout_at(retry_at, self.wait_in_queue(now)).await;
    }

    async fn wait_in_queue(&mut self, now: Instant) {
        self.prepaid = 0;
        self.switch_to(if self.pace.is_prompt() { Class::Responses } else { Class::ResponsesSlow });
        self.held.grow_or_overdraw_from(self.pace.place(self.budget, now), self.shortfall).await;
        self.prepaid = std::mem::take(&mut self.shortfall);
    }

    /// Records the outcome of the fetch, and returns `response` with the memory of its `bytes` of records.
    pub fn finish(self, response: Response, bytes: usize, has_backlog: bool, io: &Io) -> Response {
        if bytes > 0 {
            self.pace.on_records(io.coarse_now(), bytes, has_backlog);
        } else if self.has_shortfall() {
            self.pace.place(self.budget, io.coarse_now());
            io.stats().connections.fetches_without_memory.add(1);
        } else if !has_backlog {
            self.pace.on_end_of_log();
        }
        // In `ResponsesSmall`, the start of a backlog could block the responses of other requests.
        let is_slow = self.held.class() == Class::ResponsesSlow && response.memory > limits::SMALL_RESPONSE;
        let keeps_class = bytes > 0 && (is_slow || self.is_limited && has_backlog);
        Response { reservation: Some(self.held), keeps_class, ..response }
    }
}

#[cfg(test)]
mod tests;
