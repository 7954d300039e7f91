//! A core's memory budget, divided into classes by use.
//!
//! Code that holds data whose size clients control reserves memory first. If the class is full, it waits, shrinks,
//! evicts or rejects. Partitions and connections are charged against the tail cache's share. Groups and transactional
//! ids may grow into the rest of that share, which makes the cache evict more. This is accounting only: the module
//! neither allocates nor knows what the bytes are for.
//!
//! Invariants: reserved bytes are released exactly once. A class never exceeds its limit, except through a reservation
//! that grew while it was the only holder, and through the one reservation that holds the class's *overdraft* (see
//! [`Reservation::grow_or_overdraw`]).

mod queue;

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use crate::limits::{LEAST_MEMORY_PER_CORE, PARTITION_BYTES, SETTINGS_PART};
use queue::{Need, Place, Queue, Room};

/// A category of memory use. Each class has its own limit, so that none can starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(usize)]
pub enum Class {
    /// Small requests, from before their body is read until their response is ready.
    ReceivedSmall,
    /// Requests of ordinary size.
    Received,
    /// Large requests, kept separate so that they cannot block ordinary ones.
    ReceivedLarge,
    /// Small responses, until they are written to the connection.
    AnswersSmall,
    /// All other responses, until they are written to the connection.
    Answers,
    /// Finished responses that are waiting for memory in `ResponsesSmall` or `Responses`.
    AnswersWaiting,
    /// Appended batches that have not been written to a segment yet.
    Undrained,
    /// Drained batches cached for consumers that read near the end of a log.
    TailCache,
    /// Per-partition state of idempotent and transactional producers.
    Producers,
    /// Per-partition state of incremental fetch sessions.
    FetchSessions,
    /// Per-partition state of share sessions.
    ShareSessions,
    /// Requests waiting for new records, charged for each partition that they wait on.
    Waiters,
    /// Groups, their members and their offsets, and the states of share partitions.
    Groups,
    /// Transactional ids and open transactions.
    Transactions,
    /// Indexes of sealed segments that are kept open for reading.
    Indexes,
    /// Working memory for decoding requests with very many elements, and for building responses of unknown size.
    Replies,
    /// The fixed overhead of each partition, as measured when idle.
    Partitions,
    /// The offset map of the log that is being compacted.
    Compaction,
    /// Indexes of active segments that are open for writing.
    OpenSegments,
    /// The fixed overhead of each connection, as measured when idle.
    Connections,
}

impl Class {
    /// All classes, in discriminant order.
    pub const ALL: [Class; 20] = [
        Class::ReceivedSmall,
        Class::Received,
        Class::ReceivedLarge,
        Class::AnswersSmall,
        Class::Answers,
        Class::AnswersWaiting,
        Class::Undrained,
        Class::TailCache,
        Class::Producers,
        Class::FetchSessions,
        Class::ShareSessions,
        Class::Waiters,
        Class::Groups,
        Class::Transactions,
        Class::Indexes,
        Class::Replies,
        Class::Partitions,
        Class::Compaction,
        Class::OpenSegments,
        Class::Connections,
    ];

    fn index(self) -> usize {
        self as usize
    }

    /// Returns true if the class may grow into the tail cache's share, which costs only performance. These classes hold
    /// state that cannot be evicted, or need a lot of memory temporarily.
    fn is_of_states(self) -> bool {
        matches!(self, Class::Groups | Class::Transactions | Class::Compaction | Class::OpenSegments)
    }
}

/// The number of equal shares into which a core's memory is divided.
const ACCOUNT_SHARES_IN_ALL: u64 = 64;

