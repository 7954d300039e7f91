//! A core's memory, by what it is used for.
//!
//! Whoever keeps what clients can make large asks first, and waits, shrinks, evicts or refuses when there is no
//! room. Partitions and connections take theirs from the tail cache, and groups and transactional ids may grow into what is left
//! of it, which then evicts more. The invariant: a class never holds more than its bound, but for one holder that began while
//! nobody else held anything, and one whose turn it is (see [`Reservation::grow_in_turn`]); and what was taken is given back
//! exactly once. It does not know what the bytes are, nor whether they are really allocated.

mod queue;

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use crate::limits::{LEAST_MEMORY_PER_CORE, PARTITION_BYTES, SETTINGS_PART};
use queue::{Need, Place, Queue, Room};

/// What memory is used for. Each class has a bound of its own, so that none starves another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(usize)]
pub enum Class {
    /// Small requests, from before their bodies are read until they are answered.
    ReceivedSmall,
    /// Ordinary requests.
    Received,
    /// Large requests.
    ReceivedLarge,
    /// Small answers, until they are written.
    AnswersSmall,
    /// Answers, until they are written.
    Answers,
    /// Answers that are made, and wait for one of the two classes before.
    AnswersWaiting,
    /// Appended batches that are in no segment yet.
    Undrained,
    /// Drained batches that are kept for those who read the end of a log.
    TailCache,
    /// What partitions remember of their producers.
    Producers,
    /// Partitions of fetch sessions.
    FetchSessions,
    /// Partitions of share sessions.
    ShareSessions,
    /// Requests that wait for news, for each partition that they wait for.
    Waiters,
    /// Groups, their members and their offsets, and the states of share partitions.
    Groups,
    /// Transactional ids and open transactions.
    Transactions,
    /// Indexes of sealed segments that are kept open for reading.
    Indexes,
    /// Requests that name very much, while they are read, and answers of unknown length, while they are worked out.
    Replies,
    /// Partitions, for what each takes when it is idle.
    Partitions,
    /// Keys of the log that is being compacted.
    Compaction,
    /// Indexes of segments that are open for more batches.
    OpenSegments,
    /// Connections, for what each takes when it is idle.
    Connections,
}

impl Class {
    /// All classes, in the order of their numbers.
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

    /// Whether it is of states that clients rely on and that nothing can be evicted from, or of work that needs much for a
    /// while. Such a class may grow into the share of the tail cache, which only costs speed.
    fn is_of_states(self) -> bool {
        matches!(self, Class::Groups | Class::Transactions | Class::Compaction | Class::OpenSegments)
    }
}

/// A core's memory is dealt out to its classes in so many shares.
const ACCOUNT_SHARES_IN_ALL: u64 = 64;

/// How many of them a class has; what remains is the pool's of buffers that nobody uses, see [`crate::limits::POOL_SHARE`].
const fn account_shares(class: Class) -> u64 {
    match class {
        // In a core's least memory sixteen requests of 64 KiB, or thousands of ordinary heartbeats.
        Class::ReceivedSmall => 2,
        // What ordinary producers have on its way.
        Class::Received => 5,
        // As much again, so that clients that send large requests slowly hold up one another alone.
        Class::ReceivedLarge => 5,
        // Those who do not read theirs hold up their like only.
        Class::AnswersSmall => 2,
        // Consumers that lag read runs of a MiB; more in memory does not make disks faster.
        Class::Answers => 8,
        // Logs are drained from 512 KiB on, so that hundreds of busy ones find room with a GiB.
        Class::Undrained => 10,
        // What is left; and see IDLE_PART_OF_TAILS.
        Class::TailCache => 11,
        // See PRODUCER_BYTES: a GiB for a core remembers 167 000.
        Class::Producers => 4,
        // See FETCH_SESSION_PARTITION_BYTES: a GiB for a core has 60 000 partitions.
        Class::FetchSessions => 1,
        // They keep less for a partition.
        Class::ShareSessions => 1,
        // See WAITER_BYTES: a GiB for a core has 160 000 partitions that are waited for.
        Class::Waiters => 2,
        // Members with their subscriptions, and offsets: a GiB for a core has 300 000 of these.
        Class::Groups => 4,
        // See TRANSACTIONAL_ID_BYTES: a GiB for a core has some 80 000 ids.
        Class::Transactions => 3,
        // A GiB for a core has those of some twenty full segments of a GiB, and thousands of small ones.
        Class::Indexes => 1,
        // One at a time of those that need more; the rest of it is soon an answer or a waiter.
        Class::Replies => 1,
        // They take the tail cache's, all of it if need be.
        Class::Partitions | Class::Compaction | Class::OpenSegments | Class::Connections => 0,
        // It is for a moment, or for clients that are about to be cut off: see `Accounts::new`.
        Class::AnswersWaiting => 0,
    }
}

