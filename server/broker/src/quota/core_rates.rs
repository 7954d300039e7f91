//! One core's view of the byte rates and request rates of its active clients.
//!
//! A request is counted in a copy of the client's node-wide rate. A task merges the counts into the node's totals and
//! refreshes the copies. Requests of an active client within its quota therefore touch no shared state.
//!
//! A client that is new to the core, throttled or refunded is merged at once if the totals are not locked. A throttled
//! client thus gains nothing from reconnecting to another core. A request waits for the lock only if the core has more
//! active clients than it can track.
//!
//! Invariant: all usage enters the totals exactly once. Other cores see it within two [`MERGE_INTERVAL`]s.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use engine_runtime::io::{Class, Instant, Io};

use super::{Eviction, QuotaUsage, Rate, SampleWindows, UsageKey};

/// A twentieth of the shortest sample window.
const MERGE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of rates that a core tracks. It limits the duration of a merge.
const MAX_ACTIVE_RATES: usize = 2_048;

#[derive(Default)]
struct ActiveRate {
    /// The node-wide rate at the last merge, plus `unmerged`.
    rate: Rate,
    unmerged: f64,
    last_used: Instant,
    has_merged: bool,
}

/// The rates that were used on this core during the last merge interval.
pub(super) struct CoreRates {
    totals: Arc<Mutex<QuotaUsage>>,
    windows: SampleWindows,
    max_totals: usize,
    max_active: usize,
    active: RefCell<BTreeMap<UsageKey, ActiveRate>>,
    has_merge_task: Cell<bool>,
}

impl CoreRates {
    /// `max_totals` limits the number of rates of the node, and `max_active` those of this core.
    pub(super) fn new(
        totals: Arc<Mutex<QuotaUsage>>,
        windows: SampleWindows,
        max_totals: usize,
        max_active: usize,
    ) -> CoreRates {
        let max_active = max_active.min(MAX_ACTIVE_RATES);
        CoreRates {
            totals,
            windows,
            max_totals,
            max_active,
            active: RefCell::default(),
            has_merge_task: Cell::new(false),
        }
    }

    /// Records `amount`, which is negative for a refund. Returns the throttle time for `limit` per second.
    pub(super) fn record(&self, key: UsageKey, now: Instant, amount: f64, limit: f64) -> Duration {
        let mut active = self.active.borrow_mut();
        let is_full = active.len() >= self.max_active;
        let own = match active.get_mut(&key) {
            Some(own) => own,
            None if is_full => {
                let mut own = ActiveRate { unmerged: amount, last_used: now, ..ActiveRate::default() };
                self.merge(&mut self.lock_totals(), key, &mut own, now);
                return own.rate.throttle(now, self.windows, limit);
            }
            None => active.entry(key.clone()).or_default(),
        };
        own.rate.record(now, self.windows, amount);
        own.unmerged += amount;
        own.last_used = now;
        let throttle = own.rate.throttle(now, self.windows, limit);
        if (!own.has_merged || !throttle.is_zero() || amount < 0.0)
            && let Ok(mut totals) = self.totals.try_lock()
        {
            self.merge(&mut totals, key, own, now);
            return own.rate.throttle(now, self.windows, limit);
        }
        throttle
    }

    /// Starts the merge task unless it is running. The task exits when no client is active.
    pub(super) fn start_merging(self: &Rc<Self>, io: &Io) {
        if self.has_merge_task.replace(true) {
            return;
        }
        let (this, task_io) = (self.clone(), io.clone());
        io.spawn(Class::Foreground, async move {
            while !this.active.borrow().is_empty() {
                task_io.sleep(MERGE_INTERVAL).await;
                this.merge_all(task_io.now());
            }
            this.has_merge_task.set(false);
        });
    }

    fn merge_all(&self, now: Instant) {
        self.active.borrow_mut().retain(|key, own| {
            let is_active = now.since(own.last_used) < MERGE_INTERVAL;
            if is_active || own.unmerged != 0.0 {
                self.merge(&mut self.lock_totals(), key.clone(), own, now);
            }
            is_active
        });
    }

    fn merge(&self, totals: &mut QuotaUsage, key: UsageKey, own: &mut ActiveRate, now: Instant) {
        let eviction = Eviction { now, idle_after: self.windows.total(), max_entries: self.max_totals };
        let total = totals.rates.entry(key, eviction, Rate::default);
        total.record(own.last_used, self.windows, std::mem::take(&mut own.unmerged));
        own.rate.clone_from(total);
        own.has_merged = true;
    }

    fn lock_totals(&self) -> MutexGuard<'_, QuotaUsage> {
        self.totals.lock().expect("the quota usage lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::sim::{Faults, World};

    use super::*;
    use crate::quota::QuotaType;

    fn cores(max_active: usize) -> [Rc<CoreRates>; 2] {
        let (totals, windows) = (Arc::default(), SampleWindows { count: 11, length: Duration::from_secs(1) });
        [(); 2].map(|()| Rc::new(CoreRates::new(Arc::clone(&totals), windows, 100, max_active)))
    }

    /// Returns the throttle time in seconds, which is one per 100 bytes beyond 1,000.
    fn record(core: &CoreRates, bytes: f64) -> u64 {
        core.record((QuotaType::Fetch, None, None), Instant(0), bytes, 100.0).as_secs()
    }

    #[test]
    fn usage_stays_on_its_core_until_a_merge_and_counts_once() {
        let [one, other] = cores(10);
        for bytes in [0.0, 750.0] {
            assert_eq!([record(&one, bytes), record(&other, bytes)], [0, 0]);
        }
        for core in [&one, &other, &one, &other] {
            core.merge_all(Instant(0));
        }
        let _locked = one.lock_totals();
        assert_eq!([record(&one, 0.0), record(&other, 500.0)], [5, 10]);
    }

    #[test]
    fn throttles_and_refunds_reach_other_cores_at_once() {
        for max_active in [0, 10] {
            let [one, other] = cores(max_active);
            assert_eq!([record(&one, 500.0), record(&one, 1_000.0), record(&other, 0.0)], [0, 5, 5]);
            assert_eq!([record(&one, -1_000.0), record(&other, 0.0)], [0, 0]);
            assert!(one.active.borrow().len() <= max_active);
        }
    }

    #[test]
    fn the_task_merges_an_idle_client_and_exits() {
        let ([one, other], world) = (cores(10), World::new(1, Faults::none()));
        let node = world.add_node();
        world.start(node, 1, |_| std::future::pending());
        assert_eq!([record(&one, 0.0), record(&one, 750.0)], [0, 0]);
        one.start_merging(&world.io(node, 0));
        world.run_for(3 * MERGE_INTERVAL);
        assert!(!one.has_merge_task.get());
        assert_eq!(record(&other, 750.0), 5);
    }
}
