//! Tests of the memory budget and its reservations.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use super::*;

const CLASS: Class = Class::Responses;

fn budget() -> MemoryBudget {
    MemoryBudget::with_limits([100; Class::ALL.len()], 0, 0)
}

#[test]
fn shares_sum_to_total_and_classes_are_independent() {
    let of_pool = TOTAL_SHARES / POOL_SHARE;
    let shares = Class::ALL.into_iter().map(class_shares).sum::<u64>();
    assert_eq!(shares + of_pool, TOTAL_SHARES);
    let memory = 3 * MIN_MEMORY_PER_CORE;
    let budget = MemoryBudget::new(memory);
    let own = Class::ALL.into_iter().filter(|class| {
        !matches!(class, Class::Partitions | Class::Connections | Class::ResponsesWaiting | Class::ResponsesSlow)
    });
    let limits = own.map(|class| budget.of(class).limit as u64).sum::<u64>();
    assert_eq!(limits + memory / POOL_SHARE, memory);
    assert!(Class::ALL.iter().enumerate().all(|(index, class)| class.index() == index));
    let all = budget.try_reserve(Class::Producers, budget.limit(Class::Producers)).expect("there is enough capacity");
    assert!(budget.try_reserve(Class::Producers, 1).is_none());
    let other = budget.try_reserve(Class::Groups, 1).expect("another class has capacity");
    assert_eq!(budget.total(), all.bytes() + other.bytes());
    assert!(MemoryBudget::new(1).limit(Class::Requests) > 0);
    assert_eq!(MemoryBudget::new(1).limit(Class::TailCache), 0);
}

#[test]
fn full_classes_borrow_from_tail_cache() {
    let budget = budget();
    assert_eq!((budget.limit(Class::Groups), budget.limit(Class::TailCache)), (200, 100));
    let mut groups = budget.try_reserve(Class::Groups, 100).expect("the class's own share is available");
    assert_eq!((budget.limit(Class::Transactions), budget.limit(Class::TailCache)), (200, 100));
    assert!(groups.try_grow(70));
    assert_eq!((budget.limit(Class::Transactions), budget.limit(Class::TailCache)), (130, 30));
    let ids = budget.try_reserve(Class::Transactions, 130).expect("the rest of the tail cache's share is available");
    assert_eq!((budget.available(Class::Groups), budget.limit(Class::TailCache)), (0, 0));
    assert!(budget.exceeded().is_empty());
    drop((groups, ids));
    assert_eq!((budget.limit(Class::Groups), budget.limit(Class::TailCache)), (200, 100));
}

#[test]
fn spare_memory_shrinks_only_the_tail_cache() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let limits = || [Class::Groups, Class::TailCache].map(|class| budget.limit(class));
    let ([groups, cache], spare) = (limits(), SpareMemory::new(&budget, Class::ZeroCopy));
    let _loan = spare.try_borrow(100);
    assert_eq!(limits(), [groups, cache - 100]);
    let _all = budget.try_reserve(Class::Groups, groups);
    assert!(spare.try_borrow(1).is_none());
}

#[test]
fn caches_get_only_what_the_other_classes_leave() {
    const MEMORY: usize = 256 << 20;
    for classes in
        [&[Class::Connections][..], &[Class::Requests, Class::Responses, Class::ResponsesSlow, Class::Groups]]
    {
        let budget = MemoryBudget::new(MEMORY as u64);
        let mut held: Vec<_> = classes.iter().map(|class| budget.empty_reservation(*class)).collect();
        for bytes in (0..=MEMORY / 5 * 3).step_by(1 << 20) {
            held.iter_mut().for_each(|it| it.force_resize(bytes / classes.len()));
            let caches = budget.bytes_for_tails() + budget.limit(Class::DiskReads);
            assert!(
                caches + bytes + PROCESS_OVERHEAD_BYTES <= MEMORY,
                "{caches} bytes of caches beside {bytes} of {classes:?}"
            );
            assert!(budget.bytes_for_undrained() > 0);
        }
    }
}