/// What the partitions of a core with so much memory may take.
fn bytes_for_partitions(memory_bytes: u64) -> usize {
    let shares = account_shares(Class::TailCache);
    (memory_bytes.max(LEAST_MEMORY_PER_CORE) / ACCOUNT_SHARES_IN_ALL * shares) as usize
}

/// How many partitions a broker has memory for, whose cores have `memory_bytes` each.
pub(crate) fn most_partitions(memory_bytes: u64, cores: usize) -> usize {
    bytes_for_partitions(memory_bytes) * cores / PARTITION_BYTES
}

/// How many connections a core has memory for that may use `memory_bytes`: with half of it, for most of what other classes may take
/// is idle while so many are open.
pub fn most_connections(memory_bytes: u64, connection_bytes: usize) -> usize {
    memory_bytes.max(LEAST_MEMORY_PER_CORE) as usize / 2 / connection_bytes
}

/// What configs, ACLs, quotas and credentials may take of a broker whose cores have `memory_bytes` each.
pub(crate) fn most_setting_bytes(memory_bytes: u64, cores: usize) -> usize {
    (memory_bytes.max(LEAST_MEMORY_PER_CORE) / SETTINGS_PART) as usize * cores
}

/// What a broker needs in all for so many partitions, in bytes.
pub(crate) fn memory_for_partitions(partitions: usize) -> u64 {
    partitions as u64 * PARTITION_BYTES as u64 * ACCOUNT_SHARES_IN_ALL / account_shares(Class::TailCache)
}

/// The accounts of one core. Clones share them.
#[derive(Clone)]
pub struct Accounts(Rc<[Account; Class::ALL.len()]>);

#[derive(Default)]
struct Account {
    limit: usize,
    used: Cell<usize>,
    /// Reservations that hold anything.
    holders: Cell<usize>,
    /// Those who wait for room.
    queue: Queue,
    /// Whether it is somebody's turn.
    turn: Cell<bool>,
    /// Bytes that its holder has.
    in_turn: Cell<usize>,
}

