//! Memory accounting for fetched records, from when they are read until the response is written.
//!
//! Invariant: a read starts only after memory is reserved for the requested size, or at least for one batch of the
//! default maximum size. A fetch that gets no memory waits its turn, and returns no records if it times out first.

use engine::accounts::{Accounts, Class, Reservation};
use futures_lite::future;

/// Smallest reservation to which a larger read is scaled down, in bytes: one batch of the default maximum size.
const LEAST_BYTES: usize = 1 << 20;

/// Divisor that limits one read to a fraction of the free response memory, leaving some for other fetches.
const FAIR_PART: usize = 4;

/// The memory reserved for the records of one fetch response.
pub struct RecordsRoom {
    accounts: Accounts,
    held: Reservation,
    /// Bytes that the last failed reservation needed; 0 if there is no shortfall.
    missing: usize,
    /// Bytes obtained by `wait` and set aside for the next read.
    prepaid: usize,
}

impl RecordsRoom {
    /// Creates an empty reservation.
    pub fn new(accounts: &Accounts) -> RecordsRoom {
        let held = accounts.nothing(Class::Answers);
        RecordsRoom { accounts: accounts.clone(), held, missing: 0, prepaid: 0 }
    }

    /// Reserves memory for a read of up to `wanted` bytes. Returns how many bytes may be read, or `None` if too little
    /// memory is free.
    pub fn take(&mut self, wanted: usize) -> Option<usize> {
        let prepaid = std::mem::take(&mut self.prepaid);
        if prepaid > 0 {
            return Some(prepaid);
        }
        let least = wanted.min(LEAST_BYTES);
        let fair = wanted.min((self.accounts.left(Class::Answers) / FAIR_PART).max(least));
        if planted!(AnswersWithoutBound) {
            self.held.hold(self.held.bytes() + fair);
            return Some(fair);
        }
        let is_taken = self.held.try_grow(fair);
        if !is_taken {
            self.missing = least;
        }
        is_taken.then_some(fair)
    }

    /// Resizes the reservation to the `bytes` actually read. If it cannot grow that far, leaves it unchanged and
    /// returns false; [`RecordMemory::settle_prefix`] then determines which records to keep.
    pub fn settle(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.held.bytes());
        if more > 0 && !self.held.try_grow(more) {
            return false;
        }
        self.held.shrink_to(bytes);
        true
    }

    /// Reserves memory for as many leading `parts` (sizes in bytes) as fit, and returns their count. If none fit,
    /// releases everything and records the first non-empty part as the shortfall.
    pub fn settle_some(&mut self, parts: &[usize]) -> usize {
        let held = self.held.bytes();
        // Other waiters may have priority for the free memory, so fall back to the amount already held.
        for most in [held + self.accounts.left(Class::Answers), held] {
            let sums = parts.iter().scan(0, |sum, bytes| {
                *sum += bytes;
                Some(*sum)
            });
            let fitting: Vec<usize> = sums.take_while(|sum| *sum <= most).collect();
            if fitting.last().is_some_and(|bytes| *bytes > 0 && self.settle(*bytes)) {
                self.missing = 0;
                return fitting.len();
            }
        }
        self.held.shrink_to(0);
        self.missing = parts.iter().copied().find(|bytes| *bytes > 0).unwrap_or(0);
        0
    }

    /// Sets the reservation to `bytes` even if that exceeds the budget. For records that cannot be dropped.
    pub fn settle_in_any_case(&mut self, bytes: usize) {
        self.held.hold(bytes);
    }

    /// Returns true if a reservation failed and the fetch should wait for memory.
    pub fn is_missing(&self) -> bool {
        self.missing > 0
    }

    /// Waits until the shortfall is reserved. Returns false if `timeout` completes first.
    pub async fn wait(&mut self, time_is_over: impl Future<Output = ()>) -> bool {
        let missing = std::mem::take(&mut self.missing);
        let grown = async {
            self.held.grow_in_turn(missing).await;
            true
        };
        let is_there = future::or(grown, async {
            time_is_over.await;
            false
        })
        .await;
        self.prepaid = if is_there { missing } else { 0 };
        is_there
    }

    /// Returns the reservation, to be held by the response.
    pub fn into_held(self) -> Reservation {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::limits::LEAST_MEMORY_PER_CORE;

    fn waited(room: &mut RecordsRoom) -> bool {
        future::block_on(room.wait(std::future::ready(())))
    }

    #[test]
    fn however_many_read_they_keep_to_the_memory_and_each_has_its_turn() {
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let limit = accounts.limit(Class::Answers);
        let mut readers: Vec<_> = (0..100).map(|_| RecordsRoom::new(&accounts)).collect();
        let given = readers.iter_mut().filter_map(|reader| reader.take(50 << 20)).count();
        assert_eq!(given, limit / LEAST_BYTES);
        assert!(accounts.used(Class::Answers) <= limit);
        // One waiting reader may exceed the limit. The next may do so once that reader's response is written.
        assert!(readers[98].is_missing() && waited(&mut readers[98]));
        assert!(!waited(&mut readers[99]));
        assert_eq!(readers[98].take(50 << 20), Some(LEAST_BYTES));
        assert!(readers[98].settle(3 << 20), "the reader whose turn it is may hold one large batch");
        assert!(accounts.exceeded().is_empty());
        readers.truncate(99);
        drop(readers.pop().map(RecordsRoom::into_held));
        readers.push(RecordsRoom::new(&accounts));
        assert_eq!(readers[98].take(1 << 20), None);
        assert!(waited(&mut readers[98]));
        drop(readers);
        assert_eq!(accounts.used(Class::Answers), 0);
    }

    #[test]
    fn a_batch_for_which_there_is_no_room_goes_and_is_waited_for() {
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let limit = accounts.limit(Class::Answers);
        let others = accounts.try_reserve(Class::Answers, limit - LEAST_BYTES).expect("the budget has enough free memory");
        let mut reader = RecordsRoom::new(&accounts);
        assert_eq!(reader.take(LEAST_BYTES), Some(LEAST_BYTES));
        assert!(!reader.settle(2 * LEAST_BYTES));
        assert_eq!(reader.settle_some(&[0, 2 * LEAST_BYTES]), 0);
        assert_eq!(accounts.used(Class::Answers), others.bytes());
        drop(others);
        assert!(waited(&mut reader));
        assert_eq!(reader.take(LEAST_BYTES), Some(2 * LEAST_BYTES));
        assert!(reader.settle(100) && !reader.is_missing());
        assert_eq!(accounts.used(Class::Answers), 100);
    }

    #[test]
    fn what_a_reader_has_room_for_stays_its_own_though_others_wait() {
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let limit = accounts.limit(Class::Answers);
        let others = accounts.try_reserve(Class::Answers, limit - LEAST_BYTES).expect("the budget has enough free memory");
        let [mut reader, mut in_turn, mut next] = [(); 3].map(|()| RecordsRoom::new(&accounts));
        assert_eq!(reader.take(3 * LEAST_BYTES), Some(LEAST_BYTES));
        assert_eq!((in_turn.take(LEAST_BYTES), next.take(LEAST_BYTES)), (None, None));
        assert!(waited(&mut in_turn), "one waiting reader may exceed the limit");
        let mut waits = Box::pin(next.wait(std::future::pending()));
        assert!(future::block_on(future::poll_once(&mut waits)).is_none());
        let batch = LEAST_BYTES / 10 * 9;
        assert!(!reader.settle(2 * batch));
        assert_eq!(reader.settle_some(&[0, batch, batch]), 2);
        assert!(!reader.is_missing());
        drop((waits, others));
    }
}