/// Returns the number of shares assigned to `class`. The unassigned shares go to the pool of idle buffers; see
/// [`crate::limits::POOL_SHARE`].
const fn account_shares(class: Class) -> u64 {
    match class {
        // At the minimum memory per core: sixteen 64 KiB requests, or thousands of heartbeats.
        Class::ReceivedSmall => 2,
        // In-flight requests of ordinary producers.
        Class::Received => 5,
        // The same amount again, so that slow senders of large requests block only each other.
        Class::ReceivedLarge => 5,
        // Separate, so that clients that do not read their responses block only responses of the same class.
        Class::AnswersSmall => 2,
        // Lagging consumers read 1 MiB at a time; buffering more does not make the disks faster.
        Class::Answers => 8,
        // A log is drained at 512 KiB, so with 1 GiB per core this fits hundreds of busy logs.
        Class::Undrained => 10,
        // The remaining shares; see also `TAIL_IDLE_MEMORY_DIVISOR`.
        Class::TailCache => 11,
        // 167,000 producers with 1 GiB per core; see `PRODUCER_BYTES`.
        Class::Producers => 4,
        // 60,000 partitions with 1 GiB per core; see `FETCH_SESSION_PARTITION_BYTES`.
        Class::FetchSessions => 1,
        // Share sessions need less per partition than fetch sessions.
        Class::ShareSessions => 1,
        // About 75,000 awaited partitions with 1 GiB per core; see `WAITER_BYTES`.
        Class::Waiters => 2,
        // Members, subscriptions and committed offsets: 300,000 offsets with 1 GiB per core.
        Class::Groups => 4,
        // About 80,000 ids with 1 GiB per core; see `TRANSACTIONAL_ID_BYTES`.
        Class::Transactions => 3,
        // With 1 GiB per core: the indexes of about twenty 1 GiB segments, or of thousands of small ones.
        Class::Indexes => 1,
        // Requests that need more run one at a time; the memory soon moves to a response or to the purgatory.
        Class::Replies => 1,
        // These borrow from the tail cache's share, all of it if necessary.
        Class::Partitions | Class::Compaction | Class::OpenSegments | Class::Connections => 0,
        // Held only briefly, or for connections that are about to be closed; see `MemoryBudget::new`.
        Class::AnswersWaiting => 0,
    }
}

/// Returns the bytes available for partition overhead on a core with `memory_bytes`.
fn bytes_for_partitions(memory_bytes: u64) -> usize {
    let shares = account_shares(Class::TailCache);
    (memory_bytes.max(LEAST_MEMORY_PER_CORE) / ACCOUNT_SHARES_IN_ALL * shares) as usize
}

/// Returns the maximum number of partitions for a broker with `cores` cores of `memory_bytes` each.
pub(crate) fn most_partitions(memory_bytes: u64, cores: usize) -> usize {
    bytes_for_partitions(memory_bytes) * cores / PARTITION_BYTES
}

/// Returns the maximum number of connections for a core with `memory_bytes`. Connections may use half of the memory,
/// because with that many open, most other classes are largely unused.
pub fn most_connections(memory_bytes: u64, connection_bytes: usize) -> usize {
    memory_bytes.max(LEAST_MEMORY_PER_CORE) as usize / 2 / connection_bytes
}

/// Returns the memory limit for configs, ACLs, quotas and credentials on a broker with `cores` cores of `memory_bytes`
/// each.
pub(crate) fn most_setting_bytes(memory_bytes: u64, cores: usize) -> usize {
    (memory_bytes.max(LEAST_MEMORY_PER_CORE) / SETTINGS_PART) as usize * cores
}

/// Returns the total memory that a broker needs to host `partitions` partitions, in bytes.
pub(crate) fn memory_for_partitions(partitions: usize) -> u64 {
    partitions as u64 * PARTITION_BYTES as u64 * ACCOUNT_SHARES_IN_ALL / account_shares(Class::TailCache)
}

/// One core's memory limits and usage, by class. Clones share the same budget.
#[derive(Clone)]
pub struct Accounts(Rc<[Account; Class::ALL.len()]>);

#[derive(Default)]
struct Account {
    limit: usize,
    used: Cell<usize>,
    /// The number of non-empty reservations.
    holders: Cell<usize>,
    /// The reservations waiting for memory.
    queue: Queue,
    /// True while a reservation holds the overdraft, the exclusive right to exceed the limit.
    turn: Cell<bool>,
    /// The size of the reservation that holds the overdraft, in bytes.
    in_turn: Cell<usize>,
}