impl Accounts {
    /// The accounts of a core that may use `memory_bytes` in all; with less than [`LEAST_MEMORY_PER_CORE`] only what logs
    /// hold gets smaller.
    pub fn new(memory_bytes: u64) -> Accounts {
        let limits = Class::ALL.map(|class| {
            let memory = match class {
                Class::TailCache | Class::Undrained => memory_bytes,
                Class::Partitions => return bytes_for_partitions(memory_bytes),
                // There are as many of them as all cores together have memory for, and they may end unevenly.
                Class::Connections => return memory_bytes.max(LEAST_MEMORY_PER_CORE) as usize,
                // All members of a group are answered at once, and what they are told fits the memory of groups twice.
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

    /// The most bytes that the class may hold.
    pub fn limit(&self, class: Class) -> usize {
        let own = self.of(class).limit;
        match class {
            Class::TailCache => own.saturating_sub(self.lent(None)),
            _ if class.is_of_states() => own + self.of(Class::TailCache).limit.saturating_sub(self.lent(Some(class))),
            _ => own,
        }
    }

    /// What partitions, connections and states hold of the tail cache's share, but for those of class `other`.
    fn lent(&self, other: Option<Class>) -> usize {
        let states = Class::ALL.into_iter().filter(|class| class.is_of_states() && Some(*class) != other);
        let of_states = states.map(|class| self.used(class).saturating_sub(self.of(class).limit)).sum::<usize>();
        // While there are so many connections most of what other classes may have is idle.
        let of_connections = self.used(Class::Connections).min(self.of(Class::TailCache).limit / 2);
        self.used(Class::Partitions) + of_connections + of_states
    }

    /// Bytes that the class holds now.
    pub fn used(&self, class: Class) -> usize {
        self.of(class).used.get()
    }

    /// How many reservations of the class hold anything.
    pub fn holders(&self, class: Class) -> usize {
        self.of(class).holders.get()
    }

    /// Bytes that may still be reserved.
    pub fn left(&self, class: Class) -> usize {
        self.limit(class).saturating_sub(self.used(class))
    }

    /// Bytes of their own shares that the classes other than those of logs do not hold.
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

    /// Bytes that all classes hold now.
    pub fn total(&self) -> usize {
        Class::ALL.iter().map(|class| self.used(*class)).sum()
    }

    /// Whether somebody waits for room.
    pub fn is_short(&self, class: Class) -> bool {
        !self.of(class).queue.is_empty()
    }

    /// Classes that hold more than they may: none, but for what [`Reservation::hold`] took on.
    pub fn exceeded(&self) -> Vec<Class> {
        Class::ALL.into_iter().filter(|class| !self.of(*class).is_within(self.limit(*class))).collect()
    }

    /// Reserves `bytes`, if there is room.
    pub fn try_reserve(&self, class: Class, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.nothing(class);
        reservation.try_grow(bytes).then_some(reservation)
    }

    /// Reserves `bytes`, waiting for room.
    #[cfg(test)]
    pub(crate) async fn reserve(&self, class: Class, bytes: usize) -> Reservation {
        let mut reservation = self.nothing(class);
        reservation.grow(bytes).await;
        reservation
    }

    /// A reservation of nothing, to be grown.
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

    /// Calls those who wait and for whom there is room.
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

/// A wait, until dropped: it may be given up.
struct Wait<'a> {
    account: &'a Account,
    place: Place,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.account.queue.leave(self.place) {
            // The room that it was called for may be there for others.
            self.account.call();
        }
    }
}

/// Bytes of a class that are reserved, until dropped.
pub struct Reservation {
    accounts: Accounts,
    class: Class,
    bytes: usize,
    /// Whether its turn has come: then until it is dropped, or has shrunk to what there is room for.
    has_turn: bool,
}

impl Reservation {
    /// What it is for.
    pub fn class(&self) -> Class {
        self.class
    }

    /// How many bytes it holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether it holds any bytes of that class.
    pub fn holds(&self, class: Class) -> bool {
        self.class == class && self.bytes > 0
    }

    /// Adds `more` bytes if there is room, or if nobody else holds any, or if its turn has come. Who holds nothing yet does
    /// not overtake those who wait.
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

    /// Adds `more` bytes, waiting for room.
    pub async fn grow(&mut self, more: usize) {
        self.wait(more, false).await;
    }

    /// Adds `more` bytes, waiting for room or for its turn: it has room then, whatever others hold. It is the turn of
    /// one at a time, until its reservation is dropped. Those who take what they need in pieces would otherwise each
    /// wait for what the others have.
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
                // Another one was faster. Those after may need less.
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

    /// Gives back all but `bytes`. If there is room for it then, its turn is over.
    ///
    /// # Panics
    /// If it holds fewer.
    pub fn shrink_to(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "a reservation does not shrink from {} to {bytes}", self.bytes);
        self.resize(bytes);
        if self.has_turn && self.accounts.used(self.class) <= self.accounts.limit(self.class) {
            self.end_turn();
        }
    }

    /// Makes it hold `bytes`, room or not: for memory that is there already, by whoever has made room before or
    /// makes it right after.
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
        let others = account.used.get().checked_sub(self.bytes).expect("what is given back was taken");
        account.used.set(others + bytes);
        let holders = account.holders.get() + usize::from(bytes > 0);
        account.holders.set(holders.checked_sub(usize::from(self.bytes > 0)).expect("a holder is counted"));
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
        let all = accounts.try_reserve(Class::Producers, accounts.limit(Class::Producers)).expect("there is room");
        assert!(accounts.try_reserve(Class::Producers, 1).is_none());
        let other = accounts.try_reserve(Class::Groups, 1).expect("another class has room");
        assert_eq!(accounts.total(), all.bytes() + other.bytes());
        assert!(Accounts::new(1).limit(Class::Received) > 0);
        assert_eq!(Accounts::new(1).limit(Class::TailCache), 0);
    }

    #[test]
    fn states_take_the_room_of_the_tail_cache_when_theirs_is_spent() {
        let accounts = accounts();
        assert_eq!((accounts.limit(Class::Groups), accounts.limit(Class::TailCache)), (200, 100));
        let mut groups = accounts.try_reserve(Class::Groups, 100).expect("its own share");
        assert_eq!((accounts.limit(Class::Transactions), accounts.limit(Class::TailCache)), (200, 100));
        assert!(groups.try_grow(70));
        assert_eq!((accounts.limit(Class::Transactions), accounts.limit(Class::TailCache)), (130, 30));
        let ids = accounts.try_reserve(Class::Transactions, 130).expect("what is left of it");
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
        let _held = accounts.try_reserve(Class::Answers, 60).expect("there is room");
        let mut more = accounts.nothing(Class::Groups);
        more.hold(150);
        assert_eq!(accounts.idle_bytes(), 100 * others - 160);
        let _of_logs = accounts.try_reserve(Class::Undrained, 50).expect("there is room");
        assert_eq!(accounts.idle_bytes(), 100 * others - 160);
    }

    #[test]
    fn what_is_held_stays_within_the_limit() {
        let accounts = accounts();
        let first = accounts.try_reserve(CLASS, 60).expect("there is room");
        assert!(accounts.try_reserve(CLASS, 41).is_none());
        let second = accounts.try_reserve(CLASS, 40).expect("there is room");
        drop(first);
        assert!(accounts.try_reserve(CLASS, 61).is_none());
        drop(second);
        assert_eq!(accounts.used(CLASS), 0);
    }

    #[test]
    fn one_larger_than_all_goes_alone() {
        let accounts = accounts();
        let small = accounts.try_reserve(CLASS, 1).expect("there is room");
        assert!(accounts.try_reserve(CLASS, 1000).is_none());
        drop(small);
        let mut large = accounts.try_reserve(CLASS, 50).expect("there is room");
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
        let mut first = accounts.try_reserve(CLASS, 50).expect("there is room");
        let mut second = accounts.try_reserve(CLASS, 50).expect("there is room");
        futures_lite::future::block_on(first.grow_in_turn(30));
        futures_lite::future::block_on(first.grow_in_turn(30));
        assert!(accounts.exceeded().is_empty());
        let mut wait: std::pin::Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(second.grow_in_turn(70));
        assert!(!poll(&mut wait), "it is the turn of the first");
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
        let first = accounts.try_reserve(CLASS, 100).expect("there is room");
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
        let [mut half, other] = [50, 50].map(|bytes| accounts.try_reserve(CLASS, bytes).expect("there is room"));
        let woken: [_; 3] = std::array::from_fn(|_| Arc::new(Woken::default()));
        let (mut first, mut second) = (Box::pin(accounts.reserve(CLASS, 30)), Box::pin(accounts.reserve(CLASS, 30)));
        assert!(poll(&mut first, &woken[0]).is_pending() && poll(&mut second, &woken[1]).is_pending());
        let mut more = Box::pin(half.grow(30));
        assert!(poll(&mut more, &woken[2]).is_pending());
        drop(other);
        assert!(accounts.try_reserve(CLASS, 10).is_none(), "others wait");
        assert!(poll(&mut second, &woken[1]).is_pending(), "it is not its turn, though there is room");
        assert!(poll(&mut more, &woken[2]).is_ready());
        drop(more);
        assert_eq!((half.bytes(), woken.map(|woken| woken.0.load(Ordering::Relaxed))), (80, [0, 0, 1]));
        drop(half);
        assert!(poll(&mut first, &Arc::default()).is_ready() && poll(&mut second, &Arc::default()).is_ready());
    }

    /// Counts how often its task is woken.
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
        let mut held: Vec<_> = (0..10).map(|_| accounts.try_reserve(CLASS, 10).expect("there is room")).collect();
        let woken: Vec<_> = (0..1000).map(|_| Arc::new(Woken::default())).collect();
        let mut waits: Vec<_> = woken.iter().map(|_| Box::pin(accounts.reserve(CLASS, 10))).collect();
        assert!(waits.iter_mut().zip(&woken).all(|(wait, woken)| poll(wait, woken).is_pending()));
        let count = || woken.iter().map(|woken| woken.0.swap(0, Ordering::Relaxed)).collect::<Vec<_>>();
        held.truncate(8);
        let now = count();
        assert_eq!((now.iter().sum::<usize>(), &now[..2]), (2, &[1, 1][..]));
        // A waiter that was woken gives up, and another one has its part of the room.
        drop(waits.remove(0));
        assert_eq!(count()[2], 1);
        let taken = [poll(&mut waits[0], &woken[1]), poll(&mut waits[1], &woken[2])];
        assert!(taken.iter().all(Poll::is_ready));
        assert!(poll(&mut waits[2], &woken[3]).is_pending());
    }

