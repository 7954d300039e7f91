//! Divides the node's memory for log tails among its shards, so that a busy shard can use what idle shards do not.
//!
//! Each shard contributes the part of its own memory that is available for tails, and receives a *budget*. The budget
//! follows the shard's use, one step ahead of it. When no memory is free, a shard takes a step from the shard with the
//! largest budget, which is woken to evict. Busy shards therefore converge on equal budgets.
//!
//! Invariants:
//! - A budget is never below the shard's minimum, which covers the records that are not yet in segments.
//! - Beyond these minimums, the budgets sum to at most the contributions.
//! - A shard loses no further step to another shard until it has evicted the previous one.

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

/// A budget changes in steps of the shard's contribution divided by this number.
const STEP_DIVISOR: usize = 16;

/// One shard's part in the pool, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct CacheUsage {
    /// The shard's own memory that is available for tails.
    pub contribution: usize,
    /// The smallest budget with which the shard can work.
    pub min_budget: usize,
    /// The memory that the shard's tails hold.
    pub used: usize,
    /// The free blocks that the shard keeps after a deletion. They keep a budget, but take none from other shards.
    pub retained: usize,
}

/// The answer to [`CachePool::update`].
#[derive(Debug, Clone, Copy, Default)]
pub struct CacheGrant {
    /// The bytes that the shard's tails may hold.
    pub budget: usize,
    /// True if the pool had no free memory for the shard's next step.
    pub is_short: bool,
    /// True if some shard uses the memory of others. Every shard must then keep its contribution up to date.
    pub has_loans: bool,
}

#[derive(Default)]
struct Member {
    usage: CacheUsage,
    budget: usize,
    must_update: bool,
    waker: Option<Waker>,
}

impl Member {
    fn wake(&mut self) {
        self.must_update = true;
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn is_borrowing(&self) -> bool {
        self.budget > self.usage.contribution.max(self.usage.min_budget)
    }
}

/// The memory for the log tails of one node.
pub struct CachePool(Mutex<Vec<Member>>);

impl CachePool {
    /// Creates the pool of a node with `shards` shards. It is empty until they call [`CachePool::update`].
    pub fn new(shards: usize) -> CachePool {
        CachePool(Mutex::new((0..shards).map(|_| Member::default()).collect()))
    }

    fn members(&self) -> MutexGuard<'_, Vec<Member>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the present usage of `shard`, and returns its new budget.
    pub fn update(&self, shard: usize, usage: CacheUsage) -> CacheGrant {
        let mut members = self.members();
        let had_loans = members.iter().any(Member::is_borrowing);
        members[shard].usage = usage;
        members[shard].must_update = false;
        let capacity: usize = members.iter().map(|member| member.usage.contribution).sum();
        let step = usage.contribution / STEP_DIVISOR;
        let wanted = usage.used + step;
        let others = members.iter().map(|member| member.budget).sum::<usize>() - members[shard].budget;
        let free = capacity.saturating_sub(others);
        // A shard whose contribution has fallen loses only that difference, and then by the rule for the largest budget.
        let kept = (usage.used + usage.retained).min(members[shard].budget);
        members[shard].budget = wanted.min(free.max(members[shard].budget)).max(kept).max(usage.min_budget);
        let mut excess = (others + members[shard].budget).saturating_sub(capacity);
        while excess > 0
            && let Some(largest) = largest(&mut members)
        {
            let taken = excess.min(largest.budget - largest.usage.min_budget).min(step.max(excess / 2 + 1));
            largest.budget -= taken;
            largest.wake();
            excess -= taken;
        }
        let own = members[shard].budget;
        let may_lose_step =
            |it: &&mut Member| it.budget > own + 2 * step && it.usage.used + it.usage.retained <= it.budget + step;
        if own < wanted
            && let Some(largest) = largest(&mut members).filter(may_lose_step)
        {
            let taken = step.min(largest.budget - largest.usage.min_budget);
            largest.budget -= taken;
            largest.wake();
            members[shard].budget += taken;
        }
        let has_loans = members.iter().any(Member::is_borrowing);
        if has_loans && !had_loans {
            members.iter_mut().for_each(Member::wake);
        }
        CacheGrant { budget: members[shard].budget, is_short: wanted > free, has_loans }
    }

    /// Waits until `shard` must call [`CachePool::update`], because another shard has changed the budgets.
    pub async fn changed(&self, shard: usize) {
        poll_fn(|cx| {
            let member = &mut self.members()[shard];
            member.waker = (!member.must_update).then(|| cx.waker().clone());
            if member.must_update { Poll::Ready(()) } else { Poll::Pending }
        })
        .await
    }
}

/// Returns the member with the largest budget, out of those that are above their minimum.
fn largest(members: &mut [Member]) -> Option<&mut Member> {
    members.iter_mut().filter(|member| member.budget > member.usage.min_budget).max_by_key(|member| member.budget)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shards that contribute 1,600 bytes each. A busy shard fills its budget, and every shard evicts at once.
    struct Node {
        pool: CachePool,
        usage: Vec<CacheUsage>,
    }

    impl Node {
        fn run(&mut self, busy: &[usize]) -> Vec<usize> {
            for _ in 0..300 {
                for (shard, usage) in self.usage.iter_mut().enumerate() {
                    let budget = self.pool.update(shard, *usage).budget;
                    assert!(budget >= usage.min_budget);
                    usage.used = if busy.contains(&shard) { budget } else { usage.used.min(budget) };
                    usage.retained = usage.retained.min(budget - usage.used);
                }
            }
            let used: Vec<usize> = self.usage.iter().map(|usage| usage.used).collect();
            assert!(used.iter().sum::<usize>() <= self.usage.iter().map(|usage| usage.contribution).sum(), "{used:?}");
            used
        }
    }

    #[test]
    fn retained_blocks_keep_a_budget_but_take_none() {
        let usage = vec![CacheUsage { contribution: 1600, min_budget: 500, ..CacheUsage::default() }; 2];
        let mut node = Node { pool: CachePool::new(2), usage };
        let full = node.run(&[0])[0];
        node.usage[0].used = 0;
        node.usage[0].retained = full;
        assert_eq!(node.pool.update(0, node.usage[0]).budget, full);
        let used = node.run(&[1])[1];
        assert!(used >= 1400 && used + node.pool.update(0, node.usage[0]).budget <= 3200, "{used}");
    }

    #[test]
    fn busy_shards_share_what_idle_shards_do_not_need() {
        let usage = vec![CacheUsage { contribution: 1600, min_budget: 500, ..CacheUsage::default() }; 8];
        let mut node = Node { pool: CachePool::new(8), usage };
        assert_eq!(node.run(&[0])[0], 8 * 1600 - 7 * 500);
        let used = node.run(&[1]);
        assert!(used[0].abs_diff(used[1]) <= 200, "a shard that was busy must share with the next one: {used:?}");
        node.usage[7].contribution = 500;
        assert_eq!(node.run(&[0, 1]).iter().sum::<usize>(), 7 * 1600 + 500 - 6 * 500);
        let used = node.run(&[0, 1, 2, 3, 4, 5, 6]);
        assert!(used[..7].iter().all(|used| used.abs_diff(1600) <= 200), "{used:?}");
    }
}