impl Accounts {
    /// Creates the budget of a core that may use `memory_bytes` in total. Below [`MIN_MEMORY_PER_CORE`], only the tail
    /// cache and undrained limits shrink further.
    pub fn new(memory_bytes: u64) -> Accounts {
        let limits = Class::ALL.map(|class| {
            let memory = match class {
                Class::TailCache | Class::Undrained => memory_bytes,
                Class::Partitions => return bytes_for_partitions(memory_bytes),
                // Connections are limited across all cores together, and closing them can leave the cores unevenly
                // loaded.
                Class::Connections => return memory_bytes.max(LEAST_MEMORY_PER_CORE) as usize,
                // All members of a group get their responses at once, and these fit in twice the memory for groups.
                Class::AnswersWaiting => return memory_bytes.max(LEAST_MEMORY_PER_CORE) as usize / 8,
                _ => memory_bytes.max(LEAST_MEMORY_PER_CORE),
            };
            (memory / ACCOUNT_SHARES_IN_ALL * account_shares(class)) as usize
        });
        Accounts::with_limits(limits)
    }

    fn with_limits(limits: [usize; Class::ALL.len()]) -> Accounts {
        Accounts(Rc::new(limits.map(|limit| Account { limit, ..Account::default() })))
    }

    /// Returns the class's current limit in bytes, adjusted for memory borrowed from the tail cache's share.
    pub fn limit(&self, class: Class) -> usize {
        let own = self.of(class).limit;
        match class {
            Class::TailCache => own.saturating_sub(self.lent(None)),
            _ if class.is_of_states() => own + self.of(Class::TailCache).limit.saturating_sub(self.lent(Some(class))),
            _ => own,
        }
    }

    /// Returns the bytes that other classes have borrowed from the tail cache's share, not counting class `excluded`.
    fn lent(&self, other: Option<Class>) -> usize {
        let states = Class::ALL.into_iter().filter(|class| class.is_of_states() && Some(*class) != other);
        let of_states = states.map(|class| self.used(class).saturating_sub(self.of(class).limit)).sum::<usize>();
        // Capped at half: with that many connections, most other classes are largely unused.
        let of_connections = self.used(Class::Connections).min(self.of(Class::TailCache).limit / 2);
        self.used(Class::Partitions) + of_connections + of_states
    }

    /// Returns the bytes currently reserved in `class`.
    pub fn used(&self, class: Class) -> usize {
        self.of(class).used.get()
    }

    /// Returns the number of non-empty reservations in `class`.
    pub fn holders(&self, class: Class) -> usize {
        self.of(class).holders.get()
    }

    /// Returns the bytes that can still be reserved in `class`.
    pub fn left(&self, class: Class) -> usize {
        self.limit(class).saturating_sub(self.used(class))
    }

    /// Returns the unused bytes in the shares of all classes other than the tail cache and undrained batches.
    pub(crate) fn idle_bytes(&self) -> usize {
        let is_other = |class: &Class| {
            !matches!(
                class,
                Class::TailCache | Class::Undrained | Class::Partitions | Class::Connections | Class::AnswersWaiting
            )
        };
        let others = Class::ALL.into_iter().filter(is_other);
        others.map(|class| self.of(class).limit.saturating_sub(self.used(class))).sum()
    }

    /// Returns the bytes currently reserved in all classes.
    pub fn total(&self) -> usize {
        Class::ALL.iter().map(|class| self.used(*class)).sum()
    }

    /// Returns true if any reservation is waiting for memory in `class`.
    pub fn is_short(&self, class: Class) -> bool {
        !self.of(class).queue.is_empty()
    }

    /// Returns the classes that exceed their limit beyond the permitted exceptions. Only [`Reservation::force_resize`]
    /// can cause that.
    pub fn exceeded(&self) -> Vec<Class> {
        Class::ALL.into_iter().filter(|class| !self.of(*class).is_within(self.limit(*class))).collect()
    }

    /// Reserves `bytes` in `class`, or returns `None` if that would require waiting.
    pub fn try_reserve(&self, class: Class, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.nothing(class);
        reservation.try_grow(bytes).then_some(reservation)
    }

    /// Reserves `bytes` in `class`, waiting until they are available.
    #[cfg(test)]
    pub(crate) async fn reserve(&self, class: Class, bytes: usize) -> Reservation {
        let mut reservation = self.nothing(class);
        reservation.grow(bytes).await;
        reservation
    }