#[test]
fn a_crowded_node_grants_half_of_the_memory_for_requests_and_responses() {
    for class in [Class::Requests, Class::RequestsLarge, Class::Responses] {
        let budget = MemoryBudget::new(128 << 20);
        let full = budget.limit(class);
        let quarters = || Vec::from_iter(std::iter::from_fn(|| budget.try_reserve(class, full / 4)));
        let mut connections = budget.empty_reservation(Class::Connections);
        connections.force_resize(16 << 20);
        let mut earlier = quarters();
        assert_eq!(earlier.len(), 4);
        connections.force_resize(17 << 20);
        earlier.pop();
        assert_eq!((budget.available(class), budget.exceeded()), (0, Vec::new()));
        drop(earlier);
        assert_eq!(quarters().len(), 2);
        drop(connections);
        assert_eq!(quarters().len(), 4);
    }
    let smallest = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let full = smallest.limit(CLASS);
    let _connections = smallest.try_reserve(Class::Connections, 16 << 20);
    drop(smallest.try_reserve(CLASS, 1));
    assert!(smallest.allowance().is_crowded() && smallest.limit(CLASS) == full);
}

#[test]
fn responses_that_grow_into_the_caches_wake_them() {
    let budget = MemoryBudget::new(128 << 20);
    let watch = budget.allowance().watch();
    let _cached = budget.try_reserve(Class::TailCache, budget.bytes_for_tails());
    let is_woken_by = |bytes| {
        let seen = watch.latest_grant();
        drop(budget.try_reserve(Class::Responses, bytes));
        watch.latest_grant() > seen
    };
    assert_eq!([1 << 20, 24 << 20].map(is_woken_by), [false, true]);
}

#[test]
fn idle_bytes_counts_unused_shares() {
    let budget = budget();
    let others = Class::ALL.len() - 6;
    assert_eq!(budget.idle_bytes(), 100 * others);
    let _held = budget.try_reserve(Class::Responses, 60).expect("there is enough capacity");
    let mut more = budget.empty_reservation(Class::Groups);
    more.force_resize(150);
    assert_eq!(budget.idle_bytes(), 100 * others - 160);
    let _of_logs = budget.try_reserve(Class::Undrained, 50).expect("there is enough capacity");
    assert_eq!(budget.idle_bytes(), 100 * others - 160);
}

#[test]
fn reservations_stay_within_limit() {
    let budget = budget();
    let first = budget.try_reserve(CLASS, 60).expect("there is enough capacity");
    assert!(budget.try_reserve(CLASS, 41).is_none());
    let second = budget.try_reserve(CLASS, 40).expect("there is enough capacity");
    drop(first);
    assert!(budget.try_reserve(CLASS, 61).is_none());
    drop(second);
    assert_eq!(budget.used(CLASS), 0);
}

#[test]
fn sole_holder_may_exceed_limit() {
    let budget = budget();
    let small = budget.try_reserve(CLASS, 1).expect("there is enough capacity");
    assert!(budget.try_reserve(CLASS, 1000).is_none());
    drop(small);
    let mut large = budget.try_reserve(CLASS, 50).expect("there is enough capacity");
    assert!(large.try_grow(950));
    assert!(budget.try_reserve(CLASS, 1).is_none());
    assert!(budget.exceeded().is_empty());
    drop(large);
    assert_eq!(budget.used(CLASS), 0);
}

#[test]
fn overdraft_has_one_holder_at_a_time() {
    let poll = |future: &mut std::pin::Pin<Box<dyn Future<Output = ()> + '_>>| {
        futures_lite::future::block_on(futures_lite::future::poll_once(future)).is_some()
    };
    let budget = budget();
    let mut first = budget.try_reserve(CLASS, 50).expect("there is enough capacity");
    let mut second = budget.try_reserve(CLASS, 50).expect("there is enough capacity");
    futures_lite::future::block_on(first.grow_or_overdraw(30));
    futures_lite::future::block_on(first.grow_or_overdraw(30));
    assert!(budget.exceeded().is_empty());
    let mut wait: std::pin::Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(second.grow_or_overdraw(70));
    assert!(!poll(&mut wait), "the first reservation holds the overdraft");
    drop(first);
    assert!(poll(&mut wait));
    drop(wait);
    assert_eq!((budget.used(CLASS), budget.exceeded()), (120, vec![]));
    drop(second);
    assert_eq!(budget.used(CLASS), 0);
    assert!(budget.try_reserve(CLASS, 60).is_some());
}

#[test]
fn forced_resize_is_reported_as_exceeded() {
    let budget = budget();
    let (mut first, mut second) = (budget.empty_reservation(CLASS), budget.empty_reservation(CLASS));
    first.force_resize(70);
    second.force_resize(70);
    assert_eq!(budget.exceeded(), [CLASS]);
    assert_eq!(budget.available(CLASS), 0);
    first.force_resize(10);
    assert!(budget.exceeded().is_empty());
}