    #[test]
    fn who_needs_little_is_woken_after_who_needs_much_and_turns_come_one_by_one() {
        let accounts = accounts();
        let (first, second) = (accounts.try_reserve(CLASS, 50).expect("room"), accounts.try_reserve(CLASS, 50));
        let woken: [_; 4] = std::array::from_fn(|_| Arc::new(Woken::default()));
        let mut reservations: [_; 4] = std::array::from_fn(|_| accounts.nothing(CLASS));
        let [large, small, patient, next] = &mut reservations;
        let (mut large, mut small) = (Box::pin(large.grow(80)), Box::pin(small.grow(20)));
        assert!(poll(&mut large, &woken[0]).is_pending() && poll(&mut small, &woken[1]).is_pending());
        let mut patient = Box::pin(patient.grow_in_turn(90));
        assert!(poll(&mut patient, &woken[2]).is_ready(), "its turn has come");
        drop(patient);
        let mut next = Box::pin(next.grow_in_turn(90));
        assert!(poll(&mut next, &woken[3]).is_pending());
        drop((first, second));
        let count = || woken.iter().map(|woken| woken.0.swap(0, Ordering::Relaxed)).collect::<Vec<_>>();
        assert_eq!(count(), [0, 0, 0, 0], "it has more than was given back");
        drop((large, small, next));
        assert!(!accounts.is_short(CLASS));
    }
}