    /// Returns a reservation of zero bytes in `class`, to be grown later.
    pub fn nothing(&self, class: Class) -> Reservation {
        Reservation { accounts: self.clone(), class, bytes: 0, has_turn: false }
    }

    fn of(&self, class: Class) -> &Account {
        &self.0[class.index()]
    }
}

impl Account {
    fn is_within(&self, limit: usize) -> bool {
        let in_turn = self.in_turn.get();
        self.used.get() - in_turn <= limit || self.holders.get() - usize::from(in_turn > 0) <= 1
    }

    /// Wakes the waiters whose requests can now be satisfied.
    fn call(&self) {
        if !self.queue.is_empty() {
            self.queue.call(Room {
                limit: self.limit,
                used: self.used.get(),
                is_of_one: self.holders.get() <= 1,
                turn_is_free: !self.turn.get(),
            });
        }
    }
}

/// An entry in a class's wait queue. Dropping it leaves the queue, so a wait can be cancelled.
struct Wait<'a> {
    account: &'a Account,
    place: Place,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.account.queue.leave(self.place) {
            // The memory offered to this waiter may now be available to others.
            self.account.call();
        }
    }
}

/// Bytes reserved in one memory class. They are released on drop.
pub struct Reservation {
    accounts: Accounts,
    class: Class,
    bytes: usize,
    /// True while this reservation may exceed the class's limit. Ends on drop, or when it shrinks and the class is
    /// within its limit again.
    has_turn: bool,
}

impl Reservation {
    /// Returns the memory class that the reservation is charged to.
    pub fn class(&self) -> Class {
        self.class
    }

    /// Returns the number of bytes reserved.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if the reservation is non-empty and belongs to `class`.
    pub fn holds(&self, class: Class) -> bool {
        self.class == class && self.bytes > 0
    }

    /// Tries to reserve `more` bytes without waiting. Succeeds if they fit, if no other reservation holds memory in the
    /// class, or if this one holds the overdraft. An empty reservation does not overtake waiters.
    pub fn try_grow(&mut self, more: usize) -> bool {
        let overtakes = self.bytes == 0 && more > 0 && self.accounts.is_short(self.class);
        !overtakes && self.grow_now(more)
    }

    fn grow_now(&mut self, more: usize) -> bool {
        let account = self.accounts.of(self.class);
        let used = account.used.get();
        let is_alone = used == self.bytes;
        let has_room = used.saturating_add(more) <= self.accounts.limit(self.class);
        let may_grow = has_room || is_alone || self.has_turn || more == 0;
        if may_grow {
            self.resize(self.bytes + more);
        }
        may_grow
    }

    /// Reserves `more` bytes, waiting until they are available.
    pub async fn grow(&mut self, more: usize) {
        self.wait(more, false).await;
    }

    /// Reserves `more` bytes, waiting until they are available or this reservation gets the overdraft.
    ///
    /// The overdraft lets one reservation per class at a time exceed the limit. Without it, reservations that grow in
    /// steps could deadlock, each waiting for the others' memory.
    pub async fn grow_in_turn(&mut self, more: usize) {
        self.wait(more, true).await;
    }

    async fn wait(&mut self, more: usize, takes_turn: bool) {
        if self.try_grow(more) {
            return;
        }
        let accounts = self.accounts.clone();
        let account = accounts.of(self.class);
        let need = Need { held: self.bytes, more, takes_turn };
        let wait = Wait { account, place: account.queue.enter(need) };
        account.call();
        poll_fn(|cx| {
            let is_called = account.queue.is_called(wait.place);
            if is_called && (self.grow_now(more) || takes_turn && self.take_turn(more)) {
                return Poll::Ready(());
            }
            if account.queue.wait(wait.place, cx.waker()) {
                // Another reservation took the memory first. Later waiters may need less.
                account.call();
            }
            Poll::Pending
        })
        .await;
    }

    fn take_turn(&mut self, more: usize) -> bool {
        let turn = &self.accounts.of(self.class).turn;
        if turn.replace(true) {
            return false;
        }
        self.has_turn = true;
        self.resize(self.bytes + more);
        true
    }