#[test]
fn waiter_is_queued_until_served_or_cancelled() {
    let budget = budget();
    let first = budget.try_reserve(CLASS, 100).expect("there is enough capacity");
    let mut wait = Box::pin(budget.reserve(CLASS, 1));
    assert!(futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait)).is_none());
    assert!(budget.has_waiters(CLASS));
    drop(wait);
    assert!(!budget.has_waiters(CLASS));
    let mut wait = Box::pin(budget.reserve(CLASS, 1));
    assert!(futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait)).is_none());
    drop(first);
    let second = futures_lite::future::block_on(futures_lite::future::poll_once(&mut wait));
    assert_eq!(second.map(|reservation| reservation.bytes()), Some(1));
    drop(wait);
    assert!(!budget.has_waiters(CLASS));
    assert_eq!(budget.used(CLASS), 0);
}

#[test]
fn existing_holders_are_served_before_new_waiters() {
    let budget = budget();
    let [mut half, other] = [50, 50].map(|bytes| budget.try_reserve(CLASS, bytes).expect("there is enough capacity"));
    let woken: [_; 3] = std::array::from_fn(|_| Arc::new(Woken::default()));
    let (mut first, mut second) = (Box::pin(budget.reserve(CLASS, 30)), Box::pin(budget.reserve(CLASS, 30)));
    assert!(poll(&mut first, &woken[0]).is_pending() && poll(&mut second, &woken[1]).is_pending());
    let mut more = Box::pin(half.grow(30));
    assert!(poll(&mut more, &woken[2]).is_pending());
    drop(other);
    assert!(budget.try_reserve(CLASS, 10).is_none(), "a new reservation does not overtake waiters");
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
fn wakes_only_waiters_that_fit_in_order() {
    let budget = budget();
    let mut held: Vec<_> = (0..10).map(|_| budget.try_reserve(CLASS, 10).expect("there is enough capacity")).collect();
    let woken: Vec<_> = (0..1000).map(|_| Arc::new(Woken::default())).collect();
    let mut waits: Vec<_> = woken.iter().map(|_| Box::pin(budget.reserve(CLASS, 10))).collect();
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
fn waiters_stay_asleep_while_overdraft_uses_the_memory() {
    let budget = budget();
    let (first, second) =
        (budget.try_reserve(CLASS, 50).expect("there is enough capacity"), budget.try_reserve(CLASS, 50));
    let woken: [_; 4] = std::array::from_fn(|_| Arc::new(Woken::default()));
    let mut reservations: [_; 4] = std::array::from_fn(|_| budget.empty_reservation(CLASS));
    let [large, small, overdrawing, next] = &mut reservations;
    let (mut large, mut small) = (Box::pin(large.grow(80)), Box::pin(small.grow(20)));
    assert!(poll(&mut large, &woken[0]).is_pending() && poll(&mut small, &woken[1]).is_pending());
    let mut overdrawing = Box::pin(overdrawing.grow_or_overdraw(90));
    assert!(poll(&mut overdrawing, &woken[2]).is_ready(), "the reservation gets the overdraft");
    drop(overdrawing);
    let mut next = Box::pin(next.grow_or_overdraw(90));
    assert!(poll(&mut next, &woken[3]).is_pending());
    drop((first, second));
    let count = || woken.iter().map(|woken| woken.0.swap(0, Ordering::Relaxed)).collect::<Vec<_>>();
    assert_eq!(count(), [0, 0, 0, 0], "the overdraft holder leaves too little memory for any waiter");
    drop((large, small, next));
    assert!(!budget.has_waiters(CLASS));
}

#[test]
fn network_cores_do_not_lower_the_limits_of_groups_and_transactions() {
    let total = |shards: usize, class: Class| {
        let node = NodeMemory { bytes: 32 << 30, shards, network_cores: 32 - shards };
        MemoryBudget::of_core(node, true).limit(class) * shards
    };
    for class in [Class::Groups, Class::Transactions] {
        assert_eq!(total(4, class), total(32, class), "{class:?}");
    }
}

#[test]
fn network_cores_change_no_total_of_the_node() {
    let total = |shards: usize, class| {
        let node = NodeMemory { bytes: 32 << 30, shards, network_cores: 32 - shards };
        node.limit(class, true) * shards as u64 + node.limit(class, false) * node.network_cores as u64
    };
    for class in Class::ALL {
        assert_eq!(total(4, class), total(32, class), "{class:?}");
    }
    let node = NodeMemory { bytes: 32 << 30, shards: 4, network_cores: 28 };
    assert_eq!(4 * node.core_bytes(true) + 28 * node.core_bytes(false), node.bytes);
}