    /// Shrinks the reservation to `bytes`. Releases the overdraft if the class is then within its limit.
    ///
    /// # Panics
    /// If the reservation holds fewer than `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "cannot shrink a reservation of {} bytes to {bytes}", self.bytes);
        self.resize(bytes);
        if self.has_turn && self.accounts.used(self.class) <= self.accounts.limit(self.class) {
            self.end_turn();
        }
    }

    /// Sets the reservation to `bytes`, ignoring the limit. For memory that is already allocated; the caller must free
    /// capacity beforehand or immediately afterwards.
    pub fn hold(&mut self, bytes: usize) {
        self.resize(bytes);
    }

    fn end_turn(&mut self) {
        self.has_turn = false;
        let account = self.accounts.of(self.class);
        account.in_turn.set(0);
        account.turn.set(false);
        account.call();
    }

    fn resize(&mut self, bytes: usize) {
        let account = self.accounts.of(self.class);
        let others = account.used.get().checked_sub(self.bytes).expect("a reservation's bytes are included in its class's usage");
        account.used.set(others + bytes);
        let holders = account.holders.get() + usize::from(bytes > 0);
        account.holders.set(holders.checked_sub(usize::from(self.bytes > 0)).expect("a non-empty reservation is included in its class's holder count"));
        if self.has_turn {
            account.in_turn.set(bytes);
        }
        let freed = bytes < self.bytes;
        self.bytes = bytes;
        if freed {
            account.call();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
        if self.has_turn {
            self.end_turn();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::limits::POOL_SHARE;

    const CLASS: Class = Class::Answers;

    fn accounts() -> Accounts {
        Accounts::with_limits([100; Class::ALL.len()])
    }

    #[test]
    fn the_shares_are_the_whole_memory_and_classes_have_their_own() {
        let of_pool = ACCOUNT_SHARES_IN_ALL / POOL_SHARE;
        let shares = Class::ALL.into_iter().map(account_shares).sum::<u64>();
        assert_eq!(shares + of_pool, ACCOUNT_SHARES_IN_ALL);
        let memory = 3 * LEAST_MEMORY_PER_CORE;
        let accounts = Accounts::new(memory);
        let own = Class::ALL
            .into_iter()
            .filter(|class| !matches!(class, Class::Partitions | Class::Connections | Class::AnswersWaiting));
        let limits = own.map(|class| accounts.of(class).limit as u64).sum::<u64>();
        assert_eq!(limits + memory / POOL_SHARE, memory);
        assert!(Class::ALL.iter().enumerate().all(|(index, class)| class.index() == index));
        let all = accounts.try_reserve(Class::Producers, accounts.limit(Class::Producers)).expect("there is enough capacity");
        assert!(accounts.try_reserve(Class::Producers, 1).is_none());
        let other = accounts.try_reserve(Class::Groups, 1).expect("another class has capacity");
        assert_eq!(accounts.total(), all.bytes() + other.bytes());
        assert!(Accounts::new(1).limit(Class::Received) > 0);
        assert_eq!(Accounts::new(1).limit(Class::TailCache), 0);
    }

    #[test]
    fn states_take_the_room_of_the_tail_cache_when_theirs_is_spent() {
        let accounts = accounts();
        assert_eq!((accounts.limit(Class::Groups), accounts.limit(Class::TailCache)), (200, 100));
        let mut groups = accounts.try_reserve(Class::Groups, 100).expect("the class's own share is available");
        assert_eq!((accounts.limit(Class::Transactions), accounts.limit(Class::TailCache)), (200, 100));
        assert!(groups.try_grow(70));
        assert_eq!((accounts.limit(Class::Transactions), accounts.limit(Class::TailCache)), (130, 30));
        let ids = accounts.try_reserve(Class::Transactions, 130).expect("the rest of the tail cache's share is available");
        assert_eq!((accounts.left(Class::Groups), accounts.limit(Class::TailCache)), (0, 0));
        assert!(accounts.exceeded().is_empty());
        drop((groups, ids));
        assert_eq!((accounts.limit(Class::Groups), accounts.limit(Class::TailCache)), (200, 100));
    }

    #[test]
    fn what_others_do_not_use_is_idle() {
        let accounts = accounts();
        let others = Class::ALL.len() - 5;
        assert_eq!(accounts.idle_bytes(), 100 * others);
        let _held = accounts.try_reserve(Class::Answers, 60).expect("there is enough capacity");
        let mut more = accounts.nothing(Class::Groups);
        more.hold(150);
        assert_eq!(accounts.idle_bytes(), 100 * others - 160);
        let _of_logs = accounts.try_reserve(Class::Undrained, 50).expect("there is enough capacity");
        assert_eq!(accounts.idle_bytes(), 100 * others - 160);
    }

    #[test]
    fn what_is_held_stays_within_the_limit() {
        let accounts = accounts();
        let first = accounts.try_reserve(CLASS, 60).expect("there is enough capacity");
        assert!(accounts.try_reserve(CLASS, 41).is_none());
        let second = accounts.try_reserve(CLASS, 40).expect("there is enough capacity");
        drop(first);
        assert!(accounts.try_reserve(CLASS, 61).is_none());
        drop(second);
        assert_eq!(accounts.used(CLASS), 0);
    }

    #[test]
    fn one_larger_than_all_goes_alone() {
        let accounts = accounts();
        let small = accounts.try_reserve(CLASS, 1).expect("there is enough capacity");
        assert!(accounts.try_reserve(CLASS, 1000).is_none());
        drop(small);
        let mut large = accounts.try_reserve(CLASS, 50).expect("there is enough capacity");
        assert!(large.try_grow(950));
        assert!(accounts.try_reserve(CLASS, 1).is_none());
        assert!(accounts.exceeded().is_empty());
        drop(large);
        assert_eq!(accounts.used(CLASS), 0);
    }

    #[test]
    fn those_who_take_pieces_have_their_turn_one_after_another() {
        let poll = |future: &mut std::pin::Pin<Box<dyn Future<Output = ()> + '_>>| {
            futures_lite::future::block_on(futures_lite::future::poll_once(future)).is_some()
        };
        let accounts = accounts();
        let mut first = accounts.try_reserve(CLASS, 50).expect("there is enough capacity");
        let mut second = accounts.try_reserve(CLASS, 50).expect("there is enough capacity");
        futures_lite::future::block_on(first.grow_in_turn(30));
        futures_lite::future::block_on(first.grow_in_turn(30));
        assert!(accounts.exceeded().is_empty());
        let mut wait: std::pin::Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(second.grow_in_turn(70));
        assert!(!poll(&mut wait), "the first reservation holds the overdraft");
        drop(first);
        assert!(poll(&mut wait));
        drop(wait);
        assert_eq!((accounts.used(CLASS), accounts.exceeded()), (120, vec![]));
        drop(second);
        assert_eq!(accounts.used(CLASS), 0);
        assert!(accounts.try_reserve(CLASS, 60).is_some());
    }

    #[test]
    fn what_is_there_already_is_counted_and_seen() {
        let accounts = accounts();
        let (mut first, mut second) = (accounts.nothing(CLASS), accounts.nothing(CLASS));
        first.hold(70);
        second.hold(70);
        assert_eq!(accounts.exceeded(), [CLASS]);
        assert_eq!(accounts.left(CLASS), 0);
        first.hold(10);
        assert!(accounts.exceeded().is_empty());
    }

    #[test]
    fn who_waits_is_counted_until_there_is_room_or_the_wait_is_given_up() {
        let accounts = accounts();
        let first = accounts.try_reserve(CLASS, 100).expect("there is enough capacity");
        let mut wait = Box::pin(accounts.reserve(CLASS, 1));
        assert!(futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait)).is_none());
        assert!(accounts.is_short(CLASS));
        drop(wait);
        assert!(!accounts.is_short(CLASS));
        let mut wait = Box::pin(accounts.reserve(CLASS, 1));
        assert!(futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait)).is_none());
        drop(first);
        let second = futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait));
        assert_eq!(second.map(|reservation| reservation.bytes()), Some(1));
        drop(wait);
        assert!(!accounts.is_short(CLASS));
        assert_eq!(accounts.used(CLASS), 0);
    }

    #[test]
    fn newcomers_do_not_overtake_and_who_holds_a_part_goes_first() {
        let accounts = accounts();
        let [mut half, other] = [50, 50].map(|bytes| accounts.try_reserve(CLASS, bytes).expect("there is enough capacity"));
        let woken: [_; 3] = std::array::from_fn(|_| Arc::new(Woken::default()));
        let (mut first, mut second) = (Box::pin(accounts.reserve(CLASS, 30)), Box::pin(accounts.reserve(CLASS, 30)));
        assert!(poll(&mut first, &woken[0]).is_pending() && poll(&mut second, &woken[1]).is_pending());
        let mut more = Box::pin(half.grow(30));
        assert!(poll(&mut more, &woken[2]).is_pending());
        drop(other);
        assert!(accounts.try_reserve(CLASS, 10).is_none(), "a new reservation does not overtake waiters");
        assert!(poll(&mut second, &woken[1]).is_pending(), "the freed memory goes to a waiter with higher priority");
        assert!(poll(&mut more, &woken[2]).is_ready());
        drop(more);
        assert_eq!((half.bytes(), woken.map(|woken| woken.0.load(Ordering::Relaxed))), (80, [0, 0, 1]));
        drop(half);
        assert!(poll(&mut first, &Arc::default()).is_ready() && poll(&mut second, &Arc::default()).is_ready());
    }

    /// A waker that counts its wakeups.
    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Woken>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn poll<F: Future>(future: &mut Pin<Box<F>>, woken: &Arc<Woken>) -> Poll<F::Output> {
        future.as_mut().poll(&mut Context::from_waker(&Waker::from(woken.clone())))
    }

    #[test]
    fn as_many_are_woken_as_there_is_room_for_in_their_order() {
        let accounts = accounts();
        let mut held: Vec<_> = (0..10).map(|_| accounts.try_reserve(CLASS, 10).expect("there is enough capacity")).collect();
        let woken: Vec<_> = (0..1000).map(|_| Arc::new(Woken::default())).collect();
        let mut waits: Vec<_> = woken.iter().map(|_| Box::pin(accounts.reserve(CLASS, 10))).collect();
        assert!(waits.iter_mut().zip(&woken).all(|(wait, woken)| poll(wait, woken).is_pending()));
        let count = || woken.iter().map(|woken| woken.0.swap(0, Ordering::Relaxed)).collect::<Vec<_>>();
        held.truncate(8);
        let now = count();
        assert_eq!((now.iter().sum::<usize>(), &now[..2]), (2, &[1, 1][..]));
        // A woken waiter is cancelled, so its memory goes to the next waiter.
        drop(waits.remove(0));
        assert_eq!(count()[2], 1);
        let taken = [poll(&mut waits[0], &woken[1]), poll(&mut waits[1], &woken[2])];
        assert!(taken.iter().all(Poll::is_ready));
        assert!(poll(&mut waits[2], &woken[3]).is_pending());
    }

    #[test]
    fn who_needs_little_is_woken_after_who_needs_much_and_turns_come_one_by_one() {
        let accounts = accounts();
        let (first, second) = (accounts.try_reserve(CLASS, 50).expect("there is enough capacity"), accounts.try_reserve(CLASS, 50));
        let woken: [_; 4] = std::array::from_fn(|_| Arc::new(Woken::default()));
        let mut reservations: [_; 4] = std::array::from_fn(|_| accounts.nothing(CLASS));
        let [large, small, patient, next] = &mut reservations;
        let (mut large, mut small) = (Box::pin(large.grow(80)), Box::pin(small.grow(20)));
        assert!(poll(&mut large, &woken[0]).is_pending() && poll(&mut small, &woken[1]).is_pending());
        let mut patient = Box::pin(patient.grow_in_turn(90));
        assert!(poll(&mut patient, &woken[2]).is_ready(), "the reservation gets the overdraft");
        drop(patient);
        let mut next = Box::pin(next.grow_in_turn(90));
        assert!(poll(&mut next, &woken[3]).is_pending());
        drop((first, second));
        let count = || woken.iter().map(|woken| woken.0.swap(0, Ordering::Relaxed)).collect::<Vec<_>>();
        assert_eq!(count(), [0, 0, 0, 0], "the overdraft holder leaves too little memory for any waiter");
        drop((large, small, next));
        assert!(!accounts.is_short(CLASS));
    }
}
